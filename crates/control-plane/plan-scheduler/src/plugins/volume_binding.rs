//! VolumeBinding: a pod's PVCs must be bound, or be bindable on the node.
//! Source: `pkg/scheduler/framework/plugins/volumebinding`.

use std::sync::Arc;

use coracle_api_meta::{ObjectKey, Quantity};
use coracle_api_types::Object;
use coracle_api_types::k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use coracle_plan_core::select;
use coracle_plan_core::volume::{class_of_claim, class_of_volume};

use super::{State, VOLUME_BINDING, node_affinity};
use crate::cluster::Cluster;
use crate::info::{NodeInfo, PodInfo};
use crate::status::{FilterResult, Rejection};

/// The provisioner of a class whose volumes are created manually.
const NO_PROVISIONER: &str = "kubernetes.io/no-provisioner";

/// The bound volumes and unbound PVCs of a pod.
#[derive(Debug, Clone, Default)]
pub struct PodVolumes {
    pub bound: Vec<Arc<PersistentVolume>>,
    /// Unbound PVCs of a class with `WaitForFirstConsumer`.
    unbound: Vec<Arc<PersistentVolumeClaim>>,
}

/// How to satisfy an unbound PVC once the node is selected.
#[derive(Debug, Clone)]
pub enum VolumeAction {
    /// Bind the PVC to this version of the volume; another PVC may claim it first.
    Bind { claim: Arc<PersistentVolumeClaim>, volume: Arc<PersistentVolume> },
    /// Have the provisioner create a volume for the node.
    Provision { claim: Arc<PersistentVolumeClaim> },
}

fn reject(reason: String) -> Rejection {
    Rejection::unresolvable(VOLUME_BINDING, reason)
}

fn claim_names(pod: &PodInfo) -> Vec<(String, bool)> {
    let volumes = pod.spec().and_then(|spec| spec.volumes.as_deref()).unwrap_or_default();
    let name = |volume: &coracle_api_types::k8s_openapi::api::core::v1::Volume| {
        if let Some(claim) = &volume.persistent_volume_claim {
            return Some((claim.claim_name.clone(), false));
        }
        volume.ephemeral.as_ref().map(|_| (format!("{}-{}", pod.pod.name(), volume.name), true))
    };
    volumes.iter().filter_map(name).collect()
}

impl PodVolumes {
    pub fn new(cluster: &Cluster, pod: &PodInfo) -> Result<Self, Rejection> {
        let mut pod_volumes = Self::default();
        let mut immediate = false;
        for (name, ephemeral) in claim_names(pod) {
            let claim = cluster.claims.get(&ObjectKey::new(pod.pod.namespace(), &name));
            let Some(claim) = claim else {
                return Err(reject(if ephemeral {
                    format!("waiting for ephemeral volume controller to create the persistentvolumeclaim {name:?}")
                } else {
                    format!("persistentvolumeclaim {name:?} not found")
                }));
            };
            if claim.is_deleting() {
                return Err(reject(format!("persistentvolumeclaim {name:?} is being deleted")));
            }
            match bound_volume(claim) {
                Some(volume) => match cluster.volumes.get(volume) {
                    Some(volume) => pod_volumes.bound.push(volume.clone()),
                    None => {
                        return Err(reject(format!(
                            "persistentvolumeclaim {name:?} bound to non-existent persistentvolume {volume:?}"
                        )));
                    }
                },
                None if waits_for_consumer(cluster, claim) => pod_volumes.unbound.push(claim.clone()),
                None => immediate = true,
            }
        }
        if immediate {
            return Err(reject("pod has unbound immediate PersistentVolumeClaims".to_owned()));
        }
        Ok(pod_volumes)
    }
}

fn bound_volume(claim: &PersistentVolumeClaim) -> Option<&str> {
    claim.annotation("pv.kubernetes.io/bind-completed")?;
    claim.spec.as_ref()?.volume_name.as_deref().filter(|name| !name.is_empty())
}

fn class_name(claim: &PersistentVolumeClaim) -> &str {
    class_of_claim(claim).unwrap_or_default()
}

fn waits_for_consumer(cluster: &Cluster, claim: &PersistentVolumeClaim) -> bool {
    let class = cluster.classes.get(class_name(claim));
    class.is_some_and(|class| class.volume_binding_mode.as_deref() == Some("WaitForFirstConsumer"))
}

