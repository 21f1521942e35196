//! Validation of container users and allocated devices in a pod's status, as reported by the kubelet and the scheduler.

use std::collections::{BTreeMap, BTreeSet};

use coracle_api_meta::names;

use crate::at::{At, Errors};
use crate::formats::user_id;

/// Source: `ResourceHealthMessageMaxLength`.
const MESSAGE_BYTES_MAX: usize = 1024;

/// Validates the status of the ResourceClaim generated for extended resources (KEP-5004).
pub(super) fn extended_claim(status: &At<'_>, spec: &At<'_>, errors: &mut Errors) {
    if !status.exists() {
        return;
    }
    let lists = [spec.get("initContainers").items(), spec.get("containers").items()];
    let containers: BTreeMap<&str, &At<'_>> = lists.iter().flatten().map(|own| (own.text("name"), own)).collect();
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
                let text = "must match the name of an entry in spec.initContainers.name or spec.containers.name";
                container.invalid(errors, text);
            }
            Some(own) if !own.dig("resources.requests").has(resource.str()) => {
                let text = "must match the extended resource name of an entry in spec.initContainers.resources.requests or spec.containers.resources.requests";
                resource.invalid(errors, text);
            }
            Some(_) => {}
        }
        status.get("requestName").with(request.value()).invalid_all(errors, names::is_dns1123_label(request.str()));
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

pub(super) fn users(statuses: &At<'_>, os: &str, errors: &mut Errors) {
    for user in statuses.items().iter().map(|status| status.dig("user.linux")).filter(At::exists) {
        if os == "windows" {
            user.forbidden(errors, "cannot be set for a windows pod");
            continue;
        }
        let mut ids = vec![user.get("uid"), user.get("gid")];
        ids.extend(user.get("supplementalGroups").items());
        for id in ids {
            user_id(id.int()).into_iter().for_each(|text| id.invalid_as(errors, id.int(), text));
        }
    }
}

/// Validates device health in `allocatedResourcesStatus` (KEP-4680).
pub(super) fn devices(statuses: &At<'_>, containers: &At<'_>, errors: &mut Errors) {
    let containers = containers.items();
    let containers: BTreeMap<&str, &At<'_>> = containers.iter().map(|own| (own.text("name"), own)).collect();
    for status in statuses.items() {
        let container = containers.get(status.text("name"));
        for device in status.get("allocatedResourcesStatus").items() {
            if let Some(text) = container.and_then(|own| not_asked_for(own, device.text("name"))) {
                device.get("name").invalid(errors, text);
            }
            health(&device.get("resources"), errors);
        }
    }
}

pub(super) fn no_devices(statuses: &At<'_>, errors: &mut Errors) {
    let devices = statuses.items().into_iter().map(|status| status.get("allocatedResourcesStatus"));
    for devices in devices.filter(|devices| !devices.is_empty()) {
        devices.forbidden(errors, "must not be specified in container status");
    }
}

fn not_asked_for(container: &At<'_>, name: &str) -> Option<&'static str> {
    let Some(claim) = name.strip_prefix("claim:") else {
        let is_known = container.dig("resources.requests").has(name);
        return (!is_known).then_some("must match one of the container's resource requests");
    };
    let is_known = container.dig("resources.claims").items().iter().any(|own| match own.text("request") {
        "" => own.text("name") == claim,
        request => claim == format!("{}/{request}", own.text("name")),
    });
    (!is_known).then_some(
        "must match one of the container's resource claims in a format 'claim:<claimName>/<request>' or 'claim:<claimName>' if request is empty",
    )
}

fn health(resources: &At<'_>, errors: &mut Errors) {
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
