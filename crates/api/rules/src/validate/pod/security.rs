//! Validation of security contexts.

use std::collections::BTreeSet;

use super::{all_containers, volumes};
use crate::cursor::{Cursor, Errors};
use crate::formats::{regex, user_id};
use crate::internal::to_internal;

fn ids(context: &Cursor<'_>, fields: &[&'static str], errors: &mut Errors) {
    for id in fields.iter().map(|field| context.get(field)).filter(Cursor::exists) {
        id.invalid_all(errors, user_id(id.int()));
    }
}

/// Validates a pod's security context.
pub(crate) fn pod(context: &Cursor<'_>, spec: &Cursor<'_>, errors: &mut Errors) {
    if !context.exists() {
        return;
    }
    ids(context, &["fsGroup", "runAsUser", "runAsGroup"], errors);
    for group in context.get("supplementalGroups").items() {
        group.invalid_all(errors, user_id(group.int()));
    }
    let shared = spec.bool_field("shareProcessNamespace");
    if shared && spec.bool_field("hostPID") {
        let message = "ShareProcessNamespace and HostPID cannot both be enabled";
        context.get("shareProcessNamespace").invalid_as(errors, true, message);
    }
    sysctls(&context.get("sysctls"), spec, errors);
    context.get("fsGroupChangePolicy").one_of_if_set(errors, &["Always", "OnRootMismatch"]);
    seccomp(&context.get("seccompProfile"), errors);
    app_armor(&context.get("appArmorProfile"), errors);
    context.get("supplementalGroupsPolicy").one_of_if_set(errors, &["Merge", "Strict"]);
    context.get("seLinuxChangePolicy").one_of_if_set(errors, &["Recursive"]);
}

const SYSCTL_BYTES_MAX: usize = 253;
const SYSCTL: &str = r"^([a-z0-9]([-_a-z0-9]*[a-z0-9])?[\./])*[a-z0-9]([-_a-z0-9]*[a-z0-9])?$";

fn sysctls(sysctls: &Cursor<'_>, spec: &Cursor<'_>, errors: &mut Errors) {
    let mut seen = BTreeSet::new();
    for sysctl in sysctls.items() {
        let name = sysctl.get("name");
        if name.is_empty() {
            name.required(errors, "");
        } else if name.len() > SYSCTL_BYTES_MAX || !regex!(SYSCTL).is_match(name.str()) {
            name.invalid(errors, format!("must have at most {SYSCTL_BYTES_MAX} characters and match regex {SYSCTL}"));
        } else if seen.contains(name.str()) {
            name.duplicate(errors);
        }
        let dotted = name.str().replace('/', ".");
        if spec.bool_field("hostNetwork") && dotted.starts_with("net.") {
            name.invalid(errors, "may not be specified when 'hostNetwork' is true");
        } else if spec.bool_field("hostIPC") && is_ipc(&dotted) {
            name.invalid(errors, "may not be specified when 'hostIPC' is true");
        }
        seen.insert(name.str());
    }
}

fn is_ipc(name: &str) -> bool {
    name == "kernel.sem" || ["kernel.shm", "kernel.msg", "fs.mqueue."].iter().any(|prefix| name.starts_with(prefix))
}

fn seccomp(profile: &Cursor<'_>, errors: &mut Errors) {
    if !profile.exists() {
        return;
    }
    let kind = profile.get("type");
    if kind.is_empty() {
        kind.required(errors, "type is required when seccompProfile is set");
    } else {
        kind.one_of(errors, &["Localhost", "RuntimeDefault", "Unconfined"]);
    }
    let local = profile.get("localhostProfile");
    match (kind.str() == "Localhost", local.exists()) {
        (true, false) => local.required(errors, "must be set when seccomp type is Localhost"),
        (true, true) => volumes::descending_path(&local, errors),
        (false, true) => {
            let reported = to_internal("core.v1.SeccompProfile", profile.value());
            local.invalid_as(errors, reported, "can only be set when seccomp type is Localhost");
        }
        (false, false) => {}
    }
}

pub(super) const APP_ARMOR_BYTES_MAX: usize = 4095;

