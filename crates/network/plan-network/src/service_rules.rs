//! The rules of one Service.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use coracle_budget::Fault;
use coracle_nft::{Data, Expr, Family, Field, Parts, Rule, Set, Type, Value, Verdict};
use ipnet::IpNet;
use k8s_openapi::api::discovery::v1::EndpointSlice;

use crate::base::{
    CLUSTER_IPS, FIREWALL_IPS, HAIRPINS, HOST_LISTENERS, MARK_FOR_MASQUERADE, NO_ENDPOINT_NODEPORTS,
    NO_ENDPOINT_SERVICES, OTHER_NODES, REJECT, SERVICE_IPS, SERVICE_NODEPORTS,
};
use crate::endpoints::PortEndpoints;
use crate::memory::{Room, Usage, port_bytes};
use crate::name::{chain_name, port_name};
use crate::planner::HealthCheck;
use crate::ports::ServicePort;
use crate::service::{PortView, ServiceView};
use crate::{Guard, Mode, Settings, Withheld, ipvs};

/// Maximum number of addresses and endpoints over all ports of one Service. Thousands of ports with hundreds of
/// endpoints each would exhaust the memory of every node.
const ENTRIES_MAX: usize = 1 << 17;
/// The weight of an endpoint that has its own chain and set.
const ENTRIES_PER_CHAIN: usize = 16;
/// Up to so many endpoints get a rule each instead of a map, because the kernel scans all maps to add one.
const RULES_PER_ENDPOINT_MAX: usize = 8;

/// How many withheld addresses of a Service are reported.
const WITHHELD_MAX: usize = 4;
/// The combinations of a port with an external IP or a source range that any Service may have. Each takes kilobytes.
const COMBINATIONS_FREE: usize = 256;
/// The further combinations that the Services of a namespace share.
pub(crate) const NAMESPACE_COMBINATIONS_MAX: usize = 1 << 14;
/// What an entry is charged.
const ENTRY_BYTES: usize = 256;

/// The rules of one Service, with its UDP targets and health check.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct ServiceRules {
    pub(crate) parts: Parts,
    /// Empty in nftables mode.
    pub(crate) ports: Vec<ServicePort>,
    /// The valid UDP targets by destination address and port. An address of `None` is any local address.
    pub(crate) udp: BTreeMap<(Option<IpAddr>, u16), Arc<BTreeSet<SocketAddr>>>,
    pub(crate) health_check: Option<(u16, HealthCheck)>,
    /// The number of ports that are not served because of a limit.
    pub(crate) skipped_ports: usize,
    /// How many of the namespace's combinations it uses.
    pub(crate) shared_combinations: usize,
    pub(crate) memory: Usage,
    /// Why none of its ports is served.
    pub(crate) fault: Option<Fault>,
    pub(crate) withheld: Vec<Withheld>,
}

impl ServiceRules {
    pub(crate) fn new(
        settings: &Settings,
        guard: &Guard,
        unreachable: &BTreeSet<String>,
        service: &ServiceView,
        slices: &[&EndpointSlice],
        combinations_left: usize,
        room: Room,
    ) -> ServiceRules {
        let mut service_rules = ServiceRules::default();
        let mut local_ready = 0;
        let mut entries = 0;
        service_rules.parts.element(CLUSTER_IPS, vec![Value::Address(service.cluster_ip)], None);
        for (index, port) in service.ports.iter().enumerate() {
            let selected =
                PortEndpoints::of(slices, settings.family, &settings.node, unreachable, &port.name, port.protocol);
            entries += entries_of(service, &selected);
            let combinations = (index + 1) * (service.external_ips.len() + service.source_ranges.len());
            let shared = combinations.saturating_sub(COMBINATIONS_FREE);
            if (index > 0 && entries > ENTRIES_MAX) || shared > combinations_left {
                service_rules.skipped_ports = service.ports.len() - index;
                break;
            }

            // A firewall sees a packet before IPVS translates it, so it could not guard a port of the host.
            let is_on_host = |endpoint: &SocketAddr| guard.interfaces.contains(&endpoint.ip());
            let uses_ipvs = settings.mode == Mode::Ipvs && !selected.usable.iter().any(is_on_host);
            let own_bytes = port_bytes(settings.mode, uses_ipvs, service, port, selected.usable.len(), room);
            let bytes = service_rules.memory.bytes + own_bytes;
            if bytes > room.bytes {
                service_rules.memory.wanted_bytes = bytes;
                service_rules.skipped_ports = service.ports.len() - index;
                break;
            }
            service_rules.memory.bytes = bytes;
            service_rules.shared_combinations = shared;
            coracle_budget::produce(ENTRY_BYTES * entries_of(service, &selected).min(ENTRIES_MAX));

            local_ready = local_ready.max(selected.local_ready);
            service_rules.reset_udp_targets(service, port);
            let withheld = &mut service_rules.withheld;
            let (service, port) = &guard.screen(service, port, &selected.cluster, &settings.service_cidrs, withheld);
            service_rules.withheld.truncate(WITHHELD_MAX);
            let builder = Builder { settings, service, port, selected: &selected, uses_ipvs, id: String::new() };
            Builder { id: port_name(&service.name, &port.name, port.protocol), ..builder }.build(&mut service_rules);
            if settings.mode != Mode::Nftables {
                service_rules.ports.push(ServicePort::new(service, port, selected));
            }
        }
        service_rules.health_check = service.health_check_node_port.filter(|_| service.external_local).map(|port| {
            let service = service.name.clone();
            (port, HealthCheck { service, local_endpoints: local_ready })
        });
        service_rules
    }

