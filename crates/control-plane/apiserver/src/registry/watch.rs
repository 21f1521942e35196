//! The `watch` verb. Each event wraps the stored bytes in a small frame, and all ready events are sent as one chunk.
//! Source: `k8s.io/apiserver/pkg/endpoints/handlers/watch.go`, KEP-3157 (WatchList), KEP-956 (bookmarks).

use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use coracle_api_meta::object::ObjectExt;
use coracle_api_meta::{Gate, Status, UserInfo, Value};
use coracle_client::BoxError;
use coracle_fair_share::Lease;
use coracle_json::json;
use coracle_store::{Entry, Event, Revision, StoreError, Watch};
use http::header;
use http_body::Frame;
use http_body_util::{BodyExt, StreamBody};
use tokio::time::{Instant, Sleep};
use tokio_util::sync::WaitForCancellationFutureOwned;

use super::list_options::ListOptions;
use super::watches::WatchGuard;
use super::{Ctx, Registry, transform};
use crate::config::serving::ServingOptions;
use crate::request::gzip_stream::GzipStream;
use crate::request::negotiate::{Accept, Encoding, Form, JSON};
use crate::request::pools::{self, WatchBuffers};
use crate::request::{Reply, reply};
use crate::storage::resources::{CRDS, Resource, Target};
use crate::storage::selection::Selection;
use crate::storage::{self, conversion, objects};

const BOOKMARK_INTERVAL: Duration = Duration::from_secs(60);
/// How long before the deadline the last bookmark is sent, for the client to resume from.
/// Source: `nextBookmarkTime`.
const LAST_BOOKMARK_BEFORE_END: Duration = Duration::from_secs(2);
/// Notifying a watcher costs up to 20 us of CPU, however many events it gets. This delay per watcher keeps the total
/// under half a core.
const DELAY_PER_WATCHER: Duration = Duration::from_micros(50);
const DELAY_MAX: Duration = Duration::from_millis(20);
/// Upper limit on `timeoutSeconds`.
const DURATION_SECONDS_MAX: u64 = 10 * 365 * 24 * 3600;
const CHUNK_BYTES: usize = 64 * 1024;
/// Upper bound on the framing around an event's object.
const FRAME_BYTES: usize = 40;
const INITIAL_EVENTS_END: &str = "k8s.io/initial-events-end";

/// The starting state of a watch.
struct Start {
    /// Existing objects, sent as ADDED events.
    initial: Vec<Arc<Entry>>,
    after: Revision,
    /// Whether to send a bookmark after the initial events.
    mark_end: bool,
}

struct WatchStream {
    registry: Arc<Registry>,
    resource: Arc<Resource>,
    user: Arc<UserInfo>,
    buffers: Option<WatchBuffers>,
    /// For the chunk that is being encoded.
    lease: Option<Lease>,
    selection: Selection,
    accept: Accept,
    include: transform::Include,
    watch: Watch,
    initial: std::vec::IntoIter<Arc<Entry>>,
    mark_end: Option<Revision>,
    deadline: Instant,
    /// Fires for the next bookmark or the deadline. It is reused, like `stopping`, because recreating both costs more
    /// than an event.
    timer: Pin<Box<Sleep>>,
    stopping: Pin<Box<WaitForCancellationFutureOwned>>,
    columns_sent: bool,
    done: bool,
    /// Counts the watch for flow control.
    watched: Option<WatchGuard>,
    throttle: Throttle,
    /// Signals CRD changes, for watches of custom resources.
    crds: Option<CrdChanges>,
}

type CrdChanges = tokio::sync::watch::Receiver<Revision>;

/// The state of a watched resource's CRD, relative to the start of the watch.
enum CrdState {
    Unchanged,
    Changed,
    Removed,
}

/// Waits for a CRD change. Never completes if `crds` is `None`.
async fn changed(crds: &mut Option<CrdChanges>) {
    if let Some(crds) = crds
        && crds.changed().await.is_ok()
    {
        return;
    }
    std::future::pending().await
}

