//! Copies files between a container and the host.
//!
//! The files travel as a tar stream. A child process whose root is the container's reads or writes that end, so no symlink in
//! the container can lead to a file of the host.

mod archive;
mod pack;
mod stat;

use std::fs::File;
use std::io::{self, Read as _, Write as _};
use std::path::Path;

use coracle_host::Context as _;
use coracle_host::process::{self, Cloned};
use coracle_runtime::standalone::{MountSource, enter_running};

use self::archive::Unpack;
use self::pack::pack;
pub use self::stat::PathStat;
use crate::{Container, Engine, Error, Mount, Phase, Result};

/// The host path that stands for a tar stream on stdin or stdout.
const STREAM: &str = "-";

/// Options of a copy.
#[derive(Debug, Clone, Copy, Default)]
pub struct CopyOptions {
    /// Keeps owners and set-ID bits. Otherwise the copies belong to root.
    pub keep_owners: bool,
    /// Gives what is copied into a container to that container's user, if it has one.
    pub to_user: bool,
    /// Copies the target of the source if that is a symlink.
    pub follow_link: bool,
}

/// What a copy does with the container's files.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Access {
    Read,
    Write,
}

impl Engine {
    /// Copies `source` in a container to `destination` on the host, by the rules of `cp -a`. The process must have one thread.
    pub fn copy_out(&self, container: &Container, source: &str, destination: &str, options: CopyOptions) -> Result<()> {
        let (reader, writer) = io::pipe().context(|| "create a pipe".to_owned())?;
        let inside = move || pack(&absolute(source), options.follow_link, writer);
        let unpack =
            Unpack { keep_owners: options.keep_owners, owner: None, is_confined: true, is_single_source: true };
        let outside = move || match destination {
            STREAM => io::copy(&mut &reader, &mut io::stdout().lock()).and_then(|_| io::stdout().flush()),
            path => unpack.run(reader, path),
        };
        self.run_both(container, Access::Read, inside, outside)
    }

    /// The reverse of [`Self::copy_out`].
    pub fn copy_in(&self, container: &Container, source: &str, destination: &str, options: CopyOptions) -> Result<()> {
        let (reader, writer) = io::pipe().context(|| "create a pipe".to_owned())?;
        let user = &container.config().user;
        let owner = if options.to_user && !user.is_empty() { Some(self.root(container)?.ids_of(user)?) } else { None };
        let unpack =
            Unpack { keep_owners: options.keep_owners, owner, is_confined: false, is_single_source: source != STREAM };
        let inside = move || unpack.run(reader, &absolute(destination));
        let outside = move || match source {
            STREAM => io::copy(&mut io::stdin().lock(), &mut &writer).map(drop),
            path => pack(path, options.follow_link, writer),
        };
        self.run_both(container, Access::Write, inside, outside)
    }

    /// Runs `inside` in a child process in the container's root, and `outside` here meanwhile. Each owns its end of a pipe.
    fn run_both(
        &self,
        container: &Container,
        access: Access,
        inside: impl FnOnce() -> io::Result<()>,
        outside: impl FnOnce() -> io::Result<()>,
    ) -> Result<()> {
        let (lock, container) = self.lock_container(container.id())?;
        if container.status.phase == Phase::Restarting {
            container.require_running()?;
        }
        // A stopped container must not start while its writable layer is mounted here.
        let _lock = (!container.status.phase.is_active()).then_some(lock);
        let _mounts = self.provide_sources(&container)?;
        let mut root = self.root(&container)?;
        // That socket exists only while a container runs.
        root.mounts
            .retain(|mount| !matches!(&mount.source, MountSource::Path(path) if *path == self.api_socket_path()));
        if access == Access::Read && !container.status.phase.is_active() {
            root.mounts.extend(etc_mounts(&container).iter().map(|mount| self.runtime_mount(mount, 0)));
        }
        let (mut errors, mut error_writer) = io::pipe().context(|| "create a pipe".to_owned())?;
        let Cloned::Parent(pid) = process::clone_process(&[])? else {
            drop(outside);
            let entered = match container.status.pid {
                0 => root.enter(),
                pid => enter_running(pid, root.users.is_some()),
            };
            let result = entered.map_err(io::Error::other).and_then(|()| inside());
            // A broken pipe means that the other side has failed.
            if let Some(error) = result.err().filter(|error| error.kind() != io::ErrorKind::BrokenPipe) {
                write!(error_writer, "{}:{error}", container.config().name).ok();
            }
            process::exit_now(0)
        };
        drop((inside, error_writer));
        let result = outside();
        let mut inside_error = String::new();
        errors.read_to_string(&mut inside_error).context(|| "read from the copying process".to_owned())?;
        let exit = process::wait_for(pid)?;
        match result {
            // An empty archive or a broken pipe only follows from the other side's error.
            Err(error) if inside_error.is_empty() || !is_consequence(&error) => Err(Error::Failed(error.to_string())),
            _ if !inside_error.is_empty() => Err(Error::Failed(inside_error)),
            _ if exit.code != 0 => Err(Error::Failed(format!("the copying process got signal {}", exit.signal))),
            _ => Ok(()),
        }
    }
}

/// Returns the mounts of `/etc/hosts` and its like. As in Docker, the files are empty before the first start.
fn etc_mounts(container: &Container) -> Vec<Mount> {
    let mut mounts = Vec::new();
    for name in crate::monitor::etc::FILES {
        let source = container.dir.join(name);
        let target = Path::new("/etc").join(name);
        let is_covered = container.config().mounts.iter().any(|mount| target.starts_with(&mount.target));
        // A full disk must not keep the user from the other files.
        if !is_covered && File::options().create(true).append(true).open(&source).is_ok() {
            mounts.push(Mount::new(crate::MountSource::Bind(source), target, false));
        }
    }
    mounts
}

fn is_consequence(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::BrokenPipe | io::ErrorKind::UnexpectedEof | io::ErrorKind::Other)
}

/// Paths in a container are relative to its root.
fn absolute(path: &str) -> String {
    format!("/{}", path.trim_start_matches('/'))
}
