//! Lifecycle of a worker: an agent whose control plane runs on another machine.
//!
//! A worker that has joined starts even if the API server is unreachable, from the settings that it stored. Its pods, the
//! Service rules and the previous DNS process then keep working until the link is back. After a reboot that takes
//! `--start-offline`.
//!
//! A worker restarts itself when the domain or the disabled parts change in the ConfigMap `coracle-config`. It
//! registers its Node before its kubelet starts, because the network needs the Node's pod CIDR. It stores that range
//! and the settings, so that it can start without the API server.

mod nat;
mod settings;

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use coracle_api_types::Object as _;
use coracle_api_types::k8s_openapi::api::core::v1::Node;
use coracle_bootstrap::DataDir;
use coracle_client::{Api, Client, Informer, ListParams};
use coracle_instance::cluster_network::ClusterNetwork;
use coracle_instance::host_address::{AddressChooser, NetworkEvents};
use coracle_instance::nodes::pod_cidr_of;
use coracle_instance::reservations::Reservations;
use coracle_instance::{HostCluster, HostNames, Names, Step};
use coracle_join::certificates::Purpose;
use coracle_join::{Membership, api_servers, leave, registration};
use coracle_kubelet::Updater;
use coracle_offline::Cache;
use ipnet::IpNet;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::AgentOptions;
use crate::agent::clients::Clients;
use crate::agent::rollback::NodeRollback;
use crate::agent::{Agent, AgentConfig, NodeHost};
use crate::scope::ProcessScope;

/// A worker that has joined waits this long for the API server before it starts without it.
const OFFLINE_AFTER: Duration = Duration::from_secs(5);
/// How often the host's addresses are checked if no notification arrives.
const ADDRESS_CHECK_INTERVAL: Duration = Duration::from_secs(30);

/// Configuration of a worker, apart from what [`coracle_join::enroll`] has stored.
#[derive(Debug, Clone)]
pub struct WorkerConfig {
    /// Holds all state, and is locked while the process runs.
    pub data_dir: DataDir,
    /// The options of this machine's node.
    pub agent: AgentOptions,
    /// Whether the first start fails if the control plane cannot connect to the kubelet.
    pub check_kubelet_port: bool,
    /// `--behind-nat`. `None` keeps the stored value, which the first start detects.
    pub behind_nat: Option<bool>,
    /// Whether the node saves what it needs to start its pods without the API server.
    pub start_offline: bool,
}

/// A running worker.
pub struct Worker {
    steps: Vec<Step>,
    is_ready: bool,
    outdated: CancellationToken,
    scope: ProcessScope,
    agent: Agent,
}

impl Worker {
    /// Starts the agent and returns once the node is Ready, or at once if the API server is unreachable. Returns `None` if
    /// `interrupted` completes first. A failed or interrupted start is rolled back; a first one also deletes its Node.
    pub async fn start(config: WorkerConfig, interrupted: impl Future<Output = ()>) -> Result<Option<Self>> {
        if config.start_offline {
            // The address of `--node-ip` may come from a DHCP server that is down.
            coracle_host::cgroup::Cgroups::discover()?;
        } else {
            config.agent.node.check_host()?;
        }
        let mut member = Membership::load(&config.data_dir)?;
        if coracle_bootstrap::is_copy(&config.data_dir, &member.settings) {
            bail!(
                "{} is a copy of another node's data directory: join with an empty one",
                config.data_dir.root().display()
            );
        }
        config.data_dir.root().clone_into(&mut member.settings.root);
        let rollback = NodeRollback::begin(&config.data_dir, &member.settings).await?;
        let scope = ProcessScope::default();
        let started = tokio::select! {
            started = Self::start_components(&config, member, scope.clone()) => started.map(Some),
            reason = scope.failure() => Err(anyhow::anyhow!(reason)),
            () = interrupted => Ok(None),
        };
        if !matches!(started, Ok(Some(_))) {
            scope.shut_down().await;
            rollback.undo(&scope).await;
            if coracle_bootstrap::load_settings(&config.data_dir).is_ok_and(|settings| !settings.begun)
                && let Err(error) = leave(&config.data_dir).await
            {
                tracing::warn!("{error:#}");
            }
        }
        started
    }

