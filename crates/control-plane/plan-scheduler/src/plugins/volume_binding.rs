//! VolumeBinding: a pod's PVCs must be bound, or be bindable on the node.
//! Source: `pkg/scheduler/framework/plugins/volumebinding`.

mod completion;

use std::collections::BTreeMap;
use std::sync::Arc;

use coracle_api_meta::Gate;
use coracle_api_types::Object;
use coracle_plan_core::node::selector_matches;
use coracle_plan_core::owner::controller_of;
use coracle_plan_core::select::{self, LabelSelector};
use coracle_plan_core::volume::{class_of_claim, class_of_volume};
use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim, TopologySelectorTerm};
use k8s_openapi::api::storage::v1::StorageClass;

use super::VOLUME_BINDING;
use super::fit::interpolate;
use crate::cluster::storage::{Reservation, SELECTED_NODE, Storage, Target, capacity_of};
use crate::cluster::{Cluster, NodeId, key_of};
use crate::info::{PodClaim, PodInfo};
use crate::object::Source;
use crate::plugin::{Plugin, PreFilter, SCORE_MAX, Write, filter};
use crate::queue::ClusterEvent;
use crate::resources::units;
use crate::status::{Code, Reason, Rejection};
pub(crate) use completion::are_bound;
pub use completion::failure_message;

/// Marks a PVC whose binding is complete.
pub const BIND_COMPLETED: &str = "pv.kubernetes.io/bind-completed";
/// The provisioner of a class whose volumes are created manually.
const NO_PROVISIONER: &str = "kubernetes.io/no-provisioner";

const NODE_CONFLICT: &str = "node(s) didn't match PersistentVolume's node affinity";
const BIND_CONFLICT: &str = "node(s) didn't find available persistent volumes to bind";
const NOT_ENOUGH_SPACE: &str = "node(s) did not have enough free storage";

/// How to satisfy an unbound PVC once the node is selected.
#[derive(Debug, Clone)]
pub enum VolumeAction {
    /// Bind the PVC to this version of the volume.
    Bind {
        /// The unbound PVC.
        claim: Arc<PersistentVolumeClaim>,
        /// The PV that was chosen for it.
        volume: Arc<PersistentVolume>,
    },
    /// Have the provisioner create a volume for the node.
    Provision {
        /// The unbound PVC.
        claim: Arc<PersistentVolumeClaim>,
    },
}

impl VolumeAction {
    /// Returns the PVC that the action satisfies.
    #[must_use]
    pub fn claim(&self) -> &Arc<PersistentVolumeClaim> {
        let (Self::Bind { claim, .. } | Self::Provision { claim }) = self;
        claim
    }
}

/// The plugin that matches the pod's PVCs with the volumes and storage capacity available to a node.
#[derive(Debug, Default)]
pub struct VolumeBinding {
    /// Points of utilization and score, both from 0 to 100. If empty, StorageCapacityScoring prefers free space.
    pub shape: Vec<(i64, i64)>,
}

impl Plugin for VolumeBinding {
    fn name(&self) -> &'static str {
        VOLUME_BINDING
    }

    fn requeues_on(&self) -> &'static [ClusterEvent] {
        &[ClusterEvent::Node, ClusterEvent::Storage]
    }

    fn needs(&self, pod: &PodInfo) -> Option<Source> {
        (!pod.claims.is_empty()).then_some(Source::Storage)
    }

    fn pre_filter<'a>(&'a self, cluster: &'a Cluster, pod: &'a PodInfo) -> PreFilter<'a> {
        if pod.claims.is_empty() {
            return Ok(None);
        }
        let volumes = PodVolumes::new(cluster, pod)?;
        Ok(filter(move |node| volumes.plan(&node.info.node).map(drop)))
    }

    fn score(&self, cluster: &Cluster, pod: &PodInfo, nodes: &[NodeId]) -> Option<Vec<i64>> {
        if pod.claims.is_empty() {
            return None;
        }
        let shape = match self.shape.as_slice() {
            [] => cluster.version.has(Gate::StorageCapacityScoring).then_some(&[(0, SCORE_MAX), (100, 0)][..])?,
            configured => configured,
        };

        let volumes = PodVolumes::new(cluster, pod).ok().filter(|volumes| !volumes.unbound.is_empty())?;
        Some(nodes.iter().map(|id| volumes.score(&cluster[*id].node, shape)).collect())
    }

    fn reserve(&self, cluster: &mut Cluster, pod: &PodInfo, node: NodeId) -> Result<Vec<Write>, Rejection> {
        if pod.claims.is_empty() {
            return Ok(Vec::new());
        }
        let node = cluster[node].node.clone();
        let actions = PodVolumes::new(cluster, pod)?.plan(&node)?;
        for action in &actions {
            let target = match action {
                VolumeAction::Bind { volume, .. } if is_unclaimed(volume) => Target::Volume(volume.name().to_owned()),
                VolumeAction::Provision { claim } if claim.annotation(SELECTED_NODE) != Some(node.name()) => {
                    Target::Node(node.name().to_owned())
                }
                _ => continue,
            };
            cluster.storage.reserve(key_of(&**action.claim()), Reservation { pod_uid: pod.uid().to_owned(), target });
        }
        Ok(actions.into_iter().map(Write::Volume).collect())
    }

    fn unreserve(&self, cluster: &mut Cluster, pod: &PodInfo, _writes: &[Write]) {
        pod.claims.iter().for_each(|claim| cluster.storage.unreserve(&claim.key, pod.uid()));
    }
}

