//! The container lifecycle: create, start, stop and remove.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use coracle_cri::{
    ContainerConfig, ContainerState, ContainerStatus, Error, LinuxContainerResources, LinuxContainerUser,
    PodSandboxConfig, Result, RuntimeEvent,
};
use coracle_host::{Context, fs as host_fs, info};
use coracle_image::{Claim, ImageRecord};

use crate::client::into_result;
use crate::image_volumes;
use crate::prepare;
use crate::records::{ContainerRecord, Phase, create_public_dir, save};
use crate::runtime::{Container, Runtime, blocking, internal, new_id};
use crate::selinux;
use crate::shim::START_ERROR_CODE;
use crate::signals;
use crate::spec::{Call, ContainerSpec, Response, RunState, SPEC_FILE};

/// Exit code of a container whose exit was not observed. Source: containerd `unknownExitCode`.
const UNKNOWN_EXIT_CODE: i32 = 255;
/// How long to wait for a killed process to exit.
const KILL_WAIT_MAX: Duration = Duration::from_secs(30);

impl Runtime {
    pub(crate) async fn add_container(
        self: &Arc<Self>,
        sandbox_id: &str,
        config: &ContainerConfig,
        sandbox_config: &PodSandboxConfig,
    ) -> Result<String> {
        let sandbox = self.sandbox(sandbox_id)?;
        if sandbox.record.phase != Phase::Ready {
            return Err(Error::FailedPrecondition(format!("sandbox container {sandbox_id:?} is not running")));
        }
        let id = new_id()?;
        let runtime = self.clone();
        let config = config.clone();
        let mut sandbox_config = sandbox_config.clone();
        // The request may have left it to the runtime.
        sandbox_config.linux.cgroup_parent.clone_from(&sandbox.record.config.linux.cgroup_parent);
        let new = id.clone();
        let owner_id = sandbox_id.to_owned();
        // The claim protects the layers until the container is registered.
        let (record, _claim) = blocking(move || {
            let created = runtime.create_container_files(&new, &owner_id, config, &sandbox_config);
            created.inspect_err(|_| {
                runtime.remove_container_files(&new, &format!("{}/{new}", sandbox_config.linux.cgroup_parent))
            })
        })
        .await?;
        self.state().containers.insert(id.clone(), Container::new(record, RunState::default()));
        Ok(id)
    }

    fn create_container_files(
        &self,
        id: &str,
        sandbox_id: &str,
        config: ContainerConfig,
        sandbox: &PodSandboxConfig,
    ) -> Result<(ContainerRecord, Claim)> {
        let (image, claim) = self.claim_image(&config)?;
        let image_config = self.images.image_config(&image.id).map_err(internal)?;
        let program = self.sandbox(sandbox_id)?.record.oci_runtime;
        let mut prepared = prepare::container(prepare::Request {
            id,
            sandbox_id,
            config: &config,
            sandbox,
            image: &image_config,
            layers: prepare::layer_dirs(&image, &self.images, &self.dirs),
            dirs: &self.dirs,
            images: &self.images,
            own_caps: self.own_caps,
            instance: &self.config.netns_prefix,
            has_oci_runtime: program.is_some(),
            kubelet_root: self.config.kubelet_root.as_deref(),
        })?;
        let dir = self.dirs.container(id);
        let anonymous = image_volumes::create(&image_config, &config, &prepared.spec.layers, &dir);
        prepared.spec.mounts.extend(anonymous.map_err(internal)?);
        prepared.spec.mounts.sort_by_key(|mount| mount.target.components().count());
        for name in ["", "upper", "work", "rootfs"] {
            create_public_dir(&dir.join(name)).map_err(internal)?;
        }
        prepare_user_namespace_dirs(&prepared.spec).map_err(internal)?;
        self.confine(sandbox_id, &config, &mut prepared.spec)?;
        let cgroup = format!("{}/{id}", sandbox.linux.cgroup_parent.trim_end_matches('/'));
        let group = self.cgroups.group(&cgroup).map_err(internal)?;
        group.create().map_err(|error| match error.errno() {
            libc::ENOMEM => Error::ResourceExhausted(format!(
                "the memory limit of {} bytes is too low to create a container",
                config.linux.resources.memory_limit
            )),
            _ => internal(error),
        })?;
        group.set_container_defaults().map_err(internal)?;
        group.set(&prepare::limits(&config.linux.resources)).map_err(internal)?;
        group.set_devices(&prepared.device_rules).map_err(internal)?;
        let log_path = (!config.log_path.is_empty() && !sandbox.log_directory.is_empty())
            .then(|| Path::new(&sandbox.log_directory).join(&config.log_path));
        if let Some(dir) = log_path.as_deref().and_then(Path::parent) {
            std::fs::create_dir_all(dir).context(|| format!("create {}", dir.display())).map_err(internal)?;
        }
        prepared.spec.oci = program.map(|program| crate::oci::spec(program, &config, &prepared)).transpose()?;
        prepared.spec.cgroup = cgroup.clone();
        prepared.spec.cgroup_procs = group.procs_files();
        prepared.spec.cgroup_namespace = group.create_namespace().map_err(internal)?;
        prepared.spec.hierarchies = self.cgroups.hierarchies();
        prepared.spec.log_path.clone_from(&log_path);
        crate::hooks::write_bundle(&config, &prepared)?;
        save(&dir.join(SPEC_FILE), &prepared.spec).map_err(internal)?;
        let record = ContainerRecord {
            id: id.to_owned(),
            sandbox_id: sandbox_id.to_owned(),
            created_at: info::now_nanos(),
            image_ref: image_ref(&image),
            image_id: image.id.to_string(),
            layers: self.layers_of(&image, &config),
            cgroup,
            log_path,
            uid: prepared.user.uid,
            gid: prepared.user.gid,
            groups: prepared.user.groups,
            stop_signal: config.stop_signal.clone().unwrap_or(image_config.config.stop_signal),
            config,
        };
        self.dirs.save_container(&record).map_err(internal)?;
        Ok((record, claim))
    }

