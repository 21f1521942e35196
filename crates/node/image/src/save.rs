//! Writes images as `docker save` does: one archive that is both an OCI layout and Docker's older format.

use std::collections::BTreeMap;
use std::io::{BufWriter, Read, Write};

use coracle_host::Context;
use coracle_json::json;

use crate::compression::BUFFER_BYTES;
use crate::digest::Hashing;
use crate::load::blob_path;
use crate::store::to_json;
use crate::{Error, ImageRecord, ImageStore, Reference, Result};

impl ImageStore {
    /// Writes the images, each with the given tags. Blocks.
    ///
    /// Nothing is written if a layer's archive is missing. If one is damaged, the output ends before its index.
    pub fn save(&self, images: &[(ImageRecord, Vec<Reference>)], mut output: impl Write) -> Result<()> {
        self.write_images(images, &mut output, true)
    }

    /// Like [`Self::save`], but writes a damaged layer too, so that the other images are not lost. The caller must read the
    /// archive back with [`crate::find_bad_images`].
    pub fn save_unchecked(&self, images: &[(ImageRecord, Vec<Reference>)], output: &mut dyn Write) -> Result<()> {
        self.write_images(images, output, false)
    }

    fn write_images(
        &self,
        images: &[(ImageRecord, Vec<Reference>)],
        output: &mut dyn Write,
        checks: bool,
    ) -> Result<()> {
        let _guard = self.pause_collection()?;
        let mut blobs = BTreeMap::new();
        let mut descriptors = Vec::new();
        let mut saved = Vec::new();
        let mut times = BTreeMap::new();
        for (image, tags) in images {
            let image = self.without_placeholders(image)?;
            let manifest = self.manifest(&image)?;
            let config = self.image_config(&image.id)?;
            let created = config.created.parse::<jiff::Timestamp>().map_or(0, |time| time.as_second());
            times.insert(image.id.clone(), u64::try_from(created).unwrap_or(0));
            let layers = manifest.filesystem_layers(config.rootfs.diff_ids.len())?;
            for digest in layers.iter().map(|layer| &layer.digest).chain([&image.id, &image.manifest]) {
                blobs.insert(digest.clone(), self.archive_size(digest)?);
            }
            let descriptor =
                json!({"mediaType": manifest.content_type(), "digest": image.manifest, "size": blobs[&image.manifest]});
            for tag in tags {
                let mut named = descriptor.clone();
                named["annotations"] = json!({
                    "io.containerd.image.name": tag.to_string(),
                    "org.opencontainers.image.ref.name": tag.target(),
                });
                descriptors.push(named);
            }
            descriptors.extend(tags.is_empty().then_some(descriptor));
            let tags: Vec<_> = tags.iter().map(Reference::familiar).collect();
            let layers: Vec<_> = layers.iter().map(|layer| blob_path(&layer.digest)).collect();
            saved.push(json!({"Config": blob_path(&image.id), "RepoTags": tags, "Layers": layers}));
        }
        let mut archive = tar::Builder::new(BufWriter::with_capacity(BUFFER_BYTES, output));
        for (digest, size) in &blobs {
            let file = self.open_blob(digest)?;
            let time = times.get(digest).copied().unwrap_or(0);
            if !checks {
                append(&mut archive, &blob_path(digest), *size, time, file)?;
                continue;
            }

            let mut file = Hashing::new(file, digest.hasher());
            append(&mut archive, &blob_path(digest), *size, time, &mut file)?;
            if file.hasher.finish() != *digest {
                return Err(Error::Corrupt(format!(
                    "the stored blob {digest} is damaged: load its image from an intact archive, or remove the image and get it again"
                )));
            }
        }
        let index = json!({"schemaVersion": 2, "mediaType": crate::manifest::OCI_INDEX, "manifests": descriptors});
        let layout = json!({"imageLayoutVersion": "1.0.0"});
        for (name, document) in [("index.json", index), ("manifest.json", json!(saved)), ("oci-layout", layout)] {
            let content = to_json(&document)?;
            append(&mut archive, name, content.len() as u64, 0, content.as_slice())?;
        }
        Ok(archive.into_inner().and_then(|mut output| output.flush()).context(|| "write the archive".into())?)
    }
}

fn append(archive: &mut tar::Builder<impl Write>, path: &str, size: u64, time: u64, content: impl Read) -> Result<()> {
    let mut header = tar::Header::new_gnu();
    header.set_entry_type(tar::EntryType::Regular);
    header.set_mode(0o644);
    header.set_uid(0);
    header.set_gid(0);
    header.set_mtime(time);
    header.set_size(size);
    Ok(archive.append_data(&mut header, path, content).context(|| "write the archive".into())?)
}
