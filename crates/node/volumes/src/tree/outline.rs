//! Sums a volume up without reading its contents, so that a copy can be compared with it while their pod is down.

use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use aws_lc_rs::digest::{Context, SHA256};
use serde::{Deserialize, Serialize};

use super::pack::{for_each_child, kind_of, open_root};
use super::{END, Entry, Kind, Progress, quoted};

/// What a volume holds.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Outline {
    /// Of the name, type, size, mode, owner and modification time of every file.
    pub digest: Vec<u8>,
    /// What the files take on their disk.
    pub bytes: u64,
}

impl Outline {
    /// Fails for a volume with a device or a mount, which no transfer takes along.
    pub(crate) fn of(root: &Path, progress: Progress<'_>) -> io::Result<Self> {
        crate::dirs::check_no_mounts(root)?;
        let mut digest = Context::new(&SHA256);
        let bytes = add(&open_root(root)?, Vec::new(), 1, &mut digest, progress)?;
        Ok(Self { digest: digest.finish().as_ref().to_vec(), bytes })
    }
}

/// Returns the bytes on the disk.
fn add(file: &File, name: Vec<u8>, depth: usize, digest: &mut Context, progress: Progress<'_>) -> io::Result<u64> {
    progress()?;
    let metadata = file.metadata()?;
    let Some(kind) = kind_of(file, &metadata)? else { return Ok(0) };
    if kind == Kind::Device {
        return Err(io::Error::other(format!("the volume has the device {}, which cannot be copied", quoted(&name))));
    }

    let modified = (metadata.mtime(), metadata.mtime_nsec() as u32);
    let entry = Entry {
        name,
        kind,
        modified,
        mode: metadata.mode(),
        uid: metadata.uid(),
        gid: metadata.gid(),
        ..Entry::default()
    };
    let mut encoded = Vec::new();
    entry.put(&mut encoded)?;
    digest.update(&encoded);

    let mut bytes = metadata.blocks() * 512;
    if !metadata.is_dir() {
        return Ok(bytes / metadata.nlink().max(1));
    }
    for_each_child(file, depth, &mut |child, name| {
        add(child, name, depth + 1, digest, progress).map(|more| bytes += more)
    })?;
    digest.update(&[END]);
    Ok(bytes)
}
