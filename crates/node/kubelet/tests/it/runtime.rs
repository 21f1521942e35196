//! A runtime that keeps sandboxes, containers and images in memory. Tests end its containers and make its calls fail.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use async_trait::async_trait;
use coracle_cri::{
    AttachRequest, AuthConfig, BoxStream, ContainerConfig, ContainerState, ContainerStats, ContainerStatus, Error,
    EventReceiver, ExecRequest, ExecStreams, ExecSync, FsUsage, Image, ImageService, LinuxContainerResources,
    PodSandboxConfig, PodSandboxStats, PodSandboxStatus, Result, RuntimeEvent, RuntimeService, RuntimeStatus,
    RuntimeVersion, SandboxState,
};
use coracle_tasks::Clock;
use tokio::sync::broadcast;

const EVENTS_MAX: usize = 256;
const KILLED: i32 = 137;

pub struct FakeRuntime {
    pub clock: Clock,
    state: Mutex<State>,
    events: broadcast::Sender<RuntimeEvent>,
    processes: Option<Arc<dyn Processes>>,
}

/// What runs in the containers. Without it, calls take no time, and a container exits with 0 at its stop signal.
#[async_trait]
pub trait Processes: Send + Sync {
    /// Takes as long as a call for this pod does.
    async fn delay(&self, pod_uid: &str);
    fn started(&self, container: &ContainerStatus);
    fn exited(&self, id: &str, code: i32);
    /// Returns the exit code once the container has ended, by its stop signal or after `timeout`.
    async fn stop(&self, id: &str, timeout: Duration) -> i32;
    /// Returns the exit code of the command.
    async fn exec(&self, id: &str, command: &[String]) -> i32;
}

#[derive(Default)]
pub struct State {
    pub sandboxes: BTreeMap<String, PodSandboxStatus>,
    pub containers: BTreeMap<String, ContainerStatus>,
    pub images: BTreeSet<String>,
    /// The names of the methods that fail.
    pub failing: BTreeSet<&'static str>,
    /// The containers that were started and stopped, in order: `start web`, `stop web`.
    pub history: Vec<String>,
    /// The bytes of writable layers, by container name.
    pub written: BTreeMap<&'static str, u64>,
    /// Where the image file system is. Without it, the kubelet cannot measure one.
    pub image_dir: Option<std::path::PathBuf>,
    /// What each container was created with, by ID.
    pub configs: BTreeMap<String, ContainerConfig>,
    /// The containers whose log was reopened.
    pub reopened: BTreeSet<String>,
    /// The timeout of each call that was to stop a container.
    pub stop_timeouts: Vec<Duration>,
    /// How many exec probes have failed.
    pub failed_probes: usize,
    /// How many lists of statistics had the writable layers.
    pub layer_walks: usize,
    last_id: u32,
}

impl State {
    fn next_id(&mut self) -> String {
        self.last_id += 1;
        format!("{:064x}", self.last_id)
    }

    fn container(&mut self, id: &str) -> Result<&mut ContainerStatus> {
        self.containers.get_mut(id).ok_or_else(|| Error::NotFound(format!("container {id}")))
    }
}

fn unimplemented<T>() -> Result<T> {
    Err(Error::Unimplemented("the fake runtime runs no processes".to_owned()))
}

impl FakeRuntime {
    pub fn new() -> Self {
        let clock = Clock::simulated(jiff::Timestamp::now());
        Self { clock, state: Mutex::default(), events: broadcast::Sender::new(EVENTS_MAX), processes: None }
    }

    pub fn with_processes(clock: Clock, state: State, processes: Arc<dyn Processes>) -> Self {
        Self { clock, state: Mutex::new(state), processes: Some(processes), ..Self::new() }
    }

