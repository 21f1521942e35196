//! The node authorizer, which authorizes requests from kubelets. Source: `plugin/pkg/auth/authorizer/node`, KEP "node
//! authorizer".

use coracle_api_meta::object::ObjectExt;
use coracle_api_meta::{UserInfo, Value};

use crate::Attributes;

const USER_PREFIX: &str = "system:node:";
const GROUP: &str = "system:nodes";
const LEASE_NAMESPACE: &str = "kube-node-lease";

/// Returns the node name if the user is a node identity.
#[must_use]
pub fn node_name(user: &UserInfo) -> Option<&str> {
    user.username.strip_prefix(USER_PREFIX).filter(|name| !name.is_empty() && user.in_group(GROUP))
}

/// Returns the objects that a pod's kubelet needs to read, as `(resource, name)` in the pod's namespace.
#[must_use]
pub fn references(pod: &Value) -> Vec<(&'static str, &str)> {
    let mut found = Vec::new();
    let list = |path: &[&str]| pod.at(path).and_then(Value::as_array).into_iter().flatten();
    let name_at = |value: &'_ Value, path: &[&str]| value.at(path).and_then(Value::as_str).is_some();
    let account = pod.str_at(&["spec", "serviceAccountName"]);
    if !account.is_empty() {
        found.push(("serviceaccounts", account));
    }
    for secret in list(&["spec", "imagePullSecrets"]) {
        found.push(("secrets", secret.str_at(&["name"])));
    }
    for kind in ["containers", "initContainers", "ephemeralContainers"] {
        for container in list(&["spec", kind]) {
            container_references(container, &mut found);
        }
    }
    for volume in list(&["spec", "volumes"]) {
        volume_references(volume, &mut found);
        if let Some(sources) = volume.at(&["projected", "sources"]).and_then(Value::as_array) {
            for source in sources {
                let pairs: [(&'static str, &[&str]); 2] =
                    [("secrets", &["secret", "name"]), ("configmaps", &["configMap", "name"])];
                for (resource, path) in pairs {
                    if name_at(source, path) {
                        found.push((resource, source.str_at(path)));
                    }
                }
            }
        }
    }
    for claim in list(&["spec", "resourceClaims"]) {
        found.push(("resourceclaims", claim.str_at(&["resourceClaimName"])));
        // A claim generated from a template.
        if claim.get("resourceClaimTemplateName").is_some() {
            let status =
                list(&["status", "resourceClaimStatuses"]).find(|status| status.get("name") == claim.get("name"));
            found.extend(status.map(|status| ("resourceclaims", status.str_at(&["resourceClaimName"]))));
        }
    }
    found.push(("resourceclaims", pod.str_at(&["status", "extendedResourceClaimStatus", "resourceClaimName"])));
    found.retain(|(_, name)| !name.is_empty());
    found
}

fn container_references<'a>(container: &'a Value, found: &mut Vec<(&'static str, &'a str)>) {
    let list = |field: &str| container.get(field).and_then(Value::as_array).into_iter().flatten();
    for source in list("envFrom") {
        found.push(("secrets", source.str_at(&["secretRef", "name"])));
        found.push(("configmaps", source.str_at(&["configMapRef", "name"])));
    }
    for variable in list("env") {
        found.push(("secrets", variable.str_at(&["valueFrom", "secretKeyRef", "name"])));
        found.push(("configmaps", variable.str_at(&["valueFrom", "configMapKeyRef", "name"])));
    }
}

fn volume_references<'a>(volume: &'a Value, found: &mut Vec<(&'static str, &'a str)>) {
    found.push(("secrets", volume.str_at(&["secret", "secretName"])));
    found.push(("configmaps", volume.str_at(&["configMap", "name"])));
    found.push(("persistentvolumeclaims", volume.str_at(&["persistentVolumeClaim", "claimName"])));
    found.push(("secrets", volume.str_at(&["azureFile", "secretName"])));
    found.push(("secrets", volume.str_at(&["csi", "nodePublishSecretRef", "name"])));
    for source in ["cephfs", "cinder", "flexVolume", "rbd", "scaleIO", "iscsi", "storageos"] {
        found.push(("secrets", volume.str_at(&[source, "secretRef", "name"])));
    }
}

