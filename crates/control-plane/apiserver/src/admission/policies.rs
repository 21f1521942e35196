//! ValidatingAdmissionPolicy and MutatingAdmissionPolicy: finds the policies, bindings and parameters that a write meets, and
//! acts on what `api-policy` decides. Source: `k8s.io/apiserver/pkg/admission/plugin/policy`.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use coracle_api_access::Attributes;
use coracle_api_access::admission::Lookup;
use coracle_api_meta::object::ObjectExt;
use coracle_api_meta::{Cause, GroupVersion, Gvk, Gvr, LabelSelector, Status, Value};
use coracle_api_policy::{
    Action, Answer, Decision, MutatingPolicy, Outcome, Query, Request, ValidatingPolicy, denial as denial_of,
    device_errors, expression_errors, matching, warning_of,
};
use coracle_api_schema::{Limits, builtin, decode_value};
use coracle_json::json;
use coracle_store::{Entry, Store};
use sha2::{Digest, Sha256};

use super::webhooks::{converted, equivalents};
use super::{Rounds, View, entries, options};
use crate::cache::Cache;
use crate::derived::Derived;
use crate::http::authz::{Verdict, objects as stored, read_selectors};
use crate::registry::admit::{Attempt, Operation};
use crate::registry::resources::{Resource, item_name, item_name_of};
use crate::registry::{conversion, objects, storage};

const GROUP: &str = "admissionregistration.k8s.io";
const DEVICES: &str = "resource.k8s.io";
pub(super) const VALIDATING: &str = "admissionregistration.k8s.io/validatingadmissionpolicies";
const VALIDATING_BINDINGS: &str = "admissionregistration.k8s.io/validatingadmissionpolicybindings";
pub(super) const MUTATING: &str = "admissionregistration.k8s.io/mutatingadmissionpolicies";
const MUTATING_BINDINGS: &str = "admissionregistration.k8s.io/mutatingadmissionpolicybindings";
const VALIDATION_FAILURE: &str = "validation.policy.admission.k8s.io/validation_failure";

/// What a write is to policies, as far as it must be made for them.
pub(super) struct Facts {
    kind: Gvk,
    resource: Gvr,
    /// As the client asked, where that is another version.
    asked: Option<(Gvk, Gvr)>,
    namespace: Option<Arc<Value>>,
    options: Value,
    /// In the version that a policy names.
    old: Option<Value>,
    /// What expressions asked of `authorizer` so far. Source: `NewCachingAuthorizer`.
    answers: Arc<Mutex<HashMap<Query, Answer>>>,
}

impl Facts {
    pub(super) fn of(attempt: &Attempt<'_>) -> Self {
        let resource = &attempt.target.resource;
        let namespace = attempt.target.namespace.as_str();
        let within = !namespace.is_empty() && resource.plural != "namespaces";
        Self {
            kind: kind_of(resource, attempt.subresource),
            resource: resource.gvr().clone(),
            asked: None,
            namespace: within.then(|| View(attempt.ctx).find("", "namespaces", "", namespace)).flatten(),
            options: options(attempt),
            old: None,
            answers: Arc::default(),
        }
    }

    /// The same request as one about the version of `row`.
    pub(super) async fn of_version(attempt: &Attempt<'_>, row: &Resource) -> Result<Self, Status> {
        let own = Self::of(attempt);
        if row.gvr() == attempt.target.resource.gvr() {
            return Ok(own);
        }
        let old = match attempt.old {
            Some(old) => Some(converted(&attempt.ctx.server, &attempt.target.resource, row, old).await?.into_owned()),
            None => None,
        };
        let kind = kind_of(row, attempt.subresource);
        Ok(Self { kind, resource: row.gvr().clone(), asked: Some((own.kind, own.resource)), old, ..own })
    }

    /// Answers what expressions ask of `authorizer`, each question by one look at the authorizers.
    pub(super) fn answer(&self, attempt: &Attempt<'_>, query: &Query) -> Answer {
        let known = || self.answers.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(answer) = known().get(query) {
            return answer.clone();
        }
        let answer = asked(attempt, query);
        known().insert(query.clone(), answer.clone());
        answer
    }

