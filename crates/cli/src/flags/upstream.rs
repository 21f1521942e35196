//! kube-apiserver flags that `coracle up` does not implement. Each is either accepted because its value matches
//! Coracle's behavior, or rejected with a reason. Source: `kube-apiserver --help` of 1.36.

use std::fmt::Write as _;

/// The API server's flag of this name is fixed, but the controllers' is not.
const ALSO_OF_CONTROLLERS: &str = "enable-garbage-collector";

/// Flags that are accepted only with the value that matches Coracle's behavior.
const FIXED: &[(&str, &str)] = &[
    ("aggregator-reject-forwarding-redirect", "true"),
    ("allow-privileged", "true"),
    ("audit-log-batch-throttle-enable", "false"),
    ("audit-log-compress", "false"),
    ("audit-log-format", "json"),
    ("audit-log-truncate-enabled", "false"),
    ("audit-log-version", "audit.k8s.io/v1"),
    ("audit-webhook-truncate-enabled", "false"),
    ("audit-webhook-version", "audit.k8s.io/v1"),
    ("contention-profiling", "false"),
    ("delete-collection-workers", "1"),
    ("disable-http2-serving", "false"),
    ("emulation-forward-compatible", "false"),
    ("enable-aggregator-routing", "true"),
    ("enable-bootstrap-token-auth", "true"),
    ("enable-garbage-collector", "true"),
    ("enable-logs-handler", "false"),
    ("enable-priority-and-fairness", "true"),
    ("livez-grace-period", "0s"),
    ("log-json-split-stream", "false"),
    ("log-text-split-stream", "false"),
    ("logging-format", "text"),
    ("permit-address-sharing", "false"),
    ("permit-port-sharing", "false"),
    ("requestheader-extra-headers-prefix", "X-Remote-Extra-"),
    ("requestheader-group-headers", "X-Remote-Group"),
    ("requestheader-username-headers", "X-Remote-User"),
    ("runtime-config-emulation-forward-compatible", "false"),
    ("send-retry-after-while-not-ready-once", "false"),
    ("service-account-lookup", "true"),
    ("shutdown-send-retry-after", "false"),
    ("storage-media-type", "application/json"),
    ("watch-cache", "true"),
];

/// Rejected flags, grouped by reason.
const REJECTED: &[(&str, &[&str])] = &[
    (
        "the advertised address is detected automatically",
        &["advertise-address", "external-hostname", "kubernetes-service-node-port"],
    ),
    ("use --allow-metric-labels", &["allow-metric-labels-manifest"]),
    ("no metric is hidden", &["show-hidden-metrics-for-version"]),
    (
        "the audit log's buffer and batch sizes are fixed",
        &[
            "audit-log-batch-buffer-size",
            "audit-log-batch-max-size",
            "audit-log-batch-max-wait",
            "audit-log-batch-throttle-burst",
            "audit-log-batch-throttle-qps",
            "audit-log-truncate-max-batch-size",
            "audit-log-truncate-max-event-size",
        ],
    ),
    (
        "audit events are never truncated",
        &["audit-webhook-truncate-max-batch-size", "audit-webhook-truncate-max-event-size"],
    ),
    ("use --listen", &["bind-address", "secure-port"]),
    (
        "the cluster CA issues these certificates, in the pki directory of --data-dir",
        &[
            "cert-dir",
            "kubelet-client-certificate",
            "kubelet-client-key",
            "proxy-client-cert-file",
            "proxy-client-key-file",
        ],
    ),
    (
        "coordinated leader election is not supported",
        &[
            "coordinated-leadership-lease-duration",
            "coordinated-leadership-renew-deadline",
            "coordinated-leadership-retry-period",
        ],
    ),
    ("API servers reach each other at their advertised addresses", &["peer-advertise-ip", "peer-advertise-port"]),
    ("there is no debugging socket", &["debug-socket-path"]),
    ("it is always the version before the cluster's", &["min-compatibility-version"]),
    (
        "all data is in one store, whose timeouts and intervals are fixed",
        &[
            "etcd-count-metric-poll-period",
            "etcd-db-metric-poll-interval",
            "etcd-healthcheck-timeout",
            "etcd-readycheck-timeout",
            "etcd-servers-overrides",
            "lease-reuse-duration-seconds",
            "storage-backend",
            "storage-initialization-timeout",
        ],
    ),
    (
        "kubelets are reached in process, or at their first reported address",
        &["kubelet-preferred-address-types", "kubelet-timeout"],
    ),
    ("use --log", &["log-flush-frequency", "log-json-info-buffer-size", "log-text-info-buffer-size", "vmodule"]),
    ("connections are not throttled; --max-requests-inflight bounds the work", &["max-connection-bytes-per-sec"]),
    (
        "the controllers need the key too; only `coracle apiserver` takes an external signer",
        &["service-account-signing-endpoint"],
    ),
    ("watches are closed at once on shutdown", &["shutdown-watch-termination-grace-period"]),
    ("lists and watches are served from memory, whatever their size", &["watch-cache-sizes"]),
];

/// Returns the arguments of `up` without the upstream flags that have no effect. Fails with the reason if a flag is
/// unsupported.
pub fn strip(arguments: &[String]) -> Result<Vec<String>, String> {
    strip_except(arguments, None)
}

