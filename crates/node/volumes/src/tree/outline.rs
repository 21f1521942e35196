//! Sums a volume up without reading its contents, so that a copy can be compared with it while their pod is down.

use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use aws_lc_rs::digest::{Context, SHA256};
use serde::{Deserialize, Serialize};

use super::pack::{Depth, for_each_child, kind_of, xattrs_of};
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
    /// The same digest with times in whole seconds. `None` from release 0.4.0.
    pub rounded_digest: Option<Vec<u8>>,
    /// `None` from release 0.4.0.
    pub needs: Option<Needs>,
}

impl Outline {
    /// Fails for a volume with a device or a mount, which no transfer takes along.
    pub(crate) fn of(root: &Path, progress: Progress<'_>) -> io::Result<Self> {
        crate::dirs::check_no_mounts(root)?;
        let reader = Reader::open(root)?;
        let mut sums = Sums { exact: Context::new(&SHA256), rounded: Context::new(&SHA256), needs: Needs::default() };
        let bytes = add(&reader.root, Vec::new(), Depth::ROOT, &mut sums, progress)?;
        reader.check()?;

        let [digest, rounded] = [sums.exact, sums.rounded].map(|sum| sum.finish().as_ref().to_vec());
        Ok(Self { digest, bytes, rounded_digest: Some(rounded), needs: Some(sums.needs) })
    }
}

struct Sums {
    exact: Context,
    rounded: Context,
    needs: Needs,
}

/// Returns the bytes on the disk.
fn add(file: &File, name: Vec<u8>, depth: Depth, sums: &mut Sums, progress: Progress<'_>) -> io::Result<u64> {
    progress()?;
    let metadata = file.metadata()?;
    let Some(kind) = kind_of(file, &metadata)? else { return Ok(0) };
    if kind == Kind::Device {
        return Err(io::Error::other(format!("the volume has the device {}, which cannot be copied", quoted(&name))));
    }

    sums.needs.add(&metadata, xattrs_of(&path_of(file))?);
    let mut entry =
        Entry { name, kind, mode: metadata.mode(), uid: metadata.uid(), gid: metadata.gid(), ..Entry::default() };
    for (sum, nanoseconds) in [(&mut sums.exact, metadata.mtime_nsec() as u32), (&mut sums.rounded, 0)] {
        let mut encoded = Vec::new();
        entry.modified = (metadata.mtime(), nanoseconds);
        entry.put(&mut encoded)?;
        sum.update(&encoded);
    }

    let mut bytes = metadata.blocks() * 512;
    if !metadata.is_dir() {
        return Ok(bytes / metadata.nlink().max(1));
    }
    for_each_child(file, depth, &mut |child, name, below| {
        add(child, name, below, sums, progress).map(|more| bytes += more)
    })?;
    sums.exact.update(&[END]);
    sums.rounded.update(&[END]);
    Ok(bytes)
}
