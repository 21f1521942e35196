//! Finds the cluster-wide objects that belong with a namespace.

use std::collections::BTreeSet;

use coracle_api_meta::LabelSelector;
use coracle_api_meta::object::ObjectExt as _;
use coracle_json::Value;
use coracle_plan_recreate::remove;

use crate::item::{Item, of_collection};
use crate::snapshots::{CONTENTS, SNAPSHOTS};

pub(crate) const CRDS: &str = "apiextensions.k8s.io/customresourcedefinitions";
pub(crate) const BINDINGS: &str = "rbac.authorization.k8s.io/clusterrolebindings";
const ROLES: &str = "rbac.authorization.k8s.io/clusterroles";
const CSI_DRIVERS: &str = "storage.k8s.io/csidrivers";
/// The fields that name a cluster-wide object, wherever they are in a `spec`, so also in templates and custom resources.
const REFERENCES: [(&str, &str); 9] = [
    ("storageClassName", "storage.k8s.io/storageclasses"),
    ("volumeAttributesClassName", "storage.k8s.io/volumeattributesclasses"),
    ("volumeSnapshotClassName", "snapshot.storage.k8s.io/volumesnapshotclasses"),
    ("priorityClassName", "scheduling.k8s.io/priorityclasses"),
    ("runtimeClassName", "node.k8s.io/runtimeclasses"),
    ("ingressClassName", "networking.k8s.io/ingressclasses"),
    ("gatewayClassName", "gateway.networking.k8s.io/gatewayclasses"),
    ("deviceClassName", "resource.k8s.io/deviceclasses"),
    ("driver", CSI_DRIVERS),
];
const DEFAULT_MARKS: [&str; 4] = [
    "storageclass.kubernetes.io/is-default-class",
    "storageclass.beta.kubernetes.io/is-default-class",
    "snapshot.storage.kubernetes.io/is-default-class",
    "ingressclass.kubernetes.io/is-default-class",
];

