//! The keys of upstream's protective files and fields, and what Coracle does with each.
//!
//! A reader that skips a key can silently drop a protection. So each reader first passes its document to [`Type::check`],
//! which knows every key as implemented, harmless or refused, and returns the others. The reader warns of those if upstream
//! ignores them too, and otherwise refuses them.
//!
//! A test compares the lists with `upstream.txt`, which `scripts/upstream-keys` writes from upstream's Go types.

mod lists;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;

use coracle_json::Value;

pub use self::lists::*;

/// How many unknown keys of a document are reported.
const UNKNOWN_KEYS_MAX: usize = 16;
const UPSTREAM: &str = include_str!("upstream.txt");

/// Why a document is refused. The message names the key, and never quotes a value.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// Upstream has this key, and Coracle does not implement it.
    #[error("{0} is not supported")]
    Refused(String),
    /// Two spellings of this key have different values.
    #[error("{0} is given twice, in different letter case")]
    Repeated(String),
}

/// How upstream's decoder matches the keys of a format.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Case {
    /// As Kubernetes' own decoder does.
    Exact,
    /// In any letter case, as Go's `encoding/json` does.
    Any,
}

/// The keys of one kind of object.
#[derive(Debug)]
pub struct Type {
    /// The Go types that define the keys, by their names in `upstream.txt`.
    pub upstream: &'static [&'static str],
    /// The implemented keys, separated by spaces.
    read: &'static str,
    /// The implemented keys whose value is an object or a list of objects.
    nested: &'static [(&'static str, &'static Type)],
    /// The keys without effect, each with the reason why no protection is lost.
    harmless: &'static [(&'static str, &'static str)],
    /// The keys that must be absent or an empty list.
    refused: &'static [&'static str],
}

impl Type {
    /// Gives each key of a document its usual spelling, and removes the keys whose value is null, which Go skips.
    /// Returns the paths of the unknown keys, such as `syscalls.errno`. After an error, the document is incomplete.
    pub fn check(&self, document: &mut Value, case: Case) -> Result<BTreeSet<String>, Error> {
        let mut unknown = BTreeSet::new();
        self.check_object(document, case, "", &mut unknown)?;
        Ok(unknown)
    }

    /// Returns the usual spelling of a key, or `None` if the key is unknown.
    #[must_use]
    pub fn find(&self, key: &str, case: Case) -> Option<&'static str> {
        self.keys().find(|known| *known == key || (case == Case::Any && known.eq_ignore_ascii_case(key)))
    }

    fn keys(&self) -> impl Iterator<Item = &'static str> {
        let nested = self.nested.iter().map(|(key, _)| *key);
        let harmless = self.harmless.iter().map(|(key, _)| *key);
        self.read.split_whitespace().chain(nested).chain(harmless).chain(self.refused.iter().copied())
    }

    fn check_object(
        &self,
        object: &mut Value,
        case: Case,
        prefix: &str,
        unknown: &mut BTreeSet<String>,
    ) -> Result<(), Error> {
        // A value of the wrong type is left for the reader to report.
        let Some(fields) = object.as_object_mut() else { return Ok(()) };

        for (written, mut value) in std::mem::take(fields) {
            if value.is_null() {
                continue;
            }
            let Some(key) = self.find(&written, case) else {
                if unknown.len() < UNKNOWN_KEYS_MAX {
                    unknown.insert(format!("{prefix}{}", written.escape_debug()));
                }
                fields.insert(written, value);
                continue;
            };

            if self.refused.contains(&key) && !value.as_array().is_some_and(Vec::is_empty) {
                return Err(Error::Refused(format!("{prefix}{key}")));
            }
            if let Some((_, inner)) = self.nested.iter().find(|(name, _)| *name == key) {
                let items = match &mut value {
                    Value::Array(items) => items.as_mut_slice(),
                    one => std::slice::from_mut(one),
                };
                let prefix = format!("{prefix}{key}.");
                items.iter_mut().try_for_each(|item| inner.check_object(item, case, &prefix, unknown))?;
            }

            // Go would merge the two values, in an order that depends on the file's syntax.
            if fields.get(key).is_some_and(|other| *other != value) {
                return Err(Error::Repeated(format!("{prefix}{key}")));
            }
            fields.insert(key.to_owned(), value);
        }
        Ok(())
    }
}

/// Returns a list of upstream's names, such as `runc-mount`, for the tests of a reader that has its own table.
#[must_use]
pub fn upstream_names(list: &str) -> Option<BTreeSet<&'static str>> {
    let prefix = format!("names.{list}: ");
    UPSTREAM.lines().find_map(|line| Some(line.strip_prefix(&prefix)?.split(' ').collect()))
}