    /// Gives the container and its files their SELinux labels, if its sandbox has any.
    fn confine(&self, sandbox_id: &str, config: &ContainerConfig, spec: &mut ContainerSpec) -> Result<()> {
        let of_sandbox = self.sandbox(sandbox_id)?.record.selinux;
        let Some(labels) = selinux::label_container(of_sandbox.as_ref(), &config.linux.security_context)? else {
            return Ok(());
        };
        let own_dirs = [self.dirs.sandbox(sandbox_id), self.dirs.container(&spec.id)];
        let volumes = selinux::volumes_of(spec, &config.mounts, &own_dirs);
        selinux::apply(&labels, spec, &volumes)
    }

    /// Finds the container's image and claims its layers, so that they survive a concurrent removal of the image.
    fn claim_image(&self, config: &ContainerConfig) -> Result<(ImageRecord, Claim)> {
        let find = || {
            let found = self.images.find(&config.image);
            found.ok_or_else(|| Error::NotFound(format!("failed to resolve image {:?}: not found", config.image)))
        };
        let claim = self.images.claim(&self.layers_of(&find()?, config));
        // The image may have been removed before the claim was taken.
        Ok((find()?, claim))
    }

    /// Returns the layers of the image and of the container's image volumes.
    fn layers_of(&self, image: &ImageRecord, config: &ContainerConfig) -> Vec<coracle_image::Digest> {
        let mounted = config.mounts.iter().filter_map(|mount| self.images.find(mount.image.as_deref()?));
        image.layers.iter().cloned().chain(mounted.flat_map(|image| image.layers)).collect()
    }

    pub(crate) async fn launch_container(self: &Arc<Self>, id: &str) -> Result<()> {
        let container = self.container(id)?;
        let _guard = container.lifecycle_lock.lock().await;
        let container = self.container(id)?;
        if container.run.started_at != 0 || container.run.finished_at != 0 {
            return Err(Error::FailedPrecondition(format!("container {id:?} is not in created state")));
        }
        let shim = self.shim_of(&container)?;
        match shim.call(Call::Start { container: id.to_owned(), attach: [false; 3] }).await {
            Ok(Response::Started(run)) => {
                self.container_started(id, run);
                Ok(())
            }
            Ok(response) => {
                let reason = into_result(response)
                    .err()
                    .map_or_else(|| "unexpected response from the shim".to_owned(), |error| error.to_string());
                self.container_failed_to_start(id, &reason).await;
                Err(Error::Internal(reason))
            }
            Err(error) => {
                self.container_failed_to_start(id, &error.to_string()).await;
                Err(error)
            }
        }
    }

