//! Finds the objects outside of a namespace that belong with it.
//!
//! The search begins with the namespace's objects and with what exists for its sake, and follows their references. What it finds
//! is restored, or else named. A tenant can write any reference, so a reference restores only what has no effect by itself.

mod references;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use coracle_api_meta::LabelSelector;
use coracle_api_meta::object::ObjectExt as _;
use coracle_json::Value;
use coracle_plan_recreate::{owners, remove};

use crate::item::{Item, Key, NAMESPACES, NODES, PODS, REPLICA_SETS, VOLUMES};
use crate::snapshots::{CONTENTS, SNAPSHOTS};

/// The collection of CRDs.
pub const CRDS: &str = "apiextensions.k8s.io/customresourcedefinitions";
pub(crate) const BINDINGS: &str = "rbac.authorization.k8s.io/clusterrolebindings";
const ROLES: &str = "rbac.authorization.k8s.io/clusterroles";
pub(crate) const RBAC: &str = "rbac.authorization.k8s.io/";
/// Their objects describe machines, or follow from other objects.
const DERIVED: [&str; 13] = [
    NODES,
    PODS,
    REPLICA_SETS,
    VOLUMES,
    CONTENTS,
    "apps/controllerrevisions",
    "certificates.k8s.io/certificatesigningrequests",
    "discovery.k8s.io/endpointslices",
    "endpoints",
    "groupsnapshot.storage.k8s.io/volumegroupsnapshotcontents",
    "networking.k8s.io/ipaddresses",
    "resource.k8s.io/resourceslices",
    "storage.k8s.io/volumeattachments",
];
const DEFAULT_MARKS: [&str; 4] = [
    "storageclass.kubernetes.io/is-default-class",
    "storageclass.beta.kubernetes.io/is-default-class",
    "snapshot.storage.kubernetes.io/is-default-class",
    "ingressclass.kubernetes.io/is-default-class",
];

/// The objects outside of a namespace that belong with it.
#[derive(Default)]
pub(crate) struct Needs<'a> {
    /// These are restored before the namespace's own objects, the CRDs first.
    pub before: Vec<Item>,
    /// These act on the cluster, and are restored afterwards. Admission and APIServices come last.
    pub after: Vec<Item>,
    /// These are only named if they are missing, each with its connection to the namespace.
    pub named: Vec<(&'a Item, String)>,
}

struct Search<'a, 'b> {
    namespace: &'b str,
    absent_crds: &'b BTreeSet<String>,
    /// All other objects, by namespace and name.
    by_name: BTreeMap<&'a str, BTreeMap<&'a str, Vec<&'a Item>>>,
    /// The same by collection.
    by_collection: BTreeMap<&'a str, Vec<&'a Item>>,
    restored: Vec<&'a Item>,
    /// The collections, namespaces and names of `restored`.
    seen: BTreeSet<[&'a str; 3]>,
    named: BTreeMap<[&'a str; 3], (&'a Item, String)>,
}

/// Returns those of `all` objects that belong with a namespace, whose objects are `own`. A CRD among `absent_crds` brings its
/// objects along.
pub(crate) fn find<'a>(namespace: &str, own: &[&Item], all: &'a [Item], absent_crds: &BTreeSet<String>) -> Needs<'a> {
    let mut search = Search {
        namespace,
        absent_crds,
        by_name: BTreeMap::new(),
        by_collection: BTreeMap::new(),
        restored: Vec::new(),
        seen: BTreeSet::new(),
        named: BTreeMap::new(),
    };
    let is_candidate = |it: &&Item| !is_derived(&it.collection) && it.collection != NAMESPACES;
    for item in all.iter().filter(is_candidate).filter(|it| it.value.namespace() != namespace) {
        search.add(item);
    }

    own.iter().for_each(|item| search.follow(item));
    let mut next = 0;
    while let Some(&item) = search.restored.get(next) {
        search.follow(item);
        next += 1;
    }
    search.finish()
}

/// Returns whether a restore of one namespace ignores the objects of this collection in other namespaces.
#[must_use]
pub fn is_derived(collection: &str) -> bool {
    DERIVED.contains(&collection)
}

/// Returns whether an object outside of a namespace exists for that namespace alone.
pub(crate) fn is_only_for(namespace: &str, item: &Item) -> bool {
    let subjects = subjects_of(item);
    let is_own_binding = !subjects.is_empty() && subjects.iter().all(|it| is_subject_of(namespace, it));
    is_writable(item) && (is_own_binding || is_installed_with(namespace, item) || is_served_by(namespace, item))
}

