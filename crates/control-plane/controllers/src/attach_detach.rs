//! The attach/detach controller. It starts, with its informers, when the cluster has its first CSI volume.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, PoisonError};

use coracle_api_types::Object;
use coracle_api_types::node::is_ready;
use coracle_client::{Api, Change, Informer, ListParams};
use coracle_driver::{Caches, PlanExecutor, Planned, Queue, Request, enqueue_mapped, run};
use coracle_plan_controllers::attach_detach::{self, Unneeded, User, View, VolumeId, has_terminated};
use coracle_plan_controllers::volumes::claims_of;
use coracle_plan_core::{Plan, node, pod};
use coracle_tasks::Task;
use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim, Pod};
use k8s_openapi::api::storage::v1::{CSIDriver, VolumeAttachment};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::Context;
use crate::indexes::{pods_on, pods_with_pvc};
use crate::informers::Informers;

const NAME: &str = "attachdetach-controller";

pub fn start(context: &Context) {
    let informers = context.informers.clone();
    let clients = context.clients.clone();
    let tasks = context.tasks.clone();
    let stop = context.stop.clone();
    let detaches_on_timeout = context.config.settings.detaches_on_timeout;
    Task::graceful(NAME, &context.stop, async move {
        let starting = async {
            first_volume(&informers).await;
            let attachments = Informer::start(Api::all(&clients.manager), ListParams::default(), stop.clone());
            let drivers = Informer::start(Api::all(&clients.manager), ListParams::default(), stop.clone());
            tokio::join!(attachments.wait_synced(), drivers.wait_synced());
            Controller { informers, attachments, drivers, unneeded: Mutex::default(), detaches_on_timeout }
        };
        let Some(controller) = stop.run_until_cancelled(starting).await.map(Arc::new) else { return };
        let mut caches = Caches::default();
        caches.add(&controller.attachments);
        caches.add(&controller.informers.nodes);
        let executor = PlanExecutor::new(&(clients.account)(NAME), NAME, Arc::new(caches));
        let queue = Queue::new();
        queue.limit_retry_delay(crate::retry::ATTACHMENTS);
        controller.watch(&tasks, &stop, &queue);
        let plan = move |request: &Request<VolumeId>| controller.plan(request);
        // One worker, because the volumes of a node share its status.
        run(Planned::new(NAME, executor, plan), queue, 1, stop).await;
    })
    .spawn_tracked(&context.tasks);
}

async fn first_volume(informers: &Informers) {
    if informers.nodes.list().iter().any(|node| VolumeId::on(node).next().is_some()) {
        return;
    }
    let mut changes = informers.volumes.subscribe();
    while !changes.next().await.iter().flat_map(versions).any(|volume| VolumeId::of(volume).is_some()) {}
}

fn versions<K>(change: &Change<K>) -> impl Iterator<Item = &K> {
    change.old.iter().chain(&change.new).map(|object| &**object)
}

/// Returns the old and the new object, or nothing if they agree in `relevant`.
fn changed<K, T: PartialEq>(change: &Change<K>, relevant: impl Fn(&K) -> T) -> impl Iterator<Item = &K> {
    let differs = change.old.as_deref().map(&relevant) != change.new.as_deref().map(&relevant);
    versions(change).filter(move |_| differs)
}

struct Controller {
    informers: Informers,
    attachments: Informer<VolumeAttachment>,
    drivers: Informer<CSIDriver>,
    unneeded: Mutex<BTreeMap<VolumeId, Unneeded>>,
    detaches_on_timeout: bool,
}

impl Controller {
    fn watch(self: &Arc<Self>, tasks: &TaskTracker, stop: &CancellationToken, queue: &Queue<VolumeId>) {
        let Informers { volumes, claims, pods, nodes, .. } = &self.informers;
        enqueue_mapped(tasks, stop, volumes, queue, |change| versions(change).filter_map(VolumeId::of).collect());
        let this = self.clone();
        enqueue_mapped(tasks, stop, claims, queue, move |change| {
            versions(change).filter_map(|claim| this.of_claim(claim)).collect()
        });
        let this = self.clone();
        enqueue_mapped(tasks, stop, pods, queue, move |change| {
            let relevant = |pod: &Pod| (pod.uid().to_owned(), pod::node_name(pod).to_owned(), has_terminated(pod));
            changed(change, relevant).flat_map(|pod| this.of_pod(pod)).collect()
        });
        let this = self.clone();
        enqueue_mapped(tasks, stop, nodes, queue, move |change| this.of_node(change));
        let this = self.clone();
        enqueue_mapped(tasks, stop, &self.attachments, queue, move |change| {
            versions(change).filter_map(|attachment| this.of_attachment(attachment)).collect()
        });
        let volumes = volumes.clone();
        enqueue_mapped(tasks, stop, &self.drivers, queue, move |change| {
            let all = volumes.list().into_iter().filter_map(|volume| VolumeId::of(&volume));
            all.filter(|id| id.driver == change.key.name).collect()
        });
    }

