//! Validation of updates to a pod and its subresources.

use std::collections::{BTreeMap, BTreeSet};

use coracle_api_meta::{FieldError, FieldPath, Gate, ObjectExt, Value, names};

use super::{annotations, annotations_and_spec, container_status, is_mirror, is_sidecar, scheduling};
use crate::cursor::{Cursor, Errors};
use crate::diff::diff;
use crate::edit::{copy_field, items_mut, object_mut, remove_field, set_field};
use crate::equality::{is_zero, semantic_eq, typed_eq};
use crate::formats::{in_range, ip_legacy};
use crate::internal::to_internal;

const UPDATABLE: &str = "`spec.containers[*].image`,`spec.initContainers[*].image`,`spec.activeDeadlineSeconds`,`spec.tolerations` (only additions to existing tolerations),`spec.terminationGracePeriodSeconds` (allow it to be set to 1 if it was previously negative)";

pub fn update(new: &Cursor<'_>, old: &Cursor<'_>, errors: &mut Errors) {
    let spec = new.get("spec");
    let old_spec = old.get("spec");
    if spec.value() == old_spec.value() {
        // The spec is unchanged and was validated when it was stored.
        annotations(&new.get_path("metadata.annotations"), &spec, errors);
        return annotation_changes(new, old, errors);
    }
    annotations_and_spec(new, errors);
    annotation_changes(new, old, errors);
    for list in ["containers", "initContainers"] {
        if !images(&spec.get(list), &old_spec.get(list), errors) {
            return;
        }
    }
    if !deadline(&spec.get("activeDeadlineSeconds"), &old_spec.get("activeDeadlineSeconds"), errors) {
        return;
    }
    added_tolerations(&spec.get("tolerations"), &old_spec.get("tolerations"), errors);
    removed_gates(&spec.get("schedulingGates"), &old_spec.get("schedulingGates"), errors);
    let mut munged = spec.value().clone();
    revert_updatable(&mut munged, old_spec.value());
    if !old_spec.get("schedulingGates").is_empty() {
        gated_pod(&spec, &old_spec, &mut munged, errors);
    }
    if !typed_eq("core.v1.PodSpec", &munged, old_spec.value()) {
        let changes = diff(&to_internal("core.v1.PodSpec", old_spec.value()), &to_internal("core.v1.PodSpec", &munged));
        spec.forbidden(errors, format!("pod updates may not change fields other than {UPDATABLE}\n{changes}"));
    }
}

fn annotation_changes(new: &Cursor<'_>, old: &Cursor<'_>, errors: &mut Errors) {
    let new = new.get_path("metadata.annotations");
    let old = old.get_path("metadata.annotations");
    let what = |key: &str| match key {
        "kubernetes.io/config.mirror" => Some("mirror pod annotation"),
        _ if key.starts_with("container.apparmor.security.beta.kubernetes.io/") => Some("AppArmor annotations"),
        _ => None,
    };
    for (key, value) in old.entries() {
        if let Some(what) = what(key).filter(|_| new.key(key).value() != value.value()) {
            new.key(key).forbidden(errors, format!("may not remove or update {what}"));
        }
    }
    for (key, at) in new.entries() {
        if let Some(what) = what(key).filter(|_| !old.has(key)) {
            at.forbidden(errors, format!("may not add {what}"));
        }
    }
}

fn images(new: &Cursor<'_>, old: &Cursor<'_>, errors: &mut Errors) -> bool {
    if new.len() != old.len() {
        new.forbidden(errors, "pod updates may not add or remove containers");
        return false;
    }
    for image in new.items().iter().map(|container| container.get("image")) {
        if image.is_empty() {
            image.required(errors, "");
        }
        if image.str().trim() != image.str() {
            image.invalid(errors, "must not have leading or trailing whitespace");
        }
    }
    true
}

