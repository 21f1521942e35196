//! Keeps track of the Services that have node ports or external addresses, and of what they must leave alone.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use coracle_api_types::k8s_openapi::api::core::v1::Service;
use coracle_host_net::{HostNet, Listener, Listeners};
use coracle_nft::Proto;
use coracle_plan_network::{Guard, ServiceName};
use ipnet::IpNet;

use crate::cluster::Cluster;
use crate::{Config, Error, Mode};

pub(crate) struct Exposure {
    services: BTreeMap<ServiceName, Claims>,
    /// The node's own sockets and the reserved ports.
    reserved: BTreeSet<Listener>,
    allowed_ports: BTreeSet<u16>,
    cluster: Cluster,
    listeners: Listeners,
    /// Whether the guard must be made again before the next plan.
    is_stale: bool,
    /// In IPVS mode, the rules of any Service depend on whether it has an endpoint on the host.
    follows_interfaces: bool,
    pub(crate) guard: Guard,
}

/// What a Service asks of the host.
#[derive(PartialEq, Eq)]
struct Claims {
    ports: Vec<(Proto, u16)>,
    has_addresses: bool,
}

impl Claims {
    fn of(service: &Service) -> Option<Claims> {
        let spec = service.spec.as_ref()?;
        let ingress = service.status.as_ref().and_then(|status| status.load_balancer.as_ref()?.ingress.as_ref());
        let has_addresses = spec.external_ips.iter().flatten().next().is_some()
            || ingress.into_iter().flatten().any(|ingress| ingress.ip.is_some());
        let mut ports = Vec::new();
        for port in spec.ports.iter().flatten() {
            let Some(protocol) = Proto::parse(port.protocol.as_deref().unwrap_or("TCP")) else { continue };
            let numbers = port.node_port.into_iter().chain(has_addresses.then_some(port.port));
            ports.extend(numbers.filter_map(|number| Some((protocol, u16::try_from(number).ok()?))));
        }
        (!ports.is_empty()).then_some(Claims { ports, has_addresses })
    }
}

impl Exposure {
    pub(crate) fn new(config: &Config) -> Exposure {
        let everywhere =
            |(protocol, port): &(Proto, u16)| (*protocol, SocketAddr::from((Ipv4Addr::UNSPECIFIED, *port)));
        Exposure {
            services: BTreeMap::new(),
            reserved: config.reserved_ports.iter().map(everywhere).chain(config.host_sockets.iter().copied()).collect(),
            allowed_ports: config.redirectable_ports.iter().copied().collect(),
            cluster: Cluster::default(),
            listeners: Listeners::default(),
            is_stale: false,
            follows_interfaces: config.mode == Mode::Ipvs,
            guard: Guard::default(),
        }
    }

    pub(crate) fn set_service(&mut self, name: &ServiceName, service: Option<&Service>) {
        let claims = service.and_then(Claims::of);
        self.is_stale |= claims.as_ref() != self.services.get(name);
        match claims {
            Some(claims) => self.services.insert(name.clone(), claims),
            None => self.services.remove(name),
        };
    }

    pub(crate) fn set_cluster(&mut self, cluster: Cluster) {
        (self.cluster, self.is_stale) = (cluster, true);
    }

    /// Makes the next update look at the host again.
    pub(crate) fn rescan(&mut self) {
        self.is_stale = true;
    }

    pub(crate) fn services(&self) -> impl Iterator<Item = &ServiceName> {
        self.services.keys()
    }

    pub(crate) fn has_addresses(&self) -> bool {
        self.services.values().any(|claims| claims.has_addresses)
    }

    /// Returns whether the guard has changed.
    pub(crate) async fn update(&mut self, host: &dyn HostNet) -> Result<bool, Error> {
        let needs_interfaces = self.follows_interfaces || (self.is_stale && !self.services.is_empty());
        let interfaces = if needs_interfaces { host.addresses().await? } else { Vec::new() };
        // Each pod's link has one.
        let is_link_local = |address: &IpAddr| matches!(address, IpAddr::V6(v6) if v6.is_unicast_link_local());
        let interfaces: BTreeSet<IpAddr> = interfaces.into_iter().filter(|address| !is_link_local(address)).collect();
        self.is_stale |= self.follows_interfaces && interfaces != self.guard.interfaces;
        if !self.is_stale {
            return Ok(false);
        }

        let ports = self.services.values().flat_map(|claims| &claims.ports).copied().collect();
        let mut listeners = self.listeners.scan(host, &ports).await?;
        listeners.extend(&self.reserved);
        let loopback_networks = if self.services.is_empty() { None } else { loopback_networks(host).await? };
        let Cluster { own_node, other_nodes, pod_networks, kubelet_ports, servers } = self.cluster.clone();
        let reserved = self.reserved.iter().map(|(protocol, socket)| (*protocol, socket.port()));
        let guard = Guard {
            own_node,
            interfaces,
            loopback_networks,
            other_nodes,
            pod_networks,
            node_ports: kubelet_ports.into_iter().map(|port| (Proto::Tcp, port)).chain(reserved).collect(),
            listeners,
            servers,
            allowed_ports: self.allowed_ports.clone(),
        };
        self.is_stale = false;
        let has_changed = guard != self.guard;
        self.guard = guard;
        Ok(has_changed)
    }
}

/// Returns the networks whose routes use a link with `route_localnet`; `None` if all links have it.
async fn loopback_networks(host: &dyn HostNet) -> Result<Option<Vec<IpNet>>, Error> {
    if has_route_localnet(host, "all").await? {
        return Ok(None);
    }
    let mut by_link: BTreeMap<String, Vec<IpNet>> = BTreeMap::new();
    for route in host.routes().await?.into_iter().filter(|route| route.net.addr().is_ipv4()) {
        by_link.entry(route.device).or_default().push(route.net);
    }

    let mut networks = Vec::new();
    for (link, routed) in by_link {
        if has_route_localnet(host, &link).await? {
            networks.extend(routed);
        }
    }
    Ok(Some(IpNet::aggregate(&networks)))
}

async fn has_route_localnet(host: &dyn HostNet, link: &str) -> Result<bool, Error> {
    Ok(host.sysctl(&format!("net/ipv4/conf/{link}/route_localnet")).await?.is_some_and(|value| value != "0"))
}
