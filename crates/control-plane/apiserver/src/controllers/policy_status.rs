//! Type-checks policy expressions against the matched kinds and writes `status.typeChecking`.
//! Source: `pkg/controller/validatingadmissionpolicystatus`, `policy/validating/typechecking.go`.

use std::collections::BTreeSet;
use std::sync::{Arc, Weak};

use coracle_api_cel::Ty;
use coracle_api_meta::object::ObjectExt;
use coracle_api_meta::{GroupVersion, Gvk, Status, Value};
use coracle_api_policy::type_check;
use coracle_api_schema::{builtin, cel};
use coracle_json::json;
use tokio_util::sync::CancellationToken;

use crate::registry::internal::{options, target_of};
use crate::registry::{Ctx, Registry, update};
use crate::storage::all_objects;
use crate::storage::resources::Resource;

const POLICIES: &str = "admissionregistration.k8s.io/validatingadmissionpolicies";
/// Limit on the kinds that one policy is checked against. Source: `maxTypesToCheck`.
const KINDS_MAX: usize = 10;

/// Type-checks policies whenever they change, until the server stops.
pub(crate) async fn run(registry: Weak<Registry>, stopping: CancellationToken) {
    let Some(mut changes) = registry.upgrade().map(|registry| registry.store.changes(POLICIES)) else { return };
    loop {
        let Some(registry) = registry.upgrade() else { return };
        for policy in all_objects(&*registry.store, POLICIES).iter().filter(|policy| is_unchecked(policy)) {
            if let Err(error) = type_check_policy(&registry, policy).await {
                tracing::warn!(%error, object = policy.name(), "failed to type-check policy");
            }
        }
        drop(registry);
        let alive = tokio::select! {
            changed = changes.changed() => changed.is_ok(),
            () = stopping.cancelled() => false,
        };
        if !alive {
            return;
        }
    }
}

fn generation(policy: &Value) -> i64 {
    policy.at(&["metadata", "generation"]).and_then(Value::as_i64).unwrap_or_default()
}

fn is_unchecked(policy: &Value) -> bool {
    let observed = policy.at(&["status", "observedGeneration"]).and_then(Value::as_i64).unwrap_or_default();
    generation(policy) > observed
}

async fn type_check_policy(registry: &Arc<Registry>, policy: &Value) -> Result<(), Status> {
    let kinds = kinds(registry, policy);
    let params = params(registry, policy);
    let warnings = type_check(policy, &kinds, params.as_ref());
    let checking = if warnings.is_empty() { json!({}) } else { json!({"expressionWarnings": warnings}) };
    let checked = generation(policy);
    let ctx = Ctx::internal(Arc::clone(registry));
    let target = target_of(registry, policy)?;
    let mut change = |current: &Value| {
        let mut next = current.clone();
        // A newer generation gets its own check.
        if generation(current) == checked {
            if !next["status"].is_object() {
                next["status"] = json!({});
            }
            next["status"]["observedGeneration"] = checked.into();
            next["status"]["typeChecking"] = checking.clone();
        }
        Ok(next)
    };
    match update::apply(&ctx, &target, "status", &options("kube-controller-manager"), &mut change).await {
        Err(status) if status.code == 404 => Ok(()),
        other => other.map(|_| ()),
    }
}

/// Returns the kinds that the policy matches, with their CEL types. Wildcard rules are skipped.
fn kinds(registry: &Registry, policy: &Value) -> Vec<(String, Ty)> {
    let resources = registry.storage.resources();
    let rules = policy.at(&["spec", "matchConstraints", "resourceRules"]).and_then(Value::as_array);
    let mut found: BTreeSet<Gvk> = BTreeSet::new();
    for rule in rules.into_iter().flatten() {
        let list = |field: &str| -> BTreeSet<&str> {
            rule.get(field).and_then(Value::as_array).into_iter().flatten().filter_map(Value::as_str).collect()
        };
        let groups = list("apiGroups");
        let versions = list("apiVersions");
        let names = list("resources");
        if groups.iter().chain(&versions).any(|name| name.contains('*')) {
            continue;
        }
        // Iterate over resources: a rule can name far more combinations than exist.
        let is_named = |resource: &&Arc<Resource>| {
            groups.contains(resource.group.as_str())
                && versions.contains(resource.version.as_str())
                && names.contains(resource.plural.as_str())
        };
        found.extend(resources.all().iter().filter(is_named).map(|resource| resource.gvk().clone()));
    }
    let served = found.into_iter().take(KINDS_MAX).filter_map(|gvk| resources.find_kind(&gvk));
    served.filter_map(|resource| Some((format_gvk(resource.gvk()), type_of(&resource)?))).collect()
}

/// Source: `schema.GroupVersionKind`.
fn format_gvk(gvk: &Gvk) -> String {
    format!("{}/{}, Kind={}", gvk.group, gvk.version, gvk.kind)
}

fn type_of(resource: &Resource) -> Option<Ty> {
    match resource.compiled() {
        Some(compiled) => Some(cel::ty(&compiled.schemas, compiled.root)),
        None => Some(cel::builtin_ty(builtin().kind(resource.gvk())?)),
    }
}

fn params(registry: &Registry, policy: &Value) -> Option<Ty> {
    let kind = policy.at(&["spec", "paramKind"])?;
    let version = GroupVersion::parse(kind.str_at(&["apiVersion"]))?;
    let gvk = Gvk::new(version.group, version.version, kind.str_at(&["kind"]));
    type_of(&*registry.storage.resources().find_kind(&gvk)?)
}
