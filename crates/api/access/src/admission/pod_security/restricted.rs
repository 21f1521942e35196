//! Checks of the restricted level, which requires pod hardening.

use std::collections::BTreeSet;

use coracle_api_meta::Value;
use coracle_api_meta::object::ObjectExt;

use super::super::list;
use super::baseline::{forbidden_seccomp_type, masked_proc_mount};
use super::checks::{
    Violation, describe_containers, describe_locations, has_user_namespace, is_windows, names_where, plural, quoted,
};

type Set = BTreeSet<String>;

/// The first minor version in which Windows pods are exempt from Linux-only checks.
const WINDOWS_EXEMPT_SINCE: u32 = 25;
const USER_NAMESPACES_SINCE: u32 = 35;
const VOLUMES: [&str; 9] = [
    "configMap",
    "csi",
    "downwardAPI",
    "emptyDir",
    "ephemeral",
    "image",
    "persistentVolumeClaim",
    "projected",
    "secret",
];

fn exempt(pod: &Value, minor: u32) -> bool {
    minor >= WINDOWS_EXEMPT_SINCE && is_windows(pod)
}

pub(super) fn allow_privilege_escalation(pod: &Value, minor: u32) -> Option<Violation> {
    const PATH: [&str; 2] = ["securityContext", "allowPrivilegeEscalation"];
    if exempt(pod, minor) {
        return None;
    }
    let names = names_where(pod, |container| container.at(&PATH) != Some(&Value::Bool(false)));
    (!names.is_empty()).then(|| {
        let detail = format!("{} must set securityContext.allowPrivilegeEscalation=false", describe_containers(&names));
        Violation::new("allowPrivilegeEscalation != false", detail)
    })
}

pub(super) fn capabilities(pod: &Value, minor: u32) -> Option<Violation> {
    if exempt(pod, minor) {
        return None;
    }
    let drops_all =
        |container: &Value| list(container, &["securityContext", "capabilities", "drop"]).any(|name| name == "ALL");
    let not_dropping = names_where(pod, |container| !drops_all(container));
    let mut added = Set::new();
    let adding = names_where(pod, |container| {
        let all = list(container, &["securityContext", "capabilities", "add"]).filter_map(Value::as_str);
        let extra: Vec<String> = all.filter(|name| *name != "NET_BIND_SERVICE").map(str::to_owned).collect();
        let forbidden = !extra.is_empty();
        added.extend(extra);
        forbidden
    });
    let mut details = Vec::new();
    if !not_dropping.is_empty() {
        details.push(format!(
            "{} must set securityContext.capabilities.drop=[\"ALL\"]",
            describe_containers(&not_dropping)
        ));
    }
    if !adding.is_empty() {
        details.push(format!(
            "{} must not include {} in securityContext.capabilities.add",
            describe_containers(&adding),
            quoted(&added)
        ));
    }
    (!details.is_empty()).then(|| Violation::new("unrestricted capabilities", details.join("; ")))
}

pub(super) fn proc_mount(pod: &Value, _: u32) -> Option<Violation> {
    masked_proc_mount(pod)
}

pub(super) fn volumes(pod: &Value, _: u32) -> Option<Violation> {
    let has = |volume: &Value, kind: &str| volume.get(kind).is_some_and(Value::is_object);
    let mut names = Vec::new();
    let mut kinds = Set::new();
    for volume in list(pod, &["spec", "volumes"]) {
        if VOLUMES.iter().any(|kind| has(volume, kind)) {
            continue;
        }
        names.push(volume.str_at(&["name"]));
        let fields = volume.as_object().into_iter().flat_map(|fields| fields.keys());
        let kind = fields.into_iter().find(|field| has(volume, field)).map_or("unknown", String::as_str);
        kinds.insert(kind.to_owned());
    }
    (!names.is_empty()).then(|| {
        let detail = format!(
            "{} {} {} {} {}",
            plural("volume", "volumes", names.len()),
            quoted(&names),
            plural("uses", "use", names.len()),
            plural("restricted volume type", "restricted volume types", kinds.len()),
            quoted(&kinds)
        );
        Violation::new("restricted volume types", detail)
    })
}

pub(super) fn run_as_non_root(pod: &Value, minor: u32) -> Option<Violation> {
    const REASON: &str = "runAsNonRoot != true";
    if minor >= USER_NAMESPACES_SINCE && has_user_namespace(pod) {
        return None;
    }
    let pod_setting = pod.at(&["spec", "securityContext", "runAsNonRoot"]).and_then(Value::as_bool);
    let setting = |container: &Value| container.at(&["securityContext", "runAsNonRoot"]).and_then(Value::as_bool);
    let explicitly_false = names_where(pod, |container| setting(container) == Some(false));
    if pod_setting == Some(false) || !explicitly_false.is_empty() {
        let locations = describe_locations(pod_setting == Some(false), &explicitly_false);
        return Some(Violation::new(REASON, format!("{locations} must not set securityContext.runAsNonRoot=false")));
    }
    let unset = names_where(pod, |container| setting(container).is_none() && pod_setting != Some(true));
    (!unset.is_empty()).then(|| {
        Violation::new(
            REASON,
            format!("pod or {} must set securityContext.runAsNonRoot=true", describe_containers(&unset)),
        )
    })
}

pub(super) fn run_as_user(pod: &Value, minor: u32) -> Option<Violation> {
    if minor >= USER_NAMESPACES_SINCE && has_user_namespace(pod) {
        return None;
    }
    let root = |owner: &Value, path: &[&str]| owner.at(path).and_then(Value::as_i64) == Some(0);
    let at_pod_level = root(pod, &["spec", "securityContext", "runAsUser"]);
    let names = names_where(pod, |container| root(container, &["securityContext", "runAsUser"]));
    (at_pod_level || !names.is_empty()).then(|| {
        Violation::new("runAsUser=0", format!("{} must not set runAsUser=0", describe_locations(at_pod_level, &names)))
    })
}

pub(super) fn seccomp_profile(pod: &Value, minor: u32) -> Option<Violation> {
    if exempt(pod, minor) {
        return None;
    }
    if let Some(violation) = forbidden_seccomp_type(pod) {
        return Some(violation);
    }
    let sets = |owner: &Value, path: &[&str]| owner.at(path).is_some_and(Value::is_object);
    if sets(pod, &["spec", "securityContext", "seccompProfile"]) {
        return None;
    }
    let unset = names_where(pod, |container| !sets(container, &["securityContext", "seccompProfile"]));
    (!unset.is_empty()).then(|| {
        let detail = format!(
            "pod or {} must set securityContext.seccompProfile.type to \"RuntimeDefault\" or \"Localhost\"",
            describe_containers(&unset)
        );
        Violation::new("seccompProfile", detail)
    })
}
