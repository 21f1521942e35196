//! The server and its two doors.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use coracle_api_meta::UserInfo;
use coracle_client::{Body, Transport, TransportError, full_body};
use coracle_store::Store;
use http::{Request, Response};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Handle;
use tokio_rustls::TlsAcceptor;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::access::{Authentication, Authorization};
use crate::admission::{EventRates, ImageReviews, Policies, Webhooks, policy_status};
use crate::aggregation::Aggregation;
use crate::config::{Config, ServingCertificate, StartError};
use crate::derived::Derived;
use crate::http::audit::Audit;
use crate::http::authn::{Authenticator, Caller, PeerAddress, uses};
use crate::http::authz::Authorizer;
use crate::http::flow::{self, Gate};
use crate::http::impersonate::Impersonation;
use crate::http::limits::InFlight;
use crate::http::metrics::Metrics;
use crate::http::pipeline;
use crate::lanes::Lanes;
use crate::outgoing::{Outgoing, Ways};
use crate::registry::resources::{CRDS, Resources};
use crate::subresources::crd_clean_up;
use crate::{aggregation, bootstrap, connection, tls};

/// Connections that are open at once: several for each of thousands of nodes, and more than one machine has ports to open
/// them from, as nobody else gets in while there are so many. Streams of exec and the like count as long as they go on.
const CONNECTIONS_MAX: usize = 100_000;
/// How long running requests may go on after the server was told to stop.
const DRAIN_TIME_MAX: Duration = Duration::from_secs(5);

/// An API server over a store.
pub struct Server {
    pub(crate) config: Config,
    pub(crate) store: Arc<dyn Store>,
    pub(crate) authenticator: Authenticator,
    pub(crate) authorizer: Authorizer,
    pub(crate) gate: Arc<Gate>,
    pub(crate) in_flight: InFlight,
    pub(crate) metrics: Metrics,
    pub(crate) impersonation: Impersonation,
    pub(crate) audit: Audit,
    pub(crate) outgoing: Outgoing,
    pub(crate) aggregation: Aggregation,
    pub(crate) policies: Policies,
    pub(crate) webhooks: Webhooks,
    pub(crate) event_rates: EventRates,
    pub(crate) image_reviews: Option<ImageReviews>,
    pub(crate) documents: crate::discovery::Documents,
    resources: Derived<Resources>,
    pub(crate) state: crate::registry::State,
    pub(crate) tls: tls::Tls,
    pub(crate) addresses: crate::reconfigure::Addresses,
    /// Where work goes that would hold up a connection.
    pub(crate) workers: Handle,
    /// Cancelled as soon as the server is told to stop: `/readyz` fails.
    ending: CancellationToken,
    stopping: CancellationToken,
}

impl Server {
    /// Checks the configuration and makes the objects that every cluster has, where they are missing.
    pub async fn new(config: Config, store: Arc<dyn Store>) -> Result<Arc<Self>, StartError> {
        let tls = tls::Tls::new(&config)?;
        let authenticator = Authenticator::new(&config)?;
        let authorizer = Authorizer::new(&config.access.authorization)?;
        let audit = Audit::start(config.audit.as_ref()).map_err(|source| StartError::Audit {
            path: config.audit.as_ref().map(|audit| audit.path.clone()).unwrap_or_default(),
            source,
        })?;
        let metrics = config.metrics.is_some();
        let served = config.options.runtime_config.clone();
        let resources = Derived::new(&[CRDS], move |store: &dyn Store| Resources::with_custom(store, &served, metrics));
        let outgoing = Outgoing::new(Ways {
            store: Arc::clone(&store),
            pods: Arc::clone(&config.pods),
            front_proxy: config.front_proxy.as_ref().map(|own| tokio::sync::watch::Sender::new(own.client.clone())),
        });
        let admission = &config.access.admission;
        let event_rates = EventRates::new(&admission.event_limits);
        let image_reviews = admission.image_policy.as_ref().map(ImageReviews::new).transpose();
        let image_reviews = image_reviews.map_err(StartError::Access)?;
        let server = Arc::new(Self {
            state: crate::registry::State::new(&config),
            gate: Arc::new(Gate::new(config.options.seats())),
            addresses: crate::reconfigure::Addresses::new(&config),
            config,
            store,
            authenticator,
            authorizer,
            in_flight: InFlight::default(),
            metrics: Metrics::new(),
            impersonation: Impersonation::default(),
            audit,
            outgoing,
            aggregation: Aggregation::new(),
            policies: Policies::new(),
            webhooks: Webhooks::new(),
            event_rates,
            image_reviews,
            documents: Default::default(),
            resources,
            tls,
            workers: Handle::current(),
            ending: CancellationToken::new(),
            stopping: CancellationToken::new(),
        });
        bootstrap::run(&server).await?;
        server.policies.read(&*server.store);
        if let Some(told) = server.authenticator.told() {
            tokio::spawn(uses::note(Arc::downgrade(&server), told));
        }
        tokio::spawn(bootstrap::keep_up(Arc::downgrade(&server), server.stopping.clone()));
        aggregation::start(&server);
        flow::refresh(&server).await;
        tokio::spawn(flow::keep_up(Arc::downgrade(&server)));
        tokio::spawn(crd_clean_up::run(Arc::downgrade(&server), server.stopping.clone()));
        tokio::spawn(policy_status::run(Arc::downgrade(&server), server.stopping.clone()));
        Ok(server)
    }

