//! Carries out scheduling decisions in background tasks.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};

use coracle_api_types::Object;
use coracle_client::{Api, Client, EventRecorder, reference_to};
use coracle_json::json;
use coracle_plan_scheduler::plugins::volume_binding::failure_message;
use coracle_plan_scheduler::{Binding, Failure, Write};
use coracle_tasks::{Task, locked, warn_limited};
use k8s_openapi::api::core::v1::Pod;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::extenders::Extender;
use crate::metrics::{Attempt, Metrics};
use crate::{Config, Input, devices, report, volumes};

/// How many decisions can be in API calls at once. The scheduler pauses when all are taken.
const CALLS_MAX: usize = 128;

/// The right to carry out one decision.
pub type Slot = OwnedSemaphorePermit;

/// Spawns the API calls for scheduling decisions.
pub struct Executor {
    shared: Arc<Shared>,
    tasks: TaskTracker,
}

struct Shared {
    client: Client,
    /// By the name of the profile.
    recorders: HashMap<String, EventRecorder>,
    binder: Option<Extender>,
    metrics: Arc<Metrics>,
    slots: Arc<Semaphore>,
    inputs: mpsc::Sender<Input>,
    stop: CancellationToken,
    rejections: Rejections,
}

/// The UID of the first pod whose Binding was rejected, since the last that was accepted.
#[derive(Default)]
struct Rejections(Mutex<Option<String>>);

impl Rejections {
    /// Returns whether the Bindings of more than one pod are being rejected.
    fn add(&self, uid: &str) -> bool {
        locked(&self.0).get_or_insert_with(|| uid.to_owned()) != uid
    }

    fn clear(&self) {
        *locked(&self.0) = None;
    }
}

impl Executor {
    pub fn new(
        config: &Config,
        client: Client,
        inputs: mpsc::Sender<Input>,
        tasks: TaskTracker,
        stop: CancellationToken,
    ) -> Self {
        let names = config.scheduler_names().into_iter();
        let recorders = names.map(|name| (name.to_owned(), EventRecorder::new(&client, name, ""))).collect();
        let binder = config.extenders.iter().find(|extender| extender.binds()).cloned();
        let slots = Arc::new(Semaphore::new(CALLS_MAX));
        Self {
            shared: Arc::new(Shared {
                client,
                recorders,
                binder,
                metrics: config.metrics.clone(),
                slots,
                inputs,
                stop,
                rejections: Rejections::default(),
            }),
            tasks,
        }
    }

    pub fn try_slot(&self) -> Option<Slot> {
        self.shared.slots.clone().try_acquire_owned().ok()
    }

    /// Waits until a slot is free.
    pub async fn wait_for_slot(&self) {
        let _ = self.shared.slots.acquire().await;
    }

    pub fn bind(&self, mut binding: Binding, attempt: Attempt, slot: Slot) {
        let shared = self.shared.clone();
        Task::finite("scheduler binding", async move {
            let mut result = shared.write(&mut binding).await;
            if result.is_ok() && !binding.waits {
                result = shared.bind(&binding).await;
            }
            drop(slot);

            let input = match result {
                Ok(()) if binding.waits => Input::Wait(Box::new(binding)),
                Ok(()) => return shared.record_bound(&binding, attempt),
                Err(error) => {
                    shared.metrics.binding_failed(binding.pod.scheduler_name(), attempt);
                    Input::BindingFailed(Box::new(binding), error)
                }
            };
            // The send only fails if the scheduler has stopped.
            let _ = shared.inputs.send(input).await;
        })
        .spawn_tracked(&self.tasks);
    }

    /// Without a slot the task waits for one. Only failed bindings come without, so they limit such tasks.
    pub fn report(&self, failure: Failure, slot: Option<Slot>) {
        let shared = self.shared.clone();
        Task::finite("scheduler report", async move {
            let Some(recorder) = shared.recorders.get(failure.pod.scheduler_name()) else { return };
            let _slot = match slot {
                Some(slot) => Some(slot),
                None => shared.slots.clone().acquire_owned().await.ok(),
            };
            if !report::report(&shared.client, recorder, &shared.metrics, &failure).await {
                let _ = shared.inputs.send(Input::Retry(failure.pod.uid().to_owned())).await;
            }
        })
        .spawn_tracked(&self.tasks);
    }
}

/// Why a pod was not bound.
#[derive(Debug, PartialEq, Eq)]
pub enum BindError {
    /// There is nothing to record: the pod is gone, or the scheduler is stopping.
    Abandoned,
    Failed(String),
}

impl Shared {
    /// Makes the writes that precede the binding.
    async fn write(&self, binding: &mut Binding) -> Result<(), BindError> {
        let pod = &**binding.pod.pod();
        if binding.nominates {
            report::nominate(&self.client, pod, &binding.node).await;
        }
        for write in &mut binding.writes {
            let result = match write {
                Write::Volume(action) => {
                    let started = volumes::start(&self.client, action, &binding.node).await;
                    started.map_err(|error| failure_message(&error.to_string()))
                }
                Write::Devices(write) => devices::write(&self.client, &self.metrics, pod, write).await,
            };
            result.map_err(BindError::Failed)?;
        }
        Ok(())
    }

