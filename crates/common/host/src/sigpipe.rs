//! Lets a command end quietly when its output is piped into a program such as `head`.

/// Makes SIGPIPE end the process only if nothing reads its standard output or error. A vectored write to a connection that
/// the server has closed raises that signal too, and must fail with an error instead.
pub fn exit_when_output_is_closed() {
    // SAFETY: the handler calls only functions that are async-signal-safe.
    unsafe {
        libc::signal(libc::SIGPIPE, on_sigpipe as extern "C" fn(libc::c_int) as libc::sighandler_t);
    }
}

extern "C" fn on_sigpipe(signal: libc::c_int) {
    // Without requested events, only errors and hang-ups count.
    let mut outputs = [libc::STDOUT_FILENO, libc::STDERR_FILENO].map(|fd| libc::pollfd { fd, events: 0, revents: 0 });

    // SAFETY: `poll` gets the array's own length, and SIG_DFL installs no handler.
    unsafe {
        if libc::poll(outputs.as_mut_ptr(), outputs.len() as libc::nfds_t, 0) > 0 {
            libc::signal(signal, libc::SIG_DFL);
            libc::raise(signal);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::{IoSlice, Write as _};
    use std::os::unix::net::UnixStream;
    use std::os::unix::process::ExitStatusExt as _;

    const IS_CHILD: &str = "CORACLE_SIGPIPE_CHILD";

    #[allow(clippy::print_stderr)]
    fn write_to_a_closed_connection_and_a_closed_output() {
        super::exit_when_output_is_closed();

        let (connection, _) = UnixStream::pair().expect("sockets");
        eprint!("{:?}", rustix::io::writev(&connection, &[IoSlice::new(b"a")]).map_err(|errno| errno.kind()));

        let (_, output) = std::io::pipe().expect("a pipe");
        nix::unistd::dup2_stdout(&output).expect("dup2");
        drop(writeln!(std::io::stdout()));
    }

    /// Runs itself, since the signal ends the process.
    #[test]
    fn only_a_closed_output_ends_the_process() {
        if std::env::var_os(IS_CHILD).is_some() {
            return write_to_a_closed_connection_and_a_closed_output();
        }

        let mut command = std::process::Command::new(std::env::current_exe().expect("path"));
        let output = command.args(["only_a_closed_output", "--nocapture"]).env(IS_CHILD, "1").output().expect("run");
        assert_eq!(String::from_utf8_lossy(&output.stderr), "Err(BrokenPipe)");
        assert_eq!(output.status.signal(), Some(libc::SIGPIPE));
    }
}
