//! Implements the CRI traits with calls to the runtime.

use std::time::Duration;

use async_trait::async_trait;
use coracle_cri::{
    AttachRequest, AuthConfig, BoxStream, ContainerConfig, ContainerStats, ContainerStatus, Error, EventReceiver,
    ExecRequest, ExecStreams, ExecSync, FsUsage, Image, ImageService, LinuxContainerResources, PodSandboxConfig,
    PodSandboxStats, PodSandboxStatus, Result, RuntimeService, RuntimeStatus, RuntimeVersion,
};
use coracle_json::Value;
use coracle_streams::remote::RemoteOptions;
use coracle_tasks::locked;

use super::{RemoteRuntime, streaming};
use crate::convert::{container, sandbox, state, stats};
use crate::messages::{self as m, Text};

macro_rules! runtime {
    ($method:literal) => {
        concat!("/runtime.v1.RuntimeService/", $method)
    };
}

macro_rules! images {
    ($method:literal) => {
        concat!("/runtime.v1.ImageService/", $method)
    };
}

/// Limit of a pull, and of a command that has no timeout.
const LONG_CALL_MAX: Duration = Duration::from_secs(24 * 60 * 60);

#[async_trait]
impl RuntimeService for RemoteRuntime {
    async fn version(&self) -> Result<RuntimeVersion> {
        let response = self.runtime.call(runtime!("Version"), Text::from("0.1.0"), self.health_timeout()).await?;
        let m::VersionResponse { runtime_name, runtime_version, .. } = response;
        Ok(RuntimeVersion { runtime_name, runtime_version })
    }

    async fn status(&self) -> Result<RuntimeStatus> {
        Ok(state::decode_runtime(self.runtime.call(runtime!("Status"), (), self.health_timeout()).await?))
    }

    async fn run_pod_sandbox(&self, config: &PodSandboxConfig, handler: &str) -> Result<String> {
        // An older runtime would ignore the field, and run the pod as the host's users.
        if config.linux.security_context.namespaces.user.is_some() {
            let handlers = self.status().await?.handlers;
            if !handlers.iter().any(|other| other.name == handler && other.features.user_namespaces) {
                return Err(unsupported("user namespaces (hostUsers: false)"));
            }
        }
        let config = Some(sandbox::encode_config(config));
        let request = m::RunPodSandboxRequest { config, runtime_handler: handler.to_owned() };
        Ok(self.change::<_, Text>(runtime!("RunPodSandbox"), request, self.request_timeout).await?.value)
    }

    async fn stop_pod_sandbox(&self, id: &str) -> Result<()> {
        unless_gone(self.change(runtime!("StopPodSandbox"), Text::from(id), Duration::ZERO).await)
    }

    async fn remove_pod_sandbox(&self, id: &str) -> Result<()> {
        unless_gone(self.change(runtime!("RemovePodSandbox"), Text::from(id), Duration::ZERO).await)
    }

    async fn pod_sandbox_status(&self, id: &str) -> Result<PodSandboxStatus> {
        let response: m::PodSandboxStatusResponse = self.call(runtime!("PodSandboxStatus"), Text::from(id)).await?;
        Ok(state::decode_sandbox(response.status.filter(|status| status.id == id).ok_or_else(|| no_status(id))?))
    }

    async fn list_pod_sandboxes(&self) -> Result<Vec<PodSandboxStatus>> {
        let mut all = Vec::new();
        for item in self.sandbox_items().await? {
            all.extend(if_found(self.pod_sandbox_status(&item.id).await)?);
        }
        Ok(all)
    }

    async fn create_container(&self, id: &str, config: &ContainerConfig, pod: &PodSandboxConfig) -> Result<String> {
        self.check_features(id, config).await?;
        let request = m::CreateContainerRequest {
            pod_sandbox_id: id.to_owned(),
            config: Some(container::encode_config(config, pod)),
            sandbox_config: Some(sandbox::encode_config(pod)),
        };
        let created: Text = self.change(runtime!("CreateContainer"), request, Duration::ZERO).await?;
        id.clone_into(&mut locked(&self.containers).entry(created.value.clone()).or_default().sandbox_id);
        Ok(created.value)
    }

    async fn start_container(&self, id: &str) -> Result<()> {
        self.change(runtime!("StartContainer"), Text::from(id), Duration::ZERO).await
    }

    async fn stop_container(&self, id: &str, timeout: Duration) -> Result<()> {
        let request = m::StopContainerRequest { container_id: id.to_owned(), timeout: whole_seconds(timeout) };
        unless_gone(self.change(runtime!("StopContainer"), request, timeout).await)
    }

