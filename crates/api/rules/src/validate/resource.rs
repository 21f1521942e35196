//! Validation of the dynamic resource allocation (DRA) kinds. CEL selectors are compiled and checked elsewhere.

use std::collections::{BTreeMap, BTreeSet};

use coracle_api_meta::{FieldError, Gate, Quantity, Value, names};

use super::pod::requirements::{is_extended, is_native};
use super::pod::scheduling::node_selector;
use super::storage::driver_name;
use crate::cursor::{Cursor, Errors};
use crate::equality::{quantity, semantic_eq};
use crate::formats::{self, regex};
use crate::meta::{self, label_name};

const REQUESTS_MAX: usize = 32;
const CONSTRAINTS_MAX: usize = 32;
const CONFIGS_MAX: usize = 32;
const SELECTORS_MAX: usize = 32;
const SUBREQUESTS_MAX: usize = 8;
const EXPRESSION_BYTES_MAX: usize = 10 * 1024;
const PARAMETERS_BYTES_MAX: usize = 10 * 1024;
const RESERVED_MAX: usize = 256;
const RESULTS_MAX: usize = 32;
const DEVICES_MAX: usize = 128;
const ADVANCED_DEVICES_MAX: usize = 64;
const COUNTER_SETS_MAX: usize = 8;
const COUNTERS_MAX: usize = 32;
const CONSUMPTIONS_MAX: usize = 2;
const ATTRIBUTES_MAX: usize = 32;
const ATTRIBUTE_VALUES_MAX: usize = 48;
const ATTRIBUTE_BYTES_MAX: usize = 64;
const NAME_BYTES_MAX: usize = 32;
const POOL_BYTES_MAX: usize = 253;
const TAINTS_MAX: usize = 16;
const BINDING_CONDITIONS_MAX: usize = 4;
const STATUS_CONDITIONS_MAX: usize = 8;
const ADDRESSES_MAX: usize = 16;
const INTERFACE_BYTES_MAX: usize = 256;
const HARDWARE_BYTES_MAX: usize = 128;
const VALID_VALUES_MAX: usize = 10;
const TAINT_EFFECTS: &[&str] = &["NoExecute", "NoSchedule", "None"];

/// Returns the items of a list, or reports `Too many` and returns none.
fn items<'v>(list: &Cursor<'v>, max: usize, errors: &mut Errors) -> Vec<Cursor<'v>> {
    if list.len() > max {
        list.too_many(errors, max);
        return Vec::new();
    }
    list.items()
}

fn unique<'v>(items: &[Cursor<'v>], key: impl Fn(&Cursor<'v>) -> String, errors: &mut Errors) {
    let mut seen = BTreeSet::new();
    for item in items {
        let key = key(item);
        if !seen.insert(key.clone()) {
            item.duplicate_as(errors, key);
        }
    }
}

fn label(name: &Cursor<'_>, errors: &mut Errors) {
    name.invalid_all(errors, names::is_dns1123_label(name.str()));
}

fn pool_name(name: &Cursor<'_>, errors: &mut Errors) {
    if name.is_empty() {
        return name.required(errors, "");
    }
    if name.str().len() > POOL_BYTES_MAX {
        name.too_long(errors, POOL_BYTES_MAX);
    }
    for part in name.str().split('/') {
        names::is_dns1123_subdomain(part).into_iter().for_each(|detail| name.invalid_as(errors, part, detail));
    }
}

pub fn claim(claim: &Cursor<'_>, errors: &mut Errors) {
    claim_spec(&claim.get("spec"), errors);
}

pub fn claim_template(template: &Cursor<'_>, errors: &mut Errors) {
    let spec = template.get("spec");
    template_meta(&spec.get("metadata"), errors);
    claim_spec(&spec.get("spec"), errors);
}

