//! Prometheus metrics, under CoreDNS's names so that its dashboards and alerts work.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::{Mutex, MutexGuard};
use std::time::Instant;

use coracle_monitor::metrics::exponential_buckets;
use coracle_monitor::text::{Histogram, Text};
use coracle_tasks::locked;
use hickory_proto::rr::RecordType;

use crate::message::Transport;

/// Source: CoreDNS `TimeBuckets`.
const SECONDS: [f64; 16] = exponential_buckets(0.000_25, 2.0);
/// Source: CoreDNS' labels of the server in kubeadm's configuration.
const SERVER: &str = r#"server="dns://:53""#;
const ZONE: &str = r#"server="dns://:53",zone=".",view="""#;

#[derive(Debug)]
pub(crate) struct Metrics(Mutex<Counts>);

#[derive(Debug)]
struct Counts {
    /// By protocol, family and type.
    requests: BTreeMap<(&'static str, u8, &'static str), u64>,
    /// By response code.
    responses: BTreeMap<&'static str, u64>,
    durations: Histogram,
    cache_hits: u64,
    cache_misses: u64,
}

impl Default for Metrics {
    fn default() -> Self {
        let requests = BTreeMap::new();
        let responses = BTreeMap::new();
        let durations = Histogram::new(&SECONDS);
        Self(Mutex::new(Counts { requests, responses, durations, cache_hits: 0, cache_misses: 0 }))
    }
}

impl Metrics {
    pub fn record_request(&self, transport: Transport, client: IpAddr, kind: RecordType) {
        let protocol = if transport == Transport::Udp { "udp" } else { "tcp" };
        let family = if client.to_canonical().is_ipv4() { 1 } else { 2 };
        *self.counts().requests.entry((protocol, family, type_name(kind))).or_default() += 1;
    }

    pub fn record_response(&self, response: &[u8], start: Instant) {
        let Some(code) = response.get(3) else { return };
        let elapsed = start.elapsed();
        let mut counts = self.counts();
        *counts.responses.entry(code_name(code & 0x0f)).or_default() += 1;
        counts.durations.took(elapsed);
    }

    pub fn cache(&self, hit: bool) {
        let counts = &mut *self.counts();
        *(if hit { &mut counts.cache_hits } else { &mut counts.cache_misses }) += 1;
    }

    pub fn render(&self, cache_entries: usize) -> String {
        let counts = self.counts();
        let mut out = Text::default();
        out.family("coredns_build_info", "gauge", "Version of the server.");
        out.sample("coredns_build_info", concat!("version=\"coracle-", env!("CARGO_PKG_VERSION"), "\""), 1);
        for (name, kind, help, value) in [
            ("coredns_cache_hits_total", "counter", "Cache hits.", counts.cache_hits),
            ("coredns_cache_misses_total", "counter", "Cache misses.", counts.cache_misses),
            ("coredns_cache_entries", "gauge", "Entries in the cache.", cache_entries as u64),
        ] {
            out.family(name, kind, help);
            out.sample(name, SERVER, value);
        }
        let name = "coredns_dns_requests_total";
        out.family(name, "counter", "Requests by protocol, family and type.");
        for ((protocol, family, kind), count) in &counts.requests {
            out.sample(name, &format!("{ZONE},proto=\"{protocol}\",family=\"{family}\",type=\"{kind}\""), count);
        }
        let name = "coredns_dns_responses_total";
        out.family(name, "counter", "Responses by code.");
        counts.responses.iter().for_each(|(code, count)| out.sample(name, &format!("{ZONE},rcode=\"{code}\""), count));
        let name = "coredns_dns_request_duration_seconds";
        out.family(name, "histogram", "Duration of requests.");
        out.histogram(name, ZONE, &counts.durations);
        out.finish()
    }

    fn counts(&self) -> MutexGuard<'_, Counts> {
        locked(&self.0)
    }
}

/// Only common types get their own label, which bounds the cardinality. Source: CoreDNS `monitorType`.
fn type_name(kind: RecordType) -> &'static str {
    match kind {
        RecordType::A => "A",
        RecordType::AAAA => "AAAA",
        RecordType::CNAME => "CNAME",
        RecordType::MX => "MX",
        RecordType::NS => "NS",
        RecordType::PTR => "PTR",
        RecordType::SOA => "SOA",
        RecordType::SRV => "SRV",
        RecordType::TXT => "TXT",
        RecordType::HTTPS => "HTTPS",
        _ => "other",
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
