//! Follows a new connection through Services, policies and routes, for `coracle net trace`.
//!
//! Each step asks the planner that makes the node's rules, given the objects in the API. The last one looks for a
//! listener in the pod, as `why` does.

mod ends;
mod status;

use std::net::{IpAddr, SocketAddr};

use anyhow::{Context as _, Result, bail, ensure};
use coracle_api_types::Object;
use coracle_api_types::k8s_openapi::api::core::v1::{Namespace, Node, Pod, Service};
use coracle_api_types::k8s_openapi::api::discovery::v1::EndpointSlice;
use coracle_api_types::k8s_openapi::api::networking::v1::NetworkPolicy;
use coracle_bootstrap::ClusterSettings;
use coracle_client::{Api, Client, ListParams};
use coracle_host_net::{HostNet as _, Kernel, RouteTable};
use coracle_insight::{Listener, find_listener};
use coracle_instance::HostNames;
use coracle_instance::cluster_network::ClusterNetwork;
use coracle_instance::names::gateway_of;
use coracle_instance::nodes::pod_cidr_of;
use coracle_network::overlay;
use coracle_nft::Family;
pub use coracle_nft::Proto;
use coracle_plan_network::explain::{Translation, translate};
use coracle_plan_network::{Mode, Planner, ServiceName, Settings};
use coracle_plan_policy::explain::{Cluster, Connection, Direction, decide};

use self::ends::End;
pub use self::status::{network_status, separate_instance};

/// Further endpoints of a Service are only counted.
const ENDPOINTS_MAX: usize = 16;

/// The connection to trace.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Request {
    /// The pod or workload that opens it, as `[KIND/][NAMESPACE/]NAME`.
    pub from: String,
    /// A pod, workload or Service in the same form, the DNS name of a Service, or an IP address.
    pub to: String,
    /// The namespace of the names that have none.
    pub namespace: String,
    /// Its protocol.
    pub protocol: Proto,
    /// The destination port.
    pub port: u16,
}

/// The steps of the connection in each IP family, as text.
#[derive(Default)]
pub struct Trace {
    /// One line for each step.
    pub lines: Vec<String>,
    /// Whether it is dropped or rejected on any path.
    pub is_blocked: bool,
    /// The lines that say that it is delivered, each with the pod and its address.
    deliveries: Vec<(usize, Pod, SocketAddr)>,
}

struct Tracer<'a> {
    request: &'a Request,
    settings: &'a ClusterSettings,
    source: &'a Pod,
    pods: &'a [Pod],
    nodes: Vec<Node>,
    services: Vec<Service>,
    slices: Vec<EndpointSlice>,
    policies: Vec<NetworkPolicy>,
    namespaces: Vec<Namespace>,
    /// The routes of the source's node, if that is this host.
    installed: Option<RouteTable>,
}

