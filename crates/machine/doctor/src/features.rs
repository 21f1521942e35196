//! Kernel features that may be built in, loadable or absent.

use std::io::Read as _;
use std::path::Path;

use crate::{Check, Finding, read, read_number};

/// What a module provides, its name and its option in the kernel configuration.
const MODULES: [(&str, &str, &str); 14] = [
    ("overlayfs", "overlay", "OVERLAY_FS"),
    ("bridge", "bridge", "BRIDGE"),
    ("veth", "veth", "VETH"),
    ("conntrack", "nf_conntrack", "NF_CONNTRACK"),
    ("conntrack", "nf_conntrack_netlink", "NF_CT_NETLINK"),
    ("nftables", "nf_tables", "NF_TABLES"),
    ("nftables", "nf_nat", "NF_NAT"),
    ("nftables", "nft_nat", "NFT_NAT"),
    ("nftables", "nft_masq", "NFT_MASQ"),
    ("nftables", "nft_ct", "NFT_CT"),
    ("nftables", "nft_numgen", "NFT_NUMGEN"),
    ("nftables", "nft_reject", "NFT_REJECT"),
    ("nftables", "nft_fib", "NFT_FIB"),
    ("nftables", COUNTER, "NFT_COUNTER"),
];
/// A module of its own before Linux 5.17, and a part of `nf_tables` since.
const COUNTER: &str = "nft_counter";
const CONFIG_BYTES_MAX: u64 = 4 << 20;

/// What the host reveals about its kernel. A container often sees little of it.
#[derive(Debug, Clone, Default)]
pub(crate) struct Features {
    /// Those of [`MODULES`] that `/sys/module` lists.
    loaded: Vec<&'static str>,
    /// `modules.builtin` and `modules.dep` of the running kernel.
    index: Option<(String, String)>,
    /// The kernel configuration.
    config: Option<String>,
    /// The sysctl `kernel.modules_disabled`.
    loading_disabled: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum State {
    Present,
    Loadable,
    /// Built as a module, but the module files are not visible.
    NotInstalled,
    Absent,
    Unknown,
}

pub(crate) fn probe() -> Features {
    let names = MODULES.iter().map(|(_, name, _)| *name);
    let release = rustix::system::uname().release().to_string_lossy().into_owned();
    let is_loaded = |name: &&str| is_merged(name, &release) || Path::new("/sys/module").join(name).exists();
    let loaded: Vec<&str> = names.filter(is_loaded).collect();
    let config = read_config(&release);
    if loaded.len() == MODULES.len() {
        return Features { loaded, config, ..Features::default() };
    }
    let index = |name: &str| std::fs::read_to_string(Path::new("/lib/modules").join(&release).join(name)).ok();
    let index = index("modules.builtin").zip(index("modules.dep"));
    Features { loaded, index, config, loading_disabled: read_number("/proc/sys/kernel/modules_disabled") == Some(1) }
}

/// Returns whether the kernel `release` has the module's code in another module.
fn is_merged(name: &str, release: &str) -> bool {
    let version = release.split(['.', '-']).map_while(|number| number.parse::<u32>().ok());
    name == COUNTER && version.ge([5, 17])
}

fn read_config(release: &str) -> Option<String> {
    let mut config = String::new();
    match std::fs::File::open("/proc/config.gz") {
        Ok(file) => _ = flate2::read::GzDecoder::new(file).take(CONFIG_BYTES_MAX).read_to_string(&mut config).ok()?,
        Err(_) => config = read(format!("/boot/config-{release}")),
    }
    Some(config).filter(|config| !config.is_empty())
}

impl Features {
    fn state(&self, name: &str, option: &str) -> State {
        if self.loaded.contains(&name) {
            return State::Present;
        }
        let file = format!("/{name}.ko");
        match (&self.index, &self.config) {
            (Some((builtin, _)), _) if builtin.contains(&file) => State::Present,
            (Some((_, modules)), _) if modules.contains(&file) => State::Loadable,
            (None, Some(config)) if config.contains(&format!("\nCONFIG_{option}=y")) => State::Present,
            (None, Some(config)) if config.contains(&format!("\nCONFIG_{option}=m")) => State::NotInstalled,
            (None, None) => State::Unknown,
            // Distributions have taken the merge into older kernels, which then lack the option.
            (_, config) if name == COUNTER && !config.as_ref().is_some_and(|it| it.contains(option)) => State::Present,
            _ => State::Absent,
        }
    }

