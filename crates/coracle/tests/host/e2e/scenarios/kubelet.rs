//! Scenarios for kubelet features other than starting and stopping containers.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::process::{Command, Stdio};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use coracle_testkit::{Kubectl, wait_for};

use super::{SOON, World};

/// Number of log lines. At 100 bytes each, they exceed the size limit of a log file.
const LINES: usize = 130_000;

/// A log that grows too large is rotated, and a client that follows it loses no lines.
pub fn rotated_logs(world: &World, kubectl: &Kubectl) {
    let padding = "x".repeat(90);
    kubectl.apply(&format!(
        "apiVersion: v1
kind: Pod
metadata: {{name: chatty}}
spec:
  terminationGracePeriodSeconds: 0
  containers:
  - name: main
    image: {}
    command:
    - sh
    - -c
    - 'if [ -e /keep/one ]; then echo second life; sleep 3600; fi; touch /keep/one; while [ ! -e /keep/go ]; do sleep 0.1; done; awk \"BEGIN {{ for (i = 1; i <= {LINES}; i++) print i, \\\"{padding}\\\" }}\"; while [ ! -e /keep/on ]; do sleep 0.2; done; seq {} {}; while [ ! -e /keep/end ]; do sleep 0.2; done; exit 3'
    volumeMounts: [{{name: keep, mountPath: /keep}}]
  volumes: [{{name: keep, emptyDir: {{}}}}]
",
        world.image,
        LINES + 1,
        LINES + 50
    ));
    kubectl.wait("pod/chatty", ".status.phase", "Running", SOON);
    let seen = world.cluster.scratch().join("followed");
    let mut follow = kubectl.command(&["logs", "-f", "chatty"]);
    let file = std::fs::File::create(&seen).expect("file");
    let mut follow = follow.stdout(file).spawn().expect("kubectl");
    let touch = |name: &str| {
        let _ = kubectl.ok(&["exec", "chatty", "--", "touch", &format!("/keep/{name}")]);
    };
    touch("go");
    let uid = kubectl.value("pod/chatty", ".metadata.uid");
    let dir = world.cluster.pod_logs_dir().join(format!("{}_chatty_{uid}/main", kubectl.namespace));
    wait_for("a rotated log", SOON, || (std::fs::read_dir(&dir).ok()?.count() > 1).then_some(()));
    touch("on");
    let last = format!("{}", LINES + 50);
    wait_for("the last line", SOON, || {
        let text = std::fs::read_to_string(&seen).ok()?;
        (text.lines().last() == Some(last.as_str())).then_some(())
    });
    let text = std::fs::read_to_string(&seen).expect("followed");
    let numbers = text.lines().map(|line| line.split(' ').next().unwrap_or_default().parse::<usize>().unwrap_or(0));
    let gap = numbers.zip(1..).find(|(found, expected)| found != expected);
    assert_eq!(gap, None, "a line is missing or duplicated");
    kubectl.end_container("chatty", &["touch", "/keep/end"]);
    kubectl.wait("pod/chatty", ".status.containerStatuses[0].restartCount", "1", SOON);
    assert!(follow.wait().expect("kubectl").success(), "following ends with the container");
    let before = kubectl.ok(&["logs", "chatty", "--previous", "--tail=1"]);
    assert_eq!(before.trim(), last);
    wait_for("the new log", SOON, || (kubectl.ok(&["logs", "chatty"]) == "second life\n").then_some(()));
    let _ = kubectl.ok(&["delete", "pod", "chatty"]);
}

