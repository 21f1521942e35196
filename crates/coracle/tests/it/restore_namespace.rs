//! `restore --namespace` on a control plane without a node. The host test `backup::round_trip` has pods and volumes.

use coracle_json::json;
use coracle_testkit::wait_for;

use crate::backup::{TIMEOUT, apply};
use crate::no_node::TestDir;

const RESTORE: &str = "restore saved --namespace shop --data-dir data";

#[test]
fn a_namespace_comes_back_with_what_it_needs_and_goes_back_in_time() {
    let dir = TestDir::new();
    let _running = dir.start(&dir.path("data"));
    apply(&dir, include_str!("restore_namespace.yaml"));
    add_autoscaler(&dir);
    dir.succeeds("backup --data-dir data --file saved");

    dir.succeeds("kubectl delete namespace/shop role/engine rolebinding/engine crd/guards.example.test");
    let output = dir.succeeds(RESTORE);
    assert!(
        output.contains("Created Guard strict") && output.contains("Created RoleBinding default/engine"),
        "{output}"
    );
    assert_eq!(get(&dir, "hpa/web", ".metadata.ownerReferences[*].uid"), get(&dir, "scaler/web", ".metadata.uid"));
    assert_eq!(get(&dir, "crd/guards.example.test", ".metadata.annotations.coracle\\.local/awaits-restore"), "");

    a_replacement_can_be_taken_back(&dir);
    the_way_back_has_what_was_written_while_the_pods_stopped(&dir);
}

fn add_autoscaler(dir: &TestDir) {
    let uid = get(dir, "scaler/web", ".metadata.uid");
    let owner = json!({"apiVersion": "example.test/v1", "kind": "Scaler", "name": "web", "uid": uid});
    let metadata = json!({"name": "web", "namespace": "shop", "ownerReferences": [owner]});
    let spec =
        json!({"scaleTargetRef": {"apiVersion": "apps/v1", "kind": "Deployment", "name": "web"}, "maxReplicas": 2});
    let autoscaler =
        json!({"apiVersion": "autoscaling/v2", "kind": "HorizontalPodAutoscaler", "metadata": metadata, "spec": spec});
    apply(dir, &autoscaler.to_string());

    let second = json!({"apiVersion": "example.test/v1", "kind": "Scaler", "metadata": {"name": "second"}});
    std::fs::write(dir.path("second.json"), second.to_string()).expect("written");
    let refusal = || dir.coracle("kubectl -n shop create --dry-run=server -f second.json").1.find("another HPA");
    wait_for("the policy", TIMEOUT, refusal);
}

