//! Decides where a published port leads.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use coracle_api_types::Object as _;
use coracle_api_types::k8s_openapi::api::core::v1::{Pod, Service, ServicePort};
use coracle_http_proxy::PublishedListener;
use coracle_rootless::{Protocol, Target};

use super::Mapping;

/// What may serve a port.
pub(super) struct View {
    /// The listeners that have routes.
    pub proxy: BTreeMap<u16, PublishedListener>,
    pub services: Vec<Arc<Service>>,
    /// Those of this machine's node.
    pub pods: Vec<Arc<Pod>>,
    pub node_ips: Vec<IpAddr>,
}

impl View {
    /// Returns the Ingress proxy, a LoadBalancer, a node port or a host port, in that order.
    pub fn target(&self, mapping: &Mapping) -> Option<Target> {
        if let Some(proxy) = self.proxy.get(&mapping.port)
            && mapping.protocol == Protocol::Tcp
        {
            return Some(Target { key: Some(proxy.key), ..Target::open(proxy.address) });
        }
        let of_node = || self.node_port(mapping).or_else(|| self.host_port(mapping));
        self.load_balancer(mapping).or_else(|| of_node().map(Target::open))
    }

    fn load_balancer(&self, mapping: &Mapping) -> Option<Target> {
        let is_assigned = |service: &Service| {
            let status = service.status.as_ref().and_then(|status| status.load_balancer.as_ref());
            status.and_then(|status| status.ingress.as_ref()).is_some_and(|ingress| !ingress.is_empty())
        };

        let usable = self.services.iter().filter(|it| is_assigned(it));
        let found = usable.filter_map(|service| Some((service, behind(service, mapping, |port| Some(port.port))?)));
        let (oldest, address) = found.min_by_key(|(service, _)| {
            (service.metadata.creation_timestamp.as_ref().map(|time| time.0), service.uid().to_owned())
        })?;
        Some(Target { source_ranges: coracle_rootless::source_ranges(oldest, &self.node_ips), ..Target::open(address) })
    }

    fn node_port(&self, mapping: &Mapping) -> Option<SocketAddr> {
        self.services.iter().find_map(|service| behind(service, mapping, |port| port.node_port))
    }

    fn host_port(&self, mapping: &Mapping) -> Option<SocketAddr> {
        self.pods
            .iter()
            .find_map(|pod| {
                let status = pod.status.as_ref().filter(|status| status.phase.as_deref() == Some("Running"))?;
                let spec = pod.spec.as_ref()?;
                let containers = spec.containers.iter().chain(spec.init_containers.iter().flatten());
                let mut ports = containers.flat_map(|container| container.ports.iter().flatten());
                let port = ports.find(|port| is_mapped(mapping, port.protocol.as_deref(), port.host_port))?;
                Some(SocketAddr::new(status.pod_ip.as_ref()?.parse().ok()?, port.container_port.try_into().ok()?))
            })
            // A pod in the host's network may name the relay's own port.
            .filter(|target| target.port() != mapping.host.port() || !self.node_ips.contains(&target.ip()))
    }
}

/// Returns the cluster IP and the port of a Service, if `number` of one of its ports is the mapping's.
fn behind(service: &Service, mapping: &Mapping, number: fn(&ServicePort) -> Option<i32>) -> Option<SocketAddr> {
    let spec = service.spec.as_ref()?;
    let port = spec.ports.iter().flatten().find(|port| is_mapped(mapping, port.protocol.as_deref(), number(port)))?;
    Some(SocketAddr::new(spec.cluster_ip.as_ref()?.parse().ok()?, port.port.try_into().ok()?))
}

fn is_mapped(mapping: &Mapping, protocol: Option<&str>, number: Option<i32>) -> bool {
    Protocol::of(protocol) == Some(mapping.protocol) && number == Some(mapping.port.into())
}

#[cfg(test)]
mod tests {
    use coracle_json::json;

    use super::*;

    #[test]
    fn a_port_leads_only_to_addresses_of_the_cluster_and_keeps_source_ranges() -> anyhow::Result<()> {
        let service = |ip: &str, port: u16, range: &str| {
            Service::from_value(&json!({"apiVersion": "v1", "kind": "Service", "metadata": {},
                "spec": {"clusterIP": ip, "loadBalancerSourceRanges": [range], "ports": [{"port": port, "nodePort": 30000 + port}]},
                "status": {"loadBalancer": {"ingress": [{"ip": "127.0.0.1"}]}}}))
        };
        let pod = Pod::from_value(&json!({"apiVersion": "v1", "kind": "Pod", "metadata": {},
            "spec": {"containers": [{"name": "a", "ports": [{"containerPort": 5353, "hostPort": 80, "protocol": "UDP"}]}]},
            "status": {"phase": "Running", "podIP": "10.244.0.7"}}))?;
        let listener =
            PublishedListener { address: "10.244.0.1:61000".parse()?, host_port: 1, is_private: true, key: [7; 16] };
        let view = View {
            proxy: [(80, listener)].into(),
            services: vec![
                service("10.96.0.8", 81, "0.0.0.0/0")?.into(),
                service("10.96.0.9", 82, "192.0.2.0/24")?.into(),
                service("10.96.0.7", 83, "198.51.100.0/24")?.into(),
            ],
            pods: vec![pod.into()],
            node_ips: vec![[192, 0, 2, 10].into()],
        };

        for (mapping, expected) in [
            ("1:80", "10.244.0.1:61000"),
            ("1:80/udp", "10.244.0.7:5353"),
            ("1:81", "10.96.0.8:81"),
            ("1:82", "10.96.0.9:82"),
            ("1:30082", "10.96.0.9:82"),
            ("1:22", ""),
        ] {
            let target = view.target(&mapping.parse()?);
            assert_eq!(target.map(|it| it.address.to_string()).unwrap_or_default(), expected, "{mapping}");
        }

        for (mapping, expected) in [
            ("1:82", [true, true, false, false]),
            ("1:83", [false, false, true, false]),
            // As in Kubernetes, the ranges do not apply to a node port.
            ("1:30083", [true; 4]),
        ] {
            let target = view.target(&mapping.parse()?).expect("a target");
            let clients = ["::1", "192.0.2.7", "::ffff:198.51.100.7", "203.0.113.7"];
            assert_eq!(clients.map(|client| target.admits(client.parse().expect("an IP"))), expected, "{mapping}");
        }
        Ok(())
    }
}
