//! What a user can expect once the controllers have had time, and the writes that each expectation needs.
//!
//! A rule must hold while other writes are refused, and whatever a foreign finalizer holds. It also applies to an
//! object that is being deleted, unless it says otherwise.

use std::collections::BTreeSet;

use coracle_api_meta::{ObjectExt as _, Value};

use crate::api::{Api, list_values};
use crate::users::is_down;

/// The kind that a rule is about, what it says, the writes that it needs, and whether it holds for an object.
type Rule = (&'static str, &'static str, &'static [&'static str], fn(&Api, &Value) -> bool);

/// Stands for all writes, and for the end of all foreign finalizers.
const NO_FAULT: &[&str] = &["*"];
const TRACKING: &str = "batch.kubernetes.io/job-tracking";

const WORKLOADS: &[Rule] = &[
    ("ReplicaSet", "counts its pods", &["write replicasets/status", "write pods"], counts_its_pods),
    ("ReplicaSet", "has no surplus pods", &["delete pods", "write pods"], has_no_surplus),
    ("ReplicaSet", "lacks no pod", &["create pods", "write pods"], lacks_no_pod),
    ("ReplicationController", "counts its pods", &["write replicationcontrollers/status"], counts_its_pods),
    ("ReplicationController", "has no surplus pods", &["delete pods"], has_no_surplus),
    ("ReplicationController", "lacks no pod", &["create pods"], lacks_no_pod),
    ("Deployment", "has rolled out", NO_FAULT, has_rolled_out),
    ("StatefulSet", "has rolled out", NO_FAULT, has_rolled_out),
    (
        "StatefulSet",
        "counts its pods",
        &["write statefulsets/status", "create controllerrevisions", "write controllerrevisions"],
        |api, set| number(&set["status"]["replicas"]) == owned(api, set, "pods").count(),
    ),
    (
        "StatefulSet",
        "scales down at once if it is parallel",
        &["delete pods", "write persistentvolumeclaims", "create controllerrevisions", "write controllerrevisions"],
        |api, set| set["spec"]["podManagementPolicy"] != "Parallel" || has_no_surplus(api, set),
    ),
    (
        "DaemonSet",
        "has no pod on a node that it does not select",
        &["delete pods", "create controllerrevisions", "write controllerrevisions"],
        |api, set| set.is_deleting() || active(api, set).filter_map(|pod| node_of(api, pod)).all(is_selected),
    ),
    ("DaemonSet", "has a current pod on each node", NO_FAULT, |api, set| {
        let nodes = all(api, "nodes").filter(|node| is_selected(node)).count();
        active(api, set).count() == nodes
            && active(api, set).all(|pod| is_current(set, pod))
            && number(&set["status"]["numberReady"]) == nodes
    }),
    (
        "HorizontalPodAutoscaler",
        "keeps its target within the bounds",
        &["write replicationcontrollers/scale"],
        |api, scaler| {
            let bounds = number(&scaler["spec"]["minReplicas"])..=number(&scaler["spec"]["maxReplicas"]);
            all(api, "replicationcontrollers").all(|target| bounds.contains(&number(&target["spec"]["replicas"])))
        },
    ),
    ("PodDisruptionBudget", "counts the healthy pods", &["write poddisruptionbudgets/status"], |api, budget| {
        number(&budget["status"]["currentHealthy"]) == ready(api, budget.name()).len()
    }),
];

