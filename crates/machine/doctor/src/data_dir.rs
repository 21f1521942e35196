//! The file system of the data directory.

use std::io;
use std::os::fd::AsRawFd as _;
use std::path::{Path, PathBuf};

use coracle_host::info::FsStat;
use coracle_host::mount::{self, MountInfo, NewAttributes};
use coracle_well_known::thresholds;
use rustix::fs::{FileType, Mode, OFlags};

use crate::{Check, Finding, Request, is_read_only};

/// File systems that can be the upper layer of an overlay.
const OVERLAY_CAPABLE: [&str; 5] = ["ext4", "xfs", "btrfs", "f2fs", "tmpfs"];
/// File systems that cannot. Source: Linux `Documentation/filesystems/overlayfs.rst`, "Upper and Lower".
const OVERLAY_INCAPABLE: [&str; 11] =
    ["overlay", "nfs", "nfs4", "cifs", "smb3", "9p", "vfat", "msdos", "exfat", "ntfs", "ecryptfs"];
const FREE_BYTES_MIN: u64 = 1 << 30;

#[derive(Debug, Clone, Default)]
pub(crate) struct DataDir {
    path: PathBuf,
    /// The directory or one of its ancestors is a file.
    blocked_by_file: bool,
    fs_type: String,
    /// `rw,noexec`.
    mount_options: String,
    writable: bool,
    /// Directory entries carry no file type, which overlayfs needs to find whiteouts.
    lacks_d_type: bool,
    /// Why a trial overlay mount failed.
    overlay_error: Option<String>,
    usage: FsStat,
}

pub(crate) fn probe(request: &Request<'_>) -> DataDir {
    let existing = request.data_dir.ancestors().find_map(|path| path.canonicalize().ok()).unwrap_or_else(|| "/".into());
    let mounts = mount::mounts().unwrap_or_default();
    let mount = containing_mount(&mounts, &existing);
    let fs_type = mount.map(|mount| mount.fs_type.clone()).unwrap_or_default();
    let is_known = OVERLAY_CAPABLE.contains(&fs_type.as_str()) || OVERLAY_INCAPABLE.contains(&fs_type.as_str());
    let try_mount = request.node && (request.thorough || !is_known) && rustix::process::geteuid().is_root();
    DataDir {
        path: request.data_dir.to_owned(),
        blocked_by_file: !existing.is_dir(),
        mount_options: mount.map(|mount| mount.options.clone()).unwrap_or_default(),
        writable: !is_read_only(&existing) && rustix::fs::access(&existing, rustix::fs::Access::WRITE_OK).is_ok(),
        lacks_d_type: lacks_d_type(&existing).unwrap_or(false),
        overlay_error: try_mount.then(|| try_overlay(&existing)).flatten(),
        usage: coracle_host::info::statfs(&existing).unwrap_or_default(),
        fs_type,
    }
}

/// Mounts are listed in mount order, so the last match hides the others.
fn containing_mount<'a>(mounts: &'a [MountInfo], path: &Path) -> Option<&'a MountInfo> {
    let candidates = mounts.iter().filter(|mount| path.starts_with(&mount.target));
    candidates.max_by_key(|mount| mount.target.components().count())
}

fn lacks_d_type(dir: &Path) -> io::Result<bool> {
    let entries = rustix::fs::Dir::new(std::fs::File::open(dir)?)?;
    let mut entries = entries.flatten().filter(|entry| !matches!(entry.file_name().to_bytes(), b"." | b".."));
    Ok(entries.next().is_some_and(|entry| entry.file_type() == FileType::Unknown))
}

/// Mounts a detached overlay with its layers in `dir`, writes to it, and returns the error of that. Failing to set up the
/// trial, as on a full disk, is no verdict.
fn try_overlay(dir: &Path) -> Option<String> {
    let scratch = tempfile::Builder::new().prefix(".coracle-doctor-").tempdir_in(dir).ok()?;
    let handle = std::fs::File::open(scratch.path()).ok()?;
    // Short, and free of characters that mount options would need escaped.
    let [lower, upper, work] =
        ["lower", "upper", "work"].map(|name| format!("/proc/self/fd/{}/{name}", handle.as_raw_fd()));
    [&lower, &upper, &work].into_iter().try_for_each(std::fs::create_dir).ok()?;
    // Without `volatile`, unmounting would sync the whole file system.
    let mut options = vec![("lowerdir", lower.as_str()), ("upperdir", &upper), ("workdir", &work), ("volatile", "")];
    options.extend(coracle_host::rootless::is_active().then_some(("userxattr", "")));
    let errno = match mount::filesystem("overlay", &options, NewAttributes::default()) {
        Ok(root) => {
            rustix::fs::openat(&root, "file", OFlags::CREATE | OFlags::CLOEXEC, Mode::RUSR).err()?.raw_os_error()
        }
        Err(error) => error.errno(),
    };
    (errno != rustix::io::Errno::NOSPC.raw_os_error()).then(|| coracle_host::describe(errno))
}

