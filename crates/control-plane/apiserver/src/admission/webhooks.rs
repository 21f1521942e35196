//! Admission webhooks. Mutating ones are called in sequence, validating ones concurrently.
//! Source: `k8s.io/apiserver/pkg/admission/plugin/webhook/{mutating,validating}`.

use std::borrow::Cow;
use std::sync::Arc;
use std::time::Duration;

use base64::Engine;
use coracle_api_access::admission::Request;
use coracle_api_access::admission::webhook::{self, AdmissionWebhook, Matched};
use coracle_api_merge::{json_patch, validate_managed_fields};
use coracle_api_meta::{Gvr, Status, Value};
use coracle_api_policy::{AuthorizerQuery, Conditions, MatchResult, Request as PolicyRequest, matching};
use coracle_json::json;
use futures::future::join_all;

use super::policies::PolicyInput;
use super::webhook_calls::WebhookCalls;
use super::{Attempt, Reinvocation, View, manifests, options, with_request};
use crate::derived::Derived;
use crate::metrics::histogram::label;
use crate::request::options::FieldValidation;
use crate::storage::resources::Resource;
use crate::storage::{Storage, all_objects as stored, conversion, objects};
use crate::{outgoing, time};

pub(super) const MUTATING: &str = "admissionregistration.k8s.io/mutatingwebhookconfigurations";
pub(super) const VALIDATING: &str = "admissionregistration.k8s.io/validatingwebhookconfigurations";

/// An unsuccessful webhook call.
enum Failure {
    /// The webhook denied the request, or failed in a way that `failurePolicy` does not cover.
    Rejected(Box<Status>),
    /// The call failed, and `failurePolicy` applies.
    Call(String),
}

impl From<Status> for Failure {
    fn from(status: Status) -> Self {
        Self::Rejected(Box::new(status))
    }
}

/// The webhook configurations of one kind, and the compiled state of each of their hooks, in order.
pub(crate) struct Configurations {
    objects: Vec<Value>,
    compiled_hook: Vec<CompiledHook>,
}

struct CompiledHook {
    configuration: String,
    /// The compiled match conditions or their compile error. `None` if there are none.
    conditions: Option<Result<Conditions, String>>,
    /// The rules of a hook from a manifest, as a policy's `matchConstraints`. Unlike `webhook::matches`, these can match
    /// admission configuration.
    constraints: Option<Value>,
    calls: WebhookCalls,
}

/// All webhook configurations, reloaded when one changes.
pub(crate) struct Webhooks {
    pub(super) mutating: Derived<Configurations>,
    pub(super) validating: Derived<Configurations>,
}

impl Webhooks {
    pub(crate) fn new() -> Self {
        let all = |collection: &'static str| {
            Derived::new(&[collection], move |store| Configurations::of(stored(store, collection)))
        };
        Self { mutating: all(MUTATING), validating: all(VALIDATING) }
    }
}

impl Configurations {
    fn of(objects: Vec<Value>) -> Self {
        use coracle_api_meta::object::ObjectExt;
        let compiled_hook = objects.iter().flat_map(|object| {
            webhook::hooks(object).zip(object["webhooks"].items()).map(|(hook, fields)| CompiledHook {
                configuration: object.name().to_owned(),
                conditions: hook
                    .match_conditions()
                    .map(|conditions| Conditions::compile(conditions).map_err(|(_, message)| message.to_string())),
                constraints: None,
                calls: WebhookCalls::new(object, fields),
            })
        });
        Self { compiled_hook: compiled_hook.collect(), objects }
    }

    pub(super) fn of_manifests(objects: Vec<Value>) -> Self {
        let mut configurations = Self::of(objects);
        let hooks = configurations.objects.iter().filter_map(|object| object["webhooks"].as_array()).flatten();
        for (hook, compiled) in hooks.zip(&mut configurations.compiled_hook) {
            // Without rules, constraints would match everything.
            compiled.constraints = hook["rules"].as_array().filter(|rules| !rules.is_empty()).map(|rules| {
                json!({"resourceRules": rules, "objectSelector": hook["objectSelector"], "matchPolicy": hook["matchPolicy"]})
            });
        }
        configurations
    }
}

