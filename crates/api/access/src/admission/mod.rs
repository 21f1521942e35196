//! The built-in admission plugins, as pure functions.
//!
//! [`mutate`] runs the mutating plugins and [`validate`] the validating ones, both in upstream's order and as
//! configured by [`Settings`]. Plugins read other objects through [`Lookup`].
//!
//! [`quota`] is separate, because it runs last and its result must be stored. [`webhook`] matches webhooks and builds
//! their reviews; the API server calls them. [`node_isolation`] has the restrictions of nodes that upstream lacks.

mod default_toleration_seconds;
mod extended_resources;
mod image_pulls;
mod ingress_class;
mod limit_ranger;
mod namespace_lifecycle;
mod node_declared_features;
pub mod node_isolation;
mod node_restriction;
mod node_selector;
mod node_taint;
mod optional;
mod owner_references;
mod plugins;
mod pod_certificates;
mod pod_resize;
mod pod_resources;
pub mod pod_security;
mod pod_topology_labels;
mod priority;
pub mod quota;
mod resource_list;
mod runtime_class;
mod service_account;
mod storage;
#[cfg(test)]
mod testing;
#[cfg(test)]
mod tests;
mod toleration_restriction;
mod tolerations;
pub mod webhook;

pub use namespace_lifecycle::admit as check_namespace;
pub use node_restriction::{api_reference, is_restricted_node_label};
pub use plugins::{Plugin, SelectionError, Settings, TolerationSeconds, Tolerations};
pub use toleration_restriction::is_toleration;

use pod_resources::{TotalMode, pod_limits, pod_requests};
use resource_list::ResourceList;

use std::collections::HashSet;
use std::sync::Arc;

use coracle_api_meta::object::ObjectExt;
use coracle_api_meta::{Gvk, Gvr, Map, Status, UserInfo, Value};

use crate::Attributes;

pub(crate) const MIRROR_POD: &str = "kubernetes.io/config.mirror";
/// A plugin looks up a few fields in each item of a list.
const STEPS_PER_ITEM: usize = 4;

/// The operation of a request under admission.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Operation {
    /// A POST, or a PUT or apply that creates the object.
    Create,
    /// A PUT or PATCH of an existing object.
    Update,
    /// The deletion of one object.
    Delete,
    /// A connection through a subresource such as `exec`, `attach`, `portforward` or `proxy`.
    Connect,
}

impl Operation {
    /// Returns the operation as spelled in an AdmissionReview.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Create => "CREATE",
            Self::Update => "UPDATE",
            Self::Delete => "DELETE",
            Self::Connect => "CONNECT",
        }
    }
}

/// A request under admission. Source: `k8s.io/apiserver/pkg/admission.Attributes`.
#[derive(Debug, Clone, Copy)]
pub struct Request<'a> {
    /// Who makes the request, after any impersonation.
    pub user: &'a UserInfo,
    /// What the request does to the object.
    pub operation: Operation,
    /// The resource in the request's path.
    pub gvr: &'a Gvr,
    /// The kind of the request's object.
    pub kind: &'a str,
    /// Empty for the main resource.
    pub subresource: &'a str,
    /// Empty for cluster-scoped objects.
    pub namespace: &'a str,
    /// Empty if the name is yet to be generated.
    pub name: &'a str,
    /// The prefix of the name to be generated.
    pub generate_name: &'a str,
    /// The stored object, for updates and deletions.
    pub old: Option<&'a Value>,
}

