//! Tests with real traffic between network namespaces. They need root.

#![allow(clippy::disallowed_methods)]

mod cni;
mod conntrack;
mod firewall;
mod overlay;
mod traffic;
