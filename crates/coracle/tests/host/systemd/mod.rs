//! Coracle as a systemd service on Debian 12 with its own kernel (6.1) and cgroup v2, from installation through two reboots
//! to removal. The steps share one emulated guest, as booting it is expensive.

mod host;
mod images;

use std::net::Ipv4Addr;
use std::time::Instant;

use coracle_json::json;
use host::{DEEP_IMAGE, Host, NODE_PORT};

const SECOND_ADDRESS: Ipv4Addr = Ipv4Addr::new(10, 0, 2, 77);
/// The path has characters that a unit file must escape.
const FLAGS: &str = r#"--listen 0.0.0.0:6443 --audit-log-path '/var/log/audit 100% $HOME "x".log'"#;

type Step = fn(&mut Host);

#[test]
#[ignore = "slow: scripts/test-slow runs it"]
fn serves_a_private_image_across_a_reboot_with_a_new_address() {
    let steps: [(&str, Step); 10] = [
        ("doctor", doctor_accepts_the_host),
        ("install", install),
        ("deploy", deploy_from_the_private_registry),
        ("kernel features", run_pods_that_depend_on_the_kernel),
        ("restart", restarts_and_updates_keep_containers),
        ("reboot", reboot_with_another_address),
        ("uninstall", uninstall_and_reset),
        ("init", init_installs_the_service),
        ("failed install", failed_install_leaves_no_service),
        ("no memory controller", doctor_names_the_boot_option),
    ];
    let start = Instant::now();
    let mut host = Host::boot();
    // A run takes minutes, so it goes on after a failed step.
    let mut failed = Vec::new();
    for (name, step) in steps {
        println!("{:>4} s  {name}", start.elapsed().as_secs());
        if std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| step(&mut host))).is_err() {
            failed.push(name);
        }
    }
    assert!(failed.is_empty(), "failed steps: {failed:?}");
}

fn doctor_accepts_the_host(host: &mut Host) {
    assert_eq!(
        host.sh("uname -r | cut -d. -f1,2; cat /proc/1/comm; stat -fc %T /sys/fs/cgroup"),
        "6.1\nsystemd\ncgroup2fs"
    );
    let report = host.sh("/home/ada/coracle doctor");
    assert!(report.contains("ok      features") && report.contains("IP forwarding is off"), "{report}");
    assert!(!report.contains("warning"), "{report}");
    let error = host.sh_fails("runuser -u ada -- /home/ada/coracle service install");
    assert!(error.contains("needs root"), "{error}");
}

