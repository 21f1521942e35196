//! Accepts traffic between nodes, which no interface of ours identifies, in chains that drop by default.

use std::collections::BTreeSet;

use coracle_nft::{Family, Field, MARK_SERVED, Proto};
use nix::libc::{NFT_META_L4PROTO, NFT_META_MARK, NFT_META_NFPROTO};

use super::plan::{Chains, Hook, Side, first_drop};
use crate::Opening;
use crate::kernel::expr;
use crate::netlink::{Exprs, wire};

/// One rule: an opening, for received or for sent packets.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Accept {
    opening: Opening,
    side: Side,
    hook: Option<Hook>,
}

pub(super) struct Edit<'a> {
    pub(super) chain: &'a str,
    pub(super) rule: Accept,
    /// The handle of the rule to delete; `None` adds it.
    pub(super) delete: Option<u64>,
    /// Whether it is added at the end of the chain, and not at its head.
    pub(super) is_last: bool,
}

/// The edits after which the owner has rules for exactly these openings. `family` is `None` for an `inet` table.
pub(super) fn plan<'a>(chains: &'a Chains, family: Option<Family>, owner: &str, openings: &[Opening]) -> Vec<Edit<'a>> {
    let mut edits = Vec::new();
    for (name, chain) in chains {
        let first_drop = chain.hook.and_then(|hook| Some((hook, first_drop(chains, chain)?)));
        let all = openings
            .iter()
            .flat_map(|opening| [Side::In, Side::Out].map(|side| Accept { opening: *opening, side, hook: chain.hook }));
        let mut missing: BTreeSet<Accept> =
            all.filter(|rule| first_drop.is_some_and(|(hook, _)| rule.belongs_in(hook, family))).collect();
        for (position, existing) in chain.rules.iter().enumerate() {
            let Some(rule) = existing.comment.as_ref().and_then(|comment| Accept::parse(comment, owner, chain.hook))
            else {
                continue;
            };
            let effective = first_drop.is_some_and(|(_, first_drop)| position < first_drop);
            if !(effective && missing.remove(&rule)) {
                edits.push(Edit { chain: name, rule, delete: Some(existing.handle), is_last: false });
            }
        }
        let is_last = first_drop.is_some_and(|(_, first_drop)| chain.takes_rules_last(first_drop));
        edits.extend(missing.into_iter().map(|rule| Edit { chain: name, rule, delete: None, is_last }));
    }
    edits
}

impl Accept {
    fn belongs_in(self, hook: Hook, family: Option<Family>) -> bool {
        let by_hook = matches!((hook, self.side), (Hook::Input, Side::In) | (Hook::Output, Side::Out));
        match self.opening {
            Opening::Network(net) | Opening::Pods(net) => {
                (by_hook || hook == Hook::Forward) && family.is_none_or(|family| family == Family::of(net.addr()))
            }
            _ => by_hook,
        }
    }

    fn needs_mark(self) -> bool {
        matches!(self.opening, Opening::Pods(_)) && self.hook == Some(Hook::Input)
    }

    /// The comment that marks the rule. Later releases find the rule by it.
    pub(super) fn comment(self, owner: &str) -> String {
        format!("coracle: {owner} {} {}", if self.side == Side::In { "in" } else { "out" }, self.opening)
    }

    fn parse(comment: &str, owner: &str, hook: Option<Hook>) -> Option<Accept> {
        let (side, opening) = comment.strip_prefix(&format!("coracle: {owner} "))?.split_once(' ')?;
        Some(Accept { opening: opening.parse().ok()?, side: if side == "in" { Side::In } else { Side::Out }, hook })
    }

    /// The matches as arguments of iptables, separated by spaces.
    pub(super) fn iptables_matches(self) -> String {
        match self.opening {
            Opening::Udp(port) => format!("-p udp --dport {port}"),
            Opening::Tcp(port) => format!("-p tcp --dport {port}"),
            Opening::Protocol(number) => format!("-p {number}"),
            Opening::Pods(net) if self.needs_mark() => format!("-s {net} {}", iptables_mark()),
            Opening::Network(net) | Opening::Pods(net) => {
                format!("{} {net}", if self.side == Side::In { "-s" } else { "-d" })
            }
        }
    }

    /// The matches as nftables expressions.
    pub(super) fn nft_matches(self, family: Option<Family>) -> Exprs {
        let protocol = |number: u8| Exprs::new().meta(NFT_META_L4PROTO).equals(&[number]);
        let port = |of: Proto, port: u16| protocol(of.number()).destination_port().equals(&port.to_be_bytes());
        let net = match self.opening {
            Opening::Udp(number) => return port(Proto::Udp, number),
            Opening::Tcp(number) => return port(Proto::Tcp, number),
            Opening::Protocol(number) => return protocol(number),
            Opening::Network(net) | Opening::Pods(net) => net,
        };

        let mut matches = Exprs::new();
        if family.is_none() {
            matches = matches.meta(NFT_META_NFPROTO).equals(&[wire::family_of(net.addr())]);
        }
        let field = if self.side == Side::In { Field::Source } else { Field::Destination };
        matches = expr::load(matches, Family::of(net.addr()), &[field]);
        matches = matches.mask(&wire::octets(net.netmask())).equals(&wire::octets(net.network()));
        if self.needs_mark() { nft_mark(matches) } else { matches }
    }
}

/// The match of [`MARK_SERVED`], as arguments of iptables.
pub(super) fn iptables_mark() -> String {
    format!("-m mark --mark {MARK_SERVED:#x}/{MARK_SERVED:#x}")
}

/// Appends the same as nftables expressions.
pub(super) fn nft_mark(matches: Exprs) -> Exprs {
    matches.meta(NFT_META_MARK).mask(&MARK_SERVED.to_ne_bytes()).equals(&MARK_SERVED.to_ne_bytes())
}
