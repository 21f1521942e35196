//! Validation of security contexts.

use std::collections::BTreeSet;

use super::{all_containers, volumes};
use crate::at::{At, Errors};
use crate::formats::{regex, user_id};
use crate::internal::of_type;

fn ids(context: &At<'_>, fields: &[&'static str], errors: &mut Errors) {
    for id in fields.iter().map(|field| context.get(field)).filter(At::exists) {
        id.invalid_all(errors, user_id(id.int()));
    }
}

/// Validates a pod's security context.
pub(crate) fn pod(context: &At<'_>, spec: &At<'_>, errors: &mut Errors) {
    if !context.exists() {
        return;
    }
    ids(context, &["fsGroup", "runAsUser", "runAsGroup"], errors);
    for group in context.get("supplementalGroups").items() {
        group.invalid_all(errors, user_id(group.int()));
    }
    let shared = spec.flag("shareProcessNamespace");
    if shared && spec.flag("hostPID") {
        let text = "ShareProcessNamespace and HostPID cannot both be enabled";
        context.get("shareProcessNamespace").invalid_as(errors, true, text);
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

fn sysctls(sysctls: &At<'_>, spec: &At<'_>, errors: &mut Errors) {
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
        if spec.flag("hostNetwork") && dotted.starts_with("net.") {
            name.invalid(errors, "may not be specified when 'hostNetwork' is true");
        } else if spec.flag("hostIPC") && is_ipc(&dotted) {
            name.invalid(errors, "may not be specified when 'hostIPC' is true");
        }
        seen.insert(name.str());
    }
}

fn is_ipc(name: &str) -> bool {
    name == "kernel.sem" || ["kernel.shm", "kernel.msg", "fs.mqueue."].iter().any(|prefix| name.starts_with(prefix))
}

fn seccomp(profile: &At<'_>, errors: &mut Errors) {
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
        (true, true) => volumes::descending(&local, errors),
        (false, true) => {
            let shown = of_type("core.v1.SeccompProfile", profile.value());
            local.invalid_as(errors, shown, "can only be set when seccomp type is Localhost");
        }
        (false, false) => {}
    }
}

pub(super) const APP_ARMOR_BYTES_MAX: usize = 4095;

fn app_armor(profile: &At<'_>, errors: &mut Errors) {
    if !profile.exists() {
        return;
    }
    let local = profile.get("localhostProfile");
    match profile.text("type") {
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
pub(crate) fn container(context: &At<'_>, host_users: bool, errors: &mut Errors) {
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
        if context.flag("privileged") {
            context.invalid(errors, "cannot set `allowPrivilegeEscalation` to false and `privileged` to true");
        }
        if context.dig("capabilities.add").strings().contains(&"CAP_SYS_ADMIN") {
            let text = "cannot set `allowPrivilegeEscalation` to false and `capabilities.Add` CAP_SYS_ADMIN";
            context.invalid(errors, text);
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

pub(crate) fn windows_options(options: &At<'_>, errors: &mut Errors) {
    let (name, spec) = (options.get("gmsaCredentialSpecName"), options.get("gmsaCredentialSpec"));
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
        user_name(user.str()).into_iter().for_each(|text| user.invalid(errors, text));
    }
}

/// Returns the problems with a Windows user name, `DOMAIN\USER` or `USER`.
fn user_name(text: &str) -> Vec<String> {
    let refuse = |text: &str| vec![format!("runAsUserName {text}")];
    if text.is_empty() {
        return refuse("cannot be an empty string");
    }
    if text.contains(|letter: char| letter.is_ascii_control()) {
        return refuse("cannot contain control characters");
    }
    if text.matches('\\').count() > 1 {
        return refuse("cannot contain more than one backslash");
    }
    let (domain, user) = text.split_once('\\').map_or((None, text), |(domain, user)| (Some(domain), user));
    let mut found = Vec::new();
    if domain.is_some_and(|domain| domain.len() > DOMAIN_CHARACTERS_MAX) {
        let max = DOMAIN_CHARACTERS_MAX + 1;
        found.push(format!("runAsUserName's Domain length must be under {max} characters"));
    }
    if domain.is_some_and(|domain| !regex!(NETBIOS_DOMAIN).is_match(domain) && !regex!(DNS_DOMAIN).is_match(domain)) {
        found.push("runAsUserName's Domain doesn't match the NetBios nor the DNS format".to_owned());
    }
    if user.is_empty() {
        found.push("runAsUserName's User cannot be empty".to_owned());
    } else if user.len() > USER_NAME_CHARACTERS_MAX {
        let max = USER_NAME_CHARACTERS_MAX;
        found.push(format!("runAsUserName's User length must not be longer than {max} characters"));
    }
    if !user.is_empty() && user.chars().all(|letter| matches!(letter, '.' | ' ')) {
        found.push("runAsUserName's User cannot contain only periods or spaces".to_owned());
    }
    if user.contains(['"', '/', ':', ';', '|', '=', ',', '+', '*', '?', '<', '>', '@', '[', ']']) {
        let text = r#"runAsUserName's User cannot contain the following characters: "/\:;|=,+*?<>@[]"#;
        found.push(text.to_owned());
    }
    found
}

/// Windows HostProcess containers must be all or none of a pod's containers, and need `hostNetwork`.
pub(crate) fn host_processes(spec: &At<'_>, errors: &mut Errors) {
    let of = |at: &At<'_>| at.dig("securityContext.windowsOptions.hostProcess").value().as_bool();
    let (pod, containers) = (of(spec), all_containers(spec));
    for container in &containers {
        if let (Some(pod), Some(own)) = (pod, of(container))
            && pod != own
        {
            let text = format!("pod hostProcess value must be identical if both are specified, was {pod}");
            container.dig("securityContext.windowsOptions.hostProcess").invalid(errors, text);
        }
    }
    let count = containers.iter().filter(|container| of(container).or(pod) == Some(true)).count();
    if count == 0 {
        return;
    }
    if count != containers.len() {
        let text = "If pod contains any hostProcess containers then all containers must be HostProcess containers";
        spec.invalid_as(errors, "", text);
    }
    if !spec.flag("hostNetwork") {
        let text = "hostNetwork must be true if pod contains any hostProcess containers";
        spec.get("hostNetwork").invalid_as(errors, false, text);
    }
}

const NOT_ON_WINDOWS: &str = "cannot be set for a windows pod";

/// Rejects Linux-only fields in a Windows pod.
pub(crate) fn windows(spec: &At<'_>, errors: &mut Errors) {
    let pod = spec.get("securityContext");
    let mut refuse = |at: At<'_>| {
        if at.exists() {
            at.forbidden(errors, NOT_ON_WINDOWS);
        }
    };
    let of_pod = [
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
    of_pod.iter().for_each(|field| refuse(pod.get(field)));
    ["hostUsers", "shareProcessNamespace"].iter().for_each(|field| refuse(spec.get(field)));
    ["hostPID", "hostIPC"].iter().filter(|field| spec.flag(field)).for_each(|field| refuse(spec.get(field)));
    let of_container = [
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
        of_container.iter().for_each(|field| refuse(context.get(field)));
    }
}
