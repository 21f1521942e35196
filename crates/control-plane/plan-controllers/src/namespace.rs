//! Namespace deletion: pods first, then all other content, then the finalizer.
//! Source: `pkg/controller/namespace/deletion`.

use std::collections::BTreeMap;
use std::time::Duration;

use coracle_api_meta::Gvr;
use coracle_api_types::Object;
use coracle_plan_core::time::{left, seconds, since};
use coracle_plan_core::{Action, Plan};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Namespace, NamespaceCondition};

/// The finalizer that this controller removes.
pub const FINALIZER: &str = "kubernetes";
/// Content held by finalizers is rechecked at this interval at first, and less often later.
const RETRY_SOON: Duration = Duration::from_secs(1);
const RETRY_LATER: Duration = Duration::from_secs(8);
const SOON: Duration = Duration::from_secs(30);
/// Source: `namespaceDeletionGracePeriod`.
const GRACE_PERIOD: Duration = Duration::from_secs(5);

/// Delays the deletion of each namespace's content. `kubectl delete -f` relies on the delay: it deletes a manifest's
/// Namespace first, and fails if the objects that follow are gone.
#[derive(Debug, Default)]
pub struct GracePeriods {
    /// The UID of each terminating namespace, and when it was first seen. `deletionTimestamp` is from another clock.
    first_seen: BTreeMap<String, (String, Timestamp)>,
}

impl GracePeriods {
    /// Returns how much longer the content must stay. Forgets `name` if no such namespace is terminating.
    pub fn left(&mut self, name: &str, terminating: Option<&Namespace>, steady: Timestamp) -> Option<Duration> {
        let known = self.first_seen.remove(name);
        let uid = terminating?.uid();
        let seen = known.filter(|(known, _)| known == uid).map_or(steady, |(_, seen)| seen);
        self.first_seen.insert(name.to_owned(), (uid.to_owned(), seen));
        left(seen, GRACE_PERIOD, steady)
    }
}

/// The remaining objects of one resource.
#[derive(Debug, Clone)]
pub struct Remaining {
    /// The resource.
    pub gvr: Gvr,
    /// How many of its objects remain.
    pub count: usize,
    /// How many of them have each finalizer.
    pub finalizers: BTreeMap<String, usize>,
}

/// What remains of a namespace after its content was deleted.
#[derive(Debug, Clone, Default)]
pub struct Content {
    /// The resources that still have objects.
    pub remaining: Vec<Remaining>,
    /// Why the list of resources is incomplete, in which case more content may exist.
    pub discovery_error: Option<String>,
    /// Failed calls, and content that remains without a finalizer.
    pub errors: Vec<String>,
    /// Only pods have been deleted so far.
    pub pods_only: bool,
}

/// Returns whether the namespace's content must be deleted. A new namespace may reuse the name of a deleted one.
#[must_use]
pub fn is_terminating(namespace: &Namespace) -> bool {
    let finalizers = namespace.spec.as_ref().and_then(|spec| spec.finalizers.as_deref()).unwrap_or_default();
    namespace.is_deleting() && !finalizers.is_empty()
}

/// Sets the phase to `Terminating`, or returns `None` if it is already set.
#[must_use]
pub fn mark(namespace: &Namespace) -> Option<Plan> {
    let phase = namespace.status.as_ref().and_then(|status| status.phase.as_deref());
    if phase == Some("Terminating") {
        return None;
    }
    let mut namespace = namespace.clone();
    namespace.status.get_or_insert_default().phase = Some("Terminating".to_owned());
    Some(Plan::from(vec![Action::update_status(&namespace)]))
}

/// Reports the remaining content in the conditions, or finalizes an empty namespace.
#[must_use]
pub fn plan(namespace: &Namespace, content: &Content, now: Timestamp) -> Plan {
    let mut plan = Plan::nothing();
    let mut updated = namespace.clone();
    let conditions = updated.status.get_or_insert_default().conditions.get_or_insert_default();
    for (kind, failure) in failures(content) {
        set(conditions, kind, failure, now);
    }
    if updated != *namespace {
        plan.push(Action::update_status(&updated));
    }
    let empty = content.remaining.iter().all(|leftover| leftover.count == 0);
    if empty && content.errors.is_empty() && content.discovery_error.is_none() && !content.pods_only {
        let mut finalized = namespace.clone();
        // Finalize without a resourceVersion, because the status may have just changed.
        finalized.metadata.resource_version = None;
        finalized.status = None;
        if let Some(finalizers) = finalized.spec.as_mut().and_then(|spec| spec.finalizers.as_mut()) {
            finalizers.retain(|finalizer| finalizer != FINALIZER);
        }

        plan.because("finalize", "nothing is left in the namespace");
        plan.push_independent(Action::Update {
            gvr: Gvr::new("", "v1", "namespaces"),
            subresource: "finalize",
            object: finalized.to_value(),
        });
        return plan;
    }
    let deleted = namespace.metadata.deletion_timestamp.as_ref().map_or(now, |time| time.0);
    plan.requeue(if since(deleted, now) < SOON { RETRY_SOON } else { RETRY_LATER });
    plan
}

