//! Pods and nodes in the form that plugins use, parsed once per change.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

use coracle_api_meta::ObjectKey;
use coracle_api_types::Object;
use coracle_api_types::k8s_openapi::api::core::v1::{Node, NodeAffinity, Pod, PodSpec, Toleration, Volume};
use coracle_well_known::names;

use crate::cluster::query::{self, AffinityTerm, TermKind};
use crate::held_pod::HeldPod;
use crate::resources::{Resources, pod_nonzero_requests, pod_requests};

/// The Node annotation that lists, separated by commas, the TCP addresses on which the node's own components listen. Pods
/// cannot use them as host ports.
pub const HOST_SOCKETS_ANNOTATION: &str = names::HOST_SOCKETS;

/// A host port that a pod requests.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HostPort {
    /// `0.0.0.0` for all addresses.
    pub address: String,
    /// `TCP`, `UDP` or `SCTP`.
    pub protocol: String,
    /// The `hostPort`.
    pub port: i32,
}

impl HostPort {
    /// Returns whether both cannot be on one node: the port and protocol are equal, and the addresses overlap.
    #[must_use]
    pub fn conflicts(&self, other: &Self) -> bool {
        let any = |address: &str| matches!(address, "" | "0.0.0.0" | "::");
        self.port == other.port
            && self.protocol == other.protocol
            && (any(&self.address) || any(&other.address) || self.address == other.address)
    }
}

/// A pod with its precomputed requests, ports and affinity terms.
#[derive(Debug, Clone)]
pub struct PodInfo {
    /// The object that the other fields are derived from.
    pub(crate) held: HeldPod,
    /// What the pod needs of a node, for filters.
    pub requests: Resources,
    /// The requests with defaults for missing CPU and memory, for scores.
    pub nonzero: Resources,
    /// The host ports of its containers.
    pub ports: Vec<HostPort>,
    /// Its inter-pod affinity and anti-affinity terms.
    pub terms: Vec<Arc<AffinityTerm>>,
    /// The PVCs that the pod mounts, including those of its ephemeral volumes.
    pub claims: Vec<PodClaim>,
    /// A Bloom filter of the pod's labels and terms.
    pub(crate) bits: u64,
    priority: i32,
    /// In seconds; the maximum for a pod that has not started.
    pub(crate) start_time: i64,
}

/// A PVC that a pod mounts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PodClaim {
    /// The PVC's namespace and name.
    pub key: ObjectKey,
    /// The PVC is generated for an ephemeral volume, so the pod must own it.
    pub is_ephemeral: bool,
}

impl PodInfo {
    /// Derives everything that plugins need from one version of a pod.
    #[must_use]
    pub fn new(pod: Arc<Pod>) -> Self {
        let terms = query::terms_of(&pod);
        let start_time = pod.status.as_ref().and_then(|status| status.start_time.as_ref());
        Self {
            requests: pod_requests(&pod),
            nonzero: pod_nonzero_requests(&pod),
            ports: pod.spec.as_ref().map(host_ports).unwrap_or_default(),
            claims: claims(&pod),
            bits: query::bits_of(&pod, &terms),
            priority: pod.spec.as_ref().and_then(|spec| spec.priority).unwrap_or_default(),
            start_time: start_time.map_or(i64::MAX, |time| time.0.as_second()),
            terms,
            held: HeldPod::Whole(pod),
        }
    }

    /// Returns the whole object. That of a pod on a node may have to be loaded, and then stays in memory, so code that
    /// visits many of those uses only the fields, the UID, name, namespace, labels, [`Self::is_deleting`] and [`Self::disks`].
    #[must_use]
    pub fn pod(&self) -> &Arc<Pod> {
        self.held.whole()
    }

    /// Returns `metadata.namespace`.
    #[must_use]
    pub fn namespace(&self) -> &str {
        self.held.namespace()
    }

    /// Returns `metadata.name`.
    #[must_use]
    pub fn name(&self) -> &str {
        self.held.name()
    }

