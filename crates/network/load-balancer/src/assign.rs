//! Chooses the addresses of all Services. A Service keeps what it has; otherwise the oldest goes first.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use coracle_api_types::Object as _;
use coracle_api_types::k8s_openapi::api::core::v1::{LoadBalancerIngress, Service};
use coracle_budget::{Cost, SET_ASIDE};
use coracle_cloud::{Balancer, Cluster, Warning};
use coracle_fair_share::leaves_room;
use ipnet::IpNet;

use crate::report::{ENTRIES_MAX, Port, PortState, Reach};
use crate::view::{self, FROM_RANGE, Locality, Member, NODE_ADDRESSES};
use crate::{Range, annotations};

/// Each address costs every node a rule per port.
const NODES_PER_SERVICE_MAX: usize = 32;
const PORT_CONFLICTS_REPORTED_MAX: usize = 5;
const SOURCE_RANGES_ANNOTATION: &str = "service.beta.kubernetes.io/load-balancer-source-ranges";

/// Returns the load balancer of each served Service, by UID.
pub(crate) fn assign(ranges: &[Range], cluster: &Cluster<'_>) -> BTreeMap<String, Balancer> {
    let members = view::members(cluster.nodes);
    let locality = Locality::new(cluster.served, cluster.slices);
    let mut owners = Owners::of(cluster);
    let mut balancers = BTreeMap::new();
    for service in cluster.served {
        let mut warnings = Vec::new();
        let chosen = within_budget(|| {
            let members = locality.select(service, &members);
            let chosen = Request::of(service).and_then(|request| match ranges {
                [] => owners.node_addresses(&request, &members, &mut warnings),
                _ => Ok(owners.range_addresses(&request, ranges, &members, &mut warnings)),
            });
            warnings.extend(annotations::ignored(service));
            chosen
        });
        let addresses = chosen.map_err(|warning| warnings.insert(0, warning)).unwrap_or_default();
        let entry = |ip: &IpAddr| LoadBalancerIngress {
            ip: Some(ip.to_string()),
            ip_mode: Some("VIP".to_owned()),
            ..LoadBalancerIngress::default()
        };
        let reason = if ranges.is_empty() { NODE_ADDRESSES } else { FROM_RANGE };
        let ingress = addresses.iter().map(entry).collect();
        balancers.insert(service.uid().to_owned(), Balancer { ingress, reason, warnings });
    }
    balancers
}

/// A choice that ends early may leave an address taken, but only for this pass.
fn within_budget(choose: impl FnOnce() -> Result<Vec<IpAddr>, Warning>) -> Result<Vec<IpAddr>, Warning> {
    coracle_budget::run(Cost::OBJECT_MAX, choose)
        .map_err(|fault| warning(SET_ASIDE, format!("the Service gets no address: {fault}")))?
}

fn warning(reason: &'static str, message: String) -> Warning {
    Warning { reason, message }
}

/// What a Service asks for.
struct Request<'a> {
    service: &'a Service,
    /// Whether each of its IP families is IPv4, the primary one first.
    families: Vec<bool>,
    /// At most one of each family.
    addresses: Vec<IpAddr>,
}

