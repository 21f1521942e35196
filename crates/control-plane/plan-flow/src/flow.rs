//! The set of priority levels: divides the server's seats among them and lets them borrow from each other.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use crate::classify::Classified;
use crate::config::{Config, Response};
use crate::level::{Level, Ticket};
use crate::share::{Allocation, divide};
use crate::work::Work;

/// How often seats are redistributed. Source: `borrowingAdjustmentPeriod`.
const ADJUST_PERIOD: Duration = Duration::from_secs(10);
/// Maximum fraction of a level's seats for one request. Source: `priorityLevelMaxSeatsPercent`.
const REQUEST_SHARE_MAX: f64 = 0.15;

/// Why a request was rejected. Displays as the `reason` label of the metrics.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Rejected {
    /// No seat was free, and the level does not queue.
    ConcurrencyLimit,
    /// The request's queue was at its length limit.
    QueueFull,
    /// The request waited too long in its queue.
    TimeOut,
}

impl fmt::Display for Rejected {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::ConcurrencyLimit => "concurrency-limit",
            Self::QueueFull => "queue-full",
            Self::TimeOut => "time-out",
        })
    }
}

/// The state of API Priority and Fairness. `now` arguments are monotonic times since an arbitrary start.
pub struct Flow {
    levels: BTreeMap<Arc<str>, Level>,
    seats: u32,
    next_id: u64,
    adjusted: Duration,
    /// The factor by which the last redistribution scaled the levels' targets.
    pub fair_fraction: f64,
}

/// The limits and statistics of a level.
#[derive(Debug, Clone, PartialEq)]
pub struct LevelReport {
    /// The name of the priority level.
    pub name: Arc<str>,
    /// The seats that the level's shares entitle it to.
    pub nominal: u32,
    /// The seats that remain if it lends all it may.
    pub lower: u32,
    /// The seats that it has if it borrows all it may.
    pub upper: u32,
    /// The seats that it has now.
    pub limit: u32,
    /// The level was deleted, and goes away once it is idle.
    pub quiescing: bool,
    /// What it is serving now, and has served.
    pub counts: Counts,
    /// The seats that requests want now.
    pub demand: f64,
    /// The peak demand for seats in the last period.
    pub demand_high: u32,
    /// The demand over several periods, which borrowing aims to meet.
    pub demand_smoothed: f64,
    /// The number of queues with waiting or executing requests.
    pub active_queues: usize,
}

/// Request and seat counters of a level.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Counts {
    /// Requests that are being served.
    pub executing: u32,
    /// Requests that are queued.
    pub waiting: u32,
    /// Seats that are occupied.
    pub seats: u32,
    /// Seats that the queued requests need.
    pub seats_waiting: u32,
    /// Requests that got their seats, in total.
    pub dispatched: u64,
    /// Requests that were rejected, in total, including those that timed out.
    pub rejected: u64,
    /// Requests that waited too long, in total.
    pub timed_out: u64,
    /// Requests that left their queue without being served, in total, including those that timed out.
    pub cancelled: u64,
}

/// The state of a non-empty queue.
#[derive(Debug, Clone, PartialEq)]
pub struct QueueReport {
    /// The name of the priority level.
    pub level: Arc<str>,
    /// The queue's number within its level.
    pub index: u32,
    /// Requests that are queued.
    pub waiting: usize,
    /// Requests from this queue that are being served.
    pub executing: u32,
    /// Seats that are occupied.
    pub seats: u32,
    /// The virtual start time of the next request.
    pub next: f64,
    /// The total work of the queued requests, in seat-seconds.
    pub work: f64,
}

/// A queued request.
#[derive(Debug, Clone)]
pub struct WaitingReport {
    /// Its place in its queue, where 0 is next.
    pub position: usize,
    /// The request.
    pub ticket: Ticket,
}

fn percent(total: u32, percent: u32) -> u32 {
    let part = (u64::from(total) * u64::from(percent) + 50) / 100;
    u32::try_from(part).unwrap_or(u32::MAX)
}

#[allow(clippy::cast_possible_truncation, clippy::cast_sign_loss)]
fn rounded(number: f64) -> u32 {
    number.round() as u32
}

