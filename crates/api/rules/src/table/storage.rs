//! Printers for PVs, PVCs and the `storage.k8s.io` group.

use std::cmp::Reverse;

use coracle_api_meta::{ObjectExt, Value};
use jiff::Timestamp;

use super::Column;
use super::duration::age;
use super::rows::{AGE, NAME, Table, boolean, count, flag, format_scalar, integer, text, text_or, wide};

pub(crate) fn table(kind: &str) -> Option<Table> {
    Some(match kind {
        "StorageClass" => (
            const {
                &[
                    NAME,
                    text("Provisioner"),
                    text("ReclaimPolicy"),
                    text("VolumeBindingMode"),
                    text("AllowVolumeExpansion"),
                    AGE,
                ]
            },
            storage_class,
        ),
        "VolumeAttributesClass" => (const { &[NAME, text("DriverName"), AGE] }, attributes_class),
        "VolumeAttachment" => {
            (const { &[NAME, ATTACHER, text("PV"), text("Node"), boolean("Attached"), AGE] }, attachment)
        }
        "CSINode" => (const { &[NAME, integer("Drivers"), AGE] }, csi_node),
        "CSIDriver" => (
            const {
                &[
                    NAME,
                    boolean("AttachRequired"),
                    boolean("PodInfoOnMount"),
                    boolean("StorageCapacity"),
                    text("TokenRequests"),
                    boolean("RequiresRepublish"),
                    text("Modes"),
                    AGE,
                ]
            },
            csi_driver,
        ),
        _ => return None,
    })
}

const ATTACHER: Column = Column { format: "name", ..text("Attacher") };

pub(crate) const VOLUME: Table = (
    &[
        NAME,
        text("Capacity"),
        text("Access Modes"),
        text("Reclaim Policy"),
        text("Status"),
        text("Claim"),
        text("StorageClass"),
        text("VolumeAttributesClass"),
        text("Reason"),
        AGE,
        wide("VolumeMode"),
    ],
    volume,
);

pub(crate) const CLAIM: Table = (
    &[
        NAME,
        text("Status"),
        text("Volume"),
        text("Capacity"),
        text("Access Modes"),
        text("StorageClass"),
        text("VolumeAttributesClass"),
        AGE,
        wide("VolumeMode"),
    ],
    claim,
);

const MODES: [(&str, &str); 4] =
    [("ReadWriteOnce", "RWO"), ("ReadOnlyMany", "ROX"), ("ReadWriteMany", "RWX"), ("ReadWriteOncePod", "RWOP")];

fn access_modes(modes: &[Value]) -> String {
    let has = |mode: &str| modes.iter().any(|item| item.as_str() == Some(mode));
    MODES.iter().filter(|(mode, _)| has(mode)).map(|(_, short)| *short).collect::<Vec<_>>().join(",")
}

fn phase(object: &Value) -> &str {
    if object.is_deleting() { "Terminating" } else { object.str_at(&["status", "phase"]) }
}

/// Returns the storage class from the beta annotation, or else from the field.
fn class(object: &Value) -> &str {
    let old = object.annotations().and_then(|all| all.get("volume.beta.kubernetes.io/storage-class")?.as_str());
    old.unwrap_or_else(|| object.str_at(&["spec", "storageClassName"]))
}

/// An empty name is shown as is: it explicitly means no class.
fn attributes(object: &Value) -> &str {
    object.at(&["spec", "volumeAttributesClassName"]).and_then(Value::as_str).unwrap_or("<unset>")
}

fn volume(object: &Value, now: Timestamp) -> Vec<Value> {
    let claim = object.at(&["spec", "claimRef"]).filter(|claim| claim.is_object());
    let claim = claim.map(|claim| format!("{}/{}", claim.str_at(&["namespace"]), claim.str_at(&["name"])));
    vec![
        object.name().into(),
        format_scalar(object.at(&["spec", "capacity", "storage"])).unwrap_or_else(|| "0".to_owned()).into(),
        access_modes(object.items_at(&["spec", "accessModes"])).into(),
        object.str_at(&["spec", "persistentVolumeReclaimPolicy"]).into(),
        phase(object).into(),
        claim.unwrap_or_default().into(),
        class(object).into(),
        attributes(object).into(),
        object.str_at(&["status", "reason"]).into(),
        age(object, now).into(),
        text_or(object, &["spec", "volumeMode"], "<unset>").into(),
    ]
}