pub(crate) fn check(dir: &DataDir, node: bool) -> Vec<Finding> {
    let path = dir.path.display();
    let fs_type = dir.fs_type.as_str();
    if dir.blocked_by_file {
        return vec![Check::DataDir.error(format!("{path} is not a directory: choose another with --data-dir"))];
    }
    if !dir.writable {
        return vec![Check::DataDir.error(format!("{path} is not writable: choose another with --data-dir"))];
    }
    let mut findings: Vec<Finding> = node.then(|| check_overlay(dir)).flatten().into_iter().collect();
    let has_option = |option: &str| node && dir.mount_options.split(',').any(|present| present == option);
    if has_option("noexec") {
        let message = format!("{path} is mounted noexec, so pods cannot run programs in volumes: remount it with exec");
        findings.push(Check::DataDir.warning(message));
    }
    if has_option("nodev") {
        let message = format!("{path} is mounted nodev: if pods need device files in volumes, remount it with dev");
        findings.push(Check::DataDir.note(message));
    }
    if matches!(fs_type, "tmpfs" | "ramfs") {
        let message = format!("{path} is on {fs_type}, so a reboot loses the cluster: choose a disk with --data-dir");
        findings.push(Check::DataDir.warning(message));
    }
    findings.push(check_space(dir));
    findings
}

fn check_overlay(dir: &DataDir) -> Option<Finding> {
    let path = dir.path.display();
    let fs_type = dir.fs_type.as_str();
    let problem = match &dir.overlay_error {
        _ if OVERLAY_INCAPABLE.contains(&fs_type) => "which cannot hold the overlay mounts of containers".to_owned(),
        _ if dir.lacks_d_type => "formatted without d_type (xfs: ftype=0), which overlay mounts need".to_owned(),
        // The file system is not the cause then.
        Some(error) if OVERLAY_CAPABLE.contains(&fs_type) => {
            let remedy = "load the kernel module `overlay`, and run outside any sandbox that forbids mounts";
            return Some(Check::DataDir.error(format!("a trial overlay mount in {path} failed ({error}): {remedy}")));
        }
        Some(error) => format!("where a trial overlay mount failed ({error})"),
        None => return None,
    };
    let name = if fs_type == "overlay" { "overlayfs" } else { fs_type };
    let remedy = "choose a directory on ext4, xfs or btrfs with --data-dir, or mount such a volume there";
    Some(Check::DataDir.error(format!("{path} is on {name}, {problem}: {remedy}")))
}

/// Never an error: a cluster must start on a full disk, so that objects can be deleted.
fn check_space(dir: &DataDir) -> Finding {
    let FsStat { capacity, available, inodes, inodes_free, .. } = dir.usage;
    let free =
        if available < 10 << 30 { format!("{} MiB", available >> 20) } else { format!("{} GiB", available >> 30) };
    let summary = format!("{} has {free} free on {}", dir.path.display(), dir.fs_type);
    let remedy = "free some space, or choose another directory with --data-dir";
    let threshold = thresholds::NODE_FS_AVAILABLE.of(capacity);
    if available < threshold {
        Check::DataDir.warning(format!("{summary}, below the eviction threshold of {} MiB: {remedy}", threshold >> 20))
    } else if inodes_free < thresholds::INODES_FREE.of(inodes) {
        Check::DataDir.warning(format!("{summary}, but only {inodes_free} inodes: {remedy}"))
    } else if available < FREE_BYTES_MIN {
        Check::DataDir.warning(format!("{summary}, too little for most images: {remedy}"))
    } else {
        Check::DataDir.ok(summary)
    }
}

#[cfg(test)]
mod tests {
    use expect_test::expect;

    use super::*;
    use crate::{Severity, lines};