/// Traces a connection in the cluster of `settings`. The client must be allowed to list the objects in all namespaces.
pub async fn trace(client: &Client, settings: &ClusterSettings, request: &Request) -> Result<Trace> {
    let backend = ClusterNetwork::of(settings)?.overlay_config("")?.backend;
    ensure!(
        backend != overlay::Backend::Cni,
        "with --network cni the plugin decides routes and policies: use its own tools"
    );
    let pods: Vec<Pod> = list(client).await?;
    let End::Pod(source) = ends::find(client, &request.from, &request.namespace, &pods, None).await? else {
        bail!("a connection starts at a pod or a workload");
    };
    let installed = match coracle_instance::is_root() && node_of(source) == settings.node_name {
        true => Some(Kernel::new()?.route_table(&HostNames::of(&settings.instance).bridge).await?),
        false => None,
    };
    let (nodes, services, slices, policies, namespaces) =
        tokio::try_join!(list(client), list(client), list(client), list(client), list(client))?;
    let tracer =
        Tracer { request, settings, source, pods: &pods, nodes, services, slices, policies, namespaces, installed };
    let mut trace = Trace::default();
    let destinations = match request.to.trim_matches(['[', ']']).parse() {
        Ok(address) => vec![address],
        Err(_) => match ends::find(client, &request.to, &request.namespace, &pods, Some(&tracer.services)).await? {
            End::Pod(pod) => {
                let is_namesake = |it: &Service| (it.namespace(), it.name()) == (pod.namespace(), pod.name());
                let is_bare = [pod.name(), &format!("{}/{}", pod.namespace(), pod.name())].contains(&&*request.to);
                if is_bare && tracer.services.iter().any(is_namesake) {
                    trace.step("Note", &format!("{0} is the pod; for the Service, write svc/{0}", request.to));
                }
                pod_ips(pod)
            }
            End::Service(service) => match service.spec.as_ref().and_then(|spec| spec.external_name.as_ref()) {
                Some(host) => bail!("service {} is only a DNS alias: trace to {host} or its address", service.name()),
                None => tracer.addresses_of(service),
            },
        },
    };
    ensure!(!destinations.is_empty(), "the destination has no address: no pod of it is running");
    let notes = trace.lines.len();
    for from in pod_ips(source) {
        if let Some(to) = destinations.iter().find(|to| to.is_ipv4() == from.is_ipv4()) {
            tracer.follow(from, SocketAddr::new(*to, request.port), &mut trace)?;
        }
    }
    ensure!(
        trace.lines.len() > notes,
        "pod {} is not running, or has no address in the destination's IP family",
        source.name()
    );
    let protocol = request.protocol.name().to_uppercase();
    for (line, pod, address) in std::mem::take(&mut trace.deliveries).into_iter().rev() {
        if let Some(detour) = tracer.find_detour(address.ip()).await? {
            trace.overrule(line, &detour);
            continue;
        }
        trace.conclude(line, address, find_listener(client, &pod.to_value(), address, &protocol).await);
    }
    Ok(trace)
}

impl Trace {
    fn step(&mut self, name: &str, text: &str) {
        self.lines.push(format!("{:<10}{text}", format!("{name}:")));
    }

    fn block(&mut self, text: &str) {
        self.step("Result", text);
        self.is_blocked = true;
    }

    /// Replaces the result in a line by one that blocks the connection.
    fn overrule(&mut self, line: usize, text: &str) {
        let later = self.lines.split_off(line + 1);
        self.lines.pop();
        self.block(text);
        self.lines.extend(later);
    }

    /// Corrects the result in a line by what listens at its address.
    fn conclude(&mut self, line: usize, address: SocketAddr, listener: Listener) {
        let later = self.lines.split_off(line + 1);
        let port = address.port();
        self.lines.pop();
        match listener {
            Listener::Listening => self.step("Result", "delivered"),
            Listener::Unknown(reason) => {
                self.step("Listener", &format!("not checked: {reason}"));
                self.step("Result", "delivered");
            }
            Listener::Elsewhere(other) => {
                self.block(&format!("refused by the pod: it has port {port} only on {other}"))
            }
            Listener::Nothing(others) => {
                let others: Vec<String> = others.iter().map(u16::to_string).collect();
                let hint = if others.is_empty() { String::new() } else { format!(", only on {}", others.join(", ")) };
                self.block(&format!("refused by the pod: nothing listens on port {port}{hint}"));
            }
        }
        self.lines.extend(later);
    }
}

