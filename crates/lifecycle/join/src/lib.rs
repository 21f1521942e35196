//! Gives a machine the credentials and settings of a worker. Its agent then starts from them.
//!
//! This changes nothing on the host but the data directory, and can be repeated after an interruption.

pub mod api_servers;
pub mod certificates;
pub mod cluster_info;
mod discovery;
mod discovery_file;
mod membership;
pub mod nat;
pub mod registration;
pub mod tokens;
pub mod trust;
pub mod user_kubeconfig;

use std::net::IpAddr;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use coracle_api_types::k8s_openapi::api::core::v1::Node;
use coracle_bootstrap::{ClusterSettings, DataDir, FORMAT_VERSION};
use coracle_client::{Api, Client, ClientConfig};
use coracle_instance::NodeConfig;
use coracle_instance::cluster_network::ClusterNetwork;
use coracle_pki::BootstrapToken;

pub use self::membership::{Membership, leave, renew_worker_certificates, write_node_kubeconfig};

/// How long the control plane may take to publish its settings after the first token was created.
const SETTINGS_WAIT_MAX: Duration = Duration::from_secs(30);
const RETRY_DELAY: Duration = Duration::from_millis(50);

/// How to find and trust a cluster.
#[derive(Clone)]
pub struct Discovery {
    /// `https://HOST:PORT`
    pub server: String,
    /// Where the cluster's CA comes from.
    pub ca: CaSource,
    /// Authenticates the machine once the server is trusted.
    pub credentials: ClientConfig,
    /// SHA-256 hashes of the CA's public key, in lower-case hex. If there is none, the token alone is trusted.
    pub ca_hashes: Vec<String>,
    /// How long the server may take to respond.
    pub timeout: Duration,
}

impl std::fmt::Debug for Discovery {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("Discovery").field("server", &self.server).finish_non_exhaustive()
    }
}

impl Discovery {
    /// Returns an IP address of the server.
    pub async fn server_ip(&self) -> Option<IpAddr> {
        let url: http::Uri = self.server.parse().ok()?;
        coracle_resolve::lookup(url.host()?).await.ok()?.first().copied()
    }
}

/// How a machine learns the cluster's CA.
#[derive(Debug, Clone)]
pub enum CaSource {
    /// From `cluster-info`, which must be signed with this token.
    Token(BootstrapToken),
    /// From a discovery file, in PEM.
    File(String),
}

/// Returns whether the data directory belongs to a worker that has joined. Fails if it holds a control plane, or if the
/// worker's name is not `node_name`.
pub fn is_member(data_dir: &DataDir, node_name: Option<&str>) -> Result<bool> {
    if !data_dir.exists() {
        return Ok(false);
    }
    let settings = coracle_bootstrap::load_settings(data_dir)?;
    let root = data_dir.root().display();
    ensure!(
        settings.server.is_some(),
        "{root} holds a control plane: join from another machine, or remove that cluster with `coracle reset`"
    );
    if let Some(name) = node_name.filter(|name| settings.begun && *name != settings.node_name) {
        bail!(
            "the node in {root} is named {}, not {name}: omit --node-name, or run `coracle reset` first",
            settings.node_name
        );
    }
    Ok(settings.begun)
}

/// Checks that this machine can join, and stores its client certificate and settings. The caller must hold the data
/// directory's lock.
pub async fn enroll(data_dir: &DataDir, discovery: &Discovery, node_name: &str, options: &NodeConfig) -> Result<()> {
    coracle_instance::host_address::validate_node_ips(&options.kubelet.node_ips)?;
    let (ca_pem, bootstrap) = connect(discovery).await?;
    let (network, ips) = check_network(&bootstrap, discovery, node_name, options).await?;
    // An interrupted attempt may have registered a Node.
    if let Err(error) = leave(data_dir).await {
        tracing::debug!("failed to undo an earlier attempt: {error:#}");
    }
    check_name(&bootstrap, node_name, &ips).await?;
    let mut settings = ClusterSettings {
        format_version: FORMAT_VERSION,
        node_name: node_name.to_owned(),
        instance: coracle_instance::instance_name(data_dir.root()),
        root: data_dir.root().to_owned(),
        server: Some(discovery.server.clone()),
        route_target: discovery.server_ip().await,
        ..ClusterSettings::default()
    };
    network.store_in(&mut settings);
    coracle_bootstrap::save_settings(data_dir, &settings)?;
    coracle_bootstrap::write_private(&data_dir.pki("ca.crt"), ca_pem.as_bytes())?;
    Membership::load(data_dir)?.certificates.request_client(&bootstrap).await.map(drop)
}

/// Makes the checks of [`enroll`], and changes nothing. Returns the warnings that a start would give.
pub async fn check_join(discovery: &Discovery, node_name: &str, options: &NodeConfig) -> Result<Vec<String>> {
    coracle_instance::host_address::validate_node_ips(&options.kubelet.node_ips)?;
    let (_, bootstrap) = connect(discovery).await?;
    let (network, ips) = check_network(&bootstrap, discovery, node_name, options).await?;
    check_name(&bootstrap, node_name, &ips).await?;

    let mut settings = ClusterSettings { server: Some(discovery.server.clone()), ..ClusterSettings::default() };
    network.store_in(&mut settings);
    coracle_instance::host_network::range_warnings(&settings).await
}

