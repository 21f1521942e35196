//! Examines PVCs and PVs.

use coracle_api_meta::{ObjectExt as _, Quantity, Value};

use super::exam::{Exam, Fault, Reach, unlisted};
use super::facts::View;
use super::fields::{has_ended, listed, message, selector, texts};

const VOLUMES_SHOWN_MAX: usize = 3;

/// Returns the pods that mount a PVC.
pub fn users<'a>(view: &View<'a>, claim: &Value) -> Vec<&'a Value> {
    let mounts = |pod: &Value, volume: &Value| match volume.get("ephemeral") {
        Some(_) => claim.name() == format!("{}-{}", pod.name(), volume.str_at(&["name"])),
        None => volume["persistentVolumeClaim"]["claimName"] == claim.name(),
    };
    let pods = view.peek("pods", claim.namespace()).iter();
    pods.filter(|pod| pod["spec"]["volumes"].items().iter().any(|volume| mounts(pod, volume))).collect()
}

/// Returns whether the scheduler has chosen the node of a PVC's volume.
pub fn has_node(claim: &Value) -> bool {
    claim["metadata"]["annotations"].get("volume.kubernetes.io/selected-node").is_some()
}

pub fn claim(exam: &mut Exam<'_>) {
    let claim = exam.object;
    let volume = exam.object.str_at(&["spec", "volumeName"]);
    match claim.str_at(&["status", "phase"]) {
        "Bound" => {
            exam.state(format!("is bound to the PV {volume}"));
            exam.checked("it is bound, and as large as requested");
            if let Some((cause, remedy)) = missed_volume(exam) {
                exam.note(format!("{cause}: {remedy}"));
            }
            let wanted = &claim["spec"]["resources"]["requests"];
            let has = &claim["status"]["capacity"];
            if bytes(wanted) > bytes(has) {
                let summary =
                    format!("has {} of the {} that it requests", has.str_at(&["storage"]), wanted.str_at(&["storage"]));
                let details = claim["status"]["conditions"].items().iter().map(message).chain(exam.warnings(i64::MAX));
                exam.fault(Fault::new(summary).details(details).reach(Reach::Object));
            }
        }
        "Lost" => exam
            .fault(Fault::new(format!("has lost its PV {volume}")).remedy("create the PV again, or replace the PVC")),
        _ => {
            exam.state("is not bound yet");
            let mut fault = unbound(exam);
            if let Some((cause, remedy)) = missed_volume(exam) {
                // The PV itself is in order.
                fault.cause.take_if(|(subject, _)| subject.resource == "persistentvolumes");
                fault.details.push(format!("It {cause}."));
                fault.remedies.insert(0, remedy);
            }
            exam.fault(fault);
        }
    }
}

/// Finds a free PV that the PVC would get but for the default StorageClass. Returns that cause and its remedy.
fn missed_volume(exam: &Exam<'_>) -> Option<(String, String)> {
    let claim = exam.object;
    let class = exam.view.find("storageclasses.storage.k8s.io", "", claim.str_at(&["spec", "storageClassName"]))?;
    if class["metadata"]["annotations"]["storageclass.kubernetes.io/is-default-class"] != "true" {
        return None;
    }

    let named = if claim["status"]["phase"] == "Bound" { "" } else { claim.str_at(&["spec", "volumeName"]) };
    let volume = exam.view.peek("persistentvolumes", "").iter().find(|volume| {
        (named.is_empty() || volume.name() == named)
            && volume["status"]["phase"] == "Available"
            && volume["spec"]["storageClassName"] != class.name()
            && mismatches(claim, volume).len() == 1
    })?;

    let wanted = volume.str_at(&["spec", "storageClassName"]);
    let cause = format!("has the default StorageClass {}, so it does not get the PV {}", class.name(), volume.name());
    Some((cause, format!("to use that PV, create a PVC with `storageClassName: {wanted:?}`")))
}

