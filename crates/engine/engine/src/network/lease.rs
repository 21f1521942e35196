//! The addresses that containers have on a network.
//!
//! An address is leased by locking a file in `/run`, which is not empty while the address has a link or rules. An unlocked file
//! that is not empty was therefore abandoned. The file of a running container holds its names, and DNS answers from those.

use std::fs::File;
use std::net::IpAddr;
use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use coracle_api_meta::fnv;
use coracle_host::Context as _;
use coracle_host_net::{HostNet as _, Kernel};
use coracle_nft::{Change, Family};
use serde::{Deserialize, Serialize};

use super::{Network, Subnet};
use crate::names::{HostNames, short_id};
use crate::store::{create_private_dir, entry_names, lock_dir};
use crate::{Error, Result};

/// How long a container waits for an address whose link is being deleted.
const RELEASE_WAIT_MAX: Duration = Duration::from_secs(10);
const RELEASE_POLL_INTERVAL: Duration = Duration::from_millis(2);

/// The container that has an address.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Holder {
    pub id: String,
    /// Its name first.
    pub names: Vec<String>,
    /// It has left the network, and the kernel is deleting its link.
    pub has_left: bool,
}

/// The leases of one network.
#[derive(Debug, Clone)]
pub(super) struct Pool {
    names: HostNames,
    /// The network's ID; `None` for the default bridge, which names everything as earlier releases do.
    id: Option<String>,
}

/// An address, reserved for as long as this value lives.
pub(super) struct Lease {
    file: File,
    /// The host's end of the container's veth. `coracle_network::reset` deletes links with its prefix.
    pub link: String,
    /// The table of the container's published ports.
    pub table: String,
}

impl Pool {
    pub fn of_default(names: &HostNames) -> Self {
        Self { names: names.clone(), id: None }
    }

    pub fn of(names: &HostNames, network: &Network) -> Self {
        Self { names: names.clone(), id: (!network.is_predefined()).then(|| network.id.clone()) }
    }

    /// Returns the pools of the user-defined networks that were used since the host booted.
    pub fn user_defined(names: &HostNames) -> Result<Vec<Self>> {
        let ids = entry_names(&names.run_dir().join("networks"))?;
        Ok(ids.into_iter().map(|id| Self { names: names.clone(), id: Some(id) }).collect())
    }

    pub fn dir(&self) -> PathBuf {
        let run_dir = self.names.run_dir();
        self.id.as_ref().map_or_else(|| run_dir.join("addresses"), |id| run_dir.join("networks").join(id))
    }

    pub fn bridge(&self) -> String {
        let generated = |_| self.id.as_ref().map_or_else(|| self.names.bridge.clone(), |id| format!("cnet{id:.11}"));
        std::fs::read_to_string(self.bridge_claim()).unwrap_or_else(generated)
    }

    /// Returns the name that a new bridge gets beside a CNI plugin.
    pub fn docker_style_bridge(&self) -> String {
        format!("br-{}", self.id.as_deref().map_or(self.names.bridge.as_str(), short_id))
    }

    /// Returns whether the table has the rules of this pool's bridge.
    pub fn owns_table(&self, table: &str) -> bool {
        table == self.table() || (self.id.is_none() && table == super::bridge::guard_table(&self.names))
    }

    /// Returns the file with the bridge's name, if that is not the usual one. A name that the user has chosen is written
    /// only if no interface has it, so that one of another owner is never changed or deleted.
    pub fn bridge_claim(&self) -> PathBuf {
        self.names.run_dir().join(format!("bridge-{}", self.id.as_deref().unwrap_or_default()))
    }

    /// The table of the bridge. A cluster that is reset leaves the host's sysctls alone while one has such a name.
    pub fn table(&self) -> String {
        let id = self.id.as_ref().map(|id| format!("-{}", short_id(id))).unwrap_or_default();
        format!("{}{id}-network", self.names.instance)
    }

    /// Locks the bridge. The lock of the default pool also covers the choice of subnets.
    pub fn lock(&self) -> Result<File> {
        create_private_dir(&self.dir())?;
        lock_dir(&self.dir())
    }

    /// Returns the addresses of the running containers that `is_wanted` selects, on a user-defined network.
    pub fn holders(&self, is_wanted: impl Fn(IpAddr, &Holder) -> bool) -> Vec<(IpAddr, Holder)> {
        let is_held = |key: &str| File::open(self.dir().join(key)).is_ok_and(|file| file.try_lock_shared().is_err());
        let keys = entry_names(&self.dir()).unwrap_or_default();
        let found = keys.iter().filter_map(|key| {
            let address = key.parse().ok()?;
            let holder = self.holder(key)?;
            (!holder.has_left && is_wanted(address, &holder) && is_held(key)).then_some((address, holder))
        });
        found.collect()
    }

