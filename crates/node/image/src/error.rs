//! Image errors.

/// Result of an image operation.
pub type Result<T> = std::result::Result<T, Error>;

/// Why an operation on images failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// The image reference is malformed.
    #[error("{0}")]
    InvalidReference(String),
    /// Not in the store, or not in the registry.
    #[error("{0}")]
    NotFound(String),
    /// The registry rejected the credentials.
    #[error("{0}")]
    Denied(String),
    /// The registry is unreachable or sent an invalid response.
    #[error("{0}")]
    Registry(String),
    /// The content is malformed or does not match its digest.
    #[error("{0}")]
    Corrupt(String),
    /// A file operation or another system call failed.
    #[error(transparent)]
    Host(#[from] coracle_host::Error),
    /// A `hosts.toml`, a certificate file or a proxy setting is invalid.
    #[error("{0}")]
    Config(String),
    /// A limit of this store was reached.
    #[error("{0}")]
    TooLarge(String),
}

impl Error {
    /// Prefixes the message with the failed operation, keeping the variant.
    #[must_use]
    pub fn during(self, operation: &str) -> Self {
        let text = format!("{operation}: {self}");
        match self {
            Self::InvalidReference(_) => Self::InvalidReference(text),
            Self::NotFound(_) => Self::NotFound(text),
            Self::Denied(_) => Self::Denied(text),
            Self::Registry(_) => Self::Registry(text),
            Self::Corrupt(_) => Self::Corrupt(text),
            Self::Config(_) => Self::Config(text),
            Self::TooLarge(_) => Self::TooLarge(text),
            Self::Host(error) => Self::Host(coracle_host::Error::new(
                text.strip_suffix(&format!(": {}", coracle_host::describe(error.errno()))).unwrap_or(&text),
                error.errno(),
            )),
        }
    }
}
