//! Executes the plans of `coracle-plan-addons`. Writes run in tasks of their own, because a webhook can make them hang.

use std::time::Duration;

use coracle_client::{Client, DeleteParams, Patch, PatchParams, Preconditions, WriteParams};
use coracle_plan_addons::{Action, Attempts, Memory, Outcome, Write};
use coracle_tasks::{Task, Watchdog, warn_limited};
use tokio::task::JoinSet;
use tokio::time::Instant;
use tokio_util::task::TaskTracker;

use crate::inputs::Inputs;
use crate::observe::{Observer, api_of};
use crate::report::Reporter;

/// Lets a burst of changes share one round.
const PAUSE: Duration = Duration::from_millis(50);
const READ_RETRY_DELAY: Duration = Duration::from_secs(2);
/// A round only reads.
const ROUND_TIME_MAX: Duration = Duration::from_secs(300);

pub(crate) struct Reconciler {
    client: Client,
    inputs: Inputs,
    reporter: Reporter,
    observer: Observer,
    memory: Memory,
    attempts: Attempts,
    writes: JoinSet<(Write, Outcome)>,
    epoch: Instant,
}

impl Reconciler {
    pub fn new(client: Client, inputs: Inputs, reporter: Reporter) -> Self {
        Self {
            observer: Observer::new(client.clone()),
            client,
            inputs,
            reporter,
            memory: Memory::default(),
            attempts: Attempts::default(),
            writes: JoinSet::new(),
            epoch: Instant::now(),
        }
    }

    /// Sends the first writes, and waits for their responses for at most `time_max`.
    pub async fn begin(&mut self, time_max: Duration) {
        self.round().await;

        let deadline = Instant::now() + time_max;
        while let Ok(Some(Ok(ended))) = tokio::time::timeout_at(deadline, self.writes.join_next()).await {
            self.record(ended);
        }
        self.reporter.set_problems(self.attempts.problems());
    }

    /// Never returns.
    pub async fn run(mut self) {
        let watchdog = Watchdog::new("built-in objects", ROUND_TIME_MAX);
        let mut pause = PAUSE;
        loop {
            tokio::time::sleep(pause).await;
            let started = Instant::now();
            let busy = watchdog.busy();
            let due = self.round().await;
            self.observer.watch();
            drop(busy);

            // A round reads one slice for each node, and must not take a whole core in a large cluster.
            pause = started.elapsed().clamp(PAUSE, READ_RETRY_DELAY);
            tokio::select! {
                () = self.observer.changed() => {}
                () = self.inputs.changed() => {}
                Some(Ok(ended)) = self.writes.join_next() => self.record(ended),
                () = tokio::time::sleep_until(self.epoch + due.unwrap_or_default()), if due.is_some() => {}
            }
        }
    }

    /// Returns when the next round is due, even if nothing changes.
    async fn round(&mut self) -> Option<Duration> {
        // Before the reads, so that those see what has been written.
        while let Some(Ok(ended)) = self.writes.try_join_next() {
            self.record(ended);
        }

        let mut read_failures = Vec::new();
        let cluster = self.inputs.read(&mut read_failures).await;
        let plan = self.observer.plan(&cluster, &self.memory, &mut read_failures).await;
        self.reporter.set_plan(&plan);
        self.memory = plan.memory;

        let now = self.epoch.elapsed();
        let due = self.attempts.begin(plan.writes, now);
        self.send(due);

        let problems = || read_failures.iter().chain(self.attempts.problems());
        self.reporter.set_problems(problems());
        if let Some(problem) = problems().next() {
            warn_limited!("{problem}; retrying");
        }
        let read_retry = (!read_failures.is_empty()).then_some(now + READ_RETRY_DELAY);
        self.attempts.next_due().into_iter().chain(read_retry).min()
    }

    fn send(&mut self, writes: Vec<Write>) {
        let batch = TaskTracker::new();
        for write in writes {
            let client = self.client.clone();
            let membership = (!write.is_last).then(|| batch.token());
            let batch = batch.clone();
            let task = async move {
                if write.is_last {
                    batch.wait().await;
                }
                let outcome = execute(&client, &write).await;
                drop(membership);
                (write, outcome)
            };
            Task::finite("write of a built-in object", task).spawn_in(&mut self.writes);
        }
        batch.close();
    }

    fn record(&mut self, (write, outcome): (Write, Outcome)) {
        if matches!(outcome, Outcome::Written) {
            self.memory.written(&write);
        }
        self.attempts.finish(&write.key, outcome, self.epoch.elapsed());
    }
}

async fn execute(client: &Client, write: &Write) -> Outcome {
    let api = api_of(client, &write.key);
    let name = &write.key.name;
    let params = WriteParams { field_manager: write.manager.to_owned(), ..WriteParams::default() };

    let result = match &write.action {
        Action::Create(object) => api.create(object.to_string().into_bytes(), &params).await,
        Action::Patch(patch) | Action::PatchStatus(patch) => {
            let subresource = if matches!(write.action, Action::PatchStatus(_)) { "status" } else { "" };
            let mut patch = patch.clone();
            patch["metadata"]["resourceVersion"] = write.resource_version.as_str().into();
            api.patch(name, subresource, &Patch::Merge(patch), &PatchParams { write: params, force: false }).await
        }
        Action::Delete => {
            let preconditions =
                Some(Preconditions { uid: None, resource_version: Some(write.resource_version.clone()) });
            api.delete(name, &DeleteParams { preconditions, ..DeleteParams::default() }).await
        }
    };

    match result {
        Ok(_) => Outcome::Written,
        Err(error) if error.is_conflict() || error.is_already_exists() => Outcome::Outdated,
        Err(error) => Outcome::Failed(error.with_causes()),
    }
}
