//! The files of Docker's log driver `json-file`: their names and their rotation.
//!
//! `PATH` is the current file, `PATH.1` the one before it, and so on. Each rotation renames all files, so readers identify a
//! file by its generation: the number of rotations before it was created. The file `log-rotations` holds the current
//! generation as its length, which can grow on a full disk too. That file is locked during a rotation.
//!
//! Source: Docker's `daemon/logger/loggerutils`.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, ErrorKind, Read};
use std::ops::RangeInclusive;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use flate2::Compression;
use flate2::read::GzDecoder;
use flate2::write::GzEncoder;
use serde::{Deserialize, Serialize};

const COUNTER_FILE: &str = "log-rotations";
/// Collectors match every name that begins like the log's.
const TEMPORARY_FILE: &str = "log-compressing";
const GZIP: &str = ".gz";
/// A reader that was suspended while it held the lock must not stop the container.
const LOCK_ATTEMPTS_MAX: u32 = 200;
const LOCK_RETRY_DELAY: Duration = Duration::from_millis(5);

/// The settings of a log in Docker's format.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JsonLog {
    /// A file of this size is rotated before the next record.
    pub file_bytes_max: u64,
    /// Includes the current file.
    pub files_max: u64,
    /// Compresses rotated files with gzip.
    pub compress: bool,
    /// The field `attrs` of each record.
    pub attributes: BTreeMap<String, String>,
}

/// The current file at this path, and its predecessors.
#[derive(Debug, Clone)]
pub struct JsonLogFiles(pub PathBuf);

impl JsonLogFiles {
    /// Returns the generation of the current file. All earlier files are complete.
    #[must_use]
    pub fn generation(&self) -> u64 {
        self.counter_path().metadata().map_or(0, |counter| counter.len())
    }

    /// Returns the generations from the oldest remaining file to the current one.
    pub fn generations(&self) -> io::Result<RangeInclusive<u64>> {
        let _lock = self.lock_for_reading()?;
        let current = self.generation();
        let oldest = self.rotated()?.last().map_or(0, |(age, _)| *age);
        Ok(current.saturating_sub(oldest)..=current)
    }

    /// Opens the file of a generation. Returns `None` if it does not exist or is compressed.
    pub fn open_plain(&self, generation: u64) -> io::Result<Option<File>> {
        let _lock = self.lock_for_reading()?;
        let Some(age) = self.generation().checked_sub(generation) else { return Ok(None) };
        if_found(File::open(self.path(age, "")))
    }

    /// Opens the records of a generation. Returns `None` if that file does not exist.
    pub fn open(&self, generation: u64) -> io::Result<Option<Box<dyn Read + Send>>> {
        let _lock = self.lock_for_reading()?;
        let Some(age) = self.generation().checked_sub(generation) else { return Ok(None) };
        if let Some(file) = if_found(File::open(self.path(age, "")))? {
            return Ok(Some(Box::new(file)));
        }

        let Some(file) = if_found(File::open(self.path(age, GZIP)))? else { return Ok(None) };
        Ok(Some(Box::new(GzDecoder::new(file))))
    }

    /// Moves the current file aside, deletes the oldest, and returns a new current file.
    pub fn rotate(&self, settings: &JsonLog) -> io::Result<File> {
        let counter = self.create_counter()?;
        for _ in 0..LOCK_ATTEMPTS_MAX {
            if counter.try_lock().is_ok() {
                break;
            }
            std::thread::sleep(LOCK_RETRY_DELAY);
        }

        // Only the files up to the first free name move, so a rotation that fails again and again deletes only once.
        let mut files = self.rotated()?;
        if self.0.exists() {
            files.insert((0, ""));
        }
        let is_free = |age: &u64| ["", GZIP].iter().all(|suffix| !files.contains(&(*age, *suffix)));
        let free = (0..settings.files_max).find(is_free).unwrap_or(settings.files_max);
        for (age, suffix) in files.iter().rev().filter(|(age, _)| *age < free) {
            if age + 1 < settings.files_max {
                fs::rename(self.path(*age, suffix), self.path(age + 1, suffix))?;
            } else {
                fs::remove_file(self.path(*age, suffix))?;
            }
        }
        let current = append_to(&self.0)?;
        counter.set_len(counter.metadata()?.len() + 1)?;
        drop(counter);

        if settings.compress && self.compress_previous().is_err() {
            // The file stays as it is, which readers accept too.
            fs::remove_file(self.0.with_file_name(TEMPORARY_FILE)).ok();
        }
        Ok(current)
    }

    /// Must precede the first record, so that readers have something to lock.
    pub(crate) fn create_counter(&self) -> io::Result<File> {
        append_to(&self.counter_path())
    }

    fn compress_previous(&self) -> io::Result<()> {
        let temporary = self.0.with_file_name(TEMPORARY_FILE);
        let file = append_to(&temporary)?;
        file.set_len(0)?;

        let mut encoder = GzEncoder::new(file, Compression::fast());
        io::copy(&mut File::open(self.path(1, ""))?, &mut encoder)?;
        encoder.finish()?.sync_data()?;
        fs::rename(temporary, self.path(1, GZIP))?;
        fs::remove_file(self.path(1, ""))
    }

    fn lock_for_reading(&self) -> io::Result<Option<File>> {
        let counter = if_found(File::open(self.counter_path()))?;
        counter.iter().try_for_each(File::lock_shared)?;
        Ok(counter)
    }

    /// Returns the age and the suffix of each rotated file.
    fn rotated(&self) -> io::Result<BTreeSet<(u64, &'static str)>> {
        let prefix = format!("{}.", self.0.file_name().unwrap_or_default().display());
        let mut found = BTreeSet::new();
        for entry in if_found(fs::read_dir(self.0.with_file_name("")))?.into_iter().flatten() {
            let name = entry?.file_name();
            let Some(rest) = name.to_str().and_then(|name| name.strip_prefix(&prefix)) else { continue };
            let (age, suffix) = rest.strip_suffix(GZIP).map_or((rest, ""), |age| (age, GZIP));
            found.extend(age.parse::<u64>().map(|age| (age, suffix)));
        }
        Ok(found)
    }

    fn path(&self, age: u64, suffix: &str) -> PathBuf {
        let mut path = self.0.clone().into_os_string();
        if age > 0 {
            path.push(format!(".{age}"));
        }
        path.push(suffix);
        path.into()
    }

    fn counter_path(&self) -> PathBuf {
        self.0.with_file_name(COUNTER_FILE)
    }
}

/// Opens or creates a log file of any format.
pub(crate) fn append_to(path: &Path) -> io::Result<File> {
    File::options().read(true).append(true).create(true).mode(0o640).open(path)
}

fn if_found<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        other => other.map(Some),
    }
}
