//! Server-side tables, as shown by `kubectl get`. Columns and cells match upstream
//! (`pkg/printers/internalversion/printers.go`). Custom resources define their columns in their CRD and use
//! [`duration::age`] for ages.

mod admission;
pub mod duration;
mod extensions;
mod other;
mod pod;
mod rows;
mod storage;
mod workloads;

use coracle_api_meta::{Gvk, KubeVersion, ObjectExt, Value};
use coracle_json::json;
use jiff::Timestamp;

/// A column of a table.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Column {
    /// The heading, which kubectl prints in upper case.
    pub name: &'static str,
    /// `string`, `integer` or `boolean`.
    pub kind: &'static str,
    /// `name` for the object's name column, otherwise empty.
    pub format: &'static str,
    /// Explains the column to API clients; kubectl does not print it.
    pub description: &'static str,
    /// 0 if always shown, 1 if shown only with `-o wide`.
    pub priority: i32,
}

/// Returns the columns of a kind. Kinds without a printer have `Name` and `Created At`.
#[must_use]
pub fn columns(gvk: &Gvk) -> &'static [Column] {
    columns_in(gvk, KubeVersion::DEFAULT)
}

/// Like [`columns`], in any Kubernetes version.
#[must_use]
pub fn columns_in(gvk: &Gvk, version: KubeVersion) -> &'static [Column] {
    rows::printer(gvk, version).0
}

/// Returns the cells of an object, one per column.
#[must_use]
pub fn row(gvk: &Gvk, object: &Value, now: Timestamp) -> Vec<Value> {
    rows::printer(gvk, KubeVersion::DEFAULT).1(object, now)
}

/// Like [`row`], for the objects of one list and in any Kubernetes version.
#[must_use]
pub fn rows_in(gvk: &Gvk, version: KubeVersion, objects: &[Value], now: Timestamp) -> Vec<Vec<Value>> {
    let print = rows::printer(gvk, version).1;
    let mut rows: Vec<_> = objects.iter().map(|object| print(object, now)).collect();
    if gvk.group == "storage.k8s.io" && gvk.kind == "StorageClass" {
        storage::keep_one_default(objects, &mut rows);
    }
    rows
}

/// Returns the `Completed` row condition for a pod in a terminal phase.
#[must_use]
pub fn completion(gvk: &Gvk, object: &Value) -> Option<Value> {
    let phase = object.str_at(&["status", "phase"]);
    let message = match phase {
        "Succeeded" => "The pod has completed successfully.",
        "Failed" => "The pod failed.",
        _ => return None,
    };
    let is_pod = gvk.group.is_empty() && gvk.kind == "Pod";
    is_pod.then(|| json!({"type": "Completed", "status": "True", "reason": phase, "message": message}))
}

#[cfg(test)]
mod tests {
    use super::*;
    use expect_test::{Expect, expect};

    /// Checks a row as `kubectl get -o wide --no-headers` shows it.
    fn check(api_version: &str, kind: &str, mut object: Value, expected: Expect) {
        let group_version = coracle_api_meta::GroupVersion::parse(api_version).expect("an API version");
        let gvk = Gvk::new(group_version.group, group_version.version, kind);
        object["apiVersion"] = api_version.into();
        object["kind"] = kind.into();
        object["metadata"]["creationTimestamp"] = "2026-01-01T00:00:00Z".into();
        let cells = row(&gvk, &object, "2026-01-01T00:05:00Z".parse().expect("a time"));
        assert_eq!(cells.len(), columns(&gvk).len());
        let cells: Vec<String> =
            cells.iter().map(|cell| cell.as_str().map_or_else(|| cell.to_string(), str::to_owned)).collect();
        expected.assert_eq(&cells.join(" | "));
    }

    fn pod(spec: Value, status: Value, expected: Expect) {
        check("v1", "Pod", json!({"metadata": {"name": "web"}, "spec": spec, "status": status}), expected);
    }