    #[coracle_tasks::boxed(?Send)]
    async fn start_components(config: &WorkerConfig, mut member: Membership, scope: ProcessScope) -> Result<Self> {
        let WorkerConfig { data_dir, agent: options, .. } = config;
        let client = member.client()?;
        let is_online = update_settings(&mut member, &client).await?;
        check_network(config, &member).await?;
        let (chooser, ips) = first_addresses(config, &member, is_online).await?;
        member.settings.behind_nat = config.behind_nat.unwrap_or(member.settings.behind_nat);
        let ipv6 = ips.iter().chain(&options.node.kubelet.node_ips).any(IpAddr::is_ipv6);
        let reservations = Reservations::acquire(data_dir, &member.settings.instance, ipv6).await?;
        let reservations = reservations.listen_on(options.kubelet_addresses.ip, options.kubelet_addresses.port)?;
        let mut steps = Vec::new();
        let socket = reservations.kubelet_listener.local_addr()?;
        warn_of_unusual_port(config, socket.port());
        if is_online {
            register(config, &mut member, &client, &ips, socket.port()).await?;
            steps.push(Step::done("API server", member.settings.server.clone().unwrap_or_default()));
        }
        let serving = match member.certificates.load(Purpose::Serving).filter(|_| member.settings.begun) {
            Some(stored) => stored,
            None => nat::request_serving(config, &mut member, &client, &ips, socket.port()).await?,
        };
        let mut names = Names::of(&member.settings)?;
        let agent_config = AgentConfig {
            data_dir: data_dir.clone(),
            settings: member.settings.clone(),
            options: options.clone(),
            api: None,
            control_plane_sockets: Vec::new(),
            etcd_servers: Vec::new(),
        };
        let mut host = NodeHost::prepare(&agent_config, &mut names, reservations, ips.clone(), &scope).await?;
        steps.push(Step::done("network", names.describe_networks()));
        // Pods can run from here on.
        coracle_bootstrap::mark_has_data(data_dir)?;
        host.offline = open_cache(config, &member.settings.node_name, &client, is_online, &scope).await?;
        let clients = Clients::Remote(host.offline.as_ref().map_or_else(|| client.clone(), Cache::client));
        let tls = member.serving_tls(&serving.issued);
        let agent = Agent::start(&agent_config, &names, &host, tls, &clients, &scope).await?;
        steps.extend(host.steps(&agent_config)?);

        let addresses = watch::Sender::new(options.node.with_external_ips(&ips));
        let kubelet = agent.kubelet.updater();
        let installed = start_rotation(&member, &client, data_dir, addresses.subscribe(), kubelet.clone(), &scope);
        if member.settings.behind_nat {
            steps.push(nat::start_tunnels(&member, &client, socket, addresses.subscribe(), &scope)?);
        }
        scope.spawn("host addresses", follow_addresses(config.clone(), chooser, ips, addresses, kubelet));
        scope.spawn(
            "API server list",
            api_servers::follow(client.clone(), member.servers.clone(), data_dir.clone(), scope.stop.clone()),
        );
        scope.spawn("API server failover", api_servers::fail_over_when_unready(client.clone(), data_dir.clone()));
        scope.spawn("CA check", report_other_ca(client.clone(), other_ca_message(&member)));
        watch_own_node(&client, &member.settings.node_name, names.pod_cidr, names.secondary.is_some(), &scope);
        if is_online {
            steps.push(agent.wait_ready(&agent_config, &names).await?);
        }
        scope.spawn("memory release", crate::memory::release_when_idle());
        let outdated = settings::follow(&client, data_dir.clone(), member.settings, installed, &scope);
        agent.upgrade.set_started();
        Ok(Self { steps, is_ready: is_online, outdated, scope, agent })
    }

    /// Returns the steps of the start, for the summary that is printed.
    #[must_use]
    pub fn steps(&self) -> &[Step] {
        &self.steps
    }

    /// Returns `false` if the worker started without the API server.
    #[must_use]
    pub fn is_ready(&self) -> bool {
        self.is_ready
    }

    /// Waits until the kubelet has reported the node as Ready. Returns `false` if it stops before that.
    pub async fn wait_ready(&self) -> bool {
        self.agent.kubelet.wait_ready().await
    }

    /// Waits until the control plane has changed the cluster's domain, or has turned a part of the node on or off.
    pub async fn needs_restart(&self) {
        self.outdated.cancelled().await;
    }

    /// Waits until a component fails, and returns its error message.
    pub async fn failed(&self) -> String {
        self.scope.failure().await
    }

    /// Stops all components. Pods keep running.
    pub async fn stop(self) {
        crate::agent::shutdown::terminate_pods(&self.scope).await;
        self.scope.shut_down().await;
    }
}

/// A firewall that was set up for the usual port blocks another one.
fn warn_of_unusual_port(config: &WorkerConfig, port: u16) {
    let is_local_node = coracle_instance::names::cluster_of(&config.data_dir).is_some();
    if port != coracle_well_known::ports::KUBELET
        && config.agent.kubelet_addresses.port.is_none()
        && !is_local_node
        && let Some(reason) = coracle_instance::reservations::other_kubelet()
    {
        tracing::warn!("the kubelet listens on port {port}: {reason}");
    }
}

