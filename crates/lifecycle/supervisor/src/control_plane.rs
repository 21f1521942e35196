//! The control plane: store, API server, controllers, scheduler and add-ons.

mod addons;
pub(crate) mod addresses;
pub(crate) mod authorities;
mod built_ins;
pub(crate) mod kubelets;
pub(crate) mod leader;
pub(crate) mod metrics;
mod node_isolation;
pub(crate) mod ports;
pub(crate) mod refresh;
#[cfg(test)]
mod refresh_tests;
#[cfg(test)]
mod reload_tests;
pub(crate) mod simulated_nodes;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use coracle_addons::Identity;
use coracle_api_meta::UserInfo;
use coracle_apiserver::{DirectDialer, FrontProxy, Server, ServingOptions};
use coracle_bootstrap::{Addon, Credentials};
use coracle_client::{Client, Pool};
use coracle_driver::LeaderElection;
use coracle_ha::virtual_ip::VirtualIp;
use coracle_instance::Names;
use coracle_instance::cluster_network::ClusterNetwork;
use coracle_metrics::Metrics;
use coracle_storage::StoreConfig;
use coracle_store::Store;
use tokio::net::TcpListener;

use self::addresses::HostAddresses;
use self::kubelets::Kubelets;

use self::metrics::LocalMetrics;
use self::refresh::serving_certificate;
use crate::agent::clients::Clients;
use crate::cluster::Config;
use crate::options::api::EncryptionStatus;
use crate::scope::ProcessScope;

pub(crate) const EVENT_TTL: Duration = Duration::from_secs(3600);
/// Source: `--service-node-port-range`.
pub(crate) const NODE_PORTS: std::ops::RangeInclusive<u16> = coracle_well_known::ports::NODE_PORTS;

/// Makes a term 14 s of the Lease's 15: time for two renewals at etcd's own limit, of which the second claims a longer one.
const RENEW_DEADLINE: Duration = Duration::from_secs(13);

pub(crate) struct ControlPlane {
    pub server: Arc<Server>,
    pub listen: SocketAddr,
    /// Where other machines reached this server when it started.
    pub external: SocketAddr,
    pub kubelets: Arc<Kubelets>,
    pub cas: authorities::SharedCas,
    pub store: Arc<dyn Store>,
    pub virtual_ip: Option<VirtualIp>,
    identity: Identity,
    /// Informer caches shared by the components of this process.
    pool: Pool,
}

