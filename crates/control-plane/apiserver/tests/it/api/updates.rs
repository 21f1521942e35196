//! Updates, patches and server-side apply.

use super::*;

#[tokio::test]
async fn replacing_absent_list_with_empty_list_is_a_no_op() {
    let cluster = Cluster::start().await;
    let admin = cluster.admin();
    let roles = "/apis/rbac.authorization.k8s.io/v1/namespaces/default/roles";
    let role =
        json!({"apiVersion": "rbac.authorization.k8s.io/v1", "kind": "Role", "metadata": {"name": "r"}, "rules": []});
    let created = call(&admin, Method::POST, roles, JSON, role.clone()).await.expect("created");
    assert_eq!(created.get("rules"), Some(&Value::Null));
    let path = format!("{roles}/r");
    assert_eq!(call(&admin, Method::PUT, &path, JSON, role).await.as_ref(), Ok(&created));
    assert_eq!(call(&admin, Method::PATCH, &path, MERGE, json!({"rules": []})).await.as_ref(), Ok(&created));
}

#[tokio::test]
async fn managed_fields_can_be_cleared() {
    let cluster = Cluster::start().await;
    let admin = cluster.admin();
    for (name, empty) in [("a", json!([])), ("b", json!([{}]))] {
        let mut map = call(&admin, Method::POST, MAPS, JSON, config_map(name, "1")).await.expect("created");
        assert!(map["metadata"]["managedFields"].is_array());
        map.set_meta("managedFields", empty);
        let put = call(&admin, Method::PUT, &format!("{MAPS}/{name}"), JSON, map).await.expect("updated");
        assert_eq!(put["metadata"].get("managedFields"), None, "{name}");
    }
}

/// Objects that the server creates itself are normalized in the same way as objects from clients.
#[tokio::test]
async fn unchanged_update_is_a_no_op() {
    let cluster = Cluster::start().await;
    let admin = cluster.admin();
    let kinds = [
        ("/api/v1", "namespaces services configmaps"),
        ("/apis/apiregistration.k8s.io/v1", "apiservices"),
        ("/apis/flowcontrol.apiserver.k8s.io/v1", "flowschemas prioritylevelconfigurations"),
        ("/apis/networking.k8s.io/v1", "ipaddresses servicecidrs"),
        ("/apis/rbac.authorization.k8s.io/v1", "clusterroles clusterrolebindings roles rolebindings"),
        ("/apis/scheduling.k8s.io/v1", "priorityclasses"),
    ];
    for (root, plurals) in kinds {
        for plural in plurals.split(' ') {
            let list = call(&admin, Method::GET, &format!("{root}/{plural}"), "", Value::Null).await.expect("a list");
            for object in list["items"].as_array().expect("items") {
                let namespace = match object.namespace() {
                    "" => String::new(),
                    name => format!("/namespaces/{name}"),
                };
                let path = format!("{root}{namespace}/{plural}/{}", object.name());
                let put = call(&admin, Method::PUT, &path, JSON, object.clone()).await.expect("written back");
                assert_eq!(put["metadata"], object["metadata"], "{path}: {} {}", put["spec"], object["spec"]);
            }
        }
    }
}

#[tokio::test]
async fn patches_preserve_server_set_fields() {
    let cluster = Cluster::start().await;
    let admin = cluster.admin();
    for labels in [json!({"kubernetes.io/metadata.name": "other"}), Value::Null] {
        let patch = json!({"metadata": {"labels": labels}});
        let patched = call(&admin, Method::PATCH, "/api/v1/namespaces/default", MERGE, patch).await.expect("patched");
        assert_eq!(patched["metadata"]["labels"]["kubernetes.io/metadata.name"], "default");
    }
    let patch = json!([{"op": "add", "path": "/metadata/labels/a", "vlaue": "b"}]);
    let path = "/api/v1/namespaces/default?fieldValidation=Strict";
    let rejected = call(&admin, Method::PATCH, path, "application/json-patch+json", patch).await.expect_err("a typo");
    assert!(rejected.0 == 422 && rejected.1.contains("json patch unknown field"), "{rejected:?}");
    let policies = "/apis/networking.k8s.io/v1/namespaces/default/networkpolicies";
    let rule = |selector: &str| json!({"podSelector": {}, "ingress": [{"from": [{selector: {}}]}]});
    let policy = json!({"apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy", "metadata": {"name": "p"}, "spec": rule("podSelector")});
    call(&admin, Method::POST, policies, JSON, policy).await.expect("created");
    for (selector, generation) in [("podSelector", 1), ("namespaceSelector", 2)] {
        let patch = json!({"spec": rule(selector)});
        let patched = call(&admin, Method::PATCH, &format!("{policies}/p"), MERGE, patch).await.expect("patched");
        assert_eq!(patched["metadata"]["generation"], generation, "an empty selector selects everything");
    }
}

