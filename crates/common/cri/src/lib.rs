//! The Container Runtime Interface (CRI) as Rust types and traits.
//!
//! Names and shapes follow the CRI v1 messages (KEP-2040), so the traits can be implemented by the in-process runtime
//! or by a gRPC client. Calls are idempotent where the CRI requires it: stopping or removing something that is gone
//! succeeds.

mod cgroup_driver;
mod config;
mod error;
mod paths;
mod state;

use std::time::Duration;

use async_trait::async_trait;

pub use cgroup_driver::{CgroupDriver, slice_path};
pub use config::*;
pub use error::{Error, NotReady, Result};
pub use paths::{MASKED_PATHS, READONLY_PATHS};
pub use state::*;

/// Sandboxes and containers. Source: `service RuntimeService` of CRI v1.
#[async_trait]
pub trait RuntimeService: Send + Sync + 'static {
    /// Name and version of the runtime, for `Node.status.nodeInfo.containerRuntimeVersion` (`name://version`).
    async fn version(&self) -> Result<RuntimeVersion>;
    /// Reports whether the runtime and the pod network are ready.
    async fn status(&self) -> Result<RuntimeStatus>;

    /// Creates the namespaces, the cgroup and the network of a pod. Returns the sandbox id.
    async fn run_pod_sandbox(&self, config: &PodSandboxConfig, runtime_handler: &str) -> Result<String>;
    /// Kills every process of the sandbox and releases its network. Idempotent.
    async fn stop_pod_sandbox(&self, sandbox_id: &str) -> Result<()>;
    /// Removes the sandbox and its containers. Idempotent.
    async fn remove_pod_sandbox(&self, sandbox_id: &str) -> Result<()>;
    /// Returns the state of one sandbox, or [`Error::NotFound`].
    async fn pod_sandbox_status(&self, sandbox_id: &str) -> Result<PodSandboxStatus>;
    /// Returns all sandboxes, including stopped ones that are not yet removed.
    async fn list_pod_sandboxes(&self) -> Result<Vec<PodSandboxStatus>>;

    /// Prepares a container inside a sandbox without starting it. Returns the container id.
    async fn create_container(
        &self,
        sandbox_id: &str,
        config: &ContainerConfig,
        sandbox: &PodSandboxConfig,
    ) -> Result<String>;
    /// Starts a created container. A container runs only once; a restart is a new container.
    async fn start_container(&self, container_id: &str) -> Result<()>;
    /// Sends the stop signal, waits up to `timeout`, then kills. Returns when the container has exited. Idempotent.
    async fn stop_container(&self, container_id: &str, timeout: Duration) -> Result<()>;
    /// Removes a container, killing it first if it runs. Its log file stays. Idempotent.
    async fn remove_container(&self, container_id: &str) -> Result<()>;
    /// Returns the state of one container, or [`Error::NotFound`].
    async fn container_status(&self, container_id: &str) -> Result<ContainerStatus>;
    /// Returns all containers, including exited ones that are not yet removed.
    async fn list_containers(&self) -> Result<Vec<ContainerStatus>>;
    /// Changes the limits of a running container (in-place resize, KEP-1287).
    async fn update_container_resources(&self, container_id: &str, resources: &LinuxContainerResources) -> Result<()>;
    /// Reopens the log file of a container after it was rotated.
    async fn reopen_container_log(&self, container_id: &str) -> Result<()>;

    /// Runs a command in a container and waits for it to exit. A command that exceeds `timeout` is killed, and the call
    /// fails with [`Error::DeadlineExceeded`]. At most [`EXEC_SYNC_OUTPUT_BYTES_MAX`] bytes of each stream are kept.
    async fn exec_sync(&self, container_id: &str, command: &[String], timeout: Option<Duration>) -> Result<ExecSync>;
    /// Starts a command in a container and returns its streams.
    async fn exec(&self, container_id: &str, request: &ExecRequest) -> Result<ExecStreams>;
    /// Attaches to the streams of the container's first process.
    async fn attach(&self, container_id: &str, request: &AttachRequest) -> Result<ExecStreams>;
    /// Returns whether the container's stdin stays open when the input of an attached client ends, which then detaches
    /// that client. A runtime in another process does that itself, and returns `false`.
    fn detaches_on_stdin_eof(&self, _container_id: &str) -> bool {
        false
    }
    /// Lets mounts below a path of the host propagate to the bind mounts that are made of it from now on. A runtime in
    /// another process leaves that to the host. Blocks.
    fn share_mounts(&self, _path: &std::path::Path) -> Result<()> {
        Ok(())
    }
    /// Opens a TCP connection to `127.0.0.1:port` (then `[::1]:port`) inside the sandbox's network namespace.
    async fn port_forward(&self, sandbox_id: &str, port: u16) -> Result<BoxStream>;

    /// Measures the resource usage of one container.
    async fn container_stats(&self, container_id: &str) -> Result<ContainerStats>;
    /// Measures the resource usage of the running containers. That of a large writable layer may be from an earlier call.
    async fn list_container_stats(&self) -> Result<Vec<ContainerStats>>;
    /// Like [`Self::list_container_stats`], for a caller that does not read the usage of the writable layers.
    async fn list_container_cpu_and_memory(&self) -> Result<Vec<ContainerStats>> {
        self.list_container_stats().await
    }
    /// Measures the resource usage of the ready sandboxes, each with its containers.
    async fn list_pod_sandbox_stats(&self) -> Result<Vec<PodSandboxStats>>;

    /// Subscribes to lifecycle events (KEP-3386, evented PLEG). A receiver that falls behind gets
    /// [`RuntimeEvent::Lagged`] and must relist.
    fn events(&self) -> EventReceiver;
    /// Sets the node's pod CIDR. Source: `UpdateRuntimeConfig`.
    async fn update_pod_cidr(&self, pod_cidr: &str) -> Result<()>;
}

