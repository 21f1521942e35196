//! What the planner asks its caller to do.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::Node;

use crate::explain::Diagnosis;
use crate::info::PodInfo;
use crate::plugin::Write;
use crate::preemption::Nomination;
use crate::status::Rejection;

/// The outcome of one scheduling cycle.
#[derive(Debug, Clone)]
pub enum Step {
    /// A node was chosen.
    Bind(Binding),
    /// No node fits, or a plugin failed.
    Fail(Failure),
    /// Ask the extenders, and pass their verdict to [`crate::Planner::resume`] before any other call.
    Extend(Shortlist),
}

/// A pod that is assumed on a node. Make the writes, then bind it unless it waits. Call
/// [`crate::Planner::binding_failed`] on an error.
#[derive(Debug, Clone)]
pub struct Binding {
    /// The pod of this cycle.
    pub pod: Arc<PodInfo>,
    /// The name of the node.
    pub node: String,
    /// Whether to write the node to `status.nominatedNodeName` first, so that an autoscaler does not remove it as empty.
    pub nominates: bool,
    /// The changes to volumes and claims to make now. Replace the object in a volume's write with the stored version.
    pub writes: Vec<Write>,
    /// Whether to pass this to [`crate::Planner::wait`] after the writes, instead of binding the pod.
    pub waits: bool,
    /// The writes that follow the wait.
    pub(crate) deferred: Vec<Write>,
    /// When the node was chosen.
    pub(crate) decided: Timestamp,
}

/// The end of a pod's wait for its volumes or devices.
#[derive(Debug, Clone)]
pub struct Waited {
    /// The time since the node was chosen.
    pub duration: Duration,
    /// What to do next, as for [`Step::Bind`] or [`Step::Fail`].
    pub outcome: Result<Binding, Failure>,
}

/// A pod that went back to the queue. Record the message, make the writes and evict the victims.
#[derive(Debug, Clone)]
pub struct Failure {
    /// The pod of this cycle.
    pub pod: Arc<PodInfo>,
    /// Of the `PodScheduled` condition: `Unschedulable` or `SchedulerError`.
    pub reason: &'static str,
    /// For the event and the condition, in upstream's wording.
    pub message: String,
    /// The plugins that rejected the pod, which determine the events that requeue it.
    pub plugins: BTreeSet<&'static str>,
    /// The change to `status.nominatedNodeName`, with any victims.
    pub nomination: Nomination,
    /// Changes that may let a later attempt succeed, such as deallocating a claim.
    pub writes: Vec<Write>,
}

impl Failure {
    pub(crate) fn new(pod: &Arc<PodInfo>, reason: &'static str, message: String) -> Self {
        let plugins = BTreeSet::new();
        let nomination = Nomination::Clear;
        Self { pod: pod.clone(), reason, message, plugins, nomination, writes: Vec::new() }
    }
}

/// The nodes that passed the plugins' filters.
#[derive(Debug, Clone)]
pub struct Shortlist {
    /// The pod of this cycle.
    pub pod: Arc<PodInfo>,
    /// The candidates, which the extenders may narrow down and score.
    pub nodes: Vec<Arc<Node>>,
    pub(crate) diagnosis: Diagnosis,
}

/// The extenders' combined opinion of a [`Shortlist`].
#[derive(Debug, Clone, Default)]
pub struct ExtenderVerdict {
    /// The nodes that remain, each with its weighted score on the plugins' scale.
    pub scores: BTreeMap<String, i64>,
    /// Reasons for nodes that do not.
    pub rejections: BTreeMap<String, Rejection>,
}
