//! Restores a [`Backup`]: as a new cluster, in place of a cluster's objects, as one namespace, or as lost volumes.
//!
//! Data that has survived is never replaced by that of the backup, and whatever is not given back is named in a
//! [`Report`]. The decisions are pure: `succession` and `relocate` for a new data directory; `recreate`, `needs`, `claims`,
//! `snapshots` and `placement` for a running cluster.

mod claims;
mod cluster;
mod images;
mod item;
mod journal;
mod namespace;
mod needs;
pub mod placement;
mod recreate;
mod refill;
mod relocate;
mod replace;
mod service;
mod snapshots;
mod succession;
mod survivors;
mod transfer;

use std::path::Path;

use anyhow::Result;
use coracle_json::Value;
use coracle_storage::objects::{Keys, Object};

pub use self::cluster::Target;
pub use self::namespace::NamespaceOptions;
use crate::Backup;
use crate::wire::printable;

const NODES: &str = "nodes";
const PODS: &str = "pods";
const CLAIMS: &str = "persistentvolumeclaims";
const VOLUMES: &str = "persistentvolumes";

/// The outcome of a restore.
#[derive(Debug, Default)]
pub struct Report {
    /// How many objects were created.
    pub created: usize,
    /// How many existed, and were left as they are.
    pub existing: usize,
    /// How many volumes got their data back.
    pub volumes: usize,
    /// What the user must know.
    pub notes: Vec<String>,
    /// What was not restored, each with its reason.
    pub failures: Vec<String>,
    /// What was left out or came back changed, and would again if the restore were repeated.
    pub losses: Vec<String>,
}

impl Report {
    fn note(&mut self, text: impl AsRef<str>) {
        self.notes.push(printable(text.as_ref()));
    }

    fn lose(&mut self, text: impl AsRef<str>) {
        self.losses.push(printable(text.as_ref()));
    }

    fn fail(&mut self, text: impl AsRef<str>) {
        self.failures.push(printable(text.as_ref()));
    }
}

impl Backup {
    /// Takes the objects out of the backup, decrypted.
    fn take_objects(&mut self, encryption_config: Option<&Path>) -> Result<(Keys, Vec<Object>)> {
        let keys = Keys::load(self.summary.setup.cluster_key()?, encryption_config)?;
        let mut objects = std::mem::take(&mut self.objects);
        objects.iter_mut().try_for_each(|object| keys.decrypt(object))?;
        Ok((keys, objects))
    }
}

/// The fields of `metadata` that mark an object as being deleted.
const DELETION_FIELDS: [&str; 2] = ["deletionTimestamp", "deletionGracePeriodSeconds"];

fn parse(object: &Object) -> Result<Value> {
    use anyhow::Context as _;
    coracle_json::from_slice(&object.value).with_context(|| format!("read {} {}", object.collection, object.name))
}

fn parse_all(objects: &[Object], collection: &str) -> Result<Vec<Value>> {
    objects.iter().filter(|object| object.collection == collection).map(parse).collect()
}

/// Returns the elements of an array that may be absent.
fn elements(array: &Value) -> impl Iterator<Item = &Value> {
    array.as_array().into_iter().flatten()
}

/// Returns `NAMESPACE/NAME` of an object's metadata, or of a reference.
fn full_name(reference: &Value) -> String {
    let [namespace, name] = ["namespace", "name"].map(|field| reference[field].as_str().unwrap_or_default());
    format!("{namespace}/{name}")
}

fn is_deleting(object: &Value) -> bool {
    object["metadata"].get("deletionTimestamp").is_some()
}

/// Removes fields, in a way that keeps the order of the others, from the object at a JSON pointer.
fn remove(value: &mut Value, pointer: &str, fields: &[&str]) {
    if let Some(object) = value.pointer_mut(pointer).and_then(Value::as_object_mut) {
        object.retain(|field, _| !fields.contains(&field.as_str()));
    }
}

/// Returns whether a pod would not exist without its controller or its node, which make a new one.
fn is_managed(pod: &Value) -> bool {
    let metadata = &pod["metadata"];
    let mut owners = metadata["ownerReferences"].as_array().into_iter().flatten();
    owners.any(|owner| owner["controller"] == true)
        || metadata["annotations"].get("kubernetes.io/config.mirror").is_some()
}

pub(crate) fn has_finished(pod: &Value) -> bool {
    matches!(pod["status"]["phase"].as_str(), Some("Succeeded" | "Failed"))
}
