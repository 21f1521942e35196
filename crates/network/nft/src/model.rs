//! The types: tables, chains, rules and sets.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use ipnet::{IpNet, Ipv4Net, Ipv6Net};

/// The address family of a table.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Family {
    /// IPv4.
    Ip,
    /// IPv6.
    Ip6,
}

impl Family {
    /// The family an address belongs to.
    pub fn of(address: IpAddr) -> Family {
        match address {
            IpAddr::V4(_) => Family::Ip,
            IpAddr::V6(_) => Family::Ip6,
        }
    }

    /// The family's loopback addresses.
    pub fn loopback(self) -> IpNet {
        match self {
            Family::Ip => Ipv4Net::new_assert(Ipv4Addr::new(127, 0, 0, 0), 8).into(),
            Family::Ip6 => Ipv6Net::new_assert(Ipv6Addr::LOCALHOST, 128).into(),
        }
    }

    /// The addresses of a host at which DNAT cannot work, because the kernel routes no packet from them to another link.
    /// A connection that is translated there gets no response.
    pub fn untranslatable(self) -> Vec<IpNet> {
        let link_local = Ipv6Net::new_assert(Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 0), 10);
        match self {
            Family::Ip => Vec::new(),
            Family::Ip6 => vec![self.loopback(), link_local.into()],
        }
    }
}

/// A named table of one address family.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Table {
    /// The packets that the table sees.
    pub family: Family,
    /// Unique within the family.
    pub name: String,
    /// Its whole content.
    pub parts: Parts,
}

/// Chains, sets and elements: a whole table, or one owner's part of it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Parts {
    /// The chains, by name.
    pub chains: BTreeMap<String, Chain>,
    /// The declarations of sets and maps, by name.
    pub sets: BTreeMap<String, Set>,
    /// By set name and key. The set may be declared by other parts of the same table.
    pub elements: Elements,
}

/// Elements of sets and maps; the data is `None` for a plain set.
pub type Elements = BTreeMap<(String, Key), Option<Data>>;

/// The fields of one element's key, in the order of the set's types.
pub type Key = Vec<Value>;

/// A chain and its rules, in order.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Chain {
    /// `None` for a regular chain, which only `jump` and `goto` enter.
    pub hook: Option<ChainHook>,
    /// Evaluated until one gives a verdict.
    pub rules: Vec<Rule>,
}

/// Where a base chain is attached.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ChainHook {
    /// What the chain may do to packets.
    pub chain_type: ChainType,
    /// The point in a packet's path at which the chain runs.
    pub hook: Hook,
    /// Chains with lower values run first on the same hook.
    pub priority: i32,
}

/// What a base chain is for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ChainType {
    /// Sees every packet, and may drop it.
    Filter,
    /// Sees the first packet of a connection, and may translate its addresses.
    Nat,
    /// Routes an outgoing packet again if its mark changes.
    Route,
}

/// A point in a packet's path through the kernel.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Hook {
    /// Every arriving packet, before it is routed.
    Prerouting,
    /// Packets for a local process.
    Input,
    /// Packets that are routed through the host.
    Forward,
    /// Packets from a local process.
    Output,
    /// Every leaving packet, after it is routed.
    Postrouting,
}

/// Matches and statements, evaluated from left to right.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Rule {
    /// The rule ends at the first match that fails.
    pub exprs: Vec<Expr>,
    /// Shown by `nft list`; it has no effect on packets.
    pub comment: Option<String>,
}

