//! Keeps time from going back under running programs: their locks, and what their operators know about their volumes.

use std::collections::BTreeSet;

use coracle_api_meta::object::ObjectExt as _;
use coracle_json::Value;
use coracle_plan_recreate::remove;
use jiff::Timestamp;

use super::{Change, Replacement};
use crate::item::{CLAIMS, LEASES, NAMESPACES, PODS, SERVICES, VOLUMES, of_collection, owner_uids};
use crate::needs::{CRDS, crd_name};
use crate::operators::{Index, Workload};
use crate::products::{self, Roles};
use crate::{Item, locks};

/// Keeps all present Leases and other locks. A lock that was deleted comes back, but not for its former holder.
pub(super) fn keep_locks(saved: &Index<'_>, present: &Index<'_>, now: Timestamp, plan: &mut Replacement) {
    for (key, item) in &saved.by_key {
        let Some(expiring) = locks::expiring(item, now) else { continue };
        if present.by_key.contains_key(key) {
            plan.set(item, Change::Keep);
        } else if item.node().is_none() {
            plan.set(item, Change::Edit(expiring));
        }
    }

    for item in present.by_key.values().filter(|item| item.collection == LEASES || locks::holder(item).is_some()) {
        if saved.get(NAMESPACES, item.value.namespace()).is_some() {
            plan.set(item, Change::Keep);
        }
    }
}

/// Keeps the state of each application whose volumes stay.
pub(super) fn keep_state(saved: &Index<'_>, present: &Index<'_>, plan: &mut Replacement) {
    let mut before = saved.workloads();
    // These were created again on other volumes, so their present state says nothing about the former ones.
    let mut unrelated = BTreeSet::new();
    for (key, now) in present.workloads() {
        let Some(root) = saved.by_key.get(&key).filter(|_| !now.root.value.is_deleting()) else { continue };
        let then = before.get(&key);
        let shares_volume = now.volumes().iter().any(|name| saved.get(VOLUMES, name).is_some());

        // Either version may lack the pod by which a record is recognized.
        let records = now.records.keys().chain(then.into_iter().flat_map(|then| then.records.keys()));
        let records = Vec::from_iter(records.filter_map(|key| present.by_key.get(key)));

        // An operator may have replaced each of its volumes since.
        let is_same = shares_volume || root.value.uid() == now.root.value.uid();
        let has_state = root.is_custom() || !records.is_empty();
        if !is_same {
            unrelated.insert(key);
            continue;
        }
        if !has_state {
            continue;
        }

        then.into_iter().for_each(|then| drop_former_replicas(then, saved, present, plan));
        keep_parts(&now, saved, plan);
        keep_status(root, now.root, present, plan);
        // The primary may be on a volume that is newer than the backup.
        now.claims.values().for_each(|claim| keep_claim(claim, saved, present, plan));
        records.into_iter().for_each(|record| plan.set(record, Change::Keep));
        let label = root.full_label();
        plan.report
            .note(format!("{label} keeps its pods and its operator's state, because its volumes do not go back"));
        before.remove(&key);
    }

    // These were scaled down or deleted, and start again on the volumes that they have left.
    let has_volume = |then: &&Workload<'_>| then.volumes().iter().any(|name| present.get(VOLUMES, name).is_some());
    for then in before.values().filter(has_volume).filter(|then| then.state().next().is_some()) {
        let mut is_known = true;
        for old in then.state() {
            match present.by_key.get(&old.key()) {
                _ if unrelated.contains(&then.root.key()) => is_known = false,
                Some(now) if old.is_custom() => keep_status(old, now, present, plan),
                Some(now) => plan.set(now, Change::Keep),
                None => is_known = false,
            }
        }

        if is_known {
            drop_pods(then, plan);
        } else {
            restart_with_older_state(then, &Roles::new(), plan);
        }
    }
}

/// Takes each lock from its holder in the backup, who may have lost it since.
pub(super) fn expire_locks(saved: &[Item], now: Timestamp, plan: &mut Replacement) {
    let is_system = |item: &Item| item.value.namespace() == "kube-system";
    let system_pods = Vec::from_iter(of_collection(saved, PODS).filter(|pod| is_system(pod)));

    for item in saved.iter().filter(|item| item.node().is_none()) {
        let Some((holder, expiring)) = locks::holder(item).zip(locks::expiring(item, now)) else { continue };
        // The control plane's own components have ended with its store.
        if !is_system(item) || system_pods.iter().any(|pod| holder.starts_with(pod.value.name())) {
            plan.set(item, Change::Edit(expiring));
        }
    }
}

/// Stops the pods whose operator's state goes back while their volumes do not. A node stops a pod that the API does not
/// know, and starts no other on its volumes until then.
pub(super) fn restart(saved: &Index<'_>, unpacked: &BTreeSet<&str>, roles: &Roles, plan: &mut Replacement) {
    for application in saved.operated().values().filter(|it| !it.volumes().is_subset(unpacked)) {
        restart_with_older_state(application, roles, plan);
    }
}

