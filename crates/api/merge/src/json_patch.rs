//! JSON patch (RFC 6902), with the quirks of upstream's library (`gopkg.in/evanphx/json-patch.v4`): negative indices
//! count from the end, `replace` adds a missing object key, and `test` treats a missing value as null.

use coracle_api_meta::{Value, go_quote};

use crate::error::PatchError;
use crate::golang;

/// `maxJSONPatchOperations` of upstream's `endpoints/handlers/patch.go`.
pub const OPERATIONS_MAX: usize = 10_000;
/// Maximum JSON bytes that the `copy` operations of a patch may add: `JSONPatchMaxCopyBytes`.
pub const COPIED_BYTES_MAX: usize = 3 * 1024 * 1024;
/// Maximum nesting depth. A copy can double the depth, and traversing a document uses stack for each level.
const DEPTH_MAX: usize = 128;
/// Levels that moves may add before the depth is checked, which traverses the whole document.
const UNCHECKED_LEVELS_MAX: usize = 4 * DEPTH_MAX;
/// Levels that all moves of a patch may add. This bounds the number of depth checks.
const MOVED_LEVELS_MAX: usize = 32 * UNCHECKED_LEVELS_MAX;
/// Maximum number of array items shifted in memory by insertions and removals.
const SHIFTED_ITEMS_MAX: usize = 100_000_000;

/// The resources that a patch has used so far.
#[derive(Default)]
struct Usage {
    copied_bytes: usize,
    moved_levels: usize,
    /// Levels added since the last depth check.
    unchecked_levels: usize,
    shifted_items: usize,
}

impl Usage {
    fn shift(&mut self, items: usize) -> Result<(), String> {
        self.shifted_items += items;
        if self.shifted_items <= SHIFTED_ITEMS_MAX {
            Ok(())
        } else {
            Err("too many items of lists are moved".to_owned())
        }
    }
}

/// Applies an RFC 6902 patch. `patch` is the decoded body.
///
/// # Errors
/// [`PatchError::BadRequest`] if the body is not a list of objects, [`PatchError::TooLarge`] beyond [`OPERATIONS_MAX`],
/// [`PatchError::TestFailed`], and [`PatchError::Unprocessable`] if an operation does not apply or
/// the document becomes too deep.
pub fn json_patch(mut doc: Value, patch: &Value) -> Result<Value, PatchError> {
    let operations = operations(patch)?;
    if operations.len() > OPERATIONS_MAX {
        return Err(PatchError::TooLarge(format!(
            "The allowed maximum operations in a JSON patch is {OPERATIONS_MAX}, got {}",
            operations.len()
        )));
    }
    let mut usage = Usage::default();
    for operation in operations {
        apply_operation(&mut doc, operation, &mut usage)?;
    }
    if usage.unchecked_levels > 0 {
        check_depth("", &doc).map_err(PatchError::Unprocessable)?;
    }
    Ok(doc)
}

/// Returns the strict field validation errors of a patch body, one per unknown field in an operation.
#[must_use]
pub fn json_patch_unknown_fields(patch: &Value) -> Vec<String> {
    let known = ["op", "path", "from", "value"];
    let operations = patch.as_array().map(Vec::as_slice).unwrap_or_default();
    let fields = operations.iter().enumerate().flat_map(|(index, operation)| {
        let names = operation.as_object().into_iter().flat_map(|map| map.keys());
        names.filter(|name| !known.contains(&name.as_str())).map(move |name| (index, name))
    });
    fields.map(|(index, name)| format!("json patch unknown field \"[{index}].{name}\"")).collect()
}

fn operations(patch: &Value) -> Result<&Vec<Value>, PatchError> {
    let type_error = |value: &Value, target: &str| {
        PatchError::BadRequest(format!(
            "error decoding patch: json: cannot unmarshal {} into Go value of type {target}",
            golang::json_kind(value)
        ))
    };
    let operations = patch.as_array().ok_or_else(|| type_error(patch, "[]handlers.jsonPatchOp"))?;
    match operations.iter().find(|operation| !operation.is_object()) {
        Some(operation) => Err(type_error(operation, "handlers.jsonPatchOp")),
        None => Ok(operations),
    }
}

/// Rejects a value that would exceed the depth limit at `path`.
fn check_depth(path: &str, value: &Value) -> Result<(), String> {
    let depth_left = DEPTH_MAX.checked_sub(levels(path));
    if depth_left.is_some_and(|depth_left| value.is_within_depth(depth_left)) {
        Ok(())
    } else {
        Err("exceeded max depth".to_owned())
    }
}

