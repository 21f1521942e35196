//! The sandbox lifecycle: create, stop and remove.

use std::os::fd::{AsFd, AsRawFd};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use coracle_cri::{
    Error, NamespaceMode, PodNetworkRequest, PodSandboxConfig, PodSandboxStatus, Result, RuntimeEvent, SandboxState,
};
use coracle_host::cgroup::{Limits, WeightScale};
use coracle_host::{Context, fs as host_fs, info, mount, netns, rootless, unix};
use tokio::sync::mpsc;

use crate::client::{ShimClient, ShimEvent};
use crate::prepare;
use crate::records::{Phase, SandboxRecord, save};
use crate::runtime::{Runtime, Sandbox, blocking, internal, new_id};
use crate::shim::fork_server::READY;
use crate::spec::{Call, SHIM_FILE, ShimSpec};

/// Stops mimalloc from holding megabytes in a process that needs a few pages.
pub(crate) const SHIM_ENVIRONMENT: [(&str, &str); 2] = [("MIMALLOC_ALLOW_THP", "0"), ("MIMALLOC_PURGE_DELAY", "0")];
/// Number of digits of the sandbox ID in the name of its network namespace.
const NETNS_ID_LENGTH: usize = 24;
/// How long to wait for a shim to become ready.
const SHIM_START_WAIT_MAX: std::time::Duration = std::time::Duration::from_secs(60);
/// Size of a pod's `/dev/shm` in bytes. Source: containerd `defaultShmSize`.
const SHM_BYTES: u64 = 64 << 20;

impl Runtime {
    pub(crate) async fn run_sandbox(self: &Arc<Self>, config: &PodSandboxConfig, handler: &str) -> Result<String> {
        let oci_runtime = self.oci_runtime_for(handler, config)?;
        let needs_root =
            [(oci_runtime.is_some(), "an OCI runtime"), (prepare::users(config).is_some(), "hostUsers: false")];
        if let Some((_, feature)) = needs_root.iter().find(|(is_used, _)| *is_used && rootless::is_active()) {
            return Err(Error::FailedPrecondition(format!("{feature} needs a node that runs as root")));
        }
        let id = new_id()?;
        let mut config = config.clone();
        if config.linux.cgroup_parent.is_empty() {
            let root = self.config.shim_cgroup.rsplit_once('/').unwrap_or_default().0;
            (config.linux.cgroup_parent, config.linux.external_cgroup) = (format!("{root}/sandbox-{id}"), false);
        }
        let host_network = config.linux.security_context.namespaces.network == NamespaceMode::Node;
        let record = SandboxRecord {
            id: id.clone(),
            selinux: self.label_sandbox(&id, &config)?,
            config,
            runtime_handler: handler.to_owned(),
            oci_runtime,
            created_at: info::now_nanos(),
            phase: Phase::Creating,
            netns: (!host_network).then(|| netns::path_of(&netns_name(&self.config.netns_prefix, &id))),
            ips: Vec::new(),
            release: Some(env!("CARGO_PKG_VERSION").to_owned()),
            shim_discards: true,
        };
        match self.create_sandbox(record.clone()).await {
            Ok(sandbox) => {
                self.state().sandboxes.insert(id.clone(), sandbox);
                Ok(id)
            }
            Err(error) => {
                self.clean_up_sandbox(&record, None).await;
                Err(error)
            }
        }
    }

