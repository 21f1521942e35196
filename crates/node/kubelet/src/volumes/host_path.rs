//! Finds the path of a `hostPath` volume, and checks its type. Source: `HostPathVolumeSource.type`.

use std::os::unix::fs::{FileTypeExt, PermissionsExt};
use std::path::{Path, PathBuf};

use k8s_openapi::api::core::v1::Pod;

use crate::context::Ctx;
use crate::error::IoContext;
use crate::{Error, Result};

/// Below the kubelet's root directory.
const STAND_INS: &str = "host-paths";

/// Returns the path to mount for an absolute one, and a warning if that does not have the host's files. Blocks.
type Locate = fn(&Path) -> (PathBuf, Option<String>);

/// Where the paths of `hostPath` volumes lead.
#[derive(Debug, Clone, Default)]
pub struct HostPaths {
    /// The directory of a named cluster's first start, at which a relative path starts. By default, the working directory.
    pub base: Option<PathBuf>,
    /// For a node whose directories may differ from the host's, as those of an ordinary user's node do.
    pub locate: Option<Locate>,
}

impl HostPaths {
    /// Fails if `path` is relative and the directory at which it starts is gone. Blocks.
    pub(crate) fn absolute(&self, path: &Path) -> Result<PathBuf> {
        if path.is_absolute() {
            return Ok(path.to_owned());
        }
        match &self.base {
            Some(base) if base.is_dir() => Ok(base.join(path).components().collect()),
            Some(base) => Err(Error::message(format!(
                "the path {path:?} starts at {0}, where the cluster first started, and that directory is gone: if it has \
                 moved, run `ln -s NEW_DIRECTORY {0}`",
                base.display()
            ))),
            None => std::path::absolute(path).context(|| format!("find the directory at which {path:?} starts")),
        }
    }
}

/// Returns the path that a volume mounts, and gives the pod an Event if that may not be what its author means.
pub(crate) async fn set_up(ctx: &Ctx, pod: &Pod, path: PathBuf, kind: String) -> Result<PathBuf> {
    if path.to_string_lossy().starts_with('~') {
        let message = format!("hostPath {path:?} is not in a home directory: write an absolute path");
        ctx.warning(pod, None, "HostPathNotExpanded", &message);
    }

    let paths = ctx.config.host_paths.clone();
    let root_dir = ctx.config.root_dir.clone();
    let (path, warning) = super::blocking(move || {
        let path = paths.absolute(&path)?;
        let (located, warning) = paths.locate.map_or_else(|| (path.clone(), None), |locate| locate(&path));
        let prepared = prepare(located.clone(), &kind, &root_dir)?;
        if prepared == located {
            return Ok((prepared, warning));
        }
        let warning =
            format!("without root, {} cannot be created: its files are in {}", path.display(), prepared.display());
        Ok((prepared, Some(warning)))
    })
    .await?;

    if let Some(warning) = warning {
        ctx.warning(pod, None, "HostPathNotOnHost", &warning);
    }
    Ok(path)
}

/// Returns the path that a volume mounts, after [`check`]. An ordinary user cannot create a path such as `/mnt/data`, so
/// the node keeps it below its `root_dir`.
fn prepare(path: PathBuf, kind: &str, root_dir: &Path) -> Result<PathBuf> {
    let is_writable = |dir: &Path| rustix::fs::access(dir, rustix::fs::Access::WRITE_OK).is_ok();
    let stand_in = coracle_host::rootless::is_active().then(|| stand_in(&path, kind, root_dir, is_writable)).flatten();
    if let Some(parent) = stand_in.as_ref().and_then(|path| path.parent()) {
        std::fs::create_dir_all(parent).context(|| format!("create {}", parent.display()))?;
    }

    let path = stand_in.unwrap_or(path);
    check(&path, kind).map(|()| path)
}

