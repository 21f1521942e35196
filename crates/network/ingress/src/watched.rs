//! Watches the objects that routing reads, each kind only once it is needed, and compiles them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use coracle_api_meta::Gvr;
use coracle_api_types::Object;
use coracle_api_types::k8s_openapi::api::core::v1::{Namespace, Service};
use coracle_client::{Api, Change, Client, DynamicApi, Informer, ListParams};
use coracle_json::Value;
use coracle_plan_routes::class::Classes;
use coracle_plan_routes::{Cluster, Compiler, Content, Input, Item, Kind, Known, Ledger, Reference};
use coracle_tasks::{Task, locked};
use coracle_well_known::names;
use tokio::sync::Notify;
use tokio::time::Instant;
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::contents::Contents;
use crate::kept::Kept;
use crate::tree::Tree;

/// On the ledger's ConfigMap: the installed resources of the Gateway API, as `VERSION/RESOURCE,...`.
pub(crate) const RESOURCES_ANNOTATION: &str = names::LEDGER_GATEWAY_RESOURCES;
/// On the ledger's ConfigMap: changes when another Secret becomes readable for nodes.
pub(crate) const SECRETS_ANNOTATION: &str = names::LEDGER_SECRETS;
/// How long a plan is held back for Secrets that have not been read: the first, which replaces a working one, and others.
const FIRST_WAIT_MAX: Duration = Duration::from_secs(60);
const WAIT_MAX: Duration = Duration::from_secs(1);

/// Namespace and name.
pub(crate) type Key = (String, String);

/// What changed since the loop last looked.
#[derive(Default)]
pub(crate) struct Pending {
    /// Whether the plan or the statuses may have changed.
    pub objects: bool,
    pub services: bool,
    items: BTreeSet<(Kind, Key)>,
    pub inputs: BTreeSet<Input>,
    /// The Services whose EndpointSlices changed.
    pub endpoints: BTreeSet<Key>,
}

/// Collects the changes of all sources for one loop.
#[derive(Default)]
pub(crate) struct Wake {
    pending: Mutex<Pending>,
    notify: Notify,
}

/// An informer that runs until it is dropped.
pub(crate) struct Source<K> {
    pub informer: Informer<K>,
    _stop: DropGuard,
}

pub(crate) struct Watched {
    pub client: Client,
    pub wake: Arc<Wake>,
    /// The ledger's ConfigMap.
    state: Source<Tree>,
    /// The version of it that the last plan was made from.
    pub compiled_state: Option<Arc<Value>>,
    /// Each with its version.
    kinds: BTreeMap<Kind, (String, Source<Tree>)>,
    /// Once set it stays, so that the statuses of routes are cleared after the last Gateway.
    has_had_gateway: bool,
    pub services: Option<Source<Service>>,
    namespaces: Option<Source<Namespace>>,
    contents: Contents,
    pub compiler: Compiler,
    /// Whether the compiler has had the lists of all `kinds`, and needs only their changes.
    is_listed: bool,
    /// Whether the compiler's results may be used.
    pub is_settled: bool,
    has_planned: bool,
    /// When the plan is no longer held back.
    deadline: Option<Instant>,
    is_overdue: bool,
}

impl Wake {
    pub fn add(&self, change: impl FnOnce(&mut Pending)) {
        change(&mut locked(&self.pending));
        self.notify.notify_one();
    }
}

impl<K: Object> Source<K> {
    /// Watches all objects, or the one of that name. `note` records a change.
    pub fn start(
        api: Api<K>,
        name: Option<&str>,
        wake: &Arc<Wake>,
        note: impl Fn(&Change<K>, &mut Pending) + Send + 'static,
    ) -> Self {
        let stop = CancellationToken::new();
        let params =
            ListParams::default().fields(&name.map(|name| format!("metadata.name={name}")).unwrap_or_default());
        let informer = Informer::start(api, params, stop.clone());
        let synced = informer.clone();
        let mut changes = informer.subscribe();
        let wake = wake.clone();
        let forward = async move {
            synced.wait_synced().await;
            wake.add(|pending| pending.objects = true);
            loop {
                let changes = changes.next().await;
                wake.add(|pending| changes.iter().for_each(|change| note(change, pending)));
            }
        };
        Task::until("Ingress changes", &stop, forward).spawn();
        Source { informer, _stop: stop.drop_guard() }
    }
}

impl Source<Tree> {
    pub fn of(api: DynamicApi, name: Option<&str>, wake: &Arc<Wake>) -> Self {
        Source::start(api.into(), name, wake, |_, pending| pending.objects = true)
    }

