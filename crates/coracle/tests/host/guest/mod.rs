//! Tests in an emulated guest, for what the host's kernel cannot do.
//!
//! The guest has cgroup v2 with every controller, AppArmor and full capabilities. The real binary runs, limits,
//! OOM-kills, resizes and removes pods there, driven by a stock kubectl on the host.

mod arm64;
mod cgroups;
mod growth;
mod laptop;
mod one_pod;
mod power_cuts;
mod rootless;
pub mod selinux;
mod settings;
mod storage;
mod views;

use std::path::{Path, PathBuf};
use std::time::Duration;

use coracle_guest::{File, Guest, Options};
use coracle_testkit::{Kubectl, busybox_files, coracle_binary, isolated_command, wait_for, write_layout};

/// The guest is emulated, and may share its CPUs with a compiler.
const TIMEOUT: Duration = Duration::from_secs(600);
/// The emulator takes minutes of CPU time to translate the binary.
const START_TIMEOUT: Duration = Duration::from_secs(900);
const PORT: u16 = 6443;
const IMAGE: &str = "localhost/busybox:1.0";

/// A cluster in a guest.
struct GuestCluster {
    guest: Guest,
    kubectl: Kubectl,
    _dir: tempfile::TempDir,
}

impl GuestCluster {
    fn start() -> Self {
        Self::start_with(Vec::new())
    }

    fn start_with(more_files: Vec<File>) -> Self {
        let dir = tempfile::tempdir().expect("temp");
        let mut files = cluster_files(dir.path());
        files.extend(apparmor_parser_files().into_iter().chain(more_files));
        let options = Options { files, ports: vec![PORT], ..Options::default() };
        // An emulated debug build needs more than the default minute for a large object.
        Self::up(Guest::start(&options).expect("a guest"), dir, "--request-timeout=10m")
    }

    /// Runs `up` with more `flags` in a guest that has the binary, the image in `/busybox`, and [`PORT`] forwarded.
    fn up(guest: Guest, dir: tempfile::TempDir, flags: &str) -> Self {
        let script = format!("{}\ncoracle image load /busybox", up_script(flags));
        guest.ok(&script, START_TIMEOUT).expect("the cluster starts");
        let text = guest.ok("cat /root/kubeconfig", TIMEOUT).expect("kubeconfig");
        let port = guest.port(PORT).expect("forwarded");
        let kubeconfig = dir.path().join("kubeconfig");
        let lines = text.lines().map(|line| match line.split_once("server:") {
            Some((before, _)) => format!("{before}server: https://127.0.0.1:{port}"),
            None => line.to_owned(),
        });
        std::fs::write(&kubeconfig, lines.collect::<Vec<_>>().join("\n")).expect("kubeconfig");
        let kubectl = Kubectl { kubeconfig, namespace: "default".to_owned() };
        wait_for("the default service account", TIMEOUT, || {
            (!kubectl.value("serviceaccount/default", ".metadata.uid").is_empty()).then_some(())
        });
        Self { guest, kubectl, _dir: dir }
    }

    /// Ends `up`, and leaves the pods running.
    fn stop(&self) {
        let _ = self.ok("pid=$(cat /run/up.pid)\nkill -INT $pid\nwhile kill -0 $pid 2>/dev/null; do sleep 0.1; done");
    }

    fn start_again(&self, flags: &str) {
        self.guest.ok(&up_script(flags), START_TIMEOUT).expect("the cluster starts again");
    }

    /// Runs a script in the guest and returns its output.
    fn ok(&self, script: &str) -> String {
        match self.guest.ok(script, TIMEOUT) {
            Ok(text) => text.trim_end().to_owned(),
            Err(error) => panic!("{error:#}\n{}", self.log()),
        }
    }

    /// Returns the directory of a pod's cgroup.
    fn cgroup(&self, pod: &str) -> String {
        let uid = self.kubectl.value(&format!("pod/{pod}"), ".metadata.uid");
        self.ok(&format!("find /sys/fs/cgroup/kubepods -type d -name pod{uid}"))
    }

    /// Reads a file of the pod's cgroup.
    fn cgroup_file(&self, pod: &str, file: &str) -> String {
        self.ok(&format!("cat {}/{file}", self.cgroup(pod)))
    }

    fn in_container(&self, pod: &str, script: &str) -> String {
        self.kubectl.ok(&["exec", pod, "--", "sh", "-c", script]).trim_end().to_owned()
    }

    fn log(&self) -> String {
        let log = self.guest.run("tail -n 80 /run/up.log; dmesg | tail -n 30", TIMEOUT);
        log.map(|outcome| outcome.text).unwrap_or_default()
    }
}

