//! Reads PVCs and PVs, builds a PV, and decides when it is reclaimed. Source: `sig-storage-lib-external-provisioner`.

use std::path::{Path, PathBuf};

use coracle_api_meta::Quantity;
use coracle_api_types::Object;
use coracle_json::{Value, json};
use coracle_well_known::{names, volume_dirs};
use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::api::storage::v1::StorageClass;

use crate::PROVISIONER;

pub(crate) const PROVISIONED_BY: &str = "pv.kubernetes.io/provisioned-by";
pub(crate) const STORAGE_PROVISIONER: &str = "volume.kubernetes.io/storage-provisioner";
pub(crate) const SELECTED_NODE: &str = "volume.kubernetes.io/selected-node";
/// Keeps a PV until its directory is removed, even if the PV is deleted first.
pub(crate) const FINALIZER: &str = "external-provisioner.volume.kubernetes.io/finalizer";
/// The one parameter of a class.
pub(crate) const DISK: &str = "disk";
const HOST_NAME: &str = "kubernetes.io/hostname";
/// The deprecated annotation, which takes precedence over `spec.storageClassName`.
const BETA_CLASS_ANNOTATION: &str = "volume.beta.kubernetes.io/storage-class";

/// Returns whether the PV controller has left the PVC to this provisioner, and it is not yet bound.
pub(crate) fn awaits_volume(claim: &PersistentVolumeClaim) -> bool {
    !claim.is_deleting() && bound_volume(claim).is_none() && claim.annotation(STORAGE_PROVISIONER) == Some(PROVISIONER)
}

pub(crate) fn bound_volume(claim: &PersistentVolumeClaim) -> Option<&str> {
    claim.spec.as_ref()?.volume_name.as_deref().filter(|name| !name.is_empty())
}

/// Returns the node on which a PVC awaits its volume.
pub(crate) fn selected_node(claim: &PersistentVolumeClaim) -> Option<&str> {
    claim.annotation(SELECTED_NODE).filter(|_| awaits_volume(claim))
}

pub(crate) fn class_name(claim: &PersistentVolumeClaim) -> Option<&str> {
    claim.annotation(BETA_CLASS_ANNOTATION).or_else(|| claim.spec.as_ref()?.storage_class_name.as_deref())
}

/// Returns the name of the PV that a PVC gets.
pub(crate) fn name_for(claim: &PersistentVolumeClaim) -> String {
    format!("pvc-{}", claim.uid())
}

/// Returns the name of the directory that a PVC gets.
pub(crate) fn dir_name(claim: &PersistentVolumeClaim, class: &StorageClass) -> String {
    volume_dirs::name(&format!("{}_{}_{}", name_for(claim), claim.namespace(), claim.name()), None, disk_of(class))
}

fn disk_of(class: &StorageClass) -> Option<&str> {
    class.parameters.as_ref()?.get(DISK).map(String::as_str)
}

/// Returns whether a PVC is to be a copy of another one in its namespace.
pub(crate) fn is_clone(claim: &PersistentVolumeClaim) -> bool {
    let source = claim.spec.as_ref().and_then(|spec| spec.data_source.as_ref());
    source.is_some_and(|it| it.kind == "PersistentVolumeClaim" && it.api_group.as_deref().is_none_or(str::is_empty))
}

/// Returns the name of the PV in a [`dir_name`].
pub(crate) fn name_of_dir(dir_name: &str) -> &str {
    dir_name.split('_').next().unwrap_or_default()
}

/// Whether the class allows volumes on the node. Source: `MatchTopologySelectorTerms`.
#[must_use]
pub fn allows(class: &StorageClass, node: &Node) -> bool {
    let terms = class.allowed_topologies.as_deref().unwrap_or_default();
    terms.is_empty()
        || terms.iter().filter_map(|term| term.match_label_expressions.as_ref().filter(|all| !all.is_empty())).any(
            |all| all.iter().all(|wanted| wanted.values.iter().any(|value| node.label(&wanted.key) == Some(value))),
        )
}

