//! Tests that need root, a registry or containerd.

mod compat;
mod layer;
mod registry;
mod store;
mod token;
