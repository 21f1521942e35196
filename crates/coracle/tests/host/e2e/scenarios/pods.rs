//! Scenarios for standalone pods.

use std::time::Duration;

use coracle_testkit::{Kubectl, wait_for};

use super::{SOON, World};

/// The containers share a network namespace, so the second cannot bind the port.
pub fn port_conflict_between_containers(world: &World, kubectl: &Kubectl) {
    let image = &world.own_image;
    kubectl.apply(&format!(
        "apiVersion: v1
kind: Pod
metadata:
  name: two
spec:
  containers:
  - name: first
    image: {image}
    command: [httpd, -f, -v, -p, '80']
  - name: second
    image: {image}
    command: [sh, -c, 'until grep -qs \":0050 0*:0000 0A\" /proc/net/tcp /proc/net/tcp6; do sleep 1; done; exec httpd -f -v -p 80']
"
    ));
    wait_for("a restart of the second container", SOON, || {
        let count = kubectl.value("pod/two", ".status.containerStatuses[?(@.name==\"second\")].restartCount");
        (count.parse::<u32>().ok()? >= 2).then_some(())
    });
    let parts = [
        "QoS Class:                   BestEffort",
        "Status:           Running",
        "kube-api-access-",
        "Projected (a volume that contains injected data from multiple sources)",
        "TokenExpirationSeconds:  3607",
        "Reason:       CrashLoopBackOff",
        "Exit Code:    1",
        "PodScheduled                True",
        "Initialized                 True",
        "ContainersReady             False",
        "Successfully assigned port-taken/two to node-1",
        "Pulling image",
        "Successfully pulled image",
        "Container created",
        "Container started",
        "Back-off restarting failed container second in pod two_port-taken(",
        "node.kubernetes.io/not-ready:NoExecute op=Exists for 300s",
    ];
    let described = kubectl.wait_described("pod/two", &parts, SOON);
    assert!(
        described.lines().any(|line| line.contains("Started") && line.contains(" (x")),
        "no counted event:\n{described}"
    );
    let log = kubectl.ok(&["logs", "two", "-c", "second", "--previous"]);
    assert!(log.contains("Address already in use"), "{log}");
}

pub fn init_containers_wait_for_services(world: &World, kubectl: &Kubectl) {
    let image = &world.image;
    let wait = |service: &str| {
        format!(
            "[sh, -c, 'until nslookup {service}.init-containers.svc.cluster.local; do echo waiting for {service}; sleep 1; done']"
        )
    };
    let first = wait("myservice");
    let second = wait("mydb");
    kubectl.apply(&format!(
        "apiVersion: v1
kind: Pod
metadata:
  name: app
spec:
  initContainers:
  - name: init-myservice
    image: {image}
    command: {first}
  - name: init-mydb
    image: {image}
    command: {second}
  containers:
  - name: app
    image: {image}
    command: [sh, -c, 'echo The app is running! && sleep 3600']
  terminationGracePeriodSeconds: 0
"
    ));
    wait_for("Init:0/2", SOON, || kubectl.ok(&["get", "pod", "app"]).contains("Init:0/2").then_some(()));
    wait_for("the log of the first init container", SOON, || {
        let output = kubectl.command(&["logs", "app", "-c", "init-myservice"]).output().ok()?;
        String::from_utf8_lossy(&output.stdout).contains("waiting for myservice").then_some(())
    });
    let service = |name: &str| {
        format!("apiVersion: v1\nkind: Service\nmetadata:\n  name: {name}\nspec:\n  ports:\n  - port: 80\n")
    };
    kubectl.apply(&service("myservice"));
    wait_for("Init:1/2", SOON, || kubectl.ok(&["get", "pod", "app"]).contains("Init:1/2").then_some(()));
    kubectl.apply(&service("mydb"));
    kubectl.wait("pod/app", ".status.phase", "Running", SOON);
    wait_for("the app", SOON, || kubectl.ok(&["logs", "app"]).contains("The app is running!").then_some(()));
    assert!(kubectl.ok(&["get", "pod", "app"]).contains("1/1"));
}

