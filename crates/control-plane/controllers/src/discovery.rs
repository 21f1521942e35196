//! API discovery.

use coracle_api_meta::{GroupVersion, Gvr, ObjectExt as _, Value};
use coracle_client::{Client, Result};

/// A resource of the server, in its preferred version.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Resource {
    pub gvr: Gvr,
    pub kind: String,
    pub namespaced: bool,
    pub verbs: Vec<String>,
}

impl Resource {
    pub fn has_verbs(&self, required: &[&str]) -> bool {
        required.iter().all(|required| self.verbs.iter().any(|verb| verb == required))
    }
}

/// Returns every resource in its preferred version, and the group versions that failed discovery.
pub async fn preferred(client: &Client) -> Result<(Vec<Resource>, Vec<String>)> {
    let mut resources = read(client, "/api/v1", &GroupVersion::new("", "v1")).await?;
    let groups = client.get_json("/apis").await?;
    let mut failed = Vec::new();
    for group in groups.get("groups").and_then(Value::as_array).into_iter().flatten() {
        let versions = group.get("versions").and_then(Value::as_array).cloned().unwrap_or_default();
        let preferred = group.pointer("/preferredVersion/groupVersion").and_then(Value::as_str).unwrap_or_default();
        let others = versions.iter().filter_map(|version| version.get("groupVersion").and_then(Value::as_str));
        for text in std::iter::once(preferred).chain(others.filter(|text| *text != preferred)) {
            let Some(version) = GroupVersion::parse(text) else { continue };
            match read(client, &format!("/apis/{text}"), &version).await {
                Ok(discovered) => {
                    for resource in discovered {
                        let is_same = |other: &Resource| {
                            other.gvr.group == resource.gvr.group && other.gvr.resource == resource.gvr.resource
                        };
                        if !resources.iter().any(is_same) {
                            resources.push(resource);
                        }
                    }
                }
                Err(error) => failed.push(format!("{text}: {error}")),
            }
        }
    }
    Ok((resources, failed))
}

/// Looks for a kind in the versions of its group, the preferred one first.
pub async fn find_kind(client: &Client, group: &str, kind: &str) -> Result<Option<Resource>> {
    let versions = if group.is_empty() {
        vec![GroupVersion::new("", "v1")]
    } else {
        let found = match client.get_json(&format!("/apis/{group}")).await {
            Err(error) if error.is_not_found() => return Ok(None),
            response => response?,
        };
        let listed = std::iter::once(&found["preferredVersion"]).chain(found["versions"].items());
        listed.filter_map(|version| GroupVersion::parse(version["groupVersion"].as_str()?)).collect()
    };

    for version in versions {
        let path = if group.is_empty() { "/api/v1".to_owned() } else { format!("/apis/{version}") };
        let found = read(client, &path, &version).await?.into_iter().find(|resource| resource.kind == kind);
        if found.is_some() {
            return Ok(found);
        }
    }
    Ok(None)
}

async fn read(client: &Client, path: &str, version: &GroupVersion) -> Result<Vec<Resource>> {
    let list = client.get_json(path).await?;
    let rows = list.get("resources").and_then(Value::as_array).cloned().unwrap_or_default();
    let text = |row: &Value, field: &str| row.get(field).and_then(Value::as_str).unwrap_or_default().to_owned();
    let resource = |row: &Value| Resource {
        gvr: Gvr::new(&version.group, &version.version, text(row, "name")),
        kind: text(row, "kind"),
        namespaced: row.get("namespaced").and_then(Value::as_bool).unwrap_or_default(),
        verbs: row
            .get("verbs")
            .and_then(Value::as_array)
            .into_iter()
            .flatten()
            .filter_map(|verb| verb.as_str().map(str::to_owned))
            .collect(),
    };
    Ok(rows.iter().map(resource).filter(|resource| !resource.gvr.resource.contains('/')).collect())
}
