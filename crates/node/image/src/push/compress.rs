//! Compresses the layers that are stored as plain archives, as `docker save` writes them, for a push.
//!
//! The image keeps its manifest. The compressed archives are part of the build cache, so a later push reuses them.

use std::io::{self, BufReader};

use coracle_host::Context as _;
use nix::libc::{EDQUOT, ENOSPC};

use crate::cache::CacheEntry;
use crate::compression::BUFFER_BYTES;
use crate::draft::Layer;
use crate::manifest::{Descriptor, OCI_LAYER_GZIP};
use crate::store::{DOCUMENT_BYTES_MAX, parse_manifest};
use crate::writer::gzip_into;
use crate::{Claim, Digest, Error, ImageRecord, ImageStore, Result};

impl ImageStore {
    /// Returns the manifest to push, and adds its new blobs to `claim`. Blocks.
    pub(super) fn compressed_manifest(&self, image: &ImageRecord, claim: &Claim) -> Result<Vec<u8>> {
        let bytes = self.read_blob(&image.manifest, DOCUMENT_BYTES_MAX)?;
        let manifest = parse_manifest(&bytes)?;
        let diff_ids = self.image_config(&image.id)?.rootfs.diff_ids;
        // A new manifest can list only ordinary layers.
        if manifest.layers.len() != diff_ids.len() || manifest.layers.iter().any(|layer| !layer.urls.is_empty()) {
            return Ok(bytes);
        }

        let mut layers = manifest.layers.clone();
        for ((layer, diff_id), id) in layers.iter_mut().zip(&diff_ids).zip(&image.layers) {
            if layer.digest == *diff_id && self.has_blob(diff_id) {
                let compressed = match self.compress(id, diff_id, claim) {
                    Err(Error::Host(error)) if matches!(error.errno(), ENOSPC | EDQUOT) => {
                        tracing::warn!(%error, "pushing a layer uncompressed");
                        continue;
                    }
                    result => result?,
                };
                *layer = Descriptor::new(OCI_LAYER_GZIP, compressed.blob, compressed.size);
            }
        }
        if layers == manifest.layers { Ok(bytes) } else { manifest.with_layers(&layers) }
    }

    fn compress(&self, id: &Digest, diff_id: &Digest, claim: &Claim) -> Result<Layer> {
        let key = Digest::of(format!("gzip 1 {diff_id}").as_bytes());
        if let Some(layer) = self.cache_entry(&key).and_then(|entry| entry.layer) {
            claim.add(&layer.blob)?;
            if self.has_blob(&layer.blob) {
                return Ok(layer);
            }
        }

        let archive = self.temporary("archive");
        let mut encoder = gzip_into(archive.create_file()?);
        let copied = io::copy(&mut BufReader::with_capacity(BUFFER_BYTES, self.open_blob(diff_id)?), &mut encoder);
        let written = copied.and_then(|_| encoder.finish()).context(|| format!("compress layer {diff_id}"))?;

        let blob = written.hasher.finish();
        claim.add(&blob)?;
        self.adopt_blob(archive.path(), &blob)?;
        let media_type = OCI_LAYER_GZIP.to_owned();
        let layer = Layer { id: id.clone(), diff_id: diff_id.clone(), blob, size: written.bytes, media_type };
        self.put_cache_entry(&key, &CacheEntry::step(Some(layer.clone()), String::new()))?;
        Ok(layer)
    }
}
