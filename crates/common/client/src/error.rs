//! Client errors.

use coracle_api_meta::{Status, reason};

use crate::TransportError;

/// Result of an API call.
pub type Result<T> = std::result::Result<T, Error>;

#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The server rejected the request; the message comes from the server.
    #[error("{0}")]
    Api(Box<Status>),
    #[error("cannot reach the API server")]
    Transport(#[from] TransportError),
    #[error("cannot decode the server's response")]
    Decode(#[from] coracle_json::Error),
    #[error("{0}")]
    Config(String),
}

impl Error {
    #[must_use]
    pub fn status(&self) -> Option<&Status> {
        match self {
            Self::Api(status) => Some(status),
            _ => None,
        }
    }

    /// Formats the error with its causes.
    #[must_use]
    pub fn with_causes(&self) -> String {
        let chain = std::iter::successors(Some(self as &dyn std::error::Error), |error| error.source());
        chain.map(ToString::to_string).collect::<Vec<_>>().join(": ")
    }

    fn has_reason(&self, reason: &str) -> bool {
        self.status().is_some_and(|status| status.is(reason))
    }

    #[must_use]
    pub fn is_not_found(&self) -> bool {
        self.has_reason(reason::NOT_FOUND)
    }

    #[must_use]
    pub fn is_already_exists(&self) -> bool {
        self.has_reason(reason::ALREADY_EXISTS)
    }

    #[must_use]
    pub fn is_conflict(&self) -> bool {
        self.has_reason(reason::CONFLICT)
    }

    /// The resource version is older than the server's history.
    #[must_use]
    pub fn is_expired(&self) -> bool {
        self.has_reason(reason::EXPIRED) || self.has_reason(reason::GONE)
    }

    /// The namespace is terminating, so nothing can be created in it.
    #[must_use]
    pub fn is_namespace_terminating(&self) -> bool {
        let causes = self.status().and_then(|status| status.details.as_ref()).map(|details| &details.causes);
        causes.is_some_and(|causes| causes.iter().any(|cause| cause.reason == "NamespaceTerminating"))
    }
}
