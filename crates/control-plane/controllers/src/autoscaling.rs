//! The HorizontalPodAutoscaler controller: fetches the scale and metrics for each decision.

use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use async_trait::async_trait;
use coracle_api_meta::{GroupVersion, Gvr, LabelSelector, ObjectKey, Quantity, Value};
use coracle_api_types::Object;
use coracle_budget::{Cost, limited};
use coracle_client::{Client, ClusterVersion, DynamicApi, Error, ListParams};
use coracle_driver::{Failure, PlanExecutor, Queue, Reconcile, Request, enqueue_mapped};
use coracle_plan_controllers::autoscaling::{self, PodUsage, Sample, Scale, ScaleHistory, View};
use coracle_plan_core::{Target, select};
use coracle_tasks::locked;
use jiff::Timestamp;
use k8s_openapi::api::autoscaling::v2::{CrossVersionObjectReference, HorizontalPodAutoscaler, MetricIdentifier};
use k8s_openapi::api::core::v1::Pod;

use crate::informers::Informers;
use crate::{Context, Controller, discovery, failures};

const NAME: &str = "horizontal-pod-autoscaler";
const CUSTOM_METRICS: &str = "custom.metrics.k8s.io";
/// The window of custom metrics that do not specify one. Source: `metricServerDefaultMetricWindow`.
const WINDOW: Duration = Duration::from_secs(60);

pub fn start(context: &Context) {
    let queue = Queue::new();
    queue.reconciles(&context.informers.autoscalers);
    // Ignore status updates: autoscalers are resynced periodically.
    enqueue_mapped(&context.tasks, &context.stop, &context.informers.autoscalers, &queue, |change| {
        let spec =
            |object: &Option<Arc<HorizontalPodAutoscaler>>| object.as_ref().map(|autoscaler| autoscaler.spec.clone());
        if change.new.is_some() && spec(&change.old) == spec(&change.new) {
            Vec::new()
        } else {
            vec![change.key.clone()]
        }
    });
    let scaler = Scaler {
        executor: context.executor(NAME),
        client: context.executor(NAME).client().clone(),
        informers: context.informers.clone(),
        histories: Mutex::default(),
        selectors: Mutex::default(),
        settings: context.config.settings.autoscalers,
        version: context.version.clone(),
    };
    context.spawn(scaler, &queue, context.workers(Controller::Autoscaler));
}

struct Scaler {
    executor: PlanExecutor,
    client: Client,
    informers: Informers,
    histories: Mutex<HashMap<ObjectKey, ScaleHistory>>,
    /// The selector of each autoscaler's target.
    selectors: Mutex<BTreeMap<ObjectKey, LabelSelector>>,
    settings: autoscaling::Settings,
    version: ClusterVersion,
}

#[async_trait]
impl Reconcile for Scaler {
    type Key = ObjectKey;

    fn name(&self) -> &str {
        NAME
    }

    async fn reconcile(&self, request: Request<ObjectKey>) -> Result<Option<Duration>, Failure> {
        let Some(scaler) = self.informers.autoscalers.get_key(&request.key) else {
            self.histories.lock().unwrap_or_else(PoisonError::into_inner).remove(&request.key);
            locked(&self.selectors).remove(&request.key);
            return Ok(None);
        };
        let history = self.histories.lock().unwrap_or_else(PoisonError::into_inner).get(&request.key).cloned();
        let namespace = scaler.namespace();
        let scale = self.scale(namespace, &scaler.spec.scale_target_ref).await;
        let selector = scale.as_ref().map(|scale| scale.selector.clone()).unwrap_or_default();
        let pods = self.pods(namespace, &selector);
        let usage = if selector.is_empty() { Ok(Vec::new()) } else { self.usage(namespace, &selector).await };
        let samples = if selector.is_empty() { BTreeMap::new() } else { self.samples(&scaler, &selector).await };
        let view = View {
            scaler: &scaler,
            scale,
            pods: &pods,
            usage,
            samples,
            overlapping: self.overlapping(&request.key, &selector, &pods),
            history: history.unwrap_or_default(),
            steady: request.steady,
            settings: self.settings,
            version: self.version.get(),
        };
        let (plan, mut history) = limited(Cost::OBJECT_MAX, || autoscaling::plan(&view, request.now));
        let executed = self.executor.execute(&plan).await;
        if let Err(failure) = &executed {
            self.executor.record(&failures::autoscaler(&scaler, failure, &plan));
            if failure.resource != HorizontalPodAutoscaler::PLURAL {
                // The plan may have written the status before the scale.
                let latest = self.informers.autoscalers.get_key(&request.key).unwrap_or_else(|| scaler.clone());
                let view = View { scaler: &latest, ..view };
                let report;
                (report, history) =
                    limited(Cost::OBJECT_MAX, || autoscaling::plan_refusal(&view, &failure.message, request.now));
                if let Err(failure) = self.executor.execute(&report).await {
                    self.executor.record(&failures::autoscaler(&scaler, &failure, &report));
                }
            }
        }
        self.histories.lock().unwrap_or_else(PoisonError::into_inner).insert(request.key, history);
        executed.map(|()| plan.requeue_after)
    }
}