type Failure = Option<(&'static str, String)>;

fn failures(content: &Content) -> Vec<(&'static str, Failure)> {
    let mut errors = content.errors.clone();
    errors.sort();
    let failed = (!errors.is_empty()).then(|| {
        let text = format!("Failed to delete all resource types, {} remaining: {}", errors.len(), errors.join(", "));
        ("ContentDeletionFailed", text)
    });
    let mut all = vec![
        ("NamespaceDeletionDiscoveryFailure", content.discovery_error.clone().map(|text| ("DiscoveryFailed", text))),
        ("NamespaceDeletionGroupVersionParsingFailure", None),
        ("NamespaceDeletionContentFailure", failed),
    ];
    let (remaining, finalizers) = totals(content);
    all.push(("NamespaceContentRemaining", remaining));
    all.push(("NamespaceFinalizersRemaining", finalizers));
    all
}

fn totals(content: &Content) -> (Failure, Failure) {
    let mut resources: Vec<String> = Vec::new();
    let mut finalizers: BTreeMap<&str, usize> = BTreeMap::new();
    for leftover in content.remaining.iter().filter(|leftover| leftover.count > 0) {
        resources.push(format!(
            "{}.{} has {} resource instances",
            leftover.gvr.resource, leftover.gvr.group, leftover.count
        ));
        for (name, count) in &leftover.finalizers {
            *finalizers.entry(name).or_default() += count;
        }
    }
    resources.sort();
    let finalizers: Vec<String> =
        finalizers.into_iter().map(|(name, count)| format!("{name} in {count} resource instances")).collect();
    let remaining = (!resources.is_empty())
        .then(|| ("SomeResourcesRemain", format!("Some resources are remaining: {}", resources.join(", "))));
    let held = (!finalizers.is_empty()).then(|| {
        let text = format!("Some content in the namespace has finalizers remaining: {}", finalizers.join(", "));
        ("SomeFinalizersRemain", text)
    });
    (remaining, held)
}

fn success(kind: &str) -> (&'static str, &'static str) {
    match kind {
        "NamespaceDeletionDiscoveryFailure" => ("ResourcesDiscovered", "All resources successfully discovered"),
        "NamespaceDeletionGroupVersionParsingFailure" => {
            ("ParsedGroupVersions", "All legacy kube types successfully parsed")
        }
        "NamespaceDeletionContentFailure" => {
            ("ContentDeleted", "All content successfully deleted, may be waiting on finalization")
        }
        "NamespaceContentRemaining" => ("ContentRemoved", "All content successfully removed"),
        _ => ("ContentHasNoFinalizers", "All content-preserving finalizers finished"),
    }
}

fn set(conditions: &mut Vec<NamespaceCondition>, kind: &str, failure: Failure, now: Timestamp) {
    let status = if failure.is_some() { "True" } else { "False" };
    let (reason, message) = failure.unwrap_or_else(|| {
        let (reason, message) = success(kind);
        (reason, message.to_owned())
    });
    let before = conditions.iter_mut().find(|condition| condition.type_ == kind);
    let changed = before.as_ref().is_none_or(|before| before.status != status);
    let since = if changed {
        Some(seconds(now))
    } else {
        before.as_ref().and_then(|existing| existing.last_transition_time.clone())
    };
    let condition = NamespaceCondition {
        type_: kind.to_owned(),
        status: status.to_owned(),
        reason: Some(reason.to_owned()),
        message: Some(message),
        last_transition_time: since,
    };
    match before {
        Some(before) => *before = condition,
        None => conditions.push(condition),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use coracle_json::json;

    #[test]
    fn only_deleted_namespaces_are_emptied() {
        let is_terminating = |deleted: Option<&str>, finalizers: &[&str]| {
            let namespace =
                json!({"metadata": {"name": "n", "deletionTimestamp": deleted}, "spec": {"finalizers": finalizers}});
            is_terminating(&coracle_json::from_value(namespace).expect("namespace"))
        };
        assert!(is_terminating(Some("2026-01-01T00:00:00Z"), &[FINALIZER]));
        assert!(!is_terminating(None, &[FINALIZER]) && !is_terminating(Some("2026-01-01T00:00:00Z"), &[]));
    }
}