/// Validates the metadata of a template, which may have only labels and annotations. Upstream derives the reported
/// paths from Go field names.
pub(crate) fn template_meta(metadata: &Cursor<'_>, errors: &mut Errors) {
    const OTHERS: [(&str, &str); 13] = [
        ("name", "name"),
        ("generateName", "generateName"),
        ("namespace", "namespace"),
        ("selfLink", "selfLink"),
        ("uid", "uID"),
        ("resourceVersion", "resourceVersion"),
        ("generation", "generation"),
        ("creationTimestamp", "creationTimestamp"),
        ("deletionTimestamp", "deletionTimestamp"),
        ("deletionGracePeriodSeconds", "deletionGracePeriodSeconds"),
        ("ownerReferences", "ownerReferences"),
        ("finalizers", "finalizers"),
        ("managedFields", "managedFields"),
    ];
    meta::annotations(&metadata.get("annotations"), errors);
    meta::labels(&metadata.get("labels"), errors);
    for (field, reported) in OTHERS.iter().filter(|(field, _)| metadata.has(field)) {
        let value = metadata.get(field);
        if value.value().is_number() || !crate::equality::is_zero(value.value()) {
            metadata.get(reported).forbidden(errors, "cannot be set");
        }
    }
}

type Requests<'v> = BTreeMap<&'v str, Vec<&'v str>>;

fn requests_of<'v>(devices: &Cursor<'v>) -> Requests<'v> {
    let name = |at: &Cursor<'v>| at.str_field("name");
    let requests = devices.get("requests").items();
    requests
        .iter()
        .map(|request| (name(request), request.get("firstAvailable").items().iter().map(name).collect()))
        .collect()
}

fn claim_spec(spec: &Cursor<'_>, errors: &mut Errors) {
    let devices = spec.get("devices");
    let known = requests_of(&devices);
    let requests = items(&devices.get("requests"), REQUESTS_MAX, errors);
    requests.iter().for_each(|item| request(item, errors));
    unique(&requests, |request| request.str_field("name").to_owned(), errors);
    for constraint in items(&devices.get("constraints"), CONSTRAINTS_MAX, errors) {
        request_refs(&constraint.get("requests"), &known, errors);
        let matching = constraint.get("matchAttribute");
        let distinct = constraint.get("distinctAttribute");
        if matching.exists() {
            fully_qualified_name(&matching, errors);
        } else if distinct.exists() {
            fully_qualified_name(&distinct, errors);
        } else if !constraint.has_gate(Gate::DRAConsumableCapacity) {
            matching.required(errors, "");
        } else {
            let detail =
                r#"exactly one of "matchAttribute" or "distinctAttribute" is required, but multiple fields are set"#;
            constraint.required(errors, detail);
        }
    }
    for config in items(&devices.get("config"), CONFIGS_MAX, errors) {
        request_refs(&config.get("requests"), &known, errors);
        configuration(&config, errors);
    }
}

fn request(request: &Cursor<'_>, errors: &mut Errors) {
    label(&request.get("name"), errors);
    let exactly = request.get("exactly");
    let subrequests = request.get("firstAvailable");
    let exactly_one = "exactly one of `exactly` or `firstAvailable` is required";
    match (exactly.exists(), !subrequests.is_empty()) {
        (false, false) => request.required(errors, exactly_one),
        (true, true) => request.invalid_as(errors, Value::Null, format!("{exactly_one}, but multiple fields are set")),
        (true, false) => request_details(&exactly, errors),
        (false, true) => {
            let subrequests = items(&subrequests, SUBREQUESTS_MAX, errors);
            for subrequest in &subrequests {
                label(&subrequest.get("name"), errors);
                request_details(subrequest, errors);
            }
            unique(&subrequests, |subrequest| subrequest.str_field("name").to_owned(), errors);
        }
    }
}

fn request_details(request: &Cursor<'_>, errors: &mut Errors) {
    let class = request.get("deviceClassName");
    if class.is_empty() {
        class.required(errors, "");
    } else {
        class.invalid_all(errors, names::is_dns1123_subdomain(class.str()));
    }
    selectors(&request.get("selectors"), errors);
    let mode = request.get("allocationMode");
    let count = request.get("count");
    match mode.str() {
        "All" if count.int() != 0 => {
            count.invalid(errors, "must not be specified when allocationMode is 'All'");
        }
        "ExactCount" => count.positive(errors),
        "All" => {}
        _ => mode.unsupported(errors, &["All", "ExactCount"]),
    }
    request.get("tolerations").items().iter().for_each(|item| toleration(item, errors));
}

fn toleration(toleration: &Cursor<'_>, errors: &mut Errors) {
    let get = |field| toleration.get(field);
    let key = get("key");
    let operator = get("operator");
    let value = get("value");
    let effect = get("effect");
    if !key.is_empty() {
        label_name(&key, key.str(), errors);
    }
    match operator.str() {
        "Exists" if !value.is_empty() => value.invalid(errors, "must be empty for operator `Exists`"),
        "Exists" => {}
        "Equal" => value.invalid_all(errors, names::is_label_value(value.str())),
        "" => operator.required(errors, ""),
        _ => operator.unsupported(errors, &["Equal", "Exists"]),
    }
    if !effect.is_empty() {
        effect.one_of(errors, TAINT_EFFECTS);
    }
}

