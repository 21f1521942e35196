//! Recognizes the bridges of containers and virtual machines by their names.

/// Of Docker, libvirt, Podman, LXC, LXD and Incus.
const OF_OTHER_PROGRAMS: [&str; 7] = ["docker", "br-", "virbr", "podman", "lxcbr", "lxdbr", "incusbr"];
/// Of pods, of the engine's default and user-defined networks, and of CNI plugins.
const OF_CORACLE: [&str; 4] = ["cor", "ceng", "cnet", "cni"];

/// Returns whether the link's addresses are reachable only from this host.
#[must_use]
pub fn is_local(link: &str) -> bool {
    is_of_other_program(link) || OF_CORACLE.iter().any(|prefix| link.starts_with(prefix))
}

/// Returns whether the link has a name that other programs give to the bridges for which the host routes.
#[must_use]
pub fn is_of_other_program(link: &str) -> bool {
    OF_OTHER_PROGRAMS.iter().any(|prefix| link.starts_with(prefix))
}

#[cfg(test)]
mod tests {
    #[test]
    fn no_bridge_of_coracle_counts_as_the_hosts_network() {
        assert!(["coracle0", "ceng0", "cnet0123456789a", "br-ceng0", "cnidns0"].into_iter().all(super::is_local));
        assert!(!["eth0", "enp1s0", "br0", "bond0", "wlan0"].into_iter().any(super::is_local));
    }
}
