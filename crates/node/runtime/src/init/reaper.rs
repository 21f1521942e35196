//! The first process of a container that asks for an init: it forwards signals to the program and reaps orphans.

use std::io::Read as _;
use std::os::fd::{AsFd as _, AsRawFd as _, BorrowedFd};

use coracle_host::caps::{self, Caps};
use coracle_host::process::{self, Cloned};
use coracle_host::{Context as _, Result};
use nix::sys::signal::SigSet;

use super::{Failure, identity, init_failed};
use crate::spec::ProcessSpec;

/// Forks, and returns in the child, which becomes the program. The parent exits with the program's exit code.
/// It keeps the descriptors `in_use` until it can no longer fail.
pub(super) fn fork(spec: &ProcessSpec, in_use: &[BorrowedFd<'_>]) -> std::result::Result<(), Failure> {
    let (mut confined, writer) = std::io::pipe().map_err(|error| format!("create a pipe: {error}"))?;
    SigSet::all().thread_block().context(|| "block signals".to_owned()).map_err(init_failed)?;
    // For a container in the host's PID namespace.
    process::become_subreaper().map_err(init_failed)?;
    if let Cloned::Parent(pid) = process::clone_process(&[]).map_err(init_failed)? {
        process::set_name("init");
        drop(confined);
        let last = [in_use, &[writer.as_fd()]].concat();
        // A seccomp profile may lack close_range(2).
        process::close_all_except(&last).map_err(init_failed)?;

        super::with_label_after(spec.selinux_label.as_deref(), || {
            identity::take_identity(spec)?;
            identity::install_filter(spec)
        })?;
        if spec.uid != 0 {
            // The program loses its capabilities when it is executed.
            caps::apply(Caps::default()).map_err(init_failed)?;
        }
        for descriptor in last {
            nix::unistd::close(descriptor.as_raw_fd()).ok();
        }
        process::exit_now(supervise(pid).unwrap_or(1))
    }
    drop(writer);
    // The program must not see a process that has more privileges than it has.
    confined.read_to_end(&mut Vec::new()).map_err(|error| format!("wait for the init process: {error}"))?;
    // In a group of its own, the program gets a terminal's signals once.
    rustix::process::setpgid(None, None).context(|| "create a process group".to_owned()).map_err(init_failed)?;
    if spec.tty {
        let taken = rustix::termios::tcsetpgrp(std::io::stdin(), rustix::process::getpid());
        taken.context(|| "take the terminal".to_owned()).map_err(init_failed)?;
    }
    process::reset_signals();
    Ok(())
}

/// Makes only the system calls that Docker's init makes.
fn supervise(program: i32) -> Result<i32> {
    loop {
        if let Some(exit) = std::iter::from_fn(process::reap).find(|exit| exit.pid == program) {
            return Ok(exit.code);
        }
        let number = process::wait_for_signal()?;
        if number != libc::SIGCHLD {
            // The program may have exited, which the next round finds out.
            process::kill(program, number).ok();
        }
    }
}
