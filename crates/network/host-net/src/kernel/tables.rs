//! Transactions on nftables.

use coracle_nft::{
    ChainHook, Change, Data, Expr, Family, Hook, Key, Parts, Rule, Set, SetData, TableNames, Type, Value,
};

use super::{Kernel, expr};
use crate::Result;
use crate::error::Context;
use crate::netlink::nftables::{DataType, Element, SetSpec, Transaction};
use crate::netlink::{self, Nftables, wire};

impl Kernel {
    /// Returns whether a chain of the table has fewer rules than in `desired`, as after a flush of the ruleset, the table
    /// or that chain. More rules may be those of a later release, with which this one must not compete.
    pub async fn lacks_rules(&self, family: Family, table: &str, desired: &Parts) -> Result<bool> {
        let rules = self.nftables.rules(family.into(), table).await.context(|| format!("list the rules of {table}"))?;
        let count = |chain: &str| rules.iter().filter(|rule| rule.chain == chain).count();
        Ok(desired.chains.iter().any(|(name, chain)| count(name) < chain.rules.len()))
    }

    /// Returns whether each chain of `desired` has exactly its rules, as far as their comments tell them apart.
    pub async fn has_rules_by_comment(&self, family: Family, table: &str, desired: &Parts) -> Result<bool> {
        let rules = self.nftables.rules(family.into(), table).await.context(|| format!("list the rules of {table}"))?;
        Ok(desired.chains.iter().all(|(name, chain)| {
            let found = rules.iter().filter(|rule| rule.chain == *name).map(|rule| rule.comment.as_deref());
            found.eq(chain.rules.iter().map(|rule| rule.comment.as_deref()))
        }))
    }
}

pub(super) async fn apply(connection: &Nftables, family: Family, table: &str, changes: &[Change]) -> Result<()> {
    if changes.is_empty() {
        return Ok(());
    }
    let mut result = commit(connection, family, table, changes).await;
    if is_too_large(&result) && coracle_host::rootless::is_active() {
        coracle_tasks::warn_limited!(
            table,
            "changing nftables in several steps, during which new connections wait: raise the host's sysctl net.core.wmem_max"
        );
        result = commit_in_steps(connection, family, table, changes).await;
    }
    result.context(|| format!("change nftables table {family} {table}"))
}

fn is_too_large(result: &netlink::Result<()>) -> bool {
    result.as_ref().is_err_and(|error| error.is(nix::libc::EMSGSIZE))
}

async fn commit_in_steps(
    connection: &Nftables,
    family: Family,
    table: &str,
    changes: &[Change],
) -> netlink::Result<()> {
    let [pause, changes, resume] = with_pause(changes);
    let mut parts = vec![changes, pause];
    let mut result = Ok(());
    while let Some(part) = parts.pop().filter(|_| result.is_ok()) {
        let committed = commit(connection, family, table, &part).await;
        match is_too_large(&committed).then(|| halves(&part)).flatten() {
            Some([first, second]) => parts.extend([second, first]),
            None => result = committed,
        }
    }
    result.and(commit(connection, family, table, &resume).await)
}

/// Returns the steps that drop the first packets of connections, make the changes, and stop dropping. Clients send those
/// packets again, so incomplete rules decide on no connection. After a crash, the next start replaces the table.
fn with_pause(changes: &[Change]) -> [Vec<Change>; 3] {
    let replaced = changes.iter().rposition(|change| *change == Change::ReplaceTable);
    let (replacement, rest) = changes.split_at(replaced.map_or(0, |index| index + 1));

    let name = || "pause".to_owned();
    let leaves = Expr::OutInterface { name: "lo".to_owned(), not: true };
    let pause = [
        Change::AddChain { name: name(), hook: Some(ChainHook::filter(Hook::Postrouting, 0)) },
        Change::AddRule { chain: name(), rule: Rule::new(vec![Expr::CtNew, leaves, Expr::drop()]) },
    ];
    [[replacement, &pause].concat(), rest.to_vec(), vec![Change::FlushChain(name()), Change::DeleteChain(name())]]
}

async fn commit(connection: &Nftables, family: Family, table: &str, changes: &[Change]) -> netlink::Result<()> {
    let mut transaction = Transaction::new(family.into(), table);
    for change in changes {
        add(&mut transaction, family, change);
    }
    connection.commit(transaction).await
}

/// Splits a transaction that exceeds the send buffer, which only the host's root can enlarge.
fn halves(changes: &[Change]) -> Option<[Vec<Change>; 2]> {
    fn split<T: Clone>(items: &[T]) -> Option<[Vec<T>; 2]> {
        let (first, second) = items.split_at(items.len() / 2);
        (!first.is_empty()).then(|| [first.to_vec(), second.to_vec()])
    }
    match changes {
        [Change::AddElements { set, elements }] => {
            Some(split(elements)?.map(|elements| vec![Change::AddElements { set: set.clone(), elements }]))
        }
        [Change::DeleteElements { set, keys }] => {
            Some(split(keys)?.map(|keys| vec![Change::DeleteElements { set: set.clone(), keys }]))
        }
        _ => split(changes),
    }
}

