//! Keeps a PVC for as long as a clone waits for its data.

use std::time::Duration;

use async_trait::async_trait;
use coracle_api_meta::ObjectKey;
use coracle_api_types::Object as _;
use coracle_client::{Api, Client, EventRecorder, Index, Informer, Patch, PatchParams, reference_to};
use coracle_driver::{Failure, Queue, Reconcile, Request, enqueue_mapped};
use coracle_json::json;
use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use k8s_openapi::api::storage::v1::StorageClass;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::{PROVISIONER, volume};

/// Source: `pvcCloneFinalizer` of external-provisioner.
const FINALIZER: &str = "provisioner.storage.kubernetes.io/cloning-protection";

const CLONES_BY_SOURCE: Index<PersistentVolumeClaim> =
    Index { name: "clone source", values: |claim| Vec::from_iter(awaited_source(claim).map(|key| key.to_string())) };

pub(crate) struct CloneSources {
    pub client: Client,
    pub claims: Informer<PersistentVolumeClaim>,
    pub classes: Informer<StorageClass>,
    pub recorder: EventRecorder,
}

impl CloneSources {
    pub fn queue(&self, tasks: &TaskTracker, stop: &CancellationToken) -> Queue<ObjectKey> {
        let queue = Queue::new();
        enqueue_mapped(tasks, stop, &self.claims, &queue, |change| {
            let sources = change.old.iter().chain(&change.new).filter_map(|claim| awaited_source(claim));
            sources.chain([change.key.clone()]).collect()
        });
        queue
    }

    /// CSI drivers set the same finalizer on their own PVCs.
    fn is_local_path(&self, claim: &PersistentVolumeClaim) -> bool {
        let class = volume::class_name(claim).and_then(|name| self.classes.get("", name));
        let of_class = class.as_ref().map(|class| class.provisioner.as_str());
        claim.annotation(volume::STORAGE_PROVISIONER).or(of_class) == Some(PROVISIONER)
    }
}

#[async_trait]
impl Reconcile for CloneSources {
    type Key = ObjectKey;

    fn name(&self) -> &str {
        "local-path-clone-sources"
    }

    async fn reconcile(&self, request: Request<ObjectKey>) -> Result<Option<Duration>, Failure> {
        let Some(source) = self.claims.get_key(&request.key).filter(|it| self.is_local_path(it)) else {
            return Ok(None);
        };
        // One watch delivers both, so a cache that has the finalizer also has the clone for which it was set.
        let clone = self.claims.list_indexed(&CLONES_BY_SOURCE, &request.key.to_string()).pop();
        let mut finalizers = source.metadata.finalizers.clone().unwrap_or_default();

        match (clone, finalizers.iter().any(|name| name == FINALIZER), source.is_deleting()) {
            (Some(_), false, false) => finalizers.push(FINALIZER.to_owned()),
            (None, true, _) => finalizers.retain(|name| name != FINALIZER),
            (Some(clone), true, true) => {
                let message = format!("The PVC stays until its clone {} is filled or deleted", clone.name());
                self.recorder.normal(&reference_to(&*source), "WaitingForClone", &message);
                return Ok(None);
            }
            _ => return Ok(None),
        }

        let patch = json!({"metadata": {"resourceVersion": source.resource_version(), "finalizers": finalizers}});
        let api = Api::<PersistentVolumeClaim>::namespaced(&self.client, source.namespace());
        match api.patch(source.name(), &Patch::Merge(patch), &PatchParams::default()).await {
            Err(error) if !error.is_not_found() => Err(Failure::new("patch", "persistentvolumeclaims", &error)),
            _ => Ok(None),
        }
    }
}

/// Returns the PVC whose data this one still needs. That begins before its first pod, which may come much later.
fn awaited_source(claim: &PersistentVolumeClaim) -> Option<ObjectKey> {
    let source = claim.spec.as_ref()?.data_source.as_ref()?;
    let is_waiting = volume::is_clone(claim) && !claim.is_deleting() && volume::bound_volume(claim).is_none();
    is_waiting.then(|| ObjectKey::new(claim.namespace(), source.name.as_str()))
}
