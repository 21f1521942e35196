//! What expressions cost at most, known before they run. Whether a definition may have a rule hangs on these numbers, so they
//! are upstream's, oddities included. Sources: cel-go's `checker/cost.go` and `ext`, Kubernetes' `cel/library/cost.go`.

use crate::{
    cost::{self, REGEX, TEXT, scaled},
    ty::{REQUEST_BYTES_MAX, Ty},
};

/// Longest expression of a named format.
const FORMAT_REGEX_SIZE: f64 = 128.0;
const FORMAT_SIZE_MAX: u64 = 64;
/// Longest duration or time in JSON.
const TIME_SIZE_MAX: u64 = 32;
/// Bytes of an address, four or sixteen.
const ADDRESS_SIZE_MAX: u64 = 16;

/// Fewest and most elements or characters of a value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Span {
    pub min: u64,
    pub max: u64,
}

impl Span {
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

/// Where in the object a value comes from.
#[derive(Debug, Clone)]
pub(crate) enum Place {
    /// It was made by the expression.
    Nowhere,
    /// A part of the object that its schema knows, with its type there.
    At(Ty),
    /// A part that the schema does not know.
    Lost,
}

#[derive(Debug, Clone, Copy)]
pub(crate) enum Step<'a> {
    Field(&'a str),
    /// An item of a list, a value of a map.
    Element,
    Key,
    /// The number of an item.
    Number,
}

impl Place {
    /// One step further. What starts nowhere is taken for the root, as upstream does.
    pub fn step(&self, step: Step<'_>, root: Option<&Ty>) -> Self {
        let ty = match self {
            Self::Nowhere => return root.cloned().map_or(Self::Lost, Self::At),
            Self::Lost => return Self::Lost,
            Self::At(ty) => ty,
        };
        let next = match (step, ty) {
            (Step::Element, Ty::List(element, ..) | Ty::Map(_, element, _)) => Some(element.as_ref().clone()),
            // Keys count as texts without a length.
            (Step::Key, Ty::Map(..)) => Some(Ty::String(0)),
            (Step::Field(name), Ty::Object(object)) => object.field(&crate::unescape(name)),
            _ => None,
        };
        next.map_or(Self::Lost, Self::At)
    }

    fn size(&self) -> Option<Span> {
        let Self::At(ty) = self else { return None };
        Some(Span::up_to(match ty {
            Ty::String(max) | Ty::Bytes(max) | Ty::IntOrString(max) | Ty::List(_, max, _) | Ty::Map(_, _, max) => *max,
            Ty::Timestamp | Ty::Duration => TIME_SIZE_MAX,
            Ty::Dyn => REQUEST_BYTES_MAX - 2,
            _ => 0,
        }))
    }
}

/// What is known of a part of an expression.
#[derive(Debug, Clone)]
pub(crate) struct Part {
    pub ty: Ty,
    /// At most.
    pub cost: u64,
    pub size: Option<Span>,
    /// The size of each element, of what literals hold.
    pub element: Option<Span>,
    pub place: Place,
    /// The value of an integer literal.
    pub number: Option<i64>,
}

impl Part {
    /// A value that the expression makes; `size` where something is known of it.
    pub fn new(ty: Ty, cost: u64, size: Option<Span>) -> Self {
        let size = size.or_else(|| is_scalar(&ty).then_some(Span::exactly(1)));
        Self { ty, cost, size, element: None, place: Place::Nowhere, number: None }
    }

    /// A part of the object or of what stands in a variable. The schema's word on its size goes first.
    pub fn at(ty: Ty, cost: u64, place: Place, size: Option<Span>) -> Self {
        let known = place.size().or_else(|| is_scalar(&ty).then_some(Span::exactly(1)));
        Self { ty, cost, size: known.or(size), element: None, place, number: None }
    }

    pub fn of_elements(mut self, element: Option<Span>) -> Self {
        self.element = element;
        self
    }

    pub fn span(&self) -> Span {
        self.size.unwrap_or(Span::UNKNOWN)
    }

