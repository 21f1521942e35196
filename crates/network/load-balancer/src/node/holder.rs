//! Holds addresses on the node's interfaces, behind a table that admits only the ports of their Services.

use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::net::IpAddr;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use coracle_files::{Durability, Replace};
use coracle_host_net::{Announcements, FloatingAddresses, HostNet as _, Interface, Kernel};
use coracle_nft::{ChainHook, Change, Expr, Family, Field, Hook, Parts, Proto, Rule, Set, Type, Value};

use super::Error;
use super::standby::Standby;
use crate::report::{Port, Reach};

/// If this process ends, the kernel drops an address after this long, because another node takes it over.
const LIFETIME: Duration = Duration::from_secs(10);
/// Addresses are announced again too, which corrects the neighbors after a partition.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(3);
/// Before host ports and node ports, which apply to every address of the host.
const PRIORITY_GUARD: i32 = -115;
/// How many silent addresses are asked for in one round. Each takes 200 ms.
const QUERIES_MAX: usize = 4;
const FAMILIES: [Family; 2] = [Family::Ip, Family::Ip6];

/// The names of what the load balancer leaves on a host.
#[derive(Debug, Clone)]
pub struct HostState {
    /// The nftables table.
    pub table: String,
    /// Lists the held addresses, for the next process. It exists whenever they or the table may.
    pub file: PathBuf,
}

/// Releases the held addresses and removes the table.
pub async fn reset(state: &HostState) -> Result<(), Error> {
    let Some(addresses) = state.read()? else { return Ok(()) };
    let floating = FloatingAddresses::new()?;
    let kernel = Kernel::new()?;
    FloatingAddresses::adopt(addresses.iter().copied());
    for address in addresses {
        floating.release(address).await?;
    }
    for family in FAMILIES {
        if kernel.has_table(family, &state.table).await? {
            kernel.apply(family, &state.table, &[Change::DeleteTable]).await?;
        }
    }
    std::fs::remove_file(&state.file).map_err(|cause| state.error(cause))
}

/// Takes the addresses off the node's interfaces, so that it no longer answers ARP and NDP for them.
pub(super) async fn release(addresses: &BTreeSet<IpAddr>) -> Result<(), Error> {
    if !addresses.is_empty() {
        let floating = FloatingAddresses::new()?;
        for address in addresses {
            floating.release(*address).await?;
        }
    }
    Ok(())
}

impl HostState {
    fn read(&self) -> Result<Option<BTreeSet<IpAddr>>, Error> {
        match std::fs::read_to_string(&self.file) {
            Ok(text) => Ok(Some(text.lines().filter_map(|line| line.parse().ok()).collect())),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            Err(cause) => Err(self.error(cause)),
        }
    }

    fn write(&self, addresses: &BTreeSet<IpAddr>) -> Result<(), Error> {
        let text = Vec::from_iter(addresses.iter().map(IpAddr::to_string)).join("\n");
        Replace::new(&self.file, Durability::Cached).write(text.as_bytes()).map_err(|cause| self.error(cause))
    }

    fn error(&self, cause: std::io::Error) -> Error {
        Error::File { path: self.file.clone(), cause }
    }
}

/// An address that this node is to hold.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Wanted {
    pub ports: BTreeSet<Port>,
    /// Without another candidate, the address stays while Coracle is stopped.
    pub has_standby: bool,
    /// Whether routers bring its traffic. It is then held on the loopback interface, and not announced.
    pub is_routed: bool,
}

pub(super) struct Holder<'a> {
    state: &'a HostState,
    floating: FloatingAddresses,
    kernel: Kernel,
    /// Open while this node stands by for another.
    announcements: Option<Announcements>,
    links: BTreeMap<IpAddr, Interface>,
    /// The host's subnets when `links` were looked up.
    subnets: Vec<(u32, ipnet::IpNet)>,
    /// The contents of the file.
    recorded: BTreeSet<IpAddr>,
    /// The time and the input of the last complete sync.
    synced: Option<(Instant, BTreeMap<IpAddr, Wanted>)>,
}

impl<'a> Holder<'a> {
    pub fn new(state: &'a HostState) -> Result<Self, Error> {
        let floating = FloatingAddresses::new()?;
        let kernel = Kernel::new()?;
        let recorded = state.read()?.unwrap_or_default();
        FloatingAddresses::adopt(recorded.iter().copied());
        Ok(Self {
            state,
            floating,
            kernel,
            announcements: None,
            links: BTreeMap::new(),
            subnets: Vec::new(),
            recorded,
            synced: None,
        })
    }

    /// Forgets all links if the host's own addresses have changed, as when its DHCP lease has ended.
    pub async fn follow_subnets(&mut self) -> Result<(), Error> {
        let subnets = self.floating.subnets().await?;
        if subnets != self.subnets {
            self.links.clear();
            self.subnets = subnets;
        }
        Ok(())
    }

    /// Returns the last result of [`Self::is_on_link`].
    pub fn has_link(&self, address: IpAddr) -> bool {
        self.links.contains_key(&address)
    }

    pub async fn is_on_link(&mut self, address: IpAddr) -> Result<bool, Error> {
        if !self.links.contains_key(&address)
            && let Some(link) = self.floating.interface_for(address).await?
            && !self.floating.is_own(address).await?
        {
            self.links.insert(address, link);
        }
        Ok(self.links.contains_key(&address))
    }

