//! What a node gives to containers exclusively: GPUs, devices of device plugins, devices of DRA claims, and CPUs.
//!
//! The kubelet calls [`Devices::prepare`] before it creates a pod's sandbox, [`Devices::apply`] for each container, and
//! [`Devices::release`] once all containers have stopped. Each manager writes its assignments to a checkpoint before
//! they take effect. No lock that other pods need is held while a plugin is called, except that of its own resource.

mod checkpoint;
pub mod cpu;
mod dra;
mod locks;
mod plugins;
mod pod_resources;
mod reuse;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;

use coracle_api_types::Object;
use coracle_client::Client;
use coracle_cri::ContainerConfig;
use coracle_plan_pods::admission::Rejection;
use coracle_plugins::Handler;
use coracle_tasks::Task;
use k8s_openapi::api::core::v1::{Container, Pod, PodStatus};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::cpu::{CpuManager, CpuPolicy};
use crate::dra::DraManager;
use crate::plugins::PluginManager;
pub use crate::plugins::ResourceCount;
pub use crate::pod_resources::RequestCounts;

/// Why the managers cannot start.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A file that records allocations is unusable, so that a device or CPU could be given out twice.
    #[error("{}: {reason}; restore the file, or drain the node and delete it", path.display())]
    Checkpoint {
        /// The file.
        path: PathBuf,
        /// What is wrong with it.
        reason: String,
    },
    /// A socket could not be bound.
    #[error("listen on {}: {reason}", path.display())]
    Listen {
        /// The socket's path.
        path: PathBuf,
        /// The operating system's error.
        reason: std::io::Error,
    },
    /// The CPU topology cannot be read, or the policy's settings do not suit it.
    #[error("CPU manager: {0}")]
    CpuPolicy(String),
}

/// Why a pod has to wait, as the reason and message of an event.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Failure {
    /// The Event's reason, in upper camel case.
    pub reason: &'static str,
    /// The Event's message.
    pub message: String,
}

/// Emits a warning about the Node, given its reason and message.
pub type Warn = Arc<dyn Fn(&str, &str) + Send + Sync>;

/// What the managers need of the kubelet.
pub struct Config {
    /// The name of this node's Node object.
    pub node_name: String,
    /// The kubelet's root directory, which gets the sockets and checkpoints.
    pub root_dir: PathBuf,
    /// Whether containers can get exclusive CPUs.
    pub cpu: CpuPolicy,
    /// Whether the host's GPUs are devices of this node without a plugin.
    pub offers_gpus: bool,
    /// Authenticates as the node.
    pub client: Client,
    /// Reports problems as Events of the Node.
    pub warn: Warn,
    /// Ends all tasks.
    pub stop: CancellationToken,
}

/// The three managers. Clones share them.
#[derive(Clone)]
pub struct Devices {
    shared: Arc<Shared>,
    plugins: PluginManager,
    dra: DraManager,
    cpus: Arc<CpuManager>,
    requests: Arc<std::sync::Mutex<RequestCounts>>,
}

/// What all managers use.
struct Shared {
    config: Config,
    /// Signals a change of devices, their health or their availability.
    changed: watch::Sender<()>,
}

impl Shared {
    fn notify(&self) {
        self.changed.send_replace(());
    }

    /// Runs a task until the kubelet stops.
    fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        Task::finite("device manager", self.config.stop.clone().run_until_cancelled_owned(task)).spawn();
    }

    fn serve(&self, service: coracle_plugins::Service, path: PathBuf) -> Result<(), Error> {
        let listener = coracle_plugins::listen(&path).map_err(|reason| Error::Listen { path, reason })?;
        self.spawn(service.serve(listener));
        Ok(())
    }
}

impl Devices {
    /// Loads the checkpoints and accepts registrations of device plugins.
    ///
    /// # Errors
    /// If a checkpoint is unreadable, the CPU policy does not fit the machine, or the socket cannot be created.
    pub fn start(config: Config) -> Result<Self, Error> {
        let shared = Arc::new(Shared { config, changed: watch::Sender::new(()) });
        let cpus = Arc::new(CpuManager::open(shared.clone())?);
        let dra = DraManager::start(shared.clone())?;
        let plugins = PluginManager::start(shared.clone(), dra.clone())?;
        Ok(Self { plugins, dra, cpus, requests: Arc::default(), shared })
    }

    /// Looks for GPUs again in the background, if a driver or a CDI spec has changed. Call it periodically.
    pub fn follow_gpus(&self) {
        self.plugins.follow_gpus();
    }

