//! Guards the host's ports against an interface in firewalld's `trusted` zone.
//!
//! The interface is in that zone so that its traffic is forwarded, but the zone also accepts all packets to the host. A table
//! of ours therefore refuses those that firewalld would refuse from any other interface. It accepts the ports of the default
//! zone and of `trusted`, which it reads from firewalld's table because `firewall-cmd` is slow.

use std::collections::BTreeSet;
use std::fmt;

use coracle_nft::{ChainHook, Hook, MARK_IPVS, Verdict};
use nix::libc::{self, NFT_CT_STATE, NFT_META_L4PROTO, NFT_META_MARK};

use super::classify::classify;
use super::nftables::{FIREWALLD, interface_matches, leads_to_trusted_zone};
use super::openings::nft_mark;
use super::plan::{Action, Side};
use crate::Result;
use crate::error::Context as _;
use crate::netlink::nftables::{Family, RuleInfo, Transaction};
use crate::netlink::wire::{attribute, attributes, number, text, value_in};
use crate::netlink::{Exprs, Nftables};

/// After the table that marks what pods may reach, and before the proxy clears [`MARK_IPVS`].
const PRIORITY: i32 = -150;
const CHAIN: &str = "input";
/// Where firewalld's rules for the input hook begin, and where it lists the ports of `trusted`.
const FIREWALLD_CHAINS: [&str; 2] = ["filter_INPUT", "filter_IN_trusted_allow"];
const ICMP_PROTOCOLS: [u8; 2] = [1, 58];
/// The bits of `established` and `related` in `ct state`.
const STATES_OF_REPLIES: u32 = 2 | 4;

/// What a rule accepts from any address. The default is everything.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Open {
    protocol: Option<u8>,
    /// The first and the last.
    ports: Option<(u16, u16)>,
}

/// Makes the table match firewalld's rules. It exists only while firewalld trusts the interface.
pub(in crate::kernel) async fn sync_guard(connection: &Nftables, interface: &str) -> Result<()> {
    let theirs = connection.rules(Family::Inet, FIREWALLD).await.context(|| "list firewalld's rules".to_owned())?;
    let is_binding = |rule: &RuleInfo| {
        leads_to_trusted_zone(&rule.expressions) && classify(&rule.expressions, Some(interface)).names_interface
    };
    if !theirs.iter().any(is_binding) {
        return remove_guard(connection, interface).await;
    }

    // Each change makes every network on the host check its rules, so there must be none without need.
    let name = table_name(interface);
    let desired = rules(interface, &open_ports(&theirs));
    let current = connection.rules(Family::Inet, &name).await.context(|| format!("list the rules of {name}"))?;
    if current.iter().map(|rule| rule.comment.as_ref()).eq(desired.iter().map(|(comment, _)| Some(comment))) {
        return Ok(());
    }

    let mut transaction = Transaction::new(Family::Inet, &name);
    transaction.replace_table();
    transaction.add_chain(CHAIN, Some(ChainHook::filter(Hook::Input, PRIORITY)));
    for (comment, exprs) in desired {
        transaction.append_rule(CHAIN, exprs, Some(&comment));
    }
    connection.commit(transaction).await.context(|| format!("change nftables table inet {name}"))
}

/// Deletes the table, if it exists.
pub(super) async fn remove_guard(connection: &Nftables, interface: &str) -> Result<()> {
    let name = table_name(interface);
    let tables = connection.tables(Family::Inet).await.context(|| "list nftables tables".to_owned())?;
    if tables.iter().all(|table| table.name != name) {
        return Ok(());
    }

    let mut transaction = Transaction::new(Family::Inet, &name);
    transaction.delete_table();
    connection.commit(transaction).await.context(|| format!("delete nftables table inet {name}"))
}

fn table_name(interface: &str) -> String {
    format!("coracle-trusted-{interface}")
}

