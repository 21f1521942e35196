//! Errors of the engine.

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
    /// An operation of the image store failed.
    #[error(transparent)]
    Image(#[from] coracle_image::Error),
}

impl From<coracle_host_net::Error> for Error {
    fn from(error: coracle_host_net::Error) -> Self {
        Self::Failed(error.chain())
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
            _ if self.program_exit_code().is_some() => 400,
            _ => 500,
        }
    }

    /// Errors of the shim and the runtime arrive as text.
    pub(crate) fn is_disk_full(&self) -> bool {
        let text = self.to_string().to_lowercase();
        text.contains("no space left on device") || text.contains("quota exceeded")
    }

    /// Returns 127 if the container's program does not exist, and 126 if it cannot be executed.
    #[must_use]
    pub fn program_exit_code(&self) -> Option<u8> {
        let text = self.to_string();
        let is_missing = text.ends_with("no such file or directory") || text.ends_with("not found in $PATH");
        (text.starts_with("exec: ") || text.starts_with("exec ")).then_some(if is_missing { 127 } else { 126 })
    }
}
