//! Limits the memory that a node spends on the pods of a namespace outside of their cgroups.

use coracle_api_types::Object as _;
use coracle_budget::SET_ASIDE;
use k8s_openapi::api::core::v1::Pod;

use super::{NodeState, Rejection, container_count, rejection};
use crate::references;
use crate::resources::quantity;

/// A container's cgroup, root file system, pipes, probes and records.
const CONTAINER_BYTES: usize = 256 << 10;
/// A volume's file system, or the watch of a ConfigMap or a Secret at both of its ends.
const VOLUME_BYTES: usize = 64 << 10;
/// A mount, a host port, or a source of a projected volume, which may be a token.
const ITEM_BYTES: usize = 4 << 10;
/// An ordinary pod takes less, and is limited only by the node's number of pods.
const POD_BYTES_FREE: usize = 2 << 20;
/// A namespace may take this fraction of the node's memory.
const MEMORY_DIVISOR: usize = 16;

pub(super) fn check(pod: &Pod, node_state: &NodeState<'_>) -> Result<(), Rejection> {
    let own = excess_bytes(pod);
    let capacity = node_state.node.status.as_ref().and_then(|status| status.capacity.as_ref());
    let Some(memory) = quantity(capacity, "memory").filter(|_| own > 0) else { return Ok(()) };
    let bytes_max = usize::try_from(memory.value()).unwrap_or(0) / MEMORY_DIVISOR;

    let others = node_state.others.iter().filter(|other| other.namespace() == pod.namespace());
    let bytes = own + others.map(|other| excess_bytes(other)).sum::<usize>();
    if bytes <= bytes_max {
        return Ok(());
    }
    let message = format!(
        "the containers, volumes, ConfigMaps and Secrets of this namespace's pods would take {} MiB to manage, \
         and the limit on this node is {} MiB",
        bytes.div_ceil(1 << 20),
        bytes_max >> 20
    );
    Err(rejection(SET_ASIDE, message))
}

fn excess_bytes(pod: &Pod) -> usize {
    let Some(spec) = &pod.spec else { return 0 };
    let volumes = spec.volumes.as_deref().unwrap_or_default();
    let watched = references(pod);
    let containers = spec.containers.iter().chain(spec.init_containers.iter().flatten());
    let mounts = containers.flat_map(|container| container.volume_mounts.iter().flatten());
    let sources = volumes.iter().filter_map(|volume| volume.projected.as_ref()?.sources.as_ref()).flatten();

    let bytes = CONTAINER_BYTES * container_count(spec)
        + VOLUME_BYTES * (volumes.len() + watched.config_maps.len() + watched.secrets.len())
        + ITEM_BYTES * (mounts.count() + sources.count() + super::host_ports(spec).count());
    bytes.saturating_sub(POD_BYTES_FREE)
}

#[cfg(test)]
mod tests {
    use coracle_json::json;
    use k8s_openapi::api::core::v1::Node;

    use super::*;

    fn pod(namespace: &str, secrets: usize) -> Pod {
        let secrets = Vec::from_iter((0..secrets).map(|index| json!({"name": index.to_string()})));
        let spec = json!({"containers": [{"name": "c"}], "imagePullSecrets": secrets});
        Pod::from_value(&json!({"metadata": {"namespace": namespace}, "spec": spec})).expect("a pod")
    }

    #[test]
    fn a_full_namespace_gets_only_ordinary_pods() {
        let status = json!({"capacity": {"memory": "1Gi"}, "allocatable": {"pods": "9"}});
        let node = &Node::from_value(&json!({"status": status})).expect("a node");
        let others = &[&pod("shop", 2000)];
        let state = NodeState { node, others, pressure: &[], host_sockets: &[], apparmor: true, unsafe_sysctls: &[] };

        let pods = [pod("shop", 20), pod("shop", 100), pod("bank", 1000), pod("bank", 2000)];
        assert_eq!(pods.map(|pod| crate::admission::admit(&pod, &state).is_ok()), [true, false, true, false]);
    }
}
