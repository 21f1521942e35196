//! Checks that `coracle_json::Value` behaves like `serde_json::Value`.

use std::collections::{BTreeMap, HashSet};

use coracle_json::{Map, Value, from_slice, from_str, from_value, json, plain_len, to_value, write_str};
use proptest::prelude::*;
use serde::{Deserialize, Serialize};
use serde_json::Value as SerdeValue;

fn reference() -> impl Strategy<Value = SerdeValue> {
    let plain = prop_oneof![
        Just(SerdeValue::Null),
        any::<bool>().prop_map(SerdeValue::from),
        any::<i64>().prop_map(SerdeValue::from),
        any::<u64>().prop_map(SerdeValue::from),
        any::<i32>().prop_map(|number| SerdeValue::from(f64::from(number) / 8.0)),
        ".{0,8}".prop_map(SerdeValue::from),
    ];
    plain.prop_recursive(4, 200, 40, |inner| {
        prop_oneof![
            prop::collection::vec(inner.clone(), 0..8).prop_map(SerdeValue::from),
            prop::collection::vec(("[a-z]{1,2}", inner), 0..40)
                .prop_map(|fields| SerdeValue::Object(fields.into_iter().collect())),
        ]
    })
}

/// Generates almost-valid JSON, with escapes and stray tokens.
fn nearly_json() -> impl Strategy<Value = Vec<u8>> {
    let piece = prop_oneof![
        4 => reference().prop_map(|value| value.to_string().into_bytes()),
        2 => prop::sample::select(vec![
            r#"{"a":"#, "[", "]", "}", ",", ":", " \n", r#""a\"b\\""#, r#""\u00e9\ud83d\ude00""#, r#""\ud800""#, "-0", "01", "1e3",
            "123456789012345678", "1234567890123456789012", "tru", "\"\u{1}\"", "nullx", "\"", "\\",
        ]).prop_map(|text| text.as_bytes().to_vec()),
        1 => prop::collection::vec(any::<u8>(), 0..3),
    ];
    prop::collection::vec(piece, 1..5).prop_map(|pieces| pieces.concat())
}

proptest! {
    #[test]
    fn fast_parser_matches_serde_json(text in nearly_json()) {
        let fast = Value::read(&text);
        let slow = from_slice::<Value>(&text);
        prop_assert_eq!(fast.map_err(|error| error.to_string()), slow.map_err(|error| error.to_string()));
    }

    #[test]
    fn lazy_and_eager_parsing_agree(reference in reference(), name in "[a-z]") {
        let text = json!({"kept": reference, "changed": {"deep": reference, "text": "long enough to stay unread for a while"}}).to_string();
        let mut read = Value::read(text.as_bytes()).expect("JSON");
        let mut lazy = Value::parse_lazy(text.as_bytes(), "changed").expect("JSON");
        let before = lazy.clone();
        prop_assert_eq!(lazy.to_string(), text.as_str());
        prop_assert_eq!(&lazy, &before);
        for value in [&mut read, &mut lazy] {
            value["changed"]["deep"] = json!(1);
            if let Some(fields) = value["kept"].as_object_mut() {
                fields.insert(name.clone(), json!({}));
            }
        }
        prop_assert_eq!(&lazy, &read);
        prop_assert_eq!(lazy.to_string(), read.to_string());
        prop_assert_eq!(serde_json::to_string(&lazy).expect("JSON"), read.to_string());
        prop_assert_eq!(before.to_string(), text);
    }

    #[test]
    fn plain_len_stops_at_first_escape(bytes in prop::collection::vec(prop_oneof![any::<u8>(), 1..127_u8], 0..40)) {
        let special = |byte: &u8| *byte < 0x20 || matches!(byte, b'"' | b'\\');
        prop_assert_eq!(plain_len(&bytes), bytes.iter().position(special).unwrap_or(bytes.len()));
        if let Ok(text) = std::str::from_utf8(&bytes) {
            let mut written = Vec::new();
            write_str(&mut written, text);
            prop_assert_eq!(written, serde_json::to_vec(text).expect("text"));
        }
    }

    #[test]
    fn round_trip_matches_serde_json(reference in reference()) {
        let text = reference.to_string();
        let ours: Value = from_str(&text).expect("JSON");
        prop_assert_eq!(&Value::read(text.as_bytes()).expect("JSON"), &ours);
        // Compare with a re-parsed value, because text does not preserve a number's representation.
        let read: SerdeValue = serde_json::from_str(&text).expect("JSON");
        prop_assert_eq!(ours.to_string(), read.to_string());
        prop_assert_eq!(format!("{ours:#}"), format!("{read:#}"));
        prop_assert_eq!(format!("{ours:?}"), format!("{read:?}"));
        prop_assert_eq!(&Value::from(read.clone()), &ours);
        prop_assert_eq!(&to_value(&read).expect("converts"), &ours);
        prop_assert_eq!(&from_value::<Value>(ours.clone()).expect("converts"), &ours);
        prop_assert_eq!(SerdeValue::from(ours), read);
    }

    #[test]
    fn map_operations_match_serde_json(steps in prop::collection::vec((0..6_u8, 0..40_u8), 0..120)) {
        let mut ours = Map::new();
        let mut reference = serde_json::Map::new();
        for (index, (step, name)) in steps.into_iter().enumerate() {
            let name = name.to_string();
            let (actual, expected) = match step {
                0 => (ours.shift_remove(&name), reference.shift_remove(&name)),
                1 => (ours.swap_remove(&name), reference.swap_remove(&name)),
                2 => (Some(ours.entry(&name).or_insert(json!(index)).clone()),
                    Some(reference.entry(&name).or_insert(index.into()).clone())),
                _ => (ours.insert(name.clone(), json!(index)), reference.insert(name.clone(), index.into())),
            };
            prop_assert_eq!(actual.map(SerdeValue::from), expected);
            prop_assert_eq!(ours.get(&name).cloned().map(SerdeValue::from), reference.get(&name).cloned());
        }
        prop_assert!(ours.keys().eq(reference.keys()));
        let reversed: Map = ours.clone().into_iter().rev().collect();
        prop_assert_eq!(&reversed, &ours);
        prop_assert!(HashSet::from([Value::from(reversed)]).contains(&Value::from(ours)));
    }
}