    pub(super) fn request<'a>(&'a self, attempt: &'a Attempt<'_>, object: Option<&'a Value>) -> Request<'a> {
        Request {
            operation: attempt.operation.as_str(),
            kind: &self.kind,
            resource: &self.resource,
            asked: self.asked.as_ref().map(|(kind, resource)| (kind, resource)),
            subresource: attempt.subresource,
            namespace: namespace_of(attempt),
            name: attempt.name,
            object: object.filter(|object| !object.is_null()),
            old_object: self.old.as_ref().or(attempt.old),
            namespace_object: self.namespace.as_deref(),
            options: Some(&self.options).filter(|options| options.is_object()),
            dry_run: attempt.dry_run,
            user: &attempt.ctx.user,
            ask: None,
        }
    }
}

/// A namespace is in itself. Source: `ContextBasedNaming`, `createHandler`.
fn namespace_of<'a>(attempt: &'a Attempt<'_>) -> &'a str {
    if attempt.target.resource.is("", "namespaces") { attempt.name } else { &attempt.target.namespace }
}

/// The kind of what is sent to a resource or to a subresource of it.
fn kind_of(resource: &Resource, subresource: &str) -> Gvk {
    let Some(part) = resource.subresource(subresource).filter(|part| !part.kind.is_empty()) else {
        return resource.gvk().clone();
    };
    let version = GroupVersion::parse(&part.kind_group_version).filter(|own| !own.version.is_empty());
    let own = || GroupVersion::new(resource.group.clone(), &resource.version);
    let GroupVersion { group, version } = version.unwrap_or_else(own);
    Gvk { group, version, kind: part.kind.clone() }
}

fn asked(attempt: &Attempt<'_>, query: &Query) -> Answer {
    let account = query
        .service_account
        .as_ref()
        .map(|(namespace, name)| coracle_api_meta::UserInfo::service_account(namespace, name, ""));
    let selectors = read_selectors(&query.field_selector, &query.label_selector);
    let attributes = Attributes {
        user: account.as_ref().unwrap_or(&attempt.ctx.user),
        verb: &query.verb,
        group: &query.group,
        resource: &query.resource,
        subresource: &query.subresource,
        namespace: &query.namespace,
        name: &query.name,
        version: "*",
        path: (!query.path.is_empty()).then_some(query.path.as_str()),
        selectors: selectors.as_ref(),
    };
    match attempt.ctx.server.authorizer.decide_now(&*attempt.ctx.server.store, &attributes) {
        Verdict::Allow(reason) => Answer { allowed: true, reason, error: None },
        Verdict::Deny { reason, error } | Verdict::NoOpinion { reason, error } => {
            Answer { allowed: false, reason, error }
        }
    }
}

/// A policy as requests meet it: compiled once, with the bindings that name it.
pub(crate) struct Bound<P> {
    policy: Value,
    compiled: Arc<P>,
    bindings: Vec<Value>,
}

/// Compiled policies by UID and generation.
type Compiled<P> = Mutex<HashMap<(String, i64), Arc<P>>>;
/// Policies that are about to be stored, by a hash of what they say.
type Prepared<P> = Cache<[u8; 32], Arc<P>>;

const PREPARED_MAX: usize = 256;
/// Soon after its admission a policy is stored, or never.
const PREPARED_FOR: Duration = Duration::from_secs(60);

/// The policies of one kind, made anew when one of them or of their bindings changes. Who writes a policy has it compiled, which may
/// take seconds, and no write after that waits for it.
struct All<P> {
    bound: Derived<Vec<Bound<P>>>,
    prepared: Arc<Prepared<P>>,
    compile: fn(&Value) -> P,
}

