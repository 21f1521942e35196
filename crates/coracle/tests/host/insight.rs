//! `coracle why`, `what-if`, `history` and `undo` on a cluster that is broken in ordinary ways, and the verbs of
//! `coracle kubectl` that need containers.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::process::Stdio;
use std::time::Duration;

use coracle_testkit::{Cluster, Options, busybox_files, coracle_binary, wait_for, write_layout};

const IMAGE: &str = "example.test/busybox:1.0";
const TIMEOUT: Duration = Duration::from_secs(180);

/// `RUN` stands for a container's image and the start of its command.
const BROKEN: &str = r#"
{apiVersion: v1, kind: Pod, metadata: {name: large}, spec: {containers: [{name: a, RUN sleep 999], resources: {requests: {cpu: "900"}}}]}}
{apiVersion: v1, kind: Pod, metadata: {name: picky}, spec: {nodeSelector: {disk: fast}, containers: [{name: a, RUN sleep 999]}]}}
{apiVersion: v1, kind: Pod, metadata: {name: crashing}, spec: {containers: [{name: a, RUN "echo no database; exit 3"]}]}}
{apiVersion: v1, kind: Pod, metadata: {name: greedy}, spec: {restartPolicy: Never, containers: [{name: a, RUN "exec dd if=/dev/zero of=/dev/null bs=200M"], resources: {limits: {memory: 24Mi}}}]}}
{apiVersion: v1, kind: Pod, metadata: {name: unready, labels: {app: shop}}, spec: {containers: [{name: a, RUN sleep 999], readinessProbe: {tcpSocket: {port: 81}, periodSeconds: 1}}]}}
{apiVersion: v1, kind: Pod, metadata: {name: unconfigured}, spec: {containers: [{name: a, RUN sleep 999], envFrom: [{secretRef: {name: absent}}]}]}}
{apiVersion: v1, kind: Pod, metadata: {name: unmounted}, spec: {containers: [{name: a, RUN sleep 999], volumeMounts: [{name: v, mountPath: /v}]}], volumes: [{name: v, configMap: {name: absent}}]}}
{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: data}, spec: {storageClassName: gold, accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}}
{apiVersion: v1, kind: Pod, metadata: {name: stateful}, spec: {containers: [{name: a, RUN sleep 999]}], volumes: [{name: v, persistentVolumeClaim: {claimName: data}}]}}
{apiVersion: apps/v1, kind: Deployment, metadata: {name: unpullable}, spec: {selector: {matchLabels: {d: u}}, template: {metadata: {labels: {d: u}}, spec: {containers: [{name: a, image: "127.0.0.1:1/absent:1"}]}}}}
{apiVersion: apps/v1, kind: Deployment, metadata: {name: rejected}, spec: {selector: {matchLabels: {d: r}}, template: {metadata: {labels: {d: r}}, spec: {serviceAccountName: absent, containers: [{name: a, RUN sleep 999]}]}}}}
{apiVersion: apps/v1, kind: Deployment, metadata: {name: web}, spec: {selector: {matchLabels: {d: w}}, template: {metadata: {labels: {d: w}}, spec: {terminationGracePeriodSeconds: 1, containers: [{name: a, RUN "echo hello >/index.html; exec httpd -f -p 8080 -h /"], readinessProbe: {tcpSocket: {port: 8080}, periodSeconds: 1}}]}}}}
{apiVersion: v1, kind: Service, metadata: {name: web}, spec: {selector: {d: w}, ports: [{port: 80, targetPort: 8080}]}}
{apiVersion: v1, kind: Service, metadata: {name: mistyped}, spec: {selector: {app: shpo}, ports: [{port: 80}]}}
{apiVersion: v1, kind: Service, metadata: {name: shop}, spec: {selector: {app: shop}, ports: [{port: 80}]}}
{apiVersion: autoscaling/v2, kind: HorizontalPodAutoscaler, metadata: {name: lost}, spec: {maxReplicas: 2, scaleTargetRef: {apiVersion: apps/v1, kind: Deployment, name: absent}}}
{apiVersion: v1, kind: Namespace, metadata: {name: stuck}}
{apiVersion: v1, kind: ConfigMap, metadata: {name: held, namespace: stuck, finalizers: [example.com/hold]}}
"#;