/// Returns the cluster's network and this machine's addresses, if they fit together.
async fn check_network(
    bootstrap: &Client,
    discovery: &Discovery,
    node_name: &str,
    options: &NodeConfig,
) -> Result<(ClusterNetwork, Vec<IpAddr>)> {
    let network = fetch_network(bootstrap, discovery).await?;
    coracle_network::overlay::preflight(network.overlay_config(node_name)?.backend).await?;
    let ips = registration::first_node_ips(options, &network, discovery.server_ip().await).await?;
    Ok((network, ips))
}

async fn check_name(bootstrap: &Client, node_name: &str, ips: &[IpAddr]) -> Result<()> {
    let node = Api::<Node>::all(bootstrap).get_opt(node_name).await.context("look up the node name")?;
    node.map_or(Ok(()), |node| registration::check_name_is_free(&node, ips, None))
}

/// Repeats the join of a member, which may be running: checks that the cluster is the same, follows a new server address,
/// and replaces a client certificate that has expired or whose CA was retired. Returns whether the certificate was replaced.
pub async fn rejoin(data_dir: &DataDir, discovery: &Discovery) -> Result<bool> {
    let member = Membership::load(data_dir)?;
    let other_cluster = || {
        format!(
            "the node in {} belongs to a cluster with another CA: leave that one first with `coracle reset`",
            data_dir.root().display()
        )
    };
    let is_known =
        is_pinned(&(member.ca_pem.clone() + &coracle_bootstrap::retired_cas(data_dir)?), &discovery.ca_hashes)?;
    let has_certificate = member.certificates.has_valid_client() && !member.is_rejected().await;
    if is_known && has_certificate && member.settings.server.as_ref() == Some(&discovery.server) {
        return Ok(false);
    }
    // After a rotation that the node missed, its CA still verifies the server.
    let is_same_cluster = member.verifies(&discovery.server).await;
    ensure!(is_known || is_same_cluster, other_cluster());
    let (ca_pem, bootstrap) = connect(discovery).await?;
    ensure!(is_same_cluster || ca_pem.contains(&member.ca_pem), other_cluster());
    if !has_certificate {
        if !member.ca_pem.contains(&ca_pem) {
            trust::store(data_dir, &member.ca_pem, &ca_pem)?;
        }
        member.certificates.request_client(&bootstrap).await?;
    }
    // A node that has joined without a target keeps its address.
    let route_target = member.settings.route_target.and(discovery.server_ip().await);
    let settings = ClusterSettings { server: Some(discovery.server.clone()), route_target, ..member.settings };
    coracle_bootstrap::save_settings(data_dir, &settings)?;
    Ok(!has_certificate)
}

/// Returns whether a CA has one of the hashes, or there is no hash.
pub fn is_pinned(ca_pem: &str, ca_hashes: &[String]) -> Result<bool> {
    Ok(discovery::pinned(ca_pem, ca_hashes)?.is_some())
}

/// Returns the cluster's CA and a client with the machine's credentials.
pub async fn connect(discovery: &Discovery) -> Result<(String, Client)> {
    let Discovery { server, ca, credentials, ca_hashes, timeout } = discovery;
    let ca_pem = match ca {
        CaSource::Token(token) => discovery::discover(server, token, ca_hashes, *timeout).await?,
        CaSource::File(ca_pem) => discovery::check_server(server, ca_pem, *timeout).await.map(|()| ca_pem.clone())?,
    };
    let config =
        ClientConfig { server: server.clone(), ca_pem: Some(ca_pem.clone().into_bytes()), ..credentials.clone() };
    Ok((ca_pem, Client::connect(config, "coracle-join")?))
}

/// Reads the cluster's network settings, which may appear only shortly after the first token.
pub async fn fetch_network(bootstrap: &Client, discovery: &Discovery) -> Result<ClusterNetwork> {
    let deadline = tokio::time::Instant::now() + SETTINGS_WAIT_MAX;
    loop {
        let error = match registration::fetch_network(bootstrap).await {
            Ok(network) => return Ok(network),
            Err(error) => error,
        };
        match error.downcast_ref().and_then(coracle_client::Error::status).map(|status| status.code) {
            Some(401) => match discovery.credentials.token.as_deref().map(BootstrapToken::parse) {
                Some(Ok(token)) => bail!(
                    "the API server rejects token {}: it has expired or is not for authentication: {}",
                    token.id,
                    discovery::NEW_TOKEN
                ),
                _ => bail!("the API server rejects the credentials in the discovery file"),
            },
            Some(403 | 404) if tokio::time::Instant::now() < deadline => tokio::time::sleep(RETRY_DELAY).await,
            _ => {
                return Err(
                    error.context("read the cluster's settings, which a control plane of `coracle init` publishes")
                );
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_started_worker_of_that_name_is_a_member() -> Result<()> {
        let dir = tempfile::tempdir()?;
        let data_dir = DataDir::new(dir.path());
        assert!(!is_member(&data_dir, None)?, "an empty directory");
        let check = |server: Option<&str>, begun, name| {
            let settings = ClusterSettings {
                format_version: FORMAT_VERSION,
                node_name: "a".to_owned(),
                server: server.map(str::to_owned),
                begun,
                ..ClusterSettings::default()
            };
            coracle_bootstrap::save_settings(&data_dir, &settings)?;
            is_member(&data_dir, name)
        };
        let server = Some("https://192.0.2.1:6443");
        assert!(check(server, true, None)? && check(server, true, Some("a"))?);
        assert!(!check(server, false, Some("b"))?, "an interrupted join may be repeated under another name");
        assert!(check(server, true, Some("b")).is_err_and(|error| error.to_string().contains("is named a, not b")));
        assert!(check(None, true, None).is_err_and(|error| error.to_string().contains("holds a control plane")));
        Ok(())
    }
}
