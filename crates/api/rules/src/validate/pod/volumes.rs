//! Validation of a pod's volumes, volume mounts and volume devices.

use std::collections::{BTreeMap, BTreeSet};

use coracle_api_meta::{Gate, names};

use super::{Context, env};
use crate::cursor::{Cursor, Errors, truncate};
use crate::formats::{has_backsteps, is_absolute};
use crate::validate::volumes::{LONG_PORTAL, has_long_portal};

/// Validates the volumes and returns the valid ones by name.
pub(crate) fn volumes<'v>(
    list: &Cursor<'v>,
    meta: Option<&Cursor<'v>>,
    errors: &mut Errors,
) -> BTreeMap<&'v str, Cursor<'v>> {
    // A longer pod name is rejected anyway, so avoid copying it into many PVC names.
    let pod_name =
        meta.map(|meta| meta.str_field("name")).filter(|name| name.len() <= names::DNS1123_SUBDOMAIN_BYTES_MAX);
    let pod_name = pod_name.unwrap_or_default();
    let all = list.items();
    let ephemeral = all.iter().filter(|volume| volume.has("ephemeral") && !pod_name.is_empty());
    let ephemeral_claims: BTreeSet<String> =
        ephemeral.map(|volume| format!("{pod_name}-{}", volume.str_field("name"))).collect();
    let mut valid: BTreeMap<&str, Cursor<'_>> = BTreeMap::new();
    for volume in all {
        let mut volume_errors = Errors::new();
        source(&volume, pod_name, meta.is_some(), &mut volume_errors);
        let name = volume.get("name");
        if name.is_empty() {
            name.required(&mut volume_errors, "");
        } else {
            name.invalid_all(&mut volume_errors, names::is_dns1123_label(name.str()));
        }
        if valid.contains_key(name.str()) {
            name.duplicate(&mut volume_errors);
        }
        if volume_errors.is_empty() {
            valid.insert(name.str(), volume.clone());
        }
        errors.append(&mut volume_errors);
        let claim = volume.get_path("persistentVolumeClaim.claimName");
        if ephemeral_claims.contains(claim.str()) {
            claim.invalid(errors, "must not reference a PVC that gets created for an ephemeral volume");
        }
    }
    valid
}

const SOURCES: [&str; 31] = [
    "emptyDir",
    "hostPath",
    "gitRepo",
    "gcePersistentDisk",
    "awsElasticBlockStore",
    "secret",
    "nfs",
    "iscsi",
    "glusterfs",
    "flocker",
    "persistentVolumeClaim",
    "rbd",
    "cinder",
    "cephfs",
    "quobyte",
    "downwardAPI",
    "fc",
    "flexVolume",
    "configMap",
    "azureFile",
    "vsphereVolume",
    "photonPersistentDisk",
    "portworxVolume",
    "azureDisk",
    "storageos",
    "projected",
    "scaleIO",
    "csi",
    "ephemeral",
    "image",
    "",
];

fn source(volume: &Cursor<'_>, pod_name: &str, is_pod: bool, errors: &mut Errors) {
    let present: Vec<&&'static str> = SOURCES.iter().filter(|kind| !kind.is_empty() && volume.has(kind)).collect();
    for (index, kind) in present.iter().enumerate() {
        let source = volume.get(kind);
        if index > 0 {
            // Upstream's spelling of these paths, typo included.
            let at = match **kind {
                "cephfs" => volume.get("cephFS"),
                "downwardAPI" => volume.get("downwarAPI"),
                _ => source,
            };
            at.forbidden(errors, "may not specify more than 1 volume type");
        } else {
            source_fields(kind, &source, is_pod, errors);
        }
    }
    if present.is_empty() {
        volume.required(errors, "must specify a volume type");
    }
    let name = volume.str_field("name");
    if has_long_portal(&volume.get("iscsi"), name) {
        volume.get("name").invalid(errors, LONG_PORTAL);
    }
    if volume.has("ephemeral") && !pod_name.is_empty() && !name.is_empty() {
        let claim = format!("{pod_name}-{name}");
        for message in names::is_dns1123_subdomain(&claim) {
            volume.get("name").invalid(errors, format!("PVC name {claim:?}: {message}"));
        }
    }
}

