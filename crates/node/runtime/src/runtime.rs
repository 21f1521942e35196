//! The runtime's configuration, in-memory state and startup.

use std::collections::{BTreeMap, BTreeSet};
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use coracle_cri::{Error, PodNetwork, Result, RuntimeEvent};
use coracle_host::caps::Caps;
use coracle_host::cgroup::Cgroups;
use coracle_host::mount::{self, Attributes};
use coracle_host::{Context, info};
use coracle_image::{Digest, ImageStore};
use data_encoding::HEXLOWER;
use tokio::sync::{broadcast, watch};

use crate::client::ShimClient;
use crate::records::{ContainerRecord, Directories, SandboxRecord};
use crate::spec::RunState;

/// Capacity of the event channel. A receiver that falls further behind must relist.
const EVENTS_MAX: usize = 4096;

/// Configuration of the runtime.
#[derive(Debug, Clone)]
pub struct Config {
    /// Directory for persistent state: `<data-dir>/runtime`.
    pub data_dir: PathBuf,
    /// Directory for sockets and other transient state: `/run/coracle/...`.
    pub run_dir: PathBuf,
    /// The executable that implements the `shim` subcommand, normally this binary.
    pub shim_exe: PathBuf,
    /// Absolute path of the cgroup for all shims, outside the cgroups of the server and of the pods.
    pub shim_cgroup: String,
    /// Prefix for the names of network namespaces and of the default AppArmor profile, which identifies their cluster.
    pub netns_prefix: String,
    /// The absolute path of an OCI runtime for each of these RuntimeClass handlers.
    pub oci_runtimes: BTreeMap<String, PathBuf>,
    /// The labels of the host's container policy, if new pods are to be confined by SELinux.
    pub selinux: Option<coracle_selinux::Labels>,
    /// The directory that the node's pods see as `/var/lib/kubelet`, or `None` if the kubelet is another program.
    pub kubelet_root: Option<PathBuf>,
}

impl Config {
    /// Returns the default configuration for the given directories.
    #[must_use]
    pub fn new(data_dir: impl Into<PathBuf>, run_dir: impl Into<PathBuf>) -> Self {
        Self {
            data_dir: data_dir.into(),
            run_dir: run_dir.into(),
            shim_exe: "/proc/self/exe".into(),
            shim_cgroup: "/coracle/shims".into(),
            netns_prefix: "coracle".into(),
            oci_runtimes: BTreeMap::new(),
            selinux: None,
            kubelet_root: None,
        }
    }
}

/// Manages the sandboxes and containers of this host. Dropping it leaves them running.
pub struct Runtime {
    pub(crate) config: Config,
    pub(crate) dirs: Directories,
    pub(crate) images: ImageStore,
    pub(crate) network: Arc<dyn PodNetwork>,
    pub(crate) cgroups: Cgroups,
    pub(crate) own_caps: Caps,
    pub(crate) boot_id: String,
    /// A read-only bind mount of the shim executable, which containers can reach through `/proc/self/exe` and must not
    /// overwrite. It also pins the version when the file is replaced.
    pub(crate) shim_program: Option<OwnedFd>,
    /// The socket to the fork server, which is started for the first pod.
    pub(crate) fork_server: tokio::sync::OnceCell<Arc<OwnedFd>>,
    pub(crate) features: tokio::sync::OnceCell<coracle_cri::RuntimeFeatures>,
    pub(crate) readiness: crate::readiness::Readiness,
    /// See [`Self::refuse_new_sandboxes`].
    pub(crate) is_stopping: AtomicBool,
    /// Held while the writable layers are measured for a list of statistics.
    pub(crate) layer_walk: Arc<tokio::sync::Mutex<()>>,
    state: Mutex<State>,
    weak_self: std::sync::Weak<Self>,
    pub(crate) events: broadcast::Sender<RuntimeEvent>,
}

#[derive(Default)]
pub(crate) struct State {
    pub sandboxes: BTreeMap<String, Sandbox>,
    pub containers: BTreeMap<String, Container>,
    /// By sandbox, including those that are still being created.
    pub levels: BTreeMap<String, crate::selinux::HeldLevel>,
}

#[derive(Clone)]
pub(crate) struct Sandbox {
    pub record: SandboxRecord,
    pub shim: Option<Arc<ShimClient>>,
    /// Serializes changes to the sandbox.
    pub lifecycle_lock: Arc<tokio::sync::Mutex<()>>,
}

#[derive(Clone)]
pub(crate) struct Container {
    pub record: Arc<ContainerRecord>,
    pub run: RunState,
    /// Becomes true when the container has exited.
    pub exited: watch::Sender<bool>,
    /// Serializes changes to the container.
    pub lifecycle_lock: Arc<tokio::sync::Mutex<()>>,
    /// The last measurement of its writable layer.
    pub layer: Arc<Mutex<crate::stats::LayerUsage>>,
}

impl Container {
    pub fn new(record: ContainerRecord, run: RunState) -> Self {
        let exited = watch::Sender::new(run.finished_at != 0);
        Self { record: Arc::new(record), run, exited, lifecycle_lock: Arc::default(), layer: Arc::default() }
    }

