//! An object that `restore --namespace` or `undo` creates again behaves like the original.

use coracle_json::{Value, json};
use coracle_testkit::wait_for;

use crate::backup::{TIMEOUT, apply};
use crate::no_node::TestDir;

const RESTORE: &str = "restore saved --namespace shop --data-dir data";
const TASKS: &str = "/apis/example.com/v1/namespaces/shop/tasks";

#[test]
fn a_recreated_object_behaves_like_the_original() {
    let dir = TestDir::new();
    let running = dir.start(&dir.path("data"));
    apply(&dir, include_str!("recreate.yaml"));
    kubectl(&dir, r#"patch task once --type merge -p {"spec":{"edited":true}}"#);
    kubectl(&dir, r#"patch task once --type merge --subresource status -p {"status":{"phase":"Completed"}}"#);
    apply_users(&dir, &json!({"alice": "admin", "bob": "admin"}));
    hold_lease(&dir, "db-1");
    dir.succeeds("backup --data-dir data --file saved");

    for commands in [&[RESTORE][..], &["undo -n shop task/once", "undo -n shop configmap/users"]] {
        delete_task(&dir);
        let since = read(&dir, &format!("get --raw {TASKS}"))["metadata"]["resourceVersion"].clone();
        commands.iter().for_each(|command| drop(dir.succeeds(command)));

        let watch =
            format!("get --raw {TASKS}?watch=1&timeoutSeconds=1&resourceVersion={}", since.as_str().expect("text"));
        let events = kubectl(&dir, &watch);
        let is_finished = |event: &str| event.contains("Completed") && event.contains(r#""generation":2"#);
        assert!(events.contains("ADDED") && events.lines().all(is_finished), "{events}");
        check_users(&dir);
    }

    a_dry_run_changes_nothing_and_a_second_attempt_finishes_the_first(&dir);
    undo_names_lost_data(&dir);
    a_tenant_gets_field_managers_but_no_status(&dir);
    an_editor_reads_only_the_history_of_workloads(&dir);

    hold_lease(&dir, "db-2");
    let plan = dir.succeeds("restore saved --replace --dry-run --data-dir data");
    assert!(plan.contains("keep Lease shop/primary\n") && plan.contains("replace Task shop/once\n"), "{plan}");
    drop(running);
    dir.succeeds("restore saved --replace --data-dir data");
    let _running = dir.start(&dir.path("data"));
    assert_eq!(read(&dir, "get lease primary -o json")["spec"]["holderIdentity"], "db-2");
}

fn a_dry_run_changes_nothing_and_a_second_attempt_finishes_the_first(dir: &TestDir) {
    delete_task(dir);
    let plan = dir.succeeds(&format!("{RESTORE} --dry-run"));
    assert!(
        plan.starts_with("create ConfigMap users\ncreate Task once\nset the owners of ConfigMap users\n"),
        "{plan}"
    );
    dir.fails("kubectl -n shop get configmap users", "NotFound");

    kubectl(dir, "create quota none --hard=count/tasks.example.com=0");
    wait_for("the quota", TIMEOUT, || read(dir, "get quota none -o json")["status"].get("hard").cloned());
    let (is_success, output) = dir.coracle(RESTORE);
    assert!(
        !is_success && output.contains("create Task once: ") && output.contains("created 1 object and"),
        "{output}"
    );

    kubectl(dir, "delete quota none");
    dir.succeeds(RESTORE);
    check_users(dir);
}

fn undo_names_lost_data(dir: &TestDir) {
    let spec = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Mi"}}});
    let claim =
        json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": owned(dir, "rows"), "spec": spec});
    apply(dir, &claim.to_string());
    delete_task(dir);

    let (is_success, output) = dir.coracle("undo -n shop task/once");
    assert!(!is_success && output.contains("Its PVCs are gone: rows.") && !output.contains("restored"), "{output}");
}

fn a_tenant_gets_field_managers_but_no_status(dir: &TestDir) {
    let mut config = read(dir, "config view --raw --minify -o json");
    config["users"][0]["user"] = json!({"token": kubectl(dir, "create token default").trim()});
    std::fs::write(dir.path("tenant"), config.to_string()).expect("written");
    delete_task(dir);

    let output = dir.succeeds("undo -n shop task/once --kubeconfig tenant");
    assert!(output.contains("It has lost its status"), "{output}");
    assert!(read(dir, "get task once -o json")["status"].is_null());
    dir.succeeds("undo -n shop configmap/users --kubeconfig tenant");
    check_users(dir);

    let history = format!("get --raw {TASKS}/once?history=true&claimsDeletedAfter=0");
    assert_eq!(read(dir, &history)["deletedClaims"][0]["metadata"]["name"], "rows");
    assert!(read(dir, &format!("{history} --kubeconfig tenant"))["deletedClaims"].is_null());
}

/// Uses the kubeconfig of [`a_tenant_gets_field_managers_but_no_status`].
fn an_editor_reads_only_the_history_of_workloads(dir: &TestDir) {
    kubectl(dir, "create secret generic old --from-literal=password=deleted");
    kubectl(dir, "delete secret old");
    kubectl(dir, "create deployment web --image=web --replicas=0");
    kubectl(dir, "create rolebinding editor --clusterrole=edit --serviceaccount=shop:default");

    dir.succeeds("history -n shop deployment/web --kubeconfig tenant");
    let rule = r#"{apiGroups: [""], resources: ["secrets/history"], verbs: ["get"]}"#;
    dir.fails("history -n shop secret/old --kubeconfig tenant", rule);
    let history = format!("get --raw {TASKS}/once?history=true&claimsDeletedAfter=0 --kubeconfig tenant");
    assert!(read(dir, &history)["deletedClaims"].is_null());
    kubectl(dir, "delete deployment/web rolebinding/editor");
}

/// The ConfigMap must have its owner, and its manager must be able to change and remove fields without force.
fn check_users(dir: &TestDir) {
    let users = read(dir, "get configmap users -o json --show-managed-fields");
    assert_eq!(users["metadata"]["ownerReferences"], owned(dir, "users")["ownerReferences"]);

    apply_users(dir, &json!({"alice": "reader"}));
    assert_eq!(read(dir, "get configmap users -o json")["data"], json!({"alice": "reader"}));

    apply_users(dir, &json!({"alice": "admin", "bob": "admin"}));
    let applied = read(dir, "get configmap users -o json --show-managed-fields");
    let managers = &users["metadata"]["managedFields"];
    assert_eq!(managers[0]["fieldsV1"], applied["metadata"]["managedFields"][0]["fieldsV1"]);
    assert!(managers[1].is_null(), "{managers}");
}

fn apply_users(dir: &TestDir, data: &Value) {
    let users = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": owned(dir, "users"), "data": data});
    std::fs::write(dir.path("users.json"), users.to_string()).expect("written");
    kubectl(dir, "apply --server-side --field-manager=git -f users.json");
}

fn hold_lease(dir: &TestDir, holder: &str) {
    let lease = json!({"apiVersion": "coordination.k8s.io/v1", "kind": "Lease",
        "metadata": {"name": "primary", "namespace": "shop"}, "spec": {"holderIdentity": holder}});
    apply(dir, &lease.to_string());
}

/// Returns the metadata of an object that the Task owns.
fn owned(dir: &TestDir, name: &str) -> Value {
    let uid = &read(dir, "get task once -o json")["metadata"]["uid"];
    let owner = json!({"apiVersion": "example.com/v1", "kind": "Task", "name": "once", "uid": uid, "controller": true});
    json!({"name": name, "namespace": "shop", "ownerReferences": [owner]})
}

fn delete_task(dir: &TestDir) {
    kubectl(dir, "delete task once");
    let dependents = || kubectl(dir, "get configmap/users pvc/rows --ignore-not-found -o name");
    wait_for("the garbage collector", TIMEOUT, || dependents().is_empty().then_some(()));
}

fn kubectl(dir: &TestDir, arguments: &str) -> String {
    dir.succeeds(&format!("kubectl -n shop {arguments}"))
}

fn read(dir: &TestDir, arguments: &str) -> Value {
    coracle_json::from_str(&kubectl(dir, arguments)).expect("JSON")
}
