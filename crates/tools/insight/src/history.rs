//! Reads the history of an object and shows it as diffs.

use std::fmt;

use anyhow::{Result, bail};
use coracle_api_meta::{ObjectExt as _, Value};
use coracle_client::Client;
use coracle_json::json;
use serde::Deserialize;

use super::{Resource, to_yaml};
use coracle_kubectl::kubectl_error;

const LAST_APPLIED: &str = "kubectl.kubernetes.io/last-applied-configuration";
/// The metadata that the server maintains.
const SERVER_FIELDS: [&str; 5] = ["managedFields", "resourceVersion", "generation", "uid", "creationTimestamp"];

/// One write to an object.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
pub struct Change {
    /// The store's revision of the write, which `undo --revision` takes.
    pub revision: u64,
    /// When the write was committed.
    pub time: jiff::Timestamp,
    /// The user whose rights were used.
    pub user: String,
    /// The user who really made the request, if it was impersonated.
    pub impersonator: Option<String>,
    /// The client's user agent.
    pub agent: String,
    /// Such as `create` or `patch`.
    pub verb: String,
    /// The object before the write; `None` for a creation.
    pub before: Option<Value>,
    /// The object after the write; `None` for a deletion.
    pub after: Option<Value>,
    /// Why the objects could not be read.
    pub error: Option<String>,
}

/// Returns the recorded changes of an object, oldest first. Fails if there are none.
pub async fn changes(client: &Client, resource: &Resource, namespace: &str, name: &str) -> Result<Vec<Change>> {
    let path = format!("{}?history=true", resource.api(client, namespace).path(name, ""));
    let response = match client.get_json(&path).await {
        Err(error) if error.status().is_some_and(|status| status.code == 403) => bail!(
            "{:#}; to allow that, add this rule to a role of the user: \
             {{apiGroups: [\"{}\"], resources: [\"{}/history\"], verbs: [\"get\"]}}",
            kubectl_error(error),
            resource.gvr.group,
            resource.gvr.resource
        ),
        response => response.map_err(kubectl_error)?,
    };
    let Some(retention) = response["retention"].as_str().filter(|_| response.kind() == "History") else {
        bail!("this API server keeps no history: only Coracle's does");
    };
    let changes: Vec<Change> = coracle_json::from_value(response["changes"].clone())?;
    if changes.is_empty() {
        let place = if resource.namespaced { format!(" in namespace {namespace}") } else { String::new() };
        bail!(
            "{}{place} has no history: no change was recorded in the last {retention}",
            resource.qualified_name(name)
        );
    }
    Ok(changes)
}

/// Returns the part of an object that clients set.
pub(super) fn content(object: &Value) -> Value {
    let mut object = object.clone();
    object.as_object_mut().map(|fields| fields.shift_remove("status"));
    SERVER_FIELDS.iter().for_each(|field| object.remove_meta(field));
    object
}

/// Returns a unified diff. The values of Secrets are replaced, in a way that still shows which have changed.
pub fn diff(before: Option<&Value>, after: Option<&Value>) -> String {
    let text = |object: Option<&Value>, changed: &str| {
        let Some(mut object) = object.map(content) else { return String::new() };
        object
            .pointer_mut("/metadata/annotations")
            .and_then(Value::as_object_mut)
            .map(|all| all.shift_remove(LAST_APPLIED));
        if object.annotations().is_some_and(|annotations| annotations.is_empty()) {
            object.remove_meta("annotations");
        }
        if object.kind() == "Secret" && object.api_version() == "v1" {
            for (key, value) in
                object.get_mut("data").and_then(Value::as_object_mut).into_iter().flat_map(|data| data.iter_mut())
            {
                let differs =
                    before.zip(after).is_some_and(|(before, after)| before["data"].get(key) != after["data"].get(key));
                *value = if differs { changed } else { "(hidden)" }.into();
            }
        }
        to_yaml(&object)
    };
    let before = text(before, "(hidden, before)");
    let after = text(after, "(hidden, after)");
    similar::TextDiff::from_lines(&before, &after).unified_diff().to_string()
}

impl Change {
    /// Returns who made the change, and when.
    pub(super) fn origin(&self) -> String {
        let acting = self.impersonator.as_ref().map(|user| format!("{user} as ")).unwrap_or_default();
        let agent = if self.agent.is_empty() { String::new() } else { format!(" ({})", self.agent) };
        format!("{acting}{}{agent} at {}", self.user, self.time.strftime("%Y-%m-%d %H:%M:%S UTC"))
    }

    fn diff(&self) -> String {
        match &self.error {
            Some(error) => format!("This change cannot be read: {error}\n"),
            None => diff(self.before.as_ref(), self.after.as_ref()),
        }
    }

    /// Returns the change with a diff in place of the objects.
    #[must_use]
    pub fn summary(&self) -> Value {
        let Self { revision, time, user, impersonator, agent, verb, .. } = self;
        json!({"revision": revision, "time": time, "user": user, "impersonator": impersonator, "agent": agent, "verb": verb, "diff": self.diff()})
    }
}

impl fmt::Display for Change {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "revision {}: {} by {}\n{}", self.revision, self.verb, self.origin(), self.diff())
    }
}
