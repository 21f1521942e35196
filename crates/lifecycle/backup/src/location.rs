//! Where backups are: in a directory, or in an S3-compatible store.

mod disk;
mod s3;
mod upload;

use std::fmt;
use std::io::{Read, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Result, ensure};

pub(crate) use self::disk::Reserve;
pub use self::s3::S3Options;

/// A backup file, or a directory of them.
#[derive(Debug, Clone)]
pub struct Location(Place);

#[derive(Debug, Clone)]
enum Place {
    Disk(PathBuf),
    S3(Arc<s3::Bucket>, String),
}

/// Reads what was written, with its size, and fails unless it is a whole backup.
pub(crate) type Verify<'a> = &'a mut dyn FnMut(Box<dyn Read + Send>, u64) -> Result<()>;

/// A file that is being written. Until it is finished, nothing is at its location, even if the process is killed.
pub(crate) trait Draft: Write {
    /// Returns the file's size. If `verify` fails, nothing is left.
    fn finish(self: Box<Self>, verify: Verify<'_>) -> Result<u64>;
}

impl Location {
    /// Takes a path or `s3://BUCKET/KEY`. For the latter, fails if the options are incomplete.
    pub fn parse(text: &Path, s3: &S3Options) -> Result<Self> {
        let Some(rest) = text.to_str().and_then(|text| text.strip_prefix("s3://")) else {
            return Ok(Self::on_disk(std::path::absolute(text)?));
        };
        let (bucket, key) = rest.split_once('/').unwrap_or((rest, ""));
        ensure!(!bucket.is_empty(), "{} names no bucket", text.display());
        Ok(Self(Place::S3(Arc::new(s3::Bucket::new(bucket, s3)?), key.to_owned())))
    }

    /// Returns whether [`Self::parse`] takes `text` for a location in S3.
    #[must_use]
    pub fn is_s3(text: &Path) -> bool {
        text.as_os_str().as_encoded_bytes().starts_with(b"s3://")
    }

    pub(crate) fn on_disk(path: PathBuf) -> Self {
        Self(Place::Disk(path))
    }

    pub(crate) fn path(&self) -> Option<&Path> {
        match &self.0 {
            Place::Disk(path) => Some(path),
            Place::S3(..) => None,
        }
    }

    pub(crate) fn is_dir(&self) -> bool {
        match &self.0 {
            Place::Disk(path) => path.is_dir(),
            Place::S3(_, key) => key.is_empty() || key.ends_with('/'),
        }
    }

    pub(crate) fn join(&self, name: &str) -> Self {
        Self(match &self.0 {
            Place::Disk(path) => Place::Disk(path.join(name)),
            Place::S3(bucket, key) => Place::S3(bucket.clone(), as_prefix(key) + name),
        })
    }

    /// Returns the names and sizes of the files in this directory whose names begin with `start`.
    pub(crate) fn list(&self, start: &str) -> Result<Vec<(String, u64)>> {
        match &self.0 {
            Place::Disk(path) => disk::list(path, start),
            Place::S3(bucket, key) => bucket.list(&as_prefix(key), start),
        }
    }

    pub(crate) fn open(&self) -> Result<Box<dyn Read + Send>> {
        match &self.0 {
            Place::Disk(path) => Ok(Box::new(std::fs::File::open(path)?)),
            Place::S3(bucket, key) => bucket.get(key),
        }
    }

    /// Fails if anything is at this location.
    pub(crate) fn create(&self, reserve: Reserve) -> Result<Box<dyn Draft>> {
        match &self.0 {
            Place::Disk(path) => Ok(Box::new(disk::NewFile::create(path, reserve)?)),
            Place::S3(bucket, key) => {
                ensure!(!self.is_dir(), "it is a directory: add a name for the file");
                ensure!(!bucket.has(key)?, EXISTS);
                Ok(Box::new(upload::Upload::new(bucket.clone(), key.clone())))
            }
        }
    }

    pub(crate) fn remove(&self) -> Result<()> {
        match &self.0 {
            Place::Disk(path) => Ok(std::fs::remove_file(path)?),
            Place::S3(bucket, key) => bucket.delete(key),
        }
    }
}

const EXISTS: &str = "it exists, and a backup overwrites nothing: choose a new name";

fn as_prefix(key: &str) -> String {
    if key.is_empty() || key.ends_with('/') { key.to_owned() } else { format!("{key}/") }
}

impl fmt::Display for Location {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.0 {
            Place::Disk(path) => write!(f, "{}", path.display()),
            Place::S3(bucket, key) => write!(f, "s3://{}/{key}", bucket.api.name()),
        }
    }
}
