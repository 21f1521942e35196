//! Volumes and claims.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use coracle_api_meta::{Gate, ObjectKey};
use coracle_api_types::Object;
use coracle_budget::{Cost, limited};
use coracle_client::{Api, Change, Index, ListParams};
use coracle_driver::{Failure, PlanExecutor, Planned, Queue, Reconcile, Request, enqueue_changes, enqueue_mapped};
use coracle_plan_controllers::attach_detach::has_terminated;
use coracle_plan_controllers::{expand, lookup, unused_claims, volumes};
use coracle_plan_core::Plan;
use coracle_plan_core::pod::node_name;
use coracle_plan_core::volume::{class_of_claim, class_of_volume};
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim, Pod};

use crate::indexes::pods_with_pvc;
use crate::informers::Informers;
use crate::{Context, Controller, failures, retry};

const BINDER: &str = "persistentvolume-controller";

/// PVs by the PVC in their `claimRef`, which may itself name another PV or none.
const BY_CLAIM: Index<PersistentVolume> = Index {
    name: "claim",
    values: |volume| {
        let owners = volume.spec.iter().flat_map(|spec| &spec.claim_ref);
        owners
            .filter_map(|owner| Some(ObjectKey::new(owner.namespace.as_deref()?, owner.name.as_deref()?).to_string()))
            .collect()
    },
};

pub fn start(context: &Context) {
    start_claims(context);
    start_volumes(context);
    context.start(Controller::EphemeralVolume, start_ephemeral);
    context.start(Controller::AttributesClassProtection, start_attributes);
    context.start(Controller::Expander, start_expansion);
    context.start_when(Controller::PvcProtection, Gate::PersistentVolumeClaimUnusedSinceTime, start_unused);
}

/// Returns `None` if neither the binder nor this protection controller is selected.
fn duties(context: &Context, protection: Controller) -> Option<volumes::Duties> {
    let binds = context.runs(Controller::Binder);
    let protects = context.runs(protection);
    let provisions = context.config.settings.provisions_volumes;
    (binds || protects).then_some(volumes::Duties { binds, protects, provisions })
}

fn key_of(claim: &PersistentVolumeClaim) -> ObjectKey {
    ObjectKey::new(claim.namespace(), claim.name())
}

fn is_bound(claim: &PersistentVolumeClaim) -> bool {
    claim.status.as_ref().and_then(|status| status.phase.as_deref()) == Some("Bound")
}

/// Returns whether the change of a PV can concern an unbound PVC that the PV does not name.
///
/// Each sync of such a PVC writes an Event, and needless ones would use up the PVC's rate limit of Events.
fn may_get(claim: &PersistentVolumeClaim, change: &Change<PersistentVolume>) -> bool {
    match claim.spec.as_ref().and_then(|spec| spec.volume_name.as_deref()).unwrap_or_default() {
        "" => change.new.as_ref().is_some_and(|volume| {
            let is_free = volume.spec.as_ref().is_some_and(|spec| spec.claim_ref.is_none());
            is_free && class_of_volume(volume) == class_of_claim(claim).unwrap_or_default()
        }),
        name => name == change.key.name,
    }
}

/// Returns the PVC that a PV names, and the PVCs that wait for such a PV.
fn claims_for(informers: &Informers, change: &Change<PersistentVolume>) -> Vec<ObjectKey> {
    let named = change.old.iter().chain(&change.new).filter_map(|volume| {
        let owner = volume.spec.as_ref()?.claim_ref.as_ref()?;
        Some(ObjectKey::new(owner.namespace.as_deref()?, owner.name.as_deref()?))
    });
    let waiting = informers.claims.list().into_iter().filter(|claim| !is_bound(claim) && may_get(claim, change));
    named.chain(waiting.map(|claim| key_of(&claim))).collect()
}

