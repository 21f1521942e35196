//! Admission by webhooks: mutating ones one after the other, validating ones at once.
//! Source: `k8s.io/apiserver/pkg/admission/plugin/webhook/{mutating,validating}`.

use std::borrow::Cow;
use std::sync::Arc;
use std::time::Duration;

use base64::Engine;
use coracle_api_access::admission::Request;
use coracle_api_access::admission::webhook::{self, Hook, Matched};
use coracle_api_merge::{json_patch, validate_managed_fields};
use coracle_api_meta::{Gvr, Status, Value};
use coracle_api_policy::{Conditions, Query, Request as PolicyRequest, Verdict};
use coracle_json::json;
use futures::future::join_all;

use super::policies::Facts;
use super::{Rounds, View, options, with_request};
use crate::derived::Derived;
use crate::http::authz::objects as stored;
use crate::http::limits;
use crate::http::metrics::histogram::label;
use crate::outgoing;
use crate::registry::admit::Attempt;
use crate::registry::options::FieldValidation;
use crate::registry::resources::Resource;
use crate::registry::{conversion, objects};
use crate::server::Server;
use crate::time;

pub(super) const MUTATING: &str = "admissionregistration.k8s.io/mutatingwebhookconfigurations";
pub(super) const VALIDATING: &str = "admissionregistration.k8s.io/validatingwebhookconfigurations";

/// Why a hook gave no answer that counts.
enum Failure {
    /// It refuses, or what it did is an error whatever its policy.
    Refused(Box<Status>),
    /// It could not be asked; its policy decides.
    Call(String),
}

impl From<Status> for Failure {
    fn from(status: Status) -> Self {
        Self::Refused(Box::new(status))
    }
}

/// Configurations of one kind, and what was compiled of their hooks, in the order of all hooks.
pub(crate) struct Configurations {
    objects: Vec<Value>,
    known: Vec<Known>,
}

struct Known {
    configuration: String,
    /// `None` without conditions; otherwise what they are, or why they do not compile.
    conditions: Option<Result<Conditions, String>>,
}

/// All configurations, read anew when one changes.
pub(crate) struct Webhooks {
    mutating: Derived<Configurations>,
    validating: Derived<Configurations>,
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
        let known = objects.iter().flat_map(|object| {
            webhook::hooks(object).map(|hook| Known {
                configuration: object.name().to_owned(),
                conditions: hook
                    .match_conditions()
                    .map(|own| Conditions::compile(own).map_err(|(_, why)| why.to_string())),
            })
        });
        Self { known: known.collect(), objects }
    }

    /// The hooks, each with what is known of it.
    fn hooks(&self) -> Vec<(Hook<'_>, &Known)> {
        self.objects.iter().flat_map(webhook::hooks).zip(&self.known).collect()
    }
}

/// The rows that serve the same objects, and the subresource that is written.
pub(super) fn equivalents(attempt: &Attempt<'_>) -> Vec<Arc<Resource>> {
    let (own, part) = (&attempt.target.resource, attempt.subresource);
    let serves = |row: &&Arc<Resource>| {
        row.stored && row.collection == own.collection && (part.is_empty() || row.subresource(part).is_some())
    };
    attempt.ctx.server.resources().all().iter().filter(serves).cloned().collect()
}

async fn matched(
    attempt: &Attempt<'_>,
    (hook, known): (&Hook<'_>, &Known),
    object: &Value,
    rows: &[Arc<Resource>],
) -> Result<Option<Matched>, Status> {
    let gvrs: Vec<Gvr> = rows.iter().map(|row| row.gvr().clone()).collect();
    let matches = |request: &Request<'_>| webhook::matches(hook, request, object, &gvrs, &View(attempt.ctx));
    let Some(matched) = with_request(attempt, matches)? else { return Ok(None) };
    let Some(conditions) = &known.conditions else { return Ok(Some(matched)) };
    // Conditions are about the version that the hook names, as else another version would lead past it.
    let row = row(attempt, rows, &matched.gvr);
    let facts = Facts::of_version(attempt, row).await?;
    let object = converted(&attempt.ctx.server, &attempt.target.resource, row, object).await?;
    Ok(conditions_hold(attempt, hook, conditions, &facts, &object)?.then_some(matched))
}

/// Whether the match conditions of a hook hold. Source: `webhook/matchconditions/matcher.go`.
fn conditions_hold(
    attempt: &Attempt<'_>,
    hook: &Hook<'_>,
    conditions: &Result<Conditions, String>,
    facts: &Facts,
    object: &Value,
) -> Result<bool, Status> {
    let failed = |why: String| {
        if hook.ignores_failures() { Ok(false) } else { Err(attempt.forbidden(&why)) }
    };
    let compiled = match conditions {
        Ok(compiled) => compiled,
        Err(error) => return failed(error.clone()),
    };
    let ask = |query: &Query| facts.answer(attempt, query);
    let request = PolicyRequest { ask: Some(&ask), namespace_object: None, ..facts.request(attempt, Some(object)) };
    match compiled.evaluate(&request) {
        Verdict::Match => Ok(true),
        Verdict::Skip => Ok(false),
        Verdict::Failed(why) => failed(why),
    }
}

/// The row whose form of the object a hook sees.
fn row<'a>(attempt: &'a Attempt<'_>, rows: &'a [Arc<Resource>], gvr: &Gvr) -> &'a Arc<Resource> {
    rows.iter().find(|row| row.gvr() == gvr).unwrap_or(&attempt.target.resource)
}

