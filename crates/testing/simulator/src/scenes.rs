//! The objects that users apply and delete. Each seed plays one scene, which keeps its log short enough to read.

use coracle_api_meta::{Gvr, Value};
use coracle_api_types::Object;
use coracle_json::json;
use coracle_plan_core::rng::Rng;
use coracle_well_known::names::LOCAL_PATH_PROVISIONER;
use k8s_openapi::api::apps::v1::{DaemonSet, StatefulSet};
use k8s_openapi::api::autoscaling::v2::HorizontalPodAutoscaler;
use k8s_openapi::api::batch::v1::{CronJob, Job};
use k8s_openapi::api::certificates::v1::CertificateSigningRequest;
use k8s_openapi::api::certificates::v1::{ClusterTrustBundle, PodCertificateRequest};
use k8s_openapi::api::core::v1::{
    ConfigMap, Endpoints, Namespace, Node, PersistentVolume, PersistentVolumeClaim, Pod, ReplicationController, Secret,
    Service, ServiceAccount,
};
use k8s_openapi::api::rbac::v1::ClusterRole;
use k8s_openapi::api::resource::v1::DeviceTaintRule;
use k8s_openapi::api::resource::v1::{ResourceClaim, ResourceClaimTemplate};
use k8s_openapi::api::storage::v1::VolumeAttributesClass;
use k8s_openapi::api::storagemigration::v1::StorageVersionMigration;

use crate::api::gvr;
use crate::users::{DOWN, NAMESPACE, NODE_CPUS, NODES};

/// An object as a user applies it.
pub type Manifest = (Gvr, Value);

/// Returns the manifests of a scene. Only fields that a user may change depend on the random numbers.
pub type Scene = fn(&mut Rng) -> Vec<Manifest>;

/// The scenes besides that of rollouts, whose users are careful of its budget.
pub const SCENES: [Scene; 5] = [jobs, volumes, services, daemons, housekeeping];

const LONG_AGO: &str = "2000-01-01T00:00:00Z";

pub fn manifest<K: Object>(name: &str, mut object: Value) -> Manifest {
    object["metadata"]["name"] = name.into();
    if K::NAMESPACED {
        object["metadata"]["namespace"] = NAMESPACE.into();
    }
    // Encoding it again gives it the form in which planners write it back.
    (gvr::<K>(), K::from_value(&object).expect("a valid object").to_value())
}

pub fn node(index: usize, is_down: bool, pool: &str) -> Manifest {
    let metadata = json!({"labels": {"pool": pool}, "annotations": {DOWN: is_down.to_string(),
        "volumes.kubernetes.io/controller-managed-attach-detach": "true"}});
    let resources = json!({"cpu": NODE_CPUS.to_string(), "memory": "8Gi", "pods": "110"});
    let status = json!({"allocatable": resources, "conditions": [{"type": "Ready", "status": "True"}]});
    manifest::<Node>(&format!("node-{index}"), json!({"metadata": metadata, "spec": {}, "status": status}))
}

/// Adds `more` to `base`.
fn with(base: Value, more: &Value) -> Value {
    coracle_api_merge::merge_patch(base, more).expect("a valid patch")
}

fn template(app: &str, image: &str, more: &Value) -> Value {
    let spec = json!({"containers": [{"name": "main", "image": image}], "schedulerName": "default-scheduler"});
    json!({"metadata": {"labels": {"app": app}}, "spec": with(spec, more)})
}

fn workload(app: &str, image: &str, pod: &Value, more: &Value) -> Value {
    json!({"spec": with(json!({"selector": {"matchLabels": {"app": app}}, "template": template(app, image, pod)}), more)})
}

