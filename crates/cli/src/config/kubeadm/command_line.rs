//! Rewrites the flags of `kubeadm init`, `join` and `reset` that Coracle spells differently or does not need.
//!
//! A flag whose absence could do harm, such as `--rootfs` or `reset --skip-phases`, is left for clap to reject.

use crate::config::Kind;
use crate::flags::values::without_host_bits;

const LOG_FLAGS: [&str; 4] = ["v", "vmodule", "log-file", "log-file-max-size"];
const LOG_SWITCHES: [&str; 4] = ["add-dir-header", "one-output", "skip-headers", "skip-log-headers"];
/// kubeadm's own, which no component knows.
const GATES: [&str; 6] = [
    "ControlPlaneKubeletLocalMode",
    "EtcdLearnerMode",
    "NodeLocalCRISocket",
    "PublicKeysECDSA",
    "UpgradeAddonsBeforeControlPlane",
    "WaitForAllControlPlaneComponents",
];

/// What stands for a flag.
#[derive(Default)]
struct Replacement {
    flag: Option<String>,
    warning: Option<String>,
}

/// Rewrites the flags of `init` or `join`, and returns the warnings.
pub fn translate(kind: Kind, flags: &mut Vec<String>) -> Vec<String> {
    if kind == Kind::Up {
        return Vec::new();
    }
    rewrite(flags, |name, value| match name {
        _ if is_for_logs(name) => Some(ignore(name, "use --log")),
        "cert-dir" => Some(ignore(name, "the certificates are in the pki directory of --data-dir")),
        "patches" => Some(ignore(name, "the control plane has no manifests")),
        "apiserver-advertise-address" | "apiserver-bind-port" if kind == Kind::Join => {
            Some(ignore(name, "a worker runs no API server"))
        }
        "apiserver-advertise-address" if ["0.0.0.0", "::"].contains(&value) => Some(Replacement::default()),
        "skip-phases" => Some(map_items(name, value, "disable", "only the add-ons can be skipped", |phase| {
            let parts = parts_of_phase(phase);
            (kind != Kind::Join && !parts.is_empty()).then(|| parts.join(","))
        })),
        "ignore-preflight-errors" => {
            Some(map_items(name, value, name, "`coracle doctor` has no such check", |check| {
                check.parse::<coracle_doctor::Ignored>().is_ok().then(|| check.to_owned())
            }))
        }
        "feature-gates" => Some(map_items(name, value, name, "it concerns only kubeadm", |gate| {
            (!GATES.contains(&gate.split('=').next()?)).then(|| gate.to_owned())
        })),
        _ => without_host_bits(name, value).map(|networks| Replacement {
            flag: Some(format!("--{name}={networks}")),
            warning: Some(format!("--{name} {value} is read as {networks}")),
        }),
    })
}

/// Removes the flags of `kubeadm reset` that have no effect, and returns the warnings.
pub fn strip_from_reset(flags: &mut Vec<String>) -> Vec<String> {
    rewrite(flags, |name, _| {
        let is_needless = ["cert-dir", "cleanup-tmp-dir", "cri-socket", "ignore-preflight-errors"].contains(&name);
        (is_needless || is_for_logs(name)).then(|| ignore(name, "`coracle reset` does not need it"))
    })
}

/// Returns the values of `--disable` that stand for skipping a phase.
pub(super) fn parts_of_phase(phase: &str) -> &'static [&'static str] {
    match phase {
        "addon" | "addon/all" => &["dns", "proxy"],
        "addon/coredns" => &["dns"],
        "addon/kube-proxy" => &["proxy"],
        _ => &[],
    }
}

fn is_for_logs(name: &str) -> bool {
    LOG_FLAGS.contains(&name) || LOG_SWITCHES.contains(&name)
}

fn ignore(name: &str, reason: &str) -> Replacement {
    Replacement { flag: None, warning: Some(format!("--{name} has no effect: {reason}")) }
}

/// Gives the items that `convert` knows to the flag `target`, and names the others in a warning.
fn map_items(
    name: &str,
    list: &str,
    target: &str,
    reason: &str,
    convert: impl Fn(&str) -> Option<String>,
) -> Replacement {
    let items = list.split(',').map(str::trim).filter(|item| !item.is_empty());
    let known: Vec<String> = items.clone().filter_map(&convert).collect();
    let others: Vec<&str> = items.filter(|item| convert(item).is_none()).collect();
    Replacement {
        flag: (!known.is_empty()).then(|| format!("--{target}={}", known.join(","))),
        warning: (!others.is_empty()).then(|| format!("--{name}={} has no effect: {reason}", others.join(","))),
    }
}

/// Calls `replace` with the name and the value of each flag. The flags for which it returns `None` stay as they are.
fn rewrite(flags: &mut Vec<String>, replace: impl Fn(&str, &str) -> Option<Replacement>) -> Vec<String> {
    let mut warnings = Vec::new();
    let mut rest = std::mem::take(flags).into_iter().peekable();
    while let Some(word) = rest.next() {
        let (name, attached) = split(&word);
        let next = rest.peek().map(String::as_str).filter(|next| !next.starts_with('-'));
        let Some(replacement) = attached.or(next).and_then(|value| replace(name, value)) else {
            flags.push(word);
            continue;
        };

        if attached.is_none() {
            rest.next();
        }
        flags.extend(replacement.flag);
        warnings.extend(replacement.warning);
    }
    warnings
}

/// Returns the name of a flag, and its value unless that is the next word. Other words have an empty name.
fn split(word: &str) -> (&str, Option<&str>) {
    match (word.strip_prefix("--"), word.strip_prefix("-v")) {
        (Some(name), _) if LOG_SWITCHES.contains(&name) || name == "cleanup-tmp-dir" => (name, Some("true")),
        (Some(flag), _) => flag.split_once('=').map_or((flag, None), |(name, value)| (name, Some(value))),
        (_, Some("")) => ("v", None),
        (_, Some(level)) => ("v", Some(level)),
        _ => ("", None),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn takes_the_command_lines_of_kubeadm() {
        for (kind, line, expected, warnings) in [
            (Kind::Init, "--v=5 -v 5 -v5 --dry-run --cert-dir /a", "--dry-run", 4),
            (Kind::Init, "--ignore-preflight-errors NumCPU,Swap", "--ignore-preflight-errors=Swap", 1),
            (Kind::Init, "--skip-phases=addon/kube-proxy,upload-config", "--disable=proxy", 1),
            (Kind::Init, "--service-cidr=10.20.0.0/12", "--service-cidr=10.16.0.0/12", 1),
            (Kind::Init, "--apiserver-advertise-address 0.0.0.0 --rootfs /a", "--rootfs /a", 0),
            (Kind::Init, "--feature-gates=EtcdLearnerMode=true,A=true", "--feature-gates=A=true", 1),
            (Kind::Join, "--skip-headers a:1 --apiserver-bind-port 1 --v", "a:1 --v", 2),
        ] {
            let mut flags = line.split(' ').map(str::to_owned).collect();
            assert_eq!(translate(kind, &mut flags).len(), warnings, "{line}");
            assert_eq!(flags.join(" "), expected);
        }
    }
}