    /// The rules of a Service that is set aside. It keeps its ClusterIP, at which connections are refused.
    pub(crate) fn set_aside(service: &ServiceView, fault: Fault) -> ServiceRules {
        let mut rules = ServiceRules { fault: Some(fault), ..ServiceRules::default() };
        rules.parts.element(CLUSTER_IPS, vec![Value::Address(service.cluster_ip)], None);
        rules
    }

    /// Makes all translated flows to the port's external destinations stale, unless targets are added afterwards. They
    /// are not for those that the guard withholds.
    fn reset_udp_targets(&mut self, service: &ServiceView, port: &PortView) {
        if port.protocol == coracle_nft::Proto::Udp {
            let addresses =
                service.external_ips.iter().chain(&service.load_balancer_ips).map(|ip| (Some(*ip), port.port));
            let destinations = addresses.chain(port.node_port.map(|number| (None, number)));
            self.udp.extend(destinations.map(|destination| (destination, Arc::default())));
        }
    }
}

/// The number of entries that one port counts for.
fn entries_of(service: &ServiceView, selected: &PortEndpoints) -> usize {
    let per_endpoint = if service.affinity_seconds.is_some() { ENTRIES_PER_CHAIN } else { 1 };
    let addresses = 1 + service.external_ips.len() + service.load_balancer_ips.len() + service.source_ranges.len();
    addresses + selected.usable.len() * per_endpoint
}

struct Builder<'a> {
    settings: &'a Settings,
    service: &'a ServiceView,
    port: &'a PortView,
    selected: &'a PortEndpoints,
    /// Whether IPVS picks the endpoints of new connections.
    uses_ipvs: bool,
    /// `namespace/name/tcp/port`.
    id: String,
}

/// What happens to a packet to one of the Service's addresses.
enum Target {
    /// It goes to this chain.
    Chain(String),
    /// There are endpoints, but the traffic policy allows none on this node.
    Drop,
    /// There is no endpoint at all.
    Reject,
}

