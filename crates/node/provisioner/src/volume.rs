//! Decides which PVCs get a PV, builds the PV, and decides when it is reclaimed. Source:
//! `sig-storage-lib-external-provisioner`.

use std::path::{Path, PathBuf};

use coracle_api_meta::Quantity;
use coracle_api_types::Object;
use coracle_json::{Value, json};
use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::api::storage::v1::StorageClass;

use crate::{Config, PROVISIONER};

const PROVISIONED_BY: &str = "pv.kubernetes.io/provisioned-by";
const STORAGE_PROVISIONER: &str = "volume.kubernetes.io/storage-provisioner";
const SELECTED_NODE: &str = "volume.kubernetes.io/selected-node";
/// Keeps a PV until its directory is removed, even if the PV is deleted first.
pub(crate) const FINALIZER: &str = "external-provisioner.volume.kubernetes.io/finalizer";
const HOST_NAME: &str = "kubernetes.io/hostname";

/// What to do for a PVC.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Provision {
    /// The PVC is for another provisioner or node, or is not ready to be provisioned.
    Skip,
    Volume {
        name: String,
        path: PathBuf,
        object: Value,
    },
    /// The PVC cannot be provisioned, for this reason.
    Reject(String),
}

pub(crate) fn plan_provision(
    claim: &PersistentVolumeClaim,
    class: Option<&StorageClass>,
    config: &Config,
) -> Provision {
    let (Some(spec), Some(class)) = (&claim.spec, class) else { return Provision::Skip };
    let is_bound = spec.volume_name.as_deref().is_some_and(|name| !name.is_empty());
    let waits = class.volume_binding_mode.as_deref() == Some("WaitForFirstConsumer");
    let is_selected = match claim.annotation(SELECTED_NODE) {
        Some(node) => node == config.node_name,
        None => !waits,
    };
    let is_ours = class.provisioner == PROVISIONER && claim.annotation(STORAGE_PROVISIONER) == Some(PROVISIONER);
    if !config.provision || claim.is_deleting() || is_bound || !is_selected || !is_ours {
        return Provision::Skip;
    }
    if let Some(reason) = unsupported_reason(claim) {
        return Provision::Reject(format!("failed to provision volume with StorageClass {:?}: {reason}", class.name()));
    }
    let name = format!("pvc-{}", claim.uid());
    let path = config.volumes_dir.join(format!("{name}_{}_{}", claim.namespace(), claim.name()));
    let object = object(&name, &path, claim, class, config);
    Provision::Volume { name, path, object }
}

/// Whether the class allows volumes on the node. Source: `MatchTopologySelectorTerms`.
pub(crate) fn allows(class: &StorageClass, node: &Node) -> bool {
    let terms = class.allowed_topologies.as_deref().unwrap_or_default();
    terms.is_empty()
        || terms.iter().filter_map(|term| term.match_label_expressions.as_ref().filter(|all| !all.is_empty())).any(
            |all| all.iter().all(|wanted| wanted.values.iter().any(|value| node.label(&wanted.key) == Some(value))),
        )
}

fn unsupported_reason(claim: &PersistentVolumeClaim) -> Option<String> {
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

/// Returns the size that a PVC requests.
pub(crate) fn requested(claim: &PersistentVolumeClaim) -> Option<Quantity> {
    Quantity::parse(&claim.spec.as_ref()?.resources.as_ref()?.requests.as_ref()?.get("storage")?.0).ok()
}

/// Returns the directory of a volume of this node and its new size, if its PVC requests more than it has.
pub(crate) fn plan_expansion(
    volume: &PersistentVolume,
    claim: &PersistentVolumeClaim,
    config: &Config,
) -> Option<(PathBuf, Quantity)> {
    let spec = volume.spec.as_ref()?;
    let is_ours = volume.annotation(PROVISIONED_BY) == Some(PROVISIONER) && is_on_node(volume, &config.node_name);
    let is_bound = spec.claim_ref.as_ref()?.uid.as_deref() == Some(claim.uid());
    let current = Quantity::parse(&spec.capacity.as_ref()?.get("storage")?.0).ok()?;
    let size = requested(claim).filter(|size| is_ours && is_bound && *size > current)?;
    Some((managed_dir(volume, config)?, size))
}

/// How to reclaim a PV.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Reclaim {
    /// Leave it unchanged.
    Keep,
    /// Let the PV be deleted, and keep its data.
    RemoveFinalizer,
    /// Remove the directory, then the PV.
    Delete(PathBuf),
    Reject(String),
}

