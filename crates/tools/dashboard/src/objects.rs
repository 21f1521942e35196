//! Answers the page's questions about objects, and undoes changes and drains nodes, with the code of the commands.

use std::collections::HashMap;

use anyhow::{Context as _, Result};
use coracle_client::Client;
use coracle_insight::{Change, changes, explain, graph, survey, what_if};
use coracle_json::{Value, json};
use coracle_kubectl::{Connection, Discovery, Losses, drain_round, to_yaml};
use serde::Deserialize;

use crate::edit::editable;

pub(crate) async fn read(client: &Client, path: &str, query: &str) -> Result<String> {
    let query: HashMap<String, String> = form_urlencoded::parse(query.as_bytes()).into_owned().collect();
    let parameter = |name: &str| query.get(name).with_context(|| format!("the parameter {name} is missing"));
    let namespace = parameter("namespace")?.as_str();
    // Loaded each time, because CRDs come and go.
    let discovery = Discovery::load(client).await?;
    if path == "/problems" {
        let namespace = Some(namespace).filter(|name| !name.is_empty());
        return Ok(coracle_json::to_string(&survey(client, &discovery, namespace).await?)?);
    }
    let resource = discovery.find(parameter("resource")?)?;
    let name = parameter("name")?;
    Ok(match path {
        "/why" => coracle_json::to_string(&explain(client, &discovery, resource, namespace, name).await?)?,
        "/graph" => coracle_json::to_string(&graph(client, &discovery, resource, namespace, name).await?)?,
        "/history" => {
            let changes = changes(client, resource, namespace, name).await?;
            coracle_json::to_string(&changes.iter().map(Change::summary).collect::<Vec<_>>())?
        }
        _ => {
            let object = coracle_json::from_slice(&resource.api(client, namespace).get(name).await?)?;
            to_yaml(&if path == "/editable" { editable(resource, object) } else { for_display(object) })
        }
    })
}

/// Removes the managed fields, as kubectl does, and the values of a Secret, which do not belong on a screen.
fn for_display(mut object: Value) -> Value {
    object.get_mut("metadata").and_then(Value::as_object_mut).map(|metadata| metadata.shift_remove("managedFields"));
    if object["kind"] == "Secret" && object["apiVersion"] == "v1" {
        for (_, value) in object.get_mut("data").and_then(Value::as_object_mut).into_iter().flat_map(|d| d.iter_mut()) {
            *value = "(hidden)".into();
        }
        if let Some(copy) =
            object.pointer_mut("/metadata/annotations/kubectl.kubernetes.io~1last-applied-configuration")
        {
            *copy = "(hidden)".into();
        }
    }
    object
}

/// Returns the caller's connection, working in the namespace that the page shows.
pub(crate) fn in_namespace(connection: &Connection, namespace: &str) -> Connection {
    let namespace = if namespace.is_empty() { &connection.namespace } else { namespace }.to_owned();
    Connection {
        client: connection.client.clone(),
        config: connection.config.clone(),
        namespace,
        explicit_namespace: false,
    }
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Undo {
    resource: String,
    namespace: String,
    name: String,
    revision: u64,
    dry_run: bool,
}

/// Returns the text that `coracle undo` prints.
pub(crate) async fn undo(connection: &Connection, request: Undo) -> Result<String> {
    let discovery = Discovery::load(&connection.client).await?;
    let connection = in_namespace(connection, &request.namespace);
    let resource = discovery.find(&request.resource)?;
    let undone = coracle_insight::undo(&connection, resource, &request.name, Some(request.revision), request.dry_run);
    Ok(undone.await?.text)
}

#[derive(Deserialize, Default)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Drain {
    node: String,
    delete_emptydir_data: bool,
    force: bool,
    dry_run: bool,
}

/// Returns where the pods would go, or else does one round of the drain and returns the pods that remain.
pub(crate) async fn drain(connection: &Connection, request: Drain) -> Result<Value> {
    let Drain { node, delete_emptydir_data, force, dry_run } = request;
    if dry_run {
        return Ok(json!(what_if(connection, Vec::new(), &[node]).await?.to_string()));
    }
    let losses = Losses { ignore_daemonsets: true, delete_emptydir_data, force };
    Ok(json!(drain_round(connection, &node, losses).await?))
}
