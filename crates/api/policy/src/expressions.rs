//! Whether the expressions of policies and webhook configurations compile, when they are stored.

use std::collections::BTreeMap;
use std::sync::{Arc, RwLock, Weak};

use coracle_api_cel::{Env, ObjectType, Ty, compile};
use coracle_api_meta::{FieldError, FieldPath, Value};

use crate::{input::environment, mutating};

/// After so many errors no more are looked for.
const ERRORS_MAX: usize = 100;
/// Nor after so much text about them: one expression may be shown a hundred times.
const ERRORS_BYTES_MAX: usize = 1 << 20;
/// Longest expression that chooses devices; the rules of the kind refuse longer ones.
const DEVICE_BYTES_MAX: usize = 10 * 1024;

/// What an expression must give. Dynamic values may turn out to be anything; only a plain path that nothing is known
/// of is refused, as upstream refuses it.
#[derive(Clone, Copy, PartialEq)]
enum Wanted {
    Any,
    Bool,
    Text,
    TextOrNull,
    Object,
    Patches,
}

impl Wanted {
    fn takes(self, ty: &Ty) -> bool {
        match (self, ty) {
            (Self::Any, _)
            | (_, Ty::Dyn)
            | (Self::Bool, Ty::Bool)
            | (Self::Text | Self::TextOrNull, Ty::String(_))
            | (Self::TextOrNull, Ty::Null) => true,
            (Self::Object, Ty::Object(object)) => object.name() == "Object",
            (Self::Patches, Ty::List(item, ..)) => match item.as_ref() {
                Ty::Dyn => true,
                Ty::Object(object) => object.name() == "JSONPatch",
                _ => false,
            },
            _ => false,
        }
    }

    fn text(self) -> &'static str {
        match self {
            Self::Any => "anything",
            Self::Bool => "bool",
            Self::Text => "string",
            Self::TextOrNull => "one of [string null_type]",
            Self::Object => "Object",
            Self::Patches => "list(JSONPatch)",
        }
    }
}

/// An object whose fields are known while expressions are checked.
#[derive(Debug, Default)]
struct Known {
    name: &'static str,
    fields: BTreeMap<String, Ty>,
}

impl ObjectType for Known {
    fn name(&self) -> &str {
        self.name
    }

    fn field(&self, name: &str) -> Option<Ty> {
        self.fields.get(name).cloned()
    }
}

/// What a policy computes; its match conditions come before that.
const VARIABLES: &str = "variables";

/// Names and types of the variables that were checked so far.
type Variables = RwLock<BTreeMap<String, Ty>>;

/// `variables`. It may be the value of one of them, so it does not own them.
#[derive(Debug)]
struct Composed(Weak<Variables>);

impl ObjectType for Composed {
    fn name(&self) -> &'static str {
        "kubernetes.variables"
    }

    fn field(&self, name: &str) -> Option<Ty> {
        self.0.upgrade()?.read().ok()?.get(name).cloned()
    }
}

fn known(name: &'static str, fields: &[(&str, Ty)]) -> Ty {
    let fields = fields.iter().map(|(field, ty)| ((*field).to_owned(), ty.clone())).collect();
    Ty::Object(Arc::new(Known { name, fields }))
}

/// Source: `BuildRequestType` of upstream's `plugin/cel`.
fn request() -> Ty {
    let text = Ty::text;
    let kind = || known("kubernetes.GroupVersionKind", &[("group", text()), ("version", text()), ("kind", text())]);
    let resource =
        || known("kubernetes.GroupVersionResource", &[("group", text()), ("version", text()), ("resource", text())]);
    let user = [("username", text()), ("uid", text()), ("groups", Ty::Dyn), ("extra", Ty::Dyn)];
    known(
        "kubernetes.AdmissionRequest",
        &[
            ("kind", kind()),
            ("resource", resource()),
            ("subResource", text()),
            ("requestKind", kind()),
            ("requestResource", resource()),
            ("requestSubResource", text()),
            ("name", text()),
            ("namespace", text()),
            ("operation", text()),
            ("userInfo", known("kubernetes.UserInfo", &user)),
            ("dryRun", Ty::Bool),
            ("options", Ty::Dyn),
        ],
    )
}