fn levels(path: &str) -> usize {
    path.matches('/').count()
}

fn apply_operation(doc: &mut Value, operation: &Value, usage: &mut Usage) -> Result<(), PatchError> {
    let kind = operation.get("op").and_then(Value::as_str).unwrap_or("unknown");
    let applied = match kind {
        "add" => add(doc, operation, usage),
        "remove" => remove(doc, operation, usage),
        "replace" => replace(doc, operation),
        "move" => move_value(doc, operation, usage),
        "test" => match test(doc, operation) {
            Ok(Some(path)) => return Err(PatchError::TestFailed(path.to_owned())),
            result => result.map(drop),
        },
        "copy" => copy(doc, operation, usage),
        other => Err(format!("Unexpected kind: {other}")),
    };
    applied.map_err(PatchError::Unprocessable)
}

fn text<'o>(operation: &'o Value, field: &str) -> Result<&'o str, String> {
    let kind = operation.get("op").and_then(Value::as_str).unwrap_or("unknown");
    operation.get(field).and_then(Value::as_str).ok_or_else(|| {
        format!("{kind} operation failed to decode {field}: operation missing {field} field: missing value")
    })
}

fn operand(operation: &Value) -> Value {
    operation.get("value").cloned().unwrap_or(Value::Null)
}

fn add(doc: &mut Value, operation: &Value, usage: &mut Usage) -> Result<(), String> {
    let path = text(operation, "path")?;
    let (container, key) = locate(doc, path)
        .ok_or_else(|| format!("add operation does not apply: doc is missing path: \"{path}\": missing value"))?;
    let value = operand(operation);
    check_depth(path, &value)?;
    insert(container, &key, value, usage).map_err(|error| format!("error in add for path: '{path}': {error}"))
}

fn remove(doc: &mut Value, operation: &Value, usage: &mut Usage) -> Result<(), String> {
    let path = text(operation, "path")?;
    let (container, key) = locate(doc, path)
        .ok_or_else(|| format!("remove operation does not apply: doc is missing path: \"{path}\": missing value"))?;
    take(container, &key, usage).map(drop).map_err(|error| format!("error in remove for path: '{path}': {error}"))
}

fn replace(doc: &mut Value, operation: &Value) -> Result<(), String> {
    let path = text(operation, "path")?;
    let value = operand(operation);
    check_depth(path, &value)?;
    if path.is_empty() {
        if !value.is_object() && !value.is_array() {
            return Err("replace operation value must be object or array".to_owned());
        }
        *doc = value;
        return Ok(());
    }
    let (container, key) = locate(doc, path)
        .ok_or_else(|| format!("replace operation does not apply: doc is missing path: {path}: missing value"))?;
    match container {
        Value::Object(map) => {
            map.insert(key, value);
        }
        Value::Array(list) => {
            let slot =
                existing_index(list.len(), &key).ok().and_then(|index| list.get_mut(index)).ok_or_else(|| {
                    format!("replace operation does not apply: doc is missing key: {path}: missing value")
                })?;
            *slot = value;
        }
        _ => {}
    }
    Ok(())
}

fn move_value(doc: &mut Value, operation: &Value, usage: &mut Usage) -> Result<(), String> {
    let from = text(operation, "from")?;
    let (container, key) = locate(doc, from)
        .ok_or_else(|| format!("move operation does not apply: doc is missing from path: {from}: missing value"))?;
    let value = take(container, &key, usage).map_err(|error| format!("error in move for path: '{key}': {error}"))?;
    let path = text(operation, "path")?;
    check_depth(path, &Value::Null)?;
    let (container, key) = locate(doc, path).ok_or_else(|| {
        format!("move operation does not apply: doc is missing destination path: {path}: missing value")
    })?;
    insert(container, &key, value, usage).map_err(|error| format!("error in move for path: '{path}': {error}"))?;
    let added_levels = levels(path).saturating_sub(levels(from));
    usage.moved_levels += added_levels;
    usage.unchecked_levels += added_levels;
    if usage.moved_levels > MOVED_LEVELS_MAX {
        return Err("too many values are moved deep into others".to_owned());
    }
    if usage.unchecked_levels > UNCHECKED_LEVELS_MAX {
        check_depth("", doc)?;
        usage.unchecked_levels = 0;
    }
    Ok(())
}

