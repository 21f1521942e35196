//! gRPC on tonic and prost.
//!
//! [`Connection`] makes calls over a byte stream that the caller opened, so the caller decides about addresses, TLS and
//! reconnecting. Each service has a module with the messages and fields that Coracle uses; decoding skips the rest.
//! [`server`] is the other end.

mod codec;
mod connection;
pub mod etcd;
pub mod etcd_cluster;
pub mod health;
pub mod jwt_signer;
pub mod kms;
pub mod konnectivity;
pub mod otlp;
pub mod server;

pub use codec::Streaming;
pub use connection::{Connection, describe};
pub use prost::Message;
pub use tonic::{Code, Status};

/// The usual default of gRPC libraries.
const MESSAGE_BYTES_MAX: usize = 4 << 20;
