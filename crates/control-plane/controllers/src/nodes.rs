//! Node lifecycle, eviction by taint, and pods without a node.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use async_trait::async_trait;
use coracle_api_meta::{Gate, ObjectKey};
use coracle_api_types::Object;
use coracle_api_types::node::is_ready;
use coracle_client::{Api, Change, Index, ListParams};
use coracle_driver::{Failure, PlanExecutor, Planned, Queue, Reconcile, Request, enqueue_changes, enqueue_mapped};
use coracle_plan_controllers::node_lifecycle::{self, EvictionMode};
use coracle_plan_controllers::pod_gc;
use coracle_plan_core::pod::{self, node_name};
use coracle_plan_core::time::left;
use coracle_plan_core::{Action, EventKind, Plan};
use jiff::Timestamp;
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::{Node, Pod};

use crate::indexes::{finished_pods_above, pods_on};
use crate::informers::Informers;
use crate::{Context, Controller, retry};

const LEASES: &str = "kube-node-lease";
const POD_GC: &str = "pod-garbage-collector";
/// Source: `gcCheckPeriod`.
const GC_PERIOD: Duration = Duration::from_secs(20);

pub fn start(context: &Context) {
    context.start(Controller::NodeLifecycle, start_lifecycle);
    context.start(Controller::TaintEviction, start_eviction);
    context.start(Controller::PodGc, start_pod_gc);
}

/// Records when a value was first observed, by key, in steady time. No time that a node wrote is compared with ours.
#[derive(Default)]
struct FirstSeen(Mutex<HashMap<String, (String, Timestamp)>>);

impl FirstSeen {
    /// Returns when `mark` was first observed for the key.
    fn since(&self, key: &str, mark: &str, now: Timestamp) -> Timestamp {
        let mut seen = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        match seen.get_mut(key) {
            Some((known, since)) if known == mark => *since,
            Some(entry) => {
                *entry = (mark.to_owned(), now);
                now
            }
            None => {
                seen.insert(key.to_owned(), (mark.to_owned(), now));
                now
            }
        }
    }

    /// Moves the key's time forward to `since`.
    fn postpone(&self, key: &str, since: Timestamp) {
        if let Some((_, known)) = coracle_tasks::locked(&self.0).get_mut(key) {
            *known = since.max(*known);
        }
    }

    /// Removes the key. Returns whether it was present.
    fn forget(&self, key: &str) -> bool {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).remove(key).is_some()
    }
}

/// Rate-limits evictions: the last evicted node of each zone, and when.
#[derive(Default)]
struct EvictionLimiter(Mutex<HashMap<String, (String, Timestamp)>>);

impl EvictionLimiter {
    /// Returns how long the node must wait, or `None` after recording that its eviction starts.
    fn wait(&self, zone: String, node: &str, pause: Duration, now: Timestamp) -> Option<Duration> {
        let mut last = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some((last_node, at)) = last.get(&zone)
            && let Some(left) = left(*at, pause, now)
        {
            return (last_node != node).then_some(left);
        }
        last.insert(zone, (node.to_owned(), now));
        None
    }
}

/// Nodes by readiness, by zone and readiness, and the ready ones that count for disruptions.
const HEALTH: Index<Node> = Index {
    name: "health",
    values: |node| {
        let zone = node_lifecycle::zone(node);
        let is_ready = is_ready(node);
        let mut values = if is_ready { Vec::new() } else { vec![FAILED.to_owned()] };
        if node_lifecycle::counts_for_disruption(node) {
            values.push(format!("{is_ready}/{zone}"));
            values.extend(is_ready.then(|| READY.to_owned()));
        }
        values
    },
};
const FAILED: &str = "failed";
const READY: &str = "ready";
/// Readiness changes within this time cause one review of the failed nodes.
const REVIEW_DELAY: Duration = Duration::from_millis(500);