fn install(host: &mut Host) {
    let proxy = "HTTPS_PROXY='http://u:p%40$x@proxy.test:1' NO_PROXY=registry.test";
    let output = host.sh(&format!("runuser -u ada -- sudo {proxy} /home/ada/coracle service install {FLAGS}"));
    assert!(output.contains("to /usr/local/bin/coracle") && output.contains("Installed coracle.service"), "{output}");
    assert_eq!(host.sh("rm /home/ada/coracle; stat -c '%U %a' /home/ada/.kube/config"), "ada 600");
    let process = host.sh("cd /proc/$(systemctl show -P MainPID coracle); cat cmdline environ | tr '\\0' '\\n'");
    for expected in
        [r#"--audit-log-path=/var/log/audit 100% $HOME "x".log"#, "HTTPS_PROXY=http://u:p%40$x@proxy.test:1"]
    {
        assert!(process.lines().any(|line| line == expected), "{process}");
    }
    host.connect();
    assert_eq!(host.get("node/guest", r#".status.conditions[?(@.type=="Ready")].status"#), "True");
    let report = host.sh("coracle doctor");
    assert!(report.contains("ok      ports"), "the cluster's own ports are no conflict: {report}");
}

fn deploy_from_the_private_registry(host: &mut Host) {
    let registry = &host.registry_name;
    let auths = json!({"auths": {(registry.clone()): {"username": images::USER, "password": images::PASSWORD}}});
    let manifest = format!(
        "apiVersion: v1
kind: Secret
metadata: {{name: registry}}
type: kubernetes.io/dockerconfigjson
stringData: {{.dockerconfigjson: '{auths}'}}
---
apiVersion: apps/v1
kind: Deployment
metadata: {{name: web}}
spec:
  replicas: 2
  selector: {{matchLabels: {{app: web}}}}
  template:
    metadata: {{labels: {{app: web}}}}
    spec:
      imagePullSecrets: [{{name: registry}}]
      containers:
      - name: web
        image: {registry}/web:1
        command: [sh, -c, 'trap \"sleep 2; echo SIGTERM >>/signals/log; exit\" TERM; httpd -f -p 8080 -h /www & wait']
        volumeMounts: [{{name: signals, mountPath: /signals}}]
      volumes: [{{name: signals, hostPath: {{path: /signals, type: DirectoryOrCreate}}}}]
---
apiVersion: v1
kind: Service
metadata: {{name: web}}
spec:
  type: NodePort
  selector: {{app: web}}
  ports: [{{port: 80, targetPort: 8080, nodePort: {NODE_PORT}}}]
"
    );
    apply(host, &manifest);
    assert_serves(host);
}

/// Skips validation, for which the guest would have to build the OpenAPI documents.
fn apply(host: &Host, manifest: &str) {
    let (succeeded, output) = host.kubectl.with_input(&["create", "--validate=false", "-f", "-"], manifest);
    assert!(succeeded, "{output}");
}

/// The Service responds on its node port, and to a pod by its DNS name.
fn assert_serves(host: &Host) {
    host.wait_until("the node port", || host.fetch("/top").as_deref() == Some("3"));
    host.wait_until("two available replicas", || host.get("deployment/web", ".status.availableReplicas") == "2");
    let script = "for n in $(seq 11); do wget -qO- http://web.default.svc.cluster.local/$n; done";
    host.wait_until("every layer's file through the Service", || {
        let output = host.kubectl.command(&["exec", "deployment/web", "--", "sh", "-c", script]).output();
        output.expect("run kubectl").stdout == b"1234567891011"
    });
}

fn run_pods_that_depend_on_the_kernel(host: &mut Host) {
    host.sh("coracle image load /images/deep");
    let layers = "ls /www | wc -l; cat /www/top";
    let pods = [
        ("deep", "hostUsers: true", layers.to_owned(), "127\n126"),
        (
            "userns",
            // The token's volume is a tmpfs, which Linux 6.1 cannot idmap.
            "hostUsers: false\n  automountServiceAccountToken: false",
            format!("awk \"{{print \\$3}}\" /proc/self/uid_map; {layers}"),
            "65536\n127\n126",
        ),
        (
            "apparmor",
            "securityContext: {appArmorProfile: {type: RuntimeDefault}}",
            "cat /proc/self/attr/current".to_owned(),
            "coracle-default (enforce)\n",
        ),
    ];
    let manifests = pods.iter().map(|(name, spec, script, _)| {
        format!(
            "---
apiVersion: v1
kind: Pod
metadata: {{name: {name}}}
spec:
  restartPolicy: Never
  {spec}
  containers: [{{name: main, image: '{DEEP_IMAGE}', command: [sh, -c, '{script}']}}]
"
        )
    });
    apply(host, &manifests.collect::<String>());
    for (name, _, _, expected) in pods {
        let phase = || host.get(&format!("pod/{name}"), ".status.phase");
        host.wait_until(name, || matches!(phase().as_str(), "Succeeded" | "Failed"));
        assert_eq!((phase().as_str(), host.kubectl.ok(&["logs", name]).trim_end()), ("Succeeded", expected.trim_end()));
    }
    let _ = host.kubectl.ok(&["delete", "pods", "deep", "userns", "apparmor"]);
}

fn restarts_and_updates_keep_containers(host: &mut Host) {
    let servers = "pgrep -f '^httpd'";
    let before = host.sh(servers);
    assert_eq!(before.lines().count(), 2);
    host.sh("systemctl restart coracle");
    // An update that does not start is rolled back.
    let error = host.sh_fails(&format!("coracle service install {FLAGS} --token-auth-file missing.csv"));
    assert!(error.contains("/missing.csv") && error.contains("runs with its previous configuration"), "{error}");
    let error = host.sh_fails("coracle reset --yes");
    assert!(error.contains("coracle service uninstall"), "{error}");
    assert_serves(host);
    assert_eq!(host.sh(servers), before);
    assert_eq!(host.get("pods", ".items[*].status.containerStatuses[0].restartCount"), "0 0");
    assert_eq!(host.sh("ls /signals"), "");
}

fn reboot_with_another_address(host: &mut Host) {
    let console = host.guest.reboot(SECOND_ADDRESS, "").expect("reboot");
    // After 90 s, systemd names each process that it has to kill.
    assert!(console.contains("Sending SIGKILL to remaining processes"), "{console}");
    assert!(!console.contains("Sending SIGKILL to PID"), "{console}");
    assert_eq!(host.sh("cat /signals/log"), "SIGTERM\nSIGTERM");
    assert_eq!(host.sh("journalctl -b -1 -u coracle | grep -E 'Stopped|timed out' | tail -n 1 | grep -c Stopped"), "1");
    host.wait_until("the service", || host.sh("systemctl is-active coracle || true") == "active");
    host.connect();
    assert_serves(host);
    let address = SECOND_ADDRESS.to_string();
    assert_eq!(host.get("node/guest", r#".status.addresses[?(@.type=="InternalIP")].address"#), address);
    host.wait_until("the pods' host IP", || {
        host.get("pods", ".items[*].status.hostIP") == format!("{address} {address}")
    });
    let sorted = |text: String| text.split(' ').map(str::to_owned).collect::<std::collections::BTreeSet<_>>();
    host.wait_until("endpoints that match the pods", || {
        let endpoints = host.get("endpoints/web", ".subsets[*].addresses[*].ip");
        sorted(endpoints) == sorted(host.get("pods", ".items[*].status.podIP"))
    });
}

fn uninstall_and_reset(host: &mut Host) {
    host.sh("runuser -u ada -- sudo coracle service uninstall");
    assert_eq!(host.sh("find /etc/systemd -name 'coracle*'; pgrep -cf '^httpd'"), "2");
    host.sh("runuser -u ada -- sudo coracle reset --keep-engine=false --yes");
    let leftovers = "ls -A /home/ada/.kube; ls -d /var/lib/coracle /sys/fs/cgroup/coracle 2>/dev/null || true
                     nft list tables; pgrep -f '^httpd' || true; cat /proc/sys/net/ipv4/ip_forward";
    assert_eq!(host.sh(leftovers), "0");
}

fn init_installs_the_service(host: &mut Host) {
    let output = host.sh("coracle init --no-node");
    assert!(output.contains("--discovery-token-ca-cert-hash sha256:"), "{output}");
    assert_eq!(host.sh("systemctl is-enabled coracle; systemctl is-active coracle"), "enabled\nactive");
    assert!(host.sh("systemctl restart coracle; coracle token list").contains("Created by coracle init"));
    host.sh("coracle service uninstall; coracle reset --yes");
}

fn failed_install_leaves_no_service(host: &mut Host) {
    let error = host.sh_fails("coracle service install --no-node --listen 10.0.2.99:6443");
    assert!(error.contains("10.0.2.99") && error.contains("The service was not installed."), "{error}");
    assert_eq!(host.sh("find /etc/systemd -name 'coracle*'"), "");
}

fn doctor_names_the_boot_option(host: &mut Host) {
    host.guest.reboot(SECOND_ADDRESS, "cgroup_disable=memory").expect("reboot");
    for command in ["doctor", "up"] {
        let report = host.sh_fails(&format!("coracle {command}"));
        assert!(report.contains("replace `cgroup_disable=memory` with `cgroup_enable=memory"), "{report}");
    }
    host.sh("test ! -e /var/lib/coracle");
}
