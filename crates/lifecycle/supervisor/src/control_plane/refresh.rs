//! Keeps a running cluster current: follows the host's address and renews leaf certificates.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use coracle_apiserver::{Server, ServingCertificate};
use coracle_bootstrap::Credentials;
use coracle_instance::host_address::{AddressChooser, NetworkEvents};
use coracle_instance::{Names, Scope, is_local};
use coracle_kubelet::{ServingTls, Updater};
use coracle_pki::Issued;
use jiff::Timestamp;
use tokio::sync::Mutex;

use super::addresses::HostAddresses;
use super::authorities::{Rotating, SharedCas};
use super::kubelets::Kubelets;
use crate::cluster::Config;

/// Expiry is compared with the wall clock this often, because timers ignore suspend and clock steps.
const CHECK_INTERVAL: Duration = Duration::from_secs(30);
/// Delay before a failed renewal is retried.
const RETRY_DELAY: Duration = Duration::from_secs(300);

/// Loads the credentials, issuing any certificate that is missing, near expiry or not valid for `addresses`.
pub(crate) fn prepare_credentials(
    config: &Config,
    names: &Names,
    addresses: &HostAddresses,
    now: Timestamp,
) -> Result<Credentials> {
    let node_name = &config.settings.node_name;
    let mut server: Vec<String> =
        ["localhost", "127.0.0.1", "::1", "kubernetes", "kubernetes.default", "kubernetes.default.svc", node_name]
            .map(str::to_owned)
            .to_vec();
    server.push(format!("kubernetes.default.svc.{}", config.settings.cluster_domain));
    if let Some(init) = &config.settings.init {
        let endpoint = init.control_plane_endpoint.as_deref().map(coracle_instance::Endpoint::parse).transpose()?;
        server.extend(endpoint.map(|endpoint| endpoint.host).into_iter().chain(init.extra_sans.iter().cloned()));
        add_ips(&mut server, init.virtual_ip.into_iter());
    }
    let mut node = vec![node_name.clone(), coracle_image_peers::SERVER_NAME.to_owned(), "127.0.0.1".to_owned()];
    let node_ips = || config.agent.node.with_external_ips(&addresses.node).into_iter();
    let served = node_ips().filter(|_| config.listen.ip().is_unspecified());
    add_ips(&mut server, [names.kubernetes, names.gateway, addresses.api].into_iter().chain(served));
    add_ips(&mut server, config.agent.node.kubelet.external_ips.iter().copied());
    add_ips(&mut server, config.local_nodes_gateway().into_iter());
    add_ips(&mut node, node_ips().chain([names.gateway]));
    coracle_bootstrap::prepare(&config.data_dir, node_name, &server, &node, now, config.accept_data_loss)
        .context("prepare credentials")
}

fn add_ips(alt_names: &mut Vec<String>, ips: impl Iterator<Item = IpAddr>) {
    for ip in ips.map(|ip| ip.to_string()) {
        if !alt_names.contains(&ip) {
            alt_names.push(ip);
        }
    }
}

pub(crate) fn serving_certificate(issued: &Issued) -> ServingCertificate {
    ServingCertificate { certificate_pem: issued.cert_pem.clone(), key_pem: issued.key_pem.clone() }
}

pub(crate) fn kubelet_tls(credentials: &Credentials) -> ServingTls {
    ServingTls {
        cert_chain_pem: credentials.kubelet.cert_pem.clone().into_bytes(),
        key_pem: credentials.kubelet.key_pem.clone().into_bytes(),
        client_ca_pem: credentials.ca_cert_pem.clone().into_bytes(),
    }
}

/// The addresses and certificates in use, and the components that use them.
pub(crate) struct Refresher {
    pub config: Config,
    pub names: Names,
    pub addresses: HostAddresses,
    pub chooser: AddressChooser,
    pub credentials: Credentials,
    pub admin: Issued,
    pub api_port: u16,
    pub server: Arc<Server>,
    pub kubelets: Arc<Kubelets>,
    pub cas: SharedCas,
    pub kubelet: Option<Updater>,
}

impl Refresher {
    /// Starts the periodic checks, and follows rotations of the CA through `admin`.
    pub fn start(self, admin: coracle_client::Client, scope: &Scope) {
        let name = self.config.settings.node_name.clone();
        let data_dir = self.config.data_dir.clone();
        let plane = Rotating { server: self.server.clone(), refresher: Arc::new(Mutex::new(self)) };
        scope.spawn("certificate renewal", Self::run(plane.refresher.clone()));
        scope.spawn("CA rotation", coracle_ca_rotation::follow(plane, name, admin, data_dir, scope.stop.clone()));
    }

