//! DaemonSets. Source: `pkg/controller/daemon`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use coracle_api_types::Object;
use coracle_plan_core::owner::{self, Claim, claim, controller_ref};
use coracle_plan_core::select::{self, compile};
use coracle_plan_core::time::{from_seconds, left};
use coracle_plan_core::{Action, EventKind, ObjectRef, Plan, Report, node, pod};
use jiff::Timestamp;
use k8s_openapi::api::apps::v1::{ControllerRevision, DaemonSet, DaemonSetSpec, DaemonSetStatus};
use k8s_openapi::api::core::v1::{
    Affinity, Node, NodeSelector, NodeSelectorRequirement, NodeSelectorTerm, Pod, PodSpec, PodTemplateSpec, Toleration,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;

use crate::burst;
use crate::history::{self, Namesake, REVISION_HASH};
use crate::template::{self, scaled};

/// A legacy label that old clients rely on.
const TEMPLATE_GENERATION: &str = "pod-template-generation";
const TEMPLATE_GENERATION_ANNOTATION: &str = "deprecated.daemonset.template.generation";
const BURST_PODS: usize = 250;

/// The state relevant to one DaemonSet.
pub struct View<'a> {
    /// The DaemonSet to plan for.
    pub set: &'a DaemonSet,
    /// All nodes, eligible or not.
    pub nodes: &'a [Arc<Node>],
    /// Pods of the namespace.
    pub pods: &'a [Arc<Pod>],
    /// Revisions of the namespace.
    pub revisions: &'a [Arc<ControllerRevision>],

    /// Returns the remaining backoff before a failed pod is replaced, given its node and UID.
    pub failed_wait: &'a dyn Fn(&str, &str) -> Option<Duration>,
}

struct Reconciler<'a> {
    set: &'a DaemonSet,
    spec: &'a DaemonSetSpec,
    /// That of the template, with the tolerations of every daemon pod.
    pod_spec: PodSpec,
    owner: OwnerReference,
    now: Timestamp,
    nodes: &'a [Arc<Node>],
    /// The DaemonSet's pods by target node.
    by_node: BTreeMap<String, Vec<&'a Arc<Pod>>>,
    failed_wait: &'a dyn Fn(&str, &str) -> Option<Duration>,
}

/// Keeps one pod on each eligible node and none elsewhere, rolls out the template and updates the status.
#[must_use]
pub fn plan(view: &View<'_>, now: Timestamp) -> Plan {
    let mut plan = Plan::nothing();
    let spec = &view.set.spec;
    let selector = compile(&spec.selector);
    if selector.is_everything() {
        let message = "This daemon set is selecting all pods. A non-empty selector is required.";
        plan.push(Action::event(view.set, EventKind::Warning, "SelectingAll", message));
        return plan;
    }
    if view.set.is_deleting() {
        return plan;
    }
    let owner = controller_ref(view.set);
    let mut by_node: BTreeMap<String, Vec<&Arc<Pod>>> = BTreeMap::new();
    let mut leaving = Vec::new();
    for pod in view.pods {
        let matches = select::matches(&selector, pod.metadata.labels.as_ref());
        match claim(&**pod, &view.set.metadata, matches) {
            // Ignore finished pods that are only waiting to be removed.
            Claim::Owned if pod.is_deleting() && pod::is_finished(pod) => leaving.push(pod),
            Claim::Owned if intended_node(pod).is_empty() => {}
            Claim::Owned => by_node.entry(intended_node(pod)).or_default().push(pod),
            Claim::Adopt => plan.push_independent(owner::adopt(&**pod, &owner)),
            Claim::Release => plan.push_independent(owner::release(&**pod, &owner.uid)),
            Claim::Ignore => {}
        }
    }
    let mut pod_spec = spec.template.spec.clone().unwrap_or_default();
    add_tolerations(&mut pod_spec);
    let reconciler = Reconciler {
        set: view.set,
        spec,
        pod_spec,
        owner,
        now,
        nodes: view.nodes,
        by_node,
        failed_wait: view.failed_wait,
    };
    let mut revisions: Vec<&ControllerRevision> = Vec::new();
    for revision in view.revisions {
        let matches = select::matches(&selector, revision.metadata.labels.as_ref());
        match claim(&**revision, &view.set.metadata, matches) {
            Claim::Owned => revisions.push(revision),
            Claim::Adopt => plan.push_independent(owner::adopt(&**revision, &reconciler.owner)),
            Claim::Release => plan.push_independent(owner::release(&**revision, &reconciler.owner.uid)),
            Claim::Ignore => {}
        }
    }
    if !plan.is_empty() {
        return plan;
    }
    revisions.sort_by_key(|revision| (revision.revision, revision.name().to_owned()));
    let Some(hash) = reconciler.sync_revision(&revisions, view.revisions, &mut plan) else { return plan };
    reconciler.manage(&hash, &mut plan);
    if plan.is_empty() && !is_on_delete(spec) {
        reconciler.roll(&hash, &mut plan);
    }
    reconciler.clean_up(&revisions, &hash, &leaving, &mut plan);
    reconciler.sync_status(&hash, &mut plan);
    plan
}

