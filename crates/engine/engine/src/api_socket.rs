//! The lasting socket of the Docker API, which containers get in place of a service's.
//!
//! A mounted socket is an inode, and is dead once its listener is closed. So a data directory has one socket whose listener
//! is held by the monitors of all containers that mount it. A new monitor gets it from any of the others. When a client
//! connects, the monitor that gets a lock starts a service, which inherits the lock and exits when it is idle.

use std::fs::{self, File, Permissions};
use std::io::{self, PipeReader, PipeWriter};
use std::os::fd::{AsFd as _, OwnedFd};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::os::unix::net::UnixListener;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use coracle_host::{Context as _, fs as host_fs, unix};
use coracle_tasks::spawn_request_thread;
use rustix::event::{PollFd, PollFlags, poll};

use crate::store::{create_private_dir, entry_names, lock_dir};
use crate::{Engine, Error, Result};

/// The hidden subcommand that serves the listener on its stdin, for the data directory that is its argument. Monitors run
/// it with the binary of a later release too.
pub const API_SERVICE_COMMAND: &str = "docker-api-for-containers";
/// Where the API is served unless the user chooses another path.
pub const DEFAULT_SOCKET: &str = "/run/coracle-docker.sock";
const DOCKER_SOCKETS: [&str; 2] = ["/run/docker.sock", "/var/run/docker.sock"];
/// Passes both listeners to a further monitor.
const HANDOVER_SOCKET: &str = "handover.sock";
const SERVICE_LOCK: &str = "service.lock";
/// Has a symlink to the socket of each service, named by [`identity`].
const SERVICES_DIR: &str = "services";
/// How long a service gets to accept a connection before a monitor looks again.
const ACCEPT_TIME: Duration = Duration::from_millis(200);

/// Returns whether Docker's own daemon would listen at this path.
#[must_use]
pub fn is_dockers_socket(path: &Path) -> bool {
    DOCKER_SOCKETS.iter().any(|docker| path == Path::new(docker))
}

impl Engine {
    /// Records that a service of this engine listens at `path`, so that a mount of it gets the lasting socket.
    pub fn announce_api_socket(&self, path: &Path) -> Result<()> {
        let _lock = self.lock_api_dir()?;
        let dir = self.api_dir().join(SERVICES_DIR);
        for name in entry_names(&dir)? {
            if identity(&dir.join(&name)).as_ref() != Some(&name) {
                host_fs::remove_all(&dir.join(name))?;
            }
        }

        if let Some(link) = identity(path).map(|name| dir.join(name)).filter(|link| !link.exists()) {
            std::os::unix::fs::symlink(path, &link).context(|| format!("create {}", link.display()))?;
        }
        self.admit_group()
    }

    /// Returns whether a mount of `path` means this engine's API.
    pub(crate) fn is_api_socket(&self, path: &Path) -> bool {
        let is_announced = |name: String| self.api_dir().join(SERVICES_DIR).join(name).exists();
        is_dockers_socket(path) || identity(path).map_or(path == Path::new(DEFAULT_SOCKET), is_announced)
    }

    pub(crate) fn api_socket_path(&self) -> PathBuf {
        self.api_dir().join("docker.sock")
    }

    /// Keeps the lasting socket open and served until the result is dropped.
    pub(crate) fn hold_api_socket(&self) -> Result<PipeWriter> {
        let _lock = self.lock_api_dir()?;
        let [api, handover] = self.receive_listeners()?.map_or_else(|| self.create_listeners(), Ok)?;

        let operation = || "hold the socket of the Docker API".to_owned();
        let holder = Holder { engine: self.clone(), api, handover };
        let (stopped, stop) = io::pipe().context(operation)?;
        spawn_request_thread("api socket", move || holder.run(&stopped)).context(operation)?;
        Ok(stop)
    }

    fn api_dir(&self) -> PathBuf {
        self.names.run_dir().join("api")
    }

    fn lock_api_dir(&self) -> Result<File> {
        self.register()?;
        create_private_dir(&self.api_dir().join(SERVICES_DIR))?;
        lock_dir(&self.api_dir())
    }

