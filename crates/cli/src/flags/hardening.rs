//! The kubelet's settings that protect the host or the kubelet's API.

use anyhow::{Context as _, Result};
use clap::Args;
use coracle_apiserver::CipherSuites;
use coracle_kubelet::{Config as KubeletSettings, HostDemands};

use crate::settings::{Declare as _, InBackup};

/// `up`, `init` and `join` also take the values of these flags as the next argument.
const SPACED: [&str; 2] = ["--fail-swap-on", "--fail-cgroupv1"];

#[derive(Debug, Args)]
pub struct HardeningFlags {
    /// Whether to refuse to start on a host with swap [default: false].
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    fail_swap_on: Option<bool>,
    /// Whether to refuse to start on cgroup v1 [default: false].
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    fail_cgroupv1: Option<bool>,
    /// Whether to refuse to start unless six sysctls, such as vm.overcommit_memory, have upstream's values. The kubelet never
    /// changes them [default: false].
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    protect_kernel_defaults: Option<bool>,
    /// Whether the kubelet's API serves the host's /var/log at /logs [default: true].
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    #[arg(in_backup = InBackup::Restored)]
    enable_system_log_handler: Option<bool>,
    /// Lowers --max-pods to this many for each CPU [default: 0, no limit].
    #[arg(long, value_name = "COUNT")]
    pods_per_core: Option<u32>,
}

impl HardeningFlags {
    pub fn apply(&self, settings: &mut KubeletSettings) {
        settings.host_demands = HostDemands {
            no_swap: self.fail_swap_on == Some(true),
            cgroup_v2: self.fail_cgroupv1 == Some(true),
            kernel_defaults: self.protect_kernel_defaults == Some(true),
        };
        settings.serves_host_logs = self.enable_system_log_handler != Some(false);

        if let Some(count) = self.pods_per_core.filter(|count| *count > 0) {
            let cpus = u32::try_from(coracle_host::info::machine().cpus).unwrap_or(u32::MAX);
            settings.pods_max = settings.pods_max.min(count.saturating_mul(cpus));
        }
    }
}

/// Rewrites `--fail-swap-on false` to `--fail-swap-on=false`.
pub fn join_values(arguments: &mut Vec<String>) {
    arguments.dedup_by(|next, flag| {
        let is_value = SPACED.contains(&flag.as_str()) && next.parse::<bool>().is_ok();
        if is_value {
            *flag = format!("{flag}={next}");
        }
        is_value
    });
}

/// Restricts the TLS of the kubelet's API.
pub fn restrict_tls(
    settings: &mut KubeletSettings,
    version_min: Option<&str>,
    suites: &[String],
    groups: &[u16],
) -> Result<()> {
    // A lower minimum is met too, although those versions are never served.
    let version_min = version_min.filter(|version| !matches!(*version, "VersionTLS10" | "VersionTLS11"));
    let allowed = CipherSuites::new(version_min.unwrap_or_default(), suites).and_then(|it| it.with_groups(groups));
    settings.tls_provider = allowed.context("the kubelet's TLS settings")?.exclusive_provider();
    Ok(())
}
