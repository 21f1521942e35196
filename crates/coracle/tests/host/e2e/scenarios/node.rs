//! Scenarios for the kubelet's own decisions: pod admission and resource limits.

use std::io::{Read as _, Write as _};
use std::process::Stdio;
use std::time::Duration;

use coracle_testkit::{Kubectl, Registry, isolated_command, wait_for};

use super::{SOON, World};

/// Manually bound pods bypass the scheduler and are checked only by kubelet admission.
pub fn kubelet_admission(world: &World, kubectl: &Kubectl) {
    let image = &world.image;
    let pod = |name: &str, spec: &str| {
        kubectl.apply(&format!(
            "apiVersion: v1
kind: Pod
metadata: {{name: {name}}}
spec:
  nodeName: node-1
  terminationGracePeriodSeconds: 0
{spec}
"
        ));
    };
    let container =
        |more: &str| format!("  containers: [{{name: main, image: {image}, command: [sleep, '3600']{more}}}]");
    pod("elsewhere", &format!("  nodeSelector: {{disk: none-such}}\n{}", container("")));
    pod("huge", &container(", resources: {requests: {cpu: 1000}}"));
    pod("fat", &container(", resources: {requests: {memory: 1000Ti}}"));
    pod("port-a", &container(", ports: [{containerPort: 80, hostPort: 18080}]"));
    kubectl.wait("pod/port-a", ".status.phase", "Running", SOON);
    pod("port-b", &container(", ports: [{containerPort: 80, hostPort: 18080}]"));
    let api_port = ["get", "endpointslice", "kubernetes", "-n", "default", "-o", "jsonpath={.ports[0].port}"];
    let api_port = kubectl.ok(&api_port);
    pod("port-api", &container(&format!(", ports: [{{containerPort: 80, hostPort: {}}}]", api_port.trim())));
    pod("windows", &format!("  os: {{name: windows}}\n{}", container("")));
    let unsafe_sysctl = "  securityContext: {sysctls: [{name: kernel.msgmax, value: '65536'}]}";
    pod("unsafe", &format!("{unsafe_sysctl}\n{}", container("")));
    for (name, reason, message) in [
        (
            "elsewhere",
            "NodeAffinity",
            "Predicate NodeAffinity failed: node(s) didn't match Pod's node affinity/selector",
        ),
        ("huge", "OutOfcpu", "Node didn't have enough resource: cpu, requested: 1000000, used: "),
        ("fat", "OutOfmemory", "Node didn't have enough resource: memory, requested: 1099511627776000, used: "),
        (
            "port-b",
            "NodePorts",
            "Predicate NodePorts failed: node(s) didn't have free ports for the requested pod ports",
        ),
        (
            "port-api",
            "NodePorts",
            "Predicate NodePorts failed: node(s) didn't have free ports for the requested pod ports",
        ),
        ("windows", "PodOSNotSupported", "Failed to admit pod as the OS field doesn't match node OS"),
        ("unsafe", "SysctlForbidden", "forbidden sysctl: \"kernel.msgmax\" not allowlisted"),
    ] {
        let pod = format!("pod/{name}");
        kubectl.wait(&pod, ".status.phase", "Failed", SOON);
        assert_eq!(kubectl.value(&pod, ".status.reason"), reason);
        let output = kubectl.value(&pod, ".status.message");
        assert!(output.starts_with(&format!("Pod was rejected: {message}")), "{output}");
        wait_for("the event", SOON, || {
            let selector = format!("--field-selector=involvedObject.name={name},reason={reason}");
            kubectl.ok(&["get", "events", &selector]).contains(message).then_some(())
        });
    }
    // An extended resource added to the node is allocatable, and can be reused as soon as the first pod is deleted from
    // the API.
    let given = r#"{"status": {"capacity": {"coracle.test/thing": "1"}}}"#;
    let _ = kubectl.ok(&["patch", "node", "node-1", "--subresource=status", "--type=merge", "-p", given]);
    let offered = || kubectl.value("node/node-1", r".status.allocatable.coracle\.test/thing");
    wait_for("the extended resource to be allocatable", SOON, || (offered() == "1").then_some(()));
    for name in ["first", "second"] {
        pod(name, &container(", resources: {limits: {coracle.test/thing: 1}}"));
        kubectl.wait(&format!("pod/{name}"), ".status.phase", "Running", SOON);
        let _ = kubectl.ok(&["delete", "pod", name, "--force", "--grace-period=0"]);
    }
    let _ = kubectl.ok(&["delete", "pods", "--all", "--timeout=60s"]);
}

