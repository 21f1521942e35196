//! The KMS v2 plugin API, and the format of the values that it protects.
//! Source: `k8s.io/kms/apis/v2/api.proto`, `k8s.io/apiserver/.../kmsv2/v2/api.proto`.

#![allow(missing_docs, reason = "the fields mirror the protocol's messages, whose definition documents them")]

use std::collections::BTreeMap;

use prost::Message;

/// Plugin metadata, stored with the encrypted DEK source.
pub type Annotations = BTreeMap<String, Vec<u8>>;

/// Takes an empty message and returns a [`StatusResponse`].
pub const STATUS: &str = "/v2.KeyManagementService/Status";
/// Takes an [`EncryptRequest`] and returns an [`EncryptResponse`].
pub const ENCRYPT: &str = "/v2.KeyManagementService/Encrypt";
/// Takes a [`DecryptRequest`] and returns a [`DecryptResponse`].
pub const DECRYPT: &str = "/v2.KeyManagementService/Decrypt";

/// The plugin's health and current key.
#[derive(Clone, PartialEq, Message)]
pub struct StatusResponse {
    #[prost(string, tag = "1")]
    pub version: String,
    #[prost(string, tag = "2")]
    pub healthz: String,
    #[prost(string, tag = "3")]
    pub key_id: String,
}

/// A DEK source to encrypt.
#[derive(Clone, PartialEq, Message)]
pub struct EncryptRequest {
    #[prost(bytes = "vec", tag = "1")]
    pub plaintext: Vec<u8>,
    #[prost(string, tag = "2")]
    pub uid: String,
}

/// An encrypted DEK source.
#[derive(Clone, PartialEq, Message)]
pub struct EncryptResponse {
    #[prost(bytes = "vec", tag = "1")]
    pub ciphertext: Vec<u8>,
    #[prost(string, tag = "2")]
    pub key_id: String,
    #[prost(btree_map = "string, bytes", tag = "3")]
    pub annotations: Annotations,
}

/// A DEK source to decrypt.
#[derive(Clone, PartialEq, Message)]
pub struct DecryptRequest {
    #[prost(bytes = "vec", tag = "1")]
    pub ciphertext: Vec<u8>,
    #[prost(string, tag = "2")]
    pub uid: String,
    #[prost(string, tag = "3")]
    pub key_id: String,
    #[prost(btree_map = "string, bytes", tag = "4")]
    pub annotations: Annotations,
}

/// A decrypted DEK source.
#[derive(Clone, PartialEq, Message)]
pub struct DecryptResponse {
    #[prost(bytes = "vec", tag = "1")]
    pub plaintext: Vec<u8>,
}

/// A stored value.
#[derive(Clone, PartialEq, Message)]
pub struct EncryptedObject {
    #[prost(bytes = "vec", tag = "1")]
    pub data: Vec<u8>,
    #[prost(string, tag = "2")]
    pub key_id: String,
    /// The encrypted DEK source.
    #[prost(bytes = "vec", tag = "3")]
    pub source: Vec<u8>,
    #[prost(btree_map = "string, bytes", tag = "4")]
    pub annotations: Annotations,
    /// 0: the source is an AES-GCM key. 1: it is a seed that keys are derived from.
    #[prost(uint64, tag = "5")]
    pub source_type: u64,
}
