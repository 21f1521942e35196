//! Decides whether another program's nftables table drops every new TCP connection from other machines to a port.
//!
//! A connection from the host itself cannot show this, because firewalls accept the loopback interface. A condition that
//! is not understood may hold or not, so a port counts as blocked only if no path through the rules accepts it.
//!
//! Source: `linux/netfilter/nf_tables.h`, `xt_tcpudp.h`, `xt_multiport.h`, `xt_conntrack.h`.

use std::collections::BTreeMap;

use super::classify::{Loaded, classify, conntrack_selects_new, has_new, load};
use crate::Result;
use crate::error::Context as _;
use crate::netlink::Nftables;
use crate::netlink::nftables::{Family, RuleInfo};
use crate::netlink::wire::{attribute, attributes, number, text, value_in};

const INPUT_HOOK: u32 = 1;
const TCP: u8 = 6;
const LOOPBACK_INDEX: u32 = 1;

/// Returns those of the ports that are blocked, each with the name of the table.
pub(crate) async fn blocked_ports(
    connection: &Nftables,
    family: Family,
    ports: &[u16],
) -> Result<BTreeMap<u16, String>> {
    let what = || "list the rules of nftables".to_owned();
    let mut blocked = BTreeMap::new();
    for family in [family, Family::Inet] {
        let mut tables = connection.tables(family).await.context(what)?;
        tables.retain(|table| !table.is_dormant && !table.name.starts_with("coracle"));
        for table in tables {
            let mut inputs = connection.chains(family, &table.name).await.context(what)?;
            inputs.retain(|chain| chain.filter_hook == Some(INPUT_HOOK));
            if inputs.is_empty() {
                continue;
            }

            let mut chains = Chains::new();
            for rule in connection.rules(family, &table.name).await.context(what)? {
                if !is_for_pods(&rule) {
                    chains.entry(rule.chain).or_default().push(rule.expressions);
                }
            }

            for &port in ports {
                let mut walk = Walk { chains: &chains, port, seen: BTreeMap::new() };
                if inputs.iter().any(|chain| walk.chain(&chain.name).is_dropped(chain.policy_drop)) {
                    blocked.insert(port, table.name.clone());
                }
            }
        }
    }
    Ok(blocked)
}

/// Coracle's own rules admit its interfaces and the other nodes, and no client.
fn is_for_pods(rule: &RuleInfo) -> bool {
    let comment = rule.comment.clone().or_else(|| classify(&rule.expressions, None).comment);
    comment.is_some_and(|comment| comment.starts_with("coracle: "))
}

/// The expressions of each rule, by chain.
type Chains = BTreeMap<String, Vec<Vec<u8>>>;

/// What a chain may do with the connection, other than drop it.
#[derive(Clone, Copy, Default)]
struct Exits {
    accepts: bool,
    returns: bool,
}

impl Exits {
    fn is_dropped(self, policy_drop: bool) -> bool {
        !self.accepts && (policy_drop || !self.returns)
    }
}

enum Action {
    Continue,
    Accept,
    Drop,
    Return,
    Jump(String),
    Goto(String),
}

struct Walk<'a> {
    chains: &'a Chains,
    port: u16,
    seen: BTreeMap<String, Exits>,
}

impl Walk<'_> {
    /// The kernel rejects loops, and limits the depth of jumps.
    fn chain(&mut self, name: &str) -> Exits {
        if let Some(exits) = self.seen.get(name) {
            return *exits;
        }

        let mut exits = Exits::default();
        let mut reaches_end = true;
        for expressions in self.chains.get(name).into_iter().flatten() {
            let Some((action, is_certain)) = evaluate(expressions, self.port) else { continue };
            let (own, continues) = match action {
                Action::Continue => continue,
                Action::Accept => (Exits { accepts: true, returns: false }, false),
                Action::Drop => (Exits::default(), false),
                Action::Return => (Exits { accepts: false, returns: true }, false),
                Action::Goto(target) => (self.chain(&target), false),
                Action::Jump(target) => {
                    let inner = self.chain(&target);
                    (Exits { returns: false, ..inner }, inner.returns)
                }
            };

            exits.accepts |= own.accepts;
            exits.returns |= own.returns;
            if is_certain && !continues {
                reaches_end = false;
                break;
            }
        }

        exits.returns |= reaches_end;
        self.seen.insert(name.to_owned(), exits);
        exits
    }
}

