//! Scheduling on a list of objects instead of a live cluster: where would pods go, and why does a node reject one?

use std::sync::Arc;

use coracle_api_types::Object;
use coracle_plan_core::rng::Rng;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;

use crate::cluster::{Cluster, NodeId};
use crate::config::Config;
use crate::cycle::Cycle;
use crate::info::PodInfo;
use crate::object::ApiObject;
use crate::planner::{Planner, no_feasible_node, start_cycle};
use crate::plugins::SCHEDULING_GATES;
use crate::preemption::{Nomination, Preemption};
use crate::scoring;
use crate::status::Rejection;
use crate::step::{Failure, Step};

/// Time only affects the queue, which a simulation bypasses.
const NOW: Timestamp = Timestamp::UNIX_EPOCH;

/// Builds a cluster from `objects` and schedules `pods` in order of priority. Returns their placements in the order given.
pub fn simulate(config: &Config, objects: impl IntoIterator<Item = ApiObject>, pods: &[Arc<Pod>]) -> Vec<Placement> {
    let mut simulation = Simulation::new(config, objects, 0);
    let mut order: Vec<(usize, &Arc<Pod>)> = pods.iter().enumerate().collect();
    order.sort_by_key(|(_, pod)| std::cmp::Reverse(pod.spec.as_ref().and_then(|spec| spec.priority).unwrap_or(0)));
    let mut placements: Vec<_> = order.into_iter().map(|(index, pod)| (index, simulation.schedule(pod))).collect();
    placements.sort_by_key(|(index, _)| *index);
    placements.into_iter().map(|(_, placement)| placement).collect()
}

/// What became of a pod in a simulation.
#[derive(Debug, Clone)]
pub enum Placement {
    /// `victims` were preempted and are gone from the simulation.
    Bound {
        /// The name of the node.
        node: String,
        /// Empty if the pod fitted without preemption.
        victims: Vec<Arc<Pod>>,
    },
    /// [`Simulation::explain`] has the details.
    Unschedulable {
        /// The message that the pod's `FailedScheduling` Event would have.
        message: String,
    },
}

/// What the plugins say about a pod.
#[derive(Debug, Clone, Default)]
pub struct Explanation {
    /// A reason that rules out every node, such as a missing PVC or a scheduling gate. `nodes` is then empty.
    pub pod_rejection: Option<Rejection>,
    /// All nodes, by name.
    pub nodes: Vec<NodeReport>,
    /// The `FailedScheduling` message, if no node fits.
    pub message: Option<String>,
    /// The preemption that would make room, if no node fits.
    pub preemption: Option<Preemption>,
}

/// What the plugins say about a pod on one node.
#[derive(Debug, Clone)]
pub struct NodeReport {
    /// The name of the node.
    pub name: String,
    /// One per plugin that objects; the scheduler reports the first. Empty if the node is feasible.
    pub rejections: Vec<Rejection>,
    /// The weighted score of each plugin, if the node is feasible.
    pub scores: Vec<(&'static str, i64)>,
}

impl NodeReport {
    /// Returns the sum by which feasible nodes are ranked; 0 for a rejected node.
    #[must_use]
    pub fn total_score(&self) -> i64 {
        self.scores.iter().map(|(_, score)| score).sum()
    }
}

/// A cluster in which bindings and evictions take effect at once. Extenders are not asked.
#[derive(Debug, Clone)]
pub struct Simulation {
    config: Arc<Config>,
    planner: Planner,
}

/// Gives a pod from a manifest the identity that the API server would.
fn with_uid(pod: &Arc<Pod>) -> Arc<Pod> {
    let mut pod = pod.clone();
    if pod.uid().is_empty() {
        Arc::make_mut(&mut pod).metadata.uid = Some(format!("{}/{}", pod.namespace(), pod.name()));
    }
    pod
}

impl Simulation {
    /// Takes objects in any order. Pending pods among them are not scheduled, but their nominations count.
    pub fn new(config: &Config, objects: impl IntoIterator<Item = ApiObject>, seed: u64) -> Self {
        let config = Arc::new(Config { extenders: Vec::new(), ..config.clone() });
        let mut simulation = Self { planner: Planner::new(config.clone(), seed), config };
        objects.into_iter().for_each(|object| simulation.set(&object));
        simulation
    }

    /// Returns the cache, including the pods that are only assumed on their nodes.
    #[must_use]
    pub fn cluster(&self) -> &Cluster {
        self.planner.cluster()
    }

    /// Adds or updates an object.
    pub fn set(&mut self, object: &ApiObject) {
        match object {
            ApiObject::Pod(pod) => self.planner.set(&with_uid(pod).into(), NOW),
            _ => self.planner.set(object, NOW),
        }
    }

