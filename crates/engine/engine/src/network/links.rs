//! The links of a running container to its networks, with its default routes, published ports and DNS server.

use std::net::IpAddr;
use std::os::fd::OwnedFd;
use std::path::PathBuf;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use coracle_host::Context as _;
use coracle_host_net::{HostNet as _, Kernel, PodAttachment, PodInterface, VethSpec};
use coracle_nft::{Change, Family};
use coracle_tasks::spawn_thread;
use ipnet::IpNet;

use super::bridge::{self, with_kernel};
use super::cluster_ports::ClusterPorts;
use super::dns::{self, Scope, Zone};
use super::lease::{Holder, Lease, Pool};
use super::relay::Relay;
use super::{Endpoint, Network, Subnet, forwarding, ports, stale, validate_endpoint};
use crate::{Attachment, Config, Container, Engine, Error, InterfaceAddress, PortBinding, Record, Result, dockerd};

const LINK_POLL_INTERVAL: Duration = Duration::from_micros(500);
const RULES_CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// Longer, because that check reads the rules of other programs.
const DOCKER_USER_CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// What connects a network namespace. [`Self::disconnect_all`] must be called before it is dropped.
pub(crate) struct Links {
    netns: PathBuf,
    /// The first that is not internal has the default route and the published ports.
    links: Vec<Link>,
    /// Those of the user, followed by the IPv6 side of those that name no address.
    ports: Vec<PortBinding>,
    /// One for each port, which it reserves.
    sockets: Vec<OwnedFd>,
    dns: Option<dns::Server>,
    rules_checked_at: Instant,
    docker_user_checked_at: Instant,
    /// The tables of all containers at the last check. They are compared with the leases only when they change.
    known_tables: stale::Tables,
}

struct Link {
    network: Network,
    endpoint: Endpoint,
    pool: Pool,
    attachment: Attachment,
    /// One for each address. The first names the veth.
    leases: Vec<Lease>,
    published: Vec<Published>,
    /// Serves IPv6 ports, if this link has the IPv4 rules.
    relay: Option<Relay>,
    /// The container's namespace, once a macvlan interface is in it.
    macvlan_netns: Option<OwnedFd>,
}

/// The rules that forward the ports to one address of a link.
struct Published {
    family: Family,
    table: String,
}

impl Links {
    /// Reserves the ports. They are published once a network is connected.
    pub fn new(engine: &Engine, netns: PathBuf, config: &Config) -> Result<Self> {
        let mut ports = config.ports.clone();
        for endpoint in config.networks.iter().filter(|_| !config.ports.is_empty()) {
            let network = engine.network(&endpoint.network)?;
            let address =
                if network.is_predefined() { dockerd::port_address()? } else { network.config.host_binding() };
            let Some(host_ip) = address else { continue };
            for port in ports.iter_mut().filter(|port| port.is_for_any_address()) {
                *port = PortBinding { host_ip, dual_stack: Some(false), ..*port };
            }
        }

        let taken = match ports.is_empty() {
            true => ClusterPorts::default(),
            false => with_kernel(async |host| ClusterPorts::read(&host).await)?,
        };
        let (mut ports, mut sockets) = ports::reserve(&ports, &taken)?;
        let (implied, implied_sockets) = ports::reserve_implied(&ports, &taken);
        ports.extend(implied);
        sockets.extend(implied_sockets);
        let now = Instant::now();
        Ok(Self {
            netns,
            links: Vec::new(),
            ports,
            sockets,
            dns: None,
            rules_checked_at: now,
            docker_user_checked_at: now,
            known_tables: stale::Tables::new(),
        })
    }

    /// Without root, opens the ports again that were lost with the keeper. One that fails does not hold up the others.
    pub fn restore_ports(&mut self) -> Result<()> {
        let mut result = Ok(());
        for (port, socket) in self.ports.iter().zip(&mut self.sockets).filter(|(port, _)| port.host_ip.is_ipv4()) {
            result = result.and(ports::restore_relay(port, socket));
        }
        result
    }

