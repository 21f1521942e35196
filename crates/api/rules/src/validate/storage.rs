//! Validation of the `storage.k8s.io` group.

use std::collections::{BTreeMap, BTreeSet};

use coracle_api_meta::{FieldError, FieldPath, Gate, names};

use crate::cursor::{Cursor, Errors, IMMUTABLE, NON_NEGATIVE};
use crate::edit::remove_field;
use crate::equality::{quantity, typed_eq};
use crate::meta::{label_name, label_selector};

const DRIVER_BYTES_MAX: usize = 63;
const PARAMETERS_MAX: usize = 512;
const PARAMETERS_BYTES_MAX: usize = 256 * 1024;
const METADATA_BYTES_MAX: usize = 256 * 1024;
const MESSAGE_BYTES_MAX: usize = 1024;
const NODE_ID_BYTES_MAX: usize = 256;

/// Validates a CSI driver name, ignoring case.
pub(crate) fn driver_name(name: &Cursor<'_>, errors: &mut Errors) {
    if name.is_empty() {
        return name.required(errors, "");
    }
    if name.len() > DRIVER_BYTES_MAX {
        name.too_long(errors, DRIVER_BYTES_MAX);
    }
    name.invalid_all(errors, names::is_dns1123_subdomain(&name.str().to_lowercase()));
}

fn provisioner(name: &Cursor<'_>, errors: &mut Errors) {
    if name.is_empty() {
        return name.required(errors, "");
    }
    let lower = name.str().to_lowercase();
    names::is_qualified_name(&lower).into_iter().for_each(|message| name.invalid_as(errors, lower.as_str(), message));
}

fn parameters(parameters: &Cursor<'_>, errors: &mut Errors) {
    if parameters.len() > PARAMETERS_MAX {
        return parameters.too_long(errors, PARAMETERS_MAX);
    }
    let mut bytes = 0;
    for (key, value) in parameters.entries() {
        if key.is_empty() {
            parameters.invalid_as(errors, "", "field can not be empty.");
        }
        bytes += key.len() + value.len();
    }
    if bytes > PARAMETERS_BYTES_MAX {
        parameters.too_long(errors, PARAMETERS_BYTES_MAX);
    }
}

pub fn storage_class(class: &Cursor<'_>, errors: &mut Errors) {
    provisioner(&class.get("provisioner"), errors);
    parameters(&class.get("parameters"), errors);
    let policy = class.get("reclaimPolicy");
    if !policy.is_empty() {
        policy.one_of(errors, &["Delete", "Retain"]);
    }
    let mode = class.get("volumeBindingMode");
    if mode.exists() {
        mode.one_of(errors, &["Immediate", "WaitForFirstConsumer"]);
    } else {
        mode.required(errors, "");
    }
    let mut seen = BTreeSet::new();
    for term in class.get("allowedTopologies").items() {
        topology_term(&term, errors);
        let expressions = term.get("matchLabelExpressions");
        let values = |item: &Cursor<'_>| item.get("values").strings().into_iter().map(str::to_owned).collect();
        let requirements: BTreeMap<String, BTreeSet<String>> =
            expressions.items().iter().map(|item| (item.str_field("key").to_owned(), values(item))).collect();
        // Upstream reports an empty term as a duplicate.
        if requirements.is_empty() || !seen.insert(requirements) {
            expressions.duplicate_as(errors, "");
        }
    }
}

fn topology_term(term: &Cursor<'_>, errors: &mut Errors) {
    let mut keys = BTreeSet::new();
    for expression in term.get("matchLabelExpressions").items() {
        let key = expression.get("key");
        let values = expression.get("values");
        if values.is_empty() {
            values.required(errors, "");
        }
        let mut seen = BTreeSet::new();
        for value in values.items() {
            if !seen.insert(value.str()) {
                value.duplicate(errors);
            }
        }
        label_name(&key, key.str(), errors);
        if !keys.insert(key.str()) {
            key.duplicate(errors);
        }
    }
}

pub fn storage_class_update(new: &Cursor<'_>, old: &Cursor<'_>, errors: &mut Errors) {
    for field in ["parameters", "provisioner", "reclaimPolicy", "volumeBindingMode"] {
        new.get(field).immutable(errors, &old.get(field));
    }
}

