//! Warnings for objects that the API accepts but that no Coracle component acts on.

use coracle_api_meta::Value;

use super::Ctx;
use crate::storage::resources::{Resource, collection};

const INGRESS: &str =
    "this Ingress has no effect until its IngressClass exists: `kubectl get ingressclasses` lists them";

/// Adds a warning to the response when an object is created or its spec changes.
pub(super) fn warn(ctx: &Ctx, resource: &Resource, new: &Value, old: Option<&Value>) {
    let warning = match (&*resource.group, &*resource.plural) {
        ("networking.k8s.io", "ingresses") if !has_ingress_class(ctx, new) => INGRESS,
        _ => return,
    };
    if old.is_none_or(|old| old["spec"] != new["spec"]) {
        ctx.warn(warning.to_owned());
    }
}

/// Whether the class of an Ingress exists. Ingress controllers install their own.
fn has_ingress_class(ctx: &Ctx, ingress: &Value) -> bool {
    let annotation = &ingress["metadata"]["annotations"]["kubernetes.io/ingress.class"];
    let Some(class) = ingress["spec"]["ingressClassName"].as_str().or(annotation.as_str()) else { return false };
    let key = coracle_store::Key::new(collection("networking.k8s.io", "ingressclasses"), class);
    ctx.registry.store.local_get(&key).is_some()
}
