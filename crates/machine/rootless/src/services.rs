//! Forwards the node ports and the LoadBalancers of a cluster from localhost.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::Path;

use coracle_api_types::Object as _;
use coracle_api_types::k8s_openapi::api::core::v1::{Node, Service, ServicePort};
use coracle_client::{Api, Client, Informer, ListParams};
use ipnet::IpNet;
use tokio_util::sync::CancellationToken;

use crate::{Forward, Protocol, Publisher};

/// Follows the Services, whose node ports are reached through the node `node_name`. The forwards last as long as the
/// cluster's `run_dir`. The ports that are `published` have other relays. Never returns.
pub async fn publish_services(client: &Client, node_name: &str, run_dir: &Path, published: &[(Protocol, u16)]) {
    let stop = CancellationToken::new();
    let _stop_on_drop = stop.clone().drop_guard();
    let services = Informer::<Service>::start(Api::all(client), ListParams::default(), stop.clone());
    let own_node = ListParams::default().fields(&format!("metadata.name={node_name}"));
    let nodes = Informer::<Node>::start(Api::all(client), own_node, stop);
    let mut service_changes = services.subscribe();
    let mut node_changes = nodes.subscribe();
    tokio::join!(services.wait_synced(), nodes.wait_synced());
    let mut publisher = Publisher::new(run_dir, "services");
    loop {
        let node_ips = nodes.get("", node_name).map(|node| internal_ips(&node)).unwrap_or_default();
        let forwards = services.list().iter().flat_map(|service| plan(service, &node_ips, published)).collect();
        tokio::select! {
            () = publisher.keep(forwards) => {}
            _ = service_changes.next() => {}
            _ = node_changes.next() => {}
        }
    }
}

/// Returns the addresses of the type InternalIP.
#[must_use]
pub fn internal_ips(node: &Node) -> Vec<IpAddr> {
    let addresses = node.status.iter().flat_map(|status| status.addresses.iter().flatten());
    addresses.filter(|address| address.type_ == "InternalIP").filter_map(|it| it.address.parse().ok()).collect()
}

/// Returns the forwards of one Service, each with its description.
fn plan(service: &Service, node_ips: &[IpAddr], published: &[(Protocol, u16)]) -> BTreeMap<Forward, String> {
    let mut forwards = BTreeMap::new();
    let Some(spec) = &service.spec else { return forwards };
    let is_ipv6 = spec.cluster_ip.as_ref().is_some_and(|ip| ip.contains(':'));
    let node_ip = node_ips.iter().copied().find(|ip| ip.is_ipv6() == is_ipv6);
    let status = service.status.as_ref().and_then(|status| status.load_balancer.as_ref());
    let status = status.filter(|_| spec.type_.as_deref() == Some("LoadBalancer"));
    let mut ingresses = status.into_iter().flat_map(|status| status.ingress.iter().flatten());
    let cluster_ip: Option<IpAddr> = spec.cluster_ip.as_ref().and_then(|ip| ip.parse().ok());
    let balancer_ip = match ingresses.find_map(|ingress| ingress.ip.as_ref()?.parse::<IpAddr>().ok()) {
        // The relay itself is the load balancer.
        Some(ip) if ip.is_loopback() => match source_ranges(service, node_ip.as_slice()) {
            Some(ranges) if !ranges.iter().any(|range| range.contains(&ip)) => None,
            _ => cluster_ip,
        },
        other => other,
    };

    let is_published = |port: &ServicePort, number: i32| {
        let key = Protocol::of(port.protocol.as_deref()).zip(u16::try_from(number).ok());
        key.is_some_and(|key| published.contains(&key))
    };
    let balancer_ip = balancer_ip.filter(|_| !spec.ports.iter().flatten().any(|port| is_published(port, port.port)));

    // All clusters of a user have the same node address, at which a node port may be another's.
    let policies = [&spec.external_traffic_policy, &spec.internal_traffic_policy];
    let own_ip = cluster_ip.filter(|_| policies.iter().all(|policy| policy.as_deref() != Some("Local")));

    let [namespace, name] = [&service.metadata.namespace, &service.metadata.name].map(|it| it.as_deref().unwrap_or(""));
    for port in spec.ports.iter().flatten() {
        let Some(protocol) = Protocol::of(port.protocol.as_deref()) else { continue };
        let protocol_name = port.protocol.as_deref().unwrap_or("TCP");
        let node_port = port.node_port.filter(|number| !is_published(port, *number));
        let behind_node_port = own_ip.zip(Some(port.port)).or(node_ip.zip(node_port));
        let behind_port = balancer_ip.zip(Some(port.port));
        for (kind, number, target) in
            [("Node port", node_port, behind_node_port), ("Port", Some(port.port), behind_port)]
        {
            if let (Some(Ok(number @ 1..)), Some((ip, target))) = (number.map(u16::try_from), target)
                && let Ok(target) = u16::try_from(target)
            {
                let listen = (Ipv4Addr::LOCALHOST, number).into();
                let forward = Forward { protocol, listen, target: SocketAddr::new(ip, target) };
                forwards.insert(forward, format!("{kind} {number}/{protocol_name} of Service {namespace}/{name}"));
            }
        }
    }
    forwards
}

