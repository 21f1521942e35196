//! Unresponsive nodes, condition-based taints and taint-based eviction.
//! Source: `pkg/controller/{nodelifecycle,tainteviction}`.

use std::sync::Arc;
use std::time::Duration;

use coracle_api_types::Object;
use coracle_json::json;
use coracle_plan_core::node::{self, tolerates_one};
use coracle_plan_core::time::{from_seconds, left, seconds};
use coracle_plan_core::{Action, EventKind, Plan, pod};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Node, NodeCondition, Pod, Taint};

use crate::disruption::is_target;

/// The reason of the condition `DisruptionTarget`.
const EVICTION_REASON: &str = "DeletionByTaintManager";
const NOT_READY: &str = "node.kubernetes.io/not-ready";
const UNREACHABLE: &str = "node.kubernetes.io/unreachable";
/// Node conditions, each with its unhealthy status and the resulting taint.
const CONDITIONS: [(&str, &str, &str); 4] = [
    ("MemoryPressure", "True", "node.kubernetes.io/memory-pressure"),
    ("DiskPressure", "True", "node.kubernetes.io/disk-pressure"),
    ("NetworkUnavailable", "True", "node.kubernetes.io/network-unavailable"),
    ("PIDPressure", "True", "node.kubernetes.io/pid-pressure"),
];
const UNSCHEDULABLE: &str = "node.kubernetes.io/unschedulable";
/// The conditions that become `Unknown` when the kubelet stops responding.
const KUBELET_CONDITIONS: [&str; 4] = ["Ready", "MemoryPressure", "DiskPressure", "PIDPressure"];

/// Region and zone. The deprecated label of each takes precedence. Source: `GetZoneKey`.
const ZONE_LABELS: [[&str; 2]; 2] = [
    ["failure-domain.beta.kubernetes.io/region", "topology.kubernetes.io/region"],
    ["failure-domain.beta.kubernetes.io/zone", "topology.kubernetes.io/zone"],
];
const EXCLUDE_DISRUPTION: &str = "node.kubernetes.io/exclude-disruption";

/// When a node has failed, and how fast failed nodes lose their pods.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Settings {
    /// A node without a heartbeat for this long is marked `Unknown`.
    pub grace_period: Duration,
    /// The grace period of a node that has never posted its status.
    pub startup_grace_period: Duration,
    /// Nodes of one zone per second.
    pub eviction_rate: f64,
    /// The rate in a large zone that is unhealthy.
    pub secondary_eviction_rate: f64,
    /// In an unhealthy zone up to this size, evictions stop.
    pub small_zone_nodes_max: usize,
    /// A zone is unhealthy if this fraction of its nodes has failed, and at least three.
    pub unhealthy_zone_threshold: f64,
}

/// Source: `kube-controller-manager --help`.
impl Default for Settings {
    fn default() -> Self {
        Self {
            grace_period: Duration::from_secs(50),
            startup_grace_period: Duration::from_secs(60),
            eviction_rate: 0.1,
            secondary_eviction_rate: 0.01,
            small_zone_nodes_max: 50,
            unhealthy_zone_threshold: 0.55,
        }
    }
}

/// How pods are evicted from a node that is not ready. Source: `handleDisruption`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EvictionMode {
    /// Failed nodes are tainted at the normal rate.
    Normal,
    /// Most nodes of a large zone are not ready.
    Slow,
    /// Most nodes of a small zone are not ready, or the rate is zero: existing `NoExecute` taints stay, but none is added.
    Paused,
    /// No node is ready, which more likely means that the control plane is partitioned.
    Disabled,
}

impl EvictionMode {
    /// Returns the minimum interval between evicting two nodes of a zone.
    #[must_use]
    pub fn pause(self, settings: &Settings) -> Duration {
        Duration::try_from_secs_f64(self.rate(settings).recip()).unwrap_or(Duration::MAX)
    }

    fn rate(self, settings: &Settings) -> f64 {
        if self == Self::Slow { settings.secondary_eviction_rate } else { settings.eviction_rate }
    }
}

/// Region and zone of the node.
#[must_use]
pub fn zone(node: &Node) -> String {
    ZONE_LABELS.map(|labels| labels.iter().find_map(|label| node.label(label)).unwrap_or_default()).join("/")
}

/// Returns whether the node is about to get its first `NoExecute` taint.
#[must_use]
pub fn begins_to_evict(node: &Node) -> bool {
    let taints = node::taints(node);
    desired_taints(node).iter().any(|(_, effect)| *effect == "NoExecute") && !taints.iter().any(evicts)
}