/// Creates a pod that ignores SIGTERM and has a grace period of one hour.
pub fn start_pod_ignoring_sigterm(world: &World, kubectl: &Kubectl, name: &str) {
    kubectl.apply(&format!(
        "apiVersion: v1
kind: Pod
metadata: {{name: {name}}}
spec:
  terminationGracePeriodSeconds: 3600
  containers:
  - name: main
    image: {}
    command: [sh, -c, 'trap true TERM; while true; do sleep 0.2; done', stubborn-{name}]
",
        world.image
    ));
    kubectl.wait(&format!("pod/{name}"), ".status.phase", "Running", SOON);
    assert!(is_running(name));
}

fn is_running(name: &str) -> bool {
    let found = isolated_command("pgrep").args(["-f", &format!("stubborn-{name}")]).output().expect("pgrep");
    !found.stdout.is_empty()
}

pub fn wait_killed(name: &str) {
    wait_for("the pod's processes to exit", std::time::Duration::from_secs(20), || (!is_running(name)).then_some(()));
}

/// A force deletion does not wait for the grace period of a pod that was not yet terminating.
pub fn force_deletion(world: &World, kubectl: &Kubectl) {
    start_pod_ignoring_sigterm(world, kubectl, "forced");
    let _ = kubectl.ok(&["delete", "pod", "forced", "--force", "--grace-period=0"]);
    wait_killed("forced");
}

