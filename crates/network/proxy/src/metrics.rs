//! The proxy's metrics, under kube-proxy's names. Source: `pkg/proxy/metrics/metrics.go`.

use std::time::Duration;

use coracle_api_types::Object as _;
use coracle_api_types::k8s_openapi::api::discovery::v1::EndpointSlice;
use coracle_monitor::metrics::{Histograms, exponential_buckets};
use coracle_monitor::text::{Histogram, Text};
use jiff::Timestamp;

/// On an EndpointSlice: when the pod or Service changed that caused its last update.
const TRIGGER_TIME: &str = "endpoints.kubernetes.io/last-change-trigger-time";
/// Limit of the changes that are remembered while syncs fail.
const TRIGGERS_MAX: usize = 4096;
const SYNC_SECONDS: [f64; 15] = exponential_buckets(0.001, 2.0);
/// A subset of upstream's 80 bounds.
const PROGRAMMING_SECONDS: [f64; 16] =
    [0.25, 0.5, 1.0, 2.0, 3.0, 4.0, 5.0, 7.0, 10.0, 15.0, 20.0, 30.0, 45.0, 60.0, 120.0, 300.0];
const FAMILIES: [&str; 2] = [r#"ip_family="IPv4""#, r#"ip_family="IPv6""#];

pub(crate) struct Metrics {
    started: Timestamp,
    last_sync: Timestamp,
    sync_seconds: Histogram,
    /// By IP family.
    programming_seconds: Histograms,
    /// The IP family's label and the trigger time of each change that is not in the kernel yet.
    triggers: Vec<(&'static str, Timestamp)>,
    failures: u64,
    service_changes: u64,
    slice_changes: u64,
}

impl Default for Metrics {
    fn default() -> Self {
        Self {
            started: Timestamp::now(),
            last_sync: Timestamp::UNIX_EPOCH,
            sync_seconds: Histogram::new(&SYNC_SECONDS),
            programming_seconds: Histograms::new(&PROGRAMMING_SECONDS),
            triggers: Vec::new(),
            failures: 0,
            service_changes: 0,
            slice_changes: 0,
        }
    }
}

impl Metrics {
    pub(crate) fn services_changed(&mut self, count: usize) {
        self.service_changes += count as u64;
    }

    pub(crate) fn slice_changed(&mut self, old: Option<&EndpointSlice>, new: Option<&EndpointSlice>) {
        self.slice_changes += 1;
        let time = |slice: Option<&EndpointSlice>| slice?.annotation(TRIGGER_TIME)?.parse::<Timestamp>().ok();
        if let Some((slice, trigger)) = new.zip(time(new))
            && time(old) != Some(trigger)
            && trigger > self.started
            && self.triggers.len() < TRIGGERS_MAX
        {
            self.triggers.push((FAMILIES[usize::from(slice.address_type == "IPv6")], trigger));
        }
    }

    pub(crate) fn synced(&mut self, succeeded: bool, elapsed: Duration, now: Timestamp) {
        self.sync_seconds.took(elapsed);
        if !succeeded {
            self.failures += 1;
            return;
        }
        self.last_sync = now;
        for (family, trigger) in std::mem::take(&mut self.triggers) {
            // The trigger time is from another machine's clock, which may be ahead.
            self.programming_seconds.observe(family, now.duration_since(trigger).as_secs_f64().max(0.0));
        }
    }

    pub(crate) fn render(&self, out: &mut Text) {
        let name = |suffix: &str| format!("kubeproxy_sync_proxy_rules_{suffix}");
        let last_sync = self.last_sync.as_duration().as_secs_f64();
        out.single(&name("last_timestamp_seconds"), "gauge", "Time of the last successful sync.", last_sync);
        out.single(&name("service_changes_total"), "counter", "Changes of Services.", self.service_changes);
        out.single(&name("endpoint_changes_total"), "counter", "Changes of EndpointSlices.", self.slice_changes);
        out.single(&name("nftables_sync_failures_total"), "counter", "Failed syncs.", self.failures);
        out.family(&name("duration_seconds"), "histogram", "Duration of syncs.");
        out.histogram(&name("duration_seconds"), "", &self.sync_seconds);
        FAMILIES.iter().for_each(|family| self.programming_seconds.declare(family));
        let help = "Time from the change of a pod or Service until the node's rules have it.";
        self.programming_seconds.render(out, "kubeproxy_network_programming_duration_seconds", help);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_each_new_trigger_until_a_sync_succeeds() {
        let at = |second| Timestamp::from_second(second).expect("a time");
        let slice = |second| {
            let mut slice = EndpointSlice { address_type: "IPv6".to_owned(), ..EndpointSlice::default() };
            slice.metadata.annotations = Some([(TRIGGER_TIME.to_owned(), at(second).to_string())].into());
            slice
        };
        let mut metrics = Metrics { started: at(100), ..Metrics::default() };
        let mut out = Text::default();
        metrics.slice_changed(None, Some(&slice(50)));
        metrics.slice_changed(Some(&slice(50)), Some(&slice(110)));
        metrics.slice_changed(Some(&slice(110)), Some(&slice(110)));
        metrics.slice_changed(Some(&slice(110)), None);
        for (succeeded, second) in [(false, 111), (true, 113), (true, 120)] {
            metrics.synced(succeeded, Duration::ZERO, at(second));
        }
        metrics.render(&mut out);
        let text = out.finish();
        for (series, value) in [("count", 1), ("sum", 3)] {
            let line =
                format!("kubeproxy_network_programming_duration_seconds_{series}{{ip_family=\"IPv6\"}} {value}\n");
            assert!(text.contains(&line), "{line} in\n{text}");
        }
    }
}
