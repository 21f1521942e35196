//! Commits a transaction as an etcd transaction.

use std::time::Duration;

use bytes::Bytes;
use coracle_grpc::etcd::{Compare, RequestOp, TxnRequest, TxnResponse};
use coracle_tasks::locked;
use tokio::time::Instant;

use super::Etcd;
use super::handle::Handle;
use super::layout::{Form, Header, Layout};
use super::session::{self, Member, Session};
use crate::{Condition, Expectation, Outcome, Revision, StoreError, Transaction, Write, quota};

/// Delay before a transaction that was not applied is sent again.
const RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// Commits `transaction` and waits until the mirror reflects the outcome. A transaction that may have been applied is
/// never sent again, because it could then take effect twice or conflict with itself.
pub(super) async fn run(handle: &Handle, transaction: &Transaction) -> Result<Outcome, StoreError> {
    let deadline = handle.deadline()?;
    let mut form = Form::Plain;
    let _room = Room::take(handle, transaction)?;
    loop {
        let session = handle.session(deadline).await?;
        let response = match send(handle, &session, transaction, form).await {
            Err(StoreError::EtcdTooLarge) if form == Form::Plain && all_servers_decompress(handle) => {
                form = Form::Compressed;
                continue;
            }
            Err(StoreError::Unavailable { .. }) if Instant::now() + RETRY_INTERVAL < deadline => {
                tokio::time::sleep(RETRY_INTERVAL).await;
                continue;
            }
            response => response?,
        };
        let revision = session.header.revision(session::revision_of(response.header));
        drop(session);
        let reached = handle.reach(revision, Instant::now() + handle.options.request_timeout, None).await;
        if response.succeeded {
            let outcome = reached.and_then(|()| committed(handle, transaction, revision));
            return outcome.map_err(|error| StoreError::Unconfirmed { detail: error.to_string() });
        }
        reached?;
        for (index, expectation) in transaction.expect.iter().enumerate() {
            let current = handle.memory.get(&expectation.key);
            if !expectation.condition.holds(current.as_deref()) {
                return Ok(Outcome::Refused { index, current });
            }
        }
        // The expectations hold again by now, or the header changed.
        if Instant::now() >= deadline {
            return Err(handle.timed_out());
        }
    }
}

/// Counts what a transaction adds until the mirror has it, so that concurrent writes do not take the same room.
struct Room<'a> {
    handle: &'a Handle,
    tenant: &'a str,
    size: quota::Size,
}

impl<'a> Room<'a> {
    fn take(handle: &'a Handle, transaction: &'a Transaction) -> Result<Option<Self>, StoreError> {
        let limits = handle.memory.limits();
        let derived = quota::derived_bytes(&transaction.writes, limits);
        let size = quota::growth(&transaction.writes, &derived, limits, |key| handle.memory.get(key));
        let Some(first) = transaction.writes.first().filter(|_| size != quota::Size::default()) else {
            return Ok(None);
        };
        let tenant = quota::tenant(first.key());

        let mut quota = locked(&handle.quota);
        quota.check(first.key(), size, transaction.allowance)?;
        quota.add_pending(tenant, size);
        Ok(Some(Self { handle, tenant, size }))
    }
}

impl Drop for Room<'_> {
    fn drop(&mut self) {
        locked(&self.handle.quota).remove_pending(self.tenant, self.size);
    }
}

/// A server of an earlier release would stop serving at a compressed value.
fn all_servers_decompress(handle: &Handle) -> bool {
    handle.memory.local_range(Etcd::SERVERS, "").iter().all(|server| !server.value.is_empty())
}

async fn send(
    handle: &Handle,
    session: &Session,
    transaction: &Transaction,
    form: Form,
) -> Result<TxnResponse, StoreError> {
    let layout = &handle.layout;
    let mut compare = vec![session::header_is(layout, session.header.written)];
    compare.extend(transaction.expect.iter().map(|expectation| comparison(layout, session.header, expectation)));
    let success = operations(layout, &session.member, &transaction.writes, form).await?;
    session.member.txn(TxnRequest { compare, success }, handle.options.request_timeout).await
}

fn comparison(layout: &Layout, header: Header, expectation: &Expectation) -> Compare {
    /// A revision that no key has.
    const NEVER: i64 = -1;
    let (result, revision) = match expectation.condition {
        Condition::Absent => (Compare::EQUAL, 0),
        Condition::Present => (Compare::GREATER, 0),
        Condition::Modified(revision) => (Compare::EQUAL, header.etcd_revision(revision).unwrap_or(NEVER)),
    };
    Compare::modified(layout.key(&expectation.key), result, revision)
}

/// Encodes the writes. etcd allows one write per key, so the last one stands for all.
pub(super) async fn operations(
    layout: &Layout,
    member: &Member,
    writes: &[Write],
    form: Form,
) -> Result<Vec<RequestOp>, StoreError> {
    let mut operations = Vec::with_capacity(writes.len());
    for (index, write) in writes.iter().enumerate() {
        if is_superseded(writes, index) {
            continue;
        }
        operations.push(match write {
            Write::Put { key, content, ttl } => {
                let lease = match ttl {
                    Some(ttl) => member.lease(*ttl).await?,
                    None => 0,
                };
                session::put(layout.key(key), layout.encode(key, content, *ttl, form)?, lease)
            }
            Write::Delete { key } => session::delete(layout.key(key), Bytes::new()),
        });
    }
    Ok(operations)
}

fn is_superseded(writes: &[Write], index: usize) -> bool {
    writes[index + 1..].iter().any(|later| later.key() == writes[index].key())
}

/// Returns the mirror's entries for the writes, so that callers share them and their caches with watchers.
fn committed(handle: &Handle, transaction: &Transaction, revision: Revision) -> Result<Outcome, StoreError> {
    let mut entries = Vec::with_capacity(transaction.writes.len());
    for (index, write) in transaction.writes.iter().enumerate() {
        let entry = handle.memory.written_at(write.key(), revision);
        if entry.is_none() && matches!(write, Write::Put { .. }) && !is_superseded(&transaction.writes, index) {
            // The mirror was reloaded, and the key has changed again.
            return Err(StoreError::Compacted { requested: revision, oldest: handle.memory.read().compacted });
        }
        entries.push(entry);
    }
    Ok(Outcome::Committed { revision, entries })
}
