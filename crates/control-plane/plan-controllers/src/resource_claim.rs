//! Generates ResourceClaims from templates, and releases them after use. Source: `pkg/controller/resourceclaim`.

use std::collections::BTreeSet;
use std::sync::Arc;

use coracle_api_types::Object;
use coracle_json::json;
use coracle_plan_core::devices::{
    FINALIZER, RESERVATIONS_MAX, claim_name, claim_names, is_reserved_for, pod_owner, reservation, reservations,
};
use coracle_plan_core::owner::{controller_of, is_controlled_by};
use coracle_plan_core::pod::{is_finished, node_name};
use coracle_plan_core::{Action, EventKind, Plan};
use k8s_openapi::api::core::v1::{Pod, PodResourceClaim};
use k8s_openapi::api::resource::v1::{ResourceClaim, ResourceClaimConsumerReference, ResourceClaimTemplate};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;

/// The reason of the event about a claim that could not be generated.
pub const FAILED_CREATION: &str = "FailedResourceClaimCreation";
/// Names the entry of `spec.resourceClaims` that a claim was generated for.
const ENTRY_ANNOTATION: &str = "resource.kubernetes.io/pod-claim-name";
/// Leaves room for a hyphen and five random characters in a name of 63.
const PREFIX_BYTES_MAX: usize = 57;

/// A pod, and the claims and templates of its namespace.
pub struct PodView<'a> {
    /// The pod to plan for.
    pub pod: &'a Pod,
    /// They include the claims that were already generated for the pod.
    pub claims: &'a [Arc<ResourceClaim>],
    /// What the pod's `resourceClaimTemplateName`s refer to.
    pub templates: &'a [Arc<ResourceClaimTemplate>],
}

/// Generates the pod's claims and records their names. Reserves them for a pod that bypassed the scheduler.
#[must_use]
pub fn plan_pod(view: &PodView<'_>) -> Plan {
    let pod = view.pod;
    let mut plan = Plan::nothing();
    if pod.is_deleting() || is_finished(pod) {
        return plan;
    }
    let recorded = pod.status.as_ref().and_then(|status| status.resource_claim_statuses.as_ref());
    let mut statuses = Vec::new();
    for entry in pod.spec.iter().flat_map(|spec| spec.resource_claims.iter().flatten()) {
        coracle_budget::spend(view.claims.len() + view.templates.len() + recorded.map_or(0, Vec::len));
        let Some(template) = &entry.resource_claim_template_name else { continue };
        let mut owned = view.claims.iter().filter(|claim| is_controlled_by(&claim.metadata, pod.uid()));
        match claim_name(pod, entry) {
            Ok(None) => continue,
            Ok(Some(name)) if owned.clone().any(|claim| claim.name() == name) => continue,
            _ => {}
        }
        if let Some(claim) = owned.find(|claim| claim.annotation(ENTRY_ANNOTATION) == Some(&entry.name)) {
            statuses.push(json!({"name": entry.name, "resourceClaimName": claim.name()}));
        } else if let Some(template) = view.templates.iter().find(|found| found.name() == template) {
            plan.push_independent(Action::create(&generate(pod, entry, template)));
        } else {
            let message = format!(
                "PodResourceClaim {}: resource claim template {template:?}: resourceclaimtemplate.resource.k8s.io {template:?} not found",
                entry.name
            );
            plan.push_independent(Action::event(pod, EventKind::Warning, FAILED_CREATION, message));
        }
    }
    if !statuses.is_empty() {
        let patch = json!({"metadata": {"uid": pod.uid()}, "status": {"resourceClaimStatuses": statuses}});
        plan.push_independent(Action::strategic(pod, "status", patch));
    }
    if plan.is_empty() && !node_name(pod).is_empty() {
        let names = BTreeSet::from_iter(claim_names(pod));
        let named = view.claims.iter().filter(|claim| names.contains(claim.name()));
        plan.join(Plan::independent(named.filter_map(|claim| reserve(claim, pod))));
    }
    plan
}

