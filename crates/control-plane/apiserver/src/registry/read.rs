//! The `get` verb.

use coracle_api_meta::Status;
use http::StatusCode;

use super::resources::object_key;
use super::{Target, storage, transform};
use crate::http::{Ctx, Reply};

pub(crate) async fn get(ctx: &Ctx, target: &Target) -> Result<Reply, Status> {
    if ctx.query.get("history") == "true" && ctx.info.subresource.is_empty() {
        return crate::history::get(ctx, target).await;
    }
    if ctx.query.flag("export") {
        return Err(Status::bad_request("the export parameter, deprecated since v1.14, is no longer supported"));
    }
    let item = object_key(&target.namespace, &target.name);
    if let Some(requested) = storage::revision(ctx.query.get("resourceVersion"))? {
        storage::wait_for_revision(&ctx.server, requested).await?;
    }
    let entry = storage::load(&ctx.server, &target.resource, &item).await?;
    let entry = entry.ok_or_else(|| Status::not_found(target.resource.gvr(), &target.name))?;
    transform::object_response(ctx, &target.resource, StatusCode::OK, storage::served_bytes(&target.resource, &entry)?)
}