impl<'a> Request<'a> {
    fn of(service: &'a Service) -> Result<Self, Warning> {
        let spec = service.spec.as_ref();
        let names = spec.and_then(|spec| spec.ip_families.as_deref()).unwrap_or_default();
        let mut families: Vec<bool> = names.iter().map(|name| name == "IPv4").collect();
        let listed = spec.and_then(|spec| spec.load_balancer_source_ranges.as_deref()).unwrap_or_default();
        let annotated = service.annotation(SOURCE_RANGES_ANNOTATION).filter(|_| listed.is_empty());
        let texts = listed.iter().map(String::as_str).chain(annotated.into_iter().flat_map(|all| all.split(',')));
        let sources: Vec<IpNet> = texts.filter_map(|text| text.trim().parse().ok()).collect();
        // The service proxy admits every client of a family that has no source range.
        families.retain(|ipv4| sources.is_empty() || sources.iter().any(|net| net.addr().is_ipv4() == *ipv4));
        if families.is_empty() {
            return Err(warning("InvalidSourceRanges", "no source range is of the Service's IP family".to_owned()));
        }
        let parse = |text: &str| {
            let address = text.parse().ok().filter(|ip: &IpAddr| families.contains(&ip.is_ipv4()));
            let message = || format!("loadBalancerIP {text:.64} is not an address of the Service's IP family");
            address.ok_or_else(|| warning("AddressUnavailable", message()))
        };
        let text = spec.and_then(|spec| spec.load_balancer_ip.as_deref()).filter(|text| !text.is_empty());
        let texts: Vec<&str> = match (text, annotations::addresses(service)) {
            (Some(own), Some(annotated)) if own != annotated.trim() => {
                let message = "loadBalancerIP and the annotation loadBalancerIPs differ".to_owned();
                return Err(warning("AddressUnavailable", message));
            }
            (None, Some(annotated)) => annotated.split(',').map(str::trim).collect(),
            (own, _) => Vec::from_iter(own),
        };
        let addresses = texts.into_iter().map(parse).collect::<Result<Vec<IpAddr>, _>>()?;
        if BTreeSet::from_iter(addresses.iter().map(IpAddr::is_ipv4)).len() < addresses.len() {
            let message = "the annotation loadBalancerIPs has two addresses of one IP family".to_owned();
            return Err(warning("AddressUnavailable", message));
        }
        Ok(Self { service, families, addresses })
    }
}

/// The Service that has each port of the nodes, and the Services that have each address.
struct Owners<'a> {
    ports: BTreeMap<Port, &'a Service>,
    addresses: BTreeMap<IpAddr, Vec<&'a Service>>,
    /// The addresses of other controllers' Services, which are never shared.
    foreign: BTreeMap<IpAddr, &'a Service>,
    of_nodes: BTreeSet<IpAddr>,
    /// Whether the served Services are in more than one namespace.
    is_contended: bool,
}

impl<'a> Owners<'a> {
    fn of(cluster: &Cluster<'a>) -> Self {
        let of_nodes = cluster.nodes.iter().flat_map(|node| view::node_addresses(node)).collect();
        let is_contended = cluster.served.windows(2).any(|pair| pair[0].namespace() != pair[1].namespace());
        let mut owners = Self {
            ports: BTreeMap::new(),
            addresses: BTreeMap::new(),
            foreign: BTreeMap::new(),
            of_nodes,
            is_contended,
        };
        for service in cluster.served.iter().rev() {
            if !view::assigned(service, NODE_ADDRESSES).is_empty() {
                owners.ports.extend(view::ports(service).map(|port| (port, &**service)));
            }
        }
        let served: BTreeSet<&str> = cluster.served.iter().map(|service| service.uid()).collect();
        for service in cluster.services {
            if !served.contains(service.uid()) {
                owners.foreign.extend(view::addresses(service).map(|address| (address, &**service)));
            }
            // An ExternalName Service may name any node port, and holds none.
            let Some(spec) = service.spec.as_ref().filter(|spec| spec.type_.as_deref() != Some("ExternalName")) else {
                continue;
            };
            let node_ports = spec.ports.iter().flatten().map(|port| (port.protocol.as_deref(), port.node_port));
            for (protocol, number) in node_ports.chain([(None, spec.health_check_node_port)]) {
                owners.ports.extend(number.and_then(|it| Port::new(protocol, it)).map(|port| (port, &**service)));
            }
        }
        // When two Services can no longer share an address, the older one keeps it.
        for service in cluster.served {
            let kept = || Vec::from_iter(view::addresses(service).filter(|ip| owners.obstacle(service, ip).is_none()));
            match coracle_budget::run(Cost::OBJECT_MAX, kept) {
                Ok(kept) => kept.into_iter().for_each(|address| owners.add(service, address)),
                Err(fault) => {
                    let key = format!("{}/{}", service.namespace(), service.name());
                    coracle_tasks::warn_limited!(object = key, %fault, "the addresses of a Service are not kept for it");
                }
            }
        }
        owners
    }

