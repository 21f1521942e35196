//! The default RBAC roles and bindings, read from `policy.txt`.
//!
//! Each line is one of `role <namespace> <name> <labels> <aggregated labels>`, followed by that role's `rule <verbs>
//! <groups> <resources> <names>` and `url <verbs> <urls>`, or `bind <namespace> <name> <role kind> <role> <subjects>`.
//! `-` means none and `""` is the empty string. A line that starts with `if <gate>` counts only with that gate.

use std::collections::BTreeMap;

use coracle_api_access::{PolicyRule, covers, rules_of};
use coracle_api_meta::object::ObjectExt;
use coracle_api_meta::{Gate, KubeVersion, Status, Value};
use coracle_json::json;
use coracle_store::{Condition, Write};

use crate::registry::internal::{options, target_of};
use crate::registry::{Ctx, create, update};
use crate::storage;
use crate::storage::resources::{Target, object_key_of};

const TABLE: &str = include_str!("policy.txt");
const GROUP: &str = "rbac.authorization.k8s.io";
const API_VERSION: &str = "rbac.authorization.k8s.io/v1";
const AUTOUPDATE: &str = "rbac.authorization.kubernetes.io/autoupdate";

fn list(text: &str) -> Vec<String> {
    if text == "-" {
        return Vec::new();
    }
    text.split(',').map(|item| if item == "\"\"" { String::new() } else { item.to_owned() }).collect()
}

/// Returns all roles, then all bindings.
pub(super) fn objects(version: KubeVersion) -> Vec<Value> {
    let mut objects: Vec<Value> = Vec::new();
    for line in TABLE.lines() {
        let fields: Vec<&str> = line.split(' ').filter(|word| !word.is_empty()).collect();
        let fields = match fields.as_slice() {
            ["if", gate, rest @ ..] if version.has(Gate::named(gate).expect("the table names a gate")) => rest,
            all => all,
        };
        match fields {
            ["role", namespace, name, labels, aggregated] => objects.push(role(namespace, name, labels, aggregated)),
            ["rule", verbs, groups, resources, names] => add_rule(
                &mut objects,
                &PolicyRule {
                    verbs: list(verbs),
                    api_groups: list(groups),
                    resources: list(resources),
                    resource_names: list(names),
                    ..PolicyRule::default()
                },
            ),
            ["url", verbs, urls] => add_rule(
                &mut objects,
                &PolicyRule { verbs: list(verbs), non_resource_urls: list(urls), ..PolicyRule::default() },
            ),
            ["bind", namespace, name, kind, role, subjects @ ..] => {
                objects.push(binding(namespace, name, kind, role, subjects));
            }
            _ => {}
        }
    }
    aggregate(&mut objects);
    objects
}

fn add_rule(objects: &mut [Value], rule: &PolicyRule) {
    if let Some(rules) = objects.last_mut().and_then(|role| role.get_mut("rules")).and_then(Value::as_array_mut) {
        rules.push(rule.to_value());
    }
}

fn metadata(namespace: &str, name: &str) -> Value {
    let mut metadata = json!({"name": name, "labels": {"kubernetes.io/bootstrapping": "rbac-defaults"},
        "annotations": {AUTOUPDATE: "true"}});
    if namespace != "-" {
        metadata["namespace"] = namespace.into();
    }
    metadata
}

fn role(namespace: &str, name: &str, labels: &str, aggregated: &str) -> Value {
    let kind = if namespace == "-" { "ClusterRole" } else { "Role" };
    let mut role = json!({"apiVersion": API_VERSION, "kind": kind, "metadata": metadata(namespace, name), "rules": []});
    for label in list(labels) {
        if let Some((key, value)) = label.split_once('=') {
            role["metadata"]["labels"][key] = value.into();
        }
    }
    if aggregated != "-" {
        let selectors: Vec<Value> =
            list(aggregated).iter().map(|label| json!({"matchLabels": {label.as_str(): "true"}})).collect();
        role["aggregationRule"] = json!({"clusterRoleSelectors": selectors});
    }
    role
}

fn binding(namespace: &str, name: &str, kind: &str, role: &str, subjects: &[&str]) -> Value {
    let binding_kind = if namespace == "-" { "ClusterRoleBinding" } else { "RoleBinding" };
    let subjects: Vec<Value> = subjects
        .iter()
        .filter_map(|subject| {
            let (kind, name) = subject.split_once(':')?;
            Some(match (kind, name.split_once('/')) {
                ("ServiceAccount", Some((namespace, name))) => {
                    json!({"kind": kind, "name": name, "namespace": namespace})
                }
                _ => json!({"kind": kind, "apiGroup": GROUP, "name": name}),
            })
        })
        .collect();
    let mut binding = json!({"apiVersion": API_VERSION, "kind": binding_kind, "metadata": metadata(namespace, name),
        "roleRef": {"apiGroup": GROUP, "kind": kind, "name": role}});
    if !subjects.is_empty() {
        binding["subjects"] = subjects.into();
    }
    binding
}

