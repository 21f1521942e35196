//! Finds the fields that a Gateway or a BackendTLSPolicy must not be served without.

use coracle_api_keys::{Case, Type};
use coracle_api_meta::Value;

use super::status::Fault;
use crate::ingress::annotations::asks_for_protection;
use crate::objects::text;

/// The API server drops a field that the CRD lacks. So an unknown field comes from a newer Gateway API, and may protect
/// something.
pub(super) fn unsupported_field(known: &Type, object: &Value) -> Option<Fault> {
    let message = match known.check(&mut object.clone(), Case::Exact) {
        Ok(unknown) => format!("the field {} is not supported", unknown.first()?),
        Err(error) => format!("the field {error}"),
    };
    Some(("UnsupportedValue", message))
}

/// Each option belongs to another implementation, so only its name and value can tell whether it protects something.
pub(super) fn protective_option(options: &Value) -> Option<Fault> {
    let (key, _) = options.as_object()?.iter().find(|(key, value)| {
        let (domain, name) = key.split_once('/').unwrap_or(("", key));
        let value = text(value).to_ascii_lowercase().replace('_', ".");
        let is_version = name.contains("min") || name.contains("protocols");
        let needs_tls_13 = is_version && value.contains("1.3") && !value.contains("1.2");
        needs_tls_13 || value.contains("mutual") || asks_for_protection(domain, name, &value)
    })?;
    Some(("UnsupportedValue", format!("the option {key} asks for protection that Coracle cannot give")))
}