/// Each kind of lifecycle hook runs before the container exits.
pub fn hooks(world: &World, kubectl: &Kubectl) {
    let dir = world.cluster.scratch().join("hooks");
    std::fs::create_dir_all(&dir).expect("directory");
    let container = |name: &str, lifecycle: &str| {
        format!(
            "  - name: {name}
    image: {}
    command: [sh, -c, 'trap \"echo term >> /told/{name}; exit 0\" TERM; while true; do sleep 0.1; done']
    volumeMounts: [{{name: told, mountPath: /told}}]
    lifecycle: {lifecycle}
",
            world.image
        )
    };
    let read_marker = |name: &str| std::fs::read_to_string(dir.join(name)).unwrap_or_default();
    kubectl.apply(&format!(
        "apiVersion: v1
kind: Pod
metadata: {{name: hooked}}
spec:
  terminationGracePeriodSeconds: 20
  containers:
  - name: server
    image: {}
    command: [sh, -c, 'mkdir -p /www/cgi-bin; printf \"#!/bin/sh\\necho asked >> /told/server\\necho; echo\\n\" > /www/cgi-bin/tell; chmod +x /www/cgi-bin/tell; exec httpd -f -p 8080 -h /www']
    volumeMounts: [{{name: told, mountPath: /told}}]
{}{}{}  volumes: [{{name: told, hostPath: {{path: {}}}}}]
",
        world.image,
        container("exec", "{postStart: {exec: {command: [sh, -c, 'echo post >> /told/exec']}}, preStop: {exec: {command: [sh, -c, 'echo pre >> /told/exec']}}}"),
        container("http", "{preStop: {httpGet: {path: /cgi-bin/tell, port: 8080}}}"),
        container("sleep", "{preStop: {sleep: {seconds: 2}}}"),
        dir.display()
    ));
    kubectl.wait("pod/hooked", ".status.phase", "Running", SOON);
    wait_for("the postStart hook", SOON, || (read_marker("exec") == "post\n").then_some(()));
    let begin = std::time::Instant::now();
    let _ = kubectl.ok(&["delete", "pod", "hooked", "--timeout=60s"]);
    assert!(begin.elapsed() >= Duration::from_secs(2), "the preStop sleep delays termination");
    assert_eq!(
        (read_marker("exec"), read_marker("http"), read_marker("sleep")),
        ("post\npre\nterm\n".into(), "term\n".into(), "term\n".into())
    );
    assert_eq!(read_marker("server"), "asked\n");
}

/// Debugs a running pod.
pub fn ephemeral_container(world: &World, kubectl: &Kubectl) {
    kubectl.apply(&format!(
        "apiVersion: v1
kind: Pod
metadata: {{name: patient}}
spec:
  terminationGracePeriodSeconds: 0
  containers: [{{name: main, image: '{}', command: [sleep, '3600']}}]
",
        world.image
    ));
    kubectl.wait("pod/patient", ".status.phase", "Running", SOON);
    let image = format!("--image={}", world.other_image);
    let _ =
        kubectl.ok(&["debug", "patient", &image, "--target=main", "-c", "doctor", "--", "sh", "-c", "ps; echo looked"]);
    let ended = ".status.ephemeralContainerStatuses[0].state.terminated.exitCode";
    kubectl.wait("pod/patient", ended, "0", SOON);
    let log = kubectl.ok(&["logs", "patient", "-c", "doctor"]);
    assert!(log.contains("sleep 3600") && log.ends_with("looked\n"), "{log}");
    assert_eq!(kubectl.value("pod/patient", ".status.containerStatuses[0].restartCount"), "0");
    let _ = kubectl.ok(&["delete", "pod", "patient"]);
}

