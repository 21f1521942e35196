//! PodSecurity: enforces the Pod Security Standards that a namespace's labels select.
//! Source: `k8s.io/pod-security-admission`.

mod baseline;
mod checks;
mod policy;
mod restricted;
mod settings;
#[cfg(test)]
mod tests;

pub use policy::{Level, LevelVersion, Policy, Version};
pub use settings::Settings;

use checks::{Violation, evaluate};
use policy::PREFIX;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use coracle_api_meta::object::ObjectExt;
use coracle_api_meta::{FieldError, Gvk, Status, Value};

use super::{AdmissionOutput, Lookup, Operation, Request, list};

/// Maximum number of existing pods checked when a namespace's level changes.
const PODS_MAX: usize = 3000;
const IGNORED_SUBRESOURCES: [&str; 8] =
    ["exec", "attach", "binding", "eviction", "log", "portforward", "proxy", "status"];
/// Group, resource and path of the pod template.
const CONTROLLERS: [(&str, &str, &[&str]); 8] = [
    ("", "podtemplates", &["template"]),
    ("", "replicationcontrollers", &["spec", "template"]),
    ("apps", "replicasets", &["spec", "template"]),
    ("apps", "deployments", &["spec", "template"]),
    ("apps", "statefulsets", &["spec", "template"]),
    ("apps", "daemonsets", &["spec", "template"]),
    ("batch", "jobs", &["spec", "template"]),
    ("batch", "cronjobs", &["spec", "jobTemplate", "spec", "template"]),
];

/// A result that upstream's metrics count.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Decision {
    /// The request is exempt.
    Exempt,
    /// The pod meets the enforced level.
    Allow(LevelVersion),
    /// The pod violates the level of this mode: `enforce`, `audit` or `warn`.
    Deny(LevelVersion, &'static str),
}

impl AdmissionOutput {
    fn audit(&mut self, key: &str, value: impl Into<String>) {
        self.audit.push((format!("{PREFIX}{key}"), value.into()));
    }
}

pub(super) fn validate(
    request: &Request<'_>,
    object: &Value,
    lookup: &dyn Lookup,
    settings: &Settings,
    output: &mut AdmissionOutput,
) -> Result<(), Status> {
    if !request.is_write() {
        return Ok(());
    }
    if request.is("", "namespaces") {
        return namespace(request, object, lookup, settings, output);
    }
    let is_pod = request.is_or_subresource_of("", "pods") && !IGNORED_SUBRESOURCES.contains(&request.subresource);
    let template = CONTROLLERS.iter().find(|(group, resource, _)| request.is(group, resource));
    let pod = match template {
        Some((_, _, path)) => object.at(path),
        None => Some(object).filter(|_| is_pod),
    };
    let Some(pod) = pod else { return Ok(()) };
    if let Some(reason) = settings.exemption(request.namespace, &request.user.username) {
        output.audit("exempt", reason);
        output.pod_security.push(Decision::Exempt);
        return Ok(());
    }
    let Some(found) = lookup.find("", "namespaces", "", request.namespace) else {
        // The namespace may have been deleted since the request arrived, so its policy is unknown.
        let reason = format!("failed to lookup namespace {:?}", request.namespace);
        return if is_pod { Err(Status::internal(reason)) } else { Ok(()) };
    };
    let (policy, errors) = Policy::from_labels(&found, &settings.defaults);
    if errors.is_empty() && is_pod && policy.is_privileged() {
        output.audit("enforce-policy", LevelVersion::PRIVILEGED.to_string());
        output.pod_security.push(Decision::Allow(LevelVersion::PRIVILEGED));
        return Ok(());
    }
    let no_audit_or_warn = [policy.audit, policy.warn].iter().all(|item| item.level == Level::Privileged);
    let updates = is_pod && request.operation == Operation::Update;
    let is_insignificant = updates && !request.old.is_some_and(|old| is_significant(pod, old));
    if is_insignificant || (!is_pod && errors.is_empty() && no_audit_or_warn) {
        return Ok(());
    }
    if settings.exempts_pod(pod) {
        output.audit("exempt", "runtimeClass");
        output.pod_security.push(Decision::Exempt);
        return Ok(());
    }
    if !errors.is_empty() {
        output.audit("error", format!("Failed to parse policy: {}", error_message(&errors)));
    }
    evaluate_policy(request, &policy, lookup.version(), pod, is_pod, output)
}

fn error_message(errors: &[FieldError]) -> String {
    let errors: Vec<String> = errors.iter().map(ToString::to_string).collect();
    super::aggregate(&errors).unwrap_or_default()
}

/// Rejects a pod that violates the enforced level. Templates only get warnings and audit annotations.
fn evaluate_policy(
    request: &Request<'_>,
    policy: &Policy,
    cluster: coracle_api_meta::KubeVersion,
    pod: &Value,
    enforce: bool,
    output: &mut AdmissionOutput,
) -> Result<(), Status> {
    let mut result = Ok(());
    if enforce {
        output.audit("enforce-policy", policy.enforce.to_string());
        let violations = evaluate(policy.enforce, cluster, pod);
        if violations.is_empty() {
            output.pod_security.push(Decision::Allow(policy.enforce));
        } else {
            output.pod_security.push(Decision::Deny(policy.enforce, "enforce"));
            let reason = format!("violates PodSecurity \"{}\": {}", policy.enforce, details(&violations));
            result = Err(request.forbidden(&reason));
        }
    }
    let would_violate = |target: LevelVersion| {
        let violations = evaluate(target, cluster, pod);
        (!violations.is_empty()).then(|| format!("would violate PodSecurity \"{target}\": {}", details(&violations)))
    };
    if let Some(text) = would_violate(policy.audit) {
        output.audit("audit-violations", text);
        output.pod_security.push(Decision::Deny(policy.audit, "audit"));
    }
    if result.is_ok()
        && let Some(text) = would_violate(policy.warn)
    {
        output.warnings.push(text);
        output.pod_security.push(Decision::Deny(policy.warn, "warn"));
    }
    result
}

