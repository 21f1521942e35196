//! The kubelet's settings, which `up`, `init`, `join` and `kubelet` all take.

use std::net::IpAddr;
use std::path::PathBuf;

use anyhow::{Context as _, Result, bail, ensure};
use clap::Args;
use coracle_api_meta::Quantity;
use coracle_bootstrap::DataDir;
use coracle_instance::{NetworkOptions, NodeConfig};
use coracle_kubelet::{Config as KubeletSettings, SysctlPattern};

use super::reclaim::ReclaimFlags;
use crate::commands::dns::{HOST_RESOLV_CONF, resolv_conf};
use crate::settings::{Declare as _, InBackup, Lifetime, stores};

#[derive(Debug, Args)]
#[command(next_help_heading = "Node")]
pub struct KubeletSettingsFlags {
    /// Domain of the cluster. `up` and `init` keep the value, and workers learn it from them [default: cluster.local].
    #[arg(long, value_name = "DOMAIN", value_parser = cluster_domain, visible_alias = "service-dns-domain")]
    #[arg(lifetime = Lifetime::Kept(stores::CLUSTER_DOMAIN))]
    pub cluster_domain: Option<String>,
    /// Resolver configuration that pods inherit, and that names the upstream servers of cluster DNS; "" for none.
    #[arg(long, value_name = "FILE", value_hint = clap::ValueHint::FilePath, default_value = HOST_RESOLV_CONF)]
    resolv_conf: String,
    /// Maximum number of processes and threads per pod; -1 for at most 90% of the node's limit.
    #[arg(long, value_name = "NUMBER", default_value_t = -1, allow_negative_numbers = true)]
    #[arg(in_backup = InBackup::Restored)]
    pod_max_pids: i64,
    #[command(flatten)]
    pods: PodFlags,
    #[command(flatten)]
    containers: super::containers::ContainerFlags,
    #[command(flatten)]
    hardening: super::hardening::HardeningFlags,
    #[command(flatten)]
    node: super::node::NodeFlags,
    #[command(flatten)]
    reclaim: ReclaimFlags,
    #[command(flatten)]
    runtime: super::runtime::RuntimeFlags,
    #[command(flatten, next_help_heading = "Registries")]
    registries: super::registries::Options,
}

#[derive(Debug, Args)]
pub struct PodFlags {
    /// Name servers of this node's pods with the DNS policy ClusterFirst [default: the tenth address of the Service
    /// range; none for `coracle kubelet`].
    #[arg(long, value_name = "IP,...", value_delimiter = ',')]
    cluster_dns: Vec<IpAddr>,
    /// Directory of static pod manifests [default: manifests in --data-dir; none for `coracle kubelet`].
    #[arg(long, value_name = "DIR")]
    pod_manifest_path: Option<PathBuf>,
    /// Sysctls that pods may set beyond the safe ones, such as net.core.somaxconn,kernel.msg*.
    #[arg(long, value_name = "PATTERN,...", value_delimiter = ',')]
    allowed_unsafe_sysctls: Vec<String>,
    /// Size at which a container's log is rotated [default: 10Mi].
    #[arg(long, value_name = "QUANTITY", value_parser = bytes)]
    container_log_max_size: Option<u64>,
    /// Number of log files per container [default: 5].
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u16).range(2..))]
    container_log_max_files: Option<u16>,
    /// Prefix of the container IDs in pod statuses, for monitoring agents that know only some runtimes [default: the
    /// runtime's name].
    #[arg(long, value_name = "NAME", value_parser = container_id_prefix)]
    container_id_prefix: Option<String>,
    /// Number of images that are pulled at a time [default: 5].
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u16).range(1..))]
    max_parallel_image_pulls: Option<u16>,
    /// Whether to pull one image at a time [default: false].
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    serialize_image_pulls: Option<bool>,
}