    async fn create_sandbox(self: &Arc<Self>, mut record: SandboxRecord) -> Result<Sandbox> {
        let runtime = self.clone();
        let for_files = record.clone();
        blocking(move || runtime.create_sandbox_files(&for_files)).await?;
        let (shim, network) = if prepare::users(&record.config).is_some() {
            // The shim must create the network namespace first, so that the pod's user namespace owns it.
            let shim = self.start_shim(&record).await?;
            (Ok(shim), self.set_up_network(&record).await)
        } else {
            // The namespace already exists, so the shim and the network can be set up concurrently.
            tokio::join!(self.start_shim(&record), self.set_up_network(&record))
        };
        record.ips = match network {
            Ok(ips) => ips,
            Err(error) => {
                if let Ok(shim) = shim {
                    shim.call_unit(Call::Shutdown).await.ok();
                }
                return Err(internal(format!("failed to setup network for sandbox {:?}: {error}", record.id)));
            }
        };
        let shim = shim?;
        record.phase = Phase::Ready;
        if let Err(error) = self.save_sandbox(&record).await {
            shim.call_unit(Call::Shutdown).await.ok();
            return Err(error);
        }
        Ok(Sandbox { record, shim: Some(shim), lifecycle_lock: Arc::default() })
    }

    async fn save_sandbox(&self, record: &SandboxRecord) -> Result<()> {
        let dirs = self.dirs.clone();
        let record = record.clone();
        blocking(move || dirs.save_sandbox(&record).map_err(internal)).await
    }

    fn create_sandbox_files(&self, record: &SandboxRecord) -> Result<()> {
        let dir = self.dirs.sandbox(&record.id);
        let run = self.dirs.sandbox_run(&record.id);
        for dir in [&dir, &run] {
            std::fs::create_dir_all(dir).context(|| format!("create {}", dir.display())).map_err(internal)?;
        }
        self.dirs.save_sandbox(record).map_err(internal)?;
        let config = &record.config;
        if !config.log_directory.is_empty() {
            let path = &config.log_directory;
            std::fs::create_dir_all(path).context(|| format!("create {path}")).map_err(internal)?;
        }
        let namespaces = &config.linux.security_context.namespaces;
        write_etc(&dir, config).map_err(internal)?;
        if namespaces.ipc != NamespaceMode::Node {
            let shm = self.dirs.shm(&record.id);
            std::fs::create_dir_all(&shm).context(|| format!("create {}", shm.display())).map_err(internal)?;
            let flags = mount::Flags::NOSUID | mount::Flags::NODEV | mount::Flags::NOEXEC;
            mount::mount("shm", &shm, "tmpfs", flags, &format!("size={SHM_BYTES},mode=1777")).map_err(internal)?;
            if let Some(map) = prepare::users(config) {
                // Not an idmapped mount, which tmpfs supports only since Linux 6.3.
                std::os::unix::fs::chown(&shm, Some(map.uid(0)), Some(map.gid(0))).map_err(internal)?;
            }
        }
        let parent = self.cgroups.group(&config.linux.cgroup_parent).map_err(internal)?;
        let own = self.cgroups.group(&record.cgroup()).map_err(internal)?;
        own.create().map_err(internal)?;
        if let (Some(resources), false) = (&config.linux.resources, config.linux.external_cgroup) {
            parent.set(&Limits { weight_scale: WeightScale::Pod, ..prepare::limits(resources) }).map_err(internal)?;
        }
        let shims = self.cgroups.group(&self.config.shim_cgroup).map_err(internal)?;
        shims.create().map_err(internal)?;
        let users = prepare::users(config);
        if let (Some(path), None) = (&record.netns, &users) {
            netns::create_at(path).map_err(internal)?;
        }
        let mut sysctls = Vec::new();
        if record.netns.is_some() {
            sysctls.extend(network_sysctls());
        }
        sysctls.extend(config.linux.sysctls.iter().map(|(name, value)| (name.clone(), value.clone())));
        let spec = ShimSpec {
            sandbox_id: record.id.clone(),
            netns: record.netns.clone(),
            own_ipc: namespaces.ipc != NamespaceMode::Node,
            hostname: config.hostname.clone(),
            shared_pid: namespaces.pid == NamespaceMode::Pod,
            selinux_label: record.selinux.as_ref().and_then(|labels| labels.process.clone()),
            sysctls,
            users,
            socket: self.dirs.socket(&record.id),
            cgroup_procs: shims.procs_files(),
            sandbox_procs: own.procs_files(),
            tracked_group: (!self.cgroups.has_hierarchy()).then(|| self.config.shim_cgroup.clone()),
            containers: self.dirs.containers(),
            standalone: None,
        };
        save(&dir.join(SHIM_FILE), &spec).map_err(internal)
    }