fn details(violations: &[Violation]) -> String {
    let describe = |violation: &Violation| {
        if violation.detail.is_empty() {
            violation.reason.clone()
        } else {
            format!("{} ({})", violation.reason, violation.detail)
        }
    };
    violations.iter().map(describe).collect::<Vec<_>>().join(", ")
}

fn is_significant(pod: &Value, old: &Value) -> bool {
    let images = |pod: &Value, kind: &str| {
        let all = list(pod, &["spec", kind]);
        all.map(|container| container.str_at(&["image"]).to_owned()).collect::<Vec<_>>()
    };
    if ["containers", "initContainers"].into_iter().any(|kind| images(pod, kind) != images(old, kind)) {
        return true;
    }
    let ephemeral = |pod| {
        let all = list(pod, &["spec", "ephemeralContainers"]);
        all.map(|container| (container.str_at(&["name"]), container.str_at(&["image"])))
    };
    let previous: HashMap<&str, &str> = ephemeral(old).collect();
    ephemeral(pod).any(|(name, image)| previous.get(name) != Some(&image))
}

fn namespace(
    request: &Request<'_>,
    namespace: &Value,
    lookup: &dyn Lookup,
    settings: &Settings,
    output: &mut AdmissionOutput,
) -> Result<(), Status> {
    let (policy, errors) = Policy::from_labels(namespace, &settings.defaults);
    let invalid = || Err(Status::invalid(&Gvk::new("", "v1", "Namespace"), request.name, &errors));
    let is_exempt = settings.exempt_namespaces.iter().any(|item| item == request.name);
    let Some(old) = request.old.filter(|_| request.operation == Operation::Update) else {
        if !errors.is_empty() {
            return invalid();
        }
        output.warnings.extend(policy.exempt_warning(namespace, &settings.defaults).filter(|_| is_exempt));
        return Ok(());
    };
    let (previous, old_errors) = Policy::from_labels(old, &settings.defaults);
    if !errors.is_empty() && errors != old_errors {
        return invalid();
    }
    let new = policy.enforce;
    let old_level = previous.enforce;
    let looser = new.version == old_level.version && new.level <= old_level.level;
    if new == old_level || new.level == Level::Privileged || looser {
        return Ok(());
    }
    if is_exempt {
        output.warnings.extend(policy.exempt_warning(namespace, &settings.defaults));
    } else {
        output.warnings.extend(existing_pods(request.name, new, lookup, settings));
    }
    Ok(())
}

/// Moves one pod of each controller to the front, since its other pods are likely identical.
fn prioritize(pods: Vec<Arc<Value>>) -> Vec<Arc<Value>> {
    let mut seen = BTreeSet::new();
    let is_first = |pod: &Arc<Value>| {
        let mut owners = list(pod, &["metadata", "ownerReferences"]);
        let controller = owners.find(|owner| owner.get("controller") == Some(&Value::Bool(true)));
        controller.is_none_or(|owner| seen.insert(owner.str_at(&["uid"]).to_owned()))
    };
    let (mut first, rest): (Vec<_>, Vec<_>) = pods.into_iter().partition(is_first);
    first.extend(rest);
    first
}

/// Returns warnings about existing pods that violate a namespace's new enforce level.
fn existing_pods(namespace: &str, enforce: LevelVersion, lookup: &dyn Lookup, settings: &Settings) -> Vec<String> {
    let mut pods = lookup.list("", "pods", namespace);
    pods.retain(|pod| !settings.exempts_pod(pod));
    let pods = prioritize(pods);
    let mut found: BTreeMap<String, (String, usize)> = BTreeMap::new();
    for pod in pods.iter().take(PODS_MAX) {
        let reasons: Vec<String> =
            evaluate(enforce, lookup.version(), pod).into_iter().map(|violation| violation.reason).collect();
        if !reasons.is_empty() {
            let (name, count) = found.entry(reasons.join(", ")).or_insert_with(|| (pod.name().to_owned(), 0));
            if pod.name() < name.as_str() {
                pod.name().clone_into(name);
            }
            *count += 1;
        }
    }
    let mut warnings = Vec::new();
    if pods.len() > PODS_MAX {
        warnings.push(format!(
            "new PodSecurity enforce level only checked against the first {PODS_MAX} of {} existing pods",
            pods.len()
        ));
    }
    if !found.is_empty() {
        warnings.push(format!(
            "existing pods in namespace {namespace:?} violate the new PodSecurity enforce level \"{enforce}\""
        ));
    }
    let mut lines: Vec<String> = found
        .into_iter()
        .map(|(reasons, (name, count))| match count {
            1 => format!("{name}: {reasons}"),
            2 => format!("{name} (and 1 other pod): {reasons}"),
            more => format!("{name} (and {} other pods): {reasons}", more - 1),
        })
        .collect();
    lines.sort();
    warnings.extend(lines);
    warnings
}
