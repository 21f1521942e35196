//! Errors of a build.

/// The result of preparing or running a build.
pub type Result<T> = std::result::Result<T, Error>;

/// Why a build failed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The context or the name of the Dockerfile is unusable.
    #[error("{0}")]
    Invalid(String),
    /// [`crate::Cancel::cancel`] was called.
    #[error("build canceled")]
    Canceled,
    /// `git` failed, or found another commit than the expected one.
    #[error("{0}")]
    Git(String),
    /// The Dockerfile is invalid, or an instruction failed.
    #[error(transparent)]
    Dockerfile(coracle_dockerfile::Error),
    /// An operation of the image store failed.
    #[error(transparent)]
    Image(#[from] coracle_image::Error),
    /// A file operation or another system call failed.
    #[error(transparent)]
    Host(#[from] coracle_host::Error),
}

impl From<coracle_dockerfile::Error> for Error {
    fn from(error: coracle_dockerfile::Error) -> Self {
        match error {
            coracle_dockerfile::Error::Canceled => Self::Canceled,
            error => Self::Dockerfile(error),
        }
    }
}

impl Error {
    /// Returns whether the caller's input is at fault, and not a command, a server or this machine.
    #[must_use]
    pub fn is_invalid(&self) -> bool {
        use coracle_dockerfile::Error::{At, Invalid};
        match self {
            Self::Dockerfile(At { error, .. }) => matches!(**error, Invalid(_)),
            Self::Image(coracle_image::Error::Corrupt(_) | coracle_image::Error::TooLarge(_)) => true,
            _ => matches!(self, Self::Invalid(_) | Self::Dockerfile(Invalid(_))),
        }
    }
}
