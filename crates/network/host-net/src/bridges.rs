//! Tells the bridges of Coracle and of other programs from the host's own links.

use std::net::IpAddr;

use crate::Mac;

/// Of Docker, libvirt, Podman, LXC, LXD and Incus.
const OF_OTHER_PROGRAMS: [&str; 7] = ["docker", "br-", "virbr", "podman", "lxcbr", "lxdbr", "incusbr"];
/// Leaves room for a suffix within the 15 bytes of an interface name.
const TUNNEL_STEM_BYTES_MAX: usize = 11;

/// Returns whether the link has a name that other programs give to the bridges for which the host routes.
#[must_use]
pub fn is_of_other_program(link: &str) -> bool {
    OF_OTHER_PROGRAMS.iter().any(|prefix| link.starts_with(prefix))
}

/// Returns the names of the tunnel devices that go with one of Coracle's bridges: VXLAN over IPv4 and over IPv6, TUN,
/// IP-in-IP and WireGuard.
#[must_use]
pub fn tunnel_names(bridge: &str) -> [String; 5] {
    let stem = &bridge[..bridge.floor_char_boundary(TUNNEL_STEM_BYTES_MAX)];
    ["vx4", "vx6", "tun", "ip4", "wg"].map(|suffix| format!("{stem}-{suffix}"))
}

/// Returns whether the addresses of another program's link are reachable only from this host.
pub(crate) fn is_internal(link: &str) -> bool {
    is_of_other_program(link) || link.starts_with("cni")
}

/// Returns the locally administered MAC address of one of Coracle's bridges, which derives from its first address.
pub(crate) fn mac(first: Option<IpAddr>) -> Mac {
    match first {
        Some(IpAddr::V4(v4)) => {
            let [a, b, c, d] = v4.octets();
            [0x0a, 0xc0, a, b, c, d]
        }
        _ => [0x0a, 0xc0, 0, 0, 0, 1],
    }
}
