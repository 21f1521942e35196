//! Defaults of pods and pod templates. Some apply only to pods.
//! Source: `pkg/apis/core/v1/defaults.go`, `zz_generated.defaults.go`, `conversion.go`.

use coracle_api_meta::{Map, ObjectExt, Value};
use coracle_json::json;

use crate::edit::{
    default_if_empty, default_if_zero, default_struct, ensure_object, is_blank, is_missing, items_mut, object_mut,
    remove_field, set_default, set_field,
};
use crate::image;
use crate::resources;

const CONTAINERS: [&str; 3] = ["initContainers", "containers", "ephemeralContainers"];

pub fn pod(pod: &mut Value) {
    default_struct(pod, "metadata");
    default_struct(pod, "status");
    let Some(spec) = ensure_object(pod, "spec") else { return };
    pod_spec(spec);
    if spec.get("terminationGracePeriodSeconds").and_then(Value::as_i64).is_some_and(|seconds| seconds < 0) {
        set_field(spec, "terminationGracePeriodSeconds", 1);
    }
    requests_from_limits(spec);
    pod_level_resources(spec);
    set_default(spec, "enableServiceLinks", true);
    if spec.get("hostNetwork").and_then(Value::as_bool) == Some(true) {
        host_ports(spec);
    }
    if let Some(status) = object_mut(pod, "status") {
        pod_ips(status);
    }
    for list in ["containerStatuses", "initContainerStatuses", "ephemeralContainerStatuses"] {
        if let Some(status) = object_mut(pod, "status") {
            items_mut(status, list).for_each(|item| {
                set_default(item, "restartCount", 0);
                set_default(item, "ready", false);
                set_default(item, "image", "");
                set_default(item, "imageID", "");
                default_struct(item, "lastState");
                default_struct(item, "state");
            });
        }
    }
}

/// Keeps `podIP` equal to the first of `podIPs`. `podIP` wins if they differ.
fn pod_ips(status: &mut Value) {
    let single = status.str_at(&["podIP"]).to_owned();
    let first = status.get("podIPs").and_then(|all| all.get(0)?.get("ip")?.as_str()).unwrap_or_default().to_owned();
    if !single.is_empty() && single != first {
        set_field(status, "podIPs", json!([{"ip": single}]));
    } else if single.is_empty() && !first.is_empty() {
        set_field(status, "podIP", first);
    }
}

/// Defaults the pod template in `field`: `spec.template` of a workload or `template` of a PodTemplate.
pub fn template(owner: &mut Value, field: &str) {
    let Some(template) = ensure_object(owner, field) else { return };
    default_struct(template, "metadata");
    if let Some(spec) = ensure_object(template, "spec") {
        pod_spec(spec);
    }
}

fn pod_spec(spec: &mut Value) {
    default_if_empty(spec, "dnsPolicy", "ClusterFirst");
    default_if_empty(spec, "restartPolicy", "Always");
    default_struct(spec, "securityContext");
    set_default(spec, "terminationGracePeriodSeconds", 30);
    default_if_empty(spec, "schedulerName", "default-scheduler");
    service_account(spec);
    items_mut(spec, "volumes").for_each(volume);
    for list in CONTAINERS {
        items_mut(spec, list).for_each(container);
    }
    resources::canonical_list(spec, "overhead");
    if let Some(requirements) = object_mut(spec, "resources") {
        resources::canonical_requirements(requirements);
    }
}

/// Keeps the deprecated `serviceAccount` equal to `serviceAccountName`.
fn service_account(spec: &mut Value) {
    if is_blank(spec, "serviceAccountName") && !is_blank(spec, "serviceAccount") {
        let name = spec.get("serviceAccount").cloned().unwrap_or_default();
        set_field(spec, "serviceAccountName", name);
    }
    if !is_blank(spec, "serviceAccountName") {
        let name = spec.get("serviceAccountName").cloned().unwrap_or_default();
        set_field(spec, "serviceAccount", name);
    }
}

fn container(container: &mut Value) {
    if is_blank(container, "imagePullPolicy") {
        let policy = pull_policy(container.get("image"));
        set_field(container, "imagePullPolicy", policy);
    }
    default_if_empty(container, "terminationMessagePath", "/dev/termination-log");
    default_if_empty(container, "terminationMessagePolicy", "File");
    default_struct(container, "resources");
    if let Some(requirements) = object_mut(container, "resources") {
        resources::canonical_requirements(requirements);
    }
    items_mut(container, "ports").for_each(|port| default_if_empty(port, "protocol", "TCP"));
    items_mut(container, "env").for_each(|env| {
        let Some(from) = object_mut(env, "valueFrom") else { return };
        field_ref(from);
        if let Some(resource) = object_mut(from, "resourceFieldRef") {
            set_default(resource, "divisor", "0");
        }
        if let Some(file) = object_mut(from, "fileKeyRef") {
            set_default(file, "optional", false);
        }
    });
    for name in ["livenessProbe", "readinessProbe", "startupProbe"] {
        if let Some(found) = object_mut(container, name) {
            probe(found);
        }
    }
    if let Some(lifecycle) = object_mut(container, "lifecycle") {
        for name in ["postStart", "preStop"] {
            if let Some(handler) = object_mut(lifecycle, name) {
                http_get(handler);
            }
        }
    }
}

