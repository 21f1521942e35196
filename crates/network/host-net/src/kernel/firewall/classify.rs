//! Reads the expressions of a foreign nftables rule, those that iptables-nft writes included.
//!
//! Source: `linux/netfilter/nf_tables.h`, `nf_tables_compat.h`, `xt_conntrack.h`.

use super::plan::Action;
use crate::netlink::wire::{attribute, attributes, number, text, value_in};

const PROTOCOLS: [u8; 2] = [6, 17];
/// The bit of `new` in `ct state`, and in the state mask of the `conntrack` match.
pub(super) const STATE_NEW: u8 = 8;

#[derive(Debug, Default)]
pub(super) struct Classified {
    pub(super) action: Action,
    /// The text of a `comment` match, which `iptables-restore` makes of our comments.
    pub(super) comment: Option<String>,
    /// Whether the rule selects the interface by name.
    pub(super) names_interface: bool,
}

/// What the last load put into the register.
#[derive(Clone, Copy)]
enum Loaded {
    InterfaceName,
    InterfaceIndex,
    Family,
    Protocol,
    /// `ct state`, and whether the mask keeps `new`.
    State(bool),
    Other,
}

impl Loaded {
    /// Returns what is in the register after a `bitwise` expression.
    fn masked(self, bitwise: &[u8]) -> Self {
        let keeps_new = value_in(bitwise, 4).first_chunk().is_some_and(|mask| has_new(u32::from_ne_bytes(*mask)));
        if let Self::State(_) = self { Self::State(keeps_new) } else { Self::Other }
    }
}

pub(super) fn classify(expressions: &[u8], interface: Option<&str>) -> Classified {
    let mut rule = Classified::default();
    let mut loaded = Loaded::Other;
    let mut catch_all = true;
    for (_, expression) in attributes(expressions) {
        let data = attribute(expression, 2).unwrap_or_default();
        match text(expression, 1).as_str() {
            "counter" | "log" => {}
            name @ ("meta" | "payload" | "ct") => loaded = load(name, data),
            "bitwise" => loaded = loaded.masked(data),
            "cmp" => {
                let equal = number(data, 2) == Some(0);
                let operand = value_in(data, 3);
                let is_ours = interface.is_some_and(|interface| matches_name(operand, interface));
                rule.names_interface |= matches!(loaded, Loaded::InterfaceName) && equal && is_ours;
                catch_all &= match loaded {
                    Loaded::InterfaceName => !equal && !is_ours,
                    Loaded::InterfaceIndex => !equal,
                    Loaded::Family => true,
                    Loaded::Protocol => !equal || PROTOCOLS.iter().any(|protocol| operand == [*protocol]),
                    Loaded::State(keeps_new) => keeps_new != equal,
                    Loaded::Other => false,
                };
            }
            "match" => match (text(data, 1).as_str(), attribute(data, 3).unwrap_or_default()) {
                ("comment", _) => rule.comment = Some(text(data, 3)),
                ("conntrack", info) => catch_all &= conntrack_selects_new(info) == Some(true),
                _ => catch_all = false,
            },
            "target" if text(data, 1) == "REJECT" => rule.action = Action::Drop,
            "reject" => rule.action = Action::Drop,
            "immediate" => rule.action = verdict(data),
            _ => catch_all = false,
        }
    }
    if !catch_all {
        rule.action = Action::Other;
    }
    rule
}

fn load(expression: &str, data: &[u8]) -> Loaded {
    const NETWORK_HEADER: u32 = 1;
    match (expression, number(data, 2)) {
        ("meta", Some(4 | 5)) => Loaded::InterfaceIndex,
        ("meta", Some(6 | 7)) => Loaded::InterfaceName,
        ("meta", Some(1 | 15)) => Loaded::Family,
        ("meta", Some(16)) => Loaded::Protocol,
        ("ct", Some(0)) => Loaded::State(true),
        // `ip protocol` and `ip6 nexthdr`.
        ("payload", Some(NETWORK_HEADER)) if matches!((number(data, 3), number(data, 4)), (Some(9 | 6), Some(1))) => {
            Loaded::Protocol
        }
        _ => Loaded::Other,
    }
}

fn verdict(immediate: &[u8]) -> Action {
    const DROP: i32 = 0;
    const JUMP: i32 = -3;
    const GOTO: i32 = -4;
    let verdict = attribute(immediate, 2).and_then(|data| attribute(data, 2)).unwrap_or_default();
    match number(verdict, 1).map(u32::cast_signed) {
        Some(DROP) => Action::Drop,
        Some(JUMP | GOTO) => Action::Jump(text(verdict, 2)),
        _ => Action::Other,
    }
}

/// Whether an `xt_conntrack_mtinfo3` selects new connections. `None` if it tests more than the state.
pub(super) fn conntrack_selects_new(info: &[u8]) -> Option<bool> {
    const STATE: u16 = 1;
    const STATE_ALIAS: u16 = 1 << 13;
    let field =
        |offset: usize| info.get(offset..).and_then(<[u8]>::first_chunk).map(|bytes| u16::from_ne_bytes(*bytes));
    let (Some(flags), Some(inverted), Some(states)) = (field(146), field(148), field(150)) else { return None };
    (flags & !STATE_ALIAS == STATE).then(|| has_new(states.into()) != (inverted & STATE != 0))
}

fn has_new(states: u32) -> bool {
    states & u32::from(STATE_NEW) != 0
}

/// An operand without a terminating NUL is a prefix, as in `cor*`.
fn matches_name(operand: &[u8], interface: &str) -> bool {
    match operand.iter().position(|byte| *byte == 0) {
        Some(end) => operand[..end] == *interface.as_bytes(),
        None => interface.as_bytes().starts_with(operand),
    }
}