impl Tracer<'_> {
    fn follow(&self, from: IpAddr, to: SocketAddr, trace: &mut Trace) -> Result<()> {
        let node = node_of(self.source);
        trace.lines.extend((!trace.lines.is_empty()).then(String::new));
        trace.step("From", &format!("{from}, {}", describe(self.source)));
        let Some(translation) = self.translate(to) else { return self.deliver(from, to, trace) };
        let owner = self.services.iter().find(|service| cluster_ips(service).contains(&to.ip()));
        let service =
            owner.map_or_else(|| to.to_string(), |owner| format!("{}/{} at {to}", owner.namespace(), owner.name()));
        let blocked = match translation {
            Translation::To { chain, endpoints } => {
                trace.step("Service", &format!("{service}: chain {chain} picks one of {} endpoints", endpoints.len()));
                return endpoints
                    .into_iter()
                    .take(ENDPOINTS_MAX)
                    .try_for_each(|endpoint| self.deliver(from, endpoint, trace));
            }
            Translation::NoEndpoints => format!("rejected on node {node}: the Service has no ready endpoints"),
            Translation::NoSuchPort => format!("rejected on node {node}: the Service has no such port"),
            Translation::NoLocalEndpoints => {
                format!("dropped on node {node}: the traffic policy is Local, and no endpoint is there")
            }
        };
        trace.step("Service", &service);
        trace.block(&blocked);
        Ok(())
    }

    /// Says where the kernel sends the source's packets to a pod, if the host's rules or routes take them from the cluster.
    async fn find_detour(&self, to: IpAddr) -> Result<Option<String>> {
        let Some(installed) = &self.installed else { return Ok(None) };
        let Some(from) = pod_ips(self.source).into_iter().find(|ip| ip.is_ipv4() == to.is_ipv4()) else {
            return Ok(None);
        };
        if is_host_network(self.source) {
            return Ok(None);
        }

        let bridge = HostNames::of(&self.settings.instance).bridge;
        let of_peer = installed.peers.iter().find(|route| route.net.contains(&to));
        let is_local = installed.foreign.iter().any(|route| route.device == bridge && route.net.contains(&to));
        let expected = match of_peer {
            Some(route) => &route.device,
            None if is_local => &bridge,
            // A BGP router knows the way.
            None => return Ok(None),
        };

        let node = node_of(self.source);
        let remedy = format!("see `ip rule` and `ip route get {to} from {from} iif {bridge}`");
        Ok(match Kernel::new()?.output_link(&bridge, from, to).await? {
            Some(link) if link == *expected => None,
            Some(link) => Some(format!("lost on node {node}: the host routes it to {link}, not {expected}: {remedy}")),
            None => Some(format!("dropped on node {node} by a routing rule or route of the host: {remedy}")),
        })
    }

    fn translate(&self, to: SocketAddr) -> Option<Translation> {
        let name = node_of(self.source).to_owned();
        let labels = self.node(&name).and_then(|node| node.metadata.labels.as_ref());
        let zone = labels.and_then(|labels| labels.get("topology.kubernetes.io/zone").cloned());
        let node = coracle_plan_network::Node { name, zone, ..Default::default() };
        let mode = Mode::Nftables;
        let family = Family::of(to.ip());
        let mut planner =
            Planner::new(Settings { mode, family, node, service_cidrs: Vec::new(), host_sockets: Vec::new() });
        for service in &self.services {
            let slices: Vec<&EndpointSlice> = self.slices_of(service.namespace(), service.name()).collect();
            planner.set(&ServiceName::new(service.namespace(), service.name()), Some(service), &slices);
        }
        translate(&planner.full_table(), self.request.protocol, to)
    }

    /// Follows the connection to its final destination.
    fn deliver(&self, from: IpAddr, to: SocketAddr, trace: &mut Trace) -> Result<()> {
        let node = node_of(self.source);
        let target = self.pods.iter().find(|pod| !is_host_network(pod) && pod_ips(pod).contains(&to.ip()));
        trace.step(
            "To",
            &format!("{to}/{}, {}", self.request.protocol.name(), target.map_or("not a pod".to_owned(), describe)),
        );
        let source = match is_host_network(self.source) {
            // A node reaches pods from the address of its bridge.
            true => (self.node(node).and_then(|node| gateway_of(&pod_cidr_of(node, from)?).ok()).unwrap_or(from), None),
            false => (from, Some(self.source)),
        };
        let connection =
            Connection { source, destination: (to.ip(), target), protocol: self.request.protocol, port: to.port() };
        let is_own_node = target.is_some_and(|target| node_of(target) == node);
        let is_exempt = from == to.ip() || (source.1.is_none() && is_own_node);
        if !is_exempt && !self.passes(&connection, Direction::Egress, trace) {
            trace.block(&format!("dropped on node {node} by the egress policies"));
            return Ok(());
        }
        let Some(target) = target else {
            trace.step("Result", "allowed as far as the node; what follows is up to the host");
            return Ok(());
        };
        let config = ClusterNetwork::of(self.settings)?.overlay_config(node)?;
        let network = HostNames::of(&self.settings.instance).network_config();
        match (!is_own_node)
            .then(|| overlay::explain_route(&config, &network, &self.nodes, to.ip(), self.installed.as_ref()))
        {
            None => trace.step("Route", "the node's bridge"),
            Some(Ok(route)) => trace.step("Route", &route),
            Some(Err(reason)) => {
                trace.block(&format!("no route on node {node}: {reason}"));
                return Ok(());
            }
        }
        match is_exempt || self.passes(&connection, Direction::Ingress, trace) {
            true => {
                trace.deliveries.push((trace.lines.len(), target.clone(), to));
                trace.step("Result", "delivered");
            }
            false => trace.block(&format!("dropped on node {} by the ingress policies", node_of(target))),
        }
        Ok(())
    }

    fn passes(&self, connection: &Connection<'_>, direction: Direction, trace: &mut Trace) -> bool {
        let endpoints = self.slices_of("kube-system", "kube-dns").flat_map(|slice| slice.endpoints.iter().flatten());
        let addresses =
            endpoints.filter(|endpoint| endpoint.target_ref.is_none()).flat_map(|endpoint| &endpoint.addresses);
        let dns_servers: Vec<IpAddr> = addresses.filter_map(|address| address.parse().ok()).collect();
        let cluster = Cluster { policies: &self.policies, namespaces: &self.namespaces, dns_servers: &dns_servers };
        let decision = decide(&cluster, connection, direction);
        let text = match (decision.selecting.join(", "), decision.allowing.join(", ")) {
            (selecting, _) if selecting.is_empty() => "allowed: no policy selects the pod".to_owned(),
            (selecting, allowing) if allowing.is_empty() => {
                format!("denied: selected by {selecting}, and no rule matches")
            }
            (_, allowing) => format!("allowed by {allowing}"),
        };
        trace.step(if direction == Direction::Egress { "Egress" } else { "Ingress" }, &text);
        decision.is_allowed()
    }

    /// Returns the addresses that DNS gives for a Service: those of its ready endpoints if it is headless.
    fn addresses_of(&self, service: &Service) -> Vec<IpAddr> {
        let endpoints =
            self.slices_of(service.namespace(), service.name()).flat_map(|it| it.endpoints.iter().flatten());
        let ready = endpoints.filter(|it| it.conditions.as_ref().is_none_or(|it| it.ready != Some(false)));
        match cluster_ips(service) {
            own if own.is_empty() => ready.filter_map(|endpoint| endpoint.addresses.first()?.parse().ok()).collect(),
            own => own,
        }
    }

    fn node(&self, name: &str) -> Option<&Node> {
        self.nodes.iter().find(|node| node.name() == name)
    }

    fn slices_of(&self, namespace: &str, service: &str) -> impl Iterator<Item = &EndpointSlice> {
        self.slices.iter().filter(move |slice| {
            let owner = slice.metadata.labels.as_ref().and_then(|labels| labels.get("kubernetes.io/service-name"));
            slice.namespace() == namespace && owner.is_some_and(|owner| owner == service)
        })
    }
}