/// Returns a script that starts `up` in the background, and waits until it is ready.
fn up_script(flags: &str) -> String {
    format!(
        "grep -q securityfs /proc/mounts || mount -t securityfs securityfs /sys/kernel/security\n\
         : >/run/up.log; tail -f /run/up.log >/dev/console 2>&1 & console=$!\n\
         coracle up --listen 0.0.0.0:6443 --node-name guest --kubeconfig /root/kubeconfig --log info {flags} >/run/up.log 2>&1 &\n\
         echo $! >/run/up.pid\n\
         until grep -q 'Ready after' /run/up.log; do kill -0 $! || {{ cat /run/up.log; exit 1; }}; sleep 0.1; done\n\
         kill $console"
    )
}

/// Writes the binary and the image to `dir`.
fn cluster_files(dir: &Path) -> Vec<File> {
    let layout = dir.join("busybox");
    write_layout(&layout, IMAGE, &busybox_files().expect("busybox")).expect("layout");
    let file = |source: PathBuf, target: &str| File { source, target: target.to_owned() };
    vec![file(stripped_binary(dir), "/bin/coracle"), file(layout, "/busybox")]
}

/// Copies the binary without debug information, which halves its size.
fn stripped_binary(dir: &Path) -> PathBuf {
    let target = dir.join("coracle");
    let binary = coracle_binary();
    let status =
        isolated_command("strip").arg("-o").arg(&target).arg(binary).status().expect("strip: run scripts/setup");
    assert!(status.success(), "strip {binary}");
    target
}

fn apparmor_parser_files() -> Vec<File> {
    let abi = File { source: "/etc/apparmor.d/abi".into(), target: "/etc/apparmor.d/abi".to_owned() };
    [program_files(&["/sbin/apparmor_parser"]), vec![abi]].concat()
}

/// Returns programs of the host with their shared libraries.
fn program_files(programs: &[&str]) -> Vec<File> {
    let libraries =
        String::from_utf8(isolated_command("ldd").args(programs).output().expect("ldd").stdout).expect("UTF-8");
    let libraries = libraries.split_whitespace().filter(|word| word.starts_with('/') && !word.ends_with(':'));
    let paths: std::collections::BTreeSet<_> = libraries.chain(programs.iter().copied()).collect();
    let file = |path: &str| File {
        source: Path::new(path).canonicalize().unwrap_or_else(|_| panic!("{path}: run scripts/setup")),
        target: path.to_owned(),
    };
    paths.into_iter().map(file).collect()
}

/// Returns the manifest of a pod with one container. `resources` is JSON.
fn pod(name: &str, command: &str, resources: &str) -> String {
    format!(
        "apiVersion: v1
kind: Pod
metadata:
  name: {name}
spec:
  restartPolicy: Never
  terminationGracePeriodSeconds: 1
  containers:
  - name: main
    image: {IMAGE}
    command: [sh, -c, '{command}']
    resources: {resources}
---
"
    )
}

const SLEEP: &str = "exec sleep 100000";

#[test]
#[ignore = "slow: CI runs one pod in a guest"]
fn pods_are_limited_by_cgroup_v2() {
    let cluster = GuestCluster::start();
    start_limited_pods(&cluster);
    oom_kills_whole_containers(&cluster);
    limits_are_enforced(&cluster);
    oom_scores_and_cpu_weights_follow_qos(&cluster);
    resizes_in_place(&cluster);
    apparmor_confines_containers_and_exec(&cluster);
    exec_joins_nested_cgroups(&cluster);
    a_privileged_container_of_the_engine_stays_within_its_limit(&cluster);
    user_namespaces_are_announced_where_they_work(&cluster);
    deletion_removes_the_pod_cgroup(&cluster);
    growth::a_sample_leaves_room_for_another_namespace(&cluster);
    reset_removes_everything(&cluster);
}