pub fn volume_attachment(attachment: &Cursor<'_>, errors: &mut Errors) {
    driver_name(&attachment.get_path("spec.attacher"), errors);
    attachment_fields(attachment, errors);

    let name = attachment.get_path("spec.source.persistentVolumeName");
    if name.exists() {
        let path = FieldPath::new("spec.source.persistentVolumeName");
        for message in names::is_dns1123_subdomain(name.str()) {
            errors.push(FieldError::invalid(&path, name.str(), message));
        }
    }
}

/// The formats of the attacher and of the PV's name are checked only on create. Source: `ValidateVolumeAttachmentV1`.
pub fn volume_attachment_update(new: &Cursor<'_>, old: &Cursor<'_>, errors: &mut Errors) {
    let attacher = new.get_path("spec.attacher");
    if attacher.is_empty() {
        attacher.required(errors, "");
    }
    attachment_fields(new, errors);
    spec_immutable(new, old, errors);
}

fn attachment_fields(attachment: &Cursor<'_>, errors: &mut Errors) {
    const EXACTLY_ONE: &str = "must specify exactly one of inlineVolumeSpec and persistentVolumeName";
    let spec = attachment.get("spec");
    let source = spec.get("source");
    let inline = source.get("inlineVolumeSpec");
    let name = source.get("persistentVolumeName");
    match (inline.exists(), name.exists()) {
        (false, false) => source.required(errors, EXACTLY_ONE),
        (true, true) => source.forbidden(errors, EXACTLY_ONE),
        (true, false) => super::volumes::inline_volume(&inline, errors),
        (false, true) if name.is_empty() => name.required(errors, "must specify non empty persistentVolumeName"),
        (false, true) => {}
    }
    let node = spec.get("nodeName");
    node.invalid_all(errors, names::is_dns1123_subdomain(node.str()));
    let status = attachment.get("status");
    let metadata = status.get("attachmentMetadata");
    let bytes: usize = metadata.entries().iter().map(|(key, value)| key.len() + value.len()).sum();
    if bytes > METADATA_BYTES_MAX {
        metadata.too_long(errors, METADATA_BYTES_MAX);
    }
    for failure in ["attachError", "detachError"].map(|field| status.get(field)) {
        if failure.str_field("message").len() > MESSAGE_BYTES_MAX {
            failure.get("message").too_long(errors, METADATA_BYTES_MAX);
        }
        if failure.int_field("errorCode") < 0 {
            failure.get("errorCode").invalid(errors, "must be between 0 and 2147483647, inclusive");
        }
    }
}

pub fn volume_attachment_status(new: &Cursor<'_>, _: &Cursor<'_>, errors: &mut Errors) {
    volume_attachment(new, errors);
}

/// Update validation for kinds with an immutable spec.
pub fn spec_immutable(new: &Cursor<'_>, old: &Cursor<'_>, errors: &mut Errors) {
    new.get("spec").immutable(errors, &old.get("spec"));
}

pub fn csi_driver(driver: &Cursor<'_>, errors: &mut Errors) {
    let spec = driver.get("spec");
    for (field, reported) in [
        ("attachRequired", "attachedRequired"),
        ("podInfoOnMount", "podInfoOnMount"),
        ("storageCapacity", "storageCapacity"),
    ] {
        if !spec.has(field) {
            spec.get(reported).required(errors, "");
        }
    }
    spec.get("fsGroupPolicy").one_of_if_set(errors, &["File", "None", "ReadWriteOnceWithFSType"]);
    token_requests(&spec.get("tokenRequests"), errors);
    let modes = spec.get("volumeLifecycleModes");
    for mode in modes.strings().into_iter().filter(|mode| !matches!(*mode, "Persistent" | "Ephemeral")) {
        errors.push(FieldError::not_supported(&modes.path(), mode, &["Persistent", "Ephemeral"]));
    }
    if !spec.has("seLinuxMount") {
        spec.get("seLinuxMount").required(errors, "");
    }
    let period = spec.get("nodeAllocatableUpdatePeriodSeconds");
    if period.exists() && period.int() < 10 {
        period.invalid(errors, "must be greater than or equal to 10 seconds");
    }
    let secrets = spec.get("serviceAccountTokenInSecrets");
    if secrets.exists() && spec.get("tokenRequests").is_empty() {
        secrets.invalid(errors, "serviceAccountTokenInSecrets is set but no tokenRequests are specified");
    }
}

