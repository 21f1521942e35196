//! Tests that need root, a registry or containerd.

mod compat;
mod registry;
mod token;
