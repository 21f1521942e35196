//! Reverts a change from the history.

mod deleted;

use anyhow::{Context as _, Result, bail};
use coracle_api_meta::{ObjectExt as _, Value};
use coracle_client::{DynamicApi, WriteParams};

use super::history::{Change, changes, content, diff};
use super::{Connection, Resource};
use coracle_kubectl::kubectl_error;

/// How often an object is read again because it changed before the undo was written.
const CONFLICTS_MAX: usize = 10;

/// The result of an undo.
#[derive(Debug)]
pub struct Undone {
    /// What was done.
    pub text: String,
    /// The object is back, but the data of its volumes is not.
    pub lacks_data: bool,
}

/// Reverts a change to an object, by default the last.
pub async fn run(
    connection: &Connection,
    resource: &Resource,
    name: &str,
    revision: Option<u64>,
    dry_run: bool,
) -> Result<Undone> {
    let client = &connection.client;
    let namespace = &connection.namespace;
    let described = resource.qualified_name(name);
    let changes = changes(client, resource, namespace, name).await?;
    // The history has objects in the version in which they were stored.
    let stored = changes.iter().rev().find_map(|change| change.after.as_ref().or(change.before.as_ref())?.gvk());
    let mut resource = resource.clone();
    resource.gvr.version = stored.map_or(resource.gvr.version, |gvk| gvk.version);
    let api = resource.api(client, namespace);
    let params = WriteParams { dry_run, field_manager: "coracle-undo".to_owned(), ..WriteParams::default() };
    let suffix = if dry_run { " (dry run)" } else { "" };
    let current: Value = match api.get(name).await {
        Err(error) if error.is_not_found() => {
            let change = choose(&changes, revision, |_| true)?;
            let last =
                if change.verb.starts_with("delete") || revision.is_some() { change.before.as_ref() } else { None };
            let last =
                last.or(change.after.as_ref()).or(change.before.as_ref()).context("the last version cannot be read")?;
            return deleted::restore(connection, &resource, last, &changes, dry_run).await;
        }
        found => coracle_json::from_slice(&found.map_err(kubectl_error)?)?,
    };
    if current["metadata"].get("deletionTimestamp").is_some() {
        bail!("{described} is still being deleted: run this again once it is gone");
    }
    // Controllers would only make their changes again.
    let is_by_user = |change: &Change| {
        !["system:serviceaccount:kube-system:", "system:kube-", "system:node:", "system:coracle"]
            .iter()
            .any(|it| change.user.starts_with(it))
    };
    let change = choose(&changes, revision, is_by_user)?;
    let edit =
        |current: &Value| reverted(current, change, &changes).with_context(|| format!("{described} was not changed"));
    let (current, reverted) = update(&api, current, &params, edit).await?;
    let text = format!(
        "{}{described} reverted{suffix}: undid the {} by {}\n",
        diff(Some(&current), Some(&reverted)),
        change.verb,
        change.origin()
    );
    Ok(Undone { text, lacks_data: false })
}

/// Writes an edit of the newest version, and returns both. Controllers keep writing the status during a rollout, which is
/// when an undo is wanted.
async fn update(
    api: &DynamicApi,
    mut current: Value,
    params: &WriteParams,
    edit: impl Fn(&Value) -> Result<Value>,
) -> Result<(Value, Value)> {
    let mut conflicts = 0;
    loop {
        let edited = edit(&current)?;
        match api.update(current.name(), "", edited.to_string().into_bytes(), params).await {
            Ok(_) => return Ok((current, edited)),
            Err(error) if error.is_conflict() && conflicts < CONFLICTS_MAX => conflicts += 1,
            Err(error) => return Err(kubectl_error(error)),
        }

        current = coracle_json::from_slice(&api.get(current.name()).await.map_err(kubectl_error)?)?;
    }
}

fn choose(changes: &[Change], revision: Option<u64>, is_candidate: impl Fn(&Change) -> bool) -> Result<&Change> {
    let has_effect = |change: &Change| {
        change.error.is_some() || change.before.as_ref().map(content) != change.after.as_ref().map(content)
    };
    let change = match revision {
        Some(revision) => changes
            .iter()
            .find(|change| change.revision == revision)
            .with_context(|| format!("the history has no revision {revision}"))?,
        None => changes
            .iter()
            .rfind(|change| is_candidate(change) && has_effect(change))
            .context("only controllers have changed it: choose a change with --revision")?,
    };
    match &change.error {
        Some(error) => bail!("revision {} cannot be read: {error}", change.revision),
        None => Ok(change),
    }
}

