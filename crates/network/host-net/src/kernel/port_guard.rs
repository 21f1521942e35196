//! A table of the `bridge` family that keeps pods from bypassing the host's IP rules.
//!
//! It matches ports by name. `nft` resolves an index when it loads a saved ruleset, and loads nothing if one link is gone.

use std::collections::BTreeMap;
use std::net::IpAddr;

use coracle_nft::{ChainHook, Hook, Verdict};
use nix::libc::{NFT_META_IIFNAME, NFT_META_PKTTYPE, NFT_META_PROTOCOL};

use super::Kernel;
use super::expr::interface_name;
use crate::Result;
use crate::error::Context;
use crate::netlink::nftables::{DataType, Element, Family, SetSpec, Transaction};
use crate::netlink::{Exprs, wire};

/// Before br_netfilter at 0, which rewrites the destination of translated packets.
const PRIORITY: i32 = -200;
/// `PACKET_BROADCAST`, `PACKET_MULTICAST`, `PACKET_OTHERHOST`.
const PACKET_BROADCAST: u8 = 1;
const PACKET_MULTICAST: u8 = 2;
const PACKET_OTHER_HOST: u8 = 3;
const PORTS: &str = "ports";

/// The source address of one IP version.
struct Source {
    set: &'static str,
    key_type: DataType,
    ether_type: u16,
    offset: u32,
}

const SOURCES: [Source; 2] = [
    Source { set: "sources-ip", key_type: DataType::IPV4, ether_type: 0x0800, offset: 12 },
    Source { set: "sources-ip6", key_type: DataType::IPV6, ether_type: 0x86dd, offset: 8 },
];

impl Kernel {
    /// Replaces the table with one in which each of these bridge ports can send only to the host, and only from its own
    /// addresses.
    pub async fn guard_ports(&self, table: &str, ports: &BTreeMap<String, Vec<IpAddr>>) -> Result<()> {
        let mut transaction = Transaction::new(Family::Bridge, table);
        transaction.replace_table();
        add_sets(&mut transaction, ports);
        add_chains(&mut transaction);
        self.nftables.commit(transaction).await.context(|| format!("change nftables table bridge {table}"))
    }

    /// Whether the table of [`Self::guard_ports`] exists, with all its rules.
    pub async fn has_port_guard(&self, table: &str) -> Result<bool> {
        let rules = self.nftables.rules(Family::Bridge, table).await;
        let rules = rules.context(|| format!("list nftables table bridge {table}"))?;
        Ok(rules.len() >= chains().iter().map(|(_, _, drops)| drops.len()).sum())
    }

    /// Deletes the table of [`Self::guard_ports`]. Succeeds on a kernel without the `bridge` family.
    pub async fn remove_port_guard(&self, table: &str) -> Result<()> {
        let tables = self.nftables.tables(Family::Bridge).await;
        let tables = tables.context(|| "list nftables tables of family bridge".to_owned())?;
        if tables.iter().all(|existing| existing.name != table) {
            return Ok(());
        }
        let mut transaction = Transaction::new(Family::Bridge, table);
        transaction.delete_table();
        self.nftables.commit(transaction).await.context(|| format!("delete nftables table bridge {table}"))
    }
}

fn add_sets(transaction: &mut Transaction, ports: &BTreeMap<String, Vec<IpAddr>>) {
    transaction.add_set(PORTS, &SetSpec::plain(DataType::INTERFACE_NAME));
    transaction.add_elements(PORTS, ports.keys().map(|name| Element::new(interface_name(name))).collect());
    for source in SOURCES {
        let mut elements = Vec::new();
        for (name, addresses) in ports {
            let octets = addresses.iter().map(|address| wire::octets(*address));
            let octets = octets.filter(|octets| octets.len() == source.key_type.bytes as usize);
            elements.extend(octets.map(|octets| Element::new([&interface_name(name)[..], &octets].concat())));
        }
        let key_type = DataType::concat(&[DataType::INTERFACE_NAME, source.key_type]);
        transaction.add_set(source.set, &SetSpec::plain(key_type));
        transaction.add_elements(source.set, elements);
    }
}

/// Returns each chain with the matches of what it drops.
fn chains() -> [(&'static str, Hook, Vec<Exprs>); 2] {
    let packet_type = |packet_type: u8| Exprs::new().meta(NFT_META_PKTTYPE).equals(&[packet_type]);
    let mut prerouting = vec![packet_type(PACKET_OTHER_HOST)];
    prerouting.extend(SOURCES.iter().map(foreign_source));
    let forward = vec![packet_type(PACKET_BROADCAST), packet_type(PACKET_MULTICAST)];
    [("prerouting", Hook::Prerouting, prerouting), ("forward", Hook::Forward, forward)]
}

fn add_chains(transaction: &mut Transaction) {
    for (name, hook, drops) in chains() {
        transaction.add_chain(name, Some(ChainHook::filter(hook, PRIORITY)));
        for matches in drops {
            let from_pod = matches.meta(NFT_META_IIFNAME).in_set(PORTS, false);
            transaction.append_rule(name, from_pod.counter().verdict(&Verdict::Drop), None);
        }
    }
}

/// `iifname . ip saddr != @sources`.
fn foreign_source(source: &Source) -> Exprs {
    let of_version = Exprs::new().meta(NFT_META_PROTOCOL).equals(&source.ether_type.to_be_bytes());
    of_version.meta(NFT_META_IIFNAME).network_header(source.offset, source.key_type.bytes).in_set(source.set, true)
}
