//! What evaluation costs while it runs. Sources: cel-go's `interpreter/runtimecost.go` and `ext`, Kubernetes'
//! `cel/library/cost.go`.

use std::{cell::Cell, sync::Arc};

use crate::{ast::FoldKind, text::Text, val::Val};

/// Cost of making a list, a map, and an object.
pub(crate) const LIST: u64 = 10;
pub(crate) const MAP: u64 = 30;
pub(crate) const OBJECT: u64 = 40;
/// Most items of two lists that are joined for nothing. Upstream never copies them.
const JOINED_MAX: u64 = 16;
/// Asking whether somebody may do something: twice in an expression at most.
pub(crate) const AUTHORIZATION: u64 = 350_000;
/// Per character, of going through a text and of a regular expression.
pub(crate) const TEXT: f64 = 0.1;
pub(crate) const REGEX: f64 = 0.25;

/// Steps into values that a call makes for nothing, and those that one unit of cost pays for thereafter. Upstream counts none.
const STEPS_FREE: u64 = 1000;
const STEPS: u64 = 10;
/// Most steps where no call pays for them.
pub(crate) const STEPS_MAX: u64 = 1_000_000;
/// Bytes of a text that is made for nothing, and those that one unit of cost pays for thereafter. Upstream counts none.
const MADE_FREE_BYTES: u64 = 1000;
const MADE_BYTES: u64 = 100;
/// Items of a new list that cost nothing. Each further item costs one unit; upstream counts none.
const LIST_ITEMS_FREE: u64 = 1000;
/// Bytes of a regular expression that one unit of cost pays for.
const PATTERN_BYTES: u64 = 256;

/// The steps that it takes to look into values. They may hold others many times over, which their size does not tell.
#[derive(Debug)]
pub(crate) struct Work {
    done: Cell<u64>,
    max: u64,
}

impl Work {
    pub fn new(max: u64) -> Self {
        Self { done: Cell::new(0), max }
    }

    /// As much as can be paid for, and a little more.
    pub fn for_cost(left: u64) -> Self {
        Self::new(left.saturating_mul(STEPS).saturating_add(STEPS_FREE + STEPS))
    }

    /// Does some; `false` when that is too much.
    pub fn takes(&self, steps: u64) -> bool {
        self.done.set(self.done.get().saturating_add(steps));
        self.done.get() <= self.max
    }

    /// Whether the remaining budget covers a new list of `items` items.
    pub fn can_pay_for_items(&self, items: u64) -> bool {
        items.saturating_sub(LIST_ITEMS_FREE) <= self.max.saturating_sub(self.done.get()) / STEPS
    }

    pub fn cost(&self) -> u64 {
        self.done.get().saturating_sub(STEPS_FREE) / STEPS
    }
}

/// Reading a regular expression that takes so many bytes. Upstream reads it for nothing.
pub(crate) fn pattern(bytes: usize) -> u64 {
    bytes as u64 / PATTERN_BYTES
}

/// What is to be paid for a text that was made, or for bytes that were decoded: folds keep one for each item.
pub(crate) fn made(value: &Val<'_>) -> u64 {
    match value {
        Val::Str(Text::Made(_)) | Val::Bytes(_) => value.size().saturating_sub(MADE_FREE_BYTES) / MADE_BYTES,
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

/// A size times a factor, rounded up.
#[allow(clippy::cast_precision_loss, clippy::cast_possible_truncation, clippy::cast_sign_loss)]
pub(crate) fn scaled(size: u64, factor: f64) -> u64 {
    (size as f64 * factor).ceil() as u64
}

/// Reading a selector: a requirement has two characters at least, and is an object with a list.
pub(crate) fn selector(size: u64) -> u64 {
    let requirements = scaled(scaled(size, 0.5), 50.0);
    LIST.saturating_add(scaled(size, TEXT)).saturating_add(requirements)
}

/// What a round of a fold costs beside its condition and transformation, when the condition holds and when not.
pub(crate) fn round(kind: FoldKind) -> (u64, u64) {
    match kind {
        FoldKind::All => (3, 3),
        FoldKind::Exists => (4, 4),
        FoldKind::ExistsOne => (2, 1),
        // The result so far, a list of one, and the sum.
        FoldKind::Map | FoldKind::TransformList | FoldKind::SortBy => (2 + LIST, 1),
        FoldKind::Filter => (3 + LIST, 1),
        FoldKind::TransformMap => (3, 1),
        FoldKind::TransformMapEntry => (2, 1),
    }
}

/// What a fold gives is looked at once, and compared where there may be one only.
pub(crate) fn result(kind: FoldKind) -> u64 {
    if kind == FoldKind::ExistsOne { 2 } else { 1 }
}

/// Cost of a call; of methods the target comes first.
pub(crate) fn call(name: &str, args: &[Val<'_>]) -> u64 {
    let size = |index: usize| args.get(index).map_or(1, Val::size);
    let text = matches!(args.first(), Some(Val::Str(_) | Val::Bytes(_)));
    let squared = |index: usize| {
        let texts = args.get(index).and_then(|list| list.item(0)).is_some_and(|item| matches!(item, Val::Str(_)));
        scaled(size(index).saturating_mul(size(index)), if texts { 2.0 + TEXT } else { 2.0 }) + 1 + LIST
    };
    match name {
        // The host pays for what it asks itself.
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
    // One more, so that an expression costs something on an empty text.
    scaled(text.saturating_add(1), TEXT).saturating_mul(scaled(regex, REGEX))
}

/// Once through a value and all that is in it.
fn traversed(value: &Val<'_>) -> u64 {
    let work = Work::new(STEPS_MAX);
    let cost = traversal(value, &work);
    if work.takes(0) { cost.saturating_add(work.cost()) } else { u64::MAX }
}

fn traversal(value: &Val<'_>, work: &Work) -> u64 {
    match value {
        Val::Str(_) | Val::Bytes(_) => value.size() / 10,
        _ => match value.each_item() {
            Some(_) if !work.takes(1 + value.size()) => 0,
            Some(items) => items.map(|item| traversal(&item, work)).fold(0, u64::saturating_add),
            None => 1,
        },
    }
}

/// How long a text is that a list of texts makes.
fn joined(args: &[Val<'_>]) -> u64 {
    let items = args.first().and_then(Val::items).unwrap_or_default();
    let gaps = (items.len() as u64).saturating_sub(1);
    let between = args.get(1).map_or(0, Val::size);
    items.iter().map(Val::size).sum::<u64>().saturating_add(gaps.saturating_mul(between))
}
