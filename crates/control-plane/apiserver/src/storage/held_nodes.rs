//! Reads the records that hold deleted nodes.

use coracle_api_access::admission::node_isolation::{RECORDS_NAMESPACE, hold};
use coracle_api_meta::Value;
use coracle_store::{Entry, Key, Store};

use super::resources::object_key;
use crate::storage;

pub(crate) const RECORDS: &str = "configmaps";

/// Returns whether a stored Node is held.
pub(crate) fn is_held(store: &dyn Store, node: &Entry) -> bool {
    store.local_get(&record_key(node.name())).is_some_and(|record| hold::holds(&parsed(&record), &parsed(node)))
}

pub(crate) fn record_key(node: &str) -> Key {
    Key::new(RECORDS, object_key(RECORDS_NAMESPACE, &hold::record_name(node)))
}

/// The server has encoded the entry itself.
pub(crate) fn parsed(entry: &Entry) -> Value {
    storage::parse(&entry.value).unwrap_or(Value::Null)
}
