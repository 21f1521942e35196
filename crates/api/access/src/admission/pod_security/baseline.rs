//! Checks of the baseline level, which prevents known privilege escalations.

use std::collections::BTreeSet;

use coracle_api_meta::Value;
use coracle_api_meta::object::ObjectExt;

use super::super::list;
use super::checks::{
    Violation, containers, describe_containers, describe_locations, has_user_namespace, is_true, names_where, plural,
    quoted,
};

type Set = BTreeSet<String>;

const CONTAINER_CAPABILITIES: [&str; 13] = [
    "AUDIT_WRITE",
    "CHOWN",
    "DAC_OVERRIDE",
    "FOWNER",
    "FSETID",
    "KILL",
    "MKNOD",
    "NET_BIND_SERVICE",
    "SETFCAP",
    "SETGID",
    "SETPCAP",
    "SETUID",
    "SYS_CHROOT",
];

/// Safe sysctls, each with the first minor version that allows it.
const SYSCTLS: [(u32, &str); 14] = [
    (0, "kernel.shm_rmid_forced"),
    (0, "net.ipv4.ip_local_port_range"),
    (0, "net.ipv4.tcp_syncookies"),
    (0, "net.ipv4.ping_group_range"),
    (0, "net.ipv4.ip_unprivileged_port_start"),
    (27, "net.ipv4.ip_local_reserved_ports"),
    (29, "net.ipv4.tcp_keepalive_time"),
    (29, "net.ipv4.tcp_fin_timeout"),
    (29, "net.ipv4.tcp_keepalive_intvl"),
    (29, "net.ipv4.tcp_keepalive_probes"),
    (32, "net.ipv4.tcp_rmem"),
    (32, "net.ipv4.tcp_wmem"),
    (37, "net.ipv4.tcp_slow_start_after_idle"),
    (37, "net.ipv4.tcp_notsent_lowat"),
];

pub(super) fn app_armor_profile(pod: &Value, _: u32) -> Option<Violation> {
    const ANNOTATION: &str = "container.apparmor.security.beta.kubernetes.io/";
    let mut values = Set::new();
    let mut forbidden = |owner: &Value, path: &[&str]| {
        let Some(profile) = owner.at(path).filter(|profile| profile.is_object()) else { return false };
        let kind = profile.str_at(&["type"]);
        let is_forbidden = !matches!(kind, "RuntimeDefault" | "Localhost");
        if is_forbidden {
            values.insert(kind.to_owned());
        }
        is_forbidden
    };
    let at_pod_level = forbidden(pod, &["spec", "securityContext", "appArmorProfile"]);
    let names = names_where(pod, |container| forbidden(container, &["securityContext", "appArmorProfile"]));
    let mut annotations: Vec<String> = Vec::new();
    for (key, value) in pod.annotations().into_iter().flatten() {
        let value = value.as_str().unwrap_or_default();
        let is_allowed = value.is_empty() || value == "runtime/default" || value.starts_with("localhost/");
        if key.starts_with(ANNOTATION) && !is_allowed {
            annotations.push(format!("{key}={value:?}"));
        }
    }
    annotations.sort();
    let mut locations = Vec::new();
    if at_pod_level || !names.is_empty() {
        locations.push(describe_locations(at_pod_level, &names));
    }
    if !annotations.is_empty() {
        locations.push(plural("annotation", "annotations", annotations.len()).to_owned());
    }
    if locations.is_empty() {
        return None;
    }
    let values: Vec<String> = values.into_iter().chain(annotations).collect();
    let reason = plural("forbidden AppArmor profile", "forbidden AppArmor profiles", values.len());
    Some(Violation::new(
        reason,
        format!("{} must not set AppArmor profile type to {}", locations.join(" and "), quoted(&values)),
    ))
}

pub(super) fn capabilities(pod: &Value, _: u32) -> Option<Violation> {
    let mut added = Set::new();
    let names = names_where(pod, |container| {
        let all = list(container, &["securityContext", "capabilities", "add"]).filter_map(Value::as_str);
        let extra: Vec<String> = all.filter(|name| !CONTAINER_CAPABILITIES.contains(name)).map(str::to_owned).collect();
        let forbidden = !extra.is_empty();
        added.extend(extra);
        forbidden
    });
    (!names.is_empty()).then(|| {
        let detail = format!(
            "{} must not include {} in securityContext.capabilities.add",
            describe_containers(&names),
            quoted(&added)
        );
        Violation::new("non-default capabilities", detail)
    })
}

