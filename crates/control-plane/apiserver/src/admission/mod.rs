//! The admission chain: the pure plugins of `api-access` run against the store, followed by plugins that need I/O,
//! admission policies, webhooks and quota.
//! Source: `pkg/kubeapiserver/options/plugins.go`.

mod api_service;
mod attempt;
pub(crate) mod built_ins;
mod certificates;
mod chain;
mod devices;
mod event_rates;
mod image_policy;
mod manifests;
pub(crate) mod node_isolation;
mod params;
pub(crate) mod policies;
pub(crate) mod quota;
mod rbac;
mod routes;
mod trust;
pub(crate) mod version;
mod webhook_calls;
mod webhooks;

pub(crate) use api_service::has_cluster_ip;
pub(crate) use attempt::Attempt;
pub(crate) use certificates::set_csr_requester;
pub(crate) use chain::Chain;
pub(crate) use coracle_api_access::admission::Operation;

use std::sync::Arc;
use std::time::{Duration, Instant};

use coracle_api_access::Attributes;
use coracle_api_access::admission::{self as decide, AdmissionOutput, Lookup, Plugin, Request, Settings};
use coracle_api_meta::object::ObjectExt;
use coracle_api_meta::{FieldError, Gate, Gvk, Gvr, Status, Value};
use coracle_json::json;
use coracle_store::{Condition, Entry, Expectation, Key};

use crate::storage::entry_cache::EntryCache;
use crate::storage::objects::within_budget;
use crate::storage::resources::{Resource, object_key};
use crate::{storage, time};

/// How long pod creation waits for the namespace's default ServiceAccount.
const ACCOUNT_WAIT_MAX: Duration = Duration::from_secs(2);

/// Returns whether the server itself is writing, which skips plugins that restrict clients.
fn is_internal(attempt: &Attempt<'_>) -> bool {
    attempt.ctx.is_internal
}

/// The plugins' read-only view of the cluster.
pub(crate) struct View<'a>(pub &'a Chain);

/// Resources with few objects that many writes consult. They are cached in decoded form.
const CACHED_RESOURCES: [&str; 6] =
    ["namespaces", "serviceaccounts", "limitranges", "priorityclasses", "runtimeclasses", "storageclasses"];

fn decoded(resource: &Resource, entry: &Entry) -> Option<Arc<Value>> {
    if resource.custom.is_none()
        && resource.is_storage_version()
        && CACHED_RESOURCES.contains(&resource.plural.as_str())
    {
        return EntryCache::of(entry).object(entry);
    }
    storage::object(resource, entry).ok().map(Arc::new)
}

/// Returns the entries in a namespace, or in all namespaces if it is empty.
fn entries(chain: &Chain, resource: &Resource, namespace: &str) -> Vec<Arc<Entry>> {
    chain.store.local_range(&resource.collection, &object_key(namespace, ""))
}

impl Lookup for View<'_> {
    fn find(&self, group: &str, resource: &str, namespace: &str, name: &str) -> Option<Arc<Value>> {
        let served = self.0.storage.resources().any_version(group, resource)?;
        let entry = self.0.store.local_get(&storage::key(&served, &object_key(namespace, name)))?;
        decoded(&served, &entry)
    }

    fn list(&self, group: &str, resource: &str, namespace: &str) -> Vec<Arc<Value>> {
        let Some(served) = self.0.storage.resources().any_version(group, resource) else { return Vec::new() };
        entries(self.0, &served, namespace).iter().filter_map(|entry| decoded(&served, entry)).collect()
    }

    fn resource_of(&self, gvk: &Gvk) -> Option<(Gvr, bool)> {
        self.0.storage.resources().find_kind(gvk).map(|resource| (resource.gvr().clone(), resource.namespaced))
    }

    fn allows(&self, attributes: &Attributes<'_>) -> bool {
        self.0.authorizer.allows(&*self.0.store, attributes).is_some()
    }

    fn random_suffix(&self) -> String {
        time::random_suffix(5)
    }

    fn version(&self) -> coracle_api_meta::KubeVersion {
        self.0.storage.version()
    }
}

/// Returns the request's options object, as webhooks and policies see it.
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

/// Calls `run` with the request in the form that `api-access` plugins take.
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
    &attempt.chain.config.access.admission.settings
}

/// Runs an asynchronous plugin and records its duration.
pub(crate) async fn timed<T>(
    attempt: &Attempt<'_>,
    plugin: Plugin,
    work: impl Future<Output = Result<T, Status>>,
) -> Result<T, Status> {
    let started = Instant::now();
    let result = work.await;
    let [mutating, validating] = &attempt.chain.metrics.plugins;
    let is_mutating = matches!(
        plugin,
        Plugin::NamespaceAutoProvision | Plugin::MutatingAdmissionPolicy | Plugin::MutatingAdmissionWebhook
    );
    let [passed, rejected] = if is_mutating { mutating } else { validating };
    let durations = if result.is_ok() { passed } else { rejected };
    let took = started.elapsed();
    durations.took(plugin.name(), attempt.operation.as_str(), took);
    if matches!(plugin, Plugin::MutatingAdmissionWebhook | Plugin::ValidatingAdmissionWebhook) {
        attempt.ctx.record_wait(took);
    }
    result
}

