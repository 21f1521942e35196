//! Version conversion, for managers that wrote through other API versions.

use coracle_api_meta::{GroupVersion, Value};
use coracle_api_schema::{Schemas, TypeId};

/// Converts an object to other versions of its group.
pub trait VersionConverter {
    /// Returns `None` if the version is not served, which drops its managers.
    fn convert(&self, object: &Value, api_version: &str) -> Option<Converted<'_>>;
}

/// A converted object, with the types of its version.
pub struct Converted<'s> {
    /// The object in the requested version.
    pub object: Value,
    /// The arena that `ty` refers to.
    pub schemas: &'s Schemas,
    /// The type of the object; `None` for a custom resource without a schema.
    pub ty: Option<TypeId>,
}

/// A converter for versions that differ only in `apiVersion`.
pub struct SameSchemaVersions<'s> {
    /// The arena that `ty` refers to.
    pub schemas: &'s Schemas,
    /// The type of all versions; `None` for a custom resource without a schema.
    pub ty: Option<TypeId>,
}

impl VersionConverter for SameSchemaVersions<'_> {
    fn convert(&self, object: &Value, api_version: &str) -> Option<Converted<'_>> {
        let expected = GroupVersion::parse(api_version)?;
        let current = object.get("apiVersion").and_then(Value::as_str).and_then(GroupVersion::parse);
        if current.is_some_and(|current| current.group != expected.group) {
            return None;
        }
        let mut object = object.clone();
        if let Value::Object(map) = &mut object {
            map.insert("apiVersion".to_owned(), Value::from(api_version));
        }
        Some(Converted { object, schemas: self.schemas, ty: self.ty })
    }
}