impl ControlPlane {
    pub async fn start(
        config: &Config,
        names: &Names,
        addresses: &HostAddresses,
        credentials: &Credentials,
        listener: TcpListener,
        scope: &ProcessScope,
    ) -> Result<Self> {
        let encryption = config.api.encryption(&credentials.encryption_key, scope)?;
        let store = StoreConfig {
            storage: &config.api.storage,
            encryption_provider_config: config.api.encryption_provider_config.clone(),
            data_dir: &config.data_dir,
            cluster_key: &credentials.encryption_key,
            must_exist: config.settings.begun,
            accept_data_loss: config.accept_data_loss,
        };
        let store = coracle_storage::open(&store, Arc::clone(&encryption), &scope.storage, scope).await?;
        let listen_address = listener.local_addr()?;
        let mut loaded = config.api.load(&config.data_dir, credentials)?;
        let kubelets = Arc::new(Kubelets::new(credentials, loaded.kubelet_ca_pem)?);
        let metrics = Arc::new(LocalMetrics::default());
        addresses::warn_of_unreachable_api(config, names);
        let (advertise, outside) = addresses.api_endpoints(config, names, listen_address.port());
        let nodes_gateway = config.local_nodes_gateway();
        loaded.serving.tls.in_cluster_addresses =
            config.node.then_some(names.gateway).into_iter().chain(nodes_gateway).collect();
        let server = Server::new(
            coracle_apiserver::Config {
                serving: serving_certificate(&credentials.apiserver),
                client_ca_pem: loaded.client_ca_pem,
                cluster_ca_pem: credentials.ca_cert_pem.clone(),
                front_proxy: Some(FrontProxy {
                    ca_pem: credentials.front_proxy_ca_cert_pem.clone(),
                    client: serving_certificate(&credentials.front_proxy_client),
                }),
                token_keys: Arc::new(loaded.token_keys),
                tokens: loaded.tokens,
                advertise,
                external_address: outside,
                service_cidr: names.service_cidr,
                secondary_service_cidr: names.service_cidrs().get(1).copied(),
                node_ports: config.api.node_ports.clone().unwrap_or(NODE_PORTS),
                static_tokens: loaded.static_tokens,
                anonymous: config.api.anonymous(),
                access: loaded.access,
                audit: Some(loaded.audit),
                event_ttl: config.api.event_ttl.unwrap_or(EVENT_TTL),
                nodes: kubelets.clone(),
                pods: Arc::new(DirectDialer),
                metrics: config.settings.runs(Addon::Metrics).then(|| metrics.clone() as _),
                options: ServingOptions {
                    omitted_roles: omitted_roles(config),
                    node_isolation: Some(node_isolation::policy(config, names)?),
                    ..loaded.serving
                },
                encryption: Some(Arc::new(EncryptionStatus(encryption.clone()))),
            },
            store.clone(),
        )
        .await?;
        server.set_route_rules(crate::ingress::ROUTE_RULES);
        let crate::Components { controllers, scheduler, .. } = config.parts;
        server.set_local_components(coracle_apiserver::LocalComponents { controllers, scheduler });
        let objects = coracle_storage::objects::Live::new(store.clone(), encryption.clone());
        config.api.history.start(&server, &config.data_dir, encryption);
        config.api.watch_files(&server, scope)?;
        let cas = authorities::SharedCas::new(config, credentials)?;
        let mut plane = Self {
            identity: identity(config, &server).await?,
            server,
            listen: listen_address,
            external: outside,
            kubelets,
            cas,
            store,
            virtual_ip: None,
            pool: Pool::default(),
        };
        plane.start_backups(config, objects, scope);
        // Clients can write from here on.
        coracle_bootstrap::mark_has_data(&config.data_dir)?;
        plane.serve(listener, scope);
        if config.node && !covers(listen_address, advertise) {
            plane.serve(listen(advertise).await?, scope);
        }
        let for_local_nodes = nodes_gateway.map(|ip| SocketAddr::new(ip, listen_address.port()));
        if let Some(address) =
            for_local_nodes.filter(|address| !covers(listen_address, *address) && *address != advertise)
        {
            plane.serve(listen(address).await?, scope);
        }
        if config.settings.runs(Addon::Metrics) {
            plane.start_metrics(&metrics, scope);
        }
        plane.start_components(config, names, credentials, scope).await?;
        plane.start_failover(config, addresses, scope);
        Ok(plane)
    }

    fn start_backups(&self, config: &Config, objects: coracle_storage::objects::Live, scope: &ProcessScope) {
        let admin = self.own_client();
        let at_rest = config.api.encryption_provider_config.clone();
        let node_name = config.settings.node_name.clone();
        let run = config.api.backups.clone().run(config.data_dir.clone(), objects, at_rest, admin, node_name);
        scope.spawn("automatic backups", run);
    }

    /// Competes for the virtual IP, remembers the other API servers, and removes dead etcd members.
    fn start_failover(&mut self, config: &Config, addresses: &HostAddresses, scope: &ProcessScope) {
        let Some(init) = &config.settings.init else { return };
        let admin = self.own_client();
        if self.store.is_shared() {
            let data_dir = config.data_dir.clone();
            let stop = scope.stop.clone();
            scope.spawn(
                "API server list",
                coracle_join::api_servers::follow(admin.clone(), Default::default(), data_dir, stop),
            );
            let remove = coracle_ha::remove_dead_members(admin.clone(), config.data_dir.clone(), scope.stop.clone());
            scope.spawn("etcd members", remove);
        }
        let identity = format!("{}_{}", config.settings.node_name, addresses.api);
        self.virtual_ip = init.virtual_ip.map(|ip| {
            VirtualIp::start(SocketAddr::new(ip, self.listen.port()), &identity, &admin, &config.data_dir, scope)
        });
    }