fn is_on_delete(spec: &DaemonSetSpec) -> bool {
    spec.update_strategy.as_ref().and_then(|strategy| strategy.type_.as_deref()) == Some("OnDelete")
}

/// Returns the pod's node, or else the node named in its affinity.
fn intended_node(pod: &Pod) -> String {
    let name = pod::node_name(pod);
    if !name.is_empty() {
        return name.to_owned();
    }
    let required = pod
        .spec
        .as_ref()
        .and_then(|spec| spec.affinity.as_ref()?.node_affinity.as_ref())
        .and_then(|affinity| affinity.required_during_scheduling_ignored_during_execution.as_ref());
    let fields = required
        .into_iter()
        .flat_map(|selector| &selector.node_selector_terms)
        .flat_map(|term| term.match_fields.iter());
    let named = fields.flatten().find(|field| field.key == "metadata.name");
    named.and_then(|field| field.values.as_ref()?.first().cloned()).unwrap_or_default()
}

/// The sort key for pods: scheduled ones first, then the oldest.
fn age(pod: &Pod) -> (bool, Option<Timestamp>, String) {
    let created = pod.metadata.creation_timestamp.as_ref().map(|time| time.0);
    (pod::node_name(pod).is_empty(), created, pod.name().to_owned())
}

/// Returns the template with the daemon tolerations and the revision labels added.
fn daemon_template(set: &DaemonSet, spec: &DaemonSetSpec, hash: &str) -> PodTemplateSpec {
    let mut template = template::with_label(&spec.template, REVISION_HASH, hash);
    if let Some(generation) = set.annotation(TEMPLATE_GENERATION_ANNOTATION) {
        template = template::with_label(&template, TEMPLATE_GENERATION, generation);
    }
    add_tolerations(template.spec.get_or_insert_default());
    template
}

fn add_tolerations(spec: &mut PodSpec) {
    let mut desired = vec![
        ("node.kubernetes.io/not-ready", "NoExecute"),
        ("node.kubernetes.io/unreachable", "NoExecute"),
        ("node.kubernetes.io/disk-pressure", "NoSchedule"),
        ("node.kubernetes.io/memory-pressure", "NoSchedule"),
        ("node.kubernetes.io/pid-pressure", "NoSchedule"),
        ("node.kubernetes.io/unschedulable", "NoSchedule"),
    ];
    if spec.host_network == Some(true) {
        desired.push(("node.kubernetes.io/network-unavailable", "NoSchedule"));
    }
    let tolerations = spec.tolerations.get_or_insert_default();
    for (key, effect) in desired {
        let toleration = Toleration {
            key: Some(key.to_owned()),
            operator: Some("Exists".to_owned()),
            effect: Some(effect.to_owned()),
            ..Toleration::default()
        };
        // The template's own toleration of this taint loses its `tolerationSeconds`. Source: `AddOrUpdateTolerationInPodSpec`.
        let is_same = |own: &&mut Toleration| Toleration { toleration_seconds: None, ..(**own).clone() } == toleration;
        match tolerations.iter_mut().find(is_same) {
            Some(own) => *own = toleration,
            None => tolerations.push(toleration),
        }
    }
}

/// Pins the pod to a node by replacing its required node affinity.
fn pin_to_node(spec: &mut PodSpec, node: &str) {
    let field = NodeSelectorRequirement {
        key: "metadata.name".to_owned(),
        operator: "In".to_owned(),
        values: Some(vec![node.to_owned()]),
    };
    let affinity = spec.affinity.get_or_insert_with(Affinity::default).node_affinity.get_or_insert_default();
    let term = NodeSelectorTerm { match_fields: Some(vec![field]), ..NodeSelectorTerm::default() };
    affinity.required_during_scheduling_ignored_during_execution =
        Some(NodeSelector { node_selector_terms: vec![term] });
}

