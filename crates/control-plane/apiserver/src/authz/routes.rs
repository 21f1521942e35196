//! Lets the built-in Ingress controller take part in authorization and admission.

use coracle_api_meta::Value;
use coracle_store::{Key, Store};

use crate::storage::resources::object_key;

/// Returns the stored objects of a collection, such as `networking.k8s.io/ingresses`, by namespace and name. An empty
/// name selects all objects of the namespace, and an empty namespace then all of the collection.
pub type ReadObjects<'a> = &'a dyn Fn(&str, &str, &str) -> Vec<Value>;

/// The decisions of the built-in Ingress controller that the API server needs.
#[derive(Debug, Clone, Copy)]
pub struct RouteRules {
    /// The collections whose objects the functions below take.
    pub collections: &'static [&'static str],
    /// Returns the Secrets and ConfigMaps that an object names, as resource, namespace and name.
    pub references: fn(&Value) -> Vec<(&'static str, String, String)>,
    /// Returns whether the node may read the first object, because the second names it.
    pub node_may_read: fn(&str, &Value, &Value, ReadObjects<'_>) -> bool,
    /// Returns the Secrets, as namespace and name, that whoever writes an object must be allowed to read.
    pub lent_secrets: fn(&Value, ReadObjects<'_>) -> Vec<(String, String)>,
    /// Returns the warnings for whoever writes an object.
    pub warnings: fn(&Value, ReadObjects<'_>) -> Vec<String>,
}

/// See [`ReadObjects`].
pub(crate) fn read(store: &dyn Store, collection: &str, namespace: &str, name: &str) -> Vec<Value> {
    let key = object_key(namespace, name);
    let entries = match name {
        "" => store.local_range(collection, &key),
        _ => Vec::from_iter(store.local_get(&Key::new(collection, key))),
    };
    entries.iter().filter_map(|entry| Value::read(&entry.value).ok()).collect()
}
