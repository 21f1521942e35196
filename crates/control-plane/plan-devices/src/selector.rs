//! CEL device selectors.

use std::collections::BTreeMap;
use std::sync::Arc;

use coracle_api_cel::{CALL_COST_MAX, Meter, Program, Text, Val, compile, device_env};
use k8s_openapi::api::resource::v1::{Device, DeviceAttribute, DeviceSelector};

use crate::capacity::amount;

/// A compiled selector.
#[derive(Debug, Clone)]
pub(crate) struct Selector {
    /// Such as `class gpu: selector #0`.
    origin: String,
    program: Program,
}

/// Compiles the selectors of `owner`, which is `class NAME` or `claim NAMESPACE/NAME`.
pub(crate) fn compile_all(owner: &str, selectors: Option<&[DeviceSelector]>) -> Result<Vec<Selector>, String> {
    let each = selectors.unwrap_or_default().iter().enumerate().map(|(index, selector)| {
        let origin = format!("{owner}: selector #{index}");
        let cel = selector.cel.as_ref().ok_or_else(|| format!("{origin}: CEL expression empty"))?;
        let program =
            compile(&cel.expression, &device_env()).map_err(|error| format!("{origin}: CEL compile error: {error}"))?;
        Ok(Selector { origin, program })
    });
    each.collect()
}

/// Returns whether the device matches all selectors.
pub(crate) fn all_match(selectors: &[Selector], driver: &str, device: &Device) -> Result<bool, String> {
    let variables = [("device", variable(driver, device))];
    for Selector { origin, program } in selectors {
        let mut meter = Meter::new(CALL_COST_MAX);
        let result = program.eval(&variables, &mut meter);
        // The limit of one call does not bound selectors times devices.
        coracle_budget::spend(1 + meter.spent() as usize);

        match result.map_err(|error| format!("{origin}: CEL runtime error: {error}"))? {
            Val::Bool(true) => {}
            Val::Bool(false) => return Ok(false),
            other => {
                let kind = other.type_name();
                return Err(format!(
                    "{origin}: CEL runtime error: CEL result of type {kind} could not be converted to bool"
                ));
            }
        }
    }
    Ok(true)
}

/// Returns an attribute by its fully qualified name. A driver may omit its own domain.
pub(crate) fn attribute<'a>(driver: &str, device: &'a Device, name: &str) -> Option<&'a DeviceAttribute> {
    let attributes = device.attributes.as_ref()?;
    attributes.get(name).or_else(|| attributes.get(name.strip_prefix(driver)?.strip_prefix('/')?))
}

fn variable<'a>(driver: &'a str, device: &'a Device) -> Val<'a> {
    let attributes = device.attributes.iter().flatten().filter_map(|(name, value)| Some((name, scalar(value)?)));
    let capacity = device.capacity.iter().flatten().map(|(name, entry)| (name, Val::Quantity(amount(&entry.value))));
    Val::Map(Arc::new(vec![
        (text("driver"), text(driver)),
        (text("attributes"), by_domain(driver, attributes)),
        (text("capacity"), by_domain(driver, capacity)),
        (text("allowMultipleAllocations"), Val::Bool(device.allow_multiple_allocations == Some(true))),
    ]))
}

fn scalar(value: &DeviceAttribute) -> Option<Val<'_>> {
    let version = || Val::semver(value.version.as_deref()?);
    value.int.map(Val::Int).or(value.bool.map(Val::Bool)).or(value.string.as_deref().map(text)).or_else(version)
}

fn by_domain<'a>(driver: &'a str, values: impl Iterator<Item = (&'a String, Val<'a>)>) -> Val<'a> {
    let mut domains: BTreeMap<&str, Vec<_>> = BTreeMap::new();
    for (name, value) in values {
        let (domain, id) = name.split_once('/').unwrap_or((driver, name));
        domains.entry(domain).or_default().push((text(id), value));
    }
    let entries = domains.into_iter().map(|(domain, values)| (text(domain), Val::Map(Arc::new(values))));
    Val::MapOfMaps(Arc::new(entries.collect()))
}

fn text(text: &str) -> Val<'_> {
    Val::Str(Text::Borrowed(text))
}
