//! The variables that expressions see for a request.

use std::{
    collections::HashMap,
    sync::{Arc, OnceLock, Weak},
};

use coracle_api_cel::{CALL_COST_MAX, Env, EvalError, Host, Meter, Program, Ty, Val, compile};
use coracle_api_meta::{Gvk, Gvr, UserInfo, Value};
use coracle_json::json;

use crate::{
    PolicyError,
    authorize::{AuthorizeFn, authorizer},
};

/// An admission request.
#[derive(Clone, Copy)]
pub struct Request<'a> {
    /// `CREATE`, `UPDATE`, `DELETE`, `CONNECT`.
    pub operation: &'a str,
    /// The kind in which the policy sees the objects.
    pub kind: &'a Gvk,
    /// The resource as the policy sees it.
    pub resource: &'a Gvr,
    /// The kind and resource of the original request, if the policy sees it converted to an equivalent one.
    pub original: Option<(&'a Gvk, &'a Gvr)>,
    /// Empty for the main resource.
    pub subresource: &'a str,
    /// Empty for a cluster-scoped object.
    pub namespace: &'a str,
    /// Empty if the name is yet to be generated.
    pub name: &'a str,
    /// The variable `object`; `None` for a deletion.
    pub object: Option<&'a Value>,
    /// The variable `oldObject`; `None` for a creation.
    pub old_object: Option<&'a Value>,
    /// The Namespace object, for a namespaced resource.
    pub namespace_object: Option<&'a Value>,
    /// Options of the request (`CreateOptions` and so on).
    pub options: Option<&'a Value>,
    /// Whether the request will not be persisted.
    pub dry_run: bool,
    /// Who makes the request, after any impersonation.
    pub user: &'a UserInfo,
    /// Performs the checks of `authorizer`.
    pub authorize: Option<AuthorizeFn<'a>>,
}

/// An expression with its source.
#[derive(Debug, Clone)]
pub(crate) struct Expression {
    pub source: String,
    program: Program,
}

/// Returns the variables available to policy expressions. `params` exists only with a `paramKind`.
pub(crate) fn environment(has_params: bool) -> Env {
    let mut names = vec!["object", "oldObject", "request", "namespaceObject", "variables", "authorizer"];
    if has_params {
        names.push("params");
    }
    names
        .into_iter()
        .fold(Env::default(), |env, name| env.with(name, Ty::Dyn))
        .with("authorizer.requestResource", Ty::Dyn)
}

impl Expression {
    pub fn compile(source: &str, env: &Env) -> Result<Self, PolicyError> {
        let program = compile(source, env).map_err(|error| PolicyError::Compile(error.to_string()))?;
        Ok(Self { source: source.to_owned(), program })
    }

    pub fn ty(&self) -> &Ty {
        &self.program.ty
    }

    /// Evaluates the expression and charges `cost_left`. After [`PolicyError::Budget`], all further evaluations fail.
    pub fn eval<'a>(&self, input: &Input<'a>, cost_left: &mut u64) -> Result<Val<'a>, PolicyError> {
        if *cost_left == 0 {
            return Err(PolicyError::Budget);
        }
        let mut meter = Meter::new(CALL_COST_MAX);
        let result = self.program.eval(&input.variables, &mut meter);
        let rest = cost_left.checked_sub(meter.spent());
        *cost_left = rest.unwrap_or_default();
        rest.ok_or(PolicyError::Budget)?;
        result.map_err(|error| self.failed(&error))
    }

    pub fn failed(&self, error: &EvalError) -> PolicyError {
        PolicyError::Evaluate { expression: self.source.clone(), error: error.to_string() }
    }
}

/// The variables of one evaluation.
pub(crate) struct Input<'a> {
    variables: Vec<(&'static str, Val<'a>)>,
}

/// Builds the `request` variable.
pub(crate) fn request_value(request: &Request<'_>) -> Value {
    let kind = |gvk: &Gvk| json!({ "group": gvk.group, "version": gvk.version, "kind": gvk.kind });
    let resource = |gvr: &Gvr| json!({ "group": gvr.group, "version": gvr.version, "resource": gvr.resource });
    let (request_kind, request_resource) = request.original.unwrap_or((request.kind, request.resource));
    let user = coracle_json::to_value(request.user).unwrap_or_default();
    let mut request_json = json!({
        "kind": kind(request.kind), "requestKind": kind(request_kind),
        "resource": resource(request.resource), "requestResource": resource(request_resource),
        "operation": request.operation, "userInfo": user, "dryRun": request.dry_run, "options": request.options,
    });
    // Empty fields are omitted, so that `has` returns false.
    let texts = [
        ("subResource", request.subresource),
        ("requestSubResource", request.subresource),
        ("name", request.name),
        ("namespace", request.namespace),
    ];
    for (field, text) in texts.into_iter().filter(|(_, text)| !text.is_empty()) {
        request_json[field] = text.into();
    }
    request_json
}