fn a_replacement_can_be_taken_back(dir: &TestDir) {
    let replace = format!("{RESTORE} --replace");
    assert!(dir.succeeds(&replace).contains("Nothing was changed"));

    dir.succeeds(r#"kubectl -n shop patch configmap settings -p {"data":{"version":"new"}}"#);
    dir.succeeds("kubectl -n shop create job migrate --image none");
    wait_for("the Job's pod", TIMEOUT, || get(dir, "job/migrate", ".status.active") == "1");
    dir.succeeds(r#"kubectl -n shop patch job migrate -p {"spec":{"activeDeadlineSeconds":1}}"#);
    let failure = || get(dir, "job/migrate", r#".status.conditions[?(@.type=="Failed")].reason"#);
    wait_for("the Job's end", TIMEOUT, || failure() == "DeadlineExceeded");
    assert!(dir.succeeds(RESTORE).contains("coracle restore saved --namespace shop --replace"));

    a_refused_revert_keeps_the_pods_from_starting(dir, &replace);
    let output = dir.succeeds(&replace);
    assert_eq!(get(dir, "configmap/settings", ".data.version"), "old");
    assert_eq!(get(dir, "jobs,quota", ".items[*].metadata.name"), "");

    let way_back = output.lines().find_map(|line| line.strip_prefix("  coracle ")).expect("a command");
    dir.succeeds(way_back);
    assert_eq!(get(dir, "configmap/settings", ".data.version"), "new");
    assert_eq!(failure(), "DeadlineExceeded");
}

fn the_way_back_has_what_was_written_while_the_pods_stopped(dir: &TestDir) {
    // A replacement leaves the finalizers of Kubernetes alone, so it waits for this pod.
    let slow = "{apiVersion: v1, kind: Pod, spec: {containers: [{name: main, image: none}]},
        metadata: {name: slow, namespace: shop, finalizers: [test.kubernetes.io/hold]}}";
    apply(dir, slow);
    let release = r#"kubectl -n shop patch pod slow -p {"metadata":{"finalizers":null}}"#;

    let output = std::thread::scope(|scope| {
        let replacement = scope.spawn(|| dir.succeeds(&format!("{RESTORE} --replace")));
        wait_for("the pod's deletion", TIMEOUT, || !get(dir, "pod/slow", ".metadata.deletionTimestamp").is_empty());
        dir.succeeds("kubectl -n shop create secret generic rotated --from-literal key=new");
        dir.succeeds(r#"kubectl -n shop patch configmap settings -p {"data":{"version":"latest"}}"#);
        dir.succeeds(release);
        replacement.join().expect("it succeeds")
    });
    assert!(output.starts_with("The backup was taken at 20"), "{output}");
    assert!(!dir.coracle("kubectl -n shop get secret rotated").0);

    dir.succeeds(output.lines().find_map(|line| line.strip_prefix("  coracle ")).expect("a command"));
    assert_eq!(get(dir, "secret/rotated", ".data.key"), "bmV3");
    assert_eq!(get(dir, "configmap/settings", ".data.version"), "latest");
}

fn a_refused_revert_keeps_the_pods_from_starting(dir: &TestDir, replace: &str) {
    let edit = r#"kubectl -n shop patch configmap settings --dry-run=server -p {"data":{"version":"old"}}"#;
    apply(dir, include_str!("restore_namespace_frozen.yaml"));
    wait_for("the policy", TIMEOUT, || !dir.coracle(edit).0);

    let (is_success, output) = dir.coracle(replace);
    assert!(!is_success && output.contains("revert ConfigMap settings: "), "{output}");
    assert!(dir.coracle("kubectl -n shop run early --image none").1.contains("coracle-restore"));
    assert!(dir.coracle("status --data-dir data -o json").1.contains("RestoreUnfinished"));

    dir.succeeds("kubectl delete validatingadmissionpolicybinding frozen");
    wait_for("the policy's end", TIMEOUT, || dir.coracle(edit).0);
}

#[test]
fn a_replacement_deletes_nothing_that_admission_keeps_out_and_outlives_its_record() {
    let dir = TestDir::new();
    let _running = dir.start(&dir.path("data"));
    let replace = format!("{RESTORE} --replace");
    let create = "kubectl -n shop create deployment web --image none --replicas 0";
    let set = |version: &str| {
        dir.succeeds(&format!(r#"kubectl -n shop patch configmap settings -p {{"data":{{"version":"{version}"}}}}"#))
    };
    let fails = |command: &str, message: &str| {
        let (is_success, output) = dir.coracle(command);
        assert!(!is_success && output.contains(message), "{output}");
    };
    dir.succeeds("kubectl create namespace shop");
    dir.succeeds("kubectl -n shop create configmap settings --from-literal version=old");
    dir.succeeds(create);
    dir.succeeds("backup --data-dir data --file saved");

    let policy = include_str!("restore_namespace_frozen.yaml").replace(r#"[""]"#, "[apps]");
    let policy = policy.replace("[configmaps], resourceNames: [settings]", "[deployments]").replace(", UPDATE", "");
    apply(&dir, &policy.replace("object.data.version != 'old'", "false"));
    let is_refused = || dir.coracle(&format!("{create} --dry-run=server")).1.contains("frozen");
    wait_for("the policy", TIMEOUT, is_refused);
    set("new");
    let uid = get(&dir, "deployment/web", ".metadata.uid");
    for flags in ["--dry-run", ""] {
        fails(format!("{replace} {flags}").trim_end(), "Deployment web cannot be created");
    }
    assert_eq!(get(&dir, "deployment/web", ".metadata.uid"), uid);

    // This attempt fails after it has let the pods start, and the user finishes it.
    dir.succeeds("kubectl -n shop delete deployment web");
    fails(&replace, "create Deployment web");
    let is_unfinished = || dir.coracle("status --data-dir data -o json").1.contains("RestoreUnfinished");
    wait_for("the finding", TIMEOUT, is_unfinished);
    dir.succeeds("kubectl delete validatingadmissionpolicybinding frozen");
    wait_for("the policy's end", TIMEOUT, || !is_refused());
    dir.succeeds(RESTORE);
    wait_for("the finding's end", TIMEOUT, || !is_unfinished());
    set("later");
    dir.succeeds(&replace);
    assert_eq!(get(&dir, "configmap/settings", ".data.version"), "old");
}

fn get(dir: &TestDir, object: &str, path: &str) -> String {
    dir.succeeds(&format!("kubectl -n shop get {object} -o jsonpath={{{path}}}"))
}
