//! Field management (`metadata.managedFields`) for all writes, and server-side apply.
//!
//! Source: upstream's `k8s.io/apimachinery/pkg/util/managedfields` and structured-merge-diff v6 `merge`.

mod apply;
mod cap;
mod conflict;
mod entries;
mod last_applied;
mod prune;
mod scale;
mod update;
mod updater;
mod user_agent;
mod versions;

use coracle_api_meta::object::ObjectExt;
use coracle_api_meta::{Gvk, Map, Value};
use coracle_api_schema::{Schemas, TypeId};

pub use conflict::{ApplyError, Conflict};
use entries::{Managed, ManagerId, Operation};
pub use entries::{revert_times_if_unchanged, validate_managed_fields};
pub use scale::{ScaleMapping, scale_to_parent, scale_to_subresource};
use updater::Updater;
pub use user_agent::manager_name;
pub use versions::{Converted, SameSchemaVersions, VersionConverter};

use crate::fields::FieldFilter;
use crate::typed::{Shape, Types};

/// Tracks field ownership for one request to one version of a resource.
#[derive(Clone, Copy)]
pub struct FieldManager<'a> {
    /// The arena that `ty` refers to.
    pub schemas: &'a Schemas,
    /// `None` for custom resources without a schema.
    pub ty: Option<TypeId>,
    /// The kind of the request. Subresources such as `scale` have their own kind.
    pub gvk: &'a Gvk,
    /// Empty for the main resource.
    pub subresource: &'a str,
    /// The fields that the strategy resets for this request.
    pub filter: &'a FieldFilter,
    /// Converts the object for managers that wrote through another API version.
    pub versions: &'a dyn VersionConverter,
    /// RFC 3339 in UTC with seconds: `2026-01-31T12:00:00Z`.
    pub time: &'a str,
}

impl<'a> FieldManager<'a> {
    fn types(&self) -> Types<'a> {
        Types { schemas: self.schemas }
    }

    fn shape(&self) -> Shape {
        self.ty.map_or(Shape::Custom, Shape::Typed)
    }

    fn id(&self, manager: &str, operation: Operation) -> ManagerId {
        ManagerId {
            manager: if manager.is_empty() { "unknown".to_owned() } else { manager.to_owned() },
            operation,
            api_version: if operation == Operation::Apply { String::new() } else { self.gvk.api_version() },
            subresource: self.subresource.to_owned(),
        }
    }

    fn updater(&self) -> Updater<'a> {
        Updater {
            types: self.types(),
            shape: self.shape(),
            api_version: self.gvk.api_version(),
            filter: self.filter,
            versions: self.versions,
        }
    }

    /// Formats `default/web; apps/v1, Kind=Deployment` for error messages.
    fn describe(object: &Value) -> String {
        format!("{}/{}; {}", object.namespace(), object.name(), Self::format_gvk(object))
    }

    /// Formats `apps/v1, Kind=Deployment`, or `/v1, Kind=Pod` for the core group.
    fn format_gvk(object: &Value) -> String {
        let version = object.api_version();
        let slash = if version.contains('/') { "" } else { "/" };
        format!("{slash}{version}, Kind={}", object.kind())
    }
}

/// Stores the entries in the object, or removes the field if there are none.
fn write_managed(object: &mut Value, managed: &Managed) {
    match entries::encode(managed) {
        Some(entries) => object.set_meta("managedFields", entries),
        None => object.remove_meta("managedFields"),
    }
}

fn without_managed(object: Option<&Value>) -> Value {
    let Some(Value::Object(object)) = object else { return Value::Object(Map::new()) };
    let mut copy = Map::with_capacity(object.len());
    for (key, value) in object {
        let value = match value {
            Value::Object(metadata) if key == "metadata" => {
                let kept = metadata.iter().filter(|(field, _)| *field != "managedFields");
                Value::Object(kept.map(|(field, value)| (field.clone(), value.clone())).collect())
            }
            other => other.clone(),
        };
        copy.insert(key.clone(), value);
    }
    Value::Object(copy)
}
