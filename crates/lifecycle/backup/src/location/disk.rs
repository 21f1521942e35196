//! Backup files in a directory.

use std::fs::File;
use std::io::{self, ErrorKind, Seek as _, Write};
use std::os::fd::AsRawFd as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail, ensure};
use coracle_format::human_size;
use rustix::fs::{AtFlags, CWD, Mode, OFlags};
use tempfile::TempPath;

use super::{Draft, EXISTS, Verify};

/// The space that a backup leaves free: a share of its disk, up to a limit.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Reserve {
    pub percent: u64,
    pub bytes_max: u64,
}

pub(super) struct NewFile {
    file: File,
    path: PathBuf,
    /// A hidden name, on a file system that has no files without one.
    temporary: Option<TempPath>,
    reserve: Reserve,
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
        Ok(Self { file, path: path.to_owned(), temporary, reserve })
    }
}

impl Write for NewFile {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let disk = rustix::fs::fstatvfs(&self.file)?;
        let [total, free] = [disk.f_blocks, disk.f_bavail].map(|blocks| blocks.saturating_mul(disk.f_frsize));
        let reserve = (total / 100 * self.reserve.percent).min(self.reserve.bytes_max);
        // Some file systems report no size.
        if total > 0 && free < reserve + bytes.len() as u64 {
            let message = format!("the disk is too full: a backup leaves {} of it free", human_size(reserve));
            return Err(io::Error::new(ErrorKind::StorageFull, message));
        }
        self.file.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Draft for NewFile {
    fn finish(mut self: Box<Self>, verify: Verify<'_>) -> Result<u64> {
        self.file.sync_all()?;
        // So that what is verified comes from the disk. It is only advice.
        let _ = rustix::fs::fadvise(&self.file, 0, None, rustix::fs::Advice::DontNeed);
        self.file.rewind()?;
        let bytes = self.file.metadata()?.len();
        verify(Box::new(self.file.try_clone()?), bytes).context("verify what was written")?;
        let named = match self.temporary {
            Some(temporary) => temporary.persist_noclobber(&self.path).map_err(|error| error.error),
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
        Ok(bytes)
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

    const NONE: Reserve = Reserve { percent: 0, bytes_max: 0 };

    #[test]
    fn a_file_appears_only_after_it_was_verified_and_replaces_nothing() -> Result<()> {
        let dir = tempfile::tempdir()?;
        let path = dir.path().join("file");
        let draft = |text: &str| {
            let mut draft = Box::new(NewFile::create(&path, NONE)?);
            draft.write_all(text.as_bytes())?;
            anyhow::Ok(draft)
        };
        let (dropped, damaged, first, second) = (draft("a")?, draft("b")?, draft("first")?, draft("second")?);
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
