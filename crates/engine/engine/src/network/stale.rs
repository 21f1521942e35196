//! Deletes the tables of published ports that no container has, as after a saved ruleset was loaded.

use std::collections::BTreeSet;

use coracle_host_net::{HostNet as _, Kernel};
use coracle_nft::{Change, Family};

use super::lease::{Pool, ports_table_prefix};
use crate::names::HostNames;
use crate::store::lock_dir;
use crate::{Error, Result};

/// Tables of published ports.
pub(super) type Tables = BTreeSet<(Family, String)>;

/// Returns this engine's tables of published ports that the kernel has.
pub(super) async fn list(names: &HostNames, host: &Kernel) -> Result<Tables> {
    let prefix = ports_table_prefix(names);
    let mut tables = Tables::new();
    for family in [Family::Ip, Family::Ip6] {
        let own = host.tables(family).await?.into_iter().filter(|table| table.starts_with(&prefix));
        tables.extend(own.map(|table| (family, table)));
    }
    Ok(tables)
}

/// Deletes those of `tables` whose address is not leased, and returns whether there was one. No pool may be locked.
pub(super) async fn delete(names: &HostNames, host: &Kernel, tables: &Tables) -> Result<bool> {
    if tables.is_empty() || without_lease(names, tables)?.is_empty() {
        return Ok(false);
    }

    // Otherwise a container could lease the address and write the table between the next look and the deletion.
    let mut locks = vec![Pool::of_default(names).lock()?];
    for pool in Pool::user_defined(names)? {
        match lock_dir(&pool.dir()) {
            // The network was removed meanwhile.
            Err(Error::Host(error)) if error.is_not_found() => {}
            lock => locks.push(lock?),
        }
    }
    for (family, table) in without_lease(names, tables)? {
        host.apply(family, &table, &[Change::DeleteTable]).await?;
    }
    Ok(true)
}

fn without_lease(names: &HostNames, tables: &Tables) -> Result<Tables> {
    let mut leased = BTreeSet::new();
    for pool in Pool::user_defined(names)?.into_iter().chain([Pool::of_default(names)]) {
        leased.extend(pool.leased_tables()?);
    }
    Ok(tables.iter().filter(|(_, table)| !leased.contains(table)).cloned().collect())
}