/// Returns the PVCs that a pod stops using. `terminating` lists a namespace's PVCs that are being deleted.
fn claims_of(change: &Change<Pod>, terminating: impl Fn(&str) -> Vec<ObjectKey>) -> Vec<ObjectKey> {
    let Some(old) = &change.old else {
        // The pod was created and deleted unobserved, so its PVCs are unknown.
        return if change.new.is_none() { terminating(&change.key.namespace) } else { Vec::new() };
    };
    let grace = |pod: &Pod| pod.metadata.deletion_grace_period_seconds;
    if change.new.as_ref().is_some_and(|new| new.uid() == old.uid() && grace(new) == grace(old)) {
        return Vec::new();
    }
    volumes::claims_of(old).into_iter().map(|name| ObjectKey::new(&change.key.namespace, name)).collect()
}

fn start_claims(context: &Context) {
    let Some(duties) = duties(context, Controller::PvcProtection) else { return };
    let queue = Queue::new();
    queue.limit_retry_delay(retry::BINDING);
    let informers = context.informers.clone();
    context.resync(&informers.claims, &queue, context.config.settings.binder_sync_period);
    enqueue_changes(&context.tasks, &context.stop, &informers.claims, &queue);
    enqueue_mapped(&context.tasks, &context.stop, &informers.volumes, &queue, {
        let informers = informers.clone();
        move |change| claims_for(&informers, change)
    });
    enqueue_mapped(&context.tasks, &context.stop, &informers.classes, &queue, {
        let claims = informers.claims.clone();
        move |change| {
            // Any class may have become the default.
            let waiting = claims.list().into_iter().filter(|claim| !is_bound(claim));
            let concerned = waiting.filter(|claim| class_of_claim(claim).is_none_or(|name| name == change.key.name));
            concerned.map(|claim| key_of(&claim)).collect()
        }
    });
    enqueue_mapped(&context.tasks, &context.stop, &informers.pods, &queue, {
        let claims = informers.claims.clone();
        move |change| {
            claims_of(change, |namespace| {
                let claims = claims.list_namespace(namespace);
                claims.iter().filter(|claim| claim.is_deleting()).map(|claim| key_of(claim)).collect()
            })
        }
    });
    enqueue_mapped(&context.tasks, &context.stop, &informers.pods, &queue, {
        let claims = informers.claims.clone();
        // An unbound PVC names the pods that it waits for in an Event.
        move |change: &Change<Pod>| {
            let unscheduled = change.new.iter().filter(|pod| change.old.is_none() && node_name(pod).is_empty());
            let names = unscheduled.flat_map(|pod| volumes::claims_of(pod));
            let named = names.filter_map(|name| claims.get(&change.key.namespace, &name));
            named.filter(|claim| !is_bound(claim)).map(|claim| key_of(&claim)).collect()
        }
    });

    // One worker: two claims must not choose the same volume.
    let executor = context.executor(BINDER);
    context.spawn(Binder { informers, executor, duties }, &queue, 1);
}

/// Binds PVCs, and releases deleted ones that are no longer in use.
struct Binder {
    informers: Informers,
    executor: PlanExecutor,
    duties: volumes::Duties,
}

impl Binder {
    /// Returns whether the PVC's volume exists and has yet to reach the cache. It must not be reported as lost.
    async fn awaits_volume(&self, claim: &PersistentVolumeClaim) -> Result<bool, Failure> {
        let name = claim.spec.as_ref().and_then(|spec| spec.volume_name.as_deref()).unwrap_or_default();
        let is_possible = coracle_api_meta::names::is_dns1123_subdomain(name).is_empty();
        if !is_possible || self.informers.volumes.get("", name).is_some() {
            return Ok(false);
        }

        let found = Api::<PersistentVolume>::all(self.executor.client()).get_opt(name).await;
        Ok(found.map_err(|error| Failure::read("persistentvolumes", &error))?.is_some())
    }

    fn plan(&self, claim: &PersistentVolumeClaim, pods: &[Arc<Pod>]) -> Plan {
        let class = class_of_claim(claim).and_then(|name| self.informers.classes.get("", name));
        let volumes = self.informers.volumes.list();
        let classes = self.informers.classes.list();
        let default_class = volumes::default_class(&classes);
        let class = class.as_deref();
        let view = volumes::ClaimView { claim, volumes: &volumes, class, default_class, pods, duties: self.duties };
        limited(Cost::OBJECT_MAX, || volumes::plan_claim(&view))
    }
}