const JOBS: &[Rule] = &[
    ("Pod", "is freed once it has succeeded, or has no Job", &["write jobs/status", "write pods"], |_, pod| {
        !has_finalizer(pod, TRACKING) || phase(pod) != "Succeeded" && owners(pod).next().is_some()
    }),
    ("Job", "counts each success once", &["write jobs/status", "write pods"], |api, job| {
        let versions = api.events.iter().filter_map(|(_, stored)| Some(&*stored.as_ref()?.value));
        let successes =
            versions.filter(|pod| phase(pod) == "Succeeded" && has_finalizer(pod, TRACKING) && is_owned(pod, job));
        let uids: BTreeSet<&str> = successes.map(Value::uid).collect();
        job.name() != "batch" || job.is_deleting() || number(&job["status"]["succeeded"]) == uids.len()
    }),
    ("Job", "counts its active pods", &["write jobs/status", "write pods"], |api, job| {
        number(&job["status"]["active"]) == active(api, job).count()
    }),
    ("Job", "fails at its deadline", &["write jobs/status", "write pods", "delete pods"], |api, job| {
        job["spec"]["activeDeadlineSeconds"].is_null() || is_true(job, "FailureTarget") && active(api, job).count() == 0
    }),
    ("Job", "ends", NO_FAULT, |_, job| has_ended(job) || job["spec"]["suspend"] == true),
    ("Job", "is deleted after its TTL", &["delete jobs"], |_, job| {
        job["spec"]["ttlSecondsAfterFinished"].is_null() || !has_ended(job) || job.is_deleting()
    }),
    ("CronJob", "lists only running Jobs as active", &["write cronjobs/status"], |api, cron| {
        cron["status"]["active"]
            .items()
            .iter()
            .all(|listed| owned(api, cron, "jobs").any(|job| listed["uid"] == job.uid() && !has_ended(job)))
    }),
    ("CronJob", "keeps one successful Job", &["delete jobs"], |api, cron| {
        owned(api, cron, "jobs").filter(|job| is_true(job, "Complete") && !job.is_deleting()).count() <= 1
    }),
];

const BINDING: &[&str] = &[
    "write persistentvolumes",
    "write persistentvolumes/status",
    "write persistentvolumeclaims",
    "write persistentvolumeclaims/status",
];

const VOLUMES: &[Rule] = &[
    ("PersistentVolume", "is released when its PVC has gone", &["write persistentvolumes/status"], |api, volume| {
        volume["spec"]["claimRef"]["uid"]
            .as_str()
            .is_none_or(|uid| api.find_uid(uid).is_some() || phase(volume) == "Released")
    }),
    ("PersistentVolume", "is protected until it is deleted and free", &["write persistentvolumes"], |_, volume| {
        let is_protected = has_finalizer(volume, "kubernetes.io/pv-protection");
        if volume.is_deleting() { !is_protected || phase(volume) == "Bound" } else { is_protected }
    }),
    (
        "PersistentVolumeClaim",
        "is freed once it is deleted and unused",
        &["write persistentvolumeclaims"],
        |api, claim| {
            !claim.is_deleting()
                || !has_finalizer(claim, "kubernetes.io/pvc-protection")
                || all(api, "pods").any(|pod| uses(pod, claim.name()))
        },
    ),
    ("PersistentVolumeClaim", "waits only if no PV is free", BINDING, |api, claim| {
        claim.is_deleting()
            || phase(claim) != "Pending"
            || !all(api, "persistentvolumes")
                .any(|volume| phase(volume) == "Available" && !volume.is_deleting() && fits(&volume["spec"], claim))
    }),
    ("PersistentVolumeClaim", "is bound only to a PV that is bound to it", BINDING, |api, claim| {
        phase(claim) != "Bound"
            || all(api, "persistentvolumes").any(|volume| {
                claim["spec"]["volumeName"] == volume.name() && volume["spec"]["claimRef"]["uid"] == claim.uid()
            })
    }),
    ("PersistentVolumeClaim", "grows with its PV", &["write persistentvolumeclaims/status"], |api, claim| {
        let mut own = all(api, "persistentvolumes").filter(|volume| volume["spec"]["claimRef"]["uid"] == claim.uid());
        phase(claim) != "Bound"
            || fits(&claim["status"], claim)
            || !own.any(|volume| claim["spec"]["volumeName"] == volume.name() && fits(&volume["spec"], claim))
    }),
    ("PersistentVolumeClaim", "is attached while a pod runs with it", &["create volumeattachments"], |api, claim| {
        let is_needed = all(api, "pods").any(|pod| is_active(pod) && uses(pod, claim.name()));
        let is_bound = all(api, "persistentvolumes").any(|volume| volume["spec"]["claimRef"]["uid"] == claim.uid());
        let mut attachments =
            all(api, "volumeattachments").map(|attachment| &attachment["spec"]["source"]["persistentVolumeName"]);
        !is_needed
            || !is_bound
            || phase(claim) != "Bound"
            || attachments.any(|name| *name == claim["spec"]["volumeName"])
    }),
    (
        "VolumeAttachment",
        "is deleted when its node has no pods",
        &["delete volumeattachments", "write nodes/status"],
        |api, attachment| {
            attachment.is_deleting()
                || all(api, "pods").any(|pod| pod["spec"]["nodeName"] == attachment["spec"]["nodeName"])
        },
    ),
    ("Pod", "has its ephemeral PVC", &["create persistentvolumeclaims"], |api, pod| {
        !is_active(pod)
            || !uses(pod, "reader-scratch")
            || named(api, "persistentvolumeclaims", "reader-scratch").is_some()
    }),
    ("VolumeAttributesClass", "is freed once it is deleted", &["write volumeattributesclasses"], |_, class| {
        !class.is_deleting() || !has_finalizer(class, "kubernetes.io/vac-protection")
    }),
];

