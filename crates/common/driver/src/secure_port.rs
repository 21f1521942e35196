//! The HTTPS port of the scheduler and the controller manager. Health checks are open to all; for other paths, the API
//! server authenticates tokens and authorizes users. Source: `k8s.io/apiserver/pkg/server/options` `Delegating*`.

mod health;

use std::sync::Arc;
use std::time::Duration;

use coracle_api_meta::KubeVersion;
use coracle_client::Client;
use coracle_client::metrics::Text;
use coracle_json::{Value, json};
use coracle_monitor::Endpoints;
use coracle_pki::{CertificateInfo, Issued};
use coracle_tasks::{Task, warn_limited};
use http::{Method, Request, Response, StatusCode, header};
use rustls::server::WebPkiClientVerifier;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Semaphore, watch};
use tokio_rustls::TlsAcceptor;
use tokio_util::sync::CancellationToken;

const ANONYMOUS: &str = "system:anonymous";
const CONNECTIONS_MAX: usize = 64;
/// A connection serves one request.
const CONNECTION_TIME_MAX: Duration = Duration::from_secs(15);
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);
/// Source: the default of `--authorization-always-allow-paths`.
pub const OPEN_PATHS: [&str; 3] = ["/healthz", "/livez", "/readyz"];

/// The component that a port reports on.
pub trait Component: Send + Sync {
    /// Writes its series.
    fn render_metrics(&self, out: &mut Text);

    /// For a scheduler, returns whether it still lists the cluster's objects.
    fn is_listing(&self) -> Option<bool>;
}

