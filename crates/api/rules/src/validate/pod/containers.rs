//! Validation of regular, init and ephemeral containers.

use std::collections::BTreeSet;

use coracle_api_meta::{Gate, names};

use super::{Context, env, handlers, is_sidecar, requirements, security, volumes};
use crate::cursor::{Cursor, Errors};
use crate::formats::{port_name, port_number};

fn grace_period(context: &Context<'_>) -> Option<i64> {
    context.spec.get("terminationGracePeriodSeconds").opt_int()
}

pub(crate) fn containers(list: &Cursor<'_>, context: &Context<'_>, errors: &mut Errors) {
    if list.is_empty() {
        return list.required(errors, "");
    }
    let mut seen = BTreeSet::new();
    for container in list.items() {
        common(&container, context, errors);
        unique_name(&container, &mut seen, errors);
        hooks_and_probes(&container, context, errors);
        restart_policy(&container, errors);
    }
    host_ports(&list.items(), list, errors);
}

/// Validates lifecycle hooks and probes, which only regular containers and sidecars may have.
fn hooks_and_probes(container: &Cursor<'_>, context: &Context<'_>, errors: &mut Errors) {
    let lifecycle = container.get("lifecycle");
    if lifecycle.exists() {
        handlers::lifecycle(&lifecycle, grace_period(context), &context.spec.get("os"), errors);
    }
    handlers::probes(container, grace_period(context), errors);
}

fn unique_name<'v>(container: &Cursor<'v>, seen: &mut BTreeSet<&'v str>, errors: &mut Errors) {
    let name = container.get("name");
    if !seen.insert(name.str()) {
        name.duplicate(errors);
    }
}

pub(crate) fn init_containers(list: &Cursor<'_>, context: &Context<'_>, errors: &mut Errors) {
    let mut seen: BTreeSet<&str> =
        context.spec.get("containers").items().iter().map(|item| item.str_field("name")).collect();
    for container in list.items() {
        common(&container, context, errors);
        let rules = container.get("restartPolicyRules");
        if is_sidecar(&container) && !rules.is_empty() && !rules.has_gate(Gate::RestartAllContainersOnContainerExits) {
            rules
                .forbidden(errors, "restartPolicyRules are not allowed for init containers with restart policy Always");
        } else if container.has("restartPolicy") {
            restart_policy(&container, errors);
        } else if !rules.is_empty() {
            container.get("restartPolicy").required(errors, NO_POLICY);
        }
        // Upstream does not report repeated empty names among init containers alone.
        if !container.str_field("name").is_empty() || seen.contains("") {
            unique_name(&container, &mut seen, errors);
        }
        host_ports(std::slice::from_ref(&container), list, errors);
        if is_sidecar(&container) {
            hooks_and_probes(&container, context, errors);
            continue;
        }
        for field in ["lifecycle", "livenessProbe", "readinessProbe", "startupProbe"] {
            if container.has(field) {
                container
                    .get(field)
                    .forbidden(errors, "may not be set for init containers without restartPolicy=Always");
            }
        }
        // The rule came with the resizing of these containers, though upstream has no gate on it.
        let is_resizable = container.has_gate(Gate::InPlacePodVerticalScalingInitContainers);
        for policy in container.get("resizePolicy").items() {
            if is_resizable && policy.str_field("restartPolicy") == "RestartContainer" {
                let message = "must not be set to 'RestartContainer' for non-sidecar initContainers";
                policy.get("restartPolicy").invalid(errors, message);
            }
        }
    }
}

/// Container fields that ephemeral containers may not set.
const NOT_FOR_EPHEMERAL: [&str; 9] = [
    "ports",
    "resources",
    "resizePolicy",
    "restartPolicy",
    "restartPolicyRules",
    "livenessProbe",
    "readinessProbe",
    "startupProbe",
    "lifecycle",
];

pub(crate) fn ephemeral_containers(list: &Cursor<'_>, context: &Context<'_>, errors: &mut Errors) {
    let others: BTreeSet<&str> = ["containers", "initContainers"]
        .iter()
        .flat_map(|list| context.spec.get(list).items())
        .map(|container| container.str_field("name"))
        .collect();
    let mut seen = others.clone();
    for container in list.items() {
        common(&container, context, errors);
        pod_only_checks(&container, errors);
        unique_name(&container, &mut seen, errors);
        let target = container.get("targetContainerName");
        if !target.is_empty() && !others.contains(&target.str()) {
            target.not_found(errors);
        }
        let set = |field: &Cursor<'_>| {
            // An empty `restartPolicy` is set too, because the field is a pointer.
            !field.is_empty()
                || field.value().is_string()
                || field.value().is_object() && !field.path().as_str().ends_with(".resources")
        };
        for field in NOT_FOR_EPHEMERAL.map(|field| container.get(field)).iter().filter(|field| set(field)) {
            field.forbidden(errors, "cannot be set for an Ephemeral Container");
        }
        for mount in container.get("volumeMounts").items() {
            for field in ["subPath", "subPathExpr"].map(|field| mount.get(field)).iter().filter(|item| !item.is_empty())
            {
                field.forbidden(errors, "cannot be set for an Ephemeral Container");
            }
        }
    }
}

