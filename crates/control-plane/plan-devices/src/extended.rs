//! Extended resources that a DeviceClass provides, for which the scheduler creates a claim. Source: KEP-5004.

use std::collections::BTreeMap;

use coracle_api_meta::ObjectKey;
use coracle_api_types::Object;
use coracle_plan_core::devices::pod_owner;
use coracle_plan_core::hash::short_hash;
use k8s_openapi::api::core::v1::{
    Container, ContainerExtendedResourceRequest, Node, Pod, PodExtendedResourceClaimStatus,
};
use k8s_openapi::api::resource::v1::{DeviceClaim, DeviceRequest, ExactDeviceRequest, ResourceClaim};

use crate::Inventory;
use crate::capacity::amount;

const ANNOTATION: &str = "resource.kubernetes.io/extended-resource-claim";
/// Leaves room for the suffix in a name of 253 characters.
const POD_NAME_CHARS_MAX: usize = 200;

/// Returns the key of the pod's claim. It is derived from the UID, so a retry finds the claim of an earlier attempt.
pub(crate) fn claim_key(pod: &Pod) -> ObjectKey {
    let prefix: String = pod.name().chars().take(POD_NAME_CHARS_MAX).collect();
    let prefix = prefix.trim_end_matches('.');
    let hash = short_hash(pod.uid().as_bytes(), None);
    ObjectKey::new(pod.namespace(), format!("{prefix}-extended-resources-{hash}"))
}

/// Returns the class names by the requested resources that they provide.
pub(crate) fn classes(pod: &Pod, inventory: &Inventory) -> BTreeMap<String, String> {
    let requests = containers(pod).flat_map(|(container, _)| requests(container));
    let each = requests.filter(|(_, count)| *count > 0).filter_map(|(resource, _)| {
        Some((resource.to_owned(), inventory.class_for_resource(resource)?.name().to_owned()))
    });
    each.collect()
}

/// Builds the claim for the resources that no device plugin of the node provides, if there are any.
pub(crate) fn claim_on(
    pod: &Pod,
    classes: &BTreeMap<String, String>,
    node: &Node,
) -> Option<(ResourceClaim, PodExtendedResourceClaimStatus)> {
    let allocatable = node.status.as_ref().and_then(|status| status.allocatable.as_ref());
    let mut requests = Vec::new();
    let mut request_mappings = Vec::new();
    for (resource, class) in classes {
        if allocatable.and_then(|all| all.get(resource)).is_none_or(|count| amount(count).is_zero()) {
            let counts = plan_requests(pod, resource, &mut request_mappings);
            requests.extend(counts.into_iter().map(|(name, count)| device_request(name, class, count)));
        }
    }
    if requests.is_empty() {
        return None;
    }
    requests.sort_by(|a, b| a.name.cmp(&b.name));
    let key = claim_key(pod);
    let mut claim = ResourceClaim::default();
    claim.metadata.namespace = Some(pod.namespace().to_owned());
    claim.metadata.name = Some(key.name.clone());
    claim.metadata.annotations = Some([(ANNOTATION.to_owned(), "true".to_owned())].into());
    claim.metadata.owner_references = Some(vec![pod_owner(pod)]);
    claim.spec.get_or_insert_default().devices =
        Some(DeviceClaim { requests: Some(requests), ..DeviceClaim::default() });
    Some((claim, PodExtendedResourceClaimStatus { request_mappings, resource_claim_name: key.name }))
}

/// Returns the names and counts of the requests for one resource. An init container borrows the devices of containers
/// that start after it, and all init containers share one request for what they need beyond that.
fn plan_requests(
    pod: &Pod,
    resource: &str,
    mappings: &mut Vec<ContainerExtendedResourceRequest>,
) -> Vec<(String, i64)> {
    let each = containers(pod).enumerate().filter_map(|(index, (container, is_transient))| {
        let (position, (_, count)) = requests(container).enumerate().find(|(_, (name, _))| *name == resource)?;
        (count > 0).then(|| (container, is_transient, format!("container-{index}-request-{position}"), count))
    });
    let users: Vec<_> = each.collect();
    let mut map = |container: &Container, request: &str| {
        let container_name = container.name.clone();
        let request_name = request.to_owned();
        mappings.push(ContainerExtendedResourceRequest {
            container_name,
            request_name,
            resource_name: resource.to_owned(),
        });
    };
    let mut counts = Vec::new();
    let mut short = Vec::new();
    for (index, (container, is_transient, name, count)) in users.iter().enumerate() {
        if !is_transient {
            map(container, name);
            counts.push((name.clone(), *count));
            continue;
        }
        let mut missing = *count;
        for (_, _, later, count) in users.iter().skip(index).filter(|(_, is_transient, ..)| !is_transient) {
            if missing > 0 {
                map(container, later);
                missing -= count;
            }
        }
        if missing > 0 {
            short.push((container, name, missing));
        }
    }
    if let Some((_, name, missing)) = short.iter().rev().max_by_key(|(_, _, missing)| *missing) {
        short.iter().for_each(|(container, ..)| map(container, name));
        counts.push(((*name).clone(), *missing));
    }
    counts
}

fn device_request(name: String, class: &str, count: i64) -> DeviceRequest {
    let exactly = ExactDeviceRequest {
        device_class_name: class.to_owned(),
        allocation_mode: Some("ExactCount".to_owned()),
        count: Some(count),
        ..ExactDeviceRequest::default()
    };
    DeviceRequest { name, exactly: Some(exactly), first_available: None }
}

/// Returns the containers in start order, and whether each exits before the next starts.
fn containers(pod: &Pod) -> impl Iterator<Item = (&Container, bool)> {
    pod.spec.iter().flat_map(|spec| {
        let init = spec.init_containers.iter().flatten();
        let init = init.map(|container| (container, container.restart_policy.as_deref() != Some("Always")));
        init.chain(spec.containers.iter().map(|container| (container, false)))
    })
}

fn requests(container: &Container) -> impl Iterator<Item = (&str, i64)> {
    let all = container.resources.iter().flat_map(|resources| resources.requests.iter().flatten());
    all.map(|(name, count)| (name.as_str(), amount(count).value()))
}
