//! Decides when to stand in for a node whose kubelet answers, but which does not announce its address.
//!
//! That happens after a restart without the API server, while a separate `coracle network` is down, or if the process hangs.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::{Duration, Instant};

/// Longer than an address stays on a node that no longer renews it.
const SILENCE_MAX: Duration = Duration::from_secs(12);
/// Each further candidate waits this much longer, and so hears the one before it take over.
const TURN_DELAY: Duration = Duration::from_secs(4);

/// The addresses that a node above this one should hold.
#[derive(Default)]
pub(super) struct Standby(BTreeMap<IpAddr, State>);

#[derive(Clone, Copy)]
struct State {
    /// How many candidates are above this node.
    position: usize,
    /// When another node last had the address. `None` while this one stands in.
    seen_at: Option<Instant>,
}

impl Standby {
    /// Takes this node's position for each address. A new address counts as held.
    pub fn set_addresses(&mut self, positions: &BTreeMap<IpAddr, usize>, now: Instant) {
        let state = |(address, position): (&IpAddr, &usize)| {
            (*address, State { position: *position, seen_at: self.0.get(address).map_or(Some(now), |it| it.seen_at) })
        };
        self.0 = positions.iter().map(state).collect();
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Records whether another node has the address.
    pub fn record(&mut self, address: IpAddr, is_held_elsewhere: bool, now: Instant) {
        self.0.entry(address).and_modify(|state| state.seen_at = is_held_elsewhere.then_some(now));
    }

    /// Returns the addresses that have not been announced for too long.
    pub fn silent(&self, now: Instant) -> Vec<IpAddr> {
        let is_silent = |state: &State| {
            let turns = u32::try_from(state.position.saturating_sub(1)).unwrap_or(u32::MAX);
            state.seen_at.is_some_and(|at| now.duration_since(at) >= SILENCE_MAX + TURN_DELAY * turns)
        };
        self.0.iter().filter(|(_, state)| is_silent(state)).map(|(address, _)| *address).collect()
    }

    pub fn stands_in(&self, address: &IpAddr) -> bool {
        self.0.get(address).is_some_and(|state| state.seen_at.is_none())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_next_candidate_stands_in_until_the_address_is_announced_again() {
        let [next, later] = [1, 2].map(|last| IpAddr::from([192, 0, 2, last]));
        let positions = BTreeMap::from([(next, 1), (later, 2)]);
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let mut standby = Standby::default();
        standby.set_addresses(&positions, start);
        assert_eq!([11, 12, 16].map(|seconds| standby.silent(at(seconds)).len()), [0, 1, 2]);

        standby.record(next, false, at(12));
        standby.set_addresses(&positions, at(13));
        assert!(standby.stands_in(&next) && !standby.stands_in(&later));
        assert_eq!(standby.silent(at(16)), [later]);

        standby.record(next, true, at(20));
        assert!(!standby.stands_in(&next));
        assert_eq!(standby.silent(at(31)), [later]);
    }
}
