//! Reads and drops what the background processes of a finished exec write, so that they get no SIGPIPE.

use std::os::fd::OwnedFd;

use coracle_host::{Error, Result};
use rustix::event::epoll::EventFlags;

use super::events::{Shim, Source};
use super::io::{IoOutcome, READ_BYTES, read};

/// A probe may leave a process behind at each run.
const PIPES_MAX: usize = 128;

impl Shim {
    /// Keeps the reading ends in `pipes` until their last writer has gone.
    pub(super) fn discard_from(&mut self, pipes: Vec<OwnedFd>) -> Result<()> {
        if self.discarded.len() + pipes.len() > PIPES_MAX {
            return Err(Error::new(format!("keep more than {PIPES_MAX} pipes of finished commands"), libc::EMFILE));
        }

        for pipe in pipes {
            super::set_nonblocking(&pipe)?;
            let token = self.token(Source::Discarded);
            self.add(&pipe, token, EventFlags::IN)?;
            self.discarded.insert(token, pipe);
        }
        Ok(())
    }

    pub(super) fn discard_ready(&mut self, token: u64) {
        let outcome = self.discarded.get(&token).map(|pipe| read(pipe, &mut [0; READ_BYTES]));
        if outcome == Some(IoOutcome::Closed)
            && let Some(pipe) = self.discarded.remove(&token)
        {
            self.deregister(&pipe, token);
        }
    }
}