/// Throttles a watch. After a quiet period, events are sent immediately. During a burst with many watchers, each pauses
/// and then sends what has accumulated.
#[derive(Default)]
struct Throttle {
    woken: Option<Instant>,
    delay_until: Option<Instant>,
}

impl Throttle {
    fn woken(&mut self, now: Instant, watchers: usize) {
        let delay = DELAY_PER_WATCHER.saturating_mul(u32::try_from(watchers).unwrap_or(u32::MAX)).min(DELAY_MAX);
        let before = self.woken.replace(now);
        // Timers have millisecond resolution.
        let busy = delay.as_millis() > 0 && before.is_some_and(|before| now.duration_since(before) < delay * 2);
        self.delay_until = busy.then(|| next_tick(now, delay));
    }

    /// Waits out the current delay. Cancel safe.
    async fn wait(&mut self) {
        if let Some(until) = self.delay_until {
            tokio::time::sleep_until(until).await;
            self.delay_until = None;
        }
    }
}

/// Returns the next multiple of `period` on a shared clock, so that watchers wake together and their events share one
/// write.
fn next_tick(now: Instant, period: Duration) -> Instant {
    static FIRST: OnceLock<Instant> = OnceLock::new();
    let since = now.duration_since(*FIRST.get_or_init(|| now));
    now + period - Duration::from_nanos_u128(since.as_nanos() % period.as_nanos())
}

/// Determines where a watch starts. An error becomes an ERROR event.
async fn start(ctx: &Ctx, target: &Target, selection: &Selection, options: &ListOptions) -> Result<Start, Status> {
    let requested = options.revision.filter(|requested| requested.0 > 0);
    if options.send_initial != Some(true) {
        // A watch from a future revision waits for it silently and indefinitely.
        let after = requested.unwrap_or_else(|| ctx.registry.store.local_revision());
        return Ok(Start { initial: Vec::new(), after, mark_end: false });
    }
    if let Some(requested) = requested {
        storage::wait_for_revision(&ctx.registry.storage, requested).await?;
    }
    let range = selection.range(&target.resource);
    let page = ctx.registry.store.local_page(&range).map_err(|error| storage::error_status(&error))?;
    let mut initial = page.entries;
    conversion::warm(&ctx.registry.storage, &target.resource, &initial).await?;
    initial.retain(|entry| selection.matches(&target.resource, entry));
    Ok(Start { initial, after: page.revision, mark_end: options.bookmarks })
}

