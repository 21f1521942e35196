//! The syntax tree. Macros have their own nodes instead of being expanded.

use std::sync::Arc;

/// An expression and its byte offset in the source.
#[derive(Debug, Clone)]
pub(crate) struct Expr {
    pub at: usize,
    pub kind: Kind,
}

#[derive(Debug, Clone)]
pub(crate) enum Kind {
    Literal(Literal),
    Ident(String),
    /// `operand.field`, or `operand.?field`.
    Select {
        operand: Box<Expr>,
        field: String,
        optional: bool,
    },
    /// `has(operand.field)`.
    Has {
        operand: Box<Expr>,
        field: String,
    },
    /// Functions, methods and operators (`_+_`, `!_`, `_?_:_`, `@in`).
    Call {
        name: String,
        target: Option<Box<Expr>>,
        args: Vec<Expr>,
    },
    Index {
        operand: Box<Expr>,
        index: Box<Expr>,
        optional: bool,
    },
    /// Items, each with a flag for `?item`.
    List(Vec<(Expr, bool)>),
    Map(Vec<(Expr, Expr, bool)>),
    /// `Object.spec{replicas: 1}`.
    Object {
        name: String,
        fields: Vec<(String, Expr, bool)>,
    },
    Comprehension(Box<Comprehension>),
    /// `target.optMap(name, body)`; `flat` for `optFlatMap`.
    OptMap {
        target: Box<Expr>,
        name: String,
        body: Box<Expr>,
        flat: bool,
    },
}

#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Literal {
    Null,
    Bool(bool),
    Int(i64),
    Uint(u64),
    Double(f64),
    String(Arc<str>),
    Bytes(Arc<[u8]>),
}

impl Expr {
    /// Returns whether this is a literal, or a list or map of constants.
    pub fn is_constant(&self) -> bool {
        match &self.kind {
            Kind::Literal(_) => true,
            Kind::List(items) => items.iter().all(|(item, optional)| !optional && item.is_constant()),
            Kind::Map(entries) => {
                entries.iter().all(|(key, value, optional)| !optional && key.is_constant() && value.is_constant())
            }
            _ => false,
        }
    }
}

/// A macro that iterates over a list or map.
#[derive(Debug, Clone)]
pub(crate) struct Comprehension {
    pub kind: ComprehensionKind,
    pub range: Expr,
    pub first: String,
    /// The second variable: the value of a map entry, or the list item.
    pub second: Option<String>,
    /// The predicate, or the filter of a transforming macro.
    pub condition: Option<Expr>,
    pub transform: Option<Expr>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ComprehensionKind {
    All,
    Exists,
    ExistsOne,
    Filter,
    Map,
    SortBy,
    TransformList,
    TransformMap,
    TransformMapEntry,
}
