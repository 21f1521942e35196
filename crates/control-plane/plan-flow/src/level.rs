//! The seats and queues of one priority level, with fair queuing over the non-empty queues.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use crate::config::{LevelSpec, Response};
use crate::demand::Demand;
use crate::flow::Rejected;
use crate::work::{SERVICE_TIME, Work};

/// A dispatched request. Pass it to [`crate::Flow::finish`] when it is done.
#[derive(Debug, Clone)]
pub struct Ticket {
    /// Unique among the requests of one [`crate::Flow`].
    pub id: u64,
    /// The name of the priority level.
    pub level: Arc<str>,
    /// The name of the FlowSchema that matched.
    pub schema: Arc<str>,
    /// The seats that the request takes.
    pub work: Work,
    /// When the request arrived, on the caller's monotonic clock.
    pub arrived: Duration,
    /// When it was dispatched, on the same clock.
    pub started: Duration,
    queue: Option<u32>,
    /// The level's virtual time at arrival.
    arrived_at: f64,
}

/// The requests of the flows that are sharded to one queue.
#[derive(Debug, Default)]
pub(crate) struct Queue {
    pub(crate) waiting: VecDeque<Ticket>,
    /// Total work of the queued requests, in seat-seconds.
    pub(crate) work: f64,
    seats_waiting: u32,
    pub(crate) executing: u32,
    pub(crate) seats: u32,
    /// The virtual start time of the next request.
    pub(crate) next: f64,
}

impl Queue {
    /// Clamps the virtual start time to the oldest request's arrival, so that an idle queue earns no credit.
    fn clamp_start(&mut self) {
        if let Some(oldest) = self.waiting.front() {
            self.next = self.next.max(oldest.arrived_at);
        }
    }

    fn is_empty(&self) -> bool {
        self.waiting.is_empty() && self.executing == 0 && self.seats == 0
    }

    fn is_active(&self) -> bool {
        !self.waiting.is_empty() || self.executing > 0
    }
}

pub(crate) struct Level {
    pub(crate) spec: LevelSpec,
    /// The nominal seats, and the bounds within which borrowing moves the limit.
    pub(crate) nominal: u32,
    pub(crate) min: u32,
    pub(crate) max: u32,
    /// The current concurrency limit.
    pub(crate) limit: u32,
    pub(crate) demand: Demand,
    /// The level was deleted and is draining its remaining requests.
    pub(crate) quiescing: bool,
    pub(crate) queues: BTreeMap<u32, Queue>,
    pub(crate) executing: u32,
    pub(crate) waiting: u32,
    pub(crate) seats: u32,
    pub(crate) seats_waiting: u32,
    pub(crate) dispatched: u64,
    pub(crate) rejected: u64,
    pub(crate) timed_out: u64,
    pub(crate) cancelled: u64,
    /// The queue served last; round-robin resumes after it.
    last_served: u32,
    enqueued: u64,
    /// Virtual time in seat-seconds, as of `synced`.
    virtual_time: f64,
    synced: Duration,
    /// Seats still occupied after their request finished, by release time and request ID.
    lingering: BTreeMap<(Duration, u64), (Option<u32>, u32)>,
}

/// Shuffle sharding: deals `hand` distinct numbers below `deck`, determined by `hash`.
fn deal(mut hash: u64, deck: u32, hand: u32) -> Vec<u32> {
    let mut dealt: Vec<u32> = Vec::with_capacity(hand as usize);
    for remaining in (deck - hand + 1..=deck).rev() {
        #[allow(clippy::cast_possible_truncation)]
        let mut card = (hash % u64::from(remaining)) as u32;
        hash /= u64::from(remaining);
        let mut sorted = dealt.clone();
        sorted.sort_unstable();
        for other in sorted {
            if card >= other {
                card += 1;
            }
        }
        dealt.push(card);
    }
    dealt
}

impl Level {
    pub(crate) fn new(spec: LevelSpec, now: Duration) -> Self {
        Self {
            spec,
            nominal: 0,
            min: 0,
            max: 0,
            limit: 0,
            demand: Demand::new(now),
            quiescing: false,
            queues: BTreeMap::new(),
            executing: 0,
            waiting: 0,
            seats: 0,
            seats_waiting: 0,
            dispatched: 0,
            rejected: 0,
            timed_out: 0,
            cancelled: 0,
            last_served: 0,
            enqueued: 0,
            virtual_time: 0.0,
            synced: now,
            lingering: BTreeMap::new(),
        }
    }

