//! Runs one command on a stack of directories, for a Dockerfile's `RUN`.

use std::fs::File;
use std::io::Write;
use std::os::fd::OwnedFd;
use std::path::PathBuf;

use crate::container::StepDirs;
use crate::store::create_private_dir;
use crate::{Config, Container, Engine, Error, HostAddress, Mount, NetworkMode, Result, Started, Status};

/// A command and its file system.
#[derive(Debug, Clone, Default)]
pub struct Step {
    /// The lowest first; may be empty.
    pub layers: Vec<PathBuf>,
    /// Receives the command's changes, and [`crate::MOUNT_POINTS`]. It is not synced.
    pub upper: PathBuf,
    /// On the same file system as `upper`.
    pub work: PathBuf,
    /// The program and its arguments. No shell is involved.
    pub arguments: Vec<String>,
    /// `NAME=value` entries.
    pub environment: Vec<String>,
    /// `user[:group]`; empty for root.
    pub user: String,
    /// The directory in the container in which the command starts.
    pub working_dir: String,
    /// Mounted for this command only.
    pub mounts: Vec<Mount>,
    /// The network namespace to run in.
    pub network: NetworkMode,
    /// Names and addresses to add to `/etc/hosts`.
    pub extra_hosts: Vec<(String, HostAddress)>,
}

impl Engine {
    /// Runs a step in a hidden container, copies its output, and returns its exit code. The container is killed and removed if
    /// this process exits first.
    pub fn run_step(
        &self,
        step: Step,
        stdout: &mut (dyn Write + Send),
        stderr: &mut (dyn Write + Send),
    ) -> Result<i32> {
        let Step { layers, upper, work, arguments, environment, user, working_dir, mounts, network, extra_hosts } =
            step;
        let mut record = self.new_record(Config {
            command: arguments,
            environment,
            user,
            working_dir,
            mounts,
            network,
            extra_hosts,
            auto_remove: true,
            ..Config::default()
        })?;
        record.step = Some(StepDirs { layers, upper, work });
        let dir = self.container_dir(&record.id);
        {
            let _lock = self.lock()?;
            create_private_dir(&dir)?;
            self.save_record(&record).inspect_err(|_| drop(std::fs::remove_dir_all(&dir)))?;
        }
        let container = Container { record, status: Status::default(), dir };
        let started = self.start(&container, [false, true, true], None)?;
        let Started { streams, waiter } = started.ok_or_else(|| Error::Conflict("the step is running".to_owned()))?;
        std::thread::scope(|scope| {
            scope.spawn(|| copy(streams.stdout, stdout));
            copy(streams.stderr, stderr);
        });
        waiter.wait()
    }
}

/// If the output cannot be written, the pipe is closed and the shim discards the rest.
fn copy(from: Option<OwnedFd>, to: &mut (dyn Write + Send)) {
    if let Some(from) = from {
        std::io::copy(&mut File::from(from), to).ok();
    }
}
