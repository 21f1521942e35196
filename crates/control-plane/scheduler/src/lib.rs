//! The scheduler loop: feeds the cluster's changes to `plan-scheduler` and carries out its decisions.
//!
//! One task owns the [`Planner`] and sleeps until an input arrives or a backoff ends. Bindings and other API calls run
//! in a limited number of background tasks; a pod is assumed on its node at once and forgotten if the binding fails.
//! A pod that waits for its volumes or devices has no task: it goes back to the planner, which sees their changes.

mod devices;
mod executor;
mod extenders;
mod metrics;
mod report;
mod volumes;
mod watches;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use coracle_api_meta::KubeVersion;
use coracle_client::{Client, ClusterVersion};
use coracle_json::Value;
use coracle_monitor::text::Text;
use coracle_plan_scheduler::{ApiObject, Binding, PendingPods, Planner, PodInfo, Source, Step, Waited, config};
use coracle_tasks::{Clock, Task, Watchdog};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Node, Pod};
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

pub use coracle_plan_scheduler::HOST_SOCKETS_ANNOTATION;
pub use coracle_plan_scheduler::config::{ConfigError, FIELDS as CONFIG_FIELDS};
use executor::{BindError, Executor, Slot};
use extenders::Extender;
use metrics::{Attempt, Metrics};
use watches::{Update, Watches};

/// Capacity of the loop's channel. Informers coalesce changes while it is full.
const INPUTS_MAX: usize = 32;
/// How long the loop applies inputs, or schedules, before it turns to the other and lets other tasks run.
const TURN_TIME_MAX: Duration = Duration::from_millis(2);
/// The loop is stuck if one turn, with its calls of extenders, takes this long.
const STUCK_AFTER: Duration = Duration::from_secs(10 * 60);

/// Scheduler configuration.
#[derive(Debug, Clone, Default)]
pub struct Config {
    planner: Arc<config::Config>,
    extenders: Vec<Extender>,
    /// The `profiles` of the file in JSON, if it has any.
    profiles: Option<String>,
    /// Shared by the clones of this configuration.
    metrics: Arc<Metrics>,
    /// Shared likewise.
    is_listing: Arc<AtomicBool>,
    /// Seeds tie-breaking: the same seed and events give the same placements.
    pub seed: u64,
    /// The Kubernetes version to act as. `None` follows the cluster's.
    pub emulated_version: Option<KubeVersion>,
}

impl Config {
    /// Reads the profiles, extenders and backoff of a KubeSchedulerConfiguration, and the extenders' certificates.
    pub fn parse(document: &Value) -> Result<Self, ConfigError> {
        let planner = config::Config::parse(document)?;
        for plugin in planner.profiles.iter().flat_map(|profile| &profile.unknown_disabled) {
            tracing::warn!("the scheduler's configuration disables {plugin:?}, which is not one of its plugins");
        }

        let connect = |extender: &config::Extender| {
            let field = format!("extender {}", extender.url_prefix);
            Extender::new(extender.clone()).map_err(|problem| ConfigError { field, problem })
        };
        let extenders = planner.extenders.iter().map(connect).collect::<Result<_, _>>()?;
        let profiles = document.get("profiles").filter(|it| !it.is_null()).map(Value::to_string);
        Ok(Self { planner: Arc::new(planner), extenders, profiles, ..Self::default() })
    }

    /// Returns the `profiles` of the file in JSON, if it has any. Unlike extenders, they hold no credentials.
    #[must_use]
    pub fn profiles(&self) -> Option<&str> {
        self.profiles.as_deref()
    }

    /// Returns why the extenders would keep `pod` off `node`, which they also do while one that is not ignorable fails.
    #[coracle_tasks::boxed]
    pub async fn extender_rejection(&self, pod: Arc<Pod>, node: Arc<Node>) -> Option<String> {
        extenders::rejection(&self.extenders, &PodInfo::new(pod), node).await
    }

    /// Returns the values of `spec.schedulerName` that this scheduler is responsible for.
    #[must_use]
    pub fn scheduler_names(&self) -> Vec<&str> {
        self.planner.profiles.iter().map(|profile| profile.name.as_str()).collect()
    }

