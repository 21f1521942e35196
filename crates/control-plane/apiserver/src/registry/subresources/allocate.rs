//! Allocates cluster IPs and node ports to Services. Allocations are read from the stored Services, so a crash leaks
//! nothing. In-flight requests of one server reserve theirs until they finish. Between servers, the Service's transaction
//! decides: it is conditional on the IPAddress objects and on guard keys for the ports.
//! Source: `pkg/registry/core/service/storage/alloc.go`, `pkg/registry/core/service/ipallocator`.

use std::collections::{HashMap, HashSet};
use std::net::IpAddr;
use std::ops::RangeInclusive;
use std::sync::{Arc, Mutex, PoisonError};

use coracle_api_meta::object::ObjectExt;
use coracle_api_meta::{FieldError, FieldPath, Status, Value};
use coracle_api_rules::formats::parse_ip_sloppy;
use coracle_fair_share::Shares;
use coracle_json::json;
use coracle_store::{Guard, Store, Write};
use ipnet::IpNet;

use super::allocation_index::{AllocationIndex, Claim};
use crate::config::Config;
use crate::registry::guards::SideEffects;
use crate::registry::{Ctx, Registry};
use crate::storage::resources::{Resource, Target, object_key};
use crate::storage::service_ranges::{first_address, usable_ranges};
use crate::{storage, time};

/// Random probes before a linear scan of the range.
const RANDOM_TRIES: usize = 32;
const HEADLESS: &str = "None";
/// The number of IP families. Validation rejects further addresses, and every error quotes the whole list.
const FAMILIES_MAX: usize = 2;
/// Node ports share this many guard keys, which keeps any Service within etcd's 128 operations per transaction.
const PORT_GUARDS: u16 = 64;

#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct Taken {
    addresses: HashSet<IpAddr>,
    /// A node port is taken for all protocols.
    ports: HashSet<u16>,
}

pub(crate) struct Allocator {
    range: IpNet,
    secondary_range: Option<IpNet>,
    ports: RangeInclusive<u16>,
    held: Arc<Mutex<Taken>>,
    stored: AllocationIndex,
}

/// The allocations and releases of one request.
#[derive(Default)]
pub(crate) struct Allocated {
    chosen: Option<Arc<Reservation>>,
    released: Vec<IpAddr>,
    /// Namespace and name.
    service: (String, String),
}

/// Reserves addresses and ports until dropped.
struct Reservation {
    claimed: Taken,
    held: Arc<Mutex<Taken>>,
}

impl Allocator {
    /// Frees what is kept for deleted Services.
    pub(crate) fn catch_up(&self, store: &dyn Store) {
        self.stored.catch_up(store);
    }

    pub(crate) fn new(config: &Config) -> Self {
        Self {
            range: config.service_cidr,
            secondary_range: config.secondary_service_cidr,
            ports: config.node_ports.clone(),
            held: Arc::default(),
            stored: AllocationIndex::default(),
        }
    }

    /// Returns the configured range of each IP family, the primary one first.
    pub(crate) fn ranges(&self) -> impl Iterator<Item = IpNet> {
        [self.range].into_iter().chain(self.secondary_range).map(|range| range.trunc())
    }

    /// A namespace may have all node ports while no other has any. `reserved` are those of writes in flight.
    fn has_ports_for(&self, namespace: &str, count: usize, stored: &Shares, reserved: usize) -> bool {
        let capacity = self.ports.len().saturating_sub(reserved) as u64;
        // A port can be both reserved and stored for a moment, so the allocation itself says whether the range is full.
        let capacity = capacity.max(stored.total() + count as u64);
        stored.held(namespace) == stored.total() || stored.leaves_room(namespace, count as u64, capacity)
    }

    /// Returns the configured ranges whose IP family has no free address, also in the ranges of ServiceCIDRs.
    pub(crate) fn full_ranges(&self, store: &dyn Store) -> Vec<IpNet> {
        let taken = Taken { addresses: self.addresses(store), ..Taken::default() };
        let has_room = |range: &IpNet| free_address(range, &|claim| taken.contains(claim), first_address(&self.range));
        self.ranges().filter(|range| usable_ranges(store, range).iter().find_map(has_room).is_none()).collect()
    }

