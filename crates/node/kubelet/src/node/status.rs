//! Computes and reports the node's status.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use coracle_api_meta::Gate;
use coracle_backoff::Backoff;
use coracle_client::{Api, Changes, Patch, PatchParams};
use coracle_devices::ResourceCount;
use coracle_json::Value;
use coracle_plan_pods::resources::ResourceList as QuantityMap;
use coracle_tasks::{Warning, warn_failing};
use k8s_openapi::api::core::v1::{
    ContainerImage, DaemonEndpoint, Node, NodeAddress, NodeCondition, NodeDaemonEndpoints, NodeFeatures,
    NodeRuntimeHandler, NodeRuntimeHandlerFeatures, NodeStatus, NodeSwapStatus, NodeSystemInfo, ObjectReference,
};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use tokio::sync::watch;

use super::readiness::Readiness;
use super::resources::Capacity;
use crate::context::Context;
use crate::reporter::replacing_list;

/// How often the status is recomputed. Source: kubelet `nodeStatusUpdateFrequency`.
const POLL_INTERVAL: Duration = Duration::from_secs(10);
/// The interval while the node is not Ready.
const POLL_INTERVAL_UNREADY: Duration = Duration::from_millis(100);
/// How often an unchanged status is reported. Source: kubelet `nodeStatusReportFrequency`.
const REPORT_INTERVAL: Duration = Duration::from_secs(300);
const RETRY: Backoff = Backoff::new(POLL_INTERVAL_UNREADY, Duration::from_secs(2));
/// Source: kubelet `nodeStatusMaxImages`.
const IMAGES_MAX: usize = 50;
/// The conditions that the kubelet reports.
const OWN_CONDITIONS: [&str; 4] = ["MemoryPressure", "DiskPressure", "PIDPressure", "Ready"];
/// The features that this kubelet declares, sorted. Source: `k8s.io/component-helpers/nodedeclaredfeatures`.
const DECLARED_FEATURES: [&str; 4] = [
    "ExtendWebSocketsToKubelet",
    "InPlacePodLevelResourcesVerticalScaling",
    "InPlacePodVerticalScalingInitContainers",
    "RestartAllContainersOnContainerExits",
];

/// Computes the node's status. Unchanged conditions keep their transition time from `old`.
pub(super) async fn current(ctx: &Context, port: u16, old: Option<&NodeStatus>) -> NodeStatus {
    let capacity = Capacity::of(ctx).await;
    let (features, runtime_handlers) = runtime_features(ctx, old).await;
    // Left unchanged, they are in no patch, so those of the cloud controller stay.
    let kept = old.and_then(|old| old.addresses.clone()).filter(|old| ctx.config.cloud.is_external && !old.is_empty());
    NodeStatus {
        addresses: Some(kept.unwrap_or_else(|| addresses(ctx))),
        capacity: Some(capacity.total(&ctx.config)),
        allocatable: Some(capacity.allocatable(&ctx.config)),
        conditions: Some(conditions(ctx, old).await),
        daemon_endpoints: Some(NodeDaemonEndpoints {
            kubelet_endpoint: Some(DaemonEndpoint { port: i32::from(port) }),
        }),
        images: Some(images(ctx).await),
        node_info: Some(node_info(ctx)),
        features,
        runtime_handlers,
        declared_features: ctx
            .version
            .has(Gate::NodeDeclaredFeatures)
            .then(|| DECLARED_FEATURES.map(str::to_owned).into()),
        ..NodeStatus::default()
    }
}

/// Returns the features of the runtime and of its handlers, or those of `old` while the runtime is down.
async fn runtime_features(
    ctx: &Context,
    old: Option<&NodeStatus>,
) -> (Option<NodeFeatures>, Option<Vec<NodeRuntimeHandler>>) {
    let Ok(status) = ctx.runtime.status().await else {
        return old.map(|old| (old.features.clone(), old.runtime_handlers.clone())).unwrap_or_default();
    };
    let handlers = status.handlers.into_iter().map(|handler| NodeRuntimeHandler {
        name: Some(handler.name).filter(|name| !name.is_empty()),
        features: Some(NodeRuntimeHandlerFeatures {
            recursive_read_only_mounts: Some(handler.features.recursive_read_only_mounts),
            user_namespaces: Some(handler.features.user_namespaces),
        }),
    });
    let features = NodeFeatures { supplemental_groups_policy: Some(status.supplemental_groups_policy) };
    (Some(features), Some(handlers.collect::<Vec<_>>()).filter(|handlers| !handlers.is_empty()))
}

