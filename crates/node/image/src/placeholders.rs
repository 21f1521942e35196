//! Makes sure that the archive which a manifest lists for a layer holds that layer.
//!
//! Buildpacks and other clients send a placeholder, usually an empty file, for a layer that the store has unpacked. A load
//! takes the archive of another image instead. Release 0.5.0 stored the placeholder, so such images are repaired on use.

use std::fs::File;
use std::io::{self, Read};

use coracle_host::Context as _;

use crate::archive::unreadable;
use crate::compression::{decompress, layer_media_type};
use crate::digest::{Hasher, Hashing};
use crate::manifest::{Descriptor, OCI_LAYER};
use crate::{Digest, Error, ImageRecord, ImageStore, Result};

/// A larger compressed archive of a stored image is not read again.
const PLACEHOLDER_BYTES_MAX: u64 = 16 << 10;

impl ImageStore {
    /// Replaces the placeholders of an image by the archives that other images have for these layers. Returns the image
    /// unchanged if it has no placeholder or cannot be repaired. Blocks.
    #[must_use]
    pub fn repaired(&self, image: ImageRecord) -> ImageRecord {
        self.without_placeholders(&image).unwrap_or(image)
    }

    /// Like [`Self::repaired`], but fails with the image's name if a placeholder would remain.
    pub(crate) fn without_placeholders(&self, image: &ImageRecord) -> Result<ImageRecord> {
        let listed = self.archives_of(image)?;
        if !listed.iter().any(|(archive, diff_id)| self.is_placeholder(archive, diff_id)) {
            return Ok(image.clone());
        }

        // The lock also keeps garbage collection from removing the replacements.
        let lock = self.lock_index()?;
        let mut layers = Vec::new();
        for ((archive, diff_id), id) in listed.into_iter().zip(&image.layers) {
            let is_placeholder = self.is_placeholder(&archive, &diff_id);
            let real = if is_placeholder { self.stored_archives(id, &diff_id).next() } else { Some(archive) };
            layers.push(real.ok_or_else(|| unrepairable(image, &diff_id))?);
        }

        let bytes = self.manifest(image)?.with_layers(&layers)?;
        let documents = self.archive_size(&image.id)? + bytes.len() as u64;
        let size = layers.iter().fold(documents, |sum, layer| sum.saturating_add(layer.size));
        let manifest = self.put_blob(&bytes)?;
        self.update_locked_index(&lock, |index| {
            if let Some(record) = index.images.get_mut(&image.id) {
                record.manifest = manifest.clone();
                record.size = size;
            }
        })?;
        Ok(ImageRecord { manifest, size, ..image.clone() })
    }

    /// Returns whether the store has a real archive for each layer of an image, which [`Self::save`] needs. Blocks.
    #[must_use]
    pub fn can_save(&self, image: &ImageRecord) -> bool {
        self.archives_of(image).is_ok_and(|all| all.iter().all(|(archive, diff_id)| self.is_usable(archive, diff_id)))
    }

    /// Returns whether the store has every archive that an image lists, even if one is damaged or a placeholder. Blocks.
    #[must_use]
    pub fn has_archives(&self, image: &ImageRecord) -> bool {
        self.archives_of(image).is_ok_and(|all| all.iter().all(|(archive, _)| self.has_blob(&archive.digest)))
    }

    /// Returns the archives that stored images have for the layer whose directory is `id`.
    pub(crate) fn stored_archives(&self, id: &Digest, diff_id: &Digest) -> impl Iterator<Item = Descriptor> {
        // Most layers belong to an image of the index, which saves reading the build cache.
        let bases = std::iter::once_with(move || self.cached_bases()).flatten();
        let images = self.list().into_iter().chain(bases).filter(move |image| image.layers.contains(id));
        let archives = images.filter_map(move |image| self.archives_of(&image).ok()).flatten();
        archives
            .filter(move |(archive, own)| own == diff_id && self.is_usable(archive, own))
            .map(|(archive, _)| archive)
    }

    /// Fails unless the stored `blob` is an archive of the layer whose directory is `id`. Blocks.
    pub(crate) fn check_archive(&self, blob: &Digest, id: &Digest, diff_id: &Digest) -> Result<()> {
        if blob == diff_id || self.stored_archives(id, diff_id).any(|known| known.digest == *blob) {
            return Ok(());
        }
        expect_layer(&diff_id_of(self.open_blob(blob)?, diff_id.hasher())?, diff_id)
    }

    pub(crate) fn open_blob(&self, digest: &Digest) -> Result<File> {
        let path = self.blob_path(digest);
        Ok(File::open(&path).context(|| format!("open {}", path.display()))?)
    }

    /// Returns the archive and the diff ID of each layer.
    fn archives_of(&self, image: &ImageRecord) -> Result<Vec<(Descriptor, Digest)>> {
        let diff_ids = self.image_config(&image.id)?.rootfs.diff_ids;
        let manifest = self.manifest(image)?;
        Ok(manifest.filesystem_layers(diff_ids.len())?.into_iter().cloned().zip(diff_ids).collect())
    }

    fn is_usable(&self, archive: &Descriptor, diff_id: &Digest) -> bool {
        self.has_blob(&archive.digest) && !self.is_placeholder(archive, diff_id)
    }

    fn is_placeholder(&self, archive: &Descriptor, diff_id: &Digest) -> bool {
        if archive.digest == *diff_id || !self.has_blob(&archive.digest) {
            return false;
        }

        let blob = self.open_blob(&archive.digest);
        if archive.size > PLACEHOLDER_BYTES_MAX {
            // The digest of an uncompressed archive is its diff ID.
            return archive.digest.algorithm() == diff_id.algorithm()
                && blob.and_then(layer_media_type) == Ok(OCI_LAYER);
        }
        let checked = blob.and_then(|blob| expect_layer(&diff_id_of(blob, diff_id.hasher())?, diff_id));
        matches!(checked, Err(Error::Corrupt(_)))
    }
}

/// Returns the digest of an archive without its compression.
pub(crate) fn diff_id_of(archive: impl Read + Send, hasher: Hasher) -> Result<Digest> {
    let mut sink = Hashing::new(io::sink(), hasher);
    io::copy(&mut decompress(archive)?, &mut sink).map_err(unreadable)?;
    Ok(sink.hasher.finish())
}

/// Fails unless the two diff IDs are equal.
pub(crate) fn expect_layer(actual: &Digest, expected: &Digest) -> Result<()> {
    if actual != expected {
        return Err(Error::Corrupt(format!("layer is {actual}, not {expected} as its image says")));
    }
    Ok(())
}

fn unrepairable(image: &ImageRecord, diff_id: &Digest) -> Error {
    let name = image.tags.first().map_or(image.id.as_str(), String::as_str);
    Error::Corrupt(format!(
        "image {name} has a placeholder or a damaged archive for layer {diff_id}: get its base image with \
         `coracle pull` or `coracle load`"
    ))
}