    /// Takes as long as a call for this sandbox does, and fails if the sandbox is not ready then.
    async fn enter(&self, sandbox_id: &str) -> Result<()> {
        let find = || self.state().sandboxes.get(sandbox_id).map(|it| (it.metadata.uid.clone(), it.state));
        if let Some((processes, (uid, _))) = self.processes.as_ref().zip(find()) {
            processes.delay(&uid).await;
        }
        match find() {
            Some((_, SandboxState::Ready)) => Ok(()),
            _ => Err(Error::Internal("the sandbox is not running".to_owned())),
        }
    }

    fn now(&self) -> i64 {
        i64::try_from(self.clock.now().as_nanosecond()).expect("a time before 2262")
    }

    pub fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("no panic")
    }

    /// Returns the ID of the running container with this name.
    pub fn running(&self, name: &str) -> Option<String> {
        let is_match = |it: &&ContainerStatus| it.metadata.name == name && it.state == ContainerState::Running;
        self.state().containers.values().find(is_match).map(|container| container.id.clone())
    }

    /// Returns what a container has mounted at `target`.
    pub fn host_path(&self, id: &str, target: &str) -> std::path::PathBuf {
        let mounts = self.state().containers[id].mounts.clone();
        mounts.into_iter().find(|mount| mount.container_path == target).expect(target).host_path.into()
    }

    /// Ends a container unless it has ended.
    pub fn exit(&self, id: &str, code: i32) {
        let mut state = self.state();
        let Some(container) = state.containers.get_mut(id).filter(|it| it.state != ContainerState::Exited) else {
            return;
        };
        (container.state, container.exit_code, container.finished_at) = (ContainerState::Exited, code, self.now());
        container.reason = if code == 0 { "Completed" } else { "Error" }.to_owned();
        let container_id = id.to_owned();
        let sandbox_id = container.sandbox_id.clone();
        let pod_uid = state.sandboxes[&sandbox_id].metadata.uid.clone();
        self.processes.iter().for_each(|processes| processes.exited(id, code));
        // No kubelet may be running.
        let _ = self.events.send(RuntimeEvent::ContainerExited { container_id, sandbox_id, pod_uid });
    }

    /// Ends a sandbox and its containers. As in real runtimes, one that has never started stays `Created`.
    pub fn kill_sandbox(&self, id: &str) {
        let Some(pod_uid) = self.state().sandboxes.get_mut(id).map(|sandbox| {
            sandbox.state = SandboxState::NotReady;
            sandbox.metadata.uid.clone()
        }) else {
            return;
        };
        let containers: Vec<_> = self.state().containers.values().filter(|it| it.sandbox_id == id).cloned().collect();
        for container in containers.iter().filter(|it| it.state != ContainerState::Created) {
            self.exit(&container.id, KILLED);
        }
        let _ = self.events.send(RuntimeEvent::SandboxStopped { sandbox_id: id.to_owned(), pod_uid });
    }

    /// Ends a sandbox and leaves its containers running, as the exit of containerd's pause container does.
    pub fn lose_sandbox(&self, id: &str) {
        let mut state = self.state();
        let sandbox = state.sandboxes.get_mut(id).expect("a sandbox");
        sandbox.state = SandboxState::NotReady;
        let pod_uid = sandbox.metadata.uid.clone();
        let _ = self.events.send(RuntimeEvent::SandboxStopped { sandbox_id: id.to_owned(), pod_uid });
    }

    fn call(&self, method: &str) -> Result<MutexGuard<'_, State>> {
        let state = self.state();
        if state.failing.contains(method) { Err(Error::Internal(format!("{method} failed"))) } else { Ok(state) }
    }
}

#[async_trait]
impl RuntimeService for FakeRuntime {
    async fn version(&self) -> Result<RuntimeVersion> {
        Ok(RuntimeVersion { runtime_name: "fake".to_owned(), runtime_version: "1".to_owned() })
    }

    async fn status(&self) -> Result<RuntimeStatus> {
        let has_network = !self.call("status")?.failing.contains("network");
        let network_ready = if has_network { Ok(()) } else { Err("no plugin".to_owned()) };
        let handlers = vec![coracle_cri::RuntimeHandler::default()];
        Ok(RuntimeStatus { runtime_ready: Ok(()), network_ready, handlers, supplemental_groups_policy: true })
    }

