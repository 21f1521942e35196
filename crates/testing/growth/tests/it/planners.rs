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

pub fn plan(object: &Value, costs: &mut Costs) {
    match object["kind"].as_str().unwrap_or_default() {
        "Pod" => pod(&typed(object), costs),
        "Service" => service(&typed(object), costs),
        "EndpointSlice" => {
            let service =
                typed(&json!({"metadata": {}, "spec": {"clusterIP": "10.96.0.9", "ports": object["ports"].clone()}}));
            service_rules(&service, &[typed(object)], costs);
        }
        "ResourceClaim" => drop(costs.stage("devices", || allocate(object, 1))),
        "NetworkPolicy" => policy(object, costs),
        "Ingress" | "Gateway" | "HTTPRoute" => routes(object, costs),
        _ => drop(costs.stage("controller", || controller(object))),
    }
}

pub fn typed<K: Object>(object: &Value) -> Arc<K> {
    Arc::new(K::from_value(object).expect("a stored object decodes"))
}

pub fn now() -> Timestamp {
    "2026-01-01T00:10:00Z".parse().expect("a time")
}

pub fn node() -> Arc<Node> {
    typed(&json!({"metadata": {"name": "node", "labels": {"k0": "a"}},
        "status": {"allocatable": {"cpu": "10", "memory": "1Ti", "pods": "110"}}}))
}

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
    plan.actions.iter().filter_map(of_action).collect()
}

/// Plans twice where the first plan only creates a revision or a ReplicaSet.
pub fn controller(object: &Value) -> Plan {
    fn twice<K: Object>(plan: impl Fn(&[Arc<K>]) -> Plan) -> Plan {
        plan(&created(&plan(&[])))
    }
    let failed_wait = &|_: &str, _: &str| None;
    match object["kind"].as_str().unwrap_or_default() {
        "ReplicaSet" => replicaset::plan(&replicaset::View::of(&typed(object), &[], None), now()),
        "Deployment" => twice(|sets| {
            deployment::plan(&deployment::View { deployment: &typed(object), sets, pods: &[], failure: None }, now())
        }),
        "StatefulSet" => twice(|revisions| {
            let set = &typed(object);
            let view = statefulset::View { set, pods: &[], revisions, claims: &[], name_taken: false, failed_wait };
            statefulset::plan(&view, now())
        }),
        "DaemonSet" => twice(|revisions| {
            let set = &typed(object);
            let view = daemonset::View { set, nodes: &[node()], pods: &[], revisions, name_taken: false, failed_wait };
            daemonset::plan(&view, now())
        }),
        "Job" => job::plan(&job::View { job: &typed(object), pods: &[] }, now()),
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
        _ => Plan::nothing(),
    }
}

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
    };
    autoscaling::plan(&view, now()).0
}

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

fn pod(pod: &Arc<Pod>, costs: &mut Costs) {
    let mut simulation = Simulation::new(&Config::default(), [node().into(), other_pod().into()], 0);
    costs.stage("scheduler", || simulation.schedule(pod));
    costs.stage("quota usage", || count_usage(&json!({"metadata": {}, "spec": {"hard": {"cpu": "1"}}}), pod));
    costs.stage("ephemeral volumes", || volumes::plan_ephemeral(pod, |_| None));
    costs.stage("claims", || resource_claim::plan_pod(&resource_claim::PodView { pod, claims: &[], templates: &[] }));

    let state =
        NodeState { node: &node(), others: &[], pressure: &[], host_sockets: &[], apparmor: true, unsafe_sysctls: &[] };
    costs.stage("kubelet admission", || coracle_plan_pods::admission::admit(pod, &state));

    let view = coracle_plan_pods::View {
        pod,
        runtime: &Default::default(),
        probes: &Default::default(),
        waiting: &BTreeMap::new(),
        backoff: &coracle_plan_pods::Backoff::new(Duration::ZERO, Duration::ZERO),
        resize: &Default::default(),
        node: &Default::default(),
        now: now(),
        instant: Instant::now(),
        exits: &BTreeMap::new(),
    };
    costs.stage("pod plan", || coracle_plan_pods::plan(&view));
    costs.stage("pod status", || coracle_plan_pods::pod_status(&view, &Default::default(), false, None));

    costs.stage("variables", || {
        let container = pod.spec.as_ref()?.containers.first()?;
        let mut allowance = expansion::allowance(pod);
        let mut scope = Environment::new();
        for variable in container.env.iter().flatten() {
            let value = expansion::expand(variable.value.as_ref()?, &[&scope], &mut allowance).ok()?;
            scope.insert(variable.name.clone(), value);
        }
        expansion::expand_all(container.args.as_ref()?, &scope, &mut allowance).ok()
    });
}

