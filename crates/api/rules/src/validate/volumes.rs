//! Validation of PVs, PVCs and the volume sources of external storage systems.

use coracle_api_meta::{FieldError, FieldPath, Value, names};

use super::pod::volumes::{host_path, no_backsteps, required};
use super::pod::{requirements, scheduling};
use crate::cursor::{Cursor, Errors, IMMUTABLE};
use crate::diff::diff;
use crate::edit::{copy_field, ensure_object, set_field};
use crate::equality::{quantity, semantic_eq, semantic_eq_quantities, typed_eq};
use crate::formats::is_absolute;
use crate::internal::to_internal;

const MODES: &[&str] = &["ReadOnlyMany", "ReadWriteMany", "ReadWriteOnce", "ReadWriteOncePod"];

fn access_modes(spec: &Cursor<'_>, message: &str, errors: &mut Errors) {
    let modes = spec.get("accessModes");
    if modes.is_empty() {
        modes.required(errors, message);
    }
    for mode in modes.strings().into_iter().filter(|mode| !MODES.contains(mode)) {
        errors.push(FieldError::not_supported(&modes.path(), mode, MODES));
    }
    let single = |mode: &&str| *mode == "ReadWriteOncePod";
    let other = |mode: &&str| MODES.contains(mode) && *mode != "ReadWriteOncePod";
    if modes.strings().iter().any(single) && modes.strings().iter().any(other) {
        modes.forbidden(errors, "may not use ReadWriteOncePod with other access modes");
    }
}

fn positive(at: &Cursor<'_>, errors: &mut Errors) {
    let Some(amount) = quantity(at.value()) else { return };
    if amount.is_zero() || amount.is_negative() {
        at.invalid_as(errors, amount.to_string(), "must be greater than zero");
    }
}

/// Reports a negative quantity and returns true if it did.
fn is_negative(at: &Cursor<'_>, errors: &mut Errors) -> bool {
    let units = quantity(at.value()).map(|amount| amount.value()).filter(|units| *units < 0);
    if let Some(units) = units {
        at.invalid_as(errors, units, "must be a valid resource quantity");
    }
    units.is_some()
}

fn class_name(at: &Cursor<'_>, errors: &mut Errors) {
    if !at.is_empty() {
        at.invalid_all(errors, names::is_dns1123_subdomain(at.str()));
    }
}

/// PV source fields, in upstream's order.
const SOURCES: [&str; 22] = [
    "hostPath",
    "gcePersistentDisk",
    "awsElasticBlockStore",
    "glusterfs",
    "flocker",
    "nfs",
    "rbd",
    "quobyte",
    "cephfs",
    "iscsi",
    "cinder",
    "fc",
    "flexVolume",
    "azureFile",
    "vsphereVolume",
    "photonPersistentDisk",
    "portworxVolume",
    "azureDisk",
    "scaleIO",
    "local",
    "storageos",
    "csi",
];

pub fn persistent_volume(volume: &Cursor<'_>, errors: &mut Errors) {
    let spec = volume.get("spec");
    access_modes(&spec, "", errors);
    let capacity = spec.get("capacity");
    if capacity.is_empty() {
        capacity.required(errors, "");
    }
    if !capacity.has("storage") || capacity.len() > 1 {
        let reported = if capacity.exists() { capacity.value().clone() } else { Value::Null };
        errors.push(FieldError::not_supported(&capacity.path(), reported, &["storage"]));
    }
    for (_, amount) in capacity.sorted_entries() {
        is_negative(&amount, errors);
        positive(&amount, errors);
    }
    let policy = spec.get("persistentVolumeReclaimPolicy");
    if !policy.is_empty() {
        policy.one_of(errors, &["Delete", "Recycle", "Retain"]);
    }
    let affinity = spec.get("nodeAffinity");
    if affinity.exists() {
        if affinity.has("required") {
            scheduling::node_selector(&affinity.get("required"), errors);
        } else {
            affinity.get("required").required(errors, "must specify required node constraints");
        }
    }
    sources(&spec, volume.get("metadata").str_field("name"), errors);
    let root = spec.get_path("hostPath.path").str();
    let is_root = root.starts_with('/') && root.split('/').all(|step| matches!(step, "" | "."));
    if is_root && policy.str() == "Recycle" {
        policy.forbidden(errors, "may not be 'recycle' for a hostPath mount of '/'");
    }
    class_name(&spec.get("storageClassName"), errors);
    spec.get("volumeMode").one_of_if_set(errors, &["Block", "Filesystem"]);
    let attributes = spec.get("volumeAttributesClassName");
    if attributes.exists() {
        if attributes.is_empty() {
            attributes.required(errors, "an empty string is disallowed");
        }
        class_name(&attributes, errors);
        if !spec.has("csi") {
            spec.get("csi").required(errors, "has to be specified when using volumeAttributesClassName");
        }
    }
}

