//! Client and work queue metrics, under upstream's names. The registry is global because `/metrics` covers the whole
//! process. Source: `k8s.io/component-base/metrics/prometheus/{restclient,workqueue}`.

use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;

use http::Method;

pub use coracle_monitor::text::{Histogram, Text, label};

/// Seconds. Source: `rest_client_request_duration_seconds`.
const REQUEST_SECONDS: [f64; 10] = [0.005, 0.025, 0.1, 0.25, 0.5, 1.0, 2.0, 4.0, 8.0, 15.0];
/// Seconds. Source: `workqueue_queue_duration_seconds`.
pub const QUEUE_SECONDS: [f64; 12] = [1e-8, 1e-7, 1e-6, 1e-5, 1e-4, 1e-3, 1e-2, 0.1, 1.0, 10.0, 100.0, 1000.0];
/// Maximum number of distinct host labels.
const HOSTS_MAX: usize = 64;

/// A snapshot of a queue's metrics.
#[derive(Debug, Clone)]
pub struct QueueCounts {
    pub adds: u64,
    pub retries: u64,
    /// Number of waiting keys.
    pub depth: usize,
    /// Total and longest processing time of the keys in progress.
    pub unfinished: Duration,
    pub longest: Duration,
    pub waited: Histogram,
    pub worked: Histogram,
}

/// A queue that reports metrics.
pub trait CountedQueue: Send + Sync {
    fn counts(&self) -> QueueCounts;
}

/// An HTTP method as a label value.
type MethodName = String;

/// Requests to one server.
#[derive(Default)]
struct Host {
    /// By status code and method.
    responses: BTreeMap<(String, MethodName), u64>,
    durations: BTreeMap<MethodName, Histogram>,
}

static QUEUES: Mutex<Vec<(String, Weak<dyn CountedQueue>)>> = Mutex::new(Vec::new());
static HOSTS: Mutex<Option<HashMap<String, Host>>> = Mutex::new(None);

/// Exports a queue's metrics under its controller's name until the queue is dropped.
pub fn register_queue(name: &str, queue: &Arc<impl CountedQueue + 'static>) {
    let mut queues = QUEUES.lock().unwrap_or_else(PoisonError::into_inner);
    queues.retain(|(_, queue)| queue.strong_count() > 0);
    let queue: Weak<dyn CountedQueue> = Arc::downgrade(queue) as Weak<dyn CountedQueue>;
    queues.push((name.to_owned(), queue));
}

/// Records a request. `code` is `<error>` if there was no response.
pub(crate) fn count_request(host: &str, method: &Method, code: &str, elapsed: Duration) {
    let mut hosts = HOSTS.lock().unwrap_or_else(PoisonError::into_inner);
    let hosts = hosts.get_or_insert_default();
    if hosts.len() >= HOSTS_MAX && !hosts.contains_key(host) {
        return;
    }
    let stats = hosts.entry(host.to_owned()).or_default();
    *stats.responses.entry((code.to_owned(), method.to_string())).or_default() += 1;
    stats.durations.entry(method.to_string()).or_insert_with(|| Histogram::new(&REQUEST_SECONDS)).took(elapsed);
}

fn render_requests(out: &mut Text) {
    let hosts = HOSTS.lock().unwrap_or_else(PoisonError::into_inner);
    let hosts: BTreeMap<&String, &Host> = hosts.iter().flatten().collect();
    let total = "rest_client_requests_total";
    out.family(total, "counter", "Client requests by status code, method and host.");
    for (host, stats) in &hosts {
        for ((code, method), count) in &stats.responses {
            out.sample(total, &format!("code=\"{code}\",host=\"{}\",method=\"{method}\"", label(host)), count);
        }
    }
    let time = "rest_client_request_duration_seconds";
    out.family(time, "histogram", "Time until the response headers of client requests, by verb and host.");
    for (host, stats) in &hosts {
        for (verb, durations) in &stats.durations {
            out.histogram(time, &format!("host=\"{}\",verb=\"{verb}\"", label(host)), durations);
        }
    }
}