    /// Writes the `scheduler_*` families of the schedulers that were started with this configuration or a clone of it.
    pub fn render_metrics(&self, out: &mut Text) {
        self.metrics.render(out, &self.scheduler_names());
    }

    /// Returns whether a scheduler with this configuration has begun a term, and does not know all nodes and pods yet.
    #[must_use]
    pub fn is_listing(&self) -> bool {
        self.is_listing.load(Ordering::Relaxed)
    }

    /// Renames the profile. Fails if there are several.
    pub fn set_scheduler_name(&mut self, name: String) -> Result<(), ConfigError> {
        let [profile] = Arc::make_mut(&mut self.planner).profiles.as_mut_slice() else {
            return Err(ConfigError { field: "profiles".to_owned(), problem: "there is more than one".to_owned() });
        };
        profile.name = name;
        Ok(())
    }
}

/// Runs the scheduler until `stop` is cancelled. The task finishes once all in-flight calls have.
pub fn start(config: Config, client: Client, stop: CancellationToken) -> tokio::task::JoinHandle<()> {
    config.is_listing.store(true, Ordering::Relaxed);
    Task::graceful("scheduler", &stop.clone(), async move {
        let (sender, inputs) = mpsc::channel(INPUTS_MAX);
        let tasks = TaskTracker::new();
        let version = match config.emulated_version {
            Some(version) => ClusterVersion::fixed(version),
            None => ClusterVersion::follow(&client, &stop).await,
        };
        let follows_cluster = config.emulated_version.is_none();
        let scheduler = Scheduler {
            planner: Planner::new(config.planner.clone(), config.seed),
            executor: Executor::new(&config, client.clone(), sender.clone(), tasks.clone(), stop.clone()),
            watches: Watches { client, inputs: sender, stop: stop.clone(), version, follows_cluster },
            extenders: config.extenders,
            metrics: config.metrics.clone(),
            watched: BTreeSet::new(),
            is_synced: false,
            is_listing: config.is_listing.clone(),
            clock: Clock::system(),
        };
        stop.run_until_cancelled(scheduler.run(inputs)).await;
        config.metrics.set_pending(PendingPods::default());
        config.is_listing.store(false, Ordering::Relaxed);
        tasks.close();
        tasks.wait().await;
    })
    .spawn()
}

/// What other tasks tell the loop.
enum Input {
    Updates(Vec<Update>),
    Synced(Option<Source>),
    /// The writes of a binding that waits have been made.
    Wait(Box<Binding>),
    BindingFailed(Box<Binding>, BindError),
    /// What the pod with this UID waits for did not happen.
    Retry(String),
}

/// Why a turn of scheduling ended.
#[derive(PartialEq, Eq)]
enum Pause {
    NoPod,
    NoSlot,
    TimeUp,
}

/// All state of the scheduler.
struct Scheduler {
    planner: Planner,
    executor: Executor,
    watches: Watches,
    extenders: Vec<Extender>,
    metrics: Arc<Metrics>,
    watched: BTreeSet<Source>,
    /// All nodes and pods are known.
    is_synced: bool,
    /// For the health check.
    is_listing: Arc<AtomicBool>,
    /// The planner gets its steady time, since it only measures backoff and ages.
    clock: Clock,
}

impl Scheduler {
    async fn run(mut self, mut inputs: mpsc::Receiver<Input>) {
        self.watches.start(None);
        let watchdog = Watchdog::new("scheduler", STUCK_AFTER);
        loop {
            let busy = watchdog.busy();
            let started = Instant::now();
            while started.elapsed() < TURN_TIME_MAX
                && let Ok(input) = inputs.try_recv()
            {
                self.handle(input);
            }
            let pause = if self.is_synced { self.schedule().await } else { Pause::NoPod };
            self.metrics.set_pending(self.planner.queue().pending());
            for source in self.planner.wanted_sources() {
                if self.watched.insert(*source) {
                    self.watches.start(Some(*source));
                }
            }
            if pause == Pause::TimeUp || !inputs.is_empty() {
                tokio::task::yield_now().await;
                continue;
            }
            drop(busy);
            let due = self.planner.next_due().filter(|_| pause == Pause::NoPod);
            let timer = async {
                match due {
                    Some(due) => tokio::time::sleep(coracle_plan_core::time::since(self.clock.steady(), due)).await,
                    None => std::future::pending().await,
                }
            };
            let input = tokio::select! {
                input = inputs.recv() => input,
                () = self.executor.wait_for_slot(), if pause == Pause::NoSlot => None,
                () = timer => None,
            };
            if let Some(input) = input {
                self.handle(input);
            }
        }
    }