fn jobs(rng: &mut Rng) -> Vec<Manifest> {
    let job = |name: &str, image: &str, spec: Value| manifest::<Job>(name, workload(name, image, &json!({}), &spec));
    let indexed = json!({"completions": 3, "parallelism": 1 + rng.below(3), "suspend": rng.below(4) == 0,
        "completionMode": "Indexed", "backoffLimitPerIndex": 1});
    let policy = ["Allow", "Forbid", "Replace"][rng.below(3)];
    let cron = json!({"schedule": "*/10 * * * *", "concurrencyPolicy": policy, "successfulJobsHistoryLimit": 1,
        "jobTemplate": workload("cron", "task", &json!({}), &json!({}))});
    let copy = json!({"metadata": {"finalizers": ["batch.kubernetes.io/job-tracking"]}});
    vec![
        job("batch", "task", json!({"completions": 5, "parallelism": 2, "backoffLimit": 2})),
        job("indexed", "task", indexed),
        job("endless", "app", json!({"parallelism": 2, "activeDeadlineSeconds": 15, "ttlSecondsAfterFinished": 30})),
        manifest::<CronJob>("cron", json!({"metadata": {"creationTimestamp": "2027-01-01T00:00:00Z"}, "spec": cron})),
        manifest::<Pod>("copy", with(template("copy", "app", &json!({})), &copy)),
    ]
}

fn volumes(rng: &mut Rng) -> Vec<Manifest> {
    let spec = json!({"accessModes": ["ReadWriteMany"], "resources": {"requests": {"storage": "1Gi"}}});
    let mut manifests = Vec::from_iter(["a", "b", "c", "d"].map(|name| {
        let size = format!("{}Gi", 1 + rng.below(2));
        let metadata = json!({"annotations": {"pv.kubernetes.io/provisioned-by": LOCAL_PATH_PROVISIONER,
            "volume.alpha.kubernetes.io/pre-resize-capacity": "1Gi"}});
        let spec = json!({"accessModes": ["ReadWriteMany"], "capacity": {"storage": size},
            "csi": {"driver": "csi", "volumeHandle": name}});
        manifest::<PersistentVolume>(name, json!({"metadata": metadata, "spec": spec}))
    }));

    // These pods bypass the scheduler, which is not told about volumes.
    let volumes = json!([{"name": "data", "persistentVolumeClaim": {"claimName": "data"}},
        {"name": "scratch", "ephemeral": {"volumeClaimTemplate": {"spec": spec}}}]);
    let set = json!({"replicas": rng.below(3), "podManagementPolicy": "Parallel", "updateStrategy": {"type": "RollingUpdate", "rollingUpdate": {"partition": 0}},
        "persistentVolumeClaimRetentionPolicy": {"whenDeleted": "Delete", "whenScaled": "Delete"},
        "volumeClaimTemplates": [{"metadata": {"name": "own"}, "spec": spec}]});
    let class = json!({"metadata": {"finalizers": ["kubernetes.io/vac-protection"]}, "driverName": "csi"});
    let request = json!({"resources": {"requests": {"storage": format!("{}Gi", 1 + rng.below(2))}}});
    manifests.extend([
        manifest::<PersistentVolumeClaim>("data", json!({"spec": with(spec, &request)})),
        manifest::<Pod>("reader", template("reader", "app", &json!({"nodeName": "node-0", "volumes": volumes}))),
        manifest::<StatefulSet>(
            "db",
            workload("db", &format!("app:{}", rng.below(2)), &json!({"nodeName": "node-1"}), &set),
        ),
        manifest::<VolumeAttributesClass>("gold", class),
    ]);
    manifests
}

fn services(rng: &mut Rng) -> Vec<Manifest> {
    let controller = json!({"replicas": 1 + rng.below(5), "selector": {"app": "web"}, "template": template("web", "app", &json!({}))});
    let scaler =
        json!({"minReplicas": 2, "maxReplicas": 4, "scaleTargetRef": {"kind": "ReplicationController", "name": "web"}});
    let subset =
        json!({"addresses": [{"ip": format!("192.0.2.{}", rng.below(9))}], "ports": [{"port": 80 + rng.below(2)}]});
    vec![
        manifest::<ReplicationController>("web", json!({"spec": controller})),
        manifest::<HorizontalPodAutoscaler>("web", json!({"spec": scaler})),
        manifest::<Service>(
            "web",
            json!({"spec": {"selector": {"app": "web"}, "ports": [{"port": 80 + rng.below(2)}]}}),
        ),
        manifest::<Service>("outside", json!({"spec": {"ports": [{"port": 80}]}})),
        manifest::<Endpoints>("outside", json!({"subsets": [subset]})),
    ]
}

