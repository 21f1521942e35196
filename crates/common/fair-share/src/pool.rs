//! Leases parts of a pool, and takes them back when it is full.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use crate::Shares;

/// How many of a tenant's idle holders are compared to find the one that has been idle for longest.
const COMPARED_MAX: usize = 64;

/// What has a lease. Its methods and its destructor run under the pool's lock, and must not use the pool.
pub trait Holder: Send + Sync {
    /// Returns `None` while it makes use of its lease. Of idle holders, the one with the lowest number yields first.
    fn idle_since(&self) -> Option<u64>;
    /// Makes it free what it holds soon. The pool no longer counts its lease.
    fn revoke(&self);
}

/// A pool of connections, streams or bytes. Clones share it.
#[derive(Clone)]
pub struct Pool(Arc<Mutex<State>>);

/// A part of a pool, until it is dropped or revoked.
#[must_use]
pub struct Lease {
    pool: Pool,
    key: Key,
}

/// A tenant, and a number that grows with each lease.
type Key = (Arc<str>, u64);
type Holding = (u64, Arc<dyn Holder>);

#[derive(Default)]
struct State {
    capacity: u64,
    shares: Shares,
    leases: BTreeMap<Key, Holding>,
    last_number: u64,
}

impl Pool {
    /// Creates an empty pool.
    #[must_use]
    pub fn new(capacity: u64) -> Self {
        Self(Arc::new(Mutex::new(State { capacity, ..State::default() })))
    }

    /// Leases one unit. If none is free, an idle holder of a tenant over its share yields, or else the newest holder of
    /// the largest tenant. Returns `None` if `tenant` would then be the largest itself.
    pub fn take(&self, tenant: &str, holder: Arc<dyn Holder>) -> Option<Lease> {
        let mut state = self.state();
        if state.shares.total() >= state.capacity {
            let key = state.next_to_yield(tenant)?;
            state.remove(&key)?.1.revoke();
        }
        Some(Lease { pool: self.clone(), key: state.insert(tenant, (1, holder)) })
    }

