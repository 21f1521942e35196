//! `matchConditions` of webhooks and policies.

use coracle_api_cel::{Env, Ty};
use coracle_api_meta::Value;

use crate::{
    CONDITIONS_COST_MAX, PolicyError, Request,
    input::{Expression, Input, environment, request_value},
};

/// Compiled match conditions, all of which must be true.
#[derive(Debug, Clone, Default)]
pub struct Conditions {
    conditions: Vec<Expression>,
}

/// The result of evaluating match conditions.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MatchResult {
    /// All conditions are true.
    Match,
    /// A condition is false, so the webhook or policy does not apply.
    Skip,
    /// Evaluation failed; the failure policy applies.
    Failed(String),
}

impl Conditions {
    /// Compiles the `matchConditions` of a webhook. An error includes the index of its condition.
    pub fn compile(conditions: &Value) -> Result<Self, (usize, PolicyError)> {
        Self::with(conditions, &environment(false))
    }

    pub(crate) fn with(conditions: &Value, env: &Env) -> Result<Self, (usize, PolicyError)> {
        let conditions = conditions.as_array().into_iter().flatten().enumerate();
        let compiled = conditions.map(|(index, condition)| {
            let source = condition["expression"].as_str().unwrap_or_default();
            let expression = Expression::compile(source, env).map_err(|error| (index, error))?;
            match expression.ty() {
                Ty::Bool | Ty::Dyn => Ok(expression),
                _ => Err((index, PolicyError::Compile("must evaluate to bool".to_owned()))),
            }
        });
        Ok(Self { conditions: compiled.collect::<Result<_, _>>()? })
    }

    /// Evaluates the conditions. A false condition skips the request even if others fail.
    #[must_use]
    pub fn evaluate(&self, request: &Request<'_>) -> MatchResult {
        if self.conditions.is_empty() {
            return MatchResult::Match;
        }
        let request_json = request_value(request);
        self.evaluate_input(&Input::new(request, &request_json, None, &[]))
    }

    pub(crate) fn evaluate_input(&self, input: &Input<'_>) -> MatchResult {
        let mut cost_left = CONDITIONS_COST_MAX;
        let mut errors = Vec::new();
        for condition in &self.conditions {
            match condition.eval(input, &mut cost_left).map(|value| value.as_bool()) {
                Ok(Ok(true)) => {}
                Ok(Ok(false)) => return MatchResult::Skip,
                Ok(Err(error)) => errors.push(condition.failed(&error).to_string()),
                Err(error @ PolicyError::Budget) => return MatchResult::Failed(error.to_string()),
                Err(error) => errors.push(error.to_string()),
            }
        }
        match errors.as_slice() {
            [] => MatchResult::Match,
            [error] => MatchResult::Failed(error.clone()),
            errors => MatchResult::Failed(format!("[{}]", errors.join(", "))),
        }
    }
}