/// An object of the version of one row in that of another.
pub(super) async fn converted<'a>(
    server: &Server,
    from: &Resource,
    to: &Resource,
    object: &'a Value,
) -> Result<Cow<'a, Value>, Status> {
    use coracle_api_meta::object::ObjectExt;
    // Subresources may have a kind of their own, which is the same for all versions.
    if from.gvr() == to.gvr() || object.gvk().as_ref() != Some(from.gvk()) {
        return Ok(Cow::Borrowed(object));
    }
    let mut object = object.clone();
    if from.custom.is_some() {
        return conversion::between(server, from, to, object).await.map(Cow::Owned);
    }
    objects::to_stored(from, &mut object);
    objects::to_served(to, &mut object);
    Ok(Cow::Owned(object))
}

/// Asks one hook.
async fn ask(
    attempt: &Attempt<'_>,
    hook: &Hook<'_>,
    row: &Resource,
    object: &Value,
    mutating: bool,
) -> Result<webhook::Answer, Failure> {
    let begun = std::time::Instant::now();
    let answer = call(attempt, hook, row, object, mutating).await;
    count(attempt, hook, if mutating { "admit" } else { "validating" }, begun.elapsed(), answer.as_ref().err());
    answer
}

/// Source: `k8s.io/apiserver/pkg/admission/metrics`.
fn count(attempt: &Attempt<'_>, hook: &Hook<'_>, kind: &str, took: Duration, failure: Option<&Failure>) {
    let metrics = &attempt.ctx.server.metrics;
    let passes = failure.is_none_or(|failure| matches!(failure, Failure::Call(_)) && hook.ignores_failures());
    let (code, error) = match failure {
        None => (200, ""),
        Some(Failure::Refused(status)) => (status.code, "no_error"),
        Some(Failure::Call(_)) => (500, "calling_webhook_error"),
    };
    let (name, operation) = (label(hook.name()), attempt.operation.as_str());
    let own = format!("name=\"{name}\",operation=\"{operation}\",rejected=\"{}\",type=\"{kind}\"", !passes);
    metrics.webhook_requests.add(format!("code=\"{code}\",{own}"));
    metrics.webhook_times.took(own, took);
    if !passes {
        metrics.webhook_rejections.add(format!(
            "error_type=\"{error}\",name=\"{name}\",operation=\"{operation}\",rejection_code=\"{code}\",type=\"{kind}\""
        ));
    } else if failure.is_some() {
        metrics.webhook_fail_opens.add(format!("name=\"{name}\",type=\"{kind}\""));
    }
}