#[async_trait]
impl Reconcile for Binder {
    type Key = ObjectKey;

    fn name(&self) -> &str {
        BINDER
    }

    async fn reconcile(&self, request: Request<ObjectKey>) -> Result<Option<Duration>, Failure> {
        let Some(claim) = self.informers.claims.get_key(&request.key) else { return Ok(None) };
        if self.awaits_volume(&claim).await? {
            return Ok(Some(lookup::RETRY_AFTER));
        }

        let namespace = claim.namespace();
        let pods = if claim.is_deleting() || !is_bound(&claim) {
            pods_with_pvc(&self.informers.pods, namespace, claim.name())
        } else {
            Vec::new()
        };
        let mut plan = self.plan(&claim, &pods);
        if claim.is_deleting() && !plan.is_empty() {
            // Confirm with the server: the cache may lack a just scheduled pod, whose data would be lost.
            let pods = Api::<Pod>::namespaced(self.executor.client(), namespace).list(&ListParams::default()).await;
            let pods = pods.map_err(|error| Failure::read("pods", &error))?.items.into_iter().map(Arc::new);
            plan = self.plan(&claim, &pods.collect::<Vec<_>>());
        }
        self.executor.execute(&plan).await?;
        Ok(plan.requeue_after)
    }
}

async fn start_unused(context: Context) {
    let queue = Queue::new();
    let informers = context.informers.clone();
    enqueue_changes(&context.tasks, &context.stop, &informers.claims, &queue);
    enqueue_mapped(&context.tasks, &context.stop, &informers.pods, &queue, {
        let claims = informers.claims.clone();
        move |change: &Change<Pod>| {
            let namespace = &change.key.namespace;
            match (&change.old, &change.new) {
                (Some(old), Some(new)) if old.uid() == new.uid() && has_terminated(old) == has_terminated(new) => {
                    Vec::new()
                }
                // The pod came and went unobserved, but a plan may have seen it in the cache.
                (None, None) => claims.list_namespace(namespace).iter().map(|claim| key_of(claim)).collect(),
                (old, new) => {
                    let names = old.iter().chain(new).flat_map(|pod| volumes::claims_of(pod));
                    names.map(|name| ObjectKey::new(namespace, name)).collect()
                }
            }
        }
    });

    let plan = move |request: &Request<ObjectKey>| {
        let Some(claim) = informers.claims.get_key(&request.key) else { return Plan::nothing() };
        unused_claims::plan(&claim, &pods_with_pvc(&informers.pods, claim.namespace(), claim.name()), request.now)
    };
    let name = "pvc-protection-controller";
    context.spawn(Planned::new(name, context.executor(name), plan), &queue, 1);
}

fn start_volumes(context: &Context) {
    let Some(duties) = duties(context, Controller::PvProtection) else { return };
    let queue = Queue::new();
    queue.limit_retry_delay(retry::BINDING);
    let informers = context.informers.clone();
    context.resync(&informers.volumes, &queue, context.config.settings.binder_sync_period);
    enqueue_changes(&context.tasks, &context.stop, &informers.volumes, &queue);
    enqueue_mapped(&context.tasks, &context.stop, &informers.claims, &queue, {
        let volumes = informers.volumes.clone();
        move |change| {
            let reserved = volumes.list_indexed(&BY_CLAIM, &change.key.to_string());
            reserved.iter().map(|volume| ObjectKey::new("", volume.name())).collect()
        }
    });
    let executor = context.executor(BINDER);
    context.spawn(VolumeController { informers, executor, duties }, &queue, 1);
}

/// Maintains the phase of PersistentVolumes.
struct VolumeController {
    informers: Informers,
    executor: PlanExecutor,
    duties: volumes::Duties,
}

#[async_trait]
impl Reconcile for VolumeController {
    type Key = ObjectKey;

    fn name(&self) -> &str {
        BINDER
    }

