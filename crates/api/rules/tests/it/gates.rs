//! Rules that differ between Kubernetes versions, and upstream's later fixes, which hold in all of them.

use coracle_api_meta::{FieldError, KubeVersion, ObjectExt, Value};
use coracle_api_rules::subresource::validate_binding;
use coracle_api_rules::{Strategy, strategy_in};
use coracle_json::json;

/// Returns the valid object of a kind with a JSON merge patch applied.
fn object(kind: &str, change: &Value) -> Value {
    let all: Value = coracle_json::from_str(include_str!("data/good.json")).expect("JSON");
    let found = all.as_array().into_iter().flatten().find(|object| object.kind() == kind);
    changed(found.expect("a fixture"), change)
}

fn changed(value: &Value, change: &Value) -> Value {
    let (Some(_), Some(fields)) = (value.as_object(), change.as_object()) else { return change.clone() };
    let mut result = value.clone();
    for (key, field) in fields {
        result[key.as_str()] = changed(&value[key.as_str()], field);
    }
    result
}

fn rules(object: &Value, version: KubeVersion) -> &'static dyn Strategy {
    strategy_in(&object.gvk().expect("a kind"), version)
}

fn created(object: &Value, version: KubeVersion) -> Value {
    let mut new = object.clone();
    rules(object, version).default(&mut new);
    rules(object, version).prepare_for_create(&mut new);
    new
}

/// Returns `+` or `-` for each version from 1.34 to 1.36.
fn accepted(errors_in: impl Fn(KubeVersion) -> Vec<FieldError>) -> String {
    KubeVersion::all().take(3).map(|version| if errors_in(version).is_empty() { '+' } else { '-' }).collect()
}

fn create(kind: &str, change: &Value) -> String {
    let object = object(kind, change);
    accepted(|version| rules(&object, version).validate_create(&created(&object, version)))
}

fn updated(old: &Value, subresource: &str, change: &Value, version: KubeVersion) -> (Value, Vec<FieldError>) {
    let rules = rules(old, version);
    let mut new = changed(old, change);
    rules.default(&mut new);
    rules.prepare_for_subresource_update(subresource, &mut new, old);
    let errors = rules.validate_subresource_update(subresource, &new, old);
    (new, errors)
}

fn update(kind: &str, stored: &Value, subresource: &str, change: &Value) -> String {
    accepted(|version| {
        let mut old = changed(&created(&object(kind, &json!({})), version), stored);
        rules(&old, version).default(&mut old);
        updated(&old, subresource, change, version).1
    })
}

#[test]
fn each_version_validates_new_objects_by_its_gates() {
    let sloppy = json!({"spec": {"hostAliases": [{"ip": "010.0.0.1"}]}});
    let policy = json!({"spec": {"ingress": [{"from": [{"ipBlock": {"cidr": "10.0.0.1/8"}}]}]}});
    let backend = json!({"spec": {"defaultBackend": {"service": {"name": "1a", "port": {"number": 80}}}}});
    let with_rule = |policy: &str, action: &str| {
        let rule = json!({"action": action, "exitCodes": {"operator": "In", "values": [1]}});
        json!({"spec": {"initContainers": [{"name": "i", "image": "i", "restartPolicy": policy, "restartPolicyRules": [rule]}]}})
    };

    assert_eq!(create("Service", &json!({"metadata": {"name": "1a"}})), "--+");
    assert_eq!(create("Ingress", &backend), "--+");
    assert_eq!(create("Pod", &sloppy), "++-");
    assert_eq!(create("StatefulSet", &json!({"spec": {"template": sloppy}})), "++-");
    assert_eq!(create("NetworkPolicy", &policy), "++-");
    // 1.34 drops the rules.
    assert_eq!(create("Pod", &with_rule("Never", "Restart")), "+++");
    assert_eq!(create("Pod", &with_rule("Never", "RestartAllContainers")), "+-+");
    assert_eq!(create("Pod", &with_rule("Always", "Restart")), "+-+");
}

