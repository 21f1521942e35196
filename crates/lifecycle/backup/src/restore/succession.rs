//! Decides whose place the restoring machine takes, and what becomes of the other nodes.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use coracle_api_meta::names::is_dns1123_label;
use coracle_api_meta::object::ObjectExt as _;
use coracle_bootstrap::{ClusterSettings, DataDir};
use coracle_instance::host_address::is_local;
use coracle_instance::nodes::{AGENT_ANNOTATION, CONTROL_PLANE_LABEL};
use coracle_json::Value;
use coracle_plan_restore::Report;
use coracle_plan_restore::replace::addresses;
use coracle_tasks::Task;
use ipnet::IpNet;

use super::Target;
use crate::wait;

const PROBE_TIME_MAX: Duration = Duration::from_secs(3);
const PROBES_MAX: usize = 256;

/// What becomes of a node of the backup.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Fate {
    /// This machine takes its place.
    Succeeded,
    /// It is a node of `up --nodes`, and is made again on this machine.
    Recreated,
    /// It is another machine, and keeps its pods and its data.
    Stays,
    /// This machine gets its pods and its data.
    Gone,
}

#[derive(Debug, Default)]
pub(super) struct Succession {
    /// The node whose place this machine takes.
    pub predecessor: String,
    /// The name of this machine's node from now on.
    pub node_name: String,
    /// Whether the other machines stay in the cluster.
    pub keeps_others: bool,
    /// Whether any Node is [`Fate::Gone`].
    pub has_lost_nodes: bool,
    pub local_nodes: BTreeMap<String, IpAddr>,
    /// The addresses of the backup's machine, unless this is at one of them.
    pub lost_addresses: Vec<IpAddr>,
}

/// What can be seen of the backup's machines.
#[derive(Debug, Default, Clone, Copy)]
struct Sighting {
    /// This machine has an address of the one that wrote the backup.
    is_at_old_address: bool,
    /// That one still serves the API, so this is a copy.
    original_runs: bool,
    /// The kubelet of another node accepts connections.
    node_runs: bool,
}

impl Succession {
    /// Looks for the backup's machines on the network, if it has several and the user has not said what they become.
    pub fn find(settings: &ClusterSettings, nodes: &[Value], target: &Target<'_>) -> Self {
        let own = own_addresses(settings, nodes);
        let mut sighting = Sighting { is_at_old_address: own.iter().copied().any(is_local), ..Sighting::default() };

        let agents = nodes.iter().filter(|node| node.at(&["metadata", "annotations", AGENT_ANNOTATION]).is_some());
        let others = agents.filter(|node| node.name() != settings.node_name && local_address(settings, node).is_none());
        let kubelets = Vec::from_iter(others.filter_map(kubelet_socket));
        if target.keep_nodes.is_none() && !kubelets.is_empty() {
            let port = settings.listen.parse::<SocketAddr>().map_or(0, |listen| listen.port());
            let servers = own.iter().map(|address| SocketAddr::new(*address, port)).collect();
            (sighting.original_runs, sighting.node_runs) =
                wait(async { tokio::join!(any_accepts(servers), any_accepts(kubelets)) });
        }
        Self::decide(settings, nodes, target, sighting)
    }

    fn decide(settings: &ClusterSettings, nodes: &[Value], target: &Target<'_>, sighting: Sighting) -> Self {
        let others = || nodes.iter().filter(|node| node.name() != settings.node_name);
        let is_machine =
            |name: &str| others().any(|node| node.name() == name && local_address(settings, node).is_none());
        // Nodes that are off, or behind NAT, will come back to the old address.
        let are_expected = sighting.node_runs || (sighting.is_at_old_address && target.is_init);
        let has_machines = others().any(|node| local_address(settings, node).is_none());
        let keeps_others = has_machines && target.keep_nodes.unwrap_or(are_expected && !sighting.original_runs);

        let default_name =
            if keeps_others && !is_machine(target.host_name) { &settings.node_name } else { target.host_name };
        let node_name = target.node_name.unwrap_or(default_name);
        let predecessor = if keeps_others && is_machine(node_name) { node_name } else { &settings.node_name };

        let can_recreate = target.has_node && !target.is_init && target.keep_nodes != Some(false);
        let local_nodes: BTreeMap<_, _> = others()
            .filter(|node| can_recreate && node.name() != node_name)
            .filter_map(|node| Some((node.name().to_owned(), local_address(settings, node)?)))
            .collect();
        Self {
            predecessor: predecessor.to_owned(),
            node_name: node_name.to_owned(),
            keeps_others,
            has_lost_nodes: !keeps_others && others().count() > local_nodes.len(),
            local_nodes,
            lost_addresses: if sighting.is_at_old_address { Vec::new() } else { own_addresses(settings, nodes) },
        }
    }

    pub fn fate(&self, node: &str) -> Fate {
        if node == self.predecessor {
            Fate::Succeeded
        } else if self.local_nodes.contains_key(node) {
            Fate::Recreated
        } else if self.keeps_others && node != self.node_name {
            Fate::Stays
        } else {
            Fate::Gone
        }
    }

    /// Returns the node on this machine that gets the data of a node of the backup.
    pub fn heir_of<'a>(&'a self, node: &'a str) -> Option<&'a str> {
        match self.fate(node) {
            Fate::Succeeded | Fate::Gone => Some(&self.node_name),
            Fate::Recreated => Some(node),
            Fate::Stays => None,
        }
    }

    /// Returns whether the restored cluster still has a node of this name.
    pub fn has_name(&self, node: &str) -> bool {
        self.heir_of(node).is_none_or(|heir| heir == node)
    }