fn app_armor(profile: &Cursor<'_>, errors: &mut Errors) {
    if !profile.exists() {
        return;
    }
    let local = profile.get("localhostProfile");
    match profile.str_field("type") {
        "Localhost" => {
            if local.str() != local.str().trim() {
                local.invalid(errors, "must not be padded with whitespace");
            } else if local.is_empty() {
                local.required(errors, "must be set when AppArmor type is Localhost");
            }
            if local.len() > APP_ARMOR_BYTES_MAX {
                local.too_long(errors, APP_ARMOR_BYTES_MAX);
            }
        }
        "RuntimeDefault" | "Unconfined" => {
            if local.exists() {
                local.invalid(errors, "can only be set when AppArmor type is Localhost");
            }
        }
        "" => profile.get("type").required(errors, "type is required when appArmorProfile is set"),
        _ => profile.get("type").unsupported(errors, &["Localhost", "RuntimeDefault", "Unconfined"]),
    }
}

/// Validates a container's security context.
pub(crate) fn container(context: &Cursor<'_>, host_users: bool, errors: &mut Errors) {
    if !context.exists() {
        return;
    }
    ids(context, &["runAsUser", "runAsGroup"], errors);
    let mount = context.get("procMount");
    if mount.exists() {
        mount.one_of(errors, &["Default", "Unmasked"]);
        if host_users && mount.str() == "Unmasked" {
            mount.invalid(errors, "`hostUsers` must be false to use `Unmasked`");
        }
    }
    seccomp(&context.get("seccompProfile"), errors);
    if context.get("allowPrivilegeEscalation").value().as_bool() == Some(false) {
        if context.bool_field("privileged") {
            context.invalid(errors, "cannot set `allowPrivilegeEscalation` to false and `privileged` to true");
        }
        if context.get_path("capabilities.add").strings().contains(&"CAP_SYS_ADMIN") {
            let message = "cannot set `allowPrivilegeEscalation` to false and `capabilities.Add` CAP_SYS_ADMIN";
            context.invalid(errors, message);
        }
    }
    app_armor(&context.get("appArmorProfile"), errors);
    windows_options(&context.get("windowsOptions"), errors);
}

const CREDENTIAL_SPEC_KIB_MAX: usize = 64;
const USER_NAME_CHARACTERS_MAX: usize = 104;
const DOMAIN_CHARACTERS_MAX: usize = 255;
const NETBIOS_DOMAIN: &str = r#"^[^\\/:*?"<>|.][^\\/:*?"<>|]{0,14}$"#;
const DNS_DOMAIN: &str =
    r"^[a-zA-Z0-9]([a-zA-Z0-9-]{0,61}[a-zA-Z0-9])?(\.[a-zA-Z0-9]([a-zA-Z0-9-]{0,61}[a-zA-Z0-9])?)*$";

pub(crate) fn windows_options(options: &Cursor<'_>, errors: &mut Errors) {
    let name = options.get("gmsaCredentialSpecName");
    let spec = options.get("gmsaCredentialSpec");
    if name.exists() {
        name.invalid_all(errors, coracle_api_meta::names::is_dns1123_subdomain(name.str()));
    }
    if spec.exists() && spec.is_empty() {
        spec.invalid(errors, "gmsaCredentialSpec cannot be an empty string");
    } else if spec.len() > CREDENTIAL_SPEC_KIB_MAX * 1024 {
        spec.invalid(errors, format!("gmsaCredentialSpec size must be under {CREDENTIAL_SPEC_KIB_MAX} KiB"));
    }
    let user = options.get("runAsUserName");
    if user.exists() {
        user_name(user.str()).into_iter().for_each(|message| user.invalid(errors, message));
    }
}

