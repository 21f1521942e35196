//! The built-in spec of NVIDIA's GPUs: the device nodes, libraries and programs of the loaded driver.
//!
//! It has what computing and video need. Graphics, MIG and WSL need the spec of NVIDIA's container toolkit.
//! Source: that toolkit's `pkg/nvcdi`.

use std::collections::BTreeMap;
use std::io::Read as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use crate::spec::{DeviceNode, Edits, Library, Mount, Spec};
use crate::{Host, NVIDIA, Problem, Source, file_name};

/// The variable with which NVIDIA's runtime lets a container choose its GPUs.
pub const VISIBLE_DEVICES: &str = "NVIDIA_VISIBLE_DEVICES";

/// Has a directory for each GPU, named after its PCI address.
pub(crate) const GPUS_DIR: &str = "/proc/driver/nvidia/gpus";
const VERSION_FILE: &str = "/proc/driver/nvidia/version";
/// Without `nvidia-uvm`, `nvidia-smi` works and CUDA does not.
const CONTROL_NODES: [&str; 2] = ["/dev/nvidiactl", UVM_NODE];
const UVM_NODE: &str = "/dev/nvidia-uvm";
/// Only profilers need it.
const TOOLS_NODE: &str = "/dev/nvidia-uvm-tools";
const LOADER_CACHE: &str = "/etc/ld.so.cache";
const CUDA: &str = "libcuda.so.";
/// The one library for computing whose name lacks the driver's version.
const LEGACY_NVVM: &str = "libnvidia-nvvm70.so.";
/// Programs open these by name, also where the host lacks the link.
const UNVERSIONED_LINKS: [&str; 2] = ["libcuda.so", "libnvidia-opticalflow.so"];
const PROGRAMS: [&str; 7] = [
    "nvidia-smi",
    "nvidia-debugdump",
    "nvidia-persistenced",
    "nvidia-cuda-mps-control",
    "nvidia-cuda-mps-server",
    "nvidia-imex",
    "nvidia-imex-ctl",
];
const PROGRAM_DIRS: [&str; 6] = ["/usr/bin", "/usr/local/bin", "/usr/sbin", "/bin", "/sbin", "/usr/local/nvidia/bin"];
const SOCKETS: [&str; 2] = ["/run/nvidia-persistenced/socket", "/run/nvidia-fabricmanager/socket"];
/// Initializing the GPUs of a large server takes many seconds.
const PROGRAM_WAIT_MAX: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Returns the qualified names that a value of [`VISIBLE_DEVICES`] stands for.
#[must_use]
pub fn visible_devices(value: &str) -> Vec<String> {
    let names = value.split(',').map(str::trim).filter(|name| !["", "void", "none"].contains(name));
    names.map(|name| if name.contains('=') { name.to_owned() } else { format!("{}={name}", NVIDIA.kind) }).collect()
}

pub(crate) fn built_in(host: &Host) -> Option<Source> {
    let version = loaded_version(host)?;
    let gpus = gpus(host);
    if gpus.is_empty() {
        return None;
    }

    let files = library_files(host, &version);
    let mut nodes = Vec::from_iter(CONTROL_NODES.map(PathBuf::from));
    let missing = gpus.iter().flat_map(|(_, paths)| paths).chain(&nodes).find(|path| !host.path(path).exists());
    let problem = check_libraries(host, &files, &version).err().or(missing.map(|path| missing_node(host, path)));
    if host.path(TOOLS_NODE).exists() {
        nodes.push(TOOLS_NODE.into());
    }
    let edits = Edits {
        // If NVIDIA's runtime starts the container, it must not add the GPUs that the image asks for.
        env: vec![format!("{VISIBLE_DEVICES}=void")],
        device_nodes: DeviceNode::for_any_user(&nodes),
        mounts: mounts(host, &version),
        libraries: libraries(host, &files, &version),
        ..Edits::default()
    };
    Some(Source { spec: Spec::of_gpus(NVIDIA.kind, &gpus, edits), file: None, problem })
}