fn start_limited_pods(cluster: &GuestCluster) {
    let memory = r#"{"limits": {"memory": "24Mi"}}"#;
    let guaranteed = r#"{"limits": {"cpu": "200m", "memory": "64Mi"}}"#;
    cluster.kubectl.apply(
        &[
            pod("oom", "exec tail /dev/zero", memory),
            pod("oom-child", "tail /dev/zero & sleep 100000", memory),
            pod("guaranteed", SLEEP, guaranteed),
            pod("busy", "while :; do :; done", r#"{"limits": {"cpu": "50m"}}"#),
            pod("burstable", SLEEP, r#"{"requests": {"cpu": "500m", "memory": "100Mi"}}"#),
            pod("besteffort", "trap : TERM; (setsid sleep 100000 &); while :; do sleep 1; done", "{}"),
        ]
        .concat(),
    );
    for pod in ["guaranteed", "busy", "burstable", "besteffort"] {
        cluster.kubectl.wait(&format!("pod/{pod}"), ".status.phase", "Running", TIMEOUT);
    }
}

/// An OOM kill ends the whole container, whichever process exceeded the limit.
fn oom_kills_whole_containers(cluster: &GuestCluster) {
    for pod in ["oom", "oom-child"] {
        let object = format!("pod/{pod}");
        cluster.kubectl.wait(&object, ".status.phase", "Failed", TIMEOUT);
        let state = cluster.kubectl.value(&object, ".status.containerStatuses[0].state.terminated");
        assert!(state.contains(r#""reason":"OOMKilled""#) && state.contains(r#""exitCode":137"#), "{pod}: {state}");
    }
}

fn limits_are_enforced(cluster: &GuestCluster) {
    let container = "cat /sys/fs/cgroup/cpu.max /sys/fs/cgroup/memory.max /sys/fs/cgroup/memory.oom.group";
    assert_eq!(cluster.in_container("guaranteed", container), "20000 100000\n67108864\n1");
    assert_eq!(cluster.cgroup_file("guaranteed", "memory.oom.group"), "0");
    assert_eq!(cluster.in_container("besteffort", "cat /sys/fs/cgroup/memory.oom.group"), "1");
    assert_eq!(cluster.in_container("besteffort", "cat /sys/fs/cgroup/hugetlb.2MB.max"), "0");
    assert_eq!(cluster.in_container("besteffort", "ulimit -u; ulimit -c"), "unlimited\nunlimited");
    assert_eq!(cluster.cgroup_file("guaranteed", "cpu.max"), "20000 100000");
    assert_eq!(cluster.cgroup_file("guaranteed", "memory.max"), "67108864");
    assert_eq!(
        cluster.in_container("guaranteed", "cat /sys/fs/cgroup/cgroup.controllers | tr \" \" \"\\n\" | grep -c ."),
        "6"
    );
    // A container sees only its own cgroup, and cannot change its limits.
    let rejected = cluster.in_container("guaranteed", "echo max > /sys/fs/cgroup/memory.max || echo refused");
    assert!(rejected.ends_with("refused"), "{rejected}");
    let throttled = wait_for("throttling", TIMEOUT, || {
        let text = cluster.cgroup_file("busy", "cpu.stat");
        let count = text.lines().find_map(|line| line.strip_prefix("nr_throttled "))?.parse::<u64>().ok()?;
        (count > 3).then_some(count)
    });
    println!("throttled {throttled} times");
    wait_for("usage in the node's summary", TIMEOUT, || {
        let text = cluster.kubectl.ok(&["get", "--raw", "/api/v1/nodes/guest/proxy/stats/summary"]);
        let summary: coracle_json::Value = coracle_json::from_str(&text).ok()?;
        let busy = summary["pods"].as_array()?.iter().find(|pod| pod["podRef"]["name"] == "busy")?.clone();
        let used = |path: &str| busy["containers"][0].pointer(path).and_then(coracle_json::Value::as_u64).unwrap_or(0);
        (used("/cpu/usageCoreNanoSeconds") > 0 && used("/memory/workingSetBytes") > 0).then_some(())
    });
}

/// Source: kubelet `qos` policy and `MilliCPUToShares`, KEP-2254 for weights.
fn oom_scores_and_cpu_weights_follow_qos(cluster: &GuestCluster) {
    let score = "cat /proc/1/oom_score_adj";
    assert_eq!(cluster.in_container("guaranteed", score), "-997");
    assert_eq!(cluster.in_container("besteffort", score), "1000");
    // The server and the shims are OOM-killed last.
    let own = "for pid in $(cat /run/up.pid) $(cat /sys/fs/cgroup/coracle/shims/cgroup.procs | head -n 1)\n\
               do cat /proc/$pid/oom_score_adj; done";
    assert_eq!(cluster.ok(own), "-999\n-998");
    let burstable: i32 = cluster.in_container("burstable", score).parse().expect("a number");
    assert!((2..1000).contains(&burstable), "{burstable}");
    assert_eq!(cluster.cgroup_file("burstable", "cpu.weight"), "20");
    assert_eq!(cluster.cgroup_file("besteffort", "cpu.weight"), "1");
    // QoS cgroups are weighted by the requests of their pods.
    wait_for("the weights of the QoS cgroups", TIMEOUT, || {
        let text = cluster.ok("cd /sys/fs/cgroup/kubepods; cat besteffort/cpu.weight burstable/cpu.weight");
        (text == "1\n22").then_some(())
    });
    let open_files: u64 = cluster.in_container("guaranteed", "ulimit -Hn").parse().expect("a number");
    assert!(open_files >= 524_288, "{open_files}");
}

fn resizes_in_place(cluster: &GuestCluster) {
    let resize = |cpu: &str, memory: &str| {
        let limits = format!(r#"{{"cpu":"{cpu}","memory":"{memory}"}}"#);
        let patch = format!(
            r#"{{"spec":{{"containers":[{{"name":"main","resources":{{"requests":{limits},"limits":{limits}}}}}]}}}}"#
        );
        let _ = cluster.kubectl.ok(&["patch", "pod", "guaranteed", "--subresource", "resize", "--patch", &patch]);
        let status = ".status.containerStatuses[0].resources.limits";
        cluster.kubectl.wait("pod/guaranteed", &format!("{status}.cpu"), cpu, TIMEOUT);
        cluster.kubectl.wait("pod/guaranteed", &format!("{status}.memory"), memory, TIMEOUT);
    };
    let read = "cat /sys/fs/cgroup/cpu.max /sys/fs/cgroup/memory.max /sys/fs/cgroup/cpu.weight";
    resize("400m", "96Mi");
    assert_eq!(cluster.in_container("guaranteed", read), "40000 100000\n100663296\n49");
    assert_eq!(cluster.cgroup_file("guaranteed", "memory.max"), "100663296");
    resize("300m", "48Mi");
    assert_eq!(cluster.in_container("guaranteed", read), "30000 100000\n50331648\n40");
    assert_eq!(cluster.cgroup_file("guaranteed", "memory.max"), "50331648");
    assert_eq!(cluster.cgroup_file("guaranteed", "cpu.max"), "30000 100000");
    assert_eq!(cluster.kubectl.value("pod/guaranteed", ".status.containerStatuses[0].restartCount"), "0");
}

/// Starts a pod whose container has the given `securityContext`, and waits until it runs.
fn start_with_context(cluster: &GuestCluster, name: &str, command: &str, context: &str) {
    cluster.kubectl.apply(&pod(name, command, &format!("{{}}\n    securityContext: {context}")));
    cluster.kubectl.wait(&format!("pod/{name}"), ".status.phase", "Running", TIMEOUT);
}

fn apparmor_confines_containers_and_exec(cluster: &GuestCluster) {
    let _ = cluster.ok("echo 'profile custom flags=(attach_disconnected) { file, signal, ptrace, deny /denied w, }' \
                      | /sbin/apparmor_parser -rK");
    let default = "{appArmorProfile: {type: RuntimeDefault}, capabilities: {add: [SYS_ADMIN, NO_SUCH]}}";
    let custom = "{appArmorProfile: {type: Localhost, localhostProfile: custom}, allowPrivilegeEscalation: false}";
    start_with_context(cluster, "default", SLEEP, default);
    start_with_context(cluster, "custom", SLEEP, custom);
    start_with_context(cluster, "unconfined", SLEEP, "{appArmorProfile: {type: Unconfined}}");
    let script = "cat /proc/1/attr/current /proc/self/attr/current; mkdir /m; \
                  mount -t tmpfs x /m 2>/dev/null || echo no mount; touch /denied 2>/dev/null || echo no write";
    let confined = "coracle-default (enforce)\ncoracle-default (enforce)\nno mount";
    assert_eq!(cluster.in_container("default", script), confined);
    assert_eq!(cluster.in_container("burstable", script), confined);
    assert_eq!(cluster.in_container("custom", script), "custom (enforce)\ncustom (enforce)\nno mount\nno write");
    assert_eq!(cluster.in_container("unconfined", script), "unconfined\nunconfined\nno mount");

    // Ubuntu's setting makes the kernel stack a container's profile on the runtime's.
    let stacks = "/proc/sys/kernel/apparmor_restrict_unprivileged_unconfined";
    let _ = cluster.ok(&format!("echo 1 >{stacks}"));
    assert_eq!(cluster.in_container("default", "sleep 999 & kill $! && echo sent"), "sent");
    let _ = cluster.ok(&format!("echo 0 >{stacks}"));

    // A package's profile gives Coracle a label that it did not have when it loaded the default profile.
    let _ = cluster.ok("echo 'profile packaged flags=(unconfined) {}' | /sbin/apparmor_parser -rK");
    let first = format!("$(cat {}/*/cgroup.procs | sort -n | tail -n 1)", cluster.cgroup("default"));
    let signal = "echo changeprofile packaged >/proc/self/attr/current && kill -CONT $0";
    let _ = cluster.ok(&format!("sh -c '{signal}' {first}"));

    wait_for("the warning about the unknown capability", TIMEOUT, || {
        cluster.kubectl.ok(&["get", "events"]).contains("UnknownCapability").then_some(())
    });
}

/// Like systemd or Docker in a container, the first process moves to a child cgroup and enables controllers.
fn exec_joins_nested_cgroups(cluster: &GuestCluster) {
    let nest = "cd /sys/fs/cgroup$(cut -d: -f3 /proc/1/cgroup) && mkdir inner && echo 1 >inner/cgroup.procs && \
                echo +memory >cgroup.subtree_control && echo nested && exec sleep 100000";
    start_with_context(cluster, "nested", nest, "{privileged: true}");
    wait_for("nested cgroups", TIMEOUT, || cluster.kubectl.ok(&["logs", "nested"]).contains("nested").then_some(()));
    let cgroup = cluster.in_container("nested", "cat /proc/self/cgroup");
    assert!(cgroup.starts_with("0::/kubepods/besteffort/pod") && cgroup.ends_with("/inner"), "{cgroup}");
}

/// Whatever cgroup it creates is below the root that it sees.
fn a_privileged_container_of_the_engine_stays_within_its_limit(cluster: &GuestCluster) {
    let run = format!("coracle run --rm --network none --privileged --memory 64m {IMAGE}");
    let script = "cd /sys/fs/cgroup; mkdir inner && cat memory.max";
    assert_eq!(cluster.ok(&format!("{run} sh -c '{script}'")), "67108864");
}

/// Before Linux 6.3 they work only for pods without a volume on tmpfs.
fn user_namespaces_are_announced_where_they_work(cluster: &GuestCluster) {
    let release = cluster.ok("uname -r");
    let version: Vec<u32> = release.split('.').take(2).map(|part| part.parse().expect("a number")).collect();
    let is_supported = version >= vec![6, 3];
    let announced = cluster.kubectl.value("node/guest", ".status.runtimeHandlers[0].features.userNamespaces");
    assert_eq!(announced, is_supported.to_string(), "{release}");
    let spec = format!(
        "spec:\n  hostUsers: false\n  automountServiceAccountToken: {is_supported}\n  \
         volumes: [{{name: image, image: {{reference: '{IMAGE}'}}}}]\n"
    );
    let manifest = pod("userns", SLEEP, "{}\n    volumeMounts: [{name: image, mountPath: /image}]");
    cluster.kubectl.apply(&manifest.replace("spec:\n", &spec));
    cluster.kubectl.wait("pod/userns", ".status.phase", "Running", TIMEOUT);
    assert_eq!(cluster.in_container("userns", "stat -c %u /bin/busybox /image/bin/busybox /dev/shm"), "0\n0\n0");
}

/// A daemonized process still belongs to the pod, and so does the sandbox's.
fn deletion_removes_the_pod_cgroup(cluster: &GuestCluster) {
    let group = cluster.cgroup("besteffort");
    assert_eq!(cluster.ok(&format!("cat {group}/*/cgroup.procs | wc -l")), "4");
    let _ = cluster.kubectl.ok(&["delete", "pod", "besteffort", "--timeout=120s"]);
    wait_for("the removal of the pod's cgroup", TIMEOUT, || {
        cluster.guest.run(&format!("test ! -e {group}"), TIMEOUT).ok().filter(|outcome| outcome.code == 0)
    });
}

fn reset_removes_everything(cluster: &GuestCluster) {
    cluster.stop();
    let text = cluster.ok("coracle reset --keep-engine=false --yes");
    assert!(text.starts_with("Removed the cluster"), "{text}");
    // The shims exit asynchronously.
    wait_for("the last process to exit", TIMEOUT, || {
        cluster.guest.run("! ps | grep -q '[c]oracle'", TIMEOUT).ok().filter(|outcome| outcome.code == 0)
    });
    let leftovers = cluster.ok("find /sys/fs/cgroup -name '*coracle*' -o -name kubepods\n\
         find /run/netns /var/lib/coracle 2>/dev/null | grep coracle || true\n\
         grep coracle /proc/mounts /sys/kernel/security/apparmor/profiles || true");
    assert_eq!(leftovers, "");
}
