//! Warnings about pods and pod templates. Source: `pkg/api/pod/warnings.go`.

use std::collections::{BTreeMap, BTreeSet};

use coracle_api_meta::{FieldPath, ObjectExt, Value, names};
use coracle_api_schema::Capped as _;

use super::overlaps;
use super::profiles::{self, APP_ARMOR, SECCOMP, SECCOMP_POD};
use crate::cursor::Cursor;
use crate::equality::semantic_eq;
use crate::validate::warnings::{claim_spec, deprecated_label, fractional_bytes, ip, selector_term};

/// Maximum number of earlier items that each item is compared with.
pub(super) const COMPARED_MAX: usize = 256;

pub(super) fn remaining_capacity(warnings: &[String]) -> usize {
    coracle_api_schema::REPORTS_MAX.saturating_sub(warnings.len())
}

const HOSTNAME_MESSAGE: &str = "which can result in surprising behavior; a DNS label is recommended";

pub fn pod(pod: &Value, old: Option<&Value>) -> Vec<String> {
    if old.is_some() {
        return Vec::new();
    }
    let mut warnings = Vec::new();
    let messages = names::is_dns1123_label(pod.name());
    if !messages.is_empty() {
        warnings.push_capped(format!(
            "metadata.name: this is used in the Pod's hostname, {HOSTNAME_MESSAGE}: [{}]",
            messages.join(" ")
        ));
    }
    template(&Cursor::root(pod), false, &mut warnings);
    warnings
}

/// Returns the AppArmor warnings for a new pod. Call it before the annotations are copied to fields.
#[must_use]
pub fn new_pod(pod: &Value) -> Vec<String> {
    let pod = Cursor::root(pod);
    let spec = pod.get("spec");
    let annotations = pod.get("metadata").get("annotations");
    let any = annotations.entries().iter().any(|(key, _)| key.starts_with(APP_ARMOR));
    if !any || spec.get("os").str_field("name") == "windows" {
        return Vec::new();
    }
    let profile = spec.get("securityContext").get("appArmorProfile");
    let containers = super::all_containers(&spec);
    containers.iter().filter_map(|container| app_armor_annotation(container, &annotations, &profile)).collect()
}

pub fn pod_template(object: &Value, old: Option<&Value>) -> Vec<String> {
    let mut warnings = Vec::new();
    template_at(object, old, &["template"], &mut warnings);
    warnings
}

/// Warnings for Deployments and ReplicaSets.
pub fn workload(workload: &Value, old: Option<&Value>) -> Vec<String> {
    let mut warnings = pod_names(workload, old);
    template_at(workload, old, &["spec", "template"], &mut warnings);
    warnings
}

pub fn replication_controller(controller: &Value, old: Option<&Value>) -> Vec<String> {
    let mut warnings = pod_names(controller, old);
    // Upstream checks the old template here.
    match old {
        Some(old) if old.at(&["spec"]) != controller.at(&["spec"]) => {
            template_at(old, None, &["spec", "template"], &mut warnings);
        }
        Some(_) => {}
        None => template_at(controller, None, &["spec", "template"], &mut warnings),
    }
    warnings
}

pub fn template_only(workload: &Value, old: Option<&Value>) -> Vec<String> {
    let mut warnings = Vec::new();
    template_at(workload, old, &["spec", "template"], &mut warnings);
    warnings
}

pub fn stateful_set(set: &Value, old: Option<&Value>) -> Vec<String> {
    let mut warnings = template_only(set, old);
    let spec = Cursor::root(set).get("spec");
    for claim in spec.get("volumeClaimTemplates").items() {
        // Upstream omits `spec` from the path on create and capitalizes it on update.
        let at = if old.is_some() { claim.get("Spec") } else { claim.clone() };
        claim_spec(&at.with_value(claim.get("spec").value()), &mut warnings);
    }
    if spec.int_field("revisionHistoryLimit") < 0 {
        warnings.push_capped(
            "spec.revisionHistoryLimit: a negative value retains all historical revisions; a value >= 0 is recommended"
                .to_owned(),
        );
    }
    warnings
}

pub fn job(job: &Value, old: Option<&Value>) -> Vec<String> {
    let mut warnings = pod_names(job, old);
    job_spec(job, old, &["spec"], &mut warnings);
    warnings
}

