//! Decides which writes to a Lease may be acknowledged before they are on disk.

use coracle_api_meta::{Map, Value};

use crate::storage::resources::Resource;

/// Whether an update changes nothing in a Lease but `spec.renewTime`.
///
/// Renewals are not synced. Losing any other change in a power failure could roll back a leader election.
pub(super) fn is_renewal(resource: &Resource, new: &Value, old: &Value) -> bool {
    resource.is("coordination.k8s.io", "leases")
        && equal_except(&new["spec"], &old["spec"], &["renewTime"])
        && equal_except(&new["metadata"], &old["metadata"], &["resourceVersion", "managedFields"])
}

fn equal_except(new: &Value, old: &Value, ignored: &[&str]) -> bool {
    let (Some(new), Some(old)) = (new.as_object(), old.as_object()) else { return false };
    let is_subset = |part: &Map, whole: &Map| {
        part.iter().all(|(name, value)| ignored.contains(&name.as_str()) || whole.get(name) == Some(value))
    };
    is_subset(new, old) && is_subset(old, new)
}
