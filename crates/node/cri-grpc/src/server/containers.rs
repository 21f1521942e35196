//! The methods for containers.

use std::sync::Arc;
use std::time::Duration;

use coracle_cri::{AttachRequest, ContainerState, ContainerStatus, Error, ExecRequest, ExecSync, Result, RuntimeEvent};
use futures::Stream;
use prost::Message as _;

use super::streaming::Session;
use super::{ID_LENGTH, Server, encode, expand, has_labels};
use crate::convert::{container, required, sandbox, state};
use crate::messages as m;

/// Values of `ContainerEventType`.
const STARTED_EVENT: i32 = 1;
const STOPPED_EVENT: i32 = 2;
const DELETED_EVENT: i32 = 3;

impl Server {
    pub(super) async fn container_id(&self, prefix: String) -> Result<String> {
        if prefix.len() >= ID_LENGTH {
            return Ok(prefix);
        }
        expand(prefix, self.runtime.list_containers().await?.into_iter().map(|container| container.id))
    }

    pub(super) async fn running_id(&self, prefix: String) -> Result<String> {
        let status = self.runtime.container_status(&self.container_id(prefix).await?).await?;
        if status.state != ContainerState::Running {
            return Err(Error::FailedPrecondition(format!("container {:?} is not running", status.id)));
        }
        Ok(status.id)
    }

    pub(super) async fn create_container(&self, request: m::CreateContainerRequest) -> Result<Vec<u8>> {
        let config = container::decode_config(required(request.config, "config")?)?;
        let mut pod = sandbox::decode_config(required(request.sandbox_config, "sandbox_config")?)?;
        let sandbox = self.runtime.pod_sandbox_status(&self.sandbox_id(request.pod_sandbox_id).await?).await?;
        // Clients need not repeat them.
        pod.linux.security_context.namespaces = sandbox.namespaces;
        let name = format!("container {}_{} of sandbox {}", config.metadata.name, config.metadata.attempt, sandbox.id);
        let _reservation = self.reserve(name.clone())?;
        let is_same = |other: &&ContainerStatus| other.sandbox_id == sandbox.id && other.metadata == config.metadata;
        if let Some(other) = self.runtime.list_containers().await?.iter().find(is_same) {
            return Err(Error::AlreadyExists(format!("{name} exists with the ID {}", other.id)));
        }
        encode(&m::Text { value: self.runtime.create_container(&sandbox.id, &config, &pod).await? })
    }

    pub(super) async fn stop_container(&self, request: m::StopContainerRequest) -> Result<Vec<u8>> {
        let id = self.container_id(request.container_id).await?;
        encode(&self.runtime.stop_container(&id, seconds(request.timeout)).await?)
    }

    pub(super) async fn container_status(&self, request: m::StatusRequest) -> Result<Vec<u8>> {
        let status = self.runtime.container_status(&self.container_id(request.id).await?).await?;
        // In containerd's format, which scripts expect.
        let info = coracle_json::json!({"sandboxID": status.sandbox_id, "pid": status.pid.unwrap_or(0)});
        let info = request.verbose.then(|| ("info".to_owned(), info.to_string())).into_iter().collect();
        encode(&m::ContainerStatusResponse { status: Some(state::encode_container(status)), info })
    }

    pub(super) async fn find_containers(&self, filter: &m::ContainerFilter) -> Result<Vec<ContainerStatus>> {
        let mut all = self.runtime.list_containers().await?;
        all.retain(|container| {
            container.id.starts_with(&filter.id)
                && container.sandbox_id.starts_with(&filter.pod_sandbox_id)
                && filter
                    .state
                    .as_ref()
                    .is_none_or(|value| state::decode_container_state(value.state) == container.state)
                && has_labels(&container.labels, &filter.label_selector)
        });
        Ok(all)
    }

    pub(super) async fn list_containers(&self, request: m::ListContainersRequest) -> Result<Vec<u8>> {
        let found = self.find_containers(&request.filter.unwrap_or_default()).await?;
        encode(&m::ListContainersResponse { containers: found.into_iter().map(state::encode_container_item).collect() })
    }

    pub(super) async fn update_resources(&self, request: m::UpdateContainerResourcesRequest) -> Result<Vec<u8>> {
        let resources = container::decode_limits(required(request.linux, "linux")?)?;
        let id = self.container_id(request.container_id).await?;
        encode(&self.runtime.update_container_resources(&id, &resources).await?)
    }

    pub(super) async fn exec_sync(&self, request: m::ExecSyncRequest) -> Result<Vec<u8>> {
        let id = self.container_id(request.container_id).await?;
        let timeout = (request.timeout > 0).then(|| seconds(request.timeout));
        let ExecSync { stdout, stderr, exit_code } = self.runtime.exec_sync(&id, &request.cmd, timeout).await?;
        encode(&m::ExecSyncResponse { stdout, stderr, exit_code })
    }

    pub(super) async fn exec(&self, request: m::ExecRequest) -> Result<Vec<u8>> {
        let m::ExecRequest { container_id, cmd: command, tty, stdin, stdout, stderr } = request;
        required(command.first(), "cmd")?;
        let session = Session::Exec(ExecRequest { command, tty, stdin, stdout, stderr });
        encode(&self.streams.url_for(self.running_id(container_id).await?, session).await?)
    }

    pub(super) async fn attach(&self, request: m::AttachRequest) -> Result<Vec<u8>> {
        let m::AttachRequest { container_id, tty, stdin, stdout, stderr } = request;
        let session = Session::Attach(AttachRequest { tty, stdin, stdout, stderr });
        encode(&self.streams.url_for(self.running_id(container_id).await?, session).await?)
    }

    /// The stream ends if its client falls behind, which makes the client relist.
    pub(super) fn events(self: Arc<Self>) -> impl Stream<Item = Vec<u8>> + Send + 'static {
        futures::stream::unfold((self.runtime.events(), self), |(mut events, server)| async move {
            let (kind, id, sandbox_id) = match events.recv().await? {
                RuntimeEvent::ContainerStarted { container_id, sandbox_id, .. } => {
                    (STARTED_EVENT, container_id, sandbox_id)
                }
                RuntimeEvent::ContainerExited { container_id, sandbox_id, .. } => {
                    (STOPPED_EVENT, container_id, sandbox_id)
                }
                RuntimeEvent::ContainerRemoved { container_id, sandbox_id, .. } => {
                    (DELETED_EVENT, container_id, sandbox_id)
                }
                RuntimeEvent::SandboxStarted { sandbox_id, .. } => (STARTED_EVENT, sandbox_id.clone(), sandbox_id),
                RuntimeEvent::SandboxStopped { sandbox_id, .. } => (STOPPED_EVENT, sandbox_id.clone(), sandbox_id),
                RuntimeEvent::Lagged => return None,
            };
            let sandbox = server.runtime.pod_sandbox_status(&sandbox_id).await.ok();
            let filter = m::ContainerFilter { pod_sandbox_id: sandbox_id, ..Default::default() };
            let containers = server.find_containers(&filter).await.ok()?;
            let event = m::ContainerEventResponse {
                container_id: id,
                container_event_type: kind,
                created_at: crate::now_nanos(),
                pod_sandbox_status: sandbox.map(state::encode_sandbox),
                containers_statuses: containers.into_iter().map(state::encode_container).collect(),
            };
            Some((event.encode_to_vec(), (events, server)))
        })
    }
}

/// Capped so that a deadline cannot overflow the clock.
fn seconds(timeout: i64) -> Duration {
    Duration::from_secs(timeout.clamp(0, u32::MAX.into()).unsigned_abs())
}