/// The names of expressions with what is known of them.
fn checked(has_params: bool) -> Env {
    let namespace = [("metadata", Ty::Dyn), ("spec", Ty::Dyn), ("status", Ty::Dyn)];
    let env = replace(environment(has_params), "request", request());
    replace(env, "namespaceObject", known("kubernetes.Namespace", &namespace))
}

fn replace(env: Env, name: &str, ty: Ty) -> Env {
    without(env, name).with(name, ty)
}

/// Without the names that begin with `start`.
fn without(mut env: Env, start: &str) -> Env {
    env.variables.retain(|(known, _)| !known.starts_with(start));
    env
}

/// The errors of the expressions of an object of `admissionregistration.k8s.io`, by its kind.
#[must_use]
pub fn expression_errors(kind: &str, object: &Value) -> Vec<FieldError> {
    let mut errors = Vec::new();
    match kind {
        "ValidatingWebhookConfiguration" | "MutatingWebhookConfiguration" => {
            let env = without(checked(false), VARIABLES);
            for (index, webhook) in items(&object["webhooks"]) {
                let path = FieldPath::new("webhooks").index(index);
                each(
                    &webhook["matchConditions"],
                    "expression",
                    &path.child("matchConditions"),
                    &env,
                    Wanted::Bool,
                    &mut errors,
                );
            }
        }
        "ValidatingAdmissionPolicy" | "MutatingAdmissionPolicy" => policy(object, &mut errors),
        _ => {}
    }
    errors
}

/// The errors of the expressions that choose devices, anywhere in a class, a claim or a template of claims.
/// Source: `validateCELSelector`, `k8s.io/dynamic-resource-allocation/cel`.
#[must_use]
pub fn device_errors(object: &Value) -> Vec<FieldError> {
    let env = Env { binds: true, ..Env::default() }.with("device", device());
    let mut errors = Vec::new();
    devices_in(&object["spec"], &FieldPath::new("spec"), &env, &mut errors);
    errors
}

fn is_enough(errors: &[FieldError]) -> bool {
    errors.len() >= ERRORS_MAX || errors.iter().map(|error| error.detail.len()).sum::<usize>() >= ERRORS_BYTES_MAX
}

fn devices_in(value: &Value, path: &FieldPath, env: &Env, errors: &mut Vec<FieldError>) {
    for (index, item) in items(value) {
        devices_in(item, &path.index(index), env, errors);
    }
    for (name, value) in value.as_object().into_iter().flatten() {
        let path = path.child(name);
        let Some(source) = value["expression"].as_str().filter(|_| name == "cel") else {
            devices_in(value, &path, env, errors);
            continue;
        };
        if source.len() > DEVICE_BYTES_MAX || is_enough(errors) {
            continue;
        }
        let why = match compile(source, env) {
            Ok(program) if Wanted::Bool.takes(&program.ty) => continue,
            Ok(program) => format!("must evaluate to bool or the unknown type, not {}", program.ty),
            Err(error) => format!("compilation failed: {error}"),
        };
        errors.push(FieldError::invalid(&path.child("expression"), source, why));
    }
}

fn device() -> Ty {
    const NAME_CHARS_MAX: u64 = 63;
    const ID_CHARS_MAX: u64 = 32;
    const FIELDS_MAX: u64 = 32;
    let by_domain =
        |of: Ty| Ty::map(Ty::String(NAME_CHARS_MAX), Ty::map(Ty::String(ID_CHARS_MAX), of, FIELDS_MAX), FIELDS_MAX);
    known(
        "kubernetes.DRADevice",
        &[
            ("driver", Ty::String(NAME_CHARS_MAX)),
            ("attributes", by_domain(Ty::Dyn)),
            ("capacity", by_domain(Ty::Opaque("kubernetes.Quantity"))),
            ("allowMultipleAllocations", Ty::Bool),
        ],
    )
}

