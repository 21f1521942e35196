//! Finds and reads the manifests of a directory.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use coracle_api_meta::Value;

/// Also ends a cycle of symlinks.
const ENTRIES_MAX: usize = 4096;
/// Of all manifests together.
const BYTES_MAX: u64 = 64 << 20;

/// The inode, size and time of change of each manifest; `None` for a symlink that leads nowhere.
pub(crate) type Stamps = BTreeMap<PathBuf, Option<(u64, u64, i64, i64)>>;

/// Lists the manifests in and below `root`, apart from hidden ones.
pub(crate) fn scan(root: &Path) -> Result<Stamps> {
    let mut stamps = Stamps::new();
    let mut dirs = vec![root.to_owned()];
    let mut entries = 0;
    while let Some(dir) = dirs.pop() {
        for entry in dir.read_dir().with_context(|| format!("read {}", dir.display()))? {
            let entry = entry?;
            entries += 1;
            ensure!(entries <= ENTRIES_MAX, "{} has more than {ENTRIES_MAX} files and directories", root.display());

            let path = entry.path();
            let is_manifest = path.extension().is_some_and(|it| it == "yaml" || it == "yml" || it == "json");
            match path.metadata().ok() {
                _ if entry.file_name().as_encoded_bytes().starts_with(b".") => {}
                Some(found) if found.is_dir() => dirs.push(path),
                found if is_manifest => {
                    stamps.insert(path, found.map(|it| (it.ino(), it.len(), it.ctime(), it.ctime_nsec())));
                }
                _ => {}
            }
        }
    }

    let bytes = stamps.values().flatten().fold(0_u64, |sum, stamp| sum.saturating_add(stamp.1));
    ensure!(bytes <= BYTES_MAX, "{} has more than {} MiB of manifests", root.display(), BYTES_MAX >> 20);
    Ok(stamps)
}

pub(crate) fn read(file: &Path) -> Result<Vec<Value>> {
    let name = file.display().to_string();
    ensure!(file.is_file(), "{name} is not a regular file");
    ensure!(
        file.file_stem().is_none_or(|stem| stem != "kustomization"),
        "{name}: Kustomize is not supported: put the output of `kubectl kustomize` into the directory instead"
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
        for name in ["a.yaml", "b/c.json", ".#a.yaml", "a.yaml~", ".git/d.yml"] {
            coracle_bootstrap::write_private(&dir.path().join(name), b"")?;
        }
        assert!(scan(dir.path())?.into_keys().eq(["a.yaml", "b/c.json"].map(|name| dir.path().join(name))));
        Ok(())
    }
}