    fn add(&mut self, service: &'a Service, address: IpAddr) {
        let owners = self.addresses.entry(address).or_default();
        if !owners.iter().any(|owner| owner.uid() == service.uid()) {
            owners.push(service);
        }
    }

    /// Returns a Service that has the address and cannot share it with `service`, and the reason.
    fn obstacle(&self, service: &Service, address: &IpAddr) -> Option<(&'a Service, String)> {
        if let Some(&other) = self.foreign.get(address) {
            return Some((other, "both must be served by the built-in load balancer".to_owned()));
        }
        let mut others = self.addresses.get(address)?.iter().filter(|owner| owner.uid() != service.uid());
        others.find_map(|&other| Some((other, annotations::sharing_obstacle(service, other)?)))
    }

    fn node_addresses(
        &mut self,
        request: &Request<'a>,
        members: &[&Member],
        warnings: &mut Vec<Warning>,
    ) -> Result<Vec<IpAddr>, Warning> {
        let service = request.service;
        for port in view::ports(service) {
            if let Some(other) = self.ports.get(&port).filter(|other| other.uid() != service.uid()) {
                let message = format!("port {port} is used by Service {}/{}", other.namespace(), other.name());
                return Err(warning("PortConflict", message));
            }
        }
        if view::ports(service).count() > ENTRIES_MAX {
            return Err(warning("TooManyPorts", format!("load balancers may have {ENTRIES_MAX} ports in all")));
        }
        let is_wanted = |ip: &IpAddr| match request.addresses.as_slice() {
            [] => request.families.contains(&ip.is_ipv4()),
            requested => requested.contains(ip),
        };
        let members: Vec<&Member> =
            members.iter().copied().filter(|it| !it.serving_addresses(is_wanted).is_empty()).collect();
        if let (Some(address), []) = (request.addresses.first(), members.as_slice()) {
            let message = format!(
                "loadBalancerIP {address} is not the address of a node that can serve it, and there is no --load-balancer-range"
            );
            return Err(warning("AddressUnavailable", message));
        }
        if members.is_empty() {
            return Err(warning("UnAvailableLoadBalancer", "There are no available nodes for LoadBalancer".to_owned()));
        }
        warnings.extend(port_conflicts(service, &members, &[PortState::Listener, PortState::Reserved]));
        let is_free = |member: &&&Member| {
            view::ports(service).all(|port| member.report.ports.get(&port) == Some(&PortState::Free))
        };
        let usable = members.iter().filter(is_free).take(NODES_PER_SERVICE_MAX);
        let addresses: Vec<IpAddr> = usable.flat_map(|member| member.serving_addresses(is_wanted)).collect();
        if !addresses.is_empty() {
            self.ports.extend(view::ports(service).map(|port| (port, service)));
        }
        Ok(addresses)
    }

    fn range_addresses(
        &mut self,
        request: &Request<'a>,
        ranges: &[Range],
        members: &[&Member],
        warnings: &mut Vec<Warning>,
    ) -> Vec<IpAddr> {
        let mut addresses = Vec::new();
        for ipv4 in &request.families {
            let ranges: Vec<Range> = ranges.iter().copied().filter(|range| range.is_ipv4() == *ipv4).collect();
            let requested = request.addresses.iter().copied().find(|ip| ip.is_ipv4() == *ipv4);
            let chosen = self.choose(request.service, requested, &ranges);
            let chosen = chosen.and_then(|address| self.within_share(request.service, address, &ranges));
            addresses.extend(chosen.map_err(|warning| warnings.push(warning)));
        }
        for address in &addresses {
            self.add(request.service, *address);
            let reaches: Vec<_> = members.iter().filter_map(|member| member.report.addresses.get(address)).collect();
            if !reaches.is_empty() && reaches.iter().all(|reach| **reach == Reach::None) {
                let message = format!(
                    "{address} is not a free address of any node's subnet: route it to the nodes, or announce it with --network bgp"
                );
                warnings.push(warning("AddressNotAnnounced", message));
            }
            let is_on_link = |member: &&Member| member.report.addresses.get(address) == Some(&Reach::OnLink);
            let on_link: Vec<&Member> = members.iter().copied().filter(is_on_link).collect();
            warnings.extend(port_conflicts(request.service, &on_link, &[PortState::Reserved]));
        }
        addresses
    }

