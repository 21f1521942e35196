//! Explains Services, PVCs, autoscalers, nodes, deletions that do not finish, and any other kind.

use anyhow::Result;
use coracle_api_meta::{ObjectExt as _, Value};
use coracle_client::ListParams;

use super::super::counted;
use super::{Finding, Reader, arguments, condition, message, typed};
use coracle_kubectl::items;
use coracle_kubectl::selector;

pub(super) async fn service(reader: &Reader<'_>, service: &Value) -> Result<Finding> {
    let (spec, namespace) = (&service["spec"], service.namespace());
    if spec["type"] == "ExternalName" {
        return Ok(Finding::healthy(format!("is an alias of {}", spec.str_at(&["externalName"]))));
    }
    let own = ListParams::default().labels(&format!("kubernetes.io/service-name={}", service.name()));
    let slices = reader.list("endpointslices", namespace, own).await?;
    let usable = slices.iter().filter(|slice| !items(&slice["ports"]).is_empty() || items(&spec["ports"]).is_empty());
    let ready = usable
        .flat_map(|slice| items(&slice["endpoints"]))
        .filter(|endpoint| endpoint["conditions"]["ready"] != false)
        .count();
    if ready > 0 && spec["type"] == "LoadBalancer" && items(&service["status"]["loadBalancer"]["ingress"]).is_empty() {
        return Ok(Finding::problem("has no external address").details(reader.warnings(service).await));
    }
    if ready > 0 {
        return Ok(Finding::healthy(format!("has {}", counted(ready, "ready endpoint"))));
    }
    let Some(labels) = selector(service) else {
        return Ok(Finding::problem("has no endpoints and no selector")
            .remedy("add `spec.selector`, or create an EndpointSlice for it"));
    };
    let pods = reader.list("pods", namespace, ListParams::default().labels(&labels)).await?;
    let Some(pod) = pods.iter().max_by_key(|pod| condition(pod, "Ready", "True").is_some()) else {
        let others = reader.list("pods", namespace, ListParams::default()).await?;
        let finding =
            Finding::problem(format!("has no endpoints: no pod in namespace {namespace} has the labels {labels}"));
        return Ok(finding.remedy(
            nearest_labels(&spec["selector"], &others)
                .unwrap_or_else(|| "create the pods, or correct the selector".to_owned()),
        ));
    };
    let declares = |name: &str| {
        items(&pod["spec"]["containers"]).iter().flat_map(|it| items(&it["ports"])).any(|port| port["name"] == name)
    };
    Ok(match items(&spec["ports"]).iter().filter_map(|port| port["targetPort"].as_str()).find(|name| !declares(name)) {
        Some(name) => Finding::problem(format!("has no endpoints: its pods have no port named {name:?}"))
            .remedy("give the container's port that name, or set `targetPort` to its number"),
        None => Finding::problem(format!("has no ready endpoints among {}", counted(pods.len(), "pod")))
            .because(Some(pod.clone())),
    })
}

/// Suggests the selector of the pod whose labels are most like the one given.
fn nearest_labels(selector: &Value, pods: &[Value]) -> Option<String> {
    let wanted = selector.as_object()?;
    let label = |pod: &Value, key: &str| pod["metadata"]["labels"][key].as_str().map(str::to_owned);
    let likeness = |pod: &&Value| -> usize {
        let common = |a: &str, b: &str| 1 + a.chars().zip(b.chars()).take_while(|(a, b)| a == b).count();
        wanted.iter().filter_map(|(key, value)| Some(common(&label(pod, key)?, value.as_str()?))).sum()
    };
    let pod = pods.iter().filter(|pod| likeness(pod) > 0).max_by_key(likeness)?;
    let labels: Vec<String> = wanted.keys().filter_map(|key| Some(format!("{key}={}", label(pod, key)?))).collect();
    Some(format!("the selector {} would match pod/{}", labels.join(","), pod.name()))
}

