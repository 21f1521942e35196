//! Follows the cluster's Kubernetes version, which can be raised while a component runs.

use std::time::Duration;

use coracle_api_meta::{Gate, KubeVersion, ObjectExt as _};
use coracle_tasks::Task;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::{Client, Result};

const POLL_INTERVAL: Duration = Duration::from_secs(10);
/// A component that can work without an API server waits no longer than this to start.
const FIRST_RESPONSE_TIME_MAX: Duration = Duration::from_secs(1);

/// The Kubernetes version whose features a component provides. Clones follow the same source.
#[derive(Debug, Clone)]
pub struct ClusterVersion(watch::Receiver<KubeVersion>);

impl ClusterVersion {
    /// Returns one that never changes.
    #[must_use]
    pub fn fixed(version: KubeVersion) -> Self {
        Self(watch::channel(version).1)
    }

    /// Follows the API server until `stop`. Until the server has responded, it is 1.36: what
    /// [`Self::until_enabled`] starts for a later version could not be stopped again.
    #[coracle_tasks::boxed]
    pub async fn follow(client: &Client, stop: &CancellationToken) -> Self {
        let first = tokio::time::timeout(FIRST_RESPONSE_TIME_MAX, client.kubernetes_version()).await;
        let first = first.ok().and_then(Result::ok);
        let (sender, receiver) = watch::channel(first.unwrap_or(KubeVersion::UNRECORDED));

        let client = client.clone();
        let poll = async move {
            let mut is_known = first.is_some();
            loop {
                tokio::time::sleep(if is_known { POLL_INTERVAL } else { FIRST_RESPONSE_TIME_MAX }).await;
                // A server that cannot be reached is reported by the component's other requests.
                if let Ok(Ok(version)) = tokio::time::timeout(POLL_INTERVAL, client.kubernetes_version()).await {
                    is_known = true;
                    sender.send_if_modified(|known| std::mem::replace(known, version) != version);
                }
            }
        };
        Task::until("Kubernetes version", stop, poll).spawn();
        Self(receiver)
    }

    /// Returns the version.
    #[must_use]
    pub fn get(&self) -> KubeVersion {
        *self.0.borrow()
    }

    /// Returns whether a gate is on.
    #[must_use]
    pub fn has(&self, gate: Gate) -> bool {
        self.get().has(gate)
    }

    /// Waits until a gate is on, which may be never.
    pub async fn until_enabled(&self, gate: Gate) {
        if self.0.clone().wait_for(|version| version.has(gate)).await.is_err() {
            std::future::pending().await
        }
    }
}

impl Default for ClusterVersion {
    fn default() -> Self {
        Self::fixed(KubeVersion::DEFAULT)
    }
}

impl Client {
    /// Asks the API server for its version. A later one than this release has counts as the newest.
    pub async fn kubernetes_version(&self) -> Result<KubeVersion> {
        Ok(version_of(self.get_json("/version").await?.str_at(&["gitVersion"])))
    }
}

/// Another server's gates are unknown, so an older one counts as 1.36, in which no component needs a resource that it lacks.
fn version_of(release: &str) -> KubeVersion {
    if release.contains("+coracle") {
        return release.parse().unwrap_or(KubeVersion::NEWEST);
    }
    let minor: u32 = release.split('.').nth(1).and_then(|minor| minor.parse().ok()).unwrap_or_default();
    let served = KubeVersion::all().rfind(|version| version.minor() <= minor).unwrap_or(KubeVersion::OLDEST);
    served.max(KubeVersion::UNRECORDED)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn another_server_is_not_taken_for_newer_than_it_is() {
        let releases = ["v1.34.3+coracle.0.9.0", "v1.32.1", "v1.34.0", "v1.37.2-eks-1", "v1.40.0+k3s1", ""];
        assert_eq!(releases.map(|release| version_of(release).minor()), [34, 36, 36, 37, 37, 36]);
    }
}