/// `has_claim` is whether the PVC in the PV's `claimRef` still exists.
pub(crate) fn plan_reclaim(volume: &PersistentVolume, has_claim: bool, config: &Config) -> Reclaim {
    let Some(spec) = &volume.spec else { return Reclaim::Keep };
    if volume.annotation(PROVISIONED_BY).is_none() {
        return if config.reclaim_manual_volumes { plan_host_path_reclaim(volume, has_claim) } else { Reclaim::Keep };
    }
    if volume.annotation(PROVISIONED_BY) != Some(PROVISIONER) || !is_on_node(volume, &config.node_name) {
        return Reclaim::Keep;
    }
    let phase = volume.status.as_ref().and_then(|status| status.phase.as_deref()).unwrap_or_default();
    let is_free = !has_claim && (matches!(phase, "Released" | "Failed") || volume.is_deleting());
    if spec.persistent_volume_reclaim_policy.as_deref() != Some("Delete") {
        return if volume.is_deleting() { Reclaim::RemoveFinalizer } else { Reclaim::Keep };
    }
    if !is_free {
        return Reclaim::Keep;
    }
    match managed_dir(volume, config) {
        Some(path) => Reclaim::Delete(path),
        None => Reclaim::Reject(format!("the path of the volume is not one of {}", config.volumes_dir.display())),
    }
}

/// Reclaims a manually created `hostPath` PV. Source: `hostPathDeleter` and the PV controller.
fn plan_host_path_reclaim(volume: &PersistentVolume, has_claim: bool) -> Reclaim {
    let Some(spec) = &volume.spec else { return Reclaim::Keep };
    let is_released = volume.status.as_ref().and_then(|status| status.phase.as_deref()) == Some("Released");
    let deletes = spec.persistent_volume_reclaim_policy.as_deref() == Some("Delete");
    if !is_released || !deletes || has_claim || volume.is_deleting() {
        return Reclaim::Keep;
    }
    match &spec.host_path {
        None if spec.csi.is_some() => Reclaim::Keep,
        None => {
            let reason = format!(
                "error getting deleter volume plugin for volume {:?}: no deletable volume plugin matched",
                volume.name()
            );
            Reclaim::Reject(reason)
        }
        Some(source) => {
            let path = PathBuf::from(&source.path);
            let is_plain = path.components().all(|part| !matches!(part, std::path::Component::ParentDir));
            if is_plain && path.starts_with("/tmp") && path != Path::new("/tmp") {
                return Reclaim::Delete(path);
            }
            let only = "host_path deleter only supports /tmp/.+ but received provided";
            Reclaim::Reject(format!("{only} {}", source.path))
        }
    }
}

/// Returns the nodes of a PV whose deletion waits only for the provisioner there.
pub(crate) fn awaited_nodes(volume: &PersistentVolume) -> Vec<&str> {
    let is_bound = volume.status.as_ref().and_then(|status| status.phase.as_deref()) == Some("Bound");
    let has_finalizer = volume.metadata.finalizers.iter().flatten().any(|finalizer| finalizer == FINALIZER);
    let is_ours = volume.annotation(PROVISIONED_BY) == Some(PROVISIONER);
    if is_ours && has_finalizer && volume.is_deleting() && !is_bound {
        node_names(volume).collect()
    } else {
        Vec::new()
    }
}

pub(crate) fn is_on_node(volume: &PersistentVolume, node_name: &str) -> bool {
    node_names(volume).any(|name| name == node_name)
}

fn node_names(volume: &PersistentVolume) -> impl Iterator<Item = &str> {
    let required = volume.spec.as_ref().and_then(|spec| spec.node_affinity.as_ref()?.required.as_ref());
    let terms = required.into_iter().flat_map(|required| &required.node_selector_terms);
    let expressions = terms.flat_map(|term| term.match_expressions.iter().flatten());
    let host_names = expressions.filter(|expression| expression.key == HOST_NAME);
    host_names.flat_map(|expression| expression.values.iter().flatten()).map(String::as_str)
}