    /// Returns the data directory of a node on this machine.
    pub fn data_dir_of(&self, node: &str, cluster: &DataDir) -> DataDir {
        if self.local_nodes.contains_key(node) {
            DataDir::new(&cluster.local_nodes().join(node))
        } else {
            cluster.clone()
        }
    }

    pub fn describe(&self, nodes: &[Value], report: &mut Report) {
        for node in nodes {
            let name = node.name();
            let is_control_plane = node.at(&["metadata", "labels", CONTROL_PLANE_LABEL]).is_some();
            report.note(match self.fate(name) {
                Fate::Succeeded | Fate::Recreated => continue,
                Fate::Stays if is_control_plane => {
                    format!("Node {name} stays, but has the old store: run `coracle reset --keep-volumes` there, and join again")
                }
                Fate::Stays => format!("Node {name} stays, with the pods and the data that it has"),
                Fate::Gone => format!("Node {name} is dropped, and this machine takes over; --other-nodes keep would keep it"),
            });
        }
        if self.keeps_others {
            report.note("If a node has lost its data, `coracle restore BACKUP --volumes --images` brings that back");
        }
        if let Some(address) = self.lost_addresses.first().filter(|_| self.keeps_others) {
            report.note(format!("On nodes that have joined {address}, run the join command with the new address"));
        }
    }
}

/// Returns the address in `HOST` or `HOST:PORT`, unless that is a DNS name.
pub(super) fn endpoint_address(endpoint: &str) -> Option<IpAddr> {
    let with_port = endpoint.parse::<SocketAddr>().map(|socket| socket.ip());
    with_port.or_else(|_| endpoint.trim_matches(['[', ']']).parse()).ok()
}

/// Returns the addresses of the machine that wrote the backup.
fn own_addresses(settings: &ClusterSettings, nodes: &[Value]) -> Vec<IpAddr> {
    let of_node = nodes.iter().filter(|node| node.name() == settings.node_name).flat_map(addresses);
    let advertised = settings.init.as_ref().and_then(|init| init.advertise_address);
    let all = of_node.chain(advertised).chain(endpoint_address(&settings.listen));
    all.filter(|address| !address.is_unspecified() && !address.is_loopback()).collect()
}

/// Returns the address of a node of `up --nodes`.
fn local_address(settings: &ClusterSettings, node: &Value) -> Option<IpAddr> {
    let network: IpNet = settings.local_nodes_cidr.as_ref()?.parse().ok()?;
    // Its name becomes that of a directory.
    addresses(node).find(|address| network.contains(address)).filter(|_| is_dns1123_label(node.name()).is_empty())
}

pub(super) fn kubelet_socket(node: &Value) -> Option<SocketAddr> {
    let port = node.pointer("/status/daemonEndpoints/kubeletEndpoint/Port")?.as_u64()?;
    Some(SocketAddr::new(addresses(node).next()?, port.try_into().ok()?))
}

/// Connects to the sockets, and sends nothing.
pub(super) async fn any_accepts(sockets: Vec<SocketAddr>) -> bool {
    let probe = |socket| async move {
        matches!(tokio::time::timeout(PROBE_TIME_MAX, tokio::net::TcpStream::connect(socket)).await, Ok(Ok(_)))
    };
    let probes = sockets.into_iter().take(PROBES_MAX).map(|socket| Task::finite("node probe", probe(socket)).spawn());
    for probe in Vec::from_iter(probes) {
        if matches!(probe.await, Ok(true)) {
            return true;
        }
    }
    false
}

#[cfg(test)]
mod tests {
    use coracle_json::json;

    use super::*;

    /// `facts` are words. Returns the new name, and the fates of the nodes `first` and `second`.
    fn decide(facts: &str) -> String {
        let has = |fact: &str| facts.split(' ').any(|word| word == fact);
        let node = |name: &str, address: &str| json!({"metadata": {"name": name}, "status": {"addresses": [{"address": address}]}});
        let local_nodes_cidr = has("local").then(|| "192.0.2.0/24".to_owned());
        let settings = ClusterSettings { node_name: "first".to_owned(), local_nodes_cidr, ..Default::default() };
        let target = Target {
            data_dir: &DataDir::new("/data".as_ref()),
            node_name: None,
            host_name: if has("on-second") { "second" } else { "host" },
            has_node: true,
            is_init: has("init"),
            keep_nodes: (has("keep") || has("drop")).then(|| has("keep")),
            excluded_volumes: &[],
            exclude_images: false,
            skip_refused_xattrs: false,
            encryption_config: None,
        };
        let sighting = Sighting {
            is_at_old_address: has("old-address"),
            original_runs: has("original"),
            node_runs: has("worker"),
        };

        let decided = Succession::decide(
            &settings,
            &[node("first", "192.0.2.1"), node("second", "192.0.2.2")],
            &target,
            sighting,
        );
        format!("{} {:?} {:?}", decided.node_name, decided.fate("first"), decided.fate("second"))
    }

    #[test]
    fn nodes_stay_unless_they_are_gone_or_serve_the_original() {
        for (facts, expected) in [
            ("init", "host Succeeded Gone"),
            ("old-address", "host Succeeded Gone"),
            ("old-address init", "first Succeeded Stays"),
            ("worker", "first Succeeded Stays"),
            ("worker original", "host Succeeded Gone"),
            ("worker old-address init drop", "host Succeeded Gone"),
            ("keep", "first Succeeded Stays"),
            ("keep on-second", "second Stays Succeeded"),
            ("on-second", "second Succeeded Gone"),
            ("local", "host Succeeded Recreated"),
            ("local drop", "host Succeeded Gone"),
            ("local init old-address", "host Succeeded Gone"),
        ] {
            assert_eq!(decide(facts), expected, "{facts}");
        }
    }
}
