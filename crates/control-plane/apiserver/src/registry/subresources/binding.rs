//! Binds pods to nodes. Source: `pkg/registry/core/pod/storage/storage.go`, `BindingREST`.

use bytes::Bytes;
use coracle_api_meta::object::ObjectExt;
use coracle_api_meta::{Gate, Gvk, Gvr, Status, Value};
use coracle_api_rules::subresource::validate_binding;
use coracle_json::json;
use http::StatusCode;

use super::set_condition;
use crate::admission::{Attempt, Operation};
use crate::registry::{Ctx, admit, create, update};
use crate::request::negotiate::content_type;
use crate::request::options::WriteOptions;
use crate::request::{Reply, reply};
use crate::storage::objects;
use crate::storage::resources::Target;
use crate::time;

/// A change whose fields get no manager, as upstream writes a binding directly to its storage.
struct Unowned<F>(F);

impl<F: update::Change> update::Change for Unowned<F> {
    fn make(&mut self, current: &Value) -> Result<Value, Status> {
        self.0.make(current)
    }

    fn tracks_fields(&self) -> bool {
        true
    }
}

/// Handles a POST to `pods/<name>/binding`.
pub(super) async fn pod(ctx: &Ctx, target: &Target, body: Bytes) -> Result<Reply, Status> {
    let options = WriteOptions::read(ctx)?;
    let gvk = Gvk::new("", "v1", "Binding");
    let mut binding = objects::decode(
        ctx,
        ctx.registry.storage.version(),
        content_type(&ctx.headers),
        &body,
        &gvk,
        None,
        options.validation,
    )?;
    create::check_namespace(target, &mut binding)?;
    admit(ctx, target, "binding", &mut binding, &options).await?;
    bind(ctx, target, &binding, &options).await
}

async fn admit(
    ctx: &Ctx,
    target: &Target,
    subresource: &str,
    binding: &mut Value,
    options: &WriteOptions,
) -> Result<(), Status> {
    let name = binding.name().to_owned();
    let operation = Operation::Create;
    let dry_run = options.dry_run;
    let attempt = Attempt {
        ctx,
        chain: &ctx.registry.admission,
        target,
        operation,
        subresource,
        name: &name,
        generate_name: "",
        old: None,
        dry_run,
    };
    admit::mutate(ctx, &attempt, binding).await?;
    admit::validate(&attempt, binding).await
}

/// Handles a POST to the `bindings` resource.
pub(crate) async fn collection(ctx: &Ctx, target: &Target, body: Bytes) -> Result<Reply, Status> {
    let options = WriteOptions::read(ctx)?;
    let mut binding = objects::decode(
        ctx,
        ctx.registry.storage.version(),
        content_type(&ctx.headers),
        &body,
        target.resource.gvk(),
        None,
        options.validation,
    )?;
    create::check_namespace(target, &mut binding)?;
    admit(ctx, target, "", &mut binding, &options).await?;
    let pods = ctx.registry.storage.resources().find("", "v1", "pods").ok_or_else(Status::no_such_path)?;
    let pod = Target { resource: pods, namespace: target.namespace.clone(), name: binding.name().to_owned() };
    bind(ctx, &pod, &binding, &options).await
}

async fn bind(ctx: &Ctx, target: &Target, binding: &Value, options: &WriteOptions) -> Result<Reply, Status> {
    let gvk = Gvk::new("", "v1", "Binding");
    if binding.name() != target.name {
        return Err(Status::bad_request("name in URL does not match name in Binding object"));
    }
    let errors = validate_binding(binding);
    if !errors.is_empty() {
        return Err(Status::invalid(&gvk, binding.name(), &errors));
    }
    let node = binding.str_at(&["target", "name"]).to_owned();
    let conflict = |message: String| Status::conflict(&Gvr::new("", "v1", "pods/binding"), &target.name, &message);
    let version = ctx.registry.storage.version();
    let labels = binding.labels().filter(|_| version.has(Gate::PodTopologyLabelsAdmission));
    let change = |current: &Value| {
        let preconditions = [
            ("UID", binding.uid(), current.uid()),
            ("ResourceVersion", binding.resource_version(), current.resource_version()),
        ];
        for (what, expected, found) in preconditions {
            if !expected.is_empty() && expected != found {
                let message =
                    format!("Precondition failed: {what} in precondition: {expected}, {what} in object meta: {found}");
                return Err(conflict(message));
            }
        }
        if !current.meta_str("deletionTimestamp").is_empty() {
            return Err(conflict(format!("pod {} is being deleted, cannot be assigned to a host", target.name)));
        }
        let bound = current.str_at(&["spec", "nodeName"]);
        if !bound.is_empty() {
            return Err(conflict(format!("pod {} is already assigned to node {bound:?}", target.name)));
        }
        if current.at(&["spec", "schedulingGates"]).and_then(Value::as_array).is_some_and(|gates| !gates.is_empty()) {
            return Err(conflict(format!("pod {} has non-empty .spec.schedulingGates", target.name)));
        }
        let mut next = current.clone();
        next["spec"]["nodeName"] = node.as_str().into();
        if let Some(status) = next["status"].as_object_mut()
            && version.has(Gate::ClearingNominatedNodeNameAfterBinding)
        {
            status.shift_remove("nominatedNodeName");
        }
        for (map, field) in [(binding.annotations(), "annotations"), (labels, "labels")] {
            for (key, value) in map.into_iter().flatten() {
                next["metadata"][field][key] = value.clone();
            }
        }
        let scheduled = json!({"type": "PodScheduled", "status": "True", "lastProbeTime": null});
        set_condition(&mut next, scheduled, &time::now_text());
        Ok(next)
    };
    update::apply(ctx, target, objects::INTERNAL, options, &mut Unowned(change)).await?;
    let status = json!({"kind": "Status", "apiVersion": "v1", "metadata": {}, "status": "Success", "code": 201});
    Ok(reply::bytes(StatusCode::CREATED, "application/json", status.to_string()))
}
