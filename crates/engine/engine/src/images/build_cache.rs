//! Selects and prunes parts of the build cache, with BuildKit's filters and limits.

use std::time::{Duration, SystemTime};

use coracle_host::Context as _;
use coracle_image::{CacheKind, CacheRecord};

use super::LocalImages;
use crate::{Error, Result, parse};

/// Selects parts of the build cache.
#[derive(Debug)]
pub enum CacheFilter {
    /// No build has used it since then.
    Until(SystemTime),
    /// Its ID matches.
    Id(regex::Regex),
    /// It has this kind.
    Kind(CacheKind),
    /// It does not pass this filter.
    Not(Box<Self>),
    /// It has a label or a type that nothing in this cache has.
    Nothing,
}

/// How much a prune leaves, in bytes. Zero sets no limit, and without any limit nothing is left.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct CacheLimits {
    /// A cache of this size is never pruned.
    pub reserved: u64,
    /// The size of the cache.
    pub used_max: u64,
    /// The free space of its file system.
    pub free_min: u64,
}

impl CacheFilter {
    /// Parses Docker's filters, as keys and values.
    pub fn parse_all(filters: &[(String, String)]) -> Result<Vec<Self>> {
        filters.iter().map(|(key, value)| Self::parse(key, value)).collect()
    }

    fn parse(key: &str, value: &str) -> Result<Self> {
        let invalid = |advice: &str| Error::Invalid(format!("invalid filter '{key}={value}': use {advice}"));
        let filter = match (key.strip_suffix('!').unwrap_or(key), value) {
            ("until" | "unused-for", _) => {
                Self::Until(SystemTime::UNIX_EPOCH + Duration::from_nanos(parse::time(value)?.max(0).cast_unsigned()))
            }
            ("id" | "id~", _) => {
                let pattern = regex::Regex::new(value).ok().filter(|_| !value.is_empty());
                Self::Id(pattern.ok_or_else(|| invalid("a regular expression"))?)
            }
            ("type", "regular") => Self::Kind(CacheKind::Step),
            ("type", "exec.cachemount") => Self::Kind(CacheKind::Mount),
            ("type", "source.local") => Self::Kind(CacheKind::Context),
            ("type", "internal" | "frontend" | "source.git.checkout") | ("label", _) => Self::Nothing,
            ("type", _) => return Err(invalid("regular, exec.cachemount or source.local")),
            _ => return Err(invalid("until, id or type")),
        };
        Ok(if key.ends_with('!') { Self::Not(Box::new(filter)) } else { filter })
    }

    /// Returns whether a record passes.
    #[must_use]
    pub fn matches(&self, record: &CacheRecord) -> bool {
        match self {
            Self::Until(time) => record.used_at < *time,
            Self::Id(pattern) => pattern.is_match(&record.id),
            Self::Kind(kind) => record.kind == *kind,
            Self::Not(filter) => !filter.matches(record),
            Self::Nothing => false,
        }
    }
}

impl CacheLimits {
    /// Returns how many of the `used` bytes must go, or `None` if there is no limit.
    fn excess(self, used: u64, free: u64) -> Option<u64> {
        let wanted = match (self.used_max, self.free_min) {
            (0, 0) => used,
            (0, free_min) => free_min.saturating_sub(free),
            (used_max, free_min) => used.saturating_sub(used_max).max(free_min.saturating_sub(free)),
        };
        (self != Self::default()).then_some(wanted.min(used.saturating_sub(self.reserved)))
    }
}

impl LocalImages {
    /// Removes the parts of the build cache that pass all filters, the least recently used first, until it is within the
    /// limits. Returns their IDs and the bytes freed.
    pub fn prune_build_cache(&self, filters: &[CacheFilter], limits: CacheLimits) -> Result<(Vec<String>, u64)> {
        let records = self.store.cache_records()?;
        let disk = rustix::fs::statvfs(self.store.dir()).map_err(std::io::Error::from);
        let disk = disk.context(|| "measure the free space".to_owned())?;
        let used = records.iter().filter_map(|record| record.bytes).sum();
        let mut excess = limits.excess(used, disk.f_bavail.saturating_mul(disk.f_frsize));

        let mut removed = Vec::new();
        let mut freed = 0;
        for record in records.into_iter().filter(|record| filters.iter().all(|filter| filter.matches(record))) {
            let bytes = record.bytes.unwrap_or_default();
            if excess.is_none_or(|excess| excess > 0 && bytes > 0) && self.store.remove_cache_record(&record)? {
                excess = excess.map(|excess| excess.saturating_sub(bytes));
                // The collection counts the layers.
                freed += if record.kind == CacheKind::Step { 0 } else { bytes };
                removed.push(record.id);
            }
        }
        Ok((removed, freed + self.collect()?))
    }
}
