//! The Node authorizer's graph: the objects that each node reaches through pods, PVCs, PVs and VolumeAttachments. The
//! pods of a node are looked up in the store's index, and only when a decision depends on them. The rest is updated
//! incrementally from watches.
//! Source: `plugin/pkg/auth/authorizer/node/graph.go`.

use std::collections::HashMap;
use std::hash::Hash;
use std::sync::{Arc, Mutex, PoisonError};

use coracle_api_access::node::{self, NodeGraph};
use coracle_api_meta::Value;
use coracle_api_meta::object::ObjectExt;
use coracle_store::{Entry, Range, Revision, Store, Watch};

use super::routes::RouteRules;
use crate::storage::entry_cache::EntryCache;
use crate::storage::selection::on_node;

/// The resource, namespace and name of an object.
type ObjectId = (String, String, String);

/// The edges that one object contributes.
#[derive(Default, PartialEq)]
struct Edges {
    node: String,
    /// The PVC that a PV is bound to, or the Ingress or Gateway itself.
    claim: Option<ObjectId>,
    targets: Vec<ObjectId>,
}

type Read<'a> = &'a dyn Fn(&Value) -> Edges;

#[derive(Default)]
struct Collection {
    /// `None` forces a relist.
    watch: Option<Watch>,
    /// By object key, with the revision that each was read at.
    objects: HashMap<Arc<str>, (Revision, Edges)>,
}

/// The number of objects that contribute each edge.
type EdgeCounts<Start> = HashMap<Start, HashMap<ObjectId, usize>>;

#[derive(Default)]
struct Reachability {
    /// Edges from nodes.
    nodes: EdgeCounts<String>,
    /// Edges from PVs and their Secrets to the bound PVCs.
    claims: EdgeCounts<ObjectId>,
}

#[derive(Default)]
struct State {
    collections: HashMap<&'static str, Collection>,
    reachability: Reachability,
    /// Edges from Secrets and ConfigMaps to the objects of [`RouteRules::collections`] that name them.
    routes: Reachability,
}

/// The objects that each node can reach.
#[derive(Default)]
pub(super) struct Graph(Mutex<State>);

/// The collections other than pods that contribute edges, with their parsers. A binding is read from the PV, because any
/// user may write a PVC.
const SOURCES: [(&str, fn(&Value) -> Edges); 4] = [
    ("storage.k8s.io/volumeattachments", of_attachment),
    ("resource.k8s.io/resourceslices", of_slice),
    ("certificates.k8s.io/podcertificaterequests", of_certificate_request),
    (VOLUMES, of_volume),
];
const VOLUMES: &str = "persistentvolumes";
const CLAIMS: &str = "persistentvolumeclaims";
const MIRROR_POD: &str = "kubernetes.io/config.mirror";

fn object_id(resource: &str, namespace: &str, name: &str) -> ObjectId {
    (resource.to_owned(), namespace.to_owned(), name.to_owned())
}

fn of_pod(pod: &Value) -> Edges {
    let namespace = pod.namespace();
    let mut targets = vec![object_id("pods", namespace, pod.name())];
    // Nodes create mirror pods themselves, so these grant no access.
    if pod.annotations().is_none_or(|all| !all.contains_key(MIRROR_POD)) {
        targets.extend(node::references(pod).into_iter().map(|(resource, name)| object_id(resource, namespace, name)));
        let volumes = pod.at(&["spec", "volumes"]).and_then(Value::as_array).into_iter().flatten();
        let ephemeral = volumes.filter(|volume| volume.get("ephemeral").is_some_and(Value::is_object));
        let claim = |volume: &Value| format!("{}-{}", pod.name(), volume.str_at(&["name"]));
        targets.extend(ephemeral.map(|volume| object_id(CLAIMS, namespace, &claim(volume))));
    }
    targets.shrink_to_fit();
    Edges { node: pod.str_at(&["spec", "nodeName"]).to_owned(), targets, ..Edges::default() }
}

fn of_attachment(attachment: &Value) -> Edges {
    let targets = vec![object_id("volumeattachments", "", attachment.name())];
    Edges { node: attachment.str_at(&["spec", "nodeName"]).to_owned(), targets, ..Edges::default() }
}

fn of_slice(slice: &Value) -> Edges {
    let targets = vec![object_id("resourceslices", "", slice.name())];
    Edges { node: slice.str_at(&["spec", "nodeName"]).to_owned(), targets, ..Edges::default() }
}

fn of_certificate_request(request: &Value) -> Edges {
    let targets = vec![object_id("podcertificaterequests", request.namespace(), request.name())];
    Edges { node: request.str_at(&["spec", "nodeName"]).to_owned(), targets, ..Edges::default() }
}

