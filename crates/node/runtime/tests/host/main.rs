//! Tests with real containers. They need root.

#![allow(clippy::disallowed_methods)]

mod adoption;
mod host;
mod hung_disk;
mod isolation;
mod layers;
mod runtime;
mod streams;
mod support;
mod syscalls;
