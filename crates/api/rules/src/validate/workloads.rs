//! Validation of ReplicationControllers and the `apps` group.

use std::collections::BTreeSet;
use std::num::IntErrorKind;

use coracle_api_meta::{LabelSelector, Value};
use coracle_json::json;

use super::pod;
use crate::cursor::{Cursor, Errors};
use crate::equality::typed_eq;
use crate::formats::percent;
use crate::meta::label_selector;

const MISMATCH: &str = "`selector` does not match template `labels`";

fn template_labels<'v>(template: &Cursor<'v>) -> Cursor<'v> {
    template.get_path("metadata.labels")
}

/// Checks shared by the templates of long-running workloads.
fn long_running_template(template: &Cursor<'_>, owner: &str, errors: &mut Errors) {
    let spec = template.get("spec");
    if spec.str_field("restartPolicy") != "Always" {
        spec.get("restartPolicy").unsupported(errors, &["Always"]);
    }
    let deadline = spec.get("activeDeadlineSeconds");
    if deadline.exists() {
        deadline.forbidden(errors, format!("activeDeadlineSeconds in {owner} is not Supported"));
    }
}

pub fn pod_template(object: &Cursor<'_>, errors: &mut Errors) {
    pod::template(&object.get("template"), errors);
}

pub fn replication_controller(object: &Cursor<'_>, errors: &mut Errors) {
    let spec = object.get("spec");
    spec.get("minReadySeconds").non_negative(errors);
    let selector = spec.get("selector");
    let template = spec.get("template");
    if selector.is_empty() {
        selector.required(errors, "");
    }
    if spec.has("replicas") {
        spec.get("replicas").non_negative(errors);
    } else {
        spec.get("replicas").required(errors, "");
    }
    if !template.exists() {
        return template.required(errors, "");
    }
    let labels = template_labels(&template);
    if selector.entries().iter().any(|(key, value)| labels.key(key).value() != value.value()) {
        mismatch(&labels, errors);
    }
    pod::template(&template, errors);
    long_running_template(&template, "ReplicationController", errors);
}

/// Validates a required selector and returns it if it is usable.
fn selector(selector: &Cursor<'_>, owner: &str, errors: &mut Errors) -> Option<LabelSelector> {
    if !selector.exists() {
        selector.required(errors, "");
        return Some(LabelSelector::nothing());
    }
    let error_count = errors.len();
    label_selector(selector, errors);
    let is_well_formed = errors.len() == error_count;
    if selector.get("matchLabels").is_empty() && selector.get("matchExpressions").is_empty() {
        selector.invalid(errors, format!("empty selector is invalid for {owner}"));
    }
    match LabelSelector::from_value(selector.value()) {
        Ok(found) if is_well_formed => Some(found),
        _ => {
            selector.invalid(errors, if owner == "statefulset" { "" } else { "invalid label selector" });
            None
        }
    }
}

fn mismatch(labels: &Cursor<'_>, errors: &mut Errors) {
    labels.invalid_as(errors, labels.value().clone(), MISMATCH);
}

fn selector_matches(template: &Cursor<'_>, selector: &LabelSelector, errors: &mut Errors) {
    let labels = template_labels(template);
    if !selector.is_everything() && !selector.matches(labels.value().as_object()) {
        mismatch(&labels, errors);
    }
}

fn replica_template(spec: &Cursor<'_>, errors: &mut Errors) {
    let template = spec.get("template");
    if let Some(selector) = selector(&spec.get("selector"), "deployment", errors) {
        selector_matches(&template, &selector, errors);
        pod::template(&template, errors);
        long_running_template(&template, "ReplicaSet", errors);
    }
}

pub fn replica_set(object: &Cursor<'_>, errors: &mut Errors) {
    let spec = object.get("spec");
    spec.get("replicas").non_negative(errors);
    spec.get("minReadySeconds").non_negative(errors);
    replica_template(&spec, errors);
}

pub fn deployment(object: &Cursor<'_>, errors: &mut Errors) {
    let spec = object.get("spec");
    spec.get("replicas").non_negative(errors);
    replica_template(&spec, errors);
    deployment_strategy(&spec.get("strategy"), errors);
    spec.get("minReadySeconds").non_negative(errors);
    spec.get("revisionHistoryLimit").non_negative(errors);
    let deadline = spec.get("progressDeadlineSeconds");
    if deadline.exists() {
        deadline.non_negative(errors);
        if deadline.int() <= spec.int_field("minReadySeconds") {
            deadline.invalid(errors, "must be greater than minReadySeconds");
        }
    }
}

