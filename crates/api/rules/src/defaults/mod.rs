//! Upstream's `SetDefaults_*` functions and generated defaults, by kind. All are idempotent.
//!
//! They also set the empty structs that Go always serializes (`resources: {}`, `strategy: {}`, `status: {}`), because
//! controllers compare serialized objects.

pub mod apps;
pub mod batch;
pub mod core;
pub mod other;
pub mod pod;
