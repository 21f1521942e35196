//! Tracks the admitted pods and their allocated resources.
//!
//! `plan-pods` makes the decisions. After a restart, allocations are recovered from pod statuses, so nothing is stored
//! on disk.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use coracle_api_types::Object;
use coracle_client::Informer;
use coracle_devices::Devices;
use coracle_host::lsm::is_apparmor_enabled;
use coracle_plan_pods::admission::{NodeState, Rejection, admit, preemption_victims};
use coracle_plan_pods::resize::{retry_order, same_resources, with_reported_resources, with_resources_of};
use coracle_plan_pods::{Ended, KillReason, grace_seconds};
use k8s_openapi::api::core::v1::{Node, Pod};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::source::Workers;

/// The least time that a preempted pod has to end before its successor starts. Source: kubelet `killPodNow`.
const VICTIM_WAIT_MIN: Duration = Duration::from_secs(10);

pub(crate) struct Admission {
    node: Informer<Node>,
    /// Used until the Node object is available from the API server.
    initial_node: Node,
    workers: Workers,
    devices: Devices,
    /// Cancelled once the node shuts down.
    pub(crate) closed: CancellationToken,
    state: Mutex<State>,
    /// The pressure conditions that are true.
    pressure: watch::Sender<Vec<&'static str>>,
    /// Incremented whenever a pod is released.
    releases: watch::Sender<u64>,
}

#[derive(Default)]
struct State {
    /// The admitted pods by UID, with their allocated resources.
    pods: BTreeMap<String, Arc<Pod>>,
    /// The pods whose resize is deferred, with their desired resources, oldest first.
    deferred: Vec<Arc<Pod>>,
    /// The earlier allocations of pods for whose deferred resize `pods` keeps room until their worker takes it.
    reserved: BTreeMap<String, Arc<Pod>>,
    /// The preempted pods that are still terminating, by UID.
    victims: BTreeMap<String, Victim>,
    /// TCP addresses on which the node's own components listen.
    host_sockets: Vec<SocketAddr>,
    unsafe_sysctls: Vec<crate::SysctlPattern>,
    version: coracle_client::ClusterVersion,
}

struct Victim {
    /// The UID of the pod that waits for it.
    preemptor: String,
    /// When that pod starts regardless.
    deadline: Instant,
}

/// The outcome of allocating a pod's desired resources.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Resized {
    /// The resources are unchanged.
    Unchanged,
    Allocated,
    /// The resize does not fit on the node, for this reason.
    Deferred(String),
    /// It never will.
    Infeasible(String),
}

impl Admission {
    pub(crate) fn new(
        node: Informer<Node>,
        initial_node: Node,
        workers: Workers,
        config: &crate::Config,
        devices: Devices,
        version: coracle_client::ClusterVersion,
    ) -> Self {
        let pressure = watch::Sender::default();
        let releases = watch::Sender::default();
        let host_sockets = config.host_sockets.clone();
        let unsafe_sysctls = config.unsafe_sysctls.clone();
        let state = Mutex::new(State { host_sockets, unsafe_sysctls, version, ..State::default() });
        Self { node, initial_node, workers, devices, closed: CancellationToken::new(), state, pressure, releases }
    }

