//! NetworkPolicies between real pods on two machines, whose service proxies are in different modes.

use crate::cluster::host;

use anyhow::{Result, ensure};
use coracle_json::{Value, json};
use coracle_testkit::Lab;
use host::{Host, IMAGE};

const SERVE: &str = "hostname > /tmp/index.html; httpd -p 81 -h /tmp; exec httpd -f -p 80 -h /tmp";

#[test]
fn policies_hold_on_two_machines() -> Result<()> {
    let lab = Lab::new()?;
    let mut hosts = [Host::new(&lab, "first")?, Host::new(&lab, "second")?];
    let result = scenario(&mut hosts);
    host::with_logs(result, &hosts)
}

fn scenario([first, second]: &mut [Host; 2]) -> Result<()> {
    let init = format!("init --foreground --proxy-mode iptables --control-plane-endpoint {}", first.machine.address());
    let join = host::join_arguments(&first.start(&init, "--discovery-token-ca-cert-hash")?)?;
    second.start(&format!("{join} --foreground"), "Ready after")?;
    first.load_image()?;
    second.load_image()?;
    deploy(first)?;
    first.sh("iptables -t nat -S KUBE-SERVICES")?;
    ensure!(!second.sh("nft list tables")?.contains("policy"), "there are rules without a policy");
    deny_all(first, second)?;
    allow_ingress(first, second)?;
    restrict_egress(first)?;

    let web = pod_ip(first, "web")?;
    second.stop()?;
    expect(first, "far", &[(&format!("{web}:80"), "web"), (&format!("{web}:81"), "-")])?;
    second.sh("coracle reset --keep-engine=false --data-dir data --yes")?;
    second.assert_untouched()
}

fn apply(host: &Host, objects: &[Value]) -> Result<()> {
    let list = json!({"apiVersion": "v1", "kind": "List", "items": objects});
    std::fs::write(host.machine.dir().join("objects.json"), list.to_string())?;
    host.sh("kubectl apply --warnings-as-errors -f objects.json").map(drop)
}

fn pod(name: &str, node: &str, script: &str) -> Value {
    let container = json!({"name": "main", "image": IMAGE, "command": ["sh", "-c", script]});
    json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name, "labels": {"app": name}},
        "spec": {"nodeName": node, "terminationGracePeriodSeconds": 0, "containers": [container]}})
}

fn policy(name: &str, spec: Value) -> Value {
    json!({"apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy", "metadata": {"name": name}, "spec": spec})
}

fn app(name: &str) -> Value {
    json!({"matchLabels": {"app": name}})
}

fn pod_ip(host: &Host, name: &str) -> Result<String> {
    host.sh(&format!("kubectl get pod {name} -o jsonpath='{{.status.podIP}}'"))
}

/// A script that prints the name of the pod behind each target, or `-`.
fn fetch(targets: &[(&str, &str)]) -> (String, String) {
    let fetch = |(target, _): &(&str, &str)| format!("$(timeout 1 busybox wget -qO- {target} 2>/dev/null || echo -)");
    let (calls, names): (Vec<String>, Vec<&str>) = targets.iter().map(|target| (fetch(target), target.1)).unzip();
    (format!("echo {}", calls.join(" ")), names.join(" "))
}

fn expect(host: &Host, client: &str, targets: &[(&str, &str)]) -> Result<()> {
    let (script, names) = fetch(targets);
    host.prints(&format!("kubectl exec {client} -- sh -c '{script}'"), &names)
}

fn expect_from_host(host: &Host, targets: &[(&str, &str)]) -> Result<()> {
    let (script, names) = fetch(targets);
    host.prints(&script, &names)
}

