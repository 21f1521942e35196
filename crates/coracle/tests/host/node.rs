//! The node on its host: address changes, the kubelet's port and paths, and node flags.
//!
//! Each test runs in private network and mount namespaces, with an empty `/run`, `/var/lib` and `/var/log`.

use std::path::Path;
use std::time::Duration;

use coracle_testkit::{
    Cluster, Options, busybox_files, coracle_binary, enter_private_host, isolated_command, wait_for, write_layout,
};

const WAIT_MAX: Duration = Duration::from_secs(120);
const IMAGE: &str = "example.test/busybox:1";
const INTERNAL_IP: &str = r#".status.addresses[?(@.type=="InternalIP")].address"#;

fn sh(script: &str) -> String {
    let output = isolated_command("sh").args(["-ec", script]).output().expect("run sh");
    assert!(output.status.success(), "{script}: {output:?}");
    String::from_utf8_lossy(&output.stdout).trim().to_owned()
}

fn move_host_to(address: &str) {
    sh(&format!(
        "ip -4 addr flush dev eth0; ip addr add {address}/24 dev eth0; ip route replace default via 192.0.2.1"
    ));
}

/// Starts a cluster that is given no port and no CIDR unless the test asks for it.
fn start(arguments: &str) -> Cluster {
    let options = Options { binary: coracle_binary().into(), ..Options::default() };
    let mut cluster = Cluster::new(options).expect("a directory");
    up(&mut cluster, arguments);
    cluster
}

fn up(cluster: &mut Cluster, arguments: &str) {
    cluster.set_arguments(arguments);
    cluster.up().expect("the cluster starts");
    wait(cluster, "serviceaccount/default", ".metadata.name", "default");
}

fn run(cluster: &Cluster, arguments: &str) {
    let output = cluster.coracle(&arguments.split_whitespace().collect::<Vec<_>>()).expect("run coracle");
    assert!(output.status.success(), "{arguments}: {output:?}");
}

fn load_image(cluster: &Cluster) {
    let layout = write_layout(&cluster.scratch().join("image"), IMAGE, &busybox_files().expect("busybox"));
    cluster.load_image(&layout.expect("layout")).expect("load");
}

fn wait(cluster: &Cluster, object: &str, jsonpath: &str, expected: &str) {
    cluster.kubectl("default").wait(object, jsonpath, expected, WAIT_MAX);
}

/// Returns the HTTP status. The server's certificate must be valid for the URL.
fn status(cluster: &Cluster, url: &str, curl_arguments: &str) -> String {
    let ca = cluster.data_dir().join("pki/ca.crt");
    sh(&format!(
        "curl -gsS --noproxy '*' -o /dev/null -w '%{{http_code}}' --cacert {} {curl_arguments} '{url}'",
        ca.display()
    ))
}

fn as_admin(cluster: &Cluster) -> String {
    format!("--cert {0}.crt --key {0}.key", cluster.data_dir().join("pki/admin").display())
}

/// `spec` and `container` are further fields in YAML flow style.
fn pod(name: &str, command: &str, spec: &str, container: &str) -> String {
    format!(
        "apiVersion: v1\nkind: Pod\nmetadata: {{name: {name}, labels: {{app: {name}}}}}\nspec: {{terminationGracePeriodSeconds: 1, \
         containers: [{{name: main, image: '{IMAGE}', command: [sh, -c, '{command}'], {container}}}], {spec}}}\n"
    )
}

fn wait_until_published(cluster: &Cluster, address: &str) {
    wait(cluster, "node/node-1", INTERNAL_IP, address);
    for field in [".status.hostIP", ".status.hostIPs[*].ip"] {
        wait(cluster, "pod/plain", field, address);
    }
    wait(cluster, "pod/agent", ".status.podIPs[*].ip", address);
    let ready = ".items[?(@.metadata.labels.app==\"agent\")].endpoints[?(@.conditions.ready==true)].addresses[*]";
    wait(cluster, "endpointslices", ready, address);
    assert_eq!(status(cluster, &format!("https://{address}:10250/pods"), &as_admin(cluster)), "200");
    assert_eq!(status(cluster, &format!("https://{address}:6443/version"), &as_admin(cluster)), "200");
}

