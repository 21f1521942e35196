//! The errors of the service, and those of requests with their status codes.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};

/// Why the API cannot be served.
#[derive(Debug, thiserror::Error)]
pub enum ServeError {
    /// The socket is not one that the service may use.
    #[error("cannot serve the Docker API on {}: {reason}", path.display())]
    Socket {
        /// The socket's path.
        path: PathBuf,
        /// What is wrong, and what to do about it.
        reason: &'static str,
    },
    /// No group has this name.
    #[error("the group {0:?} does not exist")]
    NoSuchGroup(String),
    /// A file operation or another system call failed.
    #[error(transparent)]
    Host(#[from] coracle_host::Error),
    /// The engine cannot be opened.
    #[error(transparent)]
    Engine(#[from] coracle_engine::Error),
}

pub(crate) type Result<T> = std::result::Result<T, Error>;

/// A failed request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[error("{message}")]
pub(crate) struct Error {
    pub status: u16,
    pub message: String,
}

impl Error {
    pub fn new(status: u16, message: impl ToString) -> Self {
        Self { status, message: message.to_string() }
    }

    pub fn invalid(message: impl ToString) -> Self {
        Self::new(400, message)
    }

    pub fn not_found(message: impl ToString) -> Self {
        Self::new(404, message)
    }

    pub fn conflict(message: impl ToString) -> Self {
        Self::new(409, message)
    }

    pub fn internal(message: impl ToString) -> Self {
        Self::new(500, message)
    }

    /// Docker's client recognizes the words "not supported".
    pub fn unsupported(what: impl std::fmt::Display) -> Self {
        Self::new(501, format!("{what} is not supported by Coracle"))
    }

    /// Nobody receives this error: it only ends the handler.
    pub fn disconnected() -> Self {
        Self::new(499, "the client has disconnected")
    }
}

/// Fails with the name of the first setting that is in use.
pub(crate) fn reject_settings(settings: &[(&str, bool)]) -> Result<()> {
    match settings.iter().find(|(_, is_used)| *is_used) {
        Some((name, _)) => Err(Error::invalid(format!("{name} is not supported by Coracle"))),
        None => Ok(()),
    }
}

impl From<coracle_engine::Error> for Error {
    fn from(error: coracle_engine::Error) -> Self {
        match error {
            coracle_engine::Error::Image(error) => error.into(),
            error => Self::new(error.status(), error),
        }
    }
}

impl From<coracle_image::Error> for Error {
    fn from(error: coracle_image::Error) -> Self {
        let status = match error {
            coracle_image::Error::InvalidReference(_) => 400,
            coracle_image::Error::Denied(_) => 401,
            coracle_image::Error::NotFound(_) => 404,
            _ => 500,
        };
        Self::new(status, error)
    }
}

impl From<coracle_host::Error> for Error {
    fn from(error: coracle_host::Error) -> Self {
        Self::internal(error)
    }
}

impl From<coracle_json::Error> for Error {
    fn from(error: coracle_json::Error) -> Self {
        Self::internal(error)
    }
}

impl From<rustix::io::Errno> for Error {
    fn from(error: rustix::io::Errno) -> Self {
        Self::internal(error)
    }
}

impl From<std::io::Error> for Error {
    fn from(error: std::io::Error) -> Self {
        error.downcast::<Self>().unwrap_or_else(Self::internal)
    }
}

impl From<Error> for std::io::Error {
    fn from(error: Error) -> Self {
        Self::other(error)
    }
}