    fn of_claim(&self, claim: &PersistentVolumeClaim) -> Option<VolumeId> {
        VolumeId::of(&*self.informers.volumes.get("", claim.spec.as_ref()?.volume_name.as_deref()?)?)
    }

    fn of_pod(&self, pod: &Pod) -> Vec<VolumeId> {
        let claims = claims_of(pod).into_iter().filter_map(|name| self.informers.claims.get(pod.namespace(), &name));
        claims.filter_map(|claim| self.of_claim(&claim)).collect()
    }

    fn of_attachment(&self, attachment: &VolumeAttachment) -> Option<VolumeId> {
        VolumeId::of(&*self.informers.volumes.get("", attachment.spec.source.persistent_volume_name.as_deref()?)?)
    }

    fn of_node(&self, change: &Change<Node>) -> Vec<VolumeId> {
        let relevant =
            |node: &Node| (is_ready(node), node::taints(node).to_vec(), VolumeId::on(node).collect::<Vec<_>>());
        let mut ids: BTreeSet<VolumeId> = changed(change, relevant).flat_map(VolumeId::on).collect();
        if change.old.is_none() || change.new.is_none() {
            let pods = pods_on(&self.informers.pods, &change.key.name).into_iter();
            ids.extend(pods.flat_map(|pod| self.of_pod(&pod)));
        }
        ids.into_iter().collect()
    }

    fn plan(&self, request: &Request<VolumeId>) -> Plan {
        let id = &request.key;
        let attaches = self.drivers.get("", &id.driver).is_none_or(|driver| driver.spec.attach_required != Some(false));
        let volumes: Vec<_> = self.informers.volumes.list().into_iter().filter(|volume| id.is(volume)).collect();
        let users: Vec<User> = volumes.iter().filter(|_| attaches).flat_map(|volume| self.users(volume)).collect();
        let mut attachments = self.attachments.list();
        attachments.retain(|attachment| {
            // Saves hashing for the attachments of other volumes.
            let name = attachment.spec.source.persistent_volume_name.as_deref().unwrap_or_default();
            let is_candidate = self.informers.volumes.get("", name).is_none_or(|volume| id.is(&volume));
            is_candidate && attachment.name() == id.attachment_name(&attachment.spec.node_name)
        });
        let view = View {
            id,
            users: &users,
            attachments: &attachments,
            nodes: &self.informers.nodes.list(),
            detaches_on_timeout: self.detaches_on_timeout,
        };
        let mut all = self.unneeded.lock().unwrap_or_else(PoisonError::into_inner);
        let plan = attach_detach::plan(&view, all.entry(id.clone()).or_default(), request.steady);
        all.retain(|_, nodes| !nodes.is_empty());
        plan
    }

    /// Returns the pods whose PVC is bound to the PV.
    fn users(&self, volume: &Arc<PersistentVolume>) -> Vec<User> {
        let owner = volume.spec.as_ref().and_then(|spec| spec.claim_ref.as_ref());
        let claim = owner.and_then(|owner| {
            let claim = self.informers.claims.get(owner.namespace.as_deref()?, owner.name.as_deref()?)?;
            let is_mutual =
                owner.uid.as_deref()? == claim.uid() && claim.spec.as_ref()?.volume_name.as_deref()? == volume.name();
            is_mutual.then_some(claim)
        });
        let Some(claim) = claim else { return Vec::new() };
        let pods = pods_with_pvc(&self.informers.pods, claim.namespace(), claim.name()).into_iter();
        pods.map(|pod| User { pod, volume: volume.clone() }).collect()
    }
}
