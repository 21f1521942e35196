//! StatefulSets. Source: `pkg/controller/statefulset`.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use coracle_api_types::Object;
use coracle_json::json;
use coracle_plan_core::owner::{self, Claim, claim, controller_ref};
use coracle_plan_core::select::{self, compile};
use coracle_plan_core::time::{from_seconds, left};
use coracle_plan_core::{Action, EventKind, ObjectRef, Plan, Report, pod};
use jiff::Timestamp;
use k8s_openapi::api::apps::v1::{ControllerRevision, StatefulSet, StatefulSetSpec, StatefulSetStatus};
use k8s_openapi::api::core::v1::{
    PersistentVolumeClaim, PersistentVolumeClaimVolumeSource, Pod, PodTemplateSpec, Volume,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};

use crate::burst::Burst;
use crate::history::{self, HISTORY_HASH, Namesake, REVISION_HASH};
use crate::retention::{self, Policy};
use crate::template::{self, scaled};

const POD_NAME: &str = "statefulset.kubernetes.io/pod-name";
const POD_INDEX: &str = "apps.kubernetes.io/pod-index";
/// Recheck interval for a pod that waits for an old PVC to be deleted, in case the event is missed.
const CLAIM_WAIT: Duration = Duration::from_secs(30);
/// Maximum pods created per reconcile.
const BURST_PODS: usize = 500;

/// The state relevant to one StatefulSet.
pub struct View<'a> {
    /// The StatefulSet to plan for.
    pub set: &'a StatefulSet,
    /// Pods of the namespace.
    pub pods: &'a [Arc<Pod>],
    /// Revisions of the namespace.
    pub revisions: &'a [Arc<ControllerRevision>],
    /// Claims of the namespace.
    pub claims: &'a [Arc<PersistentVolumeClaim>],

    /// Returns how long to wait before replacing the failed pod with this name and UID.
    pub failed_wait: &'a dyn Fn(&str, &str) -> Option<Duration>,
}

/// Returns the pod's ordinal, or `None` if its name does not match the StatefulSet.
fn ordinal(set: &StatefulSet, pod: &Pod) -> Option<i32> {
    pod.name().strip_prefix(set.name())?.strip_prefix('-')?.parse().ok().filter(|&ordinal| ordinal >= 0)
}

/// Creates, replaces and deletes pods and their PVCs by ordinal, as the set's policies allow, and updates the status.
#[must_use]
pub fn plan(view: &View<'_>, now: Timestamp) -> Plan {
    let mut plan = Plan::nothing();
    let spec = &view.set.spec;
    let owner = controller_ref(view.set);
    let selector = compile(&spec.selector);
    let mut pods = Vec::new();
    for pod in view.pods {
        let matches = select::matches(&selector, pod.metadata.labels.as_ref()) && ordinal(view.set, pod).is_some();
        match claim(&**pod, &view.set.metadata, matches) {
            Claim::Owned => pods.push(pod),
            Claim::Adopt => plan.push_independent(owner::adopt(&**pod, &owner)),
            Claim::Release => plan.push_independent(owner::release(&**pod, &owner.uid)),
            Claim::Ignore => {}
        }
    }
    let mut revisions: Vec<&ControllerRevision> = Vec::new();
    for revision in view.revisions {
        let matches = select::matches(&selector, revision.metadata.labels.as_ref());
        match claim(&**revision, &view.set.metadata, matches) {
            Claim::Owned => revisions.push(revision),
            Claim::Adopt => plan.push_independent(owner::adopt(&**revision, &owner)),
            _ => {}
        }
    }
    if !plan.is_empty() {
        return plan;
    }
    revisions.sort_by_key(|revision| (revision.revision, revision.name().to_owned()));
    let Some(update) = sync_revision(view, spec, &revisions, &mut plan) else { return plan };
    let named = view.set.status.as_ref().and_then(|status| status.current_revision.as_deref());
    let current = revisions.iter().find(|revision| Some(revision.name()) == named).copied().unwrap_or(&update);
    let reconciler = Reconciler::new(view, spec, owner, (current, &update), pods, now);
    reconciler.sync_status(&mut plan);
    reconciler.requeue_for_availability(&mut plan);
    if !view.set.is_deleting() {
        plan.join(reconciler.run());
    }
    reconciler.clean_up(&revisions, &mut plan);
    plan
}

