//! Validation of Jobs and CronJobs.

use std::collections::BTreeSet;

use coracle_api_meta::{FieldError, FieldPath, Gate, LabelSelector, Value, cron, names};

use super::pod;
use crate::cursor::{Cursor, Errors};
use crate::edit::{copy_field, ensure_object, items_mut};
use crate::equality::{semantic_eq, typed_eq};
use crate::formats::regex;
use crate::meta::label_selector;

const PARALLELISM_INDEXED_MAX: i64 = 100_000;
const FAILED_INDEXES_MAX: i64 = 100_000;
const COMPLETIONS_SOFT_MAX: i64 = 100_000;
const HIGH_PARALLELISM_MAX: i64 = 10_000;
const HIGH_FAILED_INDEXES_MAX: i64 = 10_000;
const MANAGED_BY_BYTES_MAX: usize = 63;
const RULES_MAX: usize = 20;
const EXIT_CODES_MAX: usize = 255;
const INDEXES_BYTES_MAX: usize = 64 * 1024;

pub fn job(job: &Cursor<'_>, errors: &mut Errors) {
    generated_selector(job, errors);
    job_spec_with_selector(&job.get("spec"), errors);
    let spec = job.get("spec");
    let name = job.get_path("metadata.name");
    let completions = spec.int_field("completions");
    if spec.str_field("completionMode") == "Indexed" && completions > 0 {
        let host = format!("{}-{}", name.str(), completions - 1);
        if !names::is_dns1123_label(&host).is_empty() {
            name.invalid(errors, format!("will not able to create pod with invalid DNS label: {host}"));
        }
    }
}

/// Checks that selector and labels match those generated from the UID, unless `manualSelector` is set.
fn generated_selector(job: &Cursor<'_>, errors: &mut Errors) {
    if job.get_path("spec.manualSelector").bool() || !job.get_path("spec.selector").exists() {
        return;
    }
    let uid = job.get_path("metadata.uid").str();
    let name = job.get_path("metadata.name").str();
    let labels = job.get_path("spec.template.metadata.labels");
    let expected = [
        ("controller-uid", uid),
        ("job-name", name),
        ("batch.kubernetes.io/controller-uid", uid),
        ("batch.kubernetes.io/job-name", name),
    ];
    for (key, value) in expected {
        let found = labels.key(key);
        if !found.exists() {
            found.required(errors, format!("must be '{value}'"));
        } else if found.str() != value {
            let sorted =
                labels.sorted_entries().into_iter().map(|(key, value)| (key.to_owned(), value.value().clone()));
            found.invalid_as(errors, Value::Object(sorted.collect()), format!("must be '{value}'"));
        }
    }
    let selector = job.get_path("spec.selector");
    if let Ok(parsed) = LabelSelector::from_value(selector.value()) {
        let get = |key: &str| expected.iter().find(|(label, _)| *label == key).map(|(_, value)| *value);
        if !parsed.matches_with(get) {
            selector.invalid(errors, "`selector` not auto-generated");
        }
    }
}

fn job_spec_with_selector(spec: &Cursor<'_>, errors: &mut Errors) {
    job_spec(spec, errors);
    let selector = spec.get("selector");
    if selector.exists() {
        label_selector(&selector, errors);
    } else {
        selector.required(errors, "");
    }
    let labels = spec.get_path("template.metadata.labels");
    let matches = |found: LabelSelector| selector.exists() && found.matches(labels.value().as_object());
    if LabelSelector::from_value(selector.value()).is_ok_and(|found| !matches(found)) {
        labels.invalid(errors, "`selector` does not match template `labels`");
    }
}