pub(crate) fn unsupported_reason(claim: &PersistentVolumeClaim, class: &StorageClass) -> Option<String> {
    if let Some(disk) = disk_of(class).filter(|disk| !coracle_api_meta::names::is_dns1123_label(disk).is_empty()) {
        return Some(format!(
            "the disk {disk:?} is not a name such as ssd-1, for an entry of disks/ in the data directory"
        ));
    }

    let spec = claim.spec.as_ref()?;
    if spec.selector.is_some() {
        return Some("claim.Spec.Selector is not supported".to_owned());
    }
    if spec.volume_mode.as_deref() == Some("Block") {
        return Some(format!("{PROVISIONER} does not support block volume provisioning"));
    }
    if (spec.data_source.is_some() || spec.data_source_ref.is_some()) && !is_clone(claim) {
        return Some("a data source other than a PersistentVolumeClaim is not supported".to_owned());
    }
    None
}

pub(crate) fn object(path: &Path, claim: &PersistentVolumeClaim, class: &StorageClass, node: &str) -> Value {
    let spec = claim.spec.as_ref();
    let requests = spec.and_then(|spec| spec.resources.as_ref()?.requests.as_ref());
    let node = json!({"key": HOST_NAME, "operator": "In", "values": [node]});
    let mut volume = json!({
        "apiVersion": "v1",
        "kind": "PersistentVolume",
        "metadata": {"name": name_for(claim), "annotations": {PROVISIONED_BY: PROVISIONER}, "finalizers": [FINALIZER]},
        "spec": {
            "capacity": {"storage": requests.and_then(|all| all.get("storage"))},
            "accessModes": spec.and_then(|spec| spec.access_modes.clone()),
            "persistentVolumeReclaimPolicy": class.reclaim_policy.as_deref().unwrap_or("Delete"),
            "storageClassName": class.name(),
            "volumeMode": "Filesystem",
            "claimRef": {
                "apiVersion": "v1",
                "kind": "PersistentVolumeClaim",
                "namespace": claim.namespace(),
                "name": claim.name(),
                "uid": claim.uid(),
                "resourceVersion": claim.resource_version(),
            },
            "local": {"path": path},
            "nodeAffinity": {"required": {"nodeSelectorTerms": [{"matchExpressions": [node]}]}},
        },
    });
    if is_clone(claim) {
        // Until it is filled, the PV is reserved for a name that no PVC can have.
        let reserved = json!({"namespace": claim.namespace(), "name": format!("{}:cloning", claim.name())});
        let owner = std::mem::replace(&mut volume["spec"]["claimRef"], reserved);
        volume["metadata"]["annotations"][names::VOLUME_CLONE_FOR] = owner.to_string().into();
    }
    if let Some(options) = &class.mount_options {
        volume["spec"]["mountOptions"] = json!(options);
    }
    volume
}

/// Returns the size that a PVC requests.
pub(crate) fn requested(claim: &PersistentVolumeClaim) -> Option<Quantity> {
    Quantity::parse(&claim.spec.as_ref()?.resources.as_ref()?.requests.as_ref()?.get("storage")?.0).ok()
}

/// Returns the new size of a PV whose PVC requests more than it has.
pub(crate) fn plan_expansion(volume: &PersistentVolume, claim: &PersistentVolumeClaim) -> Option<Quantity> {
    let current = Quantity::parse(&volume.spec.as_ref()?.capacity.as_ref()?.get("storage")?.0).ok()?;
    requested(claim).filter(|size| *size > current)
}

/// How to reclaim a provisioned PV.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Reclaim {
    /// Leave it unchanged.
    Keep,
    /// Let the PV be deleted, and keep its data.
    RemoveFinalizer,
    /// Remove the directory, then the PV.
    Delete,
}

