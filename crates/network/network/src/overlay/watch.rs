//! The sync loop: watches the Nodes, publishes the local endpoint and reports problems.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use coracle_api_types::Object;
use coracle_api_types::k8s_openapi::api::core::v1::{ConfigMap, Node};
use coracle_client::{
    Api, Change, Changes, Client, EventRecorder, Informer, ListParams, Patch, PatchParams, reference_to,
};
use coracle_host_net::{HostNet as _, Kernel, RulesetEvents};
use coracle_nft::Family;
use coracle_problems::{Code, Source};
use tokio::time::{Instant, sleep_until, timeout};
use tokio_util::sync::CancellationToken;

use super::names::Names;
use super::nodes::{NodeInfo, Published};
use super::status::{self, Record};
use super::sync::{Overlay, View};
use super::{Config, bgp, firewall, trust};
use crate::{Error, Network};

/// Interval of the check for routes and devices that were removed, as happens when a link goes down.
const REPAIR_INTERVAL: Duration = Duration::from_secs(5);
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// How often a node with peers checks whether its own pod CIDR has been set up.
const POD_CIDR_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// An unreachable API server must not hold up repairs.
const PUBLISH_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the first list of a resource may take before that is a problem.
const LIST_TIMEOUT: Duration = Duration::from_secs(30);
/// The reason of the Events on the local Node.
const REASON: &str = "PodNetworkProblem";

/// Connects the node's pods with those of the other nodes until `stop`. Routes and devices stay in place afterwards.
///
/// The client must be allowed to list and watch Nodes, to patch the status of its own, to create Events and,
/// for BGP, to list and watch the ConfigMap `kube-system/coracle-bgp`. Fails only if the configuration is
/// invalid; other errors are retried and reported as Events.
#[coracle_tasks::boxed]
pub async fn run(config: Config, network: Arc<Network>, client: Client, stop: CancellationToken) -> Result<(), Error> {
    config.validate()?;
    if config.backend == super::Backend::Cni {
        // The Node's flannel annotations may be flannel's own now, so only the host is cleaned up.
        for error in firewall::remove_all(&Kernel::new()?, &Names::of(network.config())).await {
            tracing::warn!(%error, "failed to remove the previous network between nodes");
        }
        stop.cancelled().await;
        return Ok(());
    }
    let informer = Informer::start(Api::all(&client), ListParams::default(), stop.clone());
    let bgp_config_map = config.backend.uses_bgp().then(|| {
        let by_name = ListParams::default().fields(&format!("metadata.name={}", bgp::CONFIG_MAP));
        Informer::start(Api::namespaced(&client, bgp::CONFIG_MAP_NAMESPACE), by_name, stop.clone())
    });
    let mut watcher = Watcher {
        bgp_config_map,
        bgp_settings: None,
        events: EventRecorder::new(&client, "coracle-network", &config.node_name),
        config,
        network,
        client,
        informer,
        claimed: BTreeMap::new(),
        nodes: BTreeMap::new(),
        false_claims: BTreeSet::new(),
        state: State::Unknown,
        ruleset_events: RulesetEvents::never(),
        reported: BTreeSet::new(),
        problems: Source::default(),
        record: None,
    };
    // Boxed, so that the caller's future stays small.
    stop.run_until_cancelled(Box::pin(watcher.run())).await;
    if let State::Active(overlay) = &mut watcher.state {
        overlay.stop().await;
    }
    Ok(())
}

struct Watcher {
    config: Config,
    network: Arc<Network>,
    client: Client,
    events: EventRecorder,
    informer: Informer<Node>,
    /// The Nodes as they describe themselves.
    claimed: trust::Nodes,
    /// The same without their false claims.
    nodes: trust::Nodes,
    false_claims: BTreeSet<String>,
    bgp_config_map: Option<Informer<ConfigMap>>,
    /// The last valid settings.
    bgp_settings: Option<bgp::Settings>,
    state: State,
    ruleset_events: RulesetEvents,
    reported: BTreeSet<String>,
    problems: Source,
    /// What `coracle net status` reads.
    record: Option<Record>,
}

enum State {
    /// A previous run may have left routes.
    Unknown,
    /// There are no peers, and nothing exists on the host.
    Idle,
    Active(Box<Overlay>),
}

impl State {
    async fn changed(&mut self) {
        match self {
            State::Active(overlay) => overlay.changed().await,
            State::Unknown | State::Idle => std::future::pending().await,
        }
    }
}

