//! A container's root file system: its layers and mounts, its changes, and images made from it.

use std::fs::{File, Permissions};
use std::io::Write;
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::os::unix::fs::{FileExt as _, PermissionsExt as _};
use std::path::PathBuf;

use coracle_host::userns::{self, IdMap, IdRange};
use coracle_host::{Context as _, mount};
use coracle_image::{Change, Commit, History, ImageConfig, ImageRecord, Reference, Tree};
use coracle_json::json;
use coracle_runtime::standalone::Root;

use crate::container::USER_NAMESPACE_IDS;
use crate::{Container, Engine, Error, Event, MountSource, Phase, Result};

/// The mount points that every container gets in its writable layer, unless its image has them.
pub const MOUNT_POINTS: [&str; 6] = ["/dev", "/proc", "/sys", "/etc/hostname", "/etc/hosts", "/etc/resolv.conf"];

impl Engine {
    /// Returns the layers and the user's mounts of a container.
    pub(crate) fn root(&self, container: &Container) -> Result<Root> {
        let config = container.config();
        let (layers, work) = match &container.record.step {
            Some(step) => (step.layers.clone(), step.work.clone()),
            None => (self.all_layers(container)?, container.dir.join("work")),
        };
        let mounts =
            config.mounts.iter().map(|mount| self.runtime_mount(mount, container.record.first_host_id.unwrap_or(0)));
        Ok(Root {
            dir: container.dir.clone(),
            layers,
            upper: container.upper_dir(),
            work,
            volatile: config.auto_remove,
            read_only: config.security.read_only,
            mounts: mounts.collect(),
            users: container.id_map(),
        })
    }

    /// Returns the image's layers above one with `/.dockerenv` and `/etc/mtab`, by which programs tell where they run.
    fn all_layers(&self, container: &Container) -> Result<Vec<PathBuf>> {
        let dir = container.dir.join("base");
        let create = || {
            std::fs::create_dir_all(dir.join("etc"))?;
            File::create(dir.join(".dockerenv"))?;
            for name in [".", "etc", ".dockerenv"] {
                std::fs::set_permissions(dir.join(name), Permissions::from_mode(0o755))?;
            }
            std::os::unix::fs::symlink("/proc/mounts", dir.join("etc/mtab"))
        };
        let is_complete = || dir.join("etc/mtab").is_symlink();
        if !is_complete() {
            // An export may be doing the same.
            let created = create().or_else(|error: std::io::Error| if is_complete() { Ok(()) } else { Err(error) });
            created.context(|| format!("create {}", dir.display()))?;
        }
        Ok([vec![dir], self.layer_dirs(container)?].concat())
    }

    /// Returns the directories of the layers of a container's image, the lowest first.
    pub fn layer_dirs(&self, container: &Container) -> Result<Vec<PathBuf>> {
        let images = self.leased_images()?;
        Ok(images.layer_dirs(&images.leased_image(container.id())?.layers))
    }

    /// Returns the bytes of a container's writable layer, and of all its layers.
    pub fn sizes(&self, container: &Container) -> Result<(u64, u64)> {
        let images = self.leased_images()?;
        let of_image = images.layer_sizes(&images.leased_image(container.id())?);
        let own = coracle_host::fs::disk_usage(&container.upper_dir()).0;
        Ok((own, own + of_image.iter().sum::<u64>()))
    }

    /// Returns the files that differ from the container's image, sorted by path.
    pub fn diff(&self, container: &Container) -> Result<Vec<Change>> {
        if !container.upper_dir().exists() {
            return Ok(Vec::new());
        }
        Ok(coracle_image::changes(
            &container.upper_dir(),
            &self.layer_dirs(container)?,
            &MOUNT_POINTS.map(PathBuf::from),
        )?)
    }

    /// Returns the configuration of the container's image, with the container's own settings applied.
    pub fn image_config(&self, container: &Container) -> Result<ImageConfig> {
        let images = self.leased_images()?;
        let mut image = ImageConfig::clone(&images.image_config(&images.leased_image(container.id())?.id)?);
        let config = container.config().clone();
        let process = &mut image.config;
        let volumes = config.mounts.iter().filter(|mount| match &mount.source {
            MountSource::Volume { name, .. } => self.volume(name).is_ok_and(|volume| volume.is_anonymous()),
            _ => false,
        });
        process.volumes.extend(volumes.map(|mount| (mount.target.to_string_lossy().into_owned(), json!({}))));
        process.exposed_ports.extend(config.exposed_ports.into_iter().map(|port| (port, json!({}))));
        (process.entrypoint, process.cmd) = (config.entrypoint.unwrap_or_default(), config.command);
        process.healthcheck = config.healthcheck;
        (process.env, process.labels) = (config.environment, config.labels);
        (process.user, process.working_dir, process.stop_signal) =
            (config.user, config.working_dir, config.stop_signal);
        Ok(image)
    }