/// Reads the cluster's current settings. Returns `false` if the worker must start with the stored ones.
async fn update_settings(member: &mut Membership, client: &Client) -> Result<bool> {
    let fetch = registration::fetch_network(client);
    let fetched = match member.settings.begun {
        true => tokio::time::timeout(OFFLINE_AFTER, fetch).await.context("no response").and_then(|result| result),
        false => fetch.await,
    };
    match fetched {
        Ok(network) => network.store_in(&mut member.settings),
        Err(error) if is_other_ca(&error) => bail!(other_ca_message(member)),
        Err(error) if member.settings.begun => {
            tracing::warn!("starting without the API server: {error:#}");
            return Ok(false);
        }
        Err(error) => return Err(error.context("read the cluster's settings")),
    }
    Ok(true)
}

/// Opens the saved state of `--start-offline`, or deletes that of an earlier start.
async fn open_cache(
    config: &WorkerConfig,
    node_name: &str,
    client: &Client,
    is_online: bool,
    scope: &ProcessScope,
) -> Result<Option<Arc<Cache>>> {
    let path = config.data_dir.node().join("offline.json");
    if !config.start_offline {
        return Cache::remove(&path).map(|()| None);
    }
    let cache = Cache::open(&path, node_name, client, is_online).await;
    scope.run("saved state", cache.clone().run(scope.leaving.clone(), scope.stop.clone()));
    Ok(Some(cache))
}

fn other_ca_message(member: &Membership) -> String {
    format!(
        "the API server at {} has another CA than the cluster that this node joined: if that cluster was recreated, run `coracle reset --keep-volumes` here and join again",
        member.settings.server.as_deref().unwrap_or_default()
    )
}

/// Explains the TLS errors of a running worker.
async fn report_other_ca(client: Client, message: String) {
    loop {
        api_servers::wait_for_other_ca(&client).await;
        tracing::error!("{message}");
    }
}

/// Returns whether the server's certificate was not issued by the node's CA.
fn is_other_ca(error: &anyhow::Error) -> bool {
    error.chain().filter_map(|cause| cause.downcast_ref()).any(coracle_client::TransportError::is_unknown_authority)
}

/// Registers the Node and stores its UID and pod CIDR.
async fn register(
    config: &WorkerConfig,
    member: &mut Membership,
    client: &Client,
    ips: &[IpAddr],
    port: u16,
) -> Result<()> {
    let data_dir = &config.data_dir;
    let settings = &mut member.settings;
    let node = registration::register(client, settings, &config.agent.node, ips, port).await?;
    settings.node_uid = Some(node.uid().to_owned());
    coracle_bootstrap::save_settings(data_dir, settings)?;
    registration::check_external_ips(&node, &config.agent.node)?;
    let (pod_cidr, second) = registration::wait_for_pod_cidrs(client, node, &ClusterNetwork::of(settings)?).await?;
    let pod_cidr = pod_cidr.to_string();
    let second = second.map(|cidr| cidr.to_string()).unwrap_or_default();
    let previous = settings.secondary.as_mut().map(|other| std::mem::replace(&mut other.pod_cidr, second.clone()));
    let second_changed = previous.is_some_and(|previous| !previous.is_empty() && previous != second);
    if settings.begun && (settings.pod_cidr != pod_cidr || second_changed) {
        // The Node was deleted, and its pods with it. Another node may have their addresses by now.
        tracing::warn!(from = settings.pod_cidr, to = pod_cidr, "the node has a new pod CIDR; stopping its old pods");
        let cluster = HostCluster { instance: settings.instance.clone(), data_dir: Some(data_dir.root().to_owned()) };
        for leftover in coracle_instance::host_resources::remove_node_resources(&cluster).await? {
            tracing::warn!("failed to remove {leftover}");
        }
        coracle_instance::host_resources::record_data_dir(&HostNames::of(&settings.instance).run_dir, data_dir.root())?;
    }
    settings.pod_cidr = pod_cidr;
    Ok(coracle_bootstrap::save_settings(data_dir, settings)?)
}

/// Returns the CAs and the certificate that the kubelet serves with.
fn start_rotation(
    member: &Membership,
    client: &Client,
    data_dir: &DataDir,
    ips: watch::Receiver<Vec<IpAddr>>,
    kubelet: Updater,
    scope: &ProcessScope,
) -> watch::Receiver<(String, String)> {
    let certificates = member.certificates.clone();
    let data_dir = data_dir.clone();
    let (installed, receiver) = watch::channel(Default::default());
    let install = move |issued: &coracle_pki::Issued| {
        let member = Membership::load(&data_dir)?;
        kubelet.set_tls(&member.serving_tls(issued))?;
        installed.send_replace((member.ca_pem, issued.cert_pem.clone()));
        anyhow::Ok(())
    };
    scope.spawn("client certificate rotation", certificates.clone().rotate_client(client.clone()));
    scope.spawn("serving certificate rotation", certificates.rotate_serving(client.clone(), ips, install));
    receiver
}