    /// Returns the addresses that are allocated or reserved.
    pub(crate) fn addresses(&self, store: &dyn Store) -> HashSet<IpAddr> {
        let held = self.held.lock().unwrap_or_else(PoisonError::into_inner);
        self.stored.lock(store).addresses().chain(held.addresses.iter().copied()).collect()
    }
}

impl Taken {
    /// Returns the allocations of a Service.
    fn by(service: &Value) -> Self {
        Self { addresses: addresses(service).into_iter().collect(), ports: node_ports(service).into_iter().collect() }
    }

    fn contains(&self, claim: Claim) -> bool {
        match claim {
            Claim::Address(address) => self.addresses.contains(&address),
            Claim::Port(port) => self.ports.contains(&port),
        }
    }

    fn claims(&self) -> impl Iterator<Item = Claim> {
        self.addresses.iter().copied().map(Claim::Address).chain(self.ports.iter().copied().map(Claim::Port))
    }
}

impl Allocated {
    /// Returns what to commit with the Service, or `None` if another server has allocated a chosen value meanwhile.
    pub(crate) fn side_effects(&self, registry: &Registry) -> Option<SideEffects> {
        let mut effects = SideEffects::default();
        let Some(chosen) = &self.chosen else { return Some(effects) };
        let store = &*registry.store;
        let resource = ip_addresses(registry);
        for claim in chosen.claimed.claims() {
            match (claim, &resource) {
                (Claim::Address(address), Some(resource)) => {
                    let object = ip_address(address, &self.service);
                    effects.put_if_unchanged(
                        store,
                        storage::put(&registry.storage, resource, &address.to_string(), &object),
                    );
                }
                (Claim::Address(_), None) => effects.guard(store, "cluster-ips"),
                (Claim::Port(port), _) => effects.guard(store, &format!("node-ports/{}", port % PORT_GUARDS)),
            }
        }
        // etcd writes a second IPAddress before its Service, so that object alone does not decide between two servers.
        if store.is_shared() && registry.services.secondary_range.is_some() && !chosen.claimed.addresses.is_empty() {
            effects.guard(store, "cluster-ips");
        }
        if let Some(resource) = &resource {
            effects.writes.extend(self.released.iter().map(|address| release(resource, *address)));
        }
        // Checked last, so that an allocation that this misses fails one of the conditions.
        let stored = registry.services.stored.lock(store);
        let key = object_key(&self.service.0, &self.service.1);
        (!chosen.claimed.claims().any(|claim| stored.is_taken(store, claim, &key))).then_some(effects)
    }

    /// Returns the reservation for the store to hold, because a request can be cancelled during its commit.
    pub(crate) fn held(&self) -> Option<Guard> {
        self.chosen.clone().map(|chosen| chosen as Guard)
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        let mut held = self.held.lock().unwrap_or_else(PoisonError::into_inner);
        held.addresses.retain(|address| !self.claimed.addresses.contains(address));
        held.ports.retain(|port| !self.claimed.ports.contains(port));
    }
}

pub(super) fn addresses(service: &Value) -> Vec<IpAddr> {
    let list = service.at(&["spec", "clusterIPs"]).and_then(Value::as_array);
    let mut strings: Vec<&str> = list.into_iter().flatten().filter_map(Value::as_str).collect();
    strings.push(service.str_at(&["spec", "clusterIP"]));
    strings.into_iter().filter_map(parse_ip_sloppy).collect()
}

/// Returns whether a Service's type has node ports. An ExternalName Service may name any, and holds none.
fn has_node_ports(service: &Value) -> bool {
    matches!(service.str_at(&["spec", "type"]), "NodePort" | "LoadBalancer")
}

/// Returns the node ports that a Service holds, including the health check port.
pub(super) fn node_ports(service: &Value) -> Vec<u16> {
    node_ports_with(service, service.at(&["spec", "healthCheckNodePort"]))
}

