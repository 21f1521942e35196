//! A kubelet decides the same if its memory is dropped and rebuilt, from the runtime and the pod's status, at any step.

use std::fmt::Write as _;

use coracle_cri::SandboxState;
use coracle_json::{Value, json};
use coracle_plan_pods::termination::Termination;
use coracle_plan_pods::{Ended, ProbeKind, SHUTDOWN_MESSAGE, SHUTDOWN_REASON, due_probes, pod_status};

use crate::Simulation;

const HISTORIES_PER_POD: u64 = 8;
const EVENTS_PER_HISTORY: usize = 14;
const NAMES: [&str; 4] = ["first", "second", "app", "other"];
/// The exit code that restarts all containers, in the pods that have such a rule.
const RESTART_ALL: i32 = 42;

/// Knuth's linear congruential generator.
struct Dice(u64);

impl Dice {
    fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        choices[usize::try_from(self.0 >> 33).expect("31 bits") % choices.len()]
    }
}

/// Extends the pods of the other properties with probes, a second container and a restart rule.
fn pods() -> impl Iterator<Item = Value> {
    let rule = json!({"action": "RestartAllContainers", "exitCodes": {"operator": "In", "values": [RESTART_ALL]}});
    let lists = [
        json!([{"name": "app", "startupProbe": {}, "livenessProbe": {}, "readinessProbe": {}}]),
        json!([{"name": "app", "restartPolicy": "Never", "restartPolicyRules": [rule]}, {"name": "other", "livenessProbe": {}}]),
    ];
    crate::histories::pods().flat_map(move |spec| {
        lists.clone().map(|containers| {
            let mut spec = spec.clone();
            spec["containers"] = containers;
            spec
        })
    })
}

/// Returns all that is planned, probed and reported during one history.
fn transcript(spec: &Value, seed: u64, forgets: bool) -> String {
    let mut pod = Simulation { forgets, ..Simulation::new(&spec.to_string()) };
    let mut dice = Dice(seed);
    for _ in 0..EVENTS_PER_HISTORY {
        pod.sync();
        let due =
            Vec::from_iter(due_probes(&pod.view(), false).iter().map(|due| (due.container.name.clone(), due.kind)));
        writeln!(pod.log, "  probes {due:?}\n  {}", json!(pod.status)).expect("write");
        if matches!(pod.status.phase.as_deref(), Some("Succeeded" | "Failed")) {
            break;
        }

        pod.second += dice.pick(&[0, 1, 1, 15, 700]);
        happen(&mut pod, &mut dice, &due);
    }
    pod.log
}

fn happen(pod: &mut Simulation, dice: &mut Dice, due: &[(String, ProbeKind)]) {
    let running = Vec::from_iter(NAMES.into_iter().filter(|name| {
        pod.runtime.latest(name).is_some_and(|status| status.state == coracle_cri::ContainerState::Running)
    }));
    match dice.pick(&["exit", "exit", "exit", "exit", "probe", "probe", "probe", "probe", "image", "sandbox"]) {
        "exit" if !running.is_empty() => pod.exit(dice.pick(&running), dice.pick(&[0, 0, 1, 1, RESTART_ALL])),
        "probe" if !due.is_empty() => {
            let (name, kind) = dice.pick(&Vec::from_iter(due));
            pod.probe(name, *kind, dice.pick(&[true, true, false]));
        }
        "image" => {
            let waiting = coracle_plan_pods::Waiting { reason: "ErrImagePull".into(), message: "absent".into() };
            let held = pod.status.container_statuses.iter().flatten().find(|status| {
                status.state.as_ref().and_then(|state| state.waiting.as_ref()).is_some() && status.restart_count > 0
            });
            if let Some(status) = held {
                pod.records.set_waiting(&status.name, Some(waiting));
            }
        }
        "sandbox" => {
            NAMES.iter().for_each(|name| pod.exit(name, 137));
            pod.runtime.sandboxes.iter_mut().for_each(|sandbox| sandbox.state = SandboxState::NotReady);
        }
        _ => {}
    }
}

#[test]
fn a_kubelet_without_its_memory_decides_the_same() {
    for (number, spec) in (0..).zip(pods()) {
        for seed in (0..HISTORIES_PER_POD).map(|history| number * HISTORIES_PER_POD + history) {
            let remembered = transcript(&spec, seed, false);
            let rebuilt = transcript(&spec, seed, true);
            let difference = remembered.lines().zip(rebuilt.lines()).find(|(first, second)| first != second);
            assert!(remembered == rebuilt, "{spec} with seed {seed}: {difference:#?}");
        }
    }
}

#[test]
fn a_kubelet_without_its_memory_goes_on_ending_a_pod() {
    let mut pod = Simulation::new(r#"{"containers":[{"name":"app"}]}"#);
    pod.sync();
    assert_eq!(Termination::restore(&pod.status).cause(), None);

    pod.second = 5;
    for (reason, message) in
        [("Evicted", "The node was low on memory."), ("Preempting", ""), (SHUTDOWN_REASON, SHUTDOWN_MESSAGE)]
    {
        let cause = Ended { reason: reason.into(), message: message.into(), grace_seconds: None, disrupted: true };
        let mut status = pod_status(&pod.view(), &pod.status, false, Some(&cause));
        assert_eq!(Termination::restore(&status).cause().map(|cause| cause.reason.as_str()), Some(reason));

        // An earlier release has run the pod again since.
        let state = status.container_statuses.as_mut().expect("statuses")[0].state.as_mut().expect("a state");
        state.running.as_mut().expect("it runs").started_at.as_mut().expect("a time").0 = jiff::Timestamp::MAX;
        assert_eq!(Termination::restore(&status).cause(), None);
    }
}
