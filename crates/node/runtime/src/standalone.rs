//! Containers outside of pods, for the container engine.
//!
//! A standalone container has a shim of its own, which kills it when the process that called [`Shim::spawn`] exits. Its
//! namespaces have no names and its mounts are private, so only its cgroup has to be removed afterwards. All calls block.

mod client;
mod root;

use std::os::fd::{AsRawFd as _, OwnedFd};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use coracle_cri::{ContainerConfig, Error, NamespaceMode, Result};
use coracle_host::cgroup::{Cgroups, DeviceRule};
use coracle_host::{Context as _, caps};
use coracle_image::ImageConfig;

pub use self::client::{Exec, Exit, Shim, Streams};
pub use self::root::{Mount, MountSource, Root, enter_running};
pub use crate::apparmor::default_apparmor_profile;
pub use crate::failure::{Cause, Failure};
pub use crate::json_log::{JsonLog, JsonLogFiles};
use crate::prepare::{self, Prepared, ProcessHost};
use crate::records::{SOCKET_FILE, save};
use crate::runtime::{internal, read_only};
use crate::sandbox::{SHIM_ENVIRONMENT, network_sysctls};
pub use crate::seccomp::warnings as seccomp_warnings;
pub use crate::signals::number as signal_number;
use crate::spec::{ContainerSpec, LogFormat, PidMode, SHIM_FILE, SPEC_FILE, ShimSpec, StandaloneSpec, StopSpec};
pub use crate::ulimits::Ulimit;

/// The network namespace of a container.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Network {
    /// A new namespace with only a loopback interface. It is the network namespace of [`Shim::pid`].
    New,
    /// The host's own network namespace.
    Host,
    /// The namespace at this path.
    Existing(PathBuf),
}

/// What a container shares with others, apart from the network.
#[derive(Debug, Clone, Default)]
pub struct Sharing {
    /// A process whose PID namespace it joins.
    pub pid_of: Option<i32>,
    /// A process whose IPC namespace it joins.
    pub ipc_of: Option<i32>,
    /// The directory to mount at `/dev/shm`, in place of a new tmpfs.
    pub shm: Option<PathBuf>,
    /// Mounts neither.
    pub no_shm: bool,
}

/// Everything needed to run a container once.
#[derive(Debug, Clone)]
pub struct Container {
    /// Its file system.
    pub root: Root,
    /// The process, its streams, devices and security context. Mounts, resources and the image are not read from it.
    pub config: ContainerConfig,
    /// Set if its log has Docker's format instead of the CRI's.
    pub json_log: Option<JsonLog>,
    /// `user[:group]`, as names or numbers.
    pub user: String,
    /// Supplementary groups, as names or numbers.
    pub groups: Vec<String>,
    /// Set in its own UTS namespace.
    pub hostname: String,
    /// Shares the host's UTS namespace, so that `hostname` is not set.
    pub host_uts: bool,
    /// Shares the host's cgroup namespace.
    pub host_cgroups: bool,
    /// Runs the program below a process that forwards signals and reaps orphans.
    pub init: bool,
    /// For its first process and for execs.
    pub ulimits: Vec<Ulimit>,
    /// The network namespace that it runs in.
    pub network: Network,
    /// Its other namespaces.
    pub sharing: Sharing,
    /// The devices that it may use beyond those of `config`.
    pub device_rules: Vec<DeviceRule>,
    /// Dotted names and values, set in its namespaces.
    pub sysctls: Vec<(String, String)>,
    /// An existing cgroup.
    pub cgroup: String,
    /// The initial width and height of the terminal.
    pub terminal_size: Option<(u16, u16)>,
    /// The signal and grace period in seconds when the host shuts down.
    pub stop: (i32, u64),
    /// Prefix of the name of the default AppArmor profile.
    pub instance: String,
    /// Its SELinux labels. The caller labels the sources of its mounts.
    pub selinux: Option<coracle_selinux::Labels>,
}

/// A read-only mount of this executable, which containers can reach through `/proc/self/exe` and must not overwrite.
#[derive(Debug)]
pub struct ShimProgram(OwnedFd);

impl ShimProgram {
    /// Mounts this executable. It stays usable if the file is replaced later.
    pub fn open() -> Result<Self> {
        read_only(Path::new("/proc/self/exe")).map(Self).map_err(internal)
    }
}

impl Shim {
    /// Prepares the container and starts its shim. The container runs once [`Shim::start`] is called.
    pub fn spawn(
        program: &ShimProgram,
        container: &Container,
        cgroups: &Cgroups,
    ) -> std::result::Result<Self, Failure> {
        let dir = &container.root.dir;
        save(&dir.join(SPEC_FILE), &container_spec(container, cgroups)?)?;
        save(&dir.join(SHIM_FILE), &shim_spec(container))?;
        let mut command = Command::new(format!("/proc/self/fd/{}", program.0.as_raw_fd()));
        command.arg0("coracle").arg("shim").arg(dir).env_clear().envs(SHIM_ENVIRONMENT).stdin(Stdio::null());
        let output = command.output().context(|| "start the shim".to_owned())?;
        // Each run writes it anew, and replacing a file makes ext4 write it to disk.
        std::fs::remove_file(dir.join(SHIM_FILE)).ok();
        if !output.status.success() {
            let cause = coracle_json::from_slice(&output.stdout).unwrap_or(Cause::Other);
            return Err(Failure { cause, message: String::from_utf8_lossy(&output.stderr).trim().to_owned() });
        }
        Ok(Self::connect(dir)?)
    }
}