#[tokio::test]
async fn apply_tracks_field_ownership() {
    let cluster = Cluster::start().await;
    let admin = cluster.admin();
    let apply = async |manager: &str, value: &str, force: bool| {
        let path = format!("{MAPS}/a?fieldManager={manager}&force={force}");
        let body = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "a"}, "data": {"k": value}});
        call(&admin, Method::PATCH, &path, "application/apply-patch+yaml", body).await
    };
    let created = apply("one", "1", false).await.expect("created");
    assert_eq!(created["metadata"]["managedFields"][0]["manager"], "one");
    let conflict = apply("two", "2", false).await.expect_err("conflict");
    assert_eq!(conflict, (409, "Apply failed with 1 conflict: conflict with \"one\": .data.k".to_owned()));
    let taken = apply("two", "2", true).await.expect("forced");
    assert_eq!(taken["data"]["k"], "2");
    let same = apply("two", "2", false).await.expect("same");
    assert_eq!(same.resource_version(), taken.resource_version());
}

#[tokio::test]
async fn apply_errors_name_the_problem() {
    let cluster = Cluster::start().await;
    let admin = cluster.admin();
    let path = format!("{MAPS}/a?fieldManager=m&fieldValidation=Strict");
    let apply = async |body: &str| {
        let response = admin.call(Method::PATCH, &path, "application/apply-patch+yaml", body.as_bytes().to_vec()).await;
        match response {
            Err(Error::Api(status)) => (status.code, status.message.clone()),
            other => panic!("{other:?}"),
        }
    };
    let head = "apiVersion: v1\nkind: ConfigMap\nmetadata:\n  name: a\n";
    let twice = apply(&format!("{head}data:\n  k: x\n  k: y\n")).await;
    let reason = "error strict decoding YAML: error converting YAML to JSON: yaml: unmarshal errors:\n  line 7: key \"k\" already set in map";
    assert_eq!(twice, (400, reason.to_owned()));
    let unknown = apply(&format!("{head}dato: {{}}\n")).await;
    assert!(unknown.1.ends_with(".dato: field not declared in schema"), "{unknown:?}");
}

#[tokio::test]
async fn concurrent_patches_never_conflict() {
    let cluster = Cluster::start().await;
    let admin = cluster.admin();
    call(&admin, Method::POST, MAPS, JSON, config_map("a", "1")).await.expect("created");
    let path = format!("{MAPS}/a");
    let patches =
        (0..32).map(|index| call(&admin, Method::PATCH, &path, MERGE, json!({"data": {(format!("k{index}")): "v"}})));
    for response in futures::future::join_all(patches).await {
        response.expect("patched");
    }
    let whole = call(&admin, Method::GET, &path, "", Value::Null).await.expect("map");
    assert_eq!(whole["data"].as_object().map(|data| data.len()), Some(33));
}

#[tokio::test]
async fn unconditional_updates_never_conflict() {
    let cluster = Cluster::start().await;
    let admin = cluster.admin();
    call(&admin, Method::POST, MAPS, JSON, config_map("a", "0")).await.expect("created");
    let path = format!("{MAPS}/a");
    let updates = (0..640).map(|index| call(&admin, Method::PUT, &path, JSON, config_map("a", &index.to_string())));
    for response in futures::future::join_all(updates).await {
        response.expect("updated");
    }
}

