//! One scenario on three machines for each `--network` backend, and the tests of IP families and CNI. `ipip` and the
//! kernel's WireGuard need modules that the test host may lack, so their nodes run in a guest.

mod add_ons;
mod cni;
mod dual_stack;
mod first_start;
mod guards;
mod local_nodes;
mod node_interface;
mod sites;

use crate::cluster::host;

use anyhow::Result;
use coracle_json::{Value, json};
use coracle_testkit::Lab;
use host::{Host, IMAGE};

/// Responds with the name of its node and the client's address.
const SERVER: &str = r#"mkdir -p /www/cgi-bin; cd /www
printf '#!/bin/sh\necho; echo $NODE $REMOTE_ADDR\n' >cgi-bin/who; chmod +x cgi-bin/who
exec httpd -f -p 0.0.0.0:80"#;

#[test]
fn vxlan() -> Result<()> {
    run("vxlan", "10.244.1.0/24 via 10.244.1.0 dev cor")
}

#[test]
#[ignore = "slow: CI runs this scenario with three other backends"]
fn host_gw() -> Result<()> {
    run("host-gw", "10.244.1.0/24 via 192.0.2.")
}

#[test]
#[ignore = "slow: CI runs this scenario with three other backends"]
fn udp() -> Result<()> {
    run("udp", "10.244.1.0/24 dev cor")
}

#[test]
fn bgp() -> Result<()> {
    run("bgp", "10.244.1.0/24 via 192.0.2.")
}

#[test]
fn mesh() -> Result<()> {
    run("mesh", "10.244.1.0/24 dev cor")
}

/// `route` starts the first node's route to the second.
fn run(backend: &str, route: &str) -> Result<()> {
    let lab = Lab::new()?;
    let mut hosts = [Host::new(&lab, "a")?, Host::new(&lab, "b")?, Host::new(&lab, "c")?];
    let result = scenario(&mut hosts, backend, route);
    host::with_logs(result, &hosts)
}

fn scenario([a, b, c]: &mut [Host; 3], backend: &str, route: &str) -> Result<()> {
    let init = format!("init --foreground --network {backend} --control-plane-endpoint {}", a.machine.address());
    let join = host::join_arguments(&a.start(&init, "--discovery-token-ca-cert-hash")?)? + " --foreground";
    a.prints("coracle net status --data-dir data | grep -c 'no other nodes'", "1")?;
    run_server(a, a)?;
    b.start(&join, "Ready after")?;
    run_server(a, b)?;
    reaches(a, "a", "b")?;
    a.prints(
        &format!("coracle net status --data-dir data | grep -c -e 'Backend:  {backend}' -e '{route}.*yes, '"),
        "2",
    )?;

    c.start(&join, "Ready after")?;
    run_server(a, c)?;
    reaches(a, "b", "c")?;
    reaches(a, "c", "a")?;

    carries_a_stream(a)?;
    admit_only_c_to_b(a)?;

    let agent_forwards = !b.sh("ip link show type tun")?.is_empty();
    b.process()?.stop("KILL")?;
    if !agent_forwards {
        reaches(a, "c", "b")?;
    }
    b.start("join --foreground", "Ready after")?;
    reaches(a, "b", "c")?;

    c.stop()?;
    c.sh("coracle reset --keep-engine=false --data-dir data --yes")?;
    c.assert_untouched()?;
    for host in [&*a, &*b, &*c] {
        host.prints("ip route show 10.244.2.0/24", "")?;
    }
    c.prints("ip route show root 10.244.0.0/16", "")?;
    reaches(a, "b", "a")
}

/// The tunnels in user space split and join its segments.
fn carries_a_stream(control_plane: &Host) -> Result<()> {
    let server = control_plane.sh("kubectl get pod b -o jsonpath='{.status.podIP}'")?;
    let sent = control_plane.sh("kubectl exec b -- sh -c 'httpd -p 81 -h /bin >/dev/null 2>&1; md5sum </bin/sh'")?;
    control_plane.prints(&format!("kubectl exec a -- sh -c 'timeout 60 /bin/wget -qO- {server}:81/sh | md5sum'"), &sent)
}

/// A NetworkPolicy selects pods on other nodes by their addresses.
fn admit_only_c_to_b(control_plane: &Host) -> Result<()> {
    let on = |node: &str| json!({"matchLabels": {"node": node}});
    let policy = json!({"apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy", "metadata": {"name": "b"},
        "spec": {"podSelector": on("b"), "ingress": [{"from": [{"podSelector": on("c")}]}]}});
    apply(control_plane, &[policy])?;
    let server = control_plane.sh("kubectl get pod b -o jsonpath='{.status.podIP}'")?;
    let get = format!("timeout 2 /bin/wget -qO- http://{server}/cgi-bin/who || echo blocked");
    control_plane.prints(&format!("kubectl exec a -- sh -c '{get}' 2>/dev/null"), "blocked")?;
    reaches(control_plane, "c", "b")
}

fn apply(control_plane: &Host, objects: &[Value]) -> Result<()> {
    let list = json!({"apiVersion": "v1", "kind": "List", "items": objects});
    std::fs::write(control_plane.machine.dir().join("objects.json"), list.to_string())?;
    control_plane.prints("kubectl apply --validate=false -f objects.json >/dev/null", "")
}

/// Runs a web server on the node of `host`. Its pod and its Service have the node's name.
fn run_server(control_plane: &Host, host: &Host) -> Result<()> {
    host.load_image()?;
    let node = host.machine.name();
    let container = json!({"name": "web", "image": IMAGE, "command": ["sh", "-c", SERVER], "env": [{"name": "NODE", "value": node}]});
    let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": node, "labels": {"node": node}},
        "spec": {"nodeName": node, "terminationGracePeriodSeconds": 0, "containers": [container]}});
    let service = json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": node},
        "spec": {"selector": {"node": node}, "ports": [{"port": 80}]}});
    apply(control_plane, &[pod, service])?;
    control_plane
        .prints(&format!("kubectl get pod {node} -o jsonpath='{{.status.containerStatuses[0].ready}}'"), "true")
}

/// One pod calls another by address and by the name of its Service, and keeps its own address both times.
fn reaches(control_plane: &Host, from: &str, to: &str) -> Result<()> {
    let ips = control_plane.sh(&format!("kubectl get pod {from} {to} -o jsonpath='{{.items[*].status.podIP}}'"))?;
    let (client, server) = ips.split_once(' ').unwrap_or_default();
    let urls = [server, &format!("{to}.default.svc.cluster.local")].map(|host| format!("http://{host}/cgi-bin/who"));
    let get = format!("kubectl exec {from} -- timeout 3 wget -qO- {}", urls.join(" "));
    control_plane.prints(&get, &format!("{to} {client}\n{to} {client}"))
}