    /// Corrects the tables that another program has flushed or loaded, and follows the ports that firewalld opens.
    pub fn restore_rules(&mut self, engine: &Engine) -> Result<()> {
        if self.links.is_empty() || self.rules_checked_at.elapsed() < RULES_CHECK_INTERVAL {
            return Ok(());
        }
        self.rules_checked_at = Instant::now();
        let checks_docker_user = self.docker_user_checked_at.elapsed() >= DOCKER_USER_CHECK_INTERVAL;
        if checks_docker_user {
            self.docker_user_checked_at = Instant::now();
        }

        with_kernel(async |host| {
            let mut result = self.delete_stale_tables(engine, &host).await;
            for link in self.links.iter().filter(|link| !link.network.config.macvlan) {
                result = result.and(link.restore_rules(engine, &host, &self.ports).await);
                if checks_docker_user {
                    result = result.and(link.restore_docker_user(&host).await);
                }
            }
            result
        })
    }

    /// Deletes the tables that lead to no container, or to an address of this one that publishes no port.
    async fn delete_stale_tables(&mut self, engine: &Engine, host: &Kernel) -> Result<()> {
        let tables = stale::list(&engine.names, host).await?;
        for (family, table) in &tables {
            let link = self.links.iter().find(|link| link.leases.iter().any(|lease| lease.table == *table));
            if link.is_some_and(|link| link.published.iter().all(|published| published.table != *table)) {
                host.apply(*family, table, &[Change::DeleteTable]).await?;
            }
        }

        if tables != self.known_tables && !stale::delete(engine, host, &tables).await? {
            self.known_tables = tables;
        }
        Ok(())
    }

    pub fn attachments(&self) -> Vec<Attachment> {
        self.links.iter().map(|link| link.attachment.clone()).collect()
    }

    /// Returns the user's ports, and the IPv6 side of those that name no address.
    pub fn published_ports(&self) -> (Vec<PortBinding>, Vec<PortBinding>) {
        let is_published = self.links.iter().any(|link| !link.published.is_empty());
        let served =
            self.ports.iter().filter(|port| is_published && (port.host_ip.is_ipv4() || ports::is_relayed(port)));
        served.copied().partition(|port| port.host_ip.is_ipv4() || !port.is_for_any_address())
    }

    pub fn has_dns(&self) -> bool {
        self.dns.is_some()
    }

    /// Connects the networks. After a failure some may be connected in part, and must be disconnected.
    pub fn connect(&mut self, engine: &Engine, container: &Container, endpoints: &[Endpoint]) -> Result<()> {
        with_kernel(async |host| {
            for endpoint in endpoints {
                self.add(engine, &host, &container.record, endpoint).await?;
            }
            self.delete_stale_tables(engine, &host).await?;
            self.route(&host).await
        })?;
        self.relay()?;
        if self.dns.is_none() && self.links.iter().any(|link| !link.network.is_predefined()) {
            self.dns = Some(dns::Server::start(&self.netns, &container.config().dns.servers)?);
        }
        self.update_dns();
        Ok(())
    }

