//! Files of lines that many processes append to: the events, and the errors of monitors. Each is rotated once.

use std::fs::File;
use std::io::Write as _;
use std::path::{Path, PathBuf};

use coracle_host::Context as _;

use crate::store::{create_private_dir, lock_dir};
use crate::{Engine, Result};

const FILE_BYTES_MAX: u64 = 2 << 20;

/// Returns the name that a file gets when it is full.
pub(crate) fn previous(path: &Path) -> PathBuf {
    path.with_extension("log.1")
}

/// Opens a file for appending. Nothing rotates it while the second file is open.
fn open(path: &Path) -> Result<(File, File)> {
    let dir = path.parent().unwrap_or(path);
    let lock = lock_dir(dir).or_else(|_| create_private_dir(dir).and_then(|()| lock_dir(dir)))?;
    if path.metadata().is_ok_and(|metadata| metadata.len() >= FILE_BYTES_MAX) {
        std::fs::rename(path, previous(path)).context(|| format!("rotate {}", path.display()))?;
    }
    Ok((File::options().create(true).append(true).open(path).context(|| format!("open {}", path.display()))?, lock))
}

/// Appends all of a line, or nothing.
pub(crate) fn append(path: &Path, line: &[u8]) -> Result<()> {
    let (mut file, _lock) = open(path)?;
    let operation = || format!("write {}", path.display());
    let length = file.metadata().context(operation)?.len();
    Ok(file.write_all(&[line, b"\n"].concat()).inspect_err(|_| drop(file.set_len(length))).context(operation)?)
}

impl Engine {
    /// Returns the file in which monitors log their errors.
    #[must_use]
    pub fn error_log_path(&self) -> PathBuf {
        self.dir().join("log/monitor.log")
    }

    /// Logs an error that no caller is there to report.
    pub(crate) fn log_error(&self, message: &str) {
        // There is no other place to report a failure.
        append(&self.error_log_path(), format!("{:.3} {message}", jiff::Timestamp::now()).as_bytes()).ok();
    }

    /// Makes that log this process's stderr, which a panic is written to.
    pub(crate) fn log_stderr(&self) -> Result<()> {
        Ok(coracle_host::process::set_standard_stream(open(&self.error_log_path())?.0, 2)?)
    }
}
