//! Binding conditions: devices that must be attached before their pod is bound. Source: KEP-5007.

use coracle_api_types::Object;
use coracle_plan_core::devices::allocated_devices;
use k8s_openapi::api::resource::v1::ResourceClaim;

/// Whether the devices of an allocated claim are ready for binding.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Readiness {
    /// All binding conditions are true, or there are none.
    Ready,
    /// A binding condition is not true yet.
    Waiting,
    /// The devices will not become ready, for this reason.
    Failed(String),
}

/// Compares the conditions that drivers reported with those that the allocation requires.
#[must_use]
pub fn readiness(claim: &ResourceClaim) -> Readiness {
    let mut readiness = Readiness::Ready;
    for result in allocated_devices(claim) {
        let statuses = claim.status.iter().flat_map(|status| status.devices.iter().flatten());
        let statuses = statuses.filter(|status| {
            (&status.driver, &status.pool, &status.device) == (&result.driver, &result.pool, &result.device)
                && status.share_id == result.share_id
        });
        let conditions: Vec<_> = statuses.flat_map(|status| status.conditions.iter().flatten()).collect();
        let find = |name: &String| conditions.iter().find(|found| found.type_ == *name && found.status == "True");
        if let Some(failed) = result.binding_failure_conditions.iter().flatten().find_map(find) {
            let name = claim.name();
            let reason = &failed.reason;
            let message = &failed.message;
            return Readiness::Failed(format!(
                "device binding failed: claim={name}, reason={reason}, message={message:?}"
            ));
        }
        if result.binding_conditions.iter().flatten().any(|name| find(name).is_none()) {
            readiness = Readiness::Waiting;
        }
    }
    readiness
}
