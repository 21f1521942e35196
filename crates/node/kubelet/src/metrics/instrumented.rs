//! Counts and times calls to the runtime. Source: kubelet `instrumented_services.go`.

use std::sync::Arc;
use std::time::{Duration, Instant};

use async_trait::async_trait;
use coracle_cri::{
    AttachRequest, BoxStream, ContainerConfig, ContainerStats, ContainerStatus, Error, EventReceiver, ExecRequest,
    ExecStreams, ExecSync, LinuxContainerResources, PodSandboxConfig, PodSandboxStats, PodSandboxStatus, Result,
    RuntimeService, RuntimeStatus, RuntimeVersion,
};

use super::Metrics;

/// A runtime that records `kubelet_runtime_operations_*` for the one it wraps.
pub(crate) struct InstrumentedRuntime {
    inner: Arc<dyn RuntimeService>,
    metrics: Arc<Metrics>,
}

impl InstrumentedRuntime {
    pub(crate) fn new(inner: Arc<dyn RuntimeService>, metrics: Arc<Metrics>) -> Self {
        Self { inner, metrics }
    }

    async fn record<T>(&self, operation: &'static str, call: impl Future<Output = Result<T>>) -> Result<T> {
        let started = Instant::now();
        let result = call.await;
        // Workers learn that a container was removed by requesting its status, so NotFound is routine.
        let failed = result.as_ref().is_err_and(|error| !matches!(error, Error::NotFound(_)));
        self.metrics.record_runtime_operation(operation, started.elapsed(), failed);
        result
    }
}

#[async_trait]
impl RuntimeService for InstrumentedRuntime {
    async fn version(&self) -> Result<RuntimeVersion> {
        self.record("version", self.inner.version()).await
    }

    async fn status(&self) -> Result<RuntimeStatus> {
        self.record("status", self.inner.status()).await
    }

    async fn run_pod_sandbox(&self, config: &PodSandboxConfig, handler: &str) -> Result<String> {
        self.record("run_podsandbox", self.inner.run_pod_sandbox(config, handler)).await
    }

    async fn stop_pod_sandbox(&self, id: &str) -> Result<()> {
        self.record("stop_podsandbox", self.inner.stop_pod_sandbox(id)).await
    }

    async fn remove_pod_sandbox(&self, id: &str) -> Result<()> {
        self.record("remove_podsandbox", self.inner.remove_pod_sandbox(id)).await
    }

    async fn pod_sandbox_status(&self, id: &str) -> Result<PodSandboxStatus> {
        self.record("podsandbox_status", self.inner.pod_sandbox_status(id)).await
    }

    async fn list_pod_sandboxes(&self) -> Result<Vec<PodSandboxStatus>> {
        self.record("list_podsandbox", self.inner.list_pod_sandboxes()).await
    }

    async fn create_container(&self, id: &str, config: &ContainerConfig, sandbox: &PodSandboxConfig) -> Result<String> {
        self.record("create_container", self.inner.create_container(id, config, sandbox)).await
    }

    async fn start_container(&self, id: &str) -> Result<()> {
        self.record("start_container", self.inner.start_container(id)).await
    }

    async fn stop_container(&self, id: &str, timeout: Duration) -> Result<()> {
        self.record("stop_container", self.inner.stop_container(id, timeout)).await
    }

    async fn remove_container(&self, id: &str) -> Result<()> {
        self.record("remove_container", self.inner.remove_container(id)).await
    }

    async fn container_status(&self, id: &str) -> Result<ContainerStatus> {
        self.record("container_status", self.inner.container_status(id)).await
    }

    async fn list_containers(&self) -> Result<Vec<ContainerStatus>> {
        self.record("list_containers", self.inner.list_containers()).await
    }

    async fn update_container_resources(&self, id: &str, resources: &LinuxContainerResources) -> Result<()> {
        self.record("update_container", self.inner.update_container_resources(id, resources)).await
    }

    async fn reopen_container_log(&self, id: &str) -> Result<()> {
        self.record("reopen_container_log", self.inner.reopen_container_log(id)).await
    }

    async fn exec_sync(&self, id: &str, command: &[String], timeout: Option<Duration>) -> Result<ExecSync> {
        self.record("exec_sync", self.inner.exec_sync(id, command, timeout)).await
    }

    async fn exec(&self, id: &str, request: &ExecRequest) -> Result<ExecStreams> {
        self.record("exec", self.inner.exec(id, request)).await
    }

    async fn attach(&self, id: &str, request: &AttachRequest) -> Result<ExecStreams> {
        self.record("attach", self.inner.attach(id, request)).await
    }

    async fn port_forward(&self, id: &str, port: u16) -> Result<BoxStream> {
        self.record("port_forward", self.inner.port_forward(id, port)).await
    }

    async fn container_stats(&self, id: &str) -> Result<ContainerStats> {
        self.record("container_stats", self.inner.container_stats(id)).await
    }

    async fn list_container_stats(&self) -> Result<Vec<ContainerStats>> {
        self.record("list_container_stats", self.inner.list_container_stats()).await
    }

    async fn list_container_cpu_and_memory(&self) -> Result<Vec<ContainerStats>> {
        self.record("list_container_stats", self.inner.list_container_cpu_and_memory()).await
    }

    async fn list_pod_sandbox_stats(&self) -> Result<Vec<PodSandboxStats>> {
        self.record("list_podsandbox_stats", self.inner.list_pod_sandbox_stats()).await
    }

    async fn update_pod_cidr(&self, pod_cidr: &str) -> Result<()> {
        self.record("update_runtime_config", self.inner.update_pod_cidr(pod_cidr)).await
    }

    fn share_mounts(&self, path: &std::path::Path) -> Result<()> {
        self.inner.share_mounts(path)
    }

    fn events(&self) -> EventReceiver {
        self.inner.events()
    }
}
