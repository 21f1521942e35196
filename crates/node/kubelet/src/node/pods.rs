//! Dispatches pods from the API, static manifests and the runtime, and runtime events, to pod workers.

use std::collections::BTreeMap;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use coracle_api_types::Object;
use coracle_client::{Api, Change, Informer, ListParams};
use coracle_cri::{ContainerState, RuntimeEvent};
use coracle_plan_pods::admission::{is_static, matches_labels};
use coracle_plan_pods::resize::same_resources;
use coracle_plan_pods::termination::grace_of;
use coracle_plan_pods::{MINIMUM_GRACE_SECONDS, is_terminal};
use coracle_tasks::{Task, Watchdog, warn_limited};
use futures::FutureExt;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Container, Node, Pod};
use tokio::task::JoinSet;

use crate::context::Ctx;
use crate::execute::event_target;
use crate::reporter::Reporter;
use crate::results::{self, Saved};
use crate::sandbox::{LABEL_CONTAINER_NAME, LABEL_POD_UID};
use crate::source::Inbox;
use crate::stop_plan::StopSpec;
use crate::worker::Worker;

use super::restored::Restored;
use super::static_pods::{self, Manifest, Mirrors, is_mirror};

/// The name of the loop, as a task and in health checks.
pub(super) const NAME: &str = "kubelet sync loop";
/// The loop is stuck if one event takes longer. Source: kubelet `SyncLoopHealthCheck`.
const EVENT_TIME_MAX: Duration = Duration::from_secs(300);
/// The delay before a worker that panicked is replaced.
const REPLACE_WAIT: Duration = Duration::from_secs(10);
/// How long the loop waits for the current version of the Node.
const NODE_WAIT_MAX: Duration = Duration::from_secs(10);

/// The sandboxes and containers that the runtime has for one pod.
#[derive(Debug, Default)]
struct RuntimeIds {
    namespace: String,
    name: String,
    sandboxes: Vec<String>,
    containers: Vec<String>,
    container_names: Vec<String>,
    stop_spec: StopSpec,
    /// When its first sandbox was created.
    created: Option<Timestamp>,
    /// A restore has removed the pod from the API.
    is_dropped: bool,
    is_static: bool,
    /// Identifies the manifest from which a static pod was started.
    manifest_digest: Option<String>,
}

/// Runs until the kubelet stops, then waits for the workers. Containers keep running.
pub(super) async fn run(ctx: Ctx) {
    let stop = ctx.stop.clone();
    let mut events = ctx.runtime.events();
    let pods = Informer::<Pod>::start(
        Api::all(&ctx.client),
        ListParams::default().fields(&format!("spec.nodeName={}", ctx.config.node_name)),
        stop.clone(),
    );
    let (static_sender, mut static_pods) = tokio::sync::mpsc::channel(1);
    let watching = ctx.config.static_pod_dir.clone().map(|dir| {
        let watch = static_pods::watch(dir, ctx.config.node_name.clone(), static_sender);
        Task::finite("static pods", stop.clone().run_until_cancelled_owned(watch)).spawn()
    });
    let watchdog = Watchdog::new(NAME, EVENT_TIME_MAX);
    let Some(found) = stop.run_until_cancelled(list_runtime_pods(&ctx, &watchdog)).await else { return };
    let mirrors = Mirrors::start(&ctx, &stop);
    let registry = ctx.workers.clone();
    let manifests = BTreeMap::new();
    let ending = Vec::new();
    let saved = BTreeMap::new();
    let mut manager = PodManager { found, saved, workers: JoinSet::new(), manifests, ending, mirrors, watchdog, ctx };
    // Static pods run without the API server.
    if watching.is_some() {
        match stop.run_until_cancelled(static_pods.recv()).await {
            Some(Some(list)) => manager.set_static_pods(list),
            Some(None) => {}
            None => return,
        }
    }
    if manager.ctx.config.is_standalone {
        manager.complete_without_api();
    }
    let synced = async {
        loop {
            tokio::select! {
                () = pods.wait_synced() => return,
                Some(list) = static_pods.recv() => manager.set_static_pods(list),
                () = registry.closed() => manager.handle_ended_pods(),
                Some(event) = events.recv() => manager.dispatch_event(&event).await,
                Some(ended) = manager.workers.join_next() => manager.handle_exit(ended.ok().flatten(), &pods).await,
            }
        }
    };
    if stop.run_until_cancelled(synced).await.is_none() {
        return;
    }
    let mut changes = pods.subscribe();
    manager.initial_sync(&pods).await;
    loop {
        tokio::select! {
            () = stop.cancelled() => break,
            Some(list) = static_pods.recv() => manager.set_static_pods(list),
            () = registry.closed() => manager.handle_ended_pods(),
            batch = changes.next() => manager.handle_all(batch).await,
            event = events.recv() => match event {
                Some(event) => manager.dispatch_event(&event).await,
                None => break,
            },
            Some(ended) = manager.workers.join_next() => manager.handle_exit(ended.ok().flatten(), &pods).await,
        }
    }
    while manager.workers.join_next().await.is_some() {}
}