fn token_requests(requests: &Cursor<'_>, errors: &mut Errors) {
    let mut seen = BTreeSet::new();
    for request in requests.items() {
        let audience = request.get("audience");
        let seconds = request.get("expirationSeconds");
        if !seen.insert(audience.str()) {
            audience.duplicate(errors);
            continue;
        }
        if seconds.exists() && seconds.int() < 600 {
            seconds.invalid(errors, "may not specify a duration less than 10 minutes");
        }
        if seconds.int() > 1 << 32 {
            seconds.invalid(errors, "may not specify a duration larger than 2^32 seconds");
        }
    }
}

pub fn csi_driver_update(new: &Cursor<'_>, old: &Cursor<'_>, errors: &mut Errors) {
    let spec = new.get("spec");
    let old_spec = old.get("spec");
    let attach = spec.get("attachedRequired").with_value(spec.get("attachRequired").value());
    attach.immutable(errors, &old_spec.get("attachRequired"));
    spec.get("volumeLifecycleModes").immutable(errors, &old_spec.get("volumeLifecycleModes"));
}

pub fn csi_node(node: &Cursor<'_>, errors: &mut Errors) {
    let mut seen = BTreeSet::new();
    for driver in node.get_path("spec.drivers").items() {
        driver_name(&driver.get("name"), errors);
        let id = driver.get("nodeID");
        if id.is_empty() {
            id.required(errors, "");
        }
        if id.len() > NODE_ID_BYTES_MAX {
            id.invalid(errors, format!("must be {NODE_ID_BYTES_MAX} characters or less"));
        }
        driver.get_path("allocatable.count").non_negative(errors);
        if !seen.insert(driver.str_field("name")) {
            driver.get("name").duplicate(errors);
        }
        let mut keys = BTreeSet::new();
        // Upstream reports the path of the driver, not of the key.
        for key in driver.get("topologyKeys").strings() {
            if key.is_empty() {
                driver.required(errors, "");
            }
            if !keys.insert(key) {
                driver.duplicate_as(errors, key);
            }
            names::is_qualified_name(key).into_iter().for_each(|message| driver.invalid_as(errors, key, message));
        }
    }
}

/// Only `allocatable` may change in an existing driver entry.
pub fn csi_node_update(new: &Cursor<'_>, old: &Cursor<'_>, errors: &mut Errors) {
    let drivers = new.get_path("spec.drivers");
    let old_drivers = old.get_path("spec.drivers").items();
    let old_drivers: BTreeMap<&str, &Cursor<'_>> =
        old_drivers.iter().map(|driver| (driver.str_field("name"), driver)).collect();
    for driver in drivers.items() {
        let Some(old_driver) = old_drivers.get(driver.str_field("name")) else { continue };
        let mut new_value = driver.value().clone();
        let mut old_value = old_driver.value().clone();
        if new.has_gate(Gate::MutableCSINodeAllocatableCount) {
            remove_field(&mut new_value, "allocatable");
            remove_field(&mut old_value, "allocatable");
        }
        if !typed_eq("storage.v1.CSINodeDriver", &new_value, &old_value) {
            drivers.invalid_as(errors, new_value, IMMUTABLE);
        }
    }
}

pub fn storage_capacity(capacity: &Cursor<'_>, errors: &mut Errors) {
    label_selector(&capacity.get("nodeTopology"), errors);
    let class = capacity.get("storageClassName");
    class.invalid_all(errors, names::is_dns1123_subdomain(class.str()));
    let amount = capacity.get("capacity");
    if let Some(value) = quantity(amount.value()).filter(|value| value.is_negative()) {
        amount.invalid_as(errors, value.to_string(), NON_NEGATIVE);
    }
}

pub fn storage_capacity_update(new: &Cursor<'_>, old: &Cursor<'_>, errors: &mut Errors) {
    for field in ["nodeTopology", "storageClassName"] {
        new.get(field).immutable(errors, &old.get(field));
    }
}

pub fn attributes_class(class: &Cursor<'_>, errors: &mut Errors) {
    provisioner(&class.get("driverName"), errors);
    let all = class.get("parameters");
    parameters(&all, errors);
    if all.is_empty() {
        all.required(errors, "must contain at least one key/value pair");
    }
}

pub fn attributes_class_update(new: &Cursor<'_>, old: &Cursor<'_>, errors: &mut Errors) {
    for field in ["driverName", "parameters"] {
        if new.get(field).value() != old.get(field).value() {
            new.get(field).forbidden(errors, format!("updates to {field} are forbidden."));
        }
    }
}