fn selectors(list: &Cursor<'_>, errors: &mut Errors) {
    for selector in items(list, SELECTORS_MAX, errors) {
        let cel = selector.get("cel");
        if !cel.exists() {
            cel.required(errors, "");
            continue;
        }
        if cel.str_field("expression").len() > EXPRESSION_BYTES_MAX {
            cel.get("expression").too_long(errors, EXPRESSION_BYTES_MAX);
        }
    }
}

fn request_refs(refs: &Cursor<'_>, known: &Requests<'_>, errors: &mut Errors) {
    let refs = items(refs, REQUESTS_MAX, errors);
    refs.iter().for_each(|item| request_ref(item, known, errors));
    unique(&refs, |item| item.str().to_owned(), errors);
}

fn request_ref(name: &Cursor<'_>, known: &Requests<'_>, errors: &mut Errors) {
    let detail =
        "must be the name of a request in the claim or the name of a request and a subrequest separated by '/'";
    let parts: Vec<&str> = name.str().split('/').collect();
    if parts.len() > 2 {
        return name.invalid(errors, detail);
    }
    for part in &parts {
        names::is_dns1123_label(part).into_iter().for_each(|detail| name.invalid_as(errors, *part, detail));
    }
    let subrequests = parts.first().and_then(|first| known.get(first));
    let found =
        subrequests.is_some_and(|subrequests| parts.get(1).is_none_or(|subrequest| subrequests.contains(subrequest)));
    if !found {
        name.invalid(errors, detail);
    }
}

fn configuration(config: &Cursor<'_>, errors: &mut Errors) {
    let opaque = config.get("opaque");
    if opaque.exists() {
        driver_name(&opaque.get("driver"), errors);
        raw_object(&opaque.get("parameters"), PARAMETERS_BYTES_MAX, errors);
    } else {
        opaque.required(errors, "");
    }
}

/// Validates an arbitrary JSON object.
fn raw_object(value: &Cursor<'_>, bytes_max: usize, errors: &mut Errors) {
    if !value.exists() {
        value.required(errors, "");
    } else if value.value().to_string().len() > bytes_max {
        value.too_long(errors, bytes_max);
    } else if !value.value().is_object() {
        value.invalid_as(errors, "<value omitted>", "must be a valid JSON object");
    }
}

fn fully_qualified_name(name: &Cursor<'_>, errors: &mut Errors) {
    qualified_name(name, name.str(), errors);
    if !name.str().contains('/') {
        name.invalid(errors, "a fully qualified name must be a domain and a name separated by a slash");
    }
}

fn qualified_name(at: &Cursor<'_>, name: &str, errors: &mut Errors) {
    let identifier = |id: &str, errors: &mut Errors| {
        if id.len() > NAME_BYTES_MAX {
            at.too_long(errors, NAME_BYTES_MAX);
        }
        formats::c_identifier(id).into_iter().for_each(|detail| at.invalid_as(errors, id, detail));
    };
    let parts: Vec<&str> = name.split('/').collect();
    match parts.as_slice() {
        [id] => identifier(id, errors),
        [domain, id] => {
            if domain.is_empty() {
                at.invalid_as(errors, "", "the domain must not be empty");
            } else {
                let domain = Value::from(*domain);
                driver_name(&Cursor::at_path(&domain, at.path()), errors);
            }
            if id.is_empty() {
                at.invalid_as(errors, "", "the name must not be empty");
            } else {
                identifier(id, errors);
            }
        }
        _ => {}
    }
}