fn evicts(taint: &Taint) -> bool {
    taint.effect == "NoExecute" && is_managed_by_us(taint)
}

/// Whether the node's health is considered when a zone is judged.
#[must_use]
pub fn counts_for_disruption(node: &Node) -> bool {
    node.label(EXCLUDE_DISRUPTION).is_none()
}

/// Numbers of nodes for which [`counts_for_disruption`] holds.
#[derive(Debug, Clone, Copy)]
pub struct ZoneHealth {
    /// The ready nodes of the zone.
    pub ready: usize,
    /// The nodes of the zone that are not ready.
    pub failed: usize,
    /// The ready nodes of all zones.
    pub ready_in_cluster: usize,
}

/// Returns the eviction mode for the nodes of a zone that are not ready.
#[must_use]
#[allow(clippy::cast_precision_loss)]
pub fn evictions(health: ZoneHealth, settings: &Settings) -> EvictionMode {
    let ZoneHealth { ready, failed, ready_in_cluster } = health;
    let all = ready + failed;
    if ready_in_cluster == 0 {
        return EvictionMode::Disabled;
    }

    let is_unhealthy = ready > 0 && failed > 2 && failed as f64 / all as f64 >= settings.unhealthy_zone_threshold;
    let mode = if is_unhealthy { EvictionMode::Slow } else { EvictionMode::Normal };
    let is_paused = mode.rate(settings) <= 0.0 || (is_unhealthy && all <= settings.small_zone_nodes_max);
    if is_paused { EvictionMode::Paused } else { mode }
}

/// The state relevant to one node.
#[derive(Debug, Clone)]
pub struct View<'a> {
    /// The Node to plan for.
    pub node: &'a Node,
    /// When its lease or its heartbeat was last seen to change.
    pub last_heartbeat: Timestamp,
    /// Has the grace periods.
    pub settings: Settings,
    /// Pods on the node.
    pub pods: &'a [Arc<Pod>],
    /// Follows from the health of the node's zone.
    pub evictions: EvictionMode,
}

fn condition<'a>(node: &'a Node, kind: &str) -> Option<&'a NodeCondition> {
    node.status.as_ref()?.conditions.as_ref()?.iter().find(|condition| condition.type_ == kind)
}

fn status<'a>(node: &'a Node, kind: &str) -> &'a str {
    condition(node, kind).map_or("", |condition| &condition.status)
}

fn grace_period(node: &Node, settings: &Settings) -> Duration {
    if condition(node, "Ready").is_some() { settings.grace_period } else { settings.startup_grace_period }
}

/// Returns whether [`plan`] would mark the node as unknown.
#[must_use]
pub fn is_overdue(node: &Node, last_heartbeat: Timestamp, settings: &Settings, now: Timestamp) -> bool {
    left(last_heartbeat, grace_period(node, settings), now).is_none() && status(node, "Ready") != "Unknown"
}

/// Marks a node whose heartbeats have stopped as unknown, and makes its taints match its conditions.
#[must_use]
pub fn plan(view: &View<'_>, now: Timestamp) -> Plan {
    let mut plan = Plan::nothing();

    match left(view.last_heartbeat, grace_period(view.node, &view.settings), now) {
        Some(left) => plan.requeue(left + Duration::from_millis(10)),
        None if status(view.node, "Ready") != "Unknown" => {
            mark_unknown(view, now, &mut plan);
            return plan;
        }
        None => {}
    }
    sync_taints(view.node, view.evictions, now, &mut plan);
    if matches!(status(view.node, "Ready"), "False" | "Unknown") {
        mark_pods(view, now, &mut plan);
    }
    sync_labels(view.node, &mut plan);
    plan
}

/// Copies the labels of the OS and the architecture to their beta names. Source: `reconcileNodeLabels`.
fn sync_labels(node: &Node, plan: &mut Plan) {
    let mut labels = coracle_json::Map::new();
    for stable in ["kubernetes.io/os", "kubernetes.io/arch"] {
        let beta = format!("beta.{stable}");
        if let Some(value) = node.label(stable).filter(|value| node.label(&beta) != Some(value)) {
            labels.insert(beta, value.into());
        }
    }
    if !labels.is_empty() {
        plan.push_independent(Action::merge(node, "", json!({"metadata": {"labels": labels}})));
    }
}

