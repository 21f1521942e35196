//! The protocol between the runtime and its shims, and the files they share.
//!
//! A shim outlives the runtime that started it, so these types may only gain fields, and those need defaults.

use std::collections::BTreeMap;
use std::path::PathBuf;

use coracle_cdi::{IntelRdt, Library, NetDevice, Stage};
use coracle_cri::MountPropagation;
use coracle_host::caps::Caps;
use coracle_host::seccomp::Instruction;
use coracle_host::userns::IdMap;
use serde::{Deserialize, Serialize};

use crate::failure::{Cause, Failure};

/// The [`ShimSpec`], in a sandbox's directory. The shim reads it once.
pub(crate) const SHIM_FILE: &str = "shim.json";
/// The [`ContainerSpec`], in a container's directory.
pub(crate) const SPEC_FILE: &str = "spec.json";
/// The [`RunState`] that the shim saves in a container's directory.
pub(crate) const STATE_FILE: &str = "state.json";

/// The configuration of a shim.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct ShimSpec {
    pub sandbox_id: String,
    /// `None` for `hostNetwork` pods.
    pub netns: Option<PathBuf>,
    pub own_ipc: bool,
    /// Empty to keep the host's name.
    pub hostname: String,
    /// Whether the containers share one pid namespace.
    pub shared_pid: bool,
    /// The SELinux label of that namespace's pause process.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub selinux_label: Option<String>,
    pub sysctls: Vec<(String, String)>,
    /// Set if the pod has a user namespace. The shim then creates the network namespace at `netns`.
    #[serde(default)]
    pub users: Option<IdMap>,
    pub socket: PathBuf,
    /// The `cgroup.procs` files of the shims' cgroup.
    pub cgroup_procs: Vec<PathBuf>,
    /// Those of the sandbox's own cgroup, which is in the pod's.
    #[serde(default)]
    pub sandbox_procs: Vec<PathBuf>,
    /// The shims' group, if the host has no cgroups for this user.
    #[serde(default)]
    pub tracked_group: Option<String>,
    /// The parent of all container directories.
    pub containers: PathBuf,
    /// Set if the shim runs a standalone container instead of a pod.
    #[serde(default)]
    pub standalone: Option<StandaloneSpec>,
}

/// A standalone shim has its own UTS namespace, saves no state, and delivers all output to its clients before it exits.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct StandaloneSpec {
    /// The shim kills its container when this process exits.
    pub owner_pid: i32,
    /// Whether to create an unnamed network namespace.
    pub own_network: bool,
    /// Keeps the host's UTS namespace after all.
    #[serde(default)]
    pub host_uts: bool,
    /// A process whose IPC namespace is joined.
    #[serde(default)]
    pub ipc_of: Option<i32>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum PidMode {
    #[default]
    Own,
    Pod,
    Host,
    /// The PID namespace of another container of the pod.
    Container(String),
    /// That of a process of another standalone container.
    Process(i32),
}

