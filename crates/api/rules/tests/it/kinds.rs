//! Tests with one valid object of each kind and invalid variants of it. `UPDATE_EXPECT=1` rewrites the golden files.

use std::collections::BTreeSet;
use std::fmt::Write;

use coracle_api_meta::{FieldError, Gvk, Value};
use coracle_api_rules::{Strategy, strategy, table};
use expect_test::expect_file;

fn gvk(object: &Value) -> Gvk {
    let field = |name: &str| object[name].as_str().expect("a string");
    let (group, version) = field("apiVersion").rsplit_once('/').unwrap_or(("", field("apiVersion")));
    Gvk::new(group, version, field("kind"))
}

fn strategy_for(object: &Value) -> &'static dyn Strategy {
    strategy(&gvk(object))
}

fn valid_objects() -> Vec<Value> {
    coracle_json::from_str(include_str!("data/good.json")).expect("objects")
}

fn created(mut object: Value) -> Value {
    let strategy = strategy_for(&object);
    strategy.default(&mut object);
    strategy.prepare_for_create(&mut object);
    object
}

fn name(object: &Value) -> String {
    format!("{} {}", object["apiVersion"].as_str().unwrap_or_default(), object["kind"].as_str().unwrap_or_default())
}

fn lines(errors: &[FieldError]) -> String {
    errors.iter().fold(String::new(), |mut text, error| {
        let _ = writeln!(text, "  {error}");
        text
    })
}

#[test]
fn valid_objects_pass_validation() {
    for object in valid_objects() {
        let object = created(object);
        let errors = strategy_for(&object).validate_create(&object);
        assert!(errors.is_empty(), "{}: {}", name(&object), lines(&errors));
    }
}

#[test]
fn no_op_update_changes_nothing() {
    for object in valid_objects() {
        let strategy = strategy_for(&object);
        let mut old = created(object);
        old["metadata"]["resourceVersion"] = "1".into();
        let mut new = old.clone();
        strategy.default(&mut new);
        assert_eq!(new, old, "{}: defaulting is not idempotent", name(&old));
        strategy.prepare_for_update(&mut new, &old);
        strategy.update_generation(&mut new, &old);
        assert_eq!(new, old, "{}: preparation changed the object", name(&old));
        // Validation skips an unchanged object.
        new["metadata"]["annotations"]["example.com/a"] = "b".into();
        let errors = strategy.validate_update(&new, &old);
        assert!(errors.is_empty(), "{}: {}", name(&old), lines(&errors));
        let mut new = old.clone();
        strategy.prepare_for_status_update(&mut new, &old);
        let errors = strategy.validate_status_update(&new, &old);
        assert!(errors.is_empty(), "{} status: {}", name(&old), lines(&errors));
    }
}

#[test]
fn lists_kinds_without_a_fixture() {
    let mut missing = String::new();
    let covered: BTreeSet<String> = valid_objects().iter().map(name).collect();
    for resource in coracle_api_types::catalogue::CATALOGUE {
        let gvk = resource.gvk();
        let version =
            if gvk.group.is_empty() { gvk.version.to_string() } else { format!("{}/{}", gvk.group, gvk.version) };
        let this = format!("{version} {}", gvk.kind);
        if !covered.contains(&this) {
            let _ = writeln!(missing, "{this}");
        }
    }
    expect_file!["data/kinds_without_a_fixture.txt"].assert_eq(&missing);
}

#[test]
fn defaults_match_golden_file() {
    let mut text = String::new();
    for object in valid_objects() {
        let _ = writeln!(text, "{}", coracle_json::to_string_pretty(&created(object)).expect("JSON"));
    }
    expect_file!["data/defaults.txt"].assert_eq(&text);
}

#[test]
fn table_rows_match_golden_file() {
    let now: jiff::Timestamp = "2026-01-01T00:10:00Z".parse().expect("a time");
    let mut text = String::new();
    for object in valid_objects() {
        let gvk = gvk(&object);
        let mut object = created(object);
        object["metadata"]["creationTimestamp"] = "2026-01-01T00:00:00Z".into();
        let columns = table::columns(&gvk);
        let cells = table::row(&gvk, &object, now);
        assert_eq!(columns.len(), cells.len(), "{}", name(&object));
        let _ = writeln!(text, "{}", name(&object));
        for (column, cell) in columns.iter().zip(cells) {
            let wide = if column.priority > 0 { "+" } else { " " };
            let _ = writeln!(text, " {wide}{} ({}): {cell}", column.name, column.kind);
        }
    }
    expect_file!["data/rows.txt"].assert_eq(&text);
}

/// Returns the value at `path.to[0].field`, creating it if needed. `~` stands for a dot within a key.
fn value_at<'v>(object: &'v mut Value, path: &str) -> &'v mut Value {
    let steps = path.replace('[', ".").replace(']', "");
    let steps = steps.split('.').map(|step| step.replace('~', "."));
    steps.fold(object, |at, step| match step.parse::<usize>() {
        Ok(index) if at.is_array() || at.is_null() => {
            if at.is_null() {
                *at = Value::Array(Vec::new());
            }
            let items = at.as_array_mut().expect("a list");
            while items.len() <= index {
                items.push(Value::Null);
            }
            &mut items[index]
        }
        _ => &mut at[step],
    })
}

