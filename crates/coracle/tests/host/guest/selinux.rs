//! A node and the engine in a guest that enforces Debian's SELinux policy, with the rules of the guide.

use std::path::Path;
use std::process::Command;

use coracle_guest::{File, Guest, Options};
use coracle_json::{Value, json};
use coracle_testkit::wait_for;

use super::{GuestCluster, IMAGE, PORT, TIMEOUT, cluster_files, program_files};

const GUIDE: &str = include_str!("../../../../../docs/guides/selinux.md");
/// The guest's init and its module loader have no labels.
const GUEST_RULES: &str = "(typepermissive kernel_t)\n";
const OWN_LABEL: &str = "tr -d '\\0' </proc/self/attr/current";

#[test]
#[ignore = "slow: boots a guest"]
fn selinux_confines_pods_and_containers() {
    let cluster = enforcing_cluster();
    let label = a_pod_uses_its_own_files(&cluster);
    a_host_path_opens_no_other_pods_files(&cluster, &label);
    pods_that_share_a_pvc_keep_their_access(&cluster);
    other_kinds_of_pod_have_their_labels(&cluster);
    a_level_outlives_its_sandbox(&cluster, &label);
    let _ = cluster.kubectl.ok(&["delete", "pod", "owner"]);
    cluster.stop();

    let _ = cluster.ok(include_str!("selinux_engine.sh"));
    the_flag_turns_the_labels_on(&cluster);
    the_demo_responds(&cluster);
}

#[test]
#[ignore = "slow: boots a guest"]
fn an_upgrade_starts_its_trial_pod() {
    let cluster = enforcing_cluster();
    let plan = cluster.ok("cp /bin/coracle /root/new; echo >>/root/new; coracle upgrade /root/new --dry-run");
    assert!(plan.contains("upgrade to"), "{plan}");
    assert_eq!(cluster.ok("find /var/lib/coracle/node/images/tmp -name 'coracle-upgrade-*'"), "");
}

fn enforcing_cluster() -> GuestCluster {
    let dir = tempfile::tempdir().expect("create a directory");
    let files = [cluster_files(dir.path()), policy_files(dir.path())].concat();
    let options = Options {
        files,
        ports: vec![PORT],
        disk_mib: 3072,
        kernel_arguments: "security=selinux".into(),
        ..Options::default()
    };
    let guest = Guest::start(&options).expect("a guest");
    let state = guest.ok(&format!("cat /sys/fs/selinux/enforce; echo; {OWN_LABEL}"), TIMEOUT).expect("SELinux");
    assert_eq!(state, "1\nsystem_u:system_r:initrc_t:s0", "{}", guest.console());

    // `upgrade` leaves a binary in /bin to the package manager.
    let script = "mkdir -p /usr/local/bin; mv /bin/coracle /usr/local/bin; ln -s /usr/local/bin/coracle /bin";
    guest.ok(script, TIMEOUT).expect("move the binary");
    GuestCluster::up(guest, dir, "")
}

/// Returns the guide's policy module for Debian.
pub fn rules_of_the_guide() -> &'static str {
    let (_, rules) = GUIDE.split_once("```cil\n").expect("rules in the guide");
    rules.split_once("```").expect("the end of the rules").0
}

/// The demo starts next, without the flag, and so shows that the setting is kept.
fn the_flag_turns_the_labels_on(cluster: &GuestCluster) {
    let doctor_says = |text: &str| {
        let report = cluster.ok("coracle doctor || true");
        assert!(report.contains(text), "{report}");
    };
    // The node now is like one that has run containers before the host got SELinux.
    let _ = cluster.ok("rm /var/lib/coracle/node/selinux");
    cluster.start_again("");
    doctor_says("SELinux does not confine containers, since this node has run some");
    start(cluster, "before", json!({}), json!({}));
    let unconfined = cluster.in_container("before", OWN_LABEL);
    assert!(!unconfined.contains(":container_t:"), "{unconfined}");
    cluster.stop();

    cluster.start_again("--selinux");
    doctor_says("SELinux confines containers");
    start(cluster, "after", json!({}), json!({}));
    assert!(cluster.in_container("after", OWN_LABEL).contains(":container_t:s0:c"));
    assert_eq!(cluster.in_container("before", OWN_LABEL), unconfined);
    assert_eq!(cluster.kubectl.value("pod/before", ".status.containerStatuses[0].restartCount"), "0");
    let _ = cluster.kubectl.ok(&["delete", "pod", "before", "after"]);
    cluster.stop();
}

fn the_demo_responds(cluster: &GuestCluster) {
    cluster.start_again("--demo");
    wait_for("the end of the demo", TIMEOUT, || {
        let log = cluster.ok("cat /run/up.log; kill -0 $(cat /run/up.pid)");
        log.contains("called through DNS and Service").then_some(())
    });
    let labels = cluster.ok("for pid in $(cat /sys/fs/cgroup/kubepods/*/*/*/cgroup.procs); do grep -o container_t /proc/$pid/attr/current || true; done");
    assert_eq!(labels, "container_t\ncontainer_t");
}

