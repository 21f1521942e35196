//! Takes the way of a new pod without creating one, for `coracle status`.
//!
//! A plain pod and a PVC without a StorageClass go through all admission as dry runs. The scheduler's filters then judge
//! the pod as admission has changed it.

mod admission;
mod placement;
mod storage;

use std::sync::Arc;
use std::time::Duration;

use coracle_api_meta::{Gvr, ObjectExt as _, Value};
use coracle_api_types::Object as _;
use coracle_client::{Client, DynamicApi, Error, WriteParams};
use coracle_json::json;
use coracle_plan_scheduler::ApiObject;
use coracle_problems::{Code, Problem, Severity};
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod};
use tokio::time::{Instant, sleep, timeout};

use self::admission::Refusal;
use super::fetch::reason;
use crate::snapshot::{self, NOT_ENDED};

const NAME: &str = "coracle-status";
const NAMESPACE: &str = "default";
/// Longer than the API server lets a request take, so that its own error names the webhook that hangs.
const DRY_RUN_TIME_MAX: Duration = Duration::from_secs(40);
/// During a rollout, one call may reach a pod that has just stopped.
const ATTEMPTS_MAX: usize = 3;
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// No attempt begins later than this.
const RETRY_TIME_MAX: Duration = Duration::from_secs(5);
const READ_TIME_MAX: Duration = Duration::from_secs(15);
/// What the filters need for a plain pod, apart from the other pods.
const NODE_RESOURCES: [&str; 4] = ["nodes", "csinodes", "csidrivers", "csistoragecapacities"];
/// So many nodes are tried with their own pods, before all pods are read.
const CANDIDATES_MAX: usize = 3;

/// The result of [`try_new_pod`].
#[derive(Debug, Default)]
pub struct Trial {
    /// The steps that were tried, one phrase each.
    pub tried: Vec<String>,
    /// What would stop a new pod, and what could not be checked.
    pub findings: Vec<Problem>,
}

/// Tries whether a plain pod with a PVC would be admitted and placed. Changes nothing.
#[coracle_tasks::boxed]
pub async fn try_new_pod(client: &Client) -> Trial {
    let mut trial = Trial::default();
    let (pod, claim) = tokio::join!(dry_run(client, plain_pod()), dry_run(client, plain_claim()));
    let pod = trial.admitted("pod", pod).unwrap_or_else(plain_pod);
    let claim = trial.admitted("PVC", claim);

    let failure = match timeout(READ_TIME_MAX, trial.place(client, pod, claim)).await {
        Ok(result) => result.err().map(|error| reason(&error)),
        Err(_) => Some(format!("the cluster was not read within {READ_TIME_MAX:?}")),
    };
    let unchecked = |reason| Code::NotChecked.because(format!("the placement of a new pod was not checked: {reason}"));
    trial.findings.extend(failure.map(unchecked));
    trial
}

impl Trial {
    fn admitted(&mut self, kind: &str, result: Result<Value, Refusal>) -> Option<Value> {
        let (remark, object) = match result {
            Ok(object) => ("", Some(object)),
            Err(Refusal::Denial) => {
                (" (which a policy or a quota denied, so that later steps of admission were not tried)", None)
            }
            Err(Refusal::Failure(problem)) => {
                let is_unchecked = problem.severity == Severity::Unknown;
                self.findings.push(*problem);
                if is_unchecked {
                    return None;
                }
                ("", None)
            }
        };
        self.tried.push(format!("the admission of a new {kind}{remark}"));
        object
    }

    async fn place(&mut self, client: &Client, mut pod: Value, claim: Option<Value>) -> Result<(), Error> {
        let mut objects = Vec::new();
        for plural in NODE_RESOURCES {
            objects.extend(snapshot::load_kind(client, plural, "").await?);
        }
        // A cluster without Nodes may be meant to have none.
        if !objects.iter().any(|object| matches!(object, ApiObject::Node(_))) {
            return Ok(());
        }

        let volume = match claim {
            Some(claim) => self.provision(client, claim).await?,
            None => Vec::new(),
        };
        if !["", "default-scheduler"].contains(&pod.str_at(&["spec", "schedulerName"])) {
            let cause = "the placement of a new pod was not checked: admission gives it another scheduler";
            self.findings.push(Code::NotChecked.because(cause).with_remedy(""));
            return Ok(());
        }
        prepare(&mut pod, !volume.is_empty());
        let pod = Arc::new(Pod::from_value(&pod)?);
        objects.extend(volume.iter().cloned());

        // A large cluster has too many pods to read for each trial, and usually room on any node.
        let candidates = placement::fitting(&pod, &objects);
        let candidates = Vec::from_iter(candidates.iter().step_by(candidates.len().div_ceil(CANDIDATES_MAX).max(1)));
        for node in &candidates {
            objects.extend(snapshot::load_kind(client, "pods", &format!("spec.nodeName={node},{NOT_ENDED}")).await?);
        }
        if !placement::fitting(&pod, &objects).iter().any(|node| candidates.contains(&node)) {
            let all = [snapshot::load(client).await?, volume].concat();
            self.findings.extend(placement::problem(&pod, &all));
        }
        self.tried.push("the scheduler's filters".to_owned());
        Ok(())
    }