/// `has_claim` is whether the PVC in the PV's `claimRef` still exists.
pub(crate) fn plan_reclaim(volume: &PersistentVolume, has_claim: bool) -> Reclaim {
    let is_free = !has_claim && (matches!(phase(volume), "Released" | "Failed") || volume.is_deleting());
    match deletes(volume) {
        false if volume.is_deleting() => Reclaim::RemoveFinalizer,
        true if is_free => Reclaim::Delete,
        _ => Reclaim::Keep,
    }
}

/// Returns the directory to remove with a released PV that a user created, or why it cannot be reclaimed. Source:
/// `hostPathDeleter` and the PV controller.
pub(crate) fn plan_manual_reclaim(volume: &PersistentVolume) -> Option<Result<PathBuf, String>> {
    let is_due = phase(volume) == "Released" && deletes(volume) && !volume.is_deleting();
    let spec = volume.spec.as_ref().filter(|spec| is_due && spec.csi.is_none())?;
    if volume.annotation(PROVISIONED_BY).is_some() {
        return None;
    }
    let source = spec.host_path.as_ref()?;
    let path = PathBuf::from(&source.path);
    let is_plain = path.components().all(|part| !matches!(part, std::path::Component::ParentDir));
    if is_plain && path.starts_with("/tmp") && path != Path::new("/tmp") {
        return Some(Ok(path));
    }
    Some(Err(format!("host_path deleter only supports /tmp/.+ but received provided {}", source.path)))
}

fn deletes(volume: &PersistentVolume) -> bool {
    volume.spec.as_ref().and_then(|spec| spec.persistent_volume_reclaim_policy.as_deref()) == Some("Delete")
}

pub(crate) fn phase(volume: &PersistentVolume) -> &str {
    volume.status.as_ref().and_then(|status| status.phase.as_deref()).unwrap_or_default()
}

/// Returns the namespace, name and UID of the PV's PVC.
pub(crate) fn claim_of(volume: &PersistentVolume) -> Option<(&str, &str, &str)> {
    let owner = volume.spec.as_ref()?.claim_ref.as_ref()?;
    Some((owner.namespace.as_deref()?, owner.name.as_deref()?, owner.uid.as_deref()?))
}

/// Returns the nodes of a PV whose deletion waits only for the provisioner there.
pub(crate) fn awaited_nodes(volume: &PersistentVolume) -> Vec<&str> {
    let has_finalizer = volume.metadata.finalizers.iter().flatten().any(|finalizer| finalizer == FINALIZER);
    node_names(volume).filter(|_| has_finalizer && volume.is_deleting() && phase(volume) != "Bound").collect()
}

/// Returns the nodes of a PV of this provisioner.
pub(crate) fn node_names(volume: &PersistentVolume) -> impl Iterator<Item = &str> {
    let spec = volume.spec.as_ref().filter(|_| volume.annotation(PROVISIONED_BY) == Some(PROVISIONER));
    let required = spec.and_then(|spec| spec.node_affinity.as_ref()?.required.as_ref());
    let terms = required.into_iter().flat_map(|required| &required.node_selector_terms);
    let expressions = terms.flat_map(|term| term.match_expressions.iter().flatten());
    let host_names = expressions.filter(|expression| expression.key == HOST_NAME);
    host_names.flat_map(|expression| expression.values.iter().flatten()).map(String::as_str)
}

/// Returns the name of the PV's directory, if that is named after the PV and is directly inside `volumes_dir`, or was
/// before the data directory moved. The node looks for that name only in `volumes_dir`.
pub(crate) fn managed_dir<'a>(volume: &'a PersistentVolume, volumes_dir: &Path) -> Option<&'a str> {
    let path = Path::new(&volume.spec.as_ref()?.local.as_ref()?.path);
    let name = path.file_name()?.to_str()?;
    (path.parent()?.file_name() == volume_dirs::parent(volumes_dir, name).file_name()
        && name.starts_with(&format!("{}_", volume.name())))
    .then_some(name)
}
