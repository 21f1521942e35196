//! Decides which pod to evict under node pressure.
//!
//! Reasons and messages match upstream's. Source: kubelet `eviction/eviction_manager.go`, `eviction/helpers.go`.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use coracle_api_meta::Quantity;
use coracle_api_meta::quantity::Format;
use coracle_api_types::Object;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Container, Pod};

use crate::admission::is_critical;
use crate::resources::{ResourceList, pod_requests, quantity};
use crate::{Ended, is_sidecar};

const EVICTED: &str = "Evicted";
const EPHEMERAL_STORAGE: &str = "ephemeral-storage";
/// The grace period of a hard eviction. Source: kubelet `immediateEvictionGracePeriodSeconds`.
const GRACE_SECONDS: i64 = 1;

/// An eviction signal, ordered from most to least urgent.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Signal {
    /// `memory.available`, in bytes.
    MemoryAvailable,
    /// `nodefs.available`: bytes on the kubelet's file system.
    NodeFsAvailable,
    /// `nodefs.inodesFree`: inodes on the kubelet's file system.
    NodeFsInodesFree,
    /// `imagefs.available`: bytes on the file system of the images.
    ImageFsAvailable,
    /// `imagefs.inodesFree`: inodes on the file system of the images.
    ImageFsInodesFree,
    /// `pid.available`: unused process IDs.
    PidAvailable,
}

impl Signal {
    /// Returns the name of the resource to reclaim.
    #[must_use]
    pub fn resource(self) -> &'static str {
        match self {
            Self::MemoryAvailable => "memory",
            Self::NodeFsAvailable | Self::ImageFsAvailable => EPHEMERAL_STORAGE,
            Self::NodeFsInodesFree | Self::ImageFsInodesFree => "inodes",
            Self::PidAvailable => "pids",
        }
    }

    /// Returns the node condition that the signal sets.
    #[must_use]
    pub fn condition(self) -> &'static str {
        match self {
            Self::MemoryAvailable => "MemoryPressure",
            Self::PidAvailable => "PIDPressure",
            _ => "DiskPressure",
        }
    }

    /// Returns whether removing images can relieve the signal.
    #[must_use]
    pub fn is_disk(self) -> bool {
        self.condition() == "DiskPressure"
    }

    fn text(self, amount: u64) -> String {
        let format = match self.resource() {
            "memory" | EPHEMERAL_STORAGE => Format::BinarySi,
            _ => Format::DecimalSi,
        };
        Quantity::from_units(i64::try_from(amount).unwrap_or(i64::MAX), format).to_string()
    }
}

/// The amount that must stay available: a percentage of capacity, capped at `max`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Threshold {
    /// What is measured.
    pub signal: Signal,
    /// From 0 to 100.
    pub percent: u64,
    /// In the signal's unit.
    pub max: u64,
}

/// The measured value of a signal, in bytes, inodes or PIDs.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Observation {
    /// What is left.
    pub available: u64,
    /// What there is in all.
    pub capacity: u64,
}

/// The measured values of all signals.
pub type Observations = BTreeMap<Signal, Observation>;

/// An eviction threshold that has been crossed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Shortage {
    /// What has run short.
    pub signal: Signal,
    /// The amount that must stay available, in the signal's unit.
    pub threshold: u64,
    /// The amount that is available.
    pub available: u64,
}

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

/// An active pod with its usage.
#[derive(Debug, Clone, Copy)]
pub struct Candidate<'a> {
    /// Its priority and requests affect its rank for eviction.
    pub pod: &'a Pod,
    /// What evicting it would free.
    pub usage: &'a PodUsage,
}

/// Keeps pressure conditions set for a transition period, so that they do not flap.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Pressure {
    seen: BTreeMap<&'static str, Timestamp>,
}

impl Pressure {
    /// Returns the node conditions that are true: those whose threshold is crossed now or was within `transition`.
    pub fn conditions(&mut self, shortages: &[Shortage], transition: Duration, now: Timestamp) -> Vec<&'static str> {
        self.seen.extend(shortages.iter().map(|shortage| (shortage.signal.condition(), now)));
        self.seen.retain(|_, seen| seen.checked_add(transition).is_ok_and(|end| now < end));
        self.seen.keys().copied().collect()
    }
}

/// Returns the crossed thresholds, most urgent first.
#[must_use]
pub fn shortages(thresholds: &[Threshold], observations: &Observations) -> Vec<Shortage> {
    let met = thresholds.iter().filter_map(|threshold| {
        let Observation { available, capacity } = *observations.get(&threshold.signal)?;
        let minimum = (capacity / 100 * threshold.percent).min(threshold.max);
        (available < minimum).then_some(Shortage { signal: threshold.signal, threshold: minimum, available })
    });
    let mut met: Vec<Shortage> = met.collect();
    met.sort_by_key(|shortage| shortage.signal);
    met
}

