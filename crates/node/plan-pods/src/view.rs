//! The inputs of planning and status computation.

use std::collections::BTreeMap;
use std::time::Instant;

use coracle_cri::{ContainerState, ContainerStatus, PodSandboxStatus, SandboxState};
use coracle_order::Order as _;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Container, EphemeralContainer, Pod, PodSpec};

use crate::{Backoff, ProbeKind, Resize};

/// A snapshot of everything known about one pod.
#[derive(Debug, Clone, Copy)]
pub struct View<'a> {
    /// The pod from the API or a static manifest, with the resources that the node has allocated.
    pub pod: &'a Pod,
    /// What the runtime has for the pod.
    pub runtime: &'a RuntimePod,
    /// The current results of its probes.
    pub probes: &'a Probes,
    /// Why the last attempt to start a container failed, by container name.
    pub waiting: &'a BTreeMap<String, Waiting>,
    /// The delays of containers that keep exiting.
    pub backoff: &'a Backoff,
    /// Any resize that is pending or in progress.
    pub resize: &'a Resize,
    /// The properties of the node.
    pub node: &'a NodeInfo,
    /// The wall clock, for the times in the status.
    pub now: Timestamp,
    /// The monotonic clock, for back-offs.
    pub instant: Instant,
    /// When each dead container was first seen to have exited, by ID.
    pub exits: &'a BTreeMap<String, Instant>,
}

/// A pod's sandboxes and containers in the runtime, both sorted newest first.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct RuntimePod {
    /// The current sandbox, and earlier ones that are not yet removed.
    pub sandboxes: Vec<PodSandboxStatus>,
    /// All instances of all containers, including exited ones.
    pub containers: Vec<ContainerStatus>,
}

/// Properties of the node that affect its pods.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct NodeInfo {
    /// The node's IP addresses, primary first.
    pub ips: Vec<String>,
    /// The runtime's name, which prefixes container IDs.
    pub runtime_name: String,
    /// Bytes.
    pub memory_capacity: i64,
    /// How requests and limits become cgroup values.
    pub cgroups: crate::cgroups::CgroupPolicy,
}

/// Why a container is not running: `CrashLoopBackOff`, `ErrImagePull`, ...
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Waiting {
    /// The container's `state.waiting.reason`.
    pub reason: String,
    /// The container's `state.waiting.message`.
    pub message: String,
}

/// Probe results by container ID, after thresholds have been applied.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Probes {
    verdicts: BTreeMap<(String, ProbeKind), bool>,
    /// The pod is frozen, so it is not ready whatever its probes have found.
    pub is_frozen: bool,
}

impl Probes {
    /// Records a result and returns whether it changed.
    pub fn set(&mut self, container_id: &str, kind: ProbeKind, success: bool) -> bool {
        self.verdicts.insert((container_id.to_owned(), kind), success) != Some(success)
    }

    /// Returns the result of a container's probe, if there is one yet.
    #[must_use]
    pub fn get(&self, container_id: &str, kind: ProbeKind) -> Option<bool> {
        self.verdicts.get(&(container_id.to_owned(), kind)).copied()
    }

    /// Drops the results of containers for which `keep` returns false.
    pub fn retain(&mut self, keep: impl Fn(&str) -> bool) {
        self.verdicts.retain(|(container_id, _), _| keep(container_id));
    }
}

impl RuntimePod {
    /// Sorts sandboxes, and the runs of each container, newest first. Creation times only break ties, because the wall
    /// clock may have been set back.
    pub fn sort(&mut self) {
        self.sandboxes.order_by_key(|sandbox| {
            (std::cmp::Reverse(sandbox.metadata.attempt), std::cmp::Reverse(sandbox.created_at))
        });
        self.containers.order_by_key(|container| {
            // A container that was never started shares its attempt with its replacement.
            let has_started = container.state != ContainerState::Created;
            std::cmp::Reverse((container.metadata.attempt, has_started, container.created_at))
        });
    }

    /// Returns the newest container with this name.
    #[must_use]
    pub fn latest(&self, name: &str) -> Option<&ContainerStatus> {
        self.containers.iter().find(|container| container.metadata.name == name)
    }

    pub(crate) fn latest_exited(&self, name: &str) -> Option<&ContainerStatus> {
        let exited =
            |container: &&ContainerStatus| container.metadata.name == name && container.state == ContainerState::Exited;
        self.containers.iter().find(exited)
    }

    /// Returns the newest sandbox that is ready.
    #[must_use]
    pub fn ready_sandbox(&self) -> Option<&PodSandboxStatus> {
        self.sandboxes.iter().find(|sandbox| sandbox.state == SandboxState::Ready)
    }

    /// Returns whether any container is running.
    #[must_use]
    pub fn has_running(&self) -> bool {
        self.containers.iter().any(|container| container.state == ContainerState::Running)
    }

    pub(crate) fn in_sandbox<'a>(&'a self, id: &'a str) -> impl Iterator<Item = &'a ContainerStatus> {
        self.containers.iter().filter(move |container| container.sandbox_id == id)
    }
}

/// Returns whether an init container is a sidecar, which keeps running alongside the regular containers (KEP-753).
#[must_use]
pub fn is_sidecar(container: &Container) -> bool {
    container.restart_policy.as_deref() == Some("Always")
}

static EMPTY_SPEC: std::sync::LazyLock<PodSpec> = std::sync::LazyLock::new(PodSpec::default);

impl<'a> View<'a> {
    pub(crate) fn spec(&self) -> &'a PodSpec {
        self.pod.spec.as_ref().unwrap_or(&EMPTY_SPEC)
    }

    pub(crate) fn containers(&self) -> &'a [Container] {
        &self.spec().containers
    }

    pub(crate) fn init_containers(&self) -> &'a [Container] {
        self.spec().init_containers.as_deref().unwrap_or_default()
    }

    pub(crate) fn ephemeral_containers(&self) -> &'a [EphemeralContainer] {
        self.spec().ephemeral_containers.as_deref().unwrap_or_default()
    }

    pub(crate) fn is_deleting(&self) -> bool {
        self.pod.metadata.deletion_timestamp.is_some()
    }

    /// Returns whether any regular container exists in the runtime.
    pub(crate) fn any_regular_created(&self) -> bool {
        self.containers().iter().any(|container| self.runtime.latest(&container.name).is_some())
    }

    pub(crate) fn host_network(&self) -> bool {
        self.spec().host_network == Some(true)
    }
}