/// Returns the node ports that a Service holds for `spec.ports`, and `health`.
fn node_ports_with(service: &Value, health: Option<&Value>) -> Vec<u16> {
    if !has_node_ports(service) {
        return Vec::new();
    }
    let list = service.at(&["spec", "ports"]).and_then(Value::as_array).into_iter().flatten();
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

/// Returns the writes that delete a Service's IPAddress objects.
pub(crate) fn on_delete(registry: &Registry, resource: &Resource, object: &Value) -> Vec<Write> {
    if !resource.is("", "services") {
        return Vec::new();
    }
    let Some(resource) = ip_addresses(registry) else { return Vec::new() };
    let assigned: HashSet<IpAddr> = addresses(object).into_iter().collect();
    assigned.into_iter().map(|address| release(&resource, address)).collect()
}

fn ip_addresses(registry: &Registry) -> Option<Arc<Resource>> {
    registry.storage.resources().find("networking.k8s.io", "v1", "ipaddresses")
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
    let allocator = &ctx.registry.services;
    let name = service.name().to_owned();
    let key = crate::storage::resources::object_key_of(service);
    let invalid = |errors: &[FieldError]| Status::invalid(target.resource.gvk(), &name, errors);
    let errors = coracle_api_rules::validate_cluster_ips(target.resource.kubernetes, service, old);
    if !errors.is_empty() {
        return Err(invalid(&errors));
    }

    // Hold the lock throughout, or concurrent requests could choose the same value.
    let mut held = allocator.held.lock().unwrap_or_else(PoisonError::into_inner);
    let previous = old.map(Taken::by).unwrap_or_default();
    let store = &*ctx.registry.store;
    let stored = allocator.stored.lock(store);
    let is_taken = |claim| held.contains(claim) || stored.is_taken(store, claim, &key);
    let ranges = allocator.ranges().flat_map(|range| usable_ranges(store, &range)).collect();
    let mut allocation = Allocation { allocator, ranges, is_taken: &is_taken, previous, chosen: Taken::default() };
    choose_families(allocator, service, old).map_err(|errors| invalid(&errors))?;
    // Validation rejects a changed cluster IP, whether or not the new one is free.
    let old_primary = old.map_or("", |old| old.str_at(&["spec", "clusterIP"]));
    if old_primary.is_empty() || old_primary == service.str_at(&["spec", "clusterIP"]) {
        allocation.address(service).map_err(|error| error.status(&invalid))?;
    }
    allocation.node_ports(service, old).map_err(|error| error.status(&invalid))?;
    allocation.health_port(service, old).map_err(|error| error.status(&invalid))?;
    let Allocation { chosen, previous, ranges, .. } = allocation;
    if !chosen.addresses.iter().all(|address| stored.has_address_for(&key, &pool_of(*address, &ranges))) {
        let message = "the namespace has its share of cluster IPs, and the rest is kept for other namespaces";
        return Err(Status::forbidden(target.resource.gvr(), &name, message));
    }
    let added =
        if chosen.ports.is_empty() { 0 } else { Taken::by(service).ports.len().saturating_sub(previous.ports.len()) };
    if added > 0 && !allocator.has_ports_for(service.namespace(), added, &stored.port_shares(), held.ports.len()) {
        let message = "the namespace has its share of node ports, and the rest is kept for other namespaces";
        return Err(Status::forbidden(target.resource.gvr(), &name, message));
    }
    drop(stored);
    held.addresses.extend(&chosen.addresses);
    held.ports.extend(&chosen.ports);
    drop(held);
    let now: HashSet<IpAddr> = addresses(service).into_iter().collect();
    let released = previous.addresses.into_iter().filter(|address| !now.contains(address)).collect();
    let service = (service.namespace().to_owned(), name);
    let chosen = Arc::new(Reservation { claimed: chosen, held: Arc::clone(&allocator.held) });
    Ok(Allocated { chosen: Some(chosen), released, service })
}

/// Returns the ranges of an address's family, merged where they overlap.
fn pool_of(address: IpAddr, ranges: &[IpNet]) -> Vec<IpNet> {
    IpNet::aggregate(&ranges.iter().copied().filter(|range| range.addr().is_ipv4() == address.is_ipv4()).collect())
}

/// Returns how many addresses of a range are allocated automatically.
pub(super) fn address_count(range: &IpNet) -> u64 {
    let bits = (range.max_prefix_len() - range.prefix_len()).min(20);
    (1_u64 << bits).saturating_sub(2).max(1)
}

fn family_of(address: IpAddr) -> &'static str {
    if address.is_ipv4() { "IPv4" } else { "IPv6" }
}

fn texts(service: &Value, field: &str) -> Vec<String> {
    let list = service.at(&["spec", field]).and_then(Value::as_array).into_iter().flatten();
    list.filter_map(Value::as_str).map(str::to_owned).collect()
}

