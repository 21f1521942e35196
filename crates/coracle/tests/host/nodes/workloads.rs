//! Pods across the nodes.

use anyhow::{Result, ensure};
use coracle_json::{Value, json};

use crate::nodes::cluster::{Cluster, IMAGE};

/// Responds with its image's version and the client's address. As PID 1 it ignores SIGTERM, and so serves to the end of
/// its grace period.
const SERVER: &str = r#"mkdir -p /www/cgi-bin; cd /www
printf '#!/bin/sh\necho; echo $(cat /version 2>/dev/null || echo 1) $REMOTE_ADDR\n' >cgi-bin/who; chmod +x cgi-bin/who
exec httpd -f -p 0.0.0.0:80"#;
/// Calls the Service from when it first responds until `/tmp/stop` exists, and records each result.
const CLIENT: &str = r#"get() { timeout 60 wget -qO- http://web/cgi-bin/who; }
until get; do sleep 0.1; done
for i in $(seq 20000); do [ -e /tmp/stop ] && break; { get || echo failed; } >>/tmp/results 2>&1; sleep 0.05; done
touch /tmp/done"#;

fn server() -> Value {
    json!({"name": "web", "image": IMAGE, "imagePullPolicy": "Never", "command": ["sh", "-c", SERVER],
        "readinessProbe": {"tcpSocket": {"port": 80}, "periodSeconds": 1, "timeoutSeconds": 30}})
}

fn deployment(name: &str, replicas: u32, mut pod: Value) -> Value {
    pod["containers"] = json!([server()]);
    json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": name}, "spec": {
        "replicas": replicas, "selector": {"matchLabels": {"app": name}},
        "strategy": {"rollingUpdate": {"maxSurge": 1, "maxUnavailable": 0}},
        "template": {"metadata": {"labels": {"app": name}}, "spec": pod}}})
}

/// Runs a server on each node, in a pod with the node's name.
pub fn run_servers(cluster: &Cluster<'_>, nodes: &[&str]) -> Result<()> {
    let pod = |node: &&str| {
        json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": node},
            "spec": {"nodeSelector": {"kubernetes.io/hostname": node}, "containers": [server()]}})
    };
    cluster.apply(&nodes.iter().map(pod).collect::<Vec<_>>())?;
    let is_ready = |node| format!("kubectl get pod {node} -o jsonpath='{{.status.containerStatuses[0].ready}}'");
    nodes.iter().try_for_each(|node| cluster.prints(&is_ready(node), "true"))
}

/// Each pod calls the next, which sees the caller's own address.
pub fn reach_each_other(cluster: &Cluster<'_>, pods: &[&str]) -> Result<()> {
    let ip = |pod: &str| format!("$(kubectl get pod {pod} -o jsonpath='{{.status.podIP}}')");
    for (from, to) in pods.iter().zip(pods.iter().cycle().skip(1)) {
        let call = format!("kubectl exec {from} -- timeout 5 wget -qO- http://{}/cgi-bin/who", ip(to));
        cluster.prints(&format!("{call} | sed \"s/ {}$/ caller/\"", ip(from)), "1 caller")?;
    }
    Ok(())
}

/// Updates a Deployment to an image that is built on the first node, while a pod on another node calls it.
pub fn update_under_load(cluster: &Cluster<'_>) -> Result<()> {
    let spread = json!({"maxSkew": 1, "topologyKey": "kubernetes.io/hostname", "whenUnsatisfiable": "DoNotSchedule",
        "labelSelector": {"matchLabels": {"app": "web"}}, "matchLabelKeys": ["pod-template-hash"]});
    let pod = json!({"terminationGracePeriodSeconds": 10, "topologySpreadConstraints": [spread]});
    let service = json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": "web"},
        "spec": {"selector": {"app": "web"}, "ports": [{"port": 80}]}});
    cluster.apply(&[deployment("web", 3, pod), service])?;
    cluster.sh(&format!(
        "mkdir context; echo 2 >context/version; printf 'FROM {IMAGE}\\nCOPY version /\\n' >context/Dockerfile
         coracle build -t images.test/web:2 context"
    ))?;
    cluster.prints("kubectl get deployment web -o jsonpath='{.status.availableReplicas}'", "3")?;
    cluster.sh(&format!(
        "kubectl exec -i node-2 -- sh -c 'cat >/tmp/client; sh /tmp/client >/dev/null 2>&1 &' <<'END'\n{CLIENT}\nEND"
    ))?;
    cluster.prints("kubectl exec node-2 -- test -s /tmp/results", "")?;

    cluster.sh("kubectl set image deployment/web web=images.test/web:2")?;
    let each = "{.spec.nodeName} {.spec.containers[0].image} {.status.containerStatuses[0].ready}";
    let pods = format!(r#"kubectl get pods -l app=web -o jsonpath='{{range .items[*]}}{each}{{"\n"}}{{end}}' | sort"#);
    let updated = ["first", "node-2", "node-3"].map(|node| format!("{node} images.test/web:2 true"));
    cluster.prints(&pods, &updated.join("\n"))?;
    cluster.prints("kubectl exec node-2 -- sh -c 'tail -n 1 /tmp/results | cut -c1'", "2")?;
    cluster.prints("kubectl exec node-2 -- sh -c 'touch /tmp/stop; test -e /tmp/done'", "")?;
    let results = cluster.sh("kubectl exec node-2 -- cat /tmp/results | sed -E 's/^([12]) [0-9.]+$/\\1/' | sort -u")?;
    ensure!(results == "1\n2", "requests were lost:\n{results}");
    cluster.sh("kubectl delete --wait=false deployment web").map(drop)
}

/// Stops `node-3` under a pod that can move to `node-2`.
pub fn fail_over(cluster: &Cluster<'_>) -> Result<()> {
    let toleration = json!({"key": "node.kubernetes.io/unreachable", "operator": "Exists", "effect": "NoExecute",
        "tolerationSeconds": 1});
    cluster.sh("kubectl label node node-3 role=moving")?;
    cluster.apply(&[deployment(
        "moving",
        1,
        json!({"nodeSelector": {"role": "moving"}, "tolerations": [toleration]}),
    )])?;
    let ready_on =
        "kubectl get pods -l app=moving --no-headers -o wide | awk '$2 == \"1/1\" && $3 == \"Running\" { print $7 }'";
    cluster.prints(ready_on, "node-3")?;
    cluster.sh("kubectl label node node-2 role=moving; coracle node stop --now node-3")?;
    cluster.prints("coracle node ls | awk 'NR > 1 { print $1, $2 }'", "node-2 Running\nnode-3 Stopped")?;
    cluster.has_nodes("first=True node-2=True node-3=Unknown")?;
    let taints = r#"kubectl get node node-3 -o jsonpath='{.spec.taints[?(@.effect=="NoExecute")].key}'"#;
    cluster.prints(taints, "node.kubernetes.io/unreachable")?;
    cluster.prints(ready_on, "node-2")
}
