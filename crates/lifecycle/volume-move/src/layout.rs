//! Decides which volumes move together, and which nodes they should keep away from.

use std::collections::BTreeSet;

use coracle_backup::{Applications, LocalVolume, claims_of};
use coracle_json::Value;

use crate::workload::{self, User};

/// The volumes of a cluster or a namespace, with their users.
pub(crate) struct Layout<'a> {
    volumes: &'a [&'a LocalVolume],
    users: Vec<User>,
    applications: Applications,
}

/// Volumes that go to the same node.
#[derive(Debug, Clone, Default)]
pub(crate) struct Unit {
    pub volumes: Vec<LocalVolume>,
    /// The pods that use them now.
    pub pods: Vec<Value>,
    /// No pod and no workload uses them.
    pub is_idle: bool,
    /// They are idle and have no owner, so they may have nothing to do with each other.
    pub is_guessed: bool,
    /// The nodes of their application's other volumes. It is empty while they have a pod, whose own rules decide.
    pub avoided_nodes: BTreeSet<String>,
}

impl<'a> Layout<'a> {
    /// `objects` are those of [`workload::read`].
    pub fn new(volumes: &'a [&'a LocalVolume], objects: &[Value]) -> Self {
        Self { volumes, users: workload::users_among(objects), applications: Applications::find(volumes, objects) }
    }

    /// Returns the units that have a wanted volume.
    pub fn units(&self, is_wanted: &dyn Fn(&LocalVolume) -> bool) -> Vec<Unit> {
        let pods = Vec::from_iter(self.users.iter().flat_map(|user| [user.pod.clone(), user.present.clone()]));
        let claims = BTreeSet::from_iter(pods.iter().flat_map(claims_of));
        let (used, mut idle): (Vec<&LocalVolume>, Vec<_>) =
            self.volumes.iter().partition(|it| claims.contains(&it.claim));

        let mut groups = coracle_backup::group(&used, &pods);
        groups.retain(|group| group.iter().any(|volume| is_wanted(volume)));
        let mut units = Vec::from_iter(groups.iter().map(|group| self.unit(group, false)));

        while let Some(first) = idle.iter().copied().find(|volume| is_wanted(volume)) {
            let group = Vec::from_iter(idle.extract_if(.., |other| self.applications.stay_together(first, other)));
            units.push(self.unit(&group, true));
        }
        units
    }

    fn unit(&self, group: &[&LocalVolume], is_idle: bool) -> Unit {
        let is_user = |pod: &&Value| group.iter().any(|volume| claims_of(pod).contains(&volume.claim));
        let pods = Vec::from_iter(self.users.iter().map(|user| &user.present).filter(is_user).cloned());

        let is_apart = |other: &LocalVolume| group.iter().all(|own| self.applications.stay_apart(own, other));
        let apart = self.volumes.iter().filter(|other| pods.is_empty() && is_apart(other));
        Unit {
            volumes: group.iter().copied().cloned().collect(),
            is_idle,
            is_guessed: is_idle && group.iter().all(|volume| self.applications.of(volume).owner.is_none()),
            avoided_nodes: apart.map(|other| other.node.clone()).collect(),
            pods,
        }
    }
}

#[cfg(test)]
mod tests {
    use coracle_json::json;

    use super::*;

    #[test]
    fn idle_volumes_leave_together_and_avoid_the_nodes_of_their_replicas() {
        let volumes =
            [("pg-1", "a"), ("x", "a"), ("used", "a"), ("pg-1-wal", "a"), ("y", "a"), ("pg-2", "b"), ("z", "c")];
        let volumes = volumes.map(|(name, node)| LocalVolume {
            name: name.to_owned(),
            node: node.to_owned(),
            dir: String::new(),
            claim: format!("shop/{name}"),
            capacity: 0,
        });
        let owned = |kind: &str, name: &str| {
            let owner = json!({"kind": "Cluster", "name": "pg", "controller": true});
            json!({"kind": kind, "metadata": {"namespace": "shop", "name": name, "ownerReferences": [owner]}})
        };
        let mut pod = owned("Pod", "pg-3");
        pod["spec"] = json!({"volumes": [{"persistentVolumeClaim": {"claimName": "used"}}]});
        let mut objects = vec![pod];
        objects.extend(["pg-1", "pg-1-wal", "pg-2"].map(|name| owned("PersistentVolumeClaim", name)));

        let units = Layout::new(&volumes.each_ref(), &objects).units(&|volume| volume.node == "a");

        let describe = |unit: &Unit| {
            let names = Vec::from_iter(unit.volumes.iter().map(|volume| volume.name.as_str())).join(" ");
            format!("{names} {:?} {}", unit.avoided_nodes, unit.is_guessed)
        };
        let expected = ["used {} false", r#"pg-1 pg-1-wal {"b"} false"#, r#"x y {"c"} true"#];
        assert_eq!(Vec::from_iter(units.iter().map(describe)), expected);
    }
}