fn unbound(exam: &mut Exam<'_>) -> Fault {
    let claim = exam.object;
    let view = exam.view;
    let warnings = exam.warnings(i64::MAX);
    let class_name = claim.str_at(&["spec", "storageClassName"]);
    let named = claim.str_at(&["spec", "volumeName"]);
    let unbound = |text: &str| Fault::new(format!("is not bound: {text}"));
    let mut volumes: Vec<(Vec<String>, &Value)> =
        view.peek("persistentvolumes", "").iter().map(|it| (mismatches(claim, it), it)).collect();
    volumes.retain(|(_, volume)| volume.name() == named || (named.is_empty() && volume["status"]["phase"] != "Bound"));
    volumes.sort_by_key(|(reasons, _)| reasons.len());
    let near = volumes.iter().take(VOLUMES_SHOWN_MAX).filter(|(reasons, _)| !reasons.is_empty());
    let near: Vec<String> =
        near.map(|(reasons, volume)| format!("PV {} {}", volume.name(), reasons.join(", and "))).collect();
    if !named.is_empty() {
        let fault = unbound(&format!("it cannot have the PV {named} that it names")).details(near).details(warnings);
        return fault.because(exam.neighbor("persistentvolumes", named));
    }
    let classes = match view.list("storageclasses.storage.k8s.io", "") {
        Ok(classes) => classes,
        Err(reason) => {
            exam.skipped(unlisted("storageclasses", "", reason));
            return match exam.events().pop() {
                Some(last) if last["reason"] == "WaitForFirstConsumer" => waits_for_pod(exam),
                last => Fault::new("is not bound").details(last.map(super::exam::event_line)),
            };
        }
    };
    let Some(class) = classes.iter().find(|class| class.name() == class_name) else {
        let missing = match class_name {
            "" => "it has no StorageClass".to_owned(),
            name => format!("there is no StorageClass {name}"),
        };
        let remedy = match listed(classes.iter().map(|class| class.name())) {
            _ if classes.is_empty() => "create a StorageClass, or a PV that matches".to_owned(),
            names => format!("create it again with an existing StorageClass ({names}), or create a PV that matches"),
        };
        return unbound(&format!("{missing}, and no PV matches")).details(near).remedy(remedy);
    };
    let provisioner = class.str_at(&["provisioner"]);
    if provisioner == "kubernetes.io/no-provisioner" && volumes.iter().all(|(reasons, _)| !reasons.is_empty()) {
        let fault = unbound(&format!("the StorageClass {class_name} makes no volumes, and no PV matches"));
        return fault.details(near).remedy("create a PV that matches");
    }
    if class["volumeBindingMode"] == "WaitForFirstConsumer" && !has_node(claim) && warnings.is_empty() {
        return waits_for_pod(exam);
    }
    let fault =
        unbound(&format!("the provisioner {provisioner} of the StorageClass {class_name} has not made a volume"));
    let silent = warnings.is_empty().then(|| format!("check that {provisioner} is installed and running"));
    let refuses_mode = warnings.iter().any(|warning| warning.contains("only support ReadWriteOnce"));
    let mode = refuses_mode.then_some("create it again with ReadWriteOnce, which the pods of one node can share");
    fault.details(warnings).remedies(silent).remedies(mode)
}

fn waits_for_pod(exam: &mut Exam<'_>) -> Fault {
    match users(exam.view, exam.object).into_iter().find(|pod| !has_ended(pod)) {
        Some(pod) if pod["spec"].get("nodeName").is_some() => {
            Fault::new(format!("is not bound: it waits for the scheduler, which pod/{} bypasses", pod.name()))
                .remedy("replace the pod's `nodeName` by a nodeSelector for kubernetes.io/hostname")
        }
        Some(pod) => {
            exam.unknown(format!("the volume of {}, which is not made yet", exam.object.name()));
            Fault::new("is not bound: it waits until a pod that uses it is scheduled")
                .if_broken(exam.view.subject_of(pod), Reach::Object)
        }
        None => Fault::new("is not bound: its StorageClass waits for a pod, and none uses it")
            .remedy("create a pod that mounts it")
            .deliberate(),
    }
}

/// Says why a PV cannot be bound to a PVC. Source: `pkg/controller/volume/persistentvolume/index.go`.
fn mismatches(claim: &Value, volume: &Value) -> Vec<String> {
    let wanted = &claim["spec"];
    let offered = &volume["spec"];
    let size = &wanted["resources"]["requests"];
    let holder = &offered["claimRef"];
    let is_other = holder["name"] != claim.name() || holder.get("uid").is_some_and(|uid| uid != claim.uid());
    let differs = |field: &str| {
        let own = offered.str_at(&[field]);
        let other = wanted.str_at(&[field]);
        (own != other).then(|| format!("has {field} {own:?}, not {other:?}"))
    };
    let modes = || texts(&offered["accessModes"]);
    let lacking = texts(&wanted["accessModes"]).find(|mode| !modes().any(|it| it == *mode));
    let labels = wanted.get("selector").map(selector).filter(|labels| !labels.matches(volume.labels()));
    let reasons = [
        (!holder.is_null() && is_other).then(|| match volume.str_at(&["status", "phase"]) {
            "Released" => "is Released: remove its `spec.claimRef` to use it again".to_owned(),
            _ => format!("belongs to the PVC {}/{}", holder.str_at(&["namespace"]), holder.str_at(&["name"])),
        }),
        (bytes(&offered["capacity"]) < bytes(size)).then(|| {
            format!("has {}, less than {}", offered.str_at(&["capacity", "storage"]), size.str_at(&["storage"]))
        }),
        lacking.map(|mode| format!("offers {}, not {mode}", listed(modes()))),
        differs("storageClassName"),
        differs("volumeMode"),
        labels.map(|labels| format!("lacks the labels {labels}")),
    ];
    reasons.into_iter().flatten().collect()
}

fn bytes(resources: &Value) -> i64 {
    Quantity::parse(resources.str_at(&["storage"])).map_or(0, |quantity| quantity.value())
}

pub fn volume(exam: &mut Exam<'_>) {
    let status = &exam.object["status"];
    let phase = exam.object.str_at(&["status", "phase"]);
    exam.state(format!("is {phase}"));
    exam.checked("its phase");
    let warnings = exam.warnings(i64::MAX);
    let fault = Fault::new(format!("is {phase}")).details([message(status)]).details(warnings);
    match phase {
        "Released" if exam.object["spec"]["persistentVolumeReclaimPolicy"] == "Retain" => {
            exam.fault(fault.remedy("its PVC is gone: remove `spec.claimRef` to bind it again").deliberate());
        }
        "Released" | "Failed" => exam.fault(fault),
        _ => {}
    }
}
