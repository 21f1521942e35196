//! Finds the values of Secrets that were probably encoded wrongly. It never shows a value.

use base64::Engine as _;
use coracle_api_meta::{ObjectExt as _, Value};

use super::exam::{Exam, Fault};
use super::fields::{keys, mentions_any};
use super::references;

/// A longer value is a key or a file, which may well be binary.
const TYPED_BYTES_MAX: usize = 64;
/// How a runtime rejects such a variable, and how programs reject such a value.
const SYMPTOMS: &str = "nul byte|null byte|utf-8|utf8|environment variable|invalid argument|password|authenticat|\
                        unauthorized|access denied|credential|login|token";
pub const STRING_DATA_REMEDY: &str = "put plain text under `stringData`, or encode it with `printf %s VALUE | base64`";

/// Returns the keys whose values are one line and a newline, as `echo VALUE | base64` makes them.
pub fn keys_with_newline(secret: &Value) -> Vec<&str> {
    keys_where(secret, |_, value| value.strip_suffix(b"\n").is_some_and(|line| !line.contains(&b'\n')))
}

/// Returns the keys whose `data` looks like plain text that happens to be valid base64, such as `password`.
pub fn keys_not_encoded(secret: &Value) -> Vec<&str> {
    keys_where(secret, |encoded, value| {
        let is_text = str::from_utf8(value).is_ok_and(|it| it.chars().all(|c| !c.is_control() || c.is_whitespace()));
        // Random bytes have many capitals in base64, and words have few.
        let capitals = encoded.bytes().filter(u8::is_ascii_uppercase).count();
        let is_typed = capitals * 4 <= encoded.len() || !encoded.contains(|c: char| c.is_ascii_lowercase());
        !is_text && is_typed && encoded.len() <= TYPED_BYTES_MAX && !encoded.ends_with('=')
    })
}

/// Finds a value that the pod uses and that is not encoded, if the container's last words fit that.
pub fn not_encoded(exam: &Exam<'_>, said: &str) -> Option<Fault> {
    if !mentions_any(said, SYMPTOMS) {
        return None;
    }

    let all = references::of(&exam.object["spec"]);
    all.iter().filter(|reference| reference.resource == "secrets").find_map(|reference| {
        let secret = exam.view.find("secrets", exam.namespace(), reference.name)?;
        let key = keys_not_encoded(secret).into_iter().find(|key| reference.uses(key))?;
        let summary =
            format!("key {key} of secret/{} decodes to binary data: it seems not to be base64", secret.name());
        Some(Fault::new(summary).remedy(STRING_DATA_REMEDY))
    })
}

/// `test` gets the encoded and the decoded value.
fn keys_where(secret: &Value, test: impl Fn(&str, &[u8]) -> bool) -> Vec<&str> {
    let passes = |key: &&str| {
        let encoded = secret.str_at(&["data", key]);
        base64::engine::general_purpose::STANDARD.decode(encoded).is_ok_and(|value| test(encoded, &value))
    };
    keys(&secret["data"]).filter(|_| secret.kind() == "Secret").filter(passes).collect()
}

#[cfg(test)]
mod tests {
    use coracle_json::json;

    use super::*;

    #[test]
    fn tells_plain_text_from_encoded_text_and_random_keys() {
        let secret = json!({"kind": "Secret", "data": {
            "a-plain": "password", "b-plain": "Admin123", "c-plain": "CHANGEME",
            "text": "cGFzc3dvcmQx", "padded": "q83vAQ==", "random": "Zk3QvX9TnB7RwYcL0aHdE5uJ"}});
        assert_eq!(keys_not_encoded(&secret), ["a-plain", "b-plain", "c-plain"]);
    }
}