fn drop_pods(application: &Workload<'_>, plan: &mut Replacement) {
    for pod in &application.pods {
        plan.set(pod, Change::Drop);
    }
}

fn restart_with_older_state(application: &Workload<'_>, roles: &Roles, plan: &mut Replacement) {
    let repairs = Vec::from_iter(products::ALL.iter().flat_map(|product| product.repair(application, roles)));
    if repairs.is_empty() {
        let reason = "its operator's state is older than its volumes";
        let label = application.root.full_label();
        plan.report.note(format!("{label} gets new pods, because {reason}: check which is the primary"));
    }

    let fenced = BTreeSet::from_iter(repairs.iter().filter(|it| it.is_fenced).map(|it| it.database.value.uid()));
    for pod in application.pods.iter().filter(|pod| !owner_uids(&pod.value).any(|uid| fenced.contains(uid))) {
        plan.set(pod, Change::Drop);
    }

    for repair in repairs {
        repair.edits.into_iter().for_each(|(item, value)| plan.set(item, Change::Edit(value)));
        if repair.is_fenced { plan.report.lose(repair.message) } else { plan.report.note(repair.message) }
    }
}

/// The operator has replaced these, and would take them for replicas again.
fn drop_former_replicas(then: &Workload<'_>, saved: &Index<'_>, present: &Index<'_>, plan: &mut Replacement) {
    // A former EndpointSlice would send clients to the former primary.
    let replaced = [PODS, "batch/jobs", "discovery.k8s.io/endpointslices"];
    for part in then.parts.iter().filter(|part| replaced.contains(&part.collection.as_str())) {
        plan.set(part, Change::Drop);
    }

    for claim in then.parts.iter().filter(|part| part.collection == CLAIMS) {
        let volume = saved.volume_of(claim);
        let is_retained = volume.is_some_and(|volume| present.by_key.contains_key(&volume.key()));
        volume.into_iter().for_each(|volume| plan.set(volume, if is_retained { Change::Keep } else { Change::Drop }));

        if present.by_key.contains_key(&claim.key()) {
            plan.set(claim, Change::Keep);
        } else {
            plan.set(claim, Change::Drop);
            let owner = then.root.full_label();
            plan.report.note(format!("PVC {} stays deleted: {owner} has continued without it", claim.key().name));
        }
    }
}

/// The labels of pods say which is the primary. Their controller brings them in line with the older spec, in its own safe order.
fn keep_parts(now: &Workload<'_>, saved: &Index<'_>, plan: &mut Replacement) {
    for part in &now.parts {
        // Another Service of the backup may have a newer one's address or node port. The operator creates it again.
        let has_allocations = |old: &&Item| {
            let fields = ["clusterIPs", "ports", "healthCheckNodePort"];
            fields.iter().all(|field| old.value["spec"][*field] == part.value["spec"][*field])
        };
        let can_stay = match part.collection.as_str() {
            SERVICES => saved.by_key.get(&part.key()).is_some_and(has_allocations),
            _ => is_served(part, saved),
        };
        if can_stay {
            plan.set(part, Change::Keep);
        }
    }
}

/// Keeps a present PVC with its PV.
pub(super) fn keep_claim(claim: &Item, saved: &Index<'_>, present: &Index<'_>, plan: &mut Replacement) {
    // The backup's PV of a PVC that was replaced would be reclaimed, although it may be in use again.
    let former = saved.by_key.get(&claim.key()).and_then(|old| saved.volume_of(old));
    for volume in former.into_iter().chain(present.volume_of(claim)) {
        plan.set(volume, if present.by_key.contains_key(&volume.key()) { Change::Keep } else { Change::Drop });
    }
    plan.set(claim, Change::Keep);
}

/// The spec of the root goes back, as if its user had applied the older manifest.
pub(super) fn keep_status(old: &Item, now: &Item, present: &Index<'_>, plan: &mut Replacement) {
    if old.value.api_version() != now.value.api_version() {
        // Only the operator's webhook could convert between the two.
        plan.set(now, Change::Keep);
        present.get(CRDS, &crd_name(&now.collection)).into_iter().for_each(|crd| plan.set(crd, Change::Keep));
        plan.report.lose(format!("{} and its CRD stay as they are: its API version has changed", now.full_label()));
        return;
    }

    let mut object = old.value.clone();
    let generation = now.value["metadata"]["generation"].as_u64().unwrap_or(1);
    object.set_meta("generation", generation + u64::from(object["spec"] != now.value["spec"]));
    object.set_meta("uid", now.value.uid());
    match &now.value["status"] {
        Value::Null => remove(&mut object, "", &["status"]),
        status => object["status"] = status.clone(),
    }
    plan.set(old, if old == now { Change::Keep } else { Change::Edit(object) });
}

/// Returns whether the backup's cluster has the resource of a present object.
pub(super) fn is_served(item: &Item, saved: &Index<'_>) -> bool {
    !item.is_custom() || saved.get(CRDS, &crd_name(&item.collection)).is_some()
}
