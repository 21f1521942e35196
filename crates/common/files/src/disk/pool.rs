//! Finds out which paths share their free space.
//!
//! A device number does not tell. Each subvolume of Btrfs and each dataset of ZFS has its own, and so has an overlay or a
//! FUSE mount that keeps its files in another directory.

use std::hash::{DefaultHasher, Hash, Hasher as _};
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use rustix::fs::{AtFlags, CWD, StatxFlags};

use super::{Usage, magic};
use crate::proc::{MountInfo, unescape};

/// A directory can be mounted over itself.
const LAYERS_MAX: usize = 4;

/// Equal for the paths of one machine that share their free space. It is not to be stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Pool(pub u64);

/// Where a mount gets its space.
#[derive(Debug, PartialEq, Eq)]
enum Backing {
    Named(String),
    Directory(PathBuf),
}

impl Pool {
    /// Fails if `path` does not exist.
    pub fn of(path: &Path) -> io::Result<Self> {
        let capacity = |path: &Path| Usage::of(path).ok().map(|usage| usage.capacity);
        let mut path = path.to_owned();
        for _ in 0..LAYERS_MAX {
            match find_backing(&path) {
                Some(Backing::Named(name)) => return Ok(Self::named(&name)),
                // In a container, the same path may lead somewhere else.
                Some(Backing::Directory(below)) if capacity(&below) == capacity(&path) => path = below,
                _ => break,
            }
        }
        Ok(Self::named(&path.metadata()?.dev()))
    }

    fn named(name: &impl Hash) -> Self {
        let mut hasher = DefaultHasher::new();
        name.hash(&mut hasher);
        Self(hasher.finish())
    }
}

/// Returns `None` where the device number is all that is known.
fn find_backing(path: &Path) -> Option<Backing> {
    let kind = rustix::fs::statfs(path).ok()?.f_type as u32;
    if ![magic::BTRFS, magic::ZFS, magic::FUSE, magic::OVERLAY].contains(&kind) {
        return None;
    }

    let id = rustix::fs::statx(CWD, path, AtFlags::empty(), StatxFlags::MNT_ID).ok()?.stx_mnt_id;
    let mounts = std::fs::read("/proc/thread-self/mountinfo").ok()?;
    backing(&String::from_utf8_lossy(&mounts).lines().filter_map(MountInfo::parse).find(|mount| mount.id == id)?)
}

fn backing(mount: &MountInfo) -> Option<Backing> {
    let directory = |path: &str| path.starts_with('/').then(|| Backing::Directory(path.into()));
    match mount.fs_type.as_str() {
        // This number is that of the whole file system.
        "btrfs" => Some(Backing::Named(mount.device.clone())),
        "zfs" => Some(Backing::Named(mount.source.split('/').next()?.to_owned())),
        "overlay" => directory(&unescape(mount.fs_options.split(',').find_map(|it| it.strip_prefix("upperdir="))?)),
        _ => directory(&mount.source),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mount_leads_to_what_holds_its_files() {
        for (file_system, expected) in [
            ("btrfs /dev/sda rw,subvol=/home", Some(Backing::Named("0:31".into()))),
            ("zfs tank/data/volumes rw", Some(Backing::Named("tank".into()))),
            ("overlay overlay rw,lowerdir=/a,upperdir=/b,workdir=/c", Some(Backing::Directory("/b".into()))),
            ("fuse /my\\040disk rw", Some(Backing::Directory("/my disk".into()))),
            ("fuse.sshfs nas:/data rw", None),
        ] {
            let mount = MountInfo::parse(&format!("40 1 0:31 / /mnt rw shared:1 - {file_system}")).unwrap();
            assert_eq!(backing(&mount), expected);
        }
    }
}
