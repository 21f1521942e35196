//! Computes the capabilities of a container.

use coracle_cri::ContainerSecurityContext;
use coracle_host::caps::Caps;

/// The default capabilities of a container. Source: containerd `defaultUnixCaps`.
const DEFAULT: [&str; 14] = [
    "CHOWN",
    "DAC_OVERRIDE",
    "FSETID",
    "FOWNER",
    "MKNOD",
    "NET_RAW",
    "SETGID",
    "SETUID",
    "SETFCAP",
    "SETPCAP",
    "NET_BIND_SERVICE",
    "SYS_CHROOT",
    "KILL",
    "AUDIT_WRITE",
];

/// Returns the capabilities of a container, limited to `own`, those of this process.
///
/// Unknown names are skipped, as in runc; the kubelet reports them in an event.
pub(crate) fn capabilities(context: &ContainerSecurityContext, own: Caps) -> Caps {
    if context.privileged {
        return own;
    }
    let mut caps = DEFAULT.iter().filter_map(|name| Caps::from_name(name)).fold(Caps::default(), Caps::with);
    let is_all = |name: &String| name.eq_ignore_ascii_case("ALL");
    let named = |name: &String| Caps::from_name(name).unwrap_or_default();
    // `ALL` is applied first regardless of order, and named capabilities are exceptions to it. Source: containerd
    // `WithCapabilities`.
    if context.add_capabilities.iter().any(is_all) {
        caps = Caps::ALL;
    }
    if context.drop_capabilities.iter().any(is_all) {
        caps = Caps::default();
    }
    for name in context.add_capabilities.iter().filter(|name| !is_all(name)) {
        caps = caps.with(named(name));
    }
    for name in context.drop_capabilities.iter().filter(|name| !is_all(name)) {
        caps = caps.without(named(name));
    }
    caps.and(own)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(add: &[&str], drop: &[&str], privileged: bool, expected: u64) {
        let list = |names: &[&str]| names.iter().map(|name| (*name).to_owned()).collect();
        let context = ContainerSecurityContext {
            add_capabilities: list(add),
            drop_capabilities: list(drop),
            privileged,
            ..ContainerSecurityContext::default()
        };
        let own = Caps::ALL.without(Caps::from_name("SYS_RESOURCE").unwrap());
        assert_eq!(capabilities(&context, own).0, expected, "{add:?} {drop:?}");
    }

    #[test]
    fn applies_added_and_dropped_capabilities() {
        check(&[], &[], false, 0xa804_25fb);
        check(&["NET_ADMIN"], &["ALL"], false, 1 << 12);
        check(&["ALL"], &["CAP_CHOWN"], false, 0x1ff_feff_fffe);
        check(&[], &["ALL"], false, 0);
        check(&["NO_SUCH"], &["NET_RAWW"], false, 0xa804_25fb);
        check(&["SYS_RESOURCE"], &["ALL"], false, 0);
        check(&[], &[], true, 0x1ff_feff_ffff);
    }
}
