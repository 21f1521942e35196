//! Approves the serving certificates of kubelets, for the requesting node's own name and addresses.
//!
//! A node writes its addresses itself, and clients trust the cluster's CA for the API server too. So a request is denied
//! if it names an API server, a Service, a pod or another node, whether that is running or not.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use coracle_api_types::Object as _;
use coracle_api_types::k8s_openapi::api::certificates::v1::CertificateSigningRequest;
use coracle_api_types::k8s_openapi::api::core::v1::Node;
use coracle_bootstrap::DataDir;
use coracle_client::{Api, Client, Informer, ListParams, WriteParams};
use coracle_instance::cluster_network::ClusterNetwork;
use coracle_instance::nodes::{addresses_of, pod_cidr_of};
use coracle_join::certificates::{CHECK_PORT_ANNOTATION, SERVING_SIGNER, UNREACHABLE_REASON};
use coracle_json::json;
use coracle_pki::RequestInfo;
use coracle_tasks::{Task, warn_limited};
use tokio_util::sync::CancellationToken;

const PORT_CHECK_TIMEOUT: Duration = Duration::from_secs(5);
/// An internal and an external one of each IP family.
const CHECKED_ADDRESSES_MAX: usize = 4;
/// Pending requests are reviewed at most this often.
const REVIEW_PAUSE: Duration = Duration::from_millis(10);
const RETRY_DELAY: Duration = Duration::from_secs(10);

#[derive(Debug, Clone, PartialEq, Eq)]
enum Decision {
    /// Holds the kubelet's addresses.
    Approve(Vec<SocketAddr>),
    Deny(String),
    /// The Node may yet list the addresses, or an administrator may decide.
    Leave,
}

pub(crate) struct Approver {
    pub admin: Client,
    pub nodes: Informer<Node>,
    pub network: ClusterNetwork,
    pub data_dir: DataDir,
}

impl Approver {
    pub async fn run(self, stop: CancellationToken) {
        let serving = ListParams::default().fields(&format!("spec.signerName={SERVING_SIGNER}"));
        let requests = Informer::<CertificateSigningRequest>::start(Api::all(&self.admin), serving, stop);
        self.nodes.wait_synced().await;
        let mut request_changes = requests.subscribe();
        let mut node_changes = self.nodes.subscribe();
        loop {
            let mut pending = requests.list();
            pending.retain(|request| {
                request.status.iter().flat_map(|status| status.conditions.iter().flatten()).count() == 0
            });
            if let Err(error) = self.review(&pending).await {
                warn_limited!("failed to review the serving certificate of a kubelet: {error:#}");
            }
            tokio::time::sleep(REVIEW_PAUSE).await;
            tokio::select! {
                _ = request_changes.next() => {}
                _ = node_changes.next() => {}
                () = tokio::time::sleep(RETRY_DELAY), if !pending.is_empty() => {}
            }
        }
    }

    async fn review(&self, pending: &[Arc<CertificateSigningRequest>]) -> Result<()> {
        if pending.is_empty() {
            return Ok(());
        }
        let servers = crate::server_names::all(&self.admin, &self.data_dir).await?;
        let nodes = self.nodes.list();
        let mut updates = tokio::task::JoinSet::new();
        for request in pending {
            let Ok(info) = coracle_pki::request_info(&String::from_utf8_lossy(&request.spec.request.0)) else {
                continue;
            };
            let is_own = request.spec.username.as_ref() == Some(&info.common_name)
                && request.spec.groups.iter().flatten().any(|group| group == "system:nodes");
            if is_own {
                Task::finite(
                    "serving certificate approval",
                    record(self.admin.clone(), request.clone(), decide(&info, &nodes, &servers, &self.network)),
                )
                .spawn_in(&mut updates);
            }
        }
        updates.join_all().await.into_iter().collect()
    }
}

async fn record(admin: Client, request: Arc<CertificateSigningRequest>, decision: Decision) -> Result<()> {
    let check_port = request.annotation(CHECK_PORT_ANNOTATION).is_some();
    let (kind, reason, message) = match decision {
        Decision::Leave => return Ok(()),
        Decision::Deny(message) => ("Denied", "AutoDenied", message),
        Decision::Approve(sockets) if check_port && !sockets.is_empty() && !accepts_connections(&sockets).await => {
            let kubelet = sockets.iter().map(ToString::to_string).collect::<Vec<_>>().join(" or ");
            let message = format!(
                "the control plane cannot connect to the kubelet at {kubelet}, which logs, exec and metrics need: open that TCP port in the firewall, choose another address with --node-ip, or pass --behind-nat to have the node open the connection"
            );
            ("Denied", UNREACHABLE_REASON, message)
        }
        Decision::Approve(_) => ("Approved", "AutoApproved", "The names and addresses are the node's own.".to_owned()),
    };
    let mut object = request.to_value();
    object["status"] = json!({"conditions": [{"type": kind, "status": "True", "reason": reason, "message": message}]});
    let api = Api::<CertificateSigningRequest>::all(&admin);
    match api
        .dynamic()
        .update(request.name(), "approval", object.to_string().into_bytes(), &WriteParams::default())
        .await
    {
        Err(error) if !error.is_conflict() && !error.is_not_found() => Err(error.into()),
        _ => Ok(()),
    }
}