fn deployment_strategy(strategy: &Cursor<'_>, errors: &mut Errors) {
    let rolling = strategy.get("rollingUpdate");
    match strategy.str_field("type") {
        "Recreate" if rolling.exists() => {
            rolling.forbidden(errors, "may not be specified when strategy `type` is 'Recreate'");
        }
        "Recreate" => {}
        "RollingUpdate" if !rolling.exists() => rolling.required(errors, "this should be defaulted and never be nil"),
        "RollingUpdate" => {
            let unavailable = rolling.get("maxUnavailable");
            let surge = rolling.get("maxSurge");
            int_or_percent(&unavailable, errors);
            int_or_percent(&surge, errors);
            if amount(&unavailable) == 0 && amount(&surge) == 0 {
                unavailable.invalid(errors, "may not be 0 when `maxSurge` is 0");
            }
            at_most_100_percent(&unavailable, errors);
        }
        _ => strategy.unsupported(errors, &["Recreate", "RollingUpdate"]),
    }
}

/// Validates a non-negative integer or a percentage.
pub(crate) fn int_or_percent(at: &Cursor<'_>, errors: &mut Errors) {
    match at.value() {
        Value::String(value) => at.invalid_all(errors, percent(value)),
        _ => at.non_negative(errors),
    }
}

/// Returns the integer or percentage. Overflow saturates instead of giving 0.
fn amount(at: &Cursor<'_>) -> i64 {
    match at.value() {
        Value::String(value) => match value.trim_end_matches('%').parse::<i64>() {
            Err(error) if *error.kind() == IntErrorKind::PosOverflow => i64::MAX,
            amount => amount.unwrap_or_default(),
        },
        _ => at.int(),
    }
}

pub(crate) fn at_most_100_percent(at: &Cursor<'_>, errors: &mut Errors) {
    if at.str().ends_with('%') && percent(at.str()).is_empty() && amount(at) > 100 {
        at.invalid(errors, "must not be greater than 100%");
    }
}

pub fn daemon_set(object: &Cursor<'_>, errors: &mut Errors) {
    let spec = object.get("spec");
    let selector_field = spec.get("selector");
    let template = spec.get("template");
    let error_count = errors.len();
    label_selector(&selector_field, errors);
    if errors.len() == error_count
        && let Ok(selector) = LabelSelector::from_value(selector_field.value())
    {
        let labels = template_labels(&template);
        if !selector.matches(labels.value().as_object()) {
            mismatch(&labels, errors);
        }
    }
    if selector_field.exists()
        && selector_field.get("matchLabels").is_empty()
        && selector_field.get("matchExpressions").is_empty()
    {
        selector_field.invalid(errors, "empty selector is invalid for daemonset");
    }
    pod::template(&template, errors);
    long_running_template(&template, "DaemonSet", errors);
    spec.get("minReadySeconds").non_negative(errors);
    daemon_strategy(&spec.get("updateStrategy"), errors);
    spec.get("revisionHistoryLimit").non_negative(errors);
}

fn daemon_strategy(strategy: &Cursor<'_>, errors: &mut Errors) {
    let rolling = strategy.get("rollingUpdate");
    match strategy.str_field("type") {
        "OnDelete" => {}
        "RollingUpdate" if !rolling.exists() => rolling.required(errors, ""),
        "RollingUpdate" => {
            let unavailable = rolling.get("maxUnavailable");
            let surge = rolling.get("maxSurge");
            [&unavailable, &surge].iter().for_each(|at| int_or_percent(at, errors));
            [&unavailable, &surge].iter().for_each(|at| at_most_100_percent(at, errors));
            match (amount(&unavailable) != 0, amount(&surge) != 0) {
                (true, true) => surge.invalid(errors, "may not be set when maxUnavailable is non-zero"),
                (false, false) => unavailable.required(errors, "cannot be 0 when maxSurge is 0"),
                _ => {}
            }
        }
        _ => strategy.unsupported(errors, &["RollingUpdate", "OnDelete"]),
    }
}

pub fn selector_update(new: &Cursor<'_>, old: &Cursor<'_>, errors: &mut Errors) {
    new.get_path("spec.selector").immutable(errors, &old.get_path("spec.selector"));
}

// StatefulSets.

