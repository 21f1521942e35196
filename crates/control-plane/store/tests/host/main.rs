//! Tests that need etcd or root.

mod etcd;
mod full_disk;
#[path = "../suite/mod.rs"]
mod suite;
