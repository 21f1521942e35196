//! Decides which pod to evict under node pressure.
//!
//! Reasons and messages match upstream's. Source: kubelet `eviction/eviction_manager.go`, `eviction/helpers.go`.

mod monitor;
mod policy;

use std::cmp::Reverse;
use std::collections::BTreeMap;

use coracle_api_meta::Quantity;
use coracle_api_types::Object;
use k8s_openapi::api::core::v1::{Container, Pod};

use crate::admission::is_critical;
use crate::resources::{ResourceList, pod_requests, quantity};
use crate::{Ended, is_sidecar};

pub use monitor::{Monitor, Observation, Observations, Shortage};
use policy::EPHEMERAL_STORAGE;
pub use policy::{Amount, EvictionPolicy, PolicyError, Signal};

/// The reason in the status of an evicted pod.
pub const EVICTED: &str = "Evicted";
/// The grace period of a hard eviction. Source: kubelet `immediateEvictionGracePeriodSeconds`.
const GRACE_SECONDS: i64 = 1;
/// A pod is not evicted for disk pressure while another one uses this many times as much.
const NEGLIGIBLE_FACTOR: u64 = 100;
/// Evictions for disk pressure must be able to free what is missing, divided by this.
const RELIEF_DIVISOR: u64 = 10;
/// The bytes that an idle pod may hold, and those that are always worth freeing.
const RELIEF_BYTES: (u64, u64) = (256 << 10, 256 << 20);
/// The same in inodes.
const RELIEF_INODES: (u64, u64) = (64, 10_000);

/// The resource usage of one pod.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PodUsage {
    /// The working set, in bytes.
    pub memory: u64,
    /// Bytes and inodes of writable layers, logs and volumes on the node's disk.
    pub disk: u64,
    /// The inodes of what `disk` counts.
    pub inodes: u64,
    /// The number of processes and threads.
    pub processes: u64,
    /// The share of each container.
    pub containers: Vec<ContainerUsage>,
    /// Bytes by volume.
    pub volumes: BTreeMap<String, u64>,
    /// Bytes by which its PVCs on the node's disk exceed their capacity. An eviction stops their growth, but frees none.
    pub claim_excess: u64,
    /// A container could not be measured, so the pod may use more.
    pub is_partial: bool,
}

/// The resource usage of one container.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ContainerUsage {
    /// The container's name in the pod's spec.
    pub name: String,
    /// The working set, in bytes.
    pub memory: u64,
    /// Writable layer and logs.
    pub disk: u64,
}

/// A pod with its usage.
#[derive(Debug, Clone, Copy)]
pub struct Candidate<'a> {
    /// Its priority and requests affect its rank for eviction.
    pub pod: &'a Pod,
    /// What evicting it would free.
    pub usage: &'a PodUsage,
    /// False for a pod that has terminated, but whose files may still exist.
    pub is_active: bool,
}