/// The bound volumes and unbound PVCs of a pod.
struct PodVolumes<'a> {
    storage: &'a Storage,
    bound: Vec<&'a PersistentVolume>,
    /// Smallest first.
    unbound: Vec<Unbound<'a>>,
}

/// An unbound PVC of a class with `WaitForFirstConsumer`.
struct Unbound<'a> {
    claim: &'a Arc<PersistentVolumeClaim>,
    class: &'a StorageClass,
    bytes: i64,
    selector: Option<LabelSelector>,
    selected_node: Option<&'a str>,
    /// The PV that is already meant for this PVC.
    prebound: Option<&'a Arc<PersistentVolume>>,
    /// The class's driver publishes CSIStorageCapacities.
    tracks_capacity: bool,
}

fn reject(reason: String) -> Rejection {
    Rejection::unresolvable(VOLUME_BINDING, reason)
}

fn volume_name(claim: &PersistentVolumeClaim) -> Option<&str> {
    claim.spec.as_ref()?.volume_name.as_deref().filter(|name| !name.is_empty())
}

/// Returns the name of the PVC's volume once the binding is complete.
pub(crate) fn bound_volume(claim: &PersistentVolumeClaim) -> Option<&str> {
    claim.annotation(BIND_COMPLETED).and(volume_name(claim))
}

fn missing_volume(claim: &PersistentVolumeClaim) -> String {
    let volume = volume_name(claim).unwrap_or_default();
    format!("persistentvolumeclaim {:?} bound to non-existent persistentvolume {volume:?}", claim.name())
}

fn is_unclaimed(volume: &PersistentVolume) -> bool {
    volume.spec.as_ref().is_none_or(|spec| spec.claim_ref.is_none())
}

fn is_accessible(volume: &PersistentVolume, node: &Node) -> bool {
    let required = volume.spec.as_ref().and_then(|spec| spec.node_affinity.as_ref()?.required.as_ref());
    required.is_none_or(|selector| selector_matches(selector, node))
}

/// Returns the PVC if the pod may use it. Source: `podHasPVCs`.
fn usable_claim<'a>(
    storage: &'a Storage,
    pod: &PodInfo,
    mounted: &PodClaim,
) -> Result<&'a Arc<PersistentVolumeClaim>, Rejection> {
    let namespace = &mounted.key.namespace;
    let name = &mounted.key.name;
    let Some(claim) = storage.claims.get(&mounted.key) else {
        return Err(reject(match mounted.is_ephemeral {
            true => format!("waiting for ephemeral volume controller to create the persistentvolumeclaim {name:?}"),
            false => format!("persistentvolumeclaim {name:?} not found"),
        }));
    };
    if claim.status.as_ref().and_then(|status| status.phase.as_deref()) == Some("Lost") {
        return Err(reject(missing_volume(claim)));
    }
    if claim.is_deleting() {
        return Err(reject(format!("persistentvolumeclaim {name:?} is being deleted")));
    }
    if mounted.is_ephemeral && controller_of(&claim.metadata).is_none_or(|owner| owner.uid != pod.uid()) {
        let pod = pod.name();
        return Err(reject(format!(
            "PVC {namespace}/{name} was not created for pod {namespace}/{pod} (pod is not owner)"
        )));
    }
    Ok(claim)
}