/// Returns those of `objects` that one of `users` refers to or is an instance of, each with one such user.
pub(crate) fn users_of<'a>(objects: &[&Item], users: &[&'a Item]) -> BTreeMap<Key, &'a Item> {
    let mut by_name = BTreeMap::<&str, Vec<&Item>>::new();
    objects.iter().for_each(|item| by_name.entry(item.value.name()).or_default().push(item));

    let mut used = BTreeMap::new();
    for &user in users {
        for reference in references::of(&user.value) {
            let namespaces = [reference.namespace.unwrap_or(user.value.namespace()), ""];
            let is_meant = |it: &&&Item| reference.is_to(it.value.kind()) && namespaces.contains(&it.value.namespace());
            for target in by_name.get(reference.name).into_iter().flatten().filter(is_meant) {
                used.entry(target.key()).or_insert(user);
            }
        }
        if user.is_custom() {
            used.entry(Key::new(CRDS, &crd_name(&user.collection))).or_insert(user);
        }
    }
    used
}

/// Returns the collection and the full name of the role that an object binds.
pub(crate) fn role_of(item: &Item) -> Option<Key> {
    let name = item.value["roleRef"]["name"].as_str()?;
    match item.value.str_at(&["roleRef", "kind"]) {
        _ if !item.collection.starts_with(RBAC) => None,
        "ClusterRole" => Some(Key::new(ROLES, name)),
        _ => Some(Key::new(&format!("{RBAC}roles"), &format!("{}/{name}", item.value.namespace()))),
    }
}

/// Returns whether the API server maintains a role or a binding.
pub(crate) fn is_built_in(item: &Item) -> bool {
    item.value.label("kubernetes.io/bootstrapping").is_some()
}

/// Returns whether an object takes part in the admission or the routing of requests.
pub(crate) fn intercepts_requests(item: &Item) -> bool {
    ["admissionregistration.k8s.io/", "apiregistration.k8s.io/"].iter().any(|group| item.collection.starts_with(group))
}

/// Returns whether an object makes the API server call a Service of the namespace.
pub(crate) fn is_served_by(namespace: &str, item: &Item) -> bool {
    match item.collection.split_once('/') {
        Some(("apiregistration.k8s.io", _)) => item.value.str_at(&["spec", "service", "namespace"]) == namespace,
        Some(("admissionregistration.k8s.io", _)) => item.value["webhooks"]
            .items()
            .iter()
            .any(|hook| hook.str_at(&["clientConfig", "service", "namespace"]) == namespace),
        _ => false,
    }
}

/// Returns the name that the CRD of a collection has, if it has one.
pub(crate) fn crd_name(collection: &str) -> String {
    let (group, plural) = collection.split_once('/').unwrap_or_default();
    format!("{plural}.{group}")
}

/// Returns whether a class is the default of its kind.
pub(crate) fn is_default(class: &Value) -> bool {
    class["globalDefault"] == true
        || DEFAULT_MARKS.iter().any(|mark| class.str_at(&["metadata", "annotations", mark]) == "true")
}

pub(crate) fn clear_default(class: &mut Value) {
    remove(class, "", &["globalDefault"]);
    remove(class, "/metadata/annotations", &DEFAULT_MARKS);
}