/// Returns the UID of the pod to evict, and its termination reason. Critical pods are never evicted.
///
/// Unlike upstream, this passes over pods whose disk usage is negligible beside that of another pod. Evicting them would
/// free nothing, so one pod of high priority could otherwise get all others evicted before itself. It also passes
/// over idle pods, and over all whose PVCs are within their capacity if evictions cannot relieve the disk.
#[must_use]
pub fn choose(shortage: &Shortage, candidates: &[Candidate<'_>]) -> Option<(String, Ended)> {
    let signal = shortage.signal;
    let evictable: Vec<_> = if signal.is_disk() {
        worth_evicting_for_disk(shortage, candidates)
    } else {
        candidates.iter().copied().filter(is_evictable).collect()
    };
    let chosen = evictable.iter().min_by_key(|candidate| rank(signal, candidate))?;
    let own_grace = chosen.pod.spec.as_ref().and_then(|spec| spec.termination_grace_period_seconds);
    let grace_seconds = match shortage.pod_grace_seconds_max {
        None => Some(GRACE_SECONDS),
        Some(..0) => own_grace,
        Some(max) => Some(own_grace.map_or(max, |own| own.min(max))),
    };
    let ended =
        Ended { reason: EVICTED.to_owned(), message: message(shortage, chosen), grace_seconds, disrupted: true };
    Some((chosen.pod.uid().to_owned(), ended))
}

fn is_evictable(candidate: &Candidate<'_>) -> bool {
    candidate.is_active && !is_critical(candidate.pod)
}

/// Returns the pods whose eviction helps a disk, by freeing space or by stopping the writer of an overfull PVC.
fn worth_evicting_for_disk<'a>(shortage: &Shortage, candidates: &[Candidate<'a>]) -> Vec<Candidate<'a>> {
    let signal = shortage.signal;
    let (idle, plenty) = if signal.resource() == EPHEMERAL_STORAGE { RELIEF_BYTES } else { RELIEF_INODES };
    // The PVC of a pod that stays must not shield the others.
    let sizes = candidates
        .iter()
        .map(|each| if is_evictable(each) { used(signal, each.usage) } else { own(signal, each.usage) });
    let negligible = idle.max(sizes.max().unwrap_or(0) / NEGLIGIBLE_FACTOR);
    let mut pods: Vec<_> = candidates.iter().copied().filter(is_evictable).collect();
    pods.retain(|each| used(signal, each.usage) >= negligible);
    let relief: u64 = pods.iter().map(|each| own(signal, each.usage)).sum();
    let missing = shortage.threshold.saturating_sub(shortage.available);
    if relief < (missing / RELIEF_DIVISOR).min(plenty) {
        pods.retain(|each| used(signal, each.usage) > own(signal, each.usage));
    }
    pods
}

/// Returns the usage that ranks a pod.
fn used(signal: Signal, usage: &PodUsage) -> u64 {
    own(signal, usage) + if signal.resource() == EPHEMERAL_STORAGE { usage.claim_excess } else { 0 }
}

/// Returns the usage that ends with a pod.
fn own(signal: Signal, usage: &PodUsage) -> u64 {
    match signal.resource() {
        "memory" => usage.memory,
        "pids" => usage.processes,
        "inodes" => usage.inodes,
        _ => usage.disk,
    }
}

/// The lowest rank is evicted first. Pods are ordered by whether they exceed their requests, then by priority, then by
/// how far they exceed them.
fn rank(signal: Signal, candidate: &Candidate<'_>) -> (bool, i32, Reverse<i128>, String) {
    let Candidate { pod, usage, .. } = *candidate;
    let priority = pod.spec.as_ref().and_then(|spec| spec.priority).unwrap_or_default();
    let requests = pod_requests(pod);
    let requested = quantity(Some(&requests), signal.resource()).map_or(0, |quantity| quantity.value());
    let above = i128::from(used(signal, usage)) - i128::from(requested);
    let within = signal != Signal::PidAvailable && above <= 0;
    (within, priority, Reverse(above), pod.uid().to_owned())
}

fn message(shortage: &Shortage, candidate: &Candidate<'_>) -> String {
    let signal = shortage.signal;
    let resource = shortage.signal.resource();
    let mut text = format!(
        "The node was low on resource: {resource}. Threshold quantity: {}, available: {}. ",
        signal.text(shortage.threshold),
        signal.text(shortage.available)
    );
    if !matches!(resource, "memory" | EPHEMERAL_STORAGE) {
        return text;
    }
    for usage in &candidate.usage.containers {
        let Some(container) = containers(candidate.pod).find(|container| container.name == usage.name) else {
            continue;
        };
        let requests = container.resources.as_ref().and_then(|resources| resources.requests.as_ref());
        let request = quantity(requests, resource).map_or(0, |quantity| u64::try_from(quantity.value()).unwrap_or(0));
        let used = if resource == "memory" { usage.memory } else { usage.disk };
        if used > request {
            let requested = requests.and_then(|list| list.get(resource)).map_or("0", |quantity| quantity.0.as_str());
            text.push_str(&format!(
                "Container {} was using {}, request is {requested}, has larger consumption of {resource}. ",
                usage.name,
                signal.text(used)
            ));
        }
    }
    if resource == EPHEMERAL_STORAGE && candidate.usage.claim_excess > 0 {
        let excess = signal.text(candidate.usage.claim_excess);
        text.push_str(&format!("The pod's PVCs exceed their capacity by {excess}. "));
    }
    text
}

