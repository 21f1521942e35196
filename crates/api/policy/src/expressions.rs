//! Validates that the CEL expressions of policies and webhook configurations compile, when they are written.

use std::collections::BTreeMap;
use std::sync::{Arc, RwLock, Weak};

use coracle_api_cel::{Env, ObjectType, Ty, compile};
use coracle_api_meta::{FieldError, FieldPath, KubeVersion, Value};

use crate::{input::environment, mutating};

/// Validation stops after this many errors.
const ERRORS_MAX: usize = 100;
/// Validation also stops after this many bytes of errors: one expression can be quoted 100 times.
const ERRORS_BYTES_MAX: usize = 1 << 20;
/// Maximum length of a device selector. The kind's own validation rejects longer ones.
const DEVICE_BYTES_MAX: usize = 10 * 1024;

/// The required result type of an expression. Dynamic results are accepted, except for a plain field path, as in
/// upstream.
#[derive(Clone, Copy, PartialEq)]
enum ResultType {
    Any,
    Bool,
    Text,
    TextOrNull,
    Object,
    Patches,
}

impl ResultType {
    fn accepts(self, ty: &Ty) -> bool {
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

/// An object type with declared fields, for type checking.
#[derive(Debug, Default)]
struct DeclaredType {
    name: &'static str,
    fields: BTreeMap<String, Ty>,
}

impl ObjectType for DeclaredType {
    fn name(&self) -> &str {
        self.name
    }

    fn field(&self, name: &str) -> Option<Ty> {
        self.fields.get(name).cloned()
    }
}

/// The policy's variables, which are not available to its match conditions.
const VARIABLES: &str = "variables";

/// Names and types of the variables checked so far.
type Variables = RwLock<BTreeMap<String, Ty>>;

/// The type of `variables`. It holds a weak reference, because a variable's value can be `variables` itself.
#[derive(Debug)]
struct VariablesType(Weak<Variables>);

impl ObjectType for VariablesType {
    fn name(&self) -> &'static str {
        "kubernetes.variables"
    }

    fn field(&self, name: &str) -> Option<Ty> {
        self.0.upgrade()?.read().ok()?.get(name).cloned()
    }
}

fn object_type(name: &'static str, fields: &[(&str, Ty)]) -> Ty {
    let fields = fields.iter().map(|(field, ty)| ((*field).to_owned(), ty.clone())).collect();
    Ty::Object(Arc::new(DeclaredType { name, fields }))
}

/// Source: `BuildRequestType` of upstream's `plugin/cel`.
fn request() -> Ty {
    let text = Ty::text;
    let kind =
        || object_type("kubernetes.GroupVersionKind", &[("group", text()), ("version", text()), ("kind", text())]);
    let resource = || {
        object_type("kubernetes.GroupVersionResource", &[("group", text()), ("version", text()), ("resource", text())])
    };
    let user = [("username", text()), ("uid", text()), ("groups", Ty::Dyn), ("extra", Ty::Dyn)];
    object_type(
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
            ("userInfo", object_type("kubernetes.UserInfo", &user)),
            ("dryRun", Ty::Bool),
            ("options", Ty::Dyn),
        ],
    )
}

/// Returns the environment for validation, with typed `request` and `namespaceObject`.
fn validation_env(version: KubeVersion, has_params: bool) -> Env {
    let namespace = [("metadata", Ty::Dyn), ("spec", Ty::Dyn), ("status", Ty::Dyn)];
    let env = replace(Env { version, ..environment(has_params) }, "request", request());
    replace(env, "namespaceObject", object_type("kubernetes.Namespace", &namespace))
}

fn replace(env: Env, name: &str, ty: Ty) -> Env {
    without(env, name).with(name, ty)
}

/// Removes the variables whose names begin with `start`.
fn without(mut env: Env, start: &str) -> Env {
    env.variables.retain(|(known, _)| !known.starts_with(start));
    env
}

/// Validates the expressions of an `admissionregistration.k8s.io` object of the given kind.
#[must_use]
pub fn expression_errors(version: KubeVersion, kind: &str, object: &Value) -> Vec<FieldError> {
    let mut errors = Vec::new();
    match kind {
        "ValidatingWebhookConfiguration" | "MutatingWebhookConfiguration" => {
            let env = without(validation_env(version, false), VARIABLES);
            for (index, webhook) in items(&object["webhooks"]) {
                let path = FieldPath::new("webhooks").index(index);
                check_each(
                    &webhook["matchConditions"],
                    "expression",
                    &path.child("matchConditions"),
                    &env,
                    ResultType::Bool,
                    &mut errors,
                );
            }
        }
        "ValidatingAdmissionPolicy" | "MutatingAdmissionPolicy" => check_policy(version, object, &mut errors),
        _ => {}
    }
    errors
}

/// Validates the CEL device selectors anywhere in a DeviceClass, ResourceClaim or ResourceClaimTemplate.
/// Source: `validateCELSelector`, `k8s.io/dynamic-resource-allocation/cel`.
#[must_use]
pub fn device_errors(version: KubeVersion, object: &Value) -> Vec<FieldError> {
    let env = coracle_api_cel::device_env_in(version);
    let mut errors = Vec::new();
    check_device_selectors(&object["spec"], &FieldPath::new("spec"), &env, &mut errors);
    errors
}