/// Validates the inline PV spec of a VolumeAttachment, which no PVC can bind.
pub(crate) fn inline_volume(spec: &Cursor<'_>, errors: &mut Errors) {
    const CONTEXT: &str = "in the context of inline volumes";
    let forbidden = format!("may not be specified {CONTEXT}");
    let get = |field| spec.get(field);
    if spec.has("claimRef") {
        get("claimRef").forbidden(errors, forbidden.as_str());
    }
    if !get("capacity").is_empty() {
        get("capacity").forbidden(errors, forbidden.as_str());
    }
    if !spec.has("csi") {
        get("csi").required(errors, format!("has to be specified {CONTEXT}"));
    }
    access_modes(spec, "", errors);
    let policy = get("persistentVolumeReclaimPolicy");
    let mode = get("volumeMode");
    if !matches!(policy.str(), "" | "Retain") {
        policy.forbidden(errors, format!("may only be Retain {CONTEXT}"));
    }
    if spec.has("nodeAffinity") {
        get("nodeAffinity").forbidden(errors, forbidden.as_str());
    }
    sources(spec, "", errors);
    if !get("storageClassName").is_empty() {
        get("storageClassName").forbidden(errors, forbidden.as_str());
    }
    if mode.exists() && mode.str() != "Filesystem" {
        mode.forbidden(errors, format!("may not specify volumeMode other than Filesystem {CONTEXT}"));
    }
}

fn sources(spec: &Cursor<'_>, name: &str, errors: &mut Errors) {
    let present: Vec<&&'static str> = SOURCES.iter().filter(|kind| spec.has(kind)).collect();
    for (index, kind) in present.iter().enumerate() {
        let source = spec.get(kind);
        // Upstream never reports `flexVolume` as an extra source.
        if index > 0 && **kind != "flexVolume" {
            let source = if **kind == "cephfs" { spec.get("cephFS") } else { source };
            source.forbidden(errors, "may not specify more than 1 volume type");
            continue;
        }
        match **kind {
            "hostPath" => host_path(&source, errors),
            "nfs" => {
                required(&source, &["server", "path"], errors);
                if !is_absolute(source.str_field("path")) {
                    source.get("path").invalid(errors, "must be an absolute path");
                }
            }
            "local" => {
                required(&source, &["path"], errors);
                no_backsteps(&source.get("path"), errors);
                if !spec.has("nodeAffinity") {
                    spec.get("nodeAffinity").required(errors, "Local volume requires node affinity");
                }
            }
            "csi" => csi(&source, errors),
            other => {
                external_source(other, &source, errors);
                persistent_source(other, &source, name, errors);
            }
        }
    }
    if present.is_empty() {
        spec.required(errors, "must specify a volume type");
    }
}

const PORTAL_BYTES_MAX: usize = 64;
pub(crate) const LONG_PORTAL: &str = "Total length of <volume name>:<iscsi.targetPortal> must be under 64 characters if iscsi.initiatorName is specified.";