pub fn claim_status(new: &Cursor<'_>, old: &Cursor<'_>, errors: &mut Errors) {
    let status = new.get("status");
    let old_status = old.get("status");
    let known = requests_of(&new.get_path("spec.devices"));
    let reserved = status.get("reservedFor");
    let consumers = items(&reserved, RESERVED_MAX, errors);
    for consumer in &consumers {
        for field in ["resource", "name", "uid"] {
            if consumer.get(field).is_empty() {
                consumer.get(field).required(errors, "");
            }
        }
    }
    unique(&consumers, |consumer| consumer.str_field("uid").to_owned(), errors);
    let allocation = status.get("allocation");
    let device = |at: &Cursor<'_>| {
        let id = format!("{}/{}/{}", at.str_field("driver"), at.str_field("pool"), at.str_field("device"));
        if at.str_field("shareID").is_empty() { id } else { format!("{id}/{}", at.str_field("shareID")) }
    };
    let allocated: BTreeSet<String> = allocation.get_path("devices.results").items().iter().map(device).collect();
    let devices = status.get("devices").items();
    devices.iter().for_each(|item| device_status(item, &device(item), &allocated, errors));
    unique(&devices, device, errors);
    if !reserved.is_empty() && !allocation.exists() {
        reserved.forbidden(errors, "may not be specified when `allocated` is not set");
    } else if !new.get_path("metadata.deletionTimestamp").is_empty() {
        let known = old_status.get("reservedFor").items();
        let is_new = |item: &Cursor<'_>| !known.iter().any(|known| semantic_eq(known.value(), item.value()));
        if consumers.iter().any(is_new) {
            let detail = "new entries may not be added while `deallocationRequested` or `deletionTimestamp` are set";
            reserved.forbidden(errors, detail);
        }
    }
    if old_status.has("allocation") && allocation.exists() {
        allocation.immutable(errors, &old_status.get("allocation"));
    } else if allocation.exists() {
        self::allocation(&allocation, &known, errors);
    }
}

fn device_status(device: &Cursor<'_>, id: &str, allocated: &BTreeSet<String>, errors: &mut Errors) {
    driver_name(&device.get("driver"), errors);
    pool_name(&device.get("pool"), errors);
    label(&device.get("device"), errors);
    share_id(&device.get("shareID"), errors);
    if !allocated.contains(id) {
        device.invalid_as(errors, id, "must be an allocated device in the claim");
    }
    let conditions = device.get("conditions");
    if conditions.len() > STATUS_CONDITIONS_MAX {
        conditions.too_many(errors, STATUS_CONDITIONS_MAX);
    }
    meta::conditions(&conditions, errors);
    if device.has("data") {
        raw_object(&device.get("data"), PARAMETERS_BYTES_MAX, errors);
    }
    let network = device.get("networkData");
    for (field, max) in [("interfaceName", INTERFACE_BYTES_MAX), ("hardwareAddress", HARDWARE_BYTES_MAX)] {
        if network.str_field(field).len() > max {
            network.get(field).too_long(errors, max);
        }
    }
    let addresses = items(&network.get("ips"), ADDRESSES_MAX, errors);
    addresses.iter().for_each(|item| item.invalid_all(errors, formats::interface_address(item.str())));
    unique(&addresses, |item| item.str().to_owned(), errors);
}

fn allocation(allocation: &Cursor<'_>, known: &Requests<'_>, errors: &mut Errors) {
    let devices = allocation.get("devices");
    for result in items(&devices.get("results"), RESULTS_MAX, errors) {
        request_ref(&result.get("request"), known, errors);
        driver_name(&result.get("driver"), errors);
        pool_name(&result.get("pool"), errors);
        label(&result.get("device"), errors);
        binding_conditions(&result, errors);
        share_id(&result.get("shareID"), errors);
    }
    for config in items(&devices.get("config"), 2 * CONFIGS_MAX, errors) {
        config.get("source").required_one_of(errors, &["FromClaim", "FromClass"]);
        request_refs(&config.get("requests"), known, errors);
        configuration(&config, errors);
    }
    if allocation.has("nodeSelector") {
        node_selector(&allocation.get("nodeSelector"), errors);
    }
}

/// Validates a lowercase UUID.
fn share_id(id: &Cursor<'_>, errors: &mut Errors) {
    if !id.exists() || regex!("^[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}$").is_match(id.str()) {
        return;
    }
    if regex!("^[0-9A-Fa-f]{8}(-[0-9A-Fa-f]{4}){3}-[0-9A-Fa-f]{12}$").is_match(id.str()) {
        let form = "`xxxxxxxx-xxxx-xxxx-xxxx-xxxxxxxxxxxx` with lowercase hexadecimal characters";
        return id.invalid(errors, format!("uid must be in RFC 4122 normalized form, {form}"));
    }
    let reason = if id.len() == 36 { "format".to_owned() } else { format!("length: {}", id.len()) };
    id.invalid(errors, format!("error validating uid: invalid UUID {reason}"));
}

