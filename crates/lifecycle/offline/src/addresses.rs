//! Gives pods their former addresses. Without the API, nothing updates the endpoints and policies that name them, on
//! this node or on any other.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use async_trait::async_trait;
use coracle_api_meta::object::ObjectExt as _;
use coracle_cri::{NotReady, PodNetwork, PodNetworkRequest, PodNetworkStatus, Result};
use ipnet::IpNet;
use tokio_util::sync::CancellationToken;

use crate::Cache;

/// In each IP family.
const SPARE_ADDRESSES_MAX: usize = 256;

struct FormerAddresses {
    network: Arc<dyn PodNetwork>,
    online: CancellationToken,
    /// By namespace and name, because a static pod's mirror has another UID.
    former: BTreeMap<(String, String), Vec<String>>,
    /// For pods that had no address yet, which must not take that of a pod that starts later.
    spare: Vec<String>,
}

impl Cache {
    /// Returns the pod network for the runtime. Until the API server is back, it asks `network` for the saved addresses.
    #[must_use]
    pub fn pod_network(&self, network: Arc<dyn PodNetwork>, pod_cidrs: &[IpNet]) -> Arc<dyn PodNetwork> {
        if self.online.is_cancelled() {
            return network;
        }

        let mut former = BTreeMap::<_, Vec<String>>::new();
        let pods = coracle_tasks::locked(&self.saved).pods(&self.node_name);
        for pod in pods.iter().filter(|pod| !matches!(pod.str_at(&["status", "phase"]), "Succeeded" | "Failed")) {
            let ips = pod["status"]["podIPs"].as_array().into_iter().flatten().map(|ip| ip.str_at(&["ip"]).to_owned());
            former.insert((pod.namespace().to_owned(), pod.name().to_owned()), ips.collect());
        }

        let taken: BTreeSet<&String> = former.values().flatten().collect();
        let mut spare = Vec::new();
        for cidr in pod_cidrs {
            let hosts = cidr.hosts().filter(|ip| ![cidr.network(), cidr.broadcast()].contains(ip));
            for ip in hosts.map(|ip| ip.to_string()).filter(|ip| !taken.contains(ip)).take(SPARE_ADDRESSES_MAX) {
                spare.push(ip);
            }
        }
        Arc::new(FormerAddresses { network, online: self.online.clone(), former, spare })
    }
}

#[async_trait]
impl PodNetwork for FormerAddresses {
    async fn ready(&self) -> std::result::Result<(), NotReady> {
        self.network.ready().await
    }

    async fn setup(&self, request: &PodNetworkRequest) -> Result<PodNetworkStatus> {
        let mut request = request.clone();
        if !self.online.is_cancelled() {
            // The network takes the first of these that is free.
            let former = self.former.get(&(request.pod_namespace.clone(), request.pod_name.clone()));
            request.ips = former.into_iter().flatten().chain(&self.spare).cloned().collect();
        }
        self.network.setup(&request).await
    }

    async fn teardown(&self, request: &PodNetworkRequest) -> Result<()> {
        self.network.teardown(request).await
    }

    async fn reconcile(&self, live: &[PodNetworkRequest]) -> Result<()> {
        self.network.reconcile(live).await
    }

    async fn set_pod_cidr(&self, pod_cidr: &str) -> Result<()> {
        self.network.set_pod_cidr(pod_cidr).await
    }
}