/// One match or statement of a rule.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Expr {
    /// `iifname "x"`, or `!=`.
    InInterface {
        /// The interface's name.
        name: String,
        /// Inverts the match.
        not: bool,
    },
    /// `oifname "x"`, or `!=`.
    OutInterface {
        /// The interface's name.
        name: String,
        /// Inverts the match.
        not: bool,
    },
    /// `ip saddr x/y`, or `!=`.
    Source {
        /// The network that the address must be in.
        net: IpNet,
        /// Inverts the match.
        not: bool,
    },
    /// `ip daddr x/y`, or `!=`.
    Destination {
        /// The network that the address must be in.
        net: IpNet,
        /// Inverts the match.
        not: bool,
    },
    /// `meta l4proto x`.
    L4Proto(Proto),
    /// `meta l4proto x`, for a protocol without ports.
    IpProtocol(u8),
    /// `th dport x`.
    DestinationPort(u16),
    /// `fib saddr type local`, or `!=`.
    SourceLocal {
        /// Inverts the match.
        not: bool,
    },
    /// `fib daddr type local`, or `!=`.
    DestinationLocal {
        /// Inverts the match.
        not: bool,
    },
    /// `fib saddr . iif oif 0`: the route back to the source does not use the interface on which the packet arrived.
    WrongInterface,
    /// `ct state new`.
    CtNew,
    /// `ct state established,related`.
    CtEstablished,
    /// `ct state invalid`.
    CtInvalid,
    /// `ct status dnat`, or not.
    CtDnat {
        /// Inverts the match.
        not: bool,
    },
    /// `meta mark & mask == value` (or `!=`).
    Mark {
        /// What the masked mark must equal.
        value: u32,
        /// The bits of the mark that are compared.
        mask: u32,
        /// Inverts the match.
        not: bool,
    },
    /// `a . b @set`, or `!=`.
    InSet {
        /// The parts of the packet that make up the key, in order.
        fields: Vec<Field>,
        /// The name of the set to look the key up in.
        set: String,
        /// Inverts the match.
        not: bool,
    },

    /// `meta mark set meta mark | bits`.
    MarkOr(u32),
    /// `meta mark set meta mark ^ bits`.
    MarkXor(u32),
    /// `counter`: counts the packets and bytes that get this far.
    Counter,
    /// `update @set { field }`.
    Update {
        /// The parts of the packet that make up the key, in order.
        fields: Vec<Field>,
        /// The name of the dynamic set in which the key is added or refreshed.
        set: String,
    },
    /// `a . b vmap @map`.
    VerdictMap {
        /// The parts of the packet that make up the key, in order.
        fields: Vec<Field>,
        /// The name of the map. A packet whose key it lacks goes on to the next rule.
        map: String,
    },
    /// `numgen random mod N vmap { 0 : goto ..., }`: goes to one of the chains, with equal probability.
    GotoRandom(Vec<String>),
    /// `numgen random mod N 0`: matches one packet in N.
    OneIn(u32),
    /// Decides where the packet goes next.
    Verdict(Verdict),
    /// `reject`: an ICMP port unreachable.
    Reject,
    /// `dnat to address:port`.
    Dnat {
        /// The new destination address.
        address: IpAddr,
        /// The new destination port.
        port: u16,
    },
    /// `dnat addr . port to numgen random mod N map { 0 : ..., }`: picks one of the targets, with equal probability.
    DnatRandom(Vec<SocketAddr>),
    /// `dnat addr . port to a . b map @map`; the map's data is an address and a port.
    DnatMap {
        /// The parts of the packet that make up the key, in order.
        fields: Vec<Field>,
        /// The name of the map. A packet whose key it lacks goes on to the next rule.
        map: String,
    },
    /// `snat to address`.
    Snat(IpAddr),
    /// `masquerade fully-random`.
    Masquerade,
}

/// A field of the packet that is looked up in a set.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Field {
    /// `ip saddr`.
    Source,
    /// `ip daddr`.
    Destination,
    /// `meta l4proto`.
    L4Proto,
    /// `th dport`.
    DestinationPort,
}

/// A transport protocol that has ports.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Proto {
    /// IP protocol 6.
    Tcp,
    /// IP protocol 17.
    Udp,
    /// IP protocol 132.
    Sctp,
}

