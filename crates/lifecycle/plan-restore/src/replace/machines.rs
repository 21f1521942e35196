//! Keeps the Nodes and PVs that say where machines and data are now.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use coracle_api_meta::object::ObjectExt as _;
use coracle_json::Value;

use super::{Change, Replacement};
use crate::Item;
use crate::item::{NODES, PODS, VOLUMES, has_finished, is_managed, of_collection};
use crate::local_volume::{LocalVolume, claims_of, has_move};

/// Keeps the Nodes that joined after the backup, in place of those whose name, pod CIDR or address they have taken.
pub(super) fn keep_nodes(saved: &[Item], present: &[Item], plan: &mut Replacement) {
    let old_nodes = Vec::from_iter(of_collection(saved, NODES).map(|node| &node.value));
    let nodes = of_collection(present, NODES).map(|node| &node.value);
    let (same, later): (Vec<_>, Vec<_>) = nodes.partition(|node| old_nodes.iter().any(|old| old.uid() == node.uid()));
    for node in &later {
        plan.report.note(format!("Node {} joined after the backup, and stays", node.name()));
    }

    let mut displaced = Vec::new();
    for old in old_nodes.iter().filter(|old| same.iter().all(|node| node.uid() != old.uid())) {
        let Some(successor) = later.iter().find(|node| collide(old, node)).map(|node| node.name()) else { continue };
        displaced.push(old.name());
        if successor != old.name() {
            plan.report.note(format!("Node {} stays deleted: {successor} has its pod CIDR or address", old.name()));
        }
    }

    let is_later = |name: &str| later.iter().any(|node| node.name() == name);
    for item in saved
        .iter()
        .filter(|item| item.node().as_deref().is_some_and(|name| is_later(name) || displaced.contains(&name)))
    {
        plan.set(item, Change::Drop);
    }
    for item in present.iter().filter(|item| item.node().as_deref().is_some_and(is_later)) {
        plan.set(item, Change::Keep);
    }
}

/// Keeps the PVs whose data has moved or is moving, and names the volumes that were deleted. Returns the
/// backup's volumes that have left their node.
pub(super) fn keep_volumes(saved: &[Item], present: &[Item], plan: &mut Replacement) -> Vec<LocalVolume> {
    let mut current = BTreeMap::new();
    for item in of_collection(present, VOLUMES).filter(|item| !plan.has_decided(item)) {
        current.extend(LocalVolume::of(&item.value).map(|volume| (item.value.name(), (volume, item))));
    }

    let mut left = Vec::new();
    for item in of_collection(saved, VOLUMES) {
        let Some(old) = LocalVolume::of(&item.value).filter(|_| !plan.has_decided(item)) else { continue };
        let Some((volume, moved)) = current.remove(old.name.as_str()) else {
            plan.report.note(format!("PVC {} was deleted after the backup, and is back without its data", old.claim));
            continue;
        };

        if has_move(&moved.value) || has_move(&item.value) || volume.node != old.node || volume.dir != old.dir {
            plan.set(item, Change::Keep);
        }
        left.extend((volume.node != old.node).then_some(old));
    }

    left
}

/// A pod on a node that its volume has left would never start, and would keep its controller from making another.
pub(super) fn drop_stranded_pods(saved: &[Item], left: &[LocalVolume], plan: &mut Replacement) {
    let left = BTreeSet::from_iter(left.iter().map(|volume| (volume.node.as_str(), volume.claim.as_str())));
    for pod in of_collection(saved, PODS).filter(|pod| !has_finished(&pod.value)) {
        let claims = claims_of(&pod.value);
        let node = pod.value.str_at(&["spec", "nodeName"]);
        if plan.has_decided(pod) || !claims.iter().any(|claim| left.contains(&(node, claim.as_str()))) {
            continue;
        }

        if is_managed(&pod.value) {
            plan.set(pod, Change::Drop);
        } else {
            plan.report.note(format!("{} must be created again: its volume has left node {node}", pod.full_label()));
        }
    }
}

/// Returns the IP addresses of a Node.
pub fn addresses(node: &Value) -> impl Iterator<Item = IpAddr> {
    node["status"]["addresses"].items().iter().filter_map(|entry| entry["address"].as_str()?.parse().ok())
}

fn collide(one: &Value, other: &Value) -> bool {
    one.name() == other.name()
        || addresses(one).any(|address| addresses(other).any(|taken| taken == address))
        || one["spec"]["podCIDRs"]
            .items()
            .iter()
            .any(|cidr| other["spec"]["podCIDRs"].items().iter().any(|taken| taken == cidr))
}