    fn container_started(&self, id: &str, run: RunState) {
        let mut state = self.state();
        let Some(container) = state.containers.get_mut(id) else { return };
        // The exit may have been reported first.
        if container.run.finished_at == 0 {
            container.run = run;
        }
        let sandbox_id = container.record.sandbox_id.clone();
        drop(state);
        let pod_uid = self.pod_uid(&sandbox_id);
        self.emit(RuntimeEvent::ContainerStarted { container_id: id.to_owned(), sandbox_id, pod_uid });
    }

    async fn container_failed_to_start(&self, id: &str, reason: &str) {
        let now = info::now_nanos();
        let run = RunState {
            started_at: 0,
            finished_at: now,
            exit_code: START_ERROR_CODE,
            error: Some(reason.to_owned()),
            ..RunState::default()
        };
        self.record_exit(id, run).await;
    }

    /// Saves and reports an exit that no shim has.
    async fn record_exit(&self, id: &str, run: RunState) {
        let dirs = self.dirs.clone();
        let container = id.to_owned();
        let state = run.clone();
        if let Err(error) = blocking(move || dirs.save_run_state(&container, &state).map_err(internal)).await {
            tracing::warn!(object = id, %error, "failed to save container state");
        }
        self.container_exited(id, run);
    }

    pub(crate) fn container_exited(&self, id: &str, run: RunState) {
        let mut state = self.state();
        let Some(container) = state.containers.get_mut(id) else { return };
        if container.run.finished_at != 0 {
            return;
        }
        if let Some(error) = &run.poststop_error {
            tracing::warn!(object = id, error, "failed to clean up after a container's devices");
        }
        container.run = run;
        let sandbox_id = container.record.sandbox_id.clone();
        let exited = container.exited.clone();
        drop(state);
        exited.send_replace(true);
        let pod_uid = self.pod_uid(&sandbox_id);
        self.emit(RuntimeEvent::ContainerExited { container_id: id.to_owned(), sandbox_id, pod_uid });
    }

    /// Marks the containers of a sandbox without a shim as exited, with the status on disk if there is one.
    pub(crate) async fn mark_containers_lost(self: &Arc<Self>, sandbox_id: &str) {
        let running = {
            let state = self.state();
            let in_sandbox = state.containers.values().filter(|container| container.record.sandbox_id == sandbox_id);
            in_sandbox.filter(|container| container.run.finished_at == 0).cloned().collect::<Vec<_>>()
        };
        for container in running {
            let id = container.record.id.clone();
            let dirs = self.dirs.clone();
            let name = id.clone();
            let on_disk = blocking(move || Ok(dirs.run_state(&name))).await.unwrap_or_default();
            if on_disk.finished_at != 0 {
                self.container_exited(&id, on_disk);
                continue;
            }
            // Also if it seems never to have started: its state file may be damaged or missing.
            self.kill_leftovers(&container.record.cgroup).await;
            if on_disk.pid != 0 || container.is_running() {
                let run = RunState { finished_at: info::now_nanos(), exit_code: UNKNOWN_EXIT_CODE, ..on_disk };
                self.record_exit(&id, run).await;
            }
        }
    }

    /// Kills the processes of a sandbox's containers, and fails unless all have exited. That includes the containers whose
    /// first process has exited, since without a PID namespace of their own the others can outlive it.
    pub(crate) async fn kill_processes(self: &Arc<Self>, sandbox_id: &str) -> Result<()> {
        let cgroups: Vec<String> = {
            let state = self.state();
            let in_sandbox = state.containers.values().filter(|container| container.record.sandbox_id == sandbox_id);
            in_sandbox.map(|container| container.record.cgroup.clone()).collect()
        };
        self.empty_cgroups(cgroups).await
    }

    async fn empty_cgroups(self: &Arc<Self>, cgroups: Vec<String>) -> Result<()> {
        let runtime = self.clone();
        blocking(move || {
            // One process that hangs must not keep the other containers from being killed.
            let results: Vec<_> = cgroups.iter().map(|path| runtime.cgroups.group(path)?.kill_and_wait()).collect();
            results.into_iter().try_for_each(|result| result.map_err(internal))
        })
        .await
    }