    /// Returns `metadata.labels`.
    #[must_use]
    pub fn labels(&self) -> Option<&BTreeMap<String, String>> {
        self.held.labels()
    }

    /// Returns whether the pod has a deletion timestamp.
    #[must_use]
    pub fn is_deleting(&self) -> bool {
        self.held.is_deleting()
    }

    /// Returns the inline volumes that name a disk, which two pods on a node may be unable to share.
    pub fn disks(&self) -> impl Iterator<Item = &Volume> {
        self.held.disks()
    }

    /// Returns the UID, by which the cache and the queue know the pod.
    #[must_use]
    pub fn uid(&self) -> &str {
        self.held.uid()
    }

    /// Returns `spec.priority`. Higher ones are scheduled first and may preempt lower ones.
    #[must_use]
    pub fn priority(&self) -> i32 {
        self.priority
    }

    /// Returns the pod's spec, which a valid pod always has.
    #[must_use]
    pub fn spec(&self) -> Option<&PodSpec> {
        self.pod().spec.as_ref()
    }

    /// Returns the name of the pod's profile, which is the default one if the pod names none.
    #[must_use]
    pub fn scheduler_name(&self) -> &str {
        self.spec().and_then(|spec| spec.scheduler_name.as_deref()).unwrap_or(crate::config::DEFAULT_SCHEDULER)
    }

    /// Returns `status.nominatedNodeName`.
    pub(crate) fn nominated_node(&self) -> Option<&str> {
        self.pod().status.as_ref()?.nominated_node_name.as_deref().filter(|name| !name.is_empty())
    }

    /// Returns whether the pod has scheduling gates.
    #[must_use]
    pub fn is_gated(&self) -> bool {
        self.spec().and_then(|spec| spec.scheduling_gates.as_ref()).is_some_and(|gates| !gates.is_empty())
    }

    /// Whether a ResourceClaim is yet to be made from a template. Source: `DynamicResources.PreEnqueue`.
    #[must_use]
    pub fn awaits_generated_claims(&self) -> bool {
        let statuses = self.pod().status.as_ref().and_then(|status| status.resource_claim_statuses.as_deref());
        self.spec().iter().flat_map(|spec| spec.resource_claims.iter().flatten()).any(|claim| {
            claim.resource_claim_template_name.is_some()
                && statuses.unwrap_or_default().iter().all(|status| status.name != claim.name)
        })
    }

    /// Returns `spec.tolerations`, which is empty if unset.
    #[must_use]
    pub fn tolerations(&self) -> &[Toleration] {
        self.spec().and_then(|spec| spec.tolerations.as_deref()).unwrap_or_default()
    }

    /// Returns `spec.volumes`, which is empty if unset.
    #[must_use]
    pub fn volumes(&self) -> &[Volume] {
        self.spec().and_then(|spec| spec.volumes.as_deref()).unwrap_or_default()
    }

    /// Returns the pod's node affinity, which does not include its `nodeSelector`.
    #[must_use]
    pub fn node_affinity(&self) -> Option<&NodeAffinity> {
        self.spec()?.affinity.as_ref()?.node_affinity.as_ref()
    }

    /// Returns the pod's affinity terms of one kind.
    pub fn terms_of(&self, kind: TermKind) -> impl Iterator<Item = &Arc<AffinityTerm>> {
        self.terms.iter().filter(move |term| term.kind == kind)
    }

    /// Returns whether both pods agree in everything that node-local plugins read.
    #[must_use]
    pub fn has_signature_of(&self, other: &Self) -> bool {
        let (Some(spec), Some(other_spec)) = (self.spec(), other.spec()) else { return false };
        self.priority == other.priority
            && self.requests == other.requests
            && self.nonzero == other.nonzero
            && self.ports == other.ports
            && spec.node_name == other_spec.node_name
            && spec.node_selector == other_spec.node_selector
            && self.node_affinity() == other.node_affinity()
            && spec.tolerations == other_spec.tolerations
    }
}