/// Resources are resized while the container runs. A resize that does not fit is deferred.
pub fn resized_in_place(world: &World, kubectl: &Kubectl) {
    let image = &world.image;
    kubectl.apply(&format!(
        "apiVersion: v1
kind: Pod
metadata: {{name: stretch}}
spec:
  terminationGracePeriodSeconds: 0
  containers:
  - name: main
    image: {image}
    command: [sleep, '3600']
    resources: {{requests: {{cpu: 10m, memory: 20Mi}}, limits: {{cpu: 200m, memory: 64Mi}}}}
  - name: fresh
    image: {image}
    command: [sleep, '3600']
    resizePolicy: [{{resourceName: memory, restartPolicy: RestartContainer}}]
    resources: {{limits: {{cpu: 100m, memory: 32Mi}}}}
"
    ));
    kubectl.wait("pod/stretch", ".status.phase", "Running", SOON);
    let resize = |patch: &str| {
        let _ = kubectl.ok(&["patch", "pod", "stretch", "--subresource=resize", "-p", patch]);
    };
    let resources =
        |which: usize| kubectl.value("pod/stretch", &format!(".status.containerStatuses[{which}].resources"));
    resize(
        r#"{"spec":{"containers":[{"name":"main","resources":{"requests":{"cpu":"20m"},"limits":{"cpu":"300m","memory":"96Mi"}}}]}}"#,
    );
    wait_for("the new limits", SOON, || {
        let output = resources(1);
        (output.contains("\"300m\"") && output.contains("\"96Mi\"")).then_some(())
    });
    let limit = kubectl.ok(&[
        "exec",
        "stretch",
        "-c",
        "main",
        "--",
        "sh",
        "-c",
        "cat /sys/fs/cgroup/memory.max /sys/fs/cgroup/memory/memory.limit_in_bytes 2>/dev/null || true",
    ]);
    assert_eq!(limit.trim(), (96 << 20).to_string());
    assert_eq!(kubectl.value("pod/stretch", ".status.containerStatuses[1].restartCount"), "0");
    assert_eq!(kubectl.value("pod/stretch", ".status.containerStatuses[1].allocatedResources.cpu"), "20m");
    let condition =
        |kind: &str| kubectl.value("pod/stretch", &format!(".status.conditions[?(@.type==\"{kind}\")].reason"));
    wait_for("the resize to complete", SOON, || {
        let all = kubectl.value("pod/stretch", ".status.conditions[*].type");
        (!all.contains("PodResize")).then_some(())
    });
    resize(r#"{"spec":{"containers":[{"name":"fresh","resources":{"limits":{"memory":"200Mi"}}}]}}"#);
    kubectl.wait("pod/stretch", ".status.containerStatuses[0].restartCount", "1", SOON);
    wait_for("the memory of the new container", SOON, || resources(0).contains("\"200Mi\"").then_some(()));
    // Exceeds the pod's previous limit.
    let _ = kubectl.ok(&[
        "exec",
        "stretch",
        "-c",
        "fresh",
        "--",
        "dd",
        "if=/dev/zero",
        "of=/dev/null",
        "bs=170M",
        "count=1",
    ]);
    // A pod-level resize, for which the node must declare support.
    kubectl.apply(&format!(
        "apiVersion: v1
kind: Pod
metadata: {{name: whole}}
spec:
  terminationGracePeriodSeconds: 0
  resources: {{requests: {{cpu: 10m, memory: 20Mi}}, limits: {{cpu: 200m, memory: 64Mi}}}}
  containers: [{{name: main, image: {image}, command: [sleep, '3600']}}]
"
    ));
    kubectl.wait("pod/whole", ".status.phase", "Running", SOON);
    let wider = r#"{"spec":{"resources":{"limits":{"cpu":"300m"}}}}"#;
    let _ = kubectl.ok(&["patch", "pod", "whole", "--subresource=resize", "-p", wider]);
    kubectl.wait("pod/whole", ".status.resources.limits.cpu", "300m", SOON);
    let _ = kubectl.ok(&["delete", "pod", "whole"]);
    // Another pod holds the capacity until it is deleted.
    let memory = kubectl.value("node/node-1", ".status.allocatable.memory");
    let memory: u64 = memory.trim_end_matches("Ki").parse().expect("a number of kibibytes");
    kubectl.apply(&format!(
        "apiVersion: v1
kind: Pod
metadata: {{name: hog}}
spec:
  terminationGracePeriodSeconds: 0
  containers:
  - {{name: main, image: {image}, command: [sleep, '3600'], resources: {{requests: {{memory: {}Ki}}}}}}
",
        memory / 10 * 6
    ));
    kubectl.wait("pod/hog", ".status.phase", "Running", SOON);
    let half = format!("{}Ki", memory / 2);
    resize(&format!(
        r#"{{"spec":{{"containers":[{{"name":"main","resources":{{"requests":{{"memory":"{half}"}},"limits":{{"memory":"{half}"}}}}}}]}}}}"#
    ));
    wait_for("a deferred resize", SOON, || (condition("PodResizePending") == "Deferred").then_some(()));
    assert_eq!(kubectl.value("pod/stretch", ".status.containerStatuses[1].allocatedResources.memory"), "20Mi");
    let _ = kubectl.ok(&["delete", "pod", "hog"]);
    kubectl.wait("pod/stretch", ".status.containerStatuses[1].allocatedResources.memory", &half, SOON);
    wait_for("PodResizePending to clear", SOON, || condition("PodResizePending").is_empty().then_some(()));
    let events = wait_for("events", Duration::from_secs(30), || {
        let events = kubectl.ok(&["get", "events", "-o", "jsonpath={.items[*].reason}"]);
        ["ResizeStarted", "ResizeCompleted", "ResizeDeferred"].iter().all(|one| events.contains(one)).then_some(events)
    });
    assert!(!events.contains("ResizeError"), "{events}");
    let _ = kubectl.ok(&["delete", "pod", "stretch"]);
}

/// Volume size limits are checked periodically.
pub fn full_volumes(world: &World, kubectl: &Kubectl) {
    kubectl.apply(&format!(
        "apiVersion: v1
kind: Pod
metadata: {{name: greedy}}
spec:
  terminationGracePeriodSeconds: 30
  containers:
  - name: main
    image: {}
    command: [sh, -c, 'dd if=/dev/zero of=/scratch/file bs=1M count=3; sleep 3600']
    volumeMounts: [{{name: scratch, mountPath: /scratch}}]
  volumes: [{{name: scratch, emptyDir: {{sizeLimit: 1Mi}}}}]
",
        world.image
    ));
    kubectl.wait("pod/greedy", ".status.phase", "Failed", SOON);
    assert_eq!(kubectl.value("pod/greedy", ".status.reason"), "Evicted");
    let message = kubectl.value("pod/greedy", ".status.message");
    assert_eq!(message, "Usage of EmptyDir volume \"scratch\" exceeds the limit \"1Mi\". ");
    let _ = kubectl.ok(&["delete", "pod", "greedy"]);
}

/// Pulls an image that requires credentials.
pub fn pull_secrets(world: &World, kubectl: &Kubectl) {
    let registry = Registry::start_locked().expect("the registry starts");
    registry.push(&world.cluster.scratch().join("busybox"), "1.0", "locked:1.0").expect("push");
    let image = registry.image("locked:1.0");
    let server = image.split('/').next().unwrap_or_default().to_owned();
    let pod = |name: &str, secret: &str| {
        kubectl.apply(&format!(
            "apiVersion: v1
kind: Pod
metadata: {{name: {name}}}
spec:
  terminationGracePeriodSeconds: 0
  imagePullSecrets: [{secret}]
  containers: [{{name: main, image: {image}, imagePullPolicy: Always, command: [sleep, '3600']}}]
"
        ));
    };
    pod("stranger", "");
    wait_for("a rejection", SOON, || {
        let output = kubectl.value("pod/stranger", ".status.containerStatuses[0].state.waiting.message");
        output.contains("pull access denied").then_some(())
    });
    let secret = ["create", "secret", "docker-registry", "key", "--docker-username=me", "--docker-password=secret"];
    let _ = kubectl.ok(&[&secret[..], &[&format!("--docker-server={server}")]].concat());
    pod("friend", "{name: key}");
    kubectl.wait("pod/friend", ".status.phase", "Running", SOON);
    let _ = kubectl.ok(&["delete", "pods", "--all"]);
}

/// Attaches with a TTY, over both SPDY and WebSocket.
pub fn attach(world: &World, kubectl: &Kubectl) {
    kubectl.apply(&format!(
        "apiVersion: v1
kind: Pod
metadata: {{name: shell}}
spec:
  terminationGracePeriodSeconds: 0
  containers: [{{name: main, image: {}, command: [sh], stdin: true, tty: true}}]
",
        world.image
    ));
    kubectl.wait("pod/shell", ".status.phase", "Running", SOON);
    for websockets in ["true", "false"] {
        let marker = format!("said{websockets}");
        let inner = kubectl.command(&["attach", "-it", "shell"]);
        let args: Vec<String> = std::iter::once("kubectl".to_owned())
            .chain(inner.get_args().map(|argument| format!("'{}'", argument.to_string_lossy())))
            .collect();
        let mut child = isolated_command("script")
            .args(["-qec", &args.join(" "), "/dev/null"])
            .env("KUBECTL_REMOTE_COMMAND_WEBSOCKETS", websockets)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .expect("script is part of bsdutils");
        let mut stdin = child.stdin.take().expect("piped");
        let mut stdout = child.stdout.take().expect("piped");
        stdin.write_all(format!("echo ${{X}}{marker}\n").as_bytes()).expect("written");
        let mut seen = String::new();
        wait_for("the shell's output", SOON, || {
            let mut buffer = [0; 1024];
            let count = stdout.read(&mut buffer).ok()?;
            seen.push_str(&String::from_utf8_lossy(&buffer[..count]));
            seen.lines().any(|line| line.trim() == marker).then_some(())
        });
        let _ = child.kill();
        let _ = child.wait();
        let mut command = kubectl.command(&["exec", "-i", "shell", "--", "tr", "a-z", "A-Z"]);
        command.env("KUBECTL_REMOTE_COMMAND_WEBSOCKETS", websockets);
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("kubectl");
        child.stdin.take().expect("piped").write_all(b"through").expect("written");
        let output = child.wait_with_output().expect("kubectl");
        assert_eq!(String::from_utf8_lossy(&output.stdout), "THROUGH");
        let mut command = kubectl.command(&["attach", "-i", "shell"]);
        command.env("KUBECTL_REMOTE_COMMAND_WEBSOCKETS", websockets);
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::null()).spawn().expect("kubectl");
        child.stdin.take().expect("piped").write_all(b"true\n").expect("written");
        wait_for("kubectl to exit after EOF", SOON, || child.try_wait().expect("kubectl"));
    }
    assert_eq!(kubectl.value("pod/shell", ".status.containerStatuses[0].restartCount"), "0");
    run_shows_output(world, kubectl);
    own_exec_ends_while_its_input_is_open(kubectl);
}

