//! The methods for resource usage.

use std::collections::BTreeMap;

use coracle_cri::{Error, Result};

use super::{Server, encode};
use crate::convert::stats;
use crate::messages as m;

impl Server {
    pub(super) async fn container_stats(&self, id: String) -> Result<Vec<u8>> {
        let status = self.runtime.container_status(&self.container_id(id).await?).await?;
        let usage = self.runtime.container_stats(&status.id).await?;
        encode(&m::ContainerStatsResponse { stats: Some(stats::encode_container(usage, &status)) })
    }

    pub(super) async fn list_container_stats(&self, request: m::ListContainerStatsRequest) -> Result<Vec<u8>> {
        let m::ContainerStatsFilter { id, pod_sandbox_id, label_selector } = request.filter.unwrap_or_default();
        let found =
            self.usage_of_containers(&m::ContainerFilter { id, state: None, pod_sandbox_id, label_selector }).await?;
        encode(&m::ListContainerStatsResponse { stats: found.into_iter().map(|(_, usage)| usage).collect() })
    }

    pub(super) async fn sandbox_stats(&self, id: String) -> Result<Vec<u8>> {
        let id = self.runtime.pod_sandbox_status(&self.sandbox_id(id).await?).await?.id;
        let filter = m::PodSandboxFilter { id, ..Default::default() };
        match self.usage_of_sandboxes(&filter).await?.pop() {
            None => Err(Error::FailedPrecondition(format!("sandbox {:?} is not running", filter.id))),
            stats => encode(&m::PodSandboxStatsResponse { stats }),
        }
    }

    pub(super) async fn list_sandbox_stats(&self, request: m::ListPodSandboxStatsRequest) -> Result<Vec<u8>> {
        let m::PodSandboxStatsFilter { id, label_selector } = request.filter.unwrap_or_default();
        let stats = self.usage_of_sandboxes(&m::PodSandboxFilter { id, state: None, label_selector }).await?;
        encode(&m::ListPodSandboxStatsResponse { stats })
    }

    /// Returns the sandbox ID and usage of each matching container that runs.
    async fn usage_of_containers(&self, filter: &m::ContainerFilter) -> Result<Vec<(String, m::ContainerStats)>> {
        let statuses = self.find_containers(filter).await?;
        let listed = self.runtime.list_container_stats().await?;
        let mut listed = BTreeMap::from_iter(listed.into_iter().map(|usage| (usage.id.clone(), usage)));
        let all = statuses.iter().filter_map(|status| {
            Some((status.sandbox_id.clone(), stats::encode_container(listed.remove(&status.id)?, status)))
        });
        Ok(all.collect())
    }

    async fn usage_of_sandboxes(&self, filter: &m::PodSandboxFilter) -> Result<Vec<m::PodSandboxStats>> {
        let sandboxes = self.find_sandboxes(filter).await?;
        let of_sandboxes = m::ContainerFilter { pod_sandbox_id: filter.id.clone(), ..Default::default() };
        let mut containers = self.usage_of_containers(&of_sandboxes).await?;
        let all = self.runtime.list_pod_sandbox_stats().await?.into_iter().filter_map(|usage| {
            let status = sandboxes.iter().find(|sandbox| sandbox.id == usage.id)?;
            let own = containers.extract_if(.., |(sandbox_id, _)| *sandbox_id == status.id);
            Some(stats::encode_sandbox(usage, status, own.map(|(_, usage)| usage).collect()))
        });
        Ok(all.collect())
    }
}