/// Returns whether an update leaves the families of a `PreferDualStack` Service alone, which then gains none.
/// Source: `isMatchingPreferDualStackClusterIPFields`.
fn keeps_preferred_families(service: &Value, old: &Value) -> bool {
    let is_same = |field: &&str| service.at(&["spec", *field]) == old.at(&["spec", *field]);
    service.str_at(&["spec", "ipFamilyPolicy"]) == "PreferDualStack"
        && ["type", "ipFamilyPolicy", "clusterIPs", "ipFamilies"].iter().all(is_same)
}

/// Defaults and validates the IP families of a Service. Source: `initIPFamilyFields`.
fn choose_families(allocator: &Allocator, service: &mut Value, old: Option<&Value>) -> Result<(), Vec<FieldError>> {
    let is_kept = old.is_some_and(|old| keeps_preferred_families(service, old));
    if is_kept || service.str_at(&["spec", "type"]) == "ExternalName" {
        return Ok(());
    }
    let configured: Vec<&str> = allocator.ranges().map(|range| family_of(range.addr())).collect();
    // Such a Service's families depend only on its manually managed endpoints.
    let is_selectorless_headless = service.str_at(&["spec", "clusterIP"]) == HEADLESS
        && service.at(&["spec", "selector"]).and_then(Value::as_object).is_none_or(coracle_api_meta::Map::is_empty);
    let default_policy = if is_selectorless_headless { "RequireDualStack" } else { "SingleStack" };
    let policy_of = |service: &Value| service.at(&["spec", "ipFamilyPolicy"])?.as_str().map(str::to_owned);
    let policy = policy_of(service).or_else(|| old.and_then(policy_of)).unwrap_or_else(|| default_policy.to_owned());
    let [(ips, old_ips), (mut families, old_families)] = ["clusterIPs", "ipFamilies"].map(|field| {
        let mut now = texts(service, field);
        let before = old.map(|old| texts(old, field)).unwrap_or_default();
        if policy == "SingleStack" && now == before {
            now.truncate(1);
        }
        (now, before.len())
    });
    let path = FieldPath::new("spec");
    let mut errors = policy_errors(&policy, (ips.len(), old_ips), (families.len(), old_families));
    for (index, ip) in ips.iter().enumerate().take(FAMILIES_MAX).skip(families.len()) {
        let Some(family) = parse_ip_sloppy(ip).map(family_of) else { break };
        if configured.contains(&family) {
            families.push(family.to_owned());
        } else {
            let message = format!("{family} is not configured on this cluster");
            errors.push(FieldError::invalid(&path.child("clusterIPs").index(index), json!(ips), message));
        }
    }
    let is_dual_stack = configured.len() == FAMILIES_MAX;
    if errors.is_empty() && !is_selectorless_headless {
        if policy == "RequireDualStack" && !is_dual_stack {
            let message = "this cluster is not configured for dual-stack services";
            errors.push(FieldError::invalid(&path.child("ipFamilyPolicy"), policy.as_str(), message));
        }
        for (index, family) in families.iter().enumerate().filter(|(_, family)| !configured.contains(&family.as_str()))
        {
            let path = path.child("ipFamilies").index(index);
            errors.push(FieldError::invalid(&path, family.as_str(), "not configured on this cluster"));
        }
    }
    if !errors.is_empty() {
        return Err(errors);
    }
    if families.is_empty() {
        families.push(family_of(allocator.range.addr()).to_owned());
    }
    if (is_selectorless_headless || is_dual_stack) && families.len() == 1 && policy != "SingleStack" {
        families.push(if families[0] == "IPv4" { "IPv6" } else { "IPv4" }.to_owned());
    }
    if let Some(spec) = service.get_mut("spec").and_then(Value::as_object_mut) {
        spec.insert("ipFamilyPolicy".to_owned(), policy.into());
        spec.insert("ipFamilies".to_owned(), json!(families));
        if (1..old_ips).contains(&ips.len()) {
            spec.insert("clusterIPs".to_owned(), json!(ips));
        }
    }
    Ok(())
}

