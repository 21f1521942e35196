//! LoadBalancer Services and the cloud controller manager, seen from a client on another machine.

mod cloud;
use crate::cluster::host;
mod provider;

use anyhow::{Result, ensure};
use coracle_json::{Value, json};
use coracle_testkit::Lab;
use host::{Host, IMAGE};

const CURL: &str = "curl -sS --noproxy '*' --connect-timeout 2 -m 30";
/// Prints the pod's node and the client's address.
const SERVER: &str = r#"mkdir -p /tmp/cgi-bin; cd /tmp; echo hello >index.html
    printf '#!/bin/sh\necho; echo %s $REMOTE_ADDR\n' $NODE >cgi-bin/who; chmod +x cgi-bin/who; exec httpd -f -p 0.0.0.0:8080"#;
const FIRST_OF_RANGE: &str = "192.0.2.200";
const HOLDS: &str = "ip -brief address | grep -c 192.0.2.20[01]/ || true";

#[test]
fn serves_load_balancers_on_three_machines() -> Result<()> {
    let lab = Lab::new()?;
    let mut hosts = [Host::new(&lab, "first")?, Host::new(&lab, "second")?, Host::new(&lab, "third")?];
    let result = scenario(&mut hosts, &Host::new(&lab, "client")?);
    host::with_logs(result, &hosts)
}

fn scenario([first, second, third]: &mut [Host; 3], client: &Host) -> Result<()> {
    let init = format!(
        "init --foreground --node-monitor-grace-period 1h --control-plane-endpoint {}",
        first.machine.address()
    );
    let join = host::join_arguments(&first.start(&init, "--discovery-token-ca-cert-hash")?)?;
    first.load_image()?;
    for worker in [&mut *second, &mut *third] {
        worker.start(&format!("{join} --foreground"), "Ready after")?;
        worker.load_image()?;
    }
    deploy(first)?;
    node_addresses(first, second, client)?;
    ingress_and_load_balancer_keep_their_ports(first, client)?;
    another_controller_is_left_alone(first)?;

    first.stop()?;
    first.start(&format!("{init} --load-balancer-range {FIRST_OF_RANGE}-192.0.2.201"), "Ready after")?;
    addresses_of_a_range(first, client)?;
    crate::ingress::gateway::check_own_address(first, client, "192.0.2.201", 8080)?;
    let survivor = fail_over(first, [second, third], client)?;

    first.start(&format!("{init} --disable load-balancer"), "Ready after")?;
    let traces = "{.items[*].status.loadBalancer.ingress}{.items[*].status.conditions}{.items[*].metadata.finalizers}";
    first.prints(&format!("kubectl get services -o jsonpath='{traces}'"), "")?;
    survivor.prints(&format!("{HOLDS}; nft list tables | grep load-balancer || true"), "0")
}

fn apply(host: &Host, object: &Value) -> Result<()> {
    std::fs::write(host.machine.dir().join("object.json"), object.to_string())?;
    host.sh("kubectl apply -f object.json").map(drop)
}

fn deploy(host: &Host) -> Result<()> {
    let node = json!({"name": "NODE", "valueFrom": {"fieldRef": {"fieldPath": "spec.nodeName"}}});
    let container = json!({"name": "main", "image": IMAGE, "env": [node], "command": ["sh", "-c", SERVER]});
    let labels = json!({"app": "web"});
    let pod = json!({"metadata": {"labels": labels}, "spec": {"containers": [container],
        "tolerations": [{"key": "node-role.kubernetes.io/control-plane", "operator": "Exists"}]}});
    let spec = json!({"selector": {"matchLabels": labels}, "template": pod});
    apply(host, &json!({"apiVersion": "apps/v1", "kind": "DaemonSet", "metadata": {"name": "web"}, "spec": spec}))
}

