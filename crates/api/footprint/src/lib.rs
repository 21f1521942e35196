//! Estimates the memory that components keep for a stored object, besides its JSON.
//!
//! Informers hold objects as structs with room for every field, so the two bytes of `{}` in a list can take kilobytes.
//! The estimate follows from the JSON and the schema alone, so all API servers agree on it. `coracle-growth` compares it
//! with what decoding allocates. A `collection` is named as in the store: `pods` or `apps/deployments`.

mod layout;
mod scan;

use std::collections::HashMap;
use std::sync::LazyLock;

use coracle_api_schema::{Scanner, SyntaxError, Token, TypeId, builtin};
use coracle_api_types::catalogue::CATALOGUE;

use crate::layout::inline_bytes;
use crate::scan::heap_bytes;

/// What one top-level field of an object, such as `spec`, may take. Components copy an object while they work on it.
/// Each field has a limit of its own, so that the largest spec still gets its status.
pub const FIELD_BYTES_MAX: usize = 16 << 20;

/// No JSON up to this length reaches [`FIELD_BYTES_MAX`].
const SHORT_JSON_BYTES: usize = 8 << 10;
/// Caches keep running pods as JSON, and each node limits their number.
const RUNNING_POD_BYTES_FREE: usize = 64 << 10;
/// Tells an object's metadata from that of a template in it.
const OWN_METADATA: &str = ".metadata";

/// How much of an object components hold.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Held {
    Whole,
    /// Only the nodes whose pods use the object hold it, and its values are no larger than their JSON.
    Keys,
    /// The garbage collector holds the metadata of every kind.
    Metadata,
}

/// Returns the bytes that the store's limit counts for an object in addition to its JSON.
#[must_use]
pub fn decoded_bytes(collection: &str, json: &[u8]) -> usize {
    let mut bytes = 0;
    visit_fields(collection, json, &mut |_, field_bytes| bytes += field_bytes);

    if collection == "pods" && is_running(json) { bytes.saturating_sub(RUNNING_POD_BYTES_FREE) } else { bytes }
}

/// Returns the name and size of a top-level field that exceeds [`FIELD_BYTES_MAX`], and is larger than in `old`.
#[must_use]
pub fn oversized_field(collection: &str, json: &[u8], old: &[u8]) -> Option<(String, usize)> {
    if json.len() <= SHORT_JSON_BYTES {
        return None;
    }
    let mut oversized = Vec::new();
    visit_fields(collection, json, &mut |name, bytes| {
        oversized.extend((bytes > FIELD_BYTES_MAX).then(|| (name.to_owned(), bytes)));
    });

    if !oversized.is_empty() {
        visit_fields(collection, old, &mut |old_name, old_bytes| {
            oversized.retain(|(name, bytes)| name != old_name || *bytes > old_bytes);
        });
    }
    oversized.pop()
}

/// Passes the size of each top-level field that is held to `visit`, and that of the struct itself without a name.
fn visit_fields(collection: &str, json: &[u8], visit: &mut dyn FnMut(&str, usize)) {
    static METADATA: LazyLock<Option<TypeId>> =
        LazyLock::new(|| builtin().named("io.k8s.apimachinery.pkg.apis.meta.v1.ObjectMeta"));

    let mut scanner = Scanner::new(json);
    if scanner.token() != Ok(Token::Object) {
        return;
    }
    let (ty, held) = kind_of(collection);
    visit("", inline_bytes(ty.or(*METADATA)));

    // No component decodes what follows a syntax error.
    let _: Result<(), SyntaxError> = scanner.each(b'}', |scanner| {
        let key = scanner.key()?;
        let bytes = match &*key {
            "metadata" => heap_bytes(scanner, OWN_METADATA, *METADATA, true)?,
            _ if held == Held::Metadata => return scanner.skip(),
            name => heap_bytes(scanner, name, ty.and_then(|ty| builtin().child(ty, name)), held == Held::Whole)?,
        };
        visit(&key, bytes);
        Ok(())
    });
}

fn kind_of(collection: &str) -> (Option<TypeId>, Held) {
    // The catalogue has the preferred version of a resource first.
    static TYPES: LazyLock<HashMap<(&str, &str), TypeId>> = LazyLock::new(|| {
        let rows = CATALOGUE.iter().rev();
        rows.filter_map(|row| Some(((row.group, row.plural), builtin().kind(&row.gvk())?))).collect()
    });

    let resource = collection.split_once('/').unwrap_or(("", collection));
    match (resource, TYPES.get(&resource).copied()) {
        (("", "configmaps" | "secrets"), ty) => (ty, Held::Keys),
        (("gateway.networking.k8s.io", _), _) => (None, Held::Whole),
        (("", "events") | ("apiextensions.k8s.io", _), _) | (_, None) => (None, Held::Metadata),
        (_, ty) => (ty, Held::Whole),
    }
}

/// Reads `status.phase`, which the author of a pod cannot set.
fn is_running(json: &[u8]) -> bool {
    let mut is_running = false;
    let _: Result<(), SyntaxError> = Scanner::new(json).each(b'}', |scanner| {
        if scanner.key()? != "status" || scanner.token()? != Token::Object {
            return scanner.skip();
        }
        scanner.each(b'}', |scanner| match &*scanner.key()? {
            "phase" if scanner.token()? == Token::String => {
                scanner.string().map(|phase| is_running = phase == "Running")
            }
            _ => scanner.skip(),
        })
    });
    is_running
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pod(sources: usize, phase: &str) -> Vec<u8> {
        let sources = vec!["{}"; sources].join(",");
        let spec = format!(
            r#"{{"nodeSelector":{{"phase":"Running"}},"volumes":[{{"projected":{{"sources":[{sources}]}}}}]}}"#
        );
        format!(r#"{{"spec":{spec},"status":{{"phase":"{phase}"}}}}"#).into_bytes()
    }

    #[test]
    fn only_a_running_pod_of_ordinary_size_is_free() {
        assert_eq!(decoded_bytes("pods", &pod(3, "Running")), 0);
        assert!(decoded_bytes("pods", &pod(3, "Pending")) > 4000);
        assert!(decoded_bytes("pods", &pod(10_000, "Running")) > 3 << 20);
    }

    #[test]
    fn an_oversized_field_may_stay_but_not_grow() {
        let [small, large, larger] = [10_000, 60_000, 60_001].map(|sources| pod(sources, "Pending"));
        let field = |new: &[u8], old: &[u8]| oversized_field("pods", new, old).map(|(name, _)| name);
        assert_eq!([field(&small, b""), field(&large, &large), field(&large, &larger)], [None, None, None]);
        assert_eq!([field(&large, b""), field(&larger, &large)], [Some("spec".to_owned()), Some("spec".to_owned())]);
    }

    #[test]
    fn what_no_cache_holds_is_not_counted() {
        for collection in ["secrets", "events", "example.com/widgets"] {
            let [short, long] = [1, 1000].map(|length| {
                let text = "1".repeat(length);
                let metadata = format!(r#"{{"resourceVersion":"{text}","managedFields":[{{"manager":"{text}"}}]}}"#);
                decoded_bytes(collection, format!(r#"{{"metadata":{metadata},"data":{{"a":"{text}"}}}}"#).as_bytes())
            });
            assert_eq!(short, long, "{collection}");
        }
        assert_eq!(decoded_bytes("pods", b"not JSON"), 0);
    }
}
