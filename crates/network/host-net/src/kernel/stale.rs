//! Lists and deletes elements of a table that another process has filled, and whose contents are therefore unknown.

use std::net::IpAddr;

use coracle_nft::{Change, Family, Proto, Value};

use super::{Kernel, tables};
use crate::Result;
use crate::error::Context as _;

/// An address, unless the key has none, a protocol and a port.
type Destination = (Option<IpAddr>, Proto, u16);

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
        let mut changes = Vec::new();
        let mut count = 0;
        for (set, destinations) in self.destinations(family, table, sets).await? {
            let mut keys = Vec::new();
            for (address, protocol, port) in destinations {
                if is_stale(address, protocol, port) {
                    let rest = [Value::Proto(protocol), Value::Port(port)];
                    keys.push(address.map(Value::Address).into_iter().chain(rest).collect());
                }
            }
            count += keys.len();
            changes.extend((!keys.is_empty()).then_some(Change::DeleteElements { set, keys }));
        }

        if changes.is_empty() {
            return Ok(0);
        }
        tables::apply(&self.nftables, family, table, &changes).await.map(|()| count)
    }

    /// Returns the name and the keys of each such set that exists.
    pub async fn destinations(
        &self,
        family: Family,
        table: &str,
        sets: &[&str],
    ) -> Result<Vec<(String, Vec<Destination>)>> {
        let mut found = Vec::new();
        if !tables::names(&self.nftables, family).await?.iter().any(|name| name == table) {
            return Ok(found);
        }

        let what = || format!("list nftables table {family} {table}");
        for set in self.nftables.set_names(family.into(), table).await.context(what)? {
            if sets.contains(&set.as_str()) {
                let keys = self.nftables.set_keys(family.into(), table, &set).await.context(what)?;
                found.push((set, keys.iter().filter_map(|key| parse_key(key)).collect()));
            }
        }
        Ok(found)
    }
}

/// Each field is padded to four bytes.
fn parse_key(key: &[u8]) -> Option<Destination> {
    let [address @ .., protocol, _, _, _, high, low, _, _] = key else { return None };
    let ipv4 = <[u8; 4]>::try_from(address).map(IpAddr::from);
    let address = ipv4.or_else(|_| <[u8; 16]>::try_from(address).map(IpAddr::from)).ok();
    let protocol = [Proto::Tcp, Proto::Udp, Proto::Sctp].into_iter().find(|known| known.number() == *protocol)?;
    Some((address, protocol, u16::from_be_bytes([*high, *low])))
}