/// `activeDeadlineSeconds` may only be set or lowered. Returns false if validation should stop.
fn deadline(new: &Cursor<'_>, old: &Cursor<'_>, errors: &mut Errors) -> bool {
    match (new.opt_int(), old.opt_int()) {
        (Some(seconds), old_seconds) => {
            let messages = in_range(seconds, 0, i64::from(i32::MAX));
            if !messages.is_empty() {
                new.invalid_all(errors, messages);
                return false;
            }
            if old_seconds.is_some_and(|old_seconds| old_seconds < seconds) {
                new.invalid(errors, "must be less than or equal to previous value");
                return false;
            }
        }
        (None, Some(_)) => {
            new.invalid_as(errors, Value::Null, "must not update from a positive integer to nil value");
        }
        (None, None) => {}
    }
    true
}

fn added_tolerations(new: &Cursor<'_>, old: &Cursor<'_>, errors: &mut Errors) {
    fn identity<'v>(toleration: &Cursor<'v>) -> [&'v str; 4] {
        ["key", "operator", "value", "effect"].map(|field| toleration.str_field(field))
    }
    let retained: BTreeSet<[&str; 4]> = new.items().iter().map(identity).collect();
    if old.items().iter().any(|old_value| !retained.contains(&identity(old_value))) {
        return new.forbidden(errors, "existing toleration can not be modified except its tolerationSeconds");
    }
    scheduling::tolerations(new, errors);
}

fn removed_gates(new: &Cursor<'_>, old: &Cursor<'_>, errors: &mut Errors) {
    let existing: BTreeSet<&str> = old.items().iter().map(|gate| gate.str_field("name")).collect();
    for gate in new.items().iter().filter(|gate| !existing.contains(gate.str_field("name"))) {
        let message = format!("only deletion is allowed, but found new scheduling gate '{}'", gate.str_field("name"));
        gate.get("name").forbidden(errors, message);
    }
}

/// Reverts the mutable fields to their old values, so that the rest can be compared.
fn revert_updatable(munged: &mut Value, old: &Value) {
    for list in ["containers", "initContainers"] {
        let stored = old.get(list).and_then(Value::as_array).cloned().unwrap_or_default();
        for (container, stored) in items_mut(munged, list).zip(&stored) {
            copy_field(container, stored, "image");
        }
    }
    for field in ["activeDeadlineSeconds", "schedulingGates", "tolerations"] {
        copy_field(munged, old, field);
    }
    let seconds = |spec: &Value| spec.get("terminationGracePeriodSeconds").and_then(Value::as_i64);
    if seconds(old).is_some_and(|stored| stored < 0) && seconds(munged) == Some(1) {
        copy_field(munged, old, "terminationGracePeriodSeconds");
    }
}

/// A pod with scheduling gates may narrow its node selector and node affinity.
fn gated_pod(new: &Cursor<'_>, old: &Cursor<'_>, munged: &mut Value, errors: &mut Errors) {
    let selector = new.get("nodeSelector");
    let stored = old.get("nodeSelector");
    if stored.entries().iter().any(|(key, value)| selector.key(key).value() != value.value()) {
        selector.invalid(errors, "only additions to spec.nodeSelector are allowed (no mutations or deletions)");
    }
    copy_field(munged, old.value(), "nodeSelector");
    let affinity = new.get_path("affinity.nodeAffinity");
    let stored = old.get_path("affinity.nodeAffinity");
    if affinity.is_same(&stored) {
        return;
    }
    node_affinity(&affinity, &stored, errors);
    let empty = |field: &str| new.get("affinity").get(field).is_empty();
    if !old.has("affinity") && empty("podAffinity") && empty("podAntiAffinity") {
        remove_field(munged, "affinity");
    } else if let Some(affinity) = crate::edit::ensure_object(munged, "affinity") {
        match stored.value() {
            Value::Null => remove_field(affinity, "nodeAffinity"),
            retained => set_field(affinity, "nodeAffinity", retained.clone()),
        }
    }
}

