//! ValidatingAdmissionPolicy.
//!
//! Source: `k8s.io/apiserver/pkg/admission/plugin/policy/validating`.

use coracle_api_cel::{Env, REQUEST_COST_MAX, Ty, Val, compile as compile_cel};
use coracle_api_meta::Value;
use coracle_json::json;

use crate::{
    Conditions, MatchResult, PolicyError, Request,
    input::{Expression, Input, composed, environment, request_value},
};

/// Maximum length of a `messageExpression` result.
const MESSAGE_BYTES_MAX: usize = 5 * 1024;
/// Maximum length of an audit annotation value.
const ANNOTATION_BYTES_MAX: usize = 10 * 1024;

/// A compiled policy.
#[derive(Debug, Clone)]
pub struct ValidatingPolicy {
    fail_closed: bool,
    /// Reported by every evaluation.
    compile_error: Option<PolicyError>,
    conditions: Conditions,
    variables: Vec<(String, Expression)>,
    validations: Vec<Validation>,
    annotations: Vec<(String, Expression)>,
}

#[derive(Debug, Clone)]
struct Validation {
    expression: Expression,
    message: String,
    message_expression: Option<Expression>,
    reason: String,
}

/// A failed validation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Decision {
    /// Index of the validation.
    pub index: usize,
    /// What the client or the audit log is told.
    pub message: String,
    /// `Invalid`, `Forbidden`, ...; empty for errors, which count as `Invalid`.
    pub reason: String,
}

/// A binding's action for failed validations.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Action {
    /// Rejects the request.
    Deny,
    /// Returns a warning to the client.
    Warn,
    /// Records the failure in the audit event.
    Audit,
}

/// The result of evaluating a policy for a request.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Outcome {
    /// The validations that failed. The binding's actions say what follows from them.
    pub decisions: Vec<Decision>,
    /// Errors in audit annotations, which deny the request regardless of the binding's actions.
    pub failures: Vec<Decision>,
    /// Audit annotations by key.
    pub annotations: Vec<(String, String)>,
}

impl Action {
    /// Returns the `validationActions` of a binding.
    #[must_use]
    pub fn from_binding(binding: &Value) -> Vec<Self> {
        let actions = binding["spec"]["validationActions"].as_array().into_iter().flatten();
        let action = |action: &Value| match action.as_str() {
            Some("Deny") => Some(Self::Deny),
            Some("Warn") => Some(Self::Warn),
            Some("Audit") => Some(Self::Audit),
            _ => None,
        };
        actions.filter_map(action).collect()
    }
}

/// Returns the Status message for a denied request.
#[must_use]
pub fn denial_message(policy: &str, binding: &str, decision: &Decision) -> String {
    format!("ValidatingAdmissionPolicy '{policy}' with binding '{binding}' denied request: {}", decision.message)
}

/// Returns the warning for a failed validation with the `Warn` action.
#[must_use]
pub fn warning_message(policy: &str, binding: &str, decision: &Decision) -> String {
    format!("Validation failed for ValidatingAdmissionPolicy '{policy}' with binding '{binding}': {}", decision.message)
}

impl ValidatingPolicy {
    /// Compiles a policy. Compile errors are reported when it is evaluated; an invalid `messageExpression` is ignored.
    #[must_use]
    pub fn compile(policy: &Value) -> Self {
        let spec = &policy["spec"];
        let env = environment(spec["paramKind"].is_object());
        let mut compile_error = None;
        let mut record_error = |error: PolicyError| compile_error = compile_error.take().or(Some(error));
        let conditions = Conditions::with(&spec["matchConditions"], &env).map_err(|(_, error)| record_error(error));
        let variables = composed(spec, &env).map_err(&mut record_error);
        let items = |key: &str| spec[key].as_array().map(Vec::as_slice).unwrap_or_default();
        let validations = items("validations").iter().map(|validation| compile_validation(validation, &env));
        let validations = validations.collect::<Result<_, _>>().map_err(&mut record_error);
        let annotations = items("auditAnnotations").iter().map(|annotation| {
            let text = |key: &str| annotation[key].as_str().unwrap_or_default();
            Ok((text("key").to_owned(), Expression::compile(text("valueExpression"), &env)?))
        });
        let annotations = annotations.collect::<Result<_, _>>().map_err(&mut record_error);
        Self {
            fail_closed: spec["failurePolicy"] != "Ignore",
            conditions: conditions.unwrap_or_default(),
            variables: variables.unwrap_or_default(),
            validations: validations.unwrap_or_default(),
            annotations: annotations.unwrap_or_default(),
            compile_error,
        }
    }