/// Returns the edges to a PV and to the Secrets that nodes need to mount it. Source: `VisitPVSecretNames`.
fn of_volume(volume: &Value) -> Edges {
    let claim = volume.str_at(&["spec", "claimRef", "namespace"]);
    let name = volume.str_at(&["spec", "claimRef", "name"]);
    if name.is_empty() {
        return Edges::default();
    }
    let mut targets = vec![object_id(VOLUMES, "", volume.name())];
    let mut secret = |namespace: &str, name: &str| {
        if !name.is_empty() {
            targets.push(object_id("secrets", if namespace.is_empty() { claim } else { namespace }, name));
        }
    };
    for source in ["cephfs", "cinder", "flexVolume", "rbd", "scaleIO", "iscsi", "storageos", "csi"] {
        for field in ["secretRef", "nodePublishSecretRef", "nodeStageSecretRef", "nodeExpandSecretRef"] {
            let given = |part| volume.str_at(&["spec", source, field, part]);
            secret(given("namespace"), given("name"));
        }
    }
    let azure = |part| volume.str_at(&["spec", "azureFile", part]);
    secret(azure("secretNamespace"), azure("secretName"));
    Edges { claim: Some(object_id(CLAIMS, claim, name)), targets, ..Edges::default() }
}

fn of_route(rules: &RouteRules, collection: &str, object: &Value) -> Edges {
    let targets = (rules.references)(object).into_iter();
    let targets = Vec::from_iter(targets.map(|(resource, namespace, name)| (resource.to_owned(), namespace, name)));
    let claim = (!targets.is_empty()).then(|| object_id(collection, object.namespace(), object.name()));
    Edges { claim, targets, ..Edges::default() }
}

impl Graph {
    /// Returns the graph as of the store's state at each query.
    pub(super) fn of<'a>(&'a self, store: &'a dyn Store) -> CurrentGraph<'a> {
        CurrentGraph { graph: self, store }
    }

    /// Applies the changes since the last query, to the collections that a query has needed.
    pub(super) fn catch_up(&self, store: &dyn Store, rules: Option<&RouteRules>) {
        let mut state = coracle_tasks::locked(&self.0);
        let State { collections, reachability, routes } = &mut *state;
        for (name, collection) in collections {
            if let Some((_, read)) = SOURCES.iter().find(|(source, _)| source == name) {
                collection.refresh(store, name, read, reachability);
            } else if let Some(rules) = rules {
                collection.refresh(store, name, &|object| of_route(rules, name, object), routes);
            }
        }
    }

    /// Returns the Ingresses, Gateways and the like that name an object, each with its collection.
    pub(super) fn referrers(
        &self,
        store: &dyn Store,
        rules: &RouteRules,
        resource: &str,
        namespace: &str,
        name: &str,
    ) -> Vec<ObjectId> {
        let mut state = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let State { collections, routes, .. } = &mut *state;
        for &collection in rules.collections {
            let read = |object: &Value| of_route(rules, collection, object);
            collections.entry(collection).or_default().refresh(store, collection, &read, routes);
        }
        let referrers = routes.claims.get(&object_id(resource, namespace, name));
        referrers.into_iter().flat_map(HashMap::keys).cloned().collect()
    }
}

impl Collection {
    /// Applies the changes since the last refresh.
    fn refresh(&mut self, store: &dyn Store, name: &str, read: Read<'_>, reachability: &mut Reachability) {
        while let Some(Ok(batch)) = self.watch.as_mut().map(Watch::try_next) {
            if batch.events.is_empty() {
                return;
            }
            for event in &batch.events {
                let edges = event.entry.as_deref().map(|entry| read_entry(entry, read));
                self.put(&event.name, event.revision, edges, reachability);
            }
        }
        // Relist on first use, and when the watch has fallen behind compaction.
        self.watch = store.watch(name, "", store.local_revision()).ok();
        for (_, edges) in std::mem::take(&mut self.objects).into_values() {
            reachability.count(&edges, false);
        }
        for entry in store.local_range(name, "") {
            self.put(&Arc::from(entry.name()), entry.modified, Some(read_entry(&entry, read)), reachability);
        }
    }

    /// Sets an object's edges as of `revision`. `None` means it was deleted.
    fn put(&mut self, name: &Arc<str>, revision: Revision, edges: Option<Edges>, reachability: &mut Reachability) {
        if self.objects.get(name).is_some_and(|(seen, _)| *seen >= revision) {
            return;
        }
        let old = self.objects.remove(name).map(|(_, edges)| edges);
        if old != edges {
            old.iter().for_each(|old| reachability.count(old, false));
            edges.iter().for_each(|edges| reachability.count(edges, true));
        }
        if let Some(edges) = edges {
            self.objects.insert(Arc::clone(name), (revision, edges));
        }
    }
}