/// Everything a shim needs to run a container.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct ContainerSpec {
    pub id: String,
    /// Unpacked layers, the lowest first.
    pub layers: Vec<PathBuf>,
    pub upper: PathBuf,
    pub work: PathBuf,
    /// Further mount options of the overlay.
    #[serde(default)]
    pub overlay_options: Vec<String>,
    /// The mount point of the root file system, in the container's mount namespace.
    pub rootfs: PathBuf,
    pub readonly_rootfs: bool,
    /// The ID mappings, if the pod has a user namespace.
    #[serde(default)]
    pub users: Option<IdMap>,
    /// The mount point for idmapped layers.
    #[serde(default)]
    pub lower: PathBuf,
    pub mounts: Vec<MountSpec>,
    pub devices: Vec<DeviceSpec>,
    pub privileged: bool,
    pub pid: PidMode,
    pub masked_paths: Vec<String>,
    pub readonly_paths: Vec<String>,
    /// The directory to mount at `/dev/shm`; `None` for a private tmpfs.
    pub shm: Option<PathBuf>,
    /// Mounts nothing at `/dev/shm`.
    #[serde(default)]
    pub no_shm: bool,
    pub process: ProcessSpec,
    pub cgroup: String,
    pub cgroup_procs: Vec<PathBuf>,
    /// Set if the host has no cgroups for this user. The processes of this namespace then count as those of `cgroup`.
    #[serde(default)]
    pub cgroup_namespace: Option<PathBuf>,
    /// Whether it stays in the host's cgroup namespace. With `None`, only a privileged container does.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host_cgroups: Option<bool>,
    /// The v1 hierarchies to mount in `/sys/fs/cgroup`, as controllers and directory name. Empty on cgroup v2.
    pub hierarchies: Vec<(String, String)>,
    /// `None` discards the output.
    pub log_path: Option<PathBuf>,
    #[serde(default)]
    pub log_format: LogFormat,
    pub stdin: bool,
    pub stdin_once: bool,
    #[serde(default)]
    pub stop: StopSpec,
    /// The `createContainer` hooks of CDI devices.
    #[serde(default)]
    pub hooks: Vec<HookSpec>,
    /// Their hooks for all other stages.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub other_hooks: Vec<(Stage, HookSpec)>,
    /// For the hooks.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub annotations: BTreeMap<String, String>,
    /// The libraries of a GPU's driver.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub libraries: Vec<Library>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub net_devices: Vec<NetDevice>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub intel_rdt: Option<IntelRdt>,
    /// Set if an OCI runtime starts the container's processes.
    #[serde(default)]
    pub oci: Option<OciSpec>,
    /// Runs the program below a process that forwards signals and reaps orphans.
    #[serde(default)]
    pub init: bool,
    /// The SELinux label of the root and of each file system that is created for the container.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mount_label: Option<String>,
}

/// How a container's output is stored.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) enum LogFormat {
    /// The CRI's format. Like containerd, it takes CRLF for the end of a line.
    #[default]
    Pod,
    /// The CRI's format, with every byte kept.
    Verbatim,
    Json(crate::json_log::JsonLog),
}

/// What an OCI runtime needs in addition.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct OciSpec {
    pub program: PathBuf,
    /// The profile as JSON.
    pub seccomp: Option<String>,
    pub device_rules: Vec<coracle_host::cgroup::DeviceRule>,
}

/// A program that runs at a stage of the container's life.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct HookSpec {
    pub path: PathBuf,
    /// Starts with the program's name.
    pub arguments: Vec<String>,
    pub environment: Vec<String>,
    pub timeout_seconds: Option<u64>,
}

impl ContainerSpec {
    /// Privileged containers of pods see the host's cgroups. Source: containerd `buildLinuxSpec`.
    pub fn has_cgroup_namespace(&self) -> bool {
        !self.host_cgroups.unwrap_or(self.privileged) || self.users.is_some()
    }

    pub fn has_hooks(&self) -> bool {
        !self.hooks.is_empty() || !self.other_hooks.is_empty()
    }

    pub fn hooks_at(&self, stage: Stage) -> Vec<&HookSpec> {
        let others = self.other_hooks.iter().map(|(stage, hook)| (*stage, hook));
        let all = self.hooks.iter().map(|hook| (Stage::CreateContainer, hook)).chain(others);
        all.filter(|(own, _)| *own == stage).map(|(_, hook)| hook).collect()
    }

    pub fn add_hook(&mut self, stage: Stage, hook: HookSpec) {
        if stage == Stage::CreateContainer {
            self.hooks.push(hook);
        } else {
            self.other_hooks.push((stage, hook));
        }
    }

    pub fn has_host_ipc(&self) -> bool {
        self.shm.as_deref() == Some(std::path::Path::new("/dev/shm"))
    }
}

/// How the shim stops a container when the host shuts down.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct StopSpec {
    pub signal: i32,
    pub grace_seconds: u64,
}

impl Default for StopSpec {
    fn default() -> Self {
        Self { signal: libc::SIGTERM, grace_seconds: 30 }
    }
}

