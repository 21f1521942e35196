//! Builds the objects of `create role`, `clusterrole`, `rolebinding` and `clusterrolebinding`.

use std::collections::BTreeMap;

use anyhow::{Context as _, Result, bail, ensure};
use clap::Args;
use coracle_api_meta::Value;
use coracle_json::json;

use super::discovery::Discovery;
use super::generate::named;
use super::write::set_some;

const VERBS: &str = "* get delete list create update patch watch proxy deletecollection use bind escalate impersonate";
const GROUP: &str = "rbac.authorization.k8s.io";
const API_VERSION: &str = "rbac.authorization.k8s.io/v1";

#[derive(Debug, Args)]
pub struct Role {
    /// Name of the role.
    name: String,
    /// Verbs to allow.
    #[arg(long, required = true, value_delimiter = ',')]
    verb: Vec<String>,
    /// Resources, as `NAME[.GROUP][/SUBRESOURCE]`.
    #[arg(long, value_delimiter = ',', required_unless_present = "non_resource_url")]
    resource: Vec<String>,
    /// Limits the role to objects with this name.
    #[arg(long, value_name = "NAME")]
    resource_name: Vec<String>,
    /// Paths outside the resources; only for a ClusterRole.
    #[arg(long, value_name = "PATH", value_delimiter = ',')]
    non_resource_url: Vec<String>,
}

#[derive(Debug, Args)]
pub struct Binding {
    /// Name of the binding.
    name: String,
    /// The ClusterRole to bind.
    #[arg(long, value_name = "NAME", required_unless_present = "role", conflicts_with = "role")]
    clusterrole: Option<String>,
    /// The Role to bind; only for a RoleBinding.
    #[arg(long, value_name = "NAME")]
    role: Option<String>,
    /// A user to bind it to.
    #[arg(long, value_name = "NAME")]
    user: Vec<String>,
    /// A group to bind it to.
    #[arg(long, value_name = "NAME")]
    group: Vec<String>,
    /// A ServiceAccount to bind it to.
    #[arg(long, value_name = "NAMESPACE:NAME")]
    serviceaccount: Vec<String>,
}

impl Role {
    pub fn object(&self, kind: &str, discovery: &Discovery) -> Result<Value> {
        ensure!(
            kind == "ClusterRole" || self.non_resource_url.is_empty(),
            "error: only a ClusterRole takes --non-resource-url"
        );
        for verb in
            self.verb.iter().filter(|verb| !self.resource.is_empty() && !VERBS.split(' ').any(|known| known == *verb))
        {
            eprintln!("Warning: '{verb}' is not a standard resource verb");
        }
        let verbs = if self.verb.iter().any(|verb| verb == "*") { json!(["*"]) } else { json!(&self.verb) };
        let mut by_group: BTreeMap<String, Vec<String>> = BTreeMap::new();
        for text in &self.resource {
            let (base, subresource) = text.split_at(text.find('/').unwrap_or(text.len()));
            let (name, group) = base.split_once('.').unwrap_or((base, ""));
            let (name, group) = match discovery.find(base) {
                Ok(found) => (found.gvr.resource.as_str(), found.gvr.group.as_str()),
                // These name no served resource.
                Err(_) if ["*", "users", "groups"].contains(&name) || group == "*" => (name, group),
                Err(error) => return Err(error),
            };
            let (resources, resource) = (by_group.entry(group.to_owned()).or_default(), format!("{name}{subresource}"));
            resources.extend((!resources.contains(&resource)).then_some(resource));
        }
        let rule = |(group, resources): (String, Vec<String>)| {
            let mut rule = json!({"apiGroups": [group], "resources": resources, "verbs": &verbs});
            set_some(&mut rule, "resourceNames", json!(&self.resource_name));
            rule
        };
        let mut rules: Vec<Value> = by_group.into_iter().map(rule).collect();
        rules.extend(
            (!self.non_resource_url.is_empty())
                .then(|| json!({"nonResourceURLs": &self.non_resource_url, "verbs": &verbs})),
        );
        let mut object = named(API_VERSION, kind, &self.name);
        object["rules"] = rules.into();
        Ok(object)
    }
}

impl Binding {
    pub fn object(&self, kind: &str) -> Result<Value> {
        let (role_kind, role) = match (&self.clusterrole, &self.role) {
            (Some(name), _) => ("ClusterRole", name),
            (None, Some(name)) if kind == "RoleBinding" => ("Role", name),
            _ => bail!("error: clusterrole must be specified"),
        };
        let subject = |kind: &'static str| move |name: &String| json!({"apiGroup": GROUP, "kind": kind, "name": name});
        let mut subjects: Vec<Value> =
            self.user.iter().map(subject("User")).chain(self.group.iter().map(subject("Group"))).collect();
        for account in &self.serviceaccount {
            let (namespace, name) =
                account.split_once(':').context("error: serviceaccount must be <namespace>:<name>")?;
            subjects.push(json!({"kind": "ServiceAccount", "namespace": namespace, "name": name}));
        }
        let mut object = named(API_VERSION, kind, &self.name);
        object["roleRef"] = json!({"apiGroup": GROUP, "kind": role_kind, "name": role});
        set_some(&mut object, "subjects", subjects.into());
        Ok(object)
    }
}