const CAUSES: &[(&str, &[&str])] = &[
    ("pod/large", &["Insufficient cpu", "it would fit on 1 node with ", " less CPU"]),
    ("pod/picky", &["node affinity/selector", "matched its nodeSelector"]),
    ("pod/crashing", &["exited with code 3", "| no database"]),
    ("pod/greedy", &["lack of memory", "now 24Mi"]),
    ("pod/unready", &["has not passed its probe", "Readiness probe failed"]),
    ("pod/unconfigured", &["secret \"absent\" not found"]),
    ("pod/unmounted", &["cannot mount", "configmap \"absent\" not found"]),
    ("pod/stateful", &["because persistentvolumeclaim/data is not bound: there is no StorageClass gold", "local-path"]),
    ("deployment/unpullable", &["because replicaset/", "because pod/", "cannot get the image 127.0.0.1:1/absent:1"]),
    ("deployment/rejected", &["cannot create pods", "create that ServiceAccount"]),
    ("service/mistyped", &["the selector app=shop would match pod/unready"]),
    ("service/shop", &["no ready endpoints", "because pod/unready is not ready"]),
    ("hpa/lost", &["cannot scale its target", "scaleTargetRef"]),
    ("namespace/stuck", &["stays Terminating", "because configmap/held", "finalizer example.com/hold"]),
    ("deployment/web", &["is rolled out"]),
];

struct User<'a>(&'a Cluster);

impl User<'_> {
    fn run(&self, line: &str) -> (bool, String) {
        let output = self.0.coracle(&line.split(' ').collect::<Vec<_>>()).expect("run");
        (
            output.status.success(),
            format!("{}{}", String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr)),
        )
    }

    fn expect(&self, line: &str, succeeds: bool, parts: &[&str]) -> String {
        let (success, text) = self.run(line);
        assert!(
            success == succeeds && parts.iter().all(|part| text.contains(part)),
            "{line}: expected {parts:?} in:\n{text}"
        );
        text
    }

    /// Repeats a command until it prints all of `parts`.
    fn eventually(&self, line: &str, parts: &[&str]) {
        wait_for(&format!("{parts:?} from `{line}`"), TIMEOUT, || {
            let (_, text) = self.run(line);
            if parts.iter().all(|part| text.contains(part)) { Ok(()) } else { Err(text) }
        });
    }

    fn write(&self, name: &str, objects: &str) -> String {
        let start = format!("image: {IMAGE}, command: [sh, -c,");
        let path = self.0.scratch().join(name);
        std::fs::write(&path, objects.trim().replace("RUN", &start).replace('\n', "\n---\n")).expect("write");
        path.display().to_string()
    }
}