/// The first process of a container, or an exec.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct ProcessSpec {
    pub arguments: Vec<String>,
    pub environment: Vec<String>,
    /// The exact entries of `environment` that are not UTF-8.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub binary_environment: Vec<Vec<u8>>,
    pub working_dir: String,
    pub uid: u32,
    pub gid: u32,
    pub groups: Vec<u32>,
    /// Keeps the supplementary groups of the ordinary user who runs the container, in place of `groups`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub keeps_groups: bool,
    pub caps: Caps,
    pub no_new_privs: bool,
    pub seccomp: Option<Vec<Instruction>>,
    /// Whether the kernel logs the calls that the filter does not allow.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub seccomp_logs: bool,
    /// The name of a loaded AppArmor profile.
    #[serde(default)]
    pub apparmor_profile: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub selinux_label: Option<String>,
    pub tty: bool,
    /// The initial width and height of the terminal.
    #[serde(default)]
    pub terminal_size: Option<(u16, u16)>,
    pub oom_score_adj: i32,
    #[serde(default)]
    pub ulimits: Vec<crate::ulimits::Ulimit>,
}

impl ProcessSpec {
    /// Returns the environment as the program gets it.
    pub fn exact_environment(&self) -> Vec<&[u8]> {
        // By the whole entry, because a CDI device or an exec may have replaced the value.
        let binary = self.binary_environment.iter().map(|bytes| (String::from_utf8_lossy(bytes), bytes.as_slice()));
        let exact: BTreeMap<_, _> = binary.collect();
        self.environment.iter().map(|entry| exact.get(entry.as_str()).copied().unwrap_or(entry.as_bytes())).collect()
    }
}

/// How an exec differs from the container's first process.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct ExecOverrides {
    /// Entries that replace or extend the environment.
    pub environment: Vec<String>,
    pub working_dir: Option<String>,
    /// UID, GID and supplementary groups.
    pub user: Option<(u32, u32, Vec<u32>)>,
    pub terminal_size: Option<(u16, u16)>,
    /// Keeps the exec running when its connection closes.
    pub detached: bool,
}