/// Returns `current` with the fields that `change` set put back. Later changes to other fields stay.
fn reverted(current: &Value, change: &Change, changes: &[Change]) -> Result<Value> {
    let (Some(before), Some(after)) = (&change.before, &change.after) else {
        bail!(
            "revision {} created or deleted it, and it exists now: to get an earlier object back, delete this one and give the --revision of that one's deletion",
            change.revision
        );
    };
    if after.uid() != current.uid() {
        bail!("it was deleted and created again after revision {}", change.revision);
    }
    let mut result = Some(current.clone());
    if let Err(path) = revert(&mut result, Some(&content(before)), Some(&content(after)), &mut Vec::new()) {
        let path: Vec<&str> = path.iter().map(String::as_str).collect();
        let at = |object: &Option<Value>| object.as_ref().and_then(|object| object.at(&path)).cloned();
        let newer =
            changes.iter().rfind(|other| other.revision > change.revision && at(&other.before) != at(&other.after));
        let by = newer.map(|newer| format!(" by {} (revision {})", newer.origin(), newer.revision)).unwrap_or_default();
        bail!("the undo conflicts with a newer change: {} was changed again{by}", path.join("."));
    }
    Ok(result.unwrap_or_default())
}

/// Fails with the path of a field that has neither value any more. Lists are compared as a whole.
fn revert(
    current: &mut Option<Value>,
    before: Option<&Value>,
    after: Option<&Value>,
    path: &mut Vec<String>,
) -> Result<(), Vec<String>> {
    if before == after || current.as_ref() == before {
        return Ok(());
    }
    if current.as_ref() == after {
        *current = before.cloned();
        return Ok(());
    }
    let are_objects = [before, after].into_iter().flatten().all(Value::is_object);
    let Some(fields) = current.as_mut().and_then(Value::as_object_mut).filter(|_| are_objects) else {
        return Err(path.clone());
    };
    for key in [before, after].into_iter().flatten().filter_map(Value::as_object).flat_map(|fields| fields.keys()) {
        let mut field = fields.get(key).cloned();
        path.push(key.clone());
        revert(&mut field, before.and_then(|it| it.get(key)), after.and_then(|it| it.get(key)), path)?;
        path.pop();
        match field {
            Some(value) => fields.insert(key.clone(), value),
            None => fields.shift_remove(key),
        };
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use coracle_json::json;

    use super::*;

    #[test]
    fn keeps_newer_changes_and_reports_conflicts() {
        let object = |data: Value| json!({"metadata": {"uid": "1"}, "data": data});
        let change = |revision, before, after| Change {
            revision,
            user: "bob".into(),
            before: Some(object(before)),
            after: Some(object(after)),
            ..Change::default()
        };
        let changes = [
            change(1, json!({"a": "1", "gone": "x"}), json!({"a": "2", "new": "y"})),
            change(2, json!({"a": "2"}), json!({"a": "3"})),
        ];
        let undo = |data| {
            reverted(&object(data), &changes[0], &changes)
                .map(|it| it["data"].clone())
                .map_err(|error| error.to_string())
        };
        assert_eq!(undo(json!({"a": "2", "new": "y", "later": "z"})), Ok(json!({"a": "1", "later": "z", "gone": "x"})));
        let conflict = undo(json!({"a": "3", "new": "y"})).expect_err("a conflict");
        assert!(conflict.contains("data.a was changed again by bob") && conflict.contains("revision 2"), "{conflict}");
    }

    #[tokio::test]
    async fn a_status_that_is_written_meanwhile_does_not_fail_the_undo() {
        const GET: &str = "GET /apis/apps/v1/namespaces/a/deployments/web";
        const PUT: &str = "PUT /apis/apps/v1/namespaces/a/deployments/web";
        let object = |spec: &str, status: &str| json!({"metadata": {"name": "web"}, "spec": spec, "status": status});
        let script = coracle_fake_api::Script::default();
        script.fail(PUT, 409, "Conflict").respond(GET, object("changed", "new")).respond(PUT, json!({}));

        let gvr = coracle_api_meta::Gvr::new("apps", "v1", "deployments");
        let api = DynamicApi::namespaced(&script.client(), &gvr, "a");
        let edit = |current: &Value| Ok(object("undone", current.str_at(&["status"])));
        update(&api, object("changed", "old"), &WriteParams::default(), edit).await.expect("written");
        assert_eq!(script.bodies(PUT), [object("undone", "old"), object("undone", "new")]);
    }
}