/// Creates the path for the `OrCreate` types, and fails if it exists with another type.
pub(crate) fn check(path: &Path, kind: &str) -> Result<()> {
    let display = path.display();
    let found = std::fs::metadata(path).ok().map(|metadata| metadata.file_type());
    let mismatch =
        |expected: &str| Err(Error::message(format!("hostPath type check failed: {display} is not {expected}")));
    match (kind, found) {
        ("", _) => Ok(()),
        ("DirectoryOrCreate", None) => {
            std::fs::create_dir_all(path).context(|| format!("create {display}"))?;
            set_mode(path, 0o755)
        }
        ("FileOrCreate", None) => {
            // Does not truncate a file that another process has created since the check.
            std::fs::File::options().append(true).create(true).open(path).context(|| format!("create {display}"))?;
            set_mode(path, 0o644)
        }
        ("DirectoryOrCreate" | "Directory", Some(found)) if found.is_dir() => Ok(()),
        ("FileOrCreate" | "File", Some(found)) if found.is_file() => Ok(()),
        ("Socket", Some(found)) if found.is_socket() => Ok(()),
        ("CharDevice", Some(found)) if found.is_char_device() => Ok(()),
        ("BlockDevice", Some(found)) if found.is_block_device() => Ok(()),
        ("DirectoryOrCreate" | "Directory", _) => mismatch("a directory"),
        ("FileOrCreate" | "File", _) => mismatch("a file"),
        ("Socket", _) => mismatch("a socket file"),
        ("CharDevice", _) => mismatch("a character device"),
        ("BlockDevice", _) => mismatch("a block device"),
        (other, _) => Err(Error::message(format!("{other} is an invalid volume type"))),
    }
}

/// Creates a directory where nothing exists, as a runtime does for a path without a type.
pub(super) fn create_if_missing(path: &Path) -> Result<()> {
    if path.symlink_metadata().is_ok() { Ok(()) } else { check(path, "DirectoryOrCreate") }
}

/// Returns the node's own path for one that the host lacks and does not let it create.
fn stand_in(path: &Path, kind: &str, root_dir: &Path, is_writable: impl Fn(&Path) -> bool) -> Option<PathBuf> {
    let is_missing = |path: &Path| path.symlink_metadata().is_err_and(|it| it.kind() == std::io::ErrorKind::NotFound);
    let existing = path.ancestors().find(|ancestor| !is_missing(ancestor))?;
    let own = root_dir.join(STAND_INS).join(path.strip_prefix("/").ok()?);

    let is_created = matches!(kind, "" | "DirectoryOrCreate" | "FileOrCreate");
    (existing != path && !is_writable(existing) && (is_created || own.exists())).then_some(own)
}

fn set_mode(path: &Path, mode: u32) -> Result<()> {
    std::fs::set_permissions(path, std::fs::Permissions::from_mode(mode))
        .context(|| format!("set the mode of {}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_missing_path_that_cannot_be_created_has_a_stand_in() {
        let host = tempfile::tempdir().expect("create directory");
        let missing = host.path().join("mnt/data");
        let find = |path: &Path, kind, is_writable| stand_in(path, kind, Path::new("/root-dir"), |_| is_writable);

        assert_eq!(find(&missing, "", false), Some(format!("/root-dir/host-paths{}", missing.display()).into()));
        assert_eq!(find(&missing, "", true), None);
        assert_eq!(find(&missing, "Socket", false), None);
        assert_eq!(find(host.path(), "", false), None);
    }

    #[test]
    fn a_relative_path_fails_while_the_directory_of_the_first_start_is_gone() {
        let dir = tempfile::tempdir().expect("create directory");
        let base = dir.path().join("project");
        let paths = HostPaths { base: Some(base.clone()), locate: None };

        let error = paths.absolute(Path::new(".")).expect_err("no directory").to_string();
        assert!(error.contains(&format!("ln -s NEW_DIRECTORY {}", base.display())), "{error}");
        assert_eq!(paths.absolute(Path::new("/data")).ok(), Some("/data".into()));

        std::os::unix::fs::symlink(dir.path(), &base).expect("create symlink");
        assert_eq!(paths.absolute(Path::new("./data")).ok(), Some(base.join("data")));
    }
}
