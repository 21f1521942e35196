//! Maps names to records. Source: Kubernetes DNS-Based Service Discovery, schema version 1.1.0.

use std::collections::HashSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use hickory_proto::rr::rdata::{A, AAAA, CNAME, NS, PTR, SOA, SRV, TXT};
use hickory_proto::rr::{Name, RData, Record, RecordType};

use crate::index::{EndpointEntry, Index, Key, Port, ServiceEntry, ServiceKind};
use crate::{Error, HostAddress};

/// The result of a lookup.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Lookup {
    /// The name is outside the cluster.
    External,
    /// The name does not exist.
    NxDomain,
    /// The records; empty when the name exists but has none of the type.
    Records { answers: Vec<Record>, additionals: Vec<Record> },
    /// A CNAME record and its target, which is looked up next.
    Alias(Box<Record>, Name),
}

/// The cluster domain and the TTL of its records.
#[derive(Debug, Clone)]
pub(crate) struct Zone {
    origin: Name,
    /// The number of labels in the origin.
    depth: usize,
    ttl: u32,
    host: Option<HostAddress>,
}

/// Version of the schema, served as `dns-version`.
const SCHEMA_VERSION: &str = "1.1.0";
/// The weights of all targets of one SRV answer add up to this.
const SRV_WEIGHT_SUM: usize = 100;
/// Maximum number of records in a response; more do not fit into a message.
const RECORDS_MAX: usize = 4096;
/// The Service whose addresses `ns.dns` has.
const DNS_SERVICE: (&str, &str) = ("kube-system", "kube-dns");

impl Zone {
    pub(crate) fn new(domain: &str, ttl: u32, host: Option<HostAddress>) -> Result<Zone, Error> {
        let invalid = |reason: String| Error::ClusterDomain { domain: domain.to_owned(), reason };
        let mut origin = Name::from_ascii(domain).map_err(|error| invalid(error.to_string()))?.to_lowercase();
        origin.set_fqdn(true);
        let depth = origin.iter().count();
        if depth == 0 {
            return Err(invalid("must not be empty".to_owned()));
        }
        Ok(Zone { origin, depth, ttl, host })
    }

    /// The SOA record of negative responses.
    pub(crate) fn soa(&self) -> Record {
        let mname = self.child(&["ns", "dns"]);
        let rname = self.child(&["hostmaster"]);
        let soa = SOA::new(mname, rname, 1, 7200, 1800, 86400, self.ttl);
        Record::from_rdata(self.origin.clone(), self.ttl, RData::SOA(soa))
    }

    pub(crate) fn origin(&self) -> &Name {
        &self.origin
    }

    /// Returns a CNAME record from `name` to `target`.
    pub(crate) fn alias(&self, name: &Name, target: &Name) -> Record {
        self.record(name, RData::CNAME(CNAME(target.clone())))
    }

    fn child(&self, labels: &[&str]) -> Name {
        let labels = labels.iter().map(|label| label.as_bytes()).chain(self.origin.iter());
        // Cannot fail: Kubernetes labels have at most 63 bytes, and five of them with the domain stay below 255.
        let mut name = Name::from_labels(labels).unwrap_or_else(|_| self.origin.clone());
        name.set_fqdn(true);
        name
    }

    fn service_name(&self, (namespace, name): &Key) -> Name {
        self.child(&[name, namespace, "svc"])
    }

    fn endpoint_name(&self, (namespace, name): &Key, hostname: &str) -> Name {
        self.child(&[hostname, name, namespace, "svc"])
    }

    fn record(&self, owner: &Name, data: RData) -> Record {
        Record::from_rdata(owner.clone(), self.ttl, data)
    }

    /// Looks up the records of a name and type. Owner names keep the query's spelling.
    pub(crate) fn lookup(&self, index: &Index, name: &Name, kind: RecordType) -> Lookup {
        if let Some(host) = self.host.as_ref().filter(|_| crate::host::is_its_name(name)) {
            return LookupContext { zone: self, index, name, kind }.addresses(host.get().into_iter());
        }
        if !self.origin.zone_of(name) {
            return self.reverse(index, name, kind);
        }
        let count = name.iter().count().saturating_sub(self.depth);
        let labels: Option<Vec<String>> =
            name.iter().take(count).map(|label| Some(std::str::from_utf8(label).ok()?.to_ascii_lowercase())).collect();
        let Some(labels) = labels else { return Lookup::NxDomain };
        let labels: Vec<&str> = labels.iter().map(String::as_str).collect();
        let context = LookupContext { zone: self, index, name, kind };
        match labels.as_slice() {
            [] => context.apex(),
            ["dns-version"] => context.only(RecordType::TXT, || RData::TXT(TXT::new(vec![SCHEMA_VERSION.to_owned()]))),
            ["dns"] | ["svc"] | ["pod"] => no_data(),
            ["ns", "dns"] => context.name_server(),
            [rest @ .., "svc"] => context.service(rest),
            [rest @ .., "pod"] => context.pod(rest),
            _ => Lookup::NxDomain,
        }
    }

