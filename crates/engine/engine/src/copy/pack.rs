//! Packs the tar stream of a copy. As in Docker, only sockets are left out.
//!
//! Docker's client unpacks a copy beside a new destination, after replacing the first occurrence of the source's base name in
//! each entry. So every name must start with that base name, even if it is `.` or `/`, or the entry lands among the user's
//! other files. Source: Docker's `archive.RebaseArchiveEntries`.

use std::collections::HashMap;
use std::fs::{self, File};
use std::io::{self, ErrorKind, Read as _, Write};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

use tar::{Builder, EntryType, Header};

use super::archive::at;

/// The size of the fields for a name and for a link's target in a tar header.
const FIELD_BYTES: usize = 100;

/// The first name in the archive of each file that has several, by device and inode.
type FirstNames = HashMap<(u64, u64), PathBuf>;

/// Writes `source` under its base name. That is `.` if it ends with `/.`, and so means a directory's contents.
pub(super) fn pack(source: &str, follow_link: bool, output: impl Write) -> io::Result<()> {
    let path = Path::new(source);
    let name = base_name(source).map_err(at(path))?;
    let resolved = if follow_link { path.canonicalize().map_err(at(path))? } else { path.to_owned() };
    // Checked first, because even an unfinished builder writes the end of an archive.
    resolved.symlink_metadata().map_err(at(path))?;

    let mut builder = Builder::new(io::BufWriter::new(output));
    let mut pending = vec![(resolved, name)];
    let mut first_names = FirstNames::new();
    while let Some((path, name)) = pending.pop() {
        if append(&mut builder, &path, &name, &mut first_names).map_err(at(&path))? {
            for entry in fs::read_dir(&path).map_err(at(&path))? {
                let entry = entry.map_err(at(&path))?;
                pending.push((entry.path(), name.join(entry.file_name())));
            }
        }
    }
    builder.into_inner()?.flush()
}

fn base_name(source: &str) -> io::Result<PathBuf> {
    Ok(match source.split('/').rfind(|part| !part.is_empty()) {
        Some("..") => fs::canonicalize(source)?.file_name().unwrap_or("/".as_ref()).into(),
        name => name.unwrap_or("/").into(),
    })
}

/// Appends one file. Returns whether it is a directory.
fn append(
    builder: &mut Builder<impl Write>,
    path: &Path,
    name: &Path,
    first_names: &mut FirstNames,
) -> io::Result<bool> {
    let metadata = path.symlink_metadata()?;
    if metadata.file_type().is_socket() {
        return Ok(false);
    }

    let mut header = Header::new_gnu();
    header.set_metadata(&metadata);
    let inode = (metadata.dev(), metadata.ino());
    if metadata.is_dir() {
        append_named(builder, header, &name.join(""), io::empty())?;
        return Ok(true);
    }
    if metadata.nlink() > 1 {
        if let Some(first) = first_names.get(&inode) {
            header.set_entry_type(EntryType::Link);
            header.set_size(0);
            header.as_old_mut().linkname = field(builder, EntryType::GNULongLink, first)?;
            return append_named(builder, header, name, io::empty()).map(|()| false);
        }
        first_names.insert(inode, name.to_owned());
    }

    if metadata.is_symlink() {
        header.as_old_mut().linkname = field(builder, EntryType::GNULongLink, &fs::read_link(path)?)?;
        append_named(builder, header, name, io::empty())?;
    } else if metadata.is_file() {
        // A running container may replace the file or change its size at any time.
        let file = File::options().read(true).custom_flags(libc::O_NOFOLLOW | libc::O_NONBLOCK).open(path)?;
        if !file.metadata()?.is_file() {
            return Err(io::Error::new(ErrorKind::InvalidInput, "the file changed while it was copied"));
        }
        append_named(builder, header, name, file.chain(io::repeat(0)).take(metadata.len()))?;
    } else {
        // A FIFO or a device.
        header.set_device_major(rustix::fs::major(metadata.rdev()))?;
        header.set_device_minor(rustix::fs::minor(metadata.rdev()))?;
        append_named(builder, header, name, io::empty())?;
    }
    Ok(false)
}

/// Like [`Builder::append_data`], which would drop a leading `./` and reject a leading `/`.
fn append_named(
    builder: &mut Builder<impl Write>,
    mut header: Header,
    name: &Path,
    content: impl io::Read,
) -> io::Result<()> {
    header.as_old_mut().name = field(builder, EntryType::GNULongName, name)?;
    header.set_cksum();
    builder.append(&header, content)
}

/// Returns the header field for a path. A longer path goes ahead of the header, in an entry of the type `long`.
fn field(builder: &mut Builder<impl Write>, long: EntryType, path: &Path) -> io::Result<[u8; FIELD_BYTES]> {
    let bytes = path.as_os_str().as_bytes();
    if bytes.len() > FIELD_BYTES {
        let mut header = Header::new_gnu();
        header.set_entry_type(long);
        header.set_size(bytes.len() as u64 + 1);
        builder.append_data(&mut header, "@LongLink", bytes.chain(&[0_u8][..]))?;
    }
    Ok(std::array::from_fn(|index| bytes.get(index).copied().unwrap_or(0)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_name_starts_with_the_base_name_of_the_source() -> io::Result<()> {
        let dir = tempfile::tempdir()?;
        let long = "x".repeat(150);
        fs::create_dir_all(dir.path().join("dist/sub"))?;
        std::os::unix::fs::symlink(&long, dir.path().join("dist/sub").join(&long))?;

        for (source, base) in
            [("dist", "dist"), ("dist/", "dist"), ("dist/.", "."), ("dist/./", "."), ("dist/sub/..", "dist")]
        {
            let mut bytes = Vec::new();
            pack(&format!("{}/{source}", dir.path().display()), false, &mut bytes)?;
            let mut names = Vec::new();
            for entry in tar::Archive::new(bytes.as_slice()).entries()? {
                let entry = entry?;
                names.push(entry.path()?.display().to_string());
                names.extend(entry.link_name()?.map(|target| target.display().to_string()));
            }
            assert_eq!(names, [format!("{base}/"), format!("{base}/sub/"), format!("{base}/sub/{long}"), long.clone()]);
        }
        assert_eq!(base_name("//")?.as_os_str(), "/");
        Ok(())
    }
}