fn own_exec_ends_while_its_input_is_open(kubectl: &Kubectl) {
    let stock = kubectl.command(&["exec", "-i", "shell", "--", "sh", "-c", "read code; exit $code"]);
    let mut command = isolated_command(coracle_testkit::coracle_binary());
    let mut child = command.arg("kubectl").args(stock.get_args()).stdin(Stdio::piped()).spawn().expect("coracle");

    let mut input = child.stdin.take().expect("piped");
    input.write_all(b"7\n").expect("written");
    assert_eq!(wait_for("exec to end", SOON, || child.try_wait().expect("coracle")).code(), Some(7));
}

/// `kubectl run` attaches to the container, and shows its output even if the container exits at once.
fn run_shows_output(world: &World, kubectl: &Kubectl) {
    let image = format!("--image={}", world.image);
    let run = |name: &str, flag: &str, script: &str| {
        let output = kubectl
            .command(&["run", name, flag, "--restart=Never", &image, "--", "sh", "-c", script])
            .stdin(Stdio::null())
            .output()
            .expect("kubectl");
        (String::from_utf8_lossy(&output.stdout).into_owned(), String::from_utf8_lossy(&output.stderr).into_owned())
    };
    // The input ends only once kubectl has attached. As on upstream, stock kubectl may miss earlier output.
    for round in 0..3 {
        let (out, err) = run(&format!("short-{round}"), "-i", "cat; echo hello");
        assert!(out.contains("hello"), "{out} {err}");
    }
    let (out, err) = run("failing", "-i", "cat; echo heard once; exit 5");
    assert_eq!(out.matches("heard once").count(), 1, "{out}");
    assert!(!err.contains("couldn't attach"), "a non-zero exit code is not an attach error: {err}");
}

