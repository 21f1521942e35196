//! Runtime costs. Sources: cel-go's `interpreter/runtimecost.go` and `ext`, Kubernetes' `cel/library/cost.go`.

use std::{cell::Cell, sync::Arc};

use crate::{ast::ComprehensionKind, text::Text, val::Val};

/// Cost of creating a list, a map and an object.
pub(crate) const LIST: u64 = 10;
pub(crate) const MAP: u64 = 30;
pub(crate) const OBJECT: u64 = 40;
/// Concatenating lists is free up to this many items. Upstream never copies them.
const JOINED_MAX: u64 = 16;
/// Cost of an authorization check, which allows at most two per expression.
pub(crate) const AUTHORIZATION: u64 = 350_000;
/// Cost per character of a string traversal and of a regular expression.
pub(crate) const TEXT: f64 = 0.1;
pub(crate) const REGEX: f64 = 0.25;

/// Free traversal steps per call, and steps per cost unit after those. Upstream does not charge for them.
const STEPS_FREE: u64 = 1000;
const STEPS_PER_UNIT: u64 = 10;
/// Maximum traversal steps outside a metered call.
pub(crate) const STEPS_MAX: u64 = 1_000_000;
/// Free bytes of a new string, and bytes per cost unit after those. Upstream does not charge for them.
const ALLOCATED_BYTES_FREE: u64 = 1000;
const ALLOCATED_BYTES_PER_UNIT: u64 = 100;
/// Items of a new list that cost nothing. Each further item costs one unit; upstream counts none.
const LIST_ITEMS_FREE: u64 = 1000;
/// Bytes of compiled regular expression per cost unit.
const PATTERN_BYTES: u64 = 256;

/// Counts the steps of traversing values. A value can contain another many times over, which its size does not show.
#[derive(Debug)]
pub(crate) struct WorkBudget {
    done: Cell<u64>,
    max: u64,
}

impl WorkBudget {
    pub fn new(max: u64) -> Self {
        Self { done: Cell::new(0), max }
    }

    /// Creates a budget slightly above what the remaining cost can pay for.
    pub fn for_cost(left: u64) -> Self {
        Self::new(left.saturating_mul(STEPS_PER_UNIT).saturating_add(STEPS_FREE + STEPS_PER_UNIT))
    }

    /// Spends `steps`, and returns false if the budget is exceeded.
    pub fn try_spend(&self, steps: u64) -> bool {
        self.done.set(self.done.get().saturating_add(steps));
        self.done.get() <= self.max
    }

    /// Whether the remaining budget covers a new list of `items` items.
    pub fn can_pay_for_items(&self, items: u64) -> bool {
        items.saturating_sub(LIST_ITEMS_FREE) <= self.max.saturating_sub(self.done.get()) / STEPS_PER_UNIT
    }

    pub fn cost(&self) -> u64 {
        self.done.get().saturating_sub(STEPS_FREE) / STEPS_PER_UNIT
    }
}

/// Cost of compiling a regular expression of the given size. Upstream does not charge for it.
pub(crate) fn pattern(bytes: usize) -> u64 {
    bytes as u64 / PATTERN_BYTES
}

/// Cost of a newly allocated string or of decoded bytes. A comprehension can retain one per item.
pub(crate) fn allocated_bytes(value: &Val<'_>) -> u64 {
    match value {
        Val::Str(Text::Owned(_)) | Val::Bytes(_) => {
            value.size().saturating_sub(ALLOCATED_BYTES_FREE) / ALLOCATED_BYTES_PER_UNIT
        }
        _ => 0,
    }
}

/// Cost of the items of a list that a call allocated, beyond the cost that the call has `paid` already.
pub(crate) fn allocated_items(value: &Val<'_>, paid: u64) -> u64 {
    match value {
        Val::List(items) if Arc::strong_count(items) == 1 => value.size().saturating_sub(LIST_ITEMS_FREE.max(paid)),
        _ => 0,
    }
}

/// Multiplies a size by a factor, rounding up.
#[allow(clippy::cast_precision_loss, clippy::cast_possible_truncation, clippy::cast_sign_loss)]
pub(crate) fn scaled(size: u64, factor: f64) -> u64 {
    (size as f64 * factor).ceil() as u64
}

/// Cost of parsing a selector. Each requirement takes at least two characters and becomes an object with a list.
pub(crate) fn selector(size: u64) -> u64 {
    let requirements = scaled(scaled(size, 0.5), 50.0);
    LIST.saturating_add(scaled(size, TEXT)).saturating_add(requirements)
}

