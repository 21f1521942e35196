//! The load balancer's half on a node. While no Service is served, it only watches those of type LoadBalancer.

mod holder;
mod ports;
mod probes;
mod standby;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use coracle_api_types::Object;
use coracle_api_types::k8s_openapi::api::core::v1::{Node, Pod, Service};
use coracle_api_types::k8s_openapi::api::discovery::v1::EndpointSlice;
use coracle_client::{Api, Client, Informer, ListParams, Patch, PatchParams};
use coracle_cloud::ownership;
use coracle_json::json;
use coracle_tasks::warn_limited;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::election;
use crate::report::{ANNOTATION, Reach, Report};
use crate::view::{self, FROM_RANGE, Locality};
use holder::{Holder, Wanted};
pub use holder::{HostState, reset};
use ports::Ports;
use probes::Probes;
use standby::Standby;

/// The interval of probes and announcements.
const TICK: Duration = Duration::from_secs(1);
const RETRY_DELAY: Duration = Duration::from_secs(2);

/// Receives the addresses to advertise by BGP.
pub type Advertise = Box<dyn Fn(BTreeSet<IpAddr>) + Send + Sync>;

/// Configuration of a node's half.
pub struct Config {
    /// The name of this node's Node object.
    pub node_name: String,
    /// The TCP sockets of the node's components, which the service proxy never redirects.
    pub host_sockets: Vec<SocketAddr>,
    /// The names of the table and the file that are left on the host.
    pub state: HostState,
    /// Set if the pod network speaks BGP.
    pub advertise: Option<Advertise>,
    /// Cancelled when the node begins to stop. It then gives up the addresses that other nodes can serve.
    pub leaving: CancellationToken,
}

/// Why the load balancer's state on a node could not be changed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// An operation on the host's network failed.
    #[error(transparent)]
    Host(#[from] coracle_host_net::Error),
    /// The state file could not be read or written.
    #[error("{}: {cause}", path.display())]
    File {
        /// The file.
        path: PathBuf,
        /// The operating system's error.
        cause: std::io::Error,
    },
}

/// Runs until [`Config::leaving`] is cancelled, and then withdraws the node's announcements. Failures are logged and
/// retried.
#[coracle_tasks::boxed]
pub async fn run(config: Config, client: Client) {
    let shared = watch::Sender::new(BTreeSet::new());
    config.leaving.run_until_cancelled(follow(&config, client, &shared)).await;
    config.advertise.iter().for_each(|advertise| advertise(BTreeSet::new()));
    let shared = shared.borrow().clone();
    if let Err(error) = holder::release(&shared).await {
        tracing::warn!(%error, "failed to release the addresses of load balancers");
    }
}

/// The held addresses that another node can take over.
type Shared = watch::Sender<BTreeSet<IpAddr>>;

async fn follow(config: &Config, client: Client, shared: &Shared) {
    let stop = CancellationToken::new();
    let _stop_informer = stop.clone().drop_guard();
    let services = start::<Service>(&client, "spec.type=LoadBalancer", &stop);
    services.wait_synced().await;
    let mut changes = services.subscribe();
    loop {
        // Boxed, so that their state is allocated only while it is in use.
        let result = match served(&services).is_empty() {
            true => Box::pin(reset(&config.state)).await,
            false => Box::pin(serve(config, &client, &services, shared)).await,
        };
        if let Err(error) = result {
            tracing::warn!(%error, "failed to set up the load balancer on this node");
            tokio::time::sleep(RETRY_DELAY).await;
        } else if served(&services).is_empty() {
            changes.next().await;
        }
    }
}

fn start<K: Object>(client: &Client, fields: &str, stop: &CancellationToken) -> Informer<K> {
    let params = if fields.is_empty() { ListParams::default() } else { ListParams::default().fields(fields) };
    Informer::start(Api::all(client), params, stop.clone())
}