impl Request<'_> {
    /// Returns true for a request on the given resource itself, not on a subresource.
    #[must_use]
    pub fn is(&self, group: &str, plural: &str) -> bool {
        self.subresource.is_empty() && self.is_or_subresource_of(group, plural)
    }

    /// Returns true for a request on the given resource or any of its subresources.
    #[must_use]
    pub fn is_or_subresource_of(&self, group: &str, plural: &str) -> bool {
        self.gvr.group == group && self.gvr.resource == plural
    }

    /// Returns true for a create of the given resource.
    #[must_use]
    pub fn is_create(&self, group: &str, plural: &str) -> bool {
        self.operation == Operation::Create && self.is(group, plural)
    }

    fn is_write(&self) -> bool {
        matches!(self.operation, Operation::Create | Operation::Update)
    }

    /// Returns a Forbidden status for this request. Source: `admission.NewForbidden`.
    #[must_use]
    pub fn forbidden(&self, reason: &str) -> Status {
        let name = [self.name, self.generate_name].into_iter().find(|name| !name.is_empty());
        Status::forbidden(self.gvr, name.unwrap_or("Unknown"), reason)
    }
}

/// Access to cluster state for admission plugins.
pub trait Lookup {
    /// Returns an object by group, resource and name. The namespace is empty for cluster-scoped objects.
    fn find(&self, group: &str, resource: &str, namespace: &str, name: &str) -> Option<Arc<Value>>;
    /// Returns all objects of a resource in a namespace (empty for cluster-scoped ones), sorted by name.
    fn list(&self, group: &str, resource: &str, namespace: &str) -> Vec<Arc<Value>>;
    /// Returns the resource that serves a kind, and whether it is namespaced.
    fn resource_of(&self, gvk: &Gvk) -> Option<(Gvr, bool)>;
    /// Returns true if the authorizer allows the request.
    fn allows(&self, attributes: &Attributes<'_>) -> bool;
    /// Returns five random characters that are valid in a name.
    fn random_suffix(&self) -> String;
    /// Returns the cluster's Kubernetes version.
    fn version(&self) -> coracle_api_meta::KubeVersion {
        coracle_api_meta::KubeVersion::DEFAULT
    }
}

/// Warnings for the client and annotations for the audit log, collected during admission.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct AdmissionOutput {
    /// Sent to the client as `Warning` headers.
    pub warnings: Vec<String>,
    /// Annotations of the audit event.
    pub audit: Vec<(String, String)>,
    /// What PodSecurity decided, for its metrics.
    pub pod_security: Vec<pod_security::Decision>,
}

/// Runs the mutating plugins on the defaulted object from the request.
pub fn mutate(
    request: &Request<'_>,
    object: &mut Value,
    lookup: &dyn Lookup,
    settings: &Settings,
) -> Result<(), Status> {
    for plugin in settings.plugins() {
        match plugin {
            Plugin::NamespaceLifecycle => namespace_lifecycle::admit(request, lookup)?,
            Plugin::NamespaceExists => optional::namespace_exists(request, lookup)?,
            Plugin::LimitRanger => limit_ranger::mutate(request, object, lookup),
            Plugin::ServiceAccount => service_account::mutate(request, object, lookup)?,
            Plugin::NodeRestriction => node_restriction::admit(request, object, lookup)?,
            Plugin::TaintNodesByCondition => node_taint::mutate(request, object),
            Plugin::AlwaysPullImages => image_pulls::mutate(request, object),
            Plugin::PodNodeSelector => node_selector::mutate(request, object, lookup, settings)?,
            Plugin::Priority => priority::mutate(request, object, lookup)?,
            Plugin::DefaultTolerationSeconds => {
                default_toleration_seconds::mutate(request, object, settings.toleration_seconds);
            }
            Plugin::PodTolerationRestriction => toleration_restriction::mutate(request, object, lookup, settings)?,
            Plugin::ExtendedResourceToleration => extended_resources::mutate(request, object),
            Plugin::DefaultStorageClass => storage::default_class(request, object, lookup),
            Plugin::StorageObjectInUseProtection => storage::protect(request, object),
            Plugin::RuntimeClass => runtime_class::mutate(request, object, lookup)?,
            Plugin::DefaultIngressClass => ingress_class::mutate(request, object, lookup),
            Plugin::PodTopologyLabels => pod_topology_labels::mutate(request, object, lookup),
            _ => {}
        }
    }
    Ok(())
}

