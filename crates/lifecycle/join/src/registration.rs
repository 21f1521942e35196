//! Registers a worker's Node ahead of its kubelet, because the network needs the Node's pod CIDR to start.

use std::net::IpAddr;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use coracle_api_types::Object as _;
use coracle_api_types::k8s_openapi::api::core::v1::{ConfigMap, Node};
use coracle_bootstrap::ClusterSettings;
use coracle_client::{Api, Client, ListParams, Patch, PatchParams};
use coracle_instance::NodeConfig;
use coracle_instance::cluster_network::{CONFIG_MAP, ClusterNetwork};
use coracle_instance::host_address::AddressChooser;
use coracle_instance::nodes::{AGENT_ANNOTATION, addresses_of, is_ready, pod_cidr_of};
use coracle_json::json;
use coracle_node_tunnel::BEHIND_NAT_ANNOTATION;
use ipnet::IpNet;
use tokio::time::Instant;

/// How long the controllers may take to assign a pod CIDR.
const ASSIGNMENT_TIMEOUT: Duration = Duration::from_secs(60);
/// After this long without an assignment, the other nodes' ranges are counted.
const EXHAUSTION_CHECK_DELAY: Duration = Duration::from_secs(1);
/// How long a node that may have pods waits for the update of its Node.
const UPDATE_WAIT_MAX: Duration = Duration::from_secs(3);
const POLL_INTERVAL_MIN: Duration = Duration::from_millis(10);
const POLL_INTERVAL_MAX: Duration = Duration::from_secs(2);

/// Reads the network settings that the control plane publishes.
pub async fn fetch_network(client: &Client) -> Result<ClusterNetwork> {
    let found = Api::<ConfigMap>::namespaced(client, "kube-system").get(CONFIG_MAP).await?;
    ClusterNetwork::from_config_map(&found.data.unwrap_or_default())
}

/// Returns the addresses that the Node publishes.
pub async fn node_ips(chooser: &mut AddressChooser) -> Result<Vec<IpAddr>> {
    let chosen = chooser.choose().await?;
    chosen.context("this machine has no address in the cluster's IP family: configure one, or pass --node-ip")
}

/// Returns the addresses of a machine that joins. Fails if they do not suit the cluster's network.
pub async fn first_node_ips(
    options: &NodeConfig,
    network: &ClusterNetwork,
    route_target: Option<IpAddr>,
) -> Result<Vec<IpAddr>> {
    let ips =
        node_ips(&mut AddressChooser::new(&options.kubelet.node_ips, &network.cluster_cidrs(), route_target)).await?;
    network.check_addresses(&ips)?;
    options.check_network(network)?;
    coracle_instance::host_network::check_mtu(network, &ips).await?;
    Ok(ips)
}

/// Fails if an existing Node is another machine's. `own_uid` is that of the Node that this worker registered earlier.
pub(crate) fn check_name_is_free(node: &Node, ips: &[IpAddr], own_uid: Option<&str>) -> Result<()> {
    let has_own_address = addresses_of(node).any(|address| ips.contains(&address));
    // The kubelet may have recreated the Node, or the machine was reinstalled.
    let is_own = own_uid == Some(node.uid()) || (has_own_address && (own_uid.is_some() || !is_ready(node)));
    ensure!(
        is_own,
        "the cluster already has a node named {0}{1}: choose another name with --node-name, or remove that node with `kubectl delete node {0}`",
        node.name(),
        addresses_of(node).next().map(|address| format!(" (at {address})")).unwrap_or_default()
    );
    Ok(())
}

/// Fails if the API server has left an address of `--node-external-ip` out of the registered Node.
pub fn check_external_ips(node: &Node, options: &NodeConfig) -> Result<()> {
    match options.kubelet.external_ips.iter().find(|ip| !addresses_of(node).any(|listed| listed == **ip)) {
        Some(ip) => bail!(
            "--node-external-ip {ip} belongs to another node, an API server or the cluster's networks: machines that share a NAT address join with --behind-nat instead; if that node is gone, delete it"
        ),
        None => Ok(()),
    }
}