impl Builder<'_> {
    fn build(&self, service_rules: &mut ServiceRules) {
        let internal = self.internal(&mut service_rules.parts);
        self.add_verdict(
            SERVICE_IPS,
            NO_ENDPOINT_SERVICES,
            self.key(self.service.cluster_ip),
            &internal,
            &mut service_rules.parts,
        );
        let open = self.service.external_ips.iter().chain(&self.service.load_balancer_ips);
        let addresses: BTreeSet<IpAddr> = open.copied().collect();
        if !addresses.is_empty() || self.port.node_port.is_some() {
            let external = self.external(&mut service_rules.parts);
            for address in &addresses {
                self.add_verdict(
                    SERVICE_IPS,
                    NO_ENDPOINT_SERVICES,
                    self.key(*address),
                    &external,
                    &mut service_rules.parts,
                );
            }
            if let Some(node_port) = self.port.node_port {
                let key = vec![Value::Proto(self.port.protocol), Value::Port(node_port)];
                self.add_verdict(SERVICE_NODEPORTS, NO_ENDPOINT_NODEPORTS, key, &external, &mut service_rules.parts);
                for address in &self.port.listeners {
                    let key = vec![Value::Address(*address), Value::Proto(self.port.protocol), Value::Port(node_port)];
                    service_rules.parts.element(HOST_LISTENERS, key, None);
                }
            }
        }
        if self.settings.mode == Mode::Ipvs {
            self.steer_to_ipvs(&internal, &addresses, &mut service_rules.parts);
        }
        self.firewall(&mut service_rules.parts);
        self.endpoints(&mut service_rules.parts);
        self.add_udp_targets(&addresses, service_rules);
    }

    fn steer_to_ipvs(&self, internal: &Target, addresses: &BTreeSet<IpAddr>, parts: &mut Parts) {
        let external = if self.service.external_local { &self.selected.local } else { &self.selected.cluster };
        for address in addresses {
            ipvs::steer(self.key(*address), !external.is_empty(), parts);
        }
        ipvs::steer(self.key(self.service.cluster_ip), matches!(internal, Target::Chain(_)), parts);
    }

    fn key(&self, address: IpAddr) -> Vec<Value> {
        vec![Value::Address(address), Value::Proto(self.port.protocol), Value::Port(self.port.port)]
    }

    fn add_verdict(&self, served: &str, unserved: &str, key: Vec<Value>, target: &Target, parts: &mut Parts) {
        let (map, verdict) = match target {
            Target::Chain(chain) => (served, Verdict::Goto(chain.clone())),
            Target::Drop => (unserved, Verdict::Drop),
            Target::Reject => (unserved, Verdict::Goto(REJECT.to_owned())),
        };
        parts.element(map, key, Some(Data::Verdict(verdict)));
    }

    /// The target of traffic to the ClusterIP.
    fn internal(&self, parts: &mut Parts) -> Target {
        self.policy(self.service.internal_local, parts)
    }

    /// The target under a traffic policy.
    fn policy(&self, local: bool, parts: &mut Parts) -> Target {
        if self.selected.cluster.is_empty() && self.selected.local.is_empty() {
            return Target::Reject;
        }
        let (prefix, endpoints) = match local {
            true => ("local", &self.selected.local),
            false => ("service", &self.selected.cluster),
        };
        if endpoints.is_empty() {
            return if local { Target::Drop } else { Target::Reject };
        }
        if self.uses_ipvs {
            let chain = chain_name("ipvs", &self.id);
            parts.chain(chain.clone(), [self.masquerade_outsiders(), vec![Rule::new(vec![Expr::accept()])]].concat());
            return Target::Chain(chain);
        }
        Target::Chain(self.balancing_chain(prefix, endpoints, parts))
    }

    fn balancing_chain(&self, prefix: &str, endpoints: &[SocketAddr], parts: &mut Parts) -> String {
        let chain = chain_name(prefix, &self.id);
        parts.chain(chain.clone(), self.balance(endpoints));
        chain
    }

    /// The chain that translates to any endpoint without IPVS, whose choice cannot depend on the client.
    fn any_endpoint(&self, parts: &mut Parts) -> Option<String> {
        let endpoints = &self.selected.cluster;
        (!endpoints.is_empty()).then(|| self.balancing_chain("service", endpoints, parts))
    }

    fn masquerade_outsiders(&self) -> Vec<Rule> {
        let nets = self.settings.node.pod_cidrs.iter().filter(|net| Family::of(net.addr()) == self.settings.family);
        let rule = |net: &IpNet| {
            let to_cluster_ip = Expr::Destination { net: IpNet::from(self.service.cluster_ip), not: false };
            Rule::new(vec![to_cluster_ip, Expr::Source { net: *net, not: true }, Expr::jump(MARK_FOR_MASQUERADE)])
        };
        nets.map(rule).collect()
    }

    /// Picks a random endpoint. With session affinity, known clients go to their previous endpoint, which needs a chain
    /// per endpoint.
    fn balance(&self, endpoints: &[SocketAddr]) -> Vec<Rule> {
        let mut rules = self.masquerade_outsiders();
        let Some(seconds) = self.service.affinity_seconds else {
            rules.extend(self.translate_to_any(endpoints));
            return rules;
        };
        for endpoint in endpoints {
            let set = self.affinity_set(*endpoint, seconds);
            let known = Expr::InSet { fields: vec![Field::Source], set, not: false };
            rules.push(Rule::new(vec![known, Expr::goto(self.endpoint_chain(*endpoint))]));
        }
        let chains = endpoints.iter().map(|endpoint| self.endpoint_chain(*endpoint)).collect();
        rules.push(Rule::new(vec![Expr::GotoRandom(chains)]));
        rules
    }

    fn translate_to_any(&self, endpoints: &[SocketAddr]) -> Vec<Rule> {
        let protocol = Expr::L4Proto(self.port.protocol);
        if endpoints.len() > RULES_PER_ENDPOINT_MAX {
            return vec![Rule::new(vec![protocol, Expr::DnatRandom(endpoints.to_vec())])];
        }
        let rule = |(left, endpoint): (u32, &SocketAddr)| {
            let chance = (left > 1).then_some(Expr::OneIn(left));
            let dnat = Expr::Dnat { address: endpoint.ip(), port: endpoint.port() };
            Rule::new([protocol.clone()].into_iter().chain(chance).chain([dnat]).collect())
        };
        (1..=endpoints.len() as u32).rev().zip(endpoints).map(rule).collect()
    }

    /// The kernel cannot change the timeout of a set, so the timeout is part of the name.
    fn affinity_set(&self, endpoint: SocketAddr, seconds: u32) -> String {
        let ip = endpoint.ip();
        let port = endpoint.port();
        chain_name("affinity", &format!("{}__{ip}/{port}/{seconds}s", self.id))
    }

    fn endpoint_chain(&self, endpoint: SocketAddr) -> String {
        chain_name("endpoint", &format!("{}__{}/{}", self.id, endpoint.ip(), endpoint.port()))
    }

    /// The target of traffic to external addresses and node ports.
    fn external(&self, parts: &mut Parts) -> Target {
        if self.selected.cluster.is_empty() && self.selected.local.is_empty() {
            return Target::Reject;
        }
        let chain = chain_name("external", &self.id);
        let mut rules = Vec::new();
        if self.port.is_closed_on_loopback {
            let to_loopback = Expr::Destination { net: self.settings.family.loopback(), not: false };
            rules.push(Rule::new(vec![to_loopback, Expr::accept()]).comment("an endpoint is out of loopback's reach"));
        }
        rules.extend(match self.service.external_local {
            true => self.external_local(parts),
            false => self.external_cluster(parts),
        });
        parts.chain(chain.clone(), rules);
        if self.service.external_local && self.selected.local.is_empty() {
            // Pods and the host were short-circuited above; external clients are dropped.
            self.drop_unserved(parts);
        }
        Target::Chain(chain)
    }

    fn external_cluster(&self, parts: &mut Parts) -> Vec<Rule> {
        let mut rules = vec![Rule::new(vec![Expr::jump(MARK_FOR_MASQUERADE)])];
        // IPVS does not forward packets from a loopback address.
        if self.uses_ipvs
            && self.settings.family == Family::Ip
            && let Some(chain) = self.any_endpoint(parts)
        {
            let net = Family::Ip.loopback();
            rules.push(Rule::new(vec![Expr::Destination { net, not: false }, Expr::goto(chain)]));
        }
        if let Target::Chain(chain) = self.policy(false, parts) {
            rules.push(Rule::new(vec![Expr::goto(chain)]));
        }
        rules
    }

    fn external_local(&self, parts: &mut Parts) -> Vec<Rule> {
        let mut rules = Vec::new();
        if let Some(cluster) = self.any_endpoint(parts) {
            let nets = self.settings.node.pod_cidrs.iter();
            for net in nets.filter(|net| Family::of(net.addr()) == self.settings.family) {
                let from_pods = Expr::Source { net: *net, not: false };
                let comment = "short-circuit pod traffic";
                rules.push(Rule::new(vec![from_pods, Expr::goto(cluster.clone())]).comment(comment));
            }
            let from_host = || Expr::SourceLocal { not: false };
            let comment = "masquerade local traffic";
            rules.push(Rule::new(vec![from_host(), Expr::jump(MARK_FOR_MASQUERADE)]).comment(comment));
            let comment = "short-circuit local traffic";
            rules.push(Rule::new(vec![from_host(), Expr::goto(cluster.clone())]).comment(comment));
            if self.selected.local.is_empty() {
                rules.extend(self.short_circuit_other_nodes(&cluster));
            }
        }
        if let Target::Chain(local) = self.policy(true, parts) {
            rules.push(Rule::new(vec![Expr::goto(local)]));
        }
        rules
    }

    /// The other nodes do not translate an external IP that is this node's address. Their pods' connections therefore
    /// arrive here, and must not be dropped as those of external clients are.
    fn short_circuit_other_nodes(&self, cluster: &str) -> Vec<Rule> {
        let mut rules = Vec::new();
        for address in &self.service.own_external_ips {
            for verdict in [Expr::jump(MARK_FOR_MASQUERADE), Expr::goto(cluster)] {
                rules.push(Rule::new(vec![
                    Expr::InSet { fields: vec![Field::Source], set: OTHER_NODES.to_owned(), not: false },
                    Expr::Destination { net: IpNet::from(*address), not: false },
                    Expr::L4Proto(self.port.protocol),
                    Expr::DestinationPort(self.port.port),
                    verdict,
                ]));
            }
        }
        rules
    }

    /// Drops rather than rejects, so that a load balancer sees that this node does not respond.
    fn drop_unserved(&self, parts: &mut Parts) {
        let drop = || Some(Data::Verdict(Verdict::Drop));
        for address in self.service.external_ips.iter().chain(&self.service.load_balancer_ips) {
            parts.element(NO_ENDPOINT_SERVICES, self.key(*address), drop());
        }
        if let Some(node_port) = self.port.node_port {
            let key = vec![Value::Proto(self.port.protocol), Value::Port(node_port)];
            parts.element(NO_ENDPOINT_NODEPORTS, key, drop());
        }
    }

    /// Restricts the load balancer's addresses to `loadBalancerSourceRanges`.
    fn firewall(&self, parts: &mut Parts) {
        let ranges = &self.service.source_ranges;
        let allows_all = ranges.iter().any(|net| net.prefix_len() == 0);
        if self.service.load_balancer_ips.is_empty() || ranges.is_empty() || allows_all {
            return;
        }
        let chain = chain_name("firewall", &self.id);
        let allow = |net: IpNet| Rule::new(vec![Expr::Source { net, not: false }, Expr::r#return()]);
        let mut rules: Vec<Rule> = ranges.iter().map(|net| allow(*net)).collect();
        for address in &self.service.load_balancer_ips {
            let verdict = Some(Data::Verdict(Verdict::Goto(chain.clone())));
            parts.element(FIREWALL_IPS, self.key(*address), verdict);
        }
        rules.push(Rule::new(vec![Expr::drop()]));
        parts.chain(chain, rules);
    }

    /// Adds the hairpin element of each endpoint in use, and its chain and set under session affinity.
    fn endpoints(&self, parts: &mut Parts) {
        if parts.chains.contains_key(&chain_name("ipvs", &self.id)) {
            for endpoint in self.selected.cluster.iter().chain(&self.selected.local) {
                parts.element(HAIRPINS, vec![Value::Address(endpoint.ip()); 2], None);
            }
        }
        for endpoint in self.endpoints_used(parts) {
            let address = endpoint.ip();
            parts.element(HAIRPINS, vec![Value::Address(address), Value::Address(address)], None);
            let Some(seconds) = self.service.affinity_seconds else { continue };
            let set = self.affinity_set(endpoint, seconds);
            parts.set(set.clone(), Set::dynamic(vec![Type::Address], seconds));
            let dnat = Expr::Dnat { address, port: endpoint.port() };
            let rules = vec![
                Rule::new(vec![Expr::Update { fields: vec![Field::Source], set }]),
                Rule::new(vec![Expr::L4Proto(self.port.protocol), dnat]),
            ];
            parts.chain(self.endpoint_chain(endpoint), rules);
        }
    }

    /// The endpoints of the policies that have a chain; an unused policy has none.
    fn endpoints_used(&self, parts: &Parts) -> BTreeSet<SocketAddr> {
        let policies = [("service", &self.selected.cluster), ("local", &self.selected.local)];
        let used = policies.into_iter().filter(|(prefix, _)| parts.chains.contains_key(&chain_name(prefix, &self.id)));
        used.flat_map(|(_, endpoints)| endpoints).copied().collect()
    }

    fn add_udp_targets(&self, addresses: &BTreeSet<IpAddr>, service_rules: &mut ServiceRules) {
        if self.port.protocol != coracle_nft::Proto::Udp {
            return;
        }
        let targets: Arc<BTreeSet<SocketAddr>> = Arc::new(self.selected.usable.iter().copied().collect());
        let own = std::iter::once(&self.service.cluster_ip).chain(addresses);
        for address in own {
            service_rules.udp.insert((Some(*address), self.port.port), targets.clone());
        }
        if let Some(node_port) = self.port.node_port {
            service_rules.udp.insert((None, node_port), targets);
            let listeners = self.port.listeners.iter().map(|address| (Some(*address), node_port));
            service_rules.udp.extend(listeners.map(|destination| (destination, Arc::default())));
        }
    }
}
