//! Rejections by the API server, in kubectl's words.

use std::fmt;

use coracle_api_meta::Status;
use coracle_client::Error;

/// Such as `Error from server (AlreadyExists): error when creating "a.yaml": ...`.
#[derive(Debug, thiserror::Error)]
pub struct ServerError {
    pub(crate) status: Box<Status>,
    /// What was being done with which file.
    action: Option<String>,
}

impl ServerError {
    /// Returns whether `error` is a rejection with this reason, such as `NotFound`.
    #[must_use]
    pub fn has_reason(error: &anyhow::Error, reason: &str) -> bool {
        error.downcast_ref::<Self>().is_some_and(|error| error.status.reason == reason)
    }
}

impl fmt::Display for ServerError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Error from server")?;
        if !self.status.reason.is_empty() {
            write!(f, " ({})", self.status.reason)?;
        }
        if let Some(action) = &self.action {
            write!(f, ": error when {action}")?;
        }
        write!(f, ": {}", self.status.message)
    }
}

/// Formats an error like kubectl.
pub fn kubectl_error(error: Error) -> anyhow::Error {
    match error {
        Error::Api(status) => ServerError { status, action: None }.into(),
        other => other.into(),
    }
}

/// Adds the file name to a rejection that has none yet.
pub(crate) fn with_file_name(mut error: anyhow::Error, verb: &str, origin: &str) -> anyhow::Error {
    if let Some(rejection) = error.downcast_mut::<ServerError>() {
        let origin = if origin == "standard input" { "STDIN" } else { origin };
        rejection.action.get_or_insert_with(|| format!("{verb} {origin:?}"));
    }
    error
}
