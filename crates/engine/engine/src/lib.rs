//! The container engine: containers, networks and volumes outside of pods, with Docker's semantics.
//!
//! There is no daemon. Containers are directories below `<data-dir>/engine`, which commands share under file locks. A running
//! container has a monitor process, which holds its addresses and ports, answers its DNS queries, checks its health, applies its restart policy and cleans up after it,
//! and a shim of the runtime, which is its parent. The monitor is this executable, so the binary must call
//! [`run_internal_command`] first thing in `main`.
//!
//! The engine shares only the image store with a cluster. Its cgroups, bridge and nftables tables are its own, so the kubelet
//! never sees its containers. All calls block.
//!
//! Commands send stops, waits and changes to the monitor, and attach and exec directly to the shim. A Dockerfile's
//! `RUN` is a hidden container. Events are lines of one file, which any process appends to and follows.
//!
//! A network is a record, from which each container that joins restores the bridge and its table. An address is a
//! locked file in `/run` that holds the container's names. Each monitor answers DNS queries from those files, on a
//! socket inside its container's network namespace, so a name ends with the process that holds it and no server is
//! shared.
//!
//! Mounts that containers do not share, and all namespaces, are private to the shim, which kills the container if the
//! monitor dies. What is left then (a cgroup, a veth and an nftables table) is removed by the next command that
//! loads the container.

mod api_socket;
mod cgroup_parent;
mod change;
mod config;
mod container;
mod control;
mod copy;
mod create;
mod detach_keys;
mod docker_paths;
pub mod dockerd;
mod error;
mod events;
mod filter;
mod gpus;
mod health;
pub mod images;
mod inspect;
#[doc(hidden)]
pub mod internals;
mod journal;
mod layers;
mod legacy_links;
mod limits;
mod log;
mod monitor;
mod mounts;
mod names;
mod network;
pub mod parse;
mod reset;
mod restore;
mod selinux;
mod step;
mod store;
mod top;
mod usage;
mod volumes;
mod warnings;

use std::path::{Path, PathBuf};

pub use api_socket::{API_SERVICE_COMMAND, DEFAULT_SOCKET, is_dockers_socket};
pub use cgroup_parent::validate_cgroup_parent;
pub use config::{
    Config, Device, Dns, HostAddress, IoRate, IpcMode, LogConfig, Mount, MountOptions, MountSource, NetworkMode,
    PortBinding, Propagation, Protocol, Relabel, Resources, RestartPolicy, Seccomp, Security,
};
pub use container::{Address, Attachment, Container, InterfaceAddress, Phase, Record, Status};
pub use control::{Started, Waiter};
pub use copy::{CopyOptions, PathStat};
pub use coracle_host::cgroup::IoLimitKind;
pub use coracle_image::Healthcheck;
use coracle_image::ImageStore;
pub use coracle_runtime::standalone::{Exec, Shim, Streams, Ulimit, new_id, signal_number};
pub use detach_keys::DetachKeys;
pub use error::{Error, Result};
pub use events::{Event, EventReader};
pub use gpus::{DeviceRequest, is_known_runtime, runtimes};
pub use health::{Health, HealthResult, HealthStatus};
pub use ipnet::IpNet;
pub use layers::MOUNT_POINTS;
pub use log::{LogRecord, LogRecords, LogSelection};
use names::HostNames;
pub use network::{DEFAULT_NETWORK, Endpoint, Network, NetworkConfig, NetworkDriver, Subnet};
pub use reset::{data_dirs_on_host, reset};
pub use selinux::DISABLE_LABEL;
pub use step::Step;
pub use usage::{Counters, Usage};
pub use volumes::Volume;

/// The containers and volumes of one data directory.
#[derive(Debug, Clone)]
pub struct Engine {
    data_dir: PathBuf,
    names: HostNames,
}

impl Engine {
    /// Opens the engine of a data directory, which need not exist yet. Fails unless this process is root.
    pub fn open(data_dir: &Path) -> Result<Self> {
        if !rustix::process::geteuid().is_root() {
            return Err(Error::Invalid("containers need root: run this command with sudo".to_owned()));
        }
        Ok(Self::at(data_dir))
    }

    fn at(data_dir: &Path) -> Self {
        let data_dir = names::canonical(data_dir);
        Self { names: HostNames::of(&data_dir), data_dir }
    }

    /// Opens the image store that the engine shares with the node.
    pub fn images(&self) -> Result<ImageStore> {
        store::create_private_dir(&self.data_dir)?;
        Ok(ImageStore::open(self.image_store_config())?)
    }

    /// Opens the image store for the lease of one container, without reading the list of images.
    fn leased_images(&self) -> Result<ImageStore> {
        ImageStore::open_existing(self.image_store_config()).or_else(|_| self.images())
    }

    fn image_store_config(&self) -> coracle_image::Config {
        coracle_image::Config { dir: self.data_dir.join("node/images"), ..coracle_image::Config::default() }
    }
}

/// Runs the internal subcommand that `arguments` (starting with the program name) select, and returns its exit code.
/// Returns `None` for any other command line. Must be called before any thread is started.
#[must_use]
pub fn run_internal_command(arguments: &[String]) -> Option<i32> {
    match arguments {
        [_, command, data_dir, id] if command == monitor::COMMAND => Some(monitor::main(Path::new(data_dir), id)),
        _ => None,
    }
}
