//! Applies a Kubernetes version's feature gates to objects. The fields of a gate that is off are dropped, unless the
//! stored object already uses them, and those of a gate that is on get their defaults.

mod fields;

use std::collections::HashSet;

use coracle_api_meta::{Gate, KubeVersion, ObjectExt, Value};

use self::fields::{GATED, Root};
use crate::edit::{items_mut, object_mut, remove_field, set_default};
use crate::validate::pod::CONTAINER_LISTS;

/// Drops the fields of disabled features from `new`. `old` is the stored object.
pub(crate) fn drop_disabled(version: KubeVersion, kind: &str, new: &mut Value, old: Option<&Value>) {
    // Deprecated and read-only.
    if kind == "EndpointSlice" {
        items_mut(new, "endpoints").for_each(|endpoint| remove_field(endpoint, "deprecatedTopology"));
    }

    // What an update leaves as it is needs no search, and so stays unparsed.
    let is_changed = |part: &&str| old.is_none_or(|old| old.get(part) != new.get(part));
    let changed: Vec<&str> = ["spec", "status", "template"].into_iter().filter(is_changed).collect();

    for &(gate, root, paths) in GATED.iter().filter(|row| version.state(row.0) == Some(false)) {
        let Some(prefix) = root.path_in(kind) else { continue };
        let part = prefix.first().copied().or_else(|| paths.first()?.split('.').next());
        if !part.is_some_and(|part| changed.contains(&part)) {
            continue;
        }

        let is_used = |object: &Value| object.at(prefix).is_some_and(|root| uses(gate, root, paths));
        if !is_used(new) || old.is_some_and(is_used) {
            continue;
        }
        if let Some(root) = prefix.iter().try_fold(&mut *new, |value, field| object_mut(value, field)) {
            drop_dependents(gate, root);
            paths.iter().for_each(|path| remove(root, path));
        }
    }
}

/// Sets the defaults of fields that exist only with a gate.
pub(crate) fn default_enabled(version: KubeVersion, kind: &str, object: &mut Value) {
    let pod_spec = Root::PodSpec.path_in(kind).filter(|_| version.has(Gate::ImageVolume));
    if let Some(spec) =
        pod_spec.and_then(|path| path.iter().try_fold(&mut *object, |value, field| object_mut(value, field)))
    {
        crate::defaults::pod::image_volumes(spec);
    }

    let (parent, field, default): (&[&str], _, Value) = match kind {
        "CSIDriver" if version.has(Gate::VolumeLimitScaling) => {
            (&["spec"], "preventPodSchedulingIfMissing", false.into())
        }
        "StatefulSet"
            if version.has(Gate::MaxUnavailableStatefulSet)
                && object.str_at(&["spec", "updateStrategy", "type"]) == "RollingUpdate" =>
        {
            (&["spec", "updateStrategy", "rollingUpdate"], "maxUnavailable", 1.into())
        }
        _ => return,
    };
    if let Some(parent) = parent.iter().try_fold(object, |value, field| object_mut(value, field)) {
        set_default(parent, field, default);
    }
}

fn names(segment: &str) -> impl Iterator<Item = &str> {
    match segment {
        "CONTAINERS" => "containers|initContainers|ephemeralContainers",
        "STATUSES" => "containerStatuses|initContainerStatuses|ephemeralContainerStatuses",
        names => names,
    }
    .split('|')
}

fn uses(gate: Gate, root: &Value, paths: &[&str]) -> bool {
    let mut init_containers = root.get("initContainers").and_then(Value::as_array).into_iter().flatten();
    paths.iter().any(|path| has(root, path))
        || (gate == Gate::ContainerRestartRules && init_containers.any(has_own_policy))
}

/// Sidecars had their policy before other containers did.
fn has_own_policy(init_container: &Value) -> bool {
    init_container.get("restartPolicy").is_some_and(|policy| policy != "Always")
}

