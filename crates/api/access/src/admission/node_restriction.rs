//! NodeRestriction: limits a kubelet to modifying its own Node and the pods bound to it.
//! Source: `plugin/pkg/admission/noderestriction`.

use std::sync::Arc;

use std::collections::BTreeSet;

use coracle_api_meta::object::ObjectExt;
use coracle_api_meta::{Gvr, Status, Value};

use super::{Lookup, MIRROR_POD, Operation, Request, list};
use crate::Attributes;
use crate::node::{node_name, references};

const LEASE_NAMESPACE: &str = "kube-node-lease";
const RESTRICTED_LABELS: &str = "node-restriction.kubernetes.io";
/// Labels and label prefixes that a kubelet may set on its node.
/// Source: `k8s.io/kubelet/pkg/apis/well_known_labels.go`.
const KUBELET_LABELS: [&str; 11] = [
    "kubernetes.io/hostname",
    "topology.kubernetes.io/zone",
    "topology.kubernetes.io/region",
    "failure-domain.beta.kubernetes.io/zone",
    "failure-domain.beta.kubernetes.io/region",
    "beta.kubernetes.io/instance-type",
    "node.kubernetes.io/instance-type",
    "kubernetes.io/os",
    "kubernetes.io/arch",
    "beta.kubernetes.io/os",
    "beta.kubernetes.io/arch",
];
const KUBELET_LABEL_PREFIXES: [&str; 2] = ["kubelet.kubernetes.io", "node.kubernetes.io"];

/// A request from a kubelet, with the name of its node.
struct NodeRequest<'a> {
    request: &'a Request<'a>,
    name: &'a str,
    lookup: &'a dyn Lookup,
}

pub(super) fn admit(request: &Request<'_>, object: &Value, lookup: &dyn Lookup) -> Result<(), Status> {
    let Some(name) = node_name(request.user) else {
        // A node identity with an empty node name.
        if request.user.username == "system:node:" && request.user.in_group("system:nodes") {
            let user = &request.user.username;
            return Err(request.forbidden(&format!("could not determine node from user {user:?}")));
        }
        return Ok(());
    };
    let node = NodeRequest { request, name, lookup };
    match (request.gvr.group.as_str(), request.gvr.resource.as_str()) {
        ("", "pods") => node.pod(object),
        ("", "nodes") => node.node(object),
        ("", "persistentvolumeclaims") => node.claim(object),
        ("", "serviceaccounts") => node.token(object),
        ("coordination.k8s.io", "leases") => node.lease(object),
        ("storage.k8s.io", "csinodes") => {
            node.same_name(object, "can only access CSINode with the same name as the requesting node")
        }
        ("resource.k8s.io", "resourceslices") => node.slice(object),
        ("certificates.k8s.io", "podcertificaterequests") => {
            super::pod_certificates::admit(request, name, object, lookup)
        }
        _ => Ok(()),
    }
}

