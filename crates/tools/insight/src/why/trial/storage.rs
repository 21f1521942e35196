//! Judges the default StorageClass. A dry run makes no volume, so the users' own PVCs are the evidence.

use coracle_api_meta::{ObjectExt as _, Value};
use coracle_problems::{Code, Problem};
use coracle_well_known::names::LOCAL_PATH_PROVISIONER;
use jiff::{SignedDuration, Timestamp};

use crate::why::fields::time;

const WAIT_MAX: SignedDuration = SignedDuration::from_secs(30);
/// The PV controller sets this once it is the provisioner's turn.
const ASKED_ANNOTATION: &str = "volume.kubernetes.io/storage-provisioner";
const NO_PROVISIONER: &str = "kubernetes.io/no-provisioner";

/// Returns the warning for a PVC that has got the StorageClass `name`, which is not among `classes`.
pub(super) fn missing_class(name: &str, classes: &[Value]) -> Option<Problem> {
    if !name.is_empty() {
        return Some(Code::DefaultStorageFailing.because(format!("a new PVC gets the missing StorageClass {name}")));
    }

    // A cluster without StorageClasses may be meant to have none.
    let example = classes.first()?.name();
    let problem = Code::DefaultStorageFailing.because("no StorageClass is the default, so a PVC has to name one");
    let annotation = "storageclass.kubernetes.io/is-default-class=true";
    Some(problem.with_remedy(format!("choose one, as with `kubectl annotate --overwrite sc/{example} {annotation}`")))
}

/// Returns whether the scheduler chooses where a new volume of the class is made.
pub(super) fn is_placed_by_scheduler(class: &Value) -> bool {
    class["volumeBindingMode"] == "WaitForFirstConsumer" && class["provisioner"] != NO_PROVISIONER
}

/// What has become of the PVCs of one StorageClass.
pub(super) struct Record<'a> {
    class: &'a Value,
    /// By the API server's clock.
    now: Option<Timestamp>,
    newest_bound: Option<Timestamp>,
    /// The newest PVC that has waited too long for the provisioner.
    newest_overdue: Option<(Timestamp, String)>,
}

impl<'a> Record<'a> {
    /// `trial` is the PVC of the dry run.
    pub(super) fn new(class: &'a Value, trial: &Value) -> Self {
        Self { class, now: created(trial), newest_bound: None, newest_overdue: None }
    }

    /// Each node checks the disk of the built-in provisioner itself.
    pub(super) fn is_needed(&self) -> bool {
        self.class["provisioner"] != LOCAL_PATH_PROVISIONER
    }

    pub(super) fn add(&mut self, claim: &Value) {
        let (Some(now), Some(created)) = (self.now, created(claim)) else { return };
        if claim["spec"]["storageClassName"] != self.class.name() || claim.is_deleting() {
            return;
        }

        let is_asked = claim["metadata"]["annotations"].get(ASKED_ANNOTATION).is_some();
        if claim["status"]["phase"] != "Pending" {
            self.newest_bound = self.newest_bound.max(Some(created));
        } else if is_asked && now.duration_since(created) >= WAIT_MAX {
            let overdue = (created, format!("{}/{}", claim.namespace(), claim.name()));
            self.newest_overdue = self.newest_overdue.take().max(Some(overdue));
        }
    }

    /// Returns a warning if a PVC is overdue, and no later one has got a volume.
    pub(super) fn problem(self) -> Option<Problem> {
        let (_, claim) = self.newest_overdue.filter(|(created, _)| Some(*created) > self.newest_bound)?;
        let name = self.class.name();
        let provisioner = self.class.str_at(&["provisioner"]);
        let cause =
            format!("the default StorageClass {name} makes no volumes: the PVC {claim} waits for {provisioner}");
        let remedy = "check that this provisioner runs, or make another StorageClass the default";
        Some(Code::DefaultStorageFailing.because(cause).about(name).with_remedy(remedy))
    }
}

fn created(claim: &Value) -> Option<Timestamp> {
    time(&claim["metadata"]["creationTimestamp"])
}

#[cfg(test)]
mod tests {
    use coracle_json::json;

    use super::*;

    #[test]
    fn a_class_fails_if_a_claim_is_overdue_and_no_later_one_is_bound() {
        let class = json!({"metadata": {"name": "fast"}, "provisioner": "disks"});
        let claim = |class: &str, second: u8, phase: &str| {
            let mut claim = json!({"metadata": {"creationTimestamp": format!("2020-01-01T00:00:{second:02}Z")},
                "spec": {"storageClassName": class}, "status": {"phase": phase}});
            claim["metadata"]["annotations"][ASKED_ANNOTATION] = "disks".into();
            claim
        };
        for (claims, fails) in [
            (vec![claim("fast", 10, "Pending")], true),
            (vec![claim("fast", 40, "Pending")], false),
            (vec![claim("slow", 10, "Pending")], false),
            (vec![claim("fast", 10, "Pending"), claim("fast", 5, "Bound"), claim("fast", 58, "Pending")], true),
            (vec![claim("fast", 10, "Pending"), claim("fast", 15, "Bound")], false),
        ] {
            let mut record = Record::new(&class, &claim("fast", 59, "Pending"));
            claims.iter().for_each(|claim| record.add(claim));
            assert_eq!(record.problem().is_some(), fails, "{claims:?}");
        }

        assert!(missing_class("", &[]).is_none());
        assert!(missing_class("", &[class]).is_some() && missing_class("gone", &[]).is_some());
    }
}