/// Returns the revision of the current template, or `None` if the plan must be executed first.
fn sync_revision<'a>(
    view: &View<'a>,
    spec: &StatefulSetSpec,
    revisions: &[&'a ControllerRevision],
    plan: &mut Plan,
) -> Option<Cow<'a, ControllerRevision>> {
    let data = history::data(&spec.template);
    let highest = revisions.last().and_then(|revision| revision.revision).unwrap_or_default();
    let equal = revisions.iter().rfind(|revision| history::restores(revision, &data)).copied();
    if let Some(equal) = equal {
        if equal.revision.unwrap_or_default() == highest {
            return Some(Cow::Borrowed(equal));
        }
        let mut renumbered = equal.clone();
        renumbered.revision = Some(highest + 1);
        plan.push(Action::update(&renumbered));
        return None;
    }

    let collisions = view.set.status.as_ref().and_then(|status| status.collision_count).unwrap_or_default();
    let hash = history::hash(&data, Some(collisions));
    let labels = template::labels(&spec.template);
    let revision = history::revision(view.set, labels, data.clone(), highest + 1, (HISTORY_HASH, &hash));
    match history::namesake(&revision, &data, view.revisions) {
        Namesake::Equal(equal) => return Some(Cow::Borrowed(equal)),
        // Only the status needs the name. A new revision would be garbage, or be orphaned beside the old one.
        _ if view.set.is_deleting() => return Some(Cow::Owned(revision)),
        Namesake::Different => {
            let mut set = view.set.clone();
            set.status.get_or_insert_default().collision_count = Some(collisions + 1);
            plan.push(Action::update_status(&set));
        }
        Namesake::None => {
            plan.because(format!("create revision {}", revision.name()), "the template is not in the history");
            plan.push(Action::create(&revision));
        }
    }
    None
}

struct Reconciler<'a> {
    set: &'a StatefulSet,
    spec: &'a StatefulSetSpec,
    owner: OwnerReference,
    current: &'a ControllerRevision,
    update: &'a ControllerRevision,
    now: Timestamp,
    /// By name.
    claims: BTreeMap<&'a str, &'a Arc<PersistentVolumeClaim>>,
    failed_wait: &'a dyn Fn(&str, &str) -> Option<Duration>,
    pods: Vec<&'a Arc<Pod>>,
    /// One slot per desired ordinal, up to the burst limit of missing pods.
    replicas: Vec<(i32, Option<&'a Arc<Pod>>)>,
    /// Pods outside the desired ordinals, highest first.
    condemned: Vec<&'a Arc<Pod>>,
}

fn is_running_and_ready(pod: &Pod) -> bool {
    pod::phase(pod) == "Running" && pod::is_ready(pod)
}

impl<'a> Reconciler<'a> {
    fn new(
        view: &View<'a>,
        spec: &'a StatefulSetSpec,
        owner: OwnerReference,
        (current, update): (&'a ControllerRevision, &'a ControllerRevision),
        pods: Vec<&'a Arc<Pod>>,
        now: Timestamp,
    ) -> Self {
        let start = spec.ordinals.as_ref().and_then(|ordinals| ordinals.start).unwrap_or_default();
        let desired = start..start.saturating_add(spec.replicas.unwrap_or(1));
        let numbered: BTreeMap<i32, &'a Arc<Pod>> =
            pods.iter().rev().filter_map(|pod| Some((ordinal(view.set, pod)?, *pod))).collect();
        let mut missing = 0;
        let replicas = desired.clone().map(|number| (number, numbered.get(&number).copied())).take_while(|(_, pod)| {
            missing += usize::from(pod.is_none());
            missing <= BURST_PODS
        });
        let replicas = replicas.collect();
        let beyond = |pod: &&&'a Arc<Pod>| ordinal(view.set, pod).is_some_and(|number| !desired.contains(&number));
        let mut condemned: Vec<&Arc<Pod>> = pods.iter().filter(beyond).copied().collect();
        condemned.sort_by_key(|pod| std::cmp::Reverse(ordinal(view.set, pod)));
        Self {
            set: view.set,
            spec,
            owner,
            current,
            update,
            now,
            claims: view.claims.iter().map(|claim| (claim.name(), claim)).collect(),
            failed_wait: view.failed_wait,
            pods,
            replicas,
            condemned,
        }
    }