impl<'a> PodVolumes<'a> {
    fn new(cluster: &'a Cluster, pod: &PodInfo) -> Result<Self, Rejection> {
        let storage = &cluster.storage;
        let mut volumes = Self { storage, bound: Vec::new(), unbound: Vec::new() };
        let mut has_immediate = false;
        for mounted in &pod.claims {
            let claim = usable_claim(storage, pod, mounted)?;
            if let Some(name) = bound_volume(claim) {
                volumes.bound.push(storage.volume(name).ok_or_else(|| reject(missing_volume(claim)))?);
            } else if volumes.unbound.iter().all(|known| !Arc::ptr_eq(known.claim, claim)) {
                let unbound = Unbound::new(cluster, claim);
                has_immediate |= unbound.is_none();
                volumes.unbound.extend(unbound);
            }
        }
        if has_immediate {
            return Err(reject("pod has unbound immediate PersistentVolumeClaims".to_owned()));
        }
        volumes.unbound.sort_by_key(|unbound| unbound.bytes);
        Ok(volumes)
    }

    /// Returns the actions for the unbound PVCs on the node. Source: `FindPodVolumes`.
    fn plan(&self, node: &Node) -> Result<Vec<VolumeAction>, Rejection> {
        let is_reachable = self.bound.iter().all(|volume| is_accessible(volume, node));
        let reason = match (is_reachable, self.plan_unbound(node)) {
            (true, Ok(actions)) => return Ok(actions),
            (true, Err(reason)) => Reason::Text(reason.into()),
            (false, Ok(_)) => Reason::Text(NODE_CONFLICT.into()),
            (false, Err(reason)) => Reason::Several(vec![NODE_CONFLICT, reason]),
        };
        Err(Rejection { code: Code::UnschedulableAndUnresolvable, plugin: VOLUME_BINDING, reason })
    }

    /// Returns the mean score of the classes, by how much of its capacity on the node the pod would take. Existing PVs
    /// decide if there are any.
    fn score(&self, node: &Node, shape: &[(i64, i64)]) -> i64 {
        let Ok(actions) = self.plan_unbound(node) else { return 0 };
        let binds = actions.iter().any(|action| matches!(action, VolumeAction::Bind { .. }));

        // The requested bytes and the capacity. Sums of sizes may not fit 64 bits.
        let mut classes: BTreeMap<&str, (i128, i128)> = BTreeMap::new();
        for (unbound, action) in self.unbound.iter().zip(&actions) {
            let class = unbound.class.name();
            let offered = match action {
                VolumeAction::Bind { volume, .. } => Some(capacity_of(volume)),
                _ if binds || !unbound.tracks_capacity => None,
                _ => self.storage.free_bytes(class, unbound.bytes, node).max(),
            };
            let Some(offered) = offered.map(i128::from) else { continue };
            let (requested, capacity) = classes.entry(class).or_default();
            *requested += i128::from(unbound.bytes);
            // Volumes that are yet to be provisioned share one capacity.
            *capacity = if binds { *capacity + offered } else { offered };
        }

        let percent = |(requested, capacity): &(i128, i128)| (requested * 100).checked_div(*capacity).unwrap_or(100);
        let sum: i64 = classes.values().map(|usage| interpolate(shape, percent(usage).clamp(0, 100) as i64)).sum();
        (sum as f64 / classes.len().max(1) as f64).round() as i64
    }

    fn plan_unbound(&self, node: &Node) -> Result<Vec<VolumeAction>, &'static str> {
        let mut actions = Vec::new();
        for unbound in &self.unbound {
            let volume = match unbound.selected_node {
                Some(selected) if selected != node.name() => return Err(BIND_CONFLICT),
                Some(_) => None,
                None => unbound.find_volume(self.storage, node, &actions),
            };
            let claim = unbound.claim.clone();
            actions.push(match volume {
                Some(volume) => VolumeAction::Bind { claim, volume: volume.clone() },
                // The PV controller binds the PVC to its prebound volume, wherever another is provisioned.
                None if unbound.prebound.is_some() && unbound.selected_node.is_none() => return Err(BIND_CONFLICT),
                None => unbound.can_provision(self.storage, node).map(|()| VolumeAction::Provision { claim })?,
            });
        }
        Ok(actions)
    }
}

