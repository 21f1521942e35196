//! Flags of eviction, and of the garbage collection of images and containers.

use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use clap::Args;
use coracle_kubelet::{Config as KubeletSettings, EvictionPolicy};

use super::api::duration;

#[derive(Debug, Args)]
#[command(next_help_heading = "Eviction and garbage collection")]
pub struct ReclaimFlags {
    /// Thresholds below which pods are evicted at once, such as memory.available<100Mi,nodefs.available<10%. Other
    /// signals, except those of imagefs, keep their defaults. 0% turns one off, and "" all.
    #[arg(long, value_name = "SIGNAL<VALUE,...", value_delimiter = ',')]
    eviction_hard: Vec<String>,
    /// Whether all (true) or none (false) of the signals that --eviction-hard does not name keep their defaults.
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    merge_default_eviction_settings: Option<bool>,
    /// Thresholds below which pods are evicted after --eviction-soft-grace-period.
    #[arg(long, value_name = "SIGNAL<VALUE,...", value_delimiter = ',')]
    eviction_soft: Vec<String>,
    /// How long each soft threshold must be crossed, such as memory.available=1m30s.
    #[arg(long, value_name = "SIGNAL=DURATION,...", value_delimiter = ',')]
    eviction_soft_grace_period: Vec<String>,
    /// Longest termination grace period of a pod that a soft threshold evicts; negative for the pod's own [default: 0].
    #[arg(long, value_name = "SECONDS", allow_negative_numbers = true)]
    eviction_max_pod_grace_period: Option<i32>,
    /// How much beyond a threshold is freed, such as nodefs.available=1Gi.
    #[arg(long, value_name = "SIGNAL=VALUE,...", value_delimiter = ',')]
    eviction_minimum_reclaim: Vec<String>,
    /// How long a pressure condition stays set after the pressure ends [default: 5m].
    #[arg(long, value_name = "DURATION", value_parser = duration)]
    eviction_pressure_transition_period: Option<Duration>,
    /// With `pods`, all pods together are held to the node's allocatable resources; `none` for no limit [default: pods].
    #[arg(long, value_name = "LEVEL,...", value_delimiter = ',')]
    enforce_node_allocatable: Vec<String>,
    /// Disk usage at which unused images are removed [default: 85, unless much is free on a large disk].
    #[arg(long, value_name = "PERCENT", value_parser = clap::value_parser!(u64).range(..=100))]
    image_gc_high_threshold: Option<u64>,
    /// Disk usage down to which they are removed [default: 80].
    #[arg(long, value_name = "PERCENT", value_parser = clap::value_parser!(u64).range(..=100))]
    image_gc_low_threshold: Option<u64>,
    /// Age below which an image is not removed [default: 2m].
    #[arg(long, value_name = "DURATION", value_parser = duration)]
    minimum_image_ttl_duration: Option<Duration>,
    /// Time without use after which an image is removed, whatever the disk usage [default: never].
    #[arg(long, value_name = "DURATION", value_parser = duration)]
    image_maximum_gc_age: Option<Duration>,
    /// Number of exited instances that are kept of each container; negative for no limit [default: 1].
    #[arg(long, value_name = "COUNT", allow_negative_numbers = true)]
    maximum_dead_containers_per_container: Option<i32>,
    /// Number of exited containers that are kept on the node [default: -1, no limit].
    #[arg(long, value_name = "COUNT", allow_negative_numbers = true)]
    maximum_dead_containers: Option<i32>,
    /// Age below which an exited container is not removed [default: 0s].
    #[arg(long, value_name = "DURATION", value_parser = duration)]
    minimum_container_ttl_duration: Option<Duration>,
}

impl ReclaimFlags {
    /// Overrides the defaults in `settings` with the flags that were given.
    pub fn apply(&self, settings: &mut KubeletSettings) -> Result<()> {
        self.apply_eviction(&mut settings.eviction)?;
        if !self.enforce_node_allocatable.is_empty() {
            settings.enforce_node_allocatable = enforces_pods(&self.enforce_node_allocatable)?;
        }

        let images = &mut settings.image_gc;
        if let Some(percent) = self.image_gc_high_threshold {
            (images.high_percent, images.available_bytes_max) = (percent, u64::MAX);
        }
        images.low_percent = self.image_gc_low_threshold.unwrap_or(images.low_percent);
        images.age_min = self.minimum_image_ttl_duration.unwrap_or(images.age_min);
        images.age_max = self.image_maximum_gc_age.unwrap_or(images.age_max);

        let containers = &mut settings.container_gc;
        let limit = |count: i32| usize::try_from(count).ok();
        containers.per_container_max =
            self.maximum_dead_containers_per_container.map_or(containers.per_container_max, limit);
        containers.total_max = self.maximum_dead_containers.map_or(containers.total_max, limit);
        containers.age_min = self.minimum_container_ttl_duration.unwrap_or(containers.age_min);
        Ok(())
    }

    fn apply_eviction(&self, policy: &mut EvictionPolicy) -> Result<()> {
        let thresholds = |items: &[String]| EvictionPolicy::parse_thresholds(&items.join(","));
        if !self.eviction_hard.is_empty() {
            let given = thresholds(&self.eviction_hard).context("--eviction-hard")?;
            let is_none = self.eviction_hard.iter().all(String::is_empty);
            let merge = self.merge_default_eviction_settings;
            // Images are usually on the disk of nodefs, where their default would override a lower threshold.
            policy.hard.retain(|signal, _| merge.unwrap_or(!is_none && !signal.name().starts_with("imagefs.")));
            policy.hard.extend(given);
        }
        policy.soft = thresholds(&self.eviction_soft).context("--eviction-soft")?;
        policy.soft_grace = EvictionPolicy::parse_grace_periods(&self.eviction_soft_grace_period.join(","))
            .context("--eviction-soft-grace-period")?;
        let reclaims = EvictionPolicy::parse_reclaims(&self.eviction_minimum_reclaim.join(","));
        policy.minimum_reclaim.extend(reclaims.context("--eviction-minimum-reclaim")?);
        policy.pod_grace_seconds_max =
            self.eviction_max_pod_grace_period.map_or(policy.pod_grace_seconds_max, i64::from);
        policy.pressure_transition = self.eviction_pressure_transition_period.unwrap_or(policy.pressure_transition);
        Ok(())
    }
}

fn enforces_pods(levels: &[String]) -> Result<bool> {
    let is_reservation =
        |level: &&str| matches!(level.trim_end_matches("-compressible"), "kube-reserved" | "system-reserved");
    let (ignored, levels): (Vec<_>, Vec<_>) = levels.iter().map(String::as_str).partition(is_reservation);
    if !ignored.is_empty() {
        coracle_tasks::warn_limited!(
            levels = ignored.join(","),
            "--enforce-node-allocatable limits only pods: the reservations are kept from pods, but do not limit the host's services"
        );
    }

    match levels.join(",").as_str() {
        "pods" => Ok(true),
        "" | "none" => Ok(false),
        other => bail!("--enforce-node-allocatable {other:?} is not supported: use pods or none"),
    }
}