    async fn add(&mut self, engine: &Engine, host: &Arc<Kernel>, record: &Record, endpoint: &Endpoint) -> Result<()> {
        let network = engine.network(&endpoint.network)?;
        // The network may have been replaced since the container was created.
        validate_endpoint(endpoint, &network)?;
        let pool = Pool::of(&engine.names, &network);
        let lock = pool.lock()?;
        let subnets = prepare(engine, host, &network, &pool).await?;
        let avoided = if network.has_own_subnet { fixed_addresses(engine, endpoint)? } else { Vec::new() };
        let mut addresses = Vec::new();
        let mut leases = Vec::new();
        for subnet in &subnets {
            let fixed = endpoint.fixed_addresses().find(|address| subnet.net.contains(address));
            let (ip, lease) = pool.lease(host, subnet, (fixed, &avoided), &holder(record, endpoint)).await?;
            let gateway = subnet.gateway_address();
            let prefix_len = subnet.net.prefix_len();
            addresses.push(InterfaceAddress { ip, gateway, prefix_len });
            leases.push(lease);
        }
        drop(lock);
        let is_free = |name: &String| self.links.iter().all(|link| link.attachment.interface != *name);
        let prefix = network.config.interface_prefix();
        let interface =
            (0..=self.links.len()).map(|number| format!("{prefix}{number}")).find(is_free).unwrap_or_default();
        let mut attachment = Attachment::new(&network, interface, addresses);
        attachment.mac = endpoint.mac.unwrap_or(attachment.mac);
        let mut link = Link {
            network,
            endpoint: endpoint.clone(),
            pool,
            attachment,
            leases,
            published: Vec::new(),
            relay: None,
            macvlan_netns: None,
        };
        let created = link.create(host, &self.netns).await;
        engine.record_network(&link.network, "connect", Some(&record.id));
        self.links.push(link);
        created
    }

    /// Gives the default routes and the published ports to the first links that can have them.
    async fn route(&mut self, host: &Kernel) -> Result<()> {
        for family in [Family::Ip, Family::Ip6] {
            let open = self.links.iter_mut().filter(|link| !link.network.config.internal).filter_map(|link| {
                let index = link.attachment.addresses.iter().position(|address| Family::of(address.ip) == family)?;
                Some((link, index))
            });
            // The host cannot forward ports to a macvlan interface.
            let first = open.min_by_key(|(link, _)| link.network.config.macvlan && !self.ports.is_empty());
            let Some((link, index)) = first else { continue };
            let address = link.attachment.addresses[index];
            let table = link.leases[index].table.clone();
            Kernel::set_default_route(&self.netns, &link.attachment.interface, address.gateway).await?;
            if self.ports.is_empty()
                || link.network.config.macvlan
                || link.published.iter().any(|published| published.family == family)
            {
                continue;
            }
            let ports: Vec<_> = self.ports.iter().copied().filter(|port| Family::of(port.host_ip) == family).collect();
            link.published.push(Published { family, table: table.clone() });
            bridge::replace_table(host, family, &table, &ports::table(address, &ports)).await?;
            ports::delete_udp_flows(host, family, &ports).await?;
        }
        Ok(())
    }

    /// Relays the IPv6 ports to the link that has the IPv4 ports.
    fn relay(&mut self) -> Result<()> {
        let ports: Vec<_> = self.ports.iter().zip(&self.sockets).filter(|(port, _)| ports::is_relayed(port)).collect();
        let link = self.links.iter_mut().find(|link| link.published.iter().any(|it| it.family == Family::Ip));
        if let Some(link) = link.filter(|link| link.relay.is_none())
            && let Some(address) = link.attachment.ipv4()
        {
            link.relay = Some(Relay::start(&ports, address.ip.into()).context(|| "relay the IPv6 ports".to_owned())?);
        }
        Ok(())
    }

    fn update_dns(&self) {
        let Some(server) = &self.dns else { return };
        let zones = self.links.iter().filter(|link| !link.network.is_predefined()).map(|link| Zone {
            network: link.network.config.name.clone(),
            pool: link.pool.clone(),
            links: link.endpoint.link_names().map(|(name, alias)| (name.to_owned(), alias.to_owned())).collect(),
        });
        let open = self.links.iter().filter(|link| !link.network.config.internal);
        server.set_scope(Scope { zones: zones.collect(), open_addresses: open.flat_map(Link::ips).collect() });
    }

    /// Publishes the container's current names.
    pub fn rename(&self, record: &Record) -> Result<()> {
        let write = |link: &Link| link.leases.iter().try_for_each(|it| it.write(&holder(record, &link.endpoint)));
        self.links.iter().try_for_each(write)
    }