impl Proto {
    /// The IP protocol number.
    pub fn number(self) -> u8 {
        match self {
            Proto::Tcp => 6,
            Proto::Udp => 17,
            Proto::Sctp => 132,
        }
    }

    /// `tcp`, `udp`, `sctp`.
    pub fn name(self) -> &'static str {
        match self {
            Proto::Tcp => "tcp",
            Proto::Udp => "udp",
            Proto::Sctp => "sctp",
        }
    }

    /// Parses Kubernetes' name of a protocol, such as `TCP`.
    pub fn parse(name: &str) -> Option<Proto> {
        match name {
            "TCP" => Some(Proto::Tcp),
            "UDP" => Some(Proto::Udp),
            "SCTP" => Some(Proto::Sctp),
            _ => None,
        }
    }
}

/// What happens to a packet after a rule.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Verdict {
    /// Ends this base chain. Other base chains may still drop the packet.
    Accept,
    /// Discards the packet silently.
    Drop,
    /// Continues in the chain that jumped here.
    Return,
    /// Runs the named chain, and continues here if it gives no verdict.
    Jump(String),
    /// Continues in the named chain, and does not come back.
    Goto(String),
}

/// The declaration of a set or map.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Set {
    /// The types of the key's fields, which are concatenated.
    pub key: Vec<Type>,
    /// What a key maps to.
    pub data: SetData,
    /// For a dynamic set: the time after which an element expires.
    pub timeout_seconds: Option<u32>,
    /// Whether the keys are ranges. Such a set has a key of one field, and its ranges must not overlap.
    pub interval: bool,
}

/// What the elements of a set have besides their key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SetData {
    /// A plain set.
    None,
    /// A verdict map.
    Verdict,
    /// A map to values.
    Values(Vec<Type>),
}

/// The type of a field in a key or in a map's data.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Type {
    /// An address of the table's family.
    Address,
    /// `inet_proto`.
    Proto,
    /// `inet_service`.
    Port,
}

/// A field of an element's key or data.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Value {
    /// An address of the table's family.
    Address(IpAddr),
    /// A transport protocol.
    Proto(Proto),
    /// A port number.
    Port(u16),
    /// The first and the last address, in an interval set.
    AddressRange(IpAddr, IpAddr),
    /// The first and the last port, in an interval set.
    PortRange(u16, u16),
}

/// What an element of a map leads to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Data {
    /// In a verdict map.
    Verdict(Verdict),
    /// In a map to values, in the order of [`SetData::Values`].
    Values(Vec<Value>),
}

impl Table {
    /// Creates a table without chains or sets.
    pub fn new(family: Family, name: impl Into<String>) -> Table {
        Table { family, name: name.into(), parts: Parts::default() }
    }
}

impl Parts {
    /// Adds a regular chain.
    pub fn chain(&mut self, name: impl Into<String>, rules: Vec<Rule>) {
        self.chains.insert(name.into(), Chain { hook: None, rules });
    }

    /// Adds a base chain.
    pub fn base_chain(&mut self, name: impl Into<String>, hook: ChainHook, rules: Vec<Rule>) {
        self.chains.insert(name.into(), Chain { hook: Some(hook), rules });
    }

    /// Declares a set or map, replacing any declaration of that name.
    pub fn set(&mut self, name: impl Into<String>, set: Set) {
        self.sets.insert(name.into(), set);
    }

    /// Adds an element, replacing any with that key. `data` is `None` for a plain set.
    pub fn element(&mut self, set: &str, key: Key, data: Option<Data>) {
        self.elements.insert((set.to_owned(), key), data);
    }

    /// Merges in the other's chains, sets and elements. The other wins where names collide.
    pub fn extend(&mut self, other: Parts) {
        self.chains.extend(other.chains);
        self.sets.extend(other.sets);
        self.elements.extend(other.elements);
    }
}

impl ChainHook {
    /// The hook of a chain that translates addresses.
    pub fn nat(hook: Hook, priority: i32) -> ChainHook {
        ChainHook { chain_type: ChainType::Nat, hook, priority }
    }

