//! Ordering of merged lists: by `$setElementOrder`, then by the patch's order, then by the object's order.

use std::collections::{HashMap, HashSet};

use coracle_api_meta::{Map, Value};

use super::list::{self, ItemKind, identities, identity, item_kind};
use super::lookup::Lookup;
use super::{
    DELETE, DIRECTIVE, Mode, SET_ELEMENT_ORDER, directive_field, malformed_directive, without_directives, wrong_type,
};
use crate::error::PatchError;
use crate::golang;

/// Merges the lists that have a `$setElementOrder` directive, and removes both list and directive from the patch.
pub(crate) fn merge_ordered_lists(
    original: &mut Map,
    patch: &mut Map,
    lookup: Lookup<'_>,
    mode: Mode,
) -> Result<(), PatchError> {
    let directives: Vec<String> = patch.keys().filter(|key| key.starts_with(SET_ELEMENT_ORDER)).cloned().collect();
    for directive in directives {
        let Some(order) = patch.shift_remove(&directive) else { continue };
        if mode == Mode::Combine {
            keep_directive(original, &directive, &order)?;
        }
        let Value::Array(order) = &order else { return Err(wrong_type("[]interface {}", &order)) };
        let field = directive_field(&directive, SET_ELEMENT_ORDER)?;
        merge_ordered_list(original, patch, &field, order, lookup, mode)?;
    }
    Ok(())
}

fn keep_directive(original: &mut Map, directive: &str, order: &Value) -> Result<(), PatchError> {
    match original.get(directive) {
        Some(before) if before != order => Err(malformed_directive(SET_ELEMENT_ORDER)),
        Some(_) => Ok(()),
        None => {
            original.insert(directive.to_owned(), order.clone());
            Ok(())
        }
    }
}

fn merge_ordered_list(
    original: &mut Map,
    patch: &mut Map,
    field: &str,
    order: &[Value],
    lookup: Lookup<'_>,
    mode: Mode,
) -> Result<(), PatchError> {
    let before = as_list(original.get(field))?.map(<[Value]>::to_vec);
    let patch_list = as_list(patch.get(field))?.map(<[Value]>::to_vec);
    let found = lookup.list(field)?;
    let key = found.strategy.merge_key.as_str();
    check_order(patch_list.as_deref().unwrap_or_default(), order, key)?;
    let merged = match (&before, &patch_list) {
        (None, None) => return Ok(()),
        (Some(before), None) => before.clone(),
        (None, Some(patch_list)) => patch_list.iter().cloned().filter_map(without_directives).collect(),
        (Some(before), Some(patch_list)) if found.strategy.merge => {
            list::merge_lists(before.clone(), patch_list.clone(), &found, mode, false)?
        }
        (Some(_), Some(patch_list)) => patch_list.clone(),
    };
    let before = before.unwrap_or_default();
    let order = identities(order, key)?;
    let (named, others) = list::partition(merged, &order, key)?;
    let items = item_kind(&[&before, patch_list.as_deref().unwrap_or_default()])?;
    let merged_in = patch_list.as_deref().filter(|_| found.strategy.merge).unwrap_or_default();
    let arranged = interleave(named, others, &order, &order_after_merge(&before, merged_in, key)?, key, items)?;
    original.insert(field.to_owned(), Value::Array(arranged));
    patch.shift_remove(field);
    Ok(())
}

/// Returns the object's order as upstream sees it after merging. Upstream merges in place, so for each deleted item,
/// one new item appears to have been at the end. This is visible to users: a container's env vars can refer only to
/// earlier ones.
fn order_after_merge(before: &[Value], patch: &[Value], key: &str) -> Result<Vec<Value>, PatchError> {
    let mut order = identities(before, key)?;
    let with = |directive: Option<&'static str>| {
        let items = patch.iter().filter(move |item| item.get(DIRECTIVE).and_then(Value::as_str) == directive);
        items.filter_map(|item| item.get(key))
    };
    let deleted: HashSet<&Value> = with(Some(DELETE)).collect();
    order.retain(|id| !deleted.contains(id));
    let mut seen: HashSet<&Value> = order.iter().collect();
    let added: Vec<Value> = with(None).filter(|id| seen.insert(id)).take(before.len() - order.len()).cloned().collect();
    order.extend(added);
    Ok(order)
}

