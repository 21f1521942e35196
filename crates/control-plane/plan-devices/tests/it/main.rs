//! What the allocator chooses for claims, given slices and other allocations.

use std::sync::Arc;

use coracle_api_types::Object;
use coracle_json::{Value, json};
use coracle_plan_devices::{
    Assignment, Inventory, PodClaims, Readiness, Refusal, claims_to_release, readiness, reserved,
};
use expect_test::{Expect, expect};
use k8s_openapi::api::core::v1::{Node, Pod};
use k8s_openapi::api::resource::v1::ResourceClaim;

fn object<K: Object>(name: &str, spec: &Value) -> Arc<K> {
    let namespace = if K::NAMESPACED { "ns" } else { "" };
    let metadata = json!({"name": name, "namespace": namespace, "uid": format!("uid-{name}")});
    let value = json!({"apiVersion": K::API_VERSION, "kind": K::KIND, "metadata": metadata, "spec": spec});
    Arc::new(K::from_value(&value).expect("valid object"))
}

fn slice(devices: &Value) -> Value {
    json!({"driver": "d.io", "nodeName": "n1", "pool": {"name": "p", "generation": 1, "resourceSliceCount": 1},
        "devices": devices})
}

fn inventory(slices: &[Value]) -> Inventory {
    let mut inventory = Inventory::default();
    let class = json!({"extendedResourceName": "d.io/gpu", "selectors": [{"cel": {"expression": "device.driver == 'd.io'"}}],
        "config": [{"opaque": {"driver": "d.io", "parameters": {}}}]});
    inventory.set_class(&object("gpu", &class), true);
    for (index, spec) in slices.iter().enumerate() {
        inventory.set_slice(&object(&format!("s{index}"), spec), true);
    }
    inventory
}

fn gpus() -> Inventory {
    let gpu = |name: &str, numa: i64, memory: &str, version: &str| {
        json!({"name": name, "attributes": {"numa": {"int": numa}, "x.io/version": {"version": version}},
            "capacity": {"memory": {"value": memory}}})
    };
    inventory(&[slice(&json!([gpu("a", 0, "1Gi", "1.0.0"), gpu("b", 1, "8Gi", "1.2.0"), gpu("c", 1, "8Gi", "2.0.0")]))])
}

fn exactly(name: &str, mut fields: Value) -> Value {
    fields["deviceClassName"] = json!("gpu");
    json!({"name": name, "exactly": fields})
}

fn selecting(expression: &str) -> Value {
    json!({"requests": [exactly("r", json!({"selectors": [{"cel": {"expression": expression}}]}))]})
}

fn pod_of(claim: &str) -> Arc<Pod> {
    object(claim, &json!({"containers": [], "resourceClaims": [{"name": "c", "resourceClaimName": claim}]}))
}

fn node(name: &str) -> Arc<Node> {
    object(name, &json!({}))
}

fn assign(inventory: &Inventory, pod: &Pod, node: &Node) -> Result<Assignment, Refusal> {
    PodClaims::new(pod, inventory)?.expect("the pod needs devices").assign(inventory, node)
}

/// Creates a claim and allocates it on n1.
fn allocate(inventory: &mut Inventory, name: &str, devices: &Value) -> Result<ResourceClaim, Refusal> {
    inventory.set_claim(&object(name, &json!({"devices": devices})), true);
    let planned = assign(inventory, &pod_of(name), &node("n1"))?.claims.remove(0);
    let claim = reserved((*planned.claim).clone(), &planned, &pod_of(name)).expect("unchanged claim");
    inventory.set_claim(&Arc::new(claim.clone()), true);
    Ok(claim)
}

/// Allocates the claims in turn, and prints one line for each.
fn check(mut inventory: Inventory, claims: &[Value], expected: &Expect) {
    let lines = claims.iter().enumerate().map(|(index, devices)| {
        match allocate(&mut inventory, &format!("c{index}"), devices) {
            Ok(claim) => {
                let each = coracle_plan_core::devices::allocated_devices(&claim).map(|result| {
                    let consumed =
                        result.consumed_capacity.iter().flatten().map(|(_, amount)| format!("({})", amount.0));
                    format!("{}={}{}", result.request, result.device, consumed.collect::<String>())
                });
                each.collect::<Vec<_>>().join(" ") + "\n"
            }
            Err(refusal) => format!("{refusal:?}\n"),
        }
    });
    expected.assert_eq(&lines.collect::<String>());
}