pub fn cron_job(job: &Value, old: Option<&Value>) -> Vec<String> {
    let mut warnings = pod_names(job, old);
    job_spec(job, old, &["spec", "jobTemplate", "spec"], &mut warnings);
    if old.is_some() && job.str_at(&["spec", "schedule"]).contains("TZ") {
        warnings.push_capped(
            "cannot use TZ or CRON_TZ in spec.spec.schedule, use timeZone instead, see https://kubernetes.io/docs/concepts/workloads/controllers/cron-jobs/ for more details"
                .to_owned(),
        );
    }
    warnings
}

const COMPLETIONS_MAX: i64 = 100_000;
const PARALLELISM_MAX: i64 = 10_000;

fn job_spec(job: &Value, old: Option<&Value>, path: &[&str], warnings: &mut Vec<String>) {
    if old.is_some_and(|old| old.at(&["spec"]) == job.at(&["spec"])) {
        return;
    }
    let spec = job.at(path).unwrap_or(&Value::Null);
    let number = |field: &str| spec.get(field).and_then(Value::as_i64).unwrap_or_default();
    if spec.str_at(&["completionMode"]) == "Indexed"
        && number("completions") > COMPLETIONS_MAX
        && number("parallelism") > PARALLELISM_MAX
    {
        warnings.push_capped(format!(
            "{}: In Indexed Jobs with a number of completions higher than 10^5 and a parallelism higher than 10^4, Kubernetes might not be able to track completedIndexes when a big number of indexes fail",
            path.join(".")
        ));
    }
    let mut template_path = path.to_vec();
    template_path.push("template");
    template_at(job, None, &template_path, warnings);
}

fn pod_names(workload: &Value, old: Option<&Value>) -> Vec<String> {
    let messages = names::is_dns1123_label(workload.name());
    if old.is_some() || messages.is_empty() {
        return Vec::new();
    }
    let message = messages.join(" ");
    vec![format!("metadata.name: this is used in Pod names and hostnames, {HOSTNAME_MESSAGE}: [{message}]")]
}

/// Adds warnings for the template at `path`, if the object is new or the top-level field that holds the template
/// changed.
fn template_at(object: &Value, old: Option<&Value>, path: &[&str], warnings: &mut Vec<String>) {
    let part = |object: &Value| object.at(path.get(..1).unwrap_or_default()).cloned().unwrap_or_default();
    if old.is_some_and(|old| crate::equality::semantic_eq(&part(object), &part(old))) {
        return;
    }
    let Some(found) = object.at(path) else { return };
    let mut template_path = FieldPath::default();
    for (index, field) in path.iter().enumerate() {
        template_path = if index == 0 { FieldPath::new(field) } else { template_path.child(field) };
    }
    template(&Cursor::at_path(found, template_path), true, warnings);
}

fn template(template: &Cursor<'_>, is_template: bool, warnings: &mut Vec<String>) {
    let spec = template.get("spec");
    let annotations = template.get("metadata").get("annotations");
    for (key, at) in spec.get("nodeSelector").entries() {
        if let Some(message) = deprecated_label(key) {
            warnings.push_capped(format!("{}: {message}", at.path()));
        }
    }
    node_affinity(&spec.get("affinity").get("nodeAffinity"), warnings);
    for constraint in spec.get("topologySpreadConstraints").items() {
        let key = constraint.get("topologyKey");
        if let Some(message) = deprecated_label(key.str()) {
            warnings.push_capped(format!("{}: {} is {message}", key.path(), key.str()));
        }
        no_selector(&constraint, warnings);
    }
    removed_annotations(&annotations, warnings);
    spec.get("volumes").items().iter().for_each(|volume| removed_volume(volume, warnings));
    overlaps::volumes(&spec.get("volumes"), warnings);
    duplicates(&spec.get("hostAliases"), "ip", "ip", warnings);
    let secrets = spec.get("imagePullSecrets");
    duplicates(&secrets, "name", "name", warnings);
    for name in secrets.items().iter().map(|secret| secret.get("name")).filter(Cursor::is_empty) {
        warnings.push_capped(format!("{}: invalid empty name \"\"", name.path()));
    }
    for resource in ["memory", "ephemeral-storage"] {
        fractional_bytes(&spec.get("overhead").key(resource), warnings);
    }
    profiles_and_containers(&spec, &annotations, is_template, warnings);
    let containers = super::all_containers(&spec);
    ports(&containers, warnings);
    port_names(&containers, warnings);
    let grace = spec.get("terminationGracePeriodSeconds");
    if grace.int() < 0 {
        let message = "must be >= 0; negative values are invalid and will be treated as 1";
        warnings.push_capped(format!("{}: {message}", grace.path()));
    }
    for kind in ["podAffinity", "podAntiAffinity"].into_iter().filter(|_| spec.has("affinity")) {
        let affinity = spec.get("affinity").get(kind);
        for term in affinity.get("requiredDuringSchedulingIgnoredDuringExecution").items() {
            no_selector(&term, warnings);
        }
        for term in affinity.get("preferredDuringSchedulingIgnoredDuringExecution").items() {
            no_selector(&term.get("podAffinityTerm"), warnings);
        }
    }
    spec.get("dnsConfig").get("nameservers").items().iter().for_each(|server| ip(server, warnings));
    spec.get("hostAliases").items().iter().for_each(|alias| ip(&alias.get("ip"), warnings));
}

