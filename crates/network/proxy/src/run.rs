//! The sync loop: watches the API and updates the rules.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use coracle_api_types::k8s_openapi::api::core::v1::{Node, Service};
use coracle_api_types::k8s_openapi::api::discovery::v1::EndpointSlice;
use coracle_api_types::k8s_openapi::api::networking::v1::ServiceCIDR;
use coracle_client::{Api, Change, Changes, Client, EventRecorder, Informer, ListParams, reference_to};
use coracle_host_net::{HostNet, Kernel, Listeners, RulesetEvent, RulesetEvents};
use coracle_problems::{Code, Source};
use coracle_tasks::warn_limited;
use ipnet::IpNet;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::cluster::{self, Cluster};
use crate::health::Servers;
use crate::rules::Rules;
use crate::status::{self, Status};
use crate::{Config, Error};

/// Delay before a failed transaction is retried.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Interval of the periodic check of the table, in addition to the kernel's notifications. Other programs flush the
/// whole ruleset when they restart.
const REPAIR_INTERVAL: Duration = Duration::from_secs(30);

/// Source: `ToBeDeletedTaint` of kube-proxy's health check.
const TAINT_TO_BE_DELETED: &str = "ToBeDeletedByClusterAutoscaler";
/// Source: `LabelTopologyZone`.
const LABEL_ZONE: &str = "topology.kubernetes.io/zone";

/// Syncs the rules of the current network namespace until `stop`. The rules stay in place afterwards.
#[coracle_tasks::boxed]
pub async fn run(config: Config, client: Client, stop: CancellationToken) -> Result<(), Error> {
    run_on(config, client, Arc::new(Kernel::new()?), stop).await
}

/// Fails if the host cannot run the configured mode, as [`run`] would. Adds no rules.
pub async fn preflight(config: &Config) -> Result<(), Error> {
    Rules::new(config, Arc::new(Kernel::new()?)).check_mode().await
}

/// Like [`run`], on the given host.
pub async fn run_on(
    config: Config,
    client: Client,
    host: Arc<dyn HostNet>,
    stop: CancellationToken,
) -> Result<(), Error> {
    let mut rules = Rules::new(&config, host.clone());
    rules.check_mode().await?;
    let informers = Informers::start(&config, &client, &stop);
    let ruleset_events = host.ruleset_events();
    let status = Status::new(config.mode);
    status::start(&status, &config, &stop);
    stop.run_until_cancelled(informers.sync_loop(rules, ruleset_events, status)).await;
    Ok(())
}

/// Removes what any mode has added to the host.
#[coracle_tasks::boxed]
pub async fn reset(config: &Config, host: &dyn HostNet) -> Result<(), Error> {
    crate::modes::remove_all_except(None, &config.table, host).await
}

/// The CIDRs of all ServiceCIDR objects.
pub fn service_cidrs(networks: &Informer<ServiceCIDR>) -> Vec<IpNet> {
    let cidrs = |network: &ServiceCIDR| network.spec.as_ref().and_then(|spec| spec.cidrs.clone()).unwrap_or_default();
    networks.list().iter().flat_map(|network| cidrs(network)).filter_map(|cidr| cidr.parse().ok()).collect()
}

struct Informers {
    config: Config,
    client: Client,
    stop: CancellationToken,
    /// Absent until a Service has an external address.
    cluster: Option<watch::Receiver<Cluster>>,
    events: EventRecorder,
    services: Informer<Service>,
    slices: Informer<EndpointSlice>,
    nodes: Informer<Node>,
    networks: Informer<ServiceCIDR>,
}

enum Event {
    Services(Vec<Change<Service>>),
    Slices(Vec<Change<EndpointSlice>>),
    Nodes,
    Networks,
    PodCidrs,
    Cluster(Cluster),
    Unreachable(BTreeSet<String>),
    /// Sync again without new input.
    Retry,
    Repair(RulesetEvent),
}

impl Informers {
    fn start(config: &Config, client: &Client, stop: &CancellationToken) -> Informers {
        let no_other_proxy = ListParams::default().labels("!service.kubernetes.io/service-proxy-name");
        let not_headless = ListParams::default().labels("!service.kubernetes.io/headless");
        let own_node = ListParams::default().fields(&format!("metadata.name={}", config.node_name));
        Informers {
            config: config.clone(),
            client: client.clone(),
            stop: stop.clone(),
            cluster: None,
            events: EventRecorder::new(client, "kube-proxy", &config.node_name),
            services: Informer::start(Api::all(client), no_other_proxy, stop.clone()),
            slices: Informer::start(Api::all(client), not_headless, stop.clone()),
            nodes: Informer::start(Api::all(client), own_node, stop.clone()),
            networks: Informer::start(Api::all(client), ListParams::default(), stop.clone()),
        }
    }