impl<'a> Unbound<'a> {
    /// Returns `None` if the PVC is bound without the scheduler.
    fn new(cluster: &'a Cluster, claim: &'a Arc<PersistentVolumeClaim>) -> Option<Self> {
        let storage = &cluster.storage;
        let spec = claim.spec.as_ref()?;
        let class = storage.classes.get(class_of_claim(claim)?)?;
        if class.volume_binding_mode.as_deref() != Some("WaitForFirstConsumer") || volume_name(claim).is_some() {
            return None;
        }
        let request = spec.resources.as_ref().and_then(|resources| resources.requests.as_ref()?.get("storage"));
        let driver = storage.drivers.get(&class.provisioner);
        let mut unbound = Self {
            claim,
            class,
            bytes: request.map_or(0, units),
            selector: spec.selector.as_ref().map(select::compile),
            // A provisioner that ran on a deleted node cannot remove the annotation.
            selected_node: storage.selected_node(claim).filter(|name| cluster.node_id(name).is_some()),
            prebound: None,
            tracks_capacity: request.is_some() && driver.is_some_and(|own| own.spec.storage_capacity == Some(true)),
        };
        unbound.prebound = storage.volumes_for(&key_of(&**claim)).find(|volume| {
            let uid = volume.spec.as_ref().and_then(|spec| spec.claim_ref.as_ref()?.uid.as_deref());
            uid.is_none_or(|uid| uid.is_empty() || uid == claim.uid())
                && class_of_volume(volume) == class.name()
                && capacity_of(volume) >= unbound.bytes
                && unbound.is_compatible(volume)
        });
        Some(unbound)
    }

    fn is_compatible(&self, volume: &PersistentVolume) -> bool {
        let (Some(offered), Some(wanted)) = (&volume.spec, &self.claim.spec) else { return false };
        !volume.is_deleting()
            && offered.volume_mode.as_deref().unwrap_or("Filesystem")
                == wanted.volume_mode.as_deref().unwrap_or("Filesystem")
            && offered.volume_attributes_class_name.as_deref().unwrap_or_default()
                == wanted.volume_attributes_class_name.as_deref().unwrap_or_default()
    }

    /// Returns the smallest PV that suits the PVC on the node. Source: `FindMatchingVolume`.
    fn find_volume(
        &self,
        storage: &'a Storage,
        node: &Node,
        taken: &[VolumeAction],
    ) -> Option<&'a Arc<PersistentVolume>> {
        if let Some(volume) = self.prebound {
            return is_accessible(volume, node).then_some(volume);
        }
        let modes = self.claim.spec.iter().flat_map(|spec| spec.access_modes.iter().flatten());
        let suits = |volume: &Arc<PersistentVolume>| {
            let offered = volume.spec.as_ref().and_then(|spec| spec.access_modes.as_deref()).unwrap_or_default();
            let is_taken = |action: &VolumeAction| matches!(action, VolumeAction::Bind { volume: own, .. } if Arc::ptr_eq(own, volume));
            volume.status.as_ref().and_then(|status| status.phase.as_deref()).is_none_or(|phase| phase == "Available")
                && self.is_compatible(volume)
                && self.selector.as_ref().is_none_or(|own| select::matches(own, volume.metadata.labels.as_ref()))
                && modes.clone().all(|mode| offered.contains(mode))
                && is_accessible(volume, node)
                && !taken.iter().any(is_taken)
        };
        let smallest = storage.available(self.class.name())?.near(node).filter_map(|volumes| {
            volumes.range((self.bytes, String::new())..).find(|(_, name)| storage.volume(name).is_some_and(suits))
        });
        storage.volume(&smallest.min()?.1)
    }

    /// Source: `checkVolumeProvisions`.
    fn can_provision(&self, storage: &Storage, node: &Node) -> Result<(), &'static str> {
        let allows = |term: &TopologySelectorTerm| {
            let rules = term.match_label_expressions.as_deref().unwrap_or_default();
            !rules.is_empty()
                && rules.iter().all(|rule| rule.values.iter().any(|value| node.label(&rule.key) == Some(value)))
        };
        let terms = self.class.allowed_topologies.as_deref().unwrap_or_default();
        if self.class.provisioner == NO_PROVISIONER || !(terms.is_empty() || terms.iter().any(allows)) {
            return Err(BIND_CONFLICT);
        }
        if self.tracks_capacity && storage.free_bytes(self.class.name(), self.bytes, node).next().is_none() {
            return Err(NOT_ENOUGH_SPACE);
        }
        Ok(())
    }
}
