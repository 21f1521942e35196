//! The root file system of a standalone container.

use std::path::{Path, PathBuf};

use coracle_cri::{ContainerSecurityContext, Error, MountPropagation, Result};
use coracle_host::process::{self, Namespace};
use coracle_host::userns::{self, IdMap};
use coracle_host::{fs as host_fs, mount, rootless};

use crate::failure::Failure;
use crate::records::create_public_dir;
use crate::runtime::internal;
use crate::spec::{self, ContainerSpec, MountSpec};
use crate::users::{Tables, open_root};
use crate::{image_volumes, init, prepare};

/// These make the upper directory a complete layer: it holds the data of every changed file under its own path.
const OVERLAY_OPTIONS: [&str; 2] = ["redirect_dir=off", "metacopy=off"];

/// The layers and mounts of a container.
#[derive(Debug, Clone, Default)]
pub struct Root {
    /// The container's directory, named after its ID. It holds the shim's files and the mount points.
    pub dir: PathBuf,
    /// The lowest first; may be empty.
    pub layers: Vec<PathBuf>,
    /// The directory that receives all changes.
    pub upper: PathBuf,
    /// The overlay's scratch directory, on the same file system as `upper`.
    pub work: PathBuf,
    /// Never syncs the upper directory, which need not survive a crash.
    pub volatile: bool,
    /// Mounts the root file system read-only. Other mounts are not affected.
    pub read_only: bool,
    /// Volumes and other mounts on top of the layers.
    pub mounts: Vec<Mount>,
    /// The ID mappings, if the container has a user namespace.
    pub users: Option<IdMap>,
}

/// A mount in a container.
#[derive(Debug, Clone)]
pub struct Mount {
    /// What is mounted.
    pub source: MountSource,
    /// The mount point in the container.
    pub target: PathBuf,
    /// Forbids writes through the mount.
    pub read_only: bool,
    /// Exempts the mounts below it from `read_only`.
    pub writable_submounts: bool,
    /// All but the default need [`super::share_mount`].
    pub propagation: MountPropagation,
}

/// What a [`Mount`] mounts.
#[derive(Debug, Clone)]
pub enum MountSource {
    /// A file or directory of the host.
    Path(PathBuf),
    /// Like [`Self::Path`], without the mounts below it.
    SingleMount(PathBuf),
    /// A part of a directory that containers can write.
    Beneath {
        /// No symlink may lead out of it.
        dir: PathBuf,
        /// Relative to `dir`.
        path: PathBuf,
    },
    /// A new tmpfs with these options.
    Tmpfs {
        /// Names and values, such as `size` and `64m`. `suid` and `dev` have no value.
        options: Vec<(String, String)>,
        /// Allows executing files on it.
        exec: bool,
    },
}

impl Root {
    /// Copies the directory `path` of the layers into the empty directory `to`, if they have it.
    pub fn copy_from_layers(&self, path: &Path, to: &Path) -> Result<()> {
        if self.layers.is_empty() {
            return Ok(());
        }
        image_volumes::populate(&open_root(&self.layers).map_err(internal)?, path, to).map_err(internal)
    }

    /// Makes the files of a stopped container the root of this process, as the container's root user sees them. The
    /// process must have one thread.
    pub fn enter(&self) -> Result<()> {
        rootless::detect();
        let spec = self.prepare().map_err(internal)?;
        let users = self.users.as_ref().map(|map| userns::create(map, &[])).transpose().map_err(internal)?;
        let users = users.map(|owned| owned.user);
        init::enter_files(&spec, users.as_ref()).map_err(internal)?;
        users.map_or(Ok(()), |users| init::enter_user_namespace(&users).map_err(internal))
    }

    /// Returns the user and group IDs that `user[:group]` has in these files.
    pub fn ids_of(&self, user: &str) -> Result<(u32, u32)> {
        let tables = self.user_tables().map_err(internal)?;
        let user = tables.resolve(&ContainerSecurityContext::default(), user).map_err(Error::InvalidArgument)?;
        Ok((user.uid, user.gid))
    }

