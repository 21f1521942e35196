//! API Priority and Fairness: each request gets seats, waits in a queue, or is rejected.
//!
//! [`coracle_plan_flow`] makes the decisions. This module supplies the clock, the waiting tasks and the metrics.

mod dump;
mod reload;
mod series;

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock};
use std::time::{Duration, Instant};

use coracle_api_meta::Status;
use coracle_plan_flow::{Classified, Config, Drops, Flow, Load, Rejected, Request, Ticket, Work};
use coracle_tasks::Task;
use http::{HeaderName, HeaderValue, StatusCode, header};
use tokio::sync::oneshot;

use super::Ctx;
use crate::metrics::histogram::Text;
use crate::request::{Reply, reply};

pub(crate) use reload::{refresh, run_reconciler};

/// Upper limit on queueing time, whatever the request's timeout.
const WAIT_MAX: Duration = Duration::from_secs(60);

const FLOW_SCHEMA: HeaderName = HeaderName::from_static("x-kubernetes-pf-flowschema-uid");
const PRIORITY_LEVEL: HeaderName = HeaderName::from_static("x-kubernetes-pf-prioritylevel-uid");

/// Classifies requests and allocates seats to them.
pub(crate) struct FlowController {
    config: RwLock<Arc<Config>>,
    state: Mutex<State>,
    started: Instant,
}

struct State {
    flow: Flow,
    waiting: HashMap<u64, oneshot::Sender<Ticket>>,
    series: series::SeriesBySchema,
    drops: HashMap<Arc<str>, Drops>,
    /// Requests that were just dispatched. Empty between calls.
    dispatched: Vec<Ticket>,
    /// Whether a timer is running for seats that linger.
    timer_armed: bool,
}

/// The seats of an executing request, released on drop.
pub(crate) struct Seat {
    flow_control: Arc<FlowController>,
    ticket: Ticket,
}

impl Drop for Seat {
    fn drop(&mut self) {
        let now = self.flow_control.now();
        let mut state = self.flow_control.state();
        state.finish(&self.ticket, now);
        self.flow_control.arm_timer(&mut state, now);
    }
}

/// A queued request. Dropping it leaves the queue, or releases seats that were granted too late.
struct QueuedRequest<'a> {
    flow_control: &'a Arc<FlowController>,
    class: &'a Classified,
    work: Work,
    id: u64,
    receiver: oneshot::Receiver<Ticket>,
    timed_out: bool,
}

impl Drop for QueuedRequest<'_> {
    fn drop(&mut self) {
        let now = self.flow_control.now();
        let mut state = self.flow_control.state();
        if state.waiting.remove(&self.id).is_some() {
            state.flow.cancel(&self.class.schema.level, self.id, self.timed_out, now);
            state.series.of(&self.class.schema).gave_up(self.work, self.timed_out);
        } else if let Ok(ticket) = self.receiver.try_recv() {
            state.finish(&ticket, now);
        }
    }
}

impl State {
    /// Wakes the dispatched requests, and releases the seats of any that were cancelled.
    fn notify_dispatched(&mut self, now: Duration) {
        while let Some(ticket) = self.dispatched.pop() {
            self.series.named(&ticket.schema).start(&ticket);
            let Some(sender) = self.waiting.remove(&ticket.id) else {
                self.finish_without_notify(&ticket, now);
                continue;
            };
            if let Err(ticket) = sender.send(ticket) {
                self.finish_without_notify(&ticket, now);
            }
        }
    }

    fn finish_without_notify(&mut self, ticket: &Ticket, now: Duration) {
        self.series.named(&ticket.schema).finish(ticket, now);
        self.flow.finish(ticket, now, &mut self.dispatched);
    }

    fn finish(&mut self, ticket: &Ticket, now: Duration) {
        self.finish_without_notify(ticket, now);
        self.notify_dispatched(now);
    }
}

/// Returns the attributes that FlowSchemas match on.
fn request(ctx: &Ctx) -> Request<'_> {
    let info = &ctx.info;
    Request {
        user: &ctx.user,
        verb: &info.verb,
        is_resource: info.is_resource,
        path: &info.path,
        group: &info.group,
        resource: &info.resource,
        subresource: &info.subresource,
        namespace: &info.namespace,
    }
}