/// Why a port cannot serve TLS.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    /// The bundle of client CAs is unusable.
    #[error("--client-ca-file: it has no valid certificate")]
    ClientCa,
    /// No certificate could be issued.
    #[error(transparent)]
    Issue(#[from] coracle_pki::Error),
    /// The certificate or its key is unusable.
    #[error(transparent)]
    Identity(#[from] coracle_tls::IdentityError),
    /// The library rejects the settings.
    #[error(transparent)]
    Settings(#[from] rustls::Error),
}

/// What a port serves, and to whom.
pub struct Server {
    /// Whose metrics and health are served.
    pub component: Box<dyn Component>,
    /// Creates TokenReviews.
    pub authenticator: Client,
    /// Creates SubjectAccessReviews.
    pub authorizer: Client,
    /// Returns the serving certificate. It is called whenever TLS is set up.
    pub certificate: Box<dyn Fn() -> Result<Issued, coracle_pki::Error> + Send + Sync>,
    /// `None` accepts only tokens.
    pub client_ca_pem: Option<watch::Receiver<String>>,
    /// Paths that need no credentials. A trailing `*` stands for any rest.
    pub open_paths: Vec<String>,
    /// Whether the authorizer is asked about clients without credentials. Otherwise they are forbidden.
    pub reviews_anonymous: bool,
}

struct Handler {
    endpoints: Endpoints,
    server: Arc<Server>,
    stop: CancellationToken,
}

impl Server {
    /// Fails if the certificates are unusable.
    pub fn check_tls(&self) -> Result<(), TlsError> {
        self.acceptor().map(drop)
    }

    /// Serves until it is dropped, and is not ready once `stop` is cancelled. TLS is set up for the first client, so a
    /// port that is never used costs only its socket.
    #[coracle_tasks::boxed]
    pub async fn serve(self, listener: TcpListener, stop: CancellationToken) {
        let server = Arc::new(self);
        let measured = server.clone();
        let endpoints = Endpoints::new(move || measured.metrics());
        accept(listener, Arc::new(Handler { endpoints, server, stop })).await;
    }

    fn metrics(&self) -> String {
        let mut out = Text::default();
        let release = KubeVersion::DEFAULT.release();
        let mut version = release.trim_start_matches('v').split('.');
        let (major, minor) = (version.next().unwrap_or_default(), version.next().unwrap_or_default());
        let labels = format!("git_version=\"{release}\",major=\"{major}\",minor=\"{minor}\"");
        out.family("kubernetes_build_info", "gauge", "The Kubernetes version; the value is always 1.");
        out.sample("kubernetes_build_info", &labels, 1);
        self.component.render_metrics(&mut out);
        out.finish()
    }

    fn acceptor(&self) -> Result<TlsAcceptor, TlsError> {
        let pair = (self.certificate)()?;
        let verifier: Arc<dyn rustls::server::danger::ClientCertVerifier> = match &self.client_ca_pem {
            Some(pem) => {
                let verifier = coracle_tls::ClientVerifier::new(coracle_tls::certificates(pem.borrow().as_bytes()));
                Arc::new(verifier.ok_or(TlsError::ClientCa)?)
            }
            None => WebPkiClientVerifier::no_client_auth(),
        };
        let identity = coracle_tls::identity(pair.cert_pem.as_bytes(), pair.key_pem.as_bytes())?;
        let config = rustls::ServerConfig::builder_with_provider(coracle_tls::provider())
            .with_safe_default_protocol_versions()?
            .with_client_cert_verifier(verifier)
            .with_cert_resolver(coracle_tls::single(identity));
        Ok(TlsAcceptor::from(Arc::new(config)))
    }
}

async fn accept(listener: TcpListener, handler: Arc<Handler>) {
    let mut acceptor = None;
    let mut client_cas = handler.server.client_ca_pem.clone();
    let slots = Arc::new(Semaphore::new(CONNECTIONS_MAX));
    while let Ok(slot) = slots.clone().acquire_owned().await {
        let Ok((stream, _)) = listener.accept().await else {
            tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
            continue;
        };
        let has_new_cas = client_cas.as_mut().is_some_and(|cas| cas.borrow_and_update().has_changed());
        if acceptor.is_none() || has_new_cas {
            let built = handler.server.acceptor();
            acceptor = built.inspect_err(|error| tracing::warn!("failed to set up TLS for metrics: {error:#}")).ok();
        }
        let Some(acceptor) = &acceptor else { continue };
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

async fn serve_connection(
    stream: TcpStream,
    acceptor: TlsAcceptor,
    handler: Arc<Handler>,
) -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
    let stream = acceptor.accept(stream).await?;
    let leaf = stream.get_ref().1.peer_certificates().and_then(<[_]>::first);
    let peer = leaf.map(|der| CertificateInfo::from_der(der)).transpose()?;
    let respond = move |request: Request<hyper::body::Incoming>| {
        let handler = handler.clone();
        let peer = peer.clone();
        let request = request.map(drop);
        async move { handler.respond(&request, peer).await }
    };
    let mut builder = hyper::server::conn::http1::Builder::new();
    Ok(coracle_http::serve(builder.keep_alive(false), stream, respond).await?)
}

impl Handler {
    async fn respond(&self, request: &Request<()>, peer: Option<CertificateInfo>) -> Response<String> {
        let path = request.uri().path();
        let covers = |open: &String| open.strip_suffix('*').map_or(open == path, |start| path.starts_with(start));
        let access = if self.server.open_paths.iter().any(covers) {
            Ok(StatusCode::OK)
        } else {
            self.check(request, peer).await
        };
        let (status, body) = match access {
            Ok(StatusCode::OK) => health::respond(request.uri(), &self.checks()).unwrap_or_else(|| {
                let response = self.endpoints.respond(path);
                (StatusCode::from_u16(response.status()).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR), response.body)
            }),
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

    /// A candidate that waits for the Lease is ready too.
    fn checks(&self) -> Vec<health::Check> {
        let readiness = |name, has_failed: bool, reason: &str| health::Check {
            name,
            endpoints: &["readyz"],
            failure: has_failed.then(|| reason.to_owned()),
        };
        let mut checks = vec![
            health::Check { name: "ping", endpoints: &["healthz", "livez", "readyz"], failure: None },
            health::Check { name: "loops", endpoints: &["healthz", "livez"], failure: coracle_tasks::stuck_loops() },
            readiness("shutdown", self.stop.is_cancelled(), "process is shutting down"),
        ];
        if let Some(is_listing) = self.server.component.is_listing() {
            checks.push(readiness("sched-handler-sync", is_listing, "handlers are not fully synchronized"));
        }
        checks
    }

    /// Returns 200 if the client may get the path, and otherwise the status to reject it with.
    async fn check(&self, request: &Request<()>, peer: Option<CertificateInfo>) -> coracle_client::Result<StatusCode> {
        let Some(user) = self.authenticate(request, peer).await? else { return Ok(StatusCode::UNAUTHORIZED) };
        if user["username"] == ANONYMOUS && !self.server.reviews_anonymous {
            return Ok(StatusCode::FORBIDDEN);
        }

        let spec = json!({
            "user": user["username"].clone(),
            "uid": user["uid"].clone(),
            "groups": user["groups"].clone(),
            "extra": user["extra"].clone(),
            "nonResourceAttributes": {"path": request.uri().path(), "verb": "get"},
        });
        let status = review(&self.server.authorizer, "authorization.k8s.io/v1", "SubjectAccessReview", spec).await?;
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
        let Some(token) = token else {
            return Ok(Some(json!({"username": ANONYMOUS, "groups": ["system:unauthenticated"]})));
        };
        let spec = json!({"token": token});
        let status = review(&self.server.authenticator, "authentication.k8s.io/v1", "TokenReview", spec).await?;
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
