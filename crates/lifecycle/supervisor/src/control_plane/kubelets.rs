//! Connects the API server to kubelets: an in-memory pipe to the local one, TLS to remote ones.

use std::io::{Error, Result};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use async_trait::async_trait;
use coracle_apiserver::{ByteStream, NodeConnector, NodeTarget};
use coracle_bootstrap::Credentials;
use coracle_client::ClientConfig;
use coracle_kubelet::InProcessConnector as KubeletConnector;
use coracle_tasks::Task;
use rustls::pki_types::ServerName;
use tokio::net::TcpStream;
use tokio::sync::{OnceCell, watch};
use tokio::task::JoinSet;
use tokio_rustls::TlsConnector;

/// Timeout for connecting and the TLS handshake. Source: kube-apiserver `--kubelet-timeout`.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Source: RFC 8305, section 5.
const NEXT_ADDRESS_DELAY: Duration = Duration::from_millis(250);
/// The addresses of a Node that are tried.
const ADDRESSES_MAX: u32 = 16;

pub(crate) struct Kubelets {
    local: OnceCell<(String, KubeletConnector)>,
    authority: Option<Vec<u8>>,
    /// Without `authority`, selects by name the nodes whose certificates the cluster's CA must have signed.
    must_verify: OnceCell<Box<dyn Fn(&str) -> bool + Send + Sync>>,
    connectors: watch::Sender<Connectors>,
}

#[derive(Clone)]
struct Connectors {
    verifying: TlsConnector,
    /// Accepts any certificate.
    insecure: TlsConnector,
}

impl Kubelets {
    /// Authenticates as `kube-apiserver-kubelet-client`. Kubelet certificates are verified against the CA bundle
    /// `authority` (PEM). With `None` they are not verified, except as [`Self::verify_with_cluster_ca`] selects.
    pub fn new(credentials: &Credentials, authority: Option<Vec<u8>>) -> anyhow::Result<Self> {
        let connectors = watch::Sender::new(Self::connectors(credentials, authority.clone())?);
        Ok(Self { local: OnceCell::new(), authority, must_verify: OnceCell::new(), connectors })
    }

    /// Uses a renewed client certificate for new connections.
    pub fn set_credentials(&self, credentials: &Credentials) -> anyhow::Result<()> {
        self.connectors.send_replace(Self::connectors(credentials, self.authority.clone())?);
        Ok(())
    }

    fn connectors(credentials: &Credentials, authority: Option<Vec<u8>>) -> anyhow::Result<Connectors> {
        let connector = |authority: Option<Vec<u8>>| {
            let config = ClientConfig {
                insecure_skip_tls_verify: authority.is_none(),
                ca_pem: authority,
                client_cert_pem: Some(credentials.kubelet_client.cert_pem.clone().into_bytes()),
                client_key_pem: Some(credentials.kubelet_client.key_pem.clone().into_bytes()),
                ..ClientConfig::default()
            };
            let tls = config.tls().context("--kubelet-certificate-authority")?;
            anyhow::Ok(TlsConnector::from(Arc::new(tls)))
        };
        let authority = authority.unwrap_or_else(|| credentials.ca_cert_pem.clone().into_bytes());
        Ok(Connectors { verifying: connector(Some(authority))?, insecure: connector(None)? })
    }

    pub fn verify_with_cluster_ca(&self, must_verify: impl Fn(&str) -> bool + Send + Sync + 'static) {
        // Set once, when the control plane starts.
        let _ = self.must_verify.set(Box::new(must_verify));
    }

    pub fn set_local(&self, node_name: &str, connector: KubeletConnector) {
        // Set once, when the node starts.
        let _ = self.local.set((node_name.to_owned(), connector));
    }

    fn tls(&self, node: &NodeTarget) -> TlsConnector {
        let Connectors { verifying, insecure } = self.connectors.borrow().clone();
        let verify = self.authority.is_some() || self.must_verify.get().is_some_and(|must| must(&node.name));
        if verify && !node.insecure_skip_tls_verify { verifying } else { insecure }
    }

    /// Tries the addresses in order, without waiting long for one: from another network, only the external one responds.
    async fn dial(&self, node: &NodeTarget) -> Result<Box<dyn ByteStream>> {
        let mut attempts = JoinSet::new();
        let tls = self.tls(node);
        let port = node.kubelet_port;
        for (turn, address) in (0..ADDRESSES_MAX).zip(node.addresses.iter().copied()) {
            let tls = tls.clone();
            let attempt = async move {
                if turn > 0 {
                    tokio::time::sleep(NEXT_ADDRESS_DELAY * turn).await;
                }
                let stream = TcpStream::connect((address, port)).await?;
                stream.set_nodelay(true)?;
                handshake(tls, address, Box::new(stream)).await
            };
            Task::request("kubelet connection", attempt).spawn_in(&mut attempts);
        }
        let mut last_error = no_address();
        while let Some(attempt) = attempts.join_next().await {
            match attempt? {
                Ok(stream) => return Ok(stream),
                // That a kubelet's certificate was rejected says more than that another address is closed.
                Err(_) if last_error.kind() == std::io::ErrorKind::InvalidData => {}
                Err(error) => last_error = error,
            }
        }
        Err(last_error)
    }
}

async fn handshake(tls: TlsConnector, address: IpAddr, stream: Box<dyn ByteStream>) -> Result<Box<dyn ByteStream>> {
    Ok(Box::new(tls.connect(ServerName::IpAddress(address.into()), stream).await?))
}