/// The graph of relationships between nodes and the objects that they may read.
pub trait NodeGraph {
    /// Returns true if the object is reachable from the node, through its pods or the objects that belong to it.
    fn has_path(&self, node: &str, resource: &str, namespace: &str, name: &str) -> bool;
}

type Decision = Result<(), String>;

/// Authorizes a request from a node. The error is the reason, which may be empty.
/// Source: `NodeAuthorizer.Authorize`.
pub fn authorize(node: &str, attributes: &Attributes<'_>, graph: &dyn NodeGraph) -> Decision {
    let request = NodeRequest { node, attributes, graph };
    if attributes.path.is_some() {
        return no_opinion("");
    }
    match (attributes.group, attributes.resource) {
        ("", "secrets" | "configmaps") => request.read_namespaced(),
        ("", "persistentvolumeclaims") if attributes.subresource == "status" => request.update_status(),
        ("", "persistentvolumeclaims" | "persistentvolumes")
        | ("resource.k8s.io", "resourceclaims")
        | ("storage.k8s.io", "volumeattachments") => request.get(),
        ("", "serviceaccounts") => request.service_account(),
        ("coordination.k8s.io", "leases") => request.lease(),
        ("storage.k8s.io", "csinodes") => request.csi_node(),
        ("resource.k8s.io", "resourceslices") => request.resource_slice(),
        ("certificates.k8s.io", "podcertificaterequests") => request.pod_certificate_request(),
        ("", "nodes") => request.own_node(),
        ("", "pods") => request.pod(),
        _ if allowed_by_static_rules(attributes) => Ok(()),
        _ => no_opinion(""),
    }
}

fn no_opinion(reason: &str) -> Decision {
    Err(reason.to_owned())
}

/// Returns true if the static rules for all nodes allow the request. Source: `bootstrappolicy.NodeRules`.
fn allowed_by_static_rules(attributes: &Attributes<'_>) -> bool {
    let verb = attributes.verb;
    let read = matches!(verb, "get" | "list" | "watch");
    if !attributes.subresource.is_empty() {
        return false;
    }
    match (attributes.group, attributes.resource) {
        ("authentication.k8s.io", "tokenreviews")
        | ("authorization.k8s.io", "subjectaccessreviews" | "localsubjectaccessreviews") => verb == "create",
        ("", "services")
        | ("storage.k8s.io", "csidrivers")
        | ("node.k8s.io", "runtimeclasses")
        | ("certificates.k8s.io", "clustertrustbundles") => read,
        ("" | "events.k8s.io", "events") => matches!(verb, "create" | "update" | "patch"),
        ("", "endpoints") => verb == "get",
        ("certificates.k8s.io", "certificatesigningrequests") => read || verb == "create",
        _ => false,
    }
}

/// A request from a node.
struct NodeRequest<'a> {
    node: &'a str,
    attributes: &'a Attributes<'a>,
    graph: &'a dyn NodeGraph,
}