    /// Disconnects one network, if it is connected.
    pub fn disconnect(&mut self, engine: &Engine, id: &str, network: &str) -> Result<()> {
        let Some(index) = self.links.iter().position(|link| link.endpoint.network == network) else { return Ok(()) };
        let link = self.links.remove(index);
        self.update_dns();
        link.remove(engine, id, &self.ports)?.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))?;
        with_kernel(async |host| self.route(&host).await)?;
        self.relay()
    }

    /// Removes the rules and the links, and frees the ports.
    pub fn disconnect_all(self, engine: &Engine, id: &str) -> Result<LinkRemoval> {
        let mut removal = LinkRemoval::default();
        let mut result = Ok(());
        let names: Vec<String> = self.links.iter().map(|link| link.veth().to_owned()).collect();
        for link in self.links {
            result = result.and(link.remove(engine, id, &self.ports).map(|thread| removal.0.push(thread)));
        }
        while !removal.0.iter().all(JoinHandle::is_finished) {
            let existing = std::fs::read_to_string("/proc/thread-self/net/dev");
            if existing.is_ok_and(|existing| !names.iter().any(|name| existing.contains(name))) {
                return result.map(|()| removal);
            }
            std::thread::sleep(LINK_POLL_INTERVAL);
        }
        for thread in std::mem::take(&mut removal.0) {
            result = result.and(thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)));
        }
        result.map(|()| removal)
    }
}

impl Link {
    fn veth(&self) -> &str {
        self.leases.first().map_or("", |lease| &lease.link)
    }

    fn ips(&self) -> Vec<IpAddr> {
        self.attachment.addresses.iter().map(|address| address.ip).collect()
    }

    async fn create(&mut self, host: &Kernel, netns: &std::path::Path) -> Result<()> {
        let Attachment { interface, mac, addresses, .. } = self.attachment.clone();
        let port = self.veth().to_owned();
        let bridge = self.pool.bridge();
        let mut nets: Vec<_> = addresses.iter().map(|it| IpNet::new_assert(it.ip, it.prefix_len)).collect();
        nets.extend(
            self.endpoint.link_local.iter().map(|ip| IpNet::new_assert(*ip, if ip.is_ipv4() { 16 } else { 64 })),
        );
        if let Some((parent, mode)) = self.network.config.macvlan_link() {
            host.add_macvlan(&port, parent, mode, mac).await?;
            host.move_interface(&port, netns, &interface).await?;
            self.macvlan_netns = Some(coracle_host::netns::open(netns)?);
            return Ok(Kernel::configure_interface(netns, &interface, &nets).await?);
        }

        let veth = VethSpec {
            name: port.clone(),
            bridge: bridge.clone(),
            mtu: bridge::mtu(host, &self.network).await?,
            netns: netns.to_owned(),
            peer_name: interface.clone(),
            peer_mac: mac,
        };
        host.add_veth(&veth).await?;
        if self.network.config.isolates() {
            host.isolate_port(&port).await?;
        }
        host.bind(&PodAttachment { bridge: bridge.clone(), port, mac, addresses: self.ips() }).await?;
        Kernel::configure_interface(netns, &interface, &nets).await?;
        let gateways = addresses.iter().map(|address| address.gateway).collect();
        Ok(host.pin_gateways(netns, &PodInterface { name: interface, bridge, addresses: self.ips(), gateways }).await?)
    }

    async fn restore_rules(&self, engine: &Engine, host: &Arc<Kernel>, ports: &[PortBinding]) -> Result<()> {
        // A reset removes the link too, and must not be undone.
        let is_connected = async || host.has_interface(self.veth()).await;
        for address in &self.attachment.addresses {
            let family = Family::of(address.ip);
            let net = IpNet::new_assert(address.ip, address.prefix_len).trunc();
            let lacks_rules = bridge::lacks_rules(&engine.names, host, &self.network, net).await?
                || forwarding::lacks_policy(host, family).await?;
            if lacks_rules && is_connected().await? {
                let _lock = self.pool.lock()?;
                prepare(engine, host, &self.network, &self.pool).await?;
            }

            let Some(Published { table, .. }) = self.published.iter().find(|it| it.family == family) else { continue };
            let ports: Vec<_> = ports.iter().copied().filter(|port| Family::of(port.host_ip) == family).collect();
            let desired = ports::table(*address, &ports);
            if !host.has_rules_by_comment(family, table, &desired).await? && is_connected().await? {
                bridge::replace_table(host, family, table, &desired).await?;
                ports::delete_udp_flows(host, family, &ports).await?;
            }
        }
        Ok(host.follow_firewalld(&self.pool.bridge()).await?)
    }

