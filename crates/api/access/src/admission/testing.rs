//! A fake cluster and request builder for plugin tests.

use std::sync::Arc;

use coracle_api_meta::object::ObjectExt;
use coracle_api_meta::{Gvk, Gvr, Status, UserInfo, Value};
use coracle_json::json;

use super::{AdmissionOutput, Lookup, Operation, Request, Settings, mutate, validate};
use crate::Attributes;

/// Returns the default settings with these plugins also enabled.
pub(super) fn enabling(plugins: &[&str]) -> Settings {
    let mut settings = Settings::default();
    let names: Vec<String> = plugins.iter().map(|name| (*name).to_owned()).collect();
    settings.select_plugins(&names, &[]).expect("known plugins");
    settings
}

/// Objects, each with its resource name.
#[derive(Default)]
pub(super) struct Cluster(pub(super) Vec<(&'static str, Value)>);

impl Cluster {
    /// Creates a cluster with the namespace `n`, its default service account and these objects.
    pub(super) fn with(objects: &[(&'static str, Value)]) -> Self {
        let mut all = vec![
            ("namespaces", json!({"metadata": {"name": "n"}, "status": {"phase": "Active"}})),
            ("serviceaccounts", json!({"metadata": {"name": "default", "namespace": "n"}})),
        ];
        all.extend_from_slice(objects);
        Self(all)
    }
}

impl Lookup for Cluster {
    fn find(&self, _: &str, resource: &str, namespace: &str, name: &str) -> Option<Arc<Value>> {
        // The last object with a name wins, so tests can override the default ones.
        let all = self.0.iter().rev().filter(|(item, _)| *item == resource).map(|(_, object)| object);
        all.into_iter().find(|object| object.namespace() == namespace && object.name() == name).cloned().map(Arc::new)
    }

    fn list(&self, _: &str, resource: &str, namespace: &str) -> Vec<Arc<Value>> {
        let all = self.0.iter().filter(|(item, object)| *item == resource && object.namespace() == namespace);
        all.map(|(_, object)| Arc::new(object.clone())).collect()
    }

    fn resource_of(&self, gvk: &Gvk) -> Option<(Gvr, bool)> {
        let plural = format!("{}s", gvk.kind.to_lowercase());
        (gvk.kind != "Unknown").then(|| (Gvr::new(&gvk.group, &gvk.version, plural), gvk.kind != "Node"))
    }

    /// The user `bob` is read-only, and the resource `denied-audience` is denied to all users.
    fn allows(&self, attributes: &Attributes<'_>) -> bool {
        attributes.resource != "denied-audience" && (attributes.user.username != "bob" || attributes.verb == "get")
    }

    fn random_suffix(&self) -> String {
        "abcde".to_owned()
    }
}

/// A request that runs through mutating and validating admission.
pub(super) struct Write {
    pub(super) user: UserInfo,
    pub(super) operation: Operation,
    pub(super) gvr: Gvr,
    pub(super) subresource: &'static str,
    pub(super) namespace: &'static str,
    pub(super) old: Option<Value>,
}

impl Write {
    pub(super) fn create(group: &str, resource: &str) -> Self {
        let cluster_scoped = matches!(resource, "nodes" | "namespaces" | "persistentvolumes" | "priorityclasses");
        Self {
            user: UserInfo::authenticated("ann", &[]),
            operation: Operation::Create,
            gvr: Gvr::new(group, "v1", resource),
            subresource: "",
            namespace: if cluster_scoped { "" } else { "n" },
            old: None,
        }
    }

    pub(super) fn update(group: &str, resource: &str, old: Value) -> Self {
        Self { operation: Operation::Update, old: Some(old), ..Self::create(group, resource) }
    }

    pub(super) fn by_node(mut self, node: &str) -> Self {
        self.user = UserInfo::authenticated(&format!("system:node:{node}"), &["system:nodes"]);
        self
    }

    pub(super) fn on(mut self, subresource: &'static str) -> Self {
        self.subresource = subresource;
        self
    }

    pub(super) fn request<'a>(&'a self, object: &'a Value) -> Request<'a> {
        let object = if object.is_null() { self.old.as_ref().unwrap_or(object) } else { object };
        Request {
            user: &self.user,
            operation: self.operation,
            gvr: &self.gvr,
            kind: "",
            subresource: self.subresource,
            namespace: self.namespace,
            name: object.name(),
            generate_name: "",
            old: self.old.as_ref(),
        }
    }

    /// Returns the admitted object with its warnings and audit annotations.
    pub(super) fn run(&self, cluster: &Cluster, object: &Value) -> Result<(Value, AdmissionOutput), Status> {
        self.run_with(cluster, object, &Settings::default())
    }

    pub(super) fn run_with(
        &self,
        cluster: &Cluster,
        object: &Value,
        settings: &Settings,
    ) -> Result<(Value, AdmissionOutput), Status> {
        let request = self.request(object);
        let mut admitted = object.clone();
        if self.operation != Operation::Delete {
            mutate(&request, &mut admitted, cluster, settings)?;
        }
        let mut output = AdmissionOutput::default();
        validate(&request, &admitted, cluster, settings, &mut output)?;
        Ok((admitted, output))
    }

    /// Returns `admitted`, or the code and message of the rejection.
    pub(super) fn outcome(&self, cluster: &Cluster, object: &Value) -> String {
        self.outcome_with(cluster, object, &Settings::default())
    }

    pub(super) fn outcome_with(&self, cluster: &Cluster, object: &Value, settings: &Settings) -> String {
        match self.run_with(cluster, object, settings) {
            Ok(_) => "admitted".to_owned(),
            Err(status) => format!("{} {}", status.code, status.message),
        }
    }
}