impl<'a> Search<'a, '_> {
    /// Indexes an object, and takes it if it refers to the namespace.
    fn add(&mut self, item: &'a Item) {
        let value = &item.value;
        if value.is_deleting() {
            return;
        }
        self.by_name.entry(value.namespace()).or_default().entry(value.name()).or_default().push(item);
        self.by_collection.entry(&item.collection).or_default().push(item);

        let namespace = self.namespace;
        let converter = value.str_at(&["spec", "conversion", "webhook", "clientConfig", "service", "namespace"]);
        let is_converted = item.collection == CRDS && converter == namespace;
        let is_binding = subjects_of(item).iter().any(|subject| is_subject_of(namespace, subject));
        if is_converted || is_binding || is_only_for(namespace, item) {
            self.restore(item);
        } else if is_installed_with(namespace, item) {
            self.name(item, "it belongs to a Helm release of this namespace".to_owned());
        } else if !has_owner(item) && references::mentions(value, namespace) {
            self.name(item, "it refers to this namespace".to_owned());
        }
    }

    fn follow(&mut self, item: &Item) {
        let own = item.value.namespace();
        for reference in references::of(&item.value) {
            let targets = [reference.namespace.unwrap_or(own), ""].map(|it| self.get(it, reference.name)).concat();
            for target in targets.into_iter().filter(|target| reference.is_to(target.value.kind())) {
                if is_passive(target) && ["", own].contains(&target.value.namespace()) {
                    self.restore(target);
                } else {
                    self.name(target, format!("{} refers to it", item.label()));
                }
            }
        }

        self.restore_crd_of(&item.collection);
        if item.collection == SNAPSHOTS {
            self.restore_crd_of(CONTENTS);
        }
        // The built-in roles collect the rules of every add-on, which the namespace does not need.
        if !is_built_in(item) && !item.is_custom() {
            self.follow_rules(item);
        }
        if item.collection == CRDS && self.absent_crds.contains(item.value.name()) {
            self.add_objects_of(&item.value);
        }
    }

    fn follow_rules(&mut self, item: &Item) {
        let value = &item.value;
        let of_webhooks = value["webhooks"].items().iter().flat_map(|hook| hook["rules"].items().iter());
        for rule in value["rules"].items().iter().chain(of_webhooks) {
            self.restore_all(CRDS, &|crd| names_crd(rule, crd));
        }

        let selectors = value["aggregationRule"]["clusterRoleSelectors"].items();
        for selector in selectors.iter().flat_map(LabelSelector::from_value) {
            self.restore_all(ROLES, &|role| selector.matches(role.labels()));
        }
    }

    /// The deletion of a CRD has deleted all its objects.
    fn add_objects_of(&mut self, crd: &Value) {
        let (plural, group) = crd.name().split_once('.').unwrap_or_default();
        for item in self.by_collection.get(format!("{group}/{plural}").as_str()).cloned().unwrap_or_default() {
            match item.value.namespace() {
                "" => self.restore(item),
                _ if has_owner(item) => {}
                other => self.name(item, format!("it went with its CRD, and --namespace {other} restores it")),
            }
        }
    }

    fn get(&self, namespace: &str, name: &str) -> Vec<&'a Item> {
        self.by_name.get(namespace).and_then(|names| names.get(name)).cloned().unwrap_or_default()
    }

    fn restore_crd_of(&mut self, collection: &str) {
        for crd in self.get("", &crd_name(collection)).into_iter().filter(|it| it.collection == CRDS) {
            self.restore(crd);
        }
    }

    fn restore_all(&mut self, collection: &str, is_wanted: &dyn Fn(&Value) -> bool) {
        let all = self.by_collection.get(collection).into_iter().flatten().copied();
        for item in Vec::from_iter(all.filter(|item| is_wanted(&item.value))) {
            self.restore(item);
        }
    }

    fn restore(&mut self, item: &'a Item) {
        if self.seen.insert(id_of(item)) {
            self.restored.push(item);
        }
    }

    fn name(&mut self, item: &'a Item, reason: String) {
        self.named.entry(id_of(item)).or_insert((item, reason));
    }

    fn finish(self) -> Needs<'a> {
        let mut needs = Needs::default();
        for &saved in &self.restored {
            let mut item = saved.clone();
            // No other namespace gets a right back.
            if is_binding(saved) && !is_installed_with(self.namespace, saved) {
                let subjects = subjects_of(saved).iter().filter(|subject| is_subject_of(self.namespace, subject));
                item.value["subjects"] = Vec::from_iter(subjects.cloned()).into();
            }
            if is_passive(saved) || is_binding(saved) { needs.before.push(item) } else { needs.after.push(item) }
        }
        needs.before.sort_by_key(|item| (item.collection != CRDS, is_binding(item)));
        needs.after.sort_by_key(intercepts_requests);

        needs.named.extend(self.named.into_iter().filter(|(id, _)| !self.seen.contains(id)).map(|(_, named)| named));
        needs
    }
}

/// Returns whether an object grants a role.
pub(crate) fn is_binding(item: &Item) -> bool {
    role_of(item).is_some()
}

fn id_of(item: &Item) -> [&str; 3] {
    [&item.collection, item.value.namespace(), item.value.name()]
}

pub(crate) fn has_owner(item: &Item) -> bool {
    owners::references(&item.value).next().is_some()
}

/// Returns whether an object has no effect until another names it.
fn is_passive(item: &Item) -> bool {
    let kind = item.value.kind();
    let is_known = ["CSIDriver", "ClusterRole", "CustomResourceDefinition", "Role"].contains(&kind);
    (is_known && !item.is_custom()) || (kind.ends_with("Class") && item.value.namespace().is_empty())
}

/// In another namespace, a restore changes only rights.
fn is_writable(item: &Item) -> bool {
    item.value.namespace().is_empty() || item.collection.starts_with(RBAC)
}

/// Returns whether an object is part of a Helm release of the namespace.
pub(crate) fn is_installed_with(namespace: &str, item: &Item) -> bool {
    item.value.annotation("meta.helm.sh/release-namespace") == Some(namespace)
}

fn subjects_of(item: &Item) -> &[Value] {
    if is_binding(item) { item.value["subjects"].items() } else { &[] }
}

fn is_subject_of(namespace: &str, subject: &Value) -> bool {
    let name = subject.str_at(&["name"]);
    match subject.str_at(&["kind"]) {
        "ServiceAccount" => subject.str_at(&["namespace"]) == namespace,
        "Group" => name.strip_prefix("system:serviceaccounts:") == Some(namespace),
        _ => name.starts_with(&format!("system:serviceaccount:{namespace}:")),
    }
}

/// An operator fails without the CRDs that it watches, even if they have no objects. A rule for all groups names none.
fn names_crd(rule: &Value, crd: &Value) -> bool {
    let (plural, group) = crd.name().split_once('.').unwrap_or_default();
    let mut resources = rule["resources"].items().iter().filter_map(|resource| resource.as_str()?.split('/').next());
    rule["apiGroups"].items().iter().any(|it| *it == group) && resources.any(|it| it == plural || it == "*")
}
