//! Measures files that are deleted but still open or mapped. They fill a disk, and no directory shows them. Blocks.

use std::collections::BTreeSet;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use rustix::fs::{AtFlags, CWD, Statx, StatxFlags};

/// Returns the bytes and inodes of the deleted files that `pids` hold in the file system of `disk`. With `roots`, those
/// in the processes' root file systems count too: an overlay has a device number of its own.
pub(super) fn deleted_usage(pids: &[i32], disk: &Path, roots: bool) -> (u64, u64) {
    let device = |stat: &Statx| (stat.stx_dev_major, stat.stx_dev_minor);
    let disk = cached_stat(disk).as_ref().map(device);
    let mut bytes = 0;
    let mut seen = BTreeSet::new();
    for pid in pids {
        let process = Path::new("/proc").join(pid.to_string());
        let root = cached_stat(&process.join("root")).as_ref().map(device).filter(|_| roots);
        let dirs = ["fd", "map_files"].into_iter().filter_map(|dir| std::fs::read_dir(process.join(dir)).ok());
        for link in dirs.flatten().flatten().map(|entry| entry.path()) {
            let is_deleted = link.read_link().is_ok_and(|path| path.as_os_str().as_bytes().ends_with(b" (deleted)"));
            if is_deleted
                && let Some(stat) = cached_stat(&link)
                && stat.stx_nlink == 0
                && [disk, root].contains(&Some(device(&stat)))
                && seen.insert(stat.stx_ino)
            {
                bytes += stat.stx_blocks * 512;
            }
        }
    }
    (bytes, seen.len() as u64)
}

/// Does not ask the server of a network file system, which may be gone.
fn cached_stat(path: &Path) -> Option<Statx> {
    rustix::fs::statx(CWD, path, AtFlags::STATX_DONT_SYNC, StatxFlags::BASIC_STATS).ok()
}

#[cfg(test)]
mod tests {
    use std::process::{Command, Stdio};

    use super::*;

    #[test]
    fn counts_a_deleted_file_once_and_only_on_its_disk() {
        let dir = tempfile::tempdir().expect("directory");
        let path = dir.path().join("file");
        std::fs::write(&path, (0..1 << 20).map(|index: u32| index.to_le_bytes()[1]).collect::<Vec<_>>())
            .expect("write");
        let open = || std::fs::File::options().append(true).open(&path).expect("open");
        let mut child = Command::new("cat").stdin(Stdio::piped()).stdout(open()).stderr(open()).spawn().expect("cat");
        let pids = [child.id().cast_signed()];
        assert_eq!(deleted_usage(&pids, dir.path(), false), (0, 0));
        std::fs::remove_file(&path).expect("remove");
        let (bytes, inodes) = deleted_usage(&pids, dir.path(), false);
        assert!(bytes > 0 && inodes == 1, "{bytes} bytes, {inodes} inodes");
        assert_eq!(deleted_usage(&pids, Path::new("/proc"), false), (0, 0));
        child.wait().expect("cat ends with its input");
    }
}
