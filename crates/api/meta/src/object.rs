//! Metadata accessors for dynamic objects.

use crate::{GroupVersion, Gvk, Map, ObjectKey, Value};

/// Accessors for the fields common to all objects. Getters return an empty value if a field is missing or mistyped.
pub trait ObjectExt {
    /// Returns `apiVersion`, such as `apps/v1`.
    fn api_version(&self) -> &str;
    /// Returns `kind`, such as `Deployment`.
    fn kind(&self) -> &str;
    /// Returns `None` if `kind` is missing or `apiVersion` is malformed.
    fn gvk(&self) -> Option<Gvk>;
    /// Returns `metadata`, if it is an object.
    fn meta(&self) -> Option<&Map>;
    /// Returns `metadata`, creating it if missing, or `None` if the value is not an object.
    fn meta_mut(&mut self) -> Option<&mut Map>;
    /// Returns a string field of `metadata`.
    fn meta_str(&self, field: &str) -> &str;
    /// Sets a field of `metadata`, which is created if it is missing.
    fn set_meta(&mut self, field: &str, value: impl Into<Value>);
    /// Removes a field of `metadata`, if it is there.
    fn remove_meta(&mut self, field: &str);
    /// Returns `metadata.name`, which is empty until a name has been generated.
    fn name(&self) -> &str {
        self.meta_str("name")
    }
    /// Returns `metadata.namespace`, which is empty for a cluster-scoped object.
    fn namespace(&self) -> &str {
        self.meta_str("namespace")
    }
    /// Returns `metadata.uid`, which is empty until the server has created the object.
    fn uid(&self) -> &str {
        self.meta_str("uid")
    }
    /// Returns `metadata.resourceVersion`, which is empty until the object has been stored.
    fn resource_version(&self) -> &str {
        self.meta_str("resourceVersion")
    }
    /// Returns the namespace and the name.
    fn object_key(&self) -> ObjectKey {
        ObjectKey::new(self.namespace(), self.name())
    }
    /// Returns `metadata.labels`, if it is an object.
    fn labels(&self) -> Option<&Map>;
    /// Returns `metadata.annotations`, if it is an object.
    fn annotations(&self) -> Option<&Map>;
    /// Returns the value of a label.
    fn label(&self, key: &str) -> Option<&str> {
        self.labels()?.get(key)?.as_str()
    }
    /// Returns the value of an annotation.
    fn annotation(&self, key: &str) -> Option<&str> {
        self.annotations()?.get(key)?.as_str()
    }
    /// Returns whether `metadata.deletionTimestamp` is set.
    fn is_deleting(&self) -> bool {
        self.at(&["metadata", "deletionTimestamp"]).is_some_and(|time| !time.is_null())
    }
    /// Returns the items of an array. Any other value has none.
    fn items(&self) -> &[Value];
    /// Returns the items of the array at a path of field names.
    fn items_at(&self, path: &[&str]) -> &[Value] {
        self.at(path).map_or(&[], Value::items)
    }
    /// Returns the value at a path of field names.
    fn at(&self, path: &[&str]) -> Option<&Value>;
    /// Returns the string at a path of field names, or `""`.
    fn str_at(&self, path: &[&str]) -> &str {
        self.at(path).and_then(Value::as_str).unwrap_or_default()
    }
}

impl ObjectExt for Value {
    fn api_version(&self) -> &str {
        self.str_at(&["apiVersion"])
    }

    fn kind(&self) -> &str {
        self.str_at(&["kind"])
    }

    fn gvk(&self) -> Option<Gvk> {
        let gv = GroupVersion::parse(self.api_version())?;
        (!self.kind().is_empty()).then(|| Gvk::new(gv.group, gv.version, self.kind()))
    }

    fn meta(&self) -> Option<&Map> {
        self.get("metadata")?.as_object()
    }

    fn meta_mut(&mut self) -> Option<&mut Map> {
        let object = self.as_object_mut()?;
        if !object.contains_key("metadata") {
            object.insert("metadata".to_owned(), Value::Null);
        }
        let meta = object.get_mut("metadata")?;
        if meta.is_null() {
            *meta = Value::Object(Map::new());
        }
        meta.as_object_mut()
    }

    fn meta_str(&self, field: &str) -> &str {
        self.meta().and_then(|meta| meta.get(field)).and_then(Value::as_str).unwrap_or_default()
    }

    fn set_meta(&mut self, field: &str, value: impl Into<Value>) {
        let Some(meta) = self.meta_mut() else { return };
        match meta.get_mut(field) {
            Some(slot) => *slot = value.into(),
            None => drop(meta.insert(field.to_owned(), value.into())),
        }
    }

    fn remove_meta(&mut self, field: &str) {
        if let Some(meta) = self.meta_mut() {
            meta.shift_remove(field);
        }
    }

    fn labels(&self) -> Option<&Map> {
        self.meta()?.get("labels")?.as_object()
    }

    fn annotations(&self) -> Option<&Map> {
        self.meta()?.get("annotations")?.as_object()
    }

    fn items(&self) -> &[Value] {
        self.as_array().map_or(&[], Vec::as_slice)
    }

    fn at(&self, path: &[&str]) -> Option<&Value> {
        path.iter().try_fold(self, |value, field| value.get(field))
    }
}

#[cfg(test)]
mod tests {
    use coracle_json::json;

    use super::*;

    #[test]
    fn null_and_mistyped_fields_count_as_absent() {
        let odd = json!({"metadata": {"deletionTimestamp": null, "labels": {"a": 1}, "finalizers": "x"}});
        assert!(!odd.is_deleting());
        assert_eq!((odd.label("a"), odd.annotation("a")), (None, None));
        assert!(odd.items_at(&["metadata", "finalizers"]).is_empty());

        let set = json!({"metadata": {"deletionTimestamp": "t", "labels": {"a": "b"}, "finalizers": ["x"]}});
        assert!(set.is_deleting());
        assert_eq!(set.label("a"), Some("b"));
        assert_eq!(set.items_at(&["metadata", "finalizers"]), [json!("x")]);
    }
}
