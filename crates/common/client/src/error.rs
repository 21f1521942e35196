//! Client errors.

use coracle_api_meta::{Status, reason};

use crate::TransportError;

/// Result of an API call.
pub type Result<T> = std::result::Result<T, Error>;

/// Why a call failed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The server rejected the request; the message comes from the server.
    #[error("{0}")]
    Api(Box<Status>),
    /// No response arrived. A write may still have taken effect.
    #[error("cannot reach the API server")]
    Transport(#[from] TransportError),
    /// The response is not the expected JSON.
    #[error("cannot decode the server's response")]
    Decode(#[from] coracle_json::Error),
    /// A kubeconfig, a setting or an argument is unusable, so nothing was sent.
    #[error("{0}")]
    Config(String),
}

impl Error {
    /// Returns the server's `Status`, or `None` if the error is not the server's.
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

    /// Returns whether the server responded that the object or resource does not exist.
    #[must_use]
    pub fn is_not_found(&self) -> bool {
        self.has_reason(reason::NOT_FOUND)
    }

    /// Returns whether the server responded that the name is taken.
    #[must_use]
    pub fn is_already_exists(&self) -> bool {
        self.has_reason(reason::ALREADY_EXISTS)
    }

    /// Returns whether the server responded that the object has changed, so that it must be read again.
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
