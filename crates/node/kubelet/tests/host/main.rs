//! Tests that need root.

mod volumes;
