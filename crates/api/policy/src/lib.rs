//! ValidatingAdmissionPolicy, MutatingAdmissionPolicy and match conditions as decisions: given a [`Request`], what a policy
//! says. Rules and selectors ([`matching`]) serve webhooks too.
//!
//! Start at [`ValidatingPolicy::compile`] and [`MutatingPolicy::compile`] when a policy is stored, at their `evaluate` when a
//! request comes, at [`Conditions`] for `matchConditions`. Objects are dynamic in expressions, as upstream evaluates them; what
//! the types of a kind have against a policy is [`type_check`]'s.
//!
//! This crate never knows storage, HTTP or time of day: the caller finds the bindings, parameters and namespaces.

mod authorize;
mod conditions;
mod expressions;
mod input;
pub mod matching;
mod merge;
mod mutating;
mod validating;

pub use authorize::{Answer, Ask, Query};
pub use conditions::{Conditions, Verdict};
pub use expressions::{device_errors, expression_errors};
pub use input::Request;
pub use mutating::MutatingPolicy;
pub use validating::{Action, Decision, Outcome, ValidatingPolicy, denial, type_check, warning_of};

/// Greatest cost of all match conditions of one webhook or policy (`RuntimeCELCostBudgetMatchConditions`).
pub const CONDITIONS_COST_MAX: u64 = 2_500_000;

/// Why a policy gives no result.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PolicyError {
    #[error("compilation failed: {0}")]
    Compile(String),
    #[error("expression '{expression}' resulted in error: {error}")]
    Evaluate { expression: String, error: String },
    /// All expressions of a policy, or all match conditions, cost too much together.
    #[error("validation failed due to running out of cost budget, no further validation rules will be run")]
    Budget,
    #[error("{0}")]
    Patch(String),
}
