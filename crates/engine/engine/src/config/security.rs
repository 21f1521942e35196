//! The privileges and the isolation of a container.

use std::fmt;

use serde::{Deserialize, Serialize};

/// Privileges and isolation.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Security {
    /// Gives all capabilities and the host's devices, and masks no paths.
    pub privileged: bool,
    /// Mounts the root file system read-only.
    pub read_only: bool,
    /// Added to the default set, by name such as `NET_ADMIN`, or `ALL`.
    pub cap_add: Vec<String>,
    /// Removed from the default set, by name or `ALL`.
    pub cap_drop: Vec<String>,
    /// Keeps setuid programs and file capabilities from raising privileges.
    pub no_new_privileges: bool,
    /// The system call filter.
    pub seccomp: Seccomp,
    /// Whether the default filter was asked for by name, so that it applies even to a privileged container.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub names_default_seccomp: bool,
    /// The name of a loaded profile, or `unconfined`.
    pub apparmor: Option<String>,
    /// Maps the container's users to 65536 host IDs that no other container has.
    pub user_namespace: bool,
    /// Shares the host's PID namespace.
    pub host_pid: bool,
    /// Shares the host's IPC namespace.
    pub host_ipc: bool,
    /// Shares the host's UTS namespace, and so its name.
    pub host_uts: bool,
    /// Shares the host's cgroup namespace. `None` asks for the default, and is what 0.5.0 has stored.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub host_cgroups: Option<bool>,
    /// The container whose PID namespace it shares.
    pub pid_container: Option<String>,
    /// Its IPC namespace, unless that is the host's.
    pub ipc: IpcMode,
    /// Replaces the paths that are hidden by default.
    pub masked_paths: Option<Vec<String>>,
    /// Replaces the paths that are read-only by default.
    pub readonly_paths: Option<Vec<String>>,
    /// The values of `--security-opt label=`, such as `type:a_t` or `disable`.
    pub labels: Vec<String>,
}

impl Security {
    /// Returns whether a stored container shares the host's cgroup namespace.
    pub(crate) fn has_host_cgroups(&self) -> bool {
        self.host_cgroups.unwrap_or(self.privileged)
    }

    /// Returns whether a part of an SELinux label is named.
    pub(crate) fn asks_for_label(&self) -> bool {
        self.labels.iter().any(|value| value != crate::DISABLE_LABEL)
    }

    /// Returns the paths that are hidden, and those that are read-only.
    pub(crate) fn restricted_paths(&self) -> [Vec<String>; 2] {
        let defaults = |paths: &[&str]| paths.iter().filter(|_| !self.privileged).map(ToString::to_string).collect();
        [
            self.masked_paths.clone().unwrap_or_else(|| defaults(&coracle_cri::MASKED_PATHS)),
            self.readonly_paths.clone().unwrap_or_else(|| defaults(&coracle_cri::READONLY_PATHS)),
        ]
    }
}

/// The IPC namespace of a container, which goes with its `/dev/shm`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum IpcMode {
    /// Its own.
    #[default]
    Private,
    /// Its own, which other containers may join.
    Shareable,
    /// Its own, without `/dev/shm`.
    None,
    /// That of another container.
    Container(String),
}

impl fmt::Display for IpcMode {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Private => formatter.write_str("private"),
            Self::Shareable => formatter.write_str("shareable"),
            Self::None => formatter.write_str("none"),
            Self::Container(id) => write!(formatter, "container:{id}"),
        }
    }
}

/// The system call filter of a container.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Seccomp {
    /// The profile that comes with the runtime.
    #[default]
    Default,
    /// No filter.
    Unconfined,
    /// The absolute path of a profile.
    File(String),
}
