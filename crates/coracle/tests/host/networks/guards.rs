//! What a namespace's objects and pods cannot take of two nodes, and what happens to traffic when one of them dies.

use anyhow::{Result, ensure};
use coracle_json::{Value, json};
use coracle_testkit::Lab;

use super::{apply, reaches, run_server};
use crate::cluster::host::{self, Host};

const CURL: &str = "curl -fsS --noproxy '*' -m 2";
/// Rejects by default, and opens the ports of the API, the kubelet, the tunnel and the Ingress to the nodes' network.
const FIREWALL: &str = "nft 'table inet site { chain input { type filter hook input priority 0;
    ct state established,related accept; iif lo accept; iif eth0 th dport { 80, 6443, 8472, 10250 } accept; reject; }; }'";

#[test]
fn the_host_and_the_cluster_keep_their_traffic() -> Result<()> {
    let lab = Lab::new()?;
    let mut hosts = [Host::new(&lab, "a")?, Host::new(&lab, "b")?];
    let result = scenario(&mut hosts, &Host::new(&lab, "client")?);
    host::with_logs(result, &hosts)
}

fn scenario([a, b]: &mut [Host; 2], client: &Host) -> Result<()> {
    a.sh(FIREWALL)?;
    b.sh(FIREWALL)?;
    let init = "init --foreground --node-monitor-grace-period 1h --control-plane-endpoint 192.0.2.11";
    let join = host::join_arguments(&a.start(init, "--discovery-token-ca-cert-hash")?)? + " --foreground";
    b.start(&join, "Ready after")?;
    run_server(a, a)?;
    run_server(a, b)?;
    // By name, so through the firewall to DNS.
    reaches(a, "a", "b")?;
    a.sh("echo host >index.html")?;
    let _database = a.machine.spawn("httpd", a.machine.command("busybox").args(["httpd", "-f", "-p", "5432"]))?;
    a.prints(&format!("{CURL} 192.0.2.11:5432"), "host")?;
    for (pod, address) in [("a", "192.0.2.11"), ("a", "10.244.0.1"), ("b", "10.244.0.1")] {
        a.fails(&format!("kubectl exec {pod} -- timeout 20 wget -qO- {address}:5432"), "refused")?;
    }
    external_ips_spare_the_cluster(a, b)?;
    policies_hold_on_both_nodes(a, client)?;
    a_dead_node_gets_no_traffic(a, b)
}

fn service(name: &str, ports: &[u16], mut spec: Value) -> Value {
    spec["ports"] =
        ports.iter().map(|port| json!({"name": format!("p{port}"), "port": port, "targetPort": 80})).collect();
    json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": name}, "spec": spec})
}

fn external_ips_spare_the_cluster(a: &Host, b: &Host) -> Result<()> {
    let spec = json!({"selector": {"node": "b"}, "externalIPs": ["192.0.2.11", "203.0.113.250"]});
    apply(a, &[service("greedy", &[5432, 6443, 8000], spec)])?;
    for host in [a, b] {
        host.prints(&format!("{CURL} 192.0.2.11:8000/cgi-bin/who 203.0.113.250:5432/cgi-bin/who | cut -c1"), "b\nb")?;
        host.prints(&format!("{CURL} -k https://192.0.2.11:6443/livez"), "ok")?;
    }
    a.prints(&format!("{CURL} 192.0.2.11:5432"), "host")?;
    let events = "kubectl get events --field-selector reason=AddressWithheld";
    a.prints(&format!("{events} | grep -q 'node a: 192.0.2.11:5432/tcp is used by the host'"), "")?;
    a.sh("kubectl delete service greedy").map(drop)
}

fn policies_hold_on_both_nodes(a: &Host, client: &Host) -> Result<()> {
    apply(a, &[service("front", &[8080], json!({"type": "LoadBalancer", "selector": {"node": "b"}}))])?;
    a.sh("kubectl create ingress web --rule 'web.test/*=b:80'")?;
    let all_ways = format!(
        "for to in 192.0.2.11 192.0.2.12 192.0.2.11:8080 192.0.2.12:8080; do
           ({CURL} -H 'Host: web.test' $to/cgi-bin/who 2>/dev/null || echo -) | cut -c1 &
         done | tr -d '\\n'"
    );
    client.prints(&all_ways, "bbbb")?;
    let ingress = json!({"namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": "kube-system"}},
        "podSelector": {"matchLabels": {"app.kubernetes.io/name": "coracle-ingress"}}});
    for (rules, expected) in [(json!([]), "----"), (json!([{"from": [ingress]}]), "bbbb")] {
        let spec = json!({"podSelector": {}, "policyTypes": ["Ingress"], "ingress": rules});
        apply(
            a,
            &[
                json!({"apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy", "metadata": {"name": "p"}, "spec": spec}),
            ],
        )?;
        client.prints(&all_ways, expected)?;
        // As the kubelet's probes do.
        a.prints(&format!("{CURL} $(kubectl get pod a -o jsonpath='{{.status.podIP}}')/cgi-bin/who | cut -c1"), "a")?;
    }
    an_external_name_passes_no_policy(a, client)
}

/// The policy `p` admits the proxy. Both nodes translate the address to the pod `b`, whose Service must be shared.
fn an_external_name_passes_no_policy(a: &Host, client: &Host) -> Result<()> {
    apply(a, &[service("side", &[8001], json!({"selector": {"node": "b"}, "externalIPs": ["203.0.113.251"]}))])?;
    a.sh("kubectl annotate service side coracle.local/share-with=other")?;
    a.sh("kubectl create namespace other && kubectl -n other create service externalname side --external-name 203.0.113.251 &&
          kubectl -n other create ingress side --rule 'side.test/*=side:8001' --annotation nginx.ingress.kubernetes.io/proxy-connect-timeout=1")?;
    let statuses = "for to in 192.0.2.11 192.0.2.12; do
          curl -s --noproxy '*' -m 60 -o /dev/null -w '%{http_code}' -H 'Host: side.test' $to/cgi-bin/who &
        done | cat";
    client.prints(statuses, "502502")?;
    a.sh("kubectl delete networkpolicy p")?;
    client.prints(statuses, "200200")?;
    a.sh("kubectl annotate service side coracle.local/share-with-")?;
    client.prints(statuses, "502502")
}

fn a_dead_node_gets_no_traffic(a: &Host, b: &mut Host) -> Result<()> {
    apply(a, &[service("both", &[80], json!({"clusterIP": "10.96.0.80", "selector": {"app": "web"}}))])?;
    a.sh("kubectl label pod a b app=web; kubectl create ingress both --rule 'both.test/*=both:80'")?;
    let served_by = |expected: &str| {
        ["10.96.0.80", "192.0.2.11"].into_iter().try_for_each(|to| {
            let urls = vec![format!("{to}/cgi-bin/who"); 16].join(" ");
            let get = format!("{CURL} --fail-early -H 'Host: both.test' -H 'Connection: close' {urls} >replies");
            a.prints(&format!("{get} && cut -c1 replies | sort -u | tr -d '\\n'"), expected)
        })
    };
    served_by("ab")?;
    b.stop()?;
    served_by("ab")?;
    b.machine.disconnect()?;
    served_by("a")?;
    let ready =
        a.sh("kubectl get endpointslices -l kubernetes.io/service-name=both -o jsonpath='{..conditions.ready}'")?;
    ensure!(ready == "true true", "the control plane has changed the endpoints: {ready}");
    b.machine.connect()?;
    served_by("ab")
}
