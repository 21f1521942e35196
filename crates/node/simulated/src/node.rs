//! The Node object of a simulated node.

use std::collections::BTreeMap;

use coracle_api_meta::Quantity;
use coracle_json::{Value, json};
use coracle_plan_core::SIMULATED_NODE_LABEL;
use coracle_plan_core::time::seconds;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Node;

use crate::{Config, FIELD_MANAGER};

const CAPACITY_DEFAULT: [(&str, &str); 4] =
    [("cpu", "32"), ("memory", "256Gi"), ("ephemeral-storage", "1Ti"), ("pods", "110")];

pub(crate) fn name(index: u32) -> String {
    format!("sim-{:05}", index + 1)
}

fn labels(config: &Config, index: u32) -> BTreeMap<&str, String> {
    let mut labels = BTreeMap::from([("kubernetes.io/hostname", name(index)), ("kubernetes.io/os", "linux".into())]);
    if config.zones > 0 {
        labels.insert("topology.kubernetes.io/zone", format!("zone-{}", index % config.zones + 1));
    }
    labels.extend(config.labels.iter().map(|(key, value)| (key.as_str(), value.clone())));
    labels.insert(SIMULATED_NODE_LABEL, "true".into());
    labels
}

/// Returns the Node's metadata, for server-side apply.
pub(crate) fn object(config: &Config, index: u32) -> Value {
    json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": name(index), "labels": labels(config, index)}})
}

/// Returns whether applying [`object`] would change neither the Node's labels nor their owners.
pub(crate) fn is_applied(config: &Config, index: u32, node: &Node) -> bool {
    let ours =
        node.metadata.managed_fields.iter().flatten().find(|entry| {
            entry.manager.as_deref() == Some(FIELD_MANAGER) && entry.operation.as_deref() == Some("Apply")
        });
    let owned = ours.and_then(|entry| entry.fields_v1.as_ref()?.0["f:metadata"]["f:labels"].as_object());
    let (Some(owned), Some(actual)) = (owned, &node.metadata.labels) else { return false };
    let wanted = labels(config, index);
    owned.len() == wanted.len()
        && wanted.iter().all(|(key, value)| actual.get(*key) == Some(value) && owned.contains_key(&format!("f:{key}")))
}

fn capacity(config: &Config) -> BTreeMap<&str, &str> {
    let given = config.capacity.iter().map(|(name, quantity)| (name.as_str(), quantity.as_str()));
    CAPACITY_DEFAULT.into_iter().chain(given).collect()
}

pub(crate) fn status(config: &Config, now: Timestamp) -> Value {
    let condition = |kind: &str, status: &str, reason: &str| {
        json!({"type": kind, "status": status, "reason": reason, "message": "the node is simulated",
            "lastHeartbeatTime": seconds(now), "lastTransitionTime": seconds(now)})
    };
    json!({
        "capacity": capacity(config),
        "allocatable": capacity(config),
        "conditions": [
            condition("MemoryPressure", "False", "KubeletHasSufficientMemory"),
            condition("DiskPressure", "False", "KubeletHasNoDiskPressure"),
            condition("PIDPressure", "False", "KubeletHasSufficientPID"),
            condition("Ready", "True", "KubeletReady"),
        ],
        "nodeInfo": {"kubeletVersion": config.version.release(), "operatingSystem": "linux", "containerRuntimeVersion": "simulated://1"},
    })
}

/// Returns whether the Node has a resource that is not configured.
pub(crate) fn has_surplus(config: &Config, node: &Node) -> bool {
    let reported = node.status.as_ref().and_then(|status| status.capacity.as_ref());
    reported.is_some_and(|reported| reported.len() > capacity(config).len())
}

/// Returns the merge patch that makes the Node Ready, with exactly the configured capacity.
pub(crate) fn status_patch(config: &Config, node: &Node, now: Timestamp) -> Value {
    let mut status = status(config, now);
    let wanted = capacity(config);
    let reported = node.status.iter().flat_map(|status| status.capacity.iter().flat_map(BTreeMap::keys));
    for name in reported.filter(|name| !wanted.contains_key(name.as_str())) {
        status["capacity"][name.as_str()] = Value::Null;
        status["allocatable"][name.as_str()] = Value::Null;
    }
    json!({"status": status})
}

/// Returns whether the Node is Ready and has the configured capacity, and maybe more.
pub(crate) fn is_current(config: &Config, node: &Node) -> bool {
    let Some(status) = &node.status else { return false };
    let is_ready = coracle_api_types::node::is_ready(node);
    let has = |(name, wanted): (&str, &str)| {
        let reported = status.capacity.as_ref().and_then(|capacity| capacity.get(name));
        reported.is_some_and(|reported| Quantity::parse(&reported.0).ok() == Quantity::parse(wanted).ok())
    };
    let has_version = status.node_info.as_ref().is_some_and(|info| info.kubelet_version == config.version.release());
    is_ready && has_version && capacity(config).into_iter().all(has)
}

#[cfg(test)]
mod tests {
    use coracle_api_types::Object as _;

    use super::*;

    #[test]
    fn a_resource_that_is_no_longer_configured_is_removed() {
        let node = Node::from_value(&json!({"metadata": {}, "status": {"capacity": {"cpu": "1", "a.test/gpu": "2"}}}));
        let patch = status_patch(&Config::default(), &node.expect("a node"), Timestamp::UNIX_EPOCH);
        let allocatable = &patch["status"]["allocatable"];
        assert_eq!((allocatable.get("a.test/gpu"), allocatable["cpu"].as_str()), (Some(&Value::Null), Some("32")));
    }

    #[test]
    fn a_changed_capacity_is_reported() {
        let with_cpu = |cpu: &str| Config { capacity: [("cpu".into(), cpu.into())].into(), ..Config::default() };
        let node = Node::from_value(&json!({"metadata": {}, "status": status(&with_cpu("2"), Timestamp::UNIX_EPOCH)}));
        let node = node.expect("a node");
        assert_eq!(["2", "2000m", "3"].map(|cpu| is_current(&with_cpu(cpu), &node)), [true, true, false]);
        assert!(!is_current(&Config { version: coracle_api_meta::KubeVersion::OLDEST, ..with_cpu("2") }, &node));
    }
}