/// `web` and `near` are on the second machine, `far` on the first.
fn deploy(first: &Host) -> Result<()> {
    let mut web = pod("web", "second", SERVE);
    web["spec"]["containers"][0]["ports"] = json!([{"name": "http", "containerPort": 80, "hostPort": 8080}]);
    let service = json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": "web"},
        "spec": {"selector": {"app": "web"}, "ports": [{"port": 8000, "targetPort": "http"}]}});
    first.prints("kubectl get serviceaccount default -o name", "serviceaccount/default")?;
    apply(first, &[web, service, pod("near", "second", SERVE), pod("far", "first", SERVE)])?;
    first.sh("kubectl wait --for condition=Ready pods --all --timeout 180s")?;
    ["near", "far"].iter().try_for_each(|client| expect(first, client, &[("web:8000", "web")]))
}

fn deny_all(first: &Host, second: &Host) -> Result<()> {
    let web = format!("{}:80", pod_ip(first, "web")?);
    let host_port = format!("{}:8080", second.machine.address());
    expect_from_host(first, &[(&host_port, "web")])?;
    // The pod tries to connect as its first act, and is ready only if the node's probe gets through.
    let mut new = pod("new", "second", &format!("{}; {SERVE}", fetch(&[(&web, "")]).0));
    new["spec"]["containers"][0]["readinessProbe"] = json!({"httpGet": {"port": 80}, "periodSeconds": 1});
    let no_egress = policy("new", json!({"podSelector": app("new"), "policyTypes": ["Egress"]}));
    apply(first, &[no_egress, new])?;
    first.prints("kubectl logs new", "-")?;
    apply(first, &[policy("deny-all", json!({"podSelector": {}}))])?;
    expect(first, "near", &[(&web, "-"), ("web:8000", "-")])?;
    expect(first, "far", &[(&web, "-")])?;
    expect_from_host(first, &[(&host_port, "-")])?;
    expect_from_host(second, &[(&web, "web")])?;
    expect(first, "web", &[("web.default:8000", "web"), (&host_port, "web")])?;
    first.sh("kubectl wait --for condition=Ready pod/new --timeout 180s").map(drop)
}

fn allow_ingress(first: &Host, second: &Host) -> Result<()> {
    let web = pod_ip(first, "web")?;
    let from = json!([{"namespaceSelector": {"matchLabels": {"team": "a"}}, "podSelector": app("far")},
        {"ipBlock": {"cidr": "192.0.2.0/24", "except": ["192.0.2.128/25"]}}]);
    let spec = json!({"podSelector": app("web"), "ingress": [{"from": from, "ports": [{"port": "http"}]}]});
    apply(first, &[policy("web", spec)])?;
    expect_from_host(first, &[(&format!("{}:8080", second.machine.address()), "web")])?;
    expect(first, "far", &[("web:8000", "-")])?;
    first.sh("kubectl label namespace default team=a")?;
    expect(first, "far", &[("web:8000", "web"), (&format!("{web}:81"), "-")])?;
    expect(first, "near", &[("web:8000", "-")])
}

fn restrict_egress(first: &Host) -> Result<()> {
    let to_web = json!({"to": [{"podSelector": app("web")}], "ports": [{"port": 80, "endPort": 90}]});
    let egress = |rules: &[&Value]| policy("far", json!({"podSelector": app("far"), "egress": rules}));
    apply(first, &[egress(&[&to_web])])?;
    let cluster_ip = first.sh("kubectl get service web -o jsonpath='{.spec.clusterIP}'")?;
    expect(first, "far", &[("web:8000", "-"), (&format!("{cluster_ip}:8000"), "web")])?;
    let to_dns = json!({"to": [{"namespaceSelector": {}, "podSelector": {"matchLabels": {"k8s-app": "kube-dns"}}}]});
    apply(first, &[egress(&[&to_web, &to_dns])])?;
    expect(first, "far", &[("web:8000", "web"); 4])?;
    first.sh(&format!(
        "kubectl -n kube-system create configmap kube-dns --from-literal 'hosts={cluster_ip} web.test'"
    ))?;
    expect(first, "far", &[("web.test:8000", "web"); 8])
}