impl ExecOverrides {
    pub fn apply(self, process: &mut ProcessSpec) {
        for entry in self.environment {
            process.environment.retain(|existing| existing.split('=').next() != entry.split('=').next());
            process.environment.push(entry);
        }
        if let Some(dir) = self.working_dir {
            process.working_dir = dir;
        }
        if let Some(user) = self.user {
            (process.uid, process.gid, process.groups) = user;
        }
        process.terminal_size = self.terminal_size;
    }
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) enum MountSource {
    Path(PathBuf),
    /// A path without the mounts below it.
    SingleMount(PathBuf),
    /// A path in a directory, which no symlink may lead out of. Only standalone containers have it.
    Beneath {
        dir: PathBuf,
        path: PathBuf,
    },
    /// The layers of an image and the directory in it to mount.
    Image {
        layers: Vec<PathBuf>,
        sub_path: String,
    },
    /// A new tmpfs with these options.
    Tmpfs {
        options: Vec<(String, String)>,
        exec: bool,
    },
    /// A new file system of another type.
    FileSystem {
        kind: String,
        options: Vec<(String, String)>,
    },
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Propagation {
    #[default]
    Private,
    HostToContainer,
    Bidirectional,
}

impl From<MountPropagation> for Propagation {
    fn from(propagation: MountPropagation) -> Self {
        match propagation {
            MountPropagation::Private => Self::Private,
            MountPropagation::HostToContainer => Self::HostToContainer,
            MountPropagation::Bidirectional => Self::Bidirectional,
        }
    }
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct MountSpec {
    pub source: MountSource,
    pub target: PathBuf,
    pub readonly: bool,
    pub recursive_readonly: bool,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub restrictions: Vec<coracle_host::mount::Restriction>,
    pub propagation: Propagation,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct DeviceSpec {
    pub path: PathBuf,
    /// The node that is mounted where none can be created.
    #[serde(default)]
    pub host_path: PathBuf,
    pub character: bool,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_fifo: bool,
    pub major: u32,
    pub minor: u32,
    pub mode: u32,
    pub uid: u32,
    pub gid: u32,
}

/// The state of a container. Times are nanoseconds since the epoch, or 0 if not reached yet.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RunState {
    pub pid: i32,
    /// Together with `pid` and `boot_id`, identifies the process despite PID reuse.
    pub process_start: u64,
    pub boot_id: String,
    pub started_at: i64,
    pub finished_at: i64,
    pub exit_code: i32,
    pub signal: i32,
    pub oom_killed: bool,
    /// Whether the shim stopped the container because it received SIGTERM.
    #[serde(default)]
    pub shim_terminated: bool,
    /// The reason why the container failed to start.
    pub error: Option<String>,
    /// Why a `poststop` hook has failed, which does not change how the container ended.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub poststop_error: Option<String>,
}

/// A request from the runtime. Descriptors are passed as ancillary data.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Request {
    pub id: u64,
    pub call: Call,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) enum Call {
    /// Responds with [`Response::States`].
    List,
    Start {
        container: String,
        /// The streams of a client that is attached from the start. The request carries a pipe for each, and
        /// then one for the log driver, if a standalone container has one.
        #[serde(default)]
        attach: [bool; 3],
    },
    /// Signals the first process or, with `all`, every process of the container.
    Kill {
        container: String,
        signal: i32,
        all: bool,
    },
    /// Without a terminal, the request carries descriptors for the selected streams, in the order stdin, stdout,
    /// stderr. With one, the response carries its controlling end.
    Exec {
        container: String,
        exec: u64,
        arguments: Vec<String>,
        tty: bool,
        stdin: bool,
        stdout: bool,
        stderr: bool,
        #[serde(default)]
        overrides: ExecOverrides,
    },
    KillExec {
        exec: u64,
        signal: i32,
    },
    /// The response carries descriptors for the selected streams, in the order stdin, stdout, stderr.
    Attach {
        container: String,
        stdin: bool,
        stdout: bool,
        stderr: bool,
    },
    Resize {
        container: String,
        width: u16,
        height: u16,
    },
    ReopenLog {
        container: String,
    },
    /// The response carries a TCP connection to localhost in the pod.
    Connect {
        port: u16,
    },
    /// Drops the shim's state of a container that is being removed.
    Forget {
        container: String,
    },
    /// The request carries pipes, which the shim reads to their end.
    Discard,
    /// Kills all containers, responds and exits.
    Shutdown,
}

/// A message from a shim: a response or a notification.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) enum ShimMessage {
    #[serde(rename = "Answer")]
    Response {
        id: u64,
        #[serde(rename = "answer")]
        response: Response,
        /// Why a start or an exec has failed.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        cause: Option<Cause>,
    },
    Exited {
        container: String,
        state: RunState,
    },
    ExecExited {
        exec: u64,
        code: i32,
    },
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) enum Response {
    Done,
    Started(RunState),
    States(Vec<(String, RunState)>),
    Failed(String),
    /// The container does not exist or is not running.
    NotRunning(String),
}

/// A message from a launching process to its shim, sent before it executes the program.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) enum InitMessage {
    /// Carries the controlling end of the terminal.
    Terminal,
    /// The process forked again and continues with this PID.
    Process(i32),
    /// The container's mounts exist. The shim runs the `createRuntime` hooks, and responds with an `Option<Failure>`.
    Created,
    Failed(Failure),
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn binary_variables_are_an_optional_addition() {
        let environment = vec!["A=\u{fffd}".to_owned(), "B=replaced".to_owned()];
        let binary_environment = vec![b"A=\xe4".to_vec(), b"B=\xe4".to_vec()];
        let process = ProcessSpec { environment, binary_environment, ..ProcessSpec::default() };
        let mut stored = coracle_json::to_value(&process).unwrap();
        let read: ProcessSpec = coracle_json::from_value(stored.clone()).unwrap();
        assert_eq!(read.exact_environment(), [&b"A=\xe4"[..], b"B=replaced"]);

        stored.as_object_mut().unwrap().remove("binary_environment");
        let earlier: ProcessSpec = coracle_json::from_value(stored).unwrap();
        assert_eq!(earlier.exact_environment(), ["A=\u{fffd}".as_bytes(), b"B=replaced"]);
    }
}