    async fn sync_loop(mut self, mut rules: Rules, mut ruleset_events: RulesetEvents, status: Status) {
        self.services.wait_synced().await;
        self.slices.wait_synced().await;
        let mut services = self.services.subscribe();
        let mut slices = self.slices.subscribe();
        let mut nodes = self.nodes.subscribe();
        let mut networks = self.networks.subscribe();
        let mut unreachable = self.config.unreachable_nodes.clone();
        let mut has_pods_outside = self.config.has_pods_outside.clone();
        let mut servers = Servers::new(self.config.has_ipv6());
        let mut repair = tokio::time::interval(REPAIR_INTERVAL);
        let mut scans = tokio::time::interval(Listeners::SCAN_INTERVAL);
        scans.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        // Loads the initial state at once, so that the first table is complete.
        set_services(&mut rules, services.take());
        set_slices(&mut rules, &slices.take());
        rules.set_zone(self.zone());
        rules.set_pod_cidrs(self.pod_cidrs());
        rules.set_service_cidrs(&service_cidrs(&self.networks));
        rules.set_unreachable_nodes(&unreachable.borrow_and_update());
        status.set_draining(self.is_draining());
        let mut event = Event::Retry;
        let problems = Source::default();
        loop {
            let start = Instant::now();
            status.sync_begins(start);
            let synced = self.handle(event, &mut rules, &status).await;
            status.synced(synced.is_ok(), start.elapsed());
            if let Err(error) = &synced {
                warn_limited!(%error, "failed to sync the Service rules");
                problems
                    .set([Code::ServiceRulesFailing.because(format!("the rules of Services are outdated: {error}"))]);
            } else {
                problems.clear();
            }
            self.report(&mut rules);
            servers.set(rules.health_checks()).await;
            event = loop {
                tokio::select! {
                    ruleset_event = ruleset_events.next() => break Event::Repair(ruleset_event),
                    _ = repair.tick() => break Event::Repair(RulesetEvent::Unknown),
                    _ = networks.next() => break Event::Networks,
                    Some(cluster) = next_cluster(&mut self.cluster) => break Event::Cluster(cluster),
                    Ok(()) = unreachable.changed() => break Event::Unreachable(unreachable.borrow().clone()),
                    Ok(()) = has_pods_outside.changed() => break Event::PodCidrs,
                    event = next(&mut services, &mut slices, &mut nodes, synced.is_err()) => break event,
                    // After a failure, the sync scans again and reports it.
                    _ = scans.tick(), if rules.is_exposed() => if rules.rescan().await.unwrap_or(true) {
                        break Event::Retry;
                    },
                }
            };
        }
    }

    async fn handle(&mut self, event: Event, rules: &mut Rules, status: &Status) -> Result<(), Error> {
        match event {
            Event::Repair(ruleset_event) => return rules.repair(&ruleset_event).await,
            Event::Services(changes) => {
                status.services_changed(changes.len());
                set_services(rules, changes);
            }
            Event::Slices(changes) => {
                status.slices_changed(&changes);
                set_slices(rules, &changes);
            }
            Event::Nodes => {
                status.set_draining(self.is_draining());
                rules.set_zone(self.zone());
            }
            Event::Networks => rules.set_service_cidrs(&service_cidrs(&self.networks)),
            Event::PodCidrs => rules.set_pod_cidrs(self.pod_cidrs()),
            Event::Cluster(cluster) => rules.set_cluster(cluster),
            Event::Unreachable(names) => rules.set_unreachable_nodes(&names),
            Event::Retry => {}
        }
        if self.cluster.is_none() && rules.has_external_addresses() {
            let cluster = self.cluster.insert(cluster::follow(&self.config, &self.client, &self.stop).await);
            rules.set_cluster(cluster.borrow_and_update().clone());
        }
        rules.sync().await
    }

    fn report(&self, rules: &mut Rules) {
        for (service, message) in rules.take_skipped_ports() {
            self.events.warning(&reference_to(&*service), "TooManyPorts", &message);
        }
        for (service, fault) in rules.take_set_aside() {
            let message = format!("no port is served: {fault}");
            self.events.warning(&reference_to(&*service), coracle_budget::SET_ASIDE, &message);
        }
        for (service, withheld) in rules.take_withheld() {
            let reasons = Vec::from_iter(withheld.iter().map(ToString::to_string)).join("; ");
            let message = format!("Not served on node {}: {reasons}", self.config.node_name);
            self.events.warning(&reference_to(&*service), "AddressWithheld", &message);
        }
    }

    /// Whether load balancers should stop using the node.
    fn is_draining(&self) -> bool {
        let Some(node) = self.nodes.get("", &self.config.node_name) else { return false };
        let taints = node.spec.as_ref().and_then(|spec| spec.taints.as_deref()).unwrap_or_default();
        node.metadata.deletion_timestamp.is_some() || taints.iter().any(|taint| taint.key == TAINT_TO_BE_DELETED)
    }

    fn pod_cidrs(&self) -> &[IpNet] {
        if *self.config.has_pods_outside.borrow() { &[] } else { &self.config.pod_cidrs }
    }

    fn zone(&self) -> Option<String> {
        self.nodes.get("", &self.config.node_name)?.metadata.labels.as_ref()?.get(LABEL_ZONE).cloned()
    }
}

async fn next_cluster(cluster: &mut Option<watch::Receiver<Cluster>>) -> Option<Cluster> {
    let cluster = cluster.as_mut()?;
    cluster.changed().await.ok()?;
    Some(cluster.borrow().clone())
}

async fn next(
    services: &mut Changes<Service>,
    slices: &mut Changes<EndpointSlice>,
    nodes: &mut Changes<Node>,
    failed: bool,
) -> Event {
    tokio::select! {
        biased;
        changes = services.next() => Event::Services(changes),
        changes = slices.next() => Event::Slices(changes),
        _ = nodes.next() => Event::Nodes,
        () = tokio::time::sleep(RETRY_DELAY), if failed => Event::Retry,
    }
}

fn set_services(rules: &mut Rules, changes: Vec<Change<Service>>) {
    for change in changes {
        rules.set_service(&change.key.namespace, &change.key.name, change.new);
    }
}

fn set_slices(rules: &mut Rules, changes: &[Change<EndpointSlice>]) {
    for change in changes {
        rules.set_slice(change.old.as_deref(), change.new.as_ref());
    }
}
