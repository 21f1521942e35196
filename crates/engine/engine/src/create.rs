//! Creates containers.

mod merge;
mod tmpfs;
mod validate;

use std::collections::BTreeSet;
use std::path::{Component, Path, PathBuf};

use coracle_host::{Context as _, fs as host_fs, info};
use coracle_image::{ImageRecord, ImageStore};
use coracle_runtime::standalone::new_id;

pub(crate) use self::validate::{networks as validate_networks, update as validate_update};
use crate::container::USER_NAMESPACE_IDS;
use crate::store::{CONFIG_FILE, create_private_dir};
use crate::{
    Config, Container, DEFAULT_NETWORK, Endpoint, Engine, Error, IpcMode, Mount, MountSource, NetworkMode, Record,
    Result, Status, Volume, mounts, names,
};

impl Engine {
    /// Creates a container from an image of `images`. Nothing is left behind on failure, except new named volumes.
    pub fn create(&self, mut config: Config, images: &ImageStore, image: &ImageRecord) -> Result<Container> {
        validate::process(&config)?;
        config.working_dir = clean(Path::new(&config.working_dir)).to_string_lossy().into_owned();
        for mount in &mut config.mounts {
            mount.target = clean(&mount.target);
        }
        self.mark_dockers_paths(&mut config.mounts);
        tmpfs::inherit_modes(&mut config.mounts, &coracle_image::Tree(images.layer_dirs(&image.layers)));
        self.inherit_mounts(&mut config)?;

        let config = merge::with_image(config, &images.image_config(&image.id)?.config);
        let mut record = self.new_record(config)?;
        record.image_id = image.id.to_string();
        record.sends_log = true;
        let _lock = self.lock()?;
        record.config.name = self.choose_name(&record)?;
        record.selinux = self.choose_labels(&record)?;
        if record.config.security.user_namespace {
            record.first_host_id = Some(self.free_host_ids()?);
        }
        let dir = self.container_dir(&record.id);
        create_private_dir(&dir)?;
        if let Err(error) = self.create_files(&mut record, images, image) {
            // The first error is the one to report.
            host_fs::remove_all(&self.name_link(&record.config.name)).ok();
            let hidden = self.delete_files(&record.id).and_then(|()| self.remove_anonymous_volumes(&record));
            hidden.and_then(crate::volumes::delete_hidden).ok();
            return Err(error);
        }
        let container = Container { record, status: Status::default(), dir };
        self.record_for(&container, "create", &[]);
        Ok(container)
    }

    /// Fails unless the networks and devices exist, which [`Self::create`] leaves to the start, as Docker does.
    pub fn check_startable(&self, config: &Config) -> Result<()> {
        if let NetworkMode::Container(reference) = &config.network {
            self.container(reference)?;
        }
        config.networks.iter().try_for_each(|endpoint| self.network(&endpoint.network).map(drop))?;
        crate::gpus::cdi_devices(config)?;
        crate::monitor::devices::find(&config.devices).map(drop)
    }

    /// Finds a container that a setting names. Clients would take the status of a missing one for a missing image.
    fn referenced(&self, reference: &str) -> Result<Container> {
        self.container(reference).map_err(|error| match error {
            Error::NoSuchContainer(_) => Error::Invalid(format!("could not get container for {reference}: {error}")),
            other => other,
        })
    }

    /// Replaces references by what stays the same. Networks, and a container whose network is shared, may be created later.
    fn resolve_references(&self, config: &mut Config) -> Result<()> {
        for endpoint in &mut config.networks {
            match self.resolve_endpoint(endpoint) {
                Err(Error::NoSuchNetwork(_)) => {}
                resolved => resolved?,
            }
        }
        config.legacy_links().try_for_each(|(name, _)| self.referenced(name).map(drop))?;

        let security = &mut config.security;
        let ipc_container = if let IpcMode::Container(reference) = &mut security.ipc { Some(reference) } else { None };
        for reference in security.pid_container.iter_mut().chain(ipc_container) {
            *reference = self.referenced(reference)?.record.id;
        }
        Ok(())
    }

    fn inherit_mounts(&self, config: &mut Config) -> Result<()> {
        for reference in &config.volumes_from {
            let (name, mode) = reference.split_once(':').unwrap_or((reference, "rw"));
            if mode != "ro" && mode != "rw" {
                return Err(Error::Invalid(format!("invalid --volumes-from {reference}: the mode must be ro or rw")));
            }
            for mut mount in self.referenced(name)?.record.config.mounts {
                // The files would be taken from the other container.
                mount.options.relabel = None;
                if mount.source.name().is_some() && !config.mounts.iter().any(|own| own.target == mount.target) {
                    config.mounts.push(Mount { read_only: mount.read_only || mode == "ro", ..mount });
                }
            }
        }
        Ok(())
    }

