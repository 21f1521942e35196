//! The policy that a namespace's labels define. Source: `k8s.io/pod-security-admission/api`.

use std::fmt;

use coracle_api_meta::object::ObjectExt;
use coracle_api_meta::{FieldError, FieldPath, Value};

/// Prefix of the namespace labels and the audit annotations.
pub(super) const PREFIX: &str = "pod-security.kubernetes.io/";

/// A level of the Pod Security Standards.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Level {
    /// Allows everything.
    Privileged,
    /// Forbids known privilege escalations, such as host namespaces and privileged containers.
    Baseline,
    /// The baseline plus hardening: no root user, no capabilities by default, and a seccomp profile.
    Restricted,
}

impl Level {
    /// The error message for an invalid level. Source: `api.ParseLevel`.
    pub const UNKNOWN: &str = "must be one of privileged, baseline, restricted";

    /// Parses the value of a label, such as `baseline`. Returns `None` for an unknown level.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        [Self::Privileged, Self::Baseline, Self::Restricted].into_iter().find(|level| level.as_str() == text)
    }

    /// Returns the value of the label.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Privileged => "privileged",
            Self::Baseline => "baseline",
            Self::Restricted => "restricted",
        }
    }
}

/// The Kubernetes version whose checks apply.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Version {
    /// The checks of the newest version that this server knows.
    Latest,
    /// `v1.x`.
    Minor(u32),
}

impl Version {
    /// The error message for an invalid version. Source: `api.ParseVersion`.
    pub const UNKNOWN: &str = "must be \"latest\" or \"v1.x\"";

    /// Parses `latest` or `v1.N`, where `N` has no leading zeros.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        if text == "latest" {
            return Some(Self::Latest);
        }
        let digits = text.strip_prefix("v1.")?;
        let canonical = digits == "0" || !digits.starts_with('0');
        let is_numeric = !digits.is_empty() && digits.bytes().all(|byte| byte.is_ascii_digit());
        digits.parse().ok().filter(|_| canonical && is_numeric).map(Self::Minor)
    }

    /// Returns the minor version for comparisons. `Latest` is greater than any other.
    pub(super) fn minor(self) -> u32 {
        match self {
            Self::Latest => u32::MAX,
            Self::Minor(minor) => minor,
        }
    }
}

/// A level pinned to a version, such as `baseline:v1.30`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LevelVersion {
    /// How strict the checks are.
    pub level: Level,
    /// Which release's definition of the level applies.
    pub version: Version,
}

impl LevelVersion {
    /// Allows every pod, in all versions.
    pub const PRIVILEGED: Self = Self { level: Level::Privileged, version: Version::Latest };

    fn is_equivalent(self, other: Self) -> bool {
        self == other || (self.level == Level::Privileged && other.level == Level::Privileged)
    }
}

impl fmt::Display for LevelVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.version {
            Version::Latest => write!(f, "{}:latest", self.level.as_str()),
            Version::Minor(minor) => write!(f, "{}:v1.{minor}", self.level.as_str()),
        }
    }
}

/// The level of each PodSecurity mode.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Policy {
    /// Pods that violate this level are rejected.
    pub enforce: LevelVersion,
    /// Violations of this level are recorded as an audit annotation.
    pub audit: LevelVersion,
    /// Violations of this level are returned to the client as warnings.
    pub warn: LevelVersion,
}

impl Default for Policy {
    fn default() -> Self {
        let all = LevelVersion::PRIVILEGED;
        Self { enforce: all, audit: all, warn: all }
    }
}

impl Policy {
    /// Parses the policy from a namespace's labels, and returns it with any errors.
    pub(super) fn from_labels(namespace: &Value, defaults: &Self) -> (Self, Vec<FieldError>) {
        let mut errors = Vec::new();
        let mut policy = *defaults;
        let labels = namespace.labels().filter(|labels| labels.keys().any(|name| name.starts_with(PREFIX)));
        if labels.is_none() {
            return (policy, errors);
        }
        let label = |name: &str| labels?.get(&format!("{PREFIX}{name}"))?.as_str();
        let mut enforced = false;
        // On invalid labels, enforce fails closed; audit and warn fail open.
        for (mode, slot, on_error) in [
            ("enforce", &mut policy.enforce, Level::Restricted),
            ("audit", &mut policy.audit, Level::Privileged),
            ("warn", &mut policy.warn, Level::Privileged),
        ] {
            if let Some(text) = label(mode) {
                let level = Level::parse(text);
                slot.level = level.unwrap_or(on_error);
                enforced |= mode == "enforce" && level.is_some();
                if level.is_none() {
                    errors.push(invalid(mode, text, Level::UNKNOWN));
                }
            }
            let mode = format!("{mode}-version");
            if let Some(text) = label(&mode) {
                let version = Version::parse(text);
                slot.version = version.unwrap_or(Version::Latest);
                if version.is_none() {
                    errors.push(invalid(&mode, text, Version::UNKNOWN));
                }
            }
        }
        if label("warn").is_none() && enforced && policy.enforce.level > policy.warn.level {
            policy.warn.level = policy.enforce.level;
            if label("warn-version").is_none() {
                policy.warn.version = policy.enforce.version;
            }
        }
        (policy, errors)
    }

    pub(super) fn is_privileged(&self) -> bool {
        self.modes().iter().all(|(_, item)| item.level == Level::Privileged)
    }

    fn modes(&self) -> [(&'static str, LevelVersion); 3] {
        [("enforce", self.enforce), ("audit", self.audit), ("warn", self.warn)]
    }

    /// Returns the warning for policy labels on an exempt namespace. Source: `exemptNamespaceWarning`.
    pub(super) fn exempt_warning(&self, namespace: &Value, defaults: &Self) -> Option<String> {
        let is_default =
            self.modes().iter().zip(defaults.modes()).all(|((_, level), (_, other))| level.is_equivalent(other));
        if is_default || self.is_privileged() {
            return None;
        }
        let label = |name: String| namespace.labels().is_some_and(|all| all.contains_key(&format!("{PREFIX}{name}")));
        let is_labeled = |(mode, level): &(&str, LevelVersion)| {
            level.level != Level::Privileged && (label((*mode).to_owned()) || label(format!("{mode}-version")))
        };
        let labeled: Vec<String> = self
            .modes()
            .iter()
            .filter(|mode| is_labeled(mode))
            .map(|(mode, level)| format!("{mode}={level}"))
            .collect();
        Some(format!(
            "namespace {:?} is exempt from Pod Security, and the policy ({}) will be ignored",
            namespace.name(),
            labeled.join(", ")
        ))
    }
}

fn invalid(label: &str, value: &str, reason: &str) -> FieldError {
    let path = FieldPath::new("metadata").child("labels").key(&format!("{PREFIX}{label}"));
    FieldError::invalid(&path, value, reason)
}