/// Returns true if volume name and portal are too long for the name of the initiator's interface.
pub(crate) fn has_long_portal(iscsi: &Cursor<'_>, volume: &str) -> bool {
    iscsi.has("initiatorName") && volume.len() + 1 + iscsi.str_field("targetPortal").len() > PORTAL_BYTES_MAX
}

/// Checks that apply to PV sources but not to pod volumes, mostly because a PV has no namespace.
fn persistent_source(kind: &str, source: &Cursor<'_>, name: &str, errors: &mut Errors) {
    let secret = source.get("secretRef");
    match kind {
        "cinder" | "storageos" if secret.exists() => required(&secret, &["namespace"], errors),
        "azureFile" if source.has("secretNamespace") => required(source, &["secretNamespace"], errors),
        "glusterfs" if source.has("endpointsNamespace") => {
            let namespace = source.get("endpointsNamespace");
            if namespace.is_empty() {
                namespace.invalid(errors, "if the endpointnamespace is set, it must be a valid namespace name");
            } else {
                namespace.invalid_all(errors, names::is_dns1123_label(namespace.str()));
            }
        }
        "iscsi" => {
            if secret.exists() {
                required(&secret, &["name"], errors);
            }
            if has_long_portal(source, name) {
                source.get("targetportal").invalid_as(errors, source.str_field("targetPortal"), LONG_PORTAL);
            }
            // Upstream's message for PVs is shorter than the one for pods.
            for error in errors.iter_mut().filter(|error| error.detail == INVALID_INITIATOR) {
                "must be valid format".clone_into(&mut error.detail);
            }
        }
        _ => {}
    }
}

fn csi(source: &Cursor<'_>, errors: &mut Errors) {
    super::storage::driver_name(&source.get("driver"), errors);
    required(source, &["volumeHandle"], errors);
    for field in
        ["controllerPublishSecretRef", "controllerExpandSecretRef", "nodePublishSecretRef", "nodeExpandSecretRef"]
    {
        let secret = source.get(field);
        if secret.exists() {
            secret_reference(&secret, errors);
        }
    }
}

fn secret_reference(secret: &Cursor<'_>, errors: &mut Errors) {
    for (field, check) in
        [("name", names::is_dns1123_subdomain as fn(&str) -> Vec<String>), ("namespace", names::is_dns1123_label)]
    {
        let at = secret.get(field);
        if at.is_empty() {
            at.required(errors, "");
        } else {
            at.invalid_all(errors, check(at.str()));
        }
    }
}

/// Returns the required fields of an external volume source.
fn required_fields(kind: &str) -> &'static [&'static str] {
    match kind {
        "gcePersistentDisk" => &["pdName"],
        "awsElasticBlockStore" | "cinder" | "portworxVolume" => &["volumeID"],
        "glusterfs" => &["endpoints", "path"],
        "rbd" => &["monitors", "image"],
        "cephfs" => &["monitors"],
        "quobyte" => &["volume"],
        "iscsi" => &["targetPortal", "iqn"],
        "flexVolume" => &["driver"],
        "azureFile" => &["secretName", "shareName"],
        "azureDisk" => &["diskName", "diskURI"],
        "vsphereVolume" => &["volumePath"],
        "photonPersistentDisk" => &["pdID"],
        "scaleIO" => &["gateway", "system", "volumeName"],
        "storageos" => &["volumeName"],
        _ => &[],
    }
}