    /// Judges the StorageClass that admission has given the PVC. Returns the two if the scheduler has to consider them.
    async fn provision(&mut self, client: &Client, mut claim: Value) -> Result<Vec<ApiObject>, Error> {
        let mut classes = Vec::new();
        let mut keep = |class: &mut Value| {
            classes.push(class.clone());
            Ok(())
        };
        snapshot::scan(client, ("storage.k8s.io/v1", "storageclasses"), "", &mut keep).await?;

        let name = claim.str_at(&["spec", "storageClassName"]);
        let Some(class) = classes.iter().find(|class| class.name() == name) else {
            self.findings.extend(storage::missing_class(name, &classes));
            return Ok(Vec::new());
        };

        let mut record = storage::Record::new(class, &claim);
        if record.is_needed() {
            let mut add = |other: &mut Value| {
                record.add(other);
                Ok(())
            };
            snapshot::scan(client, ("v1", "persistentvolumeclaims"), "", &mut add).await?;
            self.findings.extend(record.problem());
        }
        if !storage::is_placed_by_scheduler(class) {
            return Ok(Vec::new());
        }

        claim.set_meta("name", NAME);
        let claim = ApiObject::from(Arc::new(PersistentVolumeClaim::from_value(&claim)?));
        Ok(ApiObject::from_value(class)?.into_iter().chain([claim]).collect())
    }
}

async fn dry_run(client: &Client, object: Value) -> Result<Value, Refusal> {
    let (plural, kind) = if object.kind() == "Pod" { ("pods", "pod") } else { ("persistentvolumeclaims", "PVC") };
    let api = DynamicApi::namespaced(client, &Gvr::new("", "v1", plural), NAMESPACE);
    let params = WriteParams { dry_run: true, ..WriteParams::default() };
    let attempt = async || {
        let Ok(result) = timeout(DRY_RUN_TIME_MAX, api.create(object.to_string().into_bytes(), &params)).await else {
            return Err(Refusal::unchecked(kind, &format!("no response within {DRY_RUN_TIME_MAX:?}")));
        };
        match result.and_then(|bytes| Ok(coracle_json::from_slice::<Value>(&bytes)?)) {
            Ok(admitted) => Ok(admitted),
            Err(error) if wants_optional_field(client, &error).await => Err(Refusal::Denial),
            Err(error) => Err(Refusal::of(kind, &error)),
        }
    };

    let began = Instant::now();
    for _ in 1..ATTEMPTS_MAX {
        match attempt().await {
            Err(refusal) if refusal.is_error() && began.elapsed() < RETRY_TIME_MAX => sleep(RETRY_DELAY).await,
            result => return result,
        }
    }
    attempt().await
}

/// Returns whether a policy has failed only because the object lacks something that it could have, such as a label. Such a
/// policy admits the objects that it is meant to admit. The API server's type check tells it from one that reads a field
/// which no such object has.
async fn wants_optional_field(client: &Client, error: &Error) -> bool {
    let Some(name) = error.status().and_then(|status| admission::policy_that_misses_a_key(&status.message)) else {
        return false;
    };
    let path = format!("/apis/admissionregistration.k8s.io/v1/validatingadmissionpolicies/{name}");
    matches!(timeout(READ_TIME_MAX, client.get_json(&path)).await, Ok(Ok(policy)) if admission::is_well_typed(&policy))
}

/// Returns a pod that requests nothing and has no tolerations, which the strictest Pod Security Standard allows.
fn plain_pod() -> Value {
    let metadata = json!({"generateName": format!("{NAME}-"), "namespace": NAMESPACE, "labels": {"app": NAME}});
    let security = json!({"runAsNonRoot": true, "allowPrivilegeEscalation": false, "capabilities": {"drop": ["ALL"]},
        "seccompProfile": {"type": "RuntimeDefault"}});
    // Without these, a LimitRange of the namespace could make the pod too large for every node.
    let resources = json!({"requests": {"cpu": "0", "memory": "0", "ephemeral-storage": "0"}});
    let container = json!({"name": NAME, "image": "registry.k8s.io/pause:3.10", "securityContext": security, "resources": resources,
        "volumeMounts": [{"name": NAME, "mountPath": "/data"}]});
    json!({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": {"containers": [container], "volumes": [volume()]}})
}

fn volume() -> Value {
    json!({"name": NAME, "persistentVolumeClaim": {"claimName": NAME}})
}

fn plain_claim() -> Value {
    let metadata = json!({"generateName": format!("{NAME}-"), "namespace": NAMESPACE, "labels": {"app": NAME}});
    let spec = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Mi"}}});
    json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": metadata, "spec": spec})
}

/// Removes what only a controller would resolve once the pod exists, such as a scheduling gate.
fn prepare(pod: &mut Value, has_volume: bool) {
    pod.set_meta("name", NAME);
    pod["spec"]["volumes"] = if has_volume { json!([volume()]) } else { json!([]) };
    pod["spec"]["schedulingGates"] = json!([]);
    pod["spec"]["resourceClaims"] = json!([]);
}
