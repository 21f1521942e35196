//! Owners of an image's files that a user namespace does not have.
//!
//! Such a file belongs to root on disk, without its set-ID bits. An extended attribute keeps the original. Overlayfs copies
//! it with a file that changes, so a layer that is built from that file has the image's owner again. And when the user gets
//! subordinate IDs, the stored layers get their owners.

use std::collections::BTreeSet;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use coracle_host::rootless::{self, Rootless};
use coracle_host::{Context as _, fs as host_fs};

use crate::archive::Metadata;
use crate::inode::Node;
use crate::{Error, Result};

/// Holds `UID:GID:SET-ID BITS`, in decimal.
pub(crate) const OWNER_XATTR: &str = "user.coracle.owner";
/// Marks a store that is written in a user namespace. It holds the highest UID and GID there, and belongs to UID 1 if that
/// exists, which shows whether the subordinate IDs are still the same.
const MARKER_FILE: &str = "rootless";
const SET_UID: u32 = 0o4000;
const SET_GID: u32 = 0o2000;

/// Fails if this process would misread the layers of the store in `dir`, and gives them the owners that now exist.
pub(crate) fn prepare_store(dir: &Path) -> Result<()> {
    let path = dir.join(MARKER_FILE);
    let recorded = std::fs::read_to_string(&path).ok();
    let owner = path.metadata().map(|file| file.uid()).ok();
    let Some(rootless) = rootless::current() else {
        if owner.is_some() && rustix::process::geteuid().is_root() {
            let dir = dir.display();
            return Err(Error::Config(format!("the images in {dir} were stored without root: run this as their user")));
        }
        return Ok(());
    };
    if owner.is_some_and(|uid| uid > 1) {
        return Err(Error::Config(format!(
            "the images in {} were stored with other subordinate IDs: restore those in /etc/subuid and /etc/subgid, \
             or have root delete the data directory",
            dir.display()
        )));
    }
    let highest = format!("{}:{}\n", rootless.highest_uid(), rootless.highest_gid());
    if recorded.as_ref() == Some(&highest) {
        return Ok(());
    }
    if recorded.is_some() {
        apply_originals(&dir.join("layers"))?;
    }
    host_fs::replace(&path, highest.as_bytes(), true)?;
    let owner = rootless.maps_uid(1).then_some(1);
    Ok(std::os::unix::fs::chown(&path, owner, None).context(|| format!("chown {}", path.display()))?)
}

/// Applies the metadata that [`OWNER_XATTR`] has kept to all files below `top`.
fn apply_originals(top: &Path) -> Result<()> {
    let mut dirs = vec![top.to_owned()];
    while let Some(dir) = dirs.pop() {
        let action = || format!("list {}", dir.display());
        let parent = host_fs::open_dir(&dir)?;
        for entry in std::fs::read_dir(&dir).context(action)? {
            let entry = entry.context(action)?;
            let name = entry.file_name();
            let node = Node { parent: &parent, name: &name };
            if let (Some(original), Some(stat)) = (node.original_owner(), node.stat()?) {
                let mut metadata = node.metadata(&stat)?;
                restore(&mut metadata, &original, |_| true, |_| true);
                node.apply(&metadata, &mut BTreeSet::new())?;
            }
            dirs.extend(entry.file_type().is_ok_and(|kind| kind.is_dir()).then(|| entry.path()));
        }
    }
    Ok(())
}

/// Returns what is applied in place of `metadata`, and the value of [`OWNER_XATTR`]. `None` if the owner exists.
pub(crate) fn substitute(metadata: &Metadata, rootless: &Rootless) -> Option<(Metadata, String)> {
    let Metadata { uid, gid, mode, .. } = *metadata;
    if rootless.maps_uid(uid) && rootless.maps_gid(gid) {
        return None;
    }
    let mut applied = metadata.clone();
    if !rootless.maps_uid(uid) {
        (applied.uid, applied.mode) = (0, applied.mode & !SET_UID);
    }
    if !rootless.maps_gid(gid) {
        (applied.gid, applied.mode) = (0, applied.mode & !SET_GID);
    }
    Some((applied, format!("{uid}:{gid}:{}", mode & (SET_UID | SET_GID))))
}

/// Reverts [`substitute`], given the value of [`OWNER_XATTR`]. The functions select the UIDs and GIDs to restore. An owner
/// that was changed since stays.
pub(crate) fn restore(
    metadata: &mut Metadata,
    original: &str,
    is_uid: impl Fn(u32) -> bool,
    is_gid: impl Fn(u32) -> bool,
) {
    let numbers: Option<Vec<u32>> = original.split(':').map(|number| number.parse().ok()).collect();
    let Some(&[uid, gid, bits]) = numbers.as_deref() else { return };
    if metadata.uid == 0 && is_uid(uid) {
        (metadata.uid, metadata.mode) = (uid, metadata.mode | (bits & SET_UID));
    }
    if metadata.gid == 0 && is_gid(gid) {
        (metadata.gid, metadata.mode) = (gid, metadata.mode | (bits & SET_GID));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn owners_that_do_not_exist_become_root_and_come_back() {
        let map = "0 1000 1\n1 100000 100\n";
        let rootless = Rootless::parse(map, map, "allow").unwrap();
        let ids = |metadata: &Metadata| (metadata.uid, metadata.gid, metadata.mode);
        assert!(substitute(&Metadata { uid: 100, gid: 42, ..Metadata::default() }, &rootless).is_none());

        let original = Metadata { uid: 101, gid: 42, mode: 0o6755, ..Metadata::default() };
        let (mut on_disk, recorded) = substitute(&original, &rootless).unwrap();
        assert_eq!(ids(&on_disk), (0, 42, 0o2755));
        let mut changed = Metadata { uid: 7, ..on_disk.clone() };
        restore(&mut on_disk, &recorded, |_| true, |_| true);
        restore(&mut changed, &recorded, |_| true, |_| true);
        assert_eq!([ids(&on_disk), ids(&changed)], [ids(&original), (7, 42, 0o2755)]);
    }
}