fn containers(pod: &Pod) -> impl Iterator<Item = &Container> {
    let spec = pod.spec.iter();
    spec.flat_map(|spec| spec.containers.iter().chain(spec.init_containers.iter().flatten()))
}

fn storage_limit(container: &Container) -> Option<&ResourceList> {
    let limits = container.resources.as_ref()?.limits.as_ref()?;
    limits.contains_key(EPHEMERAL_STORAGE).then_some(limits)
}

/// Returns whether a pod has ephemeral storage limits, which require measuring its usage.
#[must_use]
pub fn has_storage_limits(pod: &Pod) -> bool {
    let volumes = pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
    let mut sized =
        volumes.filter_map(|volume| volume.empty_dir.as_ref()).filter_map(|empty_dir| empty_dir.size_limit.as_ref());
    sized.next().is_some() || containers(pod).any(|container| storage_limit(container).is_some())
}

/// For a pod that exceeds its own ephemeral storage limits, returns the kind of limit as `kubelet_evictions` names it,
/// and the termination reason.
#[must_use]
pub fn over_limit(candidate: &Candidate<'_>) -> Option<(&'static str, Ended)> {
    if is_critical(candidate.pod) {
        return None;
    }
    let (kind, message) = (empty_dir_over(candidate).map(|message| ("emptydirfs.limit", message)))
        .or_else(|| pod_over(candidate).map(|message| ("ephemeralpodfs.limit", message)))
        .or_else(|| container_over(candidate).map(|message| ("ephemeralcontainerfs.limit", message)))?;
    Some((kind, Ended { reason: EVICTED.to_owned(), message, grace_seconds: Some(GRACE_SECONDS), disrupted: false }))
}

fn bytes(list: &ResourceList) -> u64 {
    quantity(Some(list), EPHEMERAL_STORAGE).map_or(0, |quantity| u64::try_from(quantity.value()).unwrap_or(0))
}

fn empty_dir_over(candidate: &Candidate<'_>) -> Option<String> {
    let volumes = candidate.pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
    volumes.into_iter().find_map(|volume| {
        let limit = volume.empty_dir.as_ref()?.size_limit.as_ref()?;
        let max_bytes =
            u64::try_from(Quantity::parse(&limit.0).ok()?.value()).ok().filter(|max_bytes| *max_bytes > 0)?;
        let used = *candidate.usage.volumes.get(&volume.name)?;
        let text = || format!("Usage of EmptyDir volume {:?} exceeds the limit {:?}. ", volume.name, limit.0);
        (used > max_bytes).then(text)
    })
}

fn pod_over(candidate: &Candidate<'_>) -> Option<String> {
    let spec = candidate.pod.spec.as_ref()?;
    let init = spec.init_containers.as_deref().unwrap_or_default();
    let sidecars = init.iter().filter(|container| is_sidecar(container));
    let running: u64 = spec.containers.iter().chain(sidecars).filter_map(storage_limit).map(bytes).sum();
    let first = init.iter().filter(|container| !is_sidecar(container)).filter_map(storage_limit).map(bytes).max();
    let max_bytes = running.max(first.unwrap_or(0));
    (max_bytes > 0 && candidate.usage.disk > max_bytes).then(|| {
        let limit = Signal::NodeFsAvailable.text(max_bytes);
        format!("Pod ephemeral local storage usage exceeds the total limit of containers {limit}. ")
    })
}

fn container_over(candidate: &Candidate<'_>) -> Option<String> {
    let spec = candidate.pod.spec.as_ref()?;
    candidate.usage.containers.iter().find_map(|usage| {
        let sidecars = spec.init_containers.iter().flatten().filter(|container| is_sidecar(container));
        let container = spec.containers.iter().chain(sidecars).find(|container| container.name == usage.name)?;
        let limits = storage_limit(container)?;
        let limit = limits.get(EPHEMERAL_STORAGE)?;
        let text = || format!("Container {} exceeded its local ephemeral storage limit {:?}. ", usage.name, limit.0);
        (usage.disk > bytes(limits)).then(text)
    })
}

#[cfg(test)]
mod tests {
    use coracle_json::{Value, json};
    use expect_test::{Expect, expect};

    use super::*;

    const MIB: u64 = 1 << 20;

