//! Splits a transaction that writes several objects of one collection, because etcd gives all its writes one revision.
//!
//! Each further object is written in an earlier step, under all of the transaction's expectations. If a later step
//! fails, the earlier ones are undone. A crash can leave them, so they should be claims that a controller corrects, such
//! as the usage of a ResourceQuota.

use std::sync::Arc;

use super::commit;
use super::handle::Handle;
use crate::{Condition, Entry, Expectation, Outcome, StoreError, Transaction, Write};

/// Returns the positions of the writes that need a step of their own. Values without a revision may share one.
pub(super) fn earlier_writes(handle: &Handle, writes: &[Write]) -> Vec<usize> {
    let shows_revision = |write: &Write| match write {
        Write::Put { content, .. } => content.revision_at.is_some(),
        Write::Delete { key } => handle.memory.get(key).is_some_and(|entry| entry.revision_at.is_some()),
    };
    let needs_step = |index: &usize| {
        let key = writes[*index].key();
        let first = writes.iter().map(Write::key).find(|other| other.collection == key.collection);
        first != Some(key) && shows_revision(&writes[*index])
    };
    (1..writes.len()).filter(needs_step).collect()
}

/// Commits the writes at the positions `earlier` one by one, and then the rest together.
pub(super) async fn run(handle: &Handle, transaction: &Transaction, earlier: &[usize]) -> Result<Outcome, StoreError> {
    let mut undo = Vec::new();
    let outcome = commit_steps(handle, transaction, earlier, &mut undo).await;
    if matches!(outcome, Ok(Outcome::Committed { .. }) | Err(StoreError::Unconfirmed { .. })) {
        return outcome;
    }

    for step in undo.iter().rev() {
        if let Err(error) = commit::run(handle, step).await {
            coracle_tasks::warn_limited!(%error, "failed to undo a part of a transaction");
        }
    }
    outcome
}

/// Adds a transaction to `undo` for each step that has committed. It is refused if the key has changed again.
async fn commit_steps(
    handle: &Handle,
    transaction: &Transaction,
    earlier: &[usize],
    undo: &mut Vec<Transaction>,
) -> Result<Outcome, StoreError> {
    let mut step = transaction.clone();
    let mut earlier_entries = Vec::new();
    for write in earlier.iter().map(|index| &transaction.writes[*index]) {
        let key = write.key();
        let before = handle.memory.get(key);
        step.writes = vec![write.clone()];
        let entry: Option<Arc<Entry>> = match commit::run(handle, &step).await? {
            Outcome::Committed { mut entries, .. } => entries.pop().flatten(),
            refused @ Outcome::Refused { .. } => return Ok(refused),
        };

        let condition = Condition::unchanged(entry.as_deref());
        step.expect.iter_mut().filter(|it| it.key == *key).for_each(|it| it.condition = condition);
        let restore = before.map_or_else(|| Write::Delete { key: key.clone() }, |before| before.to_write(key.clone()));
        let expect = vec![Expectation { key: key.clone(), condition }];
        undo.push(Transaction { expect, writes: vec![restore], ..Transaction::default() });
        earlier_entries.push(entry);
    }

    let rest = transaction.writes.iter().enumerate().filter(|(index, _)| !earlier.contains(index));
    step.writes = rest.map(|(_, write)| write.clone()).collect();
    let mut outcome = commit::run(handle, &step).await?;
    if let Outcome::Committed { entries, .. } = &mut outcome {
        earlier.iter().zip(earlier_entries).for_each(|(index, entry)| entries.insert(*index, entry));
    }
    Ok(outcome)
}
