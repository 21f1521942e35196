//! The controllers that provision PVCs and reclaim PVs.

use std::path::PathBuf;
use std::time::Duration;

use async_trait::async_trait;
use coracle_api_meta::{ObjectKey, Quantity};
use coracle_api_types::Object;
use coracle_client::{
    Api, Client, DeleteParams, EventRecorder, Informer, ListParams, Patch, PatchParams, WriteParams, reference_to,
};
use coracle_driver::{Failure, Queue, Reconcile, Request, enqueue_changes, enqueue_mapped, run as work};
use coracle_json::json;
use coracle_tasks::Task;
use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::api::storage::v1::StorageClass;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::volume::{
    FINALIZER, Provision, Reclaim, allows, is_on_node, plan_expansion, plan_provision, plan_reclaim, requested,
};
use crate::{Config, PROVISIONER, dirs, quota};

/// The number of PVCs, and of PVs, that are reconciled concurrently.
const WORKERS: usize = 4;
/// The labels of a node that a class does not allow may change.
const TOPOLOGY_RETRY_DELAY: Duration = Duration::from_secs(30);
/// The deprecated annotation, which takes precedence over `spec.storageClassName`.
const BETA_CLASS_ANNOTATION: &str = "volume.beta.kubernetes.io/storage-class";

/// Runs the provisioner until `stop` is cancelled. `nodes` may read the local Node.
pub async fn run(
    config: Config,
    client: Client,
    nodes: Api<Node>,
    stop: CancellationToken,
) -> Result<(), std::convert::Infallible> {
    let all = ListParams::default();
    let claims = Informer::<PersistentVolumeClaim>::start(Api::all(&client), all.clone(), stop.clone());
    let volumes = Informer::<PersistentVolume>::start(Api::all(&client), all.clone(), stop.clone());
    let classes = Informer::<StorageClass>::start(Api::all(&client), all, stop.clone());
    let synced = async {
        claims.wait_synced().await;
        volumes.wait_synced().await;
        classes.wait_synced().await;
    };
    if stop.run_until_cancelled(synced).await.is_none() {
        return Ok(());
    }
    let tasks = TaskTracker::new();
    let (claim_queue, volume_queue) = (Queue::new(), Queue::new());
    enqueue_changes(&tasks, &stop, &claims, &claim_queue);
    enqueue_changes(&tasks, &stop, &volumes, &volume_queue);
    enqueue_mapped(&tasks, &stop, &claims, &volume_queue, |change| {
        let named = change.old.iter().chain(&change.new).filter_map(|claim| claim.spec.as_ref()?.volume_name.clone());
        named.filter(|name| !name.is_empty()).map(|name| ObjectKey::new("", name)).collect()
    });
    enqueue_mapped(&tasks, &stop, &classes, &claim_queue, {
        let claims = claims.clone();
        move |_| claims.list().iter().map(|claim| ObjectKey::new(claim.namespace(), claim.name())).collect()
    });
    let recorder = EventRecorder::new(&client, PROVISIONER, &config.node_name);
    let shared = Shared { config, client, nodes, claims, volumes, classes, recorder };
    Task::graceful("provisioner of PVCs", &stop, work(Claims(shared.clone()), claim_queue, WORKERS, stop.clone()))
        .spawn_tracked(&tasks);
    Task::graceful("provisioner of PVs", &stop.clone(), work(Volumes(shared), volume_queue, WORKERS, stop))
        .spawn_tracked(&tasks);
    tasks.close();
    tasks.wait().await;
    Ok(())
}

#[derive(Clone)]
struct Shared {
    config: Config,
    client: Client,
    nodes: Api<Node>,
    claims: Informer<PersistentVolumeClaim>,
    volumes: Informer<PersistentVolume>,
    classes: Informer<StorageClass>,
    recorder: EventRecorder,
}

/// Provisions a PV for each PVC.
struct Claims(Shared);

/// Expands PVs, and reclaims released ones.
struct Volumes(Shared);

fn failed(verb: &'static str, resource: &str, message: impl ToString) -> Failure {
    Failure { verb, resource: resource.to_owned(), message: message.to_string(), reason: String::new() }
}

#[async_trait]
impl Reconcile for Claims {
    type Key = ObjectKey;

    fn name(&self) -> &str {
        "local-path"
    }

