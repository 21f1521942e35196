//! Adds up what the values of a JSON text allocate when they are decoded, without decoding them.

use coracle_api_schema::{Scanner, SyntaxError, Token, Type, TypeId, builtin};

use crate::layout::{STRING_BYTES, inline_bytes};

/// Allocations are rounded up to a multiple of this.
const ALLOCATION_BYTES: usize = 16;
/// A `BTreeMap` allocates room for 11 entries and a header at once, and sorted keys fill six of them.
const NODE_SLOTS: usize = 13;
const NODE_ENTRIES: usize = 6;

/// Reads the next value, which is that of the field `name`. Returns the bytes that it keeps outside of its parent.
pub(crate) fn heap_bytes(
    scanner: &mut Scanner<'_>,
    name: &str,
    ty: Option<TypeId>,
    counts_text: bool,
) -> Result<usize, SyntaxError> {
    let shape = ty.map(|ty| builtin().get(ty));
    let mut bytes = 0;
    match (scanner.token()?, shape) {
        (Token::String, _) if counts_text => bytes = text_bytes(&scanner.string()?),
        (Token::Array, _) => {
            let item = if let Some(Type::List(list)) = shape { Some(list.item) } else { None };
            let each = inline_bytes(item) + index_bytes(name);
            scanner
                .each(b']', |scanner| heap_bytes(scanner, "", item, counts_text).map(|heap| bytes += each + heap))?;
        }
        (Token::Object, Some(Type::Struct(ty))) => scanner.each(b'}', |scanner| {
            let key = scanner.key()?;
            // Caches drop the first. The store fills in the second, which must not make an unchanged object grow.
            if name == crate::OWN_METADATA && matches!(&*key, "managedFields" | "resourceVersion") {
                return scanner.skip();
            }
            heap_bytes(scanner, &key, ty.field(&key).map(|field| field.ty), counts_text).map(|heap| bytes += heap)
        })?,
        (Token::Object, _) => {
            let value = if let Some(Type::Map(map)) = shape { Some(map.value) } else { None };
            let mut entries = 0_usize;
            scanner.each(b'}', |scanner| {
                entries += 1;
                bytes += text_bytes(&scanner.key()?) + index_bytes(name);
                heap_bytes(scanner, "", value, counts_text).map(|heap| bytes += heap)
            })?;
            bytes += entries.div_ceil(NODE_ENTRIES) * NODE_SLOTS * (STRING_BYTES + inline_bytes(value));
        }
        _ => scanner.skip()?,
    }
    Ok(bytes)
}

fn text_bytes(text: &str) -> usize {
    text.len().next_multiple_of(ALLOCATION_BYTES)
}

/// Returns what components derive from each item of a field with this name, besides the decoded item.
fn index_bytes(name: &str) -> usize {
    match name {
        // The records of DNS, the garbage collector's graph, and the rules of NetworkPolicies.
        "addresses" | "ownerReferences" | "ingress" | "egress" => 512,
        // The indexes of labels and of RBAC, compiled selectors, and the peers of NetworkPolicies.
        "labels" | "subjects" | "selector" | "matchLabels" | "matchExpressions" | "from" | "to" => 256,
        _ => 0,
    }
}
