//! Frees disposable data: the build cache, images that can be pulled again, and images that were superseded.

use std::cell::LazyCell;
use std::collections::BTreeSet;
use std::fs::File;
use std::time::{Duration, SystemTime};

use coracle_host::Context as _;

use crate::{CacheKind, Digest, ImageRecord, ImageStore, Result};

/// The build cache may take this share of its file system, and at least [`CACHE_LIMIT_BYTES_MIN`].
const CACHE_PERCENT_MAX: u64 = 10;
const CACHE_LIMIT_BYTES_MIN: u64 = 2 << 30;
/// Measuring visits every file of the cache, which most builds should not wait for.
const MEASURE_INTERVAL: Duration = Duration::from_secs(10 * 60);

impl ImageStore {
    /// Returns a test for the images that garbage collection must keep: the pinned ones, except those that have lost
    /// their last name and have no container. If the leases of containers cannot be read, it keeps all pinned ones.
    pub fn kept_images(&self) -> impl Fn(&ImageRecord) -> bool {
        let leased = LazyCell::new(|| {
            self.leases().map(|leases| leases.into_values().map(|image| image.id).collect::<BTreeSet<_>>()).ok()
        });
        move |image| {
            let has_name = !image.tags.is_empty() || !image.digests.is_empty();
            // The result of `commit` or `build -q` has never had a name, and its user knows it by its ID.
            let is_wanted = has_name || !image.superseded;
            image.pinned && (is_wanted || leased.as_ref().is_none_or(|ids| ids.contains(&image.id)))
        }
    }

    /// Removes the images with these IDs in one write of the index, except those that must be kept by now.
    pub fn remove_disposable(&self, ids: &BTreeSet<String>) -> Result<()> {
        // No lease is added while the index is locked.
        self.update_index(|index| {
            let is_kept = self.kept_images();
            index.images.retain(|id, image| !ids.contains(id.as_str()) || is_kept(image));
        })
    }

    /// Removes the least recently used parts of the build cache, and returns the bytes freed. `wanted` gets the size of
    /// the cache, and returns how many bytes must go. `in_use` is as for [`Self::try_collect`].
    pub fn trim_cache(
        &self,
        wanted: impl FnOnce(u64) -> u64,
        in_use: impl FnOnce() -> Result<BTreeSet<Digest>>,
    ) -> Result<u64> {
        let records = self.cache_records()?;
        let wanted = wanted(records.iter().filter_map(|record| record.bytes).sum());

        let mut removed = 0;
        let mut freed = 0;
        for record in records.iter().filter(|record| !record.is_in_image) {
            let bytes = record.bytes.unwrap_or(0);
            if removed < wanted && self.remove_cache_record(record)? {
                removed += bytes;
                // The collection counts the layers.
                freed += if record.kind == CacheKind::Step { 0 } else { bytes };
            }
        }
        if removed > 0 {
            freed += self.try_collect(in_use)?;
        }
        Ok(freed)
    }

    /// Trims the build cache to its size limit, unless it was measured in the last ten minutes.
    pub fn limit_cache(&self, in_use: impl FnOnce() -> Result<BTreeSet<Digest>>) -> Result<()> {
        // The directory's entries hardly ever change, so its time can be that of the last measurement.
        let path = self.dir().join("cache");
        let Ok(measured_at) = path.metadata().and_then(|metadata| metadata.modified()) else { return Ok(()) };
        if measured_at.elapsed().is_ok_and(|age| age < MEASURE_INTERVAL) {
            return Ok(());
        }
        let marked = File::open(&path).and_then(|dir| dir.set_modified(SystemTime::now()));
        marked.context(|| format!("set the time of {}", path.display()))?;

        let capacity = coracle_host::info::statfs(self.dir())?.capacity;
        self.trim_cache(|used| excess(used, capacity), in_use).map(drop)
    }
}

fn excess(used: u64, capacity: u64) -> u64 {
    used.saturating_sub((capacity / 100 * CACHE_PERCENT_MAX).max(CACHE_LIMIT_BYTES_MIN))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_limit_grows_with_the_disk() {
        assert_eq!([8, 100, 1000].map(|disk: u64| excess(12 << 30, disk << 30) >> 30), [10, 2, 0]);
    }

    #[test]
    fn only_an_image_that_has_lost_its_name_is_disposable() {
        let dir = tempfile::tempdir().unwrap();
        let store = ImageStore::open(crate::Config { dir: dir.path().into(), ..Default::default() }).unwrap();
        let build = |second, names: &[&str]| {
            let names = Vec::from_iter(names.iter().map(|name| crate::Reference::parse(name).unwrap()));
            let time = jiff::Timestamp::from_second(second).unwrap();
            store.draft(None).unwrap().finish_at(time, &names).unwrap().id.to_string()
        };

        let never_named = build(1, &[]);
        let superseded = build(2, &["app:1"]);
        let built_again = build(3, &["app:1"]);
        let current = build(4, &["app:1"]);
        assert_eq!(build(3, &[]), built_again);

        let ids = [never_named, superseded, built_again, current];
        store.remove_disposable(&ids.clone().into()).unwrap();
        assert_eq!(ids.map(|id| store.find(&id).is_some()), [true, false, true, true]);
    }

    #[test]
    fn a_step_without_a_layer_stays_as_long_as_its_image() {
        let dir = tempfile::tempdir().unwrap();
        let store = ImageStore::open(crate::Config { dir: dir.path().into(), ..Default::default() }).unwrap();
        let build = || store.draft(None).unwrap().finish(&[]).unwrap().id;
        let trim = || store.trim_cache(|_| u64::MAX, || Ok(BTreeSet::new())).unwrap();

        let id = build();
        trim();
        assert_eq!(build(), id);

        store.remove(id.as_str()).unwrap();
        trim();
        assert!(store.cache_records().unwrap().is_empty());
    }

    #[test]
    fn the_oldest_cache_mounts_go_first_unless_a_build_uses_them() {
        let dir = tempfile::tempdir().unwrap();
        let store = ImageStore::open(crate::Config { dir: dir.path().into(), ..Default::default() }).unwrap();
        let mounts = [1, 2, 3].map(|time: u64| {
            let mount = store.cache_mount(&time.to_string(), false).unwrap();
            std::fs::create_dir(mount.path()).unwrap();
            std::fs::write(mount.path().join("file"), [1; 64 << 10]).unwrap();
            File::open(mount.path()).unwrap().set_modified(SystemTime::UNIX_EPOCH + Duration::from_secs(time)).unwrap();
            mount
        });
        let paths = mounts.each_ref().map(|mount| mount.path().to_owned());
        let [_in_use, second, third] = mounts;
        drop((second, third));

        assert!(store.trim_cache(|_| 1, || Ok(BTreeSet::new())).unwrap() > 0);
        assert_eq!(paths.map(|path| path.exists()), [true, false, true]);
    }
}
