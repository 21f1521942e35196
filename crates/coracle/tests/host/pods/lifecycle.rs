//! Logs, restart rules and in-place resizing.

use coracle_host::cgroup::Cgroups;
use coracle_json::{Value, json};
use coracle_testkit::{Kubectl, wait_for};

use crate::pods::{TIMEOUT, container, create_pod, kubelet_get, wait_ready};

const SLEEP: &str = "exec sleep 10000";

fn get_pod(kubectl: &Kubectl, name: &str) -> Value {
    coracle_json::from_str(&kubectl.ok(&["get", "pod", name, "-o", "json"])).expect("parse the pod")
}

pub fn previous_logs_follow_last_state(kubectl: &Kubectl) {
    let script = "echo >> /state/runs; wc -l < /state/runs | tee /dev/termination-log; exit 1";
    let mounts = json!({"volumeMounts": [{"name": "state", "mountPath": "/state"}]});
    let spec =
        json!({"containers": [container("main", script, &mounts)], "volumes": [{"name": "state", "emptyDir": {}}]});
    create_pod(kubectl, "crash", spec);
    let status = || get_pod(kubectl, "crash")["status"]["containerStatuses"][0].clone();
    wait_for("the previous log to be that of lastState during a back-off", TIMEOUT, || {
        let before = status();
        if before["state"]["waiting"]["reason"].as_str() != Some("CrashLoopBackOff") {
            return None;
        }
        let log = kubectl.ok(&["logs", "crash", "--previous"]);
        (before["lastState"]["terminated"]["message"].as_str() == Some(log.as_str())).then_some(())
    });
}

/// Source: upstream's e2e tests "Pod Extended (RestartAllContainers)".
pub fn restart_all_sets_last_state(kubectl: &Kubectl) {
    let mounts = json!([{"name": "state", "mountPath": "/state"}]);
    let source = |policy: &str, rerun: &str| {
        let rules = json!([{"action": "RestartAllContainers", "exitCodes": {"operator": "In", "values": [42]}}]);
        // A source that keeps running triggers the rule once the regular container is up.
        let wait = if rerun == SLEEP { "until [ -f /state/regular ]; do sleep 0.1; done" } else { "true" };
        let first = format!("{wait}; touch /state/done; echo first; exit 42");
        let script = format!("if [ -f /state/done ]; then {rerun}; else {first}; fi");
        container(
            "source",
            &script,
            &json!({"restartPolicy": policy, "restartPolicyRules": rules, "volumeMounts": mounts}),
        )
    };
    let init = container("init", "exit 0", &json!({}));
    let sidecar = container("sidecar", SLEEP, &json!({"restartPolicy": "Always"}));
    let regular = container("regular", &format!("touch /state/regular; {SLEEP}"), &json!({"volumeMounts": mounts}));
    let cases = [
        ("by-regular", json!([init, sidecar]), json!([source("Never", SLEEP), regular]), 4),
        ("by-sidecar", json!([init, sidecar, source("Always", SLEEP)]), json!([regular]), 4),
        ("by-init", json!([sidecar, init, source("Never", "exit 0")]), json!([regular]), 3),
    ];
    for (name, init, containers, _) in &cases {
        let volumes = json!([{"name": "state", "emptyDir": {}}]);
        let spec =
            json!({"restartPolicy": "Never", "initContainers": init, "containers": containers, "volumes": volumes});
        create_pod(kubectl, name, spec);
    }
    for (name, _, _, restarted) in cases {
        kubectl.wait(&format!("pod/{name}"), ".status.initContainerStatuses[0].restartCount", "1", TIMEOUT);
        wait_ready(kubectl, name);
        let status = &get_pod(kubectl, name)["status"];
        let lists = ["initContainerStatuses", "containerStatuses"];
        for container in lists.iter().flat_map(|list| status[*list].as_array().expect("statuses")).take(restarted) {
            let reason = container["lastState"]["terminated"]["reason"].as_str();
            assert_eq!(
                (container["restartCount"].as_i64(), reason),
                (Some(1), Some("RestartingAllContainers")),
                "{status}"
            );
        }
        assert_eq!(kubectl.ok(&["logs", name, "-c", "source", "--previous"]), "first\n");
    }
}

/// Source: upstream's e2e tests "PLR Pod InPlace Resize".
pub fn pod_level_resize_updates_the_cgroup(kubectl: &Kubectl) {
    let resources = |request: &str, limit: &str, memory: &str| json!({"requests": {"cpu": request, "memory": memory}, "limits": {"cpu": limit, "memory": memory}});
    let fixed = json!({"resources": {"requests": {"cpu": "10m"}, "limits": {"cpu": "200m"}}});
    // The init container inherits the pod's limit, which its cgroup keeps after it has exited.
    let spec = json!({
        "resources": resources("100m", "500m", "64Mi"),
        "initContainers": [container("init", "exit 0", &json!({}))],
        "containers": [container("main", SLEEP, &fixed)],
    });
    create_pod(kubectl, "resized", spec);
    wait_ready(kubectl, "resized");
    let uid = kubectl.value("pod/resized", ".metadata.uid");
    let metrics = kubelet_get(kubectl, "metrics/cadvisor");
    let path = metrics.split('"').find(|value| value.ends_with(&format!("/pod{uid}"))).expect("the pod's cgroup");
    let cgroups = Cgroups::discover().expect("find cgroups");
    let cgroup = cgroups.group(path).expect("valid path");
    let resize = |resources: &Value| {
        let patch = json!({"spec": {"resources": resources}}).to_string();
        let _ = kubectl.ok(&["patch", "pod", "resized", "--subresource=resize", "-p", &patch]);
    };
    for (resources, expected) in [
        (resources("200m", "600m", "64Mi"), (204, 60_000, 64 << 20)),
        (resources("50m", "300m", "48Mi"), (51, 30_000, 48 << 20)),
    ] {
        resize(&resources);
        wait_for("the new resources in the status", TIMEOUT, || {
            (get_pod(kubectl, "resized")["status"]["resources"] == resources).then_some(())
        });
        let limits = cgroup.limits_with_shares(expected.0);
        assert_eq!((limits.cpu_shares, limits.cpu_quota, limits.memory), expected);
    }
    resize(&resources("50m", "300m", "10Ki"));
    let condition = r#".status.conditions[?(@.type=="PodResizeInProgress")]"#;
    kubectl.wait("pod/resized", &format!("{condition}.reason"), "Error", TIMEOUT);
    let message = kubectl.value("pod/resized", &format!("{condition}.message"));
    assert!(message.contains("pod memory limit (10240) below current usage"), "{message}");
    assert_eq!(kubectl.value("pod/resized", ".status.resources.limits.memory"), "48Mi");
    resize(&resources("50m", "300m", "64Mi"));
    kubectl.wait("pod/resized", ".status.resources.limits.memory", "64Mi", TIMEOUT);
    kubectl.wait("pod/resized", &format!("{condition}.status"), "", TIMEOUT);
    assert_eq!(kubectl.value("pod/resized", ".status.containerStatuses[0].restartCount"), "0");
}