/// Fails if the driver is why a part of the toolkit's spec cannot be used. `missing` is a file that only the spec has.
pub(crate) fn check_vendors_spec(host: &Host, edits: &Edits, missing: Option<&Path>) -> Result<(), Problem> {
    let Some(loaded) = loaded_version(host) else { return Ok(()) };
    let named = edits.mounts.iter().find_map(|mount| cuda_version(&mount.host_path));
    match (missing, named) {
        (Some(path), _) if CONTROL_NODES.contains(&&*path.to_string_lossy()) || is_gpu_node(host, path) => {
            Err(missing_node(host, path))
        }
        (Some(_), _) => match check_libraries(host, &library_files(host, &loaded), &loaded) {
            Err(problem @ Problem::NotRebooted { .. }) => Err(problem),
            _ => Ok(()),
        },
        (None, Some(installed)) if installed != loaded => {
            Err(Problem::NotRebooted { loaded, installed: installed.to_owned() })
        }
        (None, _) => Ok(()),
    }
}

/// Has the driver's programs create the nodes that are missing, as they are after a boot without a display. If they fail,
/// the caller finds the node still missing and reports that.
pub(crate) fn create_nodes(host: &Host) {
    if loaded_version(host).is_none() {
        return;
    }
    let of_gpus = gpus(host).into_iter().flat_map(|(_, paths)| paths);
    for path in CONTROL_NODES.map(PathBuf::from).into_iter().chain(of_gpus) {
        if !host.path(&path).exists()
            && let Some(mut command) = creator(host, &path)
            && let Ok(mut child) = command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).spawn()
        {
            let started = Instant::now();
            while child.try_wait().is_ok_and(|status| status.is_none()) && started.elapsed() < PROGRAM_WAIT_MAX {
                std::thread::sleep(POLL_INTERVAL);
            }
            // It may hang in the kernel, so nothing waits for it any longer.
            child.kill().ok();
        }
    }
}

/// Returns the paths whose times change when the driver is upgraded or its nodes are created.
pub(crate) fn watched_paths() -> impl Iterator<Item = PathBuf> {
    library_dirs().into_iter().chain([LOADER_CACHE].into_iter().chain(CONTROL_NODES).map(PathBuf::from))
}

/// The first line reads like `NVRM version: NVIDIA UNIX x86_64 Kernel Module  580.126.09  Wed Jan …`.
fn loaded_version(host: &Host) -> Option<String> {
    host.text(VERSION_FILE).lines().next()?.split_whitespace().find(|word| is_version(word)).map(str::to_owned)
}

fn is_version(text: &str) -> bool {
    text.contains('.') && text.split('.').all(|part| part.parse::<u32>().is_ok())
}

fn cuda_version(library: &Path) -> Option<&str> {
    file_name(library).strip_prefix(CUDA).filter(|rest| is_version(rest))
}

/// Returns the UUID and the node of each GPU, in the order of the PCI bus, in which `nvidia-smi` numbers them too.
fn gpus(host: &Host) -> Vec<(Option<String>, Vec<PathBuf>)> {
    let mut gpus = Vec::new();
    for dir in host.list(GPUS_DIR) {
        let information = host.text(dir.join("information"));
        let field =
            |name: &str| information.lines().find_map(|line| Some(line.strip_prefix(name)?.strip_prefix(':')?.trim()));
        let minor = field("Device Minor").and_then(|minor| minor.parse::<u8>().ok());
        if let Some(minor) = minor
            && field("GPU Excluded") != Some("Yes")
        {
            // The UUID is question marks until the GPU is initialized.
            let uuid = field("GPU UUID").filter(|uuid| uuid.starts_with("GPU-") && !uuid.contains('?'));
            gpus.push((uuid.map(str::to_owned), vec![PathBuf::from(format!("/dev/nvidia{minor}"))]));
        }
    }

    // Inside a container, the directory also lists the GPUs that the container was not given.
    let has_node = |(_, paths): &(Option<String>, Vec<PathBuf>)| paths.iter().all(|path| host.path(path).exists());
    if gpus.iter().any(has_node) {
        gpus.retain(has_node);
    }
    gpus
}

fn is_gpu_node(host: &Host, path: &Path) -> bool {
    gpus(host).iter().any(|(_, paths)| paths.iter().any(|node| node == path))
}

fn missing_node(host: &Host, path: &Path) -> Problem {
    Problem::MissingNode { path: path.to_owned(), can_be_created: creator(host, path).is_some() }
}

/// Returns the command that creates a node, if this process can run it. In a user namespace, a setuid program gains nothing.
fn creator(host: &Host, node: &Path) -> Option<Command> {
    let (name, arguments) =
        if node == Path::new(UVM_NODE) { ("nvidia-modprobe", &["-u", "-c0"][..]) } else { ("nvidia-smi", &["-L"][..]) };
    if coracle_host::rootless::is_active() || !rustix::process::geteuid().is_root() {
        return None;
    }
    let mut command = Command::new(host.path(find_program(host, name)?));
    command.args(arguments);
    Some(command)
}

