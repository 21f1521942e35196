//! Finds the largest object of a shape that the API server accepts.

use coracle_api_footprint::{FIELD_BYTES_MAX, decoded_bytes};
use coracle_api_meta::{Gvk, Value};
use coracle_api_schema::{Limits, builtin, normalise};
use coracle_api_types::catalogue::find_kind;
use coracle_budget::Cost;

use crate::generate::{Part, Seed};

/// The size from which the limits are extrapolated.
const PROBE_SIZE: usize = 1000;

/// Returns the store's name for the objects of a built-in kind.
pub fn collection(gvk: &Gvk) -> Option<String> {
    let row = find_kind(&gvk.group, &gvk.version, &gvk.kind)?;
    Some(format!("{}/{}", row.group, row.plural).trim_start_matches('/').to_owned())
}

/// Returns the lists and maps of `seed` that can grow in a valid object. The schema alone does not always give a valid item.
pub fn lists(seed: &Seed) -> Vec<Part> {
    if seed.is_written {
        return seed.long_lists();
    }

    let mut parts = seed.parts();
    parts.retain(|part| part.has_items && is_valid(seed, &seed.build(&[part], 2)));
    parts
}

/// Returns the most items that `part` can have, to within a tenth, by the limits of a request and by validation.
/// Admission and managed fields can add enough for a server to refuse it.
pub fn size(seed: &Seed, part: &Part) -> usize {
    let probe = seed.build(&[part], PROBE_SIZE);
    let json = probe.to_string();
    let decoded = decoded_bytes(&collection(&seed.gvk).unwrap_or_default(), json.as_bytes());
    let Limits { body_bytes_max, values_max, .. } = Limits::default();
    let by_limit = [(body_bytes_max, json.len()), (values_max, values(&probe)), (FIELD_BYTES_MAX, decoded)];
    let mut invalid = by_limit.into_iter().map(|(max, used)| max * PROBE_SIZE / used).min().unwrap_or(1);

    let mut valid = 1;
    let mut next = invalid - invalid / 20;
    while invalid - valid > (valid / 10).max(1) {
        if is_valid(seed, &seed.build(&[part], next)) {
            valid = next;
        } else {
            invalid = next;
        }
        next = (valid * invalid).isqrt().max(valid + 1);
    }
    valid
}

fn is_valid(seed: &Seed, sent: &Value) -> bool {
    let Some(ty) = builtin().kind(&seed.gvk) else { return true };
    let Ok(mut object) = normalise(sent, builtin(), ty) else { return false };
    let rules = coracle_api_rules::strategy(&seed.gvk);
    let validate = || {
        rules.default(&mut object);
        rules.prepare_for_create(&mut object);
        rules.validate_create(&object).is_empty()
    };
    coracle_budget::run(Cost::OBJECT_MAX, validate).unwrap_or(false)
}

fn values(value: &Value) -> usize {
    1 + match value {
        Value::Array(items) => items.iter().map(values).sum(),
        Value::Object(fields) => fields.values().map(values).sum(),
        _ => 0,
    }
}
