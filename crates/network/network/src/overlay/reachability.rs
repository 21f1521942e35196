//! Decides which nodes to probe, and which of them are unreachable.
//!
//! In a small cluster every node probes all others. In a large one each watches the few that follow it on a ring, and
//! names those that fall silent on its own Node. The others then probe these too, and believe only their own probes.
//!
//! Time is counted in rounds of probes that were really sent, so a stall of this node condemns no other.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use crate::names::fnv1a;

pub(super) const ROUND_INTERVAL: Duration = Duration::from_millis(300);
/// Up to this many other nodes are all probed. It also limits the suspects that are probed in a larger cluster.
const PROBED_MAX: usize = 64;
/// The nodes that each watches in a larger cluster.
pub(super) const WATCHED_MAX: usize = 3;
/// Unanswered rounds in a row that make a node a suspect, and that make it unreachable.
const MISSES_TO_SUSPECT: u32 = 3;
const MISSES_TO_EXCLUDE: u32 = 6;
/// The same for a node that its watcher has missed before.
const MISSES_TO_CONFIRM: u32 = 4;
/// Answered rounds in a row after which a node is used again. Each relapse doubles them.
const ANSWERS_TO_RETURN_MIN: u32 = 4;
const ANSWERS_TO_RETURN_MAX: u32 = 128;
/// Answered rounds in a row after which relapses are forgotten.
const ANSWERS_TO_FORGIVE: u32 = 256;

/// Another node that runs an agent.
pub(super) struct Peer<'a> {
    pub(super) name: &'a str,
    /// Its pod gateway; `None` if this node has no route to it.
    pub(super) gateway: Option<IpAddr>,
    pub(super) suspects: &'a BTreeSet<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Role {
    /// Probed by all nodes.
    Direct,
    /// Probed by this node on behalf of the others.
    Watched,
    /// Reported by one of its watchers.
    Suspect,
}

/// The nodes to probe, by name.
pub(super) type Targets = BTreeMap<String, (IpAddr, Role)>;

