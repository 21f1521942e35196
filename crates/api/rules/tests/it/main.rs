//! Tests of defaulting and validation.

mod gates;
mod kinds;
mod pods;
mod upstream_parity;
