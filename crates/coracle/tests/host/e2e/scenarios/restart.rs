//! Scenarios in which Coracle crashes or is stopped. Pods are unaffected and no acknowledged write is lost.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use coracle_testkit::{Kubectl, wait_for};

use super::{SOON, World, node};

fn start_pod(world: &World, kubectl: &Kubectl) -> String {
    kubectl.apply(&format!(
        "apiVersion: v1
kind: Pod
metadata: {{name: steady}}
spec:
  terminationGracePeriodSeconds: 0
  containers:
  - name: main
    image: {}
    command: [sh, -c, 'i=0; while true; do echo tick $i; i=$((i+1)); sleep 1; done']
",
        world.image
    ));
    kubectl.wait("pod/steady", ".status.phase", "Running", SOON);
    kubectl.value("pod/steady", ".status.containerStatuses[0].containerID")
}

fn assert_not_restarted(kubectl: &Kubectl, container: &str) {
    kubectl.wait("pod/steady", ".status.containerStatuses[0].containerID", container, SOON);
    kubectl.wait("pod/steady", ".status.containerStatuses[0].ready", "true", SOON);
    assert_eq!(kubectl.value("pod/steady", ".status.containerStatuses[0].restartCount"), "0");
}

pub fn survives_sigkill(world: &mut World) {
    let kubectl = world.namespace("sigkill");
    let container = start_pod(world, &kubectl);
    kubectl.apply(&format!(
        "apiVersion: v1
kind: Pod
metadata: {{name: refused}}
spec:
  nodeName: node-1
  containers: [{{name: main, image: '{}', resources: {{requests: {{cpu: 1000}}}}}}]
",
        world.image
    ));
    kubectl.wait("pod/refused", ".status.reason", "OutOfcpu", SOON);
    node::start_pod_ignoring_sigterm(world, &kubectl, "forgotten");
    let stop = AtomicBool::new(false);
    let acknowledged = std::thread::scope(|scope| {
        let writer = scope.spawn(|| {
            let mut written = Vec::new();
            while !stop.load(Ordering::Relaxed) {
                let name = format!("written-{}", written.len());
                match kubectl.command(&["create", "configmap", &name, "--request-timeout=2s"]).output() {
                    Ok(output) if output.status.success() => written.push(name),
                    _ => break,
                }
            }
            written
        });
        wait_for("some writes", SOON, || {
            kubectl.command(&["get", "cm", "written-5"]).output().ok()?.status.success().then_some(())
        });
        let _ = kubectl.ok(&["delete", "pod", "forgotten", "--force", "--grace-period=0"]);
        world.cluster.kill().expect("killed");
        stop.store(true, Ordering::Relaxed);
        writer.join().expect("the writer ends")
    });
    world.cluster.up().expect("the cluster restarts");
    node::wait_killed("forgotten");
    let present = kubectl.ok(&["get", "configmaps", "-o", "name"]);
    for name in &acknowledged {
        assert!(present.lines().any(|line| line == format!("configmap/{name}")), "{name} was acknowledged and is lost");
    }
    assert_not_restarted(&kubectl, &container);
    // A rejected pod stays rejected.
    let rejected = |path: &str| kubectl.value("pod/refused", path);
    assert_eq!((rejected(".status.phase"), rejected(".status.reason")), ("Failed".to_owned(), "OutOfcpu".to_owned()));
    assert_eq!(rejected(".status.containerStatuses[0].containerID"), "");
    // Lines that the container wrote meanwhile are in its log.
    let log = kubectl.ok(&["logs", "steady"]);
    let ticks: Vec<u32> = log.lines().filter_map(|line| line.strip_prefix("tick ")?.parse().ok()).collect();
    assert!(ticks.iter().zip(0..).all(|(tick, expected)| *tick == expected), "{log}");
}

pub fn resumes_after_stop(world: &mut World) {
    let kubectl = world.cluster.kubectl("sigkill");
    let container = kubectl.value("pod/steady", ".status.containerStatuses[0].containerID");
    let manifest = world.cluster.data_dir().join("manifests/left.yaml");
    let text = format!(
        "metadata: {{name: left, namespace: sigkill}}
spec: {{terminationGracePeriodSeconds: 0, containers: [{{name: main, image: {}, command: [sleep, '3600']}}]}}
",
        world.image
    );
    std::fs::write(&manifest, text).expect("manifest");
    wait_for("the static pod", SOON, || {
        let output = kubectl.command(&["get", "pod", "left-node-1"]).output().ok()?;
        String::from_utf8_lossy(&output.stdout).contains("Running").then_some(())
    });
    world.cluster.interrupt().expect("stopped");
    // Remove the manifest while Coracle is stopped.
    std::fs::remove_file(&manifest).expect("removed");
    let second = world.cluster.coracle(&["image", "ls"]).expect("run");
    assert!(second.status.success() && String::from_utf8_lossy(&second.stdout).contains("sha256:"));
    world.cluster.up().expect("the cluster restarts");
    assert_not_restarted(&kubectl, &container);
    wait_for("the deletion of the static pod", SOON, || {
        let output = kubectl.command(&["get", "pod", "left-node-1"]).output().ok()?;
        String::from_utf8_lossy(&output.stderr).contains("NotFound").then_some(())
    });
    let twice = world.cluster.coracle(&["up", "--listen", "127.0.0.1:0"]).expect("run");
    let text = String::from_utf8_lossy(&twice.stderr).into_owned();
    assert!(!twice.status.success() && text.contains("is in use by process"), "{text}");
    let missing = world.cluster.coracle(&["image", "rm", "nosuch:1"]).expect("run");
    assert!(!missing.status.success() && String::from_utf8_lossy(&missing.stderr).contains("is not on this node"));
    // A container that is killed while Coracle runs is restarted, and only then.
    let pid = wait_for("the process", Duration::from_secs(10), || {
        let found = std::process::Command::new("pgrep").args(["-f", "echo tick"]).output().ok()?;
        String::from_utf8_lossy(&found.stdout).lines().next()?.parse::<u32>().ok()
    });
    let killed = std::process::Command::new("kill").args(["-9", &pid.to_string()]).status().expect("kill");
    assert!(killed.success());
    kubectl.wait("pod/steady", ".status.containerStatuses[0].restartCount", "1", SOON);
}
