//! How much of a device's capacity a request consumes. Source: KEP-5075.

use std::collections::BTreeMap;

use coracle_api_meta::Quantity;
use k8s_openapi::api::resource::v1::{CapacityRequestPolicyRange, Device, DeviceCapacity};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity as ApiQuantity;

/// Amounts by capacity name.
pub(crate) type Amounts<'a> = BTreeMap<&'a str, Quantity>;

/// Parses a quantity that the API server has validated.
pub(crate) fn amount(quantity: &ApiQuantity) -> Quantity {
    Quantity::parse(&quantity.0).unwrap_or(Quantity::ZERO)
}

/// Returns what a request takes of each capacity, or `None` if even an unused device could not satisfy it. Fails with the
/// name of a capacity of which it would take a negative amount, which would enlarge the device for other claims.
pub(crate) fn consumption<'a>(
    device: &'a Device,
    requested: &BTreeMap<String, ApiQuantity>,
) -> Result<Option<Amounts<'a>>, &'a str> {
    let mut consumed = Amounts::new();
    let mut fits = requested.keys().all(|name| device.capacity.as_ref().is_some_and(|all| all.contains_key(name)));
    if !fits {
        return Ok(None);
    }
    for (name, capacity) in device.capacity.iter().flatten() {
        match rounded(capacity, requested.get(name).map(amount)) {
            Some(taken) if taken.is_negative() => return Err(name),
            Some(taken) if taken <= amount(&capacity.value) => _ = consumed.insert(name, taken),
            _ => fits = false,
        }
    }
    Ok(fits.then_some(consumed))
}

/// Rounds a request up to the next amount that the capacity's policy allows.
fn rounded(capacity: &DeviceCapacity, requested: Option<Quantity>) -> Option<Quantity> {
    let policy = capacity.request_policy.as_ref();
    let Some(requested) = requested else {
        return Some(amount(policy.and_then(|policy| policy.default.as_ref()).unwrap_or(&capacity.value)));
    };
    if let Some(range) = policy.and_then(|policy| policy.valid_range.as_ref()) {
        return rounded_to_range(range, requested);
    }
    match policy.and_then(|policy| policy.valid_values.as_deref()) {
        None | Some([]) => Some(requested),
        Some(values) => values.iter().map(amount).filter(|value| *value >= requested).min(),
    }
}

fn rounded_to_range(range: &CapacityRequestPolicyRange, requested: Quantity) -> Option<Quantity> {
    let min = amount(&range.min);
    let step = range.step.as_ref().map(|step| amount(step).value()).filter(|step| *step > 0);
    let rounded = match step {
        _ if requested <= min => min,
        None => requested,
        Some(step) => {
            let steps = requested.value().checked_sub(min.value())?.checked_add(step - 1)? / step;
            Quantity::from_units(min.value().checked_add(steps.checked_mul(step)?)?, requested.format())
        }
    };
    range.max.as_ref().is_none_or(|max| rounded <= amount(max)).then_some(rounded)
}
