//! Writes a temporary file and renames it, so that readers and crashes see the old content or the new.

use std::fs::File;
use std::io::{self, ErrorKind, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

/// What is left of a replacement after a power failure. It always survives the end of the process.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Durability {
    /// Nothing is synced: the file may be old, new or empty.
    Cached,
    /// The content is synced: the file is old or new, but whole.
    Whole,
    /// The directory is synced too: the file is new.
    Synced,
}

/// The replacement or creation of one file. Two writers must not share a temporary file. Async code may use it: other
/// tasks move to another thread while it waits for the disk.
#[derive(Debug)]
#[must_use]
pub struct Replace<'a> {
    path: &'a Path,
    temporary: PathBuf,
    mode: u32,
    durability: Durability,
}

impl<'a> Replace<'a> {
    /// Writes through `PATH.tmp`, with the mode that the umask leaves of 0666.
    pub fn new(path: &'a Path, durability: Durability) -> Self {
        Self { path, temporary: path.with_added_extension("tmp"), mode: 0o666, durability }
    }

    /// Writes through another file of the same file system.
    pub fn via(self, temporary: impl Into<PathBuf>) -> Self {
        Self { temporary: temporary.into(), ..self }
    }

    /// Creates the file with what the umask leaves of `mode`.
    pub fn mode(self, mode: u32) -> Self {
        Self { mode, ..self }
    }

    /// Replaces the content. A failure leaves no temporary file.
    pub fn write(self, content: &[u8]) -> io::Result<()> {
        self.write_with(|mut file| file.write_all(content)).map(drop)
    }

    /// Like [`Self::write`], with the content that `fill` writes. Returns the file, open for reading and writing.
    pub fn write_with<E: From<io::Error>>(self, fill: impl FnOnce(&File) -> Result<(), E>) -> Result<File, E> {
        let replace = || {
            let file = self.create()?;
            fill(&file)?;
            self.commit(&file)?;
            Ok(file)
        };
        coracle_tasks::blocking(replace).inspect_err(|_| drop(std::fs::remove_file(&self.temporary)))
    }

    fn create(&self) -> io::Result<File> {
        let create = || File::options().read(true).write(true).create_new(true).mode(self.mode).open(&self.temporary);
        match create() {
            // An interrupted write has left it, perhaps with another mode.
            Err(error) if error.kind() == ErrorKind::AlreadyExists => {
                std::fs::remove_file(&self.temporary)?;
                create()
            }
            created => created,
        }
    }

    fn commit(&self, file: &File) -> io::Result<()> {
        if self.durability != Durability::Cached {
            file.sync_all()?;
        }
        // Opening may fail, so it comes before the rename.
        let parent = self.path.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new("."));
        let dir = (self.durability == Durability::Synced).then(|| File::open(parent)).transpose()?;
        std::fs::rename(&self.temporary, self.path)?;
        dir.map_or(Ok(()), |dir| dir.sync_all())
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt as _;

    use super::*;

    #[test]
    fn a_failed_write_keeps_the_old_content_and_leaves_nothing() -> io::Result<()> {
        let dir = tempfile::tempdir()?;
        let path = dir.path().join("file");
        Replace::new(&path, Durability::Synced).write(b"old")?;
        let failed = Replace::new(&path, Durability::Cached)
            .write_with(|mut file| file.write_all(b"half").and(Err(io::Error::from(ErrorKind::StorageFull))));
        assert_eq!(failed.expect_err("full").kind(), ErrorKind::StorageFull);
        assert_eq!((std::fs::read(&path)?, dir.path().read_dir()?.count()), (b"old".to_vec(), 1));
        Ok(())
    }

    #[test]
    fn a_leftover_passes_on_neither_its_content_nor_its_mode() -> io::Result<()> {
        let dir = tempfile::tempdir()?;
        let path = dir.path().join("key");
        let leftover = dir.path().join("key.new");
        std::fs::write(&leftover, "of an interrupted write")?;
        Replace::new(&path, Durability::Whole).via(&leftover).mode(0o600).write(b"new")?;
        assert_eq!((std::fs::read(&path)?, path.metadata()?.mode() & 0o777), (b"new".to_vec(), 0o600));
        assert!(!leftover.exists());
        Ok(())
    }
}
