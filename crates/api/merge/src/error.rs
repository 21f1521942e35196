//! Patch errors and their Status responses.

use coracle_api_meta::{Status, reason};

/// Why a value does not fit its schema, in upstream's words.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct TypeError(pub(crate) String);

/// Why `managedFields` or one of its field sets cannot be read, in upstream's words.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct ManagedFieldsError(pub(crate) String);

/// A patch that could not be applied or created.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PatchError {
    /// The patch is malformed: 400.
    #[error("{0}")]
    BadRequest(String),
    /// The patch is well formed but does not apply to the object: 422. Clients get a fixed message; this one is for
    /// logs.
    #[error("{0}")]
    Unprocessable(String),
    /// A `test` operation of a JSON patch failed at this path. Clients get the same as for [`Self::Unprocessable`].
    #[error("testing value {0} failed: test failed")]
    TestFailed(String),
    /// The patch has too many operations: 413.
    #[error("Request entity is too large: {0}")]
    TooLarge(String),
    /// A three-way patch would overwrite others' changes, and overwriting is not enabled.
    #[error("{0}")]
    Conflict(String),
    /// A created patch would change the object's identity.
    #[error("{0}")]
    Precondition(String),
    /// An error that upstream reports as 500 without a reason.
    #[error("{0}")]
    Failed(String),
}

impl PatchError {
    /// Returns the response for the patch request.
    #[must_use]
    pub fn status(&self) -> Status {
        match self {
            Self::BadRequest(message) => Status::bad_request(message.clone()),
            Self::Unprocessable(_) | Self::TestFailed(_) => {
                let message = "the server rejected our request due to an error in our request";
                let mut status = Status::failure(422, reason::INVALID, message);
                status.details = Some(coracle_api_meta::StatusDetails::default());
                status
            }
            Self::TooLarge(_) => Status::failure(413, reason::REQUEST_ENTITY_TOO_LARGE, self.to_string()),
            Self::Conflict(message) => Status::failure(409, reason::CONFLICT, message.clone()),
            Self::Precondition(message) | Self::Failed(message) => Status::failure(500, "", message.clone()),
        }
    }
}