const SERVICES: &[Rule] = &[
    ("Service", "has Endpoints with its ready pods", &["create endpoints", "write endpoints"], |api, service| {
        service["spec"]["selector"].is_null() || listed(api, service) == ready(api, service.name())
    }),
    (
        "Service",
        "has no stale endpoints in its slices",
        &["write endpointslices", "delete endpointslices"],
        |api, service| sliced(api, service).is_subset(&backends(api, service)),
    ),
    (
        "Service",
        "has all endpoints in its slices",
        &["create endpointslices", "write endpointslices"],
        |api, service| {
            let is_leaving =
                service.is_deleting() || named(api, "endpoints", service.name()).is_some_and(Value::is_deleting);
            is_leaving || sliced(api, service).is_superset(&backends(api, service))
        },
    ),
];

const NODES: &[Rule] = &[
    ("Node", "is unknown while it is down", &["write nodes/status"], |api, node| {
        is_down(api, node.name()) != is_true(node, "Ready")
    }),
    ("Node", "is tainted while it is unknown", &["write nodes", "write nodes/status"], |_, node| {
        node["spec"]["taints"].items().is_empty() == is_true(node, "Ready")
    }),
    ("Node", "has a pod CIDR of its own, and a TTL", &["write nodes"], |api, node| {
        let sharing = all(api, "nodes").filter(|other| other["spec"]["podCIDR"] == node["spec"]["podCIDR"]).count();
        let has_ttl = node["metadata"]["annotations"]["node.alpha.kubernetes.io/ttl"] == "0";
        has_ttl && (node.is_deleting() || sharing == 1 && !node["spec"]["podCIDR"].is_null())
    }),
    ("Pod", "is not ready while its node is down", &["write nodes/status", "write pods/status"], |api, pod| {
        phase(pod) != "Running" || !is_true(pod, "Ready") || node_of(api, pod).is_none_or(|node| is_true(node, "Ready"))
    }),
    (
        "Pod",
        "is deleted if its node is gone, or has a taint that it does not tolerate",
        &["write pods/status", "delete pods"],
        |api, pod| {
            let may_stay =
                |node: &Value| node["spec"]["taints"].items().is_empty() || !pod["spec"]["tolerations"].is_null();
            pod.is_deleting() || pod["spec"]["nodeName"].is_null() || node_of(api, pod).is_some_and(may_stay)
        },
    ),
];

