//! Prometheus metrics, under CoreDNS's names so that its dashboards and alerts work.

use std::net::IpAddr;
use std::time::Instant;

use coracle_monitor::metrics::{self, Counter, Family, Gauge, Histogram, Registry, exponential_buckets};
use hickory_proto::rr::RecordType;

use crate::message::Transport;

type Labels<const N: usize> = [(&'static str, &'static str); N];

#[derive(Debug)]
pub(crate) struct Metrics {
    registry: Registry,
    /// By protocol, family and type.
    requests: Family<Labels<3>, Counter>,
    /// By response code.
    responses: Family<Labels<1>, Counter>,
    durations: Histogram,
    autopath_successes: Counter,
    cache_hits: Counter,
    cache_misses: Counter,
    cache_entries: Gauge,
}

impl Default for Metrics {
    fn default() -> Self {
        let (requests, responses) = (Family::<Labels<3>, Counter>::default(), Family::<Labels<1>, Counter>::default());
        // Source: CoreDNS `TimeBuckets`.
        let durations = Histogram::new(exponential_buckets(0.000_25, 2.0, 16));
        let [autopath_successes, cache_hits, cache_misses] = <[Counter; 3]>::default();
        let [build, cache_entries] = <[Gauge; 2]>::default();
        build.set(1);
        let label = |name: &'static str, value: &'static str| (name.into(), value.into());
        let mut registry = Registry::with_prefix("coredns");
        let version = label("version", concat!("coracle-", env!("CARGO_PKG_VERSION")));
        registry.sub_registry_with_label(version).register("build_info", "Version of the server", build);
        // Source: CoreDNS' labels of the server in kubeadm's configuration.
        let server = registry.sub_registry_with_label(label("server", "dns://:53"));
        server.register("autopath_success", "Queries resolved along the search path", autopath_successes.clone());
        server.register("cache_hits", "Cache hits", cache_hits.clone());
        server.register("cache_misses", "Cache misses", cache_misses.clone());
        server.register("cache_entries", "Entries in the cache", cache_entries.clone());
        let zone = server.sub_registry_with_labels([label("zone", "."), label("view", "")].into_iter());
        zone.register("dns_requests", "Requests by protocol, family and type", requests.clone());
        zone.register("dns_responses", "Responses by code", responses.clone());
        zone.register("dns_request_duration_seconds", "Duration of requests", durations.clone());
        Self { registry, requests, responses, durations, autopath_successes, cache_hits, cache_misses, cache_entries }
    }
}

impl Metrics {
    pub fn record_request(&self, transport: Transport, client: IpAddr, kind: RecordType) {
        let protocol = if transport == Transport::Udp { "udp" } else { "tcp" };
        let family = if client.to_canonical().is_ipv4() { "1" } else { "2" };
        self.requests.get_or_create(&[("proto", protocol), ("family", family), ("type", type_name(kind))]).inc();
    }

    pub fn record_response(&self, response: &[u8], start: Instant) {
        let Some(code) = response.get(3) else { return };
        self.responses.get_or_create(&[("rcode", code_name(code & 0x0f))]).inc();
        self.durations.observe(start.elapsed().as_secs_f64());
    }

    /// Counts a query that was resolved by walking the pod's search path.
    pub fn record_autopath(&self) {
        self.autopath_successes.inc();
    }

    pub fn cache(&self, hit: bool) {
        let counter = if hit { &self.cache_hits } else { &self.cache_misses };
        counter.inc();
    }

    pub fn render(&self, cache_entries: usize) -> String {
        self.cache_entries.set(i64::try_from(cache_entries).unwrap_or(i64::MAX));
        metrics::encode(&self.registry)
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
