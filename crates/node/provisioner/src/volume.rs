//! Decides which PVCs get a PV, builds the PV, and decides when it is reclaimed. Source:
//! `sig-storage-lib-external-provisioner`.

use std::path::{Path, PathBuf};

use coracle_api_types::Object;
use coracle_json::{Value, json};
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::api::storage::v1::StorageClass;

use crate::{Config, PROVISIONER};

const PROVISIONED_BY: &str = "pv.kubernetes.io/provisioned-by";
const ASKED_PROVISIONER: &str = "volume.kubernetes.io/storage-provisioner";
const SELECTED_NODE: &str = "volume.kubernetes.io/selected-node";
/// Keeps a PV until its directory is removed, even if the PV is deleted first.
pub(crate) const FINALIZER: &str = "external-provisioner.volume.kubernetes.io/finalizer";
const HOST_NAME: &str = "kubernetes.io/hostname";

/// What to do for a PVC.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Answer {
    /// The PVC is for another provisioner or node, or is not ready to be provisioned.
    Nothing,
    Volume {
        name: String,
        path: PathBuf,
        object: Value,
    },
    /// The PVC cannot be provisioned, for this reason.
    Refused(String),
}

pub(crate) fn answer(claim: &PersistentVolumeClaim, class: Option<&StorageClass>, config: &Config) -> Answer {
    let (Some(spec), Some(class)) = (&claim.spec, class) else { return Answer::Nothing };
    let is_bound = spec.volume_name.as_deref().is_some_and(|name| !name.is_empty());
    let waits = class.volume_binding_mode.as_deref() == Some("WaitForFirstConsumer");
    let is_turn = match claim.annotation(SELECTED_NODE) {
        Some(node) => node == config.node_name,
        None => !waits,
    };
    let is_ours = class.provisioner == PROVISIONER && claim.annotation(ASKED_PROVISIONER) == Some(PROVISIONER);
    if claim.is_deleting() || is_bound || !is_turn || !is_ours {
        return Answer::Nothing;
    }
    if let Some(why) = refusal(claim) {
        return Answer::Refused(format!("failed to provision volume with StorageClass {:?}: {why}", class.name()));
    }
    let name = format!("pvc-{}", claim.uid());
    let path = config.volumes_dir.join(format!("{name}_{}_{}", claim.namespace(), claim.name()));
    let object = object(&name, &path, claim, class, config);
    Answer::Volume { name, path, object }
}

fn refusal(claim: &PersistentVolumeClaim) -> Option<String> {
    let spec = claim.spec.as_ref()?;
    let modes = spec.access_modes.as_deref().unwrap_or_default();
    if spec.selector.is_some() {
        return Some("claim.Spec.Selector is not supported".to_owned());
    }
    if spec.volume_mode.as_deref() == Some("Block") {
        return Some(format!("{PROVISIONER} does not support block volume provisioning"));
    }
    if spec.data_source.is_some() || spec.data_source_ref.is_some() {
        return Some("a data source is not supported".to_owned());
    }
    if modes.iter().any(|mode| mode != "ReadWriteOnce" && mode != "ReadWriteOncePod") {
        return Some("only support ReadWriteOnce and ReadWriteOncePod access modes".to_owned());
    }
    None
}

fn object(name: &str, path: &Path, claim: &PersistentVolumeClaim, class: &StorageClass, config: &Config) -> Value {
    let spec = claim.spec.as_ref();
    let requests = spec.and_then(|spec| spec.resources.as_ref()?.requests.as_ref());
    let node = json!({"key": HOST_NAME, "operator": "In", "values": [config.node_name]});
    let mut volume = json!({
        "apiVersion": "v1",
        "kind": "PersistentVolume",
        "metadata": {"name": name, "annotations": {PROVISIONED_BY: PROVISIONER}, "finalizers": [FINALIZER]},
        "spec": {
            "capacity": {"storage": requests.and_then(|all| all.get("storage"))},
            "accessModes": spec.and_then(|spec| spec.access_modes.clone()),
            "persistentVolumeReclaimPolicy": class.reclaim_policy.as_deref().unwrap_or("Delete"),
            "storageClassName": class.name(),
            "volumeMode": "Filesystem",
            "claimRef": {
                "apiVersion": "v1",
                "kind": "PersistentVolumeClaim",
                "namespace": claim.namespace(),
                "name": claim.name(),
                "uid": claim.uid(),
                "resourceVersion": claim.resource_version(),
            },
            "local": {"path": path},
            "nodeAffinity": {"required": {"nodeSelectorTerms": [{"matchExpressions": [node]}]}},
        },
    });
    if let Some(options) = &class.mount_options {
        volume["spec"]["mountOptions"] = json!(options);
    }
    volume
}

/// How to reclaim a PV.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum End {
    /// Leave it unchanged.
    Stays,
    /// Let the PV be deleted, and keep its data.
    Unguarded,
    /// Remove the directory, then the PV.
    Removed(PathBuf),
    Refused(String),
}

