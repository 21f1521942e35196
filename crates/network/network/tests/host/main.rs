//! Tests with real traffic between network namespaces. They need root.

mod firewall;
mod overlay;
mod traffic;
