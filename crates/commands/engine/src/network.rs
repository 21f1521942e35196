//! The engine's bridge, and the addresses of containers on it.
//!
//! The bridge, its masquerading and the host's sysctls are set up as for pods. An address is leased by locking a file in
//! `/run`, which is not empty while the address has a link or rules. An unlocked file that is not empty was therefore abandoned.

mod ports;

use std::fs::File;
use std::io::Write as _;
use std::net::{IpAddr, Ipv4Addr};
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

use coracle_host::Context as _;
use coracle_host_net::{DeviceRoute, HostNet as _, Kernel, PodAttachment, PodInterface, VethSpec};
use coracle_network::Network;
use coracle_nft::{Change, Family};
use coracle_tasks::spawn_thread;
use ipnet::{IpNet, Ipv4Net};

use crate::names::HostNames;
use crate::store::{create_private_dir, entry_names, lock_dir};
use crate::{Address, Error, PortBinding, Result};

/// Each engine takes one subnet of this range.
const SUBNET_RANGE: Ipv4Net = Ipv4Net::new_assert(Ipv4Addr::new(172, 24, 0, 0), 13);
const SUBNET_PREFIX_LEN: u8 = 20;
/// The offsets of containers in the subnet. The gateway has offset 1.
const OFFSETS: std::ops::Range<u16> = 2..(1 << (32 - SUBNET_PREFIX_LEN)) - 1;
/// Routes at least as wide as this are catch-alls, as those of a VPN.
const CATCH_ALL_PREFIX_LEN: u8 = 12;
const INTERFACE: &str = "eth0";
const MTU_DEFAULT: u32 = 1500;
const LINK_POLL_INTERVAL: Duration = Duration::from_micros(500);

/// A container's address and published ports, reserved for as long as this value lives.
pub(crate) struct Attachment {
    pub address: Address,
    pub ports: Vec<PortBinding>,
    lease: Lease,
    _sockets: Vec<OwnedFd>,
}

struct Lease {
    file: File,
    offset: u16,
}

/// Connects the network namespace at `netns` to the bridge, and publishes its ports.
pub(crate) fn attach(names: &HostNames, netns: &Path, ports: &[PortBinding]) -> Result<Attachment> {
    let (ports, sockets) = ports::reserve(ports)?;
    with_kernel(async |host| {
        let subnet = ensure_bridge(names, &host).await?;
        release_abandoned_leases(names, &host).await?;
        let lease = lease_address(names, &host).await?;
        let at = |offset: u16| Ipv4Addr::from_bits(subnet.network().to_bits() + u32::from(offset));
        let address = Address { ip: at(lease.offset), gateway: at(1), prefix_len: SUBNET_PREFIX_LEN };
        let attachment = Attachment { address, ports, lease, _sockets: sockets };
        match attachment.connect(names, &host, netns).await {
            Ok(()) => Ok(attachment),
            Err(error) => {
                // If this fails too, the lease stays marked for the next sweep.
                attachment.lease.clear(names, &host, true).await.ok();
                Err(error)
            }
        }
    })
}

impl Attachment {
    async fn connect(&self, names: &HostNames, host: &Kernel, netns: &Path) -> Result<()> {
        (&self.lease.file).write_all(b"1").context(|| "record the container's address".to_owned())?;
        let (port, bridge, mac) = (self.lease.link(names), names.bridge.clone(), self.address.mac());
        let (addresses, gateways) = (vec![IpAddr::V4(self.address.ip)], vec![IpAddr::V4(self.address.gateway)]);
        let veth = VethSpec {
            name: port.clone(),
            bridge: bridge.clone(),
            mtu: host.default_mtu().await?.unwrap_or(MTU_DEFAULT),
            netns: netns.to_owned(),
            peer_name: INTERFACE.to_owned(),
            peer_mac: mac,
        };
        host.add_veth(&veth).await?;
        host.bind(&PodAttachment { bridge: bridge.clone(), port, mac, addresses: addresses.clone() }).await?;
        host.configure_pod(netns, &PodInterface { name: INTERFACE.to_owned(), bridge, addresses, gateways }).await?;
        if self.ports.is_empty() {
            return Ok(());
        }
        let mut changes = vec![Change::ReplaceTable];
        changes.extend(ports::table(self.address.ip, &self.ports).changes_from_empty());
        host.apply(Family::Ip, &self.lease.table(names), &changes).await?;
        ports::delete_udp_flows(host, &self.ports).await
    }