/// Fills in the initial rules of aggregated roles. A controller maintains them afterwards.
fn aggregate(objects: &mut [Value]) {
    for _ in 0..3 {
        let mut by_label: BTreeMap<String, Vec<Value>> = BTreeMap::new();
        for role in objects.iter() {
            for (label, _) in role.labels().into_iter().flatten() {
                let rules = role.get("rules").and_then(Value::as_array).cloned().unwrap_or_default();
                by_label.entry(label.clone()).or_default().extend(rules);
            }
        }
        for role in objects.iter_mut().filter(|role| role.get("aggregationRule").is_some()) {
            let selectors = role.at(&["aggregationRule", "clusterRoleSelectors"]).and_then(Value::as_array).cloned();
            let labels = selectors
                .into_iter()
                .flatten()
                .filter_map(|selector| selector.get("matchLabels")?.as_object()?.keys().next().cloned());
            let mut rules: Vec<Value> = Vec::new();
            for rule in labels.filter_map(|label| by_label.get(&label)).flatten() {
                if !rules.contains(rule) {
                    rules.push(rule.clone());
                }
            }
            role["rules"] = rules.into();
        }
    }
}

/// Creates the object, or adds what an existing one is missing.
/// Source: `component-helpers/auth/rbac/reconciliation`.
pub(super) async fn ensure(ctx: &Ctx, object: Value) -> Result<(), Status> {
    let target = target_of(&ctx.registry, &object)?;
    let found = ctx.registry.store.local_get(&storage::key(&target.resource, &object_key_of(&object)));
    let Some(entry) = found else {
        return create_if_absent(ctx, &target, inherit_discovery_binding(ctx, &target, object)).await;
    };
    let current = storage::object(&target.resource, &entry)?;
    if is_protected(&current) {
        return Ok(());
    }
    if object.get("roleRef").is_some_and(|desired| current.get("roleRef") != Some(desired)) {
        let item = object_key_of(&object);
        let writes = vec![Write::Delete { key: storage::key(&target.resource, &item) }];
        let unchanged = Condition::Modified(entry.modified);
        storage::commit(&ctx.registry.storage, ctx, &target.resource, &item, unchanged, writes, Default::default())
            .await?;
        return create_if_absent(ctx, &target, object).await;
    }
    if reconciled(&current, &object) == current {
        return Ok(());
    }
    let mut change = |current: &Value| Ok(reconciled(current, &object));
    update::apply(ctx, &target, "", &options("coracle"), &mut change).await.map(|_| ())
}

/// Deletes the object, unless someone else has created or changed it.
pub(super) async fn remove(ctx: &Ctx, object: &Value) -> Result<(), Status> {
    let target = target_of(&ctx.registry, object)?;
    let item = object_key_of(object);
    let key = storage::key(&target.resource, &item);
    let Some(entry) = ctx.registry.store.local_get(&key) else { return Ok(()) };
    let current = storage::object(&target.resource, &entry)?;
    let mut managers = current["metadata"]["managedFields"].as_array().into_iter().flatten();
    if is_protected(&current) || managers.any(|entry| entry.str_at(&["manager"]) != "coracle") {
        return Ok(());
    }
    let unchanged = Condition::Modified(entry.modified);
    let writes = vec![Write::Delete { key }];
    match storage::commit(&ctx.registry.storage, ctx, &target.resource, &item, unchanged, writes, Default::default())
        .await
    {
        // Another API server was faster.
        Err(status) if !matches!(status.code, 404 | 409) => Err(status),
        _ => Ok(()),
    }
}

fn is_protected(current: &Value) -> bool {
    current.annotations().and_then(|all| all.get(AUTOUPDATE)).and_then(Value::as_str) == Some("false")
}

/// `system:public-info-viewer` was split from the `system:discovery` binding. If an administrator has protected that
/// binding, the new one copies its subjects, so that no one gains access.
/// Source: `primeSplitClusterRoleBindings`.
fn inherit_discovery_binding(ctx: &Ctx, target: &Target, object: Value) -> Value {
    if target.resource.plural != "clusterrolebindings" || object.name() != "system:public-info-viewer" {
        return object;
    }
    let entry = ctx.registry.store.local_get(&storage::key(&target.resource, "system:discovery"));
    let discovery = entry.and_then(|entry| storage::object(&target.resource, &entry).ok());
    let Some(discovery) = discovery.filter(is_protected) else { return object };
    let mut metadata = json!({"name": object.name()});
    for field in ["labels", "annotations"] {
        if let Some(value) = discovery.meta().and_then(|meta| meta.get(field)) {
            metadata[field] = value.clone();
        }
    }
    let subjects = discovery.get("subjects").cloned().unwrap_or_else(|| json!([]));
    json!({"apiVersion": API_VERSION, "kind": object.kind(), "metadata": metadata, "subjects": subjects,
        "roleRef": object["roleRef"]})
}