    /// PTR of ClusterIPs and endpoints. Other addresses are forwarded.
    fn reverse(&self, index: &Index, name: &Name, kind: RecordType) -> Lookup {
        let Ok(net) = name.parse_arpa_name() else { return Lookup::External };
        if net.prefix_len() != net.max_prefix_len() {
            return Lookup::External;
        }
        let address = net.addr();
        let targets: Vec<Name> = match index.by_cluster_ip.get(&address) {
            Some(key) => vec![self.service_name(key)],
            None => index.endpoint_names(&address).map(|(key, hostname)| self.endpoint_name(key, hostname)).collect(),
        };
        if targets.is_empty() {
            return Lookup::External;
        }
        if !matches!(kind, RecordType::PTR | RecordType::ANY) {
            return no_data();
        }
        records(targets.into_iter().map(|target| self.record(name, RData::PTR(PTR(target)))).collect())
    }
}

fn no_data() -> Lookup {
    records(Vec::new())
}

fn records(answers: Vec<Record>) -> Lookup {
    Lookup::Records { answers, additionals: Vec::new() }
}

/// The context of one lookup.
struct LookupContext<'a> {
    zone: &'a Zone,
    index: &'a Index,
    name: &'a Name,
    kind: RecordType,
}

impl LookupContext<'_> {
    fn only(&self, kind: RecordType, data: impl FnOnce() -> RData) -> Lookup {
        if self.kind != kind && self.kind != RecordType::ANY {
            return no_data();
        }
        records(vec![self.zone.record(self.name, data())])
    }

    fn apex(&self) -> Lookup {
        match self.kind {
            RecordType::SOA | RecordType::ANY => records(vec![self.zone.soa()]),
            RecordType::NS => {
                let server = self.zone.child(&["ns", "dns"]);
                records(vec![self.zone.record(self.name, RData::NS(NS(server)))])
            }
            _ => no_data(),
        }
    }

    fn name_server(&self) -> Lookup {
        let key = (DNS_SERVICE.0.to_owned(), DNS_SERVICE.1.to_owned());
        match self.index.services.get(&key).map(|service| &service.kind) {
            Some(ServiceKind::ClusterIps(ips)) => self.addresses(ips.iter().copied()),
            _ => no_data(),
        }
    }

    fn addresses(&self, addresses: impl Iterator<Item = IpAddr>) -> Lookup {
        let matching = addresses.filter_map(|address| address_data(address, self.kind));
        records(matching.map(|data| self.zone.record(self.name, data)).collect())
    }

    /// `labels` are those before `svc`.
    fn service(&self, labels: &[&str]) -> Lookup {
        match labels {
            [namespace] => self.namespace(namespace),
            [name, namespace] => self.service_records(&((*namespace).to_owned(), (*name).to_owned())),
            [hostname, name, namespace] => {
                self.endpoint_records(hostname, &((*namespace).to_owned(), (*name).to_owned()))
            }
            [port, protocol, name, namespace] => {
                self.port(port, protocol, &((*namespace).to_owned(), (*name).to_owned()))
            }
            _ => Lookup::NxDomain,
        }
    }

    fn namespace(&self, namespace: &str) -> Lookup {
        if self.index.namespaces.contains(namespace) { no_data() } else { Lookup::NxDomain }
    }

    fn service_records(&self, key: &Key) -> Lookup {
        let Some(service) = self.index.services.get(key) else { return Lookup::NxDomain };
        // Section 2.4.1: without ready endpoints the name does not exist.
        if service.kind == ServiceKind::Headless && self.index.endpoints(key).next().is_none() {
            return Lookup::NxDomain;
        }
        match (&service.kind, self.kind) {
            (ServiceKind::External(target), _) => self.alias(target),
            (_, RecordType::SRV) => self.ports(key, service, |_| true),
            (ServiceKind::ClusterIps(ips), _) => self.addresses(ips.iter().copied()),
            (ServiceKind::Headless, _) => {
                let mut addresses: Vec<IpAddr> = self.index.endpoints(key).map(|endpoint| endpoint.address).collect();
                addresses.sort();
                addresses.dedup();
                self.addresses(addresses.into_iter())
            }
        }
    }

    /// As in CoreDNS, an `externalName` that is an IP address yields NXDOMAIN.
    fn alias(&self, target: &str) -> Lookup {
        if target.parse::<IpAddr>().is_ok() {
            return Lookup::NxDomain;
        }
        let Ok(mut target) = Name::from_ascii(target) else { return no_data() };
        target.set_fqdn(true);
        let record = self.zone.alias(self.name, &target);
        Lookup::Alias(Box::new(record), target)
    }

    fn endpoint_records(&self, label: &str, key: &Key) -> Lookup {
        let Some(service) = self.index.services.get(key) else { return Lookup::NxDomain };
        if let Some(protocol) = label.strip_prefix('_') {
            let known = self.has_port(key, service, |port| port.protocol == protocol);
            return if known { no_data() } else { Lookup::NxDomain };
        }
        let mut addresses: Vec<IpAddr> =
            self.index.endpoints(key).filter(|entry| entry.hostname == label).map(|entry| entry.address).collect();
        addresses.sort();
        addresses.dedup();
        if addresses.is_empty() { Lookup::NxDomain } else { self.addresses(addresses.into_iter()) }
    }

    fn port(&self, port: &str, protocol: &str, key: &Key) -> Lookup {
        let (Some(port), Some(protocol)) = (port.strip_prefix('_'), protocol.strip_prefix('_')) else {
            return Lookup::NxDomain;
        };
        let Some(service) = self.index.services.get(key) else { return Lookup::NxDomain };
        let filter = |candidate: &Port| candidate.name == port && candidate.protocol == protocol;
        if !self.has_port(key, service, filter) {
            return Lookup::NxDomain;
        }
        match self.kind {
            RecordType::SRV | RecordType::ANY => self.ports(key, service, filter),
            _ => no_data(),
        }
    }

    fn has_port(&self, key: &Key, service: &ServiceEntry, filter: impl Fn(&Port) -> bool) -> bool {
        match service.kind {
            ServiceKind::Headless => self.index.endpoint_ports(key).any(filter),
            _ => service.ports.iter().any(filter),
        }
    }

    /// SRV records of the ports, and the addresses of their targets.
    fn ports(&self, key: &Key, service: &ServiceEntry, filter: impl Fn(&Port) -> bool) -> Lookup {
        let mut targets: Vec<(u16, Name, Vec<IpAddr>)> = Vec::new();
        match &service.kind {
            ServiceKind::ClusterIps(ips) => {
                let name = self.zone.service_name(key);
                let ports = service.ports.iter().filter(|port| filter(port)).take(RECORDS_MAX);
                targets.extend(ports.map(|port| (port.number, name.clone(), ips.clone())));
            }
            ServiceKind::Headless => {
                let all = self.index.endpoints(key).flat_map(|one| self.endpoint_targets(key, one, &filter));
                targets.extend(all.take(RECORDS_MAX));
            }
            ServiceKind::External(_) => {}
        }
        self.srv(&targets)
    }

    fn endpoint_targets(
        &self,
        key: &Key,
        endpoint: &EndpointEntry,
        filter: impl Fn(&Port) -> bool,
    ) -> Vec<(u16, Name, Vec<IpAddr>)> {
        let name = self.zone.endpoint_name(key, &endpoint.hostname);
        let ports = endpoint.ports.iter().filter(|port| filter(port)).take(RECORDS_MAX);
        ports.map(|port| (port.number, name.clone(), vec![endpoint.address])).collect()
    }

    fn srv(&self, targets: &[(u16, Name, Vec<IpAddr>)]) -> Lookup {
        let weight = u16::try_from((SRV_WEIGHT_SUM / targets.len().max(1)).max(1)).unwrap_or(1);
        let mut answers = Vec::new();
        let mut additionals = Vec::new();
        let mut seen_targets = HashSet::new();
        let mut seen_addresses = HashSet::new();
        for (port, target, addresses) in targets {
            if seen_targets.insert((port, target)) {
                answers.push(self.zone.record(self.name, RData::SRV(SRV::new(0, weight, *port, target.clone()))));
            }
            for address in addresses.iter().filter(|address| seen_addresses.insert((target, **address))) {
                additionals.extend(address_data(*address, RecordType::ANY).map(|data| self.zone.record(target, data)));
            }
        }
        Lookup::Records { answers, additionals }
    }

    /// `labels` are those before `pod`: an address with dashes and a namespace.
    fn pod(&self, labels: &[&str]) -> Lookup {
        match labels {
            [namespace] => self.namespace(namespace),
            [address, namespace] if self.index.namespaces.contains(*namespace) => match undashed(address) {
                Some(address) => self.addresses(std::iter::once(address)),
                None => Lookup::NxDomain,
            },
            _ => Lookup::NxDomain,
        }
    }
}

/// Returns the address as record data, if it matches the type.
fn address_data(address: IpAddr, kind: RecordType) -> Option<RData> {
    match (address, kind) {
        (IpAddr::V4(v4), RecordType::A | RecordType::ANY) => Some(RData::A(A(v4))),
        (IpAddr::V6(v6), RecordType::AAAA | RecordType::ANY) => Some(RData::AAAA(AAAA(v6))),
        _ => None,
    }
}

/// Parses `10-244-0-5` or `fd00--5` as an address.
fn undashed(label: &str) -> Option<IpAddr> {
    let v4 = label.replace('-', ".").parse::<Ipv4Addr>().map(IpAddr::V4);
    v4.or_else(|_| label.replace('-', ":").parse::<Ipv6Addr>().map(IpAddr::V6)).ok()
}
