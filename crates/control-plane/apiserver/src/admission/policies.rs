//! ValidatingAdmissionPolicy and MutatingAdmissionPolicy: finds the policies, bindings and parameters that match a
//! request, and applies the decisions of `api-policy`.
//! Source: `k8s.io/apiserver/pkg/admission/plugin/policy`.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use coracle_api_access::Attributes;
use coracle_api_access::admission::Lookup;
use coracle_api_meta::object::ObjectExt;
use coracle_api_meta::{Cause, FieldError, GroupVersion, Gvk, Gvr, LabelSelector, Status, Value};
use coracle_api_policy::{
    Action, AuthorizerDecision, AuthorizerQuery, Decision, MutatingPolicy, Outcome, PolicyError, Request,
    ValidatingPolicy, denial_message as denial_of, device_errors, expression_errors, matching, warning_message,
};
use coracle_api_schema::{Limits, Schemas, TypeId, builtin_of, decode_value};
use coracle_json::json;
use coracle_store::{Entry, Store};

use super::webhooks::{converted, equivalents};
use super::{Attempt, Chain, Operation, Reinvocation, View, entries, options};
use crate::authz::Verdict;
use crate::cache::Cache;
use crate::derived::Derived;
use crate::identity::sha256;
use crate::request::attributes::read_selectors;
use crate::storage::resources::{Resource, object_key, object_key_of};
use crate::storage::{self, all_objects as stored, conversion, objects};

const GROUP: &str = "admissionregistration.k8s.io";
const DEVICES: &str = "resource.k8s.io";
pub(super) const VALIDATING: &str = "admissionregistration.k8s.io/validatingadmissionpolicies";
const VALIDATING_BINDINGS: &str = "admissionregistration.k8s.io/validatingadmissionpolicybindings";
pub(super) const MUTATING: &str = "admissionregistration.k8s.io/mutatingadmissionpolicies";
const MUTATING_BINDINGS: &str = "admissionregistration.k8s.io/mutatingadmissionpolicybindings";
const VALIDATION_FAILURE: &str = "validation.policy.admission.k8s.io/validation_failure";
/// Limit on the failures in that annotation.
const AUDITED_FAILURES_MAX: usize = 100;

/// The owned parts of a request that policy expressions evaluate.
pub(super) struct PolicyInput {
    kind: Gvk,
    resource: Gvr,
    /// The kind and resource of the original request, if it used another version.
    original: Option<(Gvk, Gvr)>,
    namespace: Option<Arc<Value>>,
    options: Value,
    /// The old object, converted to the version that the policy matched.
    old: Option<Value>,
    /// Cached results of `authorizer` checks. Source: `NewCachingAuthorizer`.
    authorizations: Arc<Mutex<HashMap<AuthorizerQuery, AuthorizerDecision>>>,
}

impl PolicyInput {
    pub(super) fn of(attempt: &Attempt<'_>) -> Self {
        let resource = &attempt.target.resource;
        let namespace = attempt.target.namespace.as_str();
        let within = !namespace.is_empty() && resource.plural != "namespaces";
        Self {
            kind: kind_of(resource, attempt.subresource),
            resource: resource.gvr().clone(),
            original: None,
            namespace: within.then(|| View(attempt.chain).find("", "namespaces", "", namespace)).flatten(),
            options: options(attempt),
            old: None,
            authorizations: Arc::default(),
        }
    }

    /// Builds the input as if the request had been made to `resource`, an equivalent version.
    pub(super) async fn of_version(attempt: &Attempt<'_>, resource: &Resource) -> Result<Self, Status> {
        let original = Self::of(attempt);
        if resource.gvr() == attempt.target.resource.gvr() {
            return Ok(original);
        }
        let old = match attempt.old {
            Some(old) => {
                Some(converted(&attempt.chain.storage, &attempt.target.resource, resource, old).await?.into_owned())
            }
            None => None,
        };
        let kind = kind_of(resource, attempt.subresource);
        Ok(Self {
            kind,
            resource: resource.gvr().clone(),
            original: Some((original.kind, original.resource)),
            old,
            ..original
        })
    }