fn pull_policy(image: Option<&Value>) -> &'static str {
    let name = image.and_then(Value::as_str).unwrap_or_default();
    if image::is_latest(name) { "Always" } else { "IfNotPresent" }
}

/// Defaults the image volumes of a pod spec, which exist only with a gate.
pub(crate) fn image_volumes(spec: &mut Value) {
    let images = items_mut(spec, "volumes").filter_map(|volume| object_mut(volume, "image"));
    for image in images.filter(|image| is_blank(image, "pullPolicy")) {
        let policy = pull_policy(image.get("reference"));
        set_field(image, "pullPolicy", policy);
    }
}

fn field_ref(holder: &mut Value) {
    if let Some(field) = object_mut(holder, "fieldRef") {
        default_if_empty(field, "apiVersion", "v1");
    }
}

fn probe(probe: &mut Value) {
    default_if_zero(probe, "timeoutSeconds", 1);
    default_if_zero(probe, "periodSeconds", 10);
    default_if_zero(probe, "successThreshold", 1);
    default_if_zero(probe, "failureThreshold", 3);
    http_get(probe);
    if let Some(grpc) = object_mut(probe, "grpc") {
        set_default(grpc, "service", "");
    }
}

fn http_get(handler: &mut Value) {
    if let Some(get) = object_mut(handler, "httpGet") {
        default_if_empty(get, "path", "/");
        default_if_empty(get, "scheme", "HTTP");
    }
}

/// Volume source fields. A volume with none of them defaults to `emptyDir`.
pub const VOLUME_SOURCES: [&str; 31] = [
    "awsElasticBlockStore",
    "azureDisk",
    "azureFile",
    "cephfs",
    "cinder",
    "configMap",
    "csi",
    "downwardAPI",
    "emptyDir",
    "ephemeral",
    "fc",
    "flexVolume",
    "flocker",
    "gcePersistentDisk",
    "gitRepo",
    "glusterfs",
    "hostPath",
    "image",
    "iscsi",
    "nfs",
    "persistentVolumeClaim",
    "photonPersistentDisk",
    "portworxVolume",
    "projected",
    "quobyte",
    "rbd",
    "scaleIO",
    "secret",
    "storageos",
    "vsphereVolume",
    "",
];

fn volume(volume: &mut Value) {
    if VOLUME_SOURCES.iter().all(|source| source.is_empty() || is_missing(volume, source)) {
        set_field(volume, "emptyDir", Value::Object(Map::new()));
    }
    for source in ["secret", "configMap", "downwardAPI", "projected"] {
        if let Some(found) = object_mut(volume, source) {
            set_default(found, "defaultMode", 0o644);
        }
    }
    if let Some(host) = object_mut(volume, "hostPath") {
        set_default(host, "type", "");
    }
    if let Some(api) = object_mut(volume, "downwardAPI") {
        downward_items(api);
    }
    if let Some(projected) = object_mut(volume, "projected") {
        items_mut(projected, "sources").for_each(projection);
    }
    if let Some(template) = object_mut(volume, "ephemeral").and_then(|source| object_mut(source, "volumeClaimTemplate"))
    {
        default_struct(template, "metadata");
        if let Some(spec) = ensure_object(template, "spec") {
            set_default(spec, "volumeMode", "Filesystem");
            if let Some(requirements) = ensure_object(spec, "resources") {
                resources::canonical_requirements(requirements);
            }
        }
    }
    external_volume(volume);
}

/// Defaults the volume sources of external storage systems.
pub fn external_volume(volume: &mut Value) {
    if let Some(iscsi) = object_mut(volume, "iscsi") {
        default_if_empty(iscsi, "iscsiInterface", "default");
    }
    if let Some(rbd) = object_mut(volume, "rbd") {
        default_if_empty(rbd, "pool", "rbd");
        default_if_empty(rbd, "user", "admin");
        default_if_empty(rbd, "keyring", "/etc/ceph/keyring");
    }
    if let Some(disk) = object_mut(volume, "azureDisk") {
        set_default(disk, "cachingMode", "ReadWrite");
        set_default(disk, "fsType", "ext4");
        set_default(disk, "readOnly", false);
        set_default(disk, "kind", "Shared");
    }
    if let Some(scale) = object_mut(volume, "scaleIO") {
        default_if_empty(scale, "storageMode", "ThinProvisioned");
        default_if_empty(scale, "fsType", "xfs");
    }
}

