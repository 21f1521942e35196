//! The last hour of each node's and pod's usage, for the dashboard's plots.

use std::collections::{BTreeMap, HashMap, HashSet, VecDeque};
use std::time::Duration;

use coracle_api_meta::{ObjectExt as _, Value};
use coracle_json::json;

/// One point is kept for each step.
const STEP: Duration = Duration::from_secs(30);
const STEPS_MAX: u32 = 120;
/// A full series takes 1.5 KiB. Further pods have no history; nodes always have one.
const PODS_MAX: usize = 4096;
/// Keeps one kubelet from using up [`PODS_MAX`].
const PODS_PER_NODE_MAX: usize = 256;

/// What a node or pod used.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Amount {
    pub nano_cores: u64,
    pub bytes: u64,
}

#[derive(Debug, Clone, Copy)]
struct Point {
    step: u32,
    micro_cores: u32,
    kibibytes: u32,
}

#[derive(Debug, Default)]
struct Series(VecDeque<Point>);

#[derive(Debug, Default)]
struct NodeHistory {
    own: Series,
    /// By UID. They are kept under their node, so that a kubelet cannot write the history of another's pods.
    pods: HashMap<String, Series>,
}

/// Times are measured from the start of the collector, on the monotonic clock.
#[derive(Debug, Default)]
pub(crate) struct History {
    nodes: HashMap<String, NodeHistory>,
    pod_count: usize,
}

fn step_at(now: Duration) -> u32 {
    u32::try_from(now.as_secs() / STEP.as_secs()).unwrap_or(u32::MAX)
}

impl Series {
    fn push(&mut self, step: u32, amount: Amount) {
        let narrow = |number: u64| u32::try_from(number).unwrap_or(u32::MAX);
        self.0.retain(|point| point.step != step && step.saturating_sub(point.step) <= STEPS_MAX);
        let micro_cores = narrow(amount.nano_cores / 1000);
        let kibibytes = narrow(amount.bytes / 1024);
        self.0.push_back(Point { step, micro_cores, kibibytes });
    }
}

impl History {
    /// Records a node's scrape, and forgets the pods that it no longer lists. A pod without an amount keeps its past.
    pub fn record(&mut self, now: Duration, node: &str, own: Option<Amount>, pods: &[(&str, Option<Amount>)]) {
        let step = step_at(now);
        let history = self.nodes.entry(node.to_owned()).or_default();
        if let Some(own) = own {
            history.own.push(step, own);
        }
        let elsewhere = self.pod_count - history.pods.len();
        let room = PODS_PER_NODE_MAX.min(PODS_MAX - elsewhere);
        let listed: HashSet<&str> = pods.iter().map(|(uid, _)| *uid).collect();
        history.pods.retain(|uid, _| listed.contains(uid.as_str()));
        for (uid, amount) in pods {
            // A UID is a UUID, or the hash of a static pod.
            let fits = history.pods.contains_key(*uid) || (history.pods.len() < room && uid.len() <= 64);
            if let Some(amount) = amount.filter(|_| fits) {
                history.pods.entry((*uid).to_owned()).or_default().push(step, amount);
            }
        }
        self.pod_count = elsewhere + history.pods.len();
    }

    /// Forgets the nodes that `exists` rejects.
    pub fn retain(&mut self, exists: impl Fn(&str) -> bool) {
        self.nodes.retain(|name, _| exists(name));
        self.pod_count = self.nodes.values().map(|node| node.pods.len()).sum();
    }

