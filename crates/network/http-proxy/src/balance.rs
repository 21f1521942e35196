//! Chooses the endpoint of a backend: in turn, by a cookie, or by a hash.

use std::net::{IpAddr, SocketAddr};
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use coracle_api_meta::fnv;
use coracle_plan_routes::{Affinity, Endpoints, Request, Route};
use coracle_tasks::locked;
use http::HeaderValue;

/// How long an endpoint that could not be connected to comes last. Its node stays Ready for a while after it has died.
const AVOID_TIME: Duration = Duration::from_secs(10);
const AVOIDED_MAX: usize = 256;

#[derive(Debug, Default)]
pub(crate) struct Balancer {
    pub addresses: Vec<SocketAddr>,
    pub external_name: Option<(String, u16)>,
    pub service_name: Option<String>,
    /// Whether the addresses come from a name that is not that of a Service.
    pub is_external: bool,
    next: AtomicUsize,
}

/// Which endpoint a request should get.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Preference {
    None,
    /// The one with this [`fingerprint`].
    Cookie(u64),
    /// The one that ranks highest for this key. An endpoint that comes or goes moves only its own keys.
    Hash(u64),
}

/// Endpoints, with the time of their failure.
#[derive(Default)]
pub(crate) struct Avoided(Mutex<Vec<(SocketAddr, Instant)>>);

impl Balancer {
    pub fn new(addresses: Vec<SocketAddr>) -> Self {
        Self { addresses, ..Self::default() }
    }

    pub fn of(endpoints: &Endpoints) -> Self {
        let addresses = endpoints.addresses.iter().map(|endpoint| endpoint.address).collect();
        let external_name = endpoints.external_name.clone();
        let service_name = endpoints.service_name.clone();
        Self { external_name, service_name, ..Self::new(addresses) }
    }

    pub fn has(&self, preference: Preference) -> bool {
        self.addresses.iter().any(|address| preference == Preference::Cookie(fingerprint(address, 0)))
    }

    /// Prefers endpoints that have failed neither this request nor a recent one.
    pub fn pick(&self, preference: Preference, avoided: &Avoided, failed: &[SocketAddr]) -> Option<SocketAddr> {
        if let [only] = self.addresses[..] {
            return Some(only);
        }
        let suspects = avoided.and(failed);
        [&suspects[..], failed, &[]].into_iter().find_map(|excluded| self.pick_except(preference, excluded))
    }

    fn pick_except(&self, preference: Preference, excluded: &[SocketAddr]) -> Option<SocketAddr> {
        let is_usable = |address: &&SocketAddr| !excluded.contains(address);
        let mut usable = self.addresses.iter().filter(is_usable);
        let preferred = match preference {
            Preference::None => None,
            Preference::Cookie(wanted) => usable.find(|address| fingerprint(address, 0) == wanted),
            Preference::Hash(key) => usable.max_by_key(|address| fingerprint(address, key)),
        };
        let next = || {
            let start = self.next.fetch_add(1, Ordering::Relaxed).checked_rem(self.addresses.len())?;
            let (before, after) = self.addresses.split_at(start);
            after.iter().chain(before).find(is_usable)
        };
        preferred.or_else(next).copied()
    }
}

impl Preference {
    pub fn of(route: &Route, request: &Request<'_>) -> Self {
        match route.affinity.as_deref() {
            None => Self::None,
            Some(Affinity::Cookie { name, .. }) => {
                let value = request.cookie(name).and_then(|value| u64::from_str_radix(value, 16).ok());
                value.map_or(Self::None, Self::Cookie)
            }
            Some(Affinity::Hash(template)) => Self::Hash(fnv::hash64(&[request.expand(template).as_bytes()])),
        }
    }
}

impl Avoided {
    pub fn add(&self, endpoint: SocketAddr) {
        let mut avoided = locked(&self.0);
        avoided.retain(|(other, since)| *other != endpoint && since.elapsed() < AVOID_TIME);
        if avoided.len() < AVOIDED_MAX {
            avoided.push((endpoint, Instant::now()));
        }
    }

    fn and(&self, failed: &[SocketAddr]) -> Vec<SocketAddr> {
        let mut avoided = locked(&self.0);
        avoided.retain(|(_, since)| since.elapsed() < AVOID_TIME);
        avoided.iter().map(|(endpoint, _)| endpoint).chain(failed).copied().collect()
    }
}

/// Returns the `Set-Cookie` that leads back to the endpoint, unless the client's cookie does.
pub(crate) fn cookie(route: &Route, sent: Preference, endpoint: SocketAddr, is_https: bool) -> Option<HeaderValue> {
    let Affinity::Cookie { name, attributes } = route.affinity.as_deref()? else { return None };
    let value = Some(fingerprint(&endpoint, 0)).filter(|value| sent != Preference::Cookie(*value))?;
    let secure = if is_https && !attributes.contains("; Secure") { "; Secure" } else { "" };
    format!("{name}={value:016x}{attributes}{secure}").try_into().ok()
}

/// FNV-1a with a final mix. All nodes and releases must agree on it.
fn fingerprint(address: &SocketAddr, key: u64) -> u64 {
    let octets = match address.ip() {
        IpAddr::V4(v4) => v4.to_ipv6_mapped().octets(),
        IpAddr::V6(v6) => v6.octets(),
    };
    let hash = fnv::hash64(&[&octets, &address.port().to_be_bytes(), &key.to_be_bytes()]);
    (hash ^ (hash >> 32)).wrapping_mul(0x9e37_79b9_7f4a_7c15)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn addresses<const N: usize>() -> [SocketAddr; N] {
        std::array::from_fn(|host| SocketAddr::from(([192, 0, 2, host as u8], 80)))
    }

    #[test]
    fn an_unreachable_endpoint_comes_last() {
        let [dead, live] = addresses();
        let balancer = Balancer::new(vec![dead, live]);
        let avoided = Avoided::default();
        avoided.add(dead);
        let picked = [&[][..], &[], &[live]].map(|failed| balancer.pick(Preference::None, &avoided, failed));
        assert_eq!(picked, [live, live, dead].map(Some));
    }

    #[test]
    fn a_new_endpoint_takes_only_its_share_of_keys() {
        let all = addresses::<4>();
        let pick = |count: usize, key: u64| {
            Balancer::new(all[..count].to_vec()).pick(Preference::Hash(key), &Avoided::default(), &[])
        };
        let moved = Vec::from_iter((0..1000).filter(|key| pick(3, *key) != pick(4, *key)));
        assert!((150..350).contains(&moved.len()), "{}", moved.len());
        assert!(moved.iter().all(|key| pick(4, *key) == Some(all[3])));
    }
}