const HOUSEKEEPING: &[Rule] = &[
    ("Namespace", "has its ServiceAccount", &["create serviceaccounts"], |api, ns| {
        ns.is_deleting() || named(api, "serviceaccounts", "default").is_some()
    }),
    ("Namespace", "has the CA", &["create configmaps"], |api, ns| {
        ns.is_deleting() || named(api, "configmaps", "kube-root-ca.crt").is_some()
    }),
    (
        "Namespace",
        "is finalized once it is empty",
        &["write namespaces/status", "write namespaces/finalize"],
        |api, ns| {
            !ns.is_deleting()
                || ns["spec"]["finalizers"].items().is_empty()
                || api.objects.keys().any(|target| target.key.namespace == ns.name())
        },
    ),
    ("ClusterRole", "has the rules that it aggregates", &["write clusterroles"], |api, role| {
        role["rules"].items() == named(api, "clusterroles", "part").map_or(&[][..], |part| part["rules"].items())
    }),
    ("ConfigMap", "is signed with the token", &["write configmaps"], |api, map| {
        map.name() != "cluster-info"
            || map["data"]["jws-kubeconfig-abcdef"].is_null()
                == named(api, "secrets", "bootstrap-token-abcdef").is_none()
    }),
    ("Secret", "is deleted if it has expired", &["delete secrets"], |_, secret| {
        secret.name() != "expired" || secret.is_deleting()
    }),
    ("Secret", "is invalidated if it is unused", &["write secrets"], |api, secret| {
        secret.name() != "legacy"
            || secret.is_deleting()
            || named(api, "serviceaccounts", "robot").is_none_or(|robot| !is_token_of(secret, robot.uid()))
            || !secret["metadata"]["labels"].is_null()
    }),
    ("Pod", "is no longer a target of disruption if it was spared", &["write pods/status"], |_, pod| {
        pod.name() != "spared" || pod.is_deleting() || !is_true(pod, "DisruptionTarget")
    }),
    ("Secret", "has a token if its account exists", &["write secrets"], |api, secret| {
        secret.name() != "legacy"
            || secret.is_deleting()
            || named(api, "serviceaccounts", "robot").is_none_or(|robot| !is_token_of(secret, robot.uid()))
            || !secret["data"]["token"].is_null()
    }),
    ("Secret", "is deleted after its account", &["delete secrets"], |api, secret| {
        secret.name() != "legacy"
            || secret.is_deleting()
            || named(api, "serviceaccounts", "robot").is_some_and(|robot| is_token_of(secret, robot.uid()))
    }),
    ("CertificateSigningRequest", "is deleted if it is old", &["delete certificatesigningrequests"], |_, request| {
        request.name() != "old" || request.is_deleting()
    }),
    (
        "CertificateSigningRequest",
        "is approved and signed if it is a kubelet's",
        &["write certificatesigningrequests/approval", "write certificatesigningrequests/status"],
        |_, request| request.name() != "kubelet" || !request["status"]["certificate"].is_null(),
    ),
    ("PodCertificateRequest", "is deleted", &["delete podcertificaterequests"], |_, request| request.is_deleting()),
    (
        "ClusterTrustBundle",
        "is deleted if it is outdated",
        &["create clustertrustbundles", "delete clustertrustbundles"],
        |_, bundle| bundle["spec"]["trustBundle"] == "ca" || bundle.is_deleting(),
    ),
    ("StorageVersionMigration", "succeeds", &["write storageversionmigrations/status"], |_, migration| {
        is_true(migration, "Succeeded")
    }),
    ("Pod", "has a claim from its template", &["create resourceclaims"], |api, pod| {
        let needs_one = is_active(pod)
            && pod["spec"]["resourceClaims"].items().iter().any(|entry| entry["resourceClaimTemplateName"] == "gpu")
            && named(api, "resourceclaimtemplates", "gpu").is_some();
        !needs_one || owned(api, pod, "resourceclaims").next().is_some()
    }),
    ("ResourceClaim", "is reserved only for pods that exist", &["write resourceclaims/status"], |api, claim| {
        reserved(claim).all(|uid| api.find_uid(uid).is_some())
    }),
    ("DeviceTaintRule", "evicts the pods of its devices", &["write pods/status", "delete pods"], |api, rule| {
        let mut pods = all(api, "resourceclaims").flat_map(reserved).filter_map(|uid| api.find_uid(uid));
        rule["spec"]["taint"]["effect"] != "NoExecute" || !pods.any(|(_, pod)| is_active(&pod.value))
    }),
];

