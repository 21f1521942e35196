//! PV and PVC helpers.

use coracle_api_types::Object;
use coracle_api_types::k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};

/// Legacy annotation that takes precedence over `storageClassName`.
const CLASS: &str = "volume.beta.kubernetes.io/storage-class";

/// Returns the PVC's storage class, if set. Source: `GetPersistentVolumeClaimClass`.
#[must_use]
pub fn class_of_claim(claim: &PersistentVolumeClaim) -> Option<&str> {
    claim.annotation(CLASS).or_else(|| claim.spec.as_ref()?.storage_class_name.as_deref())
}

/// Returns the PV's StorageClass, for which the legacy annotation takes precedence; empty if it has none.
#[must_use]
pub fn class_of_volume(volume: &PersistentVolume) -> &str {
    let named = volume.annotation(CLASS).or_else(|| volume.spec.as_ref()?.storage_class_name.as_deref());
    named.unwrap_or_default()
}
