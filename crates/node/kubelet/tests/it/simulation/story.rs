//! Generates a pod with its life, and the faults of a node. All times are in milliseconds.

use coracle_api_meta::ObjectExt as _;
use coracle_json::{Value, json};
use coracle_plan_core::rng::Rng;

use super::IMAGE;

/// Nothing new happens after this, but the API server may stay away until it recovers.
const ACTIONS_END: u64 = 60_000;
const RECOVERY: u64 = 150_000;
const SETTLED: u64 = 220_000;
const END: u64 = 250_000;
/// The exit code that restart rules match.
pub const RULE_CODE: i32 = 42;

#[derive(Debug, Clone, PartialEq)]
pub enum Action {
    Node(NodeAction),
    Create,
    /// The running container of this name exits by itself.
    Exit(String, i32),
    /// The run with this ID comes to the end of its work, or of its reaction to the stop signal.
    Finish(String, i32),
    FailLiveness(String),
    SetReadiness(bool),
    /// With containerd, containers can outlive their sandbox.
    LoseSandbox {
        with_containers: bool,
    },
    Delete {
        grace_seconds: i64,
    },
    Evict,
    /// The ConfigMap, the PVC and the service account are deleted.
    DeleteSources,
    RefuseWrites(bool),
    LoseNextResponse,
    /// Another component patches the pod.
    Patch(Value),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NodeAction {
    Start,
    Kill,
    Reboot,
    Api(Reach),
    CheckRunning,
    CheckStatus,
    CheckQuiet,
}

/// What becomes of the node's requests. A user's always arrive.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reach {
    Up,
    Down,
    Hanging,
}

/// How the containers of a pod behave.
#[derive(Debug)]
pub struct Behavior {
    pub call_time: u64,
    pub init_time: u64,
    pub hook_time: u64,
    /// From the stop signal to the exit, if the grace period lasts that long.
    pub stop_time: u64,
    pub stop_code: i32,
    /// The first run of an init container fails, and so does the first postStart hook of a container.
    pub fails_first: bool,
}

pub struct Story {
    pub pod: Value,
    pub behavior: Behavior,
    pub actions: Vec<(u64, Action)>,
}

struct Dice(Rng);

impl Dice {
    fn pick<T: Clone>(&mut self, choices: &[T]) -> T {
        choices[self.0.below(choices.len())].clone()
    }

    fn one_in(&mut self, count: usize) -> bool {
        self.0.below(count) == 0
    }

    fn up_to(&mut self, end: u64) -> u64 {
        self.0.next_u64() % end
    }
}

pub fn of_node(seed: u64) -> Vec<(u64, NodeAction)> {
    let dice = &mut Dice(Rng::new(!seed));
    let mut actions = vec![(0, NodeAction::Start)];
    for _ in 0..dice.pick(&[0, 1, 2, 3]) {
        let at = dice.up_to(ACTIONS_END * 2 / 3);
        actions.push((at, NodeAction::Kill));
        actions.extend(dice.one_in(6).then_some((at, NodeAction::Reboot)));
        actions.push((at + dice.pick(&[1, 500, 10_000]), NodeAction::Start));
    }
    for _ in 0..dice.pick(&[0, 1, 1, 2]) {
        let at = dice.up_to(ACTIONS_END * 2 / 3);
        actions.push((at, NodeAction::Api(dice.pick(&[Reach::Down, Reach::Hanging]))));
        let back = at + dice.pick(&[2000, 15_000, RECOVERY]);
        actions.extend((back < ACTIONS_END).then_some((back, NodeAction::Api(Reach::Up))));
    }

    actions.extend([(RECOVERY, NodeAction::CheckRunning), (RECOVERY, NodeAction::Api(Reach::Up))]);
    actions.extend([(SETTLED, NodeAction::CheckStatus), (END, NodeAction::CheckQuiet)]);
    actions
}

pub fn of_pod(name: &str, seed: u64) -> Story {
    let dice = &mut Dice(Rng::new(seed));
    let finalizers = Vec::from_iter(dice.one_in(2).then_some("example.com/hold"));
    let metadata = json!({"name": name, "namespace": "default", "uid": name, "finalizers": finalizers});
    let status = json!({"phase": "Pending", "qosClass": "BestEffort"});
    let pod =
        json!({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec(dice, name), "status": status});
    let behavior = Behavior {
        call_time: dice.pick(&[2, 50, 400]),
        init_time: dice.pick(&[10, 4000]),
        hook_time: dice.pick(&[10, 1500, 4000]),
        stop_time: dice.pick(&[10, 1500, 6000, 3_600_000]),
        stop_code: dice.pick(&[0, 0, 143]),
        fails_first: dice.one_in(5),
    };

    let mut at = dice.up_to(ACTIONS_END / 3);
    let mut actions = vec![(at, Action::Create)];
    let names = Vec::from_iter(containers(&pod).filter_map(|container| container["name"].as_str()));
    for _ in 0..=dice.up_to(6) {
        let gap_max = dice.pick(&[300, 3000, 3000, 15_000]);
        at = ACTIONS_END.min(at + 1 + dice.up_to(gap_max));
        actions.push((at, action(dice, &names)));
    }
    actions.push((RECOVERY, Action::RefuseWrites(false)));
    Story { pod, behavior, actions }
}

