//! Holds the indexes and caches against a reference that recounts everything for each decision, while random changes
//! are applied to both.

use std::collections::{BTreeMap, BTreeSet};

use coracle_plan_core::node::{affinity_allows, taints, tolerates};
use coracle_plan_core::select::{LabelSelector, compile_opt, from_map, matches};
use coracle_plan_scheduler::Explanation;
use coracle_plan_scheduler::cluster::query::{AffinityTerm, NamespaceLabels, TermKind};
use coracle_simulator::generate::{Generator, NAMESPACES};
use k8s_openapi::api::core::v1::{Service, TopologySpreadConstraint};

use super::*;

const STEPS: usize = 250;
const NODES: usize = 10;
const HOST: &str = "kubernetes.io/hostname";

/// The objects, without any index.
#[derive(Clone, Default)]
struct Plain {
    nodes: BTreeMap<String, Arc<Node>>,
    pods: BTreeMap<String, (String, PodInfo)>,
    nominated: BTreeMap<String, (String, PodInfo)>,
    namespaces: NamespaceLabels,
    services: BTreeMap<String, Arc<Service>>,
}

impl Plain {
    fn placed(&self) -> impl Iterator<Item = (&Node, &PodInfo)> {
        self.pods.values().filter_map(|(node, pod)| Some((&**self.nodes.get(node)?, pod)))
    }

    fn selects(&self, term: &AffinityTerm, pod: &PodInfo) -> bool {
        term.query.matches(pod, &self.namespaces)
    }