/// Publishes the host's address whenever it changes from `current`. `addresses` gets the external ones too.
async fn follow_addresses(
    config: WorkerConfig,
    mut chooser: AddressChooser,
    mut current: Vec<IpAddr>,
    addresses: watch::Sender<Vec<IpAddr>>,
    kubelet: Updater,
) {
    let events = NetworkEvents::subscribe()
        .inspect_err(|error| tracing::warn!(%error, "failed to watch the host's addresses; polling instead"))
        .ok();
    loop {
        chooser.save(&config.data_dir);
        let timer = tokio::time::sleep(ADDRESS_CHECK_INTERVAL);
        match &events {
            Some(events) => tokio::select! { () = events.changed() => {}, () = timer => {} },
            None => timer.await,
        }
        // While the host has no address, the last one stays.
        let Ok(ips) = registration::node_ips(&mut chooser).await else { continue };
        if ips != current {
            tracing::warn!(from = %current[0], to = %ips[0], "the host's address changed");
            kubelet.set_node_ips(&ips);
            addresses.send_replace(config.agent.node.with_external_ips(&ips));
            current = ips;
        }
    }
}

/// Checks the flags and the host against the cluster's network.
async fn check_network(config: &WorkerConfig, member: &Membership) -> Result<()> {
    config.agent.node.check_network(&ClusterNetwork::of(&member.settings)?)?;
    for warning in coracle_instance::host_network::range_warnings(&member.settings).await? {
        tracing::warn!("{warning}");
    }
    Ok(())
}

/// Returns the addresses with which the node starts. One that has run before and is offline needs none on the host.
async fn first_addresses(
    config: &WorkerConfig,
    member: &Membership,
    is_online: bool,
) -> Result<(AddressChooser, Vec<IpAddr>)> {
    let Membership { settings, certificates, .. } = member;
    let node = &config.agent.node;
    let chooser = AddressChooser::new(
        &node.kubelet.node_ips,
        &ClusterNetwork::of(settings)?.cluster_cidrs(),
        settings.route_target,
    );
    let certified = certificates.load(Purpose::Serving).map(|serving| serving.info.ip_addresses).unwrap_or_default();
    let mut chooser = chooser.resume(&config.data_dir, &certified);

    let is_present = coracle_instance::host_address::validate_node_ips(&node.kubelet.node_ips);
    let detected = registration::node_ips(&mut chooser).await;
    if is_online || !settings.begun {
        return Ok((chooser, is_present.and(detected)?));
    }

    if is_present.is_err() {
        tracing::warn!("the host lacks an address of --node-ip: other nodes cannot reach this one until it is back");
    }
    // As on a control plane, the pods' gateway stands in until the host has an address.
    let gateway = Names::of(settings)?.gateway;
    Ok((chooser, detected.unwrap_or_else(|_| vec![gateway])))
}

/// Fails the worker if its Node gets another pod CIDR, which takes a new start.
fn watch_own_node(client: &Client, node_name: &str, pod_cidr: IpNet, mut is_dual_stack: bool, scope: &ProcessScope) {
    let own = ListParams::default().fields(&format!("metadata.name={node_name}"));
    let nodes = Informer::<Node>::start(Api::all(client), own, scope.stop.clone());
    let watch = scope.stop.clone().run_until_cancelled_owned(async move {
        let mut changes = nodes.subscribe();
        loop {
            for change in changes.next().await {
                let Some(node) = change.new else {
                    tracing::warn!("the Node was deleted: start Coracle again to register it, or run `coracle reset`");
                    continue;
                };
                let families = node.spec.as_ref().and_then(|spec| spec.pod_cidrs.as_ref()).map_or(0, Vec::len);
                if families > 1 && !std::mem::replace(&mut is_dual_stack, true) {
                    tracing::warn!("the cluster has a second IP family: restart Coracle here to give it to new pods");
                }
                if let Some(assigned) = pod_cidr_of(&node, pod_cidr.addr()).filter(|assigned| *assigned != pod_cidr) {
                    return format!("the pod CIDR changed from {pod_cidr} to {assigned}: start Coracle again");
                }
            }
        }
    });
    scope.run("node", async move { watch.await.map_or(Ok(()), Err) });
}
