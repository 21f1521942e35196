//! Builds the objects of `create role`, `clusterrole`, `rolebinding` and `clusterrolebinding`.

use std::collections::BTreeMap;

use anyhow::{Context as _, Result, bail, ensure};
use clap::Args;
use coracle_api_meta::Value;
use coracle_json::json;

use crate::discovery::Discovery;
use crate::fields::{named, pairs, set_some};

const VERBS: &str = "* get delete list create update patch watch proxy deletecollection use bind escalate impersonate";
const GROUP: &str = "rbac.authorization.k8s.io";
const API_VERSION: &str = "rbac.authorization.k8s.io/v1";

#[derive(Debug, Args)]
pub struct Role {
    /// Name of the role.
    name: String,
    /// Verbs to allow.
    #[arg(long, value_delimiter = ',')]
    verb: Vec<String>,
    /// Resources, as `NAME[.GROUP][/SUBRESOURCE]`.
    #[arg(long, value_delimiter = ',')]
    resource: Vec<String>,
    /// Limits the role to objects with this name.
    #[arg(long, value_name = "NAME")]
    resource_name: Vec<String>,
}

#[derive(Debug, Args)]
pub struct ClusterRole {
    #[command(flatten)]
    role: Role,
    /// Takes its rules from the ClusterRoles with these labels.
    #[arg(long, value_name = "KEY=VALUE", value_delimiter = ',')]
    aggregation_rule: Vec<String>,
    /// Paths outside the resources.
    #[arg(long, value_name = "PATH", value_delimiter = ',')]
    non_resource_url: Vec<String>,
}

#[derive(Debug, Args)]
pub struct Binding {
    /// Name of the binding.
    name: String,
    /// The ClusterRole to bind.
    #[arg(long, value_name = "NAME")]
    clusterrole: Option<String>,
    #[command(flatten)]
    subjects: Subjects,
}

#[derive(Debug, Args)]
pub struct Subjects {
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
    pub fn object(&self, discovery: &Discovery) -> Result<Value> {
        let mut object = named(API_VERSION, "Role", &self.name);
        object["rules"] = self.rules(discovery)?.into();
        ensure!(!self.resource.is_empty(), "at least one resource must be specified");
        Ok(object)
    }

    fn rules(&self, discovery: &Discovery) -> Result<Vec<Value>> {
        ensure!(!self.verb.is_empty(), "at least one verb must be specified");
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
            let resources = by_group.entry(group.to_owned()).or_default();
            let resource = format!("{name}{subresource}");
            resources.extend((!resources.contains(&resource)).then_some(resource));
        }
        let rule = |(group, resources): (String, Vec<String>)| {
            let mut rule = json!({"apiGroups": [group], "resources": resources, "verbs": &verbs});
            set_some(&mut rule, "resourceNames", json!(&self.resource_name));
            rule
        };
        Ok(by_group.into_iter().map(rule).collect())
    }
}

impl ClusterRole {
    pub fn object(&self, discovery: &Discovery) -> Result<Value> {
        let Self { role, aggregation_rule, non_resource_url: urls } = self;
        let mut object = named(API_VERSION, "ClusterRole", &role.name);
        if !aggregation_rule.is_empty() {
            ensure!(
                [urls, &role.verb, &role.resource, &role.resource_name].iter().all(|list| list.is_empty()),
                "aggregation rule must be specified without nonResourceURLs, verbs, resources or resourceNames"
            );
            object["aggregationRule"] =
                json!({"clusterRoleSelectors": [{"matchLabels": pairs("--aggregation-rule", aggregation_rule)?}]});
            object["rules"] = Value::Null;
            return Ok(object);
        }

        let mut rules = role.rules(discovery)?;
        ensure!(urls.iter().all(|url| url == "*" || url.starts_with('/')), "nonResourceURL should start with /");
        rules.extend((!urls.is_empty()).then(|| json!({"nonResourceURLs": urls, "verbs": &role.verb})));
        ensure!(!rules.is_empty(), "one of resource or nonResourceURL must be specified");
        object["rules"] = rules.into();
        Ok(object)
    }
}

impl Binding {
    pub fn object(&self, kind: &str, role: Option<&String>) -> Result<Value> {
        let (role_kind, role) = match (&self.clusterrole, role) {
            (Some(name), None) => ("ClusterRole", name),
            (None, Some(name)) => ("Role", name),
            _ if kind == "RoleBinding" => bail!("exactly one of clusterrole or role must be specified"),
            _ => bail!("clusterrole must be specified"),
        };
        let mut object = named(API_VERSION, kind, &self.name);
        object["roleRef"] = json!({"apiGroup": GROUP, "kind": role_kind, "name": role});
        set_some(&mut object, "subjects", self.subjects.list("")?.into());
        Ok(object)
    }
}

impl Subjects {
    /// A ServiceAccount that is written as `:NAME` is in `default_namespace`.
    pub fn list(&self, default_namespace: &str) -> Result<Vec<Value>> {
        let subject = |kind: &'static str| move |name: &String| json!({"apiGroup": GROUP, "kind": kind, "name": name});
        let mut subjects: Vec<Value> =
            self.user.iter().map(subject("User")).chain(self.group.iter().map(subject("Group"))).collect();
        for account in &self.serviceaccount {
            let (namespace, name) = account.split_once(':').context("serviceaccount must be <namespace>:<name>")?;
            let namespace = if namespace.is_empty() { default_namespace } else { namespace };
            subjects.push(json!({"kind": "ServiceAccount", "namespace": namespace, "name": name}));
        }
        Ok(subjects)
    }
}