    async fn reconcile(&self, request: Request<ObjectKey>) -> Result<Option<Duration>, Failure> {
        let Some(volume) = self.informers.volumes.get_key(&request.key) else { return Ok(None) };
        let owner = volume.spec.as_ref().and_then(|spec| spec.claim_ref.clone()).unwrap_or_default();
        let namespace = owner.namespace.unwrap_or_default();
        let name = owner.name.unwrap_or_default();
        let uid = owner.uid.unwrap_or_default();
        let mut claim = self.informers.claims.get(&namespace, &name).filter(|claim| claim.uid() == uid);
        let mut plan = volumes::plan_volume(&volume, claim.as_deref(), self.duties);
        if claim.is_none() && !uid.is_empty() && !plan.is_empty() {
            // Confirm with the server: the cache may lack the PVC, and a released volume may be deleted with its data.
            let found =
                Api::<PersistentVolumeClaim>::namespaced(self.executor.client(), &namespace).get_opt(&name).await;
            let found = found.map_err(|error| Failure::read("persistentvolumeclaims", &error))?;
            claim = found.filter(|claim| claim.uid() == uid).map(Arc::new);
            plan = volumes::plan_volume(&volume, claim.as_deref(), self.duties);
        }
        self.executor.execute(&plan).await?;
        Ok(plan.requeue_after)
    }
}

fn start_ephemeral(context: &Context) {
    let queue = Queue::new();
    queue.reconciles(&context.informers.pods);
    let informers = context.informers.clone();
    enqueue_mapped(&context.tasks, &context.stop, &informers.pods, &queue, |change: &Change<Pod>| {
        let has_ephemeral = change.new.as_ref().is_some_and(|pod| {
            let volumes = pod.spec.as_ref().and_then(|spec| spec.volumes.as_deref()).unwrap_or_default();
            volumes.iter().any(|volume| volume.ephemeral.is_some())
        });
        let is_new = change.old.as_ref().map(|pod| pod.uid()) != change.new.as_ref().map(|pod| pod.uid());
        if has_ephemeral && is_new { vec![change.key.clone()] } else { Vec::new() }
    });
    enqueue_mapped(&context.tasks, &context.stop, &informers.claims, &queue, {
        let pods = informers.pods.clone();
        // The PVC may have been the pod's own, or in its way.
        move |change| {
            if change.new.is_some() {
                return Vec::new();
            }
            let users = pods_with_pvc(&pods, &change.key.namespace, &change.key.name);
            users.iter().map(|pod| ObjectKey::new(pod.namespace(), pod.name())).collect()
        }
    });
    let plan = move |request: &Request<ObjectKey>| match informers.pods.get_key(&request.key) {
        Some(pod) => {
            let plan = volumes::plan_ephemeral(&pod, |name| informers.claims.get(&request.key.namespace, name));
            failures::reported(plan, request.failure.as_ref(), |failure, retry| {
                failures::ephemeral_volume(&pod, failure, retry)
            })
        }
        None => Plan::nothing(),
    };
    let name = "ephemeral_volume";
    context.spawn(
        Planned::new(name, context.executor(name), plan),
        &queue,
        context.workers(Controller::EphemeralVolume),
    );
}

fn start_attributes(context: &Context) {
    let queue = Queue::new();
    let informers = context.informers.clone();
    enqueue_changes(&context.tasks, &context.stop, &informers.attributes_classes, &queue);
    let deleted = |informers: &Informers| {
        let classes = informers.attributes_classes.list().into_iter().filter(|class| class.is_deleting());
        classes.map(|class| ObjectKey::new("", class.name())).collect::<Vec<_>>()
    };
    enqueue_mapped(&context.tasks, &context.stop, &informers.claims, &queue, {
        let informers = informers.clone();
        move |_| deleted(&informers)
    });
    enqueue_mapped(&context.tasks, &context.stop, &informers.volumes, &queue, {
        let informers = informers.clone();
        move |_| deleted(&informers)
    });
    let plan = move |request: &Request<ObjectKey>| match informers.attributes_classes.get_key(&request.key) {
        Some(class) => volumes::plan_attributes(&class, &informers.claims.list(), &informers.volumes.list()),
        None => Plan::nothing(),
    };
    let name = "volumeattributesclass-protection-controller";
    context.spawn(Planned::new(name, context.executor(name), plan), &queue, 1);
}