fn binding_conditions(device: &Cursor<'_>, errors: &mut Errors) {
    let conditions = device.get("bindingConditions");
    let failure_conditions = device.get("bindingFailureConditions");
    for list in [&conditions, &failure_conditions] {
        items(list, BINDING_CONDITIONS_MAX, errors).iter().for_each(|name| label_name(name, name.str(), errors));
    }
    unique(&conditions.items(), |name| name.str().to_owned(), errors);
    unique(&failure_conditions.items(), |name| name.str().to_owned(), errors);
    let condition_names: BTreeSet<&str> = conditions.strings().into_iter().collect();
    for name in failure_conditions.items().iter().filter(|name| condition_names.contains(name.str())) {
        name.invalid(errors, "bindingFailureConditions must not overlap with bindingConditions");
    }
    if conditions.is_empty() && !failure_conditions.is_empty() {
        conditions.invalid(errors, "bindingConditions are required to use bindingFailureConditions");
    }
    if failure_conditions.is_empty() && !conditions.is_empty() {
        failure_conditions.invalid(errors, "bindingFailureConditions are required to use bindingConditions");
    }
}

pub fn device_class(class: &Cursor<'_>, errors: &mut Errors) {
    let spec = class.get("spec");
    selectors(&spec.get("selectors"), errors);
    items(&spec.get("config"), CONFIGS_MAX, errors).iter().for_each(|item| configuration(item, errors));
    let name = spec.get("extendedResourceName");
    if name.exists() && !is_extended(name.str()) {
        name.invalid(errors, "must be a valid extended resource name");
    }
}

/// Validates the node selection of a slice or device, and returns the quoted names of the fields that are set.
fn node_selection(at: &Cursor<'_>, of_slice: bool, empty: &str, errors: &mut Errors) -> Vec<&'static str> {
    let mut found = Vec::new();
    let name = at.get("nodeName");
    let selector = at.get("nodeSelector");
    if name.exists() && name.is_empty() {
        name.invalid(errors, empty);
    } else if name.exists() {
        found.push("`nodeName`");
        name.invalid_all(errors, names::is_dns1123_subdomain(name.str()));
    }
    if selector.exists() {
        found.push("`nodeSelector`");
        node_selector(&selector, errors);
        let terms = selector.get("nodeSelectorTerms");
        if of_slice && terms.len() != 1 {
            terms.invalid(errors, "must have exactly one node selector term");
        }
    }
    let flags = [("allNodes", "`allNodes`"), ("perDeviceNodeSelection", "`perDeviceNodeSelection`")];
    for (field, quoted) in flags.into_iter().take(if of_slice { 2 } else { 1 }) {
        let flag = at.get(field);
        if flag.bool() {
            found.push(quoted);
        } else if flag.exists() {
            flag.invalid(errors, "must be either unset or set to true");
        }
    }
    found
}

fn exactly_one_selection(at: &Cursor<'_>, found: &[&str], missing: &str, many: &str, errors: &mut Errors) {
    match found.len() {
        0 => at.required(errors, missing),
        1 => {}
        _ => at.invalid_as(errors, format!("{{{}}}", found.join(", ")), many),
    }
}

pub fn slice(slice: &Cursor<'_>, errors: &mut Errors) {
    slice_spec(&slice.get("spec"), None, errors);
}

pub fn slice_update(new: &Cursor<'_>, old: &Cursor<'_>, errors: &mut Errors) {
    slice_spec(&new.get("spec"), Some(&old.get("spec")), errors);
}

fn slice_spec(spec: &Cursor<'_>, old: Option<&Cursor<'_>>, errors: &mut Errors) {
    driver_name(&spec.get("driver"), errors);
    let pool = spec.get("pool");
    pool_name(&pool.get("name"), errors);
    pool.get("resourceSliceCount").positive(errors);
    if pool.int_field("generation") < 0 {
        pool.get("generation").invalid(errors, "must be greater than or equal to zero");
    }
    if let Some(old) = old {
        pool.get("name").immutable(errors, &old.get_path("pool.name"));
        spec.get("driver").immutable(errors, &old.get("driver"));
        spec.get("nodeName").immutable(errors, &old.get("nodeName"));
    }
    let found = node_selection(spec, true, "must be either unset or set to a non-empty string", errors);
    let exactly_one = "exactly one of `nodeName`, `nodeSelector`, `allNodes`, `perDeviceNodeSelection` is required";
    exactly_one_selection(spec, &found, exactly_one, &format!("{exactly_one}, but multiple fields are set"), errors);
    let devices = spec.get("devices");
    let counters = spec.get("sharedCounters");
    if devices.exists() && counters.exists() {
        spec.invalid_as(errors, "", "only one of `sharedCounters` or `devices` is allowed");
    }
    let uses_advanced_features = |device: &Cursor<'_>| {
        let lists = ["bools", "ints", "strings", "versions"];
        let attributes = device.get("attributes").entries();
        !device.get("taints").is_empty()
            || !device.get("consumesCounters").is_empty()
            || attributes.iter().any(|(_, attribute)| lists.iter().any(|field| attribute.has(field)))
    };
    let max = if devices.items().iter().any(uses_advanced_features) { ADVANCED_DEVICES_MAX } else { DEVICES_MAX };
    let devices = items(&devices, max, errors);
    let per_device = spec.bool_field("perDeviceNodeSelection");
    for device in &devices {
        let old_devices = old.map(|old| old.get("devices").items()).unwrap_or_default();
        let old_device = old_devices.iter().find(|old_device| old_device.str_field("name") == device.str_field("name"));
        self::device(device, old_device, per_device, errors);
    }
    unique(&devices, |device| device.str_field("name").to_owned(), errors);
    let sets = items(&counters, COUNTER_SETS_MAX, errors);
    for set in &sets {
        if set.get("name").is_empty() {
            set.get("name").required(errors, "");
        } else {
            label(&set.get("name"), errors);
        }
        counter_map(&set.get("counters"), errors);
    }
    unique(&sets, |set| set.str_field("name").to_owned(), errors);
}

