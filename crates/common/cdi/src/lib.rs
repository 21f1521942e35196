//! The Container Device Interface (CDI): resolves the names of devices to the edits that their specs ask for.
//!
//! Specs are files that vendors' tools write. For a vendor of GPUs that has no such file, [`Host`] makes a spec in memory
//! from the installed driver. Nothing is cached, so an upgraded driver cannot leave that spec stale. All calls block.
//!
//! ```text
//! let edits = Host::real().resolve(&["nvidia.com/gpu=0"])?;
//! ```
//!
//! Source: `tags.cncf.io/container-device-interface`, `SPEC.md`, version 1.2.

mod amd;
mod files;
mod gpus;
mod nvidia;
mod spec;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

pub use self::gpus::{AMD, Fingerprint, Gpu, Gpus, NVIDIA, VENDORS, Vendor};
pub use self::nvidia::{VISIBLE_DEVICES, visible_devices};
use self::spec::Spec;
pub use self::spec::{CgroupRule, DeviceNode, Edits, Hook, IntelRdt, Library, Mount, NetDevice, Stage, is_valid_spec};

/// Why a device cannot be used. Each message ends with the remedy, if there is one.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Problem {
    /// The PCI bus has a GPU, and the vendor's kernel module does not serve it.
    #[error("the host has an {0} GPU, but no driver for computing on it is loaded: install {0}'s driver and reboot")]
    NoDriver(&'static str),
    /// The kernel module is installed without its libraries.
    #[error(
        "NVIDIA's kernel module {0} is loaded, but libcuda.so.{0} is missing: install the driver's libraries of that version"
    )]
    NoLibraries(String),
    /// The libraries are not those of the loaded kernel module.
    #[error(
        "NVIDIA's driver was changed without a reboot: the kernel module is {loaded} and the libraries are {installed}, so reboot"
    )]
    NotRebooted {
        /// The version of the kernel module.
        loaded: String,
        /// The version of the libraries.
        installed: String,
    },
    /// A device node of NVIDIA's driver does not exist. The kernel does not create them.
    #[error("{} is missing: run `nvidia-smi` and `nvidia-modprobe -u -c0` on the host", path.display())]
    MissingNode {
        /// The node.
        path: PathBuf,
        /// Whether this process has the programs and the privileges to create it, which it does before a container starts.
        can_be_created: bool,
    },
    /// A spec is invalid, or names a file that the host does not have.
    #[error("the CDI spec {} cannot be used: {reason}; generate it again, or delete it", path.display())]
    Spec {
        /// The file.
        path: PathBuf,
        /// What is wrong with it.
        reason: String,
    },
    /// No spec has a device of this name, or several have.
    #[error("{0}")]
    Unresolvable(String),
}

impl Problem {
    /// Returns whether containers can start all the same.
    #[must_use]
    pub fn is_repaired_at_start(&self) -> bool {
        matches!(self, Self::MissingNode { can_be_created: true, .. })
    }
}

/// The file system in which specs and drivers are looked up.
#[derive(Debug, Clone)]
pub struct Host {
    root: PathBuf,
    kubelet_root: Option<PathBuf>,
}

/// A spec with its origin.
struct Source {
    spec: Spec,
    /// `None` for a spec that was made from the driver.
    file: Option<PathBuf>,
    /// Why the driver cannot be used.
    problem: Option<Problem>,
}

impl Host {
    /// Returns this machine.
    #[must_use]
    pub fn real() -> Self {
        Self::below(Path::new("/"))
    }

    /// Returns a host whose files are below `root`.
    #[must_use]
    pub fn below(root: &Path) -> Self {
        Self { root: root.to_owned(), kubelet_root: None }
    }

    /// Makes [`Self::resolve`] look for the files below `/var/lib/kubelet` in `kubelet_root`, if one is given. A driver
    /// names its files as its own pod sees them, and on a host with several nodes each node has its own such directory.
    #[must_use]
    pub fn with_kubelet_root(self, kubelet_root: Option<&Path>) -> Self {
        Self { kubelet_root: kubelet_root.map(Path::to_owned), ..self }
    }

    /// Returns the qualified names of all devices, such as `vendor.com/gpu=0`, in the order of their specs.
    #[must_use]
    pub fn device_names(&self) -> Vec<String> {
        let mut names = Vec::new();
        for source in self.sources(&self.read_files(), &VENDORS) {
            let new = Vec::from_iter(source.spec.qualified_names().filter(|name| !names.contains(name)));
            names.extend(new);
        }
        names
    }

