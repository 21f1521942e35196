//! Downloads a layer to a file, from other nodes first, resuming after interruptions.

use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

use coracle_files::disk::Usage;
use coracle_host::{Context, fs as host_fs};
use futures::TryStreamExt;

use crate::arrival::{Announcer, Arrived};
use crate::blobs::{FirstRequests, RangeRequests, Supplier};
use crate::digest::{Hasher, Hashing};
use crate::manifest::Descriptor;
use crate::progress::{Progress, Transfer};
use crate::range_parts::Body;
use crate::retry::Backoff;
use crate::sharing::SharedLayer;
use crate::{Digest, Error, LayerState, Result, blocking};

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
    /// The layer's place in the image.
    pub index: usize,
    pub first_requests: &'a FirstRequests,
    pub first_error: &'a FirstError,
    pub progress: &'a Progress,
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
            let chunks = shared.pull.clone().read(shared.index, resumed_at..self.layer.size);
            match self.append(partial, (resumed_at, chunks)).await {
                Ok(()) | Err(Error::Registry(_)) => {}
                Err(error) => return Err(error),
            }
        }
        let unproven = partial.length;
        let dir = partial.path.with_file_name("");
        let ranges = RangeRequests::new(&dir, self.first_requests);
        self.complete(partial, &ranges).await?;

        // The supplier gets a second chance unless it has sent the whole layer over one connection.
        let has_other_cause = ranges.were_sent() || unproven > 0;
        if has_other_cause && !partial.matches(digest) {
            if let Some(shared) = &self.shared
                && unproven > resumed_at
            {
                shared.pull.reject();
            }
            ranges.stop();
            partial.clear(digest)?;
            self.complete(partial, &ranges).await?;
        }
        if !partial.matches(digest) {
            return Err(Error::Corrupt(format!("layer {digest} does not match its digest")));
        }
        Ok(())
    }

    /// Gets the rest from the supplier.
    async fn complete(&self, partial: &mut Partial, ranges: &RangeRequests<'_>) -> Result<()> {
        let mut backoff = Backoff::default();
        let mut furthest = partial.length;
        while partial.length < self.layer.size || partial.length == 0 {
            self.first_error.check()?;
            let response = self.supplier.layer(self.layer, partial.length, ranges).await?;
            self.first_requests.settle(self.index);
            let reason = match self.append(partial, response).await {
                Err(Error::Registry(reason)) => reason,
                result => return result,
            };
            tracing::debug!(layer = %self.layer.digest, reason, "resuming an interrupted download");
            if ranges.were_sent() {
                ranges.stop();
            }
            if partial.length > furthest {
                (backoff, furthest) = (Backoff::default(), partial.length);
            } else if !backoff.wait(None).await {
                return Err(Error::Registry(reason));
            }
        }
        Ok(())
    }

    async fn append(&self, partial: &mut Partial, (start, mut chunks): (u64, Body<'_>)) -> Result<()> {
        let Descriptor { digest, size, .. } = self.layer;
        if start != partial.length {
            partial.clear(digest)?;
            if start != 0 {
                return Err(Error::Registry(format!("the registry sent the wrong range of layer {digest}")));
            }
        }
        while let Some(chunk) = chunks.try_next().await? {
            self.first_error.check()?;
            if partial.length + chunk.len() as u64 > *size {
                return Err(Error::Corrupt(format!("layer {digest} is larger than its manifest says")));
            }
            partial.write(&chunk)?;
            self.progress.report(digest, Transfer::Bytes { done: partial.length, total: *size });
            if let Some(shared) = self.shared.as_ref().filter(|_| !partial.is_resumed) {
                shared.report(LayerState::Arriving { file: partial.file.clone(), length: partial.length, size: *size });
            }
        }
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
