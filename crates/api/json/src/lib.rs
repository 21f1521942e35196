//! JSON as the rest of the workspace knows it: `serde_json` with a tree of its own.
//!
//! The API server makes and takes apart trees all day. Most objects in them have few fields, so a [`Map`] is a list that
//! is searched from the start, and becomes a hash table only when it grows: half the bytes of `serde_json`'s tree, half the
//! allocations, and no hashing. Types are read and written by `serde_json` itself, whose names all stand here, too: the
//! workspace calls this crate `serde_json`.

mod access;
mod build;
mod convert;
mod iter;
mod macros;
mod map;
mod read;
mod text;
mod tree;
mod unread;

pub use access::Index;
pub use build::to_value;
pub use map::{Entry, Map};
pub use read::from_value;
pub use serde_json::{
    Deserializer, Error, Number, Result, Serializer, StreamDeserializer, de, from_reader, from_slice, from_str, ser,
    to_string, to_string_pretty, to_vec, to_vec_pretty, to_writer, to_writer_pretty,
};
pub use text::{plain_len, write_str};
pub use tree::Value;

/// What `serde_json` has in its module of this name.
pub mod value {
    pub use crate::{Index, Map, Number, Value, from_value, to_value};
    pub use serde_json::value::{RawValue, to_raw_value};
}

#[doc(hidden)]
pub use build::{name_of, value_of};
