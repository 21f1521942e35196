//! Reads the files that the settings of a start name, and the files that those name.

use std::collections::BTreeMap;
use std::io::Read as _;
use std::path::{Path, PathBuf};

use anyhow::{Result, ensure};
use coracle_bootstrap::RunningFlags;
use coracle_format::human_size;
use data_encoding::BASE64;

use super::{SavedFile, SavedStart, VERSION, references};

/// For all files together. In base64, they must fit into the header of a section.
const BYTES_MAX: u64 = 8 << 20;
const ENTRIES_MAX: usize = 1000;
/// For directories within directories, and for files that name files.
const DEPTH_MAX: usize = 8;

/// A file that cannot be read is recorded as missing, because the objects are worth saving without it.
pub(super) fn capture(flags: &RunningFlags) -> SavedStart {
    let settings = flags.settings.iter().map(|setting| (setting.key.clone(), setting.values.clone())).collect();
    let start = SavedStart { version: VERSION, command: flags.command.clone(), settings, ..SavedStart::default() };
    let withheld = flags.withheld.iter().filter_map(|path| path.canonicalize().ok()).collect();
    let mut capture = Capture { start, withheld, names: BTreeMap::new(), bytes_left: BYTES_MAX };

    for (value, path) in &flags.inputs {
        if let Some(name) = capture.add(path, &[]) {
            capture.start.copies.insert(value.clone(), name);
        }
    }
    capture.start
}

struct Capture {
    start: SavedStart,
    withheld: Vec<PathBuf>,
    /// The name of each path's copy, or `None` if there is no copy.
    names: BTreeMap<PathBuf, Option<String>>,
    bytes_left: u64,
}

impl Capture {
    /// Returns the name of the copy. `bases` are the directories of the files that led to this one, the nearest first.
    fn add(&mut self, path: &Path, bases: &[&Path]) -> Option<String> {
        if let Some(known) = self.names.get(path) {
            return known.clone();
        }
        let name = format!("{}/{}", self.names.len() + 1, path.file_name().unwrap_or("dir".as_ref()).display());
        self.names.insert(path.to_owned(), Some(name.clone()));

        if let Err(error) = self.copy(path, &name, bases.len()).and_then(|()| self.follow(path, &name, bases)) {
            if self.start.missing.len() < ENTRIES_MAX {
                self.start.missing.push(format!("{:.1000}: {error}", path.display().to_string()));
            }
            self.names.insert(path.to_owned(), None);
            return None;
        }
        Some(name)
    }

    /// Adds the files that a copied file names.
    fn follow(&mut self, path: &Path, name: &str, bases: &[&Path]) -> Result<()> {
        let Some(file) = self.start.files.get(name) else { return Ok(()) };
        let content = BASE64.decode(file.content.as_bytes())?;
        let dir = path.parent().unwrap_or(path);
        let bases = [&[dir], bases].concat();

        let mut copies = BTreeMap::new();
        references::replace(&content, &mut |written| {
            // A path in the file of an admission plugin starts at the directory of the main file.
            let found = bases.iter().map(|base| base.join(written)).find(|path| path.exists());
            let copy = self.add(&found.unwrap_or_else(|| dir.join(written)), &bases)?;
            copies.insert(written.to_owned(), copy);
            None
        });
        self.start.files.entry(name.to_owned()).or_default().copies = copies;
        Ok(())
    }

    fn copy(&mut self, path: &Path, name: &str, depth: usize) -> Result<()> {
        ensure!(depth <= DEPTH_MAX, "it is nested too deeply");
        ensure!(
            self.start.files.len() + self.start.dirs.len() < ENTRIES_MAX,
            "the settings name more than {ENTRIES_MAX} files"
        );

        let metadata = path.metadata()?;
        if metadata.is_dir() {
            self.start.dirs.insert(name.to_owned());
            for entry in path.read_dir()? {
                let entry = entry?;
                let is_withheld = entry.path().canonicalize().is_ok_and(|path| self.withheld.contains(&path));
                // A mounted ConfigMap has a second copy of its files under such names.
                if !is_withheld && !entry.file_name().as_encoded_bytes().starts_with(b"..") {
                    self.copy(&entry.path(), &format!("{name}/{}", entry.file_name().display()), depth + 1)?;
                }
            }
            return Ok(());
        }

        ensure!(metadata.is_file(), "it is not a regular file");
        let mut content = Vec::new();
        let length = std::fs::File::open(path)?.take(self.bytes_left + 1).read_to_end(&mut content)? as u64;
        ensure!(length <= self.bytes_left, "the files of the settings exceed {}", human_size(BYTES_MAX));
        self.bytes_left -= length;
        self.start
            .files
            .insert(name.to_owned(), SavedFile { content: BASE64.encode(&content), ..SavedFile::default() });
        Ok(())
    }
}