/// Reports the status whenever it changes or another client overwrites its conditions, and periodically otherwise.
pub(super) async fn report(ctx: &Context, node: Node, port: u16, ready: watch::Sender<Readiness>) {
    let reference = ctx.node_reference();
    ctx.events.normal(&reference, "Starting", "Starting kubelet.");
    let mut reported = node.status.unwrap_or_default();
    record_reboot(ctx, &reported);
    let mut sent = None::<Instant>;
    let mut is_cordoned = false;
    let mut delays = RETRY.delays();
    let warning = Warning::after(super::QUIET_TIME);
    let mut device_changes = ctx.devices.changes();
    let mut node_ips = ctx.node_ips.subscribe();
    let mut node_changes = ctx.admission.node_informer().subscribe();
    loop {
        if let Some(stored) = overwritten_status(ctx, &reported).await {
            reported = stored;
        }
        if *ready.borrow() == Readiness::Ready {
            adopt_stored_addresses(ctx, &mut reported);
        }
        let latest = current(ctx, port, Some(&reported)).await;
        let due = sent.is_none_or(|sent| sent.elapsed() >= REPORT_INTERVAL);
        if due || without_heartbeats(&latest) != without_heartbeats(&reported) {
            match send(ctx, &reported, &latest).await {
                Ok(()) => {
                    record_condition_events(ctx, &reference, &reported, &latest);
                    sent = Some(Instant::now());
                    reported = latest;
                    delays.reset();
                    warning.succeeded();
                }
                Err(error) => {
                    warn_failing!(warning, %error, "failed to update node status; retrying");
                    Readiness::note_failure(&ready, &error);
                    tokio::time::sleep(delays.failed()).await;
                    continue;
                }
            }
        }
        if let Some(patch) = extended_resources(&ctx.admission.node(), &ctx.devices.counts())
            && let Err(error) = patch_status(ctx, patch).await
        {
            tracing::debug!(%error, "failed to update allocatable extended resources");
        }
        ctx.devices.follow_gpus();
        record_cordon(ctx, &mut is_cordoned);
        let is_ready = condition(&reported, "Ready").is_some_and(|condition| condition.status == "True");
        ready.send_replace(if is_ready { Readiness::Ready } else { Readiness::NotReady });
        // A node that is not Ready polls too often for a write that admission may refuse.
        if is_ready {
            super::register::restore_metadata(ctx).await;
        }
        tokio::select! {
            () = tokio::time::sleep(if is_ready { POLL_INTERVAL } else { POLL_INTERVAL_UNREADY }) => {}
            () = ctx.admission.pressure_changed() => {}
            Ok(()) = node_ips.changed() => {}
            // The pause lets the cached Node catch up with the last patch.
            Ok(()) = device_changes.changed() => tokio::time::sleep(POLL_INTERVAL_UNREADY).await,
            () = ctx.admission.closed.cancelled(), if is_ready => {}
            () = wait_overwritten(ctx, &mut node_changes, &reported) => {}
        }
    }
}

/// Has the addresses reported again if the Node lacks one: admission leaves out those that belong to another node.
fn adopt_stored_addresses(ctx: &Context, reported: &mut NodeStatus) {
    let node = ctx.admission.node_informer().get("", &ctx.config.node_name).filter(|_| !ctx.config.cloud.is_external);
    if let Some(status) = node.as_ref().and_then(|node| node.status.as_ref()) {
        reported.addresses.clone_from(&status.addresses);
    }
}