#[test]
fn follows_the_host_address() {
    enter_private_host();
    let mut cluster = start("--listen 0.0.0.0:6443");
    load_image(&cluster);
    let probe = "readinessProbe: {httpGet: {port: 8099, path: /passwd}, periodSeconds: 1, timeoutSeconds: 20}";
    cluster.kubectl("default").apply(&pod("agent", "httpd -f -vv -p 8099 -h /etc", "hostNetwork: true", probe));
    cluster.kubectl("default").apply(&pod("plain", "sleep 3600", "", ""));
    let _ = cluster.kubectl("default").ok(&["expose", "pod/agent", "--port=8099"]);
    wait_until_published(&cluster, "192.0.2.10");

    move_host_to("192.0.2.20");
    wait_until_published(&cluster, "192.0.2.20");
    let is_probed = || cluster.kubectl("default").ok(&["logs", "agent"]).contains("192.0.2.20").then_some(());
    wait_for("a probe at the new address", WAIT_MAX, is_probed);
    let cluster_info = || cluster.kubectl("default").ok(&["get", "cm/cluster-info", "-n", "kube-public", "-o", "yaml"]);
    wait_for("cluster-info", WAIT_MAX, || cluster_info().contains("192.0.2.20:6443").then_some(()));

    sh("ip -4 addr flush dev eth0");
    wait_until_published(&cluster, "10.244.0.1");
    // Without a default route.
    sh("ip addr add 203.0.113.5/24 dev eth0");
    wait_until_published(&cluster, "203.0.113.5");

    cluster.kill().expect("kill");
    move_host_to("192.0.2.30");
    up(&mut cluster, "");
    wait_until_published(&cluster, "192.0.2.30");
    assert_eq!(cluster.kubectl("default").value("pod/plain", ".status.containerStatuses[0].restartCount"), "0");

    // As a reboot: the pods are gone as well.
    cluster.kill().expect("kill");
    run(&cluster, "reset --keep-data --now");
    move_host_to("192.0.2.40");
    up(&mut cluster, "");
    wait_until_published(&cluster, "192.0.2.40");
    wait(&cluster, "pod/plain", ".status.containerStatuses[0].restartCount", "1");
    let _ = cluster.kubectl("default").ok(&["delete", "pod/plain", "--timeout=120s"]);

    cluster.kill().expect("kill");
    up(&mut cluster, "--listen 192.0.2.40:6443");
    move_host_to("192.0.2.50");
    wait_for("a warning", WAIT_MAX, || cluster.log().contains("lost the address 192.0.2.40 of --listen").then_some(()));
    cluster.kill().expect("kill");
    for (arguments, message) in [
        ("", "192.0.2.40 is not an address of this host"),
        ("--node-ip 192.0.2.40", "not found in the host's network interfaces"),
    ] {
        let mut up = cluster.command(&["up"]);
        let output = up
            .args(arguments.split_whitespace())
            .arg("--kubeconfig")
            .arg(cluster.scratch().join("kubeconfig"))
            .output()
            .expect("run coracle");
        assert!(String::from_utf8_lossy(&output.stderr).contains(message), "{output:?}");
    }
}

#[test]
fn kubernetes_endpoints_follow_the_host_address_without_a_node() {
    enter_private_host();
    let cluster = start("--no-node --listen 0.0.0.0:6443");
    wait(&cluster, "endpointslice/kubernetes", ".endpoints[*].addresses[*]", "192.0.2.10");
    move_host_to("192.0.2.20");
    wait(&cluster, "endpointslice/kubernetes", ".endpoints[*].addresses[*]", "192.0.2.20");
}