impl<P: Send + Sync + 'static> All<P> {
    fn new(policies: &'static str, bindings: &'static str, compile: fn(&Value) -> P) -> Self {
        let prepared: Arc<Prepared<P>> = Arc::new(Cache::new(PREPARED_MAX));
        let (known, ready): (Compiled<P>, _) = (Mutex::default(), Arc::clone(&prepared));
        let bound = Derived::new(&[policies, bindings], move |store| {
            let mut known = known.lock().unwrap_or_else(PoisonError::into_inner);
            let mut policies = stored(store, policies);
            policies.sort_by(|a, b| a.name().cmp(b.name()));
            let bindings = stored(store, bindings);
            let bound: Vec<Bound<P>> = policies
                .into_iter()
                .map(|policy| {
                    let make = || ready.get(&hash_of(&policy)).unwrap_or_else(|| Arc::new(compile(&policy)));
                    let compiled = Arc::clone(known.entry(key_of(&policy)).or_insert_with(make));
                    let own = bindings.iter().filter(|binding| binding["spec"]["policyName"] == policy.name());
                    Bound { bindings: own.cloned().collect(), compiled, policy }
                })
                .collect();
            known.retain(|key, _| bound.iter().any(|own| key_of(&own.policy) == *key));
            bound
        });
        Self { bound, prepared, compile }
    }

    fn get(&self, store: &dyn Store) -> Arc<Vec<Bound<P>>> {
        self.bound.get(store)
    }

    fn prepare(&self, policy: &Value) {
        self.prepared.put(hash_of(policy), Arc::new((self.compile)(policy)), PREPARED_FOR);
    }
}

pub(crate) struct Policies {
    validating: All<ValidatingPolicy>,
    mutating: All<MutatingPolicy>,
}

impl Policies {
    pub(crate) fn new() -> Self {
        Self {
            validating: All::new(VALIDATING, VALIDATING_BINDINGS, ValidatingPolicy::compile),
            mutating: All::new(MUTATING, MUTATING_BINDINGS, MutatingPolicy::compile),
        }
    }

    /// Compiles what is stored already.
    pub(crate) fn read(&self, store: &dyn Store) {
        self.validating.get(store);
        self.mutating.get(store);
    }

    fn prepare(&self, kind: &str, policy: &Value) {
        match kind {
            "ValidatingAdmissionPolicy" => self.validating.prepare(policy),
            "MutatingAdmissionPolicy" => self.mutating.prepare(policy),
            _ => {}
        }
    }
}

fn hash_of(policy: &Value) -> [u8; 32] {
    Sha256::digest(policy["spec"].to_string()).into()
}

fn key_of(policy: &Value) -> (String, i64) {
    let generation = policy.at(&["metadata", "generation"]).and_then(Value::as_i64).unwrap_or_default();
    (policy.uid().to_owned(), generation)
}

/// The rows that serve the objects of a write, and their resources.
struct Rows(Vec<Arc<Resource>>, Vec<Gvr>);

impl Rows {
    fn of(attempt: &Attempt<'_>) -> Self {
        let rows = equivalents(attempt);
        let resources = rows.iter().map(|row| row.gvr().clone()).collect();
        Self(rows, resources)
    }

    /// The row that a policy means, with those of its bindings that match, whichever version that is; `None` when the request is
    /// not for the policy. Source: `policy/matching/matching.go`.
    fn meant<'a, P>(
        &self,
        attempt: &Attempt<'_>,
        own: &'a Bound<P>,
        request: &Request<'_>,
    ) -> Option<(Arc<Resource>, Vec<&'a Value>)> {
        let matched = matching::resources(&own.policy["spec"]["matchConstraints"], request, &self.1)?;
        let matches = |own: &&Value| matching::resources(&own["spec"]["matchResources"], request, &self.1).is_some();
        let bindings: Vec<&Value> = own.bindings.iter().filter(matches).collect();
        let row = self.0.iter().find(|row| row.gvr() == matched).unwrap_or(&attempt.target.resource);
        (!bindings.is_empty()).then(|| (Arc::clone(row), bindings))
    }
}

/// Has parameters converted that are stored in another version, where a webhook does that.
async fn warm_parameters(attempt: &Attempt<'_>, policy: &Value) -> Result<(), Status> {
    let kind = &policy["spec"]["paramKind"];
    let Some(version) = GroupVersion::parse(kind.str_at(&["apiVersion"])) else { return Ok(()) };
    let server = &attempt.ctx.server;
    let gvk = Gvk::new(version.group, version.version, kind.str_at(&["kind"]));
    let is_converted = |row: &Arc<Resource>| row.custom.as_ref().is_some_and(|own| own.definition.webhook.is_some());
    let Some(row) = server.resources().find_kind(&gvk).filter(is_converted) else { return Ok(()) };
    let entries = server.store.local_range(&row.collection, "");
    conversion::warm(server, &row, &entries).await
}

