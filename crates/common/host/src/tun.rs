//! TUN devices, through which a process exchanges IP packets with the kernel.

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::OpenOptionsExt;

use crate::{Context, Error, Result};

/// The device node that creates TUN devices.
pub const CLONE_DEVICE: &str = "/dev/net/tun";

/// `struct ifreq` with its flags member.
#[repr(C, align(8))]
struct Request {
    name: [u8; libc::IFNAMSIZ],
    flags: libc::c_short,
    padding: [u8; 22],
}

/// Attaches to the device in this thread's network namespace, creating it if needed. The device outlives the file,
/// which is non-blocking and carries one packet per read or write, after a `virtio_net_hdr`.
pub fn open(name: &str) -> Result<File> {
    let operation = || format!("open TUN device {name}");
    let flags = (libc::IFF_TUN | libc::IFF_NO_PI | libc::IFF_VNET_HDR) as libc::c_short;
    let mut request = Request { name: [0; libc::IFNAMSIZ], flags, padding: [0; 22] };
    if name.len() >= libc::IFNAMSIZ {
        return Err(Error::new(operation(), libc::ENAMETOOLONG));
    }
    request.name[..name.len()].copy_from_slice(name.as_bytes());
    let file = File::options().read(true).write(true).custom_flags(libc::O_NONBLOCK).open(CLONE_DEVICE);
    let file = file.context(|| format!("open {CLONE_DEVICE}"))?;
    // SAFETY: TUNSETIFF reads and writes one `ifreq`; `request` is as large and lives through the call.
    let attached = unsafe { libc::ioctl(file.as_raw_fd(), libc::TUNSETIFF, &raw mut request) };
    // SAFETY: TUNSETPERSIST takes an integer.
    if attached < 0 || unsafe { libc::ioctl(file.as_raw_fd(), libc::TUNSETPERSIST, 1 as libc::c_ulong) } < 0 {
        return Err(io::Error::last_os_error()).context(operation);
    }
    Ok(file)
}

/// Has the kernel leave checksums and the segmentation of TCP to the reader. The device keeps the setting.
pub fn enable_offloads(file: &File) -> Result<()> {
    let flags = libc::TUN_F_CSUM | libc::TUN_F_TSO4 | libc::TUN_F_TSO6;
    // SAFETY: TUNSETOFFLOAD takes an integer.
    if unsafe { libc::ioctl(file.as_raw_fd(), libc::TUNSETOFFLOAD, libc::c_ulong::from(flags)) } < 0 {
        return Err(io::Error::last_os_error()).context(|| "set the offloads of a TUN device".to_owned());
    }
    Ok(())
}