impl KubeletSettingsFlags {
    /// Turns the flags into the checked configuration of a node. The caller adds what only its command has.
    pub fn config(&self, data_dir: &DataDir) -> Result<NodeConfig> {
        let defaults = KubeletSettings::default();
        let mut kubelet = KubeletSettings {
            cluster_domain: self.cluster_domain.clone().unwrap_or(defaults.cluster_domain),
            resolv_conf: resolv_conf(&self.resolv_conf)?,
            pod_pids_max: pids_max(self.pod_max_pids)?,
            ..defaults
        };
        let requested_pods = self.node.apply(&mut kubelet)?;
        self.pods.apply(&mut kubelet)?;
        self.containers.apply(&mut kubelet)?;
        self.hardening.apply(&mut kubelet);
        self.reclaim.apply(&mut kubelet)?;

        let config = NodeConfig {
            kubelet,
            requested_pods,
            network: NetworkOptions::default(),
            runtime: self.runtime.options()?,
            registries: self.registries.resolve(data_dir.root(), |name| std::env::var(name).ok())?,
            shim: std::env::current_exe().context("find this binary")?,
        };
        config.check(None)?;
        Ok(config)
    }
}

impl PodFlags {
    fn apply(&self, settings: &mut KubeletSettings) -> Result<()> {
        settings.cluster_dns.clone_from(&self.cluster_dns);
        settings.static_pod_dir = self.pod_manifest_path.as_deref().map(crate::flags::values::absolute).transpose()?;
        for text in self.allowed_unsafe_sysctls.iter().map(|text| text.trim()).filter(|text| !text.is_empty()) {
            match SysctlPattern::parse(text) {
                Ok(pattern) => settings.unsafe_sysctls.push(pattern),
                Err(reason) => bail!("--allowed-unsafe-sysctls {text:?}: {reason}"),
            }
        }
        settings.container_log_bytes_max = self.container_log_max_size.unwrap_or(settings.container_log_bytes_max);
        settings.container_log_files_max =
            self.container_log_max_files.map_or(settings.container_log_files_max, usize::from);
        settings.container_id_prefix.clone_from(&self.container_id_prefix);
        let serial = self.serialize_image_pulls.unwrap_or(false).then_some(1);
        ensure!(
            serial.is_none() || self.max_parallel_image_pulls.is_none_or(|count| count == 1),
            "--serialize-image-pulls and a --max-parallel-image-pulls above 1 exclude each other"
        );
        settings.image_pulls_parallel_max =
            self.max_parallel_image_pulls.or(serial).map_or(settings.image_pulls_parallel_max, usize::from);
        Ok(())
    }
}

fn container_id_prefix(text: &str) -> Result<String> {
    let name = text.strip_suffix("://").unwrap_or(text);
    ensure!(
        coracle_api_meta::names::is_dns1123_label(name).is_empty(),
        "use a name such as containerd, cri-o or docker"
    );
    Ok(name.to_owned())
}

/// Validates `--cluster-domain` and removes a final dot.
pub fn cluster_domain(text: &str) -> Result<String, String> {
    let domain = text.strip_suffix('.').unwrap_or(text);
    match coracle_api_meta::names::is_dns1123_subdomain(domain).first() {
        Some(reason) => Err(reason.to_string()),
        None if domain.split('.').any(|label| label.len() > LABEL_BYTES_MAX) => {
            Err(format!("each part must be no more than {LABEL_BYTES_MAX} characters"))
        }
        None => Ok(domain.to_owned()),
    }
}

/// Source: RFC 1035, 2.3.4.
const LABEL_BYTES_MAX: usize = 63;

/// Source: `--pod-max-pids` of the kubelet.
fn pids_max(requested: i64) -> Result<Option<u64>> {
    match u64::try_from(requested) {
        Ok(0) => bail!("--pod-max-pids 0: must be positive, or -1"),
        Ok(max) => Ok(Some(max)),
        Err(_) if requested == -1 => Ok(None),
        Err(_) => bail!("--pod-max-pids {requested}: must be positive, or -1"),
    }
}

pub(super) fn bytes(text: &str) -> Result<u64, String> {
    let value = Quantity::parse(text).ok().and_then(|quantity| u64::try_from(quantity.value()).ok());
    value.ok_or_else(|| "not a quantity such as 100Mi".to_owned())
}