    fn is_ordered(&self) -> bool {
        self.spec.pod_management_policy.as_deref() != Some("Parallel")
    }

    fn is_available(&self, pod: &Pod) -> bool {
        is_running_and_ready(pod) && pod::is_available(pod, self.spec.min_ready_seconds.unwrap_or_default(), self.now)
    }

    fn is_unavailable(&self, pod: Option<&Arc<Pod>>) -> bool {
        pod.is_none_or(|pod| !self.is_available(pod) || pod.is_deleting())
    }

    fn run(&self) -> Plan {
        let mut plan = Plan::nothing();
        let mut burst = Burst::default();
        for (number, pod) in &self.replicas {
            let mut replica = Plan::nothing();
            let may_go_on = self.sync_replica(*number, *pod, &mut replica);
            plan.join(replica);
            if !may_go_on || burst.is_full(&plan) {
                return plan;
            }
        }
        let is_truncated =
            i32::try_from(self.replicas.len()).is_ok_and(|count| count < self.spec.replicas.unwrap_or(1));
        if is_truncated || !self.delete_condemned(&mut plan) {
            return plan;
        }

        if self.spec.update_strategy.as_ref().and_then(|strategy| strategy.type_.as_deref()) != Some("OnDelete") {
            // While pods are refused, a deleted one could not be replaced.
            plan.then(self.roll());
        }
        plan
    }

    /// Syncs one ordinal. Returns whether the next one may be processed.
    fn sync_replica(&self, number: i32, pod: Option<&Arc<Pod>>, plan: &mut Plan) -> bool {
        let Some(pod) = pod else {
            self.create(number, plan);
            return !self.is_ordered();
        };
        if pod::is_finished(pod) {
            if !pod.is_deleting() {
                self.replace_finished(pod, plan);
            }
            return !self.is_ordered();
        }
        if pod::phase(pod) == "Pending" {
            self.create_claims(pod.name(), plan);
        }

        let mut repairs = Plan::nothing();
        self.fix_identity(number, pod, &mut repairs);
        if !pod.is_deleting() || !self.is_ordered() {
            self.retain_claims(pod, true, &mut repairs);
        }
        if !repairs.is_empty() {
            let message = format!("Update Pod {} in StatefulSet {} successful", pod.name(), self.set.name());
            repairs.push(Action::event(self.set, EventKind::Normal, "SuccessfulUpdate", message));
        }
        plan.join(repairs);

        if !self.is_ordered() {
            return true;
        }
        !pod.is_deleting() && self.is_available(pod)
    }

    /// Without the delay, a pod that its kubelet rejects would be deleted and created as fast as the API allows.
    fn replace_finished(&self, pod: &Pod, plan: &mut Plan) {
        if let Some(wait) = (self.failed_wait)(pod.name(), pod.uid()) {
            return plan.requeue(wait);
        }
        plan.because(format!("delete pod {}", pod.name()), "it is finished and will be recreated");
        plan.push(self.delete(pod));
    }

    fn fix_identity(&self, number: i32, pod: &Pod, plan: &mut Plan) {
        if pod.is_deleting() || pod.label(POD_NAME) == Some(pod.name()) {
            return;
        }
        let labels = json!({POD_NAME: pod.name(), POD_INDEX: number.to_string()});
        plan.push_independent(Action::merge(pod, "", json!({"metadata": {"labels": labels}})));
    }

    /// Returns the template and revision name for an ordinal.
    fn version_of(&self, number: i32) -> (PodTemplateSpec, &str) {
        let rolling = self.spec.update_strategy.as_ref().and_then(|strategy| strategy.rolling_update.as_ref());
        let on_delete =
            self.spec.update_strategy.as_ref().and_then(|strategy| strategy.type_.as_deref()) == Some("OnDelete");
        let partition = rolling.and_then(|rolling| rolling.partition).unwrap_or_default();
        let start = self.spec.ordinals.as_ref().and_then(|ordinals| ordinals.start).unwrap_or_default();
        let current_replicas = self.set.status.as_ref().and_then(|status| status.current_replicas).unwrap_or_default();
        let keeps = !on_delete
            && if rolling.and_then(|rolling| rolling.partition).is_some() {
                number < start.saturating_add(partition)
            } else {
                number < start.saturating_add(current_replicas)
            };
        if keeps && let Some(template) = history::template(self.current) {
            return (template, self.current.name());
        }
        (self.spec.template.clone(), self.update.name())
    }

