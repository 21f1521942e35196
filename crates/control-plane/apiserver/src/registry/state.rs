//! The state of the registry, and the context that its handlers get.

use std::ops::Deref;
use std::sync::{Arc, Mutex};

use coracle_api_meta::Status;
use coracle_node_tunnel::Tunnels;
use coracle_store::Store;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::retries::Retries;
use super::subresources::allocate::Allocator;
use super::watches::Watches;
use crate::admission::Chain;
use crate::admission::quota::KeyedLocks;
use crate::authn::Authenticator;
use crate::authz::Authorizer;
use crate::config::current::{Addresses, Authorities};
use crate::config::{Config, StartError};
use crate::metrics::Metrics;
use crate::request::RequestCtx;
use crate::request::negotiate::Accept;
use crate::request::pools::Pools;
use crate::storage::Storage;
use crate::storage::resources::Resource;

/// What the registry keeps between requests, and the layers that it calls.
pub(crate) struct Registry {
    pub config: Arc<Config>,
    pub store: Arc<dyn Store>,
    pub metrics: Arc<Metrics>,
    pub storage: Arc<Storage>,
    pub authenticator: Arc<Authenticator>,
    pub authorizer: Arc<Authorizer>,
    pub admission: Chain,
    pub services: Allocator,
    pub pools: Pools,
    pub watches: Arc<Watches>,
    pub addresses: Addresses,
    pub local_components: std::sync::OnceLock<super::components::LocalComponents>,
    pub authorities: watch::Sender<Authorities>,
    /// Cancelled as soon as shutdown is requested, which fails `/readyz`.
    pub shutting_down: CancellationToken,
    /// Ends watches, tunnels and controllers when the server stops.
    pub stopping: CancellationToken,
    /// A child of `stopping`, for the present watches of other processes.
    remote_watches: Mutex<CancellationToken>,
    /// Per-group locks, held while a CRD claims its names.
    pub(super) names: KeyedLocks,
    pub(super) retries: Retries,
    pub(super) node_tunnels: Tunnels,
}

impl Registry {
    /// Fails if the configuration of authentication, authorization or admission is invalid.
    pub(crate) fn new(storage: Arc<Storage>) -> Result<Self, StartError> {
        let config = &storage.config;
        let authenticator = Arc::new(Authenticator::new(config)?);
        let authorizer =
            Arc::new(Authorizer::new(&config.access.authorization, config.options.node_isolation.clone())?);
        let admission = Chain::new(Arc::clone(&storage), Arc::clone(&authorizer))?;

        Ok(Self {
            authenticator,
            authorizer,
            admission,
            services: Allocator::new(config),
            pools: Pools::new(&config.options),
            watches: Arc::default(),
            addresses: Addresses::new(config),
            local_components: Default::default(),
            authorities: watch::Sender::new(Authorities::of(config)),
            shutting_down: CancellationToken::new(),
            stopping: storage.stopping.clone(),
            remote_watches: Mutex::new(storage.stopping.child_token()),
            names: KeyedLocks::default(),
            retries: Retries::default(),
            node_tunnels: Tunnels::default(),
            config: Arc::clone(&storage.config),
            store: Arc::clone(&storage.store),
            metrics: Arc::clone(&storage.metrics),
            storage,
        })
    }

    /// Returns whether shutdown was requested. The server may still be serving.
    pub(crate) fn is_shutting_down(&self) -> bool {
        self.shutting_down.is_cancelled()
    }

    /// Returns the token that ends a watch which starts now.
    pub(super) fn watch_token(&self, is_in_process: bool) -> CancellationToken {
        if is_in_process { self.stopping.clone() } else { coracle_tasks::locked(&self.remote_watches).clone() }
    }

    /// Ends the open watches of other processes. A client in this process has no other server to move to.
    pub(crate) fn end_remote_watches(&self) {
        std::mem::replace(&mut *coracle_tasks::locked(&self.remote_watches), self.stopping.child_token()).cancel();
    }
}

/// A request together with the registry that handles it.
pub(crate) struct Ctx {
    pub registry: Arc<Registry>,
    pub request: RequestCtx,
}

impl Ctx {
    /// Returns a context for an operation of the server itself.
    pub(crate) fn internal(registry: Arc<Registry>) -> Self {
        Self { registry, request: RequestCtx::internal() }
    }

    /// Like [`RequestCtx::accept`], for objects of `resource`. Custom resources have no protobuf encoding.
    pub(crate) fn accept_of(&self, resource: &Resource) -> Result<Accept, Status> {
        Accept::read(&self.headers, self.is_pretty(), resource.custom.is_none())
    }

    /// Returns whether the resource and subresource in the path are served locally.
    pub(crate) fn is_known(&self) -> bool {
        let info = &self.info;
        if !info.is_resource {
            return false;
        }
        let found = self.registry.storage.resources().find(&info.group, &info.version, &info.resource);
        found.is_some_and(|resource| info.subresource.is_empty() || resource.subresource(&info.subresource).is_some())
    }
}

impl Deref for Ctx {
    type Target = RequestCtx;

    fn deref(&self) -> &RequestCtx {
        &self.request
    }
}