/// The configurations from manifests, and those from the API.
type Sources = [Arc<Configurations>; 2];

/// Returns each hook with its compiled state.
fn hooks_of(sources: &Sources) -> Vec<(AdmissionWebhook<'_>, &CompiledHook)> {
    sources.iter().flat_map(|own| own.objects.iter().flat_map(webhook::hooks).zip(&own.compiled_hook)).collect()
}

impl super::Chain {
    /// Drops the configurations that have changed or are gone, and with them their failed calls.
    pub(crate) fn refresh_webhooks(&self) {
        self.webhooks.mutating.get(&*self.store);
        self.webhooks.validating.get(&*self.store);
    }

    /// Returns the names of all webhooks, from manifests and from the API.
    pub(crate) fn webhook_names(&self) -> std::collections::BTreeSet<String> {
        let all = [
            [self.manifests.mutating_webhooks.get(), self.webhooks.mutating.get(&*self.store)],
            [self.manifests.validating_webhooks.get(), self.webhooks.validating.get(&*self.store)],
        ];
        all.iter().flat_map(hooks_of).map(|(hook, _)| hook.name().to_owned()).collect()
    }
}

/// Returns the resources that serve the same objects as the request's, and that have its subresource.
pub(super) fn equivalents(attempt: &Attempt<'_>) -> Vec<Arc<Resource>> {
    let target = &attempt.target.resource;
    let subresource = attempt.subresource;
    let serves = |resource: &&Arc<Resource>| {
        resource.stored
            && resource.collection == target.collection
            && (subresource.is_empty() || resource.subresource(subresource).is_some())
    };
    attempt.chain.storage.resources().all().iter().filter(serves).cloned().collect()
}

async fn matched(
    attempt: &Attempt<'_>,
    (hook, compiled_hook): (&AdmissionWebhook<'_>, &CompiledHook),
    object: &Value,
    resources: &[Arc<Resource>],
) -> Result<Option<Matched>, Status> {
    let gvrs: Vec<Gvr> = resources.iter().map(|resource| resource.gvr().clone()).collect();
    let matches = |request: &Request<'_>| webhook::matches(hook, request, object, &gvrs, &View(attempt.chain));
    let matched = match &compiled_hook.constraints {
        Some(constraints) if attempt.target.resource.group == manifests::GROUP => {
            let input = PolicyInput::of(attempt);
            let gvr = matching::resources(constraints, &input.request(attempt, Some(object)), &gvrs);
            gvr.map(|gvr| Matched { gvr: gvr.clone() })
        }
        _ => with_request(attempt, matches)?,
    };
    let Some(matched) = matched else { return Ok(None) };
    let Some(conditions) = &compiled_hook.conditions else { return Ok(Some(matched)) };
    // Evaluate conditions in the version that the hook matched, or a request in another version could bypass them.
    let resource = resource_for(attempt, resources, &matched.gvr);
    let input = PolicyInput::of_version(attempt, resource).await?;
    let object = converted(&attempt.chain.storage, &attempt.target.resource, resource, object).await?;
    Ok(conditions_hold(attempt, hook, conditions, &input, &object)?.then_some(matched))
}

/// Evaluates a hook's match conditions. Source: `webhook/matchconditions/matcher.go`.
fn conditions_hold(
    attempt: &Attempt<'_>,
    hook: &AdmissionWebhook<'_>,
    conditions: &Result<Conditions, String>,
    input: &PolicyInput,
    object: &Value,
) -> Result<bool, Status> {
    let failed = |cause: String| {
        if hook.ignores_failures() { Ok(false) } else { Err(attempt.forbidden(&cause)) }
    };
    let compiled = match conditions {
        Ok(compiled) => compiled,
        Err(error) => return failed(error.clone()),
    };
    let ask = |query: &AuthorizerQuery| input.authorize(attempt, query);
    let request =
        PolicyRequest { authorize: Some(&ask), namespace_object: None, ..input.request(attempt, Some(object)) };
    match compiled.evaluate(&request) {
        MatchResult::Match => Ok(true),
        MatchResult::Skip => Ok(false),
        MatchResult::Failed(cause) => failed(cause),
    }
}

/// Returns the resource in whose version a hook receives the object.
fn resource_for<'a>(attempt: &'a Attempt<'_>, resources: &'a [Arc<Resource>], gvr: &Gvr) -> &'a Arc<Resource> {
    resources.iter().find(|resource| resource.gvr() == gvr).unwrap_or(&attempt.target.resource)
}