/// Validates `ipFamilyPolicy` against the new and the previous number of addresses and of families.
fn policy_errors(policy: &str, ips: (usize, usize), families: (usize, usize)) -> Vec<FieldError> {
    let is_single = policy == "SingleStack";
    let is_reduced = |(now, before): (usize, usize)| (1..before).contains(&now);
    let release = "must be 'SingleStack' to release the secondary";
    let many = "must be 'RequireDualStack' or 'PreferDualStack' when multiple";
    let checks = [
        (!is_single && is_reduced(ips), format!("{release} cluster IP")),
        (!is_single && is_reduced(families), format!("{release} IP family")),
        (is_single && ips.0 == 2, format!("{many} cluster IPs are specified")),
        (is_single && families.0 == 2, format!("{many} IP families are specified")),
    ];
    let path = FieldPath::new("spec").child("ipFamilyPolicy");
    checks.into_iter().filter(|(bad, _)| *bad).map(|(_, message)| FieldError::invalid(&path, policy, message)).collect()
}

/// An allocation failure.
enum AllocationError {
    /// The requested value is unavailable.
    Field(FieldError),
    /// The range is full, or the health check port is unavailable.
    Other(String),
}

impl AllocationError {
    fn status(self, invalid: &dyn Fn(&[FieldError]) -> Status) -> Status {
        match self {
            Self::Field(error) => invalid(&[error]),
            Self::Other(cause) => Status::internal(cause),
        }
    }
}

/// An allocation in progress for one Service.
struct Allocation<'a> {
    allocator: &'a Allocator,
    /// The ranges to allocate addresses from.
    ranges: Vec<IpNet>,
    /// Returns whether a value is unavailable to this Service.
    is_taken: &'a dyn Fn(Claim) -> bool,
    /// Already allocated to this Service.
    previous: Taken,
    chosen: Taken,
}

