//! Keeps a model up to date as objects change.
//!
//! Each Ingress and route is compiled to a `unit`, again only if it or something that it read has changed. `linked` joins
//! the units, and `names` merges the hosts that they touched. A change of a class, a Gateway, a ReferenceGrant or a policy
//! compiles all units again.

mod linked;
mod names;
mod unit;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use coracle_api_meta::ObjectExt as _;
use foldhash::HashMap;

use self::linked::Linked;
use self::unit::{Base, Need};
use crate::backends::ServicePort;
use crate::compile::Plan;
use crate::gateway::distinct::accepted_listeners;
use crate::model::{Endpoints, Model};
use crate::objects::{Cluster, Item, Kind, Reference, Title};
use crate::ownership::Ledger;
use crate::pattern::Patterns;
use crate::usage::Usage;

/// The title of the base's unit.
const BASE: &str = "";
/// What compiling reads of an object, besides the listeners that the status of a Gateway accepts.
const COMPILED_PARTS: [&str; 4] = ["/metadata/uid", "/metadata/creationTimestamp", "/metadata/annotations", "/spec"];

/// Compiles objects to a [`Model`] and a [`Plan`]. Tell it what has changed, and then call [`Compiler::update`].
#[derive(Default)]
pub struct Compiler {
    pub(crate) patterns: Patterns,
    items: BTreeMap<Title, Item>,
    ledger: Option<Ledger>,
    is_idle: bool,
    base: Base,
    linked: Linked,
    stale: BTreeSet<Title>,
    bytes_used: HashMap<String, Usage>,
    /// The namespaces that are at their limit. The age of their objects decides which are left out.
    limited: BTreeSet<String>,
}

/// What there was room for, from the best case to the worst.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Fit {
    Served,
    Closed,
    Unclosed,
}

/// An object that is read through [`Cluster`].
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Input {
    /// By namespace and name.
    Service(String, String),
    /// A Secret or a ConfigMap.
    Content(Reference),
    /// By name.
    Namespace(String),
}

impl Compiler {
    /// Compiles these objects from scratch.
    pub fn compile(&mut self, items: &[Item], ledger: Option<&Ledger>, cluster: &dyn Cluster) -> Plan {
        *self =
            Compiler { patterns: std::mem::take(&mut self.patterns), ledger: ledger.cloned(), ..Compiler::default() };
        self.set_all(items.iter().cloned());
        self.update(cluster);
        self.plan()
    }

    /// Replaces all objects.
    pub fn set_all(&mut self, items: impl Iterator<Item = Item>) {
        self.items = items.map(|item| (item.title().into(), item)).collect();
        self.invalidate();
    }

    /// Adds or replaces an object.
    pub fn set(&mut self, item: Item) {
        let title = Title::from(item.title());
        let is_same = |old: &Item| {
            COMPILED_PARTS.iter().all(|part| old.value.pointer(part) == item.value.pointer(part))
                && accepted_listeners(&old.value) == accepted_listeners(&item.value)
        };
        if !self.items.get(&title).is_some_and(is_same) {
            self.stale.insert(unit_of(item.kind, &title));
        }
        self.items.insert(title, item);
    }

    /// Removes an object.
    pub fn remove(&mut self, kind: Kind, namespace: &str, name: &str) {
        if let Some((title, _)) = self.items.remove_entry(&*kind.title(namespace, name)) {
            self.stale.insert(unit_of(kind, &title));
        }
    }

    /// Notes that an input was created, changed or deleted. Returns whether anything has read it.
    pub fn touch(&mut self, input: Input) -> bool {
        let users = self.linked.users.get(&Need::Input(input));
        self.stale.extend(users.into_iter().flatten().cloned());
        users.is_some()
    }

    /// Notes that any input may have changed.
    pub fn invalidate(&mut self) {
        self.stale.insert(BASE.into());
    }

    /// Sets the stored ledger, which is `None` in a cluster that has none yet.
    pub fn set_ledger(&mut self, ledger: Option<Ledger>) {
        let mut affects_all = self.ledger.is_some() != ledger.is_some();
        for host in self.ledger.iter().zip(&ledger).flat_map(|(old, new)| old.differences(new)) {
            affects_all |= host.is_none();
            self.linked.names.stale_claims.extend(host.map(str::to_owned));
        }

        self.ledger = ledger;
        if affects_all {
            self.invalidate();
        }
    }