fn error_limit_reached(errors: &[FieldError]) -> bool {
    errors.len() >= ERRORS_MAX || errors.iter().map(|error| error.detail.len()).sum::<usize>() >= ERRORS_BYTES_MAX
}

fn check_device_selectors(value: &Value, path: &FieldPath, env: &Env, errors: &mut Vec<FieldError>) {
    for (index, item) in items(value) {
        check_device_selectors(item, &path.index(index), env, errors);
    }
    for (name, value) in value.as_object().into_iter().flatten() {
        let path = path.child(name);
        let Some(source) = value["expression"].as_str().filter(|_| name == "cel") else {
            check_device_selectors(value, &path, env, errors);
            continue;
        };
        if source.len() > DEVICE_BYTES_MAX || error_limit_reached(errors) {
            continue;
        }
        let detail = match compile(source, env) {
            Ok(program) if ResultType::Bool.accepts(&program.ty) => continue,
            Ok(program) => format!("must evaluate to bool or the unknown type, not {}", program.ty),
            Err(error) => format!("compilation failed: {error}"),
        };
        errors.push(FieldError::invalid(&path.child("expression"), source, detail));
    }
}

fn check_policy(version: KubeVersion, object: &Value, errors: &mut Vec<FieldError>) {
    let spec = &object["spec"];
    let path = FieldPath::new("spec");
    let env = Env { objects: Some(mutating::objects()), ..validation_env(version, spec["paramKind"].is_object()) };
    let conditions_env = without(env.clone(), VARIABLES);
    check_each(
        &spec["matchConditions"],
        "expression",
        &path.child("matchConditions"),
        &conditions_env,
        ResultType::Bool,
        errors,
    );
    let composed = Arc::new(Variables::default());
    let env = &replace(env, VARIABLES, Ty::Object(Arc::new(VariablesType(Arc::downgrade(&composed)))));
    variables(spec, env, &composed, &path.child("variables"), errors);
    check_each(&spec["validations"], "expression", &path.child("validations"), env, ResultType::Bool, errors);
    let message_env = without(env.clone(), "authorizer");
    check_each(
        &spec["validations"],
        "messageExpression",
        &path.child("validations"),
        &message_env,
        ResultType::Text,
        errors,
    );
    let annotations = path.child("auditAnnotations");
    check_each(&spec["auditAnnotations"], "valueExpression", &annotations, env, ResultType::TextOrNull, errors);
    for (index, mutation) in items(&spec["mutations"]) {
        for (key, expected) in [("applyConfiguration", ResultType::Object), ("jsonPatch", ResultType::Patches)] {
            let path = path.child("mutations").index(index).child(key);
            check_one(&mutation[key], "expression", &path, env, expected, errors);
        }
    }
}

/// Checks the variables, each of which can refer to earlier ones.
fn variables(spec: &Value, env: &Env, composed: &Variables, path: &FieldPath, errors: &mut Vec<FieldError>) {
    for (index, variable) in items(&spec["variables"]) {
        let ty = check_one(variable, "expression", &path.index(index), env, ResultType::Any, errors);
        if let Ok(mut composed) = composed.write() {
            composed.insert(variable["name"].as_str().unwrap_or_default().to_owned(), ty.unwrap_or(Ty::Dyn));
        }
    }
}

fn items(value: &Value) -> impl Iterator<Item = (usize, &Value)> {
    value.as_array().into_iter().flatten().enumerate()
}

fn check_each(
    list: &Value,
    key: &str,
    path: &FieldPath,
    env: &Env,
    expected: ResultType,
    errors: &mut Vec<FieldError>,
) {
    for (index, item) in items(list) {
        check_one(item, key, &path.index(index), env, expected, errors);
    }
}

/// Returns whether the source is a plain field path such as `a.b["c"]`.
fn is_path(source: &str) -> bool {
    source.starts_with(|c: char| c.is_ascii_alphabetic() || c == '_')
        && !matches!(source, "true" | "false" | "null")
        && source.chars().all(|c| c.is_ascii_alphanumeric() || "_.[]\"'".contains(c))
}

/// Checks one expression, and returns its type if it compiles.
fn check_one(
    item: &Value,
    key: &str,
    path: &FieldPath,
    env: &Env,
    expected: ResultType,
    errors: &mut Vec<FieldError>,
) -> Option<Ty> {
    let source =
        item[key].as_str().map(str::trim).filter(|source| !source.is_empty() && !error_limit_reached(errors))?;
    let path = path.child(key);
    match compile(source, env) {
        Ok(program) => {
            let unknown = expected != ResultType::Any && matches!(program.ty, Ty::Dyn) && is_path(source);
            if unknown || !expected.accepts(&program.ty) {
                let found =
                    if matches!(program.ty, Ty::Null) { "null_type".to_owned() } else { program.ty.to_string() };
                let text = format!("must evaluate to {} but got {found}", expected.text());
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
