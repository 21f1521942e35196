//! The GPUs of a host, as its node offers them to pods and as `doctor` reports them.

use std::path::{Path, PathBuf};
use std::time::SystemTime;

use crate::files::{File, SPEC_DIRS};
use crate::spec::Spec;
use crate::{Host, Problem, Source, amd, file_name, nvidia};

/// A vendor whose GPUs need only the driver.
#[derive(Debug)]
pub struct Vendor {
    /// The name in messages.
    pub name: &'static str,
    /// The kind of its CDI devices, which is also the name of its extended resource.
    pub kind: &'static str,
    /// The Node label, with the value `true`, that the vendor's charts select.
    pub label: &'static str,
    /// The name of its DRA driver.
    pub dra_driver: &'static str,
    /// Its device plugin offers GPUs, or parts of them, as the resources whose names start with one of these.
    pub resource_prefixes: &'static [&'static str],
    pci_id: &'static str,
    pub(crate) built_in: fn(&Host) -> Option<Source>,
}

/// NVIDIA.
pub const NVIDIA: &Vendor = &Vendor {
    name: "NVIDIA",
    kind: "nvidia.com/gpu",
    label: "nvidia.com/gpu.present",
    dra_driver: "gpu.nvidia.com",
    resource_prefixes: &["nvidia.com/gpu", "nvidia.com/mig-"],
    pci_id: "0x10de",
    built_in: nvidia::built_in,
};
/// AMD. Its device plugin names partitions after their modes, as in `amd.com/cpx_nps4`.
pub const AMD: &Vendor = &Vendor {
    name: "AMD",
    kind: "amd.com/gpu",
    label: "feature.node.kubernetes.io/amd-gpu",
    dra_driver: "gpu.amd.com",
    resource_prefixes: &["amd.com/gpu", "amd.com/spx_", "amd.com/dpx_", "amd.com/qpx_", "amd.com/cpx_"],
    pci_id: "0x1002",
    built_in: amd::built_in,
};
/// All vendors, in the order in which a request for any GPU prefers them.
pub const VENDORS: [&Vendor; 2] = [NVIDIA, AMD];

/// The GPUs of one vendor.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Gpus {
    /// Their vendor.
    pub vendor: &'static Vendor,
    /// Empty if they have no driver, or their spec is invalid.
    pub devices: Vec<Gpu>,
    /// The vendor's spec, if the host has one.
    pub file: Option<PathBuf>,
    /// What is wrong with them.
    pub problem: Option<Problem>,
}

/// One whole GPU.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Gpu {
    /// The name of its device node, such as `nvidia0`, or else `name`. An index changes when another GPU fails, and each
    /// spec has names of its own, but this stays for as long as the driver is loaded.
    pub id: String,
    /// Its name in the spec: its index, if the spec has indexes.
    pub name: String,
    /// Its other names in the spec, such as its UUID. Vendors' device plugins use these.
    pub aliases: Vec<String>,
}

/// Differs from an earlier one if [`Host::gpus`] may have another result. It is much cheaper, and wakes no sleeping GPU.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Fingerprint(Vec<Option<SystemTime>>);

impl PartialEq for Vendor {
    fn eq(&self, other: &Self) -> bool {
        self.kind == other.kind
    }
}

impl Eq for Vendor {}

impl Gpus {
    /// Returns whether a container that gets one of them can start.
    #[must_use]
    pub fn are_usable(&self) -> bool {
        self.problem.as_ref().is_none_or(Problem::is_repaired_at_start)
    }
}

impl Host {
    /// Returns the GPUs of each vendor that the host has any of. It changes nothing.
    #[must_use]
    pub fn gpus(&self) -> Vec<Gpus> {
        let files = self.read_files();
        let on_bus = self.vendors_on_pci_bus();
        VENDORS.into_iter().filter_map(|vendor| self.gpus_of(vendor, &files, on_bus.contains(&vendor))).collect()
    }

    /// Returns the state of the files that [`Self::gpus`] depends on.
    #[must_use]
    pub fn fingerprint(&self) -> Fingerprint {
        let modified = |path: &PathBuf| self.path(path).metadata().and_then(|it| it.modified()).ok();
        // The kernel's files get a new time whenever they are looked up anew.
        let presence = |path: &PathBuf| self.path(path).exists().then_some(SystemTime::UNIX_EPOCH);

        let gpus = self.list(nvidia::GPUS_DIR);
        let mut changing = Vec::from_iter(SPEC_DIRS.map(PathBuf::from).into_iter().chain(self.spec_paths()));
        let mut present = vec![PathBuf::from(amd::CONTROL_NODE)];
        if self.path(amd::CONTROL_NODE).exists() {
            changing.push("/dev/dri".into());
        }
        if !gpus.is_empty() {
            changing.extend(nvidia::watched_paths());
            present.extend(gpus);
            present.extend(self.list("/dev").into_iter().filter(|path| file_name(path).starts_with("nvidia")));
        }
        Fingerprint(changing.iter().map(modified).chain(present.iter().map(presence)).collect())
    }