fn no_address() -> Error {
    Error::other("no preferred addresses found; known addresses: []")
}

#[async_trait]
impl NodeConnector for Kubelets {
    async fn connect(&self, node: &NodeTarget) -> Result<Box<dyn ByteStream>> {
        match self.local.get() {
            Some((name, connector)) if *name == node.name => Ok(Box::new(connector.connect())),
            _ if node.addresses.is_empty() && coracle_simulated::is_simulated_name(&node.name) => {
                Err(Error::other(format!("node {} is simulated and runs no containers", node.name)))
            }
            _ => match tokio::time::timeout(CONNECT_TIMEOUT, self.dial(node)).await {
                Ok(stream) => stream,
                Err(_) => Err(Error::new(std::io::ErrorKind::TimedOut, "i/o timeout")),
            },
        }
    }

    async fn connect_through(&self, node: &NodeTarget, stream: Box<dyn ByteStream>) -> Result<Box<dyn ByteStream>> {
        let address = *node.addresses.first().ok_or_else(no_address)?;
        tokio::time::timeout(CONNECT_TIMEOUT, handshake(self.tls(node), address, stream)).await?
    }
}

#[cfg(test)]
mod tests {
    use coracle_bootstrap::DataDir;
    use coracle_pki::{Authority, CertificateInfo, LeafParams};
    use jiff::{SignedDuration, Timestamp};
    use rustls::pki_types::pem::PemObject;
    use rustls::pki_types::{CertificateDer, PrivateKeyDer};
    use rustls::server::WebPkiClientVerifier;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpListener;

    use super::*;

    /// Starts a remote kubelet that requires a client certificate from `client_ca` and responds with its common name.
    async fn kubelet(authority: &Authority, client_ca: &str) -> NodeTarget {
        let leaf = LeafParams {
            common_name: "system:node:far",
            organizations: &[],
            alt_names: &["127.0.0.1".to_owned()],
            client: false,
            server: true,
            valid_for: SignedDuration::from_hours(1),
        };
        let local = authority.issue(&leaf, Timestamp::now()).expect("certificate");
        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        let mut roots = rustls::RootCertStore::empty();
        roots.add(CertificateDer::from_pem_slice(client_ca.as_bytes()).expect("pem")).expect("root");
        let clients = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider.clone());
        let tls = rustls::ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .expect("versions")
            .with_client_cert_verifier(clients.build().expect("verifier"))
            .with_single_cert(
                vec![CertificateDer::from_pem_slice(local.cert_pem.as_bytes()).expect("pem")],
                PrivateKeyDer::from_pem_slice(local.key_pem.as_bytes()).expect("key"),
            )
            .expect("certificate");
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("listen");
        let address = listener.local_addr().expect("address");
        tokio::spawn(async move {
            let acceptor = tokio_rustls::TlsAcceptor::from(Arc::new(tls));
            while let Ok((stream, _)) = listener.accept().await {
                let Ok(mut stream) = acceptor.accept(stream).await else { continue };
                let certificate =
                    stream.get_ref().1.peer_certificates().and_then(<[_]>::first).cloned().expect("shown");
                let name = CertificateInfo::from_der(&certificate).expect("certificate").common_name;
                // The client may have disconnected.
                let _ = stream.write_all(name.as_bytes()).await;
                let _ = stream.shutdown().await;
            }
        });
        // Nothing listens on the first address.
        let addresses = vec!["127.0.0.2".parse().expect("address"), address.ip()];
        let name = "far".to_owned();
        NodeTarget { name, addresses, kubelet_port: address.port(), insecure_skip_tls_verify: false }
    }

    #[tokio::test]
    async fn authenticates_to_remote_kubelets_as_the_api_server() {
        let dir = tempfile::tempdir().expect("directory");
        let local = DataDir::new(dir.path());
        let now = Timestamp::now();
        let credentials = coracle_bootstrap::prepare(&local, "near", &[], &[], now, false).expect("credentials");
        let (authority, ca) = Authority::create("kubelets", now, SignedDuration::from_hours(1)).expect("authority");
        let remote = kubelet(&authority, &credentials.ca_cert_pem).await;
        let trusting = |pem: Option<&str>| Kubelets::new(&credentials, pem.map(|pem| pem.as_bytes().to_vec()));
        for ca_pem in [None, Some(ca.cert_pem.as_str())] {
            let mut stream = trusting(ca_pem).expect("kubelets").connect(&remote).await.expect("connected");
            let mut common_name = String::new();
            stream.read_to_string(&mut common_name).await.expect("read");
            assert_eq!(common_name, "kube-apiserver-kubelet-client");
        }
        let selective = trusting(None).expect("kubelets");
        selective.verify_with_cluster_ca(|name| name == "far");
        assert!(selective.connect(&remote).await.is_err(), "the certificate is not from the cluster's CA");
        assert!(selective.connect(&NodeTarget { name: "other".to_owned(), ..remote.clone() }).await.is_ok());
        let strict = trusting(Some(&credentials.ca_cert_pem)).expect("kubelets");
        let Err(error) = strict.connect(&remote).await else { panic!("the certificate is from another CA") };
        assert!(error.to_string().contains("UnknownIssuer"), "{error}");
        assert!(strict.connect(&NodeTarget { insecure_skip_tls_verify: true, ..remote }).await.is_ok());
        assert!(trusting(Some("-----BEGIN CERTIFICATE-----\nbad\n")).is_err(), "no PEM");
    }
}