/// Compiles the policy in `dir`, and returns what the guest needs to enforce it.
fn policy_files(dir: &Path) -> Vec<File> {
    let packages = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../target/selinux");
    assert!(packages.exists(), "{}: run scripts/setup --slow", packages.display());
    let rules = rules_of_the_guide();
    std::fs::write(dir.join("coracle.cil"), format!("{rules}{GUEST_RULES}")).expect("write the rules");
    std::fs::write(dir.join("boot.sh"), include_str!("selinux_boot.sh")).expect("write the script");

    let mut compile = Command::new("bash");
    compile.args(["-c", include_str!("selinux_policy.sh"), "compile"]).arg(&packages).current_dir(dir);
    assert!(compile.status().expect("run bash").success());

    let contexts = "etc/selinux/default/contexts/lxc_contexts";
    let own = [
        (dir.join("policy"), "/selinux/policy"),
        (dir.join("boot.sh"), "/etc/before-agent"),
        (packages.join(contexts), contexts),
    ];
    let own = own.into_iter().map(|(source, target)| File { source, target: target.to_owned() });
    own.chain(program_files(&["/usr/bin/chcon", "/usr/bin/stat"])).collect()
}

/// Starts a pod that mounts each of its volumes at `/NAME`, and waits until it is ready.
fn start(cluster: &GuestCluster, name: &str, mut spec: Value, mut container: Value) {
    let volumes = spec["volumes"].as_array().into_iter().flatten().filter_map(|volume| volume["name"].as_str());
    let mounts: Vec<_> = volumes.map(|name| json!({"name": name, "mountPath": format!("/{name}")})).collect();
    container["volumeMounts"] = json!(mounts);
    container["name"] = json!("main");
    container["image"] = json!(IMAGE);
    container["command"] = json!(["sh", "-c", "echo started >/dev/stdout; exec sleep 100000"]);
    spec["containers"] = json!([container]);
    spec["terminationGracePeriodSeconds"] = json!(1);

    let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": spec});
    cluster.kubectl.apply(&pod.to_string());
    cluster.kubectl.wait(&format!("pod/{name}"), ".status.containerStatuses[0].ready", "true", TIMEOUT);
}

fn set_secret(cluster: &GuestCluster, value: &str) {
    let secret =
        json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "key"}, "stringData": {"key": value}});
    cluster.kubectl.apply(&secret.to_string());
}

/// Returns the label of the pod `owner`.
fn a_pod_uses_its_own_files(cluster: &GuestCluster) -> String {
    set_secret(cluster, "first");
    let claim = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Mi"}}});
    let volumes = json!([
        {"name": "disk", "emptyDir": {}},
        {"name": "memory", "emptyDir": {"medium": "Memory"}},
        {"name": "claim", "ephemeral": {"volumeClaimTemplate": {"spec": claim}}},
        {"name": "secret", "secret": {"secretName": "key"}},
        {"name": "image", "image": {"reference": IMAGE}},
    ]);
    let probe =
        json!({"exec": {"command": ["grep", "-q", "container_t", "/proc/self/attr/current"]}, "timeoutSeconds": 60});
    start(cluster, "owner", json!({"volumes": volumes}), json!({"readinessProbe": probe}));

    let label = cluster.in_container("owner", OWN_LABEL);
    assert!(label.starts_with("system_u:system_r:container_t:s0:c"), "{label}");
    let script = "set -e; for dir in / /disk /memory /claim /dev/shm; do echo private >$dir/file; done; chown 7 /file
        echo done >/dev/termination-log; cat /etc/hosts /etc/resolv.conf /etc/hostname /var/run/secrets/*/*/token >/dev/null
        /image/bin/busybox cat /secret/key";
    assert_eq!(cluster.in_container("owner", script), "first");
    assert_eq!(cluster.kubectl.ok(&["logs", "owner"]), "started\n");

    set_secret(cluster, "second");
    wait_for("the new Secret", TIMEOUT, || {
        (cluster.in_container("owner", "cat /secret/key") == "second").then_some(())
    });
    label
}

/// A pod of the same level does read them, so it is the level that separates the two.
fn a_host_path_opens_no_other_pods_files(cluster: &GuestCluster, label: &str) {
    let uid = cluster.kubectl.value("pod/owner", ".metadata.uid");
    let dir = format!("/var/lib/kubelet/pods/{uid}/volumes");
    let paths = [
        ("disk", format!("{dir}/kubernetes.io~empty-dir/disk")),
        ("key", cluster.ok(&format!("readlink -f {dir}/kubernetes.io~secret/secret/key"))),
        ("claim", cluster.ok("dirname $(find /var/lib/coracle/volumes -name file)")),
        ("host", cluster.ok("mkdir /var/lib/host; echo host >/var/lib/host/file; echo /var/lib/host")),
    ];
    let volumes: Vec<_> = paths.iter().map(|(name, path)| json!({"name": name, "hostPath": {"path": path}})).collect();
    let (_, level) = label.split_once("container_t:").expect("a level");
    start(cluster, "other", json!({"volumes": &volumes}), json!({}));
    start(
        cluster,
        "same",
        json!({"volumes": volumes, "securityContext": {"seLinuxOptions": {"level": level}}}),
        json!({}),
    );

    let read =
        "for file in /disk/file /key /claim/file /host/file; do echo $(cat $file 2>/dev/null || echo refused); done";
    assert_eq!(cluster.in_container("other", read), "refused\nrefused\nrefused\nrefused");
    assert_eq!(cluster.in_container("same", read), "private\nsecond\nprivate\nrefused");
    assert_eq!(cluster.ok("/usr/bin/stat -c %C /var/lib/host/file"), "system_u:object_r:var_lib_t:s0");
    let _ = cluster.kubectl.ok(&["delete", "pod", "other", "same", "--wait=false"]);
}