async fn list<K: Object>(client: &Client) -> Result<Vec<K>> {
    Ok(Api::<K>::all(client).list(&ListParams::default()).await.with_context(|| format!("list {}", K::PLURAL))?.items)
}

fn describe(pod: &Pod) -> String {
    format!("pod {}/{} on node {}", pod.namespace(), pod.name(), node_of(pod))
}

fn node_of(pod: &Pod) -> &str {
    pod.spec.as_ref().and_then(|spec| spec.node_name.as_deref()).unwrap_or_default()
}

fn is_host_network(pod: &Pod) -> bool {
    pod.spec.as_ref().is_some_and(|spec| spec.host_network == Some(true))
}

/// A finished pod's status still names the addresses that it has released.
fn pod_ips(pod: &Pod) -> Vec<IpAddr> {
    let status = pod.status.iter().filter(|status| !matches!(status.phase.as_deref(), Some("Succeeded" | "Failed")));
    status.flat_map(|status| status.pod_ips.iter().flatten()).filter_map(|entry| entry.ip.parse().ok()).collect()
}

fn cluster_ips(service: &Service) -> Vec<IpAddr> {
    service.spec.iter().flat_map(|spec| spec.cluster_ips.iter().flatten()).filter_map(|ip| ip.parse().ok()).collect()
}

