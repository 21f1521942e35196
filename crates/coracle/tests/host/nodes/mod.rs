//! Several nodes on one machine: `coracle up --nodes` and `coracle node`.

pub mod cluster;
mod workloads;

use anyhow::{Result, anyhow, ensure};
use cluster::{Cluster, IMAGE};
use coracle_json::json;
use coracle_testkit::{Lab, Machine, busybox_files, coracle_binary, write_layout};

const NODES: [&str; 3] = ["first", "node-2", "node-3"];
const ALL_READY: &str = "first=True node-2=True node-3=True";
/// Prints all that a cluster may leave on the machine.
const HOST_STATE: &str =
    "ls -A /var/lib /var/log; ls -A /run/netns /run/coracle* 2>/dev/null | grep -v /run/netns: || true
    ip -brief link | cut -d' ' -f1; ip route; nft list tables; sysctl net.ipv4.ip_forward
    grep -E 'coracle|nsfs|overlay /tmp' /proc/self/mounts | cut -d' ' -f2 | grep -E \"^(/run|$HOME)/\" || true
    pgrep -l 'coracle|httpd|^exe$' || true; ls -d one two 2>/dev/null || true";
const PODS: &str =
    "kubectl get pods first node-2 node-3 -o jsonpath='{.items[*].status.containerStatuses[0].containerID}'";
/// A name server on the machine's loopback, which has the address 192.0.2.99 for every name.
const NAME_SERVER: &str = "import socket
s = socket.socket(type=socket.SOCK_DGRAM); s.bind(('127.0.0.77', 53))
while True:
    query, client = s.recvfrom(512)
    s.sendto(query[:2] + bytes([129, 128, 0, 1, 0, 1, 0, 0, 0, 0]) + query[12:query.index(0, 12) + 5]
             + bytes([192, 12, 0, 1, 0, 1, 0, 0, 0, 1, 0, 4, 192, 0, 2, 99]), client)";

fn machine(lab: &Lab) -> Result<Machine> {
    let machine = lab.machine("first")?;
    write_layout(&machine.dir().join("image"), "1.0", &busybox_files()?)?;
    machine
        .sh(&format!("mkdir bin; ln -s '{}' bin/coracle; echo nameserver 127.0.0.77 >resolv.conf", coracle_binary()))?;
    Ok(machine)
}

fn load_image(cluster: &Cluster<'_>) -> Result<()> {
    cluster.sh(&format!("coracle image load image --name {IMAGE}")).map(drop)
}

#[test]
fn three_nodes_survive_an_update_and_a_power_cut() -> Result<()> {
    let lab = Lab::new()?;
    let machine = machine(&lab)?;
    let _name_server = machine.spawn("dns", machine.command("python3").args(["-c", NAME_SERVER]))?;
    let mut cluster = Cluster::new(&machine, "one");
    lifecycle(&mut cluster).map_err(|error| anyhow!("{error:#}\n{}", cluster.log_tail()))
}

