//! `POST COLLECTION?recreate=true` creates an object with the field managers, the generation and the status that it had
//! before its deletion. With a second write for the status, an operator would first take finished work for new.
//!
//! The request passes admission as any creation does. Admission of the `status` subresource does not see it, so it is only
//! for users who could also remove that admission.

use coracle_api_access::Attributes;
use coracle_api_meta::object::ObjectExt as _;
use coracle_api_meta::{FieldError, FieldPath, Status, Value};

use super::Ctx;
use crate::storage::objects;
use crate::storage::resources::{Resource, Target};

const PARAMETER: &str = "recreate";

/// Returns whether the request recreates its object. Fails if its user may not.
pub(super) fn is_requested(ctx: &Ctx, target: &Target) -> Result<bool, Status> {
    if !ctx.query.flag(PARAMETER) {
        return Ok(false);
    }
    let everything = Attributes::resource(&ctx.user, "*", "*", "*");
    if ctx.registry.authorizer.allows(&*ctx.registry.store, &everything).is_some() {
        return Ok(true);
    }

    let cause = FieldError::forbidden(&FieldPath::new(PARAMETER), "needs the rights of cluster-admin");
    let mut status = Status::forbidden(target.resource.gvr(), "", &cause.to_string());
    status.details.get_or_insert_default().causes.push(cause.cause());
    Err(status)
}

/// Puts back what the preparation of a new object has reset. Returns the errors in its status.
pub(super) fn keep(ctx: &Ctx, resource: &Resource, object: &mut Value, sent: &Value) -> Vec<FieldError> {
    // A status says which generation it has observed.
    if let Some(generation) = sent["metadata"]["generation"].as_i64().filter(|generation| *generation > 0) {
        object.set_meta("generation", generation);
    }

    let Some(status) = sent.get("status") else { return Vec::new() };
    if resource.custom.is_some() {
        // It is validated with the rest of the object.
        object["status"] = status.clone();
        return Vec::new();
    }

    let mut before = object.clone();
    for (field, value) in status.as_object().into_iter().flatten() {
        object["status"][field.as_str()] = value.clone();
    }
    if object["status"] == before["status"] {
        return Vec::new();
    }

    // The rules are those of an update, which needs a version.
    let mut after = object.clone();
    before.set_meta("resourceVersion", "1");
    after.set_meta("resourceVersion", "1");
    objects::validate_update(ctx, resource, "status", &after, &before)
}

/// Returns the parameter by which `undo` asks the history for the PVCs that went with an object, if its user may read
/// the history of all PVCs there.
pub(super) fn claims_deleted_after(ctx: &Ctx, target: &Target) -> Result<Option<u64>, Status> {
    let text = ctx.query.get("claimsDeletedAfter");
    if text.is_empty() {
        return Ok(None);
    }
    let revision = text.parse().map_err(|_| Status::bad_request("claimsDeletedAfter must be a revision"))?;

    let get = Attributes::resource(&ctx.user, "get", "", "persistentvolumeclaims");
    let get = Attributes { namespace: &target.namespace, subresource: "history", ..get };
    Ok(ctx.registry.authorizer.allows(&*ctx.registry.store, &get).map(|_| revision))
}
