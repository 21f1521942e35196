//! Parses and validates upstream's authentication, authorization, admission and audit configuration files.
//!
//! This module does no I/O: callers pass in file contents, and callbacks that load any referenced files.

mod abac;
mod admission;
mod audit_policy;
mod authentication;
mod authorization;
mod expression;

use coracle_api_meta::FieldError;
use serde::Deserialize;
use serde::de::DeserializeOwned;

use crate::identity::sha256;

pub use abac::AbacPolicies;
pub use admission::{Admission, AdmissionFiles, AdmissionFlags, admission_plugins};
pub(crate) use admission::{EventLimit, EventLimitKind, ImagePolicy, WebhookCredentials};
pub use audit_policy::AuditPolicy;
pub(crate) use audit_policy::{Level, Stage};
pub(crate) use authentication::{Anonymous, Claim, Issuer, Mapping, discovery_url};
pub use authentication::{Authentication, OidcFlags};
pub use authorization::{Authorization, WebhookTimes};
pub(crate) use authorization::{Mode, OnFailure, WebhookMode};
pub(crate) use expression::Expression;

/// The first error in a configuration, naming the field at fault.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct AccessError(String);

impl AccessError {
    pub(crate) fn new(text: impl Into<String>) -> Self {
        Self(text.into())
    }
}

impl From<FieldError> for AccessError {
    fn from(error: FieldError) -> Self {
        Self(error.to_string())
    }
}

/// Returns the digest by which metrics name a file, a URL or a server.
pub(crate) fn hash(bytes: &[u8]) -> String {
    format!("sha256:{}", data_encoding::HEXLOWER.encode(&sha256(bytes)))
}

/// The `apiVersion` and `kind` of a configuration file.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct TypeMeta {
    #[serde(default)]
    api_version: String,
    #[serde(default)]
    kind: String,
}

/// Parses YAML or JSON without checking its kind. `what` names the document in errors.
fn read_untyped<T: DeserializeOwned>(text: &str, what: &str) -> Result<T, AccessError> {
    if text.trim().is_empty() {
        return Err(AccessError::new(format!("read {what}: the file is empty")));
    }
    coracle_api_meta::yaml::from_str(text).map_err(|error| AccessError::new(format!("read {what}: {error}")))
}

/// Parses YAML or JSON of the given kind. Unknown and duplicate fields are errors.
pub(crate) fn read<T: DeserializeOwned>(text: &str, kind: &str, versions: &[&str]) -> Result<T, AccessError> {
    let type_meta: TypeMeta = read_untyped(text, kind)?;
    if type_meta.kind != kind || !versions.contains(&type_meta.api_version.as_str()) {
        return Err(AccessError::new(format!(
            "read {kind}: apiVersion must be one of {versions:?} and kind {kind:?}, not {:?} and {:?}",
            type_meta.api_version, type_meta.kind
        )));
    }
    read_untyped(text, kind)
}
