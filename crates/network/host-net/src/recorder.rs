//! A fake host for tests, which records the calls that it gets.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::sync::{Mutex, MutexGuard, PoisonError};

use async_trait::async_trait;
use coracle_nft::{Change, Family, Proto, TableNames};
use coracle_plan_host::Host;
use coracle_plan_host::forwarding::{Chain, Exceptions, Policy};
use ipnet::IpNet;
use tokio::sync::mpsc;

use crate::host::{Admitted, BridgeSpec, DeviceRoute, Flow, HostNet, PodAttachment, PodInterface, Port, VethSpec};
use crate::{HostAccess, Opening, Result, RouteEntry, RouteTable, RulesetEvent, RulesetEvents, TrackedFlow};

/// Succeeds at everything and logs a line for each call that changes something.
#[derive(Default)]
pub struct Recorder {
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    lines: Vec<String>,
    ports: BTreeMap<String, BTreeSet<String>>,
    sysctls: BTreeMap<String, String>,
    tables: BTreeSet<String>,
    forward_chains: BTreeMap<Family, Chain>,
    changes: Vec<(String, Vec<Change>)>,
    flows: Vec<Flow>,
    routes: Vec<DeviceRoute>,
    listeners: Vec<mpsc::Sender<RulesetEvent>>,
}

impl Recorder {
    /// Creates a host that has recorded no calls.
    pub fn new() -> Recorder {
        Recorder::default()
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn record(&self, line: String) {
        self.state().lines.push(line);
    }

    /// Takes the lines logged since the last call.
    pub fn take(&self) -> Vec<String> {
        std::mem::take(&mut self.state().lines)
    }

    /// Takes the transactions since the last call, as table and changes.
    pub fn take_changes(&self) -> Vec<(String, Vec<Change>)> {
        std::mem::take(&mut self.state().changes)
    }

    /// Sets the routes of other programs.
    pub fn set_routes(&self, routes: Vec<DeviceRoute>) {
        self.state().routes = routes;
    }

    /// Simulates another program changing the table.
    pub fn simulate_external_change(&self, family: Family, table: &str) {
        let event = RulesetEvent::Tables(BTreeSet::from([(family, table.to_owned())]));
        self.state().listeners.retain(|listener| listener.try_send(event.clone()).is_ok());
    }

    /// Sets the UDP flows in conntrack.
    pub fn set_udp_flows(&self, flows: Vec<Flow>) {
        self.state().flows = flows;
    }
}

#[async_trait]
impl HostNet for Recorder {
    async fn ensure_bridge(&self, spec: &BridgeSpec) -> Result<()> {
        let addresses: Vec<String> = spec.addresses.iter().map(IpNet::to_string).collect();
        self.state().ports.entry(spec.name.clone()).or_default();
        self.record(format!("bridge {} mtu {} {}", spec.name, spec.mtu, addresses.join(" ")));
        Ok(())
    }

    async fn delete_link(&self, name: &str) -> Result<bool> {
        let mut state = self.state();
        let was_bridge = state.ports.remove(name).is_some();
        let was_port = state.ports.values_mut().any(|ports| ports.remove(name));
        state.lines.push(format!("delete link {name}"));
        Ok(was_bridge || was_port)
    }

    async fn add_veth(&self, spec: &VethSpec) -> Result<()> {
        self.state().ports.entry(spec.bridge.clone()).or_default().insert(spec.name.clone());
        self.record(format!("veth {} on {} to {} of {}", spec.name, spec.bridge, spec.peer_name, spec.netns.display()));
        Ok(())
    }

    async fn attach(&self, name: &str, bridge: &str) -> Result<bool> {
        self.state().ports.entry(bridge.to_owned()).or_default().insert(name.to_owned());
        self.record(format!("port {name} of {bridge}"));
        Ok(true)
    }

    async fn bind(&self, _place: &PodAttachment) -> Result<()> {
        Ok(())
    }

    async fn unbind(&self, _bridge: &str, _addresses: &[IpAddr]) -> Result<()> {
        Ok(())
    }

    async fn configure_pod(&self, netns: &Path, interface: &PodInterface) -> Result<()> {
        let PodInterface { name, addresses, gateways, .. } = interface;
        self.record(format!("pod {}: {name} {addresses:?} by {gateways:?}", netns.display()));
        Ok(())
    }

    async fn pin_gateways(&self, _netns: &Path, _interface: &PodInterface) -> Result<()> {
        Ok(())
    }

    async fn pod_addresses(&self, _netns: &Path, _interface: &str) -> Result<Option<Vec<IpAddr>>> {
        Ok(None)
    }

    async fn limit_rate(&self, _netns: Option<&Path>, link: &str, bits_per_second: u64) -> Result<()> {
        self.record(format!("limit {link} to {bits_per_second} bit/s"));
        Ok(())
    }

    async fn bridge_ports(&self, bridge: &str) -> Result<Vec<Port>> {
        let state = self.state();
        let ports = state.ports.get(bridge).into_iter().flatten();
        Ok(ports.map(|name| Port { name: name.clone() }).collect())
    }

    async fn snapshot(&self) -> Result<Host> {
        Ok(Host::default())
    }