fn pods_that_share_a_pvc_keep_their_access(cluster: &GuestCluster) {
    let spec = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Mi"}}});
    let claim =
        json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": "data"}, "spec": spec});
    cluster.kubectl.apply(&claim.to_string());

    // The PVC of `owner` has that pod's own level, as every PVC had in 0.5.0.
    for (name, claim) in [("database", "data"), ("backup", "data"), ("visitor", "owner-claim")] {
        let volume = json!({"name": "claim", "persistentVolumeClaim": {"claimName": claim}});
        start(cluster, name, json!({"volumes": [volume]}), json!({}));
        let _ = cluster.in_container(name, "hostname >>/claim/users");
    }
    let append = "hostname >>/claim/users; xargs </claim/users";
    assert_eq!(cluster.in_container("database", append), "database backup database");
    assert_eq!(cluster.in_container("owner", append), "visitor owner");

    // The database has not named its level, so it keeps its access beside pods that name one.
    let options = |level: &str| json!({"seLinuxOptions": {"level": level}});
    let volumes = |read_only: bool| json!([{"name": "claim", "persistentVolumeClaim": {"claimName": "data", "readOnly": read_only}}]);
    start(cluster, "reader", json!({"volumes": volumes(true)}), json!({"securityContext": options("s0:c7,c9")}));
    assert_eq!(cluster.in_container("reader", "xargs </claim/users"), "database backup database");
    start(cluster, "named", json!({"volumes": volumes(false), "securityContext": options("s0:c1,c3")}), json!({}));
    let _ = cluster.in_container("named", "hostname >/claim/users");
    assert_eq!(cluster.in_container("database", &format!("touch /claim/new && {append}")), "named database");
    let _ = cluster.kubectl.ok(&["delete", "pod", "database", "backup", "visitor", "reader", "named"]);

    start(cluster, "alone", json!({"volumes": volumes(false), "securityContext": options("s0:c1,c3")}), json!({}));
    let label = cluster.ok("/usr/bin/stat -c %C $(find /var/lib/coracle/volumes -name new)");
    assert_eq!(label, "system_u:object_r:container_file_t:s0:c1,c3");
    let _ = cluster.kubectl.ok(&["delete", "pod", "alone", "--wait=false"]);
}

fn other_kinds_of_pod_have_their_labels(cluster: &GuestCluster) {
    start(cluster, "privileged", json!({}), json!({"securityContext": {"privileged": true}}));
    assert_eq!(cluster.in_container("privileged", OWN_LABEL), "system_u:system_r:spc_t:s0");

    start(cluster, "host", json!({"hostNetwork": true, "hostPID": true, "hostIPC": true}), json!({}));
    assert!(cluster.in_container("host", OWN_LABEL).contains(":container_t:s0:c"));
    assert!(!cluster.ok("/usr/bin/stat -c %C /dev/shm /dev/mqueue").contains("container"));

    let context = json!({"allowPrivilegeEscalation": false, "readOnlyRootFilesystem": true, "runAsUser": 7});
    let options = json!({"seLinuxOptions": {"level": "s0:c5,c6"}});
    let spec = json!({"hostUsers": false, "shareProcessNamespace": true, "securityContext": options});
    start(cluster, "strict", spec, json!({"securityContext": context}));
    assert_eq!(cluster.in_container("strict", OWN_LABEL), "system_u:system_r:container_t:s0:c5,c6");
    assert_eq!(cluster.in_container("strict", "cat /proc/1/comm"), "pause");
    let _ = cluster.kubectl.ok(&["delete", "pod", "privileged", "host", "strict", "--wait=false"]);
}

/// Without its shim, a pod is as after a reboot.
fn a_level_outlives_its_sandbox(cluster: &GuestCluster, label: &str) {
    cluster.stop();
    let _ = cluster.ok("kill -9 $(cat /sys/fs/cgroup/coracle/shims/cgroup.procs)");
    cluster.start_again("");
    let status = ".status.containerStatuses[0]";
    cluster.kubectl.wait("pod/owner", &format!("{status}.restartCount"), "1", TIMEOUT);
    cluster.kubectl.wait("pod/owner", &format!("{status}.ready"), "true", TIMEOUT);
    assert_eq!(cluster.in_container("owner", &format!("cat /claim/file; {OWN_LABEL}")), format!("private\n{label}"));
}