fn mark_unknown(view: &View<'_>, now: Timestamp, plan: &mut Plan) {
    let mut node = view.node.clone();
    let conditions = node.status.get_or_insert_default().conditions.get_or_insert_default();
    for kind in KUBELET_CONDITIONS {
        match conditions.iter_mut().find(|condition| condition.type_ == kind) {
            Some(existing) if existing.status == "Unknown" => {}
            Some(existing) => {
                existing.status = "Unknown".to_owned();
                existing.reason = Some("NodeStatusUnknown".to_owned());
                existing.message = Some("Kubelet stopped posting node status.".to_owned());
                existing.last_transition_time = Some(seconds(now));
            }
            None => conditions.push(NodeCondition {
                type_: kind.to_owned(),
                status: "Unknown".to_owned(),
                reason: Some("NodeStatusNeverUpdated".to_owned()),
                message: Some("Kubelet never posted node status.".to_owned()),
                last_heartbeat_time: node.metadata.creation_timestamp.clone(),
                last_transition_time: Some(seconds(now)),
            }),
        }
    }
    plan.because("mark the node unknown", format!("no heartbeat since {}", view.last_heartbeat));
    plan.push(Action::update_status(&node));
    if status(view.node, "Ready") == "True" {
        plan.push(not_ready_event(view.node));
    }
}

fn not_ready_event(node: &Node) -> Action {
    let message = format!("Node {} status is now: NodeNotReady", node.name());
    Action::event(node, EventKind::Normal, "NodeNotReady", message)
}

/// Returns the taints that the node's conditions require.
fn desired_taints(node: &Node) -> Vec<(&'static str, &'static str)> {
    let mut desired = Vec::new();
    match status(node, "Ready") {
        "False" => desired.extend([(NOT_READY, "NoSchedule"), (NOT_READY, "NoExecute")]),
        "Unknown" => desired.extend([(UNREACHABLE, "NoSchedule"), (UNREACHABLE, "NoExecute")]),
        "" => desired.push((NOT_READY, "NoSchedule")),
        _ => {}
    }
    for (kind, unhealthy, key) in CONDITIONS {
        if status(node, kind) == unhealthy {
            desired.push((key, "NoSchedule"));
        }
    }
    if node.spec.as_ref().and_then(|spec| spec.unschedulable) == Some(true) {
        desired.push((UNSCHEDULABLE, "NoSchedule"));
    }
    desired
}

fn is_managed_by_us(taint: &Taint) -> bool {
    let by_condition = CONDITIONS.iter().any(|(_, _, key)| *key == taint.key) || taint.key == UNSCHEDULABLE;
    let by_readiness = taint.key == NOT_READY || taint.key == UNREACHABLE;
    match taint.effect.as_str() {
        "NoSchedule" => by_condition || by_readiness,
        "NoExecute" => by_readiness,
        _ => false,
    }
}

fn sync_taints(node: &Node, evictions: EvictionMode, now: Timestamp, plan: &mut Plan) {
    let before = node.spec.as_ref().and_then(|spec| spec.taints.clone()).unwrap_or_default();
    let evicts = match evictions {
        EvictionMode::Normal | EvictionMode::Slow => true,
        EvictionMode::Paused => before.iter().any(evicts),
        EvictionMode::Disabled => false,
    };
    let mut desired = desired_taints(node);
    desired.retain(|(_, effect)| evicts || *effect != "NoExecute");
    let mut taints: Vec<Taint> = before
        .iter()
        .filter(|taint| !is_managed_by_us(taint) || desired.contains(&(taint.key.as_str(), taint.effect.as_str())))
        .cloned()
        .collect();
    for (key, effect) in desired {
        if !taints.iter().any(|taint| taint.key == key && taint.effect == effect) {
            taints.push(Taint {
                key: key.to_owned(),
                effect: effect.to_owned(),
                time_added: Some(seconds(now)),
                value: None,
            });
        }
    }
    if taints == before {
        return;
    }
    let taints = if taints.is_empty() { coracle_json::Value::Null } else { json!(taints) };
    let patch = json!({"metadata": {"resourceVersion": node.resource_version()}, "spec": {"taints": taints}});
    plan.because("change taints", "conditions of the node changed");
    plan.push(Action::merge(node, "", patch));
}

