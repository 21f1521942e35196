//! What one control plane knows about the Lease of the virtual IP, and what follows from that. It does no IO.

use coracle_api_types::Object as _;
use coracle_api_types::k8s_openapi::api::coordination::v1::{Lease, LeaseSpec};
use coracle_api_types::k8s_openapi::apimachinery::pkg::apis::meta::v1::{MicroTime, ObjectMeta};
use jiff::Timestamp;
use tokio::time::Instant;

use super::{LEASE, LEASE_DURATION};

/// What a control plane does with the Lease.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Step {
    /// Creates, takes or renews it.
    Write,
    /// Takes it at this time, unless an API server is ready at the address.
    Challenge(Instant),
    Wait,
}

pub(super) struct Claim {
    identity: String,
    /// The newest version that was seen anywhere, and since when.
    lease: Option<(Lease, Instant)>,
    /// When this process last wrote the Lease, if the address has been its own ever since.
    confirmed: Option<Instant>,
}

impl Claim {
    pub fn new(identity: &str) -> Self {
        Self { identity: identity.to_owned(), lease: None, confirmed: None }
    }

    /// Records a version of the Lease, unless a later one is known.
    pub fn observe(&mut self, lease: &Lease, now: Instant) {
        let version = |lease: &Lease| lease.resource_version().parse::<u64>().unwrap_or(0);
        if self.lease.as_ref().is_none_or(|(known, _)| version(known) < version(lease)) {
            self.lease = Some((lease.clone(), now));
            self.confirmed = self.confirmed.filter(|_| self.holder() == self.identity);
        }
    }

    /// Records the response to this control plane's write.
    pub fn confirm(&mut self, lease: &Lease, now: Instant) {
        self.observe(lease, now);
        self.confirmed = (self.holder() == self.identity).then_some(now);
    }

    /// Records what a consistent read found, which counts even if it is missing or has a lower version.
    pub fn replace(&mut self, lease: Option<&Lease>, now: Instant) {
        if self.lease.as_ref().map(|(known, _)| known.resource_version()) != lease.map(Lease::resource_version) {
            self.lease = lease.map(|lease| (lease.clone(), now));
            self.confirmed = self.confirmed.filter(|_| lease.is_none() || self.holder() == self.identity);
        }
    }

    /// Gives up the address until the next confirmed write.
    pub fn lapse(&mut self) {
        self.confirmed = None;
    }

    /// Returns whether this machine should have the address. No timeout ends that, only the sight of another holder.
    pub fn holds(&self) -> bool {
        self.confirmed.is_some()
    }

    /// Returns whether it holds the address although another control plane may have taken the Lease.
    pub fn is_in_doubt(&self, now: Instant) -> bool {
        self.confirmed.is_some_and(|confirmed| now >= confirmed + LEASE_DURATION)
    }

    /// Empty if there is none.
    pub fn holder(&self) -> &str {
        let spec = self.lease.as_ref().and_then(|(lease, _)| lease.spec.as_ref());
        spec.and_then(|spec| spec.holder_identity.as_deref()).unwrap_or_default()
    }

    pub fn is_holder(&self) -> bool {
        self.holder() == self.identity
    }

    pub fn plan(&self, now: Instant) -> Step {
        match &self.lease {
            Some((_, since)) if !self.holder().is_empty() && !self.is_holder() => {
                // The probe runs during the second half, so that it does not delay a takeover.
                if now >= *since + LEASE_DURATION / 2 { Step::Challenge(*since + LEASE_DURATION) } else { Step::Wait }
            }
            _ => Step::Write,
        }
    }

    /// Returns the Lease with this control plane as its holder, or with none. It is conditional on the known version.
    pub fn next(&self, is_held: bool, wall_clock: Timestamp) -> Lease {
        let known = self.lease.as_ref().map(|(lease, _)| lease);
        let old = known.and_then(|lease| lease.spec.clone()).unwrap_or_default();
        let is_transition = known.is_some() && !self.is_holder();
        let spec = LeaseSpec {
            holder_identity: Some(if is_held { self.identity.clone() } else { String::new() }),
            lease_duration_seconds: i32::try_from(LEASE_DURATION.as_secs()).ok(),
            acquire_time: old.acquire_time.filter(|_| !is_transition).or(Some(MicroTime(wall_clock))),
            renew_time: Some(MicroTime(wall_clock)),
            lease_transitions: Some(old.lease_transitions.unwrap_or(0).saturating_add(is_transition.into())),
            ..LeaseSpec::default()
        };
        let new = || ObjectMeta { name: Some(LEASE.to_owned()), ..ObjectMeta::default() };
        Lease { metadata: known.map_or_else(new, |lease| lease.metadata.clone()), spec: Some(spec) }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn stored(claim: &Claim, version: u64) -> Lease {
        let mut lease = claim.next(true, Timestamp::UNIX_EPOCH);
        lease.metadata.resource_version = Some(version.to_string());
        lease
    }

    #[test]
    fn the_address_stays_until_another_holder_is_seen() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let [mut a, mut b] = ["a", "b"].map(Claim::new);
        assert_eq!((a.plan(at(0)), a.holds()), (Step::Write, false));
        let first = stored(&a, 9);
        a.confirm(&first, at(0));
        b.observe(&first, at(0));
        assert_eq!([1, 2].map(|seconds| b.plan(at(seconds))), [Step::Wait, Step::Challenge(at(3))]);
        assert!(a.holds() && !a.is_in_doubt(at(2)) && a.is_in_doubt(at(1000)));

        let second = stored(&b, 11);
        let late = stored(&a, 10);
        assert_eq!(second.spec.as_ref().and_then(|spec| spec.lease_transitions), Some(1));
        a.observe(&second, at(1000));
        a.confirm(&late, at(1001));
        assert_eq!((a.holds(), a.holder(), a.plan(at(1001))), (false, "b", Step::Wait));
    }

    #[test]
    fn only_its_own_write_gives_a_process_the_address() {
        let mut claim = Claim::new("a");
        let now = Instant::now();
        let lease = stored(&claim, 5);
        claim.observe(&lease, now);
        assert_eq!((claim.holds(), claim.plan(now)), (false, Step::Write));
        claim.confirm(&lease, now);
        claim.replace(None, now);
        assert!(claim.holds() && claim.next(true, Timestamp::UNIX_EPOCH).resource_version().is_empty());
        claim.lapse();
        assert!(!claim.holds());
    }
}
