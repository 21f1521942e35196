//! Stream errors.

/// Result of a stream operation.
pub type Result<T> = std::result::Result<T, Error>;

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("{0}")]
    Io(#[from] std::io::Error),
    /// The peer violated the protocol.
    #[error("protocol error: {0}")]
    Protocol(String),
    /// The request is invalid or unsupported.
    #[error("{0}")]
    BadRequest(String),
    /// The client offered no supported protocol.
    #[error(
        "unable to upgrade: unable to negotiate protocol: client supports [{offered}], server accepts [{accepted}]"
    )]
    NoProtocol { offered: String, accepted: String },
    #[error("the connection was not upgraded: {0}")]
    Upgrade(#[from] hyper::Error),
}

impl Error {
    pub(crate) fn protocol(text: impl Into<String>) -> Self {
        Self::Protocol(text.into())
    }
}
