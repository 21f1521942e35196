//! System call errors with context.

use std::io;

use rustix::io::Errno;

/// Result of a system call.
pub type Result<T> = std::result::Result<T, Error>;

/// A failed call: `<verb object>: <errno text>`.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{operation}: {}", describe(*.errno))]
pub struct Error {
    operation: String,
    errno: i32,
}

impl Error {
    /// Creates the error of an operation, worded like `mount /proc`, that failed with `errno`.
    #[must_use]
    pub fn new(operation: impl Into<String>, errno: i32) -> Self {
        Self { operation: operation.into(), errno }
    }

    /// Returns the errno.
    #[must_use]
    pub fn errno(&self) -> i32 {
        self.errno
    }

    /// Returns whether the cause is `ENOENT`.
    #[must_use]
    pub fn is_not_found(&self) -> bool {
        self.errno == libc::ENOENT
    }
}

/// An error that has an errno.
pub trait ErrorNumber {
    fn number(&self) -> i32;
}

impl ErrorNumber for Errno {
    fn number(&self) -> i32 {
        self.raw_os_error()
    }
}

impl ErrorNumber for nix::errno::Errno {
    fn number(&self) -> i32 {
        *self as i32
    }
}

impl ErrorNumber for io::Error {
    fn number(&self) -> i32 {
        self.raw_os_error().unwrap_or(match self.kind() {
            io::ErrorKind::NotFound => libc::ENOENT,
            io::ErrorKind::AlreadyExists => libc::EEXIST,
            io::ErrorKind::InvalidInput => libc::EINVAL,
            _ => libc::EIO,
        })
    }
}

/// Adds a description of the failed operation to an error.
pub trait Context<T> {
    /// Converts the error. `operation` is called only on failure.
    fn context(self, operation: impl FnOnce() -> String) -> Result<T>;
}

impl<T, E: ErrorNumber> Context<T> for std::result::Result<T, E> {
    fn context(self, operation: impl FnOnce() -> String) -> Result<T> {
        self.map_err(|error| Error { operation: operation(), errno: error.number() })
    }
}

/// Describes an errno the way Go programs such as runc do: `no such file or directory`.
#[must_use]
pub fn describe(errno: i32) -> String {
    if errno == libc::EOPNOTSUPP {
        // nix appends "on transport endpoint".
        return "operation not supported".to_owned();
    }
    let text = nix::errno::Errno::from_raw(errno).desc();
    let mut characters = text.chars();
    match characters.next() {
        Some(first) if !text.starts_with("I/O") => first.to_lowercase().chain(characters).collect(),
        _ => text.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_name_the_object_and_the_reason() {
        let error = std::fs::read("/nonexistent").context(|| "read /nonexistent".into()).unwrap_err();
        assert_eq!(error.to_string(), "read /nonexistent: no such file or directory");
        assert!(error.is_not_found());
    }
}