pub fn stateful_set(object: &Cursor<'_>, errors: &mut Errors) {
    let spec = object.get("spec");
    stateful_fields(&spec, true, errors);
    let name = spec.get("serviceName");
    if !name.is_empty() {
        name.invalid_all(errors, coracle_api_meta::names::is_dns1123_label(name.str()));
    }
    stateful_template(&spec, errors);
}

fn stateful_fields(spec: &Cursor<'_>, claims: bool, errors: &mut Errors) {
    let management = spec.get("podManagementPolicy");
    match management.str() {
        "" => management.required(errors, ""),
        "OrderedReady" | "Parallel" => {}
        _ => management.invalid(errors, "must be 'OrderedReady' or 'Parallel'"),
    }
    let strategy = spec.get("updateStrategy");
    let rolling = strategy.get("rollingUpdate");
    match strategy.str_field("type") {
        "" => strategy.required(errors, ""),
        "OnDelete" if rolling.exists() => rolling.invalid(errors, "only allowed for updateStrategy 'RollingUpdate'"),
        "OnDelete" => {}
        "RollingUpdate" => {
            rolling.get("partition").non_negative(errors);
            let unavailable = rolling.get("maxUnavailable");
            if unavailable.exists() {
                int_or_percent(&unavailable, errors);
                if amount(&unavailable) == 0 {
                    unavailable.invalid(errors, "cannot be 0");
                }
                at_most_100_percent(&unavailable, errors);
            }
        }
        _ => strategy.invalid(errors, "must be 'RollingUpdate' or 'OnDelete'"),
    }
    let retention = spec.get("persistentVolumeClaimRetentionPolicy");
    if retention.exists() {
        retention.get("whenDeleted").one_of(errors, &["Retain", "Delete"]);
        retention.get("whenScaled").one_of(errors, &["Retain", "Delete"]);
    }
    for claim in spec.get("volumeClaimTemplates").items().iter().filter(|_| claims) {
        super::volumes::claim_spec(&claim.get("spec"), errors);
    }
    spec.get("replicas").non_negative(errors);
    spec.get("minReadySeconds").non_negative(errors);
    let start = spec.get_path("ordinals.start");
    if start.int() < 0 {
        spec.get("ordinals.start").with_value(start.value()).non_negative(errors);
    }
}

/// Validates the template as the controller will use it: with a volume for each claim template, and without `hostname`
/// and `subdomain`.
fn stateful_template(spec: &Cursor<'_>, errors: &mut Errors) {
    let template = spec.get("template");
    let Some(selector) = selector(&spec.get("selector"), "statefulset", errors) else { return };
    selector_matches(&template, &selector, errors);
    let mut value = template.value().clone();
    let claims = spec.get("volumeClaimTemplates").items();
    if let Some(inner) = crate::edit::object_mut(&mut value, "spec") {
        crate::edit::remove_field(inner, "subdomain");
        crate::edit::remove_field(inner, "hostname");
        let names: Vec<&str> = claims.iter().map(|claim| claim.get_path("metadata.name").str()).collect();
        // Claim templates with the same name produce one volume.
        let mut claim_names = BTreeSet::new();
        let names: Vec<&str> = names.into_iter().filter(|name| claim_names.insert(*name)).collect();
        let existing = inner.get("volumes").and_then(Value::as_array).cloned().unwrap_or_default();
        let is_claimed = |volume: &Value| volume["name"].as_str().is_some_and(|name| claim_names.contains(name));
        let kept = existing.into_iter().filter(|volume| !is_claimed(volume));
        let generated = names.iter().map(|name| json!({"name": name, "persistentVolumeClaim": {"claimName": name}}));
        let volumes: Vec<Value> = generated.chain(kept).collect();
        if !volumes.is_empty() {
            crate::edit::set_field(inner, "volumes", volumes);
        }
    }
    let mut found = Errors::new();
    pod::template(&Cursor::at_path(&value, template.path()).in_version(template.version()), &mut found);
    errors.append(&mut found);
    long_running_template(&template, "StatefulSet", errors);
}

const STATEFUL_UPDATABLE: [&str; 7] = [
    "replicas",
    "template",
    "updateStrategy",
    "minReadySeconds",
    "ordinals",
    "revisionHistoryLimit",
    "persistentVolumeClaimRetentionPolicy",
];

