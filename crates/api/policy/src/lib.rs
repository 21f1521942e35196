//! Evaluates ValidatingAdmissionPolicy, MutatingAdmissionPolicy and match conditions for a [`Request`]. Webhooks also
//! use the rule and selector [`matching`].
//!
//! Call [`ValidatingPolicy::compile`] or [`MutatingPolicy::compile`] when a policy is stored, and `evaluate` for each
//! request. [`Conditions`] handles `matchConditions`. As in upstream, objects are dynamically typed during evaluation;
//! [`type_check`] separately checks a policy against the types of the kinds that it matches.
//!
//! This crate uses no storage, HTTP or clock: the caller looks up bindings, parameters and namespaces.

mod authorize;
mod conditions;
mod expressions;
mod input;
pub mod matching;
mod mutating;
mod validating;

pub use authorize::{AuthorizeFn, AuthorizerDecision, AuthorizerQuery};
pub use conditions::{Conditions, MatchResult};
pub use expressions::{device_errors, expression_errors};
pub use input::Request;
pub use mutating::MutatingPolicy;
pub use validating::{Action, Decision, Outcome, ValidatingPolicy, denial_message, type_check, warning_message};

/// Cost limit for all match conditions of one webhook or policy (`RuntimeCELCostBudgetMatchConditions`).
pub const CONDITIONS_COST_MAX: u64 = 2_500_000;

/// An error in compiling or evaluating a policy.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PolicyError {
    /// An expression is malformed or has the wrong type.
    #[error("compilation failed: {0}")]
    Compile(String),
    /// An expression failed at run time.
    #[error("expression '{expression}' resulted in error: {error}")]
    Evaluate {
        /// The source text.
        expression: String,
        /// CEL's message.
        error: String,
    },
    /// The expressions of a policy, or its match conditions, exceeded their total cost budget.
    #[error("validation failed due to running out of cost budget, no further validation rules will be run")]
    Budget,
    /// A mutation could not be computed or applied.
    #[error("{0}")]
    Patch(String),
    /// A JSON patch has made something that is no object of the kind. This fails the request under any `failurePolicy`.
    #[error("{0}")]
    Decode(String),
}