pub(super) async fn names(connection: &Nftables, family: Family) -> Result<Vec<String>> {
    let tables =
        connection.tables(family.into()).await.context(|| format!("list nftables tables of family {family}"))?;
    Ok(tables.into_iter().map(|table| table.name).collect())
}

pub(super) async fn names_in(
    connection: &Nftables,
    family: Family,
    table: &str,
) -> netlink::Result<Option<TableNames>> {
    let tables = connection.tables(family.into()).await?;
    if !tables.iter().any(|existing| existing.name == table && !existing.is_dormant) {
        return Ok(None);
    }

    let chains = connection.chains(family.into(), table).await?.into_iter().map(|chain| chain.name).collect();
    let mut sets = connection.set_names(family.into(), table).await?;
    // The kernel names anonymous sets in this way, and deletes them with their rules.
    sets.retain(|name| !name.starts_with("__"));
    Ok(Some(TableNames { chains, sets }))
}

fn add(transaction: &mut Transaction, family: Family, change: &Change) {
    match change {
        Change::ReplaceTable => transaction.replace_table(),
        Change::DeleteTable => transaction.delete_table(),
        Change::AddSet { name, set } => transaction.add_set(name, &set_spec(family, set)),
        Change::DeleteSet(name) => transaction.delete_set(name),
        Change::AddChain { name, hook } => transaction.add_chain(name, *hook),
        Change::FlushChain(name) => transaction.flush_chain(name),
        Change::DeleteChain(name) => transaction.delete_chain(name),
        Change::AddRule { chain, rule } => {
            let exprs = expr::lower(family, &rule.exprs, transaction);
            transaction.append_rule(chain, exprs, rule.comment.as_deref());
        }
        Change::AddElements { set, elements } => {
            transaction.add_elements(set, elements.iter().map(|(key, data)| element(key, data.as_ref())).collect());
        }
        Change::DeleteElements { set, keys } => {
            transaction.delete_elements(set, keys.iter().map(|key| element(key, None)).collect());
        }
    }
}

fn set_spec(family: Family, set: &Set) -> SetSpec {
    let data = match &set.data {
        SetData::None => None,
        SetData::Verdict => Some(DataType::VERDICT),
        SetData::Values(fields) => Some(data_type(family, fields)),
    };
    SetSpec { key: data_type(family, &set.key), data, interval: set.interval, timeout_seconds: set.timeout_seconds }
}

pub(super) fn data_type(family: Family, fields: &[Type]) -> DataType {
    let types = fields.iter().map(|field| match field {
        Type::Address if family == Family::Ip6 => DataType::IPV6,
        Type::Address => DataType::IPV4,
        Type::Proto => DataType::PROTOCOL,
        Type::Port => DataType::PORT,
    });
    DataType::concat(&types.collect::<Vec<_>>())
}

fn element(key: &Key, data: Option<&Data>) -> Element {
    let last = match key[..] {
        [Value::AddressRange(_, last)] => Some(wire::octets(last)),
        [Value::PortRange(_, last)] => Some(last.to_be_bytes().into()),
        _ => None,
    };
    let data = data.map(|data| match data {
        Data::Verdict(verdict) => wire::verdict(verdict),
        Data::Values(values) => wire::value(&concat(values)),
    });
    Element { key: concat(key), last, data }
}

/// Each of several fields is padded to 32 bits. A range stands for its start.
fn concat(values: &[Value]) -> Vec<u8> {
    let mut bytes = Vec::new();
    for value in values {
        match value {
            Value::Address(address) | Value::AddressRange(address, _) => bytes.extend(wire::octets(*address)),
            Value::Proto(proto) => bytes.push(proto.number()),
            Value::Port(port) | Value::PortRange(port, _) => bytes.extend(port.to_be_bytes()),
        }
        if values.len() > 1 {
            bytes.resize(bytes.len().next_multiple_of(4), 0);
        }
    }
    bytes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_pause_begins_in_the_transaction_that_empties_the_table() {
        let change = Change::DeleteSet("s".into());
        let [pause, rest, resume] = with_pause(&[Change::ReplaceTable, change.clone()]);
        assert!(matches!(pause[..], [Change::ReplaceTable, Change::AddChain { .. }, Change::AddRule { .. }]));
        assert_eq!(rest, [change]);
        assert_eq!(with_pause(&rest), [pause[1..].to_vec(), rest, resume]);
    }

    #[test]
    fn halves_keep_the_order_and_end_at_one_element() {
        let chain = |name: &str| Change::DeleteChain(name.into());
        assert_eq!(halves(&["a", "b", "c"].map(chain)), Some([vec![chain("a")], vec![chain("b"), chain("c")]]));
        assert_eq!(halves(&[chain("a")]), None);
        let delete = |count| vec![Change::DeleteElements { set: "s".into(), keys: vec![Key::default(); count] }];
        assert_eq!(halves(&delete(3)), Some([delete(1), delete(2)]));
        assert_eq!(halves(&delete(1)), None);
    }
}