impl<'a> Reconciler<'a> {
    /// Returns the hash of the current revision, or `None` if the plan must be executed first.
    fn sync_revision(
        &self,
        revisions: &[&ControllerRevision],
        all: &[Arc<ControllerRevision>],
        plan: &mut Plan,
    ) -> Option<String> {
        let data = history::data(&self.spec.template);
        let highest = revisions.last().and_then(|revision| revision.revision).unwrap_or_default();
        let collisions = self.set.status.as_ref().and_then(|status| status.collision_count);
        let current = revisions.iter().rfind(|revision| history::restores(revision, &data));
        if let Some(current) = current {
            if current.revision.unwrap_or_default() < highest {
                let mut renumbered = ControllerRevision::clone(current);
                renumbered.revision = Some(highest + 1);
                plan.push(Action::update(&renumbered));
                return None;
            }
            return current.label(REVISION_HASH).map(str::to_owned);
        }

        let hash = template::hash(&self.spec.template, collisions);
        let labels = template::labels(&self.spec.template);
        let revision = history::revision(self.set, labels, data.clone(), highest + 1, (REVISION_HASH, &hash));
        match history::namesake(&revision, &data, all) {
            Namesake::Equal(_) => return Some(hash),
            Namesake::Different => {
                let mut set = self.set.clone();
                *set.status.get_or_insert_default().collision_count.get_or_insert_default() += 1;
                plan.push(Action::update_status(&set));
            }
            Namesake::None => {
                plan.because(format!("create revision {}", revision.name()), "the template is not in the history");
                plan.push(Action::create(&revision));
            }
        }
        None
    }

    /// Returns whether a pod should be scheduled on the node, and whether an existing one may keep running.
    fn should_run(&self, node: &Node) -> (bool, bool) {
        let spec = &self.pod_spec;
        let named = spec.node_name.as_deref().unwrap_or_default();
        if (!named.is_empty() && named != node.name()) || !node::affinity_allows(spec, node) {
            return (false, false);
        }
        let tolerations = spec.tolerations.as_deref().unwrap_or_default();
        let is_untolerated = |effect: &str| {
            node::taints(node).iter().any(|taint| taint.effect == effect && !node::tolerates(tolerations, taint))
        };
        if is_untolerated("NoExecute") { (false, false) } else { (!is_untolerated("NoSchedule"), true) }
    }

    fn count_of(&self, value: Option<&IntOrString>, total: i32) -> usize {
        value.and_then(|value| scaled(value, total, true)).and_then(|count| count.try_into().ok()).unwrap_or_default()
    }

    /// Returns `maxSurge` and `maxUnavailable` as counts.
    fn bounds(&self, desired: usize) -> (usize, usize) {
        let rolling = self.spec.update_strategy.as_ref().and_then(|strategy| strategy.rolling_update.as_ref());
        let total = i32::try_from(desired).unwrap_or(i32::MAX);
        let surge = self.count_of(rolling.and_then(|rolling| rolling.max_surge.as_ref()), total);
        let one = IntOrString::Int(1);
        let unavailable = rolling.and_then(|rolling| rolling.max_unavailable.as_ref());
        let default = if surge == 0 { Some(&one) } else { None };
        let unavailable = self.count_of(unavailable.or(default), total);
        // Without an eligible node a percentage is zero too, and a deleted pod could not be replaced.
        (surge, if surge == 0 && desired > 0 { unavailable.max(1) } else { unavailable })
    }

    fn min_ready(&self) -> i32 {
        self.spec.min_ready_seconds.unwrap_or_default()
    }

    fn is_available(&self, pod: &Pod) -> bool {
        pod::is_available(pod, self.min_ready(), self.now)
    }

    fn pods_on(&self, node: &str) -> &[&'a Arc<Pod>] {
        self.by_node.get(node).map(Vec::as_slice).unwrap_or_default()
    }

    /// Creates missing pods and deletes surplus ones.
    fn manage(&self, hash: &str, plan: &mut Plan) {
        let surges = self.bounds(1).0 > 0;
        let mut create = Vec::new();
        let mut delete = Vec::new();
        for node in self.nodes {
            let (run, keep_running) = self.should_run(node);
            let pods = self.pods_on(node.name());
            if run && pods.is_empty() {
                create.push(node.name().to_owned());
            } else if keep_running {
                let has_pod = self.prune(node, pods, (surges, hash), &mut delete, plan);
                if surges && run && !has_pod {
                    create.push(node.name().to_owned());
                }
            } else {
                delete.extend(pods.iter().copied().filter(|pod| !pod.is_deleting()));
            }
        }
        for (name, pods) in &self.by_node {
            // A pending pod for a deleted node can never be scheduled.
            if !self.nodes.iter().any(|node| node.name() == name) {
                delete.extend(pods.iter().copied().filter(|pod| pod::node_name(pod).is_empty() && !pod.is_deleting()));
            }
        }
        self.change(delete, create, hash, plan);
    }

