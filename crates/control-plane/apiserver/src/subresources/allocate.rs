//! Cluster addresses and node ports of Services. What is taken is read from the Services themselves, so that a crash leaks
//! nothing; what requests in flight chose is held until they are done.
//! Source: `pkg/registry/core/service/storage/alloc.go`, `pkg/registry/core/service/ipallocator`.

use std::collections::{HashMap, HashSet};
use std::net::IpAddr;
use std::ops::RangeInclusive;
use std::sync::{Arc, Mutex, PoisonError};

use coracle_api_meta::object::ObjectExt;
use coracle_api_meta::{FieldError, FieldPath, Status, Value};
use coracle_api_rules::formats::parse_ip_sloppy;
use coracle_json::json;
use coracle_store::{Held, Store, Write};
use ipnet::IpNet;

use crate::bootstrap::{first_address, usable_ranges};
use crate::config::Config;
use crate::http::Ctx;
use crate::registry::fields::Facts;
use crate::registry::resources::Resource;
use crate::registry::{Target, storage};
use crate::server::Server;
use crate::time;

/// Addresses that are tried at random before the range is walked.
const RANDOM_TRIES: usize = 32;
const HEADLESS: &str = "None";
/// Families of addresses. More addresses than these are for validation to refuse; each finding about one shows all.
const FAMILIES_MAX: usize = 2;
const ADDRESSES: &str = "networking.k8s.io/ipaddresses";

#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct Taken {
    addresses: HashSet<IpAddr>,
    /// Of all protocols.
    ports: HashSet<u16>,
}

pub(crate) struct Allocator {
    range: IpNet,
    ports: RangeInclusive<u16>,
    held: Arc<Mutex<Taken>>,
}

/// What one request chose, and gave back.
#[derive(Default)]
pub(crate) struct Allocated {
    chosen: Option<Arc<Chosen>>,
    released: Vec<IpAddr>,
    /// Namespace and name.
    service: (String, String),
}

/// What is nobody else's until this is dropped.
struct Chosen {
    own: Taken,
    held: Arc<Mutex<Taken>>,
}

impl Allocator {
    pub(crate) fn new(config: &Config) -> Self {
        Self { range: config.service_cidr, ports: config.node_ports.clone(), held: Arc::default() }
    }

    /// Those that Services have, or are about to get.
    pub(crate) fn addresses(&self, store: &dyn Store) -> HashSet<IpAddr> {
        let held = self.held.lock().unwrap_or_else(PoisonError::into_inner);
        taken(&held, store, "").addresses
    }
}

impl Taken {
    /// What a Service has.
    fn by(service: &Value) -> Self {
        Self { addresses: addresses(service).into_iter().collect(), ports: node_ports(service).into_iter().collect() }
    }
}

/// What Services other than `except` have, and what requests in flight chose. Each Service is read once: others wait meanwhile.
fn taken(held: &Taken, store: &dyn Store, except: &str) -> Taken {
    let mut taken = held.clone();
    for entry in store.local_range("services", "").iter().filter(|entry| entry.name() != except) {
        let own = Facts::made(entry, Taken::by);
        taken.addresses.extend(&own.addresses);
        taken.ports.extend(&own.ports);
    }
    taken
}

/// Addresses of others than Services: gateways have some too. What is said of a Service, it says itself.
fn reserved(store: &dyn Store) -> Vec<IpAddr> {
    let read = |address: &Value| -> Option<IpAddr> {
        let is_others = address.str_at(&["spec", "parentRef", "resource"]) != "services";
        address.name().parse().ok().filter(|_| is_others)
    };
    store.local_range(ADDRESSES, "").iter().filter_map(|entry| *Facts::made(entry, read)).collect()
}

