//! Lifecycle of a control plane and of the agent that runs in its process.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use anyhow::{Context as _, Result};
use coracle_bootstrap::{ClusterSettings, Credentials, DataDir, KubeconfigContext};
use coracle_client::Client;
use coracle_instance::host_address::AddressChooser;
use coracle_instance::reservations::Reservations;
use coracle_instance::{Names, STOP_TIMEOUT, Step};
use coracle_local_nodes::{LocalNodes, Switch};
use coracle_pki::Issued;

use crate::AgentOptions;
use crate::agent::rollback::NodeRollback;
use crate::agent::{Agent, AgentConfig, NodeHost};
use crate::control_plane::addresses::HostAddresses;
use crate::control_plane::ports::Listeners;
use crate::control_plane::refresh::{Refresher, kubelet_tls, prepare_credentials};
use crate::control_plane::{ControlPlane, listen};
use crate::options::api::ApiOptions;
use crate::scope::ProcessScope;

/// Configuration of a cluster.
#[derive(Debug, Clone)]
pub struct Config {
    /// Holds all state, and is locked while the process runs.
    pub data_dir: DataDir,
    /// What was chosen when the cluster was created.
    pub settings: ClusterSettings,
    /// The address on which the API server listens.
    pub listen: SocketAddr,
    /// Whether to run a node.
    pub node: bool,
    /// The options of this machine's node.
    pub agent: AgentOptions,
    /// The further nodes of `up --nodes`, in namespaces on this machine.
    pub local_nodes: coracle_local_nodes::Options,
    /// Nodes that run no containers, if any are wanted.
    pub simulated_nodes: Option<coracle_simulated::Config>,
    /// Which components run beside the API server.
    pub parts: Components,
    /// The scheduler's profiles and extenders.
    pub scheduler: coracle_scheduler::Config,
    /// Authentication, authorization, admission, audit and storage.
    pub api: ApiOptions,
    /// Start with the readable part of a damaged store, or without the objects that a lost key encrypted.
    pub accept_data_loss: bool,
}

impl Config {
    /// Returns whether an agent runs in this process or can reach it.
    pub(crate) fn has_agents(&self) -> bool {
        self.node || !self.listen.ip().is_loopback()
    }

    /// Returns whether other control planes can join the cluster.
    pub(crate) fn may_have_other_control_planes(&self) -> bool {
        self.settings.init.is_some() && !self.etcd_servers().is_empty()
    }

    /// Fails if the settings do not suit the pod CIDR, the host or the store.
    pub(crate) fn check(&self) -> Result<()> {
        self.agent.node.check(Some(&self.settings.pod_cidr))?;
        if self.node {
            self.agent.node.check_host()?;
        }
        crate::load_balancer::check(self)?;
        coracle_storage::check(&self.data_dir, &self.settings, &self.api.storage, self.accept_data_loss)
    }

    /// Fails if this host cannot take part in the cluster's network.
    pub(crate) async fn check_network(
        &self,
        names: &Names,
        addresses: &HostAddresses,
        chooser: &AddressChooser,
    ) -> Result<()> {
        let network = coracle_instance::cluster_network::ClusterNetwork::of(&self.settings)?;
        self.agent.node.check_network(&network)?;
        if self.settings.init.is_none() {
            return Ok(());
        }

        // A node that has run starts in any case, and reports the problem.
        if self.node && !self.settings.begun {
            coracle_instance::host_network::check_mtu(&network, &addresses.node).await?;
        }
        // The same holds while the node lacks its own address, because another link may be in any range.
        let is_stand_in =
            |ip: &IpAddr| *ip == names.gateway || (addresses.node.contains(ip) && chooser.is_stand_in(*ip));
        let own = addresses.node.iter().copied().chain([addresses.api]).filter(|ip| !is_stand_in(ip));
        network.check_addresses(&own.collect::<Vec<_>>())?;
        Ok(coracle_network::overlay::preflight(network.overlay_config(&self.settings.node_name)?.backend).await?)
    }

    /// Starts this machine's member of a stacked etcd, if it has one. The store then opens on etcd.
    async fn start_etcd(&mut self, address: IpAddr, scope: &ProcessScope) -> Result<()> {
        let member = coracle_storage::etcd::Config {
            data_dir: &self.data_dir,
            node_name: &self.settings.node_name,
            address,
            storage: &self.api.storage,
            encryption_provider_config: self.api.encryption_provider_config.clone(),
        };
        self.api.storage.other_servers = coracle_storage::etcd::start(&member, &scope.storage, scope).await?;
        Ok(())
    }

    /// Returns the address at which local nodes reach the API server, if the cluster has any.
    pub(crate) fn local_nodes_gateway(&self) -> Option<IpAddr> {
        coracle_local_nodes::gateway(&self.settings).filter(|_| self.node)
    }

