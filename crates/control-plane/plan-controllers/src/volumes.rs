//! Binding of claims to volumes, and protection of what is in use.
//! Source: `pkg/controller/volume/{persistentvolume,pvcprotection,pvprotection,ephemeral}`.

mod phase;

use std::cmp::Reverse;
use std::sync::Arc;

use coracle_api_meta::Quantity;
use coracle_api_types::Object;
use coracle_json::{Value, json};
use coracle_plan_core::owner::{controller_ref, is_controlled_by};
use coracle_plan_core::volume::{class_of_claim, class_of_volume};
use coracle_plan_core::{Action, EventKind, Plan, pod, select};
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim, Pod, Volume};
use k8s_openapi::api::storage::v1::{StorageClass, VolumeAttributesClass};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use crate::attach_detach::has_terminated;
use phase::{sync_phase, volume_phase};

const BIND_COMPLETED: &str = "pv.kubernetes.io/bind-completed";
const BOUND_BY_CONTROLLER: &str = "pv.kubernetes.io/bound-by-controller";

/// The capacity of a volume whose file system has yet to be expanded.
const PRE_RESIZE_CAPACITY: &str = "volume.alpha.kubernetes.io/pre-resize-capacity";
const SELECTED_NODE: &str = "volume.kubernetes.io/selected-node";
const PROVISIONER: &str = "volume.kubernetes.io/storage-provisioner";
const PROVISIONER_BETA: &str = "volume.beta.kubernetes.io/storage-provisioner";
const CLAIM_PROTECTION: &str = "kubernetes.io/pvc-protection";
const VOLUME_PROTECTION: &str = "kubernetes.io/pv-protection";
const ATTRIBUTES_PROTECTION: &str = "kubernetes.io/vac-protection";
/// Marks dynamically provisioned volumes.
const PROVISIONED_BY: &str = "pv.kubernetes.io/provisioned-by";
const DEFAULT_CLASS: [&str; 2] =
    ["storageclass.kubernetes.io/is-default-class", "storageclass.beta.kubernetes.io/is-default-class"];
const NO_PROVISIONER: &str = "kubernetes.io/no-provisioner";

/// Which work is done for PVCs or for PVs. Upstream has separate controllers and flags for it.
#[derive(Debug, Clone, Copy)]
pub struct Duties {
    /// Binds and sets phases.
    pub binds: bool,
    /// Adds and removes the protection finalizer.
    pub protects: bool,
    /// Asks provisioners for volumes.
    pub provisions: bool,
}

impl Duties {
    /// The default.
    pub const ALL: Self = Self { binds: true, protects: true, provisions: true };
}

/// The state relevant to one PVC.
pub struct ClaimView<'a> {
    /// The PVC to plan for.
    pub claim: &'a PersistentVolumeClaim,
    /// The PVs that it may be bound to.
    pub volumes: &'a [Arc<PersistentVolume>],
    /// The PVC's StorageClass, if that exists.
    pub class: Option<&'a StorageClass>,
    /// For claims that name no class.
    pub default_class: Option<&'a str>,
    /// They must include all pods that name the PVC.
    pub pods: &'a [Arc<Pod>],
    /// The work that is enabled.
    pub duties: Duties,
}

fn class_name(claim: &PersistentVolumeClaim) -> &str {
    class_of_claim(claim).unwrap_or_default()
}

fn storage(
    amounts: Option<&std::collections::BTreeMap<String, k8s_openapi::apimachinery::pkg::api::resource::Quantity>>,
) -> Option<Quantity> {
    Quantity::parse(&amounts?.get("storage")?.0).ok()
}

/// Returns whether the volume is reserved for the PVC: `Some(true)` by UID, `Some(false)` by name only.
fn reserved_for(volume: &PersistentVolume, claim: &PersistentVolumeClaim) -> Option<bool> {
    let owner = volume.spec.as_ref()?.claim_ref.as_ref()?;
    let named = owner.name.as_deref() == Some(claim.name()) && owner.namespace.as_deref() == Some(claim.namespace());
    let uid = owner.uid.as_deref().unwrap_or_default();
    (named && (uid.is_empty() || uid == claim.uid())).then_some(uid == claim.uid())
}

/// Returns why the volume does not satisfy the PVC. One that is reserved for it may have any class.
/// Source: `checkVolumeSatisfyClaim`, `FindMatchingVolume`.
fn mismatch(volume: &PersistentVolume, claim: &PersistentVolumeClaim) -> Option<String> {
    let (Some(volume_spec), Some(claim_spec)) = (&volume.spec, &claim.spec) else { return Some("no spec".to_owned()) };
    let desired = storage(claim_spec.resources.as_ref().and_then(|resources| resources.requests.as_ref()));

    let attributes = |name: &Option<String>| name.clone().unwrap_or_default();
    let text = if volume.is_deleting() {
        return Some(format!("the volume is marked for deletion {:?}", volume.name()));
    } else if storage(volume_spec.capacity.as_ref()) < desired {
        "requested PV is too small"
    } else if class_of_volume(volume) != class_name(claim) && reserved_for(volume, claim).is_none() {
        "storageClassName does not match"
    } else if attributes(&volume_spec.volume_attributes_class_name)
        != attributes(&claim_spec.volume_attributes_class_name)
    {
        "volumeAttributesClassName does not match"
    } else if !has_same_mode(volume, claim) {
        "incompatible volumeMode"
    } else if !has_access_modes(volume, claim) {
        "incompatible accessMode"
    } else {
        return None;
    };
    Some(text.to_owned())
}

