//! The forms that a new image can take on request: Docker's media types, and files without late times.

use std::fs::File;
use std::io::BufReader;

use coracle_host::Context as _;
use rustix::fs::Timespec;

use super::{Draft, Layer};
use crate::archive::Reader;
use crate::compression::decompress;
use crate::manifest::{
    DOCKER_MANIFEST, Descriptor, Manifest, OCI_CONFIG, OCI_LAYER, OCI_LAYER_GZIP, OCI_LAYER_ZSTD, OCI_MANIFEST,
};
use crate::store::to_json;
use crate::{Digest, LayerWriter, Result};

const DOCKER_CONFIG: &str = "application/vnd.docker.container.image.v1+json";

/// The media types of a manifest and of all that it lists. One manifest must not mix them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MediaTypes {
    /// Those of the OCI image specification.
    Oci,
    /// Those of Docker's manifest version 2, schema 2.
    Docker,
}

impl MediaTypes {
    pub(super) fn manifest(self, config: &[u8], layers: &[Layer]) -> Result<Vec<u8>> {
        let (manifest_type, config_type) = match self {
            Self::Oci => (OCI_MANIFEST, OCI_CONFIG),
            Self::Docker => (DOCKER_MANIFEST, DOCKER_CONFIG),
        };
        let describe =
            |layer: &Layer| Descriptor::new(self.of_layer(&layer.media_type), layer.blob.clone(), layer.size);
        to_json(&Manifest {
            schema_version: 2,
            media_type: manifest_type.to_owned(),
            config: Descriptor::new(config_type, Digest::of(config), config.len() as u64),
            layers: layers.iter().map(describe).collect(),
        })
    }

    fn of_layer(self, original: &str) -> &'static str {
        match (self, original.rsplit(['.', '+']).next()) {
            (Self::Oci, Some("tar")) => OCI_LAYER,
            (Self::Oci, Some("zstd")) => OCI_LAYER_ZSTD,
            (Self::Oci, _) => OCI_LAYER_GZIP,
            (Self::Docker, Some("tar")) => "application/vnd.docker.image.rootfs.diff.tar",
            (Self::Docker, Some("zstd")) => "application/vnd.docker.image.rootfs.diff.tar.zstd",
            (Self::Docker, _) => "application/vnd.docker.image.rootfs.diff.tar.gzip",
        }
    }
}

impl Manifest {
    /// Encodes this manifest with other archives for its layers.
    pub(crate) fn with_layers(&self, layers: &[Descriptor]) -> Result<Vec<u8>> {
        let types = if self.media_type == DOCKER_MANIFEST { MediaTypes::Docker } else { MediaTypes::Oci };
        let describe = |it: &Descriptor| Descriptor::new(types.of_layer(&it.media_type), it.digest.clone(), it.size);
        let layers = layers.iter().map(describe).collect();
        to_json(&Self { media_type: self.content_type().to_owned(), layers, ..self.clone() })
    }
}

impl Draft {
    /// Rewrites the layers above the parent's, so that none of their files is newer than `time`. Blocks.
    pub fn clamp_file_times(mut self, time: jiff::Timestamp) -> Result<Self> {
        for layer in self.layers.split_off(self.parent_layers) {
            let path = self.store.blob_path(&layer.blob);
            let action = || format!("read {}", path.display());
            let mut reader = Reader::new(BufReader::new(decompress(File::open(&path).context(action)?)?));
            let archive = self.store.temporary("archive");
            let mut writer = LayerWriter::new(archive.create_file()?);

            while let Some(mut entry) = reader.next_entry().context(action)? {
                if entry.metadata.mtime.tv_sec >= time.as_second() {
                    entry.metadata.mtime = Timespec { tv_sec: time.as_second(), tv_nsec: 0 };
                }
                // The writer adds the slash of a directory.
                entry.path.pop_if(|last| *last == b'/');
                let content = reader.content().context(action)?;
                writer.write(&entry, content.limit(), content)?;
            }

            let rewritten = self.store_layer(writer, archive.path())?;
            self.layers.extend(rewritten);
        }
        Ok(self)
    }
}