fn as_list(value: Option<&Value>) -> Result<Option<&[Value]>, PatchError> {
    match value {
        None => Ok(None),
        Some(Value::Array(list)) => Ok(Some(list)),
        Some(other) => Err(wrong_type("[]interface {}", other)),
    }
}

/// Checks that the patch's items, except for deletions, are a subsequence of `order`.
fn check_order(patch: &[Value], order: &[Value], key: &str) -> Result<(), PatchError> {
    if patch.is_empty() || order.is_empty() {
        return Ok(());
    }
    if !key.is_empty()
        && let Some(item) = patch.iter().find(|item| !item.is_object())
    {
        return Err(wrong_type("map[string]interface {}", item));
    }
    let mut expected = order.iter();
    for item in patch.iter().filter(|item| item.get(DIRECTIVE).is_none()) {
        let value = identity(item, key)?;
        loop {
            let Some(position) = expected.next() else {
                return Err(PatchError::Failed(format!(
                    "The order in patch list:\n{}\n doesn't match {SET_ELEMENT_ORDER} list:\n{}\n",
                    golang::plain_list(patch),
                    golang::plain_list(order)
                )));
            };
            if identity(position, key)? == value {
                break;
            }
        }
    }
    Ok(())
}

/// Sorts `named` by the patch's order and `others` by the object's, then interleaves them: each of `others` precedes
/// the first of `named` that follows it in the object.
pub(crate) fn interleave(
    named: Vec<Value>,
    others: Vec<Value>,
    patch_order: &[Value],
    original_order: &[Value],
    key: &str,
    items: ItemKind,
) -> Result<Vec<Value>, PatchError> {
    let key = if items == ItemKind::Objects { key } else { "" };
    let positions = positions(original_order);
    let named = sorted(named, &self::positions(patch_order), key, items)?;
    let others = sorted(others, &positions, key, items)?;
    let position =
        |item: Option<&Value>| item.and_then(|item| identity(item, key).ok()).and_then(|id| positions.get(id));
    let mut out = Vec::with_capacity(named.len() + others.len());
    let mut named = named.into_iter().peekable();
    let mut others = others.into_iter().peekable();
    loop {
        let other_first = match (others.peek(), named.peek()) {
            (None, None) => return Ok(out),
            (other @ Some(_), expected @ Some(_)) => match (position(other), position(expected)) {
                (Some(left), Some(right)) => left < right,
                _ => false,
            },
            (other, None) => other.is_some(),
            (None, Some(_)) => false,
        };
        out.extend(if other_first { others.next() } else { named.next() });
    }
}

/// Maps each item to its first position.
fn positions(order: &[Value]) -> HashMap<&Value, usize> {
    let mut positions = HashMap::with_capacity(order.len());
    for (position, item) in order.iter().enumerate() {
        positions.entry(item).or_insert(position);
    }
    positions
}

/// Sorts items by position, with `$patch: delete` items last.
fn sorted(
    list: Vec<Value>,
    positions: &HashMap<&Value, usize>,
    key: &str,
    items: ItemKind,
) -> Result<Vec<Value>, PatchError> {
    let mut keyed = Vec::with_capacity(list.len());
    for item in list {
        let deletion = items == ItemKind::Objects && item.get(DIRECTIVE).and_then(Value::as_str) == Some(DELETE);
        let position = positions.get(identity(&item, key)?).copied().unwrap_or(usize::MAX);
        keyed.push((deletion, if deletion { 0 } else { position }, item));
    }
    keyed.sort_by_key(|(deletion, position, _)| (*deletion, *position));
    Ok(keyed.into_iter().map(|(_, _, item)| item).collect())
}

/// Sorts the items of a created patch into the order of `model`.
pub(crate) fn sort_like(
    list: Vec<Value>,
    model: &[Value],
    key: &str,
    items: ItemKind,
) -> Result<Vec<Value>, PatchError> {
    let order = identities(model, if items == ItemKind::Objects { key } else { "" })?;
    sorted(list, &positions(&order), if items == ItemKind::Objects { key } else { "" }, items)
}