    #[test]
    fn prints_pods() {
        let spec = json!({"containers": [{"name": "a"}], "nodeName": "n"});
        pod(
            spec.clone(),
            json!({"phase": "Pending"}),
            expect!["web | 0/1 | Pending | 0 | 5m | <none> | n | <none> | <none>"],
        );
        let running = json!({"phase": "Running", "podIPs": [{"ip": "10.0.0.2"}], "containerStatuses": [
            {"name": "a", "ready": true, "restartCount": 3, "state": {"running": {}},
             "lastState": {"terminated": {"exitCode": 1, "finishedAt": "2026-01-01T00:01:00Z"}}}]});
        pod(spec.clone(), running, expect!["web | 1/1 | Running | 3 (4m ago) | 5m | 10.0.0.2 | n | <none> | <none>"]);
        let waiting = json!({"phase": "Running", "containerStatuses": [
            {"name": "a", "ready": false, "restartCount": 1, "state": {"waiting": {"reason": "CrashLoopBackOff"}}}]});
        pod(spec.clone(), waiting, expect!["web | 0/1 | CrashLoopBackOff | 1 | 5m | <none> | n | <none> | <none>"]);
        let done = json!({"phase": "Succeeded", "containerStatuses": [
            {"name": "a", "ready": false, "restartCount": 0, "state": {"terminated": {"exitCode": 0, "reason": "Completed"}}}]});
        pod(spec.clone(), done, expect!["web | 0/1 | Completed | 0 | 5m | <none> | n | <none> | <none>"]);
        let failed = json!({"phase": "Failed", "containerStatuses": [
            {"name": "a", "ready": false, "restartCount": 0, "state": {"terminated": {"exitCode": 2}}}]});
        pod(spec.clone(), failed, expect!["web | 0/1 | ExitCode:2 | 0 | 5m | <none> | n | <none> | <none>"]);
        let initializing = json!({"containers": [{"name": "a"}], "initContainers": [{"name": "i"}, {"name": "s", "restartPolicy": "Always"}]});
        let status = json!({"phase": "Pending", "initContainerStatuses": [
            {"name": "i", "state": {"terminated": {"exitCode": 0}}}, {"name": "s", "state": {"waiting": {"reason": "PodInitializing"}}}]});
        pod(initializing, status, expect!["web | 0/2 | Init:1/2 | 0 | 5m | <none> | <none> | <none> | <none>"]);
        check(
            "v1",
            "Pod",
            json!({"metadata": {"name": "web", "deletionTimestamp": "2026-01-01T00:04:00Z"}, "spec": spec,
            "status": {"phase": "Running"}}),
            expect!["web | 0/1 | Terminating | 0 | 5m | <none> | n | <none> | <none>"],
        );
        pod(
            json!({"containers": [], "readinessGates": [{"conditionType": "g"}], "schedulingGates": [{"name": "x"}]}),
            json!({"phase": "Pending", "conditions": [{"type": "g", "status": "True"},
                {"type": "PodScheduled", "status": "False", "reason": "SchedulingGated"}]}),
            expect!["web | 0/0 | SchedulingGated | 0 | 5m | <none> | <none> | <none> | 1/1"],
        );
    }

    #[test]
    fn only_the_effective_storage_class_is_shown_as_the_default() {
        let classes =
            [("a", 1, "true"), ("b", 2, "true"), ("c", 2, "true"), ("d", 3, "false")].map(|(name, day, is)| {
                json!({"metadata": {"name": name, "creationTimestamp": format!("2026-01-0{day}T00:00:00Z"),
                "annotations": {"storageclass.kubernetes.io/is-default-class": is}}})
            });
        let gvk = Gvk::new("storage.k8s.io", "v1", "StorageClass");
        let rows = rows_in(&gvk, KubeVersion::DEFAULT, &classes, Timestamp::UNIX_EPOCH);
        assert_eq!(Vec::from_iter(rows.iter().filter_map(|row| row[0].as_str())), ["a", "b (default)", "c", "d"]);
    }

    #[test]
    fn terminal_pods_have_completed_condition() {
        let completion_of = |phase: &str| completion(&Gvk::new("", "v1", "Pod"), &json!({"status": {"phase": phase}}));
        assert_eq!(completion_of("Running"), None);
        assert_eq!(completion_of("Failed").expect("a condition")["message"], "The pod failed.");
    }

    #[test]
    fn prints_workloads() {
        let template = json!({"spec": {"containers": [{"name": "a", "image": "i:1"}, {"name": "b", "image": "j"}]}});
        let spec = json!({"replicas": 3, "selector": {"matchLabels": {"app": "web"}}, "template": template});
        check(
            "apps/v1",
            "Deployment",
            json!({"metadata": {"name": "web"}, "spec": spec,
            "status": {"readyReplicas": 2, "updatedReplicas": 3, "availableReplicas": 2}}),
            expect!["web | 2/3 | 3 | 2 | 5m | a,b | i:1,j | app=web"],
        );
        check(
            "apps/v1",
            "ReplicaSet",
            json!({"metadata": {"name": "web"}, "spec": spec, "status": {"replicas": 3}}),
            expect!["web | 3 | 3 | 0 | 5m | a,b | i:1,j | app=web"],
        );
        check(
            "batch/v1",
            "Job",
            json!({"metadata": {"name": "j"}, "spec": {"completions": 2}, "status": {"succeeded": 1,
            "startTime": "2026-01-01T00:01:00Z"}}),
            expect!["j | Running | 1/2 | 4m | 5m |  |  | <none>"],
        );
        check(
            "batch/v1",
            "CronJob",
            json!({"metadata": {"name": "c"}, "spec": {"schedule": "* * * * *", "suspend": false}}),
            expect!["c | * * * * * | <none> | False | 0 | <none> | 5m |  |  | <none>"],
        );
    }