#[test]
fn explains_a_broken_cluster_and_undoes_changes() {
    let mut cluster = Cluster::start(Options {
        binary: coracle_binary().into(),
        pod_cidr: "10.171.0.0/24".to_owned(),
        service_cidr: "10.41.0.0/16".to_owned(),
        ..Options::default()
    })
    .expect("start the cluster");
    let layout = cluster.scratch().join("busybox");
    write_layout(&layout, IMAGE, &busybox_files().expect("read busybox")).expect("write the image");
    cluster.load_image(&layout).expect("load the image");
    let user = User(&cluster);
    user.expect("kubectl wait --for=create serviceaccount/default --timeout=2m", true, &[]);
    user.expect(&format!("kubectl apply -f {}", user.write("broken.yaml", BROKEN)), true, &[]);
    user.expect("kubectl delete namespace stuck --wait=false", true, &[]);
    for (object, parts) in CAUSES {
        user.eventually(&format!("why {object}"), parts);
    }
    user.expect("why pod/large -o json", true, &["\"healthy\": false", "\"remedies\""]);
    user.expect("why pod/absent", false, &["not found"]);
    what_if(&user);
    container_verbs(&user);
    history_obeys_rbac_and_hides_secrets(&user);

    user.expect(r#"kubectl patch pvc data -p {"spec":{"volumeName":"gone"}}"#, true, &[]);
    user.expect("kubectl delete pod/stateful pvc/data", true, &[]);
    let undone = cluster.coracle(&["undo", "pvc/data"]).expect("run");
    let text = String::from_utf8_lossy(&undone.stdout);
    assert!(undone.status.code() == Some(3) && text.contains("Its PV gone is gone"), "{undone:?}");
    user.expect("kubectl scale deployment/web --replicas=2", true, &[]);
    user.expect("history deployment/web", true, &["create by ", "patch scale by ", "-  replicas: 1\n+  replicas: 2"]);
    user.expect("undo deployment/web", true, &["reverted", "+  replicas: 1"]);
    user.expect("kubectl delete deployment web", true, &[]);
    cluster.interrupt().expect("stop");
    cluster.up().expect("start again");
    let user = User(&cluster);
    user.expect("undo deployment/web", true, &["deployment.apps/web restored"]);
    user.expect("kubectl rollout status deployment/web --timeout=3m", true, &["successfully rolled out"]);
    user.expect("undo deployment/absent", false, &["has no history"]);
}

fn what_if(user: &User<'_>) {
    let manifest = r#"{apiVersion: apps/v1, kind: Deployment, metadata: {name: twins}, spec: {replicas: 2, selector: {matchLabels: {d: t}}, template: {metadata: {labels: {d: t}}, spec: {containers: [{name: a, RUN sleep 9], ports: [{containerPort: 80, hostPort: 18099}]}]}}}}"#;
    let line = format!("what-if -f {}", user.write("twins.yaml", manifest));
    user.expect(&line, true, &["deployment default/twins\n  1 pod on ", "1 pod would stay pending", "free ports"]);
    let mistyped = user.write("typo.yaml", &manifest.replace("replicas", "replica"));
    user.expect(&format!("what-if -f {mistyped}"), false, &["unknown field \"spec.replica\""]);
    let own = r#"{apiVersion: v1, kind: Pod, metadata: {name: a, namespace: new}, spec: {serviceAccountName: robot, priorityClassName: high, containers: [{name: a, RUN sleep 9], resources: {limits: {cpu: 900}}}]}}
{apiVersion: v1, kind: Namespace, metadata: {name: new}}
{apiVersion: v1, kind: ServiceAccount, metadata: {name: robot, namespace: new}}
{apiVersion: scheduling.k8s.io/v1, kind: PriorityClass, metadata: {name: high}, value: 5}"#;
    let forecast =
        user.expect(&format!("what-if -f {}", user.write("own.yaml", own)), true, &["pod new/a", "Insufficient cpu"]);
    assert!(!forecast.contains("would reject"), "{forecast}");
    user.expect("kubectl get deployment twins", false, &["NotFound"]);
    let node = user.expect("kubectl get nodes -o jsonpath={.items[0].metadata.name}", true, &[]);
    let parts = ["pod default/crashing\n  would be lost", "replicaset default/web-", "were unschedulable"];
    user.expect(&format!("what-if --drain {node}"), true, &parts);
    user.expect(&format!("why node/{node}"), true, &["is ready"]);
}

fn container_verbs(user: &User<'_>) {
    let mut run = user.0.command(&["kubectl", "run", "once", "--image", IMAGE, "--restart=Never", "--rm", "--attach"]);
    let output = run.args(["--command", "--", "sh", "-c", "echo ran; exit 7"]).output().expect("run");
    assert!(output.status.code() == Some(7) && output.stdout.starts_with(b"ran\npod \"once\" deleted"), "{output:?}");
    user.eventually("kubectl top pods -l d=w", &["CPU(cores)", "web-", "Mi"]);
    user.eventually("kubectl top nodes", &["MEMORY(%)", "Mi"]);

    let mut forward =
        user.0.command(&["kubectl", "port-forward", "service/web", ":80"]).stdout(Stdio::piped()).spawn().expect("run");
    let mut lines = BufReader::new(forward.stdout.take().expect("piped")).lines().map_while(Result::ok);
    let first = lines.next().unwrap_or_default();
    let mut response = String::new();
    let fetched = std::net::TcpStream::connect(first.split(' ').nth(2).unwrap_or_default()).and_then(|mut socket| {
        socket.set_read_timeout(Some(TIMEOUT))?;
        socket.write_all(b"GET /index.html HTTP/1.0\r\n\r\n")?;
        socket.read_to_string(&mut response)
    });
    forward.kill().and_then(|()| forward.wait()).expect("stop");
    assert!(first.ends_with("-> 8080") && response.ends_with("hello\n"), "{first} {fetched:?} {response}");
}

fn history_obeys_rbac_and_hides_secrets(user: &User<'_>) {
    user.expect("kubectl create secret generic word --from-literal=key=swordfish", true, &[]);
    user.expect(r#"kubectl patch secret word -p {"stringData":{"key":"second"}}"#, true, &[]);
    user.expect(r#"kubectl patch secret word -p {"stringData":{"key":"third"}}"#, true, &[]);
    let encoded = "c3dvcmRmaXNo";
    let history = user.expect("history secret/word", true, &["+  key: (hidden, after)"]);
    assert!(!history.contains(encoded), "{history}");
    for file in std::fs::read_dir(user.0.data_dir().join("history")).expect("the history's directory") {
        assert!(
            !String::from_utf8_lossy(&std::fs::read(file.expect("a file").path()).expect("read")).contains(encoded)
        );
    }
    let second = history
        .lines()
        .filter_map(|line| line.strip_prefix("revision ")?.split(':').next())
        .nth(1)
        .expect("a revision");
    user.expect(
        &format!("undo secret/word --revision {second}"),
        false,
        &["was not changed", "data.key was changed again by"],
    );
    let denied = user.0.kubectl("default").fails(&[
        "--as=nobody",
        "get",
        "--raw",
        "/api/v1/namespaces/default/secrets/word?history=true",
    ]);
    assert!(denied.contains("Forbidden"), "{denied}");
}
