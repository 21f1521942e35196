//! Errors of the service proxy.

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("{}", .0.chain())]
    Host(coracle_host_net::Error),
    #[error("--proxy-mode {} cannot be used: {cause}; {remedy}, or use --proxy-mode nftables", mode.name())]
    Unavailable { mode: crate::Mode, cause: String, remedy: &'static str },
}

impl From<coracle_host_net::Error> for Error {
    fn from(error: coracle_host_net::Error) -> Error {
        Error::Host(error)
    }
}
