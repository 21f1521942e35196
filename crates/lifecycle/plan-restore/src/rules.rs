//! The rules that hold for every application.
//!
//! | Rule | In a running cluster | For all objects |
//! | --- | --- | --- |
//! | 1. No data is deleted because of a restore | `namespace::check` | `replace::check` |
//! | 2. Each object is restored, equal or named | `namespace::check` | `replace::check` |
//! | 3. No pod starts on older data beside a survivor | `volumes::replicas` | `replace::check` |
//! | 4. A pod is left to its controller, or stopped gracefully | The API's own deletion | `replace::pods`, `replace::check` |
//!
//! The checks look at what a plan would do, whichever part has decided that. They correct the plan and never refuse it,
//! so that one namespace cannot keep the others from being restored. This file has what they share.

use std::collections::{BTreeMap, BTreeSet};

use coracle_api_meta::object::ObjectExt as _;
use coracle_json::Value;

use crate::application::template_of;
use crate::item::{full_name, has_finished};
use crate::local_volume::claims_of;
use crate::{Applications, Item, Report};

pub(crate) const RECLAIM_POLICY: &str = "persistentVolumeReclaimPolicy";
/// Only the first message about an application names more survivors, so that the output grows in proportion.
const REPEATED_SURVIVORS_MAX: usize = 10;
pub(crate) const GUESS: &str = "That they belong to one application is a guess: only their image connects them.";
/// How many objects one line of the output names.
pub(crate) const NAMES_PER_LINE_MAX: usize = 10;
const TEMPLATE_HASH: &str = "pod-template-hash";

/// Returns whether the controller of an object may delete PVCs when the object's spec goes back. An operator needs no
/// owner reference for that, so it may be any PVC of the namespace.
pub(crate) fn may_delete_claims(item: &Item) -> bool {
    let policy = &item.value["spec"]["persistentVolumeClaimRetentionPolicy"];
    let mut volumes = template_of(&item.value)["spec"]["volumes"].items().iter();
    item.is_custom() || policy["whenScaled"] == "Delete" || volumes.any(|volume| !volume["ephemeral"].is_null())
}

/// Returns whether a PV loses its data with its PVC.
pub(crate) fn is_reclaimed(volume: &Value) -> bool {
    matches!(volume["spec"][RECLAIM_POLICY].as_str(), Some("Delete" | "Recycle"))
}

pub(crate) fn describe_retained(volume: &Value, reason: &str) -> String {
    let claim = full_name(&volume["spec"]["claimRef"]);
    format!("PersistentVolume {} of PVC {claim} gets the reclaim policy Retain, because {reason}", volume.name())
}

/// Names objects that are not as in the backup, grouped by namespace and reason.
pub(crate) fn name_all<'a>(items: impl IntoIterator<Item = (&'a Item, &'a str)>, report: &mut Report) {
    let mut groups = BTreeMap::<_, Vec<_>>::new();
    for (item, reason) in items {
        groups.entry((item.value.namespace(), reason)).or_default().push(item.full_label());
    }

    for ((_, reason), labels) in groups {
        name_labels(&labels, reason, report);
    }
}

/// Names objects that are not as in the backup for one reason.
pub(crate) fn name_labels(labels: &[String], reason: &str, report: &mut Report) {
    for line in labels.chunks(NAMES_PER_LINE_MAX) {
        report.note(format!("Not restored, because {reason}: {}", line.join(", ")));
    }
}

/// The applications that have data from after the backup. PVCs are named `NAMESPACE/NAME`.
#[derive(Default)]
pub(crate) struct Survivors {
    pub applications: Applications,
    /// Those PVCs, for each application, and for each part of one that only an image connects with the rest.
    newer: BTreeMap<String, Vec<String>>,
    /// The applications whose survivors a message has named.
    named: BTreeSet<String>,
    /// The names of the pods of each PVC, except those of Deployments.
    pods: BTreeMap<String, BTreeSet<String>>,
    /// The template hashes of the other pods of each PVC. Their names may change with the restore.
    hashes: BTreeMap<String, BTreeSet<String>>,
}

impl Survivors {
    /// `objects` are those of [`Applications::connect`].
    pub fn new(objects: &[&Value], surviving: &BTreeSet<String>) -> Self {
        let applications = Applications::connect(objects);
        let mut newer = BTreeMap::<_, Vec<_>>::new();
        for claim in surviving {
            let names = [applications.certain_owner(claim), applications.of_claim(claim)];
            for application in BTreeSet::from_iter(names.into_iter().flatten()) {
                newer.entry(application.to_owned()).or_default().push(claim.clone());
            }
        }

        let mut pods = BTreeMap::<_, BTreeSet<_>>::new();
        let mut hashes = BTreeMap::<_, BTreeSet<_>>::new();
        for pod in objects.iter().filter(|it| it.kind() == "Pod" && !has_finished(it)) {
            let hash = pod.str_at(&["metadata", "labels", TEMPLATE_HASH]);
            let is_replica =
                pod["metadata"]["ownerReferences"].items().iter().any(|owner| owner["kind"] == "ReplicaSet");
            for claim in claims_of(pod) {
                if is_replica && !hash.is_empty() {
                    hashes.entry(claim).or_default().insert(hash.to_owned());
                } else {
                    pods.entry(claim).or_default().insert(pod.name().to_owned());
                }
            }
        }
        Self { newer, named: BTreeSet::new(), applications, pods, hashes }
    }

