//! A cluster of two machines that gains IPv6 while its pods run. `net trace` and the bandwidth limits are checked on it too.

use anyhow::{Result, ensure};
use coracle_json::{Value, json};
use coracle_testkit::Lab;

use crate::networks::apply;
use crate::networks::host::{self, Host, IMAGE};

#[test]
fn a_running_cluster_gains_ipv6() -> Result<()> {
    let lab = Lab::new()?;
    let mut hosts = [Host::new(&lab, "a")?, Host::new(&lab, "b")?];
    let result = scenario(&mut hosts);
    host::with_logs(result, &hosts)
}

/// A web server on port 80 that responds with the pod's name.
pub fn server(name: &str, node: &str) -> Value {
    let command = ["sh", "-c", &format!("echo {name} >/tmp/index.html; exec httpd -f -h /tmp")];
    json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name, "labels": {"app": name}}, "spec": {
        "nodeName": node, "terminationGracePeriodSeconds": 0, "containers": [{"name": "web", "image": IMAGE, "command": command}]}})
}

pub fn service(name: &str) -> Value {
    json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": name},
        "spec": {"selector": {"app": name}, "ipFamilyPolicy": "PreferDualStack", "ports": [{"port": 80}]}})
}

/// Waits until a request from the pod gets this response.
pub fn gets(control_plane: &Host, pod: &str, address: &str, expected: &str) -> Result<()> {
    let get = format!("timeout 2 /bin/wget -qO- http://{address}/ || echo blocked");
    control_plane.prints(&format!("kubectl exec {pod} -- sh -c '{get}' 2>/dev/null"), expected)
}

fn scenario([a, b]: &mut [Host; 2]) -> Result<()> {
    a.sh("ip address add 2001:db8::a/64 dev eth0 nodad")?;
    b.sh("ip address add 2001:db8::b/64 dev eth0 nodad")?;
    let join = host::join_arguments(&a.start("init --foreground", "--discovery-token-ca-cert-hash")?)?;
    b.start(&format!("{join} --foreground"), "Ready after")?;
    a.load_image()?;
    b.load_image()?;
    apply(a, &[server("old", "b"), service("old")])?;
    a.prints("kubectl get pod old -o jsonpath='{.status.containerStatuses[0].ready}'", "true")?;

    a.stop()?;
    a.start("init --foreground --pod-network-cidr 10.244.0.0/16,fd00:1::/48", "Ready after")?;
    a.prints("kubectl get servicecidr kubernetes -o jsonpath='{.spec.cidrs[*]}'", "10.96.0.0/16 fd00:10:96::/112")?;
    a.prints("kubectl get node b -o jsonpath='{.spec.podCIDRs[*]}'", "10.244.1.0/24 fd00:1:0:1::/64")?;
    a.prints(
        "kubectl get configmap -n kube-system coracle-config -o jsonpath='{.data.clusterCIDRs}'",
        "10.244.0.0/16,fd00:1::/48",
    )?;
    b.stop()?;
    b.start("join --foreground", "Ready after")?;
    a.prints("kubectl get node b -o jsonpath='{.status.addresses[*].address}'", "192.0.2.12 2001:db8::b b")?;

    let mut web = server("web", "b");
    web["spec"]["containers"][0]["ports"] = json!([{"containerPort": 80, "hostPort": 8080}]);
    web["metadata"]["annotations"] =
        json!({"kubernetes.io/ingress-bandwidth": "10M", "kubernetes.io/egress-bandwidth": "20M"});
    let mut web_service = service("web");
    web_service["spec"]["clusterIP"] = json!("10.96.0.80");
    web_service["spec"]["clusterIPs"] = json!(["10.96.0.80", "fd00:10:96::80"]);
    apply(a, &[server("client", "a"), web, web_service])?;
    a.prints("kubectl get pod web -o jsonpath='{.status.podIPs[*].ip}'", "10.244.1.3 fd00:1:0:1::2")?;
    for address in
        ["10.244.1.3", "[fd00:1:0:1::2]", "10.96.0.80", "[fd00:10:96::80]", "[2001:db8::b]:8080", "192.0.2.12:8080"]
    {
        gets(a, "client", address, "web")?;
    }
    gets(a, "client", "old", "old")?;
    a.prints("dig +short @10.96.0.10 web.default.svc.cluster.local AAAA", "fd00:10:96::80")?;
    let rates = "{ tc qdisc; for name in $(ip netns list | cut -d' ' -f1); do tc -n $name qdisc; done; } | grep -o 'rate [^ ]*'";
    b.prints(rates, "rate 10Mbit\nrate 20Mbit")?;
    answers_health_checks_over_ipv6(a)?;
    admit_only_ipv6(a)?;

    b.stop()?;
    b.sh("coracle reset --keep-engine=false --data-dir data --yes")?;
    b.assert_untouched()
}

fn answers_health_checks_over_ipv6(a: &Host) -> Result<()> {
    let mut local = service("local");
    local["spec"] = json!({"type": "LoadBalancer", "externalTrafficPolicy": "Local", "healthCheckNodePort": 30099,
        "selector": {"app": "web"}, "ports": [{"port": 8081, "targetPort": 80}]});
    apply(a, &[local])?;
    for address in ["[2001:db8::b]:30099", "192.0.2.12:30099", "[2001:db8::b]:10256", "192.0.2.12:10256"] {
        a.prints(&format!("curl -gs -o /dev/null -w '%{{http_code}}' http://{address}/healthz"), "200")?;
    }
    a.sh("kubectl delete service local").map(drop)
}

/// The trace agrees with what happens to real connections.
fn admit_only_ipv6(a: &Host) -> Result<()> {
    let policy = json!({"apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy", "metadata": {"name": "ipv6"},
        "spec": {"podSelector": {"matchLabels": {"app": "web"}}, "ingress": [{"from": [{"ipBlock": {"cidr": "fd00:1::/64"}}]}]}});
    apply(a, &[policy])?;
    gets(a, "client", "10.96.0.80", "blocked")?;
    gets(a, "client", "[fd00:10:96::80]", "web")?;
    let trace = a.sh("! coracle net trace client svc/web:80 --data-dir data")?;
    let (ipv4, ipv6) = trace.split_once("\n\n").unwrap_or_default();
    ensure!(ipv4.contains("default/web at 10.96.0.80:80: chain service-"), "{trace}");
    ensure!(
        ipv4.ends_with("selected by ipv6, and no rule matches\nResult:   dropped on node b by the ingress policies"),
        "{trace}"
    );
    ensure!(ipv6.contains("fd00:1:0:1::/64 to node b through the vxlan tunnel (fd00:1:0:1::/64 via "), "{trace}");
    ensure!(ipv6.ends_with("Ingress:  allowed by ipv6\nResult:   delivered"), "{trace}");
    a.prints("coracle net trace old client:80 --data-dir data | tail -n 1", "Result:   delivered")?;
    for (rule, result) in [("blackhole", "dropped on node a by a routing rule"), ("table 7", "routes it to eth0")] {
        a.sh(&format!("ip route replace default dev eth0 table 7; ip rule add to 10.244.1.0/24 {rule} priority 7"))?;
        a.fails("coracle net trace client old:80 --data-dir data", result)?;
        a.sh("ip rule delete priority 7")?;
    }
    a.prints("coracle net trace client old:80 --data-dir data | tail -n 1", "Result:   delivered")?;
    a.fails("coracle net trace client svc/web:81 --data-dir data", "the Service has no such port")?;
    a.fails("coracle net trace client absent:80 --data-dir data", "there is no pod \"absent\"")
}