pub(crate) async fn watch(ctx: &Ctx, target: &Target) -> Result<Reply, Status> {
    let mut accept = ctx.accept_of(&target.resource)?;
    if accept.encoding == Encoding::Protobuf && !objects::has_protobuf(&target.resource, accept.form) {
        accept.encoding = Encoding::Json;
    }
    if accept.encoding == Encoding::Yaml {
        let status = Status::not_acceptable(&[
            "application/json;stream=watch",
            "application/vnd.kubernetes.protobuf;stream=watch",
        ]);
        // In JSON, which every client of a watch can read.
        ctx.audit.status(&status);
        return Ok(reply::status(&status));
    }
    let selection = Selection::read(target, &ctx.query, &ctx.info.name)?;
    let options = ListOptions::read(&ctx.query, true)?;
    let content_type =
        if accept.encoding == Encoding::Protobuf { "application/vnd.kubernetes.protobuf;stream=watch" } else { JSON };
    let include =
        if accept.form == Form::Table { transform::Include::read(ctx)? } else { transform::Include::Metadata };
    let started = match start(ctx, target, &selection, &options).await {
        Ok(start) => open(ctx, target, &selection, start),
        Err(status) => Err(status),
    };
    // Once the request is parsed, errors are reported as events. Source: `newErrWatcher`.
    let (watch, start) = match started {
        Ok(started) => started,
        Err(status) => {
            let mut event = Vec::new();
            frame(&mut event, accept.encoding, "ERROR", &status.to_vec().into());
            return Ok(reply::bytes(http::StatusCode::OK, content_type, event));
        }
    };
    let namespace = selection.prefix.split_once('/').map_or("", |(namespace, _)| namespace);
    // A watch of one object or of one node's pods is not counted, because few writes wake it.
    let guard = (ctx.info.name.is_empty() && selection.node(&target.resource).is_none())
        .then(|| ctx.registry.watches.add(&target.resource.collection, namespace));
    let mut crds = target.resource.custom.is_some().then(|| ctx.registry.store.changes(CRDS));
    // The CRD may have changed since the resource was resolved.
    crds.iter_mut().for_each(CrdChanges::mark_changed);
    let now = Instant::now();
    let deadline =
        now + watch_timeout(options.timeout_seconds, &ctx.registry.config.options, ctx.peer_address.is_none());
    let bookmarks = next_bookmark(now, deadline).filter(|_| options.bookmarks);
    let running = WatchStream {
        registry: Arc::clone(&ctx.registry),
        resource: Arc::clone(&target.resource),
        user: Arc::clone(&ctx.user),
        buffers: WatchBuffers::of(&ctx.registry.pools, ctx),
        lease: None,
        selection,
        include,
        accept,
        watch,
        mark_end: start.mark_end.then_some(start.after),
        initial: start.initial.into_iter(),
        deadline,
        timer: Box::pin(tokio::time::sleep_until(bookmarks.unwrap_or(deadline))),
        stopping: Box::pin(ctx.registry.watch_token(ctx.peer_address.is_none()).cancelled_owned()),
        columns_sent: false,
        done: false,
        watched: guard,
        throttle: Throttle::default(),
        crds,
    };
    let mut reply = Box::new(running).into_reply(compresses(ctx, &options));
    reply.headers_mut().insert(header::CONTENT_TYPE, http::HeaderValue::from_static(content_type));
    Ok(reply)
}

/// Only a watch that stands for a list is compressed, and not in a WebSocket.
fn compresses(ctx: &Ctx, options: &ListOptions) -> bool {
    options.send_initial == Some(true)
        && options.bookmarks
        && reply::accepts_gzip(&ctx.headers)
        && !ctx.headers.contains_key(header::UPGRADE)
        && ctx.registry.storage.version().has(Gate::WatchListCompression)
}

impl WatchStream {
    fn into_reply(self: Box<Self>, compresses: bool) -> Reply {
        let first = Some((self, compresses.then(GzipStream::default)));
        let stream = futures::stream::unfold(first, |state| async move {
            let (mut running, mut gzip) = state?;
            let Some(mut chunk) = running.next().await else {
                return Some((Ok(Frame::data(gzip?.finish().into())), None));
            };
            if let Some(gzip) = &mut gzip {
                chunk = match gzip.encode(&chunk) {
                    Ok(encoded) => encoded.into(),
                    Err(error) => return Some((Err(BoxError::from(error)), None)),
                };
            }
            if let Some(lease) = running.lease.take() {
                chunk = pools::leased(chunk, lease);
            }
            Some((Ok(Frame::data(chunk)), Some((running, gzip))))
        });

        let mut reply = Reply::new(StreamBody::new(stream).boxed_unsync());
        if compresses {
            reply.headers_mut().insert(header::CONTENT_ENCODING, http::HeaderValue::from_static("gzip"));
            reply.headers_mut().append(header::VARY, http::HeaderValue::from_static("Accept-Encoding"));
        }
        reply
    }
}

fn open(ctx: &Ctx, target: &Target, selection: &Selection, start: Start) -> Result<(Watch, Start), Status> {
    let watch = ctx.registry.store.watch(&target.resource.collection, &selection.prefix, start.after);
    let watch = watch.map_err(|error| match error {
        StoreError::Compacted { requested, oldest } => too_old(requested, oldest),
        other => storage::error_status(&other),
    })?;
    Ok((selection.narrow(&target.resource, watch), start))
}

