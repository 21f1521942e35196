//! Node plugins for tests. A test binary is static, so it runs one of them by executing itself, also in a pod.

#![allow(clippy::disallowed_methods)]

pub mod csi;
pub mod device;
pub mod dra;