    /// Creates or adopts the bridge of the local nodes, if there are any. The first node then has its address on it too,
    /// unless other machines may depend on the usual one.
    async fn start_switch(&mut self) -> Result<Option<Switch>> {
        let open = crate::agent::host_guard::open_to_pods_of_node(&self.agent, &self.data_dir);
        let switch = if self.node { Switch::start(&self.data_dir, &self.settings, &open).await? } else { None };
        if let Some(switch) =
            switch.as_ref().filter(|_| self.agent.node.kubelet.node_ips.is_empty() && self.listen.ip().is_loopback())
        {
            self.agent.node.kubelet.node_ips = switch.host_ips();
        }
        Ok(switch)
    }

    fn agent_config(&self, api: SocketAddr, ports: &Listeners) -> AgentConfig {
        let api = Some(api);
        AgentConfig {
            data_dir: self.data_dir.clone(),
            settings: self.settings.clone(),
            options: self.agent.clone(),
            api,
            control_plane_sockets: ports.sockets(),
            etcd_servers: self.etcd_servers(),
        }
    }

    /// Only the first start has them in a flag. Opening the store reports a damaged record.
    fn etcd_servers(&self) -> Vec<String> {
        if !self.api.storage.servers.is_empty() {
            return self.api.storage.servers.clone();
        }
        let stored = coracle_bootstrap::EtcdLocation::load(&self.data_dir).ok().flatten();
        stored.map(|location| location.servers).unwrap_or_default()
    }
}

/// The control plane components that run in this process. The user must run the others separately.
#[derive(Debug, Clone)]
pub struct Components {
    /// Whether pods are scheduled by this process.
    pub scheduler: bool,
    /// Whether the built-in controllers run.
    pub controllers: bool,
    /// Whether nodes serve the IngressClass `coracle`.
    pub ingress: bool,
    /// Where Ingresses and Gateways get certificates.
    pub acme: Option<coracle_ingress::acme::Config>,
    /// What serves Services of type LoadBalancer.
    pub load_balancer: crate::LoadBalancer,
    /// The port of the registry that the cluster announces to tools.
    pub registry_port: Option<u16>,
    /// Which controllers run, and how.
    pub controller_settings: coracle_controllers::Settings,
    /// Where the scheduler and the controller manager serve health checks and metrics.
    pub secure_ports: crate::SecurePorts,
}

/// A running cluster.
pub struct Cluster {
    config: Config,
    names: Names,
    credentials: Credentials,
    /// The admin certificate that goes into kubeconfigs.
    admin: Issued,
    steps: Vec<Step>,
    control_plane: ControlPlane,
    agent: Option<Agent>,
    local_nodes: Option<Arc<LocalNodes>>,
    scope: ProcessScope,
}

impl Cluster {
    /// Starts all components and returns once the node is Ready and cluster DNS responds. Returns `None` if
    /// `interrupted` completes first. A failed or interrupted start is rolled back.
    pub async fn start(config: Config, interrupted: impl Future<Output = ()>) -> Result<Option<Self>> {
        let names = Names::of(&config.settings)?;
        // Fail before any data is stored, because that would fix the settings too.
        config.check()?;
        let rollback = match config.node {
            true => Some(NodeRollback::begin(&config.data_dir, &config.settings).await?),
            false => None,
        };
        let switch_owner = config.local_nodes_gateway().map(|_| config.settings.instance.clone());
        let scope = ProcessScope::default();
        let started = tokio::select! {
            started = Self::start_components(config, names, scope.clone()) => started.map(Some),
            () = interrupted => Ok(None),
        };
        if !matches!(started, Ok(Some(_))) {
            scope.shut_down().await;
            scope.storage.abort().await;
            if let Some(instance) = switch_owner {
                Switch::remove_if_unused(&instance).await;
            }
            if let Some(rollback) = rollback {
                rollback.undo(&scope).await;
            }
        }
        started
    }