fn counter_map(counters: &Cursor<'_>, errors: &mut Errors) {
    if counters.is_empty() {
        return counters.required(errors, "");
    }
    if counters.len() > COUNTERS_MAX {
        return counters.too_many(errors, COUNTERS_MAX);
    }
    for (key, _) in counters.entries() {
        names::is_dns1123_label(key).into_iter().for_each(|detail| counters.invalid_as(errors, key, detail));
    }
}

fn device(device: &Cursor<'_>, old: Option<&Cursor<'_>>, per_device: bool, errors: &mut Errors) {
    label(&device.get("name"), errors);
    let attributes = device.get("attributes");
    let capacity = device.get("capacity");
    let count = attributes.len() + capacity.len();
    if count > ATTRIBUTES_MAX {
        let detail = format!("the total number of attributes and capacities must not exceed {ATTRIBUTES_MAX}");
        device.invalid_as(errors, count, detail);
    }
    let lists = ["bools", "ints", "strings", "versions"];
    let values = |attribute: &Cursor<'_>| lists.iter().map(|field| attribute.get(field).len()).sum::<usize>().max(1);
    let count: usize = attributes.entries().iter().map(|(_, attribute)| values(attribute)).sum();
    if count > ATTRIBUTE_VALUES_MAX {
        let detail = format!("the total number of attribute values must not exceed {ATTRIBUTE_VALUES_MAX}");
        device.invalid_as(errors, count, detail);
    }
    for (key, attribute) in attributes.sorted_entries() {
        qualified_name(&attribute, key, errors);
        self::attribute(&attribute, errors);
    }
    for (key, amount) in capacity.sorted_entries() {
        qualified_name(&amount, key, errors);
        let policy = amount.get("requestPolicy");
        if policy.exists() && !device.bool_field("allowMultipleAllocations") {
            policy.forbidden(errors, "allowMultipleAllocations must be true");
        } else {
            request_policy(&policy, &amount.get("value"), errors);
        }
    }
    let list = device.get("taints");
    if old.is_none_or(|old| !semantic_eq(old.get("taints").value(), list.value())) {
        items(&list, TAINTS_MAX, errors).iter().for_each(|exactly_one| taint(exactly_one, errors));
    }
    let consumptions = items(&device.get("consumesCounters"), CONSUMPTIONS_MAX, errors);
    for consumption in &consumptions {
        let set = consumption.get("counterSet");
        if set.is_empty() {
            set.required(errors, "");
        } else {
            label(&set, errors);
        }
        counter_map(&consumption.get("counters"), errors);
    }
    unique(&consumptions, |consumption| consumption.str_field("counterSet").to_owned(), errors);
    if per_device {
        let found = node_selection(device, false, "must not be empty", errors);
        let exactly_one = "exactly one of `nodeName`, `nodeSelector`, or `allNodes` is required when `perDeviceNodeSelection` is set to true in the ResourceSlice spec";
        exactly_one_selection(device, &found, exactly_one, exactly_one, errors);
    } else if ["nodeName", "nodeSelector", "allNodes"].iter().any(|field| device.has(field)) {
        let detail = "`nodeName`, `nodeSelector` and `allNodes` can only be set if `perDeviceNodeSelection` is set to true in the ResourceSlice spec";
        device.invalid_as(errors, Value::Null, detail);
    }
    binding_conditions(device, errors);
    for (name, mapping) in device.get("nodeAllocatableResourceMappings").sorted_entries() {
        if !is_native(name) {
            mapping.invalid_as(errors, name, "must be a node allocatable resource name");
        }
        let multiplier = mapping.get("allocationMultiplier");
        let key = mapping.get("capacityKey");
        if !multiplier.exists() && !key.exists() {
            mapping.invalid_as(errors, "", "at least one of allocationMultiplier or capacityKey must be set");
        }
        if let Some(factor) = quantity(multiplier.value()).filter(|factor| factor.is_negative() || factor.is_zero()) {
            multiplier.invalid_as(errors, factor.to_string(), "must be positive");
        }
        if key.exists() && key.is_empty() {
            key.invalid(errors, "capacityKey must not be an empty string");
        } else if key.exists() && !capacity.has(key.str()) {
            key.not_found(errors);
        }
    }
}