/// Drops the reservations of pods that are done, deallocates the claim once it is unused, and deletes a generated one.
/// `pods` finds a pod in the claim's namespace by name.
#[must_use]
pub fn plan_claim(claim: &ResourceClaim, pods: impl Fn(&str) -> Option<Arc<Pod>>) -> Plan {
    let is_in_use = |name: &str, uid: &str| pods(name).is_some_and(|pod| pod.uid() == uid && !is_done(&pod));
    let mut remaining = reservations(claim).to_vec();
    remaining.retain(|reserved| !is_pod(reserved) || is_in_use(&reserved.name, &reserved.uid));
    let is_released = remaining.len() < reservations(claim).len();
    let is_unused = remaining.is_empty();
    // Without the finalizer, another scheduler owns the allocation.
    let must_deallocate = is_unused && has_finalizer(claim) && is_allocated(claim) && claim.is_deleting();
    let mut plan = Plan::nothing();
    if is_released || must_deallocate {
        let mut updated = claim.clone();
        let status = updated.status.get_or_insert_default();
        status.reserved_for = Some(remaining).filter(|_| !is_unused);
        if is_unused && has_finalizer(claim) {
            (status.allocation, status.devices) = (None, None);
        }
        plan.push(Action::update_status(&updated));
    } else if is_unused && claim.is_deleting() {
        plan = plan_finalizer(claim);
    } else if let Some(owner) = owning_pod(claim).filter(|_| is_unused) {
        // The garbage collector deletes the claims of a pod that is gone.
        if pods(&owner.name).is_some() && !is_in_use(&owner.name, &owner.uid) {
            plan.push(Action::delete(claim));
        }
    }
    plan
}

/// Removes the finalizer of a claim that was just deallocated or is being deleted. Any other unallocated claim has it
/// because the scheduler is about to write the allocation.
#[must_use]
pub fn plan_finalizer(claim: &ResourceClaim) -> Plan {
    if is_allocated(claim) || !has_finalizer(claim) {
        return Plan::nothing();
    }
    let mut updated = claim.clone();
    updated.metadata.finalizers.get_or_insert_default().retain(|finalizer| finalizer != FINALIZER);
    vec![Action::update(&updated)].into()
}

/// Returns the names and UIDs of the pods that a claim is reserved or was generated for.
pub fn pods_of(claim: &ResourceClaim) -> impl Iterator<Item = (&str, &str)> {
    let reserved = reservations(claim).iter().filter(|reserved| is_pod(reserved));
    let reserved = reserved.map(|reserved| (reserved.name.as_str(), reserved.uid.as_str()));
    reserved.chain(owning_pod(claim).map(|owner| (owner.name.as_str(), owner.uid.as_str())))
}

/// Returns whether a pod will never run containers again.
#[must_use]
pub fn is_done(pod: &Pod) -> bool {
    is_finished(pod) || (pod.is_deleting() && node_name(pod).is_empty())
}

fn is_pod(reserved: &ResourceClaimConsumerReference) -> bool {
    reserved.api_group.as_deref().unwrap_or_default().is_empty() && reserved.resource == "pods"
}

fn owning_pod(claim: &ResourceClaim) -> Option<&OwnerReference> {
    controller_of(&claim.metadata).filter(|owner| owner.api_version == "v1" && owner.kind == "Pod")
}

fn has_finalizer(claim: &ResourceClaim) -> bool {
    claim.metadata.finalizers.iter().flatten().any(|finalizer| finalizer == FINALIZER)
}

fn is_allocated(claim: &ResourceClaim) -> bool {
    claim.status.as_ref().is_some_and(|status| status.allocation.is_some())
}

/// Reserves a claim that the pod's spec or status names.
fn reserve(claim: &ResourceClaim, pod: &Pod) -> Option<Action> {
    let mut entries = pod.spec.iter().flat_map(|spec| spec.resource_claims.iter().flatten());
    let may_use = entries.any(|entry| entry.resource_claim_name.as_deref() == Some(claim.name()))
        || is_controlled_by(&claim.metadata, pod.uid());
    let has_room = reservations(claim).len() < RESERVATIONS_MAX;
    (may_use && has_room && is_allocated(claim) && !is_reserved_for(claim, pod)).then(|| {
        let mut updated = claim.clone();
        updated.status.get_or_insert_default().reserved_for.get_or_insert_default().push(reservation(pod));
        Action::update_status(&updated)
    })
}

fn generate(pod: &Pod, entry: &PodResourceClaim, template: &ResourceClaimTemplate) -> ResourceClaim {
    let mut prefix = format!("{}-{}-", pod.name(), entry.name);
    if prefix.len() > PREFIX_BYTES_MAX {
        let shorten = |name: &str| name.get(..name.len() * PREFIX_BYTES_MAX / prefix.len()).unwrap_or(name).to_owned();
        prefix = format!("{}-{}", shorten(pod.name()).trim_end_matches('.'), shorten(&entry.name));
    }
    let template = template.spec.clone().unwrap_or_default();
    let given = template.metadata.unwrap_or_default();
    let mut claim = ResourceClaim { spec: template.spec, ..ResourceClaim::default() };
    let metadata = &mut claim.metadata;
    (metadata.namespace, metadata.generate_name) = (Some(pod.namespace().to_owned()), Some(prefix));
    (metadata.labels, metadata.annotations) = (given.labels, given.annotations);
    metadata.annotations.get_or_insert_default().insert(ENTRY_ANNOTATION.to_owned(), entry.name.clone());
    metadata.owner_references = Some(vec![pod_owner(pod)]);
    claim
}