impl Scaler {
    async fn scale(&self, namespace: &str, target: &CrossVersionObjectReference) -> Result<Scale, String> {
        let gvr = self.resource(target).await?;
        let api = DynamicApi::namespaced(&self.client, &gvr, namespace);
        let bytes = api.get_subresource(&target.name, "scale").await.map_err(|error| error_message(&error))?;
        let scale: Value = coracle_json::from_slice(&bytes).map_err(|error| error.to_string())?;
        let number =
            |path: &str| scale.pointer(path).and_then(Value::as_i64).and_then(|count| i32::try_from(count).ok());
        Ok(Scale {
            target: Target::new(gvr, ObjectKey::new(namespace, &target.name)),
            desired: number("/spec/replicas").unwrap_or_default(),
            actual: number("/status/replicas").unwrap_or_default(),
            selector: scale.pointer("/status/selector").and_then(Value::as_str).unwrap_or_default().to_owned(),
        })
    }

    /// Resolves a kind to its resource, skipping discovery for the common kinds.
    async fn resource(&self, target: &CrossVersionObjectReference) -> Result<Gvr, String> {
        let version = target.api_version.as_deref().unwrap_or_default();
        let group =
            GroupVersion::parse(version).ok_or_else(|| format!("unexpected GroupVersion string: {version}"))?.group;
        let known = [("Deployment", "deployments"), ("ReplicaSet", "replicasets"), ("StatefulSet", "statefulsets")];
        if group == "apps"
            && let Some((_, plural)) = known.iter().find(|(kind, _)| *kind == target.kind)
        {
            return Ok(Gvr::new("apps", "v1", *plural));
        }
        let found = discovery::find_kind(&self.client, &escaped(&group), &target.kind)
            .await
            .map_err(|error| error_message(&error))?;
        found
            .map(|resource| resource.gvr)
            .ok_or_else(|| format!("no matches for kind {:?} in group {group:?}", target.kind))
    }

    fn pods(&self, namespace: &str, selector: &str) -> Vec<Arc<Pod>> {
        let Some(selector) = LabelSelector::parse(selector).ok().filter(|_| !selector.is_empty()) else {
            return Vec::new();
        };
        crate::indexes::selected(&self.informers.pods, namespace, &selector)
    }

    /// Records the autoscaler's selector, and returns all autoscalers that select one of its pods.
    fn overlapping(&self, key: &ObjectKey, selector: &str, pods: &[Arc<Pod>]) -> Vec<String> {
        let mut selectors = locked(&self.selectors);
        match LabelSelector::parse(selector) {
            Ok(parsed) if !selector.is_empty() => selectors.insert(key.clone(), parsed),
            _ => selectors.remove(key),
        };

        let near = selectors
            .range(ObjectKey::new(&key.namespace, "")..)
            .take_while(|(other, _)| other.namespace == key.namespace);
        let selecting =
            near.filter(|(_, selector)| pods.iter().any(|pod| select::matches(selector, pod.metadata.labels.as_ref())));
        selecting.map(|(other, _)| other.to_string()).collect()
    }

    async fn usage(&self, namespace: &str, selector: &str) -> Result<Vec<PodUsage>, String> {
        let api = DynamicApi::namespaced(&self.client, &Gvr::new("metrics.k8s.io", "v1beta1", "pods"), namespace);
        let items = api.list(&ListParams::default().labels(selector)).await;
        let items = items
            .map_err(|error| format!("unable to fetch metrics from resource metrics API: {}", error_message(&error)))?;
        if items.is_empty() {
            return Err("no metrics returned from resource metrics API".to_owned());
        }
        Ok(items.iter().filter_map(read_usage).collect())
    }

