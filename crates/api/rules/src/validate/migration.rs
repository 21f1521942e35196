//! Validation of StorageVersionMigrations.

use coracle_api_meta::names;

use crate::cursor::{Cursor, Errors};
use crate::meta;

pub fn migration(migration: &Cursor<'_>, errors: &mut Errors) {
    let resource = migration.get_path("spec.resource.resource");
    if resource.is_empty() {
        resource.required(errors, "resource is required to be set");
    } else {
        resource.invalid_all(errors, names::is_dns1035_label(resource.str()));
    }

    let group = migration.get_path("spec.resource.group");
    if !group.is_empty() {
        group.invalid_all(errors, names::is_dns1123_subdomain(group.str()));
    }
}

pub fn update(new: &Cursor<'_>, old: &Cursor<'_>, errors: &mut Errors) {
    new.get("spec").immutable(errors, &old.get("spec"));
}

pub fn status(new: &Cursor<'_>, old: &Cursor<'_>, errors: &mut Errors) {
    let version = new.get_path("status.resourceVersion");
    if !version.is_empty()
        && (version.str().starts_with('0') || !version.str().bytes().all(|byte| byte.is_ascii_digit()))
    {
        version.invalid(errors, format!("resource version is not well formed: {}", version.str()));
    }
    if !old.get_path("status.resourceVersion").is_empty() {
        version.immutable(errors, &old.get_path("status.resourceVersion"));
    }

    let conditions = new.get_path("status.conditions");
    meta::conditions(&conditions, errors);
    if is_true(new, "Succeeded") && is_true(new, "Failed") {
        conditions.invalid(errors, "Both success and failed conditions cannot be true at the same time");
    }
    for (kind, name) in [("Succeeded", "Success"), ("Failed", "Failed")] {
        if is_true(old, kind) && !is_true(new, kind) {
            conditions.invalid(errors, format!("{name} condition cannot be set to false once it is true"));
        }
    }
}

fn is_true(migration: &Cursor<'_>, kind: &str) -> bool {
    let conditions = migration.get_path("status.conditions").items();
    conditions.iter().any(|condition| condition.str_field("type") == kind && condition.str_field("status") == "True")
}