/// Whether parameters can be had. Where they cannot, a policy that ignores failures is passed over.
async fn has_parameters(attempt: &Attempt<'_>, policy: &Value) -> Result<bool, Status> {
    match warm_parameters(attempt, policy).await {
        Err(error) if policy["spec"]["failurePolicy"] == "Ignore" => {
            tracing::warn!(%error, policy = policy.name(), "convert the parameters of a policy");
            Ok(false)
        }
        other => other.map(|()| true),
    }
}

/// The parameters with which a binding runs its policy; a policy without `paramKind` runs once without.
fn parameters(attempt: &Attempt<'_>, policy: &Value, binding: &Value) -> Result<Vec<Option<Value>>, String> {
    let kind = &policy["spec"]["paramKind"];
    let reference = &binding["spec"]["paramRef"];
    if !kind.is_object() {
        return Ok(vec![None]);
    }
    if !reference.is_object() {
        return Ok(vec![None]);
    }
    let (api_version, name) = (kind.str_at(&["apiVersion"]), kind.str_at(&["kind"]));
    let version = GroupVersion::parse(api_version);
    let row = version.and_then(|gv| attempt.ctx.server.resources().find_kind(&Gvk::new(gv.group, gv.version, name)));
    let missing = || format!("failed to find resource referenced by paramKind: '{api_version}, Kind={name}'");
    let row = row.ok_or_else(missing)?;
    let own = reference.str_at(&["namespace"]);
    let namespace = match (row.namespaced, own, namespace_of(attempt)) {
        (false, "", _) => "",
        (false, ..) => {
            return Err("paramRef.namespace must not be provided for a cluster-scoped `paramKind`".to_owned());
        }
        (true, "", "") => {
            return Err(
                "cannot use namespaced paramRef in policy binding that matches cluster-scoped resources".to_owned()
            );
        }
        (true, "", sent) => sent,
        (true, own, _) => own,
    };
    // One that cannot be shown in this version is an error, and not missing.
    let read = |entry: &Arc<Entry>| storage::object(&row, entry).map_err(|error| error.message);
    let found = match reference["name"].as_str().filter(|name| !name.is_empty()) {
        Some(name) => {
            let entry = attempt.ctx.server.store.local_get(&storage::key(&row, &item_name(namespace, name)));
            entry.iter().map(read).collect::<Result<Vec<_>, _>>()?
        }
        None => {
            let selector = LabelSelector::from_value(&reference["selector"]).map_err(|error| error.to_string())?;
            let all = entries(attempt.ctx, &row, namespace);
            let mut all = all.iter().map(read).collect::<Result<Vec<_>, _>>()?;
            all.retain(|object| selector.matches(object.labels()));
            all
        }
    };
    if found.is_empty() && reference["parameterNotFoundAction"] != "Allow" {
        return Err("no params found for policy binding with `Deny` parameterNotFoundAction".to_owned());
    }
    Ok(found.into_iter().map(Some).collect())
}

/// The Status of a denied write.
fn denied(attempt: &Attempt<'_>, message: String, reason: &str) -> Status {
    let mut status = attempt.forbidden(&message);
    let reason = if reason.is_empty() { "Invalid" } else { reason };
    status.code = match reason {
        "Unauthorized" => 401,
        "Forbidden" => 403,
        "RequestEntityTooLarge" => 413,
        _ => 422,
    };
    reason.clone_into(&mut status.reason);
    if let Some(details) = &mut status.details {
        details.causes.push(Cause { message, ..Cause::default() });
    }
    status
}