impl Flow {
    /// `seats` is the server's concurrency limit. Source: the sum of `--max-requests-inflight` and
    /// `--max-mutating-requests-inflight`.
    #[must_use]
    pub fn new(config: &Config, seats: u32, now: Duration) -> Self {
        let mut flow = Self { levels: BTreeMap::new(), seats, next_id: 0, adjusted: now, fair_fraction: 0.0 };
        flow.configure(config, now, &mut Vec::new());
        flow
    }

    /// Applies a new configuration. Requests dispatched as a result are appended to `out`.
    pub fn configure(&mut self, config: &Config, now: Duration, out: &mut Vec<Ticket>) {
        self.levels.retain(|name, level| config.levels.contains_key(name) || !level.is_idle());
        for (name, level) in &mut self.levels {
            level.quiescing = !config.levels.contains_key(name);
        }
        for (name, spec) in &config.levels {
            match self.levels.get_mut(name) {
                Some(level) => level.spec = spec.clone(),
                None => {
                    let mut level = Level::new(spec.clone(), now);
                    level.limit = u32::MAX;
                    self.levels.insert(Arc::clone(name), level);
                }
            }
        }
        let shares: u64 = self.levels.values().map(|level| u64::from(level.spec.shares)).sum();
        let seats = self.seats;
        for level in self.levels.values_mut() {
            let part = (u64::from(seats) * u64::from(level.spec.shares)).div_ceil(shares.max(1));
            level.nominal = u32::try_from(part).unwrap_or(seats);
            level.min = level.nominal - percent(level.nominal, level.spec.lendable_percent);
            let borrows =
                level.spec.borrowing_percent.map_or(seats, |limit_percent| percent(level.nominal, limit_percent));
            level.max = level.nominal.saturating_add(borrows);
            if level.limit == u32::MAX {
                level.limit = level.nominal - (level.nominal - level.min) / 2;
            }
        }
        self.adjust(now, out);
    }

    /// Redistributes seats according to recent demand.
    fn adjust(&mut self, now: Duration, out: &mut Vec<Ticket>) {
        let periods = now.saturating_sub(self.adjusted).as_secs() / ADJUST_PERIOD.as_secs();
        self.adjusted = now;
        let total: u32 = self.levels.values().map(|level| level.nominal).sum();
        let mut remaining = i64::from(total);
        let mut allocations = Vec::new();
        let mut lows = 0_i64;
        let mut floors = 0_i64;
        for level in self.levels.values_mut() {
            level.demand.close(i32::try_from(periods).unwrap_or(i32::MAX), now);
            if level.spec.response == Response::Exempt {
                remaining -= i64::from(level.min.max(level.demand.high));
                continue;
            }
            let low = level.min.max(level.nominal.min(level.demand.high));
            let low_seats = f64::from(low);
            let high = f64::from(level.max);
            allocations.push(Allocation { target: low_seats.max(level.demand.smoothed), low: low_seats, high });
            lows += i64::from(low);
            floors += i64::from(level.min);
        }
        let (shares, fraction) =
            if remaining > lows { divide(f64::from(total), &allocations) } else { (Vec::new(), 0.0) };
        self.fair_fraction = fraction;
        #[allow(clippy::cast_precision_loss)]
        let fill_ratio =
            if lows > floors { ((remaining - floors).max(0) as f64 / (lows - floors) as f64).min(1.0) } else { 0.0 };
        let mut shares = shares.into_iter();
        for (allocation, level) in allocations.iter().zip(self.levels.values_mut().filter(|level| !level.is_exempt())) {
            level.limit = match shares.next() {
                Some(share) => rounded(share),
                None => level.min + rounded((allocation.low - f64::from(level.min)) * fill_ratio),
            };
            level.sync(now);
            level.dispatch(now, out);
        }
        for level in self.levels.values_mut().filter(|level| level.is_exempt()) {
            level.limit = level.min.max(level.demand.high);
        }
    }

    fn adjust_if_due(&mut self, now: Duration, out: &mut Vec<Ticket>) {
        if now.saturating_sub(self.adjusted) >= ADJUST_PERIOD {
            self.adjust(now, out);
        }
    }

    /// Returns the maximum seats for one request of the level, or 0 if the level sets no limit.
    #[must_use]
    pub fn seats_max(&self, level: &str) -> u32 {
        let Some(level) = self.levels.get(level) else { return 0 };
        let Response::Queue { hand, .. } = level.spec.response else { return 0 };
        let part = rounded((f64::from(level.nominal) * REQUEST_SHARE_MAX).ceil());
        part.min(level.nominal / hand.max(1)).max(1)
    }