impl<'a> Input<'a> {
    /// `request_json` is the result of [`request_value`].
    pub fn new(
        request: &Request<'a>,
        request_json: &'a Value,
        params: Option<&'a Value>,
        composed: &'a [(String, Expression)],
    ) -> Self {
        let json = |value: Option<&'a Value>| value.map_or(Val::Null, |value| Val::from_json(value, &Ty::Dyn));
        let mut variables = vec![
            ("object", json(request.object)),
            ("oldObject", json(request.old_object)),
            ("request", Val::from_json(request_json, &Ty::Dyn)),
            ("namespaceObject", json(request.namespace_object)),
            ("params", json(params)),
        ];
        if let Some(authorize) = request.authorize {
            variables.push(("authorizer", authorizer(authorize, request)));
        }
        let base = variables.clone();
        let mut indices = HashMap::new();
        for (index, (name, _)) in composed.iter().enumerate() {
            indices.entry(name.as_str()).or_insert(index);
        }
        let host = Arc::new_cyclic(|this: &Weak<Variables<'a>>| Variables {
            composed,
            indices,
            values: composed.iter().map(|_| OnceLock::new()).collect(),
            base,
            this: this.clone(),
        });
        variables.push(("variables", Val::Host(host)));
        Self { variables }
    }
}

/// The value of a variable and its evaluation depth.
type Evaluated<'a> = (Result<Val<'a>, EvalError>, usize);

/// The `variables` object. Each variable is evaluated on first use.
#[derive(Debug)]
struct Variables<'a> {
    composed: &'a [(String, Expression)],
    indices: HashMap<&'a str, usize>,
    values: Vec<OnceLock<Evaluated<'a>>>,
    base: Vec<(&'static str, Val<'a>)>,
    this: Weak<Variables<'a>>,
}

impl<'a> Host<'a> for Variables<'a> {
    fn field(&self, name: &str, meter: &mut Meter) -> Result<Val<'a>, EvalError> {
        let missing = || EvalError::NoKey(name.to_owned());
        let index = *self.indices.get(name).ok_or_else(missing)?;
        let slot = self.values.get(index).ok_or_else(missing)?;
        if let Some((cached, levels)) = slot.get() {
            meter.reuse_variable(*levels)?;
            return cached.clone();
        }
        // A variable can refer only to earlier ones.
        let mut variables = self.base.clone();
        variables.push(("variables", Val::Host(Arc::new(EarlierVariables { all: self.this.clone(), count: index }))));
        let (value, levels) = meter.variable(|meter| self.composed[index].1.program.eval(&variables, meter));
        let value =
            value.map_err(|error| EvalError::Other(format!("composited variable {name:?} fails to evaluate: {error}")));
        let _ = slot.set((value.clone(), levels));
        value
    }

    fn call(&self, _: &str, _: &[Val<'a>], _: &mut Meter) -> Result<Val<'a>, EvalError> {
        Err(EvalError::Overload)
    }
}

/// The first `count` variables. It holds a weak reference, because it can itself be a variable's value.
#[derive(Debug)]
struct EarlierVariables<'a> {
    all: Weak<Variables<'a>>,
    count: usize,
}

impl<'a> Host<'a> for EarlierVariables<'a> {
    fn field(&self, name: &str, meter: &mut Meter) -> Result<Val<'a>, EvalError> {
        let all = self.all.upgrade().filter(|all| all.indices.get(name).is_some_and(|index| *index < self.count));
        all.ok_or_else(|| EvalError::NoKey(name.to_owned()))?.field(name, meter)
    }

    fn call(&self, _: &str, _: &[Val<'a>], _: &mut Meter) -> Result<Val<'a>, EvalError> {
        Err(EvalError::Overload)
    }
}

/// Compiles `spec.variables`.
pub(crate) fn composed(spec: &Value, env: &Env) -> Result<Vec<(String, Expression)>, PolicyError> {
    let variables = spec["variables"].as_array().into_iter().flatten();
    variables
        .map(|variable| {
            let text = |key: &str| variable[key].as_str().unwrap_or_default();
            Ok((text("name").to_owned(), Expression::compile(text("expression"), env)?))
        })
        .collect()
}