    /// Returns `None` if no monitor holds them.
    fn receive_listeners(&self) -> Result<Option<[OwnedFd; 2]>> {
        // A monitor may exit before it has replied.
        const ATTEMPTS_MAX: usize = 8;
        for _ in 0..ATTEMPTS_MAX {
            let socket = match unix::connect(&self.api_dir().join(HANDOVER_SOCKET)) {
                Err(error) if [libc::ENOENT, libc::ECONNREFUSED].contains(&error.errno()) => return Ok(None),
                other => other?,
            };
            rustix::io::ioctl_fionbio(&socket, false).context(|| "make a socket blocking".to_owned())?;
            if let Ok(Some(message)) = unix::receive(&socket) {
                return Ok(message.descriptors.try_into().ok());
            }
        }
        Err(Error::Failed("the other containers' monitors do not pass on the socket of the Docker API".to_owned()))
    }

    fn create_listeners(&self) -> Result<[OwnedFd; 2]> {
        let path = self.api_socket_path();
        let operation = || format!("listen on {}", path.display());
        // A service of the previous socket may still hold the lock.
        host_fs::remove_all(&self.api_dir().join(SERVICE_LOCK))?;
        host_fs::remove_all(&path)?;

        let api = UnixListener::bind(&path).context(operation)?;
        fs::set_permissions(&path, Permissions::from_mode(0o600)).context(operation)?;
        self.admit_group()?;
        Ok([api.into(), unix::listen(&self.api_dir().join(HANDOVER_SOCKET))?])
    }

    /// Opens the lasting socket to the group that a service admits, if there are both.
    fn admit_group(&self) -> Result<()> {
        let dir = self.api_dir().join(SERVICES_DIR);
        let current = entry_names(&dir)?.into_iter().filter(|name| identity(&dir.join(name)).as_ref() == Some(name));
        let shared =
            current.filter_map(|name| dir.join(name).metadata().ok()).find(|socket| socket.mode() & 0o020 != 0);
        let path = self.api_socket_path();
        let Some(shared) = shared.filter(|_| path.exists()) else { return Ok(()) };

        let operation = || format!("set the group of {}", path.display());
        std::os::unix::fs::chown(&path, None, Some(shared.gid())).context(operation)?;
        Ok(fs::set_permissions(&path, Permissions::from_mode(0o660)).context(operation)?)
    }
}

/// Tells a file from a later one at the same path, which another engine may serve.
fn identity(path: &Path) -> Option<String> {
    let file = path.metadata().ok()?;
    Some(format!("{}-{}-{}-{}", file.dev(), file.ino(), file.mtime(), file.mtime_nsec()))
}

struct Holder {
    engine: Engine,
    api: OwnedFd,
    handover: OwnedFd,
}

impl Holder {
    fn run(&self, stopped: &PipeReader) {
        loop {
            let sources = [stopped.as_fd(), self.api.as_fd(), self.handover.as_fd()];
            let mut polled = sources.map(|source| PollFd::from_borrowed_fd(source, PollFlags::IN));
            if rustix::io::retry_on_intr(|| poll(&mut polled, None)).is_err() || !polled[0].revents().is_empty() {
                return;
            }

            if let Ok(Some(monitor)) = unix::accept(&self.handover) {
                // The other monitor asks again.
                unix::send(monitor, b"listeners", &sources[1..]).ok();
            }
            if !polled[1].revents().is_empty() {
                if let Err(error) = self.ensure_service() {
                    self.engine.log_error(&format!("failed to start the Docker API for a container: {error}"));
                }
                std::thread::sleep(ACCEPT_TIME);
            }
        }
    }

    fn ensure_service(&self) -> io::Result<()> {
        let lock = File::create(self.engine.api_dir().join(SERVICE_LOCK))?;
        if lock.try_lock().is_err() {
            return Ok(());
        }

        let mut command = Command::new(crate::control::program());
        command.arg0("coracle").arg(API_SERVICE_COMMAND).arg(&self.engine.data_dir).process_group(0);
        let mut service = command.stdin(self.api.try_clone()?).stdout(lock).spawn()?;
        spawn_request_thread("api service", move || service.wait()).map(drop)
    }
}
