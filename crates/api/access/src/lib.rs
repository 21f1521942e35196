//! Authorization and admission as pure functions: RBAC, escalation checks, the node authorizer and the built-in
//! admission plugins.
//!
//! [`Rbac`] authorizes request [`Attributes`] against roles and bindings, [`node`] authorizes kubelets, and
//! [`admission`] runs the built-in plugins. [`request_info`] finds the attributes in a URL. This crate does no IO and
//! uses no clock.

pub mod admission;
pub mod node;
pub mod query;
mod rbac;
pub mod request_info;
mod rule;

pub use rbac::{Binding, ClusterRbac, NamespacedRbac, Rbac, Rules};
pub use rule::{PolicyRule, compact, covers, rules_of};

use coracle_api_meta::{UserInfo, go_quote};

/// The attributes of a request to authorize. Source: `k8s.io/apiserver/pkg/authorization/authorizer.Attributes`.
#[derive(Debug, Clone, Copy)]
pub struct Attributes<'a> {
    /// Who makes the request, after any impersonation.
    pub user: &'a UserInfo,
    /// An API verb such as `list`, or the HTTP method in lower case for a non-resource request.
    pub verb: &'a str,
    /// The API group; empty for the core group.
    pub group: &'a str,
    /// The plural name, such as `pods`.
    pub resource: &'a str,
    /// Empty for the main resource.
    pub subresource: &'a str,
    /// Empty for cluster-scoped resources, and for requests across all namespaces.
    pub namespace: &'a str,
    /// Empty if the request is not about one object.
    pub name: &'a str,
    /// The API version of the resource, if known.
    pub version: &'a str,
    /// Set for non-resource requests, such as `/healthz`.
    pub path: Option<&'a str>,
    /// The selectors of a list, watch or deletecollection request.
    pub selectors: Option<&'a Selectors>,
}

/// The selectors of a request, as far as they could be parsed.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Selectors {
    /// The requirements of `fieldSelector`.
    pub field: Vec<Requirement>,
    /// The requirements of `labelSelector`.
    pub label: Vec<Requirement>,
}

/// One requirement of a selector. Source: `metav1.FieldSelectorRequirement`, `metav1.LabelSelectorRequirement`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Requirement {
    /// A label key or a field path.
    pub key: String,
    /// `In`, `NotIn`, `Exists` or `DoesNotExist`.
    pub operator: &'static str,
    /// Empty for `Exists` and `DoesNotExist`.
    pub values: Vec<String>,
}

impl Selectors {
    /// Returns true if the field selector matches only objects whose `field` equals `value`.
    #[must_use]
    pub fn requires(&self, field: &str, value: &str) -> bool {
        self.field.iter().any(|term| term.operator == "In" && term.key == field && term.values == [value])
    }
}

impl<'a> Attributes<'a> {
    /// Creates the attributes of a resource request, with no namespace, name or subresource.
    #[must_use]
    pub fn resource(user: &'a UserInfo, verb: &'a str, group: &'a str, resource: &'a str) -> Self {
        Self {
            user,
            verb,
            group,
            resource,
            subresource: "",
            namespace: "",
            name: "",
            version: "",
            path: None,
            selectors: None,
        }
    }

    /// Returns the message that follows `is forbidden:`. Source: `responsewriters.ForbiddenStatusError`.
    #[must_use]
    pub fn forbidden_message(&self) -> String {
        let user = go_quote(&self.user.username);
        if let Some(path) = self.path {
            return format!("User {user} cannot {} path {}", self.verb, go_quote(path));
        }
        let resource = if self.subresource.is_empty() {
            self.resource.to_owned()
        } else {
            format!("{}/{}", self.resource, self.subresource)
        };
        let scope = if self.namespace.is_empty() {
            "at the cluster scope".to_owned()
        } else {
            format!("in the namespace {}", go_quote(self.namespace))
        };
        let resource = go_quote(&resource);
        let group = go_quote(self.group);
        format!("User {user} cannot {} resource {resource} in API group {group} {scope}", self.verb)
    }
}
