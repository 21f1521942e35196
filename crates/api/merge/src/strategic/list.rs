//! Merges lists: objects by their merge key, scalars by value.

use std::collections::{HashMap, HashSet};

use coracle_api_meta::Value;

use super::lookup::{FieldLookup, Lookup};
use super::{DELETE, DIRECTIVE, MERGE, Mode, REPLACE, merge_map, no_merge_key, order, unknown_directive, wrong_type};
use crate::error::PatchError;
use crate::{golang, values};

/// Merging a list copies, hashes and sorts its items, which costs about this many copies.
const COPIES_PER_MERGE: usize = 4;

/// The type of a list's items.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ItemKind {
    Objects,
    Scalars,
}

/// Merges `patch` into `original`, or removes its scalars from `original` if `deletes` is set.
pub(crate) fn merge_lists(
    original: Vec<Value>,
    patch: Vec<Value>,
    field: &FieldLookup<'_>,
    mode: Mode,
    deletes: bool,
) -> Result<Vec<Value>, PatchError> {
    if original.is_empty() && patch.is_empty() {
        return Ok(original);
    }
    let key = field.strategy.merge_key.as_str();
    match item_kind(&[&original, &patch])? {
        ItemKind::Scalars if deletes && mode == Mode::Apply => {
            let deleted: HashSet<&Value> = patch.iter().collect();
            Ok(original.into_iter().filter(|item| !deleted.contains(item)).collect())
        }
        ItemKind::Scalars => {
            let merged = deduplicate(original.iter().chain(&patch));
            arrange(merged, &patch, &original, key, ItemKind::Scalars)
        }
        ItemKind::Objects if key.is_empty() => {
            Err(PatchError::Failed(format!("cannot merge lists without merge key for {}", field.lookup.name())))
        }
        ItemKind::Objects => {
            let (original, patch) = apply_directives(original, patch, key)?;
            let orders = (merge_keys(&patch, key)?, merge_keys(&original, key));
            let merged = merge_objects(original, patch, key, field.lookup, mode)?;
            arrange_by(merged, &orders.0, &orders.1?, key, ItemKind::Objects)
        }
    }
}

/// Orders the patch's items as in the patch, and the others as in the original.
fn arrange(
    merged: Vec<Value>,
    patch: &[Value],
    original: &[Value],
    key: &str,
    items: ItemKind,
) -> Result<Vec<Value>, PatchError> {
    arrange_by(merged, &identities(patch, key)?, &identities(original, key)?, key, items)
}

fn arrange_by(
    merged: Vec<Value>,
    patch: &[Value],
    original: &[Value],
    key: &str,
    items: ItemKind,
) -> Result<Vec<Value>, PatchError> {
    let (named, others) = partition(merged, patch, key)?;
    order::interleave(named, others, patch, original, key, items)
}

/// Returns the identity of each item: its merge key value, or the item itself if there is no key.
///
/// # Errors
/// If an item is not an object or lacks the key.
pub(crate) fn identities(list: &[Value], key: &str) -> Result<Vec<Value>, PatchError> {
    if key.is_empty() { Ok(list.to_vec()) } else { merge_keys(list, key) }
}

fn merge_keys(list: &[Value], key: &str) -> Result<Vec<Value>, PatchError> {
    list.iter().map(|item| identity(item, key).cloned()).collect()
}

pub(crate) fn identity<'v>(item: &'v Value, key: &str) -> Result<&'v Value, PatchError> {
    if key.is_empty() {
        return Ok(item);
    }
    let Value::Object(map) = item else { return Err(wrong_type("map[string]interface {}", item)) };
    map.get(key).ok_or_else(|| no_merge_key(map, key))
}

/// Splits a list into the items whose identity is in `named` and the rest.
pub(crate) fn partition(list: Vec<Value>, named: &[Value], key: &str) -> Result<(Vec<Value>, Vec<Value>), PatchError> {
    let named: HashSet<&Value> = named.iter().collect();
    let mut inside = Vec::new();
    let mut outside = Vec::new();
    for item in list {
        let side = if named.contains(identity(&item, key)?) { &mut inside } else { &mut outside };
        side.push(item);
    }
    Ok((inside, outside))
}

fn deduplicate<'v>(items: impl Iterator<Item = &'v Value>) -> Vec<Value> {
    let mut seen = HashSet::new();
    items.filter(|item| seen.insert(*item)).cloned().collect()
}

/// Applies the patch items that have a `$patch` directive, and returns both lists without them.
fn apply_directives(
    mut original: Vec<Value>,
    patch: Vec<Value>,
    key: &str,
) -> Result<(Vec<Value>, Vec<Value>), PatchError> {
    let mut rest = Vec::with_capacity(patch.len());
    let mut deleted = HashSet::new();
    let mut replaces = false;
    for item in patch {
        let Value::Object(map) = &item else { return Err(wrong_type("map[string]interface {}", &item)) };
        let Some(directive) = map.get(DIRECTIVE) else {
            rest.push(item);
            continue;
        };
        match directive.as_str() {
            Some(DELETE) => {
                deleted.insert(map.get(key).ok_or_else(|| no_merge_key(map, key))?.clone());
            }
            Some(REPLACE) => replaces = true,
            Some(MERGE) => {
                return Err(PatchError::Failed("merging lists cannot yet be specified in the patch".to_owned()));
            }
            _ => return Err(unknown_directive(directive, map)),
        }
    }
    if replaces {
        return Ok((rest, Vec::new()));
    }
    if !deleted.is_empty() {
        original.retain(|item| item.get(key).is_none_or(|value| !deleted.contains(value)));
    }
    Ok((original, rest))
}

fn merge_objects(
    mut original: Vec<Value>,
    patch: Vec<Value>,
    key: &str,
    lookup: Lookup<'_>,
    mode: Mode,
) -> Result<Vec<Value>, PatchError> {
    let mut positions: HashMap<Value, usize> = HashMap::new();
    for (position, item) in original.iter().enumerate() {
        let map =
            item.as_object().ok_or_else(|| PatchError::Failed(format!("value for key {position} is not a map")))?;
        if let Some(value) = map.get(key) {
            positions.entry(value.clone()).or_insert(position);
        }
    }
    for item in patch {
        let value = identity(&item, key)?;
        match positions.get(value).and_then(|position| original.get_mut(*position)) {
            Some(Value::Object(current)) => {
                let Value::Object(item) = item else { continue };
                // A patch can name the same large item many times.
                coracle_budget::spend(COPIES_PER_MERGE * values::map_steps(current));
                *current = merge_map(std::mem::take(current), item, lookup, mode)?;
            }
            _ => {
                positions.insert(value.clone(), original.len());
                original.push(item);
            }
        }
    }
    Ok(original)
}

/// Returns the common type of all items. Fails for mixed types and nested lists.
pub(crate) fn item_kind(lists: &[&[Value]]) -> Result<ItemKind, PatchError> {
    let mut items = lists.iter().copied().flatten();
    let Some(first) = items.next() else {
        return Err(PatchError::Failed("no elements in any of the given slices".to_owned()));
    };
    if first.is_array() {
        return Err(PatchError::Unprocessable("lists of lists are not supported".to_owned()));
    }
    if first.is_null() || items.any(|item| golang::type_name(item) != golang::type_name(first)) {
        let text: Vec<String> = lists.iter().map(|list| golang::plain_list(list)).collect();
        return Err(PatchError::Failed(format!("list element types are not identical: [{}]", text.join(" "))));
    }
    Ok(if first.is_object() { ItemKind::Objects } else { ItemKind::Scalars })
}