async fn users(reader: &Reader<'_>, claim: &Value) -> Result<Vec<Value>> {
    let mut pods = reader.list("pods", claim.namespace(), ListParams::default()).await?;
    pods.retain(|pod| {
        items(&pod["spec"]["volumes"]).iter().any(|volume| volume["persistentVolumeClaim"]["claimName"] == claim.name())
    });
    Ok(pods)
}

pub(super) async fn claim(reader: &Reader<'_>, claim: &Value) -> Result<Finding> {
    let (class_name, volume) = (claim.str_at(&["spec", "storageClassName"]), claim.str_at(&["spec", "volumeName"]));
    match claim.str_at(&["status", "phase"]) {
        "Bound" => return Ok(Finding::healthy(format!("is bound to the PV {volume}"))),
        "Lost" => {
            return Ok(
                Finding::problem(format!("has lost its PV {volume}")).remedy("create the PV again, or replace the PVC")
            );
        }
        _ => {}
    }
    let unbound = |text: String| Finding::problem(format!("is not bound: {text}"));
    let warnings = reader.warnings(claim).await;
    if !volume.is_empty() {
        return Ok(
            unbound(format!("the PV {volume} that it names is missing, taken or does not match")).details(warnings)
        );
    }
    let classes = reader.list("storageclasses", "", ListParams::default()).await?;
    let Some(class) = classes.iter().find(|class| class.name() == class_name) else {
        let names: Vec<&str> = classes.iter().map(|class| class.name()).collect();
        let remedy = match names.is_empty() {
            true => "create a StorageClass, or a PV that matches".to_owned(),
            false => format!(
                "create it again with an existing StorageClass ({}), or create a PV that matches",
                names.join(", ")
            ),
        };
        let missing = if class_name.is_empty() {
            "it has no StorageClass".to_owned()
        } else {
            format!("there is no StorageClass {class_name}")
        };
        return Ok(unbound(format!("{missing}, and no PV matches")).remedy(remedy));
    };
    let has_node = claim["metadata"]["annotations"].get("volume.kubernetes.io/selected-node").is_some();
    if class["volumeBindingMode"] == "WaitForFirstConsumer" && !has_node {
        return Ok(match users(reader, claim).await?.pop() {
            Some(pod) => unbound("it waits until a pod that uses it is scheduled".to_owned()).because(Some(pod)),
            None => unbound("its StorageClass waits for a pod, and none uses it".to_owned())
                .remedy("create a pod that mounts it"),
        });
    }
    let provisioner = class.str_at(&["provisioner"]);
    Ok(unbound(format!("the provisioner {provisioner} has not made a volume"))
        .details(warnings)
        .remedy(format!("check that {provisioner} is installed and running")))
}

pub(super) fn autoscaler(scaler: &Value) -> Finding {
    let (spec, status) = (&scaler["spec"], &scaler["status"]);
    if let Some(failed) = condition(scaler, "AbleToScale", "False") {
        return Finding::problem("cannot scale its target")
            .details([message(failed)])
            .remedy("correct `scaleTargetRef`, or create that workload");
    }
    if let Some(failed) = condition(scaler, "ScalingActive", "False") {
        let remedy = match message(failed) {
            _ if failed["reason"] == "ScalingDisabled" => "scale the workload to at least 1",
            text if text.contains("missing request") => {
                "give each container a request for that resource, since utilization is a share of it"
            }
            _ => "check that the pods are ready and that the metric is served (`kubectl top pods`)",
        };
        return Finding::problem("does not scale").details([message(failed)]).remedy(remedy);
    }
    if condition(scaler, "ScalingLimited", "True").is_some_and(|limit| limit["reason"] == "TooManyReplicas") {
        return Finding::problem(format!("is at its maximum of {} replicas", spec["maxReplicas"]))
            .remedy("raise `maxReplicas`");
    }
    let details = items(&status["conditions"]).iter().map(message);
    match condition(scaler, "ScalingActive", "True") {
        Some(_) => Finding::healthy(format!("wants {} replicas", status["desiredReplicas"])).details(details),
        None => Finding::problem("has not been evaluated yet"),
    }
}