/// Like [`strip`], for a process that also runs the controllers.
pub fn strip_with_controllers(arguments: &[String]) -> Result<Vec<String>, String> {
    strip_except(arguments, Some(ALSO_OF_CONTROLLERS))
}

fn strip_except(arguments: &[String], own_bool: Option<&str>) -> Result<Vec<String>, String> {
    let mut kept = Vec::with_capacity(arguments.len());
    let mut rest = arguments.iter();
    while let Some(argument) = rest.next() {
        if argument == "--" {
            kept.push(argument.clone());
            kept.extend(rest.cloned());
            break;
        }
        let Some(flag) = argument.strip_prefix("--") else {
            kept.push(argument.clone());
            continue;
        };
        let (name, value) = flag.split_once('=').map_or((flag, None), |(name, value)| (name, Some(value.to_owned())));
        if let Some((reason, _)) = REJECTED.iter().find(|(_, names)| names.contains(&name)) {
            return Err(format!("--{name} is not supported: {reason}"));
        }
        if own_bool == Some(name) {
            // Without a value, it must not take the endpoint of `join` for one.
            let has_value = value.is_some() || rest.as_slice().first().is_some_and(|next| next.parse::<bool>().is_ok());
            kept.push(if has_value { argument.clone() } else { format!("--{name}=true") });
            continue;
        }
        if name == "feature-gates" {
            let given = given(arguments);
            let version = super::kubernetes_version::chosen_by(given.iter().map(|(name, value)| (&**name, &**value)));
            super::feature_gates::check(&value.or_else(|| rest.next().cloned()).unwrap_or_default(), version)?;
            continue;
        }
        let Some((_, fixed)) = FIXED.iter().find(|(own, _)| *own == name) else {
            kept.push(argument.clone());
            continue;
        };
        let is_bool = matches!(*fixed, "true" | "false");
        let value = value.or_else(|| if is_bool { Some("true".to_owned()) } else { rest.next().cloned() });
        if value.as_deref() != Some(*fixed) {
            return Err(format!("--{name} is always {fixed} in Coracle"));
        }
    }
    Ok(kept)
}

/// Returns the command-line flags with their values.
pub fn given(arguments: &[String]) -> Vec<(String, String)> {
    let mut given = Vec::new();
    for (index, argument) in arguments.iter().enumerate() {
        let Some(flag) = argument.strip_prefix("--").filter(|flag| !flag.is_empty()) else { continue };
        let next = || arguments.get(index + 1).filter(|next| !next.starts_with("--")).cloned();
        let (name, value) = match flag.split_once('=') {
            Some((name, value)) => (name, value.to_owned()),
            None => (flag, next().unwrap_or_else(|| "true".to_owned())),
        };
        given.push((name.to_owned(), value));
    }
    given
}

/// Returns the trailing section of `coracle up --help`.
pub fn help() -> String {
    let mut text = String::from("Flags of kube-apiserver that are accepted with these values only:\n");
    for (name, value) in FIXED.iter().filter(|(name, _)| *name != ALSO_OF_CONTROLLERS) {
        let _ = writeln!(text, "      --{name}={value}");
    }
    text.push_str("      --feature-gates=... (with the Kubernetes version's defaults, and false for features that Coracle lacks)\n");
    text.push_str("\nFlags of kube-apiserver that are rejected:\n");
    for (reason, names) in REJECTED {
        let _ = writeln!(text, "      --{}\n          {reason}", names.join(", --"));
    }
    let plugins = |enabled: bool| {
        let all = coracle_apiserver::admission_plugins().filter(|(_, on)| *on == enabled).map(|(name, _)| name);
        all.collect::<Vec<_>>().join(", ")
    };
    let _ = write!(text, "\nAdmission plugins that are enabled by default:\n      {}\n", plugins(true));
    let _ = write!(text, "\nAdmission plugins that are disabled by default:\n      {}\n", plugins(false));
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stripped(text: &str) -> Result<String, String> {
        let arguments: Vec<String> = text.split_whitespace().map(str::to_owned).collect();
        strip(&arguments).map(|kept| kept.join(" "))
    }

    #[test]
    fn accepts_or_rejects_upstream_flags() {
        assert_eq!(stripped("--allow-privileged --listen 1:2 --watch-cache=true"), Ok("--listen 1:2".to_owned()));
        assert_eq!(stripped("--audit-log-format json --no-node"), Ok("--no-node".to_owned()));
        assert_eq!(stripped("--feature-gates AllAlpha=false --no-node"), Ok("--no-node".to_owned()));
        assert_eq!(
            stripped("--enable-priority-and-fairness=false"),
            Err("--enable-priority-and-fairness is always true in Coracle".to_owned())
        );
        assert_eq!(
            stripped("--no-node --etcd-servers-overrides=x"),
            Err("--etcd-servers-overrides is not supported: all data is in one store, whose timeouts and intervals are fixed"
                .to_owned())
        );
        assert!(stripped("--feature-gates=AllAlpha=true").is_err());
        assert_eq!(stripped("-- --etcd-servers"), Ok("-- --etcd-servers".to_owned()));
    }

    #[test]
    fn help_lists_every_flag() {
        let help = help();
        let names = REJECTED.iter().flat_map(|(_, names)| names.iter().copied());
        for name in names.chain(FIXED.iter().map(|(name, _)| *name)) {
            assert_eq!(help.contains(&format!("--{name}")), name != ALSO_OF_CONTROLLERS, "{name}");
        }
    }
}
