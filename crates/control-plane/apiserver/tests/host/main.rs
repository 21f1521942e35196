//! Tests that need etcd, stock kubectl or root.

#[path = "../common/mod.rs"]
mod common;
mod ha;
mod kubectl;