    async fn bind(&self, binding: &Binding) -> Result<(), BindError> {
        let pod = &**binding.pod.pod();
        let node = binding.node.as_str();
        if let Some(binder) = self.binder.as_ref().filter(|binder| binder.config.is_interested(&binding.pod)) {
            let bound = self.stop.run_until_cancelled(binder.bind(pod, node)).await.ok_or(BindError::Abandoned)?;
            return bound.map_err(BindError::Failed);
        }
        let body = json!({
            "apiVersion": "v1",
            "kind": "Binding",
            "metadata": {"name": pod.name(), "namespace": pod.namespace(), "uid": pod.uid()},
            "target": {"kind": "Node", "name": node},
        });
        let api = Api::<Pod>::namespaced(&self.client, pod.namespace());
        match api.dynamic().create_subresource(pod.name(), "binding", body.to_string().into_bytes()).await {
            Ok(_) => {
                self.rejections.clear();
                Ok(())
            }
            Err(error) if error.is_not_found() => Err(BindError::Abandoned),
            Err(error) => {
                if self.rejections.add(pod.uid()) {
                    // Without the field `pod`, `coracle status` does not take this for the mistake of one pod.
                    warn_limited!(%error, "the API server rejects the bindings of pods; retrying");
                }
                Err(BindError::Failed(format!("binding rejected: {error}")))
            }
        }
    }

    fn record_bound(&self, binding: &Binding, attempt: Attempt) {
        let profile = binding.pod.scheduler_name();
        self.metrics.bound(profile, attempt);
        let Some(recorder) = self.recorders.get(profile) else { return };
        let pod = &**binding.pod.pod();
        let message = format!("Successfully assigned {}/{} to {}", pod.namespace(), pod.name(), binding.node);
        recorder.action(("Binding", None), &reference_to(pod), "Normal", "Scheduled", &message);
    }
}

#[cfg(test)]
mod tests {
    use coracle_fake_api::Script;
    use coracle_plan_scheduler::plugins::volume_binding::VolumeAction;
    use coracle_plan_scheduler::{ApiObject, Planner, Source, Step};
    use jiff::Timestamp;

    use super::*;

    #[test]
    fn one_rejected_pod_is_no_news() {
        let rejections = Rejections::default();
        assert_eq!(["a", "a", "b"].map(|uid| rejections.add(uid)), [false, false, true]);
        rejections.clear();
        assert!(!rejections.add("b"));
    }

    #[tokio::test]
    async fn a_pod_that_needs_a_volume_is_nominated_and_goes_back_to_the_planner() {
        const NOMINATE: &str = "PATCH /api/v1/namespaces/x/pods/p/status";
        const SELECT: &str = "PATCH /api/v1/namespaces/x/persistentvolumeclaims/data";
        let objects = [
            json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": "a"}, "status": {"allocatable": {"pods": "1"}}}),
            json!({"apiVersion": "storage.k8s.io/v1", "kind": "StorageClass", "metadata": {"name": "late"},
                "provisioner": "driver", "volumeBindingMode": "WaitForFirstConsumer"}),
            json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": "data", "namespace": "x"},
                "spec": {"storageClassName": "late"}}),
            json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "p", "namespace": "x", "uid": "1"},
                "spec": {"containers": [], "volumes": [{"name": "v", "persistentVolumeClaim": {"claimName": "data"}}]}}),
        ];
        let now = Timestamp::UNIX_EPOCH;
        let mut planner = Planner::new(Arc::default(), 0);
        Source::ALL.into_iter().for_each(|source| planner.source_synced(source));
        objects.iter().flat_map(ApiObject::from_value).flatten().for_each(|object| planner.set(&object, now));
        let Some(Step::Bind(binding)) = planner.next(now) else { panic!("no binding") };

        let server = Script::default();
        server.respond(NOMINATE, objects[3].clone()).respond(SELECT, json!({"metadata": {"resourceVersion": "7"}}));
        let (sender, mut inputs) = mpsc::channel(1);
        let stop = CancellationToken::new();
        let executor = Executor::new(&Config::default(), server.client(), sender, TaskTracker::new(), stop);
        let attempt = Attempt { started: std::time::Instant::now(), number: 1, waited: std::time::Duration::ZERO };
        executor.bind(binding, attempt, executor.try_slot().expect("a slot"));

        let Some(Input::Wait(binding)) = inputs.recv().await else { panic!("no wait") };
        let [Write::Volume(VolumeAction::Provision { claim })] = binding.writes.as_slice() else {
            panic!("{binding:?}")
        };
        assert_eq!(claim.resource_version(), "7");
        assert_eq!(server.calls(), [NOMINATE, SELECT]);
        assert_eq!(server.bodies(NOMINATE)[0]["status"]["nominatedNodeName"], "a");
        assert_eq!(executor.shared.slots.available_permits(), CALLS_MAX);
    }
}
