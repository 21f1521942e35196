//! The scheduler plugins, with upstream's names.

pub mod balanced_allocation;
pub mod dynamic_resources;
pub mod fit;
pub mod image_locality;
pub mod inter_pod_affinity;
pub mod node_affinity;
pub mod node_declared_features;
pub mod node_name;
pub mod node_ports;
pub mod node_unschedulable;
pub mod node_volume_limits;
pub mod taint_toleration;
pub mod topology_spread;
pub mod volume_binding;
pub mod volume_restrictions;
pub mod volume_zone;

/// Holds back pods that have scheduling gates.
pub const SCHEDULING_GATES: &str = "SchedulingGates";
/// Orders the queue by priority.
pub const PRIORITY_SORT: &str = "PrioritySort";
/// Rejects cordoned nodes.
pub const NODE_UNSCHEDULABLE: &str = "NodeUnschedulable";
/// Rejects all nodes but the one in `spec.nodeName`.
pub const NODE_NAME: &str = "NodeName";
/// Rejects or disfavors nodes with taints that the pod does not tolerate.
pub const TAINT_TOLERATION: &str = "TaintToleration";
/// Applies `nodeSelector` and node affinity.
pub const NODE_AFFINITY: &str = "NodeAffinity";
/// Rejects nodes on which a host port is taken.
pub const NODE_PORTS: &str = "NodePorts";
/// Rejects nodes that lack resources, and scores by utilization.
pub const NODE_RESOURCES_FIT: &str = "NodeResourcesFit";
/// Keeps pods apart that cannot share a volume.
pub const VOLUME_RESTRICTIONS: &str = "VolumeRestrictions";
/// Rejects nodes that cannot attach more volumes.
pub const NODE_VOLUME_LIMITS: &str = "NodeVolumeLimits";
/// Rejects nodes on which the pod's PVCs are unavailable.
pub const VOLUME_BINDING: &str = "VolumeBinding";
/// Rejects nodes outside the zones of the pod's PVs.
pub const VOLUME_ZONE: &str = "VolumeZone";
/// Applies topology spread constraints.
pub const POD_TOPOLOGY_SPREAD: &str = "PodTopologySpread";
/// Applies pod affinity and anti-affinity.
pub const INTER_POD_AFFINITY: &str = "InterPodAffinity";
/// Allocates devices to ResourceClaims.
pub const DYNAMIC_RESOURCES: &str = "DynamicResources";
/// Evicts pods of lower priority when no node fits.
pub const DEFAULT_PREEMPTION: &str = "DefaultPreemption";
/// Prefers nodes whose resources would be used evenly.
pub const BALANCED_ALLOCATION: &str = "NodeResourcesBalancedAllocation";
/// Prefers nodes that have the pod's images.
pub const IMAGE_LOCALITY: &str = "ImageLocality";
/// Writes the pod's Binding.
pub const DEFAULT_BINDER: &str = "DefaultBinder";
/// Rejects nodes that lack a feature which the pod needs.
pub const NODE_DECLARED_FEATURES: &str = "NodeDeclaredFeatures";
