//! The API of external signers of service account tokens. Source: `k8s.io/externaljwt/apis/v1/api.proto`.

#![allow(missing_docs, reason = "the fields mirror the protocol's messages, whose definition documents them")]

use prost::Message;

/// Takes a [`SignRequest`] and returns a [`SignResponse`].
pub const SIGN: &str = "/v1.ExternalJWTSigner/Sign";
/// Takes an empty message and returns a [`KeysResponse`].
pub const FETCH_KEYS: &str = "/v1.ExternalJWTSigner/FetchKeys";
/// Takes an empty message and returns a [`MetadataResponse`].
pub const METADATA: &str = "/v1.ExternalJWTSigner/Metadata";

/// The second part of a JWT.
#[derive(Clone, PartialEq, Message)]
pub struct SignRequest {
    #[prost(string, tag = "1")]
    pub claims: String,
}

/// The first and the third part.
#[derive(Clone, PartialEq, Message)]
pub struct SignResponse {
    #[prost(string, tag = "1")]
    pub header: String,
    #[prost(string, tag = "2")]
    pub signature: String,
}

/// The keys that verify tokens.
#[derive(Clone, PartialEq, Message)]
pub struct KeysResponse {
    #[prost(message, repeated, tag = "1")]
    pub keys: Vec<Key>,
    #[prost(message, optional, tag = "2")]
    pub data_timestamp: Option<Timestamp>,
    #[prost(int64, tag = "3")]
    pub refresh_hint_seconds: i64,
}

/// A public key.
#[derive(Clone, PartialEq, Message)]
pub struct Key {
    #[prost(string, tag = "1")]
    pub key_id: String,
    /// A DER `SubjectPublicKeyInfo`.
    #[prost(bytes = "vec", tag = "2")]
    pub key: Vec<u8>,
    #[prost(bool, tag = "3")]
    pub exclude_from_oidc_discovery: bool,
}

/// Time since the epoch.
#[derive(Clone, PartialEq, Message)]
pub struct Timestamp {
    #[prost(int64, tag = "1")]
    pub seconds: i64,
    #[prost(int32, tag = "2")]
    pub nanos: i32,
}

/// The signer's limits.
#[derive(Clone, PartialEq, Message)]
pub struct MetadataResponse {
    #[prost(int64, tag = "1")]
    pub max_token_expiration_seconds: i64,
}
