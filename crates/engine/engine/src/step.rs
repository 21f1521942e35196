//! Runs one command on a stack of directories, for a Dockerfile's `RUN`.

use std::fs::File;
use std::io::Write;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::path::PathBuf;

use coracle_host::Context as _;
use rustix::event::{PollFd, PollFlags, poll};

use crate::container::StepDirs;
use crate::store::create_private_dir;
use crate::{Config, Container, Engine, Error, Result, Started, Status};

/// A command and its file system.
#[derive(Debug, Clone, Default)]
pub struct Step {
    /// The lowest first; may be empty.
    pub layers: Vec<PathBuf>,
    /// Receives the command's changes, and [`crate::MOUNT_POINTS`]. It is not synced.
    pub upper: PathBuf,
    /// On the same file system as `upper`.
    pub work: PathBuf,
    /// The command, with its mounts, network and limits. It names no image, and no shell is involved.
    pub config: Config,
}

impl Engine {
    /// Runs a step in a hidden container, copies its output, and returns its exit code. The container is killed and removed if
    /// `cancel` becomes readable or this process exits first.
    pub fn run_step(
        &self,
        Step { layers, upper, work, config }: Step,
        stdout: &mut (dyn Write + Send),
        stderr: &mut (dyn Write + Send),
        cancel: BorrowedFd<'_>,
    ) -> Result<i32> {
        let mut record = self.new_record(Config { auto_remove: true, ..config })?;
        record.step = Some(StepDirs { layers, upper, work });
        let dir = self.container_dir(&record.id);
        {
            let _lock = self.lock()?;
            record.selinux = self.choose_labels(&record)?;
            create_private_dir(&dir)?;
            self.save_record(&record).inspect_err(|_| drop(std::fs::remove_dir_all(&dir)))?;
        }
        let container = Container { record, status: Status::default(), dir };
        let started = self.start(&container, [false, true, true], None)?;
        let Started { streams, waiter } = started.ok_or_else(|| Error::Conflict("the step is running".to_owned()))?;
        std::thread::scope(|scope| {
            scope.spawn(|| copy(streams.stdout, stdout));
            scope.spawn(|| copy(streams.stderr, stderr));
            let mut polled = [PollFd::new(&waiter, PollFlags::IN), PollFd::new(&cancel, PollFlags::IN)];
            rustix::io::retry_on_intr(|| poll(&mut polled, None)).context(|| "wait for the step".to_owned())?;
            if polled[0].revents().is_empty() { self.stop(&container, Some(libc::SIGKILL), None) } else { Ok(()) }
        })?;
        waiter.wait()
    }
}

/// If the output cannot be written, the pipe is closed and the shim discards the rest.
fn copy(from: Option<OwnedFd>, to: &mut (dyn Write + Send)) {
    if let Some(from) = from {
        std::io::copy(&mut File::from(from), to).ok();
    }
}