    /// Evaluates the policy for a matching request, with one of a binding's parameter objects.
    #[must_use]
    pub fn evaluate(&self, request: &Request<'_>, params: Option<&Value>) -> Outcome {
        let mut outcome = Outcome::default();
        if let Some(error) = &self.compile_error {
            self.failure(0, error.to_string(), &mut outcome);
            return outcome;
        }
        let request_json = request_value(request);
        let input = Input::new(request, &request_json, params, &self.variables);
        match self.conditions.evaluate_input(&input) {
            MatchResult::Match => {}
            MatchResult::Skip => return outcome,
            MatchResult::Failed(error) => {
                self.failure(0, error, &mut outcome);
                return outcome;
            }
        }
        let mut cost_left = REQUEST_COST_MAX;
        for (index, validation) in self.validations.iter().enumerate() {
            match validation.expression.eval(&input, &mut cost_left) {
                Ok(Val::Bool(true)) => {}
                Ok(_) => outcome.decisions.push(Decision {
                    index,
                    message: validation.message(&input, &mut cost_left),
                    reason: validation.reason.clone(),
                }),
                // Exhausting the budget replaces all other decisions.
                Err(error @ PolicyError::Budget) => {
                    outcome.decisions.clear();
                    self.failure(0, error.to_string(), &mut outcome);
                    return outcome;
                }
                Err(error) => self.failure(index, error.to_string(), &mut outcome),
            }
        }
        self.annotate(&input, &mut outcome);
        outcome
    }

    /// Records an error as a failed validation, unless `failurePolicy` is `Ignore`.
    fn failure(&self, index: usize, message: String, outcome: &mut Outcome) {
        if self.fail_closed {
            outcome.decisions.push(Decision { index, message, reason: String::new() });
        }
    }

    fn annotate(&self, input: &Input<'_>, outcome: &mut Outcome) {
        let mut cost_left = REQUEST_COST_MAX;
        let failure = |message| Decision { index: 0, message, reason: String::new() };
        for (key, expression) in &self.annotations {
            match expression.eval(input, &mut cost_left) {
                Ok(Val::Str(text)) if !text.trim().is_empty() => {
                    let mut end = text.trim().len().min(ANNOTATION_BYTES_MAX);
                    while !text.trim().is_char_boundary(end) {
                        end -= 1;
                    }
                    outcome.annotations.push((key.clone(), text.trim()[..end].to_owned()));
                }
                Ok(Val::Str(_) | Val::Null) => {}
                Ok(other) => outcome.failures.push(failure(unsupported(&expression.source, &other))),
                Err(error) if self.fail_closed => outcome.failures.push(failure(error.to_string())),
                Err(_) => {}
            }
        }
    }
}

/// Returns the error for an audit annotation that is neither a string nor null.
fn unsupported(source: &str, value: &Val<'_>) -> String {
    let name = value.type_name();
    let ty = match name.as_str() {
        "list" => "list(dyn)",
        "map" => "map(dyn, dyn)",
        other => other,
    };
    format!(
        "valueExpression '{source}' resulted in unsupported return type: {ty}. Return type must be either string or null."
    )
}

fn compile_validation(validation: &Value, env: &Env) -> Result<Validation, PolicyError> {
    let text = |key: &str| validation[key].as_str().unwrap_or_default();
    let reason = if text("reason").is_empty() { "Invalid" } else { text("reason") };
    Ok(Validation {
        expression: Expression::compile(text("expression").trim(), env)?,
        message: text("message").trim().to_owned(),
        message_expression: Expression::compile(text("messageExpression"), env).ok(),
        reason: reason.to_owned(),
    })
}

impl Validation {
    fn message(&self, input: &Input<'_>, cost_left: &mut u64) -> String {
        let evaluated = self.message_expression.as_ref().and_then(|expression| expression.eval(input, cost_left).ok());
        if let Some(Val::Str(text)) = evaluated {
            let text = text.trim();
            if !text.is_empty() && text.len() <= MESSAGE_BYTES_MAX && !text.contains('\n') {
                return text.to_owned();
            }
        }
        if self.message.is_empty() {
            format!("failed expression: {}", self.expression.source)
        } else {
            self.message.clone()
        }
    }
}

/// Returns `status.typeChecking.expressionWarnings`: the type errors in a policy's expressions for each kind that it
/// matches. `kinds` holds their names and types, and `params` the parameter type if it is known.
#[must_use]
pub fn type_check(policy: &Value, kinds: &[(String, Ty)], params: Option<&Ty>) -> Vec<Value> {
    let spec = &policy["spec"];
    let mut warnings = Vec::new();
    for (index, validation) in spec["validations"].as_array().into_iter().flatten().enumerate() {
        for key in ["expression", "messageExpression"] {
            let Some(source) = validation[key].as_str().filter(|source| !source.is_empty()) else { continue };
            let found: Vec<String> = kinds
                .iter()
                .filter_map(|(name, ty)| {
                    let error = compile_cel(source, &typed_env(spec, ty, params)).err()?;
                    Some(format!("{name}: compilation failed: {error}\n"))
                })
                .collect();
            if !found.is_empty() {
                let field = format!("spec.validations[{index}].{key}");
                warnings.push(json!({ "fieldRef": field, "warning": found.join("\n") }));
            }
        }
    }
    warnings
}

/// Returns the environment in which `object` and `oldObject` have type `ty`.
fn typed_env(spec: &Value, ty: &Ty, params: Option<&Ty>) -> Env {
    let mut env = environment(spec["paramKind"].is_object());
    for (name, declared) in &mut env.variables {
        match (name.as_ref(), params) {
            ("object" | "oldObject", _) => *declared = ty.clone(),
            ("params", Some(params)) => *declared = params.clone(),
            _ => {}
        }
    }
    env
}
