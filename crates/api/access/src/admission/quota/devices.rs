//! Quota usage of ResourceClaims, including the extended resources that DeviceClasses provide.
//! Source: `pkg/quota/v1/evaluator/core/resource_claims.go`.

use std::collections::BTreeMap;
use std::sync::Arc;

use coracle_api_meta::object::ObjectExt;
use coracle_api_meta::quantity::Format;
use coracle_api_meta::{Quantity, Value};

use super::super::{Lookup, Request, ResourceList, list};
use super::usage::pod_usage;

pub(super) const GROUP: &str = "resource.k8s.io";
pub(super) const COUNT: &str = "count/resourceclaims.resource.k8s.io";
pub(super) const BY_CLASS: &str = ".deviceclass.resource.k8s.io/devices";
/// Prefix of the implicit extended resource of a DeviceClass; the class name follows.
pub(super) const IMPLICIT: &str = "requests.deviceclass.resource.kubernetes.io/";
/// Annotation on claims that the scheduler created for a pod's extended resources.
const EXTENDED_RESOURCE_CLAIM: &str = "resource.kubernetes.io/extended-resource-claim";
/// The device count charged for allocation mode `All`. Source: `AllocationResultsMaxSize`.
const ALL_DEVICES: i64 = 32;

/// The cluster state needed to compute the usage of ResourceClaims.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DeviceContext {
    /// Extended resource names by DeviceClass, for classes that have one.
    resources: BTreeMap<String, String>,
    pods: Vec<Arc<Value>>,
    claims: Vec<Arc<Value>>,
}

impl DeviceContext {
    /// Creates a context from the cluster's DeviceClasses and one namespace's pods and claims.
    #[must_use]
    pub fn new(classes: &[Arc<Value>], pods: Vec<Arc<Value>>, claims: Vec<Arc<Value>>) -> Self {
        let named = |class: &Arc<Value>| {
            let resource = class.str_at(&["spec", "extendedResourceName"]);
            (!resource.is_empty()).then(|| (class.name().to_owned(), resource.to_owned()))
        };
        Self { resources: classes.iter().filter_map(named).collect(), pods, claims }
    }

    /// Looks up only the state that one claim needs.
    pub(super) fn for_claim(request: &Request<'_>, claim: &Value, lookup: &dyn Lookup) -> Self {
        let owners = [Some(claim), request.old].into_iter().flatten().filter_map(owner_pod);
        let pods = owners.filter_map(|pod| lookup.find("", "pods", request.namespace, pod.str_at(&["name"])));
        let pods: Vec<Arc<Value>> = pods.collect();
        let claims = if pods.is_empty() { Vec::new() } else { lookup.list(GROUP, "resourceclaims", request.namespace) };
        Self::new(&lookup.list(GROUP, "deviceclasses", ""), pods, claims)
    }

    pub(super) fn usage(&self, claim: &Value) -> ResourceList {
        let mut usage = devices_of(claim);
        let mut extended = ResourceList::default();
        for (name, amount) in usage.iter() {
            let Some(class) = name.strip_suffix(BY_CLASS) else { continue };
            let named = self.resources.get(class).map(|resource| format!("requests.{resource}"));
            let names = [Some(format!("{IMPLICIT}{class}")), named].into_iter().flatten();
            extended.add(&names.map(|name| (name, *amount)).collect());
        }
        let mut extended = extended.minus(&self.charged_to_pod(claim));
        extended.retain(|_, amount| !amount.is_zero());
        usage.add(&extended);
        usage
    }

    /// Returns the usage already charged to the pod that owns an extended resource claim. If the pod has several such
    /// claims, it applies only to the first.
    fn charged_to_pod(&self, claim: &Value) -> ResourceList {
        let Some(owner) = owner_pod(claim) else { return ResourceList::default() };
        let is_owner = |pod: &&Arc<Value>| owner["name"] == pod.name() && owner["uid"] == pod.uid();
        let Some(pod) = self.pods.iter().inspect(|_| coracle_budget::spend(1)).find(is_owner) else {
            return ResourceList::default();
        };
        let age = |claim: &Value| (claim.meta_str("creationTimestamp").to_owned(), claim.name().to_owned());
        let is_older = |other: &Arc<Value>| {
            coracle_budget::spend(super::super::STEPS_PER_ITEM);
            age(other) < age(claim) && owner_pod(other).is_some_and(|owner| owner["uid"] == pod.uid())
        };
        let is_its_claim = match pod.at(&["status", "extendedResourceClaimStatus"]).filter(|status| !status.is_null()) {
            Some(status) => status.str_at(&["resourceClaimName"]) == claim.name(),
            None => !self.claims.iter().any(is_older),
        };
        if is_its_claim { pod_usage(pod) } else { ResourceList::default() }
    }
}

/// Returns the owner reference to the pod for whose extended resources a claim was created.
fn owner_pod(claim: &Value) -> Option<&Value> {
    let owner = list(claim, &["metadata", "ownerReferences"]).find(|owner| owner["controller"] == true)?;
    let is_generated = claim.annotation(EXTENDED_RESOURCE_CLAIM) == Some("true");
    (is_generated && owner["kind"] == "Pod" && owner["apiVersion"] == "v1").then_some(owner)
}

fn devices_of(claim: &Value) -> ResourceList {
    let one = Quantity::from_units(1, Format::DecimalSi);
    let mut usage: ResourceList = [(COUNT.to_owned(), one)].into_iter().collect();
    let requested = |request: &Value| {
        let class = request.str_at(&["deviceClassName"]);
        let count = match request.str_at(&["allocationMode"]) {
            "All" => ALL_DEVICES,
            _ => request.get("count").and_then(Value::as_i64).unwrap_or(1),
        };
        let amount = Quantity::from_units(count, Format::DecimalSi);
        (!class.is_empty()).then(|| (format!("{class}{BY_CLASS}"), amount))
    };
    for request in list(claim, &["spec", "devices", "requests"]) {
        let mut max = ResourceList::default();
        for subrequest in list(request, &["firstAvailable"]) {
            max.max_with(&requested(subrequest).into_iter().collect());
        }
        // `v1beta1` has no `exactly`.
        max.add(&requested(request.get("exactly").unwrap_or(request)).into_iter().collect());
        usage.add(&max);
    }
    usage
}