struct PodManager {
    ctx: Ctx,
    found: BTreeMap<String, RuntimeIds>,
    /// By UID, until the workers of the first list have started.
    saved: BTreeMap<String, Saved>,
    /// A task returns its pod's UID if it panicked.
    workers: JoinSet<Option<String>>,
    /// Static pods by UID.
    manifests: BTreeMap<String, Manifest>,
    /// Static pods whose manifest is gone and that may still be terminating.
    ending: Vec<Arc<Pod>>,
    mirrors: Mirrors,
    /// Covers the calls to the runtime, which the loop waits for without a limit.
    watchdog: Watchdog,
}

impl PodManager {
    /// Replaces the set of static pods.
    fn set_static_pods(&mut self, list: Vec<Manifest>) {
        let mut former = std::mem::take(&mut self.manifests);
        for manifest in list {
            let unchanged =
                former.iter().find(|(_, known)| known.digest == manifest.digest).map(|(uid, _)| uid.clone());
            let unchanged = unchanged.and_then(|uid| former.remove(&uid));
            let manifest = unchanged.unwrap_or(manifest);
            self.terminate_if_outdated(&manifest);
            self.manifests.insert(manifest.pod.uid().to_owned(), manifest);
        }

        // A manifest with a UID of its own may be among both the former and the new ones.
        for (uid, manifest) in former {
            let is_ending = self.ending.iter().any(|pod| pod.uid() == uid);
            if let Some(inbox) = self.ctx.workers.get(&uid).filter(|_| !is_ending) {
                // Release its resources now, so that its replacement can be admitted.
                self.ctx.admission.release(&uid);
                inbox.post(|updates| updates.gone = true);
                self.ending.push(manifest.pod);
            }
        }
        self.start_static_pods();
    }

    /// Terminates the pod of a manifest that has a UID of its own, if the manifest changed while the kubelet was stopped.
    fn terminate_if_outdated(&mut self, manifest: &Manifest) {
        let uid = manifest.pod.uid();
        let started_from = self.found.get(uid).and_then(|found| found.manifest_digest.as_deref());
        if started_from.is_some_and(|digest| digest != manifest.digest)
            && let Some(found) = self.found.remove(uid)
        {
            self.terminate_orphan(uid.to_owned(), found);
            self.ending.push(manifest.pod.clone());
        }
    }

    /// Lets the replacements of static pods start, if a pod that has ended was one of those.
    fn handle_ended_pods(&mut self) {
        if self.ending.iter().any(|pod| self.ctx.workers.get(pod.uid()).is_none()) {
            self.start_static_pods();
        }
    }

    /// Starts the static pods that have no worker. One waits while a pod of the same name terminates, which may be the
    /// same pod if its manifest was briefly missing. Source: kubelet `allowStaticPodStart`.
    fn start_static_pods(&mut self) {
        self.ending.retain(|pod| self.ctx.workers.get(pod.uid()).is_some());
        // A pod keeps its mirror pod until it has ended.
        let mut mirrored = self.ending.clone();
        for (uid, Manifest { pod, .. }) in self.manifests.clone() {
            let is_in_the_way = |other: &Arc<Pod>| {
                other.uid() == uid || (other.namespace(), other.name()) == (pod.namespace(), pod.name())
            };
            if self.ending.iter().any(is_in_the_way) {
                continue;
            }

            mirrored.push(pod.clone());
            if let Some(inbox) = self.ctx.workers.open(&uid) {
                self.start_static_worker(&inbox, pod);
            }
        }
        self.mirrors.set(mirrored);
    }

