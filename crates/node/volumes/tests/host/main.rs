//! Tests on real file systems, which need root.

mod file_systems;
