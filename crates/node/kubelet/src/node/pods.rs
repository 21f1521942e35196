//! Dispatches pods from the API, static manifests and the runtime, and runtime events, to pod workers.

use std::collections::BTreeMap;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use coracle_api_types::Object;
use coracle_client::{Api, Change, Informer, ListParams};
use coracle_cri::RuntimeEvent;
use coracle_plan_pods::admission::is_static;
use futures::FutureExt;
use k8s_openapi::api::core::v1::{Container, Pod};
use tokio::task::JoinSet;

use crate::act::event_target;
use crate::context::Ctx;
use crate::reporter::Reporter;
use crate::sandbox::{LABEL_CONTAINER_NAME, LABEL_POD_UID};
use crate::source::Inbox;
use crate::worker::Worker;

use super::static_pods::{self, Mirrors, is_mirror};

/// The delay before a worker that panicked is replaced.
const REPLACE_WAIT: Duration = Duration::from_secs(10);

/// The sandboxes and containers that the runtime has for one pod.
#[derive(Debug, Default)]
struct Found {
    namespace: String,
    name: String,
    sandboxes: Vec<String>,
    containers: Vec<String>,
    container_names: Vec<String>,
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
        tokio::spawn(stop.clone().run_until_cancelled_owned(watch))
    });
    let found = survey(&ctx).await;
    let mirrors = Mirrors::start(&ctx, &stop);
    let known = ctx.workers.clone();
    let (files, ending) = (BTreeMap::new(), Vec::new());
    let mut source = Source { found, workers: JoinSet::new(), files, ending, mirrors, ctx };
    // Static pods run without the API server.
    if watching.is_some() {
        match stop.run_until_cancelled(static_pods.recv()).await {
            Some(Some(list)) => source.set_files(list),
            Some(None) => {}
            None => return,
        }
    }
    let synced = async {
        loop {
            tokio::select! {
                () = pods.wait_synced() => return,
                Some(list) = static_pods.recv() => source.set_files(list),
                () = known.closed() => source.open_files(),
                Some(event) = events.recv() => source.tell(&event).await,
            }
        }
    };
    if stop.run_until_cancelled(synced).await.is_none() {
        return;
    }
    let mut changes = pods.subscribe();
    source.first(&pods);
    loop {
        tokio::select! {
            () = stop.cancelled() => break,
            Some(list) = static_pods.recv() => source.set_files(list),
            () = known.closed() => source.open_files(),
            batch = changes.next() => batch.into_iter().for_each(|change| source.handle(change)),
            event = events.recv() => match event {
                Some(event) => source.tell(&event).await,
                None => break,
            },
            Some(ended) = source.workers.join_next() => {
                if let Ok(Some(uid)) = ended {
                    source.replace_worker(&uid, &pods).await;
                }
            }
        }
    }
    while source.workers.join_next().await.is_some() {}
}

struct Source {
    ctx: Ctx,
    found: BTreeMap<String, Found>,
    /// A task returns its pod's UID if it panicked.
    workers: JoinSet<Option<String>>,
    /// Static pods by UID.
    files: BTreeMap<String, Arc<Pod>>,
    /// Static pods whose manifest is gone and that may still be terminating.
    ending: Vec<Arc<Pod>>,
    mirrors: Mirrors,
}

impl Source {
    /// Replaces the set of static pods.
    fn set_files(&mut self, list: Vec<Pod>) {
        let fresh = list.into_iter().map(|pod| (pod.uid().to_owned(), Arc::new(pod))).collect();
        for (uid, pod) in std::mem::replace(&mut self.files, fresh) {
            if self.files.contains_key(&uid) {
                continue;
            }
            if let Some(inbox) = self.ctx.workers.get(&uid) {
                // Release its resources now, so that its replacement can be admitted.
                self.ctx.admission.release(&uid);
                inbox.post(|news| news.gone = true);
                self.ending.push(pod);
            }
        }
        self.mirrors.set(self.files.values().cloned().collect());
        self.open_files();
    }

    /// Starts the static pods that have no worker. One waits while a pod of the same name terminates, which may be the
    /// same pod if its manifest was briefly missing. Source: kubelet `allowStaticPodStart`.
    fn open_files(&mut self) {
        self.ending.retain(|pod| self.ctx.workers.get(pod.uid()).is_some());
        for (uid, pod) in self.files.clone() {
            let is_taken = |other: &Arc<Pod>| (other.namespace(), other.name()) == (pod.namespace(), pod.name());
            if self.ending.iter().any(is_taken) {
                continue;
            }
            if let Some(inbox) = self.ctx.workers.open(&uid) {
                let reporter = Reporter::for_mirror(&self.ctx.client, &pod);
                self.begin(&inbox, pod, reporter);
            }
        }
    }