    #[coracle_tasks::boxed(?Send)]
    async fn start_components(mut config: Config, mut names: Names, scope: ProcessScope) -> Result<Self> {
        let switch = config.start_switch().await?;
        let mut chooser = HostAddresses::chooser(&config, &names);
        let addresses = HostAddresses::detect(&config, &names, &mut chooser).await?;
        config.check_network(&names, &addresses, &chooser).await?;
        if config.settings.init.is_some() && addresses.api == names.gateway {
            tracing::warn!("this machine has no address in the cluster's IP family, so no other machine can reach it");
        }
        let credentials = prepare_credentials(&config, &names, &addresses, jiff::Timestamp::now())?;
        // Generating the RSA key is slow, and it is only needed at the end.
        let data_dir = config.data_dir.clone();
        let admin =
            scope.tasks.spawn_blocking(move || coracle_bootstrap::prepare_admin(&data_dir, jiff::Timestamp::now()));
        let mut steps = Vec::new();
        // Bind before changing the host, so that a port conflict leaves nothing behind.
        let listener = listen(config.listen).await?;
        let ipv6 = names.gateway.is_ipv6()
            || addresses.node.iter().chain(&config.agent.node.kubelet.node_ips).any(IpAddr::is_ipv6);
        let ports = Listeners::bind(&config, ipv6).await?;
        let agent_config = config.agent_config(listener.local_addr()?, &ports);
        let mut host = None;
        if config.node {
            let reservations = Reservations::acquire(&config.data_dir, &config.settings.instance, ipv6).await?;
            let reservations =
                reservations.listen_on(config.agent.kubelet_addresses.ip, config.agent.kubelet_addresses.port)?;
            host =
                Some(NodeHost::prepare(&agent_config, &mut names, reservations, addresses.node.clone(), &scope).await?);
            steps.push(Step::done("network", names.describe_networks()));
        }
        config.start_etcd(addresses.api, &scope).await?;
        let control_plane = ControlPlane::start(&config, &names, &addresses, &credentials, listener, &scope).await?;
        ports.serve(&config, &control_plane, &scope);
        let release = control_plane.server.version().release();
        steps.push(Step::done("API server", format!("https://{} (Kubernetes {release})", control_plane.listen)));
        let needs_role = config.node && coracle_ha::needs_role(&config.settings, &control_plane.own_client()).await;
        let mut agent = None;
        if let Some(host) = host {
            let clients = control_plane.agent_clients(&config.settings.node_name);
            let started =
                Agent::start(&agent_config, &names, &host, kubelet_tls(&credentials), &clients, &scope).await?;
            control_plane.kubelets.set_local(&config.settings.node_name, started.kubelet.connector());
            steps.extend(host.steps(&agent_config)?);
            steps.push(started.wait_ready(&agent_config, &names).await?);
            agent = Some(started);
        }
        scope.spawn("memory release", crate::memory::release_when_idle());
        let admin = admin.await?.context("prepare credentials")?;
        let refresher = Refresher {
            config: config.clone(),
            names: names.clone(),
            addresses,
            chooser,
            credentials: credentials.clone(),
            admin: admin.clone(),
            api_port: control_plane.listen.port(),
            server: control_plane.server.clone(),
            kubelets: control_plane.kubelets.clone(),
            cas: control_plane.cas.clone(),
            kubelet: agent.as_ref().map(|agent| agent.kubelet.updater()),
        };
        let cluster = Self { config, names, credentials, admin, steps, control_plane, agent, local_nodes: None, scope };
        let Config { data_dir, settings, .. } = &cluster.config;
        coracle_ha::finish_start(data_dir, settings, needs_role, &cluster.control_plane.own_client()).await?;
        refresher.start(cluster.control_plane.own_client(), &cluster.scope);
        cluster.start_local_nodes(switch).await
    }

    async fn start_local_nodes(mut self, switch: Option<Switch>) -> Result<Self> {
        if let Some(switch) = switch {
            let port = self.control_plane.listen.port();
            let config = coracle_local_nodes::Config {
                data_dir: self.config.data_dir.clone(),
                settings: self.config.settings.clone(),
                options: self.config.local_nodes.clone(),
                resolv_conf: self.config.agent.node.kubelet.resolv_conf.clone(),
            };
            let (nodes, steps) =
                LocalNodes::start(&config, switch, self.control_plane.own_client(), port, &self.scope).await?;
            self.local_nodes = Some(nodes);
            self.steps.extend(steps);
        }
        if let Some(simulated) = &self.config.simulated_nodes {
            let step = crate::control_plane::simulated_nodes::start(
                simulated,
                &self.control_plane,
                self.control_plane.own_client(),
                &self.scope,
            )
            .await?;
            self.steps.push(step);
        }
        if let Some(agent) = &self.agent {
            agent.upgrade.set_started();
        }
        Ok(self)
    }

    /// Returns the steps of the start, for the summary that is printed.
    #[must_use]
    pub fn steps(&self) -> &[Step] {
        &self.steps
    }

    /// Returns the names of the cluster's bridge, tables and other resources on the host.
    #[must_use]
    pub fn names(&self) -> &Names {
        &self.names
    }

    /// Returns the name of this machine's Node.
    #[must_use]
    pub fn node_name(&self) -> &str {
        &self.config.settings.node_name
    }