    async fn reconcile(&self, request: Request<ObjectKey>) -> Result<Option<Duration>, Failure> {
        let Shared { config, client, classes, claims, recorder, .. } = &self.0;
        let Some(claim) = claims.get_key(&request.key) else { return Ok(None) };
        let named =
            claim.annotation(BETA_CLASS_ANNOTATION).or_else(|| claim.spec.as_ref()?.storage_class_name.as_deref());
        let class = named.and_then(|name| classes.get("", name));
        let reference = reference_to(&*claim);
        let (name, path, object) = match plan_provision(&claim, class.as_deref(), config) {
            Provision::Skip => return Ok(None),
            Provision::Reject(reason) => {
                recorder.warning(&reference, "ProvisioningFailed", &reason);
                return Ok(None);
            }
            Provision::Volume { name, path, object } => (name, path, object),
        };
        if self.0.volumes.get("", &name).is_some() {
            return Ok(None);
        }
        let report = |failure: Failure| {
            let class = named.unwrap_or_default();
            let message = format!("failed to provision volume with StorageClass {class:?}: {}", failure.message);
            recorder.warning(&reference, "ProvisioningFailed", &message);
            failure
        };
        if let Some(class) = class.as_ref().filter(|class| class.allowed_topologies.is_some()) {
            let node = self.0.nodes.get(&config.node_name).await;
            if !allows(class, &node.map_err(|error| report(Failure::read("nodes", &error)))?) {
                return Ok(Some(TOPOLOGY_RETRY_DELAY));
            }
        }
        for name in class.iter().flat_map(|class| class.parameters.iter().flat_map(|all| all.keys())) {
            let message = format!(
                "{PROVISIONER} takes no parameters: {name:?} has no effect, and the volume is {}",
                path.display()
            );
            recorder.warning(&reference, "UnknownParameter", &message);
        }
        let message = format!("External provisioner is provisioning volume for claim \"{}\"", request.key);
        recorder.normal(&reference, "Provisioning", &message);
        create_dir(path.clone(), requested(&claim).map_or(0, bytes)).await.map_err(report)?;
        let api = Api::<PersistentVolume>::all(client);
        match api.dynamic().create(object.to_string().into_bytes(), &WriteParams::default()).await {
            Ok(_) => {
                let message = format!("Successfully provisioned volume {name}");
                recorder.normal(&reference, "ProvisioningSucceeded", &message);
                Ok(None)
            }
            Err(error) if error.is_already_exists() => {
                // With immediate binding every node tries. A node may list PVs, but get only those of its pods.
                let found = api.list(&ListParams::default().fields(&format!("metadata.name={name}"))).await;
                let found = found.map_err(|error| report(Failure::read("persistentvolumes", &error)))?;
                if found.items.iter().any(|volume| !is_on_node(volume, &config.node_name)) {
                    let _ =
                        tokio::task::spawn_blocking(move || (quota::set(&path, 0), std::fs::remove_dir(&path))).await;
                }
                Ok(None)
            }
            Err(error) => Err(report(Failure::new("create", "persistentvolumes", &error))),
        }
    }
}

#[async_trait]
impl Reconcile for Volumes {
    type Key = ObjectKey;

    fn name(&self) -> &str {
        "local-path"
    }

    async fn reconcile(&self, request: Request<ObjectKey>) -> Result<Option<Duration>, Failure> {
        let Some(volume) = self.0.volumes.get_key(&request.key) else { return Ok(None) };
        match plan_reclaim(&volume, self.has_claim(&volume).await?, &self.0.config) {
            Reclaim::Keep => self.expand(&volume).await,
            Reclaim::RemoveFinalizer => self.remove_finalizer(&volume).await,
            Reclaim::Reject(reason) => self.fail(&volume, &reason).await,
            Reclaim::Delete(path) => {
                remove(path).await.inspect_err(|failure| {
                    self.0.recorder.warning(&reference_to(&*volume), "VolumeFailedDelete", &failure.message);
                })?;
                self.delete_volume(&volume).await
            }
        }
    }
}

