//! The server and its two entry points, TLS and in-process.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use coracle_api_meta::{Gvr, KubeVersion, UserInfo};
use coracle_client::{Body, Transport, TransportError, full_body};
use coracle_store::Store;
use coracle_tasks::{Task, warn_limited};
use futures::future::BoxFuture;
use http::{Request, Response};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Handle;
use tokio_rustls::TlsAcceptor;
use tokio_util::sync::CancellationToken;
use tokio_util::task::{AbortOnDropHandle, TaskTracker};

use super::audit::Audit;
use super::discovery::Documents;
use super::flow::{self, FlowController};
use super::impersonate::Impersonation;
use super::in_flight::InFlight;
use super::peer_proxy::Peers;
use super::request_metrics::Requests;
use super::tls::Tls;
use super::traces::Tracer;
use super::workers::Workers;
use super::{connection, pipeline};
use crate::admission::built_ins::BuiltIns;
use crate::aggregation::{self, RemoteDocuments};
use crate::authn::{Caller, PeerAddress};
use crate::authz::routes::RouteRules;
use crate::config::access::{Authentication, Authorization};
use crate::config::egress::Egress;
use crate::config::{Config, ServingCertificate, StartError};
use crate::io_threads::IoThreads;
use crate::metrics::Metrics;
use crate::registry::Registry;
use crate::registry::components::LocalComponents;
use crate::request::pools::Connection;
use crate::storage::history::{History, HistoryConfig};
use crate::storage::resources::object_key;
use crate::storage::{self, Storage};
use crate::{bootstrap, controllers};

/// How long in-flight requests may continue after shutdown begins.
const DRAIN_TIME_MAX: Duration = Duration::from_secs(5);

/// An API server backed by a store.
pub struct Server {
    pub(super) config: Arc<Config>,
    pub(super) store: Arc<dyn Store>,
    pub(super) metrics: Arc<Metrics>,
    pub(super) storage: Arc<Storage>,
    pub(super) registry: Arc<Registry>,
    pub(super) flow_control: Arc<FlowController>,
    pub(super) in_flight: InFlight,
    pub(super) requests: Requests,
    /// What the probes of this server have found.
    pub(super) problems: coracle_problems::Source,
    pub(super) impersonation: Impersonation,
    pub(super) audit: Audit,
    pub(super) tracer: Option<Tracer>,
    pub(super) peers: Peers,
    pub(super) documents: Documents,
    /// The discovery and OpenAPI documents of aggregated servers.
    pub(super) remote_documents: Arc<RemoteDocuments>,
    pub(super) tls: Tls,
    /// The runtime for requests that would block an I/O thread.
    pub(super) workers: Workers,
    /// Ends connections when the server stops.
    pub(super) stopping: CancellationToken,
}

impl Server {
    /// Validates the configuration, creates any missing bootstrap objects and starts the background controllers.
    #[coracle_tasks::boxed]
    pub async fn new(mut config: Config, store: Arc<dyn Store>) -> Result<Arc<Self>, StartError> {
        Egress::apply_to(&mut config);
        let tls = Tls::new(&config)?;
        let audit = Audit::start(config.audit.as_ref()).map_err(|source| StartError::Audit {
            path: config.audit.as_ref().map(|audit| audit.path.clone()).unwrap_or_default(),
            source,
        })?;

        let storage = Arc::new(Storage::new(Arc::new(config), store)?);
        let registry = Arc::new(Registry::new(Arc::clone(&storage))?);
        let options = &storage.config.options;
        let server = Arc::new(Self {
            registry,
            flow_control: Arc::new(FlowController::new(options.seats())),
            in_flight: InFlight::default(),
            requests: Requests::default(),
            problems: Default::default(),
            impersonation: Impersonation::default(),
            audit,
            tracer: Tracer::start(options),
            peers: Peers::default(),
            documents: Documents::default(),
            remote_documents: Arc::default(),
            tls,
            workers: Workers::new(Handle::current()),
            stopping: storage.stopping.clone(),
            config: Arc::clone(&storage.config),
            store: Arc::clone(&storage.store),
            metrics: Arc::clone(&storage.metrics),
            storage,
        });

        bootstrap::run(&server.registry).await?;
        server.registry.admission.compile_policies();
        server.start_tasks().await;
        Ok(server)
    }

