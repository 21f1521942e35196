//! Runs the informers of a source and forwards their changes to the scheduler loop.

use std::any::Any;
use std::pin::Pin;
use std::sync::Arc;

use coracle_api_meta::Gate;
use coracle_api_types::Object;
use coracle_client::{Api, Change, Client, ClusterVersion, Informer, ListParams};
use coracle_plan_core::pod::node_name;
use coracle_plan_scheduler::{ApiObject, LoadPod, Source};
use coracle_tasks::Task;
use k8s_openapi::api::resource::v1::DeviceTaintRule;
use k8s_openapi::api::{apps, core, policy, resource, storage};
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

use crate::Input;

/// Longer lists of changes are split, so that applying one does not block the thread.
const UPDATES_PER_INPUT_MAX: usize = 256;

/// A change of one object.
pub struct Update {
    pub object: ApiObject,
    pub exists: bool,
    /// For a pod that has a node.
    pub load: Option<LoadPod>,
}

/// Starts informers.
#[derive(Clone)]
pub struct Watches {
    pub client: Client,
    pub inputs: mpsc::Sender<Input>,
    pub stop: CancellationToken,
    pub version: ClusterVersion,
    /// Whether `version` is the cluster's, which it may trail.
    pub follows_cluster: bool,
}

/// Sends the first list of a kind and leaves a task that sends its changes.
type Feed = Pin<Box<dyn Future<Output = ()> + Send>>;

impl Watches {
    /// Sends the objects of a source, then [`Input::Synced`], then their changes. `None` stands for the kinds that every
    /// pod needs.
    pub fn start(&self, source: Option<Source>) {
        let feeds = match source {
            None => vec![
                self.all::<core::v1::Namespace>(),
                self.all::<policy::v1::PodDisruptionBudget>(),
                self.all::<core::v1::Node>(),
                self.feed::<core::v1::Pod>(
                    ListParams::default().fields("status.phase!=Succeeded,status.phase!=Failed"),
                ),
            ],
            Some(Source::Workloads) => vec![
                self.all::<core::v1::Service>(),
                self.all::<core::v1::ReplicationController>(),
                self.all::<apps::v1::ReplicaSet>(),
                self.all::<apps::v1::StatefulSet>(),
            ],
            Some(Source::Storage) => vec![
                self.all::<storage::v1::StorageClass>(),
                self.all::<core::v1::PersistentVolume>(),
                self.all::<core::v1::PersistentVolumeClaim>(),
                self.all::<storage::v1::CSIDriver>(),
                self.all::<storage::v1::CSINode>(),
                self.all::<storage::v1::CSIStorageCapacity>(),
                self.all::<storage::v1::VolumeAttachment>(),
            ],
            Some(Source::Devices) => vec![
                self.all::<resource::v1::DeviceClass>(),
                self.all::<resource::v1::ResourceSlice>(),
                self.all::<resource::v1::ResourceClaim>(),
                Box::pin(self.clone().taint_rules()),
            ],
        };
        let inputs = self.inputs.clone();
        Task::finite(
            "scheduler sync",
            self.stop.clone().run_until_cancelled_owned(async move {
                for feed in feeds {
                    feed.await;
                }
                let _ = inputs.send(Input::Synced(source)).await;
            }),
        )
        .spawn();
    }

    /// Feeds the DeviceTaintRules, or leaves a task that does so once the cluster has them.
    async fn taint_rules(self) {
        const GATE: Gate = Gate::DRADeviceTaintRules;
        // No device may be allocated before existing rules are known, so the server has the last word.
        let exist = self.version.has(GATE)
            || (self.follows_cluster && self.client.kubernetes_version().await.is_ok_and(|version| version.has(GATE)));
        if exist {
            return self.all::<DeviceTaintRule>().await;
        }

        let stop = self.stop.clone();
        let later = async move {
            self.version.until_enabled(GATE).await;
            self.all::<DeviceTaintRule>().await;
        };
        Task::finite("scheduler sync", stop.run_until_cancelled_owned(later)).spawn();
    }

    fn all<K: Object>(&self) -> Feed
    where
        ApiObject: From<Arc<K>>,
    {
        self.feed::<K>(ListParams::default())
    }

    fn feed<K: Object>(&self, params: ListParams) -> Feed
    where
        ApiObject: From<Arc<K>>,
    {
        let informer = Informer::<K>::start(Api::all(&self.client), params, self.stop.clone());
        let inputs = self.inputs.clone();
        let stop = self.stop.clone();
        Box::pin(async move {
            informer.wait_synced().await;
            let mut changes = informer.subscribe();
            let mut existing = changes.take();
            // Pods that waited for a scheduler are queued in the order of their creation.
            existing.sort_by_key(|change| Some(change.new.as_ref()?.metadata().creation_timestamp.as_ref()?.0));
            send(&inputs, updates(&informer, existing)).await;
            Task::until("scheduler watch", &stop, async move {
                loop {
                    let changed = changes.next().await;
                    send(&inputs, updates(&informer, changed)).await;
                }
            })
            .spawn();
        })
    }
}

fn updates<K: Object>(informer: &Informer<K>, changes: Vec<Change<K>>) -> Vec<Update>
where
    ApiObject: From<Arc<K>>,
{
    let mut updates = Vec::with_capacity(changes.len());
    for Change { old, new, .. } in changes {
        let removed = old.filter(|old| new.as_ref().is_none_or(|new| new.uid() != old.uid()));
        updates.extend(removed.map(|old| Update { object: old.into(), exists: false, load: None }));
        updates.extend(new.map(|new| Update { load: loader(informer, &*new), object: new.into(), exists: true }));
    }
    updates
}

/// Returns what loads a pod that has a node. There is nothing for an outdated version, which is about to be replaced.
fn loader(informer: &dyn Any, object: &dyn Any) -> Option<LoadPod> {
    let pod = object.downcast_ref::<core::v1::Pod>().filter(|pod| !node_name(pod).is_empty())?;
    let handle = informer.downcast_ref::<Informer<core::v1::Pod>>()?.handle(pod)?;
    Some(Arc::new(move || handle.get()))
}

async fn send(inputs: &mpsc::Sender<Input>, updates: Vec<Update>) {
    let mut rest = updates.into_iter();
    while rest.len() > 0 {
        // The send only fails if the scheduler has stopped.
        let _ = inputs.send(Input::Updates(rest.by_ref().take(UPDATES_PER_INPUT_MAX).collect())).await;
    }
}