/// Each case is a line `Kind path=json; path=json`. A path with the prefix `old:` changes the stored object and makes
/// the case an update.
#[test]
fn errors_match_golden_file() {
    let valid = valid_objects();
    let mut text = String::new();
    for case in include_str!("data/bad.in").lines() {
        if case.is_empty() || case.starts_with('#') {
            let _ = writeln!(text, "{case}");
            continue;
        }
        let (kind, changes) = case.split_once(' ').unwrap_or((case, ""));
        let object = valid.iter().find(|object| object["kind"] == kind).unwrap_or_else(|| panic!("no {kind}"));
        let strategy = strategy_for(object);
        let mut new = object.clone();
        let mut old = None;
        for change in changes.split("; ") {
            let (path, value) = change.split_once('=').unwrap_or_else(|| panic!("{case}"));
            let value = coracle_json::from_str(value).unwrap_or_else(|error| panic!("{case}: {error}"));
            match path.strip_prefix("old:") {
                Some("") => old = Some(object.clone()),
                Some(path) => *value_at(old.get_or_insert_with(|| object.clone()), path) = value,
                None => *value_at(&mut new, path) = value,
            }
        }
        let errors = if let Some(old) = old {
            let (old, status) = (created(old.clone()), old["status"].clone());
            let mut old = old;
            if !status.is_null() {
                old["status"] = status;
            }
            strategy.default(&mut new);
            if case.contains(" status.") {
                strategy.prepare_for_status_update(&mut new, &old);
                strategy.validate_status_update(&new, &old)
            } else {
                strategy.prepare_for_update(&mut new, &old);
                strategy.update_generation(&mut new, &old);
                strategy.validate_update(&new, &old)
            }
        } else {
            strategy.validate_create(&created(new))
        };
        let _ = write!(text, "{case}\n{}", lines(&errors));
    }
    expect_file!["data/bad.out"].assert_eq(&text);
}

fn collect_pointers(value: &Value, at: &str, found: &mut Vec<String>) {
    found.push(at.to_owned());
    match value {
        Value::Object(fields) => fields.iter().for_each(|(key, value)| {
            let key = key.replace('~', "~0").replace('/', "~1");
            collect_pointers(value, &format!("{at}/{key}"), found);
        }),
        Value::Array(items) => {
            items
                .iter()
                .enumerate()
                .for_each(|(index, value)| collect_pointers(value, &format!("{at}/{index}"), found));
        }
        _ => {}
    }
}

#[test]
fn status_reset_fields_depend_on_the_kind() {
    for (group, kind, reset) in [
        ("apps", "Deployment", &["spec", "metadata.labels"][..]),
        ("apps", "ReplicaSet", &["spec"]),
        ("apiextensions.k8s.io", "CustomResourceDefinition", &["spec"]),
    ] {
        assert_eq!(strategy(&Gvk::new(group, "v1", kind)).reset_fields("status"), reset, "{kind}");
    }
}

/// Schema decoding rejects objects of the wrong shape, but strategies must not panic on them either.
#[test]
fn malformed_objects_do_not_panic() {
    use coracle_json::json;
    let malformed =
        [Value::Null, "é".into(), (-1).into(), i64::MAX.into(), json!([null]), json!(["é"]), json!({"é": "é"})];
    let now: jiff::Timestamp = "2026-01-01T00:10:00Z".parse().expect("a time");
    for object in valid_objects() {
        let gvk = gvk(&object);
        let strategy = strategy_for(&object);
        let old = created(object);
        let mut found = Vec::new();
        collect_pointers(&old, "", &mut found);
        for (index, pointer) in found.iter().enumerate().filter(|(_, pointer)| !pointer.is_empty()) {
            // Trying every value at every path would take minutes.
            for malformed in malformed.iter().cycle().skip(index).take(1) {
                let mut new = old.clone();
                *new.pointer_mut(pointer).expect("pointer exists") = malformed.clone();
                let raw = new.clone();
                strategy.default(&mut new);
                let mut fresh = new.clone();
                strategy.prepare_for_create(&mut fresh);
                let _ = strategy.validate_create(&fresh);
                let _ = strategy.warnings_on_create(&fresh);
                for (new, old) in [(&new, &old), (&old, &raw)] {
                    let mut changed = new.clone();
                    strategy.prepare_for_update(&mut changed, old);
                    let _ = strategy.validate_update(&changed, old);
                    let _ = strategy.warnings_on_update(&changed, old);
                    for subresource in ["status", "ephemeralcontainers", "resize", "finalize", "approval"] {
                        let mut changed = new.clone();
                        strategy.prepare_for_subresource_update(subresource, &mut changed, old);
                        let _ = strategy.validate_subresource_update(subresource, &changed, old);
                    }
                }
                let _ = table::row(&gvk, &raw, now);
                for field in strategy.selectable_fields() {
                    let _ = strategy.field_value(&raw, field);
                }
                let _ = strategy.grace_seconds(&raw, None);
            }
        }
    }
}

#[test]
fn an_external_name_has_no_internal_traffic_policy() {
    let mut service = coracle_json::json!({"apiVersion": "v1", "kind": "Service",
        "spec": {"type": "ExternalName", "externalName": "a.example", "internalTrafficPolicy": "Cluster"}});
    let old = created(service.clone());
    strategy_for(&old).prepare_for_update(&mut service, &old);

    assert!(old["spec"]["internalTrafficPolicy"].is_null());
    assert!(service["spec"]["internalTrafficPolicy"].is_null());
}
