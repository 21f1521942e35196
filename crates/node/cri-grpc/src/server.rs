//! The gRPC server: connections and dispatch.

mod containers;
mod images;
mod sandboxes;
mod stats;
mod streaming;

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use coracle_cri::{Error, ImageService, Result, RuntimeService};
use coracle_grpc::server::{Answer, Call, Limits, Responses};
use coracle_tasks::{Task, locked};
use futures::StreamExt as _;
use prost::Message;
use tokio::net::{UnixListener, UnixStream};
use tokio::task::JoinSet;

use crate::convert::{error_to_status, state};
use crate::messages::{self as m, Labels, MESSAGE_BYTES_MAX};

const CONNECTIONS_MAX: usize = 1024;
/// Maximum concurrent calls per connection. A kubelet makes several for each pod.
const CALLS_MAX: u32 = 4096;
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);
/// The length of a full ID. Clients may send any unambiguous prefix.
const ID_LENGTH: usize = 64;
/// `CgroupDriver.CGROUPFS`.
const CGROUPFS: i32 = 1;

/// Serves the runtime to clients that run as this process's user, until the future is dropped.
pub async fn serve(listener: UnixListener, runtime: Arc<dyn RuntimeService>, images: Arc<dyn ImageService>) {
    let streams = streaming::Streams::new(runtime.clone());
    let server = Arc::new(Server { runtime, images, streams, creating: Mutex::default() });
    let mut connections = JoinSet::new();
    loop {
        let Ok((stream, _)) = listener.accept().await else {
            tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
            continue;
        };
        while connections.try_join_next().is_some() {}
        let is_allowed = stream.peer_cred().is_ok_and(|peer| peer.uid() == rustix::process::geteuid().as_raw());
        if is_allowed && connections.len() < CONNECTIONS_MAX {
            Task::request("CRI connection", serve_connection(server.clone(), stream)).spawn_in(&mut connections);
        }
    }
}

struct Server {
    runtime: Arc<dyn RuntimeService>,
    images: Arc<dyn ImageService>,
    streams: streaming::Streams,
    /// The names of sandboxes and containers that are being created.
    creating: Mutex<BTreeSet<String>>,
}

async fn serve_connection(server: Arc<Server>, stream: UnixStream) {
    let handler = move |call: Call| -> Answer {
        let server = server.clone();
        Box::pin(async move {
            server.respond(call.path.clone(), call.encoded_message().await?).await.map_err(error_to_status)
        })
    };
    let limits = Limits { calls_max: CALLS_MAX, request_bytes_max: MESSAGE_BYTES_MAX };
    if let Err(error) = coracle_grpc::server::serve(Box::new(stream), limits, Arc::new(handler)).await {
        tracing::debug!(%error, "failed to serve a CRI client");
    }
}

impl Server {
    async fn respond(self: Arc<Self>, path: String, request: Bytes) -> Result<Responses> {
        let response = match path.rsplit_once('/').unwrap_or_default() {
            ("/runtime.v1.ImageService", method) => self.image_call(method, request).await,
            ("/runtime.v1.RuntimeService", "GetContainerEvents") => return Ok(self.events().map(Ok).boxed()),
            ("/runtime.v1.RuntimeService", "ExecSync") => self.exec_sync(decode(request)?).await,
            ("/runtime.v1.RuntimeService", method) => {
                // A change must complete even if its client gives up.
                let method = method.to_owned();
                let call = Task::request("CRI call", async move { self.runtime_call(&method, request).await }).spawn();
                call.await.map_err(|error| Error::Internal(error.to_string()))?
            }
            (service, _) => Err(Error::Unimplemented(format!("unknown service {}", service.trim_start_matches('/')))),
        };
        Ok(futures::stream::iter([Ok(response?)]).boxed())
    }