#[test]
fn each_version_validates_updates_by_its_gates() {
    let cpu = |amount: &str| json!({"requests": {"cpu": amount}});
    let init =
        |amount: &str| json!({"spec": {"initContainers": [{"name": "i", "image": "i", "resources": cpu(amount)}]}});
    let pod_level = |amount: &str| json!({"spec": {"resources": cpu(amount)}});
    let burstable = |pod: Value| changed(&pod, &json!({"status": {"qosClass": "Burstable"}}));
    assert_eq!(update("Pod", &burstable(init("1")), "resize", &init("2")), "--+");
    assert_eq!(update("Pod", &burstable(pod_level("1")), "resize", &pod_level("2")), "--+");

    let nominated = json!({"status": {"nominatedNodeName": "b"}});
    assert_eq!(update("Pod", &json!({"spec": {"nodeName": "a"}}), "status", &nominated), "+--");

    let suspended = json!({"spec": {"suspend": true}});
    let conditions = json!([{"type": "Suspended", "status": "True"}]);
    let started =
        changed(&suspended, &json!({"status": {"startTime": "2020-01-01T00:00:00Z", "conditions": conditions}}));
    let template = |spec: Value| json!({"spec": {"template": {"spec": spec}}});
    let moved = template(json!({"nodeSelector": {"a": "b"}}));
    let resized = template(json!({"containers": [{"name": "a", "image": "busybox", "resources": cpu("1")}]}));
    assert_eq!(update("Job", &suspended, "", &moved), "+++");
    assert_eq!(update("Job", &started, "", &moved), "--+");
    assert_eq!(update("Job", &suspended, "", &resized), "--+");

    let driver =
        |count: i64| json!({"spec": {"drivers": [{"name": "a.test", "nodeID": "a", "allocatable": {"count": count}}]}});
    assert_eq!(update("CSINode", &driver(1), "", &driver(2)), "-++");
}

#[test]
fn a_service_cidr_keeps_a_sent_status_without_the_gate() {
    let cidr = object("ServiceCIDR", &json!({"status": {"conditions": [{"type": "Ready"}]}}));
    let keeps = |version| created(&cidr, version)["status"].get("conditions").is_some();
    assert_eq!(KubeVersion::all().take(3).map(keeps).collect::<Vec<_>>(), [true, true, false]);
}

#[test]
fn an_owner_has_at_most_one_slash_in_its_version() {
    let owned = |version: &str| json!({"metadata": {"ownerReferences": [{"apiVersion": version, "kind": "A", "name": "a", "uid": "a"}]}});
    assert_eq!(create("ConfigMap", &owned("a/v1")), "+++");
    assert_eq!(create("ConfigMap", &owned("a/b/v1")), "---");
}

#[test]
fn an_object_whose_stored_metadata_is_now_invalid_can_lose_its_finalizer() {
    let owners = json!([{"apiVersion": "a/b/v1", "kind": "A", "name": "a", "uid": "a"}]);
    for metadata in [json!({"ownerReferences": owners}), json!({"labels": {"a/b/c": "d"}})] {
        let valid = object("ConfigMap", &json!({"metadata": {"resourceVersion": "1"}}));
        let invalid = changed(&valid, &json!({"metadata": metadata}));
        let stored = changed(&invalid, &json!({"metadata": {"finalizers": ["example.com/hold"]}}));

        assert_eq!(accepted(|version| rules(&valid, version).validate_update(&invalid, &stored)), "+++");
        assert_eq!(accepted(|version| rules(&valid, version).validate_update(&invalid, &valid)), "---");
    }
}

#[test]
fn status_updates_keep_what_they_omit() {
    let version = KubeVersion::DEFAULT;
    let set = created(&object("DaemonSet", &json!({})), version);
    let (new, _) = updated(&set, "status", &json!({"metadata": {"annotations": null}}), version);
    assert_eq!(new["metadata"]["annotations"], json!({"deprecated.daemonset.template.generation": "1"}));

    let claims = json!([{"name": "a", "resourceClaimName": "b"}]);
    let pod =
        changed(&created(&object("Pod", &json!({})), version), &json!({"status": {"resourceClaimStatuses": claims}}));
    let (new, _) = updated(&pod, "status", &json!({"status": {"resourceClaimStatuses": null}}), version);
    assert_eq!(new["status"]["resourceClaimStatuses"], claims);
}

#[test]
fn a_status_may_report_any_user_of_linux() {
    let user = |uid: i64| json!({"status": {"containerStatuses": [{"name": "a", "user": {"linux": {"uid": uid}}}]}});
    assert_eq!(update("Pod", &json!({}), "status", &user((1 << 32) - 1)), "+++");
    assert_eq!(update("Pod", &json!({}), "status", &user(1 << 32)), "---");
}

