//! Tests of the binary that any user can run: a control plane without a node, and `coracle kubectl`.

#![allow(clippy::disallowed_methods)]

mod backup;
mod bench;
mod config;
mod failures;
mod isolation;
mod kubeconfigs;
mod memory;
mod metrics;
#[path = "../no_node/mod.rs"]
mod no_node;
mod protections;
mod recreate;
mod restore_namespace;
mod signals;
mod simulated;
mod startup_errors;
mod volume_snapshots;