impl Allocated {
    /// Writes that go with the object's own: the IPAddress objects.
    pub(crate) fn writes(&self, server: &Server) -> Vec<Write> {
        let chosen = self.chosen.iter().flat_map(|chosen| &chosen.own.addresses);
        if chosen.clone().next().is_none() && self.released.is_empty() {
            return Vec::new();
        }
        let Some(resource) = ip_addresses(server) else { return Vec::new() };
        let made = chosen.map(|address| {
            let object = ip_address(*address, &self.service);
            storage::put(server, &resource, &address.to_string(), &object)
        });
        made.chain(self.released.iter().map(|address| release(&resource, *address))).collect()
    }

    /// For the write: a request may end while the store is still at it.
    pub(crate) fn held(&self) -> Option<Held> {
        self.chosen.clone().map(|chosen| chosen as Held)
    }
}

impl Drop for Chosen {
    fn drop(&mut self) {
        let mut held = self.held.lock().unwrap_or_else(PoisonError::into_inner);
        held.addresses.retain(|address| !self.own.addresses.contains(address));
        held.ports.retain(|port| !self.own.ports.contains(port));
    }
}

fn addresses(service: &Value) -> Vec<IpAddr> {
    let list = service.at(&["spec", "clusterIPs"]).and_then(Value::as_array);
    let mut texts: Vec<&str> = list.into_iter().flatten().filter_map(Value::as_str).collect();
    texts.push(service.str_at(&["spec", "clusterIP"]));
    texts.into_iter().filter_map(parse_ip_sloppy).collect()
}

/// Also the one for health checks.
fn node_ports(service: &Value) -> Vec<u16> {
    let list = service.at(&["spec", "ports"]).and_then(Value::as_array).into_iter().flatten();
    let health = service.at(&["spec", "healthCheckNodePort"]);
    let numbers = list.filter_map(|port| port.get("nodePort")).chain(health).filter_map(Value::as_u64);
    numbers.filter_map(|number| u16::try_from(number).ok()).filter(|port| *port > 0).collect()
}

fn is_service(target: &Target) -> bool {
    target.resource.is("", "services")
}

pub(crate) fn on_create(ctx: &Ctx, target: &Target, service: &mut Value) -> Result<Allocated, Status> {
    if !is_service(target) {
        return Ok(Allocated::default());
    }
    let all = service.at(&["spec", "clusterIPs"]).filter(|all| all.as_array().is_some_and(|all| !all.is_empty()));
    if let Some(all) = all.filter(|_| service.str_at(&["spec", "clusterIP"]).is_empty()) {
        let path = FieldPath::new("spec").child("clusterIPs");
        let error = FieldError::invalid(&path, all.clone(), "must be empty when `clusterIP` is not specified");
        return Err(Status::invalid(target.resource.gvk(), service.name(), &[error]));
    }
    choose(ctx, target, service, None)
}

pub(crate) fn on_update(
    ctx: &Ctx,
    target: &Target,
    subresource: &str,
    new: &mut Value,
    old: &Value,
) -> Result<Allocated, Status> {
    if !is_service(target) || !subresource.is_empty() || new.get("spec") == old.get("spec") {
        return Ok(Allocated::default());
    }
    choose(ctx, target, new, Some(old))
}

/// The IPAddress objects of a Service go with it.
pub(crate) fn on_delete(server: &Server, resource: &Resource, object: &Value) -> Vec<Write> {
    if !resource.is("", "services") {
        return Vec::new();
    }
    let Some(resource) = ip_addresses(server) else { return Vec::new() };
    let own: HashSet<IpAddr> = addresses(object).into_iter().collect();
    own.into_iter().map(|address| release(&resource, address)).collect()
}

fn ip_addresses(server: &Server) -> Option<Arc<Resource>> {
    server.resources().find("networking.k8s.io", "v1", "ipaddresses")
}

fn release(resource: &Resource, address: IpAddr) -> Write {
    Write::Delete { key: storage::key(resource, &address.to_string()) }
}

