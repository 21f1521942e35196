//! What a worker has stored about the cluster that it joined.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use coracle_api_types::Object as _;
use coracle_api_types::k8s_openapi::api::core::v1::Node;
use coracle_bootstrap::{ClusterSettings, DataDir, KubeconfigContext};
use coracle_client::{Api, Client, ClientConfig, Patch, PatchParams, Servers};
use coracle_instance::nodes::{LEAVE_ANNOTATION, addresses_of};
use coracle_json::json;
use coracle_kubelet::ServingTls;
use coracle_pki::Issued;

use crate::certificates::{NodeCertificates, Purpose};

/// How long the control plane may take to delete the Node.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(10);
const LEAVE_POLL_INTERVAL: Duration = Duration::from_millis(50);
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);

/// The settings and credentials of a worker. They hold no key but the node's own.
#[derive(Debug, Clone)]
pub struct Membership {
    /// The content of the settings file.
    pub settings: ClusterSettings,
    /// The cluster's CAs when this was loaded, the signing one first.
    pub ca_pem: String,
    /// The node's own certificates.
    pub certificates: NodeCertificates,
    /// The API servers that its clients fail over to.
    pub servers: Servers,
}

impl Membership {
    /// Reads the data directory.
    pub fn load(data_dir: &DataDir) -> Result<Self> {
        let settings = coracle_bootstrap::load_settings(data_dir)?;
        let path = data_dir.pki("ca.crt");
        let ca_pem = std::fs::read_to_string(&path).with_context(|| {
            format!(
                "read {}: copy it from the control plane, or run `coracle reset --keep-volumes` and join again",
                path.display()
            )
        })?;
        let certificates = NodeCertificates::new(&data_dir.pki(""), &settings.node_name);
        Ok(Self { certificates, settings, ca_pem, servers: crate::api_servers::fallbacks(data_dir) })
    }

    /// Returns a client that authenticates as the node.
    pub fn client(&self) -> Result<Client> {
        Ok(Client::connect(self.client_config()?, "coracle")?)
    }

    /// Returns the configuration of [`Self::client`]. Fails if the node is no worker or has no client certificate.
    pub fn client_config(&self) -> Result<ClientConfig> {
        let server = self.settings.server.clone().context("the node is not a worker")?;
        ensure!(self.certificates.load(Purpose::Client).is_some(), self.certificates.expired_message());
        let config = ClientConfig { server, ca_pem: Some(self.ca_pem.clone().into_bytes()), ..ClientConfig::default() };
        let fallback_servers = self.servers.clone();
        let ca_file = Some(self.certificates.ca_path());
        Ok(self.certificates.client_config(ClientConfig { fallback_servers, ca_file, ..config }))
    }

    /// Returns whether the API server is reachable and does not accept the node's certificate.
    pub(crate) async fn is_rejected(&self) -> bool {
        let Ok(client) = self.client() else { return false };
        let response = tokio::time::timeout(PROBE_TIMEOUT, client.get("/version")).await;
        matches!(response, Ok(Err(error)) if error.status().is_some_and(|status| status.code == 401))
    }

    /// Returns whether `server` is reachable and has a certificate that the node's CAs verify.
    pub(crate) async fn verifies(&self, server: &str) -> bool {
        let config = ClientConfig {
            server: server.to_owned(),
            ca_pem: Some(self.ca_pem.clone().into_bytes()),
            ..ClientConfig::default()
        };
        let Ok(client) = Client::connect(config, "coracle-join") else { return false };
        let response = tokio::time::timeout(PROBE_TIMEOUT, client.get("/version")).await;
        response.is_ok_and(|response| response.err().is_none_or(|error| error.status().is_some()))
    }

    /// Returns the kubelet's TLS settings with a serving certificate.
    pub fn serving_tls(&self, issued: &Issued) -> ServingTls {
        ServingTls {
            cert_chain_pem: issued.cert_pem.clone().into_bytes(),
            key_pem: issued.key_pem.clone().into_bytes(),
            client_ca_pem: self.ca_pem.clone().into_bytes(),
        }
    }
}

/// Has the control plane delete the Node that the worker in `data_dir` registered.
#[coracle_tasks::boxed]
pub async fn leave(data_dir: &DataDir) -> Result<()> {
    let Ok(settings) = coracle_bootstrap::load_settings(data_dir) else { return Ok(()) };

    let Some(uid) = settings.node_uid.as_ref().filter(|_| !coracle_bootstrap::is_copy(data_dir, &settings)) else {
        return Ok(());
    };
    let delete = async { ask_to_leave(&Membership::load(data_dir)?.client()?, &settings.node_name, uid).await };
    let deleted = tokio::time::timeout(LEAVE_TIMEOUT, delete).await.context("the control plane did not respond");
    deleted.and_then(|result| result).with_context(|| {
        format!("the Node is still in the cluster: remove it with `kubectl delete node {}`", settings.node_name)
    })
}

/// Returns once the Node is gone. Another machine may have joined under the name since, which `uid` tells.
async fn ask_to_leave(client: &Client, name: &str, uid: &str) -> Result<()> {
    let api = Api::<Node>::all(client);
    while let Some(node) = api.get_opt(name).await?.filter(|node| node.uid() == uid && !node.is_deleting()) {
        if node.annotation(LEAVE_ANNOTATION) != Some(uid) {
            let patch = Patch::Merge(json!({"metadata": {"annotations": {LEAVE_ANNOTATION: uid}}}));
            api.patch(name, &patch, &PatchParams::default()).await?;
        }
        tokio::time::sleep(LEAVE_POLL_INTERVAL).await;
    }
    Ok(())
}

/// Merges a context with the node's current certificate into a kubeconfig. `coracle reset` removes it again.
pub fn write_node_kubeconfig(data_dir: &DataDir, path: &Path) -> Result<()> {
    let member = Membership::load(data_dir)?;
    let certificate =
        member.certificates.load(Purpose::Client).with_context(|| member.certificates.expired_message())?;
    let context = KubeconfigContext {
        name: "coracle",
        server: member.settings.server.as_deref().context("the node is not a worker")?,
        ca_cert_pem: &member.ca_pem,
        server_name: None,
        client_cert_pem: &certificate.issued.cert_pem,
        client_key_pem: &certificate.issued.key_pem,
        data_dir: data_dir.root(),
    };
    let record = coracle_bootstrap::merge_kubeconfig(path, &context)?;
    Ok(coracle_bootstrap::record_kubeconfig(data_dir, record, context.name)?)
}

/// Puts the current CAs and certificate into the contexts of [`write_node_kubeconfig`].
pub(crate) fn update_node_kubeconfigs(data_dir: &DataDir) -> Result<()> {
    let certificates = Membership::load(data_dir)?.certificates;
    let own = certificates.load(Purpose::Client).with_context(|| certificates.expired_message())?;
    Ok(coracle_bootstrap::update_kubeconfigs(data_dir, &own.issued)?)
}

/// Replaces both certificates of a worker, which may be running.
pub async fn renew_worker_certificates(data_dir: &DataDir) -> Result<()> {
    let member = Membership::load(data_dir)?;
    ensure!(member.certificates.has_valid_client(), member.certificates.expired_message());
    let client = member.client()?;
    let node = Api::<Node>::all(&client).get(&member.settings.node_name).await.context("read the Node")?;
    member.certificates.request_serving(&client, &addresses_of(&node).collect::<Vec<_>>(), false).await?;
    member.certificates.request_client(&client).await.map(drop)
}