    /// Validates a complete configuration and gives it an ID.
    pub(crate) fn new_record(&self, mut config: Config) -> Result<Record> {
        if config.network == NetworkMode::Bridge && config.networks.is_empty() {
            config.networks.push(Endpoint::on(DEFAULT_NETWORK));
        }
        self.resolve_references(&mut config)?;
        validate::config(&config, &info::machine())?;
        validate::bind_sources(&config)?;
        mounts::create_host_dirs(&config)?;
        validate::host_paths(&config)?;
        if config.security.privileged && config.security.host_cgroups.is_none() {
            // On cgroup v2, a cgroup that it creates in the host's namespace would be outside of its limits.
            config.security.host_cgroups = Some(!self.cgroups()?.is_v2());
        }

        let id = new_id()?;
        if let NetworkMode::Container(reference) = &mut config.network
            && let Ok(other) = self.container(reference)
        {
            config.hostname.clone_from(&other.config().hostname);
            if config.domainname.is_empty() && !config.security.host_uts {
                config.domainname.clone_from(&other.config().domainname);
            }
            *reference = other.record.id;
        } else if config.hostname.is_empty() && (config.network == NetworkMode::Host || config.security.host_uts) {
            config.hostname = info::machine().hostname;
        } else if config.hostname.is_empty() {
            config.hostname = names::short_id(&id).to_owned();
        }
        Ok(Record { id, created_at: info::now_nanos(), config, format: Record::FORMAT, ..Record::default() })
    }

    /// Makes the container exist.
    pub(crate) fn save_record(&self, record: &Record) -> Result<()> {
        let path = self.container_dir(&record.id).join(CONFIG_FILE);
        Ok(host_fs::replace(&path, &coracle_json::to_vec(record)?, !record.config.auto_remove)?)
    }

    pub(crate) fn choose_name(&self, record: &Record) -> Result<String> {
        let name = record.config.name.strip_prefix('/').unwrap_or(&record.config.name);
        if record.config.name.is_empty() {
            let free = names::suggestions(&record.id).find(|name| self.id_named(name).is_none());
            return Ok(free.unwrap_or_else(|| record.id.clone()));
        }
        names::validate("container", name)?;
        match self.id_named(name) {
            None => Ok(name.to_owned()),
            Some(id) => Err(Error::Conflict(format!(
                "the container name \"/{name}\" is already in use by container {id:?}: remove that container or choose another name"
            ))),
        }
    }

    fn free_host_ids(&self) -> Result<u32> {
        let used: BTreeSet<u32> = self.records()?.iter().filter_map(|record| record.first_host_id).collect();
        let free =
            coracle_host::host_ids::OF_ENGINE.step_by(USER_NAMESPACE_IDS as usize).find(|first| !used.contains(first));
        free.ok_or_else(|| Error::Conflict("no IDs are left for a user namespace: remove some containers".to_owned()))
    }

    fn create_files(&self, record: &mut Record, images: &ImageStore, image: &ImageRecord) -> Result<()> {
        images.add_lease(&record.id, image)?;
        let layers = images.layer_dirs(&image.layers);
        let own_volumes = record.config.own_volumes.get_or_insert_default();
        for mount in &mut record.config.mounts {
            let MountSource::Volume { name, .. } = &mut mount.source else { continue };
            let is_anonymous = name.is_empty();
            let volume = self.ensure_volume(Volume { name: name.clone(), ..Volume::default() })?;
            name.clone_from(&volume.name);
            own_volumes.extend(is_anonymous.then(|| name.clone()));

            // The others are filled at the first start: a server that hangs must not keep the engine locked.
            if volume.file_system().is_none() {
                mounts::populate(&layers, mount, &self.volume_source(&volume.name))?;
            }
        }
        self.link_name(record)?;
        self.save_record(record)
    }

    /// Points a free name at the container. The engine must be locked.
    pub(crate) fn link_name(&self, record: &Record) -> Result<()> {
        let link = self.name_link(&record.config.name);
        host_fs::remove_all(&link)?;
        Ok(std::os::unix::fs::symlink(&record.id, &link).context(|| format!("create {}", link.display()))?)
    }
}

/// Removes `.`, `..` and surplus slashes from an absolute path. Source: Go's `path.Clean`.
pub(crate) fn clean(path: &Path) -> PathBuf {
    let mut cleaned = PathBuf::new();
    for part in path.components() {
        if part == Component::ParentDir {
            cleaned.pop();
        } else {
            cleaned.push(part);
        }
    }
    cleaned
}
