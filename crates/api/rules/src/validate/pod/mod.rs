//! Validation of pods and pod templates. Source: `pkg/apis/core/validation/validation.go`.

mod container_status;
pub mod containers;
pub mod env;
pub mod handlers;
mod overlaps;
pub(crate) mod profiles;
pub mod requirements;
pub mod scheduling;
pub mod security;
pub mod update;
pub mod volumes;
pub mod warnings;

use std::collections::{BTreeMap, BTreeSet};

use coracle_api_meta::{FieldError, FieldPath, Value, names};

use crate::cursor::{Cursor, Errors};
use crate::formats::{in_range, ip_legacy};
use crate::resources;

/// Pod-level information needed to validate a container.
pub(crate) struct Context<'v> {
    /// True for a pod, false for a template.
    pub is_pod: bool,
    pub spec: Cursor<'v>,
    /// The valid volumes, by name.
    pub volumes: BTreeMap<&'v str, Cursor<'v>>,
    pub claims: BTreeSet<&'v str>,
}

impl Context<'_> {
    pub fn host_users(&self) -> bool {
        self.spec.get("hostUsers").value().as_bool().unwrap_or(true)
    }
}

pub(crate) const CONTAINER_LISTS: [&str; 3] = ["initContainers", "containers", "ephemeralContainers"];

/// Returns all containers of a pod spec, in upstream's order.
pub(crate) fn all_containers<'v>(spec: &Cursor<'v>) -> Vec<Cursor<'v>> {
    CONTAINER_LISTS.iter().flat_map(|list| spec.get(list).items()).collect()
}

pub fn create(pod: &Cursor<'_>, errors: &mut Errors) {
    annotations_and_spec(pod, errors);
    let spec = pod.get("spec");
    if !spec.get("ephemeralContainers").is_empty() {
        spec.get("ephemeralContainers").forbidden(errors, "cannot be set on create");
    }
    if !spec.get("nodeName").is_empty() && !spec.get("schedulingGates").is_empty() {
        spec.get("nodeName").forbidden(errors, "cannot be set until all schedulingGates have been cleared");
    }
    profiles::check(&pod.get_path("metadata.annotations"), &spec, errors);
}

/// Validation shared by pod creates and updates.
pub(crate) fn annotations_and_spec(pod: &Cursor<'_>, errors: &mut Errors) {
    let spec = pod.get("spec");
    annotations(&pod.get_path("metadata.annotations"), &spec, errors);
    pod_spec(&spec, Some(&pod.get("metadata")), errors);
    if spec.str_field("serviceAccountName").is_empty() {
        for volume in spec.get("volumes").items() {
            for source in
                volume.get_path("projected.sources").items().iter().filter(|item| item.has("serviceAccountToken"))
            {
                let message = "must not be specified when serviceAccountName is not set";
                source.get("serviceAccountToken").forbidden(errors, message);
            }
        }
    }
    for list in ["containers", "initContainers"] {
        spec.get(list).items().iter().for_each(|container| containers::pod_only_checks(container, errors));
    }
}

const MIRROR: &str = "kubernetes.io/config.mirror";
/// The legacy tolerations annotation. It is validated but has no effect.
const TOLERATIONS: &str = "scheduler.alpha.kubernetes.io/tolerations";

pub(crate) fn annotations(annotations: &Cursor<'_>, spec: &Cursor<'_>, errors: &mut Errors) {
    if annotations.has(MIRROR) && spec.str_field("nodeName").is_empty() {
        annotations.key(MIRROR).invalid(errors, "must set spec.nodeName if mirror pod annotation is set");
    }
    let tolerations = annotations.str_field(TOLERATIONS);
    if !tolerations.is_empty() {
        match coracle_json::from_str::<Value>(tolerations) {
            Ok(list) if list.is_array() || list.is_null() => {
                scheduling::tolerations(&Cursor::at_path(&list, annotations.path().child(TOLERATIONS)), errors);
            }
            Ok(_) => {
                let message = "json: cannot unmarshal object into Go value of type []core.Toleration";
                annotations.invalid_as(errors, TOLERATIONS, message);
            }
            Err(error) => annotations.invalid_as(errors, TOLERATIONS, error.to_string()),
        }
    }
    let cost = annotations.key("controller.kubernetes.io/pod-deletion-cost");
    let well_formed = |message: &str| message == "0" || (!message.starts_with('0') && !message.starts_with('+'));
    if cost.exists() && !(well_formed(cost.str()) && cost.str().parse::<i32>().is_ok()) {
        cost.invalid(errors, "must be a 32bit integer");
    }
    profiles::well_formed(annotations, spec, errors);
}

