//! Tests of quota usage and enforcement.

use coracle_api_meta::Value;
use coracle_api_meta::object::ObjectExt;
use coracle_json::json;
use expect_test::{Expect, expect};

use super::super::testing::{Cluster, Write};
use super::usage::evaluator;
use super::{LimitedResourceRule, check};

fn quota(hard: Value, used: Value) -> Value {
    json!({"metadata": {"name": "q", "namespace": "n"}, "spec": {"hard": hard}, "status": {"hard": hard, "used": used}})
}

/// Checks the new usage of the quotas, or the rejection.
fn check_usage(write: &Write, object: &Value, quotas: &[Value], expected: Expect) {
    let text = match check(&write.request(object), object, &Cluster::default(), quotas, &[]) {
        Ok(changed) => {
            let used = |quota: &Value| quota.at(&["status", "used"]).map(Value::to_string).unwrap_or_default();
            changed.iter().map(used).collect::<Vec<_>>().join(" ")
        }
        Err(status) => format!("{} {}", status.code, status.message),
    };
    expected.assert_eq(&text);
}

fn pod(resources: Value) -> Value {
    json!({"metadata": {"name": "p", "namespace": "n"}, "spec": {"containers": [{"name": "c", "resources": resources}]}})
}

#[test]
fn charges_pods_and_rejects_excess() {
    let create = Write::create("", "pods");
    let hard = json!({"pods": "2", "requests.cpu": "1"});
    let check_with =
        |used: Value, object: &Value, expected| check_usage(&create, object, &[quota(hard.clone(), used)], expected);
    let small = pod(json!({"requests": {"cpu": "500m"}}));
    check_with(json!({"pods": "1", "requests.cpu": "0"}), &small, expect![[r#"{"pods":"2","requests.cpu":"500m"}"#]]);
    check_with(
        json!({"pods": "2", "requests.cpu": "700m"}),
        &small,
        expect![[
            r#"403 pods "p" is forbidden: exceeded quota: q, requested: pods=1,requests.cpu=500m, used: pods=2,requests.cpu=700m, limited: pods=2,requests.cpu=1"#
        ]],
    );
    check_with(
        json!({"pods": "1", "requests.cpu": "0"}),
        &pod(json!({})),
        expect![[r#"403 pods "p" is forbidden: failed quota: q: must specify requests.cpu for: c"#]],
    );
    check_with(
        json!({"pods": "1"}),
        &small,
        expect![[r#"403 pods "p" is forbidden: status unknown for quota: q, resources: pods,requests.cpu"#]],
    );
}

#[test]
fn charges_extended_and_ephemeral_resources() {
    let hard = json!({"requests.example.com/dongle": "3", "ephemeral-storage": "50Gi", "count/pods": "5"});
    let used = json!({"requests.example.com/dongle": "2", "ephemeral-storage": "0", "count/pods": "0"});
    let of = |count: &str| {
        let list = json!({"example.com/dongle": count, "ephemeral-storage": "30Gi"});
        pod(json!({"requests": list, "limits": list}))
    };
    let create = Write::create("", "pods");
    check_usage(
        &create,
        &of("1"),
        &[quota(hard.clone(), used.clone())],
        expect![[r#"{"count/pods":"1","ephemeral-storage":"30Gi","requests.example.com/dongle":"3"}"#]],
    );
    check_usage(
        &create,
        &of("2"),
        &[quota(hard, used)],
        expect![[
            r#"403 pods "p" is forbidden: exceeded quota: q, requested: requests.example.com/dongle=2, used: requests.example.com/dongle=2, limited: requests.example.com/dongle=3"#
        ]],
    );
}

#[test]
fn charges_service_type_changes() {
    let service = |kind: &str| json!({"metadata": {"name": "s", "namespace": "n", "resourceVersion": "1"}, "spec": {"type": kind, "ports": [{"port": 1}, {"port": 2}]}});
    let hard = json!({"services": "10", "services.nodeports": "2", "services.loadbalancers": "0"});
    let used = |ports: &str| json!({"services": "1", "services.nodeports": ports, "services.loadbalancers": "0"});
    let create = Write::create("", "services");
    check_usage(
        &create,
        &service("NodePort"),
        &[quota(hard.clone(), used("0"))],
        expect![[r#"{"services":"2","services.loadbalancers":"0","services.nodeports":"2"}"#]],
    );
    check_usage(
        &create,
        &service("LoadBalancer"),
        &[quota(hard.clone(), used("1"))],
        expect![[
            r#"403 services "s" is forbidden: exceeded quota: q, requested: services.loadbalancers=1,services.nodeports=2, used: services.loadbalancers=0,services.nodeports=1, limited: services.loadbalancers=0,services.nodeports=2"#
        ]],
    );
    let update = Write::update("", "services", service("ClusterIP"));
    check_usage(
        &update,
        &service("NodePort"),
        &[quota(hard.clone(), used("0"))],
        expect![[r#"{"services":"1","services.loadbalancers":"0","services.nodeports":"2"}"#]],
    );
    check_usage(&update, &service("ClusterIP"), &[quota(hard, used("0"))], expect![""]);
}

#[test]
fn charges_pvcs_by_storage_class() {
    let claim = json!({"metadata": {"name": "v", "namespace": "n"}, "spec": {"storageClassName": "gold", "resources": {"requests": {"storage": "5Gi"}}}});
    let hard = json!({"requests.storage": "10Gi", "gold.storageclass.storage.k8s.io/requests.storage": "4Gi",
        "gold.storageclass.storage.k8s.io/persistentvolumeclaims": "1"});
    let used = json!({"requests.storage": "0", "gold.storageclass.storage.k8s.io/requests.storage": "0",
        "gold.storageclass.storage.k8s.io/persistentvolumeclaims": "0"});
    check_usage(
        &Write::create("", "persistentvolumeclaims"),
        &claim,
        &[quota(hard, used)],
        expect![[
            r#"403 persistentvolumeclaims "v" is forbidden: exceeded quota: q, requested: gold.storageclass.storage.k8s.io/requests.storage=5Gi, used: gold.storageclass.storage.k8s.io/requests.storage=0, limited: gold.storageclass.storage.k8s.io/requests.storage=4Gi"#
        ]],
    );
}

#[test]
fn enforces_object_counts() {
    let full = |name: &str| quota(json!({name: "1"}), json!({name: "1"}));
    let object = json!({"metadata": {"name": "o", "namespace": "n"}});
    check_usage(
        &Write::create("apps", "deployments"),
        &object,
        &[full("count/deployments.apps")],
        expect![[
            r#"403 deployments.apps "o" is forbidden: exceeded quota: q, requested: count/deployments.apps=1, used: count/deployments.apps=1, limited: count/deployments.apps=1"#
        ]],
    );
    check_usage(
        &Write::create("", "configmaps"),
        &object,
        &[full("configmaps")],
        expect![[
            r#"403 configmaps "o" is forbidden: exceeded quota: q, requested: configmaps=1, used: configmaps=1, limited: configmaps=1"#
        ]],
    );
    check_usage(&Write::create("", "events"), &object, &[full("count/events")], expect![""]);
    check_usage(&Write::update("", "configmaps", object.clone()), &object, &[full("configmaps")], expect![""]);
}

#[test]
fn scopes_select_pods() {
    let scoped = |scope: &str| {
        let mut quota = quota(json!({"pods": "5"}), json!({"pods": "0"}));
        quota["spec"]["scopes"] = json!([scope]);
        quota
    };
    let of_class = |operator: &str| {
        let mut quota = quota(json!({"pods": "5"}), json!({"pods": "0"}));
        quota["spec"]["scopeSelector"] =
            json!({"matchExpressions": [{"scopeName": "PriorityClass", "operator": operator, "values": ["high"]}]});
        quota
    };
    let mut terminating = pod(json!({"requests": {"cpu": "1"}}));
    terminating["spec"]["activeDeadlineSeconds"] = 5.into();
    terminating["spec"]["priorityClassName"] = "high".into();
    let best_effort = pod(json!({}));
    for (quota, pod, matches) in [
        (scoped("Terminating"), &terminating, true),
        (scoped("NotTerminating"), &terminating, false),
        (scoped("BestEffort"), &best_effort, true),
        (scoped("NotBestEffort"), &best_effort, false),
        (scoped("NotBestEffort"), &terminating, true),
        (scoped("CrossNamespacePodAffinity"), &terminating, false),
        (of_class("In"), &terminating, true),
        (of_class("NotIn"), &terminating, false),
        (of_class("NotIn"), &best_effort, true),
        (of_class("In"), &best_effort, false),
        (of_class("Exists"), &best_effort, false),
        (of_class("DoesNotExist"), &best_effort, true),
    ] {
        let expected = if matches { r#"{"pods":"1"}"# } else { "" };
        let create = Write::create("", "pods");
        let quotas = std::slice::from_ref(&quota);
        let changed = check(&create.request(pod), pod, &Cluster::default(), quotas, &[]).expect("admitted");
        let used = changed.first().map_or(String::new(), |quota| quota["status"]["used"].to_string());
        assert_eq!(used, expected, "{} {}", quota["spec"], pod["spec"]);
    }
}

/// Cases from upstream's `TestAdmitLimitedResource*` and `TestAdmitLimitedScopeWithCoverQuota`.
#[test]
fn limited_resources_need_a_covering_quota() {
    let names = |parts: &[&str]| LimitedResourceRule {
        resource: "pods".to_owned(),
        match_contains: parts.iter().map(|part| (*part).to_owned()).collect(),
        ..LimitedResourceRule::default()
    };
    let scope = |scope: &str, operator: &str, values: &[&str]| LimitedResourceRule {
        resource: "pods".to_owned(),
        match_scopes: vec![json!({"scopeName": scope, "operator": operator, "values": values})],
        ..LimitedResourceRule::default()
    };
    let mut requesting = pod(json!({"requests": {"cpu": "3", "memory": "2Gi"}}));
    requesting["spec"]["priorityClassName"] = "cluster-services".into();
    let covering = |scope: &str| {
        let mut covering = quota(json!({"pods": "5"}), json!({"pods": "0"}));
        covering["spec"]["scopes"] = json!([scope]);
        covering
    };
    let cpu = quota(json!({"requests.cpu": "10"}), json!({"requests.cpu": "1"}));
    let create = Write::create("", "pods");
    let outcome = |write: &Write, quotas: &[Value], limited: &[LimitedResourceRule]| {
        let found = check(&write.request(&requesting), &requesting, &Cluster::default(), quotas, limited);
        found.map_or_else(|status| status.message, |changed| format!("{} charged", changed.len()))
    };
    let insufficient = |what: &str| format!("pods \"p\" is forbidden: insufficient quota to consume: {what}");
    let uncovered = |what: &str| format!("insufficient quota to match these scopes: [{what}]");
    let by_class = scope("PriorityClass", "In", &["another", "cluster-services"]);
    for (quotas, limited, expected) in [
        (vec![], vec![names(&["cpu"])], insufficient("cpu,requests.cpu")),
        (
            vec![],
            vec![LimitedResourceRule { resource: "services".to_owned(), ..names(&["cpu"]) }],
            "0 charged".to_owned(),
        ),
        (vec![cpu.clone()], vec![names(&["requests.cpu"])], "1 charged".to_owned()),
        (vec![cpu.clone()], vec![names(&["requests.cpu", "memory"])], insufficient("memory,requests.memory")),
        (vec![], vec![by_class.clone()], uncovered("{PriorityClass In [another cluster-services]}")),
        (vec![covering("PriorityClass")], vec![by_class.clone()], "1 charged".to_owned()),
        (vec![covering("NotTerminating")], vec![by_class], uncovered("{PriorityClass In [another cluster-services]}")),
        (vec![], vec![scope("BestEffort", "Exists", &[])], "0 charged".to_owned()),
        (vec![], vec![scope("NotBestEffort", "Exists", &[])], uncovered("{NotBestEffort Exists []}")),
    ] {
        assert_eq!(outcome(&create, &quotas, &limited), expected, "{limited:?}");
    }
    // An update that does not increase usage needs no quota.
    let resize = Write::update("", "pods", requesting.clone()).on("resize");
    assert_eq!(outcome(&resize, &[], &[names(&["cpu"])]), "0 charged");
}

/// Cases from upstream's `TestAdmitBelowVolumeAttributesClassQuotaLimitWhenPVCScopeUpdated`.
#[test]
fn charges_pvcs_to_their_new_attributes_class() {
    let of_class = |class: &str| {
        let mut quota = quota(json!({"persistentvolumeclaims": "3"}), json!({"persistentvolumeclaims": "1"}));
        quota["metadata"]["name"] = class.into();
        quota["spec"]["scopeSelector"] = json!({"matchExpressions":
            [{"scopeName": "VolumeAttributesClass", "operator": "In", "values": [class]}]});
        quota
    };
    let claim = |expected: &str, current: &str| {
        json!({"metadata": {"name": "v", "namespace": "n"}, "spec": {"volumeAttributesClassName": expected},
            "status": {"currentVolumeAttributesClassName": current}})
    };
    let quotas = ["gold", "silver"].map(of_class);
    let charged = |old: Value, new: &Value| {
        let update = Write::update("", "persistentvolumeclaims", old);
        let changed = check(&update.request(new), new, &Cluster::default(), &quotas, &[]).expect("admitted");
        changed.iter().map(|quota| quota.name().to_owned()).collect::<Vec<_>>()
    };
    assert_eq!(charged(claim("", ""), &claim("gold", "")), ["gold"]);
    assert_eq!(charged(claim("gold", ""), &claim("gold", "gold")), [""; 0]);
    assert_eq!(charged(claim("gold", "gold"), &claim("silver", "gold")), ["silver"]);
}

#[test]
fn resource_claims_count_devices() {
    let claim = json!({"spec": {"devices": {"requests": [
        {"name": "a", "exactly": {"deviceClassName": "gpu", "count": 2}},
        {"name": "b", "firstAvailable": [{"deviceClassName": "gpu", "count": 3}, {"deviceClassName": "tpu"}]}]}}});
    expect!["count/resourceclaims.resource.k8s.io=1,gpu.deviceclass.resource.k8s.io/devices=5,requests.deviceclass.resource.kubernetes.io/gpu=5,requests.deviceclass.resource.kubernetes.io/tpu=1,tpu.deviceclass.resource.k8s.io/devices=1"]
        .assert_eq(&evaluator("resource.k8s.io", "resourceclaims").usage(&claim).pretty_print());
}

/// Cases from upstream's `TestResourceClaimEvaluatorUsage` that need cluster state.
#[test]
fn resource_claims_use_extended_resources() {
    let mut claim = json!({"metadata": {"name": "c", "namespace": "n"},
        "spec": {"devices": {"requests": [{"name": "a", "exactly": {"deviceClassName": "gpu", "count": 3}}]}}});
    let class = json!({"metadata": {"name": "gpu"}, "spec": {"extendedResourceName": "example.com/gpu"}});
    let mut pod = pod(json!({"requests": {"example.com/gpu": "2"}}));
    pod["metadata"]["uid"] = "u".into();
    let cluster = Cluster(vec![("deviceclasses", class), ("pods", pod)]);
    let names = ["requests.example.com/gpu", "requests.deviceclass.resource.kubernetes.io/gpu"];
    let [by_name, by_class] = names.map(|name| quota(json!({name: "2"}), json!({name: "0"})));
    let create = Write::create("resource.k8s.io", "resourceclaims");
    let usage_after = |claim: &Value, quota: &Value| {
        let found = check(&create.request(claim), claim, &cluster, std::slice::from_ref(quota), &[]);
        found.map_or_else(|status| status.message, |changed| changed[0]["status"]["used"].to_string())
    };
    assert!(usage_after(&claim, &by_name).contains("requested: requests.example.com/gpu=3"));
    assert!(usage_after(&claim, &by_class).contains("requested: requests.deviceclass.resource.kubernetes.io/gpu=3"));
    // The pod's own requests are already charged to the pod.
    claim["metadata"]["annotations"] = json!({"resource.kubernetes.io/extended-resource-claim": "true"});
    claim["metadata"]["ownerReferences"] =
        json!([{"apiVersion": "v1", "kind": "Pod", "name": "p", "uid": "u", "controller": true}]);
    assert_eq!(usage_after(&claim, &by_name), r#"{"requests.example.com/gpu":"1"}"#);
    claim["metadata"]["ownerReferences"][0]["uid"] = "another".into();
    assert!(usage_after(&claim, &by_name).contains("requested: requests.example.com/gpu=3"));
}

#[test]
fn usage_scales_to_many_containers() {
    const MANY: usize = 20_000;
    let container = |number: usize| {
        let name = format!("example.com/{number}");
        json!({"name": number.to_string(), "restartPolicy": "Always", "resources": {"requests": {name: "1"}}})
    };
    let containers: Vec<Value> = (0..MANY).map(container).collect();
    let usage = evaluator("", "pods").usage(&json!({"spec": {"initContainers": containers}}));
    assert_eq!(usage.names().count(), MANY + 2);
}
