//! The null device behind a container's unused streams.
//!
//! Root in a container can change the mode and the owner of any file that it holds open. So it never gets a descriptor of
//! the host's `/dev/null` that is on a writable mount.

use std::fs::File;
use std::os::fd::{AsFd, AsRawFd as _, OwnedFd};
use std::path::Path;

use coracle_host::{Context as _, Result, process};
use rustix::fs::{CWD, FileType, Mode, OFlags, ResolveFlags};

const PATH: &str = "/dev/null";

/// Opens the host's device through a read-only mount, which protects the node's attributes and still allows writes.
pub(crate) fn open_protected() -> Result<File> {
    let mount = crate::runtime::read_only(Path::new(PATH))?;
    verify(&mount)?;
    let path = format!("/proc/self/fd/{}", mount.as_raw_fd());
    File::options().read(true).write(true).open(path).context(|| format!("open {PATH}"))
}

/// Fails unless an open file is the null device.
pub(crate) fn verify(file: impl AsFd) -> Result<()> {
    if is_null(file) { Ok(()) } else { Err(coracle_host::Error::new("/dev/null is not the null device", libc::ENODEV)) }
}

/// Points the standard streams that are the null device at the container's own node, with which programs compare them.
/// If the container has replaced that node, they stay as they are. Source: runc `reOpenDevNull`.
pub(crate) fn reopen_in_container() -> Result<()> {
    let Some(own) = open_own() else { return Ok(()) };
    let are_null = [is_null(std::io::stdin()), is_null(std::io::stdout()), is_null(std::io::stderr())];
    let mut unused = (0..).zip(are_null).filter(|(_, is_null)| *is_null);
    unused.try_for_each(|(number, _)| process::set_standard_stream(&own, number))
}

fn open_own() -> Option<OwnedFd> {
    // The container decides what is at this path, so opening it must not wait or lead elsewhere.
    let flags = OFlags::RDWR | OFlags::NONBLOCK | OFlags::NOCTTY | OFlags::CLOEXEC;
    let file = rustix::fs::openat2(CWD, PATH, flags, Mode::empty(), ResolveFlags::NO_SYMLINKS).ok()?;
    rustix::fs::fcntl_setfl(&file, OFlags::empty()).ok()?;
    is_null(&file).then_some(file)
}

fn is_null(file: impl AsFd) -> bool {
    rustix::fs::fstat(file).is_ok_and(|stat| {
        FileType::from_raw_mode(stat.st_mode) == FileType::CharacterDevice && stat.st_rdev == rustix::fs::makedev(1, 3)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_null_device_passes() {
        let passes = [PATH, "/dev/zero", "/proc/self/comm"].map(|path| verify(File::open(path).unwrap()).is_ok());
        assert_eq!(passes, [true, false, false]);
    }
}
