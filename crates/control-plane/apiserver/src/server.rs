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
use tokio_util::task::AbortOnDropHandle;
use tokio_util::task::TaskTracker;

use crate::access::{Authentication, Authorization};
use crate::admission::{EventRates, ImageReviews, Manifests, Policies, Webhooks, policy_status};
use crate::aggregation::Aggregation;
use crate::config::{Config, ServingCertificate, StartError};
use crate::derived::Derived;
use crate::http::audit::Audit;
use crate::http::authn::{Authenticator, Caller, PeerAddress, last_used};
use crate::http::authz::Authorizer;
use crate::http::flow::{self, FlowController};
use crate::http::impersonate::Impersonation;
use crate::http::limits::InFlight;
use crate::http::metrics::Metrics;
use crate::http::pipeline;
use crate::http::workers::Workers;
use crate::io_threads::IoThreads;
use crate::outgoing::{Dialers, Outgoing};
use crate::pools::{Connection, Pools};
use crate::registry::resources::object_key;
use crate::registry::resources::{CRDS, Resources};
use crate::registry::storage;
use crate::subresources::crd_finalizer;
use crate::{aggregation, bootstrap, connection, tls, version};

/// How long in-flight requests may continue after shutdown begins.
const DRAIN_TIME_MAX: Duration = Duration::from_secs(5);

/// An API server backed by a store.
pub struct Server {
    pub(crate) config: Config,
    pub(crate) store: Arc<dyn Store>,
    pub(crate) authenticator: Authenticator,
    pub(crate) retries: crate::registry::retries::Retries,
    pub(crate) authorizer: Authorizer,
    pub(crate) flow_control: Arc<FlowController>,
    pub(crate) in_flight: InFlight,
    pub(crate) pools: Pools,
    pub(crate) metrics: Metrics,
    pub(crate) impersonation: Impersonation,
    pub(crate) audit: Audit,
    pub(crate) tracer: Option<crate::traces::Tracer>,
    pub(crate) history: std::sync::OnceLock<Arc<crate::history::History>>,
    pub(crate) outgoing: Outgoing,
    pub(crate) node_tunnels: coracle_node_tunnel::Tunnels,
    pub(crate) aggregation: Aggregation,
    pub(crate) peers: crate::peer_proxy::Peers,
    pub(crate) manifests: Manifests,
    pub(crate) policies: Policies,
    pub(crate) webhooks: Webhooks,
    pub(crate) event_rates: EventRates,
    pub(crate) image_reviews: Option<ImageReviews>,
    pub(crate) documents: crate::discovery::Documents,
    version: Derived<KubeVersion>,
    resources: Derived<Resources>,
    pub(crate) state: crate::registry::State,
    pub(crate) tls: tls::Tls,
    pub(crate) authorities: tokio::sync::watch::Sender<crate::Authorities>,
    pub(crate) addresses: crate::reconfigure::Addresses,
    /// The runtime for requests that would block an I/O thread.
    pub(crate) workers: Workers,
    /// Cancelled as soon as shutdown is requested, which fails `/readyz`.
    shutting_down: CancellationToken,
    stopping: CancellationToken,
}

fn served_resources(config: &Config) -> Derived<Resources> {
    let metrics = config.metrics.is_some();
    let runtime_config = config.options.runtime_config.clone();
    let choice = config.options.version;
    Derived::new(&[CRDS], move |store: &dyn Store| {
        Resources::with_custom(store, version::current(store, choice), &runtime_config, metrics)
    })
}

impl Server {
    /// Validates the configuration, creates any missing bootstrap objects and starts the background controllers.
    #[coracle_tasks::boxed]
    pub async fn new(mut config: Config, store: Arc<dyn Store>) -> Result<Arc<Self>, StartError> {
        crate::Egress::apply_to(&mut config);
        let tls = tls::Tls::new(&config)?;
        let authenticator = Authenticator::new(&config)?;
        let authorizer = Authorizer::new(&config.access.authorization, config.options.node_isolation.clone())?;
        let audit = Audit::start(config.audit.as_ref()).map_err(|source| StartError::Audit {
            path: config.audit.as_ref().map(|audit| audit.path.clone()).unwrap_or_default(),
            source,
        })?;
        let choice = config.options.version;
        version::check_start(&*store, choice)?;
        let resources = served_resources(&config);
        let outgoing = Outgoing::new(Dialers {
            store: Arc::clone(&store),
            pods: Arc::clone(&config.pods),
            egress: config.options.egress.clone(),
            front_proxy: config.front_proxy.as_ref().map(|proxy| tokio::sync::watch::Sender::new(proxy.client.clone())),
        });
        let admission = &config.access.admission;
        let event_rates = EventRates::new(&admission.event_limits);
        let image_reviews = admission.image_policy.as_ref().map(ImageReviews::new).transpose();
        let image_reviews = image_reviews.map_err(StartError::Access)?;
        let stopping = CancellationToken::new();
        let manifests = Manifests::start(admission, version::after_start(&*store, choice), &stopping);
        let manifests = manifests.map_err(|error| StartError::Access(error.to_string()))?;
        let server = Arc::new(Self {
            state: crate::registry::State::new(&config),
            flow_control: Arc::new(FlowController::new(config.options.seats())),
            authorities: tokio::sync::watch::Sender::new(crate::Authorities::of(&config)),
            addresses: crate::reconfigure::Addresses::new(&config),
            tracer: crate::traces::Tracer::start(&config.options),
            pools: Pools::new(&config.options),
            config,
            store,
            authenticator,
            authorizer,
            in_flight: InFlight::default(),
            metrics: Metrics::new(),
            retries: Default::default(),
            impersonation: Impersonation::default(),
            audit,
            history: std::sync::OnceLock::new(),
            outgoing,
            node_tunnels: Default::default(),
            aggregation: Aggregation::new(),
            peers: Default::default(),
            manifests,
            policies: Policies::new(),
            webhooks: Webhooks::new(),
            event_rates,
            image_reviews,
            documents: Default::default(),
            version: Derived::new(&[version::COLLECTION], move |store: &dyn Store| version::current(store, choice)),
            resources,
            tls,
            workers: Workers::new(Handle::current()),
            shutting_down: CancellationToken::new(),
            stopping,
        });
        bootstrap::run(&server).await?;
        server.policies.compile_stored(&*server.store);
        Self::start_tasks(&server).await;
        Ok(server)
    }

