//! What a build needs from outside the image store.

use std::fs::File;
use std::path::{Path, PathBuf};

use coracle_image::{Digest, ImageRecord, Platform};

use super::Command;
use crate::GitSource;

/// The result of a [`Backend`]'s operation, whose errors the build only displays.
pub type BackendResult<T> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;

/// Pulls, downloads and runs commands for a build. The threads of several stages call it at once.
pub trait Backend: Sync {
    /// Returns the image that a name means now, after pulling it if necessary.
    fn image(&self, name: &str, platform: &Platform) -> BackendResult<ImageRecord>;
    /// Downloads the source of an `ADD` and verifies it.
    fn download(&self, url: &str, checksum: Option<&Digest>, file: File) -> BackendResult<()>;
    /// Checks a commit out into an empty directory, and returns its ID.
    fn check_out(&self, source: &GitSource, dir: &Path) -> BackendResult<String>;
    /// Runs a command in a container and returns its exit code.
    fn run(&self, command: Command) -> BackendResult<i32>;
    /// Returns the paths that [`Self::run`] creates as mount points in every container.
    fn mount_points(&self) -> Vec<PathBuf>;
    /// Shows progress to the user.
    fn report(&self, event: Event<'_>);
    /// Makes the operations that are in progress end soon. The build calls it when a stage has failed.
    fn cancel(&self);
    /// Returns whether the build is to stop.
    fn is_canceled(&self) -> bool;
}

/// The progress of a build.
#[derive(Debug, Clone, Copy)]
pub enum Event<'a> {
    /// An instruction starts.
    Started {
        /// Identifies this execution of it within the build.
        step: usize,
        /// The name of the instruction's stage; empty if the Dockerfile has only one.
        stage: &'a str,
        /// Its position in the stage, where `FROM` is 1.
        number: usize,
        /// The number of instructions in the stage.
        total: usize,
        /// The instruction, for display.
        text: &'a str,
    },
    /// An instruction's result was in the cache.
    Cached {
        /// As in [`Self::Started`].
        step: usize,
    },
    /// An instruction has ended.
    Finished {
        /// As in [`Self::Started`].
        step: usize,
        /// Why it failed, if it did.
        error: Option<&'a crate::Error>,
    },
    /// A problem that does not stop the build.
    Warning(&'a str),
}