/// Validation shared by Jobs and the job templates of CronJobs.
fn job_spec(spec: &Cursor<'_>, errors: &mut Errors) {
    for field in [
        "parallelism",
        "completions",
        "activeDeadlineSeconds",
        "backoffLimit",
        "ttlSecondsAfterFinished",
        "backoffLimitPerIndex",
        "maxFailedIndexes",
    ] {
        spec.get(field).non_negative(errors);
    }
    if spec.has("maxFailedIndexes") && !spec.has("backoffLimitPerIndex") {
        spec.get("backoffLimitPerIndex").required(errors, "when maxFailedIndexes is specified");
    }
    managed_by(&spec.get("managedBy"), errors);
    completion_mode(spec, errors);
    let failure = spec.get("podFailurePolicy");
    if failure.exists() {
        failure_policy(spec, &failure, errors);
    }
    let success = spec.get("successPolicy");
    if success.exists() {
        if spec.str_field("completionMode") == "Indexed" {
            success_policy(spec, &success, errors);
        } else {
            success.invalid(errors, "requires indexed completion mode");
        }
    }
    let replacement = spec.get("podReplacementPolicy");
    let supported: &[&str] = if failure.exists() { &["Failed"] } else { &["Failed", "TerminatingOrFailed"] };
    replacement.one_of_if_set(errors, supported);
    pod::template(&spec.get("template"), errors);
    let restart = spec.get_path("template.spec.restartPolicy");
    match restart.str() {
        "Always" | "" => restart.required(errors, "valid values: \"OnFailure\", \"Never\""),
        "OnFailure" if failure.exists() => {
            restart.invalid(errors, "only \"Never\" is supported when podFailurePolicy is specified");
        }
        "OnFailure" | "Never" => {}
        _ => restart.unsupported(errors, &["OnFailure", "Never"]),
    }
}

fn managed_by(managed: &Cursor<'_>, errors: &mut Errors) {
    if !managed.exists() {
        return;
    }
    let value = managed.str();
    match value.split_once('/') {
        _ if value.is_empty() => managed.required(errors, ""),
        Some((host, path)) if !host.is_empty() && !path.is_empty() => {
            names::is_dns1123_subdomain(host).into_iter().for_each(|detail| managed.invalid_as(errors, host, detail));
            if !regex!(r"^[A-Za-z0-9/\-._~%!$&'()*+,;=:]+$").is_match(path) {
                let detail = "Invalid path (regex used for validation is '[A-Za-z0-9/\\-._~%!$&'()*+,;=:]+')";
                managed.invalid_as(errors, path, detail);
            }
        }
        _ => managed.invalid(errors, "must be a domain-prefixed path (such as \"acme.io/foo\")"),
    }
    if value.len() > MANAGED_BY_BYTES_MAX {
        managed.too_long(errors, MANAGED_BY_BYTES_MAX);
    }
}

fn completion_mode(spec: &Cursor<'_>, errors: &mut Errors) {
    let mode = spec.get("completionMode");
    mode.one_of_if_set(errors, &["NonIndexed", "Indexed"]);
    let completions = spec.get("completions");
    let parallelism = spec.get("parallelism");
    let failed = spec.get("maxFailedIndexes");
    let backoff = spec.get("backoffLimitPerIndex");
    if mode.str() != "Indexed" {
        let is_non_indexed = !mode.exists() || mode.str() == "NonIndexed";
        for field in [&backoff, &failed].into_iter().filter(|field| field.exists() && is_non_indexed) {
            field.invalid(errors, "requires indexed completion mode");
        }
        return;
    }
    if !completions.exists() {
        completions.required(errors, "when completion mode is Indexed");
    }
    let bound = |at: &Cursor<'_>, max: i64, when: &str, errors: &mut Errors| {
        if at.int() > max {
            at.invalid(errors, format!("must be less than or equal to {max}{when}"));
        }
    };
    bound(&parallelism, PARALLELISM_INDEXED_MAX, " when completion mode is Indexed", errors);
    if completions.exists() && failed.int() > completions.int() {
        failed.invalid(errors, "must be less than or equal to completions");
    }
    bound(&failed, FAILED_INDEXES_MAX, "", errors);
    if completions.int() > COMPLETIONS_SOFT_MAX && backoff.exists() {
        if !failed.exists() {
            failed.required(errors, format!("must be specified when completions is above {COMPLETIONS_SOFT_MAX}"));
        }
        let when = format!(" when completions are above {COMPLETIONS_SOFT_MAX} and used with backoff limit per index");
        bound(&parallelism, HIGH_PARALLELISM_MAX, &when, errors);
        bound(&failed, HIGH_FAILED_INDEXES_MAX, &when, errors);
    }
}