fn node_affinity(affinity: &Cursor<'_>, warnings: &mut Vec<String>) {
    if !affinity.exists() {
        return;
    }
    let required = affinity.get("requiredDuringSchedulingIgnoredDuringExecution");
    for term in required.get("nodeSelectorTerms").items() {
        selector_term(&term, false, warnings);
    }
    for term in affinity.get("preferredDuringSchedulingIgnoredDuringExecution").items() {
        selector_term(&term.get("preference"), true, warnings);
    }
}

fn no_selector(term: &Cursor<'_>, warnings: &mut Vec<String>) {
    let selector = term.get("labelSelector");
    if !selector.exists() {
        warnings.push_capped(format!("{}: a null labelSelector results in matching no pod", selector.path()));
    }
}

const REMOVED_ANNOTATIONS: [(&str, &str); 3] = [
    (
        "scheduler.alpha.kubernetes.io/critical-pod",
        r#"non-functional in v1.16+; use the "priorityClassName" field instead"#,
    ),
    ("security.alpha.kubernetes.io/sysctls", r#"non-functional in v1.11+; use the "sysctls" field instead"#),
    ("security.alpha.kubernetes.io/unsafe-sysctls", r#"non-functional in v1.11+; use the "sysctls" field instead"#),
];

fn removed_annotations(annotations: &Cursor<'_>, warnings: &mut Vec<String>) {
    for (key, message) in REMOVED_ANNOTATIONS {
        if annotations.has(key) {
            warnings.push_capped(format!("{}: {message}", annotations.key(key).path()));
        }
    }
}

/// Removed volume plugins: the field, its name in upstream's warning, and the message.
const REMOVED_VOLUMES: [(&str, &str, &str); 9] = [
    ("photonPersistentDisk", "photonPersistentDisk", "deprecated in v1.11, non-functional in v1.16+"),
    ("gitRepo", "gitRepo", "deprecated in v1.11, and disabled by default in v1.33+"),
    ("scaleIO", "scaleIO", "deprecated in v1.16, non-functional in v1.22+"),
    ("flocker", "flocker", "deprecated in v1.22, non-functional in v1.25+"),
    ("storageos", "storageOS", "deprecated in v1.22, non-functional in v1.25+"),
    ("quobyte", "quobyte", "deprecated in v1.22, non-functional in v1.25+"),
    ("glusterfs", "glusterfs", "deprecated in v1.25, non-functional in v1.26+"),
    ("cephfs", "cephfs", "deprecated in v1.28, non-functional in v1.31+"),
    ("rbd", "rbd", "deprecated in v1.28, non-functional in v1.31+"),
];

fn removed_volume(volume: &Cursor<'_>, warnings: &mut Vec<String>) {
    for (field, reported, message) in REMOVED_VOLUMES.iter().filter(|(field, ..)| volume.has(field)) {
        debug_assert!(!field.is_empty());
        warnings.push_capped(format!("{}: {message}", volume.get(reported).path()));
    }
    let template = volume.get("ephemeral").get("volumeClaimTemplate");
    if template.exists() {
        claim_spec(&template.get("spec"), warnings);
    }
}

/// Warns about items whose `field` repeats that of an earlier item.
fn duplicates(list: &Cursor<'_>, field: &'static str, what: &str, warnings: &mut Vec<String>) {
    let mut seen = BTreeSet::new();
    for name in list.items().iter().map(|item| item.get(field)) {
        if !seen.insert(name.str()) {
            warnings.push_capped(format!("{}: duplicate {what} {:?}", name.path(), name.str()));
        }
    }
}

const SECCOMP_MESSAGE: &str = r#"non-functional in v1.27+; use the "seccompProfile" field instead"#;

/// Adds warnings for seccomp and AppArmor annotations, and the other per-container warnings.
fn profiles_and_containers(spec: &Cursor<'_>, annotations: &Cursor<'_>, is_template: bool, warnings: &mut Vec<String>) {
    if !spec.get("securityContext").has("seccompProfile") && annotations.has(SECCOMP_POD) {
        warnings.push_capped(format!("{}: {SECCOMP_MESSAGE}", annotations.key(SECCOMP_POD).path()));
    }
    let pod_profile = spec.get("securityContext").get("appArmorProfile");
    for container in super::all_containers(spec) {
        let context = container.get("securityContext");
        let seccomp = [SECCOMP, container.str_field("name")].concat();
        if !context.has("seccompProfile") && annotations.has(&seccomp) {
            warnings.push_capped(format!("{}: {SECCOMP_MESSAGE}", annotations.key(&seccomp).path()));
        }
        if is_template {
            warnings.extend_capped(app_armor_annotation(&container, annotations, &pod_profile));
        }
        let resources = container.get("resources");
        for resource in ["memory", "ephemeral-storage"] {
            for list in ["limits", "requests"] {
                fractional_bytes(&resources.get(list).key(resource), warnings);
            }
        }
        hidden_variables(&container, warnings);
    }
}

/// Warns about an AppArmor profile that is set only by annotation, unless it equals the pod's profile.
fn app_armor_annotation(container: &Cursor<'_>, annotations: &Cursor<'_>, pod_profile: &Cursor<'_>) -> Option<String> {
    let key = format!("{APP_ARMOR}{}", container.str_field("name"));
    let annotation = annotations.value().get(key.as_str())?.as_str()?;
    let matches_pod = profiles::app_armor(annotation).is_some_and(|profile| semantic_eq(&profile, pod_profile.value()));
    if container.get("securityContext").has("appArmorProfile") || matches_pod {
        return None;
    }
    let message = r#"deprecated since v1.30; use the "appArmorProfile" field instead"#;
    Some(format!("{}: {message}", annotations.key(&key).path()))
}

fn hidden_variables(container: &Cursor<'_>, warnings: &mut Vec<String>) {
    let mut seen = BTreeSet::new();
    for variable in container.get("env").items() {
        let name = variable.str_field("name");
        let value = variable.str_field("value");
        let is_repeated = !seen.insert(name);
        let reference = format!("$({name})");
        let hides = variable.has("valueFrom") || value == reference || !value.contains(&reference);
        if is_repeated && hides {
            let message = format!("hides previous definition of {name:?}, which may be dropped when using apply");
            warnings.push_capped(format!("{}: {message}", variable.path()));
        }
    }
}

fn ports(containers: &[Cursor<'_>], warnings: &mut Vec<String>) {
    let mut seen: BTreeMap<(i64, &str), Vec<Cursor<'_>>> = BTreeMap::new();
    for port in containers.iter().flat_map(|container| container.get("ports").items()) {
        let ip = port.str_field("hostIP");
        let host = port.int_field("hostPort");
        if !ip.is_empty() && host == 0 {
            warnings.push_capped(format!(
                "{}: hostIP set without hostPort: {{Name:{} HostPort:0 ContainerPort:{} Protocol:{} HostIP:{ip}}}",
                port.path(),
                port.str_field("name"),
                port.int_field("containerPort"),
                port.str_field("protocol"),
            ));
        }
        let others = seen.entry((port.int_field("containerPort"), port.str_field("protocol"))).or_default();
        for other in others.iter().take(remaining_capacity(warnings)) {
            let other_ip = other.str_field("hostIP");
            let other_host = other.int_field("hostPort");
            let what = if ip == other_ip && host == other_host {
                "duplicate"
            } else if host == 0 || other_host == 0 {
                "overlapping"
            } else if host == other_host && ip.is_empty() != other_ip.is_empty() {
                "dangerously ambiguous"
            } else {
                continue;
            };
            warnings.push_capped(format!("{}: {what} port definition with {}", port.path(), other.path()));
        }
        if others.len() < COMPARED_MAX {
            others.push(port);
        }
    }
}

fn port_names(containers: &[Cursor<'_>], warnings: &mut Vec<String>) {
    let mut seen: BTreeMap<&str, Cursor<'_>> = BTreeMap::new();
    for port in containers.iter().flat_map(|container| container.get("ports").items()) {
        let name = port.str_field("name");
        if name.is_empty() {
            continue;
        }
        match seen.get(name) {
            Some(other) => {
                let other = other.path();
                warnings.push_capped(format!(
                    "{}: duplicate port name {name:?} with {other}, services and probes that select ports by name will use {other}",
                    port.path()
                ));
            }
            None => drop(seen.insert(name, port)),
        }
    }
}
