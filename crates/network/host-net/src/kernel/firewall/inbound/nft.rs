//! Evaluates the rules of nftables for a packet, those that iptables-nft writes included.
//!
//! Source: `linux/netfilter/nf_tables.h`, `xt_tcpudp.h`, `xt_multiport.h`, `xt_addrtype.h`.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use ipnet::IpNet;
use nix::libc;

use super::super::classify::{STATE_NEW, conntrack_selects_new};
use super::walk::{Action, Chains, Holds, Rule};
use super::{Packet, iptables};
use crate::netlink::nftables::{ElementInfo, RuleInfo};
use crate::netlink::wire::{attribute, attributes, number, text, value_in};

const TCP: u8 = 6;
const SYN: u8 = 2;
const NETWORK_HEADER: u32 = 1;
const TRANSPORT_HEADER: u32 = 2;
/// The flag of a lookup with `!=`, and of a limit with `over`.
const INVERTED: u32 = 1;

/// The elements of sets and maps, by name.
pub(super) type Sets = BTreeMap<String, Vec<ElementInfo>>;

/// Returns the sets that the result depends on. Sets of addresses, which can be huge, are not among them.
pub(super) fn needed_sets(rules: &[RuleInfo], packets: &[Packet<'_>]) -> BTreeSet<String> {
    let mut names = BTreeSet::new();
    for packet in packets {
        names.extend(rules.iter().flat_map(|rule| evaluate(rule, &Sets::new(), packet).missing_sets));
    }
    names
}

pub(super) fn chains(rules: &[RuleInfo], sets: &Sets, packet: &Packet<'_>) -> Chains {
    let mut chains = Chains::new();
    for rule in rules {
        chains.entry(rule.chain.clone()).or_default().push(evaluate(rule, sets, packet).rule);
    }
    chains
}

/// What the last load has put into its register.
#[derive(Default)]
enum Register {
    Known(Vec<u8>),
    /// So many leading bits of the source address.
    Source(u32),
    Destination,
    #[default]
    Unknown,
}

#[derive(Default)]
struct Evaluation {
    rule: Rule,
    register: Register,
    missing_sets: Vec<String>,
}

fn evaluate(rule: &RuleInfo, sets: &Sets, packet: &Packet<'_>) -> Evaluation {
    let mut state = Evaluation::default();
    for (_, expression) in attributes(&rule.expressions) {
        let holds = state.step(&text(expression, 1), attribute(expression, 2).unwrap_or_default(), sets, packet);
        state.rule.holds = state.rule.holds.max(holds);
        if holds == Holds::No {
            break;
        }
    }
    state
}

impl Evaluation {
    fn step(&mut self, expression: &str, data: &[u8], sets: &Sets, packet: &Packet<'_>) -> Holds {
        match expression {
            "counter" | "log" => {}
            "meta" | "ct" | "fib" => {
                self.register = metadata(expression, data, packet).map_or(Register::Unknown, Register::Known);
            }
            "payload" => self.register = self.payload(data, packet),
            "bitwise" => self.register = self.register.masked(value_in(data, 4), value_in(data, 5)),
            "immediate" => self.rule.action = verdict(attribute(data, 2).unwrap_or_default()),
            "reject" | "nat" | "redir" => self.rule.action = Action::Drop,
            "target" => self.rule.action = iptables::target(&text(data, 1)),
            "queue" | "synproxy" => self.rule.action = Action::Unknown,
            "cmp" => return self.register.compare(number(data, 2), value_in(data, 3), packet),
            "range" => {
                let Register::Known(value) = &self.register else { return self.register.undecided() };
                let is_inside = (value_in(data, 3)..=value_in(data, 4)).contains(&value.as_slice());
                return Holds::from(is_inside).negated_if(number(data, 2) != Some(0));
            }
            "limit" => return (number(data, 5) != Some(INVERTED)).into(),
            "lookup" => return self.look_up(data, sets).negated_if(number(data, 5) == Some(INVERTED)),
            "match" => {
                let name = text(data, 1);
                self.rule.names_port |= name == "tcp" || name == "multiport";
                let holds = extension_matches(&name, attribute(data, 3).unwrap_or_default(), packet.port);
                return holds.map_or_else(|| iptables::module(&name), Holds::from);
            }
            _ => {
                self.register = Register::Unknown;
                return Holds::Unknown;
            }
        }
        Holds::Yes
    }

    fn payload(&mut self, data: &[u8], packet: &Packet<'_>) -> Register {
        let [header, offset, bytes] = [2, 3, 4].map(|kind| number(data, kind).unwrap_or_default());
        match (header, offset, bytes, packet.is_ipv4) {
            (NETWORK_HEADER, 9, 1, true) | (NETWORK_HEADER, 6, 1, false) => Register::Known(vec![TCP]),
            (NETWORK_HEADER, 12, _, true) | (NETWORK_HEADER, 8, _, false) => Register::Source(bytes.saturating_mul(8)),
            (NETWORK_HEADER, 16, _, true) | (NETWORK_HEADER, 24, _, false) => match packet.destination {
                Some(IpAddr::V4(address)) => Register::Known(address.octets().into()),
                Some(IpAddr::V6(address)) => Register::Known(address.octets().into()),
                None => Register::Destination,
            },
            (TRANSPORT_HEADER, 13, 1, _) => Register::Known(vec![SYN]),
            (TRANSPORT_HEADER, 2, 2, _) => {
                self.rule.names_port = true;
                Register::Known(packet.port.to_be_bytes().into())
            }
            _ => Register::Unknown,
        }
    }

    fn look_up(&mut self, data: &[u8], sets: &Sets) -> Holds {
        let is_verdict_map = number(data, 3) == Some(0);
        if is_verdict_map {
            self.rule.action = Action::Unknown;
        }
        let register = std::mem::take(&mut self.register);
        let Register::Known(key) = &register else { return register.undecided() };
        let name = text(data, 1);
        let Some(elements) = sets.get(&name) else {
            self.missing_sets.push(name);
            return Holds::Unknown;
        };
        // The key is a concatenation, or an element is `*`.
        if elements.iter().any(|element| element.key.len() != key.len()) {
            return Holds::Unknown;
        }

        // An interval has an element at its start, and another one after its end.
        let has_intervals = elements.iter().any(|element| element.ends_interval);
        let candidates = elements.iter().filter(|it| it.key == *key || (has_intervals && it.key < *key));
        let nearest = candidates.max_by_key(|&element| (&element.key, !element.ends_interval));
        let Some(found) = nearest.filter(|element| !element.ends_interval) else { return Holds::No };
        if is_verdict_map {
            self.rule.action = verdict(&found.data);
        }
        Holds::Yes
    }
}

impl Register {
    /// The result of a condition that cannot be computed.
    fn undecided(&self) -> Holds {
        if matches!(self, Self::Source(_) | Self::Destination) { Holds::ForSome } else { Holds::Unknown }
    }

    fn masked(&self, mask: &[u8], xor: &[u8]) -> Self {
        match self {
            Self::Known(value) if value.len() == mask.len() => {
                Self::Known(value.iter().zip(mask).zip(xor).map(|((byte, mask), xor)| (byte & mask) ^ xor).collect())
            }
            Self::Source(_) => Self::Source(mask.iter().map(|byte| byte.count_ones()).sum()),
            Self::Destination => Self::Destination,
            _ => Self::Unknown,
        }
    }

    fn compare(&self, operator: Option<u32>, operand: &[u8], packet: &Packet<'_>) -> Holds {
        match (self, operator) {
            // A shorter operand is a prefix, as in `eth*`.
            (Self::Known(value), Some(operator)) if operand.len() <= value.len() => {
                let order = value[..operand.len()].cmp(operand);
                let results =
                    [order.is_eq(), order.is_ne(), order.is_lt(), order.is_le(), order.is_gt(), order.is_ge()];
                results.get(operator as usize).copied().map_or(Holds::Unknown, Holds::from)
            }
            (Self::Source(bits), Some(operator @ (0 | 1))) => {
                let address =
                    if packet.is_ipv4 { IpAddr::from(padded::<4>(operand)) } else { padded::<16>(operand).into() };
                match u8::try_from(*bits).map(|bits| IpNet::new(address, bits)) {
                    Ok(Ok(source)) if packet.cannot_come_from(source) => Holds::No.negated_if(operator == 1),
                    _ => Holds::ForSome,
                }
            }
            _ => self.undecided(),
        }
    }
}

fn metadata(expression: &str, data: &[u8], packet: &Packet<'_>) -> Option<Vec<u8>> {
    const FIB_ADDRESS_TYPE: i32 = 3;
    const FIB_OF_DESTINATION: u32 = 2;
    let (family, ether_type) = if packet.is_ipv4 { (2, [0x08, 0x00]) } else { (10, [0x86, 0xdd]) };
    Some(match (expression, number(data, 2)?.cast_signed()) {
        ("meta", libc::NFT_META_PROTOCOL) => ether_type.into(),
        ("meta", libc::NFT_META_NFPROTO) => vec![family],
        ("meta", libc::NFT_META_L4PROTO) => vec![TCP],
        ("meta", libc::NFT_META_PKTTYPE) => vec![libc::PACKET_HOST],
        ("meta", libc::NFT_META_IIF) => packet.interface_index.to_ne_bytes().into(),
        ("meta", libc::NFT_META_IIFNAME) => padded::<{ libc::IFNAMSIZ }>(packet.interface.as_bytes()).into(),
        ("ct", libc::NFT_CT_STATE) => u32::from(STATE_NEW).to_ne_bytes().into(),
        // Neither translated nor confirmed.
        ("ct", libc::NFT_CT_STATUS) => vec![0; 4],
        ("fib", FIB_ADDRESS_TYPE) if number(data, 3)? & FIB_OF_DESTINATION != 0 => {
            u32::from(libc::RTN_LOCAL).to_ne_bytes().into()
        }
        _ => return None,
    })
}

fn padded<const BYTES: usize>(prefix: &[u8]) -> [u8; BYTES] {
    std::array::from_fn(|index| prefix.get(index).copied().unwrap_or(0))
}

/// Evaluates a match that iptables-nft has not translated.
fn extension_matches(name: &str, info: &[u8], port: u16) -> Option<bool> {
    const TCP_FLAGS_INVERTED: u8 = 4;
    let field = |offset: usize| Some(u16::from_ne_bytes(*info.get(offset..)?.first_chunk()?));
    match name {
        "conntrack" => conntrack_selects_new(info),
        // Only the type of the destination, without inversion.
        "addrtype" if field(0)? == 0 && info.get(4..8)? == [0; 4] => Some(field(2)? & (1 << libc::RTN_LOCAL) != 0),
        // Any source port, and no option.
        "tcp" if (field(0)?, field(2)?) == (0, u16::MAX) => {
            let &[0, mask, flags, inverted @ (0 | TCP_FLAGS_INVERTED)] = info.get(8..12)? else { return None };
            Some((field(4)?..=field(6)?).contains(&port) && (SYN & mask == flags) == (inverted == 0))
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

fn verdict(data: &[u8]) -> Action {
    let verdict = attribute(data, 2).unwrap_or_default();
    match number(verdict, 1).map(u32::cast_signed) {
        Some(libc::NF_DROP) => Action::Drop,
        Some(libc::NF_ACCEPT) => Action::Accept,
        Some(libc::NFT_JUMP) => Action::Jump(text(verdict, 2)),
        Some(libc::NFT_GOTO) => Action::Goto(text(verdict, 2)),
        Some(libc::NFT_RETURN) => Action::Return,
        Some(libc::NFT_CONTINUE) | None => Action::Continue,
        Some(_) => Action::Unknown,
    }
}
