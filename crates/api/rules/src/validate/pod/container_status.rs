//! Validation of container users and allocated devices in a pod's status, as reported by the kubelet and the scheduler.

use std::collections::{BTreeMap, BTreeSet};

use coracle_api_meta::names;

use crate::cursor::{Cursor, Errors};
use crate::formats::{in_range, user_id};

/// Source: `ResourceHealthMessageMaxLength`.
const MESSAGE_BYTES_MAX: usize = 1024;

/// Validates the status of the ResourceClaim generated for extended resources (KEP-5004).
pub(super) fn extended_claim(status: &Cursor<'_>, spec: &Cursor<'_>, errors: &mut Errors) {
    if !status.exists() {
        return;
    }
    let lists = [spec.get("initContainers").items(), spec.get("containers").items()];
    let containers: BTreeMap<&str, &Cursor<'_>> =
        lists.iter().flatten().map(|entry| (entry.str_field("name"), entry)).collect();
    let mappings = status.get("requestMappings");
    if mappings.is_empty() {
        mappings.required(errors, "at least one request mapping is required");
    }
    let mut seen = BTreeSet::new();
    for mapping in mappings.items() {
        let fields = ["containerName", "resourceName", "requestName"].map(|field| mapping.get(field));
        let [container, resource, request] = &fields;
        match containers.get(container.str()) {
            None => {
                let message = "must match the name of an entry in spec.initContainers.name or spec.containers.name";
                container.invalid(errors, message);
            }
            Some(entry) if !entry.get_path("resources.requests").has(resource.str()) => {
                let message = "must match the extended resource name of an entry in spec.initContainers.resources.requests or spec.containers.resources.requests";
                resource.invalid(errors, message);
            }
            Some(_) => {}
        }
        status
            .get("requestName")
            .with_value(request.value())
            .invalid_all(errors, names::is_dns1123_label(request.str()));
        if !seen.insert([container.str(), resource.str(), request.str()]) {
            fields.iter().for_each(|field| field.duplicate(errors));
        }
    }
    let claim = status.get("resourceClaimName");
    if claim.is_empty() {
        claim.required(errors, "");
    } else {
        claim.invalid_all(errors, names::is_dns1123_subdomain(claim.str()));
    }
}

pub(super) fn users(statuses: &Cursor<'_>, os: &str, errors: &mut Errors) {
    for user in statuses.items().iter().map(|status| status.get_path("user.linux")).filter(Cursor::exists) {
        if os == "windows" {
            user.forbidden(errors, "cannot be set for a windows pod");
            continue;
        }
        // An image may name a user beyond those that a pod's spec can.
        let uid = user.get("uid");
        uid.invalid_all(errors, in_range(uid.int(), 0, u32::MAX.into()));

        let mut ids = vec![user.get("gid")];
        ids.extend(user.get("supplementalGroups").items());
        for id in ids {
            user_id(id.int()).into_iter().for_each(|message| id.invalid_as(errors, id.int(), message));
        }
    }
}

/// Validates device health in `allocatedResourcesStatus` (KEP-4680).
pub(super) fn devices(statuses: &Cursor<'_>, containers: &Cursor<'_>, errors: &mut Errors) {
    let containers = containers.items();
    let containers: BTreeMap<&str, &Cursor<'_>> =
        containers.iter().map(|entry| (entry.str_field("name"), entry)).collect();
    for status in statuses.items() {
        let container = containers.get(status.str_field("name"));
        for device in status.get("allocatedResourcesStatus").items() {
            if let Some(message) = container.and_then(|entry| unrequested_resource(entry, device.str_field("name"))) {
                device.get("name").invalid(errors, message);
            }
            health(&device.get("resources"), errors);
        }
    }
}

pub(super) fn no_devices(statuses: &Cursor<'_>, errors: &mut Errors) {
    let devices = statuses.items().into_iter().map(|status| status.get("allocatedResourcesStatus"));
    for devices in devices.filter(|devices| !devices.is_empty()) {
        devices.forbidden(errors, "must not be specified in container status");
    }
}

fn unrequested_resource(container: &Cursor<'_>, name: &str) -> Option<&'static str> {
    let Some(claim) = name.strip_prefix("claim:") else {
        let is_requested = container.get_path("resources.requests").has(name);
        return (!is_requested).then_some("must match one of the container's resource requests");
    };
    let is_requested =
        container.get_path("resources.claims").items().iter().any(|entry| match entry.str_field("request") {
            "" => entry.str_field("name") == claim,
            request => claim == format!("{}/{request}", entry.str_field("name")),
        });
    (!is_requested).then_some(
        "must match one of the container's resource claims in a format 'claim:<claimName>/<request>' or 'claim:<claimName>' if request is empty",
    )
}

fn health(resources: &Cursor<'_>, errors: &mut Errors) {
    let mut seen = BTreeSet::new();
    for resource in resources.items() {
        resource.get("health").one_of(errors, &["Healthy", "Unhealthy", "Unknown"]);
        let message = resource.get("message");
        if message.exists() && message.is_empty() {
            message.required(errors, "must be non-empty if specified");
        } else if message.len() > MESSAGE_BYTES_MAX {
            message.too_long(errors, MESSAGE_BYTES_MAX);
        }
        let id = resource.get("resourceID");
        if !seen.insert(id.str()) {
            id.duplicate(errors);
        }
    }
}
