//! The node on its host: address changes, the kubelet's port and paths, and node flags.
//!
//! Each test reruns itself in private network and mount namespaces, with an empty `/run`, `/var/lib` and `/var/log`.

use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use coracle_testkit::{Kubectl, busybox_files, wait_for, write_layout};

const WAIT_MAX: Duration = Duration::from_secs(120);
const IMAGE: &str = "example.test/busybox:1";
const INSIDE: &str = "CORACLE_TEST_PRIVATE_HOST";
const INTERNAL_IP: &str = r#".status.addresses[?(@.type=="InternalIP")].address"#;

/// Returns `true` in the private host. Outside, runs the test `name` in one and returns `false`.
fn in_private_host(name: &str) -> bool {
    if std::env::var_os(INSIDE).is_some() {
        sh("for dir in /run /var/lib /var/log; do mount -t tmpfs -o mode=755 tmpfs $dir; done
            ip link set lo up; ip link add eth0 type veth peer name peer0; ip link set eth0 up; ip link set peer0 up
            ip addr add 192.0.2.10/24 dev eth0; ip route add default via 192.0.2.1");
        return true;
    }
    let mut test = Command::new("unshare");
    test.args(["--net", "--mount"]).arg(std::env::current_exe().expect("test binary"));
    let output =
        test.args(["--exact", &format!("node::{name}"), "--nocapture"]).env(INSIDE, "1").output().expect("run unshare");
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    assert!(output.status.success() && text.contains("1 passed"), "{text}");
    false
}

fn sh(script: &str) -> String {
    let output = Command::new("sh").args(["-ec", script]).output().expect("run sh");
    assert!(output.status.success(), "{script}: {output:?}");
    String::from_utf8_lossy(&output.stdout).trim().to_owned()
}

fn move_host_to(address: &str) {
    sh(&format!(
        "ip -4 addr flush dev eth0; ip addr add {address}/24 dev eth0; ip route replace default via 192.0.2.1"
    ));
}

/// A cluster that is given no port and no CIDR unless the test asks for it.
struct Cluster {
    dir: tempfile::TempDir,
    process: Option<Child>,
    kubectl: Kubectl,
}

impl Cluster {
    fn start(arguments: &str) -> Self {
        let dir = tempfile::tempdir().expect("directory");
        let kubectl = Kubectl { kubeconfig: dir.path().join("kubeconfig"), namespace: "default".to_owned() };
        let mut cluster = Self { dir, process: None, kubectl };
        cluster.up(arguments);
        cluster
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn coracle(&self, arguments: &str) -> Command {
        let mut command = Command::new(env!("CARGO_BIN_EXE_coracle"));
        command.args(arguments.split_whitespace()).arg("--data-dir").arg(self.path("data")).stdin(Stdio::null());
        command
    }

    fn run(&self, arguments: &str) {
        let output = self.coracle(arguments).output().expect("run coracle");
        assert!(output.status.success(), "{arguments}: {output:?}");
    }

    fn up(&mut self, arguments: &str) {
        let log = std::fs::File::create(self.path("log")).expect("log file");
        let mut command = self.coracle(&format!("up --node-name n1 {arguments}"));
        command.arg("--kubeconfig").arg(&self.kubectl.kubeconfig).stdout(log.try_clone().expect("dup")).stderr(log);
        self.process = Some(command.spawn().expect("start coracle"));
        wait_for("the cluster", WAIT_MAX, || {
            let exit = self.process.as_mut()?.try_wait().expect("wait");
            assert!(exit.is_none(), "`up` exited:\n{}", self.log());
            self.log().contains("Ctrl-C").then_some(())
        });
        self.kubectl.wait("serviceaccount/default", ".metadata.name", "default", WAIT_MAX);
    }

    fn stop(&mut self) {
        if let Some(mut process) = self.process.take() {
            // It may have exited already.
            let _ = process.kill();
            let _ = process.wait();
        }
    }

    fn log(&self) -> String {
        std::fs::read_to_string(self.path("log")).unwrap_or_default()
    }

    fn load_image(&self) {
        let layout = write_layout(&self.path("image"), IMAGE, &busybox_files().expect("busybox")).expect("layout");
        self.run(&format!("image load {}", layout.display()));
    }

    fn wait(&self, object: &str, jsonpath: &str, expected: &str) {
        self.kubectl.wait(object, jsonpath, expected, WAIT_MAX);
    }

    /// Returns the HTTP status. The server's certificate must be valid for the URL.
    fn status(&self, url: &str, curl_arguments: &str) -> String {
        let ca = self.path("data/pki/ca.crt");
        sh(&format!(
            "curl -gsS --noproxy '*' -o /dev/null -w '%{{http_code}}' --cacert {} {curl_arguments} '{url}'",
            ca.display()
        ))
    }

    fn as_admin(&self) -> String {
        format!("--cert {0}.crt --key {0}.key", self.path("data/pki/admin").display())
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("{}", self.log());
        }
        self.stop();
        let _ = self.coracle("reset --yes").output();
    }
}

/// `spec` and `container` are further fields in YAML flow style.
fn pod(name: &str, command: &str, spec: &str, container: &str) -> String {
    format!(
        "apiVersion: v1\nkind: Pod\nmetadata: {{name: {name}, labels: {{app: {name}}}}}\nspec: {{terminationGracePeriodSeconds: 1, \
         containers: [{{name: main, image: '{IMAGE}', command: [sh, -c, '{command}'], {container}}}], {spec}}}\n"
    )
}

fn wait_until_published(cluster: &Cluster, address: &str) {
    cluster.wait("node/n1", INTERNAL_IP, address);
    for field in [".status.hostIP", ".status.hostIPs[*].ip"] {
        cluster.wait("pod/plain", field, address);
    }
    cluster.wait("pod/agent", ".status.podIPs[*].ip", address);
    let ready = ".items[?(@.metadata.labels.app==\"agent\")].endpoints[?(@.conditions.ready==true)].addresses[*]";
    cluster.wait("endpointslices", ready, address);
    assert_eq!(cluster.status(&format!("https://{address}:10250/pods"), &cluster.as_admin()), "200");
    assert_eq!(cluster.status(&format!("https://{address}:6443/version"), &cluster.as_admin()), "200");
}

#[test]
fn follows_the_host_address() {
    if !in_private_host("follows_the_host_address") {
        return;
    }
    let mut cluster = Cluster::start("--listen 0.0.0.0:6443");
    cluster.load_image();
    let probe = "readinessProbe: {httpGet: {port: 8099, path: /passwd}, periodSeconds: 1, timeoutSeconds: 20}";
    cluster.kubectl.apply(&pod("agent", "httpd -f -vv -p 8099 -h /etc", "hostNetwork: true", probe));
    cluster.kubectl.apply(&pod("plain", "sleep 3600", "", ""));
    let _ = cluster.kubectl.ok(&["expose", "pod/agent", "--port=8099"]);
    wait_until_published(&cluster, "192.0.2.10");

    move_host_to("192.0.2.20");
    wait_until_published(&cluster, "192.0.2.20");
    let is_probed = || cluster.kubectl.ok(&["logs", "agent"]).contains("192.0.2.20").then_some(());
    wait_for("a probe at the new address", WAIT_MAX, is_probed);
    let cluster_info = || cluster.kubectl.ok(&["get", "cm/cluster-info", "-n", "kube-public", "-o", "yaml"]);
    wait_for("cluster-info", WAIT_MAX, || cluster_info().contains("192.0.2.20:6443").then_some(()));

    sh("ip -4 addr flush dev eth0");
    wait_until_published(&cluster, "10.244.0.1");
    // Without a default route.
    sh("ip addr add 203.0.113.5/24 dev eth0");
    wait_until_published(&cluster, "203.0.113.5");

    cluster.stop();
    move_host_to("192.0.2.30");
    cluster.up("");
    wait_until_published(&cluster, "192.0.2.30");
    assert_eq!(cluster.kubectl.value("pod/plain", ".status.containerStatuses[0].restartCount"), "0");

    // As a reboot: the pods are gone as well.
    cluster.stop();
    cluster.run("reset --keep-data");
    move_host_to("192.0.2.40");
    cluster.up("");
    wait_until_published(&cluster, "192.0.2.40");
    cluster.wait("pod/plain", ".status.containerStatuses[0].restartCount", "1");
    let _ = cluster.kubectl.ok(&["delete", "pod/plain", "--timeout=120s"]);

    cluster.stop();
    cluster.up("--listen 192.0.2.40:6443");
    move_host_to("192.0.2.50");
    wait_for("a warning", WAIT_MAX, || cluster.log().contains("lost the address 192.0.2.40 of --listen").then_some(()));
    cluster.stop();
    for (arguments, message) in [
        ("", "192.0.2.40 is not an address of this host"),
        ("--node-ip 192.0.2.40", "not found in the host's network interfaces"),
    ] {
        let mut up = cluster.coracle(&format!("up {arguments}"));
        let output = up.arg("--kubeconfig").arg(cluster.path("kubeconfig")).output().expect("run coracle");
        assert!(String::from_utf8_lossy(&output.stderr).contains(message), "{output:?}");
    }
}

#[test]
fn kubernetes_endpoints_follow_the_host_address_without_a_node() {
    if !in_private_host("kubernetes_endpoints_follow_the_host_address_without_a_node") {
        return;
    }
    let cluster = Cluster::start("--no-node --listen 0.0.0.0:6443");
    cluster.wait("endpointslice/kubernetes", ".endpoints[*].addresses[*]", "192.0.2.10");
    move_host_to("192.0.2.20");
    cluster.wait("endpointslice/kubernetes", ".endpoints[*].addresses[*]", "192.0.2.20");
}

#[test]
fn logs_rejected_status_updates() {
    if !in_private_host("logs_rejected_status_updates") {
        return;
    }
    let cluster = Cluster::start("");
    cluster.load_image();
    cluster.kubectl.apply(
        "apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata: {name: frozen}
spec:
  matchConstraints: {resourceRules: [{apiGroups: [''], apiVersions: [v1], operations: [UPDATE], resources: [pods/status]}]}
  validations: [{expression: 'false', message: status is frozen}]
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata: {name: frozen}
spec: {policyName: frozen, validationActions: [Deny]}",
    );
    // It keeps restarting, so there is a status to write however late the policy takes effect.
    cluster.kubectl.apply(&pod("plain", "sleep 2", "", ""));
    let is_warning = |line: &str| line.contains("failed to update pod status") && line.contains("status is frozen");
    wait_for("a warning", WAIT_MAX, || cluster.log().lines().any(is_warning).then_some(()));
    let _ = cluster.kubectl.ok(&["delete", "pod/plain", "--timeout=120s"]);
}

#[test]
fn ipv6_cluster_publishes_an_ipv6_address() {
    if !in_private_host("ipv6_cluster_publishes_an_ipv6_address") {
        return;
    }
    // An empty directory is used as a mount point.
    sh("ip addr add fd00:1::10/64 dev eth0 nodad; mkdir /var/lib/kubelet");
    let cluster = Cluster::start("--pod-cidr fd00:244::/64 --service-cidr fd00:96::/112 --listen 0.0.0.0:6443");
    cluster.wait("node/n1", INTERNAL_IP, "fd00:1::10");
    sh("ip addr del fd00:1::10/64 dev eth0; ip addr add fd00:1::20/64 dev eth0 nodad");
    cluster.wait("node/n1", INTERNAL_IP, "fd00:1::20");
    for url in ["https://[fd00:1::20]:10250/pods", "https://[fd00:244::1]:6443/version"] {
        assert_eq!(cluster.status(url, &cluster.as_admin()), "200", "{url}");
    }
    assert!(Path::new("/var/lib/kubelet/plugins_registry").is_dir());
    drop(cluster);
    assert_eq!(sh("ls -A /var/lib/kubelet"), "");
}

#[test]
fn first_cluster_gets_the_standard_port_and_paths() {
    if !in_private_host("first_cluster_gets_the_standard_port_and_paths") {
        return;
    }
    let mut first = Cluster::start("");
    check_kubelet_authorization(&first);
    check_collector(&first);
    first.stop();

    let flags = "--max-pods 7 --node-labels disk=ssd --register-with-taints gpu=yes:NoSchedule \
                 --kube-reserved cpu=100m --system-reserved cpu=150m,memory=256Mi";
    // The real pool belongs to the whole machine.
    sh("pools=/sys/kernel/mm/hugepages; mount -t tmpfs tmpfs $pools; mkdir $pools/hugepages-2048kB
        echo 2 > $pools/hugepages-2048kB/nr_hugepages");
    let mut second = Cluster::start(flags);
    check_node_flags(&second);
    check_huge_pages(&second);
    let says_what_it_uses = |cluster: &Cluster| {
        let (log, logs) = (cluster.log(), cluster.path("data/node/logs"));
        for part in ["127.0.0.1:6444", "192.0.2.10:11250", "10.244.1.0/24", "10.97.0.0/16", &*logs.to_string_lossy()] {
            assert!(log.contains(part), "{part} is missing in:\n{log}");
        }
    };
    says_what_it_uses(&second);
    first.up("");
    first.wait("node/n1", ".status.daemonEndpoints.kubeletEndpoint.Port", "10250");

    sh("mkdir -p /var/log/pods/other_pod_uid/main; touch /var/log/pods/other_pod_uid/main/0.log");
    drop(first);
    assert_eq!(sh("find /var/log /var/lib -mindepth 1 -maxdepth 2"), "/var/log/pods\n/var/log/pods/other_pod_uid");
    second.stop();
    second.up("");
    says_what_it_uses(&second);
}

fn check_kubelet_authorization(cluster: &Cluster) {
    let token = cluster.kubectl.ok(&["create", "token", "default"]);
    let bearer = format!("-H 'Authorization: Bearer {}'", token.trim());
    for path in ["healthz", "metrics", "pods"] {
        let status = |arguments: &str| cluster.status(&format!("https://192.0.2.10:10250/{path}"), arguments);
        assert_eq!([status(""), status(&bearer), status(&cluster.as_admin())], ["401", "403", "200"], "{path}");
    }
    assert!(sh("nft list ruleset").contains("10250"), "no hostPort or Service may take the port");
}

fn check_collector(cluster: &Cluster) {
    cluster.load_image();
    let script = "echo hello; until cat /var/log/pods/default_gather_*/main/0.log /var/log/containers/gather_default_main-*.log; \
                  do sleep 1; done; ls /kubelet/plugins /kubelet/plugins_registry /kubelet/pods/*/volumes";
    let volumes = "restartPolicy: Never, volumes: [{name: log, hostPath: {path: /var/log}}, \
                   {name: kubelet, hostPath: {path: /var/lib/kubelet, type: Directory}}]";
    let mounts =
        "volumeMounts: [{name: log, mountPath: /var/log, readOnly: true}, {name: kubelet, mountPath: /kubelet}]";
    cluster.kubectl.apply(&pod("gather", script, volumes, mounts));
    cluster.wait("pod/gather", ".status.phase", "Succeeded");
    let _ = cluster.kubectl.ok(&["delete", "pod/gather"]);
    let is_empty = || sh("find /var/log/pods /var/log/containers -mindepth 1 || true").is_empty().then_some(());
    wait_for("the logs to be removed", WAIT_MAX, is_empty);
    // Its logs are for `reset` to remove.
    cluster.kubectl.apply(&pod("plain", "sleep 3600", "", ""));
    cluster.wait("pod/plain", ".status.phase", "Running");
}

fn check_huge_pages(cluster: &Cluster) {
    cluster.load_image();
    assert_eq!(cluster.kubectl.value("node/n1", ".status.allocatable.hugepages-2Mi"), "4Mi");
    let spec = "restartPolicy: Never, tolerations: [{operator: Exists}], volumes: [{name: huge, emptyDir: {medium: HugePages}}]";
    for (name, size) in [("too-large", "6Mi"), ("fits", "4Mi")] {
        let container = format!(
            "resources: {{limits: {{hugepages-2Mi: {size}, memory: 64Mi}}}}, volumeMounts: [{{name: huge, mountPath: /huge}}]"
        );
        cluster.kubectl.apply(&pod(name, "grep \"/huge hugetlbfs\" /proc/mounts", spec, &container));
    }
    cluster.wait("pod/fits", ".status.phase", "Succeeded");
    let _ = cluster.kubectl.wait_described("pod/too-large", &["Insufficient hugepages-2Mi"], WAIT_MAX);
}

fn check_node_flags(cluster: &Cluster) {
    let node = |jsonpath: &str| cluster.kubectl.value("node/n1", jsonpath);
    let number = |jsonpath: &str, unit: &str| node(jsonpath).trim_end_matches(unit).parse::<u64>().expect(jsonpath);
    assert_eq!([".status.allocatable.pods", ".metadata.labels.disk"].map(node), ["7", "ssd"]);
    assert_eq!(node(r#".spec.taints[?(@.key=="gpu")].effect"#), "NoSchedule");
    assert_eq!(number(".status.allocatable.cpu", "m"), number(".status.capacity.cpu", "") * 1000 - 250);

    let settings = std::fs::read(cluster.path("data/cluster.json")).expect("settings");
    let settings: coracle_json::Value = coracle_json::from_slice(&settings).expect("JSON");
    let cgroups = coracle_host::cgroup::Cgroups::discover().expect("cgroups");
    let group = cgroups.group(settings["instance"].as_str().expect("instance")).expect("cgroup");
    let limit = i64::try_from(coracle_host::info::machine().memory - (256 << 20)).expect("bytes");
    wait_for("the memory limit of all pods", WAIT_MAX, || (group.limits().memory == limit).then_some(()));
}
