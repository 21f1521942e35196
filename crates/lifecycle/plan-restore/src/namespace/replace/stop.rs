//! The first stage of a replacement: no pod runs afterwards, and no data can be lost.

use std::collections::BTreeSet;

use coracle_api_meta::object::ObjectExt as _;
use coracle_plan_recreate::has_ended;

use super::{Replacement, fence, step};
use crate::item::{CLAIMS, JOBS, Key, NODES, PODS, has_finished, is_managed};
use crate::local_volume::claims_of;
use crate::namespace::check::retain;
use crate::operators::Index;
use crate::rules::is_reclaimed;
use crate::{Action, Gate, Item, Plan, needs};

impl<'a> Replacement<'a> {
    /// Plans to stop the namespace's pods. A step that fails stops all later ones.
    #[must_use]
    pub fn stop(&self) -> Plan {
        let mut plan = Plan::default();
        let item = fence(self.namespace);
        let current = self.now.by_key.get(&item.key());
        if current.is_none() {
            plan.steps.push(step(Action::Create {
                item: item.clone(),
                uid: String::new(),
                overwrite: None,
                copy: None,
            }));
        }
        if current.is_none_or(|quota| quota.value["status"]["hard"].is_null()) {
            plan.steps.push(step(Action::AwaitQuota(item)));
        }

        // Without their pods, these would reject requests of the whole cluster, and of this restore.
        let restored = BTreeSet::from_iter(self.selection.needs.after.iter().map(Item::key));
        for item in self.present.iter().filter(|item| needs::is_served_by(self.namespace, item)) {
            if restored.contains(&item.key()) || !self.then.by_key.contains_key(&item.key()) {
                let removal = plan.steps.push_mut(step(Action::Remove { item: item.clone(), orphans: false }));
                removal.note = Some(format!("{} is off until the namespace is back", item.label()));
            }
        }

        let volumes = self.own().filter(|item| item.collection == CLAIMS).filter_map(|it| self.now.volume_of(it));
        for volume in volumes.filter(|it| is_reclaimed(&it.value) && !self.is_copy(&it.value)) {
            plan.steps.push(retain(&volume.value, "its namespace is replaced"));
        }

        let removals = self.workloads().into_iter().map(|item| Action::Remove { item: item.clone(), orphans: true });
        plan.steps.extend(removals.map(step));
        let pods = Vec::from_iter(self.pods().cloned());
        if !pods.is_empty() {
            plan.steps.push(step(Action::StopAll(pods)));
        }

        plan.steps.iter_mut().for_each(|step| step.closes = vec![Gate::All]);
        plan
    }

    /// A pod on a node that is out of reach may run on, and write.
    pub(super) fn check_nodes(&self, plan: &mut Plan) {
        for pod in self.pods().filter(|pod| !has_finished(&pod.value)) {
            let Some(node) = self.now.get(NODES, pod.value.str_at(&["spec", "nodeName"])) else { continue };
            let mut conditions = node.value["status"]["conditions"].items().iter();
            if !conditions.any(|it| it["type"] == "Ready" && it["status"] == "True") {
                let remedy = "start it, or delete its Node if it is lost";
                plan.report.fail(format!(
                    "{} cannot stop, because {} is not Ready: {remedy}",
                    pod.label(),
                    node.label()
                ));
            }
        }
    }

    /// Returns the objects that create pods or PVCs, each owner before its dependents.
    fn workloads(&self) -> Vec<&'a Item> {
        let mut operated = self.operated(&self.then);
        operated.extend(self.operated(&self.now));

        let has_ended_in = |index: &Index<'_>, key: &Key| index.by_key.get(key).is_some_and(|it| has_ended(&it.value));
        let is_workload = |item: &&Item| match item.collection.as_str() {
            JOBS => !has_ended_in(&self.then, &item.key()) || !has_ended(&item.value),
            PODS | CLAIMS => false,
            _ if item.is_custom() => operated.contains(&item.key()),
            _ => item.is_connector(),
        };
        let mut workloads = Vec::from_iter(self.own().filter(is_workload));
        workloads.sort_by_cached_key(|item| self.now.ancestors(item).count());
        workloads
    }

    /// Returns the objects that own pods, PVCs or built-in workloads, directly or not.
    fn operated(&self, index: &Index<'_>) -> BTreeSet<Key> {
        let own = index.by_key.values().filter(|item| item.value.namespace() == self.namespace);
        let parts = own.filter(|item| item.is_connector() && !item.is_custom());
        parts.flat_map(|item| index.ancestors(item)).map(Item::key).collect()
    }

    /// Returns the pods to stop. A kubelet would not stop a static pod, and a finished pod may be part of the backup.
    fn pods(&self) -> impl Iterator<Item = &'a Item> {
        self.own().filter(|item| item.collection == PODS).filter(|pod| {
            let saved = self.then.by_key.get(&pod.key());
            let is_saved = saved.is_some_and(|it| it.value.uid() == pod.value.uid() && has_finished(&it.value));
            let stays = is_saved && !is_managed(&pod.value) && claims_of(&pod.value).is_empty();
            !stays && pod.value.annotation("kubernetes.io/config.mirror").is_none()
        })
    }
}
