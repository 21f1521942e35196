//! The namespaces that a container shares with other containers.

use std::path::PathBuf;

use coracle_runtime::standalone::{Network, Sharing};

use crate::mounts::{FileSystem, Hold, SharedMount};
use crate::{Container, Engine, Error, IpcMode, NetworkMode, Result};

pub(super) struct Peers {
    pub network: Network,
    /// The container whose network, host name and files in `/etc` it has.
    pub network_owner: Option<Container>,
    pub sharing: Sharing,
    /// Its own `/dev/shm`, if others may join.
    pub shm: Option<Hold>,
}

impl Peers {
    /// Fails unless all of them are running.
    pub fn of(engine: &Engine, container: &Container) -> Result<Self> {
        let config = container.config();
        let mut peers = Self { network: Network::New, network_owner: None, sharing: Sharing::default(), shm: None };
        match &config.network {
            NetworkMode::Bridge | NetworkMode::None => {}
            NetworkMode::Host => peers.network = Network::Host,
            NetworkMode::Container(reference) => {
                // The monitor of a container that names itself would wait for its own lock.
                let owner = engine.linked_container(reference)?;
                let owner = if owner.id() == container.id() { None } else { Some(engine.load(owner.id())?) };
                let owner = owner.ok_or_else(|| container.conflict("cannot join its own network"))?;
                if !owner.status.phase.has_processes() {
                    return Err(owner.conflict("is not running, so its network cannot be joined: start it first"));
                }
                peers.network = Network::Existing(netns_of(owner.status.shim_pid));
                peers.network_owner = Some(owner);
            }
        }

        if let Some(id) = &config.security.pid_container {
            peers.sharing.pid_of = Some(running(engine, id, "PID")?.status.pid);
        }

        match &config.security.ipc {
            IpcMode::Private => {}
            IpcMode::None => peers.sharing.no_shm = true,
            IpcMode::Shareable => {
                let shm = SharedMount::of_shm(engine, container.id());
                let options = format!("nosuid,nodev,noexec,mode=1777,size={}", config.shm_bytes());
                peers.shm = Some(shm.hold(&FileSystem::new("tmpfs", "shm", &options))?);
                if let Some(labels) = &container.record.selinux {
                    coracle_selinux::files::relabel_once(&shm.path(), &labels.file)?;
                }
                peers.sharing.shm = Some(shm.path());
            }
            IpcMode::Container(id) => {
                let owner = running(engine, id, "IPC")?;
                if owner.config().security.ipc != IpcMode::Shareable {
                    return Err(owner.conflict("has non-shareable IPC: create it with --ipc shareable"));
                }
                peers.sharing.ipc_of = Some(owner.status.shim_pid);
                peers.sharing.shm = Some(SharedMount::of_shm(engine, id).path());
            }
        }
        Ok(peers)
    }
}

pub(super) fn netns_of(pid: i32) -> PathBuf {
    format!("/proc/{pid}/ns/net").into()
}

fn running(engine: &Engine, id: &str, namespace: &str) -> Result<Container> {
    let owner = Some(engine.load(id)?).filter(|owner| owner.status.phase.has_processes());
    owner.ok_or_else(|| Error::Failed(format!("failed to join {namespace} namespace: container {id} is not running")))
}