fn is_accessible(volume: &PersistentVolume, node: &NodeInfo) -> bool {
    let affinity = volume.spec.as_ref().and_then(|spec| spec.node_affinity.as_ref());
    affinity
        .and_then(|affinity| affinity.required.as_ref())
        .is_none_or(|selector| node_affinity::selector_matches(selector, node))
}

pub fn filter(state: &State<'_>, node: &NodeInfo) -> FilterResult {
    let pod_volumes = &state.volumes;
    if !pod_volumes.bound.iter().all(|volume| is_accessible(volume, node)) {
        return Err(reject("node(s) didn't match PersistentVolume's node affinity".to_owned()));
    }
    if plan_actions(state.cluster, &pod_volumes.unbound, node).is_none() {
        return Err(reject("node(s) didn't find available persistent volumes to bind".to_owned()));
    }
    Ok(())
}

/// Returns the actions for the pod's unbound PVCs on the node.
#[must_use]
pub fn choose(cluster: &Cluster, pod: &PodInfo, node: &NodeInfo) -> Vec<VolumeAction> {
    let pod_volumes = PodVolumes::new(cluster, pod).unwrap_or_default();
    plan_actions(cluster, &pod_volumes.unbound, node).unwrap_or_default()
}

fn plan_actions(
    cluster: &Cluster,
    unbound: &[Arc<PersistentVolumeClaim>],
    node: &NodeInfo,
) -> Option<Vec<VolumeAction>> {
    let mut taken: Vec<String> = Vec::new();
    let mut actions = Vec::new();
    for claim in unbound {
        let fits = |volume: &&Arc<PersistentVolume>| {
            !taken.iter().any(|name| name == volume.name()) && satisfies(volume, claim) && is_accessible(volume, node)
        };
        let volume =
            cluster.volumes.values().filter(fits).min_by_key(|volume| (capacity(volume), volume.name().to_owned()));
        if let Some(volume) = volume {
            taken.push(volume.name().to_owned());
            actions.push(VolumeAction::Bind { claim: claim.clone(), volume: volume.clone() });
            continue;
        }
        let class = cluster.classes.get(class_name(claim))?;
        if class.provisioner == NO_PROVISIONER {
            return None;
        }
        actions.push(VolumeAction::Provision { claim: claim.clone() });
    }
    Some(actions)
}

fn capacity(volume: &PersistentVolume) -> i64 {
    let amounts = volume.spec.as_ref().and_then(|spec| spec.capacity.as_ref());
    amounts
        .and_then(|amounts| amounts.get("storage"))
        .and_then(|quantity| Quantity::parse(&quantity.0).ok())
        .map_or(0, |quantity| quantity.value())
}

/// Returns whether the volume satisfies the PVC, ignoring node affinity.
fn satisfies(volume: &PersistentVolume, claim: &PersistentVolumeClaim) -> bool {
    let (Some(volume_spec), Some(claim_spec)) = (&volume.spec, &claim.spec) else { return false };
    let reserved = volume_spec.claim_ref.as_ref().is_none_or(|owner| {
        owner.namespace.as_deref() == Some(claim.namespace())
            && owner.name.as_deref() == Some(claim.name())
            && owner.uid.as_deref().is_none_or(|uid| uid.is_empty() || uid == claim.uid())
    });
    let modes = volume_spec.access_modes.as_deref().unwrap_or_default();
    let requests = claim_spec.resources.as_ref().and_then(|resources| resources.requests.as_ref());
    let bytes = requests
        .and_then(|requests| requests.get("storage"))
        .and_then(|quantity| Quantity::parse(&quantity.0).ok())
        .map_or(0, |quantity| quantity.value());
    let selected = claim_spec
        .selector
        .as_ref()
        .is_none_or(|selector| select::matches(&select::compile(selector), volume.metadata.labels.as_ref()));
    reserved
        && selected
        && !volume.is_deleting()
        && class_of_volume(volume) == class_name(claim)
        && volume_spec.volume_mode.as_deref().unwrap_or("Filesystem")
            == claim_spec.volume_mode.as_deref().unwrap_or("Filesystem")
        && volume_spec.volume_attributes_class_name.as_deref().unwrap_or_default()
            == claim_spec.volume_attributes_class_name.as_deref().unwrap_or_default()
        && claim_spec.access_modes.iter().flatten().all(|mode| modes.contains(mode))
        && capacity(volume) >= bytes
}
