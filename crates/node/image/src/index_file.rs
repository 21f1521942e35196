//! Reads and writes the file of the index, and a copy of it.
//!
//! The copy restores the names of images if the index is damaged. It also holds the space and the inode for a smaller
//! index, without which no image could be removed from a full disk.

use std::fs::File;
use std::io::{ErrorKind, Read, Write};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Arc;

use coracle_host::{Context, fs as host_fs};
use coracle_tasks::locked;
use serde::Deserialize;

use crate::index::{Index, LAYOUT_VERSION};
use crate::store::to_json;
use crate::{Error, ImageStore, Result};

const INDEX_FILE: &str = "index.json";
const COPY_FILE: &str = "index.copy";
const DAMAGED_FILE: &str = "index.damaged";

/// The index as it was last read.
#[derive(Default)]
pub(crate) struct CachedIndex {
    pub index: Arc<Index>,
    /// The file and its inode number, which cannot be reused while the file is open.
    file: Option<(File, u64)>,
    is_damaged: bool,
    was_read: bool,
}

impl CachedIndex {
    /// Falls back to the copy if the file is damaged. Fails if it is of a later version.
    fn read(dir: &Path) -> Result<Self> {
        let path = dir.join(INDEX_FILE);
        let action = || format!("read {}", path.display());
        let mut file = match File::open(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => {
                return Ok(Self { index: Arc::new(read_copy(dir)), file: None, is_damaged: false, was_read: true });
            }
            result => result.context(action)?,
        };
        let mut text = Vec::new();
        file.read_to_end(&mut text).context(action)?;
        let inode = file.metadata().context(action)?.ino();
        let parsed = parse(&path, &text)?;
        let is_damaged = parsed.is_none();
        let index = parsed.unwrap_or_else(|| read_copy(dir));
        if is_damaged {
            let path = path.display();
            let restored = index.images.len();
            tracing::warn!(%path, restored, "the image index is damaged; images that its copy lacks must be pulled or loaded again");
        }
        Ok(Self { index: Arc::new(index), file: Some((file, inode)), is_damaged, was_read: true })
    }

    pub fn refresh(&mut self, dir: &Path) -> Result<()> {
        let current = dir.join(INDEX_FILE).metadata().ok().map(|metadata| metadata.ino());
        if !self.was_read || current != self.file.as_ref().map(|(_, inode)| *inode) {
            *self = Self::read(dir)?;
        }
        Ok(())
    }
}

impl ImageStore {
    /// Replaces the index, which must be locked.
    pub(crate) fn write_index(&self, index: &Index) -> Result<()> {
        let path = self.dir().join(INDEX_FILE);
        let copy = self.dir().join(COPY_FILE);
        let text = to_json(index)?;
        let fits_copy = || copy.metadata().is_ok_and(|copy| copy.len() >= text.len() as u64);
        match host_fs::replace(&path, &text, true) {
            Err(error) if error.errno() == rustix::io::Errno::NOSPC.raw_os_error() && fits_copy() => {
                let overwrite = |mut file: File| {
                    file.write_all(&text)?;
                    file.set_len(text.len() as u64)?;
                    file.sync_all()
                };
                let written = File::options().write(true).open(&copy).and_then(overwrite);
                written.and_then(|()| std::fs::rename(&copy, &path)).context(|| format!("write {}", path.display()))?;
                host_fs::sync_dir(self.dir())?;
            }
            result => result?,
        }
        // `repair_index` catches up after the next garbage collection.
        host_fs::replace(&copy, &text, false).ok();
        Ok(())
    }

    /// Sets a damaged index aside and replaces it, and updates a copy that is missing or outdated. Only logs a failure,
    /// because the store works without either.
    pub(crate) fn repair_index(&self) {
        let path = self.dir().join(INDEX_FILE);
        let copy = self.dir().join(COPY_FILE);
        if !locked(&self.inner.index).is_damaged && std::fs::read(&path).ok() == std::fs::read(&copy).ok() {
            return;
        }
        let repair = || {
            let _lock = self.lock_index()?;
            let index = self.current_index()?;
            if locked(&self.inner.index).is_damaged {
                // It is kept only for diagnosis.
                std::fs::copy(&path, self.dir().join(DAMAGED_FILE)).ok();
            }
            self.write_index(&index)
        };
        if let Err(error) = repair() {
            tracing::warn!(%error, "failed to rewrite the image index");
        }
    }
}

/// Returns the images of the copy whose content still exists.
fn read_copy(dir: &Path) -> Index {
    let path = dir.join(COPY_FILE);
    let mut index = std::fs::read(&path).ok().and_then(|text| parse(&path, &text).ok()?).unwrap_or_default();
    index.images.retain(|_, image| {
        let has_layers = image.layers.iter().all(|layer| dir.join("layers").join(layer.hex()).is_dir());
        has_layers && dir.join("blobs/sha256").join(image.id.hex()).is_file()
    });
    index
}

/// Returns `None` if the text is damaged.
fn parse(path: &Path, text: &[u8]) -> Result<Option<Index>> {
    #[derive(Deserialize)]
    struct Version {
        version: u32,
    }
    let index = coracle_json::from_slice::<Index>(text).ok();
    let version = index.as_ref().map(|index| index.version);
    if let Some(version) = version.or_else(|| Some(coracle_json::from_slice::<Version>(text).ok()?.version))
        && version > LAYOUT_VERSION
    {
        let path = path.display();
        return Err(Error::Corrupt(format!("{path} is of version {version}, this program reads {LAYOUT_VERSION}")));
    }
    Ok(index)
}