fn policy(object: &Value, errors: &mut Vec<FieldError>) {
    let spec = &object["spec"];
    let path = FieldPath::new("spec");
    let env = Env { objects: Some(mutating::objects()), ..checked(spec["paramKind"].is_object()) };
    let early = without(env.clone(), VARIABLES);
    each(&spec["matchConditions"], "expression", &path.child("matchConditions"), &early, Wanted::Bool, errors);
    let composed = Arc::new(Variables::default());
    let env = &replace(env, VARIABLES, Ty::Object(Arc::new(Composed(Arc::downgrade(&composed)))));
    variables(spec, env, &composed, &path.child("variables"), errors);
    each(&spec["validations"], "expression", &path.child("validations"), env, Wanted::Bool, errors);
    let telling = without(env.clone(), "authorizer");
    each(&spec["validations"], "messageExpression", &path.child("validations"), &telling, Wanted::Text, errors);
    let annotations = path.child("auditAnnotations");
    each(&spec["auditAnnotations"], "valueExpression", &annotations, env, Wanted::TextOrNull, errors);
    for (index, mutation) in items(&spec["mutations"]) {
        for (key, wanted) in [("applyConfiguration", Wanted::Object), ("jsonPatch", Wanted::Patches)] {
            let path = path.child("mutations").index(index).child(key);
            one(&mutation[key], "expression", &path, env, wanted, errors);
        }
    }
}

/// Checks the variables, each of which sees those before it.
fn variables(spec: &Value, env: &Env, composed: &Variables, path: &FieldPath, errors: &mut Vec<FieldError>) {
    for (index, variable) in items(&spec["variables"]) {
        let ty = one(variable, "expression", &path.index(index), env, Wanted::Any, errors);
        if let Ok(mut composed) = composed.write() {
            composed.insert(variable["name"].as_str().unwrap_or_default().to_owned(), ty.unwrap_or(Ty::Dyn));
        }
    }
}

fn items(value: &Value) -> impl Iterator<Item = (usize, &Value)> {
    value.as_array().into_iter().flatten().enumerate()
}

fn each(list: &Value, key: &str, path: &FieldPath, env: &Env, wanted: Wanted, errors: &mut Vec<FieldError>) {
    for (index, item) in items(list) {
        one(item, key, &path.index(index), env, wanted, errors);
    }
}

/// `a.b["c"]`: what is there is not known before it is looked at.
fn is_path(source: &str) -> bool {
    source.starts_with(|letter: char| letter.is_ascii_alphabetic() || letter == '_')
        && !matches!(source, "true" | "false" | "null")
        && source.chars().all(|letter| letter.is_ascii_alphanumeric() || "_.[]\"'".contains(letter))
}

/// The type of an expression that compiles.
fn one(
    item: &Value,
    key: &str,
    path: &FieldPath,
    env: &Env,
    wanted: Wanted,
    errors: &mut Vec<FieldError>,
) -> Option<Ty> {
    let source = item[key].as_str().map(str::trim).filter(|source| !source.is_empty() && !is_enough(errors))?;
    let path = path.child(key);
    match compile(source, env) {
        Ok(program) => {
            let unknown = wanted != Wanted::Any && matches!(program.ty, Ty::Dyn) && is_path(source);
            if unknown || !wanted.takes(&program.ty) {
                let found =
                    if matches!(program.ty, Ty::Null) { "null_type".to_owned() } else { program.ty.to_string() };
                let text = format!("must evaluate to {} but got {found}", wanted.text());
                errors.push(FieldError::invalid(&path, source, text));
            }
            Some(program.ty)
        }
        Err(error) => {
            errors.push(FieldError::invalid(&path, source, format!("compilation failed: {error}")));
            None
        }
    }
}