    /// Refuses an unused address if it must stay free for other namespaces. `ranges` are those of its family.
    fn within_share(&self, service: &Service, address: IpAddr, ranges: &[Range]) -> Result<IpAddr, Warning> {
        if !self.is_contended || self.addresses.contains_key(&address) {
            return Ok(address);
        }

        let in_ranges = self.addresses.iter().filter(|(ip, _)| ranges.iter().any(|range| range.contains(**ip)));
        let held =
            in_ranges.filter(|(_, owners)| owners.iter().any(|it| it.namespace() == service.namespace())).count();
        let is_taken = |ip: &IpAddr| {
            self.addresses.contains_key(ip) || self.foreign.contains_key(ip) || self.of_nodes.contains(ip)
        };
        // An IPv6 range is too large to count.
        let free = ranges.iter().flat_map(|range| range.addresses()).filter(|ip| !is_taken(ip)).take(held + 1).count();
        if leaves_room(held as u64, 1, free.max(1) as u64) {
            return Ok(address);
        }
        let message = format!("the namespace has {held} addresses, and the rest is kept for other namespaces");
        Err(warning("RangeExhausted", message))
    }

    /// `ranges` are those of one family.
    fn choose(&self, service: &Service, requested: Option<IpAddr>, ranges: &[Range]) -> Result<IpAddr, Warning> {
        let is_in_range = |ip: &IpAddr| ranges.iter().any(|range| range.contains(*ip));
        let is_free =
            |ip: &IpAddr| is_in_range(ip) && self.obstacle(service, ip).is_none() && !self.of_nodes.contains(ip);
        if let Some(address) = requested {
            let problem = match self.obstacle(service, &address) {
                _ if is_free(&address) => return Ok(address),
                _ if !is_in_range(&address) => "is outside of --load-balancer-range".to_owned(),
                Some((other, why)) => {
                    format!("is used by Service {}/{}; to share it, {why}", other.namespace(), other.name())
                }
                None => "is the address of a node".to_owned(),
            };
            return Err(warning("AddressUnavailable", format!("loadBalancerIP {address} {problem}")));
        }
        // Its own address, one that it can share, or an unused one.
        let in_use = self.addresses.keys().copied().filter(|_| annotations::sharing_key(service).is_some());
        let mut candidates =
            view::addresses(service).chain(in_use).chain(ranges.iter().flat_map(|range| range.addresses()));
        candidates.find(is_free).ok_or_else(|| {
            match ranges.iter().map(Range::to_string).reduce(|all, range| all + ", " + &range) {
                Some(all) => warning("RangeExhausted", format!("no address of {all} is free")),
                None => warning("AddressUnavailable", "--load-balancer-range lacks an IP family of the Service".into()),
            }
        })
    }
}

fn port_conflicts(service: &Service, members: &[&Member], states: &[PortState]) -> Vec<Warning> {
    let conflict = |member: &&Member| {
        let state = |port: Port| Some((port, *member.report.ports.get(&port).filter(|it| states.contains(it))?));
        let (port, state) = view::ports(service).find_map(state)?;
        let user = match state {
            PortState::Reserved => "a pod's hostPort, or by the API server, kubelet or service proxy",
            PortState::Listener | PortState::Free => "a program of the host, or by the Ingress controller",
        };
        Some(warning("PortConflict", format!("port {port} of node {} is used by {user}", member.name)))
    };
    members.iter().filter_map(conflict).take(PORT_CONFLICTS_REPORTED_MAX).collect()
}