    async fn remove_container(&self, id: &str) -> Result<()> {
        unless_gone(self.change(runtime!("RemoveContainer"), Text::from(id), Duration::ZERO).await)
    }

    async fn container_status(&self, id: &str) -> Result<ContainerStatus> {
        let response: m::ContainerStatusResponse = self.call(runtime!("ContainerStatus"), Text::from(id)).await?;
        let status = response.status.filter(|status| status.id == id).ok_or_else(|| no_status(id))?;
        let status = state::decode_container(status, self.sandbox_of(id).await?);
        if let Some(known) = locked(&self.containers).get_mut(id) {
            known.status = Some(status.clone());
        }
        Ok(status)
    }

    async fn list_containers(&self) -> Result<Vec<ContainerStatus>> {
        let mut all = Vec::new();
        for item in self.container_items().await? {
            let known = locked(&self.containers).get(&item.id).and_then(|known| known.status.clone());
            match known.filter(|status| status.state == state::decode_container_state(item.state)) {
                Some(status) => all.push(status),
                None => all.extend(if_found(self.container_status(&item.id).await)?),
            }
        }
        Ok(all)
    }

    async fn update_container_resources(&self, id: &str, resources: &LinuxContainerResources) -> Result<()> {
        let linux = Some(container::encode_resources(resources));
        let request = m::UpdateContainerResourcesRequest { container_id: id.to_owned(), linux };
        let result = self.call(runtime!("UpdateContainerResources"), request).await;
        if let Some(known) = locked(&self.containers).get_mut(id) {
            known.status = None;
        }
        result
    }

    async fn reopen_container_log(&self, id: &str) -> Result<()> {
        self.call(runtime!("ReopenContainerLog"), Text::from(id)).await
    }

    async fn exec_sync(&self, id: &str, command: &[String], timeout: Option<Duration>) -> Result<ExecSync> {
        let container_id = id.to_owned();
        let cmd = command.to_vec();
        let request = m::ExecSyncRequest { container_id, cmd, timeout: timeout.map_or(0, whole_seconds) };
        let limit = timeout.unwrap_or(LONG_CALL_MAX).saturating_add(self.request_timeout);
        let m::ExecSyncResponse { stdout, stderr, exit_code } =
            self.runtime.call(runtime!("ExecSync"), request, limit).await?;
        Ok(ExecSync { stdout, stderr, exit_code })
    }

    async fn exec(&self, id: &str, request: &ExecRequest) -> Result<ExecStreams> {
        let ExecRequest { command: cmd, tty, stdin, stdout, stderr } = request.clone();
        let request = m::ExecRequest { container_id: id.to_owned(), cmd, tty, stdin, stdout, stderr };
        let url: Text = self.call(runtime!("Exec"), request).await?;
        streaming::command(&url.value, RemoteOptions { stdin, stdout, stderr, tty }).await
    }

    async fn attach(&self, id: &str, request: &AttachRequest) -> Result<ExecStreams> {
        let AttachRequest { tty, stdin, stdout, stderr } = *request;
        let request = m::AttachRequest { container_id: id.to_owned(), tty, stdin, stdout, stderr };
        let url: Text = self.call(runtime!("Attach"), request).await?;
        streaming::command(&url.value, RemoteOptions { stdin, stdout, stderr, tty }).await
    }

    async fn port_forward(&self, id: &str, port: u16) -> Result<BoxStream> {
        let request = m::PortForwardRequest { pod_sandbox_id: id.to_owned(), port: Vec::new() };
        streaming::forward(&self.call::<_, Text>(runtime!("PortForward"), request).await?.value, port).await
    }

    async fn container_stats(&self, id: &str) -> Result<ContainerStats> {
        let response: m::ContainerStatsResponse = self.call(runtime!("ContainerStats"), Text::from(id)).await?;
        self.complete(response.stats.ok_or_else(|| no_status(id))?).await
    }

    async fn list_container_stats(&self) -> Result<Vec<ContainerStats>> {
        let response: m::ListContainerStatsResponse = self.call(runtime!("ListContainerStats"), ()).await?;
        let mut all = Vec::new();
        // containerd also lists containers that have exited, without usage.
        for usage in response.stats.into_iter().filter(|usage| usage.cpu.is_some()) {
            all.extend(if_found(self.complete(usage).await)?);
        }
        Ok(all)
    }

