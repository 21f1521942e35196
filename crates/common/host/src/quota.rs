//! Project quotas, which limit the size of a directory tree on XFS and ext4. Source: quotactl(2),
//! ioctl_xfs_fsgetxattr(2).

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};

use crate::{Context, Result};

/// The same on every architecture.
const SYS_QUOTACTL_FD: libc::c_long = 443;
const PRJQUOTA: u32 = 2;
const Q_XGETQSTAT: u32 = 0x5805;
const Q_GETQUOTA: u32 = 0x80_0007;
const Q_SETQUOTA: u32 = 0x80_0008;
const FS_QUOTA_PDQ_ENFD: u16 = 1 << 5;
const QIF_BLIMITS: u32 = 1;
/// The unit of block limits.
const BLOCK_BYTES: u64 = 1024;
const FS_IOC_FSGETXATTR: u32 = 0x801c_581f;
const FS_IOC_FSSETXATTR: u32 = 0x401c_5820;
const FS_XFLAG_PROJINHERIT: u32 = 0x200;

/// `struct if_dqblk`, padded to hold a `struct fs_quota_stat` as well.
#[repr(C)]
#[derive(Default)]
struct Limits {
    blocks_hard: u64,
    blocks_soft: u64,
    bytes_used: u64,
    inode_limits: [u64; 2],
    inodes_used: u64,
    times: [u64; 2],
    valid: u32,
    padding: [u32; 15],
}

/// `struct fsxattr`.
#[repr(C)]
#[derive(Default)]
struct Attributes {
    flags: u32,
    extents: [u32; 2],
    project: u32,
    rest: [u32; 3],
}

/// A directory on a file system that enforces project quotas.
pub struct Directory {
    file: File,
    path: PathBuf,
}

impl Directory {
    /// Returns `None` if the file system does not enforce project quotas.
    pub fn open(path: &Path) -> Result<Option<Self>> {
        let file = File::open(path).context(|| format!("open {}", path.display()))?;
        let directory = Self { file, path: path.to_owned() };
        let mut state = Limits::default();
        let is_known = directory.quotactl(Q_XGETQSTAT, 0, &mut state).is_ok();
        // `qs_flags` is at offset 2.
        let [_, _, first, second, ..] = state.blocks_hard.to_ne_bytes();
        Ok((is_known && u16::from_ne_bytes([first, second]) & FS_QUOTA_PDQ_ENFD != 0).then_some(directory))
    }

    /// Returns the directory's project, 0 for none.
    pub fn project(&self) -> Result<u32> {
        let mut attributes = Attributes::default();
        self.ioctl(FS_IOC_FSGETXATTR, &mut attributes).map(|()| attributes.project)
    }

    /// Puts the directory, and whatever is created in it later, into a project.
    pub fn set_project(&self, project: u32) -> Result<()> {
        let mut attributes = Attributes::default();
        self.ioctl(FS_IOC_FSGETXATTR, &mut attributes)?;
        attributes.flags |= FS_XFLAG_PROJINHERIT;
        attributes.project = project;
        self.ioctl(FS_IOC_FSSETXATTR, &mut attributes)
    }

    /// Returns whether a project of this file system has neither files nor a limit.
    pub fn is_unused(&self, project: u32) -> Result<bool> {
        let mut limits = Limits::default();
        match self.quotactl(Q_GETQUOTA, project, &mut limits) {
            Err(error) if error.is_not_found() => Ok(true),
            result => result.map(|()| limits.blocks_hard == 0 && limits.inodes_used == 0),
        }
    }

    /// Limits a project of this file system. 0 removes the limit.
    pub fn set_limit(&self, project: u32, bytes: u64) -> Result<()> {
        let mut limits = Limits { blocks_hard: bytes.div_ceil(BLOCK_BYTES), valid: QIF_BLIMITS, ..Limits::default() };
        self.quotactl(Q_SETQUOTA, project, &mut limits)
    }

    fn quotactl(&self, command: u32, project: u32, data: &mut Limits) -> Result<()> {
        let fd = self.file.as_raw_fd();
        let command = command << 8 | PRJQUOTA;
        // SAFETY: the descriptor is open, and `data` is live, valid for any bit pattern and, at 128 bytes, larger than
        // the structure of each command used here.
        let result = unsafe { libc::syscall(SYS_QUOTACTL_FD, fd, command, project, std::ptr::from_mut(data)) };
        self.check(result == 0, "access the quota of")
    }

    fn ioctl(&self, request: u32, attributes: &mut Attributes) -> Result<()> {
        // SAFETY: the descriptor is open, and both requests take a pointer to a `struct fsxattr`, which is live.
        let result = unsafe { libc::ioctl(self.file.as_raw_fd(), request as _, std::ptr::from_mut(attributes)) };
        self.check(result == 0, "access the project of")
    }

    fn check(&self, succeeded: bool, operation: &str) -> Result<()> {
        let result = if succeeded { Ok(()) } else { Err(io::Error::last_os_error()) };
        result.context(|| format!("{operation} {}", self.path.display()))
    }
}