impl Allocation<'_> {
    fn address(&mut self, service: &mut Value) -> Result<(), AllocationError> {
        if service.str_at(&["spec", "type"]) == "ExternalName" {
            return Ok(());
        }
        let primary = service.str_at(&["spec", "clusterIP"]).to_owned();
        let mut ips = texts(service, "clusterIPs");
        if primary == HEADLESS {
            // Validation rejects any other list.
            if ips.is_empty() {
                service["spec"]["clusterIPs"] = json!([HEADLESS]);
            }
            return Ok(());
        }
        if primary.is_empty() || ips.is_empty() {
            ips = Some(primary.clone()).filter(|primary| !primary.is_empty()).into_iter().collect();
        }
        for (index, family) in texts(service, "ipFamilies").iter().enumerate().take(FAMILIES_MAX) {
            match ips.get(index) {
                Some(requested) => self.requested_address(requested, &ips)?,
                None => ips.push(self.free_address(family, service.name())?.to_string()),
            }
        }
        if let Some(first) = ips.first().filter(|_| primary.is_empty()) {
            service["spec"]["clusterIP"] = first.as_str().into();
        }
        service["spec"]["clusterIPs"] = json!(ips);
        Ok(())
    }

    fn free_address(&mut self, family: &str, name: &str) -> Result<IpAddr, AllocationError> {
        let server = first_address(&self.allocator.range);
        let mut ranges = self.ranges.iter().filter(|range| family_of(range.addr()) == family);
        let free = ranges.find_map(|range| free_address(range, self.is_taken, server)).ok_or_else(|| {
            AllocationError::Other(format!("failed to allocate a serviceIP for Service {name:?}: range is full"))
        })?;
        self.chosen.addresses.insert(free);
        Ok(free)
    }

    /// `all` are the Service's addresses, for the error.
    fn requested_address(&mut self, requested: &str, all: &[String]) -> Result<(), AllocationError> {
        // Validation rejects an unparsable address.
        let Some(address) = parse_ip_sloppy(requested).filter(|address| !self.previous.addresses.contains(address))
        else {
            return Ok(());
        };
        let message = if !self.ranges.iter().any(|range| is_usable(range, address)) {
            "the provided network does not match the current range"
        } else if (self.is_taken)(Claim::Address(address)) {
            "provided IP is already allocated"
        } else {
            self.chosen.addresses.insert(address);
            return Ok(());
        };
        let path = FieldPath::new("spec").child("clusterIPs");
        let message = format!("failed to allocate IP {requested}: {message}");
        Err(AllocationError::Field(FieldError::invalid(
            &path,
            json!(all[..all.len().min(FAMILIES_MAX)].to_vec()),
            message,
        )))
    }

    /// Allocates node ports. In a new Service, ports that differ only by protocol share one.
    /// Source: `initNodePorts`, `updateNodePorts`.
    fn node_ports(&mut self, service: &mut Value, old: Option<&Value>) -> Result<(), AllocationError> {
        if !has_node_ports(service) {
            return Ok(());
        }
        let is_new = old.is_none();
        let kept: HashSet<i64> = old.into_iter().flat_map(|old| node_ports_with(old, None)).map(i64::from).collect();
        let automatic = service.at(&["spec", "allocateLoadBalancerNodePorts"]).and_then(Value::as_bool).unwrap_or(true);
        let fills = automatic || service.str_at(&["spec", "type"]) == "NodePort";
        let claimed: HashSet<u16> = node_ports(service).into_iter().collect();
        let list = service.get_mut("spec").and_then(|spec| spec.get_mut("ports")).and_then(Value::as_array_mut);
        let Some(list) = list else { return Ok(()) };
        let number = |port: &Value, field: &str| port.get(field).and_then(Value::as_i64).unwrap_or_default();
        let requested = list.iter().rev().map(|port| (number(port, "port"), number(port, "nodePort")));
        let mut shared: HashMap<i64, i64> = requested.filter(|(_, node_port)| is_new && *node_port != 0).collect();
        for (index, port) in list.iter_mut().enumerate() {
            let port_number = number(port, "port");
            let mut desired = number(port, "nodePort");
            if (desired == 0 && !fills) || kept.contains(&desired) {
                continue;
            }
            let common = shared.get(&port_number).copied().unwrap_or_default();
            if desired == 0 && common == 0 {
                let free = self.free_port(&claimed);
                desired = free
                    .ok_or_else(|| AllocationError::Other("failed to allocate a nodePort: range is full".to_owned()))?
                    .into();
                if is_new {
                    shared.insert(port_number, desired);
                }
            } else {
                desired = if desired == 0 { common } else { desired };
                let again = !is_new || common == desired;
                self.port(desired, again).map_err(|message| {
                    let path = FieldPath::new("spec").child("ports").index(index).child("nodePort");
                    AllocationError::Field(FieldError::invalid(&path, desired, message))
                })?;
            }
            port["nodePort"] = desired.into();
        }
        Ok(())
    }

    /// Allocates the port on which load balancers check whether a node has local endpoints.
    /// Source: `allocHealthCheckNodePort`.
    fn health_port(&mut self, service: &mut Value, old: Option<&Value>) -> Result<(), AllocationError> {
        let is_local = service.str_at(&["spec", "externalTrafficPolicy"]) == "Local";
        let port_of = |service: &Value| service.at(&["spec", "healthCheckNodePort"]).and_then(Value::as_i64);
        let had = old.and_then(port_of).is_some_and(|port| port != 0);
        if had || !is_local || service.str_at(&["spec", "type"]) != "LoadBalancer" {
            return Ok(());
        }
        let requested = port_of(service).unwrap_or_default();
        if requested != 0 {
            return self.port(requested, false).map_err(|error| {
                AllocationError::Other(format!(
                    "failed to allocate requested HealthCheck NodePort {requested}: {error}"
                ))
            });
        }
        let claimed = node_ports(service).into_iter().collect();
        let free = self.free_port(&claimed);
        let full = || AllocationError::Other("failed to allocate a HealthCheck NodePort 0: range is full".to_owned());
        service["spec"]["healthCheckNodePort"] = free.ok_or_else(full)?.into();
        Ok(())
    }

    /// Allocates a requested port. `again` allows one that this Service was just given.
    fn port(&mut self, requested: i64, again: bool) -> Result<(), String> {
        let range = &self.allocator.ports;
        let port = u16::try_from(requested).unwrap_or_default();
        if again && self.chosen.ports.contains(&port) {
            return Ok(());
        }
        if !range.contains(&port) {
            let valid = format!("{}-{}", range.start(), range.end());
            return Err(format!("provided port is not in the valid range. The range of valid ports is {valid}"));
        }
        if self.previous.ports.contains(&port) || (self.is_taken)(Claim::Port(port)) || !self.chosen.ports.insert(port)
        {
            return Err("provided port is already allocated".to_owned());
        }
        Ok(())
    }

    /// Allocates a free port, avoiding those that the Service requests explicitly.
    fn free_port(&mut self, claimed: &HashSet<u16>) -> Option<u16> {
        let range = &self.allocator.ports;
        let used = [&self.previous.ports, &self.chosen.ports, claimed];
        let random = (0..RANDOM_TRIES).map(|_| rand::random_range(range.clone()));
        let is_free =
            |port: &u16| !used.iter().any(|ports| ports.contains(port)) && !(self.is_taken)(Claim::Port(*port));
        let free = random.chain(range.clone()).find(is_free)?;
        self.chosen.ports.insert(free);
        Some(free)
    }
}

