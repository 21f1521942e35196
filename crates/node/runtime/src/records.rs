//! On-disk records of sandboxes and containers, one directory each.

use std::path::{Path, PathBuf};

use coracle_cri::{ContainerConfig, PodSandboxConfig};
use coracle_host::{Context, fs as host_fs};
use coracle_image::Digest;
use serde::{Deserialize, Serialize, de::DeserializeOwned};

use crate::spec::{RunState, STATE_FILE};

/// The shim's socket, in a sandbox's run directory.
pub(crate) const SOCKET_FILE: &str = "shim.sock";
/// The mount point of the procfs of a shared PID namespace, in a sandbox's run directory.
pub(crate) const PROC_DIR: &str = "proc";
pub(crate) const RECORD_FILE: &str = "record.json";

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Phase {
    /// A sandbox found in this phase after a crash must be cleaned up.
    Creating,
    Ready,
    NotReady,
}

/// The configuration of a sandbox and the resources allocated for it.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct SandboxRecord {
    pub id: String,
    pub config: PodSandboxConfig,
    pub runtime_handler: String,
    /// What the handler meant when the sandbox was created; `None` for this runtime.
    #[serde(default)]
    pub oci_runtime: Option<PathBuf>,
    pub created_at: i64,
    pub phase: Phase,
    /// `None` for `hostNetwork` pods.
    pub netns: Option<PathBuf>,
    pub ips: Vec<String>,
    /// `None` if SELinux does not confine the pod.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub selinux: Option<coracle_selinux::Labels>,
    /// The release that has started the shim. Releases up to 0.8.0 did not record it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub release: Option<String>,
    /// Set since release 0.6.0, whose shim has the calls of 0.8.0. Release 0.8.0 reads it after a rollback.
    #[serde(default)]
    pub shim_discards: bool,
}

impl SandboxRecord {
    /// Returns whether it runs, with a shim that is too old to be adopted.
    pub fn is_too_old(&self) -> bool {
        let unrecorded = if self.shim_discards { "0.8.0" } else { "0.5.0" };
        self.phase == Phase::Ready
            && !coracle_well_known::release::may_run(self.release.as_deref().unwrap_or(unrecorded))
    }

    /// Returns `NAMESPACE/NAME`.
    pub fn pod_name(&self) -> String {
        format!("{}/{}", self.config.metadata.namespace, self.config.metadata.name)
    }

    /// Returns the cgroup of the sandbox's own process.
    pub fn cgroup(&self) -> String {
        format!("{}/{}", self.config.linux.cgroup_parent.trim_end_matches('/'), self.id)
    }
}

/// The configuration of a container and the values resolved from its image.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct ContainerRecord {
    pub id: String,
    pub sandbox_id: String,
    pub config: ContainerConfig,
    pub created_at: i64,
    pub image_id: String,
    pub image_ref: String,
    /// Layers that must not be garbage-collected while the container exists.
    pub layers: Vec<Digest>,
    pub cgroup: String,
    pub log_path: Option<PathBuf>,
    pub uid: u32,
    pub gid: u32,
    pub groups: Vec<u32>,
    pub stop_signal: String,
}

/// The directory layout of the runtime.
#[derive(Debug, Clone)]
pub(crate) struct Directories {
    /// Persistent state.
    pub data: PathBuf,
    /// State that may be lost at a reboot.
    pub run: PathBuf,
}

impl Directories {
    pub fn sandboxes(&self) -> PathBuf {
        self.data.join("sandboxes")
    }

    pub fn containers(&self) -> PathBuf {
        self.data.join("containers")
    }

    /// An empty directory that serves as the lowest layer of images with too few layers for an overlay.
    pub fn empty_layer(&self) -> PathBuf {
        self.data.join("empty")
    }

    pub fn sandbox(&self, id: &str) -> PathBuf {
        self.sandboxes().join(id)
    }

    pub fn container(&self, id: &str) -> PathBuf {
        self.containers().join(id)
    }

