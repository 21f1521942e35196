//! Kubelet admission: decides whether the node accepts a pod that is bound to it.
//!
//! The scheduler makes the same checks before binding. Pods bound manually or by another scheduler, and static pods,
//! are checked only here. Reasons and messages match upstream's. Source: kubelet `lifecycle/predicate.go`,
//! `eviction_manager.go` (`Admit`).

mod overhead;
mod preemption;

use std::collections::BTreeMap;
use std::net::SocketAddr;

use coracle_api_meta::Quantity;
use coracle_api_types::Object;
use coracle_budget::{Cost, SET_ASIDE};
use coracle_plan_core::node::{affinity_allows, conflicts_with_host, taints, tolerates};
use k8s_openapi::api::core::v1::{AppArmorProfile, Container, ContainerPort, Node, Pod, PodSpec, Taint};

pub use self::preemption::preemption_victims;
use crate::is_sidecar;
use crate::qos::{QosClass, qos_class};
use crate::resources::{ResourceList, pod_requests};
use crate::sysctls::{self, SysctlPattern};

/// Pods with at least this priority are admitted despite node pressure. Source: `SystemCriticalPriority`.
const SYSTEM_CRITICAL_PRIORITY: i32 = 2_000_000_000;
const MEMORY_PRESSURE_TAINT: &str = "node.kubernetes.io/memory-pressure";
/// Each sync of a pod compares each of its containers with all that the runtime has.
const CONTAINERS_MAX: usize = 1000;
/// Each volume takes a directory, and often a mount, on the node.
const VOLUMES_MAX: usize = 1000;

/// Why a pod was not admitted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Rejection {
    /// The pod's `status.reason`, such as `OutOfcpu`.
    pub reason: String,
    /// The pod's `status.message`.
    pub message: String,
}

/// The node and the pods that it has already admitted.
#[derive(Debug, Clone, Copy)]
pub struct NodeState<'a> {
    /// Has the allocatable resources, labels and taints.
    pub node: &'a Node,
    /// The other pods that hold resources, with their allocations.
    pub others: &'a [&'a Pod],
    /// The pressure conditions that are true: `MemoryPressure`, `DiskPressure`, `PIDPressure`.
    pub pressure: &'a [&'a str],
    /// TCP addresses on which the node's own components listen.
    pub host_sockets: &'a [SocketAddr],
    /// Whether the node's kernel enforces AppArmor.
    pub apparmor: bool,
    /// The sysctls that pods may set beyond the safe ones.
    pub unsafe_sysctls: &'a [SysctlPattern],
}

/// Runs the admission checks in upstream's order.
///
/// # Errors
/// The reason and message of the first check that fails.
pub fn admit(pod: &Pod, node_state: &NodeState<'_>) -> Result<(), Rejection> {
    if pod.spec.as_ref().is_some_and(|spec| container_count(spec) > CONTAINERS_MAX) {
        return Err(rejection(SET_ASIDE, format!("it has more than {CONTAINERS_MAX} containers")));
    }
    if pod.spec.as_ref().and_then(|spec| spec.volumes.as_ref()).is_some_and(|volumes| volumes.len() > VOLUMES_MAX) {
        return Err(rejection(SET_ASIDE, format!("it has more than {VOLUMES_MAX} volumes")));
    }
    coracle_budget::run(Cost::OBJECT_MAX, || check_all(pod, node_state))
        .unwrap_or_else(|fault| Err(rejection(SET_ASIDE, fault.to_string())))
}

/// Returns whether the node's labels satisfy the pod's selector and affinity.
#[must_use]
pub fn matches_labels(pod: &Pod, node: &Node) -> bool {
    let matches = || pod.spec.as_ref().is_none_or(|spec| affinity_allows(spec, node));
    coracle_budget::run(Cost::OBJECT_MAX, matches).unwrap_or(false)
}

/// Counts the containers of all three kinds.
pub(crate) fn container_count(spec: &PodSpec) -> usize {
    spec.containers.len()
        + spec.init_containers.as_ref().map_or(0, Vec::len)
        + spec.ephemeral_containers.as_ref().map_or(0, Vec::len)
}

