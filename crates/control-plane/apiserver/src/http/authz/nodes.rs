//! Which objects lead to which nodes: through pods, claims, volumes and attachments. Kept from request to request; only
//! what changed since is read again. Source: `plugin/pkg/auth/authorizer/node/graph.go`.

use std::collections::HashMap;
use std::hash::Hash;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use coracle_api_access::node::{self, Paths};
use coracle_api_meta::Value;
use coracle_api_meta::object::ObjectExt;
use coracle_store::{Entry, Revision, Store, Watch};

/// `resource`, `namespace`, `name`.
type Place = (String, String, String);

/// What an object leads to.
#[derive(Default, PartialEq)]
struct Lead {
    node: String,
    /// That a volume is bound to.
    claim: Option<Place>,
    places: Vec<Place>,
}

type Read = fn(&Value) -> Lead;

#[derive(Default)]
struct Collection {
    /// What comes next; without it all is read again.
    watch: Option<Watch>,
    /// By name, with the revision that each was read at.
    leads: HashMap<Arc<str>, (Revision, Lead)>,
}

/// How many objects lead from one thing to another.
type Ways<Start> = HashMap<Start, HashMap<Place, usize>>;

#[derive(Default)]
struct Reach {
    /// By node.
    nodes: Ways<String>,
    /// From what volumes lead to, to the claims that they are bound to.
    claims: Ways<Place>,
}

#[derive(Default)]
struct State {
    collections: HashMap<&'static str, Collection>,
    reach: Reach,
}

/// The objects that each node reaches.
#[derive(Default)]
pub(super) struct Graph(Mutex<State>);

/// Collections whose objects lead to nodes or to claims, and what reads them. Which claim a volume is for, the volume says:
/// anybody may write a claim.
const SOURCES: [(&str, Read); 4] = [
    ("pods", of_pod),
    ("storage.k8s.io/volumeattachments", of_attachment),
    ("resource.k8s.io/resourceslices", of_slice),
    (VOLUMES, of_volume),
];
const VOLUMES: &str = "persistentvolumes";
const CLAIMS: &str = "persistentvolumeclaims";
const MIRROR_POD: &str = "kubernetes.io/config.mirror";

fn place(resource: &str, namespace: &str, name: &str) -> Place {
    (resource.to_owned(), namespace.to_owned(), name.to_owned())
}

fn of_pod(pod: &Value) -> Lead {
    let namespace = pod.namespace();
    let mut places = vec![place("pods", namespace, pod.name())];
    // Nodes make mirror pods themselves: these give no rights.
    if pod.annotations().is_none_or(|all| !all.contains_key(MIRROR_POD)) {
        places.extend(node::references(pod).into_iter().map(|(resource, name)| place(resource, namespace, name)));
        let volumes = pod.at(&["spec", "volumes"]).and_then(Value::as_array).into_iter().flatten();
        let ephemeral = volumes.filter(|volume| volume.get("ephemeral").is_some_and(Value::is_object));
        let claim = |volume: &Value| format!("{}-{}", pod.name(), volume.str_at(&["name"]));
        places.extend(ephemeral.map(|volume| place(CLAIMS, namespace, &claim(volume))));
    }
    Lead { node: pod.str_at(&["spec", "nodeName"]).to_owned(), places, ..Lead::default() }
}

fn of_attachment(attachment: &Value) -> Lead {
    let places = vec![place("volumeattachments", "", attachment.name())];
    Lead { node: attachment.str_at(&["spec", "nodeName"]).to_owned(), places, ..Lead::default() }
}

fn of_slice(slice: &Value) -> Lead {
    let places = vec![place("resourceslices", "", slice.name())];
    Lead { node: slice.str_at(&["spec", "nodeName"]).to_owned(), places, ..Lead::default() }
}

