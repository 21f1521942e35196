//! How a kubeconfig names other files. Relative paths let a user copy the kubeconfig's directory.

use std::path::{Component, Path, PathBuf};

use anyhow::Result;
use coracle_client::Kubeconfig;

use super::entries;

/// Returns the path to store for `file`: relative if the file is below the directory of `kubeconfig`, and otherwise
/// absolute. Source: clientcmd's `RelativizePathWithNoBacksteps`.
pub fn stored_path(file: &Path, kubeconfig: &Path) -> Result<PathBuf> {
    let file = absolute(file)?;
    let relative = absolute(kubeconfig)?.parent().and_then(|dir| file.strip_prefix(dir).ok());
    Ok(relative.filter(|path| *path != Path::new("")).unwrap_or(&file).to_owned())
}

/// Gives the entries of a merged kubeconfig the paths that their files have, because merging makes all paths absolute.
pub fn restore_stored_paths(merged: &mut Kubeconfig, paths: &[PathBuf]) -> Result<()> {
    // The first file wins. A pipe cannot be read again.
    for path in paths.iter().rev().filter(|path| path.is_file()) {
        let mut stored = Kubeconfig::load(path)?;
        for kind in ["cluster", "user"] {
            for entry in entries(merged, kind) {
                if let Some(original) = entries(&mut stored, kind).iter().find(|it| it.name == entry.name) {
                    entry.clone_from(original);
                }
            }
        }
    }
    Ok(())
}

/// Unlike [`std::path::absolute`], also removes `..`.
fn absolute(path: &Path) -> Result<PathBuf> {
    let mut cleaned = PathBuf::new();
    for part in std::path::absolute(path)?.components() {
        if part == Component::ParentDir {
            cleaned.pop();
        } else {
            cleaned.push(part);
        }
    }
    Ok(cleaned)
}
