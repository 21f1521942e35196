//! Requests and renews the certificates of `podCertificate` volume sources.
//!
//! A private key exists only in this process and in the pod's volume, which is in memory. After a restart the kubelet
//! requests new certificates, and the volumes keep their files until those are issued.
//! Source: `pkg/kubelet/podcertificate`.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use coracle_api_types::Object as _;
use coracle_backoff::Backoff;
use coracle_client::{Api, Client, EventRecorder, reference_to};
use coracle_pki::workload::{PodKey, clean_chain};
use coracle_tasks::{Clock, Task, locked};
use k8s_openapi::ByteString;
use k8s_openapi::api::certificates::v1::PodCertificateRequest;
use k8s_openapi::api::certificates::v1::PodCertificateRequestSpec;
use k8s_openapi::api::core::v1::{Node, ObjectReference, Pod, PodCertificateProjection, ServiceAccount};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};
use tokio::sync::watch;
use tokio_util::sync::DropGuard;

use crate::context::{Context, blocking};
use crate::source::Workers;
use crate::{Error, Result};

/// Each has a key to generate and a request to store, and the API does not limit them.
const SOURCES_PER_POD_MAX: usize = 32;
/// With a quick signer, the pod then gets no FailedMount event.
const FIRST_WAIT: Duration = Duration::from_secs(2);
const POLL: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(10));
const RETRY: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(60));
/// A signer that has refused is asked again only this much later.
const REFUSED_DELAY: Duration = Duration::from_secs(600);
const CLOCK_CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// Generating an RSA key takes seconds of CPU, so the pods of a node take turns.
static RSA_TURN: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());

pub(crate) struct Credential {
    pub(crate) key_pem: String,
    pub(crate) chain_pem: String,
}

/// The latest credential, or why there has been none.
type Outcome = Option<std::result::Result<Arc<Credential>, String>>;

struct Source {
    projection: PodCertificateProjection,
    outcome: watch::Receiver<Outcome>,
    _stop: DropGuard,
}

/// The sources by the UID of their pod. Equal sources of one pod share a certificate.
#[derive(Default)]
pub(crate) struct PodCertificates(Mutex<HashMap<String, Vec<Source>>>);

impl PodCertificates {
    /// Returns the current credential of a source. The pod's worker is woken when there is a new one.
    pub(crate) async fn get(
        &self,
        ctx: &Context,
        pod: &Pod,
        projection: &PodCertificateProjection,
    ) -> Result<Arc<Credential>> {
        let (mut outcome, is_new) = self.follow(ctx, pod, projection)?;
        if is_new {
            let _ = tokio::time::timeout(FIRST_WAIT, outcome.wait_for(Option::is_some)).await;
        }
        let pending = || Err(format!("credential bundle is not issued yet by {}", projection.signer_name));
        outcome.borrow().clone().unwrap_or_else(pending).map_err(Error::message)
    }

    /// Drops a pod's keys, and ends their renewal.
    pub(crate) fn release(&self, pod_uid: &str) {
        locked(&self.0).remove(pod_uid);
    }

    fn follow(
        &self,
        ctx: &Context,
        pod: &Pod,
        projection: &PodCertificateProjection,
    ) -> Result<(watch::Receiver<Outcome>, bool)> {
        let mut pods = locked(&self.0);
        let sources = pods.entry(pod.uid().to_owned()).or_default();
        if let Some(source) = sources.iter().find(|source| source.projection == *projection) {
            return Ok((source.outcome.clone(), false));
        }
        if sources.len() >= SOURCES_PER_POD_MAX {
            return Err(Error::message(format!("a pod may have at most {SOURCES_PER_POD_MAX} podCertificate sources")));
        }

        let (sender, outcome) = watch::channel(None);
        let stop = ctx.stop.child_token();
        let renewer = Renewer {
            client: ctx.client.clone(),
            events: ctx.events.clone(),
            workers: ctx.workers.clone(),
            clock: ctx.config.clock.clone(),
            pod: reference_to(pod),
            template: request_for(pod, &ctx.config.node_name, projection),
            key_type: projection.key_type.clone(),
        };
        Task::until("pod certificate", &stop, renewer.run(sender)).spawn();
        sources.push(Source { projection: projection.clone(), outcome: outcome.clone(), _stop: stop.drop_guard() });
        Ok((outcome, true))
    }
}

/// Returns a request without its key, and without the UIDs that must be looked up.
fn request_for(pod: &Pod, node: &str, projection: &PodCertificateProjection) -> PodCertificateRequest {
    let owner = OwnerReference {
        api_version: "v1".to_owned(),
        kind: "Pod".to_owned(),
        name: pod.name().to_owned(),
        uid: pod.uid().to_owned(),
        ..OwnerReference::default()
    };
    let metadata = ObjectMeta {
        generate_name: Some("req-".to_owned()),
        namespace: Some(pod.namespace().to_owned()),
        owner_references: Some(vec![owner]),
        ..ObjectMeta::default()
    };
    let spec = PodCertificateRequestSpec {
        signer_name: projection.signer_name.clone(),
        pod_name: pod.name().to_owned(),
        pod_uid: pod.uid().to_owned(),
        service_account_name: pod.spec.as_ref().and_then(|spec| spec.service_account_name.clone()).unwrap_or_default(),
        node_name: node.to_owned(),
        max_expiration_seconds: projection.max_expiration_seconds,
        unverified_user_annotations: projection.user_annotations.clone(),
        ..PodCertificateRequestSpec::default()
    };
    PodCertificateRequest { metadata, spec, status: None }
}

/// What a signer has decided.
#[derive(Debug, PartialEq, Eq)]
enum Decision {
    /// The chain, and the time after which to renew it.
    Issued(String, Duration),
    /// The condition's type, and a message.
    Refused(String, String),
}

