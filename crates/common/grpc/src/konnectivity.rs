//! The client API of the Konnectivity proxy. Source: `konnectivity-client/proto/client/client.proto`.

#![allow(missing_docs, reason = "the fields mirror the protocol's messages, whose definition documents them")]

use prost::Message;

/// Streams [`Packet`]s in both directions.
pub const PROXY: &str = "/ProxyService/Proxy";

pub const DIAL_REQUEST: i32 = 0;
pub const DIAL_RESPONSE: i32 = 1;
pub const CLOSE_REQUEST: i32 = 2;
pub const CLOSE_RESPONSE: i32 = 3;
pub const DATA: i32 = 4;

/// A message with the one payload that `kind` names.
#[derive(Clone, PartialEq, Message)]
pub struct Packet {
    #[prost(int32, tag = "1")]
    pub kind: i32,
    #[prost(message, optional, tag = "2")]
    pub dial_request: Option<DialRequest>,
    #[prost(message, optional, tag = "3")]
    pub dial_response: Option<DialResponse>,
    #[prost(message, optional, tag = "4")]
    pub data: Option<Data>,
    #[prost(message, optional, tag = "5")]
    pub close_request: Option<CloseRequest>,
}

/// Asks for a connection.
#[derive(Clone, PartialEq, Message)]
pub struct DialRequest {
    #[prost(string, tag = "1")]
    pub protocol: String,
    #[prost(string, tag = "2")]
    pub address: String,
    #[prost(int64, tag = "3")]
    pub random: i64,
}

/// The new connection, unless there is an error.
#[derive(Clone, PartialEq, Message)]
pub struct DialResponse {
    #[prost(string, tag = "1")]
    pub error: String,
    #[prost(int64, tag = "2")]
    pub connect_id: i64,
}

/// Bytes of a connection.
#[derive(Clone, PartialEq, Message)]
pub struct Data {
    #[prost(int64, tag = "1")]
    pub connect_id: i64,
    #[prost(bytes = "vec", tag = "3")]
    pub data: Vec<u8>,
}

/// Ends a connection.
#[derive(Clone, PartialEq, Message)]
pub struct CloseRequest {
    #[prost(int64, tag = "1")]
    pub connect_id: i64,
}
