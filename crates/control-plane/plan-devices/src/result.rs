//! Turns chosen devices into the `status.allocation` of a claim.

use coracle_api_meta::fnv;
use coracle_api_types::Object;
use coracle_plan_core::rng::Rng;
use k8s_openapi::api::core::v1::{NodeSelector, NodeSelectorRequirement, NodeSelectorTerm};
use k8s_openapi::api::resource::v1::{
    AllocationResult, DeviceAllocationConfiguration, DeviceAllocationResult, DeviceRequestAllocationResult,
    ResourceClaim,
};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;

use crate::request::Alternative;
use crate::search::Pick;

/// Builds the allocation of a claim from its picks.
pub(crate) fn allocation(claim: &ResourceClaim, picks: &[&Pick<'_>], node: &str) -> AllocationResult {
    let mut requests: Vec<&Alternative> = picks.iter().map(|pick| pick.request).collect();
    requests.dedup_by_key(|request| request.name.clone());
    let mut rng = share_id_source(claim);
    let results = picks.iter().map(|pick| result(pick, &mut rng)).collect();
    let devices = DeviceAllocationResult { results: non_empty(results), config: non_empty(config(claim, &requests)) };
    AllocationResult { devices: Some(devices), node_selector: node_selector(picks, node), allocation_timestamp: None }
}

fn result(pick: &Pick<'_>, rng: &mut Rng) -> DeviceRequestAllocationResult {
    let slice = pick.candidate.slice;
    let device = pick.candidate.device;
    let consumed = pick.consumed.iter().map(|(name, amount)| ((*name).to_owned(), Quantity(amount.to_string())));
    DeviceRequestAllocationResult {
        request: pick.request.name.clone(),
        driver: slice.driver.clone(),
        pool: slice.pool.name.clone(),
        device: device.name.clone(),
        admin_access: pick.request.admin_access.then_some(true),
        tolerations: non_empty(pick.request.tolerations.clone()),
        binding_conditions: device.binding_conditions.clone(),
        binding_failure_conditions: device.binding_failure_conditions.clone(),
        share_id: pick.candidate.is_shareable().then(|| share_id(rng)),
        consumed_capacity: (!pick.consumed.is_empty()).then(|| consumed.collect()),
        skip_node_operations: None,
    }
}

/// Share IDs are derived from the claim, whose version differs for each allocation.
fn share_id_source(claim: &ResourceClaim) -> Rng {
    let hash = |parts: [&str; 2]| u64::from(fnv::hash32(&parts.map(str::as_bytes)));
    Rng::new(hash([claim.uid(), claim.namespace()]) << 32 | hash([claim.name(), claim.resource_version()]))
}

/// Formats a version 4 UUID.
fn share_id(rng: &mut Rng) -> String {
    let high = rng.next_u64();
    let low = rng.next_u64();
    let first = high >> 32;
    let second = (high >> 16) & 0xffff;
    let third = high & 0xfff;
    format!("{first:08x}-{second:04x}-4{third:03x}-8{:03x}-{:012x}", low >> 52, low & 0xffff_ffff_ffff)
}

/// Returns the configuration of the classes, then that of the claim, for the requests that were satisfied.
fn config(claim: &ResourceClaim, requests: &[&Alternative]) -> Vec<DeviceAllocationConfiguration> {
    let mut all = Vec::new();
    for (index, request) in requests.iter().enumerate() {
        let has_same_class = |other: &&&Alternative| other.class.name() == request.class.name();
        if requests.iter().take(index).any(|other| has_same_class(&other)) {
            continue;
        }
        let names: Vec<String> = requests.iter().filter(has_same_class).map(|other| other.name.clone()).collect();
        all.extend(request.class.spec.iter().flat_map(|spec| spec.config.iter().flatten()).map(|config| {
            DeviceAllocationConfiguration {
                source: "FromClass".to_owned(),
                requests: Some(names.clone()),
                opaque: config.opaque.clone(),
            }
        }));
    }
    for config in claim.spec.iter().flat_map(|spec| &spec.devices).flat_map(|devices| devices.config.iter().flatten()) {
        let names = config.requests.as_deref().unwrap_or_default();
        if names.is_empty() || requests.iter().any(|request| request.is_in(Some(names))) {
            let requests = config.requests.clone();
            let opaque = config.opaque.clone();
            all.push(DeviceAllocationConfiguration { source: "FromClaim".to_owned(), requests, opaque });
        }
    }

    // No list stands for all requests.
    for config in &mut all {
        if requests.iter().all(|request| request.is_in(config.requests.as_deref())) {
            config.requests = None;
        }
    }
    all
}

/// Selects the nodes that reach all devices. A selector of a slice has exactly one term.
fn node_selector(picks: &[&Pick<'_>], node: &str) -> Option<NodeSelector> {
    let mut fields = Vec::new();
    let mut expressions = Vec::new();
    for pick in picks {
        let (name, selector) = pick.candidate.location();
        if name.is_some() || pick.candidate.device.binds_to_node == Some(true) {
            let key = "metadata.name".to_owned();
            let operator = "In".to_owned();
            fields = vec![NodeSelectorRequirement { key, operator, values: Some(vec![node.to_owned()]) }];
            expressions.clear();
            break;
        }
        for term in selector.iter().flat_map(|selector| &selector.node_selector_terms) {
            add_missing(&mut fields, term.match_fields.as_deref());
            add_missing(&mut expressions, term.match_expressions.as_deref());
        }
    }
    let term = NodeSelectorTerm { match_fields: non_empty(fields), match_expressions: non_empty(expressions) };
    (term != NodeSelectorTerm::default()).then(|| NodeSelector { node_selector_terms: vec![term] })
}

fn add_missing(list: &mut Vec<NodeSelectorRequirement>, more: Option<&[NodeSelectorRequirement]>) {
    for requirement in more.unwrap_or_default() {
        if !list.contains(requirement) {
            list.push(requirement.clone());
        }
    }
}

fn non_empty<T>(list: Vec<T>) -> Option<Vec<T>> {
    Some(list).filter(|list| !list.is_empty())
}
