//! The cluster's objects, indexed by name and by address.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::IpAddr;
use std::sync::Arc;

use coracle_api_types::k8s_openapi::api::core::v1::Service;
use coracle_api_types::k8s_openapi::api::discovery::v1::{Endpoint, EndpointSlice};
use serde::{Deserialize, Serialize};

/// Source: `LabelServiceName` of discovery/v1.
const LABEL_SERVICE_NAME: &str = "kubernetes.io/service-name";

/// Namespace and name of a Service.
pub(crate) type Key = (String, String);

/// The Services, endpoints and namespaces that have DNS names.
#[derive(Debug, Default)]
pub struct Index {
    pub(crate) services: BTreeMap<Key, ServiceEntry>,
    /// By Service, then by slice.
    endpoints: BTreeMap<Key, BTreeMap<String, Vec<EndpointEntry>>>,
    pub(crate) namespaces: BTreeSet<String>,
    pub(crate) by_cluster_ip: HashMap<IpAddr, Key>,
    /// Each endpoint address with its Service and hostname, and the number of slices that contain them. A map for each
    /// address would take a kilobyte.
    by_endpoint: BTreeMap<(IpAddr, (Key, String)), usize>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ServiceEntry {
    pub(crate) kind: ServiceKind,
    pub(crate) ports: Vec<Port>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum ServiceKind {
    ClusterIps(Vec<IpAddr>),
    Headless,
    /// The target of an ExternalName Service.
    External(String),
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Port {
    pub(crate) name: String,
    /// `tcp`, `udp`, `sctp`
    pub(crate) protocol: String,
    pub(crate) number: u16,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct EndpointEntry {
    pub(crate) address: IpAddr,
    /// The endpoint's hostname, or its address with dashes.
    pub(crate) hostname: String,
    /// Shared by the slice's endpoints: there may be thousands of both.
    pub(crate) ports: Arc<[Port]>,
}

/// A change of one object, reduced to what DNS needs.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Update {
    Namespace {
        name: String,
        exists: bool,
    },
    Service {
        key: Key,
        entry: Option<ServiceEntry>,
    },
    /// `old` is the Service and the name of the slice before the change.
    Slice {
        old: Option<(Key, String)>,
        new: Option<Slice>,
    },
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Slice {
    service: Key,
    name: String,
    ports: Arc<[Port]>,
    /// Address and hostname of the ready endpoints.
    endpoints: Vec<(IpAddr, String)>,
}

impl Update {
    pub(crate) fn service(namespace: &str, name: &str, service: Option<&Service>) -> Update {
        Update::Service { key: (namespace.to_owned(), name.to_owned()), entry: service.and_then(service_entry) }
    }

    pub(crate) fn slice(old: Option<&EndpointSlice>, new: Option<&EndpointSlice>) -> Update {
        Update::Slice { old: old.and_then(owner), new: new.and_then(reduce_slice) }
    }
}

impl Index {
    /// Creates an index without objects.
    pub fn new() -> Index {
        Index::default()
    }

    /// Records that a namespace exists or was deleted.
    pub fn set_namespace(&mut self, name: &str, exists: bool) {
        if exists {
            self.namespaces.insert(name.to_owned());
        } else {
            self.namespaces.remove(name);
        }
    }

    /// Records a Service; `None` when it was deleted.
    pub fn set_service(&mut self, namespace: &str, name: &str, service: Option<&Service>) {
        self.apply(Update::service(namespace, name, service));
    }

    /// Records a change of an EndpointSlice. `old` names the Service that it belonged to.
    pub fn set_slice(&mut self, old: Option<&EndpointSlice>, new: Option<&EndpointSlice>) {
        self.apply(Update::slice(old, new));
    }

    pub(crate) fn apply(&mut self, update: Update) {
        match update {
            Update::Namespace { name, exists } => self.set_namespace(&name, exists),
            Update::Service { key, entry } => self.replace_service(key, entry),
            Update::Slice { old, new } => self.replace_slice(old, new),
        }
    }

    fn replace_service(&mut self, key: Key, entry: Option<ServiceEntry>) {
        if let Some(ServiceEntry { kind: ServiceKind::ClusterIps(ips), .. }) = self.services.remove(&key) {
            for ip in ips {
                if self.by_cluster_ip.get(&ip) == Some(&key) {
                    self.by_cluster_ip.remove(&ip);
                }
            }
        }
        let Some(entry) = entry else { return };
        if let ServiceKind::ClusterIps(ips) = &entry.kind {
            self.by_cluster_ip.extend(ips.iter().map(|ip| (*ip, key.clone())));
        }
        self.services.insert(key, entry);
    }

    fn replace_slice(&mut self, old: Option<(Key, String)>, new: Option<Slice>) {
        if let Some((key, slice)) = old {
            self.remove_slice(&key, &slice);
        }
        let Some(Slice { service: key, name: slice, ports, endpoints }) = new else { return };
        self.remove_slice(&key, &slice);
        let entry = |(address, hostname)| EndpointEntry { address, hostname, ports: ports.clone() };
        let entries: Vec<EndpointEntry> = endpoints.into_iter().map(entry).collect();
        for entry in &entries {
            *self.by_endpoint.entry((entry.address, (key.clone(), entry.hostname.clone()))).or_default() += 1;
        }
        self.endpoints.entry(key).or_default().insert(slice, entries);
    }

    fn remove_slice(&mut self, key: &Key, slice: &str) {
        let Some(slices) = self.endpoints.get_mut(key) else { return };
        let entries = slices.remove(slice).unwrap_or_default();
        if slices.is_empty() {
            self.endpoints.remove(key);
        }
        for entry in entries {
            let name = (entry.address, (key.clone(), entry.hostname));
            match self.by_endpoint.get_mut(&name) {
                Some(count) if *count > 1 => *count -= 1,
                _ => {
                    self.by_endpoint.remove(&name);
                }
            }
        }
    }

    /// The ready endpoints of each slice of a Service. Those of one slice have the same ports.
    pub(crate) fn slices(&self, key: &Key) -> impl Iterator<Item = &[EndpointEntry]> {
        self.endpoints.get(key).into_iter().flat_map(BTreeMap::values).map(Vec::as_slice)
    }

    /// The cluster IPs of the Service that leads to cluster DNS.
    pub(crate) fn dns_addresses(&self) -> &[IpAddr] {
        match self.services.get(&dns_service()).map(|service| &service.kind) {
            Some(ServiceKind::ClusterIps(ips)) => ips,
            _ => &[],
        }
    }

    /// The Services and hostnames of an endpoint address.
    pub(crate) fn endpoint_names(&self, address: &IpAddr) -> impl Iterator<Item = &(Key, String)> {
        let from_address = self.by_endpoint.range((*address, <(Key, String)>::default())..);
        from_address.map_while(move |((other, name), _)| (other == address).then_some(name))
    }
}

/// The Service that leads to cluster DNS.
pub(crate) fn dns_service() -> Key {
    ("kube-system".to_owned(), "kube-dns".to_owned())
}

fn service_entry(service: &Service) -> Option<ServiceEntry> {
    let spec = service.spec.as_ref()?;
    let ports = spec.ports.iter().flatten().filter_map(|port| {
        let name = port.name.clone().unwrap_or_default().to_ascii_lowercase();
        let protocol = port.protocol.as_deref().unwrap_or("TCP").to_ascii_lowercase();
        Some(Port { name, protocol, number: u16::try_from(port.port).ok()? })
    });
    let kind = if spec.type_.as_deref() == Some("ExternalName") {
        ServiceKind::External(spec.external_name.clone()?)
    } else {
        let cluster_ips_field = spec.cluster_ips.as_deref().unwrap_or_default();
        let first = spec.cluster_ip.iter().filter(|_| cluster_ips_field.is_empty());
        let texts: Vec<&String> = cluster_ips_field.iter().chain(first).collect();
        let ips: Vec<IpAddr> = texts.iter().filter_map(|text| text.parse().ok()).collect();
        match texts.first().map(|text| text.as_str()) {
            Some("None") => ServiceKind::Headless,
            _ => ServiceKind::ClusterIps(ips),
        }
    };
    Some(ServiceEntry { kind, ports: ports.collect() })
}

/// Returns the slice's Service and the slice's name.
fn owner(slice: &EndpointSlice) -> Option<(Key, String)> {
    let service = slice.metadata.labels.as_ref()?.get(LABEL_SERVICE_NAME)?;
    let namespace = slice.metadata.namespace.clone().unwrap_or_default();
    Some(((namespace, service.clone()), slice.metadata.name.clone()?))
}

fn reduce_slice(slice: &EndpointSlice) -> Option<Slice> {
    let (service, name) = owner(slice)?;
    let ports = slice.ports.iter().flatten().filter_map(|port| {
        let name = port.name.clone().unwrap_or_default().to_ascii_lowercase();
        let protocol = port.protocol.as_deref().unwrap_or("TCP").to_ascii_lowercase();
        Some(Port { name, protocol, number: u16::try_from(port.port?).ok()? })
    });
    let ready = slice.endpoints.iter().flatten().filter(|endpoint| is_ready(endpoint));
    Some(Slice { service, name, ports: ports.collect(), endpoints: ready.flat_map(hostnames).collect() })
}

/// With `publishNotReadyAddresses`, the slices mark every endpoint as ready.
fn is_ready(endpoint: &Endpoint) -> bool {
    endpoint.conditions.as_ref().and_then(|conditions| conditions.ready).unwrap_or(true)
}

fn hostnames(endpoint: &Endpoint) -> Vec<(IpAddr, String)> {
    let addresses = endpoint.addresses.iter().filter_map(|text| text.parse::<IpAddr>().ok());
    let named = endpoint.hostname.as_deref().filter(|hostname| !hostname.is_empty());
    addresses.map(|address| (address, named.map_or_else(|| dashed(&address), str::to_ascii_lowercase))).collect()
}

/// `10-244-0-5`, `fd00--5`, and `fd00--0`, because a host name cannot end in a dash.
fn dashed(address: &IpAddr) -> String {
    let label = address.to_string().replace(['.', ':'], "-");
    if label.ends_with('-') { label + "0" } else { label }
}
