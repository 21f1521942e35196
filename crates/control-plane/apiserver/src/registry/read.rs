//! The `get` verb.

use coracle_api_meta::Status;
use http::StatusCode;

use super::{Ctx, transform};
use crate::request::Reply;
use crate::storage;
use crate::storage::resources::{Target, object_key};

pub(crate) async fn get(ctx: &Ctx, target: &Target) -> Result<Reply, Status> {
    if ctx.reads_history {
        let claims_after = super::recreate::claims_deleted_after(ctx, target)?;
        return crate::storage::history::get(&ctx.registry.storage, ctx, target, claims_after).await;
    }
    if ctx.query.flag("export") {
        return Err(Status::bad_request("the export parameter, deprecated since v1.14, is no longer supported"));
    }
    let item = object_key(&target.namespace, &target.name);
    if let Some(requested) = storage::revision(ctx.query.get("resourceVersion"))? {
        storage::wait_for_revision(&ctx.registry.storage, requested).await?;
    }
    let entry = storage::load(&ctx.registry.storage, &target.resource, &item).await?;
    let entry = entry.ok_or_else(|| Status::not_found(target.resource.gvr(), &target.name))?;
    transform::object_response(ctx, &target.resource, StatusCode::OK, storage::served_bytes(&target.resource, &entry)?)
}