/// Returns the problems with a Windows user name, `DOMAIN\USER` or `USER`.
fn user_name(value: &str) -> Vec<String> {
    let reject = |value: &str| vec![format!("runAsUserName {value}")];
    if value.is_empty() {
        return reject("cannot be an empty string");
    }
    if value.contains(|character: char| character.is_ascii_control()) {
        return reject("cannot contain control characters");
    }
    if value.matches('\\').count() > 1 {
        return reject("cannot contain more than one backslash");
    }
    let (domain, user) = value.split_once('\\').map_or((None, value), |(domain, user)| (Some(domain), user));
    let mut problems = Vec::new();
    if domain.is_some_and(|domain| domain.len() > DOMAIN_CHARACTERS_MAX) {
        let max = DOMAIN_CHARACTERS_MAX + 1;
        problems.push(format!("runAsUserName's Domain length must be under {max} characters"));
    }
    if domain.is_some_and(|domain| !regex!(NETBIOS_DOMAIN).is_match(domain) && !regex!(DNS_DOMAIN).is_match(domain)) {
        problems.push("runAsUserName's Domain doesn't match the NetBios nor the DNS format".to_owned());
    }
    if user.is_empty() {
        problems.push("runAsUserName's User cannot be empty".to_owned());
    } else if user.len() > USER_NAME_CHARACTERS_MAX {
        let max = USER_NAME_CHARACTERS_MAX;
        problems.push(format!("runAsUserName's User length must not be longer than {max} characters"));
    }
    if !user.is_empty() && user.chars().all(|character| matches!(character, '.' | ' ')) {
        problems.push("runAsUserName's User cannot contain only periods or spaces".to_owned());
    }
    if user.contains(['"', '/', ':', ';', '|', '=', ',', '+', '*', '?', '<', '>', '@', '[', ']']) {
        let value = r#"runAsUserName's User cannot contain the following characters: "/\:;|=,+*?<>@[]"#;
        problems.push(value.to_owned());
    }
    problems
}

/// Windows HostProcess containers must be all or none of a pod's containers, and need `hostNetwork`.
pub(crate) fn host_processes(spec: &Cursor<'_>, errors: &mut Errors) {
    let host_process = |at: &Cursor<'_>| at.get_path("securityContext.windowsOptions.hostProcess").value().as_bool();
    let pod = host_process(spec);
    let containers = all_containers(spec);
    for container in &containers {
        if let (Some(pod), Some(value)) = (pod, host_process(container))
            && pod != value
        {
            let message = format!("pod hostProcess value must be identical if both are specified, was {pod}");
            container.get_path("securityContext.windowsOptions.hostProcess").invalid(errors, message);
        }
    }
    let count = containers.iter().filter(|container| host_process(container).or(pod) == Some(true)).count();
    if count == 0 {
        return;
    }
    if count != containers.len() {
        let message = "If pod contains any hostProcess containers then all containers must be HostProcess containers";
        spec.invalid_as(errors, "", message);
    }
    if !spec.bool_field("hostNetwork") {
        let message = "hostNetwork must be true if pod contains any hostProcess containers";
        spec.get("hostNetwork").invalid_as(errors, false, message);
    }
}

const NOT_ON_WINDOWS: &str = "cannot be set for a windows pod";

/// Rejects Linux-only fields in a Windows pod.
pub(crate) fn windows(spec: &Cursor<'_>, errors: &mut Errors) {
    let pod = spec.get("securityContext");
    let mut reject = |at: Cursor<'_>| {
        if at.exists() {
            at.forbidden(errors, NOT_ON_WINDOWS);
        }
    };
    let pod_fields = [
        "appArmorProfile",
        "seLinuxOptions",
        "seccompProfile",
        "fsGroup",
        "fsGroupChangePolicy",
        "sysctls",
        "runAsUser",
        "runAsGroup",
        "supplementalGroups",
        "supplementalGroupsPolicy",
        "seLinuxChangePolicy",
    ];
    pod_fields.iter().for_each(|field| reject(pod.get(field)));
    ["hostUsers", "shareProcessNamespace"].iter().for_each(|field| reject(spec.get(field)));
    ["hostPID", "hostIPC"].iter().filter(|field| spec.bool_field(field)).for_each(|field| reject(spec.get(field)));
    let container_fields = [
        "appArmorProfile",
        "seLinuxOptions",
        "seccompProfile",
        "capabilities",
        "readOnlyRootFilesystem",
        "privileged",
        "allowPrivilegeEscalation",
        "procMount",
        "runAsUser",
        "runAsGroup",
    ];
    for context in all_containers(spec).iter().map(|container| container.get("securityContext")) {
        container_fields.iter().for_each(|field| reject(context.get(field)));
    }
}