    /// While it is idle, the model is empty, as on a node that runs no proxy.
    pub fn set_idle(&mut self, is_idle: bool) {
        if std::mem::replace(&mut self.is_idle, is_idle) != is_idle {
            self.invalidate();
        }
    }

    /// Compiles what has changed. Returns whether Secrets and ConfigMaps are needed, for all of which that has changed.
    pub fn update(&mut self, cluster: &dyn Cluster) -> BTreeMap<Reference, bool> {
        let mut stale = std::mem::take(&mut self.stale);
        let is_whole = stale.contains(BASE);
        self.patterns.start_round(is_whole);
        if is_whole {
            self.compile_base(cluster);
            stale.extend(self.linked.units.keys().cloned());
            stale.extend(self.items.iter().map(|(title, item)| unit_of(item.kind, title)));
            stale.remove(BASE);
        }

        let mut by_namespace = BTreeMap::<&str, Vec<&Title>>::new();
        for title in &stale {
            let namespace = title.split_once(' ').and_then(|(_, key)| key.split_once('/')).unwrap_or_default().0;
            if let Some((used, unit)) = self.bytes_used.get_mut(namespace).zip(self.linked.units.get(title)) {
                used.release(unit.bytes, &unit.shared);
            }
            if !self.items.contains_key(title) {
                self.linked.replace(title, None);
            }
            by_namespace.entry(namespace).or_default().push(title);
        }
        for (namespace, titles) in by_namespace {
            if self.limited.remove(namespace)
                || is_whole
                || !titles.iter().all(|title| self.compile_item(title, false, cluster) == Fit::Served)
            {
                self.compile_namespace(namespace, cluster);
            }
            if self.bytes_used.get(namespace).is_some_and(|used| used.bytes() == 0) {
                self.bytes_used.remove(namespace);
            }
        }

        self.linked.names.update(&mut self.linked.model, self.ledger.as_ref(), &self.base.shared_hosts);
        std::mem::take(&mut self.linked.references)
    }

    /// Reads the endpoints that the model lacks, and those of some Services, or of all. Returns whether any changed.
    pub fn update_endpoints(
        &mut self,
        services: Option<&BTreeSet<(String, String)>>,
        read: &dyn Fn(&ServicePort) -> Endpoints,
    ) -> bool {
        let Linked { model, service_ports, unfilled, .. } = &mut self.linked;
        let prefixes = match services {
            Some(services) => services.iter().map(|(namespace, name)| format!("{namespace}/{name}:")).collect(),
            None => vec![String::new()],
        };
        for prefix in prefixes {
            let keys = service_ports.range(prefix.clone()..).map(|(key, _)| key);
            unfilled.extend(keys.take_while(|key| key.starts_with(&prefix)).cloned());
        }

        let mut has_changed = false;
        for key in std::mem::take(unfilled) {
            let Some(endpoints) = service_ports.get(&key).map(read).map(Arc::new) else { continue };
            has_changed |= model.endpoints.insert(key, endpoints.clone()) != Some(endpoints);
        }
        has_changed
    }

    /// Returns the model as of the last update.
    pub fn model(&self) -> &Model {
        &self.linked.model
    }

    /// Returns whether the model has a backend that the proxy resolves by DNS.
    pub fn has_external_names(&self) -> bool {
        matches!(self.linked.users.keys().next(), Some(Need::ExternalName(_)))
    }

    /// Returns the objects of a kind.
    pub fn items(&self, kind: Kind) -> impl Iterator<Item = &Item> {
        self.titled(kind.title("", "")).map(|(_, item)| item)
    }

    /// Returns the Ingresses and Gateways that need a port.
    pub fn port_users(&self, port: u16) -> Vec<&Item> {
        let gateways = self.base.listeners.get(&port).into_iter().flat_map(|(_, titles)| titles).map(String::as_str);
        let ingresses = self.linked.users.get(&Need::Listener(port)).into_iter().flatten().map(|title| &**title);
        gateways.chain(ingresses).filter_map(|title| self.items.get(title)).collect()
    }

