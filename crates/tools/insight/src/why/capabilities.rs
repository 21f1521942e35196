//! Finds the capability that a container lacks, from the operation that the kernel has refused.

use coracle_api_meta::Value;

use super::exam::Fault;
use super::fields::{mentions_any, texts};

const REFUSALS: &str = "not permitted|permission denied|are you root|must be root";
/// By the phrases of an operation, the capabilities that it needs. Root has these unless they are dropped.
const DEFAULTS: &[(&str, &[&str])] = &[
    ("chown|changing ownership|preserve ownership", &["CHOWN"]),
    ("setuid|setgid|setgroups|setresuid|setresgid|set groups|initgroups|su-exec|switching to", &["SETUID", "SETGID"]),
    ("chmod|changing permissions", &["FOWNER"]),
    ("chroot|change root directory", &["SYS_CHROOT"]),
    ("mknod", &["MKNOD"]),
    ("kill", &["KILL"]),
    ("ping:|raw socket|tcpdump", &["NET_RAW"]),
    ("bind:|bind()", &["NET_BIND_SERVICE"]),
];
/// The same for those that must be added.
const EXTRAS: &[(&str, &[&str])] = &[
    ("rtnetlink|iptables|siocs|tunsetiff", &["NET_ADMIN"]),
    ("mount:|sethostname|unshare", &["SYS_ADMIN"]),
    ("mlock", &["IPC_LOCK"]),
    ("set date|settime|adjtime", &["SYS_TIME"]),
    ("setpriority", &["SYS_NICE"]),
    ("ptrace", &["SYS_PTRACE"]),
];

/// Finds a refused operation in the container's last words, and the capability that it lacks for it.
pub fn lacking(pod: &Value, spec: &Value, said: &str) -> Option<Fault> {
    let context = &spec["securityContext"];
    if context["privileged"] == true {
        return None;
    }

    let lists = |field: &str, capability: &str| {
        let mut listed = texts(&context["capabilities"][field]).map(|it| it.trim_start_matches("CAP_"));
        listed.any(|it| it.eq_ignore_ascii_case(capability) || it.eq_ignore_ascii_case("ALL"))
    };
    let refused: Vec<&str> = said.lines().filter(|line| mentions_any(line, REFUSALS)).collect();
    let needed = |table: &[(&str, &'static [&'static str])]| -> Vec<&str> {
        let rows = table.iter().filter(|(phrases, _)| refused.iter().any(|line| mentions_any(line, phrases)));
        rows.flat_map(|(_, capabilities)| capabilities.iter().copied()).filter(|it| !lists("add", it)).collect()
    };

    let dropped: Vec<&str> = needed(DEFAULTS).into_iter().filter(|it| lists("drop", it)).collect();
    let (how, names) = match dropped.is_empty() {
        true => ("a container does not get", needed(EXTRAS).join(", ")),
        false => ("its securityContext drops", dropped.join(", ")),
    };
    if names.is_empty() {
        return None;
    }

    // Another user loses its capabilities at exec, so adding one would not help.
    let user = context["runAsUser"].as_i64().or(pod["spec"]["securityContext"]["runAsUser"].as_i64());
    let remedy = match user.filter(|user| *user != 0) {
        Some(user) => format!("leave that step out, or run it as root with {names}: user {user} keeps no capabilities"),
        None => format!("add {names} to `securityContext.capabilities.add`"),
    };
    Some(Fault::new(format!("{how} the capability {names}")).remedy(remedy))
}
