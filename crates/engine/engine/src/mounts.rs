//! Provides the sources of a container's mounts, and translates the mounts for the runtime.

mod file_system;
mod shared;

use std::os::fd::AsRawFd as _;
use std::path::{Path, PathBuf};

use coracle_cri::MountPropagation;
use coracle_host::{Context as _, fs as host_fs};
use coracle_runtime::standalone::{self, Root};

pub(crate) use self::file_system::FileSystem;
pub(crate) use self::shared::{Hold, SharedMount};
use crate::{Config, Container, Engine, Mount, MountSource, Propagation, Result};

/// The options of a tmpfs that are accepted and have no effect.
pub(crate) const IDLE_TMPFS_OPTIONS: [&str; 5] = ["noatime", "nodiratime", "strictatime", "sync", "dirsync"];

impl Engine {
    /// Creates missing directories, and mounts the volumes that are file systems for as long as the result lives.
    pub(crate) fn provide_sources(&self, container: &Container) -> Result<Vec<Hold>> {
        create_host_dirs(container.config())?;

        let mut holds = Vec::new();
        for mount in &container.config().mounts {
            let MountSource::Volume { name, .. } = &mount.source else { continue };
            let Some(file_system) = self.volume(name)?.file_system() else { continue };
            let shared = SharedMount::of_volume(self, name);
            self.register()?;
            holds.push(shared.hold(&file_system)?);
            // Docker fills a volume when it creates the container, of which a tmpfs keeps nothing.
            if container.status.started_at == 0 && !file_system.is_tmpfs() {
                let _lock = shared.lock()?;
                populate(&self.layer_dirs(container)?, mount, &shared.path())?;
            }
        }
        Ok(holds)
    }

    pub(crate) fn runtime_mount(&self, mount: &Mount, first_host_id: u32) -> standalone::Mount {
        standalone::Mount {
            source: self.runtime_source(mount, first_host_id),
            target: mount.target.clone(),
            read_only: mount.read_only,
            writable_submounts: mount.options.writable_submounts,
            propagation: match mount.propagation {
                Propagation::Private => MountPropagation::Private,
                Propagation::Slave => MountPropagation::HostToContainer,
                Propagation::Shared => MountPropagation::Bidirectional,
            },
        }
    }

    fn runtime_source(&self, mount: &Mount, first_host_id: u32) -> standalone::MountSource {
        use standalone::MountSource as Source;
        if let Some(part) = &mount.options.in_containers_dir {
            return Source::Path(self.container_dir("").join(part));
        }
        match &mount.source {
            MountSource::Bind(_) if mount.options.is_api_socket => Source::Path(self.api_socket_path()),
            MountSource::Bind(path) if mount.options.no_submounts => Source::SingleMount(host_path(path)),
            MountSource::Bind(path) => Source::Path(host_path(path)),
            MountSource::Volume { name, .. } => match mount.options.sub_path.clone() {
                Some(path) => Source::Beneath { dir: self.volume_source(name), path },
                None => Source::Path(self.volume_source(name)),
            },
            MountSource::Tmpfs { size, mode, exec, uid, gid } => {
                let mut options = vec![("mode".to_owned(), format!("{:o}", mode.unwrap_or(0o1777)))];
                options.extend(size.map(|size| ("size".to_owned(), size.to_string())));
                for (name, id) in [("uid", uid), ("gid", gid)] {
                    options.extend(id.map(|id| (name.to_owned(), first_host_id.saturating_add(id).to_string())));
                }
                for option in mount.options.tmpfs.iter().filter(|it| !IDLE_TMPFS_OPTIONS.contains(&it.as_str())) {
                    let (name, value) = option.split_once('=').unwrap_or((option, ""));
                    options.push((name.to_owned(), value.to_owned()));
                }
                Source::Tmpfs { options, exec: *exec }
            }
        }
    }
}

/// Returns where this process finds a path of the host. Only an ordinary user's namespaces have it elsewhere.
pub(crate) fn host_path(path: &Path) -> PathBuf {
    coracle_rootless::mount_source(path, coracle_rootless::MountUser::Container).path
}

/// Creates the missing paths of the host that `--volume` names.
pub(crate) fn create_host_dirs(config: &Config) -> Result<()> {
    for mount in &config.mounts {
        let is_created = if mount.options.is_redirected() {
            crate::docker_paths::needs_mount_point_on_host(mount, &config.mounts)
        } else {
            mount.options.creates_source
        };
        if let MountSource::Bind(path) = &mount.source
            && is_created
            && host_path(path).symlink_metadata().is_err()
        {
            std::fs::create_dir_all(host_path(path)).context(|| format!("create {}", path.display()))?;
        }
    }
    Ok(())
}

/// Copies the image's files into the mounted part of the volume at `volume`, if the mount asks for that and the part is empty.
pub(crate) fn populate(layers: &[PathBuf], mount: &Mount, volume: &Path) -> Result<()> {
    // Another container may replace a part by a symlink at any time. The start reports one that is missing.
    let open = |part: &PathBuf| host_fs::open_without_links(host_fs::open_dir(volume)?, part);
    let Ok(part) = mount.options.sub_path.as_ref().map(open).transpose() else { return Ok(()) };
    let path =
        part.as_ref().map_or_else(|| volume.to_owned(), |part| format!("/proc/self/fd/{}/.", part.as_raw_fd()).into());

    let is_empty = std::fs::read_dir(&path).is_ok_and(|mut entries| entries.next().is_none());
    if is_empty && matches!(mount.source, MountSource::Volume { populate: true, .. }) {
        Root { layers: layers.to_vec(), ..Root::default() }.copy_from_layers(&mount.target, &path).inspect_err(
            |_| {
                // A partly filled volume would not be filled again.
                for entry in std::fs::read_dir(&path).into_iter().flatten().flatten() {
                    host_fs::remove_all(&entry.path()).ok();
                }
            },
        )?;
    }
    Ok(())
}
