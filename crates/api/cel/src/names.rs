//! Type names, and escapes for property names that are not valid CEL identifiers.

use coracle_api_meta::names::CEL_RESERVED;

/// Type names that can be used as values.
pub(crate) const TYPES: [&str; 16] = [
    "bool",
    "int",
    "uint",
    "double",
    "string",
    "bytes",
    "list",
    "map",
    "null_type",
    "type",
    "google.protobuf.Timestamp",
    "google.protobuf.Duration",
    "kubernetes.Quantity",
    "net.IP",
    "net.CIDR",
    "optional_type",
];
const ESCAPES: [(&str, &str); 4] = [("__underscores__", "__"), ("__dot__", "."), ("__dash__", "-"), ("__slash__", "/")];

/// Returns the property name for an escaped field name: `foo__dash__bar` is `foo-bar`.
#[must_use]
pub fn unescape(field: &str) -> String {
    if !field.contains("__") {
        return field.to_owned();
    }
    if let Some(word) = field.strip_prefix("__").and_then(|rest| rest.strip_suffix("__"))
        && CEL_RESERVED.contains(&word)
    {
        return word.to_owned();
    }
    let mut out = String::new();
    let mut rest = field;
    while let Some(at) = rest.find("__") {
        out.push_str(&rest[..at]);
        let Some((escape, plain)) = ESCAPES.iter().find(|(escape, _)| rest[at..].starts_with(escape)) else {
            out.push_str(&rest[at..]);
            return out;
        };
        out.push_str(plain);
        rest = &rest[at + escape.len()..];
    }
    out.push_str(rest);
    out
}