    /// Starts the components that run beside the API server.
    async fn start_components(
        &self,
        config: &Config,
        names: &Names,
        credentials: &Credentials,
        scope: &ProcessScope,
    ) -> Result<()> {
        if config.parts.controllers {
            self.start_controllers(config, names, credentials, scope)?;
        }
        if config.parts.scheduler {
            self.start_scheduler(config, scope);
        }
        addons::start(config, names, self, scope).await
    }

    fn serve(&self, listener: TcpListener, scope: &ProcessScope) {
        let server = self.server.clone();
        let stop = scope.stop.clone();
        scope.run("API server", async move {
            // The server is already stopped by then, unless the start was aborted.
            let stopped = async {
                stop.cancelled().await;
                server.stop();
                std::future::pending::<()>().await;
            };
            tokio::select! {
                () = server.serve(listener) => {}
                () = stopped => {}
            }
            Ok::<_, std::convert::Infallible>(())
        });
    }

    fn start_metrics(&self, local_metrics: &LocalMetrics, scope: &ProcessScope) {
        let metrics = Metrics::new(self.client(system_account("metrics-server"), "coracle-metrics"));
        local_metrics.set(metrics.clone());
        let run = metrics.run(scope.stop.clone());
        scope.run("metrics", async move {
            run.await;
            Ok::<_, std::convert::Infallible>(())
        });
    }

    fn start_controllers(
        &self,
        config: &Config,
        names: &Names,
        credentials: &Credentials,
        scope: &ProcessScope,
    ) -> Result<()> {
        let manager = UserInfo::authenticated("system:kube-controller-manager", &[]);
        let local = config.node.then_some((config.settings.node_name.as_str(), names.pod_cidrs()));
        let node_ipam = match config.has_agents() {
            true => ClusterNetwork::of(&config.settings)?
                .node_ipam(local, coracle_instance::reservations::peer_cidrs(&config.data_dir)),
            false => Default::default(),
        };
        let settings = coracle_controllers::Config {
            changing_ca: Some(self.cas.controllers.subscribe()),
            service_account_key_pem: config.api.accounts.signing_key(credentials)?,
            node_ipam,
            settings: config.parts.controller_settings.clone(),
            ..Default::default()
        };
        let server = self.server.clone();
        let manager = self.client(manager, "kube-controller-manager");
        let election = election(config, &*self.store, "kube-controller-manager");
        let is_alone = !self.store.is_shared();
        let controllers = leader::run_essential(election, is_alone, manager.clone(), scope.stop.clone(), move |term| {
            let server = server.clone();
            let fence = term.clone();
            let account = move |name: &str| {
                Client::new(Arc::new(server.in_process(system_account(name))), "kube-controller-manager").until(&fence)
            };
            let clients = coracle_controllers::Clients { manager: manager.until(&term), account: Arc::new(account) };
            coracle_controllers::start(settings.clone(), clients, term)
        });
        scope.run("controllers", controllers);
        Ok(())
    }

    fn start_scheduler(&self, config: &Config, scope: &ProcessScope) {
        let scheduler = UserInfo::authenticated("system:kube-scheduler", &[]);
        let client = self.client(scheduler, "kube-scheduler");
        let settings = config.scheduler.clone();
        let scheduler = leader::run_essential(
            election(config, &*self.store, "kube-scheduler"),
            !self.store.is_shared(),
            client.clone(),
            scope.stop.clone(),
            move |term| coracle_scheduler::start(settings.clone(), client.until(&term), term),
        );
        scope.run("scheduler", scheduler);
    }