    async fn kill_leftovers(self: &Arc<Self>, cgroup: &str) {
        let runtime = self.clone();
        let cgroup = cgroup.to_owned();
        let killed = blocking(move || {
            let group = runtime.cgroups.group(&cgroup).map_err(internal)?;
            group.kill().map_err(internal)
        });
        if let Err(error) = killed.await {
            tracing::warn!(%error, "failed to kill orphaned container processes");
        }
    }

    pub(crate) async fn terminate_container(self: &Arc<Self>, id: &str, timeout: Duration) -> Result<()> {
        let Ok(container) = self.container(id) else { return Ok(()) };
        if !container.is_running() {
            return Ok(());
        }
        let Ok(shim) = self.shim_of(&container) else { return Ok(()) };
        let mut exited = container.exited.subscribe();
        if !timeout.is_zero() {
            let signal = signals::number(&container.record.stop_signal).unwrap_or(libc::SIGTERM);
            shim.call_unit(Call::Kill { container: id.to_owned(), signal, all: false }).await?;
            if tokio::time::timeout(timeout, exited.wait_for(|exited| *exited)).await.is_ok() {
                return Ok(());
            }
        }
        shim.call_unit(Call::Kill { container: id.to_owned(), signal: libc::SIGKILL, all: true }).await?;
        match tokio::time::timeout(KILL_WAIT_MAX, exited.wait_for(|exited| *exited)).await {
            Ok(_) => Ok(()),
            Err(_) => Err(Error::DeadlineExceeded(format!(
                "an error occurs during waiting for container {id:?} to be killed"
            ))),
        }
    }

    pub(crate) async fn delete_container(self: &Arc<Self>, id: &str) -> Result<()> {
        let Ok(container) = self.container(id) else { return Ok(()) };
        self.terminate_container(id, Duration::ZERO).await?;
        let _guard = container.lifecycle_lock.lock().await;
        if self.container(id).is_err() {
            return Ok(());
        }
        // The record is all that leads to a process that hangs.
        self.empty_cgroups(vec![container.record.cgroup.clone()]).await?;
        if let Ok(shim) = self.shim_of(&container) {
            shim.call_unit(Call::Forget { container: id.to_owned() }).await?;
        }
        let runtime = self.clone();
        let cgroup = container.record.cgroup.clone();
        let container_id = id.to_owned();
        blocking(move || {
            runtime.remove_container_files(&container_id, &cgroup);
            Ok(())
        })
        .await?;
        self.state().containers.remove(id);
        let sandbox_id = container.record.sandbox_id.clone();
        let pod_uid = self.pod_uid(&sandbox_id);
        self.emit(RuntimeEvent::ContainerRemoved { container_id: id.to_owned(), sandbox_id, pod_uid });
        Ok(())
    }

    pub(crate) fn remove_container_files(&self, id: &str, cgroup: &str) {
        crate::oci::delete(&self.dirs.container(id));
        let group = self.cgroups.group(cgroup).and_then(|group| group.remove());
        for result in [group, host_fs::remove_all(&self.dirs.container(id))] {
            if let Err(error) = result {
                tracing::warn!(object = id, %error, "failed to clean up container");
            }
        }
    }

    pub(crate) async fn update_resources(
        self: &Arc<Self>,
        id: &str,
        resources: &LinuxContainerResources,
    ) -> Result<()> {
        let container = self.container(id)?;
        let mut record = (*container.record).clone();
        let current = &mut record.config.linux.resources;
        merge(current, resources);
        let runtime = self.clone();
        let limits = prepare::limits(resources);
        let cgroup = record.cgroup.clone();
        let saved = record.clone();
        blocking(move || {
            let group = runtime.cgroups.group(&cgroup).map_err(internal)?;
            group.set(&limits).map_err(internal)?;
            runtime.dirs.save_container(&saved).map_err(internal)
        })
        .await?;
        if let Some(container) = self.state().containers.get_mut(id) {
            container.record = Arc::new(record);
        }
        Ok(())
    }