    /// Returns the application of a PVC and its survivors, if it has any. Those that are certain hide those of a guess.
    pub fn beside(&self, claim: &str) -> Option<(&String, &Vec<String>)> {
        let names = [self.applications.certain_owner(claim), self.applications.of_claim(claim)];
        names.into_iter().flatten().find_map(|application| self.newer.get_key_value(application))
    }

    /// Returns whether only an image connects a PVC with its survivors.
    pub fn is_guess(&self, claim: &str) -> bool {
        self.applications.certain_owner(claim).is_none_or(|owner| !self.newer.contains_key(owner))
    }

    /// Names the survivors beside a PVC, and their application.
    pub fn describe(&mut self, claim: &str) -> Option<String> {
        let application = self.beside(claim)?.0.clone();
        let claims = &self.newer[&application];
        let is_first = self.named.insert(application.clone());
        Some(match &claims[..] {
            [only] => format!("PVC {only} of {application}"),
            all if is_first || all.len() <= REPEATED_SURVIVORS_MAX => {
                format!("the PVCs {} of {application}", all.join(", "))
            }
            all => format!("the {} PVCs of {application} that are named above", all.len()),
        })
    }

    /// Returns the user's choices, if a PVC must not get older data. `flags` select the restore that fills it.
    pub fn objection(&mut self, claim: &str, flags: &str) -> Option<String> {
        let survivors = self.describe(claim)?;
        let (namespace, name) = claim.split_once('/')?;
        let source = match &self.beside(claim)?.1[..] {
            [only] => only.split_once('/')?.1,
            _ => "REPLICA",
        };

        let pods = String::from_iter(self.pods.get(claim).into_iter().flatten().flat_map(|pod| [" pod/", pod]));
        let delete = format!("kubectl -n {namespace} delete --ignore-not-found pvc/{name}{pods}");
        let start_anew = match self.hashes.get(claim) {
            Some(hashes) => format!(
                "`{delete} --wait=false && kubectl -n {namespace} delete pods -l '{TEMPLATE_HASH} in ({})'`, \
                 and create the PVC again",
                Vec::from_iter(hashes.iter().map(String::as_str)).join(",")
            ),
            None => format!("`{delete}`"),
        };

        let cause = format!("PVC {claim} is left out, because {survivors} may have newer data.");
        let from_backup = format!("`coracle restore BACKUP {flags} --prefer-backup={claim}`");
        let from_replica = format!(
            "To continue with the data of a replica, copy its volume: \
             `coracle restore BACKUP {flags} --copy-volume={claim}={source}`. \
             If a replica has become the primary, this pod can start empty instead: {start_anew}. \
             That is wrong for a fixed primary, whose replicas would copy the empty volume."
        );
        Some(if self.is_guess(claim) {
            format!(
                "{cause} {GUESS} If they are not replicas, start on the backup's data: {from_backup}. {from_replica}"
            )
        } else {
            format!("{cause} {from_replica} Or start on the backup's data, which a replica may copy: {from_backup}")
        })
    }
}

#[cfg(test)]
mod tests {
    use coracle_json::json;

    use super::*;

    #[test]
    fn the_command_selects_the_pods_of_a_deployment_by_label() {
        let names = ["lost", "kept"];
        let claims = names.map(|name| {
            json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"namespace": "shop", "name": name, "uid": name}})
        });
        let volumes = Vec::from(names.map(|name| json!({"persistentVolumeClaim": {"claimName": name}})));
        let mut pod = json!({"apiVersion": "v1", "kind": "Pod", "spec": {"volumes": volumes}});
        pod["metadata"] = json!({"namespace": "shop", "name": "web-1-a", "uid": "a", "labels": {TEMPLATE_HASH: "1"}});
        pod.set_meta("ownerReferences", json!([{"kind": "ReplicaSet", "name": "web-1", "uid": "web-1"}]));

        let mut survivors = Survivors::new(&[&pod, &claims[0], &claims[1]], &["shop/kept".to_owned()].into());
        let message = survivors.objection("shop/lost", "--volumes").expect("a survivor");
        let command = "pvc/lost --wait=false && kubectl -n shop delete pods -l 'pod-template-hash in (1)'";
        assert!(message.contains(command), "{message}");
    }

    #[test]
    fn a_guess_is_called_one_and_offers_the_backup_first() {
        let pod = |name: &str, owner: &str| {
            let mut parts = crate::fixtures::replica(name, owner).map(|item| item.value);
            parts[0]["spec"]["containers"] = json!([{"image": "redis", "volumeMounts": [{"name": "data"}]}]);
            parts
        };
        let objects = [pod("a-0", "StatefulSet a"), pod("a-1", "StatefulSet a"), pod("b-0", "StatefulSet b")].concat();
        let objection = |surviving: &[&str]| {
            let surviving = surviving.iter().map(|name| format!("shop/{name}")).collect();
            let message = Survivors::new(&Vec::from_iter(&objects), &surviving).objection("shop/a-0", "--volumes");
            let message = message.expect("a survivor");
            (
                message.contains(GUESS),
                message.split('`').nth(1).expect("a command").replace("coracle restore BACKUP ", ""),
            )
        };

        assert_eq!(objection(&["b-0"]), (true, "--volumes --prefer-backup=shop/a-0".to_owned()));
        assert_eq!(objection(&["a-1", "b-0"]), (false, "--volumes --copy-volume=shop/a-0=a-1".to_owned()));
    }
}
