//! The cache that travels with an image: its configuration lists the key, the time and the layer of each step.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::Draft;
use crate::cache::CacheEntry;
use crate::{Claim, Digest};

/// The steps of other images. Cheap to clone.
#[derive(Clone, Default)]
pub struct InlineCache(Arc<BTreeMap<Digest, (CacheEntry, Claim)>>);

/// One execution of a build step.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Step {
    pub key: Digest,
    pub created: String,
    /// The position of its layer in the image, if it has changed files.
    pub layer: Option<usize>,
}

impl InlineCache {
    /// Adds the steps of the image that a new draft starts from. Earlier images take precedence, and an unreadable step is a
    /// cache miss.
    pub fn import(&mut self, image: &Draft) {
        let entries = Arc::make_mut(&mut self.0);
        for step in image.config.inline_cache.iter().filter_map(|line| Step::decode(line)) {
            let layer = step.layer.and_then(|index| image.layers.get(index)).cloned();
            if layer.is_some() == step.layer.is_some() {
                entries.entry(step.key).or_insert((CacheEntry::step(layer, step.created), image.claim.clone()));
            }
        }
    }

    pub(super) fn get(&self, key: &Digest) -> Option<CacheEntry> {
        self.0.get(key).map(|(entry, _)| entry.clone())
    }
}

impl Step {
    pub fn encode(&self) -> String {
        let layer = self.layer.map_or_else(|| "-".to_owned(), |index| index.to_string());
        format!("{} {} {layer}", self.key, self.created)
    }

    fn decode(line: &str) -> Option<Self> {
        let (key, rest) = line.split_once(' ')?;
        let (created, layer) = rest.split_once(' ')?;
        created.parse::<jiff::Timestamp>().ok()?;
        let layer = if layer == "-" { None } else { Some(layer.parse().ok()?) };
        Some(Self { key: Digest::parse(key).ok()?, created: created.to_owned(), layer })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn steps_of_version_1_round_trip_and_others_are_skipped() {
        for (rest, is_valid) in [
            ("2026-01-02T03:04:05.678Z 3", true),
            ("2026-01-02T03:04:05Z -", true),
            ("2026-01-02T03:04:05Z -1", false),
            ("2026-01-02T03:04:05Z", false),
            ("yesterday 3", false),
        ] {
            let line = format!("{} {rest}", Digest::of(b"key"));
            assert_eq!(Step::decode(&line).map(|step| step.encode()), is_valid.then_some(line));
        }
    }
}
