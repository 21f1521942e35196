//! The kubelet's Prometheus metrics.
//!
//! [`Metrics`] holds what is counted as it happens. Everything else is read from the runtime and the kernel during a
//! scrape, so an unscraped node pays nothing for it. There is one submodule per endpoint.

pub(crate) mod cadvisor;
mod instrumented;
pub(crate) mod kubelet;
mod process;
pub(crate) mod resource;

use std::collections::BTreeMap;
use std::fmt::Display;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use coracle_api_types::Object;
use coracle_client::metrics::{Histogram, Text, label};
use coracle_plan_pods::ProbeKind;
use k8s_openapi::api::core::v1::{ContainerStatus, Pod, PodStatus};

pub(crate) use instrumented::InstrumentedRuntime;

use crate::volumes::VolumeInfo;

/// Source: `prometheus.DefBuckets`.
const DEFAULT_BUCKETS: &[f64] = &[0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0];

/// The name, type and help text of a metric family.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Family {
    name: &'static str,
    kind: &'static str,
    help: &'static str,
    /// Upper bounds of a histogram's buckets.
    buckets: &'static [f64],
}

const fn counter(name: &'static str, help: &'static str) -> Family {
    Family { name, kind: "counter", help, buckets: &[] }
}

const fn gauge(name: &'static str, help: &'static str) -> Family {
    Family { name, kind: "gauge", help, buckets: &[] }
}

const fn histogram(name: &'static str, help: &'static str, buckets: &'static [f64]) -> Family {
    Family { name, kind: "histogram", help, buckets }
}

// Source of the names, labels and buckets: `pkg/kubelet/metrics`, `pkg/kubelet/prober`, `pkg/volume/util/metrics.go`.
pub(crate) const POD_START_DURATION: Family = histogram(
    "kubelet_pod_start_duration_seconds",
    "Time from the kubelet first seeing a pod to the pod running.",
    &[
        0.5, 1.0, 2.0, 3.0, 4.0, 5.0, 6.0, 8.0, 10.0, 20.0, 30.0, 45.0, 60.0, 120.0, 180.0, 240.0, 300.0, 360.0, 480.0,
        600.0, 900.0, 1200.0, 1800.0, 2700.0, 3600.0,
    ],
);
pub(crate) const POD_WORKER_DURATION: Family =
    histogram("kubelet_pod_worker_duration_seconds", "Time to sync a pod once.", DEFAULT_BUCKETS);
pub(crate) const CGROUP_MANAGER_DURATION: Family =
    histogram("kubelet_cgroup_manager_duration_seconds", "Time to update a pod or QoS cgroup.", DEFAULT_BUCKETS);
pub(crate) const STORAGE_OPERATION_DURATION: Family = histogram(
    "storage_operation_duration_seconds",
    "Time to set up or refresh a volume.",
    &[0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 15.0, 25.0, 50.0, 120.0, 300.0, 600.0],
);
pub(crate) const CSI_OPERATIONS: Family =
    histogram("csi_operations_seconds", "Duration of calls to CSI drivers.", STORAGE_OPERATION_DURATION.buckets);
pub(crate) const EVICTIONS: Family = counter("kubelet_evictions", "Pods evicted, by eviction signal.");
pub(crate) const IMAGES_COLLECTED: Family =
    counter("kubelet_image_garbage_collected_total", "Images removed by garbage collection, by reason.");
const TERMINATED_CONTAINERS: Family = counter("kubelet_terminated_containers_total", "Container terminations.");
const RUNTIME_OPERATIONS: Family = counter("kubelet_runtime_operations_total", "Calls to the container runtime.");
const RUNTIME_ERRORS: Family =
    counter("kubelet_runtime_operations_errors_total", "Calls to the container runtime that failed.");
const RUNTIME_DURATION: Family = histogram(
    "kubelet_runtime_operations_duration_seconds",
    "Duration of calls to the container runtime.",
    &[0.005, 0.0125, 0.03125, 0.078125, 0.195, 0.488, 1.22, 3.05, 7.63, 19.1, 47.7, 119.0, 298.0, 745.0],
);
const PROBE_TOTAL: Family = counter("prober_probe_total", "Probes of a container, by type and result.");
const PROBE_DURATION: Family =
    histogram("prober_probe_duration_seconds", "Duration of a container's probes.", DEFAULT_BUCKETS);

