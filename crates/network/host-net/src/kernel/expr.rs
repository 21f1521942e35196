//! Lowers `coracle_nft` rules to the kernel's expressions.

use std::net::SocketAddr;

use coracle_nft::{Expr, Family, Field, Type, Verdict};
use ipnet::IpNet;
use nix::libc::{
    self, NFT_CT_STATE, NFT_CT_STATUS, NFT_META_IIFNAME, NFT_META_L4PROTO, NFT_META_MARK, NFT_META_OIFNAME,
};

use super::tables::data_type;
use crate::netlink::nftables::{DataType, Transaction};
use crate::netlink::{Exprs, wire};

/// `NF_CT_STATE_BIT` of an invalid and of a new connection.
const CT_STATE_INVALID: u32 = 1;
const CT_STATE_NEW: u32 = 8;
const CT_STATE_ESTABLISHED_OR_RELATED: u32 = 2 | 4;
/// `IPS_DST_NAT`.
const CT_STATUS_DNAT: u32 = 1 << 5;
/// `NFT_FIB_RESULT_*`.
const FIB_RESULT_OIF: u32 = 1;
const FIB_RESULT_ADDRTYPE: u32 = 3;
/// `NFTA_FIB_F_*`.
const FIB_SADDR: u32 = 1;
const FIB_DADDR: u32 = 2;
const FIB_IIF: u32 = 8;

/// Lowers the expressions of one rule, and adds the maps from which it picks at random to the transaction.
pub(super) fn lower(family: Family, exprs: &[Expr], transaction: &mut Transaction) -> Exprs {
    exprs.iter().fold(Exprs::new(), |out, expr| lower_one(out, family, expr, transaction))
}

fn lower_one(out: Exprs, family: Family, expr: &Expr, transaction: &mut Transaction) -> Exprs {
    match expr {
        Expr::InInterface { name, not } => out.meta(NFT_META_IIFNAME).compare(&interface_name(name), *not),
        Expr::OutInterface { name, not } => out.meta(NFT_META_OIFNAME).compare(&interface_name(name), *not),
        Expr::Source { net, not } => address(out, Field::Source, *net, *not),
        Expr::Destination { net, not } => address(out, Field::Destination, *net, *not),
        Expr::IpProtocol(number) => out.meta(NFT_META_L4PROTO).equals(&[*number]),
        Expr::L4Proto(proto) => out.meta(NFT_META_L4PROTO).equals(&[proto.number()]),
        Expr::DestinationPort(port) => out.destination_port().equals(&port.to_be_bytes()),
        Expr::SourceLocal { not } => local(out, FIB_SADDR, *not),
        Expr::DestinationLocal { not } => local(out, FIB_DADDR, *not),
        Expr::WrongInterface => out.fib(FIB_RESULT_OIF, FIB_SADDR | FIB_IIF).equals(&[0; 4]),
        Expr::CtNew => any_bit(out.conntrack(NFT_CT_STATE), CT_STATE_NEW, false),
        Expr::CtEstablished => any_bit(out.conntrack(NFT_CT_STATE), CT_STATE_ESTABLISHED_OR_RELATED, false),
        Expr::CtInvalid => any_bit(out.conntrack(NFT_CT_STATE), CT_STATE_INVALID, false),
        Expr::CtDnat { not } => any_bit(out.conntrack(NFT_CT_STATUS), CT_STATUS_DNAT, *not),
        Expr::Mark { value, mask, not } => {
            out.meta(NFT_META_MARK).mask(&mask.to_ne_bytes()).compare(&value.to_ne_bytes(), *not)
        }
        Expr::InSet { fields, set, not } => load(out, family, fields).in_set(set, *not),
        Expr::MarkOr(bits) => set_mark(out, !bits, *bits),
        Expr::MarkXor(bits) => set_mark(out, u32::MAX, *bits),
        Expr::Counter => out.counter(),
        Expr::Update { fields, set } => load(out, family, fields).update(set),
        Expr::VerdictMap { fields, map } => load(out, family, fields).verdict_map(map),
        Expr::GotoRandom(chains) => goto_random(out, chains, transaction),
        Expr::Verdict(verdict) => out.verdict(verdict),
        Expr::Reject => out.reject(port_unreachable(family)),
        Expr::Dnat { address, port } => {
            out.constant(&wire::octets(*address)).constant(&port.to_be_bytes()).dnat(Family::of(*address))
        }
        Expr::OneIn(count) => out.random(*count).equals(&[0; 4]),
        Expr::DnatRandom(targets) => dnat_random(out, family, targets, transaction),
        Expr::DnatMap { fields, map } => load(out, family, fields).map(map).dnat(family),
        Expr::Snat(address) => out.constant(&wire::octets(*address)).snat(Family::of(*address)),
        Expr::Masquerade => out.masquerade(),
    }
}