    /// Evaluates an `authorizer` check from an expression, once per distinct query.
    pub(super) fn authorize(&self, attempt: &Attempt<'_>, query: &AuthorizerQuery) -> AuthorizerDecision {
        let cache = || self.authorizations.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(decision) = cache().get(query) {
            return decision.clone();
        }
        let decision = authorize_query(attempt, query);
        cache().insert(query.clone(), decision.clone());
        decision
    }

    pub(super) fn request<'a>(&'a self, attempt: &'a Attempt<'_>, object: Option<&'a Value>) -> Request<'a> {
        Request {
            operation: attempt.operation.as_str(),
            kind: &self.kind,
            resource: &self.resource,
            original: self.original.as_ref().map(|(kind, resource)| (kind, resource)),
            subresource: attempt.subresource,
            namespace: namespace_of(attempt),
            name: attempt.name,
            object: object.filter(|object| !object.is_null()),
            old_object: self.old.as_ref().or(attempt.old),
            namespace_object: self.namespace.as_deref(),
            options: Some(&self.options).filter(|options| options.is_object()),
            dry_run: attempt.dry_run,
            user: &attempt.ctx.user,
            authorize: None,
        }
    }
}

/// Returns the request's namespace. For a Namespace, that is its own name.
/// Source: `ContextBasedNaming`, `createHandler`.
fn namespace_of<'a>(attempt: &'a Attempt<'_>) -> &'a str {
    if attempt.target.resource.is("", "namespaces") { attempt.name } else { &attempt.target.namespace }
}

/// Returns the kind of a resource or of one of its subresources.
fn kind_of(resource: &Resource, subresource: &str) -> Gvk {
    let Some(part) = resource.subresource(subresource).filter(|part| !part.kind.is_empty()) else {
        return resource.gvk().clone();
    };
    let version = GroupVersion::parse(&part.kind_group_version).filter(|parsed| !parsed.version.is_empty());
    let resource_version = || GroupVersion::new(resource.group.clone(), &resource.version);
    let GroupVersion { group, version } = version.unwrap_or_else(resource_version);
    Gvk { group, version, kind: part.kind.clone() }
}

fn authorize_query(attempt: &Attempt<'_>, query: &AuthorizerQuery) -> AuthorizerDecision {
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
    match attempt.chain.authorizer.decide_blocking(&*attempt.chain.store, &attributes) {
        Verdict::Allow(reason) => AuthorizerDecision { allowed: true, reason, error: None },
        Verdict::Deny { reason, error } | Verdict::NoOpinion { reason, error } => {
            AuthorizerDecision { allowed: false, reason, error }
        }
    }
}

/// A compiled policy and the bindings that refer to it.
pub(crate) struct Bound<P> {
    policy: Value,
    compiled: Arc<P>,
    bindings: Vec<Value>,
}

impl<P> Bound<P> {
    /// Compiles the policies among `objects`, the rest of which are their bindings.
    pub(super) fn all_of(objects: &[Value], compile: fn(&Value) -> P) -> Vec<Self> {
        let bind = |policy: &Value| {
            let bindings = objects.iter().filter(|binding| binding["spec"]["policyName"] == policy.name());
            Self { policy: policy.clone(), compiled: Arc::new(compile(policy)), bindings: bindings.cloned().collect() }
        };
        objects.iter().filter(|object| object.kind().ends_with("Policy")).map(bind).collect()
    }
}

/// Compiled policies by UID and generation.
type Compiled<P> = Mutex<HashMap<(String, i64), Arc<P>>>;
/// Policies compiled during admission and about to be stored, by a hash of their spec.
type Prepared<P> = Cache<[u8; 32], Arc<P>>;

