//! The settings of `HostConfig` that old clients put at the top level of a create request.
//! Source: Docker 26, `ContainerConfigWrapper`.

use bollard_stubs::models::HostConfig;
use coracle_json::Value;

use crate::error::Result;
use crate::http::decode;

/// Returns the request's `HostConfig`, given the one that it has under that key.
pub(super) fn host_config(request: &Value, inner: Option<HostConfig>) -> Result<HostConfig> {
    let mut outer: HostConfig = decode(request)?;
    let cpuset = request.as_object().into_iter().flatten().find(|(key, _)| key.eq_ignore_ascii_case("Cpuset"));
    fill(&mut outer.cpuset_cpus, cpuset.and_then(|(_, value)| value.as_str()).map(str::to_owned));

    let Some(mut host) = inner else { return Ok(outer) };
    fill(&mut host.memory, outer.memory);
    fill(&mut host.memory_swap, outer.memory_swap);
    fill(&mut host.cpu_shares, outer.cpu_shares);
    fill(&mut host.cpuset_cpus, outer.cpuset_cpus);
    fill(&mut host.volume_driver, outer.volume_driver);
    Ok(host)
}

/// Go does not tell an absent value from zero.
fn fill<T: Default + PartialEq>(value: &mut Option<T>, fallback: Option<T>) {
    if fallback.is_some() && value.as_ref().is_none_or(|value| *value == T::default()) {
        *value = fallback;
    }
}

#[cfg(test)]
mod tests {
    use coracle_json::json;

    use super::*;

    #[test]
    fn limits_at_the_top_level_apply_unless_host_config_has_its_own() {
        let request = json!({"Image": "a", "memory": 64, "CpuShares": 2, "Cpuset": "0", "ReadonlyRootfs": true});
        let inner = HostConfig { memory: Some(0), cpu_shares: Some(9), ..HostConfig::default() };
        let host = host_config(&request, Some(inner)).expect("valid");
        assert_eq!((host.memory, host.cpu_shares, host.cpuset_cpus.as_deref()), (Some(64), Some(9), Some("0")));
        assert_eq!(host_config(&request, None).expect("valid").readonly_rootfs, Some(true));
    }
}