    fn on(fs_type: &str) -> DataDir {
        DataDir {
            path: "/data".into(),
            fs_type: fs_type.to_owned(),
            writable: true,
            usage: FsStat { capacity: 100 << 30, available: 50 << 30, ..FsStat::default() },
            ..DataDir::default()
        }
    }

    #[test]
    fn rejects_file_systems_that_cannot_hold_overlays() {
        let dirs = [
            on("overlay"),
            on("nfs4"),
            on("vfat"),
            DataDir { lacks_d_type: true, ..on("xfs") },
            DataDir { overlay_error: Some("invalid argument".to_owned()), ..on("zfs") },
            on("zfs"),
        ];
        expect![[r#"
            error   data-dir   /data is on overlayfs, which cannot hold the overlay mounts of containers: choose a directory on ext4, xfs or btrfs with --data-dir, or mount such a volume there
            error   data-dir   /data is on nfs4, which cannot hold the overlay mounts of containers: choose a directory on ext4, xfs or btrfs with --data-dir, or mount such a volume there
            error   data-dir   /data is on vfat, which cannot hold the overlay mounts of containers: choose a directory on ext4, xfs or btrfs with --data-dir, or mount such a volume there
            error   data-dir   /data is on xfs, formatted without d_type (xfs: ftype=0), which overlay mounts need: choose a directory on ext4, xfs or btrfs with --data-dir, or mount such a volume there
            error   data-dir   /data is on zfs, where a trial overlay mount failed (invalid argument): choose a directory on ext4, xfs or btrfs with --data-dir, or mount such a volume there
        "#]].assert_eq(&lines(dirs.iter().filter_map(check_overlay)));
        assert!(check(&on("overlay"), false).iter().all(|finding| finding.severity == Severity::Ok));
    }

    #[test]
    fn reports_mount_options_and_free_space() {
        let usage = |capacity, available, inodes| DataDir {
            usage: FsStat { capacity, available, inodes, inodes_free: 10, used: 0 },
            ..on("ext4")
        };
        let dirs = [
            DataDir { mount_options: "rw,nodev,noexec".to_owned(), ..on("tmpfs") },
            DataDir { writable: false, ..on("ext4") },
            DataDir { blocked_by_file: true, ..on("ext4") },
            usage(100 << 30, 5 << 30, 0),
            usage(100 << 30, 1 << 30, 0),
            usage(1 << 30, 1 << 29, 0),
            usage(100 << 30, 50 << 30, 1000),
        ];
        expect![[r#"
            warning data-dir   /data is mounted noexec, so pods cannot run programs in volumes: remount it with exec
            note    data-dir   /data is mounted nodev: if pods need device files in volumes, remount it with dev
            warning data-dir   /data is on tmpfs, so a reboot loses the cluster: choose a disk with --data-dir
            ok      data-dir   /data has 50 GiB free on tmpfs
            error   data-dir   /data is not writable: choose another with --data-dir
            error   data-dir   /data is not a directory: choose another with --data-dir
            ok      data-dir   /data has 5120 MiB free on ext4
            warning data-dir   /data has 1024 MiB free on ext4, below the eviction threshold of 2048 MiB: free some space, or choose another directory with --data-dir
            warning data-dir   /data has 512 MiB free on ext4, too little for most images: free some space, or choose another directory with --data-dir
            warning data-dir   /data has 50 GiB free on ext4, but only 10 inodes: free some space, or choose another directory with --data-dir
        "#]].assert_eq(&lines(dirs.iter().flat_map(|dir| check(dir, true))));
    }

    #[test]
    fn trial_mount_leaves_nothing_behind() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let needed = coracle_host::caps::Caps::from_name("SYS_ADMIN").expect("a capability");
        let may_mount = coracle_host::caps::effective().expect("capabilities").contains(needed);
        let refusal = (!may_mount).then_some("operation not permitted");
        assert_eq!(try_overlay(dir.path()).as_deref(), refusal);
        assert_eq!(std::fs::read_dir(dir.path()).expect("list").count(), 0);
    }

    #[test]
    fn does_not_blame_a_suitable_file_system() {
        let denied = DataDir { overlay_error: Some("operation not permitted".to_owned()), ..on("ext4") };
        let text = lines(check_overlay(&denied));
        assert!(text.contains("forbids mounts") && !text.contains("ext4"), "{text}");
    }
}