    fn of_kind(api: DynamicApi, kind: Kind, wake: &Arc<Wake>) -> Self {
        Source::start(api.into(), None, wake, move |change, pending| {
            pending.items.insert((kind, (change.key.namespace.clone(), change.key.name.clone())));
        })
    }
}

impl Watched {
    pub fn start(client: &Client, kept: Kept) -> Self {
        let wake = Arc::<Wake>::default();
        Watched {
            state: Source::of(state_api(client), Some(Ledger::NAME), &wake),
            client: client.clone(),
            wake,
            compiled_state: None,
            kinds: BTreeMap::new(),
            has_had_gateway: false,
            services: None,
            namespaces: None,
            contents: Contents::new(kept),
            compiler: Compiler::default(),
            is_listed: false,
            is_settled: false,
            has_planned: false,
            deadline: None,
            is_overdue: false,
        }
    }

    /// Waits for changes, and tells the compiler of them. Cancel safe.
    pub async fn changed(&mut self) -> Pending {
        let is_due = tokio::select! {
            () = self.wake.notify.notified() => false,
            () = tokio::time::sleep_until(self.deadline.unwrap_or_else(Instant::now)), if self.deadline.is_some() => true,
        };
        if is_due {
            (self.deadline, self.is_overdue) = (None, true);
        }
        let mut pending = std::mem::take(&mut *locked(&self.wake.pending));
        pending.objects |= is_due || !pending.items.is_empty();

        for (kind, (namespace, name)) in &pending.items {
            match self.kinds.get(kind).and_then(|(_, source)| source.informer.get(namespace, name)) {
                Some(tree) => self.compiler.set(Item { kind: *kind, value: tree.value.clone() }),
                None => self.compiler.remove(*kind, namespace, name),
            }
        }
        for input in std::mem::take(&mut pending.inputs) {
            if let Input::Content(reference) = &input {
                self.contents.unread.remove(reference);
            }
            pending.objects |= self.compiler.touch(input);
        }
        pending
    }

    fn state(&self) -> Option<Arc<Value>> {
        self.state.informer.get(Ledger::NAMESPACE, Ledger::NAME).map(|tree| tree.value.clone())
    }

    /// Returns the classes, or `None` until all objects have been listed. `resources` is as in [`RESOURCES_ANNOTATION`],
    /// which is used if it is `None`.
    pub fn list(&mut self, resources: Option<&str>) -> Option<Vec<Item>> {
        let is_synced = self.state.informer.is_synced();
        let state = self.state().unwrap_or_default();
        let annotation = |name: &str| state["metadata"]["annotations"][name].as_str().unwrap_or_default();
        let resources = resources.unwrap_or(annotation(RESOURCES_ANNOTATION));
        self.contents
            .hint
            .send_if_modified(|hint| std::mem::replace(hint, annotation(SECRETS_ANNOTATION).to_owned()) != *hint);
        for kind in Kind::ALL {
            let installed = resources.split(',').find_map(|entry| entry.strip_suffix(kind.plural())?.strip_suffix('/'));
            let version = match kind {
                Kind::IngressClass | Kind::Ingress => Some("v1"),
                Kind::GatewayClass | Kind::Gateway => installed,
                _ => installed.filter(|_| self.has_had_gateway),
            };
            if version != self.kinds.get(&kind).map(|(version, _)| version.as_str()) {
                let start = |version: &str| {
                    let api = DynamicApi::all(&self.client, &Gvr::new(kind.group(), version, kind.plural()));
                    (kind, (version.to_owned(), Source::of_kind(api, kind, &self.wake)))
                };
                let started = version.map(start);
                self.kinds.remove(&kind);
                self.kinds.extend(started);
                self.is_listed = false;
            }
        }
        if !is_synced || self.kinds.values().any(|(_, source)| !source.informer.is_synced()) {
            return None;
        }
        let of_kind = |(&kind, (_, source)): (&Kind, &(String, Source<Tree>))| {
            source.informer.list().into_iter().map(move |tree| Item { kind, value: tree.value.clone() })
        };
        if !std::mem::replace(&mut self.is_listed, true) {
            self.compiler.set_all(self.kinds.iter().flat_map(of_kind));
        }

        let classes = Vec::from_iter(
            self.compiler.items(Kind::IngressClass).chain(self.compiler.items(Kind::GatewayClass)).cloned(),
        );
        if !self.has_had_gateway && self.serves(&Classes::new(&classes), Kind::Gateway) {
            self.has_had_gateway = true;
            return self.list(Some(resources));
        }
        Some(classes)
    }

