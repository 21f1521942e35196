//! Errors of runtime calls.

/// Why the pod network cannot attach pods yet: the message of the condition `NetworkReady`.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct NotReady(pub String);

/// Result of a runtime call.
pub type Result<T> = std::result::Result<T, Error>;

/// The gRPC status codes of the CRI, each with the message shown in events and container states.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// The sandbox, container or image does not exist.
    #[error("{0}")]
    NotFound(String),
    /// The name is taken by another sandbox or container.
    #[error("{0}")]
    AlreadyExists(String),
    /// The request is invalid in any state.
    #[error("{0}")]
    InvalidArgument(String),
    /// The sandbox or container is in the wrong state for this call.
    #[error("{0}")]
    FailedPrecondition(String),
    /// The call timed out.
    #[error("{0}")]
    DeadlineExceeded(String),
    /// A limit was reached.
    #[error("{0}")]
    ResourceExhausted(String),
    /// A registry rejected the credentials.
    #[error("{0}")]
    PermissionDenied(String),
    /// The runtime or something it needs cannot be reached, so its state is unknown. Retry later.
    #[error("{0}")]
    Unavailable(String),
    /// The runtime does not support the call or an option.
    #[error("{0}")]
    Unimplemented(String),
    /// Any other failure.
    #[error("{0}")]
    Internal(String),
}
