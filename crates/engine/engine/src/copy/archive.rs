//! Unpacks the tar stream of a copy.

use std::fs::{self, File, Permissions};
use std::io::{self, ErrorKind, Read};
use std::os::unix::fs::{OpenOptionsExt as _, PermissionsExt as _, lchown};
use std::path::{Component, Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

use coracle_host::info;
use rustix::fs::{CWD, FileType, Mode, makedev, mknodat};
use tar::{Archive, Entry, EntryType, Header};

const BLOCK_BYTES: u64 = 512;

/// Prefixes an error with the path that it concerns.
pub(super) fn at(path: &Path) -> impl FnOnce(io::Error) -> io::Error {
    move |error| {
        let cause = error.raw_os_error().map_or_else(|| error.to_string(), coracle_host::describe);
        io::Error::new(error.kind(), format!("{}: {cause}", path.display()))
    }
}

fn invalid(path: &Path, problem: &str) -> io::Error {
    at(path)(io::Error::new(ErrorKind::InvalidInput, problem))
}

/// How an archive is unpacked.
#[derive(Debug, Clone, Copy)]
pub(super) struct Unpack {
    pub keep_owners: bool,
    /// The user and group that replace those which would be kept.
    pub owner: Option<(u32, u32)>,
    /// Nothing may be written outside of the destination, not even through a symlink. No device is created either,
    /// because a container could choose one that opens the host's disk to its users.
    pub is_confined: bool,
    /// The archive is from [`super::pack::pack`], so its top entry is renamed unless the destination is a directory.
    pub is_single_source: bool,
}

impl Unpack {
    pub fn run(self, input: impl Read, destination: &str) -> io::Result<()> {
        let mut archive = Archive::new(io::BufReader::new(input).take(u64::MAX));
        let mut data_end = 0;
        let mut failure = None;
        let mut first_device = None;
        let mut target: Option<(PathBuf, usize)> = None;
        for entry in archive.entries()? {
            let Ok(mut entry) = entry.map_err(|error| failure = Some(error)) else { break };
            data_end = entry.raw_file_position().saturating_add(entry.size());
            let name = entry.path()?.into_owned();
            let (root, skipped) = match &target {
                Some(target) => target,
                None => target.insert(self.resolve(destination, &name, entry.header().entry_type().is_dir())?),
            };
            let path = below(root, &name, *skipped)?;
            if path == *root && *skipped == 0 && root.is_dir() {
                continue;
            }
            let kind = entry.header().entry_type();
            let creates_devices = !self.is_confined && !coracle_host::rootless::is_active();
            if !creates_devices && matches!(kind, EntryType::Char | EntryType::Block) {
                first_device.get_or_insert(name);
                continue;
            }

            self.check_parent(root, &path)?;
            let mut original = PathBuf::new();
            if kind.is_hard_link() {
                original = below(root, &entry.link_name()?.unwrap_or_default(), *skipped)?;
                self.check_parent(root, &original)?;
            }
            self.write(&mut entry, &original, &path).map_err(at(&path))?;
        }

        // Go's reader accepts an archive that ends within the padding of its last file.
        let mut rest = archive.into_inner();
        let padding = (u64::MAX - rest.limit()).checked_sub(data_end);
        if let Some(error) =
            failure.filter(|_| padding.is_none_or(|read| read >= data_end.wrapping_neg() % BLOCK_BYTES))
        {
            return Err(error);
        }
        // The writer fails if the padding is not read.
        io::copy(&mut rest, &mut io::sink())?;

        let problem = if self.is_confined {
            "devices are not created on the host; all else was copied, and the destination `-` gives a whole archive"
        } else {
            "only root can create devices; all else was copied"
        };
        first_device.map_or(Ok(()), |name| Err(invalid(&name, problem)))
    }

    /// Returns the path that the entries go to, and how many leading components of their names it replaces.
    fn resolve(self, destination: &str, top: &Path, is_dir: bool) -> io::Result<(PathBuf, usize)> {
        let path = Path::new(destination);
        let skipped = usize::from(top.file_name().is_some());
        match path.canonicalize() {
            Ok(existing) if existing.is_dir() => Ok((existing, 0)),
            _ if !self.is_single_source => Err(invalid(path, "the destination of an archive must be a directory")),
            Ok(_) if is_dir => Err(invalid(path, "cannot copy a directory to a file")),
            Ok(existing) => Ok((existing, skipped)),
            Err(error) if error.kind() != ErrorKind::NotFound => Err(at(path)(error)),
            Err(_) if !is_dir && destination.ends_with('/') => Err(invalid(path, "no such directory")),
            Err(error) => {
                let absolute = std::path::absolute(path)?;
                let (parent, name) = absolute.parent().zip(absolute.file_name()).ok_or(error).map_err(at(path))?;
                Ok((parent.canonicalize().map_err(at(parent))?.join(name), skipped))
            }
        }
    }

    fn check_parent(self, root: &Path, path: &Path) -> io::Result<()> {
        let Some(parent) = path.parent().filter(|_| path != root) else { return Ok(()) };
        if !self.is_confined {
            return fs::create_dir_all(parent).map_err(at(parent));
        }
        if parent.canonicalize().map_err(at(parent))?.starts_with(root) {
            return Ok(());
        }
        Err(invalid(path, "a symlink leads out of the destination"))
    }

    /// `original` is the file that a hard link stands for.
    fn write(self, entry: &mut Entry<'_, impl Read>, original: &Path, path: &Path) -> io::Result<()> {
        let kind = entry.header().entry_type();
        let existing = if self.is_confined || !kind.is_dir() { path.symlink_metadata() } else { path.metadata() };
        let conflict = |problem| Err(io::Error::new(ErrorKind::InvalidInput, problem));
        match (kind, existing.ok().map(|metadata| metadata.is_dir())) {
            (EntryType::XGlobalHeader, _) => return Ok(()),
            (EntryType::Directory, None) => fs::create_dir(path)?,
            (EntryType::Directory, Some(true)) => {}
            (EntryType::Directory, Some(false)) => return conflict("cannot overwrite a file with a directory"),
            (_, Some(true)) => return conflict("cannot overwrite a directory with a file"),
            (_, None) => return self.create(entry, original, path),
            (_, Some(false)) => {
                // A copy that fails half way must leave the earlier file.
                let new = path.with_file_name(format!(".coracle-cp-{}-{}", std::process::id(), info::now_nanos()));
                let replaced = self.create(entry, original, &new).and_then(|()| fs::rename(&new, path));
                fs::remove_file(&new).ok();
                return replaced;
            }
        }
        self.set_metadata(entry.header(), path)
    }

    /// Creates a file or a link that does not exist yet.
    fn create(self, entry: &mut Entry<'_, impl Read>, original: &Path, path: &Path) -> io::Result<()> {
        match entry.header().entry_type() {
            EntryType::Link => match fs::hard_link(original, path) {
                // A mount lies between the two. A symlink is not followed, because it may lead out of the destination.
                Err(error) if error.kind() == ErrorKind::CrossesDevices && original.symlink_metadata()?.is_file() => {
                    io::copy(&mut File::open(original)?, &mut create_file(path)?)?;
                }
                result => return result,
            },
            EntryType::Fifo => mknodat(CWD, path, FileType::Fifo, Mode::RUSR, 0)?,
            kind @ (EntryType::Char | EntryType::Block) => {
                let major = entry.header().device_major()?.unwrap_or_default();
                let minor = entry.header().device_minor()?.unwrap_or_default();
                let kind = if kind == EntryType::Char { FileType::CharacterDevice } else { FileType::BlockDevice };
                mknodat(CWD, path, kind, Mode::RUSR, makedev(major, minor))?;
            }
            EntryType::Symlink => std::os::unix::fs::symlink(entry.link_name()?.unwrap_or_default(), path)?,
            _ => {
                let mut file = create_file(path)?;
                if io::copy(entry, &mut file)? < entry.size() {
                    return Err(ErrorKind::UnexpectedEof.into());
                }
                let modified = UNIX_EPOCH.checked_add(Duration::from_secs(entry.header().mtime()?));
                file.set_modified(modified.unwrap_or(UNIX_EPOCH))?;
            }
        }
        self.set_metadata(entry.header(), path)
    }

    fn set_metadata(self, header: &Header, path: &Path) -> io::Result<()> {
        if self.keep_owners {
            let uid = self.owner.map(|(uid, _)| uid).or(u32::try_from(header.uid()?).ok());
            let gid = self.owner.map(|(_, gid)| gid).or(u32::try_from(header.gid()?).ok());
            coracle_host::rootless::require_ids(uid.as_slice(), gid.as_slice())?;
            lchown(path, uid, gid)?;
        }
        if header.entry_type().is_symlink() {
            return Ok(());
        }
        let mask = if self.keep_owners { 0o7777 } else { 0o1777 };
        fs::set_permissions(path, Permissions::from_mode(header.mode()? & mask))
    }
}

fn create_file(path: &Path) -> io::Result<File> {
    File::options().write(true).create_new(true).mode(0o600).open(path)
}

/// Appends `name` without its first `skipped` components to `root`.
fn below(root: &Path, name: &Path, skipped: usize) -> io::Result<PathBuf> {
    if name.components().any(|part| part == Component::ParentDir) {
        return Err(invalid(name, "the name leads out of the destination"));
    }
    let mut path = root.to_owned();
    path.extend(name.components().filter(|part| matches!(part, Component::Normal(_))).skip(skipped));
    Ok(path)
}

#[cfg(test)]
mod tests {
    use tar::Builder;

    use super::*;
    use crate::copy::pack::pack;

    const ON_HOST: Unpack = Unpack { keep_owners: false, owner: None, is_confined: true, is_single_source: true };

    #[test]
    fn follows_the_rules_of_cp() -> io::Result<()> {
        let dir = tempfile::tempdir()?;
        let path = |name: &str| format!("{}/{name}", dir.path().display());
        let copy = |source: &str, destination: &str| {
            let mut archive = Vec::new();
            pack(&path(source), false, &mut archive)?;
            ON_HOST.run(archive.as_slice(), &path(destination))
        };
        fs::create_dir_all(path("source/sub"))?;
        fs::create_dir(path("existing"))?;
        fs::write(path("source/sub/file"), "text")?;
        let cases = [
            ("source/sub/file", "renamed", "renamed"),
            ("source/sub/file", "renamed", "renamed"),
            ("source/sub/file", "existing", "existing/file"),
            ("source", "new", "new/sub/file"),
            ("source", "existing", "existing/source/sub/file"),
            ("source/.", "existing", "existing/sub/file"),
            ("source/.", "contents", "contents/sub/file"),
        ];
        for (source, destination, expected) in cases {
            copy(source, destination)?;
            assert_eq!(fs::read_to_string(path(expected))?, "text", "{source} to {destination}");
        }
        for (source, destination) in [("source", "renamed"), ("renamed", "missing/"), ("missing", "existing")] {
            assert!(copy(source, destination).is_err(), "{source} to {destination}");
        }
        Ok(())
    }

    #[test]
    fn keeps_hard_links_and_fifos() -> io::Result<()> {
        use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _};

        let dir = tempfile::tempdir()?;
        let path = |name: &str| dir.path().join(name);
        let long = "x".repeat(150);
        fs::create_dir_all(path("source/sub"))?;
        fs::create_dir(path("existing"))?;
        fs::write(path("source").join(&long), "rows")?;
        fs::hard_link(path("source").join(&long), path("source/sub").join(&long))?;
        mknodat(CWD, path("source/pipe"), FileType::Fifo, Mode::RUSR, 0)?;

        for (source, destination, top) in
            [("source", "new", "new"), ("source", "existing", "existing/source"), ("source/.", "new", "new")]
        {
            let mut archive = Vec::new();
            pack(&format!("{}/{source}", dir.path().display()), false, &mut archive)?;
            ON_HOST.run(archive.as_slice(), &path(destination).to_string_lossy())?;

            let [one, other] = [path(top).join(&long), path(top).join("sub").join(&long)];
            assert_eq!((one.metadata()?.nlink(), one.metadata()?.ino()), (2, other.metadata()?.ino()), "{top}");
            assert_eq!(fs::read_to_string(one)?, "rows");
            assert!(path(top).join("pipe").metadata()?.file_type().is_fifo());
        }
        Ok(())
    }

    #[test]
    fn a_device_fails_the_copy_to_the_host() -> io::Result<()> {
        let dir = tempfile::tempdir()?;
        let mut archive = Vec::new();
        pack("/dev/null", false, &mut archive)?;
        let result = ON_HOST.run(archive.as_slice(), &dir.path().to_string_lossy());
        assert!(result.is_err_and(|error| error.to_string().starts_with("null: devices are not created")));
        assert_eq!(fs::read_dir(dir.path())?.count(), 0);
        Ok(())
    }

    #[test]
    fn links_to_no_file_outside_of_the_destination() -> io::Result<()> {
        let dir = tempfile::tempdir()?;
        let outside = tempfile::tempdir()?;
        fs::write(outside.path().join("file"), "")?;
        std::os::unix::fs::symlink(outside.path(), dir.path().join("link"))?;
        let mut builder = Builder::new(Vec::new());
        let mut header = Header::new_gnu();
        header.set_entry_type(EntryType::Link);
        header.set_size(0);
        builder.append_link(&mut header, "copy", "link/file")?;
        let result = ON_HOST.run(builder.into_inner()?.as_slice(), &dir.path().to_string_lossy());
        assert!(result.is_err_and(|error| error.to_string().contains("leads out")));
        Ok(())
    }

    #[test]
    fn writes_nothing_through_a_symlink_that_leaves_the_destination() -> io::Result<()> {
        let dir = tempfile::tempdir()?;
        let outside = tempfile::tempdir()?;
        let mut builder = Builder::new(Vec::new());
        let mut header = Header::new_gnu();
        header.set_metadata(&dir.path().metadata()?);
        header.set_entry_type(EntryType::Symlink);
        builder.append_link(&mut header.clone(), "link", outside.path())?;
        header.set_entry_type(EntryType::Regular);
        builder.append_data(&mut header, "link/file", io::empty())?;
        let result = ON_HOST.run(builder.into_inner()?.as_slice(), &dir.path().to_string_lossy());
        assert!(result.is_err_and(|error| error.to_string().contains("leads out")));
        assert_eq!(fs::read_dir(outside.path())?.count(), 0);
        Ok(())
    }

    #[test]
    fn a_copy_that_breaks_off_leaves_the_earlier_file() -> io::Result<()> {
        let dir = tempfile::tempdir()?;
        let path = |name: &str| format!("{}/{name}", dir.path().display());
        fs::write(path("source"), [1; 4096])?;
        fs::write(path("target"), "mine")?;
        let mut archive = Vec::new();
        pack(&path("source"), false, &mut archive)?;

        assert!(ON_HOST.run(&archive[..2048], &path("target")).is_err());
        assert_eq!(fs::read_to_string(path("target"))?, "mine");
        assert_eq!(fs::read_dir(dir.path())?.count(), 2);
        Ok(())
    }
}
