//! The container runtime of a node: the built-in one and its CRI socket, or one in another process.

mod cni;

use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use coracle_bootstrap::DataDir;
use coracle_cri::{CgroupDriver, ImageService, PodNetwork, RuntimeService};
use coracle_cri_grpc::{RemoteConfig, RemoteRuntime};
use coracle_image::ImageStore;
use coracle_instance::remote_runtime::Record;
use coracle_instance::{HostNames, NoNetwork, RuntimeOptions, Scope};
use coracle_runtime::Runtime;

pub(crate) use self::cni::{install_plugin, remove_plugin};
use crate::scope::ProcessScope;

/// How long a start waits for a runtime in another process, which may be starting too.
const CONNECT_WAIT_MAX: Duration = Duration::from_secs(60);
const CONNECT_RETRY_DELAY: Duration = Duration::from_millis(200);

/// What a node's runtime is started with.
pub(crate) struct RuntimeSetup<'a> {
    pub options: &'a RuntimeOptions,
    pub data_dir: &'a DataDir,
    pub shim: &'a Path,
    pub names: &'a HostNames,
    pub images: ImageStore,
    /// The kubelet's root directory, if the kubelet is in this process.
    pub kubelet_root: Option<PathBuf>,
    /// The network of the built-in runtime's pods.
    pub network: Arc<dyn PodNetwork>,
}

/// A node's runtime.
pub(crate) struct NodeRuntime {
    /// With `remote`, it has no pods and only keeps the images of `coracle image` and `coracle run`.
    pub builtin: Arc<Runtime>,
    remote: Option<(Arc<RemoteRuntime>, CgroupDriver)>,
}

impl NodeRuntime {
    /// Starts the runtime or connects to it. Pods that the node ran on another runtime are removed there, so that none
    /// runs twice.
    pub async fn start(setup: RuntimeSetup<'_>, scope: &ProcessScope) -> Result<Self> {
        let RuntimeSetup { options, data_dir, shim, names, images, kubelet_root, network } = setup;
        // First, so that a mistyped endpoint costs no pod.
        let remote = match &options.remote {
            Some(config) => Some(connect(config, options.cgroup_driver).await?),
            None => None,
        };
        let socket = options.remote.as_ref().map(|config| config.socket.as_path());
        if Record::load(data_dir, names).is_some_and(|record| !socket.is_some_and(|socket| record.is_of(socket))) {
            for leftover in coracle_instance::remote_runtime::release(data_dir, names).await {
                tracing::warn!("failed to leave the previous container runtime: {leftover}");
            }
        }
        let oci_runtimes = options.oci_runtimes.clone();
        coracle_selinux::setting::initialize(data_dir.root(), options.selinux).context("--selinux")?;
        let selinux = if remote.is_some() { Ok(None) } else { coracle_selinux::setting::labels_for(data_dir.root()) };
        let settings = coracle_runtime::Config {
            oci_runtimes,
            kubelet_root,
            selinux: selinux.context("this node confines its containers, unless you pass --selinux=false")?,
            ..coracle_instance::configs::runtime_config(data_dir, shim, names)
        };
        // The network would take an empty list of pods for all that there are, and detach those of the other runtime.
        let is_idle = remote.is_some() && coracle_runtime::pod_containers(&settings.data_dir)?.is_empty();
        let network: Arc<dyn PodNetwork> = if is_idle { Arc::new(NoNetwork) } else { network };
        let builtin = Runtime::start(settings, images, network).await.context("start the runtime")?;
        let _ = scope.runtime.set(Arc::downgrade(&builtin));
        if let (Some(socket), Some((runtime, _))) = (socket, &remote) {
            for sandbox in builtin.list_pod_sandboxes().await? {
                builtin.remove_pod_sandbox(&sandbox.id).await.context("remove a pod from the built-in runtime")?;
            }
            Record::update(data_dir, names, |record| socket.clone_into(&mut record.socket))?;
            let runtime = runtime.clone();
            scope.spawn("container relist", async move { runtime.relist().await });
        }
        Ok(Self { builtin, remote })
    }

    /// Returns `None` for the built-in runtime.
    pub fn cgroup_driver(&self) -> Option<CgroupDriver> {
        self.remote.as_ref().map(|(_, driver)| *driver)
    }

    /// Returns the services for the kubelet. `images` is that of the built-in runtime.
    pub fn services(&self, images: Arc<dyn ImageService>) -> (Arc<dyn RuntimeService>, Arc<dyn ImageService>) {
        match &self.remote {
            Some((remote, _)) => (remote.clone(), remote.clone()),
            None => (self.builtin.clone(), images),
        }
    }

    /// Serves the CRI at `path` if the built-in runtime runs the pods.
    pub fn serve(&self, path: &Path, scope: &Scope) -> Result<()> {
        if self.remote.is_none() {
            let listener = listen(path).with_context(|| format!("listen on {}", path.display()))?;
            scope.spawn("CRI server", coracle_cri_grpc::serve(listener, self.builtin.clone(), self.builtin.clone()));
        }
        Ok(())
    }
}

/// Returns the default path of the CRI socket.
pub(crate) fn socket_path(names: &HostNames) -> PathBuf {
    names.run_dir.join("cri.sock")
}

fn listen(path: &Path) -> Result<tokio::net::UnixListener> {
    if let Ok(existing) = std::fs::symlink_metadata(path) {
        ensure!(std::os::unix::fs::FileTypeExt::is_socket(&existing.file_type()), "it exists and is not a socket");
        ensure!(std::os::unix::net::UnixStream::connect(path).is_err(), "another process serves it");
        std::fs::remove_file(path)?;
    }
    path.parent().map_or(Ok(()), std::fs::create_dir_all)?;
    let listener = tokio::net::UnixListener::bind(path)?;
    std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o600))?;
    Ok(listener)
}

async fn connect(config: &RemoteConfig, requested: Option<CgroupDriver>) -> Result<(Arc<RemoteRuntime>, CgroupDriver)> {
    let runtime = RemoteRuntime::new(config.clone());
    let started = Instant::now();
    let mut has_warned = false;
    while let Err(error) = async { runtime.version().await.and(runtime.list_images().await) }.await {
        let reason = match error {
            coracle_cri::Error::Unimplemented(_) => "it does not serve CRI v1; in containerd, enable the plugin cri",
            _ if started.elapsed() > CONNECT_WAIT_MAX => "the runtime is not running",
            _ => "",
        };
        ensure!(reason.is_empty(), "--container-runtime-endpoint: {reason}: {error}");
        if !std::mem::replace(&mut has_warned, true) {
            tracing::warn!(%error, "waiting up to {CONNECT_WAIT_MAX:?} for the container runtime");
        }
        tokio::time::sleep(CONNECT_RETRY_DELAY).await;
    }
    let reported = runtime.cgroup_driver().await.context("ask the runtime for its cgroup driver")?;
    let driver = reported.or(requested).unwrap_or_default();
    if let Some(requested) = requested.filter(|requested| *requested != driver) {
        tracing::warn!("--cgroup-driver={requested} has no effect: the runtime uses {driver}");
    }
    let has_systemd = Path::new("/run/systemd/system").is_dir();
    ensure!(
        driver != CgroupDriver::Systemd || has_systemd,
        "the cgroup driver is systemd, but this host does not run systemd"
    );
    Ok((runtime, driver))
}