/// Oldest first, so that a new Service cannot push another out of the report.
fn served(services: &Informer<Service>) -> Vec<Arc<Service>> {
    let mut served = services.list();
    served.retain(|service| ownership::condition(service).is_some());
    served.sort_by_key(|service| service.metadata.creation_timestamp.as_ref().map(|time| time.0));
    served
}

/// Returns when no Service is served any more.
async fn serve(config: &Config, client: &Client, services: &Informer<Service>, shared: &Shared) -> Result<(), Error> {
    let stop = CancellationToken::new();
    let _stop_informers = stop.clone().drop_guard();
    let mut active = Active {
        config,
        shared,
        nodes: start(client, "", &stop),
        slices: start(client, "", &stop),
        pods: start(client, &format!("spec.nodeName={}", config.node_name), &stop),
        ports: Ports::default(),
        probes: Probes::default(),
        standby: Standby::default(),
        holder: Holder::new(&config.state)?,
        report: watch::Sender::new(None),
    };
    tokio::join!(active.nodes.wait_synced(), active.slices.wait_synced(), active.pods.wait_synced());
    let nodes = active.nodes.clone();
    let report = active.report.subscribe();
    // Apart from the rest, so that failover does not wait for the API server.
    tokio::select! {
        () = keep_published(client, &config.node_name, &nodes, report) => {}
        () = active.run(services) => {}
    }
    config.advertise.iter().for_each(|advertise| advertise(BTreeSet::new()));
    shared.send_replace(BTreeSet::new());
    let removed = reset(&config.state).await;
    publish(client, &config.node_name, None).await;
    removed
}

async fn keep_published(client: &Client, name: &str, nodes: &Informer<Node>, mut new: watch::Receiver<Option<Report>>) {
    let mut changes = nodes.subscribe();
    loop {
        let desired = new.borrow_and_update().as_ref().map(Report::annotation);
        if let (Some(desired), Some(node)) = (desired, nodes.get("", name))
            && node.annotation(ANNOTATION) != desired.as_deref()
            && !publish(client, name, desired).await
        {
            tokio::time::sleep(RETRY_DELAY).await;
            continue;
        }
        tokio::select! {
            _ = changes.next() => {}
            Ok(()) = new.changed() => {}
        }
    }
}

/// Returns whether it succeeded.
async fn publish(client: &Client, name: &str, annotation: Option<String>) -> bool {
    let patch = Patch::Merge(json!({"metadata": {"annotations": {(ANNOTATION): annotation}}}));
    let result = Api::<Node>::all(client).patch_status(name, &patch, &PatchParams::default()).await;
    result.inspect_err(|error| warn_limited!(%error, "failed to report the ports of load balancers")).is_ok()
}

struct Active<'a> {
    config: &'a Config,
    shared: &'a Shared,
    nodes: Informer<Node>,
    slices: Informer<EndpointSlice>,
    pods: Informer<Pod>,
    ports: Ports,
    probes: Probes,
    standby: Standby,
    holder: Holder<'a>,
    report: watch::Sender<Option<Report>>,
}

