//! Watches: the stored bytes of each change in a small frame, all changes that are ready in one piece.
//! Source: `k8s.io/apiserver/pkg/endpoints/handlers/watch.go`, KEP-3157 (WatchList), KEP-956 (bookmarks).

use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use coracle_api_meta::object::ObjectExt;
use coracle_api_meta::{Status, Value};
use coracle_client::BoxError;
use coracle_json::json;
use coracle_store::{Entry, Event, Revision, StoreError, Watch};
use http::header;
use http_body::Frame;
use http_body_util::{BodyExt, StreamBody};
use tokio::time::{Instant, Sleep};
use tokio_util::sync::WaitForCancellationFutureOwned;

use super::list_options::ListOptions;
use super::resources::{CRDS, Resource};
use super::selection::Selection;
use super::{Target, conversion, forms, objects, storage};
use crate::http::flow::Watched;
use crate::http::negotiate::{Accept, Encoding, Form, JSON};
use crate::http::{Ctx, Reply, reply};
use crate::server::Server;

const BOOKMARK_INTERVAL: Duration = Duration::from_secs(60);
/// The last bookmark comes so long before the end, for a client that goes on from there. Source: `nextBookmarkTime`.
const LAST_BOOKMARK_BEFORE_END: Duration = Duration::from_secs(2);
/// To tell one watcher of changes takes up to 20 us of CPU, however many they are. With this rest for each of them, a
/// crowd takes less than half a core.
const REST_PER_WATCHER: Duration = Duration::from_micros(50);
const REST_MAX: Duration = Duration::from_millis(20);
/// However long a client asks for.
const DURATION_SECONDS_MAX: u64 = 10 * 365 * 24 * 3600;
const CHUNK_BYTES: usize = 64 * 1024;
/// Around the object of an event, at most.
const FRAME_BYTES: usize = 40;
const INITIAL_EVENTS_END: &str = "k8s.io/initial-events-end";

/// What a watch shows first.
struct Start {
    /// Present objects, sent as ADDED.
    initial: Vec<Arc<Entry>>,
    after: Revision,
    /// A bookmark tells where the initial objects end.
    mark_end: bool,
}

struct Running {
    server: Arc<Server>,
    resource: Arc<Resource>,
    selection: Selection,
    accept: Accept,
    include: forms::Include,
    watch: Watch,
    initial: std::vec::IntoIter<Arc<Entry>>,
    mark_end: Option<Revision>,
    deadline: Instant,
    /// Rings for the next bookmark, or the end. As `stopping`, it is kept: to set both anew costs more than an event.
    alarm: Pin<Box<Sleep>>,
    stopping: Pin<Box<WaitForCancellationFutureOwned>>,
    columns_sent: bool,
    over: bool,
    /// Counts the watch while it runs.
    watched: Option<Watched>,
    pace: Pace,
    /// Tells of changed definitions, to watches of custom resources.
    definitions: Option<Definitions>,
}

type Definitions = tokio::sync::watch::Receiver<Revision>;

/// What became of the definition of a custom resource.
enum Defined {
    AsBefore,
    Otherwise,
    NoMore,
}

/// When a definition changed. Never without definitions to look after.
async fn changed(definitions: &mut Option<Definitions>) {
    if let Some(definitions) = definitions
        && definitions.changed().await.is_ok()
    {
        return;
    }
    std::future::pending().await
}

/// When a watch looks for changes again. The first ones after a quiet time go out at once; while changes follow each
/// other, each watcher of a crowd takes rests, and then sends what has gathered.
#[derive(Default)]
struct Pace {
    woken: Option<Instant>,
    rest_until: Option<Instant>,
}

impl Pace {
    fn woken(&mut self, now: Instant, watchers: usize) {
        let rest = REST_PER_WATCHER.saturating_mul(u32::try_from(watchers).unwrap_or(u32::MAX)).min(REST_MAX);
        let before = self.woken.replace(now);
        // Timers count in milliseconds.
        let busy = rest.as_millis() > 0 && before.is_some_and(|before| now.duration_since(before) < rest * 2);
        self.rest_until = busy.then(|| next_beat(now, rest));
    }