/// Returns the first rule that is broken, of those whose writes are allowed.
pub(crate) fn check(api: &Api, has_faults: bool) -> Result<(), String> {
    let is_allowed = |write: &&str| if *write == "*" { !has_faults } else { !api.refused.contains(*write) };
    for (target, stored) in &api.objects {
        let object = &*stored.value;
        let rules = [WORKLOADS, JOBS, VOLUMES, SERVICES, NODES, HOUSEKEEPING].into_iter().flatten();
        for (_, text, needs, holds) in rules.filter(|rule| rule.0 == object.kind()) {
            if needs.iter().all(is_allowed) && !holds(api, object) {
                return Err(format!("it is not true that {} {} {text}: {object}", object.kind(), object.name()));
            }
        }

        let is_garbage = owners(object).any(|uid| api.find_uid(uid).is_none());
        let is_missed = is_garbage && !object.is_deleting() && is_allowed(&&*format!("delete {}", target.gvr.resource));
        let is_in_use = ["kubernetes.io/pv-protection", "kubernetes.io/pvc-protection"]
            .iter()
            .any(|name| has_finalizer(object, name));
        // A failed pod holds the failure count of its index until it is replaced.
        let is_kept = has_finalizer(object, TRACKING)
            && owners(object).filter_map(|uid| api.find_uid(uid)).any(|(_, job)| job.value["spec"]["suspend"] == true);
        if is_missed || object.is_deleting() && !has_faults && !is_in_use && !is_kept {
            return Err(format!("{target} has not been deleted: {object}"));
        }
    }
    Ok(())
}

fn counts_its_pods(api: &Api, set: &Value) -> bool {
    number(&set["status"]["replicas"]) == active(api, set).count()
}

fn has_no_surplus(api: &Api, set: &Value) -> bool {
    set.is_deleting() || active(api, set).count() <= number(&set["spec"]["replicas"])
}

fn lacks_no_pod(api: &Api, set: &Value) -> bool {
    set.is_deleting() || active(api, set).count() >= number(&set["spec"]["replicas"])
}

/// It has exactly its pods, and they are ready and current.
fn has_rolled_out(api: &Api, workload: &Value) -> bool {
    let pods = all(api, "pods")
        .filter(|pod| pod["metadata"]["labels"]["app"] == workload.name() && owners(pod).next().is_some());
    let pods: Vec<&Value> = pods.collect();
    pods.len() == number(&workload["spec"]["replicas"])
        && pods.iter().all(|pod| is_true(pod, "Ready") && is_current(workload, pod))
}

fn all<'a>(api: &'a Api, resource: &'a str) -> impl Iterator<Item = &'a Value> {
    list_values(&api.objects, resource)
}

fn named<'a>(api: &'a Api, resource: &'a str, name: &str) -> Option<&'a Value> {
    all(api, resource).find(|object| object.name() == name)
}

fn owners(object: &Value) -> impl Iterator<Item = &str> {
    object["metadata"]["ownerReferences"].items().iter().map(|owner| owner.str_at(&["uid"]))
}

fn is_owned(object: &Value, owner: &Value) -> bool {
    owners(object).any(|uid| uid == owner.uid())
}

fn owned<'a>(api: &'a Api, owner: &'a Value, resource: &'a str) -> impl Iterator<Item = &'a Value> {
    all(api, resource).filter(move |object| is_owned(object, owner))
}

fn active<'a>(api: &'a Api, owner: &'a Value) -> impl Iterator<Item = &'a Value> {
    owned(api, owner, "pods").filter(|pod| is_active(pod))
}

