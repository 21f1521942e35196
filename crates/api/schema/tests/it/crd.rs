//! Custom resources: structural schemas, pruning, defaults and validation.

use coracle_api_meta::{FieldError, FieldPath, Value};
use coracle_api_schema::{
    ListKind, Type,
    crd::{self, CompiledSchema},
};
use coracle_json::json;
use expect_test::{Expect, expect};

fn compiled(spec: Value) -> CompiledSchema {
    let schema = json!({ "type": "object", "properties": { "spec": spec } });
    crd::compile(&schema, &FieldPath::new("openAPIV3Schema")).expect("compiles")
}

fn assert_rejected(schema: Value, expect: Expect) {
    let errors = crd::compile(&schema, &FieldPath::new("openAPIV3Schema")).expect_err("errors");
    expect.assert_eq(&errors.iter().map(ToString::to_string).collect::<Vec<_>>().join("\n"));
}

fn validate(compiled: &CompiledSchema, object: &Value, old: Option<&Value>) -> Vec<FieldError> {
    let mut errors = compiled.validate(object, old);
    errors.extend(compiled.validate_rules(object, old, &errors, &mut Vec::new()));
    errors
}

fn errors(compiled: &CompiledSchema, spec: Value, expect: Expect) {
    let errors = validate(compiled, &json!({ "spec": spec }), None);
    expect.assert_eq(&errors.iter().map(ToString::to_string).collect::<Vec<_>>().join("\n"));
}

fn cron_tab() -> CompiledSchema {
    compiled(json!({
        "type": "object",
        "required": ["cronSpec"],
        "properties": {
            "cronSpec": { "type": "string", "pattern": "^(\\d+|\\*)$", "maxLength": 5 },
            "replicas": { "type": "integer", "minimum": 1, "maximum": 10, "default": 3 },
            "port": { "x-kubernetes-int-or-string": true },
            "mode": { "type": "string", "enum": ["fast", "slow"] },
            "mail": { "type": "string", "format": "email" },
            "note": { "type": "string", "nullable": true },
            "labels": { "type": "object", "additionalProperties": { "type": "string" } },
            "raw": { "type": "object", "x-kubernetes-preserve-unknown-fields": true },
            "ports": { "type": "array", "minItems": 1, "maxItems": 3,
                "x-kubernetes-list-type": "map", "x-kubernetes-list-map-keys": ["name"],
                "items": { "type": "object", "required": ["name"], "properties": {
                    "name": { "type": "string" }, "weight": { "type": "number", "default": 1.5 } } } },
            "choice": { "type": "object", "properties": { "a": { "type": "string" }, "b": { "type": "string" } },
                "oneOf": [{ "required": ["a"] }, { "required": ["b"] }] },
        },
    }))
}

#[test]
fn status_errors_are_relative_to_status() {
    let schema = json!({ "type": "object", "properties": {
        "spec": { "type": "string" },
        "status": { "type": "object", "properties": { "a": { "type": "integer", "maximum": 3 } } } } });
    let compiled = crd::compile(&schema, &FieldPath::new("openAPIV3Schema")).expect("compiles");
    let found = compiled.validate_status(&json!({ "spec": 1, "status": { "a": 4 } }), &json!({ "spec": 1 }));
    let texts: Vec<String> = found.iter().map(ToString::to_string).collect();
    assert_eq!(texts, ["status.a: Invalid value: 4: a in body should be less than or equal to 3"]);
}

/// Patterns like those in Contour's CRDs: Go treats a bracket in a class and a lone brace as literals, and `\d` as
/// ASCII only.
#[test]
fn patterns_use_go_syntax() {
    let cookie = compiled(json!({ "type": "string", "pattern": "^[^()<>@,;:\\\"\\/[\\]?={} \\t\\x7f]+$" }));
    errors(&cookie, json!("session-1"), expect![""]);
    assert_eq!(["a[b", "a]b", "a b", "a{"].map(|text| cookie.validate(&json!({ "spec": text }), None).len()), [1; 4]);
    let digits = compiled(json!({ "type": "string", "pattern": "^{\\d+}$" }));
    assert_eq!(
        ["{12}", "{\u{661}}", "12"].map(|text| digits.validate(&json!({ "spec": text }), None).len()),
        [0, 1, 1]
    );
}

