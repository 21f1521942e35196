//! Decides how a CSI VolumeSnapshot comes back.
//!
//! Created as it was, it would name a PVC, and the snapshot controller would take a new snapshot under the old name. So it
//! is imported: it names a VolumeSnapshotContent that has the driver's handle of the old one.

use std::collections::BTreeMap;

use coracle_api_meta::object::ObjectExt as _;
use coracle_json::{Value, json};
use coracle_plan_recreate::remove;

use crate::item::{Item, full_name, of_collection};

pub(crate) const SNAPSHOTS: &str = "snapshot.storage.k8s.io/volumesnapshots";
pub(crate) const CONTENTS: &str = "snapshot.storage.k8s.io/volumesnapshotcontents";
pub(crate) const GROUP_SNAPSHOTS: &str = "groupsnapshot.storage.k8s.io/volumegroupsnapshots";
/// The annotations of a VolumeSnapshotContent by which the controllers track a call of the driver.
const BEING_CREATED: &str = "snapshot.storage.kubernetes.io/volumesnapshot-being-created";
const BEING_DELETED: &str = "snapshot.storage.kubernetes.io/volumesnapshot-being-deleted";

/// How a missing VolumeSnapshot gets its VolumeSnapshotContent.
pub(crate) enum Import {
    /// This one is created.
    Create(Item),
    /// This one exists, and needs [`unbinding`].
    Rebind(Item),
    /// It is left out, for this reason.
    Lost(&'static str),
}

/// A driver, and its handle of a snapshot.
type DataId<'a> = (&'a str, Option<&'a str>);

/// The VolumeSnapshotContents of the backup and of the cluster.
pub(crate) struct ContentIndex<'a> {
    /// By the UID of their VolumeSnapshot. Any user can name the content of another, so only its own reference counts.
    saved: BTreeMap<&'a str, &'a Item>,
    /// By their data, and then by the full name of their VolumeSnapshot.
    current: BTreeMap<DataId<'a>, BTreeMap<String, Vec<&'a Value>>>,
}

impl<'a> ContentIndex<'a> {
    /// `saved` are the objects of the backup, and `current` the cluster's VolumeSnapshotContents.
    pub(crate) fn new(saved: &'a [Item], current: &'a [Value]) -> Self {
        let mut index = Self { saved: BTreeMap::new(), current: BTreeMap::new() };
        for item in of_collection(saved, CONTENTS) {
            index.saved.entry(owner(&item.value).str_at(&["uid"])).or_insert(item);
        }
        for content in current {
            let by_owner = index.current.entry(data_id(content)).or_default();
            by_owner.entry(full_name(owner(content))).or_default().push(content);
        }
        index
    }
}

pub(crate) fn decide(snapshot: &Value, contents: &ContentIndex<'_>) -> Import {
    let Some(saved) = contents.saved.get(snapshot.uid()).filter(|saved| handle(&saved.value).is_some()) else {
        return Import::Lost("it had not been taken");
    };

    let survivors = contents.current.get(&data_id(&saved.value));
    let own = survivors.and_then(|it| it.get(&full_name(&snapshot["metadata"]))).cloned().unwrap_or_default();
    if own.is_empty() && survivors.is_some() {
        return Import::Lost("its data now belongs to another VolumeSnapshot");
    }

    // The policy may have been changed since the backup.
    let is_kept = if own.is_empty() { is_retained(&saved.value) } else { own.iter().copied().all(is_retained) };
    if !is_kept {
        return Import::Lost("its deletionPolicy was Delete, and a backup has no data of CSI drivers");
    }

    match own.into_iter().find(|content| is_imported(content) && !content.is_deleting()) {
        Some(content) => Import::Rebind(Item::new(CONTENTS, content.clone())),
        None => Import::Create(new_content(snapshot, &saved.value)),
    }
}

/// Returns the merge patch that frees a VolumeSnapshotContent for a new VolumeSnapshot of the old name.
pub(crate) fn unbinding(content: &Value) -> Value {
    json!({
        "metadata": {"uid": content.uid(), "annotations": {BEING_DELETED: null}},
        "spec": {"volumeSnapshotRef": {"uid": null, "resourceVersion": null}},
    })
}