fn node_affinity(new: &Cursor<'_>, old: &Cursor<'_>, errors: &mut Errors) {
    const REQUIRED: &str = "requiredDuringSchedulingIgnoredDuringExecution";
    let old_terms = old.get(REQUIRED).get("nodeSelectorTerms").items();
    if old_terms.is_empty() {
        return;
    }
    let new_terms = new.get(REQUIRED).get("nodeSelectorTerms");
    if new_terms.len() != old_terms.len() {
        let reported = new_terms.value().clone();
        return new_terms.invalid_as(
            errors,
            reported,
            "no additions/deletions to non-empty NodeSelectorTerms list are allowed",
        );
    }
    for (term, old_term) in new_terms.items().iter().zip(&old_terms) {
        let grows = ["matchExpressions", "matchFields"].iter().all(|list| {
            let new_items = term.get(list).items();
            let old_items = old_term.get(list).items();
            new_items.len() >= old_items.len()
                && new_items.iter().zip(&old_items).all(|(new, old)| semantic_eq(new.value(), old.value()))
        });
        let was_empty = old_term.get("matchExpressions").is_empty() && old_term.get("matchFields").is_empty();
        let is_empty = term.get("matchExpressions").is_empty() && term.get("matchFields").is_empty();
        if !grows || (was_empty && !is_empty) {
            term.invalid(errors, "only additions are allowed (no mutations or deletions)");
        }
    }
}

// Status.

pub fn status(new: &Cursor<'_>, old: &Cursor<'_>, errors: &mut Errors) {
    annotation_changes(new, old, errors);
    let new_annotations = new.get_path("metadata.annotations");
    if new_annotations.value() != old.get_path("metadata.annotations").value() {
        annotations(&new_annotations, &new.get("spec"), errors);
    }
    let status = new.get("status");
    let old_status = old.get("status");
    for condition in status.get("conditions").items() {
        if condition.int_field("observedGeneration") < 0 {
            condition.get("observedGeneration").invalid(errors, "must be a non-negative integer");
        }
        let kind = condition.str_field("type");
        if !matches!(kind, "PodScheduled" | "Ready" | "Initialized") {
            for message in names::is_qualified_name(kind) {
                condition.get("Type").invalid_as(errors, kind, message);
            }
        }
    }
    let nominated = status.get("nominatedNodeName");
    if !nominated.is_empty() && nominated.str() != old_status.str_field("nominatedNodeName") {
        nominated.invalid_all(errors, names::is_dns1123_subdomain(nominated.str()));
        if new.has_gate(Gate::ClearingNominatedNodeNameAfterBinding) && !old.get_path("spec.nodeName").is_empty() {
            nominated.forbidden(errors, "may not be set on pods that are already bound to a node");
        }
    }
    if status.int_field("observedGeneration") < 0 {
        status.get("observedGeneration").invalid(errors, "must be a non-negative integer");
    }
    status.get("qosClass").immutable(errors, &old_status.get("qosClass"));
    for list in ["containerStatuses", "initContainerStatuses", "ephemeralContainerStatuses"] {
        transitions(list, &status.get(list), &old_status.get(list), &old.get("spec"), errors);
    }
    claim_statuses(&status.get("resourceClaimStatuses"), &new.get_path("spec.resourceClaims"), errors);
    container_status::extended_claim(&status.get("extendedResourceClaimStatus"), &new.get("spec"), errors);
    addresses(&status.get("podIPs"), &old_status.get("podIPs"), errors);
    let hosts = status.get("hostIPs");
    if let Some(first) = hosts.items().first() {
        if first.str_field("ip") != status.str_field("hostIP") {
            first.get("ip").invalid(errors, "must be equal to `hostIP`");
        }
        addresses(&hosts, &old_status.get("hostIPs"), errors);
    }
    let [containers, init, ephemeral] =
        ["containerStatuses", "initContainerStatuses", "ephemeralContainerStatuses"].map(|list| status.get(list));
    for statuses in [&containers, &init, &ephemeral] {
        container_status::users(statuses, new.get_path("spec.os.name").str(), errors);
    }
    container_status::devices(&containers, &new.get_path("spec.containers"), errors);
    container_status::devices(&init, &new.get_path("spec.initContainers"), errors);
    container_status::no_devices(&ephemeral, errors);
}