    async fn restore_docker_user(&self, host: &Kernel) -> Result<()> {
        let bridge = self.pool.bridge();
        if host.bypasses_docker_user(&bridge).await? && host.has_interface(self.veth()).await? {
            let _lock = self.pool.lock()?;
            host.apply_docker_user(&bridge).await?;
        }
        Ok(())
    }

    /// Removes the rules, and starts to delete the veth. After a failure the leases stay marked for the next sweep.
    fn remove(mut self, engine: &Engine, id: &str, ports: &[PortBinding]) -> Result<JoinHandle<Result<()>>> {
        self.relay = None;
        let holder = Holder { id: id.to_owned(), names: Vec::new(), has_left: true };
        self.leases.iter().try_for_each(|lease| lease.write(&holder))?;
        engine.record_network(&self.network, "disconnect", Some(id));
        for Published { family, table } in &std::mem::take(&mut self.published) {
            with_kernel(async |host| {
                host.apply(*family, table, &[Change::DeleteTable]).await?;
                ports::delete_udp_flows(&host, *family, ports).await
            })?;
        }
        let thread = spawn_thread("link removal", move || {
            self.macvlan_netns.iter().try_for_each(coracle_host::netns::enter)?;
            let name = if self.macvlan_netns.is_some() { self.attachment.interface.as_str() } else { self.veth() };
            with_kernel(async |host| {
                if !self.network.config.macvlan {
                    host.unbind(&self.pool.bridge(), &self.ips()).await?;
                }
                host.delete_link(name).await?;
                self.leases.iter().try_for_each(Lease::clear)
            })
        });
        Ok(thread.context(|| "start a thread".to_owned())?)
    }
}

/// The rest of the deletion of links. They are gone, but the kernel takes tens of milliseconds more to free them, which no
/// command should wait for. Dropping this value waits.
#[derive(Default)]
pub(crate) struct LinkRemoval(Vec<JoinHandle<Result<()>>>);

impl Drop for LinkRemoval {
    fn drop(&mut self) {
        // After a failure the leases stay marked for the next sweep.
        self.0.drain(..).for_each(|thread| drop(thread.join()));
    }
}

/// Creates or repairs the bridge of a network whose pool is locked, and returns its subnets.
async fn prepare(engine: &Engine, host: &Arc<Kernel>, network: &Network, pool: &Pool) -> Result<Vec<Subnet>> {
    let subnets = if network.is_predefined() {
        vec![bridge::ensure_default(engine, host).await?]
    } else if engine.network_file(&network.id).exists() {
        for finding in bridge::ensure(engine, host, network).await? {
            engine.log_error(&format!("the network {} may be blocked: {finding}", network.config.name));
        }
        network.config.subnets.clone()
    } else {
        return Err(Error::NoSuchNetwork(network.config.name.clone()));
    };
    pool.release_abandoned(host).await?;
    Ok(subnets)
}

/// Returns the fixed addresses of all containers on the endpoint's network, running or not.
fn fixed_addresses(engine: &Engine, endpoint: &Endpoint) -> Result<Vec<IpAddr>> {
    let all = engine.records()?.into_iter().flat_map(|record| record.config.networks);
    Ok(all.filter(|other| other.network == endpoint.network).flat_map(|other| other.fixed_addresses()).collect())
}

fn holder(record: &Record, endpoint: &Endpoint) -> Holder {
    Holder { id: record.id.clone(), names: record.dns_names(endpoint), has_left: false }
}