fn check_all(pod: &Pod, node_state: &NodeState<'_>) -> Result<(), Rejection> {
    let default = PodSpec::default();
    let spec = pod.spec.as_ref().unwrap_or(&default);
    check_pressure(pod, spec, node_state.pressure)?;
    if let Some(reason) = sysctls::forbidden(spec, node_state.unsafe_sysctls) {
        return Err(rejection("SysctlForbidden", format!("forbidden sysctl: {reason}")));
    }
    check_os(pod, spec)?;
    check_resources(pod, node_state)?;
    if !affinity_allows(spec, node_state.node) {
        return Err(predicate("NodeAffinity", "node(s) didn't match Pod's node affinity/selector"));
    }
    if spec.node_name.as_deref().is_some_and(|name| !name.is_empty() && name != node_state.node.name()) {
        return Err(predicate("NodeName", "node(s) didn't match the requested node name"));
    }
    check_ports(spec, node_state)?;
    overhead::check(pod, node_state)?;
    if !node_state.apparmor && requires_apparmor(pod, spec) {
        let message = "Cannot enforce AppArmor: AppArmor is not enabled on the host";
        return Err(rejection("AppArmor", message));
    }
    let tolerations = spec.tolerations.as_deref().unwrap_or_default();
    let evicts = |taint: &&Taint| taint.effect == "NoExecute" && !tolerates(tolerations, taint);
    if !is_static(pod) && taints(node_state.node).iter().any(|taint| evicts(&taint)) {
        return Err(predicate("TaintToleration", "node(s) had untolerated taint(s)"));
    }
    Ok(())
}

fn rejection(reason: impl Into<String>, message: impl Into<String>) -> Rejection {
    Rejection { reason: reason.into(), message: message.into() }
}

fn predicate(name: &str, description: &str) -> Rejection {
    rejection(name, format!("Predicate {name} failed: {description}"))
}

/// Returns whether the pod comes from a static manifest rather than the API.
#[must_use]
pub fn is_static(pod: &Pod) -> bool {
    pod.annotation("kubernetes.io/config.source").is_some_and(|source| source != "api")
}

/// Returns whether the scheduler satisfied the pod's request for an extended resource with a ResourceClaim.
#[must_use]
pub fn is_provided_by_claim(pod: &Pod, resource: &str) -> bool {
    let claim = pod.status.as_ref().and_then(|status| status.extended_resource_claim_status.as_ref());
    claim.is_some_and(|claim| claim.request_mappings.iter().any(|mapping| mapping.resource_name == resource))
}

/// Returns whether the pod is critical, which exempts it from node pressure. Source: kubelet `IsCriticalPod`.
#[must_use]
pub fn is_critical(pod: &Pod) -> bool {
    let priority = pod.spec.as_ref().and_then(|spec| spec.priority);
    is_static(pod)
        || pod.annotation("kubernetes.io/config.mirror").is_some()
        || priority.is_some_and(|priority| priority >= SYSTEM_CRITICAL_PRIORITY)
}

fn check_pressure(pod: &Pod, spec: &PodSpec, pressure: &[&str]) -> Result<(), Rejection> {
    if pressure.is_empty() || is_critical(pod) {
        return Ok(());
    }
    if pressure == ["MemoryPressure"] {
        let taint =
            Taint { key: MEMORY_PRESSURE_TAINT.to_owned(), effect: "NoSchedule".to_owned(), ..Taint::default() };
        let tolerated = tolerates(spec.tolerations.as_deref().unwrap_or_default(), &taint);
        if tolerated || qos_class(pod) != QosClass::BestEffort {
            return Ok(());
        }
    }
    Err(rejection("Evicted", format!("The node had condition: [{}]. ", pressure.join(" "))))
}

fn check_os(pod: &Pod, spec: &PodSpec) -> Result<(), Rejection> {
    if pod.label("kubernetes.io/os").is_some_and(|os| os != "linux") {
        let message = "Failed to admit pod as the `kubernetes.io/os` label doesn't match node label";
        return Err(rejection("PodOSSelectorNodeLabelDoesNotMatch", message));
    }
    if spec.os.as_ref().is_some_and(|os| os.name != "linux") {
        return Err(rejection("PodOSNotSupported", "Failed to admit pod as the OS field doesn't match node OS"));
    }
    Ok(())
}