    fn gpus_of(&self, vendor: &'static Vendor, files: &[File], is_on_bus: bool) -> Option<Gpus> {
        let mut sources = self.sources(files, &[vendor]);
        sources.retain(|source| source.spec.kind == vendor.kind);
        if sources.is_empty() {
            let problem = match files.iter().find(|file| file.is_of(vendor)) {
                Some(File { path, spec: Err(reason), .. }) => {
                    Problem::Spec { path: path.clone(), reason: reason.clone() }
                }
                _ if is_on_bus => Problem::NoDriver(vendor.name),
                _ => return None,
            };
            return Some(Gpus { vendor, devices: Vec::new(), file: None, problem: Some(problem) });
        }

        let index = crate::index(&sources);
        let mut devices: Vec<Gpu> = Vec::new();
        let mut problems = Vec::new();
        for (position, source) in sources.iter().enumerate() {
            for gpu in whole_gpus(&source.spec) {
                let name = format!("{}={}", vendor.kind, gpu.name);
                match index.get(&name).copied().flatten() {
                    // A later directory replaces it.
                    Some((owner, _)) if owner != position => continue,
                    Some((_, device)) => {
                        let edits = [&source.spec.container_edits, &source.spec.devices[device].container_edits];
                        problems.extend(edits.into_iter().filter_map(|edits| self.check(source, edits).err()));
                    }
                    None => problems.push(Problem::Spec {
                        path: source.file.clone().unwrap_or_default(),
                        reason: format!("another spec in its directory also defines {name}"),
                    }),
                }
                let names = || [&gpu.id, &gpu.name].into_iter().chain(&gpu.aliases);
                if !devices.iter().any(|other| names().any(|name| other.has_name(name))) {
                    devices.push(gpu);
                }
            }
        }
        let problem = problems.into_iter().min_by_key(Problem::is_repaired_at_start);
        Some(Gpus { vendor, devices, file: sources.pop().and_then(|source| source.file), problem })
    }

    /// Source: the PCI class 03 is a display controller, and 12 a processing accelerator.
    fn vendors_on_pci_bus(&self) -> Vec<&'static Vendor> {
        let vendor_of = |device: PathBuf| {
            let id = self.text(device.join("vendor"));
            let vendor = VENDORS.into_iter().find(|vendor| vendor.pci_id == id.trim())?;
            matches!(self.text(device.join("class")).get(..4), Some("0x03" | "0x12")).then_some(vendor)
        };
        self.list("/sys/bus/pci/devices").into_iter().filter_map(vendor_of).collect()
    }
}

impl Gpu {
    /// Returns whether this is its ID, its name or one of its aliases.
    #[must_use]
    pub fn has_name(&self, name: &str) -> bool {
        self.id == name || self.name == name || self.aliases.iter().any(|alias| alias == name)
    }
}

/// A spec names each GPU in several ways. It also has `all`, and may have partitions such as `0:1` and `MIG-…`.
fn whole_gpus(spec: &Spec) -> Vec<Gpu> {
    let is_index = |name: &str| name.parse::<u32>().is_ok();
    let is_partition = |name: &str| {
        name.starts_with("MIG-")
            || name.starts_with("mig")
            || name.split_once(':').is_some_and(|(_, rest)| is_index(rest))
    };
    let mut named: Vec<(String, Vec<&Path>)> = Vec::new();
    for device in &spec.devices {
        named.push((
            device.name(),
            device.container_edits.device_nodes.iter().map(|node| node.path.as_path()).collect(),
        ));
    }
    // Under WSL, `all` is the only device.
    if named.len() > 1 {
        named.retain(|(name, _)| name != "all" && !is_partition(name));
    }

    let has_indexes = named.iter().any(|(name, _)| is_index(name));
    named.sort_by_key(|(name, _)| !is_index(name));
    let mut gpus: Vec<(Gpu, Vec<&Path>)> = Vec::new();
    for (name, nodes) in named {
        match gpus.iter_mut().find(|(_, known)| !nodes.is_empty() && *known == nodes) {
            Some((gpu, _)) if !is_index(&name) => gpu.aliases.push(name),
            _ if is_index(&name) || !has_indexes => {
                let id = own_node(&nodes).unwrap_or(&name).to_owned();
                gpus.push((Gpu { id, name, aliases: Vec::new() }, nodes));
            }
            _ => {}
        }
    }
    gpus.into_iter().map(|(gpu, _)| gpu).collect()
}

/// Returns the name of the node that only one GPU has.
fn own_node<'a>(nodes: &[&'a Path]) -> Option<&'a str> {
    let numbered = |prefix: &str| {
        let mut names = nodes.iter().map(|path| file_name(path));
        names.find(|name| name.strip_prefix(prefix).is_some_and(|number| number.parse::<u32>().is_ok()))
    };
    numbered("nvidia").or_else(|| numbered("renderD"))
}
