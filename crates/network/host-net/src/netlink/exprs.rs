//! Encodes the expressions of an nftables rule. Source: the `nft_*_attributes` of `linux/netfilter/nf_tables.h`.

use coracle_nft::Verdict;
use nix::libc::{self, NFT_REG_VERDICT, NFT_REG32_00};

use super::nftables::{ANONYMOUS_MAP, LIST_ELEMENT};
use super::wire::{self, Attrs};

const FIRST: u32 = NFT_REG32_00 as u32;
const VERDICT: u32 = NFT_REG_VERDICT as u32;
const NF_NAT_RANGE_PROTO_RANDOM_FULLY: u32 = 1 << 4;

/// A list of expressions. Consecutive loads fill consecutive registers, each padded to 32 bits as in a concatenated
/// key. Every other expression works on what they loaded.
#[derive(Default)]
pub(crate) struct Exprs {
    list: Attrs,
    loaded_words: u32,
}

impl Exprs {
    pub(crate) fn new() -> Exprs {
        Exprs::default()
    }

    /// Loads an `NFT_META_*`.
    pub(crate) fn meta(self, key: i32) -> Exprs {
        let is_name = matches!(key, libc::NFT_META_IIFNAME | libc::NFT_META_OIFNAME);
        let bytes = if is_name { libc::IFNAMSIZ as u32 } else { 4 };
        self.load("meta", bytes, Attrs::new().number(2, key as u32))
    }

    pub(crate) fn network_header(self, offset: u32, bytes: u32) -> Exprs {
        self.payload(libc::NFT_PAYLOAD_NETWORK_HEADER, offset, bytes)
    }

    pub(crate) fn destination_port(self) -> Exprs {
        self.payload(libc::NFT_PAYLOAD_TRANSPORT_HEADER, 2, 2)
    }

    /// Loads an `NFT_CT_*`.
    pub(crate) fn conntrack(self, key: i32) -> Exprs {
        self.load("ct", 4, Attrs::new().number(2, key as u32))
    }

    /// Loads the result of a route lookup.
    pub(crate) fn fib(self, result: u32, flags: u32) -> Exprs {
        self.load("fib", 4, Attrs::new().number(2, result).number(3, flags))
    }

    /// Loads a random number below `modulus`.
    pub(crate) fn random(self, modulus: u32) -> Exprs {
        self.load("numgen", 4, Attrs::new().number(2, modulus).number(3, libc::NFT_NG_RANDOM as u32))
    }

    pub(crate) fn constant(self, bytes: &[u8]) -> Exprs {
        self.load("immediate", bytes.len() as u32, Attrs::new().nest(2, wire::value(bytes)))
    }

    pub(crate) fn mask(self, mask: &[u8]) -> Exprs {
        self.mask_and_xor(mask, &vec![0; mask.len()])
    }

    pub(crate) fn mask_and_xor(self, mask: &[u8], xor: &[u8]) -> Exprs {
        let registers = Attrs::new().number(1, FIRST).number(2, FIRST).number(3, mask.len() as u32);
        self.push("bitwise", registers.nest(4, wire::value(mask)).nest(5, wire::value(xor)))
    }

    pub(crate) fn equals(self, bytes: &[u8]) -> Exprs {
        self.compare(bytes, false)
    }

    pub(crate) fn compare(self, bytes: &[u8], not: bool) -> Exprs {
        let operator = if not { libc::NFT_CMP_NEQ } else { libc::NFT_CMP_EQ };
        self.push("cmp", Attrs::new().number(1, FIRST).number(2, operator as u32).nest(3, wire::value(bytes)))
    }

    /// Both ends are included.
    pub(crate) fn between(self, first: &[u8], last: &[u8]) -> Exprs {
        let operator = Attrs::new().number(1, FIRST).number(2, libc::NFT_RANGE_EQ as u32);
        self.push("range", operator.nest(3, wire::value(first)).nest(4, wire::value(last)))
    }

    pub(crate) fn in_set(self, set: &str, not: bool) -> Exprs {
        let flags = if not { libc::NFT_LOOKUP_F_INV } else { 0 };
        self.push("lookup", lookup(set).number(5, flags as u32))
    }

