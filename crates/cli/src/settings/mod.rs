//! The settings of `up`, `init` and `join` as one value. Each has its type, its default, its origin and its lifetime.
//!
//! A flag's definition is the only [`declaration`] of a setting. [`crate::config`] merges the command line with the files,
//! [`Stored`] is what earlier starts have left, and [`Settings::resolve`] decides between them. What describes or compares
//! settings reads the result, and other crates get a struct:
//!
//! | Reader | Module |
//! | --- | --- |
//! | `config show` and `--dry-run` | [`crate::config::show`] |
//! | `doctor --security` | [`security`] |
//! | The comparison between control planes | [`scope`] |
//! | The comparison with the last start | [`protections`] |

mod declaration;
mod layers;
pub mod protections;
#[cfg(test)]
mod reference;
mod resolve;
pub mod scope;
pub mod security;
pub mod stores;
#[cfg(test)]
mod tests;
mod value;

use std::path::PathBuf;
use std::sync::Arc;

use coracle_bootstrap::{RunningFlags, Source};

pub use self::declaration::{Declaration, Declarations, Declare, InBackup, Lifetime, Repeater};
pub use self::protections::Change;
pub use self::scope::Scope;
pub use self::stores::{Carry, Store, Stored};
pub use self::value::Value;
use crate::config::keys::{self, Keys, Kind};

/// Where a value comes from. An earlier variant wins over a later one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Origin {
    /// The command line, a file of kubeadm or the configuration file.
    Given(Source),
    /// This file of `--kubelet-config`.
    KubeletFile(String),
    /// The last start, with what this start makes of its value.
    LastStart(Carry),
    /// This file, in which the cluster keeps it from an earlier start.
    Kept(PathBuf),
}

/// One setting that does not simply have its default.
#[derive(Debug, Clone)]
pub struct Entry {
    /// The flag's long name.
    pub key: String,
    /// The value as it was written, with one text for each occurrence of the flag.
    pub texts: Vec<String>,
    /// What those texts mean.
    pub value: Value,
    /// What the value would be otherwise.
    pub default: Value,
    /// Who chose it.
    pub origin: Origin,
}

/// All settings of one start.
pub struct Settings {
    keys: Arc<Keys>,
    entries: Vec<Entry>,
}

impl Settings {
    /// Returns what a process was given, with the defaults for the rest. Reads no file.
    pub fn given(record: &RunningFlags) -> Self {
        let mut settings = Self { keys: Arc::new(Keys::of(Kind::named(&record.command))), entries: Vec::new() };
        for setting in &record.settings {
            settings.add(&setting.key, setting.values.clone(), Origin::Given(setting.source.clone()));
        }
        settings
    }

    /// Returns the definitions of the command's flags.
    pub fn keys(&self) -> &Keys {
        &self.keys
    }

    /// Returns the settings that were chosen, in the order of their origins.
    pub fn entries(&self) -> &[Entry] {
        &self.entries
    }

    /// Returns a setting if it was chosen.
    pub fn entry(&self, key: &str) -> Option<&Entry> {
        self.entries.iter().find(|entry| entry.key == key)
    }

    /// Returns the value in effect. It is unset if the command has no such flag, as a worker has none of the API server.
    pub fn value(&self, key: &str) -> Value {
        match self.entry(key) {
            Some(entry) => entry.value.clone(),
            None => self.keys.find(key).map_or(Value::Unset, Value::default_of),
        }
    }

    /// Does nothing if an earlier origin has the setting, or if the command has no such flag.
    fn add(&mut self, name: &str, texts: Vec<String>, origin: Origin) {
        let Some(argument) = self.keys.find(name) else { return };
        let key = keys::key_of(argument);
        if self.entry(key).is_none() {
            let value = Value::parse(argument, &texts);
            let default = Value::default_of(argument);
            self.entries.push(Entry { key: key.to_owned(), texts, value, default, origin });
        }
    }
}
