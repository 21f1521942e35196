//! The `kube-dns` Service, with one endpoint for each node that runs an agent.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use anyhow::Result;
use coracle_api_types::Object as _;
use coracle_api_types::k8s_openapi::api::core::v1::Node;
use coracle_client::{Client, Informer};
use coracle_dns::{Backends, DnsService};
use coracle_instance::names::gateway_of;
use coracle_instance::nodes::{AGENT_ANNOTATION, DNS_MONITOR_PORT, DNS_PORT, pod_cidr_of};

/// How often the Service and the local endpoint are checked, and failed writes retried.
const RECONCILE_INTERVAL: Duration = Duration::from_secs(10);
/// How often the endpoints of all nodes are checked.
const RESYNC_INTERVAL: Duration = Duration::from_secs(300);

/// The address of each node's DNS server, by node name.
type Servers = BTreeMap<String, IpAddr>;

pub(crate) struct Endpoints {
    pub client: Client,
    pub cluster_ip: IpAddr,
    /// The node of this process, which is an endpoint whatever its Node object says.
    pub local: Option<(String, IpAddr)>,
    /// The address of every node's server under `--network cni`.
    pub shared_address: Option<IpAddr>,
}

impl Endpoints {
    /// Creates or repairs the Service, and the endpoint of this process's node if the Service is to lead there.
    pub async fn ensure_local(&self) -> Result<Backends> {
        let backends = self.service().ensure(&self.client).await?;
        if let (Backends::BuiltIn, Some((node_name, address))) = (&backends, &self.local) {
            self.service().ensure_slice(&self.client, node_name, *address).await?;
        }
        Ok(backends)
    }

    fn service(&self) -> DnsService {
        DnsService { cluster_ip: self.cluster_ip, endpoint_port: DNS_PORT, monitor_port: DNS_MONITOR_PORT }
    }

    pub async fn run(self, nodes: Informer<Node>) {
        nodes.wait_synced().await;
        let mut changes = nodes.subscribe();
        let mut batch = changes.take();
        let mut desired = Servers::new();
        let mut written = None;
        let mut backends = Backends::BuiltIn;
        let mut is_due = true;
        let every = |period| tokio::time::interval_at(tokio::time::Instant::now() + period, period);
        let mut reconcile = every(RECONCILE_INTERVAL);
        let mut resync = every(RESYNC_INTERVAL);
        loop {
            for change in std::mem::take(&mut batch) {
                let name = change.key.name.to_string();
                match change.new.and_then(|node| server_address(&node, self.cluster_ip)) {
                    Some(address) => desired.insert(name, self.shared_address.unwrap_or(address)),
                    None => desired.remove(&name),
                };
            }
            desired.extend(self.local.clone());
            if !desired.is_empty() && std::mem::take(&mut is_due) {
                self.check_service(&mut backends).await;
            }
            let published = if backends == Backends::BuiltIn { &desired } else { &Servers::new() };
            if written.as_ref() != Some(published) {
                match self.write(published, written.as_ref()).await {
                    Ok(()) => written = Some(published.clone()),
                    Err(error) => tracing::warn!("failed to update the endpoints of cluster DNS: {error:#}"),
                }
            }
            tokio::select! {
                next = changes.next() => batch = next,
                _ = resync.tick() => written = None,
                _ = reconcile.tick() => is_due = true,
            }
        }
    }

    /// Repairs the Service, and updates `backends` to whose servers it leads to.
    async fn check_service(&self, backends: &mut Backends) {
        match self.ensure_local().await {
            Ok(Backends::Others(reason)) if *backends == Backends::BuiltIn => {
                tracing::warn!("the built-in DNS gets no queries, and `--disable dns` would stop it: {reason}");
                *backends = Backends::Others(reason);
            }
            Ok(found) => *backends = found,
            Err(error) => tracing::warn!("failed to reconcile the cluster DNS Service: {error:#}"),
        }
    }

    async fn write(&self, desired: &Servers, written: Option<&Servers>) -> Result<()> {
        for (node_name, address) in desired {
            if written.and_then(|written| written.get(node_name)) != Some(address) {
                self.service().ensure_slice(&self.client, node_name, *address).await?;
            }
        }
        if written.is_none_or(|written| written.keys().any(|name| !desired.contains_key(name))) {
            coracle_dns::prune_slices(&self.client, |name| desired.contains_key(name)).await?;
        }
        Ok(self.service().ensure_endpoints(&self.client, desired).await?)
    }
}

/// Returns the address of a node's DNS server, unless it has none or is not Ready.
fn server_address(node: &Node, cluster_ip: IpAddr) -> Option<IpAddr> {
    node.annotation(AGENT_ANNOTATION).filter(|_| coracle_instance::nodes::is_ready(node))?;
    gateway_of(&pod_cidr_of(node, cluster_ip)?).ok()
}