/// Runs a policy or webhook plugin. Its future is large, so it is created only if there is any configuration.
async fn run_dynamic<F: Future<Output = Result<(), Status>>>(
    attempt: &Attempt<'_>,
    plugin: Plugin,
    collection: &str,
    work: impl FnOnce() -> F,
) -> Result<(), Status> {
    if !is_on(attempt, plugin) {
        return Ok(());
    }
    let chain = &attempt.chain;
    let has_manifests = chain.config.access.admission.manifest_dirs.iter().any(|(own, _)| *own == plugin);
    let has_any = has_manifests || chain.store.local_count(collection) > 0;
    let runs = has_any && !is_excluded(attempt, plugin);
    let result = timed(attempt, plugin, async { if runs { Box::pin(work()).await } else { Ok(()) } }).await;
    result.inspect_err(|status| built_ins::refused(attempt, status))
}

/// Returns whether the request is a token or access review that the plugin must not see, since it could lock everyone
/// out. Source: `pkg/kubeapiserver/admission/exclusion`.
fn is_excluded(attempt: &Attempt<'_>, plugin: Plugin) -> bool {
    let resource = &attempt.target.resource;
    let is_policy = matches!(plugin, Plugin::MutatingAdmissionPolicy | Plugin::ValidatingAdmissionPolicy);
    matches!(&*resource.group, "authentication.k8s.io" | "authorization.k8s.io")
        && resource.plural.ends_with("reviews")
        && (is_policy || attempt.chain.storage.version().has(Gate::ExcludeAdmissionWebhookVirtualResources))
}

/// Returns whether a plugin applies to this request.
pub(crate) fn is_on(attempt: &Attempt<'_>, plugin: Plugin) -> bool {
    !is_internal(attempt) && settings(attempt).is_enabled(plugin)
}

/// Reinvocation state. If a policy or webhook changes the object, mutating admission runs a second time, so that
/// built-in plugins and earlier webhooks see the change.
/// Source: `k8s.io/apiserver/pkg/admission/reinvocation.go`.
#[derive(Default)]
struct Reinvocation {
    is_second: bool,
    changed: bool,
    policies: policies::PendingPolicies,
    hooks: webhooks::Invoked,
}

/// Runs the mutating admission chain.
pub(crate) async fn mutate(attempt: &Attempt<'_>, object: &mut Value) -> Result<(), Status> {
    node_isolation::admit(attempt, object)?;
    api_service::check(attempt, object)?;
    let mut reinvocation = Reinvocation::default();
    mutate_once(attempt, object, &mut reinvocation).await?;
    if reinvocation.changed {
        reinvocation.is_second = true;
        mutate_once(attempt, object, &mut reinvocation).await?;
    }
    node_isolation::restore(attempt, object)?;
    if is_internal(attempt) { Ok(()) } else { within_budget(|| rbac::check(attempt, object))? }
}

async fn mutate_once(attempt: &Attempt<'_>, object: &mut Value, reinvocation: &mut Reinvocation) -> Result<(), Status> {
    // Only webhooks see DELETE and CONNECT.
    if matches!(attempt.operation, Operation::Create | Operation::Update)
        && let Err(rejection) = mutate_built_in(attempt, object)?
    {
        Box::pin(await_service_account(attempt, object, rejection)).await?;
    }
    certificates::mutate(attempt, object)?;
    run_dynamic(attempt, Plugin::MutatingAdmissionPolicy, policies::MUTATING, || {
        policies::mutate(attempt, object, reinvocation)
    })
    .await?;
    run_dynamic(attempt, Plugin::MutatingAdmissionWebhook, webhooks::MUTATING, || {
        webhooks::mutate(attempt, object, reinvocation)
    })
    .await?;
    Ok(())
}

/// Runs the built-in mutating plugins, which are idempotent. The inner error is their rejection. The outer one is an
/// exhausted budget, which a retry must not renew.
fn mutate_built_in(attempt: &Attempt<'_>, object: &mut Value) -> Result<Result<(), Status>, Status> {
    within_budget(|| {
        with_request(attempt, |request| decide::mutate(request, object, &View(attempt.chain), settings(attempt)))
    })
}

