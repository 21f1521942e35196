//! Takes a stored object through the planners that read it, in a cluster of one node and one other pod.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use coracle_api_meta::{Gvr, ObjectKey, Value};
use coracle_api_types::Object;
use coracle_json::json;
use coracle_nft::Family;
use coracle_plan_controllers::lookup::Lookup;
use coracle_plan_controllers::{
    autoscaling, cronjob, daemonset, deployment, disruption, endpoints, endpointslice, job, quota, replicaset,
    resource_claim, statefulset, volumes,
};
use coracle_plan_core::{Action, Plan, Target};
use coracle_plan_network::ServiceName;
use coracle_plan_pods::admission::NodeState;
use coracle_plan_pods::expansion::{self, Environment};
use coracle_plan_policy::{LocalPod, Workload};
use coracle_plan_routes::{Cluster, Compiler, Content, Item, Known, Reference, Table, class};
use coracle_plan_scheduler::{Config, Placement, Simulation};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Node, Pod, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::api::resource::v1::{DeviceClass, ResourceClaim, ResourceSlice};

use crate::measure::Costs;

/// The kinds that [`controller`] plans. Each is also the name of its stage.
const CONTROLLERS: [&str; 12] = [
    "CronJob",
    "DaemonSet",
    "Deployment",
    "Endpoints",
    "HorizontalPodAutoscaler",
    "Job",
    "PersistentVolumeClaim",
    "PodDisruptionBudget",
    "ReplicaSet",
    "ReplicationController",
    "ResourceQuota",
    "StatefulSet",
];
/// The kinds that the compiler of routes reads, likewise.
const ROUTES: [&str; 3] = ["Gateway", "HTTPRoute", "Ingress"];
/// The stages of all other planners.
const OTHERS: [&str; 14] = [
    "EndpointSlice rules",
    "Service Endpoints",
    "Service EndpointSlices",
    "Service rules",
    "claims",
    "devices",
    "ephemeral volumes",
    "kubelet admission",
    "pod plan",
    "pod status",
    "policy rules",
    "quota usage",
    "scheduler",
    "variables",
];

/// Panics unless `reached` has every planner.
#[track_caller]
pub fn assert_all_reached(reached: &[&str]) {
    let all = CONTROLLERS.iter().chain(&ROUTES).chain(&OTHERS);
    let missing = Vec::from_iter(all.filter(|name| !reached.contains(name)));
    assert!(missing.is_empty(), "these planners have acted on no object: {missing:?}");
}

/// Runs the planners that read the object's kind, if there are any.
pub fn plan(object: &Value, costs: &mut Costs) {
    // The controller reads autoscaling/v2, which has a seed of its own.
    if object["apiVersion"].as_str() == Some("autoscaling/v1") {
        return;
    }

    let kind = object["kind"].as_str().unwrap_or_default();
    if let Some(name) = CONTROLLERS.into_iter().find(|name| *name == kind) {
        costs.planner(name, || controller(object), writes);
    }
    if let Some(name) = ROUTES.into_iter().find(|name| *name == kind) {
        routes(name, object, costs);
    }

    match kind {
        "Pod" => pod(&typed(object), costs),
        "Service" => service(&typed(object), costs),
        "EndpointSlice" => {
            let service =
                typed(&json!({"metadata": {}, "spec": {"clusterIP": "10.96.0.9", "ports": object["ports"].clone()}}));
            service_rules("EndpointSlice rules", &service, &[typed(object)], costs);
        }
        "ResourceClaim" => drop(costs.planner("devices", || allocate(object, 1), is_bound)),
        "NetworkPolicy" => policy(object, costs),
        _ => {}
    }
}

/// Decodes an object, or panics.
pub fn typed<K: Object>(object: &Value) -> Arc<K> {
    Arc::new(K::from_value(object).expect("a stored object decodes"))
}

/// Returns the time of all plans, ten minutes after the objects were created.
pub fn now() -> Timestamp {
    "2026-01-01T00:10:00Z".parse().expect("a time")
}

/// Returns the only node.
pub fn node() -> Arc<Node> {
    typed(&json!({"metadata": {"name": "node", "labels": {"k0": "a"}},
        "status": {"allocatable": {"cpu": "10", "memory": "1Ti", "pods": "110"}}}))
}