/// Returns the source ranges of a LoadBalancer, or `None` if it admits all clients. A client on loopback counts as the
/// node, which has the addresses `node_ips`.
#[must_use]
pub fn source_ranges(service: &Service, node_ips: &[IpAddr]) -> Option<Vec<IpNet>> {
    let listed = service.spec.iter().flat_map(|spec| spec.load_balancer_source_ranges.iter().flatten());
    let mut ranges: Vec<&str> = listed.map(String::as_str).collect();
    if ranges.is_empty() {
        let annotated = service.annotation("service.beta.kubernetes.io/load-balancer-source-ranges");
        ranges.extend(annotated.unwrap_or_default().split_terminator(','));
    }
    if ranges.is_empty() {
        return None;
    }

    let mut networks: Vec<IpNet> = ranges.iter().filter_map(|range| range.trim().parse().ok()).collect();
    let localhost = [IpAddr::from(Ipv4Addr::LOCALHOST), Ipv6Addr::LOCALHOST.into()];
    if node_ips.iter().chain(&localhost[..1]).any(|ip| networks.iter().any(|network| network.contains(ip))) {
        networks.extend(localhost.map(IpNet::from));
    }
    Some(networks)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn forwards_node_ports_and_assigned_load_balancers() {
        let targets = |kind: &str, ingress: &str| {
            let text = format!(
                r#"{{"apiVersion": "v1", "kind": "Service", "metadata": {{"name": "web"}}, "spec": {{"type": "{kind}", "ports": [
                {{"port": 80, "nodePort": 30080}}, {{"port": 53, "protocol": "UDP"}}, {{"port": 9, "protocol": "SCTP"}}]}},
                "status": {{"loadBalancer": {{"ingress": [{ingress}]}}}}}}"#
            );
            let forwards =
                plan(&Service::from_slice(text.as_bytes()).expect("a Service"), &[crate::NODE_IP.into()], &[]);
            assert!(forwards.keys().all(|forward| forward.listen.ip().is_loopback()));
            forwards.keys().map(|it| format!("{:?} {}", it.protocol, it.target)).collect::<Vec<_>>().join(", ")
        };
        let assigned = r#"{"hostname": "a"}, {"ip": "192.0.2.7"}"#;
        assert_eq!(targets("LoadBalancer", assigned), "Tcp 192.0.2.7:80, Tcp 10.254.254.2:30080, Udp 192.0.2.7:53");
        assert_eq!(targets("LoadBalancer", ""), "Tcp 10.254.254.2:30080");
        assert_eq!(targets("NodePort", assigned), "Tcp 10.254.254.2:30080");
    }

    #[test]
    fn a_load_balancer_on_localhost_leads_to_the_cluster_ip_within_its_source_ranges() {
        for (ranges, expected) in
            [(&[][..], "10.96.0.9:80"), (&["127.0.0.0/8"], "10.96.0.9:80"), (&["192.0.2.0/24"], "")]
        {
            let service = coracle_json::json!({"apiVersion": "v1", "kind": "Service", "metadata": {},
                "spec": {"type": "LoadBalancer", "clusterIP": "10.96.0.9", "ports": [{"port": 80}], "loadBalancerSourceRanges": ranges},
                "status": {"loadBalancer": {"ingress": [{"ip": "127.0.0.1"}]}}});
            let forwards = plan(&Service::from_value(&service).expect("a Service"), &[crate::NODE_IP.into()], &[]);
            assert_eq!(forwards.keys().map(|it| it.target.to_string()).collect::<String>(), expected);
        }
    }

    #[test]
    fn a_node_port_leads_to_its_own_cluster_and_published_ports_are_left_out() {
        let service = coracle_json::json!({"apiVersion": "v1", "kind": "Service", "metadata": {},
            "spec": {"type": "LoadBalancer", "clusterIP": "10.96.0.9", "ports": [{"port": 80, "nodePort": 30080}]},
            "status": {"loadBalancer": {"ingress": [{"ip": "127.0.0.1"}]}}});
        let service = Service::from_value(&service).expect("a Service");
        for (published, expected) in [(80, "30080 10.96.0.9:80"), (30080, "80 10.96.0.9:80")] {
            let forwards = plan(&service, &[crate::NODE_IP.into()], &[(Protocol::Tcp, published)]);
            let text: String = forwards.keys().map(|it| format!("{} {}", it.listen.port(), it.target)).collect();
            assert_eq!(text, expected);
        }
    }
}
