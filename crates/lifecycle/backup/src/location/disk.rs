//! Backup files in a directory.

use std::fs::File;
use std::io::{self, BufReader, ErrorKind, Read, Seek as _, Write};
use std::os::fd::AsRawFd as _;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use anyhow::{Context as _, Result, bail, ensure};
use coracle_files::disk::{Pool, nearest_existing};
use coracle_format::human_size;
use coracle_tasks::locked;
use coracle_volumes::Space;
use rustix::fs::{AtFlags, CWD, Mode, OFlags};
use tempfile::TempPath;

use super::{DISK, Draft, EXISTS, Verify};
use crate::wire::BUFFER_BYTES;

/// So that no single sync of a slow disk outlasts the deadline.
const UNSYNCED_BYTES_MAX: usize = 64 << 20;
/// What stays free on a disk that no node uses.
const OTHER_RESERVE_PERCENT: u64 = 2;
const OTHER_RESERVE_BYTES_MAX: u64 = 256 << 20;

/// On which disks a backup leaves so much free that the kubelet evicts no pod.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Reserve {
    Everywhere,
    /// Those of the store, the kubelet and the images.
    In([Pool; 3]),
}

impl Reserve {
    pub fn for_node(data_dir: &Path) -> io::Result<Self> {
        let pool = |dir: &str| Pool::of(nearest_existing(&data_dir.join(dir)));
        Ok(Self::In([pool("store")?, pool("node/kubelet")?, pool("node/images")?]))
    }

    fn bytes(self, pool: Pool, space: Space) -> u64 {
        match self {
            Self::In(own) if !own.contains(&pool) => {
                (space.total / 100 * OTHER_RESERVE_PERCENT).min(OTHER_RESERVE_BYTES_MAX)
            }
            _ => space.node_reserve(),
        }
    }
}

/// A call that hangs keeps its share of the file, so that closing it does not hang the caller too.
#[derive(Clone)]
pub(super) struct NewFile(Arc<Mutex<Unnamed>>);

struct Unnamed {
    file: File,
    path: PathBuf,
    /// A hidden name, on a file system that has no files without one.
    temporary: Option<TempPath>,
    reserve_bytes: u64,
    unsynced_bytes: usize,
}

impl NewFile {
    pub fn create(path: &Path, reserve: Reserve) -> Result<Self> {
        ensure!(!path.is_dir(), "it is a directory: add a name for the file");
        ensure!(path.symlink_metadata().is_err(), EXISTS);
        let dir = path.parent().context("it has no directory")?;
        let (file, temporary) =
            match rustix::fs::open(dir, OFlags::TMPFILE | OFlags::RDWR | OFlags::CLOEXEC, Mode::RUSR | Mode::WUSR) {
                Ok(file) => (file.into(), None),
                Err(rustix::io::Errno::OPNOTSUPP) => {
                    let named = tempfile::Builder::new().prefix(".coracle-").suffix(".partial").tempfile_in(dir)?;
                    let (file, temporary) = named.into_parts();
                    (file, Some(temporary))
                }
                Err(error) => return Err(io::Error::from(error)).with_context(|| dir.display().to_string()),
            };

        let reserve_bytes = reserve.bytes(Pool::of(dir)?, Space::of(&file)?);
        let unnamed = Unnamed { file, path: path.to_owned(), temporary, reserve_bytes, unsynced_bytes: 0 };
        Ok(Self(Arc::new(Mutex::new(unnamed))))
    }

    /// Returns the same file, to be read from its start.
    pub fn rewound(&self) -> io::Result<Self> {
        self.run(|unnamed| unnamed.file.rewind()).map(|()| self.clone())
    }

    fn run<T: Send + 'static>(
        &self,
        call: impl FnOnce(&mut Unnamed) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let shared = self.0.clone();
        DISK.run(move || call(&mut locked(&shared)))
    }
}

impl Write for NewFile {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let bytes = bytes.to_vec();
        self.run(move |unnamed| unnamed.append(&bytes))
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Read for NewFile {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let mut bytes = vec![0; buffer.len()];
        let (count, bytes) = self.run(move |unnamed| Ok((unnamed.file.read(&mut bytes)?, bytes)))?;
        buffer[..count].copy_from_slice(&bytes[..count]);
        Ok(count)
    }
}