    async fn schedule(&mut self) -> Pause {
        self.planner.set_version(self.watches.version.get());
        let started = Instant::now();
        while started.elapsed() < TURN_TIME_MAX {
            let Some(slot) = self.executor.try_slot() else { return Pause::NoSlot };
            let attempt_started = Instant::now();
            let now = self.clock.steady();
            if let Some(waited) = self.planner.next_waited(now) {
                self.resume(waited, slot, now);
                continue;
            }

            let Some(mut step) = self.planner.next(now) else { return Pause::NoPod };
            loop {
                match step {
                    Step::Bind(binding) => {
                        let attempt = self.decided(binding.pod.uid(), attempt_started, now);
                        break self.executor.bind(binding, attempt, slot);
                    }
                    Step::Fail(failure) => {
                        self.metrics.failed(&failure, self.decided(failure.pod.uid(), attempt_started, now));
                        break self.executor.report(failure, Some(slot));
                    }
                    Step::Extend(shortlist) => {
                        let verdict = extenders::judge(&self.extenders, &shortlist).await;
                        step = self.planner.resume(shortlist, verdict, self.clock.steady());
                    }
                }
            }
        }
        Pause::TimeUp
    }

    /// Continues the attempt of a pod whose wait has ended.
    fn resume(&self, Waited { duration, outcome }: Waited, slot: Slot, now: Timestamp) {
        let started = Instant::now().checked_sub(duration).unwrap_or_else(Instant::now);
        let decided = now.checked_sub(duration).unwrap_or(now);
        match outcome {
            Ok(binding) => {
                let attempt = self.attempt(binding.pod.uid(), started, decided);
                self.executor.bind(binding, attempt, slot);
            }
            Err(failure) => {
                self.metrics.failed(&failure, self.attempt(failure.pod.uid(), started, decided));
                self.executor.report(failure, Some(slot));
            }
        }
    }

    /// Describes a pod's attempt that began at `started`, which is `at` on the planner's clock.
    fn attempt(&self, uid: &str, started: Instant, at: Timestamp) -> Attempt {
        let (number, first) = self.planner.queue().attempts(uid).unwrap_or((1, at));
        Attempt { started, number, waited: coracle_plan_core::time::since(first, at) }
    }

    /// Like [`Self::attempt`], and records that the attempt has reached its decision.
    fn decided(&self, uid: &str, started: Instant, at: Timestamp) -> Attempt {
        let attempt = self.attempt(uid, started, at);
        self.metrics.decided(attempt);
        attempt
    }

    fn handle(&mut self, input: Input) {
        let now = self.clock.steady();
        match input {
            Input::Updates(updates) => {
                for Update { object, exists, load } in updates {
                    let applied = coracle_budget::contain(|| match (&object, load) {
                        (ApiObject::Pod(pod), Some(load)) => self.planner.set_loadable(pod, load, now),
                        _ if exists => self.planner.set(&object, now),
                        _ => self.planner.remove(&object, now),
                    });
                    if let Err(fault) = applied {
                        tracing::error!(object = object.title(), %fault, "the scheduler sets an object aside");
                    }
                }
            }
            Input::Synced(None) => {
                self.is_synced = true;
                self.is_listing.store(false, Ordering::Relaxed);
            }
            Input::Synced(Some(source)) => self.planner.source_synced(source),
            Input::Wait(binding) => self.planner.wait(*binding, now),
            Input::BindingFailed(binding, BindError::Abandoned) => {
                self.planner.binding_failed(&binding, String::new(), now);
            }
            Input::BindingFailed(binding, BindError::Failed(message)) => {
                if let Some(failure) = self.planner.binding_failed(&binding, message, now) {
                    self.executor.report(failure, None);
                }
            }
            Input::Retry(uid) => self.planner.retry(&uid, now),
        }
    }
}