/// A terminated container that cannot restart must stay terminated.
fn transitions(list: &str, new: &Cursor<'_>, old: &Cursor<'_>, spec: &Cursor<'_>, errors: &mut Errors) {
    let (specs, is_ephemeral) = match list {
        "containerStatuses" => (spec.get("containers").items(), false),
        "initContainerStatuses" => (spec.get("initContainers").items(), false),
        _ => (Vec::new(), true),
    };
    let specs: BTreeMap<&str, &Cursor<'_>> =
        specs.iter().map(|container| (container.str_field("name"), container)).collect();
    let restarts_all = |container: &Cursor<'_>| {
        container
            .get("restartPolicyRules")
            .items()
            .iter()
            .any(|rule| rule.str_field("action") == "RestartAllContainers")
    };
    if !is_ephemeral && super::all_containers(spec).iter().any(restarts_all) {
        return;
    }
    let new = new.items();
    let running = new.iter().filter(|status| !status.get("state").has("terminated"));
    let running: BTreeSet<&str> = running.map(|status| status.str_field("name")).collect();
    for old_status in old.items() {
        let terminated = old_status.get_path("state.terminated");
        if !terminated.exists() || !running.contains(old_status.str_field("name")) {
            continue;
        }
        let container_spec = specs.get(old_status.str_field("name"));
        if !container_spec.is_some_and(|container| may_restart(container, spec, terminated.int_field("exitCode"))) {
            old_status.get("state").forbidden(errors, "may not be transitioned to non-terminated state");
        }
    }
}

fn may_restart(container: &Cursor<'_>, spec: &Cursor<'_>, code: i64) -> bool {
    for rule in container.get("restartPolicyRules").items() {
        let codes = rule.get("exitCodes");
        let listed = codes.get("values").items().iter().any(|value| value.int() == code);
        if (codes.str_field("operator") == "In") == listed {
            return true;
        }
    }
    if is_sidecar(container) {
        return true;
    }
    let policy = container.str_field("restartPolicy");
    match if policy.is_empty() { spec.str_field("restartPolicy") } else { policy } {
        "Always" => true,
        "OnFailure" => code != 0,
        _ => false,
    }
}

fn claim_statuses(statuses: &Cursor<'_>, claims: &Cursor<'_>, errors: &mut Errors) {
    let claims: BTreeSet<&str> = claims.items().iter().map(|claim| claim.str_field("name")).collect();
    let mut seen = BTreeSet::new();
    for status in statuses.items() {
        let name = status.get("name");
        if !claims.contains(name.str()) {
            name.invalid(errors, "must match the name of an entry in `spec.resourceClaims`");
        }
        if !seen.insert(name.str()) {
            name.duplicate(errors);
        }
        let claim = status.get("resourceClaimName");
        if claim.exists() {
            claim.invalid_all(errors, names::is_dns1123_subdomain(claim.str()));
        }
    }
}

fn addresses(ips: &Cursor<'_>, old: &Cursor<'_>, errors: &mut Errors) {
    let existing: BTreeSet<&str> = old.items().iter().map(|ip| ip.str_field("ip")).collect();
    let items = ips.items();
    for ip in items.iter().filter(|ip| !existing.contains(ip.str_field("ip"))) {
        for message in ip_legacy(ip.str_field("ip"), ip.version()) {
            ip.invalid_as(errors, ip.str_field("ip"), message);
        }
    }
    let ipv6_count = items.iter().filter(|ip| ip.str_field("ip").contains(':')).count();
    if items.len() > 1 && (items.len() > 2 || ipv6_count != 1) {
        ips.invalid(errors, "may specify no more than one IP for each IP family");
    }
}