/// Localhost seccomp profiles, RuntimeClass overhead, and memory limits that are not a multiple of the page size.
pub fn profiles_and_sizes(world: &World, kubectl: &Kubectl) {
    let profiles = world.cluster.data_dir().join("node/kubelet/seccomp");
    std::fs::create_dir_all(&profiles).expect("directory");
    let profile =
        r#"{"defaultAction":"SCMP_ACT_ALLOW","syscalls":[{"names":["mkdir","mkdirat"],"action":"SCMP_ACT_ERRNO"}]}"#;
    std::fs::write(profiles.join("no-folders.json"), profile).expect("profile");
    kubectl.apply(&format!(
        "apiVersion: node.k8s.io/v1
kind: RuntimeClass
metadata: {{name: roomy}}
handler: runc
overhead: {{podFixed: {{cpu: 10m, memory: 8Mi}}}}
---
apiVersion: v1
kind: Pod
metadata: {{name: profiled}}
spec:
  runtimeClassName: roomy
  terminationGracePeriodSeconds: 0
  containers:
  - name: main
    image: {}
    command: [sh, -c, 'mkdir /made || echo refused; cat /sys/fs/cgroup/memory.max /sys/fs/cgroup/memory/memory.limit_in_bytes 2>/dev/null; echo end; sleep 3600']
    resources: {{limits: {{memory: '30000001', cpu: 50m}}}}
    securityContext: {{seccompProfile: {{type: Localhost, localhostProfile: no-folders.json}}}}
---
apiVersion: v1
kind: Pod
metadata: {{name: unknown}}
spec:
  runtimeClassName: roomy
  containers:
  - name: main
    image: {}
    securityContext: {{seccompProfile: {{type: Localhost, localhostProfile: none.json}}}}
",
        world.image, world.image
    ));
    kubectl.wait("pod/profiled", ".status.phase", "Running", SOON);
    let log = wait_for("the log", SOON, || {
        let log = kubectl.ok(&["logs", "profiled"]);
        log.contains("end").then_some(log)
    });
    assert!(log.contains("refused\n29999104\n"), "limits are whole pages: {log}");
    assert_eq!(kubectl.value("pod/profiled", ".spec.overhead.memory"), "8Mi");
    assert!(!kubectl.value("pod/profiled", ".status.conditions[*].type").contains("Resize"));
    wait_for("a rejection", SOON, || {
        let reason = kubectl.value("pod/unknown", ".status.containerStatuses[0].state.waiting.reason");
        (reason == "CreateContainerError").then_some(())
    });
    kubectl.wait_described("pod/unknown", &["none.json"], SOON);
    let _ = kubectl.ok(&["delete", "pods", "--all"]);
    let _ = kubectl.ok(&["delete", "runtimeclass", "roomy"]);
}

/// A TTY over SPDY: input is delivered, and the terminal size is set and follows resizes.
pub fn tty_over_spdy(world: &World, kubectl: &Kubectl) {
    kubectl.apply(&format!(
        "apiVersion: v1
kind: Pod
metadata: {{name: shell}}
spec:
  terminationGracePeriodSeconds: 0
  containers: [{{name: main, image: '{}', command: [sleep, '3600']}}]
",
        world.image
    ));
    kubectl.wait("pod/shell", ".status.phase", "Running", SOON);
    let inner = kubectl.command(&["exec", "-it", "shell", "--", "sh"]);
    let args: Vec<String> = std::iter::once("kubectl".to_owned())
        .chain(inner.get_args().map(|argument| format!("'{}'", argument.to_string_lossy())))
        .collect();
    let go = world.cluster.scratch().join("resize");
    let script = format!(
        "stty rows 41 cols 97; (while [ ! -e {} ]; do sleep 0.1; done; stty rows 43 cols 99 < /dev/tty) & {}",
        go.display(),
        args.join(" ")
    );
    let mut child = Command::new("script")
        .args(["-qec", &script, "/dev/null"])
        .env("KUBECTL_REMOTE_COMMAND_WEBSOCKETS", "false")
        .env("SHELL", "/bin/sh")
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .expect("script is part of bsdutils");
    let mut stdin = child.stdin.take().expect("piped");
    let mut stdout = child.stdout.take().expect("piped");
    let seen = Arc::new(Mutex::new(String::new()));
    let shared = seen.clone();
    std::thread::spawn(move || {
        let mut buffer = [0; 1024];
        while let Ok(count @ 1..) = stdout.read(&mut buffer) {
            shared.lock().expect("not poisoned").push_str(&String::from_utf8_lossy(&buffer[..count]));
        }
    });
    let until = |expected: &str| {
        wait_for(expected, SOON, || {
            let seen = seen.lock().expect("not poisoned");
            if seen.contains(expected) { Ok(()) } else { Err(seen.clone()) }
        });
    };
    // Poll in the container, because the terminal size is set shortly after the start and changes later.
    stdin.write_all(b"until stty size | grep -q 41.97; do sleep 0.1; done; echo fir''st\n").expect("written");
    until("first\r");
    std::fs::write(&go, "").expect("written");
    stdin.write_all(b"until stty size | grep -q 43.99; do sleep 0.1; done; echo sec''ond; exit\n").expect("written");
    until("second\r");
    drop(stdin);
    let _ = child.kill();
    let _ = child.wait();
    let _ = kubectl.ok(&["delete", "pod", "shell"]);
}

