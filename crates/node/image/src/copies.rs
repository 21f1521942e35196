//! Copies images from another store on this machine.

use std::fs::File;

use coracle_host::Context as _;

use crate::index::add_names;
use crate::store::DOCUMENT_BYTES_MAX;
use crate::{ImageRecord, ImageStore, Reference, Result};

impl ImageStore {
    /// Copies what is missing of an image, and names it. The copy is pinned until a later one takes its last name. Blocks.
    pub fn copy_from_store(&self, source: &Self, image: &ImageRecord, names: &[Reference]) -> Result<()> {
        let _original = source.claim_image(image)?;
        let manifest = source.manifest(image)?;
        let chain = self.layer_chain(&image.id, source.image_config(&image.id)?.rootfs.diff_ids)?;
        for (index, layer) in manifest.filesystem_layers(chain.ids.len())?.into_iter().enumerate() {
            let path = source.blob_path(&layer.digest);
            let open = || File::open(&path).context(|| format!("open {}", path.display()));
            chain.claim.add(&layer.digest)?;
            self.put_layer(open()?, &chain, index)?;
            // Blobs never change, so stores on one file system can share them.
            if !self.has_blob(&layer.digest) && std::fs::hard_link(&path, self.blob_path(&layer.digest)).is_err() {
                self.copy_blob(open()?, Some(&layer.digest))?;
            }
        }

        let read = |digest| source.read_blob(digest, DOCUMENT_BYTES_MAX);
        let lock = self.lock_index()?;
        let copy = self.put_documents(&lock, &read(&image.manifest)?, &read(&image.id)?, &chain)?;
        let replaced: Vec<_> = names.iter().filter_map(|name| self.find(&name.to_string())).collect();
        self.update_locked_index(&lock, |index| {
            let record = index.images.entry(image.id.clone()).or_insert_with(|| copy.clone());
            record.copied |= !record.pinned;
            record.pinned = true;
            record.manifest = copy.manifest;
            record.layers = copy.layers;
            add_names(index, &image.id, names);

            for old in replaced.into_iter().filter(|old| old.copied && old.id != image.id) {
                index.images.entry(old.id).and_modify(|old| old.pinned &= !old.tags.is_empty());
            }
        })
    }
}
