//! Errors of operations on the host's network.

use std::io;

use crate::netlink;

/// The result of an operation on the host's network.
pub type Result<T> = std::result::Result<T, Error>;

/// Why an operation on the host's network failed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The kernel rejected a request.
    #[error("{what}")]
    Netlink {
        /// The operation that was attempted.
        what: String,
        /// The netlink error, which has the kernel's errno if there is one.
        source: netlink::Failure,
    },
    /// A file, a socket or another program failed.
    #[error("{what}")]
    Io {
        /// The operation that was attempted.
        what: String,
        /// The operating system's error.
        source: io::Error,
    },
    /// Another program exited with a failure.
    #[error("{message}")]
    Exit {
        /// The command, and the last line that it printed.
        message: String,
        /// `None` if a signal ended it.
        code: Option<i32>,
    },
    /// The request cannot be carried out as it stands, for this reason.
    #[error("{0}")]
    Invalid(String),
}

impl Error {
    /// Whether a file, such as a sysctl, is read-only for this process.
    pub fn is_not_permitted(&self) -> bool {
        use io::ErrorKind::{PermissionDenied, ReadOnlyFilesystem};
        matches!(self, Error::Io { source, .. } if matches!(source.kind(), PermissionDenied | ReadOnlyFilesystem))
    }

    /// Formats the error and its causes on one line.
    pub fn chain(&self) -> String {
        let mut text = self.to_string();
        let mut source = std::error::Error::source(self);
        while let Some(cause) = source {
            text.push_str(": ");
            text.push_str(&cause.to_string());
            source = cause.source();
        }
        text
    }
}

pub(crate) trait Context<T> {
    /// Adds a description of the operation that failed.
    fn context(self, what: impl FnOnce() -> String) -> Result<T>;
}

impl<T> Context<T> for netlink::Result<T> {
    fn context(self, what: impl FnOnce() -> String) -> Result<T> {
        self.map_err(|source| Error::Netlink { what: what(), source })
    }
}

impl<T> Context<T> for io::Result<T> {
    fn context(self, what: impl FnOnce() -> String) -> Result<T> {
        self.map_err(|source| Error::Io { what: what(), source })
    }
}
