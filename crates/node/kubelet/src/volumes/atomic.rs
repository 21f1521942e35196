//! Updates a directory atomically: readers see either the old set of files or the new one.
//!
//! The files are in a timestamped directory that the symlink `..data` points to, and every visible name is a symlink
//! through `..data`. An update writes a new directory and then replaces that one symlink. Source: upstream's atomic
//! writer.
//!
//! A visible name that is no symlink is a mount point or leads to one. It is never removed or replaced, because the kernel
//! would detach the mount. Such a directory holds symlinks in turn, and such a file is updated in place.

use std::collections::BTreeMap;
use std::io;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Component, Path, PathBuf};

use jiff::Timestamp;
use rustix::fs::{CWD, RenameFlags, renameat_with};

use crate::error::IoContext;
use crate::{Error, Result};

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct File {
    pub(crate) bytes: Vec<u8>,
    pub(crate) mode: u32,
    /// The owner, if it is not root.
    pub(crate) user: Option<u32>,
}

/// Files by relative path.
pub(crate) type Files = BTreeMap<String, File>;

const DATA: &str = "..data";

/// Makes `dir` contain exactly `files`, and returns whether anything changed. `set_ownership` is called before the
/// new files become visible.
pub(crate) fn write(dir: &Path, files: Files, set_ownership: impl FnOnce() -> Result<()>) -> Result<bool> {
    let clean = |(path, file): (String, File)| clean_path(&path).map(|path| (path, file));
    let files = files.into_iter().map(clean).collect::<Result<Files>>()?;
    let link = dir.join(DATA);
    let current = std::fs::read_link(&link).ok().map(|name| dir.join(name));
    if current.as_ref().is_some_and(|current| has_contents(current, &files)) {
        // An earlier write may have been interrupted before it created the symlinks.
        sync_links(dir)?;
        return Ok(false);
    }
    let new_dir = create_timestamped_dir(dir)?;
    let written =
        files.iter().try_for_each(|(path, file)| write_file(&new_dir, path, file)).and_then(|()| set_ownership());
    if let Err(error) = written {
        coracle_host::fs::remove_all(&new_dir)?;
        return Err(error);
    }
    let temporary = dir.join("..data_tmp");
    let _ = std::fs::remove_file(&temporary);
    let name = new_dir.file_name().map(PathBuf::from).unwrap_or_default();
    std::os::unix::fs::symlink(&name, &temporary).context(|| format!("link {}", temporary.display()))?;
    std::fs::rename(&temporary, &link).context(|| format!("replace {}", link.display()))?;
    sync_links(dir)?;
    if let Some(old) = current.filter(|old| old.starts_with(dir) && *old != new_dir) {
        coracle_host::fs::remove_all(&old)?;
    }
    Ok(true)
}

/// Returns whether [`write`] has completed in `dir`. Blocks.
pub(crate) fn is_written(dir: &Path) -> bool {
    dir.join(DATA).exists()
}

/// Creates a directory or a file at `relative` that updates leave in place. Other readers still see the files there.
pub(crate) fn create_mount_point(dir: &Path, relative: &Path, is_dir: bool) -> Result<()> {
    if relative.as_os_str().as_encoded_bytes().starts_with(b"..") {
        return Err(Error::message(format!("invalid container mount point {}", relative.display())));
    }
    let mut current = PathBuf::new();
    for name in relative {
        current.push(name);
        let created = materialize(dir, &current, is_dir || current != relative);
        created.context(|| format!("unable to create nested volume mountpoint {}", relative.display()))?;
    }
    Ok(())
}

/// Returns the path of a subPath among the current files, where no mount point is in its way.
pub(crate) fn sub_path(path: &str) -> String {
    let first = Path::new(path).components().find(|component| matches!(component, Component::Normal(_)));
    let is_visible = first.is_some_and(|name| !name.as_os_str().as_encoded_bytes().starts_with(b".."));
    if is_visible { format!("{DATA}/{path}") } else { path.to_owned() }
}

/// Makes `relative` a real directory or file, with the content that its symlink showed.
fn materialize(dir: &Path, relative: &Path, is_dir: bool) -> io::Result<()> {
    let path = dir.join(relative);
    let existing = path.symlink_metadata().ok();
    if existing.is_some() && path.is_dir() != is_dir {
        return Err(if is_dir { io::ErrorKind::NotADirectory } else { io::ErrorKind::IsADirectory }.into());
    }
    if existing.as_ref().is_some_and(|existing| !existing.is_symlink()) {
        return Ok(());
    }
    let new = dir.join("..mount_tmp");
    coracle_host::fs::remove_all(&new).map_err(io::Error::other)?;
    if is_dir {
        std::fs::create_dir(&new)?
    } else {
        std::fs::write(&new, "")?
    }
    std::fs::set_permissions(&new, std::fs::Permissions::from_mode(if is_dir { 0o755 } else { 0o644 }))?;
    if existing.is_none() {
        return std::fs::rename(&new, &path);
    }
    mirror(dir, relative, &new)?;
    renameat_with(CWD, &new, CWD, &path, RenameFlags::EXCHANGE)?;
    std::fs::remove_file(&new)
}