    /// Deletes the node's finished and duplicate pods. Returns whether a running pod, or a failed one in backoff,
    /// remains.
    fn prune(
        &self,
        node: &Node,
        pods: &[&'a Arc<Pod>],
        (surges, hash): (bool, &str),
        delete: &mut Vec<&'a Arc<Pod>>,
        plan: &mut Plan,
    ) -> bool {
        let mut running = Vec::new();
        let mut in_backoff = false;
        for pod in pods.iter().copied().filter(|pod| !pod.is_deleting()) {
            let about = format!("{}/{} on node {}", self.set.namespace(), pod.name(), node.name());
            match pod::phase(pod) {
                "Failed" => {
                    if let Some(wait) = (self.failed_wait)(node.name(), pod.uid()) {
                        plan.requeue(wait);
                        in_backoff = true;
                        continue;
                    }
                    let message = format!("Found failed daemon pod {about}, will try to kill it");
                    plan.push(Action::event(self.set, EventKind::Warning, "FailedDaemonPod", message));
                    delete.push(pod);
                }
                "Succeeded" => {
                    let message = format!("Found succeeded daemon pod {about}, will try to delete it");
                    plan.push(Action::event(self.set, EventKind::Normal, "SucceededDaemonPod", message));
                    delete.push(pod);
                }
                _ => running.push(pod),
            }
        }
        running.sort_by_key(|pod| age(pod));
        let has_pod = in_backoff || !running.is_empty();
        if !surges {
            // Keep the oldest.
            delete.extend(running.into_iter().skip(1));
            return has_pod;
        }
        let (new, old): (Vec<_>, Vec<_>) = running.into_iter().partition(|pod| pod.label(REVISION_HASH) == Some(hash));
        // Keep the old pod while it is ready and the new one is unavailable.
        let is_needed =
            old.first().is_some_and(|old| pod::is_ready(old)) && new.first().is_none_or(|new| !self.is_available(new));
        let kept = usize::from(new.is_empty() || is_needed);
        delete.extend(new.into_iter().skip(1));
        delete.extend(old.into_iter().skip(kept));
        has_pod
    }

    fn change(&self, delete: Vec<&Arc<Pod>>, create: Vec<String>, hash: &str, plan: &mut Plan) {
        let about = ObjectRef::of(self.set);
        let template = daemon_template(self.set, self.spec, hash);
        let create_on = |node: String| {
            let mut pod = template::pod(&template, self.set.namespace(), &self.owner);
            pin_to_node(pod.spec.get_or_insert_default(), &node);
            Action::create(&pod).reported(Report::pod_create(about.clone()))
        };
        burst::extend(plan, create.into_iter().take(BURST_PODS).map(create_on));
        for pod in delete.into_iter().take(BURST_PODS) {
            plan.push_independent(Action::delete(&**pod).reported(Report::pod_delete(about.clone())));
        }
    }

    fn desired(&self) -> usize {
        self.nodes.iter().filter(|node| self.should_run(node).0).count()
    }

    /// Replaces pods of older revisions, within `maxSurge` or `maxUnavailable`.
    fn roll(&self, hash: &str, plan: &mut Plan) {
        let (surge, unavailable) = self.bounds(self.desired());
        if surge == 0 { self.roll_in_place(hash, unavailable, plan) } else { self.roll_with_surge(hash, surge, plan) }
    }

    /// Returns a node's current and outdated pod, ignoring terminating ones.
    fn pair(&self, pods: &[&'a Arc<Pod>], hash: &str) -> (Option<&'a Arc<Pod>>, Option<&'a Arc<Pod>>) {
        let mut live = pods.iter().copied().filter(|pod| !pod.is_deleting());
        let new = live.clone().find(|pod| pod.label(REVISION_HASH) == Some(hash));
        (new, live.find(|pod| pod.label(REVISION_HASH) != Some(hash)))
    }

    fn roll_in_place(&self, hash: &str, max: usize, plan: &mut Plan) {
        let mut unavailable_count = 0;
        let mut broken = Vec::new();
        let mut candidates = Vec::new();
        for pods in self.by_node.values() {
            match self.pair(pods, hash) {
                (None, None) | (Some(_), Some(_)) => unavailable_count += 1,
                (Some(new), None) => unavailable_count += usize::from(!self.is_available(new)),
                (None, Some(old)) if !self.is_available(old) => {
                    broken.push(old);
                    unavailable_count += 1;
                }
                (None, Some(old)) => candidates.push(old),
            }
        }
        broken.extend(candidates.into_iter().take(max.saturating_sub(unavailable_count)));
        self.change(broken, Vec::new(), hash, plan);
    }

    fn roll_with_surge(&self, hash: &str, max: usize, plan: &mut Plan) {
        let mut surging = 0;
        let mut delete = Vec::new();
        let mut create = Vec::new();
        let mut candidates = Vec::new();
        let mut available = 0;
        let mut unwanted = Vec::new();
        for (node, pods) in &self.by_node {
            let (new, old) = self.pair(pods, hash);
            available += usize::from(old.or(new).is_some_and(|pod| self.is_available(pod)));
            match (new, old) {
                (Some(new), Some(old)) if self.is_available(new) => delete.push(old),
                (Some(_), Some(_)) => surging += 1,
                (None, Some(old)) => {
                    let runs = self
                        .nodes
                        .iter()
                        .find(|candidate| candidate.name() == node)
                        .is_some_and(|candidate| self.should_run(candidate).0);
                    match (self.is_available(old), runs) {
                        (false, false) => delete.push(old),
                        (false, true) => create.push(node.clone()),
                        (true, true) => candidates.push(node.clone()),
                        (true, false) => unwanted.push(old),
                    }
                }
                _ => {}
            }
        }
        // Delete pods on nodes that accept no new ones, once enough others are available.
        delete.extend(unwanted.into_iter().take(available.saturating_sub(self.desired())));
        create.extend(candidates.into_iter().take(max.saturating_sub(surging)));
        self.change(delete, create, hash, plan);
    }

    /// Deletes unused revisions while there are more old ones than the history limit, which counts those in use too.
    fn clean_up(&self, revisions: &[&ControllerRevision], hash: &str, leaving: &[&'a Arc<Pod>], plan: &mut Plan) {
        let limit = self.spec.revision_history_limit.and_then(|limit| limit.try_into().ok()).unwrap_or(10_usize);
        let live: Vec<&str> =
            self.by_node.values().flatten().chain(leaving).filter_map(|pod| pod.label(REVISION_HASH)).collect();
        let unused = revisions.iter().filter(|revision| {
            let revision_hash = revision.label(REVISION_HASH).unwrap_or_default();
            revision_hash != hash && !live.contains(&revision_hash)
        });
        let old = revisions.iter().filter(|revision| revision.label(REVISION_HASH) != Some(hash));
        let excess = unused.take(old.count().saturating_sub(limit)).filter(|revision| !revision.is_deleting());
        plan.join(Plan::independent(excess.map(|revision| Action::delete(*revision))));
    }

    fn sync_status(&self, hash: &str, plan: &mut Plan) {
        let mut status = DaemonSetStatus {
            observed_generation: self.set.metadata.generation,
            collision_count: self.set.status.as_ref().and_then(|status| status.collision_count),
            conditions: self.set.status.as_ref().and_then(|status| status.conditions.clone()),
            ..DaemonSetStatus::default()
        };
        let mut updated = 0;
        let mut available = 0;
        for node in self.nodes {
            let pods = self.pods_on(node.name());
            if !self.should_run(node).0 {
                status.number_misscheduled += i32::from(!pods.is_empty());
                continue;
            }
            status.desired_number_scheduled += 1;
            let Some(oldest) = pods.iter().min_by_key(|pod| age(pod)) else { continue };
            status.current_number_scheduled += 1;
            if pod::is_ready(oldest) {
                status.number_ready += 1;
                available += i32::from(self.is_available(oldest));
                self.requeue_for(oldest, plan);
            }
            updated += i32::from(oldest.label(REVISION_HASH) == Some(hash));
        }
        let nonzero = |count: i32| Some(count).filter(|&count| count != 0);
        status.updated_number_scheduled = nonzero(updated);
        status.number_available = nonzero(available);
        status.number_unavailable = nonzero(status.desired_number_scheduled - available);
        if self.set.status.as_ref() != Some(&status) {
            let mut set = self.set.clone();
            set.status = Some(status);
            plan.push_independent(Action::update_status(&set));
        }
    }

    fn requeue_for(&self, pod: &Pod, plan: &mut Plan) {
        let span = from_seconds(self.min_ready().into());
        if let Some(left) = pod::ready_since(pod).and_then(|since| left(since, span, self.now)) {
            plan.requeue(left + Duration::from_millis(1));
        }
    }
}