fn has_access_modes(volume: &PersistentVolume, claim: &PersistentVolumeClaim) -> bool {
    let offered = volume.spec.as_ref().and_then(|spec| spec.access_modes.as_deref()).unwrap_or_default();
    let requested = claim.spec.as_ref().and_then(|spec| spec.access_modes.as_deref()).unwrap_or_default();
    requested.iter().inspect(|_| coracle_budget::spend(offered.len())).all(|mode| offered.contains(mode))
}

fn has_same_mode(volume: &PersistentVolume, claim: &PersistentVolumeClaim) -> bool {
    let offered = volume.spec.as_ref().and_then(|spec| spec.volume_mode.as_deref());
    let requested = claim.spec.as_ref().and_then(|spec| spec.volume_mode.as_deref());
    offered.unwrap_or("Filesystem") == requested.unwrap_or("Filesystem")
}

/// Whether a free volume could serve the claim.
fn satisfies(
    volume: &PersistentVolume,
    claim: &PersistentVolumeClaim,
    selector: Option<&select::LabelSelector>,
) -> bool {
    let labels = volume.metadata.labels.as_ref();
    selector.is_none_or(|selector| select::matches(selector, labels)) && mismatch(volume, claim).is_none()
}

/// Returns the default StorageClass, the newest if there are several. Source: `GetDefaultClass`.
#[must_use]
pub fn default_class(classes: &[Arc<StorageClass>]) -> Option<&str> {
    let is_default = |class: &&Arc<StorageClass>| {
        DEFAULT_CLASS.iter().any(|annotation| class.annotation(annotation) == Some("true"))
    };
    let created = |class: &StorageClass| class.metadata.creation_timestamp.as_ref().map(|time| time.0);
    let newest =
        classes.iter().filter(is_default).min_by_key(|class| (Reverse(created(class)), class.name().to_owned()));
    newest.map(|class| class.name())
}

/// Takes the PVC's next step: protecting it with a finalizer, binding or provisioning, or releasing it for deletion.
#[must_use]
pub fn plan_claim(view: &ClaimView<'_>) -> Plan {
    let claim = view.claim;
    let mut plan = if view.duties.protects { protect_claim(view) } else { Plan::nothing() };

    // A PVC that is about to go must not take a volume with it.
    let is_leaving = claim.is_deleting() && !plan.is_empty();
    if view.duties.binds && !is_leaving {
        plan.join(sync_binding(view));
    }
    plan
}

fn sync_binding(view: &ClaimView<'_>) -> Plan {
    let claim = view.claim;
    let Some(spec) = &claim.spec else { return Plan::nothing() };
    let named = spec.volume_name.as_deref().filter(|name| !name.is_empty());
    let find = |name: &str| view.volumes.iter().find(|volume| volume.name() == name);
    if claim.annotation(BIND_COMPLETED).is_some() {
        return match named.and_then(find) {
            None if named.is_none() => lost(
                claim,
                "ClaimLost",
                "Bound claim has lost reference to PersistentVolume. Data on the volume is lost!",
            ),
            None => lost(claim, "ClaimLost", "Bound claim has lost its PersistentVolume. Data on the volume is lost!"),
            Some(volume) if reserved_for(volume, claim).is_some() => bind(claim, volume),
            Some(volume) if volume.spec.as_ref().is_some_and(|spec| spec.claim_ref.is_none()) => bind(claim, volume),
            Some(_) => {
                let message = "Two claims are bound to the same volume, this one is bound incorrectly";
                lost(claim, "ClaimMisbound", message)
            }
        };
    }
    if let Some(name) = named {
        return match find(name) {
            Some(volume) if volume.spec.as_ref().is_some_and(|spec| spec.claim_ref.is_none()) => {
                let Some(reason) = mismatch(volume, claim) else { return bind(claim, volume) };
                let mut plan = pending(claim);
                let message = format!("Cannot bind to requested volume {name:?}: {reason}");
                plan.push(Action::event(claim, EventKind::Warning, "VolumeMismatch", message));
                plan
            }
            Some(volume) if reserved_for(volume, claim).is_some() => bind(claim, volume),
            Some(_) => {
                let mut plan = pending(claim);
                let message = format!("volume {name:?} already bound to a different claim.");
                plan.push(Action::event(claim, EventKind::Warning, "FailedBinding", message));
                plan
            }
            None => pending(claim),
        };
    }
    choose(view)
}

