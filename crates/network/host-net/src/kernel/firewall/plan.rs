//! Decides which rules a foreign table needs, whether it belongs to nftables or to legacy iptables.
//!
//! Only catch-all drops are overridden. A rule that drops particular addresses, ports or interfaces is the administrator's
//! intent, and a chain that has only such rules is left alone.

use std::collections::{BTreeMap, BTreeSet};

use crate::HostAccess;

/// The chain that dockerd leaves to the administrator's rules.
pub(super) const DOCKER_USER: &str = "DOCKER-USER";
/// The comment of the rule that tells that Coracle has made the chain drop by default.
pub(super) const OWN_POLICY: &str = "coracle: drops by default";

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Hook {
    Input,
    Forward,
    Output,
}

#[derive(Debug, Default)]
pub(super) struct Chain {
    /// Set for base chains of type `filter` at a hook that pod traffic passes.
    pub(super) hook: Option<Hook>,
    pub(super) policy_drop: bool,
    pub(super) rules: Vec<Rule>,
}

impl Chain {
    pub(super) fn has_rule(&self, comment: &str) -> bool {
        self.rules.iter().any(|rule| rule.comment.as_deref() == Some(comment))
    }

    /// Whether only Coracle's own policy drops. Our rules then go last, so that those of others stay in force.
    pub(super) fn takes_rules_last(&self, first_drop: usize) -> bool {
        first_drop == self.rules.len() && self.has_rule(OWN_POLICY)
    }
}

/// The chains of one table, by name.
pub(super) type Chains = BTreeMap<String, Chain>;

#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Rule {
    /// Legacy rules have none.
    pub(super) handle: u64,
    pub(super) action: Action,
    pub(super) comment: Option<String>,
}

/// What a rule does to a new connection of the bridge, whatever its addresses and ports.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) enum Action {
    Drop,
    Jump(String),
    #[default]
    Other,
}

/// Whether the bridge is the input or the output interface of a packet.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Side {
    In,
    /// Like `In`, for the packets that have [`coracle_nft::MARK_SERVED`].
    InIfMarked,
    Out,
    /// Like `In`, but the rule jumps to [`DOCKER_USER`] instead of accepting.
    InToDockerUser,
    /// The same for `Out`.
    OutToDockerUser,
}

impl Side {
    pub(super) fn is_out(self) -> bool {
        matches!(self, Side::Out | Side::OutToDockerUser)
    }

    /// The chain that the rule jumps to, or `None` if it accepts.
    pub(super) fn jump(self) -> Option<&'static str> {
        matches!(self, Side::InToDockerUser | Side::OutToDockerUser).then_some(DOCKER_USER)
    }

    /// The comment that marks our rule. Later releases find the rule by it.
    pub(super) fn comment(self, interface: &str) -> String {
        match self {
            Side::In => format!("coracle: from {interface}"),
            Side::InIfMarked => format!("coracle: served ports for {interface}"),
            Side::Out => format!("coracle: to {interface}"),
            Side::InToDockerUser => format!("coracle: check from {interface}"),
            Side::OutToDockerUser => format!("coracle: check to {interface}"),
        }
    }
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Edit<'a> {
    /// Inserts a rule at the head of the chain.
    Insert {
        chain: &'a str,
        side: Side,
    },
    /// Adds a rule at the end of the chain.
    Append {
        chain: &'a str,
        side: Side,
    },
    Delete {
        chain: &'a str,
        side: Side,
        handle: u64,
    },
}

/// Whether any base chain drops by its policy or by a catch-all rule.
pub(super) fn drops_by_default(chains: &Chains) -> bool {
    chains.values().any(|chain| chain.hook.is_some() && first_drop(chains, chain).is_some())
}

/// Whether a base chain of the input hook does.
pub(super) fn guards_host(chains: &Chains) -> bool {
    chains.values().any(|chain| chain.hook == Some(Hook::Input) && first_drop(chains, chain).is_some())
}

/// The edits after which our rules precede every catch-all drop.
pub(super) fn admit<'a>(chains: &'a Chains, interface: &str, access: HostAccess) -> Vec<Edit<'a>> {
    let mut edits = Vec::new();
    for (name, chain) in chains {
        let sides: &[Side] = match chain.hook {
            Some(Hook::Input) if access == HostAccess::All => &[Side::In],
            Some(Hook::Input) => &[Side::InIfMarked],
            Some(Hook::Forward) => &[Side::Out, Side::In],
            Some(Hook::Output) => &[Side::Out],
            None => continue,
        };
        for side in [Side::In, Side::InIfMarked].into_iter().filter(|side| !sides.contains(side)) {
            edits.extend(deletions(name, &chain.rules, side, interface));
        }
        let Some(first_drop) = first_drop(chains, chain) else { continue };
        let (effective, shadowed) = chain.rules.split_at(first_drop);
        for side in sides.iter().copied() {
            if deletions(name, effective, side, interface).is_empty() {
                edits.extend(deletions(name, shadowed, side, interface));
                edits.push(match chain.takes_rules_last(first_drop) {
                    true => Edit::Append { chain: name, side },
                    false => Edit::Insert { chain: name, side },
                });
            }
        }
    }
    edits
}

/// The edits that remove our rules.
pub(super) fn withdraw<'a>(chains: &'a Chains, interface: &str) -> Vec<Edit<'a>> {
    let of_chain = |(name, chain): (&'a String, &'a Chain)| {
        [Side::In, Side::InIfMarked, Side::Out, Side::InToDockerUser, Side::OutToDockerUser]
            .into_iter()
            .flat_map(move |side| deletions(name, &chain.rules, side, interface))
    };
    chains.iter().flat_map(of_chain).collect()
}

pub(super) fn deletions<'a>(chain: &'a str, rules: &[Rule], side: Side, interface: &str) -> Vec<Edit<'a>> {
    let comment = Some(side.comment(interface));
    let ours = rules.iter().filter(|rule| rule.comment == comment);
    ours.map(|rule| Edit::Delete { chain, side, handle: rule.handle }).collect()
}

/// The index of the first rule that leads to a catch-all drop; the number of rules if only the policy drops.
pub(super) fn first_drop(chains: &Chains, chain: &Chain) -> Option<usize> {
    let mut visited = BTreeSet::new();
    let by_rule = chain.rules.iter().position(|rule| leads_to_drop(chains, rule, &mut visited));
    by_rule.or(chain.policy_drop.then_some(chain.rules.len()))
}

fn leads_to_drop<'a>(chains: &'a Chains, rule: &'a Rule, visited: &mut BTreeSet<&'a str>) -> bool {
    let mut pending = vec![rule];
    while let Some(rule) = pending.pop() {
        match &rule.action {
            Action::Drop => return true,
            Action::Jump(name) if visited.insert(name) => {
                pending.extend(chains.get(name).into_iter().flat_map(|chain| &chain.rules));
            }
            Action::Jump(_) | Action::Other => {}
        }
    }
    false
}