    async fn start_shim(self: &Arc<Self>, record: &SandboxRecord) -> Result<Arc<ShimClient>> {
        let dir = self.dirs.sandbox(&record.id);
        self.check_not_stopping()?;
        if !self.request_from_fork_server(&dir).await? {
            // The same signal may have ended the fork server's child.
            self.check_not_stopping()?;
            self.run_shim(&dir).await?;
        }
        self.connect_shim(&record.id)
    }

    fn check_not_stopping(&self) -> Result<()> {
        if self.is_stopping.load(Ordering::SeqCst) {
            return Err(Error::Unavailable("the runtime is stopping".into()));
        }
        Ok(())
    }

    pub(crate) fn shim_command(&self) -> tokio::process::Command {
        let program = match &self.shim_program {
            Some(file) => PathBuf::from(format!("/proc/self/fd/{}", file.as_raw_fd())),
            None if self.config.shim_exe.exists() => self.config.shim_exe.clone(),
            // The file was replaced before this process started, so a container can overwrite nothing that is run again.
            None => PathBuf::from("/proc/self/exe"),
        };
        let mut command = tokio::process::Command::new(program);
        command.arg0(&self.config.shim_exe).env_clear().envs(SHIM_ENVIRONMENT);
        command
    }

    /// Requests a shim from the fork server. Returns `false` if the fork server is unavailable.
    async fn request_from_fork_server(&self, dir: &Path) -> Result<bool> {
        let fork_server = self.fork_server.get_or_try_init(|| async {
            let (ours, theirs) = unix::pair().map_err(internal)?;
            let mut command = self.shim_command();
            command.arg("shims").stdin(std::process::Stdio::from(theirs));
            command.stdout(std::process::Stdio::null()).stderr(std::process::Stdio::null());
            // It exits when this process closes the socket; tokio reaps it.
            command.spawn().map(|_| Arc::new(ours)).context(|| "start the fork server".to_owned()).map_err(internal)
        });
        let fork_server = match fork_server.await {
            Ok(fork_server) => fork_server.clone(),
            Err(error) => {
                tracing::warn!(%error, "fork server unavailable, starting the shim directly");
                return Ok(false);
            }
        };
        let dir = dir.to_string_lossy().into_owned();
        let request = blocking(move || {
            let (ours, theirs) = unix::pair().map_err(internal)?;
            if unix::send(fork_server.as_ref(), dir.as_bytes(), &[theirs.as_fd()]).is_err() {
                return Ok(None);
            }
            drop(theirs);
            Ok(unix::receive(&ours).ok().flatten().map(|message| message.bytes))
        });
        let response = tokio::time::timeout(SHIM_START_WAIT_MAX, request).await;
        match response.map_err(|_| Error::DeadlineExceeded("timed out waiting for the shim to start".into()))?? {
            None => Ok(false),
            Some(reply) if reply == READY => Ok(true),
            Some(reply) => Err(internal(String::from_utf8_lossy(&reply).trim())),
        }
    }

    async fn run_shim(&self, dir: &Path) -> Result<()> {
        let mut command = self.shim_command();
        command.arg("shim").arg(dir);
        command.stdin(std::process::Stdio::null()).kill_on_drop(true);
        let output = tokio::time::timeout(SHIM_START_WAIT_MAX, command.output()).await;
        let output = output.map_err(|_| Error::DeadlineExceeded("timed out waiting for the shim to start".into()))?;
        let output = output.context(|| "start the shim".to_owned()).map_err(internal)?;
        if !output.status.success() {
            return Err(internal(String::from_utf8_lossy(&output.stderr).trim()));
        }
        Ok(())
    }