/// Validates the pod template of a workload, reporting errors under the cursor's path.
pub(crate) fn template(template: &Cursor<'_>, errors: &mut Errors) {
    // Upstream omits `metadata` from these paths.
    let part = |field: &'static str| template.with_value(template.get("metadata").value()).get(field);
    crate::meta::labels(&part("labels"), errors);
    crate::meta::annotations(&part("annotations"), errors);
    let spec = template.get("spec");
    annotations(&part("annotations"), &spec, errors);
    pod_spec(&spec, None, errors);
    profiles::check(&part("annotations"), &spec, errors);
    if !spec.get("ephemeralContainers").is_empty() {
        spec.get("ephemeralContainers").forbidden(errors, "ephemeral containers not allowed in pod template");
    }
}

/// Validates a pod spec. `meta` is `Some` for pods and `None` for templates.
pub(crate) fn pod_spec(spec: &Cursor<'_>, meta: Option<&Cursor<'_>>, errors: &mut Errors) {
    if !spec.has("terminationGracePeriodSeconds") {
        spec.get("terminationGracePeriodSeconds").required(errors, "");
    }
    let volumes = volumes::volumes(&spec.get("volumes"), meta, errors);
    let claims = spec.get("resourceClaims").items();
    let claims = claims.iter().map(|claim| claim.str_field("name")).filter(|name| !name.is_empty()).collect();
    let context = Context { is_pod: meta.is_some(), spec: spec.clone(), volumes, claims };
    resource_claims(&spec.get("resourceClaims"), meta.is_some_and(|meta| meta.get("annotations").has(MIRROR)), errors);
    containers::containers(&spec.get("containers"), &context, errors);
    containers::init_containers(&spec.get("initContainers"), &context, errors);
    containers::ephemeral_containers(&spec.get("ephemeralContainers"), &context, errors);
    requirements::pod_level(spec, &context, errors);
    host_network(&context, errors);
    spec.get("restartPolicy").required_one_of(errors, &["Always", "OnFailure", "Never"]);
    spec.get("dnsPolicy").required_one_of(errors, &["ClusterFirstWithHostNet", "ClusterFirst", "Default", "None"]);
    crate::meta::labels(&spec.get("nodeSelector"), errors);
    security::pod(&spec.get("securityContext"), spec, errors);
    security::windows_options(&spec.get_path("securityContext.windowsOptions"), errors);
    scheduling::affinity(&spec.get("affinity"), errors);
    dns_config(&spec.get("dnsConfig"), spec.str_field("dnsPolicy"), errors);
    for gate in spec.get("readinessGates").items() {
        let kind = gate.get("conditionType");
        kind.invalid_all(errors, names::is_qualified_name(kind.str()));
    }
    scheduling::gates(&spec.get("schedulingGates"), errors);
    scheduling::topology_spread(&spec.get("topologySpreadConstraints"), errors);
    security::host_processes(spec, errors);
    host_users(&context, errors);
    names_and_deadline(spec, errors);
    scheduling::tolerations(&spec.get("tolerations"), errors);
    host_aliases(&spec.get("hostAliases"), errors);
    classes(spec, errors);
    operating_system(spec, errors);
    file_key_volumes(spec, errors);
}

fn resource_claims(claims: &Cursor<'_>, is_mirror: bool, errors: &mut Errors) {
    let mut seen = BTreeSet::new();
    for claim in claims.items() {
        if is_mirror {
            errors.push(FieldError::forbidden(&FieldPath::new(""), "static pods do not support resource claims"));
            continue;
        }
        let name = claim.get("name");
        if name.is_empty() {
            name.required(errors, "");
        } else if seen.contains(&name.str()) {
            name.duplicate(errors);
        } else {
            name.invalid_all(errors, names::is_dns1123_label(name.str()));
            seen.insert(name.str());
        }
        let claim_name = claim.get("resourceClaimName");
        let template = claim.get("resourceClaimTemplateName");
        if claim_name.exists() && template.exists() {
            claim.invalid(errors, "at most one of `resourceClaimName` or `resourceClaimTemplateName` may be specified");
        }
        if !claim_name.exists() && !template.exists() {
            claim.invalid(errors, "must specify one of: `resourceClaimName`, `resourceClaimTemplateName`");
        }
        for reference in [claim_name, template].iter().filter(|reference| reference.exists()) {
            reference.invalid_all(errors, names::is_dns1123_subdomain(reference.str()));
        }
    }
}

