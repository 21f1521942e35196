//! Keeps a host from becoming a router when Coracle turns forwarding on, with the policy of iptables' chain `FORWARD`.
//!
//! The journal of sysctls records whether the policy is wanted and what it replaced. So it comes back after a reload of the
//! firewall, and goes when the sysctls are restored. All clusters and engines of a host share it.

use std::path::Path;

use coracle_host_net::HostNet;
use coracle_nft::{Change, Family};
use coracle_plan_host::forwarding::{Exceptions, Policy};

use crate::journal::{Decision, Journal};
use crate::{Error, forwarding};

const FAMILIES: [Family; 2] = [Family::Ip, Family::Ip6];
/// The table with which release 0.8.0 closed the paths between a list of links.
const FORMER_TABLE: &str = "coracle-forwarding";

/// What has become of the policy that Coracle wants.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Status {
    /// It is in force.
    Dropping,
    /// The host's owner has changed it.
    Changed,
    /// A reload of the firewall has removed it, or its rules. The next start of a network restores them.
    Lost,
}

/// Returns `None` unless Coracle has turned forwarding on in this family, and wants the policy.
pub async fn status(host: &dyn HostNet, family: Family, state_dir: &Path) -> Result<Option<Status>, Error> {
    let decision = Journal::peek(state_dir).decision(family);
    // Until the policy has been set, the table of release 0.8.0 does its work.
    let Some(Decision { drops: true, found: Some(found) }) = decision else { return Ok(None) };
    let chain = host.forward_chain(family).await?;
    Ok(Some(match chain.policy {
        _ if chain.needs_repair(found == Policy::Drop) => Status::Lost,
        Policy::Drop => Status::Dropping,
        Policy::Accept | Policy::Unset => Status::Changed,
    }))
}

/// Sets or removes the policy at once, in each family for which Coracle has turned forwarding on.
#[coracle_tasks::boxed]
pub async fn choose(host: &dyn HostNet, state_dir: &Path, drops: bool) -> Result<(), Error> {
    let mut journal = Journal::open_if_present(Some(state_dir)).await?;
    for family in FAMILIES {
        if !journal.has_turned_on(family) {
            continue;
        }
        if drops {
            set(host, family, &mut journal).await?;
        } else {
            restore(host, family, &journal).await?;
            journal.decide(family, Decision { drops: false, found: None })?;
        }
    }
    Ok(())
}

/// Call it before forwarding is turned on. Whoever does that decides whether the host `drops` by default.
pub(crate) async fn prepare(
    host: &dyn HostNet,
    family: Family,
    journal: &mut Journal,
    drops: bool,
) -> Result<(), Error> {
    match journal.decision(family) {
        // Another program has turned forwarding off again.
        Some(Decision { drops: true, .. }) => set(host, family, journal).await,
        _ if drops => set(host, family, journal).await,
        _ => journal.decide(family, Decision { drops: false, found: None }),
    }
}

/// Returns whether a cluster of release 0.8.0 has turned forwarding on, so that this release will set the policy.
#[must_use]
pub fn awaits_adoption(state_dir: &Path) -> bool {
    let journal = Journal::peek(state_dir);
    FAMILIES.into_iter().any(|family| is_undecided(&journal, family))
}

fn is_undecided(journal: &Journal, family: Family) -> bool {
    journal.has_turned_on(family) && journal.decision(family).is_none()
}

/// Sets the policy where a cluster of release 0.8.0 has turned forwarding on, which recorded no decision.
pub(crate) async fn adopt(host: &dyn HostNet, journal: &mut Journal) -> Result<(), Error> {
    for family in FAMILIES {
        if is_undecided(journal, family) {
            set(host, family, journal).await?;
        }
    }
    Ok(())
}

/// Sets the policy where it is wanted, but was never set or has been lost.
pub(crate) async fn repair(host: &dyn HostNet, journal: &mut Journal) -> Result<(), Error> {
    for family in FAMILIES {
        let Some(Decision { drops: true, found }) = journal.decision(family) else { continue };
        if found.is_none() || host.forward_chain(family).await?.needs_repair(found == Some(Policy::Drop)) {
            set(host, family, journal).await?;
        }
    }
    Ok(())
}

/// Puts back the policy that was found.
pub(crate) async fn restore(host: &dyn HostNet, family: Family, journal: &Journal) -> coracle_host_net::Result<()> {
    if let Some(Decision { found: Some(found), .. }) = journal.decision(family) {
        host.restore_forward_policy(family, found).await?;
    }
    remove_former_table(host, family).await
}

async fn set(host: &dyn HostNet, family: Family, journal: &mut Journal) -> Result<(), Error> {
    let present = host.forward_chain(family).await?.policy;
    let found = journal.decision(family).and_then(|decision| decision.found).unwrap_or(present);
    journal.decide(family, Decision { drops: true, found: Some(found) })?;

    // A firewall of the host's own gets no exceptions from us.
    if found != Policy::Drop || present != Policy::Drop {
        let tables = if family == Family::Ip { "iptables" } else { "ip6tables" };
        let filters_bridges =
            host.sysctl(&format!("net/bridge/bridge-nf-call-{tables}")).await?.as_deref() == Some("1");
        let forwards = |link: &str| journal.original(&forwarding::sysctl_of_link(family, link)) == Some("1");
        let exceptions = Exceptions::of(&host.snapshot().await?, forwards, filters_bridges);
        host.drop_forwarded(family, &exceptions).await?;
    }
    Ok(remove_former_table(host, family).await?)
}

async fn remove_former_table(host: &dyn HostNet, family: Family) -> coracle_host_net::Result<()> {
    if host.has_table(family, FORMER_TABLE).await? {
        host.apply(family, FORMER_TABLE, &[Change::DeleteTable]).await?;
    }
    Ok(())
}
