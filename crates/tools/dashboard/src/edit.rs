//! Previews and applies an object that the user wrote or edited as YAML.

use std::sync::{Arc, Mutex, PoisonError};

use anyhow::{Result, bail, ensure};
use coracle_api_meta::ObjectExt as _;
use coracle_client::WriteParams;
use coracle_insight::{diff, what_if};
use coracle_json::{Value, json};
use coracle_kubectl::manifest::{self, Document};
use coracle_kubectl::{Connection, Discovery, Resource, to_yaml, with_warnings};
use serde::Deserialize;

use crate::objects::in_namespace;

/// Controllers write the status between our read and our write; then the edit is still valid.
const ATTEMPTS_MAX: usize = 5;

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

fn parse_one(text: &str) -> Result<Document> {
    let mut documents = manifest::parse(text, "the editor")?;
    match (documents.pop(), documents.len()) {
        (Some(document), 0) => Ok(document),
        (None, _) => bail!("the editor holds no object"),
        (_, more) => bail!("the editor holds {} objects: apply one at a time, or use kubectl", more + 1),
    }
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

/// Returns the object's identity, the diff and the server's warnings; for a dry run also what would become of its pods.
pub(crate) async fn run(connection: &Connection, edit: Edit) -> Result<Value> {
    let connection = in_namespace(connection, &edit.namespace);
    let mut document = parse_one(&edit.text)?;
    if !edit.original.is_empty() {
        check_identity(&parse_one(&edit.original)?.object, &document.object)?;
    }
    let discovery = Discovery::load(&connection.client).await?;
    let (resource, namespace) = document.resolve(&discovery, &connection)?;
    let warnings = Arc::new(Mutex::new(Vec::<String>::new()));
    let sink = warnings.clone();
    let collect = move |text: &str| sink.lock().unwrap_or_else(PoisonError::into_inner).push(text.to_owned());
    let client = with_warnings(&connection.client, Box::new(collect)).with_user_agent(crate::USER_AGENT);
    let api = resource.api(&client, &namespace);
    let params = WriteParams { dry_run: edit.dry_run, field_validation: "Strict".to_owned(), ..WriteParams::default() };
    let mut attempts = 0;
    let (before, after) = loop {
        let object = &mut document.object;
        if edit.original.is_empty() {
            break (None, api.create(object.to_string().into_bytes(), &params).await?);
        }
        let current: Value = coracle_json::from_slice(&api.get(object.name()).await?)?;
        ensure!(
            to_yaml(&editable(resource, current.clone())) == edit.original,
            "someone else has changed it since you began: copy your changes, cancel, and edit it again"
        );
        object.set_meta("resourceVersion", current.resource_version());
        attempts += 1;
        match api.update(object.name(), "", object.to_string().into_bytes(), &params).await {
            Err(error) if error.is_conflict() && attempts < ATTEMPTS_MAX => {}
            written => break (Some(current), written?),
        }
    };
    let after: Value = coracle_json::from_slice(&after)?;
    let mut outcome = json!({
        "apiVersion": after.api_version(), "kind": after.kind(), "namespace": after.namespace(), "name": after.name(),
        "diff": diff(before.as_ref(), Some(&after)),
        "warnings": warnings.lock().unwrap_or_else(PoisonError::into_inner).clone(),
    });
    if edit.dry_run {
        outcome["whatIf"] = match what_if(&connection, vec![document], &[]).await {
            Ok(forecast) => forecast.to_string(),
            // It needs to read all nodes and pods, which the edit does not.
            Err(error) => format!("Not known: {error:#}"),
        }
        .into();
    }
    Ok(outcome)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_edit_is_one_object_that_keeps_its_identity() {
        let text = "apiVersion: v1\nkind: ConfigMap\nmetadata: {name: a, namespace: b}\n";
        let error = |text: &str| parse_one(text).expect_err("not one object").to_string();
        assert_eq!(error("# nothing\n"), "the editor holds no object");
        assert!(error(&format!("{text}---\n{text}")).contains("2 objects"));
        let object = |text: &str| parse_one(text).expect("one object").object;
        assert!(check_identity(&object(text), &object(&format!("{text}data: {{a: b}}"))).is_ok());
        let moved = check_identity(&object(text), &object(&text.replace("namespace: b", "namespace: c")));
        assert!(moved.expect_err("another object").to_string().starts_with("metadata.namespace cannot"));
    }
}
