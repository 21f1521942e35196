//! Lists the elements of a table that another process has filled, and whose contents are therefore unknown.

use std::net::IpAddr;

use coracle_nft::{Family, Proto};

use super::{Kernel, tables};
use crate::Result;
use crate::error::Context as _;

/// An address, unless the key has none, a protocol and a port.
type Destination = (Option<IpAddr>, Proto, u16);

impl Kernel {
    /// Returns the name and the keys of each of these sets that exists. A key is a protocol and a port, optionally after an
    /// address.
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
