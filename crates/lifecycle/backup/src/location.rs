//! Where backups are: in a directory, in an S3-compatible store, or in a pipe.

mod deadline;
mod disk;
mod s3;
mod spool;

use std::fmt;
use std::fs::File;
use std::io::{IsTerminal as _, Read, Write};
use std::os::fd::AsFd as _;
use std::os::unix::fs::{DirBuilderExt as _, FileTypeExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Result, bail, ensure};

use self::deadline::DISK;
pub(crate) use self::disk::Reserve;
pub use self::s3::S3Options;
pub(crate) use self::spool::Spool;

/// A backup file, or a directory of them.
#[derive(Debug, Clone)]
pub struct Location(Place);

#[derive(Debug, Clone)]
enum Place {
    Disk(PathBuf),
    S3(Arc<s3::Bucket>, String),
    /// Standard input or output.
    Standard,
}

/// Reads what was written, with its size, and fails unless it is a whole backup.
pub(crate) type Verify<'a> = &'a mut dyn FnMut(Box<dyn Read + Send>, u64) -> Result<()>;

/// A file that is being written. Until it is finished, nothing is at its location, even if the process is killed.
pub(crate) trait Draft: Write + Send {
    /// Takes an estimate of the size, before the first write.
    fn prepare_for(&mut self, _bytes: u64) {}

    /// Returns the file's size. After a failure nothing is left, unless the error is [`Unverified`].
    fn finish(self: Box<Self>, verify: Verify<'_>) -> Result<u64>;
}

/// The context of an error after which an upload stays, because nothing is known to be wrong with it.
#[derive(Debug)]
pub(crate) struct Unverified;

impl fmt::Display for Unverified {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the backup was uploaded and is kept, but could not be read back (try `coracle backup --verify`)")
    }
}

impl Location {
    /// Takes a path, `-` or `s3://BUCKET/KEY`. For the last, fails if the options are incomplete.
    pub fn parse(text: &Path, s3: &S3Options) -> Result<Self> {
        if Self::is_dash(text) {
            return Ok(Self(Place::Standard));
        }
        let Some(rest) = text.to_str().and_then(|text| text.strip_prefix("s3://")) else {
            return Ok(Self::on_disk(std::path::absolute(text)?));
        };
        let (bucket, key) = rest.split_once('/').unwrap_or((rest, ""));
        ensure!(!bucket.is_empty(), "{} names no bucket", text.display());
        // A URL would resolve them, and name another object.
        ensure!(!rest.split('/').any(|part| matches!(part, "." | "..")), "{} has . or .. in its name", text.display());

        let bucket = s3::Bucket::new(bucket, s3, &|name| std::env::var(name).ok())?;
        Ok(Self(Place::S3(Arc::new(bucket), key.to_owned())))
    }

    /// Returns whether [`Self::parse`] takes `text` for a location in S3.
    #[must_use]
    pub fn is_s3(text: &Path) -> bool {
        text.as_os_str().as_encoded_bytes().starts_with(b"s3://")
    }

    /// Returns whether [`Self::parse`] takes `text` for standard input or output.
    #[must_use]
    pub fn is_dash(text: &Path) -> bool {
        text.as_os_str() == "-"
    }

    pub(crate) fn is_standard(&self) -> bool {
        matches!(self.0, Place::Standard)
    }

    /// Returns whether this can be read only once.
    pub(crate) fn is_pipe(&self) -> bool {
        self.is_standard() || self.path().is_some_and(|path| path.metadata().is_ok_and(|it| it.file_type().is_fifo()))
    }

    pub(crate) fn on_disk(path: PathBuf) -> Self {
        Self(Place::Disk(path))
    }

    pub(crate) fn path(&self) -> Option<&Path> {
        match &self.0 {
            Place::Disk(path) => Some(path),
            Place::S3(..) | Place::Standard => None,
        }
    }

    pub(crate) fn is_dir(&self) -> bool {
        match &self.0 {
            Place::Disk(path) => path.is_dir(),
            Place::S3(_, key) => key.is_empty() || key.ends_with('/'),
            Place::Standard => false,
        }
    }

    pub(crate) fn join(&self, name: &str) -> Self {
        Self(match &self.0 {
            Place::Disk(path) => Place::Disk(path.join(name)),
            Place::S3(bucket, key) => Place::S3(bucket.clone(), as_prefix(key) + name),
            Place::Standard => Place::Standard,
        })
    }

    /// Returns the names and sizes of the files in this directory whose names begin with `start`.
    pub(crate) fn list(&self, start: &str) -> Result<Vec<(String, u64)>> {
        match &self.0 {
            Place::Disk(path) => {
                let start = start.to_owned();
                on_disk(path, move |dir| disk::list(dir, &start))
            }
            Place::S3(bucket, key) => bucket.list(&as_prefix(key), start),
            Place::Standard => bail!(NOT_STORED),
        }
    }

    pub(crate) fn open(&self) -> Result<Box<dyn Read + Send>> {
        let file = match &self.0 {
            Place::Disk(path) => File::open(path)?,
            Place::S3(bucket, key) => return Ok(Box::new(s3::Download::begin(bucket, key)?)),
            Place::Standard => std::io::stdin().as_fd().try_clone_to_owned()?.into(),
        };
        ensure!(!file.is_terminal(), "it is a terminal: pipe a backup into this command");
        Ok(Box::new(file))
    }

    /// Fails if anything is at this location.
    pub(crate) fn create(&self, reserve: Reserve) -> Result<Box<dyn Draft>> {
        match &self.0 {
            Place::Disk(path) => Ok(Box::new(on_disk(path, move |path| disk::NewFile::create(path, reserve))?)),
            Place::S3(bucket, key) => {
                ensure!(!self.is_dir(), "it is a directory: add a name for the file");
                ensure!(bucket.size_of(key)?.is_none(), EXISTS);
                Ok(Box::new(s3::Upload::new(bucket.clone(), key.clone())))
            }
            Place::Standard => bail!(NOT_STORED),
        }
    }

    /// Creates this directory, if it is on a disk and missing.
    pub(crate) fn create_dir(&self) -> Result<()> {
        let create = |path: &Path| Ok(std::fs::DirBuilder::new().recursive(true).mode(0o700).create(path)?);
        self.path().map_or(Ok(()), |path| on_disk(path, create))
    }

    pub(crate) fn remove(&self) -> Result<()> {
        match &self.0 {
            Place::Disk(path) => on_disk(path, |path| Ok(std::fs::remove_file(path)?)),
            Place::S3(bucket, key) => bucket.delete(key),
            Place::Standard => bail!(NOT_STORED),
        }
    }
}

const NOT_STORED: &str = "a stream is neither a file nor a directory";
const EXISTS: &str = "it exists, and a backup overwrites nothing: choose a new name";

fn on_disk<T: Send + 'static>(path: &Path, call: impl FnOnce(&Path) -> Result<T> + Send + 'static) -> Result<T> {
    let path = path.to_owned();
    DISK.run(move || call(&path))
}

fn as_prefix(key: &str) -> String {
    if key.is_empty() || key.ends_with('/') { key.to_owned() } else { format!("{key}/") }
}

impl fmt::Display for Location {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.0 {
            Place::Disk(path) => write!(f, "{}", path.display()),
            Place::S3(bucket, key) => write!(f, "s3://{}/{key}", bucket.api.name()),
            Place::Standard => f.write_str("the stream"),
        }
    }
}
