//! Tests of decoding, encoding and publishing by schema.

mod crd;
mod decode;
mod openapi;
mod proto;