async fn call(
    attempt: &Attempt<'_>,
    hook: &Hook<'_>,
    row: &Resource,
    object: &Value,
    mutating: bool,
) -> Result<webhook::Answer, Failure> {
    if attempt.dry_run && !hook.is_free_of_side_effects() {
        return Err(webhook::no_dry_run(hook.name()).into());
    }
    let Some(version) = hook.review_version() else {
        return Err(Failure::Call(
            "could not create admission objects: webhook does not accept known AdmissionReview versions (v1, v1beta1)"
                .to_owned(),
        ));
    };
    let resource = &attempt.target.resource;
    let (uid, gvr, gvk) = (time::uid(), row.gvr(), row.gvk());
    let server = &attempt.ctx.server;
    // Subresources of their own kind, and connections, are not of the resource's kind.
    let kind_of = |object: &Value| {
        use coracle_api_meta::object::ObjectExt;
        object.gvk().filter(|_| !attempt.subresource.is_empty())
    };
    let request_kind = kind_of(object).unwrap_or_else(|| resource.gvk().clone());
    let nothing = Value::Null;
    let old = converted(server, resource, row, attempt.old.unwrap_or(&nothing)).await?;
    let object = converted(server, resource, row, object).await?;
    let gvk = kind_of(&object).unwrap_or_else(|| gvk.clone());
    let asked = webhook::Asked {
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
    let review = with_request(attempt, |request: &Request<'_>| webhook::review(request, &asked));
    let admission = &attempt.ctx.server.config.access.admission;
    let users = if mutating { &admission.mutating_users } else { &admission.validating_users };
    let client = outgoing::Hook::read(hook.client_config()).map_err(Failure::Call)?.by(users);
    let timeout = Duration::from_secs(hook.timeout_seconds()).min(limits::time_left(attempt.ctx));
    let call = attempt.ctx.server.outgoing.call_hook(&client, &review, timeout, true);
    let answer = call.await.map_err(|why| Failure::Call(format!("failed to call webhook: {why}")))?;
    let answer = webhook::read(&answer, &uid, version, mutating)
        .map_err(|why| Failure::Call(format!("received invalid webhook response: {why}")))?;
    for warning in answer.warnings.iter().filter(|text| !text.is_empty() && !text.contains(char::is_control)) {
        attempt.ctx.warn(warning.as_str());
    }
    for (key, value) in &answer.annotations {
        attempt.ctx.annotate(&format!("{}/{key}", hook.name()), value);
    }
    if answer.allowed { Ok(answer) } else { Err(webhook::denied(hook.name(), &answer.status).into()) }
}

/// What becomes of a failure by the hook's policy.
fn settle(attempt: &Attempt<'_>, hook: &Hook<'_>, place: &str, failure: Failure) -> Result<(), Status> {
    match failure {
        Failure::Refused(status) => Err(*status),
        // Nobody waits for the other hooks any more.
        Failure::Call(_) if hook.ignores_failures() && limits::time_left(attempt.ctx).is_zero() => {
            Err(Status::timeout("request did not complete within requested timeout"))
        }
        Failure::Call(why) if hook.ignores_failures() => {
            attempt.ctx.annotate(&format!("failed-open.{place}"), hook.name());
            tracing::warn!(webhook = hook.name(), why, "webhook failed, which its policy ignores");
            Ok(())
        }
        Failure::Call(why) => Err(Status::internal(format!("failed calling webhook {:?}: {why}", hook.name()))),
    }
}

/// Lets hooks change the object. Who owns its fields stays as it was if they spoil that.
/// Source: `endpoints/handlers/fieldmanager/admission.go`.
pub(super) async fn mutate(attempt: &Attempt<'_>, object: &mut Value, rounds: &mut Rounds) -> Result<(), Status> {
    use coracle_api_meta::object::ObjectExt;
    const OWNERS: [&str; 2] = ["metadata", "managedFields"];
    let before = object.at(&OWNERS).cloned();
    mutate_by_all(attempt, object, rounds).await?;
    let after = object.at(&OWNERS).filter(|after| before.as_ref() != Some(*after));
    let Some(why) = after.and_then(|after| validate_managed_fields(after).err()) else { return Ok(()) };
    match before {
        Some(before) => object.set_meta("managedFields", before),
        None => object.remove_meta("managedFields"),
    }
    attempt.ctx.warn(format!(
        ".metadata.managedFields was in an invalid state after admission; this could be caused by an outdated mutating \
         admission controller; please fix your requests: {why}"
    ));
    Ok(())
}

/// Who was asked, by the places of the hooks.
#[derive(Default)]
pub(super) struct Invoked {
    /// As they were in the first round.
    configurations: Option<Arc<Configurations>>,
    /// Those that want to see later changes, of which there are none yet.
    waiting: Vec<usize>,
    /// Those that are asked again.
    again: Vec<usize>,
    /// What the first round left to those that wait.
    output: Value,
}

/// Asks all hooks; in the second round those that want it and that others changed the object after.
async fn mutate_by_all(attempt: &Attempt<'_>, object: &mut Value, rounds: &mut Rounds) -> Result<(), Status> {
    let server = &attempt.ctx.server;
    let (is_second, invoked) = (rounds.is_second, &mut rounds.hooks);
    let configurations = invoked.configurations.get_or_insert_with(|| server.webhooks.mutating.get(&*server.store));
    let configurations = Arc::clone(configurations);
    let rows = equivalents(attempt);
    if is_second && invoked.output != *object {
        invoked.again.append(&mut invoked.waiting);
    }
    for (index, hook) in configurations.hooks().iter().enumerate() {
        if is_second && !invoked.again.contains(&index) {
            continue;
        }
        let place = (usize::from(is_second), index);
        let Some(changed) = mutate_once(attempt, hook, place, object, &rows).await? else { continue };
        if changed {
            rounds.changed = true;
            invoked.again.append(&mut invoked.waiting);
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

/// Whether the object changed, or `None` when the hook was not asked. What was done is told to the audit log.
async fn mutate_once(
    attempt: &Attempt<'_>,
    (hook, known): &(Hook<'_>, &Known),
    (round, index): (usize, usize),
    object: &mut Value,
    rows: &[Arc<Resource>],
) -> Result<Option<bool>, Status> {
    let Some(matched) = matched(attempt, (hook, known), object, rows).await? else { return Ok(None) };
    let place = format!("mutation.webhook.admission.k8s.io/round_{round}_index_{index}");
    let mutated = mutate_by(attempt, hook, known, &place, object, row(attempt, rows, &matched.gvr)).await;
    let note =
        json!({"configuration": known.configuration, "webhook": hook.name(), "mutated": matches!(mutated, Ok(true))});
    attempt.ctx.annotate(&place, &note.to_string());
    mutated.map(Some)
}

/// A list of operations, out of base64. Go writes `null` for one that nothing was put into.
fn decode_patch(text: &str) -> Option<Value> {
    let bytes = base64::engine::general_purpose::STANDARD.decode(text).ok()?;
    match coracle_json::from_slice(&bytes).ok()? {
        Value::Null => Some(json!([])),
        patch => patch.as_array()?.iter().all(Value::is_object).then_some(patch),
    }
}

async fn mutate_by(
    attempt: &Attempt<'_>,
    hook: &Hook<'_>,
    known: &Known,
    place: &str,
    object: &mut Value,
    row: &Resource,
) -> Result<bool, Status> {
    let answer = match ask(attempt, hook, row, object, true).await {
        Ok(answer) => answer,
        Err(failure) => return settle(attempt, hook, place, failure).map(|()| false),
    };
    let Some(patch) = answer.patch else { return Ok(false) };
    let Some(patch) = decode_patch(&patch) else {
        let why = "received undecodable patch in webhook response".to_owned();
        return settle(attempt, hook, place, Failure::Call(why)).map(|()| false);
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
    if attempt.ctx.trail.shows_requests() {
        let note = json!({"configuration": known.configuration, "webhook": hook.name(), "patch": patch, "patchType": "JSONPatch"});
        let key = place.strip_prefix("mutation.").unwrap_or(place);
        attempt.ctx.annotate(&format!("patch.{key}"), &note.to_string());
    }
    let seen = converted(&attempt.ctx.server, &attempt.target.resource, row, object).await?;
    let patched = json_patch(seen.into_owned(), &patch).map_err(Status::internal)?;
    let patched = read_again(attempt, row, patched).await?;
    let changed = patched != *object;
    *object = patched;
    Ok(changed)
}

/// A patched object as if a client had sent it: without fields that the kind has not, with defaults.
async fn read_again(attempt: &Attempt<'_>, row: &Resource, mut patched: Value) -> Result<Value, Status> {
    use coracle_api_meta::object::ObjectExt;
    if !matches!(attempt.subresource, "" | "status") && patched.gvk().as_ref() != Some(row.gvk()) {
        return Ok(patched);
    }
    let target = &attempt.target.resource;
    let row: &Resource = match row.compiled().filter(|_| row.gvr() != target.gvr()) {
        // The version that the hook wants may not know all fields of the one that the client wrote in.
        Some(compiled) => {
            compiled.default(&mut patched);
            patched = converted(&attempt.ctx.server, row, target, &patched).await?.into_owned();
            target
        }
        None => row,
    };
    let custom = row.compiled();
    let bytes = patched.to_string();
    let validation = FieldValidation::Ignore;
    let read = objects::decode(attempt.ctx, "application/json", bytes.as_bytes(), row.gvk(), custom, validation);
    let mut read = read.map_err(|status| Status::internal(status.message))?;
    objects::default(row, &mut read);
    Ok(converted(&attempt.ctx.server, row, target, &read).await?.into_owned())
}

/// Asks all validating hooks; the first refusal in their order counts.
pub(super) async fn validate(attempt: &Attempt<'_>, object: &Value) -> Result<(), Status> {
    let store = &*attempt.ctx.server.store;
    let configurations = attempt.ctx.server.webhooks.validating.get(store);
    let rows = equivalents(attempt);
    let mut asked = Vec::new();
    for (index, (hook, known)) in configurations.hooks().into_iter().enumerate() {
        if let Some(matched) = matched(attempt, (&hook, known), object, &rows).await? {
            asked.push((format!("validating.webhook.admission.k8s.io/round_0_index_{index}"), hook, matched));
        }
    }
    let calls = asked.iter().map(|(place, hook, matched)| async {
        let row = row(attempt, &rows, &matched.gvr);
        match ask(attempt, hook, row, object, false).await {
            Ok(_) => Ok(()),
            Err(failure) => settle(attempt, hook, place, failure),
        }
    });
    join_all(calls).await.into_iter().collect()
}