fn choose(view: &ClaimView<'_>) -> Plan {
    let claim = view.claim;
    let reserved = view.volumes.iter().filter_map(|volume| Some((reserved_for(volume, claim)?, volume)));
    let usable = reserved.filter(|(by_uid, volume)| match by_uid {
        true => has_same_mode(volume, claim) && has_access_modes(volume, claim),
        false => mismatch(volume, claim).is_none(),
    });
    if let Some((_, volume)) = usable.max_by_key(|(by_uid, _)| *by_uid) {
        return bind(claim, volume);
    }
    let waits = view.class.and_then(|class| class.volume_binding_mode.as_deref()) == Some("WaitForFirstConsumer");
    let selected = claim.annotation(SELECTED_NODE).is_some();
    if waits && !selected {
        let mut plan = pending(claim);
        plan.push(waiting_event(view));
        return plan;
    }
    let selector = claim.spec.as_ref().and_then(|spec| spec.selector.as_ref()).map(select::compile);
    let free = |volume: &&Arc<PersistentVolume>| {
        volume.spec.as_ref().is_some_and(|spec| spec.claim_ref.is_none()) && satisfies(volume, claim, selector.as_ref())
    };
    // The fewest access modes come first, which leaves shared volumes to the PVCs that need them.
    let size = |volume: &&Arc<PersistentVolume>| {
        let modes = volume.spec.as_ref().and_then(|spec| spec.access_modes.as_ref()).map_or(0, Vec::len);
        let capacity = volume.spec.as_ref().and_then(|spec| storage(spec.capacity.as_ref()));
        (modes, capacity, volume.name().to_owned())
    };
    if let Some(volume) = view.volumes.iter().filter(free).min_by_key(size).filter(|_| !waits) {
        return bind(claim, volume);
    }
    if let Some(class) = view.default_class.filter(|_| class_of_claim(claim).is_none()) {
        return Plan::from(vec![Action::merge(claim, "", json!({"spec": {"storageClassName": class}}))]);
    }
    let mut plan = pending(claim);
    match view.class.filter(|class| class.provisioner != NO_PROVISIONER) {
        Some(_) if !view.duties.provisions => {}
        Some(class) => provision(claim, &class.provisioner, &mut plan),
        None if class_name(claim).is_empty() => {
            let message = "no persistent volumes available for this claim and no storage class is set";
            plan.push(Action::event(claim, EventKind::Normal, "FailedBinding", message));
        }
        None => {
            let message = if view.class.is_some() {
                format!("no volume plugin matched name: {NO_PROVISIONER}")
            } else {
                format!("storageclass.storage.k8s.io {:?} not found", class_name(claim))
            };
            plan.push(Action::event(claim, EventKind::Warning, "ProvisioningFailed", message));
        }
    }
    plan
}

/// Source: `emitEventForUnboundDelayBindingClaim`.
fn waiting_event(view: &ClaimView<'_>) -> Action {
    let unscheduled = view.pods.iter().filter(|pod| pod::node_name(pod).is_empty() && !has_terminated(pod));
    let users = unscheduled.filter(|pod| claims_of(pod).iter().any(|name| name == view.claim.name()));
    let (reason, message) = match users.map(|pod| pod.name()).collect::<Vec<_>>().as_slice() {
        [] => ("WaitForFirstConsumer", "waiting for first consumer to be created before binding".to_owned()),
        [name] => ("WaitForPodScheduled", format!("waiting for pod {name} to be scheduled")),
        names => ("WaitForPodScheduled", format!("waiting for pods {} to be scheduled", names.join(","))),
    };
    Action::event(view.claim, EventKind::Normal, reason, message)
}

/// Requests a volume from an external provisioner by annotating the PVC.
fn provision(claim: &PersistentVolumeClaim, provisioner: &str, plan: &mut Plan) {
    if claim.annotation(PROVISIONER) != Some(provisioner) {
        let annotations = json!({PROVISIONER: provisioner, PROVISIONER_BETA: provisioner});
        plan.push(Action::merge(claim, "", json!({"metadata": {"annotations": annotations}})));
    }
    let message = format!(
        "Waiting for a volume to be created either by the external provisioner '{provisioner}' or manually by the system administrator. If volume creation is delayed, please verify that the provisioner is running and correctly registered."
    );
    plan.push(Action::event(claim, EventKind::Normal, "ExternalProvisioning", message));
}

fn phase(claim: &PersistentVolumeClaim) -> &str {
    claim.status.as_ref().and_then(|status| status.phase.as_deref()).unwrap_or_default()
}

fn pending(claim: &PersistentVolumeClaim) -> Plan {
    if phase(claim) == "Pending" {
        return Plan::nothing();
    }
    Plan::from(vec![Action::merge(claim, "status", json!({"status": {"phase": "Pending"}}))])
}

fn lost(claim: &PersistentVolumeClaim, reason: &str, message: &str) -> Plan {
    if phase(claim) == "Lost" {
        return Plan::nothing();
    }
    let status = json!({"status": {"phase": "Lost", "capacity": null, "accessModes": null,
        "currentVolumeAttributesClassName": null}});
    Plan::from(vec![Action::merge(claim, "status", status), Action::event(claim, EventKind::Warning, reason, message)])
}

