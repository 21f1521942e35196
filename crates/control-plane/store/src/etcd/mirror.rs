//! The mirror thread: keeps the memory index in step with etcd, serves requests for the current revision, and fails
//! over between members.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coracle_grpc::etcd::{
    Compare, KeyValue, RangeRequest, TxnRequest, WatchCommand, WatchCreateRequest, WatchRequest, WatchResponse,
};
use coracle_grpc::{Streaming, describe};
use futures::StreamExt as _;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep, timeout};

use super::endpoint::Endpoint;
use super::handle::{Handle, Read};
use super::layout::{self, Header, Layout};
use super::session::{self, BULK_TIMEOUT, CALL_TIMEOUT, Member, Session};
use super::{fatal, health};
use crate::memory::Change;
use crate::{Entry, Key, Revision, StoreError};

const PAGE_KEYS_MAX: i64 = 1000;
/// How often an idle session checks its member.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);
/// A watch that is behind and delivers nothing for this long is abandoned.
const STALL_TIME_MAX: Duration = CALL_TIMEOUT;
const RECONNECT_INTERVAL: Duration = Duration::from_millis(200);
/// Delay before retrying after an error that needs an administrator, because each attempt may load all data.
const REPAIR_INTERVAL: Duration = Duration::from_secs(2);
/// How often a lasting outage is logged.
const LOG_INTERVAL: Duration = Duration::from_secs(30);
const PRUNE_INTERVAL: Duration = Duration::from_secs(30);

type Opened = oneshot::Sender<Result<(), StoreError>>;

/// Runs until the store is closed or fails to open.
pub(super) async fn run(handle: &Handle, queue: mpsc::Receiver<Read>, opened: Opened) {
    let mirror = Mirror { handle, header: None, last_put: None };
    let reader = Reader { handle, queue, waiting: Vec::new(), opened: Some(opened), failed_at: None };
    tokio::select! {
        () = run_sessions(mirror, reader) => {}
        () = prune(handle) => {}
        () = compact(handle) => {}
        () = handle.closed() => {}
    }
}

/// The data of a prefix at one revision.
pub(super) struct Loaded {
    pub entries: Vec<(Key, Arc<Entry>)>,
    last_put: Option<KeyValue>,
}

/// Reads the data at a revision of etcd.
pub(super) async fn read_all(
    member: &Member,
    layout: &Layout,
    header: Header,
    revision: i64,
) -> Result<Loaded, StoreError> {
    let mut entries = Vec::new();
    let mut last_put = None::<KeyValue>;
    let mut next = Some(layout.start.clone());
    while let Some(key) = next {
        let request = RangeRequest { key, range_end: layout.end.clone(), limit: PAGE_KEYS_MAX, revision };
        let page = member.call(BULK_TIMEOUT, member.client().range(request)).await?;
        let page = page.ok_or_else(|| member.failure("it was compacted while the data was loading"))?;
        next = page.kvs.last().filter(|_| page.more).map(|last| [&last.key[..], b"\0"].concat().into());
        for stored in page.kvs {
            let Some(key) = layout.parse_key(&stored.key) else { continue };
            let entry = layout.decode(&key, &stored, header)?;
            entries.push((key, entry));
            if last_put.as_ref().is_none_or(|last| last.mod_revision < stored.mod_revision) {
                last_put = Some(stored);
            }
        }
    }
    Ok(Loaded { entries, last_put })
}