    /// Removes an object. The pods of a removed node stop counting.
    pub fn remove(&mut self, object: &ApiObject) {
        match object {
            ApiObject::Pod(pod) => self.planner.remove(&with_uid(pod).into(), NOW),
            _ => self.planner.remove(object, NOW),
        }
    }

    /// Returns the index of the pod's profile, or why the scheduler would not look at the pod.
    fn admit(&self, pod: &PodInfo) -> Result<usize, Rejection> {
        let Some(index) = self.config.profile_of(pod) else {
            let reason = format!("no profile has the scheduler name {:?}", pod.scheduler_name());
            return Err(Rejection::unresolvable("Profile", reason));
        };
        if self.config.profiles[index].honors_gates && pod.is_gated() {
            let gates = pod.spec().into_iter().flat_map(|spec| spec.scheduling_gates.iter().flatten());
            let names: Vec<&str> = gates.map(|gate| gate.name.as_str()).collect();
            let reason = format!("waiting for scheduling gates: [{}]", names.join(" "));
            return Err(Rejection::unresolvable(SCHEDULING_GATES, reason));
        }
        Ok(index)
    }

    /// Places a pod that is not on a node, preempting others if it must.
    pub fn schedule(&mut self, pod: &Arc<Pod>) -> Placement {
        let pod = Arc::new(PodInfo::new(with_uid(pod)));
        let profile = match self.admit(&pod) {
            Ok(profile) => profile,
            Err(rejection) => return Placement::Unschedulable { message: rejection.messages().join(", ") },
        };
        let mut step = self.planner.schedule(profile, &pod, NOW);
        let mut victims = Vec::new();
        if let Step::Fail(Failure { nomination: Nomination::Preempt(preemption), .. }) = &step {
            victims.extend(preemption.victims.iter().map(|victim| victim.pod().clone()));
            victims.iter().for_each(|victim| self.planner.remove(&victim.clone().into(), NOW));
            step = self.planner.schedule(profile, &pod, NOW);
        }
        match step {
            Step::Bind(binding) => Placement::Bound { node: binding.node, victims },
            Step::Fail(failure) => Placement::Unschedulable { message: failure.message },
            Step::Extend(_) => Placement::Unschedulable { message: "an extender decides".to_owned() },
        }
    }

    /// Runs every plugin for a pod that is not on a node, on all nodes and without cached results. Changes nothing.
    #[must_use]
    pub fn explain(&self, pod: &Arc<Pod>) -> Explanation {
        let cluster = self.cluster();
        let pod = Arc::new(PodInfo::new(with_uid(pod)));
        let profile = match self.admit(&pod) {
            Ok(index) => &self.config.profiles[index],
            Err(rejection) => {
                let message = Some(rejection.messages().join(", "));
                return Explanation { pod_rejection: Some(rejection), message, ..Explanation::default() };
            }
        };
        let cycle = match start_cycle(cluster, profile, &pod) {
            Ok(cycle) => cycle,
            Err(failure) => {
                let pod_rejection = Cycle::new(cluster, profile, &pod).err();
                return Explanation { pod_rejection, message: Some(failure.message), ..Explanation::default() };
            }
        };
        let mut explanation = Explanation { nodes: reports(&cycle), ..Explanation::default() };
        if explanation.nodes.iter().all(|node| !node.rejections.is_empty()) {
            let (_, diagnosis) = cycle.find_feasible(None, &mut 0);
            let failure = no_feasible_node(&cycle, None, &diagnosis, &mut Rng::new(0));
            explanation.message = Some(failure.message);
            if let Nomination::Preempt(preemption) = failure.nomination {
                explanation.preemption = Some(preemption);
            }
        }
        explanation
    }
}

fn reports(cycle: &Cycle<'_>) -> Vec<NodeReport> {
    let report = |id: NodeId| {
        let name = cycle.cluster[id].name().to_owned();
        (id, NodeReport { name, rejections: cycle.check_all(id), scores: Vec::new() })
    };
    let mut reports: Vec<(NodeId, NodeReport)> = cycle.cluster.node_ids().map(report).collect();
    let mut feasible: Vec<_> = reports.iter_mut().filter(|(_, report)| report.rejections.is_empty()).collect();
    let ids: Vec<NodeId> = feasible.iter().map(|(id, _)| *id).collect();
    scoring::for_each_plugin(cycle, None, &ids, |plugin, weight, scores| {
        for ((_, report), score) in feasible.iter_mut().zip(scores) {
            report.scores.push((plugin, weight * score));
        }
    });
    reports.into_iter().map(|(_, report)| report).collect()
}