    /// Leases an amount if that [leaves room](crate::leaves_room), for holders that soon finish by themselves, such as
    /// buffers. Only a tenant's oldest holder yields, and only if it is idle. No lease counts for more than a quarter of
    /// the pool, so that each fits in the end.
    pub fn take_spare(&self, tenant: &str, amount: u64, holder: Arc<dyn Holder>) -> Option<Lease> {
        let mut state = self.state();
        let amount = amount.min(state.capacity / 4);
        while !state.shares.leaves_room(tenant, amount, state.capacity) {
            let over = state.shares.over_share(tenant, amount);
            let mut oldest = over.iter().filter_map(|(other, _)| state.leases_of(other).next());
            let key = oldest.find(|(_, (_, holder))| holder.idle_since().is_some())?.0.clone();
            state.remove(&key)?.1.revoke();
        }
        Some(Lease { pool: self.clone(), key: state.insert(tenant, (amount, holder)) })
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Lease {
    /// Counts the lease for another tenant, such as the user of a connection once that is known.
    pub fn transfer(&mut self, tenant: &str) {
        if *self.key.0 == *tenant {
            return;
        }
        let mut state = self.pool.state();
        if let Some(holding) = state.remove(&self.key) {
            self.key = state.insert(tenant, holding);
        }
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        self.pool.state().remove(&self.key);
    }
}

impl State {
    fn next_to_yield(&self, tenant: &str) -> Option<Key> {
        let over = self.shares.over_share(tenant, 1);
        let longest_idle = over.iter().find_map(|(other, _)| {
            let idle = self.leases_of(other).filter_map(|(key, (_, holder))| Some((holder.idle_since()?, key)));
            idle.take(COMPARED_MAX).min()
        });
        if let Some((_, key)) = longest_idle {
            return Some(key.clone());
        }

        let (largest, _) = over.first().filter(|(_, held)| *held > self.shares.held(tenant) + 1)?;
        Some(self.leases_of(largest).next_back()?.0.clone())
    }

    /// The oldest first.
    fn leases_of(&self, tenant: &str) -> std::collections::btree_map::Range<'_, Key, Holding> {
        let tenant = Arc::<str>::from(tenant);
        self.leases.range((tenant.clone(), 0)..=(tenant, u64::MAX))
    }

    fn insert(&mut self, tenant: &str, holding: Holding) -> Key {
        self.last_number += 1;
        let key = (Arc::from(tenant), self.last_number);
        self.shares.add(tenant, holding.0);
        self.leases.insert(key.clone(), holding);
        key
    }

    fn remove(&mut self, key: &Key) -> Option<Holding> {
        let holding = self.leases.remove(key)?;
        self.shares.remove(&key.0, holding.0);
        Some(holding)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Activity, Busy};

    /// Holders are named by their tenant's letter and a digit.
    struct Fixture {
        pool: Pool,
        leases: Vec<Lease>,
        busy: BTreeMap<&'static str, Busy>,
        revoked: Arc<Mutex<Vec<&'static str>>>,
    }

    impl Fixture {
        fn new(capacity: u64) -> Self {
            Self { pool: Pool::new(capacity), leases: Vec::new(), busy: BTreeMap::new(), revoked: Arc::default() }
        }

        /// Returns the holders that yielded, or `None` if the new one is refused.
        fn add(&mut self, name: &'static str, spare: Option<u64>) -> Option<Vec<&'static str>> {
            let revoked = self.revoked.clone();
            let holder = Activity::new(move || revoked.lock().expect("lock").push(name));
            self.busy.insert(name, holder.busy());
            self.leases.push(match spare {
                Some(amount) => self.pool.take_spare(&name[..1], amount, holder)?,
                None => self.pool.take(&name[..1], holder)?,
            });
            Some(std::mem::take(&mut self.revoked.lock().expect("lock")))
        }

        fn fill(&mut self, names: &[&'static str], spare: Option<u64>) {
            names.iter().for_each(|name| assert_eq!(self.add(name, spare), Some(vec![]), "{name}"));
        }
    }

    #[test]
    fn a_lone_tenant_has_the_whole_pool_until_another_needs_its_half() {
        let mut fixture = Fixture::new(4);
        fixture.fill(&["a1", "a2", "a3", "a4"], None);
        let results = ["a5", "b1", "b2", "b3", "a6"].map(|name| fixture.add(name, None));
        assert_eq!(results, [None, Some(vec!["a4"]), Some(vec!["a3"]), None, None]);

        fixture.leases.clear();
        let state = fixture.pool.state();
        assert_eq!((state.shares.total(), state.leases.len()), (0, 0));
    }

    #[test]
    fn the_longest_idle_yields_first_unless_it_is_within_its_share() {
        let mut fixture = Fixture::new(4);
        fixture.fill(&["b1", "a1", "a2", "a3"], None);
        for name in ["b1", "a2", "a1"] {
            fixture.busy.remove(name);
        }
        let results = ["a4", "c1", "a5"].map(|name| fixture.add(name, None));
        assert_eq!(results, [Some(vec!["a2"]), Some(vec!["a1"]), None]);
    }

    #[test]
    fn a_transferred_lease_counts_for_its_new_tenant() {
        let mut fixture = Fixture::new(2);
        fixture.fill(&["a1", "b1"], None);
        assert_eq!(fixture.add("c1", None), None);
        fixture.leases[1].transfer("a");
        assert_eq!(fixture.add("c2", None), Some(vec!["b1"]));
    }

    #[test]
    fn a_buffer_yields_only_once_it_has_stalled() {
        let mut fixture = Fixture::new(1000);
        fixture.fill(&["a1", "a2", "a3"], Some(5000));
        assert_eq!(fixture.add("a4", Some(200)), None);
        fixture.fill(&["b1"], Some(100));
        fixture.busy.remove("a1");
        assert_eq!(fixture.add("a5", Some(200)), Some(vec!["a1"]));
    }
}