async fn run_sessions(mut mirror: Mirror<'_>, mut reader: Reader<'_>) {
    let handle = mirror.handle;
    let started = Instant::now();
    let mut previous = String::new();
    let mut is_transient = true;
    loop {
        let mut endpoints = Endpoint::current(&handle.endpoints, &handle.options);
        // The member that has just failed is tried last.
        endpoints.sort_by_key(|endpoint| endpoint.url == previous);
        let Err(error) = async {
            let member = Member::connect(&endpoints, &handle.options, &handle.layout).await?;
            previous.clone_from(&member.url);
            if is_transient {
                handle.set_resuming();
            }
            let (header, revision) = mirror.resume(&member).await?;
            let (session, responses) = mirror.watch(member, header).await?;
            tokio::select! {
                failed = mirror.follow(&session, responses) => failed,
                failed = reader.serve(&session, revision) => failed,
            }
        }
        .await;
        is_transient = matches!(error, StoreError::Unavailable { .. } | StoreError::Unconfirmed { .. });
        if let Some(opened) =
            reader.opened.take_if(|_| !is_transient || started.elapsed() >= handle.options.open_timeout)
        {
            let _ = opened.send(Err(error));
            return;
        }
        let was_up = handle.current_session().is_some();
        handle.set_down(&error);
        if reader.failed_at.is_none_or(|logged| logged.elapsed() >= LOG_INTERVAL) {
            reader.failed_at = Some(Instant::now());
            tracing::warn!(%error, "reconnecting to etcd");
        }
        if !was_up {
            sleep(if is_transient { RECONNECT_INTERVAL } else { REPAIR_INTERVAL }).await;
        }
    }
}

async fn prune(handle: &Handle) {
    loop {
        sleep(PRUNE_INTERVAL).await;
        handle.memory.prune(std::time::Instant::now());
    }
}

/// Compacts etcd periodically. Every server does so, which needs no election because it is idempotent.
async fn compact(handle: &Handle) {
    if handle.options.compaction_interval.is_zero() {
        return std::future::pending().await;
    }
    loop {
        let revision = *handle.applied.borrow();
        sleep(handle.options.compaction_interval).await;
        if let Some(session) = handle.current_session()
            && let Err(error) = session.compact(revision).await
        {
            tracing::warn!(%error, "failed to compact etcd");
        }
    }
}

/// Applies etcd's changes to the memory index.
struct Mirror<'a> {
    handle: &'a Handle,
    /// The header of the mirrored data. `None` if the data must be loaded.
    header: Option<Header>,
    /// The latest write that was mirrored. If etcd's history lacks it, etcd was restored.
    last_put: Option<KeyValue>,
}