    async fn start_tasks(server: &Arc<Self>) {
        if let Some(signer) = server.config.tokens.signer.clone() {
            Task::until("token signer's keys", &server.stopping, signer.follow()).spawn();
        }
        if let Some(receiver) = server.authenticator.usage_receiver() {
            Task::finite("legacy token tracker", last_used::record_last_used(Arc::downgrade(server), receiver)).spawn();
        }
        Task::finite(
            "API server reconciler",
            bootstrap::run_reconciler(Arc::downgrade(server), server.version(), server.stopping.clone()),
        )
        .spawn();
        if server.store.is_shared() {
            Task::finite(
                "API server endpoints",
                bootstrap::peers::run(Arc::downgrade(server), server.shutting_down.clone()),
            )
            .spawn();
        }
        Authenticator::discover_issuers(server);
        aggregation::start(server);
        flow::refresh(server).await;
        Task::finite("flow control reconciler", flow::run_reconciler(Arc::downgrade(server))).spawn();
        Task::finite("CRD finalizer", crd_finalizer::run(Arc::downgrade(server), server.stopping.clone())).spawn();
        Task::finite("policy status", policy_status::run(Arc::downgrade(server), server.stopping.clone())).spawn();
    }

    pub(crate) fn resources(&self) -> Arc<Resources> {
        let version = self.version();
        self.resources.get_if(&*self.store, &|resources| resources.version == version)
    }

    /// Returns the cluster's Kubernetes version. It can rise while the server runs.
    #[must_use]
    pub fn version(&self) -> KubeVersion {
        *self.version.get(&*self.store)
    }

    /// Returns the token that ends watches and tunnels when the server stops.
    pub(crate) fn stopping(&self) -> &CancellationToken {
        &self.stopping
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
        Authenticator::configure(self, authentication);
    }

    /// Counts a change of the authentication configuration that was rejected.
    pub fn count_invalid_authentication(&self) {
        self.authenticator.count_failed_reload();
    }

    /// Replaces the default serving certificate for new connections.
    pub fn configure_certificate(&self, certificate: &ServingCertificate) -> Result<(), StartError> {
        self.tls.replace(certificate)
    }

    /// Replaces the authorization configuration for new requests.
    pub fn configure_authorization(&self, authorization: &Authorization) -> Result<(), StartError> {
        let mut authorization = authorization.clone();
        self.config.options.egress.route_authorizers(&mut authorization);
        self.authorizer.configure(&authorization).map_err(StartError::Access)
    }

    /// Returns whether shutdown was requested. The server may still be serving.
    pub(crate) fn is_shutting_down(&self) -> bool {
        self.shutting_down.is_cancelled()
    }

    /// Fails `/readyz`, waits for the shutdown delay so that load balancers notice, then stops the server.
    /// Source: `--shutdown-delay-duration`.
    pub async fn shut_down(self: &Arc<Self>) {
        self.shutting_down.cancel();
        if self.store.is_shared() {
            bootstrap::peers::withdraw(self).await;
        }
        tokio::time::sleep(self.config.options.shutdown_delay_duration).await;
        self.stop();
    }

    /// Stops [`Server::serve`] and ends all watches.
    pub fn stop(&self) {
        self.shutting_down.cancel();
        self.stopping.cancel();
    }

    /// Flushes the history, and pending audit events to the file and the webhook, without a timeout. Later events are lost, so call this
    /// after serving has ended.
    pub async fn close_audit(&self) {
        if let Some(history) = self.history.get() {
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
            let Some(place) = Connection::admit(&self.pools, address.ip()) else {
                warn_limited!(client = %address.ip(), "refused a connection, because too many are open");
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
        let resource = self.server.resources().find(&gvr.group, &gvr.version, &gvr.resource)?;
        let entry = self.server.store.local_get(&storage::key(&resource, &object_key(namespace, name)))?;
        // The items of a list lack only the `kind` and `apiVersion` at the start.
        let head = entry.value.strip_suffix(json.strip_prefix(b"{")?)?;
        let is_type =
            || head == format!(r#"{{"kind":"{}","apiVersion":"{}","#, resource.kind, gvr.group_version()).as_bytes();
        (head == b"{" || is_type()).then(|| entry.value.clone())
    }
}
