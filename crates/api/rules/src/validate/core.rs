//! Validation of Namespaces, ConfigMaps and Secrets.

use base64::Engine;
use coracle_api_meta::{FieldError, FieldPath, names};
use coracle_api_schema::{DecodeError, Limits, builtin, decode_json};

use crate::cursor::{Cursor, Errors};
use crate::formats::config_key;

pub(crate) const STANDARD_FINALIZERS: [&str; 3] = ["kubernetes", "orphan", "foregroundDeletion"];

/// Validates `metadata.finalizers`: names without a domain are reserved for Kubernetes.
pub(crate) fn finalizer_names(meta: &Cursor<'_>, errors: &mut Errors) {
    meta.get("finalizers").items().iter().for_each(|finalizer| finalizer_name(finalizer, errors));
}

fn finalizer_name(finalizer: &Cursor<'_>, errors: &mut Errors) {
    if !finalizer.str().contains('/') && !STANDARD_FINALIZERS.contains(&finalizer.str()) {
        finalizer.invalid(errors, "name is neither a standard finalizer name nor is it fully qualified");
    }
}

pub fn namespace(namespace: &Cursor<'_>, errors: &mut Errors) {
    let list = namespace.get_path("spec.finalizers");
    for finalizer in list.items() {
        let at = list.with_value(finalizer.value());
        at.invalid_all(errors, names::is_qualified_name(finalizer.str()));
        finalizer_name(&at, errors);
    }
}

pub fn namespace_status(new: &Cursor<'_>, _: &Cursor<'_>, errors: &mut Errors) {
    let phase = new.get_path("status.phase");
    let path = FieldPath::new("status").child("Phase");
    let deleted = new.get("metadata").has("deletionTimestamp");
    let (expected, when) = if deleted { ("Terminating", "not empty") } else { ("Active", "empty") };
    if phase.str() != expected {
        let message = format!("may only be '{expected}' if `deletionTimestamp` is {when}");
        errors.push(FieldError::invalid(&path, phase.str(), message));
    }
}

pub fn namespace_finalize(new: &Cursor<'_>, _: &Cursor<'_>, errors: &mut Errors) {
    for finalizer in new.get_path("spec.finalizers").items() {
        finalizer.invalid_all(errors, names::is_qualified_name(finalizer.str()));
        finalizer_name(&finalizer, errors);
    }
}

/// Limit on the total data of a ConfigMap or Secret.
pub const DATA_BYTES_MAX: usize = 1024 * 1024;

/// Returns the decoded length of a base64 string.
fn decoded_len(encoded: &str) -> usize {
    let padding = encoded.bytes().rev().take_while(|byte| *byte == b'=').count();
    (encoded.len() / 4 * 3).saturating_sub(padding)
}

pub fn config_map(map: &Cursor<'_>, errors: &mut Errors) {
    let data = map.get("data");
    let binary = map.get("binaryData");
    let mut bytes = 0;
    for (key, value) in data.entries() {
        config_key(key).into_iter().for_each(|message| value.invalid_as(errors, key, message));
        if binary.has(key) {
            value.invalid_as(errors, key, "duplicate of key present in binaryData");
        }
        bytes += value.len();
    }
    for (key, value) in binary.entries() {
        config_key(key).into_iter().for_each(|message| value.invalid_as(errors, key, message));
        bytes += decoded_len(value.str());
    }
    if bytes > DATA_BYTES_MAX {
        errors.push(FieldError::too_long(&FieldPath::new("[]"), DATA_BYTES_MAX));
    }
}

pub fn config_map_update(new: &Cursor<'_>, old: &Cursor<'_>, errors: &mut Errors) {
    immutable_data(new, old, &["data", "binaryData"], errors);
}

fn immutable_data(new: &Cursor<'_>, old: &Cursor<'_>, fields: &[&'static str], errors: &mut Errors) {
    const MESSAGE: &str = "field is immutable when `immutable` is set";
    if !old.bool_field("immutable") {
        return;
    }
    if !new.bool_field("immutable") {
        new.get("immutable").forbidden(errors, MESSAGE);
    }
    for field in fields {
        // Compare exactly: a key with an empty value differs from a missing key.
        let [new_value, old_value] =
            [new, old].map(|at| at.get(field).value().as_object().filter(|data| !data.is_empty()));
        if new_value != old_value {
            new.get(field).forbidden(errors, MESSAGE);
        }
    }
}

pub fn secret(secret: &Cursor<'_>, errors: &mut Errors) {
    let data = secret.get("data");
    let mut bytes = 0;
    for (key, value) in data.entries() {
        config_key(key).into_iter().for_each(|message| value.invalid_as(errors, key, message));
        bytes += decoded_len(value.str());
    }
    if bytes > DATA_BYTES_MAX {
        data.too_long(errors, DATA_BYTES_MAX);
    }
    let required = |keys: &[&'static str], errors: &mut Errors| {
        let missing: Vec<_> = keys.iter().filter(|key| !data.has(key)).collect();
        missing.iter().for_each(|key| data.key(key).required(errors, ""));
        missing.len()
    };
    match secret.str_field("type") {
        "kubernetes.io/service-account-token" => {
            let name = secret.get_path("metadata.annotations").key("kubernetes.io/service-account.name");
            if name.is_empty() {
                name.required(errors, "");
            }
        }
        "kubernetes.io/dockercfg" => json_value(&data, ".dockercfg", errors),
        "kubernetes.io/dockerconfigjson" => json_value(&data, ".dockerconfigjson", errors),
        "kubernetes.io/basic-auth" if !data.has("username") && !data.has("password") => {
            required(&["username", "password"], errors);
        }
        "kubernetes.io/ssh-auth" => {
            let key = data.key("ssh-privatekey");
            if key.is_empty() {
                key.required(errors, "");
            }
        }
        "kubernetes.io/tls" => {
            required(&["tls.crt", "tls.key"], errors);
        }
        _ => {}
    }
}

fn json_value(data: &Cursor<'_>, key: &'static str, errors: &mut Errors) {
    let value = data.key(key);
    if !value.exists() {
        return value.required(errors, "");
    }
    let bytes = base64::engine::general_purpose::STANDARD.decode(value.str()).unwrap_or_default();
    let detail = match decode_json(&bytes, Limits::default(), builtin(), None) {
        Ok(decoded) if decoded.value.is_object() || decoded.value.is_null() => return,
        Ok(_) => "json: cannot unmarshal value into Go value of type map[string]interface {}".to_owned(),
        Err(DecodeError::Syntax(message)) => message,
        Err(error) => error.to_string(),
    };
    value.invalid_as(errors, "<secret contents redacted>", detail);
}

pub fn secret_update(new: &Cursor<'_>, old: &Cursor<'_>, errors: &mut Errors) {
    new.get("type").immutable(errors, &old.get("type"));
    immutable_data(new, old, &["data"], errors);
}