/// Binds the PVC and the volume to each other, then sets both phases. Each step is idempotent.
fn bind(claim: &PersistentVolumeClaim, volume: &PersistentVolume) -> Plan {
    let mut plan = Plan::nothing();
    if reserved_for(volume, claim) != Some(true) {
        let by_controller = volume.spec.as_ref().is_some_and(|spec| spec.claim_ref.is_none());
        let annotations = if by_controller { json!({BOUND_BY_CONTROLLER: "yes"}) } else { Value::Null };
        let reference = json!({
            "apiVersion": "v1",
            "kind": "PersistentVolumeClaim",
            "namespace": claim.namespace(),
            "name": claim.name(),
            "uid": claim.uid(),
            "resourceVersion": claim.resource_version(),
        });
        let mut patch = json!({
            "metadata": {"resourceVersion": volume.resource_version()},
            "spec": {"claimRef": reference},
        });
        if by_controller {
            patch["metadata"]["annotations"] = annotations;
        }
        plan.because(format!("bind to volume {}", volume.name()), "it is the smallest that serves the claim, or named");
        plan.push(Action::merge(volume, "", patch));
    }
    if volume.status.as_ref().and_then(|status| status.phase.as_deref()) != Some("Bound") {
        plan.push(Action::merge(volume, "status", json!({"status": {"phase": "Bound", "message": null}})));
    }
    let spec = claim.spec.as_ref();
    if spec.and_then(|spec| spec.volume_name.as_deref()) != Some(volume.name())
        || claim.annotation(BIND_COMPLETED).is_none()
    {
        let mut annotations = json!({BIND_COMPLETED: "yes"});
        if spec.and_then(|spec| spec.volume_name.as_deref()).unwrap_or_default().is_empty() {
            annotations[BOUND_BY_CONTROLLER] = json!("yes");
        }
        let metadata = json!({"uid": claim.uid(), "annotations": annotations});
        let patch = json!({"metadata": metadata, "spec": {"volumeName": volume.name()}});
        plan.push(Action::merge(claim, "", patch));
    }
    if let Some(status) = bound_status(claim, volume) {
        plan.push(Action::merge(claim, "status", json!({"metadata": {"uid": claim.uid()}, "status": status})));
    }
    plan
}

/// Returns what must change in the status of a PVC that is bound to the volume. Source: `updateClaimStatus`.
fn bound_status(claim: &PersistentVolumeClaim, volume: &PersistentVolume) -> Option<Value> {
    let spec = volume.spec.as_ref()?;
    if phase(claim) == "Bound" {
        let is_current = claim.status.as_ref()?.access_modes == spec.access_modes;
        return (!is_current).then(|| json!({"accessModes": spec.access_modes}));
    }
    let capacity = match volume.annotation(PRE_RESIZE_CAPACITY).filter(|text| Quantity::parse(text).is_ok()) {
        Some(before) => json!({"storage": before}),
        None => json!(spec.capacity),
    };
    Some(json!({
        "phase": "Bound",
        "accessModes": spec.access_modes,
        "capacity": capacity,
        "currentVolumeAttributesClassName": spec.volume_attributes_class_name,
    }))
}

fn remove_finalizer(meta: &ObjectMeta, name: &str) -> Value {
    let kept: Vec<&String> = meta.finalizers.iter().flatten().filter(|finalizer| *finalizer != name).collect();
    json!({"metadata": {"resourceVersion": meta.resource_version, "finalizers": kept}})
}

/// Restores a removed finalizer. Source: `pkg/controller/volume/pvcprotection`, `pvprotection`.
fn add_finalizer<K: Object>(object: &K, name: &str) -> Plan {
    if has_finalizer(object.metadata(), name) {
        return Plan::nothing();
    }
    Plan::from(vec![Action::strategic(object, "", json!({"metadata": {"uid": object.uid(), "finalizers": [name]}}))])
}

fn has_finalizer(meta: &ObjectMeta, name: &str) -> bool {
    meta.finalizers.iter().flatten().any(|finalizer| finalizer == name)
}

/// Names of the claims that a pod uses.
#[must_use]
pub fn claims_of(pod: &Pod) -> Vec<String> {
    let volumes = pod.spec.as_ref().and_then(|spec| spec.volumes.as_deref()).unwrap_or_default();
    let name = |volume: &k8s_openapi::api::core::v1::Volume| match &volume.persistent_volume_claim {
        Some(claim) => Some(claim.claim_name.clone()),
        None => volume.ephemeral.as_ref().map(|_| format!("{}-{}", pod.name(), volume.name)),
    };
    volumes.iter().filter_map(name).collect()
}

/// Returns whether a scheduled pod, even a finished one, uses the PVC. Source: `podUsesPVCForDeletion`.
fn uses(pod: &Pod, claim: &PersistentVolumeClaim) -> bool {
    let is_shut_down = pod.is_deleting() && pod.metadata.deletion_grace_period_seconds == Some(0);
    let is_made_for_pod = is_controlled_by(&claim.metadata, pod.uid());
    // In a foreground deletion the pod waits for the PVCs that it owns, so they must not wait for the pod.
    if is_shut_down && is_made_for_pod {
        return false;
    }

    let volumes = pod.spec.as_ref().and_then(|spec| spec.volumes.as_deref()).unwrap_or_default();
    let is_claim = |volume: &Volume| match &volume.persistent_volume_claim {
        Some(source) => source.claim_name == claim.name(),
        None => {
            let name = volume.ephemeral.as_ref().map(|_| format!("{}-{}", pod.name(), volume.name));
            name.is_some_and(|name| name == claim.name()) && is_made_for_pod
        }
    };
    !pod::node_name(pod).is_empty() && volumes.iter().any(is_claim)
}