    /// Safe to cancel.
    async fn rest(&mut self) {
        if let Some(until) = self.rest_until {
            tokio::time::sleep_until(until).await;
            self.rest_until = None;
        }
    }
}

/// The next whole multiple of `period`, the same for all who ask: a crowd that wakes together is told in one write.
fn next_beat(now: Instant, period: Duration) -> Instant {
    static FIRST: OnceLock<Instant> = OnceLock::new();
    let since = now.duration_since(*FIRST.get_or_init(|| now));
    now + period - Duration::from_nanos_u128(since.as_nanos() % period.as_nanos())
}

/// Where a watch begins, or the Status of an ERROR event.
async fn start(ctx: &Ctx, target: &Target, selection: &Selection, options: &ListOptions) -> Result<Start, Status> {
    let wanted = options.revision.filter(|wanted| wanted.0 > 0);
    if options.send_initial != Some(true) {
        // One that is yet to come is waited for in silence, without an end.
        let after = match wanted {
            Some(wanted) => wanted,
            None => ctx.server.store.revision().await.map_err(|error| storage::failed(&error))?,
        };
        return Ok(Start { initial: Vec::new(), after, mark_end: false });
    }
    if let Some(wanted) = wanted {
        storage::reached(&ctx.server, wanted).await?;
    }
    let range = selection.range(&target.resource);
    let page = ctx.server.store.range(range).await.map_err(|error| storage::failed(&error))?;
    let mut initial = page.entries;
    conversion::warm(&ctx.server, &target.resource, &initial).await?;
    initial.retain(|entry| selection.holds(&target.resource, entry));
    Ok(Start { initial, after: page.revision, mark_end: options.bookmarks })
}

pub(crate) async fn watch(ctx: &Ctx, target: &Target) -> Result<Reply, Status> {
    let mut accept = ctx.accept_of(&target.resource)?;
    if accept.encoding == Encoding::Protobuf && !objects::has_protobuf(&target.resource, accept.form) {
        accept.encoding = Encoding::Json;
    }
    if accept.encoding == Encoding::Yaml {
        return Err(Status::not_acceptable(&["application/json", "application/vnd.kubernetes.protobuf;stream=watch"]));
    }
    let selection = Selection::read(target, &ctx.query, &ctx.info.name)?;
    let options = ListOptions::read(&ctx.query, true)?;
    let content_type =
        if accept.encoding == Encoding::Protobuf { "application/vnd.kubernetes.protobuf;stream=watch" } else { JSON };
    let include = if accept.form == Form::Table { forms::Include::read(ctx)? } else { forms::Include::Metadata };
    let started = match start(ctx, target, &selection, &options).await {
        Ok(start) => open(ctx, target, &selection, start),
        Err(status) => Err(status),
    };
    // Source: `newErrWatcher`: once a watch is understood, what is wrong with it is an event.
    let (watch, start) = match started {
        Ok(started) => started,
        Err(status) => {
            let mut event = Vec::new();
            frame(&mut event, accept.encoding, "ERROR", &status.to_vec().into());
            return Ok(reply::bytes(http::StatusCode::OK, content_type, event));
        }
    };
    let namespace = selection.prefix.split_once('/').map_or("", |(namespace, _)| namespace);
    // A watch of one object is woken by few writes.
    let counted = ctx.info.name.is_empty().then(|| ctx.server.gate.watched(&target.resource.collection, namespace));
    let mut definitions = target.resource.custom.is_some().then(|| ctx.server.store.changes(CRDS));
    // It may have changed since the resource was found.
    definitions.iter_mut().for_each(Definitions::mark_changed);
    let now = Instant::now();
    let deadline = now + time_max(ctx, &options);
    let bookmarks = next_bookmark(now, deadline).filter(|_| options.bookmarks);
    let running = Running {
        server: Arc::clone(&ctx.server),
        resource: Arc::clone(&target.resource),
        selection,
        include,
        accept,
        watch,
        mark_end: start.mark_end.then_some(start.after),
        initial: start.initial.into_iter(),
        deadline,
        alarm: Box::pin(tokio::time::sleep_until(bookmarks.unwrap_or(deadline))),
        stopping: Box::pin(ctx.server.stopping().clone().cancelled_owned()),
        columns_sent: false,
        over: false,
        watched: counted,
        pace: Pace::default(),
        definitions,
    };
    let stream = futures::stream::unfold(Box::new(running), |mut running| async move {
        let chunk = running.next().await?;
        Some((Ok::<_, BoxError>(Frame::data(chunk)), running))
    });
    let mut reply = Reply::new(StreamBody::new(stream).boxed_unsync());
    reply.headers_mut().insert(header::CONTENT_TYPE, http::HeaderValue::from_static(content_type));
    Ok(reply)
}

