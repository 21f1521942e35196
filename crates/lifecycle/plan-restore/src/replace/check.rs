//! Checks the store that a replacement would write against the rules, and corrects the replacement.

use std::collections::{BTreeMap, BTreeSet};

use coracle_api_meta::object::ObjectExt as _;
use coracle_json::{Value, json};
use coracle_well_known::names::RESTORED_PODS;
use jiff::Timestamp;

use super::pods::keep_newer_claim;
use super::{Change, Replacement};
use crate::item::{CLAIMS, Key, NAMESPACES, NODES, PODS, VOLUMES, full_name, has_finished, owner_uids};
use crate::operators::Index;
use crate::rules::{self, Survivors, is_reclaimed, may_delete_claims};
use crate::selection::is_for_pod;
use crate::{Item, retention};

/// How much of each pod's UID a Node records.
const UID_CHARS: usize = 8;

/// Rule 1: keeps each PV that has a PVC, and retains it if the restore may cost it that PVC.
pub(super) fn retain_volumes(saved: &Index<'_>, present: &Index<'_>, plan: &mut Replacement) {
    let causes = find_causes(saved, present, plan);
    for volume in present.list(VOLUMES).filter(|volume| !volume.value["spec"]["claimRef"].is_null()) {
        let key = volume.key();
        if plan.result(&key, saved, present).is_none() {
            plan.set(volume, Change::Keep);
        }
        let Some(result) = plan.result(&key, saved, present) else { continue };

        let reference = &volume.value["spec"]["claimRef"];
        let claim_key = Key::new(CLAIMS, &full_name(reference));
        let is_own = |claim: &Value, volume: &Value| claim.uid() == volume.str_at(&["spec", "claimRef", "uid"]);
        let before = present.by_key.get(&claim_key).filter(|claim| is_own(&claim.value, &volume.value));
        let after = plan.result(&claim_key, saved, present).filter(|claim| is_own(claim, result));
        let was_bound = saved.by_key.get(&key).is_some_and(|old| !old.value["spec"]["claimRef"].is_null());

        let reason = match (before, after) {
            _ if !is_reclaimed(&volume.value) && is_reclaimed(result) => Some("it had that policy before this restore"),
            // Its user has deleted its PVC.
            (None, _) => None,
            (_, None) => Some("that PVC is newer than the backup, and is gone"),
            _ if !is_reclaimed(result) => None,
            _ if !was_bound => Some("it is newer than the backup"),
            (Some(before), Some(after)) if !owner_uids(&before.value).eq(owner_uids(after)) => {
                Some("that PVC gets its former owners")
            }
            _ => causes.get(reference.str_at(&["namespace"])).map(String::as_str),
        };
        if let Some(reason) = reason {
            retain(key, result.clone(), &volume.value, reason, plan);
        }
    }
}

/// Rule 1 without a present store, when any object may have changed.
pub(super) fn retain_survivors(saved: &Index<'_>, has_survived: &dyn Fn(&str) -> bool, plan: &mut Replacement) {
    let causes = find_causes(saved, &Index::new(&[]), plan);
    for Item { value, .. } in saved.list(VOLUMES).filter(|it| is_reclaimed(&it.value) && has_survived(it.value.name()))
    {
        let reference = &value["spec"]["claimRef"];
        let reason = match saved.get(CLAIMS, &full_name(reference)) {
            _ if reference["uid"].is_null() => None,
            Some(claim) if claim.value.uid() == reference.str_at(&["uid"]) => {
                causes.get(claim.value.namespace()).map(String::as_str)
            }
            _ => Some("it may have got another PVC since the backup"),
        };
        if let Some(reason) = reason {
            retain(Key::new(VOLUMES, value.name()), value.clone(), value, reason, plan);
        }
    }
}

/// Rule 2: names each object that the new store has in another form than the backup, or not at all.
pub(super) fn name_differences(saved: &Index<'_>, present: &Index<'_>, plan: &mut Replacement) {
    let mut different = Vec::new();
    for (key, reason) in &plan.reasons {
        let Some(old) = saved.by_key.get(key) else { continue };
        let has_same_metadata = |new: &Value| {
            ["labels", "annotations"].iter().all(|field| new["metadata"][*field] == old.value["metadata"][*field])
        };
        if !plan.result(key, saved, present).is_some_and(|new| has_same_metadata(new) && has_same_spec(new, &old.value))
        {
            different.push((*old, *reason));
        }
    }
    rules::name_all(different, &mut plan.report);
}

/// Rule 3: a PVC does not return to a retained former volume while the other volumes of its application stay.
pub(super) fn keep_newer_claims(saved: &Index<'_>, present: &Index<'_>, plan: &mut Replacement) {
    let goes_back = |claim: &&Item| {
        let former = saved.by_key.get(&claim.key()).and_then(|old| saved.volume_of(old));
        let other = former.filter(|volume| volume.value.name() != claim.value.str_at(&["spec", "volumeName"]));
        other.is_some_and(|volume| present.by_key.contains_key(&volume.key())) && !plan.has_decided(claim)
    };
    let bound = present.list(CLAIMS).filter(|claim| present.volume_of(claim).is_some());
    let (older, others): (Vec<_>, Vec<_>) = bound.partition(goes_back);
    if older.is_empty() {
        return;
    }

    let survivors = find_survivors(&[saved, present], others);
    for claim in older.into_iter().filter(|claim| survivors.beside(&claim.key().name).is_some()) {
        keep_newer_claim(claim, saved, present, plan);
    }
}

