//! The `metrics.k8s.io` resources, whose objects are computed on request.

use std::sync::{Arc, LazyLock};

use coracle_api_meta::object::ObjectExt;
use coracle_api_meta::{FieldSelector, Gate, KubeVersion, LabelSelector, Status, Value};
use coracle_json::json;
use http::StatusCode;

use super::Target;
use super::list_options::ListOptions;
use super::resources::Resource;
use super::transform::{self, Include};
use crate::http::negotiate::Form;
use crate::http::{Ctx, Reply, reply};

pub(crate) const GROUP: &str = "metrics.k8s.io";

/// Returns the resources of `metrics.k8s.io` that a Kubernetes version has.
pub(crate) fn resources(version: KubeVersion) -> impl Iterator<Item = Arc<Resource>> {
    all().iter().filter(move |resource| resource.version != "v1" || version.has(Gate::MetricsV1)).cloned()
}

/// They are built from CRD-style descriptions. The versions are equal.
fn all() -> &'static [Arc<Resource>] {
    static ROWS: LazyLock<Vec<Arc<Resource>>> = LazyLock::new(|| {
        let quantities = json!({"type": "object", "additionalProperties": {"x-kubernetes-int-or-string": true}});
        let times = json!({"timestamp": {"type": "string", "format": "date-time"}, "window": {"type": "string"}});
        let container = json!({"type": "object", "properties": {"name": {"type": "string"}, "usage": quantities}});
        let nodes = ("NodeMetrics", "nodes", "Cluster", "usage", quantities);
        let pods = ("PodMetrics", "pods", "Namespaced", "containers", json!({"type": "array", "items": container}));
        [nodes, pods].into_iter().flat_map(|(kind, plural, scope, field, schema)| {
            let mut properties = times.clone();
            properties[field] = schema;
            let columns = [("CPU", ".usage.cpu"), ("Memory", ".usage.memory"), ("Window", ".window")];
            let columns: Vec<Value> = columns
                .iter()
                .filter(|(_, path)| kind == "NodeMetrics" || *path == ".window")
                .map(|(name, path)| json!({"name": name, "type": "string", "jsonPath": path}))
                .collect();
            let versions = ["v1beta1", "v1"].map(|name| json!({"name": name, "served": true, "storage": name == "v1beta1",
                "additionalPrinterColumns": columns, "schema": {"openAPIV3Schema": {"type": "object", "properties": properties}}}));
            let crd = json!({"spec": {
                "group": GROUP, "scope": scope, "names": {"plural": plural, "kind": kind, "singular": kind.to_lowercase()},
                "versions": versions.to_vec(),
            }});
            crate::subresources::crd::resources_of(&crd).into_iter().map(|resource| {
                let verbs = vec!["get".to_owned(), "list".to_owned()];
                Arc::new(Resource { stored: false, verbs, storage: resource.gvk().clone(), ..Resource::clone(&resource) })
            })
        }).collect()
    });
    &ROWS
}

pub(crate) async fn handle(ctx: &Arc<Ctx>, target: &Target) -> Result<Reply, Status> {
    let source = ctx.server.config.metrics.as_ref().ok_or_else(Status::no_such_path)?;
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
    let meta = json!({"resourceVersion": ctx.server.store.local_revision().0.to_string()});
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
