//! Downloads a layer to a file, from other nodes first, resuming after interruptions.

use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

use coracle_files::disk::Usage;
use coracle_host::{Context, fs as host_fs};
use tokio::sync::Semaphore;

use crate::arrival::{Announcer, Arrived};
use crate::blobs::{RangeRequests, Sending, Supplier};
use crate::digest::{Hasher, Hashing};
use crate::manifest::Descriptor;
use crate::progress::{Progress, Transfer};
use crate::registry::Failures;
use crate::retry::Backoff;
use crate::session::Session;
use crate::sharing::SharedLayer;
use crate::{Digest, Error, LayerState, Result, blocking, ranges};

/// The types of Btrfs, ZFS, bcachefs and F2FS, on which a file may take less than its size.
const COMPRESSING_FILE_SYSTEMS: [u32; 4] = [0x9123_683e, 0x2fc1_2fc1, 0xca45_1a4e, 0xf2f5_2010];

/// The first failure among the layers of a pull. It stops the other downloads.
#[derive(Default)]
pub(crate) struct FirstError(OnceLock<Error>);

impl FirstError {
    pub fn record(&self, error: Error) {
        self.0.get_or_init(|| error);
    }

    pub fn check(&self) -> Result<()> {
        self.0.get().cloned().map_or(Ok(()), Err)
    }
}

/// The download of one layer.
pub(crate) struct Download<'a> {
    pub supplier: Supplier<'a>,
    /// The other nodes, which are asked before the supplier.
    pub shared: Option<SharedLayer>,
    pub layer: &'a Descriptor,
    /// The pull's free connections, and how many more layers it may read from other nodes.
    pub connections: &'a Semaphore,
    pub shared_reads: &'a Semaphore,
    pub first_error: &'a FirstError,
    pub progress: &'a Progress,
}

/// Where the bytes of a layer have come from.
struct Senders<'a> {
    /// The endpoint of the latest response.
    last: Option<&'a Session<'a>>,
    /// Whether earlier bytes are from another response, another node or an earlier pull.
    is_mixed: bool,
    /// The endpoints that have sent a wrong layer.
    excluded: Failures,
}

impl Download<'_> {
    /// Downloads and verifies the layer, continuing with what `path` already holds.
    pub async fn run(&self, path: &Path, announcer: Announcer) -> Result<()> {
        if let Some(content) = self.layer.inline_content() {
            return Ok(std::fs::write(path, content).context(|| format!("write {}", path.display()))?);
        }
        let mut partial = Partial::open(path.to_owned(), self.layer.digest.hasher(), announcer).await?;
        partial.announce(false);
        let result = self.fill(&mut partial).await;
        partial.announce(result.is_ok());
        // Only an interrupted download is worth keeping, not what a full disk or a faulty registry left.
        if result.as_ref().is_err_and(|error| partial.length == 0 || !matches!(error, Error::Registry(_))) {
            host_fs::remove_all(path)?;
        }
        result
    }

    async fn fill(&self, partial: &mut Partial) -> Result<()> {
        let digest = &self.layer.digest;
        let resumed_at = partial.length;
        partial.check_room(self.layer)?;
        if let Some(shared) = &self.shared {
            let _permit = self.shared_reads.acquire().await;
            let chunks = shared.pull.clone().read(shared.index, resumed_at..self.layer.size);
            match self.append(partial, Sending::from_node(resumed_at, chunks)).await {
                Ok(()) | Err(Error::Registry(_)) => {}
                Err(error) => return Err(error),
            }
        }
        let has_shared_bytes = partial.length > resumed_at;
        let dir = partial.path.with_file_name("");
        let ranges = RangeRequests::new(&dir, self.connections);
        let mut senders = Senders { last: None, is_mixed: partial.length > 0, excluded: Failures::default() };
        let mut has_started_again = false;
        loop {
            let error = match self.complete(partial, &ranges, &mut senders).await {
                Ok(()) if partial.matches(digest) => return Ok(()),
                Ok(()) => Error::Corrupt(format!("layer {digest} does not match its digest")),
                Err(error @ Error::Corrupt(_)) if senders.last.is_some() => error,
                Err(error) => return Err(error),
            };
            self.first_error.check()?;
            if let Some(session) = senders.last
                && !senders.is_mixed
            {
                session.pass_over(&error);
            }

            // An endpoint gets a second chance unless it has sent the whole layer over one connection.
            if !has_started_again && (senders.is_mixed || ranges.were_sent()) {
                if let Some(shared) = &self.shared
                    && has_shared_bytes
                {
                    shared.pull.reject();
                }
                ranges.stop();
                has_started_again = true;
            } else if let Some(session) = senders.last {
                senders.excluded.push(session, error);
            } else {
                return Err(error);
            }
            partial.clear(digest)?;
            senders.is_mixed = false;
        }
    }

    /// Gets the rest from the supplier.
    async fn complete<'a>(
        &'a self,
        partial: &mut Partial,
        ranges: &'a RangeRequests<'a>,
        senders: &mut Senders<'a>,
    ) -> Result<()> {
        let mut backoff = Backoff::default();
        let mut furthest = partial.length;
        while partial.length < self.layer.size || partial.length == 0 {
            senders.last = None;
            self.first_error.check()?;
            let sending = self.supplier.layer(self.layer, partial.length, &senders.excluded, ranges).await?;
            senders.last = sending.session;
            senders.is_mixed = sending.start > 0;
            let reason = match self.append(partial, sending).await {
                Err(Error::Registry(reason)) => reason,
                result => return result,
            };
            tracing::debug!(layer = %self.layer.digest, reason, "resuming an interrupted download");
            if ranges.were_sent() {
                ranges.stop();
            }
            if partial.length > furthest {
                (backoff, furthest) = (Backoff::default(), partial.length);
            } else if !senders.last.is_some_and(|session| session.pass_over(&reason)) && !backoff.wait(None).await {
                return Err(Error::Registry(reason));
            }
        }
        Ok(())
    }

    async fn append(&self, partial: &mut Partial, sending: Sending<'_>) -> Result<()> {
        let Descriptor { digest, size, .. } = self.layer;
        let Sending { start, chunks, further, .. } = sending;
        if start != partial.length {
            partial.clear(digest)?;
            if start != 0 {
                return Err(Error::Registry(format!("the registry sent the wrong range of layer {digest}")));
            }
        }

        let mut write = |chunk: &[u8]| {
            self.first_error.check()?;
            if partial.length + chunk.len() as u64 > *size {
                return Err(Error::Corrupt(format!("layer {digest} is larger than its manifest says")));
            }
            partial.write(chunk)?;
            self.progress.report(digest, Transfer::Bytes { done: partial.length, total: *size });
            if let Some(shared) = self.shared.as_ref().filter(|_| !partial.is_resumed) {
                shared.report(LayerState::Arriving { file: partial.file.clone(), length: partial.length, size: *size });
            }
            Ok(())
        };
        ranges::download(chunks, start..*size, further, &mut write).await?;
        if partial.length < *size {
            return Err(Error::Registry(format!("layer {digest} is shorter than its manifest says")));
        }
        Ok(())
    }
}