pub fn probes_and_hooks(world: &World, kubectl: &Kubectl) {
    let image = &world.image;
    kubectl.apply(&format!(
        "apiVersion: v1
kind: Pod
metadata:
  name: probed
spec:
  containers:
  - name: web
    image: {image}
    command: [sh, -c, 'mkdir -p /www; touch /tmp/alive; exec httpd -f -p 8080 -h /www']
    lifecycle:
      postStart:
        exec: {{command: [sh, -c, 'echo started > /tmp/hook']}}
    livenessProbe:
      exec: {{command: [test, -f, /tmp/alive]}}
      periodSeconds: 1
      timeoutSeconds: 30
      failureThreshold: 3
    readinessProbe:
      httpGet: {{path: /ready, port: 8080}}
      # Seldom enough to leave some of the container's 25 warnings to the other probe.
      periodSeconds: 5
      timeoutSeconds: 5
  terminationGracePeriodSeconds: 0
"
    ));
    kubectl.wait("pod/probed", ".status.phase", "Running", SOON);
    assert_eq!(kubectl.value("pod/probed", ".status.containerStatuses[0].ready"), "false");
    assert_eq!(kubectl.ok(&["exec", "probed", "--", "cat", "/tmp/hook"]).trim(), "started");
    let _ = kubectl.ok(&["exec", "probed", "--", "sh", "-c", "echo yes > /www/ready"]);
    kubectl.wait("pod/probed", ".status.containerStatuses[0].ready", "true", SOON);
    kubectl.end_container("probed", &["rm", "/tmp/alive"]);
    kubectl.wait("pod/probed", ".status.containerStatuses[0].restartCount", "1", SOON);
    kubectl.wait_described("pod/probed", &["Liveness probe failed", "will be restarted"], SOON);
}

/// A hook's output is visible to readers of the pod, but not in events.
pub fn failed_hook(world: &World, kubectl: &Kubectl) {
    kubectl.apply(&format!(
        "apiVersion: v1
kind: Pod
metadata: {{name: talks}}
spec:
  terminationGracePeriodSeconds: 0
  containers:
  - name: main
    image: {}
    command: [sleep, '3600']
    lifecycle:
      postStart:
        exec: {{command: [sh, -c, 'echo login with S3CRET failed; exit 3']}}
",
        world.image
    ));
    wait_for("the hook's output", SOON, || {
        let waiting = kubectl.value("pod/talks", ".status.containerStatuses[0].state.waiting");
        (waiting.contains("PostStartHookError") && waiting.contains("S3CRET")).then_some(())
    });
    // By then, the first failure has been reported.
    kubectl.wait("pod/talks", ".status.containerStatuses[0].restartCount", "1", SOON);
    let events = wait_for("the event", SOON, || {
        let events = kubectl.value("events", ".items[*].message");
        events.contains("PostStartHook failed").then_some(events)
    });
    assert!(!events.contains("S3CRET"), "{events}");
    let _ = kubectl.ok(&["delete", "pod", "talks"]);
}

/// The killed container was ready. Its replacement is not ready while its hook is still running.
pub fn unready_while_a_hook_runs(world: &World, kubectl: &Kubectl) {
    kubectl.apply(&format!(
        "apiVersion: v1
kind: Pod
metadata: {{name: hooked}}
spec:
  terminationGracePeriodSeconds: 0
  containers:
  - name: main
    image: {}
    command: [sh, -c, 'mkdir /www; [ -e /seen/sick ] || touch /www/ready; exec httpd -f -p 8080 -h /www']
    lifecycle:
      postStart:
        exec: {{command: [sh, -c, 'mkdir /seen/once || sleep 3600']}}
    livenessProbe:
      exec: {{command: [sh, -c, '! test -e /seen/sick']}}
      periodSeconds: 1
      timeoutSeconds: 30
    readinessProbe:
      httpGet: {{path: /ready, port: 8080}}
      periodSeconds: 1
      timeoutSeconds: 5
    volumeMounts: [{{name: seen, mountPath: /seen}}]
  volumes: [{{name: seen, emptyDir: {{}}}}]
",
        world.image
    ));
    kubectl.wait("pod/hooked", ".status.containerStatuses[0].ready", "true", SOON);
    kubectl.end_container("hooked", &["touch", "/seen/sick"]);
    kubectl.wait("pod/hooked", ".status.containerStatuses[0].ready", "false", SOON);
    assert_eq!(kubectl.value("pod/hooked", ".status.containerStatuses[0].restartCount"), "0");
    let _ = kubectl.ok(&["delete", "pod", "hooked"]);
}

