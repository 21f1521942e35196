//! The writes that a node may not make: the ledger of host names, the Services of Gateways, statuses and Events.

mod definitions;
mod statuses;
mod writes;

use std::sync::Arc;
use std::time::Duration;

use coracle_api_meta::{Gvr, fnv};
use coracle_api_types::Object as _;
use coracle_api_types::k8s_openapi::api::core::v1::Node;
use coracle_client::{Client, DeleteParams, DynamicApi, Informer, Patch, PatchParams, Result, WriteParams};
use coracle_json::{Value, json};
use coracle_plan_routes::class::Classes;
use coracle_plan_routes::{Item, Kind, Ledger, Plan, ServiceAction, ServiceWrite};
use coracle_tasks::Watchdog;
use coracle_well_known::names;
use tokio::sync::watch;

use self::definitions::Definitions;
use self::statuses::Statuses;
use self::writes::Writes;
use crate::acme::{self, Demand};
use crate::addresses::Addresses;
use crate::events::Events;
use crate::kept::Kept;
use crate::watched::{RESOURCES_ANNOTATION, SECRETS_ANNOTATION, Watched, state_api};

const LEDGER: &str = "ConfigMap kube-system/coracle-ingress";
const ROUND_TIME_MAX: Duration = Duration::from_secs(600);
/// Lets a burst of changes share one compilation and one write of the ledger.
const PAUSE: Duration = Duration::from_millis(150);
/// A round reads the statuses of all objects. The node beside it should have the new route live before that takes a core.
const HEAD_START: Duration = Duration::from_millis(50);

/// Gets the name of the ledger after each round, and the reason if it cannot be written.
pub type OnLedgerWrite = Box<dyn Fn(&str, Option<&str>) + Send + Sync>;

struct Controller {
    writes: Writes,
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
    on_ledger_write: OnLedgerWrite,
) {
    let (demand, to_issuer) = watch::channel(Arc::default());
    tokio::join!(
        follow(client.clone(), nodes, is_up, relay, demand, on_ledger_write),
        acme::run(acme, client, to_issuer)
    );
}

async fn follow(
    client: Client,
    nodes: Informer<Node>,
    is_up: fn(&Node) -> bool,
    relay: Option<Relay>,
    demand: watch::Sender<Arc<Demand>>,
    on_ledger_write: OnLedgerWrite,
) {
    nodes.wait_synced().await;
    let watched = Watched::start(&client, Kept::default());
    let mut node_changes = nodes.subscribe();
    let mut controller = Controller {
        writes: Writes::default(),
        watched,
        definitions: Definitions::default(),
        statuses: Statuses::default(),
        events: Events::new(&client, ""),
        demand,
        nodes,
        is_up,
        classes: Vec::new(),
        addresses: None,
    };
    controller.statuses.relay = relay;

    let watchdog = Watchdog::new("Ingress controller", ROUND_TIME_MAX);
    loop {
        let busy = watchdog.busy();
        Box::pin(controller.sync()).await;
        drop(busy);
        on_ledger_write(LEDGER, controller.writes.failures().find(|(what, ..)| *what == LEDGER).map(|(.., why)| why));

        tokio::time::sleep(PAUSE).await;
        while !tokio::select! {
            biased;
            pending = controller.watched.changed() => pending.objects,
            () = controller.writes.changed() => true,
            _ = node_changes.next(), if controller.addresses.is_some() => controller.addresses != Some(controller.node_addresses()),
        } {}
        tokio::time::sleep(HEAD_START).await;
    }
}

impl Controller {
    async fn sync(&mut self) {
        self.writes.collect();
        let Some(resources) = self.definitions.resources(&self.watched) else { return };
        let Some(classes) = self.watched.list(Some(&resources)) else { return };
        if !self.watched.compile(Some(&Classes::new(&classes))) {
            return;
        }
        self.classes = classes;

        let compiler = &self.watched.compiler;
        let collect =
            || (Vec::from_iter(Kind::ALL.into_iter().flat_map(|kind| compiler.items(kind)).cloned()), compiler.plan());
        let (items, plan) = if self.watched.services.is_some() { coracle_tasks::blocking(collect) } else { collect() };
        let classes = Classes::new(&items);
        let addresses = self.node_addresses();
        if classes.is_enabled() {
            self.write_state(&plan, &resources).await;
        }

        let certificates = coracle_plan_routes::acme::wanted(&items, &plan.ledger);
        if !(certificates.is_empty() && self.demand.borrow().certificates.is_empty()) {
            self.demand.send_replace(Arc::new(Demand { certificates, addresses: addresses.with_any(&[80]) }));
        }
        for write in &plan.service_writes {
            let what = format!("Service {}/{}", write.namespace, write.name);
            let gateway = self.gateway_of(write, &items);
            self.writes.send(what, gateway, write_service(self.watched.client.clone(), write.clone())).await;
        }
        self.statuses.write(&mut self.writes, &self.watched, &items, &plan, &addresses).await;
        self.writes.end_round();
        self.report(&plan);

        let has_addresses = |item: &Item| matches!(item.kind, Kind::Ingress | Kind::Gateway) && classes.serves(item);
        self.addresses = items.iter().any(has_addresses).then_some(addresses);
    }