#[cfg(test)]
mod tests {
    use coracle_json::{Value, from_value};
    use expect_test::expect;

    use super::*;

    fn pod(phase: &str) -> Pod {
        let spec = json!({"containers": [], "resourceClaims": [{"name": "gpu", "resourceClaimTemplateName": "t"}]});
        from_value(json!({"metadata": {"name": "p", "uid": "u"}, "spec": spec, "status": {"phase": phase}}))
            .expect("pod")
    }

    fn template() -> Arc<ResourceClaimTemplate> {
        Arc::new(from_value(json!({"metadata": {"name": "t"}, "spec": {"spec": {}}})).expect("template"))
    }

    fn claim(status: Value) -> ResourceClaim {
        let entry = PodResourceClaim { name: "gpu".to_owned(), ..PodResourceClaim::default() };
        let mut claim = generate(&pod("Pending"), &entry, &template());
        (claim.metadata.name, claim.metadata.finalizers) = (Some("c".to_owned()), Some(vec![FINALIZER.to_owned()]));
        ResourceClaim { status: Some(from_value(status).expect("status")), ..claim }
    }

    #[test]
    fn generates_records_and_reserves_a_claim() {
        let plan = |pod: &Pod, claims: &[_], templates: &[_]| plan_pod(&PodView { pod, claims, templates }).to_string();
        let mut pending = pod("Pending");
        let claims = [Arc::new(claim(json!({"allocation": {}})))];
        assert!(plan(&pending, &[], &[]).contains(r#"resource claim template "t""#));
        assert_eq!(plan(&pod("Failed"), &[], &[template()]), "");
        let mut steps = plan(&pending, &[], &[template()]) + &plan(&pending, &claims, &[]);
        let statuses = json!({"resourceClaimStatuses": [{"name": "gpu", "resourceClaimName": "c"}]});
        pending.status = Some(from_value(statuses).expect("status"));
        assert_eq!(plan(&pending, &claims, &[]), "");
        pending.spec.get_or_insert_default().node_name = Some("n".to_owned());
        steps += &plan(&pending, &claims, &[]);
        expect![[r#"
            create resourceclaims.resource.k8s.io p-gpu-*
            patch pods p status {"metadata":{"uid":"u"},"status":{"resourceClaimStatuses":[{"name":"gpu","resourceClaimName":"c"}]}}
            update resourceclaims.resource.k8s.io c status {"allocation":{},"reservedFor":[{"name":"p","resource":"pods","uid":"u"}]}
        "#]].assert_eq(&steps);
    }

    #[test]
    fn releases_a_claim_only_when_its_pods_are_done() {
        let plan = |claim: &ResourceClaim, phase: &str| plan_claim(claim, |_| Some(Arc::new(pod(phase)))).to_string();
        let ours = json!({"resource": "pods", "name": "p", "uid": "u"});
        let foreign = json!({"apiGroup": "x.io", "resource": "jobs", "name": "j", "uid": "j"});
        let used = claim(json!({"allocation": {}, "reservedFor": [ours]}));
        let shared = claim(json!({"allocation": {}, "reservedFor": [ours, foreign]}));
        let mut unused = claim(json!({}));
        assert_eq!(plan(&used, "Running") + &plan(&unused, "Pending"), "");
        let mut steps = plan(&used, "Succeeded") + &plan(&shared, "Succeeded") + &plan(&unused, "Succeeded");
        unused.metadata.deletion_timestamp = Some(coracle_plan_core::time::seconds(jiff::Timestamp::UNIX_EPOCH));
        steps += &plan(&unused, "Pending");
        expect![[r#"
            update resourceclaims.resource.k8s.io c status {}
            update resourceclaims.resource.k8s.io c status {"allocation":{},"reservedFor":[{"apiGroup":"x.io","name":"j","resource":"jobs","uid":"j"}]}
            delete resourceclaims.resource.k8s.io c
            update resourceclaims.resource.k8s.io c
        "#]].assert_eq(&steps);
    }
}
