//! Turns the controller on or off for the whole cluster.

use coracle_api_meta::{Gvr, ObjectExt as _};
use coracle_client::{Client, DeleteParams, DynamicApi, ListParams, Patch, PatchParams, Result};
use coracle_json::json;
use coracle_plan_routes::class::{self, Classes};
use coracle_plan_routes::{Item, Kind, Ledger};

use super::ignore_outdated;
use super::statuses::write_addresses;
use crate::watched::state_api;

const FIELD_MANAGER: &str = "coracle-ingress";
/// The Role and RoleBinding through which earlier releases let nodes read the TLS Secrets of a namespace.
const OLD_ROLE: &str = "coracle:ingress-tls";

/// Creates the IngressClass, unless one of its name exists.
pub async fn enable(client: &Client) -> Result<()> {
    remove_old_roles(client).await?;
    let classes_api = api(client, Kind::IngressClass);
    let all = ListParams::default();
    let classes = classes_api.list(&all).await?;
    if classes.iter().any(|class| class.name() == class::NAME) {
        return Ok(());
    }
    let is_default = class::may_be_default(&classes, &api(client, Kind::Ingress).list(&all).await?);
    let object = json!({"apiVersion": "networking.k8s.io/v1", "kind": "IngressClass", "spec": {"controller": class::CONTROLLER},
        "metadata": {"name": class::NAME, "annotations": {(class::DEFAULT_ANNOTATION): is_default.to_string()}}});
    classes_api.patch(class::NAME, "", &Patch::Apply(object), &PatchParams::apply(FIELD_MANAGER)).await.map(drop)
}

/// Removes status addresses, the built-in classes, without which nodes serve nothing, and the ledger.
pub async fn disable(client: &Client) -> Result<()> {
    remove_old_roles(client).await?;
    let mut items = Vec::new();
    let all = ListParams::default();
    for kind in [Kind::IngressClass, Kind::GatewayClass, Kind::Ingress] {
        let objects = match api(client, kind).list(&all).await {
            Err(error) if error.is_not_found() => Vec::new(),
            objects => objects?,
        };
        items.extend(objects.into_iter().map(|value| Item { kind, value: value.into() }));
        if !Classes::new(&items).is_enabled() {
            return delete(&state_api(client), Ledger::NAME).await;
        }
    }
    let classes = Classes::new(&items);
    // The IngressClass goes last, so that another attempt finds the rest.
    for item in items.iter().rev().filter(|item| classes.serves(item)) {
        match item.kind {
            Kind::Ingress => write_addresses(client, &item.value, &[], None).await?,
            kind if item.value.name() == class::NAME => delete(&api(client, kind), class::NAME).await?,
            _ => {}
        }
    }
    delete(&state_api(client), Ledger::NAME).await
}

async fn remove_old_roles(client: &Client) -> Result<()> {
    let named = ListParams::default().fields(&format!("metadata.name={OLD_ROLE}"));
    for resource in ["rolebindings", "roles"] {
        let gvr = Gvr::new("rbac.authorization.k8s.io", "v1", resource);
        for object in DynamicApi::all(client, &gvr).list(&named).await? {
            delete(&DynamicApi::namespaced(client, &gvr, object.namespace()), OLD_ROLE).await?;
        }
    }
    Ok(())
}

fn api(client: &Client, kind: Kind) -> DynamicApi {
    DynamicApi::all(client, &Gvr::new(kind.group(), "v1", kind.plural()))
}

async fn delete(api: &DynamicApi, name: &str) -> Result<()> {
    ignore_outdated(api.delete(name, &DeleteParams::default()).await.map(drop))
}
