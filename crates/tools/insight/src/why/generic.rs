//! Examines nodes, namespaces, objects that are missing or being deleted, and any kind without rules of its own.

use coracle_api_meta::{ObjectExt as _, Value};
use coracle_api_types::catalogue;
use coracle_plan_routes::class;
use coracle_well_known::names;

use super::exam::{Exam, Fault, RECENT_SECONDS, Reach};
use super::facts::View;
use super::fields::{arguments, condition, is_ready, keys, listed, message, texts};
use super::similar::nearest;
use super::{Subject, certificate, secrets, storage, survey};
use crate::counted;

/// Conditions that must be true, and those that must not.
const GOOD: &[&str] =
    &["Ready", "Available", "Established", "Accepted", "Programmed", "Synced", "Healthy", "Reconciled"];
const BAD: &[&str] = &["Failed", "Degraded", "Stalled", "Denied", "Error"];

/// Explains an object that another one names, with the names that may have been meant.
pub fn missing(view: &View<'_>, subject: &Subject) -> Fault {
    if subject.resource.is_empty() {
        let remedy = match subject.object.contains(".gateway.networking.k8s.io/") {
            true => "install all CRDs of the Gateway API",
            false => "correct the kind and its API group, or install its CRD",
        };
        return Fault::new("is of a kind that the cluster does not have").remedy(remedy);
    }
    let all = view.names(&subject.resource, &subject.namespace);
    let name = subject.name.as_str();
    let elsewhere: Vec<&str> = all.iter().filter(|it| it.name() == name).map(|it| it.namespace()).collect();
    let neighbors = || all.iter().filter(|it| it.namespace() == subject.namespace).map(|it| it.name());
    let fault = Fault::new("does not exist");
    match nearest(name, neighbors()) {
        _ if subject.object == "ingressclass/nginx" && neighbors().any(|it| it == class::NAME) => fault
            .details([
                "The built-in controller reads ingress-nginx's annotations, so one IngressClass is enough.".to_owned()
            ])
            // Older versions of kubectl take all input that begins with a brace for JSON.
            .remedy(format!(
                concat!(
                    r#"echo '{{"apiVersion": "networking.k8s.io/v1", "kind": "IngressClass", "#,
                    r#""metadata": {{"name": "nginx"}}, "spec": {{"controller": "{}"}}}}' | kubectl apply -f -"#
                ),
                class::CONTROLLER
            ))
            .remedy(format!("or use an existing class: {}", listed(neighbors()))),
        Some(other) => fault
            .details([format!("There is one named {other}.")])
            .remedy(format!("write {other} instead of {name}, or create {name}")),
        None if !elsewhere.is_empty() => fault
            .details([format!("One of that name is in namespace {}.", listed(elsewhere))])
            .remedy(format!("create {} in namespace {}", subject.object, subject.namespace)),
        None if subject.resource.contains("classes.") && !all.is_empty() => {
            fault.remedy(format!("install what provides {name}, or use an existing class: {}", listed(neighbors())))
        }
        None => fault.remedy(format!("create {}, or correct the name", subject.object)),
    }
}

pub fn node(exam: &mut Exam<'_>) {
    let node = exam.object;
    exam.state("is ready");
    exam.checked("its conditions, and that it accepts pods");
    if !is_ready(node) {
        let is_silent = condition(node, "Ready", "False").is_none();
        let said = ["False", "Unknown"].iter().find_map(|status| condition(node, "Ready", status)).map(message);
        let remedy = is_silent.then_some("check that the machine is up, reaches the API server and runs its kubelet");
        return exam.fault(Fault::new("is not ready").details(said).remedies(remedy));
    }
    let is_trouble = |it: &&Value| it["status"] == "True" && !["Ready", "EtcdIsVoter"].contains(&it.str_at(&["type"]));
    for trouble in node["status"]["conditions"].items().iter().filter(is_trouble) {
        let mut fault = Fault::new(format!("has {}", trouble.str_at(&["type"]))).details([message(trouble)]);
        if trouble["type"] == "DiskPressure"
            && let Some(problem) = super::helpers::low_disk(exam.view, node)
        {
            fault = fault.details([problem.cause.clone()]).remedy(&problem.remedy);
        }
        exam.fault(fault);
    }
    super::helpers::check_node(exam);
    if let Some(time) = node["metadata"]["annotations"][names::DEPARTED_NODE].as_str() {
        let fault = Fault::new("is cordoned, and gets no Secrets or service account tokens")
            .details([format!("It was deleted at {time}, and has registered again with its old certificate.")]);
        exam.fault(fault.remedy(format!("if you trust the machine: kubectl uncordon {}", node.name())));
    } else if node["spec"]["unschedulable"] == true {
        exam.fault(Fault::new("is cordoned").remedy(format!("kubectl uncordon {}", node.name())).deliberate());
    }
    exam.warnings(RECENT_SECONDS).into_iter().for_each(|warning| exam.note(format!("has the warning {warning}")));
}

