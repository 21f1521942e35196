//! Deletes the tables of containers and networks that are gone, as after a saved ruleset was loaded.

use std::collections::BTreeSet;

use coracle_host_net::{HostNet as _, Kernel};
use coracle_nft::{Change, Family};

use super::bridge::with_host_kernel;
use super::lease::{Pool, ports_table_prefix};
use crate::names::{HostNames, SHORT_ID_LENGTH};
use crate::store::lock_dir;
use crate::{Engine, Error, Result};

/// Tables of published ports and of user-defined networks.
pub(super) type Tables = BTreeSet<(Family, String)>;

/// Returns this engine's tables of both kinds that the kernel has.
pub(super) async fn list(names: &HostNames, host: &Kernel) -> Result<Tables> {
    let prefix = ports_table_prefix(names);
    let mut tables = Tables::new();
    for family in [Family::Ip, Family::Ip6] {
        let own = host
            .tables(family)
            .await?
            .into_iter()
            .filter(|table| table.starts_with(&prefix) || is_of_network(names, table));
        tables.extend(own.map(|table| (family, table)));
    }
    Ok(tables)
}

/// Deletes the stale tables now. Otherwise only the monitors of running containers do.
pub(crate) fn delete_stale_tables(engine: &Engine) -> Result<()> {
    with_host_kernel(async |host| delete(engine, &host, &list(&engine.names, &host).await?).await.map(drop))
}

/// Deletes those of `tables` that have no owner, and returns whether there was one. No pool may be locked.
pub(super) async fn delete(engine: &Engine, host: &Kernel, tables: &Tables) -> Result<bool> {
    let names = &engine.names;
    if tables.is_empty() || without_owner(engine, tables)?.is_empty() {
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
    for (family, table) in without_owner(engine, tables)? {
        host.apply(family, &table, &[Change::DeleteTable]).await?;
    }
    Ok(true)
}

fn without_owner(engine: &Engine, tables: &Tables) -> Result<Tables> {
    let names = &engine.names;
    let mut owned: BTreeSet<_> = engine.networks()?.iter().map(|network| Pool::of(names, network).table()).collect();
    for pool in Pool::user_defined(names)?.into_iter().chain([Pool::of_default(names)]) {
        owned.insert(pool.table());
        owned.extend(pool.leased_tables()?);
    }
    Ok(tables.iter().filter(|(_, table)| !owned.contains(table)).cloned().collect())
}

/// The tables of other engines begin with the name of the default one.
fn is_of_network(names: &HostNames, table: &str) -> bool {
    let id = table.strip_prefix(&names.instance).and_then(|rest| rest.strip_prefix('-')?.strip_suffix("-network"));
    id.is_some_and(|id| id.len() == SHORT_ID_LENGTH && id.bytes().all(|byte| byte.is_ascii_hexdigit()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_networks_of_another_engine_are_left_alone() {
        let names = HostNames::of("/var/lib/coracle".as_ref());
        let is_own = |id: &str| is_of_network(&names, &format!("coracle-engine{id}-network"));
        assert_eq!(
            ["-0123456789ab", "", "-bf9cf968", "-bf9cf968-0123456789ab"].map(is_own),
            [true, false, false, false]
        );
    }
}
