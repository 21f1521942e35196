//! The HTTPS port of the scheduler and the controller manager. Health checks are open to all; for other paths, the API
//! server authenticates tokens and authorizes users. Source: `k8s.io/apiserver/pkg/server/options` `Delegating*`.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use coracle_client::Client;
use coracle_instance::Scope;
use coracle_json::{Value, json};
use coracle_monitor::Endpoints;
use coracle_pki::CertificateInfo;
use coracle_tasks::{Task, warn_limited};
use http::{Method, Request, Response, StatusCode, header};
use hyper_util::rt::TokioIo;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::WebPkiClientVerifier;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;
use tokio_rustls::TlsAcceptor;

use super::KeyPairFiles;
use super::certificates::{read_ca_bundle, read_key_pair, self_signed};

const CONNECTIONS_MAX: usize = 64;
/// A connection serves one request.
const CONNECTION_TIME_MAX: Duration = Duration::from_secs(15);
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);
/// Source: the default of `--authorization-always-allow-paths`.
const OPEN_PATHS: [&str; 3] = ["/healthz", "/livez", "/readyz"];

/// Configuration of the port.
#[derive(Debug, Clone)]
pub struct SecurePort {
    /// Port 0 disables it.
    pub address: SocketAddr,
    /// `None` generates a self-signed certificate.
    pub certificate: Option<KeyPairFiles>,
    pub client_ca_file: Option<PathBuf>,
    /// For TokenReviews. `None` uses the component's own kubeconfig.
    pub authentication_kubeconfig: Option<PathBuf>,
    /// For SubjectAccessReviews. `None` uses the component's own kubeconfig.
    pub authorization_kubeconfig: Option<PathBuf>,
}

struct Handler {
    endpoints: Endpoints,
    authenticator: Client,
    authorizer: Client,
}

impl SecurePort {
    pub(super) async fn serve(&self, client: &Client, scope: &Scope) -> Result<()> {
        if self.address.port() == 0 {
            return Ok(());
        }
        let delegate = |flag: &str, path: &Option<PathBuf>| match path {
            Some(path) => Client::connect(super::load_kubeconfig(flag, path)?, "coracle").context(flag.to_owned()),
            None => Ok(client.clone()),
        };
        let handler = Handler {
            endpoints: Endpoints::new(coracle_client::metrics::encode),
            authenticator: delegate("--authentication-kubeconfig", &self.authentication_kubeconfig)?,
            authorizer: delegate("--authorization-kubeconfig", &self.authorization_kubeconfig)?,
        };
        // A candidate that waits for the Lease is ready too.
        handler.endpoints.set_ready(true);
        let acceptor = self.acceptor()?;
        let listener = super::bind(self.address, "--bind-address and --secure-port").await?;
        tracing::info!("serving on https://{}", self.address);
        scope.spawn("secure port", accept(listener, acceptor, Arc::new(handler)));
        Ok(())
    }

    fn acceptor(&self) -> Result<TlsAcceptor> {
        let pair = match &self.certificate {
            Some(files) => read_key_pair(files, "--tls-cert-file", "--tls-private-key-file")?,
            None => self_signed(&["localhost".to_owned(), "127.0.0.1".to_owned()])?,
        };
        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        let verifier = match &self.client_ca_file {
            Some(path) => {
                let mut roots = rustls::RootCertStore::empty();
                for der in CertificateDer::pem_slice_iter(read_ca_bundle("--client-ca-file", path)?.as_bytes()) {
                    roots.add(der?).context("--client-ca-file")?;
                }
                let builder = WebPkiClientVerifier::builder_with_provider(roots.into(), provider.clone());
                builder.allow_unauthenticated().build().context("--client-ca-file")?
            }
            None => WebPkiClientVerifier::no_client_auth(),
        };
        let chain = CertificateDer::pem_slice_iter(pair.cert_pem.as_bytes()).collect::<Result<_, _>>()?;
        let config = rustls::ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()?
            .with_client_cert_verifier(verifier)
            .with_single_cert(chain, PrivateKeyDer::from_pem_slice(pair.key_pem.as_bytes())?)?;
        Ok(TlsAcceptor::from(Arc::new(config)))
    }
}

