//! Notices that files of an open store have been deleted, replaced or damaged, and writes them again from memory.

use std::fs::{File, Metadata};
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use super::Disk;
use crate::files::{self, failure};
use crate::frame::{End, Header, HeaderError, Reader};
use crate::lock::DirLock;
use crate::log::Log;
use crate::mark::{Mark, MarkState};
use crate::record::Payload;
use crate::snapshot::{self, State};
use crate::{Revision, StoreError};

const EIO: i32 = 5;

impl Disk {
    /// Brings back the directory and the files that hold no data. Returns whether the data needs [`Disk::rewrite`].
    ///
    /// A file that cannot be examined, as when the process has no descriptor left, does not count as lost.
    pub(crate) fn check_files(&mut self) -> Result<bool, StoreError> {
        if matches!(is_at(&self.open_dir, &self.dir), Ok(false)) {
            self.restore_directory()?;
        }
        let dir = &self.dir;

        if matches!(DirLock::path(dir).try_exists(), Ok(false)) {
            self.renewed_lock = Some(DirLock::take(dir)?);
        }
        if matches!(is_at(self.mark.file(), &Mark::path(dir)), Ok(false))
            || matches!(Mark::read(dir), Ok(MarkState::Missing | MarkState::Damaged))
        {
            self.mark = Mark::open(dir, self.checkpoint.revision).map_err(|error| failure(dir, &error))?;
        }
        self.unsynced.forget_if_deleted();

        // Reading all checksums takes too long to do unasked.
        let asked_at = DirLock::changed_at(dir);
        if asked_at != self.checked_at {
            self.checked_at = asked_at;
            self.is_damaged = matches!(self.has_valid_checksums(), Ok(false));
        }
        Ok(self.is_damaged || matches!(self.has_data_files(), Ok(false)))
    }

    /// Replaces all logs and snapshots with a snapshot of `state`, which must hold every write up to `revision`.
    pub(crate) fn rewrite(&mut self, state: State, bytes: u64, revision: Revision) -> Result<(), StoreError> {
        self.cancel_snapshot();
        self.release_reserve_for_snapshot(bytes);
        if snapshot::free_bytes(&self.dir).is_some() && !snapshot::fits(&self.dir, bytes, 0) {
            return Err(StoreError::DiskFull { path: self.dir.clone() });
        }

        let io = |error: io::Error| failure(&self.dir, &error);
        let present = files::list(&self.dir).map_err(io)?;
        let generation = present.keys().fold(self.generation, |newest, found| newest.max(*found)) + 1;
        let edition = self.current_edition();
        let mut job = self.job(state);
        job.generation = generation;
        job.checkpoint.revision = job.checkpoint.revision.max(revision.0);
        let checkpoint = job.checkpoint;
        job.run(&false.into())?;
        // The snapshot comes first: after a crash here, `--accept-data-loss` finds all data in it.
        self.log = Log::create(&self.dir, generation, checkpoint.revision, End::default()).map_err(|error| {
            files::remove(&self.dir, generation);
            io(error)
        })?;

        self.generation = generation;
        self.snapshot = generation;
        self.verified = generation;
        self.checkpoint = checkpoint;
        self.edition = Some(edition);
        self.is_damaged = false;
        self.older.clear();
        self.unsynced.remove();
        present.keys().for_each(|generation| files::remove(&self.dir, *generation));
        self.log.set_headroom(self.log_headroom_bytes);
        Ok(())
    }

    /// Creates a deleted directory again. One that was moved or unmounted still holds the data, so nothing may take its
    /// place, and neither may the files of another store be overwritten.
    fn restore_directory(&mut self) -> Result<(), StoreError> {
        let io = |error: io::Error| failure(&self.dir, &error);
        let refuse = |detail: &str| Err(StoreError::Io { path: self.dir.clone(), detail: detail.to_owned() });
        if self.open_dir.metadata().map_err(io)?.nlink() > 0 {
            return refuse("the directory has been moved or unmounted; put it back");
        }
        if crate::opening::exists(&self.dir) {
            return refuse("the directory has been replaced; restart to use the data that it holds now");
        }

        match std::fs::create_dir(&self.dir) {
            Err(error) if error.kind() != ErrorKind::AlreadyExists => return Err(io(error)),
            _ => {}
        }
        let parent = self.dir.parent().filter(|parent| !parent.as_os_str().is_empty());
        File::open(parent.unwrap_or(Path::new("."))).and_then(|parent| parent.sync_all()).map_err(io)?;
        self.open_dir = File::open(&self.dir).map_err(io)?;
        Ok(())
    }

    /// Returns whether the newest snapshot and the logs after it are there, and writes still reach the last one.
    fn has_data_files(&self) -> io::Result<bool> {
        let snapshot = (self.snapshot > 1).then(|| files::snapshot(&self.dir, self.snapshot));
        let logs = (self.snapshot..=self.generation).map(|generation| files::log(&self.dir, generation));
        for path in logs.chain(snapshot) {
            if !Header::begins(&path)? {
                return Ok(false);
            }
        }
        let log = self.log.file();
        Ok(is_at(log, self.log.path())? && log.metadata()?.len() >= self.log.end().bytes)
    }

    /// Returns whether the newest snapshot and the logs after it can be read to their ends.
    fn has_valid_checksums(&self) -> io::Result<bool> {
        // The header of each log has the end of the one before.
        let mut expected = self.log.end();
        for generation in (self.snapshot..=self.generation).rev() {
            match read_to_end(&files::log(&self.dir, generation))? {
                Some((header, end, _)) if end.bytes >= expected.bytes => expected = header.previous,
                _ => return Ok(false),
            }
        }

        let snapshot = files::snapshot(&self.dir, self.snapshot);
        Ok(self.snapshot <= 1 || read_to_end(&snapshot)?.is_some_and(|(_, _, is_last)| is_last))
    }
}

/// Returns a file's header, the end of its valid frames, and whether the last of these is marked as the last.
fn read_to_end(path: &Path) -> io::Result<Option<(Header, End, bool)>> {
    let mut is_last = false;
    let read = Reader::open(path).and_then(|(header, mut reader)| {
        while let Some(payload) = reader.next()? {
            is_last = Payload::open(payload).is_some_and(|(checkpoint, _)| checkpoint.last);
        }
        Ok((header, reader.end()))
    });
    match read {
        Ok((header, end)) => Ok(Some((header, end, is_last))),
        // A disk reports a bad sector as `EIO`.
        Err(HeaderError::Io(error)) if error.raw_os_error() != Some(EIO) => Err(error),
        Err(_) => Ok(None),
    }
}

/// Returns whether `path` still leads to an open file.
fn is_at(file: &File, path: &Path) -> io::Result<bool> {
    let identity = |metadata: Metadata| (metadata.dev(), metadata.ino());
    match std::fs::metadata(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(false),
        found => Ok(identity(found?) == identity(file.metadata()?)),
    }
}
