//! Cluster DNS on a host of its own: private network and mount namespaces, with dnsmasq as the upstream server.

use std::net::UdpSocket;
use std::process::{Child, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use coracle_host_net::lab::Namespace;
use coracle_testkit::{
    Cluster, Kubectl, Options, busybox_files, coracle_binary, isolated_command, wait_for, write_layout,
};

const TIMEOUT: Duration = Duration::from_secs(90);
const IMAGE: &str = "localhost/busybox:1.0";
const CLUSTER_DNS: &str = "10.96.0.10:53";
const SERVICE: (&str, [u8; 4]) = ("web.default.svc.cluster.local", [10, 96, 0, 80]);
const OUTSIDE: (&str, [u8; 4]) = ("www.example.test", [192, 0, 2, 80]);

/// systemd-resolved's stub in `/etc/resolv.conf`, and the server behind it in resolved's other file.
const HOST: &str = "
    mount -t tmpfs tmpfs /run; mount -t tmpfs tmpfs /var/log; mkdir -p /run/systemd/resolve
    echo 'nameserver 192.0.2.53' >/run/systemd/resolve/resolv.conf
    echo 'nameserver 127.0.0.53' >/run/resolv.conf
    mkdir /run/etc /run/work; mount -t overlay overlay -o lowerdir=/etc,upperdir=/run/etc,workdir=/run/work /etc
    ln -sf /run/resolv.conf /etc/resolv.conf
    ip link set lo up; ip link add eth0 type veth peer name peer0; ip link set eth0 up; ip link set peer0 up
    ip addr add 192.0.2.10/24 dev eth0; ip addr add 192.0.2.53/32 dev lo; ip addr add fe80::53/64 dev eth0 nodad
    ip route add default via 192.0.2.1";

fn sh(script: &str) -> String {
    let output = isolated_command("sh").args(["-ec", script]).output().expect("sh");
    assert!(output.status.success(), "{script}: {output:?}");
    String::from_utf8_lossy(&output.stdout).into_owned()
}

struct Dnsmasq(Child);

impl Dnsmasq {
    /// Resolves every name below `example.test` to `address`, with a TTL of zero.
    fn start(listen: &[&str], address: &str) -> Dnsmasq {
        let mut command = isolated_command("dnsmasq");
        command.args(["-k", "-C", "/dev/null", "-R", "-h", "-z", "--pid-file=", "--log-facility=-"]);
        command
            .args(listen.iter().flat_map(|address| ["-a", address]))
            .arg(format!("--address=/example.test/{address}"));
        Dnsmasq(command.arg("--local=/example.test/").stderr(Stdio::null()).spawn().expect("dnsmasq is installed"))
    }
}

impl Drop for Dnsmasq {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Sends one A query to cluster DNS, without a retry, and checks the last address of the response.
fn resolves((name, address): (&str, [u8; 4])) -> bool {
    let mut query = vec![0, 7, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0];
    for label in name.split('.') {
        query.push(label.len().try_into().expect("short label"));
        query.extend(label.bytes());
    }
    query.extend([0, 0, 1, 0, 1]);
    let socket = UdpSocket::bind("0.0.0.0:0").expect("bind");
    socket.set_read_timeout(Some(Duration::from_secs(20))).expect("timeout");
    let mut response = [0; 512];
    let received =
        socket.connect(CLUSTER_DNS).and_then(|()| socket.send(&query)).and_then(|_| socket.recv(&mut response));
    received.is_ok_and(|length| response[..length].ends_with(&address))
}

fn wait_resolves(entry: (&str, [u8; 4])) {
    wait_for(entry.0, TIMEOUT, || resolves(entry).then_some(()));
}

fn dns_cgroup(cluster: &Cluster) -> String {
    format!("/{}/dns", coracle_instance::instance_name(&cluster.data_dir()))
}

fn dns_pids(cluster: &Cluster) -> Vec<i32> {
    let cgroups = coracle_host::cgroup::Cgroups::discover().expect("cgroups");
    cgroups.group(&dns_cgroup(cluster)).expect("cgroup").pids()
}

/// Waits until the cluster has exactly one DNS process, and not `previous`.
fn wait_replaced(cluster: &Cluster, previous: i32) -> i32 {
    wait_for("a new DNS process", TIMEOUT, || match dns_pids(cluster)[..] {
        [pid] if pid != previous => Some(pid),
        _ => None,
    })
}

fn start_pods(cluster: &Cluster) -> Kubectl {
    let layout = write_layout(&cluster.scratch().join("image"), IMAGE, &busybox_files().expect("busybox"));
    cluster.load_image(&layout.expect("layout")).expect("load");
    let kubectl = cluster.kubectl("default");
    wait_for("the service account", TIMEOUT, || {
        (!kubectl.value("sa/default", ".metadata.uid").is_empty()).then_some(())
    });
    let pods = [("cluster", "ClusterFirst", false), ("default", "Default", false), ("host", "Default", true)];
    for (name, policy, host_network) in pods {
        kubectl.apply(&format!(
            "---\n{{apiVersion: v1, kind: Pod, metadata: {{name: {name}}}, spec: {{dnsPolicy: {policy}, hostNetwork: {host_network},
              containers: [{{name: main, image: '{IMAGE}', command: [sleep, '100000']}}]}}}}"
        ));
    }
    for (name, ..) in pods {
        kubectl.wait(&format!("pod/{name}"), ".status.phase", "Running", TIMEOUT);
    }
    kubectl
}

