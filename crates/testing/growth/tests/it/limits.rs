//! What the planners do at their limits.

use std::sync::Arc;
use std::time::Duration;

use coracle_api_meta::Value;
use coracle_growth::generate::seeds;
use coracle_growth::planners::{controller, created, node, now, service_planner, typed};
use coracle_json::json;
use coracle_plan_controllers::replicaset;
use coracle_plan_network::ServiceName;
use coracle_plan_pods::admission::{NodeState, admit};
use coracle_plan_scheduler::{Config, Placement, Simulation};
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;

pub fn grown(kind: &str, names: &[&str], size: usize) -> Value {
    let seed = seeds().into_iter().find(|seed| seed.gvk.kind == kind).expect("a seed");
    let parts = seed.parts();
    let named = |name: &&str| parts.iter().find(|part| part.name() == *name).expect(name);
    seed.build(&Vec::from_iter(names.iter().map(named)), size)
}

fn pod(name: &str, node: &str, cpu: &str, priority: i32) -> Arc<Pod> {
    typed(&json!({"metadata": {"name": name, "namespace": "n"}, "spec": {"nodeName": node, "priority": priority,
        "containers": [{"name": "c", "resources": {"requests": {"cpu": cpu}}}]}}))
}

#[test]
fn a_plan_creates_many_small_pods_but_few_large_ones() {
    for (kind, count) in [("ReplicaSet", "replicas"), ("StatefulSet", "replicas"), ("Job", "parallelism")] {
        let pods = |variables| {
            let mut object = grown(kind, &["spec.template.spec.containers.0.env"], variables);
            object["spec"][count] = 500.into();
            created::<Pod>(&controller(&object)).len()
        };
        assert_eq!([pods(1), pods(12_000)], [500, 2], "{kind}");
    }
}

#[test]
fn a_replica_set_whose_pods_keep_failing_slows_down() {
    let set = grown("ReplicaSet", &[], 1);
    let mut failed = Arc::unwrap_or_clone(created::<Pod>(&controller(&set)).remove(0));
    failed.metadata.creation_timestamp = Some(Time(now()));
    failed.status.get_or_insert_default().phase = Some("Failed".to_owned());

    let plan = |failures, seconds| {
        let pod = Arc::new(failed.clone());
        let pods = vec![pod; failures];
        let plan =
            replicaset::plan(&replicaset::View::of(&typed(&set), &pods, None), now() + Duration::from_secs(seconds));
        (created::<Pod>(&plan).len(), plan.requeue_after.map(|wait| wait.as_secs()))
    };
    assert_eq!(
        [plan(2, 0), plan(6, 0), plan(50, 0), plan(50, 60)],
        [(1, None), (0, Some(4)), (0, Some(60)), (1, None)]
    );
}

#[test]
fn a_huge_request_leaves_the_sums_of_the_scheduler_exact() {
    let huge = pod("huge", "node", "10P", 0);
    let objects = [node().into(), pod("first", "node", "6", 9).into(), huge.clone().into()];
    let mut simulation = Simulation::new(&Config::default(), objects, 0);
    // Preempting the huge pod would not make room.
    assert!(simulation.explain(&pod("second", "", "6", 5)).preemption.is_none());

    simulation.remove(&huge.into());
    assert!(matches!(simulation.schedule(&pod("second", "", "6", 0)), Placement::Unschedulable { .. }));
    assert!(matches!(simulation.schedule(&pod("third", "", "4", 0)), Placement::Bound { .. }));
}

#[test]
fn the_scheduler_sets_a_costly_pod_aside_and_goes_on() {
    let mut simulation = Simulation::new(&Config::default(), [node().into()], 0);
    for part in
        ["spec.topologySpreadConstraints", "spec.affinity.podAffinity.requiredDuringSchedulingIgnoredDuringExecution"]
    {
        let placement = simulation.schedule(&typed(&grown("Pod", &[part], 2000)));
        assert!(matches!(placement, Placement::Unschedulable { message } if message.contains("set aside")), "{part}");
    }
    assert!(matches!(simulation.schedule(&typed(&grown("Pod", &[], 1))), Placement::Bound { .. }));
}

#[test]
fn the_services_of_a_namespace_share_a_limit_on_ports_times_addresses() {
    let service = typed(&grown("Service", &["spec.ports", "spec.externalIPs"], 1500));
    let [first, second, foreign] =
        [("n", "a"), ("n", "b"), ("other", "a")].map(|(namespace, name)| ServiceName::new(namespace, name));
    let mut planner = service_planner();
    for (name, served) in [(&first, 11), (&second, 0), (&foreign, 11)] {
        planner.set(name, Some(&service), &[]);
        assert_eq!(1500 - planner.skipped_ports(name), served);
    }
    assert_eq!(planner.waiting_for(&first), [second]);
}

#[test]
fn the_kubelet_rejects_a_pod_with_too_many_volumes() {
    let state =
        NodeState { node: &node(), others: &[], pressure: &[], host_sockets: &[], apparmor: true, unsafe_sysctls: &[] };
    let admit = |volumes| admit(&typed(&grown("Pod", &["spec.volumes"], volumes)), &state);
    assert_eq!(admit(1000), Ok(()));
    assert_eq!(admit(1001).expect_err("rejected").message, "it has more than 1000 volumes");
}