async fn accept(listener: TcpListener, acceptor: TlsAcceptor, handler: Arc<Handler>) {
    let slots = Arc::new(Semaphore::new(CONNECTIONS_MAX));
    while let Ok(slot) = slots.clone().acquire_owned().await {
        let Ok((stream, _)) = listener.accept().await else {
            tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
            continue;
        };
        let connection = serve_connection(stream, acceptor.clone(), handler.clone());
        Task::request("secure port connection", async move {
            if let Ok(Err(error)) = tokio::time::timeout(CONNECTION_TIME_MAX, connection).await {
                tracing::debug!(%error, "failed to serve a connection");
            }
            drop(slot);
        })
        .spawn();
    }
}

async fn serve_connection(stream: TcpStream, acceptor: TlsAcceptor, handler: Arc<Handler>) -> Result<()> {
    let stream = acceptor.accept(stream).await?;
    let leaf = stream.get_ref().1.peer_certificates().and_then(<[_]>::first);
    let peer = leaf.map(|der| CertificateInfo::from_der(der)).transpose()?;
    let service = hyper::service::service_fn(move |request: Request<hyper::body::Incoming>| {
        let (handler, peer, request) = (handler.clone(), peer.clone(), request.map(drop));
        async move { Ok::<_, Infallible>(handler.respond(&request, peer).await) }
    });
    let mut builder = hyper::server::conn::http1::Builder::new();
    let connection = builder.keep_alive(false).serve_connection(TokioIo::new(stream), service);
    Ok(connection.await?)
}

impl Handler {
    async fn respond(&self, request: &Request<()>, peer: Option<CertificateInfo>) -> Response<String> {
        let path = request.uri().path();
        let access = if OPEN_PATHS.contains(&path) { Ok(StatusCode::OK) } else { self.check(request, peer).await };
        let (status, body) = match access {
            Ok(StatusCode::OK) => {
                let response = self.endpoints.respond(path);
                (StatusCode::from_u16(response.status()).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR), response.body)
            }
            Ok(status) => (status, status.canonical_reason().unwrap_or_default().to_owned()),
            Err(error) => {
                warn_limited!(error = error.with_causes(), "failed to review a request");
                (StatusCode::INTERNAL_SERVER_ERROR, "failed to review the request with the API server".to_owned())
            }
        };
        let mut response = Response::new(body);
        *response.status_mut() = status;
        let content_type = header::HeaderValue::from_static("text/plain; charset=utf-8");
        response.headers_mut().insert(header::CONTENT_TYPE, content_type);
        response
    }

    /// Returns 200 if the client may get the path, and otherwise the status to reject it with.
    async fn check(&self, request: &Request<()>, peer: Option<CertificateInfo>) -> coracle_client::Result<StatusCode> {
        let Some(user) = self.authenticate(request, peer).await? else { return Ok(StatusCode::UNAUTHORIZED) };
        let spec = json!({
            "user": user["username"].clone(),
            "uid": user["uid"].clone(),
            "groups": user["groups"].clone(),
            "extra": user["extra"].clone(),
            "nonResourceAttributes": {"path": request.uri().path(), "verb": "get"},
        });
        let status = review(&self.authorizer, "authorization.k8s.io/v1", "SubjectAccessReview", spec).await?;
        Ok(if status["allowed"].as_bool() == Some(true) { StatusCode::OK } else { StatusCode::FORBIDDEN })
    }

    /// Returns the client as the `user` of a TokenReview.
    async fn authenticate(
        &self,
        request: &Request<()>,
        peer: Option<CertificateInfo>,
    ) -> coracle_client::Result<Option<Value>> {
        if let Some(CertificateInfo { common_name, mut organizations, .. }) = peer {
            organizations.push("system:authenticated".to_owned());
            return Ok(Some(json!({"username": common_name, "groups": organizations})));
        }
        let authorization = request.headers().get(header::AUTHORIZATION).and_then(|value| value.to_str().ok());
        let token = authorization.and_then(|value| value.strip_prefix("Bearer ")).filter(|token| !token.is_empty());
        let Some(token) = token else { return Ok(None) };
        let spec = json!({"token": token});
        let status = review(&self.authenticator, "authentication.k8s.io/v1", "TokenReview", spec).await?;
        Ok((status["authenticated"].as_bool() == Some(true)).then(|| status["user"].clone()))
    }
}

/// Creates a review and returns its status.
async fn review(client: &Client, api_version: &str, kind: &str, spec: Value) -> coracle_client::Result<Value> {
    let body = json!({"apiVersion": api_version, "kind": kind, "spec": spec}).to_string().into_bytes();
    let path = format!("/apis/{api_version}/{}s", kind.to_ascii_lowercase());
    let response: Value = coracle_json::from_slice(&client.call(Method::POST, &path, "application/json", body).await?)?;
    Ok(response["status"].clone())
}