fn failure_policy(spec: &Cursor<'_>, policy: &Cursor<'_>, errors: &mut Errors) {
    let rules = policy.get("rules");
    if rules.len() > RULES_MAX {
        rules.too_many(errors, RULES_MAX);
    }
    let lists = ["containers", "initContainers"].map(|list| spec.get_path("template.spec").get(list).items());
    let containers: BTreeSet<&str> = lists.iter().flatten().map(|container| container.str_field("name")).collect();
    for rule in rules.items() {
        let action = rule.get("action");
        let actions = ["Count", "FailIndex", "FailJob", "Ignore"];
        match action.str() {
            "" => action.required(errors, "valid values: [\"Count\" \"FailIndex\" \"FailJob\" \"Ignore\"]"),
            "FailIndex" if !spec.has("backoffLimitPerIndex") => {
                action.invalid(errors, "requires the backoffLimitPerIndex to be set");
            }
            _ => action.one_of(errors, &actions),
        }
        let codes = rule.get("onExitCodes");
        let conditions = rule.get("onPodConditions");
        if codes.exists() {
            exit_codes(&containers, &codes, errors);
        }
        pod_conditions(&conditions, errors);
        match (codes.exists(), conditions.is_empty()) {
            (true, false) => {
                rule.invalid_unshown(errors, "specifying both OnExitCodes and OnPodConditions is not supported");
            }
            (false, true) => {
                rule.invalid_unshown(errors, "specifying one of OnExitCodes and OnPodConditions is required");
            }
            _ => {}
        }
    }
}

fn pod_conditions(conditions: &Cursor<'_>, errors: &mut Errors) {
    if conditions.len() > RULES_MAX {
        conditions.too_many(errors, RULES_MAX);
    }
    for pattern in conditions.items() {
        let kind = pattern.get("type");
        let status = pattern.get("status");
        kind.invalid_all(errors, names::is_qualified_name(kind.str()));
        if status.is_empty() {
            status.required(errors, "valid values: [\"False\" \"True\" \"Unknown\"]");
        } else {
            status.one_of(errors, &["False", "True", "Unknown"]);
        }
    }
}

fn exit_codes(containers: &BTreeSet<&str>, codes: &Cursor<'_>, errors: &mut Errors) {
    let operator = codes.get("operator");
    let container = codes.get("containerName");
    let values = codes.get("values");
    if operator.is_empty() {
        operator.required(errors, "valid values: [\"In\" \"NotIn\"]");
    } else {
        operator.one_of(errors, &["In", "NotIn"]);
    }
    if container.exists() && !containers.contains(container.str()) {
        container.invalid(errors, "must be one of the container or initContainer names in the pod template");
    }
    if values.is_empty() {
        let reported = if values.exists() { values.value().clone() } else { Value::Null };
        values.invalid_as(errors, reported, "at least one value is required");
    } else if values.len() > EXIT_CODES_MAX {
        values.too_many(errors, EXIT_CODES_MAX);
    }
    let mut seen = BTreeSet::new();
    let numbers: Vec<i64> = values.items().iter().map(Cursor::int).collect();
    for value in values.items() {
        if operator.str() == "In" && value.int() == 0 {
            value.invalid(errors, "must not be 0 for the In operator");
        }
        if !seen.insert(value.int()) {
            value.duplicate(errors);
        }
    }
    if !numbers.is_sorted() {
        values.invalid(errors, "must be ordered");
    }
}

