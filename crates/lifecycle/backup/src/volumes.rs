//! Decides which PersistentVolumes of `local-path` are copied together.

use std::collections::{BTreeMap, BTreeSet};

use coracle_json::Value;
pub(crate) use coracle_plan_restore::local_volume::{HOST_NAME, forget_move};
pub use coracle_plan_restore::local_volume::{LocalVolume, claims_of, move_to};
use coracle_volumes::VolumeId;

/// Returns the names of the directories of PVCs among a node's volumes.
pub fn claim_dirs(volumes: &[VolumeId]) -> impl Iterator<Item = &str> {
    volumes.iter().filter_map(|id| match id {
        VolumeId::Claim(dir) => Some(dir.as_str()),
        VolumeId::Container(_) => None,
    })
}

/// Groups the volumes of one node so that those of a pod, such as a database's data and log, are of the same moment.
pub fn group<'a>(volumes: &[&'a LocalVolume], pods: &[Value]) -> Vec<Vec<&'a LocalVolume>> {
    let mut groups: Vec<Vec<usize>> = (0..volumes.len()).map(|index| vec![index]).collect();
    let mut group_of = Vec::from_iter(0..volumes.len());
    let mut by_claim = BTreeMap::<_, Vec<usize>>::new();
    volumes.iter().enumerate().for_each(|(index, volume)| by_claim.entry(&volume.claim).or_default().push(index));

    for claims in pods.iter().map(claims_of).filter(|claims| claims.len() > 1) {
        let used = claims.iter().filter_map(|claim| by_claim.get(claim)).flatten();
        let used = BTreeSet::from_iter(used.map(|index| group_of[*index]));

        // Moving the smaller groups into the largest keeps the work nearly linear.
        let Some(&largest) = used.iter().rev().max_by_key(|group| groups[**group].len()) else { continue };
        for other in used.into_iter().filter(|group| *group != largest) {
            let moved = std::mem::take(&mut groups[other]);
            moved.iter().for_each(|index| group_of[*index] = largest);
            groups[largest].extend(moved);
        }
    }

    groups.retain(|group| !group.is_empty());
    groups.iter().map(|group| group.iter().map(|index| volumes[*index]).collect()).collect()
}

#[cfg(test)]
pub(crate) mod tests {
    use std::path::Path;

    use coracle_json::json;

    use super::*;

    /// Returns a PersistentVolume that is bound to `shop/CLAIM`.
    pub fn volume(claim: &str, node: &str) -> Value {
        let mut volume = json!({
            "apiVersion": "v1",
            "kind": "PersistentVolume",
            "metadata": {
                "name": format!("pv-{claim}"),
                "resourceVersion": "7",
                "annotations": {"pv.kubernetes.io/provisioned-by": coracle_provisioner::PROVISIONER},
            },
            "spec": {"capacity": {"storage": "1Ki"}, "claimRef": {"namespace": "shop", "name": claim, "uid": "old"}},
        });
        move_to(&mut volume, Path::new(&format!("/old/volumes/pv-{claim}_shop_{claim}")), node);
        volume
    }

    #[test]
    fn volumes_that_share_a_pod_are_copied_together() {
        let volumes = ["a", "b", "c", "p-d", "e"].map(|claim| LocalVolume::of(&volume(claim, "one")).expect("local"));
        let claim = |name: &str| json!({"persistentVolumeClaim": {"claimName": name}});
        let pod = |namespace: &str, volumes: Vec<Value>| json!({"metadata": {"namespace": namespace, "name": "p"}, "spec": {"volumes": volumes}});
        let pods = [
            pod("shop", vec![claim("a"), claim("c")]),
            pod("shop", vec![claim("c"), json!({"name": "d", "ephemeral": {}})]),
            pod("other", vec![claim("b"), claim("e")]),
        ];
        let names = |group: &Vec<&LocalVolume>| group.iter().map(|it| it.name.as_str()).collect::<Vec<_>>().join(" ");
        let groups = group(&volumes.iter().collect::<Vec<_>>(), &pods);
        assert_eq!(groups.iter().map(names).collect::<Vec<_>>(), ["pv-a pv-c pv-p-d", "pv-b", "pv-e"]);
    }
}