fn eviction_mode(informers: &Informers, node: &Node, settings: &node_lifecycle::Settings) -> EvictionMode {
    let zone = node_lifecycle::zone(node);
    let count = |value: &str| informers.nodes.count_indexed(&HEALTH, value);
    let health = node_lifecycle::ZoneHealth {
        ready: count(&format!("true/{zone}")),
        failed: count(&format!("false/{zone}")),
        ready_in_cluster: count(READY),
    };
    node_lifecycle::evictions(health, settings)
}

fn start_lifecycle(context: &Context) {
    let queue = Queue::new();
    queue.limit_retry_delay(retry::NODES);
    let informers = context.informers.clone();
    context.resync(&informers.nodes, &queue, context.config.settings.node_sync_period);
    enqueue_changes(&context.tasks, &context.stop, &informers.nodes, &queue);
    enqueue_mapped(&context.tasks, &context.stop, &informers.leases, &queue, |change| {
        let of_node = change.key.namespace == LEASES;
        if of_node { vec![ObjectKey::new("", &change.key.name)] } else { Vec::new() }
    });
    // A node's eviction mode depends on how many others are unhealthy.
    enqueue_mapped(&context.tasks, &context.stop, &informers.nodes, &queue, {
        let queue = queue.clone();
        move |change: &Change<Node>| {
            if change.old.as_deref().map(is_ready) != change.new.as_deref().map(is_ready) {
                queue.add_after(ObjectKey::default(), REVIEW_DELAY);
            }
            Vec::new()
        }
    });
    let review = queue.clone();
    let last_heartbeat = Arc::new(FirstSeen::default());
    let heartbeats = last_heartbeat.clone();
    let registered = FirstSeen::default();
    let limiter = EvictionLimiter::default();
    let settings = context.config.settings.nodes;
    let plan = move |request: &Request<ObjectKey>| {
        let name = &request.key.name;
        if name.is_empty() {
            let failed = informers.nodes.list_indexed(&HEALTH, FAILED);
            failed.iter().for_each(|node| review.add(ObjectKey::new("", node.name())));
            return Plan::nothing();
        }
        let Some(node) = informers.nodes.get_key(&request.key) else {
            last_heartbeat.forget(name);
            return if registered.forget(name) { Plan::from(vec![removal_event(name)]) } else { Plan::nothing() };
        };
        let since = request.to_wall(last_heartbeat.since(name, &heartbeat(&informers, &node), request.steady));
        let (pods, mut evictions) = if is_ready(&node) {
            (Vec::new(), EvictionMode::Normal)
        } else {
            (pods_on(&informers.pods, name), eviction_mode(&informers, &node, &settings))
        };
        let begins =
            matches!(evictions, EvictionMode::Normal | EvictionMode::Slow) && node_lifecycle::begins_to_evict(&node);
        let zone = node_lifecycle::zone(&node);
        let wait = if begins { limiter.wait(zone, name, evictions.pause(&settings), request.steady) } else { None };
        if wait.is_some() {
            evictions = EvictionMode::Paused;
        }
        let view = node_lifecycle::View { node: &node, last_heartbeat: since, settings, pods: &pods, evictions };
        let mut plan = node_lifecycle::plan(&view, request.now);
        if let Some(wait) = wait {
            plan.requeue(wait);
        }
        if registered.since(name, node.uid(), request.steady) == request.steady {
            let message = format!("Node {name} event: Registered Node {name} in Controller");
            plan.push(Action::event(&*node, EventKind::Normal, "RegisteredNode", message));
        }
        plan
    };
    let name = "node-controller";
    let planned = Planned::new(name, context.executor(name), plan);
    let lifecycle = Lifecycle { planned, context: context.clone(), heartbeats, live_leases: FirstSeen::default() };
    context.spawn(lifecycle, &queue, context.workers(Controller::NodeLifecycle));
}

/// Reads a node's Lease from the server before it is marked unknown, since the watch of Leases may have stalled.
struct Lifecycle {
    planned: Planned<ObjectKey>,
    context: Context,
    heartbeats: Arc<FirstSeen>,
    /// The renewals that the cache did not have.
    live_leases: FirstSeen,
}