/// Validates an external volume source. The in-tree drivers were removed or moved to CSI, but the fields are still
/// validated.
pub(crate) fn external_source(kind: &str, source: &Cursor<'_>, errors: &mut Errors) {
    let required_fields = required_fields(kind);
    if kind == "quobyte" {
        registry(source, errors);
    }
    if kind == "gcePersistentDisk" {
        // Upstream reports the field's former name.
        let at = source.sibling("persistentDisk");
        required(&at.with_value(source.value()), required_fields, errors);
    } else {
        required(source, required_fields, errors);
    }
    if matches!(kind, "gcePersistentDisk" | "awsElasticBlockStore") {
        partition(kind, source, errors);
    }
    match kind {
        "iscsi" => {
            if !source.get("iqn").is_empty() {
                initiator(&source.get("iqn"), errors);
            }
            if !(0..=255).contains(&source.int_field("lun")) {
                source.get("lun").invalid_as(errors, source.int_field("lun"), "must be between 0 and 255, inclusive");
            }
            if (source.bool_field("chapAuthDiscovery") || source.bool_field("chapAuthSession"))
                && !source.has("secretRef")
            {
                source.get("secretRef").required(errors, "");
            }
            if source.has("initiatorName") {
                initiator(&source.get("initiatorname").with_value(source.get("initiatorName").value()), errors);
            }
        }
        "azureDisk" => azure_disk(source, errors),
        "cinder" | "storageos" => {
            if kind == "storageos" {
                for name in ["volumeName", "volumeNamespace"].map(|field| source.get(field)) {
                    if !name.is_empty() {
                        name.invalid_all(errors, coracle_api_meta::names::is_dns1123_label(name.str()));
                    }
                }
            }
            let secret = source.get("secretRef");
            if secret.exists() {
                required(&secret, &["name"], errors);
            }
        }
        "fc" => fibre_channel(source, errors),
        "flocker" => flocker(source, errors),
        "flexVolume" => {
            for (key, option) in source.get("options").entries().into_iter().filter(|(key, _)| is_reserved(key)) {
                option.invalid_as(errors, key, "kubernetes.io and k8s.io namespaces are reserved");
            }
        }
        _ => {}
    }
}

/// Returns true for options in the namespaces that the kubelet uses to pass pod information and secrets.
fn is_reserved(option: &str) -> bool {
    let namespace = option.split('/').next().unwrap_or_default().to_lowercase();
    let namespace = format!(".{namespace}");
    namespace.ends_with(".kubernetes.io") || namespace.ends_with(".k8s.io")
}

fn fibre_channel(source: &Cursor<'_>, errors: &mut Errors) {
    let names = source.get("targetWWNs");
    let ids = source.get("wwids");
    let lun = source.get("lun");
    if names.is_empty() && ids.is_empty() {
        names.required(errors, "must specify either targetWWNs or wwids, but not both");
    }
    if !names.is_empty() && !ids.is_empty() {
        names.invalid(errors, "targetWWNs and wwids can not be specified simultaneously");
    }
    if !names.is_empty() && !lun.exists() {
        lun.required(errors, "lun is required if targetWWNs is specified");
    } else if !names.is_empty() && !(0..=255).contains(&lun.int()) {
        lun.invalid(errors, "must be between 0 and 255, inclusive");
    }
}

fn partition(kind: &str, source: &Cursor<'_>, errors: &mut Errors) {
    let number = source.int_field("partition");
    if !(0..=255).contains(&number) {
        let at = if kind == "gcePersistentDisk" { source.sibling("persistentDisk") } else { source.clone() };
        // 0 means unset.
        at.get("partition").invalid_as(errors, number, "must be between 1 and 255, inclusive");
    }
}

fn flocker(source: &Cursor<'_>, errors: &mut Errors) {
    let name = source.get("datasetName");
    let uuid = source.get("datasetUUID");
    if name.is_empty() && uuid.is_empty() {
        source.required(errors, "one of datasetName and datasetUUID is required");
    }
    if !name.is_empty() && !uuid.is_empty() {
        let message = "datasetName and datasetUUID can not be specified simultaneously";
        source.invalid_as(errors, "resource", message);
    }
    if name.str().contains('/') {
        name.invalid(errors, "must not contain '/'");
    }
}

const REGISTRY_MESSAGE: &str = "must be a host:port pair or multiple pairs separated by commas";
const TENANT_BYTES_MAX: usize = 64;

