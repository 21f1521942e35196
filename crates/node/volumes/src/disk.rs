//! Notices that a disk for volumes is not mounted, so that nothing is written to the directory below it.

use std::ffi::OsString;
use std::io::{self, ErrorKind};
use std::os::unix::ffi::{OsStrExt as _, OsStringExt as _};
use std::path::{Path, PathBuf};
use std::sync::Mutex;

use coracle_well_known::volume_dirs;

/// In the data directory: the mount point that the volumes were last seen on, relative to it if it is inside.
const RECORD_FILE: &str = "node/volumes-disk";
/// The same for the volumes of containers, in `engine`.
const ENGINE_RECORD_FILE: &str = "volumes-disk";
const FSTAB: &str = "/etc/fstab";

/// Admits one writer of the record.
static RECORDING: Mutex<()> = Mutex::new(());

/// Fails if `claims_dir`, which is directly in a data directory, has a disk of its own that is not mounted. Records the
/// disk if it is.
pub fn check_disk(claims_dir: &Path) -> io::Result<()> {
    check(claims_dir, RECORD_FILE, true)
}

/// Like [`check_disk`], but records nothing.
pub fn probe_disk(claims_dir: &Path) -> io::Result<()> {
    check(claims_dir, RECORD_FILE, false)
}

/// Like [`check_disk`], for the disk of the volume whose directory is `name`. A disk that a StorageClass names must exist.
pub fn check_disk_of(claims_dir: &Path, name: &str) -> io::Result<()> {
    let Some(disk) = volume_dirs::disk_of(name) else { return check_disk(claims_dir) };
    let dir = volume_dirs::parent(claims_dir, name);
    if !dir.is_dir() {
        return Err(io::Error::other(format!("the node has no disk {disk}: mount or link it at {}", dir.display())));
    }
    check(&dir, &format!(".{disk}.mount"), true)
}

/// Like [`check_disk`], for the volumes of containers.
pub(crate) fn check_containers_disk(containers_dir: &Path) -> io::Result<()> {
    check(containers_dir, ENGINE_RECORD_FILE, true)
}

/// `record` is relative to the parent of `volumes_dir`.
fn check(volumes_dir: &Path, record: &str, may_record: bool) -> io::Result<()> {
    let Some(root) = volumes_dir.parent().filter(|root| root.exists()) else { return Ok(()) };
    let root = root.canonicalize()?;
    let dir = match volumes_dir.canonicalize() {
        Err(error) if error.kind() == ErrorKind::NotFound => root.join(volumes_dir.file_name().unwrap_or_default()),
        resolved => resolved?,
    };
    let mounts = coracle_host::mount::mounts().map_err(io::Error::other)?;
    let mount = dir.ancestors().find(|path| mounts.iter().any(|mount| mount.target == *path));
    let own = mount.filter(|mount| !root.starts_with(mount));

    let not_mounted = |path: &Path, remedy: String| {
        Err(io::Error::other(format!("the volumes' disk is not mounted at {}: mount it, or {remedy}", path.display())))
    };
    // The record suffices where that file cannot be read.
    if own != Some(&dir) && std::fs::read_to_string(FSTAB).is_ok_and(|fstab| lists(&fstab, &dir)) {
        return not_mounted(&dir, format!("remove it from {FSTAB}"));
    }

    let _recording = coracle_tasks::locked(&RECORDING);
    let file = root.join(record);
    let recorded = match std::fs::read(&file) {
        Err(error) if error.kind() == ErrorKind::NotFound => None,
        read => Some(root.join(PathBuf::from(OsString::from_vec(read?)))),
    };
    match (recorded.as_deref(), own) {
        (Some(recorded), _) if is_missing(recorded, own) => not_mounted(recorded, format!("delete {}", file.display())),
        (recorded, Some(own)) if may_record && recorded != Some(own) && file.parent().is_some_and(Path::exists) => {
            let path = own.strip_prefix(&root).unwrap_or(own);
            coracle_host::fs::replace(&file, path.as_os_str().as_bytes(), true).map_err(io::Error::other)
        }
        _ => Ok(()),
    }
}

/// `own` is the mount that the volumes are on now, unless it is that of the data directory.
fn is_missing(recorded: &Path, own: Option<&Path>) -> bool {
    own.is_none_or(|own| own != recorded && recorded.starts_with(own))
}

/// Returns whether an fstab mounts something at `dir`.
fn lists(fstab: &str, dir: &Path) -> bool {
    let entries = fstab.lines().filter(|line| !line.trim_start().starts_with('#'));
    entries.filter_map(|line| line.split_whitespace().nth(1)).any(|path| Path::new(&path.replace("\\040", " ")) == dir)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn another_disk_is_accepted_but_not_the_one_below() {
        for (own, expected) in [(Some("/mnt/a"), false), (Some("/mnt/b"), false), (Some("/mnt"), true), (None, true)] {
            assert_eq!(is_missing(Path::new("/mnt/a"), own.map(Path::new)), expected, "{own:?}");
        }
    }

    #[test]
    fn only_an_entry_for_the_directory_counts() {
        let dir = Path::new("/my data/volumes");
        assert!(lists("UUID=1 / ext4\n/dev/b\t/my\\040data/volumes/ xfs nofail", dir));
        assert!(!lists("UUID=1 / ext4\n#/dev/b /my\\040data/volumes xfs", dir));
    }

    #[test]
    fn nothing_is_received_below_a_missing_disk() -> io::Result<()> {
        let root = tempfile::tempdir()?;
        std::fs::create_dir(root.path().join("node"))?;
        std::fs::write(root.path().join(RECORD_FILE), "volumes")?;

        let refused = crate::Volumes::in_data_dir(root.path()).receive(&crate::VolumeId::Claim("a".to_owned()));

        assert!(refused.is_err_and(|error| error.to_string().contains("is not mounted")));
        assert!(!root.path().join("volumes").exists());
        Ok(())
    }
}
