//! Admission: the decisions of `api-access` over what the store holds, the plugins that need more than values,
//! policies, webhooks, and quota.
//! Source: `pkg/kubeapiserver/options/plugins.go`.

mod certificates;
mod devices;
mod event_rates;
mod image_policy;
mod params;
mod policies;
pub(crate) mod policy_status;
pub(crate) mod quota;
mod rbac;
mod webhooks;

pub(crate) use certificates::note_user;
pub(crate) use event_rates::EventRates;
pub(crate) use image_policy::ImageReviews;
pub(crate) use policies::Policies;
use std::sync::Arc;
use std::time::{Duration, Instant};
pub(crate) use webhooks::Webhooks;

use coracle_api_access::Attributes;
use coracle_api_access::admission::{self as decide, Lookup, Notes, Plugin, Request, Settings};
use coracle_api_meta::object::ObjectExt;
use coracle_api_meta::{Gvk, Gvr, Status, Value};
use coracle_json::json;
use coracle_store::{Condition, Entry, Expectation, Key};
use futures::future::BoxFuture;

use crate::http::Ctx;
use crate::registry::admit::{Attempt, Operation};
use crate::registry::fields::Facts;
use crate::registry::resources::{Resource, item_name};
use crate::registry::storage;
use crate::time;

/// Pods wait this long for the account of their namespace.
const ACCOUNT_WAIT_MAX: Duration = Duration::from_secs(2);

/// Objects that the server itself writes skip the plugins that exist to stop clients. The name alone may be anybody's.
fn is_internal(attempt: &Attempt<'_>) -> bool {
    let user = &attempt.ctx.user;
    user.username == "system:apiserver" && user.in_group("system:masters")
}

/// What plugins see of the cluster.
struct View<'a>(&'a Ctx);

/// Kinds of which there are few objects, and which many writes look at: they are kept decoded.
const KEPT: [&str; 6] =
    ["namespaces", "serviceaccounts", "limitranges", "priorityclasses", "runtimeclasses", "storageclasses"];

fn decoded(row: &Resource, entry: &Entry) -> Option<Arc<Value>> {
    if row.custom.is_none() && row.is_storage_form() && KEPT.contains(&row.plural.as_str()) {
        return Facts::of(entry).object(entry);
    }
    storage::object(row, entry).ok().map(Arc::new)
}

/// The entries of a namespace, or of all.
fn entries(ctx: &Ctx, row: &Resource, namespace: &str) -> Vec<Arc<Entry>> {
    ctx.server.store.local_range(&row.collection, &item_name(namespace, ""))
}

impl Lookup for View<'_> {
    fn find(&self, group: &str, resource: &str, namespace: &str, name: &str) -> Option<Arc<Value>> {
        let row = self.0.server.resources().any_version(group, resource)?;
        let entry = self.0.server.store.local_get(&storage::key(&row, &item_name(namespace, name)))?;
        decoded(&row, &entry)
    }

    fn all(&self, group: &str, resource: &str, namespace: &str) -> Vec<Arc<Value>> {
        let Some(row) = self.0.server.resources().any_version(group, resource) else { return Vec::new() };
        entries(self.0, &row, namespace).iter().filter_map(|entry| decoded(&row, entry)).collect()
    }

    fn resource_of(&self, gvk: &Gvk) -> Option<(Gvr, bool)> {
        self.0.server.resources().find_kind(gvk).map(|row| (row.gvr().clone(), row.namespaced))
    }

    fn allows(&self, attributes: &Attributes<'_>) -> bool {
        self.0.server.authorizer.allows(&*self.0.server.store, attributes).is_some()
    }

    fn suffix(&self) -> String {
        time::random_suffix(5)
    }
}

/// The options of the request, as hooks and policies see them.
fn options(attempt: &Attempt<'_>) -> Value {
    let kind = match attempt.operation {
        Operation::Create => "CreateOptions",
        Operation::Update => "UpdateOptions",
        Operation::Delete => "DeleteOptions",
        Operation::Connect => return Value::Null,
    };
    if attempt.operation == Operation::Delete
        && let Some(sent) = attempt.ctx.delete_options.get()
    {
        return sent.clone();
    }
    let mut options = json!({"kind": kind, "apiVersion": "meta.k8s.io/v1"});
    if attempt.dry_run {
        options["dryRun"] = json!(["All"]);
    }
    let query = &attempt.ctx.query;
    let fields: &[&str] = if attempt.operation == Operation::Delete {
        &["propagationPolicy"]
    } else {
        &["fieldManager", "fieldValidation"]
    };
    for field in fields {
        let value = query.get(field);
        if !value.is_empty() {
            options[*field] = value.into();
        }
    }
    options
}

