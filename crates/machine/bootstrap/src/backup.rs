//! Copies a data directory so that `coracle up --data-dir` can start from it.

use std::os::unix::fs::{DirBuilderExt as _, PermissionsExt as _};
use std::path::Path;

use crate::files::{failed, write};
use crate::{ClusterSettings, DataDir, Error, Result, load_settings};

/// Copies a cluster's settings, PKI and static pod manifests to `target`. The store is copied by the `store` crate;
/// images, logs and volumes are not copied. The instance name is cleared, so that both clusters can run side by side.
pub fn copy_settings(data_dir: &DataDir, target: &Path) -> Result<DataDir> {
    let settings = load_settings(data_dir)?;
    if settings.server.is_some() {
        return Err(Error::Worker(data_dir.root().to_owned()));
    }
    let copy = DataDir::new(target);
    if std::fs::read_dir(target).is_ok_and(|mut entries| entries.next().is_some()) {
        return Err(Error::NotEmpty(target.to_owned()));
    }
    create_dir(target)?;
    // Written first and marked as having data, so that an interrupted backup cannot be started.
    let settings = ClusterSettings { instance: String::new(), begun: true, ..settings };
    let text = coracle_json::to_string_pretty(&settings).expect("settings are plain data");
    write(&copy.settings(), text.as_bytes(), 0o600)?;
    for (from, to) in [(data_dir.pki(""), copy.pki("")), (data_dir.manifests(), copy.manifests())] {
        copy_files(&from, &to)?;
    }
    Ok(copy)
}

fn create_dir(path: &Path) -> Result<()> {
    std::fs::DirBuilder::new().recursive(true).mode(0o700).create(path).map_err(failed("create directory", path))
}

fn copy_files(from: &Path, to: &Path) -> Result<()> {
    create_dir(to)?;
    let entries = match std::fs::read_dir(from) {
        Ok(entries) => entries,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(()),
        Err(error) => return Err(failed("read", from)(error)),
    };
    for entry in entries.flatten() {
        let path = entry.path();
        let Ok(metadata) = path.metadata() else { continue };
        if metadata.is_file() {
            let contents = std::fs::read(&path).map_err(failed("read", &path))?;
            write(&to.join(entry.file_name()), &contents, metadata.permissions().mode() & 0o777)?;
        }
    }
    Ok(())
}