fn lifecycle(cluster: &mut Cluster<'_>) -> Result<()> {
    // The first node mounts its files there, which the added nodes must not take for those of another kubelet.
    cluster.sh("mkdir /var/lib/kubelet")?;
    let untouched = cluster.sh(HOST_STATE)?;
    cluster.sh("echo '{apiVersion: kubelet.config.k8s.io/v1beta1, kind: KubeletConfiguration, maxPods: 20, providerID: a}' >kubelet.yaml")?;
    cluster.up("--nodes 3 --node-monitor-grace-period 25s --kubelet-config kubelet.yaml")?;
    cluster.has_nodes(ALL_READY)?;
    cluster.prints("kubectl get nodes -o jsonpath='{.items[*].status.capacity.pods}'", "20 20 20")?;
    cluster.prints("kubectl get nodes -o jsonpath='{..kubeletEndpoint.Port}'", "10250 10250 10250")?;
    cluster.prints("kubectl get nodes -o jsonpath='{.items[*].spec.providerID}'", "a")?;
    cluster.prints("coracle token list | wc -l", "1")?;
    load_image(cluster)?;
    workloads::run_servers(cluster, &NODES)?;
    workloads::reach_each_other(cluster, &NODES)?;
    collector_reads_the_logs_of_its_own_node(cluster)?;
    pods_of_two_nodes_get_different_host_ids(cluster)?;
    // The switch has no route to the nodes or their pods.
    cluster.prints("kubectl exec node-3 -- ping -c 1 -W 5 192.0.2.1 >/dev/null", "")?;
    cluster.prints("kubectl exec node-3 -- nslookup -type=a outside.test. | grep -o 192.0.2.99", "192.0.2.99")?;
    cluster.prints("kubectl exec node-3 -- timeout 5 nc kubernetes.default.svc.cluster.local 443 -e true", "")?;
    workloads::update_under_load(cluster)?;

    workloads::fail_over(cluster)?;
    cluster.prints("pgrep -c -f '^httpd -f -p'", "3")?;
    cluster.sh("coracle node start node-3")?;
    cluster.has_nodes(ALL_READY)?;
    cluster.prints("kubectl get pod node-3 -o jsonpath='{.status.containerStatuses[0].restartCount}'", "1")?;
    workloads::reach_each_other(cluster, &NODES)?;

    restart_keeps_pods(cluster)?;
    ensure!(cluster.stop("TERM")?, "Coracle failed to stop");
    cluster.sh("coracle reset --keep-engine=false --data-dir one --yes")?;
    cluster.prints(HOST_STATE, &untouched)
}

fn collector_reads_the_logs_of_its_own_node(cluster: &Cluster<'_>) -> Result<()> {
    let container = json!({"name": "main", "image": IMAGE, "command": ["sleep", "3600"],
        "volumeMounts": [{"name": "logs", "mountPath": "/var/log"}]});
    cluster.apply(&[json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "collector"}, "spec": {
        "nodeName": "node-2", "terminationGracePeriodSeconds": 0, "containers": [container],
        "volumes": [{"name": "logs", "hostPath": {"path": "/var/log"}}]}})])?;
    let read = "cd /var/log/containers && cat * >/dev/null && ls | cut -d_ -f1";
    cluster.prints(&format!("kubectl exec collector -- sh -c '{read}'"), "collector\nnode-2")?;
    cluster.sh("kubectl delete pod collector").map(drop)
}

fn pods_of_two_nodes_get_different_host_ids(cluster: &Cluster<'_>) -> Result<()> {
    let pod = |node: &str| {
        json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": format!("ids-{node}")}, "spec": {
            "nodeName": node, "hostUsers": false, "automountServiceAccountToken": false, "terminationGracePeriodSeconds": 0,
            "containers": [{"name": "main", "image": IMAGE, "command": ["sleep", "3600"]}]}})
    };
    cluster.apply(&["first", "node-2"].map(pod))?;
    let maps = "for node in first node-2; do kubectl exec ids-$node -- cat /proc/self/uid_map; done";
    cluster.prints(&format!("{maps} | sort -u | wc -l"), "2")?;
    cluster.sh("kubectl delete pod ids-first ids-node-2").map(drop)
}

fn restart_keeps_pods(cluster: &mut Cluster<'_>) -> Result<()> {
    let pods = cluster.sh(PODS)?;
    let agent = cluster.agent("node-2")?;
    ensure!(cluster.stop("INT")?, "Coracle failed to stop");
    cluster.fails(&format!("kill -0 {agent}"), "No such process")?;
    cluster.fails("coracle node ls", "is not running")?;
    cluster.up("--listen 127.0.0.1:7443")?;
    cluster.has_nodes(ALL_READY)?;
    workloads::reach_each_other(cluster, &NODES)?;
    ensure!(cluster.sh(PODS)? == pods, "pods were restarted");
    Ok(())
}

