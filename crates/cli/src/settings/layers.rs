//! The origins below the command line and the configuration file: the kubelet's file, and what the cluster keeps.

use std::path::{Path, PathBuf};

use anyhow::{Result, anyhow};
use coracle_bootstrap::{ClusterSettings, DataDir, RunningFlags};

use super::{Origin, Settings};
use crate::commands::components::{Sources, read_agent_kubelet_config};

impl Settings {
    /// Returns the settings of a process from all origins. Fails if its `--kubelet-config` is invalid.
    pub fn in_effect(record: &RunningFlags, data_dir: &DataDir) -> Result<Self> {
        let mut settings = Self::given(record);
        let given = ["kubelet-config", "kubelet-config-dir"].map(|key| settings.value(key).text());
        if let Some(path) = given.iter().flatten().next().cloned() {
            let [file, drop_ins] = given.map(|path| Some(path_of_process(record.pid, &path?)));
            let file = read_agent_kubelet_config(&Sources { file, drop_ins });
            let flags = file.map_err(|reason| anyhow!("--kubelet-config {path}: {reason}"))?.arguments;
            for (name, text) in crate::flags::upstream::given(&flags) {
                let key = crate::flags::agent_kubelet::own_name(&name);
                settings.add(&key, vec![text], Origin::KubeletFile(path.clone()));
            }
        }

        let stored = coracle_bootstrap::load_settings(data_dir).ok().filter(|stored| stored.begun);
        for (key, text) in stored.into_iter().flat_map(kept) {
            settings.add(key, vec![text], Origin::Kept(data_dir.settings()));
        }
        Ok(settings)
    }
}

/// Resolves a path in the working directory of the process that was given it.
pub(super) fn path_of_process(pid: u32, path: &str) -> PathBuf {
    Path::new(&format!("/proc/{pid}/cwd")).join(path)
}

/// Returns the settings that a start without them keeps. All others return to their defaults.
fn kept(stored: ClusterSettings) -> impl Iterator<Item = (&'static str, String)> {
    let ClusterSettings { node_name, listen, cluster_domain, network, .. } = stored;
    let init = stored.init.unwrap_or_default();
    let second = stored.secondary.unwrap_or_default();
    let both = |one: String, other: String| if other.is_empty() { one } else { format!("{one},{other}") };
    let cluster_cidr = stored.cluster_cidr.map(|cidr| both(cidr, second.cluster_cidr.unwrap_or_default()));
    let text = |ip: Option<std::net::IpAddr>| ip.map(|ip| ip.to_string()).unwrap_or_default();
    let values = [
        ("node-name", node_name),
        ("listen", listen),
        ("pod-cidr", both(stored.pod_cidr, second.pod_cidr)),
        ("service-cidr", both(stored.service_cidr, second.service_cidr)),
        ("cluster-domain", cluster_domain),
        ("network", network.backend.unwrap_or_default()),
        ("network-cross-subnet", if network.cross_subnet { "true" } else { "" }.to_owned()),
        ("pod-network-cidr", cluster_cidr.unwrap_or_default()),
        ("control-plane-endpoint", init.control_plane_endpoint.unwrap_or_default()),
        ("apiserver-advertise-address", text(init.advertise_address)),
        ("apiserver-cert-extra-sans", init.extra_sans.join(",")),
        ("virtual-ip", text(init.virtual_ip)),
    ];
    values.into_iter().filter(|(_, value)| !value.is_empty())
}
