//! Client and work queue metrics, under upstream's names. The registry is global because `/metrics` covers the whole
//! process. Source: `k8s.io/component-base/metrics/prometheus/{restclient,workqueue}`.

mod histogram;

use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;

use http::Method;

pub use histogram::{Histogram, Text, label};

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
    answers: BTreeMap<(String, MethodName), u64>,
    times: BTreeMap<MethodName, Histogram>,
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
pub(crate) fn count_request(host: &str, method: &Method, code: &str, took: Duration) {
    let mut hosts = HOSTS.lock().unwrap_or_else(PoisonError::into_inner);
    let hosts = hosts.get_or_insert_default();
    if hosts.len() >= HOSTS_MAX && !hosts.contains_key(host) {
        return;
    }
    let own = hosts.entry(host.to_owned()).or_default();
    *own.answers.entry((code.to_owned(), method.to_string())).or_default() += 1;
    own.times.entry(method.to_string()).or_insert_with(|| Histogram::new(&REQUEST_SECONDS)).took(took);
}

fn render_requests(out: &mut Text) {
    let hosts = HOSTS.lock().unwrap_or_else(PoisonError::into_inner);
    let hosts: BTreeMap<&String, &Host> = hosts.iter().flatten().collect();
    let total = "rest_client_requests_total";
    out.family(total, "counter", "Requests of clients by status code, method and host.");
    for (host, own) in &hosts {
        for ((code, method), count) in &own.answers {
            out.sample(total, &format!("code=\"{code}\",host=\"{}\",method=\"{method}\"", label(host)), count);
        }
    }
    let time = "rest_client_request_duration_seconds";
    out.family(time, "histogram", "Time until the answers to clients' requests began, by verb and host.");
    for (host, own) in &hosts {
        for (verb, times) in &own.times {
            out.histogram(time, &format!("host=\"{}\",verb=\"{verb}\"", label(host)), times);
        }
    }
}

/// Collects queue metrics, merging queues with the same name.
fn queues() -> BTreeMap<String, QueueCounts> {
    let queues = QUEUES.lock().unwrap_or_else(PoisonError::into_inner).clone();
    let mut all: BTreeMap<String, QueueCounts> = BTreeMap::new();
    for (name, queue) in queues {
        let Some(counts) = queue.upgrade().map(|queue| queue.counts()) else { continue };
        let Some(own) = all.get_mut(&name) else {
            all.insert(name, counts);
            continue;
        };
        own.adds += counts.adds;
        own.retries += counts.retries;
        own.depth += counts.depth;
        own.unfinished += counts.unfinished;
        own.longest = own.longest.max(counts.longest);
        own.waited.add(&counts.waited);
        own.worked.add(&counts.worked);
    }
    all
}

/// Writes the metric families for `/metrics`.
pub fn render(out: &mut Text) {
    render_requests(out);
    let all = queues();
    type Number = fn(&QueueCounts) -> f64;
    #[allow(clippy::cast_precision_loss)]
    let numbers: [(&str, &str, &str, Number); 5] = [
        ("workqueue_adds_total", "counter", "Keys that were put into a queue.", |own| own.adds as f64),
        ("workqueue_depth", "gauge", "Keys that wait in a queue.", |own| own.depth as f64),
        ("workqueue_retries_total", "counter", "Keys that were put into a queue again after a failure.", |own| {
            own.retries as f64
        }),
        ("workqueue_unfinished_work_seconds", "gauge", "Time that keys under work have taken so far.", |own| {
            own.unfinished.as_secs_f64()
        }),
        ("workqueue_longest_running_processor_seconds", "gauge", "The longest of these times.", |own| {
            own.longest.as_secs_f64()
        }),
    ];
    for (name, kind, help, number) in numbers {
        out.family(name, kind, help);
        all.iter().for_each(|(queue, own)| out.sample(name, &format!("name=\"{}\"", label(queue)), number(own)));
    }
    type Times = fn(&QueueCounts) -> &Histogram;
    let times: [(&str, &str, Times); 2] = [
        ("workqueue_queue_duration_seconds", "Time that keys waited in a queue.", |own| &own.waited),
        ("workqueue_work_duration_seconds", "Time that keys were worked on.", |own| &own.worked),
    ];
    for (name, help, times) in times {
        out.family(name, "histogram", help);
        all.iter().for_each(|(queue, own)| out.histogram(name, &format!("name=\"{}\"", label(queue)), times(own)));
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
    fn queues_of_one_name_are_shown_once() {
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
            assert!(text.lines().any(|own| own == line), "{line} in\n{text}");
        }
        drop(queues);
        let mut text = Text::default();
        render(&mut text);
        assert!(!text.finish().contains("deployment"), "a queue that is gone");
    }
}
