//! Client and work queue metrics, under upstream's names. The registry is global because `/metrics` covers the whole
//! process; [`render_requests_of`] selects one component. Source: `k8s.io/component-base/metrics/prometheus/{restclient,workqueue}`.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;

use http::Method;

pub use coracle_monitor::text::{Histogram, Text, label};

pub use crate::informer::render_informers;

/// Seconds. Source: `rest_client_request_duration_seconds`.
const REQUEST_SECONDS: [f64; 10] = [0.005, 0.025, 0.1, 0.25, 0.5, 1.0, 2.0, 4.0, 8.0, 15.0];
/// Seconds. Source: `workqueue_queue_duration_seconds`.
pub const QUEUE_SECONDS: [f64; 12] = [1e-8, 1e-7, 1e-6, 1e-5, 1e-4, 1e-3, 1e-2, 0.1, 1.0, 10.0, 100.0, 1000.0];
/// Maximum number of pairs of user agent and host.
const SOURCES_MAX: usize = 128;

/// A snapshot of a queue's metrics.
#[derive(Debug, Clone)]
pub struct QueueCounts {
    /// Keys added since the start.
    pub adds: u64,
    /// Keys requeued after a failure, since the start.
    pub retries: u64,
    /// Number of waiting keys.
    pub depth: usize,
    /// Total and longest processing time of the keys in progress.
    pub unfinished: Duration,
    /// The longest processing time so far among the keys in progress.
    pub longest: Duration,
    /// Seconds from adding a key until a worker took it.
    pub waited: Histogram,
    /// Seconds that workers spent on a key.
    pub worked: Histogram,
}

/// A queue that reports metrics.
pub trait CountedQueue: Send + Sync {
    /// Returns the current values. It is called at each scrape.
    fn counts(&self) -> QueueCounts;
}

/// An HTTP method as a label value.
type MethodName = String;

/// The requests of one user agent to one server.
#[derive(Default)]
struct Source {
    user_agent: Vec<u8>,
    host: String,
    /// By status code and method.
    responses: BTreeMap<(String, MethodName), u64>,
    durations: BTreeMap<MethodName, Histogram>,
}

static QUEUES: Mutex<Vec<(String, Weak<dyn CountedQueue>)>> = Mutex::new(Vec::new());
static SOURCES: Mutex<Vec<Source>> = Mutex::new(Vec::new());
/// By their labels.
static DROPPED_EVENTS: Mutex<BTreeMap<String, u64>> = Mutex::new(BTreeMap::new());

/// Exports a queue's metrics under its controller's name until the queue is dropped.
pub fn register_queue(name: &str, queue: &Arc<impl CountedQueue + 'static>) {
    let mut queues = QUEUES.lock().unwrap_or_else(PoisonError::into_inner);
    queues.retain(|(_, queue)| queue.strong_count() > 0);
    let queue: Weak<dyn CountedQueue> = Arc::downgrade(queue) as Weak<dyn CountedQueue>;
    queues.push((name.to_owned(), queue));
}

/// Records a request. `code` is `<error>` if there was no response.
pub(crate) fn count_request(user_agent: &[u8], host: &str, method: &Method, code: &str, elapsed: Duration) {
    let mut sources = SOURCES.lock().unwrap_or_else(PoisonError::into_inner);
    let index = sources.iter().position(|source| source.user_agent == user_agent && source.host == host);
    let index = index.unwrap_or(sources.len());
    if index == sources.len() && index < SOURCES_MAX {
        sources.push(Source { user_agent: user_agent.to_vec(), host: host.to_owned(), ..Source::default() });
    }
    let Some(stats) = sources.get_mut(index) else { return };
    *stats.responses.entry((code.to_owned(), method.to_string())).or_default() += 1;
    stats.durations.entry(method.to_string()).or_insert_with(|| Histogram::new(&REQUEST_SECONDS)).took(elapsed);
}

pub(crate) fn count_dropped_event(component: &str, type_: &str) {
    let labels = format!("component=\"{}\",type=\"{}\"", label(component), label(type_));
    *coracle_tasks::locked(&DROPPED_EVENTS).entry(labels).or_default() += 1;
}

fn render_dropped_events(out: &mut Text) {
    let name = "coracle_events_dropped_total";
    let dropped = coracle_tasks::locked(&DROPPED_EVENTS);
    if !dropped.is_empty() {
        out.family(name, "counter", "Events that were lost because too many were waiting or the write failed.");
        dropped.iter().for_each(|(labels, count)| out.sample(name, labels, count));
    }
}

/// Writes the `rest_client_*` families of the clients that have this user agent, and the process's dropped Events.
pub fn render_requests_of(out: &mut Text, user_agent: &str) {
    render_requests(out, Some(user_agent));
}

fn render_requests(out: &mut Text, user_agent: Option<&str>) {
    let mut responses = BTreeMap::<String, u64>::new();
    let mut durations = BTreeMap::new();
    let sources = SOURCES.lock().unwrap_or_else(PoisonError::into_inner);
    for source in sources.iter().filter(|source| user_agent.is_none_or(|name| source.user_agent == name.as_bytes())) {
        let host = label(&source.host);
        for ((code, method), count) in &source.responses {
            *responses.entry(format!("code=\"{code}\",host=\"{host}\",method=\"{method}\"")).or_default() += count;
        }
        for (verb, times) in &source.durations {
            let labels = format!("host=\"{host}\",verb=\"{verb}\"");
            durations.entry(labels).or_insert_with(|| Histogram::new(&REQUEST_SECONDS)).add(times);
        }
    }
    drop(sources);
    let total = "rest_client_requests_total";
    out.family(total, "counter", "Client requests by status code, method and host.");
    responses.iter().for_each(|(labels, count)| out.sample(total, labels, count));
    let time = "rest_client_request_duration_seconds";
    out.family(time, "histogram", "Time until the response headers of client requests, by verb and host.");
    durations.iter().for_each(|(labels, times)| out.histogram(time, labels, times));
    render_dropped_events(out);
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
    render_requests(out, None);
    render_queues(out);
}

/// Writes the `workqueue_*` families.
pub fn render_queues(out: &mut Text) {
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
            let unfinished = Duration::from_secs(3);
            let longest = Duration::from_secs(2);
            QueueCounts { adds: 5, retries: 1, depth: 2, unfinished, longest, worked: waited.clone(), waited }
        }
    }

    #[test]
    fn a_component_reports_only_its_own_requests() {
        for user_agent in ["first", "second", "second"] {
            count_request(user_agent.as_bytes(), "shared", &Method::PUT, "200", Duration::ZERO);
        }
        for (user_agent, count) in [(Some("first"), 1), (Some("second"), 2), (None, 3)] {
            let mut text = Text::default();
            render_requests(&mut text, user_agent);
            let line = format!("rest_client_requests_total{{code=\"200\",host=\"shared\",method=\"PUT\"}} {count}\n");
            assert!(text.finish().contains(&line), "{user_agent:?}");
        }
    }

    #[test]
    fn merges_queues_with_the_same_name() {
        let queues = [Arc::new(Fixed), Arc::new(Fixed)];
        queues.iter().for_each(|queue| register_queue("deployment", queue));
        count_request(b"test", "10.0.0.1:6443", &Method::GET, "200", Duration::from_millis(7));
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
