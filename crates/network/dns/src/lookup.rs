//! Maps names to records. Source: Kubernetes DNS-Based Service Discovery, schema version 1.1.0, and CoreDNS's plugin
//! `kubernetes` for the names and types that the specification leaves open.

use std::collections::HashSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use hickory_proto::rr::rdata::{A, AAAA, CNAME, NS, PTR, SOA, SRV, TXT};
use hickory_proto::rr::{Name, RData, Record, RecordType};

use crate::index::{Index, Key, Port, ServiceKind, dns_service};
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

    /// Returns whether `name` is the full name of a Service or a pod with one of the node's search domains appended. With
    /// `ndots:5`, pods try these names first, and must not wait for an upstream server.
    pub(crate) fn is_extended_name(&self, name: &Name, node_domains: &[String]) -> bool {
        node_domains.iter().any(|domain| {
            let mut labels = name.iter().rev();
            let mut ending = domain.rsplit_terminator('.').map(str::as_bytes).chain(self.origin.iter().rev());
            ending.all(|expected| labels.next().is_some_and(|label| label.eq_ignore_ascii_case(expected)))
                && labels.next().is_some_and(|it| it.eq_ignore_ascii_case(b"svc") || it.eq_ignore_ascii_case(b"pod"))
        })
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
        match (labels.as_slice(), kind) {
            ([], RecordType::SOA) => records(vec![self.soa()]),
            ([], RecordType::NS) => context.name_server(),
            (_, RecordType::SOA) => no_data(),
            (["dns-version"], RecordType::TXT) => {
                records(vec![self.record(name, RData::TXT(TXT::new(vec![SCHEMA_VERSION.to_owned()])))])
            }
            (["ns", "dns"], RecordType::PTR) => Lookup::NxDomain,
            (["ns", "dns"], _) => context.addresses(index.dns_addresses().iter().copied()),
            ([] | ["svc" | "pod"], _) => no_data(),
            ([namespace, "svc" | "pod"], _) if index.namespaces.contains(*namespace) => no_data(),
            ([before @ .., name, namespace, "svc"], _) => {
                context.service(before, &((*namespace).to_owned(), (*name).to_owned()))
            }
            ([before @ .., address, namespace, "pod"], _) if before.len() <= 2 => context.pod(address, namespace),
            _ => Lookup::NxDomain,
        }
    }

    /// PTR of ClusterIPs and endpoints. Other addresses are forwarded.
    fn reverse(&self, index: &Index, name: &Name, kind: RecordType) -> Lookup {
        let Ok(net) = name.parse_arpa_name() else { return Lookup::External };
        if net.prefix_len() != net.max_prefix_len() || kind != RecordType::PTR {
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

/// An address that a name stands for.
struct Target<'a> {
    address: IpAddr,
    /// The label before the Service's name, if the address is an endpoint's.
    hostname: Option<&'a str>,
    port: Option<u16>,
}

impl<'a> LookupContext<'a> {
    fn name_server(&self) -> Lookup {
        let addresses = self.index.dns_addresses();
        let server =
            if addresses.is_empty() { self.zone.child(&["ns", "dns"]) } else { self.zone.service_name(&dns_service()) };
        let additionals = addresses.iter().map(|address| self.zone.record(&server, address_data(*address))).collect();
        Lookup::Records { answers: vec![self.zone.record(self.name, RData::NS(NS(server)))], additionals }
    }

    fn addresses(&self, addresses: impl Iterator<Item = IpAddr>) -> Lookup {
        let data = addresses.map(address_data).filter(|data| data.record_type() == self.kind);
        records(data.take(RECORDS_MAX).map(|data| self.zone.record(self.name, data)).collect())
    }

    /// `before` has the labels before the Service's name: none, a hostname, or a port and a protocol.
    fn service(&self, before: &[&'a str], key: &Key) -> Lookup {
        let Some(service) = self.index.services.get(key) else { return Lookup::NxDomain };
        let bare = |label: &'a str| label.strip_prefix('_').unwrap_or(label);
        let (hostname, port, protocol) = match *before {
            [] => (None, "", ""),
            [hostname] => (Some(hostname), "", ""),
            [port, protocol] => (None, bare(port), bare(protocol)),
            _ => return Lookup::NxDomain,
        };

        let mut targets = Vec::new();
        match (&service.kind, hostname) {
            (ServiceKind::External(target), _) if before.is_empty() => return self.alias(target),
            (ServiceKind::External(_), _) => {}
            (ServiceKind::ClusterIps(ips), None) => {
                for port in matching_ports(&service.ports, port, protocol) {
                    targets.extend(ips.iter().map(|&address| Target { address, hostname: None, port }));
                }
            }
            _ => {
                for slice in self.index.slices(key) {
                    let ports =
                        slice.first().map(|first| matching_ports(&first.ports, port, protocol)).unwrap_or_default();
                    for endpoint in slice.iter().filter(|it| hostname.is_none_or(|hostname| it.hostname == hostname)) {
                        let hostname = Some(endpoint.hostname.as_str());
                        let room = if self.kind == RecordType::SRV { RECORDS_MAX - targets.len() } else { 1 };
                        let ports = ports.iter().take(room);
                        targets.extend(ports.map(|&port| Target { address: endpoint.address, hostname, port }));
                    }
                }
            }
        }

        self.records_of(&targets, &|hostname| match hostname {
            Some(hostname) => self.zone.endpoint_name(key, hostname),
            None => self.zone.service_name(key),
        })
    }

    /// An `externalName` that is an IP address yields NXDOMAIN. Only queries for addresses follow the alias.
    fn alias(&self, target: &str) -> Lookup {
        if target.parse::<IpAddr>().is_ok() {
            return Lookup::NxDomain;
        }
        let Ok(mut target) = Name::from_ascii(target) else { return no_data() };
        target.set_fqdn(true);

        let record = self.zone.record(self.name, RData::CNAME(CNAME(target.clone())));
        match self.kind {
            RecordType::A | RecordType::AAAA => Lookup::Alias(Box::new(record), target),
            RecordType::CNAME => records(vec![record]),
            _ => no_data(),
        }
    }

    fn pod(&self, label: &str, namespace: &str) -> Lookup {
        match undashed(label) {
            Some(address) if self.index.namespaces.contains(namespace) => {
                let target = Target { address, hostname: None, port: Some(0) };
                self.records_of(&[target], &|_| self.zone.child(&[label, namespace, "pod"]))
            }
            _ => Lookup::NxDomain,
        }
    }

    /// A name without targets does not exist. `name_of` returns the name of a target, given its hostname.
    fn records_of(&self, targets: &[Target<'_>], name_of: &dyn Fn(Option<&str>) -> Name) -> Lookup {
        if targets.is_empty() {
            return Lookup::NxDomain;
        }
        if self.kind != RecordType::SRV {
            let mut seen = HashSet::new();
            return self.addresses(targets.iter().map(|target| target.address).filter(|address| seen.insert(*address)));
        }

        let weight = u16::try_from((SRV_WEIGHT_SUM / targets.len()).max(1)).unwrap_or(1);
        let mut answers = Vec::new();
        let mut additionals = Vec::new();
        let mut seen_ports = HashSet::new();
        let mut seen_addresses = HashSet::new();
        for &Target { address, hostname, port } in targets {
            let Some(port) = port else { continue };
            let name = name_of(hostname);
            if seen_addresses.insert((hostname, address)) {
                additionals.push(self.zone.record(&name, address_data(address)));
            }
            if seen_ports.insert((hostname, port)) {
                answers.push(self.zone.record(self.name, RData::SRV(SRV::new(0, weight, port, name))));
            }
        }
        Lookup::Records { answers, additionals }
    }
}

/// Returns the ports with a name and a protocol, where the empty string matches all. `None` stands for an object
/// without ports, which has addresses but no SRV records.
fn matching_ports(ports: &[Port], name: &str, protocol: &str) -> Vec<Option<u16>> {
    if ports.is_empty() && name.is_empty() && protocol.is_empty() {
        return vec![None];
    }
    let matches = |port: &&Port| ["", &port.name].contains(&name) && ["", &port.protocol].contains(&protocol);
    ports.iter().filter(matches).take(RECORDS_MAX).map(|port| Some(port.number)).collect()
}

fn address_data(address: IpAddr) -> RData {
    match address {
        IpAddr::V4(v4) => RData::A(A(v4)),
        IpAddr::V6(v6) => RData::AAAA(AAAA(v6)),
    }
}

/// Parses `10-244-0-5` or `fd00--5` as an address.
fn undashed(label: &str) -> Option<IpAddr> {
    let v4 = label.replace('-', ".").parse::<Ipv4Addr>().map(IpAddr::V4);
    v4.or_else(|_| label.replace('-', ":").parse::<Ipv6Addr>().map(IpAddr::V6)).ok()
}
