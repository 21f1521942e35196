//! API discovery, and resolution of resource names given by the user.

use anyhow::{Result, bail};
use bytes::Bytes;
use coracle_api_meta::{Gvk, Gvr, ObjectExt as _, Value};
use coracle_api_types::catalogue;
use coracle_client::{Client, DynamicApi};
use http::{Request, header};

use crate::kubectl_error;

const AGGREGATED: &str = "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList,application/json;q=0.5";

/// An API resource.
#[derive(Debug, Clone, PartialEq)]
pub struct Resource {
    /// The group, version and plural name.
    pub gvr: Gvr,
    /// The kind of its objects.
    pub kind: String,
    /// The lower-case name of one object.
    pub singular: String,
    /// Abbreviations, such as `po`.
    pub short_names: Vec<String>,
    /// Groups such as `all`.
    pub categories: Vec<String>,
    /// Whether objects live in namespaces.
    pub namespaced: bool,
    /// The names of its subresources, such as `scale`.
    pub subresources: Vec<String>,
    /// The verbs that it supports.
    pub verbs: Vec<String>,
}

impl Resource {
    /// Returns the resource of a built-in kind. Of any other, only the kind is reliable.
    pub(crate) fn assume(gvk: &Gvk) -> Self {
        let row = catalogue::find_kind(&gvk.group, &gvk.version, &gvk.kind);
        let owned = |names: Option<&[&str]>| names.unwrap_or_default().iter().map(|name| (*name).to_owned()).collect();
        let singular = gvk.kind.to_lowercase();
        Self {
            gvr: Gvr::new(&gvk.group, &gvk.version, row.map_or(singular.as_str(), |row| row.plural)),
            kind: gvk.kind.clone(),
            singular,
            short_names: owned(row.map(|row| row.short_names)),
            categories: owned(row.map(|row| row.categories)),
            namespaced: row.is_none_or(|row| row.namespaced),
            subresources: row.iter().flat_map(|row| row.subresources).map(|it| it.name.to_owned()).collect(),
            verbs: owned(row.map(|row| row.verbs)),
        }
    }

    /// Returns the API of the resource. `namespace` is ignored if it is cluster-scoped.
    pub fn api(&self, client: &Client, namespace: &str) -> DynamicApi {
        if self.namespaced {
            DynamicApi::namespaced(client, &self.gvr, namespace)
        } else {
            DynamicApi::all(client, &self.gvr)
        }
    }

    /// Returns the `apiVersion` of its objects, such as `apps/v1`.
    pub fn api_version(&self) -> String {
        Gvk::new(&self.gvr.group, &self.gvr.version, &self.kind).api_version()
    }

    /// Returns the qualified name of an object, such as `deployment.apps/web`.
    pub fn qualified_name(&self, name: &str) -> String {
        if self.gvr.group.is_empty() {
            format!("{}/{name}", self.kind.to_lowercase())
        } else {
            format!("{}.{}/{name}", self.kind.to_lowercase(), self.gvr.group)
        }
    }

    fn matches_name(&self, arg: &str) -> bool {
        arg == self.gvr.resource || arg == self.singular || arg.eq_ignore_ascii_case(&self.kind)
    }
}

/// All API resources, in the server's group order, with each group's preferred version first.
pub struct Discovery {
    resources: Vec<Resource>,
    /// Whether no server could be asked.
    pub(crate) is_assumed: bool,
}

impl Discovery {
    /// Fetches the server's resources through aggregated discovery.
    #[coracle_tasks::boxed]
    pub async fn load(client: &Client) -> Result<Self> {
        let mut resources = Vec::new();
        for path in ["/api", "/apis"] {
            let request = Request::get(path).header(header::ACCEPT, AGGREGATED).body(Bytes::new())?;
            let document: Value = coracle_json::from_slice(&client.request(request).await.map_err(kubectl_error)?)?;
            for group in document["items"].items() {
                let name = text(group.get("metadata"), "name");
                for version in group["versions"].items() {
                    let rows = version["resources"].items().iter();
                    resources.extend(rows.filter_map(|row| resource(name, text(Some(version), "version"), row)));
                }
            }
        }
        if resources.is_empty() {
            bail!("the server does not offer aggregated discovery (Kubernetes 1.30 or newer does)");
        }
        Ok(Self { resources, is_assumed: false })
    }