/// With a user namespace, root in the pod is unprivileged on the host.
pub fn user_namespaces(world: &World, kubectl: &Kubectl) {
    kubectl.apply(&format!(
        "apiVersion: v1
kind: Pod
metadata: {{name: apart}}
spec:
  hostUsers: false
  terminationGracePeriodSeconds: 0
  containers:
  - name: main
    image: {}
    command: [sh, -c, 'touch /data/made; cat /proc/self/uid_map; stat -c %u /data/made /etc/hosts; echo end; sleep 3600']
    volumeMounts: [{{name: data, mountPath: /data}}]
  volumes: [{{name: data, emptyDir: {{}}}}]
",
        world.image
    ));
    kubectl.wait("pod/apart", ".status.phase", "Running", SOON);
    let log = wait_for("the log", SOON, || {
        let log = kubectl.ok(&["logs", "apart"]);
        log.contains("end").then_some(log)
    });
    let words: Vec<&str> = log.split_whitespace().collect();
    assert_eq!((words[0], words[2], &words[3..]), ("0", "65536", &["0", "0", "end"][..]), "{log}");
    assert!(words[1].parse::<u32>().is_ok_and(|first| first >= 65536 && first % 65536 == 0), "{log}");
    assert_eq!(kubectl.ok(&["exec", "apart", "--", "id", "-u"]).trim(), "0");
    for (path, part) in [
        ("stats/summary", "\"name\":\"apart\""),
        (
            "metrics/resource",
            "container_memory_working_set_bytes{container=\"main\",namespace=\"own-users\",pod=\"apart\"}",
        ),
        ("metrics/cadvisor", "container_cpu_usage_seconds_total{container=\"main\","),
    ] {
        let output = kubectl.ok(&["get", "--raw", &format!("/api/v1/nodes/node-1/proxy/{path}")]);
        assert!(output.contains(part), "{path}: {output}");
    }
}