    #[test]
    fn prints_other_kinds() {
        check(
            "v1",
            "Service",
            json!({"metadata": {"name": "s"}, "spec": {"type": "NodePort", "clusterIPs": ["10.96.0.1"],
            "ports": [{"port": 80, "nodePort": 30080, "protocol": "TCP"}, {"port": 53, "protocol": "UDP"}], "selector": {"b": "2", "a": "1"}}}),
            expect!["s | NodePort | 10.96.0.1 | <none> | 80:30080/TCP,53/UDP | 5m | a=1,b=2"],
        );
        check(
            "v1",
            "Node",
            json!({"metadata": {"name": "n", "labels": {"node-role.kubernetes.io/control-plane": ""}},
            "spec": {"unschedulable": true}, "status": {"conditions": [{"type": "Ready", "status": "True"}],
            "addresses": [{"type": "InternalIP", "address": "1.2.3.4"}],
            "nodeInfo": {"kubeletVersion": "v1.36.2", "osImage": "Linux", "kernelVersion": "6.18", "architecture": "amd64", "containerRuntimeVersion": "coracle://0.1"}}}),
            expect![
                "n | Ready,SchedulingDisabled | control-plane | 5m | v1.36.2 | 1.2.3.4 | <none> | Linux | 6.18 (amd64) | coracle://0.1"
            ],
        );
        check(
            "v1",
            "Event",
            json!({"metadata": {"name": "e"}, "type": "Normal", "reason": "Started", "message": "m\n", "count": 2,
            "involvedObject": {"kind": "Pod", "name": "p"}, "source": {"component": "kubelet", "host": "n"},
            "firstTimestamp": "2026-01-01T00:01:00Z", "lastTimestamp": "2026-01-01T00:04:50Z"}),
            expect!["10s | Normal | Started | pod/p |  | kubelet, n | m | 4m | 2 | e"],
        );
        check(
            "v1",
            "Namespace",
            json!({"metadata": {"name": "d"}, "status": {"phase": "Active"}}),
            expect!["d | Active | 5m"],
        );
        check(
            "v1",
            "Endpoints",
            json!({"metadata": {"name": "e"}, "subsets": [{"addresses": [{"ip": "1.1.1.1"}, {"ip": "::1"}], "ports": [{"port": 80}, {"port": 81}]}]}),
            expect!["e | 1.1.1.1:80,[::1]:80,1.1.1.1:81 + 1 more... | 5m"],
        );
        check(
            "networking.k8s.io/v1",
            "Ingress",
            json!({"metadata": {"name": "i"}, "spec": {"rules": [{"host": "a"}, {"host": "b"}, {"host": "c"}, {}]}}),
            expect!["i | <none> | a,b,c + 1 more... |  | 80 | 5m"],
        );
        check(
            "storage.k8s.io/v1",
            "CSIStorageCapacity",
            json!({"metadata": {"name": "c"}, "storageClassName": "fast", "capacity": "1Gi"}),
            expect!["c | 2026-01-01T00:00:00Z"],
        );
        check(
            "v1",
            "PersistentVolumeClaim",
            json!({"metadata": {"name": "c"},
            "spec": {"volumeName": "v", "volumeMode": "Filesystem", "volumeAttributesClassName": ""},
            "status": {"phase": "Bound", "capacity": {"storage": "1Gi"}, "accessModes": ["ReadWriteMany", "ReadWriteOnce"]}}),
            expect!["c | Bound | v | 1Gi | RWO,RWX |  |  | 5m | Filesystem"],
        );
        check(
            "rbac.authorization.k8s.io/v1",
            "Role",
            json!({"metadata": {"name": "r"}}),
            expect!["r | 2026-01-01T00:00:00Z"],
        );
        check(
            "rbac.authorization.k8s.io/v1",
            "RoleBinding",
            json!({"metadata": {"name": "r"}, "roleRef": {"kind": "Role", "name": "a"},
            "subjects": [{"kind": "ServiceAccount", "name": "b"}, {"kind": "ServiceAccount", "name": "c", "namespace": "d"}]}),
            expect!["r | Role/a | 5m |  |  | /b, d/c"],
        );
        check(
            "discovery.k8s.io/v1",
            "EndpointSlice",
            json!({"metadata": {"name": "s"}, "addressType": "IPv4", "ports": null, "endpoints": null}),
            expect!["s | IPv4 | <unset> | <unset> | 5m"],
        );
        check(
            "apiregistration.k8s.io/v1",
            "APIService",
            json!({"metadata": {"name": "v1."}}),
            expect!["v1. | Local | Unknown | 5m"],
        );
        check(
            "apiregistration.k8s.io/v1",
            "APIService",
            json!({"metadata": {"name": "v1.a"}, "status": {"conditions": [{"type": "Available", "status": "False"}]}}),
            expect!["v1.a | Local | False | 5m"],
        );
        let selector = json!({"matchLabels": {"b": "1", "a": "2"},
            "matchExpressions": [{"key": "c", "operator": "In", "values": ["3", "4"]}]});
        check(
            "admissionregistration.k8s.io/v1",
            "ValidatingAdmissionPolicyBinding",
            json!({"metadata": {"name": "b"}, "spec": {"policyName": "p", "paramRef": {"selector": selector}}}),
            expect![
                "b | p | &LabelSelector{MatchLabels:map[string]string{a: 2,b: 1,},MatchExpressions:[]LabelSelectorRequirement{LabelSelectorRequirement{Key:c,Operator:In,Values:[3 4],},},} | 5m"
            ],
        );
    }
}