fn container_spec(container: &Container, cgroups: &Cgroups) -> std::result::Result<ContainerSpec, Failure> {
    let Container { root, config, sharing, .. } = container;
    let context = &config.linux.security_context;
    let base = root.prepare()?;
    let tables = root.user_tables().map_err(internal)?;
    let mut user = tables.resolve(context, &container.user).map_err(Error::InvalidArgument)?;
    for group in &container.groups {
        user.groups.push(tables.group(group).map_err(Error::InvalidArgument)?);
    }
    user.groups.sort();
    user.groups.dedup();
    let own_caps = caps::effective().map_err(internal)?;
    let host = ProcessHost { hostname: &container.hostname, own_caps, instance: &container.instance };
    let mut process = prepare::process(config, &ImageConfig::default(), &user, &context.seccomp, host)?;
    process.terminal_size = container.terminal_size;
    process.ulimits.clone_from(&container.ulimits);
    let (devices, mut device_rules) = prepare::devices(config, DeviceRule::defaults())?;
    device_rules.extend(container.device_rules.iter().filter(|_| !context.privileged).cloned());
    let group = cgroups.group(&container.cgroup).map_err(internal)?;
    let spec = ContainerSpec {
        devices,
        init: container.init,
        host_cgroups: Some(container.host_cgroups),
        privileged: context.privileged,
        pid: if context.namespaces.pid == NamespaceMode::Node {
            PidMode::Host
        } else {
            sharing.pid_of.map_or(PidMode::Own, PidMode::Process)
        },
        masked_paths: context.masked_paths.clone(),
        readonly_paths: context.readonly_paths.clone(),
        shm: (context.namespaces.ipc == NamespaceMode::Node).then(|| "/dev/shm".into()).or_else(|| sharing.shm.clone()),
        no_shm: sharing.no_shm,
        process,
        cgroup: container.cgroup.clone(),
        cgroup_procs: group.procs_files(),
        cgroup_namespace: group.create_namespace().map_err(internal)?,
        hierarchies: cgroups.hierarchies(),
        log_path: (!config.log_path.is_empty()).then(|| config.log_path.clone().into()),
        log_format: container.json_log.clone().map_or(LogFormat::Verbatim, LogFormat::Json),
        stdin: config.stdin,
        stdin_once: config.stdin_once,
        stop: StopSpec { signal: container.stop.0, grace_seconds: container.stop.1 },
        ..base
    };

    let mut prepared = Prepared { spec, user, device_rules };
    crate::cdi::inject(config, &mut prepared, false, None)?;
    prepared.spec.mounts.sort_by_key(|mount| mount.target.components().count());
    group.set_devices(&prepared.device_rules).map_err(internal)?;
    if let Some(labels) = &container.selinux {
        crate::selinux::apply(labels, &mut prepared.spec, &[])?;
    }
    crate::hooks::write_bundle(config, &prepared)?;
    Ok(prepared.spec)
}

fn shim_spec(container: &Container) -> ShimSpec {
    let dir = &container.root.dir;
    let own_network = container.network == Network::New;
    let has_users = container.root.users.is_some();
    // The default range of groups that may ping has IDs that a user namespace does not map.
    let defaults =
        network_sysctls().into_iter().filter(|(name, _)| own_network && !(has_users && name.contains("ping")));
    ShimSpec {
        sandbox_id: id_of(dir),
        netns: if let Network::Existing(path) = &container.network { Some(path.clone()) } else { None },
        own_ipc: container.config.linux.security_context.namespaces.ipc != NamespaceMode::Node
            && container.sharing.ipc_of.is_none(),
        hostname: container.hostname.clone(),
        shared_pid: false,
        selinux_label: None,
        sysctls: defaults.chain(container.sysctls.iter().cloned()).collect(),
        users: container.root.users.clone(),
        socket: dir.join(SOCKET_FILE),
        cgroup_procs: Vec::new(),
        sandbox_procs: Vec::new(),
        tracked_group: None,
        containers: dir.parent().unwrap_or(dir).to_owned(),
        standalone: Some(StandaloneSpec {
            owner_pid: rustix::process::getpid().as_raw_pid(),
            own_network,
            host_uts: container.host_uts,
            ipc_of: container.sharing.ipc_of,
        }),
    }
}

/// A container's directory is named after its ID.
fn id_of(dir: &Path) -> String {
    dir.file_name().unwrap_or_default().to_string_lossy().into_owned()
}

/// Makes the host's mount at the canonical `path` shared, so that mounts can propagate. [`crate::remove_leftovers`] reverts
/// it if it is given `run_dir`.
pub fn share_mount(path: &Path, run_dir: &Path) -> Result<()> {
    let dir = run_dir.join("runtime");
    std::fs::create_dir_all(&dir).map_err(internal)?;
    crate::propagation::share(path, &dir).map_err(internal)
}

/// Generates a random ID of 64 hex digits.
pub fn new_id() -> Result<String> {
    crate::runtime::new_id()
}
