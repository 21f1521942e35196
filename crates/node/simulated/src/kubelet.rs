//! One simulated kubelet: renews its Lease, keeps its Node Ready and reports its pods.

use std::sync::Arc;
use std::time::Duration;

use coracle_api_meta::ObjectKey;
use coracle_api_types::Object as _;
use coracle_client::{Api, Client, DeleteParams, Informer, ListParams, Patch, PatchParams, Result, WriteParams};
use coracle_json::json;
use coracle_tasks::warn_limited;
use jiff::Timestamp;
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::{Node, Pod};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::MicroTime;
use tokio::time::{Instant, MissedTickBehavior};
use tokio_util::sync::CancellationToken;

use crate::pod::{Addresses, Step, next_step};
use crate::{Config, node};

/// Source: the kubelet's `nodeLeaseDurationSeconds`, a quarter of which is the renewal interval.
const LEASE_SECONDS: u64 = 40;
const RENEW_INTERVAL: Duration = Duration::from_secs(LEASE_SECONDS / 4);
/// This many nodes renew at the same time. A request that comes alone finds the threads asleep and the CPU's caches cold,
/// and costs several times as much.
const RENEWALS_TOGETHER: u32 = 100;

pub(crate) struct Kubelet {
    pub name: String,
    pub index: u32,
    pub config: Arc<Config>,
    pub client: Client,
    /// When the first kubelet started.
    pub epoch: Instant,
    /// All simulated nodes.
    pub nodes: Informer<Node>,
}

impl Kubelet {
    pub(crate) async fn run(self, stop: CancellationToken) {
        let on_node = ListParams::default().fields(&format!("spec.nodeName={}", self.name));
        let pods = Informer::<Pod>::start(Api::all(&self.client), on_node, stop);
        pods.wait_synced().await;
        let mut changes = pods.subscribe();
        let mut addresses = Addresses::new(self.index);
        pods.list().iter().for_each(|pod| addresses.adopt(pod));
        // Spreads the groups of nodes over the interval.
        let group = self.index / RENEWALS_TOGETHER;
        let groups = self.config.count.div_ceil(RENEWALS_TOGETHER);
        let first = self.epoch + RENEW_INTERVAL * group / groups;
        let mut renewals = tokio::time::interval_at(first, RENEW_INTERVAL);
        renewals.set_missed_tick_behavior(MissedTickBehavior::Skip);
        let mut failed: Vec<ObjectKey> = Vec::new();
        let mut checked_version = String::new();
        loop {
            let keys = tokio::select! {
                changes = changes.next() => changes.into_iter().map(|change| {
                    let is_gone = |old: &&Arc<Pod>| change.new.as_ref().is_none_or(|new| new.uid() != old.uid());
                    change.old.iter().filter(is_gone).for_each(|old| addresses.release(old.uid()));
                    change.key
                }).collect(),
                _ = renewals.tick() => {
                    // Boxed, because the futures of requests are large and every node would hold one.
                    if let Err(error) = Box::pin(self.heartbeat(&mut checked_version)).await {
                        warn_limited!(node = self.name, %error, "failed to send the heartbeat of a simulated node");
                    }
                    std::mem::take(&mut failed)
                }
            };
            for key in keys {
                let Some(pod) = pods.get_key(&key) else { continue };
                let Some(step) = next_step(&pod, &mut addresses, Timestamp::now()) else { continue };
                match Box::pin(self.execute(&pod, step)).await {
                    // After a conflict the newer pod arrives as a change.
                    Err(error) if !error.is_not_found() && !error.is_conflict() => {
                        warn_limited!(node = self.name, object = %key, %error, "failed to update a simulated pod");
                        failed.extend((!failed.contains(&key)).then_some(key));
                    }
                    _ => {}
                }
            }
        }
    }

    async fn execute(&self, pod: &Pod, step: Step) -> Result<()> {
        let api = Api::<Pod>::namespaced(&self.client, pod.namespace());
        match step {
            Step::Report(patch) => {
                api.dynamic().patch(pod.name(), "status", &Patch::Merge(patch), &PatchParams::default()).await.map(drop)
            }
            Step::Delete => api.dynamic().delete(pod.name(), &DeleteParams::uid(pod.uid()).grace(0)).await.map(drop),
        }
    }

    /// A Node that was deleted stays away until the next start, which lets users try the loss of a node.
    /// `checked_version` is the last version of the Node whose status was found current.
    async fn heartbeat(&self, checked_version: &mut String) -> Result<()> {
        let Some(node) = self.nodes.get("", &self.name) else { return Ok(()) };
        let now = Timestamp::now();
        let params = PatchParams::default();
        let leases = Api::<Lease>::namespaced(&self.client, "kube-node-lease");
        let renewal = Patch::Merge(json!({"spec": {"renewTime": MicroTime(now)}}));
        match leases.dynamic().patch(&self.name, "", &renewal, &params).await {
            Err(error) if error.is_not_found() => {
                let owner = json!({"apiVersion": "v1", "kind": "Node", "name": &self.name, "uid": node.uid()});
                let spec = json!({"holderIdentity": &self.name, "leaseDurationSeconds": LEASE_SECONDS, "renewTime": MicroTime(now)});
                let metadata = json!({"name": &self.name, "ownerReferences": [owner]});
                let lease =
                    json!({"apiVersion": Lease::API_VERSION, "kind": Lease::KIND, "metadata": metadata, "spec": spec});
                leases.dynamic().create(lease.to_string().into_bytes(), &WriteParams::default()).await?;
            }
            renewed => drop(renewed?),
        }
        if node.resource_version() == checked_version.as_str() {
            return Ok(());
        }
        if node::is_current(&self.config, &node) {
            node.resource_version().clone_into(checked_version);
        } else {
            let patch = Patch::Merge(json!({"status": node::status(&self.config, now)}));
            Api::<Node>::all(&self.client).patch_status(&self.name, &patch, &params).await?;
        }
        Ok(())
    }
}
