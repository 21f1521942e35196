//! The kubelet's settings for how containers are limited, confined and restarted.

use std::time::Duration;

use anyhow::{Result, ensure};
use clap::{Args, ValueEnum};
use coracle_kubelet::{Config as KubeletSettings, PullVerification, without_version};

use super::api::duration;
use crate::settings::{Change, Declare as _, InBackup};

#[derive(Debug, Args)]
pub struct ContainerFlags {
    /// Whether containers without a seccomp profile get RuntimeDefault [default: false].
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    #[arg(weakened_by(Change::Leaves("true"), "containers get a seccomp profile only if they ask"))]
    seccomp_default: Option<bool>,
    /// Whether CPU limits are enforced [default: true].
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    cpu_cfs_quota: Option<bool>,
    /// Period in which CPU limits are enforced, from 1ms to 1s [default: 100ms].
    #[arg(long, value_name = "DURATION", value_parser = duration)]
    cpu_cfs_quota_period: Option<Duration>,
    /// Whether an OOM kill takes one process instead of its whole container, as it always does on cgroup v1 [default: false].
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    single_process_oom_kill: Option<bool>,
    /// Whether Burstable containers may use a share of the host's swap, on cgroup v2 [default: NoSwap].
    #[arg(long, value_name = "BEHAVIOR")]
    swap_behavior: Option<SwapBehavior>,
    /// Longest delay before a container that keeps exiting is restarted, from 1s to 5m [default: 5m].
    #[arg(long, value_name = "DURATION", value_parser = duration)]
    max_container_restart_period: Option<Duration>,
    /// Which images on the node a pod must have credentials for [default: NeverVerifyPreloadedImages].
    #[arg(long, value_name = "POLICY")]
    #[arg(weakened_by(Change::Leaves("AlwaysVerify"), "pods need credentials for fewer images"))]
    image_pull_credentials_verification_policy: Option<Verification>,
    /// Repositories that are open to all pods under NeverVerifyAllowlistedImages, such as images.example/team/*.
    #[arg(long, value_name = "PATTERN,...", value_delimiter = ',', value_parser = repository_pattern)]
    #[arg(in_backup = InBackup::Restored)]
    preloaded_images_verification_allowlist: Vec<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
#[value(rename_all = "verbatim")]
enum SwapBehavior {
    NoSwap,
    LimitedSwap,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
#[value(rename_all = "verbatim")]
enum Verification {
    NeverVerify,
    NeverVerifyPreloadedImages,
    NeverVerifyAllowlistedImages,
    AlwaysVerify,
}

impl ContainerFlags {
    pub fn apply(&self, settings: &mut KubeletSettings) -> Result<()> {
        settings.seccomp_default = self.seccomp_default == Some(true);
        settings.has_cpu_quota = self.cpu_cfs_quota != Some(false);
        settings.single_process_oom_kill = self.single_process_oom_kill == Some(true);
        settings.allows_swap = self.swap_behavior == Some(SwapBehavior::LimitedSwap);

        let period = self.cpu_cfs_quota_period.unwrap_or(settings.cpu_quota_period);
        let periods = Duration::from_millis(1)..=Duration::from_secs(1);
        ensure!(periods.contains(&period), "--cpu-cfs-quota-period must be between 1ms and 1s");
        settings.cpu_quota_period = period;

        let delay = self.max_container_restart_period.unwrap_or(settings.restart_delay_max);
        let delays = Duration::from_secs(1)..=Duration::from_secs(300);
        ensure!(delays.contains(&delay), "--max-container-restart-period must be between 1s and 5m");
        settings.restart_delay_max = delay;

        settings.pull_verification = self.pull_verification()?;
        Ok(())
    }

    fn pull_verification(&self) -> Result<PullVerification> {
        let policy = self.image_pull_credentials_verification_policy;
        let list = &self.preloaded_images_verification_allowlist;
        ensure!(
            list.is_empty() || policy == Some(Verification::NeverVerifyAllowlistedImages),
            "--preloaded-images-verification-allowlist needs the policy NeverVerifyAllowlistedImages"
        );

        Ok(match policy {
            Some(Verification::NeverVerify) => PullVerification::Never,
            Some(Verification::NeverVerifyPreloadedImages) | None => PullVerification::ExceptPreloaded,
            Some(Verification::NeverVerifyAllowlistedImages) => PullVerification::ExceptListed(list.clone()),
            Some(Verification::AlwaysVerify) => PullVerification::Always,
        })
    }
}

fn repository_pattern(text: &str) -> Result<String, &'static str> {
    let path = text.strip_suffix("/*");
    let name = path.unwrap_or(text);
    if name.is_empty() || name.contains(|c: char| c == '*' || c.is_whitespace()) {
        return Err("expected a repository, or a path that ends with /*");
    }
    if path.is_none() && without_version(name) != name {
        return Err("a tag or digest is not allowed");
    }
    Ok(text.to_owned())
}
