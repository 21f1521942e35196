//! Previews and applies the objects that the user wrote or edited as YAML.

use std::sync::{Arc, Mutex};

use anyhow::{Context as _, Result, bail, ensure};
use coracle_api_meta::ObjectExt as _;
use coracle_client::{Client, DynamicApi, WriteParams};
use coracle_insight::{diff, what_if};
use coracle_json::{Value, json};
use coracle_kubectl::manifest::{self, Document};
use coracle_kubectl::{Connection, Discovery, Resource, to_yaml, with_warnings};
use coracle_tasks::locked;
use serde::Deserialize;

use crate::objects::in_namespace;

/// Controllers write the status between our read and our write; then the edit is still valid.
const ATTEMPTS_MAX: usize = 5;
const OBJECTS_MAX: usize = 100;
/// Where a dry run checks the objects of a namespace that does not exist yet.
const STAND_IN_NAMESPACE: &str = "default";
/// The fields of a pod's spec that admission looks up, with the kinds that they name.
const POD_REFERENCES: [(&str, &str); 4] = [
    ("serviceAccountName", "ServiceAccount"),
    ("serviceAccount", "ServiceAccount"),
    ("priorityClassName", "PriorityClass"),
    ("runtimeClassName", "RuntimeClass"),
];

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Edit {
    /// For an object that names none.
    namespace: String,
    /// The text that the editor started with. Empty for a new object.
    original: String,
    text: String,
    dry_run: bool,
}

/// Returns an object without the parts that change by themselves and that an update ignores.
pub(crate) fn editable(resource: &Resource, mut object: Value) -> Value {
    ["managedFields", "resourceVersion", "generation"].iter().for_each(|field| object.remove_meta(field));
    if resource.subresources.iter().any(|name| name == "status") {
        object.as_object_mut().map(|fields| fields.shift_remove("status"));
    }
    object
}

fn parse(edit: &Edit) -> Result<Vec<Document>> {
    let documents = manifest::parse(&edit.text, "the editor")?;
    ensure!(!documents.is_empty(), "the editor holds no object");
    ensure!(documents.len() <= OBJECTS_MAX, "the editor holds more than {OBJECTS_MAX} objects: use kubectl");
    match (&manifest::parse(&edit.original, "the editor")?[..], &documents[..]) {
        ([], _) => {}
        ([original], [edited]) => check_identity(&original.object, &edited.object)?,
        _ => bail!("the editor holds {} objects: add the new ones with Create", documents.len()),
    }
    Ok(documents)
}

fn check_identity(original: &Value, edited: &Value) -> Result<()> {
    for path in [&["apiVersion"][..], &["kind"], &["metadata", "namespace"], &["metadata", "name"]] {
        ensure!(
            original.str_at(path) == edited.str_at(path),
            "{} cannot be changed: create a new object",
            path.join(".")
        );
    }
    Ok(())
}

/// Returns the first object's identity, the diffs and the server's warnings; for a dry run also what would become of the
/// pods.
pub(crate) async fn run(connection: &Connection, edit: Edit) -> Result<Value> {
    let connection = in_namespace(connection, &edit.namespace);
    let mut documents = parse(&edit)?;
    let discovery = Discovery::load(&connection.client).await?;
    let warnings = Arc::new(Mutex::new(Vec::<String>::new()));
    let sink = warnings.clone();
    let collect = move |text: &str| locked(&sink).push(text.to_owned());
    let client = with_warnings(&connection.client, Box::new(collect)).with_user_agent(crate::USER_AGENT);

    let mut written: Vec<Value> = Vec::new();
    let mut diffs = String::new();
    for document in &mut documents {
        let (resource, namespace) = document.resolve(&discovery, &connection)?;
        let result = if edit.dry_run
            && let Some(stand_in) = stand_in(&document.object, &namespace, &written)
        {
            let checked = check(&client, resource, stand_in, &namespace, &edit).await;
            checked.map(|warning| {
                locked(&warnings).extend(warning);
                (None, as_typed(resource, &namespace, &document.object))
            })
        } else {
            write(&resource.api(&client, &namespace), resource, &mut document.object, &edit).await
        };
        let (before, after) = match written.len() {
            count @ 1.. if !edit.dry_run => result.context(format!("only the first {count} were created"))?,
            _ => result?,
        };
        diffs += &diff(before.as_ref(), Some(&after));
        written.push(after);
    }

    let first = written.first().context("the editor holds no object")?;
    let mut outcome = json!({
        "apiVersion": first.api_version(), "kind": first.kind(), "namespace": first.namespace(), "name": first.name(),
        "diff": diffs, "warnings": locked(&warnings).clone(),
    });
    if edit.dry_run {
        outcome["whatIf"] = match what_if(&connection, documents, &[]).await {
            Ok(forecast) => forecast.to_string(),
            // It needs to read all nodes and pods, which the edit does not.
            Err(error) => format!("Not known: {error:#}"),
        }
        .into();
    }
    Ok(outcome)
}