/// Returns how long a watch runs. As upstream, a negative timeout expires immediately.
///
/// A client in this process has no other server to move to and no credential that expires. Its watches stay open, because
/// each renewal under load would keep another page of the heap in use.
fn watch_timeout(seconds: Option<i64>, options: &ServingOptions, is_in_process: bool) -> Duration {
    match seconds.unwrap_or(0) {
        0 if is_in_process => Duration::from_secs(DURATION_SECONDS_MAX),
        0 => options.min_request_timeout.mul_f64(1.0 + rand::random::<f64>()),
        seconds => Duration::from_secs(u64::try_from(seconds).unwrap_or(0).min(DURATION_SECONDS_MAX)),
    }
}

fn next_bookmark(now: Instant, deadline: Instant) -> Option<Instant> {
    let last = deadline.checked_sub(LAST_BOOKMARK_BEFORE_END)?;
    Some(last.min(now + BOOKMARK_INTERVAL)).filter(|at| *at > now)
}

/// Returns the `resourceVersion` of a deletion, from which a client resumes. etcd deletes the Events of one lease in one
/// revision, so all but the last name the revision before: a watch that breaks between them repeats some, and misses none.
fn resume_revision(revision: Revision, next: Option<Revision>) -> Revision {
    if next == Some(revision) { Revision(revision.0 - 1) } else { revision }
}

fn too_old(requested: Revision, oldest: Revision) -> Status {
    Status::expired(format!("too old resource version: {requested} ({oldest})"))
}

impl WatchStream {
    /// Returns the next chunk of the body, or `None` at the end.
    async fn next(&mut self) -> Option<Bytes> {
        if self.done {
            return None;
        }
        if let Some(chunk) = self.initial_chunk().await {
            return Some(chunk);
        }
        loop {
            let changes = async {
                self.throttle.wait().await;
                self.watch.next().await
            };
            let batch = tokio::select! {
                batch = changes => batch,
                () = &mut self.timer => {
                    if Instant::now() >= self.deadline {
                        return None;
                    }
                    self.timer.as_mut().reset(next_bookmark(Instant::now(), self.deadline).unwrap_or(self.deadline));
                    let chunk = self.catch_up(true).await;
                    if chunk.is_empty() {
                        continue;
                    }
                    return Some(chunk);
                }
                () = changed(&mut self.crds) => match self.crd_state() {
                    CrdState::Unchanged => continue,
                    CrdState::Changed => return None,
                    CrdState::Removed => {
                        // The remaining objects were deleted before the CRD. Send those events, then check again.
                        let rest = self.catch_up(false).await;
                        self.crds.iter_mut().for_each(CrdChanges::mark_changed);
                        return (!rest.is_empty()).then_some(rest);
                    }
                },
                () = &mut self.stopping => return None,
            };
            // End the watch, so that the client resumes from its last event under the new CRD.
            let is_late = self.crds.as_ref().is_some_and(|receiver| receiver.has_changed().unwrap_or(false));
            if is_late && matches!(self.crd_state(), CrdState::Changed) {
                return None;
            }
            self.throttle.woken(Instant::now(), self.watched.as_ref().map_or(0, WatchGuard::count));
            match batch {
                Ok(batch) => {
                    let out = match self.events(batch.events).await {
                        Ok(out) => out,
                        Err(status) => return Some(self.fail(&status)),
                    };
                    if !out.is_empty() {
                        return Some(out.into());
                    }
                }
                Err(StoreError::Compacted { requested, oldest }) => {
                    return Some(self.fail(&too_old(requested, oldest)));
                }
                Err(error) => return Some(self.fail(&storage::error_status(&error))),
            }
        }
    }