// Other subresources.

fn forbid_request(errors: &mut Errors, message: &str) {
    errors.clear();
    // Upstream prints a path with an empty name like this.
    errors.push(FieldError::forbidden(&FieldPath::new("[]"), message));
}

pub fn ephemeral_containers(new: &Cursor<'_>, old: &Cursor<'_>, errors: &mut Errors) {
    annotations_and_spec(new, errors);
    annotation_changes(new, old, errors);
    if is_mirror(old.value()) {
        return forbid_request(errors, "static pods do not support ephemeral containers");
    }
    let list = new.get_path("spec.ephemeralContainers");
    let items = list.items();
    let current: BTreeMap<&str, &Cursor<'_>> =
        items.iter().map(|container| (container.str_field("name"), container)).collect();
    for stored in old.get_path("spec.ephemeralContainers").items() {
        let name = stored.str_field("name");
        match current.get(name) {
            None => list.forbidden(errors, format!("existing ephemeral containers {name:?} may not be removed\n")),
            Some(current) if !typed_eq("core.v1.EphemeralContainer", current.value(), stored.value()) => {
                let container = |at: &Cursor<'_>| to_internal("core.v1.EphemeralContainer", at.value());
                let changes = diff(&container(&stored), &container(current));
                list.forbidden(errors, format!("existing ephemeral containers {name:?} may not be changed\n{changes}"));
            }
            Some(_) => {}
        }
    }
}

pub fn resize(new: &Cursor<'_>, old: &Cursor<'_>, errors: &mut Errors) {
    annotations_and_spec(new, errors);
    let error_count = errors.len();
    if is_mirror(old.value()) {
        return forbid_request(errors, "static pods cannot be resized");
    }
    if old.get_path("spec.os.name").str() == "windows" {
        return forbid_request(errors, "windows pods cannot be resized");
    }
    let spec = new.get("spec");
    let old_spec = old.get("spec");
    let has_pod_level =
        |spec: &Cursor<'_>| ["requests", "limits"].iter().any(|list| !spec.get("resources").get(list).is_empty());
    if !new.has_gate(Gate::InPlacePodLevelResourcesVerticalScaling)
        && (has_pod_level(&spec) || has_pod_level(&old_spec))
    {
        return forbid_request(errors, "pods with pod-level resources cannot be resized");
    }
    let class = match old.get_path("status.qosClass").str() {
        "" => crate::qos::class(old.value()),
        class => class,
    };
    if class != crate::qos::class(new.value()) {
        let reported = new.value().str_at(&["status", "qosClass"]);
        spec.invalid_as(errors, reported, "Pod QOS Class may not change as a result of resizing");
    }
    let running = old.get_path("status.containerStatuses").items();
    let running = running.iter().find(|status| status.get("state").has("running"));
    if running.is_some_and(|status| !status.has("resources")) {
        spec.forbidden(errors, "Pod running on node without support for resize");
    }
    let mut munged = spec.value().clone();
    pod_resize(&spec, &old_spec, &mut munged, errors);
    if !same_order(&spec, &old_spec, errors) {
        return;
    }
    container_resizes(&spec, &old_spec, &mut munged, errors);
    if errors.len() == error_count && !semantic_eq(&munged, old_spec.value()) {
        spec.forbidden(errors, "only cpu and memory resources are mutable");
    }
}

fn removed(new: &Cursor<'_>, old: &Cursor<'_>, list: &str) -> bool {
    old.get(list).entries().iter().any(|(name, _)| !new.get(list).has(name))
}