/// Source: `pkg/registry/core/service/ipallocator/ipallocator.go`.
fn ip_address(address: IpAddr, (namespace, name): &(String, String)) -> Value {
    let family = family_of(address);
    json!({
        "kind": "IPAddress", "apiVersion": "networking.k8s.io/v1",
        "metadata": {"name": address.to_string(), "uid": time::uid(), "generation": 1, "creationTimestamp": time::now_text(),
            "labels": {"ipaddress.kubernetes.io/ip-family": family, "ipaddress.kubernetes.io/managed-by": "ipallocator.k8s.io"}},
        "spec": {"parentRef": {"resource": "services", "namespace": namespace, "name": name}},
    })
}

fn choose(ctx: &Ctx, target: &Target, service: &mut Value, old: Option<&Value>) -> Result<Allocated, Status> {
    let allocator = &ctx.server.state.services;
    let (name, own) = (service.name().to_owned(), crate::registry::resources::item_name_of(service));
    let invalid = |errors: &[FieldError]| Status::invalid(target.resource.gvk(), &name, errors);
    // Two that look at the same time would choose the same.
    let mut held = allocator.held.lock().unwrap_or_else(PoisonError::into_inner);
    let kept = old.map(Taken::by).unwrap_or_default();
    let store = &*ctx.server.store;
    let mut taken = taken(&held, store, &own);
    taken.addresses.extend(reserved(store));
    let ranges = usable_ranges(store, &allocator.range);
    let mut choice = Choice { allocator, ranges, taken, kept, chosen: Taken::default() };
    choose_families(allocator, service, old).map_err(|errors| invalid(&errors))?;
    choice.address(service).map_err(|refused| refused.status(&invalid))?;
    choice.node_ports(service, old.is_none()).map_err(|refused| refused.status(&invalid))?;
    choice.health_port(service, old).map_err(|refused| refused.status(&invalid))?;
    let Choice { chosen, kept, .. } = choice;
    held.addresses.extend(&chosen.addresses);
    held.ports.extend(&chosen.ports);
    drop(held);
    let now: HashSet<IpAddr> = addresses(service).into_iter().collect();
    let released = kept.addresses.into_iter().filter(|address| !now.contains(address)).collect();
    let service = (service.namespace().to_owned(), name);
    let chosen = Arc::new(Chosen { own: chosen, held: Arc::clone(&allocator.held) });
    Ok(Allocated { chosen: Some(chosen), released, service })
}

fn family_of(address: IpAddr) -> &'static str {
    if address.is_ipv4() { "IPv4" } else { "IPv6" }
}

fn texts(service: &Value, field: &str) -> Vec<String> {
    let list = service.at(&["spec", field]).and_then(Value::as_array).into_iter().flatten();
    list.filter_map(Value::as_str).map(str::to_owned).collect()
}

