//! Adds a machine to the control plane, and removes it.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use coracle_api_types::Object as _;
use coracle_api_types::k8s_openapi::api::core::v1::Node;
use coracle_bootstrap::{CertificateKey, ClusterSettings, DataDir, FORMAT_VERSION, InitSettings, StackedMember};
use coracle_client::{Api, Client, ClientConfig, DeleteParams, Patch, PatchParams};
use coracle_instance::NodeConfig;
use coracle_instance::cluster_network::ClusterNetwork;
use coracle_instance::nodes::{addresses_of, is_ready};
use coracle_join::{Discovery, api_servers, registration};
use coracle_json::json;
use coracle_storage::etcd;
use coracle_well_known::ports;

use crate::shared_keys::Shared;

/// The label of the Node of a control plane.
pub const ROLE_LABEL: &str = "node-role.kubernetes.io/control-plane";
/// How long the other API servers may take to delete the Node.
const LEAVE_TIME_MAX: Duration = Duration::from_secs(40);
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// What a machine needs to become a control plane.
#[derive(Debug, Clone)]
pub struct Joining {
    /// How to find and trust the cluster.
    pub discovery: Discovery,
    /// Decrypts the uploaded certificates.
    pub key: CertificateKey,
    /// The name of the Node and of the etcd member.
    pub node_name: String,
    /// The options that the Node is registered with.
    pub node: NodeConfig,
    /// The address of the API server and of etcd; `None` for the Node's.
    pub advertise_address: Option<IpAddr>,
    /// `None` for the `etcd` in `$PATH`.
    pub etcd_binary: Option<PathBuf>,
    /// Whether `--encryption-provider-config` was given.
    pub has_encryption_config: bool,
}

/// Gives the data directory the cluster's keys and settings, and registers the Node. Its start does the
/// rest. The caller must hold the data directory's lock.
#[coracle_tasks::boxed]
pub async fn enroll(data_dir: &DataDir, joining: &Joining) -> Result<()> {
    let Joining { discovery, node_name, node, .. } = joining;
    coracle_instance::host_address::validate_node_ips(&node.kubelet.node_ips)?;
    let (ca_pem, bootstrap) = coracle_join::connect(discovery).await?;
    let network = coracle_join::fetch_network(&bootstrap, discovery).await?;
    let shared = Shared::download(&bootstrap, &joining.key).await?;
    ensure!(
        shared.has_encryption_config == joining.has_encryption_config,
        "--encryption-provider-config must be given on all control planes or on none, with the same keys"
    );
    coracle_network::overlay::preflight(network.overlay_config(node_name)?.backend).await?;
    let route_target = joining.advertise_address.or(discovery.server_ip().await);
    let ips = registration::first_node_ips(node, &network, route_target).await?;
    if let Some(ip) = shared.init.virtual_ip {
        crate::check_virtual_ip(ip).await?;
    }
    let address = joining.advertise_address.unwrap_or(ips[0]);
    let member = plan_member(joining, &shared, address).await?;

    shared.store(data_dir)?;
    let admin = admin_client(data_dir, discovery.server.clone(), ca_pem)?;
    let mut settings = new_settings(data_dir, joining, &shared, &network, address);
    let registered = registration::register(&admin, &settings, node, &ips, ports::KUBELET).await?;
    let stored = async {
        let (pod_cidr, second) = registration::wait_for_pod_cidrs(&admin, registered, &network).await?;
        settings.pod_cidr = pod_cidr.to_string();
        if let Some((other, cidr)) = settings.secondary.as_mut().zip(second) {
            (other.pod_cidr, other.begun) = (cidr.to_string(), true);
        }
        coracle_bootstrap::write_private(&data_dir.api_servers(), format!("{}\n", discovery.server).as_bytes())?;
        match member {
            Some(member) => {
                coracle_bootstrap::prepare_etcd(data_dir, &member, jiff::Timestamp::now())?;
                member.save(data_dir)?;
                member.location(data_dir, &shared.etcd_prefix).save(data_dir)?;
            }
            None => shared.external_location(data_dir).save(data_dir)?,
        }
        anyhow::Ok(coracle_bootstrap::save_settings(data_dir, &settings)?)
    };
    let stored = stored.await;
    if stored.is_err() {
        // The first error is the one to report.
        let _ = Api::<Node>::all(&admin).delete(node_name, &DeleteParams::default()).await;
    }
    stored
}

/// Returns whether the data directory has enrolled as a control plane, which has not started yet.
#[must_use]
pub fn is_joining(data_dir: &DataDir) -> bool {
    coracle_bootstrap::load_settings(data_dir).is_ok_and(|settings| settings.is_joining())
}

/// Returns whether this start is to label its Node as a control plane. Call it before the kubelet registers.
///
/// Under `up` only a new Node gets the label. An existing one may run pods that avoid control planes.
pub async fn needs_role(settings: &ClusterSettings, client: &Client) -> bool {
    match Api::<Node>::all(client).get(&settings.node_name).await {
        Ok(node) => settings.init.is_some() && !node.metadata.labels.is_some_and(|it| it.contains_key(ROLE_LABEL)),
        Err(error) => settings.init.is_some() || error.is_not_found(),
    }
}