    /// The size of each element of a list; `None` when this is no list.
    fn element_span(&self) -> Option<Span> {
        let known = matches!(self.ty, Ty::List(..)).then(|| self.place.step(Step::Element, None).size())?;
        Some(known.unwrap_or(Span::UNKNOWN))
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

/// A call's cost beside that of its parts, and the size of what it gives where that is known.
pub(crate) type Estimate = (u64, Option<Span>);

/// Estimates one overload of a function, whose parameters are `wanted`. Of methods the target is the first part.
pub(crate) fn call(name: &str, member: bool, wanted: &[Ty], parts: &[Part]) -> Estimate {
    let estimates = [kubernetes, lists, operators, texts];
    estimates.iter().find_map(|estimate| estimate(name, member, wanted, parts)).unwrap_or((1, None))
}

fn span(parts: &[Part], index: usize) -> Span {
    parts.get(index).map_or(Span::UNKNOWN, Part::span)
}

/// Kubernetes' own libraries, and what it says of others.
fn kubernetes(name: &str, member: bool, wanted: &[Ty], parts: &[Part]) -> Option<Estimate> {
    let (first, second) = (span(parts, 0), span(parts, 1));
    let read = |factor: f64| Some((scaled(first.max, factor), None));
    // Where the other side is a text, it is parsed first.
    let parsed = if matches!(wanted.get(1), Some(Ty::String(_))) { scaled(second.max, TEXT) } else { 0 };
    match name {
        "check" => Some((cost::AUTHORIZATION, None)),
        "fieldSelector" | "labelSelector" => Some((cost::selector(second.max), None)),
        "isSorted" | "sum" | "max" | "min" | "indexOf" | "lastIndexOf" if member => {
            Some((traversal(parts.first()?), None))
        }
        "url" | "jsonpatch.escapeKey" | "lowerAscii" | "upperAscii" | "substring" | "trim" => {
            Some((scaled(first.max, TEXT), Some(first)))
        }
        "replace" => Some((scaled(first.max, 2.0 * TEXT), Some(replaced(first, second, span(parts, 2))))),
        "split" => {
            let limit = parts.get(2).and_then(|part| part.number).and_then(|limit| u64::try_from(limit).ok());
            Some((scaled(first.max, 2.0 * TEXT), Some(Span::up_to(limit.unwrap_or(first.max)))))
        }
        "join" => {
            let mut size = first.times(parts.first()?.element_span().unwrap_or(Span::UNKNOWN));
            if parts.len() > 1 {
                let gaps = Span { min: first.min.saturating_sub(1), max: first.max.saturating_sub(1) };
                size = size.plus(second.times(gaps));
            }
            Some((scaled(size.max, TEXT), Some(size)))
        }
        "find" | "findAll" => Some((matching(first, second), Some(Span::up_to(first.max)))),
        "ip" if member => Some((1, None)),
        "ip" | "cidr" | "isIP" | "isCIDR" | "quantity" | "isQuantity" | "semver" | "isSemver" => read(TEXT),
        "ip.isCanonical" => read(2.0 * TEXT),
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

/// Once through a list or text, with the texts in it.
fn traversal(part: &Part) -> u64 {
    let Some(element) = part.element_span() else { return scaled(part.span().max, TEXT) };
    let text = matches!(&part.ty, Ty::List(item, ..) if is_text(item));
    let each = if text { scaled(element.max, TEXT).saturating_add(1) } else { 1 };
    part.span().max.saturating_mul(each)
}

fn matching(text: Span, regex: Span) -> u64 {
    // One more, so that an expression costs something on an empty text.
    scaled(text.max.saturating_add(1), TEXT).saturating_mul(scaled(regex.max, REGEX))
}

/// How long a text may be after `from` became `to` in it.
#[allow(clippy::cast_precision_loss, clippy::cast_possible_truncation, clippy::cast_sign_loss)]
fn replaced(text: Span, from: Span, to: Span) -> Span {
    let times = |size: u64, each: u64| (size as f64 / each as f64).ceil() as u64;
    let (most, kept_most) = match from.min {
        0 => (text.max.saturating_add(1), text.max),
        _ if to.max <= from.min => (0, text.max),
        least => (times(text.max, least), 0),
    };
    let (fewest, kept_fewest) = match from.max {
        0 => (text.min.saturating_add(1), text.min),
        longest if longest <= to.min => (0, text.min),
        longest => (times(text.min, longest), 0),
    };
    Span { min: fewest, max: most }.times(to).plus(Span { min: kept_fewest, max: kept_most })
}

/// cel-go's libraries of lists and sets.
fn lists(name: &str, _member: bool, _wanted: &[Ty], parts: &[Part]) -> Option<Estimate> {
    let first = span(parts, 0);
    let number = |index: usize, otherwise: u64| match parts.get(index).and_then(|part| part.number) {
        Some(number) => u64::try_from(number).unwrap_or_default(),
        None => otherwise,
    };
    let made = |factor: f64, size: Span| Some((scaled(size.max, factor).saturating_add(1 + cost::LIST), Some(size)));
    #[allow(clippy::cast_precision_loss)]
    match name {
        "slice" => made(1.0, Span::exactly(number(2, first.max).wrapping_sub(number(1, 0)))),
        "lists.range" => made(1.0, Span::exactly(number(0, u64::MAX))),
        "reverse" => made(1.0, first),
        "flatten" => made(if parts.len() > 1 { number(1, u64::MAX) as f64 } else { 1.0 }, first),
        "distinct" => made(2.0, first.times(first)),
        "sort" => Some(sort(parts.first()?)),
        "sets.contains" | "sets.intersects" => Some((first.times(span(parts, 1)).max.saturating_add(1), None)),
        "sets.equivalent" => Some((scaled(first.times(span(parts, 1)).max, 2.0).saturating_add(1), None)),
        _ => None,
    }
}

/// Sorting by the elements of `keys`.
pub(crate) fn sort(keys: &Part) -> Estimate {
    let factor = if matches!(&keys.ty, Ty::List(item, ..) if is_text(item)) { 2.0 + TEXT } else { 2.0 };
    let size = keys.span().times(keys.span());
    (scaled(size.max, factor).saturating_add(1 + cost::LIST), Some(size))
}

fn operators(name: &str, _member: bool, wanted: &[Ty], parts: &[Part]) -> Option<Estimate> {
    let (first, second) = (span(parts, 0), span(parts, 1));
    let text = wanted.first().is_some_and(is_text);
    match name {
        "_&&_" | "_||_" => Some((0, None)),
        "_?_:_" => Some((0, Some(second.union(span(parts, 2))))),
        "@in" if matches!(wanted.get(1), Some(Ty::List(..))) => Some((second.max, None)),
        "_+_" if text => Some((scaled(first.plus(second).max, TEXT), Some(first.plus(second)))),
        "_+_" if matches!(wanted.first(), Some(Ty::List(..))) => Some((1, Some(first.plus(second)))),
        "_==_" | "_!=_" => Some((scaled(first.max.min(second.max), TEXT), None)),
        "_<_" | "_<=_" | "_>_" | "_>=_" if text => Some((scaled(first.max.min(second.max), TEXT), None)),
        _ => None,
    }
}

fn texts(name: &str, member: bool, wanted: &[Ty], parts: &[Part]) -> Option<Estimate> {
    let (first, second) = (span(parts, 0), span(parts, 1));
    let read = |size: Option<Span>| Some((scaled(first.max, TEXT), size));
    match (name, wanted.first()?) {
        ("format", _) if member => read(None),
        ("bytes", Ty::String(_)) => read(Some(Span { min: first.min, max: first.max.wrapping_mul(4) })),
        ("string", Ty::Bytes(_)) => read(Some(Span { min: first.min / 4, max: first.max })),
        ("strings.quote", _) => {
            read(Some(Span { min: first.min.wrapping_add(2), max: first.max.wrapping_mul(2).wrapping_add(2) }))
        }
        ("startsWith" | "endsWith", _) => Some((scaled(second.max, TEXT), None)),
        ("matches", _) if member => Some((matching(first, second), None)),
        ("contains", Ty::String(_)) => Some((scaled(first.max, TEXT).saturating_mul(scaled(second.max, TEXT)), None)),
        _ => None,
    }
}
