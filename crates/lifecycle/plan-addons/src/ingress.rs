//! The built-in IngressClass and GatewayClass. Without the IngressClass, nodes serve nothing.

use coracle_api_meta::ObjectExt as _;
use coracle_json::{Value, json};
use coracle_plan_routes::class::{self, Classes, DEFAULT_ANNOTATION, NAME, YIELDED_ANNOTATION};
use coracle_plan_routes::{Item, Kind, Ledger};

use crate::key::{CONFIG_MAP, CRD, GATEWAY_CLASS, INGRESS, INGRESS_CLASS};
use crate::view::{Read, View};
use crate::{Action, Cluster, Key, Resource};

const FIELD_MANAGER: &str = "coracle-ingress";

pub(crate) fn ingress_class(cluster: &Cluster, view: &mut View<'_>) -> Read<()> {
    if !cluster.runs_ingress {
        return Ok(());
    }
    let key = INGRESS_CLASS.named("", NAME);
    let classes = view.list(&INGRESS_CLASS.all(""))?;
    let current = classes.iter().find(|class| class.name() == NAME);

    // The Ingresses that a deleted class has served look like those of another controller, so the class is remembered.
    let is_default = match (current, view.plan.memory.was_default_class) {
        (Some(class), _) => is_default(class),
        (None, Some(was_default)) => was_default && !classes.iter().any(is_default),
        (None, None) => class::may_be_default(classes, view.list(&INGRESS.all(""))?),
    };
    let desired = json!({"metadata": {"annotations": {DEFAULT_ANNOTATION: is_default.to_string()}},
        "spec": {"controller": class::CONTROLLER}});
    view.provide(&key, FIELD_MANAGER, current, &desired);

    let Some(current) = current else { return Ok(()) };
    view.plan.memory.was_default_class = Some(is_default);
    if let Some(becomes_default) = class::default_change(&items_of(Kind::IngressClass, classes)) {
        let yielded = (!becomes_default).then_some("true");
        let annotations = json!({DEFAULT_ANNOTATION: becomes_default.to_string(), YIELDED_ANNOTATION: yielded});
        view.change(&key, FIELD_MANAGER, current, &json!({"metadata": {"annotations": annotations}}));
    }
    Ok(())
}

pub(crate) fn gateway_class(cluster: &Cluster, view: &mut View<'_>) -> Read<()> {
    if cluster.runs_ingress
        && let Some(key) = gateway_class_key(view)?
    {
        let current = view.get(&key)?;
        view.provide(&key, FIELD_MANAGER, current, &json!({"spec": {"controllerName": class::GATEWAY_CONTROLLER}}));
    }
    Ok(())
}

/// For `--disable ingress`: removes the addresses in statuses, the classes and the ledger of host names.
pub(crate) fn removal(cluster: &Cluster, view: &mut View<'_>) -> Read<()> {
    if cluster.runs_ingress {
        return Ok(());
    }

    // The class tells which Ingresses were ours, so it stays until a later start would have nothing to withdraw.
    if withdraw_addresses(view)?
        && view.retire(&INGRESS_CLASS.named("", NAME), |class| class["spec"]["controller"] == class::CONTROLLER)
    {
        view.retire(&CONFIG_MAP.named(Ledger::NAMESPACE, Ledger::NAME), |_| true);
    }
    if let Some(key) = gateway_class_key(view)? {
        view.retire(&key, |class| class["spec"]["controllerName"] == class::GATEWAY_CONTROLLER);
    }
    Ok(())
}

/// Returns whether no Ingress has an address of ours.
fn withdraw_addresses(view: &mut View<'_>) -> Read<bool> {
    if !view.is_starting(&INGRESS.all("")) {
        return Ok(true);
    }
    let classes = items_of(Kind::IngressClass, view.list(&INGRESS_CLASS.all(""))?);
    let classes = Classes::new(&classes);
    if !classes.is_enabled() {
        return Ok(true);
    }

    let mut is_done = true;
    for ingress in items_of(Kind::Ingress, view.list(&INGRESS.all(""))?) {
        let key = INGRESS.key_of(&ingress.value);
        let has_address = !ingress.value["status"]["loadBalancer"]["ingress"].items().is_empty();
        if has_address && classes.serves(&ingress) && !view.is_settled(&key) {
            let patch = json!({"status": {"loadBalancer": {"ingress": []}}});
            view.write(&key, FIELD_MANAGER, &ingress.value, Action::PatchStatus(patch));
            is_done = false;
        }
    }
    Ok(is_done)
}

/// Returns `None` unless the CRD is installed, and is not being deleted.
fn gateway_class_key(view: &mut View<'_>) -> Read<Option<Key>> {
    let definition = view.get(&CRD.named("", &format!("{}.{}", GATEWAY_CLASS.plural, GATEWAY_CLASS.group)))?;
    let definition = definition.filter(|definition| definition.meta_str("deletionTimestamp").is_empty());
    Ok(definition.and_then(class::served_version).map(|version| Resource { version, ..GATEWAY_CLASS }.named("", NAME)))
}

fn is_default(class: &Value) -> bool {
    class.annotation(DEFAULT_ANNOTATION).unwrap_or_default() == "true"
}

fn items_of(kind: Kind, objects: &[Value]) -> Vec<Item> {
    objects.iter().map(|object| Item { kind, value: object.clone().into() }).collect()
}