#[cfg(test)]
mod tests {
    use coracle_json::json;

    use super::*;

    fn pod(name: &str, ip: &str, phase: &str) -> Pod {
        let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name, "namespace": "default"},
    "spec": {"nodeName": "n", "containers": []}, "status": {"phase": phase, "podIPs": [{"ip": ip}]}});
        Pod::from_value(&pod).expect("Pod")
    }

    /// Returns the result of a connection from a pod to `to`, on one node whose policy isolates all pods in one direction.
    fn result(to: &str, isolated: Option<&str>) -> Result<(String, bool)> {
        let pods = [
            pod("a", "10.244.0.2", "Running"),
            pod("b", "10.244.0.3", "Running"),
            pod("done", "10.244.0.4", "Succeeded"),
        ];
        let policy = |direction| {
            NetworkPolicy::from_value(&json!({"apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy",
    "metadata": {"name": "deny", "namespace": "default"}, "spec": {"podSelector": {}, "policyTypes": [direction]}}))
        };
        let settings = ClusterSettings {
            pod_cidr: "10.244.0.0/24".to_owned(),
            service_cidr: "10.96.0.0/16".to_owned(),
            ..ClusterSettings::default()
        };
        let request = Request {
            from: String::new(),
            to: to.to_owned(),
            namespace: String::new(),
            protocol: Proto::Tcp,
            port: 80,
        };
        let tracer = Tracer {
            request: &request,
            settings: &settings,
            source: &pods[0],
            pods: &pods,
            nodes: Vec::new(),
            services: Vec::new(),
            slices: Vec::new(),
            policies: isolated.map(policy).into_iter().collect::<Result<_, _>>()?,
            namespaces: Vec::new(),
            installed: None,
        };
        let mut trace = Trace::default();
        tracer.follow("10.244.0.2".parse()?, SocketAddr::new(to.parse()?, 80), &mut trace)?;
        Ok((trace.lines.pop().unwrap_or_default(), trace.is_blocked))
    }

    #[test]
    fn names_the_policies_that_drop_a_connection() -> Result<()> {
        for (to, isolated, expected) in [
            ("10.244.0.3", None, "delivered"),
            ("10.244.0.3", Some("Ingress"), "dropped on node n by the ingress policies"),
            ("10.244.0.3", Some("Egress"), "dropped on node n by the egress policies"),
            ("10.244.0.2", Some("Egress"), "delivered"),
            ("10.244.0.4", Some("Ingress"), "allowed as far as the node; what follows is up to the host"),
        ] {
            assert_eq!(result(to, isolated)?, (format!("Result:   {expected}"), expected.starts_with("dropped")));
        }
        Ok(())
    }
}