fn source_fields(kind: &str, source: &Cursor<'_>, is_pod: bool, errors: &mut Errors) {
    match kind {
        "emptyDir" => {
            let limit = source.get("sizeLimit");
            if crate::equality::quantity(limit.value()).is_some_and(|limit| limit.is_negative()) {
                limit.forbidden(errors, "SizeLimit field must be a valid resource quantity");
            }
        }
        "hostPath" => host_path(source, errors),
        "secret" => keys_volume(source, "secretName", errors),
        "configMap" => keys_volume(source, "name", errors),
        "persistentVolumeClaim" => required(source, &["claimName"], errors),
        "nfs" => {
            required(source, &["server", "path"], errors);
            let path = source.get("path");
            if !is_absolute(path.str()) {
                path.invalid(errors, "must be an absolute path");
            }
        }
        "downwardAPI" => {
            mode(&source.get("defaultMode"), errors);
            for item in source.get("items").items() {
                // Upstream reports the path of the source, not of the item.
                downward_file(&source.with_value(item.value()), errors);
            }
        }
        "projected" => projected(source, errors),
        "csi" => csi(source, errors),
        "ephemeral" => ephemeral(source, errors),
        "image" => {
            if (is_pod || source.has_gate(Gate::TemplateImageReference)) && source.get("reference").is_empty() {
                source.get("reference").required(errors, "");
            }
            source.get("pullPolicy").required_one_of(errors, &["Always", "IfNotPresent", "Never"]);
        }
        "gitRepo" => {
            required(source, &["repository"], errors);
            descending_path(&source.get("directory"), errors);
        }
        _ => super::super::volumes::external_source(kind, source, errors),
    }
}

pub(crate) fn required(at: &Cursor<'_>, fields: &[&'static str], errors: &mut Errors) {
    for field in fields.iter().map(|field| at.get(field)).filter(Cursor::is_empty) {
        field.required(errors, "");
    }
}

pub(crate) fn host_path(source: &Cursor<'_>, errors: &mut Errors) {
    let path = source.get("path");
    if path.is_empty() {
        return path.required(errors, "");
    }
    no_backsteps(&path, errors);
    let kinds = ["", "BlockDevice", "CharDevice", "Directory", "DirectoryOrCreate", "File", "FileOrCreate", "Socket"];
    source.get("type").one_of_if_set(errors, &kinds);
}

const MODE_MESSAGE: &str = "must be a number between 0 and 0777 (octal), both inclusive";

fn mode(mode: &Cursor<'_>, errors: &mut Errors) {
    if mode.exists() && !(0..=0o777).contains(&mode.int()) {
        mode.invalid(errors, MODE_MESSAGE);
    }
}

fn keys_volume(source: &Cursor<'_>, name: &'static str, errors: &mut Errors) {
    required(source, &[name], errors);
    mode(&source.get("defaultMode"), errors);
    source.get("items").items().iter().for_each(|item| key_to_path(item, errors));
}

fn key_to_path(item: &Cursor<'_>, errors: &mut Errors) {
    required(item, &["key", "path"], errors);
    local_path(&item.get("path"), errors);
    mode(&item.get("mode"), errors);
}

const VOLUME_FIELDS: &[&str] =
    &["metadata.annotations", "metadata.labels", "metadata.name", "metadata.namespace", "metadata.uid"];

fn downward_file(item: &Cursor<'_>, errors: &mut Errors) {
    required(item, &["path"], errors);
    local_path(&item.get("path"), errors);
    let field = item.get("fieldRef");
    let resource = item.get("resourceFieldRef");
    if field.exists() {
        env::object_field(&field, VOLUME_FIELDS, errors);
        if resource.exists() {
            item.invalid_as(errors, "resource", "fieldRef and resourceFieldRef can not be specified simultaneously");
        }
    } else if resource.exists() {
        env::resource_field(&resource, true, errors);
    } else {
        item.required(errors, "one of fieldRef and resourceFieldRef is required");
    }
    mode(&item.get("mode"), errors);
}

/// Checks that a path is relative and has no `..` element.
pub(crate) fn descending_path(path: &Cursor<'_>, errors: &mut Errors) {
    if is_absolute(path.str()) {
        path.invalid(errors, "must be a relative path");
    }
    no_backsteps(path, errors);
}

pub(crate) fn no_backsteps(path: &Cursor<'_>, errors: &mut Errors) {
    if has_backsteps(path.str()) {
        path.invalid(errors, "must not contain '..'");
    }
}

/// Like [`descending_path`], and also rejects names that start with `..`, which the kubelet reserves.
fn local_path(path: &Cursor<'_>, errors: &mut Errors) {
    descending_path(path, errors);
    if path.str().starts_with("..") && !path.str().starts_with("../") {
        path.invalid(errors, "must not start with '..'");
    }
}