    /// Fetches the non-resource metrics, by index in the spec.
    async fn samples(
        &self,
        scaler: &HorizontalPodAutoscaler,
        selector: &str,
    ) -> BTreeMap<usize, Result<Sample, String>> {
        let namespace = scaler.namespace();
        let mut samples = BTreeMap::new();
        for (position, spec) in scaler.spec.metrics.iter().flatten().enumerate() {
            let sample = if let Some(source) = &spec.pods {
                let items = self.custom(namespace, "pods/*", selector, &source.metric).await;
                items.map(|items| Sample::Pods(items.iter().filter_map(read_pod).collect()))
            } else if let Some(source) = &spec.object {
                self.of_object(namespace, &source.described_object, &source.metric).await
            } else if let Some(source) = &spec.external {
                self.external(namespace, &source.metric).await
            } else {
                continue;
            };
            samples.insert(position, sample);
        }
        samples
    }

    async fn custom(
        &self,
        namespace: &str,
        objects: &str,
        selector: &str,
        metric: &MetricIdentifier,
    ) -> Result<Vec<Value>, String> {
        let prefix = "unable to fetch metrics from custom metrics API";
        let group = self.client.get_json(&format!("/apis/{CUSTOM_METRICS}")).await;
        let group = group.map_err(|_| format!("{prefix}: no custom metrics API ({CUSTOM_METRICS}) registered"))?;
        let version = group.pointer("/preferredVersion/version").and_then(Value::as_str).unwrap_or("v1beta1");
        let gvr = Gvr::new(CUSTOM_METRICS, version, format!("{objects}/{}", escaped(&metric.name)));
        let params = ListParams {
            label_selector: selector.to_owned(),
            metric_label_selector: labels_of(metric),
            ..ListParams::default()
        };
        let items = DynamicApi::namespaced(&self.client, &gvr, namespace).list(&params).await;
        let items = items.map_err(|error| format!("{prefix}: {}", error_message(&error)))?;
        if items.is_empty() { Err("no metrics returned from custom metrics API".to_owned()) } else { Ok(items) }
    }

    async fn of_object(
        &self,
        namespace: &str,
        object: &CrossVersionObjectReference,
        metric: &MetricIdentifier,
    ) -> Result<Sample, String> {
        let objects = if object.kind == "Namespace" {
            "metrics".to_owned()
        } else {
            format!("{}/{}", self.resource(object).await?.group_resource(), escaped(&object.name))
        };
        let items = self.custom(namespace, &objects, "", metric).await?;
        items.first().and_then(value_of).map(Sample::Value).ok_or_else(|| "the metric has no value".to_owned())
    }

    async fn external(&self, namespace: &str, metric: &MetricIdentifier) -> Result<Sample, String> {
        // The metric takes the place of the resource, which client-go puts in lower case.
        let gvr = Gvr::new("external.metrics.k8s.io", "v1beta1", escaped(&metric.name.to_lowercase()));
        let params = ListParams::default().labels(&labels_of(metric));
        let items = DynamicApi::namespaced(&self.client, &gvr, namespace).list(&params).await;
        let items = items
            .map_err(|error| format!("unable to fetch metrics from external metrics API: {}", error_message(&error)))?;
        if items.is_empty() {
            return Err("no metrics returned from external metrics API".to_owned());
        }
        Ok(Sample::Value(items.iter().filter_map(value_of).fold(0, i64::saturating_add)))
    }
}

/// Percent-encodes a name from the spec as one segment of a path.
fn escaped(name: &str) -> String {
    let encode = |byte: u8| {
        if byte.is_ascii_alphanumeric() || b"-._~:".contains(&byte) {
            char::from(byte).to_string()
        } else {
            format!("%{byte:02X}")
        }
    };
    name.bytes().map(encode).collect()
}

fn labels_of(metric: &MetricIdentifier) -> String {
    metric.selector.as_ref().map(|selector| select::compile(selector).to_string()).unwrap_or_default()
}

/// Returns a metric's value in milli-units.
fn value_of(item: &Value) -> Option<i64> {
    Some(Quantity::parse(item.get("value")?.as_str()?).ok()?.milli_value())
}