fn read_entry(entry: &Entry, read: Read<'_>) -> Edges {
    read(&Value::read(&entry.value).unwrap_or_default())
}

fn count<Start: Eq + Hash + Clone>(counts: &mut EdgeCounts<Start>, from: &Start, to: &ObjectId, is_added: bool) {
    if is_added {
        *counts.entry(from.clone()).or_default().entry(to.clone()).or_default() += 1;
        return;
    }
    let Some(targets) = counts.get_mut(from) else { return };
    if let Some(references) = targets.get_mut(to) {
        *references -= 1;
        if *references == 0 {
            targets.remove(to);
        }
    }
    if targets.is_empty() {
        counts.remove(from);
    }
}

impl Reachability {
    /// Adds or removes an object's edges.
    fn count(&mut self, edges: &Edges, is_added: bool) {
        for object_id in &edges.targets {
            match &edges.claim {
                Some(claim) => count(&mut self.claims, object_id, claim, is_added),
                None if !edges.node.is_empty() => count(&mut self.nodes, &edges.node, object_id, is_added),
                None => {}
            }
        }
    }

    /// `pods` may include some of other nodes.
    fn reaches(&self, node: &str, pods: &[Arc<Edges>], object_id: &ObjectId) -> bool {
        let of_pods = pods.iter().filter(|pod| !node.is_empty() && pod.node == node).flat_map(|pod| &pod.targets);
        let claims = self.claims.get(object_id);
        let mut targets = of_pods.chain(self.nodes.get(node).into_iter().flat_map(HashMap::keys));
        targets.any(|target| target == object_id || claims.is_some_and(|claims| claims.contains_key(target)))
    }
}

/// Answers queries from the graph and the store.
pub(super) struct CurrentGraph<'a> {
    graph: &'a Graph,
    store: &'a dyn Store,
}

impl NodeGraph for CurrentGraph<'_> {
    fn has_path(&self, node: &str, resource: &str, namespace: &str, name: &str) -> bool {
        let range = Range { collection: "pods".into(), indexed: Some(on_node(node)), ..Range::default() };
        let Ok(page) = self.store.local_page(&range) else { return false };
        let pods: Vec<Arc<Edges>> = page.entries.iter().map(|entry| EntryCache::derived(entry, of_pod)).collect();
        let mut state = self.graph.0.lock().unwrap_or_else(PoisonError::into_inner);
        let State { collections, reachability, .. } = &mut *state;
        for (name, read) in SOURCES {
            collections.entry(name).or_default().refresh(self.store, name, &read, reachability);
        }
        reachability.reaches(node, &pods, &object_id(resource, namespace, name))
    }
}

#[cfg(test)]
mod tests {
    use coracle_json::json;

    use super::*;

    /// No edges remain once all objects are deleted.
    #[test]
    fn edges_follow_their_objects() {
        let mut volumes = Collection::default();
        let mut reachability = Reachability::default();
        let pod = |name: &str, node: &str| {
            of_pod(&json!({"metadata": {"name": name, "namespace": "n"}, "spec": {"nodeName": node, "volumes": [
                {"name": "a", "secret": {"secretName": "s"}}, {"name": "b", "secret": {"secretName": "s"}},
                {"name": "c", "persistentVolumeClaim": {"claimName": "c"}}]}}))
        };
        let volume = |claim: &str| {
            of_volume(&json!({"metadata": {"name": "v"}, "spec": {"claimRef": {"namespace": "n", "name": claim},
                "csi": {"nodeStageSecretRef": {"namespace": "x", "name": "stage"}}}}))
        };
        let secret = object_id("secrets", "n", "s");
        let stage = object_id("secrets", "x", "stage");
        let pods = [pod("one", ""), pod("two", "a")].map(Arc::new);
        let pv = Arc::<str>::from("v");
        volumes.put(&pv, Revision(4), Some(volume("c")), &mut reachability);
        assert!(!reachability.reaches("", &pods, &secret), "the pod is not scheduled");
        assert!(reachability.reaches("a", &pods, &secret) && reachability.reaches("a", &pods, &stage));
        assert!(!reachability.reaches("b", &pods, &stage) && !reachability.reaches("a", &[], &stage));
        volumes.put(&pv, Revision(2), None, &mut reachability);
        assert!(reachability.reaches("a", &pods, &stage), "stale revisions are ignored");
        volumes.put(&pv, Revision(6), Some(volume("other")), &mut reachability);
        assert!(!reachability.reaches("a", &pods, &stage));
        volumes.put(&pv, Revision(8), None, &mut reachability);
        assert!(reachability.nodes.is_empty() && reachability.claims.is_empty());
    }
}
