//! Errors of the service proxy.

/// Why the proxy cannot install its rules.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// An operation on the host's network failed.
    #[error("{}", .0.chain())]
    Host(coracle_host_net::Error),
    /// The host lacks what the chosen mode needs.
    #[error("--proxy-mode {} cannot be used: {cause}; {remedy}, or use --proxy-mode nftables", mode.name())]
    Unavailable {
        /// The chosen mode.
        mode: crate::Mode,
        /// What is missing.
        cause: String,
        /// What the user can do to get it.
        remedy: &'static str,
    },
}

impl From<coracle_host_net::Error> for Error {
    fn from(error: coracle_host_net::Error) -> Error {
        Error::Host(error)
    }
}