impl NodeRequest<'_> {
    fn reject<T>(&self, reason: impl AsRef<str>) -> Result<T, Status> {
        Err(self.request.forbidden(reason.as_ref()))
    }

    fn is_bound_here(&self, pod: &Value) -> bool {
        pod.str_at(&["spec", "nodeName"]) == self.name
    }

    fn existing_pod(&self, name: &str) -> Result<Arc<Value>, Status> {
        let found = self.lookup.find("", "pods", self.request.namespace, name);
        found.ok_or_else(|| Status::not_found(&Gvr::new("", "v1", "pods"), name))
    }

    fn pod(&self, object: &Value) -> Result<(), Status> {
        let name = self.name;
        let request = self.request;
        match (request.subresource, request.operation) {
            ("", Operation::Create) => self.mirror_pod(object),
            ("", Operation::Delete) => {
                let pod = match request.old {
                    Some(old) => Arc::new(old.clone()),
                    None => self.existing_pod(request.name)?,
                };
                if self.is_bound_here(&pod) {
                    return Ok(());
                }
                self.reject(format!("node {name:?} can only delete pods with spec.nodeName set to itself"))
            }
            ("", operation) => self.reject(format!(
                "unexpected operation {:?}, node {name:?} can only create and delete mirror pods",
                operation.as_str()
            )),
            ("status", Operation::Update) => self.pod_status(object),
            ("eviction", Operation::Create) => {
                let pod = if request.name.is_empty() { object.name() } else { request.name };
                if pod.is_empty() {
                    return self.reject("could not determine pod from request data");
                }
                if self.is_bound_here(&*self.existing_pod(pod)?) {
                    return Ok(());
                }
                self.reject(format!("node {name} can only evict pods with spec.nodeName set to itself"))
            }
            ("status" | "eviction", operation) => self.reject(format!("unexpected operation {:?}", operation.as_str())),
            (other, _) => {
                self.reject(format!("unexpected pod subresource {other:?}, only 'status' and 'eviction' are allowed"))
            }
        }
    }

    fn mirror_pod(&self, pod: &Value) -> Result<(), Status> {
        let name = self.name;
        if pod.annotation(MIRROR_POD).is_none() {
            return self.reject(format!(
                "pod does not have {MIRROR_POD:?} annotation, node {name:?} can only create mirror pods"
            ));
        }
        if !self.is_bound_here(pod) {
            return self.reject(format!("node {name:?} can only create pods with spec.nodeName set to itself"));
        }
        let owners: Vec<&Value> = list(pod, &["metadata", "ownerReferences"]).collect();
        let [owner] = owners.as_slice() else {
            let which = if owners.is_empty() { "an owner reference" } else { "a single owner reference" };
            return self.reject(format!("node {name:?} can only create pods with {which} set to itself"));
        };
        self.owner(owner)?;
        match api_reference(pod) {
            Some(resource) => self.reject(format!("node {name:?} can not create pods that reference {resource}")),
            None => Ok(()),
        }
    }

    fn owner(&self, owner: &Value) -> Result<(), Status> {
        let name = self.name;
        let is_true = |field: &str| owner.get(field) == Some(&Value::Bool(true));
        if (owner.api_version(), owner.kind(), owner.str_at(&["name"])) != ("v1", "Node", name) {
            return self.reject(format!("node {name:?} can only create pods with an owner reference set to itself"));
        }
        if !is_true("controller") {
            return self
                .reject(format!("node {name:?} can only create pods with a controller owner reference set to itself"));
        }
        if is_true("blockOwnerDeletion") {
            return self.reject(format!("node {name:?} must not set blockOwnerDeletion on an owner reference"));
        }
        let node = self.lookup.find("", "nodes", "", name);
        let node = node.ok_or_else(|| Status::not_found(&Gvr::new("", "v1", "nodes"), name))?;
        let owner_uid = owner.str_at(&["uid"]);
        let uid = node.uid();
        if owner_uid == uid {
            return Ok(());
        }
        self.reject(format!("node {name} UID mismatch: expected {owner_uid} got {uid}"))
    }

    fn pod_status(&self, pod: &Value) -> Result<(), Status> {
        let name = self.name;
        let old = self.request.old.unwrap_or(&Value::Null);
        if !self.is_bound_here(old) {
            return self
                .reject(format!("node {name:?} can only update pod status for pods with spec.nodeName set to itself"));
        }
        let labels = |pod: &Value| pod.labels().filter(|labels| !labels.is_empty()).cloned();
        if labels(pod) != labels(old) {
            return self.reject(format!("node {name:?} cannot update labels through pod status"));
        }
        let claims = |pod: &Value| {
            let all = list(pod, &["status", "resourceClaimStatuses"]);
            let pair = |claim: &Value| (claim.str_at(&["name"]).to_owned(), claim.get("resourceClaimName").cloned());
            all.map(pair).collect::<Vec<_>>()
        };
        if claims(pod) != claims(old) {
            return self.reject(format!("node {name:?} cannot update resource claim statues"));
        }
        let extended = |pod: &Value| pod.at(&["status", "extendedResourceClaimStatus"]).cloned();
        if extended(pod) != extended(old) {
            return self.reject(format!("node {name:?} cannot update extended resource claim status"));
        }
        Ok(())
    }

    fn claim(&self, claim: &Value) -> Result<(), Status> {
        if self.request.subresource != "status" {
            return self.reject("may only update PVC status");
        }
        if self.request.operation != Operation::Update {
            return self.reject(format!("unexpected operation {:?}", self.request.operation.as_str()));
        }
        let without_mutable_fields = |claim: &Value| {
            let mut claim = claim.clone();
            claim.remove_meta("resourceVersion");
            claim.remove_meta("managedFields");
            if let Some(status) = claim.get_mut("status").and_then(Value::as_object_mut) {
                for field in ["capacity", "conditions", "allocatedResourceStatuses", "allocatedResources"] {
                    status.shift_remove(field);
                }
            }
            claim
        };
        if self.request.old.is_some_and(|old| without_mutable_fields(old) == without_mutable_fields(claim)) {
            return Ok(());
        }
        self.reject(format!(
            "node {:?} is not allowed to update fields other than status.quantity and status.conditions",
            self.name
        ))
    }

    fn node(&self, node: &Value) -> Result<(), Status> {
        let name = self.name;
        let request = self.request;
        if request.name != name {
            return self.reject(format!("node {name:?} is not allowed to modify node {:?}", request.name));
        }
        match (request.operation, request.old) {
            (Operation::Create, _) => {
                let labels = forbidden_labels(node, &Value::Null);
                if labels.is_empty() {
                    return Ok(());
                }
                self.reject(format!("node {name:?} is not allowed to set the following labels: {}", labels.join(", ")))
            }
            (Operation::Update, Some(old)) => {
                let items = |node: &Value, path: &[&str]| list(node, path).cloned().collect::<Vec<_>>();
                let changed = |path: &[&str]| items(node, path) != items(old, path);
                if changed(&["spec", "taints"]) {
                    return self.reject(format!("node {name:?} is not allowed to modify taints"));
                }
                if changed(&["metadata", "ownerReferences"]) {
                    return self.reject(format!("node {name:?} is not allowed to modify ownerReferences"));
                }
                let labels = forbidden_labels(node, old);
                if labels.is_empty() {
                    return Ok(());
                }
                self.reject(format!("is not allowed to modify labels: {}", labels.join(", ")))
            }
            _ => Ok(()),
        }
    }

    fn token(&self, token_request: &Value) -> Result<(), Status> {
        if self.request.operation != Operation::Create || self.request.subresource != "token" {
            return Ok(());
        }
        let reference = token_request.at(&["spec", "boundObjectRef"]).unwrap_or(&Value::Null);
        let pod_name = reference.str_at(&["name"]);
        let uid = reference.str_at(&["uid"]);
        if (reference.api_version(), reference.kind()) != ("v1", "Pod") || pod_name.is_empty() {
            return self.reject("node requested token not bound to a pod");
        }
        if uid.is_empty() {
            return self.reject("node requested token with a pod binding without a uid");
        }
        let pod = self.existing_pod(pod_name)?;
        if pod.uid() != uid {
            return self.reject(format!(
                "the UID in the bound object reference ({uid}) does not match the UID in record. The object might have been deleted and then recreated"
            ));
        }
        if !self.is_bound_here(&pod) {
            return self.reject("node requested token bound to a pod scheduled on a different node");
        }
        self.audience(token_request, &pod)
    }

    /// A node may request only audiences that its pod's volumes use, or that it is explicitly authorized for.
    fn audience(&self, token_request: &Value, pod: &Value) -> Result<(), Status> {
        let audiences: Vec<&str> = list(token_request, &["spec", "audiences"]).filter_map(Value::as_str).collect();
        let audience = match audiences.as_slice() {
            [] => "",
            [single] => single,
            _ => return self.reject("node may only request 0 or 1 audiences"),
        };
        let is_used = self.volumes_use_audience(pod, audience);
        if is_used == Ok(true) {
            return Ok(());
        }
        if let Err(errors) = is_used {
            return self.reject(format!("error validating audience {audience:?}: {errors}"));
        }
        let attributes = Attributes {
            namespace: self.request.namespace,
            name: self.request.name,
            version: "v1",
            ..Attributes::resource(self.request.user, "request-serviceaccounts-token-audience", "", audience)
        };
        if self.lookup.allows(&attributes) {
            return Ok(());
        }
        let user = &self.request.user.username;
        self.reject(format!(
            "audience {audience:?} not found in pod spec volume, {user} is not authorized to request tokens for this audience"
        ))
    }

    /// Returns true if a volume of the pod or its CSI driver uses the audience. Fails if a referenced object is
    /// missing.
    fn volumes_use_audience(&self, pod: &Value, audience: &str) -> Result<bool, String> {
        let mut errors = Vec::new();
        for volume in list(pod, &["spec", "volumes"]) {
            let tokens = list(volume, &["projected", "sources"]).filter_map(|source| source.get("serviceAccountToken"));
            if tokens.into_iter().any(|token| token.str_at(&["audience"]) == audience) {
                return Ok(true);
            }
            match self.driver_uses_audience(pod, volume, audience) {
                Ok(true) => return Ok(true),
                Ok(false) => {}
                Err(error) => errors.push(error),
            }
        }
        super::aggregate(&errors).map_or(Ok(false), Err)
    }

    fn driver_uses_audience(&self, pod: &Value, volume: &Value, audience: &str) -> Result<bool, String> {
        let missing = |kind: &str, name: &str| format!("{kind} {name:?} not found");
        let claim = if volume.at(&["ephemeral", "volumeClaimTemplate"]).is_some() {
            format!("{}-{}", pod.name(), volume.str_at(&["name"]))
        } else {
            volume.str_at(&["persistentVolumeClaim", "claimName"]).to_owned()
        };
        let driver = if claim.is_empty() {
            csi_driver(volume).to_owned()
        } else {
            let found = self.lookup.find("", "persistentvolumeclaims", self.request.namespace, &claim);
            let found = found.ok_or_else(|| missing("persistentvolumeclaim", &claim))?;
            let name = found.str_at(&["spec", "volumeName"]);
            let volume = self.lookup.find("", "persistentvolumes", "", name);
            let volume = volume.ok_or_else(|| missing("persistentvolume", name))?;
            csi_driver(&volume["spec"]).to_owned()
        };
        if driver.is_empty() {
            return Ok(false);
        }
        let found = self.lookup.find("storage.k8s.io", "csidrivers", "", &driver);
        let found = found.ok_or_else(|| missing("csidriver.storage.k8s.io", &driver))?;
        Ok(list(&found, &["spec", "tokenRequests"]).any(|request| request.str_at(&["audience"]) == audience))
    }

    fn lease(&self, lease: &Value) -> Result<(), Status> {
        if self.request.namespace != LEASE_NAMESPACE {
            return self.reject(format!("can only access leases in the {LEASE_NAMESPACE:?} system namespace"));
        }
        self.same_name(lease, "can only access node lease with the same name as the requesting node")
    }

    /// Requires the object to have the same name as the node.
    fn same_name(&self, object: &Value, reason: &str) -> Result<(), Status> {
        let create = self.request.operation == Operation::Create;
        let name = if create { object.name() } else { self.request.name };
        if name == self.name { Ok(()) } else { self.reject(reason) }
    }

    fn slice(&self, slice: &Value) -> Result<(), Status> {
        let on_node = |slice: &Value| slice.str_at(&["spec", "nodeName"]) == self.name;
        match self.request.operation {
            Operation::Create if !on_node(slice) => {
                self.reject("can only create ResourceSlice with the same NodeName as the requesting node")
            }
            Operation::Delete if !self.request.old.is_some_and(on_node) => {
                self.reject("can only delete ResourceSlice with the same NodeName as the requesting node")
            }
            _ => Ok(()),
        }
    }
}