fn success_policy(spec: &Cursor<'_>, policy: &Cursor<'_>, errors: &mut Errors) {
    let rules = policy.get("rules");
    let completions = spec.int_field("completions");
    if rules.is_empty() {
        rules.required(errors, "at least one rules must be specified when the successPolicy is specified");
    }
    if rules.len() > RULES_MAX {
        rules.too_many(errors, RULES_MAX);
    }
    for rule in rules.items() {
        let count = rule.get("succeededCount");
        let indexes = rule.get("succeededIndexes");
        if !count.exists() && !indexes.exists() {
            rule.required(errors, "at least one of succeededCount or succeededIndexes must be specified");
        }
        let mut total = 0;
        if indexes.exists() {
            if indexes.len() > INDEXES_BYTES_MAX {
                indexes.too_long(errors, INDEXES_BYTES_MAX);
            }
            match parse_indexes(indexes.str(), completions) {
                Ok(found) => total = found,
                Err(message) => indexes.invalid(errors, format!("error parsing succeededIndexes: {message}")),
            }
        }
        if count.exists() {
            count.non_negative(errors);
            let mut bound = |max: i64, what: &str| {
                if count.int() > max {
                    count.invalid(errors, format!("must be less than or equal to {max} (the number of {what})"));
                }
            };
            bound(completions, "specified completions");
            if indexes.exists() {
                bound(total, "indexes in the specified succeededIndexes field");
            }
        }
    }
}

/// Parses an interval such as `3-5` or `7`. Indexes must be below `completions`.
fn parse_interval(value: &str, completions: i64) -> Result<(i64, i64), String> {
    let number = |end: &str| -> Result<i64, String> {
        let number: i64 = end.parse().map_err(|_| format!("cannot convert string to integer for index: {end:?}"))?;
        if number >= completions { Err(format!("too large index: {end:?}")) } else { Ok(number) }
    };
    let Some((first, last)) = value.split_once('-') else {
        let only = number(value)?;
        return Ok((only, only));
    };
    if last.contains('-') {
        return Err(format!(
            "the fragment {value:?} violates the requirement that an index interval can have at most two parts separated by '-'"
        ));
    }
    let (first, last) = (number(first)?, number(last)?);
    if first >= last {
        return Err(format!("non-increasing order, previous: {first}, current: {last}"));
    }
    Ok((first, last))
}

/// Parses an ascending list such as `1,3-5,7` and returns the number of indexes. All must be below `completions`.
fn parse_indexes(value: &str, completions: i64) -> Result<i64, String> {
    let mut last_index: Option<i64> = None;
    let mut total = 0;
    for interval in value.split(',').filter(|_| !value.is_empty()) {
        let (first, last) = parse_interval(interval, completions)?;
        if let Some(previous) = last_index.filter(|previous| *previous >= first) {
            return Err(format!("non-increasing order, previous: {previous}, current: {first}"));
        }
        total += last - first + 1;
        last_index = Some(last);
    }
    Ok(total)
}

/// Returns the first index that is in both lists. Malformed intervals are skipped here and reported elsewhere.
fn overlap(completed: &str, failed: &str, completions: i64) -> Option<i64> {
    let intervals = |value: &str| -> Vec<(i64, i64)> {
        value.split(',').filter_map(|interval| parse_interval(interval, completions).ok()).collect()
    };
    let completed = intervals(completed);
    let failed = intervals(failed);
    let mut completed = completed.iter().peekable();
    let mut failed = failed.iter().peekable();
    while let (Some(completed_range), Some(failed_range)) = (completed.peek(), failed.peek()) {
        if completed_range.0 <= failed_range.1 && failed_range.0 <= completed_range.1 {
            return Some(completed_range.0.max(failed_range.0));
        }
        if completed_range.0 <= failed_range.0 {
            completed.next();
        } else {
            failed.next();
        }
    }
    None
}