    /// Creates the directories of the overlay, and returns the part of a spec that describes the root.
    pub(super) fn prepare(&self) -> std::result::Result<ContainerSpec, Failure> {
        let [rootfs, lower, empty] = ["rootfs", "lower", "empty"].map(|name| self.dir.join(name));
        // A volatile overlay leaves a marker there that prevents the next mount.
        host_fs::remove_all(&self.work.join("work"))?;
        let is_new = !self.upper.exists();
        let optional = [(is_new, &self.upper), (self.users.is_some(), &lower), (self.layers.is_empty(), &empty)];
        let needed = optional.into_iter().filter_map(|(is_needed, dir)| is_needed.then_some(dir));
        needed.chain([&self.work, &rootfs]).try_for_each(|dir| create_public_dir(dir))?;
        if let Some(map) = self.users.as_ref().filter(|_| is_new) {
            std::os::unix::fs::chown(&self.upper, Some(map.uid(0)), Some(map.gid(0)))?;
        }
        let mut mounts = self.mounts.iter().map(|mount| self.mount_spec(mount)).collect::<Result<Vec<_>>>()?;
        mounts.sort_by_key(|mount| mount.target.components().count());
        let options = OVERLAY_OPTIONS.into_iter().chain(self.volatile.then_some("volatile"));
        Ok(ContainerSpec {
            id: super::id_of(&self.dir),
            layers: if self.layers.is_empty() { vec![empty] } else { mount::distinct_layers(&self.layers) },
            upper: self.upper.clone(),
            work: self.work.clone(),
            overlay_options: options.map(str::to_owned).collect(),
            rootfs,
            readonly_rootfs: self.read_only,
            users: self.users.clone(),
            lower,
            mounts,
            ..ContainerSpec::default()
        })
    }

    fn mount_spec(&self, mount: &Mount) -> Result<MountSpec> {
        let source = match &mount.source {
            MountSource::Path(path) => spec::MountSource::Path(path.clone()),
            MountSource::SingleMount(path) => spec::MountSource::SingleMount(path.clone()),
            MountSource::Beneath { dir, path } => spec::MountSource::Beneath { dir: dir.clone(), path: path.clone() },
            MountSource::Tmpfs { options, exec } => {
                let owner = self.users.iter().flat_map(|map| [("uid", map.uid(0)), ("gid", map.gid(0))]);
                let owner = owner.map(|(name, id)| (name.to_owned(), id.to_string()));
                spec::MountSource::Tmpfs { options: owner.chain(options.iter().cloned()).collect(), exec: *exec }
            }
        };
        prepare::check_target(&mount.target, &source)?;
        Ok(MountSpec {
            source,
            target: mount.target.clone(),
            readonly: mount.read_only,
            recursive_readonly: mount.read_only && !mount.writable_submounts,
            restrictions: Vec::new(),
            propagation: mount.propagation.into(),
        })
    }

    /// Reads the users and groups, including those that an earlier run of the container added.
    pub(super) fn user_tables(&self) -> coracle_host::Result<Tables> {
        let mut layers = self.layers.clone();
        if ["etc/passwd", "etc/group"].iter().any(|file| self.upper.join(file).symlink_metadata().is_ok()) {
            layers.push(self.upper.clone());
        }
        if layers.is_empty() { Ok(Tables::default()) } else { Tables::read(&layers) }
    }
}

/// Like [`Root::enter`], for the running container whose first process is `pid`.
pub fn enter_running(pid: i32, has_user_namespace: bool) -> Result<()> {
    rootless::detect();
    let users =
        has_user_namespace.then(|| process::namespace_of(pid, Namespace::User)).transpose().map_err(internal)?;
    let mounts = process::namespace_of(pid, Namespace::Mount).map_err(internal)?;
    process::enter(mounts, Namespace::Mount).map_err(internal)?;
    users.map_or(Ok(()), |users| init::enter_user_namespace(&users).map_err(internal))
}
