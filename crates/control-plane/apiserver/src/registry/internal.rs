//! The writes that the server makes on its own behalf.

use coracle_api_meta::object::ObjectExt;
use coracle_api_meta::{Status, Value};

use super::{Ctx, Registry, create};
use crate::request::options::{FieldValidation, WriteOptions};
use crate::storage;
use crate::storage::resources::{Target, object_key_of};

/// Returns the write options for an internal write by the field manager `manager`.
pub(crate) fn options(manager: &str) -> WriteOptions {
    WriteOptions {
        dry_run: false,
        validation: FieldValidation::Ignore,
        field_manager: manager.to_owned(),
        force: true,
        recreate: false,
    }
}

/// Returns the resource, namespace and name of `object`.
pub(crate) fn target_of(registry: &Registry, object: &Value) -> Result<Target, Status> {
    let gvk = object.gvk().ok_or_else(|| Status::internal("a built-in object has no kind"))?;
    let resource = registry.storage.resources().find_kind(&gvk).ok_or_else(Status::no_such_path)?;
    Ok(Target { resource, namespace: object.namespace().to_owned(), name: object.name().to_owned() })
}

pub(crate) fn is_missing(ctx: &Ctx, object: &Value) -> bool {
    let Ok(target) = target_of(&ctx.registry, object) else { return false };
    ctx.registry.store.local_get(&storage::key(&target.resource, &object_key_of(object))).is_none()
}

/// Creates the object unless one with its name exists.
pub(crate) async fn ensure(ctx: &Ctx, object: Value) -> Result<(), Status> {
    // Fails if the kind is not served.
    let target = target_of(&ctx.registry, &object)?;
    if !is_missing(ctx, &object) {
        return Ok(());
    }
    match create::create_object(ctx, &target, object, &options("coracle")).await {
        Ok(_) => Ok(()),
        Err(status) if status.is("AlreadyExists") => Ok(()),
        Err(status) => Err(status),
    }
}
