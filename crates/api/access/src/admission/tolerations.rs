//! Merging of tolerations. Source: `pkg/util/tolerations`.

use std::collections::HashSet;

use coracle_api_meta::Value;
use coracle_api_meta::object::ObjectExt;

/// Above this count only exact duplicates are removed: redundant tolerations are harmless, and finding them is
/// quadratic.
const COMPARED_MAX: usize = 1000;

/// Concatenates both lists and drops tolerations that others make redundant.
pub(super) fn merge(first: &[Value], second: &[Value]) -> Vec<Value> {
    let all: Vec<&Value> = first.iter().chain(second).collect();
    if all.len() > COMPARED_MAX {
        let mut seen = HashSet::new();
        return all.into_iter().filter(|toleration| seen.insert(toleration.to_string())).cloned().collect();
    }
    let mut merged: Vec<Value> = Vec::new();
    for (index, toleration) in all.iter().enumerate() {
        let is_redundant = merged.iter().any(|other| includes(other, toleration));
        let mut later = all.iter().skip(index + 1);
        if !is_redundant && !later.any(|other| other != toleration && includes(other, toleration)) {
            merged.push((*toleration).clone());
        }
    }
    merged
}

/// Returns true if `superset` tolerates everything that `subset` does.
pub(super) fn includes(superset: &Value, subset: &Value) -> bool {
    coracle_budget::spend(super::STEPS_PER_ITEM);
    if superset == subset {
        return true;
    }
    let key = superset.str_at(&["key"]);
    let effect = superset.str_at(&["effect"]);
    let operator = superset.str_at(&["operator"]);
    if subset.str_at(&["key"]) != key && (!key.is_empty() || operator != "Exists") {
        return false;
    }
    if subset.str_at(&["effect"]) != effect && !effect.is_empty() {
        return false;
    }
    let seconds = |value: &Value| value.get("tolerationSeconds").and_then(Value::as_i64);
    if let Some(max) = seconds(superset).filter(|_| effect == "NoExecute")
        && seconds(subset).is_none_or(|item| item > max)
    {
        return false;
    }
    match operator {
        "" | "Equal" => {
            subset.str_at(&["operator"]) == "Equal" && subset.str_at(&["value"]) == superset.str_at(&["value"])
        }
        "Exists" => true,
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use coracle_json::json;

    #[test]
    fn merge_scales_to_long_lists() {
        let toleration = |number: usize| json!({"key": "k", "operator": "Equal", "value": number.to_string()});
        let many: Vec<Value> = (0..50_000).map(toleration).collect();
        assert_eq!(merge(&many, &many[..1]).len(), 50_000);
        assert_eq!(merge(&many[..3], &many[..1]).len(), 3);
    }
}
