//! Reads and writes objects from code that blocks. It uses no cache, because a stale read could lose data.

use anyhow::Result;
use coracle_api_meta::{Gvr, ObjectExt as _};
use coracle_client::{Client, DeleteParams, DynamicApi, Error, ListParams, WriteParams};
use coracle_json::{Value, json};

pub(crate) const VOLUMES: &str = "persistentvolumes";
pub(crate) const CLAIMS: &str = "persistentvolumeclaims";

pub(crate) fn wait<F: Future>(future: F) -> F::Output {
    tokio::runtime::Handle::current().block_on(future)
}

/// `resource` is `NAME[.GROUP]`, of version v1. The empty namespace stands for all.
pub(crate) fn of(client: &Client, resource: &str, namespace: &str) -> DynamicApi {
    let (name, group) = resource.split_once('.').unwrap_or((resource, ""));
    DynamicApi::namespaced(client, &Gvr::new(group, "v1", name), namespace)
}

pub(crate) fn get(client: &Client, resource: &str, namespace: &str, name: &str) -> Result<Option<Value>> {
    match wait(of(client, resource, namespace).get(name)) {
        Err(error) if error.is_not_found() => Ok(None),
        found => Ok(Some(coracle_json::from_slice(&found?)?)),
    }
}

pub(crate) fn list(client: &Client, resource: &str, namespace: &str) -> Result<Vec<Value>> {
    Ok(wait(of(client, resource, namespace).list(&ListParams::default()))?)
}

/// Succeeds if an object of that name exists.
pub(crate) fn create(client: &Client, resource: &str, object: &Value) -> Result<(), Error> {
    match wait(
        of(client, resource, object.namespace()).create(object.to_string().into_bytes(), &WriteParams::default()),
    ) {
        Err(error) if !error.is_already_exists() => Err(error),
        _ => Ok(()),
    }
}

/// Succeeds if the object is gone or was replaced.
pub(crate) fn delete(client: &Client, resource: &str, object: &Value) -> Result<()> {
    delete_with(client, resource, object, &DeleteParams::uid(object.uid()))
}

pub(crate) fn delete_with(client: &Client, resource: &str, object: &Value, params: &DeleteParams) -> Result<()> {
    match wait(of(client, resource, object.namespace()).delete(object.name(), params)) {
        Err(error) if !error.is_not_found() && !error.is_conflict() => Err(error.into()),
        _ => Ok(()),
    }
}

/// Returns `false` if a PDB forbids the eviction.
pub(crate) fn evict(client: &Client, pod: &Value, is_dry_run: bool) -> Result<bool> {
    if pod.is_deleting() {
        return Ok(true);
    }

    let options =
        DeleteParams { dry_run: Vec::from_iter(is_dry_run.then(|| "All".to_owned())), ..DeleteParams::uid(pod.uid()) };
    let eviction = json!({"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": pod.name()}, "deleteOptions": options});
    match wait(of(client, "pods", pod.namespace()).create_subresource(
        pod.name(),
        "eviction",
        eviction.to_string().into_bytes(),
    )) {
        Err(Error::Api(status)) if status.code == 429 => Ok(false),
        Err(error) if !error.is_not_found() && !error.is_conflict() => Err(error.into()),
        _ => Ok(true),
    }
}

pub(crate) fn is_active(pod: &Value) -> bool {
    !matches!(pod.str_at(&["status", "phase"]), "Succeeded" | "Failed")
}

/// Returns the kind of an object's controller.
pub(crate) fn controller_of(object: &Value) -> Option<&str> {
    object["metadata"]["ownerReferences"]
        .items()
        .iter()
        .find(|owner| owner["controller"] == true)
        .map(|owner| owner.kind())
}