fn host_network(context: &Context<'_>, errors: &mut Errors) {
    if !context.spec.bool_field("hostNetwork") {
        return;
    }
    for container in context.spec.get("containers").items() {
        for port in container.get("ports").items() {
            let host = port.int_field("hostPort");
            let container_port = port.int_field("containerPort");
            if (context.is_pod || host != 0) && host != container_port {
                port.get("hostPort").invalid_as(errors, host, "must match `containerPort` when `hostNetwork` is true");
            }
        }
    }
}

const NAMESERVERS_MAX: usize = 3;
const SEARCH_PATHS_MAX: usize = 32;
const SEARCH_BYTES_MAX: usize = 2048;

fn dns_config(config: &Cursor<'_>, policy: &str, errors: &mut Errors) {
    let servers = config.get("nameservers");
    if policy == "None" {
        if !config.exists() {
            return config.required(errors, "must provide `dnsConfig` when `dnsPolicy` is None");
        }
        if servers.is_empty() {
            return servers.required(errors, "must provide at least one DNS nameserver when `dnsPolicy` is None");
        }
    }
    if servers.len() > NAMESERVERS_MAX {
        servers.invalid(errors, format!("must not have more than {NAMESERVERS_MAX} nameservers"));
    }
    for server in servers.items() {
        server.invalid_all(errors, ip_legacy(server.str(), server.version()));
    }
    let searches = config.get("searches");
    if searches.len() > SEARCH_PATHS_MAX {
        searches.invalid(errors, format!("must not have more than {SEARCH_PATHS_MAX} search paths"));
    }
    if searches.strings().join(" ").len() > SEARCH_BYTES_MAX {
        searches.invalid(
            errors,
            format!("must not have more than {SEARCH_BYTES_MAX} characters (including spaces) in the search list"),
        );
    }
    for search in searches.items().iter().filter(|search| search.str() != ".") {
        let name = search.str().strip_suffix('.').unwrap_or(search.str());
        for message in subdomain_with_underscores(name) {
            search.invalid_as(errors, name, message);
        }
    }
    for option in config.get("options").items().iter().filter(|option| option.str_field("name").is_empty()) {
        option.required(errors, "must not be empty");
    }
}

fn subdomain_with_underscores(name: &str) -> Vec<String> {
    const MESSAGE: &str = "a lowercase RFC 1123 subdomain must consist of lower case alphanumeric characters, '_', '-' or '.', and must start and end with an alphanumeric character (e.g. 'example.com', regex used for validation is '_?[a-z0-9]([-_a-z0-9]*[a-z0-9])?(\\._?[a-z0-9]([-_a-z0-9]*[a-z0-9])?)*')";
    let mut messages = Vec::new();
    if name.len() > names::DNS1123_SUBDOMAIN_BYTES_MAX {
        messages.push("must be no more than 253 characters".to_owned());
    }
    let pattern = crate::formats::regex!(r"^_?[a-z0-9]([-_a-z0-9]*[a-z0-9])?(\._?[a-z0-9]([-_a-z0-9]*[a-z0-9])?)*$");
    if !pattern.is_match(name) {
        messages.push(MESSAGE.to_owned());
    }
    messages
}

fn host_users(context: &Context<'_>, errors: &mut Errors) {
    if context.host_users() {
        return;
    }
    let spec = &context.spec;
    let message = "when `hostUsers` is false";
    if spec.bool_field("hostNetwork") {
        spec.get("hostNetwork").forbidden(errors, message);
    }
    for (field, reported) in [("hostPID", "HostPID"), ("hostIPC", "HostIPC")] {
        if spec.bool_field(field) {
            spec.get(reported).forbidden(errors, message);
        }
    }
    for container in all_containers(spec).iter().filter(|container| !container.get("volumeDevices").is_empty()) {
        container.get("volumeDevices").forbidden(errors, message);
    }
}

const HOSTNAME_OVERRIDE_BYTES_MAX: usize = 64;

