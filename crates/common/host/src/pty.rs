//! Pseudo-terminals.

use std::os::fd::{AsFd, AsRawFd, FromRawFd, OwnedFd};

use rustix::fs::{CWD, Mode, OFlags, ResolveFlags, openat2};
use rustix::io::Errno;

use crate::{Context, Result};

/// Both ends of a pseudo-terminal.
#[derive(Debug)]
pub struct Pty {
    /// The end that reads the program's output and writes its input.
    pub controller: OwnedFd,
    /// The end that the program uses.
    pub terminal: OwnedFd,
}

/// Opens a pseudo-terminal from the `/dev/pts` of this mount namespace. Fails if that is not a devpts.
pub fn open() -> Result<Pty> {
    let controller = open_multiplexer().context(|| "open /dev/pts/ptmx".to_owned())?;
    let unlock: libc::c_int = 0;
    // SAFETY: TIOCSPTLCK reads one int, which lives through the call.
    let result = unsafe { libc::ioctl(controller.as_raw_fd(), libc::TIOCSPTLCK, &raw const unlock) };
    check(result).context(|| "unlock a terminal".to_owned())?;
    // SAFETY: TIOCGPTPEER takes open flags and returns a new descriptor.
    let result = unsafe {
        libc::ioctl(controller.as_raw_fd(), libc::TIOCGPTPEER, libc::O_RDWR | libc::O_NOCTTY | libc::O_CLOEXEC)
    };
    let terminal = check(result).context(|| "open a terminal".to_owned())?;
    // SAFETY: the call above created the descriptor, so it has no other owner.
    let terminal = unsafe { OwnedFd::from_raw_fd(terminal) };
    Ok(Pty { controller, terminal })
}

/// A container decides what is at a path, but cannot create files in a devpts. Source: runc `safeAllocPty`.
fn open_multiplexer() -> rustix::io::Result<OwnedFd> {
    /// Source: linux/magic.h.
    const DEVPTS_SUPER_MAGIC: rustix::fs::FsWord = 0x1cd1;

    let dir = openat2(CWD, "/dev/pts", OFlags::PATH | OFlags::CLOEXEC, Mode::empty(), ResolveFlags::NO_SYMLINKS)?;
    if rustix::fs::fstatfs(&dir)?.f_type != DEVPTS_SUPER_MAGIC {
        return Err(Errno::NODEV);
    }

    let flags = OFlags::RDWR | OFlags::NOCTTY | OFlags::CLOEXEC;
    let file = match openat2(&dir, "ptmx", flags, Mode::empty(), ResolveFlags::NO_XDEV) {
        // In the host's own devpts, only root may open this node.
        Err(Errno::ACCESS) => openat2(CWD, "/dev/ptmx", flags, Mode::empty(), ResolveFlags::NO_SYMLINKS)?,
        other => other?,
    };
    if rustix::fs::fstat(&file)?.st_rdev == rustix::fs::makedev(5, 2) { Ok(file) } else { Err(Errno::NODEV) }
}

fn check(result: libc::c_int) -> std::io::Result<libc::c_int> {
    if result < 0 { Err(std::io::Error::last_os_error()) } else { Ok(result) }
}

/// Makes `terminal` the controlling terminal of the session this process leads.
pub fn make_controlling(terminal: impl AsFd) -> Result<()> {
    rustix::process::ioctl_tiocsctty(terminal).context(|| "set the controlling terminal".to_owned())
}

/// Sets the size in characters.
pub fn resize(controller: impl AsFd, width: u16, height: u16) -> Result<()> {
    let size = rustix::termios::Winsize { ws_row: height, ws_col: width, ws_xpixel: 0, ws_ypixel: 0 };
    rustix::termios::tcsetwinsize(controller, size).context(|| "resize a terminal".to_owned())
}
