//! Recursive copy that preserves metadata.

use std::collections::btree_map::{BTreeMap, Entry};
use std::fs::Metadata;
use std::io;
use std::os::fd::{AsFd, AsRawFd};
use std::os::unix::fs::{MetadataExt, lchown, symlink};
use std::path::{Path, PathBuf};

use rustix::fs::{AtFlags, CWD, FileType, Mode, Timespec, Timestamps, XattrFlags};
use rustix::io::Errno;

use crate::{Context, Result};

/// Largest attribute value and largest list of names. Source: linux/limits.h `XATTR_SIZE_MAX`.
const XATTR_BYTES_MAX: usize = 64 << 10;

/// Copies the contents of the directory `from` into the existing directory `to`, with owners, modes, times, extended
/// attributes, symbolic and hard links, and FIFOs. Devices and sockets are skipped.
pub fn copy_tree(from: impl AsFd, to: &Path) -> Result<()> {
    let source = PathBuf::from(format!("/proc/self/fd/{}/.", from.as_fd().as_raw_fd()));
    copy_dir(source, to).context(|| format!("copy to {}", to.display()))
}

fn copy_dir(source: PathBuf, target: &Path) -> io::Result<()> {
    let mut hard_links = BTreeMap::new();
    let mut stack = vec![(std::fs::read_dir(&source)?, source, target.to_owned())];
    while let Some((entries, source_dir, target_dir)) = stack.last_mut() {
        let Some(entry) = entries.next() else {
            // Last, because adding entries changes the times of the directory.
            copy_metadata(source_dir, target_dir, &std::fs::metadata(&source_dir)?)?;
            stack.pop();
            continue;
        };
        let entry = entry?;
        let metadata = entry.metadata()?;
        let source = entry.path();
        let target = target_dir.join(entry.file_name());
        match FileType::from_raw_mode(metadata.mode()) {
            FileType::Directory => {
                std::fs::create_dir(&target)?;
                stack.push((std::fs::read_dir(&source)?, source, target));
                continue;
            }
            FileType::RegularFile => {
                if metadata.nlink() > 1 {
                    match hard_links.entry((metadata.dev(), metadata.ino())) {
                        Entry::Occupied(first) => {
                            std::fs::hard_link(first.get(), &target)?;
                            continue;
                        }
                        Entry::Vacant(first) => {
                            first.insert(target.clone());
                        }
                    }
                }
                std::fs::copy(&source, &target)?;
            }
            FileType::Symlink => symlink(std::fs::read_link(&source)?, &target)?,
            FileType::Fifo => rustix::fs::mknodat(CWD, &target, FileType::Fifo, Mode::empty(), 0)?,
            _ => continue,
        }
        copy_metadata(&source, &target, &metadata)?;
    }
    Ok(())
}

fn copy_metadata(source: &Path, target: &Path, metadata: &Metadata) -> io::Result<()> {
    // First, because changing the owner clears set-ID bits and file capabilities.
    lchown(target, Some(metadata.uid()), Some(metadata.gid()))?;
    if !metadata.is_symlink() {
        std::fs::set_permissions(target, metadata.permissions())?;
        copy_xattrs(source, target)?;
    }
    let times = Timestamps {
        last_access: Timespec { tv_sec: metadata.atime(), tv_nsec: metadata.atime_nsec() },
        last_modification: Timespec { tv_sec: metadata.mtime(), tv_nsec: metadata.mtime_nsec() },
    };
    Ok(rustix::fs::utimensat(CWD, target, &times, AtFlags::SYMLINK_NOFOLLOW)?)
}

fn copy_xattrs(source: &Path, target: &Path) -> io::Result<()> {
    let mut names = vec![0_u8; XATTR_BYTES_MAX];
    let length = match rustix::fs::llistxattr(source, names.as_mut_slice()) {
        Err(Errno::OPNOTSUPP) => 0,
        result => result?,
    };
    names.truncate(length);
    // Overlayfs' markers and SELinux labels describe the layer on disk, not the image.
    let overlay = crate::rootless::overlay_xattr_prefix().as_bytes();
    let is_content = |name: &&[u8]| !name.starts_with(overlay) && *name != b"security.selinux";
    for name in names.split(|byte| *byte == 0).filter(|name| !name.is_empty()).filter(is_content) {
        let mut value = vec![0_u8; XATTR_BYTES_MAX];
        let length = rustix::fs::lgetxattr(source, name, value.as_mut_slice())?;
        value.truncate(length);
        rustix::fs::lsetxattr(target, name, &value, XattrFlags::empty())?;
    }
    Ok(())
}