    pub fn forget_links_except(&mut self, addresses: &BTreeMap<IpAddr, Reach>) {
        self.links.retain(|address, _| addresses.contains_key(address));
    }

    /// Records which of the addresses other nodes hold.
    pub async fn look_for_holders(&mut self, standby: &mut Standby) -> Result<(), Error> {
        if standby.is_empty() {
            self.announcements = None;
            return Ok(());
        }
        if self.announcements.is_none() {
            self.announcements = Some(Announcements::new()?);
        }

        for (address, mac) in self.announcements.iter().flat_map(Announcements::take) {
            if self.links.get(&address).is_some_and(|link| link.mac() != Some(mac)) {
                standby.record(address, true, Instant::now());
            }
        }

        // Some networks drop announcements, so silence alone proves nothing.
        for address in standby.silent(Instant::now()).into_iter().take(QUERIES_MAX) {
            let is_taken = match self.links.get(&address).filter(|link| link.mac().is_some()) {
                Some(link) => self.floating.is_taken(link, address).await?,
                None => true,
            };
            standby.record(address, is_taken, Instant::now());
        }
        Ok(())
    }

    pub async fn sync(&mut self, wanted: &BTreeMap<IpAddr, Wanted>, now: Instant) -> Result<(), Error> {
        // The host answers for an address that its administrator has assigned, and keeps its own ports there.
        let mut wanted = wanted.clone();
        if !wanted.is_empty() {
            let assigned = self.floating.subnets().await?;
            wanted.retain(|address, _| assigned.iter().all(|(_, net)| net.addr() != *address));
        }
        let wanted = &wanted;

        let is_unchanged = self.synced.as_ref().is_some_and(|(_, synced)| synced == wanted);
        let is_due = self.synced.as_ref().is_none_or(|(at, _)| now >= *at + RENEWAL_INTERVAL);
        if (is_unchanged && !is_due) || (wanted.is_empty() && self.recorded.is_empty()) {
            return Ok(());
        }
        self.synced = None;
        let addresses: BTreeSet<IpAddr> = wanted.keys().copied().collect();
        for address in self.recorded.difference(&addresses) {
            self.floating.release(*address).await?;
        }
        if self.recorded != addresses {
            self.state.write(&addresses)?;
            self.recorded = addresses;
        }
        for family in FAMILIES {
            let is_used = wanted.keys().any(|address| Family::of(*address) == family);
            let desired = guard(family, wanted);
            // Another program may have flushed the rules.
            let is_outdated = match self.kernel.has_table(family, &self.state.table).await? {
                true => !is_unchanged || self.kernel.lacks_rules(family, &self.state.table, &desired).await?,
                false => is_used,
            };
            if is_outdated {
                let changes = [vec![Change::ReplaceTable], desired.changes_from_empty()];
                self.kernel.apply(family, &self.state.table, &changes.concat()).await?;
            }
        }
        let mut result = Ok(());
        for (address, wanted) in wanted {
            let held = match wanted.is_routed {
                true => self.hold_on_loopback(*address).await,
                false => self.hold(*address, wanted.has_standby.then_some(LIFETIME)).await,
            };
            result = result.and(held);
        }
        self.synced = result.is_ok().then(|| (now, wanted.clone()));
        result
    }

    async fn hold_on_loopback(&self, address: IpAddr) -> Result<(), Error> {
        if let Some(loopback) = self.floating.interface_named("lo").await? {
            self.floating.hold(&loopback, address, None).await?;
        }
        Ok(())
    }

    /// After a failure the interface is looked up again.
    async fn hold(&mut self, address: IpAddr, lifetime: Option<Duration>) -> Result<(), Error> {
        let Some(link) = self.links.remove(&address) else { return Ok(()) };
        self.floating.hold(&link, address, lifetime).await?;
        link.announce(address)?;
        self.links.insert(address, link);
        Ok(())
    }
}

/// Keeps the host's own listeners, such as SSH, from being reachable at the held addresses.
fn guard(family: Family, wanted: &BTreeMap<IpAddr, Wanted>) -> Parts {
    let mut parts = Parts::default();
    parts.set("addresses", Set::plain(vec![Type::Address]));
    parts.set("ports", Set::plain(vec![Type::Address, Type::Proto, Type::Port]));
    for (address, wanted) in wanted.iter().filter(|(address, _)| Family::of(**address) == family) {
        parts.element("addresses", vec![Value::Address(*address)], None);
        for Port(protocol, number) in &wanted.ports {
            parts.element("ports", vec![Value::Address(*address), Value::Proto(*protocol), Value::Port(*number)], None);
        }
    }
    let rule = |protocol| {
        let held = Expr::InSet { fields: vec![Field::Destination], set: "addresses".to_owned(), not: false };
        let fields = vec![Field::Destination, Field::L4Proto, Field::DestinationPort];
        let other_port = Expr::InSet { fields, set: "ports".to_owned(), not: true };
        Rule::new(vec![Expr::CtNew, held, Expr::L4Proto(protocol), other_port, Expr::Reject])
    };
    let rules = [Proto::Tcp, Proto::Udp, Proto::Sctp].map(rule).into();
    parts.base_chain("guard", ChainHook::filter(Hook::Prerouting, PRIORITY_GUARD), rules);
    parts
}
