//! Keeps the virtual servers of the IPVS mode in sync.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use coracle_host_net::HostNet;
use coracle_host_net::ipvs::{Frontend, Ipvs, LocalDelivery, Options};
use coracle_nft::{Family, Proto};
use coracle_plan_network::Planner;
use coracle_plan_network::ipvs::{MARK_LOCAL, virtual_servers};

use crate::{Config, Error, Mode, modes};

/// Masquerading and network policies need conntrack. The others end the flows and the affinity of a removed endpoint.
/// All are 0 by default.
const SYSCTLS: [&str; 3] =
    ["net/ipv4/vs/conntrack", "net/ipv4/vs/expire_nodest_conn", "net/ipv4/vs/expire_quiescent_template"];

pub(crate) struct VirtualServers {
    family: Family,
    table: String,
    scheduler: String,
    ipvs: Option<Ipvs>,
    /// The kernel's virtual servers of this family; `None` if they must be read.
    current: Option<BTreeMap<Frontend, Current>>,
}

struct Current {
    options: Options,
    /// `None` if they are unknown, or some are draining.
    real_servers: Option<BTreeSet<SocketAddr>>,
}

/// A number for the proxy that has this table: never 0, and above the routing tables that have names.
pub(crate) fn owner(table: &str) -> u16 {
    table.bytes().fold(0_u16, |hash, byte| hash.wrapping_mul(251).wrapping_add(byte.into())) | 0x8000
}

fn local_delivery(family: Family, table: &str) -> LocalDelivery {
    LocalDelivery { family, mark: MARK_LOCAL, table: owner(table).into() }
}

impl VirtualServers {
    pub(crate) fn new(family: Family, config: &Config) -> VirtualServers {
        let table = config.table.clone();
        let scheduler = config.ipvs_scheduler.clone();
        VirtualServers { family, table, scheduler, ipvs: None, current: None }
    }

    pub(crate) async fn connect(&mut self) -> Result<&mut Ipvs, Error> {
        if self.ipvs.is_none() {
            self.ipvs = Ipvs::open().await?;
        }
        self.ipvs.as_mut().ok_or_else(|| Error::Unavailable {
            mode: Mode::Ipvs,
            cause: "the kernel has no IPVS".to_owned(),
            remedy: "install the module ip_vs (CONFIG_IP_VS)",
        })
    }

    pub(crate) fn verify_on_next_sync(&mut self) {
        self.current = None;
    }

    /// Prepares the host, and reads the virtual servers.
    async fn read(&mut self, host: &dyn HostNet) -> Result<BTreeMap<Frontend, Current>, Error> {
        let listed = self.connect().await?.virtual_servers()?;
        modes::mark(Mode::Ipvs, self.family, &self.table, host).await?;
        for key in SYSCTLS {
            host.set_sysctl(key, "1").await?;
        }
        local_delivery(self.family, &self.table).add()?;
        let listed = listed.into_iter().filter(|((_, address), _)| Family::of(address.ip()) == self.family);
        Ok(listed.map(|(frontend, options)| (frontend, Current { options, real_servers: None })).collect())
    }

    pub(crate) async fn sync(&mut self, planner: &Planner, host: &dyn HostNet) -> Result<(), Error> {
        let desired = virtual_servers(planner, &host.addresses().await?);
        let mut current = match self.current.take() {
            Some(current) => current,
            None => self.read(host).await?,
        };
        let owner = owner(&self.table);
        let scheduler = self.scheduler.clone();
        let ipvs = self.connect().await?;
        for (frontend, server) in &desired {
            let options =
                Options { scheduler: scheduler.clone(), persistence_seconds: server.persistence_seconds, owner };
            let existing = current.get_mut(frontend);
            if existing.as_ref().is_some_and(|existing| existing.options.owner != owner) {
                if existing.is_some_and(|existing| existing.real_servers.replace(BTreeSet::new()).is_none()) {
                    tracing::warn!(address = %frontend.1, "not serving a Service: another program has its virtual server");
                }
                continue;
            }
            if existing.as_ref().is_none_or(|existing| existing.options != options) {
                ipvs.set_virtual_server(*frontend, &options, existing.is_some())?;
            } else if existing.is_some_and(|existing| existing.real_servers.as_ref() == Some(&server.real_servers)) {
                continue;
            }
            let is_final = set_real_servers(ipvs, *frontend, &server.real_servers)?;
            current.insert(*frontend, Current { options, real_servers: is_final.then(|| server.real_servers.clone()) });
            tokio::task::coop::consume_budget().await;
        }
        let own = current.iter().filter(|(_, server)| server.options.owner == owner).map(|(frontend, _)| *frontend);
        for frontend in own.filter(|frontend| !desired.contains_key(frontend)).collect::<Vec<_>>() {
            ipvs.delete_virtual_server(frontend)?;
            current.remove(&frontend);
        }
        self.current = Some(current);
        Ok(())
    }
}

/// A removed TCP server keeps its connections, with weight 0. Returns whether none is left in that state.
fn set_real_servers(ipvs: &mut Ipvs, frontend: Frontend, desired: &BTreeSet<SocketAddr>) -> Result<bool, Error> {
    let weights: BTreeMap<SocketAddr, u32> =
        ipvs.real_servers(frontend)?.into_iter().map(|server| (server.address, server.weight)).collect();
    for address in desired.iter().filter(|address| weights.get(address) != Some(&1)) {
        ipvs.set_real_server(frontend, *address, 1, weights.contains_key(address))?;
    }
    for (address, _) in weights.iter().filter(|(address, weight)| !desired.contains(address) && **weight > 0) {
        ipvs.set_real_server(frontend, *address, 0, true)?;
    }
    let mut is_final = true;
    // Counted again, since connections may have arrived before the weight was 0.
    for server in ipvs.real_servers(frontend)?.iter().filter(|server| !desired.contains(&server.address)) {
        if frontend.0 == Proto::Tcp && server.connections > 0 {
            is_final = false;
        } else {
            ipvs.delete_real_server(frontend, server.address)?;
        }
    }
    Ok(is_final)
}

pub(crate) async fn remove(family: Family, table: &str, host: &dyn HostNet) -> Result<(), Error> {
    local_delivery(family, table).remove()?;
    let Some(mut ipvs) = Ipvs::open().await? else { return Ok(()) };
    for (frontend, options) in ipvs.virtual_servers()? {
        if options.owner == owner(table) && Family::of(frontend.1.ip()) == family {
            ipvs.delete_virtual_server(frontend)?;
        }
    }
    if ipvs.virtual_servers()?.is_empty() {
        for key in SYSCTLS {
            host.set_sysctl(key, "0").await?;
        }
    }
    Ok(())
}
