//! The decisions of one candidate in a leader election, without IO.
//!
//! The times in a Lease are never compared with the local clock. A Lease expires when this candidate has seen it
//! unchanged for its duration, so clock skew between candidates does not matter.

use std::time::{Duration, Instant};

use jiff::Timestamp;
use k8s_openapi::api::coordination::v1::{Lease, LeaseSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{MicroTime, ObjectMeta};

use super::LeaderElection;

/// The largest multiple of the configured duration that a slow store leads to.
const STRETCH_MAX: u32 = 4;
/// A term must last for two requests in a row. This leaves room for them to get twice as slow.
const REQUESTS_PER_TERM: u32 = 4;

/// What a candidate does next.
#[derive(Debug, PartialEq)]
pub(super) enum Step {
    Create(Lease),
    Update(Lease),
    /// Another candidate holds the Lease.
    Wait {
        holder: String,
    },
}

pub(super) struct Candidate {
    pub config: LeaderElection,
    /// The Lease as last read or written, and when its spec was first seen.
    observed: Option<(Lease, Instant)>,
    /// The time of the slowest recent request.
    latency: Duration,
}

impl Candidate {
    pub fn new(config: LeaderElection) -> Self {
        Self { config, observed: None, latency: Duration::ZERO }
    }

    /// Records how long a request took. Earlier ones count less each time.
    pub fn observe_latency(&mut self, latency: Duration) {
        self.latency = latency.max(self.latency * 7 / 8);
    }

    /// Returns the multiple of the configured duration that the next write claims. It is 1 unless requests are slow.
    pub fn stretch(&self) -> u32 {
        let fits = |stretch: &u32| self.config.term() * *stretch >= self.latency * REQUESTS_PER_TERM;
        (1..STRETCH_MAX).find(fits).unwrap_or(STRETCH_MAX)
    }

    /// Records the stored Lease, or that there is none.
    pub fn observe(&mut self, lease: Option<Lease>, now: Instant) {
        let previous = self.observed.take();
        self.observed = lease.map(|lease| {
            let unchanged = previous.filter(|(previous, _)| previous.spec == lease.spec);
            (lease, unchanged.map_or(now, |(_, since)| since))
        });
    }

    /// The holder of the observed Lease; empty if there is none.
    pub fn holder(&self) -> &str {
        let spec = self.observed.as_ref().and_then(|(lease, _)| lease.spec.as_ref());
        spec.and_then(|spec| spec.holder_identity.as_deref()).unwrap_or_default()
    }

    pub fn is_holder(&self) -> bool {
        self.holder() == self.config.identity
    }

    pub fn plan(&self, now: Instant, wall_clock: Timestamp) -> Step {
        let duration = (self.config.lease_duration * self.stretch()).as_millis().div_ceil(1000);
        let mut spec = LeaseSpec {
            holder_identity: Some(self.config.identity.clone()),
            lease_duration_seconds: Some(i32::try_from(duration).unwrap_or(i32::MAX)),
            acquire_time: Some(MicroTime(wall_clock)),
            renew_time: Some(MicroTime(wall_clock)),
            lease_transitions: Some(0),
            ..LeaseSpec::default()
        };
        let Some((lease, since)) = &self.observed else {
            let name = Some(self.config.name.clone());
            let namespace = Some(self.config.namespace.clone());
            return Step::Create(Lease {
                metadata: ObjectMeta { name, namespace, ..Default::default() },
                spec: Some(spec),
            });
        };
        let old = lease.spec.clone().unwrap_or_default();
        let valid_for = Duration::from_secs(old.lease_duration_seconds.unwrap_or(0).try_into().unwrap_or(0));
        if self.is_holder() {
            (spec.acquire_time, spec.lease_transitions) = (old.acquire_time, old.lease_transitions);
        } else if self.holder().is_empty() || now >= *since + valid_for {
            spec.lease_transitions = Some(old.lease_transitions.unwrap_or(0).saturating_add(1));
        } else {
            return Step::Wait { holder: self.holder().to_owned() };
        }
        Step::Update(Lease { metadata: lease.metadata.clone(), spec: Some(spec) })
    }

    /// Returns the update that lets another candidate take over at once, if this one holds the Lease.
    pub fn plan_release(&self, wall_clock: Timestamp) -> Option<Lease> {
        let (lease, _) = self.observed.as_ref().filter(|_| self.is_holder())?;
        let spec = LeaseSpec {
            holder_identity: Some(String::new()),
            lease_duration_seconds: Some(1),
            acquire_time: Some(MicroTime(wall_clock)),
            renew_time: Some(MicroTime(wall_clock)),
            lease_transitions: lease.spec.as_ref().and_then(|spec| spec.lease_transitions),
            ..LeaseSpec::default()
        };
        Some(Lease { metadata: lease.metadata.clone(), spec: Some(spec) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn written(step: Step) -> Lease {
        match step {
            Step::Create(lease) | Step::Update(lease) => lease,
            Step::Wait { holder } => panic!("waits for {holder}"),
        }
    }

    #[test]
    fn takes_over_only_after_seeing_no_renewal_for_the_duration() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let clock = |seconds| Timestamp::from_second(seconds).expect("time");
        let [mut a, mut b] = ["a", "b"].map(|identity| Candidate::new(LeaderElection::new("lock", identity)));
        let created = written(a.plan(at(0), clock(0)));
        a.observe(Some(created.clone()), at(0));
        b.observe(Some(created), at(0));
        let renewed = written(a.plan(at(10), clock(10)));
        assert_eq!(renewed.spec.as_ref().and_then(|spec| spec.acquire_time.clone()), Some(MicroTime(clock(0))));
        b.observe(Some(renewed.clone()), at(10));
        b.observe(Some(renewed), at(24));
        // The clock of b is far ahead.
        assert_eq!(b.plan(at(24), clock(9000)), Step::Wait { holder: "a".into() });
        let spec = written(b.plan(at(25), clock(9001))).spec.expect("spec");
        assert_eq!((spec.holder_identity.as_deref(), spec.lease_transitions), (Some("b"), Some(1)));
        assert_eq!(b.plan_release(clock(9001)), None);
        b.observe(a.plan_release(clock(30)), at(30));
        assert!(matches!(b.plan(at(30), clock(9002)), Step::Update(_)));
    }
}
