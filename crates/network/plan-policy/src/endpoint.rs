//! What policies can match of a pod.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use coracle_api_types::k8s_openapi::api::core::v1::Pod;
use coracle_nft::Proto;

pub(crate) type Labels = BTreeMap<String, String>;

/// The labels and named ports of a pod.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Workload {
    pub(crate) labels: Labels,
    pub(crate) ports: NamedPorts,
}

/// Name, protocol and number. Two containers may use one name.
pub(crate) type NamedPorts = BTreeSet<(String, Proto, u16)>;

impl Workload {
    /// Extracts what policies match. Named ports are those of the containers and sidecars.
    pub fn of(pod: &Pod) -> Workload {
        let mut ports = NamedPorts::new();
        if let Some(spec) = &pod.spec {
            let init = spec.init_containers.iter().flatten();
            let sidecars = init.filter(|container| container.restart_policy.as_deref() == Some("Always"));
            let declared =
                spec.containers.iter().chain(sidecars).flat_map(|container| container.ports.iter().flatten());
            ports.extend(declared.filter_map(|port| {
                let protocol = Proto::parse(port.protocol.as_deref().unwrap_or("TCP"))?;
                Some((port.name.clone()?, protocol, u16::try_from(port.container_port).ok()?))
            }));
        }
        Workload { labels: pod.metadata.labels.clone().unwrap_or_default(), ports }
    }

    pub(crate) fn ports_named<'a>(&'a self, name: &'a str, protocol: Proto) -> impl Iterator<Item = u16> + 'a {
        self.ports.iter().filter(move |port| port.0 == name && port.1 == protocol).map(|port| port.2)
    }
}

/// A sandbox on this node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LocalPod {
    /// The namespace of its pod, whose policies may select it.
    pub namespace: String,
    /// `None` if its Pod object is unknown. It is then isolated as far as any policy of its namespace could isolate it.
    pub workload: Option<Arc<Workload>>,
}

/// The pod that has an address.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Endpoint {
    pub(crate) namespace: String,
    /// `None` if the Namespace object is unknown.
    pub(crate) namespace_labels: Option<Arc<Labels>>,
    pub(crate) workload: Arc<Workload>,
}

/// The addresses that a pod holds in the pod network. A finished pod's status still names those that it has released.
pub(crate) fn addresses(pod: &Pod) -> Vec<IpAddr> {
    let (Some(spec), Some(status)) = (&pod.spec, &pod.status) else { return Vec::new() };
    if spec.host_network == Some(true) || matches!(status.phase.as_deref(), Some("Succeeded" | "Failed")) {
        return Vec::new();
    }
    let all = status.pod_ips.iter().flatten().map(|entry| &entry.ip).chain(&status.pod_ip);
    all.filter_map(|address| address.parse().ok()).collect()
}
