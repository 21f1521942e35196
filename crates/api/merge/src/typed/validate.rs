//! Validates an object against its schema, as far as field management requires.

use std::collections::BTreeSet;

use coracle_api_meta::{FieldPath, Value};

use super::shape::{Atom, ListAtom, MapAtom, Scalar, Shape, Types};
use crate::fields::PathElement;
use crate::golang;

/// Validation stops after this many errors.
const ERRORS_MAX: usize = 1000;

struct ValidationError {
    path: FieldPath,
    message: String,
}

/// # Errors
/// Returns all errors in upstream's format: `.spec.replicas: expected numeric (int or float), got string`.
pub(crate) fn validate(types: Types<'_>, shape: Shape, value: &Value) -> Result<(), String> {
    run(&Validator { types, is_live: false }, shape, value)
}

/// Like [`validate`], but allows what a merge keeps: items with equal keys, and fields that are not declared.
pub(super) fn validate_live(types: Types<'_>, shape: Shape, value: &Value) -> Result<(), String> {
    run(&Validator { types, is_live: true }, shape, value)
}

fn run(validator: &Validator<'_>, shape: Shape, value: &Value) -> Result<(), String> {
    let mut errors = Vec::new();
    validator.visit(shape, value, &mut errors);
    let texts: Vec<String> = errors
        .into_iter()
        .map(|validation_error| match validation_error.path.as_str() {
            "" => validation_error.message,
            path => format!("{path}: {}", validation_error.message),
        })
        .collect();
    match texts.as_slice() {
        [] => Ok(()),
        [one] => Err(one.clone()),
        many => Err(format!("errors:\n  {}", many.join("\n  "))),
    }
}

struct Validator<'s> {
    types: Types<'s>,
    is_live: bool,
}

impl<'s> Validator<'s> {
    fn visit(&self, shape: Shape, value: &Value, out: &mut Vec<ValidationError>) {
        if out.len() >= ERRORS_MAX {
            return;
        }
        match self.types.atom(shape, Some(value)) {
            Atom::Scalar(kind) => out.extend(check_scalar(kind, value).map(validation_error)),
            Atom::List(list) => match value {
                Value::Null => {}
                Value::Array(items) => self.items(list, items, out),
                other => out.push(validation_error(format!("expected list, got &{{{}}}", golang::plain(other)))),
            },
            Atom::Map(map) => match value {
                Value::Null => {}
                Value::Object(fields) => self.fields(map, fields, out),
                other => out.push(validation_error(format!("expected map, got &{{{}}}", golang::plain(other)))),
            },
        }
    }

    /// Validates a child, and prefixes the paths of its errors with `element`.
    fn visit_child(&self, shape: Shape, value: &Value, element: impl Fn() -> String, out: &mut Vec<ValidationError>) {
        let first = out.len();
        self.visit(shape, value, out);
        if out.len() > first {
            // Formatted once, because names can be long.
            let element = FieldPath::default().join_segment("", &element(), "");
            for validation_error in out.iter_mut().skip(first) {
                validation_error.path = element.join_segment("", validation_error.path.as_str(), "");
            }
        }
    }

    fn items(&self, list: ListAtom<'s>, items: &[Value], out: &mut Vec<ValidationError>) {
        let mut seen = BTreeSet::new();
        for (index, item) in items.iter().enumerate() {
            if list.is_atomic() {
                self.visit_child(list.item, item, || format!("[{index}]"), out);
                continue;
            }
            let element = match self.types.item_element(list, item) {
                Ok(element) => element,
                Err(error) => {
                    out.push(validation_error(format!("element {index}: {error}")));
                    return;
                }
            };
            if !self.is_live && seen.contains(&element) && out.len() < ERRORS_MAX {
                out.push(validation_error(format!("duplicate entries for key {element}")));
            }
            self.visit_child(list.item, item, || element.to_string(), out);
            seen.insert(element);
        }
    }

    fn fields(&self, map: MapAtom<'s>, fields: &coracle_api_meta::Map, out: &mut Vec<ValidationError>) {
        for (key, value) in fields {
            let Some(shape) = map.child(key).1 else {
                if self.is_live {
                    continue;
                }
                out.push(ValidationError {
                    path: FieldPath::new(&format!(".{key}")),
                    message: "field not declared in schema".to_owned(),
                });
                return;
            };
            self.visit_child(shape, value, || PathElement::field(key).to_string(), out);
        }
    }
}

fn validation_error(message: String) -> ValidationError {
    ValidationError { path: FieldPath::default(), message }
}

fn check_scalar(kind: Scalar, value: &Value) -> Option<String> {
    let type_matches = match kind {
        _ if value.is_null() => true,
        Scalar::Numeric => value.is_number(),
        Scalar::String => value.is_string(),
        Scalar::Boolean => value.is_boolean(),
        Scalar::Untyped => !value.is_array() && !value.is_object(),
    };
    if type_matches {
        return None;
    }
    Some(match kind {
        Scalar::Numeric => format!("expected numeric (int or float), got {}", golang::type_name(value)),
        Scalar::String => format!("expected string, got &value.valueUnstructured{{Value:{}}}", golang::source(value)),
        Scalar::Boolean => format!("expected boolean, got &{{{}}}", golang::plain(value)),
        Scalar::Untyped => format!("expected any scalar, got &{{{}}}", golang::plain(value)),
    })
}