/// Returns the UID of the pod to evict, and its termination reason. Critical pods are never evicted.
#[must_use]
pub fn choose(shortage: &Shortage, candidates: &[Candidate<'_>]) -> Option<(String, Ended)> {
    let evictable = candidates.iter().filter(|candidate| !is_critical(candidate.pod));
    let chosen = evictable.min_by_key(|candidate| rank(shortage.signal, candidate))?;
    let ended = Ended {
        reason: EVICTED.to_owned(),
        message: message(shortage, chosen),
        grace_seconds: Some(GRACE_SECONDS),
        disrupted: true,
    };
    Some((chosen.pod.uid().to_owned(), ended))
}

/// The lowest rank is evicted first. Pods are ordered by whether they exceed their requests, then by priority, then by
/// how far they exceed them.
fn rank(signal: Signal, candidate: &Candidate<'_>) -> (bool, i32, Reverse<i128>, String) {
    let Candidate { pod, usage } = *candidate;
    let priority = pod.spec.as_ref().and_then(|spec| spec.priority).unwrap_or_default();
    let requests = pod_requests(pod);
    let request = |name: &str| i128::from(quantity(Some(&requests), name).map_or(0, |quantity| quantity.value()));
    let (used, requested) = match signal.resource() {
        "memory" => (usage.memory, request("memory")),
        "pids" => (usage.processes, 0),
        "inodes" => (usage.inodes, 0),
        _ => (usage.disk, request(EPHEMERAL_STORAGE)),
    };
    let above = i128::from(used) - requested;
    let within = signal != Signal::PidAvailable && above <= 0;
    (within, priority, Reverse(above), pod.uid().to_owned())
}

fn message(shortage: &Shortage, candidate: &Candidate<'_>) -> String {
    let (signal, resource) = (shortage.signal, shortage.signal.resource());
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

/// Returns the termination reason for a pod that exceeds its own ephemeral storage limits.
#[must_use]
pub fn over_limit(candidate: &Candidate<'_>) -> Option<Ended> {
    if is_critical(candidate.pod) {
        return None;
    }
    let description =
        empty_dir_over(candidate).or_else(|| pod_over(candidate)).or_else(|| container_over(candidate))?;
    Some(Ended {
        reason: EVICTED.to_owned(),
        message: description,
        grace_seconds: Some(GRACE_SECONDS),
        disrupted: false,
    })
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
        let container = spec.containers.iter().find(|container| container.name == usage.name)?;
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
        PodUsage { memory, disk, inodes: disk / 10, processes, containers, volumes: BTreeMap::new() }
    }

    fn check(observation: (Signal, u64, u64), expected: Expect) {
        let thresholds = [
            Threshold { signal: Signal::PidAvailable, percent: 5, max: u64::MAX },
            Threshold { signal: Signal::MemoryAvailable, percent: 100, max: 100 * MIB },
            Threshold { signal: Signal::NodeFsAvailable, percent: 10, max: 1000 * MIB },
            Threshold { signal: Signal::NodeFsInodesFree, percent: 5, max: u64::MAX },
        ];
        let (signal, available, capacity) = observation;
        let found = shortages(&thresholds, &[(signal, Observation { available, capacity })].into());
        let pods = [
            (pod("within", 0, "500Mi", &json!({})), usage(400 * MIB, 400 * MIB, 90)),
            (pod("much", 0, "1Mi", &json!({})), usage(90 * MIB, 300 * MIB, 5)),
            (pod("little", 0, "1Mi", &json!({})), usage(9 * MIB, 20 * MIB, 50)),
            (pod("important", 1000, "1Mi", &json!({})), usage(900 * MIB, 900 * MIB, 100)),
            (pod("critical", 2_000_000_000, "1Mi", &json!({})), usage(900 * MIB, 900 * MIB, 900)),
        ];
        let candidates: Vec<Candidate<'_>> = pods.iter().map(|(pod, usage)| Candidate { pod, usage }).collect();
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
        check((Signal::NodeFsAvailable, 1001 * MIB, 400_000 * MIB), expect!["enough"]);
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
    fn pressure_persists_for_the_transition_period() {
        let at = |second| Timestamp::from_second(second).expect("time");
        let transition = Duration::from_secs(300);
        let shortage = Shortage { signal: Signal::ImageFsAvailable, threshold: 2, available: 1 };
        let mut pressure = Pressure::default();
        assert_eq!(pressure.conditions(&[], transition, at(0)), Vec::<&str>::new());
        assert_eq!(pressure.conditions(&[shortage], transition, at(10)), ["DiskPressure"]);
        assert_eq!(pressure.conditions(&[], transition, at(309)), ["DiskPressure"]);
        assert_eq!(pressure.conditions(&[], transition, at(310)), Vec::<&str>::new());
    }

    #[test]
    fn enforces_local_storage_limits() {
        let check = |more: &Value, usage: &PodUsage, expected: Expect| {
            let pod = pod("p", 0, "1Mi", more);
            assert!(has_storage_limits(&pod));
            let ended = over_limit(&Candidate { pod: &pod, usage });
            expected.assert_eq(&ended.map_or_else(|| "fine".to_owned(), |ended| ended.message));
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
    }
}