/// A volume and the secrets that nodes need for it. Source: `VisitPVSecretNames`.
fn of_volume(volume: &Value) -> Lead {
    let claim = volume.str_at(&["spec", "claimRef", "namespace"]);
    let name = volume.str_at(&["spec", "claimRef", "name"]);
    if name.is_empty() {
        return Lead::default();
    }
    let mut places = vec![place(VOLUMES, "", volume.name())];
    let mut secret = |namespace: &str, name: &str| {
        if !name.is_empty() {
            places.push(place("secrets", if namespace.is_empty() { claim } else { namespace }, name));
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
    Lead { claim: Some(place(CLAIMS, claim, name)), places, ..Lead::default() }
}

impl Graph {
    /// The graph of what the store holds now.
    pub(super) fn of(&self, store: &dyn Store) -> Asked<'_> {
        let mut state = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let State { collections, reach } = &mut *state;
        for (name, read) in SOURCES {
            collections.entry(name).or_default().refresh(store, name, read, reach);
        }
        Asked(state)
    }
}

impl Collection {
    /// Reads what was written since.
    fn refresh(&mut self, store: &dyn Store, name: &str, read: Read, reach: &mut Reach) {
        while let Some(Ok(batch)) = self.watch.as_mut().map(Watch::now) {
            if batch.events.is_empty() {
                return;
            }
            for event in &batch.events {
                let lead = event.entry.as_deref().map(|entry| read_entry(entry, read));
                self.put(&event.name, event.revision, lead, reach);
            }
        }
        // At first, and when more happened than the store remembers.
        self.watch = store.watch(name, "", store.local_revision()).ok();
        for (_, lead) in std::mem::take(&mut self.leads).into_values() {
            reach.count(&lead, false);
        }
        for entry in store.local_range(name, "") {
            self.put(&Arc::from(entry.name()), entry.modified, Some(read_entry(&entry, read)), reach);
        }
    }

    /// Notes what an object leads to at a revision, `None` when it is gone.
    fn put(&mut self, name: &Arc<str>, revision: Revision, lead: Option<Lead>, reach: &mut Reach) {
        if self.leads.get(name).is_some_and(|(known, _)| *known >= revision) {
            return;
        }
        let old = self.leads.remove(name).map(|(_, lead)| lead);
        if old != lead {
            old.iter().for_each(|old| reach.count(old, false));
            lead.iter().for_each(|lead| reach.count(lead, true));
        }
        if let Some(lead) = lead {
            self.leads.insert(Arc::clone(name), (revision, lead));
        }
    }
}

fn read_entry(entry: &Entry, read: Read) -> Lead {
    read(&Value::read(&entry.value).unwrap_or_default())
}

fn count<Start: Eq + Hash + Clone>(ways: &mut Ways<Start>, from: &Start, to: &Place, is_there: bool) {
    if is_there {
        *ways.entry(from.clone()).or_default().entry(to.clone()).or_default() += 1;
        return;
    }
    let Some(own) = ways.get_mut(from) else { return };
    if let Some(times) = own.get_mut(to) {
        *times -= 1;
        if *times == 0 {
            own.remove(to);
        }
    }
    if own.is_empty() {
        ways.remove(from);
    }
}

impl Reach {
    /// Adds what an object leads to, or takes it away.
    fn count(&mut self, lead: &Lead, is_there: bool) {
        for place in &lead.places {
            match &lead.claim {
                Some(claim) => count(&mut self.claims, place, claim, is_there),
                None if !lead.node.is_empty() => count(&mut self.nodes, &lead.node, place, is_there),
                None => {}
            }
        }
    }

    fn leads(&self, node: &str, place: &Place) -> bool {
        let Some(known) = self.nodes.get(node) else { return false };
        known.contains_key(place)
            || self.claims.get(place).is_some_and(|claims| claims.keys().any(|claim| known.contains_key(claim)))
    }
}

/// The graph, while it is asked.
pub(super) struct Asked<'a>(MutexGuard<'a, State>);

impl Paths for Asked<'_> {
    fn lead(&self, node: &str, resource: &str, namespace: &str, name: &str) -> bool {
        self.0.reach.leads(node, &place(resource, namespace, name))
    }
}

#[cfg(test)]
mod tests {
    use coracle_json::json;

    use super::*;

    /// Nothing is left behind, however often things change.
    #[test]
    fn paths_come_and_go_with_their_objects() {
        let (mut pods, mut volumes, mut reach) = (Collection::default(), Collection::default(), Reach::default());
        let pod = |name: &str, node: &str| {
            of_pod(&json!({"metadata": {"name": name, "namespace": "n"}, "spec": {"nodeName": node, "volumes": [
                {"name": "a", "secret": {"secretName": "s"}}, {"name": "b", "secret": {"secretName": "s"}},
                {"name": "c", "persistentVolumeClaim": {"claimName": "c"}}]}}))
        };
        let volume = |claim: &str| {
            of_volume(&json!({"metadata": {"name": "v"}, "spec": {"claimRef": {"namespace": "n", "name": claim},
                "csi": {"nodeStageSecretRef": {"namespace": "x", "name": "stage"}}}}))
        };
        let (secret, stage) = (place("secrets", "n", "s"), place("secrets", "x", "stage"));
        let (one, two, own): (Arc<str>, Arc<str>, Arc<str>) = ("n/one".into(), "n/two".into(), "v".into());
        pods.put(&one, Revision(1), Some(pod("one", "")), &mut reach);
        assert!(!reach.leads("", &secret), "it runs nowhere yet");
        pods.put(&one, Revision(2), Some(pod("one", "a")), &mut reach);
        pods.put(&two, Revision(3), Some(pod("two", "a")), &mut reach);
        volumes.put(&own, Revision(4), Some(volume("c")), &mut reach);
        assert!(reach.leads("a", &secret) && reach.leads("a", &stage) && !reach.leads("b", &stage));
        pods.put(&one, Revision(5), None, &mut reach);
        assert!(reach.leads("a", &secret) && reach.leads("a", &stage), "the other pod still leads there");
        volumes.put(&own, Revision(6), Some(volume("other")), &mut reach);
        assert!(!reach.leads("a", &stage));
        pods.put(&two, Revision(2), None, &mut reach);
        assert!(reach.leads("a", &secret), "what is older than what is known changes nothing");
        pods.put(&two, Revision(7), None, &mut reach);
        volumes.put(&own, Revision(8), None, &mut reach);
        assert!(reach.nodes.is_empty() && reach.claims.is_empty());
    }
}