/// Keeps the protection finalizer until the PVC is deleted and no pod uses it.
fn protect_claim(view: &ClaimView<'_>) -> Plan {
    if !view.claim.is_deleting() {
        return add_finalizer(view.claim, CLAIM_PROTECTION);
    }
    if !has_finalizer(&view.claim.metadata, CLAIM_PROTECTION) || view.pods.iter().any(|pod| uses(pod, view.claim)) {
        return Plan::nothing();
    }
    let patch = remove_finalizer(&view.claim.metadata, CLAIM_PROTECTION);
    Plan::from(vec![Action::merge(view.claim, "", patch)])
}

/// The plan for a volume, given the PVC whose UID is in its `claimRef`.
#[must_use]
pub fn plan_volume(volume: &PersistentVolume, claim: Option<&PersistentVolumeClaim>, duties: Duties) -> Plan {
    let mut plan = if duties.binds { sync_phase(volume, claim) } else { Plan::nothing() };
    if !duties.protects {
        return plan;
    }

    let named = claim.and_then(|claim| claim.spec.as_ref()?.volume_name.as_deref());
    let is_in_use = volume_phase(volume) == "Bound" || named == Some(volume.name());
    if !volume.is_deleting() {
        plan.join(add_finalizer(volume, VOLUME_PROTECTION));
    } else if !is_in_use && has_finalizer(&volume.metadata, VOLUME_PROTECTION) {
        plan.push_independent(Action::merge(volume, "", remove_finalizer(&volume.metadata, VOLUME_PROTECTION)));
    }
    plan
}

/// Keeps a finalizer on a VolumeAttributesClass until it is deleted and no PVC or volume refers to it.
/// Source: `pkg/controller/volume/vacprotection`.
#[must_use]
pub fn plan_attributes(
    class: &VolumeAttributesClass,
    claims: &[Arc<PersistentVolumeClaim>],
    volumes: &[Arc<PersistentVolume>],
) -> Plan {
    if !class.is_deleting() && !has_finalizer(&class.metadata, ATTRIBUTES_PROTECTION) {
        // The controller's role allows no patch.
        let mut protected = class.clone();
        protected.metadata.finalizers.get_or_insert_default().push(ATTRIBUTES_PROTECTION.to_owned());
        return Plan::from(vec![Action::update(&protected)]);
    }

    let name = Some(class.name());
    let by_claim = |claim: &Arc<PersistentVolumeClaim>| {
        let status = claim.status.as_ref();
        let desired = claim.spec.as_ref().and_then(|spec| spec.volume_attributes_class_name.as_deref());
        let current = status.and_then(|status| status.current_volume_attributes_class_name.as_deref());
        let modified = status.and_then(|status| status.modify_volume_status.as_ref());
        let target = modified.and_then(|modify| modify.target_volume_attributes_class_name.as_deref());
        [desired, current, target].contains(&name)
    };
    let by_volume = |volume: &Arc<PersistentVolume>| {
        volume.spec.as_ref().and_then(|spec| spec.volume_attributes_class_name.as_deref()) == name
    };
    if !class.is_deleting()
        || !has_finalizer(&class.metadata, ATTRIBUTES_PROTECTION)
        || claims.iter().any(by_claim)
        || volumes.iter().any(by_volume)
    {
        return Plan::nothing();
    }
    let mut freed = class.clone();
    freed.metadata.finalizers.iter_mut().for_each(|all| all.retain(|finalizer| finalizer != ATTRIBUTES_PROTECTION));
    Plan::from(vec![Action::update(&freed)])
}