    /// Returns the pods in the node's domain of the term's topology.
    fn neighbors<'a>(&'a self, node: &'a Node, term: &'a AffinityTerm) -> impl Iterator<Item = &'a PodInfo> {
        self.placed().filter(|(other, _)| is_near(node, other, term)).map(|(_, pod)| pod)
    }

    fn affinity_allows(&self, pod: &PodInfo, node: &Node) -> bool {
        let terms = || pod.terms_of(TermKind::Affinity);
        let matches_all = |other: &PodInfo| terms().all(|term| self.selects(term, other));
        let has_key = |node: &Node| terms().any(|term| node.label(&term.topology_key).is_some());
        let is_first = matches_all(pod) && !self.placed().any(|(node, other)| has_key(node) && matches_all(other));
        let is_attracted = terms().all(|term| node.label(&term.topology_key).is_some())
            && (is_first || terms().all(|term| self.neighbors(node, term).any(matches_all)));
        let mut own = pod.terms_of(TermKind::AntiAffinity);
        let avoids = own.any(|term| self.neighbors(node, term).any(|other| self.selects(term, other)));
        let is_repelled = self.placed().any(|(host, other)| {
            other.terms_of(TermKind::AntiAffinity).any(|term| is_near(node, host, term) && self.selects(term, pod))
        });
        is_attracted && !avoids && !is_repelled
    }

    fn affinity_scores(&self, pod: &PodInfo, nodes: &[&Node]) -> Vec<i64> {
        let weight = |term: &AffinityTerm, required: i64| match term.kind {
            TermKind::Affinity => required,
            TermKind::AntiAffinity => 0,
            TermKind::PreferredAffinity => term.weight.into(),
            TermKind::PreferredAntiAffinity => (-term.weight).into(),
        };
        let score = |node: &&Node| -> i64 {
            let pairs = self.placed().flat_map(|(host, other)| {
                let own = pod.terms.iter().map(move |term| (host, term, other, 0));
                own.chain(other.terms.iter().map(move |term| (host, term, pod, 1)))
            });
            let active =
                pairs.filter(|(host, term, target, _)| is_near(node, host, term) && self.selects(term, target));
            active.map(|(_, term, _, required)| weight(term, required)).sum()
        };
        let raw: Vec<i64> = nodes.iter().map(score).collect();
        let (low, high) = (raw.iter().copied().min().unwrap_or(0), raw.iter().copied().max().unwrap_or(0));
        raw.iter().map(|score| (100.0 * ((score - low) as f64 / (high - low).max(1) as f64)) as i64).collect()
    }

    fn constraints(&self, pod: &PodInfo, action: &str) -> Vec<(TopologySpreadConstraint, LabelSelector)> {
        let with_selector = |own: &TopologySpreadConstraint| (own.clone(), compile_opt(own.label_selector.as_ref()));
        let mut all: Vec<_> = specified(pod).iter().map(with_selector).collect();
        let services = self.services.values().filter(|service| service.namespace() == pod.namespace());
        let selectors = services.filter_map(|service| service.spec.as_ref()?.selector.clone());
        let own = selectors.filter(|labels| matches(&from_map(labels), pod.labels()));
        let labels: BTreeMap<String, String> = own.flatten().collect();
        if all.is_empty() && !labels.is_empty() {
            for (key, skew) in [(HOST, 3), ("topology.kubernetes.io/zone", 5)] {
                let spec = json!({"topologyKey": key, "maxSkew": skew, "whenUnsatisfiable": "ScheduleAnyway"});
                all.push((coracle_json::from_value(spec).expect("constraint"), from_map(&labels)));
            }
        }
        all.retain(|(own, _)| own.when_unsatisfiable == action);
        all
    }

    fn matching_on(&self, node: &Node, pod: &PodInfo, selector: &LabelSelector) -> i64 {
        let counts = |(host, other): &(&Node, &PodInfo)| {
            host.name() == node.name()
                && other.namespace() == pod.namespace()
                && !other.is_deleting()
                && !selector.is_everything()
                && matches(selector, other.labels())
        };
        self.placed().filter(counts).count() as i64
    }

    fn domains(&self, pod: &PodInfo, own: &TopologySpreadConstraint, selector: &LabelSelector) -> BTreeMap<&str, i64> {
        let mut domains = BTreeMap::new();
        for node in self.nodes.values() {
            let mut hard_taints = taints(node).iter().filter(|taint| taint.effect != "PreferNoSchedule");
            let is_included = has_keys(pod, node, &own.when_unsatisfiable)
                && (own.node_affinity_policy.as_deref() == Some("Ignore")
                    || affinity_allows(pod.spec().expect("spec"), node))
                && (own.node_taints_policy.as_deref() != Some("Honor")
                    || hard_taints.all(|taint| tolerates(pod.tolerations(), taint)));
            if let Some(value) = node.label(&own.topology_key).filter(|_| is_included) {
                *domains.entry(value).or_default() += self.matching_on(node, pod, selector);
            }
        }
        domains
    }

    fn spread_allows(&self, pod: &PodInfo, node: &Node) -> bool {
        self.constraints(pod, "DoNotSchedule").iter().all(|(own, selector)| {
            let domains = self.domains(pod, own, selector);
            let is_enough = domains.len() >= own.min_domains.unwrap_or(1) as usize;
            let minimum = domains.values().copied().min().filter(|_| is_enough).unwrap_or(0);
            let itself = i64::from(matches(selector, pod.labels()));
            let skew = |value| domains.get(value).copied().unwrap_or(0) + itself - minimum;
            node.label(&own.topology_key).is_some_and(|value| skew(value) <= own.max_skew.into())
        })
    }

    fn spread_scores(&self, pod: &PodInfo, nodes: &[&Node]) -> Vec<i64> {
        let constraints = self.constraints(pod, "ScheduleAnyway");
        let is_scored = |node: &Node| !constraints.is_empty() && has_keys(pod, node, "ScheduleAnyway");
        let score = |node: &Node| {
            let parts = constraints.iter().filter_map(|(own, selector)| {
                let value = node.label(&own.topology_key)?;
                let values = nodes.iter().filter(|node| is_scored(node)).map(|node| node.label(&own.topology_key));
                let count = match own.topology_key.as_str() {
                    HOST => self.matching_on(node, pod, selector),
                    _ => self.domains(pod, own, selector).get(value).copied().unwrap_or(0),
                };
                Some(
                    count as f64 * ((values.collect::<BTreeSet<_>>().len() + 2) as f64).ln()
                        + f64::from(own.max_skew - 1),
                )
            });
            parts.sum::<f64>().round() as i64
        };
        let raw: Vec<Option<i64>> = nodes.iter().map(|node| is_scored(node).then(|| score(node))).collect();
        let (low, high) = (*raw.iter().flatten().min().unwrap_or(&0), *raw.iter().flatten().max().unwrap_or(&0));
        let scale = |score: i64| if high == 0 { 100 } else { 100 * (high + low - score) / high };
        raw.iter().map(|score| score.map_or(0, scale)).collect()
    }

    fn image_scores(&self, pod: &PodInfo, nodes: &[&Node]) -> Vec<i64> {
        let image = pod.spec().and_then(|spec| spec.containers[0].image.clone()).expect("image");
        let size_on = |node: &Node| {
            let mut images = node.status.iter().flat_map(|status| status.images.iter().flatten());
            images.find(|own| own.names.iter().flatten().any(|name| name.starts_with(&image)))?.size_bytes
        };
        let share = self.nodes.values().filter_map(|node| size_on(node)).count() as f64 / self.nodes.len() as f64;
        let bytes = nodes.iter().map(|node| (size_on(node).unwrap_or(0) as f64 * share) as i64);
        bytes.map(|bytes| 100 * (bytes.max(23 << 20) - (23 << 20)) / (977 << 20)).collect()
    }

    fn has_room(&self, pod: &PodInfo, node: &Node) -> bool {
        let mut free = coracle_plan_scheduler::resources::Resources::of(
            node.status.as_ref().and_then(|own| own.allocatable.as_ref()),
        );
        for (_, other) in self.placed().filter(|(host, _)| host.name() == node.name()) {
            free.subtract(&other.requests, std::iter::empty());
            free.pods -= 1;
        }
        let fits = |name: &str| pod.requests.get(name) == 0 || pod.requests.get(name) <= free.get(name);
        free.pods > 0 && ["cpu", "memory", "example.com/gpu"].into_iter().all(fits)
    }

    /// Returns which of the plugins that depend on other pods reject the node, with or without its nominated pods.
    fn objections(&self, pod: &PodInfo, node: &Node) -> BTreeSet<&'static str> {
        let mut extended = self.clone();
        let nominated = self
            .nominated
            .iter()
            .filter(|(_, (name, other))| name == node.name() && other.priority() >= pod.priority());
        extended.pods.extend(nominated.map(|(uid, entry)| (uid.clone(), entry.clone())));
        let verdicts = [self, &extended].into_iter().flat_map(|plain| {
            let allowed = [plain.has_room(pod, node), plain.spread_allows(pod, node), plain.affinity_allows(pod, node)];
            COUNTING_PLUGINS.into_iter().zip(allowed)
        });
        verdicts.filter(|(_, allows)| !allows).map(|(plugin, _)| plugin).collect()
    }

    fn assert_agrees(&self, pod: &PodInfo, explanation: &Explanation) {
        assert!(explanation.nodes.iter().map(|report| &report.name).eq(self.nodes.keys()));
        for report in &explanation.nodes {
            let plugins = report.rejections.iter().map(|rejection| rejection.plugin);
            let counted: BTreeSet<&str> = plugins.filter(|plugin| COUNTING_PLUGINS.contains(plugin)).collect();
            assert_eq!(counted, self.objections(pod, &self.nodes[&report.name]), "{} on {}", pod.uid(), report.name);
        }
        let feasible: Vec<_> = explanation.nodes.iter().filter(|report| report.rejections.is_empty()).collect();
        let nodes: Vec<&Node> = feasible.iter().map(|report| &*self.nodes[&report.name]).collect();
        for (plugin, weight, expected) in [
            ("PodTopologySpread", 2, self.spread_scores(pod, &nodes)),
            ("InterPodAffinity", 2, self.affinity_scores(pod, &nodes)),
            ("ImageLocality", 1, self.image_scores(pod, &nodes)),
        ] {
            let scores = feasible.iter().map(|report| report.scores.iter().find(|(name, _)| *name == plugin));
            let scores: Vec<i64> = scores.map(|found| found.map_or(0, |(_, score)| score / weight)).collect();
            assert_eq!(scores, expected, "{plugin} for {}", pod.uid());
        }
    }
}

