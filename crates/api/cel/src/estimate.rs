//! Static cost estimates. They decide whether a CRD may have a rule, so they match upstream exactly, quirks included.
//! Sources: cel-go's `checker/cost.go` and `ext`, Kubernetes' `cel/library/cost.go`.

use crate::{
    cost::{self, REGEX, TEXT, scaled},
    ty::{REQUEST_BYTES_MAX, Ty},
};

/// Maximum pattern length of a named format.
const FORMAT_REGEX_SIZE: f64 = 128.0;
const FORMAT_SIZE_MAX: u64 = 64;
/// Maximum length of a duration or timestamp in JSON.
const TIME_SIZE_MAX: u64 = 32;
/// Maximum bytes of an IP address.
const ADDRESS_SIZE_MAX: u64 = 16;

/// The minimum and maximum number of elements or characters in a value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct SizeRange {
    pub min: u64,
    pub max: u64,
}

impl SizeRange {
    pub const UNKNOWN: Self = Self { min: 0, max: u64::MAX };

    pub const fn exactly(size: u64) -> Self {
        Self { min: size, max: size }
    }

    pub const fn up_to(max: u64) -> Self {
        Self { min: 0, max }
    }

    pub fn union(self, other: Self) -> Self {
        Self { min: self.min.min(other.min), max: self.max.max(other.max) }
    }

    fn plus(self, other: Self) -> Self {
        Self { min: self.min.saturating_add(other.min), max: self.max.saturating_add(other.max) }
    }

    fn times(self, other: Self) -> Self {
        Self { min: self.min.saturating_mul(other.min), max: self.max.saturating_mul(other.max) }
    }
}

/// The part of the input object that a value comes from.
#[derive(Debug, Clone)]
pub(crate) enum Origin {
    /// The value is computed by the expression.
    Computed,
    /// A part that the schema declares, with its type.
    At(Ty),
    /// A part that the schema does not declare.
    Unknown,
}

#[derive(Debug, Clone, Copy)]
pub(crate) enum Step<'a> {
    Field(&'a str),
    /// A list item or map value.
    Element,
    Key,
    /// A list index.
    Number,
}

impl Origin {
    /// Descends one step. A step from a computed value yields the root, as in upstream.
    pub fn step(&self, step: Step<'_>, root: Option<&Ty>) -> Self {
        let ty = match self {
            Self::Computed => return root.cloned().map_or(Self::Unknown, Self::At),
            Self::Unknown => return Self::Unknown,
            Self::At(ty) => ty,
        };
        let next = match (step, ty) {
            (Step::Element, Ty::List(element, ..) | Ty::Map(_, element, _)) => Some(element.as_ref().clone()),
            // Keys are estimated as strings of length zero.
            (Step::Key, Ty::Map(..)) => Some(Ty::String(0)),
            (Step::Field(name), Ty::Object(object)) => object.field(&crate::unescape(name)),
            _ => None,
        };
        next.map_or(Self::Unknown, Self::At)
    }

    fn size(&self) -> Option<SizeRange> {
        let Self::At(ty) = self else { return None };
        Some(SizeRange::up_to(match ty {
            Ty::String(max) | Ty::Bytes(max) | Ty::IntOrString(max) | Ty::List(_, max, _) | Ty::Map(_, _, max) => *max,
            Ty::Timestamp | Ty::Duration => TIME_SIZE_MAX,
            Ty::Dyn => REQUEST_BYTES_MAX - 2,
            _ => 0,
        }))
    }
}

/// The type, cost and size of a subexpression.
#[derive(Debug, Clone)]
pub(crate) struct NodeInfo {
    pub ty: Ty,
    /// The maximum cost.
    pub cost: u64,
    pub size: Option<SizeRange>,
    /// The size of each element, if known from a literal.
    pub element: Option<SizeRange>,
    pub origin: Origin,
    /// The value of an integer literal.
    pub number: Option<i64>,
}

impl NodeInfo {
    /// Describes a computed value, with its `size` if known.
    pub fn new(ty: Ty, cost: u64, size: Option<SizeRange>) -> Self {
        let size = size.or_else(|| is_scalar(&ty).then_some(SizeRange::exactly(1)));
        Self { ty, cost, size, element: None, origin: Origin::Computed, number: None }
    }

    /// Describes a part of an input variable. The schema's size bound takes precedence over `size`.
    pub fn at(ty: Ty, cost: u64, origin: Origin, size: Option<SizeRange>) -> Self {
        let schema_size = origin.size().or_else(|| is_scalar(&ty).then_some(SizeRange::exactly(1)));
        Self { ty, cost, size: schema_size.or(size), element: None, origin, number: None }
    }

    pub fn with_element_size(mut self, element: Option<SizeRange>) -> Self {
        self.element = element;
        self
    }

    pub fn size_range(&self) -> SizeRange {
        self.size.unwrap_or(SizeRange::UNKNOWN)
    }

