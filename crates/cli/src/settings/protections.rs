//! Finds the protections of the last start that this one lacks.
//!
//! Most settings are not kept between starts, so a plain `coracle up` after a start with flags silently loses them.

use std::time::Duration;

use super::{Settings, Value};

/// A change that weakens a setting.
pub(super) enum Change {
    Removed,
    Becomes(Value),
    /// It had this value, and now has another.
    Leaves(&'static str),
    LosesAnItem,
    GainsAnItem,
    Gains(&'static str),
}

/// Each setting, the change that weakens it, and the consequence.
pub(super) const PROTECTIONS: &[(&str, Change, &str)] = &[
    ("encryption-provider-config", Change::Removed, "only Secrets are encrypted, with a key in the data directory"),
    ("backup-key-file", Change::Removed, "automatic backups are not encrypted"),
    ("backup-to", Change::Removed, "no automatic backup leaves the data directory"),
    ("backup-interval", Change::Becomes(Value::Duration(Duration::ZERO)), "there are no automatic backups"),
    ("anonymous-auth", Change::Becomes(Value::Bool(true)), "requests without credentials are accepted"),
    ("authentication-config", Change::Removed, "its issuers and its limits on anonymous requests do not apply"),
    ("authentication-token-webhook-config-file", Change::Removed, "the webhook authenticates no token"),
    ("token-auth-file", Change::Removed, "its tokens are rejected"),
    ("client-ca-file", Change::Removed, "only the cluster's own CA verifies clients"),
    ("oidc-issuer-url", Change::Removed, "this flag configures no issuer"),
    ("oidc-required-claim", Change::LosesAnItem, "tokens need fewer claims"),
    ("requestheader-allowed-names", Change::Removed, "those names do not limit authenticating proxies"),
    ("service-account-max-token-expiration", Change::Removed, "tokens may be valid for longer"),
    ("kubelet-certificate-authority", Change::Removed, "that CA verifies no kubelet"),
    ("tls-min-version", Change::Leaves("VersionTLS13"), "clients may use TLS 1.2"),
    ("tls-cipher-suites", Change::Removed, "clients may use all default cipher suites"),
    ("tls-curve-preferences", Change::Removed, "clients may use all default key exchange groups"),
    ("egress-selector-config-file", Change::Removed, "the API server connects to nodes and webhooks directly"),
    ("profiling", Change::Becomes(Value::Bool(true)), "the API server serves /debug/pprof"),
    ("authorization-config", Change::Removed, "its authorizers are not asked"),
    ("authorization-webhook-config-file", Change::Removed, "the webhook is not asked"),
    ("authorization-mode", Change::Gains("AlwaysAllow"), "every user may do anything"),
    ("admission-control-config-file", Change::Removed, "admission plugins have their default configuration"),
    ("enable-admission-plugins", Change::LosesAnItem, "fewer admission plugins are enabled"),
    ("disable-admission-plugins", Change::GainsAnItem, "more admission plugins are disabled"),
    ("audit-policy-file", Change::Removed, "the audit log has only metadata"),
    ("audit-log-path", Change::Removed, "the audit log stays in the data directory"),
    ("audit-log-mode", Change::Leaves("blocking-strict"), "a request succeeds even if it cannot be logged"),
    ("audit-webhook-config-file", Change::Removed, "the webhook gets no audit events"),
    ("seccomp-default", Change::Leaves("true"), "containers get a seccomp profile only if they ask"),
    (
        "image-pull-credentials-verification-policy",
        Change::Leaves("AlwaysVerify"),
        "pods need credentials for fewer images",
    ),
    ("manual-upgrades", Change::Becomes(Value::Bool(false)), "`coracle upgrade` can replace this node's binary"),
    ("disable", Change::Gains("network-policy"), "Coracle enforces no NetworkPolicy"),
];

/// Returns one sentence for each protection of `last` that `now` lacks.
pub fn dropped(last: &Settings, now: &Settings) -> Vec<String> {
    let describe = |(key, _, consequence): &(&str, Change, &str)| {
        let flag = |settings: &Settings| Some(format!("--{key}={}", settings.entry(key)?.texts.join(",")));
        match (flag(last), flag(now)) {
            (Some(last), Some(now)) => format!("the last start had {last}, and this one has {now}: {consequence}"),
            (Some(last), None) => format!("the last start had {last}, and this one does not: {consequence}"),
            (None, now) => format!("unlike the last start, this one has {}: {consequence}", now.unwrap_or_default()),
        }
    };
    // A worker has none of the API server's flags, which is no change of them.
    let in_both = PROTECTIONS.iter().filter(|(key, ..)| [last, now].iter().all(|it| it.keys.find(key).is_some()));
    in_both.filter(|(key, change, _)| change.happened(&last.value(key), &now.value(key))).map(describe).collect()
}

impl Change {
    fn happened(&self, last: &Value, now: &Value) -> bool {
        let lacks = |list: &Value, item: &str| list.items().iter().all(|other| other != item);
        last != now
            && match self {
                Self::Removed => *now == Value::Unset,
                Self::Becomes(value) => now == value,
                Self::Leaves(text) => last.to_string() == *text,
                Self::LosesAnItem => last.items().iter().any(|item| lacks(now, item)),
                Self::GainsAnItem => now.items().iter().any(|item| lacks(last, item)),
                Self::Gains(item) => lacks(last, item) && !lacks(now, item),
            }
    }
}
