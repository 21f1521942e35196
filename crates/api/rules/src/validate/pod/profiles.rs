//! Legacy seccomp and AppArmor annotations, which predate the security context fields.

use std::collections::BTreeSet;

use coracle_api_meta::Value;
use coracle_json::json;

use super::all_containers;
use super::security::APP_ARMOR_BYTES_MAX;
use crate::at::{At, Errors};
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
            let good = !name.is_empty() && name.trim() == name && name.len() <= APP_ARMOR_BYTES_MAX;
            good.then(|| json!({"type": "Localhost", "localhostProfile": name}))
        }
    }
}

fn is_profile(key: &str) -> bool {
    key == SECCOMP_POD || key.starts_with(SECCOMP) || key.starts_with(APP_ARMOR)
}

pub(super) fn well_formed(annotations: &At<'_>, spec: &At<'_>, errors: &mut Errors) {
    let mut profiles = annotations.entries();
    profiles.retain(|(key, _)| is_profile(key));
    if profiles.is_empty() {
        return;
    }
    let containers = all_containers(spec);
    let names: BTreeSet<&str> = containers.iter().map(|container| container.text("name")).collect();
    for (key, place) in profiles {
        match key.strip_prefix(APP_ARMOR) {
            Some(name) => app_armor_annotation(&place, name, names.contains(name), errors),
            None => seccomp_annotation(&annotations.get(key), errors),
        }
    }
}

/// Checks that the annotations of a new pod or a template match the fields.
pub(super) fn check(annotations: &At<'_>, spec: &At<'_>, errors: &mut Errors) {
    if !annotations.entries().iter().any(|(key, _)| is_profile(key)) {
        return;
    }
    let containers = all_containers(spec);
    let of_pod = spec.get("securityContext");
    let seccomp = of_pod.get("seccompProfile");
    let said = |key: &str| annotations.value().get(key).and_then(Value::as_str);
    agree("seccomp", &seccomp, &seccomp, said(SECCOMP_POD), errors);
    let is_windows = spec.dig("os.name").str() == "windows";
    for container in &containers {
        let annotation = |prefix: &str| said(&format!("{prefix}{}", container.text("name")));
        let (seccomp, own) =
            (container.dig("securityContext.seccompProfile"), container.dig("securityContext.appArmorProfile"));
        agree("seccomp", &seccomp, &seccomp, annotation(SECCOMP), errors);
        if !is_windows {
            let profile = if own.exists() { own.clone() } else { of_pod.get("appArmorProfile") };
            agree("apparmor", &own, &profile, annotation(APP_ARMOR), errors);
        }
    }
}

fn app_armor_annotation(annotation: &At<'_>, container: &str, is_there: bool, errors: &mut Errors) {
    if !is_there {
        annotation.invalid_as(errors, container, "container not found");
    }
    let text = annotation.str();
    if !matches!(text, "" | "runtime/default" | "unconfined") && !text.starts_with(LOCAL) {
        annotation.invalid(errors, format!("invalid AppArmor profile name: {text:?}"));
    }
}

fn seccomp_annotation(annotation: &At<'_>, errors: &mut Errors) {
    match annotation.str() {
        "runtime/default" | "docker/default" | "unconfined" => {}
        text => match text.strip_prefix(LOCAL) {
            None => annotation.invalid(errors, "must be a valid seccomp profile"),
            Some(path) if is_absolute(path) => annotation.invalid_as(errors, path, "must be a relative path"),
            Some(path) if has_backsteps(path) => annotation.invalid_as(errors, path, "must not contain '..'"),
            Some(_) => {}
        },
    }
}

/// Checks one annotation against `profile`, which may be inherited from the pod, and reports at `at`. An empty
/// annotation matches no profile.
fn agree(what: &str, place: &At<'_>, profile: &At<'_>, annotation: Option<&str>, errors: &mut Errors) {
    let Some(annotation) = annotation else { return };
    let name = annotation.strip_prefix(LOCAL);
    let is_same = match profile.text("type") {
        "Unconfined" => annotation == "unconfined",
        "RuntimeDefault" => annotation == "runtime/default" || (what == "seccomp" && annotation == "docker/default"),
        "Localhost" => name.is_some(),
        _ => return,
    };
    if !is_same {
        place.get("type").forbidden(errors, format!("{what} type in annotation and field must match"));
    } else if name.is_some_and(|name| name != profile.text("localhostProfile")) {
        place.get("localhostProfile").forbidden(errors, format!("{what} profile in annotation and field must match"));
    }
}
