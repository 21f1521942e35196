//! Prepares the host side of a container's mounts: subPaths, and mount points in volumes that are mounted read-only.
//! Blocks.

use std::path::{Component, Path, PathBuf};

use coracle_cri::{Mount, MountPropagation, RuntimeService};

use crate::volumes::{create_mount_point, detach_sub_path, prepare_sub_path, sub_path_of_files};
use crate::{Error, Result};

/// A mount whose host path may not exist yet.
#[derive(Debug, Default)]
pub(super) struct PlannedMount {
    /// With a subPath, its host path is the volume's.
    pub(super) mount: Mount,
    /// The volume is a ConfigMap, Secret, projected or downward API volume.
    pub(super) holds_files: bool,
    pub(super) sub_path: Option<SubPath>,
}

/// A subPath, and where to bind it.
#[derive(Debug)]
pub(super) struct SubPath {
    pub(super) volume: String,
    pub(super) path: String,
    pub(super) target: PathBuf,
}

/// Binds the subPaths, and creates the mount points that the runtime cannot, because the volume that holds them is
/// read-only by then. Source: `pkg/volume/util/nested_volumes.go`.
pub(super) fn prepare(
    runtime: &dyn RuntimeService,
    pod: &str,
    container: &str,
    mut planned: Vec<PlannedMount>,
) -> Result<Vec<Mount>> {
    for each in &mut planned {
        let Some(SubPath { volume, path, target }) = &each.sub_path else { continue };
        let path = if each.holds_files { sub_path_of_files(path) } else { path.clone() };
        // A bind mount of a private mount cannot become its peer later.
        if each.mount.propagation != MountPropagation::Private {
            runtime.share_mounts(Path::new(&each.mount.host_path))?;
        }
        if let Err(error) = prepare_sub_path(Path::new(&each.mount.host_path), &path, target) {
            tracing::warn!(%error, object = pod, container, volume, "failed to prepare subPath");
            return Err(sub_path_error(Path::new(&each.mount.host_path), volume, container));
        }
        each.mount.host_path = target.to_string_lossy().into_owned();
    }
    let paths: Vec<_> = planned.iter().map(|each| clean(&each.mount.container_path)).collect();
    for (index, outer) in planned.iter().enumerate().filter(|(_, outer)| outer.holds_files) {
        let dir = Path::new(&outer.mount.host_path);
        let nested = directly_below(&paths, index);
        if nested.is_empty() || !dir.is_dir() {
            continue;
        }
        if outer.sub_path.is_some() {
            detach_sub_path(dir)?;
        }
        for (inner, relative) in nested {
            // The runtime creates a missing host path as a directory, and an image volume has none.
            let source = planned.get(inner).and_then(|inner| Path::new(&inner.mount.host_path).metadata().ok());
            create_mount_point(dir, relative, source.is_none_or(|source| source.is_dir()))?;
        }
    }
    Ok(planned.into_iter().map(|each| each.mount).collect())
}

/// Names no cause but a missing volume, because the others reveal the node's files. Source: kubelet `makeMounts`.
fn sub_path_error(dir: &Path, volume: &str, container: &str) -> Error {
    let cause = if matches!(dir.try_exists(), Ok(false)) { ": the volume's directory does not exist" } else { "" };
    Error::message(format!("failed to prepare subPath for volumeMount {volume:?} of container {container:?}{cause}"))
}

/// Returns the mounts whose mount point is in the mount `outer` itself, with their paths relative to it.
fn directly_below(paths: &[PathBuf], outer: usize) -> Vec<(usize, &Path)> {
    let Some(outer) = paths.get(outer) else { return Vec::new() };
    let is_below = |inner: &Path, outer: &Path| inner != outer && inner.starts_with(outer);
    let is_direct = |inner: &Path| !paths.iter().any(|between| is_below(inner, between) && is_below(between, outer));
    let direct = paths.iter().enumerate().filter(|(_, inner)| is_below(inner, outer) && is_direct(inner));
    direct.filter_map(|(index, inner)| Some((index, inner.strip_prefix(outer).ok()?))).collect()
}

/// Resolves `.` and `..` in an absolute path.
fn clean(path: &str) -> PathBuf {
    let mut cleaned = PathBuf::from("/");
    for component in Path::new(path).components() {
        match component {
            Component::Normal(name) => cleaned.push(name),
            Component::ParentDir => drop(cleaned.pop()),
            _ => {}
        }
    }
    cleaned
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failed_sub_path_names_only_a_missing_volume() {
        let dir = tempfile::tempdir().expect("create directory");
        let message = |dir: &Path| sub_path_error(dir, "data", "app").to_string();
        let plain = r#"failed to prepare subPath for volumeMount "data" of container "app""#;
        assert_eq!(message(dir.path()), plain);
        assert_eq!(message(&dir.path().join("gone")), format!("{plain}: the volume's directory does not exist"));
    }

    #[test]
    fn finds_the_mounts_directly_below_another() {
        let paths =
            ["/conf/a/b/c", "/conf/", "/conf-other/x", "//conf/./a/b", "/tmp/../conf/d", "/conf/a-b/e"].map(clean);
        let below = |outer| format!("{:?}", directly_below(&paths, outer));
        assert_eq!(below(1), r#"[(3, "a/b"), (4, "d"), (5, "a-b/e")]"#);
        assert_eq!([below(3), below(0)], [r#"[(0, "c")]"#, "[]"]);
    }
}