impl Mirror<'_> {
    fn applied(&self) -> Revision {
        *self.handle.applied.borrow()
    }

    /// Makes the mirror a prefix of the member's history. Returns the header and the current revision.
    async fn resume(&mut self, member: &Member) -> Result<(Header, Revision), StoreError> {
        loop {
            let (revision, stored) = member.read_header(&self.handle.layout).await?;
            let Some(stored) = stored else {
                self.create(member).await?;
                continue;
            };
            let header = self.handle.layout.parse_header(&stored)?;
            if header.revision(revision) < self.applied() || !self.is_in_history(member, header).await? {
                self.raise_offset(member, header).await?;
                continue;
            }
            if self.header != Some(header) {
                self.load(member, header, revision).await?;
            }
            return Ok((header, header.revision(revision)));
        }
    }

    /// Writes the header of a new store, unless another server was faster.
    async fn create(&self, member: &Member) -> Result<(), StoreError> {
        let layout = &self.handle.layout;
        let prefix = &self.handle.options.prefix;
        if self.handle.options.must_exist || self.applied() > Revision(0) {
            return Err(fatal(format!(
                "etcd does not have the cluster's data under {prefix}; check --etcd-servers and --etcd-prefix, or restore a backup"
            )));
        }
        let is_empty =
            Compare { range_end: layout.end.clone(), ..Compare::modified(layout.start.clone(), Compare::EQUAL, 0) };
        let success = vec![session::put(layout.header.clone(), layout.header_value(0), 0)];
        let created = member.txn(TxnRequest { compare: vec![is_empty], success }, CALL_TIMEOUT).await?.succeeded;
        if !created && member.read_header(layout).await?.1.is_none() {
            return Err(fatal(format!(
                "the data under {prefix} in etcd is incomplete; repeat the command that was writing it, or choose another --etcd-prefix"
            )));
        }
        Ok(())
    }

    /// Returns false if etcd's history provably differs from the mirror's.
    async fn is_in_history(&self, member: &Member, header: Header) -> Result<bool, StoreError> {
        let (Some(last), Some(revision)) = (&self.last_put, header.etcd_revision(self.applied())) else {
            return Ok(true);
        };
        if self.header != Some(header) {
            return Ok(true);
        }
        // The write itself may be compacted long before the mirror's revision is.
        for (revision, may_be_deleted) in [(last.mod_revision, false), (revision, true)] {
            let request = RangeRequest { key: last.key.clone().into(), revision, ..RangeRequest::default() };
            if let Some(response) = member.call(CALL_TIMEOUT, member.client().range(request)).await? {
                return Ok(response.kvs.first().map_or(may_be_deleted, |found| found == last));
            }
        }
        Ok(true)
    }

    /// Moves all revisions above those that clients saw before etcd was restored. Every server then reloads.
    async fn raise_offset(&mut self, member: &Member, header: Header) -> Result<(), StoreError> {
        tracing::warn!(
            "etcd has lost writes, probably by a restore; raising all resource versions so that clients relist"
        );
        let layout = &self.handle.layout;
        let raised = session::put(layout.header.clone(), layout.header_value(layout::offset_above(self.applied())), 0);
        let request = TxnRequest { compare: vec![session::header_is(layout, header.written)], success: vec![raised] };
        member.txn(request, CALL_TIMEOUT).await.map(drop)
    }

    /// Replaces the mirror with the data at `revision`.
    async fn load(&mut self, member: &Member, header: Header, revision: i64) -> Result<(), StoreError> {
        let Loaded { entries, last_put } = read_all(member, &self.handle.layout, header, revision).await?;
        self.handle.memory.reset(header.revision(revision), entries);
        coracle_tasks::locked(&self.handle.quota).recount(&self.handle.memory);
        self.handle.applied.send_replace(header.revision(revision));
        (self.header, self.last_put) = (Some(header), last_put);
        Ok(())
    }

    async fn watch(
        &self,
        member: Member,
        header: Header,
    ) -> Result<(Arc<Session>, Streaming<WatchResponse>), StoreError> {
        let layout = &self.handle.layout;
        // Without progress responses, only a watch of all keys sees every revision.
        let all = (Bytes::from_static(b"\0"), Bytes::from_static(b"\0"));
        let (key, range_end) =
            if member.has_reliable_progress { (layout.start.clone(), layout.end.clone()) } else { all };
        // Repeat the last revision: etcd reports no progress before the start, and older releases skip a deletion at the
        // start if they were compacted there.
        let start_revision = header.etcd_revision(self.applied()).unwrap_or(1);
        let create = WatchCommand::Create(WatchCreateRequest { key, range_end, start_revision });
        let (watch, mut later) = mpsc::channel(1);
        let first = futures::stream::iter([WatchRequest { request: Some(create) }]);
        let requests = first.chain(futures::stream::poll_fn(move |context| later.poll_recv(context))).boxed();
        let responses = member.call(CALL_TIMEOUT, member.client().watch(requests)).await?;
        let responses = responses.ok_or_else(|| member.failure("it refused the watch"))?;
        Ok((Arc::new(Session { member, header, watch }), responses))
    }

    async fn follow(
        &mut self,
        session: &Session,
        mut responses: Streaming<WatchResponse>,
    ) -> Result<Infallible, StoreError> {
        let member = &session.member;
        loop {
            let response = responses.message().await.map_err(|status| member.failure(&describe(&status)))?;
            let response = response.ok_or_else(|| member.failure("it ended the watch"))?;
            if response.compact_revision > 0 {
                self.header = None;
                return Err(member.failure("it was compacted past the watch, so all data is reloaded"));
            }
            if response.canceled {
                return Err(member.failure(&format!("it canceled the watch: {}", response.cancel_reason)));
            }
            if !response.created {
                self.apply(session, response)?;
            }
        }
    }

    /// Applies a watch response, entirely or not at all.
    fn apply(&mut self, session: &Session, response: WatchResponse) -> Result<(), StoreError> {
        let layout = &self.handle.layout;
        let header = session.header;
        let applied = self.applied();
        // With events, the response's own revision may be ahead of those delivered so far.
        let mut reached =
            if response.events.is_empty() { header.revision(session::revision_of(response.header)) } else { applied };
        let mut changes = Vec::with_capacity(response.events.len());
        let mut last_put = None;
        for event in response.events {
            let Some(stored) = event.kv.filter(|stored| header.revision(stored.mod_revision) > applied) else {
                continue;
            };
            if layout.header == stored.key {
                return Err(session.member.failure("the cluster's data was replaced"));
            }
            reached = header.revision(stored.mod_revision);
            let Some(key) = layout.parse_key(&stored.key) else { continue };
            let entry = (!event.is_delete).then(|| layout.decode(&key, &stored, header)).transpose();
            // The event stays in the history when the value is fixed, so only a reload gets past it.
            let entry = entry.inspect_err(|_| self.header = None)?;
            if entry.is_some() {
                last_put = Some(stored);
            }
            changes.push(Change { key, entry, revision: reached });
        }
        if reached > applied {
            self.handle.apply(changes);
            self.handle.memory.advance(reached);
            self.last_put = last_put.or(self.last_put.take());
            self.handle.applied.send_replace(reached);
        }
        Ok(())
    }
}

