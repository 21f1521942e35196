//! The services of a client. Source of the field numbers: BuildKit `session/*/*.proto`, and fsutil `types/*.proto`.
//!
//! A message whose only field is the first is prost's `String` or `Bytes`.

use std::collections::BTreeMap;

use bytes::Bytes;
use prost::Message;

#[derive(Clone, PartialEq, Message)]
pub(crate) struct Login {
    #[prost(string, tag = "1")]
    pub username: String,
    #[prost(string, tag = "2")]
    pub secret: String,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct Packet {
    #[prost(int32, tag = "1")]
    pub kind: i32,
    #[prost(message, optional, tag = "2")]
    pub stat: Option<Stat>,
    #[prost(uint32, tag = "3")]
    pub id: u32,
    #[prost(bytes = "bytes", tag = "4")]
    pub data: Bytes,
}

/// A file. `mode` is Go's `FileMode`, and a regular file with a `link` is a hard link.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Stat {
    #[prost(bytes = "vec", tag = "1")]
    pub path: Vec<u8>,
    #[prost(uint32, tag = "2")]
    pub mode: u32,
    #[prost(int64, tag = "5")]
    pub size: i64,
    #[prost(int64, tag = "6")]
    pub modified_nanos: i64,
    #[prost(bytes = "vec", tag = "7")]
    pub link: Vec<u8>,
    #[prost(uint32, tag = "8")]
    pub major: u32,
    #[prost(uint32, tag = "9")]
    pub minor: u32,
    #[prost(btree_map = "string, bytes", tag = "10")]
    pub xattrs: BTreeMap<String, Vec<u8>>,
}