    /// Deploys the application of `up --demo` and calls it.
    pub async fn deploy_demo(&self) -> Result<coracle_demo::DemoResult> {
        let runtime = &self.agent.as_ref().context("the cluster has no node")?.runtime;
        anyhow::ensure!(runtime.cgroup_driver().is_none(), "its image can only be made for the built-in runtime");
        coracle_demo::deploy(
            &self.admin(),
            runtime.builtin.images().clone(),
            self.names.dns,
            &self.config.settings.cluster_domain,
        )
        .await
    }

    /// Returns the node's image store, if it has the built-in runtime.
    #[must_use]
    pub fn images(&self) -> Option<coracle_image::ImageStore> {
        let runtime = &self.agent.as_ref()?.runtime;
        runtime.cgroup_driver().is_none().then(|| runtime.builtin.images().clone())
    }

    /// Returns the administrator's client, for what the user has asked to write.
    #[must_use]
    pub fn admin(&self) -> Client {
        self.control_plane.client(coracle_addons::Identity::Administrator.user(), "coracle")
    }

    /// Writes the data directory's kubeconfig and merges the context into the user's. Returns the context's name there.
    pub fn write_kubeconfigs(&self, user: &coracle_bootstrap::KubeconfigTarget) -> Result<String> {
        let server = format!("https://{}", reachable(self.control_plane.listen));
        let access = self.admin_context(&server);
        // A full data disk must not keep the user from reaching the cluster to delete objects.
        if let Err(error) = coracle_bootstrap::merge_kubeconfig(&self.config.data_dir.admin_kubeconfig(), &access) {
            tracing::warn!(%error, "failed to update the data directory's kubeconfig");
        }
        self.merge_context(user, &access)
    }

    /// Returns whether other machines can join, as after `init`.
    pub fn is_joinable(&self) -> bool {
        self.config.settings.init.is_some()
    }

    /// Writes the administrator's context with the address that other machines use.
    pub fn write_admin_conf(&self, target: &coracle_bootstrap::KubeconfigTarget) -> Result<()> {
        let external = self.control_plane.external;
        let init = self.config.settings.init.clone().unwrap_or_default();
        let host = init.control_plane_endpoint.unwrap_or_else(|| init.virtual_ip.unwrap_or(external.ip()).to_string());
        let server = coracle_instance::Endpoint::parse(&host)?.url(external.port());
        self.merge_context(target, &self.admin_context(&server)).map(drop)
    }

    fn admin_context<'a>(&'a self, server: &'a str) -> KubeconfigContext<'a> {
        KubeconfigContext {
            name: "coracle",
            server,
            ca_cert_pem: &self.credentials.ca_cert_pem,
            client_cert_pem: &self.admin.cert_pem,
            client_key_pem: &self.admin.key_pem,
            // This SNI name selects the cluster's certificate even when a custom one is the default.
            server_name: self.config.api.certificates.has_custom_certificate().then_some("kubernetes"),
            data_dir: self.config.data_dir.root(),
        }
    }

    fn merge_context(
        &self,
        target: &coracle_bootstrap::KubeconfigTarget,
        access: &KubeconfigContext<'_>,
    ) -> Result<String> {
        let (name, merged) = coracle_bootstrap::add_context(target, access)?;
        if let Err(error) = coracle_bootstrap::record_kubeconfig(&self.config.data_dir, merged, &name) {
            tracing::warn!(%error, "failed to record the kubeconfig; `coracle reset` may leave its context behind");
        }
        // A rotation of the CA may have gone on since the start, or have been cut off before it reached the other files.
        if self.config.data_dir.pki(coracle_bootstrap::CROSS_FILE).exists() {
            coracle_bootstrap::renew_admin(&self.config.data_dir, jiff::Timestamp::now())?;
        }
        Ok(name)
    }

    /// Waits until a component fails, and returns its error message.
    pub async fn failed(&self) -> String {
        self.scope.failure().await
    }

    /// Stops all components. Pods keep running.
    pub async fn stop(self) {
        crate::agent::shutdown::terminate_pods(&self.scope).await;
        if let Some(nodes) = &self.local_nodes {
            nodes.stop().await;
        }
        self.control_plane.shut_down().await;
        self.scope.shut_down().await;
        if let Some(virtual_ip) = &self.control_plane.virtual_ip {
            virtual_ip.remove().await;
        }
        coracle_storage::close(&*self.control_plane.store).await;
        self.scope.storage.stop_etcd().await;
        if tokio::time::timeout(STOP_TIMEOUT, self.control_plane.server.close_audit()).await.is_err() {
            tracing::warn!("timed out flushing audit events");
        }
    }
}

/// Returns an address at which local clients reach `listen`.
fn reachable(listen: SocketAddr) -> SocketAddr {
    if listen.ip().is_unspecified() { SocketAddr::new([127, 0, 0, 1].into(), listen.port()) } else { listen }
}