/// Returns whether the address is in the range and is neither its network nor its broadcast address.
/// Source: `PrefixContainsIP`.
pub(crate) fn is_usable(range: &IpNet, address: IpAddr) -> bool {
    range.contains(&address) && address != range.network() && (address.is_ipv6() || address != range.broadcast())
}

/// Picks a random address above the band reserved for static allocation (KEP-3070), falling back to any but `server`.
fn free_address(range: &IpNet, is_taken: &dyn Fn(Claim) -> bool, registry: IpAddr) -> Option<IpAddr> {
    let base = first_address(range);
    let size = u128::from(address_count(range));
    let at = |offset: u128| match base {
        IpAddr::V4(first) => IpAddr::from((u32::from(first) + u32::try_from(offset).unwrap_or(0)).to_be_bytes()),
        IpAddr::V6(first) => IpAddr::from((u128::from(first) + offset).to_be_bytes()),
    };
    let reserved = (size / 16).clamp(16, 256).min(size / 2);
    let free = |address: &IpAddr| *address != registry && !is_taken(Claim::Address(*address));
    let random = (0..RANDOM_TRIES).map(|_| at(rand::random_range(reserved..size)));
    random.chain((reserved..size).map(at)).chain((0..reserved).map(at)).find(free)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn allocates_addresses_until_the_range_is_full() {
        let range: IpNet = "10.96.0.0/28".parse().expect("range");
        let mut taken = Taken::default();
        let mut seen = 0;
        while let Some(address) = free_address(&range, &|claim| taken.contains(claim), first_address(&range)) {
            assert!(range.contains(&address) && address != first_address(&range));
            assert!(taken.addresses.insert(address));
            seen += 1;
        }
        assert_eq!(seen, 13, "all but network, broadcast and the server's own");
        for (address, valid) in
            [("10.96.0.0", false), ("10.96.0.1", true), ("10.96.0.15", false), ("10.96.0.16", false)]
        {
            assert_eq!(is_usable(&range, address.parse().expect("address")), valid, "{address}");
        }
    }

    fn allocator() -> Allocator {
        Allocator {
            range: "10.96.0.0/24".parse().expect("range"),
            secondary_range: None,
            ports: 30000..=30009,
            held: Arc::default(),
            stored: AllocationIndex::default(),
        }
    }

    /// Allocates the node ports of a Service, given its previous version and the ports of other Services.
    fn node_ports_of(ports: Value, old: Option<&Value>, taken: &[u16]) -> Result<Vec<u16>, String> {
        let allocator = allocator();
        let taken = Taken { ports: taken.iter().copied().collect(), ..Taken::default() };
        let previous = Taken { ports: old.map(node_ports).into_iter().flatten().collect(), ..Taken::default() };
        let is_taken = &|claim| taken.contains(claim);
        let mut allocation =
            Allocation { allocator: &allocator, ranges: Vec::new(), is_taken, previous, chosen: Taken::default() };
        let mut service = json!({"spec": {"type": "NodePort", "ports": ports}});
        match allocation.node_ports(&mut service, old) {
            Ok(()) => Ok(node_ports(&service)),
            Err(AllocationError::Field(error)) => Err(error.to_string()),
            Err(AllocationError::Other(cause)) => Err(cause),
        }
    }

    #[test]
    fn node_ports_are_shared_across_protocols() {
        let port = |protocol: &str, port: u16, node_port: u16| json!({"protocol": protocol, "port": port, "nodePort": node_port});
        let both = node_ports_of(json!([port("TCP", 53, 0), port("UDP", 53, 0)]), None, &[]).expect("ports");
        assert_eq!(both[0], both[1], "one number for both protocols");
        let requested = node_ports_of(json!([port("TCP", 53, 0), port("UDP", 53, 30005)]), None, &[]);
        assert_eq!(requested, Ok(vec![30005, 30005]));
        let taken = node_ports_of(json!([port("UDP", 53, 30005)]), None, &[30005]);
        let expected = "spec.ports[0].nodePort: Invalid value: 30005: provided port is already allocated";
        assert_eq!(taken, Err(expected.to_owned()));
        let old = json!({"spec": {"type": "NodePort", "ports": [port("TCP", 53, 30005), port("TCP", 54, 31000)]}});
        let previous = node_ports_of(json!([port("TCP", 53, 30005), port("TCP", 54, 31000)]), Some(&old), &[30005]);
        assert_eq!(previous, Ok(vec![30005, 31000]), "existing ports are not reallocated");
        let all: Vec<u16> = (30000..=30009).collect();
        let full = node_ports_of(json!([port("TCP", 53, 0)]), None, &all);
        assert_eq!(full, Err("failed to allocate a nodePort: range is full".to_owned()));
    }

    #[test]
    fn a_health_check_port_does_not_become_a_node_port() {
        let ports = |node_port: u16| json!([{"port": 80, "nodePort": node_port}]);
        let old = |node_port| json!({"spec": {"type": "LoadBalancer", "ports": ports(node_port), "healthCheckNodePort": 30001}});

        let refused = node_ports_of(ports(30001), Some(&old(30002)), &[]).expect_err("it has a purpose");
        assert!(refused.ends_with("provided port is already allocated"), "{refused}");
        assert_eq!(node_ports_of(ports(30001), Some(&old(30001)), &[]), Ok(vec![30001]), "stored by an older release");
    }

    /// Allocates the addresses of a Service in a dual-stack cluster, and returns its spec.
    fn dual_stack(spec: Value, old: Option<&Value>) -> Result<Value, String> {
        let allocator = Allocator { secondary_range: "fd00::/120".parse().ok(), ..allocator() };
        let mut service = json!({"spec": spec});
        let old = old.map(|spec| json!({"spec": spec}));
        choose_families(&allocator, &mut service, old.as_ref()).map_err(|errors| errors[0].to_string())?;
        let ranges = allocator.ranges().collect();
        let previous = old.as_ref().map(Taken::by).unwrap_or_default();
        let mut allocation =
            Allocation { allocator: &allocator, ranges, is_taken: &|_| false, previous, chosen: Taken::default() };
        allocation.address(&mut service).map_err(|_| "not allocated".to_owned())?;
        Ok(service["spec"].clone())
    }

    #[test]
    fn services_gain_and_lose_a_second_family() {
        let families = |spec: &Value| -> Vec<&str> {
            let ips = texts(&json!({"spec": spec}), "clusterIPs");
            ips.iter().filter_map(|ip| parse_ip_sloppy(ip)).map(family_of).collect()
        };
        let with = |spec: &Value, field: &str, value: Value| {
            let mut spec = spec.clone();
            spec[field] = value;
            spec
        };
        assert_eq!(families(&dual_stack(json!({}), None).expect("the default")), ["IPv4"]);
        let single = dual_stack(json!({"ipFamilies": ["IPv6"]}), None).expect("IPv6");
        let dual = dual_stack(with(&single, "ipFamilyPolicy", json!("RequireDualStack")), Some(&single)).expect("both");
        assert_eq!((families(&dual), &dual["clusterIP"]), (vec!["IPv6", "IPv4"], &single["clusterIP"]));
        let reduced = dual_stack(with(&dual, "clusterIPs", single["clusterIPs"].clone()), Some(&dual));
        assert!(reduced.expect_err("still dual-stack").ends_with("to release the secondary cluster IP"));
        assert_eq!(dual_stack(with(&dual, "ipFamilyPolicy", json!("SingleStack")), Some(&dual)), Ok(single.clone()));
        let older = with(&single, "ipFamilyPolicy", json!("PreferDualStack"));
        assert_eq!(dual_stack(older.clone(), Some(&older)), Ok(older), "created before the second family");
        let outside = json!({"ipFamilyPolicy": "PreferDualStack", "clusterIP": "10.96.0.9", "clusterIPs": ["10.96.0.9", "fd01::9"]});
        assert_eq!(dual_stack(outside, None), Err("not allocated".to_owned()));
    }

    #[test]
    fn rejects_unconfigured_ip_families() {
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
        let error = families(two, None).expect_err("no such family");
        assert!(error.starts_with("spec.clusterIPs[1]: ") && error.ends_with("IPv6 is not configured on this cluster"));
        let old = json!({"spec": {"ipFamilyPolicy": "PreferDualStack", "ipFamilies": ["IPv4"]}});
        assert_eq!(families(json!({"clusterIP": "10.96.0.9"}), Some(&old)), Ok(json!("PreferDualStack")));
    }
}