    pub(crate) fn is_idle(&self) -> bool {
        self.executing == 0 && self.waiting == 0 && self.lingering.is_empty()
    }

    /// Advances virtual time to `now`, at the rate at which each active queue could be served.
    pub(crate) fn sync(&mut self, now: Duration) {
        while let Some((&(until, id), _)) = self.lingering.first_key_value() {
            if until > now {
                break;
            }
            self.advance_virtual_time(until);
            if let Some((queue, seats)) = self.lingering.remove(&(until, id)) {
                self.release(queue, seats, until);
            }
        }
        self.advance_virtual_time(now);
    }

    fn advance_virtual_time(&mut self, now: Duration) {
        let elapsed = now.saturating_sub(self.synced).as_secs_f64();
        self.synced = self.synced.max(now);
        if elapsed == 0.0 || self.queues.is_empty() {
            return;
        }
        let mut active = 0_u32;
        let mut expected = 0_u32;
        for queue in self.queues.values() {
            expected = expected.saturating_add(queue.seats + queue.seats_waiting);
            active += u32::from(queue.is_active());
        }
        if active > 0 {
            self.virtual_time += elapsed * f64::from(expected.min(self.limit)) / f64::from(active);
        }
    }

    fn record_demand(&mut self, now: Duration) {
        self.demand.set(self.seats + self.seats_waiting, now);
    }

    fn release(&mut self, queue: Option<u32>, seats: u32, now: Duration) {
        self.seats -= seats;
        self.record_demand(now);
        let Some(index) = queue else { return };
        if let Some(queue) = self.queues.get_mut(&index) {
            queue.seats -= seats;
            if queue.is_empty() {
                self.queues.remove(&index);
            }
        }
    }

    fn has_capacity(&self, seats: u32) -> bool {
        if self.spec.response == Response::Exempt {
            return true;
        }
        if seats > self.limit { self.executing == 0 && self.limit > 0 } else { self.seats + seats <= self.limit }
    }

    /// Admits a request. Dispatched requests, possibly including this one, are appended to `out`.
    pub(crate) fn arrive(
        &mut self,
        ticket: Ticket,
        hash: u64,
        now: Duration,
        out: &mut Vec<Ticket>,
    ) -> Result<(), Rejected> {
        self.sync(now);
        let Response::Queue { queues, hand, length_max } = self.spec.response else {
            if !self.has_capacity(ticket.work.seats()) {
                self.rejected += 1;
                return Err(Rejected::ConcurrencyLimit);
            }
            self.start(ticket, now, out);
            return Ok(());
        };
        let index = self.choose_queue(hash, queues, hand);
        let virtual_time = self.virtual_time;
        let full = self.seats >= self.limit;
        let queue = self.queues.entry(index).or_default();
        if full && queue.waiting.len() >= length_max as usize {
            queue.clamp_start();
            self.rejected += 1;
            return Err(Rejected::QueueFull);
        }
        if !queue.is_active() {
            queue.next = virtual_time;
        }
        let seats = ticket.work.seats();
        queue.work += ticket.work.total();
        queue.seats_waiting += seats;
        queue.waiting.push_back(Ticket { queue: Some(index), arrived_at: virtual_time, ..ticket });
        queue.clamp_start();
        self.waiting += 1;
        self.seats_waiting += seats;
        self.record_demand(now);
        self.dispatch(now, out);
        Ok(())
    }

    /// Returns the least loaded queue in the flow's hand.
    fn choose_queue(&mut self, hash: u64, queues: u32, hand: u32) -> u32 {
        let hand = deal(hash, queues, hand.min(queues));
        #[allow(clippy::cast_possible_truncation)]
        let offset = (self.enqueued % hand.len() as u64) as usize;
        self.enqueued = self.enqueued.wrapping_add(1);
        let work = |index: &u32| self.queues.get(index).map_or(0.0, |queue| queue.work);
        let rotation = hand[offset..].iter().chain(&hand[..offset]);
        rotation.min_by(|a, b| work(a).total_cmp(&work(b))).copied().unwrap_or_default()
    }