async fn next_change(changes: &mut Option<Changes<ConfigMap>>) {
    match changes {
        Some(changes) => drop(changes.next().await),
        None => std::future::pending().await,
    }
}

async fn wait_listed<K: Object>(informer: &Informer<K>) {
    if timeout(LIST_TIMEOUT, informer.wait_synced()).await.is_err() {
        tracing::warn!(
            resource = K::PLURAL,
            "the network between nodes waits for a list; check the API server and the node's permissions"
        );
        informer.wait_synced().await;
    }
}

impl Watcher {
    async fn run(&mut self) {
        wait_listed(&self.informer).await;
        if let Some(informer) = &self.bgp_config_map {
            wait_listed(informer).await;
        }
        let mut bgp_changes = self.bgp_config_map.as_ref().map(Informer::subscribe);
        let mut changes = self.informer.subscribe();
        self.update_nodes(changes.take());
        let mut advertised = self.network.advertised.subscribe();
        let mut next_sync = Some(Instant::now());
        loop {
            tokio::select! {
                changes = changes.next() => {
                    if !self.update_nodes(changes) {
                        continue;
                    }
                }
                event = self.ruleset_events.next() => {
                    if let State::Active(overlay) = &mut self.state {
                        overlay.note_ruleset_event(&event);
                    }
                }
                () = next_change(&mut bgp_changes) => {}
                Ok(()) = advertised.changed() => {}
                () = self.state.changed() => {}
                () = sleep_until(next_sync.unwrap_or_else(Instant::now)), if next_sync.is_some() => {}
            }
            let network = self.network.clone();
            let Some(_repairing) = network.begin_repair().await else { return };
            let delay = self.sync().await.unwrap_or_else(|error| {
                let problem = format!("Failed to set up the network between nodes: {error}");
                self.report(self.reported.iter().cloned().chain([problem.clone()]).collect(), &[problem]);
                Some(RETRY_DELAY)
            });
            self.update_record();
            next_sync = delay.map(|delay| Instant::now() + delay);
        }
    }

    /// Returns whether anything changed that affects routing.
    fn update_nodes(&mut self, changes: Vec<Change<Node>>) -> bool {
        let mut changed = false;
        for change in changes {
            let name = change.key.name;
            let new = change.new.as_deref().map(NodeInfo::of);
            changed |= self.claimed.get(&name) != new.as_ref();
            match new {
                Some(node) => self.claimed.insert(name, node),
                None => self.claimed.remove(&name),
            };
        }
        if changed {
            let services = &self.network.config().service_cidrs;
            (self.nodes, self.false_claims) = trust::check(&self.claimed, &self.nodes, &self.config, services);
        }
        changed
    }

    /// Returns when to sync again even if nothing changes.
    async fn sync(&mut self) -> Result<Option<Duration>, Error> {
        let invalid_settings = self.update_bgp_settings()?;
        let Some(local) = self.nodes.get(&self.config.node_name).filter(|local| !local.addresses.is_empty()) else {
            return Ok(None);
        };
        let is_peer = |node: &&NodeInfo| node.name != local.name && !node.addresses.is_empty();
        let peers: Vec<&NodeInfo> = self.nodes.values().filter(is_peer).collect();
        let view = View { local, peers: &peers, bgp: self.bgp_settings.as_ref() };
        let has_routers = view.bgp.is_some_and(|settings| settings.routers(local).next().is_some());
        if !has_routers && peers.iter().all(|peer| peer.pod_cidrs.is_empty()) {
            self.deactivate().await?;
            self.report(invalid_settings.into_iter().collect(), &[]);
            return Ok(None);
        }
        if self.network.pod_cidrs().is_empty() {
            return Ok(Some(POD_CIDR_POLL_INTERVAL).filter(|_| !local.pod_cidrs.is_empty()));
        }
        if !matches!(self.state, State::Active(_)) {
            let kernel = Kernel::new()?;
            self.ruleset_events = kernel.ruleset_events();
            self.state = State::Active(Box::new(Overlay::new(self.config.clone(), self.network.clone(), kernel).await));
        }
        // In place, so that a stop in the middle of the sync finds the BGP speaker.
        let State::Active(overlay) = &mut self.state else { return Ok(None) };
        let synced = overlay.sync(&view).await?;
        if local.published != synced.published {
            self.publish(&synced.published).await?;
        }
        self.report(synced.problems.into_iter().chain(invalid_settings).collect(), &synced.outages);
        Ok(Some(REPAIR_INTERVAL))
    }

