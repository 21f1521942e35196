//! The kubelet and its container runtime alone.

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::{Arc, Mutex};

use anyhow::{Context as _, Result};
use coracle_bootstrap::{DataDir, DataDirLock};
use coracle_client::Client;
use coracle_instance::configs::open_images;
use coracle_instance::reservations::Reservations;
use coracle_instance::{HostNames, NodeConfig, instance_name};
use coracle_join::certificates::{NodeCertificates, Purpose};
use coracle_json::{Value, json};
use coracle_kubelet::{Kubelet, ServingTls};
use coracle_monitor::Response;
use coracle_pki::Issued;
use tokio::sync::watch;

use super::certificates::{read_ca_bundle, read_key_pair, self_signed, watch_ca_bundle, watch_key_pair};
use super::late_transport::{LateTransport, NoApiServer};
use super::{Connection, KeyPairFiles, kubelet_credentials};
use crate::agent::cri::NodeRuntime;
use crate::agent::network_socket::{self, RemoteNetwork};
use crate::node::{self, Prepared};
use crate::scope::ProcessScope;

/// Configuration of `coracle kubelet`.
pub struct KubeletConfig {
    /// How the API server is reached, and as whom.
    pub connection: Connection,
    /// Holds the images and the state of pods.
    pub data_dir: DataDir,
    /// The kubelet and its runtime.
    pub node: NodeConfig,
    /// The address of the kubelet's HTTPS API.
    pub listen: SocketAddr,
    /// The address of the plain HTTP health check; `None` disables it.
    pub healthz: Option<SocketAddr>,
    /// Credentials with which a client certificate is requested if there is none yet.
    pub bootstrap_kubeconfig: Option<PathBuf>,
    /// Renews the client certificate through CSRs before it expires.
    pub rotate_certificates: bool,
    /// Obtains and renews the serving certificate through CSRs.
    pub rotate_server_certificates: bool,
    /// Holds the certificates that the kubelet obtains or generates.
    pub cert_dir: PathBuf,
    /// The serving certificate. `None` generates a self-signed one.
    pub certificate: Option<KeyPairFiles>,
    /// `None` uses the kubeconfig's CA.
    pub client_ca_file: Option<PathBuf>,
}

pub(super) struct Running {
    _kubelet: Kubelet,
    _lock: DataDirLock,
}

