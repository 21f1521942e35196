//! DynamicResources within the cycle: assumed allocations, scores, errors and extended resources.

use coracle_plan_scheduler::plugin::Write;
use coracle_plan_scheduler::plugins::dynamic_resources::DeviceWrite;

use super::planner::{bound, failed, planner};
use super::*;

pub fn resource(kind: &str, name: &str, spec: &Value) -> ApiObject {
    let metadata = json!({"name": name, "namespace": "default", "resourceVersion": "1"});
    object(&json!({"apiVersion": "resource.k8s.io/v1", "kind": kind, "metadata": metadata, "spec": spec}))
}

/// A node with one device.
fn with_device(name: &str, attributes: &Value) -> [ApiObject; 2] {
    let slice = json!({"driver": "d", "nodeName": name, "devices": [{"name": "x", "attributes": attributes}],
        "pool": {"name": name, "generation": 1, "resourceSliceCount": 1}});
    [node(name, &json!({})).into(), resource("ResourceSlice", name, &slice)]
}

pub fn class() -> ApiObject {
    resource("DeviceClass", "gpu", &json!({"extendedResourceName": "example.com/gpu"}))
}

fn selecting(expression: &str) -> Value {
    json!({"deviceClassName": "gpu", "selectors": [{"cel": {"expression": expression}}]})
}

/// A pod and its claim.
pub fn claiming(name: &str, mut request: Value) -> [ApiObject; 2] {
    request["name"] = json!("r");
    let spec = json!({"spec": {"resourceClaims": [{"name": "c", "resourceClaimName": name}]}});
    [resource("ResourceClaim", name, &json!({"devices": {"requests": [request]}})), pod(name, &spec).into()]
}

#[test]
fn a_device_is_held_until_its_allocation_is_known_not_to_exist() {
    let any = || json!({"exactly": selecting("true")});
    let all = [&[class()][..], &with_device("a", &json!({})), &claiming("first", any()), &claiming("second", any())];
    for is_written in [false, true] {
        let mut planner = planner(Config::default(), &all.concat());
        let first = bound(planner.next(at(0)));
        assert!(failed(planner.next(at(0))).message.contains("cannot allocate all claims"));
        if let ([Write::Devices(DeviceWrite::Reserve(_, version))], true) = (first.writes.as_slice(), is_written) {
            version.get_or_init(|| 2);
        }
        planner.remove(&first.pod.pod().clone().into(), at(5));
        planner.binding_failed(&first, "refused".to_owned(), at(5));
        if is_written {
            failed(planner.next(at(5)));
            // The informer skipped the version that had the allocation.
            let metadata = json!({"name": "first", "namespace": "default", "resourceVersion": "3"});
            let claim =
                json!({"apiVersion": "resource.k8s.io/v1", "kind": "ResourceClaim", "metadata": metadata, "spec": {}});
            planner.set(&object(&claim), at(20));
        }
        assert_eq!(bound(planner.next(at(20))).pod.uid(), "second");
    }
}

#[test]
fn prefers_earlier_subrequests_and_stops_at_errors() {
    let decide = |on_a: Value, request: Value| {
        let all = [
            &[class()][..],
            &with_device("a", &on_a),
            &with_device("b", &json!({"fast": {"bool": true}})),
            &claiming("p", request),
        ];
        planner(Config::default(), &all.concat()).next(at(0))
    };
    let mut options = [selecting("device.attributes['d'].fast"), selecting("true")];
    let message = failed(decide(json!({}), json!({"exactly": options[0]}))).message;
    assert!(message.contains("CEL runtime error: no such key: fast"), "{message}");
    (options[0]["name"], options[1]["name"]) = (json!("fast"), json!("any"));
    assert_eq!(bound(decide(json!({"fast": {"bool": false}}), json!({"firstAvailable": options}))).node, "b");
}

#[test]
fn a_new_class_provides_an_extended_resource() {
    let spec = json!({"spec": {"containers": [{"name": "c", "resources": {"requests": {"example.com/gpu": "1"}}}]}});
    let mut planner =
        planner(Config::default(), &[&with_device("a", &json!({}))[..], &[pod("p", &spec).into()]].concat());
    assert!(failed(planner.next(at(0))).message.contains("Insufficient example.com/gpu"));
    planner.set(&class(), at(5));
    assert_eq!(bound(planner.next(at(5))).writes.len(), 1);
}

#[test]
fn a_rule_taints_the_devices_that_it_selects() {
    let rule = |effect: &str, selector: Value| {
        resource("DeviceTaintRule", "r", &json!({"deviceSelector": selector, "taint": {"key": "k", "effect": effect}}))
    };
    let with = |rule: &ApiObject, tolerations: Value| {
        let request = json!({"exactly": {"deviceClassName": "gpu", "tolerations": tolerations}});
        let all = [&[class(), rule.clone()][..], &with_device("a", &json!({})), &claiming("p", request)];
        planner(Config::default(), &all.concat())
    };

    for harmless in [rule("None", json!({})), rule("NoExecute", json!(null)), rule("NoExecute", json!({"pool": "b"}))] {
        bound(with(&harmless, json!([])).next(at(0)));
    }
    let tainting = rule("NoSchedule", json!({"driver": "d", "pool": "a", "device": "x"}));
    bound(with(&tainting, json!([{"key": "k", "operator": "Exists"}])).next(at(0)));

    let mut planner = with(&tainting, json!([]));
    assert!(failed(planner.next(at(0))).message.contains("cannot allocate all claims"));
    planner.remove(&tainting, at(5));
    bound(planner.next(at(5)));
}