    /// Replaces the key with its value.
    pub(crate) fn map(self, map: &str) -> Exprs {
        self.push("lookup", lookup(map).number(3, FIRST))
    }

    pub(crate) fn verdict_map(self, map: &str) -> Exprs {
        self.push("lookup", lookup(map).number(3, VERDICT))
    }

    /// Like [`Self::map`], with the ID that the map has in the transaction.
    pub(crate) fn anonymous_map(self, id: u32) -> Exprs {
        self.push("lookup", lookup(ANONYMOUS_MAP).number(3, FIRST).number(4, id))
    }

    pub(crate) fn anonymous_verdict_map(self, id: u32) -> Exprs {
        self.push("lookup", lookup(ANONYMOUS_MAP).number(3, VERDICT).number(4, id))
    }

    /// Adds the key to a dynamic set, or renews it.
    pub(crate) fn update(self, set: &str) -> Exprs {
        self.push("dynset", Attrs::new().text(1, set).number(3, libc::NFT_DYNSET_OP_UPDATE as u32).number(4, FIRST))
    }

    pub(crate) fn set_mark(self) -> Exprs {
        self.push("meta", Attrs::new().number(2, libc::NFT_META_MARK as u32).number(3, FIRST))
    }

    pub(crate) fn counter(self) -> Exprs {
        self.push("counter", Attrs::new())
    }

    pub(crate) fn verdict(self, verdict: &Verdict) -> Exprs {
        self.push("immediate", Attrs::new().number(1, VERDICT).nest(2, wire::verdict(verdict)))
    }

    pub(crate) fn reject(self, icmp_code: u8) -> Exprs {
        self.push("reject", Attrs::new().number(1, libc::NFT_REJECT_ICMP_UNREACH as u32).bytes(2, &[icmp_code]))
    }

    /// Like [`Self::reject`], in a table of both IP families.
    pub(crate) fn reject_in_inet(self) -> Exprs {
        let code = libc::NFT_REJECT_ICMPX_PORT_UNREACH as u8;
        self.push("reject", Attrs::new().number(1, libc::NFT_REJECT_ICMPX_UNREACH as u32).bytes(2, &[code]))
    }

    /// Translates the destination to the loaded address and port.
    pub(crate) fn dnat(self, family: coracle_nft::Family) -> Exprs {
        let port = FIRST + if family == coracle_nft::Family::Ip { 1 } else { 4 };
        self.push("nat", nat(libc::NFT_NAT_DNAT, family).number(5, port).number(6, port))
    }

    /// Translates the source to the loaded address and a random port.
    pub(crate) fn snat(self, family: coracle_nft::Family) -> Exprs {
        self.push("nat", nat(libc::NFT_NAT_SNAT, family).number(7, NF_NAT_RANGE_PROTO_RANDOM_FULLY))
    }

    pub(crate) fn masquerade(self) -> Exprs {
        self.push("masq", Attrs::new().number(1, NF_NAT_RANGE_PROTO_RANDOM_FULLY))
    }

    pub(super) fn finish(self) -> Attrs {
        self.list
    }

    fn payload(self, base: i32, offset: u32, bytes: u32) -> Exprs {
        self.load("payload", bytes, Attrs::new().number(2, base as u32).number(3, offset).number(4, bytes))
    }

    /// The destination register is attribute 1 of each of these expressions.
    fn load(self, name: &str, bytes: u32, attrs: Attrs) -> Exprs {
        let word = self.loaded_words;
        Exprs { loaded_words: word + bytes.div_ceil(4), ..self.push(name, attrs.number(1, FIRST + word)) }
    }

    fn push(self, name: &str, attrs: Attrs) -> Exprs {
        Exprs { list: self.list.nest(LIST_ELEMENT, Attrs::new().text(1, name).nest(2, attrs)), loaded_words: 0 }
    }
}

fn lookup(set: &str) -> Attrs {
    Attrs::new().text(1, set).number(2, FIRST)
}

fn nat(kind: i32, family: coracle_nft::Family) -> Attrs {
    Attrs::new().number(1, kind as u32).number(2, wire::family(family).into()).number(3, FIRST).number(4, FIRST)
}