pub(super) async fn start(config: KubeletConfig, scope: &ProcessScope) -> Result<Running> {
    config.node.check_host()?;
    let node_ips = match config.node.kubelet.node_ips.as_slice() {
        ips @ ([] | [_]) => vec![super::host_ip(ips.first().copied(), "--node-ip").await?],
        ips => ips.to_vec(),
    };
    let certificates = NodeCertificates::new(&config.cert_dir, &config.node.kubelet.node_name)
        .with_remedy("restart the kubelet with a new --kubeconfig, or with a valid token in --bootstrap-kubeconfig");
    let serving = serving_certificate(&config, &certificates, &node_ips)?;
    let client_ca = config.client_ca_file.as_ref().map(|path| read_ca_bundle("--client-ca-file", path)).transpose()?;

    let lock = config.data_dir.lock()?;
    let instance = instance_name(config.data_dir.root());
    let names = HostNames::of(&instance);
    coracle_instance::host_resources::record_data_dir(&names.run_dir, config.data_dir.root())?;
    // Before the credentials, whose files may be below the kubelet's root.
    let settings = claim_host(&config, &instance, &names).await?;
    if let Some(address) = config.healthz {
        serve_kubelet_healthz(address, "--healthz-port", scope).await?;
    }
    let Api { client, ca_pem, late } = Api::open(&config, &certificates).await?;
    let client_ca = client_ca.map(String::into_bytes).or(ca_pem);
    let client_ca = match client_ca {
        // No client can have a certificate from a key that is thrown away.
        None if config.node.kubelet.is_standalone => self_signed(&["unused".to_owned()])?.cert_pem.into_bytes(),
        ca => ca.context("the kubeconfig has no certificate authority: set --client-ca-file")?,
    };

    let images = open_images(&config.data_dir, config.node.registries.clone()).await.context("open the images")?;
    let network = Arc::new(RemoteNetwork::new(network_socket::path(&names)));
    let served = serving_tls(&serving, &client_ca);
    let prepared = Prepared {
        data_dir: &config.data_dir,
        names: &names,
        images,
        network: network.clone(),
        ips: node_ips.clone(),
        tls: served.clone(),
        client: client.clone(),
    };
    let complete = async |_: &NodeRuntime| {
        // Another runtime reaches the network through its CNI plugin.
        if config.node.runtime.remote.is_none() {
            scope.spawn("pod network restarts", network.follow_restarts());
        }
        Ok((settings, ()))
    };
    let (runtime, kubelet, ()) = node::assemble(&config.node, prepared, scope, complete).await?;
    crate::agent::control::serve(&instance, &runtime.builtin, None, scope)?;
    scope.spawn("memory release", crate::memory::release_when_idle());

    // Static pods run meanwhile. One of them may be the API server that signs the certificate.
    if let Some(late) = late {
        late.connect(&connect(kubelet_credentials::prepare(&config, &certificates).await?)?);
    }

    let tls = Arc::new(ServedTls { current: Mutex::new(served), updater: kubelet.updater() });
    if let Some(path) = &config.client_ca_file {
        let tls = tls.clone();
        watch_ca_bundle("--client-ca-file", path, scope, move |pem| {
            tls.change(|old| ServingTls { client_ca_pem: pem.into(), ..old.clone() })
        })?;
    }
    let install = move |issued: &Issued| tls.change(|old| serving_tls(issued, &old.client_ca_pem));
    if let Some(files) = &config.certificate {
        watch_key_pair(files, scope, install)?;
    } else if config.rotate_server_certificates {
        scope.spawn(
            "serving certificate rotation",
            certificates.clone().rotate_serving(client.clone(), watch::channel(node_ips).1, install),
        );
    }
    if config.rotate_certificates {
        scope.spawn("client certificate rotation", certificates.rotate_client(client));
    }
    tracing::info!(node = config.node.kubelet.node_name, "serving on https://{}", config.listen);
    Ok(Running { _kubelet: kubelet, _lock: lock })
}

/// What the kubelet serves with. Its certificate and its client CA change independently.
struct ServedTls {
    current: Mutex<ServingTls>,
    updater: coracle_kubelet::Updater,
}

impl ServedTls {
    /// Keeps the old settings if the new ones are unusable.
    fn change(&self, change: impl FnOnce(&ServingTls) -> ServingTls) -> Result<()> {
        let mut current = coracle_tasks::locked(&self.current);
        let next = change(&current);
        self.updater.set_tls(&next)?;
        *current = next;
        Ok(())
    }
}

/// How the kubelet reaches the API server.
struct Api {
    client: Client,
    ca_pem: Option<Vec<u8>>,
    /// The transport of `client`, if it still needs the credentials of TLS bootstrap.
    late: Option<Arc<LateTransport>>,
}

impl Api {
    async fn open(config: &KubeletConfig, certificates: &NodeCertificates) -> Result<Self> {
        if config.node.kubelet.is_standalone {
            tracing::info!("running only static pods, because there is no --kubeconfig");
            return Ok(Self { client: Client::new(Arc::new(NoApiServer), "kubelet"), ca_pem: None, late: None });
        }
        if let Some(bootstrap) = kubelet_credentials::pending_bootstrap(config, certificates)? {
            let late = Arc::new(LateTransport::default());
            return Ok(Self {
                client: Client::new(late.clone(), "kubelet"),
                ca_pem: bootstrap.ca_pem,
                late: Some(late),
            });
        }

        let connection = kubelet_credentials::prepare(config, certificates).await?;
        Ok(Self { ca_pem: connection.ca_pem.clone(), client: connect(connection)?, late: None })
    }
}

