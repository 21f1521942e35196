//! Sends the forwarded traffic of a bridge through `DOCKER-USER`, the chain in which the administrator of a Docker host
//! guards published ports.
//!
//! dockerd jumps there for all forwarded traffic. Our jumps select one bridge, so that the chain cannot cut off pods.

use coracle_nft::{ChainHook, ChainType};

use super::plan::{self, Chains, DOCKER_USER, Edit, Side};
use super::{legacy, nftables};
use crate::Result;
use crate::error::Context as _;
use crate::netlink::Nftables;
use crate::netlink::nftables::{Family, Transaction};

const TABLE: &str = "filter";
const FORWARD: &str = "FORWARD";

/// Adds the jumps in each variant of iptables that has the chain.
pub(in crate::kernel) async fn add_jumps(connection: &Nftables, interface: &str) -> Result<()> {
    let families = families_with_chain(connection).await?;
    for (family, _) in families.iter().filter(|(_, has_forward)| !has_forward) {
        // iptables-nft creates a built-in chain only when it is first used.
        let hook = ChainHook { chain_type: ChainType::Filter, hook: coracle_nft::Hook::Forward, priority: 0 };
        let mut transaction = Transaction::new(*family, TABLE);
        transaction.add_chain(FORWARD, Some(hook));
        let created = connection.commit(transaction).await;
        // The start of another network may have been faster.
        if families_with_chain(connection).await?.contains(&(*family, false)) {
            created.context(|| format!("create the chain {FORWARD}"))?;
        }
    }
    if !families.is_empty() {
        for table in nftables::foreign_tables(connection, Some(interface)).await? {
            nftables::apply(connection, &table, interface, &edits(&table.chains, interface)).await?;
        }
    }

    for family in legacy::loaded_families() {
        // `admit` and `findings` report a table that cannot be read.
        if let Ok(chains) = family.chains(Some(interface)).await {
            family.apply(interface, &edits(&chains, interface)).await?;
        }
    }
    Ok(())
}

/// Returns whether [`add_jumps`] would change nftables. It runs no program, and so does not see legacy iptables.
pub(in crate::kernel) async fn lacks_jumps(connection: &Nftables, interface: &str) -> Result<bool> {
    let families = families_with_chain(connection).await?;
    if families.is_empty() {
        return Ok(false);
    }
    let tables = nftables::foreign_tables(connection, Some(interface)).await?;
    Ok(families.iter().any(|(_, has_forward)| !has_forward)
        || tables.iter().any(|table| !edits(&table.chains, interface).is_empty()))
}

/// Returns each family of iptables-nft that has the chain, and whether it has `FORWARD`.
async fn families_with_chain(connection: &Nftables) -> Result<Vec<(Family, bool)>> {
    let mut found = Vec::new();
    for family in [Family::Ip, Family::Ip6] {
        // The kernel lists the chains of all tables, which are many on a node with many Services.
        let tables = connection.tables(family).await.context(|| "list nftables tables".to_owned())?;
        if tables.iter().all(|table| table.name != TABLE) {
            continue;
        }
        let chains = connection.chains(family, TABLE).await.context(|| format!("look for the chain {DOCKER_USER}"))?;
        let has = |name: &str| chains.iter().any(|chain| chain.name == name);
        if has(DOCKER_USER) {
            found.push((family, has(FORWARD)));
        }
    }
    Ok(found)
}

/// Returns the edits after which both jumps precede our rules that accept the traffic of the interface.
fn edits(chains: &Chains, interface: &str) -> Vec<Edit<'static>> {
    let (Some(forward), true) = (chains.get(FORWARD), chains.contains_key(DOCKER_USER)) else { return Vec::new() };
    let accepts = [Side::In, Side::Out].map(|side| Some(side.comment(interface)));
    let first_accept = forward.rules.iter().position(|rule| accepts.contains(&rule.comment));
    let (effective, shadowed) = forward.rules.split_at(first_accept.unwrap_or(forward.rules.len()));

    let mut edits = Vec::new();
    for side in [Side::InToDockerUser, Side::OutToDockerUser] {
        if plan::deletions(FORWARD, effective, side, interface).is_empty() {
            edits.extend(plan::deletions(FORWARD, shadowed, side, interface));
            edits.push(Edit::Insert { chain: FORWARD, side });
        }
    }
    edits
}

#[cfg(test)]
mod tests {
    use super::super::plan::{Chain, Rule};
    use super::*;

    #[test]
    fn the_jumps_precede_our_accepts() {
        let with = |other_chain: &str, sides: &[Side]| {
            let rules =
                sides.iter().map(|side| Rule { comment: Some(side.comment("br0")), ..Rule::default() }).collect();
            let forward = Chain { rules, ..Chain::default() };
            edits(&Chains::from([(FORWARD.to_owned(), forward), (other_chain.to_owned(), Chain::default())]), "br0")
        };
        assert_eq!(with("OTHER", &[Side::Out]), []);
        assert_eq!(with(DOCKER_USER, &[]).len(), 2);
        assert_eq!(with(DOCKER_USER, &[Side::InToDockerUser, Side::OutToDockerUser, Side::Out]), []);

        let side = Side::OutToDockerUser;
        let moved = [Edit::Delete { chain: FORWARD, side, handle: 0 }, Edit::Insert { chain: FORWARD, side }];
        assert_eq!(with(DOCKER_USER, &[Side::InToDockerUser, Side::Out, side]), moved);
    }
}