    fn locked(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the Node object from the informer's cache, which always has allocatable resources.
    pub(crate) fn node(&self) -> Arc<Node> {
        let mut node =
            self.node.get("", self.initial_node.name()).unwrap_or_else(|| Arc::new(self.initial_node.clone()));

        // `coracle join` creates the Node without them, and a pod can arrive before the cache has the first status.
        let cached = node.status.as_ref().and_then(|status| status.allocatable.as_ref());
        if !cached.is_some_and(|allocatable| allocatable.contains_key("pods")) {
            let own = self.initial_node.status.iter().flat_map(|status| status.allocatable.clone().unwrap_or_default());
            Arc::make_mut(&mut node).status.get_or_insert_default().allocatable.get_or_insert_default().extend(own);
        }
        node
    }

    /// Returns the Node with the resources of device plugins as they are now, which the cache may not show yet.
    fn node_with_devices(&self) -> Arc<Node> {
        let mut node = self.node();
        for (name, count) in self.devices.counts().into_iter().filter(|(_, count)| count.total > 0) {
            let allocatable =
                Arc::make_mut(&mut node).status.get_or_insert_default().allocatable.get_or_insert_default();
            allocatable.insert(name, Quantity(count.admissible.to_string()));
        }
        node
    }

    /// Rejects all further pods.
    pub(crate) fn close(&self) {
        let _state = self.locked();
        self.closed.cancel();
    }

    /// Returns the pods that hold resources.
    pub(crate) fn pods(&self) -> Vec<Arc<Pod>> {
        self.locked().pods.values().cloned().collect()
    }

    pub(crate) fn node_informer(&self) -> &Informer<Node> {
        &self.node
    }

    /// Admits a pod that is already running, without any checks.
    pub(crate) fn adopt(&self, pod: &Pod) {
        let allocated = Arc::new(with_reported_resources(pod));
        self.locked().pods.insert(pod.uid().to_owned(), allocated);
    }

    /// Admits a new pod if it fits, preempting others if it is critical. The labels of `fetched` replace the cached ones.
    pub(crate) fn admit(&self, pod: &Arc<Pod>, fetched: Option<&Node>) -> Result<(), Rejection> {
        self.devices.admit(pod)?;
        let mut node = self.node_with_devices();
        if let Some(fetched) = fetched {
            Arc::make_mut(&mut node).metadata.labels.clone_from(&fetched.metadata.labels);
        }
        let pressure = self.pressure();
        let mut state = self.locked();
        if self.closed.is_cancelled() {
            let message = "Pod was rejected as the node is shutting down.".to_owned();
            return Err(Rejection { reason: "NodeShutdown".to_owned(), message });
        }
        let victims = match state.check(pod, &node, &pressure) {
            Ok(()) => Vec::new(),
            Err(rejection) => state.preemption_victims(pod, &node, &pressure).ok_or(rejection)?,
        };
        state.pods.insert(pod.uid().to_owned(), pod.clone());
        for uid in &victims {
            let grace = state.remove(uid).map_or(0, |victim| grace_seconds(&victim, None, KillReason::Other));
            let grace = Duration::from_secs(u32::try_from(grace).unwrap_or(u32::MAX).into());
            let deadline = crate::clock::now() + (grace * 3 / 2).max(VICTIM_WAIT_MIN);
            state.victims.insert(uid.clone(), Victim { preemptor: pod.uid().to_owned(), deadline });
        }
        drop(state);
        for inbox in victims.iter().filter_map(|uid| self.workers.get(uid)) {
            inbox.post(|updates| updates.evict = Some(preempted()));
        }
        Ok(())
    }

    /// Returns until when the pod must wait for those that it has preempted. Its worker is woken when one ends.
    pub(crate) fn waits_for_victims(&self, uid: &str) -> Option<Instant> {
        let state = self.locked();
        let own = state.victims.values().filter(|victim| victim.preemptor == uid);
        own.map(|victim| victim.deadline).max().filter(|deadline| *deadline > crate::clock::now())
    }

    /// Allocates the pod's desired resources if they fit. Returns the pod with its allocated resources.
    pub(crate) fn resize(&self, pod: &Arc<Pod>) -> (Arc<Pod>, Resized) {
        let node = self.node_with_devices();
        let pressure = self.pressure();
        let mut state = self.locked();
        let uid = pod.uid();
        let Some(held) = state.pods.get(uid).cloned() else { return (pod.clone(), Resized::Unchanged) };
        let allocated = state.reserved.remove(uid).unwrap_or_else(|| held.clone());

        let resized = if same_resources(pod, &allocated) {
            Resized::Unchanged
        } else if self.devices.cpus().prevents_resize(&allocated, pod) {
            let message = r#"Resize is infeasible for Guaranteed Pods alongside CPU Manager policy "static""#;
            Resized::Infeasible(message.to_owned())
        } else if let Err(rejection) = state.check(pod, &node, &pressure) {
            Resized::Deferred(rejection.message)
        } else {
            Resized::Allocated
        };
        let granted = match resized {
            Resized::Unchanged | Resized::Allocated => pod.clone(),
            Resized::Deferred(_) | Resized::Infeasible(_) => Arc::new(with_resources_of(pod, &allocated)),
        };
        state.pods.insert(uid.to_owned(), granted.clone());
        state.set_deferred(pod, matches!(resized, Resized::Deferred(_)));
        drop(state);

        if !same_resources(&granted, &held) {
            self.retry_resizes();
        }
        (granted, resized)
    }

    /// Frees a pod's resources and retries deferred resizes.
    pub(crate) fn release(&self, uid: &str) {
        let mut state = self.locked();
        let victim = state.victims.remove(uid);
        let was_admitted = state.remove(uid).is_some();
        drop(state);

        if let Some(victim) = &victim {
            self.workers.wake(&victim.preemptor);
        }
        if was_admitted || victim.is_some() {
            self.releases.send_modify(|count| *count += 1);
            self.retry_resizes();
        }
    }

    /// Returns whether the pod holds resources.
    pub(crate) fn holds(&self, uid: &str) -> bool {
        self.locked().pods.contains_key(uid)
    }

    /// Waits until the pod's resources are freed.
    pub(crate) async fn wait_released(&self, uid: &str) {
        let mut releases = self.releases.subscribe();
        while self.holds(uid) && releases.changed().await.is_ok() {}
    }

    /// Sets the pressure conditions that are true.
    pub(crate) fn set_pressure(&self, pressure: Vec<&'static str>) {
        self.pressure.send_if_modified(|current| std::mem::replace(current, pressure.clone()) != pressure);
    }

    pub(crate) fn pressure(&self) -> Vec<&'static str> {
        self.pressure.borrow().clone()
    }

    pub(crate) async fn pressure_changed(&self) {
        // This cannot fail, because `self` owns the sender.
        let _ = self.pressure.subscribe().changed().await;
    }

