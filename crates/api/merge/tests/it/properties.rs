//! Property tests: apply is idempotent, disjoint appliers do not conflict, and field sets round-trip.

use std::collections::BTreeSet;

use coracle_api_merge::{FieldFilter, FieldManager, FieldSet, PathElement, SameSchemaVersions};
use coracle_api_meta::Gvk;
use coracle_api_schema::{ScalarKind, Schemas, Type, TypeId};
use coracle_json::{Value, json};
use proptest::prelude::*;

use crate::common;

fn with_manager<T>(schemas: &Schemas, ty: Option<TypeId>, work: impl FnOnce(&FieldManager<'_>) -> T) -> T {
    let gvk = Gvk::new("apps", "v1", "Workload");
    let versions = SameSchemaVersions { schemas, ty };
    let filter = FieldFilter::All;
    let time = "2026-01-01T00:00:00Z";
    work(&FieldManager { schemas, ty, gvk: &gvk, subresource: "", filter: &filter, versions: &versions, time })
}

/// Generates a partial workload configuration.
fn spec() -> impl Strategy<Value = Value> {
    let port = (1..4i64, prop::option::of(prop::sample::select(vec!["TCP", "UDP"])));
    let container = (0..4u8, prop::option::of(0..3u8), prop::collection::vec(port, 0..3));
    let containers = prop::collection::vec(container, 0..4).prop_map(|containers| {
        let mut names = BTreeSet::new();
        let unique = containers.into_iter().filter(|(name, ..)| names.insert(*name));
        let objects = unique.map(|(name, image, ports)| {
            let mut object = json!({"name": format!("c{name}")});
            if let Some(image) = image {
                object["image"] = json!(format!("i{image}"));
            }
            let mut seen = BTreeSet::new();
            let ports = ports.into_iter().filter(|(port, protocol)| seen.insert((*port, protocol.unwrap_or("TCP"))));
            let ports: Vec<Value> = ports
                .map(|(port, protocol)| match protocol {
                    Some(protocol) => json!({"containerPort": port, "protocol": protocol}),
                    None => json!({"containerPort": port}),
                })
                .collect();
            if !ports.is_empty() {
                object["ports"] = Value::Array(ports);
            }
            object
        });
        objects.collect::<Vec<_>>()
    });
    let labels = prop::collection::btree_map("[a-c]", "[x-z]", 0..3);
    (containers, prop::option::of(1..4i64), any::<bool>(), labels, prop::collection::btree_set("[a-d]", 0..3)).prop_map(
        |(containers, replicas, atomic, labels, finalizers)| {
            let mut object =
                json!({"apiVersion": "apps/v1", "kind": "Workload", "metadata": {"name": "web"}, "spec": {}});
            if !containers.is_empty() {
                object["spec"]["containers"] = json!(containers);
            }
            if let Some(replicas) = replicas {
                object["spec"]["replicas"] = json!(replicas);
            }
            if atomic {
                object["spec"]["selector"] = json!({"matchLabels": labels});
            }
            if !labels.is_empty() {
                object["metadata"]["labels"] = json!(labels);
            }
            if !finalizers.is_empty() {
                object["metadata"]["finalizers"] = json!(finalizers);
            }
            object
        },
    )
}

fn element() -> impl Strategy<Value = PathElement> {
    let scalar = prop_oneof![
        any::<i8>().prop_map(Value::from),
        any::<bool>().prop_map(Value::from),
        "[a-z<&\"é]{0,3}".prop_map(Value::from),
    ];
    prop_oneof![
        "[a-c/:.]{0,3}".prop_map(PathElement::Field),
        scalar.clone().prop_map(PathElement::Value),
        (0..4i64).prop_map(PathElement::Index),
        ("[a-b]", scalar.clone()).prop_map(|(name, value)| PathElement::Key(vec![(name, value)])),
        (scalar.clone(), scalar)
            .prop_map(|(one, other)| PathElement::Key(vec![("k".to_owned(), one), ("l".to_owned(), other)])),
    ]
}

fn set() -> impl Strategy<Value = FieldSet> {
    prop::collection::vec(prop::collection::vec(element(), 1..4), 0..8).prop_map(|paths| {
        let mut set = FieldSet::new();
        for path in &paths {
            set.insert(path);
        }
        set
    })
}

fn arbitrary_json() -> impl Strategy<Value = Value> {
    let keys = prop::sample::select(vec![
        "spec",
        "metadata",
        "name",
        "containers",
        "finalizers",
        "labels",
        "selector",
        "ports",
        "data",
        "strategy",
        "managedFields",
        "status",
        "f:spec",
        "k:{}",
        ".",
        "containerPort",
    ]);
    let leaf = prop_oneof![
        Just(Value::Null),
        any::<bool>().prop_map(Value::from),
        (0..3i64).prop_map(Value::from),
        any::<f32>().prop_map(Value::from),
        prop::sample::select(vec!["a", "b", "Apply", "FieldsV1"]).prop_map(Value::from),
    ];
    leaf.prop_recursive(5, 48, 4, move |inner| {
        prop_oneof![
            prop::collection::vec(inner.clone(), 0..4).prop_map(Value::Array),
            prop::collection::vec((keys.clone(), inner), 0..5).prop_map(|entries| {
                Value::Object(entries.into_iter().map(|(key, value)| (key.to_owned(), value)).collect())
            }),
        ]
    })
}

fn typed(mut object: Value) -> Value {
    if let Value::Object(map) = &mut object {
        map.insert("apiVersion".to_owned(), json!("apps/v1"));
        map.insert("kind".to_owned(), json!("Workload"));
    }
    object
}

/// Pruning makes an emptied `spec` null, which decoding turns into the empty struct.
fn decoded(mut object: Value) -> Value {
    if object["spec"].is_null() {
        object["spec"] = json!({});
    }
    object
}

/// Returns whether `whole` contains all of `part`, matching list items in any order.
fn contains(whole: &Value, part: &Value) -> bool {
    match (whole, part) {
        (Value::Object(whole), Value::Object(part)) => {
            part.iter().all(|(key, part)| whole.get(key).is_some_and(|whole| contains(whole, part)))
        }
        (Value::Array(whole), Value::Array(part)) => {
            part.iter().all(|part| whole.iter().any(|whole| contains(whole, part)))
        }
        (whole, part) => whole == part,
    }
}

/// Generates a value of a type, with fields chosen by `random`.
fn random_value(schemas: &Schemas, ty: TypeId, depth: usize, random: &mut impl FnMut(usize) -> usize) -> Value {
    match schemas.get(ty) {
        _ if depth == 0 || random(12) == 0 => {
            vec![json!({}), json!([]), json!(""), json!(0), Value::Null].swap_remove(random(5))
        }
        Type::Struct(ty) => {
            let fields = ty.fields.iter().filter(|_| random(3) > 0).collect::<Vec<_>>();
            fields
                .iter()
                .map(|field| (field.name.clone(), random_value(schemas, field.ty, depth - 1, random)))
                .collect()
        }
        Type::List(list) => (0..random(4)).map(|_| random_value(schemas, list.item, depth - 1, random)).collect(),
        Type::Map(map) => ["b", "a", "\"<"][random(4).min(2)..]
            .iter()
            .map(|name| ((*name).to_owned(), random_value(schemas, map.value, depth - 1, random)))
            .collect(),
        Type::Scalar(ScalarKind::Boolean) => json!(random(2) == 0),
        Type::Scalar(ScalarKind::Int32 | ScalarKind::Int64 | ScalarKind::Integer) => json!(random(3)),
        Type::Scalar(_) => json!(["", "a", "b"][random(3)]),
        Type::Any => json!({"x": [random(2)]}),
    }
}

proptest! {
    /// Creation has a fast path, which must agree with the general comparison against the previous object.
    #[test]
    fn create_fast_path_matches_comparison(kind in any::<prop::sample::Index>(), seed in any::<u64>(), custom in arbitrary_json()) {
        let schemas = coracle_api_schema::builtin();
        let mut kinds: Vec<_> = schemas.by_gvk.keys().collect();
        kinds.sort();
        let gvk = *kind.get(&kinds);
        let mut state = seed;
        let mut random = |bound: usize| {
            state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            usize::try_from(state >> 33).expect("31 bits") % bound
        };
        let ty = schemas.kind(gvk);
        let built_in = ty.map(|id| random_value(schemas, id, 9, &mut random)).unwrap_or_default();
        for (ty, mut object) in [(ty, built_in), (None, custom)] {
            if !object["metadata"].is_object() {
                continue;
            }
            object["metadata"]["managedFields"] = Value::Null;
            for filter in [FieldFilter::All, FieldFilter::Except(FieldSet::from_field_paths(&[&["status"], &["spec", "nodeName"]]))] {
                let versions = SameSchemaVersions { schemas, ty };
                let time = "2026-01-01T00:00:00Z";
                let manager = FieldManager { schemas, ty, gvk, subresource: "", filter: &filter, versions: &versions, time };
                let mut new = object.clone();
                let mut compared = object.clone();
                manager.update(None, &mut new, "m");
                manager.update(Some(&json!({})), &mut compared, "m");
                prop_assert_eq!(new.to_string(), compared.to_string());
            }
        }
    }

    #[test]
    fn field_sets_round_trip(set in set()) {
        prop_assert_eq!(FieldSet::from_value(&set.to_value()).expect("well formed"), set);
    }

    #[test]
    fn field_sets_obey_set_algebra(left in set(), right in set()) {
        let union = left.union(&right);
        prop_assert_eq!(&union, &right.union(&left));
        let both = left.intersection(&right);
        prop_assert_eq!(union.len(), left.len() + right.len() - both.len());
        prop_assert_eq!(&left.difference(&right).union(&both), &left);
        prop_assert!(left.difference(&left).is_empty());
        prop_assert!(left.recursive_difference(&left).is_empty());
        prop_assert!(left.recursive_difference(&right).len() <= left.difference(&right).len());
    }

    #[test]
    fn applying_twice_changes_nothing(first in spec(), config in spec()) {
        let (schemas, ty) = common::workload();
        with_manager(&schemas, Some(ty), |fields| {
            let live = fields.apply(None, &first, "a", false).expect("creates");
            let once = decoded(fields.apply(Some(&live), &config, "a", false).expect("no conflict"));
            let twice = fields.apply(Some(&once), &config, "a", false).expect("no conflict");
            prop_assert_eq!(&once, &twice);
            prop_assert!(contains(&once, &config));
            Ok(())
        })?;
    }

    /// Stored objects are parsed lazily, which must not affect ownership.
    #[test]
    fn lazy_parsing_does_not_affect_ownership(writes in prop::collection::vec((spec(), 0..3_u8, any::<bool>()), 2..7)) {
        let (schemas, ty) = common::workload();
        let read = |text: &str| Value::read(text.as_bytes()).expect("JSON");
        let open = |text: &str| Value::parse_lazy(text.as_bytes(), "metadata").expect("JSON");
        with_manager(&schemas, Some(ty), |fields| {
            let mut text = None;
            for (object, manager, applies) in writes {
                let manager = format!("m{manager}");
                let write = |stored: &dyn Fn(&str) -> Value| {
                    let live = text.as_deref().map(stored);
                    if applies {
                        return fields.apply(live.as_ref(), &object, &manager, true).map(|object| object.to_string());
                    }
                    let mut live = live;
                    let mut new = object.clone();
                    if let Some(live) = &mut live {
                        live["metadata"]["uid"] = json!("u");
                        new["metadata"]["managedFields"] = live["metadata"]["managedFields"].clone();
                    }
                    fields.update(live.as_ref(), &mut new, &manager);
                    Ok(new.to_string())
                };
                let written = write(&read);
                prop_assert_eq!(&write(&open), &written);
                text = written.ok();
            }
            Ok(())
        })?;
    }

    #[test]
    fn sole_applier_gets_its_configuration(first in spec(), config in spec()) {
        let (schemas, ty) = common::workload();
        with_manager(&schemas, Some(ty), |fields| {
            let live = fields.apply(None, &first, "a", false).expect("creates");
            let moved = decoded(fields.apply(Some(&live), &config, "a", false).expect("no conflict"));
            let created = fields.apply(None, &config, "a", false).expect("creates");
            prop_assert!(contains(&created, &config));
            let bare = |object: &Value| { let mut object = object.clone(); object["metadata"]["managedFields"] = Value::Null; object };
            prop_assert!(contains(&bare(&moved), &bare(&created)));
            Ok(())
        })?;
    }

    #[test]
    fn disjoint_appliers_do_not_conflict(labels in prop::collection::btree_map("a[a-c]", "[x-z]", 1..4), others in prop::collection::btree_map("b[a-c]", "[x-z]", 1..4)) {
        let (schemas, ty) = common::workload();
        let config = |labels: &std::collections::BTreeMap<String, String>| {
            typed(json!({"metadata": {"name": "web", "labels": labels}, "spec": {"containers": [{"name": labels.keys().next()}]}}))
        };
        with_manager(&schemas, Some(ty), |fields| {
            let live = fields.apply(None, &config(&labels), "a", false).expect("creates");
            let both = fields.apply(Some(&live), &config(&others), "b", false).expect("disjoint");
            prop_assert!(contains(&both, &config(&labels)) && contains(&both, &config(&others)));
            let without = fields.apply(Some(&both), &typed(json!({"metadata": {"name": "web"}})), "a", false).expect("no conflict");
            prop_assert_eq!(&without["metadata"]["labels"], &json!(others));
            prop_assert_eq!(without["spec"]["containers"].as_array().map(Vec::len), Some(1));
            Ok(())
        })?;
    }

    #[test]
    fn never_panics(live in arbitrary_json(), config in arbitrary_json(), force in any::<bool>()) {
        let (schemas, ty) = common::workload();
        for ty in [Some(ty), None] {
            with_manager(&schemas, ty, |fields| {
                let mut new = typed(config.clone());
                fields.update(Some(&typed(live.clone())), &mut new, "u");
                let _ = fields.apply(Some(&typed(live.clone())), &typed(config.clone()), "kubectl", force);
                if let Ok(object) = fields.apply(None, &typed(config.clone()), "a", force) {
                    let _ = fields.apply(Some(&object), &typed(live.clone()), "a", force);
                    let _ = fields.apply(Some(&object), &typed(live.clone()), "b", force);
                }
            });
        }
        let _ = FieldSet::from_value(&live);
        let _ = coracle_api_merge::validate_managed_fields(&live);
        let _ = coracle_api_merge::scale_to_subresource(Some(&live), &[]);
    }
}
