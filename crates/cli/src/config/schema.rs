//! The JSON schema of the configuration file.

use std::any::TypeId;

use clap::Arg;
use coracle_api_meta::Value;
use coracle_json::json;

use super::keys::{self, Keys};

/// Returns the schema, in draft 7, which editors support best.
pub fn schema() -> Value {
    let gates = json!({"description": "Feature gates, with the defaults of Kubernetes only.",
        "type": ["string", "array", "object"]});
    let mut properties = json!({"feature-gates": gates});
    for argument in Keys::all().arguments() {
        let mut property = property(argument);
        property["description"] = argument.get_help().map(ToString::to_string).unwrap_or_default().into();
        for name in argument.get_all_aliases().unwrap_or_default().into_iter().chain([keys::key_of(argument)]) {
            properties[name] = property.clone();
        }
    }
    json!({"$schema": "http://json-schema.org/draft-07/schema#", "title": "Coracle configuration",
        "type": "object", "additionalProperties": false, "properties": properties})
}

/// Returns the JSON type that suits a single value best.
pub fn scalar_type(argument: &Arg) -> &'static str {
    let unsigned = [TypeId::of::<u8>(), TypeId::of::<u16>(), TypeId::of::<u32>(), TypeId::of::<u64>()];
    let mut integers = unsigned.into_iter().chain([TypeId::of::<usize>(), TypeId::of::<i32>(), TypeId::of::<i64>()]);
    match argument.get_value_parser().type_id() {
        _ if keys::is_bool(argument) => "boolean",
        id if integers.any(|integer| id == integer) => "integer",
        id if id == TypeId::of::<f64>() => "number",
        _ => "string",
    }
}

fn property(argument: &Arg) -> Value {
    let choices = argument.get_value_parser().possible_values().into_iter().flatten();
    let choices: Vec<String> = choices.map(|choice| choice.get_name().to_owned()).collect();
    let one = match scalar_type(argument) {
        "string" if !choices.is_empty() && !argument.is_ignore_case_set() => json!({"enum": choices}),
        // A number is taken as it was typed, as in `token-ttl: 0`.
        "string" => json!({"type": ["string", "number"]}),
        other => json!({"type": other}),
    };
    if !keys::is_list(argument) {
        return one;
    }
    let map = json!({"type": "object", "additionalProperties": {"type": ["string", "number", "boolean", "null"]}});
    json!({"anyOf": [{"type": "array", "items": one}, {"type": ["string", "number"]}, map]})
}