fn projected(projected: &Cursor<'_>, errors: &mut Errors) {
    mode(&projected.get("defaultMode"), errors);
    let mut paths = BTreeSet::new();
    for source in projected.get("sources").items() {
        let kinds =
            ["secret", "configMap", "downwardAPI", "serviceAccountToken", "clusterTrustBundle", "podCertificate"];
        let present: Vec<Cursor<'_>> = kinds.iter().map(|kind| source.get(kind)).filter(Cursor::exists).collect();
        for (kind, found) in kinds.iter().filter(|kind| source.has(kind)).zip(&present) {
            projection(kind, found, projected, &mut paths, errors);
        }
        if present.len() > 1 {
            source.forbidden(errors, "may not specify more than 1 volume type per source");
        }
    }
}

fn projection(kind: &str, source: &Cursor<'_>, volume: &Cursor<'_>, paths: &mut BTreeSet<String>, errors: &mut Errors) {
    let mut add_path = |path: &str, reported: &str, errors: &mut Errors| {
        if path.is_empty() {
            return;
        }
        if !paths.insert(path.to_owned()) {
            let reported = truncate(reported, names::DNS1123_SUBDOMAIN_BYTES_MAX);
            volume.invalid_as(errors, reported, "conflicting duplicate paths");
        }
    };
    match kind {
        "secret" | "configMap" => {
            required(source, &["name"], errors);
            for item in source.get("items").items() {
                key_to_path(&item, errors);
                add_path(item.str_field("path"), source.str_field("name"), errors);
            }
        }
        "downwardAPI" => {
            for item in source.get("items").items() {
                downward_file(&source.with_value(item.value()), errors);
                add_path(item.str_field("path"), item.str_field("path"), errors);
            }
        }
        "serviceAccountToken" => token(source, volume, errors),
        "clusterTrustBundle" => {
            trust_bundle(source, errors);
            add_path(source.str_field("path"), source.str_field("path"), errors);
        }
        _ => {
            crate::validate::trust::projected_certificate(source, errors);
            let fields = ["credentialBundlePath", "keyPath", "certificateChainPath"];
            for path in fields.map(|field| source.get(field)).iter().filter(|path| !path.is_empty()) {
                local_path(path, errors);
                add_path(path.str(), path.str(), errors);
            }
            if fields.iter().all(|field| source.str_field(field).is_empty()) {
                source.required(
                    errors,
                    "specify at least one of credentialBundlePath, keyPath, and certificateChainPath",
                );
            }
            let keys = ["ECDSAP256", "ECDSAP384", "ECDSAP521", "ED25519", "RSA3072", "RSA4096"];
            source.get("keyType").one_of(errors, &keys);
        }
    }
}

fn token(source: &Cursor<'_>, volume: &Cursor<'_>, errors: &mut Errors) {
    let seconds = source.get("expirationSeconds");
    if seconds.int() < 600 {
        seconds.invalid_as(errors, seconds.int(), "may not specify a duration less than 10 minutes");
    }
    if seconds.int() > 1 << 32 {
        seconds.invalid(errors, "may not specify a duration larger than 2^32 seconds");
    }
    // Upstream reports the path of the volume, not of the source.
    let path = volume.with_value(source.value()).get("path");
    if path.is_empty() {
        path.required(errors, "");
    } else {
        local_path(&path, errors);
    }
}

fn trust_bundle(source: &Cursor<'_>, errors: &mut Errors) {
    match (source.has("name"), source.has("signerName")) {
        (true, true) => source.invalid(errors, "only one of name and signerName may be used"),
        (true, false) => {
            if source.str_field("name").is_empty() {
                source.get("name").required(errors, "must be a valid object name");
            }
            crate::validate::trust::projected_bundle_name(&source.get("name"), errors);
            if source.has("labelSelector") {
                source.get("labelSelector").invalid(errors, "labelSelector must be unset if name is specified");
            }
        }
        (false, true) => {
            if source.str_field("signerName").is_empty() {
                source.get("signerName").required(errors, "must be a valid signer name");
            }
            crate::validate::certificates::signer_name(&source.get("signerName"), errors);
            crate::meta::label_selector(&source.get("labelSelector"), errors);
        }
        (false, false) => source.required(errors, "either name or signerName must be specified"),
    }
    required(source, &["path"], errors);
    local_path(&source.get("path"), errors);
}

fn csi(source: &Cursor<'_>, errors: &mut Errors) {
    crate::validate::storage::driver_name(&source.get("driver"), errors);
    let secret = source.get("nodePublishSecretRef");
    if secret.exists() {
        required(&secret, &["name"], errors);
        if !secret.get("name").is_empty() {
            // Upstream omits `nodePublishSecretRef` from the path.
            let name = source.get("name").with_value(secret.get("name").value());
            name.invalid_all(errors, names::is_dns1123_subdomain(name.str()));
        }
    }
}

