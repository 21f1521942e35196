//! Facts about volumes and claims.

use coracle_api_types::Object;
use coracle_api_types::k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};

/// Older than the fields, and stronger.
const CLASS: &str = "volume.beta.kubernetes.io/storage-class";

/// `None` when the claim names no class. Source: `GetPersistentVolumeClaimClass`.
#[must_use]
pub fn class_of_claim(claim: &PersistentVolumeClaim) -> Option<&str> {
    claim.annotation(CLASS).or_else(|| claim.spec.as_ref()?.storage_class_name.as_deref())
}

#[must_use]
pub fn class_of_volume(volume: &PersistentVolume) -> &str {
    let named = volume.annotation(CLASS).or_else(|| volume.spec.as_ref()?.storage_class_name.as_deref());
    named.unwrap_or_default()
}