pub(super) fn host_namespaces(pod: &Value, _: u32) -> Option<Violation> {
    let used = ["hostNetwork", "hostPID", "hostIPC"].into_iter().filter(|field| is_true(pod, &["spec", field]));
    let used: Vec<String> = used.map(|field| format!("{field}=true")).collect();
    (!used.is_empty()).then(|| Violation::new("host namespaces", used.join(", ")))
}

pub(super) fn host_path_volumes(pod: &Value, _: u32) -> Option<Violation> {
    let volumes = list(pod, &["spec", "volumes"]).filter(|volume| volume.get("hostPath").is_some_and(Value::is_object));
    let names: Vec<&str> = volumes.map(|volume| volume.str_at(&["name"])).collect();
    (!names.is_empty()).then(|| {
        let detail = format!("{} {}", plural("volume", "volumes", names.len()), quoted(&names));
        Violation::new("hostPath volumes", detail)
    })
}

pub(super) fn host_ports(pod: &Value, _: u32) -> Option<Violation> {
    let mut ports = Set::new();
    let names = names_where(pod, |container| {
        let all = list(container, &["ports"]).filter_map(|port| port.get("hostPort").and_then(Value::as_i64));
        let used: Vec<String> = all.filter(|port| *port != 0).map(|port| port.to_string()).collect();
        let forbidden = !used.is_empty();
        ports.extend(used);
        forbidden
    });
    (!names.is_empty()).then(|| {
        let detail = format!(
            "{} {} {} {}",
            describe_containers(&names),
            plural("uses", "use", names.len()),
            plural("hostPort", "hostPorts", ports.len()),
            ports.into_iter().collect::<Vec<_>>().join(", ")
        );
        Violation::new("hostPort", detail)
    })
}

pub(super) fn host_probes_and_lifecycle(pod: &Value, _: u32) -> Option<Violation> {
    const HANDLERS: [&[&str]; 5] = [
        &["livenessProbe"],
        &["readinessProbe"],
        &["startupProbe"],
        &["lifecycle", "postStart"],
        &["lifecycle", "preStop"],
    ];
    let mut names = Set::new();
    let mut hosts = Set::new();
    for container in containers(pod) {
        let handlers = HANDLERS.into_iter().filter_map(|path| container.at(path));
        let found = handlers
            .flat_map(|handler| ["httpGet", "tcpSocket"].map(|action| handler.str_at(&[action, "host"]).to_owned()));
        for host in found.filter(|host| !host.is_empty()) {
            names.insert(container.str_at(&["name"]).to_owned());
            hosts.insert(host);
        }
    }
    (!names.is_empty()).then(|| {
        let names: Vec<String> = names.into_iter().collect();
        let detail = format!(
            "{} {} {} {}",
            describe_containers(&names),
            plural("uses", "use", names.len()),
            plural("probe or lifecycle host", "probe or lifecycle hosts", hosts.len()),
            quoted(&hosts)
        );
        Violation::new("probe or lifecycle host", detail)
    })
}

pub(super) fn privileged(pod: &Value, _: u32) -> Option<Violation> {
    let names = names_where(pod, |container| is_true(container, &["securityContext", "privileged"]));
    (!names.is_empty()).then(|| {
        Violation::new(
            "privileged",
            format!("{} must not set securityContext.privileged=true", describe_containers(&names)),
        )
    })
}

pub(super) fn proc_mount(pod: &Value, minor: u32) -> Option<Violation> {
    if minor >= 35 && has_user_namespace(pod) { None } else { masked_proc_mount(pod) }
}

pub(super) fn masked_proc_mount(pod: &Value) -> Option<Violation> {
    let mut kinds = Set::new();
    let names = names_where(pod, |container| {
        let kind = container.str_at(&["securityContext", "procMount"]);
        let forbidden = !matches!(kind, "" | "Default");
        if forbidden {
            kinds.insert(kind.to_owned());
        }
        forbidden
    });
    (!names.is_empty()).then(|| {
        let detail =
            format!("{} must not set securityContext.procMount to {}", describe_containers(&names), quoted(&kinds));
        Violation::new("procMount", detail)
    })
}

