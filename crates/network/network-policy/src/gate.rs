//! Holds back the setup of a sandbox until its policies are in place.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use coracle_api_types::Object as _;
use coracle_api_types::k8s_openapi::api::networking::v1::NetworkPolicy;
use coracle_client::{Api, Client, Informer, ListParams};
use coracle_cri::{Error, NotReady, PodNetwork, PodNetworkRequest, PodNetworkStatus, Result};
use tokio::sync::watch;
use tokio::time::timeout;

/// How long a sandbox waits for its rules. The kubelet then reports the error and retries.
const ENFORCEMENT_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a sandbox waits for the API server before the cached policies are used.
const LIST_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Sandbox {
    pub(crate) namespace: String,
    pub(crate) name: String,
    pub(crate) uid: String,
    pub(crate) addresses: Vec<IpAddr>,
}

/// By sandbox ID.
pub(crate) type Sandboxes = BTreeMap<String, Sandbox>;

/// The outcome of the enforcer's last sync.
#[derive(Debug, Default)]
pub(crate) struct Progress {
    /// The IDs of the sandboxes whose rules are in place.
    pub(crate) enforced: BTreeSet<String>,
    pub(crate) error: Option<String>,
}

/// A pod network whose sandboxes are subject to NetworkPolicies.
pub struct Gate {
    pub(crate) network: Arc<dyn PodNetwork>,
    pub(crate) client: Client,
    pub(crate) policies: Informer<NetworkPolicy>,
    /// `None` until the runtime has listed the running sandboxes.
    pub(crate) sandboxes: watch::Sender<Option<Sandboxes>>,
    pub(crate) progress: watch::Receiver<Progress>,
}

impl Sandbox {
    fn new(request: &PodNetworkRequest, addresses: &[String]) -> Sandbox {
        Sandbox {
            namespace: request.pod_namespace.clone(),
            name: request.pod_name.clone(),
            uid: request.pod_uid.clone(),
            addresses: addresses.iter().filter_map(|address| address.parse().ok()).collect(),
        }
    }
}

impl Gate {
    /// Waits until the cache has every policy that the namespace has now. Watches of different resources are not
    /// ordered, so a pod can arrive before a policy that was created earlier.
    async fn wait_for_policies(&self, namespace: &str) -> Result<()> {
        let api = Api::<NetworkPolicy>::namespaced(&self.client, namespace);
        let newest = match timeout(LIST_TIMEOUT, api.list(&ListParams::default())).await {
            Ok(Ok(list)) => list.items.iter().filter_map(|policy| policy.resource_version().parse::<u64>().ok()).max(),
            // Pods must be able to restart while the API server is unreachable.
            Ok(Err(_)) | Err(_) => None,
        };
        let caught_up = async {
            self.policies.wait_synced().await;
            self.policies.version().wait_for(|version| *version >= newest.unwrap_or(0)).await.is_ok()
        };
        match timeout(ENFORCEMENT_TIMEOUT, caught_up).await {
            Ok(true) => Ok(()),
            Ok(false) | Err(_) => Err(not_enforced("they could not be read from the API server")),
        }
    }

    async fn wait_for_rules(&self, sandbox_id: &str) -> Result<()> {
        let mut progress = self.progress.clone();
        let enforced = async { progress.wait_for(|progress| progress.enforced.contains(sandbox_id)).await.is_ok() };
        if timeout(ENFORCEMENT_TIMEOUT, enforced).await == Ok(true) {
            return Ok(());
        }
        let error = self.progress.borrow().error.clone();
        let unknown = "their rules are still being installed, or the Pod object could not be read from the API server";
        Err(not_enforced(error.as_deref().unwrap_or(unknown)))
    }
}

fn not_enforced(cause: &str) -> Error {
    Error::Unavailable(format!("the pod's network policies are not in place: {cause}"))
}

#[async_trait]
impl PodNetwork for Gate {
    async fn ready(&self) -> std::result::Result<(), NotReady> {
        self.network.ready().await
    }

    async fn setup(&self, request: &PodNetworkRequest) -> Result<PodNetworkStatus> {
        self.wait_for_policies(&request.pod_namespace).await?;
        let status = self.network.setup(request).await?;
        self.sandboxes.send_modify(|sandboxes| {
            sandboxes.get_or_insert_default().insert(request.sandbox_id.clone(), Sandbox::new(request, &status.ips));
        });
        if let Err(error) = self.wait_for_rules(&request.sandbox_id).await {
            self.teardown(request).await?;
            return Err(error);
        }
        Ok(status)
    }

    async fn teardown(&self, request: &PodNetworkRequest) -> Result<()> {
        // First, so that no two sandboxes ever have the same address.
        self.sandboxes.send_if_modified(|sandboxes| {
            sandboxes.as_mut().is_some_and(|sandboxes| sandboxes.remove(&request.sandbox_id).is_some())
        });
        self.network.teardown(request).await
    }

    async fn reconcile(&self, live: &[PodNetworkRequest]) -> Result<()> {
        self.network.reconcile(live).await?;
        let sandboxes = live.iter().map(|request| (request.sandbox_id.clone(), Sandbox::new(request, &request.ips)));
        self.sandboxes.send_replace(Some(sandboxes.collect()));
        Ok(())
    }

    async fn set_pod_cidr(&self, pod_cidr: &str) -> Result<()> {
        self.network.set_pod_cidr(pod_cidr).await
    }
}