fn ephemeral(source: &Cursor<'_>, errors: &mut Errors) {
    let template = source.get("volumeClaimTemplate");
    if !template.exists() {
        return template.required(errors, "");
    }
    crate::validate::resource::template_meta(&template.get("metadata"), errors);
    crate::validate::volumes::claim_spec(&template.get("spec"), errors);
}

// Mounts and devices of containers.

/// Returns the `name` values and the `field` values of a list's items.
fn names_and_values<'v>(list: &Cursor<'v>, field: &str) -> (BTreeSet<&'v str>, BTreeSet<&'v str>) {
    list.items().iter().map(|item| (item.str_field("name"), item.str_field(field))).unzip()
}

pub(crate) fn mounts(container: &Cursor<'_>, context: &Context<'_>, errors: &mut Errors) {
    let list = container.get("volumeMounts");
    let (devices, device_paths) = names_and_values(&container.get("volumeDevices"), "devicePath");
    let mut mount_paths = BTreeSet::new();
    for mount in list.items() {
        let name = mount.get("name");
        let path = mount.get("mountPath");
        if name.is_empty() {
            name.required(errors, "");
        }
        if !context.volumes.contains_key(name.str()) {
            name.not_found(errors);
        }
        if path.is_empty() {
            path.required(errors, "");
        }
        if !mount_paths.insert(path.str()) {
            path.invalid(errors, "must be unique");
        }
        if devices.contains(name.str()) {
            name.invalid(errors, "must not already exist in volumeDevices");
        }
        if device_paths.contains(path.str()) {
            path.invalid(errors, "must not already exist as a path in volumeDevices");
        }
        mount_details(&mount, &list, container, errors);
    }
}

/// Upstream reports these errors at the path of the list, not of the mount.
fn mount_details(mount: &Cursor<'_>, list: &Cursor<'_>, container: &Cursor<'_>, errors: &mut Errors) {
    let part = |field: &'static str| list.with_value(mount.value()).get(field);
    let sub = part("subPath");
    let expression = part("subPathExpr");
    if !sub.is_empty() {
        descending_path(&sub, errors);
    }
    if !expression.is_empty() {
        if !sub.is_empty() {
            mount.get("subPathExpr").invalid(errors, "subPathExpr and subPath are mutually exclusive");
        }
        descending_path(&expression, errors);
    }
    let propagation = part("mountPropagation");
    if propagation.exists() {
        propagation.one_of(errors, &["Bidirectional", "HostToContainer", "None"]);
        let privileged = container.get("securityContext").bool_field("privileged");
        if propagation.str() == "Bidirectional" && !privileged {
            propagation.forbidden(errors, "Bidirectional mount propagation is available only to privileged containers");
        }
    }
    let recursive = part("recursiveReadOnly");
    match recursive.str() {
        _ if !recursive.exists() => {}
        "Disabled" => {}
        "Enabled" | "IfPossible" => {
            if !mount.bool_field("readOnly") {
                recursive.forbidden(errors, "may only be specified when readOnly is true");
            }
            if propagation.exists() && propagation.str() != "None" {
                recursive.forbidden(errors, "may only be specified when mountPropagation is None or not specified");
            }
        }
        _ => recursive.unsupported(errors, &["Disabled", "Enabled", "IfPossible"]),
    }
}

pub(crate) fn devices(container: &Cursor<'_>, context: &Context<'_>, errors: &mut Errors) {
    let (mounts, mount_paths) = names_and_values(&container.get("volumeMounts"), "mountPath");
    let mut paths = BTreeSet::new();
    let mut seen = BTreeSet::new();
    for device in container.get("volumeDevices").items() {
        let name = device.get("name");
        let path = device.get("devicePath");
        if name.is_empty() {
            name.required(errors, "");
        }
        if seen.contains(&name.str()) {
            name.invalid(errors, "must be unique");
        }
        match context.volumes.get(name.str()) {
            None => name.not_found(errors),
            Some(volume) if !volume.has("persistentVolumeClaim") && !volume.has("ephemeral") => name.invalid(
                errors,
                "can only use volume source type of PersistentVolumeClaim or Ephemeral for block mode",
            ),
            Some(_) => {}
        }
        if path.is_empty() {
            path.required(errors, "");
        }
        if paths.contains(&path.str()) {
            path.invalid(errors, "must be unique");
        }
        if has_backsteps(path.str()) {
            path.invalid(errors, "can not contain backsteps ('..')");
        } else {
            paths.insert(path.str());
        }
        if mounts.contains(name.str()) {
            name.invalid(errors, "must not already exist in volumeMounts");
        }
        if mount_paths.contains(path.str()) {
            path.invalid(errors, "must not already exist as a path in volumeMounts");
        }
        if !name.is_empty() {
            seen.insert(name.str());
        }
    }
}