/// Checks that apply only to pods, because templates may hold placeholders.
pub(crate) fn pod_only_checks(container: &Cursor<'_>, errors: &mut Errors) {
    let image = container.get("image");
    if image.str().trim() != image.str() {
        image.invalid(errors, "must not have leading or trailing whitespace");
    }
}

fn common(container: &Cursor<'_>, context: &Context<'_>, errors: &mut Errors) {
    let name = container.get("name");
    if name.is_empty() {
        name.required(errors, "");
    } else {
        name.invalid_all(errors, names::is_dns1123_label(name.str()));
    }
    if container.get("image").is_empty() {
        container.get("image").required(errors, "");
    }
    container.get("terminationMessagePolicy").required_one_of(errors, &["File", "FallbackToLogsOnError"]);
    ports(&container.get("ports"), errors);
    env::variables(&container.get("env"), errors);
    env::sources(&container.get("envFrom"), errors);
    volumes::mounts(container, context, errors);
    volumes::devices(container, context, errors);
    container.get("imagePullPolicy").required_one_of(errors, &["Always", "IfNotPresent", "Never"]);
    requirements::container(&container.get("resources"), &context.claims, errors);
    resize_policy(&container.get("resizePolicy"), context, errors);
    security::container(&container.get("securityContext"), context.host_users(), errors);
}

fn ports(ports: &Cursor<'_>, errors: &mut Errors) {
    let mut seen = BTreeSet::new();
    for port in ports.items() {
        let name = port.get("name");
        if !name.is_empty() {
            let messages = port_name(name.str());
            if !messages.is_empty() {
                name.invalid_all(errors, messages);
            } else if seen.contains(&name.str()) {
                name.duplicate(errors);
            } else {
                seen.insert(name.str());
            }
        }
        let container_port = port.get("containerPort");
        let host = port.get("hostPort");
        if container_port.int() == 0 {
            container_port.required(errors, "");
        } else {
            container_port.invalid_all(errors, port_number(container_port.int()));
        }
        if host.int() != 0 {
            host.invalid_all(errors, port_number(host.int()));
        }
        port.get("protocol").required_one_of(errors, &["SCTP", "TCP", "UDP"]);
    }
}

/// Rejects duplicate host ports. Upstream checks each init container on its own and reports it at index 0.
fn host_ports(containers: &[Cursor<'_>], list: &Cursor<'_>, errors: &mut Errors) {
    let mut seen: BTreeSet<String> = BTreeSet::new();
    for (index, container) in containers.iter().enumerate() {
        let at = list.index(index).with_value(container.value());
        for port in at.get("ports").items().iter().filter(|port| port.int_field("hostPort") != 0) {
            let key =
                format!("{}/{}/{}", port.str_field("protocol"), port.str_field("hostIP"), port.int_field("hostPort"));
            if seen.contains(&key) {
                port.get("hostPort").duplicate_as(errors, key);
            } else {
                seen.insert(key);
            }
        }
    }
}

fn resize_policy(policies: &Cursor<'_>, context: &Context<'_>, errors: &mut Errors) {
    let mut seen = BTreeSet::new();
    for policy in policies.items() {
        let resource = policy.str_field("resourceName");
        let restart = policy.str_field("restartPolicy");
        if !seen.insert(resource) {
            policy.duplicate_as(errors, resource);
        }
        // Upstream reports the path of the list, not of the element.
        let at_list = |field: &str| policies.with_value(policy.value().get(field).unwrap_or(policies.value()));
        at_list("resourceName").required_one_of(errors, &["cpu", "memory"]);
        at_list("restartPolicy").required_one_of(errors, &["NotRequired", "RestartContainer"]);
        if context.spec.str_field("restartPolicy") == "Never" && restart != "NotRequired" {
            policies.invalid_as(errors, restart, "must be 'NotRequired' when pod `restartPolicy` is 'Never'");
        }
    }
}

const NO_POLICY: &str = "must specify restartPolicy when restart rules are used";
const RESTART_RULES_MAX: usize = 20;
const EXIT_CODES_MAX: usize = 255;

fn restart_policy(container: &Cursor<'_>, errors: &mut Errors) {
    let policy = container.get("restartPolicy");
    let rules = container.get("restartPolicyRules");
    if policy.exists() {
        policy.one_of(errors, &["Always", "Never", "OnFailure"]);
    } else if !rules.is_empty() {
        policy.required(errors, NO_POLICY);
    }
    if rules.len() > RESTART_RULES_MAX {
        rules.too_many(errors, RESTART_RULES_MAX);
    }
    let restarts_all = rules.has_gate(Gate::RestartAllContainersOnContainerExits);
    for rule in rules.items() {
        rule.get("action")
            .one_of(errors, if restarts_all { &["Restart", "RestartAllContainers"] } else { &["Restart"] });
        let codes = rule.get("exitCodes");
        if !codes.exists() {
            codes.required(errors, "must be specified");
            continue;
        }
        codes.get("operator").one_of(errors, &["In", "NotIn"]);
        if codes.get("values").len() > EXIT_CODES_MAX {
            codes.get("values").too_many(errors, EXIT_CODES_MAX);
        }
    }
}