fn has(value: &Value, path: &str) -> bool {
    let Some((segment, rest)) = path.split_once('.') else { return names(path).any(|name| value.get(name).is_some()) };
    if segment != "*" {
        return names(segment).filter_map(|name| value.get(name)).any(|child| has(child, rest));
    }
    let values = value.as_object().into_iter().flatten().map(|(_, child)| child);
    value.as_array().into_iter().flatten().chain(values).any(|child| has(child, rest))
}

fn remove(value: &mut Value, path: &str) {
    match path.split_once('.') {
        None => names(path).for_each(|name| remove_field(value, name)),
        Some(("*", rest)) => {
            value.as_array_mut().into_iter().flatten().for_each(|item| remove(item, rest));
            value.as_object_mut().into_iter().flatten().for_each(|(_, child)| remove(child, rest));
        }
        Some((segment, rest)) => {
            for name in names(segment) {
                value.get_mut(name).into_iter().for_each(|child| remove(child, rest));
            }
        }
    }
}

/// Drops what goes with a gate's fields in a pod spec, and no path can name.
fn drop_dependents(gate: Gate, spec: &mut Value) {
    match gate {
        Gate::ContainerRestartRules => {
            let with_policy = items_mut(spec, "initContainers").filter(|container| has_own_policy(container));
            with_policy.for_each(|container| remove_field(container, "restartPolicy"));
        }
        Gate::ContainerStopSignals => {
            let has_only_signal = |lifecycle: &Value| {
                lifecycle.get("stopSignal").is_some() && lifecycle.as_object().is_some_and(|fields| fields.len() == 1)
            };
            for list in CONTAINER_LISTS {
                let emptied = items_mut(spec, list).filter(|container| has_only_signal(&container["lifecycle"]));
                emptied.for_each(|container| remove_field(container, "lifecycle"));
            }
        }
        Gate::ImageVolume => {
            let images = items_mut(spec, "volumes").filter(|volume| volume.get("image").is_some());
            let images: HashSet<String> = images.map(|volume| volume.str_at(&["name"]).to_owned()).collect();
            retain(spec, "volumes", &|volume| volume.get("image").is_none());
            for list in CONTAINER_LISTS {
                for container in items_mut(spec, list) {
                    retain(container, "volumeMounts", &|mount| !images.contains(mount.str_at(&["name"])));
                }
            }
        }
        _ => {}
    }
}

