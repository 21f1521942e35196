//! Tests of defaulting and validation.

mod field_names;
mod gates;
mod kinds;
mod pods;
mod upstream_parity;
