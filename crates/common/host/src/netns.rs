//! Named network namespaces.

use std::fs::File;
use std::os::fd::{AsFd, OwnedFd};
use std::path::{Path, PathBuf};

use rustix::thread::{LinkNameSpaceType, UnshareFlags, move_into_link_name_space};

use crate::mount::{BindOptions, bind, umount_detach};
use crate::{Context, Error, Result};

/// The directory of named network namespaces, shared with iproute2.
pub const NETNS_DIR: &str = "/run/netns";

/// Returns the path at which a namespace of this name is bound, whether or not it exists.
#[must_use]
pub fn path_of(name: &str) -> PathBuf {
    Path::new(NETNS_DIR).join(name)
}

/// Creates a named network namespace in [`NETNS_DIR`]. Its loopback interface is down.
pub fn create(name: &str) -> Result<PathBuf> {
    let path = path_of(name);
    create_at(&path)?;
    Ok(path)
}

/// Creates a network namespace and bind-mounts it at `path`.
pub fn create_at(path: &Path) -> Result<()> {
    if let Some(parent) = path.parent() {
        std::fs::create_dir_all(parent).context(|| format!("create {}", parent.display()))?;
    }
    File::create_new(path).context(|| format!("create {}", path.display()))?;
    let result = in_thread(|| {
        unshare(UnshareFlags::NEWNET).context(|| "create a network namespace".to_owned())?;
        bind(Path::new("/proc/thread-self/ns/net"), path, BindOptions::default())
    });
    if result.is_err() {
        std::fs::remove_file(path).ok();
    }
    result
}

/// Removes the name of a namespace, which is destroyed with its last process. Succeeds if `path` does not exist.
pub fn remove_at(path: &Path) -> Result<()> {
    if !path.exists() {
        return Ok(());
    }
    umount_detach(path)?;
    match std::fs::remove_file(path) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
            Err(error).context(|| format!("remove {}", path.display()))
        }
        _ => Ok(()),
    }
}

/// Like [`remove_at`], by name.
pub fn remove(name: &str) -> Result<()> {
    remove_at(&path_of(name))
}

/// Opens a named network namespace.
pub fn open(path: &Path) -> Result<OwnedFd> {
    Ok(File::open(path).context(|| format!("open network namespace {}", path.display()))?.into())
}

/// Runs `work` on a new thread inside the network namespace at `path`, and waits for it.
pub fn run_in<T: Send>(path: &Path, work: impl FnOnce() -> T + Send) -> Result<T> {
    let namespace = open(path)?;
    in_thread(move || {
        enter(&namespace)?;
        Ok(work())
    })
}

/// Permanently moves the calling thread into a network namespace.
pub fn enter(namespace: impl AsFd) -> Result<()> {
    move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::Network))
        .context(|| "enter a network namespace".to_owned())
}

/// Moves the calling thread into new namespaces.
pub(crate) fn unshare(flags: UnshareFlags) -> rustix::io::Result<()> {
    // SAFETY: none of the flags that callers in this crate pass is FILES, so no descriptor that another thread relies
    // on changes its meaning.
    unsafe { rustix::thread::unshare_unsafe(flags) }
}

pub(crate) fn in_thread<T: Send>(work: impl FnOnce() -> Result<T> + Send) -> Result<T> {
    std::thread::scope(|scope| {
        let thread = std::thread::Builder::new()
            .name("netns".into())
            .spawn_scoped(scope, work)
            .context(|| "start a thread".to_owned())?;
        thread.join().unwrap_or_else(|_| Err(Error::new("thread in a namespace panicked", libc::EIO)))
    })
}

/// Brings up the loopback interface of the calling thread's network namespace.
pub fn set_loopback_up() -> Result<()> {
    use rustix::net::{AddressFamily, SocketFlags, SocketType};
    let operation = || "bring up the loopback interface".to_owned();
    let socket = rustix::net::socket_with(AddressFamily::INET, SocketType::DGRAM, SocketFlags::CLOEXEC, None);
    let socket = socket.context(operation)?;
    // SAFETY: all zeros are a valid `ifreq`, and SIOCSIFFLAGS only reads the one that lives through the call.
    let result = unsafe {
        let mut request = std::mem::zeroed::<libc::ifreq>();
        request.ifr_name[..2].copy_from_slice(&[b'l' as libc::c_char, b'o' as libc::c_char]);
        request.ifr_ifru.ifru_flags = libc::IFF_UP as libc::c_short;
        libc::ioctl(std::os::fd::AsRawFd::as_raw_fd(&socket), libc::SIOCSIFFLAGS as _, &raw const request)
    };
    if result == 0 { Ok(()) } else { Err(std::io::Error::last_os_error()).context(operation) }
}
