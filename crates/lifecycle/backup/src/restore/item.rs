//! An object of a backup, and the requests about its counterpart in a running cluster.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use coracle_api_meta::Gvr;
use coracle_api_meta::object::ObjectExt as _;
use coracle_client::{Client, DeleteParams, DynamicApi, ListParams, Patch, PatchParams, WriteParams};
use coracle_json::{Value, json};
use coracle_storage::objects::Object;

use super::parse;
use crate::wait;

/// How long a controller may take to act on a new object.
const WAIT_TIME_MAX: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Debug, Clone)]
pub(super) struct Item {
    pub collection: String,
    pub value: Value,
}

impl Item {
    pub fn new(collection: &str, value: Value) -> Self {
        Self { collection: collection.to_owned(), value }
    }

    pub fn of(object: &Object) -> Result<Self> {
        Ok(Self::new(&object.collection, parse(object)?))
    }

    pub fn label(&self) -> String {
        format!("{} {}", self.value.kind(), self.value.name())
    }

    pub fn api(&self, client: &Client) -> DynamicApi {
        let (group, version) = self.value.api_version().split_once('/').unwrap_or(("", self.value.api_version()));
        let plural = self.collection.rsplit('/').next().unwrap_or_default();
        DynamicApi::namespaced(client, &Gvr::new(group, version, plural), self.value.namespace())
    }

    /// Returns the object of this name in the cluster.
    pub fn current(&self, client: &Client) -> Result<Option<Value>> {
        match wait(self.api(client).get(self.value.name())) {
            Err(error) if error.status().is_some_and(|status| status.code == 404) => Ok(None),
            found => Ok(Some(coracle_json::from_slice(&found?)?)),
        }
    }

    /// Creates the object as it is. Returns `None` if one of its name exists.
    pub fn create(&self, client: &Client) -> Result<Option<Value>> {
        match wait(self.api(client).create(self.value.to_string().into_bytes(), &WriteParams::default())) {
            Err(error) if error.is_already_exists() => Ok(None),
            created => Ok(Some(coracle_json::from_slice(&created?)?)),
        }
    }

    /// Applies a merge patch. Returns `None` if the object is gone.
    pub fn patch(&self, client: &Client, subresource: &str, patch: Value) -> Result<Option<Value>> {
        match wait(self.api(client).patch(
            self.value.name(),
            subresource,
            &Patch::Merge(patch),
            &PatchParams::default(),
        )) {
            Err(error) if error.is_not_found() => Ok(None),
            patched => Ok(Some(coracle_json::from_slice(&patched?)?)),
        }
    }

    /// Deletes the object that has this one's UID.
    pub fn delete(&self, client: &Client) -> Result<()> {
        wait(self.api(client).delete(self.value.name(), &DeleteParams::uid(self.value.uid())))?;
        Ok(())
    }
}

/// Lists a resource of the core group in all namespaces.
pub(super) fn list(client: &Client, plural: &str, kind: &str) -> Result<Vec<Value>> {
    let mut objects = wait(DynamicApi::all(client, &Gvr::new("", "v1", plural)).list(&ListParams::default()))?;
    for object in &mut objects {
        object["apiVersion"] = json!("v1");
        object["kind"] = json!(kind);
    }
    Ok(objects)
}

pub(super) fn wait_until(what: &str, mut is_done: impl FnMut() -> Result<bool>) -> Result<()> {
    let start = Instant::now();
    while !is_done()? {
        ensure!(start.elapsed() < WAIT_TIME_MAX, "timed out waiting until {what}");
        std::thread::sleep(POLL_INTERVAL);
    }
    Ok(())
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    /// Returns a cluster-wide object as a backup has it.
    pub fn stored(collection: &str, value: &Value) -> Object {
        let name = value.name().to_owned();
        Object { collection: collection.to_owned(), name, value: value.to_string().into(), ..Object::default() }
    }
}