fn decision(request: &PodCertificateRequest) -> Option<Decision> {
    let status = request.status.as_ref()?;
    let condition = status.conditions.as_ref()?.first()?;
    if condition.type_ != "Issued" {
        let message = format!(
            "PodCertificateRequest {}/{} is {}, reason={:?}, message={:?}",
            request.namespace(),
            request.name(),
            condition.type_.to_lowercase(),
            condition.reason,
            condition.message
        );
        return Some(Decision::Refused(condition.type_.clone(), message));
    }
    // Both times are the signer's, so this machine's clock may differ from it.
    let fresh_for = status.begin_refresh_at.as_ref()?.0.duration_since(status.not_before.as_ref()?.0);
    Some(Decision::Issued(clean_chain(status.certificate_chain.as_deref()?), fresh_for.unsigned_abs()))
}

/// Keeps one source supplied.
struct Renewer {
    client: Client,
    events: EventRecorder,
    workers: Workers,
    clock: Clock,
    pod: ObjectReference,
    template: PodCertificateRequest,
    key_type: String,
}

impl Renewer {
    async fn run(self, outcome: watch::Sender<Outcome>) {
        let mut retries = RETRY.delays();
        loop {
            let (result, delay) = match self.request().await {
                Ok((key_pem, Decision::Issued(chain_pem, fresh_for))) => {
                    retries.reset();
                    (Ok(Arc::new(Credential { key_pem, chain_pem })), fresh_for)
                }
                Ok((_, Decision::Refused(reason, message))) => {
                    self.events.warning(&self.pod, &reason, &message);
                    (Err(message), REFUSED_DELAY)
                }
                Err(error) => {
                    let message = format!("request a certificate from {}: {error}", self.template.spec.signer_name);
                    self.events.warning(&self.pod, "FailedCertificateRequest", &message);
                    (Err(message), retries.failed())
                }
            };

            // A failed renewal leaves the pod its certificate.
            if result.is_ok() || !matches!(*outcome.borrow(), Some(Ok(_))) {
                outcome.send_replace(Some(result));
                self.workers.wake(&self.template.spec.pod_uid);
            }
            self.sleep(delay).await;
        }
    }

    /// The monotonic clock misses a suspend, and the wall clock can be set back, so either ends the wait.
    async fn sleep(&self, delay: Duration) {
        let steady = Instant::now();
        let wall = self.clock.now();
        let passed =
            || Duration::try_from(self.clock.now().duration_since(wall)).unwrap_or_default().max(steady.elapsed());
        while let Some(left) = delay.checked_sub(passed()).filter(|left| !left.is_zero()) {
            tokio::time::sleep(left.min(CLOCK_CHECK_INTERVAL)).await;
        }
    }

    /// Returns a new key, and the signer's decision about it.
    async fn request(&self) -> Result<(String, Decision)> {
        let mut request = self.template.clone();
        let namespace = self.template.namespace();
        let account =
            Api::<ServiceAccount>::namespaced(&self.client, namespace).get(&request.spec.service_account_name).await?;
        account.uid().clone_into(&mut request.spec.service_account_uid);
        let node = Api::<Node>::all(&self.client).get(&request.spec.node_name).await?;
        node.uid().clone_into(&mut request.spec.node_uid);

        let key = self.generate().await?;
        request.spec.stub_pkc_s10_request = ByteString(key.request);
        let api = Api::<PodCertificateRequest>::namespaced(&self.client, namespace);
        let created = api.create(&request).await?;

        let mut delays = POLL.delays();
        loop {
            tokio::time::sleep(delays.failed()).await;
            match api.get(created.name()).await {
                Ok(current) if current.uid() == created.uid() => {
                    if let Some(decision) = decision(&current) {
                        return Ok((key.key_pem, decision));
                    }
                }
                // The request outlasts an outage of the API server.
                Err(error) if error.status().is_none_or(|status| !matches!(status.code, 403 | 404)) => {}
                // The Node authorizer forbids reading a request that no longer exists.
                _ => {
                    return Err(Error::message(format!(
                        "PodCertificateRequest {} was deleted unanswered",
                        created.name()
                    )));
                }
            }
        }
    }

    async fn generate(&self) -> Result<PodKey> {
        let _turn = if self.key_type.starts_with("RSA") { Some(RSA_TURN.lock().await) } else { None };
        let key_type = self.key_type.clone();
        blocking(move || PodKey::generate(&key_type))
            .await
            .map_err(|error| Error::message(format!("generate a key: {error}")))
    }
}

#[cfg(test)]
mod tests {
    use coracle_json::{Value, from_value, json};

    use super::*;

    #[test]
    fn reads_the_signers_decision() {
        let decide = |kind: &str, mut status: Value| {
            status["conditions"] = json!([{"type": kind, "status": "True", "reason": "R", "message": "m", "lastTransitionTime": "2026-01-01T00:00:00Z"}]);
            decision(
                &from_value(json!({"metadata": {"namespace": "n", "name": "r"}, "status": status})).expect("a request"),
            )
        };
        let chain = "-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n";
        let issued = json!({"certificateChain": format!("text\n{chain}"), "notBefore": "2001-01-01T00:00:00Z", "beginRefreshAt": "2001-01-01T00:30:00Z"});
        assert_eq!(decide("Issued", issued), Some(Decision::Issued(chain.to_owned(), Duration::from_secs(1800))));

        let message = r#"PodCertificateRequest n/r is denied, reason="R", message="m""#;
        assert_eq!(decide("Denied", json!({})), Some(Decision::Refused("Denied".to_owned(), message.to_owned())));
        assert_eq!(decision(&PodCertificateRequest::default()), None);
    }
}