fn find_program(host: &Host, name: &str) -> Option<PathBuf> {
    PROGRAM_DIRS.iter().map(|dir| Path::new(dir).join(name)).find(|path| host.path(path).is_file())
}

/// Debian has the libraries in `nvidia/current`, and some clouds in `/usr/local/nvidia`.
fn library_dirs() -> Vec<PathBuf> {
    let multiarch = format!("/usr/lib/{}-linux-gnu", std::env::consts::ARCH);
    let debian = format!("{multiarch}/nvidia/current");
    ["/usr/lib64", &multiarch, &debian, "/usr/lib", "/usr/local/nvidia/lib64"].map(PathBuf::from).into()
}

/// Returns the entries of the directories that may have the driver's libraries.
fn library_files(host: &Host, version: &str) -> Vec<PathBuf> {
    let mut dirs = library_dirs();
    if !dirs.iter().any(|dir| host.path(dir.join(format!("{CUDA}{version}"))).exists()) {
        // The loader's cache has the path of each library as a C string.
        let cache = std::fs::read(host.path(LOADER_CACHE)).unwrap_or_default();
        let paths = cache.split(|byte| *byte == 0).filter_map(|text| std::str::from_utf8(text).ok());
        let cached = paths.filter_map(|path| path.strip_suffix("/libcuda.so.1")).filter(|dir| dir.starts_with('/'));
        dirs.extend(cached.map(PathBuf::from));
    }
    dirs.iter().flat_map(|dir| host.list(dir)).collect()
}

fn check_libraries(host: &Host, files: &[PathBuf], loaded: &str) -> Result<(), Problem> {
    let cuda = files.iter().filter(|path| cuda_version(path).is_some() && is_library(host, path));
    let versions = Vec::from_iter(cuda.filter_map(|path| cuda_version(path)));
    match versions.last() {
        _ if versions.contains(&loaded) => Ok(()),
        Some(installed) => Err(Problem::NotRebooted { loaded: loaded.to_owned(), installed: (*installed).to_owned() }),
        None => Err(Problem::NoLibraries(loaded.to_owned())),
    }
}

/// Returns the driver's libraries among `files`, each with the links that the host has to it.
fn libraries(host: &Host, files: &[PathBuf], version: &str) -> Vec<Library> {
    let suffix = format!(".so.{version}");
    let mut by_name = BTreeMap::new();
    for path in files {
        let name = file_name(path);
        if (name.ends_with(&suffix) || name.starts_with(LEGACY_NVVM)) && is_library(host, path) {
            by_name.entry(name).or_insert(path);
        }
    }

    let library = |(name, path): (&str, &PathBuf)| {
        let unversioned = name.find(".so.").map_or(name, |at| &name[..at + ".so".len()]);
        let target = host.path(path).canonicalize().ok();
        let similar =
            files.iter().filter(|other| file_name(other).starts_with(unversioned) && file_name(other) != name);
        let linked = similar.filter(|other| host.path(other).canonicalize().ok() == target).map(|link| file_name(link));
        let expected = UNVERSIONED_LINKS.into_iter().filter(|link| *link == unversioned);
        let mut links = Vec::from_iter(linked.chain(expected).map(str::to_owned));
        links.sort();
        links.dedup();
        Library { host_path: host.path(path), links }
    };
    by_name.into_iter().map(library).collect()
}

/// The driver installs 32-bit libraries under the same names. Source: `EI_CLASS` in elf(5).
fn is_library(host: &Host, path: &Path) -> bool {
    let mut start = Vec::new();
    let read = std::fs::File::open(host.path(path)).and_then(|file| file.take(5).read_to_end(&mut start));
    read.is_ok() && start != b"\x7fELF\x01"
}

/// Returns the mounts of the driver's programs, sockets and firmware.
fn mounts(host: &Host, version: &str) -> Vec<Mount> {
    let programs =
        PROGRAMS.into_iter().filter_map(|name| Some((find_program(host, name)?, Path::new("/usr/bin").join(name))));
    let mut others = Vec::from_iter(SOCKETS.map(PathBuf::from));
    others.extend(host.list(format!("/lib/firmware/nvidia/{version}")));
    others.retain(|path| host.path(path).exists());

    let all = programs.chain(others.into_iter().map(|path| (path.clone(), path)));
    all.map(|(source, target)| Mount::read_only(&host.path(source), &target)).collect()
}
