//! Work estimation: the seats that a request occupies while it runs, and afterwards for the watch events it causes.
//! Source: `k8s.io/apiserver/pkg/util/flowcontrol/request`.

use std::time::Duration;

use crate::classify::Request;

/// Bytes of a list response per seat.
const BYTES_PER_SEAT: usize = 100_000;
/// Maximum memory that a list uses, because the response is streamed.
const LIST_BYTES_MAX: usize = 1_000_000;
const LIST_SEATS_MAX: u32 = 100;
const MUTATING_SEATS_MAX: u32 = 10;
const WATCHES_PER_SEAT: usize = 10;
/// Time that one seat spends on the watch events of a write.
const EVENT_TIME: Duration = Duration::from_millis(5);
/// The estimated duration of a request. Source: `estimatedServiceDuration`.
pub(crate) const SERVICE_TIME: Duration = Duration::from_millis(3);

/// Statistics of the collection that a request targets, and the request's list options.
#[derive(Debug, Clone, Copy, Default)]
pub struct Load {
    /// The number of stored objects.
    pub objects: usize,
    /// Their total size.
    pub bytes: usize,
    /// Number of watches that a change to one object may notify.
    pub watches: usize,
    /// The page size of a list; 0 means no limit.
    pub limit: usize,
    /// The list selects a single object.
    pub single: bool,
    /// The watch starts by sending the existing objects.
    pub sends_initial_events: bool,
}

/// The estimated cost of a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Work {
    /// The seats occupied while the request runs.
    pub initial_seats: u32,
    /// The seats occupied afterwards, while its watch events are sent.
    pub final_seats: u32,
    /// How long the final seats stay occupied (upstream's additional latency).
    pub linger: Duration,
}

impl Work {
    /// The least that a request costs: one seat, while it runs.
    pub const ONE: Self = Self { initial_seats: 1, final_seats: 0, linger: Duration::ZERO };

    /// Estimates the cost of a request. `seats_max` is the level's limit per request, or 0 for none.
    #[must_use]
    pub fn estimate(request: &Request<'_>, load: impl FnOnce() -> Load, seats_max: u32) -> Self {
        if !request.is_resource {
            return Self::ONE;
        }
        match request.verb {
            "list" | "watch" => list(request.verb, load(), bound(seats_max, LIST_SEATS_MAX)),
            "create" if request.resource == "serviceaccounts" && request.subresource == "token" => Self::ONE,
            "create" | "update" | "patch" | "delete" => write(load().watches, bound(seats_max, MUTATING_SEATS_MAX)),
            _ => Self::ONE,
        }
    }

    pub(crate) fn seats(&self) -> u32 {
        self.initial_seats.max(self.final_seats)
    }

    /// Returns the total work in seat-seconds.
    pub(crate) fn total(&self) -> f64 {
        f64::from(self.initial_seats) * SERVICE_TIME.as_secs_f64()
            + f64::from(self.final_seats) * self.linger.as_secs_f64()
    }

    /// Caps the final seats at `seats` and extends their duration, keeping the total work the same.
    pub(crate) fn cap_final_seats(&mut self, seats: u32) {
        if self.final_seats > seats && seats > 0 {
            self.linger = self.linger.mul_f64(f64::from(self.final_seats) / f64::from(seats));
            self.final_seats = seats;
        }
    }
}

fn bound(level: u32, default_max: u32) -> u32 {
    if level == 0 { default_max } else { level.min(default_max) }
}

fn list(verb: &str, load: Load, seats_max: u32) -> Work {
    if verb == "watch" && !load.sends_initial_events {
        return Work::ONE;
    }
    let object_bytes = load.bytes.checked_div(load.objects).unwrap_or(0);
    let count = match (load.single, load.limit) {
        (true, _) => 1,
        (false, 0) => load.objects,
        (false, limit) => limit.min(load.objects),
    };
    let bytes = count.saturating_mul(object_bytes).min(LIST_BYTES_MAX);
    let seats = u32::try_from(bytes.div_ceil(BYTES_PER_SEAT)).unwrap_or(seats_max);
    Work { initial_seats: seats.clamp(1, seats_max.max(1)), ..Work::ONE }
}

fn write(watches: usize, seats_max: u32) -> Work {
    if watches < WATCHES_PER_SEAT {
        return Work::ONE;
    }
    let seats = u32::try_from(watches.div_ceil(WATCHES_PER_SEAT)).unwrap_or(u32::MAX);
    let mut work = Work { initial_seats: 1, final_seats: seats, linger: EVENT_TIME };
    work.cap_final_seats(seats_max);
    work
}

#[cfg(test)]
mod tests {
    use super::*;
    use coracle_api_meta::UserInfo;

    fn check(verb: &str, load: Load, seats_max: u32, expected: (u32, u32, u64)) {
        let user = UserInfo::anonymous();
        let request = Request {
            user: &user,
            verb,
            is_resource: true,
            path: "",
            group: "",
            resource: "pods",
            subresource: "",
            namespace: "",
        };
        let work = Work::estimate(&request, || load, seats_max);
        let linger = u64::try_from(work.linger.as_millis()).expect("small");
        assert_eq!((work.initial_seats, work.final_seats, linger), expected, "{verb} {load:?}");
    }

    #[test]
    fn estimates_lists_and_writes() {
        let pods = Load { objects: 2000, bytes: 2000 * 4500, ..Load::default() };
        check("get", pods, 0, (1, 0, 0));
        check("list", pods, 0, (10, 0, 0));
        check("list", pods, 6, (6, 0, 0));
        check("list", Load { limit: 100, ..pods }, 0, (5, 0, 0));
        check("list", Load { single: true, ..pods }, 0, (1, 0, 0));
        check("list", Load::default(), 0, (1, 0, 0));
        check("watch", pods, 0, (1, 0, 0));
        check("watch", Load { sends_initial_events: true, ..pods }, 0, (10, 0, 0));
        check("create", Load { watches: 9, ..pods }, 0, (1, 0, 0));
        check("create", Load { watches: 25, ..pods }, 0, (1, 3, 5));
        check("update", Load { watches: 1000, ..pods }, 0, (1, 10, 50));
    }
}
