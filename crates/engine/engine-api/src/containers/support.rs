//! The settings that the engine does not have. One that protects something, or that a container cannot work without, is
//! refused. The others are discarded with a warning.

use bollard_stubs::models::{HostConfig, HostConfigIsolationEnum};
use coracle_engine::Engine;
use coracle_json::Value;

use crate::error::{Error, Result, reject_settings};

/// Returns the warnings, and removes what this host cannot apply.
pub(super) fn discard(engine: &Engine, request: &Value, host: &mut HostConfig) -> Result<Vec<String>> {
    let mut discarded = check_supported(host)?;
    discarded.extend(kernel_memory_limits(request));
    if host.blkio_weight.is_some_and(|weight| weight > 0) && !engine.has_io_weights()? {
        host.blkio_weight = None;
        discarded.push("BlkioWeight on this host");
    }
    Ok(discarded.into_iter().map(|name| format!("Coracle does not set {name}. It is discarded.")).collect())
}

/// Returns the names of the settings that are discarded on any host.
pub(super) fn check_supported(host: &HostConfig) -> Result<Vec<&'static str>> {
    let is_none_of = |text: &Option<String>, known: &[&str]| !known.contains(&text.as_deref().unwrap_or_default());
    let is_any_set = |numbers: &[Option<i64>]| numbers.iter().flatten().any(|number| *number != 0);
    reject_settings(&[
        ("Cgroup", is_none_of(&host.cgroup, &[""])),
        ("StorageOpt", host.storage_opt.as_ref().is_some_and(|options| !options.is_empty())),
        ("this VolumeDriver", is_none_of(&host.volume_driver, &["", "local"])),
        ("this Runtime", !coracle_engine::is_known_runtime(host.runtime.as_deref().unwrap_or_default())),
        ("this UsernsMode", is_none_of(&host.userns_mode, &["", "host", "auto", "private"])),
        (
            "this Isolation",
            matches!(host.isolation, Some(HostConfigIsolationEnum::PROCESS | HostConfigIsolationEnum::HYPERV)),
        ),
        ("a limit on IO for Windows", is_any_set(&[host.io_maximum_iops, host.io_maximum_bandwidth])),
    ])?;
    if host.annotations.as_ref().is_some_and(|annotations| annotations.contains_key("")) {
        return Err(Error::invalid("invalid Annotations: the empty string is not permitted as an annotation key"));
    }

    let discarded = [
        ("MemorySwappiness", host.memory_swappiness.is_some_and(|value| value >= 0)),
        ("OomKillDisable", host.oom_kill_disable == Some(true)),
        ("BlkioWeightDevice", host.blkio_weight_device.as_ref().is_some_and(|list| !list.is_empty())),
        ("a real-time budget", is_any_set(&[host.cpu_realtime_period, host.cpu_realtime_runtime])),
        ("a CPU limit for Windows", is_any_set(&[host.cpu_count, host.cpu_percent])),
    ];
    Ok(discarded.into_iter().filter_map(|(name, is_set)| is_set.then_some(name)).collect())
}

/// Docker has removed these from its API, so [`HostConfig`] lacks them.
fn kernel_memory_limits(request: &Value) -> Vec<&'static str> {
    let is_set = |name: &&str| {
        let mut places = fields(request, "HostConfig").chain([request]);
        places.any(|place| fields(place, name).any(|limit| limit.as_i64().is_some_and(|bytes| bytes > 0)))
    };
    ["KernelMemory", "KernelMemoryTCP"].into_iter().filter(is_set).collect()
}

/// Returns the values of a key in any letter case.
fn fields<'a>(object: &'a Value, name: &'a str) -> impl Iterator<Item = &'a Value> {
    let all = object.as_object().into_iter().flatten();
    all.filter(move |(key, _)| key.eq_ignore_ascii_case(name)).map(|(_, value)| value)
}

#[cfg(test)]
mod tests {
    use coracle_json::json;

    use super::*;

    #[test]
    fn a_limit_on_kernel_memory_is_named() {
        let create = json!({"HostConfig": {"kernelMemory": 8, "KernelMemoryTCP": 0}});
        assert_eq!(kernel_memory_limits(&create), ["KernelMemory"]);
        assert_eq!(kernel_memory_limits(&json!({"KernelMemory": -1, "KernelMemoryTCP": 8})), ["KernelMemoryTCP"]);
    }
}