fn claim(object: &Value, now: Timestamp) -> Vec<Value> {
    let volume = object.str_at(&["spec", "volumeName"]);
    let bound = !volume.is_empty();
    let capacity = || format_scalar(object.at(&["status", "capacity", "storage"])).unwrap_or_else(|| "0".to_owned());
    vec![
        object.name().into(),
        phase(object).into(),
        volume.into(),
        if bound { capacity() } else { String::new() }.into(),
        if bound { access_modes(object.items_at(&["status", "accessModes"])) } else { String::new() }.into(),
        class(object).into(),
        attributes(object).into(),
        age(object, now).into(),
        text_or(object, &["spec", "volumeMode"], "<unset>").into(),
    ]
}

fn is_default(class: &Value) -> bool {
    ["storageclass.kubernetes.io/is-default-class", "storageclass.beta.kubernetes.io/is-default-class"]
        .iter()
        .any(|name| class.annotations().and_then(|all| all.get(*name)).and_then(Value::as_str) == Some("true"))
}

/// Leaves "(default)" only on the class that new claims get: the newest, and of those the first by name.
pub(super) fn keep_one_default(classes: &[Value], rows: &mut [Vec<Value>]) {
    let defaults = classes.iter().filter(|class| is_default(class));
    let effective = defaults.min_by_key(|class| (Reverse(class.meta_str("creationTimestamp")), class.name()));
    for (class, row) in classes.iter().zip(rows) {
        if effective.is_some_and(|effective| effective.name() != class.name()) {
            row[0] = class.name().into();
        }
    }
}

fn storage_class(object: &Value, now: Timestamp) -> Vec<Value> {
    let suffix = if is_default(object) { " (default)" } else { "" };
    vec![
        format!("{}{suffix}", object.name()).into(),
        object.str_at(&["provisioner"]).into(),
        text_or(object, &["reclaimPolicy"], "Delete").into(),
        text_or(object, &["volumeBindingMode"], "Immediate").into(),
        flag(object, &["allowVolumeExpansion"]).into(),
        age(object, now).into(),
    ]
}

fn attributes_class(object: &Value, now: Timestamp) -> Vec<Value> {
    vec![object.name().into(), object.str_at(&["driverName"]).into(), age(object, now).into()]
}

fn attachment(object: &Value, now: Timestamp) -> Vec<Value> {
    vec![
        object.name().into(),
        object.str_at(&["spec", "attacher"]).into(),
        object.str_at(&["spec", "source", "persistentVolumeName"]).into(),
        object.str_at(&["spec", "nodeName"]).into(),
        flag(object, &["status", "attached"]).into(),
        age(object, now).into(),
    ]
}

fn csi_node(object: &Value, now: Timestamp) -> Vec<Value> {
    vec![object.name().into(), count(object, &["spec", "drivers"]).into(), age(object, now).into()]
}

fn csi_driver(object: &Value, now: Timestamp) -> Vec<Value> {
    let spec = |field: &str| object.at(&["spec", field]);
    let tokens = spec("tokenRequests")
        .and_then(Value::as_array)
        .map(|requests| requests.iter().map(|request| request.str_at(&["audience"])).collect::<Vec<_>>().join(","));
    let modes: Vec<&str> =
        object.items_at(&["spec", "volumeLifecycleModes"]).iter().filter_map(Value::as_str).collect();
    vec![
        object.name().into(),
        spec("attachRequired").and_then(Value::as_bool).unwrap_or(true).into(),
        flag(object, &["spec", "podInfoOnMount"]).into(),
        flag(object, &["spec", "storageCapacity"]).into(),
        tokens.unwrap_or_else(|| "<unset>".to_owned()).into(),
        flag(object, &["spec", "requiresRepublish"]).into(),
        if modes.is_empty() { "<none>".to_owned() } else { modes.join(",") }.into(),
        age(object, now).into(),
    ]
}
