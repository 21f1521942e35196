//! The tree behaves as `serde_json`'s own does.

use std::collections::{BTreeMap, HashSet};

use coracle_json::{Map, Value, from_slice, from_str, from_value, json, plain_len, to_value, write_str};
use proptest::prelude::*;
use serde::{Deserialize, Serialize};
use serde_json::Value as Theirs;

fn theirs() -> impl Strategy<Value = Theirs> {
    let plain = prop_oneof![
        Just(Theirs::Null),
        any::<bool>().prop_map(Theirs::from),
        any::<i64>().prop_map(Theirs::from),
        any::<u64>().prop_map(Theirs::from),
        any::<i32>().prop_map(|number| Theirs::from(f64::from(number) / 8.0)),
        ".{0,8}".prop_map(Theirs::from),
    ];
    plain.prop_recursive(4, 200, 40, |inner| {
        prop_oneof![
            prop::collection::vec(inner.clone(), 0..8).prop_map(Theirs::from),
            prop::collection::vec(("[a-z]{1,2}", inner), 0..40)
                .prop_map(|fields| Theirs::Object(fields.into_iter().collect())),
        ]
    })
}

/// Text that is nearly JSON, with escapes and what does not belong there.
fn nearly_json() -> impl Strategy<Value = Vec<u8>> {
    let piece = prop_oneof![
        4 => theirs().prop_map(|value| value.to_string().into_bytes()),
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
    fn quick_reading_finds_what_serde_json_finds(text in nearly_json()) {
        let (quick, slow) = (Value::read(&text), from_slice::<Value>(&text));
        prop_assert_eq!(quick.map_err(|error| error.to_string()), slow.map_err(|error| error.to_string()));
    }

    #[test]
    fn what_was_opened_is_as_what_was_read(theirs in theirs(), name in "[a-z]") {
        let text = json!({"kept": theirs, "changed": {"deep": theirs, "text": "long enough to stay unread for a while"}}).to_string();
        let (mut read, mut opened) = (Value::read(text.as_bytes()).expect("JSON"), Value::open(text.as_bytes(), "changed").expect("JSON"));
        let before = opened.clone();
        prop_assert_eq!(opened.to_string(), text.as_str());
        prop_assert_eq!(&opened, &before);
        for value in [&mut read, &mut opened] {
            value["changed"]["deep"] = json!(1);
            if let Some(fields) = value["kept"].as_object_mut() {
                fields.insert(name.clone(), json!({}));
            }
        }
        prop_assert_eq!(&opened, &read);
        prop_assert_eq!(opened.to_string(), read.to_string());
        prop_assert_eq!(serde_json::to_string(&opened).expect("JSON"), read.to_string());
        prop_assert_eq!(before.to_string(), text);
    }

    #[test]
    fn strings_are_plain_up_to_the_first_special_byte(bytes in prop::collection::vec(prop_oneof![any::<u8>(), 1..127_u8], 0..40)) {
        let special = |byte: &u8| *byte < 0x20 || matches!(byte, b'"' | b'\\');
        prop_assert_eq!(plain_len(&bytes), bytes.iter().position(special).unwrap_or(bytes.len()));
        if let Ok(text) = std::str::from_utf8(&bytes) {
            let mut written = Vec::new();
            write_str(&mut written, text);
            prop_assert_eq!(written, serde_json::to_vec(text).expect("text"));
        }
    }

    #[test]
    fn texts_are_read_and_written_as_serde_json_does(theirs in theirs()) {
        let text = theirs.to_string();
        let ours: Value = from_str(&text).expect("JSON");
        prop_assert_eq!(&Value::read(text.as_bytes()).expect("JSON"), &ours);
        // What cannot be told apart in a text: numbers come back as the text has them.
        let read: Theirs = serde_json::from_str(&text).expect("JSON");
        prop_assert_eq!(ours.to_string(), read.to_string());
        prop_assert_eq!(format!("{ours:#}"), format!("{read:#}"));
        prop_assert_eq!(format!("{ours:?}"), format!("{read:?}"));
        prop_assert_eq!(&Value::from(read.clone()), &ours);
        prop_assert_eq!(&to_value(&read).expect("a tree"), &ours);
        prop_assert_eq!(&from_value::<Value>(ours.clone()).expect("a tree"), &ours);
        prop_assert_eq!(Theirs::from(ours), read);
    }

    #[test]
    fn maps_change_as_serde_jsons_do(steps in prop::collection::vec((0..6_u8, 0..40_u8), 0..120)) {
        let (mut ours, mut theirs) = (Map::new(), serde_json::Map::new());
        for (at, (step, name)) in steps.into_iter().enumerate() {
            let name = name.to_string();
            let (ours_gave, theirs_gave) = match step {
                0 => (ours.shift_remove(&name), theirs.shift_remove(&name)),
                1 => (ours.swap_remove(&name), theirs.swap_remove(&name)),
                2 => (Some(ours.entry(&name).or_insert(json!(at)).clone()),
                    Some(theirs.entry(&name).or_insert(at.into()).clone())),
                _ => (ours.insert(name.clone(), json!(at)), theirs.insert(name.clone(), at.into())),
            };
            prop_assert_eq!(ours_gave.map(Theirs::from), theirs_gave);
            prop_assert_eq!(ours.get(&name).cloned().map(Theirs::from), theirs.get(&name).cloned());
        }
        prop_assert!(ours.keys().eq(theirs.keys()));
        let turned: Map = ours.clone().into_iter().rev().collect();
        prop_assert_eq!(&turned, &ours);
        prop_assert!(HashSet::from([Value::from(turned)]).contains(&Value::from(ours)));
    }
}

#[test]
fn the_macro_takes_whatever_json_has_and_expressions() {
    let (name, ports, key) = ("web".to_owned(), [80, 443], "c");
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
fn parts_are_found_by_name_place_and_pointer() {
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
fn texts_that_are_no_json_are_not_opened() {
    for text in [
        "",
        "{",
        r#"{"a":{"b":"ccccccccccccccccccccccccccccccccccc"}"#,
        r#"{"a":{"b":"ccccccccccccccccccccccccccccccccccccc}}"#,
        "{}x",
    ] {
        let told = from_str::<Value>(text).expect_err("no JSON").to_string();
        assert_eq!(Value::open(text.as_bytes(), "changed").expect_err(text).to_string(), told);
    }
    assert_eq!(Value::open(b" [1] ", "").expect("JSON"), json!([1]));
}

#[test]
fn types_become_trees_and_come_back() {
    let typed = Typed {
        kinds: vec![Kind::Plain, Kind::Text("t".to_owned()), Kind::Pair(1, -2), Kind::Fields { a: None }],
        by_number: [("1".to_owned(), ('c', None)), ("2".to_owned(), ('d', Some(true)))].into(),
        missing: 3,
        rest: Map::from_iter([("more".to_owned(), json!([1]))]),
    };
    let value = to_value(&typed).expect("a tree");
    assert_eq!(value.to_string(), coracle_json::to_string(&typed).expect("a text"));
    assert_eq!(Typed::deserialize(&value).expect("the type"), typed);
    assert_eq!(from_value::<Typed>(value).expect("the type"), typed);
    let error = from_value::<u8>(json!("x")).expect_err("a text is no number");
    assert_eq!(error.to_string(), r#"invalid type: string "x", expected u8"#);
    let error = from_value::<Typed>(json!({"kinds": [5]})).expect_err("no kind");
    assert_eq!(error.to_string(), "invalid type: number, expected string or map");
}

#[test]
fn numbers_come_back_as_they_were() {
    for text in ["10928588.983213553", "0.1", "52.520008", "1e-7", "123456789012345680000.0"] {
        let wanted: f64 = text.parse().expect("a number");
        assert_eq!(Value::read(text.as_bytes()).expect("JSON").as_f64(), Some(wanted), "{text}");
    }
}
