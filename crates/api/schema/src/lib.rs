//! Schemas of built-in and custom kinds: field types, list and map merge semantics, defaults and protobuf field
//! numbers.
//!
//! The model ([`Schemas`]) is an arena of types. Built-in types come from a table in this crate ([`builtin()`]), and
//! CRDs are compiled into the same model ([`crd::compile`]). It drives strict JSON and YAML decoding ([`decode_json`]),
//! protobuf ([`proto`]), OpenAPI documents ([`openapi`]) and CEL types ([`cel`]).
//!
//! Objects are JSON trees described by tables, so one decoder, one transcoder and one renderer serve all kinds, and
//! decoding produces exactly what a round trip through Go would. In return, the tables must carry Go's rules for empty
//! values; `cargo xtask gen-schema` extracts them from Go's struct tags.
//!
//! This crate does not decide which kinds are served, and uses no storage, HTTP or clock.

mod builtin;
mod capped;
pub mod cel;
pub mod crd;
pub mod decode;
pub mod model;
pub mod openapi;
pub mod proto;
mod scalar;
mod text;
mod time;
mod zero;

pub use builtin::{builtin, builtin_for_encoding, builtin_of};
pub use capped::{Capped, REPORTS_MAX};
pub use decode::{
    DecodeError, Decoded, Limits, VALUES_MAX, decode_json, decode_untyped, decode_value, decode_yaml, normalise,
    normalize_changed, strict_error,
};
pub use model::{Field, ListKind, MapKind, PatchStrategy, ScalarKind, Schemas, Special, Type, TypeId};
pub use text::{Scanner, SyntaxError, Token};
pub use zero::{blank, drop_empty_lists, has_empty_list, restore_empty_lists};
