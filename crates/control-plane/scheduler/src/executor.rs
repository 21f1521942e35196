//! Carries out scheduling decisions in background tasks.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use coracle_api_types::Object;
use coracle_client::{Api, Client, EventRecorder, reference_to};
use coracle_json::json;
use coracle_plan_scheduler::{Binding, Failure, Write};
use coracle_tasks::{Task, locked, warn_limited};
use k8s_openapi::api::core::v1::Pod;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::extenders::Extender;
use crate::metrics::{Attempt, Metrics};
use crate::volumes::{self, ClaimWatch, Waiters};
use crate::{Config, Input, devices, report};

/// How many decisions can be in API calls at once. The scheduler pauses when all are taken. A binding that waits for
/// its volumes does not count.
const CALLS_MAX: usize = 128;

/// The right to carry out one decision.
pub type Slot = OwnedSemaphorePermit;

/// Spawns the API calls for scheduling decisions.
pub struct Executor {
    shared: Arc<Shared>,
    tasks: TaskTracker,
    pub waiters: Waiters,
}

/// How long a binding waits for drivers.
#[derive(Clone, Copy)]
struct Timeouts {
    volumes: Duration,
    devices: Duration,
}

struct Shared {
    client: Client,
    /// The event recorder and the timeouts of each profile.
    profiles: HashMap<String, (EventRecorder, Timeouts)>,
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
        let profiles = config.planner.profiles.iter().map(|profile| {
            let timeouts = Timeouts { volumes: profile.volume_bind_timeout, devices: profile.device_bind_timeout };
            (profile.name.clone(), (EventRecorder::new(&client, &profile.name, ""), timeouts))
        });
        let binder = config.extenders.iter().find(|extender| extender.binds()).cloned();
        let profiles = profiles.collect();
        let slots = Arc::new(Semaphore::new(CALLS_MAX));
        Self {
            shared: Arc::new(Shared {
                client,
                profiles,
                binder,
                metrics: config.metrics.clone(),
                slots,
                inputs,
                stop,
                rejections: Rejections::default(),
            }),
            tasks,
            waiters: Waiters::default(),
        }
    }

    pub fn try_slot(&self) -> Option<Slot> {
        self.shared.slots.clone().try_acquire_owned().ok()
    }

    /// Waits until a slot is free.
    pub async fn wait_for_slot(&self) {
        let _ = self.shared.slots.acquire().await;
    }

    pub fn bind(&mut self, binding: Binding, attempt: Attempt, slot: Slot) {
        let watches = volume_actions(&binding).map(|action| self.waiters.watch(action.claim())).collect();
        let shared = self.shared.clone();
        Task::finite("scheduler binding", async move {
            let Some((recorder, timeouts)) = shared.profiles.get(binding.pod.scheduler_name()) else { return };
            match shared.bind(&binding, watches, *timeouts, slot).await {
                Ok(()) => {
                    shared.metrics.bound(binding.pod.scheduler_name(), attempt);
                    let pod = &**binding.pod.pod();
                    let node = &binding.node;
                    let message = format!("Successfully assigned {}/{} to {node}", pod.namespace(), pod.name());
                    recorder.normal(&reference_to(pod), "Scheduled", &message);
                }
                Err(error) => {
                    shared.metrics.binding_failed(binding.pod.scheduler_name(), attempt);
                    // The send only fails if the scheduler has stopped.
                    let _ = shared.inputs.send(Input::BindingFailed(Box::new(binding), error)).await;
                }
            }
        })
        .spawn_tracked(&self.tasks);
    }

    /// Without a slot the task waits for one. Only failed bindings come without, so they limit such tasks.
    pub fn report(&self, failure: Failure, slot: Option<Slot>) {
        let shared = self.shared.clone();
        Task::finite("scheduler report", async move {
            let Some((recorder, _)) = shared.profiles.get(failure.pod.scheduler_name()) else { return };
            let _slot = match slot {
                Some(slot) => Some(slot),
                None => shared.slots.clone().acquire_owned().await.ok(),
            };
            if !report::report(&shared.client, recorder, &failure).await {
                let _ = shared.inputs.send(Input::Retry(failure.pod.uid().to_owned())).await;
            }
        })
        .spawn_tracked(&self.tasks);
    }
}

fn volume_actions(
    binding: &Binding,
) -> impl Iterator<Item = &coracle_plan_scheduler::plugins::volume_binding::VolumeAction> {
    binding.writes.iter().filter_map(|write| match write {
        Write::Volume(action) => Some(action),
        Write::Devices(_) => None,
    })
}

/// Why a pod was not bound.
#[derive(Debug, PartialEq, Eq)]
pub enum BindError {
    /// There is nothing to record: the pod is gone, or the scheduler is stopping.
    Abandoned,
    Failed(String),
}