/// Returns the path if the value there is not the expected one.
fn test<'o>(doc: &mut Value, operation: &'o Value) -> Result<Option<&'o str>, String> {
    let path = text(operation, "path")?;
    let expected = operand(operation);
    let passed = if path.is_empty() {
        *doc == expected
    } else {
        let (container, key) = locate(doc, path)
            .ok_or_else(|| format!("test operation does not apply: is missing path: {path}: missing value"))?;
        let found = read(container, &key).map_err(|error| format!("error in test for path: '{path}': {error}"))?;
        found.map_or(expected.is_null(), |found| *found == expected)
    };
    Ok((!passed).then_some(path))
}

fn copy(doc: &mut Value, operation: &Value, usage: &mut Usage) -> Result<(), String> {
    let from = text(operation, "from")?;
    let (container, key) = locate(doc, from)
        .ok_or_else(|| format!("copy operation does not apply: doc is missing from path: {from}: missing value"))?;
    let value = read(container, &key).map_err(|error| format!("error in copy for from: '{from}': {error}"))?;
    let value = value.cloned().unwrap_or(Value::Null);
    if !value.is_null() {
        usage.copied_bytes += value.to_string().len();
    }
    let path = text(operation, "path")?;
    check_depth(path, &value)?;
    let (container, key) = locate(doc, path).ok_or_else(|| {
        format!("copy operation does not apply: doc is missing destination path: {path}: missing value")
    })?;
    let copied_bytes = usage.copied_bytes;
    if copied_bytes > COPIED_BYTES_MAX {
        return Err(format!(
            "Unable to complete the copy, the accumulated size increase of copy is {copied_bytes}, exceeding the limit {COPIED_BYTES_MAX}"
        ));
    }
    insert(container, &key, value, usage).map_err(|error| format!("error while adding value during copy: {error}"))
}

/// Returns the object or array that contains `path`, and the last token of the path.
fn locate<'d>(doc: &'d mut Value, path: &str) -> Option<(&'d mut Value, String)> {
    let (parents, key) = path.rsplit_once('/')?;
    let mut container = doc;
    for part in parents.split('/').skip(1) {
        let key = unescape(part);
        container = match container {
            Value::Object(map) => map.get_mut(&key)?,
            Value::Array(list) => {
                let index = existing_index(list.len(), &key).ok()?;
                list.get_mut(index)?
            }
            _ => return None,
        };
    }
    (container.is_object() || container.is_array()).then(|| (container, unescape(key)))
}

/// RFC 6901, section 4.
fn unescape(part: &str) -> String {
    if part.contains('~') { part.replace("~1", "/").replace("~0", "~") } else { part.to_owned() }
}

fn read<'d>(container: &'d Value, key: &str) -> Result<Option<&'d Value>, String> {
    match container {
        Value::Object(map) => Ok(map.get(key)),
        Value::Array(list) => Ok(list.get(existing_index(list.len(), key)?)),
        _ => Ok(None),
    }
}

fn insert(container: &mut Value, key: &str, value: Value, usage: &mut Usage) -> Result<(), String> {
    match container {
        Value::Object(map) => {
            map.insert(key.to_owned(), value);
        }
        Value::Array(list) if key == "-" => list.push(value),
        Value::Array(list) => {
            let index = position(list.len() + 1, key)
                .map_err(|error| format!("value was not a proper array index: '{key}': {error}"))?;
            usage.shift(list.len() - index)?;
            list.insert(index, value);
        }
        _ => {}
    }
    Ok(())
}

fn take(container: &mut Value, key: &str, usage: &mut Usage) -> Result<Value, String> {
    match container {
        Value::Object(map) => {
            map.shift_remove(key).ok_or_else(|| format!("Unable to remove nonexistent key: {key}: missing value"))
        }
        Value::Array(list) => {
            let index = existing_index(list.len(), key)?;
            usage.shift(list.len() - index)?;
            Ok(list.remove(index))
        }
        _ => Ok(Value::Null),
    }
}

fn existing_index(length: usize, key: &str) -> Result<usize, String> {
    position(length, key)
}

/// Parses an index below `length`. Negative indices count back from `length`.
fn position(length: usize, key: &str) -> Result<usize, String> {
    let index: i64 = key.parse().map_err(|_| format!("strconv.Atoi: parsing {}: invalid syntax", go_quote(key)))?;
    let limit = i64::try_from(length).unwrap_or(i64::MAX);
    let shifted = if index < 0 { index + limit } else { index };
    if shifted < 0 || shifted >= limit {
        return Err(format!("Unable to access invalid index: {index}: invalid index referenced"));
    }
    usize::try_from(shifted).map_err(|error| error.to_string())
}