fn start_expansion(context: &Context) {
    let queue = Queue::new();
    queue.reconciles(&context.informers.claims);
    let informers = context.informers.clone();
    enqueue_mapped(&context.tasks, &context.stop, &informers.claims, &queue, |change| {
        let size = |claim: &Arc<PersistentVolumeClaim>| {
            (is_bound(claim), claim.spec.as_ref().map(|spec| spec.resources.clone()))
        };
        let resized = change.new.iter().filter(|new| change.old.as_ref().map(size) != Some(size(new)));
        resized.filter(|claim| expand::is_growing(claim)).map(|claim| key_of(claim)).collect()
    });
    enqueue_mapped(&context.tasks, &context.stop, &informers.volumes, &queue, |change| {
        let owner = change.new.as_ref().and_then(|volume| volume.spec.as_ref()?.claim_ref.as_ref());
        owner
            .and_then(|owner| Some(ObjectKey::new(owner.namespace.as_deref()?, owner.name.as_deref()?)))
            .into_iter()
            .collect()
    });
    let plan = move |request: &Request<ObjectKey>| {
        let planned = informers.claims.get_key(&request.key).and_then(|claim| {
            let volume = informers.volumes.get("", claim.spec.as_ref()?.volume_name.as_deref()?)?;
            Some(expand::plan(&claim, &volume))
        });
        planned.unwrap_or_default()
    };
    let name = "volume_expand";
    context.spawn(Planned::new(name, context.executor(name), plan), &queue, 1);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unobserved_pod_requeues_terminating_claims() {
        let pod = Some(Arc::new(Pod::default()));
        let freed = |old: &Option<Arc<Pod>>, new: &Option<Arc<Pod>>| {
            let change = Change { key: ObjectKey::new("d", "p"), old: old.clone(), new: new.clone() };
            claims_of(&change, |namespace| vec![ObjectKey::new(namespace, "c")]).len()
        };
        assert_eq!([freed(&None, &None), freed(&None, &pod), freed(&pod, &pod)], [1, 0, 0]);
    }

    #[test]
    fn a_volume_wakes_only_the_claims_that_could_get_it() {
        use coracle_json::{from_value, json};

        for (claim, volume, expected) in [
            (json!({"storageClassName": "a"}), json!({"storageClassName": "a"}), true),
            (json!({}), json!({}), true),
            (json!({"storageClassName": "a"}), json!({"storageClassName": "b"}), false),
            (json!({}), json!({"claimRef": {"name": "other"}}), false),
            (json!({"volumeName": "v"}), json!({"claimRef": {"name": "other"}}), true),
            (json!({"volumeName": "w"}), json!({}), false),
        ] {
            let new = Some(Arc::new(from_value(&json!({"spec": volume})).expect("a PV")));
            let change = Change { key: ObjectKey::new("", "v"), old: None, new };
            let wanted = from_value(&json!({"spec": claim})).expect("a PVC");
            assert_eq!(may_get(&wanted, &change), expected, "{claim} {volume}");
        }
    }

    #[tokio::test]
    async fn a_volume_is_lost_only_if_the_server_lacks_it() {
        use crate::fixtures::{informers, object, with};
        use coracle_json::json;

        let claim = with(object("c"), "metadata.annotations", json!({"pv.kubernetes.io/bind-completed": "yes"}));
        let claim = with(claim, "spec.volumeName", json!("v"));
        for exists in [true, false] {
            let server = coracle_fake_api::Script::default();
            if exists {
                server.respond("GET /api/v1/persistentvolumes/v", object("v"));
            }
            let binder = Binder {
                informers: informers(&[("/api/v1/persistentvolumeclaims", claim.clone())]).await,
                executor: PlanExecutor::new(&server.client(), "test", Arc::default()),
                duties: volumes::Duties { protects: false, ..volumes::Duties::ALL },
            };

            let now = jiff::Timestamp::UNIX_EPOCH;
            let retry =
                binder.reconcile(Request { key: ObjectKey::new("ns", "c"), now, steady: now, failure: None }).await;
            assert_eq!(retry.expect("no failure").is_some(), exists);
            assert_eq!(server.bodies("PATCH /api/v1/namespaces/ns/persistentvolumeclaims/c/status").is_empty(), exists);
        }
    }
}
