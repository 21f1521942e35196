//! Sums a volume up without reading its contents, so that a copy can be compared with it while their pod is down.

use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use aws_lc_rs::digest::{Context, SHA256};
use serde::{Deserialize, Serialize};

use super::children::{self, Depth};
use super::pack::{kind_of, xattrs_of};
use super::{END, Entry, Kind, Progress, path_of, quoted};
use crate::Needs;
use crate::readers::Reader;

/// What a volume holds.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Outline {
    /// Of the name, type, size, mode, owner and modification time of every file.
    pub digest: Vec<u8>,
    /// What the files take on their disk.
    pub bytes: u64,
    /// The same digest with times in whole seconds.
    pub rounded_digest: Vec<u8>,
    /// `None` if only the digests were requested.
    pub needs: Option<Needs>,
}

impl Outline {
    /// Fails for a volume with a device or a mount, which no transfer takes along.
    pub(crate) fn of(root: &Path, progress: Progress<'_>) -> io::Result<Self> {
        Self::read(root, Some(Needs::default()), progress)
    }

    /// Like [`Self::of`] without the needs, for which each file has to be opened.
    pub(crate) fn digests_of(root: &Path, progress: Progress<'_>) -> io::Result<Self> {
        Self::read(root, None, progress)
    }

    fn read(root: &Path, needs: Option<Needs>, progress: Progress<'_>) -> io::Result<Self> {
        crate::dirs::check_no_mounts(root)?;
        let reader = Reader::open(root)?;
        let mut sums =
            Sums { exact: Context::new(&SHA256), rounded: Context::new(&SHA256), needs, encoded: Vec::new() };
        let bytes = add(&reader.root, Vec::new(), Depth::ROOT, &mut sums, progress)?;
        reader.check()?;

        let [digest, rounded] = [sums.exact, sums.rounded].map(|sum| sum.finish().as_ref().to_vec());
        Ok(Self { digest, bytes, rounded_digest: rounded, needs: sums.needs })
    }
}

struct Sums {
    exact: Context,
    rounded: Context,
    needs: Option<Needs>,
    encoded: Vec<u8>,
}

impl Sums {
    /// Here a mode includes the file's type.
    fn add(&mut self, mut entry: Entry) -> io::Result<()> {
        for (sum, nanoseconds) in [(&mut self.exact, entry.modified.1), (&mut self.rounded, 0)] {
            self.encoded.clear();
            entry.modified.1 = nanoseconds;
            entry.put(&mut self.encoded)?;
            sum.update(&self.encoded);
        }
        Ok(())
    }
}

/// Returns the bytes on the disk.
fn add(file: &File, name: Vec<u8>, depth: Depth, sums: &mut Sums, progress: Progress<'_>) -> io::Result<u64> {
    progress()?;
    let metadata = file.metadata()?;
    let Some(kind) = kind_of(file, &metadata)? else { return Ok(0) };
    if kind == Kind::Device {
        return Err(io::Error::other(format!("the volume has the device {}, which cannot be copied", quoted(&name))));
    }

    if let Some(needs) = &mut sums.needs {
        needs.add(&metadata, xattrs_of(&path_of(file))?);
    }
    sums.add(Entry { mode: metadata.mode(), ..Entry::new(name, kind, &metadata) })?;

    let mut bytes = metadata.blocks() * 512;
    if !metadata.is_dir() {
        return Ok(bytes / metadata.nlink().max(1));
    }

    let (children, below) = children::list(file, depth)?;
    for child in children {
        if sums.needs.is_none()
            && let Some(stat) = child.stat_plain_file(file)
        {
            progress()?;
            sums.add(Entry { mode: stat.stx_mode.into(), ..child.into_entry(Kind::File(stat.stx_size), &stat) })?;
            bytes += stat.stx_blocks * 512;
        } else if let Some(opened) = child.open(file)? {
            bytes += add(&opened, child.name, below, sums, progress)?;
        }
    }
    sums.exact.update(&[END]);
    sums.rounded.update(&[END]);
    Ok(bytes)
}
