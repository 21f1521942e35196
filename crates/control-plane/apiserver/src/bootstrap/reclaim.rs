//! Takes back the `kubernetes` Service and its address at a start. Release 0.2.0 let the users of `default` redirect the
//! one and take the other, after which the server did not start.

use coracle_api_meta::object::ObjectExt as _;
use coracle_api_meta::{Status, Value};
use coracle_json::json;

use super::service::{NAME, NAMESPACE, ensure_service};
use crate::admission::has_cluster_ip;
use crate::registry::delete_options::DeleteOptions;
use crate::registry::internal::{options, target_of};
use crate::registry::{Ctx, delete, update};
use crate::storage;
use crate::storage::resources::object_key;
use crate::storage::service_ranges::first_address;

/// Leaves a Service that has the address, and only the API servers as endpoints. Writes nothing in a sound cluster.
pub(super) async fn run(ctx: &Ctx) -> Result<(), Status> {
    let mut own = stored(ctx, "", "services", NAMESPACE, NAME).into_iter().find(|service| service.name() == NAME);
    if let Some(service) = own.take_if(|service| leads_elsewhere(service)) {
        tracing::warn!(spec = %service["spec"], "replacing the Service default/kubernetes, which did not lead to the API");
        remove(ctx, &service).await?;
    }
    // They outlive a selector, and a Service that was deleted without its dependents.
    let label = |slice: &Value, key: &str| slice.str_at(&["metadata", "labels", key]).to_owned();
    for slice in stored(ctx, "discovery.k8s.io", "endpointslices", NAMESPACE, NAME) {
        if label(&slice, "kubernetes.io/service-name") == NAME
            && label(&slice, "endpointslice.kubernetes.io/managed-by") == "endpointslice-controller.k8s.io"
        {
            remove(ctx, &slice).await?;
        }
    }
    if own.is_some() {
        return Ok(());
    }
    let address = first_address(&ctx.registry.config.service_cidr);
    let services = stored(ctx, "", "services", "", &address.to_string());
    let is_other = |service: &Value| (service.namespace(), service.name()) != (NAMESPACE, NAME);
    match services.iter().find(|service| is_other(service) && has_cluster_ip(service, address)) {
        Some(holder) => move_away(ctx, holder).await,
        None => Ok(()),
    }
}

fn leads_elsewhere(service: &Value) -> bool {
    service.at(&["spec", "selector"]).and_then(Value::as_object).is_some_and(|selector| !selector.is_empty())
        || service.str_at(&["spec", "type"]) == "ExternalName"
        || service.str_at(&["spec", "clusterIP"]) == "None"
}

/// Gives the Service another cluster IP, which can change only by way of the type `ExternalName`.
async fn move_away(ctx: &Ctx, holder: &Value) -> Result<(), Status> {
    let service = format!("{}/{}", holder.namespace(), holder.name());
    let mut spec = holder["spec"].clone();
    tracing::warn!(service, %spec, "giving another cluster IP to a Service that has the address of the API");
    if let Some(fields) = spec.as_object_mut() {
        fields.remove("clusterIP");
        fields.remove("clusterIPs");
    }
    edit(ctx, holder, |service| service["spec"] = json!({"type": "ExternalName", "externalName": "invalid"})).await?;
    // In between, so that the address is not chosen again.
    let created = ensure_service(ctx).await;
    edit(ctx, holder, |service| service["spec"] = spec.clone()).await.and(created)
}

/// Returns the objects whose JSON contains `text`. An empty namespace stands for all.
fn stored(ctx: &Ctx, group: &str, resource: &str, namespace: &str, text: &str) -> Vec<Value> {
    let Some(served) = ctx.registry.storage.resources().any_version(group, resource) else { return Vec::new() };
    let mut entries = ctx.registry.store.local_range(&served.collection, &object_key(namespace, ""));
    entries.retain(|entry| std::str::from_utf8(&entry.value).is_ok_and(|json| json.contains(text)));
    entries.iter().filter_map(|entry| storage::object(&served, entry).ok()).collect()
}

async fn edit(ctx: &Ctx, object: &Value, edit: impl Fn(&mut Value) + Sync) -> Result<(), Status> {
    let mut change = |current: &Value| {
        let mut next = current.clone();
        edit(&mut next);
        Ok::<_, Status>(next)
    };
    match update::apply(ctx, &target_of(&ctx.registry, object)?, "", &options("coracle"), &mut change).await {
        Err(status) if status.code != 404 => Err(status),
        _ => Ok(()),
    }
}

/// Deletes the object whatever finalizers it has.
async fn remove(ctx: &Ctx, object: &Value) -> Result<(), Status> {
    edit(ctx, object, |object| object.remove_meta("finalizers")).await?;
    let options = DeleteOptions { uid: Some(object.uid().to_owned()), ..DeleteOptions::default() };
    match delete::delete_object(ctx, &target_of(&ctx.registry, object)?, &options).await {
        Err(status) if status.code != 404 => Err(status),
        _ => Ok(()),
    }
}