/// Holds a write against the validating policies.
pub(super) async fn validate(attempt: &Attempt<'_>, object: &Value) -> Result<(), Status> {
    let store = &*attempt.ctx.server.store;
    let facts = Facts::of(attempt);
    if matching::is_exempt(&facts.request(attempt, Some(object))) {
        return Ok(());
    }
    let (policies, rows) = (attempt.ctx.server.policies.validating.get(store), Rows::of(attempt));
    let target = &attempt.target.resource;
    let mut annotations: BTreeMap<String, Vec<String>> = BTreeMap::new();
    let mut denial = Ok(());
    for own in policies.iter() {
        let Some((row, bindings)) = rows.meant(attempt, own, &facts.request(attempt, Some(object))) else { continue };
        if !has_parameters(attempt, &own.policy).await? {
            continue;
        }
        let found = if row.gvr() == target.gvr() {
            hold(attempt, &facts, (own, bindings.as_slice()), object, &mut annotations)
        } else {
            let facts = Facts { answers: Arc::clone(&facts.answers), ..Facts::of_version(attempt, &row).await? };
            let object = converted(&attempt.ctx.server, target, &row, object).await?;
            hold(attempt, &facts, (own, bindings.as_slice()), &object, &mut annotations)
        };
        denial = denial.and(found);
    }
    for (key, values) in annotations {
        attempt.ctx.annotate(&key, &values.join(", "));
    }
    denial
}

/// Holds a write against one policy with those of its bindings that match.
fn hold(
    attempt: &Attempt<'_>,
    facts: &Facts,
    (own, bindings): (&Bound<ValidatingPolicy>, &[&Value]),
    object: &Value,
    annotations: &mut BTreeMap<String, Vec<String>>,
) -> Result<(), Status> {
    let ask = |query: &Query| facts.answer(attempt, query);
    let request = Request { ask: Some(&ask), ..facts.request(attempt, Some(object)) };
    let mut denial = Ok(());
    let refused = |binding: &Value, decision: &Decision| {
        let message = denial_of(own.policy.name(), binding.name(), decision);
        Err(denied(attempt, message, &decision.reason))
    };
    for binding in bindings {
        let found = match parameters(attempt, &own.policy, binding) {
            Ok(found) => found,
            Err(_) if own.policy["spec"]["failurePolicy"] == "Ignore" => continue,
            // Denied, whatever the binding does with decisions.
            Err(error) => {
                let message = format!("failed to configure binding: {error}");
                denial = denial.and(refused(binding, &Decision { index: 0, message, reason: String::new() }));
                continue;
            }
        };
        let outcome = decide(own, &found, &request, annotations);
        if let Some(decision) = act(attempt, &own.policy, binding, &outcome.decisions).or(outcome.failures.first()) {
            denial = denial.and(refused(binding, decision));
        }
    }
    denial
}

/// What a policy says of a request with the parameters of one binding.
fn decide(
    own: &Bound<ValidatingPolicy>,
    parameters: &[Option<Value>],
    request: &Request<'_>,
    annotations: &mut BTreeMap<String, Vec<String>>,
) -> Outcome {
    let mut all = Outcome::default();
    for params in parameters {
        let outcome = own.compiled.evaluate(request, params.as_ref());
        all.decisions.extend(outcome.decisions);
        all.failures.extend(outcome.failures);
        for (key, value) in outcome.annotations {
            let values = annotations.entry(format!("{}/{key}", own.policy.name())).or_default();
            if !values.contains(&value) {
                values.push(value);
            }
        }
    }
    all
}

/// Whether the expressions of a policy, of a webhook configuration or of a choice of devices compile that is written.
pub(super) fn compiles(attempt: &Attempt<'_>, object: &Value) -> Result<(), Status> {
    let resource = &attempt.target.resource;
    if !matches!(&*resource.group, GROUP | DEVICES) || !attempt.subresource.is_empty() || object.is_null() {
        return Ok(());
    }
    let errors_of = |object: &Value| match &*resource.group {
        GROUP => expression_errors(&resource.kind, object),
        _ => device_errors(object),
    };
    let known: Vec<_> = attempt.old.map(errors_of).unwrap_or_default();
    let mut errors = errors_of(object);
    // What was stored with an error may stay.
    errors.retain(|error| !known.contains(error));
    if !errors.is_empty() {
        return Err(Status::invalid(resource.gvk(), attempt.name, &errors));
    }
    let is_new = attempt.old.is_none_or(|old| old.get("spec") != object.get("spec"));
    if is_new && !attempt.dry_run && &*resource.group == GROUP {
        // As it will be stored.
        let mut policy = object.clone();
        objects::drop_empty_lists(resource, &mut policy);
        attempt.ctx.server.policies.prepare(&resource.kind, &policy);
    }
    Ok(())
}