/// Returns whether a Node contradicts a reported condition, as it does once the node lifecycle controller has set them to
/// Unknown. The conditions of other components are ignored.
fn contradicts(node: &Node, reported: &NodeStatus) -> bool {
    let mut own = reported.conditions.iter().flatten().filter(|own| OWN_CONDITIONS.contains(&own.type_.as_str()));
    own.any(|own| {
        let stored = node.status.as_ref().and_then(|status| condition(status, &own.type_));
        stored.is_none_or(|stored| stored.status != own.status || stored.reason != own.reason)
    })
}

/// Returns whether a Node names other software or another boot than was reported, as it does after the restore of a backup.
fn is_outdated(node: &Node, reported: &NodeStatus) -> bool {
    fn versions(status: &NodeStatus) -> Option<[&str; 3]> {
        let info = status.node_info.as_ref()?;
        Some([&info.container_runtime_version, &info.kubelet_version, &info.boot_id])
    }
    node.status.as_ref().and_then(versions) != versions(reported)
}

fn cache_contradicts(ctx: &Context, reported: &NodeStatus) -> bool {
    ctx.admission.node_informer().get("", &ctx.config.node_name).is_some_and(|node| contradicts(&node, reported))
}

async fn wait_overwritten(ctx: &Context, changes: &mut Changes<Node>, reported: &NodeStatus) {
    loop {
        changes.next().await;
        if cache_contradicts(ctx, reported) {
            // Limits the rate of writes if the other client keeps overwriting.
            return tokio::time::sleep(POLL_INTERVAL_UNREADY).await;
        }
    }
}

/// Returns the stored status if another client has overwritten the reported one.
async fn overwritten_status(ctx: &Context, reported: &NodeStatus) -> Option<NodeStatus> {
    let is_overwritten = |node: &Node| contradicts(node, reported) || is_outdated(node, reported);
    ctx.admission.node_informer().get("", &ctx.config.node_name).filter(|node| is_overwritten(node))?;
    // The cache may be older than the last report.
    let node = Api::<Node>::all(&ctx.client).get(&ctx.config.node_name).await;
    let node = node.inspect_err(|error| tracing::debug!(%error, "failed to read the Node")).ok()?;
    is_overwritten(&node).then(|| node.status.unwrap_or_default())
}

async fn send(ctx: &Context, reported: &NodeStatus, latest: &NodeStatus) -> coracle_client::Result<()> {
    let value = |status: &NodeStatus| coracle_json::to_value(status).unwrap_or_default();
    let old = value(reported);
    let new = value(latest);
    let mut patch = coracle_json::Map::new();
    for (field, value) in new.as_object().into_iter().flatten() {
        if old.get(field) == Some(value) {
            continue;
        }
        let value = match field.as_str() {
            // Addresses are merged by type, so replace the list to drop stale ones.
            "addresses" => replacing_list(value),
            "capacity" | "allocatable" => without_stale_resources(old.get(field), value),
            _ => value.clone(),
        };
        patch.insert(field.clone(), value);
    }
    patch_status(ctx, patch.into()).await
}

/// Adds deletions for the huge page sizes that the machine has lost. Any other resource there has another writer.
fn without_stale_resources(old: Option<&Value>, new: &Value) -> Value {
    let mut patch = new.clone();
    for (name, _) in old.and_then(Value::as_object).into_iter().flatten() {
        if name.starts_with("hugepages-") && new.get(name).is_none() {
            patch[name.as_str()] = Value::Null;
        }
    }
    patch
}

async fn patch_status(ctx: &Context, status: Value) -> coracle_client::Result<()> {
    let body = Patch::Strategic(coracle_json::json!({"status": status}));
    let api = Api::<Node>::all(&ctx.client);
    api.patch_status(&ctx.config.node_name, &body, &PatchParams::default()).await.map(drop)
}

