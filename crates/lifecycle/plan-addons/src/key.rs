//! The resources of the built-in objects, and keys that select objects.

use std::fmt;

use coracle_api_meta::{Gvr, ObjectExt as _, Value};

pub(crate) const SYSTEM: &str = "kube-system";
pub(crate) const RBAC: &str = "rbac.authorization.k8s.io";
const ADMISSION: &str = "admissionregistration.k8s.io";
const NETWORKING: &str = "networking.k8s.io";

pub(crate) const CONFIG_MAP: Resource = v1("", "configmaps", "ConfigMap");
pub(crate) const ENDPOINTS: Resource = v1("", "endpoints", "Endpoints");
pub(crate) const SERVICE: Resource = v1("", "services", "Service");
pub(crate) const SLICE: Resource = v1("discovery.k8s.io", "endpointslices", "EndpointSlice");
pub(crate) const STORAGE_CLASS: Resource = v1("storage.k8s.io", "storageclasses", "StorageClass");
pub(crate) const RUNTIME_CLASS: Resource = v1("node.k8s.io", "runtimeclasses", "RuntimeClass");
pub(crate) const CRD: Resource = v1("apiextensions.k8s.io", "customresourcedefinitions", "CustomResourceDefinition");
pub(crate) const GATEWAY_CLASS: Resource = v1(coracle_plan_routes::GATEWAY_GROUP, "gatewayclasses", "GatewayClass");
pub(crate) const INGRESS: Resource = v1(NETWORKING, "ingresses", "Ingress");
pub(crate) const INGRESS_CLASS: Resource = v1(NETWORKING, "ingressclasses", "IngressClass");
pub(crate) const IP_ADDRESS: Resource = v1(NETWORKING, "ipaddresses", "IPAddress");
pub(crate) const ROLE: Resource = v1(RBAC, "roles", "Role");
pub(crate) const BINDING: Resource = v1(RBAC, "rolebindings", "RoleBinding");
pub(crate) const CLUSTER_ROLE: Resource = v1(RBAC, "clusterroles", "ClusterRole");
pub(crate) const CLUSTER_BINDING: Resource = v1(RBAC, "clusterrolebindings", "ClusterRoleBinding");
pub(crate) const POLICY: Resource = v1(ADMISSION, "validatingadmissionpolicies", "ValidatingAdmissionPolicy");
pub(crate) const POLICY_BINDING: Resource =
    v1(ADMISSION, "validatingadmissionpolicybindings", "ValidatingAdmissionPolicyBinding");

/// A resource of the API.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Resource {
    /// The kind of its objects.
    pub kind: &'static str,
    pub(crate) group: &'static str,
    pub(crate) version: &'static str,
    pub(crate) plural: &'static str,
}

/// Selects one object, or several.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Key {
    /// Their resource.
    pub resource: Resource,
    /// Empty for any namespace.
    pub namespace: String,
    /// Empty for any name.
    pub name: String,
}

impl Resource {
    /// Returns its group, version and plural name.
    #[must_use]
    pub fn gvr(self) -> Gvr {
        Gvr::new(self.group, self.version, self.plural)
    }

    pub(crate) fn api_version(self) -> String {
        if self.group.is_empty() { self.version.to_owned() } else { format!("{}/{}", self.group, self.version) }
    }

    pub(crate) fn named(self, namespace: &str, name: &str) -> Key {
        Key { resource: self, namespace: namespace.to_owned(), name: name.to_owned() }
    }

    pub(crate) fn all(self, namespace: &str) -> Key {
        self.named(namespace, "")
    }

    pub(crate) fn key_of(self, object: &Value) -> Key {
        self.named(object.namespace(), object.name())
    }
}

impl Key {
    pub(crate) fn selects(&self, object: &Self) -> bool {
        self.resource == object.resource
            && (self.namespace.is_empty() || self.namespace == object.namespace)
            && (self.name.is_empty() || self.name == object.name)
    }
}

impl fmt::Display for Key {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = if self.name.is_empty() { "*" } else { &self.name };
        let separator = if self.namespace.is_empty() { "" } else { "/" };
        write!(formatter, "{} {}{separator}{name}", self.resource.kind, self.namespace)
    }
}

const fn v1(group: &'static str, plural: &'static str, kind: &'static str) -> Resource {
    Resource { kind, group, version: "v1", plural }
}