    /// The streaming variants of lists have the same fields, and respond with one message.
    async fn runtime_call(&self, method: &str, request: Bytes) -> Result<Vec<u8>> {
        let runtime = &self.runtime;
        let id = || decode::<m::Text>(request.clone()).map(|text| text.value);
        match method {
            "Version" => self.version().await,
            "Status" => encode(&state::encode_runtime(runtime.status().await?)),
            "RuntimeConfig" => encode(&m::RuntimeConfigResponse {
                linux: Some(m::LinuxRuntimeConfiguration { cgroup_driver: CGROUPFS }),
            }),
            "UpdateRuntimeConfig" => self.update_runtime_config(decode(request)?).await,
            "RunPodSandbox" => self.run_sandbox(decode(request)?).await,
            "StopPodSandbox" => encode(&runtime.stop_pod_sandbox(&self.sandbox_id(id()?).await?).await?),
            "RemovePodSandbox" => encode(&runtime.remove_pod_sandbox(&self.sandbox_id(id()?).await?).await?),
            "PodSandboxStatus" => self.sandbox_status(decode(request)?).await,
            "ListPodSandbox" | "StreamPodSandboxes" => self.list_sandboxes(decode(request)?).await,
            // A notification: the kubelet has resized the pod's cgroup itself.
            "UpdatePodSandboxResources" => {
                runtime.pod_sandbox_status(&self.sandbox_id(id()?).await?).await.map(|_| Vec::new())
            }
            "CreateContainer" => self.create_container(decode(request)?).await,
            "StartContainer" => encode(&runtime.start_container(&self.container_id(id()?).await?).await?),
            "StopContainer" => self.stop_container(decode(request)?).await,
            "RemoveContainer" => encode(&runtime.remove_container(&self.container_id(id()?).await?).await?),
            "ContainerStatus" => self.container_status(decode(request)?).await,
            "ListContainers" | "StreamContainers" => self.list_containers(decode(request)?).await,
            "UpdateContainerResources" => self.update_resources(decode(request)?).await,
            "ReopenContainerLog" => encode(&runtime.reopen_container_log(&self.running_id(id()?).await?).await?),
            "Exec" => self.exec(decode(request)?).await,
            "Attach" => self.attach(decode(request)?).await,
            "PortForward" => self.port_forward(decode(request)?).await,
            "ContainerStats" => self.container_stats(id()?).await,
            "ListContainerStats" | "StreamContainerStats" => self.list_container_stats(decode(request)?).await,
            "PodSandboxStats" => self.sandbox_stats(id()?).await,
            "ListPodSandboxStats" | "StreamPodSandboxStats" => self.list_sandbox_stats(decode(request)?).await,
            _ => Err(unimplemented(method)),
        }
    }

    async fn version(&self) -> Result<Vec<u8>> {
        let version = self.runtime.version().await?;
        encode(&m::VersionResponse {
            // The kubelet rejects any other. Source: kubelet `kubeRuntimeAPIVersion`.
            version: "0.1.0".to_owned(),
            runtime_name: version.runtime_name,
            runtime_version: version.runtime_version,
            runtime_api_version: "v1".to_owned(),
        })
    }

    async fn update_runtime_config(&self, request: m::UpdateRuntimeConfigRequest) -> Result<Vec<u8>> {
        let network = request.runtime_config.and_then(|config| config.network_config);
        if let Some(network) = network.filter(|network| !network.pod_cidr.is_empty()) {
            self.runtime.update_pod_cidr(&network.pod_cidr).await?;
        }
        Ok(Vec::new())
    }

    /// Keeps a retried request from creating a second sandbox or container while the first is not listed yet.
    fn reserve(&self, name: String) -> Result<Reservation<'_>> {
        if !locked(&self.creating).insert(name.clone()) {
            return Err(Error::AlreadyExists(format!("{name} is being created")));
        }
        Ok(Reservation { server: self, name })
    }
}

struct Reservation<'a> {
    server: &'a Server,
    name: String,
}

impl Drop for Reservation<'_> {
    fn drop(&mut self) {
        locked(&self.server.creating).remove(&self.name);
    }
}

fn unimplemented(method: &str) -> Error {
    Error::Unimplemented(format!("method {method} not implemented"))
}

fn decode<M: Message + Default>(request: Bytes) -> Result<M> {
    M::decode(request).map_err(|error| Error::InvalidArgument(error.to_string()))
}

fn encode(response: &impl Message) -> Result<Vec<u8>> {
    Ok(response.encode_to_vec())
}

/// Expands a prefix to the one ID that has it. One that matches nothing is returned, so that the call can report that.
fn expand(prefix: String, ids: impl Iterator<Item = String>) -> Result<String> {
    if prefix.is_empty() {
        return Err(Error::InvalidArgument("the ID must not be empty".to_owned()));
    }
    let mut matches: Vec<String> = ids.filter(|id| id.starts_with(&prefix)).take(2).collect();
    match matches.pop() {
        Some(_) if !matches.is_empty() => Err(Error::InvalidArgument(format!("several IDs start with {prefix:?}"))),
        found => Ok(found.unwrap_or(prefix)),
    }
}

fn has_labels(labels: &Labels, selector: &Labels) -> bool {
    selector.iter().all(|(key, value)| labels.get(key) == Some(value))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn expands_only_unambiguous_prefixes() {
        let expand = |prefix: &str| expand(prefix.to_owned(), ["ab1", "ab2"].map(str::to_owned).into_iter()).ok();
        assert_eq!(["ab1", "c", "ab", ""].map(expand), [Some("ab1".to_owned()), Some("c".to_owned()), None, None]);
    }
}