/// Converts an object between two versions of a resource.
pub(super) async fn converted<'a>(
    storage: &Storage,
    from: &Resource,
    to: &Resource,
    object: &'a Value,
) -> Result<Cow<'a, Value>, Status> {
    use coracle_api_meta::object::ObjectExt;
    // A subresource may have its own kind, which is the same in every version.
    if from.gvr() == to.gvr() || object.gvk().as_ref() != Some(from.gvk()) {
        return Ok(Cow::Borrowed(object));
    }
    let mut object = object.clone();
    if from.custom.is_some() {
        return conversion::between(storage, from, to, object).await.map(Cow::Owned);
    }
    objects::to_stored(from, &mut object);
    objects::to_served(to, &mut object);
    Ok(Cow::Owned(object))
}

/// Calls one hook, and records the outcome and metrics.
async fn call_and_record(
    attempt: &Attempt<'_>,
    (hook, compiled_hook): (&AdmissionWebhook<'_>, &CompiledHook),
    resource: &Resource,
    object: &Value,
    mutating: bool,
) -> Result<webhook::ReviewResponse, Failure> {
    let started = std::time::Instant::now();
    let response = call(attempt, hook, resource, object, mutating).await;
    let error = if let Err(Failure::Call(error)) = &response { Some(error.as_str()) } else { None };
    compiled_hook.calls.record(attempt, error);
    record_call(
        attempt,
        hook,
        if mutating { "admit" } else { "validating" },
        started.elapsed(),
        response.as_ref().err(),
    );
    response
}

/// Source: `k8s.io/apiserver/pkg/admission/metrics`.
fn record_call(
    attempt: &Attempt<'_>,
    hook: &AdmissionWebhook<'_>,
    kind: &str,
    took: Duration,
    failure: Option<&Failure>,
) {
    let metrics = &attempt.chain.metrics;
    let admitted = failure.is_none_or(|failure| matches!(failure, Failure::Call(_)) && hook.ignores_failures());
    let (code, error) = match failure {
        None => (200, ""),
        Some(Failure::Rejected(status)) => (status.code, "no_error"),
        Some(Failure::Call(_)) => (500, "calling_webhook_error"),
    };
    let name = label(hook.name());
    let operation = attempt.operation.as_str();
    let labels = format!("name=\"{name}\",operation=\"{operation}\",rejected=\"{}\",type=\"{kind}\"", !admitted);
    metrics.webhook_requests.add(format!("code=\"{code}\",{labels}"));
    metrics.webhook_durations.took(labels, took);
    if !admitted {
        metrics.webhook_rejections.add(format!(
            "error_type=\"{error}\",name=\"{name}\",operation=\"{operation}\",rejection_code=\"{code}\",type=\"{kind}\""
        ));
    } else if failure.is_some() {
        metrics.webhook_fail_opens.add(format!("name=\"{name}\",type=\"{kind}\""));
    }
}

async fn call(
    attempt: &Attempt<'_>,
    hook: &AdmissionWebhook<'_>,
    served: &Resource,
    object: &Value,
    mutating: bool,
) -> Result<webhook::ReviewResponse, Failure> {
    if attempt.dry_run && !hook.is_free_of_side_effects() {
        return Err(webhook::dry_run_unsupported(hook.name()).into());
    }
    let Some(version) = hook.review_version() else {
        return Err(Failure::Call(
            "could not create admission objects: webhook does not accept known AdmissionReview versions (v1, v1beta1)"
                .to_owned(),
        ));
    };
    let resource = &attempt.target.resource;
    let uid = time::uid();
    let gvr = served.gvr();
    let gvk = served.gvk();
    let chain = &attempt.chain;
    // CONNECT options and some subresources are not of the resource's kind.
    let kind_of = |object: &Value| {
        use coracle_api_meta::object::ObjectExt;
        object.gvk().filter(|_| !attempt.subresource.is_empty())
    };
    let request_kind = kind_of(object).unwrap_or_else(|| resource.gvk().clone());
    let nothing = Value::Null;
    let old = converted(&chain.storage, resource, served, attempt.old.unwrap_or(&nothing)).await?;
    let object = converted(&chain.storage, resource, served, object).await?;
    let gvk = kind_of(&object).unwrap_or_else(|| gvk.clone());
    let review_input = webhook::ReviewParams {
        uid: &uid,
        version,
        gvr,
        gvk: &gvk,
        request_kind: &request_kind,
        object: &object,
        old: &old,
        options: &options(attempt),
        dry_run: attempt.dry_run,
    };
    let review = with_request(attempt, |request: &Request<'_>| webhook::review(request, &review_input));
    let admission = &attempt.chain.config.access.admission;
    let users = if mutating { &admission.mutating_credentials } else { &admission.validating_credentials };
    let client = outgoing::Hook::read(hook.client_config()).map_err(Failure::Call)?.with_credentials(users);
    let timeout = Duration::from_secs(hook.timeout_seconds()).min(attempt.time_left());
    let call = attempt.chain.storage.outgoing.call_hook(&client, &review, timeout, true);
    let response = call.await.map_err(|error| Failure::Call(format!("failed to call webhook: {error}")))?;
    let response = webhook::parse_response(&response, &uid, version, mutating)
        .map_err(|error| Failure::Call(format!("received invalid webhook response: {error}")))?;
    for warning in response.warnings.iter().filter(|text| !text.is_empty() && !text.contains(char::is_control)) {
        attempt.ctx.warn(warning.as_str());
    }
    for (key, value) in &response.annotations {
        attempt.ctx.annotate(&format!("{}/{key}", hook.name()), value);
    }
    if response.allowed { Ok(response) } else { Err(webhook::denied(hook.name(), &response.status).into()) }
}

/// Turns a failure into an error, or ignores it, according to the hook's `failurePolicy`.
fn apply_failure_policy(
    attempt: &Attempt<'_>,
    hook: &AdmissionWebhook<'_>,
    audit_key: &str,
    failure: Failure,
) -> Result<(), Status> {
    match failure {
        Failure::Rejected(status) => Err(*status),
        // The request has timed out, so do not call the remaining hooks.
        Failure::Call(_) if hook.ignores_failures() && attempt.time_left().is_zero() => {
            Err(Status::timeout("the server was unable to return a response in the time allotted"))
        }
        Failure::Call(error) if hook.ignores_failures() => {
            attempt.ctx.annotate(&format!("failed-open.{audit_key}"), hook.name());
            tracing::warn!(webhook = hook.name(), error, "admission webhook failed, failing open");
            Ok(())
        }
        Failure::Call(error) => Err(Status::internal(format!("failed calling webhook {:?}: {error}", hook.name()))),
    }
}

/// Runs the mutating webhooks, and restores `managedFields` if they leave it invalid.
/// Source: `endpoints/handlers/fieldmanager/admission.go`.
pub(super) async fn mutate(
    attempt: &Attempt<'_>,
    object: &mut Value,
    reinvocation: &mut Reinvocation,
) -> Result<(), Status> {
    use coracle_api_meta::object::ObjectExt;
    const MANAGED_FIELDS: [&str; 2] = ["metadata", "managedFields"];
    let before = object.at(&MANAGED_FIELDS).cloned();
    call_mutating_hooks(attempt, object, reinvocation).await?;
    let after = object.at(&MANAGED_FIELDS).filter(|after| before.as_ref() != Some(*after));
    let Some(error) = after.and_then(|after| validate_managed_fields(after).err()) else { return Ok(()) };
    match before {
        Some(before) => object.set_meta("managedFields", before),
        None => object.remove_meta("managedFields"),
    }
    attempt.ctx.warn(format!(
        ".metadata.managedFields was in an invalid state after admission; this could be caused by an outdated mutating \
         admission controller; please fix your requests: {error}"
    ));
    Ok(())
}

/// Reinvocation state, by hook index.
#[derive(Default)]
pub(super) struct Invoked {
    /// The configurations as of the first round.
    configurations: Option<Sources>,
    /// Hooks with `reinvocationPolicy: IfNeeded`, after which the object has not changed.
    waiting: Vec<usize>,
    /// Hooks to call again.
    reinvoke: Vec<usize>,
    /// The object at the end of the first round, if any hook is waiting.
    output: Value,
}

/// Calls all hooks. The second round calls only those that request reinvocation and after which the object changed.
async fn call_mutating_hooks(
    attempt: &Attempt<'_>,
    object: &mut Value,
    reinvocation: &mut Reinvocation,
) -> Result<(), Status> {
    let chain = &attempt.chain;
    let is_second = reinvocation.is_second;
    let invoked = &mut reinvocation.hooks;
    let current = || [chain.manifests.mutating_webhooks.get(), chain.webhooks.mutating.get(&*chain.store)];
    let configurations = invoked.configurations.get_or_insert_with(current).clone();
    let resources = equivalents(attempt);
    if is_second && invoked.output != *object {
        invoked.reinvoke.append(&mut invoked.waiting);
    }
    for (index, hook) in hooks_of(&configurations).iter().enumerate() {
        if is_second && !invoked.reinvoke.contains(&index) {
            continue;
        }
        let position = (usize::from(is_second), index);
        let Some(changed) = invoke_mutating_hook(attempt, hook, position, object, &resources).await? else { continue };
        if changed {
            reinvocation.changed = true;
            invoked.reinvoke.append(&mut invoked.waiting);
        }
        if hook.0.is_reinvoked() {
            invoked.waiting.push(index);
        }
    }
    if !is_second && !invoked.waiting.is_empty() {
        invoked.output = object.clone();
    }
    Ok(())
}

/// Returns whether the hook changed the object, or `None` if it did not match. Records the result as an audit
/// annotation.
async fn invoke_mutating_hook(
    attempt: &Attempt<'_>,
    (hook, compiled_hook): &(AdmissionWebhook<'_>, &CompiledHook),
    (round, index): (usize, usize),
    object: &mut Value,
    resources: &[Arc<Resource>],
) -> Result<Option<bool>, Status> {
    let Some(matched) = matched(attempt, (hook, compiled_hook), object, resources).await? else { return Ok(None) };
    let audit_key = format!("mutation.webhook.admission.k8s.io/round_{round}_index_{index}");
    let mutated = call_and_patch(
        attempt,
        hook,
        compiled_hook,
        &audit_key,
        object,
        resource_for(attempt, resources, &matched.gvr),
    )
    .await;
    let annotation = json!({"configuration": compiled_hook.configuration, "webhook": hook.name(), "mutated": matches!(mutated, Ok(true))});
    attempt.ctx.annotate(&audit_key, &annotation.to_string());
    mutated.map(Some)
}

/// Decodes a base64 JSON patch. Go encodes an empty patch as `null`.
fn decode_patch(text: &str) -> Option<Value> {
    let bytes = base64::engine::general_purpose::STANDARD.decode(text).ok()?;
    match coracle_json::from_slice(&bytes).ok()? {
        Value::Null => Some(json!([])),
        patch => patch.as_array()?.iter().all(Value::is_object).then_some(patch),
    }
}

async fn call_and_patch(
    attempt: &Attempt<'_>,
    hook: &AdmissionWebhook<'_>,
    compiled_hook: &CompiledHook,
    audit_key: &str,
    object: &mut Value,
    resource: &Resource,
) -> Result<bool, Status> {
    let response = match call_and_record(attempt, (hook, compiled_hook), resource, object, true).await {
        Ok(response) => response,
        Err(failure) => return apply_failure_policy(attempt, hook, audit_key, failure).map(|()| false),
    };
    let Some(patch) = response.patch else { return Ok(false) };
    let Some(patch) = decode_patch(&patch) else {
        let message = "received undecodable patch in webhook response".to_owned();
        return apply_failure_policy(attempt, hook, audit_key, Failure::Call(message)).map(|()| false);
    };
    if patch.as_array().is_some_and(Vec::is_empty) {
        return Ok(false);
    }
    if !object.is_object() {
        return Err(Status::internal(format!(
            "admission webhook {:?} attempted to modify the object, which is not supported for this operation",
            hook.name()
        )));
    }
    if attempt.ctx.audit.logs_requests() {
        let annotation = json!({"configuration": compiled_hook.configuration, "webhook": hook.name(), "patch": patch, "patchType": "JSONPatch"});
        let key = audit_key.strip_prefix("mutation.").unwrap_or(audit_key);
        attempt.ctx.annotate(&format!("patch.{key}"), &annotation.to_string());
    }
    let versioned = converted(&attempt.chain.storage, &attempt.target.resource, resource, object).await?;
    let patched = json_patch(versioned.into_owned(), &patch).map_err(Status::internal)?;
    let patched = decode_patched(attempt, resource, patched).await?;
    let changed = patched != *object;
    *object = patched;
    Ok(changed)
}

/// Decodes a patched object as if a client had sent it: unknown fields are pruned and defaults applied.
async fn decode_patched(attempt: &Attempt<'_>, resource: &Resource, mut patched: Value) -> Result<Value, Status> {
    use coracle_api_meta::object::ObjectExt;
    if !matches!(attempt.subresource, "" | "status") && patched.gvk().as_ref() != Some(resource.gvk()) {
        return Ok(patched);
    }
    let target = &attempt.target.resource;
    let resource: &Resource = match resource.compiled().filter(|_| resource.gvr() != target.gvr()) {
        // Convert back first: the hook's version may lack fields of the request's version.
        Some(compiled) => {
            compiled.default(&mut patched);
            patched = converted(&attempt.chain.storage, resource, target, &patched).await?.into_owned();
            target
        }
        None => resource,
    };
    let custom = resource.compiled();
    let bytes = patched.to_string();
    let validation = FieldValidation::Ignore;
    let decoded = objects::decode(
        attempt.ctx,
        attempt.chain.storage.version(),
        "application/json",
        bytes.as_bytes(),
        resource.gvk(),
        custom,
        validation,
    );
    let mut decoded = decoded.map_err(|status| Status::internal(status.message))?;
    objects::default(resource, &mut decoded);
    Ok(converted(&attempt.chain.storage, resource, target, &decoded).await?.into_owned())
}

/// Calls all matching validating hooks. The first rejection in configuration order wins.
pub(super) async fn validate(attempt: &Attempt<'_>, object: &Value) -> Result<(), Status> {
    let chain = &attempt.chain;
    let configurations = [chain.manifests.validating_webhooks.get(), chain.webhooks.validating.get(&*chain.store)];
    let resources = equivalents(attempt);
    let mut matching = Vec::new();
    for (index, (hook, compiled_hook)) in hooks_of(&configurations).into_iter().enumerate() {
        if let Some(matched) = matched(attempt, (&hook, compiled_hook), object, &resources).await? {
            let audit_key = format!("validating.webhook.admission.k8s.io/round_0_index_{index}");
            matching.push((audit_key, hook, compiled_hook, matched));
        }
    }
    let calls = matching.iter().map(|(audit_key, hook, compiled_hook, matched)| async {
        let resource = resource_for(attempt, &resources, &matched.gvr);
        match call_and_record(attempt, (hook, *compiled_hook), resource, object, false).await {
            Ok(_) => Ok(()),
            Err(failure) => apply_failure_policy(attempt, hook, audit_key, failure),
        }
    });
    join_all(calls).await.into_iter().collect()
}
