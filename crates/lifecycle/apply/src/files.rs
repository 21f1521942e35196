//! Finds and reads the manifests of a directory, or a single one.

use std::collections::BTreeMap;
use std::fs::Metadata;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use coracle_api_meta::Value;

/// Also ends a cycle of symlinks.
const ENTRIES_MAX: usize = 4096;
/// Of all manifests together.
const BYTES_MAX: u64 = 64 << 20;
const EXTENSIONS: [&str; 3] = ["yaml", "yml", "json"];

/// A file's inode, size and time of change.
type Stamp = (u64, u64, i64, i64);
/// The stamp of each manifest; `None` for a symlink that leads nowhere.
pub(crate) type Stamps = BTreeMap<PathBuf, Option<Stamp>>;

/// Lists the manifests in and below `root`, apart from hidden ones. A `root` that is a file may have any name.
pub(crate) fn scan(root: &Path) -> Result<Stamps> {
    let found = root.metadata().with_context(|| format!("read {}", root.display()))?;
    // A pipe could not be read again when it changes, or at the next start.
    ensure!(found.is_dir() || found.is_file(), "{} is neither a directory nor a regular file", root.display());
    let stamps = if found.is_dir() { walk(root)? } else { Stamps::from([(root.to_owned(), Some(stamp(&found)))]) };

    let bytes = stamps.values().flatten().fold(0_u64, |sum, stamp| sum.saturating_add(stamp.1));
    ensure!(bytes <= BYTES_MAX, "{} has more than {} MiB of manifests", root.display(), BYTES_MAX >> 20);
    Ok(stamps)
}

fn stamp(file: &Metadata) -> Stamp {
    (file.ino(), file.len(), file.ctime(), file.ctime_nsec())
}

fn walk(root: &Path) -> Result<Stamps> {
    let mut stamps = Stamps::new();
    let mut dirs = vec![root.to_owned()];
    let mut entries = 0;
    while let Some(dir) = dirs.pop() {
        for entry in dir.read_dir().with_context(|| format!("read {}", dir.display()))? {
            let entry = entry?;
            entries += 1;
            ensure!(entries <= ENTRIES_MAX, "{} has more than {ENTRIES_MAX} files and directories", root.display());

            let path = entry.path();
            let is_manifest =
                EXTENSIONS.iter().any(|known| path.extension().is_some_and(|it| it.eq_ignore_ascii_case(known)));
            match path.metadata().ok() {
                _ if entry.file_name().as_encoded_bytes().starts_with(b".") => {}
                Some(found) if found.is_dir() => dirs.push(path),
                found if is_manifest => {
                    stamps.insert(path, found.as_ref().map(stamp));
                }
                _ => {}
            }
        }
    }
    Ok(stamps)
}

pub(crate) fn read(file: &Path) -> Result<Vec<Value>> {
    let name = file.display().to_string();
    ensure!(file.is_file(), "{name} is not a regular file");
    ensure!(
        file.file_stem().is_none_or(|stem| !stem.eq_ignore_ascii_case("kustomization")),
        "{name}: Kustomize is not supported: apply the output of `kubectl kustomize` instead"
    );

    let bytes = std::fs::read(file).with_context(|| format!("read {name}"))?;
    let text = coracle_api_meta::text::decode(bytes).with_context(|| format!("read {name}"))?;
    Ok(coracle_kubectl::manifest::parse(&text, &name)?.into_iter().map(|document| document.object).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_manifests_in_subdirectories_but_no_files_of_editors() -> Result<()> {
        let dir = tempfile::tempdir()?;
        for name in ["a.yaml", "b/c.json", "d.YML", ".#a.yaml", "a.yaml~", ".git/d.yml"] {
            coracle_bootstrap::write_private(&dir.path().join(name), b"")?;
        }
        assert!(scan(dir.path())?.into_keys().eq(["a.yaml", "b/c.json", "d.YML"].map(|name| dir.path().join(name))));
        Ok(())
    }

    #[test]
    fn a_single_file_may_have_any_name() -> Result<()> {
        let dir = tempfile::tempdir()?;
        let file = dir.path().join(".rendered");
        coracle_bootstrap::write_private(&file, b"")?;

        assert!(scan(&file)?.into_keys().eq([file]));
        assert!(scan(Path::new("/dev/null")).is_err());
        Ok(())
    }
}
