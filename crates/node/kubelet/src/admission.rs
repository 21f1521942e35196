//! Tracks the admitted pods and their allocated resources.
//!
//! `plan-pods` makes the decisions. After a restart, allocations are recovered from pod statuses, so nothing is stored
//! on disk.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use coracle_api_types::Object;
use coracle_client::Informer;
use coracle_devices::Devices;
use coracle_host::lsm::is_apparmor_enabled;
use coracle_plan_pods::Ended;
use coracle_plan_pods::admission::{NodeState, Rejection, admit, preemption_victims};
use coracle_plan_pods::resize::{same_resources, with_reported_resources, with_resources_of};
use coracle_plan_pods::resources::pod_requests;
use k8s_openapi::api::core::v1::{Node, Pod};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::source::Workers;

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
    /// The UIDs of pods whose resize is deferred.
    deferred: BTreeSet<String>,
    /// TCP addresses on which the node's own components listen.
    host_sockets: Vec<SocketAddr>,
    unsafe_sysctls: Vec<crate::SysctlPattern>,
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
    ) -> Self {
        let (pressure, releases) = (watch::Sender::default(), watch::Sender::default());
        let (host_sockets, unsafe_sysctls) = (config.host_sockets.clone(), config.unsafe_sysctls.clone());
        let state = Mutex::new(State { host_sockets, unsafe_sysctls, ..State::default() });
        Self { node, initial_node, workers, devices, closed: CancellationToken::new(), state, pressure, releases }
    }

    fn locked(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the Node object from the informer's cache.
    pub(crate) fn node(&self) -> Arc<Node> {
        self.node.get("", self.initial_node.name()).unwrap_or_else(|| Arc::new(self.initial_node.clone()))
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

    /// Admits a new pod if it fits, preempting others if it is critical.
    pub(crate) fn admit(&self, pod: &Arc<Pod>) -> Result<(), Rejection> {
        self.devices.admit(pod)?;
        let node = self.node_with_devices();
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
            state.pods.remove(uid);
        }
        drop(state);
        for inbox in victims.iter().filter_map(|uid| self.workers.get(uid)) {
            inbox.post(|updates| updates.evict = Some(preempted()));
        }
        Ok(())
    }

    /// Allocates the pod's desired resources if they fit. Returns the pod with its allocated resources.
    pub(crate) fn resize(&self, pod: &Arc<Pod>) -> (Arc<Pod>, Resized) {
        let (node, pressure) = (self.node_with_devices(), self.pressure());
        let mut state = self.locked();
        let uid = pod.uid().to_owned();
        let Some(allocated) = state.pods.get(&uid).cloned() else { return (pod.clone(), Resized::Unchanged) };
        state.deferred.remove(&uid);
        if same_resources(pod, &allocated) {
            state.pods.insert(uid, pod.clone());
            return (pod.clone(), Resized::Unchanged);
        }
        if self.devices.cpus().prevents_resize(&allocated, pod) {
            let unchanged = Arc::new(with_resources_of(pod, &allocated));
            state.pods.insert(uid, unchanged.clone());
            let message = r#"Resize is infeasible for Guaranteed Pods alongside CPU Manager policy "static""#;
            return (unchanged, Resized::Infeasible(message.to_owned()));
        }
        if let Err(rejection) = state.check(pod, &node, &pressure) {
            let unchanged = Arc::new(with_resources_of(pod, &allocated));
            state.pods.insert(uid.clone(), unchanged.clone());
            state.deferred.insert(uid);
            return (unchanged, Resized::Deferred(rejection.message));
        }
        state.pods.insert(uid, pod.clone());
        let waiting = if pod_requests(pod) == pod_requests(&allocated) { Vec::new() } else { state.waiting() };
        drop(state);
        self.retry(&waiting);
        (pod.clone(), Resized::Allocated)
    }

    /// Frees a pod's resources and retries deferred resizes.
    pub(crate) fn release(&self, uid: &str) {
        let mut state = self.locked();
        state.deferred.remove(uid);
        if state.pods.remove(uid).is_none() {
            return;
        }
        let waiting = state.waiting();
        drop(state);
        self.releases.send_modify(|count| *count += 1);
        self.retry(&waiting);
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

    fn retry(&self, waiting: &[String]) {
        for inbox in waiting.iter().filter_map(|uid| self.workers.get(uid)) {
            inbox.post(|updates| updates.resources_freed = true);
        }
    }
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
                unsafe_sysctls: &self.unsafe_sysctls,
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
                unsafe_sysctls: &self.unsafe_sysctls,
            },
        )
    }

    fn waiting(&self) -> Vec<String> {
        self.deferred.iter().cloned().collect()
    }
}
