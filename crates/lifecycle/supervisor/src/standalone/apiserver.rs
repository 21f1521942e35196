//! The API server alone, with the resource metrics API. It holds no CA key and creates no add-ons.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use anyhow::{Context as _, Result, bail};
use coracle_apiserver::{DirectDialer, FrontProxy, Server, ServingOptions, TokenSigner};
use coracle_bootstrap::{Credentials, DataDir, DataDirLock};
use coracle_client::Client;
use coracle_instance::STOP_TIMEOUT;
use coracle_metrics::Metrics;
use coracle_pki::{Issued, TokenKeys};
use coracle_storage::StoreConfig;
use coracle_store::Store;
use ipnet::IpNet;

use super::KeyPairFiles;
use super::certificates::{read_ca_bundle, read_key_pair};
use crate::ApiOptions;
use crate::control_plane::kubelets::Kubelets;
use crate::control_plane::metrics::LocalMetrics;
use crate::control_plane::refresh::serving_certificate;
use crate::control_plane::{EVENT_TTL, NODE_PORTS, system_account};
use crate::options::api::EncryptionStatus;
use crate::options::files;
use crate::scope::ProcessScope;

/// Exists once the store does. From then on, a missing store means data loss.
const STORE_MARKER: &str = "store-created";

/// Configuration of `coracle apiserver`.
pub struct ApiServerConfig {
    /// Holds the store.
    pub data_dir: DataDir,
    /// The address on which the API server listens.
    pub listen: SocketAddr,
    /// `None` selects the address of `listen`, or else that of the default route.
    pub advertise: Option<IpAddr>,
    /// The range of ClusterIPs, in the primary IP family.
    pub service_cidr: IpNet,
    /// The range of the other IP family, in a dual-stack cluster.
    pub secondary_service_cidr: Option<IpNet>,
    /// `None` uses the serving certificate.
    pub kubelet_client: Option<KeyPairFiles>,
    /// The client certificate with which aggregated API servers are called.
    pub proxy_client: Option<KeyPairFiles>,
    /// The socket of a process that signs service account tokens, in place of a key file.
    pub signing_endpoint: Option<String>,
    /// Starts with the readable part of a damaged store.
    pub accept_data_loss: bool,
    /// Authentication, authorization, admission, audit and storage.
    pub api: ApiOptions,
}

pub(super) struct Running {
    server: Arc<Server>,
    store: Arc<dyn Store>,
    _lock: DataDirLock,
}

impl Running {
    pub async fn stop(self, scope: &ProcessScope) {
        self.server.shut_down().await;
        scope.shut_down().await;
        coracle_storage::close(&*self.store).await;
        if tokio::time::timeout(STOP_TIMEOUT, self.server.close_audit()).await.is_err() {
            tracing::warn!("timed out flushing audit events");
        }
    }
}