fn registry(source: &Cursor<'_>, errors: &mut Errors) {
    let registry = source.get("registry");
    if registry.is_empty() {
        return registry.required(errors, REGISTRY_MESSAGE);
    }
    if source.str_field("tenant").len() > TENANT_BYTES_MAX {
        let message = "must be a UUID and may not exceed a length of 64 characters";
        return source.get("tenant").required(errors, message);
    }
    for pair in registry.str().split(',') {
        let valid = match pair.rsplit_once(':') {
            Some((host, _)) => !host.contains(':') || (host.starts_with('[') && host.ends_with(']')),
            None => false,
        };
        if !valid {
            registry.invalid(errors, REGISTRY_MESSAGE);
        }
    }
}

const INVALID_INITIATOR: &str = "must be valid format starting with iqn, eui, or naa";

/// Validates an iSCSI name (RFC 3720 and RFC 3980) as leniently as upstream.
fn initiator(name: &Cursor<'_>, errors: &mut Errors) {
    let value = name.str();
    let valid = match value.get(..3) {
        Some("iqn") => {
            crate::formats::regex!(r"iqn\.[0-9]{4}-[0-9]{2}\.[[:alnum:]\-.]+:[^,;*&$|\t\n\f\r ]+$").is_match(value)
        }
        Some("eui") => crate::formats::regex!(r"^eui.[[:alnum:]]{16}$").is_match(value),
        Some("naa") => crate::formats::regex!(r"^naa.[[:alnum:]]{32}$").is_match(value),
        _ => return name.invalid(errors, INVALID_INITIATOR),
    };
    if !valid {
        name.invalid(errors, "must be valid format");
    }
}

fn azure_disk(source: &Cursor<'_>, errors: &mut Errors) {
    source.get("cachingMode").one_of_if_set(errors, &["None", "ReadOnly", "ReadWrite"]);
    let kind = source.get("kind");
    let uri = source.get("diskURI");
    if !kind.exists() {
        return;
    }
    kind.one_of(errors, &["Dedicated", "Managed", "Shared"]);
    let (start, form) = if kind.str() == "Managed" {
        let form = "/subscriptions/{sub-id}/resourcegroups/{group-name}/providers/microsoft.compute/disks/{disk-id}";
        ("/subscriptions/", form)
    } else {
        ("https://", "https://{account-name}.blob.core.windows.net/{container-name}/{disk-name}.vhd")
    };
    if !uri.str().starts_with(start) {
        uri.unsupported(errors, &[form]);
    }
}

pub fn persistent_volume_update(new: &Cursor<'_>, old: &Cursor<'_>, errors: &mut Errors) {
    let spec = new.get("spec");
    let old_spec = old.get("spec");
    let part = |spec: &Cursor<'_>| {
        let mut only = Value::Object(coracle_json::Map::new());
        SOURCES.iter().for_each(|kind| copy_field(&mut only, spec.value(), kind));
        only
    };
    let mut new_source = part(&spec);
    let old_source = part(&old_spec);
    let secret = "controllerExpandSecretRef";
    if old_spec.has("csi")
        && !old_spec.get("csi").has(secret)
        && let Some(csi) = crate::edit::object_mut(&mut new_source, "csi")
    {
        crate::edit::remove_field(csi, secret);
    }
    // A move switches the node and the path in one write. Replacing the PV would leave its PVC Lost in between.
    let is_moving = old_spec.has("local")
        && spec.has("local")
        && old.value()["metadata"]["annotations"][coracle_well_known::names::VOLUME_MOVE].as_str().is_some();
    if !is_moving && !typed_eq("core.v1.PersistentVolumeSpec", &new_source, &old_source) {
        let path = FieldPath::new("spec").child("persistentvolumesource");
        let changes = diff(&internal_source(&old_source), &internal_source(&new_source));
        let message = format!("spec.persistentvolumesource is immutable after creation\n{changes}");
        errors.push(FieldError::forbidden(&path, message));
    }
    root_immutable(&spec, &old_spec, "volumeMode", errors);
    let affinity = spec.get("nodeAffinity");
    let old_affinity = old_spec.get("nodeAffinity");
    if !is_moving && old_affinity.exists() && !is_same_affinity(&affinity, &old_affinity) {
        let reported = to_internal("core.v1.VolumeNodeAffinity", affinity.value());
        let message = format!("{IMMUTABLE}, except for updating from beta label to GA");
        errors.push(FieldError::invalid(&FieldPath::new("nodeAffinity"), reported, message));
    }
    let attributes = spec.get("volumeAttributesClassName");
    if old_spec.has("volumeAttributesClassName") && !attributes.exists() {
        attributes.forbidden(errors, "update from non-nil value to nil is forbidden");
    }
}