/// Creates the Node, or updates the addresses of the existing one. A node that has run before does not depend on that
/// update: if it fails, the result has the addresses that the kubelet will report.
#[coracle_tasks::boxed]
pub async fn register(
    client: &Client,
    settings: &ClusterSettings,
    options: &NodeConfig,
    ips: &[IpAddr],
    kubelet_port: u16,
) -> Result<Node> {
    let api = Api::<Node>::all(client);
    let name = &settings.node_name;
    let internal = ips.iter().map(|ip| json!({"type": "InternalIP", "address": ip.to_string()}));
    let external =
        options.kubelet.external_ips.iter().map(|ip| json!({"type": "ExternalIP", "address": ip.to_string()}));
    let addresses: Vec<_> = internal.chain(external).chain([json!({"type": "Hostname", "address": name})]).collect();
    let status = json!({"addresses": addresses, "daemonEndpoints": {"kubeletEndpoint": {"Port": kubelet_port}}});
    let mut node = json!({
        "apiVersion": "v1", "kind": "Node",
        "metadata": {"name": name, "labels": options.kubelet.labels, "annotations": {
            AGENT_ANNOTATION: env!("CARGO_PKG_VERSION"),
            "volumes.kubernetes.io/controller-managed-attach-detach": "true",
        }},
        "spec": {"taints": options.kubelet.cloud.with_taint(&options.kubelet.taints), "providerID": options.kubelet.cloud.provider_id},
        "status": status,
    });
    if let (key, Some(value)) = options.kubelet.cloud.annotation() {
        node["metadata"]["annotations"][key] = value.into();
    }
    let behind_nat = settings.behind_nat.then_some("true");
    if let Some(value) = behind_nat {
        node["metadata"]["annotations"][BEHIND_NAT_ANNOTATION] = value.into();
    }

    // Admission would see a creation even if the Node exists.
    let Some(existing) = api.get_opt(name).await.context("register the node")? else {
        return api.create(&Node::from_value(&node)?).await.context("register the node");
    };
    check_name_is_free(&existing, ips, settings.node_uid.as_deref())?;
    let mut patch = json!({"metadata": {"annotations": {BEHIND_NAT_ANNOTATION: behind_nat}}});
    if !options.kubelet.cloud.is_external {
        patch["status"] = status;
    }
    let update = async { api.patch_status(name, &Patch::Merge(patch), &PatchParams::default()).await };
    if !settings.begun || settings.is_joining() {
        return update.await.context("update the node's addresses");
    }

    // The pod of the webhook that refuses or delays the update may be on this node. The kubelet reports the addresses too.
    match tokio::time::timeout(UPDATE_WAIT_MAX, update).await {
        Ok(Ok(updated)) => return Ok(updated),
        Ok(Err(error)) => tracing::warn!(%error, "failed to update the node's addresses; the kubelet retries"),
        Err(_) => tracing::debug!("the update of the node's addresses is left to the kubelet"),
    }
    Ok(Node { status: Node::from_value(&node)?.status, ..existing })
}

/// Returns the node's pod CIDR of the primary IP family, and that of the second if the cluster has one.
#[coracle_tasks::boxed]
pub async fn wait_for_pod_cidrs(
    client: &Client,
    mut node: Node,
    network: &ClusterNetwork,
) -> Result<(IpNet, Option<IpNet>)> {
    let api = Api::<Node>::all(client);
    let cluster_cidr = network.cluster_cidr;
    let remedy =
        "delete nodes that are gone with `kubectl delete node`, or create the cluster with a larger --pod-network-cidr";
    let started = Instant::now();
    let mut interval = POLL_INTERVAL_MIN;
    loop {
        let secondary = network.secondary.map(|(pods, _)| pod_cidr_of(&node, pods.addr()));
        if let Some(cidr) = pod_cidr_of(&node, cluster_cidr.addr()).filter(|_| secondary != Some(None)) {
            return Ok((cidr, secondary.flatten()));
        }
        if started.elapsed() > EXHAUSTION_CHECK_DELAY {
            let others =
                api.list(&ListParams::default()).await?.items.into_iter().filter(|other| other.name() != node.name());
            let taken = others.filter_map(|other| pod_cidr_of(&other, cluster_cidr.addr()));
            let count = taken.filter(|cidr| cluster_cidr.contains(cidr)).count();
            ensure!(
                count < network.nodes_max(),
                "the pod network {cluster_cidr} is exhausted by {count} nodes: {remedy}"
            );
        }
        if started.elapsed() > ASSIGNMENT_TIMEOUT {
            bail!(
                "the node got no pod CIDR within {ASSIGNMENT_TIMEOUT:?}: check that the controllers run; if {cluster_cidr} is exhausted, {remedy}"
            );
        }
        tokio::time::sleep(interval).await;
        interval = (interval * 3 / 2).min(POLL_INTERVAL_MAX);
        node = api.get(node.name()).await?;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn adopts_only_its_own_node() {
        let is_free = |ready: &str, ip: &str, own_uid| {
            let node = json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": "a", "uid": "1"}, "status": {
                "addresses": [{"type": "InternalIP", "address": "192.0.2.1"}],
                "conditions": [{"type": "Ready", "status": ready}]}});
            check_name_is_free(&Node::from_value(&node).expect("Node"), &[ip.parse().expect("address")], own_uid)
                .is_ok()
        };
        assert!(is_free("True", "192.0.2.2", Some("1")), "the address changed");
        assert!(is_free("Unknown", "192.0.2.1", None), "the machine was reinstalled");
        assert!(!is_free("True", "192.0.2.1", None), "another agent on this machine");
        assert!(!is_free("Unknown", "192.0.2.2", None), "another machine, which is off");
        assert!(!is_free("True", "192.0.2.2", Some("0")), "another machine took the name");
    }
}