pub fn job_update(new: &Cursor<'_>, old: &Cursor<'_>, errors: &mut Errors) {
    let spec = new.get("spec");
    let old_spec = old.get("spec");
    job(new, errors);
    let completions = spec.get("completions");
    let old_completions = old_spec.get("completions");
    if spec.str_field("completionMode") != "Indexed" {
        immutable(&completions, &old_completions, errors);
    } else if completions.exists()
        && !semantic_eq(completions.value(), old_completions.value())
        && completions.int() != spec.int_field("parallelism")
    {
        completions.invalid(errors, "can only be modified in tandem with spec.parallelism");
    }
    immutable(&spec.get("selector"), &old_spec.get("selector"), errors);
    template_update(&spec, old, errors);
    for field in ["completionMode", "podFailurePolicy", "backoffLimitPerIndex", "managedBy", "successPolicy"] {
        immutable(&spec.get(field), &old_spec.get(field), errors);
    }
}

/// Like [`Cursor::immutable`], but reports a removed value as `null`.
fn immutable(new: &Cursor<'_>, old: &Cursor<'_>, errors: &mut Errors) {
    if !new.is_same(old) {
        new.invalid_as(errors, new.value().clone(), crate::cursor::IMMUTABLE);
    }
}

/// The template is immutable, except for the scheduling constraints and resources of a suspended Job without active
/// pods.
fn template_update(spec: &Cursor<'_>, old: &Cursor<'_>, errors: &mut Errors) {
    let template = spec.get("template");
    let mut allowed = old.get_path("spec.template").value().clone();
    let suspended = old.get_path("spec.suspend").bool();
    let conditions = old.get_path("status.conditions").items();
    let has_suspended_condition =
        conditions.iter().any(|item| item.str_field("type") == "Suspended" && item.str_field("status") == "True");
    let started = old.get("status").has("startTime");
    let is_idle = suspended && (!started || has_suspended_condition) && old.get_path("status.active").int() == 0;
    let may_reschedule =
        if spec.has_gate(Gate::MutableSchedulingDirectivesForSuspendedJobs) { is_idle } else { suspended && !started };
    if may_reschedule {
        copy_scheduling_directives(&mut allowed, template.value());
    }

    if is_idle && spec.has_gate(Gate::MutablePodResourcesForSuspendedJobs) {
        copy_resources(&mut allowed["spec"], &template.value()["spec"]);
        let new_spec = template.get("spec");
        let allowed_spec = allowed.get("spec").unwrap_or(&Value::Null);
        if !typed_eq("core.v1.PodSpec", new_spec.value(), allowed_spec) {
            new_spec.invalid(errors, crate::cursor::IMMUTABLE);
        }
        return;
    }
    if !typed_eq("core.v1.PodTemplateSpec", template.value(), &allowed) {
        template.invalid(errors, crate::cursor::IMMUTABLE);
    }
}

fn copy_scheduling_directives(allowed: &mut Value, new: &Value) {
    let part = |field: &str| new.get(field).cloned().unwrap_or_default();
    if let Some(meta) = ensure_object(allowed, "metadata") {
        copy_field(meta, &part("metadata"), "annotations");
        copy_field(meta, &part("metadata"), "labels");
    }
    let Some(spec) = ensure_object(allowed, "spec") else { return };
    let sent = part("spec");
    for field in ["nodeSelector", "tolerations", "schedulingGates"] {
        copy_field(spec, &sent, field);
    }
    let affinity = sent.get("affinity").cloned().unwrap_or_default();
    if let Some(target) = ensure_object(spec, "affinity") {
        copy_field(target, &affinity, "nodeAffinity");
        if target.as_object().is_some_and(coracle_json::Map::is_empty) && affinity.is_null() {
            crate::edit::remove_field(spec, "affinity");
        }
    }
}

fn copy_resources(spec: &mut Value, sent: &Value) {
    for list in ["containers", "initContainers"] {
        let containers = sent.get(list).and_then(Value::as_array).cloned().unwrap_or_default();
        for (container, sent) in
            items_mut(spec, list).zip(&containers).filter(|(target, sent)| target.get("name") == sent.get("name"))
        {
            copy_field(container, sent, "resources");
        }
    }
}

// Status.

fn has_condition(job: &Cursor<'_>, kind: &str, status: &str) -> bool {
    let conditions = job.get_path("status.conditions").items();
    conditions.iter().any(|item| item.str_field("type") == kind && item.str_field("status") == status)
}