pub fn stateful_set_update(new: &Cursor<'_>, old: &Cursor<'_>, errors: &mut Errors) {
    let spec = new.get("spec");
    stateful_fields(&spec, false, errors);
    stateful_template(&spec, errors);

    let mut munged = spec.value().clone();
    for field in STATEFUL_UPDATABLE {
        crate::edit::copy_field(&mut munged, old.get("spec").value(), field);
    }
    if !typed_eq("apps.v1.StatefulSetSpec", &munged, old.get("spec").value()) {
        spec.forbidden(errors, "updates to statefulset spec for fields other than 'replicas', 'ordinals', 'template', 'updateStrategy', 'revisionHistoryLimit', 'persistentVolumeClaimRetentionPolicy' and 'minReadySeconds' are forbidden");
    }
}

// ControllerRevisions.

pub fn controller_revision(revision: &Cursor<'_>, errors: &mut Errors) {
    revision.get("revision").non_negative(errors);
    let data = revision.get("data");
    if !data.exists() {
        data.required(errors, "data is mandatory");
    } else if !data.value().is_object() {
        data.required(errors, "data must be a valid JSON object");
    }
}

pub fn controller_revision_update(new: &Cursor<'_>, old: &Cursor<'_>, errors: &mut Errors) {
    // It has no type, so each empty value in it counts.
    let data = new.get("data");
    if data.value() != old.get("data").value() {
        data.invalid(errors, crate::cursor::IMMUTABLE);
    }
}

// Status.

fn counts(status: &Cursor<'_>, fields: &[&'static str], errors: &mut Errors) {
    fields.iter().for_each(|field| status.get(field).non_negative(errors));
}

fn at_most(status: &Cursor<'_>, fields: &[&'static str], ready: &str, errors: &mut Errors) {
    let total = status.int_field("replicas");
    for field in fields.iter().map(|field| status.get(field)).filter(|field| field.int() > total) {
        field.invalid_as(errors, field.int(), "cannot be greater than status.replicas");
    }
    if status.int_field("availableReplicas") > status.int_field("readyReplicas") {
        status.get("availableReplicas").invalid(errors, format!("cannot be greater than {ready}"));
    }
}

fn collisions(new: &Cursor<'_>, old: &Cursor<'_>, errors: &mut Errors) {
    let new_count = new.get_path("status.collisionCount");
    let old_count = old.get_path("status.collisionCount");
    if new_count.opt_int() < old_count.opt_int() {
        new_count.invalid_as(errors, new_count.int(), "cannot be decremented");
    }
}

pub fn replica_status(new: &Cursor<'_>, _: &Cursor<'_>, errors: &mut Errors) {
    let status = new.get("status");
    let fields = ["replicas", "fullyLabeledReplicas", "readyReplicas", "availableReplicas", "observedGeneration"];
    counts(&status, &fields, errors);
    counts(&status, &["terminatingReplicas"], errors);
    at_most(&status, &["fullyLabeledReplicas", "readyReplicas", "availableReplicas"], "readyReplicas", errors);
}

pub fn deployment_status(new: &Cursor<'_>, old: &Cursor<'_>, errors: &mut Errors) {
    let status = new.get("status");
    let fields = [
        "observedGeneration",
        "replicas",
        "updatedReplicas",
        "readyReplicas",
        "availableReplicas",
        "unavailableReplicas",
        "terminatingReplicas",
        "collisionCount",
    ];
    counts(&status, &fields, errors);
    at_most(&status, &["updatedReplicas", "readyReplicas", "availableReplicas"], "readyReplicas", errors);
    collisions(new, old, errors);
}

pub fn daemon_set_status(new: &Cursor<'_>, old: &Cursor<'_>, errors: &mut Errors) {
    let fields = [
        "currentNumberScheduled",
        "numberMisscheduled",
        "desiredNumberScheduled",
        "numberReady",
        "observedGeneration",
        "updatedNumberScheduled",
        "numberAvailable",
        "numberUnavailable",
        "collisionCount",
    ];
    counts(&new.get("status"), &fields, errors);
    collisions(new, old, errors);
}

pub fn stateful_set_status(new: &Cursor<'_>, old: &Cursor<'_>, errors: &mut Errors) {
    let status = new.get("status");
    let replicas = ["readyReplicas", "currentReplicas", "updatedReplicas", "availableReplicas"];
    counts(&status, &["replicas"], errors);
    counts(&status, &replicas, errors);
    counts(&status, &["observedGeneration", "collisionCount"], errors);
    at_most(&status, &replicas, "status.readyReplicas", errors);
    collisions(new, old, errors);
}
