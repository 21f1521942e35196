//! Products that the generator cannot reach, because they take two objects or an invalid one.

use std::sync::Arc;

use coracle_api_access::{Binding, NamespacedRbac, Rbac, Rules, rules_of};
use coracle_api_merge::strategic_merge_patch;
use coracle_api_meta::{Gvk, UserInfo, Value};
use coracle_api_schema::{VALUES_MAX, builtin};
use coracle_budget::Cost;
use coracle_growth::admission::{self, Namespace};
use coracle_growth::measure::{Costs, SCALE};
use coracle_growth::planners::{allocate, autoscale, bind, count_usage, other_pod, typed};
use coracle_json::json;
use coracle_plan_controllers::resource_claim;

use crate::limits::grown;

/// Asserts that the charges of a stage grow much faster than the size, and pay for its memory.
#[track_caller]
fn assert_stage_charged(stage: &str, work: impl Fn(usize, &mut Costs)) {
    let [small, large] = [20, 20 * SCALE as usize].map(|size| {
        let mut costs = Costs::default();
        work(size, &mut costs);
        costs
    });
    let charged = [small.charged(stage), large.charged(stage)];
    assert!(charged[1] > 2 * SCALE * charged[0], "{stage} charges {charged:?}");
    assert_eq!(small.problems(&large, false), [""; 0]);
}

#[track_caller]
fn assert_charged<T>(work: impl Fn(usize) -> T) {
    assert_stage_charged("it", |size, costs| drop(costs.stage("it", || work(size))));
}

fn pod(containers: usize) -> Value {
    let containers = Vec::from_iter((0..containers).map(|index| json!({"name": format!("c{index}"), "image": "i"})));
    json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "a", "namespace": "n"},
        "spec": {"containers": containers}})
}

fn admit(namespace: &Namespace, pod: Value, costs: &mut Costs) {
    admission::admit(namespace, &Gvk::new("", "v1", "Pod"), pod, costs);
}

#[test]
fn the_name_of_the_token_volume_times_containers() {
    assert_stage_charged("mutating admission", |size, costs| {
        let mut pod = pod(size);
        pod["spec"]["volumes"] = json!([{"name": format!("kube-api-access-{}", "a".repeat(100 * size))}]);
        admit(&Namespace::default(), pod, costs);
    });
}

#[test]
fn limits_times_containers() {
    assert_stage_charged("validating admission", |size, costs| {
        let limit_range = Arc::new(json!({"spec": {"limits": vec![json!({"type": "Container"}); size]}}));
        admit(&Namespace { limit_range, ..Namespace::default() }, pod(size), costs);
    });
}

#[test]
fn quotas_times_containers() {
    assert_stage_charged("quota", |size, costs| {
        let mut namespace = Namespace::default();
        namespace.quotas = vec![namespace.quotas[0].clone(); size];
        admit(&namespace, pod(size), costs);
    });
}

#[test]
fn scopes_times_containers() {
    assert_charged(|size| {
        let quota = json!({"metadata": {}, "spec": {"hard": {"pods": "1"}, "scopes": vec!["BestEffort"; size]}});
        count_usage(&quota, &typed(&pod(size)))
    });
}

#[test]
fn bindings_times_rules() {
    struct OneRole(Rules);

    impl NamespacedRbac for OneRole {
        fn role(&self, _: &str, _: &str) -> Option<Rules> {
            Some(self.0.clone())
        }

        fn bindings(&self, _: &str) -> Vec<Arc<Binding>> {
            let binding = Arc::new(Binding::from_value(&grown("RoleBinding", &[], 1)));
            vec![binding; self.0.len()]
        }
    }

    let copies = [100, 1000].map(|size| {
        let role = OneRole(Arc::new(rules_of(&grown("Role", &["rules"], size))));
        let user = UserInfo { username: "u0".into(), ..UserInfo::default() };
        Rbac::new(Arc::default(), role).rules_for(&user, "n").len() / size
    });
    assert!(copies[0] > 0 && copies[0] == copies[1], "{copies:?}");
}

#[test]
fn repeated_items_of_a_patch_times_their_lists() {
    let ty = builtin().kind(&Gvk::new("", "v1", "Pod")).expect("a type");
    assert_charged(|size| {
        let patch = json!({"spec": {"containers": vec![json!({"name": "c0", "env": []}); size]}});
        strategic_merge_patch(builtin(), ty, grown("Pod", &["spec.containers.0.env"], size), &patch).expect("merged")
    });
}

#[test]
fn managers_times_fields() {
    assert_stage_charged("field tracking", |size, costs| {
        let entry = |index| {
            json!({"manager": format!("m{index}"), "operation": "Update", "apiVersion": "v1",
                "fieldsType": "FieldsV1", "fieldsV1": {(format!("f:{index}")): {}}})
        };
        let mut pod = pod(1);
        pod["metadata"]["managedFields"] = (0..size).map(entry).collect();
        admit(&Namespace::default(), pod, costs);
    });
}

#[test]
fn access_modes_times_volumes() {
    assert_charged(|size| bind(&grown("PersistentVolumeClaim", &["spec.accessModes"], size), size));
}

#[test]
fn the_selector_of_a_pvc_is_compiled_once_for_all_volumes() {
    let [small, large] = [20, 200].map(|size| {
        let expression = json!({"key": "k", "operator": "In", "values": vec!["v"; size]});
        let claim = json!({"metadata": {}, "spec": {"selector": {"matchExpressions": [expression]}}});
        let mut costs = Costs::default();
        costs.stage("binder", || bind(&claim, size));
        costs
    });
    assert_eq!(small.problems(&large, false), [""; 0]);
}

#[test]
fn metrics_times_pods() {
    assert_charged(|size| {
        autoscale(&grown("HorizontalPodAutoscaler", &["spec.metrics"], size), &vec![other_pod(); size])
    });
}

#[test]
fn the_claims_of_a_pod_times_those_of_its_namespace() {
    assert_charged(|size| {
        let mut pod = pod(1);
        pod["spec"]["resourceClaims"] = vec![json!({"name": "a", "resourceClaimName": "a"}); size].into();
        let claims = &vec![typed(&grown("ResourceClaim", &[], 1)); size];
        resource_claim::plan_pod(&resource_claim::PodView { pod: &typed(&pod), claims, templates: &[] })
    });
}

#[test]
fn the_cost_of_a_selector_times_devices() {
    assert_charged(|size| {
        let expression = format!("{:?}.exists(n, n == 1)", vec![0; size]);
        let mut claim = grown("ResourceClaim", &[], 1);
        claim["spec"]["devices"]["requests"][0]["exactly"]["selectors"] = json!([{"cel": {"expression": expression}}]);
        allocate(&claim, size)
    });
}

#[test]
fn one_long_list_stays_within_the_budget() {
    const CONTAINERS: usize = 500;
    let mut costs = Costs::default();
    admit(&Namespace::default(), pod(CONTAINERS), &mut costs);

    // A request can hold this many times as many containers of three values.
    let factor = (VALUES_MAX / 3 / CONTAINERS) as u64;
    for stage in ["mutating admission", "validating admission", "quota", "apply", "field tracking", "strategic patch"] {
        assert!(factor * costs.charged(stage) < Cost::OBJECT_MAX.steps, "{stage}: {}", costs.charged(stage));
    }
}