impl NodeRequest<'_> {
    fn verb_in(&self, verbs: &[&str]) -> bool {
        verbs.contains(&self.attributes.verb)
    }

    fn related(&self) -> Decision {
        let attributes = self.attributes;
        if attributes.name.is_empty() {
            return no_opinion("No Object name found");
        }
        if self.graph.has_path(self.node, attributes.resource, attributes.namespace, attributes.name) {
            return Ok(());
        }
        Err(format!("no relationship found between node '{}' and this object", self.node))
    }

    /// Returns true if the request's field selector restricts `field` to this node.
    fn selects(&self, field: &str) -> bool {
        self.attributes.selectors.is_some_and(|selectors| selectors.requires(field, self.node))
    }

    fn read_namespaced(&self) -> Decision {
        if !self.verb_in(&["get", "list", "watch"]) {
            return no_opinion("can only read resources of this type");
        }
        if !self.attributes.subresource.is_empty() {
            return no_opinion("cannot read subresource");
        }
        if self.attributes.namespace.is_empty() {
            return no_opinion("can only read namespaced object of this type");
        }
        self.related()
    }

    fn get(&self) -> Decision {
        if self.attributes.verb != "get" {
            return no_opinion("can only get individual resources of this type");
        }
        if !self.attributes.subresource.is_empty() {
            return no_opinion("cannot get subresource");
        }
        self.related()
    }

    fn update_status(&self) -> Decision {
        if self.verb_in(&["update", "patch"]) {
            self.related()
        } else {
            no_opinion("can only get/update/patch this type")
        }
    }

    fn service_account(&self) -> Decision {
        if self.attributes.verb == "get" && self.attributes.subresource.is_empty() {
            return self.read_namespaced();
        }
        if self.attributes.verb != "create" || self.attributes.name.is_empty() {
            return no_opinion("can only create tokens for individual service accounts");
        }
        if self.attributes.subresource != "token" {
            return no_opinion("can only create token subresource of serviceaccount");
        }
        self.related()
    }

    fn lease(&self) -> Decision {
        if !self.verb_in(&["get", "create", "update", "patch", "delete"]) {
            return no_opinion("can only get, create, update, patch, or delete a node lease");
        }
        if self.attributes.namespace != LEASE_NAMESPACE {
            return Err(format!("can only access leases in the {LEASE_NAMESPACE:?} system namespace"));
        }
        if self.attributes.verb != "create" && self.attributes.name != self.node {
            return no_opinion("can only access node lease with the same name as the requesting node");
        }
        Ok(())
    }

    fn csi_node(&self) -> Decision {
        if !self.verb_in(&["get", "create", "update", "patch", "delete"]) {
            return no_opinion("can only get, create, update, patch, or delete a CSINode");
        }
        if !self.attributes.subresource.is_empty() {
            return no_opinion("cannot authorize CSINode subresources");
        }
        if self.attributes.verb != "create" && self.attributes.name != self.node {
            return no_opinion("can only access CSINode with the same name as the requesting node");
        }
        Ok(())
    }

    fn resource_slice(&self) -> Decision {
        if !self.attributes.subresource.is_empty() {
            return no_opinion("cannot authorize ResourceSlice subresources");
        }
        match self.attributes.verb {
            "create" => Ok(()),
            "get" | "update" | "patch" | "delete" => self.related(),
            "watch" | "list" | "deletecollection" if self.selects("spec.nodeName") => Ok(()),
            "watch" | "list" | "deletecollection" => {
                no_opinion("can only list/watch/deletecollection resourceslices with nodeName field selector")
            }
            _ => no_opinion(
                "only the following verbs are allowed for a ResourceSlice: get, watch, list, create, update, patch, delete, deletecollection",
            ),
        }
    }

    /// NodeRestriction checks what a new request names.
    fn pod_certificate_request(&self) -> Decision {
        if !self.attributes.subresource.is_empty() {
            return no_opinion("nodes may not access the status subresource of PodCertificateRequests");
        }
        match self.attributes.verb {
            "create" => Ok(()),
            "get" => self.related(),
            "list" | "watch" if self.selects("spec.nodeName") => Ok(()),
            "list" | "watch" => no_opinion("can only list/watch podcertificaterequests with nodeName field selector"),
            verb => Err(format!("nodes may not {verb} podcertificaterequests")),
        }
    }

    fn own_node(&self) -> Decision {
        let node = self.node;
        let name = self.attributes.name;
        match (self.attributes.subresource, self.attributes.verb) {
            ("", "create" | "update" | "patch") | ("status", "update" | "patch") => Ok(()),
            ("", "get" | "list" | "watch") if name == node => Ok(()),
            ("", "get" | "list" | "watch") if name.is_empty() => {
                Err(format!("node '{node}' cannot read all nodes, only its own Node object"))
            }
            ("", "get" | "list" | "watch") => {
                Err(format!("node '{node}' cannot read '{name}', only its own Node object"))
            }
            _ => no_opinion(""),
        }
    }

    fn pod(&self) -> Decision {
        match (self.attributes.subresource, self.attributes.verb) {
            ("", "get") => self.related(),
            ("", "list" | "watch") if self.selects("spec.nodeName") => Ok(()),
            ("", "list" | "watch") if !self.attributes.name.is_empty() => self.related(),
            ("", "list" | "watch") => no_opinion("can only list/watch pods with spec.nodeName field selector"),
            // NodeRestriction admission limits these to the node's own pods.
            ("", "create" | "delete") | ("status", "update" | "patch") | ("eviction", "create") => Ok(()),
            _ => no_opinion(""),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use coracle_json::json;

    #[test]
    fn finds_objects_referenced_by_a_pod() {
        let pod = json!({"spec": {"serviceAccountName": "sa", "containers": [
            {"env": [{"name": "a", "valueFrom": {"secretKeyRef": {"name": "s1"}}}], "envFrom": [{"configMapRef": {"name": "c1"}}]}],
            "volumes": [{"projected": {"sources": [{"configMap": {"name": "kube-root-ca.crt"}}]}},
                {"persistentVolumeClaim": {"claimName": "p"}}, {"iscsi": {"secretRef": {"name": "s2"}}}],
            "resourceClaims": [{"name": "a", "resourceClaimName": "r1"}, {"name": "b", "resourceClaimTemplateName": "t"}]},
            "status": {"resourceClaimStatuses": [{"name": "b", "resourceClaimName": "r2"}, {"name": "c", "resourceClaimName": "r3"}],
                "extendedResourceClaimStatus": {"resourceClaimName": "r4"}}});
        assert_eq!(
            references(&pod),
            [
                ("serviceaccounts", "sa"),
                ("configmaps", "c1"),
                ("secrets", "s1"),
                ("configmaps", "kube-root-ca.crt"),
                ("persistentvolumeclaims", "p"),
                ("secrets", "s2"),
                ("resourceclaims", "r1"),
                ("resourceclaims", "r2"),
                ("resourceclaims", "r4")
            ]
        );
    }

    struct SingleEdge(&'static str);

    impl NodeGraph for SingleEdge {
        fn has_path(&self, node: &str, resource: &str, namespace: &str, name: &str) -> bool {
            node == "a" && format!("{resource}/{namespace}/{name}") == self.0
        }
    }

    #[test]
    fn nodes_may_access_only_related_objects() {
        let user = UserInfo::authenticated("system:node:a", &["system:nodes"]);
        let own_node = crate::Selectors {
            field: vec![crate::Requirement {
                key: "spec.nodeName".to_owned(),
                operator: "In",
                values: vec!["a".to_owned()],
            }],
            ..crate::Selectors::default()
        };
        let authorize_as_node = |verb, resource, subresource, name, selectors| {
            let base = Attributes::resource(&user, verb, "", resource);
            let attributes = Attributes { name, subresource, namespace: "n", selectors, ..base };
            match authorize("a", &attributes, &SingleEdge("secrets/n/known")) {
                Ok(()) => "allowed".to_owned(),
                Err(reason) => reason,
            }
        };
        assert_eq!(authorize_as_node("patch", "nodes", "status", "a", None), "allowed");
        assert_eq!(
            authorize_as_node("get", "nodes", "", "b", None),
            "node 'a' cannot read 'b', only its own Node object"
        );
        assert_eq!(
            authorize_as_node("list", "nodes", "", "", None),
            "node 'a' cannot read all nodes, only its own Node object"
        );
        assert_eq!(authorize_as_node("get", "secrets", "", "known", None), "allowed");
        assert_eq!(
            authorize_as_node("get", "secrets", "", "other", None),
            "no relationship found between node 'a' and this object"
        );
        assert_eq!(authorize_as_node("list", "secrets", "", "", None), "No Object name found");
        assert_eq!(authorize_as_node("update", "secrets", "", "known", None), "can only read resources of this type");
        assert_eq!(authorize_as_node("watch", "pods", "", "", Some(&own_node)), "allowed");
        assert_eq!(
            authorize_as_node("watch", "pods", "", "", None),
            "can only list/watch pods with spec.nodeName field selector"
        );
        assert_eq!(authorize_as_node("list", "services", "", "", None), "allowed");
        assert_eq!(authorize_as_node("list", "deployments", "", "", None), "");
        let allows = |verb| {
            let attributes = Attributes::resource(&user, verb, "certificates.k8s.io", "podcertificaterequests");
            authorize("a", &Attributes { name: "other", ..attributes }, &SingleEdge("")).is_ok()
        };
        assert_eq!(["create", "get", "list", "update", "delete"].map(allows), [true, false, false, false, false]);
    }
}
