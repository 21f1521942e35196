//! Writes to `/proc` that check what they opened.
//!
//! A mount over a file of `/proc` would swallow a security label, or send a value to another setting of the kernel.
//! Source: runc's advisories CVE-2019-19921 and CVE-2025-52881.

use std::fs::File;
use std::io::{self, Write as _};
use std::os::fd::AsFd;
use std::path::Path;

use rustix::fs::{Mode, OFlags, ResolveFlags};
use rustix::io::Errno;

/// Returns whether an open file is on a procfs.
pub fn contains(file: impl AsFd) -> bool {
    rustix::fs::fstatfs(file).is_ok_and(|stat| stat.f_type == rustix::fs::PROC_SUPER_MAGIC)
}

/// Opens a file below `/proc` for writing. Fails with `EXDEV` if the path leads to another file system.
pub fn open(path: &Path) -> io::Result<File> {
    let relative = path.strip_prefix("/proc").map_err(|_| Errno::XDEV)?;
    let proc = rustix::fs::open("/proc", OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty())?;

    let mut resolve = ResolveFlags::BENEATH | ResolveFlags::NO_MAGICLINKS;
    // A host that is itself a container has bind mounts in `/proc/sys`.
    resolve.set(ResolveFlags::NO_XDEV, !relative.starts_with("sys"));
    let file = rustix::fs::openat2(proc, relative, OFlags::WRONLY | OFlags::CLOEXEC, Mode::empty(), resolve)?;
    if contains(&file) { Ok(file.into()) } else { Err(Errno::XDEV.into()) }
}

/// Writes to a file that [`open`] accepts.
pub fn write(path: &Path, text: &str) -> io::Result<()> {
    open(path)?.write_all(text.as_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn opens_only_files_of_the_procfs() {
        assert!(open(Path::new("/proc/thread-self/comm")).is_ok());
        for path in ["/dev/null", "/proc/../dev/null", "/proc/self/root/dev/null"] {
            assert!(open(Path::new(path)).is_err(), "{path}");
        }
    }
}