    /// Connects to a shim and spawns a task that handles its events.
    pub(crate) fn connect_shim(self: &Arc<Self>, sandbox_id: &str) -> Result<Arc<ShimClient>> {
        let (sender, mut events) = mpsc::unbounded_channel();
        let shim = Arc::new(ShimClient::connect(&self.dirs.socket(sandbox_id), sender)?);
        let runtime = Arc::downgrade(self);
        let id = sandbox_id.to_owned();
        coracle_tasks::Task::finite("shim events", async move {
            while let Some(events) = events.recv().await {
                let Some(runtime) = runtime.upgrade() else { return };
                match events {
                    ShimEvent::Exited { container, state } => runtime.container_exited(&container, state),
                    ShimEvent::Lost => return runtime.shim_lost(&id).await,
                }
            }
        })
        .spawn();
        Ok(shim)
    }

    async fn set_up_network(&self, record: &SandboxRecord) -> Result<Vec<String>> {
        match network_request(record) {
            Some(request) => Ok(self.network.setup(&request).await?.ips),
            None => Ok(Vec::new()),
        }
    }

    /// Handles a lost connection: reconnects, or stops the sandbox if the shim has exited.
    async fn shim_lost(self: &Arc<Self>, sandbox_id: &str) {
        let Ok(sandbox) = self.sandbox(sandbox_id) else { return };
        if sandbox.record.phase != Phase::Ready || sandbox.shim.is_none() {
            return;
        }
        // The shim also closes the connection if this process reads too slowly.
        if let Ok(shim) = self.connect_shim(sandbox_id) {
            if let Some(sandbox) = self.state().sandboxes.get_mut(sandbox_id) {
                sandbox.shim = Some(shim.clone());
            }
            return self.sync_states(sandbox_id, &shim).await;
        }
        tracing::warn!(object = sandbox_id, "shim exited unexpectedly");
        if let Some(sandbox) = self.state().sandboxes.get_mut(sandbox_id) {
            sandbox.shim = None;
        }
        if let Err(error) = self.stop_sandbox(sandbox_id).await {
            tracing::warn!(object = sandbox_id, %error, "failed to stop sandbox without a shim");
            // The exits wake the kubelet, which tries again.
            self.mark_containers_lost(sandbox_id).await;
        }
    }

    pub(crate) async fn stop_sandbox(self: &Arc<Self>, id: &str) -> Result<()> {
        let Ok(sandbox) = self.sandbox(id) else { return Ok(()) };
        let _guard = sandbox.lifecycle_lock.lock().await;
        let Ok(sandbox) = self.sandbox(id) else { return Ok(()) };
        if sandbox.record.phase == Phase::NotReady {
            return Ok(());
        }
        // A process that cannot be killed keeps the sandbox, with its shim, address and mounts.
        self.kill_processes(id).await?;

        // From here on the shim's exit is expected.
        if let Some(sandbox) = self.state().sandboxes.get_mut(id) {
            sandbox.shim = None;
        }
        self.tear_down_sandbox(&sandbox.record, sandbox.shim.as_deref()).await?;
        let mut record = sandbox.record.clone();
        record.phase = Phase::NotReady;
        // A full disk must not keep the pod that filled it from being removed. The next start stops the sandbox again.
        if let Err(error) = self.save_sandbox(&record).await {
            tracing::warn!(object = id, %error, "failed to record that the sandbox has stopped");
        }
        if let Some(sandbox) = self.state().sandboxes.get_mut(id) {
            sandbox.shim = None;
            sandbox.record = record;
        }
        let pod_uid = sandbox.record.config.metadata.uid.clone();
        self.emit(RuntimeEvent::SandboxStopped { sandbox_id: id.to_owned(), pod_uid });
        Ok(())
    }