    async fn start_tasks(self: &Arc<Self>) {
        let registry = &self.registry;
        if let Some(signer) = self.config.tokens.signer.clone() {
            Task::until("token signer's keys", &self.stopping, signer.follow()).spawn();
        }
        registry.authenticator.discover_issuers(&self.storage);

        let reconciler = bootstrap::run_reconciler(Arc::downgrade(registry), self.version(), self.stopping.clone());
        Task::finite("API server reconciler", reconciler).spawn();
        if self.store.is_shared() {
            let endpoints = bootstrap::peers::run(Arc::downgrade(registry), registry.shutting_down.clone());
            Task::finite("API server endpoints", endpoints).spawn();
        }
        aggregation::start(registry, Arc::clone(&self.remote_documents));

        flow::refresh(self).await;
        Task::finite("flow control reconciler", flow::run_reconciler(Arc::downgrade(self))).spawn();
        let probes = super::problems::probe_after_scrapes(Arc::downgrade(self), self.stopping.clone());
        Task::finite("control plane probes", probes).spawn();
        Task::finite("API server sweep", super::sweep::run(Arc::downgrade(self), self.stopping.clone())).spawn();
        controllers::start(registry);
    }

    /// Starts to record the changes that clients make through this server.
    pub fn keep_history(&self, config: HistoryConfig) {
        self.storage.history.get_or_init(|| History::start(config, &self.stopping));
    }

    /// Sets the Ingress controller's rules, once and before serving. Without them, nodes read only what their pods use.
    pub fn set_route_rules(&self, rules: RouteRules) {
        self.registry.authorizer.routes.get_or_init(|| rules);
    }

    /// Says which components run in this process, once and before serving.
    pub fn set_local_components(&self, components: LocalComponents) {
        self.registry.local_components.get_or_init(|| components);
    }

    /// Connects the reconciler of the built-in objects, once.
    pub fn set_built_ins(&self, built_ins: Arc<dyn BuiltIns>) {
        self.registry.admission.built_ins.get_or_init(|| built_ins);
    }

    /// Returns the cluster's Kubernetes version. It can rise while the server runs.
    #[must_use]
    pub fn version(&self) -> KubeVersion {
        self.storage.version()
    }

    /// Runs one request through the handler chain.
    pub async fn handle(self: &Arc<Self>, request: Request<Body>) -> Response<Body> {
        pipeline::handle(Arc::clone(self), request).await
    }

    /// Returns a transport for in-process clients, authenticated as `user`.
    #[must_use]
    pub fn in_process(self: &Arc<Self>, user: UserInfo) -> InProcess {
        InProcess { server: Arc::clone(self), user: user.into() }
    }

    /// Replaces the authentication configuration once the keys of all its issuers have been fetched.
    pub fn configure_authentication(self: &Arc<Self>, authentication: &Authentication) {
        self.registry.authenticator.configure(&self.storage, authentication);
    }

    /// Counts a change of the authentication configuration that was rejected.
    pub fn count_invalid_authentication(&self) {
        self.registry.authenticator.count_failed_reload();
    }

    /// Replaces the default serving certificate for new connections.
    pub fn configure_certificate(&self, certificate: &ServingCertificate) -> Result<(), StartError> {
        self.tls.replace(certificate)
    }

    /// Replaces the authorization configuration for new requests.
    pub fn configure_authorization(&self, authorization: &Authorization) -> Result<(), StartError> {
        let mut authorization = authorization.clone();
        self.config.options.egress.route_authorizers(&mut authorization);
        self.registry.authorizer.configure(&authorization).map_err(StartError::Access)
    }

    /// Fails `/readyz`, waits for the shutdown delay so that load balancers notice, then stops the server.
    /// Source: `--shutdown-delay-duration`.
    pub async fn shut_down(self: &Arc<Self>) {
        self.registry.shutting_down.cancel();
        if self.store.is_shared() {
            bootstrap::peers::withdraw(&self.registry).await;
        }
        tokio::time::sleep(self.config.options.shutdown_delay_duration).await;
        self.stop();
    }

    /// Stops [`Server::serve`] and ends all watches.
    pub fn stop(&self) {
        self.registry.shutting_down.cancel();
        self.stopping.cancel();
    }

