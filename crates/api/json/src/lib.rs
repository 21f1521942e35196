//! The workspace's JSON library, imported as `coracle_json`: the API of `serde_json` with a more compact [`Value`].
//!
//! The API server constantly builds and drops JSON trees. Most of their objects have few fields, so a [`Map`] is a
//! vector with linear search that becomes a hash table only when it grows. Compared with `serde_json::Value`, this
//! takes half the memory, half the allocations and no hashing. Typed serialization is done by `serde_json`, whose
//! functions are re-exported here. The two `Value` types are distinct; convert between them with `From`.

mod access;
mod build;
mod convert;
mod iter;
mod lazy;
mod macros;
mod map;
mod read;
mod text;
mod tree;

pub use access::Index;
pub use build::to_value;
pub use map::{Entry, Map};
pub use read::{from_str, from_value};
pub use serde_json::{
    Deserializer, Error, Number, Result, Serializer, StreamDeserializer, de, from_reader, from_slice, ser, to_string,
    to_string_pretty, to_vec, to_vec_pretty, to_writer, to_writer_pretty,
};
pub use text::{plain_len, write_str};
pub use tree::Value;

/// The counterpart of `serde_json::value`.
pub mod value {
    pub use crate::{Index, Map, Number, Value, from_value, to_value};
    pub use serde_json::value::{RawValue, to_raw_value};
}

#[doc(hidden)]
pub use build::{add_field, value_of};