    fn start_static_worker(&mut self, inbox: &Arc<Inbox>, pod: Arc<Pod>) {
        let has_listed = self.ctx.workers.is_complete() && !self.ctx.config.is_standalone;
        let reporter = has_listed.then(|| Reporter::for_mirror(&self.ctx.client, &self.ctx.events, &pod));
        let worker = self.admit(inbox, pod, reporter, None);
        self.spawn(worker);
    }

    /// Terminates the static pods whose manifest is gone. The pods of an API server stay, and with them all files, because
    /// its kubeconfig may be missing by mistake.
    fn complete_without_api(&mut self) {
        let others: BTreeMap<_, _> = self.found.extract_if(.., |_, found| !found.is_static).collect();
        self.terminate_orphans();
        if others.is_empty() {
            self.ctx.workers.set_complete();
        } else {
            tracing::warn!(
                pods = others.len(),
                "leaving the pods of an API server alone, because there is no --kubeconfig"
            );
        }
    }

    /// Starts workers for the pods in the API, and terminates pods that exist only in the runtime.
    async fn initial_sync(&mut self, pods: &Informer<Pod>) {
        let mut all: Vec<Arc<Pod>> =
            pods.list().into_iter().filter(|pod| !is_mirror(pod)).map(mark_api_source).collect();
        // Admit running pods first, then the rest from oldest to newest.
        let runs = |pod: &Arc<Pod>| self.found.contains_key(pod.uid());
        all.sort_by_key(|pod| (!runs(pod), pod.metadata.creation_timestamp.as_ref().map(|time| time.0)));

        // Orphans come first, because a new pod must find them on its volumes.
        let is_listed = |uid: &str| all.iter().any(|pod| pod.uid() == uid);
        let orphans = Vec::from_iter(self.found.extract_if(.., |uid, _| !is_listed(uid)));
        let restored = if orphans.is_empty() { None } else { self.fetch_restored().await };
        for (uid, mut found) in orphans {
            // Only this machine's clock tells an orphan's age. If it is off, a pod of about the restore's time is misjudged.
            let is_dropped = restored.as_ref().zip(found.created).is_some_and(|(it, at)| it.has_dropped(&uid, at));
            found.is_dropped = is_dropped && !found.is_static;
            self.terminate_orphan(uid, found);
        }

        self.saved = results::load(&self.ctx, all.iter().map(|pod| pod.uid().to_owned()).collect()).await;
        let node = self.fetch_node_for(&all).await;
        // No worker starts before all are admitted, because its resize must fit beside the other pods.
        let workers = Vec::from_iter(all.into_iter().filter_map(|pod| self.new_worker(pod, node.as_ref())));
        workers.into_iter().for_each(|worker| self.spawn(worker));
        self.post_mirrors(&pods.list());
        self.ctx.workers.set_complete();
    }

    /// Tells the workers of static pods what was last reported of them.
    fn post_mirrors(&self, listed: &[Arc<Pod>]) {
        for (uid, Manifest { pod, .. }) in &self.manifests {
            let Some(inbox) = self.ctx.workers.get(uid) else { continue };
            let mirror = listed.iter().find(|other| static_pods::mirrors(other, pod));
            let status = mirror.and_then(|mirror| mirror.status.clone()).unwrap_or_default();
            inbox.post(|updates| updates.listed = Some(Box::new(status)));
        }
    }

    /// Terminates pods that exist only in the runtime.
    fn terminate_orphans(&mut self) {
        for (uid, found) in std::mem::take(&mut self.found) {
            self.terminate_orphan(uid, found);
        }
    }

    fn terminate_orphan(&mut self, uid: String, found: RuntimeIds) {
        let containers = found.container_names.iter();
        let containers = containers.map(|name| Container { name: name.clone(), ..Container::default() });
        let mut pod = Worker::orphan(&found.namespace, &found.name, &uid, containers.collect());
        if found.is_dropped {
            Arc::make_mut(&mut pod).spec = Some(found.stop_spec.to_pod_spec());
        }
        tracing::info!(pod = found.name, namespace = found.namespace, uid, "terminating orphaned pod");
        let Some(inbox) = self.ctx.workers.open(&uid) else { return };

        inbox.post_removal(found.is_dropped);
        post_runtime_ids(&inbox, found);
        self.spawn(Worker::new(self.ctx.clone(), inbox, pod, None));
    }