    async fn list_pod_sandbox_stats(&self) -> Result<Vec<PodSandboxStats>> {
        // One by one, because containerd 1.6 fails the whole list if any sandbox is not ready.
        let mut all = Vec::new();
        for item in self.sandbox_items().await? {
            if state::decode_sandbox_state(item.state) != coracle_cri::SandboxState::Ready {
                continue;
            }
            match self.call::<_, m::PodSandboxStatsResponse>(runtime!("PodSandboxStats"), Text::from(&*item.id)).await {
                Ok(response) => all.extend(response.stats.map(stats::decode_sandbox)),
                Err(error @ (Error::Unavailable(_) | Error::Unimplemented(_))) => return Err(error),
                Err(error) => tracing::debug!(sandbox = item.id, %error, "failed to get the usage of a sandbox"),
            }
        }
        Ok(all)
    }

    fn events(&self) -> EventReceiver {
        EventReceiver::new(self.events.subscribe())
    }

    async fn update_pod_cidr(&self, pod_cidr: &str) -> Result<()> {
        let network_config = Some(m::NetworkConfig { pod_cidr: pod_cidr.to_owned() });
        let request = m::UpdateRuntimeConfigRequest { runtime_config: Some(m::RuntimeConfig { network_config }) };
        self.call(runtime!("UpdateRuntimeConfig"), request).await
    }
}

impl RemoteRuntime {
    pub(super) async fn sandbox_items(&self) -> Result<Vec<m::PodSandbox>> {
        Ok(self.call::<_, m::ListPodSandboxResponse>(runtime!("ListPodSandbox"), ()).await?.items)
    }

    pub(super) async fn container_items(&self) -> Result<Vec<m::Container>> {
        let items = self.call::<_, m::ListContainersResponse>(runtime!("ListContainers"), ()).await?.containers;
        let mut known = locked(&self.containers);
        let listed = items.iter().map(|item| {
            let sandbox_id = item.pod_sandbox_id.clone();
            (
                item.id.clone(),
                known.remove(&item.id).unwrap_or_else(|| super::Known { sandbox_id, ..Default::default() }),
            )
        });
        *known = listed.collect();
        Ok(items)
    }

    /// Only lists tell the sandbox of a container.
    async fn sandbox_of(&self, id: &str) -> Result<String> {
        if let Some(known) = locked(&self.containers).get(id) {
            return Ok(known.sandbox_id.clone());
        }
        let item = self.container_items().await?.into_iter().find(|item| item.id == id);
        item.map(|item| item.pod_sandbox_id).ok_or_else(|| Error::NotFound(format!("container {id:?} not found")))
    }

    /// Decodes the usage of a container, and adds its sandbox and cgroup.
    async fn complete(&self, usage: m::ContainerStats) -> Result<ContainerStats> {
        let mut usage = stats::decode_container(usage);
        usage.sandbox_id = self.sandbox_of(&usage.id).await?;
        let known = locked(&self.containers).get(&usage.id).and_then(|known| known.cgroup.clone());
        usage.cgroup = match known {
            Some(cgroup) => cgroup,
            None => {
                let request = m::StatusRequest { id: usage.id.clone(), verbose: true };
                let response: m::ContainerStatusResponse = self.call(runtime!("ContainerStatus"), request).await?;
                cgroup_in(&response.info).unwrap_or_default()
            }
        };
        if let Some(known) = locked(&self.containers).get_mut(&usage.id) {
            known.cgroup = Some(usage.cgroup.clone());
        }
        Ok(usage)
    }

    /// Rejects settings that the runtime would ignore without notice.
    async fn check_features(&self, sandbox_id: &str, config: &ContainerConfig) -> Result<()> {
        let is_strict = config.linux.security_context.supplemental_groups_strict;
        if is_strict && !self.status().await?.supplemental_groups_policy {
            return Err(unsupported("supplementalGroupsPolicy: Strict"));
        }
        if !config.cdi_devices.is_empty() && ignores_cdi(&self.version().await?) {
            return Err(unsupported("CDI devices: use containerd 2, or 1.7 with `enable_cdi = true`"));
        }
        if config.mounts.iter().any(|mount| mount.recursive_read_only) {
            let name = self.pod_sandbox_status(sandbox_id).await?.runtime_handler;
            let handlers = self.status().await?.handlers;
            if !handlers.iter().any(|handler| handler.name == name && handler.features.recursive_read_only_mounts) {
                return Err(unsupported("recursive read-only mounts"));
            }
        }
        Ok(())
    }
}