/// The families that a Service is of, in a cluster of one family. Source: `initIPFamilyFields`.
fn choose_families(allocator: &Allocator, service: &mut Value, old: Option<&Value>) -> Result<(), Vec<FieldError>> {
    if service.str_at(&["spec", "type"]) == "ExternalName" {
        return Ok(());
    }
    let configured = family_of(allocator.range.addr());
    // Whoever makes the endpoints says what they are.
    let is_free = service.str_at(&["spec", "clusterIP"]) == HEADLESS
        && service.at(&["spec", "selector"]).and_then(Value::as_object).is_none_or(coracle_api_meta::Map::is_empty);
    let usual = if is_free { "RequireDualStack" } else { "SingleStack" };
    let policy_of = |service: &Value| service.at(&["spec", "ipFamilyPolicy"])?.as_str().map(str::to_owned);
    let policy = policy_of(service).or_else(|| old.and_then(policy_of)).unwrap_or_else(|| usual.to_owned());
    let (ips, mut families) = (texts(service, "clusterIPs"), texts(service, "ipFamilies"));
    let known = old.map(|old| texts(old, "ipFamilies")).unwrap_or_default();
    if policy == "SingleStack" && families == known {
        families.truncate(1);
    }
    let path = FieldPath::new("spec");
    let mut errors = policy_misfits(&policy, ips.len(), families.len(), known.len());
    for (index, ip) in ips.iter().enumerate().take(FAMILIES_MAX).skip(families.len()) {
        let Some(family) = parse_ip_sloppy(ip).map(family_of) else { break };
        if family == configured {
            families.push(family.to_owned());
        } else {
            let why = format!("{family} is not configured on this cluster");
            errors.push(FieldError::invalid(&path.child("clusterIPs").index(index), json!(ips), why));
        }
    }
    if errors.is_empty() && !is_free {
        if policy == "RequireDualStack" {
            let why = "this cluster is not configured for dual-stack services";
            errors.push(FieldError::invalid(&path.child("ipFamilyPolicy"), policy.as_str(), why));
        }
        for (index, family) in families.iter().enumerate().filter(|(_, family)| *family != configured) {
            let path = path.child("ipFamilies").index(index);
            errors.push(FieldError::invalid(&path, family.as_str(), "not configured on this cluster"));
        }
    }
    if !errors.is_empty() {
        return Err(errors);
    }
    if families.is_empty() {
        families.push(configured.to_owned());
    }
    if is_free && families.len() == 1 && policy != "SingleStack" {
        families.push(if families[0] == "IPv4" { "IPv6" } else { "IPv4" }.to_owned());
    }
    if let Some(spec) = service.get_mut("spec").and_then(Value::as_object_mut) {
        spec.insert("ipFamilyPolicy".to_owned(), policy.into());
        spec.insert("ipFamilies".to_owned(), json!(families));
    }
    Ok(())
}

/// What a policy says against how many addresses and families there are, and how many families there were.
fn policy_misfits(policy: &str, ips: usize, families: usize, before: usize) -> Vec<FieldError> {
    let is_single = policy == "SingleStack";
    let many = "must be 'RequireDualStack' or 'PreferDualStack' when multiple";
    let findings = [
        (
            !is_single && (1..before).contains(&families),
            "must be 'SingleStack' to release the secondary IP family".to_owned(),
        ),
        (is_single && ips == 2, format!("{many} cluster IPs are specified")),
        (is_single && families == 2, format!("{many} IP families are specified")),
    ];
    let path = FieldPath::new("spec").child("ipFamilyPolicy");
    findings.into_iter().filter(|(bad, _)| *bad).map(|(_, why)| FieldError::invalid(&path, policy, why)).collect()
}

/// Why nothing could be chosen.
enum Refused {
    /// What was asked for cannot be had.
    Field(FieldError),
    /// There is nothing left, or no such port for health checks.
    Other(String),
}

impl Refused {
    fn status(self, invalid: &dyn Fn(&[FieldError]) -> Status) -> Status {
        match self {
            Self::Field(error) => invalid(&[error]),
            Self::Other(why) => Status::internal(why),
        }
    }
}

/// What one Service gets.
struct Choice<'a> {
    allocator: &'a Allocator,
    /// That addresses may be from.
    ranges: Vec<IpNet>,
    /// By others.
    taken: Taken,
    /// What the Service had before.
    kept: Taken,
    chosen: Taken,
}

