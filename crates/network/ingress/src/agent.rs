//! Keeps the routing model of a node in sync with the API.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;

use coracle_api_types::Object as _;
use coracle_api_types::k8s_openapi::api::core::v1::{Node, Service};
use coracle_api_types::k8s_openapi::api::discovery::v1::EndpointSlice;
use coracle_client::{Api, Change, Client, Index};
use coracle_plan_routes::class::Classes;
use coracle_plan_routes::{Model, PROXY_NAME_LABEL, ServicePort};
use tokio::sync::watch;

use crate::events::Events;
use crate::kept::Kept;
use crate::translations::Translations;
use crate::watched::{Key, Source, Watched, keep};

const SERVICE_LABEL: &str = "kubernetes.io/service-name";
const BY_SERVICE: Index<EndpointSlice> = Index {
    name: "ingress-service",
    values: |slice| Vec::from_iter(slice.label(SERVICE_LABEL).map(|name| format!("{}/{name}", slice.namespace()))),
};

/// Configuration of a node's half of the controller.
#[derive(Debug, Clone)]
pub struct Config {
    /// The name of this node's Node object.
    pub node_name: String,
    /// The names of the nodes that do not answer. Their endpoints are left out while others remain.
    pub unreachable_nodes: watch::Receiver<BTreeSet<String>>,
    /// Where the last valid certificate of an invalid Secret is stored. Without it, a restart loses that certificate.
    pub kept_directory: Option<PathBuf>,
}

struct Agent {
    config: Config,
    watched: Watched,
    node: Option<Source<Node>>,
    slices: Option<Source<EndpointSlice>>,
    /// The ports of the model that was last sent.
    open: BTreeSet<u16>,
    /// The ports that a LoadBalancer Service has, each with the message for their users.
    displaced: BTreeMap<u16, String>,
}

/// Sends each new model to `models`, until the future is dropped. The first is sent once all that it needs has been read.
/// `unbound` has the ports on which the proxy cannot listen, each with the cause; they are reported as Events, and on the Node.
#[coracle_tasks::boxed]
pub async fn run(
    config: Config,
    client: Client,
    models: watch::Sender<Option<Arc<Model>>>,
    unbound: watch::Receiver<BTreeMap<u16, String>>,
) {
    let (lacking, to_publish) = watch::channel(None);
    let name = config.node_name.clone();
    tokio::join!(
        follow(config, client.clone(), models, unbound, lacking),
        crate::addresses::publish(&client, &name, to_publish)
    );
}

async fn follow(
    config: Config,
    client: Client,
    models: watch::Sender<Option<Arc<Model>>>,
    mut unbound: watch::Receiver<BTreeMap<u16, String>>,
    lacking: watch::Sender<Option<BTreeSet<u16>>>,
) {
    let mut events = Events::new(&client, &config.node_name);
    let mut unreachable = config.unreachable_nodes.clone();
    let watched = Watched::start(&client, config.kept_directory.clone().map(Kept::open).unwrap_or_default());
    let mut agent =
        Agent { config, watched, node: None, slices: None, open: BTreeSet::new(), displaced: BTreeMap::new() };
    let mut translations = Translations::default();
    loop {
        let is_new = tokio::select! {
            pending = agent.watched.changed() => {
                let is_stale = pending.objects || (pending.services && !agent.displaced.is_empty());
                (is_stale && agent.compile()) | agent.update_endpoints(Some(&pending.endpoints))
            }
            Ok(()) = unreachable.changed() => agent.update_endpoints(None),
            Ok(()) = unbound.changed() => false,
            () = translations.changed() => true,
        };
        if !agent.watched.is_settled || agent.slices.as_ref().is_some_and(|slices| !slices.informer.is_synced()) {
            continue;
        }
        if is_new && let Some(model) = agent.model(&mut translations) {
            models.send_replace(Some(Arc::new(model)));
        }
        let unbound = unbound.borrow_and_update().clone();
        let node = &agent.config.node_name;
        let message = |(port, why): (&u16, &String)| {
            (*port, format!("node {node} cannot listen on port {port} and keeps trying: {why}"))
        };
        let messages = Vec::from_iter(unbound.iter().chain(&agent.displaced).map(message));
        let mut problems = Vec::new();
        for (port, message) in &messages {
            problems.extend(
                agent
                    .watched
                    .compiler
                    .port_users(*port)
                    .into_iter()
                    .map(|item| (item, "PortUnavailable", message.as_str())),
            );
        }
        events.report(problems);

        let ports = BTreeSet::from_iter(messages.iter().map(|(port, _)| *port));
        if !agent.watched.compiler.model().listeners.is_empty() && lacking.borrow().as_ref() != Some(&ports) {
            lacking.send_replace(Some(ports));
        }
    }
}