/// Runs the validating plugins on the object as it would be stored, which is null for deletions. `output` is filled
/// even if the request is rejected.
pub fn validate(
    request: &Request<'_>,
    object: &Value,
    lookup: &dyn Lookup,
    settings: &Settings,
    output: &mut AdmissionOutput,
) -> Result<(), Status> {
    let deletes = request.operation == Operation::Delete;
    for plugin in settings.plugins() {
        match plugin {
            Plugin::NamespaceLifecycle => namespace_lifecycle::protect(request)?,
            Plugin::NamespaceExists if deletes => optional::namespace_exists(request, lookup)?,
            Plugin::LimitPodHardAntiAffinityTopology => optional::anti_affinity(request, object)?,
            Plugin::LimitRanger => limit_ranger::validate(request, object, lookup)?,
            Plugin::ServiceAccount => service_account::validate(request, object, lookup)?,
            Plugin::NodeRestriction if deletes => node_restriction::admit(request, object, lookup)?,
            Plugin::AlwaysPullImages => image_pulls::validate(request, object)?,
            Plugin::PodSecurity => {
                pod_security::validate(request, object, lookup, &settings.pod_security, output)?;
            }
            Plugin::PodNodeSelector => node_selector::validate(request, object, lookup, settings)?,
            Plugin::Priority => priority::validate(request, object, lookup)?,
            Plugin::PodTolerationRestriction => toleration_restriction::validate(request, object, lookup, settings)?,
            Plugin::OwnerReferencesPermissionEnforcement => owner_references::validate(request, object, lookup)?,
            Plugin::PersistentVolumeClaimResize => storage::validate_resize(request, object, lookup)?,
            Plugin::RuntimeClass => runtime_class::validate(request, object, lookup)?,
            Plugin::DenyServiceExternalIPs => optional::external_ips(request, object)?,
            Plugin::NodeDeclaredFeatureValidator => node_declared_features::validate(request, object, lookup)?,
            Plugin::PodResizeValidator => pod_resize::validate(request, object, lookup)?,
            _ => {}
        }
    }
    Ok(())
}

/// Charges for each item that is visited, so that the budget ends nested loops.
fn list<'a>(object: &'a Value, path: &[&str]) -> impl Iterator<Item = &'a Value> + use<'a> {
    object.at(path).and_then(Value::as_array).into_iter().flatten().inspect(|_| coracle_budget::spend(STEPS_PER_ITEM))
}

/// Returns the object in `field`, inserting an empty one if it is missing. Returns `None` if `object` is not an object.
fn ensure_object<'a>(object: &'a mut Value, field: &str) -> Option<&'a mut Map> {
    let slot = object.as_object_mut()?.entry(field).or_insert_with(|| Value::Object(Map::new()));
    if slot.is_null() {
        *slot = Value::Object(Map::new());
    }
    slot.as_object_mut()
}

/// Appends to the list in `field`, creating the list if it is missing.
fn push(object: &mut Value, field: &str, item: Value) {
    let Some(owner) = object.as_object_mut() else { return };
    let slot = owner.entry(field).or_insert_with(|| Value::Array(Vec::new()));
    if slot.is_null() {
        *slot = Value::Array(Vec::new());
    }
    if let Some(items) = slot.as_array_mut() {
        items.push(item);
    }
}

fn set(object: &mut Value, field: &str, value: impl Into<Value>) {
    if let Some(owner) = object.as_object_mut() {
        owner.insert(field.to_owned(), value.into());
    }
}

/// Joins distinct errors into one message. Source: `k8s.io/apimachinery/pkg/util/errors.Aggregate.Error`.
fn aggregate(errors: &[String]) -> Option<String> {
    let mut seen = HashSet::new();
    let unique: Vec<&str> = errors.iter().map(String::as_str).filter(|error| seen.insert(*error)).collect();
    match unique.as_slice() {
        [] => None,
        [single] => Some((*single).to_owned()),
        many => Some(format!("[{}]", many.join(", "))),
    }
}