/// Retries a rejected pod once the default ServiceAccount exists. The account is created shortly after its namespace,
/// and clients may create pods before that.
/// Source: `getServiceAccount` in `plugin/pkg/admission/serviceaccount`.
async fn await_service_account(attempt: &Attempt<'_>, pod: &mut Value, rejection: Status) -> Result<(), Status> {
    const DEFAULT: &str = "default";
    let view = View(attempt.chain);
    let namespace = attempt.target.namespace.as_str();
    let names = ["serviceAccountName", "serviceAccount"];
    let needs_default = attempt.operation == Operation::Create
        && attempt.is("", "pods")
        && is_on(attempt, Plugin::ServiceAccount)
        && names.into_iter().all(|field| matches!(pod.str_at(&["spec", field]), "" | DEFAULT));
    let is_active = |namespace: Arc<Value>| namespace.meta_str("deletionTimestamp").is_empty();
    if !needs_default || !view.find("", "namespaces", "", namespace).is_some_and(is_active) {
        return Err(rejection);
    }
    let mut changes = attempt.chain.store.changes("serviceaccounts");
    let created = async {
        while view.find("", "serviceaccounts", namespace, DEFAULT).is_none() {
            if changes.changed().await.is_err() {
                return false;
            }
        }
        true
    };
    if !tokio::time::timeout(ACCOUNT_WAIT_MAX, created).await.unwrap_or(false) {
        return Err(rejection);
    }
    mutate_built_in(attempt, pod)?
}

/// Runs the validating admission chain.
pub(crate) async fn validate(attempt: &Attempt<'_>, object: &Value) -> Result<(), Status> {
    if is_internal(attempt) {
        return Ok(());
    }
    let settings = settings(attempt);
    let mut notes = AdmissionOutput::default();
    let view = View(attempt.chain);
    let result = within_budget(|| {
        with_request(attempt, |request| decide::validate(request, object, &view, settings, &mut notes))
    })?;
    notes.warnings.into_iter().for_each(|warning| attempt.ctx.warn(warning));
    notes.pod_security.iter().for_each(|decision| {
        with_request(attempt, |request| {
            attempt.chain.metrics.pod_security.record(request, attempt.chain.storage.version(), *decision)
        })
    });
    notes.audit.iter().for_each(|(key, value)| attempt.ctx.annotate(key, value));
    result?;
    event_rates::check(attempt, object)?;
    if is_on(attempt, Plugin::ImagePolicyWebhook) {
        timed(attempt, Plugin::ImagePolicyWebhook, Box::pin(image_policy::check(attempt, object))).await?;
    }
    certificates::validate(attempt, object)?;
    trust::validate(attempt, object)?;
    manifests::check_name(attempt, object)?;
    policies::validate_expressions(attempt, object)?;
    params::check(attempt, object)?;
    routes::admit(attempt, object)?;
    devices::check(attempt, object).await?;
    if attempt.operation == Operation::Delete {
        // Mutating webhooks can reject a deletion too.
        Box::pin(mutate(attempt, &mut object.clone())).await?;
    }
    run_dynamic(attempt, Plugin::ValidatingAdmissionPolicy, policies::VALIDATING, || {
        policies::validate(attempt, object)
    })
    .await?;
    run_dynamic(attempt, Plugin::ValidatingAdmissionWebhook, webhooks::VALIDATING, || {
        webhooks::validate(attempt, object)
    })
    .await?;
    if is_on(attempt, Plugin::AlwaysDeny) {
        return Err(attempt.forbidden("admission control is denying all modifications"));
    }
    built_ins::admitted(attempt);
    Ok(())
}

/// Returns the response for an object that has failed validation. It adds the errors that [`validate`] would find, and
/// that upstream finds during validation.
pub(crate) async fn invalid(attempt: &Attempt<'_>, object: &Value, mut errors: Vec<FieldError>) -> Status {
    if let Some(error) = certificates::request_error(attempt, object)
        && errors.iter().all(|other| other.path != error.path)
    {
        errors.insert(0, error);
    }
    errors.extend(policies::new_expression_errors(attempt, object).into_iter().flatten());
    errors.extend(devices::errors(attempt, object).await);
    Status::invalid(&storage::objects::error_kind(&attempt.target.resource), attempt.name, &errors)
}

/// Rechecks the namespace of a new object and returns a precondition that it stays unchanged. It may have begun
/// terminating while webhooks ran, and an object created after its content was deleted would be orphaned.
pub(crate) fn namespace_precondition(attempt: &Attempt<'_>) -> Result<Option<Expectation>, Status> {
    let namespace = attempt.target.namespace.as_str();
    if namespace.is_empty() || !settings(attempt).is_enabled(Plugin::NamespaceLifecycle) {
        return Ok(None);
    }
    let key = Key::new("namespaces", namespace);
    // Read first, so that a change that the plugin misses fails the precondition.
    let entry = attempt.chain.store.local_get(&key);
    with_request(attempt, |request| decide::check_namespace(request, &View(attempt.chain)))?;
    let condition = entry.map_or(Condition::Absent, |entry| Condition::Modified(entry.modified));
    Ok(Some(Expectation { key, condition }))
}
