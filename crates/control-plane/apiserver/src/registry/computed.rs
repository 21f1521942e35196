//! The `metrics.k8s.io` resources, whose objects are computed on request.

use coracle_api_meta::object::ObjectExt;
use coracle_api_meta::{FieldSelector, LabelSelector, Status, Value};
use coracle_json::json;
use http::StatusCode;

use super::Ctx;
use super::list_options::ListOptions;
use super::transform::{self, Include};
use crate::request::negotiate::Form;
use crate::request::{Reply, reply};
use crate::storage::resources::Target;

pub(crate) async fn handle(ctx: &Ctx, target: &Target) -> Result<Reply, Status> {
    let source = ctx.registry.config.metrics.as_ref().ok_or_else(Status::no_such_path)?;
    let resource = &target.resource;
    let accept = ctx.accept_of(resource)?;
    if ctx.query.get("lastHour") == "true" {
        let selected = selection(ctx)?;
        let selects = |object: &Value| (target.name.is_empty() || object.name() == target.name) && selected(object);
        let points = source.history(&resource.plural, &target.namespace, &selects).await?;
        let history = json!({"kind": "UsageHistory", "apiVersion": resource.gvk().api_version(), "points": points});
        return Ok(reply::json(&history));
    }
    let mut objects = source.list(&resource.plural, &target.namespace).await?;
    objects.iter_mut().for_each(|object| object["apiVersion"] = resource.gvk().api_version().into());
    if !target.name.is_empty() {
        let found = objects.into_iter().find(|object| object.name() == target.name);
        let found = found.ok_or_else(|| Status::not_found(resource.gvr(), &target.name))?;
        return transform::object_response(ctx, resource, StatusCode::OK, found.to_string().into());
    }
    objects.retain(selection(ctx)?);
    transform::check_partial_metadata(&accept, resource, true)?;
    let meta = json!({"resourceVersion": ctx.registry.store.local_revision().0.to_string()});
    let list = match accept.form {
        Form::Table => transform::table(resource, &objects, meta, &accept, Include::read(ctx)?, true),
        Form::PartialMetadata => transform::partial_list(&objects, &meta, &accept),
        Form::Whole => {
            json!({"kind": resource.list_kind, "apiVersion": resource.gvk().api_version(), "metadata": meta, "items": objects})
        }
    };
    reply::encoded(StatusCode::OK, &accept, list.to_string().into())
}

/// Returns the test of the request's selectors.
pub(crate) fn selection(ctx: &Ctx) -> Result<impl Fn(&Value) -> bool + Send + Sync + use<>, Status> {
    let labels =
        LabelSelector::parse(ctx.query.get("labelSelector")).map_err(|error| Status::bad_request(error.to_string()))?;
    let fields =
        FieldSelector::parse(ctx.query.get("fieldSelector")).map_err(|error| Status::bad_request(error.to_string()))?;
    if let Some(term) =
        fields.terms.iter().find(|term| !matches!(term.field.as_str(), "metadata.name" | "metadata.namespace"))
    {
        return Err(Status::bad_request(format!("field label not supported: {}", term.field)));
    }
    // Only validate the options: these lists are short and never paginated.
    ListOptions::read(&ctx.query, false)?;
    Ok(move |object: &Value| {
        let field = |name: &str| std::borrow::Cow::Borrowed(object.meta_str(name.trim_start_matches("metadata.")));
        labels.matches(object.labels()) && fields.matches_with(field)
    })
}