/// Deleting the mirror pod of a static pod does not affect the static pod.
pub fn static_pod(world: &World, kubectl: &Kubectl) {
    let dir = world.cluster.data_dir().join("manifests");
    std::fs::create_dir_all(&dir).expect("directory");
    let file = dir.join("filed.yaml");
    let text = format!(
        "apiVersion: v1
kind: Pod
metadata: {{name: filed, namespace: of-a-file}}
spec:
  terminationGracePeriodSeconds: 0
  containers: [{{name: main, image: {}, command: [sleep, '3600']}}]
",
        world.image
    );
    // A mirror pod that the API server rejects must not block the creation of others.
    let rejected =
        text.replace("name: filed", "name: a-refused").replace("spec:", "spec:\n  priorityClassName: missing");
    let refused_file = dir.join("a-refused.yaml");
    std::fs::write(&refused_file, rejected).expect("manifest");
    std::fs::write(&file, text).expect("manifest");
    wait_for("the mirror pod", SOON, || {
        let output = kubectl.command(&["get", "pod", "filed-node-1"]).output().ok()?;
        String::from_utf8_lossy(&output.stdout).contains("Running").then_some(())
    });
    let of = |path: &str| kubectl.value("pod/filed-node-1", path);
    let uid = of(".metadata.uid");
    let container = of(".status.containerStatuses[0].containerID");
    let _ = kubectl.ok(&["delete", "pod", "filed-node-1", "--timeout=30s"]);
    wait_for("a new mirror pod", SOON, || {
        let output =
            kubectl.command(&["get", "pod", "filed-node-1", "-o", "jsonpath={.metadata.uid}"]).output().ok()?;
        let fresh = String::from_utf8_lossy(&output.stdout).into_owned();
        (!fresh.is_empty() && fresh != uid).then_some(())
    });
    kubectl.wait("pod/filed-node-1", ".status.containerStatuses[0].containerID", &container, SOON);
    assert_eq!(of(".status.containerStatuses[0].restartCount"), "0");
    std::fs::remove_file(&file).expect("removed");
    std::fs::remove_file(&refused_file).expect("removed");
    wait_for("the deletion of the pod", SOON, || kubectl.ok(&["get", "pods", "-o", "name"]).is_empty().then_some(()));
}

/// If a manifest is restored or changed while its static pod is terminating, the new pod starts only after the old one
/// is gone.
pub fn static_pod_restored(world: &World, kubectl: &Kubectl) {
    let dir = world.cluster.data_dir().join("manifests");
    std::fs::create_dir_all(&dir).expect("directory");
    let file = dir.join("back.yaml");
    let seen = world.cluster.scratch().join("comes-back");
    std::fs::create_dir_all(&seen).expect("directory");
    // After SIGTERM, the container exits only once the test creates the file `go`.
    let script = "mkdir /seen/alone || touch /seen/twice; echo >> /seen/begun; \
                  trap \"touch /seen/ending; until rm /seen/go; do sleep 0.1; done; \
                  rm /seen/ending; rmdir /seen/alone; exit 0\" TERM; \
                  while true; do sleep 0.1; done";
    let text = format!(
        "metadata: {{name: back, namespace: {}}}
spec:
  terminationGracePeriodSeconds: 600
  containers:
  - name: main
    image: {}
    command: [sh, -c, '{script}']
    volumeMounts: [{{name: seen, mountPath: /seen}}]
  volumes: [{{name: seen, hostPath: {{path: {}}}}}]
",
        kubectl.namespace,
        world.image,
        seen.display()
    );
    let write = |text: &str| std::fs::write(&file, text).expect("manifest");
    let allow_exit = || std::fs::write(seen.join("go"), "").expect("file");
    let wait_started = |count: usize| {
        wait_for("the container to start", SOON, || {
            let lines = std::fs::read_to_string(seen.join("begun")).ok()?.lines().count();
            (lines == count).then_some(())
        });
    };
    let wait_ending = || wait_for("the stop signal", SOON, || seen.join("ending").exists());
    let other_mirror = |before: &str| {
        wait_for("a new mirror pod", SOON, || {
            let uid = kubectl.value("pods", ".items[*].metadata.uid");
            (!uid.is_empty() && uid != before).then_some(uid)
        })
    };
    let no_mirror = || {
        wait_for("the deletion of the mirror pod", SOON, || {
            kubectl.ok(&["get", "pods", "-o", "name"]).is_empty().then_some(())
        });
    };
    write(&text);
    wait_started(1);
    let mirror = other_mirror("");
    std::fs::remove_file(&file).expect("removed");
    wait_ending();
    assert_eq!(other_mirror(""), mirror, "a pod keeps its mirror pod while it ends");
    write(&text);
    allow_exit();
    wait_started(2);

    let mirror = other_mirror("");
    write(&text.replace("Seconds: 600", "Seconds: 601"));
    wait_ending();
    allow_exit();
    wait_started(3);
    let _ = other_mirror(&mirror);
    assert!(!seen.join("twice").exists(), "two ran at once");
    std::fs::remove_file(&file).expect("removed");
    allow_exit();
    no_mirror();
}

