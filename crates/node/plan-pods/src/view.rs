//! The inputs of planning and status computation.

use std::time::{Duration, Instant};

use coracle_cri::{ContainerState, ContainerStatus, PodSandboxStatus, SandboxState};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Container, EphemeralContainer, Pod, PodSpec};

use crate::{Records, Resize};

/// A snapshot of everything known about one pod.
#[derive(Debug, Clone, Copy)]
pub struct View<'a> {
    /// The pod from the API or a static manifest, with the resources that the node has allocated.
    pub pod: &'a Pod,
    /// What the runtime has for the pod.
    pub runtime: &'a RuntimePod,
    /// What the kubelet remembers of its containers.
    pub records: &'a Records,
    /// The pod is frozen, so it is not ready whatever its probes have found.
    pub is_frozen: bool,
    /// Any resize that is pending or in progress.
    pub resize: &'a Resize,
    /// The properties of the node.
    pub node: &'a NodeInfo,
    /// The wall clock, for the times in the status.
    pub now: Timestamp,
    /// The monotonic clock, for back-offs.
    pub instant: Instant,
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
    /// What the runtime is called in the prefix of container IDs.
    pub runtime_name: String,
    /// Bytes.
    pub memory_capacity: i64,
    /// How requests and limits become cgroup values.
    pub cgroups: crate::cgroups::CgroupPolicy,
    /// The longest delay before a container restarts. `None` is upstream's default.
    pub restart_delay_max: Option<Duration>,
}

impl RuntimePod {
    /// Sorts sandboxes, and the runs of each container, newest first. Creation times only break ties, because the wall
    /// clock may have been set back.
    pub fn sort(&mut self) {
        self.sandboxes.sort_by_key(|sandbox| {
            (std::cmp::Reverse(sandbox.metadata.attempt), std::cmp::Reverse(sandbox.created_at))
        });
        self.containers.sort_by_key(|container| {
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

    /// Returns the containers with this name, newest first.
    pub(crate) fn runs<'a>(&'a self, name: &str) -> impl Iterator<Item = &'a ContainerStatus> {
        self.containers.iter().filter(move |container| container.metadata.name == name)
    }

    pub(crate) fn latest_exited(&self, name: &str) -> Option<&ContainerStatus> {
        self.runs(name).find(|container| container.state == ContainerState::Exited)
    }

    pub(crate) fn running(&self, name: &str) -> Option<&ContainerStatus> {
        self.latest(name).filter(|container| container.state == ContainerState::Running)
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
