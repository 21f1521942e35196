//! The Common Expression Language as Kubernetes uses it: compilation, cost estimation and evaluation.
//!
//! [`compile`] parses and type-checks an expression against an [`Env`] of typed variables. The resulting [`Program`]
//! has a static cost estimate, and is evaluated against values ([`Val`]) under a [`Meter`]. JSON objects are accessed
//! in place, with the types from their schema. Error messages are cel-go's, because clients compare them.
//!
//! Macros are nodes of the syntax tree instead of being expanded, which keeps the evaluator small; each is charged what
//! its expansion costs upstream. This crate knows nothing of kinds or requests, and never reads the clock.

mod ast;
mod check;
mod cost;
mod device;
mod error;
mod estimate;
mod eval;
mod functions;
mod lex;
mod names;
mod net;
mod parse;
mod semver;
mod sig;
mod strings;
mod text;
mod ty;
mod val;

use std::{fmt, sync::Arc};

use coracle_api_meta::KubeVersion;
use coracle_api_meta::regexp::SizeBudget;

pub use device::{device_env, device_env_in};
pub use error::{CompileError, EvalError, Issue};
pub use eval::Meter;
pub use names::unescape;
pub use text::Text;
pub use ty::{ObjectType, Order, REQUEST_BYTES_MAX, Size, Ty};
pub use val::{Host, Val, parse_duration_format};

/// Cost limit for one evaluation (`PerCallLimit`).
pub const CALL_COST_MAX: u64 = 1_000_000;
/// Cost limit for all rules of one request (`RuntimeCELCostBudget`).
pub const REQUEST_COST_MAX: u64 = 10_000_000;
/// Estimated cost limit for one rule (`StaticEstimatedCostLimit`).
pub const RULE_COST_MAX: u64 = 10_000_000;
/// Estimated cost limit for all rules of a CRD (`StaticEstimatedCRDCostLimit`).
pub const CRD_COST_MAX: u64 = 100_000_000;

/// Resolves the type that `Name{...}` constructs.
pub type Objects = Arc<dyn Fn(&str) -> Option<Arc<dyn ObjectType>> + Send + Sync>;

/// The declarations available to an expression.
#[derive(Clone, Default)]
pub struct Env {
    /// The names that an expression may use, with their types.
    pub variables: Vec<(String, Ty)>,
    /// Enables `Name{...}` literals. With `None` no type can be constructed.
    pub objects: Option<Objects>,
    /// Enables `cel.bind(name, value, expression)`.
    pub allow_bind: bool,
    /// The size budget for regular expressions, shared by all clones of this environment.
    pub patterns: Arc<SizeBudget>,
    /// Decides which functions exist. Only the validation of new expressions sets it, so stored ones always compile.
    pub version: KubeVersion,
}

impl Env {
    /// Declares one more variable.
    #[must_use]
    pub fn with(mut self, name: &str, ty: Ty) -> Self {
        self.variables.push((name.to_owned(), ty));
        self
    }
}

impl fmt::Debug for Env {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Env").field("variables", &self.variables).finish_non_exhaustive()
    }
}

/// A compiled expression.
#[derive(Debug, Clone)]
pub struct Program {
    expr: ast::Expr,
    patterns: check::Patterns,
    /// The result type.
    pub ty: Ty,
    /// The estimated maximum cost.
    pub cost_max: u64,
    /// The environment variables that the expression refers to.
    pub used_variables: Vec<String>,
}

/// Parses and type-checks an expression.
pub fn compile(source: &str, env: &Env) -> Result<Program, CompileError> {
    let fail = |issues| CompileError { source_text: source.to_owned(), issues };
    let expr = parse::parse(source, env.allow_bind).map_err(fail)?;
    let checked = check::check(env, &expr);
    if !checked.issues.is_empty() {
        return Err(fail(checked.issues));
    }
    Ok(Program {
        expr,
        patterns: checked.patterns,
        ty: checked.ty,
        cost_max: checked.cost,
        used_variables: checked.used,
    })
}

/// Checks only the syntax of an expression.
pub fn parses(source: &str) -> Result<(), CompileError> {
    let fail = |issues| CompileError { source_text: source.to_owned(), issues };
    parse::parse(source, false).map(drop).map_err(fail)
}

impl Program {
    /// Evaluates the expression with the given variables.
    pub fn eval<'a>(&self, variables: &[(&str, Val<'a>)], meter: &mut Meter) -> Result<Val<'a>, EvalError> {
        eval::eval(&self.expr, &self.patterns, variables, meter)
    }
}
