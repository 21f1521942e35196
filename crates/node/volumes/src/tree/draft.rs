//! Keeps the copies of a volume's files until the last pass takes them.
//!
//! A draft is an early pass in the form of a tree. Its copies get their names and metadata at once, so the last pass has
//! nothing to do for a file that is still the same. The directories of drafts lie side by side among the copies, by number.
//! The last pass alone decides what the volume has: it moves them into place, and removes what it does not name.

use std::collections::HashMap;
use std::ffi::OsStr;
use std::fs::{DirBuilder, File, Permissions};
use std::io::{self, ErrorKind};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::{Entry, Kind, path_of};

/// It is inside the volume, because a file cannot be moved into another project quota.
const COPIES_DIR: &str = ".copies";
/// Beyond these limits, a copy is kept under its number. ext4 may allow only 65,000 directories in one.
const DIRS_MAX: usize = 60_000;
const NAMES_BYTES_MAX: usize = 32 << 20;
/// The number of the volume's own directory.
pub(super) const ROOT: usize = 0;

/// Where the copies of one volume are.
#[derive(Debug)]
pub(crate) struct Draft {
    pub(super) root: PathBuf,
    copies: PathBuf,
    dirs: Vec<Dir>,
    /// The copies that have a name, by number.
    named: HashMap<u64, Named>,
    names_bytes: usize,
    /// The highest number of a copy.
    count: u64,
}

#[derive(Debug, Default)]
struct Dir {
    /// Set once it is in its place. It is valid for as long as there are `files`.
    path: Option<PathBuf>,
    files: HashMap<Arc<[u8]>, u64>,
    dirs: HashMap<Vec<u8>, usize>,
}

#[derive(Debug)]
struct Named {
    dir: usize,
    name: Arc<[u8]>,
    applied: Attributes,
}

/// The size, mode, owner, group and modification time.
type Attributes = (u64, u32, u32, u32, (i64, u32));

/// A copy that the last pass has taken.
pub(super) enum Taken {
    /// It has the name and all metadata of the entry.
    Same,
    /// It has the name.
    InPlace,
    At(PathBuf),
}

impl Draft {
    /// `root` is the directory that the volume is written to.
    pub fn new(root: PathBuf) -> Self {
        let dirs = vec![Dir { path: Some(root.clone()), ..Dir::default() }];
        Self { copies: root.join(COPIES_DIR), root, dirs, named: HashMap::new(), names_bytes: 0, count: 0 }
    }

    pub(super) fn begin_pass(&self) -> io::Result<()> {
        std::fs::create_dir_all(&self.copies)
    }

    /// Returns the number of a directory of a draft, unless there are too many.
    pub(super) fn add_dir(&mut self, parent: Option<usize>, name: Vec<u8>) -> io::Result<Option<usize>> {
        let Some(parent) = parent else { return Ok(None) };
        let known = self.dirs[parent].dirs.get(&name).copied();
        let number = self.dirs.len();
        if known.is_some() || number >= DIRS_MAX {
            return Ok(known);
        }

        self.dirs.push(Dir::default());
        self.dirs[parent].dirs.insert(name, number);
        DirBuilder::new().mode(0o700).create(self.dir_path(number)).map(|()| Some(number))
    }

    /// Names a new copy, if the name is free. It keeps that name until the last pass.
    fn name(&mut self, number: u64, dir: usize, name: &[u8]) {
        let files = &mut self.dirs[dir].files;
        if name == COPIES_DIR.as_bytes() || files.contains_key(name) || self.names_bytes > NAMES_BYTES_MAX {
            return;
        }

        let name = Arc::<[u8]>::from(name);
        self.names_bytes += name.len();
        files.insert(name.clone(), number);
        self.named.insert(number, Named { dir, name, applied: Attributes::default() });
    }

    /// Opens a copy for an early pass.
    pub(super) fn open_unnamed(&mut self, number: u64) -> io::Result<File> {
        self.count = self.count.max(number);
        self.unname(number)?;
        File::options().write(true).create(true).truncate(false).mode(0o600).open(self.file_path(number))
    }