/// Returns the PV's path if it is directly inside the volumes directory and named after the PV.
fn managed_dir(volume: &PersistentVolume, config: &Config) -> Option<PathBuf> {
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
        Config {
            node_name: "n1".to_owned(),
            volumes_dir: "/data/volumes".into(),
            reclaim_manual_volumes: true,
            provision: true,
        }
    }

    fn class(mode: &str) -> StorageClass {
        read(json!({"metadata": {"name": "local-path"}, "provisioner": PROVISIONER, "volumeBindingMode": mode}))
    }

    fn claim(node: Option<&str>, spec: Value) -> PersistentVolumeClaim {
        let mut object = json!({
            "metadata": {"name": "c", "namespace": "a", "uid": "u1", "resourceVersion": "7", "annotations": {STORAGE_PROVISIONER: PROVISIONER}},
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
    fn only_a_deleted_volume_without_a_claim_waits_for_its_node() {
        let awaited = |provisioner: &str, deleted: Option<&str>, phase: &str| {
            let mut volume = object("v", Path::new("/v"), &claim(None, json!({})), &class("Immediate"), &config());
            volume["metadata"]["annotations"][PROVISIONED_BY] = provisioner.into();
            volume["metadata"]["deletionTimestamp"] = json!(deleted);
            volume["status"] = json!({"phase": phase});
            awaited_nodes(&read(volume)).join(",")
        };
        let deleted = Some("2026-01-01T00:00:00Z");
        assert_eq!(awaited(PROVISIONER, deleted, "Released"), "n1");
        assert_eq!(awaited(PROVISIONER, deleted, "Bound"), "");
        assert_eq!(awaited(PROVISIONER, None, "Released"), "");
        assert_eq!(awaited("rancher.io/local-path", deleted, "Released"), "");
    }

    #[test]
    fn provisions_on_the_selected_node() {
        let waits = class("WaitForFirstConsumer");
        let plan = |node, class: &StorageClass| plan_provision(&claim(node, json!({})), Some(class), &config());
        assert_eq!(plan(None, &waits), Provision::Skip);
        assert_eq!(plan(Some("n2"), &waits), Provision::Skip);
        assert!(matches!(plan(None, &class("Immediate")), Provision::Volume { .. }));
        let bound = claim(Some("n1"), json!({"volumeName": "v"}));
        assert_eq!(plan_provision(&bound, Some(&waits), &config()), Provision::Skip);
        let disabled = Config { provision: false, ..config() };
        assert_eq!(plan_provision(&claim(Some("n1"), json!({})), Some(&waits), &disabled), Provision::Skip);
        let Provision::Volume { name, path, object } = plan(Some("n1"), &waits) else { panic!("no volume") };
        assert_eq!((name.as_str(), path.to_str()), ("pvc-u1", Some("/data/volumes/pvc-u1_a_c")));
        expect![[r#"{"accessModes":["ReadWriteOnce"],"capacity":{"storage":"1Gi"},"claimRef":{"apiVersion":"v1","kind":"PersistentVolumeClaim","name":"c","namespace":"a","resourceVersion":"7","uid":"u1"},"local":{"path":"/data/volumes/pvc-u1_a_c"},"nodeAffinity":{"required":{"nodeSelectorTerms":[{"matchExpressions":[{"key":"kubernetes.io/hostname","operator":"In","values":["n1"]}]}]}},"persistentVolumeReclaimPolicy":"Delete","storageClassName":"local-path","volumeMode":"Filesystem"}"#]]
        .assert_eq(&sorted(&object["spec"]));
    }

    #[test]
    fn allowed_topologies_select_nodes() {
        let node: Node = read(json!({"metadata": {"labels": {"zone": "a"}}}));
        let in_zones = |zones: &[&str]| {
            let terms = json!([{"matchLabelExpressions": [{"key": "zone", "values": zones}]}]);
            allows(&read(json!({"metadata": {}, "provisioner": PROVISIONER, "allowedTopologies": terms})), &node)
        };
        assert!(allows(&class("Immediate"), &node) && in_zones(&["b", "a"]) && !in_zones(&["b"]));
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
    fn rejects_unsupported_pvcs() {
        let rejection = |spec: Value| match plan_provision(
            &claim(Some("n1"), spec),
            Some(&class("WaitForFirstConsumer")),
            &config(),
        ) {
            Provision::Reject(reason) => reason,
            other => panic!("{other:?}"),
        };
        let prefix = "failed to provision volume with StorageClass \"local-path\": ";
        for (spec, reason) in [
            (json!({"accessModes": ["ReadWriteMany"]}), "only support ReadWriteOnce and ReadWriteOncePod access modes"),
            (json!({"volumeMode": "Block"}), "coracle.local/local-path does not support block volume provisioning"),
            (json!({"selector": {"matchLabels": {"a": "b"}}}), "claim.Spec.Selector is not supported"),
        ] {
            assert_eq!(rejection(spec), format!("{prefix}{reason}"));
        }
    }

    #[test]
    fn deletes_host_paths_only_below_tmp() {
        let check = |path: &str, policy: &str, expected: Reclaim| {
            let volume = json!({
                "metadata": {"name": "v"},
                "spec": {"hostPath": {"path": path}, "persistentVolumeReclaimPolicy": policy},
                "status": {"phase": "Released"},
            });
            let volume = read(volume);
            assert_eq!(plan_reclaim(&volume, false, &config()), expected, "{path}");
            let worker = Config { reclaim_manual_volumes: false, ..config() };
            assert_eq!(plan_reclaim(&volume, false, &worker), Reclaim::Keep, "{path}");
        };
        let only = |path: &str| {
            Reclaim::Reject(format!("host_path deleter only supports /tmp/.+ but received provided {path}"))
        };
        check("/tmp/a", "Delete", Reclaim::Delete("/tmp/a".into()));
        check("/tmp/a", "Retain", Reclaim::Keep);
        for path in ["/tmp", "/tmp/", "/data/a", "/tmp/../etc"] {
            check(path, "Delete", only(path));
        }
    }

    #[test]
    fn deletes_only_provisioned_directories() {
        let Provision::Volume { object, .. } =
            plan_provision(&claim(Some("n1"), json!({})), Some(&class("WaitForFirstConsumer")), &config())
        else {
            panic!("no volume")
        };
        let check = |change: &[(&str, Value)], has_claim, expected: Reclaim| {
            let mut object = object.clone();
            object["status"] = json!({"phase": "Released"});
            for (pointer, value) in change {
                *object.pointer_mut(pointer).expect("field") = value.clone();
            }
            assert_eq!(plan_reclaim(&read(object), has_claim, &config()), expected, "{change:?}");
        };
        let path = PathBuf::from("/data/volumes/pvc-u1_a_c");
        check(&[], false, Reclaim::Delete(path.clone()));
        check(&[], true, Reclaim::Keep);
        check(&[("/status/phase", json!("Bound"))], false, Reclaim::Keep);
        check(&[("/spec/persistentVolumeReclaimPolicy", json!("Retain"))], false, Reclaim::Keep);
        let node = "/spec/nodeAffinity/required/nodeSelectorTerms/0/matchExpressions/0/values/0";
        check(&[(node, json!("n2"))], false, Reclaim::Keep);
        let refused = Reclaim::Reject("the path of the volume is not one of /data/volumes".to_owned());
        for other in
            ["/etc", "/data/volumes", "/data/volumes/../x", "/data/volumes/pvc-u2_a_c", "/data/volumes/pvc-u1_a_c/.."]
        {
            check(&[("/spec/local/path", json!(other))], false, refused.clone());
        }
        let mut deleted = object.clone();
        deleted["metadata"]["deletionTimestamp"] = json!("2026-01-01T00:00:00Z");
        assert_eq!(plan_reclaim(&read(deleted.clone()), false, &config()), Reclaim::Delete(path));
        assert_eq!(plan_reclaim(&read(deleted.clone()), true, &config()), Reclaim::Keep);
        deleted["spec"]["persistentVolumeReclaimPolicy"] = json!("Retain");
        assert_eq!(plan_reclaim(&read(deleted), true, &config()), Reclaim::RemoveFinalizer);
    }
}