    async fn set_mtu(&self, name: &str, mtu: u32) -> Result<()> {
        self.record(format!("link {name} mtu {mtu}"));
        Ok(())
    }

    async fn raise_veth_mtu(&self, port: &str, _netns: &Path, _interface: &str, mtu: u32) -> Result<()> {
        self.record(format!("veth {port} mtu {mtu}"));
        Ok(())
    }

    async fn addresses(&self) -> Result<Vec<IpAddr>> {
        Ok(vec![IpAddr::from([127, 0, 0, 1]), IpAddr::from([192, 0, 2, 1])])
    }

    async fn listeners(&self, _protocol: Proto) -> Result<Vec<SocketAddr>> {
        Ok(Vec::new())
    }

    async fn routes(&self) -> Result<Vec<DeviceRoute>> {
        Ok(self.state().routes.clone())
    }

    async fn replace_route(&self, net: IpNet, device: &str, source: IpAddr) -> Result<()> {
        self.record(format!("route {net} dev {device} src {source}"));
        Ok(())
    }

    async fn delete_route(&self, net: IpNet, device: &str) -> Result<()> {
        self.record(format!("delete route {net} dev {device}"));
        Ok(())
    }

    async fn route_table(&self, _bridge: &str) -> Result<RouteTable> {
        Ok(RouteTable::default())
    }

    async fn delete_peer_route(&self, entry: &RouteEntry) -> Result<()> {
        self.record(format!("delete route {entry}"));
        Ok(())
    }

    async fn set_openings(&self, owner: &str, desired: &[Opening], _previous: &[Opening]) -> Result<Admitted> {
        self.record(format!("open {desired:?} for {owner}"));
        Ok(Admitted::default())
    }

    async fn forward_chain(&self, family: Family) -> Result<Chain> {
        Ok(self.state().forward_chains.get(&family).copied().unwrap_or_default())
    }

    async fn drop_forwarded(&self, family: Family, _exceptions: &Exceptions) -> Result<()> {
        self.state().forward_chains.insert(family, Chain { policy: Policy::Drop, has_own_rules: true });
        self.record(format!("policy {family} FORWARD Drop"));
        Ok(())
    }

    async fn restore_forward_policy(&self, family: Family, found: Policy) -> Result<()> {
        self.state().forward_chains.insert(family, Chain { policy: found, has_own_rules: false });
        self.record(format!("policy {family} FORWARD {found:?}"));
        Ok(())
    }

    async fn sysctl(&self, key: &str) -> Result<Option<String>> {
        Ok(Some(self.state().sysctls.get(key).cloned().unwrap_or_else(|| "0".to_owned())))
    }

    async fn set_sysctl(&self, key: &str, value: &str) -> Result<()> {
        self.state().sysctls.insert(key.to_owned(), value.to_owned());
        self.record(format!("sysctl {key} = {value}"));
        Ok(())
    }

    async fn apply(&self, family: Family, table: &str, changes: &[Change]) -> Result<()> {
        let name = format!("{family} {table}");
        let mut state = self.state();
        for change in changes {
            match change {
                Change::DeleteTable => state.tables.remove(&name),
                Change::ReplaceTable => state.tables.insert(name.clone()),
                _ => continue,
            };
        }
        state.lines.push(format!("{} changes to table {name}", changes.len()));
        state.changes.push((name, changes.to_vec()));
        Ok(())
    }

    async fn tables(&self, family: Family) -> Result<Vec<String>> {
        let prefix = format!("{family} ");
        let state = self.state();
        Ok(state.tables.iter().filter_map(|name| Some(name.strip_prefix(&prefix)?.to_owned())).collect())
    }

    async fn table_names(&self, _family: Family, _table: &str) -> Result<Option<TableNames>> {
        Ok(None)
    }

    fn ruleset_events(&self) -> RulesetEvents {
        let (sender, ruleset_events) = RulesetEvents::channel();
        self.state().listeners.push(sender);
        ruleset_events
    }

    async fn admit(&self, interface: &str, _access: HostAccess) -> Result<Admitted> {
        self.record(format!("admit {interface}"));
        Ok(Admitted::default())
    }

    async fn withdraw(&self, interface: &str) -> Result<usize> {
        self.record(format!("withdraw {interface}"));
        Ok(0)
    }

    async fn udp_flows(&self, _family: Family) -> Result<Vec<Flow>> {
        Ok(self.state().flows.clone())
    }

    async fn delete_unanswered_tcp_flows(&self, endpoints: &BTreeSet<IpAddr>) -> Result<usize> {
        self.state().lines.push(format!("deleted the unanswered TCP flows to {endpoints:?}"));
        Ok(0)
    }

    async fn delete_flows(&self, _family: Family, _is_stale: &(dyn Fn(TrackedFlow) -> bool + Sync)) -> Result<usize> {
        Ok(0)
    }

    async fn delete_udp_flows(&self, flows: &[Flow]) -> Result<usize> {
        let mut state = self.state();
        let before = state.flows.len();
        state.flows.retain(|flow| !flows.contains(flow));
        let deleted = before - state.flows.len();
        state.lines.push(format!("deleted {deleted} UDP flows"));
        Ok(deleted)
    }
}
