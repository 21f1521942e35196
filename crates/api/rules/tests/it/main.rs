//! Tests of defaulting and validation.

mod kinds;
mod pods;
mod upstream_parity;