    /// Compares the current CRD with the one that the watch started with, which it must not outlive. Source:
    /// `crdHandler.tearDown`.
    fn crd_state(&mut self) -> CrdState {
        let current = &self.resource;
        let Some(before) = &current.custom else { return CrdState::Unchanged };
        let Some(resource) = self.registry.storage.resources().find(&current.group, &current.version, &current.plural)
        else {
            return CrdState::Removed;
        };
        if !resource.custom.as_ref().is_some_and(|now| now.crd.serves_like(&before.crd)) {
            return CrdState::Changed;
        }
        self.resource = resource;
        CrdState::Unchanged
    }

    /// Returns a buffer for objects of this size, once there is room for it and if the client may still have them.
    async fn buffer(&mut self, bytes: usize) -> Result<Vec<u8>, Status> {
        if self.resource.is("", "secrets")
            && self.registry.authorizer.is_deleted_node(&*self.registry.store, &self.user)
        {
            return Err(Status::forbidden(self.resource.gvr(), "", "the client's Node has been deleted"));
        }
        if let Some(buffers) = self.buffers.as_ref().filter(|_| bytes > 0) {
            self.lease = Some(buffers.reserve(bytes).await?);
        }
        Ok(Vec::with_capacity(bytes))
    }

    async fn initial_chunk(&mut self) -> Option<Bytes> {
        let mut count = 0;
        let mut bytes = 0;
        while let Some(entry) = self.initial.as_slice().get(count).filter(|_| bytes < CHUNK_BYTES) {
            count += 1;
            bytes += entry.value.len() + FRAME_BYTES;
        }
        let mut out = match self.buffer(bytes).await {
            Ok(out) => out,
            Err(status) => return Some(self.fail(&status)),
        };

        for _ in 0..count {
            let Some(entry) = self.initial.next() else { break };
            let served = storage::served_bytes(&self.resource, &entry);
            self.put(&mut out, "ADDED", served);
        }
        if self.initial.len() == 0
            && let Some(revision) = self.mark_end.take()
        {
            self.put_bookmark(&mut out, revision, true);
        }
        (!out.is_empty()).then(|| out.into())
    }

    /// Encodes the events that match the selection.
    async fn events(&mut self, mut events: Vec<Arc<Event>>) -> Result<Vec<u8>, Status> {
        self.warm(&events).await?;
        if !self.selection.is_everything() {
            let is_selected = |entry: &Arc<Entry>| self.selection.matches(&self.resource, entry);
            events.retain(|event| event.entry.iter().chain(&event.prev).any(is_selected));
        }

        // An object that leaves the selection is sent as it was before.
        let size = |event: &Arc<Event>| event.entry.iter().chain(&event.prev).map(|entry| entry.value.len()).max();
        let bytes = events.iter().filter_map(size).map(|bytes| bytes + FRAME_BYTES).sum();
        let mut out = self.buffer(bytes).await?;
        let as_stored = self.accept.form == Form::Whole && self.resource.is_storage_version();
        for (index, event) in events.iter().enumerate() {
            let next = events.get(index + 1).map(|next| next.revision);
            self.put_event(&mut out, event, resume_revision(event.revision, next), as_stored);
        }
        Ok(out)
    }

    fn put_event(&mut self, out: &mut Vec<u8>, event: &Event, resume_at: Revision, as_stored: bool) {
        let resource = &self.resource;
        let is_selected = |entry: &&Entry| self.selection.matches(resource, entry);
        let prev = event.prev.as_deref().filter(is_selected);
        let entry = event.entry.as_deref().filter(is_selected);
        let (kind, value) = match (prev, entry) {
            (None, Some(entry)) => ("ADDED", storage::served_bytes(resource, entry)),
            (Some(_), Some(entry)) => ("MODIFIED", storage::served_bytes(resource, entry)),
            (Some(prev), None) => ("DELETED", storage::served_bytes_at(resource, prev, resume_at)),
            (None, None) => return,
        };
        let shared = as_stored && resume_at == event.revision && self.accept.encoding == Encoding::Protobuf;
        if !value.as_ref().is_ok_and(|value| shared && put_shared(out, event, kind, value)) {
            self.put(out, kind, value);
        }
    }