    fn modules_in(&self, state: State) -> Vec<(&'static str, &'static str, &'static str)> {
        MODULES.into_iter().filter(|(_, name, option)| self.state(name, option) == state).collect()
    }
}

pub(crate) fn check(features: &Features) -> Vec<Finding> {
    let names = |state| features.modules_in(state).iter().map(|(_, name, _)| *name).collect::<Vec<_>>().join(" ");
    let mut findings = Vec::new();
    for (feature, name, option) in features.modules_in(State::Absent) {
        let remedy = format!("install the kernel's extra modules, or use a kernel with CONFIG_{option}");
        findings.push(Check::Features.error(format!("no {feature} (module {name}): {remedy}")));
    }
    let loadable = names(State::Loadable);
    let not_installed = names(State::NotInstalled);
    let unknown = names(State::Unknown);
    if features.loading_disabled && !loadable.is_empty() {
        let message = format!("kernel.modules_disabled is set: list {loadable} in /etc/modules-load.d and reboot");
        findings.push(Check::Features.error(message));
    }
    if !not_installed.is_empty() {
        findings.push(Check::Features.warning(format!(
            "/lib/modules has no modules for the running kernel: reboot if it was upgraded; in a container, run \
             `modprobe -a {not_installed}` on the host"
        )));
    }
    if !unknown.is_empty() {
        findings.push(Check::Features.note(format!(
            "found neither /lib/modules nor the kernel configuration: if pods fail, run `modprobe -a {unknown}`"
        )));
    }
    // This option has no module of its own, so only the configuration shows it.
    let lacks_bridge_family =
        |config: &String| config.contains("\nCONFIG_NF_TABLES=") && !config.contains("\nCONFIG_NF_TABLES_BRIDGE=");
    if features.config.as_ref().is_some_and(lacks_bridge_family) {
        findings.push(Check::Features.warning(
            "pods can send under each other's addresses and bypass NetworkPolicies: use a kernel with CONFIG_NF_TABLES_BRIDGE",
        ));
    }
    if findings.is_empty() {
        findings.push(Check::Features.ok("overlayfs, nftables, conntrack, bridge and veth are available"));
    }
    findings
}

#[cfg(test)]
mod tests {
    use expect_test::expect;

    use super::*;
    use crate::lines;

    /// Everything but overlay and veth is loaded.
    fn host() -> Features {
        let loaded = MODULES.iter().map(|(_, name, _)| *name).filter(|name| !["overlay", "veth"].contains(name));
        Features { loaded: loaded.collect(), ..Features::default() }
    }

    #[test]
    fn reads_the_module_index() {
        let index = |modules: &str| Some(("kernel/fs/overlayfs/overlay.ko\n".to_owned(), modules.to_owned()));
        let loadable = Features { index: index("kernel/drivers/net/veth.ko.zst:\n"), ..host() };
        let absent = Features { index: index("kernel/drivers/net/ibmveth.ko:\n"), ..host() };
        let locked = Features { loading_disabled: true, ..loadable.clone() };
        expect![[r#"
            ok      features   overlayfs, nftables, conntrack, bridge and veth are available
            error   features   no veth (module veth): install the kernel's extra modules, or use a kernel with CONFIG_VETH
            error   features   kernel.modules_disabled is set: list veth in /etc/modules-load.d and reboot
        "#]].assert_eq(&lines([loadable, absent, locked].iter().flat_map(check)));
    }

    #[test]
    fn counters_are_a_module_of_older_kernels() {
        assert_eq!(["5.15.0-91-generic", "5.17.0", "6.1.0"].map(|it| is_merged(COUNTER, it)), [false, true, true]);

        let state = |line: &str| {
            Features { config: Some(format!("\n{line}\n")), ..Features::default() }.state(COUNTER, "NFT_COUNTER")
        };
        let lines = ["CONFIG_NFT_COUNTER=m", "# CONFIG_NFT_COUNTER is not set", ""];
        assert_eq!(lines.map(state), [State::NotInstalled, State::Absent, State::Present]);
    }

    #[test]
    fn warns_if_nftables_cannot_filter_on_a_bridge() {
        let hosts = ["CONFIG_NF_TABLES_BRIDGE=m", "# CONFIG_NF_TABLES_BRIDGE is not set"].map(|line| Features {
            config: Some(format!("\nCONFIG_OVERLAY_FS=y\nCONFIG_VETH=y\nCONFIG_NF_TABLES=y\n{line}\n")),
            ..host()
        });
        expect![[r#"
            ok      features   overlayfs, nftables, conntrack, bridge and veth are available
            warning features   pods can send under each other's addresses and bypass NetworkPolicies: use a kernel with CONFIG_NF_TABLES_BRIDGE
        "#]].assert_eq(&lines(hosts.iter().flat_map(check)));
    }

    #[test]
    fn falls_back_to_the_kernel_configuration() {
        let config = |text: &str| Features { config: Some(format!("#\n{text}\n")), ..host() };
        let hosts = [
            config("CONFIG_OVERLAY_FS=y\nCONFIG_VETH=y"),
            config("# CONFIG_OVERLAY_FS is not set\nCONFIG_VETH=m"),
            host(),
        ];
        expect![[r#"
            ok      features   overlayfs, nftables, conntrack, bridge and veth are available
            error   features   no overlayfs (module overlay): install the kernel's extra modules, or use a kernel with CONFIG_OVERLAY_FS
            warning features   /lib/modules has no modules for the running kernel: reboot if it was upgraded; in a container, run `modprobe -a veth` on the host
            note    features   found neither /lib/modules nor the kernel configuration: if pods fail, run `modprobe -a overlay veth`
        "#]].assert_eq(&lines(hosts.iter().flat_map(check)));
    }
}
