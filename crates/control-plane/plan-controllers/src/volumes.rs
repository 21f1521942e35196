//! Binding of claims to volumes, and protection of what is in use.
//! Source: `pkg/controller/volume/{persistentvolume,pvcprotection,pvprotection,ephemeral}`.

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

const BIND_COMPLETED: &str = "pv.kubernetes.io/bind-completed";
const BOUND_BY_CONTROLLER: &str = "pv.kubernetes.io/bound-by-controller";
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
    /// Pods of the namespace.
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
    let modes = volume_spec.access_modes.as_deref().unwrap_or_default();
    let desired = storage(claim_spec.resources.as_ref().and_then(|resources| resources.requests.as_ref()));
    let mode = |mode: &Option<String>| mode.clone().unwrap_or("Filesystem".to_owned());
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
    } else if mode(&volume_spec.volume_mode) != mode(&claim_spec.volume_mode) {
        "incompatible volumeMode"
    } else if !claim_spec
        .access_modes
        .iter()
        .flatten()
        .inspect(|_| coracle_budget::spend(modes.len()))
        .all(|mode| modes.contains(mode))
    {
        "incompatible accessMode"
    } else {
        return None;
    };
    Some(text.to_owned())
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
    if claim.is_deleting() {
        return if view.duties.protects { unprotect_claim(view) } else { Plan::nothing() };
    }
    if view.duties.protects && !has_finalizer(&claim.metadata, CLAIM_PROTECTION) {
        return Plan::from(vec![Action::merge(claim, "", add_finalizer(&claim.metadata, CLAIM_PROTECTION))]);
    }
    let Some(spec) = claim.spec.as_ref().filter(|_| view.duties.binds) else { return Plan::nothing() };
    let named = spec.volume_name.as_deref().filter(|name| !name.is_empty());
    let find = |name: &str| view.volumes.iter().find(|volume| volume.name() == name);
    if claim.annotation(BIND_COMPLETED).is_some() {
        return match named.and_then(find) {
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
            _ => pending(claim),
        };
    }
    choose(view)
}

fn choose(view: &ClaimView<'_>) -> Plan {
    let claim = view.claim;
    let reserved = view.volumes.iter().filter_map(|volume| Some((reserved_for(volume, claim)?, volume)));
    let usable = reserved.filter(|(by_uid, volume)| *by_uid || mismatch(volume, claim).is_none());
    if let Some((_, volume)) = usable.max_by_key(|(by_uid, _)| *by_uid) {
        return bind(claim, volume);
    }
    let waits = view.class.and_then(|class| class.volume_binding_mode.as_deref()) == Some("WaitForFirstConsumer");
    let selected = claim.annotation(SELECTED_NODE).is_some();
    if waits && !selected {
        let mut plan = pending(claim);
        let message = "waiting for first consumer to be created before binding";
        plan.push(Action::event(claim, EventKind::Normal, "WaitForFirstConsumer", message));
        return plan;
    }
    let selector = claim.spec.as_ref().and_then(|spec| spec.selector.as_ref()).map(select::compile);
    let free = |volume: &&Arc<PersistentVolume>| {
        volume.spec.as_ref().is_some_and(|spec| spec.claim_ref.is_none()) && satisfies(volume, claim, selector.as_ref())
    };
    let size = |volume: &&Arc<PersistentVolume>| {
        let capacity = volume.spec.as_ref().and_then(|spec| storage(spec.capacity.as_ref()));
        (capacity, volume.name().to_owned())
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
                "no persistent volumes available for this claim and no storage class is set".to_owned()
            } else {
                format!("storageclass.storage.k8s.io {:?} not found", class_name(claim))
            };
            plan.push(Action::event(claim, EventKind::Warning, "ProvisioningFailed", message));
        }
    }
    plan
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
    let status = json!({"status": {"phase": "Lost", "capacity": null, "accessModes": null}});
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
        plan.push(Action::merge(volume, "status", json!({"status": {"phase": "Bound"}})));
    }
    let spec = claim.spec.as_ref();
    if spec.and_then(|spec| spec.volume_name.as_deref()) != Some(volume.name())
        || claim.annotation(BIND_COMPLETED).is_none()
    {
        let mut annotations = json!({BIND_COMPLETED: "yes"});
        if spec.and_then(|spec| spec.volume_name.as_deref()).unwrap_or_default().is_empty() {
            annotations[BOUND_BY_CONTROLLER] = json!("yes");
        }
        let patch = json!({"metadata": {"annotations": annotations}, "spec": {"volumeName": volume.name()}});
        plan.push(Action::merge(claim, "", patch));
    }
    if phase(claim) != "Bound" {
        let spec = volume.spec.as_ref();
        let status = json!({
            "phase": "Bound",
            "accessModes": spec.and_then(|spec| spec.access_modes.clone()),
            "capacity": spec.and_then(|spec| spec.capacity.clone()),
            "currentVolumeAttributesClassName": spec.and_then(|spec| spec.volume_attributes_class_name.clone()),
        });
        plan.push(Action::merge(claim, "status", json!({"status": status})));
    }
    plan
}

fn remove_finalizer(meta: &ObjectMeta, name: &str) -> Value {
    let kept: Vec<&String> = meta.finalizers.iter().flatten().filter(|finalizer| *finalizer != name).collect();
    json!({"metadata": {"resourceVersion": meta.resource_version, "finalizers": kept}})
}

