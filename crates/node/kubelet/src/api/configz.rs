//! `/configz`: the settings in effect, as a KubeletConfiguration.

use std::collections::BTreeMap;

use coracle_api_meta::duration::format as duration;
use coracle_json::{Value, json};

use crate::{Amount, Config, CpuPolicy, PullVerification, Signal};

pub(super) fn describe(config: &Config) -> Value {
    let mut fields = fixed();
    for part in [&node(config), &pods(config), &reclaim(config), &config.outer_fields] {
        merge(&mut fields, part);
    }
    json!({"kubeletconfig": fields})
}

fn merge(fields: &mut Value, part: &Value) {
    for (name, value) in part.as_object().into_iter().flat_map(|part| part.iter()) {
        if value.is_object() && fields[name.as_str()].is_object() {
            merge(&mut fields[name.as_str()], value);
        } else {
            fields[name.as_str()] = value.clone();
        }
    }
}

/// The fields for which the kubelet rejects any other value.
fn fixed() -> Value {
    json!({
        "apiVersion": "kubelet.config.k8s.io/v1beta1",
        "kind": "KubeletConfiguration",
        "authentication": {"anonymous": {"enabled": false}, "webhook": {"enabled": true}},
        "authorization": {"mode": "Webhook"},
        "cgroupsPerQOS": true,
        "enableControllerAttachDetach": true,
        "enableDebuggingHandlers": true,
        "enableServer": true,
        "localStorageCapacityIsolation": true,
        "memoryManagerPolicy": "None",
        "readOnlyPort": 0,
        "registerNode": true,
        "topologyManagerPolicy": "none",
    })
}

fn node(config: &Config) -> Value {
    let is_systemd = config.cgroup_driver == Some(coracle_cri::CgroupDriver::Systemd);
    let has_tls12 = config.tls_provider.cipher_suites.iter().any(|suite| suite.tls13().is_none());
    let period = |(priority, period): (&i32, &std::time::Duration)| json!({"priority": priority, "shutdownGracePeriodSeconds": period.as_secs()});
    json!({
        "cgroupDriver": if is_systemd { "systemd" } else { "cgroupfs" },
        "clusterDNS": config.cluster_dns.iter().map(ToString::to_string).collect::<Vec<_>>(),
        "clusterDomain": config.cluster_domain,
        "cpuManagerPolicy": if config.cpu_policy == CpuPolicy::None { "none" } else { "static" },
        "enforceNodeAllocatable": [if config.enforce_node_allocatable { "pods" } else { "none" }],
        "enableSystemLogHandler": config.serves_host_logs,
        "failCgroupV1": config.host_demands.cgroup_v2,
        "failSwapOn": config.host_demands.no_swap,
        "protectKernelDefaults": config.host_demands.kernel_defaults,
        "tlsMinVersion": if has_tls12 { "VersionTLS12" } else { "VersionTLS13" },
        "maxPods": config.pods_max,
        "nodeLeaseDurationSeconds": config.lease_duration.as_secs(),
        "registerWithTaints": config.taints,
        "resolvConf": config.resolv_conf,
        "shutdownGracePeriodByPodPriority": config.shutdown_periods.iter().map(period).collect::<Vec<_>>(),
        "staticPodPath": config.static_pod_dir,
    })
}

fn pods(config: &Config) -> Value {
    let allowlist = match &config.pull_verification {
        PullVerification::ExceptListed(list) => list.as_slice(),
        _ => &[],
    };
    json!({
        "containerLogMaxFiles": config.container_log_files_max,
        "containerLogMaxSize": config.container_log_bytes_max.to_string(),
        "cpuCFSQuota": config.has_cpu_quota,
        "cpuCFSQuotaPeriod": duration(config.cpu_quota_period),
        "crashLoopBackOff": {"maxContainerRestartPeriod": duration(config.restart_delay_max)},
        "imagePullCredentialsVerificationPolicy": config.pull_verification.name(),
        "maxParallelImagePulls": config.image_pulls_parallel_max,
        "memorySwap": {"swapBehavior": if config.allows_swap { "LimitedSwap" } else { "NoSwap" }},
        "podLogsDir": config.logs.pods,
        "podPidsLimit": config.pod_pids_max.map_or(-1, u64::cast_signed),
        "preloadedImagesVerificationAllowlist": allowlist,
        "seccompDefault": config.seccomp_default,
        "serializeImagePulls": config.image_pulls_parallel_max == 1,
        "singleProcessOOMKill": config.single_process_oom_kill,
    })
}

fn reclaim(config: &Config) -> Value {
    let eviction = &config.eviction;
    let amounts = |all: &BTreeMap<Signal, Amount>| -> BTreeMap<String, String> {
        all.iter().map(|(signal, amount)| (signal.to_string(), amount.to_string())).collect()
    };
    let grace: BTreeMap<String, String> =
        eviction.soft_grace.iter().map(|(signal, grace)| (signal.to_string(), duration(*grace))).collect();

    json!({
        "evictionHard": amounts(&eviction.hard),
        "evictionMaxPodGracePeriod": eviction.pod_grace_seconds_max,
        "evictionMinimumReclaim": amounts(&eviction.minimum_reclaim),
        "evictionPressureTransitionPeriod": duration(eviction.pressure_transition),
        "evictionSoft": amounts(&eviction.soft),
        "evictionSoftGracePeriod": grace,
        "imageGCHighThresholdPercent": config.image_gc.high_percent,
        "imageGCLowThresholdPercent": config.image_gc.low_percent,
        "imageMaximumGCAge": duration(config.image_gc.age_max),
        "imageMinimumGCAge": duration(config.image_gc.age_min),
    })
}
