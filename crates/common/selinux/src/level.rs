//! Chooses the MCS level that separates a pod or container from all others: a pair of categories.

use std::collections::BTreeSet;

use crate::{Error, Result};

/// The categories `c0` to `c1023`, which the policies of all distributions have.
const CATEGORIES: u32 = 1024;

/// The node and the engine do not know each other's containers, so each has half of the levels.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Pool {
    /// The sum of the categories is even.
    Pods,
    /// The sum is odd.
    Engine,
}

/// Returns a level of `pool` that is not in `used`. The search starts at a hash of `owner`, so that a pod which has lost its
/// sandbox gets its level again, and its volumes need no new labels.
pub fn free_level(owner: &str, pool: Pool, used: &BTreeSet<&str>) -> Result<String> {
    let start = coracle_api_meta::fnv::hash32(&[owner.as_bytes()]);
    let numbers = (0..CATEGORIES * CATEGORIES).map(|step| start.wrapping_add(step));
    let pairs = numbers.map(|number| (number / CATEGORIES % CATEGORIES, number % CATEGORIES));

    // Two different categories: a level with fewer would be open to each pod whose level includes it.
    let of_pool = pairs.filter(|(a, b)| a != b && (a + b).is_multiple_of(2) == (pool == Pool::Pods));
    let mut levels = of_pool.map(|(a, b)| format!("s0:c{},c{}", a.min(b), a.max(b)));
    levels.find(|level| !used.contains(level.as_str())).ok_or(Error::NoLevel)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_owner_gets_the_same_level_unless_it_is_taken() {
        let level = |used: &[&str]| free_level("uid", Pool::Pods, &used.iter().copied().collect()).expect("a level");
        let first = level(&[]);
        assert_eq!(level(&["s0:c0,c1"]), first);
        assert_ne!(level(&[&first]), first);
    }

    #[test]
    fn the_pools_share_no_level() {
        let levels = |pool| -> BTreeSet<String> {
            (0..3000).map(|owner| free_level(&owner.to_string(), pool, &BTreeSet::new()).expect("a level")).collect()
        };
        let pods = levels(Pool::Pods);
        assert!(pods.len() > 2900 && pods.is_disjoint(&levels(Pool::Engine)), "{}", pods.len());
    }
}