    /// Returns an in-process client that is authenticated as `user`.
    pub fn client(&self, user: UserInfo, user_agent: &str) -> Client {
        Client::new(Arc::new(self.server.in_process(user)), user_agent).with_pool(&self.pool)
    }

    /// Returns the client for Coracle's own writes, which a policy may exempt. It is not for a user's manifests.
    pub fn own_client(&self) -> Client {
        self.client(self.identity.user(), "coracle")
    }

    /// Returns the clients of an agent in this process.
    pub fn agent_clients(&self, node_name: &str) -> Clients {
        Clients::InProcess { server: self.server.clone(), pool: self.pool.clone(), node_name: node_name.to_owned() }
    }

    /// Stops the API server after `--shutdown-delay-duration`.
    pub async fn shut_down(&self) {
        if let Some(virtual_ip) = &self.virtual_ip {
            virtual_ip.hand_over().await;
        }
        self.server.shut_down().await;
    }
}

/// A control plane that no agent can reach has no built-in objects, so it cannot record that it is new.
async fn identity(config: &Config, server: &Arc<Server>) -> Result<Identity> {
    let client = Client::new(Arc::new(server.in_process(Identity::Own.user())), "coracle");
    let identity = Identity::of_cluster(&client).await.context("read the cluster's objects")?;
    Ok(if identity == Identity::New && !config.has_agents() { Identity::Administrator } else { identity })
}

/// Returns the default roles of the parts that are turned off. Their replacements bring roles of the same names.
fn omitted_roles(config: &Config) -> Vec<&'static str> {
    let roles = [
        (Addon::Dns, "system:coredns"),
        (Addon::Metrics, "system:aggregated-metrics-reader"),
        (Addon::Metrics, "system:coracle:metrics"),
    ];
    roles.into_iter().filter(|(addon, _)| !config.settings.runs(*addon)).map(|(_, role)| role).collect()
}

/// Returns the election for a component, if other instances of it may run: under `init`, and on a shared store.
pub(crate) fn election(config: &Config, store: &dyn Store, lease: &str) -> Option<LeaderElection> {
    let suffix = if store.is_shared() {
        uuid::Uuid::new_v4().to_string()
    } else {
        // Only this process has the store. With the same identity, a restart need not wait for the Lease to expire.
        config.settings.init.as_ref().map(|_| config.settings.instance.clone())?
    };
    let identity = format!("{}_{suffix}", config.settings.node_name);
    Some(LeaderElection { renew_deadline: RENEW_DEADLINE, ..LeaderElection::new(lease, &identity) })
}

/// Returns the user of a service account in `kube-system`.
pub(crate) fn system_account(name: &str) -> UserInfo {
    let groups = ["system:serviceaccounts", "system:serviceaccounts:kube-system"];
    UserInfo::authenticated(&format!("system:serviceaccount:kube-system:{name}"), &groups)
}

/// Binds the API server's socket. Errors include a remedy.
pub(crate) async fn listen(address: SocketAddr) -> Result<TcpListener> {
    match TcpListener::bind(address).await {
        Ok(listener) => Ok(listener),
        Err(error) if error.kind() == std::io::ErrorKind::AddrInUse => {
            bail!("{address} is in use by another program: stop it, or choose another address with --listen")
        }
        Err(error) if error.kind() == std::io::ErrorKind::AddrNotAvailable => {
            bail!("{} is not an address of this host: choose another with --listen", address.ip())
        }
        Err(error) if error.kind() == std::io::ErrorKind::PermissionDenied => {
            bail!("only root may listen on {address}: choose another port with --listen")
        }
        Err(error) => Err(error).with_context(|| format!("listen on {address}")),
    }
}

/// Returns whether a socket bound to `listen` also serves `address`, which has the same port.
fn covers(listen: SocketAddr, address: SocketAddr) -> bool {
    listen == address || (listen.ip().is_unspecified() && (listen.is_ipv6() || address.is_ipv4()))
}