/// Returns the VolumeSnapshot that imports `content`.
pub(crate) fn importing(saved: &Item, content: &Item) -> Item {
    let mut snapshot = saved.clone();
    snapshot.value["spec"]["source"] = json!({"volumeSnapshotContentName": content.value.name()});
    remove(&mut snapshot.value, "", &["status"]);
    snapshot
}

/// The source of a content is immutable, and the controller binds an import only to one whose source is a snapshot.
fn new_content(snapshot: &Value, saved: &Value) -> Item {
    let mut content = saved.clone();
    if !is_imported(saved) {
        content["metadata"]["name"] = json!(format!("restored-{}", snapshot.uid()));
    }
    content["spec"]["source"] = json!({"snapshotHandle": handle(saved)});
    content["spec"]["deletionPolicy"] = json!("Retain");

    remove(&mut content, "", &["status"]);
    remove(&mut content, "/spec/volumeSnapshotRef", &["uid", "resourceVersion"]);
    remove(&mut content, "/metadata", &["finalizers"]);
    remove(&mut content, "/metadata/annotations", &[BEING_CREATED, BEING_DELETED]);
    Item::new(CONTENTS, content)
}

fn owner(content: &Value) -> &Value {
    &content["spec"]["volumeSnapshotRef"]
}

fn data_id(content: &Value) -> DataId<'_> {
    (content.str_at(&["spec", "driver"]), handle(content))
}

fn handle(content: &Value) -> Option<&str> {
    content["status"]["snapshotHandle"].as_str().or(content["spec"]["source"]["snapshotHandle"].as_str())
}

fn is_imported(content: &Value) -> bool {
    !content["spec"]["source"]["snapshotHandle"].is_null()
}

fn is_retained(content: &Value) -> bool {
    content["spec"]["deletionPolicy"] == "Retain"
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `facts` are words that say how it differs from a retained content that the controller made for `shop/monday`.
    fn content(facts: &str) -> Value {
        let choose = |fact: &str, yes: &'static str, no: &'static str| if facts.contains(fact) { yes } else { no };
        let owner = json!({"namespace": choose("foreign", "other", "shop"), "name": "monday", "uid": choose("foreign", "2", "1")});
        let mut content = json!({
            "metadata": {"name": facts},
            "spec": {"driver": "disks", "deletionPolicy": choose("delete", "Delete", "Retain"), "volumeSnapshotRef": owner},
        });
        content["spec"]["source"][choose("imported", "snapshotHandle", "volumeHandle")] = json!("a");
        content["status"][choose("pending", "error", "snapshotHandle")] = json!(choose("later", "b", "a"));
        content
    }

    #[test]
    fn a_snapshot_gets_its_own_retained_data_or_none() {
        let snapshot = json!({"metadata": {"namespace": "shop", "name": "monday", "uid": "1"}});
        for (saved, current, expected) in [
            ("retained", "", "create restored-1"),
            ("retained", "retained", "create restored-1"),
            ("delete", "retained", "create restored-1"),
            ("imported", "", "create imported"),
            ("retained", "retained imported", "rebind imported"),
            ("retained", "imported-later", "create restored-1"),
            ("delete", "", "its deletionPolicy"),
            ("retained", "delete", "its deletionPolicy"),
            ("retained", "imported-foreign", "its data now belongs"),
            ("foreign", "", "it had not been taken"),
            ("pending", "", "it had not been taken"),
        ] {
            let contents = Vec::from_iter(current.split_whitespace().map(content));
            let outcome = match decide(&snapshot, &ContentIndex::new(&[Item::new(CONTENTS, content(saved))], &contents))
            {
                Import::Create(content) => format!("create {}", content.value.name()),
                Import::Rebind(content) => format!("rebind {}", content.value.name()),
                Import::Lost(reason) => reason.to_owned(),
            };
            assert!(outcome.starts_with(expected), "{saved}, {current}: {outcome}");
        }
    }
}