pub fn limits_and_security(world: &World, kubectl: &Kubectl) {
    let image = &world.image;
    kubectl.apply(&format!(
        "apiVersion: v1
kind: Pod
metadata:
  name: hungry
spec:
  restartPolicy: Never
  containers:
  - name: eater
    image: {image}
    command: [sh, -c, 'dd if=/dev/zero of=/dev/null bs=200M count=1000']
    resources: {{limits: {{memory: 32Mi, cpu: 500m}}}}
---
apiVersion: v1
kind: Pod
metadata: {{name: forking}}
spec:
  restartPolicy: Never
  containers:
  - name: main
    image: {image}
    command: [sh, -c, 'i=0; while [ $i -lt 300 ]; do sleep 60 & i=$((i+1)); done; echo all of them']
---
apiVersion: v1
kind: Pod
metadata:
  name: locked
spec:
  restartPolicy: Never
  securityContext: {{runAsUser: 1000, runAsGroup: 3000, fsGroup: 2000, seccompProfile: {{type: RuntimeDefault}}}}
  containers:
  - name: main
    image: {image}
    command: [sh, -c, 'id; touch /file || echo read-only; grep CapEff /proc/self/status; grep Seccomp: /proc/self/status; touch /data/x && ls -ln /data/x']
    securityContext: {{readOnlyRootFilesystem: true, allowPrivilegeEscalation: false, capabilities: {{drop: [ALL]}}}}
    volumeMounts: [{{name: data, mountPath: /data}}]
  volumes: [{{name: data, emptyDir: {{}}}}]
"
    ));
    kubectl.wait("pod/hungry", ".status.containerStatuses[0].state.terminated.reason", "OOMKilled", SOON);
    assert_eq!(kubectl.value("pod/hungry", ".status.containerStatuses[0].state.terminated.exitCode"), "137");
    assert_eq!(kubectl.value("pod/hungry", ".status.qosClass"), "Guaranteed");
    kubectl.wait("pod/locked", ".status.phase", "Succeeded", SOON);
    let log = kubectl.ok(&["logs", "locked"]);
    for part in ["uid=1000 gid=3000", "2000", "read-only", "CapEff:\t0000000000000000", "Seccomp:\t2"] {
        assert!(log.contains(part), "{part:?} is missing:\n{log}");
    }
    // The cluster was started with a limit of 256.
    kubectl.wait("pod/forking", ".status.phase", "Failed", SOON);
    let log = kubectl.ok(&["logs", "forking"]);
    assert!(log.contains("can't fork") && !log.contains("all of them"), "{log}");
    let _ = kubectl.ok(&["delete", "pod", "hungry", "locked", "forking"]);
    wait_for("the deletion of the pods", Duration::from_secs(30), || {
        kubectl.ok(&["get", "pods", "-o", "name"]).is_empty().then_some(())
    });
}

/// Changes a container's image to one that is already present. The gap between the two containers is not observable.
pub fn image_update(world: &World, kubectl: &Kubectl) {
    let change = |image: &str, restarts: &str| {
        let patch = format!("{{\"spec\":{{\"containers\":[{{\"name\":\"main\",\"image\":\"{image}\"}}]}}}}");
        let _ = kubectl.ok(&["patch", "pod", "swap", "-p", &patch]);
        kubectl.wait("pod/swap", ".status.containerStatuses[0].restartCount", restarts, SOON);
    };
    kubectl.apply(&format!(
        "apiVersion: v1
kind: Pod
metadata: {{name: swap}}
spec:
  terminationGracePeriodSeconds: 0
  containers: [{{name: main, image: '{}', command: [sleep, '3600']}}]
",
        world.image
    ));
    let _ = kubectl.ok(&["wait", "--for=condition=Ready", "pod/swap", "--timeout=180s"]);
    change(&world.other_image, "1");
    let seen = world.cluster.scratch().join("swapped");
    let output_format = "jsonpath={.status.containerStatuses[0].restartCount}{.status.conditions[?(@.type==\"Ready\")].status}{\"\\n\"}";
    let mut watch = kubectl.command(&["get", "pod", "swap", "--watch", "-o", output_format]);
    let mut watch = watch.stdout(std::fs::File::create(&seen).expect("file")).spawn().expect("kubectl");
    let wait_for_output =
        |what: &str| wait_for(what, SOON, || std::fs::read_to_string(&seen).ok().filter(|text| text.contains(what)));
    let _ = wait_for_output("1True");
    change(&world.image, "2");
    let text = wait_for_output("2True");
    let _ = (watch.kill(), watch.wait());
    assert!(!text.contains("False"), "{text}");
    let _ = kubectl.ok(&["delete", "pod", "swap"]);
}
