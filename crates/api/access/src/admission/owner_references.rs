//! OwnerReferencesPermissionEnforcement: changing owner references requires permission to delete the object, and
//! `blockOwnerDeletion` requires permission to update the owner's finalizers.
//! Source: `plugin/pkg/admission/gc`.

use coracle_api_meta::object::ObjectExt;
use coracle_api_meta::{GroupVersion, Gvk, Status, Value};

use super::{Lookup, Operation, Request, list};
use crate::Attributes;

const PATH: [&str; 2] = ["metadata", "ownerReferences"];

fn blocks(reference: &Value) -> bool {
    reference.get("blockOwnerDeletion") == Some(&Value::Bool(true))
}

pub(super) fn validate(request: &Request<'_>, object: &Value, lookup: &dyn Lookup) -> Result<(), Status> {
    let is_pod_status = request.is_or_subresource_of("", "pods") && request.subresource == "status";
    let old = request.old.unwrap_or(&Value::Null);
    if !request.is_write() || is_pod_status || list(object, &PATH).eq(list(old, &PATH)) {
        return Ok(());
    }
    let may_delete = Attributes {
        version: &request.gvr.version,
        subresource: request.subresource,
        namespace: request.namespace,
        name: request.name,
        ..Attributes::resource(request.user, "delete", &request.gvr.group, &request.gvr.resource)
    };
    if request.operation != Operation::Create && !lookup.allows(&may_delete) {
        return Err(request.forbidden("cannot set an ownerRef on a resource you can't delete: , <nil>"));
    }
    let blocked = |uid: &str| list(old, &PATH).any(|reference| reference.str_at(&["uid"]) == uid && blocks(reference));
    let new = list(object, &PATH).filter(|reference| blocks(reference) && !blocked(reference.str_at(&["uid"])));
    let new: Vec<&Value> = new.collect();
    let everything = Attributes {
        version: "*",
        subresource: "finalizers",
        name: "*",
        ..Attributes::resource(request.user, "update", "*", "*")
    };
    if new.is_empty() || lookup.allows(&everything) {
        return Ok(());
    }
    new.into_iter().try_for_each(|reference| may_finalize(request, reference, lookup))
}

/// Checks that the user may update the owner's finalizers.
fn may_finalize(request: &Request<'_>, reference: &Value, lookup: &dyn Lookup) -> Result<(), Status> {
    let api_version = reference.api_version();
    let kind = reference.kind();
    let gvk = GroupVersion::parse(api_version).map(|gv| Gvk::new(gv.group, gv.version, kind));
    let Some((gvr, namespaced)) = gvk.and_then(|gvk| lookup.resource_of(&gvk)) else {
        return Err(request.forbidden(&format!(
            "cannot set blockOwnerDeletion in this case because cannot find RESTMapping for APIVersion {api_version} Kind {kind}: no matches for kind {kind:?} in version {api_version:?}"
        )));
    };
    let attributes = Attributes {
        version: &gvr.version,
        subresource: "finalizers",
        // A namespaced owner is in the same namespace as its dependent.
        namespace: if namespaced { request.namespace } else { "" },
        name: reference.str_at(&["name"]),
        ..Attributes::resource(request.user, "update", &gvr.group, &gvr.resource)
    };
    if lookup.allows(&attributes) {
        return Ok(());
    }
    Err(request.forbidden(
        "cannot set blockOwnerDeletion if an ownerReference refers to a resource you can't set finalizers on: , <nil>",
    ))
}

#[cfg(test)]
mod tests {
    use coracle_json::json;

    use super::super::testing::{Cluster, Write, enabling};
    use super::*;

    use coracle_api_meta::UserInfo;

    /// Returns the admission outcome when `user` creates an object with the `new` owner references, or updates it from
    /// `old`.
    fn admit(user: &str, old: Option<Value>, new: Value) -> String {
        let object = |owners| json!({"metadata": {"name": "o", "namespace": "n", "ownerReferences": owners}});
        let write = match old {
            Some(old) => Write::update("", "configmaps", object(old)),
            None => Write::create("", "configmaps"),
        };
        let write = Write { user: UserInfo::authenticated(user, &[]), ..write };
        let outcome =
            write.outcome_with(&Cluster::with(&[]), &object(new), &enabling(&["OwnerReferencesPermissionEnforcement"]));
        outcome.replace(r#"403 configmaps "o" is forbidden: "#, "")
    }

    #[test]
    fn owner_references_need_delete_and_finalizer_permissions() {
        let owner = |kind: &str, blocks: bool| json!({"apiVersion": "v1", "kind": kind, "name": "a", "uid": "u", "blockOwnerDeletion": blocks});
        let non_blocking = json!([owner("Pod", false)]);
        let blocking = json!([owner("Pod", true)]);
        assert_eq!(admit("bob", None, non_blocking.clone()), "admitted");
        assert_eq!(admit("bob", Some(non_blocking.clone()), non_blocking.clone()), "admitted");
        assert_eq!(
            admit("bob", Some(json!([])), non_blocking.clone()),
            "cannot set an ownerRef on a resource you can't delete: , <nil>"
        );
        assert_eq!(admit("ann", Some(non_blocking), blocking.clone()), "admitted");
        assert_eq!(
            admit("bob", None, blocking),
            "cannot set blockOwnerDeletion if an ownerReference refers to a resource you can't set finalizers on: , <nil>"
        );
        assert_eq!(
            admit("bob", None, json!([owner("Unknown", true)])),
            r#"cannot set blockOwnerDeletion in this case because cannot find RESTMapping for APIVersion v1 Kind Unknown: no matches for kind "Unknown" in version "v1""#
        );
    }
}
