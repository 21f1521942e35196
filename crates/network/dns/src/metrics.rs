//! Prometheus metrics, under CoreDNS's names so that its dashboards and alerts work.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::net::IpAddr;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use hickory_proto::rr::RecordType;

use crate::message::Transport;

/// Upper bound of the first bucket in seconds; each further bucket doubles it. Source: CoreDNS `TimeBuckets`.
const FIRST_BUCKET: f64 = 0.000_25;
const BUCKETS: usize = 16;
/// Source: CoreDNS' labels of the server in kubeadm's configuration.
const SERVER: &str = r#"server="dns://:53",zone=".",view="""#;

#[derive(Debug, Default)]
pub(crate) struct Metrics(Mutex<Counters>);

#[derive(Debug, Default)]
struct Counters {
    /// By protocol, family and type.
    requests: BTreeMap<(&'static str, u8, String), u64>,
    /// By response code.
    responses: BTreeMap<&'static str, u64>,
    /// The count of each bucket, the last being `+Inf`. Not cumulative.
    durations: [u64; BUCKETS + 1],
    seconds: f64,
    autopath_successes: u64,
    cache_hits: u64,
    cache_misses: u64,
}

impl Metrics {
    fn counters(&self) -> MutexGuard<'_, Counters> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn record_request(&self, transport: Transport, client: IpAddr, kind: RecordType) {
        let protocol = if transport == Transport::Udp { "udp" } else { "tcp" };
        let family = if client.to_canonical().is_ipv4() { 1 } else { 2 };
        *self.counters().requests.entry((protocol, family, type_name(kind))).or_default() += 1;
    }

    pub fn record_response(&self, response: &[u8], start: Instant) {
        let Some(code) = response.get(3) else { return };
        let elapsed = start.elapsed();
        let mut counters = self.counters();
        *counters.responses.entry(code_name(code & 0x0f)).or_default() += 1;
        if let Some(bucket) = counters.durations.get_mut(bucket(elapsed)) {
            *bucket += 1;
        }
        counters.seconds += elapsed.as_secs_f64();
    }

    /// Counts a query that was resolved by walking the pod's search path.
    pub fn record_autopath(&self) {
        self.counters().autopath_successes += 1;
    }

    pub fn cache(&self, hit: bool) {
        let mut counters = self.counters();
        *(if hit { &mut counters.cache_hits } else { &mut counters.cache_misses }) += 1;
    }

    pub fn render(&self, cache_entries: usize) -> String {
        let counters = self.counters();
        let mut out = String::new();
        let mut put = |name: &str, kind: &str, samples: &[(String, String)]| {
            let _ = writeln!(out, "# TYPE coredns_{name} {kind}");
            for (labels, value) in samples {
                let _ = writeln!(out, "coredns_{name}{labels} {value}");
            }
        };
        let version = env!("CARGO_PKG_VERSION");
        put("build_info", "gauge", &[(format!(r#"{{version="coracle-{version}"}}"#), "1".to_owned())]);
        let requests = counters.requests.iter().map(|((protocol, family, kind), count)| {
            let labels = format!(r#"{{{SERVER},proto="{protocol}",family="{family}",type="{kind}"}}"#);
            (labels, count.to_string())
        });
        put("dns_requests_total", "counter", &requests.collect::<Vec<_>>());
        let responses = counters.responses.iter();
        let responses = responses.map(|(code, count)| (format!(r#"{{{SERVER},rcode="{code}"}}"#), count.to_string()));
        put("dns_responses_total", "counter", &responses.collect::<Vec<_>>());
        let own = |value: u64| [(r#"{server="dns://:53"}"#.to_owned(), value.to_string())];
        put("autopath_success_total", "counter", &own(counters.autopath_successes));
        put("cache_hits_total", "counter", &own(counters.cache_hits));
        put("cache_misses_total", "counter", &own(counters.cache_misses));
        put("cache_entries", "gauge", &own(cache_entries as u64));
        counters.render_durations(&mut out);
        out
    }
}

impl Counters {
    fn render_durations(&self, out: &mut String) {
        let name = "coredns_dns_request_duration_seconds";
        let _ = writeln!(out, "# TYPE {name} histogram");
        let (mut total, mut bound) = (0, FIRST_BUCKET);
        for (index, count) in self.durations.iter().enumerate() {
            total += count;
            let le = if index < BUCKETS { bound.to_string() } else { "+Inf".to_owned() };
            let _ = writeln!(out, r#"{name}_bucket{{{SERVER},le="{le}"}} {total}"#);
            bound *= 2.0;
        }
        let _ = writeln!(out, "{name}_sum{{{SERVER}}} {}\n{name}_count{{{SERVER}}} {total}", self.seconds);
    }
}

fn bucket(elapsed: Duration) -> usize {
    let (mut bound, mut index) = (FIRST_BUCKET, 0);
    while index < BUCKETS && elapsed.as_secs_f64() > bound {
        bound *= 2.0;
        index += 1;
    }
    index
}

/// Only common types get their own label, which bounds the cardinality. Source: CoreDNS `monitorType`.
fn type_name(kind: RecordType) -> String {
    match kind {
        RecordType::A
        | RecordType::AAAA
        | RecordType::CNAME
        | RecordType::MX
        | RecordType::NS
        | RecordType::PTR
        | RecordType::SOA
        | RecordType::SRV
        | RecordType::TXT
        | RecordType::HTTPS => kind.to_string(),
        _ => "other".to_owned(),
    }
}

fn code_name(code: u8) -> &'static str {
    match code {
        0 => "NOERROR",
        1 => "FORMERR",
        2 => "SERVFAIL",
        3 => "NXDOMAIN",
        4 => "NOTIMP",
        5 => "REFUSED",
        _ => "other",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn buckets_double() {
        let of = |micros| bucket(Duration::from_micros(micros));
        assert_eq!([of(0), of(250), of(251), of(500), of(9_000_000)], [0, 0, 1, 1, BUCKETS]);
    }
}