pub fn namespace(exam: &mut Exam<'_>) {
    let namespace = exam.object;
    let view = exam.view;
    if !namespace.is_deleting() {
        let members = survey::members(view, namespace.name());
        exam.state(format!("is active, with no fault in {}", counted(members.subjects.len(), "object")));
        exam.result.gaps.extend(members.gaps);
        let faults =
            members.subjects.into_iter().map(|it| Fault::new("has an object in trouble").if_broken(it, Reach::Object));
        return exam.result.faults.extend(faults);
    }
    let reported = namespace["status"]["conditions"].items().iter().filter(|condition| condition["status"] == "True");
    let fault = Fault::new("stays Terminating").details(reported.map(message));
    if condition(namespace, "NamespaceDeletionDiscoveryFailure", "True").is_some() {
        return exam
            .fault(fault.remedy("repair or delete the APIService that is not available (`kubectl get apiservices`)"));
    }
    let resources = view.discovery.preferred().into_iter();
    let resources = resources.filter(|it| it.namespaced && it.verbs.iter().any(|verb| verb == "delete"));
    let lists: Vec<&[Value]> =
        resources.map(|it| view.peek(&Subject::new(it, "", "").resource, namespace.name())).collect();
    let stuck = lists
        .into_iter()
        .flatten()
        .filter(|it| it.is_deleting())
        .max_by_key(|it| it["metadata"].get("finalizers").is_some());
    exam.fault(Fault { cause: stuck.map(|object| (view.subject_of(object), Reach::Object)), ..fault });
}

pub fn deletion(exam: &mut Exam<'_>) {
    let object = exam.object;
    let view = exam.view;
    let finalizers: Vec<&str> = texts(&object["metadata"]["finalizers"]).collect();
    let has = |finalizer: &str| finalizers.contains(&finalizer);
    let node = exam.neighbor("nodes", object.str_at(&["spec", "nodeName"]));
    let is_stranded = !node.name.is_empty() && view.get(&node).is_ok_and(|node| !node.is_some_and(is_ready));
    let fault =
        if let Some(pod) = has("kubernetes.io/pvc-protection").then(|| storage::users(view, object).pop()).flatten() {
            Fault::new(format!("is being deleted, but pod/{} uses it", pod.name()))
                .remedy(format!("kubectl delete {}", arguments(pod)))
        } else if let Some(claim) = object["spec"].get("claimRef").filter(|_| has("kubernetes.io/pv-protection")) {
            let namespace = claim.str_at(&["namespace"]);
            let name = claim.str_at(&["name"]);
            Fault::new(format!("is being deleted, but is bound to the PVC {namespace}/{name}"))
                .remedy(format!("kubectl delete pvc/{name} -n {namespace}"))
        } else if is_stranded {
            Fault::new("cannot stop, since its node does not answer").because(node)
        } else if finalizers.is_empty() || view.age(&object["metadata"]["deletionTimestamp"]) < Some(0) {
            Fault::new(format!("is stopping, with time until {}", object.meta_str("deletionTimestamp")))
        } else {
            let patch = r#"--type=merge -p '{"metadata":{"finalizers":null}}'"#;
            Fault::new(format!("is being deleted, and waits for the finalizer {}", finalizers.join(", ")))
                .remedy("start the controller that owns this finalizer")
                .remedy(format!("or skip its clean-up: kubectl patch {} {patch}", arguments(object)))
        };
    exam.fault(fault);
}