    fn spawn(&mut self, worker: Worker) {
        let uid = worker.pod.uid().to_owned();
        let stop = self.ctx.stop.clone();
        let pause = async move {
            let _ = stop.run_until_cancelled(tokio::time::sleep(REPLACE_WAIT)).await;
        };
        Task::finite("pod worker", catch_panic(uid, Box::pin(worker.run()), pause)).spawn_in(&mut self.workers);
    }

    /// Replaces a worker that panicked, recovering the pod as after a kubelet restart.
    async fn handle_exit(&mut self, panicked: Option<String>, pods: &Informer<Pod>) {
        let Some(uid) = panicked.as_deref() else { return };
        // Before the first list of pods, these are not known to be orphans.
        let waiting = std::mem::take(&mut self.found);
        self.found = list_runtime_pods(&self.ctx, &self.watchdog).await;
        self.found.retain(|other, _| other == uid);
        // No await may follow: the directory of a pod without a worker is garbage collected.
        self.ctx.workers.close(uid);
        self.ctx.admission.release(uid);
        if let Some(Manifest { pod, .. }) = self.manifests.get(uid).cloned() {
            if let Some(inbox) = self.ctx.workers.open(uid) {
                self.start_static_worker(&inbox, pod);
            }
        } else if let Some(pod) = pods.list().into_iter().find(|pod| pod.uid() == uid) {
            self.open(mark_api_source(pod), None);
        }
        self.terminate_orphans();
        self.found = waiting;
    }

    /// Reads the Node if its cached labels would fail a new pod, because the scheduler may have seen newer ones. Source:
    /// kubelet `predicateAdmitHandler.generalFilter`.
    async fn fetch_node_for(&self, pods: &[Arc<Pod>]) -> Option<Node> {
        let cached = self.ctx.admission.node();
        let is_new = |pod: &Pod| !is_mirror(pod) && self.ctx.workers.get(pod.uid()).is_none();
        pods.iter().find(|pod| is_new(pod) && !matches_labels(pod, &cached))?;
        self.fetch_node().await
    }

    /// The cached Node may still be that from before the restore.
    async fn fetch_restored(&self) -> Option<Restored> {
        match self.fetch_node().await {
            Some(node) => Restored::of(&node),
            None => Restored::of(&self.ctx.admission.node()),
        }
    }

    async fn fetch_node(&self) -> Option<Node> {
        let api = Api::<Node>::all(&self.ctx.client);
        match tokio::time::timeout(NODE_WAIT_MAX, api.get(&self.ctx.config.node_name)).await {
            Ok(Ok(node)) => return Some(node),
            Ok(Err(error)) => warn_limited!(%error, "failed to read the Node; using its cached version"),
            Err(_) => warn_limited!("timed out reading the Node; using its cached version"),
        }
        None
    }

    async fn handle_all(&mut self, batch: Vec<Change<Pod>>) {
        let pods: Vec<_> = batch.iter().filter_map(|change| change.new.clone()).collect();
        let node = self.fetch_node_for(&pods).await;
        // Removals come first, because a new pod must find the orphans on its volumes.
        let removed = Vec::from_iter(batch.iter().filter_map(removed_pod));
        let needs_grace = |pod: &Pod| {
            grace_of(pod, None) > MINIMUM_GRACE_SECONDS
                && self.ctx.workers.get(pod.uid()).is_some_and(|inbox| inbox.snapshot().runtime.has_running())
        };
        let restored = if removed.iter().copied().any(needs_grace) { self.fetch_restored().await } else { None };
        removed.into_iter().for_each(|pod| self.handle_removal(pod, restored.as_ref()));

        batch.into_iter().for_each(|change| self.handle(change, node.as_ref()));
    }

    /// Terminates a pod that has left the API.
    fn handle_removal(&self, pod: &Pod, restored: Option<&Restored>) {
        // The scheduler already considers its resources free, even while it terminates.
        self.ctx.admission.release(pod.uid());
        let Some(inbox) = self.ctx.workers.get(pod.uid()) else { return };

        let created = pod.metadata.creation_timestamp.as_ref();
        let is_dropped = restored.zip(created).is_some_and(|(it, at)| it.has_dropped(pod.uid(), at.0));
        inbox.post_removal(is_dropped);
        if !is_dropped {
            // A user cannot name the pod that a restore has removed, but only the pod that waits for it.
            self.ctx.workers.force_orphans_before(pod.uid());
        }
    }

