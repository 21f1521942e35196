//! Lets upstream's kube-scheduler place generated pods, and compares its feasible nodes, scores and choices with ours.

use std::collections::BTreeMap;
use std::path::Path;
use std::process::Command;

use coracle_plan_scheduler::{ApiObject, Config, Explanation, Simulation};
use coracle_simulator::generate::{Generator, NAMESPACES};

use super::*;

const NODES: usize = 14;
const PODS: usize = 70;
/// Its formula changed after the version that the tests install.
const BALANCED: &str = "NodeResourcesBalancedAllocation";

/// The nonzero weighted scores by node and plugin.
type Scores = BTreeMap<String, BTreeMap<String, i64>>;

fn object(value: &Value) -> ApiObject {
    ApiObject::from_value(value).expect("valid").expect("a known kind")
}

fn config(seed: u64) -> Value {
    let resources = json!([{"name": "cpu", "weight": 3}, {"name": "memory"}, {"name": "example.com/gpu", "weight": 2}]);
    let shape =
        json!([{"utilization": 10, "score": 0}, {"utilization": 60, "score": 9}, {"utilization": 90, "score": 4}]);
    let spread = json!({"maxSkew": 2, "topologyKey": "rack", "whenUnsatisfiable": "ScheduleAnyway"});
    let arguments = match seed % 3 {
        0 => json!([]),
        1 => json!([
            {"name": "NodeResourcesFit", "args": {"scoringStrategy": {"type": "MostAllocated", "resources": resources}}},
            {"name": "InterPodAffinity", "args": {"hardPodAffinityWeight": 40}},
        ]),
        _ => json!([
            {"name": "NodeResourcesFit", "args": {"scoringStrategy": {"type": "RequestedToCapacityRatio",
                "resources": resources, "requestedToCapacityRatio": {"shape": shape}}}},
            {"name": "PodTopologySpread", "args": {"defaultingType": "List", "defaultConstraints": [spread]}},
        ]),
    };
    let plugins = json!({"multiPoint": {"disabled": [{"name": BALANCED}]},
        "score": {"enabled": [{"name": "ImageLocality", "weight": 1 + seed % 3}]}});
    scheduler_config(json!({"profiles": [{"plugins": plugins, "pluginConfig": arguments}]}))
}

fn start_upstream(plane: &ControlPlane, mut config: Value) -> Running {
    config["leaderElection"] = json!({"leaderElect": false});
    config["clientConnection"] = json!({"kubeconfig": plane.dir.path("kubeconfig"), "qps": 1000, "burst": 1000});
    std::fs::write(plane.dir.path("config"), config.to_string()).expect("write");
    let mut command =
        Command::new(Path::new(env!("CARGO_MANIFEST_DIR")).join("../../target/conda-forge/bin/kube-scheduler"));
    command.args(["--secure-port=0", "--vmodule=schedule_one=10", "--config"]).arg(plane.dir.path("config"));
    command.stderr(std::fs::File::create(plane.dir.path("log")).expect("log"));
    Running(command.spawn().expect("kube-scheduler, which scripts/setup installs"))
}

fn upstream_scores(log: &str, pod: &str) -> Scores {
    let mut scores = Scores::new();
    let pod = format!("/{pod}\"");
    for line in log.lines().filter(|line| line.contains("Plugin scored node for pod") && line.contains(&pod)) {
        let field = |name| line.split(' ').find_map(|word| word.strip_prefix(name)).expect(name).trim_matches('"');
        let of_node = scores.entry(field("node=").to_owned()).or_default();
        let score = field("score=").parse().expect("score");
        of_node.extend((score != 0).then(|| (field("plugin=").to_owned(), score)));
    }
    scores
}

fn our_scores(explanation: &Explanation) -> Scores {
    let feasible = explanation.nodes.iter().filter(|node| node.rejections.is_empty());
    let nonzero = |(plugin, score): &(&str, i64)| (*score != 0).then(|| ((*plugin).to_owned(), *score));
    feasible.map(|node| (node.name.clone(), node.scores.iter().filter_map(nonzero).collect())).collect()
}

/// Returns the reasons of a failure message.
fn reasons(message: &str) -> String {
    message.split(". ").next().unwrap_or_default().to_owned()
}

fn compare(seed: u64) {
    let plane = ControlPlane::start(TestDir::new(), &["--no-scheduler", "--no-controllers"]);
    let mut random = Generator::new(seed);
    let mut objects = Vec::new();
    for namespace in NAMESPACES {
        objects.extend([
            random.namespace(namespace),
            random.service("one", namespace),
            random.service("two", namespace),
        ]);
    }
    objects.extend((0..NODES).map(|index| random.node(&format!("node-{index}"))));
    let created = objects.iter().map(|value| object(&plane.create(value)));
    let mut ours = Simulation::new(&Config::parse(&config(seed)).expect("valid"), created, seed);
    let _upstream = start_upstream(&plane, config(seed));
    let mut scored = 0;
    for index in 0..PODS {
        let name = format!("pod-{index}");
        let pod = plane.create(&random.pod(&name));
        let ApiObject::Pod(typed) = object(&pod) else { panic!("{pod}") };
        let explanation = ours.explain(&typed);
        let log = || std::fs::read_to_string(plane.dir.path("log")).expect("log");
        let outcome = wait_for(&name, WAIT, || plane.outcome(&pod));
        let scores = our_scores(&explanation);
        let Ok(node) = outcome else {
            assert_eq!(
                explanation.message.as_deref().map(reasons),
                outcome.err().as_deref().map(reasons),
                "seed {seed}: {pod}"
            );
            plane.call(Method::DELETE, &path_of(&pod), None);
            continue;
        };
        let total = |plugins: &BTreeMap<String, i64>| plugins.values().sum::<i64>();
        // Upstream does not score a single feasible node.
        let expected = if scores.len() > 1 { scores.clone() } else { Scores::new() };
        assert_eq!(upstream_scores(&log(), &name), expected, "seed {seed}: {pod}");
        assert_eq!(Some(total(&scores[&node])), scores.values().map(total).max(), "seed {seed}: {pod}");
        scored += expected.len();
        ours.set(&object(&plane.get(&pod)));
    }
    assert!(scored > PODS, "seed {seed} compared only {scored} nodes");
}

#[test]
fn decisions_match_kube_scheduler() {
    coracle_testkit::modes_to_run(0..3).for_each(compare);
}

#[test]
#[ignore = "slow: starts an API server and a kube-scheduler for each of 18 clusters"]
fn decisions_match_kube_scheduler_on_more_clusters() {
    let first: u64 = std::env::var("CORACLE_TEST_SEED").map_or(3, |seed| seed.parse().expect("a number"));
    (first..first + 18).for_each(compare);
}
