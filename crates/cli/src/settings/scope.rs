//! What each setting applies to, and the form in which control planes compare those of the cluster.

use coracle_addons::agreement::{Shared, SharedValue};

use super::{Entry, Settings, value};
use crate::config::keys;
use crate::flags::controllers::ControllerFlags;

const RUN: [&str; 8] = [
    "config",
    "dry-run",
    "accept-data-loss",
    "from",
    "exclude-volumes",
    "exclude-images",
    "skip-refused-xattrs",
    "other-nodes",
];
const FIRST_START: [&str; 6] = [
    "foreground",
    "upload-certs",
    "control-plane",
    "discovery-token-unsafe-skip-ca-verification",
    "image-repository",
    "kubernetes-version",
];
/// The beginnings of the names.
const CLUSTER: [&str; 24] = [
    "acme-",
    "admission-control",
    "anonymous-auth",
    "api-audiences",
    "audit-policy-file",
    "authentication-",
    "authorization-",
    "client-ca-file",
    "cloud-provider",
    "default-not-ready-",
    "default-unreachable-",
    "disable",
    "enable-admission-plugins",
    "encryption-provider-config",
    "event-ttl",
    "load-balancer-range",
    "node-monitor-grace-period",
    "oidc-",
    "requestheader-",
    "runtime-config",
    "scheduler-config",
    "service-account-",
    "service-node-port-range",
    "token-auth-file",
];

/// What a setting applies to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Scope {
    /// All control planes must agree on it, or a request would fare differently on each.
    Cluster,
    /// Each machine has its own.
    Node,
    /// Only `init` and `join` themselves use it, and not the service that they install.
    FirstStart,
    /// It describes one run, so the configuration file has no key for it.
    Run,
}

impl Scope {
    /// Returns the scope of a flag by its long name.
    pub fn of(key: &str) -> Self {
        match key {
            _ if RUN.contains(&key) => Self::Run,
            _ if FIRST_START.contains(&key) => Self::FirstStart,
            _ if CLUSTER.iter().any(|start| key.starts_with(start)) => Self::Cluster,
            // Otherwise the cluster would behave differently after each election. Worker counts suit the machine.
            _ if ControllerFlags::has(key) && !key.ends_with("-syncs") => Self::Cluster,
            _ => Self::Node,
        }
    }

    /// Returns whether the setting matters to later starts.
    pub fn is_lasting(self) -> bool {
        matches!(self, Self::Cluster | Self::Node)
    }
}

impl Settings {
    /// Returns what this control plane publishes for the others to compare.
    pub fn shared(&self) -> Vec<Shared> {
        let entries = self.entries.iter().filter(|entry| entry.scope == Scope::Cluster);
        entries.map(|entry| Shared { name: entry.key.clone(), value: self.shared_value(entry) }).collect()
    }

    fn shared_value(&self, entry: &Entry) -> SharedValue {
        if entry.key.ends_with("-webhook-config-file") {
            return SharedValue::OwnFile;
        }
        if self.keys.find(&entry.key).is_some_and(|argument| keys::value_name(argument) == "FILE") {
            return SharedValue::Files(entry.texts.iter().map(Into::into).collect());
        }
        SharedValue::Plain {
            written: value::items(&entry.key, &entry.texts).join(","),
            canonical: (entry.value != entry.default).then(|| entry.value.to_string()),
        }
    }
}
