//! Mounts the file system of a block device, formatting a blank device first.
//! Source: `SafeFormatAndMount` of `k8s.io/mount-utils`.
//!
//! Every pod gets a mount of its own, in its directory. The kernel shares one superblock between them and releases the
//! device with the last, so there is no global mount to count references to or to recover after a restart.

use std::fs::{File, OpenOptions};
use std::io::{ErrorKind, Read};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::process::{Command, Output, Stdio};

use coracle_host::mount::{self, Flags};
use rustix::io::Errno;
use rustix::mount::mount_remount;

use super::mount_options::MountOptions;
use crate::error::IoContext;
use crate::{Error, Result};

const DEFAULT_FS_TYPE: &str = "ext4";
/// The exit code of `blkid` for a device without any signature.
const BLKID_NOTHING_FOUND: i32 = 2;
/// The bit in the exit code of `fsck` for errors that it left uncorrected.
const FSCK_UNCORRECTED: i32 = 4;

/// Mounts `device` at the directory `target`. Without `fs_type`, the device's own type is used, or ext4 if it is blank.
pub fn format_and_mount(device: &Path, target: &Path, fs_type: Option<&str>, options: &MountOptions) -> Result<()> {
    let name = device.display();
    let mut lock = File::open(device).context(|| format!("open {name}"))?;
    // Keeps two pods from formatting or checking the device at once.
    lock.lock().context(|| format!("lock {name}"))?;
    // `blkid` reports a device that it cannot read as blank.
    lock.read_exact(&mut [0; 512]).context(|| format!("read {name}"))?;
    let in_use = is_in_use(device)?;
    let existing = probe(device)?;
    let fs_type = fs_type.or(existing.as_deref()).unwrap_or(DEFAULT_FS_TYPE);
    match existing {
        None if options.is_read_only() => {
            let message = format!("cannot mount unformatted disk {name} as we are manipulating it in read-only mode");
            return Err(Error::message(message));
        }
        None if in_use => return Err(Error::message(format!("disk {name} has no file system and is in use"))),
        None => format(device, fs_type)?,
        Some(_) if in_use || options.is_read_only() => {}
        Some(_) => check(device)?,
    }
    mount_shared(device, target, fs_type, options).map_err(|error| {
        let found = existing.as_deref().filter(|existing| *existing != fs_type);
        let hint = found.map(|found| format!("; the device is formatted as {found}")).unwrap_or_default();
        Error::message(format!("local: failed to mount device {name} (fstype: {fs_type}), error {error}{hint}"))
    })
}

/// Returns whether the device is mounted in any namespace or claimed by a driver. Source: `O_EXCL` in open(2).
fn is_in_use(device: &Path) -> Result<bool> {
    let exclusive = rustix::fs::OFlags::EXCL.bits().cast_signed();
    match OpenOptions::new().read(true).custom_flags(exclusive).open(device) {
        Err(error) if error.kind() == ErrorKind::ResourceBusy => Ok(true),
        result => result.map(|_| false).context(|| format!("open {}", device.display())),
    }
}

/// Returns the type of the device's content, or `None` if it is blank.
fn probe(device: &Path) -> Result<Option<String>> {
    let failed =
        |reason: String| Error::message(format!("failed to get disk format of disk {}: {reason}", device.display()));
    let output = run("blkid", &["-p", "-s", "TYPE", "-s", "PTTYPE", "-o", "export"], device)
        .map_err(|error| failed(format!("run blkid: {error}")))?;
    if output.status.code() == Some(BLKID_NOTHING_FOUND) && output.stderr.is_empty() {
        return Ok(None);
    }
    let stdout = String::from_utf8_lossy(&output.stdout);
    let value = |key: &str| stdout.lines().find_map(|line| line.strip_prefix(key));
    match (value("TYPE="), value("PTTYPE=")) {
        (Some(fs_type), _) if output.status.success() => Ok(Some(fs_type.to_owned())),
        (None, Some(table)) => Err(failed(format!("it has a {table} partition table; use one of its partitions"))),
        _ => Err(failed(format!("blkid: {}", describe(&output)))),
    }
}

