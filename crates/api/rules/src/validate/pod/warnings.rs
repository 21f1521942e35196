//! Warnings about pods and pod templates. Source: `pkg/api/pod/warnings.go`.

use std::collections::{BTreeMap, BTreeSet};

use coracle_api_meta::{FieldPath, ObjectExt, Value, names};

use super::overlaps;
use super::profiles::{self, APP_ARMOR, SECCOMP, SECCOMP_POD};
use crate::at::At;
use crate::same::same;
use crate::validate::warnings::{claim_spec, deprecated_label, fraction, ip, selector_term};

/// Maximum number of earlier items that each item is compared with.
pub(super) const COMPARED_MAX: usize = 256;
/// Limit on collected warnings; more than fit in a response.
const WARNINGS_MAX: usize = 1000;

pub(super) fn room(warnings: &[String]) -> usize {
    WARNINGS_MAX.saturating_sub(warnings.len())
}

const HOST_TEXT: &str = "which can result in surprising behavior; a DNS label is recommended";

pub fn pod(pod: &Value, old: Option<&Value>) -> Vec<String> {
    if old.is_some() {
        return Vec::new();
    }
    let mut warnings = Vec::new();
    let texts = names::is_dns1123_label(pod.name());
    if !texts.is_empty() {
        warnings.push(format!("metadata.name: this is used in the Pod's hostname, {HOST_TEXT}: [{}]", texts.join(" ")));
    }
    template(&At::root(pod), false, &mut warnings);
    warnings
}

/// Returns the AppArmor warnings for a new pod. Call it before the annotations are copied to fields.
#[must_use]
pub fn new_pod(pod: &Value) -> Vec<String> {
    let pod = At::root(pod);
    let (spec, annotations) = (pod.get("spec"), pod.get("metadata").get("annotations"));
    let any = annotations.entries().iter().any(|(key, _)| key.starts_with(APP_ARMOR));
    if !any || spec.get("os").text("name") == "windows" {
        return Vec::new();
    }
    let profile = spec.get("securityContext").get("appArmorProfile");
    let containers = super::all_containers(&spec);
    containers.iter().filter_map(|container| old_profile(container, &annotations, &profile)).collect()
}

pub fn pod_template(object: &Value, old: Option<&Value>) -> Vec<String> {
    let mut warnings = Vec::new();
    at(object, old, &["template"], &mut warnings);
    warnings
}

/// Warnings for Deployments and ReplicaSets.
pub fn workload(workload: &Value, old: Option<&Value>) -> Vec<String> {
    let mut warnings = pod_names(workload, old);
    at(workload, old, &["spec", "template"], &mut warnings);
    warnings
}

pub fn replication_controller(controller: &Value, old: Option<&Value>) -> Vec<String> {
    let mut warnings = pod_names(controller, old);
    // Upstream checks the old template here.
    match old {
        Some(old) if old.at(&["spec"]) != controller.at(&["spec"]) => {
            at(old, None, &["spec", "template"], &mut warnings);
        }
        Some(_) => {}
        None => at(controller, None, &["spec", "template"], &mut warnings),
    }
    warnings
}

pub fn template_only(workload: &Value, old: Option<&Value>) -> Vec<String> {
    let mut warnings = Vec::new();
    at(workload, old, &["spec", "template"], &mut warnings);
    warnings
}

