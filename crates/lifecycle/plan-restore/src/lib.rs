//! Plans a restore: from the objects of a backup and the present state of the cluster to a list of steps.
//!
//! | Command | Planner | Result |
//! | --- | --- | --- |
//! | `restore --namespace` | [`namespace::plan`] | A [`Plan`] of requests to the running cluster |
//! | `restore --namespace --replace` | [`namespace::replace`], and then [`namespace::plan`] | The same |
//! | `restore --volumes` | [`volumes::plan`] | The same |
//! | `restore --replace`, `--from` | [`replace::plan`], [`replace::plan_without_present`] | A [`replace::Replacement`], which changes the objects before a server sees them |
//!
//! Each plan obeys the four `rules`, whatever the application is. [`products`] refines a plan for the few applications
//! that Coracle knows. `coracle-backup` reads the present state and executes the plans, and `restore --dry-run` prints them.

mod application;
mod claims;
#[cfg(test)]
mod fixtures;
pub mod item;
pub mod local_volume;
mod locks;
pub mod namespace;
mod needs;
mod operators;
pub mod placement;
mod plan;
pub mod products;
pub mod replace;
mod retention;
mod rules;
mod selection;
mod snapshots;
#[cfg(test)]
mod tests;
pub mod volumes;

pub use self::application::{Application, Applications, ordinals};
pub use self::claims::{Disk, Leftover, Storage};
pub use self::item::Item;
pub use self::needs::{CRDS, is_derived};
pub use self::plan::{Action, Dependent, Gate, Plan, Report, Step, Transfer};
pub use self::retention::Retained;
pub use self::selection::{Scope, Selection};