#[test]
fn macro_accepts_literals_and_expressions() {
    let name = "web".to_owned();
    let ports = [80, 443];
    let key = "c";
    let value = json!({
        "name": name, "none": null, "list": [1, null, [], {}, {"a": ports.len()}, [true].len(), format!("{name}!"),],
        key: ports, (format!("{key}{key}")): {"x": name.len() + 1, "y": -1.5}, "empty": {}, "some": Some("x"),
    });
    assert_eq!(
        value.to_string(),
        r#"{"name":"web","none":null,"list":[1,null,[],{},{"a":2},1,"web!"],"c":[80,443],"cc":{"x":4,"y":-1.5},"empty":{},"some":"x"}"#
    );
    assert_eq!(
        (json!(null), json!([]), json!("a"), json!(7)),
        (Value::Null, Value::Array(vec![]), "a".into(), 7.into())
    );
}

#[test]
fn indexes_by_key_position_and_pointer() {
    let mut value = json!({"a": [{"b/c": 1}, 2], "t": "x"});
    assert_eq!((&value["a"][0]["b/c"], &value["no"]["such"][3]), (&json!(1), &Value::Null));
    assert_eq!(value.pointer("/a/0/b~1c"), Some(&json!(1)));
    assert_eq!((value.pointer("/a/01"), value.pointer("a"), value.pointer("/a/7")), (None, None, None));
    assert_eq!(value.pointer(""), Some(&value));
    value["made"]["below"] = json!(true);
    *value.pointer_mut("/a/1").expect("an item") = json!("two");
    assert_eq!(value, json!({"t": "x", "a": [{"b/c": 1}, "two"], "made": {"below": true}}));
    assert!(value["t"] == "x" && value["a"][0]["b/c"] == 1 && value["made"]["below"] == true && value["t"] != *"y");
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
enum Kind {
    Plain,
    Text(String),
    Pair(u8, i64),
    Fields { a: Option<f64> },
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct Typed {
    kinds: Vec<Kind>,
    by_number: BTreeMap<String, (char, Option<bool>)>,
    #[serde(default)]
    missing: u16,
    #[serde(flatten)]
    rest: Map,
}

#[test]
fn lazy_parsing_rejects_invalid_json() {
    for text in [
        "",
        "{",
        r#"{"a":{"b":"ccccccccccccccccccccccccccccccccccc"}"#,
        r#"{"a":{"b":"ccccccccccccccccccccccccccccccccccccc}}"#,
        "{}x",
    ] {
        let message = from_str::<Value>(text).expect_err("invalid JSON").to_string();
        assert_eq!(Value::parse_lazy(text.as_bytes(), "changed").expect_err(text).to_string(), message);
    }
    assert_eq!(Value::parse_lazy(b" [1] ", "").expect("JSON"), json!([1]));
}

#[test]
fn types_round_trip_through_value() {
    let typed = Typed {
        kinds: vec![Kind::Plain, Kind::Text("t".to_owned()), Kind::Pair(1, -2), Kind::Fields { a: None }],
        by_number: [("1".to_owned(), ('c', None)), ("2".to_owned(), ('d', Some(true)))].into(),
        missing: 3,
        rest: Map::from_iter([("more".to_owned(), json!([1]))]),
    };
    let value = to_value(&typed).expect("converts");
    assert_eq!(value.to_string(), coracle_json::to_string(&typed).expect("serializes"));
    assert_eq!(from_value::<Typed>(&value).expect("deserializes"), typed);
    assert_eq!(from_value::<Typed>(value).expect("deserializes"), typed);
    let error = from_value::<u8>(json!("x")).expect_err("type mismatch");
    assert_eq!(error.to_string(), r#"invalid type: string "x", expected u8"#);
    let error = from_value::<Typed>(json!({"kinds": ["Other"]})).expect_err("invalid variant");
    assert!(error.to_string().starts_with("unknown variant `Other`"), "{error}");
}

#[test]
fn floats_parse_exactly() {
    for text in ["10928588.983213553", "0.1", "52.520008", "1e-7", "123456789012345680000.0"] {
        let expected: f64 = text.parse().expect("a number");
        assert_eq!(Value::read(text.as_bytes()).expect("JSON").as_f64(), Some(expected), "{text}");
    }
}