    async fn run_pod_sandbox(&self, config: &PodSandboxConfig, runtime_handler: &str) -> Result<String> {
        if let Some(processes) = &self.processes {
            processes.delay(&config.metadata.uid).await;
        }
        let mut state = self.call("run_pod_sandbox")?;
        let id = state.next_id();
        let sandbox = PodSandboxStatus {
            id: id.clone(),
            metadata: config.metadata.clone(),
            state: SandboxState::Ready,
            created_at: self.now(),
            ips: vec![format!("198.51.100.{}", state.last_id % 256)],
            labels: config.labels.clone(),
            annotations: config.annotations.clone(),
            runtime_handler: runtime_handler.to_owned(),
            namespaces: config.linux.security_context.namespaces.clone(),
        };
        state.sandboxes.insert(id.clone(), sandbox);
        Ok(id)
    }

    async fn stop_pod_sandbox(&self, sandbox_id: &str) -> Result<()> {
        drop(self.call("stop_pod_sandbox")?);
        if self.enter(sandbox_id).await.is_ok() {
            self.kill_sandbox(sandbox_id);
        }
        Ok(())
    }

    async fn remove_pod_sandbox(&self, sandbox_id: &str) -> Result<()> {
        let mut state = self.call("remove_pod_sandbox")?;
        state.containers.retain(|_, container| container.sandbox_id != sandbox_id);
        state.sandboxes.remove(sandbox_id);
        Ok(())
    }

    async fn pod_sandbox_status(&self, sandbox_id: &str) -> Result<PodSandboxStatus> {
        self.state().sandboxes.get(sandbox_id).cloned().ok_or_else(|| Error::NotFound(format!("sandbox {sandbox_id}")))
    }

    async fn list_pod_sandboxes(&self) -> Result<Vec<PodSandboxStatus>> {
        Ok(self.state().sandboxes.values().cloned().collect())
    }

    async fn create_container(
        &self,
        sandbox_id: &str,
        config: &ContainerConfig,
        sandbox: &PodSandboxConfig,
    ) -> Result<String> {
        self.enter(sandbox_id).await?;
        let mut state = self.call("create_container")?;
        let id = state.next_id();
        let container = ContainerStatus {
            id: id.clone(),
            sandbox_id: sandbox_id.to_owned(),
            metadata: config.metadata.clone(),
            state: ContainerState::Created,
            created_at: self.now(),
            started_at: 0,
            finished_at: 0,
            exit_code: 0,
            signal: 0,
            reason: String::new(),
            message: String::new(),
            image: config.user_specified_image.clone(),
            image_ref: config.image.clone(),
            image_id: config.image.clone(),
            labels: config.labels.clone(),
            annotations: config.annotations.clone(),
            mounts: config.mounts.clone(),
            log_path: format!("{}/{}", sandbox.log_directory, config.log_path),
            resources: config.linux.resources.clone(),
            user: None,
            stop_signal: "SIGTERM".to_owned(),
            pid: None,
        };
        state.containers.insert(id.clone(), container);
        state.configs.insert(id.clone(), config.clone());
        Ok(id)
    }

    async fn start_container(&self, container_id: &str) -> Result<()> {
        let sandbox_id = self.state().container(container_id)?.sandbox_id.clone();
        self.enter(&sandbox_id).await?;
        let mut state = self.state();
        let container = state.container(container_id)?;
        (container.state, container.started_at) = (ContainerState::Running, self.now());
        self.processes.iter().for_each(|processes| processes.started(container));
        let entry = format!("start {}", container.metadata.name);
        state.history.push(entry);
        Ok(())
    }

    async fn stop_container(&self, container_id: &str, timeout: Duration) -> Result<()> {
        self.state().stop_timeouts.push(timeout);
        let name = self.call("stop_container")?.containers.get(container_id).map(|it| it.metadata.name.clone());
        let Some(name) = name else { return Ok(()) };
        self.state().history.push(format!("stop {name}"));

        let code = match &self.processes {
            Some(processes) => processes.stop(container_id, timeout).await,
            None => 0,
        };
        self.exit(container_id, code);
        Ok(())
    }