pub fn stateful_set(set: &Value, old: Option<&Value>) -> Vec<String> {
    let mut warnings = template_only(set, old);
    let spec = At::root(set).get("spec");
    for claim in spec.get("volumeClaimTemplates").items() {
        // Upstream omits `spec` from the path on create and capitalizes it on update.
        let place = if old.is_some() { claim.get("Spec") } else { claim.clone() };
        claim_spec(&place.with(claim.get("spec").value()), &mut warnings);
    }
    if spec.number("revisionHistoryLimit") < 0 {
        warnings.push(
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
        warnings.push(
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
        warnings.push(format!(
            "{}: In Indexed Jobs with a number of completions higher than 10^5 and a parallelism higher than 10^4, Kubernetes might not be able to track completedIndexes when a big number of indexes fail",
            path.join(".")
        ));
    }
    let mut place = path.to_vec();
    place.push("template");
    at(job, None, &place, warnings);
}

fn pod_names(workload: &Value, old: Option<&Value>) -> Vec<String> {
    let texts = names::is_dns1123_label(workload.name());
    if old.is_some() || texts.is_empty() {
        return Vec::new();
    }
    let text = texts.join(" ");
    vec![format!("metadata.name: this is used in Pod names and hostnames, {HOST_TEXT}: [{text}]")]
}

/// Adds warnings for the template at `path`, if the object is new or the top-level field that holds the template
/// changed.
fn at(object: &Value, old: Option<&Value>, path: &[&str], warnings: &mut Vec<String>) {
    let part = |object: &Value| object.at(path.get(..1).unwrap_or_default()).cloned().unwrap_or_default();
    if old.is_some_and(|old| crate::same::same(&part(object), &part(old))) {
        return;
    }
    let Some(found) = object.at(path) else { return };
    let mut place = FieldPath::default();
    for (index, field) in path.iter().enumerate() {
        place = if index == 0 { FieldPath::new(field) } else { place.child(field) };
    }
    template(&At::placed(found, place), true, warnings);
}

fn template(template: &At<'_>, is_template: bool, warnings: &mut Vec<String>) {
    let spec = template.get("spec");
    let annotations = template.get("metadata").get("annotations");
    for (key, place) in spec.get("nodeSelector").entries() {
        if let Some(text) = deprecated_label(key) {
            warnings.push(format!("{}: {text}", place.path()));
        }
    }
    node_affinity(&spec.get("affinity").get("nodeAffinity"), warnings);
    for constraint in spec.get("topologySpreadConstraints").items() {
        let key = constraint.get("topologyKey");
        if let Some(text) = deprecated_label(key.str()) {
            warnings.push(format!("{}: {} is {text}", key.path(), key.str()));
        }
        no_selector(&constraint, warnings);
    }
    dead_annotations(&annotations, warnings);
    spec.get("volumes").items().iter().for_each(|volume| dead_volume(volume, warnings));
    overlaps::volumes(&spec.get("volumes"), warnings);
    repeated(&spec.get("hostAliases"), "ip", "ip", warnings);
    let secrets = spec.get("imagePullSecrets");
    repeated(&secrets, "name", "name", warnings);
    for name in secrets.items().iter().map(|secret| secret.get("name")).filter(At::is_empty) {
        warnings.push(format!("{}: invalid empty name \"\"", name.path()));
    }
    for resource in ["memory", "ephemeral-storage"] {
        fraction(&spec.get("overhead").key(resource), warnings);
    }
    dead_profiles(&spec, &annotations, is_template, warnings);
    let containers = super::all_containers(&spec);
    ports(&containers, warnings);
    port_names(&containers, warnings);
    let grace = spec.get("terminationGracePeriodSeconds");
    if grace.int() < 0 {
        let text = "must be >= 0; negative values are invalid and will be treated as 1";
        warnings.push(format!("{}: {text}", grace.path()));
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

fn node_affinity(affinity: &At<'_>, warnings: &mut Vec<String>) {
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

fn no_selector(term: &At<'_>, warnings: &mut Vec<String>) {
    let selector = term.get("labelSelector");
    if !selector.exists() {
        warnings.push(format!("{}: a null labelSelector results in matching no pod", selector.path()));
    }
}

const DEAD_ANNOTATIONS: [(&str, &str); 3] = [
    (
        "scheduler.alpha.kubernetes.io/critical-pod",
        r#"non-functional in v1.16+; use the "priorityClassName" field instead"#,
    ),
    ("security.alpha.kubernetes.io/sysctls", r#"non-functional in v1.11+; use the "sysctls" field instead"#),
    ("security.alpha.kubernetes.io/unsafe-sysctls", r#"non-functional in v1.11+; use the "sysctls" field instead"#),
];

fn dead_annotations(annotations: &At<'_>, warnings: &mut Vec<String>) {
    for (key, text) in DEAD_ANNOTATIONS {
        if annotations.has(key) {
            warnings.push(format!("{}: {text}", annotations.key(key).path()));
        }
    }
}

/// Removed volume plugins: the field, its name in upstream's warning, and the message.
const DEAD_VOLUMES: [(&str, &str, &str); 9] = [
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

fn dead_volume(volume: &At<'_>, warnings: &mut Vec<String>) {
    for (field, shown, text) in DEAD_VOLUMES.iter().filter(|(field, ..)| volume.has(field)) {
        debug_assert!(!field.is_empty());
        warnings.push(format!("{}: {text}", volume.get(shown).path()));
    }
    let template = volume.get("ephemeral").get("volumeClaimTemplate");
    if template.exists() {
        claim_spec(&template.get("spec"), warnings);
    }
}

/// Warns about items whose `field` repeats that of an earlier item.
fn repeated(list: &At<'_>, field: &'static str, what: &str, warnings: &mut Vec<String>) {
    let mut seen = BTreeSet::new();
    for name in list.items().iter().map(|item| item.get(field)) {
        if !seen.insert(name.str()) {
            warnings.push(format!("{}: duplicate {what} {:?}", name.path(), name.str()));
        }
    }
}

const SECCOMP_TEXT: &str = r#"non-functional in v1.27+; use the "seccompProfile" field instead"#;

/// Adds warnings for seccomp and AppArmor annotations, and the other per-container warnings.
fn dead_profiles(spec: &At<'_>, annotations: &At<'_>, is_template: bool, warnings: &mut Vec<String>) {
    if !spec.get("securityContext").has("seccompProfile") && annotations.has(SECCOMP_POD) {
        warnings.push(format!("{}: {SECCOMP_TEXT}", annotations.key(SECCOMP_POD).path()));
    }
    let pod_profile = spec.get("securityContext").get("appArmorProfile");
    for container in super::all_containers(spec) {
        let context = container.get("securityContext");
        let seccomp = [SECCOMP, container.text("name")].concat();
        if !context.has("seccompProfile") && annotations.has(&seccomp) {
            warnings.push(format!("{}: {SECCOMP_TEXT}", annotations.key(&seccomp).path()));
        }
        if is_template {
            warnings.extend(old_profile(&container, annotations, &pod_profile));
        }
        let resources = container.get("resources");
        for resource in ["memory", "ephemeral-storage"] {
            for list in ["limits", "requests"] {
                fraction(&resources.get(list).key(resource), warnings);
            }
        }
        hidden_variables(&container, warnings);
    }
}

/// Warns about an AppArmor profile that is set only by annotation, unless it equals the pod's profile.
fn old_profile(container: &At<'_>, annotations: &At<'_>, pod_profile: &At<'_>) -> Option<String> {
    let key = format!("{APP_ARMOR}{}", container.text("name"));
    let annotation = annotations.value().get(key.as_str())?.as_str()?;
    let is_said = profiles::app_armor(annotation).is_some_and(|profile| same(&profile, pod_profile.value()));
    if container.get("securityContext").has("appArmorProfile") || is_said {
        return None;
    }
    let text = r#"deprecated since v1.30; use the "appArmorProfile" field instead"#;
    Some(format!("{}: {text}", annotations.key(&key).path()))
}

fn hidden_variables(container: &At<'_>, warnings: &mut Vec<String>) {
    let mut seen = BTreeSet::new();
    for variable in container.get("env").items() {
        let (name, value) = (variable.text("name"), variable.text("value"));
        let earlier = !seen.insert(name);
        let reference = format!("$({name})");
        let bad = variable.has("valueFrom") || value == reference || !value.contains(&reference);
        if earlier && bad {
            let text = format!("hides previous definition of {name:?}, which may be dropped when using apply");
            warnings.push(format!("{}: {text}", variable.path()));
        }
    }
}

fn ports(containers: &[At<'_>], warnings: &mut Vec<String>) {
    let mut seen: BTreeMap<(i64, &str), Vec<At<'_>>> = BTreeMap::new();
    for port in containers.iter().flat_map(|container| container.get("ports").items()) {
        let (ip, host) = (port.text("hostIP"), port.number("hostPort"));
        if !ip.is_empty() && host == 0 {
            warnings.push(format!(
                "{}: hostIP set without hostPort: {{Name:{} HostPort:0 ContainerPort:{} Protocol:{} HostIP:{ip}}}",
                port.path(),
                port.text("name"),
                port.number("containerPort"),
                port.text("protocol"),
            ));
        }
        let others = seen.entry((port.number("containerPort"), port.text("protocol"))).or_default();
        for other in others.iter().take(room(warnings)) {
            let (other_ip, other_host) = (other.text("hostIP"), other.number("hostPort"));
            let what = if ip == other_ip && host == other_host {
                "duplicate"
            } else if host == 0 || other_host == 0 {
                "overlapping"
            } else if host == other_host && ip.is_empty() != other_ip.is_empty() {
                "dangerously ambiguous"
            } else {
                continue;
            };
            warnings.push(format!("{}: {what} port definition with {}", port.path(), other.path()));
        }
        if others.len() < COMPARED_MAX {
            others.push(port);
        }
    }
}

fn port_names(containers: &[At<'_>], warnings: &mut Vec<String>) {
    let mut seen: BTreeMap<&str, At<'_>> = BTreeMap::new();
    for port in containers.iter().flat_map(|container| container.get("ports").items()) {
        let name = port.text("name");
        if name.is_empty() {
            continue;
        }
        match seen.get(name) {
            Some(other) => {
                let other = other.path();
                warnings.push(format!(
                    "{}: duplicate port name {name:?} with {other}, services and probes that select ports by name will use {other}",
                    port.path()
                ));
            }
            None => drop(seen.insert(name, port)),
        }
    }
}
