//! The disk usage of each layer, which is measured once and stored, so that no listing walks the files of an image.
//!
//! A layer's file has its bytes, a space, its inodes and a newline. A layer without a valid file, such as one that an
//! earlier release has unpacked, is measured at its next use.

use coracle_host::fs as host_fs;
use coracle_tasks::locked;

use crate::{Digest, ImageRecord, ImageStore};

/// Created at its first use, so that an older store opens on a full disk.
pub(crate) const SIZES_DIR: &str = "sizes-1";

impl ImageStore {
    /// Returns the bytes that the unpacked layers of an image use, the lowest first.
    #[must_use]
    pub fn layer_sizes(&self, image: &ImageRecord) -> Vec<u64> {
        image.layers.iter().map(|id| self.layer_size(id)).collect()
    }

    /// Returns the bytes and inodes of all content.
    #[must_use]
    pub fn usage(&self) -> (u64, u64) {
        let (mut bytes, mut inodes) = host_fs::disk_usage(&self.dir().join("blobs"));
        for entry in std::fs::read_dir(self.dir().join("layers")).into_iter().flatten().flatten() {
            let usage = self.layer_usage(&entry.file_name().to_string_lossy());
            bytes += usage.0;
            inodes += usage.1;
        }

        locked(&self.inner.unsaved_sizes).retain(|name, _| self.dir().join("layers").join(name).is_dir());
        (bytes, inodes)
    }

    pub(crate) fn layer_size(&self, id: &Digest) -> u64 {
        self.layer_usage(id.hex()).0
    }

    /// Walks the layer directory `name`, and stores its bytes and inodes.
    pub(crate) fn measure_layer(&self, name: &str) -> (u64, u64) {
        let dir = self.dir().join("layers").join(name);
        let usage = host_fs::disk_usage(&dir);
        // The walk of a layer that was removed meanwhile is incomplete.
        if !dir.is_dir() {
            return usage;
        }

        let sizes = self.dir().join(SIZES_DIR);
        let text = format!("{} {}\n", usage.0, usage.1);
        if std::fs::create_dir_all(&sizes).and_then(|()| std::fs::write(sizes.join(name), text)).is_err() {
            locked(&self.inner.unsaved_sizes).insert(name.to_owned(), usage);
        }
        usage
    }

    fn layer_usage(&self, name: &str) -> (u64, u64) {
        let text = std::fs::read_to_string(self.dir().join(SIZES_DIR).join(name)).ok();
        let stored = text.as_deref().and_then(parse);
        let known = stored.or_else(|| locked(&self.inner.unsaved_sizes).get(name).copied());
        known.unwrap_or_else(|| self.measure_layer(name))
    }
}

/// Returns `None` for a file that is incomplete.
fn parse(text: &str) -> Option<(u64, u64)> {
    let (bytes, inodes) = text.strip_suffix('\n')?.split_once(' ')?;
    Some((bytes.parse().ok()?, inodes.parse().ok()?))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::Config;

    #[test]
    fn a_layer_without_a_valid_size_is_walked_once() {
        for stored in [None, Some(""), Some("40"), Some("4096 1")] {
            let dir = tempfile::tempdir().expect("a directory");
            let open = || ImageStore::open(Config { dir: dir.path().into(), ..Config::default() }).expect("a store");
            let id = Digest::of(b"layer");
            let layer = open().layer_dir(&id);
            let size_file = dir.path().join(SIZES_DIR).join(id.hex());
            std::fs::create_dir(&layer).expect("a layer");
            std::fs::write(layer.join("first"), [1; 10_000]).expect("a file");
            if let Some(text) = stored {
                std::fs::create_dir(dir.path().join(SIZES_DIR)).expect("a directory");
                std::fs::write(&size_file, text).expect("a file");
            }

            let size = host_fs::disk_usage(&layer).0;
            assert_eq!(open().layer_size(&id), size);

            // A second walk would count this file.
            std::fs::write(layer.join("second"), [1; 10_000]).expect("a file");
            assert_eq!(open().layer_size(&id), size);

            open().collect(BTreeSet::new).expect("a collection");
            assert!(!size_file.exists());
        }
    }

    #[test]
    fn version_1_is_read() {
        assert_eq!(parse("12288 3\n"), Some((12_288, 3)));
    }
}
