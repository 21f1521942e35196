//! A copy of a cluster's folder that `coracle up --data-dir` starts from.

use std::os::unix::fs::{DirBuilderExt as _, PermissionsExt as _};
use std::path::Path;

use crate::files::{failed, write};
use crate::{ClusterFolder, ClusterSettings, Error, Result, kept_settings};

/// Makes `target` a folder with everything of the cluster but its data, which is `store`'s to copy, and what the node
/// keeps: images, logs and volumes. What names the cluster on this host is left out, so that both can run beside each other.
pub fn copy_settings(folder: &ClusterFolder, target: &Path) -> Result<ClusterFolder> {
    let settings = kept_settings(folder)?;
    let copy = ClusterFolder::new(target);
    if std::fs::read_dir(target).is_ok_and(|mut entries| entries.next().is_some()) {
        return Err(Error::NotEmpty(target.to_owned()));
    }
    make_folder(target)?;
    // First, and as of a cluster that had data: a copy that is given up before it has any must not start.
    let settings = ClusterSettings { instance: String::new(), begun: true, ..settings };
    let text = coracle_json::to_string_pretty(&settings).expect("settings are plain data");
    write(&copy.settings(), text.as_bytes(), 0o600)?;
    for (from, to) in [(folder.pki(""), copy.pki("")), (folder.manifests(), copy.manifests())] {
        copy_files(&from, &to)?;
    }
    Ok(copy)
}

fn make_folder(path: &Path) -> Result<()> {
    std::fs::DirBuilder::new().recursive(true).mode(0o700).create(path).map_err(failed("create folder", path))
}

fn copy_files(from: &Path, to: &Path) -> Result<()> {
    make_folder(to)?;
    let entries = match std::fs::read_dir(from) {
        Ok(entries) => entries,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(()),
        Err(error) => return Err(failed("read", from)(error)),
    };
    for entry in entries.flatten() {
        let path = entry.path();
        let Ok(about) = path.metadata() else { continue };
        if about.is_file() {
            let contents = std::fs::read(&path).map_err(failed("read", &path))?;
            write(&to.join(entry.file_name()), &contents, about.permissions().mode() & 0o777)?;
        }
    }
    Ok(())
}