/// Local PVs bound to PVCs, and subpaths of them.
pub fn local_volumes(world: &World, kubectl: &Kubectl) {
    let dir = world.cluster.scratch().join("local-volume");
    std::fs::create_dir_all(&dir).expect("directory");
    kubectl.apply(&format!(
        "apiVersion: v1
kind: PersistentVolume
metadata: {{name: local-volume}}
spec:
  capacity: {{storage: 1Gi}}
  accessModes: [ReadWriteOnce]
  persistentVolumeReclaimPolicy: Retain
  storageClassName: local-e2e
  local: {{path: {}}}
  nodeAffinity: {{required: {{nodeSelectorTerms: [{{matchExpressions: [{{key: kubernetes.io/hostname, operator: In, values: [node-1]}}]}}]}}}}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {{name: claim}}
spec: {{accessModes: [ReadWriteOnce], storageClassName: local-e2e, resources: {{requests: {{storage: 1Gi}}}}}}
---
apiVersion: v1
kind: Pod
metadata: {{name: writer}}
spec:
  restartPolicy: Never
  securityContext: {{runAsUser: 1000, fsGroup: 4321}}
  containers:
  - name: main
    image: {}
    command: [sh, -c, 'echo kept > /whole/file && mkdir -p /whole/deep && stat -c %g /whole /whole/file']
    volumeMounts: [{{name: data, mountPath: /whole}}]
  volumes: [{{name: data, persistentVolumeClaim: {{claimName: claim}}}}]
",
        dir.display(),
        world.image
    ));
    kubectl.wait("pod/writer", ".status.phase", "Succeeded", SOON);
    assert_eq!(kubectl.ok(&["logs", "writer"]), "4321\n4321\n");
    assert_eq!(std::fs::read_to_string(dir.join("file")).expect("file"), "kept\n");
    let _ = kubectl.ok(&["delete", "pod/writer", "pvc/claim"]);
    kubectl.wait("pv/local-volume", ".status.phase", "Released", SOON);
    assert!(dir.join("file").exists());
    let _ = kubectl.ok(&["delete", "pv", "local-volume"]);
}

