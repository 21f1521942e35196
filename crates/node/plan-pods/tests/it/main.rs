//! Pod lifecycles as transcripts of what is planned and reported at each step.

mod histories;
mod restarts;

use std::fmt::Write as _;
use std::time::{Duration, Instant};

use coracle_api_types::Object;
use coracle_cri::{ContainerState, ContainerStatus, PodSandboxStatus};
use coracle_json::json;
use coracle_plan_pods::{
    NodeInfo, Plan, ProbeKind, RESTART_DELAY_ANNOTATION, Records, Resize, RuntimePod, View, due_probes, plan,
    pod_status,
};
use expect_test::{Expect, expect};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Pod, PodStatus};

/// The wall clock at the start, in seconds. A time of zero would be an unknown one.
const EPOCH: i64 = 1000;

/// A fake runtime that executes plans immediately.
struct Simulation {
    pod: Pod,
    runtime: RuntimePod,
    records: Records,
    /// Whether the kubelet loses its memory before each plan.
    forgets: bool,
    /// The probes that keep failing, by container ID.
    failing: Vec<(String, ProbeKind)>,
    resize: Resize,
    node: NodeInfo,
    status: PodStatus,
    start: Instant,
    second: i64,
    log: String,
}

impl Simulation {
    fn new(spec: &str) -> Self {
        let text = format!(
            r#"{{"apiVersion":"v1","kind":"Pod","metadata":{{"name":"p","namespace":"n","uid":"u"}},"spec":{spec}}}"#
        );
        Self {
            pod: Pod::from_slice(text.as_bytes()).expect("pod"),
            runtime: RuntimePod::default(),
            records: Records::default(),
            forgets: false,
            failing: Vec::new(),
            resize: Resize::default(),
            node: NodeInfo { runtime_name: "coracle".into(), memory_capacity: 1 << 30, ..NodeInfo::default() },
            status: PodStatus::default(),
            start: Instant::now(),
            second: 0,
            log: String::new(),
        }
    }

    fn now(&self) -> Timestamp {
        Timestamp::from_second(EPOCH + self.second).expect("time")
    }

    fn instant(&self) -> Instant {
        self.start + Duration::from_secs(self.second.unsigned_abs())
    }