/// Marks pods as not ready if they became ready before their node stopped being ready. Later kubelet reports take
/// precedence.
fn mark_pods(view: &View<'_>, now: Timestamp, plan: &mut Plan) {
    let not_ready_since =
        condition(view.node, "Ready").and_then(|ready| ready.last_transition_time.as_ref().map(|time| time.0));
    // The time of `Unknown` is by our clock and the pod's by the node's, so only heartbeats tell whether the node is back.
    let is_silent = left(view.last_heartbeat, view.settings.grace_period, now).is_none();
    let earlier = |pod: &Pod| is_silent || pod::ready_since(pod) <= not_ready_since;
    let ready = view.pods.iter().filter(|pod| pod::is_ready(pod) && !pod::is_finished(pod));
    for pod in ready.filter(|pod| earlier(pod)) {
        let patch = json!({"metadata": {"uid": pod.uid()}, "status": {"conditions": [{
            "type": "Ready",
            "status": "False",
            "lastTransitionTime": seconds(now),
        }]}});
        plan.push_independent(Action::strategic(&**pod, "status", patch));
        plan.push_independent(Action::event(&**pod, EventKind::Warning, "NodeNotReady", "Node is not ready"));
    }
}

/// How long a pod tolerates a node's `NoExecute` taints.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Tolerated {
    /// The pod is never evicted for these taints.
    Forever,
    /// Measured from when the taints were first observed.
    For(Duration),
}

/// How long the pod may stay on the node.
#[must_use]
pub fn tolerated_for(pod: &Pod, node: &Node) -> Tolerated {
    let taints = node.spec.as_ref().and_then(|spec| spec.taints.as_deref()).unwrap_or_default();
    let tolerations = pod.spec.as_ref().and_then(|spec| spec.tolerations.as_deref()).unwrap_or_default();
    let mut limit = Tolerated::Forever;
    for taint in taints.iter().filter(|taint| taint.effect == "NoExecute") {
        // The first matching toleration applies.
        let Some(used) = tolerations.iter().find(|toleration| tolerates_one(toleration, taint)) else {
            return Tolerated::For(Duration::ZERO);
        };
        if let Some(seconds) = used.toleration_seconds {
            let span = from_seconds(seconds);
            limit = match limit {
                Tolerated::For(before) => Tolerated::For(before.min(span)),
                Tolerated::Forever => Tolerated::For(span),
            };
        }
    }
    limit
}

/// The plan for a pod on a node with `NoExecute` taints that were first seen at `since`.
#[must_use]
pub fn plan_eviction(pod: &Pod, node: &Node, since: Timestamp, now: Timestamp) -> Plan {
    let mut plan = Plan::nothing();
    // A terminating pod still gets the condition, by which its Job may ignore the failure.
    let is_marked = pod::condition(pod, "DisruptionTarget").is_some_and(|target| target.status == "True");
    if pod.is_deleting() && is_marked {
        return plan;
    }
    let Tolerated::For(span) = tolerated_for(pod, node) else { return plan };
    if let Some(left) = left(since, span, now) {
        plan.requeue(left);
        return plan;
    }
    let message = format!("Marking for deletion Pod {}/{}", pod.namespace(), pod.name());
    plan.because("delete the pod", "its node has a taint that it does not tolerate any longer");
    plan.push(Action::event(pod, EventKind::Normal, "TaintManagerEviction", message));
    if !is_target(pod, EVICTION_REASON) {
        let condition = json!({
            "type": "DisruptionTarget",
            "status": "True",
            "reason": EVICTION_REASON,
            "message": "Taint manager: deleting due to NoExecute taint",
            "observedGeneration": pod.metadata.generation,
            "lastTransitionTime": seconds(now),
        });
        let patch = json!({"metadata": {"uid": pod.uid()}, "status": {"conditions": [condition]}});
        plan.push(Action::strategic(pod, "status", patch));
    }
    if !pod.is_deleting() {
        plan.push(Action::delete(pod));
    }
    plan
}

#[cfg(test)]
mod tests {
    use super::*;
    use coracle_json::Value;

    fn node(status: &str, taints: &Value) -> Node {
        let node = json!({
            "apiVersion": "v1", "kind": "Node", "metadata": {"name": "n", "resourceVersion": "7"},
            "spec": {"taints": taints},
            "status": {"conditions": [{"type": "Ready", "status": status, "lastTransitionTime": "2026-01-01T00:00:00Z"}]},
        });
        Node::from_value(&node).expect("node")
    }

    fn at(second: i64) -> Timestamp {
        let start: Timestamp = "2026-01-01T00:00:00Z".parse().expect("time");
        start + from_seconds(second)
    }

