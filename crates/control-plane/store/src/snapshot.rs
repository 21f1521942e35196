//! Writing down everything that there is, so that the log before it can go. Done by a thread of its own, from entries that are
//! shared with memory.

use std::fs::File;
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;

use crate::frame::{End, Frame, Header, Kind};
use crate::record::{self, Facts, Row};
use crate::{Entry, Key, Revision, Seal, StoreError, files};

/// A frame ends after so much.
const FRAME_BYTES: usize = 256 << 10;

/// Every collection with its entries, at one revision.
pub(crate) type State = Vec<(Arc<str>, Vec<Arc<Entry>>)>;

pub(crate) struct Job {
    pub(crate) folder: PathBuf,
    pub(crate) generation: u64,
    pub(crate) facts: Facts,
    /// Collections whose writes may be lost by a crash.
    pub(crate) relaxed: Vec<(Arc<str>, Revision)>,
    pub(crate) state: State,
    pub(crate) seal: Option<Arc<dyn Seal>>,
}

/// A job that is being done.
pub(crate) struct Running {
    pub(crate) generation: u64,
    cancelled: Arc<AtomicBool>,
    thread: JoinHandle<Result<(), StoreError>>,
}

impl Running {
    pub(crate) fn start(job: Job) -> io::Result<Self> {
        let (generation, cancelled) = (job.generation, Arc::new(AtomicBool::new(false)));
        let told = Arc::clone(&cancelled);
        let thread = std::thread::Builder::new().name("store-snapshot".to_owned()).spawn(move || job.run(&told))?;
        Ok(Self { generation, cancelled, thread })
    }

    pub(crate) fn is_finished(&self) -> bool {
        self.thread.is_finished()
    }

    /// Waits for the end.
    pub(crate) fn finish(self) -> Result<(), StoreError> {
        self.thread.join().unwrap_or(Err(StoreError::Closed))
    }

    /// Gives up; nothing is left of it.
    pub(crate) fn cancel(self) {
        self.cancelled.store(true, Ordering::Relaxed);
        let _ = self.thread.join();
    }
}

impl Job {
    pub(crate) fn run(self, cancelled: &AtomicBool) -> Result<(), StoreError> {
        let path = files::snapshot(&self.folder, self.generation);
        let mut refused = None;
        let made = files::create(&path, |file| {
            self.write(file, cancelled).map_err(|error| match error {
                Trouble::Io(error) => error,
                Trouble::Seal(error) => {
                    refused = Some(error);
                    io::Error::other("sealed")
                }
            })
        });
        match (made, refused) {
            (Ok(_), _) => Ok(()),
            (Err(_), Some(error)) => Err(error),
            (Err(error), None) => Err(files::failure(&path, &error)),
        }
    }

    fn write(&self, file: &File, cancelled: &AtomicBool) -> Result<(), Trouble> {
        let header = Header {
            kind: Kind::Snapshot,
            generation: self.generation,
            salt: crate::log::salt(),
            revision: self.facts.revision,
            previous: End::default(),
        };
        let (bytes, end) = header.encode();
        let mut out = Out { file, frame: Frame::default(), salt: header.salt, end };
        out.file.write_all(&bytes)?;
        let mut payload = out.begin(self.facts);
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
                    payload = out.begin(self.facts);
                }
            }
        }
        out.end()?;
        out.begin(Facts { last: true, ..self.facts });
        Ok(out.end()?)
    }

    fn write_entry(&self, collection: &Arc<str>, entry: &Entry, out: &mut Vec<u8>) -> Result<(), Trouble> {
        let key = Key::new(Arc::clone(collection), entry.name.clone().unwrap_or_default());
        let sealed = match &self.seal {
            Some(seal) => {
                seal.seal(&key, &entry.value)
                    .map_err(|detail| Trouble::Seal(StoreError::Seal { key: key.clone(), detail }))?
                    .value
            }
            None => None,
        };
        Row { key: &key, entry: Some(entry), sealed: sealed.as_deref(), revision: entry.modified }.encode(out);
        Ok(())
    }
}

enum Trouble {
    Io(io::Error),
    Seal(StoreError),
}

impl From<io::Error> for Trouble {
    fn from(error: io::Error) -> Self {
        Self::Io(error)
    }
}

struct Out<'a> {
    file: &'a File,
    frame: Frame,
    salt: u64,
    end: End,
}

impl Out<'_> {
    fn begin(&mut self, facts: Facts) -> &mut Vec<u8> {
        let payload = self.frame.begin();
        facts.encode(payload);
        payload
    }

    fn end(&mut self) -> io::Result<()> {
        let (bytes, end) = self.frame.end(self.salt, self.end);
        self.end = end;
        self.file.write_all(bytes)
    }
}

/// Whether a snapshot of so many bytes fits on the disk of `folder` with something to spare, once `more` bytes are given up.
pub(crate) fn fits(folder: &Path, bytes: u64, more: u64) -> bool {
    const SPARE_BYTES: u64 = 512 << 10;
    free_bytes(folder).is_some_and(|free| free + more > bytes + bytes / 4 + SPARE_BYTES)
}

/// Room that is left on the disk of `folder`, also what is for root alone; `None` where nobody says.
pub(crate) fn free_bytes(folder: &Path) -> Option<u64> {
    rustix::fs::statvfs(folder).ok().map(|disk| disk.f_bfree * disk.f_frsize)
}
