//! Previews and applies the objects that the user wrote or edited as YAML.

use std::sync::{Arc, Mutex};

use anyhow::{Context as _, Result, bail, ensure};
use coracle_api_meta::ObjectExt as _;
use coracle_client::{DynamicApi, WriteParams};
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
        // The server cannot check an object in a namespace that only a dry run has created.
        let result = if edit.dry_run && written.iter().any(|it| it.kind() == "Namespace" && it.name() == namespace) {
            Ok((None, document.object.clone()))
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
