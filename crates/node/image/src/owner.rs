//! Owners of an image's files that a user namespace does not have.
//!
//! Such a file belongs to root on disk, without its set-ID bits. An extended attribute keeps the original. Overlayfs copies
//! it with a file that changes, so a layer that is built from that file has the image's owner again.

use coracle_host::rootless::Rootless;

use crate::archive::Metadata;

/// Holds `UID:GID:SET-ID BITS`, in decimal.
pub(crate) const OWNER_XATTR: &str = "user.coracle.owner";
const SET_UID: u32 = 0o4000;
const SET_GID: u32 = 0o2000;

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

/// Reverts [`substitute`], given the value of [`OWNER_XATTR`]. An owner that was changed since stays.
pub(crate) fn restore(metadata: &mut Metadata, original: &str, rootless: &Rootless) {
    let numbers: Option<Vec<u32>> = original.split(':').map(|number| number.parse().ok()).collect();
    let Some(&[uid, gid, bits]) = numbers.as_deref() else { return };
    if metadata.uid == 0 && !rootless.maps_uid(uid) {
        (metadata.uid, metadata.mode) = (uid, metadata.mode | (bits & SET_UID));
    }
    if metadata.gid == 0 && !rootless.maps_gid(gid) {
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
        restore(&mut on_disk, &recorded, &rootless);
        restore(&mut changed, &recorded, &rootless);
        assert_eq!([ids(&on_disk), ids(&changed)], [ids(&original), (7, 42, 0o2755)]);
    }
}