const PREPARED_MAX: usize = 256;
/// A policy is stored soon after admission or not at all.
const PREPARED_TTL: Duration = Duration::from_secs(60);

/// All policies of one kind, rebuilt when a policy or binding changes. Compilation can take seconds, so it happens in
/// the request that writes the policy and does not delay later writes.
struct PolicySet<P> {
    bound: Derived<Vec<Bound<P>>>,
    prepared: Arc<Prepared<P>>,
    compile: fn(&Value) -> P,
}

impl<P: Send + Sync + 'static> PolicySet<P> {
    fn new(policies: &'static str, bindings: &'static str, compile: fn(&Value) -> P) -> Self {
        let prepared: Arc<Prepared<P>> = Arc::new(Cache::new(PREPARED_MAX));
        let cache: Compiled<P> = Mutex::default();
        let ready = Arc::clone(&prepared);
        let bound = Derived::new(&[policies, bindings], move |store| {
            let mut cache = cache.lock().unwrap_or_else(PoisonError::into_inner);
            let mut policies = stored(store, policies);
            policies.sort_by(|a, b| a.name().cmp(b.name()));
            let bindings = stored(store, bindings);
            let bound: Vec<Bound<P>> = policies
                .into_iter()
                .map(|policy| {
                    let get_or_compile = || ready.get(&hash_of(&policy)).unwrap_or_else(|| Arc::new(compile(&policy)));
                    let compiled = Arc::clone(cache.entry(key_of(&policy)).or_insert_with(get_or_compile));
                    let matching = bindings.iter().filter(|binding| binding["spec"]["policyName"] == policy.name());
                    Bound { bindings: matching.cloned().collect(), compiled, policy }
                })
                .collect();
            cache.retain(|key, _| bound.iter().any(|entry| key_of(&entry.policy) == *key));
            bound
        });
        Self { bound, prepared, compile }
    }

    fn get(&self, store: &dyn Store) -> Arc<Vec<Bound<P>>> {
        self.bound.get(store)
    }

    fn prepare(&self, policy: &Value) {
        self.prepared.put(hash_of(policy), Arc::new((self.compile)(policy)), PREPARED_TTL);
    }
}

pub(crate) struct Policies {
    validating: PolicySet<ValidatingPolicy>,
    mutating: PolicySet<MutatingPolicy>,
}

impl Policies {
    pub(crate) fn new() -> Self {
        Self {
            validating: PolicySet::new(VALIDATING, VALIDATING_BINDINGS, ValidatingPolicy::compile),
            mutating: PolicySet::new(MUTATING, MUTATING_BINDINGS, MutatingPolicy::compile),
        }
    }

    /// Compiles the policies that are already stored.
    pub(crate) fn compile_stored(&self, store: &dyn Store) {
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
    sha256(policy["spec"].to_string())
}

fn key_of(policy: &Value) -> (String, i64) {
    let generation = policy.at(&["metadata", "generation"]).and_then(Value::as_i64).unwrap_or_default();
    (policy.uid().to_owned(), generation)
}

/// The resources equivalent to the one in a request, and their GVRs.
struct Equivalents(Vec<Arc<Resource>>, Vec<Gvr>);

impl Equivalents {
    fn of(attempt: &Attempt<'_>) -> Self {
        let served = equivalents(attempt);
        let resources = served.iter().map(|resource| resource.gvr().clone()).collect();
        Self(served, resources)
    }

    /// Returns the equivalent resource that a policy matches, and those of its bindings that match in any version. Returns
    /// `None` if the policy does not apply.
    /// Source: `policy/matching/matching.go`.
    fn match_policy<'a, P>(
        &self,
        attempt: &Attempt<'_>,
        bound: &'a Bound<P>,
        request: &Request<'_>,
    ) -> Option<(Arc<Resource>, Vec<&'a Value>)> {
        let matched = matching::resources(&bound.policy["spec"]["matchConstraints"], request, &self.1)?;
        let matches =
            |binding: &&Value| matching::resources(&binding["spec"]["matchResources"], request, &self.1).is_some();
        let bindings: Vec<&Value> = bound.bindings.iter().filter(matches).collect();
        let resource = self.0.iter().find(|resource| resource.gvr() == matched).unwrap_or(&attempt.target.resource);
        (!bindings.is_empty()).then(|| (Arc::clone(resource), bindings))
    }
}