/// `has_claim` is whether the PVC in the PV's `claimRef` still exists.
pub(crate) fn end(volume: &PersistentVolume, has_claim: bool, config: &Config) -> End {
    let Some(spec) = &volume.spec else { return End::Stays };
    if volume.annotation(PROVISIONED_BY).is_none() {
        return end_of_host_path(volume, has_claim);
    }
    if volume.annotation(PROVISIONED_BY) != Some(PROVISIONER) || !is_of_node(volume, &config.node_name) {
        return End::Stays;
    }
    let phase = volume.status.as_ref().and_then(|status| status.phase.as_deref()).unwrap_or_default();
    let is_free = !has_claim && (matches!(phase, "Released" | "Failed") || volume.is_deleting());
    if spec.persistent_volume_reclaim_policy.as_deref() != Some("Delete") {
        return if volume.is_deleting() { End::Unguarded } else { End::Stays };
    }
    if !is_free {
        return End::Stays;
    }
    match own_folder(volume, config) {
        Some(path) => End::Removed(path),
        None => End::Refused(format!("the path of the volume is not one of {}", config.volumes_dir.display())),
    }
}

/// Reclaims a manually created `hostPath` PV. Source: `hostPathDeleter` and the PV controller.
fn end_of_host_path(volume: &PersistentVolume, has_claim: bool) -> End {
    let Some(spec) = &volume.spec else { return End::Stays };
    let is_released = volume.status.as_ref().and_then(|status| status.phase.as_deref()) == Some("Released");
    let deletes = spec.persistent_volume_reclaim_policy.as_deref() == Some("Delete");
    if !is_released || !deletes || has_claim || volume.is_deleting() {
        return End::Stays;
    }
    match &spec.host_path {
        None if spec.csi.is_some() => End::Stays,
        None => {
            let why = format!(
                "error getting deleter volume plugin for volume {:?}: no deletable volume plugin matched",
                volume.name()
            );
            End::Refused(why)
        }
        Some(source) => {
            let path = PathBuf::from(&source.path);
            let is_plain = path.components().all(|part| !matches!(part, std::path::Component::ParentDir));
            if is_plain && path.starts_with("/tmp") && path != Path::new("/tmp") {
                return End::Removed(path);
            }
            let only = "host_path deleter only supports /tmp/.+ but received provided";
            End::Refused(format!("{only} {}", source.path))
        }
    }
}

fn is_of_node(volume: &PersistentVolume, node_name: &str) -> bool {
    let terms = || Some(&volume.spec.as_ref()?.node_affinity.as_ref()?.required.as_ref()?.node_selector_terms);
    let expressions = terms().into_iter().flatten().filter_map(|term| term.match_expressions.as_ref()).flatten();
    let names = |values: &Option<Vec<String>>| values.iter().flatten().any(|value| value == node_name);
    expressions.into_iter().any(|expression| expression.key == HOST_NAME && names(&expression.values))
}

/// Returns the PV's path if it is directly inside the volumes directory and named after the PV.
fn own_folder(volume: &PersistentVolume, config: &Config) -> Option<PathBuf> {
    let path = PathBuf::from(&volume.spec.as_ref()?.local.as_ref()?.path);
    let name = path.file_name()?.to_str()?;
    let is_ours = path.parent() == Some(&config.volumes_dir) && name.starts_with(&format!("{}_", volume.name()));
    is_ours.then_some(path)
}

#[cfg(test)]
mod tests {
    use super::*;
    use expect_test::expect;
    use k8s_openapi::serde::de::DeserializeOwned;

    fn read<K: DeserializeOwned>(value: Value) -> K {
        coracle_json::from_value(value).expect("object")
    }

    fn config() -> Config {
        Config { node_name: "n1".to_owned(), volumes_dir: "/data/volumes".into() }
    }

    fn class(mode: &str) -> StorageClass {
        read(json!({"metadata": {"name": "local-path"}, "provisioner": PROVISIONER, "volumeBindingMode": mode}))
    }

    fn claim(node: Option<&str>, spec: Value) -> PersistentVolumeClaim {
        let mut object = json!({
            "metadata": {"name": "c", "namespace": "a", "uid": "u1", "resourceVersion": "7", "annotations": {ASKED_PROVISIONER: PROVISIONER}},
            "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}},
        });
        if let Some(node) = node {
            object["metadata"]["annotations"][SELECTED_NODE] = node.into();
        }
        for (field, value) in spec.as_object().expect("fields") {
            object["spec"][field] = value.clone();
        }
        read(object)
    }