    /// Returns the labels that the vendors' charts select, for the GPUs that have a driver.
    #[must_use]
    pub fn gpu_labels(&self) -> Vec<&'static str> {
        self.plugins.gpus().iter().filter(|gpus| !gpus.devices.is_empty()).map(|gpus| gpus.vendor.label).collect()
    }

    /// Returns why GPUs cannot be used, by the name of their resource.
    #[must_use]
    pub fn gpu_problems(&self) -> BTreeMap<&'static str, String> {
        let unusable = self.plugins.gpus().into_iter().filter(|gpus| !gpus.are_usable());
        unusable.filter_map(|gpus| Some((gpus.vendor.kind, gpus.problem?.to_string()))).collect()
    }

    /// Serves the pod-resources API. `pods` lists the pods that hold resources.
    ///
    /// # Errors
    /// If the socket cannot be created.
    pub fn serve_pod_resources(&self, pods: impl Fn() -> Vec<Arc<Pod>> + Send + Sync + 'static) -> Result<(), Error> {
        let path = self.shared.config.root_dir.join("pod-resources/kubelet.sock");
        self.shared.serve(pod_resources::service(self, Arc::new(pods)), path)
    }

    /// Returns the handler for device plugins that use `plugins_registry`.
    #[must_use]
    pub fn device_plugin_handler(&self) -> Arc<dyn Handler> {
        Arc::new(self.plugins.clone())
    }

    /// Returns the handler for DRA drivers.
    #[must_use]
    pub fn dra_handler(&self) -> Arc<dyn Handler> {
        Arc::new(self.dra.clone())
    }

    /// Returns the CPU manager.
    #[must_use]
    pub fn cpus(&self) -> &CpuManager {
        &self.cpus
    }

    /// Subscribes to changes of devices, their health and their availability.
    #[must_use]
    pub fn changes(&self) -> watch::Receiver<()> {
        self.shared.changed.subscribe()
    }

    /// Returns the extended resources of device plugins by name.
    #[must_use]
    pub fn counts(&self) -> BTreeMap<String, ResourceCount> {
        self.plugins.counts()
    }

    /// Counts the prepared ResourceClaims, and those of each driver.
    #[must_use]
    pub fn claims_in_use(&self) -> (usize, BTreeMap<String, usize>) {
        self.dra.claims_in_use()
    }

    /// Counts the requests to the pod-resources API.
    #[must_use]
    pub fn pod_resources_requests(&self) -> RequestCounts {
        *coracle_tasks::locked(&self.requests)
    }

    /// Checks what waiting would not change.
    ///
    /// # Errors
    /// If the CPU policy cannot satisfy the pod.
    pub fn admit(&self, pod: &Pod) -> Result<(), Rejection> {
        self.cpus.admit(pod)
    }

    /// Returns whether any manager may have something to do for the pod.
    #[must_use]
    pub fn concern(&self, pod: &Pod) -> bool {
        self.cpus.is_exclusive(pod) || dra::has_claims(pod) || !self.plugins.demands(pod).is_empty()
    }

    /// Assigns CPUs and devices to all containers of the pod and prepares its claims. It is idempotent and may be
    /// cancelled.
    ///
    /// # Errors
    /// If something is unavailable, or a plugin fails. What was assigned before stays assigned.
    #[coracle_tasks::boxed]
    pub async fn prepare(&self, pod: &Pod) -> Result<(), Failure> {
        let failed = |reason| move |message| Failure { reason, message };
        self.cpus.allocate(pod).map_err(failed("FailedAllocateCPUs"))?;
        self.plugins.allocate(pod).await.map_err(failed("FailedAllocateDevices"))?;
        let prepared = self.dra.prepare(pod, &|driver| self.plugins.check_dra_driver(pod, driver)).await;
        let prepared = prepared.map_err(|error| format!("Failed to prepare dynamic resources: {error}"));
        prepared.map_err(failed("FailedPrepareDynamicResources"))
    }

    /// Adds a container's devices and CPUs to its configuration, and calls the plugins that want to know of each start.
    ///
    /// # Errors
    /// If such a call fails, a GPU is gone, or a claim is not prepared.
    pub async fn apply(&self, pod: &Pod, container: &Container, config: &mut ContainerConfig) -> Result<(), Failure> {
        let failed = |reason| move |message| Failure { reason, message };
        self.plugins.pre_start(pod, container).await.map_err(failed("PreStartHookError"))?;
        self.plugins.edit(pod, container, config).map_err(failed("CreateContainerConfigError"))?;
        for claim in self.dra.claims_of(pod, container).map_err(failed("CreateContainerConfigError"))? {
            config.cdi_devices.extend(claim.devices.into_iter().flat_map(|(_, device)| device.cdi_device_ids));
        }
        let mut seen = BTreeSet::new();
        config.cdi_devices.retain(|name| seen.insert(name.clone()));
        if let Some(cpus) = self.cpus.cpuset_of(pod.uid(), &container.name) {
            config.linux.resources.cpuset_cpus = cpus.to_string();
        }
        Ok(())
    }

    /// Frees what a pod holds, and unprepares the claims that no other pod uses.
    ///
    /// # Errors
    /// If a driver fails or a checkpoint cannot be written. The call must be repeated.
    pub async fn release(&self, uid: &str) -> Result<(), Failure> {
        let freed = self.cpus.release(uid).and(self.plugins.release(uid));
        self.dra.unprepare(uid).await.map_err(|error| Failure {
            reason: "FailedUnprepareDynamicResources",
            message: format!("Failed to unprepare dynamic resources: {error}"),
        })?;
        freed.map_err(|message| Failure { reason: "FailedReleaseDevices", message })
    }

    /// Returns the UIDs of the pods that hold anything.
    #[must_use]
    pub fn holders(&self) -> BTreeSet<String> {
        [self.cpus.holders(), self.plugins.holders(), self.dra.holders()].into_iter().flatten().collect()
    }

    /// Sets `allocatedResourcesStatus` of each container to the health of its devices.
    pub fn set_health(&self, pod: &Pod, status: &mut PodStatus) {
        let statuses = [&mut status.container_statuses, &mut status.init_container_statuses];
        for status in statuses.into_iter().flatten().flatten() {
            let Some((container, _)) = reuse::containers(pod).find(|(found, _)| found.name == status.name) else {
                continue;
            };
            let mut all = self.plugins.health(pod, container);
            all.extend(self.dra.health(pod, container));
            status.allocated_resources_status = Some(all).filter(|all| !all.is_empty());
        }
    }
}