    fn view(&self) -> View<'_> {
        View {
            pod: &self.pod,
            runtime: &self.runtime,
            records: &self.records,
            is_frozen: false,
            resize: &self.resize,
            node: &self.node,
            now: self.now(),
            instant: self.instant(),
        }
    }

    /// Plans, executes and records until there is nothing left to do.
    fn sync(&mut self) {
        for _ in 0..10 {
            self.publish();
            let next = plan(&self.view());
            self.log_plan(&next);
            let idle = next.is_idle();
            self.execute(&next);
            if idle || next.kill_pod {
                break;
            }
        }
        self.publish();
        let states: Vec<String> = [&self.status.init_container_statuses, &self.status.container_statuses]
            .into_iter()
            .flat_map(|list| list.as_deref().unwrap_or_default())
            .map(|status| {
                let state = status.state.clone().unwrap_or_default();
                let summary = match (&state.running, &state.terminated, &state.waiting) {
                    (Some(_), ..) => if status.ready { "ready" } else { "running" }.to_owned(),
                    (_, Some(end), _) => format!("exit {}", end.exit_code),
                    (_, _, Some(waiting)) => waiting.reason.clone().unwrap_or_default(),
                    _ => String::new(),
                };
                format!("{} {summary} x{}", status.name, status.restart_count)
            })
            .collect();
        let phase = self.status.phase.clone().unwrap_or_default();
        writeln!(self.log, "{}s {phase}: {}", self.second, states.join(", ")).expect("write");
    }

    fn observe(&mut self) {
        let now = self.now();
        let instant = self.instant();
        self.records.observe(&self.runtime, now, instant);
    }

    /// Computes the status. A kubelet that forgets then starts again, and repeats the probes that it finds due.
    fn publish(&mut self) {
        self.observe();
        self.status = pod_status(&self.view(), &self.status, false, None);
        if !self.forgets {
            return;
        }

        self.records = Records::restore(&self.status);
        self.observe();
        let due = Vec::from_iter(due_probes(&self.view(), false).iter().map(|due| (due.id.to_owned(), due.kind)));
        for (id, kind) in due.iter().filter(|probe| self.failing.contains(probe)) {
            self.records.set_verdict(id, *kind, false);
        }
        self.status = pod_status(&self.view(), &self.status, false, None);
    }

    fn log_plan(&mut self, next: &Plan) {
        let mut line = |text: String| writeln!(self.log, "  {text}").expect("write");
        if next.kill_pod {
            line("kill the pod".into());
        }
        for kill in &next.kill {
            line(format!("kill {}: {}", kill.name, kill.message));
        }
        if let Some(attempt) = next.create_sandbox {
            line(format!("make sandbox {attempt}"));
        }
        for start in &next.start {
            match &start.hold {
                None => line(format!("start {} #{}", start.name, start.attempt)),
                Some((until, message)) => {
                    line(format!("hold {} until {}s: {message}", start.name, (*until - self.start).as_secs()))
                }
            }
        }
    }

    fn execute(&mut self, next: &Plan) {
        if next.kill_pod {
            let names: Vec<String> = self.runtime.containers.iter().map(|item| item.metadata.name.clone()).collect();
            names.iter().for_each(|name| self.exit(name, 137));
            self.runtime.sandboxes.iter_mut().for_each(|item| item.state = coracle_cri::SandboxState::NotReady);
        }
        for kill in &next.kill {
            self.exit(&kill.name, 137);
        }
        self.runtime.containers.retain(|container| !next.remove.contains(&container.id));
        self.failing.retain(|(id, _)| !next.remove.contains(id));
        self.observe();
        if let Some(attempt) = next.create_sandbox {
            self.runtime.sandboxes.insert(0, sandbox(attempt));
        }
        for start in &next.start {
            if let Some((until, message)) = &start.hold {
                self.records.hold(&start.name, *until, message);
                continue;
            }
            self.records.set_waiting(&start.name, None);
            let mut status = container(&start.name, start.attempt, EPOCH + self.second);
            status.sandbox_id.clone_from(&self.runtime.sandboxes[0].id);
            status.annotations.insert(RESTART_DELAY_ANNOTATION.to_owned(), start.next_delay.as_millis().to_string());
            self.runtime.containers.push(status);
        }
        self.runtime.sort();
        self.observe();
    }

    fn exit(&mut self, name: &str, code: i32) {
        let second = EPOCH + self.second;
        let running = |item: &&mut ContainerStatus| item.metadata.name == name && item.state == ContainerState::Running;
        if let Some(status) = self.runtime.containers.iter_mut().find(running) {
            status.state = ContainerState::Exited;
            status.exit_code = code;
            status.finished_at = second * 1_000_000_000;
        }
        self.observe();
    }

    fn probe(&mut self, name: &str, kind: ProbeKind, success: bool) {
        let id = self.runtime.latest(name).expect("container").id.clone();
        self.records.set_verdict(&id, kind, success);
        self.failing.retain(|other| *other != (id.clone(), kind));
        self.failing.extend((!success).then_some((id, kind)));
    }

    fn check(&self, expected: Expect) {
        expected.assert_eq(&self.log);
    }
}

fn sandbox(attempt: u32) -> PodSandboxStatus {
    coracle_json::from_value(json!({
        "id": format!("s{attempt}"), "state": "Ready", "created_at": attempt, "ips": ["10.0.0.2"],
        "metadata": {"name": "p", "uid": "u", "namespace": "n", "attempt": attempt},
        "labels": {}, "annotations": {}, "runtime_handler": "",
        "namespaces": coracle_cri::NamespaceOptions::default(),
    }))
    .expect("sandbox")
}

fn container(name: &str, attempt: u32, second: i64) -> ContainerStatus {
    let nanos = second * 1_000_000_000;
    coracle_json::from_value(json!({
        "id": format!("{name}{attempt}"), "sandbox_id": "s0", "metadata": {"name": name, "attempt": attempt},
        "state": "Running", "created_at": nanos, "started_at": nanos, "finished_at": 0, "exit_code": 0, "signal": 0,
        "reason": "", "message": "", "image": "i", "image_ref": "i", "image_id": "i", "labels": {}, "annotations": {},
        "mounts": [], "log_path": "", "resources": coracle_cri::LinuxContainerResources::default(), "user": null,
        "stop_signal": "", "pid": 1,
    }))
    .expect("container")
}

