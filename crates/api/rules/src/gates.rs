//! Fields behind feature gates that are disabled in 1.36. They are dropped unless the stored object already uses them.
//! Source: `dropDisabledFields` of the kinds, `pkg/features/kube_features.go`.

use coracle_api_meta::{ObjectExt, Value};

use crate::edit::{items_mut, object_mut, remove_field};

/// Returns the path of the pod spec in objects of a kind, or an empty path if there is none.
fn pod_spec_path(kind: &str) -> &'static [&'static str] {
    match kind {
        "Pod" => &["spec"],
        "PodTemplate" => &["template", "spec"],
        "ReplicationController" | "ReplicaSet" | "Deployment" | "DaemonSet" | "StatefulSet" | "Job" => {
            &["spec", "template", "spec"]
        }
        "CronJob" => &["spec", "jobTemplate", "spec", "template", "spec"],
        _ => &[],
    }
}

/// Drops the fields of disabled features from `new`. `old` is the stored object.
pub(crate) fn drop_disabled(kind: &str, new: &mut Value, old: Option<&Value>) {
    if kind == "Lease" {
        // CoordinatedLeaderElection.
        for field in ["strategy", "preferredHolder"] {
            if old.is_none_or(|old| old.at(&["spec", field]).is_none())
                && let Some(spec) = object_mut(new, "spec")
            {
                remove_field(spec, field);
            }
        }
        return;
    }
    if kind == "CSIDriver" && old.is_none_or(|old| old.at(&["spec", "preventPodSchedulingIfMissing"]).is_none()) {
        object_mut(new, "spec").into_iter().for_each(|spec| remove_field(spec, "preventPodSchedulingIfMissing"));
    }
    // MaxUnavailableStatefulSet.
    let rolling = ["spec", "updateStrategy", "rollingUpdate"];
    let has_max_unavailable =
        |old: &Value| old.at(&rolling).is_some_and(|rolling_update| rolling_update.get("maxUnavailable").is_some());
    if kind == "StatefulSet" && !old.is_some_and(has_max_unavailable) {
        let strategy = rolling.iter().try_fold(&mut *new, |value, field| object_mut(value, field));
        strategy.into_iter().for_each(|rolling_update| remove_field(rolling_update, "maxUnavailable"));
    }
    // Deprecated and read-only.
    if kind == "EndpointSlice" {
        items_mut(new, "endpoints").for_each(|endpoint| remove_field(endpoint, "deprecatedTopology"));
    }
    if kind == "ResourceSlice" {
        drop_from_devices(new, old);
    }
    let path = pod_spec_path(kind);
    if path.is_empty() {
        return;
    }
    let old_spec = old.and_then(|old| old.at(path)).unwrap_or(&Value::Null);
    let mut spec = new;
    for field in path {
        let Some(inner) = object_mut(spec, field) else { return };
        spec = inner;
    }
    if *spec == *old_spec {
        return;
    }
    // ClusterTrustBundleProjection, PodCertificateRequest.
    for field in ["clusterTrustBundle", "podCertificate"].into_iter().filter(|field| !has_projection(old_spec, field)) {
        let projected = items_mut(spec, "volumes").filter_map(|volume| object_mut(volume, "projected"));
        projected.for_each(|volume| items_mut(volume, "sources").for_each(|source| remove_field(source, field)));
    }
    // GenericWorkload.
    if old_spec.get("schedulingGroup").is_none() {
        remove_field(spec, "schedulingGroup");
    }
    // ContainerStopSignals.
    if !has_stop_signal(old_spec) {
        for list in crate::validate::pod::CONTAINER_LISTS {
            items_mut(spec, list).for_each(drop_stop_signal);
        }
    }
}

/// Drops the fields of DRAListTypeAttributes and DRANodeAllocatableResources.
fn drop_from_devices(slice: &mut Value, old: Option<&Value>) {
    const LISTS: [&str; 4] = ["bools", "ints", "strings", "versions"];
    const MAPPINGS: &str = "nodeAllocatableResourceMappings";
    let old_devices =
        old.and_then(|old| old.at(&["spec", "devices"])?.as_array()).map(Vec::as_slice).unwrap_or_default();
    let has_mappings = old_devices.iter().any(|device| device.get(MAPPINGS).is_some());
    let mut attributes = old_devices.iter().filter_map(|device| device.get("attributes")?.as_object()).flatten();
    let has_lists = attributes.any(|(_, attribute)| LISTS.iter().any(|list| attribute.get(*list).is_some()));
    let Some(spec) = object_mut(slice, "spec") else { return };
    for device in items_mut(spec, "devices") {
        if !has_mappings {
            remove_field(device, MAPPINGS);
        }
        let attributes = device.get_mut("attributes").and_then(Value::as_object_mut).filter(|_| !has_lists);
        for (_, attribute) in attributes.into_iter().flatten() {
            LISTS.iter().for_each(|list| remove_field(attribute, list));
        }
    }
}

/// Drops the fields of disabled features from a pod's status.
pub(crate) fn drop_disabled_status(status: &mut Value, old: &Value) {
    const LISTS: [&str; 3] = ["containerStatuses", "initContainerStatuses", "ephemeralContainerStatuses"];
    // DRANodeAllocatableResources.
    if old.get("nodeAllocatableResourceClaimStatuses").is_none() {
        remove_field(status, "nodeAllocatableResourceClaimStatuses");
    }
    // ImageVolumeWithDigest.
    let containers = LISTS.iter().filter_map(|list| old.get(list)?.as_array()).flatten();
    let mut mounts = containers.filter_map(|container| container.get("volumeMounts")?.as_array()).flatten();
    if mounts.any(|mount| mount.get("volumeStatus").is_some()) {
        return;
    }
    for list in LISTS {
        for container in items_mut(status, list) {
            items_mut(container, "volumeMounts").for_each(|mount| remove_field(mount, "volumeStatus"));
        }
    }
}

fn has_projection(spec: &Value, field: &str) -> bool {
    let volumes = spec.get("volumes").and_then(Value::as_array).into_iter().flatten();
    let mut sources = volumes.filter_map(|volume| volume.at(&["projected", "sources"])?.as_array()).flatten();
    sources.any(|source| source.get(field).is_some())
}

fn has_stop_signal(spec: &Value) -> bool {
    let lists = crate::validate::pod::CONTAINER_LISTS.iter().filter_map(|list| spec.get(list)?.as_array());
    lists.flatten().any(|container| container.at(&["lifecycle", "stopSignal"]).is_some())
}

fn drop_stop_signal(container: &mut Value) {
    let Some(lifecycle) = object_mut(container, "lifecycle") else { return };
    if lifecycle.get("stopSignal").is_none() {
        return;
    }
    remove_field(lifecycle, "stopSignal");
    if lifecycle.as_object().is_some_and(coracle_json::Map::is_empty) {
        remove_field(container, "lifecycle");
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use coracle_json::json;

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