/// Returns a patch that publishes the resources of device plugins, and copies the other extended resources, which other
/// clients write, from capacity to allocatable. Source: `pkg/kubelet/nodestatus MachineInfo`.
fn extended_resources(node: &Node, plugins: &BTreeMap<String, ResourceCount>) -> Option<Value> {
    let status = node.status.as_ref()?;
    let extended = |map: &Option<QuantityMap>| {
        let all = map.iter().flatten().filter(|(name, _)| name.contains('/'));
        all.map(|(name, amount)| (name.clone(), amount.clone())).collect::<QuantityMap>()
    };
    let mut capacity = extended(&status.capacity);
    let mut allocatable = extended(&status.capacity);
    let canonical = |count: usize| Quantity(coracle_api_meta::Quantity::from_millis(count as i64 * 1000).to_string());
    for (name, count) in plugins {
        capacity.insert(name.clone(), canonical(count.total));
        allocatable.insert(name.clone(), canonical(count.healthy));
    }
    let fields = [("capacity", &status.capacity, capacity), ("allocatable", &status.allocatable, allocatable)];
    let mut patch = coracle_json::Map::new();
    for (field, stored, desired) in fields {
        let stored = extended(stored);
        let gone = stored.keys().filter(|name| !desired.contains_key(*name)).map(|name| (name.clone(), Value::Null));
        let new = desired.iter().filter(|(name, amount)| stored.get(*name) != Some(amount));
        let changes: coracle_json::Map =
            new.map(|(name, amount)| (name.clone(), amount.0.as_str().into())).chain(gone).collect();
        if !changes.is_empty() {
            patch.insert(field.to_owned(), changes.into());
        }
    }
    (!patch.is_empty()).then(|| patch.into())
}

fn without_heartbeats(status: &NodeStatus) -> NodeStatus {
    let mut status = status.clone();
    for condition in status.conditions.iter_mut().flatten() {
        condition.last_heartbeat_time = None;
    }
    // Other clients own the extended resources.
    status.capacity = status.capacity.map(native_resources);
    status.allocatable = status.allocatable.map(native_resources);
    NodeStatus {
        addresses: status.addresses,
        capacity: status.capacity,
        allocatable: status.allocatable,
        conditions: status.conditions,
        daemon_endpoints: status.daemon_endpoints,
        images: status.images,
        node_info: status.node_info,
        features: status.features,
        runtime_handlers: status.runtime_handlers,
        declared_features: status.declared_features,
        ..NodeStatus::default()
    }
}

fn native_resources(mut map: QuantityMap) -> QuantityMap {
    map.retain(|name, _| !name.contains('/'));
    map
}

fn condition<'a>(status: &'a NodeStatus, kind: &str) -> Option<&'a NodeCondition> {
    status.conditions.as_ref()?.iter().find(|condition| condition.type_ == kind)
}

/// Emits an event if the machine has booted since the `old` status. Source: `nodestatus.MachineInfo`.
fn record_reboot(ctx: &Context, old: &NodeStatus) {
    let boot_id = &ctx.machine.boot_id;
    if has_rebooted(old, boot_id) {
        let message = format!("Node {} has been rebooted, boot id: {boot_id}", ctx.config.node_name);
        ctx.events.warning(&ctx.node_reference(), "Rebooted", &message);
    }
}

fn has_rebooted(old: &NodeStatus, boot_id: &str) -> bool {
    old.node_info.as_ref().is_some_and(|old| !old.boot_id.is_empty() && old.boot_id != boot_id)
}

/// Emits an event if the node was cordoned or uncordoned. Source: kubelet `recordNodeSchedulableEvent`.
fn record_cordon(ctx: &Context, was_cordoned: &mut bool) {
    if let Some(reason) = cordon_change(&ctx.admission.node(), was_cordoned) {
        ctx.events.normal(
            &ctx.node_reference(),
            reason,
            &format!("Node {} status is now: {reason}", ctx.config.node_name),
        );
    }
}

/// Updates `was_cordoned`, and returns the reason of the event if it changed.
fn cordon_change(node: &Node, was_cordoned: &mut bool) -> Option<&'static str> {
    let is_cordoned = node.spec.as_ref().and_then(|spec| spec.unschedulable) == Some(true);
    let reason = if is_cordoned { "NodeNotSchedulable" } else { "NodeSchedulable" };
    (std::mem::replace(was_cordoned, is_cordoned) != is_cordoned).then_some(reason)
}