/// Returns a ready pod on that node.
pub fn other_pod() -> Arc<Pod> {
    typed(&json!({"metadata": {"name": "other", "namespace": "n", "uid": "o", "labels": {"l0": "a"}},
        "spec": {"nodeName": "node", "containers": [{"name": "c"}]},
        "status": {"phase": "Running", "podIP": "10.244.0.2", "podIPs": [{"ip": "10.244.0.2"}],
            "conditions": [{"type": "Ready", "status": "True"}]}}))
}

/// Returns the objects of one kind that a plan creates.
pub fn created<K: Object>(plan: &Plan) -> Vec<Arc<K>> {
    let of_action = |action: &Action| match action {
        Action::Create { gvr, object, .. } if gvr.resource == K::PLURAL => Some(typed(object)),
        _ => None,
    };
    plan.actions().iter().filter_map(of_action).collect()
}

/// Plans twice where the first plan only creates a revision or a ReplicaSet.
pub fn controller(object: &Value) -> Plan {
    fn twice<K: Object>(plan: impl Fn(&[Arc<K>]) -> Plan) -> Plan {
        plan(&created(&plan(&[])))
    }
    let failed_wait = &|_: &str, _: &str| None;
    match object["kind"].as_str().unwrap_or_default() {
        "ReplicaSet" => replicaset::plan(&replicaset::View::of(&typed(object), &[], None), now()),
        "ReplicationController" => {
            let controller = typed(object);
            let set = replicaset::from_controller(&controller);
            replicaset::plan_controller(&controller, &replicaset::View::of(&set, &[], None), now())
        }
        "Deployment" => twice(|sets| {
            deployment::plan(&deployment::View { deployment: &typed(object), sets, pods: &[], failure: None }, now())
        }),
        "StatefulSet" => twice(|revisions| {
            let set = &typed(object);
            let view = statefulset::View { set, pods: &[], revisions, claims: &[], failed_wait };
            statefulset::plan(&view, now())
        }),
        "DaemonSet" => twice(|revisions| {
            let set = &typed(object);
            let view = daemonset::View { set, nodes: &[node()], pods: &[], revisions, failed_wait };
            daemonset::plan(&view, now())
        }),
        "Job" => job::plan(&job::View { job: &typed(object), pods: &[], failures: &Default::default() }, now()),
        "CronJob" => cronjob::plan(&cronjob::View { cron_job: &typed(object), jobs: &[] }, now()),
        "PodDisruptionBudget" => disruption::plan(
            &disruption::View {
                budget: &typed(object),
                pods: &[other_pod()],
                scale: &|_| Lookup::known(None),
                evictions: &Default::default(),
            },
            now(),
        ),
        "Endpoints" => endpointslice::plan_mirror(
            Some(&typed(object)),
            Some(&typed(&json!({"metadata": {}, "spec": {}}))),
            &[],
            1000,
        ),
        "HorizontalPodAutoscaler" => autoscale(object, &[other_pod()]),
        "ResourceQuota" => count_usage(object, &other_pod()),
        "PersistentVolumeClaim" => bind(object, 1),
        kind => panic!("{kind} has no controller"),
    }
}

/// Plans an HPA whose target has these pods.
pub fn autoscale(scaler: &Value, pods: &[Arc<Pod>]) -> Plan {
    let target = Target { gvr: Gvr::new("apps", "v1", "deployments"), key: ObjectKey::new("n", "d") };
    let usage = |pod: &Arc<Pod>| autoscaling::PodUsage {
        name: pod.name().to_owned(),
        timestamp: now(),
        window: Duration::ZERO,
        containers: [("c".to_owned(), [("cpu".to_owned(), 1)].into())].into(),
    };
    let view = autoscaling::View {
        scaler: &typed(scaler),
        scale: Ok(autoscaling::Scale { target, desired: 1, actual: 1, selector: "l0=a".to_owned() }),
        pods,
        usage: Ok(pods.iter().map(usage).collect()),
        samples: BTreeMap::new(),
        overlapping: Vec::new(),
        history: Default::default(),
        settings: Default::default(),
        steady: now(),
        version: Default::default(),
    };
    autoscaling::plan(&view, now()).0
}

