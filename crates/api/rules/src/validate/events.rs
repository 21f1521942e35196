//! Validation of Events in both groups. `events.k8s.io` adds stricter checks to the shared ones.

use coracle_api_meta::{FieldError, FieldPath, names};

use crate::cursor::{Cursor, Errors};
use crate::equality::semantic_eq;

const NAME_BYTES_MAX: usize = 128;
const NOTE_BYTES_MAX: usize = 1024;

/// Field names that differ between the two groups.
struct FieldNames {
    involved: &'static str,
    message: &'static str,
    controller: &'static str,
}

const CORE: FieldNames =
    FieldNames { involved: "involvedObject", message: "message", controller: "reportingComponent" };
const EVENTS: FieldNames = FieldNames { involved: "regarding", message: "note", controller: "reportingController" };

fn invalid(errors: &mut Errors, field: &str, detail: impl Into<String>) {
    errors.push(FieldError::invalid(&FieldPath::new(field), "", detail));
}

fn required(errors: &mut Errors, field: &str) {
    errors.push(FieldError::required(&FieldPath::new(field), ""));
}

fn common(event: &Cursor<'_>, fields: &FieldNames, errors: &mut Errors) {
    let namespace = event.get_path("metadata.namespace");
    // Both groups report the core group's field name here.
    let involved = event.get("involvedObject").with_value(event.get(fields.involved).value()).get("namespace");
    let mismatch = |allowed: &[&str]| match involved.is_empty() {
        true => !allowed.contains(&namespace.str()),
        false => namespace.str() != involved.str(),
    };
    if event.str_field("eventTime").is_empty() {
        if mismatch(&["", "default"]) {
            involved.invalid(errors, "does not match event.namespace");
        }
    } else {
        if involved.is_empty() && !["default", "kube-system"].contains(&namespace.str()) {
            involved.invalid(errors, "does not match event.namespace");
        }
        reporter(event, fields, errors);
    }
    for message in names::is_dns1123_subdomain(namespace.str()) {
        errors.push(FieldError::invalid(&FieldPath::new("namespace"), namespace.str(), message));
    }
}

/// An Event with `eventTime` must identify its reporter.
fn reporter(event: &Cursor<'_>, fields: &FieldNames, errors: &mut Errors) {
    let controller = event.str_field(fields.controller);
    if controller.is_empty() {
        required(errors, fields.controller);
    }
    for message in names::is_qualified_name(controller) {
        errors.push(FieldError::invalid(&FieldPath::new(fields.controller), controller, message));
    }
    for field in ["reportingInstance", "action", "reason"] {
        if event.str_field(field).is_empty() {
            required(errors, field);
        }
        if event.str_field(field).len() > NAME_BYTES_MAX {
            invalid(errors, field, format!("can have at most {NAME_BYTES_MAX} characters"));
        }
    }
    if event.str_field(fields.message).len() > NOTE_BYTES_MAX {
        invalid(errors, "message", format!("can have at most {NOTE_BYTES_MAX} characters"));
    }
}

pub fn create(event: &Cursor<'_>, errors: &mut Errors) {
    common(event, &CORE, errors);
}

pub fn update(new: &Cursor<'_>, _: &Cursor<'_>, errors: &mut Errors) {
    common(new, &CORE, errors);
}

fn series(event: &Cursor<'_>, errors: &mut Errors) {
    let series = event.get("series");
    if series.exists() {
        if series.int_field("count") < 2 {
            invalid(errors, "series.count", "should be at least 2");
        }
        if series.str_field("lastObservedTime").is_empty() {
            required(errors, "series.lastObservedTime");
        }
    }
}

pub fn create_v1(event: &Cursor<'_>, errors: &mut Errors) {
    common(event, &EVENTS, errors);
    series(event, errors);
    if event.str_field("eventTime").is_empty() {
        required(errors, "eventTime");
    }
    let kind = event.str_field("type");
    if !matches!(kind, "Normal" | "Warning") {
        invalid(errors, "type", format!("has invalid value: {kind}"));
    }
    let unset = [
        ("deprecatedFirstTimestamp", "firstTimestamp"),
        ("deprecatedLastTimestamp", "lastTimestamp"),
        ("deprecatedCount", "count"),
        ("deprecatedSource", "source"),
    ];
    for (field, reported) in unset {
        if event.value().get(field).is_some_and(|value| !crate::equality::is_zero(value)) {
            invalid(errors, reported, "needs to be unset");
        }
    }
}

const IMMUTABLE_FIELDS: [(&str, &str); 13] = [
    ("regarding", "involvedObject"),
    ("reason", "reason"),
    ("note", "message"),
    ("deprecatedSource", "source"),
    ("deprecatedFirstTimestamp", "firstTimestamp"),
    ("deprecatedLastTimestamp", "lastTimestamp"),
    ("deprecatedCount", "count"),
    ("type", "type"),
    ("eventTime", "eventTime"),
    ("action", "action"),
    ("related", "related"),
    ("reportingController", "reportingController"),
    ("reportingInstance", "reportingInstance"),
];

pub fn update_v1(new: &Cursor<'_>, old: &Cursor<'_>, errors: &mut Errors) {
    common(new, &EVENTS, errors);
    if !semantic_eq(new.get("series").value(), old.get("series").value()) {
        series(new, errors);
    }
    for (field, reported) in IMMUTABLE_FIELDS {
        let new_value = new.get(field);
        let old_value = old.get(field);
        new.get(reported).with_value(new_value.value()).immutable(errors, &old_value);
    }
}
