//! What each setting applies to, and the form in which control planes compare those of the cluster.

use coracle_addons::agreement::{Shared, SharedValue};

use super::{Entry, Settings, value};
use crate::config::keys;

/// What a setting applies to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Scope {
    /// All control planes must agree on it, or a request would fare differently on each.
    Cluster,
    /// Each machine has its own.
    Node,
}

impl Settings {
    /// Returns what this control plane publishes for the others to compare.
    pub fn shared(&self) -> Vec<Shared> {
        let entries = self.entries.iter().filter(|entry| self.keys.declaration(&entry.key).scope == Scope::Cluster);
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
