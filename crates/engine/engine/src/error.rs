//! Errors of the engine.

use coracle_runtime::standalone::{Cause, Failure};

/// The result of an engine call.
pub type Result<T> = std::result::Result<T, Error>;

/// A failed engine call.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// No container has this ID, name or prefix.
    #[error("No such container: {0}")]
    NoSuchContainer(String),
    /// No volume has this name.
    #[error("No such volume: {0}")]
    NoSuchVolume(String),
    /// No network has this ID, name or prefix.
    #[error("network {0} not found")]
    NoSuchNetwork(String),
    /// The object is predefined, in use or taken in a way that Docker reports as forbidden.
    #[error("{0}")]
    Forbidden(String),
    /// The request cannot be met as given.
    #[error("{0}")]
    Invalid(String),
    /// A name or port is taken, or the container is in the wrong state.
    #[error("{0}")]
    Conflict(String),
    /// A failure in another process or in the network, as text.
    #[error("{0}")]
    Failed(String),
    /// A file operation or another system call failed.
    #[error(transparent)]
    Host(#[from] coracle_host::Error),
    /// The runtime or the container's shim failed.
    #[error(transparent)]
    Runtime(#[from] coracle_cri::Error),
    /// A process could not be started in the container.
    #[error(transparent)]
    Start(#[from] Failure),
    /// An operation of the image store failed.
    #[error(transparent)]
    Image(#[from] coracle_image::Error),
}

impl From<coracle_host_net::Error> for Error {
    fn from(error: coracle_host_net::Error) -> Self {
        Self::Failed(error.chain())
    }
}

impl From<coracle_selinux::Error> for Error {
    fn from(error: coracle_selinux::Error) -> Self {
        use coracle_selinux::Error::{Host, InvalidOption, SystemPath, UnknownLabel};
        match error {
            Host(error) => Self::Host(error),
            InvalidOption(..) | UnknownLabel(_) | SystemPath(_) => Self::Invalid(error.to_string()),
            _ => Self::Failed(error.to_string()),
        }
    }
}

impl From<coracle_json::Error> for Error {
    fn from(error: coracle_json::Error) -> Self {
        Self::Failed(error.to_string())
    }
}

impl Error {
    /// Returns the HTTP status of Docker's API.
    #[must_use]
    pub fn status(&self) -> u16 {
        match self {
            Self::Invalid(_) | Self::Runtime(coracle_cri::Error::InvalidArgument(_)) => 400,
            Self::Forbidden(_) => 403,
            Self::NoSuchContainer(_) | Self::NoSuchVolume(_) | Self::NoSuchNetwork(_) => 404,
            Self::Image(coracle_image::Error::NotFound(_)) => 404,
            Self::Conflict(_) => 409,
            Self::Start(Failure { cause: Cause::Program(_) | Cause::Invalid, .. }) => 400,
            _ => 500,
        }
    }

    pub(crate) fn is_disk_full(&self) -> bool {
        let errno = match self {
            Self::Host(error) | Self::Image(coracle_image::Error::Host(error)) => error.errno(),
            Self::Start(Failure { cause: Cause::Setup(errno), .. }) => *errno,
            _ => return false,
        };
        [libc::ENOSPC, libc::EDQUOT].contains(&errno)
    }

    /// Returns 127 if the container's program does not exist, and 126 if it cannot be executed.
    #[must_use]
    pub fn program_exit_code(&self) -> Option<u8> {
        match self {
            Self::Start(Failure { cause: Cause::Program(libc::ENOENT), .. }) => Some(127),
            Self::Start(Failure { cause: Cause::Program(_), .. }) => Some(126),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn decides_by_the_cause_whatever_the_message_says() {
        for (cause, expected) in [
            (Cause::Program(libc::ENOENT), (Some(127), false, 400)),
            (Cause::Program(libc::EACCES), (Some(126), false, 400)),
            (Cause::Setup(libc::EDQUOT), (None, true, 500)),
            (Cause::Other, (None, false, 500)),
        ] {
            let error = Error::Start(Failure { cause, message: "exec: no space left on device".to_owned() });
            assert_eq!((error.program_exit_code(), error.is_disk_full(), error.status()), expected, "{cause:?}");
        }
    }
}