/// Emits an event for each condition whose status changed.
fn record_condition_events(ctx: &Context, reference: &ObjectReference, old: &NodeStatus, new: &NodeStatus) {
    for condition in new.conditions.iter().flatten() {
        let before = self::condition(old, &condition.type_).map(|before| before.status.as_str());
        let now = condition.status.as_str();
        if before == Some(now) {
            continue;
        }
        let reason = match (condition.type_.as_str(), now) {
            ("Ready", "True") => "NodeReady",
            ("Ready", _) => "NodeNotReady",
            ("MemoryPressure", "True") => "NodeHasInsufficientMemory",
            ("MemoryPressure", _) => "NodeHasSufficientMemory",
            ("DiskPressure", "True") => "NodeHasDiskPressure",
            ("DiskPressure", _) => "NodeHasNoDiskPressure",
            ("PIDPressure", "True") => "NodeHasInsufficientPID",
            ("PIDPressure", _) => "NodeHasSufficientPID",
            _ => continue,
        };
        let message = format!("Node {} status is now: {reason}", ctx.config.node_name);
        ctx.events.normal(reference, reason, &message);
    }
}

fn addresses(ctx: &Context) -> Vec<NodeAddress> {
    let ips = ctx.node_info().ips;
    let internal = ips.into_iter().map(|ip| ("InternalIP", ip));
    let external = ctx.config.external_ips.iter().map(|ip| ("ExternalIP", ip.to_string()));
    let all = internal.chain(external).chain([("Hostname", ctx.config.node_name.clone())]);
    all.map(|(kind, address)| NodeAddress { type_: kind.to_owned(), address }).collect()
}

fn node_info(ctx: &Context) -> NodeSystemInfo {
    let machine = &ctx.machine;
    let in_user_namespace =
        ctx.version.has(Gate::KubeletInUserNamespace).then(|| coracle_host::rootless::current().is_some());
    NodeSystemInfo {
        architecture: machine.architecture.clone(),
        boot_id: machine.boot_id.clone(),
        container_runtime_version: ctx.runtime_version.clone(),
        kernel_version: machine.kernel_version.clone(),
        kube_proxy_version: String::new(),
        kubelet_version: ctx.version.get().release().to_owned(),
        machine_id: machine.machine_id.clone(),
        operating_system: "linux".to_owned(),
        os_image: machine.os_image.clone(),
        running_in_user_namespace: in_user_namespace,
        system_uuid: machine.system_uuid.clone(),
        swap: (machine.swap > 0).then(|| NodeSwapStatus { capacity: Some(machine.swap.cast_signed()) }),
    }
}

/// Lists the largest images first, because they matter most to the scheduler.
async fn images(ctx: &Context) -> Vec<ContainerImage> {
    let mut images = ctx.images.service().list_images().await.unwrap_or_default();
    images.sort_by(|a, b| b.size.cmp(&a.size).then_with(|| a.id.cmp(&b.id)));
    let named = images.into_iter().map(|image| ContainerImage {
        names: Some(image.repo_digests.into_iter().chain(image.repo_tags).take(5).collect::<Vec<_>>()),
        size_bytes: i64::try_from(image.size).ok(),
    });
    named.filter(|image| image.names.as_ref().is_some_and(|names| !names.is_empty())).take(IMAGES_MAX).collect()
}