    /// Opens a copy for a draft. The caller gives it the size and the metadata of `entry`.
    pub(super) fn open_named(&mut self, number: u64, dir: Option<usize>, entry: &Entry) -> io::Result<File> {
        let is_new = number > self.count;
        self.count = self.count.max(number);
        if is_new && let Some(dir) = dir {
            self.name(number, dir, &entry.name);
        }
        if let Some(named) = self.named.get_mut(&number) {
            named.applied = attributes_of(entry);
        }

        let path = self.file_path(number);
        if is_new { File::options().write(true).create_new(true).mode(0o600).open(path) } else { reopen(&path) }
    }

    /// Begins the last pass, which may have a file of any name that can be guessed.
    pub(super) fn hide(&mut self) -> io::Result<()> {
        let hidden = self.root.join(format!(".{}", uuid::Uuid::new_v4()));
        std::fs::rename(&self.copies, &hidden)?;
        self.copies = hidden;
        Ok(())
    }

    /// Takes the name of `entry` from any copy but its own.
    pub(super) fn make_room(&mut self, dir: Option<usize>, entry: &Entry) -> io::Result<()> {
        let holder = dir.and_then(|dir| self.dirs[dir].files.get(entry.name.as_slice()).copied());
        match (holder, &entry.kind) {
            (Some(holder), Kind::Copied { number, .. }) if holder == *number => Ok(()),
            (Some(holder), _) => self.unname(holder),
            (None, _) => Ok(()),
        }
    }

    /// Puts a directory at `path`, with the copies that drafts have named in it. It must stay open until [`Self::close_dir`].
    pub(super) fn take_dir(
        &mut self,
        parent: Option<usize>,
        name: &[u8],
        path: &Path,
    ) -> io::Result<(File, Option<usize>)> {
        let Some(number) = parent.and_then(|parent| self.dirs[parent].dirs.remove(name)) else {
            DirBuilder::new().mode(0o700).create(path)?;
            return Ok((File::open(path)?, None));
        };

        std::fs::rename(self.dir_path(number), path)?;
        let dir = File::open(path)?;
        self.dirs[number].path = Some(path_of(&dir));
        Ok((dir, Some(number)))
    }

    /// Gives a copy to an entry of the last pass in `dir`.
    pub(super) fn take_file(&mut self, number: u64, dir: Option<usize>, entry: &Entry) -> Taken {
        let Some(named) = self.forget(number) else { return Taken::At(self.file_path(number)) };
        if Some(named.dir) != dir || *named.name != *entry.name {
            return Taken::At(self.named_path(&named));
        }

        let is_same = named.applied == attributes_of(entry) && entry.xattrs.is_empty() && entry.shared == 0;
        if is_same { Taken::Same } else { Taken::InPlace }
    }

    /// Clears a directory of the copies that the last pass has not taken. After the root, they are deleted.
    pub(super) fn close_dir(&mut self, dir: usize) -> io::Result<()> {
        std::mem::take(&mut self.dirs[dir].files).into_values().try_for_each(|number| self.unname(number))?;
        if dir == ROOT { std::fs::remove_dir_all(&self.copies) } else { Ok(()) }
    }

    fn unname(&mut self, number: u64) -> io::Result<()> {
        self.forget(number).map_or(Ok(()), |named| std::fs::rename(self.named_path(&named), self.file_path(number)))
    }

    fn forget(&mut self, number: u64) -> Option<Named> {
        let named = self.named.remove(&number)?;
        self.dirs[named.dir].files.remove(&named.name);
        Some(named)
    }

    fn dir_path(&self, dir: usize) -> PathBuf {
        self.dirs[dir].path.clone().unwrap_or_else(|| self.copies.join(format!("d{dir}")))
    }

    fn named_path(&self, named: &Named) -> PathBuf {
        self.dir_path(named.dir).join(OsStr::from_bytes(&named.name))
    }

    fn file_path(&self, number: u64) -> PathBuf {
        self.named.get(&number).map_or_else(|| self.copies.join(number.to_string()), |named| self.named_path(named))
    }
}

/// Opens a copy for writing. Its mode can forbid that where root has no privilege, as on NFS.
pub(super) fn reopen(path: &Path) -> io::Result<File> {
    let open = || File::options().write(true).open(path);
    match open() {
        Err(error) if error.kind() == ErrorKind::PermissionDenied => {
            std::fs::set_permissions(path, Permissions::from_mode(0o600)).and_then(|()| open())
        }
        opened => opened,
    }
}

fn attributes_of(entry: &Entry) -> Attributes {
    (entry.kind.size().unwrap_or(0), entry.mode, entry.uid, entry.gid, entry.modified)
}