/// Builds a patch that restores a removed finalizer. Source: `pkg/controller/volume/pvcprotection`, `pvprotection`.
fn add_finalizer(meta: &ObjectMeta, name: &str) -> Value {
    let all: Vec<&str> = meta.finalizers.iter().flatten().map(String::as_str).chain([name]).collect();
    json!({"metadata": {"resourceVersion": meta.resource_version, "finalizers": all}})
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
    let is_made_for_pod = || !is_shut_down && is_controlled_by(&claim.metadata, pod.uid());
    let volumes = pod.spec.as_ref().and_then(|spec| spec.volumes.as_deref()).unwrap_or_default();
    let is_claim = |volume: &Volume| match &volume.persistent_volume_claim {
        Some(source) => source.claim_name == claim.name(),
        None => {
            let name = volume.ephemeral.as_ref().map(|_| format!("{}-{}", pod.name(), volume.name));
            name.is_some_and(|name| name == claim.name()) && is_made_for_pod()
        }
    };
    !pod::node_name(pod).is_empty() && volumes.iter().any(is_claim)
}

/// Removes the protection finalizer once no pod uses the PVC.
fn unprotect_claim(view: &ClaimView<'_>) -> Plan {
    if !has_finalizer(&view.claim.metadata, CLAIM_PROTECTION) || view.pods.iter().any(|pod| uses(pod, view.claim)) {
        return Plan::nothing();
    }
    let patch = remove_finalizer(&view.claim.metadata, CLAIM_PROTECTION);
    Plan::from(vec![Action::merge(view.claim, "", patch)])
}

/// Unbinds a volume whose PVC is bound elsewhere. A volume that a user pre-bound stays reserved by name.
fn unbind(volume: &PersistentVolume) -> Plan {
    let version = volume.resource_version();
    let patch = if volume.annotation(BOUND_BY_CONTROLLER).is_some() {
        let metadata = json!({"resourceVersion": version, "annotations": {BOUND_BY_CONTROLLER: null}});
        json!({"metadata": metadata, "spec": {"claimRef": null}})
    } else {
        json!({"metadata": {"resourceVersion": version}, "spec": {"claimRef": {"uid": null}}})
    };
    Plan::from(vec![Action::merge(volume, "", patch)])
}

/// The plan for a volume, given the claim that it names.
#[must_use]
pub fn plan_volume(volume: &PersistentVolume, claim: Option<&PersistentVolumeClaim>, duties: Duties) -> Plan {
    let mut plan = Plan::nothing();
    let Some(spec) = &volume.spec else { return plan };
    let current = volume.status.as_ref().and_then(|status| status.phase.as_deref()).unwrap_or_default();
    let owner = spec.claim_ref.as_ref();
    let uid = owner.and_then(|owner| owner.uid.as_deref()).unwrap_or_default();
    let claim = claim.filter(|claim| claim.uid() == uid);
    let desired = match (uid.is_empty(), claim) {
        _ if !duties.binds => current,
        (true, _) => "Available",
        (false, None) => "Released",
        (false, Some(claim)) => {
            let named = claim.spec.as_ref().and_then(|spec| spec.volume_name.as_deref()).unwrap_or_default();
            let is_made_for_claim = volume.annotation(PROVISIONED_BY).is_some()
                && spec.persistent_volume_reclaim_policy.as_deref() == Some("Delete");
            match named {
                // The PVC's own reconcile completes the binding.
                "" => current,
                named if named == volume.name() => "Bound",
                _ if is_made_for_claim => "Released",
                _ if volume.is_deleting() => current,
                _ => return unbind(volume),
            }
        }
    };
    if volume.is_deleting() {
        if duties.protects && desired != "Bound" && has_finalizer(&volume.metadata, VOLUME_PROTECTION) {
            plan.push(Action::merge(volume, "", remove_finalizer(&volume.metadata, VOLUME_PROTECTION)));
        }
        return plan;
    }
    if duties.protects && !has_finalizer(&volume.metadata, VOLUME_PROTECTION) {
        plan.push(Action::merge(volume, "", add_finalizer(&volume.metadata, VOLUME_PROTECTION)));
        return plan;
    }
    if current != desired && current != "Failed" {
        let metadata = json!({"resourceVersion": volume.resource_version()});
        plan.push(Action::merge(volume, "status", json!({"metadata": metadata, "status": {"phase": desired}})));
    }
    plan
}

/// Removes the finalizer of a deleted VolumeAttributesClass once no PVC or volume refers to it.
/// Source: `pkg/controller/volume/vacprotection`.
#[must_use]
pub fn plan_attributes(
    class: &VolumeAttributesClass,
    claims: &[Arc<PersistentVolumeClaim>],
    volumes: &[Arc<PersistentVolume>],
) -> Plan {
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
                    "PVC {}/{name} was not created for pod {}/{} (pod is not owner)",
                    pod.namespace(),
                    pod.namespace(),
                    pod.name()
                );
                plan.push(Action::event(pod, EventKind::Warning, "EphemeralVolumeConflict", message));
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
        plan.push(Action::ensure(&claim));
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
        assert!(volume(json!([VOLUME_PROTECTION])).actions.is_empty());
        assert_eq!(volume(json!(["a.b/c"])).actions.len(), 1);
        let claim = read::<PersistentVolumeClaim>(json!({"metadata": {"name": "c"}, "spec": {}}));
        let view =
            ClaimView { claim: &claim, volumes: &[], class: None, default_class: None, pods: &[], duties: Duties::ALL };
        let desired = json!({"metadata": {"resourceVersion": null, "finalizers": [CLAIM_PROTECTION]}});
        assert!(format!("{:?}", plan_claim(&view).actions).contains(&format!("{desired:?}")));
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
            plan_claim(&view).actions.is_empty()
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
        let is_released = |claims: &[_], volumes: &[_]| !plan_attributes(&class, claims, volumes).actions.is_empty();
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
}
