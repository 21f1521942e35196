//! The control plane's controllers, which execute the plans.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use coracle_api_meta::ObjectKey;
use coracle_api_types::Object;
use coracle_client::{
    Api, Change, Client, DeleteParams, EventRecorder, Index, Informer, ListParams, Patch, PatchParams, WriteParams,
    reference_to,
};
use coracle_driver::{Failure, Queue, Reconcile, Request, enqueue_mapped, run as work};
use coracle_json::{Value, json};
use coracle_tasks::Task;
use k8s_openapi::api::core::v1::{Node, ObjectReference, PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::api::storage::v1::StorageClass;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::clone_sources::CloneSources;
use crate::plan::{self, Placement, Step, View, provisioning_failed};
use crate::requests::{self, DIRECTORY_ANNOTATION, Operation, REQUESTS_ANNOTATION, RESULTS_ANNOTATION};
use crate::volume::{self, FINALIZER, SELECTED_NODE};
use crate::{Config, PROVISIONER, failed, orphans};

/// The number of keys that each controller reconciles concurrently.
const WORKERS: usize = 4;
/// How often a PVC that has no usable node is looked at again.
const PLACEMENT_RETRY_DELAY: Duration = Duration::from_secs(10);

const CLAIMS_BY_NODE: Index<PersistentVolumeClaim> = Index {
    name: "local-path node",
    values: |claim| volume::selected_node(claim).into_iter().map(str::to_owned).collect(),
};
const VOLUMES_BY_NODE: Index<PersistentVolume> =
    Index { name: "local-path node", values: |volume| volume::node_names(volume).map(str::to_owned).collect() };

/// Provisions, expands and reclaims the volumes of all nodes until `stop` is cancelled. Several may run at once.
#[coracle_tasks::boxed]
pub async fn run(config: Config, client: Client, stop: CancellationToken) -> Result<(), Infallible> {
    let all = ListParams::default();
    let shared = Shared {
        config,
        nodes: Informer::start(Api::all(&client), all.clone(), stop.clone()),
        claims: Informer::start(Api::all(&client), all.clone(), stop.clone()),
        volumes: Informer::start(Api::all(&client), all.clone(), stop.clone()),
        classes: Informer::start(Api::all(&client), all, stop.clone()),
        recorder: EventRecorder::new(&client, PROVISIONER, ""),
        client,
    };
    let synced = async {
        shared.nodes.wait_synced().await;
        shared.claims.wait_synced().await;
        shared.volumes.wait_synced().await;
        shared.classes.wait_synced().await;
    };
    if stop.run_until_cancelled(synced).await.is_none() {
        return Ok(());
    }
    let tasks = TaskTracker::new();
    let claims = shared.claim_queue(&tasks, &stop);
    let nodes = shared.node_queue(&tasks, &stop);
    let manual = Queue::new();
    enqueue_mapped(&tasks, &stop, &shared.volumes, &manual, move |change| {
        let is_due =
            config.reclaim_manual_volumes && change.new.as_deref().and_then(volume::plan_manual_reclaim).is_some();
        Vec::from_iter(is_due.then(|| change.key.clone()))
    });
    let Shared { client, claims: all_claims, classes, recorder, .. } = shared.clone();
    let sources = CloneSources { client, claims: all_claims, classes, recorder };
    let queue = sources.queue(&tasks, &stop);
    Task::graceful("sources of clones", &stop, work(sources, queue, WORKERS, stop.clone())).spawn_tracked(&tasks);
    let orphans = orphans::release_orphans(shared.client.clone(), shared.nodes.clone(), shared.volumes.clone());
    Task::until("volumes of deleted nodes", &stop, orphans).spawn_tracked(&tasks);
    Task::graceful("provisioner of PVCs", &stop, work(Claims(shared.clone()), claims, WORKERS, stop.clone()))
        .spawn_tracked(&tasks);
    Task::graceful("provisioner of nodes", &stop, work(Nodes(shared.clone()), nodes, WORKERS, stop.clone()))
        .spawn_tracked(&tasks);
    Task::graceful("provisioner of PVs", &stop, work(ManualVolumes(shared), manual, WORKERS, stop.clone()))
        .spawn_tracked(&tasks);
    tasks.close();
    tasks.wait().await;
    Ok(())
}

#[derive(Clone)]
struct Shared {
    config: Config,
    client: Client,
    nodes: Informer<Node>,
    claims: Informer<PersistentVolumeClaim>,
    volumes: Informer<PersistentVolume>,
    classes: Informer<StorageClass>,
    recorder: EventRecorder,
}

/// Gives each PVC a node.
struct Claims(Shared);

/// Asks each node for work on its directories, and writes the PVs afterwards.
struct Nodes(Shared);

/// Reclaims the PVs that users created.
struct ManualVolumes(Shared);

fn versions<K>(change: &Change<K>) -> impl Iterator<Item = &K> {
    change.old.iter().chain(&change.new).map(Arc::as_ref)
}

fn node_key(name: &str) -> ObjectKey {
    ObjectKey::new("", name)
}

impl Shared {
    fn claim_queue(&self, tasks: &TaskTracker, stop: &CancellationToken) -> Queue<ObjectKey> {
        let queue = Queue::new();
        let claims = self.claims.clone();
        let provision = self.config.provision;
        let key = move |claim: &PersistentVolumeClaim| {
            (provision && volume::awaits_volume(claim)).then(|| ObjectKey::new(claim.namespace(), claim.name()))
        };
        enqueue_mapped(tasks, stop, &self.claims, &queue, move |change| {
            Vec::from_iter(change.new.as_deref().and_then(key))
        });
        enqueue_mapped(tasks, stop, &self.classes, &queue, {
            let claims = claims.clone();
            move |_| claims.list().iter().filter_map(|claim| key(claim)).collect()
        });
        enqueue_mapped(tasks, stop, &self.nodes, &queue, move |change| match change.new {
            Some(_) => Vec::new(),
            None => {
                claims.list_indexed(&CLAIMS_BY_NODE, &change.key.name).iter().filter_map(|claim| key(claim)).collect()
            }
        });
        queue
    }

    fn node_queue(&self, tasks: &TaskTracker, stop: &CancellationToken) -> Queue<ObjectKey> {
        let queue = Queue::new();
        let claims = self.claims.clone();
        let volumes = self.volumes.clone();
        enqueue_mapped(tasks, stop, &self.nodes, &queue, |change| {
            let is_same = change.old.as_ref().zip(change.new.as_ref()).is_some_and(|(old, new)| {
                let keys = [DIRECTORY_ANNOTATION, REQUESTS_ANNOTATION, RESULTS_ANNOTATION];
                old.metadata.labels == new.metadata.labels
                    && keys.iter().all(|key| old.annotation(key) == new.annotation(key))
            });
            Vec::from_iter((!is_same).then(|| change.key.clone()))
        });
        enqueue_mapped(tasks, stop, &self.volumes, &queue, |change| {
            versions(change).flat_map(volume::node_names).map(node_key).collect()
        });
        enqueue_mapped(tasks, stop, &self.claims, &queue, move |change| {
            let bound: Vec<_> =
                versions(change).filter_map(|claim| volumes.get("", volume::bound_volume(claim)?)).collect();
            let of_volumes = bound.iter().flat_map(|volume| volume::node_names(volume)).map(node_key);
            of_volumes.chain(versions(change).filter_map(volume::selected_node).map(node_key)).collect()
        });
        enqueue_mapped(tasks, stop, &self.classes, &queue, move |_| {
            claims.list().iter().filter_map(|claim| volume::selected_node(claim).map(node_key)).collect()
        });
        queue
    }

    fn class_of(&self, claim: &PersistentVolumeClaim) -> Option<Arc<StorageClass>> {
        self.classes.get("", volume::class_name(claim)?)
    }

    /// Queries the API server rather than the cache, because a stale result could delete data.
    async fn has_claim(&self, volume: &PersistentVolume) -> Result<bool, Failure> {
        let Some((namespace, name, uid)) = volume::claim_of(volume) else { return Ok(false) };
        let found = Api::<PersistentVolumeClaim>::namespaced(&self.client, namespace).get_opt(name).await;
        let found = found.map_err(|error| Failure::read("persistentvolumeclaims", &error))?;
        Ok(found.is_some_and(|claim| claim.uid() == uid))
    }

    /// Asks the API server whether the directory has a PV or is about to get one, maybe from another control plane.
    async fn is_in_use(&self, node: &str, dir_name: &str) -> Result<bool, Failure> {
        let name = volume::name_of_dir(dir_name);
        let namespace = dir_name.split('_').nth(1).unwrap_or_default();
        // The PVCs come first, because one is bound only after its PV was created.
        let claims =
            Api::<PersistentVolumeClaim>::namespaced(&self.client, namespace).list(&ListParams::default()).await;
        let claims = claims.map_err(|error| Failure::read("persistentvolumeclaims", &error))?.items;
        let found = Api::<PersistentVolume>::all(&self.client).get_opt(name).await;
        Ok(match found.map_err(|error| Failure::read("persistentvolumes", &error))? {
            Some(volume) => volume::node_names(&volume).any(|own| own == node),
            None => {
                claims.iter().any(|claim| volume::name_for(claim) == name && volume::selected_node(claim) == Some(node))
            }
        })
    }

    async fn execute(&self, step: Step) -> Result<(), Failure> {
        match step {
            Step::Create { claim, volume } => self.create(&claim, &volume).await,
            // The expansion controller then updates the PVC.
            Step::Grow(volume, size) => {
                let patch = Patch::Merge(json!({"spec": {"capacity": {"storage": size.to_string()}}}));
                let api = Api::<PersistentVolume>::all(&self.client);
                unless_gone("patch", api.patch(volume.name(), &patch, &PatchParams::default()).await.map(drop))
            }
            Step::Delete(volume) => {
                if !volume.is_deleting() {
                    let api = Api::<PersistentVolume>::all(&self.client);
                    unless_gone("delete", api.delete(volume.name(), &DeleteParams::uid(volume.uid())).await)?;
                }
                unless_gone("patch", remove_finalizer(&self.client, &volume).await)
            }
            Step::RemoveFinalizer(volume) => unless_gone("patch", remove_finalizer(&self.client, &volume).await),
            Step::Fail(volume, _) if volume::phase(&volume) == "Failed" => Ok(()),
            Step::Fail(volume, reason) => {
                self.recorder.warning(&reference_to(&*volume), "VolumeFailedDelete", &reason);
                let patch = Patch::Merge(json!({"status": {"phase": "Failed", "message": reason}}));
                let api = Api::<PersistentVolume>::all(&self.client);
                unless_gone("patch", api.patch_status(volume.name(), &patch, &PatchParams::default()).await.map(drop))
            }
            Step::Event { object, type_, reason, message } => {
                self.recorder.event(&object, type_, reason, &message);
                Ok(())
            }
        }
    }

    async fn create(&self, claim: &ObjectReference, volume: &Value) -> Result<(), Failure> {
        let api = Api::<PersistentVolume>::all(&self.client);
        match api.dynamic().create(volume.to_string().into_bytes(), &WriteParams::default()).await {
            Ok(_) => {
                let name = volume["metadata"]["name"].as_str().unwrap_or_default();
                self.recorder.normal(
                    claim,
                    "ProvisioningSucceeded",
                    &format!("Successfully provisioned volume {name}"),
                );
                Ok(())
            }
            Err(error) if error.is_already_exists() => Ok(()),
            Err(error) => {
                let failure = Failure::new("create", "persistentvolumes", &error);
                let class = volume["spec"]["storageClassName"].as_str().unwrap_or_default();
                self.recorder.warning(claim, "ProvisioningFailed", &provisioning_failed(class, &failure.message));
                Err(failure)
            }
        }
    }
}

#[async_trait]
impl Reconcile for Claims {
    type Key = ObjectKey;

    fn name(&self) -> &str {
        "local-path-claims"
    }

    async fn reconcile(&self, request: Request<ObjectKey>) -> Result<Option<Duration>, Failure> {
        let Shared { client, nodes, claims, recorder, .. } = &self.0;
        let Some(claim) = claims.get_key(&request.key) else { return Ok(None) };
        let Some(class) = self.0.class_of(&claim) else { return Ok(None) };
        let candidates = match claim.annotation(SELECTED_NODE) {
            Some(selected) => Vec::from_iter(nodes.get("", selected)),
            None => nodes.list(),
        };
        let (reason, retry) = match plan::place(&claim, &class, &candidates) {
            Placement::Keep => return Ok(None),
            Placement::Reject(reason) => (reason, None),
            Placement::Wait(reason) => (reason, Some(PLACEMENT_RETRY_DELAY)),
            Placement::Select(node) => {
                let metadata =
                    json!({"resourceVersion": claim.resource_version(), "annotations": {SELECTED_NODE: node}});
                let api = Api::<PersistentVolumeClaim>::namespaced(client, claim.namespace());
                let patched = api
                    .patch(claim.name(), &Patch::Merge(json!({"metadata": metadata})), &PatchParams::default())
                    .await;
                return patched.map(|_| None).map_err(|error| Failure::new("patch", "persistentvolumeclaims", &error));
            }
        };
        recorder.warning(&reference_to(&*claim), "ProvisioningFailed", &provisioning_failed(class.name(), &reason));
        Ok(retry)
    }
}

#[async_trait]
impl Reconcile for Nodes {
    type Key = ObjectKey;

    fn name(&self) -> &str {
        "local-path"
    }

    async fn reconcile(&self, request: Request<ObjectKey>) -> Result<Option<Duration>, Failure> {
        let shared = &self.0;
        let Some(node) = shared.nodes.get_key(&request.key) else { return Ok(None) };
        let mut claims = shared.claims.list_indexed(&CLAIMS_BY_NODE, node.name());
        claims.retain(|claim| shared.config.provision && shared.volumes.get("", &volume::name_for(claim)).is_none());
        let claims: Vec<_> =
            claims.into_iter().filter_map(|claim| shared.class_of(&claim).map(|class| (claim, class))).collect();
        let with_claim = |volume: Arc<PersistentVolume>| {
            let claim = volume::claim_of(&volume).and_then(|(namespace, name, uid)| {
                shared.claims.get(namespace, name).filter(|claim| claim.uid() == uid)
            });
            (volume, claim)
        };
        let volumes: Vec<_> =
            shared.volumes.list_indexed(&VOLUMES_BY_NODE, node.name()).into_iter().map(with_claim).collect();
        let plan = plan::plan(&View { node: &node, claims: &claims, volumes: &volumes });
        let mut result = self.ask(&node, plan.requests).await;
        for step in plan.steps {
            result = result.and(shared.execute(step).await);
        }
        result.map(|()| None)
    }
}

impl Nodes {
    /// Writes the requests, apart from removals that only stale caches call for.
    async fn ask(&self, node: &Node, planned: requests::Requests) -> Result<(), Failure> {
        let asked = requests::requests_of(node);
        let mut wanted = requests::Requests::new();
        for (name, operation) in planned {
            let before = asked.get(&name).copied();
            let is_premature = match operation {
                _ if before == Some(operation) => false,
                Operation::Remove => match self.0.volumes.get("", volume::name_of_dir(&name)) {
                    Some(volume) => self.0.has_claim(&volume).await?,
                    None => true,
                },
                Operation::Discard => self.0.is_in_use(node.name(), &name).await?,
                Operation::Create(_) | Operation::Resize(_) => false,
            };
            wanted.extend(if is_premature { before } else { Some(operation) }.map(|operation| (name, operation)));
        }
        if wanted == asked {
            return Ok(());
        }
        let mut patch = requests::requests_patch(&wanted);
        patch["metadata"]["resourceVersion"] = node.resource_version().into();
        let patched =
            Api::<Node>::all(&self.0.client).patch(node.name(), &Patch::Merge(patch), &PatchParams::default()).await;
        patched.map(drop).map_err(|error| Failure::new("patch", "nodes", &error))
    }
}

#[async_trait]
impl Reconcile for ManualVolumes {
    type Key = ObjectKey;

    fn name(&self) -> &str {
        "host-path-deleter"
    }

    async fn reconcile(&self, request: Request<ObjectKey>) -> Result<Option<Duration>, Failure> {
        let Some(volume) = self.0.volumes.get_key(&request.key) else { return Ok(None) };
        let step = match volume::plan_manual_reclaim(&volume) {
            None => return Ok(None),
            Some(_) if self.0.has_claim(&volume).await? => return Ok(None),
            Some(Err(reason)) => Step::Fail(volume, reason),
            Some(Ok(path)) => {
                let remove = move || {
                    coracle_volumes::remove_volume_dir(&path)
                        .err()
                        .map(|error| format!("remove {}: {error}", path.display()))
                };
                if let Some(error) =
                    coracle_tasks::spawn_blocking(remove).await.unwrap_or_else(|error| Some(error.to_string()))
                {
                    self.0.recorder.warning(&reference_to(&*volume), "VolumeFailedDelete", &error);
                    return Err(failed("delete", "directory", error));
                }
                Step::Delete(volume)
            }
        };
        self.0.execute(step).await.map(|()| None)
    }
}

fn unless_gone(verb: &'static str, result: coracle_client::Result<()>) -> Result<(), Failure> {
    match result {
        Err(error) if !error.is_not_found() => Err(Failure::new(verb, "persistentvolumes", &error)),
        _ => Ok(()),
    }
}

pub(crate) async fn remove_finalizer(client: &Client, volume: &PersistentVolume) -> coracle_client::Result<()> {
    if volume.metadata.finalizers.iter().flatten().all(|finalizer| finalizer != FINALIZER) {
        return Ok(());
    }
    // Name only this finalizer, because others may have changed concurrently.
    let patch = Patch::Strategic(json!({"metadata": {"$deleteFromPrimitiveList/finalizers": [FINALIZER]}}));
    match Api::<PersistentVolume>::all(client).patch(volume.name(), &patch, &PatchParams::default()).await {
        Err(error) if !error.is_not_found() => Err(error),
        _ => Ok(()),
    }
}