async fn conditions(ctx: &Context, old: Option<&NodeStatus>) -> Vec<NodeCondition> {
    let pressure = ctx.admission.pressure();
    let has_pressure = |name: &str| pressure.contains(&name);
    let text = |yes: bool, when: [&'static str; 2], otherwise: [&'static str; 2]| {
        let [reason, message] = if yes { when } else { otherwise };
        (yes, reason, message.to_owned())
    };
    let memory = text(
        has_pressure("MemoryPressure"),
        ["KubeletHasInsufficientMemory", "kubelet has insufficient memory available"],
        ["KubeletHasSufficientMemory", "kubelet has sufficient memory available"],
    );
    let disk = text(
        has_pressure("DiskPressure"),
        ["KubeletHasDiskPressure", "kubelet has disk pressure"],
        ["KubeletHasNoDiskPressure", "kubelet has no disk pressure"],
    );
    let pids = text(
        has_pressure("PIDPressure"),
        ["KubeletHasInsufficientPID", "kubelet has insufficient PID available"],
        ["KubeletHasSufficientPID", "kubelet has sufficient PID available"],
    );
    let ready = match not_ready_reason(ctx).await {
        None => (true, "KubeletReady", "kubelet is posting ready status".to_owned()),
        Some(message) => (false, "KubeletNotReady", message),
    };
    let all = [("MemoryPressure", memory), ("DiskPressure", disk), ("PIDPressure", pids), ("Ready", ready)];
    let now = Time(ctx.config.clock.now());
    let each = all.into_iter().map(|(kind, (status, reason, message))| {
        let status = if status { "True" } else { "False" };
        let before = old.and_then(|old| condition(old, kind)).filter(|before| before.status == status);
        NodeCondition {
            type_: kind.to_owned(),
            status: status.to_owned(),
            reason: Some(reason.to_owned()),
            message: Some(message),
            last_heartbeat_time: Some(now.clone()),
            last_transition_time: before.and_then(|before| before.last_transition_time.clone()).or(Some(now.clone())),
        }
    });
    each.collect()
}

async fn not_ready_reason(ctx: &Context) -> Option<String> {
    if ctx.admission.closed.is_cancelled() {
        return Some("node is shutting down".to_owned());
    }
    let status = match ctx.runtime.status().await {
        Ok(status) => status,
        Err(error) => return Some(format!("container runtime is down: {error}")),
    };
    let mut problems = Vec::new();
    if let Err(error) = status.runtime_ready {
        problems
            .push(format!("container runtime not ready: RuntimeReady=false reason:RuntimeNotReady message:{error}"));
    }
    if let Err(error) = status.network_ready {
        problems.push(format!(
            "container runtime network not ready: NetworkReady=false reason:NetworkPluginNotReady message:Network plugin returns error: {error}"
        ));
    }
    match problems.len() {
        0 => None,
        1 => problems.pop(),
        _ => Some(format!("[{}]", problems.join(", "))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use coracle_json::json;

    #[test]
    fn extended_resources_become_allocatable() {
        let changes = |capacity: Value, allocatable: Value| {
            let node = json!({"metadata": {}, "status": {"capacity": capacity, "allocatable": allocatable}});
            extended_resources(&coracle_json::from_value(node).expect("a node"), &BTreeMap::new())
        };
        assert_eq!(changes(json!({"cpu": "2", "a.b/c": "4"}), json!({"cpu": "1", "a.b/c": "4"})), None);
        let offered = changes(json!({"a.b/c": "4", "a.b/d": "1"}), json!({"a.b/d": "2", "a.b/e": "1"}));
        assert_eq!(offered, Some(json!({"allocatable": {"a.b/c": "4", "a.b/d": "1", "a.b/e": null}})));
    }

    #[test]
    fn the_resources_of_other_writers_stay() {
        let old = json!({"cpu": "1", "hugepages-1Gi": "0", "attachable-volumes-x": "9", "a.b/c": "4"});
        let patch = without_stale_resources(Some(&old), &json!({"cpu": "2"}));
        assert_eq!(patch, json!({"cpu": "2", "hugepages-1Gi": null}));
    }

    #[test]
    fn a_reboot_is_a_change_of_a_known_boot_id() {
        let status = |boot_id: &str| NodeStatus {
            node_info: Some(NodeSystemInfo { boot_id: boot_id.to_owned(), ..NodeSystemInfo::default() }),
            ..NodeStatus::default()
        };
        let old = [NodeStatus::default(), status(""), status("now"), status("before")];
        assert_eq!(old.map(|old| has_rebooted(&old, "now")), [false, false, false, true]);
    }

    #[test]
    fn cordoning_and_uncordoning_are_reported_once() {
        let mut was_cordoned = false;
        let reasons = [None, Some(true), Some(true), Some(false), None].map(|unschedulable| {
            let mut node = Node::default();
            node.spec.get_or_insert_default().unschedulable = unschedulable;
            cordon_change(&node, &mut was_cordoned)
        });
        assert_eq!(reasons, [None, Some("NodeNotSchedulable"), None, Some("NodeSchedulable"), None]);
    }
}