/// A file that is being downloaded, with the digest of its content so far.
struct Partial {
    path: PathBuf,
    file: Arc<File>,
    length: u64,
    hasher: Hasher,
    /// Whether an earlier pull, which may have been from another repository, wrote the beginning.
    is_resumed: bool,
    /// `None` once bytes that were announced have been discarded.
    announcer: Option<Announcer>,
}

impl Partial {
    async fn open(path: PathBuf, hasher: Hasher, announcer: Announcer) -> Result<Self> {
        blocking(move || {
            let action = || format!("open {}", path.display());
            let file = File::options().read(true).write(true).create(true).truncate(false).open(&path);
            let mut reader = Hashing::new(file.context(action)?, hasher);
            std::io::copy(&mut reader, &mut std::io::sink()).context(action)?;
            let Hashing { inner: file, hasher, bytes: length } = reader;
            Ok(Self { path, file: Arc::new(file), length, hasher, is_resumed: length > 0, announcer: Some(announcer) })
        })
        .await
    }

    /// Fails if the rest of the archive surely does not fit, even with the space that is reserved for root.
    fn check_room(&self, layer: &Descriptor) -> Result<()> {
        let needed = layer.size.saturating_sub(self.length);
        let Some(free) = Usage::of_file(&self.file).ok().and_then(Usage::free_for_root) else { return Ok(()) };
        let may_shrink = || {
            let is_compressed = ["gzip", "zstd"].iter().any(|suffix| layer.media_type.ends_with(suffix));
            let kind = rustix::fs::fstatfs(&self.file).map(|stat| stat.f_type as u32);
            !is_compressed && kind.ok().is_none_or(|kind| COMPRESSING_FILE_SYSTEMS.contains(&kind))
        };
        if needed <= free || may_shrink() {
            return Ok(());
        }

        let dir = self.path.parent().unwrap_or(&self.path).display();
        let action = format!("download layer {}, which needs {needed} bytes where {dir} has {free}", layer.digest);
        Err(coracle_host::Error::new(action, nix::libc::ENOSPC).into())
    }

    fn write(&mut self, chunk: &[u8]) -> Result<()> {
        self.file.write_all_at(chunk, self.length).context(|| format!("write {}", self.path.display()))?;
        self.hasher.update(chunk);
        self.length += chunk.len() as u64;
        self.announce(false);
        Ok(())
    }

    fn announce(&self, is_verified: bool) {
        if let Some(announcer) = &self.announcer {
            announcer.send_replace(Arrived { file: Some(self.file.clone()), length: self.length, is_verified });
        }
    }

    fn clear(&mut self, digest: &Digest) -> Result<()> {
        self.announcer = None;
        self.file.set_len(0).context(|| format!("write {}", self.path.display()))?;
        (self.length, self.hasher, self.is_resumed) = (0, digest.hasher(), false);
        Ok(())
    }

    fn matches(&self, digest: &Digest) -> bool {
        self.hasher.clone().finish() == *digest
    }
}