/// Warns and notes, as the binding says, and gives back the decision by which it denies.
fn act<'a>(attempt: &Attempt<'_>, policy: &Value, binding: &Value, decisions: &'a [Decision]) -> Option<&'a Decision> {
    let actions = Action::of(binding);
    for decision in decisions {
        if actions.contains(&Action::Warn) {
            attempt.ctx.warn(warning_of(policy.name(), binding.name(), decision));
        }
    }
    if actions.contains(&Action::Audit) && !decisions.is_empty() {
        let failures: Vec<Value> = decisions
            .iter()
            .map(|decision| {
                json!({"message": decision.message, "policy": policy.name(), "binding": binding.name(),
                    "expressionIndex": decision.index, "validationActions": binding["spec"]["validationActions"]})
            })
            .collect();
        attempt.ctx.annotate(VALIDATION_FAILURE, &Value::from(failures).to_string());
    }
    decisions.first().filter(|_| actions.contains(&Action::Deny))
}

/// What had a say and wants a second one: policies, each with a binding and the place of a parameter. Source: `keyFor`.
pub(super) type Waiting = HashSet<[String; 3]>;

/// Lets the mutating policies change an object; in the second round those that want it and had a say in the first. Upstream does
/// not look whether others changed the object after them.
pub(super) async fn mutate(attempt: &Attempt<'_>, object: &mut Value, rounds: &mut Rounds) -> Result<(), Status> {
    let store = &*attempt.ctx.server.store;
    let writes = matches!(attempt.operation, Operation::Create | Operation::Update);
    if !writes {
        return Ok(());
    }
    let facts = Facts::of(attempt);
    if matching::is_exempt(&facts.request(attempt, Some(object))) {
        return Ok(());
    }
    let (all, rows) = (attempt.ctx.server.policies.mutating.get(store), Rows::of(attempt));
    let mut policies = Vec::new();
    for own in all.iter() {
        if let Some((row, bindings)) = rows.meant(attempt, own, &facts.request(attempt, Some(object))) {
            policies.push((own, row, bindings));
        }
    }
    for (own, row, bindings) in policies {
        if rounds.is_second && !own.compiled.reinvoke {
            continue;
        }
        if !has_parameters(attempt, &own.policy).await? {
            continue;
        }
        let before = object.clone();
        let applies = mutate_by(attempt, &facts, (own, bindings.as_slice()), &row, object, rounds).await?;
        rounds.changed |= applies && *object != before;
    }
    Ok(())
}

/// Lets one policy change an object in the version that it means, `row`, and says whether its conditions hold.
async fn mutate_by(
    attempt: &Attempt<'_>,
    facts: &Facts,
    (own, bindings): (&Bound<MutatingPolicy>, &[&Value]),
    row: &Resource,
    object: &mut Value,
    rounds: &mut Rounds,
) -> Result<bool, Status> {
    let (server, target) = (&attempt.ctx.server, &attempt.target.resource);
    let applies;
    if row.gvr() == target.gvr() {
        applies = change_all(attempt, facts, (own, bindings), target, object, rounds)?;
    } else {
        let facts = Facts { answers: Arc::clone(&facts.answers), ..Facts::of_version(attempt, row).await? };
        let mut meant = converted(server, target, row, object).await?.into_owned();
        let before = meant.clone();
        applies = change_all(attempt, &facts, (own, bindings), row, &mut meant, rounds)?;
        if meant != before {
            objects::default(row, &mut meant);
            *object = converted(server, row, target, &meant).await?.into_owned();
        }
    }
    // What is sent to a subresource may be of another kind, which has not these defaults.
    if applies && object.kind() == target.kind {
        // Not before: the version that the policy means may not know all fields of this one.
        if let Some(compiled) = target.compiled() {
            compiled.admit(object).map_err(Status::internal)?;
        }
        objects::default(target, object);
    }
    Ok(applies)
}

/// Lets one policy with those of its bindings that match change an object in the version of `row`.
fn change_all(
    attempt: &Attempt<'_>,
    facts: &Facts,
    (own, bindings): (&Bound<MutatingPolicy>, &[&Value]),
    row: &Resource,
    object: &mut Value,
    rounds: &mut Rounds,
) -> Result<bool, Status> {
    let mut applies = false;
    for &binding in bindings {
        applies |= change(attempt, facts, (own, binding), row, object, rounds)?;
    }
    Ok(applies)
}