impl Choice<'_> {
    fn address(&mut self, service: &mut Value) -> Result<(), Refused> {
        if service.str_at(&["spec", "type"]) == "ExternalName" {
            return Ok(());
        }
        let (wanted, name) = (service.str_at(&["spec", "clusterIP"]).to_owned(), service.name().to_owned());
        let Some(spec) = service.get_mut("spec").and_then(Value::as_object_mut) else { return Ok(()) };
        if wanted == HEADLESS {
            spec.insert("clusterIPs".to_owned(), json!([HEADLESS]));
        } else if wanted.is_empty() {
            let server = first_address(&self.allocator.range);
            let free =
                self.ranges.iter().find_map(|range| free_address(range, &self.taken, server)).ok_or_else(|| {
                    Refused::Other(format!("failed to allocate a serviceIP for Service {name:?}: range is full"))
                })?;
            self.chosen.addresses.insert(free);
            spec.insert("clusterIP".to_owned(), free.to_string().into());
            spec.insert("clusterIPs".to_owned(), json!([free.to_string()]));
        } else {
            spec.entry("clusterIPs").or_insert_with(|| json!([wanted]));
            return self.asked_address(&wanted);
        }
        Ok(())
    }

    fn asked_address(&mut self, wanted: &str) -> Result<(), Refused> {
        // What is no address is for validation to refuse.
        let Some(address) = parse_ip_sloppy(wanted).filter(|address| !self.kept.addresses.contains(address)) else {
            return Ok(());
        };
        let why = if !self.ranges.iter().any(|range| is_usable(range, address)) {
            "the provided network does not match the current range"
        } else if self.taken.addresses.contains(&address) {
            "provided IP is already allocated"
        } else {
            self.chosen.addresses.insert(address);
            return Ok(());
        };
        let (path, why) =
            (FieldPath::new("spec").child("clusterIPs"), format!("failed to allocate IP {wanted}: {why}"));
        Err(Refused::Field(FieldError::invalid(&path, json!([wanted]), why)))
    }

    /// Ports of new Services that differ by protocol alone share a node port. Source: `initNodePorts`, `updateNodePorts`.
    fn node_ports(&mut self, service: &mut Value, is_new: bool) -> Result<(), Refused> {
        let kind = service.str_at(&["spec", "type"]).to_owned();
        let automatic = service.at(&["spec", "allocateLoadBalancerNodePorts"]).and_then(Value::as_bool).unwrap_or(true);
        let fills = kind == "NodePort" || (kind == "LoadBalancer" && automatic);
        if !matches!(kind.as_str(), "NodePort" | "LoadBalancer") {
            return Ok(());
        }
        let own: HashSet<u16> = node_ports(service).into_iter().collect();
        let list = service.get_mut("spec").and_then(|spec| spec.get_mut("ports")).and_then(Value::as_array_mut);
        let Some(list) = list else { return Ok(()) };
        let number = |port: &Value, field: &str| port.get(field).and_then(Value::as_i64).unwrap_or_default();
        let asked = list.iter().rev().map(|port| (number(port, "port"), number(port, "nodePort")));
        let mut shared: HashMap<i64, i64> = asked.filter(|(_, node_port)| is_new && *node_port != 0).collect();
        for (index, port) in list.iter_mut().enumerate() {
            let (of, mut wanted) = (number(port, "port"), number(port, "nodePort"));
            if wanted == 0 && !fills {
                continue;
            }
            let common = shared.get(&of).copied().unwrap_or_default();
            if wanted == 0 && common == 0 {
                let free = self.free_port(&own);
                wanted = free
                    .ok_or_else(|| Refused::Other("failed to allocate a nodePort: range is full".to_owned()))?
                    .into();
                if is_new {
                    shared.insert(of, wanted);
                }
            } else {
                wanted = if wanted == 0 { common } else { wanted };
                let again = !is_new || common == wanted;
                self.port(wanted, again).map_err(|why| {
                    let path = FieldPath::new("spec").child("ports").index(index).child("nodePort");
                    Refused::Field(FieldError::invalid(&path, wanted, why))
                })?;
            }
            port["nodePort"] = wanted.into();
        }
        Ok(())
    }

    /// Where load balancers ask whether this node has endpoints. Source: `allocHealthCheckNodePort`.
    fn health_port(&mut self, service: &mut Value, old: Option<&Value>) -> Result<(), Refused> {
        let is_local = service.str_at(&["spec", "externalTrafficPolicy"]) == "Local";
        let port_of = |service: &Value| service.at(&["spec", "healthCheckNodePort"]).and_then(Value::as_i64);
        let had = old.and_then(port_of).is_some_and(|port| port != 0);
        if had || !is_local || service.str_at(&["spec", "type"]) != "LoadBalancer" {
            return Ok(());
        }
        let wanted = port_of(service).unwrap_or_default();
        if wanted != 0 {
            return self.port(wanted, false).map_err(|why| {
                Refused::Other(format!("failed to allocate requested HealthCheck NodePort {wanted}: {why}"))
            });
        }
        let own = node_ports(service).into_iter().collect();
        let free = self.free_port(&own);
        let full = || Refused::Other("failed to allocate a HealthCheck NodePort 0: range is full".to_owned());
        service["spec"]["healthCheckNodePort"] = free.ok_or_else(full)?.into();
        Ok(())
    }

    /// Takes a port that was asked for; `again`: also one that the Service just got.
    fn port(&mut self, wanted: i64, again: bool) -> Result<(), String> {
        let range = &self.allocator.ports;
        let port = u16::try_from(wanted).unwrap_or_default();
        if self.kept.ports.contains(&port) || (again && self.chosen.ports.contains(&port)) {
            return Ok(());
        }
        if !range.contains(&port) {
            let valid = format!("{}-{}", range.start(), range.end());
            return Err(format!("provided port is not in the valid range. The range of valid ports is {valid}"));
        }
        if self.taken.ports.contains(&port) || !self.chosen.ports.insert(port) {
            return Err("provided port is already allocated".to_owned());
        }
        Ok(())
    }

    /// A port that nobody has, those included that the Service asks for itself.
    fn free_port(&mut self, own: &HashSet<u16>) -> Option<u16> {
        let range = &self.allocator.ports;
        let used = [&self.taken.ports, &self.kept.ports, &self.chosen.ports, own];
        let random = (0..RANDOM_TRIES).map(|_| rand::random_range(range.clone()));
        let free = random.chain(range.clone()).find(|port| !used.iter().any(|ports| ports.contains(port)))?;
        self.chosen.ports.insert(free);
        Some(free)
    }
}