    fn create(&self, number: i32, plan: &mut Plan) {
        let name = format!("{}-{number}", self.set.name());
        if let Some(claim) = self.claims_of(&name).into_iter().find(|claim| self.is_claim_doomed(claim, &name)) {
            let set = self.set.name();
            let message =
                format!("Create Pod {name} in StatefulSet {set} failed error: pvc {} is being deleted", claim.name());
            plan.requeue(CLAIM_WAIT);
            return plan.push(Action::event(self.set, EventKind::Warning, "FailedCreate", message));
        }
        self.create_claims(&name, plan);
        let (template, revision) = self.version_of(number);
        let mut pod = template::pod(&template, self.set.namespace(), &self.owner);

        pod.metadata.name = Some(name.clone());
        let labels = pod.metadata.labels.get_or_insert_default();
        labels.insert(POD_NAME.to_owned(), name.clone());
        labels.insert(POD_INDEX.to_owned(), number.to_string());
        labels.insert(REVISION_HASH.to_owned(), revision.to_owned());
        let spec = pod.spec.get_or_insert_default();
        spec.hostname = Some(name.clone());
        spec.subdomain = self.spec.service_name.clone().filter(|name| !name.is_empty());
        let mut others = spec.volumes.take().unwrap_or_default();
        let mut volumes = Vec::new();
        let templates = self.spec.volume_claim_templates.iter().flatten();
        let mut names: BTreeSet<&str> = templates.clone().map(|claim| claim.name()).collect();
        others.retain(|volume| !names.contains(volume.name.as_str()));
        for claim in templates.filter(|claim| names.remove(claim.name())) {
            volumes.push(Volume {
                name: claim.name().to_owned(),
                persistent_volume_claim: Some(PersistentVolumeClaimVolumeSource {
                    claim_name: format!("{}-{name}", claim.name()),
                    read_only: Some(false),
                }),
                ..Volume::default()
            });
        }
        volumes.extend(others);
        spec.volumes = Some(volumes).filter(|volumes| !volumes.is_empty());
        let set = self.set.name();
        let report = Report::new(
            ObjectRef::of(self.set),
            ("SuccessfulCreate", &format!("Create Pod {name} in StatefulSet {set} successful")),
            ("FailedCreate", &format!("Create Pod {name} in StatefulSet {set} failed error: {{error}}")),
        );
        plan.push(Action::create(&pod).reported(report));
    }