fn names_and_deadline(spec: &Cursor<'_>, errors: &mut Errors) {
    let host = spec.get("hostnameOverride");
    if host.exists() {
        for field in ["setHostnameAsFQDN", "hostNetwork"] {
            if spec.bool_field(field) {
                host.forbidden(errors, format!("may not be specified when {field} is true"));
            }
        }
        if host.len() > HOSTNAME_OVERRIDE_BYTES_MAX {
            host.too_long(errors, HOSTNAME_OVERRIDE_BYTES_MAX);
        }
        host.invalid_all(errors, names::is_dns1123_subdomain(host.str()));
    }
    for field in ["serviceAccountName", "nodeName"] {
        let name = spec.get(field);
        if !name.is_empty() {
            name.invalid_all(errors, names::is_dns1123_subdomain(name.str()));
        }
    }
    let deadline = spec.get("activeDeadlineSeconds");
    if deadline.exists() {
        deadline.invalid_all(errors, in_range(deadline.int(), 1, i64::from(i32::MAX)));
    }
    for field in ["hostname", "subdomain"] {
        let name = spec.get(field);
        if !name.is_empty() {
            name.invalid_all(errors, names::is_dns1123_label(name.str()));
        }
    }
}

fn host_aliases(aliases: &Cursor<'_>, errors: &mut Errors) {
    for alias in aliases.items() {
        let ip = alias.get("ip");
        ip.invalid_all(errors, ip_legacy(ip.str(), ip.version()));
        for name in alias.get("hostnames").items() {
            name.invalid_all(errors, names::is_dns1123_subdomain(name.str()));
        }
    }
}

fn classes(spec: &Cursor<'_>, errors: &mut Errors) {
    for field in ["priorityClassName", "runtimeClassName"] {
        let name = spec.get(field);
        if !name.is_empty() || (field == "runtimeClassName" && name.exists()) {
            name.invalid_all(errors, names::is_dns1123_subdomain(name.str()));
        }
    }
    let preemption = spec.get("preemptionPolicy");
    if preemption.exists() {
        preemption.required_one_of(errors, &["PreemptLowerPriority", "Never"]);
    }
    let overhead = spec.get("overhead");
    requirements::overhead(&overhead, &overhead, errors);
}

fn operating_system(spec: &Cursor<'_>, errors: &mut Errors) {
    let os = spec.get("os");
    if !os.exists() {
        return;
    }
    match os.str_field("name") {
        "" => os.get("name").required(errors, ""),
        "linux" => {
            let owners = std::iter::once(spec.clone()).chain(all_containers(spec));
            for context in owners.map(|owner| owner.get("securityContext")).filter(|item| item.has("windowsOptions")) {
                context.get("windowsOptions").forbidden(errors, "windows options cannot be set for a linux pod");
            }
        }
        "windows" => security::windows(spec, errors),
        name => os.invalid_unsupported(errors, name),
    }
}

trait UnsupportedOs {
    fn invalid_unsupported(&self, errors: &mut Errors, name: &str);
}

impl UnsupportedOs for Cursor<'_> {
    fn invalid_unsupported(&self, errors: &mut Errors, name: &str) {
        let supported = ["linux", "windows"];
        errors.push(FieldError::not_supported(&self.path(), name, &supported));
    }
}

/// Checks that each `fileKeyRef` refers to an `emptyDir` volume of the pod.
fn file_key_volumes(spec: &Cursor<'_>, errors: &mut Errors) {
    let volumes = spec.get("volumes").items();
    let volumes: BTreeMap<&str, &Cursor<'_>> =
        volumes.iter().map(|volume| (volume.str_field("name"), volume)).collect();
    for container in all_containers(spec) {
        for variable in container.get("env").items() {
            let file = variable.get_path("valueFrom.fileKeyRef");
            if !file.exists() {
                continue;
            }
            let name = file.get("volumeName");
            match volumes.get(name.str()) {
                None => name.not_found(errors),
                Some(volume) if !volume.has("emptyDir") => {
                    name.invalid(errors, "referenced volume must be of type emptyDir");
                }
                Some(_) => {}
            }
        }
    }
}

/// Returns true for a restartable init container.
pub(crate) fn is_sidecar(container: &Cursor<'_>) -> bool {
    resources::is_sidecar(container.value())
}

/// Returns true for the mirror pod of a static pod.
pub(crate) fn is_mirror(pod: &Value) -> bool {
    pod.get("metadata").and_then(|meta| meta.get("annotations")).is_some_and(|all| all.get(MIRROR).is_some())
}