/// Collects queue metrics, merging queues with the same name.
fn queues() -> BTreeMap<String, QueueCounts> {
    let queues = QUEUES.lock().unwrap_or_else(PoisonError::into_inner).clone();
    let mut all: BTreeMap<String, QueueCounts> = BTreeMap::new();
    for (name, queue) in queues {
        let Some(counts) = queue.upgrade().map(|queue| queue.counts()) else { continue };
        let Some(stats) = all.get_mut(&name) else {
            all.insert(name, counts);
            continue;
        };
        stats.adds += counts.adds;
        stats.retries += counts.retries;
        stats.depth += counts.depth;
        stats.unfinished += counts.unfinished;
        stats.longest = stats.longest.max(counts.longest);
        stats.waited.add(&counts.waited);
        stats.worked.add(&counts.worked);
    }
    all
}

/// Returns what [`render`] writes.
#[must_use]
pub fn encode() -> String {
    let mut text = Text::default();
    render(&mut text);
    text.finish()
}

/// Writes the metric families for `/metrics`.
pub fn render(out: &mut Text) {
    render_requests(out);
    let all = queues();
    type ValueOf = fn(&QueueCounts) -> f64;
    #[allow(clippy::cast_precision_loss)]
    let scalars: [(&str, &str, &str, ValueOf); 5] = [
        ("workqueue_adds_total", "counter", "Keys added to a work queue.", |stats| stats.adds as f64),
        ("workqueue_depth", "gauge", "Current depth of a work queue.", |stats| stats.depth as f64),
        ("workqueue_retries_total", "counter", "Keys requeued after a failure.", |stats| stats.retries as f64),
        ("workqueue_unfinished_work_seconds", "gauge", "Total processing time of the keys in progress.", |stats| {
            stats.unfinished.as_secs_f64()
        }),
        (
            "workqueue_longest_running_processor_seconds",
            "gauge",
            "Longest processing time of a key in progress.",
            |stats| stats.longest.as_secs_f64(),
        ),
    ];
    for (name, kind, help, value) in scalars {
        out.family(name, kind, help);
        all.iter().for_each(|(queue, stats)| out.sample(name, &format!("name=\"{}\"", label(queue)), value(stats)));
    }
    type HistogramOf = fn(&QueueCounts) -> &Histogram;
    let durations: [(&str, &str, HistogramOf); 2] = [
        ("workqueue_queue_duration_seconds", "Time that keys waited in a queue.", |stats| &stats.waited),
        ("workqueue_work_duration_seconds", "Time taken to process a key.", |stats| &stats.worked),
    ];
    for (name, help, durations) in durations {
        out.family(name, "histogram", help);
        all.iter()
            .for_each(|(queue, stats)| out.histogram(name, &format!("name=\"{}\"", label(queue)), durations(stats)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    struct Fixed;

    impl CountedQueue for Fixed {
        fn counts(&self) -> QueueCounts {
            let mut waited = Histogram::new(&QUEUE_SECONDS);
            waited.observe(0.05);
            let (unfinished, longest) = (Duration::from_secs(3), Duration::from_secs(2));
            QueueCounts { adds: 5, retries: 1, depth: 2, unfinished, longest, worked: waited.clone(), waited }
        }
    }

    #[test]
    fn merges_queues_with_the_same_name() {
        let queues = [Arc::new(Fixed), Arc::new(Fixed)];
        queues.iter().for_each(|queue| register_queue("deployment", queue));
        count_request("10.0.0.1:6443", &Method::GET, "200", Duration::from_millis(7));
        let mut text = Text::default();
        render(&mut text);
        let text = text.finish();
        for line in [
            "workqueue_adds_total{name=\"deployment\"} 10",
            "workqueue_longest_running_processor_seconds{name=\"deployment\"} 2",
            "workqueue_queue_duration_seconds_bucket{name=\"deployment\",le=\"0.1\"} 2",
            "rest_client_requests_total{code=\"200\",host=\"10.0.0.1:6443\",method=\"GET\"} 1",
            "rest_client_request_duration_seconds_count{host=\"10.0.0.1:6443\",verb=\"GET\"} 1",
        ] {
            assert!(text.lines().any(|found| found == line), "{line} in\n{text}");
        }
        drop(queues);
        let mut text = Text::default();
        render(&mut text);
        assert!(!text.finish().contains("deployment"), "dropped queues are not reported");
    }
}
