//! Interface names and MAC addresses of pods.

use std::net::IpAddr;

/// The host end of a pod's veth is named with this prefix and a hash of the sandbox ID.
pub(crate) const VETH_PREFIX: &str = "cor";

/// The name of a sandbox's port on the bridge. It is derived from the ID, so that the link can be deleted without any
/// record. FNV-1a, truncated to fit.
pub fn veth_name(sandbox_id: &str) -> String {
    format!("{VETH_PREFIX}{:012x}", fnv1a(sandbox_id) >> 16)
}

/// A hash that is stable across releases.
pub(crate) fn fnv1a(text: &str) -> u64 {
    coracle_api_meta::fnv::hash64(&[text.as_bytes()])
}

/// Derived from the IP address, so that no neighbor entry goes stale when the address is reused.
pub(crate) fn pod_mac(ips: &[IpAddr]) -> [u8; 6] {
    let [a, b, c, d] = match ips.first() {
        Some(IpAddr::V4(v4)) => v4.octets(),
        Some(IpAddr::V6(v6)) => {
            let segments = v6.segments();
            let [a, b] = segments[6].to_be_bytes();
            let [c, d] = segments[7].to_be_bytes();
            [a, b, c, d]
        }
        None => [0, 0, 0, 0],
    };
    [0x0a, 0x58, a, b, c, d]
}
