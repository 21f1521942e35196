//! The writes that a node may not make: the classes, the ledger of host names, the Services of Gateways, statuses
//! and Events.

mod definitions;
mod install;
mod statuses;

use std::sync::Arc;
use std::time::Duration;

use coracle_api_meta::{Gvr, fnv};
use coracle_api_types::Object as _;
use coracle_api_types::k8s_openapi::api::core::v1::Node;
use coracle_backoff::Backoff;
use coracle_client::{Client, DeleteParams, DynamicApi, Informer, Patch, PatchParams, Result, WriteParams};
use coracle_json::{Value, json};
use coracle_plan_routes::class::{self, Classes};
use coracle_plan_routes::{Item, Kind, Ledger, Plan, ServiceAction, ServiceWrite};
use coracle_tasks::warn_limited;
use coracle_well_known::names;
use tokio::sync::watch;

use self::definitions::Definitions;
pub use self::install::{disable, enable};
use self::statuses::Statuses;
use crate::acme::{self, Demand};
use crate::addresses::Addresses;
use crate::events::Events;
use crate::kept::Kept;
use crate::watched::{RESOURCES_ANNOTATION, SECRETS_ANNOTATION, Watched, state_api};

const BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(30));
/// Lets a burst of changes share one compilation and one write of the ledger.
const PAUSE: Duration = Duration::from_millis(150);
/// A round reads the statuses of all objects. The node beside it should have the new route live before that takes a core.
const HEAD_START: Duration = Duration::from_millis(50);

struct Controller {
    watched: Watched,
    definitions: Definitions,
    statuses: Statuses,
    events: Events,
    demand: watch::Sender<Arc<Demand>>,
    nodes: Informer<Node>,
    is_up: fn(&Node) -> bool,
    /// Of the last round: the classes, and the addresses if any object has them.
    classes: Vec<Item>,
    addresses: Option<Addresses>,
}

/// The relay through which clients reach the proxy of one node.
#[derive(Debug, Clone)]
pub struct Relay {
    /// The name of that node.
    pub node_name: String,
    /// The address that clients use.
    pub ip: std::net::IpAddr,
    /// The ports that stand for 80 and 443.
    pub ports: [u16; 2],
}

/// Runs until the future is dropped. `is_up` selects the nodes that can run a proxy. With a `relay`, statuses have its
/// address in place of theirs.
pub async fn run(
    client: Client,
    nodes: Informer<Node>,
    is_up: fn(&Node) -> bool,
    relay: Option<Relay>,
    acme: Option<acme::Config>,
) {
    let (demand, to_issuer) = watch::channel(Arc::default());
    tokio::join!(follow(client.clone(), nodes, is_up, relay, demand), acme::run(acme, client, to_issuer));
}

async fn follow(
    client: Client,
    nodes: Informer<Node>,
    is_up: fn(&Node) -> bool,
    relay: Option<Relay>,
    demand: watch::Sender<Arc<Demand>>,
) {
    nodes.wait_synced().await;
    let watched = Watched::start(&client, Kept::default());
    let mut node_changes = nodes.subscribe();
    let (definitions, statuses, classes, addresses) = Default::default();
    let events = Events::new(&client, "");
    let mut controller =
        Controller { watched, definitions, statuses, events, demand, nodes, is_up, classes, addresses };
    controller.statuses.relay = relay;
    let mut delays = BACKOFF.delays();
    loop {
        if let Err(error) = Box::pin(controller.sync()).await {
            warn_limited!(%error, "failed to update the classes, hosts or statuses of Ingresses and Gateways");
            tokio::time::sleep(delays.failed()).await;
            continue;
        }
        delays.reset();
        tokio::time::sleep(PAUSE).await;
        while !tokio::select! {
            pending = controller.watched.changed() => pending.objects,
            _ = node_changes.next(), if controller.addresses.is_some() => controller.addresses != Some(controller.node_addresses()),
        } {}
        tokio::time::sleep(HEAD_START).await;
    }
}

impl Controller {
    async fn sync(&mut self) -> Result<()> {
        let Some(resources) = self.definitions.resources(&self.watched) else { return Ok(()) };
        let Some(classes) = self.watched.list(Some(&resources)) else { return Ok(()) };
        if !self.watched.compile(Some(&Classes::new(&classes))) {
            return Ok(());
        }
        self.classes = classes;

        let compiler = &self.watched.compiler;
        let collect =
            || (Vec::from_iter(Kind::ALL.into_iter().flat_map(|kind| compiler.items(kind)).cloned()), compiler.plan());
        let (items, plan) = if self.watched.services.is_some() { coracle_tasks::blocking(collect) } else { collect() };
        let mut problems = Vec::new();
        for report in plan.reports.values() {
            problems.extend(report.problems.iter().map(|(reason, message)| (&report.item, *reason, message.as_str())));
        }
        self.events.report(problems);
        let classes = Classes::new(&items);
        let addresses = self.node_addresses();
        let mut result = Ok(());
        if classes.is_enabled() {
            result = self.write_state(&plan, &resources).await.and(self.write_classes(&items).await);
        }
        let certificates = coracle_plan_routes::acme::wanted(&items, &plan.ledger);
        if !(certificates.is_empty() && self.demand.borrow().certificates.is_empty()) {
            self.demand.send_replace(Arc::new(Demand { certificates, addresses: addresses.with_any(&[80]) }));
        }
        for write in &plan.service_writes {
            result = result.and(ignore_outdated(self.write_service(write).await));
        }
        result = result.and(self.statuses.write(&self.watched, &items, &plan, &addresses).await);
        let has_addresses = |item: &Item| matches!(item.kind, Kind::Ingress | Kind::Gateway) && classes.serves(item);
        self.addresses = items.iter().any(has_addresses).then_some(addresses);

        result
    }