/// In the range, and neither the network itself nor its broadcast address. Source: `PrefixContainsIP`.
pub(crate) fn is_usable(range: &IpNet, address: IpAddr) -> bool {
    range.contains(&address) && address != range.network() && (address.is_ipv6() || address != range.broadcast())
}

/// Random above the part of the range that is kept for addresses asked for by name (KEP-3070), then anywhere but at `server`.
fn free_address(range: &IpNet, taken: &Taken, server: IpAddr) -> Option<IpAddr> {
    let base = first_address(range);
    let bits = u32::from(range.max_prefix_len() - range.prefix_len()).min(20);
    let size = (1_u128 << bits).saturating_sub(2).max(1);
    let at = |offset: u128| match base {
        IpAddr::V4(first) => IpAddr::from((u32::from(first) + u32::try_from(offset).unwrap_or(0)).to_be_bytes()),
        IpAddr::V6(first) => IpAddr::from((u128::from(first) + offset).to_be_bytes()),
    };
    let reserved = (size / 16).clamp(16, 256).min(size / 2);
    let free = |address: &IpAddr| *address != server && !taken.addresses.contains(address);
    let random = (0..RANDOM_TRIES).map(|_| at(rand::random_range(reserved..size)));
    random.chain((reserved..size).map(at)).chain((0..reserved).map(at)).find(free)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_come_from_the_range_and_run_out() {
        let range: IpNet = "10.96.0.0/28".parse().expect("range");
        let mut taken = Taken::default();
        let mut seen = 0;
        while let Some(address) = free_address(&range, &taken, first_address(&range)) {
            assert!(range.contains(&address) && address != first_address(&range));
            assert!(taken.addresses.insert(address));
            seen += 1;
        }
        assert_eq!(seen, 13, "all but network, broadcast and the server's own");
        for (address, good) in [("10.96.0.0", false), ("10.96.0.1", true), ("10.96.0.15", false), ("10.96.0.16", false)]
        {
            assert_eq!(is_usable(&range, address.parse().expect("address")), good, "{address}");
        }
    }

    fn allocator() -> Allocator {
        Allocator { range: "10.96.0.0/24".parse().expect("range"), ports: 30000..=30009, held: Arc::default() }
    }

    /// The node ports of a Service, where `old` and others have some already.
    fn node_ports_of(ports: Value, old: Option<&Value>, taken: &[u16]) -> Result<Vec<u16>, String> {
        let allocator = allocator();
        let taken = Taken { ports: taken.iter().copied().collect(), ..Taken::default() };
        let kept = Taken { ports: old.map(node_ports).into_iter().flatten().collect(), ..Taken::default() };
        let mut choice = Choice { allocator: &allocator, ranges: Vec::new(), taken, kept, chosen: Taken::default() };
        let mut service = json!({"spec": {"type": "NodePort", "ports": ports}});
        match choice.node_ports(&mut service, old.is_none()) {
            Ok(()) => Ok(node_ports(&service)),
            Err(Refused::Field(error)) => Err(error.to_string()),
            Err(Refused::Other(why)) => Err(why),
        }
    }

    #[test]
    fn node_ports_are_of_all_protocols() {
        let port = |protocol: &str, port: u16, node_port: u16| json!({"protocol": protocol, "port": port, "nodePort": node_port});
        let both = node_ports_of(json!([port("TCP", 53, 0), port("UDP", 53, 0)]), None, &[]).expect("ports");
        assert_eq!(both[0], both[1], "one number for both protocols");
        let asked = node_ports_of(json!([port("TCP", 53, 0), port("UDP", 53, 30005)]), None, &[]);
        assert_eq!(asked, Ok(vec![30005, 30005]));
        let taken = node_ports_of(json!([port("UDP", 53, 30005)]), None, &[30005]);
        let said = "spec.ports[0].nodePort: Invalid value: 30005: provided port is already allocated";
        assert_eq!(taken, Err(said.to_owned()));
        let old = json!({"spec": {"ports": [port("TCP", 53, 30005), port("TCP", 54, 31000)]}});
        let kept = node_ports_of(json!([port("TCP", 53, 30005), port("TCP", 54, 31000)]), Some(&old), &[30005]);
        assert_eq!(kept, Ok(vec![30005, 31000]), "what a Service has is no longer asked for");
        let all: Vec<u16> = (30000..=30009).collect();
        let full = node_ports_of(json!([port("TCP", 53, 0)]), None, &all);
        assert_eq!(full, Err("failed to allocate a nodePort: range is full".to_owned()));
    }

    #[test]
    fn each_address_is_of_a_family_that_the_cluster_has() {
        let families = |spec: Value, old: Option<&Value>| {
            let mut service = json!({"spec": spec});
            choose_families(&allocator(), &mut service, old)
                .map(|()| service["spec"]["ipFamilyPolicy"].clone())
                .map_err(|errors| {
                    assert!(errors.len() <= FAMILIES_MAX, "{} findings", errors.len());
                    errors[0].to_string()
                })
        };
        let many = json!({"clusterIP": "fd00::1", "clusterIPs": vec!["fd00::1"; 50]});
        assert!(families(many, None).expect_err("no such family").starts_with("spec.clusterIPs[0]: "));
        let two = json!({"clusterIP": "10.96.0.9", "clusterIPs": ["10.96.0.9", "fd00::1"], "ipFamilies": ["IPv4"],
            "ipFamilyPolicy": "PreferDualStack"});
        let refused = families(two, None).expect_err("no such family");
        assert!(
            refused.starts_with("spec.clusterIPs[1]: ") && refused.ends_with("IPv6 is not configured on this cluster")
        );
        let old = json!({"spec": {"ipFamilyPolicy": "PreferDualStack", "ipFamilies": ["IPv4"]}});
        assert_eq!(families(json!({"clusterIP": "10.96.0.9"}), Some(&old)), Ok(json!("PreferDualStack")));
    }
}
