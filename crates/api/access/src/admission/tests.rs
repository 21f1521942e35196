//! Tests of the default admission chain.

use coracle_api_meta::Value;
use coracle_json::json;
use expect_test::{Expect, expect};

use super::Operation;
use super::testing::{Cluster, Write};

fn check(value: &Value, expected: Expect) {
    expected.assert_eq(&value.to_string());
}

fn pod(spec: Value) -> Value {
    json!({"metadata": {"name": "p", "namespace": "n"}, "spec": spec})
}

#[test]
fn default_plugins_mutate_a_pod() {
    let create = Write::create("", "pods");
    let object = pod(json!({"containers": [{"name": "a"}], "initContainers": [{"name": "i"}]}));
    let (admitted, output) = create.run(&Cluster::with(&[]), &object).expect("admitted");
    assert!(output.warnings.is_empty());
    check(
        &admitted["spec"],
        expect![[
            r#"{"containers":[{"name":"a","volumeMounts":[{"name":"kube-api-access-abcde","readOnly":true,"mountPath":"/var/run/secrets/kubernetes.io/serviceaccount"}]}],"initContainers":[{"name":"i","volumeMounts":[{"name":"kube-api-access-abcde","readOnly":true,"mountPath":"/var/run/secrets/kubernetes.io/serviceaccount"}]}],"serviceAccountName":"default","serviceAccount":"default","volumes":[{"name":"kube-api-access-abcde","projected":{"defaultMode":420,"sources":[{"serviceAccountToken":{"expirationSeconds":3607,"path":"token"}},{"configMap":{"name":"kube-root-ca.crt","items":[{"key":"ca.crt","path":"ca.crt"}]}},{"downwardAPI":{"items":[{"path":"namespace","fieldRef":{"apiVersion":"v1","fieldPath":"metadata.namespace"}}]}}]}}],"priority":0,"preemptionPolicy":"PreemptLowerPriority","tolerations":[{"key":"node.kubernetes.io/not-ready","operator":"Exists","effect":"NoExecute","tolerationSeconds":300},{"key":"node.kubernetes.io/unreachable","operator":"Exists","effect":"NoExecute","tolerationSeconds":300}]}"#
        ]],
    );
}