    /// Returns the edits for the devices with these qualified names. It first creates NVIDIA's device nodes if they are
    /// needed and missing.
    ///
    /// # Errors
    /// If a name is unknown or ambiguous, or its spec or driver cannot be used.
    pub fn resolve(&self, names: &[&str]) -> Result<Vec<Edits>, Problem> {
        if names.is_empty() {
            return Ok(Vec::new());
        }
        let is_named = |vendor: &&Vendor| names.iter().any(|name| kind_of(name) == vendor.kind);
        let vendors = Vec::from_iter(VENDORS.into_iter().filter(is_named));
        if vendors.contains(&NVIDIA) {
            nvidia::create_nodes(self);
        }

        let files = self.read_files();
        let sources = self.sources(&files, &vendors);
        let index = index(&sources);
        let mut edits = Vec::new();
        let mut applied: Vec<(usize, usize)> = Vec::new();
        for name in names {
            let found = index.get(*name).ok_or_else(|| self.unresolvable(name, &files))?;
            let (source, device) =
                found.ok_or_else(|| Problem::Unresolvable(format!("CDI device {name} is defined twice")))?;
            let spec = &sources[source].spec;
            let is_new_spec = !applied.iter().any(|(other, _)| *other == source);
            let is_new_device = !applied.contains(&(source, device));
            let parts = [(is_new_spec, &spec.container_edits), (is_new_device, &spec.devices[device].container_edits)];
            for (_, part) in parts.into_iter().filter(|(is_new, _)| *is_new) {
                let mut part = part.clone();
                if let Some(root) = &self.kubelet_root {
                    part.move_to_kubelet_root(root);
                }
                self.check(&sources[source], &part)?;
                edits.push(part);
            }
            applied.push((source, device));
        }
        Ok(edits)
    }

    /// Returns a problem for each file that has an unknown key or an unsupported value. With `includes_unreadable`, that
    /// includes the files that are no YAML object, and so define no device that a container could be using.
    #[must_use]
    pub fn invalid_specs(&self, includes_unreadable: bool) -> Vec<Problem> {
        let files = self.read_files().into_iter().filter(|file| includes_unreadable || file.is_object);
        let invalid = files.filter_map(|file| {
            let reason = file.spec.and_then(|spec| spec.all_edits().try_for_each(Edits::validate)).err()?;
            Some(Problem::Spec { path: file.path, reason })
        });
        invalid.collect()
    }

    /// Returns the valid files' specs, and the built-in spec of each of `vendors` that has no file.
    fn sources(&self, files: &[files::File], vendors: &[&Vendor]) -> Vec<Source> {
        let valid = files.iter().filter_map(|file| {
            Some(Source { spec: file.spec.clone().ok()?, file: Some(file.path.clone()), problem: None })
        });
        let without_file = vendors.iter().filter(|vendor| !files.iter().any(|file| file.is_of(vendor)));
        valid.chain(without_file.filter_map(|vendor| (vendor.built_in)(self))).collect()
    }

    /// Fails if `edits`, which are a part of `source`, cannot be applied on this host.
    fn check(&self, source: &Source, edits: &Edits) -> Result<(), Problem> {
        let Some(path) = &source.file else { return source.problem.clone().map_or(Ok(()), Err) };
        let unusable = |reason| Problem::Spec { path: path.clone(), reason };
        edits.validate().map_err(unusable)?;

        let missing = edits.host_files().find(|file| !self.path(file).exists());
        if source.spec.kind == NVIDIA.kind {
            nvidia::check_vendors_spec(self, edits, missing)?;
        }
        missing.map_or(Ok(()), |file| Err(unusable(format!("it names {}, which does not exist", file.display()))))
    }

    fn unresolvable(&self, name: &str, files: &[files::File]) -> Problem {
        let mut message = format!("unresolvable CDI devices {name}");
        for file in files {
            if let Err(reason) = &file.spec {
                message += &format!("; {}: {reason}", file.path.display());
            }
        }
        let gpus = self.gpus().into_iter().find(|gpus| gpus.vendor.kind == kind_of(name));
        if let Some(problem @ Problem::NoDriver(_)) = gpus.and_then(|gpus| gpus.problem) {
            message += &format!("; {problem}");
        }
        Problem::Unresolvable(message)
    }

    /// Returns where an absolute path of this host is.
    fn path(&self, path: impl AsRef<Path>) -> PathBuf {
        let path = path.as_ref();
        self.root.join(path.strip_prefix("/").unwrap_or(path))
    }

    /// Reads a file of the kernel. One that is missing is empty.
    fn text(&self, path: impl AsRef<Path>) -> String {
        std::fs::read_to_string(self.path(path)).unwrap_or_default()
    }

    /// Returns the sorted paths in a directory, as this host names them. A directory that is missing is empty.
    fn list(&self, dir: impl AsRef<Path>) -> Vec<PathBuf> {
        let entries = std::fs::read_dir(self.path(&dir)).into_iter().flatten().flatten();
        let mut paths = Vec::from_iter(entries.map(|entry| dir.as_ref().join(entry.file_name())));
        paths.sort();
        paths
    }
}

fn kind_of(qualified_name: &str) -> &str {
    qualified_name.split('=').next().unwrap_or_default()
}

fn file_name(path: &Path) -> &str {
    path.file_name().and_then(|name| name.to_str()).unwrap_or_default()
}

/// Returns the positions of the source and the device by qualified name, or `None` if one directory has that name twice.
/// A later directory replaces the devices of an earlier one.
fn index(sources: &[Source]) -> BTreeMap<String, Option<(usize, usize)>> {
    let mut index = BTreeMap::new();
    let mut dirs = BTreeMap::new();
    for (position, source) in sources.iter().enumerate() {
        let dir = source.file.as_deref().and_then(Path::parent);
        for (device, name) in source.spec.qualified_names().enumerate() {
            let is_repeated = dirs.insert(name.clone(), dir) == Some(dir);
            index.insert(name, if is_repeated { None } else { Some((position, device)) });
        }
    }
    index
}