/// Plans a ResourceQuota in a namespace with one pod.
pub fn count_usage(quota: &Value, pod: &Pod) -> Plan {
    let objects = &|_: &str, resource: &str| Vec::from_iter((resource == "pods").then(|| pod.to_value()));
    quota::plan(&quota::View { quota: &typed(quota), objects, count: &|_| Lookup::known(1) }, now())
}

/// Plans a PVC beside this many free volumes.
pub fn bind(claim: &Value, free: usize) -> Plan {
    let mut claim = claim.clone();
    claim["metadata"]["finalizers"] = json!(["kubernetes.io/pvc-protection"]);
    let volume = typed(&json!({"metadata": {"name": "v"},
        "spec": {"accessModes": ["ReadWriteOnce"], "capacity": {"storage": "1Gi"}}}));
    let volumes = &vec![volume; free];
    volumes::plan_claim(&volumes::ClaimView {
        claim: &typed(&claim),
        volumes,
        class: None,
        default_class: None,
        duties: volumes::Duties::ALL,
        pods: &[],
    })
}

/// Schedules a pod with the ResourceClaim on a node with this many devices.
pub fn allocate(claim: &Value, devices: usize) -> Placement {
    let devices = Vec::from_iter((0..devices).map(|index| json!({"name": format!("d{index}")})));
    let class = typed::<DeviceClass>(&json!({"metadata": {"name": "c"}, "spec": {}}));
    let slice = typed::<ResourceSlice>(&json!({"metadata": {"name": "s"}, "spec": {"driver": "d", "nodeName": "node",
        "pool": {"name": "p", "generation": 1, "resourceSliceCount": 1}, "devices": devices}}));
    let pod = typed(&json!({"metadata": {"name": "p", "namespace": "n"},
        "spec": {"containers": [{"name": "c"}], "resourceClaims": [{"name": "a", "resourceClaimName": "a"}]}}));

    let objects = [node().into(), class.into(), slice.into(), typed::<ResourceClaim>(claim).into()];
    Simulation::new(&Config::default(), objects, 0).schedule(&pod)
}

/// An Event alone is how a planner refuses an object.
fn writes(plan: &Plan) -> bool {
    plan.actions().iter().any(|action| !matches!(action, Action::Event(_)))
}

fn is_bound(placement: &Placement) -> bool {
    matches!(placement, Placement::Bound { .. })
}

fn pod(pod: &Arc<Pod>, costs: &mut Costs) {
    let mut simulation = Simulation::new(&Config::default(), [node().into(), other_pod().into()], 0);
    costs.planner("scheduler", || simulation.schedule(pod), is_bound);
    costs.planner("quota usage", || count_usage(&json!({"metadata": {}, "spec": {"hard": {"cpu": "1"}}}), pod), writes);
    costs.planner("ephemeral volumes", || volumes::plan_ephemeral(pod, |_| None), writes);
    let templates = &[typed(&json!({"metadata": {"name": "t"}, "spec": {"spec": {}}}))];
    costs.planner(
        "claims",
        || resource_claim::plan_pod(&resource_claim::PodView { pod, claims: &[], templates }),
        writes,
    );

    let state =
        NodeState { node: &node(), others: &[], pressure: &[], host_sockets: &[], apparmor: true, unsafe_sysctls: &[] };
    costs.planner("kubelet admission", || coracle_plan_pods::admission::admit(pod, &state), Result::is_ok);

    let view = coracle_plan_pods::View {
        pod,
        runtime: &Default::default(),
        records: &Default::default(),
        is_frozen: false,
        resize: &Default::default(),
        node: &Default::default(),
        now: now(),
        instant: Instant::now(),
    };
    costs.planner("pod plan", || coracle_plan_pods::plan(&view), |plan| plan.create_sandbox.is_some());
    costs.planner(
        "pod status",
        || coracle_plan_pods::pod_status(&view, &Default::default(), false, None),
        |status| status.container_statuses.is_some(),
    );

    let expand = || {
        let container = pod.spec.as_ref()?.containers.first()?;
        let mut allowance = expansion::allowance(pod);
        let mut scope = Environment::new();
        for variable in container.env.iter().flatten() {
            let value = expansion::expand(variable.value.as_ref()?, &[&scope], &mut allowance).ok()?;
            scope.insert(variable.name.clone(), value);
        }
        expansion::expand_all(container.args.as_ref()?, &scope, &mut allowance).ok()
    };
    costs.planner("variables", expand, Option::is_some);
}