/// Reads etcd's current revision for callers, which also checks the session's health.
struct Reader<'a> {
    handle: &'a Handle,
    queue: mpsc::Receiver<Read>,
    /// Requests taken from the queue. If the read fails, the next session serves them.
    waiting: Vec<Read>,
    /// Set until the first session is up.
    opened: Option<Opened>,
    /// When the current outage was last logged.
    failed_at: Option<Instant>,
}

impl Reader<'_> {
    /// Publishes the session once the mirror has reached `revision`, and serves reads until one fails.
    async fn serve(&mut self, session: &Arc<Session>, revision: Revision) -> Result<Infallible, StoreError> {
        let handle = self.handle;
        let member = &session.member;
        let mut stall = Stall { target: revision, applied: *handle.applied.borrow(), since: Instant::now() };
        while handle.reach(revision, Instant::now() + HEARTBEAT_INTERVAL, Some(session)).await.is_err() {
            self.read(session).await?;
            stall.check(handle, session)?;
        }
        handle.set_up(session);
        if self.failed_at.take().is_some() {
            tracing::info!(member = member.url, "connected to etcd");
        }
        if let Some(opened) = self.opened.take() {
            let _ = opened.send(Ok(()));
        }
        loop {
            if self.waiting.is_empty() {
                let received = self.queue.recv_many(&mut self.waiting, handle.options.limits.queue_max);
                let _ = timeout(HEARTBEAT_INTERVAL, received).await;
            }
            stall.check(handle, session)?;
            stall.target = self.read(session).await?;
            for read in self.waiting.drain(..) {
                let _ = read.send(stall.target);
            }
        }
    }

    async fn read(&self, session: &Session) -> Result<Revision, StoreError> {
        let (revision, stored) = tokio::select! {
            biased;
            read = session.member.read_header(&self.handle.layout) => read?,
            error = health::failure(self.handle, &session.member) => return Err(error),
        };
        if stored.is_none_or(|stored| stored.mod_revision != session.header.written) {
            return Err(session.member.failure("the cluster's data was replaced"));
        }
        Ok(session.header.revision(revision))
    }
}

/// Detects a watch that has stopped although its member serves reads.
struct Stall {
    /// A revision that etcd has reached.
    target: Revision,
    applied: Revision,
    since: Instant,
}

impl Stall {
    fn check(&mut self, handle: &Handle, session: &Session) -> Result<(), StoreError> {
        let applied = *handle.applied.borrow();
        if applied >= self.target || applied > self.applied {
            (self.applied, self.since) = (applied, Instant::now());
        } else if self.since.elapsed() > STALL_TIME_MAX {
            return Err(session.member.failure("its watch has stalled"));
        } else if self.since.elapsed() >= HEARTBEAT_INTERVAL {
            session.request_progress();
        }
        Ok(())
    }
}
