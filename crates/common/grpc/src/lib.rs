//! gRPC on tonic and prost.
//!
//! [`Connection`] makes calls over a byte stream that the caller opened, so the caller decides about addresses, TLS and
//! reconnecting. Each service has a module with the messages and fields that Coracle uses; decoding skips the rest.

mod connection;
pub mod etcd;
pub mod etcd_cluster;
pub mod health;
pub mod jwt_signer;
pub mod kms;
pub mod konnectivity;
pub mod otlp;

pub use connection::{Connection, describe};
pub use prost::Message;
pub use tonic::{Code, Status, Streaming};