fn service(service: &Arc<Service>, costs: &mut Costs) {
    let pods = &[other_pod()];
    costs.stage("Endpoints", || {
        endpoints::plan(&endpoints::View { service: Some(service), had_service: true, endpoints: None, pods })
    });
    let view =
        endpointslice::View { service, slices: &[], pods, node: &|_| Some(node()), shares: None, endpoints_max: 100 };
    let slices = costs.stage("EndpointSlices", || endpointslice::plan(&view)).unwrap_or_default();
    service_rules(service, &created(&slices), costs);
}

pub fn service_planner() -> coracle_plan_network::Planner {
    coracle_plan_network::Planner::new(coracle_plan_network::Settings {
        mode: Default::default(),
        family: Family::Ip,
        node: Default::default(),
        service_cidrs: Vec::new(),
        host_sockets: Vec::new(),
    })
}

fn service_rules(service: &Arc<Service>, slices: &[Arc<EndpointSlice>], costs: &mut Costs) {
    let slices = Vec::from_iter(slices.iter().map(Arc::as_ref));
    costs.stage("Service rules", || service_planner().set(&ServiceName::new("n", "a"), Some(service), &slices));
}

fn policy(object: &Value, costs: &mut Costs) {
    let mut planner = coracle_plan_policy::Planner::new(coracle_plan_policy::Settings {
        family: Family::Ip,
        bridge: "bridge".to_owned(),
    });
    let pod = LocalPod { namespace: "n".to_owned(), workload: Some(Arc::new(Workload::of(&other_pod()))) };
    planner.set_local_pods(&[([10, 244, 0, 2].into(), pod)].into());
    let policy = typed(object);
    costs.stage("policy rules", || {
        planner.set_policy(&ObjectKey::new("n", "a"), Some(&policy));
        planner.plan()
    });
}

fn routes(object: &Value, costs: &mut Costs) {
    let others = [
        json!({"kind": "IngressClass", "metadata": {"name": class::NAME}, "spec": {"controller": class::CONTROLLER}}),
        json!({"kind": "GatewayClass", "metadata": {"name": class::NAME},
            "spec": {"controllerName": class::GATEWAY_CONTROLLER}}),
        json!({"kind": "Gateway", "metadata": {"name": "edge", "namespace": "n"},
            "spec": {"gatewayClassName": class::NAME, "listeners": [{"name": "l", "port": 80, "protocol": "HTTP"}]}}),
    ];
    let items = Vec::from_iter(others.iter().chain([object]).filter_map(Item::of));
    let cluster = AnyService(typed(&json!({"metadata": {}, "spec": {"ports": [{"port": 80}]}})));
    costs.stage("routes", || {
        let plan = Compiler::default().compile(&items, None, &cluster);
        let mut problems = plan.reports.values().flat_map(|report| &report.problems);
        assert_eq!(problems.find(|(_, message)| message.contains("causes a panic")), None);
        // What the model shares is copied when it is sent to the proxy.
        (coracle_json::to_vec(&plan.model).expect("a model is JSON"), Table::new(&plan.model.hosts, &Table::default()))
    });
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