    pub(crate) fn status_of(&self, container: &Container) -> ContainerStatus {
        let record = &container.record;
        let run = &container.run;
        let state = match (run.started_at, run.finished_at) {
            (_, finished) if finished != 0 => ContainerState::Exited,
            (started, _) if started != 0 => ContainerState::Running,
            _ => ContainerState::Created,
        };
        let (reason, message) = reason(run);
        ContainerStatus {
            id: record.id.clone(),
            sandbox_id: record.sandbox_id.clone(),
            metadata: record.config.metadata.clone(),
            state,
            created_at: record.created_at,
            started_at: run.started_at,
            finished_at: run.finished_at,
            exit_code: run.exit_code,
            signal: run.signal,
            reason,
            message,
            image: image_name(&record.config),
            image_ref: record.image_ref.clone(),
            image_id: record.image_id.clone(),
            labels: record.config.labels.clone(),
            annotations: record.config.annotations.clone(),
            mounts: record.config.mounts.clone(),
            log_path: record.log_path.as_ref().map(|path| path.to_string_lossy().into_owned()).unwrap_or_default(),
            resources: self.resources_of(record, state),
            user: Some(LinuxContainerUser {
                uid: record.uid.into(),
                gid: record.gid.into(),
                supplemental_groups: record.groups.iter().map(|group| i64::from(*group)).collect(),
            }),
            stop_signal: signals::name(&record.stop_signal),
            pid: container.is_running().then_some(run.pid),
        }
    }

    /// Returns the limits from the cgroup, or the configured ones if the container has exited or the controller is skipped.
    fn resources_of(&self, record: &ContainerRecord, state: ContainerState) -> LinuxContainerResources {
        let configured = record.config.linux.resources.clone();
        let Ok(group) = self.cgroups.group(&record.cgroup) else { return configured };
        if state == ContainerState::Exited {
            return configured;
        }
        let limits = group.limits_with_shares(configured.cpu_shares);
        let mut resources = configured;
        if !self.cgroups.skips("cpu") {
            (resources.cpu_period, resources.cpu_quota) = (limits.cpu_period, limits.cpu_quota);
            resources.cpu_shares = limits.cpu_shares;
        }
        if !self.cgroups.skips("memory") {
            resources.memory_limit = limits.memory;
        }
        resources
    }
}

/// Gives the root directory to the root user of the pod's user namespace, and creates the mount point for the layers.
fn prepare_user_namespace_dirs(spec: &ContainerSpec) -> coracle_host::Result<()> {
    let Some(map) = &spec.users else { return Ok(()) };
    let upper = std::fs::File::open(&spec.upper).context(|| format!("open {}", spec.upper.display()))?;
    host_fs::chown(&upper, map.uid(0), map.gid(0))?;
    std::fs::create_dir_all(&spec.lower).context(|| format!("create {}", spec.lower.display()))
}

/// Overwrites the fields that `update` sets.
fn merge(current: &mut LinuxContainerResources, update: &LinuxContainerResources) {
    if update.cpu_period != 0 {
        current.cpu_period = update.cpu_period;
    }
    if update.cpu_quota != 0 {
        current.cpu_quota = update.cpu_quota;
    }
    if update.cpu_shares != 0 {
        current.cpu_shares = update.cpu_shares;
    }
    if update.memory_limit != 0 {
        current.memory_limit = update.memory_limit;
    }
    if update.pids_limit != 0 {
        current.pids_limit = update.pids_limit;
    }
    if !update.cpuset_cpus.is_empty() {
        current.cpuset_cpus.clone_from(&update.cpuset_cpus);
    }
    if !update.cpuset_mems.is_empty() {
        current.cpuset_mems.clone_from(&update.cpuset_mems);
    }
    current.unified.extend(update.unified.clone());
}

/// Source: containerd `internal/cri/server/container_status.go`.
fn reason(run: &RunState) -> (String, String) {
    if run.finished_at == 0 {
        return (String::new(), String::new());
    }
    let reason = match run {
        RunState { error: Some(_), .. } => "StartError",
        RunState { oom_killed: true, .. } => "OOMKilled",
        RunState { exit_code: 0, .. } => "Completed",
        RunState { exit_code: UNKNOWN_EXIT_CODE, started_at: 0, .. } => "Unknown",
        _ => "Error",
    };
    (reason.to_owned(), run.error.clone().unwrap_or_default())
}

fn image_name(config: &ContainerConfig) -> String {
    if config.user_specified_image.is_empty() { config.image.clone() } else { config.user_specified_image.clone() }
}

fn image_ref(image: &ImageRecord) -> String {
    image.digests.first().cloned().unwrap_or_else(|| image.id.to_string())
}