/// Beta node labels and their GA names.
const RENAMED_LABELS: [(&str, &str); 5] = [
    ("failure-domain.beta.kubernetes.io/zone", "topology.kubernetes.io/zone"),
    ("failure-domain.beta.kubernetes.io/region", "topology.kubernetes.io/region"),
    ("beta.kubernetes.io/os", "kubernetes.io/os"),
    ("beta.kubernetes.io/arch", "kubernetes.io/arch"),
    ("beta.kubernetes.io/instance-type", "node.kubernetes.io/instance-type"),
];

/// Returns true if the affinities are equal, allowing beta labels to change to their GA names.
fn is_same_affinity(new: &Cursor<'_>, old: &Cursor<'_>) -> bool {
    let new = new.get_path("required.nodeSelectorTerms").items();
    let old = old.get_path("required.nodeSelectorTerms").items();
    new.len() == old.len()
        && new.iter().zip(&old).all(|(new, old)| {
            ["matchExpressions", "matchFields"].into_iter().all(|list| {
                let new = new.get(list).items();
                let old = old.get(list).items();
                new.len() == old.len() && new.iter().zip(&old).all(|(new, old)| is_same_requirement(new, old))
            })
        })
}

fn is_same_requirement(new: &Cursor<'_>, old: &Cursor<'_>) -> bool {
    let new_key = new.str_field("key");
    let old_key = old.str_field("key");
    (new_key == old_key || RENAMED_LABELS.contains(&(old_key, new_key)))
        && new.str_field("operator") == old.str_field("operator")
        && new.get("values").strings() == old.get("values").strings()
}

/// Returns only the source fields of a PV spec, in internal form.
fn internal_source(spec: &Value) -> Value {
    let mut internal = to_internal("core.v1.PersistentVolumeSpec", spec);
    if let Some(fields) = internal.as_object_mut() {
        let is_source = |field: &str| SOURCES.iter().any(|kind| kind.eq_ignore_ascii_case(field));
        fields.retain(|field, _| is_source(field));
    }
    internal
}

/// Checks that a spec field is unchanged. Upstream omits `spec` from the reported path.
fn root_immutable(new: &Cursor<'_>, old: &Cursor<'_>, field: &str, errors: &mut Errors) {
    let part = |spec: &Cursor<'_>| spec.value().get(field).cloned().unwrap_or_default();
    if !semantic_eq(&part(new), &part(old)) {
        errors.push(FieldError::invalid(&FieldPath::new(field), part(new), IMMUTABLE));
    }
}

// PVCs.

pub fn claim(claim: &Cursor<'_>, errors: &mut Errors) {
    claim_spec(&claim.get("spec"), errors);
}