pub(super) fn targets(local: &str, peers: &[Peer<'_>]) -> Targets {
    let target = |peer: &Peer<'_>, role| Some((peer.name.to_owned(), (peer.gateway?, role)));
    if peers.len() <= PROBED_MAX {
        return peers.iter().filter_map(|peer| target(peer, Role::Direct)).collect();
    }
    // By hash, because nodes with similar names tend to fail together. `None` is this node.
    let mut ring: Vec<Option<&Peer<'_>>> = peers.iter().map(Some).chain([None]).collect();
    ring.sort_by_cached_key(|peer| fnv1a(peer.map_or(local, |peer| peer.name)).wrapping_mul(0x9e37_79b9_7f4a_7c15));
    let mut suspects = Targets::new();
    let mut own = Targets::new();
    for (position, watcher) in ring.iter().enumerate() {
        for peer in (1..=WATCHED_MAX).filter_map(|step| ring[(position + step) % ring.len()]) {
            match watcher {
                None => own.extend(target(peer, Role::Watched)),
                Some(watcher) if watcher.suspects.contains(peer.name) && suspects.len() < PROBED_MAX => {
                    suspects.extend(target(peer, Role::Suspect));
                }
                Some(_) => {}
            }
        }
    }
    suspects.extend(own);
    suspects
}

/// The history of the probed nodes.
#[derive(Debug, Default)]
pub(super) struct Reachability(BTreeMap<String, History>);

#[derive(Debug, Default)]
struct History {
    /// A node that has never answered may only be dropping the probes.
    has_answered: bool,
    misses: u32,
    answers: u32,
    is_excluded: bool,
    answers_to_return: u32,
}

impl Reachability {
    /// Records a round. `answered` is `None` for a node that was not probed in it.
    pub(super) fn record(&mut self, targets: &Targets, answered: impl Fn(IpAddr) -> Option<bool>) {
        self.0.retain(|name, _| targets.contains_key(name));
        for (name, (address, role)) in targets {
            if let Some(answered) = answered(*address) {
                self.0.entry(name.clone()).or_default().record(answered, *role);
            }
        }
    }

    pub(super) fn unreachable(&self) -> BTreeSet<String> {
        self.0.iter().filter(|(_, history)| history.is_excluded).map(|(name, _)| name.clone()).collect()
    }

    /// The watched nodes that the others should probe.
    pub(super) fn suspects(&self, targets: &Targets) -> BTreeSet<String> {
        let is_suspect = |(name, history): &(&String, &History)| {
            let is_silent = history.is_excluded || (history.has_answered && history.misses >= MISSES_TO_SUSPECT);
            is_silent && matches!(targets.get(*name), Some((_, Role::Watched)))
        };
        self.0.iter().filter(is_suspect).map(|(name, _)| name.clone()).collect()
    }
}

impl History {
    fn record(&mut self, answered: bool, role: Role) {
        if answered {
            (self.has_answered, self.misses, self.answers) = (true, 0, self.answers.saturating_add(1));
            self.is_excluded &= self.answers < self.answers_to_return;
            if self.answers >= ANSWERS_TO_FORGIVE {
                self.answers_to_return = 0;
            }
            return;
        }
        self.misses = self.misses.saturating_add(1);
        // A single lost packet does not interrupt a run of answers.
        if self.misses > 1 {
            self.answers = 0;
        }
        let is_dead = match self.has_answered {
            true => self.misses >= MISSES_TO_EXCLUDE,
            false => role == Role::Suspect && self.misses >= MISSES_TO_CONFIRM,
        };
        if is_dead && !std::mem::replace(&mut self.is_excluded, true) {
            self.answers_to_return = (self.answers_to_return * 2).clamp(ANSWERS_TO_RETURN_MIN, ANSWERS_TO_RETURN_MAX);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A round is `+` if answered, `-` if not, and ` ` if no probe was sent. Returns `x` where the node is excluded.
    fn history(role: Role, rounds: &str) -> String {
        let targets = [("a".to_owned(), ([10, 0, 0, 1].into(), role))].into();
        let mut state = Reachability::default();
        let round = |round| {
            state.record(&targets, |_| (round != ' ').then_some(round == '+'));
            if state.unreachable().is_empty() { '.' } else { 'x' }
        };
        rounds.chars().map(round).collect()
    }

    #[test]
    fn only_lasting_silence_excludes_a_node() {
        assert_eq!(history(Role::Direct, "+-------++++"), "......xxxxx.");
        assert_eq!(history(Role::Direct, "+-----+-----+"), ".............");
        assert_eq!(history(Role::Direct, "+--        -+"), ".............");
        assert_eq!(history(Role::Direct, "------------"), "............", "it may be dropping the probes");
        assert_eq!(history(Role::Suspect, "-----"), "...xx");
        assert_eq!(history(Role::Suspect, "+++++"), ".....", "a report alone excludes no node");
        assert!(ROUND_INTERVAL * (MISSES_TO_SUSPECT + MISSES_TO_CONFIRM + 2) < Duration::from_secs(3));
    }

    #[test]
    fn a_relapse_doubles_the_wait() {
        assert_eq!(history(Role::Direct, "+------++++------++++++++"), "......xxxx......xxxxxxxx.");
    }

    #[test]
    fn probing_is_bounded_at_5000_nodes() {
        let names: Vec<String> = (0..5000).map(|number| format!("node-{number}")).collect();
        let none = BTreeSet::new();
        let all = names.iter().cloned().collect();
        let targets_of = |local: &str, reports: &dyn Fn(&str) -> bool| {
            let others = names.iter().filter(|name| *name != local);
            let gateway = Some([10, 0, 0, 1].into());
            let peers = others.map(|name| Peer { name, gateway, suspects: if reports(name) { &all } else { &none } });
            targets(local, &peers.collect::<Vec<_>>())
        };
        let watched = targets_of("node-7", &|_| false);
        assert_eq!(watched.len(), WATCHED_MAX);
        let mut reported = targets_of("node-8", &|name| name == "node-7");
        reported.retain(|_, (_, role)| *role == Role::Suspect);
        assert!(reported.keys().eq(watched.keys()), "a node can report only those that it watches");
        assert!(targets_of("node-8", &|_| true).len() <= PROBED_MAX + WATCHED_MAX);

        let mut state = Reachability::default();
        [true, false, false, false].into_iter().for_each(|answered| state.record(&watched, |_| Some(answered)));
        assert!(state.suspects(&watched).iter().eq(watched.keys()));
    }
}