/// The write as the decisions see it.
fn with_request<T>(attempt: &Attempt<'_>, run: impl FnOnce(&Request<'_>) -> T) -> T {
    run(&Request {
        user: &attempt.ctx.user,
        operation: attempt.operation,
        gvr: attempt.target.resource.gvr(),
        kind: &attempt.target.resource.kind,
        subresource: attempt.subresource,
        namespace: &attempt.target.namespace,
        name: attempt.name,
        generate_name: attempt.generate_name,
        old: attempt.old,
    })
}

fn settings<'a>(attempt: &Attempt<'a>) -> &'a Settings {
    &attempt.ctx.server.config.access.admission.settings
}

/// Lets a plugin work that may have to wait, and notes how long it took.
async fn timed<T>(
    attempt: &Attempt<'_>,
    plugin: Plugin,
    work: impl Future<Output = Result<T, Status>>,
) -> Result<T, Status> {
    let started = Instant::now();
    let result = work.await;
    let [changing, refusing] = &attempt.ctx.server.metrics.plugins;
    let changes = matches!(
        plugin,
        Plugin::NamespaceAutoProvision | Plugin::MutatingAdmissionPolicy | Plugin::MutatingAdmissionWebhook
    );
    let [passed, rejected] = if changes { changing } else { refusing };
    let own = if result.is_ok() { passed } else { rejected };
    let took = started.elapsed();
    own.took(plugin.name(), attempt.operation.as_str(), took);
    if matches!(plugin, Plugin::MutatingAdmissionWebhook | Plugin::ValidatingAdmissionWebhook) {
        attempt.ctx.waited(took);
    }
    result
}

/// Runs a plugin of policies or hooks. Its `work` is large, and only made if their collection has any.
async fn dynamic<F: Future<Output = Result<(), Status>>>(
    attempt: &Attempt<'_>,
    plugin: Plugin,
    collection: &str,
    work: impl FnOnce() -> F,
) -> Result<(), Status> {
    if !is_on(attempt, plugin) {
        return Ok(());
    }
    let has_any = attempt.ctx.server.store.local_count(collection) > 0;
    timed(attempt, plugin, async { if has_any { Box::pin(work()).await } else { Ok(()) } }).await
}

/// Whether a plugin runs for a write.
pub(crate) fn is_on(attempt: &Attempt<'_>, plugin: Plugin) -> bool {
    !is_internal(attempt) && settings(attempt).is_on(plugin)
}

/// Policies and hooks that change an object are followed by a second round: the built-in plugins see what was made, and so
/// does who was asked before others changed it. Source: `k8s.io/apiserver/pkg/admission/reinvocation.go`.
#[derive(Default)]
struct Rounds {
    is_second: bool,
    changed: bool,
    policies: policies::Waiting,
    hooks: webhooks::Invoked,
}

pub(crate) async fn mutate(attempt: &Attempt<'_>, object: &mut Value) -> Result<(), Status> {
    if attempt.operation == Operation::Create && is_on(attempt, Plugin::NamespaceAutoProvision) {
        timed(attempt, Plugin::NamespaceAutoProvision, Box::pin(provision_namespace(attempt))).await?;
    }
    let mut rounds = Rounds::default();
    mutate_once(attempt, object, &mut rounds).await?;
    if rounds.changed {
        rounds.is_second = true;
        mutate_once(attempt, object, &mut rounds).await?;
    }
    if is_internal(attempt) { Ok(()) } else { rbac::check(attempt, object) }
}

async fn mutate_once(attempt: &Attempt<'_>, object: &mut Value, rounds: &mut Rounds) -> Result<(), Status> {
    // Of deletions and connections, the hooks alone are asked.
    if matches!(attempt.operation, Operation::Create | Operation::Update)
        && let Err(refusal) = mutate_built_in(attempt, object)
    {
        Box::pin(await_account(attempt, object, refusal)).await?;
    }
    certificates::mutate(attempt, object)?;
    dynamic(attempt, Plugin::MutatingAdmissionPolicy, policies::MUTATING, || policies::mutate(attempt, object, rounds))
        .await?;
    dynamic(attempt, Plugin::MutatingAdmissionWebhook, webhooks::MUTATING, || {
        webhooks::mutate(attempt, object, rounds)
    })
    .await?;
    Ok(())
}

/// May run again: the plugins do nothing twice.
fn mutate_built_in(attempt: &Attempt<'_>, object: &mut Value) -> Result<(), Status> {
    with_request(attempt, |request| decide::mutate(request, object, &View(attempt.ctx), settings(attempt)))
}