    /// Returns the size of each element, or `None` if this is not a list.
    fn element_size_range(&self) -> Option<SizeRange> {
        let schema_size = matches!(self.ty, Ty::List(..)).then(|| self.origin.step(Step::Element, None).size())?;
        Some(schema_size.unwrap_or(SizeRange::UNKNOWN))
    }
}

fn is_scalar(ty: &Ty) -> bool {
    match ty {
        Ty::Bool | Ty::Double | Ty::Duration | Ty::Int | Ty::Timestamp | Ty::Uint => true,
        Ty::Optional(inner) => is_scalar(inner),
        _ => false,
    }
}

fn is_text(ty: &Ty) -> bool {
    matches!(ty, Ty::String(_) | Ty::Bytes(_))
}

/// The cost of a call without its arguments, and the size of its result if known.
pub(crate) type Estimate = (u64, Option<SizeRange>);

/// Estimates the overload whose parameter types are `expected`. For methods, the target is the first of `parts`.
pub(crate) fn call(name: &str, member: bool, expected: &[Ty], parts: &[NodeInfo]) -> Estimate {
    let estimates = [kubernetes, lists, operators, texts];
    estimates.iter().find_map(|estimate| estimate(name, member, expected, parts)).unwrap_or((1, None))
}

fn size_range(parts: &[NodeInfo], index: usize) -> SizeRange {
    parts.get(index).map_or(SizeRange::UNKNOWN, NodeInfo::size_range)
}

/// Estimates for the Kubernetes libraries, and Kubernetes' overrides for others.
fn kubernetes(name: &str, member: bool, expected: &[Ty], parts: &[NodeInfo]) -> Option<Estimate> {
    let first = size_range(parts, 0);
    let second = size_range(parts, 1);
    let scan = |factor: f64| Some((scaled(first.max, factor), None));
    // A string argument is parsed first.
    let parsed = if matches!(expected.get(1), Some(Ty::String(_))) { scaled(second.max, TEXT) } else { 0 };
    match name {
        "check" => Some((cost::AUTHORIZATION, None)),
        "fieldSelector" | "labelSelector" => Some((cost::selector(second.max), None)),
        "isSorted" | "sum" | "max" | "min" | "indexOf" | "lastIndexOf" if member => {
            Some((traversal(parts.first()?), None))
        }
        "url" | "jsonpatch.escapeKey" | "lowerAscii" | "upperAscii" | "substring" | "trim" => {
            Some((scaled(first.max, TEXT), Some(first)))
        }
        "replace" => Some((scaled(first.max, 2.0 * TEXT), Some(replaced(first, second, size_range(parts, 2))))),
        "split" => {
            let limit = parts.get(2).and_then(|part| part.number).and_then(|limit| u64::try_from(limit).ok());
            Some((scaled(first.max, 2.0 * TEXT), Some(SizeRange::up_to(limit.unwrap_or(first.max)))))
        }
        "join" => {
            let mut size = first.times(parts.first()?.element_size_range().unwrap_or(SizeRange::UNKNOWN));
            if parts.len() > 1 {
                let gaps = SizeRange { min: first.min.saturating_sub(1), max: first.max.saturating_sub(1) };
                size = size.plus(second.times(gaps));
            }
            Some((scaled(size.max, TEXT), Some(size)))
        }
        "find" | "findAll" => Some((matching(first, second), Some(SizeRange::up_to(first.max)))),
        "ip" if member => Some((1, None)),
        "ip" | "cidr" | "isIP" | "isCIDR" | "quantity" | "isQuantity" | "semver" | "isSemver" => scan(TEXT),
        "ip.isCanonical" => scan(2.0 * TEXT),
        "containsIP" => Some((scaled(2 * ADDRESS_SIZE_MAX, TEXT) + parsed, None)),
        "containsCIDR" => {
            let masked = scaled(2 * ADDRESS_SIZE_MAX, TEXT) + scaled(ADDRESS_SIZE_MAX, TEXT) + 1;
            Some((masked.saturating_add(parsed), None))
        }
        "validate" => Some((scaled(scaled(second.max, TEXT), FORMAT_REGEX_SIZE * REGEX), None)),
        "_==_" => match (&parts.first()?.ty, &parts.get(1)?.ty) {
            (Ty::Opaque("kubernetes.NamedFormat"), Ty::Opaque("kubernetes.NamedFormat")) => {
                Some((scaled(FORMAT_SIZE_MAX, TEXT), None))
            }
            (Ty::Opaque(left), Ty::Opaque(right)) if left == right => Some((1, None)),
            _ => None,
        },
        _ => None,
    }
}

/// Cost of traversing a string, or a list and the strings in it.
fn traversal(part: &NodeInfo) -> u64 {
    let Some(element) = part.element_size_range() else { return scaled(part.size_range().max, TEXT) };
    let text = matches!(&part.ty, Ty::List(item, ..) if is_text(item));
    let per_item = if text { scaled(element.max, TEXT).saturating_add(1) } else { 1 };
    part.size_range().max.saturating_mul(per_item)
}