    fn holder(&self, key: &str) -> Option<Holder> {
        coracle_json::from_slice(&std::fs::read(self.dir().join(key)).ok()?).ok()
    }

    fn key(&self, subnet: &Subnet, address: IpAddr) -> String {
        match (&self.id, address, subnet.net.network()) {
            (None, IpAddr::V4(address), IpAddr::V4(first)) => (address.to_bits() - first.to_bits()).to_string(),
            _ => address.to_string(),
        }
    }

    /// Leases `fixed`, or else the first free address that is not in `avoided`. A container that has just left gets its
    /// address again.
    pub async fn lease(
        &self,
        host: &Kernel,
        subnet: &Subnet,
        (fixed, avoided): (Option<IpAddr>, &[IpAddr]),
        holder: &Holder,
    ) -> Result<(IpAddr, Lease)> {
        let dynamic = subnet.candidates().filter(|address| !avoided.contains(address));
        let deadline = Instant::now() + RELEASE_WAIT_MAX;
        for address in fixed.into_iter().chain(dynamic.take_while(|_| fixed.is_none())) {
            let key = self.key(subnet, address);
            loop {
                if let Some(lease) = self.try_take(host, &key).await? {
                    lease.write(holder)?;
                    return Ok((address, lease));
                }
                let is_worth_waiting = match self.holder(&key) {
                    Some(other) => other.has_left && (fixed.is_some() || other.id == holder.id),
                    None => fixed.is_some(),
                };
                if !is_worth_waiting || Instant::now() > deadline {
                    break;
                }
                tokio::time::sleep(RELEASE_POLL_INTERVAL).await;
            }
        }
        Err(Error::Conflict(match fixed {
            Some(address) => {
                let other = self.holder(&address.to_string()).and_then(|other| other.names.into_iter().next());
                format!("Address already in use: the container {} has {address}", other.unwrap_or_default())
            }
            None => format!("all addresses of {} are in use: stop some containers", subnet.range.unwrap_or(subnet.net)),
        }))
    }

    /// Removes the links and rules of containers whose monitor was killed.
    pub async fn release_abandoned(&self, host: &Kernel) -> Result<()> {
        for key in entry_names(&self.dir())? {
            if self.dir().join(&key).metadata().is_ok_and(|metadata| metadata.len() > 0) {
                self.try_take(host, &key).await?;
            }
        }
        Ok(())
    }

    /// Returns the tables that the leased addresses may have.
    pub fn leased_tables(&self) -> Result<Vec<String>> {
        let is_free = |key: &String| self.dir().join(key).metadata().is_ok_and(|metadata| metadata.len() == 0);
        Ok(entry_names(&self.dir())?.iter().filter(|key| !is_free(key)).map(|key| self.link_and_table(key).1).collect())
    }

    fn link_and_table(&self, key: &str) -> (String, String) {
        let (link, suffix) = match &self.id {
            None => (format!("core{:08x}{:03x}", self.names.hash, key.parse().unwrap_or(0_u16)), key.to_owned()),
            Some(id) => {
                let hash = fnv::hash64(&[key.as_bytes(), id.as_bytes()]) >> 20;
                (format!("core{hash:011x}"), format!("{hash:011x}"))
            }
        };
        (link, format!("{}{suffix}", ports_table_prefix(&self.names)))
    }

    /// Returns `None` if the address is in use.
    async fn try_take(&self, host: &Kernel, key: &str) -> Result<Option<Lease>> {
        let path = self.dir().join(key);
        let operation = || format!("lock {}", path.display());
        let file = File::options().create(true).write(true).truncate(false).open(&path).context(operation)?;
        if file.try_lock().is_err() {
            return Ok(None);
        }
        let (link, table) = self.link_and_table(key);
        let lease = Lease { file, link, table };
        if lease.file.metadata().context(operation)?.len() > 0 {
            host.apply(key.parse().map_or(Family::Ip, Family::of), &lease.table, &[Change::DeleteTable]).await?;
            host.delete_link(&lease.link).await?;
            lease.clear()?;
        }
        Ok(Some(lease))
    }
}

impl Lease {
    /// Never leaves the file empty, not even for a moment.
    pub fn write(&self, holder: &Holder) -> Result<()> {
        let bytes = coracle_json::to_vec(holder)?;
        let written = self.file.write_all_at(&bytes, 0).and_then(|()| self.file.set_len(bytes.len() as u64));
        Ok(written.context(|| "record the container's address".to_owned())?)
    }

    /// Records that the address has neither a link nor rules.
    pub fn clear(&self) -> Result<()> {
        Ok(self.file.set_len(0).context(|| "release the container's address".to_owned())?)
    }
}

pub(super) fn ports_table_prefix(names: &HostNames) -> String {
    format!("{}-ports-", names.instance)
}
