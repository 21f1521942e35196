//! Reads the whole body of a request before a backend gets it, so that it has a length and a slow client occupies no
//! backend. A large body goes to a file without a name, which cannot outlive the process.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use coracle_fair_share::Shares;
use coracle_tasks::{locked, warn_limited};
use coracle_well_known::thresholds::IMAGE_FS_AVAILABLE;
use http::StatusCode;
use http_body::Body as _;
use tokio::task::{JoinHandle, spawn_blocking};

use crate::body::Body;
use crate::deadline::Progress;

/// What a request collects in memory before it writes.
const MEMORY_BYTES_MAX: usize = 32 << 10;
const READ_BYTES_MAX: u64 = 128 << 10;
/// Room is taken in these steps, which also bounds the number of files.
const STEP_BYTES: u64 = 4 << 20;

/// The disk space for bodies, which namespaces share.
pub(crate) struct Buffers {
    directory: PathBuf,
    bytes_max: u64,
    shares: Mutex<Shares>,
}

/// A body in a file.
pub(crate) struct Spilled {
    file: Arc<File>,
    room: Room,
    length: u64,
    position: u64,
    reading: Option<JoinHandle<io::Result<Vec<u8>>>>,
}

/// Held until it is dropped.
struct Room {
    buffers: Arc<Buffers>,
    namespace: String,
    bytes: u64,
}

impl Buffers {
    pub fn new(directory: PathBuf, bytes_max: u64) -> Self {
        Self { directory, bytes_max, shares: Mutex::default() }
    }

    /// Returns a body of known length. One that has a length already is streamed if there is no room for it.
    pub async fn read(
        self: &Arc<Self>,
        mut body: Body,
        namespace: &str,
        progress: &Arc<Progress>,
    ) -> Result<Body, StatusCode> {
        let mut spilled = None;
        if let Some(length) = body.size_hint().exact().filter(|length| *length > MEMORY_BYTES_MAX as u64) {
            // A length costs a client nothing, so half of the room is kept for the bodies that cannot do without.
            let Ok(file) = self.create(namespace, length, self.bytes_max / 2).await else { return Ok(body) };
            spilled = Some(file);
        }

        let mut collected = Vec::new();
        while let Some(frame) = std::future::poll_fn(|context| Pin::new(&mut body).poll_frame(context)).await {
            collected.extend_from_slice(&frame.map_err(|error| error.status())?.into_data().unwrap_or_default());
            if collected.len() > MEMORY_BYTES_MAX {
                spilled = Some(self.spill(spilled, std::mem::take(&mut collected), namespace).await?);
            }
        }

        match spilled {
            Some(_) => Ok(Body::spilled(self.spill(spilled, collected, namespace).await?, progress)),
            None => Ok(Body::whole(collected.into(), progress)),
        }
    }

    async fn spill(
        self: &Arc<Self>,
        spilled: Option<Spilled>,
        bytes: Vec<u8>,
        namespace: &str,
    ) -> Result<Spilled, StatusCode> {
        let append = async {
            match spilled {
                Some(spilled) => spilled.append(bytes).await,
                None => self.create(namespace, bytes.len() as u64, self.bytes_max).await?.append(bytes).await,
            }
        };
        append.await.map_err(|error| {
            warn_limited!(%error, object = namespace, "failed to buffer the body of a request");
            StatusCode::SERVICE_UNAVAILABLE
        })
    }

    async fn create(self: &Arc<Self>, namespace: &str, length: u64, capacity: u64) -> io::Result<Spilled> {
        let mut room = Room { buffers: self.clone(), namespace: namespace.to_owned(), bytes: 0 };
        room.grow(length, capacity)?;

        let directory = self.directory.clone();
        let create =
            move || tempfile::tempfile_in(directory).and_then(|file| check_space(&file, length).map(|()| file));
        Ok(Spilled { file: Arc::new(spawn_blocking(create).await??), room, length: 0, position: 0, reading: None })
    }
}

impl Spilled {
    pub fn bytes_left(&self) -> u64 {
        self.length - self.position
    }

    pub fn poll_read(&mut self, context: &mut Context<'_>) -> Poll<io::Result<Bytes>> {
        let length = self.bytes_left().min(READ_BYTES_MAX);
        let reading = self.reading.get_or_insert_with(|| {
            let file = self.file.clone();
            let position = self.position;
            let mut bytes = vec![0; length as usize];
            spawn_blocking(move || file.read_exact_at(&mut bytes, position).map(|()| bytes))
        });

        let read = ready!(Pin::new(reading).poll(context));
        self.reading = None;
        self.position += length;
        Poll::Ready(read?.map(Bytes::from))
    }

    async fn append(mut self, bytes: Vec<u8>) -> io::Result<Self> {
        let position = self.length;
        self.length += bytes.len() as u64;
        self.room.grow(self.length, self.room.buffers.bytes_max)?;

        let write = move || {
            check_space(&self.file, bytes.len() as u64)?;
            self.file.write_all_at(&bytes, position).map(|()| self)
        };
        spawn_blocking(write).await?
    }
}

impl Room {
    fn grow(&mut self, length: u64, capacity: u64) -> io::Result<()> {
        let more = length.saturating_sub(self.bytes).div_ceil(STEP_BYTES).saturating_mul(STEP_BYTES);
        let mut shares = locked(&self.buffers.shares);
        if more > 0 && !shares.leaves_room(&self.namespace, more, capacity) {
            return Err(io::Error::other("the namespace has its share of the space for bodies"));
        }
        shares.add(&self.namespace, more);
        self.bytes += more;
        Ok(())
    }
}

impl Drop for Room {
    fn drop(&mut self) {
        locked(&self.buffers.shares).remove(&self.namespace, self.bytes);
    }
}

/// An upload must not make the kubelet evict pods.
fn check_space(file: &File, bytes: u64) -> io::Result<()> {
    let disk = rustix::fs::fstatvfs(file)?;
    let threshold = IMAGE_FS_AVAILABLE.of(disk.f_blocks * disk.f_frsize);
    let is_enough = disk.f_bavail * disk.f_frsize >= bytes + threshold + threshold / 4;
    if is_enough { Ok(()) } else { Err(io::ErrorKind::StorageFull.into()) }
}
