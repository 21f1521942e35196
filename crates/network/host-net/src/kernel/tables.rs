//! Transactions on nftables.

use std::time::Duration;

use coracle_nft::{ChainHook, ChainType, Change, Data, Expr, Family, Hook, Key, Rule, Set, SetData, Type, Value};
use nix::errno::Errno;
use nlink::netlink::nftables::{
    self as nl, BaseChain, Chain, NFT_MSG_NEWSET, NFT_MSG_NEWSETELEM, NFT_MSG_NEWTABLE, Priority, RawMessage,
    SetDataType, SetElement, SetKeyType, Transaction,
};
use nlink::netlink::{Connection, Nftables};

use super::expr::{self, ANONYMOUS_MAP};
use super::wire::{self, Attrs};
use crate::Result;
use crate::error::Context;

/// Elements per message: their nested attribute must stay below 64 KiB, and an element with a chain name takes up to
/// 200 bytes.
pub(super) const ELEMENTS_PER_MESSAGE_MAX: usize = 250;
/// Maximum size of a dynamic set.
const DYNAMIC_SET_SIZE_MAX: u32 = 65_535;
/// The IDs of our anonymous maps start above those that the library assigns to sets.
const ANONYMOUS_MAP_ID_MIN: u32 = 1 << 24;
const NLM_F_CREATE: u16 = 0x400;

