//! The table that keeps a host from routing between its own links after the engine has turned forwarding on.
//!
//! The links are recorded in the journal of sysctls, so the table comes back after a flush, and goes when the sysctls are
//! restored. All engines of a host share it.

use std::collections::BTreeSet;
use std::path::Path;

use coracle_host_net::{HostNet, Kernel};
use coracle_nft::{Change, Family};
use coracle_plan_host::forwarding::ClosedPaths;

use crate::journal::Journal;
use crate::{Error, forwarding};

/// The name of the table, in each family.
pub const TABLE: &str = "coracle-forwarding";

/// The links that the host had when the engine turned forwarding on.
#[derive(Debug, Default)]
pub struct Status {
    /// Those between which the table drops packets.
    pub closed: BTreeSet<String>,
    /// Those between which the host routes because another program has removed the table's rules.
    pub exposed: BTreeSet<String>,
}

/// Call it before forwarding is turned on. It records the host's links if forwarding is off, and then acts as [`update`].
#[coracle_tasks::boxed]
pub async fn prepare(host: &Kernel, family: Family, state_dir: &Path, is_wanted: bool) -> Result<(), Error> {
    let key = forwarding::sysctl(family);
    let mut journal = Journal::open(Some(state_dir)).await?;
    if host.sysctl(key).await?.as_deref() == Some("0") {
        // Another program may have turned forwarding off, and the host may have other links by now.
        remove(host, family).await?;
        journal.set_closed_paths(key, present_paths(host, family).await?)?;
    }
    apply(host, family, &mut journal, is_wanted).await
}

/// Creates or repairs the table for the recorded links, if there are any. Deletes it unless it `is_wanted`.
#[coracle_tasks::boxed]
pub async fn update(host: &Kernel, family: Family, state_dir: &Path, is_wanted: bool) -> Result<(), Error> {
    apply(host, family, &mut Journal::open_if_present(Some(state_dir)).await?, is_wanted).await
}

/// Returns whether another program has removed rules of the table.
pub async fn lacks_rules(host: &Kernel, family: Family, state_dir: &Path) -> Result<bool, Error> {
    match Journal::peek(state_dir).closed_paths(forwarding::sysctl(family)) {
        Some(paths) => Ok(host.lacks_rules(family, TABLE, &paths.table()).await?),
        None => Ok(false),
    }
}

/// Returns the state of the recorded paths, in both families.
pub async fn status(host: &Kernel, state_dir: &Path) -> Result<Status, Error> {
    let journal = Journal::peek(state_dir);
    let mut status = Status::default();
    for family in [Family::Ip, Family::Ip6] {
        let key = forwarding::sysctl(family);
        let Some(paths) = journal.closed_paths(key) else { continue };
        if !host.lacks_rules(family, TABLE, &paths.table()).await? {
            status.closed.extend(paths.to);
        } else if !journal.is_no_drop(key) && host.sysctl(key).await?.as_deref() == Some("1") {
            status.exposed.extend(paths.to);
        }
    }
    Ok(status)
}

pub(crate) async fn remove(host: &dyn HostNet, family: Family) -> coracle_host_net::Result<()> {
    if host.has_table(family, TABLE).await? {
        host.apply(family, TABLE, &[Change::DeleteTable]).await?;
    }
    Ok(())
}

async fn apply(host: &Kernel, family: Family, journal: &mut Journal, is_wanted: bool) -> Result<(), Error> {
    journal.set_no_drop(forwarding::sysctl(family), !is_wanted)?;
    if !is_wanted {
        return Ok(remove(host, family).await?);
    }

    let Some(paths) = journal.closed_paths(forwarding::sysctl(family)) else { return Ok(()) };
    let table = paths.table();
    if host.lacks_rules(family, TABLE, &table).await? {
        host.apply(family, TABLE, &[vec![Change::ReplaceTable], table.changes_from_empty()].concat()).await?;
    }
    Ok(())
}

async fn present_paths(host: &Kernel, family: Family) -> Result<ClosedPaths, Error> {
    let snapshot = host.snapshot().await?;
    // A link can forward although the host as a whole does not.
    let (dir, name) = if family == Family::Ip { ("ipv4", "forwarding") } else { ("ipv6", "force_forwarding") };
    let mut forwarding = Vec::new();
    for link in &snapshot.links {
        if host.sysctl(&format!("net/{dir}/conf/{}/{name}", link.name)).await?.as_deref() == Some("1") {
            forwarding.push(link.name.clone());
        }
    }
    Ok(ClosedPaths::of(&snapshot, &forwarding))
}