fn request_policy(policy: &Cursor<'_>, capacity: &Cursor<'_>, errors: &mut Errors) {
    let values = policy.get("validValues");
    let range = policy.get("validRange");
    let default = policy.get("default");
    if !values.is_empty() && range.exists() {
        let detail =
            r#"exactly one policy can be specified, cannot specify "validValues" and "validRange" at the same time"#;
        policy.forbidden(errors, detail);
    } else if !values.is_empty() && !default.exists() {
        default.required(errors, "required when validValues is defined");
    } else if range.exists() && !default.exists() {
        default.required(errors, "required when validRange is defined");
    } else if range.exists() && !range.has("min") {
        range.get("min").required(errors, "required when validRange is defined");
    } else if let (Some(default), Some(capacity)) = (quantity(default.value()), quantity(capacity.value())) {
        if !values.is_empty() {
            valid_values(&values, default, capacity, errors);
        } else if let Some(min) = quantity(range.get("min").value()) {
            valid_range(&range, min, default, capacity, errors);
        }
    }
}

/// Validates `validValues` of a capacity request policy.
fn valid_values(values: &Cursor<'_>, default: Quantity, capacity: Quantity, errors: &mut Errors) {
    let list = items(values, VALID_VALUES_MAX, errors);
    let amounts: Vec<Quantity> = list.iter().filter_map(|item| quantity(item.value())).collect();
    for ((item, amount), previous) in list.iter().zip(&amounts).skip(1).zip(&amounts) {
        if previous > amount {
            item.invalid_as(errors, amount.to_string(), "values must be sorted in ascending order");
        }
    }
    for (item, amount) in list.iter().zip(&amounts).filter(|(_, amount)| **amount > capacity) {
        item.invalid_as(errors, amount.to_string(), format!("option is larger than capacity value: {capacity}"));
    }
    unique(&list, |item| quantity(item.value()).map(|amount| amount.to_string()).unwrap_or_default(), errors);
    if !amounts.contains(&default) {
        values.invalid_as(errors, default.to_string(), "default value is not valid according to the requestPolicy");
    }
}