    /// Collects the results for all objects, as of the last update. It compiles nothing.
    pub fn plan(&self) -> Plan {
        let Linked { units, users, names, model, .. } = &self.linked;
        let mut plan = Plan {
            model: model.clone(),
            ledger: names.ledger.joined(&self.base.ports),
            statuses: self.base.statuses.clone(),
            service_writes: self.base.service_writes.clone(),
            ..Plan::default()
        };
        for need in users.keys() {
            match need {
                Need::Backend(service, ports) => plan.services.entry(service.clone()).or_default().extend(ports),
                Need::Input(Input::Content(reference)) => {
                    plan.references.insert(reference.clone(), users.contains_key(&Need::Usable(reference.clone())));
                }
                _ => {}
            }
        }
        for (title, reason, message) in units.values().flat_map(|unit| &unit.problems).chain(names.problems()) {
            if let Some(item) = self.items.get(title) {
                plan.report(item, reason, message);
            }
        }

        let mut gateways = self.base.gateways.clone();
        for (title, unit) in units {
            if let Some(route) = &unit.attached
                && let Some(item) = self.items.get(title)
            {
                gateways.finish_route(&mut plan, item, route, &names.refusals(&unit.sites));
            }
        }
        gateways.finish(&mut plan, &units.get(BASE).map(|unit| names.refusals(&unit.sites)).unwrap_or_default());

        // The base has its objects as they were before their statuses were written.
        for status in &mut plan.statuses {
            if let Some(item) = self.items.get(&*status.item.title()) {
                status.item = item.clone();
            }
        }
        plan
    }

    fn titled(&self, start: String) -> impl Iterator<Item = (&Title, &Item)> {
        self.items.range(Title::from(start.as_str())..).take_while(move |(title, _)| title.starts_with(&start))
    }

    fn compile_base(&mut self, cluster: &dyn Cluster) {
        let mut items =
            Vec::from_iter(self.items.values().filter(|item| !self.is_idle && !Kind::WITH_RULES.contains(&item.kind)));
        items.sort_by_cached_key(|item| item.origin());
        let (base, unit, output) = Base::compile(&items, self.ledger.as_ref(), cluster, &mut self.patterns);

        self.bytes_used = base.bytes_used.clone();
        self.linked.model.settings = base.settings.clone();
        self.base = base;
        self.linked.replace(&BASE.into(), Some((unit, output)));
        self.linked.names.invalidate_claims();
    }

    /// Compiles all its Ingresses and routes, oldest first.
    fn compile_namespace(&mut self, namespace: &str, cluster: &dyn Cluster) {
        let items = Kind::WITH_RULES.iter().flat_map(|kind| self.titled(kind.title(namespace, "")));
        let origins = BTreeSet::from_iter(
            items.filter(|(_, item)| item.value.namespace() == namespace).map(|(_, item)| item.origin()),
        );

        // A host that cannot be closed could fall to any other rule of the namespace, so then none is served.
        for is_left_out in [false, true] {
            let of_base = self.base.bytes_used.get(namespace).cloned().unwrap_or_default();
            self.bytes_used.insert(namespace.to_owned(), of_base);
            let worst = origins.iter().map(|origin| self.compile_item(&origin.title, is_left_out, cluster)).max();
            if worst > Some(Fit::Served) {
                self.limited.insert(namespace.to_owned());
            }
            if worst != Some(Fit::Unclosed) {
                break;
            }
        }
    }

    fn compile_item(&mut self, title: &Title, is_left_out: bool, cluster: &dyn Cluster) -> Fit {
        let Some(item) = self.items.get(title) else { return Fit::Served };
        let (mut unit, output) =
            self.base.compile_item(item, is_left_out, cluster, &mut self.patterns, &mut self.bytes_used);
        // A change of what the first attempt has read may make room again.
        if let Some(attempt) = self.linked.units.get(title).filter(|_| is_left_out) {
            unit.needs.extend(attempt.needs.iter().filter(|need| matches!(need, Need::Input(_))).cloned());
        }

        let fit = match (output.is_limited, output.is_unclosed) {
            (false, _) => Fit::Served,
            (true, false) => Fit::Closed,
            (true, true) => Fit::Unclosed,
        };
        self.linked.replace(title, Some((unit, output)));
        fit
    }
}

fn unit_of(kind: Kind, title: &Title) -> Title {
    if Kind::WITH_RULES.contains(&kind) { title.clone() } else { BASE.into() }
}