/// If a new object needs some of `earlier`, which only a dry run has created, returns a copy that does not need them.
fn stand_in(object: &Value, namespace: &str, earlier: &[Value]) -> Option<Value> {
    let is_new = |kind: &str, name: &str| {
        earlier.iter().any(|it| it.kind() == kind && it.name() == name && ["", namespace].contains(&it.namespace()))
    };
    let mut copy = object.clone();
    let mut needs_earlier = is_new(object.str_at(&["roleRef", "kind"]), object.str_at(&["roleRef", "name"]));
    if is_new("Namespace", namespace) {
        copy.set_meta("namespace", STAND_IN_NAMESPACE);
        needs_earlier = true;
    } else if !namespace.is_empty() {
        copy.set_meta("namespace", namespace);
    }
    for (field, kind) in POD_REFERENCES {
        if object.kind() == "Pod" && is_new(kind, object.str_at(&["spec", field])) {
            copy["spec"].as_object_mut().map(|spec| spec.shift_remove(field));
            needs_earlier = true;
        }
    }
    needs_earlier.then_some(copy)
}

/// Fails if a dry run finds a stand-in malformed. Another refusal may not apply to the real object, and becomes a warning.
async fn check(
    client: &Client,
    resource: &Resource,
    mut object: Value,
    namespace: &str,
    edit: &Edit,
) -> Result<Option<String>> {
    let is_elsewhere = object.namespace() != namespace;
    let api = resource.api(client, object.namespace());
    let Err(error) = write(&api, resource, &mut object, edit).await else { return Ok(None) };
    let status = error.downcast_ref::<coracle_client::Error>().and_then(coracle_client::Error::status);
    match status.map(|status| status.code) {
        // The server checks the name last, and this one is taken only in the namespace that stands in.
        Some(409) if is_elsewhere => Ok(None),
        Some(403 | 404) => {
            let name = resource.qualified_name(object.name());
            Ok(Some(format!(
                "{name} needs the objects before it, and was checked only in part. Without them: {error:#}"
            )))
        }
        _ => Err(error),
    }
}

/// Returns an object for a diff, which hides a Secret's values only in the form that the server stores.
fn as_typed(resource: &Resource, namespace: &str, object: &Value) -> Value {
    let mut object = object.clone();
    if resource.namespaced {
        object.set_meta("namespace", namespace);
    }
    if object.kind() == "Secret"
        && let Some(values) = object.get_mut("stringData").and_then(Value::as_object_mut)
    {
        values.iter_mut().for_each(|(_, value)| *value = "(hidden)".into());
    }
    object
}

/// Creates or updates one object. Returns it as it was and as it is.
async fn write(
    api: &DynamicApi,
    resource: &Resource,
    object: &mut Value,
    edit: &Edit,
) -> Result<(Option<Value>, Value)> {
    let params = WriteParams { dry_run: edit.dry_run, field_validation: "Strict".to_owned(), ..WriteParams::default() };
    if edit.original.is_empty() {
        return Ok((None, coracle_json::from_slice(&api.create(object.to_string().into_bytes(), &params).await?)?));
    }

    let mut attempts = 0;
    loop {
        let current: Value = coracle_json::from_slice(&api.get(object.name()).await?)?;
        ensure!(
            to_yaml(&editable(resource, current.clone())) == edit.original,
            "someone else has changed it since you began: copy your changes, cancel, and edit it again"
        );
        object.set_meta("resourceVersion", current.resource_version());
        attempts += 1;
        match api.update(object.name(), "", object.to_string().into_bytes(), &params).await {
            Err(error) if error.is_conflict() && attempts < ATTEMPTS_MAX => {}
            written => return Ok((Some(current), coracle_json::from_slice(&written?)?)),
        }
    }
}
