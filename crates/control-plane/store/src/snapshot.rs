//! Writes a snapshot of the whole state so that older logs can be removed. Runs on its own thread, sharing the entries
//! with the in-memory state.

use std::fs::File;
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;

use coracle_tasks::spawn_thread;

use crate::frame::{End, Frame, Header, Kind};
use crate::record::{self, Checkpoint, Row};
use crate::{Encryptor, Entry, Key, Revision, SealError, StoreError, files};

/// A frame is finished once its payload reaches this size.
const FRAME_BYTES: usize = 256 << 10;

/// Every collection with its entries, at one revision.
pub(crate) type State = Vec<(Arc<str>, Vec<Arc<Entry>>)>;

pub(crate) struct SnapshotJob {
    pub(crate) dir: PathBuf,
    pub(crate) generation: u64,
    pub(crate) checkpoint: Checkpoint,
    /// Collections whose writes may be lost in a crash.
    pub(crate) relaxed: Vec<(Arc<str>, Revision)>,
    pub(crate) state: State,
    pub(crate) seal: Option<Arc<dyn Encryptor>>,
}

/// A snapshot being written in the background.
pub(crate) struct SnapshotTask {
    pub(crate) generation: u64,
    cancelled: Arc<AtomicBool>,
    thread: JoinHandle<Result<(), StoreError>>,
}

impl SnapshotTask {
    pub(crate) fn start(job: SnapshotJob) -> io::Result<Self> {
        let generation = job.generation;
        let cancelled = Arc::new(AtomicBool::new(false));
        let flag = Arc::clone(&cancelled);
        let thread = spawn_thread("store-snapshot", move || job.run(&flag))?;
        Ok(Self { generation, cancelled, thread })
    }

    pub(crate) fn is_finished(&self) -> bool {
        self.thread.is_finished()
    }

    /// Waits for the snapshot to finish.
    pub(crate) fn finish(self) -> Result<(), StoreError> {
        self.thread.join().unwrap_or(Err(StoreError::Closed))
    }

    /// Aborts the snapshot and removes its partial file.
    pub(crate) fn cancel(self) {
        self.cancelled.store(true, Ordering::Relaxed);
        let _ = self.thread.join();
    }
}

impl SnapshotJob {
    pub(crate) fn run(self, cancelled: &AtomicBool) -> Result<(), StoreError> {
        let path = files::snapshot(&self.dir, self.generation);
        let mut seal_error = None;
        let result = files::create(&path, |file| {
            self.write(file, cancelled).map_err(|error| match error {
                WriteError::Io(error) => error,
                WriteError::Encryption(error) => {
                    seal_error = Some(error);
                    io::Error::other("sealed")
                }
            })
        });
        match (result, seal_error) {
            (Ok(_), _) => Ok(()),
            (Err(_), Some(error)) => Err(error),
            (Err(error), None) => Err(files::failure(&path, &error)),
        }
    }

    fn write(&self, file: &File, cancelled: &AtomicBool) -> Result<(), WriteError> {
        let header = Header {
            kind: Kind::Snapshot,
            generation: self.generation,
            salt: crate::log::salt(),
            revision: self.checkpoint.revision,
            previous: End::default(),
        };
        let (bytes, end) = header.encode();
        let mut out = FrameWriter { file, frame: Frame::default(), salt: header.salt, end };
        out.file.write_all(&bytes)?;
        let mut payload = out.begin(self.checkpoint);
        for (collection, floor) in &self.relaxed {
            record::relaxed(payload, collection, *floor);
        }
        for (collection, entries) in &self.state {
            for entry in entries {
                self.write_entry(collection, entry, payload)?;
                if payload.len() >= FRAME_BYTES {
                    out.end()?;
                    if cancelled.load(Ordering::Relaxed) {
                        return Err(io::Error::from(io::ErrorKind::Interrupted).into());
                    }
                    payload = out.begin(self.checkpoint);
                }
            }
        }
        out.end()?;
        out.begin(Checkpoint { last: true, ..self.checkpoint });
        Ok(out.end()?)
    }

    fn write_entry(&self, collection: &Arc<str>, entry: &Entry, out: &mut Vec<u8>) -> Result<(), WriteError> {
        let key = Key::new(Arc::clone(collection), entry.name.clone().unwrap_or_default());
        let sealed = match &self.seal {
            Some(seal) => {
                seal.seal(&key, &entry.value)
                    .map_err(|SealError(detail)| {
                        WriteError::Encryption(StoreError::Encryption { key: key.clone(), detail })
                    })?
                    .value
            }
            None => None,
        };
        Row { key: &key, entry: Some(entry), sealed: sealed.as_deref(), revision: entry.modified }.encode(out);
        Ok(())
    }
}

enum WriteError {
    Io(io::Error),
    Encryption(StoreError),
}

impl From<io::Error> for WriteError {
    fn from(error: io::Error) -> Self {
        Self::Io(error)
    }
}

struct FrameWriter<'a> {
    file: &'a File,
    frame: Frame,
    salt: u64,
    end: End,
}

impl FrameWriter<'_> {
    fn begin(&mut self, checkpoint: Checkpoint) -> &mut Vec<u8> {
        let payload = self.frame.begin();
        checkpoint.encode(payload);
        payload
    }

    fn end(&mut self) -> io::Result<()> {
        let (bytes, end) = self.frame.end(self.salt, self.end);
        self.end = end;
        self.file.write_all(bytes)
    }
}

/// Returns whether a snapshot of `bytes` fits, with some margin, on the disk of `dir` once `releasable` more bytes are
/// freed.
pub(crate) fn fits(dir: &Path, bytes: u64, releasable: u64) -> bool {
    const SPARE_BYTES: u64 = 512 << 10;
    free_bytes(dir).is_some_and(|free| free + releasable > bytes + bytes / 4 + SPARE_BYTES)
}

/// Returns the free space on the disk of `dir`, including blocks reserved for root, or `None` if it is unknown.
pub(crate) fn free_bytes(dir: &Path) -> Option<u64> {
    coracle_files::disk::Usage::of(dir).ok()?.free_for_root()
}