    /// Wakes the workers whose deferred resizes fit now.
    fn retry_resizes(&self) {
        if self.locked().deferred.is_empty() {
            return;
        }
        let node = self.node_with_devices();
        let pressure = self.pressure();
        let waiting = self.locked().reserve_deferred(&node, &pressure);
        for inbox in waiting.iter().filter_map(|uid| self.workers.get(uid)) {
            inbox.post(|updates| updates.resources_freed = true);
        }
    }
}

/// Retries deferred resizes whenever the Node changes, as it does with its allocatable resources and its pressure.
pub(crate) async fn follow_node(ctx: crate::context::Ctx) {
    let mut changes = ctx.admission.node.subscribe();
    loop {
        changes.next().await;
        ctx.admission.retry_resizes();
    }
}

/// Returns `pod` with the resources of `allocated`. It is copied only if they differ.
pub(crate) fn with_allocation(pod: &Arc<Pod>, allocated: &Pod) -> Arc<Pod> {
    if same_resources(pod, allocated) { pod.clone() } else { Arc::new(with_resources_of(pod, allocated)) }
}

/// Returns the termination reason of a preempted pod.
fn preempted() -> Ended {
    Ended {
        reason: "Preempting".to_owned(),
        message: "Preempted in order to admit critical pod".to_owned(),
        grace_seconds: None,
        disrupted: true,
    }
}

impl State {
    fn check(&self, pod: &Pod, node: &Node, pressure: &[&str]) -> Result<(), Rejection> {
        let others: Vec<&Pod> = self.pods.values().map(Arc::as_ref).filter(|other| other.uid() != pod.uid()).collect();
        admit(
            pod,
            &NodeState {
                node,
                others: &others,
                pressure,
                host_sockets: &self.host_sockets,
                apparmor: is_apparmor_enabled(),
                unsafe_sysctls: &coracle_plan_pods::sysctls::allowed_in(self.version.get(), &self.unsafe_sysctls),
            },
        )
    }

    fn preemption_victims(&self, pod: &Pod, node: &Node, pressure: &[&str]) -> Option<Vec<String>> {
        let others: Vec<&Pod> = self.pods.values().map(Arc::as_ref).filter(|other| other.uid() != pod.uid()).collect();
        preemption_victims(
            pod,
            &NodeState {
                node,
                others: &others,
                pressure,
                host_sockets: &self.host_sockets,
                apparmor: is_apparmor_enabled(),
                unsafe_sysctls: &coracle_plan_pods::sysctls::allowed_in(self.version.get(), &self.unsafe_sysctls),
            },
        )
    }

    fn remove(&mut self, uid: &str) -> Option<Arc<Pod>> {
        self.deferred.retain(|pod| pod.uid() != uid);
        self.reserved.remove(uid);
        self.pods.remove(uid)
    }

    /// A resize that stays deferred keeps its place.
    fn set_deferred(&mut self, pod: &Arc<Pod>, is_deferred: bool) {
        if !is_deferred {
            self.deferred.retain(|other| other.uid() != pod.uid());
        } else if let Some(entry) = self.deferred.iter_mut().find(|other| other.uid() == pod.uid()) {
            *entry = pod.clone();
        } else {
            self.deferred.push(pod.clone());
        }
    }

    /// Keeps room for the deferred resizes that fit, so that the order in which workers run does not matter. Returns the
    /// UIDs of their pods.
    fn reserve_deferred(&mut self, node: &Node, pressure: &[&str]) -> Vec<String> {
        let mut waiting = self.deferred.clone();
        waiting.retain(|pod| !self.reserved.contains_key(pod.uid()));
        waiting.sort_by_cached_key(|pod| retry_order(pod));
        for pod in waiting {
            if self.check(&pod, node, pressure).is_ok()
                && let Some(earlier) = self.pods.insert(pod.uid().to_owned(), pod)
            {
                self.reserved.insert(earlier.uid().to_owned(), earlier);
            }
        }
        self.reserved.keys().cloned().collect()
    }
}

#[cfg(test)]
mod tests {
    use coracle_json::json;

    use super::*;

    #[test]
    fn deferred_resizes_go_by_priority_and_then_by_age() {
        let pod = |uid: &str, priority: i32, cpu: &str| {
            let container = json!({"name": "c", "resources": {"requests": {"cpu": cpu}}});
            let pod = json!({"metadata": {"uid": uid}, "spec": {"priority": priority, "containers": [container]}});
            Arc::new(Pod::from_value(&pod).expect("a pod"))
        };
        let mut state = State::default();
        for (uid, priority) in [("old", 0), ("new", 0), ("urgent", 5), ("old", 0)] {
            state.pods.insert(uid.to_owned(), pod(uid, priority, "1"));
            state.set_deferred(&pod(uid, priority, "2"), true);
        }

        for (cpu, expected) in [("3", ""), ("4", "urgent"), ("5", "old urgent")] {
            let node = Node::from_value(&json!({"status": {"allocatable": {"cpu": cpu, "pods": "9"}}}));
            assert_eq!(state.reserve_deferred(&node.expect("a node"), &[]).join(" "), expected);
        }
    }
}