fn connect(connection: coracle_client::ClientConfig) -> Result<Client> {
    Client::connect(connection, "kubelet").context("--kubeconfig")
}

/// Serves the kubelet's unauthenticated `/healthz`. `flag` is what chose the address.
pub(crate) async fn serve_kubelet_healthz(
    address: SocketAddr,
    flag: &str,
    scope: &coracle_instance::Scope,
) -> Result<()> {
    let respond = |path: &str| if path == "/healthz" { Response::liveness("ok") } else { Response::not_found() };
    scope.spawn("kubelet health server", coracle_monitor::serve(super::bind(address, flag).await?, respond));
    Ok(())
}

/// Reserves the kubelet's directories and port, and returns the settings with them.
async fn claim_host(config: &KubeletConfig, instance: &str, names: &HostNames) -> Result<coracle_kubelet::Config> {
    let reservations = Reservations::acquire(&config.data_dir, instance, config.listen.is_ipv6()).await?;
    node::create_root(&config.data_dir, &reservations).await?;
    // The configured address replaces the port that was chosen automatically.
    let Reservations { logs, kubelet_listener, .. } = reservations;
    drop(kubelet_listener);
    let listener = super::bind(config.listen, "--address and --port").await?.into_std()?;
    let host_sockets: Vec<SocketAddr> = [config.listen].into_iter().chain(config.healthz).collect();
    let sockets: Vec<String> = host_sockets.iter().map(SocketAddr::to_string).collect();
    Ok(coracle_kubelet::Config {
        logs,
        listener: Some(Arc::new(listener)),
        annotations: [(coracle_scheduler::HOST_SOCKETS_ANNOTATION.to_owned(), sockets.join(","))].into(),
        host_sockets,
        cgroup_root: coracle_instance::pod_cgroups::claim(names, config.node.runtime.cgroup_root.as_deref())?,
        outer_fields: outer_fields(config),
        ..config.node.kubelet.clone()
    })
}

fn outer_fields(config: &KubeletConfig) -> Value {
    let mut fields = address_fields(Some(config.listen), config.healthz);
    fields["authentication"] = json!({"x509": {"clientCAFile": config.client_ca_file}});
    fields["rotateCertificates"] = json!(config.rotate_certificates);
    fields["serverTLSBootstrap"] = json!(config.rotate_server_certificates);
    if let Some(KeyPairFiles { cert, key }) = &config.certificate {
        fields["tlsCertFile"] = json!(cert);
        fields["tlsPrivateKeyFile"] = json!(key);
    }
    fields
}

/// Returns the fields of `/configz` for the kubelet's API and its health check.
pub(crate) fn address_fields(api: Option<SocketAddr>, healthz: Option<SocketAddr>) -> Value {
    json!({
        "address": api.map(|address| address.ip().to_string()),
        "port": api.map(|address| address.port()),
        "healthzBindAddress": healthz.map(|address| address.ip().to_string()),
        "healthzPort": healthz.map_or(0, |address| address.port()),
    })
}

/// A self-signed certificate also serves until a requested one is approved.
fn serving_certificate(config: &KubeletConfig, certificates: &NodeCertificates, ips: &[IpAddr]) -> Result<Issued> {
    if let Some(files) = &config.certificate {
        return read_key_pair(files, "--tls-cert-file", "--tls-private-key-file");
    }
    if let Some(requested) = certificates.load(Purpose::Serving).filter(|_| config.rotate_server_certificates) {
        return Ok(requested.issued);
    }
    let names = [config.node.kubelet.node_name.clone()].into_iter().chain(ips.iter().map(IpAddr::to_string));
    Ok(self_signed(&names.collect::<Vec<_>>())?)
}

fn serving_tls(issued: &Issued, client_ca: &[u8]) -> ServingTls {
    ServingTls {
        cert_chain_pem: issued.cert_pem.clone().into_bytes(),
        key_pem: issued.key_pem.clone().into_bytes(),
        client_ca_pem: client_ca.to_vec(),
    }
}