async fn create_if_absent(ctx: &Ctx, target: &Target, object: Value) -> Result<(), Status> {
    match create::create_object(ctx, target, object, &options("coracle")).await {
        Err(status) if !status.is("AlreadyExists") => Err(status),
        _ => Ok(()),
    }
}

/// Returns `current` with whatever it lacks from `expected`. Extra entries are kept.
fn reconciled(current: &Value, expected: &Value) -> Value {
    let mut next = current.clone();
    for field in ["annotations", "labels"] {
        for (key, value) in expected["metadata"][field].as_object().into_iter().flatten() {
            if current["metadata"][field].get(key).is_none() {
                next["metadata"][field][key] = value.clone();
            }
        }
    }
    let missing = covers(&rules_of(current), &rules_of(expected));
    extend(&mut next["rules"], missing.iter().map(PolicyRule::to_value));
    extend(&mut next["subjects"], absent(&current["subjects"], &expected["subjects"]));
    const SELECTORS: &str = "clusterRoleSelectors";
    match (expected.get("aggregationRule"), current.get("aggregationRule")) {
        (None, Some(_)) => {
            next.as_object_mut().and_then(|next| next.shift_remove("aggregationRule"));
        }
        (Some(desired), found) => {
            let found = found.map_or(&Value::Null, |found| &found[SELECTORS]);
            let more: Vec<Value> = absent(found, &desired[SELECTORS]).collect();
            if !more.is_empty() {
                extend(&mut next["aggregationRule"][SELECTORS], more.into_iter());
            }
        }
        (None, None) => {}
    }
    for field in ["rules", "subjects"] {
        if next[field].is_null() && current.get(field).is_none() {
            next.as_object_mut().and_then(|next| next.shift_remove(field));
        }
    }
    next
}

/// Returns the items of `desired` that are not in `found`.
fn absent<'a>(found: &'a Value, desired: &'a Value) -> impl Iterator<Item = Value> + 'a {
    let is_there = |item: &Value| found.as_array().is_some_and(|found| found.contains(item));
    desired.as_array().into_iter().flatten().filter(move |item| !is_there(item)).cloned()
}

fn extend(list: &mut Value, items: impl Iterator<Item = Value>) {
    let mut items = items.peekable();
    if items.peek().is_none() {
        return;
    }
    if !list.is_array() {
        *list = json!([]);
    }
    if let Some(list) = list.as_array_mut() {
        list.extend(items);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_the_whole_table() {
        let objects = objects(KubeVersion::DEFAULT);
        let kinds = |kind: &str| objects.iter().filter(|object| object.kind() == kind).count();
        assert!(kinds("ClusterRole") > 60 && kinds("ClusterRoleBinding") > 40 && kinds("Role") > 5);
        let rules = objects.iter().map(|object| rules_of(object).len()).sum::<usize>();
        let lines = TABLE.lines().filter(|line| line.starts_with("rule ") || line.starts_with("url ")).count();
        assert!(rules > lines, "aggregated roles add rules");
        let view = objects.iter().find(|object| object.name() == "view").expect("view");
        assert!(!rules_of(view).is_empty());
    }

    #[test]
    fn reconciliation_adds_missing_entries_and_keeps_extra_ones() {
        let expected = json!({"metadata": {"labels": {"a": "1"}, "annotations": {AUTOUPDATE: "true"}},
            "rules": [{"verbs": ["get", "list"], "apiGroups": [""], "resources": ["pods"]}],
            "subjects": [{"kind": "Group", "name": "g"}],
            "aggregationRule": {"clusterRoleSelectors": [{"matchLabels": {"x": "true"}}]}});
        let found = json!({"metadata": {"labels": {"a": "own", "b": "2"}},
            "rules": [{"verbs": ["get", "delete"], "apiGroups": [""], "resources": ["pods"]}]});
        expect_test::expect![[r#"{"metadata":{"labels":{"a":"own","b":"2"},"annotations":{"rbac.authorization.kubernetes.io/autoupdate":"true"}},"rules":[{"verbs":["get","delete"],"apiGroups":[""],"resources":["pods"]},{"verbs":["list"],"apiGroups":[""],"resources":["pods"]}],"subjects":[{"kind":"Group","name":"g"}],"aggregationRule":{"clusterRoleSelectors":[{"matchLabels":{"x":"true"}}]}}"#]]
        .assert_eq(&reconciled(&found, &expected).to_string());
        assert_eq!(reconciled(&expected, &expected), expected);
    }
}
