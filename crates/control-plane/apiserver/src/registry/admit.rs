//! The registry's interface to admission: the mutating and validating phases.

use std::sync::Arc;
use std::time::Instant;

use coracle_api_access::admission::{Lookup as _, Plugin};
use coracle_api_meta::{Status, Value};
use coracle_json::json;
use futures::future::BoxFuture;

use super::Ctx;
use crate::admission::{self, Attempt, Operation, View, is_on, timed};

/// Runs mutating admission.
pub(crate) async fn mutate(ctx: &Ctx, attempt: &Attempt<'_>, object: &mut Value) -> Result<(), Status> {
    let started = Instant::now();
    let chain = async {
        if attempt.operation == Operation::Create && is_on(attempt, Plugin::NamespaceAutoProvision) {
            timed(attempt, Plugin::NamespaceAutoProvision, Box::pin(provision_namespace(ctx, attempt))).await?;
        }
        admission::mutate(attempt, object).await
    };
    let result = chain.await;
    record_duration(attempt, "admit", started, &result);
    result
}

/// Runs validating admission. `object` is null for deletions.
pub(crate) async fn validate(attempt: &Attempt<'_>, object: &Value) -> Result<(), Status> {
    let started = Instant::now();
    let result = admission::validate(attempt, object).await;
    record_duration(attempt, "validate", started, &result);
    result
}

fn record_duration(attempt: &Attempt<'_>, step: &'static str, started: Instant, result: &Result<(), Status>) {
    let [passed, rejected] = &attempt.chain.metrics.admission;
    let durations = if result.is_ok() { passed } else { rejected };
    durations.took(step, attempt.operation.as_str(), started.elapsed());
}

/// NamespaceAutoProvision: creates a namespace along with its first object.
/// Source: `plugin/pkg/admission/namespace/autoprovision`.
async fn provision_namespace(ctx: &Ctx, attempt: &Attempt<'_>) -> Result<(), Status> {
    let name = attempt.target.namespace.as_str();
    let exists = View(attempt.chain).find("", "namespaces", "", name).is_some();
    if name.is_empty() || exists || attempt.dry_run || attempt.target.resource.is("", "namespaces") {
        return Ok(());
    }
    let ctx = Ctx::internal(Arc::clone(&ctx.registry));
    let namespace = json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name}});
    ensure_object(&ctx, namespace).await.map_err(|status| attempt.forbidden(&status.message))
}

/// Boxed, because creating the object recurses into admission.
fn ensure_object(ctx: &Ctx, object: Value) -> BoxFuture<'_, Result<(), Status>> {
    Box::pin(super::internal::ensure(ctx, object))
}