/// Returns the init containers and the regular ones.
pub fn containers(pod: &Value) -> impl Iterator<Item = &Value> {
    pod["spec"]["initContainers"].items().iter().chain(pod["spec"]["containers"].items())
}

fn spec(dice: &mut Dice, name: &str) -> Value {
    let volumes = [
        json!({"name": "settings", "configMap": {"name": name}}),
        json!({"name": "token", "projected": {"sources": [{"serviceAccountToken": {"path": "key"}}]}}),
        json!({"name": "data", "persistentVolumeClaim": {"claimName": name}}),
    ];
    let volumes = Vec::from_iter(volumes.into_iter().filter(|_| dice.one_in(4)));

    let init = dice.pick(&[&[][..], &[], &[], &["init"], &["sidecar"], &["init", "sidecar"], &["sidecar", "init"]]);
    let init = Vec::from_iter(init.iter().map(|name| container(dice, name, &volumes)));
    let regular = dice.pick(&[&["app"][..], &["app"], &["app", "other"]]);
    let regular = Vec::from_iter(regular.iter().map(|name| container(dice, name, &volumes)));

    let mut spec = json!({"nodeName": "node", "initContainers": init, "containers": regular, "volumes": volumes});
    spec["restartPolicy"] = json!(dice.pick(&["Always", "OnFailure", "Never"]));
    spec["terminationGracePeriodSeconds"] = json!(dice.pick(&[3, 8]));
    if dice.one_in(6) {
        spec["activeDeadlineSeconds"] = json!(dice.pick(&[5, 20]));
    }
    spec
}

fn container(dice: &mut Dice, name: &str, volumes: &[Value]) -> Value {
    let mount = |volume: &str| json!({"name": volume, "mountPath": format!("/{volume}")});
    let mounts = Vec::from_iter(volumes.iter().filter_map(|volume| volume["name"].as_str()).map(mount));
    let mut container = json!({"name": name, "image": IMAGE, "volumeMounts": mounts});
    if name == "init" {
        return container;
    }

    for (hook, count) in [("preStop", 2), ("postStart", 4)] {
        if dice.one_in(count) {
            container["lifecycle"][hook] = json!({"exec": {"command": [hook]}});
        }
    }
    for probe in ["livenessProbe", "readinessProbe"] {
        if dice.one_in(8) {
            container[probe] = json!({"exec": {"command": [probe]}, "periodSeconds": 15, "failureThreshold": 1});
        }
    }

    if name == "sidecar" {
        container["restartPolicy"] = json!("Always");
    } else if dice.one_in(5) {
        let codes = json!({"operator": "In", "values": [RULE_CODE]});
        let action = dice.pick(&["Restart", "RestartAllContainers"]);
        container["restartPolicy"] = json!(dice.pick(&["Never", "Never", "OnFailure", "Always"]));
        container["restartPolicyRules"] = json!([{"action": action, "exitCodes": codes}]);
    }
    container
}

fn action(dice: &mut Dice, names: &[&str]) -> Action {
    let name = dice.pick(names).to_owned();
    match dice.up_to(20) {
        0..=7 => Action::Exit(name, dice.pick(&[0, 0, 0, 1, 1, RULE_CODE])),
        8 => Action::FailLiveness(name),
        9 => Action::SetReadiness(dice.one_in(2)),
        10 => Action::LoseSandbox { with_containers: dice.one_in(2) },
        11 | 12 => Action::Delete { grace_seconds: dice.pick(&[0, 3, 8, 8]) },
        13 => Action::Evict,
        14 => Action::DeleteSources,
        15 => Action::RefuseWrites(!dice.one_in(4)),
        16 => Action::LoseNextResponse,
        _ => Action::Patch(patch(dice)),
    }
}

fn patch(dice: &mut Dice) -> Value {
    let condition = |kind: &str, status: &str| {
        let condition = json!({"type": kind, "status": status, "reason": "ByAnother"});
        json!({"status": {"conditions": [condition]}})
    };
    dice.pick(&[
        condition("DisruptionTarget", "True"),
        condition("DisruptionTarget", "True"),
        condition("DisruptionTarget", "False"),
        condition("DisruptionTarget", "False"),
        condition("example.com/checked", "True"),
        condition("Ready", "False"),
        json!({"status": {"nominatedNodeName": "node"}}),
        json!({"status": {"phase": "Failed", "reason": "ByAnother"}}),
        json!({"metadata": {"labels": {"changed": "true"}}}),
    ])
}
