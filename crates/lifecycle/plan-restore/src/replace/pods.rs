//! Leaves running pods to their controllers, which bring them in line with the older spec in their own safe order.

use std::collections::{BTreeMap, BTreeSet};

use coracle_api_meta::object::ObjectExt as _;

use super::programs::{is_served, keep_claim, keep_status};
use super::{Change, Replacement};
use crate::Item;
use crate::item::{CLAIMS, JOBS, Key, NAMESPACES, PODS, REPLICA_SETS, STATEFUL_SETS, VOLUMES, has_finished};
use crate::local_volume::claims_of;
use crate::operators::Index;

const OF_PODS: &str = "controllers replace their pods themselves";
/// What a controller makes in order to run pods, owners first. An older version would start a second set of pods.
const PARTS: [&str; 5] = [REPLICA_SETS, JOBS, "apps/controllerrevisions", PODS, "resource.k8s.io/resourceclaims"];
/// These controllers replace any pod that is missing.
const REPLICATORS: [&str; 4] = [REPLICA_SETS, STATEFUL_SETS, "apps/daemonsets", "replicationcontrollers"];

pub(super) fn leave_to_controllers(saved: &Index<'_>, present: &Index<'_>, plan: &mut Replacement) {
    keep_recreated_roots(saved, present, plan);

    let active = active_controllers(saved, present, plan);
    for (key, now) in &active {
        let is_part = PARTS.contains(&now.collection.as_str())
            && present.parent(now).is_some_and(|it| active.contains_key(&it.key()));
        match saved.by_key.get(key) {
            // A tenant could name any cluster-wide object as the owner of a pod.
            _ if plan.has_decided(now) || now.value.namespace().is_empty() => {}
            Some(old) if !is_part && old.value.uid() == now.value.uid() => keep_status(old, now, present, plan),
            _ => plan.set(now, Change::Keep),
        }
    }

    keep_parts(active.into_keys().collect(), saved, present, plan);
    plan.explain(OF_PODS);
    keep_storage(saved, present, plan);
    plan.explain("running pods keep their volumes");

    // These would all start at once, and not in the order of their StatefulSet.
    for pod in saved.list(PODS).filter(|pod| !has_finished(&pod.value)) {
        let is_replaced = saved.parent(pod).is_some_and(|owner| REPLICATORS.contains(&owner.collection.as_str()));
        let exists = present.by_key.get(&pod.key()).is_some_and(|now| now.value.uid() == pod.value.uid());
        if is_replaced && !exists && !plan.has_decided(pod) {
            plan.set(pod, Change::Drop);
        }
    }
    plan.explain(OF_PODS);
}

/// A workload that was created again on the same volumes, for example to change an immutable field, is the same workload.
fn keep_recreated_roots(saved: &Index<'_>, present: &Index<'_>, plan: &mut Replacement) {
    for (key, now) in present.workloads() {
        let Some(old) = saved.by_key.get(&key).filter(|old| old.value.uid() != now.root.value.uid()) else { continue };
        let shares_volume = now.volumes().iter().any(|name| saved.get(VOLUMES, name).is_some());
        let has_same_pods = !now.pods.is_empty() && old.value["spec"]["selector"] == now.root.value["spec"]["selector"];
        if shares_volume && has_same_pods && !now.root.value.is_deleting() && !plan.has_decided(old) {
            keep_status(old, now.root, present, plan);
        }
    }
}

/// Returns the controllers that stay and have running pods, with the objects between them and those pods.
fn active_controllers<'a>(saved: &Index<'_>, present: &Index<'a>, plan: &Replacement) -> BTreeMap<Key, &'a Item> {
    let stays = |now: &&Item| {
        let result = plan.result(&now.key(), saved, present);
        result.is_some_and(|it| it.uid() == now.value.uid()) && !now.value.is_deleting()
    };

    let mut active = BTreeMap::new();
    for pod in present.list(PODS).filter(|pod| !has_finished(&pod.value)) {
        let is_controller = |owner: &&Item| owner.is_connector() && is_served(owner, saved);
        let chain = Vec::from_iter(present.controllers(pod).take_while(is_controller));
        if let Some(top) = chain.iter().rposition(stays) {
            active.extend(chain[..=top].iter().filter(|it| has_namespace(it, saved)).map(|it| (it.key(), *it)));
        }
    }
    active
}

/// Puts the present parts of some `owners` in place of those in the backup.
fn keep_parts(mut owners: BTreeSet<Key>, saved: &Index<'_>, present: &Index<'_>, plan: &mut Replacement) {
    for collection in PARTS {
        for (index, is_present) in [(present, true), (saved, false)] {
            for part in index.list(collection).filter(|part| has_namespace(part, saved)) {
                if !plan.has_decided(part) && index.parent(part).is_some_and(|owner| owners.contains(&owner.key())) {
                    plan.set(part, if is_present { Change::Keep } else { Change::Drop });
                    owners.insert(part.key());
                }
            }
        }
    }
}

/// Keeps the volumes of the pods that stay bound and attached.
fn keep_storage(saved: &Index<'_>, present: &Index<'_>, plan: &mut Replacement) {
    let kept = present.list(PODS).filter(|pod| matches!(plan.changes.get(&pod.key()), Some(Change::Keep)));
    let names = BTreeSet::from_iter(kept.flat_map(|pod| claims_of(&pod.value)));
    let claims = Vec::from_iter(names.iter().filter_map(|name| present.get(CLAIMS, name)));

    for claim in &claims {
        let is_same = |old: &&Item| {
            let paths = [["metadata", "uid"], ["metadata", "ownerReferences"], ["spec", "volumeName"]];
            paths.iter().all(|path| old.value.at(path) == claim.value.at(path))
        };
        if !plan.has_decided(claim) && !saved.by_key.get(&claim.key()).is_some_and(is_same) {
            keep_newer_claim(claim, saved, present, plan);
        }
    }

    let volumes = BTreeSet::from_iter(claims.iter().filter_map(|claim| Some(present.volume_of(claim)?.value.name())));
    for (index, is_present) in [(saved, false), (present, true)] {
        for attachment in index.list("storage.k8s.io/volumeattachments") {
            if volumes.contains(attachment.value.str_at(&["spec", "source", "persistentVolumeName"])) {
                plan.set(attachment, if is_present { Change::Keep } else { Change::Drop });
            }
        }
    }
}

/// Keeps a present PVC, and says so if the backup's PVC of that name had other data.
pub(super) fn keep_newer_claim(claim: &Item, saved: &Index<'_>, present: &Index<'_>, plan: &mut Replacement) {
    keep_claim(claim, saved, present, plan);

    let former = saved.by_key.get(&claim.key()).and_then(|old| saved.volume_of(old));
    if former.is_some_and(|volume| volume.value.name() != claim.value.str_at(&["spec", "volumeName"])) {
        plan.report.note(format!(
            "PVC {} was created again after the backup, and keeps its newer data. For the older data, delete it and its \
             workload, and run `coracle restore BACKUP --namespace {} --prefer-backup={0}`",
            claim.key().name,
            claim.value.namespace()
        ));
    }
}

fn has_namespace(item: &Item, saved: &Index<'_>) -> bool {
    item.value.namespace().is_empty() || saved.get(NAMESPACES, item.value.namespace()).is_some()
}
