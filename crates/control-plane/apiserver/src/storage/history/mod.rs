//! Records who changed which object, and serves that as `GET OBJECT?history=true`, which needs the permission
//! to get the subresource `history`.
//!
//! Changes are queued in memory and written in batches, so a write never waits for its history. A crash loses the
//! last batch.
//!
//! A background task appends the queue to segment files, encrypted like the store, and a read scans them. So history
//! costs no memory and adds no revisions, at the price of being local to one server.

mod log;

use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;

use coracle_api_meta::{Status, UserInfo};
use coracle_json::json;
use coracle_store::{Encryptor, Entry, Key, Revision};
use coracle_tasks::Task;
use jiff::Timestamp;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use super::Storage;
use super::resources::{Resource, Target, object_key};
use crate::request::{Reply, RequestCtx, reply};
use log::{Header, Log};

const BATCH_DELAY: Duration = Duration::from_millis(250);
/// How often expired history is deleted, and the encryption keys are checked for a change.
const MAINTENANCE_INTERVAL: Duration = Duration::from_secs(60);
/// If the disk falls this far behind, further changes go unrecorded.
const PENDING_CHANGES_MAX: usize = 20_000;
const PENDING_BYTES_MAX: usize = 64 << 20;
/// Never recorded: they change all the time and are not edited by hand.
const VOLATILE: [&str; 2] = ["events", "leases"];
/// Not recorded when the cluster's own components write them.
const DERIVED: [&str; 5] = ["pods", "replicasets", "controllerrevisions", "endpoints", "endpointslices"];

/// Where and for how long history is kept.
#[derive(Clone)]
pub struct HistoryConfig {
    /// Holds the segment files.
    pub dir: PathBuf,
    /// Older history is deleted.
    pub age_max: Duration,
    /// Beyond this total size, the oldest history is deleted.
    pub bytes_max: u64,
    /// Encrypts the same resources as in the store.
    pub seal: Arc<dyn Encryptor>,
}

struct Change {
    header: Header,
    before: Option<Arc<Entry>>,
    after: Option<Arc<Entry>>,
}

pub(crate) struct History {
    pending: Mutex<Pending>,
    has_pending: Notify,
    log: Mutex<Log>,
}

fn is_component(user: &UserInfo) -> bool {
    let components = ["system:node:", "system:kube-", "system:serviceaccount:kube-system:"];
    components.iter().any(|prefix| user.username.starts_with(prefix))
}

/// The changes that wait for the disk.
#[derive(Default)]
struct Pending {
    changes: Vec<Change>,
    bytes: usize,
}

impl Pending {
    fn is_full(&self) -> bool {
        self.changes.len() >= PENDING_CHANGES_MAX || self.bytes >= PENDING_BYTES_MAX
    }
}

async fn run(history: Weak<History>) {
    while let Some(history) = history.upgrade() {
        if tokio::time::timeout(MAINTENANCE_INTERVAL, history.has_pending.notified()).await.is_ok() {
            tokio::time::sleep(BATCH_DELAY).await;
        }
        history.flush().await;
    }
}

impl History {
    /// Creates the history and starts its writer, which runs until `stopping` is cancelled.
    pub(crate) fn start(config: HistoryConfig, stopping: &CancellationToken) -> Arc<Self> {
        let log = Mutex::new(Log::new(config));
        let history = Arc::new(Self { pending: Mutex::default(), has_pending: Notify::new(), log });
        Task::finite("history writer", stopping.clone().run_until_cancelled_owned(run(Arc::downgrade(&history))))
            .spawn();
        history
    }

    /// Returns the history if this request's writes to `resource` belong in it.
    pub(crate) fn of<'a>(storage: &'a Storage, ctx: &RequestCtx, resource: &Resource) -> Option<&'a Self> {
        let plural = resource.plural.as_str();
        let is_skipped = resource.custom.is_none()
            && (VOLATILE.contains(&plural) || DERIVED.contains(&plural) && is_component(&ctx.user));
        let is_status = matches!(ctx.info.subresource.as_str(), "status" | "binding");
        storage.history.get().map(AsRef::as_ref).filter(|_| !is_skipped && !is_status && ctx.info.is_resource)
    }

    pub(crate) fn record(
        &self,
        ctx: &RequestCtx,
        key: Key,
        revision: Revision,
        [before, after]: [Option<Arc<Entry>>; 2],
    ) {
        let header = Header {
            collection: key.collection,
            name: key.name,
            revision: revision.0,
            time: ctx.received,
            user: ctx.user.username.clone(),
            impersonator: ctx.impersonator.as_ref().map(|user| user.username.clone()),
            agent: ctx.user_agent().split([' ', '/']).next().unwrap_or_default().chars().take(64).collect(),
            verb: [&*ctx.info.verb, &*ctx.info.subresource].join(" ").trim_end().to_owned(),
        };
        let mut pending = self.pending.lock().unwrap_or_else(PoisonError::into_inner);
        if pending.changes.is_empty() {
            self.has_pending.notify_one();
        }
        if !pending.is_full() {
            pending.bytes += before.iter().chain(&after).map(|entry| entry.value.len()).sum::<usize>();
            pending.changes.push(Change { header, before, after });
        }
    }

    /// Writes the pending changes.
    pub(crate) async fn flush(self: &Arc<Self>) {
        self.with_log(|_| ()).await;
    }

    async fn with_log<T: Send + 'static>(self: &Arc<Self>, work: impl FnOnce(&Log) -> T + Send + 'static) -> Option<T> {
        let history = Arc::clone(self);
        let work = move || {
            let mut log = history.log.lock().unwrap_or_else(PoisonError::into_inner);
            let pending = std::mem::take(&mut *history.pending.lock().unwrap_or_else(PoisonError::into_inner));
            if pending.is_full() {
                tracing::warn!("the history has a gap, because its disk is too slow");
            }
            log.append(&pending.changes, Timestamp::now());
            work(&log)
        };
        coracle_tasks::spawn_blocking(work).await.ok()
    }
}

/// Responds with the changes of one object, which need not exist, oldest first. With `claims_after`, the response
/// also has the PVCs of its namespace that were deleted after that revision.
pub(crate) async fn get(
    storage: &Storage,
    ctx: &RequestCtx,
    target: &Target,
    claims_after: Option<u64>,
) -> Result<Reply, Status> {
    let history = storage.history.get().ok_or_else(|| Status::bad_request("this server keeps no history"))?;
    let is_in = |group: &str| ctx.user.groups.iter().any(|own| own == group);
    // An earlier namespace of the same name may have had another owner.
    let namespace = storage.resources().find("", "v1", "namespaces");
    let namespace =
        namespace.and_then(|it| storage.store.local_get(&Key::new(Arc::clone(&it.collection), &*target.namespace)));
    let after = namespace.filter(|_| !is_in("system:masters")).map_or(0, |namespace| namespace.created.0);
    let key = Key::new(Arc::clone(&target.resource.collection), object_key(&target.namespace, &target.name));
    let namespace = target.namespace.clone();
    let read = move |log: &Log| {
        let now = Timestamp::now();
        let retention = coracle_api_meta::duration::format(log.age_max());
        let mut response = json!({"kind": "History", "retention": retention, "changes": log.read(&key, after, now)?});
        if let Some(revision) = claims_after {
            response["deletedClaims"] = log.deleted_claims(&namespace, revision.max(after), now)?.into();
        }
        Ok::<_, std::io::Error>(response)
    };

    let read = history.with_log(read).await.ok_or_else(|| Status::internal("failed to read the history"))?;
    Ok(reply::json(&read.map_err(|error| Status::internal(format!("read the history: {error}")))?))
}