fn open(ctx: &Ctx, target: &Target, selection: &Selection, start: Start) -> Result<(Watch, Start), Status> {
    let watch = ctx.server.store.watch(&target.resource.collection, &selection.prefix, start.after);
    let watch = watch.map_err(|error| match error {
        StoreError::Compacted { requested, oldest } => too_old(requested, oldest),
        other => storage::failed(&other),
    })?;
    Ok((watch, start))
}

/// How long a watch goes on. A negative time is over at once, as upstream has it.
fn time_max(ctx: &Ctx, options: &ListOptions) -> Duration {
    match options.timeout_seconds.unwrap_or(0) {
        0 => ctx.server.config.options.min_request_timeout.mul_f64(1.0 + rand::random::<f64>()),
        seconds => Duration::from_secs(u64::try_from(seconds).unwrap_or(0).min(DURATION_SECONDS_MAX)),
    }
}

fn next_bookmark(now: Instant, deadline: Instant) -> Option<Instant> {
    let last = deadline.checked_sub(LAST_BOOKMARK_BEFORE_END)?;
    Some(last.min(now + BOOKMARK_INTERVAL)).filter(|at| *at > now)
}

fn too_old(requested: Revision, oldest: Revision) -> Status {
    Status::expired(format!("too old resource version: {requested} ({oldest})"))
}

impl Running {
    /// The next piece of the body, or `None` at the end.
    async fn next(&mut self) -> Option<Bytes> {
        if self.over {
            return None;
        }
        if let Some(chunk) = self.initial_chunk() {
            return Some(chunk);
        }
        loop {
            let changes = async {
                self.pace.rest().await;
                self.watch.next().await
            };
            let batch = tokio::select! {
                batch = changes => batch,
                () = &mut self.alarm => {
                    if Instant::now() >= self.deadline {
                        return None;
                    }
                    self.alarm.as_mut().reset(next_bookmark(Instant::now(), self.deadline).unwrap_or(self.deadline));
                    let chunk = self.catch_up(true).await;
                    if chunk.is_empty() {
                        continue;
                    }
                    return Some(chunk);
                }
                () = changed(&mut self.definitions) => match self.defined() {
                    Defined::AsBefore => continue,
                    Defined::Otherwise => return None,
                    Defined::NoMore => {
                        // The last objects were deleted before. When there is more to tell of, it is looked at again.
                        let rest = self.catch_up(false).await;
                        self.definitions.iter_mut().for_each(Definitions::mark_changed);
                        return (!rest.is_empty()).then_some(rest);
                    }
                },
                () = &mut self.stopping => return None,
            };
            // Clients go on by the new definition, from what they saw last.
            let is_late = self.definitions.as_ref().is_some_and(|own| own.has_changed().unwrap_or(false));
            if is_late && matches!(self.defined(), Defined::Otherwise) {
                return None;
            }
            self.pace.woken(Instant::now(), self.watched.as_ref().map_or(0, Watched::count));
            match batch {
                Ok(batch) => {
                    if let Err(status) = self.warm(&batch.events).await {
                        return Some(self.fail(&status));
                    }
                    let out = self.events(&batch.events);
                    if !out.is_empty() {
                        return Some(out.into());
                    }
                }
                Err(StoreError::Compacted { requested, oldest }) => {
                    return Some(self.fail(&too_old(requested, oldest)));
                }
                Err(error) => return Some(self.fail(&storage::failed(&error))),
            }
        }
    }

