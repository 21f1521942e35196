//! An object with the place where it is stored, and the requests that change it.

use anyhow::{Context as _, Result};
use coracle_api_merge::{
    create_merge_patch, create_two_way_merge_patch, json_patch, merge_patch, strategic_merge_patch,
};
use coracle_api_meta::{ObjectExt as _, Value};
use coracle_api_schema::{TypeId, builtin};
use coracle_client::{DynamicApi, Patch, PatchParams, WriteParams};

use crate::connection::Connection;
use crate::discovery::Resource;
use crate::fields::named;

#[derive(Clone)]
pub struct Target {
    pub resource: Resource,
    pub api: DynamicApi,
    pub object: Value,
    /// The file that it came from, if any.
    pub origin: String,
    /// What requests address instead of the object, if anything.
    pub subresource: String,
}

impl Target {
    pub fn new(connection: &Connection, resource: &Resource, object: Value) -> Self {
        let api = resource.api(&connection.client, object.namespace());
        Self { resource: resource.clone(), api, object, origin: String::new(), subresource: String::new() }
    }

    /// Returns an object of which only the name is known.
    pub fn named(connection: &Connection, resource: &Resource, namespace: &str, name: &str) -> Self {
        let mut object = named(&resource.api_version(), &resource.kind, name);
        if resource.namespaced {
            object.set_meta("namespace", namespace);
        }
        Self::new(connection, resource, object)
    }

    pub fn name(&self) -> &str {
        self.object.name()
    }

    /// Such as `deployment.apps/web`.
    pub fn qualified_name(&self) -> String {
        self.resource.qualified_name(self.name())
    }

    /// Such as `deployments/web`.
    pub fn plural_name(&self) -> String {
        format!("{}/{}", self.resource.gvr.resource, self.name())
    }

    /// Replaces the contents with the server's.
    pub async fn refresh(&mut self) -> Result<()> {
        let response = self.api.get_subresource(self.name(), &self.subresource).await;
        // A missing namespace is the better explanation.
        if response.as_ref().is_err_and(|error| error.is_not_found())
            && !["", "default"].contains(&self.object.namespace())
        {
            let path = format!("/api/v1/namespaces/{}", self.object.namespace());
            if let Some(error) = self.api.client().get(&path).await.err().filter(|error| error.is_not_found()) {
                return Err(error.into());
            }
        }
        self.keep(&response?)
    }

    pub async fn create(&mut self, params: &WriteParams) -> Result<()> {
        self.object.remove_meta("resourceVersion");
        self.keep(&self.api.create(self.object.to_string().into_bytes(), params).await?)
    }

    pub async fn update(&mut self, params: &WriteParams) -> Result<()> {
        self.keep(&self.api.update(self.name(), &self.subresource, self.object.to_string().into_bytes(), params).await?)
    }

    pub async fn patch(&mut self, patch: &Patch, params: &WriteParams, force: bool) -> Result<()> {
        let params = PatchParams { write: params.clone(), force };
        self.keep(&self.api.patch(self.name(), &self.subresource, patch, &params).await?)
    }

    fn keep(&mut self, response: &[u8]) -> Result<()> {
        self.object = coracle_json::from_slice(response)?;
        Ok(())
    }
}

/// Returns the schema of a built-in object.
pub fn schema_of(object: &Value) -> Option<TypeId> {
    builtin().kind(&object.gvk()?)
}

/// Returns the patch that makes `after` of `before`: a strategic one if the kind is built in.
pub fn difference(before: &Value, after: &Value) -> Result<Patch> {
    Ok(match schema_of(before) {
        Some(schema) => Patch::Strategic(create_two_way_merge_patch(builtin(), schema, before, after)?),
        None => Patch::Merge(create_merge_patch(before, after)),
    })
}

pub fn body(patch: &Patch) -> &Value {
    let (Patch::Json(value) | Patch::Merge(value) | Patch::Strategic(value) | Patch::Apply(value)) = patch;
    value
}

/// Applies a patch without a server.
pub fn patched(object: &Value, patch: &Patch) -> Result<Value> {
    let result = match patch {
        Patch::Json(operations) => json_patch(object.clone(), operations)?,
        Patch::Merge(fields) | Patch::Apply(fields) => merge_patch(object.clone(), fields)?,
        Patch::Strategic(fields) => {
            let schema = schema_of(object).with_context(|| {
                format!(
                    "strategic merge patch is not supported for {}, Kind={} locally, try --type merge",
                    object.api_version(),
                    object.kind()
                )
            })?;
            strategic_merge_patch(builtin(), schema, object.clone(), fields)?
        }
    };
    anyhow::ensure!(crate::manifest::is_well_formed(&result), "the patch leaves no valid object");
    Ok(result)
}