#[tokio::test]
async fn option_and_patch_errors_match_upstream() {
    let cluster = Cluster::start().await;
    let admin = cluster.admin();
    call(&admin, Method::POST, MAPS, JSON, config_map("a", "1")).await.expect("created");
    let one = format!("{MAPS}/a");
    let message = async |method: Method, path: &str, kind: &str, body: Value| {
        call(&admin, method, path, kind, body).await.expect_err("rejected")
    };
    let options = |kind: &str, rest: &str| format!("{kind}.meta.k8s.io \"\" is invalid: {rest}");
    assert_eq!(
        message(Method::POST, &format!("{MAPS}?fieldValidation=Odd"), JSON, config_map("b", "1")).await,
        (
            422,
            options(
                "CreateOptions",
                r#"fieldValidation: Unsupported value: "Odd": supported values: "", "Ignore", "Strict", "Warn""#
            )
        ),
    );
    assert_eq!(
        message(Method::PATCH, &format!("{one}?dryRun=x&force=true"), MERGE, json!({})).await,
        (
            422,
            options(
                "PatchOptions",
                r#"[force: Forbidden: may not be specified for non-apply patch, dryRun: Unsupported value: ["x"]: supported values: "All"]"#
            )
        ),
    );
    assert_eq!(
        message(Method::DELETE, &format!("{one}?propagationPolicy=x"), "", Value::Null).await,
        (
            422,
            options(
                "DeleteOptions",
                r#"propagationPolicy: Unsupported value: "x": supported values: "Foreground", "Background", "Orphan", "nil""#
            )
        ),
    );
    assert_eq!(
        message(Method::DELETE, &format!("{one}?gracePeriodSeconds=x"), "", Value::Null).await,
        (400, "strconv.ParseInt: parsing \"x\": invalid syntax".to_owned()),
    );
    assert_eq!(
        message(Method::PATCH, &one, MERGE, json!({"metadata": {"namespace": "other"}})).await,
        (400, "the namespace of the provided object does not match the namespace sent on the request".to_owned()),
    );
    assert_eq!(
        message(Method::PATCH, &one, MERGE, json!({"metadata": {"uid": "x"}})).await,
        (422, "ConfigMap \"a\" is invalid: metadata.uid: Invalid value: \"x\": field is immutable".to_owned()),
    );
    assert_eq!(
        message(Method::PATCH, &one, "application/strategic-merge-patch+json", json!({"metadata": {"name": ""}})).await,
        (400, "the name of the object (a based on URL) was undeterminable: name must be provided".to_owned()),
    );
    assert_eq!(
        message(Method::PATCH, &one, "text/plain", json!({})).await,
        (415, "415: Unsupported Media Type".to_owned())
    );
    let mut versioned = config_map("c", "1");
    versioned["metadata"]["resourceVersion"] = "5".into();
    assert_eq!(
        message(Method::POST, MAPS, JSON, versioned).await,
        (500, "resourceVersion should not be set on objects to be created".to_owned())
    );
}

#[tokio::test]
async fn apply_detects_conflicts_across_versions() {
    let cluster = Cluster::start().await;
    let admin = cluster.admin();
    let apply = async |version: &str, manager: &str, field: &str, value: Value| {
        let group = "/apis/autoscaling";
        let path = format!("{group}/{version}/namespaces/default/horizontalpodautoscalers/h?fieldManager={manager}");
        let target = json!({"apiVersion": "apps/v1", "kind": "Deployment", "name": "d"});
        let mut scaler = json!({"apiVersion": format!("autoscaling/{version}"), "kind": "HorizontalPodAutoscaler",
            "metadata": {"name": "h"}, "spec": {"scaleTargetRef": target, "maxReplicas": 3}});
        scaler["spec"][field] = value;
        call(&admin, Method::PATCH, &path, "application/apply-patch+yaml", scaler).await
    };
    apply("v1", "a", "targetCPUUtilizationPercentage", json!(50)).await.expect("created");
    let target = json!({"type": "Utilization", "averageUtilization": 70});
    let metrics = json!([{"type": "Resource", "resource": {"name": "cpu", "target": target}}]);
    let text = "Apply failed with 1 conflict: conflict with \"a\": .spec.targetCPUUtilizationPercentage";
    assert_eq!(apply("v2", "b", "metrics", metrics).await, Err((409, text.to_owned())));
}

#[tokio::test]
async fn more_concurrent_patches_than_attempts_all_succeed() {
    let cluster = Cluster::start().await;
    let admin = cluster.admin();
    call(&admin, Method::POST, MAPS, JSON, config_map("a", "v")).await.expect("created");

    let path = format!("{MAPS}/a");
    let patch = |index: usize| call(&admin, Method::PATCH, &path, MERGE, json!({"data": {(index.to_string()): ""}}));
    futures::future::try_join_all((0..150).map(patch)).await.expect("patched");

    let map = call(&admin, Method::GET, &path, "", Value::Null).await.expect("found");
    assert_eq!(map["data"].as_object().expect("data").len(), 151);
}

#[tokio::test]
async fn an_empty_list_inside_an_atomic_list_takes_it_over() {
    const ROLES: &str = "/apis/rbac.authorization.k8s.io/v1/namespaces/default/roles";
    let cluster = Cluster::start().await;
    let admin = cluster.admin();
    let mut role =
        json!({"metadata": {"name": "a"}, "rules": [{"apiGroups": [""], "resources": ["pods"], "verbs": ["get"]}]});
    let created = cluster.post(ROLES, role.clone()).await.expect("a role");

    role["rules"][0]["resourceNames"] = json!([]);
    for (method, kind, manager) in [(Method::PUT, JSON, "b"), (Method::PATCH, MERGE, "c")] {
        let path = format!("{ROLES}/a?fieldManager={manager}");
        let written = call(&admin, method, &path, kind, role.clone()).await.expect("written");
        let entries = written["metadata"]["managedFields"].as_array().into_iter().flatten();
        assert_eq!(entries.map(|entry| entry.str_at(&["manager"])).collect::<Vec<_>>(), [manager]);
        assert_eq!(written["rules"], created["rules"]);
    }
}
