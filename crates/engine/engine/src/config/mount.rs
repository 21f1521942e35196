//! The mounts of a container.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};

/// A mount in a container.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Mount {
    /// What is mounted.
    pub source: MountSource,
    /// The mount point in the container: an absolute path without `..`, and not `/`.
    pub target: PathBuf,
    /// Forbids writes through the mount.
    pub read_only: bool,
    /// Only a path of the host can have other than the default.
    #[serde(default)]
    pub propagation: Propagation,
    /// The rarer settings.
    #[serde(default)]
    pub options: MountOptions,
}

/// The rarer settings of a [`Mount`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct MountOptions {
    /// Creates a path of the host as a directory whenever it is missing.
    pub creates_source: bool,
    /// Leaves out the mounts below a path of the host.
    pub no_submounts: bool,
    /// Keeps those writable in a read-only mount.
    pub writable_submounts: bool,
    /// The path of the host stands for this engine's Docker API. It is set at creation.
    pub is_api_socket: bool,
    /// The path of the host is `/run`, in which the container also finds that API. It is set at creation.
    pub adds_api_socket: bool,
    /// The path of the host stands for this part of the engine's directory of containers. It is set at creation.
    pub in_containers_dir: Option<PathBuf>,
    /// The part of a volume that is mounted.
    pub sub_path: Option<PathBuf>,
    /// Further options of a tmpfs, as mount(8) takes them.
    pub tmpfs: Vec<String>,
    /// The SELinux label that the files get at each start.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub relabel: Option<Relabel>,
}

impl MountOptions {
    /// Returns whether something of the engine is mounted in place of the path of the host.
    pub(crate) fn is_redirected(&self) -> bool {
        self.is_api_socket || self.in_containers_dir.is_some()
    }
}

/// Which containers SELinux lets use the files of a [`Mount`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Relabel {
    /// All: the option `z`.
    Shared,
    /// Only this one: the option `Z`.
    Private,
}

impl Mount {
    /// Creates a private mount.
    #[must_use]
    pub fn new(source: MountSource, target: impl Into<PathBuf>, read_only: bool) -> Self {
        Self {
            source,
            target: target.into(),
            read_only,
            propagation: Propagation::Private,
            options: MountOptions::default(),
        }
    }
}

/// Who sees what is later mounted below a [`Mount`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Propagation {
    /// Only the side that mounts it.
    #[default]
    Private,
    /// The container sees the host's mounts too.
    Slave,
    /// Each side sees the other's mounts.
    Shared,
}

impl Propagation {
    /// Returns Docker's name.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Private => "rprivate",
            Self::Slave => "rslave",
            Self::Shared => "rshared",
        }
    }
}

/// What a [`Mount`] mounts.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum MountSource {
    /// An existing file or directory of the host.
    Bind(PathBuf),
    /// A volume, which is created if it is missing. An empty name requests an anonymous one. With `populate`, an empty
    /// volume is filled with the image's files.
    Volume {
        /// The volume's name, which is generated at creation if it is empty.
        name: String,
        /// Copies the image's files at the target into the volume, if that is empty.
        populate: bool,
    },
    /// A new tmpfs for each run.
    Tmpfs {
        /// The limit in bytes; `None` for the default.
        size: Option<u64>,
        /// The permission bits of its root; `None` for the default.
        mode: Option<u32>,
        /// Allows executing files on it.
        exec: bool,
        /// The owner of its root; `None` for the container's root user.
        #[serde(default)]
        uid: Option<u32>,
        /// The group of its root; `None` for that user's.
        #[serde(default)]
        gid: Option<u32>,
    },
}

impl MountSource {
    /// Returns the path on the host or the volume's name.
    #[must_use]
    pub fn name(&self) -> Option<String> {
        match self {
            Self::Bind(path) => Some(path.display().to_string()),
            Self::Volume { name, .. } => Some(name.clone()),
            Self::Tmpfs { .. } => None,
        }
    }
}