    /// The hook of a chain that filters.
    pub fn filter(hook: Hook, priority: i32) -> ChainHook {
        ChainHook { chain_type: ChainType::Filter, hook, priority }
    }
}

impl Rule {
    /// Creates a rule without a comment.
    pub fn new(exprs: Vec<Expr>) -> Rule {
        Rule { exprs, comment: None }
    }

    /// A rule that returns from the chain for packets to one of the host's own sockets; `None` for a socket of the
    /// other family. An unspecified address matches every local address.
    pub fn exempt_host_socket(family: Family, protocol: Proto, socket: SocketAddr) -> Option<Rule> {
        let to_socket = match socket.ip() {
            address if address.is_unspecified() => Expr::DestinationLocal { not: false },
            address if Family::of(address) == family => Expr::Destination { net: address.into(), not: false },
            _ => return None,
        };
        // First, because the address may take a route lookup, and every packet of a UDP tunnel counts as new.
        let to_port = Expr::DestinationPort(socket.port());
        Some(Rule::new(vec![Expr::L4Proto(protocol), to_port, to_socket, Expr::r#return()]))
    }

    /// Sets the comment that `nft list` shows, truncated to 127 bytes.
    pub fn comment(mut self, comment: &str) -> Rule {
        let end = (0..=COMMENT_BYTES_MAX.min(comment.len())).rev().find(|end| comment.is_char_boundary(*end));
        self.comment = end.map(|end| comment[..end].to_owned());
        self
    }
}

/// Source: `NFTNL_UDATA_COMMENT_MAXLEN` without the terminating NUL.
const COMMENT_BYTES_MAX: usize = 127;

impl Set {
    /// Declares a set of exact keys that do not expire.
    pub fn plain(key: Vec<Type>) -> Set {
        Set { key, data: SetData::None, timeout_seconds: None, interval: false }
    }

    /// Declares a map from keys to verdicts.
    pub fn verdicts(key: Vec<Type>) -> Set {
        Set { key, data: SetData::Verdict, timeout_seconds: None, interval: false }
    }

    /// Declares a map from keys to values of the types `data`.
    pub fn map(key: Vec<Type>, data: Vec<Type>) -> Set {
        Set { key, data: SetData::Values(data), timeout_seconds: None, interval: false }
    }

    /// A dynamic set, which [`Expr::Update`] fills from packets.
    pub fn dynamic(key: Vec<Type>, timeout_seconds: u32) -> Set {
        Set { key, data: SetData::None, timeout_seconds: Some(timeout_seconds), interval: false }
    }

    /// The same set or map, with ranges as keys.
    pub fn of_ranges(self) -> Set {
        Set { interval: true, ..self }
    }
}

impl Expr {
    /// Matches if a bit of the packet's mark is set, or with `is_set` false, if it is not.
    pub fn marked(bit: u32, is_set: bool) -> Expr {
        Expr::Mark { value: 0, mask: bit, not: is_set }
    }

    /// `jump chain`: see [`Verdict::Jump`].
    pub fn jump(chain: impl Into<String>) -> Expr {
        Expr::Verdict(Verdict::Jump(chain.into()))
    }

    /// `goto chain`: see [`Verdict::Goto`].
    pub fn goto(chain: impl Into<String>) -> Expr {
        Expr::Verdict(Verdict::Goto(chain.into()))
    }

    /// `accept`: see [`Verdict::Accept`].
    pub fn accept() -> Expr {
        Expr::Verdict(Verdict::Accept)
    }

    /// `drop`: see [`Verdict::Drop`].
    pub fn drop() -> Expr {
        Expr::Verdict(Verdict::Drop)
    }

    /// `return`: see [`Verdict::Return`].
    pub fn r#return() -> Expr {
        Expr::Verdict(Verdict::Return)
    }
}