/// Returns our rules, each with a comment that identifies it.
fn rules(interface: &str, open: &BTreeSet<Open>) -> Vec<(String, Exprs)> {
    let from = || interface_matches(interface, Side::In);
    let is_reply = from().conntrack(NFT_CT_STATE).mask(&STATES_OF_REPLIES.to_ne_bytes()).compare(&[0; 4], true);
    // Other proxy modes forward these packets.
    let is_for_ipvs = from().meta(NFT_META_MARK).mask(&MARK_IPVS.to_ne_bytes()).compare(&[0; 4], true);
    let always = [("replies", is_reply), ("served by Coracle", nft_mark(from())), ("to a Service", is_for_ipvs)];
    let mut accepted = Vec::from(always.map(|(comment, matches)| (comment.to_owned(), matches)));
    for open in open {
        let mut matches = from();
        if let Some(protocol) = open.protocol {
            matches = matches.meta(NFT_META_L4PROTO).equals(&[protocol]);
        }
        if let Some((first, last)) = open.ports {
            matches = matches.destination_port().between(&first.to_be_bytes(), &last.to_be_bytes());
        }
        accepted.push((open.to_string(), matches));
    }

    let accept = |(comment, matches): (String, Exprs)| (comment, matches.verdict(&Verdict::Accept));
    let refuse = ("not open in firewalld".to_owned(), from().counter().reject_in_inet());
    accepted.into_iter().map(accept).chain([refuse]).collect()
}

/// Follows the jumps that the packets of every interface take, which lead to the default zone.
fn open_ports(rules: &[RuleInfo]) -> BTreeSet<Open> {
    let mut open = BTreeSet::from(ICMP_PROTOCOLS.map(|protocol| Open { protocol: Some(protocol), ports: None }));
    let mut pending = Vec::from(FIREWALLD_CHAINS.map(str::to_owned));
    let mut seen = BTreeSet::new();
    while let Some(chain) = pending.pop() {
        for rule in rules.iter().filter(|rule| rule.chain == chain) {
            match classify(&rule.expressions, None).action {
                Action::Jump(target) if seen.insert(target.clone()) => pending.push(target),
                _ => open.extend(Open::parse(&rule.expressions)),
            }
        }
    }
    open
}

/// What the last load put into the register.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Loaded {
    Protocol,
    Port,
    State,
    Nothing,
}

impl Open {
    /// Returns `None` for a rule that does not accept, or that has any other condition, such as an address.
    fn parse(expressions: &[u8]) -> Option<Self> {
        let mut open = Self::default();
        let mut loaded = Loaded::Nothing;
        let mut tests_state = false;
        for (_, expression) in attributes(expressions) {
            let data = attribute(expression, 2).unwrap_or_default();
            let key = number(data, 2).map(u32::cast_signed);
            let port = |kind| value_in(data, kind).try_into().ok().map(u16::from_be_bytes);
            let (first, last) = open.ports.unwrap_or((0, u16::MAX));
            match (text(expression, 1).as_str(), loaded, key) {
                ("counter" | "log", ..) | ("lookup" | "bitwise" | "cmp", Loaded::State, _) => {}
                ("meta", _, Some(NFT_META_L4PROTO)) => loaded = Loaded::Protocol,
                ("ct", _, Some(NFT_CT_STATE)) => (loaded, tests_state) = (Loaded::State, true),
                ("payload", ..) if is_destination_port(data) => loaded = Loaded::Port,
                ("cmp", Loaded::Protocol, Some(libc::NFT_CMP_EQ)) => open.protocol = Some(*value_in(data, 3).first()?),
                ("cmp", Loaded::Port, Some(libc::NFT_CMP_EQ)) => open.ports = Some((port(3)?, port(3)?)),
                ("cmp", Loaded::Port, Some(libc::NFT_CMP_GTE)) => open.ports = Some((port(3)?, last)),
                ("cmp", Loaded::Port, Some(libc::NFT_CMP_LTE)) => open.ports = Some((first, port(3)?)),
                ("range", Loaded::Port, Some(libc::NFT_RANGE_EQ)) => open.ports = Some((port(3)?, port(4)?)),
                // Before release 1.3, the rule for a port also asks for a new connection. The one for replies has no port.
                ("immediate", ..) if is_accept(data) => {
                    return (!tests_state || open.protocol.is_some()).then_some(open);
                }
                _ => return None,
            }
        }
        None
    }
}

impl fmt::Display for Open {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.protocol {
            Some(protocol) => write!(formatter, "protocol {protocol}")?,
            None => write!(formatter, "any protocol")?,
        }
        self.ports.map_or(Ok(()), |(first, last)| write!(formatter, ", ports {first}-{last}"))
    }
}

/// Takes the attributes of a `payload` expression: the header, the offset and the length.
fn is_destination_port(payload: &[u8]) -> bool {
    [2, 3, 4].map(|kind| number(payload, kind)) == [libc::NFT_PAYLOAD_TRANSPORT_HEADER as u32, 2, 2].map(Some)
}

fn is_accept(immediate: &[u8]) -> bool {
    let verdict = attribute(immediate, 2).and_then(|data| attribute(data, 2)).unwrap_or_default();
    number(verdict, 1) == Some(libc::NF_ACCEPT as u32)
}
