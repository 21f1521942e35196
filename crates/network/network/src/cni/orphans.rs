//! Retries the DEL of sandboxes that the runtime has forgotten, since they may still hold an address.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard, Weak};
use std::time::Duration;

use coracle_cri::PodNetworkRequest;
use coracle_tasks::{Task, locked};

use super::attachment::{Attachment, SHORT_TIMEOUT};
use super::store::Store;
use crate::Error;

const RETRY_INTERVAL: Duration = Duration::from_secs(10);
/// A configuration whose ADD and DEL always fail leaves an orphan at every attempt.
const ORPHANS_MAX: usize = 256;

/// The attachments whose sandbox is gone and whose DEL has failed. Their records stay until it succeeds.
pub(super) struct Orphans {
    store: Store,
    state: Mutex<State>,
    /// A container's operations must not overlap.
    deleting: tokio::sync::Mutex<()>,
}

#[derive(Default)]
struct State {
    /// The next one to try is first.
    queue: VecDeque<Orphan>,
    has_task: bool,
}

struct Orphan {
    sandbox_id: String,
    pod_uid: String,
}

impl Orphans {
    pub(super) fn new(store: Store) -> Arc<Self> {
        Arc::new(Self { store, state: Mutex::default(), deleting: tokio::sync::Mutex::default() })
    }

    /// Takes over a sandbox whose DEL has failed with `error`.
    pub(super) fn add(self: &Arc<Self>, sandbox: &PodNetworkRequest, error: &Error) {
        let mut state = self.state();
        if state.queue.iter().any(|orphan| orphan.sandbox_id == sandbox.sandbox_id) {
            return;
        }
        tracing::warn!(%error, object = sandbox.pod_name, "failed to detach a sandbox; retrying in the background");
        if state.queue.len() >= ORPHANS_MAX
            && let Some(Orphan { sandbox_id, .. }) = state.queue.pop_front()
        {
            tracing::warn!(sandbox_id, "too many sandboxes fail to detach; giving up on one, whose address may leak");
            // If the record stays, the next start tries again.
            let _ = self.store.remove(&sandbox_id);
        }
        state.queue.push_back(Orphan { sandbox_id: sandbox.sandbox_id.clone(), pod_uid: sandbox.pod_uid.clone() });
        if !std::mem::replace(&mut state.has_task, true) {
            Task::finite("CNI clean-up", retry_until_none(Arc::downgrade(self))).spawn();
        }
    }

    /// Tries the earlier sandboxes of a pod, which may hold the only address that it can get.
    pub(super) async fn before_attaching(&self, request: &PodNetworkRequest) {
        if !self.state().queue.iter().any(|orphan| orphan.pod_uid == request.pod_uid) {
            return;
        }
        self.retry(|orphan| orphan.pod_uid == request.pod_uid).await;
        let _deleting = self.deleting.lock().await;
        self.forget(&request.sandbox_id);
    }

    /// Tries the orphans that are wanted in turn, until none is left or one fails.
    async fn retry(&self, is_wanted: impl Fn(&Orphan) -> bool) {
        let _deleting = self.deleting.lock().await;
        while let Some(id) = self.next(&is_wanted) {
            let deleted = match self.store.get::<Attachment>(&id) {
                Some(attachment) => attachment.delete(SHORT_TIMEOUT).await,
                None => Ok(()),
            };
            if let Err(error) = deleted.and_then(|()| self.store.remove(&id)) {
                return tracing::debug!(%error, sandbox_id = id, "failed again to detach a sandbox");
            }
            self.forget(&id);
        }
    }

    /// Returns the sandbox ID of the first orphan that is wanted, and puts it last.
    fn next(&self, is_wanted: impl Fn(&Orphan) -> bool) -> Option<String> {
        let queue = &mut self.state().queue;
        let orphan = queue.remove(queue.iter().position(is_wanted)?)?;
        let id = orphan.sandbox_id.clone();
        queue.push_back(orphan);
        Some(id)
    }

    fn forget(&self, id: &str) {
        self.state().queue.retain(|orphan| orphan.sandbox_id != id);
    }

    fn state(&self) -> MutexGuard<'_, State> {
        locked(&self.state)
    }
}

async fn retry_until_none(orphans: Weak<Orphans>) {
    loop {
        tokio::time::sleep(RETRY_INTERVAL).await;
        let Some(orphans) = orphans.upgrade() else { return };
        orphans.retry(|_| true).await;
        let mut state = orphans.state();
        if state.queue.is_empty() {
            state.has_task = false;
            return;
        }
    }
}