impl Lifecycle {
    async fn check_lease(&self, node: &Node, steady: Timestamp) -> Result<(), Failure> {
        let informers = &self.context.informers;
        let since = self.heartbeats.since(node.name(), &heartbeat(informers, node), steady);
        if !node_lifecycle::is_overdue(node, since, &self.context.config.settings.nodes, steady) {
            return Ok(());
        }

        // A list, because the manager may do that already.
        let only = ListParams::default().fields(&format!("metadata.name={}", node.name()));
        let live = Api::<Lease>::namespaced(&self.context.clients.manager, LEASES).list(&only).await;
        let live = live.map_err(|error| Failure::read("leases", &error))?.items.first().and_then(renewed_at);
        if let Some(renewed) = live
            && live != informers.leases.get(LEASES, node.name()).as_deref().and_then(renewed_at)
        {
            self.heartbeats.postpone(node.name(), self.live_leases.since(node.name(), &renewed.to_string(), steady));
        }
        Ok(())
    }
}

#[async_trait]
impl Reconcile for Lifecycle {
    type Key = ObjectKey;

    fn name(&self) -> &str {
        self.planned.name()
    }

    async fn reconcile(&self, request: Request<ObjectKey>) -> Result<Option<Duration>, Failure> {
        match self.context.informers.nodes.get_key(&request.key) {
            Some(node) if self.context.version.has(Gate::NodeControllerLeaseCircuitBreaker) => {
                self.check_lease(&node, request.steady).await?;
            }
            Some(_) => {}
            None => _ = self.live_leases.forget(&request.key.name),
        }
        self.planned.reconcile(request).await
    }
}

fn renewed_at(lease: &Lease) -> Option<Timestamp> {
    Some(lease.spec.as_ref()?.renew_time.as_ref()?.0)
}

fn removal_event(name: &str) -> Action {
    let node = Node {
        metadata: k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta {
            name: Some(name.to_owned()),
            ..Default::default()
        },
        ..Node::default()
    };
    let message = format!("Node {name} event: Removing Node {name} from Controller");
    Action::event(&node, EventKind::Normal, "RemovingNode", message)
}

/// Returns a value that changes with every heartbeat of the node.
fn heartbeat(informers: &Informers, node: &Node) -> String {
    let lease = informers.leases.get(LEASES, node.name());
    let renewed = lease.as_deref().and_then(renewed_at);
    let conditions = node.status.as_ref().and_then(|status| status.conditions.as_ref());
    let ready = conditions.into_iter().flatten().find(|condition| condition.type_ == "Ready");
    let beat = ready.and_then(|ready| ready.last_heartbeat_time.as_ref().map(|time| time.0));
    format!("{renewed:?} {beat:?}")
}

fn key_of(pod: &Pod) -> ObjectKey {
    ObjectKey::new(pod.namespace(), pod.name())
}

fn no_execute(node: &Node) -> Vec<String> {
    let taints = node.spec.as_ref().and_then(|spec| spec.taints.as_ref());
    let relevant = taints.into_iter().flatten().filter(|taint| taint.effect == "NoExecute");
    relevant.map(|taint| format!("{}={}", taint.key, taint.value.as_deref().unwrap_or_default())).collect()
}