fn expose(host: &Host, name: &str, port: u16, mut spec: Value) -> Result<()> {
    (spec["type"], spec["selector"]) = ("LoadBalancer".into(), json!({"app": "web"}));
    spec["ports"] = json!([{"port": port, "targetPort": 8080}]);
    apply(host, &json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": name}, "spec": spec}))
}

fn has_addresses(host: &Host, service: &str, addresses: &str) -> Result<()> {
    let get = format!("kubectl get service {service} -o jsonpath='{{.status.loadBalancer.ingress[*].ip}}'");
    host.prints(&get, addresses)
}

fn has_event(host: &Host, name: &str, text: &str) -> Result<()> {
    host.prints(
        &format!("kubectl get events --field-selector involvedObject.name={name} | grep '{text}' >/dev/null"),
        "",
    )
}

fn node_addresses(first: &Host, second: &Host, client: &Host) -> Result<()> {
    second.sh("echo host >index.html")?;
    let mut listener =
        second.machine.spawn("httpd", second.machine.command("busybox").args(["httpd", "-f", "-p", "8080"]))?;
    client.prints(&format!("{CURL} 192.0.2.12:8080"), "host")?;
    expose(first, "front", 8080, json!({}))?;
    has_addresses(first, "front", "192.0.2.11 192.0.2.13")?;
    has_event(first, "front", "port tcp/8080 of node second is used by a program")?;
    client.prints(&format!("{CURL} 192.0.2.11:8080 192.0.2.12:8080 192.0.2.13:8080"), "hello\nhost\nhello")?;
    listener.stop("TERM")?;

    expose(first, "same", 8080, json!({}))?;
    has_event(first, "same", "port tcp/8080 is used by Service default/front")?;
    expose(first, "api", 6443, json!({}))?;
    has_addresses(first, "api", "192.0.2.12 192.0.2.13")?;
    expose(first, "kubelet", 10250, json!({}))?;
    has_event(first, "kubelet", "port tcp/10250 of node third is used by .* kubelet")?;
    has_addresses(first, "kubelet", "")?;
    first.sh("kubectl delete service same api kubelet --timeout 180s")?;
    client.prints(&format!("{CURL} 192.0.2.12:8080"), "hello")
}

fn ingress_and_load_balancer_keep_their_ports(first: &Host, client: &Host) -> Result<()> {
    expose(first, "early", 80, json!({"loadBalancerIP": "192.0.2.11"}))?;
    has_addresses(first, "early", "192.0.2.11")?;
    client.prints(&format!("{CURL} 192.0.2.11"), "hello")?;
    let certificate = client.machine.dir().join("tls.crt");
    first.sh(&format!(
        "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=web.test \
             -addext subjectAltName=DNS:web.test -keyout tls.key -out {0} 2>&1
         kubectl create secret tls web --cert {0} --key tls.key
         kubectl create ingress web --rule 'web.test/*=front:8080,tls=web'",
        certificate.display()
    ))?;
    has_event(first, "web", "node first cannot listen on port 80 .* Service default/early has it")?;
    client.prints(&through_ingress(first), "hello")?;
    expose(first, "late", 443, json!({"loadBalancerIP": "192.0.2.11"}))?;
    has_event(first, "late", "port tcp/443 of node first is used by .* Ingress")?;
    first.sh("kubectl delete service early --timeout 180s").map(drop)
}

fn through_ingress(node: &Host) -> String {
    format!("{CURL} --cacert tls.crt --resolve web.test:443:{} https://web.test", node.machine.address())
}

fn another_controller_is_left_alone(first: &Host) -> Result<()> {
    let status = r#"{"status": {"loadBalancer": {"ingress": [{"ip": "198.51.100.1"}]}}}"#;
    first.sh(&format!("kubectl patch service late --subresource status --type merge -p '{status}'"))?;
    first.prints("kubectl get service late -o jsonpath='{.metadata.finalizers}{.status.conditions}'", "")?;
    expose(first, "new", 81, json!({}))?;
    has_event(first, "new", "left to the controller that serves default/late")?;
    expose(first, "other", 82, json!({"loadBalancerClass": "example.com/other"}))?;
    expose(first, "chosen", 83, json!({"loadBalancerClass": "coracle.local/load-balancer"}))?;
    has_addresses(first, "chosen", "192.0.2.11 192.0.2.12 192.0.2.13")?;
    for (service, addresses) in [("late", "198.51.100.1"), ("new", ""), ("other", "")] {
        has_addresses(first, service, addresses)?;
    }
    first.sh("kubectl delete service new other chosen late --timeout 180s").map(drop)
}

fn addresses_of_a_range(first: &Host, client: &Host) -> Result<()> {
    has_addresses(first, "front", FIRST_OF_RANGE)?;
    client.prints(&format!("{CURL} {FIRST_OF_RANGE}:8080"), "hello")?;
    expose(first, "same", 8080, json!({"loadBalancerSourceRanges": ["192.0.2.14/32"]}))?;
    client.prints(&format!("{CURL} 192.0.2.201:8080"), "hello")?;
    client.sh("ip address add 192.0.2.99/24 dev eth0")?;
    client.fails(&format!("{CURL} --interface 192.0.2.99 192.0.2.201:8080"), "(28)")?;
    // The kubelet listens on every address of the node that holds this one.
    client.fails(&format!("{CURL} {FIRST_OF_RANGE}:10250"), "(7)")?;
    expose(first, "more", 8080, json!({}))?;
    has_event(first, "more", "RangeExhausted")?;
    first.sh("kubectl delete service same --timeout 180s")?;
    has_addresses(first, "more", "192.0.2.201")?;

    // Without its former address, the Service that comes back first would get the first of the range.
    first.sh("kubectl delete service front more --timeout 180s; coracle undo service/more")?;
    has_addresses(first, "more", "192.0.2.201")?;
    first.sh("coracle undo service/front")?;
    client.prints(&format!("{CURL} {FIRST_OF_RANGE}:8080"), "hello")?;
    first.sh("kubectl delete service more --timeout 180s").map(drop)
}

/// Kills the worker that holds the address, while the control plane is stopped. Returns the other worker.
fn fail_over<'a>(first: &mut Host, mut workers: [&'a mut Host; 2], client: &Host) -> Result<&'a Host> {
    first.sh("kubectl label node first node.kubernetes.io/exclude-from-external-load-balancers=")?;
    expose(first, "front", 8080, json!({"externalTrafficPolicy": "Local"}))?;
    first.sh("kubectl rollout status daemonset/web --timeout 180s")?;
    first.prints(HOLDS, "0")?;
    let who = format!("{CURL} {FIRST_OF_RANGE}:8080/cgi-bin/who");
    client.prints(&format!("{who} | grep -cE '^(second|third) 192.0.2.14$'"), "1")?;
    if client.sh(&who)?.starts_with("third") {
        workers.reverse();
    }
    let [killed, survivor] = workers;
    killed.stop()?;
    ensure!(killed.sh(HOLDS)? == "0", "an orderly stop has left the address");
    killed.start("join --foreground", "Ready after")?;
    killed.prints(HOLDS, "1")?;
    survivor.prints(HOLDS, "0")?;

    // The kubelet's port still accepts connections, but nothing announces the address.
    killed.process()?.signal("STOP")?;
    let stood_in = survivor.prints(HOLDS, "1");
    killed.process()?.signal("CONT")?;
    stood_in?;
    killed.prints(HOLDS, "1")?;
    survivor.prints(HOLDS, "0")?;

    client.prints(&through_ingress(survivor), "hello")?;
    first.stop()?;
    killed.machine.power_off()?;
    client.prints(&who, &format!("{} 192.0.2.14", survivor.machine.name()))?;
    ensure!(survivor.sh(HOLDS)? == "1", "the other worker does not hold the address");
    // One for each endpoint, of which one is dead.
    client.prints(&format!("for i in 1 2 3; do {}; done", through_ingress(survivor)), "hello\nhello\nhello")?;

    // Its DHCP lease ends, and begins again.
    let own = survivor.sh("ip -o -4 address show eth0 | grep -oE '[0-9.]+/24'")?;
    survivor.sh(&format!("ip address delete {own} dev eth0"))?;
    survivor.prints(HOLDS, "0")?;
    survivor.sh(&format!("ip address add {own} dev eth0"))?;
    survivor.prints(HOLDS, "1")?;
    Ok(survivor)
}
