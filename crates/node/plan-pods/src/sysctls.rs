//! The sysctls that a pod may set. Source: kubelet `sysctl/allowlist.go`, `component-helpers/node/util/sysctl`.

use coracle_api_meta::{Gate, KubeVersion};
use k8s_openapi::api::core::v1::PodSpec;

/// Sysctls that affect only one pod. Source: kubelet `safe_sysctls.go`.
const SAFE: [&str; 12] = [
    "kernel.shm_rmid_forced",
    "net.ipv4.ip_local_port_range",
    "net.ipv4.tcp_syncookies",
    "net.ipv4.ping_group_range",
    "net.ipv4.ip_unprivileged_port_start",
    "net.ipv4.ip_local_reserved_ports",
    "net.ipv4.tcp_keepalive_time",
    "net.ipv4.tcp_fin_timeout",
    "net.ipv4.tcp_keepalive_intvl",
    "net.ipv4.tcp_keepalive_probes",
    "net.ipv4.tcp_rmem",
    "net.ipv4.tcp_wmem",
];
/// The sysctls of the IPC namespace outside `fs.mqueue`, and their common prefixes.
const IPC: [&str; 10] = [
    "kernel.sem",
    "kernel.shm",
    "kernel.shmall",
    "kernel.shmmax",
    "kernel.shmmni",
    "kernel.shm_rmid_forced",
    "kernel.msg",
    "kernel.msgmax",
    "kernel.msgmnb",
    "kernel.msgmni",
];
/// Source: `SysctlMaxLength`.
const NAME_BYTES_MAX: usize = 253;

/// An unsafe sysctl that pods may set, or with a final `*` all that start with it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SysctlPattern(String);

/// Why a pattern cannot be allowed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum PatternError {
    /// It has characters that no sysctl has.
    #[error("not the name of a sysctl, or the start of one followed by *")]
    Malformed,
    /// It could change the whole host.
    #[error(
        "not known to be namespaced: only kernel.shm*, kernel.msg*, kernel.sem, fs.mqueue.* and net.* can be allowed"
    )]
    NotNamespaced,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Namespace {
    Ipc,
    Net,
}

impl SysctlPattern {
    /// Parses an item of `--allowed-unsafe-sysctls`.
    pub fn parse(text: &str) -> Result<Self, PatternError> {
        let pattern = sysctl_name(text);
        let prefix = pattern.strip_suffix('*').unwrap_or(&pattern);
        let is_allowed = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || "-_./".contains(c);
        if text.len() > NAME_BYTES_MAX
            || !prefix.chars().all(is_allowed)
            || pattern.split(['.', '/']).any(str::is_empty)
        {
            return Err(PatternError::Malformed);
        }
        namespace(prefix).ok_or(PatternError::NotNamespaced)?;
        Ok(Self(pattern))
    }

    /// Returns the pattern, with dots as separators.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Returns the namespace of the sysctl, if the pattern covers it.
    fn namespace_of(&self, name: &str) -> Option<Namespace> {
        match self.0.strip_suffix('*') {
            Some(prefix) => namespace(prefix).filter(|_| name.starts_with(prefix)),
            None => namespace(name).filter(|_| name == self.0),
        }
    }
}

/// Normalizes a sysctl name to dots. If its first separator is a slash, slashes and dots are swapped.
#[must_use]
pub fn sysctl_name(name: &str) -> String {
    if name.find(['.', '/']).is_none_or(|at| name[at..].starts_with('.')) {
        return name.to_owned();
    }
    let swapped = name.chars().map(|character| match character {
        '.' => '/',
        '/' => '.',
        other => other,
    });
    swapped.collect()
}

/// Returns the administrator's patterns, and the sysctls that are safe only from some Kubernetes version on.
#[must_use]
pub fn allowed_in(version: KubeVersion, configured: &[SysctlPattern]) -> Vec<SysctlPattern> {
    let later = ["net.ipv4.tcp_slow_start_after_idle", "net.ipv4.tcp_notsent_lowat"].into_iter();
    let safe =
        later.filter(|_| version.has(Gate::SafeTcpTuningSysctls)).filter_map(|name| SysctlPattern::parse(name).ok());
    configured.iter().cloned().chain(safe).collect()
}

/// Returns why the pod may not set its sysctls, if one is neither safe nor `allowed`, or would change the host.
pub(crate) fn forbidden(spec: &PodSpec, allowed: &[SysctlPattern]) -> Option<String> {
    let mut listed = spec.security_context.iter().flat_map(|context| context.sysctls.iter().flatten());
    listed.find_map(|sysctl| {
        let name = sysctl_name(&sysctl.name);
        let safe = namespace(&name).filter(|_| SAFE.contains(&name.as_str()));
        match safe.or_else(|| allowed.iter().find_map(|pattern| pattern.namespace_of(&name))) {
            None => Some(format!("{name:?} not allowlisted")),
            Some(Namespace::Ipc) if spec.host_ipc == Some(true) => {
                Some(format!("{name:?} not allowed with host IPC enabled"))
            }
            Some(Namespace::Net) if spec.host_network == Some(true) => {
                Some(format!("{name:?} not allowed with host Net enabled"))
            }
            Some(_) => None,
        }
    })
}

fn namespace(name: &str) -> Option<Namespace> {
    if IPC.contains(&name) || name.starts_with("fs.mqueue.") {
        return Some(Namespace::Ipc);
    }
    name.starts_with("net.").then_some(Namespace::Net)
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::{PodSecurityContext, Sysctl};

    use super::*;

    #[test]
    fn only_namespaced_sysctls_can_be_allowed() {
        for text in ["net.*", "net/core/somaxconn", "kernel.msg*", "kernel.sem", "fs.mqueue.*", "net.ipv4.conf.a/1.*"] {
            assert!(SysctlPattern::parse(text).is_ok(), "{text}");
        }
        for text in ["", "*", "net*", "kernel.*", "vm.max_map_count", "net.", "net..a", "net.*.a", "net.Core", "fs.*"] {
            assert!(SysctlPattern::parse(text).is_err(), "{text}");
        }
    }

    #[test]
    fn allowed_sysctls_need_a_namespace_of_the_pod() {
        let allowed = ["net/core/somaxconn", "kernel.msg*"].map(|text| SysctlPattern::parse(text).expect("valid"));
        let check = |name: &str, on_host: bool| {
            let sysctls = Some(vec![Sysctl { name: name.to_owned(), value: "1".to_owned() }]);
            let security_context = Some(PodSecurityContext { sysctls, ..PodSecurityContext::default() });
            let host_ipc = Some(on_host);
            let host_network = Some(on_host);
            let spec = PodSpec { security_context, host_ipc, host_network, ..PodSpec::default() };
            forbidden(&spec, &allowed).unwrap_or_default()
        };
        assert_eq!([check("net.core.somaxconn", false), check("kernel/msgmax", false)], ["", ""]);
        assert_eq!(check("net.core.somaxconn2", false), r#""net.core.somaxconn2" not allowlisted"#);
        assert_eq!(check("net.core.somaxconn", true), r#""net.core.somaxconn" not allowed with host Net enabled"#);
        assert_eq!(check("kernel.msgmax", true), r#""kernel.msgmax" not allowed with host IPC enabled"#);
    }
}