/// Returns the driver of a volume source, or the one that upstream's kubelet migrates it to. Source: `csi-translation-lib`.
fn csi_driver(source: &Value) -> &str {
    const MIGRATED: [(&str, &str); 7] = [
        ("awsElasticBlockStore", "ebs.csi.aws.com"),
        ("azureDisk", "disk.csi.azure.com"),
        ("azureFile", "file.csi.azure.com"),
        ("cinder", "cinder.csi.openstack.org"),
        ("gcePersistentDisk", "pd.csi.storage.gke.io"),
        ("portworxVolume", "pxd.portworx.com"),
        ("vsphereVolume", "csi.vsphere.vmware.com"),
    ];
    match MIGRATED.into_iter().find(|(field, _)| source[*field].is_object()) {
        Some((_, driver)) => driver,
        None => source.str_at(&["csi", "driver"]),
    }
}

/// Returns the first API resource that a pod references. Static and mirror pods may not reference any.
/// Source: `podutil.HasAPIObjectReference`.
#[must_use]
pub fn api_reference(pod: &Value) -> Option<&'static str> {
    let found = references(pod);
    for resource in ["serviceaccounts", "secrets", "configmaps"] {
        if found.iter().any(|(item, _)| *item == resource) {
            return Some(resource);
        }
    }
    if list(pod, &["spec", "resourceClaims"]).next().is_some() {
        return Some("resourceclaims");
    }
    const VOLUMES: [(&str, &str); 5] = [
        ("csi", "csidrivers (via CSI volumes)"),
        ("glusterfs", "endpoints (via glusterFS volumes)"),
        ("persistentVolumeClaim", "persistentvolumeclaims"),
        ("ephemeral", "persistentvolumeclaims (via ephemeral volumes)"),
        ("azureFile", "secrets (via azureFile volumes)"),
    ];
    const PROJECTED: [(&str, &str); 3] = [
        ("serviceAccountToken", "serviceaccounts (via projected volumes)"),
        ("clusterTrustBundle", "clustertrustbundles"),
        ("podCertificate", "podcertificates"),
    ];
    let has = |value: &Value, table: &[(&str, &'static str)]| {
        table.iter().find(|(field, _)| value.get(field).is_some_and(Value::is_object)).map(|(_, what)| *what)
    };
    list(pod, &["spec", "volumes"]).find_map(|volume| {
        let mut sources = list(volume, &["projected", "sources"]);
        has(volume, &VOLUMES).or_else(|| sources.find_map(|source| has(source, &PROJECTED)))
    })
}

/// Returns the changed labels that a kubelet may not set, sorted.
fn forbidden_labels(node: &Value, old: &Value) -> Vec<String> {
    let get = |object: &Value, key: &str| object.labels().and_then(|labels| labels.get(key)).cloned();
    let keys = [node, old].into_iter().filter_map(|object| object.labels()).flat_map(|labels| labels.keys());
    let changed: BTreeSet<&String> = keys.filter(|key| get(node, key) != get(old, key)).collect();
    changed.into_iter().filter(|key| is_restricted_node_label(key)).cloned().collect()
}

/// Returns whether a kubelet is forbidden to set this label on its Node.
#[must_use]
pub fn is_restricted_node_label(label: &str) -> bool {
    let prefix = label.split_once('/').map_or("", |(prefix, _)| prefix);
    let under = |domain: &str| prefix == domain || prefix.strip_suffix(domain).is_some_and(|rest| rest.ends_with('.'));
    let kubernetes = under("kubernetes.io") || under("k8s.io");
    let kubelet = KUBELET_LABELS.contains(&label) || KUBELET_LABEL_PREFIXES.iter().any(|domain| under(domain));
    under(RESTRICTED_LABELS) || (kubernetes && !kubelet)
}
