//! Creates and inspects files by name in an open directory, never following a symlink at that name.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::fs::File;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use coracle_host::{Context, Result, fs as host_fs, rootless};
use rustix::fs::{AtFlags, FileType, Gid, Mode, OFlags, Stat, Timespec, Timestamps, Uid, XattrFlags};
use rustix::io::Errno;

use crate::archive::Metadata;
use crate::owner::{self, OWNER_XATTR};

/// Source: linux/limits.h `XATTR_SIZE_MAX` and `XATTR_LIST_MAX`.
const XATTR_BYTES_MAX: usize = 64 << 10;
/// How many names of skipped attributes are kept for the log.
const SKIPPED_XATTRS_MAX: usize = 16;
/// The namespace that controls overlayfs for real root. Source: containerd `setxattr`.
const TRUSTED_PREFIX: &[u8] = b"trusted.";

/// A name in a directory of a layer.
#[derive(Clone, Copy)]
pub(crate) struct Node<'a> {
    pub parent: &'a OwnedFd,
    pub name: &'a OsStr,
}

pub(crate) fn file_type(stat: &Stat) -> FileType {
    FileType::from_raw_mode(stat.st_mode)
}

/// Overlayfs represents a deleted file by a character device 0:0.
pub(crate) fn is_whiteout(stat: &Stat) -> bool {
    file_type(stat) == FileType::CharacterDevice && stat.st_rdev == 0
}

fn overlay_xattr(name: &str) -> String {
    format!("{}{name}", rootless::overlay_xattr_prefix())
}

/// Returns whether an attribute describes the layer on disk. Images must not set it.
fn is_reserved(name: &[u8]) -> bool {
    name.starts_with(TRUSTED_PREFIX)
        || name.starts_with(rootless::overlay_xattr_prefix().as_bytes())
        || (rootless::is_active() && name == OWNER_XATTR.as_bytes())
}