    /// Admits a request and returns its ID, unless it is rejected immediately. The request may run once its ticket
    /// appears in `out`, which also receives any other requests dispatched.
    pub fn arrive(
        &mut self,
        class: &Classified,
        work: Work,
        now: Duration,
        out: &mut Vec<Ticket>,
    ) -> Result<u64, Rejected> {
        self.adjust_if_due(now, out);
        let id = self.next_id;
        self.next_id += 1;
        let name = &class.schema.level;
        let ticket = Level::ticket(id, Arc::clone(name), Arc::clone(&class.schema.name), work, now);
        match self.levels.get_mut(name) {
            Some(level) => level.arrive(ticket, class.hash, now, out).map(|()| id),
            None => Err(Rejected::ConcurrencyLimit),
        }
    }

    /// Releases the seats of a finished request.
    pub fn finish(&mut self, ticket: &Ticket, now: Duration, out: &mut Vec<Ticket>) {
        let Some(level) = self.levels.get_mut(&ticket.level) else { return };
        level.finish(ticket, now, out);
        if level.quiescing && level.is_idle() {
            self.levels.remove(&ticket.level);
        }
        self.adjust_if_due(now, out);
    }

    /// Removes a queued request that timed out or was cancelled. Returns false if it is not queued.
    pub fn cancel(&mut self, level: &str, id: u64, timed_out: bool, now: Duration) -> bool {
        self.levels.get_mut(level).is_some_and(|level| level.cancel(id, timed_out, now))
    }

    /// Dispatches requests to seats whose additional latency has elapsed.
    pub fn advance(&mut self, now: Duration, out: &mut Vec<Ticket>) {
        for level in self.levels.values_mut() {
            level.sync(now);
            level.dispatch(now, out);
        }
    }

    /// Returns when [`Flow::advance`] should next be called for queued requests.
    #[must_use]
    pub fn due(&self) -> Option<Duration> {
        self.levels.values().filter(|level| level.waiting > 0).filter_map(Level::due).min()
    }

    /// Reports every level, in the order of their names.
    #[must_use]
    pub fn levels(&self) -> Vec<LevelReport> {
        let report = |(name, level): (&Arc<str>, &Level)| LevelReport {
            name: Arc::clone(name),
            nominal: level.nominal,
            lower: level.min,
            upper: level.max,
            limit: level.limit,
            quiescing: level.quiescing,
            counts: Counts {
                executing: level.executing,
                waiting: level.waiting,
                seats: level.seats,
                seats_waiting: level.seats_waiting,
                dispatched: level.dispatched,
                rejected: level.rejected,
                timed_out: level.timed_out,
                cancelled: level.cancelled,
            },
            demand: level.demand.current(),
            demand_high: level.demand.high,
            demand_smoothed: level.demand.smoothed,
            active_queues: level.queues.values().filter(|queue| !queue.waiting.is_empty()).count(),
        };
        self.levels.iter().map(report).collect()
    }

    /// Reports the queues that are in use, by level.
    #[must_use]
    pub fn queues(&self) -> Vec<QueueReport> {
        let levels = self.levels.iter();
        let queues =
            levels.flat_map(|(name, level)| level.queues.iter().map(move |(index, queue)| (name, index, queue)));
        let report = |(name, index, queue): (&Arc<str>, &u32, &crate::level::Queue)| QueueReport {
            level: Arc::clone(name),
            index: *index,
            waiting: queue.waiting.len(),
            executing: queue.executing,
            seats: queue.seats,
            next: queue.next,
            work: queue.work,
        };
        queues.map(report).collect()
    }

    /// Reports every queued request, by level and queue.
    #[must_use]
    pub fn waiting(&self) -> Vec<WaitingReport> {
        let queues = self.levels.values().flat_map(|level| level.queues.values());
        let reports = |queue: &crate::level::Queue| -> Vec<WaitingReport> {
            let tickets = queue.waiting.iter().enumerate();
            tickets.map(|(position, ticket)| WaitingReport { position, ticket: ticket.clone() }).collect()
        };
        queues.flat_map(reports).collect()
    }
}

impl Level {
    fn is_exempt(&self) -> bool {
        self.spec.response == Response::Exempt
    }
}