    /// Writes the container's files, without its mounts, as a tar archive. With a user namespace, the process must have one
    /// thread.
    pub fn export(&self, container: &Container, output: &mut dyn Write) -> Result<()> {
        let mut layers = self.all_layers(container)?;
        let upper = container.upper_dir();
        let first_host_id = container.record.first_host_id.filter(|_| upper.exists());
        let mapped = first_host_id.map(|first| with_container_ids(&upper, first)).transpose()?;
        let top = mapped.as_ref().map_or(upper, |mapped| format!("/proc/self/fd/{}/.", mapped.as_raw_fd()).into());
        layers.extend(top.exists().then_some(top));
        Tree(layers).write_archive(output)?;
        self.record_for(container, "export", &[]);
        Ok(())
    }

    /// Makes an image with one layer of a tar archive, which may be compressed. Without an architecture in
    /// `config`, it is for this machine.
    pub fn import(
        &self,
        archive: &File,
        config: ImageConfig,
        history: History,
        names: &[Reference],
    ) -> Result<ImageRecord> {
        let images = self.images()?;
        let mut draft = images.draft(None)?;
        let files = images.temporary("import");
        (draft.config.config, draft.config.author) = (config.config, config.author);
        if !config.architecture.is_empty() {
            draft.config.architecture = config.architecture;
            draft.config.variant = config.variant;
        }

        files.create_dir()?;
        if coracle_image::extract_archive(archive, files.path())?.is_none() && !is_empty_archive(archive) {
            return Err(Error::Invalid("the input is not a tar archive".to_owned()));
        }
        draft.add_diff(history, None, files.path(), &[])?;
        let image = draft.finish(names)?;
        self.record(Event::new("image", "import", image.id.as_str(), &[("name", image.id.as_str())]));
        Ok(image)
    }

    /// Makes an image of the container's files, without its mounts. With `pause`, a running container is paused meanwhile.
    /// The process must have one thread.
    pub fn commit(
        &self,
        container: &Container,
        (config, history): (ImageConfig, History),
        names: &[Reference],
        pause: bool,
    ) -> Result<ImageRecord> {
        let images = self.images()?;
        let parent = images.leased_image(container.id())?;
        let mut upper = container.upper_dir();
        let mut _mapped = None;
        if !upper.exists() {
            upper = container.dir.join("empty");
            std::fs::create_dir_all(&upper).context(|| format!("create {}", upper.display()))?;
        } else if let Some(first_host_id) = container.record.first_host_id {
            let mapped = _mapped.insert(with_container_ids(&upper, first_host_id)?);
            upper = format!("/proc/self/fd/{}/.", mapped.as_raw_fd()).into();
        }
        let group = self.cgroups()?.group(&self.cgroup_path(container.id()))?;
        let pauses = pause && container.status.phase == Phase::Running;
        // The container may exit at any moment, and its cgroup goes with it.
        let freeze = |is_frozen| {
            group.freeze(is_frozen).or_else(|error| if group.pids().is_empty() { Ok(()) } else { Err(error) })
        };
        if pauses {
            freeze(true)?;
        }
        let exclude = MOUNT_POINTS.map(PathBuf::from);
        let image = images.commit(Commit { parent: &parent, upper: &upper, exclude: &exclude, config, history, names });
        if pauses {
            freeze(false)?;
        }
        Ok(image.inspect(|_| self.record_for(container, "commit", &[]))?)
    }
}

/// Returns a mount of `dir` in which files have the owners that the container's user namespace sees.
fn with_container_ids(dir: &std::path::Path, first_host_id: u32) -> Result<OwnedFd> {
    let reversed = vec![IdRange { inside: first_host_id, outside: 0, length: USER_NAMESPACE_IDS }];
    let users = userns::create(&IdMap { uids: reversed.clone(), gids: reversed }, &[])?;
    Ok(mount::clone_mapped(dir, &users.user)?)
}

/// Returns whether a file has nothing but the end of a tar archive.
fn is_empty_archive(file: &File) -> bool {
    // More than the record to which tar pads it.
    let mut start = vec![0; 16 << 10];
    file.read_at(&mut start, 0).is_ok_and(|length| length < start.len()) && start.iter().all(|byte| *byte == 0)
}
