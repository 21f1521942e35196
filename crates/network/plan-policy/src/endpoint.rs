//! What policies can match of a pod.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;

use coracle_api_types::Object as _;
use coracle_api_types::k8s_openapi::api::core::v1::Pod;
use coracle_nft::{Family, Proto};
use coracle_plan_core::intern::Interner;

pub(crate) type Labels = BTreeMap<String, String>;

/// The namespace, labels and named ports of a pod.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Workload {
    pub(crate) namespace: String,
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
        Workload {
            namespace: pod.namespace().to_owned(),
            labels: pod.metadata.labels.clone().unwrap_or_default(),
            ports,
        }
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

/// A pod of another node that has an address. A node knows all of these, so it is small.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RemotePod {
    v4: Option<Ipv4Addr>,
    v6: Option<Ipv6Addr>,
    is_deleting: bool,
    /// In seconds.
    created: i64,
    pub(crate) workload: Arc<Workload>,
}

impl RemotePod {
    pub(crate) fn address(&self, family: Family) -> Option<IpAddr> {
        let addresses = [self.v4.map(IpAddr::V4), self.v6.map(IpAddr::V6)];
        addresses.into_iter().flatten().find(|address| Family::of(*address) == family)
    }

    /// The status of a deleted pod may name an address that a newer pod has taken over. The greatest rank wins.
    pub(crate) fn rank(&self) -> (bool, i64, &Workload) {
        (!self.is_deleting, self.created, &self.workload)
    }
}

/// Makes [`RemotePod`]s, of which those with equal labels and ports share one [`Workload`].
#[derive(Debug)]
pub struct RemotePods {
    node_name: String,
    workloads: Interner<Workload>,
}

impl RemotePods {
    /// `node_name` is that of this node.
    pub fn new(node_name: &str) -> RemotePods {
        RemotePods { node_name: node_name.to_owned(), workloads: Interner::default() }
    }

    /// Returns `None` for a pod without an address, and for one of this node, whose sandbox tells the address sooner.
    pub fn of(&mut self, pod: &Pod) -> Option<RemotePod> {
        let mut v4 = None;
        let mut v6 = None;
        for address in addresses(pod) {
            match address {
                IpAddr::V4(address) => v4 = v4.or(Some(address)),
                IpAddr::V6(address) => v6 = v6.or(Some(address)),
            }
        }
        let is_local = pod.spec.as_ref()?.node_name.as_ref() == Some(&self.node_name);
        (!is_local && (v4.is_some() || v6.is_some())).then(|| RemotePod {
            v4,
            v6,
            is_deleting: pod.is_deleting(),
            created: pod.metadata.creation_timestamp.as_ref().map_or(0, |time| time.0.as_second()),
            workload: self.workloads.share(&Workload::of(pod)),
        })
    }
}

/// The pod that has an address.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Endpoint {
    /// `None` if the Namespace object is unknown.
    pub(crate) namespace_labels: Option<Arc<Labels>>,
    pub(crate) workload: Arc<Workload>,
}

/// The addresses that a pod holds in the pod network. A finished pod's status still names those that it has released.
fn addresses(pod: &Pod) -> Vec<IpAddr> {
    let (Some(spec), Some(status)) = (&pod.spec, &pod.status) else { return Vec::new() };
    if spec.host_network == Some(true) || matches!(status.phase.as_deref(), Some("Succeeded" | "Failed")) {
        return Vec::new();
    }
    let all = status.pod_ips.iter().flatten().map(|entry| &entry.ip).chain(&status.pod_ip);
    all.filter_map(|address| address.parse().ok()).collect()
}

#[cfg(test)]
mod tests {
    use coracle_json::json;

    use super::*;

    #[test]
    fn a_replica_takes_a_few_words() {
        let mut remote = RemotePods::new("here");
        let mut replica = |ip: &str| {
            let metadata = json!({"name": ip, "labels": {"app": "web"}});
            let spec = json!({"containers": []});
            let pod = Pod::from_value(&json!({"metadata": metadata, "spec": spec, "status": {"podIP": ip}}));
            remote.of(&pod.expect("a pod")).expect("it has an address")
        };
        assert!(Arc::ptr_eq(&replica("10.0.0.1").workload, &replica("fd00::2").workload));
        assert!(size_of::<RemotePod>() + size_of::<Endpoint>() <= 64);
    }
}