    /// Source: `crdHandler.tearDown`: watches do not outlive what they were made by.
    fn defined(&mut self) -> Defined {
        let own = &self.resource;
        let Some(before) = &own.custom else { return Defined::AsBefore };
        let Some(row) = self.server.resources().find(&own.group, &own.version, &own.plural) else {
            return Defined::NoMore;
        };
        if !row.custom.as_ref().is_some_and(|now| now.definition.serves_like(&before.definition)) {
            return Defined::Otherwise;
        }
        self.resource = row;
        Defined::AsBefore
    }

    fn initial_chunk(&mut self) -> Option<Bytes> {
        let mut out = Vec::new();
        while out.len() < CHUNK_BYTES {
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

    /// Those of the events that the client is to see, in their frames.
    fn events(&mut self, events: &[Arc<Event>]) -> Vec<u8> {
        let shown = || events.iter().filter_map(|event| event.entry.as_ref().or(event.prev.as_ref()));
        let sees_all = self.selection.is_everything();
        let bytes = if sees_all { shown().map(|entry| entry.value.len() + FRAME_BYTES).sum() } else { 0 };
        let mut out = Vec::with_capacity(bytes);
        let as_stored = self.accept.form == Form::Whole && self.resource.is_storage_form();
        for event in events {
            self.put_event(&mut out, event, as_stored);
        }
        out
    }

    fn put_event(&mut self, out: &mut Vec<u8>, event: &Event, as_stored: bool) {
        let resource = &self.resource;
        let is_selected = |entry: &&Entry| self.selection.holds(resource, entry);
        let (prev, entry) = (event.prev.as_deref().filter(is_selected), event.entry.as_deref().filter(is_selected));
        let (kind, value) = match (prev, entry) {
            (None, Some(entry)) => ("ADDED", storage::served_bytes(resource, entry)),
            (Some(_), Some(entry)) => ("MODIFIED", storage::served_bytes(resource, entry)),
            (Some(prev), None) => ("DELETED", storage::served_bytes_at(resource, prev, event.revision)),
            (None, None) => return,
        };
        let shared = as_stored && self.accept.encoding == Encoding::Protobuf;
        if !value.as_ref().is_ok_and(|value| shared && put_shared(out, event, kind, value)) {
            self.put(out, kind, value);
        }
    }

    /// Has custom resources converted where a webhook does that.
    async fn warm(&self, events: &[Arc<Event>]) -> Result<(), Status> {
        if self.resource.custom.is_none() {
            return Ok(());
        }
        let entries = events.iter().flat_map(|event| event.prev.iter().chain(&event.entry));
        let entries: Vec<Arc<Entry>> = entries.cloned().collect();
        conversion::warm(&self.server, &self.resource, &entries).await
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

    /// The object of an event as the client wants it.
    fn form(&mut self, served: Bytes) -> Result<Bytes, Status> {
        if self.accept.form == Form::Whole {
            return Ok(served);
        }
        let object = storage::parse(&served)?;
        let value = if self.accept.form == Form::PartialMetadata {
            forms::partial(&object, &self.accept)
        } else {
            let meta = json!({"resourceVersion": object.resource_version()});
            let columns = !std::mem::replace(&mut self.columns_sent, true);
            forms::table(&self.resource, &[object], meta, &self.accept, self.include, columns)
        };
        Ok(value.to_string().into())
    }

    /// What happened and was not sent yet, and a bookmark if that is wanted.
    async fn catch_up(&mut self, bookmark: bool) -> Bytes {
        match self.watch.now() {
            Ok(batch) => {
                if let Err(status) = self.warm(&batch.events).await {
                    return self.fail(&status);
                }
                let mut out = self.events(&batch.events);
                // A revision that is yet to come is no place to go on from.
                if bookmark && batch.revision <= self.server.store.local_revision() {
                    self.put_bookmark(&mut out, batch.revision, false);
                }
                out.into()
            }
            Err(StoreError::Compacted { requested, oldest }) => self.fail(&too_old(requested, oldest)),
            Err(error) => self.fail(&storage::failed(&error)),
        }
    }

    fn put_bookmark(&mut self, out: &mut Vec<u8>, revision: Revision, end: bool) {
        let mut metadata = json!({"resourceVersion": revision.to_string()});
        if end {
            metadata["annotations"] = json!({INITIAL_EVENTS_END: "true"});
        }
        let (kind, version) = match self.accept.form {
            Form::PartialMetadata => ("PartialObjectMetadata".to_owned(), forms::api_version(&self.accept)),
            _ => (self.resource.kind.clone(), self.resource.gvk().api_version()),
        };
        let mut object = json!({"kind": kind, "apiVersion": version, "metadata": metadata});
        if let (Form::Whole, Value::Object(blank)) = (self.accept.form, objects::blank(&self.resource)) {
            blank.into_iter().filter(|(field, _)| field != "metadata").for_each(|(field, value)| object[field] = value);
        }
        if self.accept.form == Form::Table {
            let meta = json!({"resourceVersion": revision.to_string()});
            // Where the initial objects end is told by metadata, even to who wants none.
            let needs_metadata = end && self.include == forms::Include::None;
            let include = if needs_metadata { forms::Include::Metadata } else { self.include };
            object = forms::table(&self.resource, &[object], meta, &self.accept, include, false);
        }
        frame(out, self.accept.encoding, "BOOKMARK", &object.to_string().into());
    }

    /// Ends the watch with an ERROR event.
    fn fail(&mut self, status: &Status) -> Bytes {
        self.over = true;
        let mut out = Vec::new();
        frame(&mut out, self.accept.encoding, "ERROR", &status.to_vec().into());
        out.into()
    }
}

/// An event as a protobuf frame, made once for all watchers that see it as the same kind of change.
struct Shared {
    kind: &'static str,
    frame: Vec<u8>,
}

/// False when the event has no such frame.
fn put_shared(out: &mut Vec<u8>, event: &Event, kind: &'static str, value: &Bytes) -> bool {
    let make = || {
        let mut frame = Vec::new();
        objects::protobuf_frame(&mut frame, kind, value);
        Arc::new(Shared { kind, frame }) as Arc<dyn std::any::Any + Send + Sync>
    };
    let shared = event.note.get_or_init(make).downcast_ref::<Shared>();
    let Some(shared) = shared.filter(|shared| shared.kind == kind && !shared.frame.is_empty()) else { return false };
    out.extend_from_slice(&shared.frame);
    true
}

fn frame(out: &mut Vec<u8>, encoding: Encoding, kind: &str, object: &Bytes) {
    if encoding == Encoding::Protobuf && super::objects::protobuf_frame(out, kind, object) {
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
    fn who_watches_in_a_crowd_rests_while_changes_follow_each_other() {
        let start = Instant::now();
        let at = |millis| start + Duration::from_millis(millis);
        let mut pace = Pace::default();
        let mut rests = |millis, watchers| {
            pace.woken(at(millis), watchers);
            pace.rest_until.map(|until| until.duration_since(at(millis)))
        };
        let up_to = |millis| move |rest: Duration| rest <= Duration::from_millis(millis);
        // Quiet, then a burst, then quiet again.
        let burst = [rests(0, 100), rests(1, 100), rests(6, 100), rests(99, 100)];
        assert_eq!(burst.map(|rest| rest.map(up_to(5))), [None, Some(true), Some(true), None]);
        // Few watchers are served at once, a very large crowd within reason.
        assert_eq!([rests(100, 10), rests(101, 100_000)].map(|rest| rest.map(up_to(20))), [None, Some(true)]);
    }

    #[test]
    fn a_crowd_wakes_together() {
        let period = Duration::from_millis(10);
        let beat = next_beat(Instant::now() + Duration::from_secs(3600), period);
        let after = |millis| next_beat(beat + Duration::from_millis(millis), period).duration_since(beat).as_millis();
        assert_eq!([0, 1, 9, 10, 25].map(after), [10, 10, 10, 20, 30]);
    }

    #[test]
    fn the_last_bookmark_comes_before_the_end() {
        let now = Instant::now();
        let next = |seconds| next_bookmark(now, now + Duration::from_secs(seconds)).map(|at| (at - now).as_secs());
        assert_eq!([300, 30, 2, 0].map(next), [Some(60), Some(28), None, None]);
    }
}