#[test]
fn validates_duration_format() {
    let timeout = compiled(json!({ "type": "string", "format": "duration" }));
    for good in ["0", "-1s", "1h30m", "1.5h", "5 minutes", "1 day 2 hours", "2W"] {
        assert_eq!(timeout.validate(&json!({ "spec": good }), None), [], "{good}");
    }
    for bad in ["", "5", "1x", "soon", "1 mo"] {
        assert_eq!(timeout.validate(&json!({ "spec": bad }), None).len(), 1, "{bad}");
    }
    let rule = json!([{ "rule": "self == duration('36h')" }]);
    let timeout = compiled(json!({ "type": "string", "format": "duration", "x-kubernetes-validations": rule }));
    for same in ["36h", "1d12h", "1 day 12 hours", "2160 min"] {
        errors(&timeout, json!(same), expect![""]);
    }
}

#[test]
fn formats_match_upstream() {
    let label = format!("a-{}", "a".repeat(62));
    for (format, good, bad) in [
        ("isbn", "978-0321751041", "978-0321751042"),
        ("isbn10", "0 8044 2957 X", "978-0321751041"),
        ("creditcard", "4111-1111-1111-1111", "4111-1111-1111-1112"),
        ("rgbcolor", "rgb(0, 12,255)", "rgb(0,12,256)"),
        ("ssn", "111-22-3333", "111223333"),
        ("byte", "YQ==", ""),
        ("ipv4", "010.0.0.1", "10.0.0"),
        ("cidr", "010.0.0.0/8", "10.0.0.0/33"),
        ("hostname", "web.example.com", label.as_str()),
    ] {
        let compiled = compiled(json!({ "type": "string", "format": format }));
        let found = [good, bad].map(|text| compiled.validate(&json!({ "spec": text }), None).len());
        assert_eq!(found, [0, 1], "{format}");
    }
}