    /// Returns the directory that exists until a sandbox stops. It holds the shim's socket, `/dev/shm` and a shared
    /// `/proc`.
    pub fn sandbox_run(&self, id: &str) -> PathBuf {
        self.run.join(id)
    }

    pub fn socket(&self, id: &str) -> PathBuf {
        self.sandbox_run(id).join(SOCKET_FILE)
    }

    pub fn shm(&self, id: &str) -> PathBuf {
        self.sandbox_run(id).join("shm")
    }

    pub fn proc(&self, id: &str) -> PathBuf {
        self.sandbox_run(id).join(PROC_DIR)
    }

    pub fn prepare(&self) -> coracle_host::Result<()> {
        for dir in [self.sandboxes(), self.containers(), self.run.clone()] {
            std::fs::create_dir_all(&dir).context(|| format!("create {}", dir.display()))?;
            // Specs contain environment variables, which may be secrets.
            let mode = std::os::unix::fs::PermissionsExt::from_mode(0o700);
            std::fs::set_permissions(&dir, mode).context(|| format!("chmod {}", dir.display()))?;
        }
        create_public_dir(&self.empty_layer())
    }

    pub fn save_sandbox(&self, record: &SandboxRecord) -> coracle_host::Result<()> {
        save(&self.sandbox(&record.id).join(RECORD_FILE), record)
    }

    pub fn save_container(&self, record: &ContainerRecord) -> coracle_host::Result<()> {
        save(&self.container(&record.id).join(RECORD_FILE), record)
    }

    /// Loads all sandbox records, and removes directories that a crash left without a readable one.
    pub fn load_sandboxes(&self) -> Vec<SandboxRecord> {
        load_all(&self.sandboxes())
    }

    /// Loads the readable container records. The other directories stay, because processes may still use them.
    pub fn load_containers(&self) -> Vec<ContainerRecord> {
        let entries = std::fs::read_dir(self.containers()).into_iter().flatten().flatten();
        entries.filter_map(|entry| load(&entry.path().join(RECORD_FILE))).collect()
    }

    /// Loads the state of a container as its shim last saved it.
    pub fn run_state(&self, id: &str) -> RunState {
        load(&self.container(id).join(STATE_FILE)).unwrap_or_default()
    }

    pub fn save_run_state(&self, id: &str, state: &RunState) -> coracle_host::Result<()> {
        save(&self.container(id).join(STATE_FILE), state)
    }
}

/// Creates a directory with mode 0755 regardless of the umask, for use inside a container.
pub(crate) fn create_public_dir(path: &Path) -> coracle_host::Result<()> {
    let mode = std::os::unix::fs::PermissionsExt::from_mode(0o755);
    let created = std::fs::create_dir_all(path).and_then(|()| std::fs::set_permissions(path, mode));
    created.context(|| format!("create {}", path.display()))
}

pub(crate) fn save(path: &Path, value: &impl Serialize) -> coracle_host::Result<()> {
    let text = coracle_json::to_vec(value)
        .map_err(|_| coracle_host::Error::new(format!("encode {}", path.display()), libc::EINVAL))?;
    host_fs::replace(path, &text, false)
}

pub(crate) fn load<T: DeserializeOwned>(path: &Path) -> Option<T> {
    let text = std::fs::read(path).ok()?;
    coracle_json::from_slice(&text)
        .inspect_err(|error| tracing::warn!(path = %path.display(), %error, "failed to parse record"))
        .ok()
}

fn load_all<T: DeserializeOwned>(dir: &Path) -> Vec<T> {
    let mut records = Vec::new();
    for entry in std::fs::read_dir(dir).into_iter().flatten().flatten() {
        match load(&entry.path().join(RECORD_FILE)) {
            Some(record) => records.push(record),
            None => {
                host_fs::remove_all(&entry.path())
                    .unwrap_or_else(|error| tracing::warn!(%error, "failed to remove stale files"));
            }
        }
    }
    records
}
