//! Recognizes the objects by which programs elect a leader, and takes a lock from a holder who may have lost it since.

use coracle_api_meta::object::ObjectExt as _;
use coracle_json::{Value, json};
use jiff::Timestamp;

use crate::item::LEASES;
use crate::{Item, products};

/// The collections in whose annotations programs keep locks and other state.
pub(crate) const RECORDS: [&str; 2] = ["configmaps", "endpoints"];
/// Holds a lock as JSON. Source: `LeaderElectionRecordAnnotationKey` of client-go.
const LEADER_RECORD: &str = "control-plane.alpha.kubernetes.io/leader";
/// A holder that never renews its lock.
const NOBODY: &str = "coracle-restore";

/// Returns who holds a lock that expires unless it is renewed.
pub(crate) fn holder(item: &Item) -> Option<String> {
    let (record, field) = record_of(item)?;
    record[field].as_str().filter(|holder| !holder.is_empty() && !record["renewTime"].is_null()).map(str::to_owned)
}

/// Returns the object with a lock that expires after one term, or `None` if it is not held.
///
/// A free lock could be taken at once, while its real holder still acts within the term that it was given.
pub(crate) fn expiring(item: &Item, now: Timestamp) -> Option<Value> {
    holder(item)?;
    let (mut record, field) = record_of(item)?;
    record[field] = json!(NOBODY);
    record["renewTime"] = json!(format!("{now:.6}"));

    let mut object = item.value.clone();
    match (item.collection.as_str(), field) {
        (LEASES, _) => object["spec"] = record,
        (_, "holderIdentity") => object["metadata"]["annotations"][LEADER_RECORD] = json!(record.to_string()),
        _ => object["metadata"]["annotations"] = record,
    }
    Some(object)
}

/// Returns the fields of a lock, and the name of the one with its holder.
fn record_of(item: &Item) -> Option<(Value, &'static str)> {
    if item.collection == LEASES {
        return Some((item.value["spec"].clone(), "holderIdentity"));
    }

    let annotations = item.value.at(&["metadata", "annotations"])?;
    match annotations[LEADER_RECORD].as_str() {
        _ if !RECORDS.contains(&item.collection.as_str()) => None,
        Some(text) => Some((coracle_json::from_str(text).ok()?, "holderIdentity")),
        None => {
            let field = products::ALL.iter().find_map(|product| product.holder_annotation(&item.value))?;
            Some((annotations.clone(), field))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_lock_that_expires_is_taken_from_its_holder() {
        let held = json!({"holderIdentity": "db-0", "renewTime": "then"});
        let annotated = |annotations: Value| json!({"metadata": {"annotations": annotations}});
        for (collection, object, is_taken) in [
            (LEASES, json!({"spec": held}), true),
            (LEASES, json!({"spec": {"holderIdentity": "db-0"}}), false),
            (LEASES, json!({"spec": {"holderIdentity": "", "renewTime": "then"}}), false),
            ("endpoints", annotated(json!({LEADER_RECORD: held.to_string()})), true),
            ("endpoints", annotated(json!({LEADER_RECORD: "[1]"})), false),
            ("configmaps", annotated(json!({"leader": "db-0", "renewTime": "then"})), true),
            ("configmaps", annotated(json!({"leader": "db-0"})), false),
        ] {
            let item = Item::new(collection, object);
            let after = expiring(&item, Timestamp::UNIX_EPOCH).and_then(|it| holder(&Item::new(collection, it)));
            assert_eq!(after.as_deref(), is_taken.then_some(NOBODY), "{}", item.value);
        }
    }
}