fn start_eviction(context: &Context) {
    let queue = Queue::new();
    let informers = context.informers.clone();
    enqueue_mapped(&context.tasks, &context.stop, &informers.pods, &queue, |change| {
        let placed = |pod: &Arc<Pod>| !node_name(pod).is_empty();
        let moved = change.old.as_ref().is_none_or(|old| !placed(old)) && change.new.as_ref().is_some_and(placed);
        let tolerations = |pod: &Arc<Pod>| pod.spec.as_ref().and_then(|spec| spec.tolerations.clone());
        let other = match (&change.old, &change.new) {
            (Some(old), Some(new)) => tolerations(old) != tolerations(new) || old.uid() != new.uid(),
            (_, new) => new.is_none(),
        };
        if moved || other { vec![change.key.clone()] } else { Vec::new() }
    });
    enqueue_mapped(&context.tasks, &context.stop, &informers.nodes, &queue, {
        let informers = informers.clone();
        move |change: &Change<Node>| {
            let taints = |node: &Option<Arc<Node>>| node.as_deref().map(no_execute).unwrap_or_default();
            if taints(&change.old) == taints(&change.new) {
                return Vec::new();
            }
            pods_on(&informers.pods, &change.key.name).iter().map(|pod| key_of(pod)).collect()
        }
    });
    let tainted = FirstSeen::default();
    let plan = move |request: &Request<ObjectKey>| {
        let key = request.key.to_string();
        let Some(pod) = informers.pods.get_key(&request.key) else {
            tainted.forget(&key);
            return Plan::nothing();
        };
        let node = informers.nodes.get("", node_name(&pod)).filter(|node| !no_execute(node).is_empty());
        let Some(node) =
            node.filter(|node| node_lifecycle::tolerated_for(&pod, node) != node_lifecycle::Tolerated::Forever)
        else {
            if tainted.forget(&key) && !pod.is_deleting() {
                let message = format!("Cancelling deletion of Pod {key}");
                return Plan::from(vec![Action::event(&*pod, EventKind::Normal, "TaintManagerEviction", message)]);
            }
            return Plan::nothing();
        };
        let since = request.to_wall(tainted.since(&key, pod.uid(), request.steady));
        node_lifecycle::plan_eviction(&pod, &node, since, request.now)
    };
    let name = "taint-eviction-controller";
    context.spawn(Planned::new(name, context.executor(name), plan), &queue, context.workers(Controller::TaintEviction));
}

fn start_pod_gc(context: &Context) {
    let queue = Queue::new();
    queue.limit_retry_delay(GC_PERIOD);
    let informers = context.informers.clone();
    enqueue_mapped(&context.tasks, &context.stop, &informers.pods, &queue, {
        let informers = informers.clone();
        move |change: &Change<Pod>| {
            let is_orphaned = |pod: &Pod| match informers.nodes.get("", node_name(pod)) {
                Some(node) => pod.is_deleting() && pod_gc::is_out_of_service(&node),
                None => !node_name(pod).is_empty() || pod.is_deleting(),
            };
            let relevant = change.new.as_ref().is_none_or(|pod| is_orphaned(pod));
            if relevant { vec![change.key.clone()] } else { Vec::new() }
        }
    });
    enqueue_mapped(&context.tasks, &context.stop, &informers.nodes, &queue, {
        let informers = informers.clone();
        move |change: &Change<Node>| {
            if change.new.as_ref().is_some_and(|node| !pod_gc::is_out_of_service(node)) {
                return Vec::new();
            }
            pods_on(&informers.pods, &change.key.name).iter().map(|pod| key_of(pod)).collect()
        }
    });
    let collector = PodCollector { informers, executor: context.executor(POD_GC), missing: FirstSeen::default() };
    context.spawn(collector, &queue, context.workers(Controller::PodGc));
    start_finished_gc(context);
}

/// Deletes pods that no kubelet will finish.
struct PodCollector {
    informers: Informers,
    executor: PlanExecutor,
    /// When each pod's node was first seen to be missing.
    missing: FirstSeen,
}

#[async_trait]
impl Reconcile for PodCollector {
    type Key = ObjectKey;

    fn name(&self) -> &str {
        POD_GC
    }

    async fn reconcile(&self, request: Request<ObjectKey>) -> Result<Option<Duration>, Failure> {
        let key = request.key.to_string();
        let Some(pod) = self.informers.pods.get_key(&request.key) else {
            self.missing.forget(&key);
            return Ok(None);
        };
        let name = node_name(&pod);
        let node = self.informers.nodes.get("", name);
        let is_lost = !name.is_empty() && node.is_none();
        if !is_lost {
            self.missing.forget(&key);
        }
        let since = is_lost.then(|| request.to_wall(self.missing.since(&key, name, request.steady)));
        let plan = pod_gc::plan(&pod, node.as_deref(), since, request.now);
        if is_lost && !plan.is_empty() {
            // Confirm with the server: acting on a stale cache would delete a live pod.
            let found = Api::<Node>::all(self.executor.client()).get_opt(name).await;
            if found.map_err(|error| Failure::read("nodes", &error))?.is_some() {
                self.missing.forget(&key);
                return Ok(Some(GC_PERIOD));
            }
        }
        self.executor.execute(&plan).await?;
        Ok(plan.requeue_after)
    }
}

