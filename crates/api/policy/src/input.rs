//! What expressions see of a request.

use std::{
    collections::HashMap,
    sync::{Arc, OnceLock, Weak},
};

use coracle_api_cel::{CALL_COST_MAX, Env, EvalError, Host, Meter, Program, Ty, Val, compile};
use coracle_api_meta::{Gvk, Gvr, UserInfo, Value};
use coracle_json::json;

use crate::{
    PolicyError,
    authorize::{Ask, authorizer},
};

/// A request as admission sees it.
#[derive(Clone, Copy)]
pub struct Request<'a> {
    /// `CREATE`, `UPDATE`, `DELETE`, `CONNECT`.
    pub operation: &'a str,
    pub kind: &'a Gvk,
    pub resource: &'a Gvr,
    /// What the client asked for, where a policy sees it as another kind and resource.
    pub asked: Option<(&'a Gvk, &'a Gvr)>,
    /// Empty for the object itself.
    pub subresource: &'a str,
    pub namespace: &'a str,
    pub name: &'a str,
    pub object: Option<&'a Value>,
    pub old_object: Option<&'a Value>,
    /// The namespace of a namespaced object.
    pub namespace_object: Option<&'a Value>,
    /// Options of the request (`CreateOptions` and so on).
    pub options: Option<&'a Value>,
    pub dry_run: bool,
    pub user: &'a UserInfo,
    /// Answers what expressions ask of `authorizer`.
    pub ask: Option<Ask<'a>>,
}

/// An expression with its source.
#[derive(Debug, Clone)]
pub(crate) struct Expression {
    pub source: String,
    program: Program,
}

/// Variables that expressions of policies may name; `params` only where there is a `paramKind`.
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

    /// The value, paid for from what is left of the budget. After [`PolicyError::Budget`] nothing more is evaluated.
    pub fn eval<'a>(&self, input: &Input<'a>, left: &mut u64) -> Result<Val<'a>, PolicyError> {
        if *left == 0 {
            return Err(PolicyError::Budget);
        }
        let mut meter = Meter::new(CALL_COST_MAX);
        let result = self.program.eval(&input.variables, &mut meter);
        let rest = left.checked_sub(meter.spent());
        *left = rest.unwrap_or_default();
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

/// The `request` variable.
pub(crate) fn request_value(request: &Request<'_>) -> Value {
    let kind = |own: &Gvk| json!({ "group": own.group, "version": own.version, "kind": own.kind });
    let resource = |own: &Gvr| json!({ "group": own.group, "version": own.version, "resource": own.resource });
    let (asked_kind, asked_resource) = request.asked.unwrap_or((request.kind, request.resource));
    let user = coracle_json::to_value(request.user).unwrap_or_default();
    let mut described = json!({
        "kind": kind(request.kind), "requestKind": kind(asked_kind),
        "resource": resource(request.resource), "requestResource": resource(asked_resource),
        "operation": request.operation, "userInfo": user, "dryRun": request.dry_run, "options": request.options,
    });
    // What is empty is not there, and `has` says so.
    let texts = [
        ("subResource", request.subresource),
        ("requestSubResource", request.subresource),
        ("name", request.name),
        ("namespace", request.namespace),
    ];
    for (field, text) in texts.into_iter().filter(|(_, text)| !text.is_empty()) {
        described[field] = text.into();
    }
    described
}

impl<'a> Input<'a> {
    /// `described` is [`request_value`]'s.
    pub fn new(
        request: &Request<'a>,
        described: &'a Value,
        params: Option<&'a Value>,
        composed: &'a [(String, Expression)],
    ) -> Self {
        let json = |value: Option<&'a Value>| value.map_or(Val::Null, |value| Val::of(value, &Ty::Dyn));
        let mut variables = vec![
            ("object", json(request.object)),
            ("oldObject", json(request.old_object)),
            ("request", Val::of(described, &Ty::Dyn)),
            ("namespaceObject", json(request.namespace_object)),
            ("params", json(params)),
        ];
        if let Some(ask) = request.ask {
            variables.push(("authorizer", authorizer(ask, request)));
        }
        let base = variables.clone();
        let mut places = HashMap::new();
        for (index, (name, _)) in composed.iter().enumerate() {
            places.entry(name.as_str()).or_insert(index);
        }
        let host = Arc::new_cyclic(|own: &Weak<Variables<'a>>| Variables {
            composed,
            places,
            values: composed.iter().map(|_| OnceLock::new()).collect(),
            base,
            own: own.clone(),
        });
        variables.push(("variables", Val::Host(host)));
        Self { variables }
    }
}

/// The value of a variable, and the levels that evaluating it took.
type Evaluated<'a> = (Result<Val<'a>, EvalError>, usize);

/// `variables`: each is evaluated when it is first asked for.
#[derive(Debug)]
struct Variables<'a> {
    composed: &'a [(String, Expression)],
    places: HashMap<&'a str, usize>,
    values: Vec<OnceLock<Evaluated<'a>>>,
    base: Vec<(&'static str, Val<'a>)>,
    own: Weak<Variables<'a>>,
}

impl<'a> Host<'a> for Variables<'a> {
    fn field(&self, name: &str, meter: &mut Meter) -> Result<Val<'a>, EvalError> {
        let missing = || EvalError::NoKey(name.to_owned());
        let index = *self.places.get(name).ok_or_else(missing)?;
        let slot = self.values.get(index).ok_or_else(missing)?;
        if let Some((known, levels)) = slot.get() {
            meter.again(*levels)?;
            return known.clone();
        }
        // A variable may name those before it.
        let mut variables = self.base.clone();
        variables.push(("variables", Val::Host(Arc::new(Before { all: self.own.clone(), count: index }))));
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

/// The first `count` variables. They may be the value of one of them, so they do not own them.
#[derive(Debug)]
struct Before<'a> {
    all: Weak<Variables<'a>>,
    count: usize,
}

impl<'a> Host<'a> for Before<'a> {
    fn field(&self, name: &str, meter: &mut Meter) -> Result<Val<'a>, EvalError> {
        let all = self.all.upgrade().filter(|all| all.places.get(name).is_some_and(|index| *index < self.count));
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
