//! Finds resource quantities whose unit is probably not the one that was meant.

use coracle_api_meta::{Quantity, Value};

use super::exam::Fault;
use super::fields::{containers, name};

/// No container starts with less.
const MEMORY_BYTES_MIN: i64 = 1 << 20;
/// From this many CPUs on, thousandths were probably meant.
const CPUS_DOUBTFUL: i64 = 50;

pub fn too_little_memory(spec: &Value) -> Option<Fault> {
    containers(spec).find_map(|container| {
        let (meaning, remedy) = tiny_memory(container, "limits")?;
        Some(Fault::new(format!("cannot run container {}: {meaning}", name(container))).remedy(remedy))
    })
}

/// Returns remedies for requests that no node is likely to have.
pub fn huge_requests(spec: &Value) -> Vec<String> {
    containers(spec).filter_map(|container| many_cpus(container, "requests")).collect()
}

/// Returns notes on quantities that do no harm so far.
pub fn doubts(spec: &Value) -> Vec<String> {
    let mut notes = Vec::new();
    for container in containers(spec) {
        if tiny_memory(container, "limits").is_none() {
            let doubt = tiny_memory(container, "requests");
            notes.extend(doubt.map(|(meaning, remedy)| format!("has a doubtful request: {meaning}; {remedy}")));
        }
        if many_cpus(container, "requests").is_none() {
            notes.extend(many_cpus(container, "limits").map(|remedy| format!("has a doubtful limit: {remedy}")));
        }
    }
    notes
}

/// Returns what the quantity means, and what to write instead.
fn tiny_memory(container: &Value, field: &str) -> Option<(String, String)> {
    let (text, quantity) = quantity(container, field, "memory")?;
    let bytes = quantity.value();
    let millis = quantity.milli_value();
    if !(1..MEMORY_BYTES_MIN).contains(&bytes) {
        return None;
    }
    // The server stores `1000m` as `1`, and `1024` as it is.
    let (unit, meant) = match text.parse::<i64>() {
        _ if text.ends_with('m') => ("thousandths of a byte", format!("{millis}Mi")),
        Ok(..16) => ("bytes", format!("{bytes}Gi")),
        Ok(_) => ("bytes", format!("{bytes}Mi")),
        Err(_) => return Some((format!("`memory: {text}` is less than 1Mi"), "raise it".to_owned())),
    };
    Some((format!("`memory: {text}` counts {unit}"), format!("write `memory: {meant}`")))
}

fn many_cpus(container: &Value, field: &str) -> Option<String> {
    let (text, quantity) = quantity(container, field, "cpu")?;
    let cpus = quantity.value();
    (cpus >= CPUS_DOUBTFUL)
        .then(|| format!("`cpu: {text}` means {cpus} whole CPUs: for thousandths, write `cpu: {cpus}m`"))
}

fn quantity<'a>(container: &'a Value, field: &str, resource: &str) -> Option<(&'a str, Quantity)> {
    let text = container["resources"][field][resource].as_str()?;
    Some((text, Quantity::parse(text).ok()?))
}
