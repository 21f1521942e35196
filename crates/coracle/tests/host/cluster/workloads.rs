//! Pods, Services, DNS, streams and volumes on every node.

use anyhow::{Result, ensure};
use coracle_json::{Value, json};

use crate::cluster::host::{Host, IMAGE};

/// Responds with the name of its node and the client's address.
const SERVER: &str = r#"mkdir -p /www/cgi-bin; cd /www
printf '#!/bin/sh\necho; echo $NODE $REMOTE_ADDR\n' >cgi-bin/who; chmod +x cgi-bin/who
echo "serving on $NODE"; exec httpd -f -p 0.0.0.0:80"#;
const LOCAL_NODE_PORT: u16 = 30080;
const CLUSTER_NODE_PORT: u16 = 30081;

fn apply(first: &Host, objects: &[Value]) -> Result<()> {
    let list = json!({"apiVersion": "v1", "kind": "List", "items": objects});
    std::fs::write(first.machine.dir().join("objects.json"), list.to_string())?;
    first.prints("kubectl apply --validate=false -f objects.json >/dev/null", "")
}

fn service(name: &str, spec: Value, node_port: Option<u16>) -> Value {
    let mut service = json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": name}, "spec": spec});
    service["spec"]["ports"] = json!([{"port": 80, "nodePort": node_port}]);
    service
}

/// Runs a web server on the node of `host`.
pub fn run_server(first: &Host, host: &Host) -> Result<()> {
    host.load_image()?;
    let node = host.machine.name();
    let container = json!({"name": "web", "image": IMAGE, "command": ["sh", "-c", SERVER], "env": [{"name": "NODE", "value": node}]});
    let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": node, "labels": {"app": "web", "node": node}},
        "spec": {"nodeSelector": {"kubernetes.io/hostname": node}, "containers": [container]}});
    apply(first, &[pod])?;
    first.prints(&format!("kubectl get pod {node} -o jsonpath='{{.status.containerStatuses[0].ready}}'"), "true")
}

/// Creates the Services and the first node's pod. Each pod has the name of its node.
pub fn deploy(first: &Host) -> Result<()> {
    let on_second = json!({"node": "second"});
    apply(
        first,
        &[
            service("local", json!({"selector": {"app": "web"}, "internalTrafficPolicy": "Local"}), None),
            service("second", json!({"selector": on_second, "type": "NodePort"}), Some(CLUSTER_NODE_PORT)),
            service(
                "direct",
                json!({"selector": on_second, "type": "NodePort", "externalTrafficPolicy": "Local"}),
                Some(LOCAL_NODE_PORT),
            ),
        ],
    )?;
    run_server(first, first)
}

pub fn check(hosts: &[Host; 3]) -> Result<()> {
    let [first, second, third] = hosts;
    run_server(first, second)?;
    run_server(first, third)?;
    let ip = |pod: &str| first.sh(&format!("kubectl get pod {pod} -o jsonpath='{{.status.podIP}}'"));
    let get = |from: &str, to: &str| format!("kubectl exec {from} -- timeout 3 wget -qO- http://{to}/cgi-bin/who");
    for (from, to) in [("first", "second"), ("second", "third"), ("third", "first")] {
        // The server sees the client's own address.
        let client = ip(from)?;
        first.prints(&get(from, &ip(to)?), &format!("{to} {client}"))?;
        first.prints(&format!("{} | cut -d' ' -f1", get(from, "second.default.svc.cluster.local")), "second")?;
        first.prints(&format!("{} | cut -d' ' -f1", get(from, "local")), from)?;
        first.prints(&format!("kubectl logs {from}"), &format!("serving on {from}"))?;
    }
    first.prints("kubectl exec third -- timeout 3 nc kubernetes.default.svc.cluster.local 443 -e true", "")?;
    third.prints("curl -s -m 3 --cacert data/pki/ca.crt https://10.96.0.1/livez", "ok")?;
    node_ports(hosts)?;
    let forward = "timeout 60 kubectl port-forward pod/third 8080:80 >/dev/null & trap 'kill $!' EXIT
                   curl -s --retry 30 --retry-connrefused --retry-delay 1 http://127.0.0.1:8080/cgi-bin/who";
    first.prints(forward, "third 127.0.0.1")?;
    scheduler_places_volumes_and_host_ports(first, third)?;
    first.prints("kubectl top nodes --no-headers | grep -vc unknown", "3")
}

fn node_ports([first, second, third]: &[Host; 3]) -> Result<()> {
    let get = |host: &Host, port: u16| format!("curl -sS -m 1 http://{}:{port}/cgi-bin/who", host.machine.address());
    third.prints(&format!("{} | cut -d' ' -f1", get(first, CLUSTER_NODE_PORT)), "second")?;
    third.prints(&get(second, LOCAL_NODE_PORT), &format!("second {}", third.machine.address()))?;
    third.fails(&get(first, LOCAL_NODE_PORT), "curl: (")
}

fn scheduler_places_volumes_and_host_ports(first: &Host, worker: &Host) -> Result<()> {
    let claim = json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": "data"},
        "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Mi"}}}});
    let writer = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "writer"}, "spec": {
        "nodeSelector": {"kubernetes.io/hostname": worker.machine.name()}, "restartPolicy": "Never",
        "volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": "data"}}],
        "containers": [{"name": "c", "image": IMAGE, "command": ["sh", "-c", "echo kept >/data/file"],
            "volumeMounts": [{"name": "data", "mountPath": "/data"}]}]}});
    let port = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "port"}, "spec": {
        "containers": [{"name": "c", "image": IMAGE, "ports": [{"containerPort": 80, "hostPort": 10256}]}]}});
    apply(first, &[claim, writer, port])?;
    worker.prints("cat data/volumes/*/file", "kept")?;
    first.prints("kubectl get pod port -o jsonpath='{.status.conditions[0].message}' | grep -c '3 node(s) didn.t have free ports'", "1")?;
    first.sh("kubectl delete --wait=false pod/writer pod/port pvc/data")?;
    worker.prints("ls data/volumes", "")?;
    first.prints("kubectl get pv -o name", "")
}

/// A node that is cut off keeps its pod, Services and DNS, also across a restart, and catches up afterwards.
pub fn survive_a_partition(first: &Host, worker: &mut Host) -> Result<()> {
    let name = worker.machine.name().to_owned();
    let server = "pgrep --oldest -f '^httpd -f'";
    let pid = worker.sh(server)?;
    let call = |service: &str| {
        format!(
            "nsenter --all --target {pid} /bin/timeout 3 /bin/wget -qO- http://{service}/cgi-bin/who | cut -d' ' -f1"
        )
    };
    worker.machine.disconnect()?;
    worker.stop()?;
    worker.start("join --foreground", "without the API server. The node")?;
    // Each query would pick another node's DNS server with a chance of two in three.
    let output = worker
        .sh(&format!("for i in 1 2 3 4 5; do {}; done | uniq", call("local").replace("timeout 3", "timeout 60")))?;
    ensure!(output == name, "{output}");
    apply(first, &[service("later", json!({"selector": {"node": "first"}}), None)])?;

    worker.machine.connect()?;
    worker.prints(&call("later"), "first")?;
    first.prints(&format!("kubectl exec {name} -- echo healed"), "healed")?;
    ensure!(worker.sh(server)? == pid, "the pod was restarted");
    Ok(())
}
