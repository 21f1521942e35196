//! Reads and edits the nftables tables of other programs.

use coracle_nft::Verdict;
use nix::libc::{IFNAMSIZ, NFT_META_IIFNAME, NFT_META_OIFNAME};

use super::classify::classify;
use super::openings;
use super::plan::{Chain, Chains, Edit, Hook, Rule, Side};
use crate::Result;
use crate::error::Context;
use crate::netlink::nftables::{ChainInfo, Family, Transaction};
use crate::netlink::{Exprs, Nftables};

/// Our own tables, and those that firewalld has only during a reload or in panic mode.
const SKIPPED_PREFIXES: [&str; 2] = ["coracle", "firewalld_"];
pub(super) const FIREWALLD: &str = "firewalld";
const TRUSTED: &[u8] = b"_trusted";
const FAMILIES: [(Family, &str); 3] = [(Family::Ip, "ip"), (Family::Ip6, "ip6"), (Family::Inet, "inet")];

pub(super) struct Table {
    family: Family,
    family_name: &'static str,
    name: String,
    /// `flags owner`: only the process that created the table can change it.
    pub(super) owned: bool,
    /// Whether a rule that is not ours selects the interface by name; in firewalld's table, for the trusted zone.
    pub(super) names_interface: bool,
    pub(super) chains: Chains,
}

impl Table {
    pub(super) fn is_firewalld(&self) -> bool {
        self.name == FIREWALLD
    }

    /// `None` for a table of both families.
    pub(super) fn ip_family(&self) -> Option<coracle_nft::Family> {
        match self.family {
            Family::Ip => Some(coracle_nft::Family::Ip),
            Family::Ip6 => Some(coracle_nft::Family::Ip6),
            _ => None,
        }
    }

    pub(super) fn describe(&self) -> String {
        format!("nftables table {} {}", self.family_name, self.name)
    }
}

/// Returns the tables of other programs that filter at the input, forward or output hook.
pub(super) async fn foreign_tables(connection: &Nftables, interface: Option<&str>) -> Result<Vec<Table>> {
    let mut found = Vec::new();
    for (family, family_name) in FAMILIES {
        for info in connection.tables(family).await.context(|| "list nftables tables".to_owned())? {
            if SKIPPED_PREFIXES.iter().any(|prefix| info.name.starts_with(prefix)) {
                continue;
            }
            let what = || format!("list nftables table {family_name} {}", info.name);
            let listed = connection.chains(family, &info.name).await.context(what)?;
            if listed.iter().all(|chain| hook(chain).is_none()) {
                continue;
            }
            let chain = |chain: &ChainInfo| Chain {
                hook: hook(chain).filter(|_| !info.is_dormant),
                policy_drop: chain.policy_drop,
                rules: Vec::new(),
            };
            let mut chains: Chains = listed.iter().map(|info| (info.name.clone(), chain(info))).collect();
            let mut names_interface = false;
            for rule in connection.rules(family, &info.name).await.context(what)? {
                let classified = classify(&rule.expressions, interface);
                let comment = rule.comment.or(classified.comment);
                let ours = comment.as_ref().is_some_and(|comment| comment.starts_with("coracle: "));
                let trusted = leads_to_trusted_zone(&rule.expressions);
                names_interface |= classified.names_interface && !ours && (info.name != FIREWALLD || trusted);
                let rules = &mut chains.entry(rule.chain).or_default().rules;
                rules.push(Rule { handle: rule.handle, action: classified.action, comment });
            }
            found.push(Table { family, family_name, name: info.name, owned: info.is_owned, names_interface, chains });
        }
    }
    Ok(found)
}

/// firewalld's rule for an interface leads to the chain of its zone.
pub(super) fn leads_to_trusted_zone(expressions: &[u8]) -> bool {
    expressions.windows(TRUSTED.len()).any(|window| window == TRUSTED)
}

/// Source: `NF_INET_LOCAL_IN`, `NF_INET_FORWARD`, `NF_INET_LOCAL_OUT`.
fn hook(chain: &ChainInfo) -> Option<Hook> {
    match chain.filter_hook? {
        1 => Some(Hook::Input),
        2 => Some(Hook::Forward),
        3 => Some(Hook::Output),
        _ => None,
    }
}

/// Applies the edits in one transaction and returns their number.
pub(super) async fn apply(connection: &Nftables, table: &Table, interface: &str, edits: &[Edit<'_>]) -> Result<usize> {
    let mut transaction = Transaction::new(table.family, &table.name);
    for edit in edits {
        match *edit {
            Edit::Insert { chain, side } | Edit::Append { chain, side } => {
                let verdict = side.jump().map_or(Verdict::Accept, |target| Verdict::Jump(target.to_owned()));
                let rule = interface_matches(interface, side).counter().verdict(&verdict);
                add(&mut transaction, chain, matches!(edit, Edit::Append { .. }), rule, &side.comment(interface));
            }
            Edit::Delete { chain, handle, .. } => transaction.delete_rule(chain, handle),
        }
    }
    connection.commit(transaction).await.context(|| format!("change the rules for {interface}"))?;
    Ok(edits.len())
}

/// Like [`apply`], for openings.
pub(super) async fn apply_openings(
    connection: &Nftables,
    table: &Table,
    owner: &str,
    edits: &[openings::Edit<'_>],
) -> Result<usize> {
    let mut transaction = Transaction::new(table.family, &table.name);
    for edit in edits {
        match edit.delete {
            Some(handle) => transaction.delete_rule(edit.chain, handle),
            None => {
                let rule = edit.rule.nft_matches(table.ip_family()).counter().verdict(&Verdict::Accept);
                add(&mut transaction, edit.chain, edit.is_last, rule, &edit.rule.comment(owner));
            }
        }
    }
    connection.commit(transaction).await.context(|| format!("change the rules for {owner}"))?;
    Ok(edits.len())
}

pub(super) fn interface_matches(interface: &str, side: Side) -> Exprs {
    let key = if side.is_out() { NFT_META_OIFNAME } else { NFT_META_IIFNAME };
    let matches = name_matches(Exprs::new(), key, interface);
    if side == Side::InIfMarked { openings::nft_mark(matches) } else { matches }
}

/// Appends the match of the input or the output interface's name, as iptables-nft writes it.
pub(super) fn name_matches(matches: Exprs, key: i32, interface: &str) -> Exprs {
    let mut name = interface.as_bytes().to_vec();
    name.resize((name.len() + 1).min(IFNAMSIZ), 0);
    matches.meta(key).equals(&name)
}

/// Adds a rule at the head or the end of the chain. It must have the expressions that iptables-nft writes itself, so that
/// iptables can still list and save the table.
fn add(transaction: &mut Transaction, chain: &str, is_last: bool, rule: Exprs, comment: &str) {
    match is_last {
        true => transaction.append_rule(chain, rule, Some(comment)),
        false => transaction.prepend_rule(chain, rule, Some(comment)),
    }
}