/// Source: kubelet `apparmor.isRequired`.
fn requires_apparmor(pod: &Pod, spec: &PodSpec) -> bool {
    let from_pod = spec.security_context.iter().filter_map(|context| context.app_armor_profile.clone());
    let containers = spec.containers.iter().chain(spec.init_containers.iter().flatten());
    let from_containers = containers.filter_map(|container| apparmor_profile(pod, container));
    from_pod.chain(from_containers).any(|profile| profile.type_ != "Unconfined")
}

/// Returns the AppArmor profile of a container: its own, that of the deprecated annotation (static pods), or the pod's.
/// Source: kubelet `apparmor.GetProfile`.
#[must_use]
pub fn apparmor_profile(pod: &Pod, container: &Container) -> Option<AppArmorProfile> {
    let from_annotation = || {
        let key = format!("container.apparmor.security.beta.kubernetes.io/{}", container.name);
        let (type_, name) = match pod.annotation(&key)? {
            "runtime/default" => ("RuntimeDefault", None),
            "unconfined" => ("Unconfined", None),
            other => ("Localhost", Some(other.strip_prefix("localhost/")?.to_owned())),
        };
        Some(AppArmorProfile { type_: type_.to_owned(), localhost_profile: name })
    };
    let from_pod = || pod.spec.as_ref()?.security_context.as_ref()?.app_armor_profile.clone();
    let from_container = container.security_context.as_ref().and_then(|context| context.app_armor_profile.clone());
    from_container.or_else(from_annotation).or_else(from_pod)
}

/// Millicores for CPU, and whole units for other resources.
type Amounts = BTreeMap<String, i64>;

fn amounts(list: &ResourceList) -> Amounts {
    let parsed = list.iter().filter_map(|(name, amount)| {
        let quantity = Quantity::parse(&amount.0).ok()?;
        Some((name.clone(), if name == "cpu" { quantity.milli_value() } else { quantity.value() }))
    });
    parsed.collect()
}

fn check_resources(pod: &Pod, node_state: &NodeState<'_>) -> Result<(), Rejection> {
    let status = node_state.node.status.as_ref();
    let capacity = status.and_then(|status| status.allocatable.as_ref()).map(amounts).unwrap_or_default();
    let has = |name: &str| capacity.get(name).copied().unwrap_or(0);
    let count = i64::try_from(node_state.others.len()).unwrap_or(i64::MAX);
    if count + 1 > has("pods") {
        return Err(insufficient("pods", 1, count, has("pods")));
    }
    let mut used = Amounts::new();
    for other in node_state.others {
        for (name, amount) in
            amounts(&pod_requests(other)).into_iter().filter(|(name, _)| !is_provided_by_claim(other, name))
        {
            *used.entry(name).or_default() += amount;
        }
    }
    let requested = amounts(&pod_requests(pod));
    let first = ["cpu", "memory", "ephemeral-storage"];
    let rest = requested.keys().map(String::as_str).filter(|name| !first.contains(name));
    for name in first.into_iter().chain(rest) {
        let amount = requested.get(name).copied().unwrap_or(0);
        // Extended resources that the node does not advertise are managed at cluster level.
        let is_unknown_extended = name.contains('/') && !capacity.contains_key(name);
        let used = used.get(name).copied().unwrap_or(0);
        if amount > 0 && !is_unknown_extended && !is_provided_by_claim(pod, name) && amount > has(name) - used {
            return Err(insufficient(name, amount, used, has(name)));
        }
    }
    Ok(())
}

fn insufficient(name: &str, requested: i64, used: i64, capacity: i64) -> Rejection {
    let message =
        format!("Node didn't have enough resource: {name}, requested: {requested}, used: {used}, capacity: {capacity}");
    rejection(format!("OutOf{name}"), message)
}

fn host_ports(spec: &PodSpec) -> impl Iterator<Item = &ContainerPort> {
    let sidecars = spec.init_containers.iter().flatten().filter(|container| is_sidecar(container));
    let ports = spec.containers.iter().chain(sidecars).flat_map(|container| container.ports.iter().flatten());
    ports.filter(|port| port.host_port.is_some_and(|port| port > 0))
}