fn every_dns_policy_resolves_behind_the_stub(kubectl: &Kubectl) {
    wait_resolves(OUTSIDE);
    for (pod, server) in [("cluster", "10.96.0.10"), ("default", "192.0.2.53"), ("host", "127.0.0.53")] {
        let output =
            kubectl.ok(&["exec", pod, "--", "sh", "-c", "cat /etc/resolv.conf; nslookup -type=a www.example.test."]);
        assert!(output.contains(&format!("nameserver {server}\n")) && output.contains("192.0.2.80"), "{pod}: {output}");
    }
}

fn no_lookup_fails_across_restarts(cluster: &mut Cluster) {
    let _ =
        cluster.kubectl("default").ok(&["create", "service", "clusterip", "web", "--tcp=80", "--clusterip=10.96.0.80"]);
    wait_resolves(SERVICE);
    let done = AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            let deadline = Instant::now() + 2 * TIMEOUT;
            while !done.load(Ordering::Relaxed) && Instant::now() < deadline {
                assert!(resolves(SERVICE) && resolves(OUTSIDE), "a lookup failed");
                // Keeps the number of conntrack entries low.
                std::thread::sleep(Duration::from_millis(2));
            }
        });
        let mut pid = wait_replaced(cluster, 0);
        for stop in [Cluster::interrupt, Cluster::kill] {
            stop(cluster).expect("stop");
            assert!(resolves(SERVICE) && resolves(OUTSIDE), "while Coracle is stopped");
            cluster.up().expect("restart");
            pid = wait_replaced(cluster, pid);
        }
        done.store(true, Ordering::Relaxed);
    });
}

fn dns_process_is_restarted_and_follows_the_cluster(cluster: &Cluster) {
    let pid = wait_replaced(cluster, 0);
    sh(&format!("kill -KILL {pid}"));
    wait_replaced(cluster, pid);
    assert!(resolves(SERVICE));
    let _ = cluster.kubectl("default").ok(&["delete", "service", "web"]);
    wait_for("the name to disappear", TIMEOUT, || (!resolves(SERVICE)).then_some(()));
}