const COUNTING_PLUGINS: [&str; 3] = ["NodeResourcesFit", "PodTopologySpread", "InterPodAffinity"];

fn is_near(node: &Node, other: &Node, term: &AffinityTerm) -> bool {
    node.label(&term.topology_key).is_some_and(|value| other.label(&term.topology_key) == Some(value))
}

fn specified(pod: &PodInfo) -> &[TopologySpreadConstraint] {
    pod.spec().and_then(|spec| spec.topology_spread_constraints.as_deref()).unwrap_or_default()
}

fn has_keys(pod: &PodInfo, node: &Node, action: &str) -> bool {
    specified(pod).iter().all(|own| own.when_unsatisfiable != action || node.label(&own.topology_key).is_some())
}

/// Both implementations, and what has been decided so far.
struct Run {
    random: Generator,
    fast: Simulation,
    plain: Plain,
    /// New pods are replicas of these, so that cached results and counters are used again after changes.
    templates: Vec<Value>,
    outcomes: BTreeSet<&'static str>,
}

impl Run {
    fn set(&mut self, value: &Value) {
        let object = object(value);
        self.fast.set(&object);
        match object {
            ApiObject::Node(node) => drop(self.plain.nodes.insert(node.name().to_owned(), node)),
            ApiObject::Service(own) => {
                drop(self.plain.services.insert(format!("{}/{}", own.namespace(), own.name()), own))
            }
            ApiObject::Namespace(own) => {
                self.plain.namespaces.insert(own.name().to_owned(), own.metadata.labels.clone().unwrap_or_default());
            }
            ApiObject::Pod(pod) => {
                let (pods, node) = match value["spec"]["nodeName"].as_str() {
                    Some(node) => (&mut self.plain.pods, node),
                    None => (&mut self.plain.nominated, value["status"]["nominatedNodeName"].as_str().expect("a node")),
                };
                pods.insert(pod.uid().to_owned(), (node.to_owned(), PodInfo::new(pod)));
            }
            other => panic!("{other:?}"),
        }
    }