fn change(
    attempt: &Attempt<'_>,
    facts: &Facts,
    (own, binding): (&Bound<MutatingPolicy>, &Value),
    row: &Resource,
    object: &mut Value,
    rounds: &mut Rounds,
) -> Result<bool, Status> {
    let (compiled, policy) = (&own.compiled, &own.policy);
    let failed = |error: String, reason: &str| {
        let message = format!("policy '{}' with binding '{}' denied request: {error}", policy.name(), binding.name());
        if !compiled.fail {
            return Ok(());
        }
        // Words and reason are the policy's, the code is that of every refusal.
        Err(Status { code: 403, message: message.clone(), ..denied(attempt, message, reason) })
    };
    let found = match parameters(attempt, policy, binding) {
        Ok(found) => found,
        Err(error) => return failed(format!("failed to configure binding: {error}"), "Forbidden").map(|()| false),
    };
    // What is sent to a subresource may be of another kind.
    let sent = if matches!(attempt.subresource, "" | "status") { None } else { object.gvk() };
    let types = match sent.filter(|gvk| gvk != row.gvk()) {
        Some(gvk) => builtin().kind(&gvk).map(|ty| (builtin(), ty)),
        None => objects::types(row),
    };
    let Some((schemas, ty)) = types else { return Ok(false) };
    let mut applies = false;
    for params in found {
        let place = params.as_ref().map(item_name_of).unwrap_or_default();
        let key = [policy.name().to_owned(), binding.name().to_owned(), place];
        if rounds.is_second && !rounds.policies.contains(&key) {
            continue;
        }
        let ask = |query: &Query| facts.answer(attempt, query);
        let request = Request { ask: Some(&ask), ..facts.request(attempt, Some(object)) };
        let changed = compiled.evaluate(&request, params.as_ref(), schemas, ty);
        if matches!(changed, Ok(Some(_))) {
            applies = true;
            if compiled.reinvoke {
                rounds.policies.insert(key);
            }
        }
        match changed {
            Ok(Some(changed)) if changed.gvk() != object.gvk() => {
                let kind = |object: &Value| format!("{}, Kind={}", object.api_version(), object.kind());
                let why = format!("a policy made {} of {}", kind(&changed), kind(object));
                return Err(Status::internal(why));
            }
            Ok(Some(mut changed)) if !std::ptr::eq(schemas, builtin()) => {
                if let Some(compiled) = row.compiled() {
                    compiled.default(&mut changed);
                }
                *object = changed;
            }
            Ok(Some(changed)) => {
                let read = decode_value(&changed, Limits::default(), schemas, Some(ty)).map_err(Status::internal)?;
                if let Some(error) = read.strict_error() {
                    return Err(Status::internal(error));
                }
                *object = read.value;
            }
            Ok(None) => {}
            Err(error) => failed(error.to_string(), "Invalid")?,
        }
    }
    Ok(applies)
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use coracle_store::{Content, Embedded, Key, Options, Transaction, Write};

    use super::*;

    #[tokio::test]
    async fn policies_are_compiled_before_they_are_stored() {
        static COMPILED: AtomicUsize = AtomicUsize::new(0);
        let policies = All::new(VALIDATING, VALIDATING_BINDINGS, |_| COMPILED.fetch_add(1, Ordering::Relaxed));
        let policy = json!({"metadata": {"name": "p", "uid": "u", "generation": 1}, "spec": {"failurePolicy": "Fail"}});
        policies.prepare(&policy);
        let folder = tempfile::tempdir().expect("folder");
        let store = Embedded::open(folder.path(), Options::default()).expect("store");
        let content = Content::plain(policy.to_string());
        let writes = vec![Write::Put { key: Key::new(VALIDATING, "p"), content, ttl: None }];
        store.commit(Transaction { writes, ..Transaction::default() }).await.expect("written");
        assert_eq!((policies.get(&store).len(), COMPILED.load(Ordering::Relaxed)), (1, 1));
    }
}
