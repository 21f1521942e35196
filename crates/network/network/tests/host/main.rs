//! Tests with real traffic between network namespaces. They need root.

#![allow(clippy::disallowed_methods)]

mod firewall;
mod overlay;
mod traffic;