    /// Invalid settings are returned as a problem while earlier ones can be used, and as an error otherwise.
    fn update_bgp_settings(&mut self) -> Result<Option<String>, Error> {
        let Some(informer) = &self.bgp_config_map else { return Ok(None) };
        match bgp::Settings::of(informer.get(bgp::CONFIG_MAP_NAMESPACE, bgp::CONFIG_MAP).as_deref()) {
            Ok(settings) => self.bgp_settings = Some(settings),
            Err(problem) if self.bgp_settings.is_some() => return Ok(Some(problem)),
            Err(problem) => return Err(Error::Overlay(problem)),
        }
        Ok(None)
    }

    /// Removes everything once the last peer is gone.
    async fn deactivate(&mut self) -> Result<(), Error> {
        // Every run that creates anything publishes its backend.
        let was_active = self.nodes.get(&self.config.node_name).is_some_and(|local| local.published.backend.is_some());
        match std::mem::replace(&mut self.state, State::Unknown) {
            State::Idle => {}
            State::Unknown if !was_active => {}
            previous => {
                drop(previous);
                self.ruleset_events = RulesetEvents::never();
                let errors = firewall::remove_all(&Kernel::new()?, &Names::of(self.network.config())).await;
                errors.into_iter().next().map_or(Ok(()), Err)?;
                self.network.set_peer_cidrs(Vec::new()).await?;
                self.network.set_peer_pod_cidrs(&BTreeSet::new());
            }
        }
        self.network.set_underlay(Vec::new()).await?;
        self.state = State::Idle;
        Ok(())
    }

    async fn publish(&self, published: &Published) -> Result<(), Error> {
        let nodes = Api::<Node>::all(&self.client);
        let patch = Patch::Merge(published.patch());
        let params = PatchParams::default();
        let reason = match timeout(PUBLISH_TIMEOUT, nodes.patch_status(&self.config.node_name, &patch, &params)).await {
            Ok(Ok(_)) => return Ok(()),
            Ok(Err(error)) => error.to_string(),
            Err(elapsed) => elapsed.to_string(),
        };
        Err(Error::Overlay(format!("failed to annotate the Node: {reason}")))
    }

    fn update_record(&mut self) {
        let families: Vec<Family> = self.network.pod_cidrs().iter().map(|cidr| Family::of(cidr.addr())).collect();
        let mut peers = Vec::new();
        for node in self.nodes.values().filter(|node| node.name != self.config.node_name) {
            for cidr in node.pod_cidrs.iter().filter(|cidr| families.contains(&Family::of(cidr.addr()))) {
                let address = node.endpoint(Family::of(cidr.addr())).or(node.addresses.first().copied());
                peers.extend(address.map(|address| (node.name.clone(), address, cidr.to_string())));
            }
        }
        let Config { node_name: node, backend, .. } = self.config.clone();
        let problems = self.reported.iter().cloned().collect();
        let record = match &self.state {
            State::Active(overlay) => {
                Some(Record { node, backend, mtu: overlay.mtu.pods, peers, links: overlay.links.clone(), problems })
            }
            State::Unknown | State::Idle => None,
        };
        if self.record != record {
            if let Err(error) = status::write_record(&Names::of(self.network.config()), record.as_ref()) {
                tracing::warn!(%error, "failed to record the status of the network between nodes");
            }
            self.record = record;
        }
    }

    /// Publishes the problems, logs each once, and records it as an Event. Only `outages` make the cluster unhealthy.
    fn report(&mut self, mut problems: BTreeSet<String>, outages: &[String]) {
        problems.extend(self.false_claims.iter().cloned());
        for problem in problems.difference(&self.reported) {
            tracing::warn!("{problem}");
            if let Some(node) = self.informer.get("", &self.config.node_name) {
                self.events.warning(&reference_to(&*node), REASON, problem);
            }
        }

        let down = outages.iter().map(|cause| Code::PodNetworkDown.because(cause));
        let others = problems.iter().filter(|problem| !outages.contains(problem));
        self.problems.set(down.chain(others.map(|cause| Code::PodNetworkDegraded.because(cause))));
        self.reported = problems;
    }
}