    fn handle(&mut self, change: Change<Pod>, node: Option<&Node>) {
        if change.new.as_ref().or(change.old.as_ref()).is_some_and(|pod| is_mirror(pod)) {
            self.mirrors.request_sync();
            if let Some(mirror) = change.new
                && let Some((uid, _)) = self.manifests.iter().find(|(_, it)| static_pods::mirrors(&mirror, &it.pod))
                && let Some(inbox) = self.ctx.workers.get(uid)
            {
                inbox.post(|updates| updates.mirror = Some(mirror));
            }
            return;
        }
        let Some(pod) = change.new.map(mark_api_source) else { return };
        match self.ctx.workers.get(pod.uid()) {
            Some(inbox) => inbox.post(|updates| updates.pod = Some(pod)),
            None => self.open(pod, node),
        }
    }

    fn open(&mut self, pod: Arc<Pod>, node: Option<&Node>) {
        if let Some(worker) = self.new_worker(pod, node) {
            self.spawn(worker);
        }
    }

    /// Returns the worker for a pod of the API, unless it has one.
    fn new_worker(&mut self, pod: Arc<Pod>, node: Option<&Node>) -> Option<Worker> {
        let inbox = self.ctx.workers.open(pod.uid())?;
        let reporter = Reporter::start(&self.ctx.client, &self.ctx.events, &pod);
        Some(self.admit(&inbox, pod, Some(reporter), node))
    }

    /// Runs admission and returns the pod's worker. A rejected pod also gets one, to report its status.
    fn admit(&mut self, inbox: &Arc<Inbox>, pod: Arc<Pod>, reporter: Option<Reporter>, node: Option<&Node>) -> Worker {
        let ctx = self.ctx.clone();
        let found = self.found.remove(pod.uid());
        let saved = self.saved.remove(pod.uid());
        let is_terminal = pod.status.as_ref().is_some_and(is_terminal);
        let runs = found.is_some();
        let mut worker = Worker::new(ctx.clone(), inbox.clone(), pod.clone(), reporter);
        let admission = match &found {
            Some(_) => {
                ctx.admission.adopt(&pod);
                Ok(())
            }
            None if is_terminal || saved.is_some() || pod.is_deleting() => Ok(()),
            // After a reboot, a pod needs room only for what it had. Source: kubelet `allocation.Manager.AddPod`.
            None => ctx.admission.admit(&worker.pod, node),
        };
        if let Some(found) = found {
            post_runtime_ids(inbox, found);
        }
        if !same_resources(&pod, &worker.pod) {
            // Its spec has a resize that was never allocated.
            inbox.post(|updates| updates.resources_freed = true);
        }
        if let Some(saved) = saved {
            worker.restore(saved);
        }
        if let Err(rejection) = admission {
            worker.reject(rejection);
        } else if is_terminal && !runs {
            worker.stay_rejected();
        }
        worker
    }

    /// Tells every worker what the runtime has.
    async fn relist(&mut self) {
        let Some(all) = self.ctx.stop.run_until_cancelled(list_runtime_pods(&self.ctx, &self.watchdog)).await else {
            return;
        };
        let is_remote = self.ctx.config.cgroup_driver.is_some();
        let mut has_orphans = false;
        for (uid, found) in all {
            match self.ctx.workers.get(&uid) {
                Some(inbox) => post_runtime_ids(&inbox, found),
                // Its creation timed out, and completed after the pod was deleted.
                None if is_remote && self.ctx.workers.is_gone(&uid) => {
                    self.found.insert(uid, found);
                    has_orphans = true;
                }
                None => {}
            }
        }
        if has_orphans {
            self.terminate_orphans();
        }
    }

