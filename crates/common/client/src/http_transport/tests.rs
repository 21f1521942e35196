use std::convert::Infallible;

use hyper_util::rt::TokioExecutor;
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, IsCa, KeyPair};
use rustls::pki_types::PrivateKeyDer;
use rustls::server::WebPkiClientVerifier;
use tokio::net::TcpListener;

use super::*;
use crate::Client;

const PATIENCE: Duration = Duration::from_secs(120);

struct Ca(CertifiedIssuer<'static, KeyPair>);

impl Ca {
    fn new() -> Self {
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        Self(CertifiedIssuer::self_signed(params, KeyPair::generate().expect("key")).expect("CA"))
    }

    fn issue(&self, name: &str) -> (rcgen::Certificate, KeyPair) {
        let key = KeyPair::generate().expect("key");
        let params = CertificateParams::new([name.to_owned()]).expect("name");
        (params.signed_by(&key, &self.0).expect("certificate"), key)
    }

    fn config(&self, server: &TestServer) -> ClientConfig {
        ClientConfig { server: server.url.clone(), ca_pem: Some(self.0.pem().into_bytes()), ..ClientConfig::default() }
    }
}

/// Responds with the client's certificate, or else with its own name.
struct TestServer {
    url: String,
    /// Closes the listener and all connections.
    stop: CancellationToken,
    /// Makes the current connections drop all traffic, as a partition does.
    freeze: Arc<tokio::sync::Notify>,
}

impl TestServer {
    async fn start(ca: &Ca, name: &'static str) -> Self {
        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        let mut roots = rustls::RootCertStore::empty();
        roots.add(ca.0.der().clone()).expect("root");
        let verifier = WebPkiClientVerifier::builder_with_provider(roots.into(), provider.clone());
        let (certificate, key) = ca.issue("127.0.0.1");
        let mut tls = rustls::ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .expect("versions")
            .with_client_cert_verifier(verifier.allow_unauthenticated().build().expect("verifier"))
            .with_single_cert(vec![certificate.der().clone()], PrivateKeyDer::Pkcs8(key.serialize_der().into()))
            .expect("certificate");
        tls.alpn_protocols = vec![b"h2".to_vec()];
        let acceptor = tokio_rustls::TlsAcceptor::from(Arc::new(tls));
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("bind");
        let url = format!("https://{}", listener.local_addr().expect("address"));
        let server = Self { url, stop: CancellationToken::new(), freeze: Arc::default() };
        let stop = server.stop.clone();
        let freeze = server.freeze.clone();
        tokio::spawn(stop.clone().run_until_cancelled_owned(async move {
            while let Ok((tcp, _)) = listener.accept().await {
                let acceptor = acceptor.clone();
                let freeze = freeze.clone();
                tokio::spawn(stop.clone().run_until_cancelled_owned(async move {
                    let Ok(stream) = acceptor.accept(tcp).await else { return };
                    let peer = stream.get_ref().1.peer_certificates().map(|chain| Bytes::from(chain[0].to_vec()));
                    let body = peer.unwrap_or(Bytes::from(name));
                    let service = hyper::service::service_fn(move |_| {
                        std::future::ready(Ok::<_, Infallible>(Response::new(Full::new(body.clone()))))
                    });
                    let builder = hyper::server::conn::http2::Builder::new(TokioExecutor::new());
                    let mut connection = std::pin::pin!(builder.serve_connection(TokioIo::new(stream), service));
                    tokio::select! {
                        biased;
                        () = freeze.notified() => std::future::pending::<()>().await,
                        _ = &mut connection => {}
                    }
                }));
            }
        }));
        server
    }
}

async fn wait_for_body(client: &Client, expected: &[u8]) {
    let poll = async {
        while !client.get("/").await.is_ok_and(|body| body == expected) {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::time::timeout(PATIENCE, poll).await.expect("the expected response");
}

#[tokio::test]
async fn times_out_on_a_silent_server() {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("bind");
    let server = format!("https://{}", listener.local_addr().expect("address"));
    let config = ClientConfig { server, insecure_skip_tls_verify: true, ..ClientConfig::default() };
    let mut transport = HttpTransport::new(config).expect("transport");
    transport.handshake_time_max = Duration::from_millis(20);
    let request = Request::get("/version").body(Bytes::new()).expect("request");
    let error = transport.send(request).await.expect_err("no response");
    assert!(error.to_string().starts_with("TLS with 127.0.0.1:"), "{error}");
}

#[tokio::test]
async fn fails_over_within_a_changing_list() {
    let ca = Ca::new();
    let a = TestServer::start(&ca, "a").await;
    let b = TestServer::start(&ca, "b").await;
    let c = TestServer::start(&ca, "c").await;
    let config = ca.config(&a);
    let servers = config.fallback_servers.clone();
    let client = Client::connect(config, "test").expect("client");
    wait_for_body(&client, b"a").await;
    servers.set(&[b.url.clone(), c.url.clone()]).expect("list");
    client.transport().fail_over();
    wait_for_body(&client, b"b").await;
    a.stop.cancel();
    b.stop.cancel();
    wait_for_body(&client, b"c").await;
    let d = TestServer::start(&ca, "d").await;
    servers.set(std::slice::from_ref(&d.url)).expect("list");
    wait_for_body(&client, b"d").await;
    servers.set(&["http://127.0.0.1:1".to_owned()]).expect_err("credentials must not be sent in the clear");
}

#[tokio::test]
async fn replaces_a_dead_connection() {
    let ca = Ca::new();
    let server = TestServer::start(&ca, "a").await;
    let mut transport = HttpTransport::new(ca.config(&server)).expect("transport");
    (transport.ping_interval, transport.ping_time_max) = (Duration::from_millis(100), Duration::from_millis(500));
    let client = Client::new(Arc::new(transport), "test");
    wait_for_body(&client, b"a").await;
    server.freeze.notify_waiters();
    wait_for_body(&client, b"a").await;
}

#[tokio::test]
async fn reloads_the_client_certificate() {
    let ca = Ca::new();
    let dir = tempfile::tempdir().expect("directory");
    let server = TestServer::start(&ca, "a").await;
    let file = dir.path().join("client.pem");
    let rotate = || {
        let (certificate, key) = ca.issue("client");
        std::fs::write(&file, certificate.pem() + &key.serialize_pem()).expect("write");
        certificate.der().to_vec()
    };
    let first = rotate();
    let client_cert_file = Some(file.clone());
    let client_key_file = Some(file.clone());
    let config = ClientConfig { client_cert_file, client_key_file, ..ca.config(&server) };
    let client = Client::connect(config, "test").expect("client");
    wait_for_body(&client, &first).await;
    wait_for_body(&client, &rotate()).await;
}