pub(super) fn se_linux_options(pod: &Value, minor: u32) -> Option<Violation> {
    let allowed = |kind: &str| match kind {
        "" | "container_t" | "container_init_t" | "container_kvm_t" => true,
        "container_engine_t" => minor >= 31,
        _ => false,
    };
    let mut types = Set::new();
    let mut user = false;
    let mut role = false;
    let mut forbidden = |options: Option<&Value>| {
        let Some(options) = options else { return false };
        let kind = options.str_at(&["type"]);
        if !allowed(kind) {
            types.insert(kind.to_owned());
        }
        let sets = |field: &str| !options.str_at(&[field]).is_empty();
        user |= sets("user");
        role |= sets("role");
        !allowed(kind) || sets("user") || sets("role")
    };
    let at_pod_level = forbidden(pod.at(&["spec", "securityContext", "seLinuxOptions"]));
    let names = names_where(pod, |container| forbidden(container.at(&["securityContext", "seLinuxOptions"])));
    if !at_pod_level && names.is_empty() {
        return None;
    }
    let mut problems = Vec::new();
    if !types.is_empty() {
        problems.push(format!("{} {}", plural("type", "types", types.len()), quoted(&types)));
    }
    if user {
        problems.push("user may not be set".to_owned());
    }
    if role {
        problems.push("role may not be set".to_owned());
    }
    let detail = format!(
        "{} set forbidden securityContext.seLinuxOptions: {}",
        describe_locations(at_pod_level, &names),
        problems.join("; ")
    );
    Some(Violation::new("seLinuxOptions", detail))
}

/// Reports seccomp profile types other than `RuntimeDefault` and `Localhost`.
pub(super) fn forbidden_seccomp_type(pod: &Value) -> Option<Violation> {
    let mut kinds = Set::new();
    let mut forbidden = |profile: Option<&Value>| {
        let Some(profile) = profile.filter(|profile| profile.is_object()) else { return false };
        let kind = profile.str_at(&["type"]);
        let is_forbidden = !matches!(kind, "RuntimeDefault" | "Localhost");
        if is_forbidden {
            kinds.insert(kind.to_owned());
        }
        is_forbidden
    };
    let at_pod_level = forbidden(pod.at(&["spec", "securityContext", "seccompProfile"]));
    let names = names_where(pod, |container| forbidden(container.at(&["securityContext", "seccompProfile"])));
    (at_pod_level || !names.is_empty()).then(|| {
        let detail = format!(
            "{} must not set securityContext.seccompProfile.type to {}",
            describe_locations(at_pod_level, &names),
            quoted(&kinds)
        );
        Violation::new("seccompProfile", detail)
    })
}

pub(super) fn seccomp_profile(pod: &Value, minor: u32) -> Option<Violation> {
    if minor >= 19 { forbidden_seccomp_type(pod) } else { seccomp_annotations(pod) }
}

fn seccomp_annotations(pod: &Value) -> Option<Violation> {
    const POD: &str = "seccomp.security.alpha.kubernetes.io/pod";
    const CONTAINER: &str = "container.seccomp.security.alpha.kubernetes.io/";
    let keys = containers(pod).map(|container| format!("{CONTAINER}{}", container.str_at(&["name"])));
    let mut forbidden = Set::new();
    for key in std::iter::once(POD.to_owned()).chain(keys) {
        let value = pod.annotations().and_then(|all| all.get(&key)).and_then(Value::as_str);
        let is_allowed =
            |value: &str| matches!(value, "runtime/default" | "docker/default") || value.starts_with("localhost/");
        if let Some(value) = value.filter(|value| !is_allowed(value)) {
            forbidden.insert(format!("{key}={value:?}"));
        }
    }
    (!forbidden.is_empty()).then(|| {
        let noun = plural("annotation", "annotations", forbidden.len());
        let detail = format!("forbidden {noun} {}", forbidden.into_iter().collect::<Vec<_>>().join(", "));
        Violation::new("seccompProfile", detail)
    })
}

pub(super) fn sysctls(pod: &Value, minor: u32) -> Option<Violation> {
    let all = list(pod, &["spec", "securityContext", "sysctls"]).map(|sysctl| sysctl.str_at(&["name"]));
    let allowed = |name: &str| SYSCTLS.iter().any(|(since, item)| *item == name && *since <= minor);
    let forbidden: Vec<&str> = all.filter(|name| !allowed(name)).collect();
    (!forbidden.is_empty()).then(|| Violation::new("forbidden sysctls", forbidden.join(", ")))
}

pub(super) fn windows_host_process(pod: &Value, _: u32) -> Option<Violation> {
    let at_pod_level = is_true(pod, &["spec", "securityContext", "windowsOptions", "hostProcess"]);
    let names = names_where(pod, |container| is_true(container, &["securityContext", "windowsOptions", "hostProcess"]));
    (at_pod_level || !names.is_empty()).then(|| {
        let locations = describe_locations(at_pod_level, &names);
        Violation::new(
            "hostProcess",
            format!("{locations} must not set securityContext.windowsOptions.hostProcess=true"),
        )
    })
}