/// Rule 3: withholds the backup's data from those of the `unpacked` PVs whose application has a survivor.
pub(super) fn withhold_older_data(
    saved: &Index<'_>,
    unpacked: &BTreeSet<&str>,
    has_survived: &dyn Fn(&str) -> bool,
    plan: &mut Replacement,
) {
    let bound = || saved.list(CLAIMS).filter_map(|claim| Some((claim, saved.volume_of(claim)?.value.name())));
    let surviving = bound().filter(|(_, volume)| has_survived(volume)).map(|(claim, _)| claim);
    let mut survivors = find_survivors(&[saved], surviving.collect());

    for (claim, volume) in bound().filter(|(_, volume)| unpacked.contains(volume)) {
        if let Some(objection) = survivors.objection(&claim.key().name, "--volumes") {
            plan.withheld.insert(volume.to_owned());
            plan.report.note(objection);
        }
    }
}

/// Rule 4: lists the remaining pods on each Node that may lose some. Otherwise its kubelet would take the others for
/// pods that were deleted by force, and kill them.
pub(super) fn record_pods(saved: &Index<'_>, present: Option<&Index<'_>>, now: Timestamp, plan: &mut Replacement) {
    let empty = Index::new(&[]);
    let known = present.unwrap_or(&empty);
    let keys = |collection| BTreeSet::from_iter(saved.list(collection).chain(known.list(collection)).map(Item::key));

    let mut remaining = BTreeMap::<String, Vec<String>>::new();
    let mut losing = BTreeSet::new();
    for key in keys(PODS) {
        let result = plan.result(&key, saved, known);
        if let Some(pod) = result.filter(|pod| !has_finished(pod)) {
            let uids = remaining.entry(pod.str_at(&["spec", "nodeName"]).to_owned()).or_default();
            uids.push(pod.uid().chars().take(UID_CHARS).collect());
        }

        let removed = known.by_key.get(&key).filter(|pod| result.is_none_or(|it| it.uid() != pod.value.uid()));
        losing.extend(removed.map(|pod| pod.value.str_at(&["spec", "nodeName"])));
    }

    // The kubelet may not have run since an earlier restore.
    let has_record = |key: &Key| {
        known.by_key.get(key).is_some_and(|it| !it.value["metadata"]["annotations"][RESTORED_PODS].is_null())
    };
    for key in
        keys(NODES).into_iter().filter(|key| present.is_none() || losing.contains(key.name.as_str()) || has_record(key))
    {
        let Some(mut node) = plan.result(&key, saved, known).cloned() else { continue };
        let record = json!({"time": now.to_string(), "pods": remaining.remove(&key.name).unwrap_or_default()});
        node["metadata"]["annotations"][RESTORED_PODS] = json!(record.to_string());
        plan.edit(key, node);
    }
}

/// `now` is the version of the PV whose PVC the user knows.
fn retain(key: Key, mut volume: Value, now: &Value, reason: &str, plan: &mut Replacement) {
    plan.report.note(rules::describe_retained(now, reason));
    retention::retain(&mut volume, now);
    plan.edit(key, volume);
}

/// Returns the namespaces in which the restore may lead to the deletion of PVCs, each with one reason.
fn find_causes(saved: &Index<'_>, present: &Index<'_>, plan: &Replacement) -> BTreeMap<String, String> {
    let owners = BTreeSet::from_iter(
        [saved, present].iter().flat_map(|it| it.list(CLAIMS)).flat_map(|it| owner_uids(&it.value)),
    );
    let mut causes = BTreeMap::new();
    let mut changed = BTreeMap::new();
    for (key, item) in saved.by_key.iter().chain(&present.by_key) {
        let is_cause = match (present.by_key.get(key).map(|it| &it.value), plan.result(key, saved, present)) {
            (before, Some(after)) if after.is_deleting() && !before.is_some_and(Value::is_deleting) => {
                item.collection == NAMESPACES || (item.is_connector() && item.collection != PODS)
            }
            (Some(before), Some(after)) if before.uid() == after.uid() && has_same_spec(before, after) => false,
            _ => owners.contains(item.value.uid()) || may_delete_claims(item),
        };

        if is_cause {
            let reason = format!("the restore of {} may lead to the deletion of PVCs", item.full_label());
            let namespace = if item.collection == NAMESPACES { item.value.name() } else { item.value.namespace() };
            causes.entry(namespace.to_owned()).or_insert_with(|| reason.clone());
            changed.insert(item.value.uid(), reason);
        }
    }

    // A cluster-wide object acts in the namespaces of its dependents.
    for item in saved.by_key.values().chain(present.by_key.values()) {
        if let Some(reason) = owner_uids(&item.value).find_map(|uid| changed.get(uid)) {
            causes.entry(item.value.namespace().to_owned()).or_insert_with(|| reason.clone());
        }
    }
    causes
}

fn find_survivors(indexes: &[&Index<'_>], claims: Vec<&Item>) -> Survivors {
    let connectors = indexes.iter().flat_map(|index| index.by_key.values()).filter(|item| item.is_connector());
    let lasting = claims.into_iter().filter(|claim| !is_for_pod(&claim.value));
    Survivors::new(
        &Vec::from_iter(connectors.map(|item| &item.value)),
        &lasting.map(|claim| claim.key().name).collect(),
    )
}

/// Compares all but the metadata and the status, because not every kind has its content in `spec`.
fn has_same_spec(one: &Value, other: &Value) -> bool {
    let mut fields = [one, other].into_iter().filter_map(Value::as_object).flatten().map(|(name, _)| name.as_str());
    fields.all(|name| name == "metadata" || name == "status" || one[name] == other[name])
}
