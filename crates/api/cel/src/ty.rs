//! Types, with bounds on the size of their values.

use std::{fmt, sync::Arc};

/// The maximum number of items, fields or characters in a value.
pub type Size = u64;

/// A type with named fields, such as an object in a schema.
pub trait ObjectType: fmt::Debug + Send + Sync {
    /// The name used in errors and to construct values: `Object.spec`, `object`.
    fn name(&self) -> &str;
    /// Returns the type of a field by its JSON name.
    fn field(&self, name: &str) -> Option<Ty>;
}

/// The static type of an expression. A `Size` in it bounds the value, for the cost estimate.
#[derive(Debug, Clone)]
pub enum Ty {
    /// Any type, checked only at run time.
    Dyn,
    /// Like `Dyn`, with a maximum length for strings.
    IntOrString(Size),
    /// `null_type`.
    Null,
    /// `bool`.
    Bool,
    /// `int`, of 64 bits.
    Int,
    /// `uint`, of 64 bits.
    Uint,
    /// `double`.
    Double,
    /// `string`, with its maximum length.
    String(Size),
    /// `bytes`, with its maximum length.
    Bytes(Size),
    /// `google.protobuf.Duration`.
    Duration,
    /// `google.protobuf.Timestamp`.
    Timestamp,
    /// The type of the items, their maximum number, and whether their order matters.
    List(Arc<Ty>, Size, Order),
    /// The types of keys and values, and the maximum number of entries.
    Map(Arc<Ty>, Arc<Ty>, Size),
    /// An object with declared fields.
    Object(Arc<dyn ObjectType>),
    /// `optional_type(T)`.
    Optional(Arc<Ty>),
    /// The type of types, which `type(x)` returns.
    Type,
    /// A library type, by name: `kubernetes.Quantity`.
    Opaque(&'static str),
    /// A type parameter in a signature.
    Param(char),
}

/// `None` for an ordered list. Otherwise the key fields that identify items, which are empty for a set.
pub type Order = Option<Arc<[String]>>;

/// Larger types are treated as `dyn`. Using a value twice in a literal can double the size of its type.
const TYPE_NODES_MAX: usize = 250;

/// The size bound for values that only the request size limits.
pub const REQUEST_BYTES_MAX: Size = 3 << 20;

impl Ty {
    /// A string of unknown length, which only the size of a request bounds.
    #[must_use]
    pub fn text() -> Self {
        Self::String(REQUEST_BYTES_MAX)
    }

    /// An ordered list of at most `max` items.
    #[must_use]
    pub fn list(item: Self, max: Size) -> Self {
        Self::List(Arc::new(item), max, None)
    }

    /// A map of at most `max` entries.
    #[must_use]
    pub fn map(key: Self, value: Self, max: Size) -> Self {
        Self::Map(Arc::new(key), Arc::new(value), max)
    }

    /// Returns whether the type is too large to compare quickly.
    pub(crate) fn is_large(&self) -> bool {
        self.count(TYPE_NODES_MAX).is_none()
    }

    /// Subtracts the number of nodes in this type from `limit`. Returns `None` if there are more.
    fn count(&self, limit: usize) -> Option<usize> {
        let left = limit.checked_sub(1)?;
        match self {
            Self::List(inner, ..) | Self::Optional(inner) => inner.count(left),
            Self::Map(key, value, _) => value.count(key.count(left)?),
            _ => Some(left),
        }
    }
}

impl fmt::Display for Ty {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Dyn | Self::IntOrString(_) => f.write_str("dyn"),
            Self::Null => f.write_str("null"),
            Self::Bool => f.write_str("bool"),
            Self::Int => f.write_str("int"),
            Self::Uint => f.write_str("uint"),
            Self::Double => f.write_str("double"),
            Self::String(_) => f.write_str("string"),
            Self::Bytes(_) => f.write_str("bytes"),
            Self::Duration => f.write_str("duration"),
            Self::Timestamp => f.write_str("timestamp"),
            Self::List(item, ..) => write!(f, "list({item})"),
            Self::Map(key, value, _) => write!(f, "map({key}, {value})"),
            Self::Object(object) => f.write_str(object.name()),
            Self::Optional(inner) => write!(f, "optional_type({inner})"),
            Self::Type => f.write_str("type"),
            Self::Opaque(name) => f.write_str(name),
            // The element type of an empty list.
            Self::Param('?') => f.write_str("dyn"),
            Self::Param(name) => write!(f, "{name}"),
        }
    }
}

/// Bindings of the type parameters in a signature.
#[derive(Debug, Default, Clone)]
pub(crate) struct Bindings(Vec<(char, Ty)>);

impl Bindings {
    fn get(&self, name: char) -> Option<&Ty> {
        self.0.iter().find(|(existing, _)| *existing == name).map(|(_, ty)| ty)
    }

    fn set(&mut self, name: char, ty: Ty) {
        self.0.retain(|(existing, _)| *existing != name);
        self.0.push((name, ty));
    }

    /// Substitutes the bound parameters in a type.
    pub fn apply(&self, ty: &Ty) -> Ty {
        match ty {
            Ty::Param(name) => self.get(*name).cloned().unwrap_or(Ty::Dyn),
            Ty::List(item, max, order) => Ty::List(Arc::new(self.apply(item)), *max, order.clone()),
            Ty::Map(key, value, max) => Ty::Map(Arc::new(self.apply(key)), Arc::new(self.apply(value)), *max),
            Ty::Optional(inner) => Ty::Optional(Arc::new(self.apply(inner))),
            other => other.clone(),
        }
    }

    /// Returns whether `actual` is assignable to `expected`, binding type parameters as needed.
    pub fn is_assignable(&mut self, expected: &Ty, actual: &Ty) -> bool {
        match (expected, actual) {
            // The element type of an empty list or map matches anything, without being bound.
            (Ty::Param('?'), _) => true,
            (Ty::Param(name), actual) => match self.get(*name).cloned() {
                Some(Ty::Null) if !self.is_assignable(&Ty::Null, actual) => false,
                None | Some(Ty::Dyn | Ty::IntOrString(_) | Ty::Null) => {
                    self.set(*name, actual.clone());
                    true
                }
                Some(existing) => {
                    let is_assignable = self.is_assignable(&existing, actual);
                    if is_assignable && matches!(actual, Ty::Dyn | Ty::IntOrString(_)) {
                        self.set(*name, Ty::Dyn);
                    }
                    is_assignable
                }
            },
            (Ty::Dyn | Ty::IntOrString(_), _) | (_, Ty::Dyn | Ty::IntOrString(_) | Ty::Param(_)) => true,
            (Ty::Null, Ty::Null)
            | (Ty::Object(_) | Ty::Duration | Ty::Timestamp | Ty::Opaque(_) | Ty::Optional(_), Ty::Null) => true,
            (Ty::Null, Ty::Object(_) | Ty::Duration | Ty::Timestamp | Ty::Opaque(_) | Ty::Optional(_)) => true,
            (Ty::List(expected, ..), Ty::List(actual, ..)) | (Ty::Optional(expected), Ty::Optional(actual)) => {
                self.is_assignable(expected, actual)
            }
            (Ty::Map(expected_key, expected, _), Ty::Map(actual_key, actual, _)) => {
                self.is_assignable(expected_key, actual_key) && self.is_assignable(expected, actual)
            }
            (Ty::Object(expected), Ty::Object(actual)) => expected.name() == actual.name(),
            (Ty::Opaque(expected), Ty::Opaque(actual)) => expected == actual,
            (expected, actual) => std::mem::discriminant(expected) == std::mem::discriminant(actual),
        }
    }
}