impl Node<'_> {
    /// Returns a path for the system calls that take no directory descriptor.
    pub fn proc_path(&self) -> PathBuf {
        Path::new("/proc/self/fd").join(self.parent.as_raw_fd().to_string()).join(self.name)
    }

    /// Returns `None` if the name does not exist.
    pub fn stat(&self) -> Result<Option<Stat>> {
        match rustix::fs::statat(self.parent, self.name, AtFlags::SYMLINK_NOFOLLOW) {
            Err(Errno::NOENT) => Ok(None),
            result => result.map(Some).context(|| "stat".into()),
        }
    }

    pub fn open_dir(&self) -> Result<OwnedFd> {
        let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        rustix::fs::openat(self.parent, self.name, flags, Mode::empty()).context(|| "open the parent".into())
    }

    pub fn read_link(&self) -> Result<PathBuf> {
        let target = rustix::fs::readlinkat(self.parent, self.name, Vec::new()).context(|| "readlink".into())?;
        Ok(OsStr::from_bytes(target.as_bytes()).into())
    }

    /// Removes the file or the directory tree, if there is one.
    pub fn remove(&self) -> Result<()> {
        match rustix::fs::unlinkat(self.parent, self.name, AtFlags::empty()) {
            Err(Errno::NOENT) => Ok(()),
            Err(Errno::ISDIR) => host_fs::remove_all(&self.proc_path()),
            result => result.context(|| "unlink".into()),
        }
    }

    /// Creates a directory with mode 0755, whatever the umask.
    pub fn create_dir(&self) -> Result<()> {
        rustix::fs::mkdirat(self.parent, self.name, Mode::RWXU).context(|| "mkdir".into())?;
        self.chmod(0o755)
    }

    pub fn create_file(&self) -> Result<File> {
        self.create_with_mode(0o600).context(|| "create".into())
    }

    /// Creates a file in place of what has the name, with a mode that [`Self::apply`] seldom has to change.
    pub fn replace_with_file(&self, metadata: &Metadata) -> Result<File> {
        // Setting attributes needs the permission to write.
        match self.create_with_mode((metadata.mode & 0o755) | 0o600) {
            Err(Errno::EXIST) => self.remove().and_then(|()| self.create_file()),
            result => result.context(|| "create".into()),
        }
    }

    fn create_with_mode(&self, mode: u32) -> rustix::io::Result<File> {
        let flags = OFlags::CREATE | OFlags::EXCL | OFlags::WRONLY | OFlags::CLOEXEC;
        rustix::fs::openat(self.parent, self.name, flags, Mode::from_raw_mode(mode)).map(File::from)
    }

    pub fn create_symlink(&self, target: &OsStr) -> Result<()> {
        rustix::fs::symlinkat(target, self.parent, self.name).context(|| "symlink".into())
    }

    /// In a user namespace, which can create no device but a whiteout, an empty file takes the place of one.
    pub fn create_special(&self, file_type: FileType, device: u64) -> Result<()> {
        let is_device = file_type == FileType::BlockDevice || (file_type == FileType::CharacterDevice && device != 0);
        if is_device && rootless::is_active() {
            return self.create_file().map(drop);
        }
        rustix::fs::mknodat(self.parent, self.name, file_type, Mode::empty(), device).context(|| "mknod".into())
    }

    pub fn create_hard_link(&self, target: Node<'_>) -> Result<()> {
        rustix::fs::linkat(target.parent, target.name, self.parent, self.name, AtFlags::empty())
            .context(|| "link".into())
    }

    /// Makes a directory hide the directories of the same path in lower layers.
    pub fn set_opaque(&self) -> Result<()> {
        let name = overlay_xattr("opaque");
        rustix::fs::lsetxattr(self.proc_path(), &name, b"y", XattrFlags::empty())
            .context(|| format!("set attribute {name}"))
    }

    /// Whether overlayfs keeps part of this file under another name or in a lower layer.
    pub fn is_redirected(&self) -> bool {
        let has = |name: &str| rustix::fs::lgetxattr(self.proc_path(), overlay_xattr(name), &mut [0_u8; 0][..]).is_ok();
        has("redirect") || has("metacopy")
    }

    pub fn is_opaque(&self) -> bool {
        rustix::fs::lgetxattr(self.proc_path(), overlay_xattr("opaque"), &mut [0_u8; 1][..]).is_ok()
    }

    pub fn set_mtime(&self, mtime: Timespec) -> Result<()> {
        let times = Timestamps { last_access: mtime, last_modification: mtime };
        rustix::fs::utimensat(self.parent, self.name, &times, AtFlags::SYMLINK_NOFOLLOW).context(|| "set times".into())
    }

    /// Follows a symlink, so the caller must know that this is none.
    fn chmod(&self, mode: u32) -> Result<()> {
        rustix::fs::chmodat(self.parent, self.name, Mode::from_raw_mode(mode), AtFlags::empty())
            .context(|| "chmod".into())
    }

    /// Applies owner, extended attributes, mode and time. Adds the attributes that cannot be set to `skipped`.
    pub fn apply(&self, metadata: &Metadata, skipped: &mut BTreeSet<String>) -> Result<()> {
        let stat = self.stat()?.ok_or(Errno::NOENT).context(|| "stat".into())?;
        let substitute = rootless::current().and_then(|rootless| owner::substitute(metadata, rootless));
        if let Some((_, original)) = &substitute {
            // Not every file can have attributes.
            rustix::fs::lsetxattr(self.proc_path(), OWNER_XATTR, original.as_bytes(), XattrFlags::empty()).ok();
        }
        let metadata = substitute.as_ref().map_or(metadata, |(metadata, _)| metadata);
        // First, and only if needed, because it clears the setuid bit and file capabilities.
        if (stat.st_uid, stat.st_gid) != (metadata.uid, metadata.gid) {
            let uid = (metadata.uid != u32::MAX).then(|| Uid::from_raw(metadata.uid));
            let gid = (metadata.gid != u32::MAX).then(|| Gid::from_raw(metadata.gid));
            rustix::fs::chownat(self.parent, self.name, uid, gid, AtFlags::SYMLINK_NOFOLLOW)
                .context(|| "chown".into())?;
        }
        for (name, value) in &metadata.xattrs {
            if !self.set_xattr(name, value, file_type(&stat))? && skipped.len() < SKIPPED_XATTRS_MAX {
                skipped.insert(String::from_utf8_lossy(name).into_owned());
            }
        }
        // A change of the owner may have cleared the special bits, and an ACL may have changed the others.
        let has_mode = stat.st_mode & 0o7777 == metadata.mode && metadata.mode <= 0o777 && metadata.xattrs.is_empty();
        if !has_mode && file_type(&stat) != FileType::Symlink {
            self.chmod(metadata.mode)?;
        }
        self.set_mtime(metadata.mtime)
    }

    /// Returns `false` if images, this file system or this type of file cannot have the attribute.
    fn set_xattr(&self, name: &[u8], value: &[u8], file_type: FileType) -> Result<bool> {
        let takes_user_xattrs = matches!(file_type, FileType::RegularFile | FileType::Directory);
        if is_reserved(name) || (name.starts_with(b"user.") && !takes_user_xattrs) {
            return Ok(false);
        }
        match rustix::fs::lsetxattr(self.proc_path(), name, value, XattrFlags::empty()) {
            Err(Errno::NOTSUP) => Ok(false),
            // Security labels, and ACLs or capabilities with IDs that are not mapped.
            Err(Errno::PERM | Errno::INVAL) if rootless::is_active() => Ok(false),
            result => result.map(|()| true).context(|| format!("set attribute {}", String::from_utf8_lossy(name))),
        }
    }

    /// Reads the attributes of an existing file, without those of overlayfs.
    pub fn metadata(&self, stat: &Stat) -> Result<Metadata> {
        let path = self.proc_path();
        let mut buffer = vec![0_u8; XATTR_BYTES_MAX];
        let names = match rustix::fs::llistxattr(&path, &mut buffer[..]) {
            Err(Errno::NOTSUP) => Vec::new(),
            result => buffer[..result.context(|| "list attributes".into())?].to_vec(),
        };
        let mut xattrs = Vec::new();
        for name in names.split(|byte| *byte == 0).filter(|name| !name.is_empty() && !is_reserved(name)) {
            let length = rustix::fs::lgetxattr(&path, name, &mut buffer[..]).context(|| "read an attribute".into())?;
            xattrs.push((name.to_vec(), buffer[..length].to_vec()));
        }
        let mtime = Timespec { tv_sec: stat.st_mtime, tv_nsec: stat.st_mtime_nsec.try_into().unwrap_or(0) };
        let mut metadata = Metadata { uid: stat.st_uid, gid: stat.st_gid, mode: stat.st_mode & 0o7777, mtime, xattrs };
        if let Some(rootless) = rootless::current()
            && let Some(original) = self.original_owner()
        {
            owner::restore(&mut metadata, &original, |uid| !rootless.maps_uid(uid), |gid| !rootless.maps_gid(gid));
        }
        Ok(metadata)
    }

    /// Returns the value of [`OWNER_XATTR`].
    pub fn original_owner(&self) -> Option<String> {
        let mut value = [0_u8; 32];
        let length = rustix::fs::lgetxattr(self.proc_path(), OWNER_XATTR, &mut value[..]).ok()?;
        Some(String::from_utf8_lossy(&value[..length]).into_owned())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// procfs supports no extended attributes. Any user may write this file.
    #[test]
    fn skips_attributes_that_the_file_system_lacks_but_not_the_opaque_one() {
        let parent = host_fs::open_dir(Path::new("/proc/self")).unwrap();
        let node = Node { parent: &parent, name: OsStr::new("comm") };
        assert_eq!(node.set_xattr(b"user.note", b"x", FileType::RegularFile), Ok(false));
        assert!(node.set_opaque().is_err());
    }
}