fn get(address: &str, path: &str) -> Option<String> {
    let mut stream = TcpStream::connect_timeout(&address.parse().ok()?, Duration::from_secs(2)).ok()?;
    stream.set_read_timeout(Some(Duration::from_secs(5))).ok()?;
    stream.write_all(format!("GET {path} HTTP/1.0\r\nHost: x\r\n\r\n").as_bytes()).ok()?;
    let mut text = String::new();
    stream.read_to_string(&mut text).ok()?;
    Some(text)
}

/// The health and metrics endpoints that load balancers and monitoring query on a node.
pub fn proxy_health_and_metrics(world: &World, kubectl: &Kubectl) {
    let health = &*world.cluster.proxy_health;
    let metrics = &*world.cluster.proxy_metrics;
    for (address, path, expected) in [
        (health, "/healthz", "\"lastUpdated\""),
        (health, "/livez", "\"lastUpdated\""),
        (metrics, "/proxyMode", "nftables"),
        (metrics, "/metrics", "kubeproxy_sync_proxy_rules"),
    ] {
        // The rules are programmed once the first Services have been synced.
        wait_for(&format!("{expected} at {address}{path}"), SOON, || {
            let text = get(address, path)?;
            (text.starts_with("HTTP/1.") && text.contains(" 200 ") && text.contains(expected)).then_some(())
        });
    }
    kubectl.apply(&format!(
        "apiVersion: v1
kind: Service
metadata: {{name: balanced}}
spec:
  type: LoadBalancer
  loadBalancerClass: example.com/other
  externalTrafficPolicy: Local
  selector: {{app: balanced}}
  ports: [{{port: 80}}]
---
apiVersion: v1
kind: Pod
metadata: {{name: balanced, labels: {{app: balanced}}}}
spec:
  terminationGracePeriodSeconds: 0
  containers: [{{name: main, image: '{}', command: [sleep, '3600']}}]
",
        world.image
    ));
    let port = wait_for("a port for health checks", SOON, || {
        let port = kubectl.value("service/balanced", ".spec.healthCheckNodePort");
        (!port.is_empty()).then_some(port)
    });
    let address = format!("127.0.0.1:{port}");
    wait_for("a healthy node", SOON, || {
        let text = get(&address, "/")?;
        (text.contains(" 200 ") && text.contains("\"localEndpoints\": 1")).then_some(())
    });
    let _ = kubectl.ok(&["delete", "pod", "balanced"]);
    wait_for("a node without endpoints", SOON, || get(&address, "/")?.contains(" 503 ").then_some(()));
    let _ = kubectl.ok(&["delete", "service", "balanced"]);
    let system = world.cluster.kubectl("kube-system");
    assert!(system.ok(&["get", "svc", "kube-dns"]).contains("53/UDP,53/TCP,9153/TCP"));
    let dns = format!("{}:9153", system.value("service/kube-dns", ".spec.clusterIP"));
    wait_for("metrics of DNS", SOON, || get(&dns, "/metrics")?.contains("coredns_dns_requests_total{").then_some(()));
    assert!(get(&dns, "/ready").is_some_and(|response| response.contains(" 200 ")));
}
