//! Stops a build from another thread.

use std::io::{PipeReader, PipeWriter, Write as _};
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::{Arc, Once};

use coracle_host::Context as _;
use tokio::runtime::Handle;
use tokio_util::sync::CancellationToken;

use crate::{Error, Result};

/// A request to stop, which clones share. Its descriptor becomes readable when it is made.
#[derive(Debug, Clone)]
pub struct Cancel(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    token: CancellationToken,
    pipe: (PipeReader, PipeWriter),
    written: Once,
}

/// Cancels when it is dropped.
#[derive(Debug)]
pub struct CancelOnDrop(Cancel);

impl Cancel {
    /// Fails if the process has no file descriptors left.
    pub fn new() -> Result<Self> {
        let pipe = std::io::pipe().context(|| "create a pipe".to_owned())?;
        Ok(Self(Arc::new(Shared { token: CancellationToken::new(), pipe, written: Once::new() })))
    }

    /// Kills the commands of the build and ends its transfers. The build then returns [`Error::Canceled`].
    pub fn cancel(&self) {
        self.0.token.cancel();
        // One byte always fits into the pipe, whose reader is open.
        self.0.written.call_once(|| drop((&self.0.pipe.1).write_all(&[0])));
    }

    /// Returns whether [`Self::cancel`] was called.
    #[must_use]
    pub fn is_canceled(&self) -> bool {
        self.0.token.is_cancelled()
    }

    /// Returns a guard for the caller that waits for the build.
    #[must_use]
    pub fn on_drop(&self) -> CancelOnDrop {
        CancelOnDrop(self.clone())
    }

    /// Runs a future until it ends or the build is canceled.
    pub fn block_on<T>(&self, runtime: &Handle, future: impl Future<Output = T>) -> Result<T> {
        runtime.block_on(self.0.token.run_until_cancelled(future)).ok_or(Error::Canceled)
    }
}

impl AsFd for Cancel {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.pipe.0.as_fd()
    }
}

impl Drop for CancelOnDrop {
    fn drop(&mut self) {
        self.0.cancel();
    }
}