fn claims(pod: &Pod) -> Vec<PodClaim> {
    let claim = |volume: &Volume| {
        let name = match (&volume.persistent_volume_claim, &volume.ephemeral) {
            (Some(claim), _) => claim.claim_name.clone(),
            (None, Some(_)) => format!("{}-{}", pod.name(), volume.name),
            (None, None) => return None,
        };
        Some(PodClaim { key: ObjectKey::new(pod.namespace(), &name), is_ephemeral: volume.ephemeral.is_some() })
    };
    pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten()).filter_map(claim).collect()
}

fn host_ports(spec: &PodSpec) -> Vec<HostPort> {
    let sidecars =
        spec.init_containers.iter().flatten().filter(|init| init.restart_policy.as_deref() == Some("Always"));
    let ports = spec.containers.iter().chain(sidecars).flat_map(|container| container.ports.iter().flatten());
    ports
        .filter_map(|port| {
            Some(HostPort {
                address: port.host_ip.clone().filter(|address| !address.is_empty()).unwrap_or("0.0.0.0".to_owned()),
                protocol: port.protocol.clone().unwrap_or("TCP".to_owned()),
                port: port.host_port.filter(|&port| port > 0)?,
            })
        })
        .collect()
}

/// A node with the pods on it.
#[derive(Debug, Clone, Default)]
pub struct NodeInfo {
    /// The object that the other fields are derived from.
    pub node: Arc<Node>,
    /// `status.allocatable`: what all pods together may request.
    pub allocatable: Resources,
    /// The sum of [`PodInfo::requests`] over `pods`.
    pub requested: Resources,
    /// The sum of [`PodInfo::nonzero`] over `pods`.
    pub nonzero: Resources,
    /// In insertion order.
    pub pods: Vec<Arc<PodInfo>>,
    /// Pending pods for which room is kept here, after a preemption or because their status names this node.
    pub nominated: Vec<Arc<PodInfo>>,
    /// How many PVCs the pods mount; a shared one counts for each pod.
    pub claim_mounts: usize,
    /// The TCP addresses that the node itself listens on.
    pub host_sockets: Vec<SocketAddr>,
    /// This and the next two let a pass over all nodes skip most `Node` objects, which are scattered in memory.
    pub(crate) is_unschedulable: bool,
    pub(crate) has_taints: bool,
    /// A Bloom filter of the labels.
    pub(crate) label_bits: u64,
}

impl NodeInfo {
    /// Returns the name of the Node.
    #[must_use]
    pub fn name(&self) -> &str {
        self.node.name()
    }

    /// Returns the value of one of the Node's labels.
    #[must_use]
    pub fn label(&self, key: &str) -> Option<&str> {
        self.node.label(key)
    }

    pub(crate) fn set_node(&mut self, node: Arc<Node>) {
        self.allocatable = Resources::of(node.status.as_ref().and_then(|status| status.allocatable.as_ref()));
        let sockets = node.annotation(HOST_SOCKETS_ANNOTATION).unwrap_or_default().split(',');
        self.host_sockets = sockets.filter_map(|socket| socket.parse().ok()).collect();
        self.is_unschedulable = node.spec.as_ref().and_then(|spec| spec.unschedulable) == Some(true);
        self.has_taints = !coracle_plan_core::node::taints(&node).is_empty();
        self.label_bits = query::label_bits(node.metadata.labels.as_ref());
        self.node = node;
    }

    pub(crate) fn add_pod(&mut self, pod: Arc<PodInfo>) {
        self.requested.add(&pod.requests);
        self.nonzero.add(&pod.nonzero);
        self.claim_mounts += pod.claims.len();
        self.pods.push(pod);
    }

    pub(crate) fn remove_pod(&mut self, pod: &Arc<PodInfo>) {
        self.pods.retain(|other| !Arc::ptr_eq(other, pod));
        self.requested.subtract(&pod.requests, self.pods.iter().map(|other| &other.requests));
        self.nonzero.subtract(&pod.nonzero, self.pods.iter().map(|other| &other.nonzero));
        self.claim_mounts -= pod.claims.len();
    }
}
