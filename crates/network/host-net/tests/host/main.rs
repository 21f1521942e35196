//! Tests in network namespaces. They need root.

#![allow(clippy::disallowed_methods)]

mod floating;
mod snapshot;
mod tables;
