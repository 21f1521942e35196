//! ResourceClaims and the pods that use them. Source: `k8s.io/dynamic-resource-allocation/resourceclaim`.

use coracle_api_types::Object;
use k8s_openapi::api::core::v1::{Pod, PodResourceClaim};
use k8s_openapi::api::resource::v1::{
    DeviceRequestAllocationResult, DeviceTaint, DeviceToleration, ResourceClaim, ResourceClaimConsumerReference,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;

use crate::owner::controller_ref;

/// The claim of a template has not been generated yet. Holds the pod's namespace and name.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("pod \"{0}/{1}\": ResourceClaim not created yet")]
pub struct ClaimNotCreated(String, String);

impl From<ClaimNotCreated> for String {
    fn from(error: ClaimNotCreated) -> Self {
        error.to_string()
    }
}

/// Protects a claim that the scheduler has allocated.
pub const FINALIZER: &str = "resource.kubernetes.io/delete-protection";
/// With the name of a DeviceClass, an extended resource that the class provides.
pub const IMPLICIT_RESOURCE_PREFIX: &str = "deviceclass.resource.kubernetes.io/";
/// Source: `ResourceClaimReservedForMaxSize`.
pub const RESERVATIONS_MAX: usize = 256;

/// Returns the name of the ResourceClaim for an entry of `spec.resourceClaims`, or `None` if it needs none.
///
/// # Errors
/// If the claim has not been generated from its template yet.
pub fn claim_name<'a>(pod: &'a Pod, entry: &'a PodResourceClaim) -> Result<Option<&'a str>, ClaimNotCreated> {
    if let Some(name) = &entry.resource_claim_name {
        return Ok(Some(name));
    }
    let mut statuses = pod.status.iter().flat_map(|status| status.resource_claim_statuses.iter().flatten());
    let found = statuses.find(|status| status.name == entry.name).map(|status| status.resource_claim_name.as_deref());
    found.ok_or_else(|| ClaimNotCreated(pod.namespace().to_owned(), pod.name().to_owned()))
}

/// Returns the names of the pod's claims that are known, including the one for extended resources.
pub fn claim_names(pod: &Pod) -> impl Iterator<Item = &str> {
    let entries = pod.spec.iter().flat_map(|spec| spec.resource_claims.iter().flatten());
    let extended = pod.status.iter().filter_map(|status| status.extended_resource_claim_status.as_ref());
    let named = entries.filter_map(|entry| claim_name(pod, entry).ok().flatten());
    named.chain(extended.map(|status| status.resource_claim_name.as_str()))
}

/// Returns the devices that are allocated to a claim.
pub fn allocated_devices(claim: &ResourceClaim) -> impl Iterator<Item = &DeviceRequestAllocationResult> {
    let allocation = claim.status.as_ref().and_then(|status| status.allocation.as_ref());
    allocation.and_then(|allocation| allocation.devices.as_ref()?.results.as_ref()).into_iter().flatten()
}

/// Returns `status.reservedFor`.
#[must_use]
pub fn reservations(claim: &ResourceClaim) -> &[ResourceClaimConsumerReference] {
    claim.status.as_ref().and_then(|status| status.reserved_for.as_deref()).unwrap_or_default()
}

/// Returns whether the pod may use the claim.
#[must_use]
pub fn is_reserved_for(claim: &ResourceClaim, pod: &Pod) -> bool {
    reservations(claim).iter().any(|reserved| reserved.uid == pod.uid())
}

/// Builds the pod's entry in `status.reservedFor`.
#[must_use]
pub fn reservation(pod: &Pod) -> ResourceClaimConsumerReference {
    let name = pod.name().to_owned();
    let uid = pod.uid().to_owned();
    ResourceClaimConsumerReference { api_group: None, resource: "pods".to_owned(), name, uid }
}

/// Builds the owner reference of a claim that is generated for a pod.
#[must_use]
pub fn pod_owner(pod: &Pod) -> OwnerReference {
    OwnerReference { block_owner_deletion: None, ..controller_ref(pod) }
}

/// Returns whether a toleration matches a taint of a device.
#[must_use]
pub fn tolerates(toleration: &DeviceToleration, taint: &DeviceTaint) -> bool {
    let matches = |wanted: &Option<String>, actual: &str| wanted.as_deref().is_none_or(|w| w.is_empty() || w == actual);
    let value = |value: &Option<String>| value.clone().unwrap_or_default();
    matches(&toleration.effect, &taint.effect)
        && matches(&toleration.key, &taint.key)
        && (toleration.operator.as_deref() == Some("Exists") || value(&toleration.value) == value(&taint.value))
}
