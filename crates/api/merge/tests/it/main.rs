//! Tests of patches and server-side apply.

mod apply;
mod builtin;
mod common;
mod patches;
mod properties;
mod strategic;
