//! Lets pod traffic through the firewalls of other programs.
//!
//! An `accept` verdict ends only its own base chain, so a table of ours cannot override a drop elsewhere. Rules for the bridge
//! are therefore inserted at the head of each chain that drops by default, marked with a comment. firewalld locks its table,
//! and is asked to put the bridge into its `trusted` zone instead.
//!
//! In the input hook, a rule can be limited to the packets that a table of ours has marked, so that the firewall goes on
//! guarding the host's other ports. firewalld cannot match marks, so [`trusted`] guards them in its place.

mod classify;
pub(super) mod docker_user;
mod firewalld;
pub(super) mod forward_policy;
mod inbound;
mod legacy;
mod nftables;
mod openings;
mod plan;
mod trusted;

pub(super) use self::inbound::port_findings;
pub use self::inbound::{listing_access, rule_access};
use self::nftables::Table;
pub(super) use self::trusted::sync_guard;
use crate::host::{Admitted, FirewallFinding};
use crate::netlink::Nftables;
use crate::{Error, HostAccess, Opening, Result};

const ADDS_RULES: &str = "Coracle inserts rules that accept the traffic of its bridge";
const RULES_BY_HAND: &str = "accept traffic from and to the bridge in its input, forward and output chains";

/// Allows the traffic of the interface. A firewall that cannot be changed is a finding, not an error.
pub(super) async fn admit(connection: &Nftables, interface: &str, access: HostAccess) -> Result<Admitted> {
    let mut admitted = Admitted::default();
    for table in nftables::foreign_tables(connection, Some(interface)).await? {
        let remedy = if table.is_firewalld() { firewalld::remedy(interface) } else { rules_by_hand(interface) };
        let guards_host = plan::guards_host(&table.chains);
        admitted.guards_host |= guards_host;
        admitted.ignores_marks |= guards_host && table.is_firewalld();
        admitted.record(&table.describe(), remedy, admit_in_table(connection, &table, interface, access).await);
    }
    match access {
        HostAccess::All => trusted::remove_guard(connection, interface).await?,
        HostAccess::Marked => trusted::sync_guard(connection, interface).await?,
    }
    for family in legacy::loaded_families() {
        let result = family.admit(interface, access, &mut admitted).await;
        admitted.record(&family.describe(), rules_by_hand(interface), result);
    }
    Ok(admitted)
}

async fn admit_in_table(connection: &Nftables, table: &Table, interface: &str, access: HostAccess) -> Result<usize> {
    let edits = plan::admit(&table.chains, interface, access);
    if edits.is_empty() || (table.is_firewalld() && table.names_interface) {
        return Ok(0);
    }
    if table.is_firewalld() {
        match firewalld::trust(interface).await {
            Ok(changed) => return Ok(changed.into()),
            Err(error) if table.owned => return Err(error),
            Err(error) => tracing::debug!(error = error.chain(), "inserting rules into firewalld's table directly"),
        }
    }
    if !table.owned {
        return nftables::apply(connection, table, interface, &edits).await;
    }
    // The administrator may have added the rules to the owner's configuration.
    if table.names_interface { Ok(0) } else { Err(Error::Invalid("another process owns it".to_owned())) }
}

/// Undoes [`admit`] and returns the number of rules removed. A failure does not stop the remaining steps.
pub(super) async fn withdraw(connection: &Nftables, interface: &str) -> Result<usize> {
    let mut results = Vec::new();
    for table in nftables::foreign_tables(connection, Some(interface)).await? {
        if !table.owned {
            let edits = plan::withdraw(&table.chains, interface);
            results.push(nftables::apply(connection, &table, interface, &edits).await);
        }
        if table.is_firewalld() {
            let result = firewalld::distrust(interface).await;
            results.extend(result.err().filter(|_| table.names_interface).map(Err));
        }
    }
    for family in legacy::loaded_families() {
        results.push(family.withdraw(interface).await);
    }
    results.push(trusted::remove_guard(connection, interface).await.map(|()| 0));
    results.into_iter().sum()
}

/// Allows exactly this traffic for the owner. A firewall that cannot be changed is a finding, not an error.
pub(super) async fn set_openings(
    connection: &Nftables,
    owner: &str,
    desired: &[Opening],
    previous: &[Opening],
) -> Result<Admitted> {
    let remedy = || format!("accept {}", desired.iter().map(Opening::to_string).collect::<Vec<_>>().join(", "));
    let mut admitted = Admitted::default();
    for table in nftables::foreign_tables(connection, None).await? {
        let edits = openings::plan(&table.chains, table.ip_family(), owner, desired);
        let by_firewalld = match table.is_firewalld() {
            true => Some(firewalld::set_openings(desired, previous).await),
            false => None,
        };
        let result = match by_firewalld {
            Some(result) if result.is_ok() || table.owned => result,
            _ if table.owned && !edits.is_empty() => Err(Error::Invalid("another process owns it".to_owned())),
            _ => nftables::apply_openings(connection, &table, owner, &edits).await,
        };
        admitted.record(&table.describe(), remedy(), result);
    }
    for family in legacy::loaded_families() {
        admitted.record(&family.describe(), remedy(), family.set_openings(owner, desired).await);
    }
    Ok(admitted)
}

/// Reports every firewall that drops by default, without changing anything.
pub(super) async fn findings(connection: &Nftables) -> Result<Vec<FirewallFinding>> {
    let finding = |found: String, handled, remedy: &str| FirewallFinding { found, handled, remedy: remedy.to_owned() };
    let drops = |what: String| format!("{what} drops packets by default");
    let mut findings = Vec::new();
    for table in nftables::foreign_tables(connection, None).await? {
        if !plan::drops_by_default(&table.chains) {
            continue;
        }
        let found = drops(table.describe());
        findings.push(match (table.is_firewalld(), table.owned) {
            (true, _) if firewalld::is_installed() => {
                finding(found, true, "Coracle adds its bridge to the trusted zone with firewall-cmd")
            }
            (true, true) => finding(found, false, "install firewall-cmd, or add the bridge to the trusted zone"),
            (false, true) => finding(format!("{found} and another process owns it"), false, RULES_BY_HAND),
            (_, false) => finding(found, true, ADDS_RULES),
        });
    }
    for family in legacy::loaded_families() {
        match family.chains(None).await {
            Ok(chains) if plan::drops_by_default(&chains) => {
                findings.push(finding(drops(family.describe()), true, ADDS_RULES));
            }
            Ok(_) => {}
            Err(error) => {
                let found = format!("{} cannot be read ({})", family.describe(), error.chain());
                findings.push(finding(found, false, RULES_BY_HAND));
            }
        }
    }
    Ok(findings)
}

fn rules_by_hand(interface: &str) -> String {
    RULES_BY_HAND.replace("the bridge", interface)
}

impl Admitted {
    fn record(&mut self, firewall: &str, remedy: String, result: Result<usize>) {
        match result {
            Ok(changes) => self.changes += changes,
            Err(error) => {
                let found = format!("{firewall} cannot be changed ({})", error.chain());
                self.unhandled.push(FirewallFinding { found, handled: false, remedy });
            }
        }
    }
}
