//! Evaluates the output of `iptables -S` for a packet. Source: iptables(8), iptables-extensions(8).

use std::collections::BTreeSet;

use super::super::legacy::split;
use super::walk::{self, Action, Chains, Holds, Rule};
use super::{OWN_COMMENT, Packet};
use crate::PortAccess;

/// Returns what the chain `INPUT` does with the packet.
pub(super) fn access(listing: &str, packet: &Packet<'_>) -> PortAccess {
    let names = BTreeSet::from_iter(listing.lines().filter_map(|line| line.strip_prefix("-N ")));
    let mut chains = Chains::new();
    for words in listing.lines().map(split) {
        if let ["-A", chain, rest @ ..] = Vec::from_iter(words.iter().map(String::as_str)).as_slice() {
            chains.entry((*chain).to_owned()).or_default().push(evaluate(rest, &names, packet));
        }
    }
    walk::access(&chains, "INPUT", listing.lines().any(|line| line == "-P INPUT DROP"))
}

/// Returns the action of a target that is not a chain.
pub(super) fn target(name: &str) -> Action {
    match name {
        "ACCEPT" => Action::Accept,
        "DROP" | "REJECT" | "DNAT" | "REDIRECT" => Action::Drop,
        "RETURN" => Action::Return,
        "LOG" | "NFLOG" | "MARK" | "CONNMARK" | "TCPMSS" => Action::Continue,
        _ => Action::Unknown,
    }
}

/// Evaluates a match by its name alone.
pub(super) fn module(name: &str) -> Holds {
    match name {
        "comment" | "limit" => Holds::Yes,
        "recent" | "connlimit" | "hashlimit" | "iprange" | "mac" => Holds::ForSome,
        _ => Holds::Unknown,
    }
}

fn evaluate(mut words: &[&str], chains: &BTreeSet<&str>, packet: &Packet<'_>) -> Rule {
    let mut rule = Rule::default();
    loop {
        let is_negated = words.first() == Some(&"!");
        let [option, rest @ ..] = &words[usize::from(is_negated)..] else { return rule };
        let count = match *option {
            "--comment" => rest.len().min(1),
            _ => rest.iter().take_while(|word| !word.starts_with(['-', '!'])).count(),
        };
        let (values, rest) = rest.split_at(count);
        words = rest;

        match (*option, values) {
            ("-g", [chain]) => return Rule { action: Action::Goto((*chain).to_owned()), ..rule },
            ("-j", [chain]) if chains.contains(chain) => {
                return Rule { action: Action::Jump((*chain).to_owned()), ..rule };
            }
            ("-j", [name]) => return Rule { action: target(name), ..rule },
            _ => rule.holds = rule.holds.max(condition(option, values, packet).negated_if(is_negated)),
        }
        rule.names_port |= matches!(*option, "--dport" | "--dports");
    }
}

fn condition(option: &str, values: &[&str], packet: &Packet<'_>) -> Holds {
    let has = |list: &str, wanted: &str| list.split(',').any(|item| item == wanted);
    match (option, values) {
        // The options of these matches decide.
        ("-m", ["tcp" | "multiport" | "conntrack" | "state" | "addrtype"]) | ("--limit" | "--limit-burst", _) => {
            Holds::Yes
        }
        ("-m", [name]) => module(name),
        ("--comment", [text]) => (!text.starts_with(OWN_COMMENT)).into(),
        ("-p", [protocol]) => matches!(*protocol, "tcp" | "6").into(),
        ("-i", [name]) => match name.strip_suffix('+') {
            Some(prefix) => packet.interface.starts_with(prefix).into(),
            None => (packet.interface == *name).into(),
        },
        ("-s", [source]) if source.parse().is_ok_and(|source| packet.cannot_come_from(source)) => Holds::No,
        ("-s" | "-d", _) | ("--match-set", [_, "src"]) => Holds::ForSome,
        ("--dport" | "--dports", [ranges]) => has_port(ranges, packet.port).map_or(Holds::Unknown, Holds::from),
        ("--ctstate" | "--state", [states]) => has(states, "NEW").into(),
        ("--dst-type", [types]) => has(types, "LOCAL").into(),
        ("--tcp-flags", [mask, set]) => (*set == if has(mask, "SYN") { "SYN" } else { "NONE" }).into(),
        _ => Holds::Unknown,
    }
}

fn has_port(ranges: &str, port: u16) -> Option<bool> {
    let mut is_listed = false;
    for range in ranges.split(',') {
        let (first, last) = range.split_once(':').unwrap_or((range, range));
        is_listed |= (first.parse::<u16>().ok()?..=last.parse().ok()?).contains(&port);
    }
    Some(is_listed)
}
