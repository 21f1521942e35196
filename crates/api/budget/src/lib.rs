//! Limits the work on one object, and contains its panics.
//!
//! ```text
//! match coracle_budget::run(Cost::OBJECT_MAX, || plan(object)) {
//!     Ok(plan) => execute(plan),
//!     Err(fault) => events.warning(object, SET_ASIDE, &fault.to_string()),
//! }
//! ```
//!
//! Code whose cost can grow faster than its input calls [`spend`] or [`produce`]. The meter belongs to the thread, so
//! planners need no parameter for it, and the charges depend only on the input, so all nodes decide alike. Work that is
//! over budget unwinds to [`run`], as a panic does. It must therefore be synchronous, and must leave no shared state half
//! changed. Outside of a budget, charges never fail.
//!
//! Work that spans `.await` points carries an [`Allowance`] instead.

mod allowance;
mod fault;
mod meter;

pub use allowance::Allowance;
pub use fault::{Fault, SET_ASIDE};
pub use meter::{Cost, cancellable, charged, contain, limited, produce, run, spend};