    /// Kills the processes of a sandbox and releases its network and mounts.
    async fn tear_down_sandbox(self: &Arc<Self>, record: &SandboxRecord, shim: Option<&ShimClient>) -> Result<()> {
        if let Some(shim) = shim
            && let Err(error) = shim.call_unit(Call::Shutdown).await
        {
            tracing::debug!(sandbox = record.id, %error, "shim did not respond to shutdown");
        }
        self.mark_containers_lost(&record.id).await;
        if let Some(request) = network_request(record) {
            self.network.teardown(&request).await?;
        }
        let runtime = self.clone();
        let record = record.clone();
        blocking(move || {
            if let Ok(group) = runtime.cgroups.group(&record.cgroup()) {
                group.remove().map_err(internal)?;
            }
            if let Some(path) = &record.netns {
                netns::remove_at(path).map_err(internal)?;
            }
            for mounted in [runtime.dirs.shm(&record.id), runtime.dirs.proc(&record.id)] {
                mount::umount_detach(&mounted).map_err(internal)?;
            }
            host_fs::remove_all(&runtime.dirs.sandbox_run(&record.id)).map_err(internal)
        })
        .await
    }

    pub(crate) async fn remove_sandbox(self: &Arc<Self>, id: &str) -> Result<()> {
        let Ok(sandbox) = self.sandbox(id) else { return Ok(()) };
        self.stop_sandbox(id).await?;
        let containers = {
            let state = self.state();
            let in_sandbox = state.containers.values().filter(|container| container.record.sandbox_id == id);
            in_sandbox.map(|container| container.record.id.clone()).collect::<Vec<_>>()
        };
        for container in containers {
            self.delete_container(&container).await?;
        }
        let runtime = self.clone();
        let record = sandbox.record.clone();
        blocking(move || runtime.remove_sandbox_files(&record)).await?;
        self.state().sandboxes.remove(id);
        Ok(())
    }

    fn remove_sandbox_files(&self, record: &SandboxRecord) -> Result<()> {
        let parent = record.config.linux.cgroup_parent.trim_end_matches('/');
        if let Ok(group) = self.cgroups.group(parent) {
            // Remove cgroups of unknown containers, as left by a crash.
            for name in group.children().iter().filter(|name| is_id(name)) {
                if !self.state().containers.contains_key(name)
                    && let Ok(child) = self.cgroups.group(&format!("{parent}/{name}"))
                {
                    drop(child.remove_empty());
                }
            }
            if !record.config.linux.external_cgroup {
                // It stays if another sandbox of the same pod still uses it.
                group.remove_if_unused();
                if record.oci_runtime.is_some() {
                    crate::oci::remove_cgroup(parent);
                }
            }
        }
        host_fs::remove_all(&self.dirs.sandbox(&record.id)).map_err(internal)?;
        self.state().levels.remove(&record.id);
        Ok(())
    }

    /// Cleans up a sandbox whose creation failed or was interrupted.
    pub(crate) async fn clean_up_sandbox(self: &Arc<Self>, record: &SandboxRecord, shim: Option<&ShimClient>) {
        if let Err(error) = self.tear_down_sandbox(record, shim).await {
            tracing::warn!(object = record.id, %error, "failed to tear down sandbox");
            return;
        }
        let runtime = self.clone();
        let files = record.clone();
        if let Err(error) = blocking(move || runtime.remove_sandbox_files(&files)).await {
            tracing::warn!(object = record.id, %error, "failed to remove sandbox files");
        }
    }

    pub(crate) fn sandbox_status(sandbox: &Sandbox) -> PodSandboxStatus {
        let record = &sandbox.record;
        // A sandbox without a shim cannot start containers, even while it is still being stopped. The kubelet replaces
        // one that is too old, and its containers get their grace period.
        let ready = record.phase == Phase::Ready && sandbox.shim.is_some() && !record.is_too_old();
        PodSandboxStatus {
            id: record.id.clone(),
            metadata: record.config.metadata.clone(),
            state: if ready { SandboxState::Ready } else { SandboxState::NotReady },
            created_at: record.created_at,
            ips: record.ips.clone(),
            labels: record.config.labels.clone(),
            annotations: record.config.annotations.clone(),
            runtime_handler: record.runtime_handler.clone(),
            namespaces: record.config.linux.security_context.namespaces.clone(),
        }
    }
}