/// Validates and normalizes a relative path: `./a//b` becomes `a/b`.
fn clean_path(path: &str) -> Result<String> {
    let parts: Vec<&str> = path.split('/').filter(|part| !matches!(*part, "" | ".")).collect();
    let bad = parts.first().is_none_or(|first| first.starts_with(".."))
        || path.len() > 4096
        || path.starts_with('/')
        || parts.iter().any(|part| *part == ".." || part.len() > 255);
    if bad { Err(Error::message(format!("invalid path: {path:?}"))) } else { Ok(parts.join("/")) }
}

/// Returns whether a directory has exactly these files and contents. Modes are ignored, because `fsGroup` changes them.
fn has_contents(dir: &Path, files: &Files) -> bool {
    let mut seen = 0;
    let mut pending = vec![dir.to_owned()];
    while let Some(next) = pending.pop() {
        let Ok(entries) = std::fs::read_dir(&next) else { return false };
        for entry in entries.flatten() {
            let path = entry.path();
            if path.is_dir() {
                pending.push(path);
                continue;
            }
            let relative = path.strip_prefix(dir).ok().and_then(Path::to_str).unwrap_or_default();
            let same =
                files.get(relative).is_some_and(|file| std::fs::read(&path).is_ok_and(|bytes| bytes == file.bytes));
            if !same {
                return false;
            }
            seen += 1;
        }
    }
    seen == files.len()
}

fn create_timestamped_dir(dir: &Path) -> Result<PathBuf> {
    let now = Timestamp::now();
    let stamp = now.strftime("%Y_%m_%d_%H_%M_%S");
    let path = dir.join(format!("..{stamp}.{}", now.as_nanosecond() % 10_000_000_000));
    std::fs::create_dir(&path).context(|| format!("create {}", path.display()))?;
    super::set_mode(&path, 0o755)?;
    Ok(path)
}

fn write_file(dir: &Path, path: &str, file: &File) -> Result<()> {
    let target = dir.join(path);
    if let Some(parent) = target.parent() {
        std::fs::create_dir_all(parent).context(|| format!("create {}", parent.display()))?;
        let mut inner = parent;
        while inner != dir {
            super::set_mode(inner, 0o755)?;
            let Some(up) = inner.parent() else { break };
            inner = up;
        }
    }
    std::fs::write(&target, &file.bytes).context(|| format!("write {}", target.display()))?;
    std::fs::set_permissions(&target, std::fs::Permissions::from_mode(file.mode))
        .context(|| format!("set the mode of {}", target.display()))?;
    if let Some(user) = file.user {
        coracle_host::rootless::require_ids(&[user], &[]).map_err(|error| crate::Error::message(error.to_string()))?;
        std::os::unix::fs::chown(&target, Some(user), None).context(|| format!("chown {}", target.display()))?;
    }
    Ok(())
}

/// Makes the visible names show the current files.
fn sync_links(dir: &Path) -> Result<()> {
    mirror(dir, Path::new(""), dir).context(|| format!("link the files of {}", dir.display()))
}

/// Makes the real directory or file `visible` show what the current files have at `relative`.
fn mirror(dir: &Path, relative: &Path, visible: &Path) -> io::Result<()> {
    let source = dir.join(DATA).join(relative);
    if !visible.is_dir() {
        return mirror_file(&source, visible);
    }
    let to_top: PathBuf = relative.components().map(|_| "..").collect();
    for name in std::fs::read_dir(&source).into_iter().flatten().flatten().map(|entry| entry.file_name()) {
        if visible.join(&name).symlink_metadata().is_err() {
            std::os::unix::fs::symlink(to_top.join(DATA).join(relative).join(&name), visible.join(&name))?;
        }
    }
    for entry in std::fs::read_dir(visible)? {
        let entry = entry?;
        let is_top = visible == dir;
        let name = entry.file_name();
        if is_top && name.as_encoded_bytes().starts_with(b"..") {
            continue;
        }
        if !entry.file_type()?.is_symlink() {
            mirror(dir, &relative.join(&name), &entry.path())?;
        } else if !source.join(&name).exists() {
            std::fs::remove_file(entry.path())?;
        }
    }
    Ok(())
}