    /// Dispatches requests until no seat is free or no request is queued.
    pub(crate) fn dispatch(&mut self, now: Duration, out: &mut Vec<Ticket>) {
        while self.waiting > 0 && self.seats < self.limit {
            let Some(index) = self.next_queue() else { return };
            let head = self.queues.get(&index).and_then(|queue| queue.waiting.front());
            if !head.is_some_and(|oldest| self.has_capacity(oldest.work.seats())) {
                return;
            }
            self.last_served = index;
            let Some(queue) = self.queues.get_mut(&index) else { return };
            let Some(mut ticket) = queue.waiting.pop_front() else { return };
            let seats = ticket.work.seats();
            queue.work = if queue.waiting.is_empty() { 0.0 } else { queue.work - ticket.work.total() };
            queue.seats_waiting -= seats;
            ticket.work.cap_final_seats(self.limit);
            queue.next += ticket.work.total();
            queue.executing += 1;
            queue.seats += ticket.work.seats();
            queue.clamp_start();
            self.waiting -= 1;
            self.seats_waiting -= seats;
            self.start(ticket, now, out);
        }
    }

    /// Returns the queue whose oldest request has the earliest virtual finish time, breaking ties round-robin.
    fn next_queue(&self) -> Option<u32> {
        let after = self.queues.range(self.last_served.saturating_add(1)..);
        let rotation = after.chain(self.queues.range(..=self.last_served));
        let finish_times = rotation.filter_map(|(index, queue)| {
            let oldest = queue.waiting.front()?;
            Some((*index, queue.next + oldest.work.total()))
        });
        finish_times.min_by(|a, b| a.1.total_cmp(&b.1)).map(|(index, _)| index)
    }

    fn start(&mut self, ticket: Ticket, now: Duration, out: &mut Vec<Ticket>) {
        self.executing += 1;
        self.seats += ticket.work.seats();
        self.dispatched += 1;
        self.record_demand(now);
        out.push(Ticket { started: now, ..ticket });
    }

    /// Finishes a request. Its seats are released now or after its additional latency.
    pub(crate) fn finish(&mut self, ticket: &Ticket, now: Duration, out: &mut Vec<Ticket>) {
        self.sync(now);
        self.executing -= 1;
        if let Some(queue) = ticket.queue.and_then(|index| self.queues.get_mut(&index)) {
            queue.executing -= 1;
            let elapsed = now.saturating_sub(ticket.started).as_secs_f64();
            // Correct the estimated service time that was charged at dispatch.
            queue.next -= f64::from(ticket.work.initial_seats) * (SERVICE_TIME.as_secs_f64() - elapsed);
            queue.clamp_start();
        }
        let seats = ticket.work.seats();
        if ticket.work.linger.is_zero() {
            self.release(ticket.queue, seats, now);
        } else {
            self.lingering.insert((now + ticket.work.linger, ticket.id), (ticket.queue, seats));
        }
        self.dispatch(now, out);
    }

    /// Removes a queued request. Returns false if it is not queued.
    pub(crate) fn cancel(&mut self, id: u64, timed_out: bool, now: Duration) -> bool {
        self.sync(now);
        let found = self
            .queues
            .iter()
            .find_map(|(index, queue)| Some((*index, queue.waiting.iter().position(|ticket| ticket.id == id)?)));
        let Some((index, position)) = found else { return false };
        let Some(queue) = self.queues.get_mut(&index) else { return false };
        let Some(ticket) = queue.waiting.remove(position) else { return false };
        let seats = ticket.work.seats();
        queue.work = if queue.waiting.is_empty() { 0.0 } else { queue.work - ticket.work.total() };
        queue.seats_waiting -= seats;
        queue.clamp_start();
        if queue.is_empty() {
            self.queues.remove(&index);
        }
        self.waiting -= 1;
        self.seats_waiting -= seats;
        self.rejected += u64::from(timed_out);
        self.timed_out += u64::from(timed_out);
        self.cancelled += 1;
        self.record_demand(now);
        true
    }

    /// Returns when the next lingering seats are released.
    pub(crate) fn due(&self) -> Option<Duration> {
        self.lingering.first_key_value().map(|((until, _), _)| *until)
    }

    pub(crate) fn ticket(id: u64, level: Arc<str>, schema: Arc<str>, work: Work, now: Duration) -> Ticket {
        Ticket { id, level, schema, work, arrived: now, started: now, queue: None, arrived_at: 0.0 }
    }
}

impl Ticket {
    /// Returns the number of the request's queue, or `None` if its level does not queue.
    #[must_use]
    pub fn queue(&self) -> Option<u32> {
        self.queue
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deals_distinct_queues() {
        for hash in 0..1000_u64 {
            let mut hand = deal(hash.wrapping_mul(0x9e37_79b9_7f4a_7c15), 16, 4);
            hand.sort_unstable();
            hand.dedup();
            assert!(hand.len() == 4 && hand[3] < 16, "{hand:?}");
        }
        assert_eq!(deal(0, 3, 3).len(), 3);
    }
}