/// A PVC without a storage class gets a directory on the node's disk when its first pod is scheduled. The directory is
/// later reclaimed.
pub fn provisioned_volumes(world: &World, kubectl: &Kubectl) {
    let listed = kubectl.ok(&["get", "storageclass", "local-path"]);
    assert!(listed.contains("local-path (default)") && listed.contains("WaitForFirstConsumer"), "{listed}");
    kubectl.apply(&format!(
        "apiVersion: v1
kind: Service
metadata: {{name: db}}
spec: {{clusterIP: None, selector: {{app: db}}, ports: [{{port: 80}}]}}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {{name: db}}
spec:
  serviceName: db
  replicas: 2
  selector: {{matchLabels: {{app: db}}}}
  template:
    metadata: {{labels: {{app: db}}}}
    spec:
      terminationGracePeriodSeconds: 0
      securityContext: {{runAsUser: 1000, fsGroup: 4321}}
      containers:
      - name: main
        image: {}
        command: [sh, -c, 'echo $HOSTNAME >> /data/names; sleep 3600']
        volumeMounts: [{{name: data, mountPath: /data}}]
  volumeClaimTemplates:
  - metadata: {{name: data}}
    spec: {{accessModes: [ReadWriteOnce], resources: {{requests: {{storage: 1Gi}}}}}}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {{name: block}}
spec: {{accessModes: [ReadWriteOnce], volumeMode: Block, resources: {{requests: {{storage: 1Gi}}}}}}
---
apiVersion: v1
kind: Pod
metadata: {{name: waits}}
spec:
  containers: [{{name: main, image: {}, volumeDevices: [{{name: data, devicePath: /data}}]}}]
  volumes: [{{name: data, persistentVolumeClaim: {{claimName: block}}}}]
",
        world.image, world.image
    ));
    kubectl.wait("statefulset/db", ".status.readyReplicas", "2", SOON);
    let logs = world.cluster.coracle(&["kubectl", "-n", &kubectl.namespace, "logs", "statefulset/db"]).expect("run");
    assert!(logs.status.success() && logs.stderr.starts_with(b"Found 2 pods, using pod/db-"), "{logs:?}");
    let _ = kubectl.ok(&["delete", "pod", "db-0"]);
    wait_for("the recreated pod", SOON, || {
        let output = kubectl.command(&["exec", "db-0", "--", "cat", "/data/names"]).output().ok()?;
        (output.stdout == b"db-0\ndb-0\n").then_some(())
    });
    assert_eq!(
        kubectl.ok(&["exec", "db-0", "--", "stat", "-c", "%g %a", "/data/names"]).split(' ').next(),
        Some("4321")
    );
    let events = wait_for("a rejection", SOON, || {
        let events = kubectl.ok(&["describe", "pvc", "block"]);
        events.contains("ProvisioningFailed").then_some(events)
    });
    assert!(events.contains("does not support block volume provisioning"), "{events}");
    let _ = kubectl.ok(&["delete", "pod/waits", "pvc/block", "statefulset/db"]);
    let volume = kubectl.value("pvc/data-db-1", ".spec.volumeName");
    let dir = kubectl.value(&format!("pv/{volume}"), ".spec.local.path");
    assert!(std::path::Path::new(&dir).join("names").exists(), "{dir}");
    wait_for("the deletion of the pods", SOON, || kubectl.ok(&["get", "pods", "-o", "name"]).is_empty().then_some(()));
    let _ = kubectl.ok(&["delete", "pvc", "--all", "--timeout=60s"]);
    wait_for("the deletion of the PV", SOON, || {
        let gone = kubectl.command(&["get", "pv", &volume]).output().is_ok_and(|output| !output.status.success());
        (gone && !std::path::Path::new(&dir).exists()).then_some(())
    });
}

/// A hostPath PV with the `Delete` reclaim policy is deleted with its PVC, but only below `/tmp`.
pub fn reclaimed_host_paths(_: &World, kubectl: &Kubectl) {
    let temporary = tempfile::Builder::new().prefix("coracle-reclaimed-").tempdir_in("/tmp").expect("directory");
    let below = temporary.path().join("volume");
    std::fs::create_dir(&below).expect("directory");
    for (name, path) in [("reclaimed", below.to_str().expect("text")), ("refused", "/var/empty-of-coracle")] {
        kubectl.apply(&format!(
            "apiVersion: v1
kind: PersistentVolume
metadata: {{name: {name}}}
spec:
  capacity: {{storage: 1Gi}}
  accessModes: [ReadWriteOnce]
  persistentVolumeReclaimPolicy: Delete
  storageClassName: {name}
  hostPath: {{path: {path}}}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {{name: {name}}}
spec: {{accessModes: [ReadWriteOnce], storageClassName: {name}, resources: {{requests: {{storage: 1Gi}}}}}}
"
        ));
        kubectl.wait(&format!("pvc/{name}"), ".status.phase", "Bound", SOON);
    }
    let _ = kubectl.ok(&["delete", "pvc", "--all"]);
    kubectl.wait("pv/refused", ".status.phase", "Failed", SOON);
    let reason = kubectl.value("pv/refused", ".status.message");
    assert_eq!(reason, "host_path deleter only supports /tmp/.+ but received provided /var/empty-of-coracle");
    wait_for("the deletion of the PV", SOON, || {
        let gone = kubectl.command(&["get", "pv", "reclaimed"]).output().is_ok_and(|output| !output.status.success());
        (gone && !below.exists()).then_some(())
    });
    let _ = kubectl.ok(&["delete", "pv", "refused"]);
}