/// Converts parameters in advance if their CRD uses a conversion webhook.
async fn warm_parameters(attempt: &Attempt<'_>, policy: &Value) -> Result<(), Status> {
    let chain = &attempt.chain;
    let is_converted =
        |resource: &Arc<Resource>| resource.custom.as_ref().is_some_and(|custom| custom.crd.webhook.is_some());
    let Some(resource) = parameter_resource(chain, policy).filter(is_converted) else { return Ok(()) };
    let entries = chain.store.local_range(&resource.collection, "");
    conversion::warm(&chain.storage, &resource, &entries).await
}

/// Returns whether parameters are available. If not, a policy with `failurePolicy: Ignore` is skipped.
async fn has_parameters(attempt: &Attempt<'_>, policy: &Value) -> Result<bool, Status> {
    match warm_parameters(attempt, policy).await {
        Err(error) if policy["spec"]["failurePolicy"] == "Ignore" => {
            tracing::warn!(%error, policy = policy.name(), "failed to convert policy parameters");
            Ok(false)
        }
        other => other.map(|()| true),
    }
}

/// Returns the parameters to evaluate a binding with. A policy without `paramKind` runs once, with none.
fn parameters(chain: &Chain, namespace: &str, policy: &Value, binding: &Value) -> Result<Vec<Option<Value>>, String> {
    let kind = &policy["spec"]["paramKind"];
    let reference = &binding["spec"]["paramRef"];
    if !kind.is_object() {
        return Ok(vec![None]);
    }
    if !reference.is_object() {
        return Ok(vec![None]);
    }
    let api_version = kind.str_at(&["apiVersion"]);
    let name = kind.str_at(&["kind"]);
    let missing = || format!("failed to find resource referenced by paramKind: '{api_version}, Kind={name}'");
    let resource = parameter_resource(chain, policy).ok_or_else(missing)?;
    let param_namespace = reference.str_at(&["namespace"]);
    let namespace = match (resource.namespaced, param_namespace, namespace) {
        (false, "", _) => "",
        (false, ..) => {
            return Err("paramRef.namespace must not be provided for a cluster-scoped `paramKind`".to_owned());
        }
        (true, "", "") => {
            return Err(
                "cannot use namespaced paramRef in policy binding that matches cluster-scoped resources".to_owned()
            );
        }
        (true, "", request_namespace) => request_namespace,
        (true, param_namespace, _) => param_namespace,
    };
    // A parameter that fails to convert is an error, not a missing parameter.
    let read = |entry: &Arc<Entry>| storage::object(&resource, entry).map_err(|error| error.message);
    let found = match reference["name"].as_str().filter(|name| !name.is_empty()) {
        Some(name) => {
            let entry = chain.store.local_get(&storage::key(&resource, &object_key(namespace, name)));
            entry.iter().map(read).collect::<Result<Vec<_>, _>>()?
        }
        None => {
            let selector = LabelSelector::from_value(&reference["selector"]).map_err(|error| error.to_string())?;
            let all = entries(chain, &resource, namespace);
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

fn parameter_resource(chain: &Chain, policy: &Value) -> Option<Arc<Resource>> {
    let kind = &policy["spec"]["paramKind"];
    let version = GroupVersion::parse(kind.str_at(&["apiVersion"]))?;
    chain.storage.resources().find_kind(&Gvk::new(version.group, version.version, kind.str_at(&["kind"])))
}

/// Returns the Status for a denied request.
fn denial_status(attempt: &Attempt<'_>, message: String, reason: &str) -> Status {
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

/// Evaluates the validating policies.
pub(super) async fn validate(attempt: &Attempt<'_>, object: &Value) -> Result<(), Status> {
    let store = &*attempt.chain.store;
    let input = PolicyInput::of(attempt);
    let is_exempt = matching::is_exempt(&input.request(attempt, Some(object)));
    let manifests = attempt.chain.manifests.validating_policies.get();
    let policies = if is_exempt { Arc::default() } else { attempt.chain.policies.validating.get(store) };
    let resources = Equivalents::of(attempt);
    let target = &attempt.target.resource;
    let mut annotations: BTreeMap<String, Vec<String>> = BTreeMap::new();
    let mut denial = Ok(());
    for bound in manifests.iter().chain(policies.iter()) {
        let Some((resource, bindings)) = resources.match_policy(attempt, bound, &input.request(attempt, Some(object)))
        else {
            continue;
        };
        if !has_parameters(attempt, &bound.policy).await? {
            continue;
        }
        let found = if resource.gvr() == target.gvr() {
            validate_with_policy(attempt, &input, (bound, bindings.as_slice()), object, &mut annotations)
        } else {
            let input = PolicyInput {
                authorizations: Arc::clone(&input.authorizations),
                ..PolicyInput::of_version(attempt, &resource).await?
            };
            let object = converted(&attempt.chain.storage, target, &resource, object).await?;
            validate_with_policy(attempt, &input, (bound, bindings.as_slice()), &object, &mut annotations)
        };
        denial = denial.and(found);
    }
    for (key, values) in annotations {
        let value = if key == VALIDATION_FAILURE { format!("[{}]", values.join(",")) } else { values.join(", ") };
        attempt.ctx.annotate(&key, &value);
    }
    denial
}

/// Evaluates one policy with its matching bindings.
fn validate_with_policy(
    attempt: &Attempt<'_>,
    input: &PolicyInput,
    (bound, bindings): (&Bound<ValidatingPolicy>, &[&Value]),
    object: &Value,
    annotations: &mut BTreeMap<String, Vec<String>>,
) -> Result<(), Status> {
    let ask = |query: &AuthorizerQuery| input.authorize(attempt, query);
    let request = Request { authorize: Some(&ask), ..input.request(attempt, Some(object)) };
    let mut denial = Ok(());
    let deny = |binding: &Value, decision: &Decision| {
        let message = denial_of(bound.policy.name(), binding.name(), decision);
        Err(denial_status(attempt, message, &decision.reason))
    };
    for binding in bindings {
        let found = match parameters(attempt.chain, namespace_of(attempt), &bound.policy, binding) {
            Ok(found) => found,
            Err(_) if bound.policy["spec"]["failurePolicy"] == "Ignore" => continue,
            // Deny regardless of the binding's `validationActions`.
            Err(error) => {
                let message = format!("failed to configure binding: {error}");
                denial = denial.and(deny(binding, &Decision { index: 0, message, reason: String::new() }));
                continue;
            }
        };
        let outcome = evaluate_policy(bound, &found, &request, annotations);
        if let Some(decision) =
            apply_actions(attempt, &bound.policy, binding, &outcome.decisions, annotations).or(outcome.failures.first())
        {
            denial = denial.and(deny(binding, decision));
        }
    }
    denial
}

/// Evaluates a policy once for each parameter of a binding and merges the outcomes.
fn evaluate_policy(
    bound: &Bound<ValidatingPolicy>,
    parameters: &[Option<Value>],
    request: &Request<'_>,
    annotations: &mut BTreeMap<String, Vec<String>>,
) -> Outcome {
    let mut all = Outcome::default();
    for params in parameters {
        let outcome = bound.compiled.evaluate(request, params.as_ref());
        all.decisions.extend(outcome.decisions);
        all.failures.extend(outcome.failures);
        for (key, value) in outcome.annotations {
            let values = annotations.entry(format!("{}/{key}", bound.policy.name())).or_default();
            if !values.contains(&value) {
                values.push(value);
            }
        }
    }
    all
}

/// Checks that the CEL expressions in a policy, webhook configuration or device selector compile.
pub(super) fn validate_expressions(attempt: &Attempt<'_>, object: &Value) -> Result<(), Status> {
    let resource = &attempt.target.resource;
    let Some(errors) = new_expression_errors(attempt, object) else { return Ok(()) };
    if !errors.is_empty() {
        return Err(Status::invalid(resource.gvk(), attempt.name, &errors));
    }
    let is_new = attempt.old.is_none_or(|old| old.get("spec") != object.get("spec"));
    if is_new && !attempt.dry_run && &*resource.group == GROUP {
        // Normalize as storage will, so that the hash matches.
        let mut policy = object.clone();
        objects::drop_empty_lists(resource, &mut policy);
        attempt.chain.policies.prepare(&resource.kind, &policy);
    }
    Ok(())
}

/// Returns `None` if the request writes no object that has CEL expressions.
pub(super) fn new_expression_errors(attempt: &Attempt<'_>, object: &Value) -> Option<Vec<FieldError>> {
    let resource = &attempt.target.resource;
    if !matches!(&*resource.group, GROUP | DEVICES) || !attempt.subresource.is_empty() || object.is_null() {
        return None;
    }
    let errors_of = |object: &Value| match &*resource.group {
        GROUP => expression_errors(resource.kubernetes, &resource.kind, object),
        _ => device_errors(resource.kubernetes, object),
    };
    let old_errors: Vec<_> = attempt.old.map(errors_of).unwrap_or_default();
    let mut errors = errors_of(object);
    // Errors that the stored object already has are tolerated.
    errors.retain(|error| !old_errors.contains(error));
    Some(errors)
}

/// Applies a binding's `Warn` and `Audit` actions, and returns the decision to deny with, if any.
fn apply_actions<'a>(
    attempt: &Attempt<'_>,
    policy: &Value,
    binding: &Value,
    decisions: &'a [Decision],
    annotations: &mut BTreeMap<String, Vec<String>>,
) -> Option<&'a Decision> {
    let actions = Action::from_binding(binding);
    for decision in decisions {
        if actions.contains(&Action::Warn) {
            attempt.ctx.warn(warning_message(policy.name(), binding.name(), decision));
        }
    }
    if actions.contains(&Action::Audit) && !decisions.is_empty() {
        // One annotation lists the failures of all bindings.
        let failures = annotations.entry(VALIDATION_FAILURE.to_owned()).or_default();
        for decision in decisions.iter().take(AUDITED_FAILURES_MAX.saturating_sub(failures.len())) {
            let failure = json!({"message": decision.message, "policy": policy.name(), "binding": binding.name(),
                "expressionIndex": decision.index, "validationActions": binding["spec"]["validationActions"]});
            failures.push(failure.to_string());
        }
    }
    decisions.first().filter(|_| actions.contains(&Action::Deny))
}

/// The invocations to repeat in the second round, as policy, binding and parameter key. Source: `keyFor`.
pub(super) type PendingPolicies = HashSet<[String; 3]>;

/// Applies the mutating policies. The second round repeats those that ran in the first and request reinvocation; like
/// upstream, it does not check whether the object changed after them.
pub(super) async fn mutate(
    attempt: &Attempt<'_>,
    object: &mut Value,
    reinvocation: &mut Reinvocation,
) -> Result<(), Status> {
    let store = &*attempt.chain.store;
    let writes = matches!(attempt.operation, Operation::Create | Operation::Update);
    if !writes {
        return Ok(());
    }
    let input = PolicyInput::of(attempt);
    let is_exempt = matching::is_exempt(&input.request(attempt, Some(object)));
    let manifests = attempt.chain.manifests.mutating_policies.get();
    let all = if is_exempt { Arc::default() } else { attempt.chain.policies.mutating.get(store) };
    let resources = Equivalents::of(attempt);
    let mut policies = Vec::new();
    for bound in manifests.iter().chain(all.iter()) {
        if let Some((resource, bindings)) =
            resources.match_policy(attempt, bound, &input.request(attempt, Some(object)))
        {
            policies.push((bound, resource, bindings));
        }
    }
    for (bound, resource, bindings) in policies {
        if reinvocation.is_second && !bound.compiled.reinvoke {
            continue;
        }
        if !has_parameters(attempt, &bound.policy).await? {
            continue;
        }
        let before = object.clone();
        let applies =
            mutate_with_policy(attempt, &input, (bound, bindings.as_slice()), &resource, object, reinvocation).await?;
        reinvocation.changed |= applies && *object != before;
    }
    Ok(())
}

/// Applies one policy in the version of `resource`, and returns whether its match conditions held.
async fn mutate_with_policy(
    attempt: &Attempt<'_>,
    input: &PolicyInput,
    (bound, bindings): (&Bound<MutatingPolicy>, &[&Value]),
    resource: &Resource,
    object: &mut Value,
    reinvocation: &mut Reinvocation,
) -> Result<bool, Status> {
    let chain = &attempt.chain;
    let target = &attempt.target.resource;
    let applies;
    if resource.gvr() == target.gvr() {
        applies = mutate_with_bindings(attempt, input, (bound, bindings), target, object, reinvocation)?;
    } else {
        let input = PolicyInput {
            authorizations: Arc::clone(&input.authorizations),
            ..PolicyInput::of_version(attempt, resource).await?
        };
        let mut versioned = converted(&chain.storage, target, resource, object).await?.into_owned();
        let before = versioned.clone();
        applies = mutate_with_bindings(attempt, &input, (bound, bindings), resource, &mut versioned, reinvocation)?;
        if versioned != before {
            *object = converted(&chain.storage, resource, target, &versioned).await?.into_owned();
        }
    }
    // The body of a subresource may be of another kind, to which these defaults do not apply.
    if applies && object.kind() == target.kind {
        // Prune only after converting back: the policy's version may lack fields of this one.
        if let Some(compiled) = target.compiled() {
            compiled.prune_and_default(object).map_err(Status::internal)?;
        }
        objects::default(target, object);
    }
    Ok(applies)
}

/// Applies one policy with its matching bindings to an object in the version of `resource`.
fn mutate_with_bindings(
    attempt: &Attempt<'_>,
    input: &PolicyInput,
    (bound, bindings): (&Bound<MutatingPolicy>, &[&Value]),
    resource: &Resource,
    object: &mut Value,
    reinvocation: &mut Reinvocation,
) -> Result<bool, Status> {
    let mut applies = false;
    for &binding in bindings {
        applies |= mutate_with_binding(attempt, input, (bound, binding), resource, object, reinvocation)?;
    }
    Ok(applies)
}

fn mutate_with_binding(
    attempt: &Attempt<'_>,
    input: &PolicyInput,
    (bound, binding): (&Bound<MutatingPolicy>, &Value),
    resource: &Resource,
    object: &mut Value,
    reinvocation: &mut Reinvocation,
) -> Result<bool, Status> {
    let compiled = &bound.compiled;
    let policy = &bound.policy;
    let failed = |error: String, reason: &str| {
        let message = format!("policy '{}' with binding '{}' denied request: {error}", policy.name(), binding.name());
        if !compiled.fail_closed {
            return Ok(());
        }
        // The message and reason come from the policy, but the code is always 403.
        Err(Status { code: 403, message: message.clone(), ..denial_status(attempt, message, reason) })
    };
    let found = match parameters(attempt.chain, namespace_of(attempt), policy, binding) {
        Ok(found) => found,
        Err(error) => return failed(format!("failed to configure binding: {error}"), "Forbidden").map(|()| false),
    };
    // The body of a subresource may be of another kind.
    let sent = if matches!(attempt.subresource, "" | "status") { None } else { object.gvk() };
    let built_in = builtin_of(attempt.chain.storage.version());
    let types = match sent.filter(|gvk| gvk != resource.gvk()) {
        Some(gvk) => built_in.kind(&gvk).map(|ty| (built_in, ty)),
        None => objects::types(resource),
    };
    let Some((schemas, ty)) = types else { return Ok(false) };
    let mut applies = false;
    for params in found {
        let param_key = params.as_ref().map(object_key_of).unwrap_or_default();
        let key = [policy.name().to_owned(), binding.name().to_owned(), param_key];
        if reinvocation.is_second && !reinvocation.policies.contains(&key) {
            continue;
        }
        let ask = |query: &AuthorizerQuery| input.authorize(attempt, query);
        let request = Request { authorize: Some(&ask), ..input.request(attempt, Some(object)) };
        let decode = |changed: Value| decode_mutated(attempt, resource, (schemas, ty), object, changed);
        let changed = compiled.evaluate(&request, params.as_ref(), schemas, ty, &decode);
        if matches!(changed, Ok(Some(_))) {
            applies = true;
            if compiled.reinvoke {
                reinvocation.policies.insert(key);
            }
        }
        match changed {
            Ok(Some(changed)) => *object = changed,
            Ok(None) => {}
            Err(PolicyError::Decode(detail)) => return Err(Status::internal(detail)),
            Err(error) => failed(error.to_string(), "Invalid")?,
        }
    }
    Ok(applies)
}

/// Decodes and defaults the result of one mutation of `original`, so that the next one sees it as a client would.
/// Source: `dispatchOne`.
fn decode_mutated(
    attempt: &Attempt<'_>,
    resource: &Resource,
    (schemas, ty): (&Schemas, TypeId),
    original: &Value,
    mut changed: Value,
) -> Result<Value, String> {
    if changed.gvk() != original.gvk() {
        let kind = |object: &Value| format!("{}, Kind={}", object.api_version(), object.kind());
        return Err(format!("a policy made {} of {}", kind(&changed), kind(original)));
    }
    if !std::ptr::eq(schemas, builtin_of(attempt.chain.storage.version())) {
        if let Some(compiled) = resource.compiled() {
            compiled.default(&mut changed);
        }
        return Ok(changed);
    }

    let decoded = decode_value(&changed, Limits::default(), schemas, Some(ty)).map_err(|error| error.to_string())?;
    if let Some(error) = decoded.strict_error() {
        return Err(error);
    }
    let mut object = decoded.value;
    // The body of a subresource may be of another kind, to which these defaults do not apply.
    if object.kind() == resource.kind {
        objects::default(resource, &mut object);
    }
    Ok(object)
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use coracle_store::{Content, Embedded, Key, Options, Transaction, Write};

    use super::*;

    #[tokio::test]
    async fn policies_are_compiled_before_they_are_stored() {
        static COMPILED: AtomicUsize = AtomicUsize::new(0);
        let policies = PolicySet::new(VALIDATING, VALIDATING_BINDINGS, |_| COMPILED.fetch_add(1, Ordering::Relaxed));
        let policy = json!({"metadata": {"name": "p", "uid": "u", "generation": 1}, "spec": {"failurePolicy": "Fail"}});
        policies.prepare(&policy);
        let dir = tempfile::tempdir().expect("temp dir");
        let store = Embedded::open(dir.path(), Options::default()).expect("store");
        let content = Content::plain(policy.to_string());
        let writes = vec![Write::Put { key: Key::new(VALIDATING, "p"), content, ttl: None }];
        store.commit(Transaction { writes, ..Transaction::default() }).await.expect("written");
        assert_eq!((policies.get(&store).len(), COMPILED.load(Ordering::Relaxed)), (1, 1));
    }
}
