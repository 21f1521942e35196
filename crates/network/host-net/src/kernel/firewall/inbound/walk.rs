//! Follows a packet through chains, along every path that it may take.

use std::collections::BTreeMap;

use crate::PortAccess;

/// The rules of each chain, evaluated for one packet.
pub(super) type Chains = BTreeMap<String, Vec<Rule>>;

/// Whether a condition holds. For several conditions, the greatest value counts.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Holds {
    #[default]
    Yes,
    /// The condition is not understood.
    Unknown,
    /// It depends on the addresses or the rate of the client.
    ForSome,
    No,
}

#[derive(Default)]
pub(super) enum Action {
    #[default]
    Continue,
    Accept,
    /// The packet does not reach its port: it is dropped, rejected or sent elsewhere.
    Drop,
    Return,
    Jump(String),
    Goto(String),
    Unknown,
}

#[derive(Default)]
pub(super) struct Rule {
    pub holds: Holds,
    pub names_port: bool,
    pub action: Action,
}

impl From<bool> for Holds {
    fn from(holds: bool) -> Self {
        if holds { Self::Yes } else { Self::No }
    }
}

impl Holds {
    pub(super) fn negated_if(self, is_negated: bool) -> Self {
        match self {
            Self::Yes if is_negated => Self::No,
            Self::No if is_negated => Self::Yes,
            other => other,
        }
    }
}

/// Returns what a base chain does with the packet. A port that is opened or closed for certain clients is open.
pub(super) fn access(chains: &Chains, base: &str, policy_drop: bool) -> PortAccess {
    let exits = Walk { chains, seen: BTreeMap::new() }.chain(base);
    let may_accept = exits.accepts || (exits.returns && !policy_drop);
    let may_drop = exits.drops || (exits.returns && policy_drop);
    match (may_accept, may_drop) {
        (true, false) => PortAccess::Open,
        (true, true) => PortAccess::Unknown,
        (false, _) => PortAccess::Blocked,
    }
}

/// What a chain may do with the packet.
#[derive(Clone, Copy, Default)]
struct Exits {
    accepts: bool,
    drops: bool,
    returns: bool,
}

struct Walk<'a> {
    chains: &'a Chains,
    seen: BTreeMap<String, Exits>,
}

impl Walk<'_> {
    /// The kernel limits the depth of jumps.
    fn chain(&mut self, name: &str) -> Exits {
        if let Some(exits) = self.seen.get(name) {
            return *exits;
        }

        // The kernel rejects loops, but a listing is text, and a comment in it can look like a rule.
        self.seen.insert(name.to_owned(), Exits { accepts: true, drops: true, returns: true });

        let none = Exits::default();
        let mut exits = none;
        let mut reaches_end = true;
        for rule in self.chains.get(name).into_iter().flatten().filter(|rule| rule.holds != Holds::No) {
            let (own, continues) = match &rule.action {
                Action::Continue => continue,
                Action::Accept => (Exits { accepts: true, ..none }, false),
                Action::Drop => (Exits { drops: true, ..none }, false),
                Action::Return => (Exits { returns: true, ..none }, false),
                Action::Unknown => (Exits { accepts: true, drops: true, ..none }, true),
                Action::Goto(target) => (self.chain(target), false),
                Action::Jump(target) => {
                    let inner = self.chain(target);
                    (Exits { returns: false, ..inner }, inner.returns)
                }
            };

            let is_for_some = rule.holds == Holds::ForSome;
            exits.accepts |= own.accepts;
            exits.drops |= own.drops && !is_for_some;
            exits.returns |= own.returns;

            let opens_port = is_for_some && rule.names_port && matches!(rule.action, Action::Accept);
            if opens_port || (rule.holds == Holds::Yes && !continues) {
                reaches_end = false;
                break;
            }
        }

        exits.returns |= reaches_end;
        self.seen.insert(name.to_owned(), exits);
        exits
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_result_of_a_loop_is_unknown() {
        let chain = |name: &str, action| (name.to_owned(), vec![Rule { action, ..Rule::default() }]);
        let chains = Chains::from([chain("a", Action::Jump("b".into())), chain("b", Action::Goto("a".into()))]);
        assert_eq!(access(&chains, "a", true), PortAccess::Unknown);
    }
}