pub(super) fn interface_name(name: &str) -> Vec<u8> {
    let mut bytes = name.as_bytes().to_vec();
    bytes.resize(libc::IFNAMSIZ, 0);
    bytes
}

fn address(out: Exprs, field: Field, net: IpNet, not: bool) -> Exprs {
    let mut out = load(out, Family::of(net.addr()), &[field]);
    if net.prefix_len() < net.max_prefix_len() {
        out = out.mask(&wire::octets(net.netmask()));
    }
    out.compare(&wire::octets(net.network()), not)
}

fn local(out: Exprs, flags: u32, not: bool) -> Exprs {
    out.fib(FIB_RESULT_ADDRTYPE, flags).compare(&u32::from(libc::RTN_LOCAL).to_ne_bytes(), not)
}

/// Matches if any of the bits is set; with `not`, if none is.
fn any_bit(out: Exprs, bits: u32, not: bool) -> Exprs {
    out.mask(&bits.to_ne_bytes()).compare(&[0; 4], !not)
}

fn set_mark(out: Exprs, mask: u32, xor: u32) -> Exprs {
    out.meta(NFT_META_MARK).mask_and_xor(&mask.to_ne_bytes(), &xor.to_ne_bytes()).set_mark()
}

/// Loads the fields as a concatenated key.
pub(super) fn load(out: Exprs, family: Family, fields: &[Field]) -> Exprs {
    fields.iter().fold(out, |out, field| match (field, family) {
        (Field::Source, Family::Ip) => out.network_header(12, 4),
        (Field::Destination, Family::Ip) => out.network_header(16, 4),
        (Field::Source, Family::Ip6) => out.network_header(8, 16),
        (Field::Destination, Family::Ip6) => out.network_header(24, 16),
        (Field::L4Proto, _) => out.meta(NFT_META_L4PROTO),
        (Field::DestinationPort, _) => out.destination_port(),
    })
}

fn goto_random(out: Exprs, chains: &[String], transaction: &mut Transaction) -> Exprs {
    if let [only] = chains {
        return out.verdict(&Verdict::Goto(only.clone()));
    }
    let verdicts = chains.iter().map(|chain| wire::verdict(&Verdict::Goto(chain.clone())));
    let map = transaction.add_anonymous_map(DataType::VERDICT, verdicts.collect());
    out.random(chains.len() as u32).anonymous_verdict_map(map)
}

fn dnat_random(out: Exprs, family: Family, targets: &[SocketAddr], transaction: &mut Transaction) -> Exprs {
    let sockets = targets.iter().map(|target| wire::socket(*target));
    let map = transaction.add_anonymous_map(data_type(family, &[Type::Address, Type::Port]), sockets.collect());
    out.random(targets.len() as u32).anonymous_map(map).dnat(family)
}

/// `ICMP_PORT_UNREACH`, `ICMPV6_PORT_UNREACH`.
fn port_unreachable(family: Family) -> u8 {
    match family {
        Family::Ip => 3,
        Family::Ip6 => 4,
    }
}
