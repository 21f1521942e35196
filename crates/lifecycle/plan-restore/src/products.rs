//! What a restore knows about single products. Each has a file, and the planners ask only through `Product`.
//!
//! Without such knowledge a plan is safe but cautious. A product can say where its state is, and how to repair that state.
//! It cannot lift one of the rules.

pub(crate) mod cloudnative_pg;
mod patroni;

use std::collections::{BTreeMap, BTreeSet};

use coracle_json::Value;

use crate::Item;
use crate::item::{CLAIMS, VOLUMES, of_collection};
use crate::local_volume::LocalVolume;
use crate::operators::{Index, Workload};

pub(crate) const ALL: [&dyn Product; 2] = [&cloudnative_pg::CloudNativePg, &patroni::Patroni];

/// Each method returns nothing for the objects of other products.
pub(crate) trait Product {
    /// Returns the objects, other than custom resources, in which a pod keeps state about its volumes.
    fn records<'a>(&self, _pod: &Value, _index: &Index<'a>) -> Vec<&'a Item> {
        Vec::new()
    }

    /// Returns the annotation that names the holder, if a ConfigMap or an Endpoints object is a lock.
    fn holder_annotation(&self, _object: &Value) -> Option<&'static str> {
        None
    }

    /// Returns whether a node can read a [`Role`] from the volume of this PVC.
    fn has_role(&self, _claim: &Item) -> bool {
        false
    }

    /// Returns whether the operator must see this PVC before the others.
    fn is_primary(&self, _claim: &Item) -> bool {
        false
    }

    /// Makes the state in a backup agree with volumes that are newer.
    fn repair<'a>(&self, _workload: &Workload<'a>, _roles: &Roles) -> Vec<Repair<'a>> {
        Vec::new()
    }

    /// Returns merge patches that make the present status of custom resources agree with the volumes in the backup.
    fn rewind<'a>(&self, _workload: &Workload<'a>) -> Vec<(&'a Item, Value)> {
        Vec::new()
    }
}

/// The changes to one database.
pub(crate) struct Repair<'a> {
    /// Its custom resource.
    pub database: &'a Item,
    /// Objects with their new content.
    pub edits: Vec<(&'a Item, Value)>,
    /// The database takes no writes until the user acts, and the user needs its pods for that.
    pub is_fenced: bool,
    pub message: String,
}

/// What the data directory of an instance says about that instance.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    /// It last ran as a primary, on this timeline. Each promotion begins a higher timeline.
    Primary(u32),
    /// It last ran as a replica, and had reached this timeline.
    Replica(u32),
    /// The directory was lost with its machine.
    Lost,
}

/// The roles by the name of the PV. A volume that could not be read has no entry.
pub type Roles = BTreeMap<String, Role>;

/// Returns the PVs from which a [`Role`] can be read.
#[must_use]
pub fn data_volumes(items: &[Item]) -> Vec<LocalVolume> {
    let claims = of_collection(items, CLAIMS).filter(|claim| ALL.iter().any(|product| product.has_role(claim)));
    let claims = BTreeSet::from_iter(claims.map(|claim| claim.key().name));
    let volumes = of_collection(items, VOLUMES).filter_map(|item| LocalVolume::of(&item.value));
    volumes.filter(|volume| claims.contains(&volume.claim)).collect()
}