impl FlowController {
    pub(crate) fn new(seats: u32) -> Self {
        let config = Config::read(&[], &[]);
        let flow = Flow::new(&config, seats, Duration::ZERO);
        let state = State {
            flow,
            waiting: HashMap::new(),
            series: series::SeriesBySchema::default(),
            drops: HashMap::new(),
            dispatched: Vec::new(),
            timer_armed: false,
        };
        Self { config: RwLock::new(Arc::new(config)), state: Mutex::new(state), started: Instant::now() }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn now(&self) -> Duration {
        self.started.elapsed()
    }

    fn config(&self) -> Arc<Config> {
        Arc::clone(&self.config.read().unwrap_or_else(PoisonError::into_inner))
    }

    /// Applies a new configuration.
    fn configure(&self, config: Config) {
        let now = self.now();
        let mut guard = self.state();
        let state = &mut *guard;
        state.flow.configure(&config, now, &mut state.dispatched);
        state.notify_dispatched(now);
        *self.config.write().unwrap_or_else(PoisonError::into_inner) = Arc::new(config);
    }

    /// Drops what was counted for deleted FlowSchemas and priority levels.
    pub(super) fn forget_deleted(&self) {
        let config = self.config();
        let names = config.schemas.iter().map(|schema| &*schema.name).collect();
        let mut state = self.state();
        state.series.retain(&names);
        state.drops.retain(|level, _| config.levels.contains_key(level));
    }

    /// Returns the request's FlowSchema and priority level.
    pub(crate) fn classify(&self, ctx: &Ctx) -> Option<Classified> {
        self.config().classify(&request(ctx))
    }

    fn load(&self, ctx: &Ctx) -> Load {
        let info = &ctx.info;
        let query = &ctx.query;
        let resources = ctx.server.storage.resources();
        let Some(resource) = resources.find(&info.group, &info.version, &info.resource) else { return Load::default() };
        if !matches!(info.verb.as_str(), "list" | "watch") {
            let watches = ctx.registry.watches.count(&resource.collection, &info.namespace);
            return Load { watches, ..Load::default() };
        }
        let (objects, bytes) = ctx.server.store.local_size(&resource.collection);
        Load {
            objects,
            bytes,
            watches: 0,
            limit: usize::try_from(query.number("limit").unwrap_or(0)).unwrap_or(0),
            single: !info.name.is_empty(),
            sends_initial_events: matches!(query.get("resourceVersion"), "" | "0") || query.flag("sendInitialEvents"),
        }
    }

    /// Acquires seats, queueing for at most `wait_limit`. The error is the 429 response.
    pub(crate) async fn acquire(
        self: &Arc<Self>,
        ctx: &Ctx,
        class: &Classified,
        wait_limit: Duration,
    ) -> Result<Seat, Box<Reply>> {
        let queued = match self.arrive(ctx, class) {
            Ok(Arrived::Seated(seat)) => return Ok(seat),
            Ok(Arrived::Queued(queued)) => queued,
            Err(reason) => return Err(self.reject(ctx, class, reason)),
        };
        let started = self.now();
        let seat = Box::pin(self.wait(queued, wait_limit.min(WAIT_MAX))).await;
        ctx.record_wait(self.now().saturating_sub(started));
        match seat {
            Some(seat) => Ok(seat),
            None => Err(self.reject(ctx, class, Rejected::TimeOut)),
        }
    }

    fn arrive<'a>(self: &'a Arc<Self>, ctx: &Ctx, class: &'a Classified) -> Result<Arrived<'a>, Rejected> {
        let level = &class.schema.level;
        let exempt = &**level == "exempt";
        let load = if exempt { Load::default() } else { self.load(ctx) };
        let now = self.now();
        let mut guard = self.state();
        let state = &mut *guard;
        let work = if exempt { Work::ONE } else { Work::estimate(&request(ctx), || load, state.flow.seats_max(level)) };
        let series = state.series.of(&class.schema);
        series.estimated(work);
        let id = match state.flow.arrive(class, work, now, &mut state.dispatched) {
            Ok(id) => id,
            Err(reason) => {
                series.rejected(reason);
                state.notify_dispatched(now);
                return Err(reason);
            }
        };
        if let Some(position) = state.dispatched.iter().position(|ticket| ticket.id == id) {
            let ticket = state.dispatched.swap_remove(position);
            state.series.of(&class.schema).start_at_once(&ticket);
            state.notify_dispatched(now);
            return Ok(Arrived::Seated(Seat { flow_control: Arc::clone(self), ticket }));
        }
        series.queued(work);
        let (sender, receiver) = oneshot::channel();
        state.waiting.insert(id, sender);
        state.notify_dispatched(now);
        self.arm_timer(state, now);
        Ok(Arrived::Queued(QueuedRequest { flow_control: self, class, work, id, receiver, timed_out: false }))
    }

    async fn wait(self: &Arc<Self>, mut queued: QueuedRequest<'_>, wait_limit: Duration) -> Option<Seat> {
        match tokio::time::timeout(wait_limit, &mut queued.receiver).await {
            Ok(Ok(ticket)) => Some(Seat { flow_control: Arc::clone(self), ticket }),
            Ok(Err(_)) => None,
            Err(_) => {
                queued.timed_out = true;
                None
            }
        }
    }

    /// Starts a timer for seats that linger after a write, since no other event would dispatch the requests waiting for
    /// them.
    fn arm_timer(self: &Arc<Self>, state: &mut State, now: Duration) {
        let Some(due) = state.flow.due().filter(|_| !state.timer_armed) else { return };
        state.timer_armed = true;
        let flow_control = Arc::clone(self);
        Task::finite("flow control timer", async move {
            tokio::time::sleep(due.saturating_sub(now) + Duration::from_millis(1)).await;
            let now = flow_control.now();
            let mut guard = flow_control.state();
            let state = &mut *guard;
            state.timer_armed = false;
            state.flow.advance(now, &mut state.dispatched);
            state.notify_dispatched(now);
            flow_control.arm_timer(state, now);
        })
        .spawn();
    }

    /// Source: `tooManyRequests` of `k8s.io/apiserver/pkg/server/filters/priority-and-fairness.go`.
    fn reject(&self, ctx: &Ctx, class: &Classified, reason: Rejected) -> Box<Reply> {
        tracing::debug!(%reason, level = %class.schema.level, path = %ctx.info.path, "flow control rejected a request");
        ctx.server.requests.record_dropped(ctx);
        let second = self.now().as_secs();
        let after = self.state().drops.entry(Arc::clone(&class.schema.level)).or_default().add(second);
        let mut reply = reply::text(StatusCode::TOO_MANY_REQUESTS, "Too many requests, please try again later.\n");
        reply.headers_mut().insert(header::RETRY_AFTER, HeaderValue::from(after));
        reply.headers_mut().insert("x-content-type-options", HeaderValue::from_static("nosniff"));
        Box::new(reply)
    }

    pub(crate) fn render(&self, out: &mut Text) {
        let state = self.state();
        state.series.render(out, &state.flow);
    }

    /// Serves `/debug/api_priority_and_fairness/<name>`.
    pub(crate) fn dump(&self, name: &str) -> Result<Reply, Status> {
        let state = self.state();
        let text = match name {
            "dump_priority_levels" => dump::levels(&state.flow),
            "dump_queues" => dump::queues(&state.flow),
            "dump_requests" => dump::requests(&state.flow, self.started.elapsed()),
            _ => return Err(Status::no_such_path()),
        };
        Ok(reply::text(StatusCode::OK, text))
    }
}

enum Arrived<'a> {
    Seated(Seat),
    Queued(QueuedRequest<'a>),
}

/// Identifies the FlowSchema and priority level in response headers. UIDs are used because names may be sensitive.
pub(crate) fn add_headers(reply: &mut Reply, class: &Classified) {
    let headers = reply.headers_mut();
    let mut add = |name: HeaderName, uid: &str| {
        if let Ok(value) = HeaderValue::from_str(uid) {
            headers.insert(name, value);
        }
    };
    add(FLOW_SCHEMA, &class.schema.uid);
    add(PRIORITY_LEVEL, &class.schema.level_uid);
}