impl Agent {
    /// Returns whether there is a new plan.
    fn compile(&mut self) -> bool {
        let Some(items) = self.watched.list(None) else { return false };
        let client = self.watched.client.clone();
        let wake = self.watched.wake.clone();
        let name = &self.config.node_name;
        let classes = Classes::new(&items);
        let own = || {
            Source::start(Api::all(&client), Some(name), &wake, |change: &Change<Node>, pending| {
                let [old, new] = [&change.old, &change.new].map(|node| node.as_ref().map(|node| &node.metadata.labels));
                pending.objects |= old != new;
            })
        };
        if !keep(&mut self.node, classes.selects_nodes(), own) {
            return false;
        }
        let node = self.node.as_ref().and_then(|node| node.informer.get("", name));
        let serves = classes.is_served_by(|key| node.as_ref()?.label(key));
        let is_compiled = self.watched.compile(serves.then_some(&classes));
        let slices = || {
            Source::start(Api::all(&client), None, &wake, |change: &Change<EndpointSlice>, pending| {
                let service = |slice: &Arc<EndpointSlice>| {
                    Some((slice.namespace().to_owned(), slice.label(SERVICE_LABEL)?.to_owned()))
                };
                pending.endpoints.extend(change.old.iter().chain(&change.new).filter_map(service));
            })
        };
        keep(&mut self.slices, self.watched.services.is_some(), slices) && is_compiled
    }

    /// Returns the model for the proxy, or `None` until the translations that it needs have been listed.
    fn model(&mut self, translations: &mut Translations) -> Option<Model> {
        // The EndpointSlices may have been listed only just now.
        self.update_endpoints(Some(&BTreeSet::new()));
        let mut model = self.watched.compiler.model().clone();
        if let Some(state) = self.watched.compiled_state.as_ref().filter(|_| self.slices.is_some()) {
            model.settings.challenges = crate::acme::challenges::read(state);
        }
        // A Gateway may have only a listener for HTTPS.
        if !model.settings.challenges.is_empty() {
            model.listeners.entry(80).or_default();
        }
        self.leave_ports_to_services(&mut model);

        match self.watched.compiler.has_external_names() {
            true => translations.complete(model, &self.watched.client, &self.config.node_name),
            false => Some(model),
        }
    }

    /// Updates the endpoints of some Services, or of all. Returns whether that changed the model.
    fn update_endpoints(&mut self, services: Option<&BTreeSet<Key>>) -> bool {
        let Some(slices) = self.slices.as_ref().filter(|slices| slices.informer.is_synced()) else { return false };
        let unreachable = self.config.unreachable_nodes.borrow().clone();
        let read = |port: &ServicePort| {
            let slices = slices.informer.list_indexed(&BY_SERVICE, &format!("{}/{}", port.namespace, port.service));
            coracle_plan_routes::endpoints(port, &slices, &unreachable)
        };
        self.watched.compiler.update_endpoints(services, &read)
    }

    /// A new listener would displace the built-in load balancer from a port of this node.
    fn leave_ports_to_services(&mut self, model: &mut Model) {
        let mut displaced = BTreeMap::new();
        for &port in model.listeners.keys().filter(|port| !self.open.contains(port)) {
            let mut services = self.watched.services.iter().flat_map(|services| services.informer.list());
            let owner = services.find(|service| has_host_port(service, port));
            displaced.extend(
                owner.map(|service| (port, format!("Service {}/{} has it", service.namespace(), service.name()))),
            );
        }
        model.listeners.retain(|port, _| !displaced.contains_key(port));
        self.displaced = displaced;
        self.open = model.listeners.keys().copied().collect();
    }
}

/// Whether the built-in load balancer serves the Service at this port of this node.
fn has_host_port(service: &Service, port: u16) -> bool {
    let (Some(spec), Some(status)) = (&service.spec, &service.status) else { return false };
    let is_local = |ip: &str| ip.parse().is_ok_and(|ip: IpAddr| std::net::UdpSocket::bind((ip, 0)).is_ok());
    let mut ingress = status.load_balancer.iter().flat_map(|balancer| balancer.ingress.iter().flatten());
    status.conditions.iter().flatten().any(|condition| condition.reason == "NodeAddresses")
        && service.label(PROXY_NAME_LABEL).is_none()
        && spec.ports.iter().flatten().any(|own| own.port == i32::from(port) && own.protocol.as_deref() == Some("TCP"))
        && ingress.any(|entry| entry.ip.as_deref().is_some_and(is_local))
}