pub(super) fn node(node: &Value) -> Finding {
    if condition(node, "Ready", "True").is_none() {
        let said = ["False", "Unknown"].iter().find_map(|status| condition(node, "Ready", status)).map(message);
        return Finding::problem("is not ready")
            .details(said)
            .remedy("check that the machine is up, reaches the API server and runs Coracle");
    }
    let troubles: Vec<&Value> = items(&node["status"]["conditions"])
        .iter()
        .filter(|it| it["type"] != "Ready" && it["status"] == "True")
        .collect();
    match troubles.first() {
        Some(first) => {
            Finding::problem(format!("has {}", first.str_at(&["type"]))).details(troubles.into_iter().map(message))
        }
        None if node["spec"]["unschedulable"] == true => {
            Finding::problem("is cordoned").remedy(format!("kubectl uncordon {}", node.name()))
        }
        None => Finding::healthy("is ready"),
    }
}

pub(super) async fn namespace(reader: &Reader<'_>, namespace: &Value) -> Result<Finding> {
    let reported = items(&namespace["status"]["conditions"]).iter().filter(|condition| condition["status"] == "True");
    let finding = Finding::problem("stays Terminating").details(reported.map(message));
    if condition(namespace, "NamespaceDeletionDiscoveryFailure", "True").is_some() {
        return Ok(finding.remedy("repair or delete the APIService that is not available (`kubectl get apiservices`)"));
    }
    for resource in reader.discovery.preferred() {
        if !resource.namespaced || !resource.verbs.iter().any(|verb| verb == "delete") {
            continue;
        }
        // A resource that this user may not list is passed over.
        let objects =
            resource.api(reader.client, namespace.name()).list(&ListParams::default()).await.unwrap_or_default();
        if let Some(stuck) = objects.into_iter().find(|object| object["metadata"].get("deletionTimestamp").is_some()) {
            return Ok(finding.because(Some(typed(resource, stuck))));
        }
    }
    Ok(finding)
}

pub(super) async fn deletion(reader: &Reader<'_>, object: &Value) -> Result<Finding> {
    let finalizers: Vec<&str> = items(&object["metadata"]["finalizers"]).iter().filter_map(Value::as_str).collect();
    if finalizers.contains(&"kubernetes.io/pvc-protection")
        && let Some(pod) = users(reader, object).await?.pop()
    {
        return Ok(Finding::problem(format!("is being deleted, but pod/{} uses it", pod.name()))
            .remedy(format!("kubectl delete {}", arguments(&pod))));
    }
    if finalizers.is_empty() {
        let node = object["spec"]["nodeName"].as_str();
        let node = if let Some(node) = node { reader.get("nodes", "", node).await? } else { None };
        let broken = node.filter(|node| condition(node, "Ready", "True").is_none());
        return Ok(Finding::problem(format!("is stopping, with time until {}", object.meta_str("deletionTimestamp")))
            .because(broken));
    }
    Ok(Finding::problem(format!("is being deleted, and waits for the finalizer {}", finalizers.join(", ")))
        .remedy("start the controller that owns this finalizer")
        .remedy(format!(
            "or skip its clean-up: kubectl patch {} --type=merge -p '{{\"metadata\":{{\"finalizers\":null}}}}'",
            arguments(object)
        )))
}

pub(super) async fn any(reader: &Reader<'_>, object: &Value) -> Finding {
    let failed =
        ["Ready", "Available", "Established", "Accepted"].iter().find_map(|kind| condition(object, kind, "False"));
    let warnings = reader.warnings(object).await;
    match failed {
        Some(failed) => Finding::problem(format!("is not {}", failed.str_at(&["type"])))
            .details([message(failed)])
            .details(warnings),
        None if warnings.is_empty() => Finding::healthy("has no failed condition and no warning"),
        None => Finding::problem("has warnings").details(warnings),
    }
}
