//! ImagePolicyWebhook: a server is asked whether images may run. Source: `plugin/pkg/admission/imagepolicy`.

use std::time::Duration;

use coracle_api_meta::object::ObjectExt;
use coracle_api_meta::{Map, Status, Value};
use coracle_json::json;
use sha2::{Digest, Sha256};

use crate::access::ImagePolicy;
use crate::cache::Cache;
use crate::registry::admit::{Attempt, Operation};
use crate::remote::Remote;

const CACHED_MAX: usize = 1024;
const TIMEOUT: Duration = Duration::from_secs(30);
/// Annotations of pods that the server is shown.
const SHOWN: &str = ".image-policy.k8s.io/";
const NOTES: &str = "imagepolicywebhook.image-policy.k8s.io/";

/// The server, and its answers by the hash of what it was asked: pods may be large.
pub(crate) struct ImageReviews {
    policy: ImagePolicy,
    remote: Remote,
    answers: Cache<[u8; 32], Value>,
}

impl ImageReviews {
    pub(crate) fn new(policy: &ImagePolicy) -> Result<Self, String> {
        let remote = Remote::new(&policy.server, "kube-apiserver-admission")?.with_first_pause(policy.first_pause);
        Ok(Self { policy: policy.clone(), remote, answers: Cache::new(CACHED_MAX) })
    }

    /// The status of a review, from memory where it is known.
    async fn ask(&self, spec: &Value) -> Result<Value, String> {
        let key: [u8; 32] = Sha256::digest(spec.to_string().as_bytes()).into();
        if let Some(known) = self.answers.get(&key) {
            return Ok(known);
        }
        let review = json!({"kind": "ImageReview", "apiVersion": "imagepolicy.k8s.io/v1alpha1",
            "metadata": {}, "spec": spec, "status": {"allowed": false}});
        let answer = self.remote.ask_with_retries(&review, TIMEOUT).await?;
        let status = answer.get("status").cloned().unwrap_or_default();
        let allowed = status["allowed"] == Value::Bool(true);
        self.answers.put(key, status.clone(), if allowed { self.policy.allow_ttl } else { self.policy.deny_ttl });
        Ok(status)
    }
}

/// What the server is asked about a pod.
fn spec(attempt: &Attempt<'_>, pod: &Value) -> Value {
    let kinds: &[&str] =
        if attempt.subresource.is_empty() { &["containers", "initContainers"] } else { &["ephemeralContainers"] };
    let containers = kinds.iter().filter_map(|kind| pod.at(&["spec", kind])?.as_array()).flatten();
    let images: Vec<Value> = containers.map(|container| json!({"image": container.str_at(&["image"])})).collect();
    let mut spec = json!({"containers": images, "namespace": attempt.target.namespace});
    let shown = pod.annotations().into_iter().flatten().filter(|(key, _)| key.contains(SHOWN));
    let shown: Map = shown.map(|(key, value)| (key.clone(), value.clone())).collect();
    if !shown.is_empty() {
        spec["annotations"] = Value::Object(shown);
    }
    spec
}

pub(super) async fn check(attempt: &Attempt<'_>, pod: &Value) -> Result<(), Status> {
    let writes = matches!(attempt.operation, Operation::Create | Operation::Update);
    let about_pods =
        attempt.target.resource.is("", "pods") && matches!(attempt.subresource, "" | "ephemeralcontainers");
    let Some(reviews) = &attempt.ctx.server.image_reviews else { return Ok(()) };
    if !writes || !about_pods {
        return Ok(());
    }
    let status = match reviews.ask(&spec(attempt, pod)).await {
        Ok(status) => status,
        Err(error) if reviews.policy.default_allow => {
            tracing::warn!(error, "images are allowed although the webhook does not answer");
            attempt.ctx.annotate(&format!("{NOTES}failed-open"), "true");
            return Ok(());
        }
        Err(error) => return Err(attempt.forbidden(&error)),
    };
    for (key, value) in status.get("auditAnnotations").and_then(Value::as_object).into_iter().flatten() {
        attempt.ctx.annotate(&format!("{NOTES}{key}"), value.as_str().unwrap_or_default());
    }
    if status["allowed"] == Value::Bool(true) {
        return Ok(());
    }
    Err(attempt.forbidden(&match status.str_at(&["reason"]) {
        "" => "one or more images rejected by webhook backend".to_owned(),
        reason => format!("image policy webhook backend denied one or more images: {reason}"),
    }))
}