fn projection(source: &mut Value) {
    if let Some(api) = object_mut(source, "downwardAPI") {
        downward_items(api);
    }
    if let Some(token) = object_mut(source, "serviceAccountToken") {
        set_default(token, "expirationSeconds", 3600);
    }
}

fn downward_items(api: &mut Value) {
    items_mut(api, "items").for_each(|item| {
        field_ref(item);
        if let Some(resource) = object_mut(item, "resourceFieldRef") {
            set_default(resource, "divisor", "0");
        }
    });
}

/// Defaults missing requests to their limits. Applies to pods, not to templates.
fn requests_from_limits(spec: &mut Value) {
    for list in ["containers", "initContainers"] {
        for container in items_mut(spec, list) {
            let Some(requirements) = object_mut(container, "resources") else { continue };
            let Some(limits) = requirements.get("limits").and_then(Value::as_object).cloned() else { continue };
            let Some(requests) = ensure_object(requirements, "requests") else { continue };
            for (name, limit) in limits {
                set_default(requests, &name, limit);
            }
            if requests.as_object().is_some_and(Map::is_empty) {
                remove_field(requirements, "requests");
            }
        }
    }
}

/// Defaults pod-level requests and huge page limits from the containers and the pod-level limits (KEP-2837).
fn pod_level_resources(spec: &mut Value) {
    let Some(requirements) = spec.get("resources").filter(|requirements| requirements.is_object()).cloned() else {
        return;
    };
    let has = |field: &str| requirements.get(field).and_then(Value::as_object).is_some_and(|list| !list.is_empty());
    let mut limits = requirements.get("limits").cloned().unwrap_or_else(|| json!({}));
    if has("limits") || has("requests") {
        for (name, total) in resources::container_total(spec, "limits") {
            let is_requested = requirements.get("requests").is_some_and(|requested| requested.get(&name).is_some());
            if name.starts_with("hugepages-") && !is_requested {
                set_default(&mut limits, &name, total.to_string());
            }
        }
    }
    let mut requests = requirements.get("requests").cloned().unwrap_or_else(|| json!({}));
    if limits.as_object().is_some_and(|list| !list.is_empty()) {
        for (name, total) in resources::container_total(spec, "requests") {
            if matches!(name.as_str(), "cpu" | "memory") {
                set_default(&mut requests, &name, total.to_string());
            }
        }
        for (name, limit) in limits.as_object().cloned().unwrap_or_default() {
            if resources::is_pod_level(&name) {
                set_default(&mut requests, &name, limit);
            }
        }
    }
    let Some(target) = object_mut(spec, "resources") else { return };
    for (field, list) in [("limits", limits), ("requests", requests)] {
        if list.as_object().is_some_and(|list| !list.is_empty()) {
            set_field(target, field, list);
        }
    }
}

/// Completes the pod-level resources of a new pod after admission: requests from the containers, and a limit for each
/// resource that all containers limit. Source: `DefaultPodLevelResources`.
pub(crate) fn complete_pod_level_resources(pod: &mut Value) {
    let Some(spec) = object_mut(pod, "spec") else { return };
    let mut requests = resources::parse_list(spec.at(&["resources", "requests"]));
    let mut limits = resources::parse_list(spec.at(&["resources", "limits"]));
    if requests.is_empty() && limits.is_empty() {
        return;
    }

    let requested = resources::container_total(spec, "requests");
    let limited = resources::container_total(spec, "limits");
    for name in ["cpu", "memory"] {
        if let Some(total) = requested.get(name) {
            requests.entry(name.to_owned()).or_insert_with(|| total.to_owned());
        }
        let mut containers =
            ["containers", "initContainers"].iter().filter_map(|list| spec.get(list)?.as_array()).flatten();
        if containers.all(|container| container.at(&["resources", "limits", name]).is_some())
            && let Some(total) = limited.get(name)
        {
            limits.entry(name.to_owned()).or_insert_with(|| requests.get(name).unwrap_or(total).max(total).to_owned());
        }
    }

    let Some(target) = object_mut(spec, "resources") else { return };
    for (field, list) in [("limits", limits), ("requests", requests)].iter().filter(|(_, list)| !list.is_empty()) {
        set_field(target, field, resources::to_value(list));
    }
}

fn host_ports(spec: &mut Value) {
    for list in ["containers", "initContainers"] {
        for container in items_mut(spec, list) {
            for port in items_mut(container, "ports") {
                let number = port.get("containerPort").and_then(Value::as_i64).unwrap_or_default();
                if number != 0 {
                    default_if_zero(port, "hostPort", number);
                }
            }
        }
    }
}