    fn claims_of(&self, pod: &str) -> Vec<&'a Arc<PersistentVolumeClaim>> {
        let templates = self.spec.volume_claim_templates.iter().flatten();
        let names: BTreeSet<String> = templates.map(|template| format!("{}-{pod}", template.name())).collect();
        coracle_budget::spend(self.spec.volume_claim_templates.as_ref().map_or(0, Vec::len));
        names.iter().filter_map(|name| self.claims.get(name.as_str()).copied()).collect()
    }

    /// Returns whether the PVC is being deleted, or will be with an earlier pod of this name. A new pod must not use
    /// it.
    fn is_claim_doomed(&self, claim: &PersistentVolumeClaim, pod: &str) -> bool {
        let pod =
            Pod { metadata: ObjectMeta { name: Some(pod.to_owned()), ..ObjectMeta::default() }, ..Pod::default() };
        claim.is_deleting() || (Policy::of(self.set).when_scaled && retention::is_stale(claim, &controller_ref(&pod)))
    }

    /// Creates the pod's missing PVCs.
    fn create_claims(&self, pod: &str, plan: &mut Plan) {
        for template in self.spec.volume_claim_templates.iter().flatten() {
            let name = format!("{}-{pod}", template.name());
            if self.claims.contains_key(name.as_str()) {
                continue;
            }
            let mut claim = template.clone();
            claim.status = None;
            claim.metadata.namespace = Some(self.set.namespace().to_owned());
            claim.metadata.name = Some(name.clone());
            let labels = claim.metadata.labels.get_or_insert_default();
            labels.extend(self.spec.selector.match_labels.clone().unwrap_or_default());
            claim.metadata.owner_references = Policy::of(self.set).when_deleted.then(|| vec![self.owner.clone()]);
            let set = self.set.name();
            let report = Report::new(
                ObjectRef::of(self.set),
                ("SuccessfulCreate", &format!("Create Claim {name} Pod {pod} in StatefulSet {set} success")),
                (
                    "FailedCreate",
                    &format!("Create Claim {name} for Pod {pod} in StatefulSet {set} failed error: {{error}}"),
                ),
            );
            let reason = format!("failed to create PVC {name}: {{error}}");
            let report = report
                .and_failure("FailedCreate", &format!("Create Pod {pod} in StatefulSet {set} failed error: {reason}"));
            let Action::Create { gvr, object, .. } = Action::create(&claim) else { continue };
            plan.push_independent(Action::Create { gvr, object, report: Some(report), exists_is_fine: true });
        }
    }

    /// Updates the owners of the pod's PVCs to match the retention policy.
    fn retain_claims(&self, pod: &Pod, is_desired: bool, plan: &mut Plan) {
        for claim in self.claims_of(pod.name()) {
            let Some(owners) = retention::owners(self.set, pod, is_desired, claim) else { continue };
            let mut claim = PersistentVolumeClaim::clone(claim);
            claim.metadata.owner_references = Some(owners).filter(|owners| !owners.is_empty());
            plan.push_independent(Action::update(&claim));
        }
    }

    fn delete(&self, pod: &Pod) -> Action {
        let name = pod.name();
        let set = self.set.name();
        Action::delete(pod).reported(Report::new(
            ObjectRef::of(self.set),
            ("SuccessfulDelete", &format!("Delete Pod {name} in StatefulSet {set} successful")),
            ("FailedDelete", &format!("Delete Pod {name} in StatefulSet {set} failed error: {{error}}")),
        ))
    }

    fn first_unavailable(&self) -> Option<&str> {
        let desired = self.replicas.iter().find(|(_, pod)| self.is_unavailable(*pod));
        if let Some((_, pod)) = desired {
            return pod.map(|pod| pod.name());
        }
        self.condemned.iter().rev().find(|pod| self.is_unavailable(Some(pod))).map(|pod| pod.name())
    }

    /// Deletes the condemned pods, or the next one if the set is ordered. Returns whether an update may go on.
    fn delete_condemned(&self, plan: &mut Plan) -> bool {
        let first = self.first_unavailable();
        for (position, pod) in self.condemned.iter().enumerate() {
            // The pod must own its PVCs before it goes, or they would stay.
            let mut removal = Plan::nothing();
            self.retain_claims(pod, false, &mut removal);
            let is_next = position == 0 && (self.is_available(pod) || first == Some(pod.name()));
            if !pod.is_deleting() && (is_next || !self.is_ordered()) {
                removal.because(format!("delete pod {}", pod.name()), "the set is scaling down");
                removal.push(self.delete(pod));
            }
            plan.join(removal);
        }
        self.condemned.is_empty() || !self.is_ordered()
    }

    /// Replaces pods of older revisions, highest ordinal first.
    fn roll(&self) -> Plan {
        let rolling = self.spec.update_strategy.as_ref().and_then(|strategy| strategy.rolling_update.as_ref());
        let partition = rolling.and_then(|rolling| rolling.partition).unwrap_or_default();
        let total = i32::try_from(self.replicas.len()).unwrap_or(i32::MAX);
        let max = rolling.and_then(|rolling| rolling.max_unavailable.as_ref());
        let max = max.and_then(|max| scaled(max, total, false));
        let start = self.spec.ordinals.as_ref().and_then(|ordinals| ordinals.start).unwrap_or_default();

        let is_outdated = |pod: &Pod| pod.label(REVISION_HASH) != Some(self.update.name()) && !pod.is_deleting();
        let rolled = self.replicas.iter().rev().take_while(|(number, _)| *number >= start.saturating_add(partition));
        let mut rolled = rolled.map(|(_, pod)| *pod);
        // The API server drops `maxUnavailable` unless MaxUnavailableStatefulSet is on.
        let replaced = match max {
            Some(max) => self.within_limit(rolled.flatten().filter(|pod| is_outdated(pod)).collect(), max),
            None => {
                let first = rolled.find(|pod| self.is_unavailable(*pod) || pod.is_some_and(|pod| is_outdated(pod)));
                first.flatten().filter(|pod| is_outdated(pod)).into_iter().collect()
            }
        };

        let mut plan = Plan::nothing();
        for pod in replaced {
            plan.because(format!("delete pod {}", pod.name()), "its revision is outdated");
            plan.push_independent(self.delete(pod));
        }
        plan
    }

    /// Returns those of the outdated pods that can be deleted while at most `max` of all pods are unavailable.
    fn within_limit(&self, mut outdated: Vec<&'a Arc<Pod>>, max: i32) -> Vec<&'a Arc<Pod>> {
        let max = usize::try_from(max).unwrap_or_default().max(1);
        let unavailable = self.replicas.iter().filter(|(_, pod)| self.is_unavailable(*pod)).count();

        // Those that are unavailable anyway go first, or a broken revision could never be replaced.
        let mut chosen: Vec<_> = outdated.extract_if(.., |pod| !self.is_available(pod)).collect();
        let not_replaceable = unavailable - chosen.len();
        chosen.extend(outdated);
        chosen.truncate(max.saturating_sub(not_replaceable).min(BURST_PODS));
        chosen
    }

    fn requeue_for_availability(&self, plan: &mut Plan) {
        let span = from_seconds(self.spec.min_ready_seconds.unwrap_or_default().into());
        for since in self.pods.iter().filter_map(|pod| pod::ready_since(pod)) {
            if let Some(left) = left(since, span, self.now) {
                plan.requeue(left + Duration::from_millis(1));
            }
        }
    }

    /// Deletes unused revisions beyond the history limit. A negative limit keeps all.
    fn clean_up(&self, revisions: &[&ControllerRevision], plan: &mut Plan) {
        let Ok(limit) = usize::try_from(self.spec.revision_history_limit.unwrap_or(10)) else { return };
        let live = |revision: &ControllerRevision| {
            let name = revision.name();
            name == self.current.name()
                || name == self.update.name()
                || self.pods.iter().any(|pod| pod.label(REVISION_HASH) == Some(name))
        };
        let unused: Vec<_> = revisions.iter().filter(|revision| !live(revision)).collect();
        let excess = unused.len().saturating_sub(limit);
        let excess = unused.into_iter().take(excess).filter(|revision| !revision.is_deleting());
        plan.join(Plan::independent(excess.map(|revision| Action::delete(*revision))));
    }

    fn sync_status(&self, plan: &mut Plan) {
        let before = self.set.status.clone().unwrap_or_default();
        let count = |matches: &dyn Fn(&Pod) -> bool| {
            i32::try_from(self.pods.iter().filter(|pod| matches(pod)).count()).unwrap_or(i32::MAX)
        };
        let of = |revision: &str| count(&|pod| !pod.is_deleting() && pod.label(REVISION_HASH) == Some(revision));
        let replicas = count(&|_| true);
        let ready = count(&is_running_and_ready);
        let updated = of(self.update.name());
        let mut current = of(self.current.name());
        let mut current_revision = self.current.name();
        let desired = self.spec.replicas.unwrap_or(1);
        if updated == desired && ready == desired && replicas == desired {
            current = updated;
            current_revision = self.update.name();
        }
        let nonzero = |count: i32| Some(count).filter(|&count| count != 0);
        let status = StatefulSetStatus {
            observed_generation: self.set.metadata.generation,
            replicas,
            ready_replicas: nonzero(ready),
            available_replicas: Some(count(&|pod| self.is_available(pod))),
            current_replicas: nonzero(current),
            updated_replicas: nonzero(updated),
            current_revision: Some(current_revision.to_owned()),
            update_revision: Some(self.update.name().to_owned()),
            collision_count: Some(before.collision_count.unwrap_or_default()),
            conditions: before.conditions.clone(),
        };
        if self.set.status.as_ref() != Some(&status) {
            let mut set = self.set.clone();
            set.status = Some(status);
            plan.push(Action::update_status(&set));
        }
    }
}
