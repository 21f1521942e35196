//! Reads `ip` of the host's `daemon.json`, and names the protections there that a container does not get.

use std::net::IpAddr;

use coracle_dockerd_config::DaemonConfig;
use coracle_selinux::setting::{self, Setting};

use crate::{Config, DEFAULT_NETWORK, Error, NetworkMode, Result, Seccomp};

/// Returns a warning for each protection that dockerd would give `container`, or with `None` any container. Blocks.
#[must_use]
pub fn missing_protections(data_dir: &std::path::Path, container: Option<&Config>) -> Vec<String> {
    coracle_dockerd_config::missing_protections(is_rootless(), &|key| match key {
        "ip" if container.is_none() => true,
        "selinux-enabled" => {
            !coracle_selinux::is_enabled() || matches!(setting::read(data_dir), Ok(Setting::On | Setting::New))
        }
        "cgroup-parent" if crate::cgroup_parent::has_default(data_dir) => true,
        // Only a privileged container can have the host's namespace by default, and it gets its own warning.
        "default-cgroupns-mode" if container.is_none() => true,
        _ => container.is_some_and(|config| makes_no_difference(key, config)),
    })
}

/// Returns the address for the ports of the default network that name none. Blocks.
pub(crate) fn port_address() -> Result<Option<IpAddr>> {
    // The user is warned of a file that cannot be read.
    let Ok(Some(config)) = DaemonConfig::load(is_rootless()) else { return Ok(None) };
    config.port_address().map_err(|error| Error::Invalid(error.to_string()))
}

fn is_rootless() -> bool {
    coracle_rootless::is_inside() || !rustix::process::geteuid().is_root()
}

/// Returns whether a container has its own setting in place of the key, or lacks what the key applies to.
fn makes_no_difference(key: &str, config: &Config) -> bool {
    let security = &config.security;
    let has_bridge = config.network == NetworkMode::Bridge;
    // A new container without an endpoint gets one on the default network.
    let has_default_bridge =
        has_bridge && (config.networks.is_empty() || config.networks.iter().any(|it| it.network == DEFAULT_NETWORK));
    let is_published = config.publish_all || config.ports.iter().any(|port| !port.host_ip.is_loopback());
    match key {
        "ip" if has_default_bridge => true,
        "ip" => !config.publish_all && config.ports.iter().all(|port| !port.host_ip.is_unspecified()),
        "iptables" | "ip6tables" => !is_published,
        "icc" | "ip-masq" | "bridge" => !has_default_bridge,
        "ip-forward" | "default-network-opts" => !has_bridge,
        "userns-remap" => security.user_namespace,
        "cgroup-parent" => !config.cgroup_parent.is_empty(),
        "default-cgroupns-mode" => security.host_cgroups.is_some() || !security.has_host_cgroups(),
        "no-new-privileges" => security.no_new_privileges,
        "seccomp-profile" => security.seccomp != Seccomp::Default,
        "apparmor-profile" => security.apparmor.is_some(),
        _ => false,
    }
}