/// Returns a rule's action and whether the rule certainly matches, or `None` if it certainly does not.
fn evaluate(expressions: &[u8], port: u16) -> Option<(Action, bool)> {
    let mut action = Action::Continue;
    let mut is_certain = true;
    let mut loaded = Loaded::Other;
    for (_, expression) in attributes(expressions) {
        let data = attribute(expression, 2).unwrap_or_default();
        let mut holds = Some(true);
        match text(expression, 1).as_str() {
            "counter" | "log" => {}
            name @ ("meta" | "payload" | "ct") => loaded = load(name, data),
            "bitwise" => loaded = loaded.masked(data),
            "cmp" => holds = compare(loaded, data, port),
            "match" => holds = extension_matches(&text(data, 1), attribute(data, 3).unwrap_or_default(), port),
            "immediate" => action = verdict(data),
            "reject" => action = Action::Drop,
            "target" if text(data, 1) == "REJECT" => action = Action::Drop,
            "target" if text(data, 1) == "LOG" => {}
            // These may accept, as may a lookup in a map of verdicts.
            "target" | "queue" => action = Action::Accept,
            "lookup" if attribute(data, 3).is_some() => action = Action::Accept,
            _ => {
                holds = None;
                loaded = Loaded::Other;
            }
        }

        if holds == Some(false) {
            return None;
        }
        is_certain &= holds.is_some();
    }
    Some((action, is_certain))
}

fn compare(loaded: Loaded, data: &[u8], port: u16) -> Option<bool> {
    let operator = number(data, 2)?;
    let operand = value_in(data, 3);
    let is_equal = match loaded {
        Loaded::DestinationPort => {
            let order = port.cmp(&u16::from_be_bytes(*operand.first_chunk()?));
            let results = [order.is_eq(), order.is_ne(), order.is_lt(), order.is_le(), order.is_gt(), order.is_ge()];
            return results.get(operator as usize).copied();
        }
        Loaded::Protocol => operand == [TCP],
        Loaded::InterfaceName if operand.starts_with(b"lo\0") => false,
        Loaded::InterfaceIndex if operand == LOOPBACK_INDEX.to_ne_bytes() => false,
        Loaded::State(keeps_new) => match u32::from_ne_bytes(*operand.first_chunk()?) {
            0 => !keeps_new,
            states => keeps_new && has_new(states),
        },
        _ => return None,
    };
    [is_equal, !is_equal].get(operator as usize).copied()
}

/// Evaluates a match that iptables-nft has not translated.
fn extension_matches(name: &str, info: &[u8], port: u16) -> Option<bool> {
    let field = |offset: usize| Some(u16::from_ne_bytes(*info.get(offset..)?.first_chunk()?));
    match name {
        "comment" => Some(true),
        "conntrack" => conntrack_selects_new(info),
        // Any source port, and no option, flag or inversion.
        "tcp" if (field(0)?, field(2)?) == (0, u16::MAX) && info.get(8..12)? == [0; 4] => {
            Some((field(4)?..=field(6)?).contains(&port))
        }
        // Destination ports, without inversion. A flag says that a port begins a range.
        "multiport" if info.first() == Some(&1) && info.get(47) == Some(&0) => {
            let mut is_listed = false;
            for index in 0..usize::from(*info.get(1)?) {
                let last = index + usize::from(*info.get(32 + index)?);
                is_listed |= (field(2 + 2 * index)?..=field(2 + 2 * last)?).contains(&port);
            }
            Some(is_listed)
        }
        _ => None,
    }
}

fn verdict(immediate: &[u8]) -> Action {
    let verdict = attribute(immediate, 2).and_then(|data| attribute(data, 2)).unwrap_or_default();
    match number(verdict, 1).map(u32::cast_signed) {
        Some(0) => Action::Drop,
        Some(1..) => Action::Accept,
        Some(-3) => Action::Jump(text(verdict, 2)),
        Some(-4) => Action::Goto(text(verdict, 2)),
        Some(-5) => Action::Return,
        _ => Action::Continue,
    }
}
