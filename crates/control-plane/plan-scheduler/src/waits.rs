//! The bindings that wait for volumes or devices, indexed so that a change of an object finds the ones that it concerns.

use std::collections::BTreeSet;

use coracle_api_meta::ObjectKey;
use coracle_api_types::Object;
use jiff::Timestamp;

use crate::HashMap;
use crate::cluster::key_of;
use crate::cluster::storage::claim_of;
use crate::object::ApiObject;
use crate::plugin::Write;
use crate::plugins::dynamic_resources::DeviceWrite;
use crate::plugins::volume_binding::VolumeAction;
use crate::step::Binding;

/// A binding whose writes have been made.
#[derive(Debug, Clone)]
pub(crate) struct Wait {
    pub binding: Binding,
    pub deadline: Timestamp,
    /// A pod of higher priority takes the room on the node.
    pub is_preempted: bool,
}

/// Each set holds the UIDs of pods.
#[derive(Debug, Clone, Default)]
pub(crate) struct Waits {
    by_pod: HashMap<String, Wait>,
    /// Objects of different kinds can share a key, which only costs a check.
    by_object: BTreeSet<(ObjectKey, String)>,
    deadlines: BTreeSet<(Timestamp, String)>,
    to_check: BTreeSet<String>,
}

impl Waits {
    /// Adds a wait, which is checked at once: its objects may have changed while it made its writes.
    pub fn insert(&mut self, binding: Binding, deadline: Timestamp) {
        let uid = binding.pod.uid().to_owned();
        self.by_object.extend(objects_of(&binding).map(|key| (key, uid.clone())));
        self.deadlines.insert((deadline, uid.clone()));
        self.to_check.insert(uid.clone());
        self.by_pod.insert(uid, Wait { binding, deadline, is_preempted: false });
    }

    pub fn remove(&mut self, uid: &str) -> Option<Binding> {
        let Wait { binding, deadline, .. } = self.by_pod.remove(uid)?;
        for key in objects_of(&binding) {
            self.by_object.remove(&(key, uid.to_owned()));
        }
        self.deadlines.remove(&(deadline, uid.to_owned()));
        self.to_check.remove(uid);
        Some(binding)
    }

    pub fn get(&self, uid: &str) -> Option<&Wait> {
        self.by_pod.get(uid)
    }

    /// Makes the pod's wait fail. Returns whether it has one.
    pub fn preempt(&mut self, uid: &str) -> bool {
        let Some(wait) = self.by_pod.get_mut(uid) else { return false };
        wait.is_preempted = true;
        self.to_check.insert(uid.to_owned());
        true
    }

    /// Has the waits checked that depend on an object that was changed or deleted.
    pub fn notify(&mut self, object: &ApiObject) {
        if self.by_pod.is_empty() {
            return;
        }
        let keys = match object {
            ApiObject::Node(node) => [Some(ObjectKey::new("", node.name())), None],
            ApiObject::PersistentVolume(volume) => [Some(ObjectKey::new("", volume.name())), claim_of(volume)],
            ApiObject::PersistentVolumeClaim(claim) => [Some(key_of(&**claim)), None],
            ApiObject::ResourceClaim(claim) => [Some(key_of(&**claim)), None],
            _ => return,
        };
        for key in keys.into_iter().flatten() {
            let entries = self.by_object.range((key.clone(), String::new())..).take_while(|(other, _)| *other == key);
            self.to_check.extend(entries.map(|(_, uid)| uid.clone()));
        }
    }

    /// Returns a pod whose wait must be checked. One that is past its deadline is returned until it is removed.
    pub fn next_to_check(&mut self, now: Timestamp) -> Option<String> {
        let overdue = self.deadlines.first().filter(|(deadline, _)| *deadline <= now);
        self.to_check.pop_first().or_else(|| overdue.map(|(_, uid)| uid.clone()))
    }

    pub fn next_deadline(&self) -> Option<Timestamp> {
        self.deadlines.first().map(|(deadline, _)| *deadline)
    }
}

/// Returns the keys of the node, the PVCs, the chosen PVs and the ResourceClaims.
fn objects_of(binding: &Binding) -> impl Iterator<Item = ObjectKey> {
    let written = binding.writes.iter().filter_map(|write| match write {
        Write::Volume(VolumeAction::Bind { volume, .. }) => Some(ObjectKey::new("", volume.name())),
        Write::Devices(DeviceWrite::Reserve(planned, _)) => Some(key_of(&*planned.claim)),
        _ => None,
    });
    let claims = binding.pod.claims.iter().map(|claim| claim.key.clone());
    claims.chain(written).chain([ObjectKey::new("", &binding.node)])
}