fn matching(text: SizeRange, regex: SizeRange) -> u64 {
    // Add one, so that matching an empty string is not free.
    scaled(text.max.saturating_add(1), TEXT).saturating_mul(scaled(regex.max, REGEX))
}

/// Returns the size of a string after replacing `from` with `to`.
#[allow(clippy::cast_precision_loss, clippy::cast_possible_truncation, clippy::cast_sign_loss)]
fn replaced(text: SizeRange, from: SizeRange, to: SizeRange) -> SizeRange {
    let times = |size: u64, per_item: u64| (size as f64 / per_item as f64).ceil() as u64;
    let (max_count, max_kept) = match from.min {
        0 => (text.max.saturating_add(1), text.max),
        _ if to.max <= from.min => (0, text.max),
        least => (times(text.max, least), 0),
    };
    let (min_count, min_kept) = match from.max {
        0 => (text.min.saturating_add(1), text.min),
        longest if longest <= to.min => (0, text.min),
        longest => (times(text.min, longest), 0),
    };
    SizeRange { min: min_count, max: max_count }.times(to).plus(SizeRange { min: min_kept, max: max_kept })
}

/// Estimates for cel-go's list and set libraries.
fn lists(name: &str, _member: bool, _wanted: &[Ty], parts: &[NodeInfo]) -> Option<Estimate> {
    let first = size_range(parts, 0);
    let number = |index: usize, otherwise: u64| match parts.get(index).and_then(|part| part.number) {
        Some(number) => u64::try_from(number).unwrap_or_default(),
        None => otherwise,
    };
    let new_list =
        |factor: f64, size: SizeRange| Some((scaled(size.max, factor).saturating_add(1 + cost::LIST), Some(size)));
    #[allow(clippy::cast_precision_loss)]
    match name {
        "slice" => new_list(1.0, SizeRange::exactly(number(2, first.max).wrapping_sub(number(1, 0)))),
        "lists.range" => new_list(1.0, SizeRange::exactly(number(0, u64::MAX))),
        "reverse" => new_list(1.0, first),
        "flatten" => new_list(if parts.len() > 1 { number(1, u64::MAX) as f64 } else { 1.0 }, first),
        "distinct" => new_list(2.0, first.times(first)),
        "sort" => Some(sort(parts.first()?)),
        "sets.contains" | "sets.intersects" => Some((first.times(size_range(parts, 1)).max.saturating_add(1), None)),
        "sets.equivalent" => Some((scaled(first.times(size_range(parts, 1)).max, 2.0).saturating_add(1), None)),
        _ => None,
    }
}

/// Estimates sorting by the elements of `keys`.
pub(crate) fn sort(keys: &NodeInfo) -> Estimate {
    let factor = if matches!(&keys.ty, Ty::List(item, ..) if is_text(item)) { 2.0 + TEXT } else { 2.0 };
    let size = keys.size_range().times(keys.size_range());
    (scaled(size.max, factor).saturating_add(1 + cost::LIST), Some(size))
}

fn operators(name: &str, _member: bool, expected: &[Ty], parts: &[NodeInfo]) -> Option<Estimate> {
    let first = size_range(parts, 0);
    let second = size_range(parts, 1);
    let text = expected.first().is_some_and(is_text);
    match name {
        "_&&_" | "_||_" => Some((0, None)),
        "_?_:_" => Some((0, Some(second.union(size_range(parts, 2))))),
        "@in" if matches!(expected.get(1), Some(Ty::List(..))) => Some((second.max, None)),
        "_+_" if text => Some((scaled(first.plus(second).max, TEXT), Some(first.plus(second)))),
        "_+_" if matches!(expected.first(), Some(Ty::List(..))) => Some((1, Some(first.plus(second)))),
        "_==_" | "_!=_" => Some((scaled(first.max.min(second.max), TEXT), None)),
        "_<_" | "_<=_" | "_>_" | "_>=_" if text => Some((scaled(first.max.min(second.max), TEXT), None)),
        _ => None,
    }
}

fn texts(name: &str, member: bool, expected: &[Ty], parts: &[NodeInfo]) -> Option<Estimate> {
    let first = size_range(parts, 0);
    let second = size_range(parts, 1);
    let scan = |size: Option<SizeRange>| Some((scaled(first.max, TEXT), size));
    match (name, expected.first()?) {
        ("format", _) if member => scan(None),
        ("bytes", Ty::String(_)) => scan(Some(SizeRange { min: first.min, max: first.max.wrapping_mul(4) })),
        ("string", Ty::Bytes(_)) => scan(Some(SizeRange { min: first.min / 4, max: first.max })),
        ("strings.quote", _) => {
            scan(Some(SizeRange { min: first.min.wrapping_add(2), max: first.max.wrapping_mul(2).wrapping_add(2) }))
        }
        ("startsWith" | "endsWith", _) => Some((scaled(second.max, TEXT), None)),
        ("matches", _) if member => Some((matching(first, second), None)),
        ("contains", Ty::String(_)) => Some((scaled(first.max, TEXT).saturating_mul(scaled(second.max, TEXT)), None)),
        _ => None,
    }
}
