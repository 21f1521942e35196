//! The table of checks and their shared helpers. Source: `k8s.io/pod-security-admission/policy`.

use coracle_api_meta::Value;
use coracle_api_meta::object::ObjectExt;

use super::super::list;
use super::{Level, LevelVersion, baseline, restricted};

/// A failed check, for example with reason `host namespaces` and detail `hostPID=true`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Violation {
    pub(super) reason: String,
    pub(super) detail: String,
}

impl Violation {
    pub(super) fn new(reason: impl Into<String>, detail: impl Into<String>) -> Self {
        Self { reason: reason.into(), detail: detail.into() }
    }
}

/// One check. `run` receives the minor version of the policy.
pub(super) struct Check {
    level: Level,
    /// The first minor version that has the check.
    since: u32,
    /// The minor version from which a restricted check overrides this one at the restricted level.
    overridden_since: Option<u32>,
    run: fn(pod: &Value, minor: u32) -> Option<Violation>,
}

const fn baseline_check(since: u32, run: fn(&Value, u32) -> Option<Violation>) -> Check {
    Check { level: Level::Baseline, since, overridden_since: None, run }
}

const fn overridable_check(by: u32, run: fn(&Value, u32) -> Option<Violation>) -> Check {
    Check { level: Level::Baseline, since: 0, overridden_since: Some(by), run }
}

const fn restricted_check(since: u32, run: fn(&Value, u32) -> Option<Violation>) -> Check {
    Check { level: Level::Restricted, since, overridden_since: None, run }
}

/// Baseline checks, then restricted ones, each sorted by upstream's name.
const CHECKS: [Check; 19] = [
    baseline_check(0, baseline::app_armor_profile),
    overridable_check(22, baseline::capabilities),
    baseline_check(0, baseline::host_namespaces),
    overridable_check(0, baseline::host_path_volumes),
    baseline_check(0, baseline::host_ports),
    baseline_check(34, baseline::host_probes_and_lifecycle),
    baseline_check(0, baseline::privileged),
    overridable_check(35, baseline::proc_mount),
    baseline_check(0, baseline::se_linux_options),
    overridable_check(19, baseline::seccomp_profile),
    baseline_check(0, baseline::sysctls),
    baseline_check(0, baseline::windows_host_process),
    restricted_check(8, restricted::allow_privilege_escalation),
    restricted_check(22, restricted::capabilities),
    restricted_check(35, restricted::proc_mount),
    restricted_check(0, restricted::volumes),
    restricted_check(0, restricted::run_as_non_root),
    restricted_check(23, restricted::run_as_user),
    restricted_check(19, restricted::seccomp_profile),
];

/// Returns the violations of a level, or none if the pod is allowed. `pod` may be a pod template.
pub(super) fn evaluate(target: LevelVersion, cluster: coracle_api_meta::KubeVersion, pod: &Value) -> Vec<Violation> {
    if target.level == Level::Privileged {
        return Vec::new();
    }
    let minor = target.version.minor().min(cluster.minor());
    let applies = |check: &&Check| {
        let restricted = target.level == Level::Restricted;
        check.level <= target.level
            && check.since <= minor
            && !(restricted && check.overridden_since.is_some_and(|by| by <= minor))
    };
    CHECKS.iter().filter(applies).filter_map(|check| (check.run)(pod, minor)).collect()
}

/// Returns all containers, in upstream's order.
pub(super) fn containers(pod: &Value) -> impl Iterator<Item = &Value> {
    let kinds = ["initContainers", "containers", "ephemeralContainers"];
    kinds.into_iter().flat_map(|kind| list(pod, &["spec", kind]))
}

/// Returns the names of the containers that satisfy `predicate`.
pub(super) fn names_where(pod: &Value, mut predicate: impl FnMut(&Value) -> bool) -> Vec<String> {
    let found = containers(pod).filter(|container| predicate(container));
    found.map(|container| container.str_at(&["name"]).to_owned()).collect()
}

pub(super) fn plural<'a>(singular: &'a str, many: &'a str, count: usize) -> &'a str {
    if count == 1 { singular } else { many }
}

/// Formats items as `"a", "b"`.
pub(super) fn quoted<T: AsRef<str>>(items: impl IntoIterator<Item = T>) -> String {
    items.into_iter().map(|item| format!("\"{}\"", item.as_ref())).collect::<Vec<_>>().join(", ")
}

/// Formats names as `container "a"` or `containers "a", "b"`.
pub(super) fn describe_containers(names: &[String]) -> String {
    format!("{} {}", plural("container", "containers", names.len()), quoted(names))
}

/// Describes where a field is set, such as `pod and container "a"`.
pub(super) fn describe_locations(pod: bool, names: &[String]) -> String {
    match (pod, names.is_empty()) {
        (true, true) => "pod".to_owned(),
        (true, false) => format!("pod and {}", describe_containers(names)),
        (false, _) => describe_containers(names),
    }
}

pub(super) fn is_windows(pod: &Value) -> bool {
    pod.str_at(&["spec", "os", "name"]) == "windows"
}

/// Returns true if the pod has its own user namespace, where root has no privileges on the host.
pub(super) fn has_user_namespace(pod: &Value) -> bool {
    pod.at(&["spec", "hostUsers"]) == Some(&Value::Bool(false))
}

pub(super) fn is_true(value: &Value, path: &[&str]) -> bool {
    value.at(path) == Some(&Value::Bool(true))
}
