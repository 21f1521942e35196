//! Finds the images of a saved archive that lack a layer, in one pass and without a store.

use std::collections::BTreeMap;
use std::io::Read;

use crate::archive::{Reader, unreadable};
use crate::digest::{Hasher, Hashing};
use crate::load::{ARCHIVE_ENTRIES_MAX, SavedImage, check_named_digest, named_digest, parse_index};
use crate::placeholders::diff_id_of;
use crate::store::DOCUMENT_BYTES_MAX;
use crate::{Digest, Error, ImageConfig, Result};

/// The number of layers that all configurations of an archive may list.
const DIFF_IDS_MAX: usize = 1_000_000;

/// An image of an archive that cannot be loaded by itself.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BadImage {
    /// Its tags, or else the path or the digest under which the archive lists it.
    pub name: String,
    /// What is wrong with it.
    pub error: Error,
}

/// The files of an archive, by the digest of their path, which may be long.
#[derive(Default)]
struct Contents {
    /// The diff IDs that each configuration lists.
    configs: BTreeMap<Digest, Vec<Digest>>,
    /// The diff ID of each file that can be decompressed.
    layers: BTreeMap<Digest, Digest>,
}

/// Reads what [`crate::ImageStore::save`] has written, and compares each layer with its image's configuration.
///
/// Fails if the archive itself is unreadable. Blocks.
pub fn find_bad_images(archive: &mut (dyn Read + Send)) -> Result<Vec<BadImage>> {
    let mut reader = Reader::new(archive);
    let mut contents = Contents::default();
    let mut images: Option<Vec<SavedImage>> = None;
    let mut listed = 0;
    while let Some(entry) = reader.next_entry().map_err(unreadable)? {
        if contents.layers.len() > ARCHIVE_ENTRIES_MAX || listed > DIFF_IDS_MAX {
            return Err(Error::TooLarge("the archive has too many files or layers".into()));
        }
        let mut rest = reader.content().map_err(unreadable)?;
        let mut document = Vec::new();
        if rest.limit() <= DOCUMENT_BYTES_MAX {
            rest.read_to_end(&mut document).map_err(unreadable)?;
        }

        let key = Digest::of(&entry.path);
        if entry.path == b"manifest.json" {
            images = Some(parse_index(&document)?);
        } else if document.trim_ascii_start().starts_with(b"{")
            && let Ok(config) = ImageConfig::parse(&document)
            && check_named_digest(&String::from_utf8_lossy(&entry.path), &document).is_ok()
        {
            listed += config.rootfs.diff_ids.len();
            contents.configs.insert(key.clone(), config.rootfs.diff_ids);
        }

        let named = named_digest(&String::from_utf8_lossy(&entry.path));
        let mut blob =
            Hashing::new(document.as_slice().chain(rest), named.as_ref().map(Digest::hasher).unwrap_or_default());
        let diff_id = diff_id_of(&mut blob, Hasher::default());
        std::io::copy(&mut blob, &mut std::io::sink()).map_err(unreadable)?;
        if let Ok(diff_id) = diff_id
            && named.is_none_or(|named| named == blob.hasher.finish())
        {
            contents.layers.insert(key, diff_id);
        }
    }

    let images = images.ok_or_else(|| Error::Corrupt("the archive has no manifest.json".into()))?;
    let as_bad = |image: &SavedImage| Some(BadImage { error: contents.check(image).err()?, name: image.name() });
    Ok(images.iter().filter_map(as_bad).collect())
}

impl Contents {
    fn check(&self, image: &SavedImage) -> Result<()> {
        let diff_ids = self.configs.get(&Digest::of(image.config.as_bytes()));
        let diff_ids = diff_ids.ok_or_else(|| Error::Corrupt("its configuration is missing or damaged".into()))?;

        for (index, expected) in diff_ids.iter().enumerate() {
            let actual = image.layers.get(index).and_then(|path| self.layers.get(&Digest::of(path.as_bytes())));
            // A layer may come before its configuration, so only its SHA-256 digest is known.
            if actual.is_none_or(|actual| actual != expected && actual.algorithm() == expected.algorithm()) {
                return Err(Error::Corrupt(format!("layer {expected} is a placeholder or damaged")));
            }
        }
        Ok(())
    }
}