/// Returns the default sysctls of a pod's network namespace, which let unprivileged programs bind low ports and ping.
/// Source: containerd `enable_unprivileged_ports` and `enable_unprivileged_icmp`, on by default since 2.0.
pub(crate) fn network_sysctls() -> [(String, String); 2] {
    // The kernel rejects a group that the user namespace does not have.
    let last_group =
        rootless::current().map_or(u32::MAX, rootless::Rootless::highest_gid).min(i32::MAX.cast_unsigned());
    [
        ("net.ipv4.ip_unprivileged_port_start".to_owned(), "0".to_owned()),
        ("net.ipv4.ping_group_range".to_owned(), format!("0 {last_group}")),
    ]
}

/// Returns whether `name` has the format of [`new_id`].
pub(crate) fn is_id(name: &str) -> bool {
    name.len() == 64 && name.bytes().all(|byte| byte.is_ascii_hexdigit())
}

/// The prefix identifies the owner in the output of tools such as `ip netns`.
fn netns_name(prefix: &str, id: &str) -> String {
    format!("{prefix}-{}", id.get(..NETNS_ID_LENGTH).unwrap_or(id))
}

/// Returns whether `name` is a network namespace of a runtime with this `netns_prefix`.
#[must_use]
pub fn is_netns_name(prefix: &str, name: &str) -> bool {
    let id = name.strip_prefix(prefix).and_then(|rest| rest.strip_prefix('-'));
    id.is_some_and(|id| id.len() == NETNS_ID_LENGTH && id.bytes().all(|byte| byte.is_ascii_hexdigit()))
}

/// Builds the pod network request for a sandbox. Returns `None` for `hostNetwork` pods.
pub(crate) fn network_request(record: &SandboxRecord) -> Option<PodNetworkRequest> {
    let path = record.netns.as_ref()?;
    let metadata = &record.config.metadata;
    Some(PodNetworkRequest {
        sandbox_id: record.id.clone(),
        pod_name: metadata.name.clone(),
        pod_namespace: metadata.namespace.clone(),
        pod_uid: metadata.uid.clone(),
        netns_path: path.to_string_lossy().into_owned(),
        port_mappings: record.config.port_mappings.clone(),
        ips: record.ips.clone(),
        annotations: record.config.annotations.clone(),
        cgroup_parent: record.config.linux.cgroup_parent.clone(),
        dns_config: record.config.dns_config.clone(),
    })
}

/// Writes the files in `/etc` that the pod's containers share.
fn write_etc(dir: &Path, config: &PodSandboxConfig) -> coracle_host::Result<()> {
    let write = |name: &str, text: &str| host_fs::replace(&dir.join(name), text.as_bytes(), false);
    let host_file = |path: &str| std::fs::read_to_string(path).unwrap_or_default();
    match &config.dns_config {
        Some(dns) => {
            let mut text = String::new();
            if !dns.searches.is_empty() {
                text += &format!("search {}\n", dns.searches.join(" "));
            }
            for server in &dns.servers {
                text += &format!("nameserver {server}\n");
            }
            if !dns.options.is_empty() {
                text += &format!("options {}\n", dns.options.join(" "));
            }
            write("resolv.conf", &text)?;
        }
        None => write("resolv.conf", &host_file("/etc/resolv.conf"))?,
    }
    let hostname = if config.hostname.is_empty() { info::machine().hostname } else { config.hostname.clone() };
    write("hostname", &format!("{hostname}\n"))?;
    write("hosts", &host_file("/etc/hosts"))
}
