//! Grows generated objects, and takes them through admission and the planners. Their cost must grow no faster than they do.
//!
//! `tests/it` counts memory, for which this crate replaces the allocator. `tests/host` counts instructions. What objects
//! keep alive on a whole node is measured by `guest::growth` among the binary's host tests.

pub mod admission;
pub mod generate;
pub mod largest;
pub mod measure;
pub mod planners;

use crate::generate::{Part, Seed};
use crate::measure::Costs;

/// Builds an object with `size` items in each of `parts`, and measures the stages that it reaches.
pub fn process(seed: &Seed, parts: &[&Part], size: usize) -> Costs {
    let mut costs = Costs::default();
    let sent = seed.build(parts, size);
    if let Some(object) = admission::admit(&Default::default(), &seed.gvk, sent, &mut costs) {
        planners::plan(&object, &mut costs);
    }
    costs
}
