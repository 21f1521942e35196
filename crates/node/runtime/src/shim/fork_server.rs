//! The fork server: a process of this binary that only forks new shims.
//!
//! At startup a static binary dirties a few megabytes with relocations. Shims forked from one process share those
//! pages, so each costs only its own few pages and starts faster. The fork server exits with the runtime that started
//! it; the shims keep running.

use std::os::fd::{AsFd, OwnedFd};
use std::path::Path;

use coracle_host::process::{self, Cloned};
use coracle_host::unix;

use super::start;

/// The response when a shim is ready. Any other response is an error message.
pub(crate) const READY: &[u8] = b"ready";

/// Serves requests on the socket at stdin until it is closed. Each request is a sandbox directory, with a socket for
/// the response.
pub(crate) fn main() -> i32 {
    if process::new_session().is_err() || process::close_inherited().is_err() {
        return 1;
    }
    process::set_name("coracle-shims");
    process::ignore_termination_signals();
    process::auto_reap_children();
    // Relocation has read megabytes that are not needed again. A failure only costs memory.
    let _ = coracle_host::memory::drop_executable_pages();
    let requests = std::io::stdin();
    while let Ok(Some(message)) = unix::receive(requests.as_fd()) {
        let unix::Message { bytes, descriptors } = message;
        let Some(response) = descriptors.into_iter().next() else { continue };
        match process::clone_process(&[]) {
            Ok(Cloned::Child) => start_shim(&bytes, response),
            Ok(Cloned::Parent(_)) => {}
            Err(error) => drop(unix::send(&response, error.to_string().as_bytes(), &[])),
        }
    }
    0
}

/// Starts a shim and sends the result to the runtime.
fn start_shim(dir: &[u8], response: OwnedFd) -> ! {
    process::reset_signals();
    let null = std::fs::File::open("/dev/null");
    let dir = String::from_utf8_lossy(dir);
    // The shim must not inherit the request socket.
    let result = match null.map(|null| process::set_standard_stream(&null, 0)) {
        Ok(Ok(())) => start(Path::new(dir.as_ref()), Some(&response)).map_err(|error| error.to_string()),
        Ok(Err(error)) => Err(error.to_string()),
        Err(error) => Err(error.to_string()),
    };
    let text = result.err().unwrap_or_default();
    let reply = if text.is_empty() { READY } else { text.as_bytes() };
    let sent = unix::send(&response, reply, &[]);
    process::exit_now(i32::from(sent.is_err()))
}
