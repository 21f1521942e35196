//! The listening socket. Any user who can open it is root on this machine.

use std::fs::{self, File, Permissions};
use std::io::ErrorKind;
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _, PermissionsExt as _};
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};

use coracle_engine::is_dockers_socket;
use coracle_host::Context as _;
use rustix::io::Errno;
use rustix::net::{AddressFamily, SocketAddrUnix, SocketFlags, SocketType};

use crate::ServeError;

const BACKLOG: i32 = 1024;

/// A listening socket. If this process has created its file, dropping it removes that.
#[derive(Debug)]
pub struct Socket {
    pub(crate) listener: UnixListener,
    pub(crate) path: PathBuf,
    /// The inode of the file to remove.
    inode: Option<u64>,
}

impl Socket {
    /// Listens at `path`, for its owner and for `group`, a name or a number. Replaces only a socket on which nothing listens,
    /// and never Docker's.
    pub fn bind(path: &Path, group: Option<&str>) -> Result<Self, ServeError> {
        let operation = || format!("listen on {}", path.display());
        let group = group.map(group_id).transpose()?;
        let path = std::path::absolute(path).context(operation)?;
        let refuse = |reason| ServeError::Socket { path: path.clone(), reason };
        let (dir, name) = path.parent().zip(path.file_name()).ok_or_else(|| refuse("it is a directory"))?;
        fs::create_dir_all(dir).context(operation)?;
        if is_dockers_socket(&path) || is_dockers_socket(&dir.canonicalize().context(operation)?.join(name)) {
            return Err(refuse("that is Docker's own socket: choose another path, and set DOCKER_HOST"));
        }
        let address = SocketAddrUnix::new(&path).map_err(|_| refuse("the path is longer than 108 bytes"))?;
        // Keeps two services that start at once from replacing each other's socket.
        let lock = File::open(dir).context(operation)?;
        lock.lock().context(operation)?;
        match path.symlink_metadata() {
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            Ok(metadata) if !metadata.file_type().is_socket() => return Err(refuse("it exists and is not a socket")),
            Ok(_) if rustix::net::connect(new_socket()?, &address) != Err(Errno::CONNREFUSED) => {
                return Err(refuse("another process is listening there"));
            }
            _ => fs::remove_file(&path).context(operation)?,
        }
        let listener = new_socket()?;
        rustix::net::bind(&listener, &address).context(operation)?;
        let inode = Some(path.metadata().context(operation)?.ino());
        let socket = Self { listener: listener.into(), path, inode };
        // Nobody can connect before `listen`.
        std::os::unix::fs::chown(&socket.path, None, group).context(operation)?;
        let mode = Permissions::from_mode(if group.is_some() { 0o660 } else { 0o600 });
        fs::set_permissions(&socket.path, mode).context(operation)?;
        rustix::net::listen(&socket.listener, BACKLOG).context(operation)?;
        Ok(socket)
    }

    /// Takes the socket that systemd has passed, if it has. Fails unless that is a file which not everybody can open.
    pub fn activated() -> Result<Option<Self>, ServeError> {
        coracle_host::unix::take_activated()?.map(|socket| Self::inherited(socket.into(), false)).transpose()
    }

    /// With `is_owned`, dropping the result removes the file.
    pub(crate) fn inherited(listener: UnixListener, is_owned: bool) -> Result<Self, ServeError> {
        let path = listener.local_addr().ok().and_then(|address| Some(address.as_pathname()?.to_owned()));
        let is_listening = rustix::net::sockopt::socket_acceptconn(&listener) == Ok(true);
        let Some(path) = path.filter(|_| is_listening) else {
            let reason = "it must be a listening Unix socket with a path: use ListenStream=/PATH and Accept=no";
            return Err(ServeError::Socket { path: "the socket from systemd".into(), reason });
        };
        let metadata = path.metadata().context(|| format!("read {}", path.display()))?;
        if metadata.mode() & 0o002 != 0 {
            return Err(ServeError::Socket { path, reason: "it would make every user root: set SocketMode=0660" });
        }
        Ok(Self { listener, path, inode: is_owned.then_some(metadata.ino()) })
    }

    /// Returns the value of `DOCKER_HOST` that selects this socket.
    #[must_use]
    pub fn docker_host(&self) -> String {
        format!("unix://{}", self.path.display())
    }

    /// Closes the socket and leaves its file to another process.
    pub(crate) fn hand_over(mut self) {
        self.inode = None;
    }
}

impl Drop for Socket {
    fn drop(&mut self) {
        if self.path.symlink_metadata().is_ok_and(|metadata| Some(metadata.ino()) == self.inode) {
            // The next start replaces a file that is left.
            fs::remove_file(&self.path).ok();
        }
    }
}

fn new_socket() -> coracle_host::Result<std::os::fd::OwnedFd> {
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    rustix::net::socket_with(AddressFamily::UNIX, SocketType::STREAM, flags, None)
        .context(|| "create a socket".to_owned())
}

/// The binary is static, so only `/etc/group` is read.
fn group_id(group: &str) -> Result<u32, ServeError> {
    if let Ok(id) = group.parse() {
        return Ok(id);
    }
    let groups = fs::read_to_string("/etc/group").context(|| "read /etc/group".to_owned())?;
    let id =
        groups.lines().find_map(|line| line.strip_prefix(group)?.strip_prefix(':')?.split(':').nth(1)?.parse().ok());
    id.ok_or_else(|| ServeError::NoSuchGroup(group.to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replaces_only_a_socket_on_which_nothing_listens() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("api.sock");
        let problem = |path: &Path| Socket::bind(path, None).expect_err("refused").to_string();
        let first = Socket::bind(&path, None).expect("a socket");
        assert_eq!(path.metadata().expect("a file").mode() & 0o777, 0o600);
        assert!(problem(&path).contains("another process"));
        first.hand_over();
        drop(Socket::bind(&path, None).expect("the stale socket is replaced"));
        assert!(!path.exists());

        fs::write(&path, "text").expect("a file");
        assert!(problem(&path).contains("not a socket"));
        assert!(problem(&dir.path().join("x".repeat(120))).contains("longer"));
        assert!(matches!(Socket::bind(&path, Some("no such group")), Err(ServeError::NoSuchGroup(_))));
    }

    #[test]
    fn knows_dockers_socket() {
        assert!(
            is_dockers_socket(Path::new("/var/run//docker.sock")) && is_dockers_socket(Path::new("/run/./docker.sock"))
        );
        assert!(!is_dockers_socket(Path::new(crate::DEFAULT_SOCKET)));
    }

    #[test]
    fn refuses_an_inherited_socket_that_everybody_can_open() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("api.sock");
        let listener = UnixListener::bind(&path).expect("a socket");
        for (mode, is_accepted) in [(0o666, false), (0o660, true)] {
            fs::set_permissions(&path, Permissions::from_mode(mode)).expect("a mode");
            assert_eq!(Socket::inherited(listener.try_clone().expect("a copy"), false).is_ok(), is_accepted);
        }
    }
}