#[test]
fn admission_prunes_and_defaults() {
    let mut object = json!({
        "apiVersion": "stable.example.com/v1", "kind": "CronTab",
        "metadata": { "name": "a", "creationTimestamp": null, "nonsense": 1, "labels": {} },
        "spec": { "cronSpec": "*", "unknown": 1, "note": null, "mode": null, "replicas": null, "raw": { "x": { "y": 1 } },
            "ports": [{ "name": "a", "nope": 2 }], "labels": { "k": "v" } },
        "more": true,
    });
    let problems = cron_tab().prune_and_default(&mut object).expect("admits");
    expect![[r#"{"apiVersion":"stable.example.com/v1","kind":"CronTab","metadata":{"name":"a"},"spec":{"cronSpec":"*","note":null,"replicas":3,"raw":{"x":{"y":1}},"ports":[{"name":"a","weight":1.5}],"labels":{"k":"v"}}}"#]]
        .assert_eq(&object.to_string());
    expect![[r#"["unknown field \"metadata.nonsense\"", "unknown field \"more\"", "unknown field \"spec.ports[0].nope\"", "unknown field \"spec.unknown\""]"#]]
        .assert_eq(&format!("{problems:?}"));
}

/// Users choose map keys, and a key is repeated in every path below it.
#[test]
fn bounds_errors_under_long_keys() {
    let long = "a".repeat(1_000_000);
    let maps = compiled(json!({ "type": "object", "additionalProperties": { "type": "object" } }));
    let unknown: Value = (0..100_000).map(|name| (format!("{name}"), json!(1))).collect();
    let mut object = json!({ "spec": { (&long): unknown } });
    assert_eq!(maps.prune_and_default(&mut object).expect("admits").len(), 4);
    let lists = json!({ "type": "object", "additionalProperties": { "type": "array", "items": { "type": "string" } } });
    let object = json!({ "spec": { (&long): vec![1; 100_000] } });
    assert_eq!(compiled(lists).validate(&object, None).len(), 3);
}

#[test]
fn value_errors_match_upstream() {
    let compiled = cron_tab();
    errors(&compiled, json!({ "cronSpec": "1", "port": "http", "mail": "a@b.c", "note": null }), expect![[""]]);
    errors(
        &compiled,
        json!({ "cronSpec": "abc", "replicas": 11, "mode": "medium", "mail": "nobody", "port": 1.5 }),
        expect![[r#"
            spec.cronSpec: Invalid value: "abc": spec.cronSpec in body should match '^(\d+|\*)$'
            spec.mail: Invalid value: "nobody": spec.mail in body must be of type email: "nobody"
            spec.mode: Unsupported value: "medium": supported values: "fast", "slow"
            spec.port: Invalid value: "number": spec.port in body must be of type integer,string: "number"
            spec.replicas: Invalid value: 11: spec.replicas in body should be less than or equal to 10"#]],
    );
    errors(
        &compiled,
        json!({ "replicas": "two", "ports": [], "labels": { "a": 1 }, "choice": {} }),
        expect![[r#"
            <nil>: Invalid value: "": "spec.choice" must validate one and only one schema (oneOf). Found none valid
            spec.choice.a: Required value
            spec.labels.a: Invalid value: "integer": spec.labels.a in body must be of type string: "integer"
            spec.ports: Invalid value: 0: spec.ports in body should have at least 1 items
            spec.replicas: Invalid value: "string": spec.replicas in body must be of type integer: "string"
            spec.cronSpec: Required value"#]],
    );
    errors(
        &compiled,
        json!({ "cronSpec": "123456", "ports": [{ "name": "a" }, { "name": "b" }, { "name": "a" }, { "name": "c" }] }),
        expect![[r#"
            spec.cronSpec: Too long: may not be more than 5 bytes
            spec.ports: Too many: 4: must have at most 3 items
            spec.ports[2]: Duplicate value: {"name":"a"}"#]],
    );
}

/// Source: `TestCustomResourceValidatorsWithSchemaConversion`.
#[test]
fn item_rules_fail_on_non_array_schema() {
    let items = json!({ "type": "object", "properties": { "replicas": { "type": "integer" } },
        "x-kubernetes-validations": [{ "rule": "self.replicas <= 10" }] });
    let compiled = compiled(json!({ "type": "object", "maxItems": 100, "items": items }));
    let stored = json!({ "spec": [{ "replicas": 8 }] });
    let found = validate(&compiled, &stored, Some(&stored));
    expect![[r#"spec[0]: Invalid value: "object": rule compiler initialization error: failed to convert to declType for CEL validation rules"#]]
        .assert_eq(&found.iter().map(ToString::to_string).collect::<Vec<_>>().join("\n"));
}

#[test]
fn ratchets_unchanged_values() {
    let compiled = cron_tab();
    let old = json!({ "spec": { "cronSpec": "abc", "replicas": 1 } });
    let new = json!({ "spec": { "cronSpec": "abc", "replicas": 2 } });
    assert_eq!(validate(&compiled, &new, Some(&old)), []);
    assert_eq!(compiled.validate(&new, None).len(), 1);
    let worse = json!({ "spec": { "cronSpec": "abd", "replicas": 2 } });
    assert_eq!(validate(&compiled, &worse, Some(&old)).len(), 1);
}

#[test]
fn junctors_see_unchanged_fields() {
    let compiled = compiled(json!({
        "type": "object",
        "properties": { "kind": { "type": "string" }, "size": { "type": "integer" } },
        "oneOf": [{ "properties": { "kind": { "enum": ["a"] } } }, { "properties": { "kind": { "enum": ["b"] } } }],
        "not": { "properties": { "kind": { "enum": ["c"] } } },
    }));
    let with = |size: i64| json!({ "spec": { "kind": "a", "size": size } });
    assert_eq!(validate(&compiled, &with(2), Some(&with(1))), []);
}

#[test]
fn rejects_non_structural_schemas() {
    assert_rejected(
        json!({ "properties": { "spec": { "properties": { "x": {} } }, "list": { "type": "array" } } }),
        expect![[r#"
            openAPIV3Schema.properties[list].items: Required value: must be specified
            openAPIV3Schema.properties[spec].properties[x].type: Required value: must not be empty for specified object fields
            openAPIV3Schema.properties[spec].type: Required value: must not be empty for specified object fields
            openAPIV3Schema.type: Required value: must not be empty at the root"#]],
    );
    assert_rejected(
        json!({ "type": "object", "properties": {
            "metadata": { "type": "object", "properties": { "labels": { "type": "object" } } },
            "a": { "type": "string", "pattern": "(", "default": 1 },
            "b": { "type": "object", "anyOf": [{ "properties": { "c": { "type": "string" } } }] },
        } }),
        expect![[r#"
            openAPIV3Schema.properties[a].pattern: Invalid value: "(": must be a valid regular expression, but isn't: error parsing regexp: missing closing ): `(`
            openAPIV3Schema.properties[b].anyOf[0].properties[c].type: Forbidden: must be empty to be structural
            openAPIV3Schema.properties[metadata]: Forbidden: must not specify anything other than name and generateName, but metadata is implicitly specified"#]],
    );
    assert_rejected(
        json!({ "type": "object", "properties": {
            "a": { "type": "string", "default": 1 },
            "b": { "type": "array", "x-kubernetes-list-type": "map", "items": { "type": "object" } },
            "c": { "type": "array", "uniqueItems": true, "items": { "type": "bool" } },
        } }),
        expect![[r#"
            openAPIV3Schema.properties[a].default: Invalid value: "integer":  in body must be of type string: "integer"
            openAPIV3Schema.properties[b].x-kubernetes-list-map-keys: Required value: must not be empty if x-kubernetes-list-type is map
            openAPIV3Schema.properties[c].uniqueItems: Forbidden: uniqueItems cannot be set to true since the runtime complexity becomes quadratic
            openAPIV3Schema.properties[c].items.type: Unsupported value: "bool": supported values: "array", "boolean", "integer", "number", "object", "string""#]],
    );
}

#[test]
fn types_for_patching_carry_lists_and_metadata() {
    let compiled = cron_tab();
    let schemas = &compiled.schemas;
    let spec = schemas.child(compiled.root, "spec").expect("spec");
    let ports = schemas.child(spec, "ports").expect("ports");
    let Type::List(list) = schemas.get(ports) else { panic!("not a list") };
    assert_eq!(list.kind, ListKind::Map { keys: vec!["name".to_owned()] });
    let metadata = schemas.child(compiled.root, "metadata").expect("metadata");
    let finalizers = schemas.child(metadata, "finalizers").expect("finalizers");
    let Type::List(list) = schemas.get(finalizers) else { panic!("not a list") };
    assert_eq!(list.kind, ListKind::Set);
    let raw = schemas.child(spec, "raw").and_then(|raw| schemas.as_struct(raw)).expect("raw");
    assert!(raw.preserve_unknown);
}

#[test]
fn normalizes_embedded_metadata() {
    let template = json!({ "type": "object", "x-kubernetes-embedded-resource": true, "x-kubernetes-preserve-unknown-fields": true });
    let compiled =
        compiled(json!({ "type": "object", "properties": { "all": { "type": "array", "items": template } } }));
    let with = |metadata: Value| json!({ "spec": { "all": [{ "apiVersion": "v1", "kind": "Pod", "more": 1, "metadata": metadata }] } });
    let mut object = with(json!({ "name": "a", "odd": 1, "creationTimestamp": null }));
    let problems = compiled.prune_and_default(&mut object).expect("admits");
    assert_eq!(object, with(json!({ "name": "a" })));
    assert_eq!(problems, [r#"unknown field "spec.all[0].metadata.odd""#]);
    let mut stored = with(json!({ "name": "a", "odd": 1 }));
    compiled.prune(&mut stored);
    assert_eq!(stored, with(json!({ "name": "a" })));
    let error = compiled.prune_and_default(&mut with(json!({ "labels": 5 }))).expect_err("rejected");
    expect![[r#"spec.all[0].metadata: Invalid value: {"labels":5}: json: cannot unmarshal number into Go struct field ObjectMeta.labels of type map[string]string"#]].assert_eq(&error.to_string());
}

#[test]
fn ignores_embedded_resources_under_long_keys() {
    let template = json!({ "type": "object", "x-kubernetes-embedded-resource": true, "x-kubernetes-preserve-unknown-fields": true });
    let lists = json!({ "type": "array", "items": template });
    let compiled = compiled(json!({ "type": "object", "additionalProperties": lists }));
    let found = |length: usize| {
        let object = json!({ "spec": { ("k".repeat(length)): [{}, {}] } });
        compiled.embedded(&object).len()
    };
    assert_eq!((found(100), found(10_000)), (2, 0));
}

#[test]
fn versions_without_schema_keep_everything() {
    let mut object = json!({ "metadata": { "name": "a" }, "spec": { "x": [null, { "y": null }] } });
    let before = object.clone();
    assert_eq!(crd::schemaless().prune_and_default(&mut object), Ok(Vec::new()));
    assert_eq!(object, before);
    assert_eq!(crd::schemaless().validate(&object, None), []);
}

#[test]
fn rejects_invalid_or_expensive_rules() {
    assert_rejected(
        json!({ "type": "object", "properties": { "spec": { "type": "object",
            "x-kubernetes-validations": [{ "rule": "self.z == 100" }, { "rule": "self = 42" }, { "rule": "1 + 1" }],
            "properties": { "x": { "type": "integer" } } } } }),
        expect![[r#"
            openAPIV3Schema.properties[spec].x-kubernetes-validations[0].rule: Invalid value: {"Rule":"self.z == 100","Message":"","MessageExpression":"","Reason":null,"FieldPath":"","OptionalOldSelf":null}: compilation failed: ERROR: <input>:1:5: undefined field 'z'
             | self.z == 100
             | ....^
            openAPIV3Schema.properties[spec].x-kubernetes-validations[1].rule: Invalid value: {"Rule":"self = 42","Message":"","MessageExpression":"","Reason":null,"FieldPath":"","OptionalOldSelf":null}: compilation failed: ERROR: <input>:1:6: Syntax error: token recognition error at: '= '
             | self = 42
             | .....^
            ERROR: <input>:1:8: Syntax error: extraneous input '42' expecting <EOF>
             | self = 42
             | .......^
            openAPIV3Schema.properties[spec].x-kubernetes-validations[2].rule: Invalid value: {"Rule":"1 + 1","Message":"","MessageExpression":"","Reason":null,"FieldPath":"","OptionalOldSelf":null}: cel expression must evaluate to a bool"#]],
    );
    assert_rejected(
        json!({ "type": "object", "properties": { "spec": { "type": "object", "properties": {
            "x": { "type": "array", "items": { "type": "array", "items": { "type": "string" },
                "x-kubernetes-validations": [{ "rule": "self.all(s, s == 'string constant')" }] } } } } } }),
        expect![[r#"
            openAPIV3Schema.properties[spec].properties[x].items.x-kubernetes-validations[0].rule: Forbidden: estimated rule cost exceeds budget by factor of more than 100x (try simplifying the rule, or adding maxItems, maxProperties, and maxLength where arrays, maps, and strings are declared)
            openAPIV3Schema.properties[spec].properties[x].items.x-kubernetes-validations[0].rule: Forbidden: contributed to estimated rule cost total exceeding cost limit for entire OpenAPIv3 schema
            openAPIV3Schema: Forbidden: x-kubernetes-validations estimated rule cost total for entire OpenAPIv3 schema exceeds budget by factor of more than 100x (try simplifying the rule, or adding maxItems, maxProperties, and maxLength where arrays, maps, and strings are declared)"#]],
    );
}

#[test]
fn integers_have_64_bits() {
    let compiled = compiled(json!({ "type": "object", "properties": { "i": { "type": "integer" } } }));
    let valid = |text: &str| {
        let object = coracle_json::from_str(&format!("{{\"spec\": {{\"i\": {text}}}}}")).expect("JSON");
        validate(&compiled, &object, None).is_empty()
    };
    assert!(["9223372036854775807", "-9223372036854775808", "1.0", "9007199254740991.0"].into_iter().all(valid));
    assert!(!["9223372036854775808", "1e18", "-1e16", "1.5"].into_iter().any(valid));
}

#[test]
fn evaluates_rules() {
    let compiled = compiled(json!({
        "type": "object",
        "x-kubernetes-validations": [
            { "rule": "self.x + self.y > 0" },
            { "rule": "self.list.isSorted() && self.list.sum() % 2 == 0", "message": "list must be even" },
            { "rule": "self.large.all(x, self.large.all(y, y == x))" },
            { "rule": "!has(self.name) || self.name == 'ok'", "messageExpression": "'no: ' + self.name", "fieldPath": ".name" },
        ],
        "properties": {
            "x": { "type": "integer" }, "y": { "type": "integer" },
            "list": { "type": "array", "maxItems": 1000, "items": { "type": "integer" } },
            "large": { "type": "array", "maxItems": 725, "items": { "type": "integer" } },
            "name": { "type": "string", "maxLength": 10 },
            "grow": { "type": "integer", "x-kubernetes-validations": [{ "rule": "self > oldSelf" }] },
        },
    }));
    let good = json!({ "x": 1, "y": 0, "list": [1, 3], "large": [1, 1], "grow": 1 });
    errors(&compiled, good.clone(), expect![[""]]);
    errors(
        &compiled,
        json!({ "x": -1, "y": 0, "list": [1, 2], "large": [], "name": "bad" }),
        expect![[r#"
            spec: Invalid value: failed rule: self.x + self.y > 0
            spec: Invalid value: list must be even
            spec.name: Invalid value: no: bad"#]],
    );
    let many: Vec<usize> = vec![7; 725];
    errors(
        &compiled,
        json!({ "x": 1, "y": 0, "list": [], "large": many }),
        expect![[
            r#"spec: Invalid value: "object": 'operation cancelled: actual cost limit exceeded': no further validation rules will be run due to call cost exceeds limit for rule: self.large.all(x, self.large.all(y, y == x))"#
        ]],
    );
    errors(
        &compiled,
        json!({ "x": "a" }),
        expect![[r#"
            spec.x: Invalid value: "string": spec.x in body must be of type integer: "string"
            <nil>: Invalid value: null: some validation rules were not checked because the object was invalid; correct the existing errors to complete validation"#]],
    );
    let old = json!({ "spec": good });
    let mut new = json!({ "spec": good });
    new["spec"]["grow"] = 2.into();
    assert_eq!(validate(&compiled, &new, Some(&old)), []);
    new["spec"]["grow"] = 0.into();
    let error = validate(&compiled, &new, Some(&old));
    expect!["spec.grow: Invalid value: 0: failed rule: self > oldSelf"].assert_eq(&error[0].to_string());
}

#[test]
fn ratchets_rules() {
    let compiled = compiled(json!({ "type": "object", "properties": {
        "size": { "type": "integer" },
        "all": { "type": "array", "maxItems": 9,
            "items": { "type": "integer", "x-kubernetes-validations": [{ "rule": "self > 5" }] } },
    } }));
    let with = |size: i64, all: Value| json!({ "spec": { "size": size, "all": all } });
    let old = with(1, json!([7, 3]));
    assert_eq!(validate(&compiled, &with(2, json!([7, 3])), Some(&old)), []);
    let error = validate(&compiled, &with(2, json!([8, 3])), Some(&old));
    expect!["spec.all[1]: Invalid value: 3: failed rule: self > 5"].assert_eq(&error[0].to_string());
}

#[test]
fn correlates_list_items_by_key() {
    let compiled = compiled(json!({ "type": "array", "maxItems": 9,
        "x-kubernetes-list-type": "map", "x-kubernetes-list-map-keys": ["name", "port"],
        "items": { "type": "object", "required": ["name", "port"],
            "x-kubernetes-validations": [{ "rule": "self.size >= oldSelf.size", "message": "may not shrink" }],
            "properties": { "name": { "type": "string" }, "port": { "type": "integer" },
                "size": { "type": "integer", "maximum": 5 } } } }));
    let item = |name: &str, port: i64, size: i64| json!({ "name": name, "port": port, "size": size });
    let old = json!({ "spec": [item("a", 1, 9), item("a", 2, 2), item("b", 1, 3)] });
    let messages = |spec: Value| -> Vec<String> {
        validate(&compiled, &json!({ "spec": spec }), Some(&old)).iter().map(ToString::to_string).collect()
    };
    assert_eq!(messages(json!([item("b", 1, 4), item("a", 1, 9)])), [""; 0]);
    assert_eq!(messages(json!([item("b", 1, 2), item("a", 2, 2)])), ["spec[0]: Invalid value: may not shrink"]);
}

#[test]
fn allows_transition_rules_in_atomic_maps() {
    compiled(json!({ "type": "object", "x-kubernetes-map-type": "atomic", "properties": {
        "name": { "type": "string", "x-kubernetes-validations": [{ "rule": "self == oldSelf" }] } } }));
}

#[test]
fn rules_follow_list_types_and_nullable() {
    let set = json!({ "type": "array", "maxItems": 9, "x-kubernetes-list-type": "set",
        "items": { "type": "string", "maxLength": 9 } });
    let map = json!({ "type": "array", "maxItems": 9, "x-kubernetes-list-type": "map", "x-kubernetes-list-map-keys": ["name"],
        "items": { "type": "object", "required": ["name"], "properties": {
            "name": { "type": "string", "maxLength": 9 }, "size": { "type": "integer" } } } });
    let compiled = compiled(json!({ "type": "object",
        "properties": { "set": set, "map": map, "note": { "type": "integer", "nullable": true } },
        "x-kubernetes-validations": [
            { "rule": "self.set == oldSelf.set && self.map == oldSelf.map", "message": "may not change" },
            { "rule": "self.set != ['a', 'a']" },
            { "rule": "size(self.set + ['a', 'c']) == 3 && size(self.map + self.map) == 2" },
            { "rule": "!has(self.note) || self.note > 5" },
        ] }));
    let old = json!({ "spec": { "set": ["a", "b"], "map": [{ "name": "a", "size": 1 }, { "name": "b" }] } });
    let messages = |spec: Value| -> Vec<String> {
        validate(&compiled, &json!({ "spec": spec }), Some(&old)).iter().map(ToString::to_string).collect()
    };
    let good = json!({ "set": ["b", "a"], "map": [{ "name": "b" }, { "name": "a", "size": 1 }], "note": null });
    assert_eq!(messages(good), [""; 0]);
    let bad = json!({ "set": ["b", "a"], "map": [{ "name": "b" }, { "name": "a", "size": 2 }] });
    assert_eq!(messages(bad), ["spec: Invalid value: may not change"]);
}

#[test]
fn max_length_bounds_int_or_string_cost() {
    compiled(
        json!({ "type": "array", "maxItems": 1000, "items": { "x-kubernetes-int-or-string": true, "maxLength": 10,
        "x-kubernetes-validations": [{ "rule": "type(self) != string || self.matches('^[0-9]+%$')" }] } }),
    );
}

#[test]
fn checks_result_types_of_rules_and_messages() {
    let rule = json!([{ "rule": "self" }, { "rule": "self == 1", "messageExpression": "self" }]);
    let schema = json!({ "x-kubernetes-int-or-string": true, "x-kubernetes-validations": rule });
    let schema = json!({ "type": "object", "properties": { "spec": schema } });
    let errors = crd::compile(&schema, &FieldPath::new("openAPIV3Schema")).expect_err("errors");
    let details: Vec<&str> = errors.iter().map(|error| error.detail.as_str()).collect();
    assert_eq!(details, ["cel expression must evaluate to a bool", "messageExpression must evaluate to a string"]);
}

#[test]
fn validates_defaults_against_rules() {
    let with = |rule: &str| {
        json!({ "type": "object", "properties": { "spec": { "type": "object", "default": { "size": 3 },
            "x-kubernetes-validations": [{ "rule": rule }], "properties": { "size": { "type": "integer" } } } } })
    };
    crd::compile(&with("self.size == 3 && self.size >= oldSelf.size"), &FieldPath::new("openAPIV3Schema"))
        .expect("compiles");
    for rule in ["self.size > 3", "self.size > oldSelf.size"] {
        let errors = crd::compile(&with(rule), &FieldPath::new("openAPIV3Schema")).expect_err("errors");
        let expected = format!("openAPIV3Schema.properties[spec].default: Invalid value: failed rule: {rule}");
        assert_eq!(errors.iter().map(ToString::to_string).collect::<Vec<_>>(), [expected]);
    }
}

#[test]
fn expensive_message_expression_stops_validation() {
    let message = "self.all(x, self.all(y, y == x)) ? 'a' : 'b'";
    let compiled = compiled(json!({ "type": "array", "maxItems": 725, "items": { "type": "integer" },
        "x-kubernetes-validations": [{ "rule": "size(self) < 3", "messageExpression": message }, { "rule": "false" }] }));
    errors(
        &compiled,
        json!([1, 1, 1]),
        expect![[r#"
        spec: Invalid value: a
        spec: Invalid value: failed rule: false"#]],
    );
    errors(
        &compiled,
        json!(vec![7; 725]),
        expect![[
            r#"spec: Invalid value: "array": no further validation rules will be run due to call cost exceeds limit for messageExpression: "self.all(x, self.all(y, y == x)) ? 'a' : 'b'""#
        ]],
    );
}

#[test]
fn errors_and_unknown_fields_are_capped() {
    let max = coracle_api_schema::REPORTS_MAX;
    let list = compiled(json!({"type": "array", "items": {"type": "object", "required": ["a"]}}));
    let mut object = json!({"spec": vec![json!({"b": 1}); 10 * max]});
    assert_eq!(list.prune_and_default(&mut object).expect("an object").len(), max);
    assert!((max..max + 2).contains(&list.validate(&object, None).len()));
    let untyped: coracle_api_meta::Map = (0..10 * max).map(|index| (index.to_string(), json!({}))).collect();
    let schema = json!({"type": "object", "properties": Value::Object(untyped)});
    assert_eq!(crd::compile(&schema, &FieldPath::default()).expect_err("no types").len(), max);
}

#[test]
fn reordering_a_list_of_type_map_is_no_change() {
    let compiled = compiled(json!({ "type": "object",
        "x-kubernetes-validations": [{ "rule": "size(self.ports) < 2" }],
        "properties": { "ports": { "type": "array", "maxItems": 1,
            "x-kubernetes-list-type": "map", "x-kubernetes-list-map-keys": ["name"],
            "items": { "type": "object", "required": ["name"], "properties": { "name": { "type": "string" } } } } } }));
    let with = |first: &str, second: &str| json!({ "spec": { "ports": [{ "name": first }, { "name": second }] } });

    assert_eq!(validate(&compiled, &with("b", "a"), Some(&with("a", "b"))), []);
    assert_eq!(compiled.validate(&with("c", "a"), Some(&with("a", "b"))).len(), 1);
}

#[test]
fn the_api_version_is_never_ratcheted() {
    let schema = json!({ "type": "object", "properties": { "apiVersion": { "type": "string", "enum": ["a/v1"] } } });
    let compiled = crd::compile(&schema, &FieldPath::default()).expect("compiles");
    for (version, errors) in [("a/v1", 0), ("a/v2", 1)] {
        let object = json!({ "apiVersion": version });
        assert_eq!(compiled.validate(&object, Some(&object)).len(), errors);
    }
}

#[test]
fn a_rule_on_the_name_costs_no_more_than_a_name_is_long() {
    let rule = json!({ "rule": "self.metadata.name.contains(self.metadata.generateName)" });
    let schema = json!({ "type": "object", "x-kubernetes-validations": [rule] });
    crd::compile(&schema, &FieldPath::default()).expect("within the cost limit");
}