fn is_condition_true(job: &Cursor<'_>, kind: &str) -> bool {
    has_condition(job, kind, "True")
}

/// Returns true if any of the status fields changed. Most checks run only then, because a spec update may have
/// invalidated a status that was valid.
/// Source: `getStatusValidationOptions`.
fn status_changed(new: &Cursor<'_>, old: &Cursor<'_>, fields: &[&'static str]) -> bool {
    fields.iter().any(|field| !new.get("status").get(field).is_same(&old.get("status").get(field)))
}

fn condition_changed(new: &Cursor<'_>, old: &Cursor<'_>, kinds: &[&str]) -> bool {
    kinds.iter().any(|kind| is_condition_true(new, kind) != is_condition_true(old, kind))
}

pub fn job_status(new: &Cursor<'_>, old: &Cursor<'_>, errors: &mut Errors) {
    let status = new.get("status");
    for field in ["active", "succeeded", "failed", "ready", "terminating"] {
        status.get(field).non_negative(errors);
    }
    uncounted(&status.get("uncountedTerminatedPods"), errors);
    conditions(new, old, errors);
    finished(new, old, errors);
    timestamps(new, old, errors);
    indexes(new, old, errors);
    // Elastic indexed Jobs may scale down.
    let spec = new.get("spec");
    let shrinks = spec.str_field("completionMode") == "Indexed"
        && spec.get("completions").opt_int() == spec.get("parallelism").opt_int();
    for field in ["failed", "succeeded"].into_iter().take(if shrinks { 1 } else { 2 }) {
        if status.int_field(field) < old.get("status").int_field(field) {
            let at = status.get(field);
            at.invalid_as(errors, at.int(), format!("cannot decrease the {field} counter"));
        }
    }
}

fn uncounted(pods: &Cursor<'_>, errors: &mut Errors) {
    let mut seen = BTreeSet::new();
    for uid in ["succeeded", "failed"].iter().flat_map(|list| pods.get(list).items()) {
        if uid.is_empty() {
            uid.invalid(errors, "must not be empty");
        } else if !seen.insert(uid.str()) {
            uid.duplicate(errors);
        }
    }
}

fn conditions(new: &Cursor<'_>, old: &Cursor<'_>, errors: &mut Errors) {
    let at = FieldPath::new("status").child("conditions");
    let mut report = |failed: bool, message: String| {
        if failed {
            errors.push(FieldError::invalid_without_value(&at, message));
        }
    };
    let pairs = [
        ("Complete", "Failed"),
        ("Complete", "FailureTarget"),
        ("SuccessCriteriaMet", "Failed"),
        ("SuccessCriteriaMet", "FailureTarget"),
    ];
    for (a, b) in pairs {
        let applies = a != "Complete" || condition_changed(new, old, &[a, b]);
        report(
            applies && is_condition_true(new, a) && is_condition_true(new, b),
            format!("cannot set {a}=True and {b}=true conditions"),
        );
    }
    let fails = condition_changed(new, old, &["Failed"]) || status_changed(new, old, &["failedIndexes"]);
    let completes = condition_changed(new, old, &["Complete", "SuccessCriteriaMet"]);
    for (applies, end, interim) in [(fails, "Failed", "FailureTarget"), (completes, "Complete", "SuccessCriteriaMet")] {
        let failed = applies && is_condition_true(new, end) && !is_condition_true(new, interim);
        report(failed, format!("cannot set {end}=True condition without the {interim}=true condition"));
    }
    for end in ["Failed", "Complete", "FailureTarget"] {
        report(
            is_condition_true(old, end) && !is_condition_true(new, end),
            format!("cannot disable the terminal {end}=True condition"),
        );
    }
    let met = "SuccessCriteriaMet";
    report(
        is_condition_true(old, met) && !is_condition_true(new, met),
        "cannot disable the SuccessCriteriaMet=True condition".to_owned(),
    );
    let late = is_condition_true(old, "Complete") && !is_condition_true(old, met) && is_condition_true(new, met);
    report(late, "cannot set SuccessCriteriaMet=True for Job already has Complete=true conditions".to_owned());
    let unmet =
        new.get("spec").has("successPolicy") && is_condition_true(new, "Complete") && !is_condition_true(new, met);
    report(unmet, "cannot set Complete=True for Job with SuccessPolicy unless SuccessCriteriaMet=True".to_owned());
}

fn finished(new: &Cursor<'_>, old: &Cursor<'_>, errors: &mut Errors) {
    let is_finished = |job: &Cursor<'_>| is_condition_true(job, "Complete") || is_condition_true(job, "Failed");
    if !is_finished(new) {
        return;
    }
    let status = new.get("status");
    let just_finished = !is_finished(old);
    let applies = |field: &'static str| just_finished || status_changed(new, old, &[field]);
    for field in ["active", "terminating"].into_iter().filter(|field| applies(field)) {
        let count = status.get(field);
        if count.int() > 0 {
            count.invalid(errors, format!("{field}>0 is invalid for finished job"));
        }
    }
    let spec = new.get("spec");
    let never_ran = spec.bool_field("suspend") && spec.get("completions").opt_int() == Some(0);
    if !status.has("startTime") && applies("startTime") && !never_ran {
        status.get("startTime").required(errors, "startTime is required for finished job");
    }
    let pods = status.get("uncountedTerminatedPods");
    let counted = pods.get("succeeded").is_empty() && pods.get("failed").is_empty();
    if !counted && applies("uncountedTerminatedPods") {
        pods.invalid(errors, "must be empty for finished job");
    }
}

fn timestamps(new: &Cursor<'_>, old: &Cursor<'_>, errors: &mut Errors) {
    let status = new.get("status");
    let old_status = old.get("status");
    let end = status.get("completionTime");
    let start = status.get("startTime");
    let ends = condition_changed(new, old, &["Complete"]) || status_changed(new, old, &["completionTime"]);
    match (end.exists(), is_condition_true(new, "Complete")) {
        (true, false) if ends => {
            end.invalid(errors, "cannot set completionTime when there is no Complete=True condition");
        }
        (false, true) if ends => end.required(errors, "completionTime is required for Complete jobs"),
        _ => {}
    }
    let times_changed = status_changed(new, old, &["startTime", "completionTime"]);
    if times_changed && end.exists() && start.exists() && end.str() < start.str() {
        end.invalid(errors, "must be equal to or after `startTime`");
    }
    let old_end = old_status.get("completionTime");
    let old_start = old_status.get("startTime");
    if end.exists() && old_end.exists() && end.str() != old_end.str() {
        end.invalid(errors, crate::cursor::IMMUTABLE);
    }
    let resumes = is_condition_true(old, "Suspended") && has_condition(new, "Suspended", "False");
    if old_start.exists() && start.str() != old_start.str() && !new.get_path("spec.suspend").bool() && !resumes {
        start.invalid(errors, "field is immutable for unsuspended job once set");
    }
}

fn indexes(new: &Cursor<'_>, old: &Cursor<'_>, errors: &mut Errors) {
    let spec = new.get("spec");
    let status = new.get("status");
    let completed = status.get("completedIndexes");
    let failed = status.get("failedIndexes");
    let completes = status_changed(new, old, &["completedIndexes"]);
    let fails = status_changed(new, old, &["failedIndexes"]);
    let completions = spec.get("completions").opt_int();
    if completes && !completed.is_empty() && spec.str_field("completionMode") != "Indexed" {
        completed.invalid(errors, "cannot set non-empty completedIndexes when non-indexed completion mode");
    }
    if fails && failed.exists() && !spec.has("backoffLimitPerIndex") {
        failed.invalid(errors, "cannot set non-null failedIndexes when backoffLimitPerIndex is null");
    }
    let lists = [(completes, "completedIndexes", &completed), (fails, "failedIndexes", &failed)];
    for (_, name, list) in lists.into_iter().filter(|(changed, _, list)| *changed && list.exists()) {
        if let Some(Err(message)) = completions.map(|completions| parse_indexes(list.str(), completions)) {
            list.invalid(errors, format!("error parsing {name}: {message}"));
        }
    }
    let both = completions.filter(|_| completes || fails);
    if let Some(index) = both.and_then(|completions| overlap(completed.str(), failed.str(), completions)) {
        failed.invalid(errors, format!("failedIndexes and completedIndexes overlap at index: {index}"));
    }
    if status_changed(new, old, &["ready", "active"])
        && status.get("ready").opt_int() > Some(status.int_field("active"))
    {
        status.get("ready").invalid(errors, "cannot set more ready pods than active");
    }
}

// CronJobs.

const CRON_NAME_BYTES_MAX: usize = 52;
const ZONE_IN_SCHEDULE: &str = "cannot use TZ or CRON_TZ in schedule, use timeZone field instead";

pub fn cron_job(job: &Cursor<'_>, errors: &mut Errors) {
    let spec = job.get("spec");
    let schedule = spec.get("schedule");
    if schedule.is_empty() {
        schedule.required(errors, "");
    } else {
        if let Err(message) = cron::Schedule::parse(schedule.str()) {
            schedule.invalid(errors, message);
        }
        if schedule.str().contains("TZ") {
            schedule.invalid(errors, ZONE_IN_SCHEDULE);
        }
    }
    spec.get("startingDeadlineSeconds").non_negative(errors);
    time_zone(&spec.get("timeZone"), errors);
    spec.get("concurrencyPolicy").required_one_of(errors, &["Allow", "Forbid", "Replace"]);
    let inner = spec.get_path("jobTemplate.spec");
    job_spec(&inner, errors);
    if inner.has("selector") {
        inner.get("selector").invalid(errors, "`selector` will be auto-generated");
    }
    if inner.bool_field("manualSelector") {
        let path = inner.get("manualSelector").path();
        errors.push(FieldError::not_supported(&path, true, &["nil", "false"]));
    }
    for field in ["successfulJobsHistoryLimit", "failedJobsHistoryLimit"] {
        spec.get(field).non_negative(errors);
    }
    let name = job.get_path("metadata.name");
    if name.len() > CRON_NAME_BYTES_MAX {
        name.invalid(errors, format!("must be no more than {CRON_NAME_BYTES_MAX} characters"));
    }
}

fn time_zone(zone: &Cursor<'_>, errors: &mut Errors) {
    if !zone.exists() {
        return;
    }
    let name = zone.str();
    if name.is_empty() {
        return zone.invalid(errors, "timeZone must be nil or non-empty string");
    }
    let valid = |part: &str| {
        !matches!(part, "." | "..") && !part.starts_with('-') && regex!(r"^[A-Za-z\.\-_0-9+]{1,14}$").is_match(part)
    };
    let unknown = format!("unknown time zone {name}");
    if !name.split('/').all(valid) {
        return zone.invalid(errors, unknown);
    }
    if name.eq_ignore_ascii_case("local") {
        let message = "timeZone must be an explicit time zone as defined in https://www.iana.org/time-zones";
        zone.invalid(errors, message);
    }
    if !cron::is_time_zone(name) {
        zone.invalid(errors, unknown);
    }
}

/// A schedule that already has a time zone may keep one, unless `timeZone` is also set.
pub fn cron_job_update(new: &Cursor<'_>, old: &Cursor<'_>, errors: &mut Errors) {
    if !old.get_path("spec.schedule").str().contains("TZ") {
        return;
    }
    if !new.get("spec").has("timeZone") {
        return errors.retain(|error| error.detail != ZONE_IN_SCHEDULE);
    }
    for error in errors.iter_mut().filter(|error| error.detail == ZONE_IN_SCHEDULE) {
        "cannot use both timeZone field and TZ or CRON_TZ in schedule".clone_into(&mut error.detail);
    }
}