/// A namespace gets its account soon after it is made. Whoever sends pods right behind the namespace knows nothing of that, so
/// that these wait for it. Source: `getServiceAccount` in `plugin/pkg/admission/serviceaccount`.
async fn await_account(attempt: &Attempt<'_>, pod: &mut Value, refusal: Status) -> Result<(), Status> {
    const DEFAULT: &str = "default";
    let (view, namespace) = (View(attempt.ctx), attempt.target.namespace.as_str());
    let names = ["serviceAccountName", "serviceAccount"];
    let is_meant = attempt.operation == Operation::Create
        && attempt.is("", "pods")
        && is_on(attempt, Plugin::ServiceAccount)
        && names.into_iter().all(|field| matches!(pod.str_at(&["spec", field]), "" | DEFAULT));
    let stays = |namespace: Arc<Value>| namespace.meta_str("deletionTimestamp").is_empty();
    if !is_meant || !view.find("", "namespaces", "", namespace).is_some_and(stays) {
        return Err(refusal);
    }
    let mut changes = attempt.ctx.server.store.changes("serviceaccounts");
    let comes = async {
        while view.find("", "serviceaccounts", namespace, DEFAULT).is_none() {
            if changes.changed().await.is_err() {
                return false;
            }
        }
        true
    };
    if !tokio::time::timeout(ACCOUNT_WAIT_MAX, comes).await.unwrap_or(false) {
        return Err(refusal);
    }
    mutate_built_in(attempt, pod)
}

pub(crate) async fn validate(attempt: &Attempt<'_>, object: &Value) -> Result<(), Status> {
    if is_internal(attempt) {
        return Ok(());
    }
    let (settings, mut notes) = (settings(attempt), Notes::default());
    let view = View(attempt.ctx);
    let answer = with_request(attempt, |request| decide::validate(request, object, &view, settings, &mut notes));
    notes.warnings.into_iter().for_each(|warning| attempt.ctx.warn(warning));
    notes.audit.iter().for_each(|(key, value)| attempt.ctx.annotate(key, value));
    answer?;
    event_rates::check(attempt, object)?;
    if is_on(attempt, Plugin::ImagePolicyWebhook) {
        timed(attempt, Plugin::ImagePolicyWebhook, Box::pin(image_policy::check(attempt, object))).await?;
    }
    certificates::validate(attempt, object)?;
    policies::compiles(attempt, object)?;
    params::check(attempt, object)?;
    devices::check(attempt, object).await?;
    if attempt.operation == Operation::Delete {
        // Hooks that would change objects may refuse too.
        Box::pin(mutate(attempt, &mut object.clone())).await?;
    }
    dynamic(attempt, Plugin::ValidatingAdmissionPolicy, policies::VALIDATING, || policies::validate(attempt, object))
        .await?;
    dynamic(attempt, Plugin::ValidatingAdmissionWebhook, webhooks::VALIDATING, || webhooks::validate(attempt, object))
        .await?;
    if is_on(attempt, Plugin::AlwaysDeny) {
        return Err(attempt.forbidden("admission control is denying all modifications"));
    }
    Ok(())
}

/// The namespace of a new object as it is now. Hooks may have taken so long that it is about to go, and nobody would delete what
/// comes later than the rest of its content was.
pub(crate) fn namespace_stays(attempt: &Attempt<'_>) -> Result<Option<Expectation>, Status> {
    let namespace = attempt.target.namespace.as_str();
    if namespace.is_empty() || !settings(attempt).is_on(Plugin::NamespaceLifecycle) {
        return Ok(None);
    }
    let key = Key::new("namespaces", namespace);
    // First, so that a change that the plugin does not see is seen by the write.
    let entry = attempt.ctx.server.store.local_get(&key);
    with_request(attempt, |request| decide::check_namespace(request, &View(attempt.ctx)))?;
    let condition = entry.map_or(Condition::Absent, |entry| Condition::Modified(entry.modified));
    Ok(Some(Expectation { key, condition }))
}

/// NamespaceAutoProvision: a namespace is made with the first object in it.
/// Source: `plugin/pkg/admission/namespace/autoprovision`.
async fn provision_namespace(attempt: &Attempt<'_>) -> Result<(), Status> {
    let name = attempt.target.namespace.as_str();
    let known = View(attempt.ctx).find("", "namespaces", "", name).is_some();
    if name.is_empty() || known || attempt.dry_run || attempt.target.resource.is("", "namespaces") {
        return Ok(());
    }
    let ctx = Ctx::internal(Arc::clone(&attempt.ctx.server));
    let namespace = json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name}});
    make(&ctx, namespace).await.map_err(|status| attempt.forbidden(&status.message))
}

/// Boxed, as the object passes admission too.
fn make(ctx: &Ctx, object: Value) -> BoxFuture<'_, Result<(), Status>> {
    Box::pin(crate::bootstrap::ensure(ctx, object))
}