pub(super) async fn start(mut config: ApiServerConfig, scope: &ProcessScope) -> Result<Running> {
    let certificates = &mut config.api.certificates;
    // This is the cluster's certificate rather than an additional one.
    let (Some(cert), Some(key)) = (certificates.cert_file.take(), certificates.private_key_file.take()) else {
        bail!("--tls-cert-file and --tls-private-key-file are required");
    };
    let serving = KeyPairFiles { cert, key };
    let config = Arc::new(config);
    let credentials = read_credentials(&config, &serving)?;
    if config.data_dir.exists() {
        bail!(
            "{} belongs to a cluster of `coracle up` or `init`: choose another --data-dir",
            config.data_dir.root().display()
        );
    }
    let advertised = super::host_ip(config.advertise.or(Some(config.listen.ip())), "--advertise-address").await?;
    let metrics = Arc::new(LocalMetrics::default());
    let kubelets = Arc::new(Kubelets::new(&credentials, config.api.kubelet_ca_bundle()?)?);
    let mut settings = server_config(&config, &credentials, advertised, metrics.clone(), kubelets.clone())?;
    if let Some(socket) = &config.signing_endpoint {
        settings.tokens.signer = Some(Arc::new(TokenSigner::connect(socket).await?));
    }
    let listener = super::bind(config.listen, "--bind-address and --secure-port").await?;

    let lock = config.data_dir.lock()?;
    let key_file = config.data_dir.pki("encryption.key");
    let shares_key = !config.api.storage.servers.is_empty() && config.signing_endpoint.is_none();
    if shares_key && !key_file.exists() && !config.data_dir.store().exists() {
        // It is stored, so that the signing key can be rotated.
        let key = coracle_storage::derive_cluster_key(&config.api.accounts.signing_key(&credentials)?);
        coracle_bootstrap::write_private(&key_file, key.as_bytes())?;
    }
    let key = coracle_bootstrap::prepare_encryption_key(&config.data_dir, config.accept_data_loss)?;
    let encryption = config.api.encryption(&key, scope)?;
    let marker = config.data_dir.pki(STORE_MARKER);
    let store = StoreConfig {
        storage: &config.api.storage,
        encryption_provider_config: config.api.encryption_provider_config.clone(),
        data_dir: &config.data_dir,
        cluster_key: &key,
        must_exist: marker.exists(),
        accept_data_loss: config.accept_data_loss,
    };
    let store = coracle_storage::open(&store, encryption.clone(), &scope.storage, scope).await?;
    coracle_bootstrap::write_private(&marker, b"")?;
    let settings =
        coracle_apiserver::Config { encryption: Some(Arc::new(EncryptionStatus(encryption.clone()))), ..settings };
    let server = Server::new(settings, store.clone()).await?;
    config.api.history.start(&server, &config.data_dir, encryption);
    config.api.watch_files(&server, scope)?;
    watch_credentials(&config, &serving, &server, kubelets, scope)?;

    let served = server.clone();
    scope.run("API server", async move {
        served.serve(listener).await;
        anyhow::Ok(())
    });
    let client = Client::new(Arc::new(server.in_process(system_account("metrics-server"))), "coracle-metrics");
    let collector = Metrics::new(client);
    metrics.set(collector.clone());
    scope.spawn("metrics", collector.run(scope.stop.clone()));
    tracing::info!(%advertised, "serving on https://{}", config.listen);
    Ok(Running { server, store, _lock: lock })
}

/// Reloads all certificates and CAs whenever one of their files changes, if they pass the checks of a start.
fn watch_credentials(
    config: &Arc<ApiServerConfig>,
    serving: &KeyPairFiles,
    server: &Arc<Server>,
    kubelets: Arc<Kubelets>,
    scope: &ProcessScope,
) -> Result<()> {
    let watched = [
        ("--tls-cert-file", Some(&serving.cert)),
        ("--tls-private-key-file", Some(&serving.key)),
        ("--client-ca-file", config.api.certificates.client_ca_file.as_ref()),
        ("--requestheader-client-ca-file", config.api.requestheader_client_ca_file.as_ref()),
        ("--kubelet-client-certificate", config.kubelet_client.as_ref().map(|pair| &pair.cert)),
        ("--kubelet-client-key", config.kubelet_client.as_ref().map(|pair| &pair.key)),
        ("--proxy-client-cert-file", config.proxy_client.as_ref().map(|pair| &pair.cert)),
        ("--proxy-client-key-file", config.proxy_client.as_ref().map(|pair| &pair.key)),
    ];

    let config = config.clone();
    let serving = serving.clone();
    let server = server.clone();
    files::watch_all(
        watched.into_iter().filter_map(|(flag, path)| Some((flag, path?.clone()))).collect(),
        scope,
        move || {
            let credentials = read_credentials(&config, &serving)?;
            // Fails if an ordinary client could act as a proxy.
            config.api.access(&credentials)?;

            let proxies = Some(credentials.front_proxy_ca_cert_pem.as_str()).filter(|pem| !pem.is_empty());
            server.configure_client_cas(&credentials.ca_cert_pem, proxies)?;
            kubelets.set_credentials(&credentials)?;
            let front_proxy = serving_certificate(&credentials.front_proxy_client);
            Ok(server.renew_certificates(&serving_certificate(&credentials.apiserver), &front_proxy)?)
        },
    )
}