/// Formats label pairs without braces, escaping the values.
fn labels(pairs: &[(&str, &str)]) -> String {
    let pairs: Vec<String> = pairs.iter().map(|(name, value)| format!("{name}=\"{}\"", label(value))).collect();
    pairs.join(",")
}

/// Writes a counter or gauge family from label sets and values. A family without samples is left out.
fn write_family<L: AsRef<str>, V: Display>(out: &mut Text, family: Family, samples: impl IntoIterator<Item = (L, V)>) {
    for (index, (labels, value)) in samples.into_iter().enumerate() {
        if index == 0 {
            out.family(family.name, family.kind, family.help);
        }
        out.sample(family.name, labels.as_ref(), value);
    }
}

/// Converts a timestamp in nanoseconds since the epoch to seconds.
fn epoch_seconds(nanos: i64) -> f64 {
    Duration::from_nanos(u64::try_from(nanos).unwrap_or(0)).as_secs_f64()
}

/// Counters and histograms by family name and label set.
#[derive(Default)]
struct Series {
    counters: BTreeMap<(&'static str, String), u64>,
    histograms: BTreeMap<(&'static str, String), Histogram>,
}

impl Series {
    fn add(&mut self, family: Family, pairs: &[(&str, &str)], amount: u64) {
        *self.counters.entry((family.name, labels(pairs))).or_default() += amount;
    }

    fn observe(&mut self, family: Family, pairs: &[(&str, &str)], duration: Duration) {
        let entry = self.histograms.entry((family.name, labels(pairs)));
        entry.or_insert_with(|| Histogram::new(family.buckets)).took(duration);
    }

    fn write_samples(&self, out: &mut Text, family: Family) {
        for ((_, labels), value) in self.counters.iter().filter(|((name, _), _)| *name == family.name) {
            out.sample(family.name, labels, value);
        }
        for ((_, labels), value) in self.histograms.iter().filter(|((name, _), _)| *name == family.name) {
            out.histogram(family.name, labels, value);
        }
    }
}

#[derive(Default)]
struct State {
    /// Series whose labels have a fixed set of values.
    node: Series,
    /// By pod UID, so that they are dropped with the pod.
    probes: BTreeMap<String, Series>,
    /// By pod UID.
    volumes: BTreeMap<String, Vec<VolumeInfo>>,
}

/// The metrics that the kubelet records as it works.
#[derive(Default)]
pub(crate) struct Metrics(Mutex<State>);

impl Metrics {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Adds one to a counter. Label values must come from a fixed set, because series are never dropped.
    pub(crate) fn increment(&self, family: Family, labels: &[(&str, &str)]) {
        self.lock().node.add(family, labels, 1);
    }

    /// Records a duration in a histogram. Label values must come from a fixed set.
    pub(crate) fn observe(&self, family: Family, labels: &[(&str, &str)], duration: Duration) {
        self.lock().node.observe(family, labels, duration);
    }

    /// Records one call to the runtime or the image service.
    pub(crate) fn record_runtime_operation(&self, operation: &'static str, duration: Duration, failed: bool) {
        let labels = [("operation_type", operation)];
        let node = &mut self.lock().node;
        node.add(RUNTIME_OPERATIONS, &labels, 1);
        node.add(RUNTIME_ERRORS, &labels, u64::from(failed));
        node.observe(RUNTIME_DURATION, &labels, duration);
    }

    /// Counts the containers that are terminated in `new` and were not in `old`. Source: kubelet `updateStatusInternal`.
    pub(crate) fn record_terminations(&self, old: &PodStatus, new: &PodStatus) {
        fn ended(list: &Option<Vec<ContainerStatus>>) -> impl Iterator<Item = (&ContainerStatus, i32, &str)> {
            list.iter().flatten().filter_map(|status| {
                let end = status.state.as_ref()?.terminated.as_ref()?;
                Some((status, end.exit_code, end.reason.as_deref().unwrap_or_default()))
            })
        }
        for (kind, old, new) in [
            ("container", &old.container_statuses, &new.container_statuses),
            ("init_container", &old.init_container_statuses, &new.init_container_statuses),
            ("ephemeral_container", &old.ephemeral_container_statuses, &new.ephemeral_container_statuses),
        ] {
            let is_new = |new: &ContainerStatus| {
                ended(old).all(|(old, ..)| (&old.name, &old.container_id) != (&new.name, &new.container_id))
            };
            for (_, code, reason) in ended(new).filter(|(status, ..)| is_new(status)) {
                let labels = [("container_type", kind), ("exit_code", &code.to_string()), ("reason", reason)];
                self.increment(TERMINATED_CONTAINERS, &labels);
            }
        }
    }

    /// Starts keeping series for a pod, until [`Self::remove_pod`].
    pub(crate) fn add_pod(&self, uid: &str) {
        self.lock().probes.entry(uid.to_owned()).or_default();
    }

    /// Drops all series of a pod.
    pub(crate) fn remove_pod(&self, uid: &str) {
        let mut state = self.lock();
        state.probes.remove(uid);
        state.volumes.remove(uid);
    }

    /// Records one probe. `success` is `None` if the probe could not be run.
    pub(crate) fn record_probe(
        &self,
        pod: &Pod,
        container: &str,
        kind: ProbeKind,
        success: Option<bool>,
        took: Duration,
    ) {
        let mut state = self.lock();
        let Some(series) = state.probes.get_mut(pod.uid()) else { return };
        let result = match success {
            Some(true) => "successful",
            Some(false) => "failed",
            None => "unknown",
        };
        let subject = [("container", container), ("namespace", pod.namespace()), ("pod", pod.name())];
        let uid = ("pod_uid", pod.uid());
        let kind = ("probe_type", kind.title());
        series.add(PROBE_TOTAL, &[&subject[..], &[uid, kind, ("result", result)]].concat(), 1);
        series.observe(PROBE_DURATION, &[&subject[..], &[kind]].concat(), took);
    }

    /// Replaces the recorded volumes of a pod.
    pub(crate) fn set_volumes(&self, uid: &str, volumes: Vec<VolumeInfo>) {
        self.lock().volumes.insert(uid.to_owned(), volumes);
    }

    /// Returns the volumes of all pods by pod UID.
    pub(crate) fn volumes(&self) -> BTreeMap<String, Vec<VolumeInfo>> {
        self.lock().volumes.clone()
    }

    /// Renders `/metrics/probes`.
    pub(crate) fn render_probes(&self) -> String {
        let mut out = Text::default();
        let state = self.lock();
        for family in [PROBE_TOTAL, PROBE_DURATION] {
            out.family(family.name, family.kind, family.help);
            state.probes.values().for_each(|series| series.write_samples(&mut out, family));
        }
        drop(state);
        process::write_start_time(&mut out);
        out.finish()
    }

    fn write_node_series(&self, out: &mut Text) {
        let state = self.lock();
        for family in [
            CGROUP_MANAGER_DURATION,
            CSI_OPERATIONS,
            EVICTIONS,
            IMAGES_COLLECTED,
            POD_START_DURATION,
            POD_WORKER_DURATION,
            RUNTIME_DURATION,
            RUNTIME_ERRORS,
            RUNTIME_OPERATIONS,
            STORAGE_OPERATION_DURATION,
            TERMINATED_CONTAINERS,
        ] {
            out.family(family.name, family.kind, family.help);
            state.node.write_samples(out, family);
        }
    }
}

/// Renders `/metrics/slis`.
pub(crate) fn render_slis() -> String {
    let mut out = Text::default();
    let family = gauge("kubernetes_healthcheck", "Result of a health check: 1 if it passes.");
    let checks = crate::api::health::checks()
        .map(|(name, failure)| (labels(&[("name", name), ("type", "healthz")]), u8::from(failure.is_none())));
    write_family(&mut out, family, checks);
    process::write_start_time(&mut out);
    out.finish()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn label_values_are_escaped() {
        assert_eq!(labels(&[("a", "x\"y\\z\n"), ("b", "é")]), r#"a="x\"y\\z\n",b="é""#);
    }

    #[test]
    fn probe_series_are_dropped_with_their_pod() {
        let pod = coracle_json::json!({"metadata": {"name": "p", "namespace": "n", "uid": "u"}});
        let pod = Pod::from_value(&pod).expect("valid pod");
        let metrics = Metrics::default();
        let record = || metrics.record_probe(&pod, "c", ProbeKind::Liveness, Some(false), Duration::ZERO);
        metrics.add_pod("u");
        record();
        record();
        let line = r#"prober_probe_total{container="c",namespace="n",pod="p",pod_uid="u",probe_type="Liveness",result="failed"} 2"#;
        assert!(metrics.render_probes().contains(line), "{}", metrics.render_probes());
        metrics.remove_pod("u");
        record();
        assert!(!metrics.render_probes().contains("pod=\"p\""));
    }
}