    fn replica(&mut self, name: &str) -> Value {
        let index = self.random.below(self.templates.len());
        let mut pod = self.templates[index].clone();
        merge(&mut pod, &json!({"metadata": {"name": name, "uid": name}}));
        pod
    }

    fn change(&mut self, step: usize) {
        let node = format!("node-{}", self.random.below(NODES));
        let namespace = self.random.pick(&NAMESPACES);
        let existing = self.plain.pods.values().nth(self.random.below(self.plain.pods.len())).cloned();
        let value = match (self.random.below(12), existing) {
            (0, _) => {
                return self.plain.nodes.remove(&node).into_iter().for_each(|node| self.fast.remove(&node.into()));
            }
            (1, _) => self.random.namespace(namespace),
            (2, _) => self.random.service("service", namespace),
            (3, _) if self.plain.nominated.len() < 3 => {
                let mut pod = self.replica(&format!("nominated-{step}"));
                pod["status"] = json!({"nominatedNodeName": node});
                pod
            }
            (4 | 5, Some((_, pod))) => {
                self.plain.pods.remove(pod.uid());
                return self.fast.remove(&pod.pod().clone().into());
            }
            (choice @ (6..=8), Some((_, pod))) => {
                let mut pod = pod.pod().to_value();
                match choice {
                    6 => pod["metadata"]["deletionTimestamp"] = json!("2030-01-01T00:00:00Z"),
                    7 => pod["metadata"]["labels"] = self.random.labels(),
                    _ => pod["status"] = json!({"startTime": format!("20{}-01-01T00:00:00Z", 10 + step % 50)}),
                }
                pod
            }
            _ => self.random.node(&node),
        };
        self.set(&value);
    }

    fn schedule(&mut self, name: &str) {
        let mut value = self.replica(name);
        let pod = Arc::new(Pod::from_value(&value).expect("pod"));
        let info = PodInfo::new(pod.clone());
        let explanation = self.fast.explain(&pod);
        self.plain.assert_agrees(&info, &explanation);
        let (node, victims) = match self.fast.schedule(&pod) {
            Placement::Bound { node, victims } => (node, victims),
            Placement::Unschedulable { message } => {
                assert!(explanation.preemption.is_none(), "{name}");
                assert_eq!(Some(message), explanation.message);
                self.outcomes.insert("unschedulable");
                return;
            }
        };
        if victims.is_empty() {
            let feasible = || explanation.nodes.iter().filter(|report| report.rejections.is_empty());
            let chosen = feasible().find(|report| report.name == node).expect("a feasible node");
            assert!(feasible().all(|report| report.total_score() <= chosen.total_score()), "{name}");
            self.outcomes.insert("bound");
        } else {
            let expected = explanation.preemption.expect("a preemption").victims;
            let priorities = victims.iter().map(|victim| PodInfo::new(victim.clone()).priority());
            assert_eq!(priorities.collect::<Vec<_>>(), expected.iter().map(|own| own.priority()).collect::<Vec<_>>());
            assert!(expected.iter().all(|victim| victim.priority() < info.priority()));
            self.plain.pods.retain(|uid, _| victims.iter().all(|victim| victim.uid() != uid));
            self.plain.nominated.retain(|_, (own, other)| *own != node || other.priority() >= info.priority());
            assert_eq!(self.plain.objections(&info, &self.plain.nodes[&node]), BTreeSet::new(), "{name}");
            self.outcomes.insert("preempted");
        }
        value["spec"]["nodeName"] = json!(node);
        self.set(&value);
    }
}

#[test]
fn incremental_decisions_match_the_reference() {
    compare((0..40).step_by(5));
}

#[test]
#[ignore = "slow: the reference recounts everything for each of 5,000 decisions"]
fn incremental_decisions_match_the_reference_on_more_clusters() {
    let first: u64 = std::env::var("CORACLE_TEST_SEED").map_or(0, |seed| seed.parse().expect("a number"));
    compare(first..first + 40);
}

fn compare(seeds: impl Iterator<Item = u64>) {
    let mut outcomes = BTreeSet::new();
    for seed in seeds {
        println!("seed {seed}");
        let mut random = Generator::new(seed);
        let mut templates: Vec<Value> = (0..5 + 2 * (seed % 40)).map(|_| random.pod("template")).collect();
        templates.iter_mut().for_each(|pod| pod["spec"]["priority"] = json!(random.below(3)));
        let mut run = Run { random, fast: cluster(&[], &[]), plain: Plain::default(), templates, outcomes };
        for step in 0..STEPS {
            if step < NODES {
                let node = run.random.node(&format!("node-{step}"));
                run.set(&node);
            } else if run.random.one_in(2) {
                run.change(step);
            } else {
                run.schedule(&format!("pod-{step}"));
            }
        }
        outcomes = run.outcomes;
    }
    assert_eq!(outcomes, ["bound", "preempted", "unschedulable"].into());
}