fn format(device: &Path, fs_type: &str) -> Result<()> {
    let failed =
        |reason: String| Error::message(format!("format of disk {device:?} failed: type:({fs_type:?}) {reason}"));
    // The type becomes part of a program's name.
    if !fs_type.bytes().all(|byte| byte.is_ascii_alphanumeric()) {
        return Err(failed("is not a valid file system type".to_owned()));
    }
    let arguments: &[&str] = match fs_type {
        "ext3" | "ext4" => &["-F", "-m0"],
        "xfs" => &["-f"],
        _ => &[],
    };
    tracing::info!(device = %device.display(), fs_type, "formatting a blank device");
    let program = format!("mkfs.{fs_type}");
    let output = run(&program, arguments, device).map_err(|error| failed(format!("run {program}: {error}")))?;
    if output.status.success() { Ok(()) } else { Err(failed(describe(&output))) }
}

/// Repairs what `fsck` can repair unattended. As upstream, only uncorrected errors prevent the mount.
fn check(device: &Path) -> Result<()> {
    match run("fsck", &["-a"], device) {
        Ok(output) if output.status.code().is_some_and(|code| code & FSCK_UNCORRECTED != 0) => {
            let device = device.display();
            let output = describe(&output);
            let message = format!("'fsck' found errors on device {device} but could not correct them: {output}");
            return Err(Error::message(message));
        }
        Ok(output) if output.status.success() => {}
        Ok(output) => tracing::info!(device = %device.display(), output = describe(&output), "ran fsck"),
        Err(error) => tracing::warn!(%error, device = %device.display(), "failed to run fsck, mounting without it"),
    }
    Ok(())
}

/// Mounts the device even if other pods have it mounted with the opposite read-only setting.
fn mount_shared(device: &Path, target: &Path, fs_type: &str, options: &MountOptions) -> Result<()> {
    let mount_with = |flags: Flags| mount::mount(&device.to_string_lossy(), target, fs_type, flags, &options.data);
    match mount_with(options.flags) {
        // The kernel refuses a mount that would change the read-only state of an existing superblock.
        Err(error) if error.errno() == Errno::BUSY.raw_os_error() => mount_with(options.flags ^ Flags::RDONLY)?,
        result => return Ok(result?),
    }
    if options.is_read_only() {
        return remount(target, options.flags | Flags::BIND, "");
    }
    // This makes the superblock writable. The other mounts keep their own read-only flag.
    remount(target, options.flags, &options.data)
}

/// Bind-mounts a directory with the flags of `options`. The rest cannot apply to a file system that is mounted already.
pub(super) fn bind(dir: &Path, target: &Path, options: &MountOptions, propagates: bool) -> Result<()> {
    mount::bind(dir, target, mount::BindOptions { recursive: true, ..mount::BindOptions::default() })?;
    if !propagates {
        // A disk below `dir` then stays in the volume when the host unmounts it.
        mount::set_propagation(target, mount::Propagation::Private, true)?;
    }
    if options.changes_directory() { remount(target, options.flags | Flags::BIND, "") } else { Ok(()) }
}

/// Changes a new mount, and removes it on failure so that a retry does not take it for complete.
fn remount(target: &Path, flags: Flags, data: &str) -> Result<()> {
    let result = mount_remount(target, flags, data).map_err(std::io::Error::from);
    if result.is_err() {
        mount::umount_detach(target)?;
    }
    result.context(|| format!("remount {}", target.display()))
}

fn run(program: &str, arguments: &[&str], device: &Path) -> std::io::Result<Output> {
    // These programs are in sbin, which a root shell does not always have on its PATH.
    let mut path = std::env::var_os("PATH").filter(|path| !path.is_empty()).unwrap_or_else(|| "/usr/bin:/bin".into());
    path.push(":/usr/sbin:/sbin");
    Command::new(program).env("PATH", path).args(arguments).arg(device).stdin(Stdio::null()).output()
}

fn describe(output: &Output) -> String {
    let text = [output.stdout.as_slice(), output.stderr.as_slice()].concat();
    format!("{}: {}", output.status, String::from_utf8_lossy(&text).trim())
}
