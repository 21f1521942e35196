//! Packs and unpacks the tar stream of a copy. Devices, FIFOs and sockets are not copied.

use std::fs::{self, File, Permissions};
use std::io::{self, ErrorKind, Read, Write};
use std::os::unix::fs::{OpenOptionsExt as _, PermissionsExt as _, lchown};
use std::path::{Component, Path, PathBuf};

use tar::{Archive, Builder, Entry, EntryType, Header};

/// Prefixes an error with the path that it concerns.
fn at(path: &Path) -> impl FnOnce(io::Error) -> io::Error {
    move |error| {
        let cause = error.raw_os_error().map_or_else(|| error.to_string(), coracle_host::describe);
        io::Error::new(error.kind(), format!("{}: {cause}", path.display()))
    }
}

fn invalid(path: &Path, problem: &str) -> io::Error {
    at(path)(io::Error::new(ErrorKind::InvalidInput, problem))
}

/// Writes `source` under its base name, or under `.` if it ends with `/.` and so means a directory's contents.
pub(super) fn pack(source: &str, follow_link: bool, output: impl Write) -> io::Result<()> {
    let path = Path::new(source);
    let name = path.file_name().filter(|_| !source.ends_with("/.")).unwrap_or(".".as_ref());
    let resolved = if follow_link { path.canonicalize().map_err(at(path))? } else { path.to_owned() };
    // Checked first, because even an unfinished builder writes the end of an archive.
    resolved.symlink_metadata().map_err(at(path))?;
    let mut builder = Builder::new(io::BufWriter::new(output));
    let mut pending = vec![(resolved, PathBuf::from(name))];
    while let Some((path, name)) = pending.pop() {
        if append(&mut builder, &path, &name).map_err(at(&path))? {
            for entry in fs::read_dir(&path).map_err(at(&path))? {
                let entry = entry.map_err(at(&path))?;
                pending.push((entry.path(), name.join(entry.file_name())));
            }
        }
    }
    builder.into_inner()?.flush()
}

/// Appends one file. Returns whether it is a directory.
fn append(builder: &mut Builder<impl Write>, path: &Path, name: &Path) -> io::Result<bool> {
    let metadata = path.symlink_metadata()?;
    let mut header = Header::new_gnu();
    header.set_metadata(&metadata);
    if metadata.is_dir() {
        builder.append_data(&mut header, name, io::empty())?;
    } else if metadata.is_symlink() {
        builder.append_link(&mut header, name, fs::read_link(path)?)?;
    } else if metadata.is_file() {
        // A running container may replace the file or change its size at any time.
        let file = File::options().read(true).custom_flags(libc::O_NOFOLLOW | libc::O_NONBLOCK).open(path)?;
        if !file.metadata()?.is_file() {
            return Err(io::Error::new(ErrorKind::InvalidInput, "the file changed while it was copied"));
        }
        builder.append_data(&mut header, name, file.chain(io::repeat(0)).take(metadata.len()))?;
    }
    Ok(metadata.is_dir())
}

/// How an archive is unpacked.
#[derive(Debug, Clone, Copy)]
pub(super) struct Unpack {
    pub keep_owners: bool,
    /// Nothing may be written outside of the destination, not even through a symlink.
    pub is_confined: bool,
    /// The archive is from [`pack`], so its top entry is renamed unless the destination is a directory.
    pub is_single_source: bool,
}

impl Unpack {
    pub fn run(self, input: impl Read, destination: &str) -> io::Result<()> {
        let mut archive = Archive::new(io::BufReader::new(input));
        let mut target: Option<(PathBuf, usize)> = None;
        for entry in archive.entries()? {
            let mut entry = entry?;
            let name = entry.path()?.into_owned();
            let (root, skipped) = match &target {
                Some(target) => target,
                None => target.insert(self.resolve(destination, &name, entry.header().entry_type().is_dir())?),
            };
            let path = below(root, &name, *skipped)?;
            if path == *root && *skipped == 0 && root.is_dir() {
                continue;
            }
            self.check_parent(root, &path)?;
            self.write(&mut entry, root, &path).map_err(at(&path))?;
        }
        // The writer fails if the padding is not read.
        io::copy(&mut archive.into_inner(), &mut io::sink()).map(drop)
    }

    /// Returns the path that the entries go to, and how many leading components of their names it replaces.
    fn resolve(self, destination: &str, top: &Path, is_dir: bool) -> io::Result<(PathBuf, usize)> {
        let path = Path::new(destination);
        let skipped = usize::from(top != Path::new("."));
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

    fn write(self, entry: &mut Entry<'_, impl Read>, root: &Path, path: &Path) -> io::Result<()> {
        let kind = entry.header().entry_type();
        let existing = if self.is_confined || !kind.is_dir() { path.symlink_metadata() } else { path.metadata() };
        let conflict = |problem| Err(io::Error::new(ErrorKind::InvalidInput, problem));
        match (kind, existing.ok().map(|metadata| metadata.is_dir())) {
            (EntryType::XGlobalHeader | EntryType::Char | EntryType::Block | EntryType::Fifo, _) => return Ok(()),
            (EntryType::Directory, None) => fs::create_dir(path)?,
            (EntryType::Directory, Some(true)) => {}
            (EntryType::Directory, Some(false)) => return conflict("cannot overwrite a file with a directory"),
            (_, Some(true)) => return conflict("cannot overwrite a directory with a file"),
            (EntryType::Link, _) if self.is_confined => return conflict("unexpected hard link"),
            (EntryType::Link, exists) => {
                exists.map(|_| fs::remove_file(path)).transpose()?;
                return fs::hard_link(below(root, &entry.link_name()?.unwrap_or_default(), 0)?, path);
            }
            (EntryType::Symlink, exists) => {
                exists.map(|_| fs::remove_file(path)).transpose()?;
                std::os::unix::fs::symlink(entry.link_name()?.unwrap_or_default(), path)?;
            }
            (_, exists) => {
                exists.map(|_| fs::remove_file(path)).transpose()?;
                let mut file = File::options().write(true).create_new(true).mode(0o600).open(path)?;
                io::copy(entry, &mut file)?;
                let modified =
                    std::time::UNIX_EPOCH.checked_add(std::time::Duration::from_secs(entry.header().mtime()?));
                file.set_modified(modified.unwrap_or(std::time::UNIX_EPOCH))?;
            }
        }
        self.set_metadata(entry.header(), path)
    }

    fn set_metadata(self, header: &Header, path: &Path) -> io::Result<()> {
        if self.keep_owners {
            let (uid, gid) = (u32::try_from(header.uid()?).ok(), u32::try_from(header.gid()?).ok());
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
    use super::*;

    const ON_HOST: Unpack = Unpack { keep_owners: false, is_confined: true, is_single_source: true };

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
    fn writes_nothing_through_a_symlink_that_leaves_the_destination() -> io::Result<()> {
        let (dir, outside) = (tempfile::tempdir()?, tempfile::tempdir()?);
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
}