    fn view(node: &Node, last_heartbeat: Timestamp) -> View<'_> {
        View { node, last_heartbeat, settings: Settings::default(), pods: &[], evictions: EvictionMode::Normal }
    }

    #[test]
    fn evictions_stop_when_most_nodes_fail() {
        for (ready, failed, ready_in_cluster, expected) in [
            (20, 40, 20, EvictionMode::Slow),
            (0, 2, 0, EvictionMode::Disabled),
            (0, 4, 1, EvictionMode::Normal),
            (1, 1, 1, EvictionMode::Normal),
            (1, 3, 1, EvictionMode::Paused),
            (3, 3, 3, EvictionMode::Normal),
        ] {
            assert_eq!(
                evictions(ZoneHealth { ready, failed, ready_in_cluster }, &Settings::default()),
                expected,
                "{ready} {failed}"
            );
        }
        let text = |taints: Value, evictions: EvictionMode| {
            let node = node("Unknown", &taints);
            plan(&View { evictions, ..view(&node, at(0)) }, at(1)).to_string()
        };
        let taint = json!([{"key": UNREACHABLE, "effect": "NoExecute"}]);
        assert!(text(json!([]), EvictionMode::Normal).contains("NoExecute"));
        assert!(!text(json!([]), EvictionMode::Paused).contains("NoExecute"));
        assert!(text(taint.clone(), EvictionMode::Paused).contains("NoExecute"));
        assert!(!text(taint, EvictionMode::Disabled).contains("NoExecute"));
    }

    #[test]
    fn the_pods_of_a_silent_node_are_marked_whatever_its_clock() {
        let ready = json!({"type": "Ready", "status": "True", "lastTransitionTime": "2026-01-01T00:03:00Z"});
        let pod = json!({"metadata": {"name": "p"}, "status": {"conditions": [ready]}});
        let pods = [Pod::from_value(&pod).expect("a pod").into()];
        let node = node("Unknown", &json!([]));
        let marks = |heartbeat| {
            plan(&View { pods: &pods, ..view(&node, at(heartbeat)) }, at(61)).to_string().contains("Node is not ready")
        };
        assert!(marks(0) && !marks(60));

        // As upstream's, the condition keeps the generation that the kubelet has seen.
        assert!(!plan(&View { pods: &pods, ..view(&node, at(0)) }, at(61)).to_string().contains("observedGeneration"));
    }

    #[test]
    fn a_node_begins_to_evict_once() {
        let begins = |ready: &str, taints: Value| begins_to_evict(&node(ready, &taints));
        assert!(begins("False", json!([])) && !begins("True", json!([])));
        assert!(!begins("Unknown", json!([{"key": NOT_READY, "effect": "NoExecute"}])));
    }

    fn check(node: &Node, last_heartbeat: i64, now: i64, expected: &expect_test::Expect) {
        expected.assert_eq(&plan(&view(node, at(last_heartbeat)), at(now)).to_string());
    }

    #[test]
    fn marks_unresponsive_node_unknown_and_syncs_taints() {
        check(
            &node("True", &json!([])),
            0,
            40,
            &expect_test::expect![[r"
            again after 10.01s
        "]],
        );
        let text = plan(&view(&node("True", &json!([])), at(0)), at(51)).to_string();
        assert!(text.contains("Kubelet stopped posting node status.") && text.contains("NodeNotReady"), "{text}");
        check(
            &node("Unknown", &json!([])),
            0,
            51,
            &expect_test::expect![[r#"
            patch nodes n  {"metadata":{"resourceVersion":"7"},"spec":{"taints":[{"effect":"NoSchedule","key":"node.kubernetes.io/unreachable","timeAdded":"2026-01-01T00:00:51Z"},{"effect":"NoExecute","key":"node.kubernetes.io/unreachable","timeAdded":"2026-01-01T00:00:51Z"}]}}
            because change taints: conditions of the node changed
        "#]],
        );
        let tainted =
            node("True", &json!([{"key": "mine", "effect": "NoSchedule"}, {"key": NOT_READY, "effect": "NoExecute"}]));
        check(
            &tainted,
            0,
            1,
            &expect_test::expect![[r#"
            patch nodes n  {"metadata":{"resourceVersion":"7"},"spec":{"taints":[{"effect":"NoSchedule","key":"mine"}]}}
            again after 49.01s
            because change taints: conditions of the node changed
        "#]],
        );
    }

    #[test]
    fn tolerations_delay_eviction() {
        let node = node("True", &json!([{"key": "k", "effect": "NoExecute"}, {"key": "l", "effect": "NoExecute"}]));
        let pod = |tolerations: Value| {
            let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "p", "namespace": "d"},
                "spec": {"containers": [], "tolerations": tolerations}});
            Pod::from_value(&pod).expect("pod")
        };
        let all = json!({"operator": "Exists"});
        assert_eq!(tolerated_for(&pod(json!([])), &node), Tolerated::For(Duration::ZERO));
        assert_eq!(tolerated_for(&pod(json!([all])), &node), Tolerated::Forever);
        let first = json!([all, {"key": "k", "operator": "Exists", "tolerationSeconds": 9}]);
        assert_eq!(tolerated_for(&pod(first), &node), Tolerated::Forever);
        let limited = json!([{"key": "k", "operator": "Exists", "tolerationSeconds": 9}, all]);
        assert_eq!(tolerated_for(&pod(limited.clone()), &node), Tolerated::For(Duration::from_secs(9)));
        let pod = pod(limited);
        assert_eq!(plan_eviction(&pod, &node, at(0), at(4)).requeue_after, Some(Duration::from_secs(5)));
        let plan = plan_eviction(&pod, &node, at(0), at(9)).to_string();
        assert!(
            plan.contains("TaintManagerEviction: Marking for deletion Pod d/p") && plan.contains("delete pods d/p"),
            "{plan}"
        );
    }

    #[test]
    fn settings_choose_the_mode_the_pace_and_the_grace_period() {
        let usual = Settings::default();
        for (settings, expected) in [
            (Settings { small_zone_nodes_max: 3, ..usual }, EvictionMode::Slow),
            (Settings { small_zone_nodes_max: 3, secondary_eviction_rate: 0.0, ..usual }, EvictionMode::Paused),
            (Settings { unhealthy_zone_threshold: 0.8, ..usual }, EvictionMode::Normal),
            (Settings { unhealthy_zone_threshold: 0.8, eviction_rate: 0.0, ..usual }, EvictionMode::Paused),
        ] {
            assert_eq!(evictions(ZoneHealth { ready: 1, failed: 3, ready_in_cluster: 1 }, &settings), expected);
        }

        let settings = Settings { eviction_rate: 0.5, startup_grace_period: from_seconds(5), ..usual };
        assert_eq!([EvictionMode::Normal, EvictionMode::Slow].map(|mode| mode.pause(&settings).as_secs()), [2, 100]);
        let text = plan(&View { settings, ..view(&Node::default(), at(0)) }, at(6)).to_string();
        assert!(text.contains("NodeStatusNeverUpdated"), "{text}");
    }

    #[test]
    fn a_node_gets_the_beta_labels() {
        let mut node = node("True", &json!([]));
        node.metadata.labels = Some([("kubernetes.io/os".to_owned(), "linux".to_owned())].into());
        assert!(plan(&view(&node, at(0)), at(1)).to_string().contains(r#"{"beta.kubernetes.io/os":"linux"}"#));
    }

    #[test]
    fn a_terminating_pod_learns_of_its_eviction() {
        let node = node("True", &json!([{"key": "k", "effect": "NoExecute"}]));
        let pod = Pod::from_value(&json!({"metadata": {"deletionTimestamp": "2026-01-01T00:00:00Z"}})).expect("a pod");
        let text = plan_eviction(&pod, &node, at(0), at(1)).to_string();
        assert!(text.contains("DisruptionTarget") && !text.contains("delete pods"), "{text}");
    }

    #[test]
    fn the_deprecated_labels_name_a_zone_too() {
        let labels = json!({"failure-domain.beta.kubernetes.io/zone": "old", "topology.kubernetes.io/zone": "new",
        "topology.kubernetes.io/region": "r"});
        assert_eq!(zone(&Node::from_value(&json!({"metadata": {"labels": labels}})).expect("node")), "r/old");
    }

    #[test]
    fn a_refused_eviction_is_retried_without_marking_the_pod_again() {
        let node = Node::from_value(&json!({"spec": {"taints": [{"key": "k", "effect": "NoExecute"}]}})).expect("node");
        for (reason, is_patched) in [(EVICTION_REASON, false), ("PreemptionByScheduler", true)] {
            let target = json!({"type": "DisruptionTarget", "status": "True", "reason": reason});
            let pod = Pod::from_value(&json!({"status": {"conditions": [target]}})).expect("pod");
            let text = plan_eviction(&pod, &node, Timestamp::UNIX_EPOCH, Timestamp::UNIX_EPOCH).to_string();
            assert!(text.contains("delete pods") && text.contains("patch pods") == is_patched, "{text}");
        }
    }
}
