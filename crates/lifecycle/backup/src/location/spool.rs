//! Keeps a backup from a pipe in a file without a name, because a restore verifies all of it before it uses any.

use std::io::{self, BufReader, BufWriter, Read, Write};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};

use super::Reserve;
use super::disk::NewFile;

const BLOCK_BYTES: usize = 1 << 20;

pub(crate) struct Spool {
    dir: PathBuf,
    file: BufWriter<NewFile>,
}

impl Spool {
    pub fn create() -> Result<Self> {
        // `/tmp` is often in memory.
        let on_disk = Path::new("/var/tmp");
        let is_default = std::env::var_os("TMPDIR").is_none() && on_disk.is_dir();
        let dir = if is_default { on_disk.to_owned() } else { std::env::temp_dir() };

        let file = NewFile::create(&dir.join(uuid::Uuid::new_v4().to_string()), Reserve::Everywhere);
        Ok(Self { file: BufWriter::with_capacity(BLOCK_BYTES, file.with_context(|| action(&dir))?), dir })
    }

    /// Reads what was flushed, from its start. There may be only one reader at a time.
    pub fn open(&self) -> Result<Box<dyn Read + Send>> {
        Ok(Box::new(BufReader::with_capacity(BLOCK_BYTES, self.file.get_ref().rewound()?)))
    }

    fn explain(&self, error: &io::Error) -> io::Error {
        io::Error::other(format!("{}: {error}", action(&self.dir)))
    }
}

impl Write for Spool {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.file.write(bytes).map_err(|error| self.explain(&error))
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush().map_err(|error| self.explain(&error))
    }
}

impl std::fmt::Debug for Spool {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Spool")
    }
}

fn action(dir: &Path) -> String {
    format!("keep a copy in {} (TMPDIR chooses another directory)", dir.display())
}
