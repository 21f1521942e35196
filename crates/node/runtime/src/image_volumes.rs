//! Anonymous volumes for the `VOLUME`s of an image: one directory per container, populated from the image.
//!
//! Source: OCI image specification, `config.Volumes`; containerd `internal/cri/server` `volumeMounts`.

use std::collections::BTreeSet;
use std::os::fd::{AsFd, OwnedFd};
use std::path::{Path, PathBuf};

use coracle_cri::ContainerConfig;
use coracle_host::{Result, fs as host_fs};
use coracle_image::ImageConfig;

use crate::prepare::clean_path;
use crate::records::create_public_dir;
use crate::spec::{MountSource, MountSpec, Propagation};

/// The subdirectory of a container's directory that holds its volumes.
pub(crate) const VOLUMES_DIR: &str = "volumes";

/// Creates the volumes below the directory `container` and returns their mounts.
pub(crate) fn create(
    image: &ImageConfig,
    config: &ContainerConfig,
    layers: &[PathBuf],
    container: &Path,
) -> Result<Vec<MountSpec>> {
    let paths = targets(image, config);
    if paths.is_empty() {
        return Ok(Vec::new());
    }
    let root = crate::users::open_root(layers)?;
    let mut mounts = Vec::new();
    for (number, target) in paths.into_iter().enumerate() {
        let dir = container.join(VOLUMES_DIR).join(number.to_string());
        create_public_dir(&dir)?;
        populate(&root, &target, &dir)?;
        mounts.push(MountSpec {
            source: MountSource::Path(dir),
            target,
            readonly: false,
            recursive_readonly: false,
            restrictions: Vec::new(),
            propagation: Propagation::Private,
        });
    }
    Ok(mounts)
}

/// Returns the image's volume paths, cleaned, except `/` and those where the container has a mount of its own.
fn targets(image: &ImageConfig, config: &ContainerConfig) -> BTreeSet<PathBuf> {
    let mut targets: BTreeSet<_> = image.config.volumes.keys().map(|path| clean_path(Path::new(path))).collect();
    for path in config.mounts.iter().map(|mount| mount.container_path.as_str()).chain(["/"]) {
        targets.remove(&clean_path(Path::new(path)));
    }
    targets
}

/// Copies the directory `target` of an image into `dir`, if the image has it.
pub(crate) fn populate(root: &OwnedFd, target: &Path, dir: &Path) -> Result<()> {
    let flags = rustix::fs::OFlags::RDONLY | rustix::fs::OFlags::DIRECTORY;
    match host_fs::open_in_root(root, target, flags, 0) {
        Ok(source) => host_fs::copy_tree(source.as_fd(), dir),
        Err(error) if [libc::ENOENT, libc::ENOTDIR].contains(&error.errno()) => Ok(()),
        Err(error) => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn volume_paths_are_cleaned_and_yield_to_mounts() {
        let mut image = ImageConfig::default();
        let paths = ["/data", "/data/", "relative", "/", "/a/../b", "/../c", "/mounted"];
        image.config.volumes = paths.map(|path| (path.to_owned(), coracle_json::json!({}))).into();
        let mount = coracle_cri::Mount { container_path: "/mounted/".into(), ..Default::default() };
        let config = ContainerConfig { mounts: vec![mount], ..ContainerConfig::default() };
        assert_eq!(targets(&image, &config), ["/b", "/c", "/data", "/relative"].map(PathBuf::from).into());
    }
}