impl Draft for NewFile {
    fn finish(self: Box<Self>, verify: Verify<'_>) -> Result<u64> {
        let bytes = self.run(Unnamed::sync_and_rewind)?;
        let input = BufReader::with_capacity(4 * BUFFER_BYTES, (*self).clone());
        verify(Box::new(input), bytes).context("verify what was written")?;

        DISK.run(move || locked(&self.0).publish())?;
        Ok(bytes)
    }
}

impl Unnamed {
    fn append(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let space = Space::of(&self.file)?;
        if space.total > 0 && space.free < self.reserve_bytes + bytes.len() as u64 {
            let message =
                format!("the disk is too full: a backup leaves {} of it free", human_size(self.reserve_bytes));
            return Err(io::Error::new(ErrorKind::StorageFull, message));
        }

        self.unsynced_bytes += bytes.len();
        if self.unsynced_bytes > UNSYNCED_BYTES_MAX {
            self.sync()?;
        }
        self.file.write(bytes)
    }

    fn sync(&mut self) -> io::Result<()> {
        self.file.sync_all()?;
        self.unsynced_bytes = 0;
        // So that what is verified comes from the disk, and pods keep their cache. It is only advice.
        let _ = rustix::fs::fadvise(&self.file, 0, None, rustix::fs::Advice::DontNeed);
        Ok(())
    }

    /// Returns the size.
    fn sync_and_rewind(&mut self) -> io::Result<u64> {
        self.sync()?;
        self.file.rewind()?;
        Ok(self.file.metadata()?.len())
    }

    fn publish(&mut self) -> Result<()> {
        let named = match self.temporary.take() {
            Some(temporary) => coracle_files::disk::rename_new(&temporary, &self.path),
            None => {
                let unnamed = format!("/proc/self/fd/{}", self.file.as_raw_fd());
                rustix::fs::linkat(CWD, unnamed, CWD, &self.path, AtFlags::SYMLINK_FOLLOW).map_err(io::Error::from)
            }
        };
        match named {
            Err(error) if error.kind() == ErrorKind::AlreadyExists => bail!(EXISTS),
            named => named?,
        }
        self.file.sync_all()?;
        self.path.parent().map(coracle_host::fs::sync_dir).transpose()?;
        Ok(())
    }
}

pub(super) fn list(dir: &Path, start: &str) -> Result<Vec<(String, u64)>> {
    let mut files = Vec::new();
    for entry in std::fs::read_dir(dir)? {
        let entry = entry?;
        let name = entry.file_name().into_string().ok().filter(|name| name.starts_with(start));
        files.extend(name.zip(entry.metadata().ok().filter(|file| file.is_file()).map(|file| file.len())));
    }
    Ok(files)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_backup_stops_before_the_kubelet_evicts() {
        use coracle_well_known::thresholds::{IMAGE_FS_AVAILABLE, NODE_FS_AVAILABLE};
        for total in [1 << 30, 16 << 30, 4 << 40] {
            let space = Space { total, free: total };
            let eviction = NODE_FS_AVAILABLE.of(total).max(IMAGE_FS_AVAILABLE.of(total));
            let own = Reserve::In([Pool(1); 3]);
            assert!(Reserve::Everywhere.bytes(Pool(1), space) > eviction && own.bytes(Pool(1), space) > eviction);
            assert!(own.bytes(Pool(2), space) < eviction);
        }
    }

    #[test]
    fn a_file_appears_only_after_it_was_verified_and_replaces_nothing() -> Result<()> {
        let dir = tempfile::tempdir()?;
        let path = dir.path().join("file");
        let draft = |text: &str| {
            let mut draft = Box::new(NewFile::create(&path, Reserve::In([Pool(0); 3]))?);
            draft.write_all(text.as_bytes())?;
            anyhow::Ok(draft)
        };
        let dropped = draft("a")?;
        let damaged = draft("b")?;
        let first = draft("first")?;
        let second = draft("second")?;
        drop(dropped);
        damaged.finish(&mut |_, _| bail!("damaged")).expect_err("not verified");
        assert!(!path.exists());
        first.finish(&mut |input, _| {
            ensure!(io::read_to_string(input)? == "first");
            Ok(())
        })?;
        assert_eq!(second.finish(&mut |_, _| Ok(())).expect_err("taken meanwhile").to_string(), EXISTS);
        assert_eq!(draft("third").err().map(|error| error.to_string()).as_deref(), Some(EXISTS));
        assert_eq!((std::fs::read_to_string(&path)?.as_str(), dir.path().read_dir()?.count()), ("first", 1));
        Ok(())
    }
}