fn retain(parent: &mut Value, list: &str, keep: &dyn Fn(&Value) -> bool) {
    let Some(items) = parent.get_mut(list).and_then(Value::as_array_mut) else { return };
    items.retain(keep);
    if items.is_empty() {
        remove_field(parent, list);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use coracle_api_schema::{Schemas, Type, TypeId, builtin_of};
    use coracle_json::json;

    fn drop_disabled(kind: &str, new: &mut Value, old: Option<&Value>) {
        super::drop_disabled(KubeVersion::UNRECORDED, kind, new, old);
    }

    fn drop_disabled_status(status: &mut Value, old: &Value) {
        let mut pod = json!({"status": status});
        drop_disabled("Pod", &mut pod, Some(&json!({"status": old})));
        *status = pod["status"].clone();
    }

    fn created_in(version: &str, kind: &str, mut object: Value) -> Value {
        super::drop_disabled(version.parse().expect("a version"), kind, &mut object, None);
        object
    }

    #[test]
    fn each_version_drops_its_own_fields() {
        let pod = json!({"spec": {"hostnameOverride": "a", "volumes": [{"name": "i", "image": {}}, {"name": "e"}],
            "initContainers": [{"restartPolicy": "Always"}, {"restartPolicy": "Never"}],
            "containers": [{"restartPolicy": "Never", "volumeMounts": [{"name": "i"}, {"name": "e"}]}]}});
        let dropped = json!({"spec": {"volumes": [{"name": "e"}], "initContainers": [{"restartPolicy": "Always"}, {}],
            "containers": [{"volumeMounts": [{"name": "e"}]}]}});
        assert_eq!(created_in("1.34", "Pod", pod.clone()), dropped);
        assert_eq!(created_in("1.35", "Pod", pod.clone()), pod);

        let volumes = |empty_dir| json!({"spec": {"volumes": [{"emptyDir": empty_dir}, {"projected": {"sources": [{"podCertificate": {}}]}}]}});
        assert_eq!(created_in("1.37", "Pod", volumes(json!({"mode": 448}))), volumes(json!({})));
    }

    /// A misspelled path would let a field through that nothing implements.
    #[test]
    fn every_path_exists_in_a_schema() {
        fn exists(schemas: &Schemas, ty: TypeId, path: &[&str]) -> bool {
            let Some((segment, rest)) = path.split_first() else { return true };
            match (schemas.get(ty), *segment) {
                (Type::List(list), "*") => exists(schemas, list.item, rest),
                (Type::Map(map), "*") => exists(schemas, map.value, rest),
                (Type::Struct(parent), "*") => parent.fields.iter().any(|field| exists(schemas, field.ty, rest)),
                _ => names(segment).any(|name| schemas.child(ty, name).is_some_and(|ty| exists(schemas, ty, rest))),
            }
        }

        for (gate, root, path) in GATED.iter().flat_map(|row| row.2.iter().map(|path| (row.0, row.1, path))) {
            let is_found = KubeVersion::all().map(builtin_of).any(|schemas| {
                schemas.by_gvk.iter().any(|(gvk, ty)| {
                    let Some(prefix) = root.path_in(&gvk.kind) else { return false };
                    exists(schemas, *ty, &prefix.iter().copied().chain(path.split('.')).collect::<Vec<_>>())
                })
            });
            assert!(is_found, "{gate:?}: {path}");
        }
    }

    #[test]
    fn drops_disabled_status_fields() {
        let mounts = json!([{"name": "a", "volumeStatus": {"image": {"imageRef": "b"}}}]);
        let sent = json!({"nodeAllocatableResourceClaimStatuses": [], "containerStatuses": [{"volumeMounts": mounts}]});
        let mut status = sent.clone();
        drop_disabled_status(&mut status, &json!({}));
        assert_eq!(status, json!({"containerStatuses": [{"volumeMounts": [{"name": "a"}]}]}));
        status = sent.clone();
        drop_disabled_status(&mut status, &sent);
        assert_eq!(status, sent);
    }

    #[test]
    fn drops_disabled_fields_unless_already_set() {
        let pod = json!({"spec": {"schedulingGroup": {}, "containers": [
            {"name": "a", "lifecycle": {"stopSignal": "SIGTERM"}},
            {"name": "b", "lifecycle": {"stopSignal": "SIGTERM", "preStop": {}}}]}});
        let mut new = pod.clone();
        drop_disabled("Pod", &mut new, None);
        assert_eq!(new, json!({"spec": {"containers": [{"name": "a"}, {"name": "b", "lifecycle": {"preStop": {}}}]}}));
        let sources = json!([{"clusterTrustBundle": {"path": "a"}}, {"podCertificate": {}}, {"secret": {}}]);
        let mut bundle = json!({"spec": {"volumes": [{"projected": {"sources": sources}}]}});
        drop_disabled("Pod", &mut bundle, None);
        assert_eq!(bundle["spec"]["volumes"][0]["projected"]["sources"], json!([{}, {}, {"secret": {}}]));
        let mut set = json!({"spec": {"updateStrategy": {"rollingUpdate": {"maxUnavailable": 1}}}});
        drop_disabled("StatefulSet", &mut set, None);
        assert_eq!(set["spec"]["updateStrategy"]["rollingUpdate"], json!({}));
        let slice =
            json!({"spec": {"devices": [{"attributes": {"a": {"ints": [1]}}, "nodeAllocatableResourceMappings": {}}]}});
        let mut new = slice.clone();
        drop_disabled("ResourceSlice", &mut new, Some(&slice));
        assert_eq!(new, slice);
        drop_disabled("ResourceSlice", &mut new, None);
        assert_eq!(new["spec"]["devices"], json!([{"attributes": {"a": {}}}]));
        let mut changed = pod.clone();
        drop_disabled("Pod", &mut changed, Some(&pod));
        assert_eq!(changed, pod);
    }
}