    /// Starts workers for the pods in the API, and terminates pods that exist only in the runtime.
    fn first(&mut self, pods: &Informer<Pod>) {
        let mut all: Vec<Arc<Pod>> = pods.list().into_iter().filter(|pod| !is_mirror(pod)).map(of_api).collect();
        // Admit running pods first, then the rest from oldest to newest.
        let runs = |pod: &Arc<Pod>| self.found.contains_key(pod.uid());
        all.sort_by_key(|pod| (!runs(pod), pod.metadata.creation_timestamp.as_ref().map(|time| time.0)));
        for pod in all {
            self.open(pod);
        }
        self.end_unknown();
        self.ctx.workers.set_complete();
    }

    /// Terminates pods that exist only in the runtime.
    fn end_unknown(&mut self) {
        for (uid, found) in std::mem::take(&mut self.found) {
            let containers = found.container_names.iter();
            let containers = containers.map(|name| Container { name: name.clone(), ..Container::default() });
            let pod = Worker::orphan(&found.namespace, &found.name, &uid, containers.collect());
            tracing::info!(pod = found.name, namespace = found.namespace, uid, "terminating orphaned pod");
            let Some(inbox) = self.ctx.workers.open(&uid) else { continue };
            post_found(&inbox, found);
            inbox.post(|news| news.gone = true);
            self.spawn(uid, Worker::new(self.ctx.clone(), inbox, pod, None));
        }
    }

    fn spawn(&mut self, uid: String, worker: Worker) {
        let stop = self.ctx.stop.clone();
        let pause = async move {
            let _ = stop.run_until_cancelled(tokio::time::sleep(REPLACE_WAIT)).await;
        };
        self.workers.spawn(watched(uid, worker.run(), pause));
    }

    /// Replaces a worker that panicked, recovering the pod as after a kubelet restart.
    async fn replace_worker(&mut self, uid: &str, pods: &Informer<Pod>) {
        self.found = survey(&self.ctx).await;
        self.found.retain(|other, _| other == uid);
        // No await may follow: the directory of a pod without a worker is garbage collected.
        self.ctx.workers.close(uid);
        self.ctx.admission.release(uid);
        if let Some(pod) = self.files.get(uid).cloned() {
            if let Some(inbox) = self.ctx.workers.open(uid) {
                let reporter = Reporter::for_mirror(&self.ctx.client, &pod);
                self.begin(&inbox, pod, reporter);
            }
        } else if let Some(pod) = pods.list().into_iter().find(|pod| pod.uid() == uid) {
            self.open(of_api(pod));
        }
        self.end_unknown();
    }

    fn handle(&mut self, change: Change<Pod>) {
        if change.new.as_ref().or(change.old.as_ref()).is_some_and(|pod| is_mirror(pod)) {
            self.mirrors.look();
            if let Some(mirror) = change.new
                && let Some((uid, _)) = self.files.iter().find(|(_, pod)| static_pods::mirrors(&mirror, pod))
                && let Some(inbox) = self.ctx.workers.get(uid)
            {
                inbox.post(|news| news.mirror = Some(mirror));
            }
            return;
        }
        let old_uid = change.old.as_ref().map(|pod| pod.uid().to_owned());
        let new_uid = change.new.as_ref().map(|pod| pod.uid().to_owned());
        if let Some(uid) = old_uid.filter(|uid| Some(uid) != new_uid.as_ref()) {
            // The scheduler already considers its resources free, even while it terminates.
            self.ctx.admission.release(&uid);
            if let Some(inbox) = self.ctx.workers.get(&uid) {
                inbox.post(|news| news.gone = true);
            }
        }
        let Some(pod) = change.new.map(of_api) else { return };
        match self.ctx.workers.get(pod.uid()) {
            Some(inbox) => inbox.post(|news| news.pod = Some(pod)),
            None => self.open(pod),
        }
    }

    fn open(&mut self, pod: Arc<Pod>) {
        let Some(inbox) = self.ctx.workers.open(pod.uid()) else { return };
        let reporter = Reporter::start(&self.ctx.client, &pod);
        self.begin(&inbox, pod, reporter);
    }