#[test]
fn crash_loop_backoff_doubles() {
    let mut sim = Simulation::new(r#"{"containers":[{"name":"a"},{"name":"b"}]}"#);
    sim.sync();
    for second in [1, 1, 12, 12, 40] {
        sim.second = second;
        sim.exit("b", 1);
        sim.sync();
    }
    sim.check(expect![[r#"
          make sandbox 0
          start a #0
          start b #0
        0s Running: a ready x0, b ready x0
          start b #1
        1s Running: a ready x0, b ready x1
          hold b until 11s: back-off 10s restarting failed container=b pod=p_n(u)
        1s Running: a ready x0, b CrashLoopBackOff x1
          start b #2
        12s Running: a ready x0, b ready x2
          hold b until 32s: back-off 20s restarting failed container=b pod=p_n(u)
        12s Running: a ready x0, b CrashLoopBackOff x2
          start b #3
        40s Running: a ready x0, b ready x3
    "#]]);
}

#[test]
fn a_long_run_ends_a_crash_loop() {
    let mut sim = Simulation::new(r#"{"containers":[{"name":"a"}]}"#);
    sim.sync();
    sim.exit("a", 1);
    sim.sync();

    sim.second = 601;
    sim.exit("a", 1);
    let starts = plan(&sim.view()).start;
    assert!(matches!(starts.as_slice(), [start] if start.hold.is_none() && start.next_delay.as_secs() == 10));
}

#[test]
fn never_started_container_does_not_count_as_a_restart() {
    let mut sim = Simulation::new(r#"{"containers":[{"name":"a"}]}"#);
    sim.sync();
    let created = sim.runtime.containers.first_mut().expect("create");
    (created.state, created.started_at) = (ContainerState::Created, 0);
    sim.second = 1;
    sim.sync();
    sim.exit("a", 1);
    sim.second = 2;
    sim.sync();
    sim.check(expect![[r#"
          make sandbox 0
          start a #0
        0s Running: a ready x0
          start a #0
        1s Running: a ready x0
          start a #1
        2s Running: a ready x1
    "#]]);
}

#[test]
fn init_containers_run_in_order_and_a_failed_one_ends_the_pod() {
    let spec =
        r#"{"restartPolicy":"Never","initContainers":[{"name":"i1"},{"name":"i2"}],"containers":[{"name":"a"}]}"#;
    let mut sim = Simulation::new(spec);
    sim.sync();
    sim.exit("i1", 0);
    sim.sync();
    sim.exit("i2", 1);
    sim.sync();
    sim.check(expect![[r#"
          make sandbox 0
          start i1 #0
        0s Pending: i1 running x0, i2 PodInitializing x0, a PodInitializing x0
          start i2 #0
        0s Pending: i1 exit 0 x0, i2 running x0, a PodInitializing x0
          kill the pod
        0s Failed: i1 exit 0 x0, i2 exit 1 x0, a PodInitializing x0
    "#]]);
}

#[test]
fn sidecar_gates_startup_but_not_completion() {
    let spec = r#"{"restartPolicy":"OnFailure","initContainers":[{"name":"s","restartPolicy":"Always",
        "startupProbe":{"tcpSocket":{"port":1}}},{"name":"i"}],"containers":[{"name":"a"}]}"#;
    let mut sim = Simulation::new(spec);
    sim.sync();
    sim.probe("s", ProbeKind::Startup, true);
    sim.sync();
    sim.exit("i", 0);
    sim.sync();
    sim.exit("s", 1);
    sim.second = 30;
    sim.sync();
    sim.probe("s", ProbeKind::Startup, true);
    sim.exit("a", 0);
    sim.sync();
    sim.check(expect![[r#"
          make sandbox 0
          start s #0
        0s Pending: s running x0, i PodInitializing x0, a PodInitializing x0
          start i #0
        0s Pending: s ready x0, i running x0, a PodInitializing x0
          start a #0
        0s Running: s ready x0, i exit 0 x0, a ready x0
          start s #1
        30s Running: s running x1, i exit 0 x0, a ready x0
          kill the pod
        30s Succeeded: s exit 137 x1, i exit 0 x0, a exit 0 x0
    "#]]);
}

#[test]
fn probes_control_readiness_and_restarts() {
    let spec = r#"{"containers":[{"name":"a","readinessProbe":{"tcpSocket":{"port":1}},
        "livenessProbe":{"tcpSocket":{"port":1}}}]}"#;
    let mut sim = Simulation::new(spec);
    sim.sync();
    sim.probe("a", ProbeKind::Readiness, true);
    sim.sync();
    sim.second = 20;
    sim.probe("a", ProbeKind::Liveness, false);
    sim.sync();
    sim.check(expect![[r#"
          make sandbox 0
          start a #0
        0s Running: a running x0
        0s Running: a ready x0
          kill a: Container a failed liveness probe, will be restarted
          start a #1
        20s Running: a running x1
    "#]]);
}

#[test]
fn liveness_failure_restarts_regardless_of_exit_code() {
    let spec = r#"{"restartPolicy":"OnFailure","containers":[{"name":"a","livenessProbe":{"tcpSocket":{"port":1}}}]}"#;
    let mut sim = Simulation::new(spec);
    sim.sync();
    sim.probe("a", ProbeKind::Liveness, false);
    let next = plan(&sim.view());
    assert_eq!(next.kill.len(), 1);
    assert_eq!(next.start.iter().map(|start| start.attempt).collect::<Vec<_>>(), [1]);
}

#[test]
fn recreates_a_lost_sandbox() {
    let mut sim = Simulation::new(r#"{"containers":[{"name":"a"}]}"#);
    sim.sync();
    // There is no back-off, because containers that exit with their sandbox did not fail.
    for second in [5, 7] {
        sim.second = second;
        sim.exit("a", 137);
        sim.runtime.sandboxes.iter_mut().for_each(|item| item.state = coracle_cri::SandboxState::NotReady);
        sim.sync();
    }
    sim.check(expect![[r#"
          make sandbox 0
          start a #0
        0s Running: a ready x0
          make sandbox 1
          start a #1
        5s Running: a ready x1
          make sandbox 2
          start a #2
        7s Running: a ready x2
    "#]]);
}

#[test]
fn a_pod_that_gets_no_second_sandbox_fails() {
    for (containers, running) in [
        (r#""containers":[{"name":"a","restartPolicy":"Always"},{"name":"b"}]"#, &["a", "b"][..]),
        (
            r#""initContainers":[{"name":"a","restartPolicy":"Always","startupProbe":{"exec":{"command":["x"]}}}],
            "containers":[{"name":"b"}]"#,
            &["a"],
        ),
    ] {
        let mut sim = Simulation::new(&format!(r#"{{"restartPolicy":"Never",{containers}}}"#));
        sim.sync();

        for name in running {
            sim.exit(name, 137);
        }
        sim.runtime.sandboxes.iter_mut().for_each(|item| item.state = coracle_cri::SandboxState::NotReady);
        sim.sync();
        assert_eq!(sim.status.phase.as_deref(), Some("Failed"), "{}", sim.log);
    }
}

#[test]
fn restart_rule_restarts_all_containers() {
    let spec = r#"{"restartPolicy":"Never","containers":[{"name":"a","restartPolicy":"Never","restartPolicyRules":
        [{"action":"RestartAllContainers","exitCodes":{"operator":"In","values":[42]}}]},{"name":"b"}]}"#;
    let mut sim = Simulation::new(spec);
    sim.sync();
    sim.exit("a", 42);
    let next = plan(&sim.view());
    assert_eq!((next.kill.len(), next.remove.as_slice()), (1, &["b0".to_owned(), "a0".to_owned()][..]));
}

#[test]
fn a_restart_rule_also_applies_to_an_exit_with_the_sandbox() {
    let spec = r#"{"restartPolicy":"Never","containers":[{"name":"a","restartPolicy":"Never","restartPolicyRules":
        [{"action":"RestartAllContainers","exitCodes":{"operator":"NotIn","values":[0]}}]}]}"#;
    let mut sim = Simulation::new(spec);
    sim.sync();
    sim.exit("a", 137);
    sim.runtime.sandboxes[0].state = coracle_cri::SandboxState::NotReady;
    sim.sync();
    assert!(sim.runtime.has_running() && sim.status.phase.as_deref() == Some("Running"), "{}", sim.log);
}

#[test]
fn restart_all_gives_every_container_a_last_state() {
    let spec = r#"{"restartPolicy":"Never","initContainers":[{"name":"i"},{"name":"s","restartPolicy":"Always"}],
        "containers":[{"name":"a","restartPolicy":"Never","restartPolicyRules":
        [{"action":"RestartAllContainers","exitCodes":{"operator":"In","values":[42]}}]},{"name":"b"}]}"#;
    let mut sim = Simulation::new(spec);
    sim.sync();
    sim.exit("i", 0);
    sim.sync();
    sim.exit("b", 1);
    sim.exit("a", 42);
    sim.status = pod_status(&sim.view(), &sim.status, false, None);
    let Plan { kill, remove: removed, .. } = plan(&sim.view());
    sim.pod.spec.as_mut().expect("spec").termination_grace_period_seconds = Some(30);
    let grace: Vec<i64> =
        kill.iter().map(|kill| coracle_plan_pods::grace_seconds(&sim.pod, None, kill.reason)).collect();
    assert_eq!(grace, [0], "the sidecar is killed without a grace period");
    sim.runtime.containers.retain(|container| !removed.contains(&container.id));
    sim.status = pod_status(&sim.view(), &sim.status, false, None);
    let check = |status: &PodStatus| {
        assert_ne!(status.phase.as_deref(), Some("Failed"));
        for container in [&status.init_container_statuses, &status.container_statuses].into_iter().flatten().flatten() {
            let last = container.last_state.as_ref().and_then(|state| state.terminated.as_ref());
            let reason = last.and_then(|last| last.reason.as_deref());
            assert_eq!((container.restart_count, reason), (1, Some("RestartingAllContainers")), "{}", container.name);
        }
    };
    check(&sim.status);
    sim.sync();
    check(&sim.status);
    sim.exit("i", 0);
    sim.sync();
    check(&sim.status);
}

#[test]
fn pod_level_resize_is_planned_without_container_changes() {
    let mut sim = Simulation::new(r#"{"resources":{"requests":{"cpu":"1"}},"containers":[{"name":"a"}]}"#);
    sim.sync();
    let before = sim.status.resources.clone();
    sim.pod = Simulation::new(r#"{"resources":{"requests":{"cpu":"2"}},"containers":[{"name":"a"}]}"#).pod;
    let in_progress = coracle_plan_pods::resize::InProgress { generation: None, since: sim.now(), error: None };
    sim.resize = Resize { pending: None, in_progress: Some(in_progress), pod_cgroup_stale: true };
    let next = plan(&sim.view());
    assert!(next.resize_pod && next.update.is_empty() && !next.is_idle());
    assert_eq!(pod_status(&sim.view(), &sim.status, false, None).resources, before);
    sim.resize.pod_cgroup_stale = false;
    assert!(plan(&sim.view()).is_idle());
    assert_ne!(pod_status(&sim.view(), &sim.status, false, None).resources, before);
}

#[test]
fn the_status_has_the_totals_of_the_containers() {
    let containers = json!([
        {"name": "a", "resources": {"requests": {"cpu": "100m"}, "limits": {"cpu": "1", "memory": "1Mi"}}},
        {"name": "b", "resources": {"requests": {"cpu": "200m"}, "limits": {"memory": "2Mi"}}},
    ]);
    let mut sim = Simulation::new(&json!({"containers": containers}).to_string());
    sim.sync();
    assert_eq!(json!(sim.status.resources), json!({"limits": {"memory": "3Mi"}, "requests": {"cpu": "300m"}}));
}

#[test]
fn termination_messages_share_a_limit() {
    let containers = ["a", "b", "c", "d", "e"].map(|name| json!({"name": name}));
    let mut sim = Simulation::new(&json!({"restartPolicy": "Never", "containers": containers}).to_string());
    sim.sync();
    sim.exit("a", 1);
    sim.runtime.containers.iter_mut().for_each(|container| container.message = "é".repeat(2048));
    sim.sync();
    let status = json!(sim.status);
    assert_eq!(status["containerStatuses"][0]["state"]["terminated"]["message"].as_str().map(str::len), Some(2456));
}

#[test]
fn only_a_terminated_pod_keeps_an_address_without_a_sandbox() {
    let sim = Simulation::new(r#"{"containers":[{"name":"a"}]}"#);
    for (phase, is_kept) in [("Running", false), ("Succeeded", true)] {
        let old = PodStatus { phase: Some(phase.into()), pod_ip: Some("10.0.0.2".into()), ..PodStatus::default() };
        assert_eq!(pod_status(&sim.view(), &old, false, None).pod_ip.is_some(), is_kept, "{phase}");
    }
}
