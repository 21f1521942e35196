//! An Ingress with TLS on two machines, called through the worker.

mod acme;
pub mod gateway;
mod hung;
mod nginx;
mod restart;
mod tenants;

use crate::cluster::host;

use anyhow::{Result, ensure};
use coracle_json::json;
use coracle_testkit::Lab;
use host::{Host, IMAGE};

/// Where `scripts/setup` unpacks nginx and pebble.
const PEERS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../target/edge/usr");
const PYTHON: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../target/python/bin/python");
const SCRIPTS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/host/ingress");
const LISTENERS: &str = "ss -Hltn 'sport = :80 or sport = :443' | wc -l";
const ADDRESSES: &str = "kubectl get ingress web -o jsonpath='{.status.loadBalancer.ingress[*].ip}'";
const ROLES: &str = "kubectl get roles,rolebindings -o name";

#[test]
fn serves_an_ingress_on_two_machines() -> Result<()> {
    let lab = Lab::new()?;
    let mut hosts = [Host::new(&lab, "first")?, Host::new(&lab, "second")?];
    let result = scenario(&mut hosts);
    host::with_logs(result, &hosts)
}

fn scenario([first, second]: &mut [Host; 2]) -> Result<()> {
    let init = format!("init --foreground --control-plane-endpoint {}", first.machine.address());
    let join = host::join_arguments(&first.start(&init, "--discovery-token-ca-cert-hash")?)?;
    second.start(&format!("{join} --foreground"), "Ready after")?;
    first.load_image()?;
    second.load_image()?;
    first.prints("kubectl get ingressclass -o name", "ingressclass.networking.k8s.io/coracle")?;
    ensure!(second.sh(LISTENERS)? == "0", "a port is taken without an Ingress");

    let mut other =
        second.machine.spawn("httpd", second.machine.command("busybox").args(["httpd", "-f", "-p", "80"]))?;
    second.prints(LISTENERS, "1")?;
    deploy(first)?;
    wait_for_event(first, "node second cannot listen on port 80")?;
    // Only an Ingress with TLS has a port there.
    first.sh("kubectl create ingress plain --rule 'plain.test/*=web:80'")?;
    first.prints(&ADDRESSES.replace("web", "plain"), &first.machine.address().to_string())?;
    other.stop("TERM")?;
    let worker = second.machine.address();
    let curl = format!("curl -sS -m 60 --noproxy '*' --resolve web.test:80:{worker} --resolve web.test:443:{worker}");
    first.prints(&format!("{curl} http://web.test"), "one")?;
    first.prints(ADDRESSES, &format!("{} {worker}", first.machine.address()))?;

    first.prints(&ADDRESSES.replace("web", "plain"), &format!("{} {worker}", first.machine.address()))?;
    first.sh("kubectl delete ingress plain")?;

    let https = format!("{curl} --cacert tls.crt https://web.test");
    replace_certificates(first, &https)?;
    roll(first, &https)?;
    tenants::check(first, second)?;
    gateway::check(first, second)?;

    first.stop()?;
    first.start(&format!("{init} --disable ingress"), "Ready after")?;
    second.prints(LISTENERS, "0")?;
    first.prints(&format!("{ADDRESSES} && {ROLES} && kubectl get ingressclass -o name && {LISTENERS}"), "0")
}

fn wait_for_event(host: &Host, message: &str) -> Result<()> {
    host.prints(&format!("kubectl get events | grep -q '{message}'"), "")
}

fn deploy(first: &Host) -> Result<()> {
    let container = json!({"name": "main", "image": IMAGE, "env": [{"name": "TEXT", "value": "one"}],
        "command": ["sh", "-c", "echo $TEXT > /tmp/index.html; exec httpd -f -p 8080 -h /tmp"],
        "readinessProbe": {"httpGet": {"port": 8080}, "periodSeconds": 1, "timeoutSeconds": 30}});
    let metadata = json!({"name": "web"});
    let labels = json!({"app": "web"});
    let path =
        json!({"path": "/", "pathType": "Prefix", "backend": {"service": {"name": "web", "port": {"number": 80}}}});
    let list = json!({"apiVersion": "v1", "kind": "List", "items": [
        {"apiVersion": "apps/v1", "kind": "Deployment", "metadata": metadata, "spec": {"replicas": 2,
            "selector": {"matchLabels": labels}, "template": {"metadata": {"labels": labels},
            "spec": {"terminationGracePeriodSeconds": 3, "containers": [container]}}}},
        {"apiVersion": "v1", "kind": "Service", "metadata": metadata,
            "spec": {"selector": labels, "ports": [{"port": 80, "targetPort": 8080}]}},
        {"apiVersion": "networking.k8s.io/v1", "kind": "Ingress", "metadata": metadata, "spec": {
            "tls": [{"hosts": ["web.test"], "secretName": "web"}], "rules": [{"host": "web.test", "http": {"paths": [path]}}]}},
    ]});
    std::fs::write(first.machine.dir().join("objects.json"), list.to_string())?;
    first.sh("kubectl apply -f objects.json && kubectl rollout status deployment/web --timeout 180s").map(drop)
}

fn replace_certificates(first: &Host, https: &str) -> Result<()> {
    wait_for_event(first, "Secret web: not found")?;
    for _ in 0..2 {
        first.sh("openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=web.test \
                      -addext subjectAltName=DNS:web.test -keyout tls.key -out tls.crt 2>&1 &&
                  kubectl create secret tls web --cert tls.crt --key tls.key --dry-run=client -o json | kubectl apply -f -")?;
        first.prints(https, "one")?;
    }
    // The last valid certificate stays in use.
    first.sh(r#"kubectl patch secret web -p '{"stringData": {"tls.key": "broken"}}'"#)?;
    wait_for_event(first, "tls.key is missing or not valid")?;
    for (secret, allowed) in [("secret/web", "yes"), ("secret/other", "no"), ("secrets", "no")] {
        let check = format!("kubectl auth can-i list {secret} --as system:node:second --as-group system:nodes");
        first.prints(&format!("{check} | cut -d' ' -f1 || true"), allowed)?;
    }
    Ok(())
}

/// Sends requests until the old pods are gone.
fn roll(first: &Host, https: &str) -> Result<()> {
    let responses = first.sh(&format!(
        "old=$(kubectl get pods -o name)
         (kubectl set env deployment/web TEXT=two; kubectl wait --for delete $old --timeout 180s || true; touch rolled) >/dev/null &
         for i in $(seq 5000); do {https} 2>&1 || true; if [ -e rolled ]; then break; fi; sleep 0.05; done; wait"
    ))?;
    let failures: Vec<&str> = responses.lines().filter(|line| !["one", "two"].contains(line)).collect();
    ensure!(failures.is_empty() && responses.ends_with("two"), "requests failed during the update: {failures:?}");
    Ok(())
}