    /// Runs admission and starts a worker. A rejected pod also gets one, to report its status.
    fn begin(&mut self, inbox: &Arc<Inbox>, pod: Arc<Pod>, reporter: Reporter) {
        let ctx = self.ctx.clone();
        let found = self.found.remove(pod.uid());
        let phase = pod.status.as_ref().and_then(|status| status.phase.as_deref());
        let over = matches!(phase, Some("Succeeded" | "Failed"));
        let (runs, uid) = (found.is_some(), pod.uid().to_owned());
        let judged = match &found {
            Some(_) => {
                ctx.admission.adopt(&pod);
                Ok(())
            }
            None if over || pod.is_deleting() => Ok(()),
            None => ctx.admission.admit(&pod),
        };
        if let Some(found) = found {
            post_found(inbox, found);
        }
        let mut worker = Worker::new(ctx, inbox.clone(), pod, Some(reporter));
        if let Err(rejection) = judged {
            worker.reject(rejection);
        } else if over && !runs {
            worker.stay_rejected();
        }
        self.spawn(uid, worker);
    }

    async fn tell(&mut self, event: &RuntimeEvent) {
        let Some((uid, sandbox, container)) = event_target(event) else {
            for (uid, found) in survey(&self.ctx).await {
                if let Some(inbox) = self.ctx.workers.get(&uid) {
                    post_found(&inbox, found);
                }
            }
            return;
        };
        if let Some(inbox) = self.ctx.workers.get(uid) {
            inbox.post(|news| {
                news.sandboxes.push(sandbox.to_owned());
                news.containers.extend(container.map(str::to_owned));
            });
        }
    }
}

/// Runs a worker to completion. If it panics, waits for `pause` and returns the pod's UID.
async fn watched(uid: String, work: impl Future<Output = ()>, pause: impl Future<Output = ()>) -> Option<String> {
    if AssertUnwindSafe(work).catch_unwind().await.is_ok() {
        return None;
    }
    tracing::error!(uid, "pod worker panicked");
    pause.await;
    Some(uid)
}

/// Overwrites a forged source annotation on a pod from the API. Static pods preempt others and are exempt from
/// eviction.
fn of_api(mut pod: Arc<Pod>) -> Arc<Pod> {
    if is_static(&pod) {
        let annotations = Arc::make_mut(&mut pod).metadata.annotations.get_or_insert_default();
        annotations.insert(static_pods::SOURCE.to_owned(), "api".to_owned());
    }
    pod
}

fn post_found(inbox: &Inbox, found: Found) {
    inbox.post(|news| {
        news.sandboxes.extend(found.sandboxes);
        news.containers.extend(found.containers);
    });
}

/// Lists the runtime's sandboxes and containers by pod UID, retrying until it succeeds.
async fn survey(ctx: &Ctx) -> BTreeMap<String, Found> {
    loop {
        match try_survey(ctx).await {
            Ok(found) => return found,
            Err(error) => tracing::warn!(%error, "failed to list sandboxes and containers"),
        }
        tokio::time::sleep(std::time::Duration::from_secs(1)).await;
    }
}

async fn try_survey(ctx: &Ctx) -> coracle_cri::Result<BTreeMap<String, Found>> {
    let mut all: BTreeMap<String, Found> = BTreeMap::new();
    for sandbox in ctx.runtime.list_pod_sandboxes().await? {
        if let Some(users) = &sandbox.namespaces.user {
            ctx.users.remember(&sandbox.metadata.uid, users);
        }
        let found = all.entry(sandbox.metadata.uid.clone()).or_default();
        found.namespace = sandbox.metadata.namespace;
        found.name = sandbox.metadata.name;
        found.sandboxes.push(sandbox.id);
    }
    for container in ctx.runtime.list_containers().await? {
        let Some(uid) = container.labels.get(LABEL_POD_UID) else { continue };
        let found = all.entry(uid.clone()).or_default();
        found.containers.push(container.id);
        found.container_names.extend(container.labels.get(LABEL_CONTAINER_NAME).cloned());
    }
    Ok(all)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_worker_that_panicked_is_told_of() {
        let run = |is_well: bool| watched("u".to_owned(), async move { assert!(is_well) }, async {});
        assert_eq!((run(true).await, run(false).await), (None, Some("u".to_owned())));
    }

    #[test]
    fn a_pod_of_the_api_cannot_pass_for_a_static_one() {
        let mut pod = Pod::default();
        pod.metadata.annotations = Some([(static_pods::SOURCE.to_owned(), "file".to_owned())].into());
        assert!(is_static(&pod) && !is_static(&of_api(Arc::new(pod))));
    }
}