pub(crate) fn claim_spec(spec: &Cursor<'_>, errors: &mut Errors) {
    claim_access_modes(spec, errors);
    let storage = spec.get_path("resources.requests.storage");
    // Upstream reports the path `resources[storage]`.
    let at = spec.get("resources").key("storage").with_value(storage.value());
    if !storage.exists() {
        at.required(errors, "");
    } else {
        positive(&at, errors);
    }
    class_name(&spec.get("storageClassName"), errors);
    spec.get("volumeMode").one_of_if_set(errors, &["Block", "Filesystem"]);
    let source = spec.get("dataSource");
    let reference = spec.get("dataSourceRef");
    for item in [&source, &reference].into_iter().filter(|item| item.exists()) {
        data_source(item, errors);
    }
    let namespace = reference.get("namespace");
    if !namespace.is_empty() {
        namespace.invalid_all(errors, names::is_dns1123_label(namespace.str()));
        if source.exists() {
            let reported = source.path().to_string();
            spec.invalid_as(errors, reported, "may not be specified when dataSourceRef.namespace is specified");
        }
    } else if source.exists() && reference.exists() {
        let equal =
            ["apiGroup", "kind", "name"].iter().all(|field| source.str_field(field) == reference.str_field(field));
        if !equal {
            spec.invalid_as(errors, source.path().to_string(), "must match dataSourceRef");
        }
    }
    class_name(&spec.get("volumeAttributesClassName"), errors);
}

fn claim_access_modes(spec: &Cursor<'_>, errors: &mut Errors) {
    let selector = spec.get("selector");
    let mut found = Errors::new();
    access_modes(spec, "at least 1 access mode is required", &mut found);
    if let Some(required) = found.take_first(|error| error.detail.starts_with("at least 1")) {
        errors.push(required);
    }
    crate::meta::label_selector(&selector, errors);
    errors.append(&mut found);
}

fn data_source(source: &Cursor<'_>, errors: &mut Errors) {
    required(source, &["name", "kind"], errors);
    let group = source.get("apiGroup");
    let kind = source.str_field("kind");
    if group.is_empty() {
        if kind != "PersistentVolumeClaim" {
            source.invalid_as(errors, kind, "must be 'PersistentVolumeClaim' when referencing the default apiGroup");
        }
    } else {
        group.invalid_all(errors, names::is_dns1123_subdomain(group.str()));
    }
}

const BETA_CLASS: &str = "volume.beta.kubernetes.io/storage-class";

pub fn claim_update(new: &Cursor<'_>, old: &Cursor<'_>, errors: &mut Errors) {
    let spec = new.get("spec");
    let old_spec = old.get("spec");
    let mut new_copy = spec.value().clone();
    let mut old_copy = old_spec.value().clone();
    if old_spec.str_field("volumeName").is_empty() {
        copy_field(&mut old_copy, &new_copy.clone(), "volumeName");
    }
    class_upgrade(new, old, &mut new_copy, errors);
    let bound = new.get_path("status.phase").str() == "Bound";
    if bound {
        if let Some(requests) = ensure_object(&mut new_copy, "resources")
            .and_then(|resources| resources.get_mut("requests"))
            .filter(|item| item.is_object())
        {
            let storage = old_spec.get_path("resources.requests.storage").value().clone();
            set_field(requests, "storage", storage);
        }
        copy_field(&mut new_copy, old_spec.value(), "volumeAttributesClassName");
    }
    if !is_same_claim(&new_copy, &old_copy) {
        let message =
            "spec is immutable after creation except resources.requests and volumeAttributesClassName for bound claims";
        let internal_form = |spec: &Value| to_internal("core.v1.PersistentVolumeClaimSpec", spec);
        spec.forbidden(errors, format!("{message}\n{}", diff(&internal_form(&old_copy), &internal_form(&new_copy))));
    }
    let size = |at: Cursor<'_>| quantity(at.value()).unwrap_or(coracle_api_meta::Quantity::ZERO);
    let requested = size(spec.get_path("resources.requests.storage"));
    let shrinks = requested < size(old_spec.get_path("resources.requests.storage"));
    if shrinks && requested <= size(old.get_path("status.capacity.storage")) {
        spec.get_path("resources.requests.storage").forbidden(errors, "field can not be less than status.capacity");
    }
    root_immutable(&spec, &old_spec, "volumeMode", errors);
    let class = spec.get("volumeAttributesClassName");
    let current = old.get("status");
    if current.has("currentVolumeAttributesClassName")
        && !semantic_eq(class.value(), old_spec.get("volumeAttributesClassName").value())
    {
        let message = "is forbidden when status.currentVolumeAttributesClassName is not nil";
        if !class.exists() {
            class.forbidden(errors, format!("update to nil {message}"));
        } else if class.is_empty() {
            class.forbidden(errors, format!("update to empty string {message}"));
        }
    }
}