fn pod_resize(spec: &Cursor<'_>, old_spec: &Cursor<'_>, munged: &mut Value, errors: &mut Errors) {
    let new = spec.get("resources");
    let old = old_spec.get("resources");
    if old.exists() && !new.exists() {
        return new.forbidden(errors, "pod-level resources cannot be removed");
    }
    for list in ["requests", "limits"].into_iter().filter(|list| removed(&new, &old, list)) {
        new.get(list).forbidden(errors, format!("pod-level resource {list} cannot be removed"));
    }
    if let Some(resources) = object_mut(munged, "resources") {
        revert_cpu_and_memory(resources, old.value());
        if !old.exists() && is_zero(resources) {
            remove_field(munged, "resources");
        }
    }
    if !semantic_eq(munged.get("resources").unwrap_or(&Value::Null), old.value()) {
        spec.forbidden(errors, "only cpu and memory resources are mutable at pod-level");
    }
}

fn same_order(new: &Cursor<'_>, old: &Cursor<'_>, errors: &mut Errors) -> bool {
    let error_count = errors.len();
    for list in ["containers", "initContainers"] {
        let new_item = new.get(list);
        let old_item = old.get(list);
        if new_item.len() != old_item.len() {
            new_item.forbidden(errors, format!("{list} may not be added or removed on resize"));
            continue;
        }
        for (new_item, old_item) in new_item.items().iter().zip(&old_item.items()) {
            if new_item.str_field("name") != old_item.str_field("name") {
                new_item.get("name").forbidden(errors, format!("{list} may not be renamed or reordered on resize"));
            }
        }
    }
    errors.len() == error_count
}

fn container_resizes(new: &Cursor<'_>, old: &Cursor<'_>, munged: &mut Value, errors: &mut Errors) {
    for list in ["initContainers", "containers"] {
        for (new_item, old_item) in new.get(list).items().iter().zip(&old.get(list).items()) {
            let is_plain_init = list == "initContainers" && !is_sidecar(old_item);
            if is_plain_init && !new.has_gate(Gate::InPlacePodVerticalScalingInitContainers) {
                continue;
            }

            let new_item = new_item.get("resources");
            let old_item = old_item.get("resources");
            for kind in ["requests", "limits"].into_iter().filter(|kind| removed(&new_item, &old_item, kind)) {
                new_item.get(kind).forbidden(errors, format!("resource {kind} cannot be removed"));
            }
        }
    }
    for list in ["containers", "initContainers"] {
        let old_item = old.get(list).items();
        for ((index, container), old_item) in items_mut(munged, list).enumerate().zip(&old_item) {
            let changed = !semantic_eq(container, old_item.value());
            let is_plain_init = list == "initContainers" && !is_sidecar(old_item);
            if changed && is_plain_init && !new.has_gate(Gate::InPlacePodVerticalScalingInitContainers) {
                new.forbidden(errors, "resources for non-sidecar init containers are immutable");
                continue;
            }
            if let (Some(resources), Some(old_resources)) =
                (object_mut(container, "resources"), old_item.value().get("resources"))
            {
                revert_cpu_and_memory(resources, old_resources);
                // Containers with resource claims cannot be resized.
                remove_field(resources, "claims");
            }
            if !semantic_eq(container, old_item.value()) {
                match list {
                    "containers" => new.forbidden(errors, "only cpu and memory resources are mutable"),
                    _ => new
                        .get(list)
                        .index(index)
                        .forbidden(errors, "only cpu and memory resources for init or sidecar containers are mutable"),
                }
            }
            let restarts = |policy: &Cursor<'_>| policy.str_field("restartPolicy") == "RestartContainer";
            if changed && is_plain_init && old_item.get("resizePolicy").items().iter().any(restarts) {
                let message = "non-sidecar init containers with a resize policy of RestartContainer cannot be resized";
                new.get(list).index(index).forbidden(errors, message);
            }
        }
    }
}

/// Reverts CPU and memory to their old values.
fn revert_cpu_and_memory(resources: &mut Value, old_resources: &Value) {
    for list in ["requests", "limits"] {
        let old_list = old_resources.get(list).cloned().unwrap_or_default();
        let Some(new_list) = crate::edit::ensure_object(resources, list) else { continue };
        for name in ["cpu", "memory"] {
            copy_field(new_list, &old_list, name);
        }
    }
}