    pub(crate) fn builtin() -> Self {
        let served = catalogue::CATALOGUE.iter().filter(|row| row.is_served_by_default(Default::default()));
        Self { resources: served.map(|row| Resource::assume(&row.gvk())).collect(), is_assumed: true }
    }

    /// Resolves a resource name such as `deploy`, `deployments.apps`, `deployments.v1.apps` or `Deployment`.
    pub fn find(&self, arg: &str) -> Result<&Resource> {
        let arg = &arg.to_lowercase();
        let (name, rest) = arg.split_once('.').unwrap_or((arg, ""));
        let fits = |resource: &&Resource| {
            let gvr = &resource.gvr;
            rest.is_empty() || rest == gvr.group || rest == format!("{}.{}", gvr.version, gvr.group)
        };
        let named = self.resources.iter().filter(|resource| resource.matches_name(name));
        let abbreviated =
            self.resources.iter().filter(|resource| resource.short_names.iter().any(|short| short == name));
        let mut candidates = named.chain(abbreviated);
        let found =
            candidates.clone().find(fits).or_else(|| candidates.find(|resource| resource.gvr.group.starts_with(rest)));
        found.ok_or_else(|| {
            let in_group = if rest.is_empty() { String::new() } else { format!(" in group {rest:?}") };
            anyhow::anyhow!("error: the server doesn't have a resource type {name:?}{in_group}")
        })
    }

    /// Returns the resources other than `found` that the short name `arg` stands for.
    pub(crate) fn others_named(&self, arg: &str, found: &Resource) -> Vec<&Resource> {
        let has_short_name = |resource: &Resource| resource.short_names.iter().any(|short| short == arg);
        if found.matches_name(arg) || !has_short_name(found) {
            return Vec::new();
        }

        let is_other = |resource: &Resource| resource.gvr.group_resource() != found.gvr.group_resource();
        self.preferred().into_iter().filter(|resource| has_short_name(resource) && is_other(resource)).collect()
    }

    /// Returns the resource of exactly this group, version and kind.
    pub fn find_kind(&self, gvk: &Gvk) -> Option<&Resource> {
        self.resources.iter().find(|resource| {
            resource.kind == gvk.kind && resource.gvr.group == gvk.group && resource.gvr.version == gvk.version
        })
    }

    /// Returns the resources of a category such as `all`, in each group's preferred version only.
    pub fn category(&self, name: &str) -> Vec<&Resource> {
        self.preferred().into_iter().filter(|resource| resource.categories.iter().any(|value| value == name)).collect()
    }

    /// Returns each resource once, in its preferred version.
    pub fn preferred(&self) -> Vec<&Resource> {
        let mut found: Vec<&Resource> = Vec::new();
        for resource in &self.resources {
            let is_duplicate = |other: &&Resource| {
                other.gvr.group == resource.gvr.group && other.gvr.resource == resource.gvr.resource
            };
            if !found.iter().any(is_duplicate) {
                found.push(resource);
            }
        }
        found
    }
}

fn text<'a>(value: Option<&'a Value>, field: &str) -> &'a str {
    value.and_then(|value| value.get(field)).and_then(Value::as_str).unwrap_or_default()
}

fn texts(value: &Value, field: &str) -> Vec<String> {
    value[field].items().iter().filter_map(Value::as_str).map(str::to_owned).collect()
}

fn resource(group: &str, version: &str, row: &Value) -> Option<Resource> {
    let plural = text(Some(row), "resource");
    let kind = text(row.get("responseKind"), "kind").to_owned();
    if plural.is_empty() || kind.is_empty() {
        return None;
    }
    let singular = match text(Some(row), "singularResource") {
        "" => kind.to_lowercase(),
        singular => singular.to_owned(),
    };
    Some(Resource {
        gvr: Gvr::new(group, version, plural),
        kind,
        singular,
        short_names: texts(row, "shortNames"),
        categories: texts(row, "categories"),
        verbs: texts(row, "verbs"),
        namespaced: text(Some(row), "scope") == "Namespaced",
        subresources: row["subresources"].items().iter().map(|sub| text(Some(sub), "subresource").to_owned()).collect(),
    })
}