    async fn dispatch_event(&mut self, event: &RuntimeEvent) {
        let Some((uid, sandbox, container)) = event_target(event) else {
            return self.relist().await;
        };
        if matches!(event, RuntimeEvent::SandboxStarted { .. }) && self.ctx.workers.is_gone(uid) {
            return self.relist().await;
        }
        if let Some(inbox) = self.ctx.workers.get(uid) {
            inbox.post(|updates| {
                updates.sandboxes.push(sandbox.to_owned());
                updates.containers.extend(container.map(str::to_owned));
            });
        }
    }
}

/// Returns the former pod of a change, if it was deleted or replaced by another of the same name.
fn removed_pod(change: &Change<Pod>) -> Option<&Pod> {
    let old = change.old.as_deref().filter(|old| !is_mirror(old))?;
    change.new.as_ref().is_none_or(|new| new.uid() != old.uid()).then_some(old)
}

/// Runs a worker to completion. If it panics, waits for `pause` and returns the pod's UID.
async fn catch_panic(uid: String, work: impl Future<Output = ()>, pause: impl Future<Output = ()>) -> Option<String> {
    if AssertUnwindSafe(work).catch_unwind().await.is_ok() {
        return None;
    }
    tracing::error!(object = uid, "pod worker panicked");
    pause.await;
    Some(uid)
}

/// Overwrites a forged source annotation on a pod from the API. Static pods preempt others and are exempt from
/// eviction.
fn mark_api_source(mut pod: Arc<Pod>) -> Arc<Pod> {
    if is_static(&pod) {
        let annotations = Arc::make_mut(&mut pod).metadata.annotations.get_or_insert_default();
        annotations.insert(static_pods::SOURCE.to_owned(), "api".to_owned());
    }
    pod
}

fn post_runtime_ids(inbox: &Inbox, found: RuntimeIds) {
    inbox.post(|updates| {
        updates.sandboxes.extend(found.sandboxes);
        updates.containers.extend(found.containers);
    });
}

/// Lists the runtime's sandboxes and containers by pod UID, retrying until it succeeds.
async fn list_runtime_pods(ctx: &Ctx, watchdog: &Watchdog) -> BTreeMap<String, RuntimeIds> {
    loop {
        let _busy = watchdog.busy();
        match try_list_runtime_pods(ctx).await {
            Ok(found) => return found,
            Err(error) => warn_limited!(%error, "failed to list sandboxes and containers"),
        }
        tokio::time::sleep(std::time::Duration::from_secs(1)).await;
    }
}

async fn try_list_runtime_pods(ctx: &Ctx) -> coracle_cri::Result<BTreeMap<String, RuntimeIds>> {
    let mut all: BTreeMap<String, RuntimeIds> = BTreeMap::new();
    for sandbox in ctx.runtime.list_pod_sandboxes().await? {
        if let Some(users) = &sandbox.namespaces.user {
            ctx.users.remember(&sandbox.metadata.uid, users);
        }
        let found = all.entry(sandbox.metadata.uid.clone()).or_default();
        found.namespace = sandbox.metadata.namespace;
        found.name = sandbox.metadata.name;
        found.is_static = sandbox.annotations.get(static_pods::SOURCE).is_some_and(|source| source != "api");
        found.manifest_digest = sandbox.annotations.get(static_pods::HASH).filter(|_| found.is_static).cloned();
        found.created = found.created.into_iter().chain(Timestamp::from_nanosecond(sandbox.created_at.into())).min();
        found.sandboxes.push(sandbox.id);
    }
    for container in ctx.runtime.list_containers().await? {
        let Some(uid) = container.labels.get(LABEL_POD_UID) else { continue };
        let found = all.entry(uid.clone()).or_default();
        if container.state == ContainerState::Running {
            found.stop_spec.add(&container);
        }
        found.containers.push(container.id);
        found.container_names.extend(container.labels.get(LABEL_CONTAINER_NAME).cloned());
    }
    Ok(all)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn reports_a_panicked_worker() {
        let run = |succeeds: bool| catch_panic("u".to_owned(), async move { assert!(succeeds) }, async {});
        assert_eq!((run(true).await, run(false).await), (None, Some("u".to_owned())));
    }

    #[test]
    fn api_pods_cannot_claim_to_be_static() {
        let mut pod = Pod::default();
        pod.metadata.annotations = Some([(static_pods::SOURCE.to_owned(), "file".to_owned())].into());
        assert!(is_static(&pod) && !is_static(&mark_api_source(Arc::new(pod))));
    }
}
