//! Flags of the CPU manager and of graceful node shutdown.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use clap::Args;
use coracle_kubelet::{CpuPolicy, CpuSet, Reserved, StaticPolicy};

/// Source: `SystemCriticalPriority`.
const CRITICAL_PRIORITY: i32 = 2_000_000_000;

#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "Node")]
pub struct NodePolicyFlags {
    /// With static, containers of Guaranteed pods that request whole CPUs get them exclusively. It needs reserved CPU
    /// [default: none].
    #[arg(long, value_name = "POLICY", value_parser = ["none", "static"])]
    cpu_manager_policy: Option<String>,
    /// Options of the static policy: full-pcpus-only=true, strict-cpu-reservation=true.
    #[arg(long, value_name = "OPTION=BOOL,...", value_delimiter = ',')]
    cpu_manager_policy_options: Vec<String>,
    /// CPUs reserved for the host, such as 0-1. Replaces cpu in --kube-reserved and --system-reserved.
    #[arg(long, value_name = "LIST")]
    reserved_cpus: Option<CpuSet>,
    /// Time for terminating all pods when the host shuts down; the pods then end and are not restarted [default: 0s,
    /// containers are only stopped].
    #[arg(long, value_name = "DURATION", value_parser = crate::flags::api::duration)]
    shutdown_grace_period: Option<Duration>,
    /// The part of --shutdown-grace-period that is for critical pods, which are terminated last [default: 0s].
    #[arg(long, value_name = "DURATION", value_parser = crate::flags::api::duration)]
    shutdown_grace_period_critical_pods: Option<Duration>,
    /// Instead of those two: seconds for the pods from each priority up, such as 0=60,100000=10.
    #[arg(long, value_name = "PRIORITY=SECONDS,...", value_delimiter = ',', allow_hyphen_values = true)]
    shutdown_grace_period_by_pod_priority: Vec<String>,
}

impl NodePolicyFlags {
    /// Returns the policy, and applies `--reserved-cpus` to `reserved`.
    pub fn cpu_policy(&self, reserved: &mut Reserved) -> Result<CpuPolicy> {
        let reserved_cpus = self.reserved_cpus.clone().filter(|cpus| !cpus.0.is_empty());
        if let Some(cpus) = &reserved_cpus {
            reserved.cpu_millis = cpus.0.len() as u64 * 1000;
        }
        let options =
            crate::flags::node::pairs(&self.cpu_manager_policy_options).context("--cpu-manager-policy-options")?;
        if self.cpu_manager_policy.as_deref() != Some("static") {
            ensure!(options.is_empty(), "--cpu-manager-policy-options needs --cpu-manager-policy=static");
            return Ok(CpuPolicy::None);
        }
        ensure!(
            reserved.cpu_millis > 0,
            "--cpu-manager-policy=static needs --reserved-cpus, or cpu in --kube-reserved or --system-reserved"
        );
        let mut policy =
            StaticPolicy { reserved_cpus, reserved_millis: reserved.cpu_millis, ..StaticPolicy::default() };
        for (name, value) in options {
            let option = match name.as_str() {
                "full-pcpus-only" => &mut policy.full_cores,
                "strict-cpu-reservation" => &mut policy.strict_reservation,
                _ => bail!(
                    "--cpu-manager-policy-options: {name} is not supported, only full-pcpus-only and strict-cpu-reservation"
                ),
            };
            *option = value
                .parse()
                .ok()
                .with_context(|| format!("--cpu-manager-policy-options: {name} must be true or false"))?;
        }
        Ok(CpuPolicy::Static(policy))
    }

    /// Returns the grace periods by the lowest priority that they apply to.
    pub fn shutdown_periods(&self) -> Result<BTreeMap<i32, Duration>> {
        let total = self.shutdown_grace_period.unwrap_or_default();
        let critical = self.shutdown_grace_period_critical_pods.unwrap_or_default();
        let regular = total.checked_sub(critical);
        let regular =
            regular.context("--shutdown-grace-period-critical-pods must not exceed --shutdown-grace-period")?;
        let items = self.shutdown_grace_period_by_pod_priority.iter().filter(|item| !item.is_empty());
        let parsed = items.map(|item| {
            period(item)
                .with_context(|| format!("--shutdown-grace-period-by-pod-priority {item:?}: expected PRIORITY=SECONDS"))
        });
        let by_priority: BTreeMap<i32, Duration> = parsed.collect::<Result<_>>()?;
        if total.is_zero() {
            return Ok(by_priority);
        }
        ensure!(
            by_priority.is_empty(),
            "--shutdown-grace-period and --shutdown-grace-period-by-pod-priority exclude each other"
        );
        Ok([(0, regular), (CRITICAL_PRIORITY, critical)].into())
    }
}

fn period(item: &str) -> Option<(i32, Duration)> {
    let (priority, seconds) = item.split_once('=')?;
    Some((priority.parse().ok()?, Duration::from_secs(seconds.parse::<u32>().ok()?.into())))
}
