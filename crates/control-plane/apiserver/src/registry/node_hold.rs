//! Stores the records that [`hold`] deleted nodes, each in one transaction with the write of its Node.

use coracle_api_access::admission::node_isolation::hold::{self, Caller};
use coracle_api_access::admission::node_isolation::{Policy, RECORDS_NAMESPACE};
use coracle_api_meta::Value;
use coracle_api_meta::object::ObjectExt;
use coracle_store::{Condition, Expectation, Key, Store, Write};

use super::guards::SideEffects;
use super::{Ctx, create};
use crate::admission::View;
use crate::storage::encode;
use crate::storage::held_nodes::{RECORDS, parsed, record_key};
use crate::storage::resources::{Resource, object_key};

/// Returns the writes that record the deletion of a Node.
pub(super) fn on_delete(ctx: &Ctx, resource: &Resource, node: &Value) -> Vec<Write> {
    let Some(policy) = policy(ctx, resource) else { return Vec::new() };
    let store = &*ctx.registry.store;
    let key = record_key(node.name());
    let earlier = store.local_get(&key).as_deref().map(parsed);
    let Some(mut record) = hold::record(caller(ctx), node, earlier.as_ref(), policy) else { return Vec::new() };
    create::fill_system_fields(&mut record);

    let mut writes = if earlier.is_none() { make_room(store) } else { Vec::new() };
    writes.push(Write::Put { key, content: encode::content(&record), ttl: None });
    writes
}

/// Marks a Node that is held, or ends its hold. Returns what to commit with it.
pub(super) fn on_write(ctx: &Ctx, resource: &Resource, node: &mut Value, old: Option<&Value>) -> Option<SideEffects> {
    let policy = policy(ctx, resource)?;
    let key = record_key(node.name());
    let entry = ctx.registry.store.local_get(&key);
    let mut record = entry.as_deref().map(parsed).filter(|record| hold::holds(record, node));
    let ended = record.take_if(|record| match old {
        Some(old) => hold::ends_with_update(caller(ctx), node, old),
        None => hold::ends_with_create(caller(ctx), record, policy, &View(&ctx.registry.admission)),
    });
    hold::mark(node, record.as_ref());

    let writes = Vec::from_iter(ended.map(|_| Write::Delete { key: key.clone() }));
    // A create may have begun before the deletion. An update would conflict with it anyway.
    let unchanged = old.is_none().then(|| Expectation { key, condition: Condition::unchanged(entry.as_deref()) });
    Some(SideEffects { expect: Vec::from_iter(unchanged), writes })
}

/// Deletes the oldest records that hold no Node, so that one more fits.
fn make_room(store: &dyn Store) -> Vec<Write> {
    /// Concurrent deletions can exceed the limit, and etcd limits the size of a transaction.
    const DELETED_MAX: usize = 16;

    let mut records = store.local_range(RECORDS, &object_key(RECORDS_NAMESPACE, hold::RECORD_PREFIX));
    let excess = (records.len() + 1).saturating_sub(hold::RECORDS_MAX).min(DELETED_MAX);
    records.sort_by_key(|record| record.modified);

    let is_absent = |node: &str| store.local_get(&Key::new("nodes", node)).is_none();
    let unused = records.iter().filter(|record| hold::node_of(&parsed(record)).is_some_and(is_absent));
    unused.take(excess).map(|record| Write::Delete { key: Key::new(RECORDS, record.name()) }).collect()
}

fn policy<'a>(ctx: &'a Ctx, resource: &Resource) -> Option<&'a Policy> {
    ctx.registry.config.options.node_isolation.as_ref().filter(|_| resource.is("", "nodes"))
}

fn caller(ctx: &Ctx) -> Caller<'_> {
    Caller { user: &ctx.user, address: ctx.peer_address }
}
