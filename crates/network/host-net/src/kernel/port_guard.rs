//! A table of the `bridge` family that keeps pods from bypassing the host's IP rules.

use std::collections::BTreeMap;
use std::net::IpAddr;

use nlink::netlink::nftables::{
    BaseChain, Chain, ChainType, CmpOp, Expr, Family, Hook, LookupExpr, MetaKey, PayloadBase, Priority, Register, Rule,
    Set, SetElement, SetKeyType, Transaction, Verdict,
};

use super::tables::{ELEMENTS_PER_MESSAGE_MAX, ensure_table};
use super::{Kernel, wire};
use crate::Result;
use crate::error::Context;

/// Before br_netfilter at 0, which rewrites the destination of translated packets.
const PRIORITY: i32 = -200;
/// `PACKET_BROADCAST`, `PACKET_MULTICAST`, `PACKET_OTHERHOST`.
const PACKET_BROADCAST: u8 = 1;
const PACKET_MULTICAST: u8 = 2;
const PACKET_OTHER_HOST: u8 = 3;
const PORTS: &str = "ports";
const FIRST: Register = Register::Reg32_00;

/// The source address of one IP version.
struct Source {
    set: &'static str,
    key_type: SetKeyType,
    ether_type: u16,
    offset: u32,
    bytes: u32,
}

const SOURCES: [Source; 2] = [
    Source { set: "sources-ip", key_type: SetKeyType::Ipv4Addr, ether_type: 0x0800, offset: 12, bytes: 4 },
    Source { set: "sources-ip6", key_type: SetKeyType::Ipv6Addr, ether_type: 0x86dd, offset: 8, bytes: 16 },
];

impl Kernel {
    /// Replaces the table with one in which each of these bridge ports can send only to the host, and only from its own
    /// addresses. Ports that do not exist are skipped.
    pub async fn guard_ports(&self, table: &str, ports: &BTreeMap<String, Vec<IpAddr>>) -> Result<()> {
        let names = self.route.get_interface_names().await.context(|| "list links".to_owned())?;
        let ports: Vec<(u32, &[IpAddr])> =
            names.iter().filter_map(|(index, name)| Some((*index, ports.get(name)?.as_slice()))).collect();
        let what = || format!("change nftables table bridge {table}");
        let transaction = without_table(self.nftables.transaction(), table).add_table(table, Family::Bridge);
        let transaction = add_chains(add_sets(transaction, table, &ports), table).context(what)?;
        transaction.commit(&self.nftables).await.context(what)
    }

    /// Whether the table of [`Self::guard_ports`] exists.
    pub async fn has_port_guard(&self, table: &str) -> Result<bool> {
        let tables = self.nftables.list_tables_in(Family::Bridge).await;
        let tables = tables.context(|| "list nftables tables of family bridge".to_owned())?;
        Ok(tables.iter().any(|existing| existing.name == table))
    }

    /// Deletes the table of [`Self::guard_ports`]. Succeeds on a kernel without the `bridge` family.
    pub async fn remove_port_guard(&self, table: &str) -> Result<()> {
        if !self.has_port_guard(table).await? {
            return Ok(());
        }
        let result = without_table(self.nftables.transaction(), table).commit(&self.nftables).await;
        result.context(|| format!("delete nftables table bridge {table}"))
    }
}

fn without_table(transaction: Transaction, table: &str) -> Transaction {
    ensure_table(transaction, table, Family::Bridge).del_table(table, Family::Bridge)
}

fn add_sets(transaction: Transaction, table: &str, ports: &[(u32, &[IpAddr])]) -> Transaction {
    let add = |transaction: Transaction, name: &str, key_type, elements: Vec<SetElement>| {
        let set = Set::new(table, name).family(Family::Bridge).key_type(key_type);
        let chunks = elements.chunks(ELEMENTS_PER_MESSAGE_MAX);
        chunks.fold(transaction.add_set(set.clone()), |transaction, chunk| transaction.add_set_elements(&set, chunk))
    };
    let indexes = ports.iter().map(|(index, _)| SetElement::new(index.to_ne_bytes().to_vec())).collect();
    let mut transaction = add(transaction, PORTS, SetKeyType::IfIndex, indexes);
    for source in SOURCES {
        let mut elements = Vec::new();
        for (index, addresses) in ports {
            let octets = addresses.iter().map(|address| wire::octets(*address));
            let octets = octets.filter(|octets| octets.len() == source.bytes as usize);
            elements.extend(octets.map(|octets| SetElement::new([&index.to_ne_bytes()[..], &octets].concat())));
        }
        let key_type = SetKeyType::Concat(vec![SetKeyType::IfIndex, source.key_type]);
        transaction = add(transaction, source.set, key_type, elements);
    }
    transaction
}

fn add_chains(mut transaction: Transaction, table: &str) -> nlink::Result<Transaction> {
    let packet_type = |packet_type: u8| meta_equals(MetaKey::PktType, vec![packet_type]);
    let mut prerouting = vec![packet_type(PACKET_OTHER_HOST)];
    prerouting.extend(SOURCES.iter().map(foreign_source));
    let forward = vec![packet_type(PACKET_BROADCAST), packet_type(PACKET_MULTICAST)];
    for (name, hook, drops) in [("prerouting", Hook::Prerouting, prerouting), ("forward", Hook::Forward, forward)] {
        let no_devices: [&str; 0] = [];
        let base = BaseChain::try_new(ChainType::Filter, hook, Priority::Custom(PRIORITY), no_devices)?;
        transaction = transaction.add_chain(Chain::new(table, name)?.family(Family::Bridge).base(base));
        for mut exprs in drops {
            exprs.extend([Expr::Meta { dreg: FIRST, key: MetaKey::Iif }, LookupExpr::new(PORTS, FIRST).into()]);
            exprs.extend([Expr::Counter, Expr::Verdict(Verdict::Drop)]);
            transaction = transaction.add_rule(Rule::new(table, name).family(Family::Bridge).expressions(exprs));
        }
    }
    Ok(transaction)
}

fn meta_equals(key: MetaKey, data: Vec<u8>) -> Vec<Expr> {
    vec![Expr::Meta { dreg: FIRST, key }, Expr::Cmp { sreg: FIRST, op: CmpOp::Eq, data }]
}

/// `iif . ip saddr != @sources`.
fn foreign_source(source: &Source) -> Vec<Expr> {
    let mut exprs = meta_equals(MetaKey::Protocol, source.ether_type.to_be_bytes().to_vec());
    exprs.extend([
        Expr::Meta { dreg: FIRST, key: MetaKey::Iif },
        Expr::Payload {
            dreg: Register::Reg32_01,
            base: PayloadBase::Network,
            offset: source.offset,
            len: source.bytes,
        },
        LookupExpr::new(source.set, FIRST).invert().into(),
    ]);
    exprs
}
