//! Legacy seccomp and AppArmor annotations, which predate the security context fields.

use std::collections::BTreeSet;

use coracle_api_meta::Value;
use coracle_json::json;

use super::all_containers;
use super::security::APP_ARMOR_BYTES_MAX;
use crate::cursor::{Cursor, Errors};
use crate::formats::{has_backsteps, is_absolute};

pub(crate) const APP_ARMOR: &str = "container.apparmor.security.beta.kubernetes.io/";
pub(super) const SECCOMP: &str = "container.seccomp.security.alpha.kubernetes.io/";
pub(super) const SECCOMP_POD: &str = "seccomp.security.alpha.kubernetes.io/pod";
const LOCAL: &str = "localhost/";

/// Converts an AppArmor annotation to the equivalent `appArmorProfile` field, if there is one.
pub(crate) fn app_armor(annotation: &str) -> Option<Value> {
    match annotation {
        "unconfined" => Some(json!({"type": "Unconfined"})),
        "runtime/default" => Some(json!({"type": "RuntimeDefault"})),
        _ => {
            let name = annotation.strip_prefix(LOCAL)?;
            let valid = !name.is_empty() && name.trim() == name && name.len() <= APP_ARMOR_BYTES_MAX;
            valid.then(|| json!({"type": "Localhost", "localhostProfile": name}))
        }
    }
}

fn is_profile(key: &str) -> bool {
    key == SECCOMP_POD || key.starts_with(SECCOMP) || key.starts_with(APP_ARMOR)
}

pub(super) fn well_formed(annotations: &Cursor<'_>, spec: &Cursor<'_>, errors: &mut Errors) {
    let mut profiles = annotations.entries();
    profiles.retain(|(key, _)| is_profile(key));
    if profiles.is_empty() {
        return;
    }
    let containers = all_containers(spec);
    let names: BTreeSet<&str> = containers.iter().map(|container| container.str_field("name")).collect();
    for (key, at) in profiles {
        match key.strip_prefix(APP_ARMOR) {
            Some(name) => app_armor_annotation(&at, name, names.contains(name), errors),
            None => seccomp_annotation(&annotations.get(key), errors),
        }
    }
}

/// Checks that the annotations of a new pod or a template match the fields.
pub(super) fn check(annotations: &Cursor<'_>, spec: &Cursor<'_>, errors: &mut Errors) {
    if !annotations.entries().iter().any(|(key, _)| is_profile(key)) {
        return;
    }
    let containers = all_containers(spec);
    let pod_context = spec.get("securityContext");
    let seccomp = pod_context.get("seccompProfile");
    let lookup = |key: &str| annotations.value().get(key).and_then(Value::as_str);
    matches_field("seccomp", &seccomp, &seccomp, lookup(SECCOMP_POD), errors);
    let is_windows = spec.get_path("os.name").str() == "windows";
    for container in &containers {
        let annotation = |prefix: &str| lookup(&format!("{prefix}{}", container.str_field("name")));
        let seccomp = container.get_path("securityContext.seccompProfile");
        let container_profile = container.get_path("securityContext.appArmorProfile");
        matches_field("seccomp", &seccomp, &seccomp, annotation(SECCOMP), errors);
        if !is_windows {
            let profile =
                if container_profile.exists() { container_profile.clone() } else { pod_context.get("appArmorProfile") };
            matches_field("apparmor", &container_profile, &profile, annotation(APP_ARMOR), errors);
        }
    }
}

fn app_armor_annotation(annotation: &Cursor<'_>, container: &str, container_exists: bool, errors: &mut Errors) {
    if !container_exists {
        annotation.invalid_as(errors, container, "container not found");
    }
    let value = annotation.str();
    if !matches!(value, "" | "runtime/default" | "unconfined") && !value.starts_with(LOCAL) {
        annotation.invalid(errors, format!("invalid AppArmor profile name: {value:?}"));
    }
}

fn seccomp_annotation(annotation: &Cursor<'_>, errors: &mut Errors) {
    match annotation.str() {
        "runtime/default" | "docker/default" | "unconfined" => {}
        value => match value.strip_prefix(LOCAL) {
            None => annotation.invalid(errors, "must be a valid seccomp profile"),
            Some(path) if is_absolute(path) => annotation.invalid_as(errors, path, "must be a relative path"),
            Some(path) if has_backsteps(path) => annotation.invalid_as(errors, path, "must not contain '..'"),
            Some(_) => {}
        },
    }
}

/// Checks one annotation against `profile`, which may be inherited from the pod, and reports at `at`. An empty
/// annotation matches no profile.
fn matches_field(
    profile_kind: &str,
    at: &Cursor<'_>,
    profile: &Cursor<'_>,
    annotation: Option<&str>,
    errors: &mut Errors,
) {
    let Some(annotation) = annotation else { return };
    let name = annotation.strip_prefix(LOCAL);
    let type_matches = match profile.str_field("type") {
        "Unconfined" => annotation == "unconfined",
        "RuntimeDefault" => {
            annotation == "runtime/default" || (profile_kind == "seccomp" && annotation == "docker/default")
        }
        "Localhost" => name.is_some(),
        _ => return,
    };
    if !type_matches {
        at.get("type").forbidden(errors, format!("{profile_kind} type in annotation and field must match"));
    } else if name.is_some_and(|name| name != profile.str_field("localhostProfile")) {
        at.get("localhostProfile")
            .forbidden(errors, format!("{profile_kind} profile in annotation and field must match"));
    }
}
