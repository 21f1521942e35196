//! Tests with real containers. They need root.

mod adoption;
mod host;
mod isolation;
mod layers;
mod runtime;
mod streams;
mod support;
mod syscalls;