/// Compares PVC specs. Only `resources` is compared as quantities, so that names which look like numbers are not.
fn is_same_claim(a: &Value, b: &Value) -> bool {
    let split = |spec: &Value| {
        let mut rest = spec.clone();
        let resources = spec.get("resources").cloned().unwrap_or_default();
        crate::edit::remove_field(&mut rest, "resources");
        (rest, resources)
    };
    let (a, amounts_a) = split(a);
    let (b, amounts_b) = split(b);
    typed_eq("core.v1.PersistentVolumeClaimSpec", &a, &b) && semantic_eq_quantities(&amounts_a, &amounts_b)
}

/// The storage class may be set once, or moved from the beta annotation to the field.
fn class_upgrade(new: &Cursor<'_>, old: &Cursor<'_>, new_spec: &mut Value, errors: &mut Errors) {
    let annotation = |claim: &Cursor<'_>| claim.get_path("metadata.annotations").value().get(BETA_CLASS).cloned();
    let old_annotation = annotation(old);
    let new_annotation = annotation(new);
    let old_class = old.get_path("spec.storageClassName");
    let new_class = new.get_path("spec.storageClassName");
    let newly_set = !old_class.exists() && new_class.exists();
    let agrees = old_annotation.as_ref().is_none_or(|old_annotation| old_annotation == new_class.value());
    if newly_set && agrees {
        crate::edit::remove_field(new_spec, "storageClassName");
        if old_annotation.is_some() && (new_annotation.is_none() || new_annotation == old_annotation) {
            return;
        }
    }
    if new_annotation != old_annotation {
        let path = FieldPath::new("metadata").child("annotations").child(BETA_CLASS);
        errors.push(FieldError::invalid(&path, new_annotation.unwrap_or_else(|| "".into()), IMMUTABLE));
    }
}

const RESIZE_STATES: &[&str] = &[
    "ControllerResizeInProgress",
    "ControllerResizeInfeasible",
    "NodeResizePending",
    "NodeResizeInProgress",
    "NodeResizeInfeasible",
];

/// Validates a resource name in a PVC's status. The only native resource allowed is `storage`.
fn resizable_resource(list: &Cursor<'_>, name: &str, errors: &mut Errors) -> bool {
    let messages = names::is_qualified_name(name);
    if !messages.is_empty() {
        messages.into_iter().for_each(|message| list.invalid_as(errors, name, message));
        return false;
    }
    let known = name == "storage" || !requirements::is_native(name);
    if !known {
        errors.push(FieldError::not_supported(&list.path(), name, &["storage"]));
    }
    known
}

pub fn claim_status(new: &Cursor<'_>, _: &Cursor<'_>, errors: &mut Errors) {
    if new.get_path("spec.accessModes").is_empty() {
        errors.push(FieldError::required(&FieldPath::new("Spec").child("accessModes"), ""));
    }
    let status = new.get("status");
    for list in ["capacity", "allocatedResources"] {
        let amounts = status.get(list);
        let is_allocated = list == "allocatedResources";
        for (name, amount) in amounts.sorted_entries() {
            if is_allocated && !resizable_resource(&amounts, name, errors) {
                continue;
            }
            if !is_negative(&amount, errors) && is_allocated {
                requirements::resource_value("storage", &amount, errors);
            }
        }
    }
    let states = status.get("allocatedResourceStatuses");
    for (name, state) in states.sorted_entries() {
        resizable_resource(&states, name, errors);
        if !RESIZE_STATES.contains(&state.str()) {
            errors.push(FieldError::not_supported(&states.path(), name, RESIZE_STATES));
        }
    }
}