/// Checks the finished pods periodically while new ones appear.
fn start_finished_gc(context: &Context) {
    let Some(threshold) = context.config.settings.finished_pods_max else { return };
    let queue: Queue<String> = Queue::new();
    queue.limit_retry_delay(GC_PERIOD);
    let pods = context.informers.pods.clone();
    enqueue_mapped(&context.tasks, &context.stop, &pods, &queue, {
        let queue = queue.clone();
        move |change: &Change<Pod>| {
            let is_finished = |pod: &Option<Arc<Pod>>| pod.as_deref().is_some_and(pod::is_finished);
            if is_finished(&change.new) && !is_finished(&change.old) {
                queue.add_after("finished".to_owned(), GC_PERIOD);
            }
            Vec::new()
        }
    });
    let plan = move |_: &Request<String>| pod_gc::plan_finished(&finished_pods_above(&pods, threshold), threshold);
    context.spawn(Planned::new(POD_GC, context.executor(POD_GC), plan), &queue, 1);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn first_seen_resets_when_mark_changes() {
        let seen = FirstSeen::default();
        let moment = |second| Timestamp::from_second(second).expect("in range");
        assert_eq!(seen.since("a", "x", moment(1)), moment(1));
        assert_eq!(seen.since("a", "x", moment(2)), moment(1));
        assert_eq!(seen.since("a", "y", moment(3)), moment(3));
        assert!(seen.forget("a") && !seen.forget("a"));
    }

    #[tokio::test]
    async fn a_lease_that_only_the_server_has_counts_as_one_heartbeat() {
        use coracle_json::json;

        let node = json!({"metadata": {"name": "n"}, "status": {"conditions": [{"type": "Ready", "status": "True"}]}});
        let server = coracle_fake_api::FakeApi::default();
        let clients = crate::fixtures::clients(server.client());
        let mut context = Context::new(crate::Config::default(), clients, tokio_util::sync::CancellationToken::new());
        context.informers = crate::fixtures::informers(&[("/api/v1/nodes", node.clone())]).await;
        context.version = coracle_client::ClusterVersion::fixed(coracle_api_meta::KubeVersion::NEWEST);
        let planned = Planned::new("test", context.executor("test"), |_: &Request<ObjectKey>| Plan::nothing());
        let lifecycle = Lifecycle { planned, context, heartbeats: Arc::default(), live_leases: FirstSeen::default() };

        let spec = json!({"renewTime": "2026-01-01T00:00:00.000000Z"});
        let lease = json!({"metadata": {"namespace": LEASES, "name": "n"}, "spec": spec});
        server.put("/apis/coordination.k8s.io/v1/leases", lease);
        let mark = heartbeat(&lifecycle.context.informers, &crate::fixtures::typed(&node));
        for (second, last_heartbeat) in [(0, 0), (40, 0), (60, 60), (120, 60)] {
            let now = Timestamp::from_second(second).expect("in range");
            let request = Request { key: ObjectKey::new("", "n"), now, steady: now, failure: None };
            lifecycle.reconcile(request).await.expect("no failure");
            assert_eq!(lifecycle.heartbeats.since("n", &mark, now).as_second(), last_heartbeat);
        }
    }

    #[test]
    fn evictions_are_rate_limited_per_zone() {
        let limiter = EvictionLimiter::default();
        let wait = |zone: &str, node: &str, second| {
            let now = Timestamp::from_second(second).expect("in range");
            limiter.wait(zone.to_owned(), node, Duration::from_secs(10), now).map(|wait| wait.as_secs())
        };
        assert_eq!(
            [wait("z", "a", 1), wait("z", "a", 2), wait("z", "b", 4), wait("y", "c", 4)],
            [None, None, Some(7), None]
        );
        assert_eq!([wait("z", "b", 11), wait("z", "c", 12)], [None, Some(9)]);
    }
}
