//! Has the nodes run the hooks of some pods. A node runs the post hooks by itself when this process falls silent.

use std::collections::BTreeSet;
use std::io::{self, Read as _};
use std::sync::mpsc::{RecvTimeoutError, SyncSender, sync_channel};
use std::time::{Duration, Instant};

use coracle_client::Client;
use coracle_kubelet::{BackupHold, BackupHook};
use tokio::runtime::Handle;

use super::hooks::Hook;
use super::plan::HookedPod;
use crate::archive::Gaps;
use crate::moments::HookRun;
use crate::node::{self, Request};

const RENEWAL_INTERVAL: Duration = Duration::from_secs(2);
/// Each hook has a thread at both ends.
const PARALLEL_MAX: usize = 32;

/// The pods whose pre hooks have run.
pub(super) struct Holds<'a> {
    client: &'a Client,
    holder: String,
    pods: Vec<&'a HookedPod>,
    /// The limit of each hook, and of the time between the two.
    time_max: Duration,
    deadline: Option<Instant>,
    /// Dropping them ends the threads that renew the holds.
    renewals: Vec<SyncSender<()>>,
}

impl<'a> Holds<'a> {
    pub fn new(client: &'a Client, time_max: Duration, deadline: Option<Instant>) -> Self {
        let holder = uuid::Uuid::new_v4().to_string();
        Self { client, holder, pods: Vec::new(), time_max, deadline, renewals: Vec::new() }
    }

    /// Runs the pre hooks, and records their failures. Fails only if it gets no thread.
    pub fn begin(&mut self, pods: &[&'a HookedPod], gaps: &mut Gaps) -> io::Result<()> {
        for node in BTreeSet::from_iter(pods.iter().map(|pod| pod.node.clone())) {
            self.renewals.push(self.keep_renewing(node)?);
        }
        self.pods.extend(pods);
        for pod in pods {
            let Some(pre) = &pod.hooks.pre else { continue };
            let post = pod.hooks.post.as_ref().map(|hook| hook.exec.command.as_slice());
            gaps.hooks.push(HookRun::new(&pod.name, &pre.exec.command, post));
        }

        let time_max = self.time_max;
        let limited = |hook: &Hook| BackupHook { timeout: hook.exec.timeout.min(time_max), ..hook.exec.clone() };
        let request = |pod: &HookedPod| {
            let pre = pod.hooks.pre.as_ref().map(limited);
            let post = pod.hooks.post.as_ref().map(limited);
            Request::Hold(BackupHold { holder: self.holder.clone(), uid: pod.uid.clone(), pre, post, time_max })
        };
        for (pod, error) in self.call_all(&request) {
            record(pod.hooks.pre.as_ref(), format!("the pre hook of pod {}: {error}", pod.name), gaps);
        }
        Ok(())
    }

    /// Runs the post hooks that have not run yet, and records their failures.
    pub fn end(&mut self, gaps: &mut Gaps) {
        for (pod, error) in self.call_all(&|pod| Request::Release { holder: self.holder.clone(), uid: pod.uid.clone() })
        {
            record(pod.hooks.post.as_ref(), format!("the post hook of pod {}: {error}", pod.name), gaps);
        }
        self.pods.clear();
        self.renewals.clear();
    }

    /// Sends a request for each pod, and returns the failures.
    fn call_all(&self, request: &(dyn Fn(&HookedPod) -> Request + Sync)) -> Vec<(&'a HookedPod, io::Error)> {
        let runtime = Handle::current();
        let call_one = &|pod: &HookedPod| {
            if self.deadline.is_some_and(|deadline| Instant::now() >= deadline) {
                return Err(io::Error::other(super::copy::OUT_OF_TIME));
            }
            let _context = runtime.enter();
            call(self.client, &pod.node, &request(pod), self.time_max)
        };

        let mut failures = Vec::new();
        for pods in self.pods.chunks(PARALLEL_MAX) {
            std::thread::scope(|scope| {
                for (pod, thread) in Vec::from_iter(pods.iter().map(|&pod| (pod, scope.spawn(move || call_one(pod))))) {
                    let outcome = thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
                    failures.extend(outcome.err().map(|error| (pod, error)));
                }
            });
        }
        failures
    }

    fn keep_renewing(&self, node: String) -> io::Result<SyncSender<()>> {
        let (alive, dropped) = sync_channel(0);
        let client = self.client.clone();
        let runtime = Handle::current();
        let request = Request::Renew { holder: self.holder.clone() };
        coracle_tasks::spawn_request_thread("backup holds", move || {
            let _context = runtime.enter();
            while dropped.recv_timeout(RENEWAL_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                // The release reports a hold that has ended early.
                let _ = call(&client, &node, &request, Duration::ZERO);
            }
        })?;
        Ok(alive)
    }
}

/// The response is empty, or a failure.
fn call(client: &Client, node: &str, request: &Request, work_time: Duration) -> io::Result<()> {
    io::read_to_string(node::call_slow(client, node, request, work_time)?.take(1)).map(drop)
}

fn record(hook: Option<&Hook>, failure: String, gaps: &mut Gaps) {
    match hook {
        Some(hook) if hook.must_succeed => gaps.failed.push(failure),
        Some(_) => gaps.omitted.push(failure),
        None => {}
    }
}