/// Gives the Node its role if it [`needs_role`], which a kubelet may not set, and records that a join is complete.
pub async fn finish_start(
    data_dir: &DataDir,
    settings: &ClusterSettings,
    needs_role: bool,
    admin: &Client,
) -> Result<()> {
    if needs_role {
        let patch = Patch::Merge(json!({"metadata": {"labels": {ROLE_LABEL: ""}}}));
        if let Err(error) = Api::<Node>::all(admin).patch(&settings.node_name, &patch, &PatchParams::default()).await {
            tracing::warn!(%error, "failed to label the Node as a control plane");
        }
    }
    if settings.init.as_ref().is_some_and(|init| init.joining) {
        let mut settings = coracle_bootstrap::load_settings(data_dir)?;
        settings.init.get_or_insert_default().joining = false;
        coracle_bootstrap::save_settings(data_dir, &settings)?;
    }
    Ok(())
}

/// Removes a stopped control plane's etcd member and Node, if the cluster has other control planes.
pub async fn leave(data_dir: &DataDir, settings: &ClusterSettings) -> Result<()> {
    if StackedMember::load(data_dir)?.is_some() {
        etcd::leave(data_dir).await?;
    }
    let member = StackedMember::load(data_dir)?;
    let is_own = |url: &String| {
        url.trim_start_matches("https://").parse().is_ok_and(|at: SocketAddr| coracle_instance::is_local(at.ip()))
    };
    let others: Vec<String> = api_servers::remembered(data_dir).into_iter().filter(|url| !is_own(url)).collect();
    if others.is_empty() || member.is_some_and(|member| member.others.is_empty()) {
        return Ok(());
    }
    let ca_pem = std::fs::read_to_string(data_dir.pki("ca.crt")).context("read pki/ca.crt")?;
    let nodes = Api::<Node>::all(&admin_client(data_dir, others[0].clone(), ca_pem)?);
    let delete = async {
        loop {
            match delete_own_node(&nodes, &settings.node_name).await {
                // etcd may be electing a leader.
                Err(error) if error.status().is_some_and(|status| status.code >= 500) => {}
                Err(error) if !error.is_not_found() => return Err(anyhow::Error::from(error)),
                _ => return Ok(()),
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    };
    let deleted = tokio::time::timeout(LEAVE_TIME_MAX, delete).await.context("no API server responded");
    deleted.and_then(|result| result).with_context(|| {
        format!("the Node is still in the cluster: remove it with `kubectl delete node {}`", settings.node_name)
    })
}

/// Leaves the Node alone if it has become that of a working replacement.
async fn delete_own_node(nodes: &Api<Node>, name: &str) -> coracle_client::Result<()> {
    let node = nodes.get(name).await?;
    let addresses: Vec<IpAddr> = addresses_of(&node).collect();
    if is_ready(&node) && !addresses.is_empty() && !addresses.into_iter().any(coracle_instance::is_local) {
        tracing::warn!("the Node {name} stays, because it is now another machine's");
        return Ok(());
    }
    nodes.delete(name, &DeleteParams::uid(node.uid())).await
}

async fn plan_member(joining: &Joining, shared: &Shared, address: IpAddr) -> Result<Option<StackedMember>> {
    if !shared.is_stacked {
        ensure!(joining.etcd_binary.is_none(), "the cluster uses an external etcd: omit --etcd-binary");
        return Ok(None);
    }
    let binary = etcd::find_binary(joining.etcd_binary.as_deref()).await?;
    let mut member = StackedMember { name: joining.node_name.clone(), address, binary, others: Vec::new() };
    member.others = shared.etcd_servers.iter().filter(|url| **url != member.client_url()).cloned().collect();
    ensure!(!member.others.is_empty(), "{address} is the address of the cluster's only etcd member");
    Ok(Some(member))
}

fn new_settings(
    data_dir: &DataDir,
    joining: &Joining,
    shared: &Shared,
    network: &ClusterNetwork,
    address: IpAddr,
) -> ClusterSettings {
    let is_ipv6 = address.is_ipv6() || network.cluster_cidr.addr().is_ipv6();
    let any: IpAddr = if is_ipv6 { Ipv6Addr::UNSPECIFIED.into() } else { Ipv4Addr::UNSPECIFIED.into() };
    let mut settings = ClusterSettings {
        format_version: FORMAT_VERSION,
        node_name: joining.node_name.clone(),
        instance: coracle_instance::instance_name(data_dir.root()),
        root: data_dir.root().to_owned(),
        listen: SocketAddr::new(any, shared.port).to_string(),
        // Not the server's address, which may be a virtual IP that this machine will hold.
        route_target: Some(address),
        // The cluster has data, so an empty etcd is an error.
        begun: true,
        init: Some(InitSettings { advertise_address: joining.advertise_address, joining: true, ..shared.init.clone() }),
        ..ClusterSettings::default()
    };
    network.store_in(&mut settings);
    settings
}

/// Returns an administrator's client for `server`, which falls back to the remembered servers.
fn admin_client(data_dir: &DataDir, server: String, ca_pem: String) -> Result<Client> {
    let admin = coracle_bootstrap::prepare_admin(data_dir, jiff::Timestamp::now())?;
    let config = ClientConfig {
        server,
        fallback_servers: api_servers::fallbacks(data_dir),
        ca_pem: Some(ca_pem.into_bytes()),
        client_cert_pem: Some(admin.cert_pem.into_bytes()),
        client_key_pem: Some(admin.key_pem.into_bytes()),
        ..ClientConfig::default()
    };
    Ok(Client::connect(config, "coracle-join")?)
}