/// Validates `validRange` of a capacity request policy.
fn valid_range(range: &Cursor<'_>, min: Quantity, default: Quantity, capacity: Quantity, errors: &mut Errors) {
    let mut report = |field: &'static str, reported: Quantity, message: String| {
        range.get(field).invalid_as(errors, reported.to_string(), message);
    };
    let part = |field: &str| quantity(range.value().get(field)?);
    // A negative amount would give capacity back. The other checks keep `default` and `max` above `min`.
    for field in ["min", "step"] {
        if let Some(amount) = part(field).filter(|amount| amount.is_negative()) {
            report(field, amount, crate::cursor::NON_NEGATIVE.to_owned());
        }
    }
    if min > capacity {
        report("min", min, format!("min is larger than capacity value: {capacity}"));
    }
    if default < min {
        report("min", default, format!("default is less than min: {min}"));
    }
    let max = part("max");
    if let Some(max) = max {
        if min > max {
            report("max", min, format!("min is larger than max: {max}"));
        }
        if max > capacity {
            report("max", max, format!("max is larger than capacity value: {capacity}"));
        }
        if default > max {
            report("max", default, format!("default is more than max: {max}"));
        }
    }
    let Some(step) = part("step") else { return };
    let first = min.plus(&step);
    if first > capacity {
        report("step", step, format!("one step {first} is larger than capacity value: {capacity}"));
    }
    for value in [Some(default), max].into_iter().flatten() {
        let above = value.value().saturating_sub(min.value());
        // Upstream divides by zero here if the step is 0.
        if above.checked_rem(step.value()) != Some(0) {
            report("step", value, format!("value is not a multiple of a given step ({step}) from ({min})"));
        }
    }
}

fn attribute(attribute: &Cursor<'_>, errors: &mut Errors) {
    let check_length = |value: &Cursor<'_>, errors: &mut Errors| {
        if value.str().len() > ATTRIBUTE_BYTES_MAX {
            value.too_long(errors, ATTRIBUTE_BYTES_MAX);
        }
    };
    let version = |value: &Cursor<'_>, errors: &mut Errors| {
        if !is_semantic_version(value.str()) {
            value.invalid(errors, "must be a string compatible with semver.org spec 2.0.0");
        }
        check_length(value, errors);
    };
    if attribute.has("string") {
        check_length(&attribute.get("string"), errors);
    }
    if attribute.has("version") {
        version(&attribute.get("version"), errors);
    }
    let fields = ["bool", "int", "string", "version", "bools", "ints", "strings", "versions"];
    for field in fields.into_iter().skip(4) {
        let list = attribute.get(field);
        if list.exists() && list.is_empty() {
            list.invalid(errors, "must not be empty if specified");
        }
        match field {
            "strings" => list.items().iter().for_each(|value| check_length(value, errors)),
            "versions" => list.items().iter().for_each(|value| version(value, errors)),
            _ => {}
        }
    }
    let detail = "exactly one value must be specified";
    match fields.iter().filter(|field| attribute.has(field)).count() {
        0 => attribute.invalid_as(errors, "", detail),
        1 => {}
        _ => errors.push(FieldError::invalid(&attribute.path(), attribute.value().clone(), detail)),
    }
}

fn is_semantic_version(version: &str) -> bool {
    regex!(
        r"^(0|[1-9]\d*)\.(0|[1-9]\d*)\.(0|[1-9]\d*)(-(0|[1-9]\d*|\d*[a-zA-Z-][0-9a-zA-Z-]*)(\.(0|[1-9]\d*|\d*[a-zA-Z-][0-9a-zA-Z-]*))*)?(\+[0-9a-zA-Z-]+(\.[0-9a-zA-Z-]+)*)?$"
    )
    .is_match(version)
}

pub fn taint_rule(rule: &Cursor<'_>, errors: &mut Errors) {
    let selector = rule.get_path("spec.deviceSelector");
    if selector.has("driver") {
        crate::validate::storage::driver_name(&selector.get("driver"), errors);
    }
    if selector.has("pool") {
        pool_name(&selector.get("pool"), errors);
    }
    if selector.has("device") {
        label(&selector.get("device"), errors);
    }
    taint(&rule.get_path("spec.taint"), errors);
}

pub fn taint_rule_status(new: &Cursor<'_>, _: &Cursor<'_>, errors: &mut Errors) {
    const CONDITIONS_MAX: usize = 8;
    let conditions = new.get_path("status.conditions");
    if !items(&conditions, CONDITIONS_MAX, errors).is_empty() {
        crate::meta::conditions(&conditions, errors);
    }
}

fn taint(taint: &Cursor<'_>, errors: &mut Errors) {
    label_name(&taint.get("key"), taint.str_field("key"), errors);
    let value = taint.get("value");
    value.invalid_all(errors, names::is_label_value(value.str()));
    taint.get("effect").required_one_of(errors, TAINT_EFFECTS);
}