    /// Converts the events' objects in advance if their CRD uses a conversion webhook.
    async fn warm(&self, events: &[Arc<Event>]) -> Result<(), Status> {
        if self.resource.custom.is_none() {
            return Ok(());
        }
        let entries = events.iter().flat_map(|event| event.prev.iter().chain(&event.entry));
        let entries: Vec<Arc<Entry>> = entries.cloned().collect();
        conversion::warm(&self.registry.storage, &self.resource, &entries).await
    }

    fn put(&mut self, out: &mut Vec<u8>, kind: &str, served: Result<Bytes, Status>) {
        match served.and_then(|served| self.form(served)) {
            Ok(bytes) => frame(out, self.accept.encoding, kind, &bytes),
            Err(status) => {
                let bytes = self.fail(&status);
                out.extend_from_slice(&bytes);
            }
        }
    }

    /// Transforms an event's object to the negotiated representation.
    fn form(&mut self, served: Bytes) -> Result<Bytes, Status> {
        if self.accept.form == Form::Whole {
            return Ok(served);
        }
        let object = storage::parse(&served)?;
        let value = if self.accept.form == Form::PartialMetadata {
            transform::partial(&object, &self.accept)
        } else {
            let meta = json!({"resourceVersion": object.resource_version()});
            let columns = !std::mem::replace(&mut self.columns_sent, true);
            transform::table(&self.resource, &[object], meta, &self.accept, self.include, columns)
        };
        Ok(value.to_string().into())
    }

    /// Returns the events not yet sent, followed by a bookmark if `bookmark` is set.
    async fn catch_up(&mut self, bookmark: bool) -> Bytes {
        match self.watch.try_next() {
            Ok(batch) => {
                let mut out = match self.events(batch.events).await {
                    Ok(out) => out,
                    Err(status) => return self.fail(&status),
                };
                // A client cannot resume from a future revision.
                if bookmark && batch.revision <= self.registry.store.local_revision() {
                    self.put_bookmark(&mut out, batch.revision, false);
                }
                out.into()
            }
            Err(StoreError::Compacted { requested, oldest }) => self.fail(&too_old(requested, oldest)),
            Err(error) => self.fail(&storage::error_status(&error)),
        }
    }

    fn put_bookmark(&mut self, out: &mut Vec<u8>, revision: Revision, end: bool) {
        let mut metadata = json!({"resourceVersion": revision.to_string()});
        if end {
            metadata["annotations"] = json!({INITIAL_EVENTS_END: "true"});
        }
        let (kind, version) = match self.accept.form {
            Form::PartialMetadata => ("PartialObjectMetadata".to_owned(), transform::api_version(&self.accept)),
            _ => (self.resource.kind.clone(), self.resource.gvk().api_version()),
        };
        let mut object = json!({"kind": kind, "apiVersion": version, "metadata": metadata});
        if let (Form::Whole, Value::Object(blank)) = (self.accept.form, objects::empty_object(&self.resource)) {
            blank.into_iter().filter(|(field, _)| field != "metadata").for_each(|(field, value)| object[field] = value);
        }
        if self.accept.form == Form::Table {
            let meta = json!({"resourceVersion": revision.to_string()});
            // The end of the initial events is marked by an annotation, so include metadata even with
            // `includeObject=None`.
            let needs_metadata = end && self.include == transform::Include::None;
            let include = if needs_metadata { transform::Include::Metadata } else { self.include };
            object = transform::table(&self.resource, &[object], meta, &self.accept, include, false);
        }
        frame(out, self.accept.encoding, "BOOKMARK", &object.to_string().into());
    }

    /// Ends the watch with an ERROR event.
    fn fail(&mut self, status: &Status) -> Bytes {
        self.done = true;
        let mut out = Vec::new();
        frame(&mut out, self.accept.encoding, "ERROR", &status.to_vec().into());
        out.into()
    }
}

