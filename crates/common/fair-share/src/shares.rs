//! What each tenant holds, and the decisions that follow from it.

use std::cmp::Reverse;
use std::collections::BTreeMap;

/// How many times as much as stays free one tenant may hold.
const HELD_PER_FREE_MAX: u64 = 8;

/// Returns whether a tenant that has `held` may keep `amount` of what is `free`. So the first tenant can get eight ninths
/// of a pool, and the next one eight ninths of the rest.
#[must_use]
pub fn leaves_room(held: u64, amount: u64, free: u64) -> bool {
    // Counting the last unit as free lets a small tenant have it.
    let held_max = |left: u64| left.saturating_add(1).saturating_mul(HELD_PER_FREE_MAX);
    free.checked_sub(amount).is_some_and(|left| held.saturating_add(amount) <= held_max(left))
}

/// The amounts that tenants hold of one pool.
#[derive(Debug, Default)]
pub struct Shares {
    /// Has no zeros.
    held: BTreeMap<Box<str>, u64>,
    total: u64,
}

impl Shares {
    /// Returns what all tenants hold together.
    #[must_use]
    pub fn total(&self) -> u64 {
        self.total
    }

    /// Returns what one tenant holds.
    #[must_use]
    pub fn held(&self, tenant: &str) -> u64 {
        self.held.get(tenant).copied().unwrap_or(0)
    }

    /// Records that a tenant holds more.
    pub fn add(&mut self, tenant: &str, amount: u64) {
        self.total += amount;
        if let Some(held) = self.held.get_mut(tenant) {
            *held += amount;
        } else if amount > 0 {
            self.held.insert(tenant.into(), amount);
        }
    }

    /// Records that a tenant holds less.
    pub fn remove(&mut self, tenant: &str, amount: u64) {
        let Some(held) = self.held.get_mut(tenant) else { return };
        let amount = amount.min(*held);
        self.total -= amount;
        *held -= amount;
        if *held == 0 {
            self.held.remove(tenant);
        }
    }

    /// Applies [`leaves_room`] to a pool of this capacity.
    #[must_use]
    pub fn leaves_room(&self, tenant: &str, amount: u64, capacity: u64) -> bool {
        leaves_room(self.held(tenant), amount, capacity.saturating_sub(self.total))
    }

    /// Returns the tenants that would have more than an equal part of what is in use if `tenant` got `amount`, each with
    /// what it would have, the largest first.
    pub(crate) fn over_share(&self, tenant: &str, amount: u64) -> Vec<(&str, u64)> {
        let tenants = self.held.len() as u64 + u64::from(self.held(tenant) == 0);
        let share = self.total / tenants;

        let demands = self.held.iter().map(|(name, held)| (&**name, held + if **name == *tenant { amount } else { 0 }));
        let mut over = Vec::from_iter(demands.filter(|(_, demand)| *demand > share));
        over.sort_by_key(|(_, demand)| Reverse(*demand));
        over
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_greedy_tenant_leaves_a_ninth() {
        let mut shares = Shares::default();
        let taken = ["a", "b", "c", "d", "e"].map(|tenant| {
            while shares.leaves_room(tenant, 1, 900) {
                shares.add(tenant, 1);
            }
            shares.held(tenant)
        });
        assert_eq!(taken, [800, 89, 10, 1, 0]);

        shares.remove("a", 800);
        assert!(shares.leaves_room("b", 600, 900) && !shares.leaves_room("b", u64::MAX, 900));
        assert_eq!((shares.total(), shares.held.len()), (100, 3));
    }
}
