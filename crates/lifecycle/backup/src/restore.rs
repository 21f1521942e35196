//! Restores a [`Backup`]: as a new cluster, in place of a cluster's objects, or as one namespace.

mod cluster;
mod namespace;
mod recreate;
mod relocate;
mod staging;

use std::path::Path;

use anyhow::Result;
use coracle_bootstrap::DataDir;
use coracle_json::Value;
use coracle_storage::objects::{Keys, Object};

pub use self::namespace::NamespaceReport;
use crate::Backup;

/// Where a backup is restored.
#[derive(Debug, Clone, Copy)]
pub struct Target<'a> {
    /// The data directory of a control plane.
    pub data_dir: &'a DataDir,
    /// The node of that machine, which gets the volumes.
    pub node_name: &'a str,
    /// The file of `--encryption-provider-config`, if the backup's cluster had one.
    pub encryption_config: Option<&'a Path>,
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

fn has_finished(pod: &Value) -> bool {
    matches!(pod["status"]["phase"].as_str(), Some("Succeeded" | "Failed"))
}