#[test]
fn logs_rejected_status_updates() {
    enter_private_host();
    let cluster = start("");
    load_image(&cluster);
    cluster.kubectl("default").apply(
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
    cluster.kubectl("default").apply(&pod("plain", "sleep 2", "", ""));
    let is_warning = |line: &str| line.contains("failed to update pod status") && line.contains("status is frozen");
    wait_for("a warning", WAIT_MAX, || cluster.log().lines().any(is_warning).then_some(()));
    let _ = cluster.kubectl("default").ok(&["delete", "pod/plain", "--timeout=120s"]);
}

#[test]
fn ipv6_cluster_publishes_an_ipv6_address() {
    enter_private_host();
    // An empty directory is used as a mount point.
    sh("ip addr add fd00:1::10/64 dev eth0 nodad; mkdir /var/lib/kubelet");
    let cluster = start("--pod-cidr fd00:244::/64 --service-cidr fd00:96::/112 --listen 0.0.0.0:6443");
    wait(&cluster, "node/node-1", INTERNAL_IP, "fd00:1::10");
    sh("ip addr del fd00:1::10/64 dev eth0; ip addr add fd00:1::20/64 dev eth0 nodad");
    wait(&cluster, "node/node-1", INTERNAL_IP, "fd00:1::20");
    for url in ["https://[fd00:1::20]:10250/pods", "https://[fd00:244::1]:6443/version"] {
        assert_eq!(status(&cluster, url, &as_admin(&cluster)), "200", "{url}");
    }
    assert!(Path::new("/var/lib/kubelet/plugins_registry").is_dir());
    drop(cluster);
    assert_eq!(sh("ls -A /var/lib/kubelet"), "");
}

#[test]
fn first_cluster_gets_the_standard_port_and_paths() {
    enter_private_host();
    let mut first = start("");
    check_kubelet_authorization(&first);
    check_collector(&first);
    first.kill().expect("kill");

    let flags = "--max-pods 7 --node-labels disk=ssd --register-with-taints gpu=yes:NoSchedule \
                 --kube-reserved cpu=100m --system-reserved cpu=150m,memory=256Mi";
    // The real pool belongs to the whole machine.
    sh("pools=/sys/kernel/mm/hugepages; mount -t tmpfs tmpfs $pools; mkdir $pools/hugepages-2048kB
        echo 2 > $pools/hugepages-2048kB/nr_hugepages");
    let mut second = start(flags);
    check_node_flags(&second);
    check_huge_pages(&second);
    let says_what_it_uses = |cluster: &Cluster| {
        let log = cluster.output() + &cluster.log();
        let logs = cluster.scratch().join("data/node/logs");
        for part in ["127.0.0.1:6444", "192.0.2.10:11250", "10.244.1.0/24", "10.97.0.0/16", &*logs.to_string_lossy()] {
            assert!(log.contains(part), "{part} is missing in:\n{log}");
        }
    };
    says_what_it_uses(&second);
    up(&mut first, "");
    wait(&first, "node/node-1", ".status.daemonEndpoints.kubeletEndpoint.Port", "10250");

    sh("mkdir -p /var/log/pods/other_pod_uid/main; touch /var/log/pods/other_pod_uid/main/0.log");
    drop(first);
    assert_eq!(sh("find /var/log /var/lib -mindepth 1 -maxdepth 2"), "/var/log/pods\n/var/log/pods/other_pod_uid");
    second.kill().expect("kill");
    up(&mut second, "");
    says_what_it_uses(&second);
}

fn check_kubelet_authorization(cluster: &Cluster) {
    let token = cluster.kubectl("default").ok(&["create", "token", "default"]);
    let bearer = format!("-H 'Authorization: Bearer {}'", token.trim());
    for path in ["healthz", "metrics", "pods"] {
        let status = |arguments: &str| status(cluster, &format!("https://192.0.2.10:10250/{path}"), arguments);
        assert_eq!([status(""), status(&bearer), status(&as_admin(cluster))], ["401", "403", "200"], "{path}");
    }
    assert!(sh("nft list ruleset").contains("10250"), "no hostPort or Service may take the port");
}

fn check_collector(cluster: &Cluster) {
    load_image(cluster);
    let script = "echo hello; until cat /var/log/pods/default_gather_*/main/0.log /var/log/containers/gather_default_main-*.log; \
                  do sleep 1; done; ls /kubelet/plugins /kubelet/plugins_registry /kubelet/pods/*/volumes /host/var/lib/kubelet/pods";
    let volumes = "restartPolicy: Never, volumes: [{name: log, hostPath: {path: /var/log}}, \
                   {name: kubelet, hostPath: {path: /var/lib/kubelet, type: Directory}}, {name: root, hostPath: {path: /}}]";
    let mounts = "volumeMounts: [{name: log, mountPath: /var/log, readOnly: true}, {name: kubelet, mountPath: /kubelet}, \
                  {name: root, mountPath: /host, readOnly: true}]";
    cluster.kubectl("default").apply(&pod("gather", script, volumes, mounts));
    wait(cluster, "pod/gather", ".status.phase", "Succeeded");
    let _ = cluster.kubectl("default").ok(&["delete", "pod/gather"]);
    let is_empty = || sh("find /var/log/pods /var/log/containers -mindepth 1 || true").is_empty().then_some(());
    wait_for("the logs to be removed", WAIT_MAX, is_empty);
    // Its logs are for `reset` to remove.
    cluster.kubectl("default").apply(&pod("plain", "sleep 3600", "", ""));
    wait(cluster, "pod/plain", ".status.phase", "Running");
}

fn check_huge_pages(cluster: &Cluster) {
    load_image(cluster);
    assert_eq!(cluster.kubectl("default").value("node/node-1", ".status.allocatable.hugepages-2Mi"), "4Mi");
    let spec = "restartPolicy: Never, tolerations: [{operator: Exists}], volumes: [{name: huge, emptyDir: {medium: HugePages}}]";
    for (name, size) in [("too-large", "6Mi"), ("fits", "4Mi")] {
        let container = format!(
            "resources: {{limits: {{hugepages-2Mi: {size}, memory: 64Mi}}}}, volumeMounts: [{{name: huge, mountPath: /huge}}]"
        );
        cluster.kubectl("default").apply(&pod(name, "grep \"/huge hugetlbfs\" /proc/mounts", spec, &container));
    }
    wait(cluster, "pod/fits", ".status.phase", "Succeeded");
    let _ = cluster.kubectl("default").wait_described("pod/too-large", &["Insufficient hugepages-2Mi"], WAIT_MAX);
}

fn check_node_flags(cluster: &Cluster) {
    let node = |jsonpath: &str| cluster.kubectl("default").value("node/node-1", jsonpath);
    let number = |jsonpath: &str, unit: &str| node(jsonpath).trim_end_matches(unit).parse::<u64>().expect(jsonpath);
    assert_eq!([".status.allocatable.pods", ".metadata.labels.disk"].map(node), ["7", "ssd"]);
    assert_eq!(node(r#".spec.taints[?(@.key=="gpu")].effect"#), "NoSchedule");
    assert_eq!(number(".status.allocatable.cpu", "m"), number(".status.capacity.cpu", "") * 1000 - 250);

    let settings = std::fs::read(cluster.scratch().join("data/cluster.json")).expect("settings");
    let settings: coracle_json::Value = coracle_json::from_slice(&settings).expect("JSON");
    let cgroups = coracle_host::cgroup::Cgroups::discover().expect("cgroups");
    let group =
        cgroups.group(&format!("{}/kubepods", settings["instance"].as_str().expect("instance"))).expect("cgroup");
    let limit = i64::try_from(coracle_host::info::machine().memory - (256 << 20)).expect("bytes");
    wait_for("the memory limit of all pods", WAIT_MAX, || (group.limits().memory == limit).then_some(()));
}
