//! Tests in network namespaces. They need root.

mod floating;
mod tables;
