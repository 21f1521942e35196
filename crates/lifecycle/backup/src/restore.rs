//! Restores a [`Backup`]: as a new cluster, in place of a cluster's objects, as one namespace, or as lost volumes.
//!
//! `coracle-plan-restore` decides. For a running cluster, `observe` reads its input and `execute` runs its steps. `namespace`
//! does that once for each stage of a namespace's replacement. `replace` writes a new store. `cluster` makes a new data directory, as `succession` and `relocate` decide.

mod cluster;
mod execute;
mod images;
mod journal;
mod namespace;
mod observe;
mod relocate;
mod replace;
mod roles;
mod succession;
mod survivors;
mod transfer;
mod verify;

use std::path::Path;

use anyhow::{Context as _, Result};
use coracle_json::Value;
use coracle_plan_restore::Item;
use coracle_storage::objects::{Keys, Object};

pub use self::cluster::Target;
pub use self::namespace::{NamespaceTarget, mark_finished};
pub use self::observe::{Part, PlanOptions};
use crate::Backup;

impl Backup {
    /// Takes the objects out of the backup, decrypted.
    fn take_objects(&mut self, encryption_config: Option<&Path>) -> Result<(Keys, Vec<Object>)> {
        let keys = Keys::load(self.summary.setup.cluster_key()?, encryption_config)?;
        let mut objects = std::mem::take(&mut self.objects);
        objects.iter_mut().try_for_each(|object| keys.decrypt(object))?;
        Ok((keys, objects))
    }
}

fn parse(object: &Object) -> Result<Value> {
    coracle_json::from_slice(&object.value).with_context(|| format!("read {} {}", object.collection, object.name))
}

fn parse_all(objects: &[Object], collection: &str) -> Result<Vec<Value>> {
    objects.iter().filter(|object| object.collection == collection).map(parse).collect()
}

/// Returns the API objects among the entries of a store, which also has records of the API server's own.
fn items_of(objects: &[Object]) -> Vec<Item> {
    let item = |object: &Object| {
        let item = Item::new(&object.collection, parse(object).ok()?);
        (item.key().name == object.name).then_some(item)
    };
    objects.iter().filter_map(item).collect()
}

fn set_value(object: &mut Object, value: &Value) {
    // The API server stores these two escaped, and only names come before the resource version.
    let text = value.to_string().replace('\u{2028}', "\\u2028").replace('\u{2029}', "\\u2029");
    let field = r#""resourceVersion":""#;
    object.revision_at = object.revision_at.and(text.find(field)).map(|at| at + field.len());
    object.value = text.into_bytes();
}
