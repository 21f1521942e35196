//! Gives a deadline to calls on a file system that may hang, as NFS does without its server.

use std::io::{self, ErrorKind};
use std::sync::Mutex;
use std::sync::mpsc::{RecvTimeoutError, sync_channel};
use std::thread::JoinHandle;
use std::time::Duration;

use coracle_tasks::locked;

/// For all calls on the disk of a backup.
pub(super) static DISK: Deadline = Deadline::new(Duration::from_secs(120));

pub(super) struct Deadline {
    time_max: Duration,
    /// The thread of a call that was given up. It cannot be cancelled, so no other begins until it has ended.
    stuck: Mutex<Option<JoinHandle<()>>>,
}

impl Deadline {
    const fn new(time_max: Duration) -> Self {
        Self { time_max, stuck: Mutex::new(None) }
    }

    /// Runs `call` on a thread of its own, and fails with `TimedOut` if it takes too long.
    pub fn run<T, E>(&self, call: impl FnOnce() -> Result<T, E> + Send + 'static) -> Result<T, E>
    where
        T: Send + 'static,
        E: From<io::Error> + Send + 'static,
    {
        if locked(&self.stuck).as_ref().is_some_and(|thread| !thread.is_finished()) {
            return Err(io::Error::new(ErrorKind::TimedOut, "its file system still does not respond").into());
        }

        let (sender, receiver) = sync_channel(1);
        let thread = coracle_tasks::spawn_request_thread("backup target", move || drop(sender.send(call())))?;
        match receiver.recv_timeout(self.time_max) {
            Ok(result) => result,
            Err(RecvTimeoutError::Disconnected) => Err(io::Error::other("its thread failed").into()),
            Err(RecvTimeoutError::Timeout) => {
                *locked(&self.stuck) = Some(thread);
                let message = format!("its file system has not responded for {} s", self.time_max.as_secs());
                Err(io::Error::new(ErrorKind::TimedOut, message).into())
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_call_that_hangs_is_given_up_and_no_other_joins_it() {
        let deadline = Deadline::new(Duration::ZERO);
        let (_release, blocked) = sync_channel::<()>(0);
        let first = deadline.run(move || blocked.recv().map_err(io::Error::other));
        assert_eq!(first.expect_err("hangs").kind(), ErrorKind::TimedOut);

        let second = deadline.run(|| io::Result::Ok(()));
        assert_eq!(second.expect_err("refused").to_string(), "its file system still does not respond");
    }
}
