//! Converts built-in objects between their served and storage versions, and normalizes them for storage.

use std::borrow::Cow;

use coracle_api_meta::{Gvk, Value};
use coracle_api_rules::convert;
use coracle_api_schema as schema;

use super::{built_in, stored_rules, type_of};
use crate::storage::resources::Resource;

pub(crate) fn storage_version(gvk: &Gvk) -> Gvk {
    convert::storage_version(gvk)
}

/// Converts a built-in object to the served version. Custom resources go through `conversion`.
pub(crate) fn to_served(resource: &Resource, object: &mut Value) {
    if !resource.is_storage_version() {
        convert::convert(object, resource.gvk());
    }
}

/// Converts a built-in object to the storage version.
pub(crate) fn to_stored(resource: &Resource, object: &mut Value) {
    if !resource.is_storage_version() {
        convert::convert(object, &resource.storage);
    }
    if is_dra_v1beta1(resource) {
        stored_rules(resource).default(object);
    }
}

/// Returns whether this is `resource.k8s.io/v1beta1`, whose fields differ. Its objects are defaulted and validated in
/// the storage version.
pub(super) fn is_dra_v1beta1(resource: &Resource) -> bool {
    resource.version == "v1beta1" && resource.group == "resource.k8s.io"
}

pub(super) fn for_validation<'v>(resource: &Resource, object: &'v Value) -> Cow<'v, Value> {
    if !is_dra_v1beta1(resource) {
        return Cow::Borrowed(object);
    }
    let mut object = object.clone();
    to_stored(resource, &mut object);
    Cow::Owned(object)
}

/// Drops empty lists from a built-in object, as a round trip through upstream's protobuf storage does. CRDs and
/// APIServices keep theirs, because upstream stores them as JSON.
pub(crate) fn drop_empty_lists(resource: &Resource, object: &mut Value) {
    let is_json = matches!(resource.group.as_str(), "apiextensions.k8s.io" | "apiregistration.k8s.io");
    if let Some(ty) = type_of(resource).filter(|_| !is_json) {
        schema::drop_empty_lists(object, built_in(resource), ty);
    }
}