    /// Returns the sum over Nodes or pods as `[seconds ago, cores, bytes]`, oldest first.
    ///
    /// Nodes with one boot ID share a machine, and each reports all of it, so only one counts. The step in progress is
    /// left out, because only some nodes have reported for it.
    pub fn total(&self, now: Duration, objects: &[Value]) -> Vec<Value> {
        let current = step_at(now);
        let mut machines = HashSet::new();
        let mut totals: BTreeMap<u32, (u64, u64)> = BTreeMap::new();
        for object in objects {
            let series = if object.kind() == "Node" {
                let machine = object.str_at(&["status", "nodeInfo", "bootID"]);
                let own = self.nodes.get(object.name()).map(|node| &node.own);
                own.filter(|_| machine.is_empty() || machines.insert(machine))
            } else {
                self.nodes.get(object.str_at(&["spec", "nodeName"])).and_then(|node| node.pods.get(object.uid()))
            };
            let points = series.into_iter().flat_map(|series| &series.0);
            for point in points.filter(|point| (1..=STEPS_MAX).contains(&current.saturating_sub(point.step))) {
                let total = totals.entry(point.step).or_default();
                *total = (total.0 + u64::from(point.micro_cores), total.1 + u64::from(point.kibibytes));
            }
        }
        let point = |(step, (micro_cores, kibibytes)): (u32, (u64, u64))| {
            json!([now.saturating_sub(STEP * (step + 1)).as_secs(), micro_cores as f64 / 1e6, kibibytes * 1024])
        };
        totals.into_iter().map(point).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HALF_CORE: Option<Amount> = Some(Amount { nano_cores: 500_000_000, bytes: 2048 });

    fn at(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    fn node(name: &str, boot_id: &str) -> Value {
        json!({"kind": "Node", "metadata": {"name": name}, "status": {"nodeInfo": {"bootID": boot_id}}})
    }

    fn pod(uid: &str, node: &str) -> Value {
        json!({"kind": "Pod", "metadata": {"uid": uid}, "spec": {"nodeName": node}})
    }

    #[test]
    fn keeps_one_hour() {
        let mut history = History::default();
        (0..=7200).step_by(15).for_each(|second| history.record(at(second), "a", HALF_CORE, &[]));
        let points = history.total(at(7210), &[node("a", "")]);
        assert_eq!(points.len(), 120);
        assert_eq!([&points[0], &points[119]], [&json!([3580, 0.5, 2048]), &json!([10, 0.5, 2048])]);
        assert_eq!(history.nodes["a"].own.0.len(), 121);
        assert!(history.total(at(20_000), &[node("a", "")]).is_empty(), "a silent node's points expire");
    }

    #[test]
    fn nodes_of_one_machine_count_once() {
        let mut history = History::default();
        ["a", "b", "c"].iter().for_each(|name| history.record(at(0), name, HALF_CORE, &[]));
        assert_eq!(history.total(at(30), &[node("a", "1"), node("b", "1"), node("c", "2")]), [json!([0, 1.0, 4096])]);
    }

    #[test]
    fn a_node_reports_only_for_its_own_pods() {
        let mut history = History::default();
        history.record(at(0), "a", None, &[("mine", HALF_CORE), ("theirs", HALF_CORE)]);
        assert_eq!(history.total(at(30), &[pod("mine", "a"), pod("theirs", "b")]), [json!([0, 0.5, 2048])]);
        history.record(at(30), "a", None, &[("mine", None)]);
        assert_eq!(history.total(at(60), &[pod("mine", "a"), pod("theirs", "a")]), [json!([30, 0.5, 2048])]);
    }

    #[test]
    fn the_number_of_pods_is_limited() {
        let mut history = History::default();
        let uids: Vec<String> = (0..1000).map(|index| index.to_string()).collect();
        let pods: Vec<_> = uids.iter().map(|uid| (uid.as_str(), HALF_CORE)).collect();
        (0..20).for_each(|index| history.record(at(0), &index.to_string(), HALF_CORE, &pods));
        assert_eq!((history.nodes["0"].pods.len(), history.pod_count), (PODS_PER_NODE_MAX, PODS_MAX));
        history.retain(|name| name != "0");
        history.record(at(0), "19", None, &pods);
        assert_eq!(history.nodes["19"].pods.len(), PODS_PER_NODE_MAX);
    }
}
