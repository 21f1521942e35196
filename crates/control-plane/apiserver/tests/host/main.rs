//! Tests that need etcd, stock kubectl or root.

#![allow(clippy::print_stdout, clippy::print_stderr)]
#![allow(clippy::disallowed_methods)]

#[path = "../common/mod.rs"]
mod common;
mod ha;
mod kubectl;