fn daemons(rng: &mut Rng) -> Vec<Manifest> {
    let mut manifests =
        Vec::from_iter((0..NODES).map(|index| node(index, rng.below(3) == 0, ["a", "a", "b"][rng.below(3)])));
    let surge = rng.below(2);
    let rolling = json!({"maxSurge": surge, "maxUnavailable": 1 - surge});
    let spec =
        json!({"revisionHistoryLimit": 1, "updateStrategy": {"type": "RollingUpdate", "rollingUpdate": rolling}});
    let image = format!("app:{}", rng.below(3));
    manifests.push(manifest::<DaemonSet>(
        "agent",
        workload("agent", &image, &json!({"nodeSelector": {"pool": "a"}}), &spec),
    ));
    manifests.push(manifest::<Pod>("fixed", template("fixed", "app", &json!({"nodeName": "node-0"}))));
    manifests
}

fn housekeeping(rng: &mut Rng) -> Vec<Manifest> {
    let old = json!({"creationTimestamp": LONG_AGO});
    let rules = json!([{"verbs": [format!("verb-{}", rng.below(3))]}]);
    // In base64: "abcdef", "true" and "never", which is no valid time.
    let token = json!({"type": "bootstrap.kubernetes.io/token",
        "data": {"token-id": "YWJjZGVm", "token-secret": "YWJjZGVm", "usage-bootstrap-signing": "dHJ1ZQ=="}});
    let legacy = with(old.clone(), &json!({"annotations": {"kubernetes.io/service-account.name": "robot"}}));
    let kubelet = json!({"signerName": "kubernetes.io/kube-apiserver-client-kubelet",
        "usages": ["client auth", "digital signature"]});
    let bundle = json!({"signerName": "kubernetes.io/kube-apiserver-serving", "trustBundle": "old"});
    let claims =
        json!([{"name": "own", "resourceClaimTemplateName": "gpu"}, {"name": "shared", "resourceClaimName": "gpu"}]);
    let allocation = json!({"devices": {"results": [{"driver": "d", "pool": "p", "device": "a", "request": "r"}]}});
    let spared =
        json!({"conditions": [{"type": "DisruptionTarget", "status": "True", "lastTransitionTime": LONG_AGO}]});
    let effect = ["None", "NoExecute"][rng.below(2)];
    vec![
        manifest::<Namespace>("team", json!({"spec": {"finalizers": ["kubernetes"]}})),
        manifest::<ClusterRole>("part", json!({"rules": rules})),
        manifest::<ClusterRole>("whole", json!({"aggregationRule": {"clusterRoleSelectors": [{}]}})),
        manifest::<ConfigMap>("cluster-info", json!({"data": {"kubeconfig": "text"}})),
        manifest::<Secret>("bootstrap-token-abcdef", token.clone()),
        manifest::<Secret>("expired", with(token, &json!({"data": {"expiration": "bmV2ZXI="}}))),
        manifest::<ServiceAccount>("robot", json!({"secrets": [{"name": "legacy"}]})),
        manifest::<Secret>("legacy", json!({"metadata": legacy, "type": "kubernetes.io/service-account-token"})),
        manifest::<CertificateSigningRequest>("old", json!({"metadata": old, "spec": {}})),
        manifest::<CertificateSigningRequest>("kubelet", json!({"spec": kubelet})),
        manifest::<PodCertificateRequest>("old", json!({"metadata": old})),
        manifest::<ClusterTrustBundle>("old", json!({"spec": bundle})),
        manifest::<StorageVersionMigration>("secrets", json!({"spec": {"resource": {"resource": "secrets"}}})),
        manifest::<Pod>(
            "spared",
            with(template("spared", "app", &json!({"schedulerName": "none"})), &json!({"status": spared})),
        ),
        manifest::<ResourceClaimTemplate>("gpu", json!({"spec": {"spec": {}}})),
        manifest::<ResourceClaim>("gpu", json!({"spec": {}, "status": {"allocation": allocation}})),
        manifest::<Pod>(
            "trainer",
            template("trainer", "app", &json!({"nodeName": "node-0", "resourceClaims": claims})),
        ),
        // This one waits for no generated claim, so it often holds the device when a taint arrives.
        manifest::<Pod>(
            "server",
            template("server", "app", &json!({"nodeName": "node-1", "resourceClaims": [claims[1]]})),
        ),
        manifest::<DeviceTaintRule>(
            "broken",
            json!({"spec": {"deviceSelector": {}, "taint": {"key": "k", "effect": effect}}}),
        ),
    ]
}