fn service(service: &Arc<Service>, costs: &mut Costs) {
    let pods = &[other_pod()];
    let plan =
        || endpoints::plan(&endpoints::View { service: Some(service), had_service: true, endpoints: None, pods });
    costs.planner("Service Endpoints", plan, writes);
    let view =
        endpointslice::View { service, slices: &[], pods, node: &|_| Some(node()), shares: None, endpoints_max: 100 };
    let slices = costs.planner("Service EndpointSlices", || endpointslice::plan(&view), writes).unwrap_or_default();
    service_rules("Service rules", service, &created(&slices), costs);
}

/// Returns a planner of the service proxy that has no Services yet.
pub fn service_planner() -> coracle_plan_network::Planner {
    coracle_plan_network::Planner::new(coracle_plan_network::Settings {
        mode: Default::default(),
        family: Family::Ip,
        node: Default::default(),
        service_cidrs: Vec::new(),
        host_sockets: Vec::new(),
    })
}

fn service_rules(name: &'static str, service: &Arc<Service>, slices: &[Arc<EndpointSlice>], costs: &mut Costs) {
    let slices = Vec::from_iter(slices.iter().map(Arc::as_ref));
    costs.planner(
        name,
        || service_planner().set(&ServiceName::new("n", "a"), Some(service), &slices),
        |changes| !changes.is_empty(),
    );
}

fn policy(object: &Value, costs: &mut Costs) {
    let mut planner = coracle_plan_policy::Planner::new(coracle_plan_policy::Settings {
        family: Family::Ip,
        bridge: "bridge".to_owned(),
    });
    let pod = LocalPod { namespace: "n".to_owned(), workload: Some(Arc::new(Workload::of(&other_pod()))) };
    planner.set_local_pods(&[([10, 244, 0, 2].into(), pod)].into());

    // The changes of the next plan are then those of the policy.
    planner.plan();

    let policy = typed(object);
    let plan = || {
        planner.set_policy(&ObjectKey::new("n", "a"), Some(&policy));
        planner.plan()
    };
    costs.planner("policy rules", plan, |changes| !changes.is_empty());
}

fn routes(name: &'static str, object: &Value, costs: &mut Costs) {
    let others = [
        json!({"kind": "IngressClass", "metadata": {"name": class::NAME}, "spec": {"controller": class::CONTROLLER}}),
        json!({"kind": "GatewayClass", "metadata": {"name": class::NAME},
            "spec": {"controllerName": class::GATEWAY_CONTROLLER}}),
        json!({"kind": "Gateway", "metadata": {"name": "edge", "namespace": "n"},
            "spec": {"gatewayClassName": class::NAME, "listeners": [{"name": "l", "port": 80, "protocol": "HTTP"}]}}),
    ];
    let items = Vec::from_iter(others.iter().chain([object]).filter_map(Item::of));
    let cluster = AnyService(typed(&json!({"metadata": {}, "spec": {"ports": [{"port": 80}]}})));
    let compile = || {
        let plan = Compiler::default().compile(&items, None, &cluster);
        let mut problems = plan.reports.values().flat_map(|report| &report.problems);
        assert_eq!(problems.find(|(_, message)| message.contains("causes a panic")), None);
        // What the model shares is copied when it is sent to the proxy.
        (coracle_json::to_vec(&plan.model).expect("a model is JSON"), Table::new(&plan.model.hosts, &Table::default()))
    };

    // The first host name of each seed.
    costs.planner(name, compile, |(model, _)| String::from_utf8_lossy(model).contains("h0.test"));
}

/// A cluster that has this Service under every name.
struct AnyService(Arc<Service>);

impl Cluster for AnyService {
    fn service(&self, _: &str, _: &str) -> Known<Arc<Service>> {
        Known::Found(self.0.clone())
    }

    fn content(&self, _: &Reference) -> Known<Arc<Content>> {
        Known::Unknown
    }

    fn namespace_labels(&self, _: &str) -> Known<BTreeMap<String, String>> {
        Known::Unknown
    }
}