    pub(crate) fn resources(&self) -> Arc<Resources> {
        self.resources.get(&*self.store)
    }

    /// Ends when the server is told to stop: what watches and tunnels wait for.
    pub(crate) fn stopping(&self) -> &CancellationToken {
        &self.stopping
    }

    /// Answers one request, whichever door it came by.
    pub async fn handle(self: &Arc<Self>, request: Request<Body>) -> Response<Body> {
        pipeline::handle(Arc::clone(self), request).await
    }

    /// A transport for callers of this process, who are `user`.
    #[must_use]
    pub fn in_process(self: &Arc<Self>, user: UserInfo) -> InProcess {
        InProcess { server: Arc::clone(self), user: user.into() }
    }

    /// Takes another authentication configuration, as soon as its issuers have told their keys.
    pub fn configure_authentication(self: &Arc<Self>, authentication: &Authentication) {
        Authenticator::configure(self, authentication);
    }

    /// Shows another certificate, on connections from now on.
    pub fn configure_certificate(&self, certificate: &ServingCertificate) -> Result<(), StartError> {
        self.tls.replace(certificate)
    }

    /// Takes another authorization configuration, for the requests from now on.
    pub fn configure_authorization(&self, authorization: &Authorization) -> Result<(), StartError> {
        self.authorizer.configure(authorization).map_err(StartError::Access)
    }

    /// The server was told to stop, and may serve for a while yet.
    pub(crate) fn is_ending(&self) -> bool {
        self.ending.is_cancelled()
    }

    /// Says that the server is about to stop, gives others the time to see that, and stops it.
    /// Source: `--shutdown-delay-duration`.
    pub async fn shut_down(&self) {
        self.ending.cancel();
        tokio::time::sleep(self.config.options.shutdown_delay_duration).await;
        self.stop();
    }

    /// Tells `serve` and all watches to end.
    pub fn stop(&self) {
        self.ending.cancel();
        self.stopping.cancel();
    }

    /// Writes and sends the events of the audit log that still wait; later ones are lost. For when nobody asks any more. Takes as
    /// long as disk and webhook do.
    pub async fn close_audit(&self) {
        self.audit.close().await;
    }

    /// Answers TLS connections until [`Server::stop`] is called, then lets running requests end.
    pub async fn serve(self: &Arc<Self>, listener: TcpListener) {
        let places = Arc::new(tokio::sync::Semaphore::new(CONNECTIONS_MAX));
        let connections = TaskTracker::new();
        let lanes = Lanes::start();
        connection::notice_silence(&listener)
            .unwrap_or_else(|error| tracing::warn!(%error, "have the kernel look after connections"));
        loop {
            let Ok(place) = Arc::clone(&places).acquire_owned().await else { break };
            let accepted = tokio::select! {
                accepted = listener.accept() => accepted,
                () = self.stopping.cancelled() => break,
            };
            let (stream, address) = match accepted {
                Ok(accepted) => accepted,
                Err(error) => {
                    tracing::warn!(%error, "accept a connection");
                    tokio::time::sleep(Duration::from_millis(100)).await;
                    continue;
                }
            };
            let server = Arc::clone(self);
            let acceptor = TlsAcceptor::from(self.tls.acceptor(stream.local_addr().ok()));
            let Ok(stream) = stream.into_std() else { continue };
            let lane = lanes.enter();
            let runtime = lane.runtime().clone();
            let serve = async move {
                match TcpStream::from_std(stream) {
                    Ok(stream) => {
                        connection::serve(server, acceptor, stream, PeerAddress(address.ip()), lane, place).await
                    }
                    Err(error) => tracing::warn!(%error, "take up a connection"),
                }
            };
            connections.spawn_on(serve, &runtime);
        }
        // Who comes now is refused at once.
        drop(listener);
        connections.close();
        let _ = tokio::time::timeout(DRAIN_TIME_MAX, connections.wait()).await;
    }
}

/// The server's door for callers of the same process.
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
}