    fn serves(&self, classes: &Classes<'_>, kind: Kind) -> bool {
        self.compiler.items(kind).any(|item| classes.serves(item))
    }

    /// Returns the API of an object's resource.
    pub fn api(&self, kind: Kind, namespace: &str) -> Option<DynamicApi> {
        let (version, _) = self.kinds.get(&kind)?;
        Some(DynamicApi::namespaced(&self.client, &Gvr::new(kind.group(), version, kind.plural()), namespace))
    }

    /// Updates the compiler. Returns false until what the objects refer to has been read. `classes` is `None` on a node
    /// that serves nothing.
    pub fn compile(&mut self, classes: Option<&Classes<'_>>) -> bool {
        self.compiler.set_idle(classes.is_none());
        if !self.watch_referents(classes) {
            return false;
        }
        let state = self.state();
        if state.as_ref().map(Arc::as_ptr) != self.compiled_state.as_ref().map(Arc::as_ptr) {
            self.compiler.set_ledger(state.as_deref().map(Ledger::of));
            self.compiled_state = state;
        }

        let mut compiler = std::mem::take(&mut self.compiler);
        let mut update = || compiler.update(&*self);
        // A cluster without Ingresses and Gateways needs no further thread.
        let references = if self.services.is_some() { coracle_tasks::blocking(update) } else { update() };
        self.compiler = compiler;
        self.contents.watch(&self.client, &references, &self.wake);
        self.contents.save();

        self.is_settled = std::mem::take(&mut self.is_overdue) || self.contents.unread.is_empty();
        if self.is_settled {
            self.has_planned = true;
            self.deadline = None;
        } else {
            let wait = if self.has_planned { WAIT_MAX } else { FIRST_WAIT_MAX };
            self.deadline.get_or_insert_with(|| Instant::now() + wait);
        }
        self.is_settled
    }

    /// Returns whether the Services and Namespaces that are needed have been listed.
    fn watch_referents(&mut self, classes: Option<&Classes<'_>>) -> bool {
        let has_gateway = classes.is_some_and(|classes| self.serves(classes, Kind::Gateway));
        // Another controller's Gateway may still have a Service of ours.
        let has_any_gateway = self.compiler.items(Kind::Gateway).next().is_some();
        let needs_services = classes.is_some_and(|classes| has_any_gateway || self.serves(classes, Kind::Ingress));
        if needs_services != self.services.is_some() || has_gateway != self.namespaces.is_some() {
            self.compiler.invalidate();
        }

        let client = &self.client;
        let wake = &self.wake;
        let services = || {
            Source::start(Api::all(client), None, wake, |change: &Change<Service>, pending| {
                pending.services = true;
                pending.inputs.insert(Input::Service(change.key.namespace.clone(), change.key.name.clone()));
            })
        };
        let namespaces = || {
            Source::start(Api::all(client), None, wake, |change: &Change<Namespace>, pending| {
                pending.inputs.insert(Input::Namespace(change.key.name.clone()));
            })
        };
        keep(&mut self.services, needs_services, services) & keep(&mut self.namespaces, has_gateway, namespaces)
    }
}

/// Starts or stops a source. Returns false while it is wanted and has not been listed.
pub(crate) fn keep<K: Object>(
    source: &mut Option<Source<K>>,
    is_wanted: bool,
    start: impl FnOnce() -> Source<K>,
) -> bool {
    *source = is_wanted.then(|| source.take().unwrap_or_else(start));
    source.as_ref().is_none_or(|source| source.informer.is_synced())
}

pub(crate) fn state_api(client: &Client) -> DynamicApi {
    DynamicApi::namespaced(client, &Gvr::new("", "v1", "configmaps"), Ledger::NAMESPACE)
}

impl Cluster for Watched {
    fn service(&self, namespace: &str, name: &str) -> Known<Arc<Service>> {
        let service = self.services.as_ref().and_then(|services| services.informer.get(namespace, name));
        service.map_or(Known::Missing, Known::Found)
    }

    fn content(&self, reference: &Reference) -> Known<Arc<Content>> {
        self.contents.get(reference)
    }

    fn namespace_labels(&self, name: &str) -> Known<BTreeMap<String, String>> {
        let namespace = self.namespaces.as_ref().and_then(|namespaces| namespaces.informer.get("", name));
        namespace
            .map_or(Known::Missing, |namespace| Known::Found(namespace.metadata.labels.clone().unwrap_or_default()))
    }
}