    async fn run(shared: Arc<Mutex<Self>>) {
        let events = NetworkEvents::subscribe()
            .inspect_err(|error| tracing::warn!(%error, "failed to watch the host's addresses; polling instead"))
            .ok();
        let mut retry_at = None;
        let mut missing = Vec::new();
        let never_uses_gateway = shared.lock().await.config.may_have_other_control_planes();
        let mut loss = super::addresses::AddressLoss { deadline: None, never_uses_gateway };
        loop {
            let mut this = shared.lock().await;
            let detected = this.detect_addresses().await;
            let now = tokio::time::Instant::now();
            let addresses = loss.choose(&this.addresses, detected, this.names.gateway, now);
            let previous = std::mem::replace(&mut this.addresses, addresses);
            let changed = previous != this.addresses;
            // Certificates first, so that they are valid for an address by the time it is published.
            if changed
                || retry_at
                    .map_or_else(|| this.is_renewal_due(Timestamp::now()) || this.was_renewed_on_disk(), |at| at <= now)
            {
                retry_at = this.renew(Timestamp::now()).await.err().map(|error| {
                    tracing::warn!("failed to renew certificates, retrying in {RETRY_DELAY:?}: {error:#}");
                    now + RETRY_DELAY
                });
            }
            if changed {
                tracing::warn!(from = %previous.primary(), to = %this.addresses.primary(), "the host's address changed");
                this.publish_addresses().await;
            }
            missing = this.warn_about_missing_addresses(&missing);
            drop(this);
            let timer = tokio::time::sleep_until(loss.deadline.unwrap_or(now + CHECK_INTERVAL));
            match &events {
                Some(events) => tokio::select! { () = events.changed() => {}, () = timer => {} },
                None => timer.await,
            }
        }
    }

    async fn detect_addresses(&mut self) -> HostAddresses {
        let detected = HostAddresses::detect(&self.config, &self.names, &mut self.chooser).await;
        if self.config.node {
            self.chooser.save(&self.config.data_dir);
        }
        detected.unwrap_or_else(|error| {
            coracle_tasks::warn_limited!("failed to check the host's address: {error:#}");
            self.addresses.clone()
        })
    }

    pub fn is_renewal_due(&self, now: Timestamp) -> bool {
        let Credentials { apiserver, kubelet, kubelet_client, front_proxy_client, .. } = &self.credentials;
        let leaves = [apiserver, kubelet, kubelet_client, front_proxy_client, &self.admin];
        leaves.into_iter().any(|leaf| coracle_bootstrap::is_renewal_due(leaf, now))
    }

    /// Detects `coracle certs renew`, which writes the API server's certificate last.
    pub fn was_renewed_on_disk(&self) -> bool {
        let stored = coracle_tasks::blocking(|| std::fs::read_to_string(self.config.data_dir.pki("apiserver.crt")));
        stored.is_ok_and(|stored| stored != self.credentials.apiserver.cert_pem)
    }

    /// Reissues the certificates that need it and puts them into use.
    pub async fn renew(&mut self, now: Timestamp) -> Result<()> {
        self.reload(now, false).await
    }

    /// Like [`Self::renew`]. Only with `is_rotation` may the cluster's CAs have changed.
    pub async fn reload(&mut self, now: Timestamp, is_rotation: bool) -> Result<()> {
        // A key that is lost while running must not be replaced.
        let config = Config { accept_data_loss: false, ..self.config.clone() };
        let names = self.names.clone();
        let addresses = self.addresses.clone();
        let credentials =
            coracle_tasks::spawn_blocking(move || prepare_credentials(&config, &names, &addresses, now)).await??;
        ensure!(
            (is_rotation || credentials.ca_cert_pem == self.credentials.ca_cert_pem)
                && credentials.front_proxy_ca_cert_pem == self.credentials.front_proxy_ca_cert_pem,
            "a CA in {} was replaced: restart Coracle",
            self.config.data_dir.pki("").display()
        );
        // Trust comes before the certificates that need it, and the kubeconfigs after those that they verify.
        if is_rotation {
            self.cas.replace(&self.config, &credentials, &self.server).await?;
        }
        let front_proxy = serving_certificate(&credentials.front_proxy_client);
        self.server.renew_certificates(&serving_certificate(&credentials.apiserver), &front_proxy)?;
        self.kubelets.set_credentials(&credentials)?;
        if let Some(kubelet) = &self.kubelet {
            kubelet.set_tls(&kubelet_tls(&credentials))?;
        }
        let data_dir = self.config.data_dir.clone();
        self.admin = coracle_tasks::spawn_blocking(move || coracle_bootstrap::renew_admin(&data_dir, now)).await??;
        self.credentials = credentials;
        tracing::info!("renewed certificates");
        Ok(())
    }

    async fn publish_addresses(&self) {
        self.config.api.storage.address.send_replace(Some(self.addresses.api));
        if let Some(kubelet) = &self.kubelet {
            kubelet.set_node_ips(&self.addresses.node);
        }
        let (advertised, external) = self.addresses.api_endpoints(&self.config, &self.names, self.api_port);
        if let Err(error) = self.server.set_addresses(advertised, external).await {
            tracing::warn!(%error, "failed to publish the API server's new address");
        }
    }

    /// Returns the configured addresses that the host lacks, and warns about those not in `reported`.
    fn warn_about_missing_addresses(&self, reported: &[IpAddr]) -> Vec<IpAddr> {
        let node_ips = self.config.agent.node.kubelet.node_ips.iter().map(|ip| ("--node-ip", *ip));
        let missing = node_ips.chain([("--listen", self.config.listen.ip())]).filter(|(_, ip)| !is_local(*ip));
        let warn = |(flag, ip): (&str, IpAddr)| {
            if !reported.contains(&ip) {
                tracing::warn!(
                    "the host has lost the address {ip} of {flag}: restore it, or restart with another {flag}"
                );
            }
            ip
        };
        missing.map(warn).collect()
    }
}