impl Shared {
    async fn bind(
        &self,
        binding: &Binding,
        watches: Vec<ClaimWatch>,
        timeouts: Timeouts,
        mut slot: Slot,
    ) -> Result<(), BindError> {
        let pod = &**binding.pod.pod();
        let node = binding.node.as_str();
        if !watches.is_empty() {
            slot = self.bind_volumes(binding, watches, timeouts.volumes, slot).await?;
        }
        let _slot = self.bind_devices(binding, timeouts.devices, slot).await?;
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

    /// Gives up the slot if it has to wait for drivers, and returns a new one.
    async fn bind_devices(&self, binding: &Binding, timeout: Duration, slot: Slot) -> Result<Slot, BindError> {
        let pod = &**binding.pod.pod();
        let mut waiting = Vec::new();
        for write in &binding.writes {
            if let Write::Devices(write) = write {
                devices::write(&self.client, pod, write).await.map_err(BindError::Failed)?;
                waiting.extend(devices::has_binding_conditions(write).then_some(write));
            }
        }
        if waiting.is_empty() {
            return Ok(slot);
        }
        drop(slot);
        for write in waiting {
            let ready = self.stop.run_until_cancelled(devices::wait_ready(&self.client, pod, write, timeout)).await;
            ready.ok_or(BindError::Abandoned)?.map_err(BindError::Failed)?;
        }
        self.slots.clone().acquire_owned().await.map_err(|_| BindError::Abandoned)
    }

    /// Gives up the slot while it waits, and returns a new one.
    async fn bind_volumes(
        &self,
        binding: &Binding,
        watches: Vec<ClaimWatch>,
        timeout: Duration,
        slot: Slot,
    ) -> Result<Slot, BindError> {
        let failed = |reason: String| BindError::Failed(format!("binding volumes: {reason}"));
        let mut versions = Vec::new();
        for action in volume_actions(binding) {
            let started = volumes::start(&self.client, action, &binding.node).await;
            versions.push(started.map_err(|error| failed(error.to_string()))?);
        }
        drop(slot);
        let waiting: Vec<_> = volume_actions(binding).zip(versions).zip(watches).collect();
        let wait = async {
            for ((action, version), changes) in waiting {
                volumes::wait_bound(action, &binding.node, version, changes).await?;
            }
            Ok(())
        };
        let bound = self.stop.run_until_cancelled(tokio::time::timeout(timeout, wait)).await;
        let bound = bound.ok_or(BindError::Abandoned)?;
        bound.unwrap_or_else(|_| Err("context deadline exceeded".to_owned())).map_err(failed)?;
        self.slots.clone().acquire_owned().await.map_err(|_| BindError::Abandoned)
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use coracle_client::{Body, Transport, TransportError, full_body};
    use coracle_plan_scheduler::PodInfo;
    use coracle_plan_scheduler::plugins::volume_binding::VolumeAction;
    use http::{Request, Response};

    use super::*;

    #[test]
    fn one_rejected_pod_is_no_news() {
        let rejections = Rejections::default();
        assert_eq!(["a", "a", "b"].map(|uid| rejections.add(uid)), [false, false, true]);
        rejections.clear();
        assert!(!rejections.add("b"));
    }

    /// A transport on which no PVC is ever bound.
    struct NoVolumes;

    #[async_trait::async_trait]
    impl Transport for NoVolumes {
        async fn send(&self, _: Request<Bytes>) -> Result<Response<Body>, TransportError> {
            Ok(Response::new(full_body(r#"{"metadata":{"name":"data","namespace":"x","resourceVersion":"2"}}"#)))
        }
    }

    #[tokio::test]
    async fn waiting_for_volumes_holds_up_neither_other_pods_nor_shutdown() {
        let stop = CancellationToken::new();
        let tasks = TaskTracker::new();
        let (sender, mut inputs) = mpsc::channel(1);
        let client = Client::new(Arc::new(NoVolumes), "test");
        let mut executor = Executor::new(&Config::default(), client, sender, tasks, stop.clone());
        let claim = json!({"metadata": {"name": "data", "namespace": "x", "resourceVersion": "1"}});
        let claim = Arc::new(coracle_json::from_value(claim).expect("PVC"));
        let writes = vec![Write::Volume(VolumeAction::Provision { claim })];
        let binding = Binding { pod: Arc::new(PodInfo::new(Arc::default())), node: "a".to_owned(), writes };
        let attempt = Attempt { started: std::time::Instant::now(), number: 1, waited: Duration::ZERO };
        let scenario = async {
            for _ in 0..2 * CALLS_MAX {
                executor.wait_for_slot().await;
                executor.bind(binding.clone(), attempt, executor.try_slot().expect("a slot"));
            }
            stop.cancel();
            inputs.recv().await
        };
        let input = tokio::time::timeout(Duration::from_secs(60), scenario).await.expect("in time");
        assert!(matches!(input, Some(Input::BindingFailed(_, BindError::Abandoned))));
    }
}