/// Creates the PVCs for a pod's ephemeral volumes.
#[must_use]
pub fn plan_ephemeral(pod: &Pod, find: impl Fn(&str) -> Option<Arc<PersistentVolumeClaim>>) -> Plan {
    let mut plan = Plan::nothing();
    if pod.is_deleting() || pod::is_finished(pod) {
        return plan;
    }
    let volumes = pod.spec.as_ref().and_then(|spec| spec.volumes.as_deref()).unwrap_or_default();
    for volume in volumes {
        let Some(template) = volume.ephemeral.as_ref().and_then(|source| source.volume_claim_template.as_ref()) else {
            continue;
        };
        let name = format!("{}-{}", pod.name(), volume.name);
        if let Some(claim) = find(&name) {
            if !is_controlled_by(&claim.metadata, pod.uid()) {
                let message = format!(
                    "ephemeral volume {}: PVC {}/{name} was not created for pod {}/{} (pod is not owner)",
                    volume.name,
                    pod.namespace(),
                    pod.namespace(),
                    pod.name()
                );
                plan.push_independent(Action::event(pod, EventKind::Warning, "FailedBinding", message));
            }
            continue;
        }
        let meta = template.metadata.clone().unwrap_or_default();
        let claim = PersistentVolumeClaim {
            metadata: ObjectMeta {
                name: Some(name),
                namespace: Some(pod.namespace().to_owned()),
                labels: meta.labels,
                annotations: meta.annotations,
                owner_references: Some(vec![controller_ref(pod)]),
                ..ObjectMeta::default()
            },
            spec: Some(template.spec.clone()),
            status: None,
        };
        plan.push_independent(Action::ensure(&claim));
    }
    plan
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read<K: k8s_openapi::serde::de::DeserializeOwned>(value: Value) -> Arc<K> {
        Arc::new(coracle_json::from_value(value).expect("object"))
    }

    #[test]
    fn restores_removed_finalizers() {
        let volume = |finalizers: Value| {
            let metadata = json!({"name": "v", "finalizers": finalizers});
            plan_volume(
                &read::<PersistentVolume>(json!({"metadata": metadata, "spec": {}, "status": {"phase": "Available"}})),
                None,
                Duties::ALL,
            )
        };
        assert!(volume(json!([VOLUME_PROTECTION])).actions().is_empty());
        assert_eq!(volume(json!(["a.b/c"])).actions().len(), 1);
        let claim = read::<PersistentVolumeClaim>(json!({"metadata": {"name": "c"}, "spec": {}}));
        let view =
            ClaimView { claim: &claim, volumes: &[], class: None, default_class: None, pods: &[], duties: Duties::ALL };
        let desired = json!({"metadata": {"uid": "", "finalizers": [CLAIM_PROTECTION]}});
        assert!(format!("{:?}", plan_claim(&view).actions()).contains(&format!("{desired:?}")));
    }

    #[test]
    fn claim_is_protected_while_a_scheduled_pod_uses_it() {
        let claim = read::<PersistentVolumeClaim>(json!({"metadata": {"name": "c", "finalizers": [CLAIM_PROTECTION],
            "deletionTimestamp": "2026-01-01T00:00:00Z"}, "spec": {}}));
        let stays = |node: &str, phase: &str| {
            let pod = read::<Pod>(json!({"metadata": {"name": "p"}, "status": {"phase": phase}, "spec": {
                "nodeName": node, "containers": [],
                "volumes": [{"name": "v", "persistentVolumeClaim": {"claimName": "c"}}]}}));
            let view = ClaimView {
                claim: &claim,
                volumes: &[],
                class: None,
                default_class: None,
                pods: &[pod],
                duties: Duties::ALL,
            };
            !plan_claim(&view).to_string().contains("finalizers")
        };
        assert!(stays("n", "Running") && stays("n", "Succeeded") && !stays("", "Pending"));
    }

    #[test]
    fn validates_named_volume_and_assigns_default_class() {
        let plan = |spec: Value| {
            let metadata = json!({"name": "c", "namespace": "d", "uid": "c", "finalizers": [CLAIM_PROTECTION]});
            let claim = read::<PersistentVolumeClaim>(json!({"metadata": metadata, "spec": spec}));
            let volume = read::<PersistentVolume>(json!({"metadata": {"name": "v"},
                "spec": {"storageClassName": "slow", "capacity": {"storage": "1Gi"}, "accessModes": ["ReadWriteOnce"]}}));
            let view = ClaimView {
                claim: &claim,
                volumes: &[volume],
                class: None,
                default_class: Some("fast"),
                pods: &[],
                duties: Duties::ALL,
            };
            plan_claim(&view).to_string()
        };
        let text = plan(json!({"volumeName": "v", "storageClassName": "fast"}));
        assert!(text.contains(r#"Cannot bind to requested volume "v": storageClassName does not match"#), "{text}");
        let text = plan(json!({"volumeName": "v", "storageClassName": "slow"}));
        assert!(text.contains("patch persistentvolumes v"), "{text}");
        let text = plan(json!({}));
        assert!(text.contains(r#"{"spec":{"storageClassName":"fast"}}"#), "{text}");
    }

    #[test]
    fn a_reserved_volume_may_have_another_class_but_must_be_large_enough() {
        let binds = |capacity: &str| {
            let claim = read::<PersistentVolumeClaim>(json!({
                "metadata": {"name": "c", "namespace": "d", "uid": "c", "finalizers": [CLAIM_PROTECTION]},
                "spec": {"storageClassName": "fast", "resources": {"requests": {"storage": "2Gi"}}}}));
            let volume =
                read::<PersistentVolume>(json!({"metadata": {"name": "v"}, "spec": {"storageClassName": "slow",
                "capacity": {"storage": capacity}, "claimRef": {"name": "c", "namespace": "d"}}}));
            let view = ClaimView {
                claim: &claim,
                volumes: &[volume],
                class: None,
                default_class: None,
                pods: &[],
                duties: Duties::ALL,
            };
            plan_claim(&view).to_string().contains("patch persistentvolumes v")
        };
        assert!(binds("2Gi") && !binds("1Gi"));
    }

    #[test]
    fn beta_annotation_sets_the_class() {
        let metadata = json!({"name": "c", "namespace": "d", "uid": "c", "finalizers": [CLAIM_PROTECTION],
            "annotations": {"volume.beta.kubernetes.io/storage-class": "slow"}});
        let claim = read::<PersistentVolumeClaim>(json!({"metadata": metadata, "spec": {}}));
        let volume = |class: &str| {
            read::<PersistentVolume>(json!({"metadata": {"name": class}, "spec": {"storageClassName": class}}))
        };
        let volumes = [volume(""), volume("slow")];
        let view = ClaimView {
            claim: &claim,
            volumes: &volumes,
            class: None,
            default_class: Some("fast"),
            pods: &[],
            duties: Duties::ALL,
        };
        let text = plan_claim(&view).to_string();
        assert!(text.contains("patch persistentvolumes slow"), "{text}");
    }

    #[test]
    fn unbinds_volume_of_claim_bound_elsewhere() {
        let claim =
            read::<PersistentVolumeClaim>(json!({"metadata": {"name": "c", "uid": "c"}, "spec": {"volumeName": "w"}}));
        let volume = |annotation: &str| {
            let metadata = json!({"name": "v", "annotations": {annotation: "yes"}, "finalizers": [VOLUME_PROTECTION]});
            read::<PersistentVolume>(json!({"metadata": metadata,
                "spec": {"claimRef": {"name": "c", "uid": "c"}, "persistentVolumeReclaimPolicy": "Delete"}}))
        };
        let text = plan_volume(&volume(BOUND_BY_CONTROLLER), Some(&claim), Duties::ALL).to_string();
        assert!(text.contains(r#""claimRef":null"#), "{text}");
        let text = plan_volume(&volume(PROVISIONED_BY), Some(&claim), Duties::ALL).to_string();
        assert!(text.contains(r#""phase":"Released""#), "{text}");
    }

    #[test]
    fn attributes_class_in_use_is_protected() {
        let class = read::<VolumeAttributesClass>(json!({
            "metadata": {"name": "gold", "deletionTimestamp": "2026-01-01T00:00:00Z", "finalizers": [ATTRIBUTES_PROTECTION]},
            "driverName": "d",
        }));
        let claim = |spec: Value, status: Value| {
            read::<PersistentVolumeClaim>(json!({"metadata": {"name": "c"}, "spec": spec, "status": status}))
        };
        let is_released = |claims: &[_], volumes: &[_]| !plan_attributes(&class, claims, volumes).actions().is_empty();
        assert!(is_released(&[], &[]));
        assert!(is_released(&[claim(json!({"volumeAttributesClassName": "silver"}), json!({}))], &[]));
        assert!(!is_released(&[claim(json!({"volumeAttributesClassName": "gold"}), json!({}))], &[]));
        assert!(!is_released(&[claim(json!({}), json!({"currentVolumeAttributesClassName": "gold"}))], &[]));
        let volume = read(json!({"metadata": {"name": "v"}, "spec": {"volumeAttributesClassName": "gold"}}));
        assert!(!is_released(&[], &[volume]));
    }

    #[test]
    fn binding_and_protection_are_enabled_separately() {
        let claim = read::<PersistentVolumeClaim>(json!({"metadata": {"name": "c"}, "spec": {}}));
        let volume = read::<PersistentVolume>(json!({"metadata": {"name": "v"}, "spec": {}}));
        for (binds, protects) in [(true, false), (false, true), (false, false)] {
            let duties = Duties { binds, protects, ..Duties::ALL };
            let view = ClaimView { claim: &claim, volumes: &[], class: None, default_class: None, pods: &[], duties };
            for plan in [plan_claim(&view), plan_volume(&volume, None, duties)] {
                assert_eq!(plan.to_string().contains("finalizers"), protects, "{plan}");
                assert_eq!(plan.is_empty(), !binds && !protects, "{plan}");
            }
        }
    }

    #[test]
    fn provisioning_can_be_turned_off() {
        let claim =
            read::<PersistentVolumeClaim>(json!({"metadata": {"name": "c"}, "spec": {"storageClassName": "a"}}));
        let class = StorageClass { provisioner: "a.test/disk".to_owned(), ..StorageClass::default() };
        for provisions in [true, false] {
            let duties = Duties { binds: true, protects: false, provisions };
            let view =
                ClaimView { claim: &claim, volumes: &[], class: Some(&class), default_class: None, pods: &[], duties };
            assert_eq!(plan_claim(&view).to_string().contains("a.test/disk"), provisions);
        }
    }

    const DELETED: &str = "2026-01-01T00:00:00Z";

    fn plan_binding(claim: Value, volumes: &[Value], class: Option<&StorageClass>, pods: &[Arc<Pod>]) -> String {
        let volumes: Vec<_> = volumes.iter().cloned().map(read).collect();
        let view =
            ClaimView { claim: &read(claim), volumes: &volumes, class, default_class: None, pods, duties: Duties::ALL };
        plan_claim(&view).to_string()
    }

    #[test]
    fn a_volume_without_its_claim_gets_the_phase_that_its_reclaim_policy_allows() {
        let csi = json!({"csi": {"driver": "d", "volumeHandle": "h"}});
        let nfs = json!({"nfs": {"server": "s", "path": "/"}});
        for (source, policy, phase, deleted, expected) in [
            (&csi, "Delete", "Bound", Some(DELETED), r#""phase":"Released""#),
            (&csi, "Delete", "Released", Some(DELETED), r#""finalizers":[]"#),
            (&csi, "Delete", "Released", None, ""),
            (&nfs, "Retain", "Released", None, ""),
            (&nfs, "Delete", "Released", None, "VolumeFailedDelete"),
            (&nfs, "Recycle", "Released", None, "VolumeFailedRecycle"),
            (&nfs, "Delete", "Failed", None, ""),
            (&json!({"hostPath": {"path": "/data"}}), "Delete", "Released", None, r#""phase":"Failed""#),
            (&json!({"hostPath": {"path": "/tmp/a"}}), "Delete", "Released", None, ""),
            (&json!({"claimRef": null}), "Delete", "Failed", None, r#""phase":"Available","message":null"#),
        ] {
            let mut spec = json!({"claimRef": {"name": "c", "uid": "c"}, "persistentVolumeReclaimPolicy": policy});
            spec.as_object_mut().expect("object").extend(source.as_object().expect("object").clone());
            let metadata = json!({"name": "v", "finalizers": [VOLUME_PROTECTION], "deletionTimestamp": deleted});
            let volume = read(json!({"metadata": metadata, "spec": spec, "status": {"phase": phase}}));

            let plan = plan_volume(&volume, None, Duties::ALL).to_string();
            assert!(plan.contains(expected) && plan.is_empty() == expected.is_empty(), "{spec} {phase}: {plan}");
        }
    }

    #[test]
    fn a_claim_that_a_finalizer_holds_still_loses_its_volume() {
        let metadata = json!({"name": "c", "deletionTimestamp": DELETED, "annotations": {BIND_COMPLETED: "yes"}});
        let plan = plan_binding(json!({"metadata": metadata, "spec": {"volumeName": "v"}}), &[], None, &[]);
        assert!(plan.contains("ClaimLost"), "{plan}");
    }

    #[test]
    fn a_volume_that_the_scheduler_has_reserved_still_needs_the_access_modes() {
        for (mode, binds) in [("ReadWriteOnce", true), ("ReadWriteOncePod", false)] {
            let claim =
                json!({"metadata": {"name": "c", "namespace": "d", "uid": "u"}, "spec": {"accessModes": [mode]}});
            let owner = json!({"name": "c", "namespace": "d", "uid": "u"});
            let volume =
                json!({"metadata": {"name": "v"}, "spec": {"accessModes": ["ReadWriteOnce"], "claimRef": owner}});
            assert_eq!(plan_binding(claim, &[volume], None, &[]).contains("volumeName"), binds, "{mode}");
        }
    }

    #[test]
    fn a_claim_for_one_node_leaves_the_shared_volume_to_others() {
        let volume = |name: &str, size: &str, modes: &[&str]| json!({"metadata": {"name": name}, "spec": {"capacity": {"storage": size}, "accessModes": modes}});
        let volumes =
            [volume("shared", "5Gi", &["ReadWriteOnce", "ReadWriteMany"]), volume("disk", "10Gi", &["ReadWriteOnce"])];
        let plan = plan_binding(
            json!({"metadata": {"name": "c"}, "spec": {"accessModes": ["ReadWriteOnce"]}}),
            &volumes,
            None,
            &[],
        );
        assert!(plan.contains(r#""volumeName":"disk""#), "{plan}");
    }

    #[test]
    fn a_pending_claim_says_what_it_waits_for() {
        let taken = json!({"metadata": {"name": "v"}, "spec": {"claimRef": {"name": "other"}}});
        let plan = plan_binding(json!({"metadata": {"name": "c"}, "spec": {"volumeName": "v"}}), &[taken], None, &[]);
        assert!(plan.contains(r#"FailedBinding: volume "v" already bound to a different claim."#), "{plan}");

        let class = read(json!({"metadata": {}, "provisioner": "a", "volumeBindingMode": "WaitForFirstConsumer"}));
        let volumes = json!([{"name": "v", "persistentVolumeClaim": {"claimName": "c"}}]);
        let pod = read(json!({"metadata": {"name": "p"}, "spec": {"containers": [], "volumes": volumes}}));
        let plan = plan_binding(json!({"metadata": {"name": "c"}, "spec": {}}), &[], Some(&class), &[pod]);
        assert!(plan.contains("WaitForPodScheduled: waiting for pod p to be scheduled"), "{plan}");
    }

    #[test]
    fn a_pod_that_has_stopped_does_not_hold_a_claim_that_it_owns() {
        let volumes = json!([{"name": "v", "persistentVolumeClaim": {"claimName": "c"}}]);
        let pod = read::<Pod>(
            json!({"metadata": {"uid": "p", "deletionTimestamp": DELETED, "deletionGracePeriodSeconds": 0},
    "spec": {"nodeName": "n", "containers": [], "volumes": volumes}}),
        );
        let claim = |owners: Value| {
            read::<PersistentVolumeClaim>(json!({"metadata": {"name": "c", "ownerReferences": owners}}))
        };
        assert!(uses(&pod, &claim(json!([]))) && !uses(&pod, &claim(json!([controller_ref(&*pod)]))));
    }

    #[test]
    fn an_attributes_class_gets_its_finalizer_back() {
        let plan = plan_attributes(&VolumeAttributesClass::default(), &[], &[]);
        let [Action::Update { object, .. }] = plan.actions() else { panic!("{plan}") };
        assert_eq!(object["metadata"]["finalizers"], json!([ATTRIBUTES_PROTECTION]));
        assert!(plan_attributes(&VolumeAttributesClass::from_value(object).expect("class"), &[], &[]).is_empty());
    }
}