/// Examines a ConfigMap or a Secret.
pub fn data(exam: &mut Exam<'_>) {
    let object = exam.object;
    exam.state(format!("has {}", counted(keys(&object["data"]).chain(keys(&object["binaryData"])).count(), "key")));
    if object["type"] == "kubernetes.io/tls" {
        exam.checked("its certificate is valid now and matches its key");
        exam.result.faults.extend(certificate::check(object, exam.view.now()).map(|fault| fault.reach(Reach::Object)));
    }
    for key in secrets::keys_not_encoded(object) {
        exam.note(format!("has a value in key {key} that seems not to be base64: {}", secrets::STRING_DATA_REMEDY));
    }
    for key in secrets::keys_with_newline(object) {
        exam.note(format!("has a value that ends with a newline in key {key}, as from `echo` without `-n`"));
    }
}

pub fn any(exam: &mut Exam<'_>) {
    let object = exam.object;
    let status = &exam.object["status"];
    exam.state("has no failed condition and no recent warning");
    exam.checked("its conditions and events, since `why` has no rules for this kind");
    let mut warnings = exam.warnings(RECENT_SECONDS);
    let service = object["spec"].get("service").filter(|it| object.kind() == "APIService" && !it.is_null());
    let fault = match failed_condition(&status["conditions"]) {
        Some(fault) => Some(fault),
        None if BAD.contains(&status.str_at(&["phase"])) || status["phase"] == "Pending" => {
            Some(Fault::new(format!("is in the phase {}", status.str_at(&["phase"]))).details([message(status)]))
        }
        None if object.kind() == "CertificateSigningRequest" && status.get("certificate").is_none() => {
            Some(match condition(object, "Approved", "True") {
                Some(_) => Fault::new(format!("waits for the signer {}", object.str_at(&["spec", "signerName"]))),
                None => {
                    Fault::new("waits for approval").remedy(format!("kubectl certificate approve {}", object.name()))
                }
            })
        }
        None if status["observedGeneration"]
            .as_i64()
            .is_some_and(|it| Some(it) < object["metadata"]["generation"].as_i64()) =>
        {
            Some(Fault::new("has a change that its controller has not seen yet"))
        }
        None => (!warnings.is_empty() && !is_ready(object)).then(|| Fault::new("has warnings")),
    };
    let service = service.map(|it| exam.view.subject("services", it.str_at(&["namespace"]), it.str_at(&["name"])));
    // Controllers often repeat a condition's message as an Event.
    warnings.retain(|warning| fault.as_ref().is_none_or(|fault| !fault.details.contains(warning)));
    let cause = service.map(|service| (service, Reach::Traffic));
    exam.result.faults.extend(fault.map(|fault| Fault { cause, ..fault.details(warnings) }));
    let resource = object.gvk().and_then(|gvk| exam.view.discovery.find_kind(&gvk));
    if resource.is_some_and(|it| catalogue::CATALOGUE.iter().all(|row| it.gvr.group != row.group)) {
        super::operator::follow(exam);
        exam.checked("the workloads and pods that it owns");
    }

    let is_custom =
        resource.is_some_and(|it| it.gvr.group.contains('.') && it.subresources.iter().any(|it| it == "status"));
    if is_custom && status.is_null() {
        exam.unknown(format!("{}: no controller has written its status", exam.view.subject_of(object).object));
    }
}

/// Returns the first of some conditions that reports trouble.
pub fn failed_condition(conditions: &Value) -> Option<Fault> {
    conditions.items().iter().find_map(|condition| {
        let kind = condition.str_at(&["type"]);
        let is_true = condition["status"] == "True";
        let summary = match is_true {
            false if GOOD.contains(&kind) => format!("is not {kind}"),
            false if kind == "ResolvedRefs" => "has a reference that cannot be resolved".to_owned(),
            true if BAD.contains(&kind) || kind == "Conflicted" => format!("is {kind}"),
            _ => return None,
        };
        let said = [condition.str_at(&["reason"]), condition.str_at(&["message"])];
        Some(Fault::new(summary).details([said.join(": ").trim_matches([':', ' ']).to_owned()]))
    })
}