    async fn remove_container(&self, container_id: &str) -> Result<()> {
        self.call("remove_container")?.containers.remove(container_id);
        Ok(())
    }

    async fn container_status(&self, container_id: &str) -> Result<ContainerStatus> {
        self.call("container_status")?.container(container_id).cloned()
    }

    async fn list_containers(&self) -> Result<Vec<ContainerStatus>> {
        Ok(self.state().containers.values().cloned().collect())
    }

    async fn update_container_resources(&self, container_id: &str, resources: &LinuxContainerResources) -> Result<()> {
        self.state().container(container_id)?.resources = resources.clone();
        Ok(())
    }

    async fn reopen_container_log(&self, id: &str) -> Result<()> {
        self.state().reopened.insert(id.to_owned());
        Ok(())
    }

    /// The exit code is 1 if the method is failing.
    async fn exec_sync(&self, id: &str, command: &[String], _: Option<Duration>) -> Result<ExecSync> {
        if let Some(processes) = &self.processes {
            return Ok(ExecSync { exit_code: processes.exec(id, command).await, ..ExecSync::default() });
        }
        let has_failed = self.call("exec_sync").is_err();
        self.state().failed_probes += usize::from(has_failed);
        Ok(ExecSync { exit_code: has_failed.into(), ..ExecSync::default() })
    }

    async fn exec(&self, _: &str, _: &ExecRequest) -> Result<ExecStreams> {
        unimplemented()
    }

    async fn attach(&self, _: &str, _: &AttachRequest) -> Result<ExecStreams> {
        unimplemented()
    }

    async fn port_forward(&self, _: &str, _: u16) -> Result<BoxStream> {
        unimplemented()
    }

    async fn container_stats(&self, id: &str) -> Result<ContainerStats> {
        let mut state = self.state();
        let name = state.container(id)?.metadata.name.clone();
        let used_bytes = state.written.get(name.as_str()).copied().unwrap_or(0);
        Ok(ContainerStats { name, writable_layer: FsUsage { used_bytes, ..FsUsage::default() }, ..Default::default() })
    }

    async fn list_container_stats(&self) -> Result<Vec<ContainerStats>> {
        self.state().layer_walks += 1;
        Ok(Vec::new())
    }

    async fn list_container_cpu_and_memory(&self) -> Result<Vec<ContainerStats>> {
        Ok(Vec::new())
    }

    async fn list_pod_sandbox_stats(&self) -> Result<Vec<PodSandboxStats>> {
        Ok(Vec::new())
    }

    fn events(&self) -> EventReceiver {
        EventReceiver::new(self.events.subscribe())
    }

    async fn update_pod_cidr(&self, _: &str) -> Result<()> {
        Ok(())
    }
}

/// The ID of an image is its name.
fn image(name: impl Into<String>) -> Image {
    let name = name.into();
    Image { id: name.clone(), repo_tags: vec![name], ..Image::default() }
}

#[async_trait]
impl ImageService for FakeRuntime {
    async fn list_images(&self) -> Result<Vec<Image>> {
        Ok(self.state().images.iter().map(image).collect())
    }

    async fn image_status(&self, name: &str) -> Result<Option<Image>> {
        Ok(self.state().images.get(name).map(image))
    }

    async fn pull_image(&self, name: &str, _: Option<&AuthConfig>) -> Result<String> {
        self.call("pull_image")?.images.insert(name.to_owned());
        Ok(name.to_owned())
    }

    async fn remove_image(&self, name: &str) -> Result<()> {
        self.state().images.remove(name);
        Ok(())
    }

    async fn image_fs_info(&self) -> Result<FsUsage> {
        let Some(dir) = self.state().image_dir.clone() else { return unimplemented() };
        Ok(FsUsage { mountpoint: dir.display().to_string(), ..FsUsage::default() })
    }
}