#[test]
fn two_clusters_share_a_machine() -> Result<()> {
    let lab = Lab::new()?;
    let machine = machine(&lab)?;
    let mut one = Cluster::new(&machine, "one");
    let mut two = Cluster::new(&machine, "two");
    side_by_side(&mut one, &mut two).map_err(|error| anyhow!("{error:#}\n{}\n{}", one.log_tail(), two.log_tail()))
}

fn side_by_side(one: &mut Cluster<'_>, two: &mut Cluster<'_>) -> Result<()> {
    let untouched = one.sh(HOST_STATE)?;
    one.fails("coracle up --data-dir one --nodes 33", "33 is not in 1..=32")?;
    one.fails("coracle up --data-dir one --node-monitor-grace-period 5s", "must be at least 15s")?;
    one.fails("coracle up --data-dir one --nodes 3 --network cni", "choose another --network")?;
    one.fails("coracle init --foreground --data-dir one --nodes 2", "a cluster of `coracle init` cannot have any")?;
    // The second cluster has images and a pod before it gets further nodes.
    two.up("")?;
    load_image(two)?;
    workloads::run_servers(two, &["first"])?;
    two.fails("coracle node add", "start it with `coracle up --nodes 2`")?;
    two.stop("TERM")?;
    one.up("--nodes 2")?;
    // An upgrade unlinks the running binary, before a node is added.
    let old_release = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR"))?;
    two.binary = old_release.path().join("coracle");
    std::fs::copy(coracle_binary(), &two.binary)?;
    two.up("--nodes 2 --network host-gw")?;
    drop(old_release);
    load_image(one)?;
    workloads::run_servers(one, &NODES[..2])?;
    add_and_remove(two)?;

    let agent = one.agent("node-2")?;
    one.sh(&format!("kill -KILL {agent}"))?;
    workloads::reach_each_other(one, &NODES[..2])?;

    // The agents stop without the cluster's process, and `reset` finds their pods without the data directory.
    let agent = two.agent("node-2")?;
    two.stop("KILL")?;
    two.prints(&format!("test ! -e /proc/{agent}"), "")?;
    two.sh("rm two/cluster.json; coracle reset --keep-engine=false --data-dir two --yes")?;
    workloads::reach_each_other(one, &NODES[..2])?;
    one.stop("TERM")?;

    one.sh("coracle reset --data-dir one --keep-data --now")?;
    one.prints("pgrep -l httpd || true", "")?;
    one.up("")?;
    workloads::reach_each_other(one, &NODES[..2])?;
    one.stop("TERM")?;
    one.sh("coracle reset --keep-engine=false --data-dir one --yes")?;
    one.prints(HOST_STATE, &untouched)
}

fn add_and_remove(cluster: &Cluster<'_>) -> Result<()> {
    cluster.sh("coracle node add extra")?;
    cluster.prints("coracle node start extra | cut -d. -f1", "extra is already running")?;
    cluster.prints("coracle token create 2>&1 | grep -c 'cannot join.*coracle node add'", "1")?;
    let nodes = ["first", "node-2", "extra"];
    workloads::run_servers(cluster, &nodes)?;
    workloads::reach_each_other(cluster, &nodes)?;
    cluster.prints(&format!("nsenter --uts --target {} hostname", cluster.agent("extra")?), "extra")?;
    for (arguments, message) in [
        ("add extra", "already has a node named extra"),
        ("add first", "already has a node named first"),
        ("add ../up", "not a valid name"),
        ("stop first", "is the first node"),
        ("start missing", "no local node named \"missing\""),
    ] {
        cluster.fails(&format!("coracle node {arguments}"), message)?;
    }
    cluster.fails("mkdir -p two/local-nodes/extra/volumes/data; coracle node rm extra", "add --force")?;
    cluster.sh("coracle node rm extra --force")?;
    cluster.has_nodes("first=True node-2=True")?;
    cluster.prints("ls two/local-nodes", "node-2")
}