fn is_active(pod: &Value) -> bool {
    !pod.is_deleting() && matches!(phase(pod), "Pending" | "Running")
}

fn is_current(workload: &Value, pod: &Value) -> bool {
    pod["spec"]["containers"][0]["image"] == workload["spec"]["template"]["spec"]["containers"][0]["image"]
}

fn is_selected(node: &Value) -> bool {
    node["metadata"]["labels"]["pool"] == "a"
}

fn node_of<'a>(api: &'a Api, pod: &Value) -> Option<&'a Value> {
    named(api, "nodes", pod["spec"]["nodeName"].as_str()?)
}

fn uses(pod: &Value, claim: &str) -> bool {
    pod["spec"]["volumes"].items().iter().any(|volume| {
        volume["persistentVolumeClaim"]["claimName"] == claim
            || !volume["ephemeral"].is_null() && format!("{}-{}", pod.name(), volume.str_at(&["name"])) == claim
    })
}

/// Returns whether `capacity` meets the PVC's request. All sizes have one digit and one unit.
fn fits(offer: &Value, claim: &Value) -> bool {
    offer.str_at(&["capacity", "storage"]) >= claim.str_at(&["spec", "resources", "requests", "storage"])
}

fn reserved(claim: &Value) -> impl Iterator<Item = &str> {
    claim["status"]["reservedFor"].items().iter().map(|pod| pod.str_at(&["uid"]))
}

/// Returns the addresses of an application's ready pods.
fn ready<'a>(api: &'a Api, app: &str) -> BTreeSet<&'a str> {
    let pods = all(api, "pods")
        .filter(|pod| pod["metadata"]["labels"]["app"] == app && is_true(pod, "Ready") && is_active(pod));
    pods.map(|pod| pod.str_at(&["status", "podIP"])).collect()
}

/// Returns the ready addresses in a Service's Endpoints.
fn listed<'a>(api: &'a Api, service: &Value) -> BTreeSet<&'a str> {
    let subsets =
        named(api, "endpoints", service.name()).into_iter().flat_map(|endpoints| endpoints["subsets"].items());
    subsets.flat_map(|subset| subset["addresses"].items()).map(|address| address.str_at(&["ip"])).collect()
}

fn backends<'a>(api: &'a Api, service: &Value) -> BTreeSet<&'a str> {
    if service["spec"]["selector"].is_null() { listed(api, service) } else { ready(api, service.name()) }
}

/// Returns the ready addresses in a Service's slices.
fn sliced<'a>(api: &'a Api, service: &Value) -> BTreeSet<&'a str> {
    let slices = all(api, "endpointslices").filter(|slice| {
        slice["metadata"]["labels"]["kubernetes.io/service-name"] == service.name() && !slice.is_deleting()
    });
    let endpoints =
        slices.flat_map(|slice| slice["endpoints"].items()).filter(|endpoint| endpoint["conditions"]["ready"] == true);
    endpoints.filter_map(|endpoint| endpoint["addresses"][0].as_str()).collect()
}

fn number(value: &Value) -> usize {
    value.as_u64().unwrap_or_default() as usize
}

fn phase(object: &Value) -> &str {
    object.str_at(&["status", "phase"])
}

fn is_token_of(secret: &Value, account_uid: &str) -> bool {
    secret["metadata"]["annotations"]["kubernetes.io/service-account.uid"].as_str().is_none_or(|uid| uid == account_uid)
}

fn is_true(object: &Value, condition: &str) -> bool {
    object["status"]["conditions"].items().iter().any(|own| own["type"] == condition && own["status"] == "True")
}

fn has_ended(job: &Value) -> bool {
    is_true(job, "Complete") || is_true(job, "Failed")
}

fn has_finalizer(object: &Value, name: &str) -> bool {
    object["metadata"]["finalizers"].items().iter().any(|finalizer| *finalizer == name)
}