/// A mount point whose key is gone becomes empty.
fn mirror_file(source: &Path, visible: &Path) -> io::Result<()> {
    let metadata = source.metadata().ok().filter(std::fs::Metadata::is_file);
    let mut content = Vec::new();
    if let Some(metadata) = metadata {
        std::os::unix::fs::chown(visible, Some(metadata.uid()), Some(metadata.gid()))?;
        std::fs::set_permissions(visible, metadata.permissions())?;
        content = std::fs::read(source)?;
    }
    if std::fs::read(visible)? == content { Ok(()) } else { std::fs::write(visible, content) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use expect_test::{Expect, expect};

    fn files(list: &[(&str, &str)]) -> Files {
        let file = |text: &str| File { bytes: text.as_bytes().to_vec(), mode: 0o640, user: None };
        list.iter().map(|(path, text)| ((*path).to_owned(), file(text))).collect()
    }

    fn check(dir: &Path, list: &[(&str, &str)], expected: Expect) {
        let changed = write(dir, files(list), || Ok(())).expect("write");
        let mut lines = vec![format!("changed: {changed}")];
        for (path, _) in list {
            lines.push(format!("{path}: {}", std::fs::read_to_string(dir.join(path)).expect("read")));
        }
        let names = std::fs::read_dir(dir).expect("list").flatten().map(|entry| entry.file_name());
        let mut names: Vec<String> = names.filter_map(|name| name.into_string().ok()).collect();
        names.retain(|name| !name.starts_with("..2"));
        names.sort();
        lines.push(names.join(" "));
        expected.assert_eq(&lines.join("\n"));
    }

    #[test]
    fn updates_and_removes_files_atomically() {
        let dir = tempfile::tempdir().expect("create directory");
        let path = dir.path();
        check(
            path,
            &[("a", "1"), ("d/e", "2")],
            expect![[r#"
            changed: true
            a: 1
            d/e: 2
            ..data a d"#]],
        );
        check(
            path,
            &[("a", "1"), ("d/e", "2")],
            expect![[r#"
            changed: false
            a: 1
            d/e: 2
            ..data a d"#]],
        );
        check(
            path,
            &[("b", "3")],
            expect![[r#"
            changed: true
            b: 3
            ..data b"#]],
        );
        check(
            path,
            &[],
            expect![[r#"
            changed: true
            ..data"#]],
        );
        check(
            path,
            &[("./f//g", "4")],
            expect![[r#"
            changed: true
            ./f//g: 4
            ..data f"#]],
        );
        for bad in ["../x", "/x", ".", "./..x"] {
            assert!(write(path, files(&[(bad, "")]), || Ok(())).is_err(), "{bad}");
        }
    }

    #[test]
    fn publishes_nothing_if_ownership_fails() {
        let dir = tempfile::tempdir().expect("create directory");
        let path = dir.path();
        let failed = write(path, files(&[("a", "1")]), || Err(Error::message("no owner")));
        assert!(failed.is_err() && std::fs::read_dir(path).expect("list").next().is_none());
        assert!(write(path, files(&[("a", "1")]), || Ok(())).expect("write"));
        std::fs::remove_file(path.join("a")).expect("remove");
        assert!(!write(path, files(&[("a", "1")]), || Ok(())).expect("write") && path.join("a").exists());
    }

    #[test]
    fn mount_points_survive_updates_and_hide_no_file() {
        let dir = tempfile::tempdir().expect("create directory");
        let path = dir.path();
        let update = |list: &[(&str, &str)]| write(path, files(list), || Ok(())).expect("write");
        let read = |name: &str| std::fs::read_to_string(path.join(name)).unwrap_or_else(|_| "missing".to_owned());
        update(&[("key", "1"), ("d/a", "2"), ("d/b", "3")]);
        let points = [("new/dir", true), ("file", false), ("key", false), ("d/dir", true), ("d/a", false)];
        let create_all = || {
            points.map(|(name, is_dir)| {
                create_mount_point(path, Path::new(name), is_dir).expect(name);
                let metadata = path.join(name).symlink_metadata().expect(name);
                assert_eq!((metadata.is_dir(), metadata.is_file()), (is_dir, !is_dir), "{name}");
                metadata.ino()
            })
        };
        let inodes = create_all();
        assert_eq!(["key", "d/a", "d/b", "file"].map(read), ["1", "2", "3", ""]);
        assert!(!update(&[("key", "1"), ("d/a", "2"), ("d/b", "3")]));
        update(&[("key", "4"), ("d/c", "5"), ("new/e", "6")]);
        assert_eq!(["key", "d/a", "d/b", "d/c", "new/e"].map(read), ["4", "", "missing", "5", "6"]);
        assert_eq!(points.map(|(name, _)| path.join(name).metadata().expect(name).ino()), inodes);
        assert_eq!(create_all(), inodes);
        for (name, is_dir) in [("d/c", true), ("d/c/x", false), ("d", false), ("..data/x", true)] {
            assert!(create_mount_point(path, Path::new(name), is_dir).is_err(), "{name}");
        }
        assert_eq!(["./d", ".", "..data"].map(sub_path), ["..data/./d", ".", "..data"]);
    }
}