    fn pod(name: &str, priority: i32, request: &str, more: &Value) -> Pod {
        let mut value = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name, "uid": name},
            "spec": {"priority": priority, "containers": [{"name": "c",
                "resources": {"requests": {"memory": request, "ephemeral-storage": request}}}]}});
        for (field, part) in more.as_object().into_iter().flatten() {
            value["spec"][field] = part.clone();
        }
        Pod::from_value(&value).expect("pod")
    }

    fn usage(memory: u64, disk: u64, processes: u64) -> PodUsage {
        let containers = vec![ContainerUsage { name: "c".into(), memory, disk }];
        PodUsage { memory, disk, inodes: disk / 10, processes, containers, ..PodUsage::default() }
    }

    fn check(observation: (Signal, u64, u64), expected: Expect) {
        let (signal, available, capacity) = observation;
        let observations = [(signal, Observation { available, capacity })].into();
        let found = Monitor::new(&EvictionPolicy::default(), true).update(&observations, std::time::Instant::now());
        let pods = [
            (pod("within", 0, "500Mi", &json!({})), usage(400 * MIB, 400 * MIB, 90)),
            (pod("much", 0, "1Mi", &json!({})), usage(90 * MIB, 300 * MIB, 5)),
            (pod("little", 0, "1Mi", &json!({})), usage(9 * MIB, 20 * MIB, 50)),
            (pod("important", 1000, "1Mi", &json!({})), usage(900 * MIB, 900 * MIB, 100)),
            (pod("critical", 2_000_000_000, "1Mi", &json!({})), usage(900 * MIB, 900 * MIB, 900)),
        ];
        let candidates: Vec<Candidate<'_>> =
            pods.iter().map(|(pod, usage)| Candidate { pod, usage, is_active: true }).collect();
        let text = match found.first().map(|shortage| choose(shortage, &candidates)) {
            None => "enough".to_owned(),
            Some(None) => "no candidate".to_owned(),
            Some(Some((uid, ended))) => format!("{uid}: {}", ended.message),
        };
        expected.assert_eq(&text);
    }

    #[test]
    fn ranks_pods_by_priority_and_usage_above_requests() {
        check((Signal::MemoryAvailable, 100 * MIB, 8192 * MIB), expect!["enough"]);
        check(
            (Signal::MemoryAvailable, 50 * MIB, 8192 * MIB),
            expect![
                "much: The node was low on resource: memory. Threshold quantity: 100Mi, available: 50Mi. Container c was using 90Mi, request is 1Mi, has larger consumption of memory. "
            ],
        );
        check(
            (Signal::NodeFsAvailable, 10 * MIB, 4000 * MIB),
            expect![
                "much: The node was low on resource: ephemeral-storage. Threshold quantity: 400Mi, available: 10Mi. Container c was using 300Mi, request is 1Mi, has larger consumption of ephemeral-storage. "
            ],
        );
        check((Signal::NodeFsAvailable, 2048 * MIB, 400_000 * MIB), expect!["enough"]);
        check(
            (Signal::NodeFsInodesFree, 10, 1000),
            expect!["within: The node was low on resource: inodes. Threshold quantity: 50, available: 10. "],
        );
        check(
            (Signal::PidAvailable, 10, 32700),
            expect!["within: The node was low on resource: pids. Threshold quantity: 1635, available: 10. "],
        );
    }

    #[test]
    fn spares_pods_that_hold_next_to_nothing_of_a_full_disk() {
        let small = pod("small", 0, "0", &json!({}));
        let filler = pod("filler", 1000, "0", &json!({}));
        let little = usage(0, MIB, 0);
        let much = usage(0, 900 * MIB, 0);
        for signal in [Signal::NodeFsAvailable, Signal::ImageFsInodesFree] {
            let shortage = Shortage { signal, threshold: 1, available: 0, pod_grace_seconds_max: None };
            let chosen = |is_active| {
                let small = Candidate { pod: &small, usage: &little, is_active: true };
                choose(&shortage, &[small, Candidate { pod: &filler, usage: &much, is_active }]).map(|(uid, _)| uid)
            };
            assert_eq!([chosen(true), chosen(false)], [Some("filler".to_owned()), None]);
        }
    }

    #[test]
    fn evicts_for_disk_pressure_only_where_it_helps() {
        let pods = [pod("first", 0, "0", &json!({})), pod("second", 1000, "0", &json!({}))];
        // The pods' own bytes and the excess of their PVCs, on a disk with nothing left.
        let chosen = |threshold: u64, sizes: [(u64, u64); 2]| {
            let usages = sizes.map(|(disk, claim_excess)| PodUsage { claim_excess, ..usage(0, disk, 0) });
            let candidates: Vec<_> =
                pods.iter().zip(&usages).map(|(pod, usage)| Candidate { pod, usage, is_active: true }).collect();
            let signal = Signal::NodeFsAvailable;
            let shortage = Shortage { signal, threshold, available: 0, pod_grace_seconds_max: None };
            choose(&shortage, &candidates).map_or_else(|| "none".to_owned(), |(uid, _)| uid)
        };
        let idle = (9 << 10, 0);
        assert_eq!(chosen(20 * MIB, [idle, (9 << 10, 150 * MIB)]), "second");
        assert_eq!(chosen(20 * MIB, [idle, (150 * MIB, 0)]), "second");
        assert_eq!(chosen(20 * MIB, [idle, idle]), "none");
        assert_eq!(chosen(1, [idle, idle]), "none");
        assert_eq!(chosen(2048 * MIB, [(50 * MIB, 0), (50 * MIB, 0)]), "none");
        assert_eq!(chosen(2048 * MIB, [(50 * MIB, 0), (0, 900 * MIB)]), "second");
        assert_eq!(chosen(2048 * MIB, [(150 * MIB, 0), (150 * MIB, 0)]), "first");
        assert_eq!(chosen(1 << 60, [idle, (1024 * MIB, 0)]), "second");
    }

    #[test]
    fn only_soft_evictions_grant_a_grace_period() {
        let pod = pod("p", 0, "0", &json!({"terminationGracePeriodSeconds": 30}));
        let usage = usage(1, 1, 1);
        let grace = |pod_grace_seconds_max| {
            let shortage = Shortage { signal: Signal::PidAvailable, threshold: 1, available: 0, pod_grace_seconds_max };
            choose(&shortage, &[Candidate { pod: &pod, usage: &usage, is_active: true }])?.1.grace_seconds
        };
        assert_eq!([None, Some(10), Some(60), Some(-1)].map(grace), [1, 10, 30, 30].map(Some));
    }

    #[test]
    fn enforces_local_storage_limits() {
        let check = |more: &Value, usage: &PodUsage, expected: Expect| {
            let pod = pod("p", 0, "1Mi", more);
            assert!(has_storage_limits(&pod));
            let ended = over_limit(&Candidate { pod: &pod, usage, is_active: true });
            expected.assert_eq(&ended.map_or_else(|| "fine".to_owned(), |(_, ended)| ended.message));
        };
        let sized = json!({"volumes": [{"name": "v", "emptyDir": {"sizeLimit": "1Mi"}}]});
        let with = |used| PodUsage { volumes: [("v".to_owned(), used)].into(), ..usage(0, 0, 0) };
        check(&sized, &with(MIB), expect!["fine"]);
        check(&sized, &with(MIB + 1), expect![[r#"Usage of EmptyDir volume "v" exceeds the limit "1Mi". "#]]);
        let limited = json!({"containers": [{"name": "c", "resources": {"limits": {"ephemeral-storage": "2Mi"}}},
            {"name": "d", "resources": {"limits": {"ephemeral-storage": "1Mi"}}}]});
        check(
            &limited,
            &usage(0, 4 * MIB, 0),
            expect!["Pod ephemeral local storage usage exceeds the total limit of containers 3Mi. "],
        );
        check(
            &limited,
            &usage(0, 2 * MIB + 1, 0),
            expect![[r#"Container c exceeded its local ephemeral storage limit "2Mi". "#]],
        );
        check(&limited, &usage(0, 2 * MIB, 0), expect!["fine"]);

        let mut sidecar = limited["containers"][0].clone();
        sidecar["restartPolicy"] = "Always".into();
        check(
            &json!({"initContainers": [sidecar], "containers": [limited["containers"][1].clone()]}),
            &usage(0, 2 * MIB + 1, 0),
            expect![[r#"Container c exceeded its local ephemeral storage limit "2Mi". "#]],
        );
    }
}