    /// Removes the rules and the link, and frees the ports.
    pub fn detach(self, names: &HostNames) -> Result<LinkRemoval> {
        let Self { address, ports, lease, .. } = self;
        if !ports.is_empty() {
            with_kernel(async |host| {
                host.apply(Family::Ip, &lease.table(names), &[Change::DeleteTable]).await?;
                ports::delete_udp_flows(&host, &ports).await
            })?;
        }
        let (link, names) = (lease.link(names), names.clone());
        let thread = spawn_thread("link removal", move || {
            with_kernel(async |host| {
                host.unbind(&names.bridge, &[address.ip.into()]).await?;
                lease.clear(&names, &host, false).await
            })
        });
        let thread = thread.context(|| "start a thread".to_owned())?;
        while !thread.is_finished() {
            if std::fs::read_to_string("/proc/thread-self/net/dev").is_ok_and(|links| !links.contains(&link)) {
                return Ok(LinkRemoval(Some(thread)));
            }
            std::thread::sleep(LINK_POLL_INTERVAL);
        }
        thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)).map(|()| LinkRemoval(None))
    }
}

/// The rest of a link's deletion. The link is gone, but the kernel takes tens of milliseconds more to free it, which no command
/// should wait for. Dropping this value waits, and frees the address.
#[derive(Default)]
pub(crate) struct LinkRemoval(Option<JoinHandle<Result<()>>>);

impl Drop for LinkRemoval {
    fn drop(&mut self) {
        // After a failure the lease stays marked for the next sweep.
        drop(self.0.take().map(JoinHandle::join));
    }
}

impl Lease {
    /// Returns `None` if the address is in use.
    async fn try_take(names: &HostNames, host: &Kernel, offset: u16) -> Result<Option<Self>> {
        let path = leases_dir(names).join(offset.to_string());
        let operation = || format!("lock {}", path.display());
        let file = File::options().create(true).append(true).open(&path).context(operation)?;
        if file.try_lock().is_err() {
            return Ok(None);
        }
        let lease = Self { file, offset };
        if lease.file.metadata().context(operation)?.len() > 0 {
            lease.clear(names, host, true).await?;
        }
        Ok(Some(lease))
    }

    /// `coracle_network::reset` deletes links with this prefix.
    fn link(&self, names: &HostNames) -> String {
        format!("core{:08x}{:03x}", names.hash, self.offset)
    }

    fn table(&self, names: &HostNames) -> String {
        format!("{}{}", ports_table_prefix(names), self.offset)
    }

    async fn clear(&self, names: &HostNames, host: &Kernel, has_table: bool) -> Result<()> {
        if has_table {
            host.apply(Family::Ip, &self.table(names), &[Change::DeleteTable]).await?;
        }
        host.delete_link(&self.link(names)).await?;
        Ok(self.file.set_len(0).context(|| "release the container's address".to_owned())?)
    }
}

fn leases_dir(names: &HostNames) -> PathBuf {
    names.run_dir().join("addresses")
}

fn ports_table_prefix(names: &HostNames) -> String {
    format!("{}-ports-", names.instance)
}

async fn lease_address(names: &HostNames, host: &Kernel) -> Result<Lease> {
    for offset in OFFSETS {
        if let Some(lease) = Lease::try_take(names, host, offset).await? {
            return Ok(lease);
        }
    }
    Err(Error::Conflict(format!("all {} addresses of the bridge are in use: stop some containers", OFFSETS.len())))
}

/// Removes the links and rules of containers whose monitor was killed.
pub(crate) fn release_abandoned(names: &HostNames) -> Result<()> {
    with_kernel(async |host| release_abandoned_leases(names, &host).await)
}

async fn release_abandoned_leases(names: &HostNames, host: &Kernel) -> Result<()> {
    for offset in entry_names(&leases_dir(names))?.iter().filter_map(|name| name.parse().ok()) {
        Lease::try_take(names, host, offset).await?;
    }
    Ok(())
}