    /// Flushes the history, and pending audit events to the file and the webhook, without a timeout. Later events are lost, so call this
    /// after serving has ended.
    pub async fn close_audit(&self) {
        if let Some(history) = self.storage.history.get() {
            history.flush().await;
        }
        self.audit.close().await;
    }

    /// Serves TLS connections until [`Server::stop`] is called, then drains in-flight requests.
    // A future is compiled in the crate that polls it. The box keeps this one here, since `release` does not optimize the caller.
    #[inline(never)]
    pub fn serve<'a>(self: &'a Arc<Self>, listener: TcpListener) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            // The caller's runtime may be busy with the work of other components.
            let io_threads = IoThreads::start();
            let (runtime, _thread) = io_threads.start_acceptor();
            let server = Arc::clone(self);
            let listener = listener.into_std();
            let accept = async move {
                match listener.and_then(TcpListener::from_std) {
                    Ok(listener) => server.accept(listener, io_threads).await,
                    Err(error) => tracing::error!(%error, "failed to register the listener with its thread"),
                }
            };
            // A panic has been reported by the task.
            let _ = AbortOnDropHandle::new(Task::finite("API listener", accept).spawn_on(&runtime)).await;
        })
    }

    async fn accept(self: &Arc<Self>, listener: TcpListener, io_threads: IoThreads) {
        let connections = TaskTracker::new();
        connection::enable_keepalive(&listener)
            .unwrap_or_else(|error| tracing::warn!(%error, "failed to enable TCP keep-alive"));
        loop {
            let accepted = tokio::select! {
                accepted = listener.accept() => accepted,
                () = self.stopping.cancelled() => break,
            };
            let (stream, address) = match accepted {
                Ok(accepted) => accepted,
                Err(error) => {
                    warn_limited!(%error, "failed to accept a connection");
                    tokio::time::sleep(Duration::from_millis(100)).await;
                    continue;
                }
            };
            let Some(place) = Connection::admit(&self.registry.pools, address.ip()) else {
                warn_limited!(object = %address.ip(), "refused a connection, because too many are open");
                continue;
            };
            let server = Arc::clone(self);
            let acceptor = TlsAcceptor::from(self.tls.acceptor(stream.local_addr().ok()));
            let Ok(stream) = stream.into_std() else { continue };
            let thread = io_threads.assign();
            let runtime = thread.runtime().clone();
            let serve = async move {
                match TcpStream::from_std(stream) {
                    Ok(stream) => {
                        let revoked = place.revoked.clone();
                        tokio::select! {
                            biased;
                            () = revoked.cancelled() => {}
                            () = connection::serve(server, acceptor, stream, PeerAddress(address.ip()), thread, place) => {}
                        }
                    }
                    Err(error) => tracing::warn!(%error, "failed to register a connection with its I/O thread"),
                }
            };
            Task::request("API connection", connections.track_future(serve)).spawn_on(&runtime);
        }
        // Refuse new connections immediately.
        drop(listener);
        connections.close();
        let _ = tokio::time::timeout(DRAIN_TIME_MAX, connections.wait()).await;
    }
}

/// A [`Transport`] that calls the server directly, for clients in the same process.
#[derive(Clone)]
pub struct InProcess {
    server: Arc<Server>,
    user: Arc<UserInfo>,
}

#[async_trait]
impl Transport for InProcess {
    async fn send(&self, request: Request<Bytes>) -> Result<Response<Body>, TransportError> {
        let mut request = request.map(full_body);
        request.extensions_mut().insert(Caller(Arc::clone(&self.user)));
        Ok(self.server.handle(request).await)
    }

    /// Needs no authorization, because the caller has the content already.
    fn stored(&self, gvr: &Gvr, namespace: &str, name: &str, json: &[u8]) -> Option<Bytes> {
        let resource = self.server.storage.resources().find(&gvr.group, &gvr.version, &gvr.resource)?;
        let entry = self.server.store.local_get(&storage::key(&resource, &object_key(namespace, name)))?;
        // The items of a list lack only the `kind` and `apiVersion` at the start.
        let head = entry.value.strip_suffix(json.strip_prefix(b"{")?)?;
        let is_type =
            || head == format!(r#"{{"kind":"{}","apiVersion":"{}","#, resource.kind, gvr.group_version()).as_bytes();
        (head == b"{" || is_type()).then(|| entry.value.clone())
    }
}