#[async_trait]
impl ImageService for RemoteRuntime {
    async fn list_images(&self) -> Result<Vec<Image>> {
        let response: m::ListImagesResponse =
            self.images.call(images!("ListImages"), (), self.health_timeout()).await?;
        Ok(response.images.into_iter().map(state::decode_image).collect())
    }

    async fn image_status(&self, image: &str) -> Result<Option<Image>> {
        let request = m::ImageStatusRequest { image: Some(container::image_spec(image)) };
        let response: m::ImageStatusResponse =
            self.images.call(images!("ImageStatus"), request, self.request_timeout).await?;
        Ok(response.image.map(state::decode_image))
    }

    async fn pull_image(&self, image: &str, auth: Option<&AuthConfig>) -> Result<String> {
        let auth = auth.cloned().map(|AuthConfig { username, password, identity_token, registry_token }| {
            m::AuthConfig { username, password, auth: String::new(), identity_token, registry_token }
        });
        let request = m::PullImageRequest { image: Some(container::image_spec(image)), auth };
        let pulled: Text = self.images.call(images!("PullImage"), request, LONG_CALL_MAX).await?;
        // Some runtimes return a digest, but pull records are kept by ID.
        Ok(self.image_status(&pulled.value).await?.map_or(pulled.value, |image| image.id))
    }

    async fn remove_image(&self, image: &str) -> Result<()> {
        let request = m::ImageStatusRequest { image: Some(container::image_spec(image)) };
        unless_gone(self.images.call(images!("RemoveImage"), request, self.request_timeout).await)
    }

    async fn image_fs_info(&self) -> Result<FsUsage> {
        let response: m::ImageFsInfoResponse =
            self.images.call(images!("ImageFsInfo"), (), self.health_timeout()).await?;
        let usage = response.image_filesystems.into_iter().next().map(stats::decode_filesystem);
        usage.ok_or_else(|| Error::Internal("the runtime reports no image file system".to_owned()))
    }
}

fn unsupported(feature: &str) -> Error {
    Error::Unimplemented(format!("the container runtime does not support {feature}"))
}

fn no_status(id: &str) -> Error {
    Error::Internal(format!("the container runtime returned no status for {id:?}"))
}

fn if_found<T>(result: Result<T>) -> Result<Option<T>> {
    match result {
        Err(Error::NotFound(_)) => Ok(None),
        result => result.map(Some),
    }
}

fn unless_gone(result: Result<()>) -> Result<()> {
    if_found(result).map(drop)
}

/// Rounds up, because 0 has a special meaning.
fn whole_seconds(duration: Duration) -> i64 {
    i64::try_from(duration.as_millis().div_ceil(1000)).unwrap_or(i64::MAX)
}

/// Finds a container's cgroup in its verbose status, where containerd and CRI-O put its OCI configuration.
fn cgroup_in(info: &m::Labels) -> Option<String> {
    let info: Value = coracle_json::from_str(info.get("info")?).ok()?;
    let path = info.get("runtimeSpec")?.get("linux")?.get("cgroupsPath")?.as_str()?;
    Some(match path.split(':').collect::<Vec<_>>().as_slice() {
        [slice, prefix, name] => format!("{}/{prefix}-{name}.scope", coracle_cri::slice_path(slice)),
        _ => path.to_owned(),
    })
}

/// The CRI has no feature flag for CDI.
fn ignores_cdi(version: &RuntimeVersion) -> bool {
    version.runtime_name == "containerd" && version.runtime_version.trim_start_matches('v').starts_with("1.6.")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_containerd_1_6_ignores_cdi() {
        let ignores = |(name, version): (&str, &str)| {
            ignores_cdi(&RuntimeVersion { runtime_name: name.to_owned(), runtime_version: version.to_owned() })
        };
        assert!([("containerd", "1.6.20~ds1"), ("containerd", "v1.6.38")].into_iter().all(ignores));
        assert!(![("containerd", "v1.7.0"), ("containerd", "v2.1.6"), ("cri-o", "1.6.0")].into_iter().any(ignores));
    }

    #[test]
    fn finds_the_cgroup_under_either_driver() {
        let cgroup = |path: &str| {
            let info = coracle_json::json!({"runtimeSpec": {"linux": {"cgroupsPath": path}}});
            cgroup_in(&[("info".to_owned(), info.to_string())].into())
        };
        assert_eq!(cgroup("/a/pod1/c").as_deref(), Some("/a/pod1/c"));
        assert_eq!(cgroup("a-pod1.slice:cri:c").as_deref(), Some("/a.slice/a-pod1.slice/cri-c.scope"));
    }
}