/// Parses a pod's custom metric.
fn read_pod(item: &Value) -> Option<PodUsage> {
    let seconds = item.get("windowSeconds").and_then(Value::as_u64);
    let value = BTreeMap::from([(String::new(), value_of(item)?)]);
    Some(PodUsage {
        name: item.pointer("/describedObject/name")?.as_str()?.to_owned(),
        timestamp: item.get("timestamp")?.as_str()?.parse().ok()?,
        window: seconds.map_or(WINDOW, Duration::from_secs),
        containers: BTreeMap::from([(String::new(), value)]),
    })
}

fn error_message(error: &Error) -> String {
    match error {
        Error::Api(status) => status.message.clone(),
        other => other.to_string(),
    }
}

fn read_usage(item: &Value) -> Option<PodUsage> {
    let text = |path: &str| item.pointer(path).and_then(Value::as_str).unwrap_or_default();
    let mut containers = BTreeMap::new();
    for container in item.get("containers").and_then(Value::as_array).into_iter().flatten() {
        let usage = container.get("usage").and_then(Value::as_object).into_iter().flatten();
        let amounts = usage
            .filter_map(|(name, amount)| Some((name.clone(), Quantity::parse(amount.as_str()?).ok()?.milli_value())));
        containers.insert(container.get("name")?.as_str()?.to_owned(), amounts.collect());
    }
    Some(PodUsage {
        name: text("/metadata/name").to_owned(),
        timestamp: text("/timestamp").parse::<Timestamp>().ok()?,
        window: duration(text("/window")),
        containers,
    })
}

/// Parses a Go duration such as `1m15.5s`. A malformed one counts as zero.
fn duration(text: &str) -> Duration {
    coracle_api_meta::duration::parse_clamped(text).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_go_durations() {
        let millis = |text: &str| duration(text).as_millis();
        assert_eq!([millis("15s"), millis("1m15.5s"), millis("0s"), millis("?")], [15_000, 75_500, 0, 0]);
    }

    /// Serves discovery for one group, and records the paths of all requests.
    struct Server(Arc<Mutex<Vec<String>>>);

    #[async_trait]
    impl coracle_client::Transport for Server {
        async fn send(
            &self,
            request: http::Request<bytes::Bytes>,
        ) -> Result<http::Response<coracle_client::Body>, coracle_client::TransportError> {
            locked(&self.0).push(request.uri().path().to_owned());
            let body = r#"{"preferredVersion": {"groupVersion": "a.test/v1"}, "resources": [{"name": "apps", "kind": "App"}]}"#;
            Ok(http::Response::new(coracle_client::full_body(bytes::Bytes::from(body))))
        }
    }

    #[tokio::test]
    async fn finds_overlaps_and_resources_and_escapes_metric_names() {
        let paths = Arc::default();
        let client = Client::new(Arc::new(Server(Arc::clone(&paths))), "test");
        let scaler = Scaler {
            executor: PlanExecutor::new(&client, NAME, Arc::default()),
            client,
            informers: crate::fixtures::informers(&[]).await,
            histories: Mutex::default(),
            selectors: Mutex::default(),
            settings: autoscaling::Settings::default(),
            version: ClusterVersion::default(),
        };

        let pod = crate::fixtures::typed(&coracle_json::json!({"metadata": {"labels": {"a": "1", "b": "1"}}}));
        let pods = [Arc::new(pod)];
        for (name, selector, count) in [("x", "a=1", 1), ("y", "a=2", 1), ("z", "b=1", 2)] {
            assert_eq!(scaler.overlapping(&ObjectKey::new("ns", name), selector, &pods).len(), count);
        }

        let target =
            CrossVersionObjectReference { api_version: Some("a.test/v1".into()), kind: "App".into(), name: "a".into() };
        assert_eq!(scaler.resource(&target).await, Ok(Gvr::new("a.test", "v1", "apps")));
        let metric = MetricIdentifier { name: "Mail queue#2".into(), selector: None };
        assert!(scaler.external("ns", &metric).await.is_err());
        assert_eq!(
            *locked(&paths),
            ["/apis/a.test", "/apis/a.test/v1", "/apis/external.metrics.k8s.io/v1beta1/namespaces/ns/mail%20queue%232"]
        );
    }
}