    fn report(&mut self, plan: &Plan) {
        let failures = self.writes.failures();
        let failures = Vec::from_iter(
            failures.filter_map(|(what, item, why)| Some((item?, format!("cannot write {what}: {why}")))),
        );

        let mut problems =
            Vec::from_iter(failures.iter().map(|(item, message)| (*item, "WriteFailed", message.as_str())));
        for report in plan.reports.values() {
            problems.extend(report.problems.iter().map(|(reason, message)| (&report.item, *reason, message.as_str())));
        }
        self.events.report(problems);
    }

    /// Returns the owner of a Service.
    fn gateway_of<'a>(&self, write: &ServiceWrite, items: &'a [Item]) -> Option<&'a Item> {
        let service = match &write.action {
            ServiceAction::Create(new) => new.clone(),
            _ => self.watched.services.as_ref()?.informer.get(&write.namespace, &write.name)?.to_value(),
        };
        let owner = &service["metadata"]["ownerReferences"][0]["uid"];
        items.iter().find(|item| {
            let metadata = &item.value["metadata"];
            item.kind == Kind::Gateway && metadata["uid"] == *owner && metadata["namespace"] == write.namespace.as_str()
        })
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
    async fn write_state(&mut self, plan: &Plan, resources: &str) {
        let usable = plan.references.iter().filter(|(_, is_usable)| **is_usable);
        let names = Vec::from_iter(
            usable.flat_map(|(reference, _)| [reference.namespace.as_bytes(), b"/", reference.name.as_bytes()]),
        );
        let annotations = [
            (names::LEDGER_FORMAT, "1"),
            (RESOURCES_ANNOTATION, resources),
            (SECRETS_ANNOTATION, &format!("{:016x}", fnv::hash64(&names))),
        ];
        let data = Value::Object(
            plan.ledger.to_data().into_iter().map(|(namespace, lines)| (namespace, lines.into())).collect(),
        );

        let old = self.watched.compiled_state.as_deref();
        let is_current = |old: &Value| {
            annotations.iter().all(|(name, value)| old["metadata"]["annotations"][*name] == *value)
                && Ledger::of(old) == Ledger::of(&json!({"data": data}))
        };
        if old.is_some_and(is_current) {
            return;
        }

        // A patch keeps the metadata that others have written.
        let metadata = json!({"name": Ledger::NAME, "namespace": Ledger::NAMESPACE});
        let mut new = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata, "data": data});
        for (name, value) in annotations {
            new["metadata"]["annotations"][name] = value.into();
        }
        if let Some(old) = old {
            new["metadata"]["resourceVersion"] = old["metadata"]["resourceVersion"].clone();
            for namespace in old["data"].as_object().into_iter().flat_map(|data| data.keys()) {
                if data.get(namespace.as_str()).is_none() {
                    new["data"][namespace.as_str()] = Value::Null;
                }
            }
        }

        let api = state_api(&self.watched.client);
        let exists = old.is_some();
        let write = async move {
            match exists {
                true => api.patch(Ledger::NAME, "", &Patch::Merge(new), &PatchParams::default()).await.map(drop),
                false => api.create(new.to_string().into_bytes(), &WriteParams::default()).await.map(drop),
            }
        };
        self.writes.send(LEDGER.to_owned(), None, write).await;
    }
}

async fn write_service(client: Client, ServiceWrite { namespace, name, action }: ServiceWrite) -> Result<()> {
    let api = DynamicApi::namespaced(&client, &Gvr::new("", "v1", "services"), &namespace);
    let written = match action {
        ServiceAction::Create(new) => api.create(new.to_string().into_bytes(), &WriteParams::default()).await,
        ServiceAction::Patch(patch) => api.patch(&name, "", &Patch::Merge(patch), &PatchParams::default()).await,
        ServiceAction::Delete => api.delete(&name, &DeleteParams::default()).await,
    };
    written.map(drop)
}

fn address_of(node: &Node) -> Option<String> {
    let addresses = node.status.as_ref()?.addresses.as_ref()?;
    let of_type = |type_: &str| addresses.iter().find(|address| address.type_ == type_);
    let internal = of_type("InternalIP").filter(|_| node.annotation(names::BEHIND_NAT) != Some("true"));
    Some(of_type("ExternalIP").or(internal)?.address.clone())
}