async fn accepts_connections(sockets: &[SocketAddr]) -> bool {
    for socket in sockets {
        if let Ok(Ok(_)) = tokio::time::timeout(PORT_CHECK_TIMEOUT, tokio::net::TcpStream::connect(socket)).await {
            return true;
        }
    }
    false
}

/// Decides on the request of an authenticated node. The signer checks the usages and the kinds of names. `servers`
/// are the names and addresses of the API servers.
fn decide(request: &RequestInfo, nodes: &[Arc<Node>], servers: &[String], network: &ClusterNetwork) -> Decision {
    let Some(name) = request.common_name.strip_prefix("system:node:") else { return Decision::Leave };
    let Some(node) = nodes.iter().find(|node| node.name() == name) else { return Decision::Leave };
    let is_server_name = |own: &String| {
        let own = own.to_ascii_lowercase();
        own.strip_prefix('*').map_or(own == name, |suffix| name.ends_with(suffix))
    };
    let is_service_name = name.ends_with(".svc") || name.ends_with(&format!(".{}", network.domain));
    if !request.dns_names.is_empty() && (is_service_name || servers.iter().any(is_server_name)) {
        return Decision::Deny(format!(
            "the name {name} belongs to the API server or a Service: choose another --node-name"
        ));
    }
    for ip in &request.ip_addresses {
        let is_other_node =
            |other: &&Arc<Node>| other.name() != name && addresses_of(other).any(|address| address == *ip);
        let has_pod = |node: &Arc<Node>| pod_cidr_of(node, *ip).is_some_and(|cidr| cidr.contains(ip));
        let (owner, remedy) = match nodes.iter().find(is_other_node) {
            Some(other) => (format!("node {}", other.name()), ", or delete that Node if its machine is gone"),
            None if servers.contains(&ip.to_string()) => ("the API server".to_owned(), ""),
            None if is_reserved(ip, network) || nodes.iter().any(has_pod) => {
                ("pods, Services or the local host".to_owned(), "")
            }
            None => continue,
        };
        return Decision::Deny(format!("the address {ip} belongs to {owner}: choose another with --node-ip{remedy}"));
    }
    let own: Vec<IpAddr> = addresses_of(node).collect();
    if request.dns_names.iter().any(|dns| dns != name) || request.ip_addresses.iter().any(|ip| !own.contains(ip)) {
        return Decision::Leave;
    }
    let port = node.status.as_ref().and_then(|status| status.daemon_endpoints.as_ref()?.kubelet_endpoint.as_ref());
    let port = port.and_then(|endpoint| u16::try_from(endpoint.port).ok());
    let checked = request.ip_addresses.iter().take(CHECKED_ADDRESSES_MAX);
    Decision::Approve(checked.filter_map(|ip| Some(SocketAddr::new(*ip, port?))).collect())
}

fn is_reserved(ip: &IpAddr, network: &ClusterNetwork) -> bool {
    let is_in_cluster = network.service_cidrs().iter().chain(&network.cluster_cidrs()).any(|cidr| cidr.contains(ip));
    // Go treats `::ffff:a.b.c.d` as `a.b.c.d`.
    is_in_cluster || !coracle_instance::is_global_unicast(ip) || ip.to_canonical() != *ip
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(name: &str, address: &str) -> Arc<Node> {
        let node = json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": name}, "status": {
            "addresses": [{"type": "InternalIP", "address": address}], "conditions": [{"type": "Ready", "status": "Unknown"}]}});
        Arc::new(Node::from_value(&node).expect("Node"))
    }

    /// The node `name` lists `listed`, and requests `dns` and `ip`.
    fn decision(name: &str, listed: &str, dns: &str, ip: &str) -> Decision {
        let servers = ["kubernetes", "*.API.example", "192.0.2.1"].map(str::to_owned);
        let network = ClusterNetwork {
            cluster_cidr: "10.244.0.0/16".parse().expect("CIDR"),
            service_cidr: "10.96.0.0/16".parse().expect("CIDR"),
            secondary: None,
            domain: "cluster.local".to_owned(),
            overlay: Default::default(),
            disabled: Default::default(),
        };
        let request = RequestInfo {
            common_name: format!("system:node:{name}"),
            organizations: vec!["system:nodes".to_owned()],
            dns_names: vec![dns.to_owned()],
            ip_addresses: vec![ip.parse().expect("address")],
            email_addresses: false,
            uris: false,
        };
        decide(&request, &[node(name, listed), node("other", "192.0.2.3")], &servers, &network)
    }

    #[test]
    fn approves_only_the_nodes_own_name_and_addresses() {
        assert_eq!(decision("a", "192.0.2.2", "a", "192.0.2.2"), Decision::Approve(Vec::new()));
        assert_eq!(decision("a", "192.0.2.2", "other", "192.0.2.2"), Decision::Leave);
        assert_eq!(decision("a", "192.0.2.2", "a", "192.0.2.9"), Decision::Leave);
    }

    #[test]
    fn denies_names_and_addresses_of_others() {
        for ip in ["192.0.2.1", "192.0.2.3", "10.96.0.1", "10.244.0.1", "127.0.0.1", "::ffff:192.0.2.1"] {
            assert!(matches!(decision("a", ip, "a", ip), Decision::Deny(_)), "{ip}");
        }
        for name in ["kubernetes", "x.api.example", "hook.default.svc", "hook.default.svc.cluster.local"] {
            assert!(matches!(decision(name, "192.0.2.2", name, "192.0.2.2"), Decision::Deny(_)), "{name}");
        }
    }
}
