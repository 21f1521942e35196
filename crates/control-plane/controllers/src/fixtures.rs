//! Objects and caches for the tests of this crate.

use coracle_api_meta::{ObjectExt as _, ObjectKey};
use coracle_api_types::Object;
use coracle_client::Change;
use coracle_fake_api::FakeApi;
use coracle_json::{Value, json};
use tokio_util::sync::CancellationToken;

use crate::informers::Informers;

/// Returns an object of the namespace `ns`, whose UID is its name.
pub fn object(name: &str) -> Value {
    json!({"metadata": {"namespace": "ns", "name": name, "uid": name}})
}

/// Returns `object` with one more field, whose path has dots.
pub fn with(mut object: Value, path: &str, value: Value) -> Value {
    *path.split('.').fold(&mut object, |object, field| &mut object[field]) = value;
    object
}

/// Returns a reference to the controller `name`, whose UID is its name.
pub fn controller(api_version: &str, kind: &str, name: &str) -> Value {
    json!({"apiVersion": api_version, "kind": kind, "name": name, "uid": name, "controller": true})
}

/// Returns an object whose controller is of the group `apps`.
pub fn owned(name: &str, kind: &str, owner: &str) -> Value {
    with(object(name), "metadata.ownerReferences", json!([controller("apps/v1", kind, owner)]))
}

pub fn typed<K: Object>(object: &Value) -> K {
    K::from_value(object).expect("a valid object")
}

pub fn change<K: Object>(old: Option<&Value>, new: Option<&Value>) -> Change<K> {
    let key = old.or(new).map_or_else(ObjectKey::default, Value::object_key);
    Change { key, old: old.map(|old| typed::<K>(old).into()), new: new.map(|new| typed::<K>(new).into()) }
}

/// Returns synced informers that hold the objects, each given with the path of its collection.
pub async fn informers(objects: &[(&str, Value)]) -> Informers {
    let api = FakeApi::default();
    for (collection, object) in objects {
        api.put(collection, object.clone());
    }
    let informers = Informers::new(&api.client(), &CancellationToken::new());
    informers.wait_synced().await;
    informers
}

pub fn names(keys: Vec<ObjectKey>) -> Vec<String> {
    keys.into_iter().map(|key| key.name).collect()
}

/// Returns the same client for every controller.
pub fn clients(client: coracle_client::Client) -> crate::Clients {
    crate::Clients { manager: client.clone(), account: std::sync::Arc::new(move |_| client.clone()) }
}