#[test]
fn enforces_namespace_lifecycle() {
    let create = Write::create("", "configmaps");
    let object = json!({"metadata": {"name": "c"}});
    let outcome = |phase: Value| create.outcome(&Cluster::with(&[("namespaces", phase)]), &object);
    let terminating = json!({"metadata": {"name": "n"}, "status": {"phase": "Terminating"}});
    assert_eq!(
        outcome(terminating),
        r#"403 configmaps "c" is forbidden: unable to create new content in namespace n because it is being terminated"#
    );
    assert_eq!(create.outcome(&Cluster::default(), &object), r#"404 namespaces "n" not found"#);
    let delete = Write { operation: Operation::Delete, ..Write::create("", "namespaces") };
    let old = json!({"metadata": {"name": "kube-system"}});
    let delete = Write { old: Some(old), ..delete };
    assert_eq!(
        delete.outcome(&Cluster::default(), &Value::Null),
        r#"403 namespaces "kube-system" is forbidden: this namespace may not be deleted"#
    );
}

#[test]
fn service_account_controls_token_and_pull_secrets() {
    let create = Write::create("", "pods");
    let outcome = create.outcome(&Cluster::with(&[]), &pod(json!({"serviceAccountName": "x", "containers": []})));
    assert_eq!(
        outcome,
        r#"403 pods "p" is forbidden: error looking up service account n/x: serviceaccount "x" not found"#
    );
    let account = json!({"metadata": {"name": "default", "namespace": "n"}, "automountServiceAccountToken": false,
        "imagePullSecrets": [{"name": "s"}]});
    let cluster = Cluster::with(&[("serviceaccounts", account)]);
    let (admitted, _) = create.run(&cluster, &pod(json!({"containers": [{"name": "a"}]}))).expect("admitted");
    check(&admitted["spec"]["imagePullSecrets"], expect![[r#"[{"name":"s"}]"#]]);
    check(&admitted["spec"]["volumes"], expect!["null"]);
    let automount = json!({"automountServiceAccountToken": true, "containers": [{"name": "a"}]});
    let (admitted, _) = create.run(&cluster, &pod(automount)).expect("admitted");
    assert_eq!(admitted["spec"]["volumes"].as_array().map(Vec::len), Some(1));
}

#[test]
fn resolves_priority_classes() {
    let classes = [
        ("priorityclasses", json!({"metadata": {"name": "high"}, "value": 10, "preemptionPolicy": "Never"})),
        (
            "priorityclasses",
            json!({"metadata": {"name": "usual"}, "value": 5, "globalDefault": true, "preemptionPolicy": "PreemptLowerPriority"}),
        ),
    ];
    let cluster = Cluster::with(&classes);
    let create = Write::create("", "pods");
    let admit = |spec: Value| {
        create.run(&cluster, &pod(spec)).map(|(pod, _)| {
            let spec = &pod["spec"];
            json!([spec["priorityClassName"], spec["priority"], spec["preemptionPolicy"]])
        })
    };
    check(&admit(json!({"containers": []})).expect("admitted"), expect![[r#"["usual",5,"PreemptLowerPriority"]"#]]);
    check(&admit(json!({"priorityClassName": "high"})).expect("admitted"), expect![[r#"["high",10,"Never"]"#]]);
    assert_eq!(
        create.outcome(&cluster, &pod(json!({"priorityClassName": "none"}))),
        r#"403 pods "p" is forbidden: no PriorityClass with name none was found"#
    );
    assert_eq!(
        create.outcome(&cluster, &pod(json!({"priority": 7}))),
        r#"403 pods "p" is forbidden: the integer value of priority (7) must not be provided in pod spec; priority admission controller computed 5 from the given PriorityClass name"#
    );
    let class = Write::create("scheduling.k8s.io", "priorityclasses");
    assert_eq!(
        class.outcome(&cluster, &json!({"metadata": {"name": "other"}, "value": 1, "globalDefault": true})),
        r#"403 priorityclasses.scheduling.k8s.io "other" is forbidden: PriorityClass usual is already marked as default. Only one default can exist"#
    );
}

#[test]
fn limit_ranges_default_and_bound_resources() {
    let range = json!({"metadata": {"name": "l", "namespace": "n"}, "spec": {"limits": [
        {"type": "Container", "default": {"cpu": "500m"}, "defaultRequest": {"cpu": "100m", "memory": "200Mi"},
            "min": {"cpu": "50m"}, "max": {"cpu": "500m"}, "maxLimitRequestRatio": {"cpu": "5"}},
        {"type": "Pod", "max": {"cpu": "800m"}}, {"type": "PersistentVolumeClaim", "min": {"storage": "1Gi"}, "max": {"storage": "2Gi"}}]}});
    let cluster = Cluster::with(&[("limitranges", range)]);
    let create = Write::create("", "pods");
    let (admitted, _) = create.run(&cluster, &pod(json!({"containers": [{"name": "a"}]}))).expect("admitted");
    check(
        &admitted["spec"]["containers"][0]["resources"],
        expect![[r#"{"requests":{"cpu":"100m","memory":"200Mi"},"limits":{"cpu":"500m"}}"#]],
    );
    check(
        &admitted["metadata"]["annotations"],
        expect![[
            r#"{"kubernetes.io/limit-ranger":"LimitRanger plugin set: cpu, memory request for container a; cpu limit for container a"}"#
        ]],
    );
    let bounded = |requests: &str, limits: &str| {
        let resources = json!({"requests": {"cpu": requests}, "limits": {"cpu": limits}});
        create.outcome(&cluster, &pod(json!({"containers": [{"name": "a", "resources": resources}]})))
    };
    expect![[r#"403 pods "p" is forbidden: minimum cpu usage per Container is 50m, but request is 10m"#]]
        .assert_eq(&bounded("10m", "50m"));
    expect![[r#"403 pods "p" is forbidden: [maximum cpu usage per Container is 500m, but limit is 600m, cpu max limit to request ratio per Container is 5, but provided ratio is 6.000000]"#]]
        .assert_eq(&bounded("100m", "600m"));
    let two = json!({"containers": [{"name": "a"}, {"name": "b"}]});
    expect![[r#"403 pods "p" is forbidden: maximum cpu usage per Pod is 800m, but limit is 1"#]]
        .assert_eq(&create.outcome(&cluster, &pod(two)));
    let claim = |size: &str| {
        let claim = json!({"metadata": {"name": "v"}, "spec": {"resources": {"requests": {"storage": size}}}});
        Write::create("", "persistentvolumeclaims").outcome(&cluster, &claim)
    };
    expect![[r#"403 persistentvolumeclaims "v" is forbidden: maximum storage usage per PersistentVolumeClaim is 2Gi, but request is 3Gi"#]]
        .assert_eq(&claim("3Gi"));
    expect!["admitted"].assert_eq(&claim("1Gi"));
}

#[test]
fn applies_runtime_classes() {
    let class = json!({"metadata": {"name": "vm"}, "handler": "vm", "overhead": {"podFixed": {"cpu": "10m"}},
        "scheduling": {"nodeSelector": {"kind": "vm"}, "tolerations": [{"key": "vm", "operator": "Exists"}]}});
    let cluster = Cluster::with(&[("runtimeclasses", class)]);
    let create = Write::create("", "pods");
    let (admitted, _) = create.run(&cluster, &pod(json!({"runtimeClassName": "vm"}))).expect("admitted");
    check(&admitted["spec"]["overhead"], expect![[r#"{"cpu":"10m"}"#]]);
    check(&admitted["spec"]["nodeSelector"], expect![[r#"{"kind":"vm"}"#]]);
    assert_eq!(admitted["spec"]["tolerations"].as_array().map(Vec::len), Some(3));
    for (spec, reason) in [
        (json!({"runtimeClassName": "no"}), "pod rejected: RuntimeClass \"no\" not found"),
        (
            json!({"overhead": {"cpu": "1"}}),
            "pod rejected: Pod Overhead set without corresponding RuntimeClass defined Overhead",
        ),
        (
            json!({"runtimeClassName": "vm", "overhead": {"cpu": "1"}}),
            "pod rejected: Pod's Overhead doesn't match RuntimeClass's defined Overhead",
        ),
        (
            json!({"runtimeClassName": "vm", "nodeSelector": {"kind": "x"}}),
            "conflict: runtimeClass.scheduling.nodeSelector[kind] = vm; pod.spec.nodeSelector[kind] = x",
        ),
    ] {
        assert_eq!(create.outcome(&cluster, &pod(spec)), format!("403 pods \"p\" is forbidden: {reason}"));
    }
}

#[test]
fn applies_storage_and_ingress_classes() {
    let default = |key: &str, name: &str, created: &str| json!({"metadata": {"name": name, "creationTimestamp": created, "annotations": {key: "true"}}});
    let key = "storageclass.kubernetes.io/is-default-class";
    let ingress = "ingressclass.kubernetes.io/is-default-class";
    let cluster = Cluster::with(&[
        ("storageclasses", default(key, "old", "2020-01-01T00:00:00Z")),
        ("storageclasses", default(key, "new", "2021-01-01T00:00:00Z")),
        ("ingressclasses", default(ingress, "web", "2021-01-01T00:00:00Z")),
    ]);
    let (claim, _) = Write::create("", "persistentvolumeclaims")
        .run(&cluster, &json!({"metadata": {"name": "c"}, "spec": {}}))
        .expect("admitted");
    check(
        &claim,
        expect![[
            r#"{"metadata":{"name":"c","finalizers":["kubernetes.io/pvc-protection"]},"spec":{"storageClassName":"new"}}"#
        ]],
    );
    let (ingress, _) = Write::create("networking.k8s.io", "ingresses")
        .run(&cluster, &json!({"metadata": {"name": "i"}, "spec": {}}))
        .expect("admitted");
    check(&ingress["spec"], expect![[r#"{"ingressClassName":"web"}"#]]);
    let claim = |size: &str, phase: &str| {
        json!({"metadata": {"name": "c"}, "status": {"phase": phase},
            "spec": {"storageClassName": "new", "resources": {"requests": {"storage": size}}}})
    };
    let grow = |phase| {
        Write::update("", "persistentvolumeclaims", claim("1Gi", phase)).outcome(&cluster, &claim("2Gi", phase))
    };
    expect![[r#"403 persistentvolumeclaims "c" is forbidden: Only bound persistent volume claims can be expanded"#]]
        .assert_eq(&grow("Pending"));
    expect![[r#"403 persistentvolumeclaims "c" is forbidden: only dynamically provisioned pvc can be resized and the storageclass that provisions the pvc must support resize"#]]
        .assert_eq(&grow("Bound"));
}

#[test]
fn resize_needs_declared_node_features() {
    let pod = |all: &str, init: &str, sidecar: &str| {
        let amount = |cpu: &str| json!({"requests": {"cpu": cpu}});
        pod(json!({"nodeName": "a", "resources": amount(all), "containers": [], "initContainers": [
            {"name": "i", "resources": amount(init)},
            {"name": "s", "restartPolicy": "Always", "resources": amount(sidecar)}]}))
    };
    let resize = Write::update("", "pods", pod("1", "1", "1")).on("resize");
    let on = |features: Value, pod: &Value| {
        let status = json!({"declaredFeatures": features, "allocatable": {"cpu": "9"}});
        resize.outcome(&Cluster::with(&[("nodes", json!({"metadata": {"name": "a"}, "status": status}))]), pod)
    };
    expect!["admitted"].assert_eq(&on(json!([]), &pod("1", "1", "2")));
    expect![[r#"403 pods "p" is forbidden: pod update requires features InPlacePodLevelResourcesVerticalScaling, InPlacePodVerticalScalingInitContainers which are not available on node "a""#]]
        .assert_eq(&on(json!([]), &pod("2", "2", "1")));
    let both = json!(["InPlacePodLevelResourcesVerticalScaling", "InPlacePodVerticalScalingInitContainers"]);
    expect!["admitted"].assert_eq(&on(both, &pod("2", "2", "1")));
}

#[test]
fn nodes_may_modify_only_their_own_objects() {
    let node = |labels: Value| json!({"metadata": {"name": "a", "labels": labels}});
    let cluster = Cluster::with(&[("nodes", json!({"metadata": {"name": "a", "uid": "u"}}))]);
    let create = Write::create("", "nodes").by_node("a");
    let (admitted, _) = create.run(&cluster, &node(json!({"kubernetes.io/hostname": "a"}))).expect("admitted");
    check(&admitted["spec"], expect![[r#"{"taints":[{"key":"node.kubernetes.io/not-ready","effect":"NoSchedule"}]}"#]]);
    expect![[r#"403 nodes "a" is forbidden: node "a" is not allowed to set the following labels: node-role.kubernetes.io/x, x.node-restriction.kubernetes.io/y"#]]
        .assert_eq(&create.outcome(&cluster, &node(json!({"x.node-restriction.kubernetes.io/y": "1", "node-role.kubernetes.io/x": "", "own": "1"}))));
    let update = Write::update("", "nodes", node(json!({}))).by_node("b");
    expect![[r#"403 nodes "a" is forbidden: node "b" is not allowed to modify node "a""#]]
        .assert_eq(&update.outcome(&cluster, &node(json!({}))));
    let mirror = |owner: Value| {
        json!({"metadata": {"name": "p", "annotations": {"kubernetes.io/config.mirror": "x"}, "ownerReferences": [owner]},
            "spec": {"nodeName": "a", "containers": []}})
    };
    let create = Write::create("", "pods").by_node("a");
    let owner = json!({"apiVersion": "v1", "kind": "Node", "name": "a", "uid": "u", "controller": true});
    expect!["admitted"].assert_eq(&create.outcome(&cluster, &mirror(owner)));
    expect![[r#"403 pods "p" is forbidden: node "a" can only create pods with an owner reference set to itself"#]]
        .assert_eq(&create.outcome(&cluster, &mirror(json!({}))));
    expect![[r#"403 pods "p" is forbidden: pod does not have "kubernetes.io/config.mirror" annotation, node "a" can only create mirror pods"#]]
        .assert_eq(&create.outcome(&cluster, &pod(json!({"containers": []}))));
    let other = pod(json!({"nodeName": "b"}));
    let status = Write::update("", "pods", other.clone()).by_node("a").on("status");
    expect![[
        r#"403 pods "p" is forbidden: node "a" can only update pod status for pods with spec.nodeName set to itself"#
    ]]
    .assert_eq(&status.outcome(&cluster, &other));
    let token = Write::create("", "serviceaccounts").by_node("a").on("token");
    expect![[r#"403 serviceaccounts "s" is forbidden: node requested token not bound to a pod"#]]
        .assert_eq(&token.outcome(&cluster, &json!({"metadata": {"name": "s"}, "spec": {}})));
}

#[test]
fn restricts_token_audiences_of_nodes() {
    let pod = json!({"metadata": {"name": "p", "namespace": "n", "uid": "u"}, "spec": {"nodeName": "a", "volumes": [
        {"name": "t", "projected": {"sources": [{"serviceAccountToken": {"audience": "vault", "path": "t"}}]}},
        {"name": "a", "azureFile": {}},
        {"name": "d", "csi": {"driver": "disk.example"}}, {"name": "c", "persistentVolumeClaim": {"claimName": "c"}}]}});
    let cluster = Cluster::with(&[
        ("pods", pod),
        (
            "csidrivers",
            json!({"metadata": {"name": "disk.example"}, "spec": {"tokenRequests": [{"audience": "cloud"}]}}),
        ),
        (
            "csidrivers",
            json!({"metadata": {"name": "nfs.example"}, "spec": {"tokenRequests": [{"audience": "files"}]}}),
        ),
        (
            "csidrivers",
            json!({"metadata": {"name": "file.csi.azure.com"}, "spec": {"tokenRequests": [{"audience": "azure"}]}}),
        ),
        ("persistentvolumeclaims", json!({"metadata": {"name": "c", "namespace": "n"}, "spec": {"volumeName": "v"}})),
        ("persistentvolumes", json!({"metadata": {"name": "v"}, "spec": {"csi": {"driver": "nfs.example"}}})),
    ]);
    let request_token = |audiences: Value| {
        let review = json!({"metadata": {"name": "default"}, "spec": {"audiences": audiences,
            "boundObjectRef": {"apiVersion": "v1", "kind": "Pod", "name": "p", "uid": "u"}}});
        Write::create("", "serviceaccounts").by_node("a").on("token").outcome(&cluster, &review)
    };
    for audience in ["vault", "cloud", "files", "azure", "allowed-audience"] {
        assert_eq!(request_token(json!([audience])), "admitted", "{audience}");
    }
    assert_eq!(
        request_token(json!(["denied-audience"])),
        r#"403 serviceaccounts "default" is forbidden: audience "denied-audience" not found in pod spec volume, system:node:a is not authorized to request tokens for this audience"#
    );
    assert_eq!(
        request_token(json!(["vault", "cloud"])),
        r#"403 serviceaccounts "default" is forbidden: node may only request 0 or 1 audiences"#
    );
    let nameless = Write {
        user: coracle_api_meta::UserInfo::authenticated("system:node:", &["system:nodes"]),
        ..Write::create("", "pods")
    };
    assert_eq!(
        nameless.outcome(&cluster, &json!({"metadata": {"name": "p"}})),
        r#"403 pods "p" is forbidden: could not determine node from user "system:node:""#
    );
}