/// Creates or repairs the bridge and its rules, and returns its subnet.
async fn ensure_bridge(names: &HostNames, host: &Arc<Kernel>) -> Result<Ipv4Net> {
    create_private_dir(&leases_dir(names))?;
    let _lock = lock_dir(&leases_dir(names))?;
    let subnet = choose_subnet(names, &host.routes().await?).ok_or_else(|| {
        Error::Conflict(format!("the host has routes for all of {SUBNET_RANGE}: use --network host or none"))
    })?;
    let config = coracle_network::Config { pod_cidrs: vec![subnet.into()], ..network_config(names) };
    match Network::start(config, host.clone()).await {
        Ok(_) => Ok(subnet),
        Err(error) => {
            let causes = std::iter::successors(Some(&error as &dyn std::error::Error), |cause| cause.source());
            let causes: Vec<_> = causes.map(ToString::to_string).collect();
            Err(Error::Failed(format!("set up the bridge {}: {}", names.bridge, causes.join(": "))))
        }
    }
}

/// Returns the subnet that the bridge has, or else a free one. Engines start their search at different subnets.
fn choose_subnet(names: &HostNames, routes: &[DeviceRoute]) -> Option<Ipv4Net> {
    let mut subnets: Vec<Ipv4Net> = SUBNET_RANGE.subnets(SUBNET_PREFIX_LEN).ok()?.collect();
    let first = names.hash as usize % subnets.len();
    subnets.rotate_left(first);
    let is_own = |subnet: IpNet| routes.iter().any(|route| route.device == names.bridge && route.net == subnet);
    let is_taken = |subnet: IpNet| {
        let mut specific = routes.iter().filter(|route| route.net.prefix_len() > CATCH_ALL_PREFIX_LEN);
        specific.any(|route| route.net.contains(&subnet) || subnet.contains(&route.net))
    };
    let own = subnets.iter().find(|subnet| is_own(IpNet::V4(**subnet)));
    own.or_else(|| subnets.iter().find(|subnet| !is_taken(IpNet::V4(**subnet)))).copied()
}

fn network_config(names: &HostNames) -> coracle_network::Config {
    coracle_network::Config {
        bridge: names.bridge.clone(),
        table: format!("{}-network", names.instance),
        // Shared with clusters: the last one to be reset restores the sysctls.
        state_dir: Some("/run/coracle-network".into()),
        ..coracle_network::Config::default()
    }
}

/// Removes the bridge, links and tables. Returns what could not be removed.
pub(crate) async fn reset(names: &HostNames) -> Result<Vec<String>> {
    let host = Kernel::new()?;
    let prefix = ports_table_prefix(names);
    for table in host.tables(Family::Ip).await?.iter().filter(|table| table.starts_with(&prefix)) {
        host.apply(Family::Ip, table, &[Change::DeleteTable]).await?;
    }
    let leftovers = coracle_network::reset(&network_config(names), &host).await;
    Ok(leftovers.into_iter().map(|leftover| format!("{}: {}", leftover.what, leftover.reason)).collect())
}

/// Runs netlink requests on a runtime that exists only meanwhile, which keeps an idle monitor small.
fn with_kernel<T>(work: impl AsyncFnOnce(Arc<Kernel>) -> Result<T>) -> Result<T> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.context(|| "start an async runtime".to_owned())?;
    runtime.block_on(async { work(Arc::new(Kernel::new()?)).await })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn chooses_a_subnet_without_routes_and_keeps_it() {
        let names = HostNames::of(Path::new("/var/lib/coracle"));
        let choose = |routes: &[(&str, &str)]| {
            let route = |(net, device): &(&str, &str)| DeviceRoute {
                net: net.parse().expect("a network"),
                device: (*device).to_owned(),
            };
            choose_subnet(&names, &routes.iter().map(route).collect::<Vec<_>>()).map(|subnet| subnet.to_string())
        };
        assert_eq!(choose(&[("172.16.0.0/12", "tun0")]).as_deref(), Some("172.24.0.0/20"));
        assert_eq!(choose(&[("172.24.0.0/16", "br0"), ("172.25.1.0/24", "br1")]).as_deref(), Some("172.25.16.0/20"));
        assert_eq!(choose(&[("172.26.0.0/20", "ceng0")]).as_deref(), Some("172.26.0.0/20"));
        assert_eq!(choose(&[("172.24.0.0/13", "eth0")]), None);
    }
}
