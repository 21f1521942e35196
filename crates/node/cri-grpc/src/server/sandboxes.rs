//! The methods for sandboxes.

use coracle_cri::{Error, PodSandboxStatus, Result, SandboxState};

use super::streaming::Session;
use super::{ID_LENGTH, Server, encode, expand, has_labels};
use crate::convert::{narrow, required, sandbox, state};
use crate::messages as m;

impl Server {
    pub(super) async fn sandbox_id(&self, prefix: String) -> Result<String> {
        if prefix.len() >= ID_LENGTH {
            return Ok(prefix);
        }
        expand(prefix, self.runtime.list_pod_sandboxes().await?.into_iter().map(|sandbox| sandbox.id))
    }

    pub(super) async fn run_sandbox(&self, request: m::RunPodSandboxRequest) -> Result<Vec<u8>> {
        let config = sandbox::decode_config(required(request.config, "config")?)?;
        let pod = &config.metadata;
        let name = format!("sandbox {}_{}_{}_{}", pod.name, pod.namespace, pod.uid, pod.attempt);
        let _reservation = self.reserve(name.clone())?;
        if let Some(other) = self.runtime.list_pod_sandboxes().await?.iter().find(|other| other.metadata == *pod) {
            return Err(Error::AlreadyExists(format!("{name} exists with the ID {}", other.id)));
        }
        encode(&m::Text { value: self.runtime.run_pod_sandbox(&config, &request.runtime_handler).await? })
    }

    pub(super) async fn sandbox_status(&self, request: m::StatusRequest) -> Result<Vec<u8>> {
        let status = self.runtime.pod_sandbox_status(&self.sandbox_id(request.id).await?).await?;
        encode(&m::PodSandboxStatusResponse { status: Some(state::encode_sandbox(status)), info: m::Labels::new() })
    }

    pub(super) async fn find_sandboxes(&self, filter: &m::PodSandboxFilter) -> Result<Vec<PodSandboxStatus>> {
        let mut all = self.runtime.list_pod_sandboxes().await?;
        all.retain(|sandbox| {
            sandbox.id.starts_with(&filter.id)
                && filter.state.as_ref().is_none_or(|value| state::decode_sandbox_state(value.state) == sandbox.state)
                && has_labels(&sandbox.labels, &filter.label_selector)
        });
        Ok(all)
    }

    pub(super) async fn list_sandboxes(&self, request: m::ListPodSandboxRequest) -> Result<Vec<u8>> {
        let found = self.find_sandboxes(&request.filter.unwrap_or_default()).await?;
        encode(&m::ListPodSandboxResponse { items: found.into_iter().map(state::encode_sandbox_item).collect() })
    }

    pub(super) async fn port_forward(&self, request: m::PortForwardRequest) -> Result<Vec<u8>> {
        let id = self.sandbox_id(request.pod_sandbox_id).await?;
        if self.runtime.pod_sandbox_status(&id).await?.state != SandboxState::Ready {
            return Err(Error::FailedPrecondition(format!("sandbox {id:?} is not running")));
        }
        let ports = request.port.into_iter().map(|port| narrow(port, "port")).collect::<Result<_>>()?;
        encode(&self.streams.url_for(id, Session::PortForward(ports)).await?)
    }
}