/// A protobuf frame, encoded once for all watchers that see the event as the same type.
struct SharedFrame {
    kind: &'static str,
    frame: Vec<u8>,
}

/// Appends the event's shared frame. Returns false if there is none for this event type.
fn put_shared(out: &mut Vec<u8>, event: &Event, kind: &'static str, value: &Bytes) -> bool {
    let make = || {
        let mut frame = Vec::new();
        objects::protobuf_frame(&mut frame, kind, value);
        Arc::new(SharedFrame { kind, frame }) as Arc<dyn std::any::Any + Send + Sync>
    };
    let shared = event.note.get_or_init(make).downcast_ref::<SharedFrame>();
    let Some(shared) = shared.filter(|shared| shared.kind == kind && !shared.frame.is_empty()) else { return false };
    out.extend_from_slice(&shared.frame);
    true
}

fn frame(out: &mut Vec<u8>, encoding: Encoding, kind: &str, object: &Bytes) {
    if encoding == Encoding::Protobuf && crate::storage::objects::protobuf_frame(out, kind, object) {
        return;
    }
    out.reserve(object.len() + FRAME_BYTES);
    out.extend_from_slice(b"{\"type\":\"");
    out.extend_from_slice(kind.as_bytes());
    out.extend_from_slice(b"\",\"object\":");
    out.extend_from_slice(object);
    out.extend_from_slice(b"}\n");
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_last_deletion_of_a_revision_lets_a_client_resume_after_it() {
        let resumed = [Some(7), Some(9), None].map(|next| resume_revision(Revision(7), next.map(Revision)).0);
        assert_eq!(resumed, [6, 7, 7]);
    }

    #[test]
    fn throttles_many_watchers_during_bursts() {
        let start = Instant::now();
        let at = |millis| start + Duration::from_millis(millis);
        let mut throttle = Throttle::default();
        let mut delay_at = |millis, watchers| {
            throttle.woken(at(millis), watchers);
            throttle.delay_until.map(|until| until.duration_since(at(millis)))
        };
        let up_to = |millis| move |delay: Duration| delay <= Duration::from_millis(millis);
        // Quiet, then a burst, then quiet again.
        let burst = [delay_at(0, 100), delay_at(1, 100), delay_at(6, 100), delay_at(99, 100)];
        assert_eq!(burst.map(|delay| delay.map(up_to(5))), [None, Some(true), Some(true), None]);
        // A few watchers are not throttled, and the delay for very many is capped.
        assert_eq!([delay_at(100, 10), delay_at(101, 100_000)].map(|delay| delay.map(up_to(20))), [None, Some(true)]);
    }

    #[test]
    fn only_a_watch_in_this_process_outlasts_the_default_timeout() {
        let seconds = |asked, is_in_process| watch_timeout(asked, &ServingOptions::default(), is_in_process).as_secs();
        assert!((1800..=3600).contains(&seconds(None, false)));
        assert_eq!([None, Some(5), Some(-1)].map(|asked| seconds(asked, true)), [DURATION_SECONDS_MAX, 5, 0]);
    }

    #[test]
    fn throttled_watchers_wake_together() {
        let period = Duration::from_millis(10);
        let tick = next_tick(Instant::now() + Duration::from_secs(3600), period);
        let after = |millis| next_tick(tick + Duration::from_millis(millis), period).duration_since(tick).as_millis();
        assert_eq!([0, 1, 9, 10, 25].map(after), [10, 10, 10, 20, 30]);
    }

    #[test]
    fn the_last_bookmark_comes_before_the_end() {
        let now = Instant::now();
        let next = |seconds| next_bookmark(now, now + Duration::from_secs(seconds)).map(|at| (at - now).as_secs());
        assert_eq!([300, 30, 2, 0].map(next), [Some(60), Some(28), None, None]);
    }
}