/// Collections and names.
type Names = BTreeSet<(&'static str, String)>;

/// Returns those of `global` that the `items` of a namespace need, directly or not, the CRDs first. A ClusterRoleBinding
/// keeps only its subjects in the namespace, so that no other gets a right back.
pub(crate) fn needed(namespace: &str, items: &[&Item], global: &[Item]) -> Vec<Item> {
    let mut found = Vec::new();
    for mut binding in global.iter().filter(|item| item.collection == BINDINGS).cloned() {
        let subjects = binding.value["subjects"].items().iter().filter(|subject| is_subject_of(namespace, subject));
        let subjects = Vec::from_iter(subjects.cloned());
        if !subjects.is_empty() {
            binding.value["subjects"] = subjects.into();
            found.push(binding);
        }
    }

    let converter = ["spec", "conversion", "webhook", "clientConfig", "service", "namespace"];
    let converted = of_collection(global, CRDS).filter(|crd| crd.value.str_at(&converter) == namespace);
    let mut names = Names::from_iter(converted.map(|crd| (CRDS, crd.value.name().to_owned())));
    items.iter().copied().chain(&found).for_each(|item| add_references(item, global, &mut names));
    let mut rest = Vec::from_iter(global.iter().filter(|item| !item.value.is_deleting()));
    loop {
        let is_named = |item: &&Item| names.contains(&(item.collection.as_str(), item.value.name().to_owned()));
        let (named, others): (Vec<_>, Vec<_>) = rest.into_iter().partition(is_named);
        if named.is_empty() {
            break;
        }
        named.iter().for_each(|item| add_references(item, global, &mut names));
        found.extend(named.into_iter().cloned());
        rest = others;
    }
    found.sort_by_key(|item| (item.collection != CRDS, item.collection == BINDINGS));
    found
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

fn add_references(item: &Item, global: &[Item], names: &mut Names) {
    let value = &item.value;
    names.insert((CRDS, crd_name(&item.collection)));
    names.extend((item.collection == SNAPSHOTS).then(|| (CRDS, crd_name(CONTENTS))));
    names.extend(value["provisioner"].as_str().map(|name| (CSI_DRIVERS, name.to_owned())));
    if item.collection.starts_with("rbac.authorization.k8s.io/") && value["roleRef"]["kind"] == "ClusterRole" {
        names.insert((ROLES, value.str_at(&["roleRef", "name"]).to_owned()));
    }

    // The built-in roles collect the rules of every add-on, which the namespace does not need.
    let is_built_in = !value["metadata"]["labels"]["kubernetes.io/bootstrapping"].is_null();
    if !is_built_in && !item.is_custom() {
        let of_webhooks = value["webhooks"].items().iter().flat_map(|hook| hook["rules"].items().iter());
        for rule in value["rules"].items().iter().chain(of_webhooks) {
            let crds = of_collection(global, CRDS).filter(|crd| names_crd(rule, &crd.value));
            names.extend(crds.map(|crd| (CRDS, crd.value.name().to_owned())));
        }
    }
    if !is_built_in && item.collection == ROLES {
        for selector in
            value["aggregationRule"]["clusterRoleSelectors"].items().iter().flat_map(LabelSelector::from_value)
        {
            let parts = global.iter().filter(|role| role.collection == ROLES && selector.matches(role.value.labels()));
            names.extend(parts.map(|role| (ROLES, role.value.name().to_owned())));
        }
    }

    let mut unvisited =
        Vec::from_iter([&value["spec"], &value["template"]].into_iter().filter(|_| item.collection != CRDS));
    while let Some(value) = unvisited.pop() {
        names.extend(
            REFERENCES.iter().filter_map(|(field, collection)| Some((*collection, value[*field].as_str()?.to_owned()))),
        );
        unvisited.extend(value.items().iter());
        unvisited.extend(value.as_object().into_iter().flatten().map(|(_, member)| member));
    }
}

#[cfg(test)]
mod tests {
    use coracle_json::json;

    use super::*;

    fn item(collection: &str, name: &str, mut value: Value) -> Item {
        value["metadata"]["name"] = json!(name);
        Item::new(collection, value)
    }

    #[test]
    fn references_are_followed_and_no_other_namespace_gets_a_right() {
        let account = |namespace: &str| json!({"kind": "ServiceAccount", "name": "a", "namespace": namespace});
        let binding =
            |subjects: Vec<Value>| json!({"subjects": subjects, "roleRef": {"kind": "ClusterRole", "name": "all"}});
        let global = [
            item(BINDINGS, "shared", binding(vec![account("other"), account("shop")])),
            item(BINDINGS, "foreign", binding(vec![account("other")])),
            item(ROLES, "all", json!({"aggregationRule": {"clusterRoleSelectors": [{"matchLabels": {"a": "b"}}]}})),
            item(ROLES, "part", json!({"metadata": {"labels": {"a": "b"}}})),
            item(ROLES, "fast", json!({})),
            item("storage.k8s.io/storageclasses", "fast", json!({"provisioner": "disks"})),
            item("storage.k8s.io/storageclasses", "slow", json!({})),
            item(CSI_DRIVERS, "disks", json!({})),
            item(CRDS, "databases.example.com", json!({})),
        ];
        let items = [
            item("example.com/databases", "db", json!({"spec": {"disks": [{"storageClassName": "fast"}]}})),
            item("configmaps", "notes", json!({"data": {"storageClassName": "slow"}})),
        ];

        let found = needed("shop", &items.each_ref(), &global);

        let names = Vec::from_iter(found.iter().map(|item| item.value.name()));
        assert_eq!(names, ["databases.example.com", "all", "fast", "part", "disks", "shared"]);
        assert_eq!(found[5].value["subjects"], json!([account("shop")]));
    }

    #[test]
    fn an_operator_needs_the_crds_of_its_roles_and_webhooks() {
        let rules = |group: &str, resource: &str| json!({"rules": [{"apiGroups": [group], "resources": [resource]}]});
        let webhook = json!({"webhook": {"clientConfig": {"service": {"namespace": "shop"}}}});
        let mut global = ["a.one.test", "b.one.test", "c.two.test"].map(|name| item(CRDS, name, json!({}))).to_vec();
        global.push(item(CRDS, "d.three.test", json!({"spec": {"conversion": webhook}})));
        let hooks = json!({"webhooks": [rules("two.test", "*"), rules("*", "*")]});
        let items = [
            item("rbac.authorization.k8s.io/roles", "role", rules("one.test", "a/status")),
            item("admissionregistration.k8s.io/validatingwebhookconfigurations", "hooks", hooks),
        ];

        let found = needed("shop", &items.each_ref(), &global);

        let names = Vec::from_iter(found.iter().map(|item| item.value.name()));
        assert_eq!(names, ["a.one.test", "c.two.test", "d.three.test"]);
    }
}