impl Active<'_> {
    async fn run(&mut self, services: &Informer<Service>) {
        let mut service_changes = services.subscribe();
        let mut node_changes = self.nodes.subscribe();
        let mut slice_changes = self.slices.subscribe();
        let mut tick = tokio::time::interval(TICK);
        tick.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let is_of_local_service = |slice: &Arc<EndpointSlice>| {
            let name = slice.label(view::SERVICE_NAME_LABEL).unwrap_or_default();
            services.get(slice.namespace(), name).is_some_and(|service| view::is_local(&service))
        };
        let mut last_error = None;
        loop {
            let served = served(services);
            if served.is_empty() {
                return;
            }
            let reported = self.update_report(&served).await;
            let announced = self.announce(&served).await;
            let error = reported.and(announced).err().map(|error| error.to_string());
            if let Some(error) = error.as_ref().filter(|error| last_error.as_ref() != Some(*error)) {
                tracing::warn!(error, "failed to sync the load balancers of this node");
            }
            last_error = error;
            let is_tick = loop {
                tokio::select! {
                    _ = tick.tick() => break true,
                    _ = service_changes.next() => break false,
                    _ = node_changes.next() => break false,
                    changes = slice_changes.next() => {
                        if changes.iter().flat_map(|it| it.old.iter().chain(&it.new)).any(is_of_local_service) {
                            break false;
                        }
                    }
                }
            };
            if is_tick {
                self.probes.run().await;
                if let Err(error) = self.holder.look_for_holders(&mut self.standby).await {
                    warn_limited!(%error, "failed to check that other nodes announce the addresses of load balancers");
                }
            }
        }
    }

    async fn update_report(&mut self, served: &[Arc<Service>]) -> Result<(), Error> {
        let Some(node) = self.nodes.get("", &self.config.node_name) else { return Ok(()) };
        let wanted = view::reported(served, |service| view::ports(service).collect());
        let mut addresses = BTreeMap::new();
        let assigned = view::reported(served, |service| view::assigned(service, FROM_RANGE));
        if !assigned.is_empty() {
            self.holder.follow_subnets().await?;
        }
        for address in assigned {
            let otherwise = if self.config.advertise.is_some() { Reach::Bgp } else { Reach::None };
            addresses.insert(address, if self.holder.is_on_link(address).await? { Reach::OnLink } else { otherwise });
        }
        self.holder.forget_links_except(&addresses);
        let reserved = ports::reserved(&self.config.host_sockets, &self.pods.list());
        let ports = self.ports.check(&node, &wanted, &reserved, Instant::now()).await?;
        let report = Some(Report { ports, addresses });
        self.report.send_if_modified(|current| std::mem::replace(current, report.clone()) != report);
        Ok(())
    }

    async fn announce(&mut self, served: &[Arc<Service>]) -> Result<(), Error> {
        let mut held = BTreeMap::new();
        let mut advertised = BTreeSet::new();
        let mut targets = BTreeSet::new();
        let mut positions = BTreeMap::new();
        let mut served = served.to_vec();
        served.retain(|service| {
            view::contained(&**service, || view::assigned(service, FROM_RANGE).is_empty()) == Some(false)
        });
        let members = if served.is_empty() { Vec::new() } else { view::members(&self.nodes.list()) };
        let slices = if served.iter().any(|service| view::is_local(service)) { self.slices.list() } else { Vec::new() };
        let locality = Locality::new(&served, &slices);
        let name = &self.config.node_name;
        // Services that share an address select the same members.
        for (address, (service, ports)) in election::by_address(&served) {
            let elect = || {
                let members = locality.select(service, &members);
                (election::candidates(&ports, address, &members), members)
            };
            let Some((candidates, members)) = view::contained(service, elect) else { continue };
            let own = members.iter().find(|member| member.name == *name);
            advertised.extend(own.map(|_| address));
            if own.is_some_and(|own| election::needs_loopback(service, &ports, address, own)) {
                held.insert(address, Wanted { ports, has_standby: false, is_routed: true });
                continue;
            }
            // A node that has lost its own address cannot update its report, so the candidates still include it.
            if !self.holder.has_link(address) {
                continue;
            }
            let Some(position) = candidates.iter().position(|member| member.name == *name) else { continue };
            let above: Vec<SocketAddr> = candidates.iter().take(position).filter_map(|it| it.kubelet).collect();
            let is_first_alive = above.iter().all(|kubelet| self.probes.has_failed(kubelet));
            if !is_first_alive {
                positions.insert(address, position);
            }
            if is_first_alive || self.standby.stands_in(&address) {
                held.insert(address, Wanted { ports, has_standby: candidates.len() > 1, is_routed: false });
            }
            targets.extend(above);
        }
        self.probes.set_targets(&targets);
        self.standby.set_addresses(&positions, Instant::now());
        if let Some(advertise) = &self.config.advertise {
            advertise(advertised);
        }
        self.shared.send_replace(held.iter().filter(|(_, it)| it.has_standby).map(|(address, _)| *address).collect());
        self.holder.sync(&held, Instant::now()).await
    }
}
