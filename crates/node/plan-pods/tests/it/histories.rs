//! Properties of all small pods, after every short history of exits and probe results.

use coracle_json::{Value, json};
use coracle_plan_pods::{Ended, Plan, ProbeKind, plan, pod_status};
use k8s_openapi::api::core::v1::PodStatus;

use crate::Simulation;

const STEPS: u32 = 3;
const EVENTS: [Event; 6] = [
    Event::Exit("first", 0),
    Event::Exit("first", 1),
    Event::Exit("second", 0),
    Event::Exit("app", 0),
    Event::Exit("app", 1),
    Event::Started("first"),
];

#[derive(Debug, Clone, Copy)]
enum Event {
    Exit(&'static str, i32),
    /// Its startup probe passes.
    Started(&'static str),
}

pub fn pods() -> impl Iterator<Item = Value> {
    let firsts = [
        None,
        Some(json!({"name": "first"})),
        Some(json!({"name": "first", "restartPolicy": "Always"})),
        Some(json!({"name": "first", "restartPolicy": "Always", "startupProbe": {}})),
    ];
    let seconds = [None, Some(json!({"name": "second"})), Some(json!({"name": "second", "restartPolicy": "Always"}))];

    let lists = firsts.into_iter().flat_map(move |first| {
        seconds.clone().map(|second| [first.clone(), second].into_iter().flatten().collect::<Vec<_>>())
    });
    lists.flat_map(|init| {
        ["Always", "OnFailure", "Never"]
            .map(|policy| json!({"restartPolicy": policy, "initContainers": &init, "containers": [{"name": "app"}]}))
    })
}

/// Calls `check` before the first sync, and after each event and each sync.
fn for_all_states(check: impl Fn(&Simulation, &str)) {
    for spec in pods() {
        for number in 0..EVENTS.len().pow(STEPS) {
            let history = [0, 1, 2].map(|step| EVENTS[number / EVENTS.len().pow(step) % EVENTS.len()]);
            let name = format!("{spec} during {history:?}");
            let mut pod = Simulation::new(&spec.to_string());
            check(&pod, &name);

            for event in history {
                pod.sync();
                pod.second += 1;
                match event {
                    Event::Exit(name, code) => pod.exit(name, code),
                    Event::Started(name) if pod.runtime.latest(name).is_some() => {
                        pod.probe(name, ProbeKind::Startup, true)
                    }
                    Event::Started(_) => {}
                }
                check(&pod, &name);
            }
        }
    }
}

/// Returns the status once the pod's running containers have exited with `code`.
fn status_after_stop(pod: &Simulation, code: i32, cause: Option<&Ended>) -> PodStatus {
    let mut runtime = pod.runtime.clone();
    for container in runtime.containers.iter_mut().filter(|it| it.state == coracle_cri::ContainerState::Running) {
        container.state = coracle_cri::ContainerState::Exited;
        container.exit_code = code;
    }
    pod_status(&coracle_plan_pods::View { runtime: &runtime, ..pod.view() }, &pod.status, true, cause)
}

#[test]
fn a_pod_that_has_ended_has_a_terminal_phase() {
    for_all_states(|pod, name| {
        let status = status_after_stop(pod, 0, None);
        assert!(matches!(status.phase.as_deref(), Some("Succeeded" | "Failed")), "{name}: {:?}", status.phase);

        let has_run = pod.runtime.latest("app").is_some();
        assert!(has_run || status.phase.as_deref() == Some("Failed"), "{name}");
    });
}

#[test]
fn a_preempted_pod_can_succeed_and_an_evicted_one_cannot() {
    let mut pod = Simulation::new(r#"{"containers":[{"name":"app"}]}"#);
    pod.sync();

    for (reason, code, phase) in [("Preempting", 0, "Succeeded"), ("Preempting", 1, "Failed"), ("Evicted", 0, "Failed")]
    {
        let cause = Ended { reason: reason.to_owned(), ..Ended::default() };
        assert_eq!(status_after_stop(&pod, code, Some(&cause)).phase.as_deref(), Some(phase), "{reason}");
    }
}

#[test]
fn an_init_container_that_never_ran_keeps_its_reason_when_the_pod_ends() {
    let mut pod =
        Simulation::new(r#"{"initContainers":[{"name":"first"},{"name":"second"}],"containers":[{"name":"app"}]}"#);
    pod.sync();
    let waiting = coracle_plan_pods::Waiting { reason: "ErrImagePull".into(), message: String::new() };
    pod.records.set_waiting("second", Some(waiting));

    let status = json!(status_after_stop(&pod, 0, None));
    assert_eq!(status["initContainerStatuses"][1]["state"]["waiting"]["reason"], "ErrImagePull");
}

#[test]
fn a_sidecar_restarts_for_a_resize_as_a_container_does() {
    let container = |name: &str| {
        json!({"name": name, "restartPolicy": "Always", "resources": {"limits": {"memory": "64Mi"}},
            "resizePolicy": [{"resourceName": "memory", "restartPolicy": "RestartContainer"}]})
    };
    let spec = json!({"initContainers": [container("sidecar")], "containers": [container("app")]});
    let mut pod = Simulation::new(&spec.to_string());
    pod.sync();

    pod.runtime.containers.iter_mut().for_each(|container| container.resources.memory_limit = 32 << 20);
    let Plan { kill, update, .. } = plan(&pod.view());
    assert_eq!(kill.iter().map(|kill| kill.name.as_str()).collect::<Vec<_>>(), ["sidecar", "app"]);
    assert_eq!(update, []);
}

#[test]
fn a_new_memory_request_restarts_a_container_whose_policy_asks_for_it() {
    for (policy, request, kills) in
        [("RestartContainer", "2Ki", 1), ("RestartContainer", "1Ki", 0), ("NotRequired", "2Ki", 0)]
    {
        let container = json!({"name": "app", "resources": {"requests": {"memory": request}},
            "resizePolicy": [{"resourceName": "memory", "restartPolicy": policy}]});
        let mut pod = Simulation::new(&json!({"containers": [container]}).to_string());
        pod.sync();

        let annotations = &mut pod.runtime.containers[0].annotations;
        annotations.insert("io.coracle.container.memoryRequest".to_owned(), "1024".to_owned());
        assert_eq!(plan(&pod.view()).kill.len(), kills, "{policy} {request}");
    }
}