fn follows_resolv_conf() {
    let _scoped = Dnsmasq::start(&["fe80::53"], "192.0.2.81");
    let _dead = ["127.0.0.2:53", "127.0.0.3:53"].map(|address| UdpSocket::bind(address).expect("bind"));
    sh("printf 'nameserver 127.0.0.2\\nnameserver 127.0.0.3\\nnameserver fe80::53%%eth0\\n' >/run/resolv.conf");
    wait_resolves((OUTSIDE.0, [192, 0, 2, 81]));
    let _localhost = Dnsmasq::start(&["127.0.0.1"], "192.0.2.82");
    sh("rm /run/resolv.conf");
    wait_resolves((OUTSIDE.0, [192, 0, 2, 82]));
}

fn sigterm_and_reset_end_the_dns_process(cluster: &mut Cluster) {
    cluster.interrupt().expect("stop");
    sh(&format!("kill -TERM {}", wait_replaced(cluster, 0)));
    wait_for("the DNS process to exit", TIMEOUT, || dns_pids(cluster).is_empty().then_some(()));
    cluster.up().expect("restart");
    cluster.interrupt().expect("stop");
    assert_eq!(dns_pids(cluster).len(), 1);
    let reset = cluster.coracle(&["reset", "--yes"]).expect("reset");
    assert!(reset.status.success(), "{reset:?}");
    assert!(dns_pids(cluster).is_empty());
}

fn on_private_host(test: fn(Options)) {
    let host = Namespace::new();
    host.isolate_mounts();
    host.run(move || {
        sh(HOST);
        test(Options {
            binary: coracle_binary().into(),
            pod_cidr: "10.244.0.0/24".to_owned(),
            service_cidr: "10.96.0.0/16".to_owned(),
            ..Options::default()
        });
    });
}

#[test]
fn pods_resolve_names_whether_or_not_coracle_runs() {
    on_private_host(|options| {
        let _upstream = Dnsmasq::start(&["127.0.0.53", "192.0.2.53"], "192.0.2.80");
        let mut cluster = Cluster::start(options).expect("cluster");
        every_dns_policy_resolves_behind_the_stub(&start_pods(&cluster));
        no_lookup_fails_across_restarts(&mut cluster);
        dns_process_is_restarted_and_follows_the_cluster(&cluster);
        follows_resolv_conf();
        sigterm_and_reset_end_the_dns_process(&mut cluster);
    });
}

#[test]
fn resolv_conf_flag_replaces_the_hosts_file() {
    on_private_host(|options| {
        let options = Options { arguments: vec!["--resolv-conf=/run/other.conf".to_owned()], ..options };
        let mut cluster = Cluster::new(options).expect("cluster");
        let error = cluster.up().expect_err("the file is missing").to_string();
        assert!(error.contains("--resolv-conf /run/other.conf: No such file"), "{error}");
        sh("printf 'nameserver 10.96.0.10\\nnameserver 192.0.2.53\\n' >/run/other.conf");
        let _upstream = Dnsmasq::start(&["192.0.2.53"], "192.0.2.80");
        cluster.up().expect("start");
        wait_resolves(OUTSIDE);
        let skipped = "10.96.0.10 of resolv.conf is cluster DNS itself";
        wait_for(skipped, TIMEOUT, || cluster.log().contains(skipped).then_some(()));
    });
}

#[test]
#[ignore = "slow: scripts/test-slow runs it"]
fn failed_first_start_leaves_no_dns_process() {
    on_private_host(|options| {
        // The start fails at its last step, the query to cluster DNS.
        sh("nft 'table ip wall { chain base { type filter hook input priority 0; udp dport 53 drop; }; }'");
        let mut cluster = Cluster::new(options).expect("cluster");
        let error = cluster.up().expect_err("DNS is unreachable").to_string();
        assert!(error.contains("kubernetes.default.svc"), "{error}");
        let cgroups = coracle_host::cgroup::Cgroups::discover().expect("cgroups");
        assert!(!cgroups.group(&dns_cgroup(&cluster)).expect("cgroup").exists());
        assert_eq!(sh("ss -Hlnu sport = :53; find /run -name dns.sock"), "");
    });
}