impl Volumes {
    /// Grows the PV to what its PVC requests. The expansion controller then updates the PVC.
    async fn expand(&self, volume: &PersistentVolume) -> Result<Option<Duration>, Failure> {
        let owner = volume.spec.as_ref().and_then(|spec| spec.claim_ref.as_ref());
        let claim = owner.and_then(|owner| self.0.claims.get(owner.namespace.as_deref()?, owner.name.as_deref()?));
        let Some(claim) = claim else { return Ok(None) };
        let Some((path, size)) = plan_expansion(volume, &claim, &self.0.config) else { return Ok(None) };
        let limited = tokio::task::spawn_blocking(move || quota::set(&path, bytes(size))).await;
        limited.map_err(|error| failed("update", "quota", error))?.map_err(|error| {
            self.0.recorder.warning(&reference_to(&*claim), "VolumeResizeFailed", &error.to_string());
            failed("update", "quota", error)
        })?;
        let patch = Patch::Merge(json!({"spec": {"capacity": {"storage": size.to_string()}}}));
        let patched =
            Api::<PersistentVolume>::all(&self.0.client).patch(volume.name(), &patch, &PatchParams::default()).await;
        patched.map(|_| None).map_err(|error| Failure::new("patch", "persistentvolumes", &error))
    }

    /// Queries the API server rather than the cache, because a stale result could delete data.
    async fn has_claim(&self, volume: &PersistentVolume) -> Result<bool, Failure> {
        let Some(owner) = volume.spec.as_ref().and_then(|spec| spec.claim_ref.as_ref()) else { return Ok(false) };
        let (namespace, name) = (owner.namespace.as_deref().unwrap_or(""), owner.name.as_deref().unwrap_or(""));
        let api = Api::<PersistentVolumeClaim>::namespaced(&self.0.client, namespace);
        let found = api.get_opt(name).await.map_err(|error| Failure::read("persistentvolumeclaims", &error))?;
        Ok(found.is_some_and(|claim| Some(claim.uid()) == owner.uid.as_deref()))
    }

    async fn fail(&self, volume: &PersistentVolume, reason: &str) -> Result<Option<Duration>, Failure> {
        if volume.status.as_ref().and_then(|status| status.phase.as_deref()) == Some("Failed") {
            return Ok(None);
        }
        self.0.recorder.warning(&reference_to(volume), "VolumeFailedDelete", reason);
        let api = Api::<PersistentVolume>::all(&self.0.client);
        let patch = Patch::Merge(json!({"status": {"phase": "Failed", "message": reason}}));
        match api.patch_status(volume.name(), &patch, &PatchParams::default()).await {
            Err(error) if !error.is_not_found() => Err(Failure::new("patch", "persistentvolumes", &error)),
            _ => Ok(None),
        }
    }

    async fn delete_volume(&self, volume: &PersistentVolume) -> Result<Option<Duration>, Failure> {
        if !volume.is_deleting() {
            let api = Api::<PersistentVolume>::all(&self.0.client);
            match api.delete(volume.name(), &DeleteParams::default()).await {
                Err(error) if !error.is_not_found() => {
                    return Err(Failure::new("delete", "persistentvolumes", &error));
                }
                _ => {}
            }
        }
        self.remove_finalizer(volume).await
    }

    /// Removes the provisioner's finalizer.
    async fn remove_finalizer(&self, volume: &PersistentVolume) -> Result<Option<Duration>, Failure> {
        let removed = remove_finalizer(&self.0.client, volume).await;
        removed.map(|()| None).map_err(|error| Failure::new("patch", "persistentvolumes", &error))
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

fn bytes(size: Quantity) -> u64 {
    u64::try_from(size.value()).unwrap_or(0)
}

async fn create_dir(path: PathBuf, bytes: u64) -> Result<(), Failure> {
    let display = path.display().to_string();
    let created = tokio::task::spawn_blocking(move || {
        dirs::create(&path)?;
        quota::assign(&path, bytes).map_err(std::io::Error::other)
    })
    .await;
    let failed = |error: &dyn std::fmt::Display| failed("create", "directory", format!("create {display}: {error}"));
    created.map_err(|error| failed(&error))?.map_err(|error| failed(&error))
}

async fn remove(path: PathBuf) -> Result<(), Failure> {
    let display = path.display().to_string();
    let removed = tokio::task::spawn_blocking(move || dirs::remove(&path)).await;
    let failed = |error: &dyn std::fmt::Display| failed("delete", "directory", format!("remove {display}: {error}"));
    removed.map_err(|error| failed(&error))?.map_err(|error| failed(&error))
}
