//! Why a process could not be started in a container.

use serde::{Deserialize, Serialize};

/// The step that failed, with its errno.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Cause {
    /// The program could not be found or executed.
    Program(i32),
    /// A system call failed while the container was set up.
    Setup(i32),
    /// The settings are invalid.
    Invalid,
    /// Anything without an errno.
    Other,
}

/// A failure to start a process.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[error("{message}")]
pub struct Failure {
    /// For decisions.
    pub cause: Cause,
    /// For the user.
    pub message: String,
}

impl Failure {
    /// Puts `operation` before the message of an error, and keeps its cause.
    pub(crate) fn during(operation: &str, error: impl Into<Self>) -> Self {
        let Self { cause, message } = error.into();
        Self { cause, message: format!("{operation}: {message}") }
    }
}

impl From<String> for Failure {
    fn from(message: String) -> Self {
        Self { cause: Cause::Other, message }
    }
}

impl From<coracle_host::Error> for Failure {
    fn from(error: coracle_host::Error) -> Self {
        Self { cause: Cause::Setup(error.errno()), message: error.to_string() }
    }
}

impl From<std::io::Error> for Failure {
    fn from(error: std::io::Error) -> Self {
        Self { cause: error.raw_os_error().map_or(Cause::Other, Cause::Setup), message: error.to_string() }
    }
}

impl From<coracle_cri::Error> for Failure {
    fn from(error: coracle_cri::Error) -> Self {
        let is_invalid = matches!(error, coracle_cri::Error::InvalidArgument(_));
        Self { cause: if is_invalid { Cause::Invalid } else { Cause::Other }, message: error.to_string() }
    }
}