#[test]
fn selectors_see_attributes_and_capacity() {
    let claims = [
        "device.attributes['x.io'].version.isGreaterThan(semver('1.5.0'))",
        "device.attributes['d.io'].missing",
        "!has(device.attributes['other.io'].a) && !('other.io' in device.attributes) && device.capacity['d.io'].memory.compareTo(quantity('2Gi')) > 0",
        "cel.bind(d, device.attributes['d.io'], d.numa == 1)",
        "device.attributes['d.io'].numa",
    ];
    let expected = expect![[r#"
        r=c
        Error("claim ns/c1: selector #0: CEL runtime error: no such key: missing")
        r=b
        Unschedulable("cannot allocate all claims")
        Error("claim ns/c4: selector #0: CEL runtime error: CEL result of type int could not be converted to bool")
    "#]];
    check(gpus(), &claims.map(selecting), &expected);
}

#[test]
fn constraints_make_the_search_backtrack() {
    let pair = |constraint: &str| json!({"requests": [exactly("x", json!({})), exactly("y", json!({}))], "constraints": [{constraint: "d.io/numa"}]});
    check(gpus(), &[pair("matchAttribute")], &expect!["x=b y=c\n"]);
    check(gpus(), &[pair("distinctAttribute")], &expect!["x=a y=b\n"]);

    let all = json!({"requests": [exactly("r", json!({"allocationMode": "All"}))], "constraints": [{"matchAttribute": "d.io/numa"}]});
    let expected = expect![[r#"
        Error("claim ns/c0, request r: cannot add device d.io/p/b because a claim constraint would not be satisfied")
    "#]];
    check(gpus(), &[all], &expected);
}

#[test]
fn all_needs_every_device_unless_it_is_admin_access() {
    let all = |admin: bool| json!({"requests": [exactly("r", json!({"allocationMode": "All", "adminAccess": admin}))]});
    let too_many = json!({"requests": [exactly("r", json!({"count": 33}))]});
    let expected = expect![[r#"
        r=a r=b r=c
        r=a
        Unschedulable("cannot allocate all claims")
        r=a r=b r=c
        Error("claim ns/c4: number of requested devices 33 exceeds the claim limit of 32")
    "#]];
    check(gpus(), &[all(true), selecting("true"), all(false), all(true), too_many], &expected);
}

#[test]
fn the_first_available_subrequest_wins_with_its_configuration() {
    let option = |name: &str, count: i64| json!({"name": name, "deviceClassName": "gpu", "count": count});
    let config = |request: &str| json!({"requests": [request], "opaque": {"driver": "d.io", "parameters": {}}});
    let devices = json!({"requests": [{"name": "r", "firstAvailable": [option("four", 4), option("two", 2)]}, exactly("s", json!({}))],
        "config": [config("r/four"), config("r/two"), config("r")]});
    let claim = allocate(&mut gpus(), "c", &devices).expect("allocated").to_value();
    let allocation = &claim["status"]["allocation"];
    let configs = allocation["devices"]["config"].as_array().expect("config").iter();
    let configs: Vec<String> = configs.map(|config| format!("{}{}", config["source"], config["requests"])).collect();
    assert_eq!(configs, [r#""FromClass"null"#, r#""FromClaim"["r/two"]"#, r#""FromClaim"["r"]"#]);
    assert_eq!(allocation["nodeSelector"]["nodeSelectorTerms"][0]["matchFields"][0]["values"], json!(["n1"]));
}

#[test]
fn partitions_share_counters() {
    let part = |name: &str, memory: &str| json!({"name": name, "consumesCounters": [{"counterSet": "gpu", "counters": {"memory": {"value": memory}}}]});
    let mut devices = slice(&json!([part("half", "4Gi"), part("whole", "8Gi"), part("rest", "4Gi")]));
    devices["pool"]["resourceSliceCount"] = json!(2);
    let mut counters = devices.clone();
    counters["devices"] = json!([]);
    counters["sharedCounters"] = json!([{"name": "gpu", "counters": {"memory": {"value": "8Gi"}}}]);
    let slices = [devices, counters];
    let refused = expect!["Unschedulable(\"cannot allocate all claims\")\n"];
    check(inventory(&slices[..1]), &[selecting("true")], &refused);
    check(inventory(&slices), &[json!({"requests": [exactly("r", json!({"count": 2}))]})], &expect!["r=half r=rest\n"]);
    check(inventory(&slices), &[selecting("true"), selecting("true")], &expect!["r=half\nr=rest\n"]);
}

#[test]
fn shares_consume_capacity() {
    let policy = json!({"default": "1", "validRange": {"min": "1", "max": "7", "step": "2"}});
    let nic = json!({"name": "nic", "allowMultipleAllocations": true, "capacity": {"rate": {"value": "10", "requestPolicy": policy}}});
    let rate = |rate: &str| json!({"requests": [exactly("r", json!({"capacity": {"requests": {"rate": rate}}}))]});
    let expected = expect![[r#"
        Unschedulable("cannot allocate all claims")
        r=nic(7)
        r=nic(1)
        Unschedulable("cannot allocate all claims")
    "#]];
    check(inventory(&[slice(&json!([nic]))]), &[rate("8"), rate("6"), selecting("true"), rate("2")], &expected);
}

#[test]
fn a_negative_amount_does_not_enlarge_a_device() {
    let nic = json!({"name": "nic", "allowMultipleAllocations": true, "capacity": {"rate": {"value": "10"}}});
    let rate = |rate: &str| json!({"requests": [exactly("r", json!({"capacity": {"requests": {"rate": rate}}}))]});
    let mut inventory = inventory(&[slice(&json!([nic]))]);
    let mut stored = allocate(&mut inventory, "stored", &rate("1")).expect("allocated").to_value();
    stored["status"]["allocation"]["devices"]["results"][0]["consumedCapacity"]["rate"] = json!("-10");
    inventory.set_claim(&Arc::new(ResourceClaim::from_value(&stored).expect("claim")), true);
    let expected = expect![[r#"
        Error("claim ns/c0, request r: checking capacity for device nic: capacity \"rate\": capacity value is negative")
        r=nic(8)
        Unschedulable("cannot allocate all claims")
    "#]];
    check(inventory, &[rate("-10"), rate("8"), rate("8")], &expected);
}

#[test]
fn skips_tainted_devices_and_unusable_pools() {
    let tainted = slice(&json!([{"name": "a", "taints": [{"key": "k", "effect": "NoSchedule"}]}]));
    let tolerant = json!({"requests": [exactly("r", json!({"tolerations": [{"key": "k", "operator": "Exists"}]}))]});
    let expected = expect!["Unschedulable(\"cannot allocate all claims\")\nr=a\n"];
    check(inventory(&[tainted]), &[selecting("true"), tolerant], &expected);
    let old = slice(&json!([{"name": "old"}]));
    let mut new = slice(&json!([{"name": "new"}]));
    new["pool"]["generation"] = json!(2);
    check(inventory(&[old.clone(), new]), &[selecting("true")], &expect!["r=new\n"]);
    let mut twice = old;
    twice["pool"]["resourceSliceCount"] = json!(2);
    let expected = expect!["Unschedulable(\"invalid resource pools were encountered\")\n"];
    check(inventory(&[twice.clone(), twice]), &[selecting("true")], &expected);
}

#[test]
fn the_search_is_bounded() {
    let devices: Vec<Value> =
        (0..40).map(|index| json!({"name": format!("d{index}"), "attributes": {"n": {"int": index}}})).collect();
    let few = json!({"count": 32, "selectors": [{"cel": {"expression": "device.attributes['d.io'].n < 31"}}]});
    let hopeless =
        [exactly("x", json!({"count": 10})), exactly("y", json!({"selectors": [{"cel": {"expression": "false"}}]}))];
    let claims = [json!({"requests": [exactly("r", few)]}), json!({"requests": hopeless})];
    let expected = expect![[r#"
        Unschedulable("cannot allocate all claims")
        Unschedulable("timed out trying to allocate devices")
    "#]];
    check(inventory(&[slice(&json!(devices))]), &claims, &expected);
}

#[test]
fn an_assumed_allocation_holds_its_devices() {
    let one = || inventory(&[slice(&json!([{"name": "a"}]))]);
    let allocated = Arc::new(allocate(&mut one(), "first", &selecting("true")).expect("allocated"));
    let mut inventory = one();
    inventory.assume(allocated.clone());
    // The finalizer is written first.
    inventory.set_claim(&object("first", &json!({"devices": selecting("true")})), true);
    assert!(assign(&inventory, &pod_of("first"), &node("n1")).is_err());
    assert!(allocate(&mut inventory, "second", &selecting("true")).is_err());
    inventory.forget(&coracle_api_meta::ObjectKey::new("ns", "first"));
    assert!(allocate(&mut inventory, "second", &selecting("true")).is_ok());
}

#[test]
fn an_allocation_pins_the_pod_and_can_be_released() {
    let mut inventory = gpus();
    let claim = allocate(&mut inventory, "c", &selecting("true")).expect("allocated");
    let pod = pod_of("c");
    let other = node("n2");
    assert!(assign(&inventory, &pod, &other).is_err());
    assert!(claims_to_release(&pod, &inventory, [&*other].into_iter()).0.is_some());
    let mut stranger = (*pod).clone();
    stranger.metadata.uid = Some("stranger".to_owned());
    assert!(claims_to_release(&stranger, &inventory, [&*other].into_iter()).0.is_none());
    let planned = assign(&inventory, &stranger, &node("n1")).expect("shared").claims.remove(0);
    assert!(reserved(ResourceClaim { status: None, ..claim }, &planned, &stranger).is_err());
}

#[test]
fn binding_conditions_delay_or_fail_a_claim() {
    let device = json!({"name": "a", "bindingConditions": ["Attached"], "bindingFailureConditions": ["Broken"]});
    let claim = allocate(&mut inventory(&[slice(&json!([device]))]), "c", &selecting("true")).expect("allocated");
    let with = |kind: &str| {
        let mut claim = claim.to_value();
        let condition = json!({"type": kind, "status": "True", "reason": "R", "message": "", "lastTransitionTime": "2026-01-01T00:00:00Z"});
        claim["status"]["devices"] = json!([{"driver": "d.io", "pool": "p", "device": "a", "conditions": [condition]}]);
        readiness(&ResourceClaim::from_value(&claim).expect("claim"))
    };
    assert_eq!([readiness(&claim), with("Attached")], [Readiness::Waiting, Readiness::Ready]);
    assert!(matches!(with("Broken"), Readiness::Failed(_)));
}

#[test]
fn extended_resources_get_a_claim_unless_a_plugin_provides_them() {
    let container = |name: &str, count: &str| json!({"name": name, "resources": {"requests": {"d.io/gpu": count}}});
    let pod: Arc<Pod> =
        object("p", &json!({"initContainers": [container("i", "3")], "containers": [container("a", "1")]}));
    let planned = assign(&gpus(), &pod, &node("n1")).expect("allocated").claims.remove(0);
    let mappings = planned.extended.expect("status").request_mappings;
    let mappings: Vec<_> = mappings.iter().map(|one| format!("{} {}", one.container_name, one.request_name)).collect();
    assert_eq!(mappings, ["i container-1-request-0", "a container-1-request-0", "i container-0-request-0"]);
    assert_eq!(planned.allocation.and_then(|found| found.devices?.results).map(|all| all.len()), Some(3));
    let mut with_plugin = node("n1").to_value();
    with_plugin["status"] = json!({"allocatable": {"d.io/gpu": "4"}});
    let assigned = assign(&gpus(), &pod, &Node::from_value(&with_plugin).expect("node")).expect("fits");
    assert!(assigned.claims.is_empty());
}
