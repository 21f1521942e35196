//! The sources of a Dockerfile's `ADD` that are more than files: archives and URLs.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{BufReader, Read, Seek, Write};
use std::path::{Path, PathBuf};

use coracle_host::Context;

use crate::archive::Reader;
use crate::compression::decompress;
use crate::digest::Hasher;
use crate::hosts::Endpoint;
use crate::http::{Client, next_chunk};
use crate::{Digest, Error, ImageStore, Result, layer};

/// Extracts a tar archive, plain or compressed with gzip, zstd, xz or bzip2, into the empty directory `dir`.
///
/// Returns the directories that have an entry of their own, or `None` if the file is no such archive.
pub fn extract_archive(file: &File, dir: &Path) -> Result<Option<BTreeSet<PathBuf>>> {
    if !open_archive(file).is_ok_and(|stream| matches!(Reader::new(stream).next_entry(), Ok(Some(_)))) {
        return Ok(None);
    }
    Ok(Some(layer::unpack(open_archive(file)?, dir, &[], Hasher::default())?.directories))
}

fn open_archive(mut file: &File) -> Result<Box<dyn Read + Send + '_>> {
    let mut magic = Vec::new();
    let read = file.rewind().and_then(|()| file.take(10).read_to_end(&mut magic)).and_then(|_| file.rewind());
    read.context(|| "read an archive".into())?;
    match magic.as_slice() {
        [0xfd, b'7', b'z', b'X', b'Z', 0, ..] => Ok(Box::new(lzma_rust2::XzReader::new(BufReader::new(file), true))),
        [b'B', b'Z', b'h', _, b'1', b'A', b'Y', b'&', b'S', b'Y'] => {
            Ok(Box::new(bzip2::read::MultiBzDecoder::new(file)))
        }
        _ => decompress(file),
    }
}

impl ImageStore {
    /// Downloads a URL into `file`, through the store's proxies. Fails if the content does not match `checksum`.
    ///
    /// `authorization` is the value of that header for the URL's own server, and does not follow a redirect to another.
    #[coracle_tasks::boxed]
    pub async fn download(
        &self,
        location: &str,
        authorization: Option<&str>,
        checksum: Option<&Digest>,
        mut file: File,
    ) -> Result<()> {
        let (mut body, name) =
            Client::new(self.config(), &Endpoint::default()).pooled.get(location, authorization).await?;
        let mut hasher = checksum.map(Digest::hasher).unwrap_or_default();
        while let Some(chunk) = next_chunk(&mut body).await? {
            hasher.update(&chunk);
            file.write_all(&chunk).context(|| format!("store {name}"))?;
        }
        match (hasher.finish(), checksum) {
            (actual, Some(expected)) if actual != *expected => {
                Err(Error::Corrupt(format!("digest mismatch: {name} is {actual}, not {expected}")))
            }
            _ => Ok(()),
        }
    }
}
