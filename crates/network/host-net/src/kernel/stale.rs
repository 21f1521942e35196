//! Deletes elements from a table that another process has filled, and whose contents are therefore unknown.

use std::net::IpAddr;

use coracle_nft::{Change, Family, Proto, Value};

use super::{Kernel, tables};
use crate::Result;
use crate::error::Context as _;

impl Kernel {
    /// Deletes the destinations that `is_stale` selects from sets whose keys are a protocol and a port, optionally after
    /// an address. A missing table or set is skipped. Returns how many were deleted.
    pub async fn delete_destinations(
        &self,
        family: Family,
        table: &str,
        sets: &[&str],
        is_stale: &(dyn Fn(Option<IpAddr>, Proto, u16) -> bool + Sync),
    ) -> Result<usize> {
        if !tables::names(&self.nftables, family).await?.iter().any(|name| name == table) {
            return Ok(0);
        }
        let what = || format!("list nftables table {family} {table}");
        let (mut changes, mut count) = (Vec::new(), 0);
        for set in self.nftables.set_names(family.into(), table).await.context(what)? {
            if !sets.contains(&set.as_str()) {
                continue;
            }
            let mut keys = Vec::new();
            for key in self.nftables.set_keys(family.into(), table, &set).await.context(what)? {
                if let Some((address, protocol, port)) = parse_key(&key)
                    && is_stale(address, protocol, port)
                {
                    let rest = [Value::Proto(protocol), Value::Port(port)];
                    keys.push(address.map(Value::Address).into_iter().chain(rest).collect());
                }
            }
            count += keys.len();
            changes.extend((!keys.is_empty()).then_some(Change::DeleteElements { set, keys }));
        }
        tables::apply(&self.nftables, family, table, &changes).await.map(|()| count)
    }
}

/// Each field is padded to four bytes.
fn parse_key(key: &[u8]) -> Option<(Option<IpAddr>, Proto, u16)> {
    let [address @ .., protocol, _, _, _, high, low, _, _] = key else { return None };
    let ipv4 = <[u8; 4]>::try_from(address).map(IpAddr::from);
    let address = ipv4.or_else(|_| <[u8; 16]>::try_from(address).map(IpAddr::from)).ok();
    let protocol = [Proto::Tcp, Proto::Udp, Proto::Sctp].into_iter().find(|known| known.number() == *protocol)?;
    Some((address, protocol, u16::from_be_bytes([*high, *low])))
}
