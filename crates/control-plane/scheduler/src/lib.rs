//! The scheduler loop: watches the cluster, runs `plan-scheduler` for one pod at a time and binds the pods.
//!
//! One task owns all state ([`Scheduler`]) and sleeps until an event arrives or a backoff ends. Bindings and other API
//! calls run in background tasks; a pod is assumed on its node immediately and forgotten if the binding fails. All
//! decisions are made in `plan-scheduler`.

mod changes;
mod executor;

use std::sync::Arc;

use coracle_client::{Api, Client, EventRecorder, Informer, ListParams};
use coracle_plan_core::rng::Rng;
use coracle_plan_scheduler::{Cluster, Decision, Nomination, PodInfo, Queue, schedule};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Namespace, Node, PersistentVolume, PersistentVolumeClaim, Pod};
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use k8s_openapi::api::storage::v1::StorageClass;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use changes::Subscriptions;
use coracle_api_types::Object;
pub use coracle_plan_scheduler::HOST_SOCKETS_ANNOTATION;
use executor::{Executor, Outcome};

/// Capacity of the channel for binding results.
const OUTCOMES_MAX: usize = 1024;

/// Scheduler configuration.
#[derive(Debug, Clone)]
pub struct Config {
    /// Only pods with this `spec.schedulerName` are scheduled.
    pub scheduler_name: String,
    /// Seeds tie-breaking: the same seed and events give the same placements.
    pub seed: u64,
}

impl Default for Config {
    fn default() -> Self {
        Self { scheduler_name: "default-scheduler".to_owned(), seed: 0 }
    }
}

/// Runs the scheduler until `stop` is cancelled. The task finishes once all in-flight calls have.
pub fn start(config: Config, client: Client, stop: CancellationToken) -> tokio::task::JoinHandle<()> {
    tokio::spawn(run(config, client, stop))
}

async fn run(config: Config, client: Client, stop: CancellationToken) {
    let informers = Informers::new(&client, &stop);
    let recorder = EventRecorder::new(&client, &config.scheduler_name, "");
    let (sender, outcomes) = mpsc::channel(OUTCOMES_MAX);
    let tasks = TaskTracker::new();
    let executor = Executor::new(client, recorder, &config.scheduler_name, sender, tasks.clone(), stop.clone());
    if stop.run_until_cancelled(informers.wait_synced()).await.is_some() {
        let subscriptions = Subscriptions::new(&informers);
        let cluster = Cluster::default();
        let scheduler = Scheduler { cluster, queue: Queue::default(), rng: Rng::new(config.seed), config, executor };
        stop.run_until_cancelled(scheduler.run(subscriptions, outcomes)).await;
    }
    tasks.close();
    tasks.wait().await;
}

/// The informers that the scheduler uses.
struct Informers {
    pods: Informer<Pod>,
    nodes: Informer<Node>,
    namespaces: Informer<Namespace>,
    claims: Informer<PersistentVolumeClaim>,
    volumes: Informer<PersistentVolume>,
    classes: Informer<StorageClass>,
    budgets: Informer<PodDisruptionBudget>,
}

impl Informers {
    fn new(client: &Client, stop: &CancellationToken) -> Self {
        fn all<K: Object>(client: &Client, stop: &CancellationToken) -> Informer<K> {
            Informer::start(Api::all(client), ListParams::default(), stop.clone())
        }
        let running = ListParams::default().fields("status.phase!=Succeeded,status.phase!=Failed");
        Self {
            pods: Informer::start(Api::all(client), running, stop.clone()),
            nodes: all(client, stop),
            namespaces: all(client, stop),
            claims: all(client, stop),
            volumes: all(client, stop),
            classes: all(client, stop),
            budgets: all(client, stop),
        }
    }

    async fn wait_synced(&self) {
        self.pods.wait_synced().await;
        self.nodes.wait_synced().await;
        self.namespaces.wait_synced().await;
        self.claims.wait_synced().await;
        self.volumes.wait_synced().await;
        self.classes.wait_synced().await;
        self.budgets.wait_synced().await;
    }
}

/// All state of the scheduler.
struct Scheduler {
    config: Config,
    cluster: Cluster,
    queue: Queue,
    rng: Rng,
    executor: Executor,
}

impl Scheduler {
    async fn run(mut self, mut subscriptions: Subscriptions, mut outcomes: mpsc::Receiver<Outcome>) {
        loop {
            let now = Timestamp::now();
            while let Some(pod) = self.queue.pop(now) {
                self.schedule_one(&pod, now);
            }
            let due = self.queue.next_due().map(|due| coracle_plan_core::time::since(now, due));
            let timer = async {
                match due {
                    Some(wait) => tokio::time::sleep(wait).await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                batch = subscriptions.next() => self.handle(batch, Timestamp::now()),
                Some(outcome) = outcomes.recv() => self.handle_outcome(outcome, Timestamp::now()),
                () = timer => {}
            }
        }
    }

    fn schedule_one(&mut self, pod: &Arc<PodInfo>, now: Timestamp) {
        let uid = pod.pod.uid().to_owned();
        match schedule(&self.cluster, pod, &mut self.rng) {
            Decision::Bind { node, volumes } => {
                self.cluster.assume(pod.clone(), &node);
                self.executor.bind(pod.pod.clone(), node, volumes);
            }
            Decision::Reject(failure) => {
                match &failure.nomination {
                    Nomination::Preempt(preemption) => {
                        for other in &preemption.displaced {
                            self.cluster.nominated.remove(other.pod.uid());
                            self.queue.displaced(other.pod.uid(), now);
                        }
                        let waiting = (preemption.node.clone(), pod.clone());
                        self.cluster.nominated.insert(uid.clone(), waiting);
                    }
                    Nomination::Clear => drop(self.cluster.nominated.remove(&uid)),
                    Nomination::Keep => {}
                }
                self.queue.failed(&uid, failure.plugins.clone(), now);
                self.executor.report_unschedulable(pod.pod.clone(), *failure);
            }
        }
    }

    /// Handles the result of a binding.
    fn handle_outcome(&mut self, outcome: Outcome, now: Timestamp) {
        match outcome {
            Outcome::Bound { uid } => self.queue.remove(&uid),
            Outcome::BindFailed { uid, pod, message } => {
                self.cluster.forget(&uid);
                self.queue.failed(&uid, std::collections::BTreeSet::new(), now);
                self.queue.notify(coracle_plan_scheduler::ClusterEvent::PodRemoved, now);
                self.executor.report_error(&pod, &message);
            }
        }
    }
}