fn check_ports(spec: &PodSpec, node_state: &NodeState<'_>) -> Result<(), Rejection> {
    let taken: Vec<&ContainerPort> =
        node_state.others.iter().filter_map(|other| other.spec.as_ref()).flat_map(host_ports).collect();
    coracle_budget::spend(host_ports(spec).count() * taken.len());
    let used_by_host = |requested: &ContainerPort| {
        let address = requested.host_ip.as_deref().unwrap_or_default();
        let port = requested.host_port.unwrap_or_default();
        conflicts_with_host(node_state.host_sockets, address, protocol(requested), port)
    };
    if host_ports(spec).any(|requested| used_by_host(requested) || taken.iter().any(|taken| conflict(requested, taken)))
    {
        return Err(predicate("NodePorts", "node(s) didn't have free ports for the requested pod ports"));
    }
    Ok(())
}

fn protocol(port: &ContainerPort) -> &str {
    port.protocol.as_deref().unwrap_or("TCP")
}

fn conflict(a: &ContainerPort, b: &ContainerPort) -> bool {
    fn address(port: &ContainerPort) -> &str {
        port.host_ip.as_deref().filter(|ip| !matches!(*ip, "" | "0.0.0.0" | "::")).unwrap_or_default()
    }
    a.host_port == b.host_port
        && protocol(a) == protocol(b)
        && (address(a).is_empty() || address(b).is_empty() || address(a) == address(b))
}

#[cfg(test)]
mod tests {
    use coracle_json::{Value, json};
    use expect_test::{Expect, expect};

    use super::preemption::can_preempt;
    use super::*;