    fn node_addresses(&self) -> Addresses {
        let classes = Classes::new(&self.classes);
        let nodes = self
            .nodes
            .list()
            .into_iter()
            .filter(|node| (self.is_up)(node) && classes.is_served_by(|key| node.label(key)));
        let mut addresses = Addresses::default();
        for node in nodes {
            let address = match &self.statuses.relay {
                Some(relay) => (node.name() == relay.node_name).then(|| relay.ip.to_string()),
                None => address_of(&node),
            };
            if let Some(address) = address {
                addresses.add(address, &node);
            }
        }
        addresses
    }

    /// Writes the ledger and what else nodes need to know, on top of the version that the plan was made from.
    async fn write_state(&self, plan: &Plan, resources: &str) -> Result<()> {
        let usable = plan.references.iter().filter(|(_, is_usable)| **is_usable);
        let names = Vec::from_iter(
            usable.flat_map(|(reference, _)| [reference.namespace.as_bytes(), b"/", reference.name.as_bytes()]),
        );
        let annotations = json!({
            (names::LEDGER_FORMAT): "1",
            (RESOURCES_ANNOTATION): resources,
            (SECRETS_ANNOTATION): format!("{:016x}", fnv::hash64(&names)),
        });
        let data = Value::Object(
            plan.ledger.to_data().into_iter().map(|(namespace, lines)| (namespace, lines.into())).collect(),
        );
        let mut new = json!({"apiVersion": "v1", "kind": "ConfigMap", "data": data,
            "metadata": {"name": Ledger::NAME, "namespace": Ledger::NAMESPACE, "annotations": annotations}});
        let api = state_api(&self.watched.client);
        let params = WriteParams::default();
        let Some(old) = &self.watched.compiled_state else {
            return ignore_outdated(api.create(new.to_string().into_bytes(), &params).await.map(drop));
        };
        if let Some(challenges) = old["metadata"]["annotations"][names::LEDGER_CHALLENGES].as_str() {
            new["metadata"]["annotations"][names::LEDGER_CHALLENGES] = challenges.into();
        }
        if Ledger::of(old) == Ledger::of(&new) && old["metadata"]["annotations"] == new["metadata"]["annotations"] {
            return Ok(());
        }
        new["metadata"]["resourceVersion"] = old["metadata"]["resourceVersion"].clone();
        ignore_outdated(api.update(Ledger::NAME, "", new.to_string().into_bytes(), &params).await.map(drop))
    }

    async fn write_service(&self, ServiceWrite { namespace, name, action }: &ServiceWrite) -> Result<()> {
        let api = DynamicApi::namespaced(&self.watched.client, &Gvr::new("", "v1", "services"), namespace);
        let written = match action {
            ServiceAction::Create(new) => api.create(new.to_string().into_bytes(), &WriteParams::default()).await,
            ServiceAction::Patch(patch) => {
                api.patch(name, "", &Patch::Merge(patch.clone()), &PatchParams::default()).await
            }
            ServiceAction::Delete => api.delete(name, &DeleteParams::default()).await,
        };
        written.map(drop)
    }

    async fn write_classes(&self, items: &[Item]) -> Result<()> {
        let built_in =
            |kind: Kind| items.iter().find(|item| item.kind == kind && item.value["metadata"]["name"] == class::NAME);
        if let Some(api) = self.watched.api(Kind::GatewayClass, "").filter(|_| built_in(Kind::GatewayClass).is_none()) {
            let object = json!({"apiVersion": format!("{}/{}", api.gvr().group, api.gvr().version), "kind": "GatewayClass",
                "metadata": {"name": class::NAME}, "spec": {"controllerName": class::GATEWAY_CONTROLLER}});
            ignore_outdated(api.create(object.to_string().into_bytes(), &WriteParams::default()).await.map(drop))?;
        }
        let (Some(is_default), Some(ours), Some(api)) =
            (class::default_change(items), built_in(Kind::IngressClass), self.watched.api(Kind::IngressClass, ""))
        else {
            return Ok(());
        };
        let yielded = if is_default { Value::Null } else { "true".into() };
        let patch = json!({"metadata": {"resourceVersion": ours.value["metadata"]["resourceVersion"].clone(),
            "annotations": {(class::DEFAULT_ANNOTATION): is_default.to_string(), (class::YIELDED_ANNOTATION): yielded}}});
        ignore_outdated(api.patch(class::NAME, "", &Patch::Merge(patch), &PatchParams::default()).await.map(drop))
    }
}

fn address_of(node: &Node) -> Option<String> {
    let addresses = node.status.as_ref()?.addresses.as_ref()?;
    let of_type = |type_: &str| addresses.iter().find(|address| address.type_ == type_);
    let internal = of_type("InternalIP").filter(|_| node.annotation(names::BEHIND_NAT) != Some("true"));
    Some(of_type("ExternalIP").or(internal)?.address.clone())
}

/// A write that met a newer state needs no retry: that state's change is on its way.
fn ignore_outdated(result: Result<()>) -> Result<()> {
    result.or_else(|error| {
        let is_outdated = error.is_conflict()
            || error.is_already_exists()
            || error.is_not_found()
            || error.is_namespace_terminating();
        if is_outdated { Ok(()) } else { Err(error) }
    })
}