pub(super) async fn apply(
    connection: &Connection<Nftables>,
    family: Family,
    table: &str,
    changes: &[Change],
) -> Result<()> {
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

fn is_too_large(result: &nlink::Result<()>) -> bool {
    result.as_ref().err().and_then(nlink::Error::errno) == Some(Errno::EMSGSIZE as i32)
}

async fn commit_in_steps(
    connection: &Connection<Nftables>,
    family: Family,
    table: &str,
    changes: &[Change],
) -> nlink::Result<()> {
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

async fn commit(
    connection: &Connection<Nftables>,
    family: Family,
    table: &str,
    changes: &[Change],
) -> nlink::Result<()> {
    let mut builder = Builder { family, table, maps: ANONYMOUS_MAP_ID_MIN, transaction: connection.transaction() };
    for change in changes {
        builder = builder.add(change)?;
    }
    builder.transaction.commit(connection).await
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

pub(super) async fn names(connection: &Connection<Nftables>, family: Family) -> Result<Vec<String>> {
    let tables = connection
        .list_tables_in(nl_family(family))
        .await
        .context(|| format!("list nftables tables of family {family}"))?;
    Ok(tables.into_iter().map(|table| table.name).collect())
}

struct Builder<'a> {
    family: Family,
    table: &'a str,
    /// The id of the next anonymous map.
    maps: u32,
    transaction: Transaction,
}

impl Builder<'_> {
    fn add(self, change: &Change) -> nlink::Result<Self> {
        match change {
            Change::AddRule { chain, rule } => self.add_rule(chain, rule),
            Change::AddElements { set, elements } => self.add_elements(set, elements),
            Change::DeleteElements { set, keys } => Ok(self.delete_elements(set, keys)),
            _ => self.add_or_delete_object(change),
        }
    }

    fn add_or_delete_object(self, change: &Change) -> nlink::Result<Self> {
        let (table, family) = (self.table, nl_family(self.family));
        let transaction = match change {
            Change::ReplaceTable => {
                ensure_table(self.transaction, table, family).del_table(table, family).add_table(table, family)
            }
            Change::DeleteTable => ensure_table(self.transaction, table, family).del_table(table, family),
            Change::AddSet { name, set } => self.transaction.add_set(declare(family, table, name, set)),
            Change::AddChain { name, hook } => self.transaction.add_chain(chain(family, table, name, *hook)?),
            Change::FlushChain(name) => self.transaction.flush_chain(table, name, family),
            Change::DeleteChain(name) => self.transaction.del_chain(table, name, family),
            Change::DeleteSet(name) => self.transaction.del_set(table, name, family),
            Change::AddRule { .. } | Change::AddElements { .. } | Change::DeleteElements { .. } => self.transaction,
        };
        Ok(Builder { transaction, ..self })
    }

    fn add_rule(mut self, chain: &str, rule: &Rule) -> nlink::Result<Self> {
        for choices in rule.exprs.iter().filter_map(|expr| Choices::of(self.family, expr)) {
            self.maps += 1;
            self.transaction = add_anonymous_map(self.transaction, self.family, self.table, self.maps, choices);
        }
        let exprs = expr::lower(self.family, &rule.exprs, self.maps)?;
        let mut lowered = nl::Rule::new(self.table, chain).family(nl_family(self.family)).expressions(exprs);
        if let Some(comment) = &rule.comment {
            lowered = lowered.comment(comment);
        }
        self.transaction = self.transaction.add_rule(lowered);
        Ok(self)
    }

    fn add_elements(mut self, set: &str, elements: &[(Key, Option<Data>)]) -> nlink::Result<Self> {
        let Some((first_key, first_data)) = elements.first() else { return Ok(self) };
        let declaration = reference(nl_family(self.family), self.table, set, first_key, first_data.as_ref());
        for chunk in elements.chunks(ELEMENTS_PER_MESSAGE_MAX) {
            let mut lowered = Vec::with_capacity(chunk.len());
            for (key, data) in chunk {
                lowered.push(element(key, data.as_ref())?);
            }
            self.transaction = self.transaction.add_set_elements(&declaration, &lowered);
        }
        Ok(self)
    }

    fn delete_elements(self, set: &str, keys: &[Key]) -> Self {
        let Some(first) = keys.first() else { return self };
        let declaration = reference(nl_family(self.family), self.table, set, first, None);
        let transaction = keys.chunks(ELEMENTS_PER_MESSAGE_MAX).fold(self.transaction, |transaction, chunk| {
            let lowered: Vec<SetElement> = chunk.iter().map(|key| concat(key)).collect();
            transaction.del_set_elements(&declaration, &lowered)
        });
        Builder { transaction, ..self }
    }
}

/// Creates the table if it is missing, so that deleting it always succeeds.
pub(super) fn ensure_table(transaction: Transaction, table: &str, family: nl::Family) -> Transaction {
    let attrs = Attrs::new().text(1, table).finish();
    transaction.raw(RawMessage::new(NFT_MSG_NEWTABLE, family).flags(NLM_F_CREATE).attrs(attrs))
}

pub(super) fn nl_family(family: Family) -> nl::Family {
    match family {
        Family::Ip => nl::Family::Ip,
        Family::Ip6 => nl::Family::Ip6,
    }
}

fn chain(family: nl::Family, table: &str, name: &str, hook: Option<ChainHook>) -> nlink::Result<Chain> {
    let chain = Chain::new(table, name)?.family(family);
    let Some(hook) = hook else { return Ok(chain) };
    let kind = match hook.chain_type {
        ChainType::Filter => nl::ChainType::Filter,
        ChainType::Nat => nl::ChainType::Nat,
        ChainType::Route => nl::ChainType::Route,
    };
    let at = match hook.hook {
        Hook::Prerouting => nl::Hook::Prerouting,
        Hook::Input => nl::Hook::Input,
        Hook::Forward => nl::Hook::Forward,
        Hook::Output => nl::Hook::Output,
        Hook::Postrouting => nl::Hook::Postrouting,
    };
    let no_devices: [&str; 0] = [];
    Ok(chain.base(BaseChain::try_new(kind, at, Priority::Custom(hook.priority), no_devices)?))
}

fn declare(family: nl::Family, table: &str, name: &str, set: &Set) -> nl::Set {
    let types: Vec<SetKeyType> = set.key.iter().map(|of| key_type(family, *of)).collect();
    let declared = nl::Set::new(table, name).family(family).key_type(concat_type(types));
    let declared = match &set.data {
        SetData::None => declared,
        SetData::Verdict => declared.vmap(),
        SetData::Values(values) => {
            let types = values.iter().map(|of| key_type(family, *of)).collect();
            declared.map(SetDataType::Value(concat_type(types)))
        }
    };
    let declared = if set.interval { declared.interval() } else { declared };
    match set.timeout_seconds {
        Some(seconds) => declared.dynamic().timeout(Duration::from_secs(seconds.into())).size(DYNAMIC_SET_SIZE_MAX),
        None => declared,
    }
}

/// A partial declaration of a set, enough for the library to validate elements against it.
fn reference(family: nl::Family, table: &str, name: &str, key: &Key, data: Option<&Data>) -> nl::Set {
    let named = nl::Set::new(table, name).family(family).key_type(concat_type(key.iter().map(value_type).collect()));
    let is_range = matches!(key[..], [Value::AddressRange(..) | Value::PortRange(..)]);
    let named = if is_range { named.interval() } else { named };
    match data {
        None => named,
        Some(Data::Verdict(_)) => named.vmap(),
        Some(Data::Values(values)) => {
            named.map(SetDataType::Value(concat_type(values.iter().map(value_type).collect())))
        }
    }
}

fn concat_type(mut types: Vec<SetKeyType>) -> SetKeyType {
    if types.len() == 1 { types.remove(0) } else { SetKeyType::Concat(types) }
}

fn key_type(family: nl::Family, of: Type) -> SetKeyType {
    match of {
        Type::Address if family == nl::Family::Ip6 => SetKeyType::Ipv6Addr,
        Type::Address => SetKeyType::Ipv4Addr,
        Type::Proto => SetKeyType::InetProto,
        Type::Port => SetKeyType::InetService,
    }
}

fn value_type(value: &Value) -> SetKeyType {
    match value {
        Value::Address(address) | Value::AddressRange(address, _) if address.is_ipv6() => SetKeyType::Ipv6Addr,
        Value::Address(_) | Value::AddressRange(..) => SetKeyType::Ipv4Addr,
        Value::Proto(_) => SetKeyType::InetProto,
        Value::Port(_) | Value::PortRange(..) => SetKeyType::InetService,
    }
}

fn element(key: &Key, data: Option<&Data>) -> nlink::Result<SetElement> {
    let element = concat(key);
    Ok(match data {
        None => element,
        Some(Data::Verdict(verdict)) => element.verdict(expr::lower_verdict(verdict)?),
        Some(Data::Values(values)) => element.value(concat(values)),
    })
}

fn concat(values: &[Value]) -> SetElement {
    let mut parts: Vec<SetElement> = values.iter().map(value).collect();
    if parts.len() == 1 { parts.remove(0) } else { SetElement::concat(parts) }
}

fn value(value: &Value) -> SetElement {
    match value {
        Value::Address(std::net::IpAddr::V4(v4)) => SetElement::ipv4(*v4),
        Value::Address(std::net::IpAddr::V6(v6)) => SetElement::ipv6(*v6),
        Value::Proto(proto) => SetElement::inet_proto(proto.number()),
        Value::Port(port) => SetElement::port(*port),
        Value::AddressRange(first, last) => SetElement::range(wire::octets(*first), wire::octets(*last)),
        Value::PortRange(first, last) => SetElement::port_range(*first, *last),
    }
}

/// The targets from which a rule picks at random.
struct Choices {
    data_type: u32,
    data_bytes: u32,
    data: Vec<Attrs>,
}

impl Choices {
    fn of(family: Family, expr: &Expr) -> Option<Choices> {
        const DATA_VERDICT: u32 = 0xffff_ff00;
        match expr {
            Expr::GotoRandom(chains) if chains.len() > 1 => {
                let verdict = |chain: &String| wire::verdict(&coracle_nft::Verdict::Goto(chain.clone()));
                Some(Choices { data_type: DATA_VERDICT, data_bytes: 0, data: chains.iter().map(verdict).collect() })
            }
            Expr::DnatRandom(targets) => {
                let socket = [Type::Address, Type::Port].map(|of| key_type(nl_family(family), of));
                let of = SetKeyType::Concat(socket.into());
                let data = targets.iter().map(|target| wire::socket(*target)).collect();
                Some(Choices { data_type: of.type_id(), data_bytes: of.len(), data })
            }
            _ => None,
        }
    }
}

/// Adds the map from 0, 1, ... to the targets, in which the next rule looks up its random number. The library does not
/// support anonymous maps. The map is deleted with the rule.
fn add_anonymous_map(transaction: Transaction, family: Family, table: &str, id: u32, choices: Choices) -> Transaction {
    const ANONYMOUS_CONSTANT_MAP: u32 = 0x1 | 0x2 | 0x8;
    const TYPE_INTEGER: u32 = 4;
    let host_order: [u8; 6] = {
        // libnftnl's KEYBYTEORDER: marks the keys as host byte order, so that `nft list` prints them correctly.
        let [a, b, c, d] = 1u32.to_ne_bytes();
        [0, 4, a, b, c, d]
    };
    let declaration = Attrs::new()
        .text(1, table)
        .text(2, ANONYMOUS_MAP)
        .number(3, ANONYMOUS_CONSTANT_MAP)
        .number(4, TYPE_INTEGER)
        .number(5, 4)
        .number(6, choices.data_type)
        .number(7, choices.data_bytes)
        .nest(9, Attrs::new().number(1, choices.data.len() as u32))
        .number(10, id)
        .bytes(13, &host_order);
    let family = nl_family(family);
    let declared =
        transaction.raw(RawMessage::new(NFT_MSG_NEWSET, family).flags(NLM_F_CREATE).attrs(declaration.finish()));
    let mut numbered = choices.data.into_iter().enumerate().peekable();
    let mut filled = declared;
    while numbered.peek().is_some() {
        let chunk = numbered.by_ref().take(ELEMENTS_PER_MESSAGE_MAX);
        let elements = chunk.fold(Attrs::new(), |list, (number, data)| {
            let key = Attrs::new().bytes(1, &(number as u32).to_ne_bytes());
            list.nest(1, Attrs::new().nest(1, key).nest(2, data))
        });
        let attrs = Attrs::new().text(1, table).text(2, ANONYMOUS_MAP).nest(3, elements).number(4, id);
        filled = filled.raw(RawMessage::new(NFT_MSG_NEWSETELEM, family).flags(NLM_F_CREATE).attrs(attrs.finish()));
    }
    filled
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