/// Images. Source: `service ImageService` of CRI v1.
#[async_trait]
pub trait ImageService: Send + Sync + 'static {
    /// Returns all images on the node.
    async fn list_images(&self) -> Result<Vec<Image>>;
    /// Returns `None` if the image is not on the node.
    async fn image_status(&self, image: &str) -> Result<Option<Image>>;
    /// Pulls an image; returns the reference to use in `ContainerConfig.image` (its id).
    async fn pull_image(&self, image: &str, auth: Option<&AuthConfig>) -> Result<String>;
    /// Removes an image. Idempotent.
    async fn remove_image(&self, image: &str) -> Result<()>;
    /// Removes several images, and returns the result for each. Not a call of the CRI.
    async fn remove_images(&self, ids: &[String]) -> Vec<Result<()>> {
        let mut results = Vec::new();
        for id in ids {
            results.push(self.remove_image(id).await);
        }
        results
    }
    /// Frees about `bytes` of the build cache, and returns the bytes freed. Only the built-in runtime has such a cache.
    async fn trim_build_cache(&self, _bytes: u64) -> Result<u64> {
        Ok(0)
    }
    /// Bytes and inodes used by images and by container file systems.
    async fn image_fs_info(&self) -> Result<FsUsage>;
}

/// Sets up and tears down the network of one sandbox. Source: ADD, DEL and CHECK of the CNI specification 1.1.
/// The network component implements it; the runtime calls it.
#[async_trait]
pub trait PodNetwork: Send + Sync + 'static {
    /// Returns an error with the reason if pods cannot get addresses yet.
    async fn ready(&self) -> std::result::Result<(), NotReady>;
    /// Gives the namespace at `netns_path` an interface `eth0`, addresses, routes and host ports.
    /// Idempotent for the same `sandbox_id`.
    async fn setup(&self, request: &PodNetworkRequest) -> Result<PodNetworkStatus>;
    /// Reverts `setup`. Idempotent, and works after the namespace is gone.
    async fn teardown(&self, request: &PodNetworkRequest) -> Result<()>;
    /// Releases the addresses of sandboxes that are not in `live`. Called once at startup, before any `setup`.
    async fn reconcile(&self, live: &[PodNetworkRequest]) -> Result<()>;
    /// Sets the node's pod CIDR.
    async fn set_pod_cidr(&self, pod_cidr: &str) -> Result<()>;
}

/// Bytes of each stream that [`RuntimeService::exec_sync`] keeps.
pub const EXEC_SYNC_OUTPUT_BYTES_MAX: usize = 16 << 20;