    pub fn is_running(&self) -> bool {
        self.run.started_at != 0 && self.run.finished_at == 0
    }
}

impl Runtime {
    /// Starts the runtime: adopts running pods and removes partially created ones.
    #[coracle_tasks::boxed]
    pub async fn start(config: Config, images: ImageStore, network: Arc<dyn PodNetwork>) -> Result<Arc<Self>> {
        let dirs = Directories { data: config.data_dir.clone(), run: config.run_dir.clone() };
        dirs.prepare().map_err(internal)?;
        let cgroups = Cgroups::discover().map_err(internal)?;
        let own_caps = coracle_host::caps::effective().map_err(internal)?;
        for controller in ["cpu", "memory", "pids"].into_iter().filter(|name| !cgroups.has_controller(name)) {
            if cgroups.skips(controller) {
                // The checks of the host report it once, with the cure.
                continue;
            }
            tracing::warn!("this node has no {controller} cgroup controller and cannot enforce such limits");
        }
        let shim_program = read_only(&config.shim_exe)
            .inspect_err(|error| tracing::warn!(%error, "failed to mount the shim executable read-only"));
        let runtime = Arc::new_cyclic(|weak_self| Self {
            shim_program: shim_program.ok(),
            fork_server: tokio::sync::OnceCell::new(),
            features: tokio::sync::OnceCell::new(),
            weak_self: weak_self.clone(),
            dirs,
            images,
            network,
            cgroups,
            own_caps,
            boot_id: info::boot_id(),
            readiness: Default::default(),
            is_stopping: AtomicBool::new(false),
            layer_walk: Arc::default(),
            state: Mutex::default(),
            events: broadcast::Sender::new(EVENTS_MAX),
            config,
        });
        runtime.adopt().await?;
        Ok(runtime)
    }

    /// Starts no further shim, because this process is stopping.
    ///
    /// At a logout, systemd signals all processes together. The kubelet would replace the sandboxes that end, and systemd
    /// would wait 90 s for their shims.
    pub fn refuse_new_sandboxes(&self) {
        self.is_stopping.store(true, Ordering::SeqCst);
    }

    /// Returns the image store.
    #[must_use]
    pub fn images(&self) -> &ImageStore {
        &self.images
    }

    /// Returns an owned handle, for tasks that outlive a call.
    pub(crate) fn to_arc(&self) -> Arc<Self> {
        self.weak_self.upgrade().expect("the caller holds an Arc of the runtime")
    }

    pub(crate) fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn sandbox(&self, id: &str) -> Result<Sandbox> {
        let found = self.state().sandboxes.get(id).cloned();
        found.ok_or_else(|| Error::NotFound(format!("an error occurred when try to find sandbox {id:?}: not found")))
    }

    pub(crate) fn container(&self, id: &str) -> Result<Container> {
        let found = self.state().containers.get(id).cloned();
        found.ok_or_else(|| Error::NotFound(format!("an error occurred when try to find container {id:?}: not found")))
    }

    /// Returns the shim of a container's sandbox.
    pub(crate) fn shim_of(&self, container: &Container) -> Result<Arc<ShimClient>> {
        let sandbox = self.sandbox(&container.record.sandbox_id)?;
        sandbox.shim.ok_or_else(|| {
            Error::FailedPrecondition(format!("sandbox container {:?} is not running", container.record.sandbox_id))
        })
    }

    /// Returns the layers that existing containers use.
    pub(crate) fn layers_in_use(&self) -> BTreeSet<Digest> {
        let state = self.state();
        state.containers.values().flat_map(|container| container.record.layers.iter().cloned()).collect()
    }

    pub(crate) fn emit(&self, event: RuntimeEvent) {
        // Fails only if there are no subscribers.
        self.events.send(event).ok();
    }

    pub(crate) fn pod_uid(&self, sandbox_id: &str) -> String {
        let state = self.state();
        state.sandboxes.get(sandbox_id).map(|sandbox| sandbox.record.config.metadata.uid.clone()).unwrap_or_default()
    }
}

pub(crate) fn read_only(program: &Path) -> coracle_host::Result<OwnedFd> {
    let program = program.canonicalize().context(|| format!("resolve {}", program.display()))?;
    let tree = mount::clone_tree(&program, false)?;
    let attributes = Attributes { readonly: true, recursive: false, propagation: Some(mount::Propagation::Private) };
    mount::set_attributes(&tree, attributes)?;
    Ok(tree)
}

pub(crate) fn internal(error: impl std::fmt::Display) -> Error {
    Error::Internal(error.to_string())
}

/// Runs `work` on a blocking thread.
pub(crate) async fn blocking<T: Send + 'static>(work: impl FnOnce() -> Result<T> + Send + 'static) -> Result<T> {
    coracle_tasks::spawn_blocking(work).await.map_err(internal)?
}

/// Generates a random ID of 64 hex digits.
pub(crate) fn new_id() -> Result<String> {
    use std::io::Read;
    let mut bytes = [0; 32];
    let mut source = std::fs::File::open("/dev/urandom").map_err(internal)?;
    source.read_exact(&mut bytes).map_err(internal)?;
    Ok(HEXLOWER.encode(&bytes))
}
