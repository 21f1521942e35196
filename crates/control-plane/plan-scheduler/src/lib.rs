//! Scheduling logic, without clients, tasks or clocks.
//!
//! [`Planner`] is the whole scheduler as a state machine: it takes changes of API objects and returns the next binding
//! or failure. The same configuration, seed and calls always give the same decisions. [`Simulation`] answers questions
//! about a list of objects: where pods would go, and why a node rejects one.
//!
//! [`Cluster`] caches and indexes the objects. The [`plugins`] have upstream's names and order, and a
//! [`config::Profile`] selects among them.
//!
//! Plugins hold only their arguments. A node-local plugin reads one node and the pod's signature, so its results are
//! cached until that node's generation changes. The others read counters of pods per topology domain, which the cache
//! builds on first use and then maintains. Preemption and nominated pods copy nothing: a filter sees a node with lists
//! of added and removed pods.
//!
//! # Cost of a decision
//!
//! | Part | How it stays cheap |
//! | --- | --- |
//! | Resources, ports, taints, node affinity | Results are cached per node for the 32 most recent pod signatures, and recomputed only for nodes that changed |
//! | Spreading and pod affinity | Up to 256 counters of pods per selector and topology domain follow each added or removed pod. A new one visits only the pods with its rarest label |
//! | Terms of existing pods | Equal terms are stored once, and found by the labels of the new pod |
//! | Images, PVs, storage capacity | Indexed by name, and by the node label that they require |
//! | Preemption | The victims on a node are cached until the node or a PodDisruptionBudget changes, if only the first row's plugins apply |
//! | Waiting pods | A cluster event requeues a pod only if it affects a plugin that rejected the pod |
//! | Pods that wait for volumes or devices | Checked only when their node or one of their PVCs, PVs or ResourceClaims changes |
//! | API calls | At most 128 at once |
//! | Watches | Services and controllers, storage and devices are watched only once a pod needs them |
//!
//! Two things still visit every node: a pod that fits nowhere, and the first pod with a topology key after a node was added, removed,
//! relabeled or tainted.

pub mod cluster;
pub mod config;
mod cycle;
mod explain;
mod held_pod;
pub mod info;
mod node_cache;
mod object;
mod planner;
pub mod plugin;
pub mod plugins;
mod preemption;
pub mod queue;
pub mod resources;
mod scoring;
mod simulation;
pub mod status;
mod step;
mod waits;

pub use cluster::{Cluster, NodeId};
pub use config::Config;
pub use held_pod::LoadPod;
pub use info::{HOST_SOCKETS_ANNOTATION, PodInfo};
pub use object::{ApiObject, Source};
pub use planner::Planner;
pub use plugin::Write;
pub use preemption::{Nomination, Preemption};
pub use queue::{ClusterEvent, PendingPods, Queue};
pub use simulation::{Explanation, NodeReport, Placement, Simulation, simulate};
pub use status::{Reason, Rejection, Shortage};
pub use step::{Binding, ExtenderVerdict, Failure, Shortlist, Step, Waited};

/// Hash tables with a fixed seed, so that runs repeat.
pub(crate) type HashMap<K, V> = std::collections::HashMap<K, V, foldhash::fast::FixedState>;
pub(crate) type HashSet<K> = std::collections::HashSet<K, foldhash::fast::FixedState>;

pub(crate) fn hash_of(value: impl std::hash::Hash) -> u64 {
    std::hash::BuildHasher::hash_one(&foldhash::quality::FixedState::default(), value)
}
