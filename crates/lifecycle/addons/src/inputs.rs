//! Derives the planner's [`Cluster`] from the settings, the Nodes and the data directory.

use std::net::IpAddr;
use std::time::Duration;

use anyhow::{Context as _, Result};
use coracle_api_types::Object as _;
use coracle_api_types::k8s_openapi::api::core::v1::Node;
use coracle_bootstrap::Addon;
use coracle_client::{Change, Changes, Client, Informer};
use coracle_instance::cluster_network::ClusterNetwork;
use coracle_instance::names::gateway_of;
use coracle_instance::nodes::{AGENT_ANNOTATION, is_ready, pod_cidr_of};
use coracle_join::cluster_info::ClusterInfo;
use coracle_json::{Value, json};
use coracle_plan_addons::{Cluster, Dns, MIRRORS_KEY, MIRRORS_SOURCE_KEY, Workers};
use tokio::sync::watch;

use crate::{Config, Identity, server_names};

/// The API server's certificate changes with the host's address, and some files of settings are reloaded.
const FILE_CHECK_INTERVAL: Duration = Duration::from_secs(30);

pub(crate) struct Inputs {
    config: Config,
    client: Client,
    nodes: Informer<Node>,
    node_changes: Changes<Node>,
    has_workers: watch::Receiver<bool>,
    /// The URL of `--control-plane-endpoint`.
    endpoint: Option<String>,
    /// Of the last read.
    workers: Option<Workers>,
}

impl Inputs {
    /// Waits for the list of the Nodes, without which the endpoints of all would look stale.
    pub async fn new(
        config: Config,
        client: Client,
        nodes: Informer<Node>,
        has_workers: watch::Receiver<bool>,
    ) -> Result<Self> {
        let endpoint = config.settings.init.as_ref().and_then(|init| init.endpoint());
        let endpoint = endpoint.as_deref().map(coracle_instance::Endpoint::parse).transpose();
        let endpoint = endpoint.context("--control-plane-endpoint")?.map(|endpoint| endpoint.url(config.api_port));

        nodes.wait_synced().await;
        Ok(Self { node_changes: nodes.subscribe(), config, client, nodes, has_workers, endpoint, workers: None })
    }

    /// Leaves out what cannot be read, and adds a sentence to `failures` for it.
    pub async fn read(&mut self, failures: &mut Vec<String>) -> Cluster {
        if *self.has_workers.borrow_and_update() {
            self.workers = self.read_workers().await.map_err(|error| failures.push(format!("cannot {error:#}"))).ok();
        }

        let config = &self.config;
        Cluster {
            is_api_only: !config.has_agents,
            has_local_agent: config.node,
            has_own_user: config.identity != Identity::Administrator,
            runs_local_path: config.settings.runs(Addon::LocalPath),
            runs_ingress: config.ingress,
            has_nvidia_gpus: self.nodes.list().iter().any(|node| has_nvidia_gpus(node)),
            dns: config.settings.runs(Addon::Dns).then(|| self.dns()),
            workers: self.workers.clone(),
            scheduler_profiles: config.scheduler_profiles.clone(),
            registry_port: config.registry_port,
        }
    }

    /// Waits until [`Self::read`] may have another result.
    pub async fn changed(&mut self) {
        let mut next_check = tokio::time::Instant::now() + FILE_CHECK_INTERVAL;
        loop {
            let has_changed = tokio::select! {
                changes = self.node_changes.next() => changes.iter().any(|change| self.matters(change)),
                Ok(()) = self.has_workers.changed() => true,
                () = tokio::time::sleep_until(next_check), if self.workers.is_some() => {
                    next_check = tokio::time::Instant::now() + FILE_CHECK_INTERVAL;
                    self.read_workers().await.ok() != self.workers
                }
            };
            if has_changed {
                return;
            }
        }
    }

    fn matters(&self, change: &Change<Node>) -> bool {
        let [old, new] = [&change.old, &change.new].map(|node| {
            let node = node.as_deref().filter(|node| node.annotation(AGENT_ANNOTATION).is_some())?;
            Some((node.uid(), self.dns_address(node)))
        });
        let [had_gpus, has_gpus] = [&change.old, &change.new].map(|node| node.as_deref().is_some_and(has_nvidia_gpus));
        old != new || had_gpus != has_gpus
    }

    fn dns(&self) -> Dns {
        let config = &self.config;
        let nodes = self.nodes.list();
        let ready = nodes.iter().filter_map(|node| Some((node.name().to_owned(), self.dns_address(node)?)));

        // The only control plane knows that its own server runs. Several must all come to the same result.
        let is_alone = config.node && config.shared_settings.is_none();
        let own = is_alone.then(|| (config.settings.node_name.clone(), config.names.gateway));
        Dns { cluster_ip: config.names.dns, servers: ready.chain(own).collect() }
    }

    /// Returns the address of a node's DNS server, unless it has none or is not Ready.
    fn dns_address(&self, node: &Node) -> Option<IpAddr> {
        let names = &self.config.names;
        node.annotation(AGENT_ANNOTATION).filter(|_| is_ready(node))?;

        // With CNI plugins, the servers of all nodes have the same address.
        if names.cni_cidrs.is_some() { Some(names.gateway) } else { gateway_of(&pod_cidr_of(node, names.dns)?).ok() }
    }

    async fn read_workers(&self) -> Result<Workers> {
        let config = &self.config;
        let own_node = self.nodes.get("", &config.settings.node_name).filter(|_| config.node);
        let version = self.client.kubernetes_version().await.context("read the Kubernetes version")?;
        let mut settings = ClusterNetwork::of(&config.settings)?.to_config_map();
        settings.insert(MIRRORS_KEY.to_owned(), config.mirrors.clone());
        settings.insert(MIRRORS_SOURCE_KEY.to_owned(), config.settings.node_name.clone());
        Ok(Workers {
            bootstrap_group: coracle_join::tokens::BOOTSTRAP_GROUP,
            settings: json!(settings),
            kubernetes_release: version.release().to_owned(),
            dns_ip: config.names.dns,
            cluster_info: self.cluster_info().await?,
            server_record: server_names::record(config, own_node.as_deref()).await?,
        })
    }

    async fn cluster_info(&self) -> Result<Option<Value>> {
        let Some(endpoint) = &self.endpoint else { return Ok(None) };

        // A rotation replaces the file.
        let ca_pem = tokio::fs::read_to_string(self.config.data_dir.pki("ca.crt")).await.context("read pki/ca.crt")?;
        Ok(Some(ClusterInfo::object(endpoint, &ca_pem)))
    }
}

fn has_nvidia_gpus(node: &Node) -> bool {
    node.label(coracle_cdi::NVIDIA.label) == Some("true")
}