    #[test]
    fn a_claim_gets_a_folder_on_the_node_of_its_pod() {
        let waits = class("WaitForFirstConsumer");
        let given = |node, class: &StorageClass| answer(&claim(node, json!({})), Some(class), &config());
        assert_eq!(given(None, &waits), Answer::Nothing);
        assert_eq!(given(Some("n2"), &waits), Answer::Nothing);
        assert!(matches!(given(None, &class("Immediate")), Answer::Volume { .. }));
        let bound = claim(Some("n1"), json!({"volumeName": "v"}));
        assert_eq!(answer(&bound, Some(&waits), &config()), Answer::Nothing);
        let Answer::Volume { name, path, object } = given(Some("n1"), &waits) else { panic!("no volume") };
        assert_eq!((name.as_str(), path.to_str()), ("pvc-u1", Some("/data/volumes/pvc-u1_a_c")));
        expect![[r#"{"accessModes":["ReadWriteOnce"],"capacity":{"storage":"1Gi"},"claimRef":{"apiVersion":"v1","kind":"PersistentVolumeClaim","name":"c","namespace":"a","resourceVersion":"7","uid":"u1"},"local":{"path":"/data/volumes/pvc-u1_a_c"},"nodeAffinity":{"required":{"nodeSelectorTerms":[{"matchExpressions":[{"key":"kubernetes.io/hostname","operator":"In","values":["n1"]}]}]}},"persistentVolumeReclaimPolicy":"Delete","storageClassName":"local-path","volumeMode":"Filesystem"}"#]]
        .assert_eq(&sorted(&object["spec"]));
    }

    /// Sorts keys, because their order depends on which crates are built.
    fn sorted(value: &Value) -> String {
        fn sort(value: &Value) -> Value {
            match value {
                Value::Object(map) => {
                    let all: std::collections::BTreeMap<_, _> =
                        map.iter().map(|(key, value)| (key, sort(value))).collect();
                    json!(all)
                }
                Value::Array(list) => list.iter().map(sort).collect(),
                other => other.clone(),
            }
        }
        sort(value).to_string()
    }

    #[test]
    fn what_cannot_be_served_is_said() {
        let said = |spec: Value| match answer(&claim(Some("n1"), spec), Some(&class("WaitForFirstConsumer")), &config())
        {
            Answer::Refused(why) => why,
            other => panic!("{other:?}"),
        };
        let begin = "failed to provision volume with StorageClass \"local-path\": ";
        for (spec, why) in [
            (json!({"accessModes": ["ReadWriteMany"]}), "only support ReadWriteOnce and ReadWriteOncePod access modes"),
            (json!({"volumeMode": "Block"}), "coracle.local/local-path does not support block volume provisioning"),
            (json!({"selector": {"matchLabels": {"a": "b"}}}), "claim.Spec.Selector is not supported"),
        ] {
            assert_eq!(said(spec), format!("{begin}{why}"));
        }
    }

    #[test]
    fn paths_of_the_host_go_below_tmp_only() {
        let check = |path: &str, policy: &str, wanted: End| {
            let volume = json!({
                "metadata": {"name": "v"},
                "spec": {"hostPath": {"path": path}, "persistentVolumeReclaimPolicy": policy},
                "status": {"phase": "Released"},
            });
            assert_eq!(end(&read(volume), false, &config()), wanted, "{path}");
        };
        let only =
            |path: &str| End::Refused(format!("host_path deleter only supports /tmp/.+ but received provided {path}"));
        check("/tmp/a", "Delete", End::Removed("/tmp/a".into()));
        check("/tmp/a", "Retain", End::Stays);
        for path in ["/tmp", "/tmp/", "/data/a", "/tmp/../etc"] {
            check(path, "Delete", only(path));
        }
    }

    #[test]
    fn only_our_own_folders_are_removed() {
        let Answer::Volume { object, .. } =
            answer(&claim(Some("n1"), json!({})), Some(&class("WaitForFirstConsumer")), &config())
        else {
            panic!("no volume")
        };
        let check = |change: &[(&str, Value)], has_claim, wanted: End| {
            let mut object = object.clone();
            object["status"] = json!({"phase": "Released"});
            for (pointer, value) in change {
                *object.pointer_mut(pointer).expect("field") = value.clone();
            }
            assert_eq!(end(&read(object), has_claim, &config()), wanted, "{change:?}");
        };
        let path = PathBuf::from("/data/volumes/pvc-u1_a_c");
        check(&[], false, End::Removed(path.clone()));
        check(&[], true, End::Stays);
        check(&[("/status/phase", json!("Bound"))], false, End::Stays);
        check(&[("/spec/persistentVolumeReclaimPolicy", json!("Retain"))], false, End::Stays);
        let node = "/spec/nodeAffinity/required/nodeSelectorTerms/0/matchExpressions/0/values/0";
        check(&[(node, json!("n2"))], false, End::Stays);
        let refused = End::Refused("the path of the volume is not one of /data/volumes".to_owned());
        for other in
            ["/etc", "/data/volumes", "/data/volumes/../x", "/data/volumes/pvc-u2_a_c", "/data/volumes/pvc-u1_a_c/.."]
        {
            check(&[("/spec/local/path", json!(other))], false, refused.clone());
        }
        let mut deleted = object.clone();
        deleted["metadata"]["deletionTimestamp"] = json!("2026-01-01T00:00:00Z");
        assert_eq!(end(&read(deleted.clone()), false, &config()), End::Removed(path));
        assert_eq!(end(&read(deleted.clone()), true, &config()), End::Stays);
        deleted["spec"]["persistentVolumeReclaimPolicy"] = json!("Retain");
        assert_eq!(end(&read(deleted), true, &config()), End::Unguarded);
    }
}