    fn pod(name: &str, spec: &Value) -> Pod {
        Pod::from_value(&json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name, "namespace": "n"},
            "spec": spec}))
        .expect("pod")
    }

    fn requests(cpu: &str, memory: &str) -> Value {
        json!({"containers": [{"name": "c", "resources": {"requests": {"cpu": cpu, "memory": memory}}}]})
    }

    fn check(spec: &Value, pressure: &[&str], expected: Expect) {
        let node = Node::from_value(&json!({"apiVersion": "v1", "kind": "Node",
            "metadata": {"name": "n1", "labels": {"disk": "ssd"}},
            "spec": {"taints": [{"key": "t", "effect": "NoExecute"}]},
            "status": {"allocatable": {"cpu": "2", "memory": "1Gi", "pods": "3", "example.com/a": "1"}}}))
        .expect("node");
        let tolerant = |mut spec: Value| {
            if spec["tolerations"].is_null() {
                spec["tolerations"] = json!([{"key": "t", "operator": "Exists"}]);
            }
            spec
        };
        let other = pod("other", &requests("1500m", "100Mi"));
        let ports = pod(
            "ports",
            &json!({"containers": [{"name": "c", "ports": [
            {"containerPort": 1, "hostPort": 80}, {"containerPort": 1, "hostPort": 81, "hostIP": "10.0.0.1"}]}]}),
        );
        let others = [&other, &ports];
        let host_sockets = [([127, 0, 0, 1], 6443), ([0, 0, 0, 0], 10256)].map(SocketAddr::from);
        let node_state = NodeState {
            node: &node,
            others: &others,
            pressure,
            host_sockets: &host_sockets,
            apparmor: false,
            unsafe_sysctls: &[],
        };
        let text = match admit(&pod("p", &tolerant(spec.clone())), &node_state) {
            Ok(()) => "admitted".to_owned(),
            Err(Rejection { reason, message }) => format!("{reason}: {message}"),
        };
        expected.assert_eq(&text);
    }

    #[test]
    fn resources_and_pods_are_counted() {
        check(&requests("500m", "924Mi"), &[], expect!["admitted"]);
        check(
            &requests("501m", "1Mi"),
            &[],
            expect!["OutOfcpu: Node didn't have enough resource: cpu, requested: 501, used: 1500, capacity: 2000"],
        );
        check(
            &requests("1m", "1Gi"),
            &[],
            expect![
                "OutOfmemory: Node didn't have enough resource: memory, requested: 1073741824, used: 104857600, capacity: 1073741824"
            ],
        );
        let extended = |name: &str, amount: &str| json!({"containers": [{"name": "c", "resources": {"requests": {name: amount}}}]});
        check(
            &extended("example.com/a", "2"),
            &[],
            expect![
                "OutOfexample.com/a: Node didn't have enough resource: example.com/a, requested: 2, used: 0, capacity: 1"
            ],
        );
        check(&extended("example.com/b", "2"), &[], expect!["admitted"]);
        let node = Node::from_value(&json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": "n1"},
            "status": {"allocatable": {"pods": "0"}}}))
        .expect("node");
        let node_state = NodeState {
            node: &node,
            others: &[],
            pressure: &[],
            host_sockets: &[],
            apparmor: false,
            unsafe_sysctls: &[],
        };
        let full = admit(&pod("p", &json!({"containers": []})), &node_state);
        assert_eq!(
            full.map_err(|rejection| rejection.message),
            Err("Node didn't have enough resource: pods, requested: 1, used: 0, capacity: 0".to_owned())
        );
    }

    #[test]
    fn checks_affinity_ports_and_os() {
        let with = |field: &str, value: Value| json!({"containers": [{"name": "c"}], field: value});
        check(
            &with("nodeSelector", json!({"disk": "hdd"})),
            &[],
            expect!["NodeAffinity: Predicate NodeAffinity failed: node(s) didn't match Pod's node affinity/selector"],
        );
        check(&with("nodeSelector", json!({"disk": "ssd"})), &[], expect!["admitted"]);
        check(
            &with("nodeName", json!("n2")),
            &[],
            expect!["NodeName: Predicate NodeName failed: node(s) didn't match the requested node name"],
        );
        check(
            &with("tolerations", json!([])),
            &[],
            expect!["TaintToleration: Predicate TaintToleration failed: node(s) had untolerated taint(s)"],
        );
        check(
            &with("securityContext", json!({"appArmorProfile": {"type": "RuntimeDefault"}})),
            &[],
            expect!["AppArmor: Cannot enforce AppArmor: AppArmor is not enabled on the host"],
        );
        check(
            &with("os", json!({"name": "windows"})),
            &[],
            expect!["PodOSNotSupported: Failed to admit pod as the OS field doesn't match node OS"],
        );
        let port = |port: Value| json!({"containers": [{"name": "c", "ports": [port]}]});
        check(
            &port(json!({"containerPort": 1, "hostPort": 80, "hostIP": "10.0.0.2"})),
            &[],
            expect![
                "NodePorts: Predicate NodePorts failed: node(s) didn't have free ports for the requested pod ports"
            ],
        );
        check(&port(json!({"containerPort": 1, "hostPort": 80, "protocol": "UDP"})), &[], expect!["admitted"]);
        check(&port(json!({"containerPort": 1, "hostPort": 81, "hostIP": "10.0.0.2"})), &[], expect!["admitted"]);
        for used_by_host in [
            json!({"containerPort": 1, "hostPort": 6443}),
            json!({"containerPort": 1, "hostPort": 6443, "hostIP": "127.0.0.1"}),
            json!({"containerPort": 1, "hostPort": 10256, "hostIP": "10.0.0.2"}),
        ] {
            check(
                &port(used_by_host),
                &[],
                expect![
                    "NodePorts: Predicate NodePorts failed: node(s) didn't have free ports for the requested pod ports"
                ],
            );
        }
        check(&port(json!({"containerPort": 1, "hostPort": 6443, "hostIP": "10.0.0.2"})), &[], expect!["admitted"]);
        check(&port(json!({"containerPort": 1, "hostPort": 6443, "protocol": "UDP"})), &[], expect!["admitted"]);
    }

    #[test]
    fn sysctls_must_be_safe() {
        let with = |name: &str, host: bool| {
            json!({"containers": [{"name": "c"}], "hostNetwork": host, "hostIPC": host,
                "securityContext": {"sysctls": [{"name": name, "value": "1"}]}})
        };
        check(&with("kernel.shm_rmid_forced", false), &[], expect!["admitted"]);
        check(&with("net/ipv4/tcp_syncookies", false), &[], expect!["admitted"]);
        check(
            &with("kernel.msgmax", false),
            &[],
            expect![[r#"SysctlForbidden: forbidden sysctl: "kernel.msgmax" not allowlisted"#]],
        );
        check(
            &with("kernel/shm_rmid_forced", true),
            &[],
            expect![[
                r#"SysctlForbidden: forbidden sysctl: "kernel.shm_rmid_forced" not allowed with host IPC enabled"#
            ]],
        );
    }

    #[test]
    fn critical_pods_preempt_others() {
        let node = Node::from_value(&json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": "n1"},
            "status": {"allocatable": {"cpu": "2", "memory": "1Gi", "pods": "3"}}}))
        .expect("node");
        let named = |name: &str, spec: &Value| {
            let mut pod = pod(name, spec);
            pod.metadata.uid = Some(name.to_owned());
            pod
        };
        let small = named("small", &requests("500m", "1Mi"));
        let large = named("large", &requests("1200m", "1Mi"));
        let idle = named("idle", &json!({"containers": [{"name": "c"}]}));
        let others = [&small, &large, &idle];
        let node_state = NodeState {
            node: &node,
            others: &others,
            pressure: &[],
            host_sockets: &[],
            apparmor: false,
            unsafe_sysctls: &[],
        };
        let critical = |cpu: &str| {
            let mut spec = requests(cpu, "1Mi");
            spec["priority"] = json!(2_000_001_000);
            named("critical", &spec)
        };
        assert_eq!(preemption_victims(&critical("100m"), &node_state), Some(vec!["idle".to_owned()]));
        assert_eq!(preemption_victims(&critical("1"), &node_state), Some(vec!["large".to_owned()]));
        assert_eq!(preemption_victims(&critical("700m"), &node_state), Some(vec!["small".to_owned()]));
        assert_eq!(preemption_victims(&critical("2"), &node_state), Some(vec!["large".to_owned(), "small".to_owned()]));
        assert_eq!(preemption_victims(&critical("3"), &node_state), None);
        assert_eq!(preemption_victims(&named("plain", &requests("1", "1Mi")), &node_state), None);
    }

    #[test]
    fn a_critical_pod_yields_only_to_a_higher_priority() {
        let with_priority = |priority: i32| pod("p", &json!({"containers": [], "priority": priority}));
        let cluster_critical = with_priority(2_000_000_000);
        let node_critical = with_priority(2_000_001_000);
        let mut from_file = pod("static", &json!({"containers": []}));
        from_file.metadata.annotations = Some([("kubernetes.io/config.source".to_owned(), "file".to_owned())].into());
        assert!(can_preempt(&node_critical, &cluster_critical));
        assert!(can_preempt(&from_file, &with_priority(1000)));
        assert!(!can_preempt(&cluster_critical, &node_critical));
        assert!(!can_preempt(&from_file, &cluster_critical));
        assert!(!can_preempt(&node_critical, &from_file));
    }

    #[test]
    fn node_pressure_rejects_non_critical_pods() {
        let best_effort = json!({"containers": [{"name": "c"}]});
        check(&best_effort, &["MemoryPressure"], expect!["Evicted: The node had condition: [MemoryPressure]. "]);
        check(&requests("1m", "1Mi"), &["MemoryPressure"], expect!["admitted"]);
        check(&requests("1m", "1Mi"), &["DiskPressure"], expect!["Evicted: The node had condition: [DiskPressure]. "]);
        let critical = json!({"containers": [{"name": "c"}], "priority": 2_000_001_000});
        check(&critical, &["DiskPressure"], expect!["admitted"]);
    }

    #[test]
    fn apparmor_profiles_need_a_node_with_apparmor() {
        let node = Node::from_value(&json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": "n1"},
            "status": {"allocatable": {"pods": "1"}}}))
        .expect("node");
        let mut pod = pod("p", &json!({"containers": [{"name": "c"}]}));
        let key = "container.apparmor.security.beta.kubernetes.io/c";
        pod.metadata.annotations = Some([(key.to_owned(), "localhost/custom".to_owned())].into());
        let node_state = |apparmor| NodeState {
            node: &node,
            others: &[],
            pressure: &[],
            host_sockets: &[],
            apparmor,
            unsafe_sysctls: &[],
        };
        assert_eq!([true, false].map(|apparmor| admit(&pod, &node_state(apparmor)).is_ok()), [true, false]);
    }
}
