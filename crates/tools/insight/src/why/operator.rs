//! Follows a custom resource to the workloads and pods that its operator has made, and a Service back to that resource.

use std::collections::HashMap;

use coracle_api_meta::{ObjectExt as _, Value};

use super::exam::{Exam, Fault, examine};
use super::facts::View;
use super::fields::{has_ended, name};
use super::{Subject, workload};

const OWNED: [&str; 5] = ["deployments.apps", "statefulsets.apps", "daemonsets.apps", "pods", "jobs.batch"];
/// How many custom resources may stand between the examined one and a workload, as a Knative Revision does.
const DEPTH_MAX: usize = 3;
/// Each entry can cost a request.
const INVENTORY_ENTRIES_MAX: usize = 1000;

/// Returns the custom resource that owns an object.
pub fn owner(view: &View<'_>, object: &Value) -> Option<Subject> {
    custom_owner(object).map(|owner| view.referent(owner, object.namespace(), name(owner)))
}

/// Links the examined resource to what it owns. A workload in trouble explains the resource's own fault, or is one.
pub fn follow(exam: &mut Exam<'_>) {
    let view = exam.view;
    let mut own_fault = exam.result.faults.pop();
    let mut owned = owned_by(view, exam.object);
    owned.extend(in_inventory(view, exam.object));
    // Operators keep the Jobs and pods of past work, and replace pods.
    owned.retain(|it| own_fault.is_some() || !(it.kind() == "Job" || has_ended(it) || it.is_deleting()));
    workload::worst_first(&mut owned);

    for object in owned.into_iter().take(workload::PODS_MAX) {
        let subject = view.subject_of(object);
        exam.link(&subject, "");
        if examine(view, &subject).faults.iter().any(|fault| !fault.is_conditional && !fault.is_deliberate) {
            let fault = own_fault.take().unwrap_or_else(|| Fault::new(format!("has a {} in trouble", object.kind())));
            exam.fault(fault.because(subject));
        }
    }
    exam.result.faults.extend(own_fault);
}

fn owned_by<'a>(view: &View<'a>, resource: &Value) -> Vec<&'a Value> {
    // Many pods have one owner.
    let mut known = HashMap::new();
    let is_owned = |object: &&'a Value| {
        custom_owner(object).is_some_and(|owner| {
            *known.entry(owner.str_at(&["uid"])).or_insert_with(|| descends_from(view, object, resource.uid()))
        })
    };
    OWNED.iter().flat_map(|kind| view.peek(kind, resource.namespace())).filter(is_owned).collect()
}

/// Flux sets no owner references. It lists what it has applied, each as `NAMESPACE_NAME_GROUP_KIND`.
fn in_inventory<'a>(view: &View<'a>, resource: &Value) -> Vec<&'a Value> {
    let find = |entry: &Value| {
        let parts: Vec<&str> = entry.str_at(&["id"]).split('_').collect();
        let [namespace, name, group, kind] = parts[..] else { return None };
        let resource = format!("{}s.{group}", kind.to_lowercase());
        let resource = OWNED.into_iter().find(|owned| *owned == resource.trim_end_matches('.'))?;
        view.peek(resource, namespace).iter().find(|object| object.name() == name)
    };
    resource["status"]["inventory"]["entries"].items().iter().take(INVENTORY_ENTRIES_MAX).filter_map(find).collect()
}

fn descends_from<'a>(view: &View<'a>, object: &'a Value, uid: &str) -> bool {
    let ancestors = std::iter::successors(Some(object), |it| view.get(&owner(view, it)?).ok().flatten());
    ancestors.take(DEPTH_MAX + 1).filter_map(custom_owner).any(|owner| owner["uid"] == uid)
}

/// Prefers the controller, which not every operator marks. The groups of built-in workloads have no dot.
fn custom_owner(object: &Value) -> Option<&Value> {
    let owners = object["metadata"]["ownerReferences"].items().iter();
    owners.filter(|owner| owner.api_version().contains('.')).min_by_key(|owner| owner["controller"] != true)
}