#[test]
fn a_binding_needs_a_valid_node_name() {
    let errors = |name: &str| validate_binding(&json!({"target": {"name": name}})).len();
    assert_eq!([errors("a.b"), errors("A b")], [0, 1]);
}

#[test]
fn a_range_of_capacity_is_not_negative() {
    let slice = |min: &str| {
        let capacity = json!({"value": "8", "requestPolicy": {"default": "1", "validRange": {"min": min}}});
        json!({"spec": {"devices": [{"name": "a", "allowMultipleAllocations": true, "capacity": {"a": capacity}}]}})
    };
    assert_eq!([create("ResourceSlice", &slice("0")), create("ResourceSlice", &slice("-1"))], ["+++", "++-"]);
}

#[test]
fn an_empty_pointer_or_entry_is_a_change() {
    let none = json!({});
    let lifecycle = json!({"spec": {"containers": [{"name": "a", "image": "nginx", "lifecycle": {}}]}});
    assert_eq!(update("Pod", &none, "", &lifecycle), "---");
    assert_eq!(update("Pod", &none, "", &json!({"spec": {"resources": {}}})), "---");
    assert_eq!(update("Pod", &none, "", &json!({"spec": {"nodeSelector": {}, "hostname": ""}})), "+++");
    assert_eq!(update("CSIStorageCapacity", &none, "", &json!({"nodeTopology": {}})), "---");
    assert_eq!(update("VolumeAttributesClass", &none, "", &json!({"parameters": {"a": ""}})), "---");

    let collisions = |count: Value| json!({"status": {"collisionCount": count}});
    assert_eq!(update("DaemonSet", &collisions(json!(0)), "status", &collisions(Value::Null)), "---");
}

/// Each of these names is a pointer in one struct, and a plain field in another.
#[test]
fn the_other_fields_tell_whether_an_empty_one_is_a_pointer() {
    for (without, name, empty, is_same) in [
        (json!({"addresses": ["192.0.2.7"]}), "hostname", json!(""), false),
        (json!({"ip": "192.0.2.7"}), "hostname", json!(""), true),
        (json!({"addresses": ["192.0.2.7"]}), "nodeName", json!(""), false),
        (json!({"containers": [], "ofANewerVersion": 1}), "nodeName", json!(""), true),
        (json!({"deviceClassName": "a"}), "capacity", json!({}), false),
        (json!({"phase": "Bound"}), "capacity", json!({}), true),
    ] {
        let mut with = without.clone();
        with[name] = empty;
        assert_eq!(coracle_api_rules::semantic_eq(&with, &without), is_same, "{with}");
        assert_eq!(coracle_api_rules::semantic_eq(&without, &with), is_same, "{with}");
    }
}

#[test]
fn an_image_volume_of_a_template_needs_its_reference_from_1_37() {
    let volumes = json!({"volumes": [{"name": "a", "image": {}}]});
    let deployment = object("Deployment", &json!({"spec": {"template": {"spec": volumes}}}));
    let before = KubeVersion::UNRECORDED;
    let newest = KubeVersion::NEWEST;
    let errors_in = |version| rules(&deployment, version).validate_create(&created(&deployment, version)).len();
    assert_eq!((errors_in(before), errors_in(newest)), (0, 1));

    let mut stored = created(&deployment, before);
    stored["metadata"]["resourceVersion"] = "1".into();
    let scaled = changed(&stored, &json!({"spec": {"replicas": 7}}));
    assert_eq!(rules(&stored, newest).validate_update(&scaled, &stored), []);
}

#[test]
fn each_claim_template_needs_a_name() {
    let spec = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}});
    let claims = json!([{"spec": spec.clone()}, {"metadata": {"name": "data"}, "spec": spec}]);
    assert_eq!(create("StatefulSet", &json!({"spec": {"volumeClaimTemplates": claims}})), "---");
}

#[test]
fn an_external_name_has_no_family_policy_even_an_empty_one() {
    let service = json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": "a", "namespace": "a"},
        "spec": {"type": "ExternalName", "externalName": "a.test", "ipFamilyPolicy": ""}});
    assert_eq!(accepted(|version| rules(&service, version).validate_create(&created(&service, version))), "---");
}