/// Reads the user's files. What a cluster of `up` has in addition stays empty.
fn read_credentials(config: &ApiServerConfig, serving: &KeyPairFiles) -> Result<Credentials> {
    let api = &config.api;
    let client_ca = api.certificates.client_ca_file.as_ref().context("--client-ca-file is required")?;
    if api.accounts.signing_key_file.is_none() && config.signing_endpoint.is_none() {
        bail!("--service-account-signing-key-file is required");
    }
    let apiserver = read_key_pair(serving, "--tls-cert-file", "--tls-private-key-file")?;
    let none = || Issued { cert_pem: String::new(), key_pem: String::new() };
    let kubelet_client = match &config.kubelet_client {
        Some(files) => read_key_pair(files, "--kubelet-client-certificate", "--kubelet-client-key")?,
        None => apiserver.clone(),
    };
    let front_proxy_client = match &config.proxy_client {
        Some(files) => read_key_pair(files, "--proxy-client-cert-file", "--proxy-client-key-file")?,
        None => none(),
    };
    let proxy_ca = api.requestheader_client_ca_file.as_ref();
    let proxy_ca = proxy_ca.map(|path| read_ca_bundle("--requestheader-client-ca-file", path)).transpose()?;
    Ok(Credentials {
        ca_cross_pem: String::new(),
        ca_cert_pem: read_ca_bundle("--client-ca-file", client_ca)?,
        ca_key_pem: String::new(),
        service_account_key_pem: String::new(),
        encryption_key: String::new(),
        apiserver,
        kubelet: none(),
        kubelet_client,
        front_proxy_ca_cert_pem: proxy_ca.unwrap_or_default(),
        front_proxy_client,
    })
}

/// Builds the configuration, apart from encryption. Reads every file that it names, and changes nothing.
fn server_config(
    config: &ApiServerConfig,
    credentials: &Credentials,
    advertised: IpAddr,
    metrics: Arc<LocalMetrics>,
    kubelets: Arc<Kubelets>,
) -> Result<coracle_apiserver::Config> {
    let api = &config.api;
    let address = SocketAddr::new(advertised, config.listen.port());
    let mut access = api.access(credentials)?;
    access.request_header = access.request_header.filter(|_| api.requestheader_client_ca_file.is_some());
    Ok(coracle_apiserver::Config {
        serving: serving_certificate(&credentials.apiserver),
        client_ca_pem: credentials.ca_cert_pem.clone(),
        cluster_ca_pem: credentials.ca_cert_pem.clone(),
        front_proxy: config.proxy_client.as_ref().map(|_| FrontProxy {
            ca_pem: credentials.front_proxy_ca_cert_pem.clone(),
            client: serving_certificate(&credentials.front_proxy_client),
        }),
        token_keys: Arc::new(match config.signing_endpoint {
            Some(_) => TokenKeys::external(&[])?,
            None => api.accounts.keys(credentials)?,
        }),
        tokens: api.accounts.config()?,
        advertise: address,
        external_address: address,
        service_cidr: config.service_cidr,
        secondary_service_cidr: config.secondary_service_cidr,
        node_ports: api.node_ports.clone().unwrap_or(NODE_PORTS),
        static_tokens: api.static_tokens()?,
        anonymous: api.anonymous(),
        access,
        audit: Some(api.audit(&config.data_dir)?),
        event_ttl: api.event_ttl.unwrap_or(EVENT_TTL),
        nodes: kubelets,
        pods: Arc::new(DirectDialer),
        metrics: Some(metrics),
        options: ServingOptions { tls: api.certificates.tls(Vec::new())?, ..api.outgoing.add_to(&api.serving)? },
        encryption: None,
    })
}
