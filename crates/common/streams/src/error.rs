//! Stream errors.

/// Result of a stream operation.
pub type Result<T> = std::result::Result<T, Error>;

/// Why a stream could not be set up, or broke.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// Reading from or writing to the connection failed.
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
    NoProtocol {
        /// The client's protocols.
        offered: String,
        /// The server's protocols.
        accepted: String,
    },
    /// The HTTP connection could not be taken over.
    #[error("the connection was not upgraded: {0}")]
    Upgrade(#[from] hyper::Error),
}

impl Error {
    pub(crate) fn protocol(text: impl Into<String>) -> Self {
        Self::Protocol(text.into())
    }
}
