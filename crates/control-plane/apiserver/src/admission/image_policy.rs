//! ImagePolicyWebhook: an external service decides whether a pod's images may run.
//! Source: `plugin/pkg/admission/imagepolicy`.

use std::time::Duration;

use coracle_api_meta::object::ObjectExt;
use coracle_api_meta::{Map, Status, Value};
use coracle_json::json;

use super::{Attempt, Operation};
use crate::cache::Cache;
use crate::config::access::ImagePolicy;
use crate::identity::sha256;
use crate::outgoing::webhook_client::WebhookClient;

const CACHED_MAX: usize = 1024;
const TIMEOUT: Duration = Duration::from_secs(30);
/// Pod annotations that contain this are forwarded to the webhook.
const FORWARDED_ANNOTATIONS: &str = ".image-policy.k8s.io/";
const AUDIT_PREFIX: &str = "imagepolicywebhook.image-policy.k8s.io/";

/// The webhook client and its cached responses, keyed by a hash of the review because pods can be large.
pub(crate) struct ImageReviews {
    policy: ImagePolicy,
    client: WebhookClient,
    cache: Cache<[u8; 32], Value>,
}

impl ImageReviews {
    pub(crate) fn new(policy: &ImagePolicy) -> Result<Self, String> {
        let client = WebhookClient::new(&policy.server, "kube-apiserver-admission", "the image policy webhook")?
            .with_initial_backoff(policy.initial_backoff);
        Ok(Self { policy: policy.clone(), client, cache: Cache::new(CACHED_MAX) })
    }

    /// Returns the status of a review, from the cache if possible.
    async fn review(&self, spec: &Value) -> Result<Value, String> {
        let key = sha256(spec.to_string());
        if let Some(cached) = self.cache.get(&key) {
            return Ok(cached);
        }
        let review = json!({"kind": "ImageReview", "apiVersion": "imagepolicy.k8s.io/v1alpha1",
            "metadata": {}, "spec": spec, "status": {"allowed": false}});
        let response = self.client.post_with_retries(&review, TIMEOUT).await?;
        let status = response.get("status").cloned().unwrap_or_default();
        let allowed = status["allowed"] == Value::Bool(true);
        self.cache.put(key, status.clone(), if allowed { self.policy.allow_ttl } else { self.policy.deny_ttl });
        Ok(status)
    }
}

/// Builds the `ImageReview` spec for a pod.
fn spec(attempt: &Attempt<'_>, pod: &Value) -> Value {
    let kinds: &[&str] =
        if attempt.subresource.is_empty() { &["containers", "initContainers"] } else { &["ephemeralContainers"] };
    let containers = kinds.iter().filter_map(|kind| pod.at(&["spec", kind])?.as_array()).flatten();
    let images: Vec<Value> = containers.map(|container| json!({"image": container.str_at(&["image"])})).collect();
    let mut spec = json!({"containers": images, "namespace": attempt.target.namespace});
    let annotations = pod.annotations().into_iter().flatten().filter(|(key, _)| key.contains(FORWARDED_ANNOTATIONS));
    let annotations: Map = annotations.map(|(key, value)| (key.clone(), value.clone())).collect();
    if !annotations.is_empty() {
        spec["annotations"] = Value::Object(annotations);
    }
    spec
}

pub(super) async fn check(attempt: &Attempt<'_>, pod: &Value) -> Result<(), Status> {
    let writes = matches!(attempt.operation, Operation::Create | Operation::Update);
    let about_pods =
        attempt.target.resource.is("", "pods") && matches!(attempt.subresource, "" | "ephemeralcontainers");
    let Some(reviews) = &attempt.chain.image_reviews else { return Ok(()) };
    if !writes || !about_pods {
        return Ok(());
    }
    let status = match reviews.review(&spec(attempt, pod)).await {
        Ok(status) => status,
        Err(error) if reviews.policy.default_allow => {
            tracing::warn!(error, "image policy webhook failed, admitting the pod because defaultAllow is set");
            attempt.ctx.annotate(&format!("{AUDIT_PREFIX}failed-open"), "true");
            return Ok(());
        }
        Err(error) => return Err(attempt.forbidden(&error)),
    };
    for (key, value) in status.get("auditAnnotations").and_then(Value::as_object).into_iter().flatten() {
        attempt.ctx.annotate(&format!("{AUDIT_PREFIX}{key}"), value.as_str().unwrap_or_default());
    }
    if status["allowed"] == Value::Bool(true) {
        return Ok(());
    }
    Err(attempt.forbidden(&match status.str_at(&["reason"]) {
        "" => "one or more images rejected by webhook backend".to_owned(),
        reason => format!("image policy webhook backend denied one or more images: {reason}"),
    }))
}