/// Cost of one iteration besides its condition and transform, if the condition is true and if it is false.
pub(crate) fn iteration(kind: ComprehensionKind) -> (u64, u64) {
    match kind {
        ComprehensionKind::All => (3, 3),
        ComprehensionKind::Exists => (4, 4),
        ComprehensionKind::ExistsOne => (2, 1),
        // The accumulator, a one-item list, and their concatenation.
        ComprehensionKind::Map | ComprehensionKind::TransformList | ComprehensionKind::SortBy => (2 + LIST, 1),
        ComprehensionKind::Filter => (3 + LIST, 1),
        ComprehensionKind::TransformMap => (3, 1),
        ComprehensionKind::TransformMapEntry => (2, 1),
    }
}

/// Cost of reading a comprehension's result, plus a comparison for `exists_one`.
pub(crate) fn result(kind: ComprehensionKind) -> u64 {
    if kind == ComprehensionKind::ExistsOne { 2 } else { 1 }
}

/// Cost of a call. For methods, the target is the first argument.
pub(crate) fn call(name: &str, args: &[Val<'_>]) -> u64 {
    let size = |index: usize| args.get(index).map_or(1, Val::size);
    let text = matches!(args.first(), Some(Val::Str(_) | Val::Bytes(_)));
    let squared = |index: usize| {
        let texts = args.get(index).and_then(|list| list.item(0)).is_some_and(|item| matches!(item, Val::Str(_)));
        scaled(size(index).saturating_mul(size(index)), if texts { 2.0 + TEXT } else { 2.0 }) + 1 + LIST
    };
    match name {
        // The host charges for `check` itself.
        "_&&_" | "_||_" | "_?_:_" | "check" => 0,
        "isSorted" | "sum" | "max" | "min" | "indexOf" | "lastIndexOf" => args.first().map_or(1, traversed),
        "replace" | "split" | "ip.isCanonical" => scaled(size(0), 2.0 * TEXT),
        "join" => scaled(joined(args), 2.0 * TEXT),
        "url"
        | "lowerAscii"
        | "upperAscii"
        | "substring"
        | "trim"
        | "jsonpatch.escapeKey"
        | "cidr"
        | "isIP"
        | "isCIDR"
        | "quantity"
        | "isQuantity"
        | "semver"
        | "isSemver"
        | "startsWith"
        | "endsWith"
        | "strings.quote"
        | "format" => scaled(size(0), TEXT),
        "ip" | "bytes" | "string" if text => scaled(size(0), TEXT),
        "find" | "findAll" | "matches" => matching(size(0), size(1)),
        "validate" => matching(size(1), 60),
        "containsIP" | "containsCIDR" => 1 + scaled(size(1), TEXT),
        "contains" if text => scaled(size(0), TEXT).saturating_mul(scaled(size(1), TEXT)),
        "@in" if args.get(1).is_some_and(Val::is_list) => size(1),
        "_+_" if text => scaled(size(0).saturating_add(size(1)), TEXT),
        "_+_" if args.first().is_some_and(Val::is_list) => {
            1 + size(0).saturating_add(size(1)).saturating_sub(JOINED_MAX)
        }
        "_==_" | "_!=_" => scaled(size(0).min(size(1)), TEXT),
        "_<_" | "_<=_" | "_>_" | "_>=_" if text => scaled(size(0).min(size(1)), TEXT),
        "sets.contains" | "sets.intersects" => size(0).saturating_mul(size(1)).saturating_add(1),
        "sets.equivalent" => size(0).saturating_mul(size(1)).saturating_mul(2).saturating_add(1),
        "distinct" | "sort" => squared(0),
        "slice" | "reverse" | "flatten" => size(0).saturating_add(1 + LIST),
        "lists.range" => match args.first() {
            Some(Val::Int(count)) => u64::try_from(*count).unwrap_or_default().saturating_add(1 + LIST),
            _ => 1,
        },
        _ => 1,
    }
}

fn matching(text: u64, regex: u64) -> u64 {
    // Add one, so that matching an empty string is not free.
    scaled(text.saturating_add(1), TEXT).saturating_mul(scaled(regex, REGEX))
}

/// Cost of traversing a value recursively.
fn traversed(value: &Val<'_>) -> u64 {
    let work = WorkBudget::new(STEPS_MAX);
    let cost = traversal(value, &work);
    if work.try_spend(0) { cost.saturating_add(work.cost()) } else { u64::MAX }
}

fn traversal(value: &Val<'_>, work: &WorkBudget) -> u64 {
    match value {
        Val::Str(_) | Val::Bytes(_) => value.size() / 10,
        _ => match value.iter_items() {
            Some(_) if !work.try_spend(1 + value.size()) => 0,
            Some(items) => items.map(|item| traversal(&item, work)).fold(0, u64::saturating_add),
            None => 1,
        },
    }
}

/// Returns the length of the result of `join`.
fn joined(args: &[Val<'_>]) -> u64 {
    let items = args.first().and_then(Val::items).unwrap_or_default();
    let gaps = (items.len() as u64).saturating_sub(1);
    let between = args.get(1).map_or(0, Val::size);
    items.iter().map(Val::size).sum::<u64>().saturating_add(gaps.saturating_mul(between))
}
